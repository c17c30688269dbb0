//! Measures acknowledged writes per second: `cargo run --release --example write_benchmark [SECONDS]`.
//!
//! Each write is one command (setting a node label), proposed to the leader's store and counted once a quorum has it on
//! disk. The controllers run in one process, with real logs in the temporary directory (`TMPDIR`) and real mutual TLS
//! over loopback.
// A benchmark prints to stdout and panics on the first error.
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::expect_used)]

mod support;

use std::time::{Duration, Instant};

use stack_controller::{FirstHost, bootstrap, join_cluster};
use stack_identity::JoinTarget;
use stack_model::NodeDescription;
use stack_planner::Command;
use stack_store::{Store, Tuning};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use self::support::{free_address, start, wait_until};

async fn measure(store: &Store, clients: usize, span: Duration) {
    let node = store.node();
    let started = Instant::now();
    let tasks: Vec<_> = (0..clients)
        .map(|client| {
            let store = store.clone();
            stack_spawn::spawn(async move {
                let mut times = Vec::new();
                while started.elapsed() < span {
                    // As large as a small service's spec.
                    let value = format!("{:0>480}", times.len());
                    let labels = [(format!("client{client}"), Some(value))].into();
                    let command = Command::UpdateNode { id: node, availability: None, labels, expected_revision: None };
                    let before = Instant::now();
                    store.propose(&command).await.unwrap();
                    times.push(before.elapsed());
                }
                times
            })
        })
        .collect();
    let mut times = Vec::new();
    for task in tasks {
        times.extend(task.await.unwrap());
    }
    let elapsed = started.elapsed().as_secs_f64();
    times.sort_unstable();
    let at = |permille: usize| times.get(times.len() * permille / 1000).copied().unwrap_or_default();
    let rate = f64::from(u32::try_from(times.len()).unwrap()) / elapsed;
    println!("  {clients:>2} clients: {rate:>8.0} writes/s, p50 {:?}, p99 {:?}", at(500), at(990));
}

#[tokio::main]
async fn main() {
    let seconds = std::env::args().nth(1).and_then(|text| text.parse().ok()).unwrap_or(5);
    let span = Duration::from_secs(seconds);
    let stop = CancellationToken::new();
    let mut directories: Vec<TempDir> = vec![tempfile::tempdir().unwrap()];
    let address = free_address().await;
    let host =
        FirstHost { address, description: NodeDescription::default(), encrypts_networks: false, address_pools: None };
    let identity = bootstrap(directories[0].path(), host, &Tuning::default()).await.unwrap();
    let mut controllers = vec![start(directories[0].path(), address, identity, &stop).await];
    let store = controllers[0].store().clone();
    wait_until(|| store.is_leader()).await;

    println!("1 controller");
    for clients in [1, 32] {
        measure(&store, clients, span).await;
    }

    let token = store.state().identity.clone().unwrap().controller_token.0;
    for _ in 0..2 {
        let directory = tempfile::tempdir().unwrap();
        let own = free_address().await;
        let target = JoinTarget {
            token: token.clone(),
            controllers: vec![address],
            address: own,
            description: NodeDescription::default(),
        };
        let identity = join_cluster(directory.path(), &target).await.unwrap();
        controllers.push(start(directory.path(), own, identity, &stop).await);
        directories.push(directory);
    }
    wait_until(|| store.membership().voters.len() == 3).await;
    let leader = controllers.iter().find(|controller| controller.store().is_leader()).unwrap().store().clone();
    println!("3 controllers");
    for clients in [1, 32] {
        measure(&leader, clients, span).await;
    }
    stop.cancel();
    for controller in controllers {
        controller.shutdown().await;
    }
}
