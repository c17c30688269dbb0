//! Pure. Selects nodes for a service's tasks while a plan is being built.

use std::collections::BTreeSet;

use stack_model::{NodeId, ServiceKey, Slot, Task};

use crate::command::NewTask;
use crate::plan::Ids;
use crate::schedule::{Hints, Scheduler, TaskRequest};
use crate::state::{Service, State};
use crate::{affinity, moves, reconciliation, rollout, volumes};

/// The replacement for a task.
pub(crate) enum Successor {
    /// A task created before the old one stops. It either starts right away or is held until the old task has stopped.
    Start(NewTask),
    /// The replacement is scheduled only after the old task has stopped.
    AfterStop,
}

/// Finds nodes for the tasks of one service.
pub(crate) struct Placing<'a, 'b, 'c> {
    pub(crate) state: &'a State,
    pub(crate) key: &'a ServiceKey,
    pub(crate) service: &'a Service,
    pub(crate) ids: &'b mut Ids<'c>,
    pub(crate) scheduler: &'b mut Scheduler,
    /// The cached reason why no node can take another task. Later placements only consume more resources, so it stays
    /// valid for this plan.
    pub(crate) no_fit_reason: Option<String>,
}

impl<'a> Placing<'a, '_, '_> {
    /// Selects the version of the service that the following tasks get.
    pub(crate) fn select(&mut self, service: &'a Service) -> &mut Self {
        if !std::ptr::eq(self.service, service) {
            (self.service, self.no_fit_reason) = (service, None);
        }
        self
    }

    /// The best node. Nodes in `avoid` are used only if no other fits.
    fn choose(&mut self, slot: Slot, avoid: &[NodeId], instead_of: Option<&Task>) -> Result<NodeId, String> {
        if let Some(reason) = volumes::apart(self.state, self.key, self.service, slot) {
            return Err(reason);
        }
        if let Some(reason) = reconciliation::awaits_volume(self.state, self.service, slot) {
            return Err(reason);
        }
        let bound = volumes::bound(self.state, self.key, self.service, slot);
        let only = match slot {
            Slot::Replica(_) => bound.as_ref().map(|(node, _volume)| *node),
            Slot::Node(node) => Some(node),
        };
        let (state, desired) = (self.state, TaskRequest::new(self.key, self.service, instead_of));
        let unrecorded = volumes::unrecorded(self.state, self.service, slot);
        if !unrecorded.is_empty() {
            let lacks_one = |node: &NodeId| unrecorded.iter().any(|(_, holders)| !holders.contains(node));
            let others: Vec<NodeId> = self.state.nodes.keys().copied().filter(lacks_one).collect();
            return self.scheduler.choose(state, desired, Hints { only, avoid: &others, home: None }).map_err(|_| {
                let place = |(volume, holders): &(_, BTreeSet<NodeId>)| {
                    let names: Vec<String> = holders.iter().map(|node| moves::node_name(self.state, *node)).collect();
                    format!("volume `{volume}` is on {}", names.join(" and "))
                };
                format!(
                    "{}: no host with the data can run the task. Move a volume (stack volume move VOLUME --to \
                     NODE), or discard its data (stack volume forget VOLUME)",
                    unrecorded.iter().map(place).collect::<Vec<_>>().join(", ")
                )
            });
        }
        let anonymous = volumes::anonymous_node(self.state, self.key, slot);
        // A version that cannot start must not move the slot away from its data.
        let avoid = if anonymous.is_some_and(|node| avoid.contains(&node)) { &[] } else { avoid };
        let home = volumes::home(self.state, self.service, slot)
            .or(anonymous)
            .or_else(|| volumes::former_node(self.state, self.key, self.service, slot))
            .or_else(|| {
                self.scheduler.sharing_node(&self.service.task_spec).filter(|_| volumes::is_alone(self.service))
            })
            .or_else(|| affinity::followed_node(state, self.key, slot));
        let choice = match self.scheduler.choose(state, desired, Hints { only, avoid, home }) {
            Err(_) if !avoid.is_empty() => self.scheduler.choose(state, desired, Hints { only, avoid: &[], home }),
            choice => choice,
        };
        choice.map_err(|reason| {
            let problem =
                bound.and_then(|(node, volume)| Some((node, volume, self.scheduler.problem(state, desired, node)?)));
            problem.map_or(reason, |(node, volume, problem)| volumes::waits(self.state, node, &volume, &problem))
        })
    }

    /// With `instead_of`, the new task is held until that one has stopped.
    fn place(&mut self, slot: Slot, node: NodeId, instead_of: Option<&Task>) -> NewTask {
        let resources = self.scheduler.place(self.state, node, (self.key, self.service), instead_of);
        NewTask {
            id: self.ids.task(),
            service: self.key.clone(),
            slot,
            node,
            version: self.service.version,
            held: instead_of.is_some(),
            surge: false,
            resources,
        }
    }

    /// Schedules a task on this node, if it fits.
    pub(crate) fn start_on(&mut self, slot: Slot, node: NodeId) -> Option<NewTask> {
        let hints = Hints { only: Some(node), ..Hints::default() };
        self.scheduler.choose(self.state, TaskRequest::new(self.key, self.service, None), hints).ok()?;
        Some(self.place(slot, node, None))
    }

    /// Schedules a task for an empty slot, or alongside the task that it replaces.
    ///
    /// # Errors
    /// Explains, with counts, why no node fits.
    pub(crate) fn start(&mut self, slot: Slot, avoid: &[NodeId]) -> Result<NewTask, String> {
        if let (Some(reason), Slot::Replica(_)) = (&self.no_fit_reason, slot) {
            return Err(reason.clone());
        }
        match self.choose(slot, avoid, None) {
            Ok(node) => Ok(self.place(slot, node, None)),
            Err(reason) => {
                let is_free = volumes::bound(self.state, self.key, self.service, slot).is_none()
                    && volumes::unrecorded(self.state, self.service, slot).is_empty()
                    && reconciliation::awaits_volume(self.state, self.service, slot).is_none();
                self.no_fit_reason = (is_free && matches!(slot, Slot::Replica(_))).then(|| reason.clone());
                Err(reason)
            }
        }
    }

    /// Schedules the replacement for a task. With `stop-first`, or with `start-first` if no node has room for both, the
    /// new task is prepared and held until the old one has stopped.
    ///
    /// # Errors
    /// Explains, with counts, why no node fits even without the old task.
    pub(crate) fn successor(&mut self, old: &Task, avoid: &[NodeId]) -> Result<Successor, String> {
        // The new task reuses the old one's static address, so it cannot be scheduled until that is released.
        let mut networks = self.service.task_spec.networks.keys().filter_map(|name| self.state.networks.get(name));
        if networks.any(|network| network.fixed.contains_key(self.key)) {
            return Ok(Successor::AfterStop);
        }
        let mut rejected = None;
        let mut starts_first = rollout::starts_first(self.state, self.service, old);
        if volumes::may_become_bound(self.state, self.service, old) {
            // Only the old task's final report shows whether the slot may leave its node.
            if self.choose(old.slot, avoid, Some(old))? != old.node {
                return Ok(Successor::AfterStop);
            }
            starts_first &= self.choose(old.slot, avoid, None) == Ok(old.node);
        }
        if starts_first {
            match self.start(old.slot, avoid) {
                Ok(start) => return Ok(Successor::Start(start)),
                Err(reason) => rejected = Some(reason),
            }
        }
        if !rollout::prepares(self.state, old.node) {
            return rejected.map_or(Ok(Successor::AfterStop), Err);
        }
        let node = self.choose(old.slot, avoid, Some(old)).map_err(|reason| rejected.unwrap_or(reason))?;
        if !rollout::prepares(self.state, node) {
            return Ok(Successor::AfterStop);
        }
        Ok(Successor::Start(self.place(old.slot, node, Some(old))))
    }

    /// Whether another eligible node has the images that a task cannot pull.
    pub(crate) fn has_image_elsewhere(&mut self, task: &Task) -> bool {
        if matches!(task.slot, Slot::Node(_))
            || volumes::bound(self.state, self.key, self.service, task.slot).is_some()
            || volumes::anonymous_node(self.state, self.key, task.slot) == Some(task.node)
        {
            return false;
        }
        let lacks_it = |node: &NodeId| *node == task.node || !self.scheduler.has_image(*node, &task.spec);
        let avoid: Vec<NodeId> = self.state.nodes.keys().copied().filter(lacks_it).collect();
        let desired = TaskRequest::new(self.key, self.service, Some(task));
        self.scheduler.choose(self.state, desired, Hints { avoid: &avoid, ..Hints::default() }).is_ok()
    }
}
