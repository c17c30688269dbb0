//! Pure. Hosts that are up, and lose the traffic of containers between them.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::alert::{AlertKind, BrokenPath};
use stack_model::{Milliseconds, NodeId, Timestamp};
use stack_planner::State;

use super::Finding;

/// The reports about a host that has returned are stale for a round of probes.
const SETTLING_TIME: Milliseconds = Milliseconds::from_seconds(20);
/// It bounds a log entry when a firewall separates thousands of hosts.
const MAX_PATHS: usize = 100;
const MAX_NAMES: usize = 3;

/// The paths to record, each with the host that has probed it. Those of a host stay until it has `reported`, also to a new
/// leader or after its restart.
pub fn broken_paths<'a>(
    state: &State,
    now: Timestamp,
    reported: impl Fn(&NodeId) -> Option<&'a BTreeSet<BrokenPath>>,
    has_heartbeats: impl Fn(&NodeId) -> bool,
) -> BTreeSet<(NodeId, BrokenPath)> {
    let known = &state.alerts.observations.broken_paths;
    let kept = known.iter().filter(|(from, _)| reported(from).is_none()).copied();
    let new = state.nodes.keys().flat_map(|from| reported(from).into_iter().flatten().map(|path| (*from, *path)));
    // Only a daemon that has probed also responds. With a long `node_timeout`, probes notice a dead host before the leader.
    let should_respond = |node: &NodeId| reported(node).is_some() && has_heartbeats(node);
    let new = new.filter(|entry| should_respond(&entry.1.to) || known.contains(entry));
    let is_settled = |id: NodeId| {
        state.is_up(id) && state.nodes.get(&id).is_some_and(|node| now.since(node.readiness_since) >= SETTLING_TIME)
    };
    kept.chain(new).filter(|(from, path)| is_settled(*from) && is_settled(path.to)).take(MAX_PATHS).collect()
}

/// One firewall breaks all paths of its host, so the host with the most broken paths stands for them.
pub(super) fn find(state: &State) -> Vec<Finding> {
    let name = |node: NodeId| state.nodes.get(&node).filter(|_| state.is_up(node)).map(|node| node.name.as_str());
    let observed = state.alerts.observations.broken_paths.iter();
    let mut left: Vec<_> = observed.filter_map(|(from, path)| Some((name(*from)?, name(path.to)?, path))).collect();
    let mut findings = Vec::new();
    loop {
        let mut peers = BTreeMap::<&str, BTreeSet<&str>>::new();
        for &(from, to, _) in &left {
            peers.entry(from).or_default().insert(to);
            peers.entry(to).or_default().insert(from);
        }
        let Some((host, others)) = peers.into_iter().max_by_key(|(_, others)| others.len()) else { return findings };
        let paths = left.extract_if(.., |(from, to, _)| [*from, *to].contains(&host)).map(|(.., path)| path);
        findings.push(finding(host, &others, &paths.collect::<Vec<_>>()));
    }
}

fn finding(host: &str, others: &BTreeSet<&str>, paths: &[&BrokenPath]) -> Finding {
    let named = others.iter().take(MAX_NAMES).copied().collect::<Vec<_>>().join(", ");
    let more = Some(others.len().saturating_sub(MAX_NAMES)).filter(|more| *more > 0);
    let more = more.map(|more| format!(" and {more} more")).unwrap_or_default();
    let summary = format!("traffic of containers is lost between {host} and {named}{more}");
    let details = paths.iter().map(|path| {
        let (kind, ports) = if path.encrypted { ("encrypted", "WireGuard") } else { ("unencrypted", "VXLAN") };
        if path.only_large_packets {
            format!("on {kind} networks only small packets pass: the path MTU is below that of the network")
        } else {
            format!("on {kind} networks probes get no response: a firewall may drop the UDP packets of {ports}")
        }
    });
    let hint = "`stack doctor` tests the ports and the MTU between all hosts".to_owned();
    Finding::new(format!("path:{host}"), AlertKind::HostDown, host, summary, hint)
        .details(details.collect::<BTreeSet<_>>())
        .details(["connections between their tasks fail, also through published ports and routes".to_owned()])
        .critical_if(true)
}
