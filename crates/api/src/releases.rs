//! Bodies of the routes for releases, locks and drains.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::release::{ReleaseKind, ReleaseOutcome, RolloutAction};
use stack_model::{Content, Digest, Milliseconds, ServiceKey, ServiceName, Slot, Timestamp};
use utoipa::{IntoParams, ToSchema};

use crate::bodies::DeployRequest;
use crate::views::{Difference, PlanAction};

/// `POST /v1/stacks/{stack}/releases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReleaseRequest {
    /// The stack, as for `PUT /v1/stacks/{stack}`.
    pub deploy: DeployRequest,
    /// The settings of the release.
    #[serde(default)]
    pub options: ReleaseSettings,
}

/// The optional settings of a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseSettings {
    /// Deploy only these services of the spec, and leave the stack's others as they are. Empty deploys the whole stack.
    pub services: BTreeSet<ServiceName>,
    /// One line for the history.
    pub message: Option<String>,
    /// The Git commit of the stack files.
    pub commit: Option<String>,
    /// Roll back all its services if one fails.
    pub atomic: bool,
    /// Replace the tasks of unchanged services too.
    pub force: bool,
    /// How long its tasks must be ready before it succeeds. Defaults to 2 s.
    pub min_ready: Option<Milliseconds>,
    /// The digests of the images that the client has built, by reference. Their tags are not resolved.
    pub digests: BTreeMap<String, Digest>,
}

/// One release of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseView {
    /// The revision that started it, which identifies it.
    pub revision: u64,
    /// What started it.
    pub kind: ReleaseKind,
    /// The leader's verdict.
    pub outcome: ReleaseOutcome,
    /// Why it did not succeed.
    pub reason: Option<String>,
    /// The service that made it fail.
    pub failed_service: Option<ServiceName>,
    /// The release that superseded it or rolled it back.
    pub successor: Option<u64>,
    /// For a rollback: the revision that it restores.
    pub target: Option<u64>,
    /// Its author.
    pub by: Option<String>,
    /// Its author's description.
    pub message: Option<String>,
    /// The Git commit of the stack files.
    pub commit: Option<String>,
    /// Whether it is rolled back as a whole if it fails.
    pub atomic: bool,
    /// The services that its outcome depends on.
    pub services: BTreeSet<ServiceName>,
    /// When it started.
    pub started_at: Timestamp,
    /// `None` while it is in progress.
    pub ended_at: Option<Timestamp>,
    /// What it waits for while it is in progress.
    pub waiting: Vec<String>,
    /// It cannot end until an operator resumes or promotes it.
    pub needs_operator: bool,
    /// It replaced a version that a restored backup lacks, so only `--to` rolls back to an earlier release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_restore: bool,
}

/// `POST /v1/stacks/{stack}/rollout`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RolloutRequest {
    /// What to do.
    pub action: RolloutAction,
    /// Reject the request unless this is the stack's latest release.
    #[serde(default)]
    pub release: Option<u64>,
}

/// `POST /v1/stacks/{stack}/rollback`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RollbackQuery {
    /// Run the restored jobs instead of skipping them.
    #[serde(default)]
    pub run_jobs: bool,
}

/// `PUT /v1/stacks/{stack}/lock`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    /// Shown to everyone whose change is rejected.
    pub reason: String,
}

/// `GET /v1/stacks/{stack}/diff`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DiffQuery {
    /// A revision from the history. Defaults to the one before `to`.
    #[serde(default)]
    pub from: Option<u64>,
    /// A revision from the history. Defaults to the current one.
    #[serde(default)]
    pub to: Option<u64>,
}

/// The differences between two versions of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiffView {
    /// The revision with the old values.
    pub from: u64,
    /// The revision with the new values.
    pub to: u64,
    /// The services that differ.
    pub services: Vec<ServiceDiff>,
    /// The networks, volumes, secrets and configs that differ, such as `secret token changed`.
    pub resources: Vec<String>,
}

/// The differences of one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceDiff {
    /// Its name in the stack.
    pub name: ServiceName,
    /// `create`, `update` or `remove`.
    pub action: PlanAction,
    /// The fields that differ.
    pub differences: Vec<Difference>,
}

/// `PUT /v1/secrets/{name}` and `PUT /v1/configs/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateFileRequest {
    /// The new content, as base64; at most 500 KiB.
    pub content: Content,
}

/// A replica that has not finished moving off a drained node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EvictionView {
    /// `stack/service`.
    pub service: ServiceKey,
    pub slot: Slot,
    /// How far it has come.
    pub stage: EvictionStage,
    /// A human-readable explanation that follows the replica's name.
    pub reason: String,
}

/// How far the move of one replica has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EvictionStage {
    /// Its task is still on the node.
    Leaving,
    /// Its task stays, because the node has its volume.
    Pinned,
    /// Its successor is not ready yet.
    Starting,
    /// No node can run its successor.
    Unschedulable,
    /// Its successor keeps failing.
    Failing,
}
