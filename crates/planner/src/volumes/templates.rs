//! Pure. Volume names with Docker's service templates, such as `data-{{.Task.Slot}}`.

use std::sync::Arc;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::placeholders::Placeholders;
use stack_model::spec::SLOT;
use stack_model::{ServiceKey, TaskSpec};

use super::mounts::versions;
use crate::state::State;

/// Whether only a host can tell the name of the volume. The record of such a name holds a task, but matches no inventory.
pub(crate) fn is_unresolved(name: &str) -> bool {
    name.contains("{{")
}

/// Gives a new task spec the names that hosts will use, so that a volume for each slot is one for each replica.
pub(crate) fn resolve(state: &State, key: &ServiceKey, spec: &mut TaskSpec) {
    let has_any = spec
        .with_sidecars()
        .flat_map(|spec| spec.volumes.values())
        .any(|volume| volume.name.as_deref().is_some_and(is_unresolved));
    if !has_any
        || !state.controllers_support(PROTOCOL_0_4)
        || !state.nodes.keys().all(|node| state.supports(*node, PROTOCOL_0_2))
    {
        return;
    }
    for volume in spec.volumes.values_mut() {
        let Some(name) = &mut volume.name else { continue };
        *name = Placeholders::fill_service(name, key, &spec.container.labels);
        volume.per_replica |= name.contains(SLOT);
    }
    for (name, sidecar) in &mut spec.sidecars {
        resolve(state, &crate::affinity::sibling(key, name), Arc::make_mut(sidecar));
    }
}

/// The names of a task's volumes that only its host can fill in.
pub(crate) fn unresolved(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    spec.volumes.values().filter_map(|volume| {
        let name = volume.name.as_deref().filter(|name| is_unresolved(name))?;
        (!volume.per_replica || is_unresolved(&name.replace(SLOT, ""))).then_some(name)
    })
}

/// Whether a host may have given this name to the volume of a deployed service.
#[must_use]
pub fn may_be_mounted(state: &State, name: &str) -> bool {
    let mut names = state.services.values().flat_map(|service| versions(state, service)).flat_map(unresolved);
    names.any(|template| Placeholders::matches(template, name))
}
