//! Finds routes whose port no task listens on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use stack_proxy::protocol::Backends;
use tokio::net::TcpStream;

/// For all probes together. A backend that has not answered by then has no result.
const TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENCY: usize = 64;

/// Whether a task on this host accepts connections, for each upstream with this prefix that has such a task.
pub(super) async fn local_backends(backends: &Backends, prefix: &str) -> BTreeMap<String, bool> {
    let upstreams = backends.ready.iter().filter(|(name, _)| name.starts_with(prefix));
    let local = upstreams.map(|(name, endpoints)| {
        (
            name.clone(),
            endpoints.iter().filter(|endpoint| endpoint.preferred).map(|endpoint| endpoint.address).collect::<Vec<_>>(),
        )
    });
    let local: Vec<_> = local.filter(|(_, addresses)| !addresses.is_empty()).collect();
    let probes = futures::stream::iter(local).map(accepts).buffer_unordered(CONCURRENCY);
    probes.take_until(tokio::time::sleep(TIMEOUT)).collect().await
}

pub(super) async fn address(address: SocketAddr) -> Option<(String, bool)> {
    tokio::time::timeout(TIMEOUT, accepts((address.to_string(), vec![address]))).await.ok()
}

async fn accepts((name, addresses): (String, Vec<SocketAddr>)) -> (String, bool) {
    (name, TcpStream::connect(addresses.as_slice()).await.is_ok())
}
