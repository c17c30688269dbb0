//! Pure. A published port that went to another service after the restored backup stays with that one.

use std::sync::Arc;

use stack_model::spec::PublishedPort;
use stack_model::{NodeId, ServiceKey, Task};

use crate::networks::ports::exclude;
use crate::state::{Service, State};
use crate::volumes::reconciliation::Reconciliation;

impl Service {
    /// The ports of its version that it does not publish, because another service had them at a restore.
    pub fn withheld_ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.task_spec.ports.iter().filter(|port| !self.is_sidecar() && !self.spec.ports.contains(port))
    }
}

/// Runs after the report of each host. It starts from the declared ports, so the order of the reports does not matter.
pub(super) fn settle(state: &mut State, reporter: NodeId) {
    let Some(mut found) = state.reconciliation.clone() else { return };
    found.pending.remove(&reporter);
    let undecided = state.services.iter().filter(|(key, service)| {
        !(service.task_spec.ports.is_empty() || service.removing || service.is_sidecar() || found.is_decided(key))
    });
    let (placeholders, restored): (Vec<_>, Vec<_>) =
        undecided.map(|(key, _)| key.clone()).partition(|key| state.is_placeholder(key));
    for key in &restored {
        withhold(state, key, |state, port| has_moved(state, key, port, &found));
    }
    for key in &placeholders {
        withhold(state, key, |state, port| {
            let others = state.services.iter().filter(|(other, _)| *other != key);
            others.flat_map(|(_, service)| &service.spec.ports).any(|other| exclude(port, other))
        });
    }
}

fn has_moved(state: &State, key: &ServiceKey, port: &PublishedPort, found: &Reconciliation) -> bool {
    let has_port = |task: &&Task| task.spec.ports.iter().any(|own| exclude(own, port));
    let has_run_on =
        |task: &Task| task.is_active() && task.revision < found.resumed && !found.pending.contains(&task.node);
    // Within a stack, the old version serves until the new one can.
    let has_taken = |task: &Task| task.service != *key && (task.status.ready || task.service.stack != key.stack);
    state.newer_tasks().filter(has_port).any(has_taken) && !state.tasks_of(key).filter(has_port).any(has_run_on)
}

fn withhold(state: &mut State, key: &ServiceKey, is_taken: impl Fn(&State, &PublishedPort) -> bool) {
    let Some(service) = state.services.get(key) else { return };
    let ports: Vec<_> = service.task_spec.ports.iter().filter(|port| !is_taken(state, port)).cloned().collect();
    if ports != service.spec.ports
        && let Some(service) = state.services.get_mut(key)
    {
        Arc::make_mut(&mut service.spec).ports = ports;
    }
}
