//! Pure. Tasks, written by the leader's plan through `apply`. The agent writes `status`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::assignment::DesiredState;
use crate::capacity::NamedResources;
use crate::files::TaskFile;
use crate::id::{NodeId, TaskId};
use crate::ingress::AwaitedPort;
use crate::inventory::VolumeClaim;
use crate::name::{RequestId, ServiceKey, ServiceName};
use crate::network::Draining;
use crate::report::Port;
use crate::report::TaskStatus;
use crate::spec::{ContainerSpec, NetworkAttachment, Protocol, PublishedPort, Resources, RestartPolicy, VolumeSpec};
use crate::time::Timestamp;

/// Which replica of its service a task is. A slot outlives its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Slot {
    /// The 1-based replica number of a replicated service.
    Replica(u32),
    /// The node, for a global service.
    Node(NodeId),
}

impl fmt::Display for Slot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(number) => formatter.pad(&number.to_string()),
            Self::Node(node) => formatter.pad(&node.short()),
        }
    }
}

/// A task's lifecycle phase. It only moves forward; container restarts within a task do not change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Scheduled by the leader; its node has not reported yet.
    Assigned,
    /// The node is pulling the image and creating volumes and networks.
    Preparing,
    /// The container is being started for the first time.
    Starting,
    /// The task has started at least once. See [`TaskStatus::ready`] for whether it is serving now.
    Running,
    /// It was asked to stop.
    Stopping,
    /// Finished normally: it was stopped, or exited with code 0 and its restart policy does not restart it.
    Complete,
    /// Failed, and its restart policy is exhausted.
    Failed,
    /// The node can never run the task; the status says why.
    Rejected,
    /// Its node was lost or removed from the cluster. Set by the leader.
    Lost,
}

impl Phase {
    /// Whether the task has ended permanently.
    #[must_use]
    pub const fn is_terminal(self) -> bool {
        matches!(self, Self::Complete | Self::Failed | Self::Rejected | Self::Lost)
    }

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Assigned => "assigned",
            Self::Preparing => "preparing",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Complete => "complete",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Lost => "lost",
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

/// Everything a host needs to run a task. Immutable: a changed service gets new tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskSpec {
    pub container: ContainerSpec,
    /// Its limits and reservations.
    #[serde(default)]
    pub resources: Resources,
    /// What the agent does when the container exits.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// The ports that its host publishes; `published` is always set.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// Its networks, by full name. The aliases include the service's own name.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkAttachment>,
    /// The volumes that its mounts reference, by the key that the mounts use.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// The secrets and configs that its container sees.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<TaskFile>,
    /// The revision of the last deploy that replaced this service's tasks because of another service. Set by `apply`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub round: u64,
    /// The tasks that run beside this one, by service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(no_recursion)]
    pub sidecars: BTreeMap<ServiceName, Arc<TaskSpec>>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_false(flag: &bool) -> bool {
    !*flag
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl TaskSpec {
    /// The published ports whose listeners hosts report, each with its target. Of a range, those are the first and the last.
    pub fn watched_ports(&self) -> impl Iterator<Item = (Port, Port)> {
        self.port_ranges().flat_map(ends)
    }

    /// A few consecutive ports count as ranges of one.
    fn port_ranges(&self) -> impl Iterator<Item = &[PublishedPort]> {
        const MIN_RANGE: usize = 5;
        let own = if self.container.sidecar.is_none() { &self.ports[..] } else { &[] };
        let runs = own.chunk_by(|one, next| one.target.checked_add(1) == Some(next.target));
        runs.flat_map(|run| run.chunks(if run.len() < MIN_RANGE { 1 } else { run.len() }))
    }
}

fn ends(range: &[PublishedPort]) -> impl Iterator<Item = (Port, Port)> {
    let mut ports = range.iter().filter(|port| port.protocol != Protocol::Sctp);
    [ports.next(), ports.next_back()]
        .into_iter()
        .flatten()
        .filter_map(|port| Some((port.host_port()?, port.target_port())))
}

impl Task {
    /// Whether a host has reported it after a restore, and its spec may be that of no version that the cluster knows.
    #[must_use]
    pub const fn is_adopted(&self) -> bool {
        self.newer || self.spec_version == 0
    }

    /// Whether it has a listener behind a published port. `None` if it lacks that port, if its host has not reported it, or if it
    /// listens at only this end of a range: the listeners of passive FTP and RTP come and go.
    #[must_use]
    pub fn listens_for(&self, published: Port) -> Option<bool> {
        let listening = self.status.listening_ports.as_ref()?;
        let (range, (_, target)) = self
            .spec
            .port_ranges()
            .find_map(|range| Some((range, ends(range).find(|(port, _)| *port == published)?)))?;
        let listens = listening.contains(&target);
        (!listens || ends(range).all(|(_, target)| listening.contains(&target))).then_some(listens)
    }

    /// Whether it should run and has not reached a terminal phase.
    #[must_use]
    pub const fn is_active(&self) -> bool {
        matches!(self.desired, DesiredState::Running) && !self.status.phase.is_terminal()
    }

    /// Whether it has completed after the backup that the cluster was restored from, and its stack has not been deployed since.
    #[must_use]
    pub const fn is_adopted_run(&self) -> bool {
        self.newer && matches!((self.desired, self.status.phase), (DesiredState::Running, Phase::Complete))
    }

    /// Whether it may still be running on its node.
    #[must_use]
    pub const fn holds_its_node(&self) -> bool {
        !self.status.phase.is_terminal()
    }
}

/// One replica placed on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Generated by the leader's plan.
    pub id: TaskId,
    /// The service that the task belongs to.
    pub service: ServiceKey,
    pub slot: Slot,
    /// Id of the node.
    pub node: NodeId,
    /// Shared with the service's other tasks.
    pub spec: Arc<TaskSpec>,
    /// The version of the service spec that it was created from.
    pub spec_version: u64,
    /// Whether it should run. Set by the leader's plan.
    pub desired: DesiredState,
    /// The node pulls the task's images but does not start it yet, because its predecessor in the slot is still
    /// running. Set by the leader's plan.
    #[serde(default, skip_serializing_if = "is_false")]
    pub held: bool,
    /// The task's volume claim. Set by `apply`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<VolumeClaim>,
    /// The task was running before a restore and does not match the restored state. It is kept until its service is
    /// redeployed.
    #[serde(default, skip_serializing_if = "is_false")]
    pub newer: bool,
    /// Its addresses on each of its networks, by full name. Set by `apply`.
    #[serde(default)]
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Its units of named generic resources.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resources: NamedResources,
    /// See [`crate::AssignedTask::awaited_ports`]. Set by the leader's plan.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_ports: BTreeSet<AwaitedPort>,
    /// The task should stop, but keeps running until no host sends it new connections. Set by `apply`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining: Option<Draining>,
    /// The user request that last set `desired`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
    /// When it was scheduled.
    pub created_at: Timestamp,
    /// The revision that created it. Orders the tasks of a slot even if cluster time does not advance.
    #[serde(default)]
    pub revision: u64,
    /// The latest status from its node, or [`Phase::Lost`] set by the leader.
    pub status: TaskStatus,
    /// When the task last became ready, in cluster time, if it has been ready ever since. Set by `apply`.
    #[serde(default)]
    pub ready_since: Option<Timestamp>,
    /// How long it was ready before it last stopped being so. Set by `apply`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub was_ready_for: Option<crate::Milliseconds>,
    /// When it reached a terminal phase, in cluster time. Set by `apply`.
    #[serde(default)]
    pub ended_at: Option<Timestamp>,
}
