//! Warnings about data that a new version of a stack leaves behind, or that its tasks will not share.

mod detached;
mod mounted;
mod predecessors;
mod unshared;

use stack_model::access::ObjectKind;
use stack_model::{Contents, Origin, ServiceName, StackSpec};
use stack_planner::State;

use super::Context;

fn deployed<'a>(state: &'a State, spec: &StackSpec) -> Option<&'a StackSpec> {
    state.stacks.get(&spec.name).map(|stack| &*stack.spec)
}

/// For a deploy, its plan or a rollback.
pub(super) fn of_stack(
    context: &Context,
    state: &State,
    (spec, contents): (&StackSpec, &Contents),
    origin: Option<&Origin>,
) -> Vec<String> {
    let sees = |volume: &str| context.sees_object(state, ObjectKind::Volume, volume);
    [
        unshared::relative_mounts(state, deployed(state, spec), spec),
        detached::warnings(state, spec, origin, &sees),
        unshared::separated(state, spec, contents),
    ]
    .concat()
}

/// For an update by a Docker client, which has no stack file whose diagnostics would name the volumes of replicas.
pub(super) fn of_service(context: &Context, state: &State, spec: &StackSpec, service: &ServiceName) -> Vec<String> {
    let mut warnings = of_stack(context, state, (spec, &Contents::new()), None);
    warnings.extend(unshared::volumes(state, deployed(state, spec), spec, service));
    warnings
}
