//! Pure. Tasks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};
use stack_model::{DesiredState, NodeId, Phase, ServiceKey, Slot, Task, TaskId, TaskSpec};
use stack_planner::state::Service;
use stack_planner::{State, is_current};

use super::names::{ALONE, service_name, waiting_id};
use super::{Version, describe, is_among, matches_prefix, nodes, services};
use crate::SwarmError;
use stack_docker_api::decode::{DecodeError, Filters};
use stack_docker_api::encode::network::overlay_id;
use stack_docker_api::encode::text::milliseconds;

/// The document of a task.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Document {
    #[serde(rename = "ID")]
    pub id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    labels: BTreeMap<String, String>,
    spec: Arc<RawValue>,
    #[serde(rename = "ServiceID")]
    service: Arc<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u32>,
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    status: Status,
    desired_state: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    networks_attachments: Vec<Attachment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_iteration: Option<Version>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    timestamp: String,
    state: &'static str,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    err: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    container_status: Option<ContainerStatus>,
    port_status: PortStatus,
}

#[derive(Debug, Clone, Serialize)]
struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    container: String,
    #[serde(rename = "PID")]
    pid: u32,
    #[serde(rename = "ExitCode")]
    exit_code: i32,
}

#[derive(Debug, Clone, Serialize)]
struct PortStatus {
    #[serde(rename = "Ports", skip_serializing_if = "Vec::is_empty")]
    ports: Vec<super::types::Port>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment {
    network: Arc<RawValue>,
    addresses: Vec<String>,
}

/// All Swarm task states.
const STATES: [&str; 14] = [
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "remove",
    "orphaned",
];

/// Swarm's name for a task's state.
fn state_of(task: &Task) -> &'static str {
    match task.status.phase {
        Phase::Assigned => "assigned",
        Phase::Preparing => "preparing",
        Phase::Starting => "starting",
        // The task is running but not ready.
        Phase::Running if !task.status.ready && task.desired == DesiredState::Running => "starting",
        Phase::Running | Phase::Stopping => "running",
        Phase::Complete if task.desired == DesiredState::Stopped => "shutdown",
        Phase::Complete => "complete",
        Phase::Failed => "failed",
        Phase::Rejected => "rejected",
        Phase::Lost => "orphaned",
    }
}

/// Swarm numbers a job's slots from 0, and omits a 0.
fn slot(number: u32, is_job: bool) -> Option<u32> {
    Some(number.saturating_sub(is_job.into())).filter(|number| *number > 0)
}

fn desired(task: &Task, is_job: bool) -> &'static str {
    let phase = task.status.phase;
    match task.desired {
        DesiredState::Running if is_job && (phase == Phase::Complete || !phase.is_terminal()) => "complete",
        DesiredState::Running if phase.is_terminal() => "shutdown",
        DesiredState::Running if task.held => "ready",
        DesiredState::Running => "running",
        DesiredState::Stopped => "shutdown",
    }
}

/// Builds task documents. The documents for specifications and networks are built once and shared.
pub struct Tasks<'a> {
    state: &'a State,
    specs: RefCell<HashMap<(*const TaskSpec, &'a ServiceKey), Arc<RawValue>>>,
    networks: RefCell<HashMap<&'a str, Arc<RawValue>>>,
    services: RefCell<HashMap<&'a ServiceKey, Arc<str>>>,
}

/// Serializes a document. This cannot fail, because it contains only strings and numbers.
fn raw(document: &impl Serialize) -> Arc<RawValue> {
    to_raw_value(document).map_or_else(|_| Arc::from(RawValue::NULL.to_owned()), Arc::from)
}

impl<'a> Tasks<'a> {
    pub fn new(state: &'a State) -> Self {
        Self { state, specs: RefCell::default(), networks: RefCell::default(), services: RefCell::default() }
    }

    fn service(&self, key: &'a ServiceKey) -> Arc<str> {
        let mut services = self.services.borrow_mut();
        Arc::clone(services.entry(key).or_insert_with(|| key.docker_id().into()))
    }

    fn spec(&self, spec: &Arc<TaskSpec>, key: &'a ServiceKey) -> Arc<RawValue> {
        let make = || {
            let service = self.state.services.get(key);
            let alone = service.is_some_and(|service| service.spec.labels.contains_key(ALONE));
            let mut document = describe::task(spec, key, alone);
            // A task does not store its placement, so it is taken from the service if the spec is the same.
            let same = service.filter(|service| Arc::ptr_eq(&service.task_spec, spec) || *service.task_spec == **spec);
            document.placement =
                Some(same.map(|service| describe::placement(&service.spec.placement)).unwrap_or_default());
            raw(&document)
        };
        Arc::clone(self.specs.borrow_mut().entry((Arc::as_ptr(spec), key)).or_insert_with(make))
    }

    fn network(&self, name: &'a str) -> Option<(Arc<RawValue>, &'a stack_planner::Network)> {
        let network = self.state.networks.get(name)?;
        let make = || {
            let mut labels = network.spec.labels.clone();
            labels.extend(network.stack.as_ref().map(|stack| (super::names::NAMESPACE.to_owned(), stack.to_string())));
            let subnets: Vec<_> = network.all_subnets().map(|subnet| json!({"Subnet": subnet.to_string()})).collect();
            let options = json!({"com.docker.network.driver.overlay.vxlanid_list": network.vni.to_string()});
            raw(&json!({
                "ID": overlay_id(name),
                "Version": {"Index": network.id},
                "Spec": {
                    "Name": name,
                    "Labels": labels,
                    "DriverConfiguration": {"Name": "overlay"},
                    "Internal": network.spec.internal,
                    "Attachable": network.spec.attachable,
                    "Scope": "swarm",
                },
                "DriverState": {"Name": "overlay", "Options": options},
                "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": subnets},
            }))
        };
        Some((Arc::clone(self.networks.borrow_mut().entry(name).or_insert_with(make)), network))
    }

    /// The document of a task.
    pub fn document(&self, task: &'a Task) -> Document {
        let status = &task.status;
        let is_job = self.state.services.get(&task.service).is_some_and(|service| service.spec.mode.is_job());
        // Swarm creates a failed task for each restart. Here the same task is kept, and reports its last failure.
        let restarts = state_of(task) == "starting" && status.restarts > 0;
        let failed = restarts || matches!(status.phase, Phase::Failed | Phase::Rejected | Phase::Lost);
        let state = state_of(task);
        let message = status.message.clone().or_else(|| status.last_end.clone());
        let attachments = task.addresses.iter().filter_map(|(name, addresses)| {
            let (document, network) = self.network(name)?;
            let length = |address: &std::net::IpAddr| {
                let subnet = network.all_subnets().find(|subnet| subnet.contains(address))?;
                Some(format!("{address}/{}", subnet.prefix_len()))
            };
            Some(Attachment { network: document, addresses: addresses.iter().filter_map(length).collect() })
        });
        let owned = task.spec.ports.iter().filter(|port| port.mode == stack_model::spec::PublishMode::Host);
        let since = milliseconds(status.since.0);
        Document {
            id: task.id.to_string(),
            version: Version { index: task.revision },
            created_at: milliseconds(task.created_at.0),
            updated_at: since.clone(),
            labels: BTreeMap::new(),
            spec: self.spec(&task.spec, &task.service),
            service: self.service(&task.service),
            slot: match task.slot {
                Slot::Replica(number) => slot(number, is_job),
                Slot::Node(_) => None,
            },
            node: Some(task.node.to_string()),
            status: Status {
                timestamp: since,
                state,
                message: match &message {
                    Some(message) if !failed => message.clone(),
                    _ if matches!(state, "running" | "failed") => "started".to_owned(),
                    _ if state == "complete" => "finished".to_owned(),
                    _ => state.to_owned(),
                },
                err: message.filter(|_| failed),
                container_status: status.container.clone().map(|container| ContainerStatus {
                    container,
                    pid: status.pid.unwrap_or_default(),
                    exit_code: status.exit_code.unwrap_or_default(),
                }),
                port_status: PortStatus { ports: owned.map(describe::port).collect() },
            },
            desired_state: desired(task, is_job),
            job_iteration: is_job.then_some(Version { index: task.spec_version }),
            networks_attachments: attachments.collect(),
        }
    }

    /// The tasks of a service that cannot be scheduled.
    fn waiting(&self, key: &'a ServiceKey, service: &'a Service) -> Vec<Document> {
        let Some(unplaced) = &service.unplaced else { return Vec::new() };
        let Some(slots) = service.spec.mode.slots() else { return Vec::new() };
        let is_job = service.spec.mode.is_job();
        let fills = |task: &&Task| {
            task.is_active() || (is_job && task.status.phase == Phase::Complete && is_current(service, task))
        };
        let active = self.state.tasks_of(key).filter(fills).map(|task| task.slot);
        let active: BTreeSet<Slot> = active.collect();
        let free = (1..=slots).filter(|number| !active.contains(&Slot::Replica(*number)));
        let id = self.service(key);
        let time = milliseconds(services::times(self.state, key, service).1.0);
        let document = |number| Document {
            id: waiting_id(&id, number),
            version: Version { index: service.version },
            created_at: time.clone(),
            updated_at: time.clone(),
            labels: BTreeMap::new(),
            spec: self.spec(&service.task_spec, key),
            service: Arc::clone(&id),
            slot: slot(number, is_job),
            node: None,
            status: Status {
                timestamp: time.clone(),
                state: "pending",
                message: "pending task scheduling".to_owned(),
                err: Some(unplaced.reason.clone()),
                container_status: None,
                port_status: PortStatus { ports: Vec::new() },
            },
            desired_state: if is_job { "complete" } else { "running" },
            job_iteration: is_job.then_some(Version { index: service.version }),
            networks_attachments: Vec::new(),
        };
        free.take(usize::try_from(unplaced.count).unwrap_or(usize::MAX)).map(document).collect()
    }

    /// All tasks of a service.
    fn all_of(&self, key: &'a ServiceKey, service: &'a Service) -> Vec<(Option<&'a Task>, Document)> {
        let waiting = self.waiting(key, service).into_iter().map(|document| (None, document));
        waiting.chain(self.state.tasks_of(key).map(|task| (Some(task), self.document(task)))).collect()
    }
}

/// Finds a task by id or id prefix.
pub fn find(state: &State, text: &str) -> Result<Document, SwarmError> {
    let missing = || SwarmError::NotFound { kind: "task", name: text.to_owned() };
    let tasks = Tasks::new(state);
    if let Some(task) = text.parse::<TaskId>().ok().and_then(|id| state.tasks.get(&id)) {
        return Ok(tasks.document(task));
    }
    let known = state.tasks.values().filter(|task| task.id.to_string().starts_with(text));
    let mut found: Vec<Document> = known.map(|task| tasks.document(task)).collect();
    for (key, service) in state.services.iter().filter(|(_, service)| service.unplaced.is_some()) {
        found.extend(tasks.waiting(key, service).into_iter().filter(|task| task.id.starts_with(text)));
    }
    match (found.pop().filter(|_| !text.is_empty()), found.len()) {
        (Some(task), 0) => Ok(task),
        (Some(_), others) => Err(SwarmError::Ambiguous { kind: "task", name: text.to_owned(), count: others + 1 }),
        (None, _) => Err(missing()),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ListError {
    #[error(transparent)]
    Filter(#[from] DecodeError),
    /// An object named in a filter does not exist.
    #[error(transparent)]
    SwarmError(#[from] SwarmError),
}

/// The tasks of the services named by the `service` filter. `None` if that filter is not set.
pub fn of_named(state: &State, filters: &Filters, own: NodeId) -> Result<Option<Vec<Document>>, ListError> {
    let named = filters.values("service").iter().map(|text| services::find(state, text));
    let named: BTreeMap<&ServiceKey, &Service> = named.collect::<Result<_, _>>()?;
    let documents = lister(state, filters, own)?;
    Ok((!named.is_empty()).then(|| named.into_iter().flat_map(|(key, service)| documents(key, service)).collect()))
}

/// Returns a function that builds the documents of a service's tasks that match the other filters. `own` is the node
/// that `self` refers to.
pub fn lister<'a>(
    state: &'a State,
    filters: &Filters,
    own: NodeId,
) -> Result<impl Fn(&'a ServiceKey, &'a Service) -> Vec<Document>, ListError> {
    super::check_filters(
        filters,
        &["id", "name", "label", "service", "node", "desired-state", "runtime", "_up-to-date"],
    )?;
    let nodes = filters.values("node").iter().map(|text| nodes::find(state, text, own).map(|node| node.id));
    let nodes: BTreeSet<NodeId> = nodes.collect::<Result<_, _>>()?;
    super::check_filter_values(filters, "desired-state", &STATES)?;
    let recent = filters.values("_up-to-date").iter().any(|value| matches!(value.as_str(), "true" | "1"));
    let tasks = Tasks::new(state);
    Ok(move |key: &'a ServiceKey, service: &'a Service| {
        let mut found = Vec::new();
        let name = service_name(key, &service.spec.labels);
        if !is_among(filters.values("runtime"), "container") || !services::has_labels(filters, key, service) {
            return found;
        }
        for (task, document) in tasks.all_of(key, service) {
            let place = || match (document.slot, &document.node) {
                (Some(slot), _) => slot.to_string(),
                (None, node) => node.clone().unwrap_or_default(),
            };
            let is_wanted = (nodes.is_empty() || task.is_some_and(|task| nodes.contains(&task.node)))
                && matches_prefix(filters.values("id"), &document.id)
                && (filters.values("name").is_empty()
                    || matches_prefix(filters.values("name"), &format!("{name}.{}.{}", place(), document.id)))
                && is_among(filters.values("desired-state"), document.desired_state)
                && (!recent || task.is_none_or(|task| is_current(service, task)));
            if is_wanted {
                found.push(document);
            }
        }
        found
    })
}
