//! Finds routes whose port no task listens on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use stack_api::ingress::TaskProbe;
use stack_model::Content;
use stack_model::ingress::{BackendProtocol, RouteProtocol};
use stack_proxy::process::Process;
use stack_proxy::protocol::{Backends, ProtocolProbe};
use tokio::net::TcpStream;

use super::options::{text, transport_for};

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

pub(super) async fn task(proxy: &Process, TaskProbe { address, protocol, ca }: TaskProbe) -> Option<(String, bool)> {
    let (name, is_open) = tokio::time::timeout(TIMEOUT, accepts((address.to_string(), vec![address]))).await.ok()?;
    let Some(protocol) = protocol.filter(|_| is_open) else { return Some((name, is_open)) };
    Some((name, !is_mismatch(proxy, address, &protocol, ca.as_ref()).await?))
}

/// `None` if the task, or the proxy, does not react.
pub(crate) async fn is_mismatch(
    proxy: &Process,
    address: SocketAddr,
    expected: &BackendProtocol,
    ca: Option<&Content>,
) -> Option<bool> {
    let probe = ProtocolProbe {
        host: expected.server_name.clone(),
        transport: transport_for(expected.protocol, &expected.server_name, ca.map(text)),
        passthrough: expected.protocol == RouteProtocol::Tcp,
        proxy_protocol: expected.proxy_protocol,
    };
    tokio::time::timeout(TIMEOUT, proxy.is_mismatch(address, probe)).await.ok()?
}

async fn accepts((name, addresses): (String, Vec<SocketAddr>)) -> (String, bool) {
    (name, TcpStream::connect(addresses.as_slice()).await.is_ok())
}
