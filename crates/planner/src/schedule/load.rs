//! Pure. The resources that tasks use on a node, and on all nodes.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::capacity::NamedResources;
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{Protocol, PublishMode, PublishedPort};
use stack_model::{Digest, NodeId, Phase, ServiceKey, Task, TaskId, TaskSpec};

use super::overlap;
use crate::state::State;

/// What one task takes from its node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage<'a> {
    pub(crate) service: &'a ServiceKey,
    pub(crate) spec: &'a TaskSpec,
    pub(crate) named: &'a NamedResources,
}

impl<'a> From<&'a Task> for Usage<'a> {
    fn from(task: &'a Task) -> Self {
        Self { service: &task.service, spec: &task.spec, named: &task.resources }
    }
}

/// The resources that a node's tasks use. Sums are wider than their terms, so that removing a task undoes adding it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Load {
    pub(super) cpu_millis: u128,
    pub(super) memory_bytes: u128,
    tasks: u32,
    of_service: BTreeMap<ServiceKey, u32>,
    /// The holders of each published port. Tasks of one service that share a port count as one holder.
    ports: BTreeMap<(Option<u16>, Protocol), Vec<Holder>>,
    /// The reserved amount of each generic resource.
    generic_resources: BTreeMap<String, u128>,
    /// The number of tasks with each named unit, by kind and name. A held task has the units of its predecessor.
    named_resources: BTreeMap<(String, String), u32>,
}

/// The owner of a published port.
#[derive(Debug, Clone)]
struct Holder {
    service: ServiceKey,
    port: PublishedPort,
    /// The tasks are on overlay networks, where the agent chooses among all that have the port.
    has_networks: bool,
    tasks: u32,
}

impl Holder {
    fn is(&self, service: &ServiceKey, spec: &TaskSpec, port: &PublishedPort) -> bool {
        self.service == *service
            && self.has_networks != spec.networks.is_empty()
            && self.port.mode == port.mode
            && self.port.host_ip == port.host_ip
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

fn units(named: &NamedResources) -> impl Iterator<Item = (String, String)> {
    named.iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind.clone(), name.clone())))
}

impl Load {
    pub(crate) fn add(&mut self, Usage { service, spec, named }: Usage<'_>) {
        self.tasks += 1;
        self.cpu_millis += u128::from(spec.resources.cpu_reservation_millis);
        self.memory_bytes += u128::from(spec.resources.memory_reservation_bytes);
        *self.of_service.entry(service.clone()).or_default() += 1;
        for port in &spec.ports {
            let holders = self.ports.entry((port.published, port.protocol)).or_default();
            match holders.iter_mut().find(|holder| holder.is(service, spec, port)) {
                Some(holder) => holder.tasks += 1,
                None => holders.push(Holder {
                    service: service.clone(),
                    port: port.clone(),
                    has_networks: !spec.networks.is_empty(),
                    tasks: 1,
                }),
            }
        }
        for (kind, amount) in &spec.container.generic_resources {
            *self.generic_resources.entry(kind.clone()).or_default() += u128::from(*amount);
        }
        units(named).for_each(|unit| *self.named_resources.entry(unit).or_default() += 1);
    }

    fn remove(&mut self, Usage { service, spec, named }: Usage<'_>) {
        self.tasks = self.tasks.saturating_sub(1);
        self.cpu_millis = self.cpu_millis.saturating_sub(spec.resources.cpu_reservation_millis.into());
        self.memory_bytes = self.memory_bytes.saturating_sub(spec.resources.memory_reservation_bytes.into());
        decrement(&mut self.of_service, service);
        for port in &spec.ports {
            let Some(holders) = self.ports.get_mut(&(port.published, port.protocol)) else { continue };
            holders.iter_mut().filter(|holder| holder.is(service, spec, port)).for_each(|holder| holder.tasks -= 1);
            holders.retain(|holder| holder.tasks > 0);
        }
        for (kind, amount) in &spec.container.generic_resources {
            if let Some(reserved) = self.generic_resources.get_mut(kind) {
                *reserved = reserved.saturating_sub((*amount).into());
            }
        }
        units(named).for_each(|unit| decrement(&mut self.named_resources, &unit));
    }

    pub(crate) const fn tasks(&self) -> u32 {
        self.tasks
    }

    /// The number of the service's tasks on the node, excluding `leaving`.
    pub(crate) fn of_service(&self, service: &ServiceKey, leaving: Option<&Task>) -> u32 {
        self.of_service.get(service).copied().unwrap_or(0).saturating_sub(u32::from(leaving.is_some()))
    }

    /// The reserved amount of a generic resource, excluding `leaving`.
    pub(super) fn reserved(&self, kind: &str, leaving: Option<&Task>) -> u128 {
        let released = leaving.and_then(|task| task.spec.container.generic_resources.get(kind)).copied().unwrap_or(0);
        self.generic_resources.get(kind).copied().unwrap_or(0).saturating_sub(released.into())
    }

    /// Whether a task other than `leaving` has a named unit.
    pub(crate) fn is_assigned(&self, kind: &str, name: &str, leaving: Option<&Task>) -> bool {
        let is_released = leaving.and_then(|task| task.resources.get(kind)).is_some_and(|names| names.contains(name));
        self.named_resources.get(&(kind.to_owned(), name.to_owned())).is_some_and(|tasks| *tasks > is_released.into())
    }

    /// Whether a port that a task of the service would publish is taken. Tasks of one service share its ingress ports,
    /// as do those of a stack, in which a port can only be passing from one service to another. With `may_mix_modes`, so do
    /// the tasks between which a port changes its mode. `leaving` releases its ports before the new task starts.
    pub(crate) fn has_port(
        &self,
        state: &State,
        service: &ServiceKey,
        port: &PublishedPort,
        may_mix_modes: bool,
        leaving: Option<&Task>,
    ) -> bool {
        let holders = self.ports.get(&(port.published, port.protocol));
        holders.into_iter().flatten().filter(|holder| overlap(holder.port.host_ip, port.host_ip)).any(|holder| {
            let is_own = holder.service == *service;
            let is_sibling = || holder.service.stack == service.stack && state.controllers_support(PROTOCOL_0_4);
            let modes_agree = if holder.port.mode == port.mode {
                port.mode == PublishMode::Ingress
            } else {
                may_mix_modes && holder.has_networks && holder.port.host_ip == port.host_ip
            };
            let is_shared = (is_own || is_sibling()) && modes_agree;
            let is_given_away = is_own
                && holder.tasks == 1
                && leaving.is_some_and(|leaving| {
                    let same = |old: &PublishedPort| {
                        (old.published, old.protocol, old.mode) == (port.published, port.protocol, holder.port.mode)
                    };
                    leaving.spec.ports.iter().any(same)
                });
            !is_shared && !is_given_away
        })
    }
}

/// Indexes over the tasks that have not ended. Each update takes logarithmic time.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterLoad {
    loads: BTreeMap<NodeId, Load>,
    /// The keys of `loads`, ordered by their number of tasks.
    pub(super) by_tasks: BTreeSet<(u32, NodeId)>,
    /// By image digest, the nodes that already run the image and need no pull, with their number of such tasks.
    pub(super) images: BTreeMap<Digest, BTreeMap<NodeId, u32>>,
    /// By full volume name, the tasks that use the volume.
    pub(super) shared_volumes: BTreeMap<String, BTreeMap<TaskId, NodeId>>,
}

/// The full names of a task's volumes whose writes are visible to other services' tasks on the same node.
pub(super) fn shareable(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let shareable = spec.volumes.iter().filter(|(key, volume)| {
        let is_written = spec.container.relative_mounts.get(*key).is_none_or(|mount| mount.writable);
        is_written && volume.is_local() && !volume.per_replica
    });
    shareable.filter_map(|(_, volume)| volume.name.as_deref())
}

/// The image that a task's node is known to have.
fn pulled_image(task: &Task) -> Option<&Digest> {
    task.spec.container.image.digest.as_ref().filter(|_| task.status.phase >= Phase::Starting)
}

impl ClusterLoad {
    pub(super) fn new(state: &State) -> Self {
        let mut load = Self::default();
        state.nodes.keys().for_each(|node| load.add_node(*node));
        state.tasks.values().for_each(|task| load.add_task(task));
        load
    }

    pub(super) fn of(&self, node: NodeId) -> Option<&Load> {
        self.loads.get(&node)
    }

    pub(crate) fn add_node(&mut self, node: NodeId) {
        self.change(node, |_| ());
    }

    pub(crate) fn remove_node(&mut self, node: NodeId) {
        if self.by_tasks.remove(&(0, node)) {
            self.loads.remove(&node);
        }
    }

    pub(crate) fn add_task(&mut self, task: &Task) {
        if !task.holds_its_node() {
            return;
        }
        self.add(task.node, task.into());
        if let Some(digest) = pulled_image(task) {
            *self.images.entry(digest.clone()).or_default().entry(task.node).or_default() += 1;
        }
        for name in shareable(&task.spec) {
            self.shared_volumes.entry(name.to_owned()).or_default().insert(task.id, task.node);
        }
    }

    pub(crate) fn remove_task(&mut self, task: &Task) {
        if !task.holds_its_node() {
            return;
        }
        self.remove(task.node, task.into());
        if let Some(digest) = pulled_image(task)
            && let Some(nodes) = self.images.get_mut(digest)
        {
            decrement(nodes, &task.node);
            if nodes.is_empty() {
                self.images.remove(digest);
            }
        }
        for name in shareable(&task.spec) {
            let Some(tasks) = self.shared_volumes.get_mut(name) else { continue };
            tasks.remove(&task.id);
            if tasks.is_empty() {
                self.shared_volumes.remove(name);
            }
        }
    }

    pub(super) fn add(&mut self, node: NodeId, usage: Usage<'_>) {
        self.change(node, |load| load.add(usage));
    }

    pub(super) fn remove(&mut self, node: NodeId, usage: Usage<'_>) {
        self.change(node, |load| load.remove(usage));
    }

    fn change(&mut self, node: NodeId, change: impl FnOnce(&mut Load)) {
        let load = self.loads.entry(node).or_default();
        self.by_tasks.remove(&(load.tasks, node));
        change(load);
        self.by_tasks.insert((load.tasks, node));
    }
}
