//! Pure. Filters and ranks nodes for a task. Every filter gives a reason when it rejects a node.

pub(crate) mod affinity;
pub(crate) mod balance;
mod load;
mod ranking;
mod scheduler;

use std::collections::BTreeSet;
use std::fmt;

use stack_model::capacity::GenericResource;
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::{Constraint, ServiceSpec};
use stack_model::{Availability, Node, Readiness, ServiceKey, ServiceName, Slot, Task, TaskSpec};

pub(crate) use self::load::Load;
pub(crate) use self::scheduler::{Hints, Scheduler};
use crate::networks::ports::overlap;
use crate::networks::{encryption, subnets};
use crate::partners::sibling;
use crate::state::{Service, State};

/// Why one node cannot take a task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Unschedulable {
    Down,
    Pending,
    Drained,
    Paused,
    Full,
    Constraint(String),
    Platform(String),
    Cpu(u64),
    Memory(u64),
    Port(String),
    Replicas(u32),
    MaxTasks,
    GenericResource(String, u64),
    Affinity(ServiceName),
    AntiAffinity(ServiceName),
    Encryption(String),
    BehindNat,
    Outdated(&'static str),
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
            Self::Full => format!("{} a full disk", verb("has", "have")),
            Self::Constraint(constraint) => format!("{} not match `{constraint}`", verb("does", "do")),
            Self::Platform(platform) => format!("{} the unsupported platform {platform}", verb("has", "have")),
            Self::Cpu(millis) => format!("{} {} free CPUs", verb("lacks", "lack"), Cpus(*millis)),
            Self::Memory(bytes) => format!("{} {} of free memory", verb("lacks", "lack"), Bytes(*bytes)),
            Self::Port(port) => format!("{} port {port} in use", verb("has", "have")),
            Self::Replicas(limit) => format!("already {} {limit} of its tasks", verb("runs", "run")),
            Self::MaxTasks => format!("{} `max_tasks`", verb("has reached its", "have reached their")),
            Self::GenericResource(kind, amount) => format!("{} {amount} free `{kind}`", verb("lacks", "lack")),
            Self::Affinity(service) => format!("{} no task of `{service}`", verb("runs", "run")),
            Self::AntiAffinity(service) => format!("{} a task of `{service}`", verb("runs", "run")),
            Self::Encryption(reason) => {
                format!("cannot join its encrypted networks ({reason})")
            }
            Self::BehindNat => format!("{} behind NAT, which only encrypted networks pass", verb("is", "are")),
            Self::Outdated(feature) => format!("{} a release without {feature}", verb("runs", "run")),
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
    pub(crate) version: u64,
    /// The task being replaced, which is stopped before the new one starts.
    pub(crate) instead_of: Option<&'a Task>,
    /// See [`crate::command::NewTask::resumes`].
    pub(crate) resumes: bool,
    /// The slot can run nowhere else, and has no working task to lose.
    pub(crate) tolerates_full_disk: bool,
    /// Leaves out the [impaired](crate::alerts::Observations::impaired) nodes.
    pub(crate) avoids_impaired: bool,
}

impl<'a> TaskRequest<'a> {
    pub(crate) fn new(key: &'a ServiceKey, service: &'a Service, instead_of: Option<&'a Task>) -> Self {
        Self {
            key,
            service: &service.spec,
            task: &service.task_spec,
            version: service.version,
            instead_of,
            resumes: false,
            tolerates_full_disk: false,
            avoids_impaired: false,
        }
    }
}

/// Whether some node could take a task of the service if other tasks made room for it, or joined it.
pub(crate) fn fits_an_empty_node(state: &State, key: &ServiceKey, service: &Service) -> bool {
    // The old tasks may be what fills a disk.
    let (empty, request) =
        (Load::default(), TaskRequest { tolerates_full_disk: true, ..TaskRequest::new(key, service, None) });
    state
        .nodes
        .values()
        .any(|node| matches!(rejection(state, node, &empty, request), None | Some(Unschedulable::Affinity(_))))
}

/// The first reason why `node`, with `load` on it, cannot take a task, or `None` if it can.
pub(crate) fn rejection(state: &State, node: &Node, load: &Load, desired: TaskRequest<'_>) -> Option<Unschedulable> {
    let TaskRequest { service, task, .. } = desired;
    if node.readiness == Readiness::Down {
        return Some(Unschedulable::Down);
    }
    if desired.avoids_impaired && state.alerts.observations.is_impaired(node.id) {
        return Some(Unschedulable::RejectedIt);
    }
    if state.is_pending(node.id) {
        return Some(Unschedulable::Pending);
    }
    match node.availability {
        Availability::Active => {}
        Availability::Pause | Availability::Drain if desired.resumes => {}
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
    if !desired.tolerates_full_disk && is_full(state, node.id) {
        return Some(Unschedulable::Full);
    }
    let leaving = desired.instead_of.filter(|leaving| leaving.node == node.id);
    if !task.sidecars.is_empty() && node.description.protocol < PROTOCOL_0_3 {
        return Some(Unschedulable::Outdated("sidecars"));
    }
    let (left_cpu, left_memory) = leaving.map_or((0, 0), |leaving| reservations(&leaving.spec));
    let (cpu, memory) = reservations(task);
    if cpu > 0 && load.cpu_millis.saturating_sub(left_cpu.into()) + u128::from(cpu) > node.description.cpu_millis.into()
    {
        return Some(Unschedulable::Cpu(cpu));
    }
    let memory_bytes = load.memory_bytes.saturating_sub(left_memory.into());
    if memory > 0 && memory_bytes + u128::from(memory) > node.description.memory_bytes.into() {
        return Some(Unschedulable::Memory(memory));
    }
    let may_mix_modes = || !task.networks.is_empty() && state.supports(node.id, PROTOCOL_0_4);
    if let Some(port) = task.ports.iter().find(|port| load.has_port(state, desired.key, port, may_mix_modes(), leaving))
    {
        let number = port.published.unwrap_or(0);
        return Some(Unschedulable::Port(format!("{number}/{}", port.protocol.as_str())));
    }
    if let Some(limit) = service.placement.max_replicas_per_node
        && load.of_service(desired.key, leaving) >= limit
    {
        return Some(Unschedulable::Replicas(limit));
    }
    // A replacement is always possible, so that a node above a lowered limit can still be updated.
    let added = task.with_sidecars().count().saturating_sub(leaving.map_or(0, |old| old.spec.with_sidecars().count()));
    if added > 0
        && node.description.capacity.max_tasks.is_some_and(|limit| load.tasks() as usize + added > limit as usize)
    {
        return Some(Unschedulable::MaxTasks);
    }
    if let Some(missing) = missing_resource(node, load, task, leaving) {
        return Some(missing);
    }
    let is_here = |name: &&ServiceName| load.of_service(&sibling(desired.key, name), None) > 0;
    if let Some(name) = service.placement.affinity.iter().find(|name| !is_here(name)) {
        return Some(Unschedulable::Affinity(name.clone()));
    }
    if let Some(name) = service.placement.anti_affinity.iter().find(is_here) {
        return Some(Unschedulable::AntiAffinity(name.clone()));
    }
    let mut networks =
        task.with_sidecars().flat_map(|spec| spec.networks.keys()).filter_map(|name| state.networks.get(name));
    // A service that has run there may need no other host, and a pinned replica has its data there.
    let stays = || {
        (desired.tolerates_full_disk && service.mode.slots().is_some())
            || state.tasks_on(node.id).any(|task| task.service == *desired.key)
    };
    networks.find_map(|network| {
        if node.description.behind_nat && !encryption::is_encrypted(network) && !stays() {
            return Some(Unschedulable::BehindNat);
        }
        let unable = encryption::is_encrypted(network).then(|| encryption::unable(node)).flatten();
        let outdated =
            (!subnets::is_joinable(network, node)).then_some(Unschedulable::Outdated("networks of several subnets"));
        unable.map(Unschedulable::Encryption).or(outdated)
    })
}

/// What a node lacks for a task of the service, even after all other services have reached their latest version.
pub(crate) fn shortage(state: &State, node: &Node, key: &ServiceKey, service: &Service) -> Option<String> {
    let mut load = Load::default();
    for task in state.tasks_on(node.id).filter(|task| task.is_active() && task.service != *key) {
        let stays = |other: &&Service| {
            let has_slot = match task.slot {
                Slot::Replica(number) => other.spec.mode.slots() >= Some(number),
                Slot::Node(_) => other.spec.mode.slots().is_none(),
            };
            has_slot && matches_constraints(node, &other.spec) && !(other.removing || other.spec.mode.is_job())
        };
        if let Some(other) = state.services.get(&task.service).filter(stays) {
            load.add(load::Usage { spec: &other.task_spec, ..task.into() });
        }
    }
    // The service that an affinity names may start with the same deploy.
    let reason = rejection(state, node, &load, TaskRequest::new(key, service, None));
    reason.filter(|reason| !matches!(reason, Unschedulable::Affinity(_))).map(|reason| reason.of(true))
}

/// The CPU and the memory that a task and its sidecars reserve.
/// Why a node could not start the tasks of these slots beside its other ones, even if it were up and active.
#[must_use]
pub fn lack_of_room(state: &State, node: &Node, slots: &[(&ServiceKey, &Service, Slot)]) -> Option<String> {
    let node = Node { readiness: Readiness::Ready, availability: Availability::Active, ..node.clone() };
    let is_own = |task: &Task| slots.iter().any(|(key, _, slot)| (*key, *slot) == (&task.service, task.slot));
    let (mut load, named) = (Load::default(), Default::default());
    state.tasks_on(node.id).filter(|task| task.is_active() && !is_own(task)).for_each(|task| load.add(task.into()));
    slots.iter().filter(|(_, service, _)| !service.is_sidecar()).find_map(|(key, service, _)| {
        let request = TaskRequest { tolerates_full_disk: true, ..TaskRequest::new(key, service, None) };
        // The other service may get there only after a failure.
        let found = rejection(state, &node, &load, request).filter(|why| !matches!(why, Unschedulable::Affinity(_)));
        load.add(load::Usage { service: key, spec: &service.task_spec, named: &named });
        found.map(|why| format!("{} for `{key}`", why.of(true)))
    })
}

fn reservations(task: &TaskSpec) -> (u64, u64) {
    task.with_sidecars().fold((0, 0), |(cpu, memory), TaskSpec { resources, .. }| {
        (
            resources.cpu_reservation_millis.saturating_add(cpu),
            resources.memory_reservation_bytes.saturating_add(memory),
        )
    })
}

/// The first generic resource of which the node has too little for the task.
fn missing_resource(node: &Node, load: &Load, task: &TaskSpec, leaving: Option<&Task>) -> Option<Unschedulable> {
    let is_available = |kind: &str, amount: u64| match node.description.capacity.generic_resources.get(kind) {
        Some(GenericResource::Discrete(supply)) => {
            load.reserved(kind, leaving) + u128::from(amount) <= u128::from(*supply)
        }
        Some(GenericResource::Named(names)) => free_units(load, kind, names, leaving).count() as u64 >= amount,
        None => false,
    };
    let (kind, amount) =
        task.container.generic_resources.iter().find(|(kind, amount)| !is_available(kind, **amount))?;
    Some(Unschedulable::GenericResource(kind.clone(), *amount))
}

fn free_units<'a>(
    load: &Load,
    kind: &str,
    names: &'a BTreeSet<String>,
    leaving: Option<&Task>,
) -> impl Iterator<Item = &'a String> {
    names.iter().filter(move |name| !load.is_assigned(kind, name, leaving))
}

/// Whether [`rejection`] reads the load of a node for this task.
pub(crate) fn depends_on_load(node: &Node, TaskRequest { service, task, .. }: TaskRequest<'_>) -> bool {
    let placement = &service.placement;
    reservations(task) != (0, 0)
        || !task.ports.is_empty()
        || !task.container.generic_resources.is_empty()
        || placement.max_replicas_per_node.is_some()
        || !(placement.affinity.is_empty() && placement.anti_affinity.is_empty())
        || node.description.capacity.max_tasks.is_some()
}

pub(crate) fn is_on_drained_node(state: &State, task: &Task) -> bool {
    state.nodes.get(&task.node).is_some_and(|node| node.availability == Availability::Drain)
}

#[must_use]
pub fn is_full(state: &State, node: stack_model::NodeId) -> bool {
    state.alerts.observations.full_disks.get(&node).is_some_and(stack_model::alert::DiskUsage::is_full)
}
