//! Pure. Nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::{Node, NodeId, NodeRole, Readiness};
use stack_planner::State;

use super::{Version, is_among, matches_prefix};
use crate::SwarmError;
use stack_docker_api::decode::{DecodeError, Filters};
use stack_docker_api::encode::text::{milliseconds, signed};

/// The document of a node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Document {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    spec: Spec,
    description: Description,
    status: Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    manager_status: Option<ManagerStatus>,
}

/// The user-editable settings of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct Spec {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Used in constraints.
    pub labels: BTreeMap<String, String>,
    /// `manager` or `worker`.
    pub role: String,
    /// `active`, `pause` or `drain`.
    pub availability: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Description {
    hostname: String,
    platform: Platform,
    resources: Resources,
    engine: Engine,
    #[serde(rename = "TLSInfo")]
    tls: super::cluster::TlsInfo,
}

#[derive(Debug, Serialize)]
struct Platform {
    #[serde(rename = "Architecture")]
    architecture: String,
    #[serde(rename = "OS")]
    system: String,
}

#[derive(Debug, Serialize)]
struct Resources {
    #[serde(rename = "NanoCPUs")]
    processors: i64,
    #[serde(rename = "MemoryBytes")]
    memory: i64,
    #[serde(rename = "GenericResources", skip_serializing_if = "Vec::is_empty")]
    generic_resources: Vec<serde_json::Value>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Engine {
    engine_version: String,
    labels: BTreeMap<String, String>,
    plugins: Vec<Plugin>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Plugin {
    r#type: &'static str,
    name: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'static str>,
    addr: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ManagerStatus {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    leader: bool,
    reachability: &'static str,
    addr: String,
}

/// Finds a node by id, name or id prefix. `self` is the node serving the request.
pub fn find<'a>(state: &'a State, text: &str, own: NodeId) -> Result<&'a Node, SwarmError> {
    let missing = || SwarmError::NotFound { kind: "node", name: text.to_owned() };
    if text == "self" {
        return state.nodes.get(&own).ok_or_else(missing);
    }
    let by_id = text.parse::<NodeId>().ok().and_then(|id| state.nodes.get(&id));
    if let Some(node) = by_id.or_else(|| state.nodes.values().find(|node| node.name == text)) {
        return Ok(node);
    }
    let mut found = state.nodes.values().filter(|node| !text.is_empty() && node.id.to_string().starts_with(text));
    match (found.next(), found.count()) {
        (Some(node), 0) => Ok(node),
        (Some(_), others) => Err(SwarmError::Ambiguous { kind: "node", name: text.to_owned(), count: others + 1 }),
        (None, _) => Err(missing()),
    }
}

/// The user-editable settings of a node.
pub fn spec(node: &Node) -> Spec {
    Spec {
        name: String::new(),
        labels: node.labels.clone(),
        role: role(node).to_owned(),
        availability: node.availability.as_str().to_owned(),
    }
}

const fn role(node: &Node) -> &'static str {
    match node.role {
        NodeRole::Controller => "manager",
        NodeRole::Worker => "worker",
    }
}

pub fn document(state: &State, node: &Node, leader: Option<NodeId>) -> Document {
    let is_ready = node.readiness == Readiness::Ready;
    let description = &node.description;
    let plugin = |r#type, name| Plugin { r#type, name };
    Document {
        id: node.id.to_string(),
        version: Version { index: node.stamp.revision },
        created_at: milliseconds(node.joined_at.0),
        updated_at: milliseconds(node.readiness_since.max(node.stamp.time).0),
        spec: spec(node),
        description: Description {
            // Use the node's unique name, which is how users know it.
            hostname: node.name.clone(),
            platform: Platform {
                architecture: match description.architecture.as_str() {
                    "amd64" => "x86_64".to_owned(),
                    "arm64" => "aarch64".to_owned(),
                    other => other.to_owned(),
                },
                system: description.operating_system.clone(),
            },
            resources: Resources {
                processors: signed(description.cpu_millis.saturating_mul(1_000_000)),
                memory: signed(description.memory_bytes),
                generic_resources: super::generic_resources::advertised(&description.capacity),
            },
            engine: Engine {
                engine_version: description.version.clone(),
                labels: description.engine_labels.clone(),
                plugins: vec![
                    plugin("Log", "json-file"),
                    plugin("Log", "local"),
                    plugin("Network", "bridge"),
                    plugin("Network", "host"),
                    plugin("Network", "overlay"),
                    plugin("Volume", "local"),
                ],
            },
            tls: super::cluster::tls(state),
        },
        status: Status {
            state: if is_ready { "ready" } else { "down" },
            message: (!is_ready).then_some("heartbeat failure"),
            addr: node.address.ip().to_string(),
        },
        manager_status: state.controllers.contains_key(&node.id).then(|| ManagerStatus {
            leader: leader == Some(node.id),
            reachability: if is_ready { "reachable" } else { "unreachable" },
            addr: node.address.to_string(),
        }),
    }
}

/// The documents that match the filters.
pub fn list(state: &State, filters: &Filters, leader: Option<NodeId>) -> Result<Vec<Document>, DecodeError> {
    super::check_filters(filters, &["id", "name", "label", "node.label", "role", "membership"])?;
    super::check_filter_values(filters, "role", &["manager", "worker"])?;
    super::check_filter_values(filters, "membership", &["accepted", "pending"])?;
    let meant = |node: &&Node| {
        let has = |requested: &String| match requested.split_once('=') {
            None => node.labels.contains_key(requested),
            Some((key, value)) => node.labels.get(key).is_some_and(|found| found == value),
        };
        matches_prefix(filters.values("id"), &node.id.to_string())
            && matches_prefix(filters.values("name"), &node.name)
            && is_among(filters.values("role"), role(node))
            && is_among(filters.values("membership"), "accepted")
            && filters.values("node.label").iter().all(has)
            && filters.match_labels(|label| node.description.engine_labels.get(label).map(String::as_str))
    };
    Ok(state.nodes.values().filter(meant).map(|node| document(state, node, leader)).collect())
}
