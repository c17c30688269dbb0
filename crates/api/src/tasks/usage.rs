//! What tasks and hosts use: answers of `GET /v1/usage` and `GET /v1/host/usage`.

use serde::{Deserialize, Serialize};
use stack_model::{NodeId, ServiceKey, TaskId};
use utoipa::ToSchema;

/// What something uses of a host, in some seconds or a minute.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Load {
    /// Thousandths of a processor.
    pub cpu_millis: u64,
    /// Bytes of memory, without the page cache that the kernel can take back. Of a minute: the most.
    pub memory_bytes: u64,
    /// Bytes received from networks, each second.
    pub received_bytes: u64,
    /// Bytes sent to networks, each second.
    pub sent_bytes: u64,
    /// Bytes read from disks, each second.
    pub read_bytes: u64,
    /// Bytes written to disks, each second.
    pub written_bytes: u64,
}

impl Load {
    /// Both together.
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

/// What a task uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskUsage {
    /// Id of the task.
    pub task: TaskId,
    /// `stack/service`.
    pub service: ServiceKey,
    /// In the last seconds.
    pub now: Load,
    /// The limit of its memory, if there is one.
    pub memory_limit_bytes: Option<u64>,
    /// Each minute of the last hour, the newest last.
    pub minutes: Vec<Load>,
}

/// What a host uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostUsage {
    /// Its processors.
    pub processors: u32,
    /// Thousandths of a processor that everything on it uses.
    pub cpu_millis: u64,
    /// Memory that everything on it uses, in bytes.
    pub memory_bytes: u64,
    /// All its memory, in bytes.
    pub memory_total_bytes: u64,
    /// Its tasks.
    pub tasks: Vec<TaskUsage>,
}

/// What a node uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeUsage {
    /// Id of the node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// `None`: it did not say.
    pub usage: Option<HostUsage>,
    /// Why it did not.
    pub problem: Option<String>,
}
