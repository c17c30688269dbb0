//! A controller on loopback, for the benchmarks.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use stack_controller::http::listener;
use stack_controller::{Controller, ControllerConfig, ImageResolver, ResolveImageError};
use stack_identity::{Credentials, NodeIdentity};
use stack_model::{Digest, RegistryCredential};
use stack_store::Tuning;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Every image exists, because no benchmark pulls one.
struct NoRegistry;

impl ImageResolver for NoRegistry {
    fn resolve<'call>(
        &'call self,
        reference: &'call str,
        _credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<Digest, ResolveImageError>> {
        Box::pin(async move { Ok(Digest::of(reference.as_bytes())) })
    }
}

#[allow(dead_code, reason = "not every benchmark uses it")]
pub async fn start(
    directory: &Path,
    address: SocketAddr,
    identity: NodeIdentity,
    stop: &CancellationToken,
) -> Controller {
    start_with(Tuning::default(), directory, address, identity, stop).await
}

pub async fn start_with(
    tuning: Tuning,
    directory: &Path,
    address: SocketAddr,
    identity: NodeIdentity,
    stop: &CancellationToken,
) -> Controller {
    let credentials = Arc::new(Credentials::new(identity).unwrap());
    let config = ControllerConfig {
        state_directory: directory.to_owned(),
        credentials: Arc::clone(&credentials),
        address: None,
        clock: Arc::new(stack_store::now),
        tuning,
        resolver: Arc::new(NoRegistry),
        known_revision: 0,
    };
    let controller = Controller::start(config).await.unwrap();
    let (router, stop) = (controller.router(), stop.clone());
    let listener = TcpListener::bind(address).await.unwrap();
    stack_spawn::spawn(async move { listener::serve_tls(listener, &credentials, router, stop).await.unwrap() });
    controller
}

pub async fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap()
}

pub async fn wait_until(mut met: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !met() {
        assert!(Instant::now() < deadline, "the cluster did not come up");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
