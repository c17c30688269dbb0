//! Pure. Turns what one service needs into the changes of a plan, placing its new tasks.

use stack_model::node::PROTOCOL_0_3;
use stack_model::{ServiceKey, Slot, Task, Timestamp};

use crate::command::{Change, NewTask, Plan};
use crate::plan::placing::{Placing, Successor};
use crate::plan::{Ids, rebalance, volume_steps};
use crate::rollout::drain::{self, Blocker};
use crate::rollout::{self, Candidate, Start, gates};
use crate::schedule::{self, Scheduler};
use crate::state::{Service, State, Unplaced};
use crate::volumes::carrying::{self, Carriage};
use crate::volumes::{groups, location, moves, writers};

/// The part of a plan that concerns one service.
pub(crate) struct ServicePlan<'a, 'p> {
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
    /// See [`Service::as_stable`].
    stable: Option<&'a Service>,
    plan: &'p mut Plan,
    unplaced: Option<Unplaced>,
    now: Timestamp,
}

impl<'a, 'p> ServicePlan<'a, 'p> {
    pub(crate) const fn new(
        state: &'a State,
        key: &'a ServiceKey,
        service: &'a Service,
        stable: Option<&'a Service>,
        plan: &'p mut Plan,
        now: Timestamp,
    ) -> Self {
        Self { state, key, service, stable, plan, unplaced: None, now }
    }

    /// Returns whether the service is settled: nothing is left whose outcome depends on the rest of the cluster.
    pub(crate) fn build(mut self, ids: &mut Ids<'_>, scheduler: &mut Scheduler) -> bool {
        let Self { state, key, service, now, .. } = self;
        let has_gate = service.rollout.is_gated() && !service.removing && !service.stopped;
        let gate = has_gate.then(|| gates::unmet(state, key, service)).flatten();
        let mut needs = rollout::needs(state, key, service, self.stable, gate.is_some(), now);
        let held = volume_steps::hold(state, service, &mut needs, key);
        needs.wake_at.into_iter().for_each(|at| self.plan.wake(at));
        let is_settled = needs.is_settled() && held.is_empty() && gate.is_none();
        let (changes, version) = (&mut self.plan.changes, service.version);
        if let Some(reason) = needs.roll_back {
            changes.push(Change::RollBack { service: key.clone(), version, reason });
            return false;
        }
        changes.extend(needs.update.map(|update| Change::SetUpdate { service: key.clone(), version, update }));
        changes.extend(needs.stops.into_iter().map(|stop| Change::StopTask { stop }));
        let mut handovers = Vec::new();
        for task in needs.launches.iter().filter_map(|id| state.tasks.get(id)) {
            match writers::handover(state, (key, service), task.slot, task.node) {
                Some(reason) => handovers.push(reason),
                None => changes.push(Change::LaunchTask { launch: task.id }),
            }
        }
        let is_frozen = needs.frozen > 0;
        if let Some(reason) = gate {
            let blocked = needs.starts.iter().filter(|start| !start.is_stable).count() + needs.turn.candidates.len();
            self.pending(blocked + needs.frozen, reason);
            needs.starts.retain(|start| start.is_stable);
            needs.evictions.retain(|candidate| candidate.is_stable);
            needs.turn.candidates.clear();
        } else if has_gate {
            changes.push(Change::OpenGate { service: key.clone(), version });
        }
        if let Some(until) = groups::incomplete_until(state, key, service).filter(|until| *until > now) {
            self.plan.wake(until);
            needs.starts.clear();
        }
        let mut unplaceable = held.len();
        for reason in needs.awaits_data.into_iter().map(|(_slot, reason)| reason).chain(held).chain(handovers) {
            self.pending(1, reason);
        }
        let mut placing = Placing { state, key, service, ids, scheduler, no_fit_reason: None, stops: Vec::new() };
        unplaceable += self.fill(&mut placing, needs.starts, needs.room.unwrap_or(usize::MAX), is_frozen);
        if let Some(slot) = needs.fits_nowhere.filter(|_| self.unplaced.is_none())
            && let Err(reason) = placing.select(service).choose(slot, &[], None)
        {
            self.pending(needs.frozen.max(1), reason);
        }
        for task in needs.lack_images {
            let is_stable = !rollout::is_current(service, task);
            if placing.select(self.version(is_stable)).has_image_elsewhere(task) {
                self.plan.changes.push(Change::StopTask { stop: task.id });
            }
        }
        let evicted = self.evict(&mut placing, needs.evictions);
        let mut budget = needs.turn.budget(unplaceable).saturating_sub(evicted);
        for candidate in needs.turn.candidates {
            if budget == 0 {
                break;
            }
            budget -= usize::from(self.replace(&mut placing, &candidate));
        }
        if !service.moves.is_empty() {
            rebalance::plan(placing.select(service), is_settled, now, self.plan);
        }
        let changes = &mut self.plan.changes;
        changes.extend(placing.stops.into_iter().map(|stop| Change::StopTask { stop }));
        changes.extend(needs.forgets.into_iter().map(|task| Change::ForgetTask { task }));
        if self.unplaced != service.unplaced {
            changes.push(Change::SetUnplaced { service: key.clone(), unplaced: self.unplaced });
        }
        if service.removing && state.tasks_of(key).next().is_none() {
            changes.push(Change::ForgetService { service: key.clone() });
        }
        is_settled && service.moves.is_empty()
    }

    fn version(&self, is_stable: bool) -> &'a Service {
        self.stable.filter(|_| is_stable).unwrap_or(self.service)
    }

    /// Records slots that cannot be scheduled. The first reason is kept.
    fn pending(&mut self, count: usize, reason: String) {
        self.unplaced.get_or_insert(Unplaced { count: 0, reason }).count += u32::try_from(count).unwrap_or(u32::MAX);
    }

    /// Starts tasks in empty and lost slots. Returns the number of unschedulable slots that do not hold up the rollout.
    fn fill(
        &mut self,
        placing: &mut Placing<'a, '_, '_>,
        starts: Vec<Start>,
        mut room: usize,
        is_frozen: bool,
    ) -> usize {
        let mut unplaceable = 0;
        for Start { slot, instead_of_lost, holds_up_rollout, is_stable, avoid } in starts {
            if instead_of_lost.is_none() && room == 0 {
                continue;
            }
            let version = self.version(is_stable);
            let mut placed = match moves::moving(self.state, self.key, version, slot) {
                Some((volume, _)) => Err(format!("volume `{volume}` is moving to another host")),
                None => placing.select(version).start(slot, &avoid),
            };
            let is_desired = || rollout::desired_slots(self.state, self.key, self.service).contains(&slot);
            if placed.is_err() && is_stable && !is_frozen && is_desired() {
                // The new version may be the one that fits.
                placed = placing.select(self.service).start(slot, &avoid);
            }
            match (placed, instead_of_lost) {
                (Ok(start), Some(stop)) => self.plan.changes.push(Change::ReplaceLostTask { stop, start }),
                (Ok(start), None) => {
                    self.plan.changes.push(Change::StartTask { start });
                    room -= 1;
                }
                (Err(reason), _) => {
                    self.carry_or_wait(placing, version, slot, reason);
                    unplaceable += usize::from(!holds_up_rollout);
                }
            }
        }
        unplaceable
    }

    /// Moves tasks off drained nodes, and returns their number. At most one of them is ready.
    fn evict(&mut self, placing: &mut Placing<'a, '_, '_>, evictions: Vec<Candidate<'a>>) -> usize {
        let mut blocker = evictions.first().and_then(|_| drain::blocker(self.state, self.key, self.service));
        let mut evicted = 0;
        for candidate in evictions {
            let (task, version) = (candidate.task, self.version(candidate.is_stable));
            let has_moved = match blocker.filter(|_| task.status.ready && !self.is_pinned(version, task)) {
                None => self.replace(placing, &candidate),
                // The other replica may never recover, so this one moves without downtime instead. A task that only
                // lacks its affinity waits: no surge is applied for it.
                Some(Blocker { is_failing: true, .. })
                    if schedule::is_on_drained_node(self.state, task)
                        && rollout::can_overlap(self.state, self.key, version, task)
                        && self.state.controllers_support(PROTOCOL_0_3) =>
                {
                    let start = placing.select(version).start(task.slot, &candidate.avoid);
                    let surge = start.map(|start| Change::StartTask { start: NewTask { surge: true, ..start } });
                    surge.map(|change| self.plan.changes.push(change)).is_ok()
                }
                Some(_) => false,
            };
            if has_moved {
                evicted += 1;
                blocker = Some(Blocker { slot: task.slot, is_failing: false });
            }
        }
        evicted
    }

    /// Whether the task cannot leave its node, because its data is there.
    fn is_pinned(&self, version: &Service, task: &Task) -> bool {
        location::bound(self.state, self.key, version, task.slot).is_some_and(|anchor| anchor.node == task.node)
    }

    /// Handles a slot that got no node. If only anonymous volumes hold it back, they move. Returns whether they do.
    fn carry_or_wait(
        &mut self,
        placing: &mut Placing<'a, '_, '_>,
        version: &Service,
        slot: Slot,
        reason: String,
    ) -> bool {
        let carriage = carrying::carriage(self.state, placing.scheduler, (self.key, version), slot, self.now);
        let is_carried = matches!(carriage, Some(Carriage::Begin(_) | Carriage::UnderWay));
        match carriage {
            Some(Carriage::Begin(group)) if !placing.scheduler.has_move => {
                placing.scheduler.has_move = true;
                self.plan.changes.push(Change::MoveVolumes { group });
            }
            Some(Carriage::Failed(retry_at, failure)) => {
                self.plan.wake(retry_at);
                self.pending(1, format!("its volumes could not move to another host: {failure}"));
            }
            Some(Carriage::Begin(_) | Carriage::UnderWay) => {}
            None => self.pending(1, reason),
        }
        is_carried
    }

    /// Begins to replace a task. Returns false if it stays.
    fn replace(&mut self, placing: &mut Placing<'a, '_, '_>, candidate: &Candidate<'a>) -> bool {
        let (task, version) = (candidate.task, self.version(candidate.is_stable));
        if moves::moving(self.state, self.key, version, task.slot).is_some() {
            return false;
        }
        let change = match placing.select(version).successor(task, &candidate.avoid) {
            Ok(Successor::Start(start)) => Change::StartTask { start },
            Ok(Successor::AfterStop) => Change::StopTask { stop: task.id },
            Err(reason) => {
                if self.carry_or_wait(placing, version, task.slot, reason) {
                    return true;
                }
                let may_stay = !candidate.is_misplaced
                    || self.is_pinned(version, task)
                    || (location::is_displaced(self.state, version, task)
                        && !schedule::is_on_drained_node(self.state, task));
                // Its host restarts a task that crashes, but could not be given a new one.
                let is_irreplaceable = self.is_pinned(version, task)
                    && (candidate.is_misplaced || schedule::is_on_drained_node(self.state, task));
                let is_healing =
                    !candidate.is_misplaced && task.revision > version.version && !task.status.has_had_failure();
                if is_irreplaceable || is_healing || (may_stay && task.status.ready) {
                    return false;
                }
                // The task must leave its node or is not ready, so nothing is lost by stopping it to make room for its
                // successor.
                Change::StopTask { stop: task.id }
            }
        };
        self.plan.changes.push(change);
        true
    }
}
