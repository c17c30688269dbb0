//! Messages between a node and the leader. Each request names its sender.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::{
    Assignment, Digest, GuestAnswer, GuestWishes, ManifestSummary, NetworkDocument, NodeDescription, NodeId, NodeRole,
};
use utoipa::{IntoParams, ToSchema};

/// One start of a host's daemon. Two hosts of one identity, as a copied disk makes them, are told apart by it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Life {
    /// Drawn by the start.
    pub id: u64,
    /// Earlier starts on the same disk, the last one first.
    pub after: Vec<u64>,
    /// The time since the cluster first saw this start, in milliseconds; 0: not seen yet.
    pub known_for: u64,
    /// Where this start listens.
    #[schema(value_type = String)]
    pub address: SocketAddr,
}

/// `POST /v1/node/register`: a member says what and where it is now. Repeated after every start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegisterRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// Where its `stackd` listens.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// What it says of itself.
    pub description: NodeDescription,
    /// Which start of its daemon speaks. Older versions do not say it, and refuse it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life: Option<Life>,
}

/// The answer to a registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegisterResponse {
    /// How often to send a heartbeat.
    pub heartbeat_milliseconds: u64,
    /// Where the controllers listen now.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
}

/// `POST /v1/node/leave`. Served by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeavingRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// Also with tasks on it.
    pub force: bool,
}

/// `POST /v1/node/heartbeat`. Served by the leader; never enters the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// Which start of its daemon speaks. Older versions do not say it, and refuse it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life: Option<Life>,
}

/// The answer to a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatResponse {
    /// Where the controllers listen now.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
    /// The announcement of the node's keys that everybody who sends to it has put into force; 0: not the last one yet.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub keys_in_force: u64,
    /// Another host that speaks with this node's identity, and is refused. Only for who says which life speaks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub twin: Option<SocketAddr>,
    /// The node's place among the controllers. Only for nodes that can change their role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seat: Option<Seat>,
}

/// The place of a node among the controllers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Seat {
    /// Its id in Raft. `None`: it is a worker.
    pub raft_id: Option<u64>,
}

/// `POST /v1/node/role`. Served by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// A certificate signing request, PEM.
    pub certificate_request: String,
}

/// The role of a node, confirmed by a majority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleResponse {
    /// The role.
    pub role: NodeRole,
    /// Its place in Raft.
    pub seat: Seat,
    /// For this role, PEM.
    pub certificate: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// `GET /v1/node/assignment?node=ID&after=GENERATION`: answered when there is a newer one, or after 30 s with none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AssignmentQuery {
    /// Checked against the certificate.
    #[param(value_type = String)]
    pub node: NodeId,
    /// The generation that the node has; 0 for none.
    pub after: u64,
}

/// The answer to an assignment query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AssignmentResponse {
    /// `None`: nothing newer in time; ask again.
    pub assignment: Option<Assignment>,
    /// The cluster was restored: the node gets no assignment before it has sent its [`stack_model::HostState`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reconcile: bool,
}

/// `POST /v1/node/networks`: answered when the node is on other networks than it knows of, when one of their documents
/// has changed, or after 30 s with nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// The generations of the documents that the node has, by network.
    pub known: BTreeMap<String, u64>,
    /// The revision as of which everything that it was told is in force on it; 0: nothing yet.
    pub applied: u64,
}

/// `POST /v1/node/guests`: which of its containers that belong to no stack are, or shall be, on networks between hosts. Always
/// all of them: whoever is not named any more gives its addresses back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestsRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// Drawn by each start of the node's daemon.
    pub life: u64,
    /// Grows with each word of that life: an older one that comes late is not listened to.
    pub sequence: u64,
    /// By network and container.
    pub guests: GuestWishes,
}

/// The answer to a guests request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestsResponse {
    /// By network and container, for each that was named.
    pub guests: BTreeMap<String, BTreeMap<String, GuestAnswer>>,
}

/// `POST /v1/node/image-sources`: where to get an image, and who may have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImagesRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// The question.
    pub question: ImagesQuestion,
}

/// A question about a blob of an image. The image is the digest that a task is pinned to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ImagesQuestion {
    /// The place to get it from. Answered by `Host`, `Registry` or `Nowhere`.
    Source {
        /// The image.
        image: Digest,
        /// The blob.
        blob: Digest,
        /// Hosts that did not send it.
        passed: Vec<NodeId>,
    },
    /// Its transfer to the sender has ended. Answered by `Noted`.
    Ended {
        /// The image.
        image: Digest,
        /// The blob.
        blob: Digest,
        /// Whether it is there.
        received: bool,
        /// Hosts that sent other content.
        wrong: Vec<NodeId>,
    },
    /// Whether another host may have it from the sender. Answered by `Permitted` or `Refused`.
    Permission {
        /// The image.
        image: Digest,
        /// The blob.
        blob: Digest,
        /// The other host.
        asker: NodeId,
    },
}

/// The answer to an [`ImagesQuestion`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ImagesAnswer {
    /// This host has it, or is receiving it.
    Host {
        /// The host.
        node: NodeId,
        /// Where its `stackd` listens.
        #[schema(value_type = String)]
        address: SocketAddr,
    },
    /// The sender is to get it from the registry, for itself and others.
    Registry,
    /// It was never in a registry, and no host that is up has it.
    Nowhere {
        /// The reason, for people.
        reason: String,
    },
    /// It is known now.
    Noted,
    /// Yes.
    Permitted {
        /// The blob belongs to the image. Else the sender has to look.
        belongs: bool,
    },
    /// No.
    Refused {
        /// The reason, for people.
        reason: String,
    },
}

/// `POST /v1/node/copies`: answered when the node shall keep other images of the cluster than it knows of, or after 30 s with
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopiesRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// The generation that it knows; 0: none.
    pub known: u64,
    /// The manifests that it has with all their content.
    pub present: BTreeSet<Digest>,
}

/// The answer to a copies request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopiesResponse {
    /// `None`: nothing new in time; ask again.
    pub news: Option<CopiesNews>,
}

/// The images of the cluster that a node shall keep.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopiesNews {
    /// Of the state that this was read from.
    pub generation: u64,
    /// All of them; with `dropped` only those that the node has not reported.
    pub copies: BTreeMap<Digest, ManifestSummary>,
    /// Those of the reported ones that it shall not keep. Nodes of earlier releases do not get this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<BTreeSet<Digest>>,
}

/// `POST /v1/node/registry`: a question of the registry that a node offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegistryRequest {
    /// Checked against the certificate.
    pub node: NodeId,
    /// The question.
    pub question: RegistryQuestion,
}

/// A manifest and what it refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KnownManifest {
    /// Its digest.
    pub digest: Digest,
    /// The rest.
    pub summary: ManifestSummary,
}

/// A question about the images of the cluster. Repositories have full names: `docker.io/team/app`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RegistryQuestion {
    /// What a login may do. Answered by `Access`.
    Login {
        /// Its name.
        name: String,
        /// The digest of its token.
        token: Digest,
    },
    /// Answered by `Names`, as the registry's interface has them: `team/app`.
    Repositories {
        /// Names after this one.
        after: Option<String>,
        /// The most names.
        most: usize,
    },
    /// Answered by `Names`, or `Missing` if there is no such repository.
    Tags {
        /// The repository.
        repository: String,
        /// Tags after this one.
        after: Option<String>,
        /// The most tags.
        most: usize,
    },
    /// Answered by `Manifests` with one, or `Missing`.
    Manifest {
        /// The repository.
        repository: String,
        /// A tag …
        tag: Option<String>,
        /// … or a digest.
        digest: Option<Digest>,
    },
    /// The manifests that describe or sign another one. Answered by `Manifests`.
    Referrers {
        /// The repository.
        repository: String,
        /// The other one.
        subject: Digest,
    },
    /// The length of a blob or manifest, and a host that has it. Answered by `Content` or `Missing`.
    Content {
        /// The blob or manifest.
        digest: Digest,
        /// Hosts that did not send it.
        passed: Vec<NodeId>,
    },
    /// A manifest whose content the node has. Answered by `Done`.
    Put {
        /// The repository.
        repository: String,
        /// Its tag.
        tag: Option<String>,
        /// The manifest.
        manifest: KnownManifest,
        /// A tag that exists is not changed.
        only_new: bool,
        /// Answered when other hosts have copies, or after some time.
        wait: bool,
        /// The identity of the build that made it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        build: Option<Digest>,
    },
    /// A certificate for the names and the address of the node, for the listener of its registry. Answered by `Certificate`.
    Certificate {
        /// The signing request, PEM.
        request: String,
    },
    /// Answered by `Done` or `Missing`.
    Remove {
        /// The repository.
        repository: String,
        /// A tag …
        tag: Option<String>,
        /// … or a digest.
        digest: Option<Digest>,
    },
}

/// The answer to a [`RegistryQuestion`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RegistryAnswer {
    /// `None`: the login is wrong.
    Access {
        /// Whether it may push, too.
        writes: Option<bool>,
    },
    /// In order.
    Names {
        /// The names.
        names: Vec<String>,
    },
    /// In the order of their digests.
    Manifests {
        /// The manifests.
        manifests: Vec<KnownManifest>,
    },
    /// A blob or manifest.
    Content {
        /// Its length.
        bytes: u64,
        /// The manifest that it belongs to.
        image: Digest,
        /// A host that has it and answers.
        #[schema(value_type = Option<(NodeId, String)>)]
        host: Option<(NodeId, SocketAddr)>,
    },
    /// A certificate of the cluster's authority.
    Certificate {
        /// PEM.
        certificate: String,
    },
    /// There is none.
    Missing,
    /// It is as asked.
    Done,
}

/// `GET /v1/node/all-networks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AllNetworksQuery {
    /// Checked against the certificate.
    #[param(value_type = String)]
    pub node: NodeId,
}

/// The answer to a networks request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksResponse {
    /// `None`: nothing new in time; ask again.
    pub news: Option<NetworksNews>,
}

/// What a node is told of its networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksNews {
    /// Of the state that this was read from: what the node acknowledges.
    pub revision: u64,
    /// The generations of all networks that the node is on; one that is not here it has left.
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
