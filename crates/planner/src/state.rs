//! Pure. The replicated state. Only [`apply`](crate::apply()) changes it. Its maps are persistent, so copies for readers are
//! cheap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use stack_model::inventory::StandbyCopy;
use stack_model::release::StackLock;
use stack_model::spec::{ServiceSpec, StackSpec};
use stack_model::{
    Content, ContentId, Digest, Draining, FileKind, Milliseconds, Node, NodeId, Origin, Readiness, RegistryCredential,
    RequestId, ServiceKey, Slot, StackName, Stamp, Task, TaskId, TaskSpec, Timestamp, registry_name, registry_of,
};

use crate::access::Access;
use crate::access::audit::AuditLog;
use crate::alerts::Alerts;
use crate::command::ClusterIdentity;
use crate::content_references::References;
use crate::dedup::Results;
use crate::images::Images;
use crate::ingress::Ingress;
use crate::networks::standalone::DeclarationId;
use crate::networks::{Network, NetworkIndex};
use crate::release::history::Version;
use crate::rollout::machine::Rollout;
use crate::rollout::runs::Runs;
use crate::rollout::task_moves::TaskMove;
use crate::shared_map::SharedMap;
use crate::stored_service::StoredService;
use crate::stored_state::StoredState;
use crate::volumes::Volume;
use crate::volumes::anonymous::AnonymousIndex;
use crate::volumes::departures::Departures;
use crate::volumes::inventory::ReportedCopy;
use crate::volumes::losses::LostCopy;
use crate::volumes::moves::LastBackup;
use crate::volumes::reconciliation::Reconciliation;
use crate::volumes::unverified::Unverified;

/// Hosts of a restored cluster that do not rejoin within this time are considered lost.
pub const RETURN: Milliseconds = Milliseconds::from_seconds(600);

/// The replicated state of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "StoredState", into = "StoredState")]
pub struct State {
    /// The number of entries applied so far, which is the log index of the last one.
    pub revision: u64,
    /// The time of the last entry; never decreases.
    pub time: Timestamp,
    /// `None` before the first entry of a new cluster.
    pub identity: Option<ClusterIdentity>,
    pub nodes: OrdMap<NodeId, Node>,
    /// The hosts that are controllers, with their Raft ids.
    pub controllers: OrdMap<NodeId, ControllerMember>,
    /// The desired state, as deployed by users.
    pub stacks: OrdMap<StackName, Stack>,
    /// The services of all stacks, with their planner state.
    pub services: SharedMap<ServiceKey, Service>,
    pub tasks: SharedMap<TaskId, Task>,
    /// The generation of each node's assignment: the revision that last changed it.
    pub generations: OrdMap<NodeId, u64>,
    /// Pull credentials, by registry host and port.
    pub registry_credentials: OrdMap<String, RegistryCredential>,
    /// The overlay networks, by full name.
    pub networks: SharedMap<String, Network>,
    /// The contents of secrets and configs, kept while they are referenced.
    pub contents: OrdMap<ContentId, Content>,
    /// Manually created secrets, by name.
    pub secrets: OrdMap<String, StoredFile>,
    /// Manually created configs, by name.
    pub configs: OrdMap<String, StoredFile>,
    /// The incarnation and sequence number of each host's latest declaration of standalone containers.
    pub declarations: OrdMap<NodeId, DeclarationId>,
    /// The copies of each volume, by full name. Like the volumes, these records outlive their stack.
    pub volumes: OrdMap<String, Volume>,
    /// The volumes that each node has reported, by name.
    pub inventories: OrdMap<NodeId, OrdMap<String, ReportedCopy>>,
    /// When each of those inventories last changed.
    pub inventory_times: OrdMap<NodeId, Timestamp>,
    /// The copies that each node has lost, by name. A node without any has no entry.
    pub lost_copies: OrdMap<NodeId, OrdMap<String, LostCopy>>,
    pub unverified: Unverified,
    pub departures: Departures,
    /// The standby copies that each node has reported, by name. A node without any has no entry.
    pub standbys: OrdMap<NodeId, BTreeMap<String, StandbyCopy>>,
    /// The last scheduled backup of the cluster on each controller.
    pub cluster_backups: OrdMap<NodeId, LastBackup>,
    /// Set after a restore or recovery, until all hosts have reported.
    pub reconciliation: Option<Reconciliation>,
    /// The images stored in the cluster itself.
    pub images: Images,
    /// HTTP routes and their certificates.
    pub ingress: Ingress,
    /// Users, owners, and earlier CAs.
    pub access: Access,
    pub audit: AuditLog,
    pub alerts: Arc<Alerts>,
    pub upgrade: Option<Arc<stack_model::upgrade::Upgrade>>,
    pub conversion: Option<stack_model::conversion::Conversion>,
    /// The highest VNI of any removed network, so that it is not reused soon.
    pub last_vni: u32,
    /// The hosts that keep addresses in quarantine, each with the revision that it must acknowledge.
    pub stale_hosts: OrdMap<NodeId, u64>,
    /// The newest first.
    pub(crate) retired_networks: imbl::Vector<crate::networks::RetiredNetwork>,
    /// When a backup was restored. Hosts then have [`RETURN`] to rejoin before they count as lost.
    pub restored_at: Option<Timestamp>,
    /// The results of recent proposals, for deduplication.
    pub(crate) answers: Results,
    /// Index over `tasks`.
    pub(crate) tasks_of_service: OrdMap<ServiceKey, OrdSet<(Slot, TaskId)>>,
    /// Index over `tasks`.
    pub(crate) tasks_of_node: OrdMap<NodeId, OrdSet<TaskId>>,
    /// Index over `tasks`.
    pub(crate) draining: OrdSet<TaskId>,
    /// Index over `tasks`, by [`Task::newer`].
    pub(crate) newer: OrdSet<TaskId>,
    /// Index over `services`, by [`ServiceKey::docker_id`].
    pub(crate) service_ids: OrdMap<String, ServiceKey>,
    /// Index over `volumes`, as of the last entry.
    pub(crate) anonymous_index: AnonymousIndex,
    pub(crate) volume_index: crate::volumes::index::VolumeIndex,
    pub(crate) network_index: NetworkIndex,
    pub(crate) references: References,
}

/// A manually created secret or config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    pub content: ContentId,
    pub labels: BTreeMap<String, String>,
    pub created_at: Timestamp,
    /// The last change of its labels.
    #[serde(default, skip_serializing_if = "Stamp::is_unknown")]
    pub stamp: Stamp,
}

/// A controller's Raft identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerMember {
    /// Random, and never reused after a wipe.
    pub raft_id: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Stack {
    /// The specification as the user wrote it, with digests filled in.
    pub spec: Arc<StackSpec>,
    /// Where the stack was last deployed from. `None` if no client has sent an origin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The revision that last changed the spec. A deploy's expected revision is compared with it.
    pub revision: u64,
    /// When it was first deployed.
    pub created_at: Timestamp,
    /// When its spec last changed.
    pub updated_at: Timestamp,
    /// The stack is being removed: its tasks are stopped, then it is deleted.
    pub removing: bool,
    /// Its recent versions, oldest first. The last one is current.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<Version>,
    /// While it is set, the stack accepts no releases and cannot be removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<StackLock>,
    /// Its published ports that have had a listener.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub served_ports: BTreeSet<stack_model::report::Port>,
}

/// A service and its planner state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredService", into = "StoredService")]
pub struct Service {
    /// The desired spec, with every published port allocated.
    pub spec: Arc<ServiceSpec>,
    /// The spec that the service's tasks run, derived from `spec` and the stack.
    pub task_spec: Arc<TaskSpec>,
    /// The revision that last changed `task_spec`.
    pub version: u64,
    /// The rollback target for a failed update.
    pub previous: Option<PreviousVersion>,
    pub rollout: Rollout,
    /// The service was removed from the stack file: its tasks are stopped, then it is deleted.
    pub removing: bool,
    /// The user stopped the service: it has no tasks until it is started or deployed.
    pub stopped: bool,
    /// The last stop was that of a restore, which starts the service again.
    pub stop_is_temporary: bool,
    /// The user request that last changed the service.
    pub request: Option<RequestId>,
    /// Slots that cannot be scheduled now, and why. Set by the leader's plan.
    pub unplaced: Option<Unplaced>,
    /// The service's last change. `None` if that change was made by an older release.
    pub record: Option<ServiceRecord>,
    /// The runs of a scheduled job.
    pub runs: Option<Runs>,
    /// The digests that were rolled back most recently. A timed pull policy does not deploy them again.
    pub rolled_back_digests: Vec<Digest>,
    /// The unfinished moves of a rebalance, by the task that is to leave.
    pub moves: BTreeMap<TaskId, TaskMove>,
    /// No task of an earlier version starts. Those are from a restored backup, and hosts have run a newer one that the state lacks.
    pub oldest_startable: u64,
}

/// The version that `failure_action: rollback` restores.
#[derive(Debug, Clone, PartialEq)]
pub struct PreviousVersion {
    pub spec: Arc<ServiceSpec>,
    /// Stored because the stack may no longer have the volumes and networks that it was derived from.
    pub task_spec: Arc<TaskSpec>,
}

impl Service {
    pub(crate) fn new(spec: ServiceSpec, task_spec: Arc<TaskSpec>, version: u64) -> Self {
        Self {
            spec: Arc::new(spec),
            task_spec,
            version,
            previous: None,
            rollout: Rollout::Complete,
            removing: false,
            stopped: false,
            stop_is_temporary: false,
            request: None,
            unplaced: None,
            record: None,
            runs: None,
            rolled_back_digests: Vec::new(),
            moves: BTreeMap::new(),
            oldest_startable: 0,
        }
    }

    /// Whether its tasks follow those of another service. See [`crate::rollout::sidecars`].
    #[must_use]
    pub fn is_sidecar(&self) -> bool {
        self.task_spec.container.sidecar.is_some()
    }

    /// The task specs of the current, the previous and the stable version.
    pub(crate) fn task_specs(&self) -> impl Iterator<Item = &Arc<TaskSpec>> {
        let stable = self.rollout.stable().map(|stable| &stable.task_spec);
        let previous = self.previous.as_ref().map(|previous| &previous.task_spec);
        std::iter::once(&self.task_spec).chain(previous).chain(stable)
    }

    /// Whether the service should have no tasks for now, but keeps its finished ones.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.stopped || self.rollout.is_skipped() || self.runs.as_ref().is_some_and(|runs| runs.active().is_none())
    }
}

/// Metadata about the last change to a service. Only shown to clients; planning does not use it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// The first deploy of the service.
    pub created_at: Timestamp,
    /// The last change, even one that replaced no task.
    pub stamp: Stamp,
    /// The specification before a change that replaced no task, such as scaling. For other changes see [`Service::previous`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<Arc<ServiceSpec>>,
    /// The start and end time of its rollout, once that has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<(Timestamp, Timestamp)>,
}

/// Slots that cannot be scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unplaced {
    pub count: u32,
    /// The reason, with counts: `no node fits: 1 of 3 is down, 2 of 3 lack 4.0 GiB of memory`.
    pub reason: String,
}

impl State {
    /// The credential for the registry of an image.
    #[must_use]
    pub fn registry_credential(&self, reference: &str) -> Option<&RegistryCredential> {
        let registry = registry_of(reference);
        // Older releases stored a login's address exactly as it was typed.
        let as_typed = || {
            let mut all = self.registry_credentials.iter();
            all.find(|(address, _)| registry_name(address) == registry).map(|(_, credential)| credential)
        };
        self.registry_credentials.get(registry).or_else(as_typed)
    }

    /// The manually created secrets or configs.
    #[must_use]
    pub const fn files(&self, kind: FileKind) -> &OrdMap<String, StoredFile> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    pub(crate) const fn files_mut(&mut self, kind: FileKind) -> &mut OrdMap<String, StoredFile> {
        match kind {
            FileKind::Secret => &mut self.secrets,
            FileKind::Config => &mut self.configs,
        }
    }

    /// Whether the cluster is still waiting for hosts to rejoin after a restore.
    #[must_use]
    pub fn awaits_hosts(&self, now: Timestamp) -> bool {
        self.restored_at.is_some_and(|restored| now < restored + RETURN)
    }

    /// Whether a node is known to be up. Readiness restored from a backup is stale and does not count.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.readiness == Readiness::Ready) && !self.is_pending(node)
    }

    /// Until an upgrade is confirmed, the log stays readable for the programs that it has replaced.
    #[must_use]
    pub fn max_protocol(&self) -> u32 {
        self.upgrade.as_ref().map_or(u32::MAX, |upgrade| upgrade.plan.protocol)
    }

    /// Whether an upgrade restarts the daemon of a node, whose tasks keep running.
    #[must_use]
    pub fn is_restarting(&self, node: NodeId, now: Timestamp) -> bool {
        self.upgrade.as_ref().is_some_and(|upgrade| upgrade.is_restarting(node, now))
    }

    /// The running tasks with [`Task::newer`].
    pub fn newer_tasks(&self) -> impl Iterator<Item = &Task> {
        self.newer.iter().filter_map(|id| self.tasks.get(id)).filter(|task| task.is_active())
    }

    pub(crate) fn mark_newer(&mut self, id: TaskId) {
        self.newer.insert(id);
        self.tasks.get_mut(&id).into_iter().for_each(|task| task.newer = true);
    }

    /// Makes a task with [`Task::newer`] an ordinary, outdated one.
    pub(crate) fn clear_newer(&mut self, id: TaskId) {
        self.newer.remove(&id);
        if let Some(task) = self.tasks.get_mut(&id) {
            (task.newer, task.spec_version) = (false, 0);
        }
    }

    /// The services of one stack, in the order of their names.
    pub fn services_of<'a>(&'a self, stack: &'a StackName) -> impl Iterator<Item = (&'a ServiceKey, &'a Service)> {
        self.services.range(ServiceKey::lower_bound(stack.clone())..).take_while(move |(key, _)| key.stack == *stack)
    }

    /// Whether a service is known only from the tasks that hosts reported after a restore.
    #[must_use]
    pub fn is_placeholder(&self, key: &ServiceKey) -> bool {
        self.services.get(key).is_some_and(|service| !service.removing)
            && self.stacks.get(&key.stack).is_some_and(|stack| !stack.spec.services.contains_key(&key.service))
    }

    /// Whether every controller supports at least this [`stack_model::NodeDescription::protocol`]. An older controller
    /// halts at a command that it cannot parse.
    #[must_use]
    pub fn controllers_support(&self, protocol: u32) -> bool {
        let knows = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.description.protocol >= protocol);
        protocol <= self.max_protocol() && self.controllers.keys().all(knows)
    }

    /// Whether a node and every controller support at least this protocol.
    #[must_use]
    pub fn supports(&self, node: NodeId, protocol: u32) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.description.protocol >= protocol)
            && self.controllers_support(protocol)
    }

    /// The services whose [`ServiceKey::docker_id`] starts with `prefix`.
    pub fn services_by_id<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a ServiceKey, &'a Service)> {
        let ids = self.service_ids.range(prefix.to_owned()..).take_while(move |(id, _)| id.starts_with(prefix));
        ids.filter_map(|(_, key)| self.services.get_key_value(key))
    }

    /// The tasks of one service, in the order of their slots and ids.
    pub fn tasks_of<'a>(&'a self, service: &ServiceKey) -> impl Iterator<Item = &'a Task> {
        self.tasks_of_service.get(service).into_iter().flatten().filter_map(|(_slot, id)| self.tasks.get(id))
    }

    /// The tasks of one slot of a service, in the order of their ids.
    pub fn tasks_in<'a>(&'a self, service: &ServiceKey, slot: Slot) -> impl Iterator<Item = &'a Task> {
        let ids = self.tasks_of_service.get(service);
        let of_slot = (slot, TaskId::from_bits(0))..=(slot, TaskId::from_bits(u128::MAX));
        ids.into_iter().flat_map(move |ids| ids.range(of_slot.clone())).filter_map(|(_slot, id)| self.tasks.get(id))
    }

    /// The tasks on one node, in the order of their ids.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_of_node.get(&node).into_iter().flatten().filter_map(|id| self.tasks.get(id))
    }

    /// The tasks that should stop and are waiting until no host sends them new connections.
    pub fn draining(&self) -> impl Iterator<Item = &Task> {
        self.draining.iter().filter_map(|id| self.tasks.get(id))
    }

    pub(crate) fn set_draining(&mut self, id: TaskId, draining: Option<Draining>) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.draining = draining;
        match draining {
            Some(_) => self.draining.insert(id),
            None => self.draining.remove(&id),
        };
    }

    pub(crate) fn insert_task(&mut self, task: Task) {
        if task.draining.is_some() {
            self.draining.insert(task.id);
        }
        if task.newer {
            self.newer.insert(task.id);
        }
        match self.tasks_of_service.get_mut(&task.service) {
            Some(ids) => drop(ids.insert((task.slot, task.id))),
            None => drop(self.tasks_of_service.insert(task.service.clone(), OrdSet::unit((task.slot, task.id)))),
        }
        self.tasks_of_node.entry(task.node).or_default().insert(task.id);
        self.tasks.insert(task.id, task);
    }

    pub(crate) fn remove_task(&mut self, id: TaskId) {
        let Some(task) = self.tasks.remove(&id) else { return };
        self.draining.remove(&id);
        self.newer.remove(&id);
        if let Some(ids) = self.tasks_of_service.get_mut(&task.service) {
            ids.remove(&(task.slot, id));
            if ids.is_empty() {
                self.tasks_of_service.remove(&task.service);
            }
        }
        if let Some(ids) = self.tasks_of_node.get_mut(&task.node) {
            ids.remove(&id);
            if ids.is_empty() {
                self.tasks_of_node.remove(&task.node);
            }
        }
    }
}
