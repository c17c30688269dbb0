//! Pure. One host of the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::capacity::Capacity;
use crate::id::NodeId;
use crate::name::RequestId;
use crate::stamp::Stamp;
use crate::time::Timestamp;

/// What a node may do in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// Runs tasks and stores a replica of the cluster state.
    Controller,
    /// Runs tasks.
    Worker,
}

impl NodeRole {
    /// The spelling used on the command line and in `node.role` constraints.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Worker => "worker",
        }
    }
}

/// Whether new tasks may be scheduled on a node. Set by the user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// Accepts tasks.
    #[default]
    Active,
    /// Accepts no new tasks; existing ones keep running.
    Pause,
    /// Accepts no new tasks; existing ones are moved to other nodes.
    Drain,
}

impl Availability {
    /// The user-facing spelling.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }
}

/// Whether the leader receives a node's heartbeats. Set by the leader's liveness monitor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// Its heartbeats arrive on time.
    Ready,
    /// It has sent no heartbeat since joining, or its heartbeats have stopped.
    #[default]
    Down,
}

/// The first [`NodeDescription::protocol`] in which nodes prepare a task before its predecessor is stopped.
pub const PREPARES: u32 = 1;
/// The first protocol in which controllers can restart services.
pub const RESTARTS: u32 = 2;
/// The first protocol in which nodes support additional per-task DNS names.
pub const TASK_NAMES: u32 = 3;
/// The first protocol in which controllers can discard the data of volumes.
pub const FORGETS_VOLUMES: u32 = 4;
/// The first protocol in which nodes store copies of the cluster's images, and controllers track them.
pub const KEEPS_IMAGES: u32 = 5;
/// The first protocol in which nodes and controllers can move volumes.
pub const MOVES_VOLUMES: u32 = 6;
/// The first protocol in which hosts leave the cluster when they are removed.
pub const LEAVES: u32 = 6;
/// The first protocol in which hosts give operators access to their tasks.
pub const OPENS_TASKS: u32 = 7;
/// The first protocol in which controllers support jobs and keep stack history.
pub const RUNS_JOBS: u32 = 7;
/// The first protocol in which controllers can edit single services, pause nodes, and label secrets and configs.
pub const EDITS: u32 = 7;
/// The first protocol in which nodes store shipped files in the volumes of relative mounts.
pub const SHIPS_FILES: u32 = 8;
/// The first protocol in which nodes can change their role.
pub const CHANGES_ROLES: u32 = 7;
/// The first protocol in which controllers support address pools and service platforms, and bump the version on a no-op
/// edit.
pub const SWARM_OPTIONS: u32 = 8;
/// The first protocol in which nodes report their volumes, check them before a start, and report their tasks after a
/// restore.
pub const REPORTS_VOLUMES: u32 = 9;
/// The first protocol in which nodes encrypt, list and read backups, and run backup hooks.
pub const READS_BACKUPS: u32 = 9;
/// The first protocol in which controllers keep the images of a stack's history, and remove only the images that were
/// requested.
pub const KEEPS_HISTORY_IMAGES: u32 = 9;
/// The first protocol in which nodes copy volumes by changed blocks, for moves and standby copies.
pub const COPIES_BLOCKS: u32 = 9;
/// The first protocol in which controllers record the outcomes of releases, keep the stable version of a service during a
/// rollout, and run scheduled jobs.
pub const RELEASES: u32 = 10;
/// The first protocol in which hosts run the ingress proxy, and controllers obtain its certificates.
pub const INGRESS: u32 = 11;
/// The first protocol with users, roles, the audit log and CA rotation.
pub const ACCESS: u32 = 12;
/// The first protocol with generic resources, affinities, limits of tasks, and rebalancing.
pub const PLACEMENT: u32 = 12;
/// The first protocol with sidecars.
pub const SIDECARS: u32 = 13;
/// The first protocol in which an overlay network gets further subnets as it fills.
pub const GROWING_SUBNETS: u32 = 13;
/// The first protocol in which a snapshot has each task specification only once.
pub const SHARED_SPECS: u32 = 13;
/// The first protocol in which a restored cluster compares a reported copy of a volume with the other reported ones.
pub const COMPARES_COPIES: u32 = 13;
/// The first protocol in which the first write to a relative mount abandons a move of the task's other volumes.
pub const ABANDONS_MOVES: u32 = 13;
/// The first protocol with alerts, and in which hosts keep a history of their usage.
pub const ALERTS: u32 = 14;
/// The first protocol in which hosts report anonymous volumes and host paths, and the leader chooses the copies that a task mounts.
pub const RECORDS_COPIES: u32 = 15;
/// The [`NodeDescription::protocol`] of this release.
pub const PROTOCOL: u32 = 15;

/// The properties that a node reports when it registers. Set by its agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeDescription {
    pub hostname: String,
    /// `linux`.
    pub operating_system: String,
    /// The OCI architecture name, such as `amd64` or `arm64`.
    pub architecture: String,
    /// The kernel's release.
    pub kernel: String,
    /// The version of `stackd`.
    pub version: String,
    /// CPU capacity, in millicores.
    pub cpu_millis: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// The host's own subnets and routes, excluding overlay networks and the default route. A network's subnet must not
    /// overlap them.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub routes: Vec<IpNet>,
    /// Labels from the host's own configuration file (`engine.labels.*`).
    #[serde(default)]
    pub engine_labels: BTreeMap<String, String>,
    /// The underlay MTU in bytes, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The newest version of assignments and log entries that the node's daemon can read. The leader only uses features
    /// that a node supports.
    #[serde(default)]
    pub protocol: u32,
    /// The port of the registry that the node serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<u16>,
    /// The DNS names and addresses in the `registry_certificate` of its configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub registry_names: Vec<String>,
    /// Its keys for encrypted networks. `None` if it has not announced them yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<NodeEncryption>,
    /// Recorded only once all controllers support [`PLACEMENT`].
    #[serde(default, skip_serializing_if = "Capacity::is_empty")]
    pub capacity: Capacity,
}

/// A host's announcement of its keys for encrypted networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEncryption {
    /// Increases with every key change.
    pub announcement: u64,
    /// At most two keys for sending to this host. The first is current; the other is being rotated in or out.
    pub keys: Vec<TunnelKey>,
    /// Why the host has no keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unable: Option<String>,
}

/// A key that other hosts use to send to a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TunnelKey {
    /// The WireGuard public key: 32 bytes in base64.
    pub public_key: String,
    /// The UDP listen port for this key.
    pub port: u16,
}

/// One host of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Generated by the node when it joined.
    pub id: NodeId,
    /// The hostname, with a numeric suffix if needed to make it unique.
    pub name: String,
    /// The address that its `stackd` listens on. It can change and does not identify the node.
    pub address: SocketAddr,
    /// Chosen at join. The user can change it, and the host then switches roles.
    pub role: NodeRole,
    /// Set by the user.
    #[serde(default)]
    pub availability: Availability,
    /// Set by the leader.
    #[serde(default)]
    pub readiness: Readiness,
    /// When `readiness` last changed.
    pub readiness_since: Timestamp,
    /// Set by the user (`node.labels.*`).
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Set by the agent.
    pub description: NodeDescription,
    /// The revision up to which the node has applied all its network documents. Set by the agent.
    #[serde(default)]
    pub networks_applied: u64,
    /// The revision at which the node last announced keys for encrypted networks.
    #[serde(default)]
    pub encryption_since: u64,
    /// When it joined.
    pub joined_at: Timestamp,
    /// The last change of its role, availability or labels.
    #[serde(default, skip_serializing_if = "Stamp::is_unknown")]
    pub stamp: Stamp,
    /// The user request that last changed its availability.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
}
