//! Pure. Warnings about data that a new version of a stack leaves behind, or that its tasks will not share.

mod anonymous;
mod canaries;
mod detached;
mod first_writes;
mod hidden;
mod mounted;
mod predecessors;
mod schedules;
mod unshared;

use std::collections::BTreeMap;

use stack_model::{Contents, Origin, ServiceKey, StackName, StackSpec};
use stack_planner::State;

pub use self::detached::dropped_anonymous_mounts;

/// For a deploy, its plan, a rollback or the update of a Docker client. `sees` says whether the caller may know of a volume.
pub fn of_stack(
    state: &State,
    (spec, contents): (&StackSpec, &Contents),
    origin: Option<&Origin>,
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let deployed = state.stacks.get(&spec.name).filter(|stack| !stack.removing).map(|stack| &*stack.spec);
    [
        unshared::relative_mounts(state, deployed, spec),
        unshared::volumes(state, deployed, spec),
        unshared::host_paths(state, deployed, spec),
        origin.map(|origin| unshared::of_other_projects(state, spec, origin, sees)).unwrap_or_default(),
        detached::warnings(state, spec, origin, sees),
        predecessors::of_standby_copies(state, spec, sees),
        predecessors::still_writing(state, spec, sees),
        unshared::separated(state, spec, contents),
        schedules::competing(state, spec, sees),
        schedules::competing_standbys(state, spec, sees),
        schedules::shorter_retention(deployed, spec),
        schedules::lost_standbys(deployed, spec),
        schedules::lost_by_other_stacks(state, &spec.name, Some(spec), sees),
        crate::failover::warnings(state, deployed, spec),
        canaries::of_renames(deployed, spec),
    ]
    .concat()
}

/// For `stack rm`.
pub fn of_removal(state: &State, stack: &StackName, sees: &dyn Fn(&str) -> bool) -> Vec<String> {
    schedules::lost_by_other_stacks(state, stack, None, sees)
}

#[must_use]
pub fn of_scaling(state: &State, replicas: &BTreeMap<ServiceKey, u32>) -> Vec<String> {
    let warnings = replicas.iter().filter_map(|(key, count)| {
        let old = &*state.stacks.get(&key.stack)?.spec;
        let mut new = old.clone();
        let mode = &mut new.services.get_mut(&key.service)?.mode;
        *mode = mode.with_slots(*count)?;
        let find = |spec| {
            [unshared::relative_mounts, unshared::volumes, unshared::host_paths]
                .map(|find| find(state, Some(old), spec))
                .concat()
        };
        let known = find(old);
        Some(find(&new).into_iter().filter(move |warning| !known.contains(warning)))
    });
    warnings.flatten().collect()
}
