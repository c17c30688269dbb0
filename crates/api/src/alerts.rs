//! The status of the cluster, and its alerts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::alert::{
    Alert, AlertKind, AlertSettings, BrokenPath, DiskUsage, HostProblem, MemoryUsage, Notification, PortConflict,
    Problem, Silence,
};
use stack_model::{Milliseconds, NodeId, StackName, TaskId, Timestamp};
use utoipa::ToSchema;

use crate::releases::ReleaseView;

/// `GET /v1/status`: what is wrong now, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatusView {
    pub revision: u64,
    /// The cluster's time.
    pub time: Timestamp,
    /// The name from the alert settings.
    pub cluster_name: Option<String>,
    /// Critical ones first; at most 100.
    pub problems: Vec<ProblemView>,
    /// Including those that are not listed.
    pub problem_count: u32,
    /// At most 20.
    pub releases: Vec<ReleaseInProgress>,
    pub nodes: Tally,
    pub controllers: Tally,
    pub stacks: u32,
    pub services: u32,
    /// Without those of jobs.
    pub replicas: Tally,
    /// The number of receivers of alerts, without heartbeats.
    pub receivers: u32,
    /// The receivers whose last delivery failed. Only for admins.
    pub failing_receivers: Vec<ReceiverView>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tally {
    pub ready: u32,
    pub total: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProblemView {
    pub problem: Problem,
    /// When its alert opened. `None` until it has lasted long enough.
    pub alerted_at: Option<Timestamp>,
    pub silenced_until: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseInProgress {
    pub stack: StackName,
    pub release: ReleaseView,
}

/// `GET /v1/alerts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertsView {
    pub open: Vec<Alert>,
    /// The last 100, oldest first.
    pub notifications: Vec<Notification>,
    pub silences: Vec<Silence>,
    /// Only for admins.
    pub receivers: Vec<ReceiverView>,
    pub settings: AlertSettings,
}

/// A receiver, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReceiverView {
    pub name: String,
    /// `webhook`, `slack`, `discord`, `ntfy`, `mail` or `heartbeat`.
    pub kind: String,
    /// The host of its URL, or the recipients of its mail.
    pub destination: String,
    /// The number of notifications that it has yet to get.
    pub undelivered: u32,
    /// For a heartbeat: the first success since its last failure.
    pub last_success: Option<Timestamp>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// `POST /v1/alerts/silences`. The revision in the response is the id of the silence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SilenceRequest {
    /// `None` matches all kinds.
    #[serde(default)]
    pub kind: Option<AlertKind>,
    /// The name of a node, stack, service, volume or route. `None` matches all.
    #[serde(default)]
    pub subject: Option<String>,
    pub duration: Milliseconds,
    #[serde(default)]
    pub comment: Option<String>,
}

/// `POST /v1/node/resources`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResourceReport {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    pub disk: Option<DiskUsage>,
    /// The file systems of its synchronous volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, DiskUsage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryUsage>,
    /// The nftables chain of another firewall that drops the traffic of containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocking_chain: Option<String>,
    /// The hosts with containers that it cannot reach through overlay networks. `None` until it has probed for long enough.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken_paths: Option<BTreeSet<BrokenPath>>,
    /// Why it does not serve the routes, although it should.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_problem: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub port_conflicts: BTreeSet<PortConflict>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<HostProblem>,
    /// The tasks in which the OOM killer has killed a process in the last 10 minutes.
    pub oom_kills: Vec<TaskId>,
    /// The services for which its proxy has counted errors since the last report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_services: Vec<String>,
}
