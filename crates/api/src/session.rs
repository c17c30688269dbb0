//! Messages between a node and the leader. Each request names its sender.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stack_model::{
    Assignment, AttachmentRequests, AttachmentResponse, Digest, ManifestSummary, NetworkDocument, NodeDescription,
    NodeId, NodeRole,
};
use utoipa::{IntoParams, ToSchema};

/// One incarnation (start) of a host's daemon. It distinguishes two hosts with the same identity, as after cloning a
/// disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Life {
    /// Generated at startup.
    pub id: u64,
    /// Earlier incarnations on the same disk, newest first.
    pub after: Vec<u64>,
    /// Milliseconds since the cluster first saw this incarnation; 0 if it has not yet.
    pub known_for: u64,
    /// The address that this incarnation listens on.
    #[schema(value_type = String)]
    pub address: SocketAddr,
}

/// `POST /v1/node/register`: a member reports its current properties and address. Sent after every start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegisterRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The address that its `stackd` listens on.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The node's properties.
    pub description: NodeDescription,
    /// The daemon's incarnation. Older versions neither send nor accept this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life: Option<Life>,
}

/// The response to a registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegisterResponse {
    /// How often to send a heartbeat.
    pub heartbeat_milliseconds: u64,
    /// The current controller addresses.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
}

/// `POST /v1/node/leave`. Served by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeavingRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// Leave even if the node has tasks.
    pub force: bool,
}

/// `POST /v1/node/heartbeat`. Served by the leader; never enters the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The daemon's incarnation. Older versions neither send nor accept this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life: Option<Life>,
}

/// The query of a heartbeat. Earlier releases ignore it, whereas they would reject a field of the body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct HeartbeatQuery {
    /// The node may have names of images that it has not registered with the cluster yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images_pending: Option<bool>,
}

/// The response to a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatResponse {
    /// The current controller addresses.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
    /// The node's latest key announcement if all its peers have applied it, otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub keys_in_force: u64,
    /// The address of a clone: another host that uses this node's identity and is being rejected. Sent only to nodes
    /// that report their incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub twin: Option<SocketAddr>,
    /// The node's Raft membership. Sent only to nodes that can change their role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seat: Option<Seat>,
    /// The leader reaches no majority, so it cannot replace lost tasks. Not sent to nodes of earlier releases.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_quorum: bool,
    /// The next heartbeat is due this much later than the interval says, because the cluster is large. Not sent to nodes of earlier
    /// releases.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub delay_milliseconds: u64,
}

/// The interval of what an idle node repeats, such as a long poll, in a cluster with this [`HeartbeatResponse::delay_milliseconds`].
/// So the leader's rate of these requests has a limit, as that of heartbeats has.
#[must_use]
pub fn stretched(interval: Duration, heartbeat_delay: Duration) -> Duration {
    interval + heartbeat_delay * 20
}

/// A node's Raft membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Seat {
    /// Its Raft id. `None` for a worker.
    pub raft_id: Option<u64>,
}

/// `POST /v1/node/role`. Served by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// A certificate signing request, PEM.
    pub certificate_request: String,
}

/// A node's role, confirmed by a quorum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleResponse {
    pub role: NodeRole,
    /// Its Raft membership.
    pub seat: Seat,
    /// The certificate for this role, PEM.
    pub certificate: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// `GET /v1/node/assignment?node=ID&after=GENERATION`: a long poll that returns a newer assignment, or nothing after 30
/// s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AssignmentQuery {
    /// The sender's node id, checked against its certificate.
    #[param(value_type = String)]
    pub node: NodeId,
    /// The generation that the node has; 0 for none.
    pub after: u64,
}

/// The response to an assignment query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AssignmentResponse {
    /// `None` if the poll timed out; poll again.
    pub assignment: Option<Assignment>,
    /// The cluster was restored: the node gets no assignment before it has sent its [`stack_model::HostState`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reconcile: bool,
}

/// `POST /v1/node/networks`: a long poll that returns when the node's set of networks or one of their documents
/// changes, or after 30 s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The generations of the documents that the node has, by network.
    pub known: BTreeMap<String, u64>,
    /// The revision up to which the node has applied all documents; 0 if none yet.
    pub applied: u64,
}

/// `POST /v1/node/guests`: declares the node's standalone containers that are or should be on overlay networks. Always
/// the full set: the addresses of omitted containers are released.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestsRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The daemon's incarnation, generated at each start.
    pub life: u64,
    /// Increases with each declaration of that incarnation. Older ones that arrive late are ignored.
    pub sequence: u64,
    /// The attachment requests, by network and container.
    #[schema(value_type = BTreeMap<String, BTreeMap<String, stack_model::Wish>>)]
    pub guests: AttachmentRequests,
}

/// The response to a declaration of standalone containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestsResponse {
    /// The result for each declared container, by network and container.
    pub guests: BTreeMap<String, BTreeMap<String, AttachmentResponse>>,
}

/// `POST /v1/node/image-sources`: finds a source for an image blob, or checks a host's access to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImagesRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The query.
    pub question: ImagesQuestion,
}

/// A query about a blob of an image. The image is the digest that a task is pinned to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ImagesQuestion {
    /// Asks where to fetch the blob. Returns `Host`, `Registry` or `Nowhere`.
    Source {
        /// The image digest.
        image: Digest,
        /// The blob digest.
        blob: Digest,
        /// Hosts that already failed to send the blob.
        passed: Vec<NodeId>,
    },
    /// Reports that the sender's download has finished. Returns `Noted`.
    Ended {
        /// The image digest.
        image: Digest,
        /// The blob digest.
        blob: Digest,
        /// Whether the blob was received.
        received: bool,
        /// Hosts that sent corrupt content.
        wrong: Vec<NodeId>,
    },
    /// Asks whether another host may fetch the blob from the sender. Returns `Permitted` or `Refused`.
    Permission {
        /// The image digest.
        image: Digest,
        /// The blob digest.
        blob: Digest,
        /// The requesting host.
        asker: NodeId,
    },
}

/// The response to an [`ImagesQuestion`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ImagesAnswer {
    /// Fetch the blob from this host, which has it or is receiving it.
    Host {
        node: NodeId,
        /// The address that its `stackd` listens on.
        #[schema(value_type = String)]
        address: SocketAddr,
    },
    /// The sender should fetch the blob from the registry, for itself and for other hosts.
    Registry,
    /// The blob was never in a registry, and no reachable host has it.
    Nowhere {
        /// A human-readable reason.
        reason: String,
    },
    /// The report was recorded.
    Noted,
    /// Access is allowed.
    Permitted {
        /// The blob is known to belong to the image. Otherwise the sender must verify that.
        belongs: bool,
    },
    /// Access is denied.
    Refused {
        /// A human-readable reason.
        reason: String,
    },
}

/// `POST /v1/node/copies`: a long poll that returns when the set of cluster images that the node should store changes,
/// or after 30 s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopiesRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The generation that the node has; 0 for none.
    pub known: u64,
    /// The manifests whose content is complete on the node.
    pub present: BTreeSet<Digest>,
}

/// The response to a copies request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopiesResponse {
    /// `None` if the poll timed out; poll again.
    pub news: Option<CopiesNews>,
}

/// The cluster images that a node should store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopiesNews {
    /// The generation of the state that this was read from.
    pub generation: u64,
    /// All copies or, if `dropped` is set, only those that the node has not reported.
    pub copies: BTreeMap<Digest, ManifestSummary>,
    /// The reported copies that the node should drop. Not sent to nodes on older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<BTreeSet<Digest>>,
}

/// `POST /v1/node/registry`: a query from the registry that a node serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegistryRequest {
    /// The sender's node id, checked against its certificate.
    pub node: NodeId,
    /// The query.
    pub question: RegistryQuestion,
}

/// A manifest and its references.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KnownManifest {
    /// The manifest digest.
    pub digest: Digest,
    /// The blobs and manifests that it references.
    pub summary: ManifestSummary,
}

/// A query about the cluster's images. Repositories have full names: `docker.io/team/app`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RegistryQuestion {
    /// Checks a token's permissions. Returns `Access`.
    Login {
        /// The user name.
        name: String,
        /// The digest of the token.
        token: Digest,
    },
    /// Authorises a request of a user who is no admin. Returns `Done` or `Denied`; for the catalogue, its `Names`.
    Authorize { proof: stack_model::access::Proof, access: RegistryAccess },
    /// Lists repositories. Returns `Names` as registry API paths: `team/app`.
    Repositories {
        /// Return names after this one.
        after: Option<String>,
        /// The maximum number of names.
        most: usize,
    },
    /// Lists tags. Returns `Names`, or `Missing` if the repository does not exist.
    Tags {
        repository: String,
        /// Return tags after this one.
        after: Option<String>,
        /// The maximum number of tags.
        most: usize,
    },
    /// Looks up a manifest. Returns `Manifests` with one entry, or `Missing`.
    Manifest {
        repository: String,
        /// The tag, unless `digest` is set.
        tag: Option<String>,
        /// The digest, unless `tag` is set.
        digest: Option<Digest>,
    },
    /// Lists the manifests that describe or sign another one. Returns `Manifests`.
    Referrers {
        repository: String,
        /// The manifest that they refer to.
        subject: Digest,
    },
    /// Looks up the length of a blob or manifest, and a host that has it. Returns `Content` or `Missing`.
    Content {
        /// The blob or manifest.
        digest: Digest,
        /// Hosts that already failed to send it.
        passed: Vec<NodeId>,
    },
    /// Registers a manifest whose content the node has. Returns `Done`.
    Put {
        repository: String,
        /// The tag to set.
        tag: Option<String>,
        manifest: KnownManifest,
        /// Do not overwrite an existing tag.
        only_new: bool,
        /// Wait until other hosts have copies, or until a timeout.
        wait: bool,
        /// The identity of the build that produced it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        build: Option<Digest>,
    },
    /// Requests a certificate with the node's names and address for its registry listener. Returns `Certificate`.
    Certificate {
        /// The signing request, PEM.
        request: String,
    },
    /// Removes a tag or manifest. Returns `Done` or `Missing`.
    Remove {
        repository: String,
        /// The tag, unless `digest` is set.
        tag: Option<String>,
        /// The digest, unless `tag` is set.
        digest: Option<Digest>,
    },
}

/// What a request to the registry does. Repositories are paths of the registry API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RegistryAccess {
    Catalogue,
    /// Reads tags or manifests, or the content of a blob.
    Pull {
        repository: String,
        blob: Option<Digest>,
    },
    /// Asks whether a blob exists, which precedes both pulls and pushes.
    Probe {
        repository: String,
    },
    /// Uploads or removes something. If the body is a manifest, `manifest` is its digest and `references` are those in it.
    Push {
        repository: String,
        manifest: Option<Digest>,
        references: Vec<Digest>,
    },
}

/// The response to a [`RegistryQuestion`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RegistryAnswer {
    /// The permissions of a token.
    Access {
        /// Whether it may also push. `None` if the credentials are invalid.
        writes: Option<bool>,
    },
    /// The user lacks a right.
    Denied { reason: String },
    /// A sorted list of names.
    Names { names: Vec<String> },
    /// Manifests, sorted by digest.
    Manifests { manifests: Vec<KnownManifest> },
    /// A blob or manifest.
    Content {
        /// Its length.
        bytes: u64,
        /// The manifest that it belongs to.
        image: Digest,
        /// A reachable host that has it.
        #[schema(value_type = Option<(NodeId, String)>)]
        host: Option<(NodeId, SocketAddr)>,
    },
    /// A certificate issued by the cluster's CA.
    Certificate {
        /// PEM.
        certificate: String,
    },
    /// The object does not exist.
    Missing,
    /// The request succeeded.
    Done,
    /// The manifest is stored, but too few hosts have a copy so far.
    UnderReplicated,
}

/// `GET /v1/node/all-networks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AllNetworksQuery {
    /// The sender's node id, checked against its certificate.
    #[param(value_type = String)]
    pub node: NodeId,
}

/// The response to a networks request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksResponse {
    /// `None` if the poll timed out; poll again.
    pub news: Option<NetworksNews>,
}

/// An update of a node's networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksNews {
    /// The state revision that this was read from, which the node acknowledges.
    pub revision: u64,
    /// The generations of all networks that the node is on. The node has left any network that is not listed.
    pub networks: BTreeMap<String, u64>,
    /// The documents that differ from what the node has.
    pub documents: Vec<NetworkDocument>,
}

/// `GET /v1/host/blobs/{digest}`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct BlobQuery {
    /// The image that the blob belongs to.
    #[param(value_type = String)]
    pub image: Digest,
    /// The offset of the first byte.
    #[serde(default)]
    pub from: u64,
}
