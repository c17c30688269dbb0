//! Pure. Selects nodes for a service's tasks while a plan is being built.

use std::collections::BTreeSet;

use stack_model::{Availability, Node, NodeId, Phase, ServiceKey, Slot, Task, TaskId};

use crate::command::NewTask;
use crate::plan::Ids;
use crate::rollout::listeners;
use crate::schedule::{Hints, Scheduler, TaskRequest, affinity, is_full, matches_constraints};
use crate::state::{Service, State};
use crate::volumes::groups::{self, Member};
use crate::volumes::location::{self, Hold};
use crate::volumes::{self, claims, first_writes, moves, reconciliation, writers};
use crate::{names, rollout};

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
    /// Tasks that must stop before a slot of this service can start. See [`first_writes`].
    pub(crate) stops: Vec<TaskId>,
}

impl<'a> Placing<'a, '_, '_> {
    /// Selects the version of the service that the following tasks get.
    pub(crate) fn select(&mut self, service: &'a Service) -> &mut Self {
        if !std::ptr::eq(self.service, service) {
            (self.service, self.no_fit_reason) = (service, None);
        }
        self
    }

    /// The service, then the others of its storage group.
    fn group(&self) -> Vec<Member<'a>> {
        [(self.key, self.service)].into_iter().chain(groups::peers(self.state, self.key, self.service)).collect()
    }

    /// The best node. Nodes in `avoid` are used only if no other fits.
    pub(crate) fn choose(&mut self, slot: Slot, avoid: &[NodeId], instead_of: Option<&Task>) -> Result<NodeId, String> {
        let (state, desired) = (self.state, TaskRequest::new(self.key, self.service, instead_of));
        reconciliation::forbids_start(state, self.key, self.service).map_or(Ok(()), Err)?;
        let only = |node| Hints { only: Some(node), ..Hints::default() };
        let is_working = state.tasks_in(self.key, slot).any(|task| task.is_active() && task.status.ready);
        // A task starts with its existing volumes, from a reserve.
        let is_only_volumes = |task: &Task| {
            state.alerts.observations.full_disks.get(&task.node).is_some_and(|disk| disk.path.ends_with("/volumes"))
                && task.spec.volumes == self.service.task_spec.volumes
        };
        let tolerates_full_disk = !is_working || instead_of.is_some_and(is_only_volumes);
        let pinned = TaskRequest { tolerates_full_disk, ..desired };
        if let Slot::Node(node) = slot {
            let unmet = rollout::gates::unmet_on_host(state, self.key, self.service, node);
            return unmet.map_or_else(|| self.scheduler.choose(state, pinned, only(node)), Err);
        }
        let (group, bound) = (self.group(), location::bound(state, self.key, self.service, slot));
        let apart = bound.as_ref().and_then(|anchor| location::apart(state, (self.key, self.service), slot, anchor));
        let awaited =
            || group.iter().find_map(|(key, service)| reconciliation::awaits_volume(state, key, service, slot));
        if let Some(reason) = apart.or_else(awaited) {
            return Err(reason);
        }
        // The slot's own data counts first, so that a split group keeps running.
        let is_held = bound.as_ref().is_some_and(|anchor| anchor.is_own);
        let unrecorded =
            location::unrecorded(state, if is_held { group.get(..1).unwrap_or_default() } else { &group }, slot);
        if !unrecorded.is_empty() {
            let lacks_one = |node: &NodeId| unrecorded.iter().any(|(_, holders)| !holders.contains(node));
            let others: Vec<NodeId> = state.nodes.keys().copied().filter(lacks_one).collect();
            let only = bound.map(|anchor| anchor.node);
            return self.scheduler.choose(state, desired, Hints { only, avoid: &others, home: None }).map_err(|_| {
                let place = |(volume, holders): &(_, BTreeSet<NodeId>)| {
                    let names: Vec<String> = holders.iter().map(|node| names::node_name(state, *node)).collect();
                    format!("volume `{volume}` is on {}", names.join(" and "))
                };
                format!(
                    "{}: no host with the data can run the task. Move a volume (stack volume move VOLUME --to \
                     NODE), or discard its data (stack volume forget VOLUME)",
                    unrecorded.iter().map(place).collect::<Vec<_>>().join(", ")
                )
            });
        }
        if let Some(anchor) = bound {
            let resumes = moves::has_interrupted(state, (self.key, slot), &anchor)
                || (anchor.hold <= Hold::HostPath
                    && writers::has_begun_handover(state, (self.key, self.service), slot, anchor.node));
            let desired = TaskRequest { resumes, ..pinned };
            return self.scheduler.choose(state, desired, only(anchor.node)).map_err(|reason| {
                self.scheduler
                    .problem(state, desired, anchor.node)
                    .map_or(reason, |problem| anchor.explain(state, &problem))
            });
        }
        if let Some((peer, node)) = self.node_of_group(&group, slot) {
            let resumes = writers::has_begun_handover(state, (self.key, self.service), slot, node);
            let desired = TaskRequest { resumes, ..desired };
            return self.scheduler.choose(state, desired, only(node)).map_err(|reason| {
                let shares = |problem| {
                    format!("it shares storage with `{peer}` on {}, which {problem}", names::node_name(state, node))
                };
                self.scheduler.problem(state, desired, node).map_or(reason, shares)
            });
        }
        let home = group
            .iter()
            .find_map(|(key, service)| location::preferred(state, key, service, slot))
            .or_else(|| {
                self.scheduler.sharing_node(&self.service.task_spec).filter(|_| volumes::is_alone(self.service))
            })
            .or_else(|| affinity::followed_node(state, self.key, slot));
        // Elsewhere, the replica would start on an empty copy.
        let has_data = self.service.task_spec.with_sidecars().any(|spec| volumes::has_local_data(state, spec));
        let is_only_full = |node: &NodeId| {
            is_full(state, *node)
                && self.scheduler.problem(state, TaskRequest { tolerates_full_disk: true, ..desired }, *node).is_none()
        };
        if let Some(node) = home.filter(|_| has_data).filter(is_only_full) {
            return self.scheduler.choose(state, pinned, only(node));
        }
        let copy = location::during_update(state, self.key, self.service, slot);
        let avoid: Vec<NodeId> = avoid.iter().copied().filter(|node| Some(*node) != copy).collect();
        let (mut excluded, mut tight) = self.unfit_nodes(&group, slot);
        let external = location::without_external(state, &self.service.task_spec, slot);
        for nodes in [&mut excluded, &mut tight] {
            nodes.extend(external.iter().flat_map(|(_, lacking)| lacking));
        }
        let (unwanted, observations) = ([&avoid[..], &tight].concat(), &state.alerts.observations);
        let mut choose = |avoids_impaired| {
            let hints = Hints { only: None, avoid: &unwanted, home };
            self.scheduler.choose(state, TaskRequest { avoids_impaired, ..desired }, hints)
        };
        let is_own = |node: &NodeId| [home, copy].contains(&Some(*node));
        let has_impaired_home = [home, copy].into_iter().flatten().any(|node| observations.is_impaired(node));
        // Only a preference: on a single host, the update may be what frees the memory.
        let avoids = observations.impaired().next().is_some()
            && !(has_impaired_home && choose(false).as_ref().is_ok_and(is_own));
        let mut choice = choose(avoids).or_else(|reason| if avoids { choose(false) } else { Err(reason) });
        for avoid in [&tight, &excluded].into_iter().filter(|_| !(avoid.is_empty() && tight.is_empty())) {
            choice = choice.or_else(|_| self.scheduler.choose(state, desired, Hints { only: None, avoid, home }));
        }
        choice.map_err(|reason| match external {
            Some((name, _)) if self.scheduler.choose(state, desired, Hints::default()).is_ok() => {
                format!("no host that has the external volume `{name}` can run the task")
            }
            Some(_) | None => reason,
        })
    }

    /// For a slot that has no data yet: the node of another task of its group, or else of one that shares a volume of its replica.
    fn node_of_group(&self, group: &[Member<'a>], slot: Slot) -> Option<(&'a ServiceKey, NodeId)> {
        let is_usable = |node: &NodeId| {
            let suits =
                |node: &Node| node.availability != Availability::Drain && matches_constraints(node, &self.service.spec);
            self.state.is_up(*node) && self.state.nodes.get(node).is_some_and(suits)
        };
        let of_group = group.iter().filter(|_| group.len() > 1).find_map(|(key, _)| {
            let others =
                self.state.tasks_of(key).filter(|task| task.is_active() && (*key != self.key || task.slot != slot));
            let planned = self.scheduler.planned_node(key, None);
            Some((*key, planned.into_iter().chain(others.map(|task| task.node)).find(is_usable)?))
        });
        of_group.or_else(|| {
            let companions = groups::companions(self.state, (self.key, self.service), slot);
            companions.into_iter().find_map(|((key, service), slot)| {
                let data = location::volumes_of(self.state, key, service, slot).into_iter().map(|anchor| anchor.node);
                let tasks = self.state.tasks_in(key, slot).filter(|task| task.is_active()).map(|task| task.node);
                Some((key, data.chain(self.scheduler.planned_node(key, Some(slot))).chain(tasks).find(is_usable)?))
            })
        })
    }

    /// For the first task of a group: the nodes that the constraints of its other services exclude, and all that cannot take it whole.
    fn unfit_nodes(&self, group: &[Member<'a>], slot: Slot) -> (Vec<NodeId>, Vec<NodeId>) {
        if group.len() == 1 {
            return Default::default();
        }
        let (state, mut requests) = (self.state, Vec::new());
        for (key, service) in group {
            let slots = rollout::desired_slots(state, key, service)
                .into_iter()
                .filter(|other| *key != self.key || *other >= slot);
            requests.extend(
                slots.map(|slot| {
                    TaskRequest::new(key, service, state.tasks_in(key, slot).find(|task| task.is_active()))
                }),
            );
        }
        requests.sort_by_key(|request| !request.service.placement.affinity.is_empty());
        let is_excluded = |node: &&Node| group.iter().any(|(_, service)| !matches_constraints(node, &service.spec));
        let mut excluded: Vec<NodeId> = state.nodes.values().filter(is_excluded).map(|node| node.id).collect();
        if excluded.len() == state.nodes.len() {
            excluded.clear();
        }
        let is_tight =
            |node: &NodeId| excluded.contains(node) || self.scheduler.problem_of_all(state, &requests, *node).is_some();
        let tight = state.nodes.keys().copied().filter(is_tight).collect();
        (excluded, tight)
    }

    /// With `instead_of`, the new task is held until that one has stopped.
    fn place(&mut self, slot: Slot, node: NodeId, instead_of: Option<&Task>) -> NewTask {
        let resources = self.scheduler.place(self.state, node, (self.key, self.service), instead_of);
        self.scheduler.note_slot((self.key, self.service), slot, node);
        NewTask {
            id: self.ids.task(),
            service: self.key.clone(),
            slot,
            node,
            version: self.service.version,
            held: instead_of.is_some(),
            surge: false,
            resumes: self.state.nodes.get(&node).is_some_and(|node| node.availability != Availability::Active),
            resources,
            awaited_ports: listeners::awaited_ports(self.state, (self.key, self.service), (slot, node), instead_of),
            copies: claims::choose(self.state, (self.key, self.service), slot, node),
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
        if let (Some(reason), Slot::Replica(_)) = (&self.no_fit_reason, slot)
            && location::bound(self.state, self.key, self.service, slot).is_none()
        {
            return Err(reason.clone());
        }
        match self.choose(slot, avoid, None) {
            Ok(node) => match writers::handover(self.state, (self.key, self.service), slot, node)
                .or_else(|| self.end_writers(slot, node))
            {
                Some(reason) => Err(reason),
                None => Ok(self.place(slot, node, None)),
            },
            Err(reason) => {
                let is_free = volumes::accesses(&self.service.task_spec, slot).next().is_none()
                    && location::bound(self.state, self.key, self.service, slot).is_none();
                self.no_fit_reason = (is_free && matches!(slot, Slot::Replica(_))).then(|| reason.clone());
                Err(reason)
            }
        }
    }

    fn possible_writers(&self, slot: Slot, node: NodeId) -> Vec<&'a Task> {
        first_writes::possible_writers(self.state, self.scheduler, (self.key, self.service), (slot, node))
    }

    /// Returns why the slot waits. A job that is stopped would run again.
    fn end_writers(&mut self, slot: Slot, node: NodeId) -> Option<String> {
        let (state, writers) = (self.state, self.possible_writers(slot, node));
        let is_working_job = |task: &Task| {
            task.status.restarts == 0 && state.services.get(&task.service).is_some_and(|one| one.spec.mode.is_job())
        };
        self.stops.extend(writers.iter().filter(|task| task.is_active() && !is_working_job(task)).map(|task| task.id));
        Some(format!(
            "waiting until {} has ended: it can still write to a relative mount",
            names::located(state, writers.first()?)
        ))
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
        // Until the old task has run, nothing shows whether it has anonymous volumes.
        let mut starts_first =
            old.status.phase >= Phase::Running && rollout::starts_first(self.state, self.service, old);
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
        if let Some(reason) = writers::stalled_handover(self.state, (self.key, self.service), old.slot, node) {
            return Err(reason);
        }
        if !rollout::prepares(self.state, node) || !self.possible_writers(old.slot, node).is_empty() {
            return Ok(Successor::AfterStop);
        }
        Ok(Successor::Start(self.place(old.slot, node, Some(old))))
    }

    /// Whether another eligible node has the images that a task cannot pull.
    pub(crate) fn has_image_elsewhere(&mut self, task: &Task) -> bool {
        if matches!(task.slot, Slot::Node(_))
            || location::bound(self.state, self.key, self.service, task.slot).is_some()
            || location::during_update(self.state, self.key, self.service, task.slot) == Some(task.node)
            || self.node_of_group(&self.group(), task.slot).is_some()
        {
            return false;
        }
        let lacks_it = |node: &NodeId| *node == task.node || !self.scheduler.has_image(*node, &task.spec);
        let avoid: Vec<NodeId> = self.state.nodes.keys().copied().filter(lacks_it).collect();
        let desired = TaskRequest::new(self.key, self.service, Some(task));
        self.scheduler.choose(self.state, desired, Hints { avoid: &avoid, ..Hints::default() }).is_ok()
    }
}
