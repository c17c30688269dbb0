//! Pure. Task changes from plans and reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{
    Availability, DesiredState, Draining, NodeId, Phase, Readiness, Report, RequestId, Task, TaskId, TaskStatus,
};

use super::stacks::{roll_back, services_of};
use crate::apply::secrets;
use crate::command::{Change, NewTask};
use crate::rollout::{self, jobs, runs, sidecars};
use crate::schedule::{self, Load, TaskRequest};
use crate::state::State;
use crate::volumes::moves::{self, Transfer, VolumeChange};
use crate::volumes::{self, inventory, reconciliation, tracking};
use crate::{networks, partners};

/// Marks a task as lost because its node is down or left the cluster.
pub(crate) fn lose(state: &mut State, id: TaskId) {
    let now = state.time;
    if let Some(task) = state.tasks.get_mut(&id)
        && !task.status.phase.is_terminal()
    {
        task.desired = DesiredState::Stopped;
        task.ready_since = None;
        task.ended_at = Some(now);
        task.status = TaskStatus {
            phase: Phase::Lost,
            ready: false,
            health: None,
            pid: None,
            message: Some("its node was lost".to_owned()),
            since: now,
            ..task.status.clone()
        };
        let spec = Arc::clone(&task.spec);
        end_draining(state, id);
        networks::leave(state, id, &spec);
    }
}

/// Ends a task's draining, so that its host is told to stop it.
fn end_draining(state: &mut State, id: TaskId) -> bool {
    let drains = state.tasks.get(&id).is_some_and(|task| task.draining.is_some());
    if drains {
        state.set_draining(id, None);
    }
    drains
}

/// Whether a report would change anything. The leader checks this before writing it to the log, because agents
/// periodically resend reports in case one was lost or reordered.
#[must_use]
pub fn is_changed(state: &State, report: &Report) -> bool {
    let changes_task = |(id, status): (&TaskId, &TaskStatus)| {
        state.tasks.get(id).is_some_and(|task| task.node == report.node && changes_status(task, status))
    };
    // A pending node's tasks belong to the pre-restore state.
    !state.is_pending(report.node) && (report.tasks.iter().any(changes_task) || inventory::is_changed(state, report))
}

fn changes_status(task: &Task, status: &TaskStatus) -> bool {
    let present = task.status.phase;
    !present.is_terminal() && status.phase >= present && task.status != *status
}

pub(super) fn take_report(state: &mut State, report: &Report) -> bool {
    let now = state.time;
    let with_paths = state.controllers_support(PROTOCOL_0_2);
    let records_readiness = state.controllers_support(PROTOCOL_0_4);
    let mut any = inventory::is_changed(state, report);
    if any {
        for name in inventory::take_report(state, report) {
            let waiting = volumes::tasks(state, &name).filter(|task| task.node == report.node && task.claim.is_some());
            waiting.map(|task| task.id).collect::<Vec<_>>().into_iter().for_each(|task| lose(state, task));
            // This change is never rejected.
            let _ = moves::change(state, &name, VolumeChange::Remove { node: report.node });
        }
    }
    let mut successors = BTreeSet::new();
    for (&id, status) in &report.tasks {
        let Some(task) = state.tasks.get_mut(&id) else { continue };
        if task.node != report.node || !changes_status(task, status) {
            continue;
        }
        any = true;
        // Not the count of restarts: an agent may report that only after the container is ready again.
        let is_interrupted = task.is_active() && (!status.ready || task.status.exits.last() != status.exits.last());
        if let Some(since) = task.ready_since.filter(|_| is_interrupted && records_readiness) {
            task.was_ready_for = Some(now.since(since));
        }
        if !status.ready || status.phase.is_terminal() {
            task.ready_since = None;
        } else if !task.status.ready || task.status.restarts != status.restarts {
            task.ready_since = Some(now);
        }
        let has_ended = status.phase.is_terminal();
        if has_ended {
            task.ended_at = Some(now);
        }
        // The task's container was created, so its volumes exist.
        let begins = task.status.phase < Phase::Running && status.phase >= Phase::Running && status.container.is_some();
        let is_unconfirmed = task.claim.as_ref().is_some_and(|claim| !claim.confirmed);
        let before = std::mem::replace(&mut task.status, status.clone());
        let (spec, started) = (Arc::clone(&task.spec), (begins && !is_unconfirmed).then(|| task.clone()));
        if let Some(task) = started {
            tracking::note(state, &task, with_paths);
            inventory::identify_unclaimed(state, &task, report);
        }
        if has_ended {
            end_draining(state, id);
            networks::leave(state, id, &spec);
        }
        tracking::note_status(state, id, &before);
        crate::rollout::published_ports::record(state, id, &before);
        if is_unconfirmed && status.container.is_some() {
            confirm_or_stop(state, id, report);
        }
        // The anonymous volumes of a promoted canary count from now on.
        if let Some(task) = state.tasks.get(&id).filter(|_| has_ended && !status.anonymous_volumes.is_empty()) {
            let running = state.tasks_in(&task.service, task.slot).filter(|other| other.is_active() && !other.held);
            successors.extend(running.map(|other| other.node));
        }
    }
    for node in successors {
        volumes::anonymous::record(state, node);
    }
    any
}

/// If two tasks each claim to be a volume's first user, the one whose container is reported first may start.
fn confirm_or_stop(state: &mut State, id: TaskId, report: &Report) {
    let Some(task) = state.tasks.get(&id).filter(|task| task.is_active()) else { return };
    if !inventory::is_misplaced(state, task) {
        inventory::confirm(state, id, report.inventory.as_ref());
    } else if let Some(task) = state.tasks.get_mut(&id) {
        task.desired = DesiredState::Stopped;
    }
}

/// Applies one change of a plan if it is still valid. Plans are computed from a snapshot, which may be stale.
pub(super) fn commit(state: &mut State, change: Change, loads: &mut Loads) -> bool {
    match change {
        Change::StartTask { start } => start_task(state, start, None, loads),
        Change::LaunchTask { launch } => launch_task(state, launch),
        Change::ReplaceLostTask { stop, start } => {
            let lost = state.tasks.get(&stop).is_some_and(|task| {
                task.is_active()
                    && task.service == start.service
                    && task.slot == start.slot
                    && state.nodes.get(&task.node).is_none_or(|node| node.readiness == Readiness::Down)
            });
            if !lost || !start_task(state, start, Some(stop), loads) {
                return false;
            }
            loads.forget(state, stop);
            lose(state, stop);
            true
        }
        Change::MoveVolumes { group } => moves::begin_group(state, &group, Transfer::PreCopy).is_ok(),
        Change::StopTask { stop } => stop_task(state, stop),
        Change::ReleaseTask { task } => end_draining(state, task),
        Change::ForgetTask { task } => {
            let Some(found) = state.tasks.get(&task) else { return false };
            if !found.status.phase.is_terminal() && found.desired != DesiredState::Stopped {
                return false;
            }
            let spec = Arc::clone(&found.spec);
            networks::leave(state, task, &spec);
            loads.forget(state, task);
            state.remove_task(task);
            if !spec.files.is_empty() {
                secrets::sweep(state);
            }
            true
        }
        Change::SetUpdate { service, version, update } => match state.services.get_mut(&service) {
            Some(service) if service.version == version => {
                service.rollout.set_update(update);
                true
            }
            _ => false,
        },
        Change::OpenGate { service, version } => match state.services.get_mut(&service) {
            Some(service) if service.version == version && service.rollout.is_gated() => {
                service.rollout.set_gated(false);
                true
            }
            _ => false,
        },
        Change::RollBack { service, version, reason } => roll_back(state, &service, version, reason),
        Change::DecideRelease { stack, revision, verdict, target } => {
            super::releases::decide(state, &stack, revision, verdict, target)
        }
        Change::FireSchedule { service, due, skip } => runs::fire(state, &service, due, skip),
        Change::EndRun { service, run, outcome, reason } => runs::end(state, &service, run, outcome, reason),
        Change::EndMove { service, task } => {
            state.services.get_mut(&service).is_some_and(|service| service.moves.remove(&task).is_some())
        }
        Change::SetUnplaced { service, unplaced } => match state.services.get_mut(&service) {
            Some(service) => {
                service.unplaced = unplaced;
                true
            }
            None => false,
        },
        Change::ForgetService { service } => {
            let empty = state.tasks_of(&service).next().is_none();
            let removing = state
                .services
                .get(&service)
                .is_some_and(|found| found.removing && !sidecars::is_needed(state, &service, found));
            if empty && removing {
                state.services.remove(&service);
                networks::settle_service(state, &service);
                networks::sweep(state);
                secrets::sweep(state);
            }
            empty && removing
        }
        Change::StopWaitingForHosts { until } => {
            state.reconciliation.as_ref().is_some_and(|found| found.until == Some(until))
                && reconciliation::stop_waiting(state)
        }
        Change::ForgetStack { stack } => {
            let empty = services_of(state, &stack).next().is_none();
            let removing = state.stacks.get(&stack).is_some_and(|stack| stack.removing);
            if empty && removing {
                state.stacks.remove(&stack);
                volumes::anonymous::detach_stack(state, &stack);
                networks::sweep(state);
                secrets::sweep(state);
            }
            empty && removing
        }
    }
}

/// Returns false if the task was stopped before. A running sidecar stops with its partner, which drains first.
pub(crate) fn stop_task(state: &mut State, id: TaskId) -> bool {
    let Some(found) = state.tasks.get(&id).filter(|task| task.desired == DesiredState::Running) else { return false };
    if let Some(partner) = partners::partner_task(state, found).filter(|partner| partner.is_active()) {
        return stop_task(state, partner.id);
    }
    let request = cause_of_stop(state, found);
    let Some(task) = state.tasks.get_mut(&id) else { return false };
    task.desired = DesiredState::Stopped;
    task.request = request;
    if networks::draining::must_drain(task) {
        let draining = Draining { revision: state.revision, since: state.time };
        state.set_draining(id, Some(draining));
    }
    true
}

/// The request to attribute a task's stop to: the service's last request, unless the task stops only because its node
/// is drained.
fn cause_of_stop(state: &State, task: &Task) -> Option<RequestId> {
    let service = state.services.get(&task.service);
    let stays = service.is_some_and(|service| !service.removing && service.version == task.spec_version);
    let drained = state.nodes.get(&task.node).filter(|node| stays && node.availability == Availability::Drain);
    match drained {
        Some(node) => node.request.clone(),
        None => service.and_then(|service| service.request.clone()),
    }
}

/// Per-node load cached for one plan, so that each task start costs constant time.
#[derive(Default)]
pub(super) struct Loads(BTreeMap<NodeId, Load>);

impl Loads {
    fn of(&mut self, state: &State, node: NodeId) -> &Load {
        self.0.entry(node).or_insert_with(|| {
            let mut load = Load::default();
            for task in state.tasks_on(node).filter(|task| task.holds_its_node()) {
                load.add(task.into());
            }
            load
        })
    }

    /// Invalidates the load of the node that a task is about to leave.
    fn forget(&mut self, state: &State, task: TaskId) {
        if let Some(task) = state.tasks.get(&task) {
            self.0.remove(&task.node);
        }
    }
}

/// Starts a held task whose predecessor has stopped.
fn launch_task(state: &mut State, id: TaskId) -> bool {
    let Some(task) = state.tasks.get(&id).filter(|task| task.held && task.is_active()) else { return false };
    if state
        .services
        .get(&task.service)
        .is_some_and(|service| moves::moving(state, &task.service, service, task.slot).is_some())
    {
        return false;
    }
    let is_canary = |other: &Task| state.services.get(&task.service).is_some_and(|service| service.is_canary(other));
    let is_gone = |other: &Task| other.id == id || !schedule::occupies_slot(state, other) || is_canary(other);
    if !state.tasks_in(&task.service, task.slot).all(is_gone) {
        return false;
    }
    if let Some(task) = state.tasks.get_mut(&id) {
        task.held = false;
    }
    true
}

fn start_task(state: &mut State, start: NewTask, instead_of: Option<TaskId>, loads: &mut Loads) -> bool {
    let services = state.services.clone();
    let Some(current) = services.get(&start.service).filter(|service| !service.is_sidecar()) else { return false };
    let stable =
        current.rollout.stable().filter(|stable| stable.version == start.version).and_then(|_| current.as_stable());
    let service = stable.as_ref().unwrap_or(current);
    let is_replacement = rollout::stable::may_stand_in(state, &start.service)
        && state.tasks_in(&start.service, start.slot).any(Task::is_active);
    let follows_data = || rollout::stand_ins::ended_by_promotion(state, &start.service, start.slot).is_some();
    if (current.removing && !is_replacement && !follows_data())
        || service.rollout.is_gated()
        || service.version != start.version
        || state.tasks.contains_key(&start.id)
    {
        return false;
    }
    // A stale plan must not start a job that was skipped or whose run has ended.
    if current.is_idle() && state.controllers_support(PROTOCOL_0_3) {
        return false;
    }
    // Another leader's plan may have been committed first.
    if service.spec.mode.is_job()
        && (jobs::has_succeeded(state, &start.service, service, start.slot)
            || (instead_of.is_none() && !jobs::has_room(state, &start.service, service, start.slot)))
    {
        return false;
    }
    // The slot's volume is being moved.
    if moves::moving(state, &start.service, service, start.slot).is_some()
        || !start.copies.values().all(|copies| copies.is_current(state, start.node))
    {
        return false;
    }
    let Some(node) = state.nodes.get(&start.node) else { return false };
    let in_slot: Vec<&Task> = state
        .tasks_in(&start.service, start.slot)
        .filter(|task| Some(task.id) != instead_of)
        .filter(|task| schedule::occupies_slot(state, task))
        // A canary and the slot's old task do not exclude each other.
        .filter(|task| !current.rollout.has_canaries() || rollout::is_current(current, task) == stable.is_none())
        .collect();
    let is_leaving = |task: &&Task| schedule::is_on_drained_node(state, task) || current.moves.contains_key(&task.id);
    let is_surge = start.surge && in_slot.iter().any(is_leaving);
    let allows_two = |old: &&Task| rollout::allows_two(state, service, old) || rollout::allows_two(state, current, old);
    let overlaps = is_surge || in_slot.iter().all(allows_two);
    let allowed = usize::from(start.held || (overlaps && (stable.is_some() || !current.rollout.has_canaries())));
    if in_slot.len() > allowed {
        return false;
    }
    let requested = TaskRequest::new(&start.service, service, in_slot.first().copied().filter(|_| start.held));
    let requested = TaskRequest { resumes: start.resumes, tolerates_full_disk: true, ..requested };
    // Summing the load visits all tasks of the node.
    let idle = Load::default();
    let load = if schedule::depends_on_load(node, requested) { loads.of(state, start.node) } else { &idle };
    let leaving = requested.instead_of.filter(|task| task.node == start.node);
    let is_taken =
        |(kind, names): (&String, &BTreeSet<String>)| names.iter().any(|name| load.is_assigned(kind, name, leaving));
    if schedule::rejection(state, node, load, requested).is_some() || start.resources.iter().any(is_taken) {
        return false;
    }
    let spec = Arc::clone(&service.task_spec);
    // A sidecar with networks of its own may find one of them full.
    let previous = spec.sidecars.values().any(|sidecar| !sidecar.networks.is_empty()).then(|| state.clone());
    let Some(addresses) = networks::join(state, start.id, &start.service, start.node, &spec) else { return false };
    let task = Task {
        claim: inventory::claim(state, &start.service, (service, &spec), (start.slot, start.node), &start.copies),
        newer: false,
        id: start.id,
        service: start.service,
        slot: start.slot,
        node: start.node,
        spec,
        spec_version: service.version,
        desired: DesiredState::Running,
        held: start.held,
        addresses,
        resources: start.resources,
        awaited_ports: start.awaited_ports,
        draining: None,
        request: service.request.clone(),
        created_at: state.time,
        revision: state.revision,
        status: TaskStatus::assigned(state.time),
        ready_since: None,
        was_ready_for: None,
        ended_at: None,
    };
    if let (None, Some(previous)) = (sidecars::start(state, service, &task, &start.copies), previous) {
        *state = previous;
        return false;
    }
    if let Some(load) = loads.0.get_mut(&task.node) {
        partners::with_sidecars(state, &task).for_each(|task| load.add(task.into()));
    }
    state.insert_task(task);
    true
}
