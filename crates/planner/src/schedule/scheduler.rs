//! Pure. Chooses the node for each task of a plan.

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::capacity::{GenericResource, NamedResources};
use stack_model::{Node, NodeId, ServiceKey, Slot, Task, TaskSpec};

use super::load::{ClusterLoad, Load, Usage, shareable};
use super::ranking::{Inputs, Rank, Ranking};
use super::{TaskRequest, Unschedulable, attribute, free_units, rejection};
use crate::networks::subnets;
use crate::partners::sibling;
use crate::state::{Service, State};

/// The load of the nodes, including the tasks of the plan that is being built.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scheduler {
    pub(crate) load: ClusterLoad,
    /// Every choice visits every node. This is the definition that [`Ranking`] is tested against.
    is_exhaustive: bool,
    /// The tasks of this plan.
    placed: Vec<Placed>,
    /// The number of addresses that this plan allocates on each network.
    taken_addresses: BTreeMap<String, u32>,
    /// By full volume name, the node of the last task of this plan that uses the volume.
    shared_volumes: BTreeMap<String, NodeId>,
    /// The nodes of this plan's tasks that have mounts.
    planned: BTreeMap<ServiceKey, BTreeMap<Slot, NodeId>>,
    /// This plan begins a move of volumes. Its revision identifies that move, so it cannot begin another.
    pub(crate) has_move: bool,
    /// The ranking for the service and version that was placed last, with [`TaskRequest::avoids_impaired`].
    ranking: Option<(ServiceKey, u64, bool, Ranking)>,
}

#[derive(Debug, Clone)]
struct Placed {
    node: NodeId,
    service: ServiceKey,
    spec: Arc<TaskSpec>,
    named: NamedResources,
}

impl Placed {
    fn usage(&self) -> Usage<'_> {
        Usage { service: &self.service, spec: &self.spec, named: &self.named }
    }
}

/// What restricts or guides the choice of a node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Hints<'a> {
    /// No other node is considered.
    pub(crate) only: Option<NodeId>,
    /// These nodes are excluded.
    pub(crate) avoid: &'a [NodeId],
    /// The node with the task's volumes, which is preferred.
    pub(crate) home: Option<NodeId>,
}

impl Scheduler {
    pub(crate) fn exhaustive(state: &State) -> Self {
        Self { load: ClusterLoad::new(state), is_exhaustive: true, ..Self::default() }
    }

    /// Forgets the tasks of the plan. They count again once they are in the state.
    pub(crate) fn end_plan(&mut self) {
        for placed in std::mem::take(&mut self.placed) {
            self.load.remove(placed.node, placed.usage());
        }
        self.taken_addresses.clear();
        self.shared_volumes.clear();
        self.planned.clear();
        self.has_move = false;
        self.ranking = None;
    }

    /// A node where the task would share a volume with another task and see its writes.
    pub(crate) fn sharing_node(&self, task: &TaskSpec) -> Option<NodeId> {
        let existing = |name: &str| self.load.shared_volumes.get(name)?.values().next_back();
        task.with_sidecars()
            .flat_map(shareable)
            .find_map(|name| self.shared_volumes.get(name).or_else(|| existing(name)).copied())
    }

    /// The node of a slot's task in this plan. Without a slot, that of any task of the service.
    pub(crate) fn planned_node(&self, key: &ServiceKey, slot: Option<Slot>) -> Option<NodeId> {
        let nodes = self.planned.get(key)?;
        slot.map_or_else(|| nodes.values().next_back(), |slot| nodes.get(&slot)).copied()
    }

    /// Records the node of a task for those that share its storage.
    pub(crate) fn note_slot(&mut self, (key, service): (&ServiceKey, &Service), slot: Slot, node: NodeId) {
        if !service.task_spec.with_sidecars().all(|spec| spec.container.mounts.is_empty()) {
            self.planned.entry(key.clone()).or_default().insert(slot, node);
        }
    }

    /// Adds a task to a node that was chosen for it, and returns its named resources.
    pub(crate) fn place(
        &mut self,
        state: &State,
        node: NodeId,
        (key, service): (&ServiceKey, &Service),
        instead_of: Option<&Task>,
    ) -> NamedResources {
        let spec = Arc::clone(&service.task_spec);
        let named = self.choose_units(state, node, &spec, instead_of.filter(|task| task.node == node));
        for (name, sidecar) in &spec.sidecars {
            self.add(
                state,
                Placed { node, service: sibling(key, name), spec: Arc::clone(sidecar), named: BTreeMap::new() },
            );
        }
        self.add(state, Placed { node, service: key.clone(), spec, named: named.clone() });
        let request = TaskRequest::new(key, service, None);
        self.ranking.take_if(|(ranked, version, ..)| (&*ranked, *version) != (key, service.version));
        if let Some((.., avoids_impaired, ranking)) = &mut self.ranking {
            ranking
                .examine(inputs(state, &self.load, TaskRequest { avoids_impaired: *avoids_impaired, ..request }), node);
        }
        named
    }

    fn add(&mut self, state: &State, placed: Placed) {
        self.shared_volumes.extend(shareable(&placed.spec).map(|name| (name.to_owned(), placed.node)));
        for name in placed.spec.networks.keys() {
            let comes_anew = state.networks.get(name).is_some_and(|network| !network.hosts.contains_key(&placed.node));
            *self.taken_addresses.entry(name.clone()).or_default() += 1 + u32::from(comes_anew);
        }
        self.load.add(placed.node, placed.usage());
        self.placed.push(placed);
    }

    fn choose_units(&self, state: &State, node: NodeId, spec: &TaskSpec, leaving: Option<&Task>) -> NamedResources {
        let of_kind = |(kind, amount): (&String, &u64)| {
            let supply = state.nodes.get(&node)?.description.capacity.generic_resources.get(kind)?;
            let GenericResource::Named(names) = supply else { return None };
            let mut free: Vec<&String> = free_units(self.load.of(node)?, kind, names, leaving).collect();
            // A successor takes over the units of its predecessor, so that a rollout needs no spare ones.
            let inherited = leaving.and_then(|task| task.resources.get(kind));
            free.sort_by_key(|name| inherited.is_none_or(|inherited| !inherited.contains(*name)));
            Some((kind.clone(), free.into_iter().take(usize::try_from(*amount).ok()?).cloned().collect()))
        };
        spec.container.generic_resources.iter().filter_map(of_kind).collect()
    }

    /// Whether a node is known to have the image of a task.
    pub(crate) fn has_image(&self, node: NodeId, task: &TaskSpec) -> bool {
        let digest = task.container.image.digest.as_ref();
        digest.and_then(|digest| self.load.images.get(digest)).is_some_and(|nodes| nodes.contains_key(&node))
    }

    /// Explains which of the task's networks has no address available for it, if any.
    fn full_network(&self, state: &State, desired: TaskRequest<'_>) -> Option<String> {
        let count = u32::try_from(desired.task.with_sidecars().filter(|spec| !spec.networks.is_empty()).count())
            .unwrap_or(u32::MAX);
        desired.task.with_sidecars().flat_map(|spec| spec.networks.keys()).find_map(|name| {
            let Some(network) = state.networks.get(name) else {
                return Some(format!("network `{name}` no longer exists: deploy the stack again"));
            };
            if let Some(fixed) = network.fixed.get(desired.key) {
                let held = network.tasks.values().any(|number| number == fixed);
                return held.then(|| format!("network `{name}`: the previous task still holds the static address"));
            }
            let taken = self.taken_addresses.get(name.as_str()).copied().unwrap_or(0);
            // The host may not be attached yet, and needs an address, too.
            let missing = (taken + count).checked_sub(network.free())?;
            let has_own = network.quarantine.reserved_for(desired.key).nth(missing as usize).is_some();
            (!has_own && !subnets::can_grow(state, network))
                .then(|| format!("network `{name}` has no free address: {}", network.shortage()))
        })
    }

    /// Why a node cannot take another task of the service, phrased to follow the node's name in a message.
    pub(crate) fn problem(&self, state: &State, desired: TaskRequest<'_>, node: NodeId) -> Option<String> {
        rejection(state, state.nodes.get(&node)?, self.load.of(node)?, desired).map(|rejection| rejection.of(true))
    }

    /// Like [`Self::problem`], for tasks that are to run together. Those with an affinity come after their partners.
    pub(crate) fn problem_of_all(&self, state: &State, requests: &[TaskRequest<'_>], node: NodeId) -> Option<String> {
        let (found, mut load) = (state.nodes.get(&node)?, self.load.of(node)?.clone());
        for request in requests {
            if let Some(rejection) = rejection(state, found, &load, *request) {
                return Some(format!("{} for `{}`", rejection.of(true), request.key));
            }
            if request.instead_of.is_none_or(|task| task.node != node) {
                let named = NamedResources::new();
                load.add(Usage { service: request.key, spec: request.task, named: &named });
                for (name, spec) in &request.task.sidecars {
                    load.add(Usage { service: &sibling(request.key, name), spec, named: &named });
                }
            }
        }
        None
    }

    /// The best node for another task of the service. Ranking criteria, in order: has the task's data, fewest of the
    /// service's tasks in its spread groups, fewest of the service's tasks, has the image, fewest tasks overall.
    ///
    /// # Errors
    /// Explains, with counts, why no node fits.
    pub(crate) fn choose(
        &mut self,
        state: &State,
        desired: TaskRequest<'_>,
        hints: Hints<'_>,
    ) -> Result<NodeId, String> {
        if let Some(reason) = self.full_network(state, desired) {
            return Err(reason);
        }
        // The scan also collects the reasons if no node fits.
        self.search(state, desired, hints).map_or_else(|| self.scan(state, desired, hints), Ok)
    }

    /// The result of [`Self::scan`] in the usual cases.
    fn search(&mut self, state: &State, desired: TaskRequest<'_>, hints: Hints<'_>) -> Option<NodeId> {
        if self.is_exhaustive || !hints.avoid.is_empty() {
            return None;
        }
        let preferred = hints.only.or(hints.home).filter(|node| self.rank(state, desired, *node).is_some());
        // A task that leaves changes the size of its spread groups.
        let changes_groups = desired.instead_of.is_some() && !desired.service.placement.spread.is_empty();
        if preferred.is_some() || hints.only.is_some() || changes_groups {
            return preferred;
        }
        let in_place = desired.instead_of.and_then(|task| self.rank(state, desired, task.node));
        let inputs = inputs(state, &self.load, TaskRequest { instead_of: None, ..desired });
        self.ranking.take_if(|(key, version, avoids, _)| {
            (&*key, *version, *avoids) != (desired.key, desired.version, desired.avoids_impaired)
        });
        let (.., ranking) = self.ranking.get_or_insert_with(|| {
            (desired.key.clone(), desired.version, desired.avoids_impaired, Ranking::new(inputs))
        });
        ranking.best(inputs).map(|(_, rank)| rank).into_iter().chain(in_place).min().map(|rank| rank.node)
    }

    /// `None` if the node cannot take the task.
    fn rank(&self, state: &State, desired: TaskRequest<'_>, node: NodeId) -> Option<Rank> {
        let load = self.load.of(node)?;
        rejection(state, state.nodes.get(&node)?, load, desired).is_none().then(|| Rank {
            of_service: load.of_service(desired.key, desired.instead_of.filter(|task| task.node == node)),
            lacks_image: !self.has_image(node, desired.task),
            tasks: load.tasks(),
            node,
        })
    }

    fn scan(&self, state: &State, desired: TaskRequest<'_>, hints: Hints<'_>) -> Result<NodeId, String> {
        let Hints { only, avoid, home } = hints;
        let idle = Load::default();
        let load = |node: &Node| self.load.of(node.id).unwrap_or(&idle);
        let of_service =
            |node: &Node| load(node).of_service(desired.key, desired.instead_of.filter(|task| task.node == node.id));
        // The number of the service's tasks in each group of each spread preference.
        let groups: Vec<(&String, BTreeMap<Option<String>, u32>)> = desired
            .service
            .placement
            .spread
            .iter()
            .filter(|_| only.is_none())
            .map(|name| {
                let mut groups = BTreeMap::new();
                for node in state.nodes.values() {
                    *groups.entry(attribute(node, name)).or_default() += of_service(node);
                }
                (name, groups)
            })
            .collect();
        let nodes: Vec<&Node> = match only {
            Some(only) => state.nodes.get(&only).into_iter().collect(),
            None => state.nodes.values().collect(),
        };
        let mut rejections: BTreeMap<Unschedulable, usize> = BTreeMap::new();
        let mut best: Option<(Vec<u32>, NodeId)> = None;
        for node in &nodes {
            let rejected = rejection(state, node, load(node), desired)
                .or_else(|| avoid.contains(&node.id).then_some(Unschedulable::RejectedIt));
            if let Some(rejected) = rejected {
                *rejections.entry(rejected).or_default() += 1;
                continue;
            }
            let mut rank = vec![u32::from(home.is_some_and(|home| home != node.id))];
            rank.extend(groups.iter().map(|(name, groups)| groups.get(&attribute(node, name)).copied().unwrap_or(0)));
            let lacks_image = u32::from(!self.has_image(node.id, desired.task));
            // If a node failed to run the task, the image may be the cause, so prefer nodes that have the image.
            rank.push(if avoid.is_empty() { 0 } else { lacks_image });
            rank.push(of_service(node));
            rank.push(lacks_image);
            rank.push(load(node).tasks());
            if best.as_ref().is_none_or(|(best_rank, best_id)| (&rank, node.id) < (best_rank, *best_id)) {
                best = Some((rank, node.id));
            }
        }
        best.map(|(_, node)| node).ok_or_else(|| {
            if nodes.is_empty() {
                return "the cluster has no nodes".to_owned();
            }
            let reasons: Vec<String> =
                rejections.iter().map(|(rejection, count)| rejection.text(*count, nodes.len())).collect();
            format!("no node fits: {}", reasons.join(", "))
        })
    }
}

fn inputs<'a>(state: &'a State, load: &'a ClusterLoad, request: TaskRequest<'a>) -> Inputs<'a> {
    Inputs { state, load, request, image: request.task.container.image.digest.as_ref() }
}
