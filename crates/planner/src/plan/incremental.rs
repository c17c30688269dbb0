//! Pure. Plans only the stacks that a change can affect.
//!
//! [`Planner`] compares each state with the previous one, so no command has to report what it changed. The maps of a state share
//! their unchanged parts, which makes the comparison proportional to the change.

use std::collections::{BTreeMap, BTreeSet};

use imbl::ordmap::DiffItem;
use stack_model::{Node, NodeId, StackName, Task, Timestamp};

use crate::command::Plan;
use crate::plan::{Ids, StackOutcome, plan_stacks};
use crate::schedule::{Scheduler, is_full};
use crate::shared_map::sides;
use crate::state::State;

/// A cache for the leader. Its plans equal those of [`plan`](crate::plan()) for any sequence of states.
#[derive(Debug, Clone, Default)]
pub struct Planner {
    /// The state and time of the last plan.
    state: State,
    now: Timestamp,
    scheduler: Scheduler,
    /// The stacks to plan. A stack stays here while it has changes, or tasks to place.
    dirty: BTreeSet<StackName>,
    /// When each of the other stacks is due.
    timers: BTreeMap<StackName, Timestamp>,
    /// `timers`, ordered by time.
    due: BTreeSet<(Timestamp, StackName)>,
    /// The stacks with a global service or a stable version, which depend on every node.
    global: BTreeSet<StackName>,
    /// The stacks with a mount or an anonymous volume, which depend on the records of volumes and on the nodes in them.
    with_volumes: BTreeSet<StackName>,
}

impl Planner {
    /// Decides what to do now. The result has the first `max_changes` changes of the whole plan.
    pub fn plan(&mut self, state: &State, now: Timestamp, ids: &mut Ids<'_>, max_changes: usize) -> Plan {
        let now = now.max(state.time);
        self.follow(state, now);
        while let Some((_, stack)) = self.due.first().filter(|(at, _)| *at <= now).cloned() {
            self.set_timer(&stack, None);
            self.dirty.insert(stack);
        }
        let (mut plan, outcomes) = plan_stacks(state, &self.dirty, now, ids, &mut self.scheduler, max_changes);
        self.scheduler.end_plan();
        for (name, StackOutcome { is_settled, wake_at }) in outcomes {
            self.set_timer(&name, wake_at);
            if is_settled {
                self.classify(state, &name);
                self.dirty.remove(&name);
            }
        }
        self.due.first().into_iter().for_each(|(at, _)| plan.wake(*at));
        plan
    }

    fn set_timer(&mut self, stack: &StackName, at: Option<Timestamp>) {
        if let Some(previous) = self.timers.remove(stack) {
            self.due.remove(&(previous, stack.clone()));
        }
        if let Some(at) = at {
            self.timers.insert(stack.clone(), at);
            self.due.insert((at, stack.clone()));
        }
    }

    fn classify(&mut self, state: &State, stack: &StackName) {
        let services = || state.services_of(stack).map(|(_, service)| service);
        let stable = services().filter_map(|service| service.rollout.stable()).map(|stable| &stable.task_spec);
        let mut specs = services().map(|service| &service.task_spec).chain(stable);
        let found = [
            // Whether a new version fits any node matters even while it has no slots.
            services().any(|service| service.spec.mode.slots().is_none() || service.rollout.stable().is_some()),
            specs.any(|spec| spec.with_sidecars().any(|spec| !spec.container.mounts.is_empty()))
                || state.services_of(stack).any(|(key, _)| state.anonymous_index.of_service(key).next().is_some()),
        ];
        for (stacks, is_member) in [&mut self.global, &mut self.with_volumes].into_iter().zip(found) {
            if is_member {
                stacks.insert(stack.clone());
            } else {
                stacks.remove(stack);
            }
        }
    }

    /// Updates the indexes, and marks the stacks whose plan may differ from the last one.
    fn follow(&mut self, state: &State, now: Timestamp) {
        let before = std::mem::replace(&mut self.state, state.clone());
        for item in before.tasks.diff(&state.tasks) {
            let (old, new) = sides(item);
            self.follow_task(old.map(|(_, task)| task), new.map(|(_, task)| task));
        }
        for item in before.services.diff(&state.services) {
            let (old, new) = sides(item);
            self.dirty.extend(old.or(new).map(|(key, _)| key.stack.clone()));
        }
        for item in before.stacks.diff(&state.stacks) {
            let (old, new) = sides(item);
            self.dirty.extend(old.or(new).map(|(name, _)| name.clone()));
        }
        for (old, new) in before.volumes.diff(&state.volumes).map(sides) {
            let mount = old.or(new).and_then(|(_, volume)| volume.anonymous());
            self.dirty.extend(mount.map(|mount| mount.service.stack.clone()));
        }
        let nodes = self.follow_nodes(&before, state);
        self.dirty.extend(nodes.iter().flat_map(|node| state.tasks_on(*node)).map(|task| task.service.stack.clone()));
        if !nodes.is_empty() {
            self.dirty.extend(self.global.iter().cloned());
        }
        let has_new_reports =
            before.inventories != state.inventories || before.inventory_times != state.inventory_times;
        if !nodes.is_empty() || before.volumes != state.volumes || has_new_reports {
            self.dirty.extend(self.with_volumes.iter().cloned());
        }
        let protocol = |state: &State| {
            state.controllers.keys().map(|id| state.nodes.get(id).map(|node| node.description.protocol)).min()
        };
        let affects_all = before.reconciliation != state.reconciliation
            || before.alerts.refusing_upstreams != state.alerts.refusing_upstreams;
        if now < self.now || affects_all || protocol(&before) != protocol(state) {
            self.dirty.extend(state.stacks.keys().chain(state.services.keys().map(|key| &key.stack)).cloned());
        }
        self.now = now;
    }

    fn follow_task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        for task in old.into_iter().chain(new) {
            self.dirty.insert(task.service.stack.clone());
        }
        old.into_iter().for_each(|task| self.scheduler.load.remove_task(task));
        new.into_iter().for_each(|task| self.scheduler.load.add_task(task));
    }

    /// Returns the nodes that changed in a way that matters to a plan.
    fn follow_nodes(&mut self, before: &State, state: &State) -> Vec<NodeId> {
        let mut changed = Vec::new();
        for item in before.nodes.diff(&state.nodes) {
            match item {
                DiffItem::Add(id, _) => {
                    self.scheduler.load.add_node(*id);
                    changed.push(*id);
                }
                DiffItem::Remove(id, _) => {
                    self.scheduler.load.remove_node(*id);
                    changed.push(*id);
                }
                // Acknowledgements are frequent, and concern only draining tasks, which every plan visits.
                DiffItem::Update { old: (_, old), new: (id, new) } => {
                    let is_same = *new == Node { networks_applied: new.networks_applied, ..old.clone() };
                    changed.extend((!is_same).then_some(*id));
                }
            }
        }
        let reported = [before, state].into_iter().flat_map(|state| state.alerts.observations.full_disks.keys());
        changed.extend(reported.filter(|node| is_full(before, **node) != is_full(state, **node)));
        changed
    }
}
