//! Resource usage of tasks and hosts: the responses of `GET /v1/usage` and `GET /v1/host/usage`.

use serde::{Deserialize, Serialize};
use stack_model::{NodeId, ServiceKey, TaskId};
use utoipa::ToSchema;

/// Resource usage over a few seconds or one minute.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Load {
    /// CPU usage, in millicores.
    pub cpu_millis: u64,
    /// Memory usage in bytes, excluding reclaimable page cache. For a minute, the peak.
    pub memory_bytes: u64,
    /// Network bytes received per second.
    pub received_bytes: u64,
    /// Network bytes sent per second.
    pub sent_bytes: u64,
    /// Disk bytes read per second.
    pub read_bytes: u64,
    /// Disk bytes written per second.
    pub written_bytes: u64,
}

impl Load {
    /// The sum of both.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            received_bytes: self.received_bytes.saturating_add(other.received_bytes),
            sent_bytes: self.sent_bytes.saturating_add(other.sent_bytes),
            read_bytes: self.read_bytes.saturating_add(other.read_bytes),
            written_bytes: self.written_bytes.saturating_add(other.written_bytes),
        }
    }
}

/// The resource usage of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskUsage {
    /// Id of the task.
    pub task: TaskId,
    /// `stack/service`.
    pub service: ServiceKey,
    /// Usage over the last few seconds.
    pub now: Load,
    /// Its memory limit, if any.
    pub memory_limit_bytes: Option<u64>,
    /// Per-minute usage for the last hour, oldest first.
    pub minutes: Vec<Load>,
}

/// The resource usage of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostUsage {
    /// The number of CPUs.
    pub processors: u32,
    /// CPU usage of the whole host, in millicores.
    pub cpu_millis: u64,
    /// Memory usage of the whole host, in bytes.
    pub memory_bytes: u64,
    /// Total memory, in bytes.
    pub memory_total_bytes: u64,
    /// The usage of each task.
    pub tasks: Vec<TaskUsage>,
}

/// The resource usage of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeUsage {
    /// Id of the node.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// `None` if the node did not respond.
    pub usage: Option<HostUsage>,
    /// Why it did not respond.
    pub problem: Option<String>,
}
