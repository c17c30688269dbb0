//! Pure. The ports that tasks still serve although no stack file has them.

use stack_model::StackSpec;
use stack_model::spec::PublishedPort;
use stack_planner::networks::ports;
use stack_planner::rollout::stable;
use stack_planner::{State, renames};

/// A port that a stack would take from the old tasks of another, whose release is stuck. That one could not even roll back.
/// Or from tasks that are newer than a restored backup.
#[must_use]
pub fn port_in_use(state: &State, spec: &StackSpec) -> Option<u16> {
    let is_new = |port: &&PublishedPort| {
        port.published.is_some()
            && !state.services_of(&spec.name).any(|(_, own)| own.spec.ports.iter().any(|old| ports::exclude(port, old)))
    };
    let wanted: Vec<&PublishedPort> =
        spec.services.values().flat_map(|service| &service.ports).filter(is_new).collect();
    wanted.first()?;
    let stuck = state.services.iter().filter(|(key, service)| {
        let stands_in = || state.tasks_of(key).any(|task| renames::stood_in_for(state, task).next().is_some());
        key.stack != spec.name
            && if service.removing {
                stands_in()
            } else {
                service.rollout.is_frozen() || stable::fits_nowhere(state, key, service)
            }
    });
    let mut served = stuck
        .flat_map(|(key, _)| state.tasks_of(key))
        .chain(state.newer_tasks().filter(|task| task.service.stack != spec.name))
        .filter(|task| task.is_active())
        .flat_map(|task| &task.spec.ports);
    served.find(|theirs| wanted.iter().any(|port| ports::exclude(port, theirs)))?.published
}
