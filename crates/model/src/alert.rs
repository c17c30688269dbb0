//! Pure. Problems of the cluster, the alerts about them, and their receivers.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::NodeId;
use crate::name::{ServiceKey, StackName};
use crate::spec::Protocol;
use crate::time::{Milliseconds, Timestamp};

/// How long an OOM kill stays a problem.
pub const OOM_WINDOW: Milliseconds = Milliseconds::from_seconds(600);

/// The rule that found a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlertKind {
    HostDown,
    QuorumAtRisk,
    /// Also a service that runs apart from its data. Clients of earlier releases cannot read further kinds.
    MissingReplicas,
    CrashLoop,
    OutOfMemory,
    ReleaseFailed,
    JobFailed,
    DiskFull,
    /// Also one that failed, or can never succeed.
    BackupOverdue,
    StandbyOverdue,
    /// Also one that has expired, or cannot be obtained.
    CertificateExpiring,
}

impl AlertKind {
    pub const ALL: [Self; 11] = [
        Self::HostDown,
        Self::QuorumAtRisk,
        Self::MissingReplicas,
        Self::CrashLoop,
        Self::OutOfMemory,
        Self::ReleaseFailed,
        Self::JobFailed,
        Self::DiskFull,
        Self::BackupOverdue,
        Self::StandbyOverdue,
        Self::CertificateExpiring,
    ];

    /// Its name in JSON and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::HostDown => "host_down",
            Self::QuorumAtRisk => "quorum_at_risk",
            Self::MissingReplicas => "missing_replicas",
            Self::CrashLoop => "crash_loop",
            Self::OutOfMemory => "out_of_memory",
            Self::ReleaseFailed => "release_failed",
            Self::JobFailed => "job_failed",
            Self::DiskFull => "disk_full",
            Self::BackupOverdue => "backup_overdue",
            Self::StandbyOverdue => "standby_overdue",
            Self::CertificateExpiring => "certificate_expiring",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Warning,
    /// Something does not work at all, or one more failure stops the cluster.
    Critical,
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        })
    }
}

/// What the leader knows of a node that is up, but whose heartbeats are overdue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Suspicion {
    /// Nothing answers.
    Silent,
    /// Its kernel answers.
    Slow,
}

/// A fault that a daemon has found on its own host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostProblem {
    /// What it concerns: `cgroups`, `engine`, `firewalld`, …
    pub subject: String,
    pub text: String,
    pub remedy: String,
}

/// One cause, with its consequences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Identifies it while it lasts, such as `service:shop/web`.
    pub key: String,
    pub kind: AlertKind,
    pub severity: Severity,
    /// The name of the node, stack, service, volume or route.
    pub subject: String,
    /// `None` for a problem of a node or of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<StackName>,
    /// The service whose logs may explain it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceKey>,
    /// What is wrong, in one line.
    pub summary: String,
    /// Why, one line for each fact.
    #[serde(default)]
    pub details: Vec<String>,
    /// The problems that it causes. They get no alerts of their own.
    #[serde(default)]
    pub consequences: Vec<Consequence>,
    /// The number of consequences that are not listed.
    #[serde(default)]
    pub omitted: u32,
    /// What to do next.
    pub hint: String,
    /// When it began, if the state records that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
}

/// The start of the key of a problem about a service that runs apart from its data.
pub const DATA_KEY: &str = "data:";

/// A problem that another one causes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Consequence {
    pub key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<StackName>,
    pub summary: String,
}

impl Problem {
    const MAX_CONSEQUENCES: usize = 20;

    /// Limits its size for the log and for responses.
    #[must_use]
    pub fn truncated(mut self) -> Self {
        let omitted = self.consequences.len().saturating_sub(Self::MAX_CONSEQUENCES);
        self.omitted = self.omitted.saturating_add(u32::try_from(omitted).unwrap_or(u32::MAX));
        self.consequences.truncate(Self::MAX_CONSEQUENCES);
        self
    }

    /// The lines below its summary.
    pub fn explanation(&self) -> impl Iterator<Item = String> {
        let consequences = self.consequences.iter().map(|consequence| format!("affected: {}", consequence.summary));
        let omitted = (self.omitted > 0).then(|| format!("affected: {} more", self.omitted));
        self.details.iter().cloned().chain(consequences).chain(omitted)
    }
}

/// A problem that has lasted long enough.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alert {
    pub id: u64,
    pub opened_at: Timestamp,
    /// False if it has been silenced since it opened, or since it became critical.
    pub notified: bool,
    /// Its last state that has lasted.
    pub problem: Problem,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlertStatus {
    Firing,
    Resolved,
}

/// What receivers are told about one alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Notification {
    /// Increases. A repeated delivery has the same id.
    pub id: u64,
    pub time: Timestamp,
    pub status: AlertStatus,
    pub alert: Alert,
}

/// Suppresses the notifications of matching alerts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Silence {
    /// The revision that created it.
    pub id: u64,
    /// `None` matches all kinds.
    pub kind: Option<AlertKind>,
    /// The name of a node, stack, service, volume or route. `None` matches all.
    pub subject: Option<String>,
    pub until: Timestamp,
    pub by: Option<String>,
    pub comment: Option<String>,
}

impl Silence {
    #[must_use]
    pub fn matches(&self, problem: &Problem, now: Timestamp) -> bool {
        let names = |subject: &String| {
            *subject == problem.subject
                || problem.stack.as_ref().is_some_and(|stack| stack.as_str() == subject)
                || problem.service.as_ref().is_some_and(|service| service.to_string() == *subject)
        };
        now < self.until && self.kind.is_none_or(|kind| kind == problem.kind) && self.subject.as_ref().is_none_or(names)
    }
}

/// The settings of all rules and messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AlertSettings {
    /// How long a problem must last before its alert opens, and be absent before it is resolved.
    pub delay: Milliseconds,
    /// A disk is nearly full from this percentage of its space or inodes.
    pub disk_percent: u8,
    /// Begins the title of each message.
    pub cluster_name: Option<String>,
    /// Messages link to it.
    pub console_url: Option<String>,
}

impl Default for AlertSettings {
    fn default() -> Self {
        Self { delay: Milliseconds::from_seconds(30), disk_percent: 90, cluster_name: None, console_url: None }
    }
}

/// A URL or password. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct ReceiverSecret(pub String);

impl fmt::Debug for ReceiverSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("ReceiverSecret(..)")
    }
}

/// Where messages go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AlertReceiver {
    Webhook {
        format: WebhookFormat,
        url: ReceiverSecret,
    },
    Mail(MailSettings),
    /// Gets a request at each interval while the cluster has a quorum, and no alerts.
    Heartbeat {
        url: ReceiverSecret,
        interval: Milliseconds,
    },
}

impl AlertReceiver {
    /// Its kind, as on the command line.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Webhook { format: WebhookFormat::Generic, .. } => "webhook",
            Self::Webhook { format: WebhookFormat::Slack, .. } => "slack",
            Self::Webhook { format: WebhookFormat::Discord, .. } => "discord",
            Self::Webhook { format: WebhookFormat::Ntfy, .. } => "ntfy",
            Self::Mail(_) => "mail",
            Self::Heartbeat { .. } => "heartbeat",
        }
    }

    #[must_use]
    pub const fn is_heartbeat(&self) -> bool {
        matches!(self, Self::Heartbeat { .. })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WebhookFormat {
    Generic,
    Slack,
    Discord,
    Ntfy,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MailSettings {
    /// The SMTP server.
    pub host: String,
    pub port: u16,
    pub tls: MailTls,
    /// A CA to trust in addition to those of the host, in PEM.
    #[serde(default)]
    pub ca_certificate: Option<String>,
    #[serde(default)]
    pub username: Option<String>,
    #[serde(default)]
    pub password: Option<ReceiverSecret>,
    pub from: String,
    pub to: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MailTls {
    /// Required: nothing is sent to a server without it.
    Starttls,
    /// From the start of the connection.
    Implicit,
    None,
}

/// A host that does not respond to the probes of another one through their overlay networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct BrokenPath {
    pub to: NodeId,
    /// Whether the networks are encrypted, and so use other ports.
    pub encrypted: bool,
    /// It does respond to packets far below the MTU.
    pub only_large_packets: bool,
}

/// A port of the routing mesh that a process or a container of a host has too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct PortConflict {
    pub port: u16,
    pub protocol: Protocol,
    /// The mesh had it first, and keeps its traffic. Otherwise that listener does.
    pub is_forwarded: bool,
}

/// The start of the keys of the problems that report a [`PortConflict`].
pub const PORT_CONFLICT_KEY: &str = "port:";

/// The memory of a host, as in `/proc/meminfo`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemoryUsage {
    pub available_bytes: u64,
    pub total_bytes: u64,
}

impl MemoryUsage {
    /// Whether the OOM killer is near. A host that `was_low` needs twice the room to recover, so that it does not flap.
    #[must_use]
    pub fn is_low(self, was_low: bool) -> bool {
        let threshold = (self.total_bytes / 20).min(256 << 20);
        self.available_bytes < if was_low { 2 * threshold } else { threshold }
    }
}

/// The fullest file system of a host's state directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskUsage {
    pub path: String,
    /// Of its space or its inodes, whichever is higher.
    pub percent: u8,
    /// `percent` is that of the inodes.
    pub of_inodes: bool,
    pub free_bytes: u64,
}

impl DiskUsage {
    /// Whether a new container is likely to fail. One percent of a large disk is still much room.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        if self.of_inodes { self.percent >= 100 } else { self.percent >= 98 && self.free_bytes < 64 << 20 }
    }
}
