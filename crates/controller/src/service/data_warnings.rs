//! Warnings about data, without the volumes that the actor may not see.

pub(super) use stack_impact::data_warnings::{dropped_anonymous_mounts, of_scaling};
use stack_model::access::ObjectKind;
use stack_model::{Contents, Origin, StackName, StackSpec};
use stack_planner::State;

use super::Context;

pub(super) fn of_stack(
    context: &Context,
    state: &State,
    version: (&StackSpec, &Contents),
    origin: Option<&Origin>,
) -> Vec<String> {
    let sees = |volume: &str| context.sees_object(state, ObjectKind::Volume, volume);
    let lost = stack_impact::data_warnings::of_stack(state, version, origin, &sees);
    [lost, super::ingress_checks::opened_addresses(state, version.0)].concat()
}

pub(super) fn of_removal(context: &Context, state: &State, stack: &StackName) -> Vec<String> {
    let sees = |volume: &str| context.sees_object(state, ObjectKind::Volume, volume);
    stack_impact::data_warnings::of_removal(state, stack, &sees)
}
