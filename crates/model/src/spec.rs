//! Pure. Specifications from users, created by `stackfile`. Only the controller that accepts a deploy changes them: it adds
//! [`Image::digest`].

mod container;
mod network;

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use container::{
    AppArmorProfile, ContainerSpec, Healthcheck, Image, Logging, Mount, MountSource, NamespaceMode, NetworkMode,
    PullPolicy, Relabel, SeccompProfile, SelinuxOptions, UserNamespaceMode,
};
pub use network::{NetworkAttachment, NetworkSpec, PublishMode, PublishedPort};
pub use stack_oci::container::LOG_DRIVERS;
pub use stack_oci::{DeviceMapping, Protocol, Ulimit};

use crate::files::{FileKind, SharedFile};
use crate::lifecycle::Dependency;
use crate::name::{ServiceName, StackName};
use crate::node::{FORGETS_VOLUMES, MOVES_VOLUMES};
use crate::shipping::RelativeMount;
use crate::task::Slot;
use crate::time::Milliseconds;

/// One application: services, the volumes and the networks that they share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StackSpec {
    /// Unique in the cluster.
    pub name: StackName,
    /// By their keys in the stack file.
    pub services: BTreeMap<ServiceName, ServiceSpec>,
    /// By their keys in the stack file. A service on no network of its own is on `default`.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkSpec>,
    /// By their keys in the stack file.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// By their keys in the stack file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SharedFile>,
    /// By their keys in the stack file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<String, SharedFile>,
}

impl StackSpec {
    #[must_use]
    pub const fn empty(name: StackName) -> Self {
        Self {
            name,
            services: BTreeMap::new(),
            networks: BTreeMap::new(),
            volumes: BTreeMap::new(),
            secrets: BTreeMap::new(),
            configs: BTreeMap::new(),
        }
    }

    /// The relative mounts of all services, with the keys of their volumes.
    pub fn relative_mounts(&self) -> impl Iterator<Item = (&String, &RelativeMount)> {
        self.services.values().flat_map(|service| &service.container.relative_mounts)
    }

    /// Its secrets or its configs.
    #[must_use]
    pub const fn files(&self, kind: FileKind) -> &BTreeMap<String, SharedFile> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    /// Its secrets or its configs, to be changed.
    pub const fn files_mut(&mut self, kind: FileKind) -> &mut BTreeMap<String, SharedFile> {
        match kind {
            FileKind::Secret => &mut self.secrets,
            FileKind::Config => &mut self.configs,
        }
    }
}

/// One service of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// What each of its tasks runs.
    pub container: ContainerSpec,
    /// How many tasks.
    pub mode: ServiceMode,
    /// Where they may run.
    #[serde(default)]
    pub placement: Placement,
    /// What each may use, and what is kept free for it.
    #[serde(default)]
    pub resources: Resources,
    /// What the agent does when the container ends.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// How a changed spec reaches the tasks.
    #[serde(default)]
    pub update: UpdatePolicy,
    /// How a failed update is undone; `None`: as `update` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<UpdatePolicy>,
    /// The services of the stack that it needs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<ServiceName, Dependency>,
    /// Ports that the hosts publish.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// The networks of the stack that its tasks are on, by key.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkAttachment>,
    /// How its name is resolved on its networks.
    #[serde(default)]
    pub endpoint_mode: EndpointMode,
    /// Whether one client, by its address, is sent to the same task as long as that serves.
    #[serde(default, skip_serializing_if = "is_false")]
    pub sticky: bool,
    /// Labels of the service itself (`deploy.labels`).
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// How a service's name is resolved on its networks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EndpointMode {
    /// To one virtual address, balanced over the tasks that serve.
    #[default]
    Vip,
    /// To the addresses of the tasks that serve.
    Dnsrr,
}

/// How many tasks a service has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ServiceMode {
    /// A number of tasks, wherever they fit.
    Replicated {
        /// May be zero.
        replicas: u32,
    },
    /// One on every node that the constraints allow.
    Global,
    /// A job: each of its tasks runs until it succeeds.
    ReplicatedJob {
        /// The number of tasks that have to succeed.
        total_completions: u32,
        /// At most so many run at once; 0 is all of them.
        max_concurrent: u32,
    },
    /// A job: one task runs until it succeeds on every node that the constraints allow.
    GlobalJob,
}

impl ServiceMode {
    /// The most replicas of one service: each is a task that every controller keeps.
    pub const MOST_REPLICAS: u32 = 10_000;

    /// Its tasks are expected to end.
    #[must_use]
    pub const fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// The number of its slots. `None`: one for each node.
    #[must_use]
    pub const fn slots(self) -> Option<u32> {
        match self {
            Self::Replicated { replicas } => Some(replicas),
            Self::ReplicatedJob { total_completions, .. } => Some(total_completions),
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// The same service with another number of slots; `None`: its number depends on the nodes.
    #[must_use]
    pub const fn with_slots(self, slots: u32) -> Option<Self> {
        match self {
            Self::Replicated { .. } => Some(Self::Replicated { replicas: slots }),
            Self::ReplicatedJob { max_concurrent, .. } => {
                Some(Self::ReplicatedJob { total_completions: slots, max_concurrent })
            }
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// As stack files write it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Replicated { .. } => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob { .. } => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }
}

/// Where tasks may run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// All must hold.
    #[serde(default)]
    pub constraints: Vec<Constraint>,
    /// Spread evenly over the values of these node attributes, the first one first (`node.labels.zone`).
    #[serde(default)]
    pub spread: Vec<String>,
    /// At most so many tasks of the service on one node.
    #[serde(default)]
    pub max_replicas_per_node: Option<u32>,
    /// The node must have one of these; empty: any node. Written by Docker's clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<crate::swarm::Platform>,
}

/// One condition on a node: `node.role == controller`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    /// `node.id`, `node.hostname`, `node.ip`, `node.role`, `node.platform.os`, `node.platform.arch`, `node.labels.KEY`,
    /// `engine.labels.KEY`.
    pub attribute: String,
    /// True: must be equal. False: must differ.
    pub equal: bool,
    /// Compared without regard to case, as Swarm does.
    pub value: String,
}

/// What each task may use, and what is kept free for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// Processors that it may use, in thousandths of one.
    #[serde(default)]
    pub cpu_limit_millis: Option<u64>,
    /// Memory that it may use, in bytes.
    #[serde(default)]
    pub memory_limit_bytes: Option<u64>,
    /// Processes and threads that it may have.
    #[serde(default)]
    pub pids_limit: Option<u64>,
    /// Processors that its node keeps free for it, in thousandths of one.
    #[serde(default)]
    pub cpu_reservation_millis: u64,
    /// Memory that its node keeps free for it, in bytes.
    #[serde(default)]
    pub memory_reservation_bytes: u64,
}

/// What the agent does when a container ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartPolicy {
    /// After which ends it is started again.
    pub condition: RestartCondition,
    /// The least time between an end and the next start. `None`: at once, then growing (100 ms doubling to 60 s).
    #[serde(default)]
    pub delay: Option<Milliseconds>,
    /// The number of restarts within `window` after which the task has failed. `None`: no limit.
    #[serde(default)]
    pub max_attempts: Option<u32>,
    /// `None`: all restarts of the task count. Docker's meaning: attempts are counted in this time.
    #[serde(default)]
    pub window: Option<Milliseconds>,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self { condition: RestartCondition::Any, delay: None, max_attempts: None, window: None }
    }
}

/// After which ends a container is started again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// Never.
    None,
    /// After an exit code other than 0, a signal, or an unhealthy verdict.
    OnFailure,
    /// Always.
    #[default]
    Any,
}

/// How a changed spec reaches the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdatePolicy {
    /// The number of tasks that are replaced at once; 0 is all of them.
    pub parallelism: u32,
    /// Between one batch and the next.
    #[serde(default)]
    pub delay: Milliseconds,
    /// Which of the old and the new task comes first.
    #[serde(default)]
    pub order: UpdateOrder,
    /// What happens when more than `max_failure_ratio_permille` of the new tasks fail.
    #[serde(default)]
    pub failure_action: FailureAction,
    /// A new task that fails within this time after it was ready counts as failed.
    #[serde(default = "default_monitor")]
    pub monitor: Milliseconds,
    /// In thousandths, so that it compares exactly.
    #[serde(default)]
    pub max_failure_ratio_permille: u32,
}

const fn default_monitor() -> Milliseconds {
    Milliseconds::from_seconds(5)
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Milliseconds(0),
            order: UpdateOrder::default(),
            failure_action: FailureAction::default(),
            monitor: default_monitor(),
            max_failure_ratio_permille: 0,
        }
    }
}

/// Which of the old and the new task comes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpdateOrder {
    /// The old one ends, then the new one starts.
    #[default]
    StopFirst,
    /// The new one is ready, then the old one ends.
    StartFirst,
}

/// What happens when too many new tasks fail.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// The update stops where it is.
    #[default]
    Pause,
    /// The update goes on.
    Continue,
    /// The service returns to the spec it had before.
    Rollback,
}

/// One named volume of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// The name on the hosts; `STACK_KEY` unless said otherwise.
    #[serde(default)]
    pub name: Option<String>,
    /// `None`: `local`.
    #[serde(default)]
    pub driver: Option<String>,
    /// The driver's options.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
    /// Labels of the volume.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Made by somebody else: a host without it cannot run the task.
    #[serde(default)]
    pub external: bool,
    /// Its data can be done without: a task may find it empty on another host.
    #[serde(default, skip_serializing_if = "is_false")]
    pub start_empty: bool,
    /// Each replica has a volume of its own. In a task the name has [`SLOT`].
    #[serde(default, skip_serializing_if = "is_false")]
    pub per_replica: bool,
    /// Backups by a schedule. Tasks do not need to know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// A copy on another host. Tasks do not need to know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbySpec>,
}

/// A crash-consistent copy of a volume on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StandbySpec {
    /// The time between the starts of two rounds.
    pub every: Milliseconds,
    /// A round fails rather than pause the containers for longer.
    pub max_pause: Milliseconds,
}

/// Backups of a volume by a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSpec {
    /// A cron pattern, in UTC.
    pub schedule: String,
    /// The number of backups that are kept.
    pub keep: u32,
    /// A directory of the host with the data, or `s3://BUCKET/PREFIX`.
    pub to: String,
    /// The server of the bucket. None: that of Amazon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The region of the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The secret of the stack with the key for the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<String>,
    /// Public keys of age. Empty: the backups are not encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// The service in whose container `before` and `after` run. `None`: the only one that mounts the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Commands before the volume is read. A failure fails the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<crate::lifecycle::Hook>,
    /// Commands after it was read, also after a failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<crate::lifecycle::Hook>,
}

impl BackupSpec {
    /// Whether it has commands.
    #[must_use]
    pub const fn has_hooks(&self) -> bool {
        !self.before.is_empty() || !self.after.is_empty()
    }
}

/// The placeholder for the slot of a task.
const SLOT: &str = "{{.Task.Slot}}";

impl VolumeSpec {
    /// The name in the specification of tasks, of a volume with this full name.
    #[must_use]
    pub fn name_in_tasks(&self, name: String) -> String {
        if self.per_replica { format!("{name}.{SLOT}") } else { name }
    }

    /// The full name for one task. `self` is of its specification.
    #[must_use]
    pub fn name_for(&self, slot: Slot) -> Option<Cow<'_, str>> {
        let name = self.name.as_deref()?;
        Some(if self.per_replica { name.replace(SLOT, &slot.to_string()).into() } else { name.into() })
    }

    /// The full name without the number of the replica. `self` is of a task's specification.
    #[must_use]
    pub fn name_prefix(&self) -> Option<&str> {
        let name = self.name.as_deref()?;
        if self.per_replica { name.strip_suffix(SLOT) } else { Some(name) }
    }

    /// The earliest [`crate::NodeDescription::protocol`] that knows its fields.
    #[must_use]
    pub const fn protocol(&self) -> u32 {
        if self.standby.is_some() {
            crate::node::COPIES_BLOCKS
        } else if let Some(backup) = &self.backup
            && (backup.has_hooks() || backup.service.is_some() || !backup.recipients.is_empty())
        {
            crate::node::READS_BACKUPS
        } else if self.per_replica || self.backup.is_some() {
            MOVES_VOLUMES
        } else if self.start_empty {
            FORGETS_VOLUMES
        } else {
            0
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) const fn is_false(value: &bool) -> bool {
    !*value
}
