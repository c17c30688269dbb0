//! Pure. What happens in the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, TaskId};
use crate::name::{ServiceKey, StackName};
use crate::task::{Phase, Slot};
use crate::time::Timestamp;

/// One thing that happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// The revision of the state that shows it first. Several events may have the same one.
    pub revision: u64,
    /// By the cluster's time.
    pub time: Timestamp,
    /// To whom, and what.
    #[serde(flatten)]
    pub kind: EventKind,
}

/// To whom something happened, and what.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum EventKind {
    /// A stack.
    Stack {
        /// Its name.
        stack: StackName,
        /// What happened to it.
        action: Action,
    },
    /// A service.
    Service {
        /// `stack/service`.
        service: ServiceKey,
        /// What happened to it.
        action: Action,
    },
    /// The update of a service.
    Update {
        /// `stack/service`.
        service: ServiceKey,
        /// How it stands now.
        state: UpdateProgress,
        /// Why it does not simply go on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// A task.
    Task {
        /// Its id.
        task: TaskId,
        /// Whose replica it is.
        service: ServiceKey,
        /// Its slot.
        slot: Slot,
        /// Id of its node.
        node: NodeId,
        /// Name of its node; the id if it left.
        node_name: String,
        /// How far it has come.
        phase: Phase,
        /// It serves.
        ready: bool,
        /// How often its container was started again.
        restarts: u32,
        /// The exit code of its container, if it ended.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exit_code: Option<i32>,
        /// The reason, for people.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        message: Option<String>,
    },
    /// A host.
    Node {
        /// Its id.
        node: NodeId,
        /// Its name.
        name: String,
        /// What happened to it.
        action: NodeAction,
    },
    /// A secret that was made by hand.
    Secret {
        /// Its name.
        name: String,
        /// What happened to it.
        action: Action,
    },
    /// A config that was made by hand.
    Config {
        /// Its name.
        name: String,
        /// What happened to it.
        action: Action,
    },
    /// The backup of a volume has ended.
    Backup {
        /// Its full name.
        volume: String,
        /// The stack with the schedule.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stack: Option<StackName>,
        /// The reason, if it failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// A scheduled backup of the cluster has ended.
    ClusterBackup {
        /// The name of the controller.
        node: String,
        /// The reason, if it failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// A network between hosts.
    Network {
        /// Its full name.
        name: String,
        /// What happened to it.
        action: Action,
    },
}

/// What happened to something that users make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// It is new.
    Created,
    /// It has another specification, or runs anew.
    Updated,
    /// It has no tasks until it is started again.
    Stopped,
    /// It has tasks again.
    Started,
    /// Its tasks end, then it vanishes.
    Removing,
    /// It is gone.
    Removed,
}

/// How the update of a service stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpdateProgress {
    /// Its tasks are being replaced.
    Started,
    /// All tasks are replaced.
    Completed,
    /// Too much failed; nothing further is replaced.
    Paused,
    /// Its tasks are being returned to the previous specification.
    RollingBack,
    /// The previous specification is back.
    RolledBack,
}

/// What happened to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeAction {
    /// It is a new member.
    Joined,
    /// The leader hears it.
    Ready,
    /// The leader does not hear it any more.
    Down,
    /// Its tasks are moved away.
    Drained,
    /// It keeps its tasks and takes no new ones.
    Paused,
    /// It is a controller now.
    Promoted,
    /// It is a worker now.
    Demoted,
    /// It takes tasks again.
    Activated,
    /// It has other labels.
    Labeled,
    /// It left the cluster.
    Removed,
}

impl EventKind {
    /// The stack that it is about.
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
            Self::Labeled => "has other labels",
            Self::Removed => "removed",
        })
    }
}

/// As people read it: `task shop/web.1 on node-2: running, ready`.
impl fmt::Display for EventKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stack { stack, action } => write!(formatter, "stack {stack} {action}"),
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
