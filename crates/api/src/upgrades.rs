//! Upgrades of the programs of all hosts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::upgrade::{Programs, ReleaseInfo, UpgradeOutcome};
use stack_model::{Digest, Milliseconds, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// The body of `POST /v1/cluster/upgrade` and of its check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpgradeRequest {
    /// By the architecture of the hosts: `amd64` or `arm64`.
    pub releases: BTreeMap<String, Programs>,
    /// Permit an earlier version.
    #[serde(default)]
    pub downgrade: bool,
    /// How long a host may take to return, before it starts its previous programs again.
    pub host_timeout: Milliseconds,
}

/// Whether a host can be upgraded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeCheckView {
    /// The name of the node.
    pub node: String,
    pub architecture: String,
    /// It runs these programs, and has installed them.
    pub is_current: bool,
    /// The programs that must be uploaded to it.
    pub missing: Vec<String>,
    /// That of the new programs, once the host has them.
    pub version: Option<String>,
    /// Why the upgrade cannot begin.
    pub obstacle: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostProgress {
    Pending,
    Restarting,
    Upgraded,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeHostView {
    /// The name of the node.
    pub node: String,
    pub progress: HostProgress,
}

/// The last upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeView {
    pub id: u64,
    pub version: String,
    pub releases: BTreeMap<String, Programs>,
    pub started_at: Timestamp,
    /// The hosts that ran other programs at its start.
    pub hosts: Vec<UpgradeHostView>,
    /// Why the next host does not begin.
    pub waiting: Option<String>,
    /// No further host begins.
    pub is_aborting: bool,
    /// `None` while it is in progress.
    pub outcome: Option<UpgradeOutcome>,
}

/// The program in the body of an upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ProgramQuery {
    #[param(value_type = String)]
    pub digest: Digest,
    pub bytes: u64,
}

/// What a host knows of a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostUpgradeCheck {
    pub is_current: bool,
    pub missing: Vec<String>,
    /// Set once nothing is missing, and the new daemon has accepted the settings and the format of the state.
    pub release: Option<ReleaseInfo>,
}

/// The leader repeats it until the host has returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostUpgradeRequest {
    /// A host tries each upgrade once.
    pub upgrade: u64,
    pub programs: Programs,
    /// The time that is left for a trial that has not begun.
    pub timeout: Milliseconds,
    /// Ends the trial, because the host has returned.
    pub install: bool,
}
