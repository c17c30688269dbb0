//! Measures the share of authorisation in a request: `cargo run --release --example access_benchmark`.
//!
//! The request is the cheapest one: a viewer's token lists the stacks of an empty cluster, over TLS on loopback. Authorisation is
//! the digest of the token, the lookup of its record and the check of its grants, timed alone.
// A benchmark prints to stdout and panics on the first error.
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::expect_used)]

mod support;

use std::hint::black_box;
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use stack_api::token::AccessToken;
use stack_api::{Client, routes};
use stack_controller::{FirstHost, bootstrap};
use stack_model::access::{Grant, Proof, Right, Role, UserKind};
use stack_model::node::PROTOCOL;
use stack_model::{Digest, NodeDescription};
use stack_planner::Command;
use stack_planner::access::AccessChange;
use stack_store::Tuning;
use tokio_util::sync::CancellationToken;

use self::support::{free_address, start, wait_until};

const REQUESTS: usize = 5000;
const CHECKS: u32 = 100_000;

#[tokio::main]
async fn main() {
    let (directory, address, stop) = (tempfile::tempdir().unwrap(), free_address().await, CancellationToken::new());
    let description = NodeDescription { protocol: PROTOCOL, ..NodeDescription::default() };
    let host = FirstHost { address, description, encrypts_networks: false, address_pools: None };
    let identity = bootstrap(directory.path(), host, &Tuning::default()).await.unwrap();
    let ca = CertificateDer::from_pem_slice(identity.ca_certificate.as_bytes()).unwrap();
    let token = AccessToken::new(Digest::of(&ca), [7; 32], vec![address]);
    let controller = start(directory.path(), address, identity, &stop).await;
    let (store, client) = (controller.store(), Client::with_token(&token).unwrap());
    wait_until(|| store.is_leader()).await;

    for credentials in [1, 1000] {
        for number in store.state().access.directory.credentials.len()..credentials {
            let credential = if number == 0 { token.digest() } else { Digest::of(&number.to_be_bytes()) };
            let grants = vec![Grant { role: Role::Viewer, stack: "shop-*".parse().unwrap(), ..Grant::admin() }];
            let (name, kind) = (format!("token{number}"), UserKind::Token);
            let change = AccessChange::AddUser { name, kind, grants, credential, expires_at: None };
            store.propose(&Command::ChangeAccess { change }).await.unwrap();
        }
        let mut times = Vec::new();
        for _ in 0..REQUESTS {
            let started = Instant::now();
            client.invoke::<serde_json::Value>(routes::STACKS, &[], Duration::from_secs(10)).await.unwrap();
            times.push(started.elapsed());
        }
        times.sort_unstable();
        let started = Instant::now();
        for _ in 0..CHECKS {
            let (state, proof) = (store.state(), Proof::Token { digest: black_box(&token).digest() });
            let principal = state.access.directory.authenticate(&proof, stack_store::now()).unwrap();
            assert!(black_box(principal).may(Right::View, Some("shop-eu")));
        }
        let (request, check) = (times[REQUESTS / 2], started.elapsed() / CHECKS);
        let share = 100.0 * check.div_duration_f64(request);
        println!("{credentials:>4} credentials: request p50 {request:?}, authorisation {check:?} ({share:.1} %)");
    }
    stop.cancel();
}
