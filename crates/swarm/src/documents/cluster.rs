//! Pure. The cluster itself.

use serde::Serialize;
use serde_json::{Value, json};
use stack_model::{Milliseconds, NodeId, Timestamp};
use stack_planner::State;

use super::describe::nanoseconds;
use crate::Membership;
use stack_docker_api::decode::json::member;
use stack_docker_api::encode::text::milliseconds;

/// The cluster's CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TlsInfo {
    trust_root: String,
}

/// The CA that all members trust.
pub fn tls(state: &State) -> TlsInfo {
    TlsInfo { trust_root: state.identity.as_ref().map(|identity| identity.ca_certificate.clone()).unwrap_or_default() }
}

/// Node certificates are valid for 90 days.
const CERTIFICATE: Milliseconds = Milliseconds::from_seconds(90 * 24 * 60 * 60);

fn created(state: &State) -> Timestamp {
    state.nodes.values().map(|node| node.joined_at).min().unwrap_or_default()
}

/// Whether two states belong to the same cluster. A host can leave its cluster and join another, whose revisions start
/// over.
pub fn is_same(one: &State, other: &State) -> bool {
    one.identity.as_ref().map(|one| &one.cluster_id) == other.identity.as_ref().map(|other| &other.cluster_id)
}

/// The cluster's document. Its tokens are requested separately.
pub fn document(state: &State) -> Value {
    let id = state.identity.as_ref().map(|identity| identity.cluster_id.as_str()).unwrap_or_default();
    let time = milliseconds(created(state).0);
    let addresses = stack_planner::networks::address_pools(state);
    let mut ca = json!({"NodeCertExpiry": nanoseconds(CERTIFICATE)});
    if state.access.ca.rotations > 0 {
        ca["ForceRotate"] = state.access.ca.rotations.into();
    }
    json!({
        "ID": id,
        // The version is constant, because these settings belong to the daemons and clients cannot change them.
        "Version": {"Index": 1},
        "CreatedAt": time,
        "UpdatedAt": time,
        "Spec": {
            "Name": "default",
            "Labels": {},
            "Orchestration": {"TaskHistoryRetentionLimit": stack_planner::HISTORY},
            "Raft": {},
            "Dispatcher": {},
            "CAConfig": ca,
            "TaskDefaults": {},
            "EncryptionConfig": {"AutoLockManagers": false},
        },
        "TLSInfo": tls(state),
        "RootRotationInProgress": state.access.ca.is_rotating,
        "DefaultAddrPool": addresses.pools,
        "SubnetSize": addresses.subnet_size,
        "DataPathPort": 4789,
    })
}

/// The first setting in a client's `Spec` that differs from the cluster's. Zero values are ignored.
pub fn other_setting(requested: &Value, present: &Value) -> Option<String> {
    match requested {
        Value::Object(members) => members.iter().find_map(|(name, value)| {
            let below = other_setting(value, member(present, name).unwrap_or(&Value::Null))?;
            Some(format!(".{name}{below}"))
        }),
        _ if requested == present
            || [Value::Null, json!(0), json!(""), json!(false), json!([])].contains(requested) =>
        {
            None
        }
        _ => Some(String::new()),
    }
}

/// The Swarm section of `/info` on a controller.
pub fn info(state: &State, own: NodeId) -> Value {
    let managers = state.controllers.keys().filter_map(|id| state.nodes.get(id));
    let remote: Vec<Value> =
        managers.map(|node| json!({"NodeID": node.id.to_string(), "Addr": node.address.to_string()})).collect();
    json!({
        "NodeID": own.to_string(),
        "NodeAddr": state.nodes.get(&own).map(|node| node.address.ip().to_string()).unwrap_or_default(),
        "LocalNodeState": "active",
        "ControlAvailable": true,
        "Error": "",
        "Managers": remote.len(),
        "RemoteManagers": remote,
        "Nodes": state.nodes.len(),
        "Cluster": document(state),
    })
}

/// The Swarm section of `/info` on a worker, or on a controller without state.
pub fn member_info(member: &Membership, error: &str) -> Value {
    let remote: Vec<Value> =
        member.controllers.iter().map(|address| json!({"NodeID": "", "Addr": address.to_string()})).collect();
    json!({
        "NodeID": member.node.to_string(),
        "NodeAddr": member.address.map(|address| address.ip().to_string()).unwrap_or_default(),
        "LocalNodeState": if error.is_empty() { "active" } else { "error" },
        "ControlAvailable": false,
        "Error": error,
        "RemoteManagers": remote,
    })
}
