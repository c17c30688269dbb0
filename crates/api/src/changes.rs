//! Bodies of the routes that change running services, and of the history of stacks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::event::Event;
use stack_model::{NodeRole, RequestId, ServiceKey, ServiceName, StackSpec, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// `POST /v1/stop` and `POST /v1/start`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServicesRequest {
    /// The services, each as `stack/service`.
    pub services: BTreeSet<ServiceKey>,
}

/// `PATCH /v1/stacks/{stack}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EditStackRequest {
    /// The whole stack after the edit. Images with a digest keep it.
    pub spec: StackSpec,
    /// The stack revision that `spec` is based on; 0 means that it must not exist.
    pub expected_revision: u64,
    /// The only service that is created, changed or removed.
    #[serde(default)]
    pub service: Option<ServiceName>,
    /// Replace the service's tasks even if they are unchanged.
    #[serde(default)]
    pub force: bool,
}

/// `PUT /v1/nodes/{node}/role`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetRoleRequest {
    /// `controller` or `worker`.
    pub role: NodeRole,
}

/// `PATCH /v1/secrets/{name}` and `PATCH /v1/configs/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LabelFileRequest {
    /// The complete new set of labels.
    pub labels: BTreeMap<String, String>,
    /// The Docker API's `Version.Index`. The request is rejected if the labels have changed since.
    pub expected_revision: u64,
}

/// `POST /v1/stacks/{stack}/rollback`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackRequest {
    /// The revision to roll back to; defaults to the last successful release. Cannot be combined with `service`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// Roll back only this service, to its last working definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
}

/// The response to a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RollbackResponse {
    /// The stack's new revision.
    pub revision: u64,
    /// Whether anything changed.
    pub changed: bool,
    /// The revision of the restored version.
    pub to: u64,
    /// Warnings about data that services can no longer access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_warnings: Vec<String>,
    /// Such as a scaling that a rollback does not keep.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// One version of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VersionView {
    /// The revision that created it, as accepted by `stack rollback --to`.
    pub revision: u64,
    /// When it was created.
    pub time: Timestamp,
    /// The operator's name, `local` for the local socket, or `None` if unknown.
    pub by: Option<String>,
    /// The id of the request.
    pub request: Option<RequestId>,
    /// Whether this is the current version.
    pub present: bool,
    /// A description of the changes from the previous version. Empty for the oldest one.
    pub changes: Vec<String>,
    /// The image of each service, as `REFERENCE@DIGEST`.
    #[serde(default)]
    pub images: BTreeMap<ServiceName, String>,
    /// Absent if the version only scales, or was created by an older controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<crate::releases::ReleaseView>,
}

/// The progress of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobView {
    /// How many of its tasks have succeeded.
    pub completed: u32,
    /// A task fails after this many restarts. `None` retries indefinitely.
    pub max_attempts: Option<u32>,
}

/// `GET /v1/events`, which returns JSON lines ([`EventView`]). Empty lines are keepalives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventQuery {
    /// Keep streaming new events.
    #[serde(default)]
    pub follow: bool,
    /// Filter by stack.
    #[serde(default)]
    pub stack: Option<String>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub since: Option<u64>,
    /// Only events after this revision, for resuming on another controller.
    #[serde(default)]
    pub after: Option<u64>,
}

/// A cluster event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct EventView(pub Event);
