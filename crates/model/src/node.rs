//! Pure. One host of the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::NodeId;
use crate::name::RequestId;
use crate::stamp::Stamp;
use crate::time::Timestamp;

/// What a node may do in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// Runs tasks and holds a copy of the cluster's state.
    Controller,
    /// Runs tasks.
    Worker,
}

impl NodeRole {
    /// As people write it and as `node.role` matches it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Worker => "worker",
        }
    }
}

/// Whether new tasks may be placed on a node. Written by the user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// Takes tasks.
    #[default]
    Active,
    /// Takes no new tasks; those that it has stay.
    Pause,
    /// Takes no new tasks; those that it has are moved away.
    Drain,
}

impl Availability {
    /// As people write it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }
}

/// Whether the leader hears from a node. Written by the leader's liveness watch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// It reports in time.
    Ready,
    /// It joined and was not heard yet, or is not heard any more.
    #[default]
    Down,
}

/// The first [`NodeDescription::protocol`] whose nodes prepare a task before the one that it replaces is stopped.
pub const PREPARES: u32 = 1;
/// The first one whose controllers know how to restart services.
pub const RESTARTS: u32 = 2;
/// The first one whose nodes know further names of single tasks on a network.
pub const TASK_NAMES: u32 = 3;
/// The first one whose controllers know how to give up the data of volumes.
pub const FORGETS_VOLUMES: u32 = 4;
/// The first one whose nodes keep copies of the cluster's images, and whose controllers know them.
pub const KEEPS_IMAGES: u32 = 5;
/// The first one whose nodes and controllers move volumes.
pub const MOVES_VOLUMES: u32 = 6;
/// The first one whose hosts end their membership when they are removed.
pub const LEAVES: u32 = 6;
/// The first one whose hosts let operators into their tasks.
pub const OPENS_TASKS: u32 = 7;
/// The first one whose controllers know jobs and keep the history of stacks.
pub const RUNS_JOBS: u32 = 7;
/// The first one whose controllers change single services, pause nodes and label files.
pub const EDITS: u32 = 7;
/// The first one whose nodes keep shipped files in the volumes of relative mounts.
pub const SHIPS_FILES: u32 = 8;
/// The first one whose nodes change their role.
pub const CHANGES_ROLES: u32 = 7;
/// The first one whose controllers know address pools and the platforms of a service, and stamp an edit that changes nothing.
pub const SWARM_OPTIONS: u32 = 8;
/// The first one whose nodes report their volumes, check them before a start, and report their tasks after a restore.
pub const REPORTS_VOLUMES: u32 = 9;
/// The first one whose nodes encrypt, list and read backups, and run commands around them.
pub const READS_BACKUPS: u32 = 9;
/// The first one whose controllers keep the images of a stack's history, and remove no more images than they are told to.
pub const KEEPS_HISTORY_IMAGES: u32 = 9;
/// The first one whose nodes copy volumes by changed blocks, for moves and standby copies.
pub const COPIES_BLOCKS: u32 = 9;
/// The [`NodeDescription::protocol`] of this release.
pub const PROTOCOL: u32 = 9;

/// What a node says of itself when it registers. Written by its agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeDescription {
    /// The host's own name.
    pub hostname: String,
    /// `linux`.
    pub operating_system: String,
    /// As OCI images name it: `amd64`, `arm64`.
    pub architecture: String,
    /// The kernel's release.
    pub kernel: String,
    /// The version of `stackd`.
    pub version: String,
    /// Processors, in thousandths of one.
    pub cpu_millis: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// What the host reaches otherwise than by the networks between hosts: its own subnets and routes, but no default
    /// route. A network's subnet must not meet one.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub routes: Vec<IpNet>,
    /// Labels from the host's own configuration file (`engine.labels.*`).
    #[serde(default)]
    pub engine_labels: BTreeMap<String, String>,
    /// What a packet may have between it and the other hosts, in bytes; `None`: it does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The newest forms of assignments and log entries that its daemon reads. The leader uses none that a node does not know.
    #[serde(default)]
    pub protocol: u32,
    /// The port of the registry that it offers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<u16>,
    /// The DNS names and addresses in the `registry_certificate` of its configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub registry_names: Vec<String>,
    /// How it takes part in encrypted networks; `None`: it has not said so yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<NodeEncryption>,
}

/// How a host takes part in encrypted networks, as it says itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEncryption {
    /// Grows with every change of the keys.
    pub announcement: u64,
    /// The keys by which others may send to it, at most two: the first is the one to use. The other one is going, or coming.
    pub keys: Vec<TunnelKey>,
    /// Why it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unable: Option<String>,
}

/// A key by which others send to a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TunnelKey {
    /// Of WireGuard: 32 bytes in base64.
    pub public_key: String,
    /// The UDP port that it is listened for on.
    pub port: u16,
}

/// One host of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Drawn by the node when it joined.
    pub id: NodeId,
    /// Unique among the nodes; the hostname, with a number where that is taken.
    pub name: String,
    /// Where its `stackd` listens. Data, not identity: it may change.
    pub address: SocketAddr,
    /// Chosen at join. The user can change it, and the host follows.
    pub role: NodeRole,
    /// Written by the user.
    #[serde(default)]
    pub availability: Availability,
    /// Written by the leader.
    #[serde(default)]
    pub readiness: Readiness,
    /// When `readiness` last changed.
    pub readiness_since: Timestamp,
    /// Written by the user (`node.labels.*`).
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Written by the agent.
    pub description: NodeDescription,
    /// The revision as of which everything that its networks' documents say is in force on it. Written by the agent.
    #[serde(default)]
    pub networks_applied: u64,
    /// The revision at which it last announced keys for encrypted networks.
    #[serde(default)]
    pub encryption_since: u64,
    /// When it joined.
    pub joined_at: Timestamp,
    /// The last change of its role, availability or labels.
    #[serde(default, skip_serializing_if = "Stamp::is_unknown")]
    pub stamp: Stamp,
    /// The user's request that last changed its availability.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
}
