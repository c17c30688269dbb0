//! Measures three controllers with simulated agents on loopback: `cargo run --release --example agents_benchmark [AGENTS]...`.
//!
//! The controllers are real, with their logs in the temporary directory and mutual TLS. Each agent gets 10 tasks, from services of 20
//! replicas on a network each. The settings are the defaults. `STACK_LOG` enables logs, as for `stackd`.
//!
//! With the argument `serve` it measures nothing: it runs 1,000 services with 5,000 tasks for the benchmark of the console, prints an
//! access token, and waits for the end of its input.
// A benchmark prints to stdout and panics on the first error.
#![allow(clippy::print_stdout, clippy::print_stderr, clippy::unwrap_used, clippy::expect_used)]

mod agent;
mod controller;
#[path = "../support/mod.rs"]
mod support;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use stack_api::token::AccessToken;
use stack_api::{Client, routes};
use stack_controller::{FirstHost, bootstrap, join_cluster};
use stack_identity::{JoinTarget, NodeIdentity};
use stack_model::{Digest, NodeDescription};
use stack_store::Tuning;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;

use self::agent::Agent;
use self::controller::ControllerProcess;
use self::support::{free_address, wait_until};

const SIZES: [u32; 3] = [100, 500, 1_000];
const TASKS_PER_AGENT: usize = 10;
const REPLICAS: usize = 20;
const CLIENTS: usize = 8;
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(30);
const GRACE_PER_AGENT: Duration = Duration::from_millis(6);
const TIMEOUT: Duration = Duration::from_secs(300);

struct Cluster {
    controllers: Vec<ControllerProcess>,
    agents: Vec<(JoinHandle<()>, Arc<AtomicUsize>)>,
    admin: Client,
    token: AccessToken,
    _silent: (TcpListener, TcpStream),
}

/// A port at which all loopback addresses drop connection attempts, because its backlog is full. With a reset, the leader would take
/// a lost agent for a slow one.
async fn silent_port() -> (u16, (TcpListener, TcpStream)) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind_device(Some(b"lo")).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    let listener = socket.listen(0).unwrap();
    let port = listener.local_addr().unwrap().port();
    (port, (listener, TcpStream::connect(("127.0.0.1", port)).await.unwrap()))
}

fn description(hostname: String) -> NodeDescription {
    NodeDescription { hostname, protocol: stack_model::node::PROTOCOL, ..NodeDescription::default() }
}

/// Retries, because a busy leader may be slow to respond.
async fn join(
    directory: &Path,
    token: &str,
    controllers: &[SocketAddr],
    address: SocketAddr,
    name: String,
) -> NodeIdentity {
    std::fs::create_dir(directory).unwrap();
    let target = JoinTarget {
        token: token.to_owned(),
        controllers: controllers.to_vec(),
        address,
        description: description(name),
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match join_cluster(directory, &target).await {
            Ok(identity) => return identity,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Cluster {
    async fn start(root: &Path, agents: u32, heartbeat: Duration) -> Self {
        let addresses = [free_address().await, free_address().await, free_address().await];
        let address_pools = Some(serde_json::from_value(json!({"pools": ["10.0.0.0/8"], "subnet_size": 24})).unwrap());
        let description = description("controller0".to_owned());
        let host = FirstHost { address: addresses[0], description, encrypts_networks: false, address_pools };
        let first = root.join("controller0");
        std::fs::create_dir(&first).unwrap();
        let identity = bootstrap(&first, host, &Tuning::default()).await.unwrap();
        let ca = CertificateDer::from_pem_slice(identity.ca_certificate.as_bytes()).unwrap();
        let token = AccessToken::new(Digest::of(&ca), rand::random(), addresses.to_vec());
        let mut controllers = vec![ControllerProcess::spawn(&first, addresses[0], heartbeat, &token.digest())];
        wait_until(|| controllers[0].tokens().is_some()).await;
        let (controller_token, worker_token) = controllers[0].tokens().unwrap();
        for (number, address) in addresses.into_iter().enumerate().skip(1) {
            let name = format!("controller{number}");
            let directory = root.join(&name);
            join(&directory, &controller_token, &addresses[..1], address, name).await;
            controllers.push(ControllerProcess::spawn(&directory, address, heartbeat, &token.digest()));
        }
        let (port, silent) = silent_port().await;
        let start_agent = async |number: u32| {
            let name = format!("node{number}");
            let address = SocketAddr::from((std::net::Ipv4Addr::from_bits(0x7F01_0000 + number), port));
            let identity = join(&root.join(&name), &worker_token, &addresses, address, name).await;
            let running = Arc::new(AtomicUsize::new(0));
            let agent = Agent::new(identity.node, identity.client_identity(), addresses, Arc::clone(&running));
            (stack_spawn::spawn(agent.run(heartbeat)), running)
        };
        let agents = futures::stream::iter(0..agents).map(start_agent).buffer_unordered(CLIENTS).collect().await;
        tokio::time::sleep(heartbeat * 2).await;
        Self { controllers, agents, admin: Client::with_token(&token).unwrap(), token, _silent: silent }
    }

    async fn deploy(&self, name: String, replicas: usize) {
        let container = json!({"image": {"reference": name}});
        let web = json!({"container": container, "mode": {"replicated": {"replicas": replicas}}});
        let request = json!({"spec": {"name": name, "services": {"web": web}}});
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) =
            self.admin.call::<(), _, Value>(routes::DEPLOY, &[&name], None, Some(&request), TIMEOUT).await
        {
            assert!(error.is_transient() && Instant::now() < deadline, "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the time since `started` at which the agents have this many running tasks.
    async fn until_running(&self, tasks: usize, started: Instant) -> Duration {
        loop {
            let running: usize = self.agents.iter().map(|(_, running)| running.load(Ordering::Relaxed)).sum();
            if running == tasks {
                return started.elapsed();
            }
            tracing::debug!(running, tasks, "waiting for tasks");
            assert!(started.elapsed() < TIMEOUT, "{running} of {tasks} tasks are running");
            tokio::time::sleep((started.elapsed() / 100).max(Duration::from_millis(2))).await;
        }
    }

    async fn leader(&self) -> usize {
        let find = || self.controllers.iter().position(|controller| controller.tokens().is_some());
        wait_until(|| find().is_some()).await;
        find().unwrap()
    }
}

async fn measure(agents: u32) {
    let (root, started) = (tempfile::tempdir().unwrap(), Instant::now());
    let mut cluster = Cluster::start(root.path(), agents, Tuning::default().node_heartbeat).await;
    let (stacks, joined) = (cluster.agents.len() * TASKS_PER_AGENT / REPLICAS, started.elapsed());
    eprintln!("{agents} agents have joined after {joined:.1?}");
    futures::stream::iter(0..stacks)
        .for_each_concurrent(CLIENTS, |number| cluster.deploy(format!("app{number}"), REPLICAS))
        .await;
    let mut tasks = stacks * REPLICAS;
    let all = cluster.until_running(tasks, started).await;
    let busy: Duration = cluster.controllers.iter().map(ControllerProcess::cpu_time).sum();
    eprintln!("all tasks run after {all:.1?}");

    tokio::time::sleep(SETTLE_TIME).await;
    let leader = &cluster.controllers[cluster.leader().await];
    let before = leader.cpu_time();
    tokio::time::sleep(IDLE_TIME).await;
    let cpu = 100.0 * (leader.cpu_time() - before).div_duration_f64(IDLE_TIME);
    let (memory, peak) = (leader.mebibytes("VmRSS"), leader.mebibytes("VmHWM"));
    let followers = cluster.controllers.iter().filter(|controller| controller.tokens().is_none());
    let follower = followers.map(|follower| follower.mebibytes("VmHWM")).max().unwrap();
    eprintln!("the idle leader has {cpu:.1} % and {memory} MiB");

    let mut one_more = async |cluster: &Cluster| {
        let started = Instant::now();
        tasks += 1;
        cluster.deploy(format!("more{tasks}"), 1).await;
        (cluster.until_running(tasks, started).await, tasks)
    };
    let mut latencies = Vec::new();
    for _ in 0..11 {
        latencies.push(one_more(&cluster).await.0);
    }
    latencies.sort_unstable();

    cluster.controllers.remove(cluster.leader().await);
    let (failover, tasks) = one_more(&cluster).await;

    eprintln!("a new leader works after {failover:.1?}");

    // A new leader declares no node down at first.
    tokio::time::sleep(SETTLE_TIME.max(GRACE_PER_AGENT * agents)).await;
    let (lost, started) = (cluster.agents.len() / 10, Instant::now());
    cluster.agents.drain(..lost).for_each(|(agent, _)| agent.abort());
    let healed = cluster.until_running(tasks, started).await;
    cluster.agents.iter().for_each(|(agent, _)| agent.abort());
    let latency = latencies[latencies.len() / 2];
    println!(
        "| {agents} | {joined:.1?} | {all:.1?} | {busy:.1?} | {cpu:.1} % | {memory} MiB ({peak}) | {follower} MiB | {latency:.0?} | {failover:.1?} | {healed:.1?} |"
    );
}

async fn serve() {
    const SERVICES: usize = 1_000;
    const TASKS: usize = 5_000;
    let root = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(root.path(), 100, Tuning::default().node_heartbeat * 4).await;
    futures::stream::iter(0..SERVICES)
        .for_each_concurrent(CLIENTS, |number| cluster.deploy(format!("app{number}"), TASKS / SERVICES))
        .await;
    cluster.until_running(TASKS, Instant::now()).await;
    println!("{}", cluster.token.reveal());
    stack_spawn::spawn_blocking(|| std::io::read_to_string(std::io::stdin())).await.unwrap().unwrap();
}

#[tokio::main]
async fn main() {
    let filter = tracing_subscriber::EnvFilter::from_env("STACK_LOG");
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some(("controller", rest)) = arguments.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        return controller::serve(rest.try_into().unwrap()).await;
    }
    if arguments == ["serve"] {
        return serve().await;
    }
    let sizes: Vec<u32> = arguments.iter().map(|size| size.parse().expect("a number of agents")).collect();
    println!(
        "| agents | joined | all tasks run | CPU time of the controllers | idle leader: CPU | memory (peak) | peak of a follower | \
         one more service runs | the same, leader killed | a tenth lost: all run again |"
    );
    for agents in if sizes.is_empty() { SIZES.to_vec() } else { sizes } {
        measure(agents).await;
    }
}
