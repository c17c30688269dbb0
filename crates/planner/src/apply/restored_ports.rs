//! Pure. A published port that went to another service after the restored backup stays with that one. One that was closed stays so.

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::spec::{PublishMode, PublishedPort};
use stack_model::{HostState, ServiceKey, Task};

use crate::networks::ports::exclude;
use crate::networks::{self, publishing};
use crate::state::{Service, State};
use crate::volumes::reconciliation::Reconciliation;

impl Service {
    /// The ports of its version that it does not publish, because it had lost them before a restore.
    pub fn withheld_ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.task_spec.ports.iter().filter(|port| !self.is_sidecar() && !self.spec.ports.contains(port))
    }
}

/// Runs after the report of each host. It starts from the declared ports, so the order of the reports does not matter.
pub(super) fn settle(state: &mut State, host: &HostState, is_ahead: bool) {
    if is_ahead && host.assignment.networks.keys().all(|name| host.services.contains_key(name)) {
        let closed = closed_ports(state, host);
        state.reconciliation.iter_mut().for_each(|found| found.closed_ports.extend(closed.clone()));
    }
    let Some(mut found) = state.reconciliation.clone() else { return };
    found.pending.remove(&host.assignment.node);
    let undecided = state.services.iter().filter(|(key, service)| {
        !(service.task_spec.ports.is_empty() || service.removing || service.is_sidecar() || found.is_decided(key))
    });
    let (placeholders, restored): (Vec<_>, Vec<_>) =
        undecided.map(|(key, _)| key.clone()).partition(|key| state.is_placeholder(key));
    for key in &restored {
        withhold(state, key, |state, port| is_lost(state, key, port, &found));
    }
    for key in &placeholders {
        withhold(state, key, |state, port| {
            let others = state.services.iter().filter(|(other, _)| *other != key);
            others.flat_map(|(_, service)| &service.spec.ports).any(|other| exclude(port, other))
        });
    }
}

/// Every host knows the ports of the mesh, and those in `host` mode of the services on its networks.
fn closed_ports(state: &State, host: &HostState) -> Vec<(ServiceKey, usize)> {
    let (mut open, mut closed) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for (key, later) in host.services.values().flatten() {
        later.published.iter().for_each(|port| open.entry(port.host_port()).or_default().push((key, port.host_ip)));
    }
    for (key, Service { task_spec, .. }) in state.services.iter() {
        // Otherwise it may have been renamed.
        let has_stayed = || host.services.values().any(|services| services.contains_key(key));
        for network in task_spec.networks.keys() {
            for port in publishing::published(state, network, key) {
                let is_open = open.get(&port.host_port()).into_iter().flatten().any(|(owner, address)| {
                    (*owner == key || (owner.stack == key.stack && !has_stayed()))
                        && (*address == port.host_ip || address.is_none_or(|address| address.is_unspecified()))
                });
                if !is_open && (port.mode == PublishMode::Ingress || host.services.contains_key(network)) {
                    closed.extend(task_spec.ports.iter().position(|own| *own == port).map(|at| (key.clone(), at)));
                }
            }
        }
    }
    closed
}

fn is_lost(state: &State, key: &ServiceKey, port: &PublishedPort, found: &Reconciliation) -> bool {
    let has_port = |task: &&Task| task.spec.ports.iter().any(|own| exclude(own, port));
    let has_run_on =
        |task: &Task| task.is_active() && task.revision < found.resumed && !found.pending.contains(&task.node);
    // Within a stack, the old version serves until the new one can.
    let has_taken = |task: &Task| task.service != *key && (task.status.ready || task.service.stack != key.stack);
    let index = state.services.get(key).and_then(|service| service.task_spec.ports.iter().position(|own| own == port));
    if index.is_some_and(|index| found.closed_ports.contains(&(key.clone(), index))) {
        return !state.tasks_of(key).any(|task| task.spec.ports.contains(port) && has_run_on(task));
    }
    state.newer_tasks().filter(has_port).any(has_taken) && !state.tasks_of(key).filter(has_port).any(has_run_on)
}

fn withhold(state: &mut State, key: &ServiceKey, is_taken: impl Fn(&State, &PublishedPort) -> bool) {
    let Some(service) = state.services.get(key) else { return };
    let ports: Vec<_> = service.task_spec.ports.iter().filter(|port| !is_taken(state, port)).cloned().collect();
    if ports != service.spec.ports
        && let Some(service) = state.services.get_mut(key)
    {
        Arc::make_mut(&mut service.spec).ports = ports;
        networks::settle_service(state, key);
    }
}
