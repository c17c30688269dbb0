//! Pure. Specifications from users, created by `stackfile`. Only the controller that accepts a deploy changes them: it adds
//! [`Image::digest`].

mod container;
mod network;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use container::{
    AppArmorProfile, ContainerSpec, Healthcheck, Image, Logging, Mount, MountSource, NamespaceMode, NetworkMode,
    PullPolicy, Relabel, SeccompProfile, SelinuxOptions, UserNamespaceMode,
};
pub use network::{NetworkAttachment, NetworkSpec, PublishMode, PublishedPort};
pub use stack_oci::container::LOG_DRIVERS;
pub use stack_oci::linux::{CAPABILITIES, SIGNALS, ULIMITS};
pub use stack_oci::{DeviceMapping, Protocol, Ulimit};

use crate::files::{FileKind, SharedFile};
use crate::ingress::IngressRoute;
use crate::job::JobSchedule;
use crate::lifecycle::{Dependency, DependencyCondition};
use crate::name::{ServiceName, StackName};
use crate::node::{PROTOCOL_0_2, PROTOCOL_0_3};
use crate::shipping::RelativeMount;
use crate::task::Slot;
use crate::time::Milliseconds;

/// One application: its services and the volumes and networks that they share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StackSpec {
    /// Unique in the cluster.
    pub name: StackName,
    /// The services, by their keys in the stack file.
    pub services: BTreeMap<ServiceName, ServiceSpec>,
    /// The networks, by their keys in the stack file. A service that lists no network is attached to `default`.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkSpec>,
    /// The volumes, by their keys in the stack file.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// The secrets, by their keys in the stack file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SharedFile>,
    /// The configs, by their keys in the stack file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<String, SharedFile>,
}

impl StackSpec {
    /// Whether a service or the backup of one of its volumes reads a secret or config.
    #[must_use]
    pub fn needs_file(&self, service: &ServiceSpec, kind: FileKind, key: &str) -> bool {
        let mounted =
            self.volumes.iter().filter(|(volume, _)| kind == FileKind::Secret && service.mounts_volume(volume));
        let mut credentials = mounted.filter_map(|(_, volume)| volume.backup.as_ref()?.credentials.as_deref());
        service.file_keys(kind).any(|used| used == key) || credentials.any(|used| used == key)
    }

    /// Whether a service runs once for each version: a job, or a service whose completion another one awaits.
    #[must_use]
    pub fn runs_once(&self, name: &ServiceName) -> bool {
        let mut dependencies = self.services.values().filter_map(|service| service.depends_on.get(name));
        self.services.get(name).is_some_and(|service| service.mode.is_job() && service.schedule.is_none())
            || dependencies.any(|dependency| dependency.condition == DependencyCondition::Completed)
    }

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

    /// The secrets or configs, depending on `kind`.
    #[must_use]
    pub const fn files(&self, kind: FileKind) -> &BTreeMap<String, SharedFile> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    /// The secrets or configs, mutably.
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
    /// Determines the number of tasks.
    pub mode: ServiceMode,
    /// Where its tasks may run.
    #[serde(default)]
    pub placement: Placement,
    /// The limits and reservations of each task.
    #[serde(default)]
    pub resources: Resources,
    /// What the agent does when the container exits.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// How spec changes are rolled out.
    #[serde(default)]
    pub update: UpdatePolicy,
    /// How a failed update is rolled back. `None` uses `update`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<UpdatePolicy>,
    /// The services in the stack that it depends on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<ServiceName, Dependency>,
    /// Ports that the hosts publish.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// The stack networks that its tasks are attached to, by key.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkAttachment>,
    /// How its name is resolved on its networks.
    #[serde(default)]
    pub endpoint_mode: EndpointMode,
    /// Whether a client address sticks to one task while that task is ready.
    #[serde(default, skip_serializing_if = "is_false")]
    pub sticky: bool,
    /// Labels of the service itself (`deploy.labels`).
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The HTTP routes that lead to it on every host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<IngressRoute>,
    /// An update starts this many extra tasks, and replaces no task until they are promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<u32>,
    /// Runs a job at these times instead of once for each version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<JobSchedule>,
    /// How often the cluster checks its image for a new digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh: Option<Milliseconds>,
}

impl ServiceSpec {
    /// Whether it is on a network of its stack.
    #[must_use]
    pub fn uses_network(&self, key: &str) -> bool {
        self.networks.contains_key(key) || (self.networks.is_empty() && key == "default")
    }

    /// Whether it mounts a volume of its stack.
    #[must_use]
    pub fn mounts_volume(&self, key: &str) -> bool {
        let mut sources = self.container.mounts.iter().map(|mount| &mount.source);
        sources.any(|source| matches!(source, MountSource::Volume { name: Some(name), .. } if name == key))
    }

    /// Whether it asks for its replicas to run on several nodes.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let slots = self.mode.slots().unwrap_or(0);
        slots > 1
            && (self.placement.max_replicas_per_node.is_some_and(|limit| limit < slots)
                || !self.placement.spread.is_empty()
                || self.ports.iter().any(|port| port.mode == PublishMode::Host))
    }

    /// The keys of the secrets or configs that its container or its routes use.
    pub fn file_keys(&self, kind: FileKind) -> impl Iterator<Item = &String> {
        let of_routes = self.ingress.iter().filter(move |_| kind == FileKind::Secret).flat_map(IngressRoute::secrets);
        self.container.files(kind).iter().map(|file| &file.source).chain(of_routes)
    }

    /// The label of a job that was generated from a `pre_start` step. Its value is the name of the step's service.
    pub const PRE_START_LABEL: &str = "stack.pre-start-of";

    /// The service for which this job is a `pre_start` step.
    #[must_use]
    pub fn pre_start_of(&self) -> Option<&str> {
        self.labels.get(Self::PRE_START_LABEL).map(String::as_str)
    }
}

/// How a service's name is resolved on its networks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EndpointMode {
    /// The name resolves to one VIP, load-balanced across the ready tasks.
    #[default]
    Vip,
    /// The name resolves to the addresses of the ready tasks.
    Dnsrr,
}

/// How many tasks a service has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ServiceMode {
    /// A fixed number of tasks, on any nodes that fit.
    Replicated {
        /// May be zero.
        replicas: u32,
    },
    /// One task on every node that the constraints allow.
    Global,
    /// A job: each of its tasks runs until it succeeds.
    ReplicatedJob {
        /// The number of tasks that must succeed.
        total_completions: u32,
        /// The maximum number of concurrent tasks; 0 means unlimited.
        max_concurrent: u32,
    },
    /// A job: one task runs until it succeeds on every node that the constraints allow.
    GlobalJob,
}

impl ServiceMode {
    /// The maximum replica count of a service, because every controller stores every task.
    pub const MAX_REPLICAS: u32 = 10_000;
    #[deprecated = "renamed to `MAX_REPLICAS`"]
    pub const MOST_REPLICAS: u32 = Self::MAX_REPLICAS;

    /// Whether its tasks are expected to exit.
    #[must_use]
    pub const fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// The number of slots, or `None` if there is one per node.
    #[must_use]
    pub const fn slots(self) -> Option<u32> {
        match self {
            Self::Replicated { replicas } => Some(replicas),
            Self::ReplicatedJob { total_completions, .. } => Some(total_completions),
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// The same mode with a different number of slots, or `None` if the number depends on the nodes.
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

    /// The spelling used in stack files.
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
    /// The constraints, all of which must hold.
    #[serde(default)]
    pub constraints: Vec<Constraint>,
    /// Node attributes to spread tasks evenly over, in order of priority (`node.labels.zone`).
    #[serde(default)]
    pub spread: Vec<String>,
    /// The maximum number of the service's tasks on one node.
    #[serde(default)]
    pub max_replicas_per_node: Option<u32>,
    /// The node must have one of these platforms; empty allows any. Set by Docker clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<crate::swarm::Platform>,
    /// The node must have a task of each of these services of the stack.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub affinity: BTreeSet<ServiceName>,
    /// The node must have no task of these services of the stack.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub anti_affinity: BTreeSet<ServiceName>,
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
    /// Compared case-insensitively, as in Swarm.
    pub value: String,
}

/// The limits and reservations of each task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// The CPU limit, in millicores.
    #[serde(default)]
    pub cpu_limit_millis: Option<u64>,
    /// The memory limit, in bytes.
    #[serde(default)]
    pub memory_limit_bytes: Option<u64>,
    /// The maximum number of processes and threads.
    #[serde(default)]
    pub pids_limit: Option<u64>,
    /// The CPU reservation, in millicores.
    #[serde(default)]
    pub cpu_reservation_millis: u64,
    /// The memory reservation, in bytes.
    #[serde(default)]
    pub memory_reservation_bytes: u64,
}

/// What the agent does when a container exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartPolicy {
    /// Which exits trigger a restart.
    pub condition: RestartCondition,
    /// The minimum delay before a restart. `None` restarts immediately, then backs off (100 ms doubling to 60 s).
    #[serde(default)]
    pub delay: Option<Milliseconds>,
    /// The task fails after this many restarts within `window`. `None` means no limit.
    #[serde(default)]
    pub max_attempts: Option<u32>,
    /// The period in which attempts are counted, as in Docker. `None` counts all restarts of the task.
    #[serde(default)]
    pub window: Option<Milliseconds>,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self { condition: RestartCondition::Any, delay: None, max_attempts: None, window: None }
    }
}

/// Which exits trigger a container restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// Never.
    None,
    /// After a non-zero exit code, a signal, or becoming unhealthy.
    OnFailure,
    /// Always.
    #[default]
    Any,
}

/// How spec changes are rolled out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdatePolicy {
    /// The number of tasks replaced at once; 0 means all.
    pub parallelism: u32,
    /// The delay between batches.
    #[serde(default)]
    pub delay: Milliseconds,
    /// Whether the old task stops before or after the new one starts.
    #[serde(default)]
    pub order: UpdateOrder,
    /// What happens when more than `max_failure_ratio_permille` of the new tasks fail.
    #[serde(default)]
    pub failure_action: FailureAction,
    /// A new task that fails within this time after becoming ready counts as an update failure.
    #[serde(default = "default_monitor")]
    pub monitor: Milliseconds,
    /// The tolerated failure ratio, in thousandths so that it compares exactly.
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

/// Whether the old task stops before or after the new one starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpdateOrder {
    /// Stop the old task, then start the new one.
    #[default]
    StopFirst,
    /// Stop the old task once the new one is ready.
    StartFirst,
}

/// What happens when too many new tasks fail.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// Pause the update.
    #[default]
    Pause,
    /// Continue the update.
    Continue,
    /// Roll back to the previous spec.
    Rollback,
}

/// One named volume of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// The name on the hosts; defaults to `STACK_KEY`.
    #[serde(default)]
    pub name: Option<String>,
    /// Defaults to `local`.
    #[serde(default)]
    pub driver: Option<String>,
    /// The driver's options.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
    /// Labels of the volume.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Created outside the stack. A host without it cannot run the task.
    #[serde(default)]
    pub external: bool,
    /// The volume's data is expendable: a task may start on another host with an empty volume.
    #[serde(default, skip_serializing_if = "is_false")]
    pub start_empty: bool,
    /// Each replica has its own volume. In a task's spec, the name contains [`SLOT`].
    #[serde(default, skip_serializing_if = "is_false")]
    pub per_replica: bool,
    /// Scheduled backups. Not part of the task spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// A standby copy on another host. A task spec has only [`StandbySpec::in_tasks`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbySpec>,
}

/// A crash-consistent copy of a volume on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StandbySpec {
    /// The time between the starts of two rounds.
    pub every: Milliseconds,
    /// The maximum time that a round may pause the containers before it fails.
    pub max_pause: Milliseconds,
    /// The leader promotes the copy when the volume's host is lost.
    #[serde(default, skip_serializing_if = "is_false")]
    pub auto_failover: bool,
    /// The oldest round that the leader may promote. `None`: only a synchronous copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss: Option<Milliseconds>,
    /// For a synchronous copy: the minimum size of the volume's image, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_size: Option<u64>,
}

impl StandbySpec {
    /// A copy in rounds, which only a user promotes.
    #[must_use]
    pub const fn rounds(every: Milliseconds, max_pause: Milliseconds) -> Self {
        Self { every, max_pause, auto_failover: false, max_loss: None, sync_size: None }
    }

    /// The part that a host needs before a task starts, so that a change of it replaces the task.
    #[must_use]
    pub fn in_tasks(self) -> Option<Self> {
        self.sync_size.map(|_| Self { sync_size: self.sync_size, ..Self::rounds(Milliseconds(0), Milliseconds(0)) })
    }
}

/// Scheduled backups of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSpec {
    /// A cron pattern, in UTC.
    pub schedule: String,
    /// The number of backups to keep.
    pub keep: u32,
    /// A directory on the volume's host, or `s3://BUCKET/PREFIX`.
    pub to: String,
    /// The S3 endpoint. Defaults to Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The region of the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The stack secret that holds the bucket's credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<String>,
    /// age public keys. If empty, backups are not encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// The service in whose container `before` and `after` run. Defaults to the only one that mounts the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Commands to run before the volume is read. A failure fails the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<crate::lifecycle::Hook>,
    /// Commands to run after the volume is read, even after a failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<crate::lifecycle::Hook>,
}

impl BackupSpec {
    /// Whether it has `before` or `after` commands.
    #[must_use]
    pub const fn has_hooks(&self) -> bool {
        !self.before.is_empty() || !self.after.is_empty()
    }
}

/// The placeholder for the slot of a task.
pub const SLOT: &str = "{{.Task.Slot}}";

impl VolumeSpec {
    /// The name that task specs use for the volume with this full name.
    #[must_use]
    pub fn name_in_tasks(&self, name: String) -> String {
        if self.per_replica { format!("{name}.{SLOT}") } else { name }
    }

    /// The full volume name for one slot. `self` must come from a task spec.
    #[must_use]
    pub fn name_for(&self, slot: Slot) -> Option<Cow<'_, str>> {
        let name = self.name.as_deref()?;
        Some(if self.per_replica { name.replace(SLOT, &slot.to_string()).into() } else { name.into() })
    }

    /// Whether its data is on one node's disk: not on shared storage, and not in memory.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.driver.as_deref().is_none_or(|driver| driver == "local")
            && self.driver_options.get("type").is_none_or(|kind| crate::inventory::is_local_file_system(kind))
    }

    /// The replica whose volume has this full name: the first one, if all share it. `self` must come from a task spec.
    #[must_use]
    pub fn slot_of(&self, name: &str) -> Option<Slot> {
        let rest = name.strip_prefix(self.name_prefix()?)?;
        let digits = rest.split(|character: char| !character.is_ascii_digit()).next();
        let slot = Slot::Replica(if self.per_replica { digits?.parse().ok()? } else { 1 });
        (self.name_for(slot)? == name).then_some(slot)
    }

    /// The full name up to the replica number. `self` must come from a task spec.
    #[must_use]
    pub fn name_prefix(&self) -> Option<&str> {
        let name = self.name.as_deref()?;
        if self.per_replica { name.split(SLOT).next() } else { Some(name) }
    }

    /// The earliest [`crate::NodeDescription::protocol`] that supports the fields set on this volume.
    #[must_use]
    pub const fn protocol(&self) -> u32 {
        let has_backup_options = match &self.backup {
            Some(backup) => backup.has_hooks() || backup.service.is_some() || !backup.recipients.is_empty(),
            None => false,
        };
        if matches!(
            self.standby,
            Some(
                StandbySpec { auto_failover: true, .. }
                    | StandbySpec { sync_size: Some(_), .. }
                    | StandbySpec { max_loss: Some(_), .. }
            )
        ) {
            crate::node::PROTOCOL_0_4
        } else if self.standby.is_some() || has_backup_options {
            PROTOCOL_0_3
        } else if self.per_replica || self.backup.is_some() || self.start_empty {
            PROTOCOL_0_2
        } else {
            0
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) const fn is_false(value: &bool) -> bool {
    !*value
}
