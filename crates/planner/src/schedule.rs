//! Pure. Filters and ranks nodes for a task. Every filter gives a reason when it rejects a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use stack_model::spec::{Constraint, PublishMode, PublishedPort, Resources, ServiceSpec, UpdateOrder, UpdatePolicy};
use stack_model::{Availability, Digest, Node, NodeId, Phase, Readiness, ServiceKey, Task, TaskSpec};

use crate::encryption;
use crate::load::Load;
use crate::state::State;
use crate::volumes;

/// Why one node cannot take a task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Unschedulable {
    Down,
    Pending,
    Drained,
    Paused,
    Constraint(String),
    Platform(String),
    Cpu(u64),
    Memory(u64),
    Port(String),
    Replicas(u32),
    Encryption(String),
    RejectedIt,
}

impl Unschedulable {
    fn text(&self, count: usize, total: usize) -> String {
        let nodes = if total == 1 { "node" } else { "nodes" };
        format!("{count} of {total} {nodes} {}", self.of(count == 1))
    }

    /// The reason in singular or plural form, without the count.
    fn of(&self, one: bool) -> String {
        let verb = |singular: &str, plural: &str| if one { singular.to_owned() } else { plural.to_owned() };
        match self {
            Self::Down => format!("{} down", verb("is", "are")),
            Self::Pending => format!("{} not reported since the cluster was restored", verb("has", "have")),
            Self::Drained => format!("{} drained", verb("is", "are")),
            Self::Paused => format!("{} paused", verb("is", "are")),
            Self::Constraint(constraint) => format!("{} not match `{constraint}`", verb("does", "do")),
            Self::Platform(platform) => format!("{} the unsupported platform {platform}", verb("has", "have")),
            Self::Cpu(millis) => format!("{} {} free CPUs", verb("lacks", "lack"), Cpus(*millis)),
            Self::Memory(bytes) => format!("{} {} of free memory", verb("lacks", "lack"), Bytes(*bytes)),
            Self::Port(port) => format!("{} port {port} in use", verb("has", "have")),
            Self::Replicas(limit) => format!("already {} {limit} of its tasks", verb("runs", "run")),
            Self::Encryption(reason) => {
                format!("cannot join its encrypted networks ({reason})")
            }
            Self::RejectedIt => format!("could not run it and {} tried again later", verb("is", "are")),
        }
    }
}

struct Cpus(u64);

impl fmt::Display for Cpus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, rest) = (self.0 / 1000, self.0 % 1000);
        if rest == 0 {
            write!(formatter, "{whole}")
        } else {
            formatter.write_str(format!("{whole}.{rest:03}").trim_end_matches('0'))
        }
    }
}

struct Bytes(u64);

impl fmt::Display for Bytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, name) = match self.0 {
            0..1024 => return write!(formatter, "{} B", self.0),
            1024..0x10_0000 => (1024, "KiB"),
            0x10_0000..0x4000_0000 => (0x10_0000, "MiB"),
            _ => (0x4000_0000, "GiB"),
        };
        write!(formatter, "{}.{} {name}", self.0 / unit, self.0 % unit * 10 / unit)
    }
}

/// Whether two services' ports conflict regardless of where their tasks run.
pub(crate) fn exclude(one: &PublishedPort, other: &PublishedPort) -> bool {
    let on_single_hosts = one.mode == PublishMode::Host && other.mode == PublishMode::Host;
    one.published == other.published
        && one.protocol == other.protocol
        && overlap(one.host_ip, other.host_ip)
        && !on_single_hosts
}

/// Whether two bind addresses overlap. `None` means all addresses.
pub(crate) fn overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one == other || one.is_unspecified() || other.is_unspecified(),
        _ => true,
    }
}

/// Whether a new task can start before the slot's old task stops. Two tasks cannot own the same host port.
pub(crate) fn may_start_first(service: &ServiceSpec) -> bool {
    !service.ports.iter().any(|port| port.mode == PublishMode::Host)
}

/// Whether the service's update or rollback starts a new task before the slot's old task stops.
pub(crate) fn can_start_first(service: &ServiceSpec) -> bool {
    let first = |policy: &UpdatePolicy| policy.order == UpdateOrder::StartFirst;
    may_start_first(service) && (first(&service.update) || service.rollback.as_ref().is_some_and(first))
}

/// Whether the task blocks its slot because it may still be running on a reachable node.
pub(crate) fn occupies_slot(state: &State, task: &Task) -> bool {
    if task.status.phase.is_terminal() {
        return false;
    }
    let reachable = state.nodes.get(&task.node).is_some_and(|node| node.readiness == Readiness::Ready);
    task.is_active() || reachable
}

/// Whether the node satisfies all the service's constraints, and has one of its platforms.
#[must_use]
pub fn matches_constraints(node: &Node, service: &ServiceSpec) -> bool {
    service.placement.constraints.iter().all(|constraint| matches(node, constraint)) && has_platform(node, service)
}

fn has_platform(node: &Node, service: &ServiceSpec) -> bool {
    let platforms = &service.placement.platforms;
    platforms.is_empty() || platforms.iter().any(|platform| platform.matches(&node.description))
}

fn matches(node: &Node, constraint: &Constraint) -> bool {
    let has = |value: &str| value.eq_ignore_ascii_case(&constraint.value);
    let present = match attribute(node, &constraint.attribute) {
        Some(value) if constraint.attribute == "node.role" => {
            has(&value) || (value == "controller" && constraint.value.eq_ignore_ascii_case("manager"))
        }
        Some(value) if constraint.attribute == "node.ip" => {
            // The value is an address or a subnet that contains it.
            let network = constraint.value.parse::<ipnet::IpNet>();
            has(&value) || network.is_ok_and(|network| network.contains(&node.address.ip()))
        }
        Some(value) => has(&value),
        None => false,
    };
    present == constraint.equal
}

/// Looks up a node attribute by the name used in constraints and spread preferences.
fn attribute(node: &Node, attribute: &str) -> Option<String> {
    if let Some(label) = attribute.strip_prefix("node.labels.") {
        return node.labels.get(label).cloned();
    }
    if let Some(label) = attribute.strip_prefix("engine.labels.") {
        return node.description.engine_labels.get(label).cloned();
    }
    match attribute {
        "node.id" => Some(node.id.to_string()),
        "node.hostname" => Some(node.name.clone()),
        "node.ip" => Some(node.address.ip().to_string()),
        "node.role" => Some(node.role.as_str().to_owned()),
        "node.platform.os" => Some(node.description.operating_system.clone()),
        "node.platform.arch" => Some(node.description.architecture.clone()),
        _ => None,
    }
}

/// A task to be scheduled.
#[derive(Clone, Copy)]
pub(crate) struct TaskRequest<'a> {
    pub(crate) key: &'a ServiceKey,
    pub(crate) service: &'a ServiceSpec,
    pub(crate) task: &'a TaskSpec,
    /// The task being replaced, which is stopped before the new one starts.
    pub(crate) instead_of: Option<&'a Task>,
}

/// The first reason why `node`, with `load` on it, cannot take a task, or `None` if it can.
pub(crate) fn rejection(state: &State, node: &Node, load: &Load, desired: TaskRequest<'_>) -> Option<Unschedulable> {
    let TaskRequest { service, task, .. } = desired;
    if node.readiness == Readiness::Down {
        return Some(Unschedulable::Down);
    }
    if state.is_pending(node.id) {
        return Some(Unschedulable::Pending);
    }
    match node.availability {
        Availability::Active => {}
        Availability::Pause => return Some(Unschedulable::Paused),
        Availability::Drain => return Some(Unschedulable::Drained),
    }
    if let Some(constraint) = service.placement.constraints.iter().find(|constraint| !matches(node, constraint)) {
        let operator = if constraint.equal { "==" } else { "!=" };
        return Some(Unschedulable::Constraint(format!("{} {operator} {}", constraint.attribute, constraint.value)));
    }
    if !has_platform(node, service) {
        let host = &node.description;
        return Some(Unschedulable::Platform(format!("{}/{}", host.operating_system, host.architecture)));
    }
    let leaving = desired.instead_of.filter(|leaving| leaving.node == node.id);
    let left = leaving.map_or_else(Resources::default, |leaving| leaving.spec.resources);
    let resources = &task.resources;
    let cpu_millis = load.cpu_millis.saturating_sub(left.cpu_reservation_millis);
    if cpu_millis.saturating_add(resources.cpu_reservation_millis) > node.description.cpu_millis
        && resources.cpu_reservation_millis > 0
    {
        return Some(Unschedulable::Cpu(resources.cpu_reservation_millis));
    }
    let memory_bytes = load.memory_bytes.saturating_sub(left.memory_reservation_bytes);
    if memory_bytes.saturating_add(resources.memory_reservation_bytes) > node.description.memory_bytes
        && resources.memory_reservation_bytes > 0
    {
        return Some(Unschedulable::Memory(resources.memory_reservation_bytes));
    }
    if let Some(port) = task.ports.iter().find(|port| load.has_port(desired.key, port, leaving)) {
        let number = port.published.unwrap_or(0);
        return Some(Unschedulable::Port(format!("{number}/{}", port.protocol.as_str())));
    }
    if let Some(limit) = service.placement.max_replicas_per_node
        && load.of_service(desired.key, leaving) >= limit
    {
        return Some(Unschedulable::Replicas(limit));
    }
    let mut networks = task.networks.keys().filter_map(|name| state.networks.get(name));
    if networks.any(encryption::is_encrypted) {
        return encryption::unable(node).map(Unschedulable::Encryption);
    }
    None
}

/// The scheduler's view of the nodes and their load, updated while a plan is built.
pub(crate) struct Scheduler<'a> {
    state: &'a State,
    loads: BTreeMap<NodeId, Load>,
    /// The number of addresses that this plan allocates on each network.
    taken_addresses: BTreeMap<&'a str, u32>,
    /// By image digest, the nodes that already run the image and need no pull.
    images: BTreeMap<&'a Digest, BTreeSet<NodeId>>,
    /// By full volume name, a node with a task that uses the volume.
    shared_volumes: BTreeMap<&'a str, NodeId>,
}

impl<'a> Scheduler<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut loads: BTreeMap<NodeId, Load> = state.nodes.keys().map(|id| (*id, Load::default())).collect();
        let mut images: BTreeMap<&Digest, BTreeSet<NodeId>> = BTreeMap::new();
        let mut shared_volumes = BTreeMap::new();
        for task in state.tasks.values().filter(|task| task.holds_its_node()) {
            shared_volumes.extend(volumes::shareable(&task.spec).map(|name| (name, task.node)));
            loads.entry(task.node).or_default().add(&task.service, &task.spec);
            if task.status.phase >= Phase::Starting
                && let Some(digest) = &task.spec.container.image.digest
            {
                images.entry(digest).or_default().insert(task.node);
            }
        }
        Self { state, loads, taken_addresses: BTreeMap::new(), images, shared_volumes }
    }

    /// A node where the task would share a volume with another task and see its writes.
    pub(crate) fn sharing_node(&self, task: &TaskSpec) -> Option<NodeId> {
        volumes::shareable(task).find_map(|name| self.shared_volumes.get(name).copied())
    }

    pub(crate) fn place(&mut self, node: NodeId, service: &ServiceKey, spec: &'a TaskSpec) {
        self.loads.entry(node).or_default().add(service, spec);
        self.shared_volumes.extend(volumes::shareable(spec).map(|name| (name, node)));
        for name in spec.networks.keys() {
            let comes_anew = self.state.networks.get(name).is_some_and(|network| !network.hosts.contains_key(&node));
            *self.taken_addresses.entry(name).or_default() += 1 + u32::from(comes_anew);
        }
    }

    /// Whether a node is known to have the image of a task.
    pub(crate) fn has_image(&self, node: NodeId, task: &TaskSpec) -> bool {
        let digest = task.container.image.digest.as_ref();
        digest.and_then(|digest| self.images.get(digest)).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Explains which of the task's networks has no address available for it, if any.
    fn full_network(&self, desired: TaskRequest<'_>) -> Option<String> {
        desired.task.networks.keys().find_map(|name| {
            let Some(network) = self.state.networks.get(name) else {
                return Some(format!("network `{name}` no longer exists: deploy the stack again"));
            };
            if let Some(fixed) = network.fixed.get(desired.key) {
                let held = network.tasks.values().any(|number| number == fixed);
                return held.then(|| format!("network `{name}`: the previous task still holds the static address"));
            }
            let taken = self.taken_addresses.get(name.as_str()).copied().unwrap_or(0);
            // Two addresses are needed: one for the task, and one for its host, which may not be attached yet.
            (network.free() < taken + 2)
                .then(|| format!("network `{name}` has no free address: all {} are in use", network.capacity()))
        })
    }

    /// Why a node cannot take another task of the service, phrased to follow the node's name in a message.
    pub(crate) fn problem(&self, desired: TaskRequest<'_>, node: NodeId) -> Option<String> {
        let idle = Load::default();
        let found = self.state.nodes.get(&node)?;
        let load = self.loads.get(&node).unwrap_or(&idle);
        rejection(self.state, found, load, desired).map(|rejection| rejection.of(true))
    }

    /// The best node for another task of the service. Ranking criteria, in order: has the task's data, fewest of the
    /// service's tasks in its spread groups, fewest of the service's tasks, has the image, fewest tasks overall. `only`
    /// restricts the choice to one node, `avoid` excludes nodes, and `home` is the node with the task's volumes.
    ///
    /// # Errors
    /// Explains, with counts, why no node fits.
    pub(crate) fn choose(
        &self,
        desired: TaskRequest<'_>,
        only: Option<NodeId>,
        avoid: &[NodeId],
        home: Option<NodeId>,
    ) -> Result<NodeId, String> {
        if let Some(reason) = self.full_network(desired) {
            return Err(reason);
        }
        let idle = Load::default();
        let load = |node: &Node| self.loads.get(&node.id).unwrap_or(&idle);
        let of_service =
            |node: &Node| load(node).of_service(desired.key, desired.instead_of.filter(|task| task.node == node.id));
        // The number of the service's tasks in each group of each spread preference.
        let groups: Vec<(&String, BTreeMap<Option<String>, u32>)> = desired
            .service
            .placement
            .spread
            .iter()
            .map(|name| {
                let mut groups = BTreeMap::new();
                for node in self.state.nodes.values() {
                    *groups.entry(attribute(node, name)).or_default() += of_service(node);
                }
                (name, groups)
            })
            .collect();
        let mut rejections: BTreeMap<Unschedulable, usize> = BTreeMap::new();
        let mut count = 0;
        let mut best: Option<(Vec<u32>, NodeId)> = None;
        for node in self.state.nodes.values().filter(|node| only.is_none_or(|only| node.id == only)) {
            count += 1;
            let rejected = rejection(self.state, node, load(node), desired)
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
            if count == 0 {
                return "the cluster has no nodes".to_owned();
            }
            let reasons: Vec<String> =
                rejections.iter().map(|(rejection, nodes)| rejection.text(*nodes, count)).collect();
            format!("no node fits: {}", reasons.join(", "))
        })
    }
}
