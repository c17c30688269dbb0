//! Sidecars: how they enter the stacks of the other modules, and their invariants.

use stack_agent::{Observed, ObservedState};
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::sidecar::Sidecar;
use stack_model::spec::{NetworkMode, ServiceSpec};
use stack_model::{Assignment, DesiredState, NodeId, Report, ServiceName, StackSpec, Task, TaskId};
use stack_planner::State;

use super::world::World;
use crate::specs;

fn name(text: &str) -> ServiceName {
    specs::key(&format!("any/{text}")).service
}

/// Makes a service a sidecar, without the settings that validation rejects.
fn attach(service: &mut ServiceSpec, sidecar: Sidecar) {
    service.container.network_mode = if sidecar.network { NetworkMode::None } else { NetworkMode::Networks };
    service.container.sidecar = Some(sidecar);
    service.placement = Default::default();
    service.ports.clear();
}

impl World {
    fn any_sidecar(&mut self, partner: &str) -> Sidecar {
        let network = self.dice.chance(75);
        let healthy = Dependency { condition: DependencyCondition::Healthy, ..Dependency::default() };
        let starts_after = self.dice.chance(40).then(|| (name(partner), healthy)).into_iter().collect();
        Sidecar { partner: name(partner), network, pid: !network, ipc: false, starts_after }
    }

    /// Turns the other services of a stack into sidecars of `web`, or back. `only` limits that to one service.
    pub(super) fn vary_sidecars(&mut self, spec: &mut StackSpec, only: Option<&ServiceName>) {
        let Some(mode) = spec.services.get(&name("web")).filter(|_| self.has_sidecars).map(|web| web.mode) else {
            return;
        };
        for (own, service) in spec.services.iter_mut().filter(|(own, _)| **own != name("web")) {
            let is_free = only.is_none_or(|only| only == own);
            match service.container.sidecar.take() {
                Some(_) if is_free && self.dice.chance(15) => service.container.network_mode = NetworkMode::Networks,
                Some(sidecar) => attach(service, sidecar),
                None if is_free && self.dice.chance(60) => attach(service, self.any_sidecar("web")),
                None => {}
            }
            if service.container.sidecar.is_some() {
                service.mode = mode;
            }
        }
    }

    /// Makes the services with data sidecars, of a partner without any.
    pub(super) fn put_data_in_sidecars(&mut self, spec: &mut StackSpec) {
        for (own, partner) in [("db", "db-vpn"), ("ring", "ring-vpn")].into_iter().filter(|_| self.has_sidecars) {
            let Some(service) = spec.services.get_mut(&name(own)) else { continue };
            let mut vpn = specs::service("vpn").spec();
            (vpn.mode, vpn.update) = (service.mode, service.update);
            let starts_after = Default::default();
            attach(service, Sidecar { partner: name(partner), network: true, pid: false, ipc: false, starts_after });
            spec.services.insert(name(partner), vpn);
        }
    }

    /// Checks that a sidecar is alone with the data of its slot. Runs after a start.
    pub(super) fn check_sidecar_start(&mut self, node: NodeId, task: TaskId) -> Result<(), String> {
        let Some(host) = self.hosts.get(&node).map(|host| &host.host) else { return Ok(()) };
        let Some(own) = host.assigned(task).filter(|own| own.spec.container.sidecar.is_some()) else { return Ok(()) };
        self.summary.sidecars += 1;
        // The leader gives up a task on a host that is down, which may return with both tasks.
        let is_known = |other: TaskId| self.state.tasks.get(&other).is_some_and(Task::holds_its_node);
        let is_rival = |other: TaskId| {
            host.assigned(other).is_some_and(|one| (&one.service, one.slot) == (&own.service, own.slot))
        };
        let rival =
            host.containers().find(|(other, _, runs)| *runs && *other != task && is_rival(*other) && is_known(*other));
        match rival.filter(|_| own.claim.is_some() && !self.settings.faults) {
            Some((other, ..)) => Err(format!("t{} and t{} have the same volume", task.bits(), other.bits())),
            None => Ok(()),
        }
    }

    /// Checks that every running sidecar is in the namespaces of the present run of its partner.
    pub(super) fn check_sidecars_converge(&self) -> Result<(), String> {
        let is_stalled = |task: &TaskId| self.state.tasks.get(task).is_some_and(|task| self.is_stalled(&task.service));
        let stranded =
            self.hosts.values().filter_map(|host| host.host.stranded_sidecar()).find(|task| !is_stalled(task));
        match stranded {
            Some(task) => Err(format!("t{} runs in the namespaces of a container that has exited", task.bits())),
            None => Ok(()),
        }
    }
}

/// Checks that sidecars share the node, the slot, the version and the fate of their partner's task.
pub(super) fn check_state(state: &State) -> Result<(), String> {
    for task in state.tasks.values() {
        let id = task.id.bits();
        let is_complete = task
            .spec
            .sidecar_tasks(task.id)
            .all(|id| state.tasks.get(&id).is_some_and(|one| one.desired == DesiredState::Running));
        if task.is_active() && !is_complete {
            return Err(format!("t{id} should run without one of its sidecars"));
        }
        let Some(partner) = task.spec.partner_task(task.id, &task.service.service) else { continue };
        let partner = state.tasks.get(&partner).ok_or_else(|| format!("sidecar t{id} has no partner"))?;
        if (partner.node, partner.slot, partner.spec.sidecars.get(&task.service.service))
            != (task.node, task.slot, Some(&task.spec))
        {
            return Err(format!("sidecar t{id} does not match its partner"));
        }
        if task.is_active() && (!partner.is_active() || (partner.held && !task.held)) {
            return Err(format!("sidecar t{id} should run, but its partner should not"));
        }
        if !state.services.contains_key(&task.service) {
            return Err(format!("sidecar t{id} is of no service"));
        }
        if partner.draining.is_none() && task.draining.is_some() {
            return Err(format!("sidecar t{id} drains for longer than its partner"));
        }
    }
    Ok(())
}

/// Checks that a host does not report the end of a partner while one of its sidecars runs.
pub(super) fn check_report(want: &Assignment, have: &Observed, report: &Report) -> Result<(), String> {
    let runs = |task| have.containers.get(&task).is_some_and(|one| matches!(one.state, ObservedState::Running { .. }));
    let mut ended =
        want.tasks.iter().filter(|(task, _)| report.tasks.get(task).is_some_and(|one| one.phase.is_terminal()));
    match ended.find(|(task, assigned)| assigned.spec.sidecar_tasks(**task).any(runs)) {
        Some((task, _)) => Err(format!("t{} is reported as ended while its sidecar runs", task.bits())),
        None => Ok(()),
    }
}
