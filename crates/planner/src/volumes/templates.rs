//! Pure. Volume names with Docker's service templates, such as `data-{{.Task.Slot}}`.

use std::sync::Arc;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::placeholders::Placeholders;
use stack_model::spec::{SLOT, VolumeSpec};
use stack_model::{NodeId, ServiceKey, Slot, TaskId, TaskSpec};

use super::mounts::versions;
use crate::names::node_name;
use crate::state::{Service, State};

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
        resolve(state, &crate::partners::sibling(key, name), Arc::make_mut(sidecar));
    }
}

/// The volumes of a service whose names only a host can fill in. The slot of a global service is its node.
pub fn unresolved<'a>(
    service: &Service,
    spec: &'a TaskSpec,
) -> impl Iterator<Item = (&'a str, &'a VolumeSpec)> + use<'a> {
    let is_global = service.spec.mode.slots().is_none();
    spec.volumes.values().filter_map(move |volume| {
        let name = volume.name.as_deref().filter(|name| is_unresolved(name))?;
        (is_global || !volume.per_replica || is_unresolved(&name.replace(SLOT, ""))).then_some((name, volume))
    })
}

/// A deployed service whose tasks on this node keep data in a volume, by a placeholder of the node. A name with the id of a task is
/// never mounted again.
#[must_use]
pub fn user_on<'a>(state: &'a State, name: &str, node: NodeId) -> Option<&'a ServiceKey> {
    let host = state.nodes.get(&node)?;
    let expands = |key: &ServiceKey, service: &Service, template: &str| {
        let numbers =
            name.split(|character: char| !character.is_ascii_digit()).filter_map(|digits| digits.parse().ok());
        let (task, labels) = (TaskId::from_bits(0), &service.spec.container.labels);
        numbers.map(Slot::Replica).chain([Slot::Node(node)]).any(|slot| {
            let fill = |node_name| Placeholders { task, service: key, labels, slot, node, node_name }.fill(template);
            (slot == Slot::Node(node) || service.spec.mode.slots().is_some())
                && (fill(&host.name) == name || fill(&host.description.hostname) == name)
        })
    };
    let mounts = |(key, service): &(&ServiceKey, &Service)| {
        let mut templates = versions(state, service).flat_map(|spec| unresolved(service, spec));
        templates.any(|(template, volume)| volume.is_local() && !volume.start_empty && expands(key, service, template))
    };
    state.services.iter().filter(|(_, service)| !service.removing).find(mounts).map(|(key, _)| key)
}

/// Why the data of a volume would be out of its service's reach on another node than its own.
#[must_use]
pub fn obstacle(state: &State, name: &str, from: NodeId) -> Option<String> {
    let key = user_on(state, name, from)?;
    Some(format!(
        "`{key}` mounts it only on {}, because its name has a placeholder of the node",
        node_name(state, from)
    ))
}
