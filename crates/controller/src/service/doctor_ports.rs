//! `stack doctor` opens real connections along the paths of clients: to published ports, to the proxies, and from those to tasks.
//!
//! They come from another host, because a host's own packets pass other chains of its firewall. A closed path is a warning: the
//! operator may have opened a port only for a load balancer.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures::StreamExt as _;
use futures::future::join_all;
use stack_api::examination::{Finding, Verdict};
use stack_api::reach::{Reach, ReachRequest};
use stack_model::ingress::{PORTS, Tls};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{Protocol, PublishMode, PublishedPort};
use stack_model::{Availability, Node, NodeId, ServiceKey, Task};
use stack_planner::State;
use stack_planner::networks::networks_of;
use stack_store::Store;

use crate::control::probes::reach_from;

/// Of each kind, for each host.
const MAX_TARGETS: usize = 8;
const CONCURRENT_HOSTS: usize = 64;
/// It includes one retransmission.
const TIMEOUT_MILLISECONDS: u64 = 1_500;

#[derive(Debug, Clone, Copy)]
enum Leg<'a> {
    Published(&'a ServiceKey),
    ToProxy,
    FromProxy(&'a ServiceKey),
}

/// `proxies` has the findings of each node's proxy. There are none if it is turned off.
pub(super) async fn examine(
    store: &Store,
    state: &State,
    proxies: &BTreeMap<String, Vec<Finding>>,
) -> BTreeMap<NodeId, Vec<Finding>> {
    let serving = state.nodes.values().filter(|node| state.is_up(node.id) && node.availability != Availability::Drain);
    let has_proxy = |node: &Node| proxies.get(&node.name).is_some_and(|findings| !findings.is_empty());
    let hosts: Vec<_> = serving.map(|node| of_host(store, state, node, has_proxy(node))).collect();
    futures::stream::iter(hosts).buffer_unordered(CONCURRENT_HOSTS).collect().await
}

async fn of_host(store: &Store, state: &State, node: &Node, has_proxy: bool) -> (NodeId, Vec<Finding>) {
    let can_probe = |other: &&Node| state.is_up(other.id) && state.supports(other.id, PROTOCOL_0_4);
    let others = state.nodes.values().filter(|other| other.id != node.id).filter(can_probe);
    let (mut legs, mut client) = (published(state, node), others.min_by_key(|other| other.id != store.node()));
    legs.extend(routed(state, node).into_iter().filter(|_| has_proxy));
    let reach =
        |from, address| reach_from(store, from, ReachRequest { address, timeout_milliseconds: TIMEOUT_MILLISECONDS });
    // Behind NAT, the address of a node is not that of its clients.
    if let Some(from) = client
        && (legs.is_empty() || reach(from, node.address).await != Some(Reach::Accepted))
    {
        client = None;
    }
    let attempts = legs.into_iter().map(|(address, leg)| async move {
        let from = if matches!(leg, Leg::FromProxy(_)) { Some(node).filter(can_probe) } else { client }?;
        Some(finding(from, address, leg, reach(from, address).await?))
    });
    let results: Vec<_> = join_all(attempts.collect::<Vec<_>>()).await.into_iter().flatten().collect();
    let count = results.len();
    let mut findings: Vec<Finding> = results.into_iter().flatten().collect();
    if findings.is_empty() && count > 0 {
        findings.push(Finding::fine("ports", format!("connections to published ports and along routes work: {count}")));
    }
    (node.id, findings)
}

fn is_serving(state: &State, task: &Task) -> bool {
    task.is_active() && task.status.ready && state.is_up(task.node)
}

/// Pure. The TCP ports of a host for which a task listens. Others may be unused, such as that of a debugger.
fn published<'a>(state: &'a State, node: &Node) -> Vec<(SocketAddr, Leg<'a>)> {
    let mut ports = BTreeMap::new();
    for task in state.tasks.values().filter(|task| is_serving(state, task)) {
        let is_here = |port: &&PublishedPort| {
            port.host_ip.is_none_or(|address| address == node.address.ip())
                && (port.mode == PublishMode::Ingress || task.node == node.id)
        };
        let own = task.spec.ports.iter().filter(is_here).filter_map(PublishedPort::host_port);
        let own = own.filter(|port| port.protocol == Protocol::Tcp && task.listens_for(*port) == Some(true));
        ports.extend(own.map(|port| (SocketAddr::new(node.address.ip(), port.number), Leg::Published(&task.service))));
    }
    ports.into_iter().take(MAX_TARGETS).collect()
}

/// Pure. The ports of a host's proxy that routes use, and one task for each route. Tasks on other hosts come first.
fn routed<'a>(state: &'a State, node: &Node) -> Vec<(SocketAddr, Leg<'a>)> {
    let ([http, https], mut entrances, mut backends) = (PORTS, BTreeMap::new(), BTreeMap::new());
    for (key, routed, route) in state.ingress.routes() {
        let port = if route.tls == Tls::None { http } else { https };
        entrances.insert(SocketAddr::new(node.address.ip(), port), Leg::ToProxy);
        let (key, upstream) = stack_impact::backends::backend(routed, key, route);
        let Some(port) = route.port.filter(|_| !state.alerts.refusing_upstreams.contains_key(&upstream)) else {
            continue;
        };
        let task = state.tasks_of(key).filter(|task| is_serving(state, task)).min_by_key(|task| task.node == node.id);
        let shared =
            networks_of(state, node.id).filter_map(|(name, network)| Some((network, task?.addresses.get(name)?)));
        let address = shared.min_by_key(|(network, _)| network.spec.internal).and_then(|(_, all)| all.first());
        backends.extend(address.map(|address| (SocketAddr::new(*address, port), Leg::FromProxy(key))));
    }
    entrances.into_iter().chain(backends.into_iter().take(MAX_TARGETS)).collect()
}

/// Pure. `None` if the path works.
fn finding(from: &Node, address: SocketAddr, leg: Leg<'_>, reach: Reach) -> Option<Finding> {
    let symptom = match (reach, leg) {
        // The task itself has answered, and the checks of the ingress report that.
        (Reach::Accepted, _) | (Reach::Refused, Leg::FromProxy(_)) => return None,
        (Reach::Refused, _) => "is refused",
        (Reach::Silent, _) => "gets no response",
    };
    let (from, port) = (&from.name, address.port());
    let (text, remedy) = match leg {
        Leg::Published(service) => (
            format!("a connection from {from} to port {port}, which {service} publishes, {symptom}"),
            format!("open {port}/tcp at the provider, and let the host's `forward` chains accept `ct status dnat`"),
        ),
        Leg::ToProxy => (
            format!("a connection from {from} to port {port} of the proxy {symptom}"),
            format!(
                "open {port}/tcp at the provider and on the host: `ufw allow {port}/tcp`, or `firewall-cmd --add-port={port}/tcp`"
            ),
        ),
        Leg::FromProxy(service) => (
            format!("a connection from this host to {service} at {address}, as its proxy makes them, {symptom}"),
            "let the host's `output` chains accept `oifname \"stack*\"`, and its `input` chains the responses"
                .to_owned(),
        ),
    };
    Some(Finding::of("ports", Verdict::Warning, text, remedy))
}
