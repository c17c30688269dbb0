//! Pure. A node's assignment: a complete, versioned document derived from the state.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

use crate::capacity::NamedResources;
use crate::files::Contents;
use crate::id::{NodeId, TaskId};
use crate::ingress::AwaitedPort;
use crate::inventory::VolumeClaim;
use crate::name::{RequestId, ServiceKey};
use crate::network::AssignedNetwork;
use crate::task::{Slot, TaskSpec};

/// Whether a task should run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DesiredState {
    /// The task should run.
    Running,
    /// The task should stop. Its log and other leftovers are kept until it leaves the assignment.
    Stopped,
}

/// One task of an assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AssignedTask {
    /// The service that the task belongs to.
    pub service: ServiceKey,
    pub slot: Slot,
    pub spec: Arc<TaskSpec>,
    /// Whether the task should run now.
    pub desired: DesiredState,
    /// Pull the task's images, but do not start it yet. Sent only to nodes that support this
    /// ([`crate::node::PROTOCOL_0_2`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// The task's volume claim. Sent only to nodes that support claims ([`crate::node::PROTOCOL_0_3`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<VolumeClaim>,
    /// The task's addresses on each of its networks, by the network's full name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The task's units of named generic resources, by kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub resources: NamedResources,
    /// The task first becomes ready when it accepts connections on these TCP ports.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_ports: BTreeSet<AwaitedPort>,
    /// The services of its stack that stop after it when the host shuts down. A change of these alone starts no generation.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub depends_on: BTreeSet<crate::name::ServiceName>,
    /// The task is a canary that has not been promoted. A restore must not take it for the successor of the slot's old task.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub canary: bool,
    /// The user request that caused this, for logging.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
}

/// A registry user name and password, sent to the hosts that need it. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegistryCredential {
    pub username: String,
    /// The password or token.
    pub password: String,
}

impl std::fmt::Debug for RegistryCredential {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RegistryCredential").field("username", &self.username).finish_non_exhaustive()
    }
}

/// The complete desired state of one host. Tasks that are not listed are removed from the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    pub node: NodeId,
    /// Increases with every change to this document. Hosts reject older generations.
    pub generation: u64,
    pub tasks: BTreeMap<TaskId, AssignedTask>,
    /// Keyed by registry host and port. Includes only the registries of the tasks' images.
    #[serde(default)]
    pub registry_credentials: BTreeMap<String, RegistryCredential>,
    /// The networks that the host is attached to, by full name.
    #[serde(default)]
    pub networks: BTreeMap<String, AssignedNetwork>,
    /// The contents of the tasks' secrets and configs. Never written to the host's disk.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, crate::Content>)]
    pub contents: Contents,
    /// The host's volumes that deployed services mount, even without a task. `None` if the controllers do not track
    /// volume inventories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_volumes: Option<BTreeSet<String>>,
    /// The anonymous volumes whose mount or revision the host does not know, as after a move. The host stores these with the
    /// volumes, so that restored controllers find them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unattached_volumes: BTreeMap<String, crate::inventory::AnonymousVolume>,
    /// Sent only to nodes that support them ([`crate::node::PROTOCOL_0_4`]).
    #[serde(default, skip_serializing_if = "crate::failover::Pairings::is_empty")]
    pub pairings: crate::failover::Pairings,
}
