//! Users, tokens, owners, the audit log and the CA.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::access::{AccessDocument, Grant, ObjectKind, StackPattern, UserKind};
use stack_model::audit::AuditKind;
use stack_model::{NodeId, StackName, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// `GET /v1/access`: the caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallerView {
    pub name: String,
    pub grants: Vec<Grant>,
    pub expires_at: Option<Timestamp>,
}

/// A user or a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UserView {
    pub name: String,
    pub kind: UserKind,
    pub grants: Vec<Grant>,
    pub created_at: Timestamp,
    pub created_by: Option<String>,
    pub credentials: Vec<CredentialView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CredentialView {
    /// The beginning of the digest of the token or the public key.
    pub id: String,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

/// `POST /v1/users/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddUserRequest {
    pub grants: Vec<Grant>,
    /// A certificate signing request, PEM. Only its public key is used.
    pub certificate_request: String,
}

/// `DELETE /v1/users/{name}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemoveUserQuery {
    /// Revoke only the credential with this id.
    pub credential: Option<String>,
    /// Revoke the legacy certificates of this name, although none has a record.
    #[serde(default)]
    pub legacy: bool,
}

/// `DELETE /v1/users/{name}/grants`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct GrantQuery {
    /// The pattern of the grant.
    #[param(value_type = String)]
    pub stack: StackPattern,
}

/// `POST /v1/tokens/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    pub grants: Vec<Grant>,
    /// `None` never expires.
    #[serde(default)]
    pub expires_in_seconds: Option<u64>,
    /// The addresses in the token. Defaults to those that the controllers advertise.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
}

/// A new token. The cluster stores only its digest, and cannot show it again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    pub name: String,
    pub token: String,
    pub expires_at: Option<Timestamp>,
}

impl std::fmt::Debug for CreatedToken {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("CreatedToken").field("name", &self.name).finish_non_exhaustive()
    }
}

/// `POST /v1/cluster/tokens/{role}/temporary`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TemporaryTokenRequest {
    pub expires_in_seconds: u64,
}

/// The owner of an object that is not part of a stack's specification, or outlives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ownership {
    pub kind: ObjectKind,
    pub name: String,
    /// `None`: only admins may use it.
    pub stack: Option<StackName>,
}

/// `GET /v1/audit`: the matching entries, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    pub actor: Option<String>,
    pub stack: Option<String>,
    #[param(value_type = Option<String>)]
    pub kind: Option<AuditKind>,
    /// In milliseconds since the Unix epoch.
    pub since: Option<u64>,
    /// In milliseconds since the Unix epoch.
    pub until: Option<u64>,
    /// Only entries with a higher id, to continue an export.
    pub after: Option<u64>,
    /// Only this many of the newest entries.
    pub tail: Option<usize>,
}

/// `GET /v1/cluster/ca`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CaView {
    /// The current CA, PEM.
    pub certificate: String,
    /// The number of rotations that have begun.
    pub rotations: u64,
    /// The previous CA is still trusted.
    pub is_rotating: bool,
    /// The names of the nodes that are up and still have a certificate of an earlier CA.
    pub pending_nodes: Vec<String>,
    /// The same for nodes that are down. A rotation does not wait for them.
    pub down_nodes: Vec<String>,
}

/// `POST /v1/node/access`: a long poll that returns once the document differs from the node's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessRequest {
    pub node: NodeId,
    /// `None` asks for the document at once.
    pub generation: Option<u64>,
    pub controllers: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessResponse {
    pub document: Option<AccessDocument>,
}
