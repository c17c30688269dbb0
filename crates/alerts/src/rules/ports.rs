//! Pure. Ports of the routing mesh that have another listener on a host.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::NodeId;
use stack_model::alert::{AlertKind, PORT_CONFLICT_KEY, PortConflict};
use stack_model::node::PROTOCOL_0_4;
use stack_planner::State;

use super::Finding;

/// It bounds a log entry when thousands of hosts run the same listener.
const MAX_CONFLICTS: usize = 100;

/// The conflicts to record. Those of a host stay until it has `reported`, also to a new leader.
pub fn port_conflicts<'a>(
    state: &State,
    reported: impl Fn(&NodeId) -> Option<&'a BTreeSet<PortConflict>>,
) -> BTreeSet<(NodeId, PortConflict)> {
    let kept = state.alerts.observations.port_conflicts.iter().filter(|(node, _)| reported(node).is_none()).copied();
    let new = state.nodes.keys().flat_map(|node| reported(node).into_iter().flatten().map(|one| (*node, *one)));
    let counts = |(node, _): &(NodeId, _)| state.is_up(*node) && state.controllers_support(PROTOCOL_0_4);
    kept.chain(new).filter(counts).take(MAX_CONFLICTS).collect()
}

/// One problem for each service that publishes such a port.
pub(super) fn find(state: &State) -> Vec<Finding> {
    let mut details = BTreeMap::<_, Vec<String>>::new();
    for &(node, PortConflict { port, protocol, is_forwarded }) in &state.alerts.observations.port_conflicts {
        let Some(host) = state.nodes.get(&node).map(|node| &node.name) else { continue };
        let publishers = state.services.iter().filter(|(_, service)| {
            service.spec.ports.iter().any(|one| (one.published, one.protocol) == (Some(port), protocol))
        });
        for (key, _) in publishers {
            details.entry(key).or_default().push(if is_forwarded {
                format!("on {host}, a later process listens on {port}/{protocol}, and gets none of its traffic")
            } else {
                format!("on {host}, {port}/{protocol} stays with the process or container that had it first")
            });
        }
    }
    let findings = details.into_iter().map(|(key, details)| {
        let summary = format!("{key} publishes a port that has another listener");
        let hint = "publish another port, or end that listener: `ss -lntup` and `docker ps` on the host show it";
        let name = key.to_string();
        let mut finding = Finding::new(
            format!("{PORT_CONFLICT_KEY}{key}"),
            AlertKind::MissingReplicas,
            &name,
            summary,
            hint.to_owned(),
        );
        finding.problem.service = Some(key.clone());
        finding.of_stack(Some(&key.stack)).details(details).critical_if(true)
    });
    findings.collect()
}
