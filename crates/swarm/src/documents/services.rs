//! Pure. Services.

use serde::Serialize;
use stack_model::spec::EndpointMode;
use stack_model::{ServiceKey, TaskSpec, Timestamp};
use stack_planner::{Rollout, Service, State, service_status};

use super::names::{is_named, service_name};
use super::previous::previous_spec;
use super::types::{EndpointSpec, Port, ServiceSpec};
use super::{Version, describe, is_among, matches_prefix};
use crate::SwarmError;
use stack_docker_api::decode::{DecodeError, Filters};
use stack_docker_api::encode::network::overlay_id;
use stack_docker_api::encode::text::milliseconds;

/// The document of a service.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Document {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    /// The desired state of a service.
    pub spec: ServiceSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_spec: Option<ServiceSpec>,
    endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_status: Option<UpdateStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_status: Option<Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_status: Option<JobStatus>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct JobStatus {
    job_iteration: Version,
    last_execution: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Endpoint {
    spec: EndpointSpec,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<Port>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    virtual_addresses: Vec<VirtualAddress>,
}

#[derive(Debug, Serialize)]
struct VirtualAddress {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(rename = "Addr")]
    address: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct UpdateStatus {
    state: &'static str,
    started_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    completed_at: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    running_tasks: u32,
    desired_tasks: u32,
    completed_tasks: u32,
}

/// The version number that a client must send to update the service.
pub fn version(service: &Service) -> u64 {
    service.record.as_ref().map_or(service.version, |record| record.stamp.revision)
}

/// The creation and update times. Falls back to the stack's if an earlier release recorded none.
pub fn times(state: &State, key: &ServiceKey, service: &Service) -> (Timestamp, Timestamp) {
    let own = service.record.as_ref().map(|record| (record.created_at, record.stamp.time));
    own.or_else(|| state.stacks.get(&key.stack).map(|stack| (stack.created_at, stack.updated_at))).unwrap_or_default()
}

/// Finds a service by name. A removed service is hidden from clients even while its tasks are stopping.
pub fn named<'a>(state: &'a State, name: &str) -> Option<(&'a ServiceKey, &'a Service)> {
    state.services.iter().find(|(key, service)| !service.removing && is_named(key, &service.spec.labels, name))
}

/// Finds a service by id, name or id prefix.
pub fn find<'a>(state: &'a State, text: &str) -> Result<(&'a ServiceKey, &'a Service), SwarmError> {
    let mut by_id = state.services_by_id(text).filter(|(_, service)| !text.is_empty() && !service.removing);
    let (first, others) = (by_id.next(), by_id.count());
    if let Some(found) = first.filter(|(key, _)| key.docker_id() == text).or_else(|| named(state, text)) {
        return Ok(found);
    }
    match (first, others) {
        (Some(found), 0) => Ok(found),
        (Some(_), _) => Err(SwarmError::Ambiguous { kind: "service", name: text.to_owned(), count: others + 1 }),
        (None, _) => Err(SwarmError::NotFound { kind: "service", name: text.to_owned() }),
    }
}

/// The addresses with their prefix length, in Swarm's format.
pub fn with_length(network: &stack_planner::Network, number: u32) -> Vec<String> {
    let addresses = network.addresses(number);
    let length = |address: &std::net::IpAddr| network.all_subnets().find(|subnet| subnet.contains(address));
    let text = |address: &std::net::IpAddr| Some(format!("{address}/{}", length(address)?.prefix_len()));
    addresses.iter().filter_map(text).collect()
}

fn virtual_addresses(state: &State, key: &ServiceKey, spec: &TaskSpec) -> Vec<VirtualAddress> {
    let address = |name: &String| {
        let network = state.networks.get(name)?;
        let address = with_length(network, *network.services.get(key)?).into_iter().next()?;
        Some(VirtualAddress { network: overlay_id(name), address })
    };
    spec.networks.keys().filter_map(address).collect()
}

/// Swarm's name for the state of the last update, and its message.
pub fn update_state(service: &Service) -> Option<(&'static str, &str)> {
    Some(match (&service.rollout, service.rollout.failure()) {
        (Rollout::RollingBack { .. }, Some(reason)) => ("rollback_started", reason),
        (Rollout::RolledBack { .. }, Some(reason)) => ("rollback_completed", reason),
        (_, Some(reason)) => ("paused", reason),
        (rollout, None) if rollout.is_replacing() => ("updating", "update in progress"),
        (_, None) => service.record.as_ref()?.rollout.map(|_| ("completed", "update completed"))?,
    })
}

/// Why the release of a service has failed while the service waits for a dependency. Clients would otherwise wait forever.
fn blocking_failure<'a>(state: &'a State, key: &ServiceKey, service: &Service) -> Option<&'a str> {
    let (_, release) = state.stacks.get(&key.stack).filter(|_| service.rollout.is_gated())?.latest_release()?;
    release.reason.as_deref().filter(|_| release.outcome.is_failure() && release.services.contains(&key.service))
}

fn update(cluster: &State, key: &ServiceKey, service: &Service) -> Option<UpdateStatus> {
    // A client waiting for a job would mistake a completed update for the job's completion.
    let (state, message) = update_state(service).filter(|_| !service.spec.mode.is_job())?;
    let (state, message) =
        blocking_failure(cluster, key, service).map_or((state, message), |reason| ("paused", reason));
    let (started, completed) = service.record.as_ref().and_then(|record| record.rollout).unzip();
    let started = service.rollout.started_at().or(started)?;
    let completed_at = completed.map(|time| milliseconds(time.0));
    Some(UpdateStatus { state, started_at: milliseconds(started.0), completed_at, message: message.to_owned() })
}

pub fn document(state: &State, key: &ServiceKey, service: &Service, with_status: bool) -> Document {
    let (created_at, updated_at) = times(state, key, service);
    let endpoint = describe::endpoint(&service.spec);
    let previous = previous_spec(service).map(|(spec, task_spec)| describe::service(key, spec, task_spec));
    let status = || {
        let status = service_status(state, key)?;
        Some(Status { running_tasks: status.ready, desired_tasks: status.desired, completed_tasks: status.completed })
    };
    Document {
        id: key.docker_id(),
        version: Version { index: version(service) },
        created_at: milliseconds(created_at.0),
        updated_at: milliseconds(updated_at.0),
        spec: describe::service(key, &service.spec, &service.task_spec),
        previous_spec: previous,
        endpoint: Endpoint {
            ports: endpoint.ports.clone(),
            spec: endpoint,
            virtual_addresses: match service.spec.endpoint_mode {
                EndpointMode::Vip => virtual_addresses(state, key, &service.task_spec),
                EndpointMode::Dnsrr => Vec::new(),
            },
        },
        update_status: update(state, key, service),
        service_status: if with_status { status() } else { None },
        job_status: service.spec.mode.is_job().then(|| JobStatus {
            job_iteration: Version { index: service.version },
            last_execution: milliseconds(updated_at.0),
        }),
    }
}

/// Returns a function that builds a service's document if it matches the filters.
pub fn lister(
    state: &State,
    filters: &Filters,
    with_status: bool,
) -> Result<impl Fn(&ServiceKey, &Service) -> Vec<Document>, DecodeError> {
    super::check_filters(filters, &["id", "name", "label", "mode", "runtime"])?;
    let is_wanted = |key: &ServiceKey, service: &Service| {
        !service.removing
            && matches_prefix(filters.values("name"), &service_name(key, &service.spec.labels))
            && (filters.values("id").is_empty() || matches_prefix(filters.values("id"), &key.docker_id()))
            && is_among(filters.values("mode"), service.spec.mode.as_str())
            && is_among(filters.values("runtime"), "container")
            && has_labels(filters, key, service)
    };
    Ok(move |key: &ServiceKey, service: &Service| {
        Vec::from_iter(is_wanted(key, service).then(|| document(state, key, service, with_status)))
    })
}

/// Whether a service matches the label filters.
pub fn has_labels(filters: &Filters, key: &ServiceKey, service: &Service) -> bool {
    filters.values("label").is_empty() || {
        let labels = describe::labels(key, &service.spec);
        filters.match_labels(|label| labels.get(label).map(String::as_str))
    }
}
