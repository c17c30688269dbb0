//! Pure. What one service needs: slots to fill, tasks to replace, stop or delete, and its rollout state.
//!
//! Everything is in the replicated state, so a new leader can continue. Placement is separate; this module only selects
//! the slots.

pub mod drain;
pub(crate) mod former_slots;
pub(crate) mod gates;
pub(crate) mod jobs;
pub(crate) mod listeners;
pub mod machine;
pub mod published_ports;
pub mod runs;
pub mod sidecars;
pub mod stable;
pub(crate) mod stand_ins;
pub(crate) mod start_order;
pub mod status;
pub mod task_moves;
pub mod transfers;
pub mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::spec::{FailureAction, ServiceMode, UpdateOrder, UpdatePolicy};
use stack_model::{
    Availability, DesiredState, Milliseconds, NodeId, Phase, Readiness, ServiceKey, Slot, Task, TaskId, Timestamp,
};

use crate::networks::ports;
use crate::partners;
use crate::rollout::machine::{Rollout, Update, UpdateState};
use crate::rollout::stable::Lanes;
use crate::rollout::status::has_failed;
use crate::schedule::{self, affinity, is_on_drained_node};
use crate::state::{Service, State};
use crate::volumes::{self, location, reconciliation};

/// The number of finished tasks kept per slot, with their logs.
pub const HISTORY: usize = 5;
/// The initial backoff before a rejected task is retried. It doubles up to [`MAX_REJECTED_BACKOFF`].
const REJECTED_BACKOFF: Milliseconds = Milliseconds::from_seconds(1);
const MAX_REJECTED_BACKOFF: Milliseconds = Milliseconds::from_seconds(60);
/// The number of consecutive rejections at which the backoff reaches its maximum. Older rejections are not kept.
const REJECTIONS: usize = 7;

/// What one service needs now.
#[derive(Debug, Default)]
pub(crate) struct Needs<'a> {
    pub(crate) starts: Vec<Start>,
    /// The maximum number of `starts` to execute, not counting replacements for lost tasks. `None` means all.
    pub(crate) room: Option<usize>,
    /// The tasks to replace, up to the update policy's limit. Evaluated once it is known which `starts` were scheduled.
    pub(crate) turn: Turn<'a>,
    /// The tasks that must leave a drained node. They do not wait for the rollout; see [`crate::rollout::drain`].
    pub(crate) evictions: Vec<Candidate<'a>>,
    /// The number of slots that keep the stable version because the rollout is frozen.
    pub(crate) frozen: usize,
    /// One of its slots, if only the stable version could run on any node.
    pub(crate) fits_nowhere: Option<Slot>,
    pub(crate) stops: Vec<TaskId>,
    /// Held tasks whose predecessor has stopped.
    pub(crate) launches: Vec<TaskId>,
    /// Tasks whose nodes cannot pull their images. Such a task moves if another node has the images.
    pub(crate) lack_images: Vec<&'a Task>,
    /// Slots that wait for the node with their data, each with the reason.
    pub(crate) awaits_data: Vec<(Slot, String)>,
    pub(crate) forgets: Vec<TaskId>,
    /// The rollout's new state, if it changes.
    pub(crate) update: Option<Option<Update>>,
    /// Set if the rollout failed and its policy is to roll back.
    pub(crate) roll_back: Option<String>,
    pub(crate) wake_at: Option<Timestamp>,
}

/// The tasks to replace, in order, as many at a time as the policy allows.
#[derive(Debug, Default)]
pub(crate) struct Turn<'a> {
    pub(crate) candidates: Vec<Candidate<'a>>,
    /// The number of slots in transition, including all `starts`.
    in_flux: usize,
    parallelism: usize,
}

impl Turn<'_> {
    /// How many tasks may be replaced now. `unplaceable` counts slots that could not be scheduled for reasons unrelated
    /// to the rollout; they do not hold it up.
    pub(crate) fn budget(&self, unplaceable: usize) -> usize {
        match self.parallelism {
            0 => usize::MAX,
            parallelism => parallelism.saturating_sub(self.in_flux.saturating_sub(unplaceable)),
        }
    }
}

/// A task to be replaced.
#[derive(Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) task: &'a Task,
    /// The task must leave its node even if no replacement can be scheduled.
    pub(crate) is_misplaced: bool,
    /// The replacement gets the service's stable version.
    pub(crate) is_stable: bool,
    /// Nodes that recently failed to run this slot's task.
    pub(crate) avoid: Vec<NodeId>,
}

/// A slot to fill.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Start {
    pub(crate) slot: Slot,
    /// The slot's task on a lost node. It is marked lost only if another node can run its replacement.
    pub(crate) instead_of_lost: Option<TaskId>,
    /// The rollout emptied this slot, and must not empty another until this one has been scheduled.
    pub(crate) holds_up_rollout: bool,
    /// The task gets the service's stable version.
    pub(crate) is_stable: bool,
    /// Nodes that recently failed to run this slot's task.
    pub(crate) avoid: Vec<NodeId>,
}

impl Needs<'_> {
    /// Whether no task has to be placed, replaced or stopped.
    pub(crate) const fn is_settled(&self) -> bool {
        self.starts.is_empty()
            && self.turn.candidates.is_empty()
            && self.evictions.is_empty()
            && self.stops.is_empty()
            && self.lack_images.is_empty()
            && self.awaits_data.is_empty()
            && self.launches.is_empty()
            && self.fits_nowhere.is_none()
    }

    pub(crate) fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |present| present.min(at)));
    }

    /// Requests a task for a slot that is empty or has lost its task. `service` has the version to start.
    pub(crate) fn refill(
        &mut self,
        state: &State,
        (key, service): (&ServiceKey, &Service),
        (slot, tasks): (Slot, &[&Task]),
        standing: &SlotState<'_>,
        is_stable: bool,
        now: Timestamp,
    ) {
        let (instead_of_lost, obstacle) = match standing {
            SlotState::Lost(task) => {
                let bound = location::bound(state, key, service, slot).filter(|anchor| anchor.node == task.node);
                (Some(task.id), bound.map(|anchor| anchor.explain(state, "is down")))
            }
            SlotState::Empty => (None, tasks.last().and_then(|last| reconciliation::awaits_successor(state, last))),
            SlotState::Waiting(until) => return self.wake(*until),
            _ => return,
        };
        if let Some(reason) = obstacle {
            return self.awaits_data.push((slot, reason));
        }
        let holds_up_rollout = instead_of_lost.is_none() && was_emptied_by_rollout(service, tasks);
        let avoid = rejecting_nodes(service, tasks, now);
        self.starts.push(Start { slot, instead_of_lost, holds_up_rollout, is_stable, avoid });
    }
}

/// The policy for the current rollout and for moving tasks. A rollback uses its own policy if it has one.
fn policy(service: &Service) -> &UpdatePolicy {
    service.spec.rollback.as_ref().filter(|_| service.rollout.is_rollback()).unwrap_or(&service.spec.update)
}

/// Whether a new task starts before the slot's old task stops.
pub(crate) fn starts_first(state: &State, service: &Service, old: &Task) -> bool {
    let leaves_node = || !state.is_up(old.node) || is_on_drained_node(state, old);
    // The new container takes over the anonymous volumes of the old one.
    allows_two(state, service, old)
        && !volumes::excludes_overlap(state, service)
        && (leaves_node() || !volumes::is_sole_writer(state, service, old))
        && !volumes::has_anonymous(state, old)
}

/// Whether a second task can run beside the slot's old task, whatever the update order.
pub(crate) fn can_overlap(state: &State, key: &ServiceKey, service: &Service, old: &Task) -> bool {
    let mut networks = service.task_spec.networks.keys().filter_map(|name| state.networks.get(name));
    ports::may_start_first(&service.spec)
        && !volumes::excludes_overlap(state, service)
        && !volumes::has_anonymous(state, old)
        && !networks.any(|network| network.fixed.contains_key(key))
}

/// Whether `apply` accepts a second task in a slot. Must match the decision of older controllers.
pub(crate) fn allows_two(state: &State, service: &Service, old: &Task) -> bool {
    let leaves_mesh = || ports::are_in_mesh(&old.spec.ports) && state.controllers_support(PROTOCOL_0_4);
    !service.spec.mode.is_job()
        && (ports::may_start_first(&service.spec) || leaves_mesh())
        && policy(service).order == UpdateOrder::StartFirst
}

/// Whether all controllers and the node support held tasks, so that a successor is prepared before a task is stopped.
pub(crate) fn prepares(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.description.protocol >= PROTOCOL_0_2)
        && state.controllers_support(PROTOCOL_0_2)
}

/// Whether a task matches the service's spec. Compares content, so a reverted spec matches; a job reruns for each
/// version, and a scheduled job for each run.
#[must_use]
pub fn is_current(service: &Service, task: &Task) -> bool {
    if let Some(runs) = &service.runs {
        return runs.active().is_some_and(|run| run.id < task.revision);
    }
    // A sidecar is current while its partner is, and has the partner's version then.
    if service.spec.mode.is_job() || service.is_sidecar() {
        return task.spec_version == service.version;
    }
    task.spec_version == service.version
        || Arc::ptr_eq(&task.spec, &service.task_spec)
        || task.spec == service.task_spec
}

/// The slots that the service should fill: for a global service, the nodes that may run it.
#[must_use]
pub fn desired_slots(state: &State, key: &ServiceKey, service: &Service) -> BTreeSet<Slot> {
    if service.removing || service.is_idle() {
        return BTreeSet::new();
    }
    let (key, service) = partners::partner(state, key, &service.spec.container).unwrap_or((key, service));
    match service.spec.mode.slots() {
        Some(slots) => (1..=slots.min(ServiceMode::MAX_REPLICAS)).map(Slot::Replica).collect(),
        None => state
            .nodes
            .values()
            .filter(|node| match node.availability {
                Availability::Active => true,
                Availability::Pause => {
                    state.tasks_in(key, Slot::Node(node.id)).any(|task| task.desired == DesiredState::Running)
                }
                Availability::Drain => false,
            })
            .filter(|node| schedule::matches_constraints(node, &service.spec))
            .map(|node| Slot::Node(node.id))
            .collect(),
    }
}

/// The state of one slot.
pub(crate) enum SlotState<'a> {
    /// Nothing to do. The task is ready, or has exited and is not restarted.
    Settled(Option<&'a Task>),
    /// In transition.
    Busy,
    /// The task's node is down and the task cannot move.
    Away,
    /// The task is due to be replaced.
    Outdated(&'a Task),
    /// The task is due to leave its node.
    Misplaced(&'a Task),
    /// The task was lost with its node.
    Lost(&'a Task),
    /// The slot has no task.
    Empty,
    /// The slot has no task and is in backoff until this time.
    Waiting(Timestamp),
}

/// The tasks of each desired or non-empty slot, in creation order.
pub(crate) fn tasks_by_slot<'a>(
    state: &'a State,
    key: &ServiceKey,
    desired: &BTreeSet<Slot>,
) -> BTreeMap<Slot, Vec<&'a Task>> {
    let mut slots: BTreeMap<Slot, Vec<&'a Task>> = desired.iter().map(|slot| (*slot, Vec::new())).collect();
    for task in state.tasks_of(key) {
        slots.entry(task.slot).or_default().push(task);
    }
    for tasks in slots.values_mut() {
        tasks.sort_by_key(|task| (task.revision, task.id));
    }
    slots
}

/// `stable` is [`Service::as_stable`]. `is_gated` means that the current version may not start tasks yet.
pub(crate) fn needs<'a>(
    state: &'a State,
    key: &ServiceKey,
    service: &Service,
    stable: Option<&Service>,
    is_gated: bool,
    now: Timestamp,
) -> Needs<'a> {
    if service.spec.mode.is_job() {
        return jobs::needs(state, key, service, now);
    }
    let mut needs = Needs::default();
    let desired = desired_slots(state, key, service);
    let slots = tasks_by_slot(state, key, &desired);

    let failure = check_rollout(state, key, service, desired.len(), now, &mut needs);
    needs.fits_nowhere = desired.first().copied().filter(|_| stable::fits_nowhere(state, key, service));
    let is_held = needs.fits_nowhere.is_some() || transfers::awaited(state, key, service).is_some();
    let conditions = (is_gated, failure || service.rollout.has_failed(), is_held);
    let lanes = stable.map(|stable| Lanes::new(state, (key, service, stable), &desired, conditions, now));
    let mut in_flux = 0;
    let mut candidates: Vec<Candidate<'a>> = Vec::new();
    let mut settled = true;
    let mut failed = false;
    let mut last_ready = None;
    let stands_in = stand_ins::is_needed(state, (key, service), now, &mut needs);
    let keeps_former_slots =
        slots.len() > desired.len() && former_slots::are_needed(state, (key, service), &desired, now, &mut needs);
    let yielding = (stands_in || keeps_former_slots)
        .then(|| former_slots::yielding(state, (key, service), now, &mut needs))
        .flatten();
    for (slot, tasks) in &slots {
        if service.is_idle() && !service.removing {
            rest(state, service, tasks, &mut needs);
            continue;
        }
        if let Some(last) = stands_in.then(|| stand_ins::ended_by_promotion(state, key, *slot)).flatten() {
            let stable = stable.filter(|stable| is_current(stable, last));
            let version = stable.unwrap_or(service);
            if is_current(version, last) && !version.rollout.is_gated() {
                needs.refill(state, (key, version), (*slot, tasks), &SlotState::Empty, stable.is_some(), now);
                continue;
            }
        }
        if !desired.contains(slot) {
            let is_drained =
                |task: &Task| state.nodes.get(&task.node).is_none_or(|node| node.availability == Availability::Drain);
            let stays = |task: &Task| {
                if service.removing {
                    return stands_in && yielding != Some(*slot) && stand_ins::may_stay(state, task);
                }
                task.is_adopted_run()
                    || (task.newer && task.is_active() && !is_drained(task))
                    || (keeps_former_slots && yielding != Some(*slot) && former_slots::has(state, service, task))
            };
            let leaving: Vec<&Task> = tasks.iter().copied().filter(|task| !stays(task)).collect();
            let is_kept = (stands_in || keeps_former_slots) && leaving.len() < tasks.len();
            if !(is_kept && stand_ins::heal(state, (key, service, stable), (*slot, tasks), now, &mut needs)) {
                retire(state, &leaving, &mut needs);
            }
            continue;
        }
        forget_history(state, service, tasks, &mut needs);
        if lanes.as_ref().is_some_and(|lanes| lanes.plan_frozen(*slot, tasks, &mut needs)) {
            needs.frozen += 1;
            settled = false;
            continue;
        }
        let standing = if task_moves::controls(state, service, tasks) {
            SlotState::Busy
        } else {
            stand(state, service, *slot, tasks, now, &mut needs)
        };
        match standing {
            SlotState::Settled(task) => {
                failed |= task.is_none() && tasks.last().is_some_and(|last| has_failed(state, service, last));
                last_ready = last_ready.max(task.and_then(|task| task.ready_since));
            }
            SlotState::Busy => {
                in_flux += 1;
                settled = false;
            }
            SlotState::Away => {}
            SlotState::Outdated(task) | SlotState::Misplaced(task) => {
                settled = false;
                let is_misplaced = matches!(standing, SlotState::Misplaced(_));
                let avoid = rejecting_nodes(service, tasks, now);
                // A paused restart, or a paused return to the stable version, has a target that is known to work.
                let is_safe = service.rollout.is_requested_rollback()
                    || reconciliation::is_same_spec(&task.spec, &service.task_spec);
                if is_on_drained_node(state, task) && (is_misplaced || (is_safe && service.rollout.is_halted())) {
                    needs.evictions.push(Candidate { task, is_misplaced: true, is_stable: false, avoid });
                } else {
                    candidates.push(Candidate { task, is_misplaced, is_stable: false, avoid });
                }
            }
            SlotState::Lost(_) | SlotState::Empty | SlotState::Waiting(_) => {
                in_flux += 1;
                settled = false;
                let stable =
                    stable.filter(|_| lanes.as_ref().is_some_and(|lanes| lanes.heals_with_stable(*slot, tasks)));
                needs.refill(state, (key, stable.unwrap_or(service)), (*slot, tasks), &standing, stable.is_some(), now);
            }
        }
    }
    if service.removing || failure {
        return needs;
    }
    candidates.retain(|candidate| candidate.is_misplaced || !(is_held || service.rollout.is_halted()));
    take_turns(state, service, candidates, in_flux, last_ready, now, &mut needs);
    // Tasks that are newer than a restored backup prove nothing about its version, which would heal their slots.
    let is_overtaken = || stable.is_some() && state.tasks_of(key).any(|task| task.newer && task.is_active());
    // The stable version has the names and the ports of the tasks in former slots.
    if settled && !keeps_former_slots && !is_overtaken() && !stable::is_suspended(state, key, service) {
        finish_rollout(service, failed, last_ready, now, &mut needs);
    }
    needs
}

/// Handles a temporarily unneeded slot: its tasks are stopped and kept with their logs.
pub(crate) fn rest(state: &State, service: &Service, tasks: &[&Task], needs: &mut Needs<'_>) {
    forget_history(state, service, tasks, needs);
    needs.stops.extend(tasks.iter().filter(|task| task.is_active()).map(|task| task.id));
}

/// Handles a slot that is no longer desired: its tasks are stopped and deleted.
pub(crate) fn retire(state: &State, tasks: &[&Task], needs: &mut Needs<'_>) {
    for task in tasks {
        if task.is_active() {
            needs.stops.push(task.id);
        }
        if !schedule::occupies_slot(state, task) {
            needs.forgets.push(task.id);
        } else if state.nodes.get(&task.node).is_none_or(|node| node.readiness == Readiness::Down) {
            // When the node returns, it removes any task that is not in its assignment.
            needs.forgets.push(task.id);
        }
    }
}

pub(crate) fn forget_history(state: &State, service: &Service, tasks: &[&Task], needs: &mut Needs<'_>) {
    let ended: Vec<&Task> = tasks.iter().copied().filter(|task| task.status.phase.is_terminal()).collect();
    let kept = rejections(service, &ended).count().clamp(HISTORY, REJECTIONS);
    let surplus = ended.len().saturating_sub(kept);
    let forgotten = ended.iter().take(surplus).filter(|task| !volumes::copies::may_have_written(state, task));
    needs.forgets.extend(forgotten.map(|task| task.id));
}

pub(crate) fn stand<'a>(
    state: &State,
    service: &Service,
    slot: Slot,
    tasks: &[&'a Task],
    now: Timestamp,
    needs: &mut Needs<'a>,
) -> SlotState<'a> {
    let is_down = |node: NodeId| state.nodes.get(&node).is_none_or(|node| node.readiness == Readiness::Down);
    let fits = |task: &Task| {
        state.nodes.get(&task.node).is_some_and(|node| {
            node.availability != Availability::Drain && schedule::matches_constraints(node, &service.spec)
        }) && !affinity::is_violated(state, service, task)
            && !location::is_displaced(state, service, task)
            && !is_stuck_on_full_disk(state, task)
            && !listeners::awaits_former_port(state, service, task)
    };
    let active: Vec<&'a Task> = tasks.iter().copied().filter(|task| task.is_active()).collect();
    let good = |task: &&&'a Task| is_current(service, task) && fits(task) && !is_down(task.node);
    // If there are several up-to-date tasks, keep the oldest. After a restore they may differ: prefer a newer one that works.
    let is_restored = active.iter().any(|task| task.newer);
    let rank = |task: &&&Task| is_restored.then_some((!task.status.ready, !task.newer));
    if let Some(keep) = active.iter().filter(good).min_by_key(rank).copied() {
        if keep.status.lacks_image && keep.status.phase < Phase::Starting {
            needs.lack_images.push(keep);
        }
        if keep.held {
            return stand_while_held(state, tasks, keep, needs);
        }
        let mut is_settled = keep.status.ready;
        // An awaited host may no longer run it.
        for other in active.iter().filter(|other| other.id != keep.id && !(other.newer && state.is_pending(keep.node)))
        {
            let redundant = is_current(service, other) && fits(other);
            let only_delays_drain = !other.status.ready && is_on_drained_node(state, other);
            if keep.status.ready && fits(other) && transfers::bridges_abort(state, service, other) {
                is_settled = false;
            } else if (keep.status.ready && !sidecars::ends_with_partner(state, other))
                || redundant
                || only_delays_drain
            {
                needs.stops.push(other.id);
            }
        }
        return if is_settled { SlotState::Settled(Some(keep)) } else { SlotState::Busy };
    }
    if !active.is_empty() {
        return stand_without_good_one(state, service, slot, tasks, &active, now, needs);
    }
    if tasks.iter().any(|task| schedule::occupies_slot(state, task)) {
        return SlotState::Busy;
    }
    if let Slot::Node(node) = slot
        && is_down(node)
    {
        return SlotState::Away;
    }
    let Some(last) = tasks.last().copied() else { return SlotState::Empty };
    if last.desired == DesiredState::Stopped || !is_current(service, last) {
        return SlotState::Empty;
    }
    match last.status.phase {
        Phase::Rejected => {
            let until = last.ended_at.unwrap_or(now) + rejected_backoff(service, tasks);
            if until > now { SlotState::Waiting(until) } else { SlotState::Empty }
        }
        // The task exited, and its restart policy does not restart it.
        _ => SlotState::Settled(None),
    }
}

/// Whether a task fails on a full disk, and has no data there.
fn is_stuck_on_full_disk(state: &State, task: &Task) -> bool {
    schedule::is_full(state, task.node)
        && matches!(task.slot, Slot::Replica(_))
        && task.status.pid.is_none()
        && task.status.has_had_failure()
        && !volumes::has_anonymous(state, task)
        && !task.spec.with_sidecars().any(|spec| volumes::has_local_data(state, spec))
}

/// Handles a slot whose new task is held. The predecessor is stopped once the new task is ready to start.
fn stand_while_held<'a>(state: &State, tasks: &[&'a Task], held: &Task, needs: &mut Needs<'_>) -> SlotState<'a> {
    let mut others = tasks.iter().filter(|task| task.id != held.id && schedule::occupies_slot(state, task)).peekable();
    if others.peek().is_none() {
        needs.launches.push(held.id);
    } else {
        // A full host prepares no successor, so that a working task stays. One that does not work may be what fills it.
        let may_stop =
            |task: &Task| held.status.prepared || (!task.status.ready && schedule::is_full(state, held.node));
        needs.stops.extend(others.filter(|task| task.is_active() && may_stop(task)).map(|task| task.id));
    }
    SlotState::Busy
}

/// Handles a slot that has active tasks, but none that is up to date and correctly placed.
fn stand_without_good_one<'a>(
    state: &State,
    service: &Service,
    slot: Slot,
    tasks: &[&'a Task],
    active: &[&'a Task],
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> SlotState<'a> {
    let is_down = |task: &Task| state.nodes.get(&task.node).is_none_or(|node| node.readiness == Readiness::Down);
    // Keep one task for now, preferring a reachable one, then a ready one, then the stable version, then the newest.
    let incumbent = active.iter().copied().enumerate().max_by_key(|(age, task)| {
        let reachable = !is_down(task);
        let is_stable = service.rollout.stable().is_some_and(|stable| stable.task_spec == task.spec)
            || (service.lacks_fallback() && task.is_adopted());
        (reachable, reachable && task.status.ready, !task.held, is_stable, *age)
    });
    let Some((_, incumbent)) = incumbent else { return SlotState::Empty };
    needs.stops.extend(active.iter().filter(|task| task.id != incumbent.id).map(|task| task.id));
    let others = tasks.iter().filter(|task| task.id != incumbent.id && schedule::occupies_slot(state, task)).count();
    let starts_first = starts_first(state, service, incumbent);
    if is_down(incumbent) {
        return match slot {
            Slot::Node(_) => SlotState::Away,
            Slot::Replica(_) if others > usize::from(starts_first) => SlotState::Busy,
            Slot::Replica(_) => SlotState::Lost(incumbent),
        };
    }
    if others > 0 {
        return SlotState::Busy;
    }
    let is_misplaced = is_current(service, incumbent);
    // A task that heals the slot with the stable version is not replaced before its node has seen it.
    let is_healing = !is_misplaced && incumbent.revision > service.version;
    if is_healing && incumbent.status.phase == Phase::Assigned {
        return SlotState::Busy;
    }
    // Nor while it starts, if the new version has yet to show that it listens.
    let is_unproven =
        |task: &&Task| is_current(service, task) && !task.awaited_ports.is_empty() && task.was_ready_for.is_none();
    let (status, until) = (&incumbent.status, incumbent.created_at + stack_model::report::LISTEN_TIMEOUT);
    if is_healing && !status.ready && !status.has_had_failure() && now < until && tasks.iter().any(is_unproven) {
        needs.wake(until);
        return SlotState::Busy;
    }
    // The replacement task was already created and has exited.
    if let Some(last) = tasks.last()
        && last.status.phase.is_terminal()
        && last.desired == DesiredState::Running
        && is_current(service, last)
    {
        if is_misplaced || (last.status.phase == Phase::Complete && !has_failed(state, service, last)) {
            needs.stops.push(incumbent.id);
            return SlotState::Busy;
        }
        if last.status.phase == Phase::Rejected {
            let until = last.ended_at.unwrap_or(now) + rejected_backoff(service, tasks);
            if until > now {
                return SlotState::Waiting(until);
            }
        } else {
            // The new task failed permanently, so the old one keeps serving.
            return SlotState::Settled(None);
        }
    }
    if is_misplaced { SlotState::Misplaced(incumbent) } else { SlotState::Outdated(incumbent) }
}

/// Whether the rollout stopped the slot's task to make room for the new version.
fn was_emptied_by_rollout(service: &Service, tasks: &[&Task]) -> bool {
    tasks.last().is_some_and(|last| match last.status.phase {
        Phase::Lost => false,
        Phase::Rejected => true,
        _ => last.desired == DesiredState::Stopped && !is_current(service, last),
    })
}

/// The consecutive rejections of the current spec at the end of the slot's history.
fn rejections<'a, 'b>(service: &'b Service, tasks: &'b [&'a Task]) -> impl Iterator<Item = &'a Task> + 'b {
    tasks.iter().rev().copied().take_while(|task| task.status.phase == Phase::Rejected && is_current(service, task))
}

pub(crate) fn rejected_backoff(service: &Service, tasks: &[&Task]) -> Milliseconds {
    let count = rejections(service, tasks).count().clamp(1, REJECTIONS);
    let doubled = REJECTED_BACKOFF.0.saturating_mul(1 << (count - 1));
    Milliseconds(doubled.min(MAX_REJECTED_BACKOFF.0))
}

/// Nodes that rejected the slot's task or failed to pull its images within the last minute. Other nodes are tried
/// first.
pub(crate) fn rejecting_nodes(service: &Service, tasks: &[&Task], now: Timestamp) -> Vec<NodeId> {
    let without_image = tasks.iter().copied().filter(|task| task.status.lacks_image && is_current(service, task));
    rejections(service, tasks)
        .chain(without_image)
        .filter(|task| task.ended_at.is_some_and(|ended| now.since(ended) < MAX_REJECTED_BACKOFF))
        .map(|task| task.node)
        .collect()
}

/// Whether the rollout has failed, in which case this plan replaces nothing more.
fn check_rollout(
    state: &State,
    key: &ServiceKey,
    service: &Service,
    desired: usize,
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> bool {
    let rollout = &service.rollout;
    let Some(started_at) = rollout.started_at().filter(|_| rollout.is_replacing() && !rollout.is_gated()) else {
        return false;
    };
    let policy = policy(service);
    // The failure of an earlier attempt still counts if nothing is going to replace its task.
    let stays_broken = |task @ Task { desired, status, .. }: &Task| {
        let keeps_crashing = !status.ready && status.restarts >= verdict::CRASH_LOOP_RESTARTS;
        *desired == DesiredState::Running
            && (keeps_crashing || status.listen_timed_out || has_failed(state, service, task))
    };
    let failed: Vec<&Task> = state
        .tasks_of(key)
        .filter(|task| task.spec_version == service.version && !task.newer)
        .filter(|task| task.created_at >= started_at || stays_broken(task))
        .filter_map(|task| {
            partners::with_sidecars(state, task).find(|task| {
                let proved = task.ready_since.is_some_and(|since| now.since(since) >= policy.monitor)
                    || (!service.rollout.has_canaries() && has_outlasted(task, policy.monitor));
                matches!(task.status.phase, Phase::Failed | Phase::Rejected)
                    || (task.service == *key && has_failed(state, service, task))
                    || (task.status.restarts > 0 && !proved)
                    || listeners::has_timed_out(state, service, task)
            })
        })
        .collect();
    let Some(first) = failed.first() else { return false };
    let allowed =
        u64::try_from(desired).unwrap_or(u64::MAX).saturating_mul(u64::from(policy.max_failure_ratio_permille));
    let happened = u64::try_from(failed.len()).unwrap_or(u64::MAX).saturating_mul(1000);
    if happened <= allowed && !service.rollout.has_canaries() {
        return false;
    }
    let node = state.nodes.get(&first.node).map_or_else(|| first.node.short(), |node| node.name.clone());
    // After a crash, the message may only say that the next attempt does not listen yet.
    let is_retry = !first.awaited_ports.is_empty() && first.status.pid.is_some() && !first.status.listen_timed_out;
    let detail = first.status.message.as_ref().filter(|_| !is_retry).or(first.status.last_end.as_ref());
    let message = match (detail, first.status.exit_code) {
        (Some(message), _) => message.clone(),
        (None, Some(code)) => format!("exit code {code}"),
        (None, None) if first.status.restarts > 0 => "it has exited, and was started again".to_owned(),
        (None, None) => first.status.phase.to_string(),
    };
    let sidecar = if first.service == *key { String::new() } else { format!("sidecar `{}`: ", first.service.service) };
    let reason = format!("task {} on {node}: {sidecar}{message}", first.slot);
    match policy.failure_action {
        FailureAction::Continue if !service.rollout.has_canaries() => false,
        FailureAction::Rollback if !rollout.is_rollback() && can_roll_back(state, key, service) => {
            needs.roll_back = Some(reason);
            true
        }
        FailureAction::Rollback | FailureAction::Pause | FailureAction::Continue => {
            needs.update = Some(Some(Update { started_at, state: UpdateState::Paused { reason } }));
            true
        }
    }
}

/// Whether a task has restarted only after its time of monitoring, and not in a loop. A late report overstates how long it was ready.
fn has_outlasted(task: &Task, monitor: Milliseconds) -> bool {
    task.was_ready_for >= Some(monitor)
        && task.status.restarts < verdict::CRASH_LOOP_RESTARTS
        && task.status.exits.last().is_some_and(|exit| exit.time.since(exit.started_at) >= monitor)
}

/// Orders the outdated and misplaced tasks for replacement, if the next batch is due.
fn take_turns<'a>(
    state: &State,
    service: &Service,
    mut candidates: Vec<Candidate<'a>>,
    in_flux: usize,
    last_ready: Option<Timestamp>,
    now: Timestamp,
    needs: &mut Needs<'a>,
) {
    let policy = policy(service);
    // A version is monitored for failures before the next batch. So is a rollback from one that works, because the old version may
    // no longer suit the data.
    let rolling = service.rollout.is_unproved() && !service.rollout.has_failed();
    let risks_availability =
        service.rollout.stable().is_some() && candidates.iter().all(|candidate| candidate.task.status.ready);
    let is_monitored = rolling && (!service.rollout.is_requested_rollback() || risks_availability);
    let pause = if is_monitored { policy.delay.max(policy.monitor) } else { policy.delay };
    if candidates.is_empty() {
        return;
    }
    let started = service.rollout.started_at();
    if let (Some(ready), Some(started)) = (last_ready, started)
        && pause.0 > 0
        && ready >= started
        && ready + pause > now
    {
        needs.wake(ready + pause);
        return;
    }
    // Replace tasks that are not ready first, since that costs no availability, and then those that a drain waits for.
    candidates.sort_by_key(|Candidate { task, .. }| (task.status.ready, !is_on_drained_node(state, task), task.slot));
    // `start-first` asks for no downtime, also where the storage makes the old task stop first.
    let stops_first = |Candidate { task, .. }: &Candidate<'_>| {
        task.status.ready && allows_two(state, service, task) && !starts_first(state, service, task)
    };
    let parallelism = match service.spec.mode.slots() {
        Some(slots @ 2..) if candidates.iter().any(stops_first) => {
            Some(policy.parallelism).filter(|count| (1..slots).contains(count)).unwrap_or(slots - 1)
        }
        _ => policy.parallelism,
    };
    let parallelism = usize::try_from(parallelism).unwrap_or(usize::MAX);
    needs.turn = Turn { candidates, in_flux, parallelism };
}

/// Completes a converged rollout once its last task has been ready for the monitor period.
fn finish_rollout(
    service: &Service,
    failed: bool,
    last_ready: Option<Timestamp>,
    now: Timestamp,
    needs: &mut Needs<'_>,
) {
    let Some(started_at) = service.rollout.started_at().filter(|_| needs.update.is_none()) else { return };
    let ended = match &service.rollout {
        Rollout::RollingBack { reason, .. } => {
            Some(Update { started_at, state: UpdateState::RolledBack { reason: reason.clone() } })
        }
        Rollout::RolledBack { .. } => return,
        // Keep reporting the failure until the next deploy.
        rollout if rollout.has_failed() && failed => return,
        _ => None,
    };
    let until = last_ready.map_or(now, |ready| ready + policy(service).monitor);
    if until > now {
        needs.wake(until);
    } else {
        needs.update = Some(ended);
    }
}

/// Whether the service has a previous spec whose ports are still free.
pub(crate) fn can_roll_back(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let Some(previous) = &service.previous else { return false };
    state.services.iter().filter(|(other, _)| *other != key).all(|(_, other)| {
        previous.spec.ports.iter().all(|port| other.spec.ports.iter().all(|theirs| !ports::exclude(port, theirs)))
    })
}
