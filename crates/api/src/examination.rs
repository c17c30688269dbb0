//! Requests and responses for `stack doctor`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::NodeId;
use utoipa::ToSchema;

/// A controller's request for one host to run its diagnostics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExamineRequest {
    /// Distinguishes this run's probe packets from those of other runs.
    pub nonce: u64,
    /// All hosts in this run, including the recipient.
    pub hosts: Vec<ExaminedHost>,
}

/// A host that takes part in the diagnostics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExaminedHost {
    /// Id of the node.
    pub node: NodeId,
    /// The address that its `stackd` listens on.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// Whether it is a controller, which every host must be able to reach.
    pub is_controller: bool,
    /// It gets no probes, because it accepts no connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// Its WireGuard port. If set, that is probed instead of the VXLAN port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_port: Option<u16>,
}

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No problem.
    Fine,
    /// The checked feature works only partly, or may stop working soon.
    Warning,
    /// The checked feature does not work.
    Failure,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// What was checked: `disk`, `clock`, `kernel`, …
    pub subject: String,
    /// The severity.
    pub verdict: Verdict,
    /// A human-readable description.
    pub text: String,
    /// A suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl Finding {
    /// A passed check.
    pub fn fine(subject: &str, text: impl Into<String>) -> Self {
        Self { subject: subject.to_owned(), verdict: Verdict::Fine, text: text.into(), remedy: None }
    }

    /// A problem with a suggested fix.
    pub fn of(subject: &str, verdict: Verdict, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { subject: subject.to_owned(), verdict, text: text.into(), remedy: Some(remedy.into()) }
    }
}

/// One host's results for itself and for its connections to other hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostExamination {
    /// Its clock at the time of the response, in milliseconds since the Unix epoch.
    pub clock_milliseconds: u64,
    /// The findings about the host itself.
    pub findings: Vec<Finding>,
    /// Its connection attempts to the hosts that it must reach.
    pub reached: Vec<Reached>,
    /// The probe packets that arrived on the overlay port, by sender.
    pub heard: Vec<Heard>,
    /// The UDP port of the overlay networks.
    pub data_port: u16,
    /// The per-packet overhead of the overlay networks, in bytes.
    pub overhead: u32,
}

/// A connection attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Reached {
    /// The destination node.
    pub node: NodeId,
    /// The error, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// The probe packets received from one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Heard {
    /// The sender.
    pub node: NodeId,
    /// The size of the largest packet received, in bytes, including the IP header.
    pub largest: u32,
    /// The size of the largest packet that the sender could send.
    pub largest_sent: u32,
}

/// The response to `POST /v1/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExaminationView {
    /// Every node of the cluster.
    pub nodes: Vec<ExaminedNode>,
    /// Every checked connection between two hosts.
    pub paths: Vec<ExaminedPath>,
}

/// The results for one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExaminedNode {
    /// The node's name.
    pub name: String,
    /// The address that its `stackd` listens on.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The results of its checks.
    pub findings: Vec<Finding>,
}

/// The result for the connection from one host to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExaminedPath {
    /// The name of the sending node.
    pub from: String,
    /// The name of the receiving node.
    pub to: String,
    /// The result of the check.
    pub finding: Finding,
}

/// The response to `GET /v1/doctor/bundle`. It is for people: its parts may differ between releases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BundleView {
    /// The reason for each part that could not be collected.
    pub missing: BTreeMap<String, String>,
    /// Views of the cluster by their names, and the log of each daemon as `log/NODE`.
    #[schema(value_type = Object)]
    pub parts: BTreeMap<String, serde_json::Value>,
}

impl ExaminationView {
    /// The worst severity of all findings.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let of_nodes = self.nodes.iter().flat_map(|node| &node.findings);
        let of_paths = self.paths.iter().map(|path| &path.finding);
        of_nodes.chain(of_paths).map(|finding| finding.verdict).max().unwrap_or(Verdict::Fine)
    }
}
