//! A cluster's hosts in one process: real Raft, real disks, real TLS on loopback. Each test creates its own.
// Each test binary uses a different part of this module, and a failing helper should fail its test.
#![allow(dead_code, clippy::missing_panics_doc, clippy::unwrap_used, clippy::expect_used)]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::bodies::{CertificateRequest, CertificateResponse, DeployRequest, UpdateNodeRequest};
use stack_api::routes::{self, Route};
use stack_api::session::{RegisterRequest, RegisterResponse};
use stack_api::views::{NodeView, TokensView};
use stack_api::{Client, ClientError, Endpoint, Identity};
use stack_controller::http::listener;
use stack_controller::{
    Controller, ControllerConfig, FirstHost, ImageResolver, ResolveImageError, bootstrap, join_cluster,
};
use stack_identity::authority::new_key;
use stack_identity::{Credentials, JoinTarget, NodeIdentity};
use stack_model::{Digest, NodeDescription, NodeId, RegistryCredential, Timestamp};
use stack_store::Tuning;
use stack_store::now;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const CALL: Duration = Duration::from_secs(10);

/// A registry that has every image except those named `missing`, and never responds for those named `silent`.
struct Registry;

impl ImageResolver for Registry {
    fn resolve<'call>(
        &'call self,
        reference: &'call str,
        _credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<Digest, ResolveImageError>> {
        Box::pin(async move {
            if reference.starts_with("silent") {
                std::future::pending::<()>().await;
            }
            if reference.starts_with("missing") {
                let reason = "the registry says there is no such image".to_owned();
                return Err(ResolveImageError { reference: reference.to_owned(), reason, login_failed: false });
            }
            Ok(format!("sha256:{}", "ab".repeat(32)).parse().unwrap())
        })
    }
}

pub fn tuning() -> Tuning {
    // All hosts share one kernel, which answers for the stopped ones.
    Tuning { leader_grace: Duration::from_secs(3), slow_node_timeout: Duration::ZERO, ..Tuning::default() }
}

pub fn description(name: &str) -> NodeDescription {
    NodeDescription {
        hostname: name.to_owned(),
        operating_system: "linux".to_owned(),
        architecture: "amd64".to_owned(),
        cpu_millis: 4000,
        memory_bytes: 8 << 30,
        protocol: stack_model::node::PROTOCOL,
        ..NodeDescription::default()
    }
}

struct Running {
    controller: Option<Controller>,
    stop: CancellationToken,
    doors: Vec<JoinHandle<()>>,
}

/// A host with a controller. It stops on drop.
pub struct Host {
    directory: TempDir,
    /// Its advertised address.
    pub address: SocketAddr,
    listen: SocketAddr,
    pub identity: NodeIdentity,
    pub tuning: Tuning,
    /// How far its clock is ahead, in milliseconds.
    pub clock_error: Arc<AtomicU64>,
    running: Option<Running>,
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            running.stop.cancel();
        }
    }
}

/// Reserves an unused address for the caller to listen on later.
async fn reserve() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap()
}

/// Starts a proxy to `target` that delays traffic in both directions, and returns its address. It runs until the test
/// ends.
async fn far_from(target: SocketAddr, delay: Duration) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    stack_spawn::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            stack_spawn::spawn(async move {
                let Ok(far) = TcpStream::connect(target).await else { return };
                let (near_in, near_out) = near.into_split();
                let (far_in, far_out) = far.into_split();
                tokio::join!(carry(near_in, far_out, delay), carry(far_in, near_out, delay));
            });
        }
    });
    address
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (sender, mut under_way) = tokio::sync::mpsc::channel::<(tokio::time::Instant, Vec<u8>)>(4096);
    let take = async move {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let arrives = tokio::time::Instant::now() + delay;
            if sender.send((arrives, buffer[..length].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let bring = async move {
        while let Some((arrives, bytes)) = under_way.recv().await {
            tokio::time::sleep_until(arrives).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(take, bring);
}

impl Host {
    pub async fn first(tuning: Tuning) -> Self {
        let address = reserve().await;
        Self::first_at(address, address, tuning).await
    }

    async fn first_at(listen: SocketAddr, address: SocketAddr, tuning: Tuning) -> Self {
        if std::env::var_os("RUST_LOG").is_some() {
            let filter = tracing_subscriber::EnvFilter::from_default_env();
            // Keep an already installed subscriber.
            let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().with_ansi(false).try_init();
        }
        let directory = tempfile::tempdir().unwrap();
        let host =
            FirstHost { address, description: description("one"), encrypts_networks: false, address_pools: None };
        let identity = bootstrap(directory.path(), host, &tuning).await.unwrap();
        let mut host =
            Self { directory, address, listen, identity, tuning, clock_error: Arc::default(), running: None };
        host.start().await;
        host
    }

    pub async fn join(name: &str, token: &str, controllers: &[SocketAddr], tuning: Tuning) -> Self {
        let address = reserve().await;
        Self::join_at((address, address), name, token, controllers, tuning).await
    }

    async fn join_at(
        (listen, address): (SocketAddr, SocketAddr),
        name: &str,
        token: &str,
        controllers: &[SocketAddr],
        tuning: Tuning,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let target = JoinTarget {
            token: token.to_owned(),
            controllers: controllers.to_vec(),
            address,
            description: description(name),
        };
        let identity = join_cluster(directory.path(), &target).await.unwrap();
        let mut host =
            Self { directory, address, listen, identity, tuning, clock_error: Arc::default(), running: None };
        host.start().await;
        host
    }

    pub fn config(&self) -> ControllerConfig {
        let identity = NodeIdentity::load(self.directory.path()).unwrap().unwrap();
        let credentials = Arc::new(Credentials::new(identity).unwrap());
        let clock_error = Arc::clone(&self.clock_error);
        ControllerConfig {
            state_directory: self.directory.path().to_owned(),
            credentials,
            address: Some(self.address),
            clock: Arc::new(move || Timestamp(now().0 + clock_error.load(Ordering::Relaxed))),
            tuning: self.tuning.clone(),
            resolver: Arc::new(Registry),
            known_revision: 0,
        }
    }

    /// Starts the controller from its on-disk state only.
    pub async fn start(&mut self) {
        let config = self.config();
        let credentials = Arc::clone(&config.credentials);
        let controller = Controller::start(config).await.unwrap();
        let stop = CancellationToken::new();
        // Closing connections may still hold the port.
        let network = until("the port is free", async || TcpListener::bind(self.listen).await.ok()).await;
        let socket = self.socket();
        if socket.exists() {
            std::fs::remove_file(&socket).unwrap();
        }
        let local = UnixListener::bind(&socket).unwrap();
        let (router, token) = (controller.router(), stop.clone());
        let doors = vec![
            stack_spawn::spawn(async move { listener::serve_tls(network, &credentials, router, token).await.unwrap() }),
            stack_spawn::spawn(listener::serve_local(local, controller.router(), stop.clone())),
        ];
        self.running = Some(Running { controller: Some(controller), stop, doors });
    }

    /// Serves other routes at the address of this stopped host, until the handle is dropped.
    pub async fn serve(&self, router: axum::Router) -> tokio_util::sync::DropGuard {
        let (credentials, stop) = (self.config().credentials, CancellationToken::new());
        let network = until("the port is free", async || TcpListener::bind(self.listen).await.ok()).await;
        let guard = stop.clone().drop_guard();
        stack_spawn::spawn(async move { listener::serve_tls(network, &credentials, router, stop).await.unwrap() });
        guard
    }

    pub fn controller(&self) -> &Controller {
        self.running.as_ref().unwrap().controller.as_ref().unwrap()
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("stackd.sock")
    }

    /// Changes the address for its next start.
    pub async fn move_away(&mut self) {
        self.address = reserve().await;
        self.listen = self.address;
    }

    /// Reports its address, as its agent would: to the leader that `known` redirects to.
    pub async fn register_through(&self, known: &Self) -> Option<RegisterResponse> {
        let (store, node) = (known.controller().store(), self.identity.node);
        let description = store.state().nodes.get(&node)?.description.clone();
        let request = RegisterRequest { node, address: self.address, description, life: None };
        let endpoint = Endpoint::Controllers(vec![store.leader()?.address]);
        let client = Client::new(endpoint, Some(&self.identity.client_identity())).unwrap();
        post(&client, routes::NODE_REGISTER, &[], &request).await.ok()
    }

    /// Stops the host abruptly: closes its listeners and stops Raft without a handover.
    pub async fn kill(&mut self) {
        let mut running = self.running.take().unwrap();
        running.stop.cancel();
        for door in &running.doors {
            door.abort();
        }
        let controller = running.controller.take().unwrap();
        controller.store().shutdown().await;
        for door in running.doors {
            let _ = door.await;
        }
    }

    pub async fn shutdown(&mut self) {
        let mut running = self.running.take().unwrap();
        running.controller.take().unwrap().shutdown().await;
        running.stop.cancel();
        for door in running.doors {
            door.await.unwrap();
        }
    }

    /// A client for this host's local socket.
    pub fn local(&self) -> Client {
        Client::new(Endpoint::Socket(self.socket()), None).unwrap()
    }

    pub async fn tokens(&self) -> TokensView {
        self.local().invoke(routes::TOKENS, &[], CALL).await.unwrap()
    }

    pub fn leads(&self) -> bool {
        self.running.is_some() && self.controller().store().is_leader()
    }

    pub fn voters(&self) -> usize {
        self.controller().store().membership().voters.len()
    }
}

/// Three voting controllers.
pub async fn three(tuning: Tuning) -> Vec<Host> {
    three_apart(Duration::ZERO, tuning).await
}

/// Three voting controllers with the given round-trip time between them.
pub async fn three_apart(round_trip: Duration, tuning: Tuning) -> Vec<Host> {
    let place = async || {
        let listen = reserve().await;
        (listen, if round_trip.is_zero() { listen } else { far_from(listen, round_trip / 2).await })
    };
    let (listen, address) = place().await;
    let first = Host::first_at(listen, address, tuning.clone()).await;
    until("the first leads", async || first.leads().then_some(())).await;
    let token = first.tokens().await.controller;
    let mut hosts = vec![first];
    for name in ["two", "three"] {
        let controllers = [hosts[0].address];
        hosts.push(Host::join_at(place().await, name, &token, &controllers, tuning.clone()).await);
        if !round_trip.is_zero() {
            start_anew_for_distance(&mut hosts).await;
        }
    }
    until("all have a vote", async || hosts.iter().all(|host| host.voters() == 3).then_some(())).await;
    hosts
}

/// Restarts each controller once it has measured the latency, as its daemon would.
async fn start_anew_for_distance(hosts: &mut [Host]) {
    for host in hosts {
        // Skip those that already have longer timeouts.
        if host.controller().store().tuning().heartbeat == host.tuning.heartbeat {
            tokio::time::timeout(TIMEOUT, host.controller().store().needs_longer_timeouts()).await.unwrap();
            host.shutdown().await;
            host.start().await;
        }
    }
}

/// The index of the leader that a quorum has confirmed. A restarted controller resumes its old term as the leader, and
/// may lose it to an election before it reaches the others.
pub async fn leader(hosts: &[Host]) -> usize {
    let is_confirmed = |host: &Host| host.leads() && host.controller().store().is_in_touch();
    until("a confirmed leader", async || hosts.iter().position(is_confirmed)).await
}

/// Polls until `ask` returns `Some`.
pub async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        if let Some(response) = ask().await {
            return response;
        }
        assert!(tokio::time::Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub async fn operator(host: &Host, name: &str) -> Identity {
    let (key, certificate_request) = new_key().unwrap();
    let request = CertificateRequest { name: Some(name.to_owned()), certificate_request };
    let response: CertificateResponse = post(&host.local(), routes::OPERATORS, &[], &request).await.unwrap();
    Identity { ca_certificate: response.ca_certificate, certificate: response.certificate, key: key.to_string() }
}

pub async fn post<B: Serialize + Sync, A: DeserializeOwned>(
    client: &Client,
    route: Route,
    values: &[&str],
    body: &B,
) -> Result<A, ClientError> {
    client.call(route, values, None::<&()>, Some(body), CALL).await
}

/// A write that can be checked later: it sets a node label.
pub async fn label(client: &Client, node: NodeId, key: &str) -> Result<NodeView, ClientError> {
    let labels = [(key.to_owned(), Some("set".to_owned()))].into();
    let request = UpdateNodeRequest { availability: None, labels, expected_revision: None };
    post(client, routes::UPDATE_NODE, &[&node.to_string()], &request).await
}

pub fn stack(name: &str, image: &str, replicas: u32) -> DeployRequest {
    let spec = serde_json::json!({
        "name": name,
        "services": {"web": {
            "container": {"image": {"reference": image}},
            "mode": {"replicated": {"replicas": replicas}}
        }}
    });
    DeployRequest::new(serde_json::from_value(spec).unwrap(), Default::default())
}

/// Sends heartbeats for all hosts' agents to the current leader.
pub fn beat(hosts: &[Host]) -> JoinHandle<()> {
    let addresses: Vec<SocketAddr> = hosts.iter().map(|host| host.address).collect();
    let clients: Vec<(NodeId, Client)> = hosts
        .iter()
        .map(|host| {
            let endpoint = Endpoint::Controllers(addresses.clone());
            (host.identity.node, Client::new(endpoint, Some(&host.identity.client_identity())).unwrap())
        })
        .collect();
    stack_spawn::spawn(async move {
        loop {
            for (node, client) in &clients {
                let request = stack_api::session::HeartbeatRequest { node: *node, life: None };
                // A follower rejects it, and the client tries the next controller.
                let _: Result<stack_api::session::HeartbeatResponse, _> =
                    post(client, routes::NODE_HEARTBEAT, &[], &request).await;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
}
