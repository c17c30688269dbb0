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
    /// `stack/service`, each.
    pub services: BTreeSet<ServiceKey>,
}

/// `PATCH /v1/stacks/{stack}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EditStackRequest {
    /// The whole stack afterwards. Images with a digest keep it.
    pub spec: StackSpec,
    /// The revision of the stack that `spec` is based on; 0: it must not exist.
    pub expected_revision: u64,
    /// The only service that is made, changed or removed.
    #[serde(default)]
    pub service: Option<ServiceName>,
    /// Replace its tasks even if they stay the same.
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
    /// All labels.
    pub labels: BTreeMap<String, String>,
    /// `Version.Index` of the Docker API: refused if the labels changed since.
    pub expected_revision: u64,
}

/// `POST /v1/stacks/{stack}/rollback`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackRequest {
    /// The revision of the version to return to; `None`: the last one. Not together with `service`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// Only this service returns to what it was before its last change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
}

/// The answer to a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RollbackResponse {
    /// The revision of the stack from now on.
    pub revision: u64,
    /// Whether anything changed.
    pub changed: bool,
    /// The revision of the version that is back.
    pub to: u64,
}

/// One version of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VersionView {
    /// The revision that made it: `stack rollback --to` takes it.
    pub revision: u64,
    /// When that was.
    pub time: Timestamp,
    /// The operator's name; `local` for the local socket. `None`: not known.
    pub by: Option<String>,
    /// The id of the request.
    pub request: Option<RequestId>,
    /// It is what the stack has now.
    pub present: bool,
    /// What differs from the version before it, in words. Empty for the first one that is kept.
    pub changes: Vec<String>,
}

/// How a job stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobView {
    /// How many of its tasks have succeeded.
    pub completed: u32,
    /// After so many restarts a task has failed; `None`: it is tried again for ever.
    pub max_attempts: Option<u32>,
}

/// `GET /v1/events`, answered by lines of JSON ([`EventView`]). Empty lines show that the connection is alive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventQuery {
    /// Go on with what is still to come.
    #[serde(default)]
    pub follow: bool,
    /// Only of this stack.
    #[serde(default)]
    pub stack: Option<String>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub since: Option<u64>,
    /// Only events of later revisions: to go on at another controller.
    #[serde(default)]
    pub after: Option<u64>,
}

/// One thing that happened in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct EventView(pub Event);
