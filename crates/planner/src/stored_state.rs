//! Pure. The state in snapshots and backups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::capacity::NamedResources;
use stack_model::ingress::AwaitedPort;
use stack_model::inventory::{StandbyCopy, VolumeClaim};
use stack_model::node::PROTOCOL_0_3;
use stack_model::{
    Content, ContentId, DesiredState, Draining, Node, NodeId, RegistryCredential, RequestId, ServiceKey, Slot,
    StackName, Task, TaskId, TaskSpec, TaskStatus, Timestamp,
};

use crate::access::Access;
use crate::access::audit::AuditLog;
use crate::alerts::Alerts;
use crate::command::ClusterIdentity;
use crate::dedup::Results;
use crate::images::Images;
use crate::ingress::Ingress;
use crate::networks::Network;
use crate::networks::standalone::DeclarationId;
use crate::state::{ControllerMember, Service, Stack, State, StoredFile};
use crate::volumes::Volume;
use crate::volumes::departures::Departures;
use crate::volumes::inventory::ReportedCopy;
use crate::volumes::losses::LostCopy;
use crate::volumes::moves::LastBackup;
use crate::volumes::reconciliation::Reconciliation;
use crate::volumes::unverified::Unverified;

/// [`State`] as it is written into snapshots: without the indexes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredState {
    revision: u64,
    time: Timestamp,
    #[serde(default)]
    identity: Option<ClusterIdentity>,
    #[serde(default)]
    nodes: Vec<Node>,
    #[serde(default)]
    controllers: OrdMap<NodeId, ControllerMember>,
    #[serde(default)]
    stacks: OrdMap<StackName, Stack>,
    #[serde(default)]
    services: BTreeMap<ServiceKey, Service>,
    #[serde(default)]
    tasks: Vec<StoredTask>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    task_specs: Vec<Arc<TaskSpec>>,
    #[serde(default)]
    generations: OrdMap<NodeId, u64>,
    #[serde(default)]
    registry_credentials: OrdMap<String, RegistryCredential>,
    #[serde(default)]
    networks: BTreeMap<String, Network>,
    #[serde(default)]
    contents: OrdMap<ContentId, Content>,
    #[serde(default)]
    secrets: OrdMap<String, StoredFile>,
    #[serde(default)]
    configs: OrdMap<String, StoredFile>,
    #[serde(default, rename = "said")]
    declarations: OrdMap<NodeId, DeclarationId>,
    #[serde(default)]
    volumes: OrdMap<String, Volume>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    inventories: OrdMap<NodeId, OrdMap<String, ReportedCopy>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    standbys: OrdMap<NodeId, BTreeMap<String, StandbyCopy>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    inventory_times: OrdMap<NodeId, Timestamp>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    lost_copies: OrdMap<NodeId, OrdMap<String, LostCopy>>,
    #[serde(default, skip_serializing_if = "Unverified::is_empty")]
    unverified: Unverified,
    #[serde(default, skip_serializing_if = "Departures::is_empty")]
    departures: Departures,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    cluster_backups: OrdMap<NodeId, LastBackup>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reconciliation: Option<Reconciliation>,
    #[serde(default, skip_serializing_if = "Images::is_untouched")]
    images: Images,
    #[serde(default, skip_serializing_if = "Ingress::is_untouched")]
    ingress: Ingress,
    #[serde(default, skip_serializing_if = "Access::is_untouched")]
    access: Access,
    #[serde(default, skip_serializing_if = "AuditLog::is_empty")]
    audit: AuditLog,
    #[serde(default, skip_serializing_if = "Alerts::is_untouched")]
    alerts: Arc<Alerts>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upgrade: Option<Arc<stack_model::upgrade::Upgrade>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    conversion: Option<stack_model::conversion::Conversion>,
    #[serde(default)]
    last_vni: u32,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    stale_hosts: OrdMap<NodeId, u64>,
    #[serde(default, skip_serializing_if = "imbl::Vector::is_empty")]
    retired_networks: imbl::Vector<crate::networks::RetiredNetwork>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restored_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Results::is_empty")]
    answers: Results,
}

impl TryFrom<StoredState> for State {
    type Error = String;

    fn try_from(stored: StoredState) -> Result<Self, String> {
        let mut state = Self {
            revision: stored.revision,
            time: stored.time,
            identity: stored.identity,
            nodes: stored.nodes.into_iter().map(|node| (node.id, node)).collect(),
            controllers: stored.controllers,
            stacks: stored.stacks,
            service_ids: stored.services.keys().map(|key| (key.docker_id(), key.clone())).collect(),
            services: stored.services.into_iter().collect(),
            generations: stored.generations,
            registry_credentials: stored.registry_credentials,
            networks: stored
                .networks
                .into_iter()
                .map(|(name, mut network)| {
                    network.reindex();
                    (name, network)
                })
                .collect(),
            contents: stored.contents,
            secrets: stored.secrets,
            configs: stored.configs,
            declarations: stored.declarations,
            volumes: stored.volumes,
            inventories: stored.inventories,
            inventory_times: stored.inventory_times,
            lost_copies: stored.lost_copies,
            unverified: stored.unverified,
            departures: stored.departures,
            cluster_backups: stored.cluster_backups,
            standbys: stored.standbys,
            reconciliation: stored.reconciliation,
            images: stored.images,
            ingress: stored.ingress,
            access: stored.access,
            audit: stored.audit,
            alerts: stored.alerts,
            upgrade: stored.upgrade,
            conversion: stored.conversion,
            last_vni: stored.last_vni,
            stale_hosts: stored.stale_hosts,
            retired_networks: stored.retired_networks,
            restored_at: stored.restored_at,
            answers: stored.answers,
            ..Self::default()
        };
        let mut shared = stored.task_specs;
        for mut task in stored.tasks {
            let mut own = task.spec.take();
            let spec = own.as_mut().or_else(|| shared.get_mut(task.spec_index?));
            let spec = spec.ok_or_else(|| format!("task {} has no specification", task.id))?;
            // Restore the in-memory sharing of one spec among the tasks of a version.
            if let Some(service) = state.services.get(&task.service).filter(|service| service.task_spec == *spec) {
                *spec = Arc::clone(&service.task_spec);
            }
            let spec = Arc::clone(spec);
            state.insert_task(task.into_task(spec));
        }
        state.update_network_index();
        state.update_volume_index();
        state.anonymous_index.follow(&OrdMap::new(), &state.volumes);
        Ok(state)
    }
}

impl From<State> for StoredState {
    fn from(state: State) -> Self {
        let (tasks, task_specs) = stored_tasks(&state);
        Self {
            revision: state.revision,
            time: state.time,
            identity: state.identity,
            nodes: state.nodes.values().cloned().collect(),
            controllers: state.controllers,
            stacks: state.stacks,
            services: state.services.iter().map(|(key, service)| (key.clone(), service.clone())).collect(),
            tasks,
            task_specs,
            generations: state.generations,
            registry_credentials: state.registry_credentials,
            networks: state.networks.iter().map(|(name, network)| (name.clone(), network.clone())).collect(),
            contents: state.contents,
            secrets: state.secrets,
            configs: state.configs,
            declarations: state.declarations,
            volumes: state.volumes,
            inventories: state.inventories,
            inventory_times: state.inventory_times,
            lost_copies: state.lost_copies,
            unverified: state.unverified,
            departures: state.departures,
            cluster_backups: state.cluster_backups,
            standbys: state.standbys,
            reconciliation: state.reconciliation,
            images: state.images,
            ingress: state.ingress,
            access: state.access,
            audit: state.audit,
            alerts: state.alerts,
            upgrade: state.upgrade,
            conversion: state.conversion,
            last_vni: state.last_vni,
            stale_hosts: state.stale_hosts,
            retired_networks: state.retired_networks,
            restored_at: state.restored_at,
            answers: state.answers,
        }
    }
}

/// A [`Task`] whose specification may be in [`StoredState::task_specs`]. Earlier releases reject such a task.
#[derive(Clone, Serialize, Deserialize)]
struct StoredTask {
    id: TaskId,
    service: ServiceKey,
    slot: Slot,
    node: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    spec: Option<Arc<TaskSpec>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    spec_index: Option<usize>,
    spec_version: u64,
    desired: DesiredState,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    held: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    claim: Option<VolumeClaim>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    newer: bool,
    #[serde(default)]
    addresses: BTreeMap<String, Vec<IpAddr>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    resources: NamedResources,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    awaited_ports: BTreeSet<AwaitedPort>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    draining: Option<Draining>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    request: Option<RequestId>,
    created_at: Timestamp,
    #[serde(default)]
    revision: u64,
    status: TaskStatus,
    #[serde(default)]
    ready_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    was_ready_for: Option<stack_model::Milliseconds>,
    #[serde(default)]
    ended_at: Option<Timestamp>,
}

impl StoredTask {
    fn new(task: Task, spec_index: Option<usize>) -> Self {
        Self {
            spec: spec_index.is_none().then_some(task.spec),
            spec_index,
            id: task.id,
            service: task.service,
            slot: task.slot,
            node: task.node,
            spec_version: task.spec_version,
            desired: task.desired,
            held: task.held,
            claim: task.claim,
            newer: task.newer,
            addresses: task.addresses,
            resources: task.resources,
            awaited_ports: task.awaited_ports,
            draining: task.draining,
            request: task.request,
            created_at: task.created_at,
            revision: task.revision,
            status: task.status,
            ready_since: task.ready_since,
            was_ready_for: task.was_ready_for,
            ended_at: task.ended_at,
        }
    }

    fn into_task(self, spec: Arc<TaskSpec>) -> Task {
        Task {
            spec,
            id: self.id,
            service: self.service,
            slot: self.slot,
            node: self.node,
            spec_version: self.spec_version,
            desired: self.desired,
            held: self.held,
            claim: self.claim,
            newer: self.newer,
            addresses: self.addresses,
            resources: self.resources,
            awaited_ports: self.awaited_ports,
            draining: self.draining,
            request: self.request,
            created_at: self.created_at,
            revision: self.revision,
            status: self.status,
            ready_since: self.ready_since,
            was_ready_for: self.was_ready_for,
            ended_at: self.ended_at,
        }
    }
}

/// The tasks, and the specifications that they share if all controllers can read that.
fn stored_tasks(state: &State) -> (Vec<StoredTask>, Vec<Arc<TaskSpec>>) {
    let is_shared = state.controllers_support(PROTOCOL_0_3);
    let mut specs: Vec<Arc<TaskSpec>> = Vec::new();
    let mut of_service: BTreeMap<&ServiceKey, Vec<usize>> = BTreeMap::new();
    let mut tasks = Vec::with_capacity(state.tasks.len());
    for task in state.tasks.values() {
        let index = is_shared.then(|| {
            let known = of_service.entry(&task.service).or_default();
            known.iter().copied().find(|index| specs.get(*index) == Some(&task.spec)).unwrap_or_else(|| {
                known.push(specs.len());
                specs.push(Arc::clone(&task.spec));
                specs.len() - 1
            })
        });
        tasks.push(StoredTask::new(task.clone(), index));
    }
    (tasks, specs)
}
