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
use crate::spec::Protocol;
use crate::task::Phase;
use crate::time::{Milliseconds, Timestamp};

/// The message of a task while its container is created.
pub const CREATING: &str = "creating the container";
/// The message of a task during the first start of its container.
pub const STARTING: &str = "starting";
/// How long a task may refuse the port of a route before its release fails.
pub const LISTEN_TIMEOUT: Milliseconds = Milliseconds::from_seconds(60);

/// The observed state of one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskStatus {
    /// The lifecycle phase, which only moves forward.
    pub phase: Phase,
    /// The container is running, and healthy if it has a health check.
    pub ready: bool,
    /// `None` if there is no health check or the container is not running.
    #[serde(default)]
    pub health: Option<Health>,
    /// The container's restart count within this task.
    #[serde(default)]
    pub restarts: u32,
    /// A human-readable reason why the task is not progressing: the last failure, what it is waiting for, or when it
    /// retries.
    #[serde(default)]
    pub message: Option<String>,
    /// The container's last exit code; 128 + signal if it was killed by a signal.
    #[serde(default)]
    pub exit_code: Option<i32>,
    /// The last exit was caused by the OOM killer.
    #[serde(default)]
    pub out_of_memory: bool,
    /// A human-readable description of how the container exited before its last restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_end: Option<String>,
    /// The container's last exits, oldest first. A requested stop is not among them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exits: Vec<Exit>,
    /// The engine's id of its container.
    #[serde(default)]
    pub container: Option<String>,
    /// The pid of the container's main process in the host's pid namespace.
    #[serde(default)]
    pub pid: Option<u32>,
    /// The task's images are on the host, so a held task can start immediately.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prepared: bool,
    /// Pulling the task's images failed several times in a row.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_image: bool,
    /// The task has refused one of its awaited ports for a minute.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub listen_timed_out: bool,
    /// The targets of its published ports, and the awaited ports of a canary, that have a listener, except on loopback. `None` if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listening_ports: Option<BTreeSet<Port>>,
    /// The full names of the volumes behind the task's relative mounts that a container on this host has written to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub written_volumes: BTreeSet<String>,
    /// The paths in its container with an anonymous volume, such as an image's `VOLUME`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub anonymous_volumes: BTreeSet<String>,
    /// The host paths that its container can write to, each with whether it is on a disk of the host.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_paths: BTreeMap<String, bool>,
    /// When `phase` or `ready` last changed, by the host's clock.
    pub since: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct Port {
    pub number: u16,
    pub protocol: Protocol,
}

impl Port {
    #[must_use]
    pub const fn tcp(number: u16) -> Self {
        Self { number, protocol: Protocol::Tcp }
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol.as_str())
    }
}

/// One exit of a task's container. The times are from its host's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Exit {
    /// When the container was started.
    pub started_at: Timestamp,
    /// When it exited.
    pub time: Timestamp,
    /// The exit code; 128 + signal if it was killed by a signal.
    pub code: i32,
    /// It was killed by the OOM killer.
    pub out_of_memory: bool,
    /// A human-readable description.
    pub reason: String,
}

impl Exit {
    /// The number of exits kept for each task.
    pub const MAX_KEPT: usize = 3;
    /// The maximum size of a `reason` in bytes, because every controller stores it.
    pub const MAX_REASON_BYTES: usize = 256;
    /// How the `reason` begins if the agent has stopped an unhealthy container.
    pub const UNHEALTHY: &str = "stopped: its health check failed";
}

/// In the message of a task, this stands between the failure of a step and the delay of its next attempt.
pub const RETRY_SEPARATOR: &str = "; trying again after ";

/// Whether the message of a task says that a step has failed and will be retried.
#[must_use]
pub fn is_retry(message: Option<&str>) -> bool {
    message.is_some_and(|message| message.contains(RETRY_SEPARATOR))
}

impl TaskStatus {
    /// The initial status, before the node has reported anything.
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
            exits: Vec::new(),
            container: None,
            pid: None,
            prepared: false,
            lacks_image: false,
            listen_timed_out: false,
            listening_ports: None,
            written_volumes: BTreeSet::new(),
            anonymous_volumes: BTreeSet::new(),
            host_paths: BTreeMap::new(),
            since: now,
        }
    }

    /// Whether the task has had a failure, even one that is retried. Otherwise a task that is not ready is only slow.
    #[must_use]
    pub fn has_had_failure(&self) -> bool {
        self.exit_code.is_some()
            || self.lacks_image
            || self.listen_timed_out
            || self.phase.is_terminal()
            || self.health == Some(Health::Unhealthy)
            || is_retry(self.message.as_deref())
    }
}

/// A host's status report for its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// The reporting node; verified against its certificate.
    pub node: NodeId,
    /// The generation of the assignment that the report refers to.
    pub generation: u64,
    /// All of the node's tasks, or only those that changed since its last accepted report.
    pub tasks: BTreeMap<TaskId, TaskStatus>,
    /// The host's volumes. Sent only if the assignment has [`crate::Assignment::kept_volumes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inventory: Option<Inventory>,
}

impl Report {
    /// Leaves out what controllers before [`crate::node::PROTOCOL_0_4`] would drop, so that all reach the same state.
    pub fn omit_newer_fields(&mut self) {
        for status in self.tasks.values_mut() {
            status.host_paths.clear();
            status.listening_ports = None;
        }
        if let Some(inventory) = &mut self.inventory {
            inventory.anonymous.clear();
            inventory.empty.clear();
            inventory.mounts.clear();
            inventory.images.clear();
            inventory.standbys.values_mut().for_each(|copy| copy.replicas.clear());
        }
    }
}

/// A host's state from before it learned of a cluster restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostState {
    /// Its last assignment, without secrets and registry credentials.
    pub assignment: Assignment,
    /// The services on each of its networks, by the network's full name.
    pub services: BTreeMap<String, BTreeMap<ServiceKey, NetworkService>>,
    /// Its full report, including the inventory.
    pub report: Report,
}
