//! Response bodies, in the terms of the CLI.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::release::StackLock;
use stack_model::{
    Availability, ContentId, DesiredState, Digest, Exit, Health, NodeDescription, NodeId, NodeRole, Phase, Readiness,
    ServiceKey, Slot, StackName, StackSpec, TaskId, Timestamp,
};
use utoipa::ToSchema;

use crate::changes::JobView;

/// `GET /v1/cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// The cluster id, 25 characters long.
    pub cluster_id: String,
    /// The state revision on the responding controller.
    pub revision: u64,
    /// The leader's node, if one is known.
    pub leader: Option<NodeId>,
    pub controllers: Vec<ControllerView>,
    /// The cluster's CA certificate, PEM.
    #[serde(default)]
    pub ca_certificate: String,
}

/// One controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerView {
    /// Id of its node.
    pub node: NodeId,
    /// Its node's name.
    pub name: String,
    /// Its listen address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// Whether it is a voter. A controller that is still catching up is not.
    pub voter: bool,
    /// Whether it is the leader.
    pub leader: bool,
}

/// The response to `cluster init` and `cluster join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// Id of the cluster.
    pub cluster_id: String,
    /// This host's node id.
    pub node: NodeId,
    /// This host's role.
    pub role: NodeRole,
}

/// `GET /v1/local`: a host's status on its local socket, whether or not it is in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LocalView {
    /// The version of `stackd`.
    pub version: String,
    /// The daemon's pid.
    pub pid: u32,
    /// `None` if the host is not in a cluster.
    pub member: Option<MemberView>,
    /// On a controller, whether Raft knows a leader.
    pub has_leader: bool,
    /// When the daemon started; 0 for releases that do not report it.
    #[serde(default)]
    pub started_at: Timestamp,
}

/// The response to `PUT /v1/cluster/encryption`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EncryptionView {
    /// The networks that hosts now convert.
    pub converted: Vec<String>,
    /// Those that keep a setting of their own.
    pub kept: Vec<String>,
}

/// `GET /v1/cluster/tokens`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokensView {
    /// The join token for workers.
    pub worker: String,
    /// The join token for controllers.
    pub controller: String,
    /// The controller addresses to join through.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
    /// `None` if the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker_expires_at: Option<Timestamp>,
    /// `None` if the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controller_expires_at: Option<Timestamp>,
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// Id of the node.
    pub id: NodeId,
    /// Unique among the nodes.
    pub name: String,
    /// The address that its `stackd` listens on.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    pub role: NodeRole,
    /// Whether it is the leader.
    pub leader: bool,
    /// Whether it accepts tasks.
    pub availability: Availability,
    /// Whether the leader receives its heartbeats.
    pub readiness: Readiness,
    /// When `readiness` last changed.
    pub readiness_since: Timestamp,
    /// It has not reported since the cluster was restored, so `ready` may be from the backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaited: bool,
    /// The user's labels.
    pub labels: BTreeMap<String, String>,
    /// The properties that the node reported.
    pub description: NodeDescription,
    /// The number of its unfinished tasks.
    pub tasks: u32,
    /// CPU reserved by tasks, in millicores.
    pub cpu_reserved_millis: u64,
    /// Memory reserved by tasks, in bytes.
    pub memory_reserved_bytes: u64,
}

/// The status of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceView {
    /// `stack/service`.
    pub key: ServiceKey,
    /// `replicated` or `global`.
    pub mode: String,
    /// The image reference as written in the stack file.
    pub image: String,
    /// The image digest that the tasks run.
    pub digest: Option<Digest>,
    /// The desired number of tasks.
    pub desired: u32,
    /// The number of ready tasks of any version.
    pub ready: u32,
    /// The number of ready tasks of the current version.
    pub updated: u32,
    /// The number of tasks that failed and are not restarted.
    pub failed: u32,
    /// Nothing is in progress and the desired state is reached.
    pub converged: bool,
    /// It is being removed.
    pub removing: bool,
    /// `rolling`, `rolling back`, `paused` or `rolled back`; `None` if there is no rollout.
    pub update: Option<String>,
    /// Why the rollout was paused or rolled back. Without one, why a service with ready tasks has not converged.
    pub update_reason: Option<String>,
    /// Slots that cannot be scheduled, and why.
    pub unplaced: Option<UnplacedView>,
    /// Published ports, as `8080->80/tcp`.
    pub ports: Vec<String>,
    /// For a job, whose mode is `replicated-job` or `global-job`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobView>,
    /// The service is stopped, and has no tasks until it is started or deployed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Its rollout replaces no tasks for now, and missing tasks are started with the previous version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frozen: bool,
    /// It is a job that a rollback restored but did not run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
    /// The cron pattern of a scheduled job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The service for which this job is a `pre_start` step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_start_of: Option<String>,
}

/// Slots that cannot be scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnplacedView {
    /// The number of slots.
    pub count: u32,
    /// The reason, with node counts.
    pub reason: String,
}

/// The status of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskView {
    /// Id of the task.
    pub id: TaskId,
    /// `stack/service`.
    pub service: ServiceKey,
    pub slot: Slot,
    /// Id of the node.
    pub node: NodeId,
    /// The node's name, or its id if it has left the cluster.
    pub node_name: String,
    /// Whether its node is up.
    pub node_ready: bool,
    /// The image reference as written in the stack file.
    pub image: String,
    /// The image digest that it runs.
    pub digest: Option<Digest>,
    /// Whether it should run.
    pub desired: DesiredState,
    /// Whether it has the service's current version.
    pub current: bool,
    /// Its lifecycle phase.
    pub phase: Phase,
    /// Whether it is ready to serve traffic.
    pub ready: bool,
    /// The result of its health check.
    pub health: Option<Health>,
    /// The container's restart count.
    pub restarts: u32,
    /// Why it is not progressing.
    pub message: Option<String>,
    /// The container's last exit code.
    pub exit_code: Option<i32>,
    /// The last exit was caused by the OOM killer.
    pub out_of_memory: bool,
    /// The engine's id of its container.
    pub container: Option<String>,
    /// The pid of its main process on its host.
    pub pid: Option<u32>,
    /// Published ports, as `8080->80/tcp`.
    pub ports: Vec<String>,
    /// When its phase or readiness last changed, by its host's clock.
    pub since: Timestamp,
    /// When it was scheduled.
    pub created_at: Timestamp,
    /// The paths in its container with an anonymous volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anonymous_volumes: Vec<String>,
    /// The last exits of its container, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exits: Vec<Exit>,
    /// It is a canary that has not been promoted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub canary: bool,
}

/// One stack in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackView {
    pub name: StackName,
    /// The revision that last changed it.
    pub revision: u64,
    /// The number of services.
    pub services: u32,
    /// The number of ready tasks.
    pub ready: u32,
    /// The desired number of tasks.
    pub desired: u32,
    /// The desired state is reached.
    pub converged: bool,
    /// It is being removed.
    pub removing: bool,
    /// When its spec last changed.
    pub updated_at: Timestamp,
    /// Present while the stack rejects releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<StackLock>,
}

/// `GET /v1/stacks/{stack}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackDetail {
    /// The stack's summary, as in the listing.
    pub stack: StackView,
    /// The desired state.
    pub spec: StackSpec,
}

/// `GET /v1/stacks/{stack}/status`: the status that a waiting deploy polls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackStatus {
    /// The state's revision that this was read from.
    pub revision: u64,
    /// `None` if the stack does not exist.
    pub stack: Option<StackView>,
    /// Its services.
    pub services: Vec<ServiceView>,
    /// Their tasks.
    pub tasks: Vec<TaskView>,
    /// Its recent releases, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releases: Vec<crate::releases::ReleaseView>,
}

/// The result of resolving an image name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResolvedImage {
    /// The image reference as written in the stack file.
    pub reference: String,
    /// The image digest that the tasks run.
    pub digest: Digest,
    /// Where the digest came from.
    pub source: ImageSource,
    /// Why the digest may differ from the one that the registry has now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Where an image's digest came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImageSource {
    /// The image reference included the digest.
    Reference,
    /// The image's registry.
    Registry,
    /// Hosts that have the image loaded.
    Loaded {
        /// The number of hosts that have it.
        nodes: u32,
        /// The number of hosts that were queried.
        asked: u32,
    },
    /// The digest that the stack already runs, because the registry did not resolve the name.
    Deployed,
}

/// The response to `PUT /v1/stacks/{stack}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeployResponse {
    /// The stack's revision.
    pub revision: u64,
    /// False if the stack was already up to date.
    pub changed: bool,
    /// The resolved images, one for each distinct reference.
    pub images: Vec<ResolvedImage>,
    /// Human-readable notes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Warnings about data that services can no longer access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_warnings: Vec<String>,
}

/// The response to `POST /v1/stacks/{stack}/plan`: what a deploy would do immediately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanView {
    /// The revision that a deploy would replace; 0 for a new stack.
    pub revision: u64,
    /// False if the stack is already up to date.
    pub changed: bool,
    /// The plan for each service in the old or new spec.
    pub services: Vec<ServicePlan>,
    /// The resolved images, one for each distinct reference.
    pub images: Vec<ResolvedImage>,
    /// The services whose images would be built. `stack plan` fills it in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<String>,
    /// Data that the deploy would detach or lose, and conflicts of shipped files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_warnings: Vec<String>,
    /// The content that the client would upload. `stack plan` fills it in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<crate::shipping::Upload>,
}

/// What would happen to one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServicePlan {
    /// `stack/service`.
    pub key: ServiceKey,
    /// The kind of change.
    pub action: PlanAction,
    /// The fields that differ: path, old value, new value.
    pub differences: Vec<Difference>,
    /// Tasks that would be started immediately, as `slot on node`.
    pub starts: Vec<String>,
    /// Tasks that would be stopped immediately, as `slot on node`.
    pub stops: Vec<String>,
    /// The number of tasks that would be replaced by a rolling update.
    pub replaces: u32,
    /// Slots that could not be scheduled, and why.
    pub unplaced: Option<UnplacedView>,
    /// Human-readable notes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// One field that differs between the current and the desired spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Difference {
    /// Such as `container.environment.LEVEL`.
    pub path: String,
    /// The old value as JSON; `None` if the field is added.
    pub old: Option<String>,
    /// The new value as JSON; `None` if the field is removed.
    pub new: Option<String>,
}

/// The kind of change to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PlanAction {
    /// It is created.
    Create,
    /// Its tasks are replaced.
    Replace,
    /// It changes without replacing its tasks.
    Update,
    /// It is removed.
    Remove,
    /// It is unchanged.
    Keep,
}

/// The response to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Written {
    /// The state revision.
    pub revision: u64,
    /// False if the write changed nothing.
    pub changed: bool,
}

/// The response to a write that can affect data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WrittenWithWarnings {
    /// The state revision.
    pub revision: u64,
    /// False if the write changed nothing.
    pub changed: bool,
    /// Such as storage that new replicas do not share, or an interrupted migration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_warnings: Vec<String>,
    /// Such as a scaling that a rollback does not keep.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// One image on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageView {
    /// The manifest digest, which tasks are pinned to.
    pub digest: Digest,
    /// The configuration digest, which is Docker's image id.
    pub id: Digest,
    /// Its names.
    pub references: Vec<String>,
    /// The unpacked size, in bytes.
    pub size_bytes: u64,
    /// `registry`, `loaded` or `imported`.
    pub origin: String,
    /// The creation time from the image, in RFC 3339 format.
    pub created: Option<String>,
}

/// One image stored in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterImageView {
    /// Its name with a tag, or with the digest if it has no tag.
    pub reference: String,
    /// The digest of its manifest or index.
    pub digest: Digest,
    /// The size of its content on hosts, in bytes. Shared layers count towards each image.
    pub bytes: u64,
    /// The hosts with a copy.
    pub hosts: Vec<String>,
    /// A service that needs it.
    pub service: Option<ServiceKey>,
    /// When it was added or last tagged.
    pub changed_at: Timestamp,
}

/// A token for the cluster's registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageTokenView {
    /// The user name.
    pub name: String,
    /// Whether it allows only pulls.
    pub read_only: bool,
    /// When it was created.
    pub created_at: Timestamp,
}

/// One rule for signed images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrustView {
    /// The rule's name.
    pub name: String,
    /// Image patterns; empty matches all images.
    pub images: Vec<String>,
    /// The public key, PEM.
    pub key: String,
}

/// The images that a prune removed from one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PrunedView {
    /// Names and digests.
    pub removed: Vec<String>,
    /// The bytes freed.
    pub freed_bytes: u64,
}

/// One entry of an image's build history, which is listed newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HistoryView {
    /// The creation time from the image, in RFC 3339 format.
    pub created: Option<String>,
    /// The instruction.
    pub created_by: Option<String>,
    pub comment: Option<String>,
    /// The size of its files in bytes; absent for a step without a layer.
    pub size_bytes: Option<u64>,
}

/// The result of a check of one host's images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckedView {
    /// The number of images.
    pub images: usize,
    /// The number of blobs.
    pub blobs: usize,
    /// The number of unpacked layers.
    pub layers: usize,
    /// The size of unused blobs in bytes. A repair removes them.
    pub unneeded_bytes: u64,
    /// Corrupt and missing parts.
    pub findings: Vec<FindingView>,
}

/// A corrupt or missing part of a host's images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FindingView {
    /// `blob` or `layer`.
    pub part: String,
    /// Its digest.
    pub digest: Digest,
    /// What is wrong with it.
    pub problem: String,
    /// The images that need it.
    pub images: Vec<String>,
    /// Whether it was replaced with an intact copy.
    pub repaired: bool,
}

/// One line of the response to a pull with `Accept: application/x-ndjson`. The last line is the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullLine {
    /// A progress update.
    Progress {
        /// The layer bytes transferred so far.
        transferred_bytes: u64,
        /// The total size of the layers in bytes, including those that the host already had.
        total_bytes: u64,
    },
    /// The pull succeeded.
    Image(ImageView),
    /// The pull failed.
    Error(crate::ErrorBody),
}

/// One registry that the cluster has a credential for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RegistryView {
    /// Host and port.
    pub registry: String,
    /// The user name. The password is never returned.
    pub username: String,
}

/// A secret or a config. A secret's content is never returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FileView {
    /// Its name in the cluster.
    pub name: String,
    /// The stack that defines it; absent if it was created manually.
    pub stack: Option<StackName>,
    /// The stack that a manually created one belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<StackName>,
    pub labels: BTreeMap<String, String>,
    /// The content size, in bytes.
    pub bytes: u64,
    /// An opaque id that changes with the content but does not reveal it.
    pub content: ContentId,
    /// When it was created, if that was done manually.
    pub created_at: Option<Timestamp>,
    /// The stacks that use it.
    pub used_by: Vec<StackName>,
    /// The content, if a single config was requested and it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// The result of removing a node. It includes the fields of [`Written`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedNodeView {
    /// The revision of the removal.
    pub revision: u64,
    /// Always true.
    pub changed: bool,
    /// The volumes of services whose only copy was on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_volumes: Vec<String>,
    /// The writable relative mounts for which the node had reported no write. Any later write was only there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unverified_volumes: Vec<String>,
    /// The other volumes and host paths of which the host keeps files, also as the last standby copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_volumes: Vec<String>,
    /// The images whose only copy was on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_images: Vec<String>,
}

/// One volume of a stack: a directory on each of its hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeView {
    /// Its full name, as on the hosts.
    pub name: String,
    /// The names of the hosts whose copies its services use, or the next deploy would.
    pub nodes: Vec<String>,
    /// `current` if a service uses one of its copies, else `kept`. Older controllers send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<crate::volumes::CopyStateView>,
    /// All of its copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<crate::volumes::CopyView>,
    /// The service, the slot and the path, if it is an anonymous volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anonymous: Option<stack_model::inventory::AnonymousMount>,
    /// The services that currently mount it.
    pub services: Vec<ServiceKey>,
    /// The services whose only task is pinned to a host by this volume, by host name.
    pub bound: BTreeMap<String, Vec<ServiceKey>>,
    /// The names of the hosts whose removal would lose data of it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only_on: Vec<String>,
    /// The total size on all hosts that responded, if sizes were requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<crate::volumes::VolumeMoveView>,
    /// The last move, if it was abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_move: Option<crate::volumes::FailedMoveView>,
    /// The last scheduled backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<crate::volumes::LastBackupView>,
    /// Its standby copy, if it has or should have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::standby::StandbyView>,
}

/// An overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkView {
    /// Its full name.
    pub name: String,
    /// The revision that created it, so a recreated network with the same name has a different id.
    #[serde(default)]
    pub id: u64,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The owning stack; `None` if it was created manually.
    pub stack: Option<StackName>,
    /// The network's subnets, IPv4 first.
    pub subnets: Vec<String>,
    /// The network has no external connectivity.
    pub internal: bool,
    /// Traffic between hosts is encrypted.
    pub encrypted: bool,
    /// Standalone containers may attach to it.
    pub attachable: bool,
    /// The MTU in bytes; `None` derives it from the underlay.
    pub mtu: Option<u32>,
    /// The user's labels.
    pub labels: BTreeMap<String, String>,
    /// How many addresses are left.
    pub free_addresses: u32,
    /// The attached hosts.
    pub hosts: Vec<NetworkHostView>,
    /// The attached services.
    pub services: Vec<NetworkServiceView>,
    /// The attached tasks.
    pub tasks: Vec<NetworkTaskView>,
    /// The attached standalone containers.
    #[serde(default)]
    pub guests: Vec<NetworkGuestView>,
}

/// A standalone container on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkGuestView {
    /// The container id.
    pub container: String,
    /// The node that runs it.
    pub node: String,
    /// Its addresses on the network.
    pub addresses: Vec<String>,
    /// Its DNS names on the network.
    pub names: Vec<String>,
}

/// A host on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkHostView {
    /// The node's name.
    pub node: String,
    /// Its underlay address.
    #[serde(default)]
    pub underlay: String,
    /// Its own addresses on the network, which are its containers' gateways.
    pub addresses: Vec<String>,
    /// Whether it has applied the network's current state. Set only when a single network is requested, because this
    /// queries the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub convergence: Option<Convergence>,
}

/// Whether a host has applied a network's current state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Convergence {
    /// It is fully applied.
    InForce,
    /// It is not fully applied yet.
    Behind {
        /// The cause, if the host knows of one other than propagation delay.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// The host could not be queried.
    Unknown {
        /// A human-readable reason.
        reason: String,
    },
}

/// The applied state of a host's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostNetworksView {
    /// The applied generation of each network, by full name.
    pub generations: BTreeMap<String, u64>,
    /// Why the desired state is not fully applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A service on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkServiceView {
    /// `STACK/SERVICE`.
    pub service: String,
    /// Its VIPs on the network.
    pub addresses: Vec<String>,
    /// Its DNS names on the network.
    pub names: Vec<String>,
}

/// A task on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkTaskView {
    /// Id of the task.
    pub task: TaskId,
    /// `STACK/SERVICE`.
    pub service: String,
    /// Its host's name.
    pub node: String,
    /// Its addresses on the network.
    pub addresses: Vec<String>,
    /// `not ready`, `serving` or `draining`.
    pub state: String,
}

/// The stream that output came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OutputStream {
    /// Standard output. With a TTY, it includes standard error.
    Stdout,
    /// Standard error.
    Stderr,
}

/// One line of a task's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogLine<'a> {
    /// Id of the task.
    pub task: TaskId,
    /// Nanoseconds since the Unix epoch, by its host's clock.
    pub time_nanoseconds: u64,
    /// `stdout` or `stderr`.
    pub stream: OutputStream,
    /// The line without its newline. Invalid UTF-8 is replaced.
    #[schema(value_type = String)]
    pub line: Cow<'a, str>,
    /// The line continues in the next record.
    #[serde(default)]
    pub partial: bool,
}

impl LogLine<'_> {
    /// Converts to a line that owns its text.
    #[must_use]
    pub fn into_owned(self) -> LogLine<'static> {
        LogLine { line: Cow::Owned(self.line.into_owned()), ..self }
    }
}
