//! Pure. The report of a host, written by its agent.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_oci::Health;
use utoipa::ToSchema;

use crate::assignment::Assignment;
use crate::id::{NodeId, TaskId};
use crate::inventory::Inventory;
use crate::name::ServiceKey;
use crate::network::NetworkService;
use crate::task::Phase;
use crate::time::Timestamp;

/// What a host saw of one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskStatus {
    /// Only moves forward.
    pub phase: Phase,
    /// The container runs, and is healthy where it has a health check.
    pub ready: bool,
    /// `None`: no health check, or not running.
    #[serde(default)]
    pub health: Option<Health>,
    /// How often the container was started again within this task.
    #[serde(default)]
    pub restarts: u32,
    /// Why it is not further: the last failure, what is waited for, when it is tried again. For people.
    #[serde(default)]
    pub message: Option<String>,
    /// Of the container's last end; 128 + signal where a signal ended it.
    #[serde(default)]
    pub exit_code: Option<i32>,
    /// The last end was the kernel's out-of-memory killer's doing.
    #[serde(default)]
    pub out_of_memory: bool,
    /// How the container ended before it was started again. For people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_end: Option<String>,
    /// The engine's id of its container.
    #[serde(default)]
    pub container: Option<String>,
    /// The container's first process, in the host's process namespace.
    #[serde(default)]
    pub pid: Option<u32>,
    /// Its images are on the host: a held task can start at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prepared: bool,
    /// Its images could not be fetched, several times in a row.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_image: bool,
    /// The full names of its relative mounts' volumes that a container on this host has written to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub written_volumes: BTreeSet<String>,
    /// The paths in its container with an anonymous volume, such as an image's `VOLUME`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub anonymous_volumes: BTreeSet<String>,
    /// When `phase` or `ready` last changed, by the host's clock.
    pub since: Timestamp,
}

impl TaskStatus {
    /// What a task has before its node has said anything.
    #[must_use]
    pub const fn assigned(now: Timestamp) -> Self {
        Self {
            phase: Phase::Assigned,
            ready: false,
            health: None,
            restarts: 0,
            message: None,
            exit_code: None,
            out_of_memory: false,
            last_end: None,
            container: None,
            pid: None,
            prepared: false,
            lacks_image: false,
            written_volumes: BTreeSet::new(),
            anonymous_volumes: BTreeSet::new(),
            since: now,
        }
    }
}

/// What a host says of all its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// Who says it; checked against the certificate.
    pub node: NodeId,
    /// The assignment that it speaks of.
    pub generation: u64,
    /// Every task that it has, or only those that changed since its last accepted report.
    pub tasks: BTreeMap<TaskId, TaskStatus>,
    /// Sent only for an assignment with [`crate::Assignment::kept_volumes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inventory: Option<Inventory>,
}

/// What a host did before it heard of a restore of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostState {
    /// Its last one, without secrets and registry credentials.
    pub assignment: Assignment,
    /// The services on each of its networks, by the network's full name.
    pub services: BTreeMap<String, BTreeMap<ServiceKey, NetworkService>>,
    /// With its inventory.
    pub report: Report,
}
