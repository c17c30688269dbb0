//! Pure. Relative mounts that have no data yet, and whose tasks may write some at shutdown.

use std::collections::BTreeSet;

use stack_model::{ServiceKey, StackSpec};
use stack_planner::volumes::copies;
use stack_planner::{State, matches_constraints};

use super::mounted::Mounted;

/// Such data follows a single replica. That of several, or of a global service, stays on its host.
pub(super) fn left_on_hosts(
    state: &State,
    (old, before): (&StackSpec, &[Mounted<'_>]),
    (spec, after): (&StackSpec, &[Mounted<'_>]),
) -> Vec<String> {
    let warning = |one @ Mounted { service, name, .. }: &Mounted<'_>| {
        let source = one.source.filter(|_| one.writes && after.iter().any(|new| new.name == *name))?;
        let new = spec.services.get(*service)?;
        let slots = [old.services.get(*service)?, new].map(|version| version.mode.slots());
        let changes_mode = slots[0].is_some() != slots[1].is_some() && state.nodes.len() > 1;
        let (key, known) =
            (ServiceKey { stack: spec.name.clone(), service: one.service.clone() }, copies::irreplaceable(state, name));
        let tasks = state
            .tasks_of(&key)
            .filter(|task| slots != [Some(1); 2] && task.holds_its_node() && !known.contains(&task.node));
        let nodes = tasks.filter_map(|task| state.nodes.get(&task.node));
        let left: BTreeSet<&str> = nodes
            .filter(|node| changes_mode || !matches_constraints(node, new))
            .map(|node| node.name.as_str())
            .collect();
        let first = *left.first()?;
        Some(format!(
            "if `{service}` has written to `{source}` by its end, that data may stay on {}, where tasks on other hosts do not see it. \
             `stack volume backup {name} FILE --node {first}` saves it",
            Vec::from_iter(left).join(" and ")
        ))
    };
    before.iter().filter_map(warning).collect()
}
