//! Pure. A ready task stops only after the hosts of its networks have taken it out of load balancing.

use stack_model::{Node, NodeId, Readiness, Task, Timestamp};

use super::encryption;
use crate::state::State;

/// The hosts that could still send new connections to a draining task. Hosts that are down do not count.
fn unacknowledged<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a Node> {
    let names = task.spec.with_sidecars().flat_map(|spec| spec.networks.keys());
    let hosts = names.filter_map(|name| state.networks.get(name)).flat_map(|network| network.hosts.keys());
    hosts.filter_map(|node| state.nodes.get(node)).filter(|node| {
        node.readiness != Readiness::Down && task.draining.is_some_and(|since| node.networks_applied < since.revision)
    })
}

pub(crate) fn is_drained(state: &State, task: &Task) -> bool {
    unacknowledged(state, task).next().is_none()
}

/// Whether a draining task may stop. Without another ready task, its service is unavailable on every host that has acknowledged.
/// To wait for a host that sends no heartbeats would then only prolong the outage.
pub(crate) fn may_stop(state: &State, task: &Task, now: Timestamp) -> bool {
    let is_silent =
        |node: &Node| state.alerts.observations.suspects.contains_key(&node.id) || state.is_restarting(node.id, now);
    let is_last = || !state.tasks_of(&task.service).any(|other| other.is_active() && other.status.ready);
    is_drained(state, task) || (unacknowledged(state, task).all(is_silent) && is_last())
}

/// Whether anything is waiting for the node to apply its network documents up to `revision`. The leader checks this
/// before writing an acknowledgement to the log.
#[must_use]
pub fn is_acknowledgement_awaited(state: &State, node: NodeId, revision: u64) -> bool {
    let Some(applied) = state.nodes.get(&node).map(|node| node.networks_applied) else { return false };
    let is_drained = state
        .draining()
        .any(|task| task.draining.is_some_and(|draining| draining.revision > applied && draining.revision <= revision));
    let has_caught_up = state.stale_hosts.get(&node).is_some_and(|since| applied < *since && *since <= revision);
    is_drained || has_caught_up || encryption::is_awaited(state, node, applied, revision)
}

/// Whether hosts may be sending the task new connections, so that it must drain before it stops.
pub(crate) fn must_drain(task: &Task) -> bool {
    task.status.ready && !task.addresses.is_empty()
}
