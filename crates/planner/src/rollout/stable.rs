//! Pure. The stable version of a service: the one that its slots keep until a rollout reaches them.
//!
//! Healing does not depend on the rollout. A slot that the new version has not reached is refilled with the stable version, and while
//! the rollout is *frozen* (gated by a dependency, paused, failed, or waiting for a promotion), drains and scaling use it too. A slot
//! that has run the new version keeps it, because its data may no longer suit the old one.
//!
//! A canary is a second task in a slot. Until the promotion, such a slot has two lanes that are planned separately: the canary,
//! and the tasks of older versions.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{DesiredState, Phase, ServiceKey, ServiceSpec, Slot, Task, TaskSpec, Timestamp};

use crate::rollout::{self, Candidate, Needs, SlotState, desired_slots, former_slots, is_current, runs};
use crate::schedule::{self, is_on_drained_node};
use crate::state::{Service, State};
use crate::volumes;
use crate::volumes::reconciliation::is_same_spec;

/// The number of rolled-back digests kept for each service.
const MAX_ROLLED_BACK_DIGESTS: usize = 8;

/// The last version of a service whose rollout was not interrupted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StableVersion {
    pub spec: Arc<ServiceSpec>,
    pub task_spec: Arc<TaskSpec>,
    pub version: u64,
}

impl Service {
    /// The service as it would be with its stable version and its current replica count.
    pub(crate) fn as_stable(&self) -> Option<Self> {
        let stable = self.rollout.stable()?;
        let spec = ServiceSpec { mode: self.spec.mode, ..ServiceSpec::clone(&stable.spec) };
        Some(Self { request: self.request.clone(), ..Self::new(spec, Arc::clone(&stable.task_spec), stable.version) })
    }

    /// Whether a task is a canary that has not been promoted.
    #[must_use]
    pub fn is_canary(&self, task: &Task) -> bool {
        self.rollout.has_canaries() && is_current(self, task) && !task.newer
    }
}

/// Updates the derived fields of the services that an entry changed. It compares the states before and after the entry, so no
/// command can miss one.
pub(crate) fn track(before: &State, state: &mut State) {
    if !state.controllers_support(PROTOCOL_0_3) {
        return;
    }
    for item in before.services.diff(&state.services.clone()) {
        let (old, key) = match item {
            DiffItem::Add(key, _) => (None, key),
            DiffItem::Update { old: (_, old), new: (key, _) } => (Some(old), key),
            DiffItem::Remove(..) => continue,
        };
        let (has_served_on, serves_on) = (may_stand_in(before, key), may_stand_in(state, key));
        let Some(service) = state.services.get_mut(key) else { continue };
        service.runs = runs::tracked(old, service, state.time);
        if let Some(old) = old.filter(|old| old.version != service.version && (!old.removing || has_served_on)) {
            begin_version(old, service);
            // A restore adopts no canary, so that version was promoted. The stable one would start beside it.
            let runs_it =
                |task: &Task| task.is_adopted() && task.is_active() && is_same_spec(&task.spec, &service.task_spec);
            if before.controllers_support(PROTOCOL_0_4) && before.tasks_of(key).any(runs_it) {
                service.rollout.set_canaries(false);
            }
        }
        service.rollout.end_entry();
        // A restart, or a return to the stable version, needs no fallback unless a gate blocks it.
        let is_risky =
            service.rollout.stable().is_some_and(|stable| !is_same_spec(&stable.task_spec, &service.task_spec));
        let is_needed = (!service.removing || serves_on) && !service.spec.mode.is_job();
        if !(is_needed && is_risky && service.spec.canary.is_some()) {
            service.rollout.set_canaries(false);
        }
        if !(is_needed && (is_risky || service.rollout.is_gated())) {
            service.rollout.set_stable(None);
        }
    }
}

/// A removed service keeps its rollout while it has tasks: they may serve for its new name, and the old name may return.
pub(crate) fn may_stand_in(state: &State, key: &ServiceKey) -> bool {
    state.services.get(key).is_some_and(|service| service.removing)
        && state.stacks.get(&key.stack).is_some_and(|stack| !stack.removing)
        && state.controllers_support(PROTOCOL_0_4)
        && state.tasks_of(key).any(Task::is_active)
}

fn begin_version(old: &Service, service: &mut Service) {
    // A rollout without a stable version is a restart, or a return to that version.
    let is_old_proven = old.rollout.stable().is_none() && !old.rollout.is_gated() && !old.rollout.has_failed();
    // Without an update, no old task was running.
    if is_old_proven && service.rollout.is_unproved() && !old.spec.mode.is_job() {
        let (spec, task_spec) = (Arc::clone(&old.spec), Arc::clone(&old.task_spec));
        service.rollout.set_stable(Some(StableVersion { spec, task_spec, version: old.version }));
    }
    if !is_same_spec(&old.task_spec, &service.task_spec) {
        service.rollout.set_canaries(true);
    }
    note_rolled_back_digest(old, service);
}

pub(crate) fn note_rolled_back_digest(old: &Service, service: &mut Service) {
    let is_rollback = service.rollout.is_requested_rollback() || service.rollout.is_rolled_back();
    let left = old.spec.container.image.digest.as_ref().filter(|_| is_rollback && old.spec.refresh.is_some());
    if let Some(digest) = left.filter(|digest| service.spec.container.image.digest.as_ref() != Some(*digest)) {
        service.rolled_back_digests.retain(|known| known != digest);
        service.rolled_back_digests.insert(0, digest.clone());
        service.rolled_back_digests.truncate(MAX_ROLLED_BACK_DIGESTS);
    }
}

/// Whether an automatic rollback has left a service in another version than its stack has. A restart replaces the record of that.
#[must_use]
pub fn has_lost_its_update(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let is_exempt = service.rollout.is_skipped() || service.is_sidecar() || service.runs.is_some();
    let released = || state.stacks.get(&key.stack)?.spec.services.get(&key.service).filter(|_| !is_exempt);
    service.rollout.is_rolled_back() || released().is_some_and(|released| released.container != service.spec.container)
}

/// The slots that get a canary: the first ones, skipping the nodes of a global service that are down.
fn canary_slots(state: &State, service: &Service, desired: &BTreeSet<Slot>) -> BTreeSet<Slot> {
    let count = service.spec.canary.filter(|_| service.rollout.has_canaries()).unwrap_or(0);
    let usable = desired.iter().filter(|slot| !matches!(slot, Slot::Node(node) if !state.is_up(*node)));
    usable.take(usize::try_from(count).unwrap_or(usize::MAX)).copied().collect()
}

/// Whether a service has canaries, and all of them are ready.
#[must_use]
pub fn awaits_promotion(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let serves =
        |task: &Task| task.is_active() && task.status.ready && state.is_up(task.node) && service.is_canary(task);
    service.rollout.has_canaries()
        && !service.rollout.is_gated()
        && !service.rollout.has_failed()
        && canary_slots(state, service, &desired_slots(state, key, service))
            .into_iter()
            .all(|slot| state.tasks_in(key, slot).any(serves))
}

/// Whether only the stable version could run on any node.
#[must_use]
pub fn fits_nowhere(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let fits = |version: &Service| schedule::fits_an_empty_node(state, key, version);
    service.rollout.stable().is_some() && !fits(service) && service.as_stable().is_some_and(|stable| fits(&stable))
}

/// Whether a frozen rollout has no slots for now. It must not end, or all slots would return with the unproven version.
pub(crate) fn is_suspended(state: &State, key: &ServiceKey, service: &Service) -> bool {
    // Scaling forgets the tasks, which show whether the new version has written to the data.
    let may_restart_stable = || service.rollout.has_canaries() || !volumes::has_local_data(state, &service.task_spec);
    (service.stopped || (service.spec.mode.slots() == Some(0) && may_restart_stable()))
        && (service.rollout.is_frozen()
            || fits_nowhere(state, key, service)
            || rollout::transfers::awaited(state, key, service).is_some())
        && is_unproven(state, key) == Some(true)
}

/// Whether the latest release was to run a service, and has not shown that it works.
pub(crate) fn is_unproven(state: &State, key: &ServiceKey) -> Option<bool> {
    let stack = state.stacks.get(&key.stack)?;
    let (version, release) = stack.latest_release()?;
    let released = version.spec.as_deref().unwrap_or(&stack.spec).services.get(&key.service)?;
    let is_undecided = release.ended_at.is_none() && released.mode.slots() != Some(0);
    Some(is_undecided || release.unproven.contains(&key.service))
}

/// Plans the slots of a service that has a stable version.
pub(crate) struct Lanes<'a, 'b> {
    state: &'a State,
    key: &'b ServiceKey,
    service: &'b Service,
    stable: &'b Service,
    is_gated: bool,
    has_failed: bool,
    /// The new version fits no node, or waits as in [`rollout::transfers`].
    is_held: bool,
    canary_slots: BTreeSet<Slot>,
    now: Timestamp,
}

impl<'a, 'b> Lanes<'a, 'b> {
    pub(crate) fn new(
        state: &'a State,
        (key, service, stable): (&'b ServiceKey, &'b Service, &'b Service),
        desired: &BTreeSet<Slot>,
        (is_gated, has_failed, is_held): (bool, bool, bool),
        now: Timestamp,
    ) -> Self {
        let canary_slots = canary_slots(state, service, desired);
        Self { state, key, service, stable, is_gated, has_failed, is_held, canary_slots, now }
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.is_gated || self.has_failed || self.is_held || self.service.rollout.is_halted()
    }

    /// Splits the tasks of a slot into those of the new version and the others.
    fn split(&self, tasks: &[&'a Task]) -> (Vec<&'a Task>, Vec<&'a Task>) {
        tasks.iter().copied().partition(|task| !self.is_gated && is_current(self.service, task))
    }

    /// Whether a slot belongs to the stable version, because the rollout has not reached it.
    pub(crate) fn is_unreached(&self, tasks: &[&'a Task]) -> bool {
        let (new, old) = self.split(tasks);
        let never_took_over = |task: &Task| {
            task.status.phase == Phase::Rejected
                || (task.ended_at.is_some() && old.iter().any(|old| task.ended_at < old.ended_at))
        };
        // A version that has failed and has left no data is not started again after a stop.
        let is_abandoned = || {
            // A restore ends the old task without a time in which its host is down.
            let is_lost = old.last().is_some_and(|last| last.status.phase == Phase::Lost);
            self.has_failed
                && new.iter().all(|task| {
                    let is_futile = is_lost && !task.status.ready && task.status.has_had_failure();
                    (task.desired == DesiredState::Stopped || never_took_over(task) || is_futile)
                        && !volumes::has_anonymous(self.state, task)
                })
                && !self.service.task_spec.with_sidecars().any(|spec| volumes::has_local_data(self.state, spec))
        };
        let Some(last) = old.last() else { return self.is_frozen() && (new.is_empty() || is_abandoned()) };
        if !is_current(self.stable, last) && volumes::has_one_writer(self.state, self.stable) {
            // A later version has written to the volume.
            return false;
        }
        if old.iter().any(|task| task.is_active()) {
            return !new.iter().any(|task| task.is_active() && task.status.ready);
        }
        // It was rejected while the old task ran, so the data that a promotion brings is still that of the stable version.
        let never_ran = |task: &Task| {
            (task.status.phase, last.status.phase) == (Phase::Rejected, Phase::Lost) && task.ended_at < last.ended_at
        };
        let has_successor =
            new.iter().any(|task| task.is_active() || (task.revision > last.revision && !never_ran(task)));
        (!has_successor || is_abandoned())
            && (self.is_frozen() || last.status.phase == Phase::Lost || self.only_stable_reaches_data(last.slot))
    }

    /// A move, a restore or a user may stop the old task while the update waits for its volumes.
    fn only_stable_reaches_data(&self, slot: Slot) -> bool {
        let is_blocked = |version| volumes::writers::obstacle(self.state, (self.key, version), slot).is_some();
        is_blocked(self.service) && !is_blocked(self.stable) && self.suits_stable(slot)
    }

    /// Whether the stable version may run in a slot. One of another mode would give it other volumes, or double its tasks.
    fn suits_stable(&self, slot: Slot) -> bool {
        let Self { state, key, service, stable, .. } = *self;
        let was_global = service.rollout.stable().is_some_and(|stable| stable.spec.mode.slots().is_none());
        let is_allowed =
            |node| state.nodes.get(&node).is_some_and(|node| schedule::matches_constraints(node, &stable.spec));
        let is_harmless = || {
            !stable.task_spec.with_sidecars().any(|spec| volumes::has_local_data(state, spec))
                && !state.tasks_of(key).any(|task| former_slots::has(state, service, task))
        };
        match slot {
            Slot::Replica(_) => !was_global || is_harmless(),
            Slot::Node(node) => is_allowed(node) && (was_global || is_harmless()),
        }
    }

    /// Whether a slot without a task gets one of the stable version. Not if only that version needs the data of a lost host.
    pub(crate) fn heals_with_stable(&self, slot: Slot, tasks: &[&'a Task]) -> bool {
        let is_stuck = |version: &Service| {
            volumes::location::bound(self.state, self.key, version, slot)
                .is_some_and(|anchor| !self.state.is_up(anchor.node))
        };
        self.is_unreached(tasks) && (self.is_frozen() || !is_stuck(self.stable) || is_stuck(self.service))
    }

    /// Plans a slot of a frozen rollout. Returns false if the slot is left to the rollout.
    pub(crate) fn plan_frozen(&self, slot: Slot, tasks: &[&'a Task], needs: &mut Needs<'a>) -> bool {
        let (new, old) = self.split(tasks);
        // A task that is newer than a restored backup has replaced both lanes, unless the old one still serves for it.
        let old_serves = old.iter().any(|task| task.is_active() && task.status.ready);
        let is_overtaken =
            tasks.iter().any(|task| task.newer && task.is_active() && (task.status.ready || !old_serves));
        let has_canaries = self.service.rollout.has_canaries() && !self.is_gated && !is_overtaken;
        let works = |task: &&&Task| {
            task.is_active()
                && task.status.ready
                && self.state.is_up(task.node)
                && !is_on_drained_node(self.state, task)
        };
        let stands_in = |task: &&Task| rollout::transfers::is_last_stand_in(self.state, self.service, task);
        if self.is_held && new.iter().any(|task| works(&task)) && old.iter().filter(works).any(stands_in) {
            return true;
        }
        if !self.is_frozen() || !(has_canaries || self.is_unreached(tasks)) {
            return false;
        }
        if has_canaries {
            self.plan_canary(slot, &new, &old, needs);
        } else if new.iter().any(|task| schedule::occupies_slot(self.state, task)) {
            // A new task is starting beside the old one. If it has failed, it must not keep the old one from being replaced.
            let is_affected = |task: &&Task| !self.state.is_up(task.node) || is_on_drained_node(self.state, task);
            let running = || old.iter().filter(|task| task.is_active());
            let must_yield = self.has_failed && (running().any(is_affected) || running().next().is_none());
            let active = new.iter().filter(|task| task.is_active());
            if !must_yield && active.clone().next().is_some() {
                return false;
            }
            needs.stops.extend(active.map(|task| task.id));
            return true;
        }
        match rollout::stand(self.state, self.stable, slot, &old, self.now, needs) {
            // The successor of a superseded release would never be launched, and its predecessor may have stopped already.
            SlotState::Outdated(task) if task.held => needs.stops.push(task.id),
            SlotState::Outdated(task) if !is_on_drained_node(self.state, task) => {}
            SlotState::Outdated(task) | SlotState::Misplaced(task) => {
                let avoid = rollout::rejecting_nodes(self.stable, &old, self.now);
                needs.evictions.push(Candidate { task, is_misplaced: true, is_stable: true, avoid });
            }
            _ if !self.suits_stable(slot) => {}
            standing => needs.refill(self.state, (self.key, self.stable), (slot, &old), &standing, true, self.now),
        }
        true
    }

    fn plan_canary(&self, slot: Slot, canaries: &[&'a Task], old: &[&'a Task], needs: &mut Needs<'a>) {
        let stack = self.state.stacks.get(&self.key.stack).filter(|stack| stack.release_in_progress().is_none());
        let is_given_up = stack.is_some()
            && is_unproven(self.state, self.key) == Some(true)
            && !canaries.iter().any(|task| task.is_active());
        if self.has_failed || is_given_up || !self.canary_slots.contains(&slot) {
            return needs.stops.extend(canaries.iter().filter(|task| task.is_active()).map(|task| task.id));
        }
        if old.iter().any(|task| task.is_active() && !rollout::can_overlap(self.state, self.key, self.service, task)) {
            let reason = "a canary cannot run beside the old task, because both would write to the same volume: deploy \
                          without `x-stack-canary`, or mount it with `:ro`";
            return needs.awaits_data.push((slot, reason.to_owned()));
        }
        match rollout::stand(self.state, self.service, slot, canaries, self.now, needs) {
            SlotState::Outdated(task) | SlotState::Misplaced(task) => needs.stops.push(task.id),
            standing => {
                needs.refill(self.state, (self.key, self.service), (slot, canaries), &standing, false, self.now)
            }
        }
    }
}
