//! Pure. One host of the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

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

/// The [`NodeDescription::protocol`] of release 0.2.0; 0.1.0 has 0. It adds held tasks, restarts, jobs, history, edits of single
/// services, the cluster's images, moves of volumes, access to tasks, and changes of roles.
pub const PROTOCOL_0_2: u32 = 7;
/// Release 0.3.0 adds relative mounts, inventories and claims of volumes, standby copies, backup hooks, outcomes of releases, the
/// ingress, users, affinities, sidecars, growing subnets and alerts.
pub const PROTOCOL_0_3: u32 = 14;
/// In release 0.4.0, hosts report anonymous volumes and host paths, and the leader chooses the copies that a task mounts.
pub const PROTOCOL_0_4: u32 = 15;
/// The [`NodeDescription::protocol`] of this release.
pub const PROTOCOL: u32 = PROTOCOL_0_4;

/// Clients of the library may use the names that releases had for single features.
macro_rules! deprecated_gates {
    ($($name:ident = $version:literal,)*) => {$(
        #[doc(hidden)]
        #[deprecated(note = "use `PROTOCOL_0_2` or `PROTOCOL_0_3`")]
        pub const $name: u32 = $version;
    )*};
}

deprecated_gates! {
    PREPARES = 1, RESTARTS = 2, TASK_NAMES = 3, FORGETS_VOLUMES = 4, KEEPS_IMAGES = 5, MOVES_VOLUMES = 6, LEAVES = 6,
    OPENS_TASKS = 7, RUNS_JOBS = 7, EDITS = 7, SHIPS_FILES = 8, CHANGES_ROLES = 7, SWARM_OPTIONS = 8,
    REPORTS_VOLUMES = 9, READS_BACKUPS = 9, KEEPS_HISTORY_IMAGES = 9, COPIES_BLOCKS = 9, RELEASES = 10, INGRESS = 11,
    ACCESS = 12, PLACEMENT = 12, SIDECARS = 13, GROWING_SUBNETS = 13, SHARED_SPECS = 13, COMPARES_COPIES = 13,
    ABANDONS_MOVES = 13, ALERTS = 14,
}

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
    /// The underlay MTU in bytes, if known: that of its interface, or a smaller one of a path to another host.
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
    /// Recorded only once all controllers support [`PROTOCOL_0_3`].
    #[serde(default, skip_serializing_if = "Capacity::is_empty")]
    pub capacity: Capacity,
    /// The host is about to stop its containers, for a reboot or power-off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Controllers cannot connect to the node's address. It opens all connections itself, and they relay those of others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// Where its `stackd` listens on private networks. Hosts of other sites may have the same addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub private_addresses: Vec<SocketAddr>,
    /// Why it cannot have volumes with `mode: sync`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror_problem: Option<String>,
}

/// Whether an address has no route on the internet: RFC 1918, carrier-grade NAT (RFC 6598), unique local, link-local or loopback.
#[must_use]
pub const fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let is_shared = matches!(address.octets(), [100, 64..=127, ..]);
            address.is_private() || is_shared || address.is_link_local() || address.is_loopback()
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local() || address.is_loopback(),
    }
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
