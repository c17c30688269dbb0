//! Warnings about data that a new version of a stack leaves behind, or that its tasks will not share.

mod detached;
mod hidden;
mod mounted;
mod predecessors;
mod schedules;
mod unshared;

use stack_model::access::ObjectKind;
use stack_model::{Contents, Origin, StackSpec};
use stack_planner::State;

use super::Context;

/// For a deploy, its plan, a rollback or the update of a Docker client.
pub(super) fn of_stack(
    context: &Context,
    state: &State,
    (spec, contents): (&StackSpec, &Contents),
    origin: Option<&Origin>,
) -> Vec<String> {
    let sees = |volume: &str| context.sees_object(state, ObjectKind::Volume, volume);
    let deployed = state.stacks.get(&spec.name).filter(|stack| !stack.removing).map(|stack| &*stack.spec);
    [
        unshared::relative_mounts(state, deployed, spec),
        unshared::volumes(state, deployed, spec),
        unshared::host_paths(state, deployed, spec),
        origin.map(|origin| unshared::of_other_projects(state, spec, origin, &sees)).unwrap_or_default(),
        detached::warnings(state, spec, origin, &sees),
        predecessors::of_standby_copies(state, spec, &sees),
        predecessors::still_writing(state, spec, &sees),
        unshared::separated(state, spec, contents),
        schedules::competing(state, spec, &sees),
        schedules::shorter_retention(deployed, spec),
    ]
    .concat()
}
