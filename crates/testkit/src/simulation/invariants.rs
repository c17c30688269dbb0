//! Invariants, written independently of the planner and the agent.

use std::collections::{BTreeMap, BTreeSet};

use stack_agent::reconcile::plan::PlanInputs;
use stack_agent::{Observed, Pass, Step, pass};
use stack_impact::assignment;
use stack_model::spec::{PublishMode, ServiceMode, UpdateOrder};
use stack_model::{
    Assignment, Availability, DesiredState, Milliseconds, Node, NodeId, Phase, Readiness, Report, ServiceSpec, Slot,
    Task, TaskId, Timestamp,
};
use stack_planner::{
    Applied, Change, Command, Entry, Ids, Plan, Rejected, State, UpdateState, apply, plan, service_status,
};

use super::world::World;
use super::{networks, releases};

/// The expensive checks run on one in this many plans.
const SAMPLE: u64 = 4;
/// Planning must converge within this many plans if no new input arrives.
const ROUNDS: usize = 6;
/// Longer than any timer.
const MUCH_LATER: Milliseconds = Milliseconds::from_seconds(86_400);

/// History that the invariants compare against.
#[derive(Debug, Default)]
pub(super) struct Watched {
    /// The node on which each task's container was created.
    homes: BTreeMap<TaskId, NodeId>,
    /// Every task id ever seen, to check that none is reused.
    tasks: BTreeSet<TaskId>,
    assignments: BTreeMap<NodeId, Assignment>,
}

impl World {
    /// Runs after each log entry.
    pub(super) fn check_entry(&mut self, before: &State, outcome: &Result<Applied, Rejected>) -> Result<(), String> {
        let after = &self.state;
        if after.revision != before.revision + 1 || after.time < before.time {
            return Err("the revision or the time of the state went wrong".to_owned());
        }
        check_transition(before, after, outcome)?;
        super::ingress::check(before, after)?;
        let added = |state: &State| state.networks.values().map(|network| network.added_subnets.len()).sum::<usize>();
        self.summary.grown_networks += u64::from(added(after) > added(before));
        super::access::check(before, after)?;
        super::placement::check_wakeups(before, after)?;
        for task in after.tasks.keys().filter(|task| !before.tasks.contains_key(*task)) {
            self.summary.tasks += 1;
            let is_adopted = after.tasks.get(task).is_some_and(|task| before.is_pending(task.node));
            if !self.watched.tasks.insert(*task) && !is_adopted {
                return Err(format!("t{} was made twice", task.bits()));
            }
        }
        for (key, service) in after.services.iter() {
            let bad = |service: &stack_planner::Service| {
                matches!(
                    service.rollout.update().map(|update| update.state),
                    Some(UpdateState::Paused { .. } | UpdateState::RolledBack { .. })
                )
            };
            if bad(service) && !before.services.get(key).is_some_and(bad) {
                self.summary.failed_rollouts += 1;
            }
        }
        self.check_rollout()?;
        self.check_assignments()
    }

    /// Checks that every service keeps enough ready slots during a fault-free rollout.
    fn check_rollout(&self) -> Result<(), String> {
        let Some(min) = self.min_ready else { return Ok(()) };
        for key in self.state.services.keys() {
            let slots: BTreeSet<Slot> =
                self.state.tasks_of(key).filter(|task| task.status.ready).map(|task| task.slot).collect();
            if slots.len() < min {
                return Err(format!("{key} has {} slots that serve, and should have {min}", slots.len()));
            }
        }
        Ok(())
    }

    /// Checks that a changed assignment has a higher generation, and that equal generations have equal content.
    fn check_assignments(&mut self) -> Result<(), String> {
        for node in self.state.nodes.keys() {
            let present = assignment(&self.state, *node);
            if let Some(before) = self.watched.assignments.get(node)
                && *before != present
                && before.generation >= present.generation
            {
                return Err(format!("the assignment of node {} changed but not its generation", node.bits()));
            }
            self.watched.assignments.insert(*node, present);
        }
        Ok(())
    }

    /// Runs before a plan is proposed.
    pub(super) fn check_plan(&mut self, decided: &Plan, clock: Timestamp) -> Result<(), String> {
        if decided.is_empty() {
            return check_wake_up(&self.state, clock, decided.wake_at);
        }
        self.check_verdicts(decided)?;
        if !self.dice.chance(100 / SAMPLE) {
            return Ok(());
        }
        let mut next = self.state.clone();
        let mut generated = self.generated_ids + 1_000_000_000;
        let mut draw = || {
            generated += 1;
            generated
        };
        let mut present = decided.clone();
        let mut touched_before = BTreeSet::new();
        for round in 0..ROUNDS {
            let entry = Entry::new(next.revision + 1, clock);
            let starts = started(&present.changes);
            if let Some(twice) = starts.intersection(&touched_before).next() {
                return Err(format!(
                    "slot {twice:?} is filled twice though nothing has happened: {:?}",
                    present.changes
                ));
            }
            touched_before.extend(starts);
            let applied = apply(&mut next, entry, Command::Commit { plan: present.clone() })
                .map_err(|rejected| format!("a plan was refused as a whole: {rejected}"))?;
            if applied.skipped > 0 || !applied.changed {
                return Err(format!(
                    "a plan does not fit the state that it was made from, {} changes are left out in round {round}: {:?}",
                    applied.skipped, present.changes
                ));
            }
            present = plan(&next, clock, &mut Ids(&mut draw));
            if present.is_empty() {
                return Ok(());
            }
        }
        Err(format!("the planner goes on though nothing happens, at last with {:?}", present.changes))
    }

    /// Checks that the state survives a serialization round trip and then yields the same plan.
    pub(super) fn check_stored_state(&self) -> Result<(), String> {
        let written =
            serde_json::to_string(&self.state).map_err(|error| format!("the state cannot be stored: {error}"))?;
        let read: State =
            serde_json::from_str(&written).map_err(|error| format!("the state does not load: {error}"))?;
        if read != self.state {
            return Err("the state that is read back is another one".to_owned());
        }
        let decide = |state: &State| {
            let mut generated = 0;
            let mut draw = || {
                generated += 1;
                generated
            };
            plan(state, self.leader_clock(), &mut Ids(&mut draw))
        };
        if decide(&read) != decide(&self.state) {
            return Err("the state that is read back leads to another plan".to_owned());
        }
        Ok(())
    }

    /// Runs after a container is created.
    pub(super) fn check_container_is_alone(&mut self, node: NodeId, task: TaskId) -> Result<(), String> {
        match self.watched.homes.insert(task, node) {
            Some(other) if other != node => {
                Err(format!("t{} has containers on {} and {}", task.bits(), self.name(other), self.name(node)))
            }
            _ => Ok(()),
        }
    }

    /// Checks after recovery that the desired state is reached, or that the reported reason is correct.
    pub(super) fn check_convergence(&mut self) -> Result<(), String> {
        for node in self.hosts.keys() {
            if let Some(disagreement) = self.disagreement(*node) {
                return Err(disagreement);
            }
        }
        if let Some(stack) = self.state.stacks.iter().find(|(_, stack)| stack.removing) {
            return Err(format!("stack {} was removed but is still there", stack.0));
        }
        let mut unplaced_services = 0;
        for (key, service) in self.state.services.iter() {
            let status = service_status(&self.state, key).ok_or("a service without a status")?;
            // A removed sidecar stays until the rollout of its partner has ended.
            let partner = stack_planner::partners::partner(&self.state, key, &service.spec.container);
            if service.removing && partner.is_some_and(|(_, partner)| partner.unplaced.is_some()) {
                continue;
            }
            // A renamed service serves while its successor cannot, or lacks room that the old tasks do not hold.
            let reserves = |task: &stack_model::Task| {
                task.is_active()
                    && (task.spec.resources.cpu_reservation_millis > 0
                        || task.spec.resources.memory_reservation_bytes > 0)
            };
            let is_failing_successor = |(other, new): (&stack_model::ServiceKey, &stack_planner::Service)| {
                !new.removing
                    && new.spec.container.image.reference == service.spec.container.image.reference
                    && new.unplaced.is_some()
                    && !(self.state.tasks_of(other).any(|task| task.status.ready)
                        && self.state.tasks_of(key).any(reserves)
                        && self.state.nodes.values().any(|node| stack_planner::matches_constraints(node, &new.spec)))
            };
            if service.removing && self.state.services_of(&key.stack).any(is_failing_successor) {
                continue;
            }
            if service.removing {
                return Err(format!("service {key} was removed but is still there"));
            }
            for task in self.state.tasks_of(key).filter(|task| task.is_active()) {
                // A crash-looping task can be observed in any phase.
                if task.status.ready != self.really_runs(task.node, task.id) && !self.is_stalled(key) {
                    return Err(format!("t{} of {key} is not as it was reported", task.id.bits()));
                }
            }
            let fails = key.to_string() == "last/badly";
            let unplaced = service.unplaced.as_ref().map_or(0, |unplaced| unplaced.count);
            unplaced_services += u64::from(unplaced > 0);
            if fails && status.failed == status.desired {
                continue;
            }
            if status.converged && unplaced == 0 {
                continue;
            }
            // The other service has to say why.
            let (planned_key, planned) = partner.unwrap_or((key, service));
            if stack_planner::rollout::transfers::awaited(&self.state, planned_key, planned).is_some() {
                continue;
            }
            // A global service without a host has no slot that could be unplaced, so its release has to say why.
            let release = self.state.stacks.get(&key.stack).and_then(|stack| stack.latest_release());
            let reason = release.and_then(|(_, release)| release.reason.as_deref()).unwrap_or_default();
            if status.desired == 0 && reason.contains(&format!("placement constraints of {};", planned_key.service)) {
                continue;
            }
            if unplaced == 0 {
                return Err(format!("{key} has not converged and does not say why: {status:?}, {:?}", service.rollout));
            }
            // A sidecar has the reason of its partner.
            if !service.is_sidecar() {
                self.check_reason(key, service, unplaced)?;
            }
        }
        self.summary.unplaced = unplaced_services;
        self.check_placement_converges()?;
        self.check_sidecars_converge()?;
        self.check_releases_end()
    }

    /// Whether old tasks of a service, or of its partner, stay because their successors cannot be placed.
    pub(super) fn is_stalled(&self, key: &stack_model::ServiceKey) -> bool {
        let state = &self.state;
        let Some(service) = state.services.get(key) else { return false };
        let is_unplaced = |key| state.services.get(key).is_some_and(|new| new.unplaced.is_some());
        // Between two attempts, the task of an old version that hosts reject is not active.
        let is_kept = |task: &Task| task.is_active() || task.status.phase == stack_model::Phase::Rejected;
        let partner = stack_planner::partners::partner(state, key, &service.spec.container);
        partner.into_iter().chain([(key, service)]).any(|(key, service)| {
            let awaited = stack_planner::rollout::transfers::awaited(state, key, service);
            let waits = service.unplaced.is_some() || awaited.is_some_and(is_unplaced);
            state.tasks_of(key).any(|task| {
                (waits && is_kept(task) && task.spec != service.task_spec)
                    || stack_planner::renames::stood_in_for(state, task).any(is_unplaced)
            })
        })
    }

    /// Checks that no node can actually take another task of the service.
    fn check_reason(
        &self,
        key: &stack_model::ServiceKey,
        service: &stack_planner::Service,
        unplaced: u32,
    ) -> Result<(), String> {
        let is_global = service.spec.mode.slots().is_none();
        // A task that data holds on a full node waits for room there.
        let held_on = stack_planner::volumes::location::bound(&self.state, key, service, Slot::Replica(1))
            .map(|anchor| anchor.node);
        let held_on = held_on.filter(|_| service.spec.mode.slots() == Some(1));
        for node in self.state.nodes.values().filter(|node| held_on.is_none_or(|held_on| held_on == node.id)) {
            // A job's task that was stopped, or is of an earlier version, has not done the slot's work.
            let is_done = |task: &Task| {
                service.spec.mode.is_job()
                    && task.status.phase == stack_model::Phase::Complete
                    && task.desired == stack_model::DesiredState::Running
                    && task.spec_version == service.version
            };
            let here = self
                .state
                .tasks_of(key)
                .any(|task| task.slot == Slot::Node(node.id) && (task.is_active() || is_done(task)));
            if is_global && here {
                continue;
            }
            let present: Vec<&Task> =
                self.state.tasks_on(node.id).filter(|task| !task.status.phase.is_terminal()).collect();
            if fits(node, &present, key, &with_reservations_of_sidecars(&service.spec, &service.task_spec))
                && super::placement::fits(node, &present, key, &service.spec)
            {
                return Err(format!(
                    "{unplaced} slots of {key} are unplaced because `{}`, but {} can take one",
                    service.unplaced.as_ref().map_or("", |unplaced| unplaced.reason.as_str()),
                    node.name
                ));
            }
        }
        Ok(())
    }

    pub(super) fn describe_changes(&self, changes: &[Change]) -> String {
        let message: Vec<String> = changes
            .iter()
            .map(|change| match change {
                Change::StartTask { start } => format!(
                    "start t{} {} {} on {}",
                    start.id.bits(),
                    start.service,
                    self.slot(start.slot),
                    self.name(start.node)
                ),
                Change::MoveVolumes { group } => format!("move {:?} to {}", group.volumes, self.name(group.to)),
                Change::StopTask { stop } => format!("stop t{}", stop.bits()),
                Change::ReplaceLostTask { stop, start } => {
                    format!("replace t{} by t{} on {}", stop.bits(), start.id.bits(), self.name(start.node))
                }
                Change::LaunchTask { launch } => format!("launch t{}", launch.bits()),
                Change::ReleaseTask { task } => format!("release t{}", task.bits()),
                Change::ForgetTask { task } => format!("forget t{}", task.bits()),
                Change::OpenGate { service, .. } => format!("{service} need not wait"),
                Change::SetUpdate { service, update, .. } => {
                    format!("{service} update {:?}", update.as_ref().map(|update| &update.state))
                }
                Change::RollBack { service, reason, .. } => format!("roll back {service}: {reason}"),
                Change::SetUnplaced { service, unplaced } => format!("{service} unplaced {unplaced:?}"),
                Change::ForgetService { service } => format!("forget {service}"),
                Change::StopWaitingForHosts { .. } => "stop waiting for hosts".to_owned(),
                Change::ForgetStack { stack } => format!("forget {stack}"),
                Change::DecideRelease { stack, revision, verdict, .. } => {
                    format!("release {revision} of {stack}: {verdict:?}")
                }
                Change::FireSchedule { service, due, skip } => {
                    format!("{service} is due at {}, skipped: {skip:?}", due.0)
                }
                Change::EndMove { task, .. } => format!("the move of t{} ends", task.bits()),
                Change::EndRun { service, run, outcome, .. } => format!("run {run} of {service} {outcome}"),
            })
            .collect();
        message.join("; ")
    }

    fn slot(&self, slot: Slot) -> String {
        match slot {
            Slot::Replica(number) => format!("#{number}"),
            Slot::Node(node) => format!("@{}", self.name(node)),
        }
    }

    pub(super) fn describe_report(&self, report: &Report) -> String {
        let changed = report
            .tasks
            .iter()
            .filter(|(task, status)| self.state.tasks.get(*task).is_some_and(|present| present.status != **status));
        let descriptions: Vec<String> = changed
            .map(|(task, status)| {
                let ready = if status.ready { " ready" } else { "" };
                let message = status.message.as_deref().map(|text| format!(" ({text})")).unwrap_or_default();
                format!("t{} {}{ready}{message}", task.bits(), status.phase)
            })
            .collect();
        descriptions.join("; ")
    }
}

/// The slots that a plan fills.
fn started(changes: &[Change]) -> BTreeSet<(String, Slot)> {
    changes
        .iter()
        .filter_map(|change| match change {
            Change::StartTask { start } | Change::ReplaceLostTask { start, .. } => {
                Some((start.service.to_string(), start.slot))
            }
            _ => None,
        })
        .collect()
}

/// Checks that the plan does not change before its requested wake-up time.
fn check_wake_up(state: &State, clock: Timestamp, wake_at: Option<Timestamp>) -> Result<(), String> {
    let mut draw = || u128::MAX;
    let (later, until) = match wake_at {
        None => (clock.max(state.time) + MUCH_LATER, "ever"),
        Some(at) if at.0 > clock.max(state.time).0 => (Timestamp(at.0 - 1), "its time"),
        Some(at) => return Err(format!("the planner asks to be woken at {at:?}, which is not in the future")),
    };
    let then = plan(state, later, &mut Ids(&mut draw));
    if then.is_empty() {
        Ok(())
    } else {
        Err(format!("the planner sleeps until {until}, but would have done by then: {:?}", then.changes))
    }
}

/// Checks the invariants between the states before and after an entry.
///
/// # Errors
/// Describes the violation and the task or service involved.
pub fn check_transition(before: &State, after: &State, outcome: &Result<Applied, Rejected>) -> Result<(), String> {
    if !matches!(outcome, Ok(Applied { changed: true, .. })) {
        let mut same = before.clone();
        (same.revision, same.time) = (after.revision, after.time);
        return if same == *after {
            Ok(())
        } else {
            Err(format!("an entry that says it changed nothing changed the state: {outcome:?}"))
        };
    }
    for task in after.tasks.values() {
        match before.tasks.get(&task.id) {
            Some(earlier) => check_progress(earlier, task)?,
            // Its host has reported it after a restore.
            None if before.is_pending(task.node) => {}
            // The check of its partner covers it.
            None if task.spec.container.sidecar.is_some() => {}
            None => check_new_task(before, after, task)?,
        }
    }
    check_published_ports(after)?;
    super::sidecars::check_state(after)?;
    super::placement::check_transition(before, after)?;
    releases::check_transition(before, after)?;
    networks::check(before, after)
}

fn check_progress(earlier: &Task, task: &Task) -> Result<(), String> {
    let id = task.id.bits();
    if task.status.phase < earlier.status.phase {
        return Err(format!("t{id} went back from {} to {}", earlier.status.phase, task.status.phase));
    }
    if earlier.status.phase.is_terminal() && task.status != earlier.status {
        return Err(format!("t{id} had ended, but its status changed"));
    }
    if earlier.desired == DesiredState::Stopped && task.desired == DesiredState::Running {
        return Err(format!("t{id} was asked to end and then to run"));
    }
    let same = (&earlier.service, earlier.slot, earlier.node, &earlier.spec, earlier.created_at)
        == (&task.service, task.slot, task.node, &task.spec, task.created_at);
    if same { Ok(()) } else { Err(format!("t{id} became another task")) }
}

/// Checks that a new task's placement is valid.
fn check_new_task(before: &State, state: &State, task: &Task) -> Result<(), String> {
    let id = task.id.bits();
    let service = state.services.get(&task.service).ok_or_else(|| format!("t{id} is of no service"))?;
    let node = state.nodes.get(&task.node).ok_or_else(|| format!("t{id} is on no node"))?;
    // A held task starts when its predecessor in the slot has stopped.
    let makes_room = |other: &Task| {
        let partner = stack_planner::partners::partner_task(state, other);
        let mut of_slot = partner.into_iter().chain([other]).flat_map(|one| state.tasks_in(&one.service, one.slot));
        of_slot.any(|task| task.held && task.is_active() && task.revision > other.revision)
    };
    let here: Vec<&Task> = state
        .tasks_on(node.id)
        .filter(|other| other.id != task.id && !other.status.phase.is_terminal() && !makes_room(other))
        // Two versions of a service have different limits, so the order within a plan matters.
        .filter(|other| {
            let planned = stack_planner::partners::partner_task(state, other).unwrap_or(other);
            planned.revision < task.revision || planned.id < task.id || planned.service != task.service
        })
        .collect();
    // The same entry may have ended the rollout, and dropped the stable version.
    let stable = before.services.get(&task.service).and_then(|service| service.rollout.stable());
    let stable = stable.filter(|stable| stable.version == task.spec_version);
    let (spec, task_spec) =
        stable.map_or((&service.spec, &service.task_spec), |stable| (&stable.spec, &stable.task_spec));
    let resumes = resumes_after_failed_move(before, task) || completes_handover(before, task);
    let availability = if resumes { Availability::Active } else { node.availability };
    let node = &Node { availability, ..node.clone() };
    if !fits(node, &here, &task.service, &with_reservations_of_sidecars(spec, task_spec)) {
        return Err(format!("t{id} of {} was placed on {}, which cannot take it", task.service, node.name));
    }
    if task.spec != *task_spec || (service.rollout.is_gated() && stable.is_none()) {
        return Err(format!("t{id} does not run what {} should", task.service));
    }
    let others = state
        .tasks_of(&task.service)
        .filter(|other| other.id != task.id && other.slot == task.slot && !other.status.phase.is_terminal())
        .filter(|other| service.is_canary(other) == service.is_canary(task))
        .filter(|other| {
            let reachable = state.nodes.get(&other.node).is_some_and(|node| node.readiness == Readiness::Ready);
            other.desired == DesiredState::Running || reachable
        })
        .count();
    check_run(state, service, task)?;
    let is_drained =
        |other: &Task| state.nodes.get(&other.node).is_some_and(|node| node.availability == Availability::Drain);
    // A drain starts the successor first if another replica is failing.
    let is_moving =
        |other: &Task| before.services.get(&other.service).is_some_and(|one| one.moves.contains_key(&other.id));
    let may_surge = state.tasks_in(&task.service, task.slot).any(|other| is_drained(other) || is_moving(other));
    let starts_first = [spec, &service.spec].iter().any(|spec| spec.update.order == UpdateOrder::StartFirst);
    let may_overlap = task.held || starts_first || may_surge;
    if others > usize::from(may_overlap) {
        return Err(format!("t{id} joins {others} others in slot {} of {}", task.slot, task.service));
    }
    Ok(())
}

/// Checks that a job never reruns a completed slot or exceeds its concurrency limit.
fn check_run(state: &State, service: &stack_planner::Service, task: &Task) -> Result<(), String> {
    let id = task.id.bits();
    if !service.spec.mode.is_job() {
        return Ok(());
    }
    let others = || state.tasks_of(&task.service).filter(|other| other.id != task.id);
    let is_done = |other: &Task| other.status.phase == Phase::Complete && other.desired == DesiredState::Running;
    let is_same_run = |other: &Task| match &service.runs {
        Some(runs) => runs.run_of(other).map(|run| run.id) == runs.run_of(task).map(|run| run.id),
        None => other.spec_version == service.version,
    };
    if others().any(|other| other.slot == task.slot && is_same_run(other) && is_done(other)) {
        return Err(format!("t{id} repeats slot {} of {}, which has succeeded", task.slot, task.service));
    }
    let ServiceMode::ReplicatedJob { max_concurrent: max @ 1.., .. } = service.spec.mode else { return Ok(()) };
    let running = others().filter(|other| other.is_active()).count();
    if running >= max as usize {
        return Err(format!("t{id} of {} runs beside {running} others, and at most {max} may", task.service));
    }
    Ok(())
}

/// Whether the slot's last task has ended on the same node, and a move away from there has failed since that task began.
fn resumes_after_failed_move(before: &State, task: &Task) -> bool {
    let last = before.tasks_in(&task.service, task.slot).max_by_key(|last| last.revision);
    last.filter(|last| last.node == task.node && last.status.phase.is_terminal()).is_some_and(|last| {
        let here = before.volumes.values().filter(|volume| volume.is_on(task.node));
        here.filter_map(|volume| volume.failed.as_ref()).any(|failed| failed.generation > last.revision)
    })
}

/// Whether the task takes storage over from one that a rename or a change of mode has stopped on its node.
fn completes_handover(before: &State, task: &Task) -> bool {
    let mounts = |task: &Task| task.spec.with_sidecars().any(|spec| !spec.container.mounts.is_empty());
    mounts(task)
        && before.tasks_on(task.node).filter(|old| !old.is_active() && mounts(old)).any(|old| {
            let has_former_mode =
                old.service == task.service && matches!((old.slot, task.slot), (Slot::Node(_), Slot::Replica(_)));
            has_former_mode || before.services.get(&old.service).is_some_and(|service| service.removing)
        })
}

fn with_reservations_of_sidecars(service: &ServiceSpec, task: &stack_model::TaskSpec) -> ServiceSpec {
    let mut whole = service.clone();
    for sidecar in task.sidecars.values() {
        whole.resources.cpu_reservation_millis += sidecar.resources.cpu_reservation_millis;
        whole.resources.memory_reservation_bytes += sidecar.resources.memory_reservation_bytes;
    }
    whole
}

/// Whether a node with these tasks on it may take one more of the service.
fn fits(node: &Node, here: &[&Task], key: &stack_model::ServiceKey, service: &ServiceSpec) -> bool {
    let matches = service.placement.constraints.iter().all(|constraint| {
        let label = constraint.attribute.strip_prefix("node.labels.").and_then(|label| node.labels.get(label));
        (label == Some(&constraint.value)) == constraint.equal
    });
    let memory: u64 = here.iter().map(|task| task.spec.resources.memory_reservation_bytes).sum();
    let cpu: u64 = here.iter().map(|task| task.spec.resources.cpu_reservation_millis).sum();
    let enough = |reserved: u64, used: u64, there: u64| reserved == 0 || used + reserved <= there;
    let ports_are_free = service.ports.iter().all(|port| {
        here.iter().all(|task| {
            task.spec.ports.iter().all(|taken| {
                let shared = task.service.stack == key.stack
                    && [port.mode, taken.mode].contains(&PublishMode::Ingress)
                    && (port.mode == taken.mode || node.description.protocol >= stack_model::node::PROTOCOL_0_4);
                shared || port.published != taken.published || port.protocol != taken.protocol
            })
        })
    });
    let of_service = here.iter().filter(|task| task.service == *key).count();
    node.readiness == Readiness::Ready
        && node.availability == Availability::Active
        && matches
        && enough(service.resources.memory_reservation_bytes, memory, node.description.memory_bytes)
        && enough(service.resources.cpu_reservation_millis, cpu, node.description.cpu_millis)
        && ports_are_free
        && service.placement.max_replicas_per_node.is_none_or(|limit| of_service < limit as usize)
}

/// Checks that no two services publish the same ingress port.
fn check_published_ports(state: &State) -> Result<(), String> {
    let mut taken = BTreeMap::new();
    for (key, service) in state.services.iter().filter(|(_, service)| !service.removing) {
        for port in service.spec.ports.iter().filter(|port| port.mode == PublishMode::Ingress) {
            let number = port.published.ok_or_else(|| format!("{key} has a port without a number"))?;
            if let Some(other) = taken.insert((number, port.protocol), key).filter(|other| *other != key) {
                return Err(format!("{key} and {other} both publish port {number}"));
            }
        }
    }
    Ok(())
}

/// Checks the invariants after an agent pass.
///
/// # Errors
/// Describes the violation and the task involved.
pub fn check_pass(
    want: &Assignment,
    have: &Observed,
    circumstances: PlanInputs<'_>,
    decided: &Pass,
) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for step in &decided.steps {
        let task = step.task();
        if !seen.insert(task) || circumstances.busy.contains(&task) {
            return Err(format!("t{} has two steps at once", task.bits()));
        }
        let begins = matches!(step, Step::Pull { .. } | Step::Create { .. } | Step::Start { .. });
        let should_run = want.tasks.get(&task).is_some_and(|assigned| assigned.desired == DesiredState::Running);
        if begins && !should_run {
            return Err(format!("t{} should not run, but the agent wants to {}", task.bits(), step.kind()));
        }
        if !matches!(step, Step::Pull { .. }) && want.tasks.get(&task).is_some_and(|assigned| assigned.held) {
            return Err(format!("t{} is held, but the agent wants to {}", task.bits(), step.kind()));
        }
        let claim = want.tasks.get(&task).and_then(|assigned| assigned.claim.as_ref());
        if matches!(step, Step::Start { .. }) && claim.is_some_and(|claim| !claim.confirmed) {
            return Err(format!("t{} starts before the cluster knows where its volumes are", task.bits()));
        }
        if begins && circumstances.memory.of(task).reached.is_some_and(Phase::is_terminal) {
            return Err(format!("t{} has ended, but the agent wants to {}", task.bits(), step.kind()));
        }
    }
    for (task, status) in &decided.report.tasks {
        if circumstances.memory.of(*task).reached > Some(status.phase) {
            return Err(format!("t{} is reported as {} after it was further", task.bits(), status.phase));
        }
    }
    super::sidecars::check_report(want, have, &decided.report)?;
    // Repeating the pass a moment later gives the same result, unless it requested a wake-up.
    let after = PlanInputs { memory: &decided.memory, ..circumstances };
    if decided.steps.is_empty() && circumstances.busy.is_empty() {
        let later = match decided.wake_at {
            None => circumstances.now + MUCH_LATER,
            Some(at) if at > circumstances.now => Timestamp(at.0 - 1),
            Some(_) => return Err("the agent asks to be woken at a time that has passed".to_owned()),
        };
        let then = pass(want, have, PlanInputs { now: later, ..after });
        if !then.steps.is_empty() {
            return Err(format!("the agent sleeps, but would have done by {later:?}: {:?}", then.steps));
        }
        if then.report != decided.report {
            return Err(format!(
                "a report changes though nothing has happened: {:?} then {:?}",
                decided.report, then.report
            ));
        }
    }
    Ok(())
}
