//! Pure. Cluster events.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, TaskId};
use crate::name::{ServiceKey, StackName};
use crate::task::{Phase, Slot};
use crate::time::Timestamp;

/// A cluster event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// The state revision that caused the event. Several events can share a revision.
    pub revision: u64,
    /// When the event occurred, in cluster time.
    pub time: Timestamp,
    /// The event's subject and action.
    #[serde(flatten)]
    pub kind: EventKind,
}

/// The subject and action of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum EventKind {
    /// A stack changed.
    Stack {
        stack: StackName,
        action: Action,
        /// The change is the failover of this volume. Clients of earlier releases cannot read further kinds of events.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failover: Option<Box<VolumeFailover>>,
    },
    /// A service changed.
    Service {
        /// `stack/service`.
        service: ServiceKey,
        action: Action,
    },
    /// A service's rolling update changed state.
    Update {
        /// `stack/service`.
        service: ServiceKey,
        /// The new state of the update.
        state: UpdateProgress,
        /// Why the update was paused or rolled back.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// A task's status changed.
    Task {
        task: TaskId,
        /// The service that the task belongs to.
        service: ServiceKey,
        slot: Slot,
        /// Id of its node.
        node: NodeId,
        /// The node's name, or its id if it has left the cluster.
        node_name: String,
        phase: Phase,
        /// Whether the task is ready to serve traffic.
        ready: bool,
        /// The container's restart count.
        restarts: u32,
        /// The container's exit code, if it has exited.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exit_code: Option<i32>,
        /// A human-readable reason.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        message: Option<String>,
    },
    /// A node changed.
    Node { node: NodeId, name: String, action: NodeAction },
    /// A manually created secret changed.
    Secret { name: String, action: Action },
    /// A manually created config changed.
    Config { name: String, action: Action },
    /// A volume backup finished.
    Backup {
        /// The volume's full name.
        volume: String,
        /// The stack that defines the schedule.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stack: Option<StackName>,
        /// The reason, if it failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// A scheduled cluster backup finished.
    ClusterBackup {
        /// The name of the controller.
        node: String,
        /// The reason, if it failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// An overlay network changed.
    Network {
        /// The network's full name.
        name: String,
        action: Action,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeFailover {
    /// The volume's full name.
    pub volume: String,
    #[serde(flatten)]
    pub failover: crate::failover::Failover,
}

/// What happened to a user-created object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// It was created.
    Created,
    /// The object's specification changed, or the object was restarted.
    Updated,
    /// The object was stopped, and has no tasks until it is started again.
    Stopped,
    /// It was started after a stop.
    Started,
    /// The object's tasks are stopping, after which it is removed.
    Removing,
    /// It was removed.
    Removed,
}

/// The state of a service's rolling update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpdateProgress {
    /// Its tasks are being replaced.
    Started,
    /// All tasks have been replaced.
    Completed,
    /// Too many tasks failed; no more are replaced.
    Paused,
    /// Its tasks are being rolled back to the previous specification.
    RollingBack,
    /// The previous specification has been restored.
    RolledBack,
}

/// What happened to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeAction {
    /// It joined the cluster.
    Joined,
    /// The leader is receiving its heartbeats.
    Ready,
    /// The leader has stopped receiving its heartbeats.
    Down,
    /// Its tasks are being moved to other nodes.
    Drained,
    /// It keeps its tasks and accepts no new ones.
    Paused,
    /// It became a controller.
    Promoted,
    /// It became a worker.
    Demoted,
    /// It accepts tasks again.
    Activated,
    /// Its labels changed.
    Labeled,
    /// It left the cluster.
    Removed,
}

impl EventKind {
    /// The stack that the event concerns.
    #[must_use]
    pub const fn stack(&self) -> Option<&StackName> {
        match self {
            Self::Stack { stack, .. } => Some(stack),
            Self::Service { service, .. } | Self::Update { service, .. } | Self::Task { service, .. } => {
                Some(&service.stack)
            }
            Self::Backup { stack, .. } => stack.as_ref(),
            Self::Node { .. }
            | Self::Secret { .. }
            | Self::Config { .. }
            | Self::Network { .. }
            | Self::ClusterBackup { .. } => None,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Created => "created",
            Self::Updated => "updated",
            Self::Stopped => "stopped",
            Self::Started => "started",
            Self::Removing => "is being removed",
            Self::Removed => "removed",
        })
    }
}

impl fmt::Display for UpdateProgress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Started => "started",
            Self::Completed => "completed",
            Self::Paused => "paused",
            Self::RollingBack => "is being rolled back",
            Self::RolledBack => "rolled back",
        })
    }
}

impl fmt::Display for NodeAction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Joined => "joined",
            Self::Ready => "is ready",
            Self::Down => "is down",
            Self::Drained => "drained",
            Self::Paused => "paused",
            Self::Promoted => "promoted",
            Self::Demoted => "demoted",
            Self::Activated => "activated",
            Self::Labeled => "labels changed",
            Self::Removed => "removed",
        })
    }
}

/// Formats the event for humans: `task shop/web.1 on node-2: running, ready`.
impl fmt::Display for EventKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stack { failover: Some(one), .. } => write!(formatter, "volume {} {}", one.volume, one.failover),
            Self::Stack { stack, action, failover: None } => write!(formatter, "stack {stack} {action}"),
            Self::Service { service, action } => write!(formatter, "service {service} {action}"),
            Self::Update { service, state, reason } => {
                write!(formatter, "update of {service} {state}")?;
                reason.as_ref().map_or(Ok(()), |reason| write!(formatter, ": {reason}"))
            }
            Self::Task { service, slot, node_name, phase, ready, restarts, message, .. } => {
                write!(formatter, "task {service}.{slot} on {node_name}: {phase}")?;
                if *ready {
                    formatter.write_str(", ready")?;
                }
                match restarts {
                    0 => {}
                    1 => formatter.write_str(", 1 restart")?,
                    restarts => write!(formatter, ", {restarts} restarts")?,
                }
                message.as_ref().map_or(Ok(()), |message| write!(formatter, ": {message}"))
            }
            Self::Node { name, action, .. } => write!(formatter, "node {name} {action}"),
            Self::Backup { volume, problem: None, .. } => write!(formatter, "backup of volume {volume} completed"),
            Self::Backup { volume, problem: Some(problem), .. } => {
                write!(formatter, "backup of volume {volume} failed: {problem}")
            }
            Self::ClusterBackup { node, problem: None } => {
                write!(formatter, "backup of the cluster on {node} completed")
            }
            Self::ClusterBackup { node, problem: Some(problem) } => {
                write!(formatter, "backup of the cluster on {node} failed: {problem}")
            }
            Self::Secret { name, action } => write!(formatter, "secret {name} {action}"),
            Self::Config { name, action } => write!(formatter, "config {name} {action}"),
            Self::Network { name, action } => write!(formatter, "network {name} {action}"),
        }
    }
}
