//! Request bodies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::address_pools::AddressPools;
use stack_model::spec::NetworkSpec;
use stack_model::{
    Availability, Content, Digest, FileContents, NodeDescription, NodeId, NodeRole, Origin, RegistryCredential,
    ServiceKey, StackSpec, TaskId,
};
use utoipa::{IntoParams, ToSchema};

/// `POST /v1/cluster/init` (local socket only).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// Where other hosts reach this one; the configured address unless said otherwise.
    #[schema(value_type = Option<String>)]
    pub advertise: Option<SocketAddr>,
    /// Networks are encrypted between hosts that do not say otherwise.
    #[serde(default)]
    pub encrypt_networks: bool,
    /// Where this host listens for the others while it is a member. Port 0: the configured one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub listen: Option<SocketAddr>,
    /// For overlay networks: `{"pools": ["10.20.0.0/16"], "subnet_size": 24}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_pools: Option<AddressPools>,
}

/// `POST /v1/cluster/join` (local socket only).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinClusterRequest {
    /// As `stack cluster token` prints it. It says the role.
    pub token: String,
    /// Controllers of the cluster; one is enough.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
    /// Where other hosts reach this one; the configured address unless said otherwise.
    #[schema(value_type = Option<String>)]
    pub advertise: Option<SocketAddr>,
    /// Where this host listens for the others while it is a member. Port 0: the configured one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub listen: Option<SocketAddr>,
}

/// `POST /v1/join`: the one route for a peer without a certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The secret that lets it in.
    pub token: String,
    /// Drawn by the host.
    pub node: NodeId,
    /// A certificate signing request, PEM. Only its public key is used.
    pub certificate_request: String,
    /// Where its `stackd` listens.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// What it says of itself.
    pub description: NodeDescription,
    /// For a controller: who it will be to Raft.
    pub raft_id: Option<u64>,
}

/// The answer to a join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinResponse {
    /// The node's certificate, PEM.
    pub certificate: String,
    /// The authority's, PEM.
    pub ca_certificate: String,
    /// What the token made it.
    pub role: NodeRole,
    /// Id of the cluster.
    pub cluster_id: String,
    /// Where the controllers listen.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
}

/// `POST /v1/certificate` (a node renews its own) and `POST /v1/operators` (a person gets one).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequest {
    /// For an operator: the name that the logs show. Ignored for a node, whose identity is in its certificate.
    #[serde(default)]
    pub name: Option<String>,
    /// A certificate signing request, PEM. Only its public key is used.
    pub certificate_request: String,
}

/// The answer to a certificate request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateResponse {
    /// PEM.
    pub certificate: String,
    /// PEM.
    pub ca_certificate: String,
    /// Where the controllers listen.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
}

/// `PUT /v1/stacks/{stack}` and `POST /v1/stacks/{stack}/plan`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeployRequest {
    /// What is wanted. Images without a digest are resolved by the controller.
    pub spec: StackSpec,
    /// `Some(0)`: must be new; `Some(n)`: must be at revision n; `None`: whatever is there.
    #[serde(default)]
    pub expected_revision: Option<u64>,
    /// What the secrets and configs of the stack hold, by their keys, as base64. One that is left out keeps what the spec
    /// names under `content`, if the cluster has it.
    #[serde(default, skip_serializing_if = "FileContents::is_empty")]
    pub contents: FileContents,
    /// The place of the stack's files. A stack that has its name from its directory does not replace one of another project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Replaces the stack of that name even if it is another project's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prune: bool,
}

impl DeployRequest {
    /// For a stack whatever revision it is at.
    #[must_use]
    pub const fn new(spec: StackSpec, contents: FileContents) -> Self {
        Self { spec, expected_revision: None, contents, origin: None, prune: false }
    }
}

/// `POST /v1/secrets/{name}` and `POST /v1/configs/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateFileRequest {
    /// What it holds, as base64; at most 500 KiB.
    pub content: Content,
    /// Its labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// `POST /v1/scale`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScaleRequest {
    /// By `stack/service`.
    pub replicas: BTreeMap<ServiceKey, u32>,
}

/// `POST /v1/restart`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartRequest {
    /// `stack/service`, each.
    pub services: BTreeSet<ServiceKey>,
    /// Only those that have had no new version since this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<u64>,
    /// Single tasks that are replaced beside.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tasks: BTreeSet<TaskId>,
}

/// `PATCH /v1/nodes/{node}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateNodeRequest {
    /// `None`: as it is.
    #[serde(default)]
    pub availability: Option<Availability>,
    /// A value: set; null: removed.
    #[serde(default)]
    pub labels: BTreeMap<String, Option<String>>,
    /// `Version.Index` of the Docker API: refused if the node's settings changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_revision: Option<u64>,
}

/// `PUT /v1/registries/{registry}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetRegistryRequest {
    /// What its pulls present.
    pub credential: RegistryCredential,
}

/// `PUT /v1/networks/{network}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PutNetworkRequest {
    /// As it is to be. Its `name` and `external` mean nothing here.
    pub spec: NetworkSpec,
}

/// `GET /v1/tasks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TaskQuery {
    /// Only of this stack.
    #[serde(default)]
    pub stack: Option<String>,
    /// Only of this service; needs `stack`.
    #[serde(default)]
    pub service: Option<String>,
    /// Only on this node, by name or id.
    #[serde(default)]
    pub node: Option<String>,
}

/// `GET /v1/services` and others that a stack narrows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StackQuery {
    /// Only of this stack.
    #[serde(default)]
    pub stack: Option<String>,
}

/// `GET /v1/stacks/{stack}/status`: answered when the state is newer than `after`, or after `wait_milliseconds`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StatusQuery {
    /// A revision; 0 answers at once.
    #[serde(default)]
    pub after: u64,
    /// At most 30,000.
    #[serde(default)]
    pub wait_milliseconds: u64,
}

/// `DELETE /v1/nodes/{node}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemoveNodeQuery {
    /// Even though it is up.
    #[serde(default)]
    pub force: bool,
}

/// `GET /v1/tasks/{task}/logs`, answered by lines of JSON ([`LogLine`](crate::views::LogLine)).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogQuery {
    /// Go on with what is still to come.
    #[serde(default)]
    pub follow: bool,
    /// Only so many of the last lines.
    #[serde(default)]
    pub tail: Option<u64>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub since: Option<u64>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub until: Option<u64>,
}

/// `POST /v1/nodes/{node}/images/pull`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PullRequest {
    /// As `docker pull` takes it.
    pub reference: String,
    /// Filled in by the controller from the cluster's credentials.
    #[serde(default)]
    pub credential: Option<RegistryCredential>,
}

/// `POST /v1/images/prune`, and the same for one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PruneImagesRequest {
    /// Also images with a name.
    #[serde(default)]
    pub all: bool,
    /// Minimum age of images of the cluster, in seconds since their last change. Hosts ignore it.
    #[serde(default)]
    pub older_than_seconds: u64,
}

/// `POST /v1/nodes/{node}/images/check`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckImagesRequest {
    /// Replace what is damaged, and remove what nothing needs.
    #[serde(default)]
    pub repair: bool,
    /// Filled in by the controller: the cluster's credentials, by registry.
    #[serde(default)]
    pub credentials: BTreeMap<String, RegistryCredential>,
}

/// `POST /v1/image-tokens/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateImageTokenRequest {
    /// The digest of the token: the token itself is never sent.
    pub digest: Digest,
    /// It may only pull.
    #[serde(default)]
    pub read_only: bool,
}

/// `PUT /v1/trust/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetTrustRequest {
    /// The public key, PEM.
    pub key: String,
    /// Patterns of images; `*` stands for any characters. Empty: all.
    #[serde(default)]
    pub images: Vec<String>,
}

/// `POST /v1/nodes/{node}/images/import?…` with the tar as the body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ImportQuery {
    /// The name that it gets.
    pub reference: String,
    /// The command that its containers run, as a JSON array of strings.
    #[serde(default)]
    pub command: Option<String>,
    /// The entrypoint that its containers have, as a JSON array of strings.
    #[serde(default)]
    pub entrypoint: Option<String>,
}

/// `DELETE /v1/nodes/{node}/images?reference=…` and look-ups of one image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ImageQuery {
    /// A name, a digest, or the start of an id.
    pub reference: String,
}
