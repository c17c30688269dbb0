//! Pure. The assignment of a node, derived from the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::node::PROTOCOL_0_4;
use stack_model::{AssignedTask, Assignment, Contents, DesiredState, NodeId, Phase, registry_of};
use stack_planner::networks;
use stack_planner::state::State;
use stack_planner::volumes::{anonymous, inventory, pairing};

/// The complete desired state of `node`. A non-member gets an empty assignment with generation 0.
#[must_use]
pub fn assignment(state: &State, node: NodeId) -> Assignment {
    let mut tasks = BTreeMap::new();
    let mut registry_credentials = BTreeMap::new();
    let mut contents = Contents::new();
    let knows_canaries = state.controllers_support(PROTOCOL_0_4)
        && state.nodes.get(&node).is_some_and(|node| node.description.protocol >= PROTOCOL_0_4);
    for task in state.tasks_on(node) {
        // A `newer` task's spec was supplied by its host, and a host must not be able to choose which credentials it
        // receives.
        for image in task.spec.container.images().filter(|_| !task.newer) {
            let registry = registry_of(&image.reference);
            if let Some(credential) = state.registry_credential(&image.reference) {
                registry_credentials.insert(registry.to_owned(), credential.clone());
            }
        }
        let desired = match task.status.phase {
            // A restore has brought back its record, but not its container.
            Phase::Complete | Phase::Failed if task.held => DesiredState::Stopped,
            // A draining task keeps running until it is released.
            _ if task.draining.is_some() => DesiredState::Running,
            _ => task.desired,
        };
        // The contents depend only on the task's assigned state, so they never change without a new generation.
        let roots = task.awaited_ports.iter().filter_map(|awaited| awaited.protocol.as_ref()?.ca.as_ref());
        let needed = task.spec.files.iter().map(|file| &file.content).chain(roots.filter(|_| !task.newer));
        for id in needed.filter(|_| desired == DesiredState::Running) {
            contents.extend(state.contents.get(id).map(|content| (id.clone(), content.clone())));
        }
        tasks.insert(
            task.id,
            AssignedTask {
                service: task.service.clone(),
                slot: task.slot,
                spec: Arc::clone(&task.spec),
                desired,
                held: task.held,
                claim: task.claim.clone(),
                addresses: task.addresses.clone(),
                resources: task.resources.clone(),
                awaited_ports: task.awaited_ports.clone(),
                depends_on: Default::default(),
                canary: knows_canaries && state.services.get(&task.service).is_some_and(|one| one.is_canary(task)),
                request: task.request.clone(),
            },
        );
    }
    let generation = state.generations.get(&node).copied().unwrap_or(0);
    let (networks, kept_volumes) = (networks::assigned(state, node), inventory::kept(state, node));
    let unattached_volumes = anonymous::unattached(state, node);
    let pairings = pairing::assigned(state, node);
    Assignment {
        node,
        generation,
        tasks,
        registry_credentials,
        networks,
        contents,
        kept_volumes,
        unattached_volumes,
        pairings,
    }
}
