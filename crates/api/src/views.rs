//! Response bodies, in the terms of the CLI.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::{
    Availability, ContentId, DesiredState, Digest, Health, NodeDescription, NodeId, NodeRole, Phase, Readiness,
    ServiceKey, Slot, StackName, StackSpec, TaskId, Timestamp,
};
use utoipa::ToSchema;

use crate::changes::JobView;

/// `GET /v1/cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// 25 characters.
    pub cluster_id: String,
    /// The state's revision at the controller that answers.
    pub revision: u64,
    /// The leader's node, if one is known.
    pub leader: Option<NodeId>,
    /// The controllers.
    pub controllers: Vec<ControllerView>,
    /// The certificate of the cluster's authority, PEM.
    #[serde(default)]
    pub ca_certificate: String,
}

/// One controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerView {
    /// Its node.
    pub node: NodeId,
    /// Its node's name.
    pub name: String,
    /// Where it listens.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// It has a vote; one that is still catching up has none.
    pub voter: bool,
    /// It leads.
    pub leader: bool,
}

/// What `cluster init` and `cluster join` answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// Id of the cluster.
    pub cluster_id: String,
    /// Who this host is now.
    pub node: NodeId,
    /// What it may do.
    pub role: NodeRole,
}

/// `GET /v1/local`: what a host says of itself on its local socket, whether or not it is in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LocalView {
    /// The version of `stackd`.
    pub version: String,
    /// Its process.
    pub pid: u32,
    /// `None`: in no cluster.
    pub member: Option<MemberView>,
    /// On a controller: Raft knows a leader.
    pub has_leader: bool,
    /// The start of the daemon. 0: it is of a release that did not say so.
    #[serde(default)]
    pub started_at: Timestamp,
}

/// `GET /v1/cluster/tokens`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokensView {
    /// Lets a host join as a worker.
    pub worker: String,
    /// Lets a host join as a controller.
    pub controller: String,
    /// Where they can be used.
    #[schema(value_type = Vec<String>)]
    pub controllers: Vec<SocketAddr>,
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// Id of the node.
    pub id: NodeId,
    /// Unique among the nodes.
    pub name: String,
    /// Where its `stackd` listens.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// What it may do.
    pub role: NodeRole,
    /// It is the leader.
    pub leader: bool,
    /// Whether it takes tasks.
    pub availability: Availability,
    /// Whether it is heard.
    pub readiness: Readiness,
    /// Since when.
    pub readiness_since: Timestamp,
    /// The user's labels.
    pub labels: BTreeMap<String, String>,
    /// What it says of itself.
    pub description: NodeDescription,
    /// How many tasks it has that have not ended.
    pub tasks: u32,
    /// Processors kept free for tasks, in thousandths of one.
    pub cpu_reserved_millis: u64,
    /// Memory kept free for tasks, in bytes.
    pub memory_reserved_bytes: u64,
}

/// How a service stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceView {
    /// `stack/service`.
    pub key: ServiceKey,
    /// `replicated` or `global`.
    pub mode: String,
    /// As in the stack file.
    pub image: String,
    /// What the tasks run.
    pub digest: Option<Digest>,
    /// How many tasks it should have.
    pub desired: u32,
    /// How many serve, of whichever version.
    pub ready: u32,
    /// How many serve, of the present version.
    pub updated: u32,
    /// How many ended in failure and are not started again.
    pub failed: u32,
    /// Nothing is under way and everything is as wanted.
    pub converged: bool,
    /// It is being removed.
    pub removing: bool,
    /// `rolling`, `rolling back`, `paused`, `rolled back`; `None`: no rollout.
    pub update: Option<String>,
    /// Why the rollout is not simply rolling.
    pub update_reason: Option<String>,
    /// Slots that no node can take, and why.
    pub unplaced: Option<UnplacedView>,
    /// Published ports, as `8080->80/tcp`.
    pub ports: Vec<String>,
    /// For a job, whose mode is `replicated-job` or `global-job`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobView>,
    /// It has no tasks until it is started or deployed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
}

/// Slots that no node can take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnplacedView {
    /// The number.
    pub count: u32,
    /// Why, with counts.
    pub reason: String,
}

/// How a task stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskView {
    /// Id of the task.
    pub id: TaskId,
    /// `stack/service`.
    pub service: ServiceKey,
    /// The slot.
    pub slot: Slot,
    /// Id of the node.
    pub node: NodeId,
    /// The node's name; its id where the node has left.
    pub node_name: String,
    /// The node is heard.
    pub node_ready: bool,
    /// As in the stack file.
    pub image: String,
    /// What it runs.
    pub digest: Option<Digest>,
    /// Whether it should run.
    pub desired: DesiredState,
    /// It is of the service's present version.
    pub current: bool,
    /// How far it has come.
    pub phase: Phase,
    /// It serves.
    pub ready: bool,
    /// The verdict of its health check.
    pub health: Option<Health>,
    /// How often its container was started again.
    pub restarts: u32,
    /// Why it is not further.
    pub message: Option<String>,
    /// Of the last end of its container.
    pub exit_code: Option<i32>,
    /// The last end was for want of memory.
    pub out_of_memory: bool,
    /// The engine's id of its container.
    pub container: Option<String>,
    /// Its first process on its host.
    pub pid: Option<u32>,
    /// Published ports, as `8080->80/tcp`.
    pub ports: Vec<String>,
    /// Since when the phase and readiness are what they are, by its host's clock.
    pub since: Timestamp,
    /// When it was decided.
    pub created_at: Timestamp,
    /// The paths in its container with an anonymous volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anonymous_volumes: Vec<String>,
}

/// One stack in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackView {
    /// Its name.
    pub name: StackName,
    /// The revision that last changed it.
    pub revision: u64,
    /// How many services.
    pub services: u32,
    /// How many tasks serve.
    pub ready: u32,
    /// How many tasks should.
    pub desired: u32,
    /// Everything is as wanted.
    pub converged: bool,
    /// It is being removed.
    pub removing: bool,
    /// When its spec last changed.
    pub updated_at: Timestamp,
}

/// `GET /v1/stacks/{stack}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackDetail {
    /// As in the listing.
    pub stack: StackView,
    /// What is wanted.
    pub spec: StackSpec,
}

/// `GET /v1/stacks/{stack}/status`: what a waiting deploy follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackStatus {
    /// The state's revision that this was read from.
    pub revision: u64,
    /// `None`: there is no such stack (any more).
    pub stack: Option<StackView>,
    /// Its services.
    pub services: Vec<ServiceView>,
    /// Their tasks.
    pub tasks: Vec<TaskView>,
}

/// What became of an image's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResolvedImage {
    /// As in the stack file.
    pub reference: String,
    /// What the tasks run.
    pub digest: Digest,
    /// Where the answer came from.
    pub source: ImageSource,
    /// Why the digest may differ from the one that the registry has now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Where an image's digest came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImageSource {
    /// It stood in the reference.
    Reference,
    /// Its registry.
    Registry,
    /// Hosts that have it loaded.
    Loaded {
        /// How many have it.
        nodes: u32,
        /// Of how many that were asked.
        asked: u32,
    },
    /// It is what the stack runs already: its registry did not answer for it.
    Deployed,
}

/// What `PUT /v1/stacks/{stack}` answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeployResponse {
    /// The stack's.
    pub revision: u64,
    /// False: everything was already as asked.
    pub changed: bool,
    /// One for each distinct reference.
    pub images: Vec<ResolvedImage>,
    /// Remarks for people.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Data that services no longer see.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_warnings: Vec<String>,
}

/// What `POST /v1/stacks/{stack}/plan` answers: what a deploy would do at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanView {
    /// The revision that a deploy would replace; 0: none.
    pub revision: u64,
    /// False: everything is already as asked.
    pub changed: bool,
    /// One for each service of either spec.
    pub services: Vec<ServicePlan>,
    /// One for each distinct reference.
    pub images: Vec<ResolvedImage>,
    /// The services whose images would be built. `stack plan` fills it in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<String>,
    /// Data that the deploy would detach or lose, and conflicts of shipped files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_warnings: Vec<String>,
    /// The content that leaves the client. `stack plan` fills it in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<crate::shipping::Upload>,
}

/// What would happen to one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServicePlan {
    /// `stack/service`.
    pub key: ServiceKey,
    /// In one word.
    pub action: PlanAction,
    /// The fields that differ: path, old value, new value.
    pub differences: Vec<Difference>,
    /// Tasks that would be started at once, as `slot on node`.
    pub starts: Vec<String>,
    /// Tasks that would be asked to end at once, as `slot on node`.
    pub stops: Vec<String>,
    /// Tasks that would be replaced one after the other.
    pub replaces: u32,
    /// Slots that no node could take, and why.
    pub unplaced: Option<UnplacedView>,
    /// Remarks for people.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// One field that differs between what is and what is wanted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Difference {
    /// Such as `container.environment.LEVEL`.
    pub path: String,
    /// As JSON; `None`: it was not there.
    pub old: Option<String>,
    /// As JSON; `None`: it goes.
    pub new: Option<String>,
}

/// What would happen to a service, in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PlanAction {
    /// It is new.
    Create,
    /// Its tasks are replaced.
    Replace,
    /// It changes, its tasks stay.
    Update,
    /// It goes.
    Remove,
    /// It stays as it is.
    Keep,
}

/// What a write answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Written {
    /// Of the state.
    pub revision: u64,
    /// False: it was already so.
    pub changed: bool,
}

/// One image on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageView {
    /// The manifest's digest: what tasks are pinned to.
    pub digest: Digest,
    /// The configuration's digest: Docker's image id.
    pub id: Digest,
    /// Its names.
    pub references: Vec<String>,
    /// Unpacked, in bytes.
    pub size_bytes: u64,
    /// `registry`, `loaded` or `imported`.
    pub origin: String,
    /// RFC 3339; as the image says.
    pub created: Option<String>,
}

/// One image that the cluster keeps itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterImageView {
    /// Its name with a tag, or with the digest if it has no tag.
    pub reference: String,
    /// The digest of its manifest or index.
    pub digest: Digest,
    /// The content that hosts keep for it, in bytes. Layers that another image has count in both.
    pub bytes: u64,
    /// The hosts with a copy.
    pub hosts: Vec<String>,
    /// A service that needs it.
    pub service: Option<ServiceKey>,
    /// When it came, or got its last tag.
    pub changed_at: Timestamp,
}

/// One login of the cluster's registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageTokenView {
    /// Its name.
    pub name: String,
    /// It may only pull.
    pub read_only: bool,
    /// When it was made.
    pub created_at: Timestamp,
}

/// One rule for signed images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrustView {
    /// Its name.
    pub name: String,
    /// Patterns of images; none: all.
    pub images: Vec<String>,
    /// The public key, PEM.
    pub key: String,
}

/// The images that a prune removed from one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PrunedView {
    /// Names and digests.
    pub removed: Vec<String>,
    /// Freed bytes of transferred content.
    pub freed_bytes: u64,
}

/// One step that made an image, the last one first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HistoryView {
    /// RFC 3339; as the image says.
    pub created: Option<String>,
    /// The instruction.
    pub created_by: Option<String>,
    /// Its remark.
    pub comment: Option<String>,
    /// Bytes of its files; none for a step without a layer.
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
    /// Bytes of blobs that nothing needs. A repair removes them.
    pub unneeded_bytes: u64,
    /// Damaged and missing parts.
    pub findings: Vec<FindingView>,
}

/// A damaged or missing part of a host's images.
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
    /// Whether a sound one has replaced it.
    pub repaired: bool,
}

/// One line of the answer to a pull that is asked for with `Accept: application/x-ndjson`. The last one is no progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullLine {
    /// How far it is.
    Progress {
        /// How much of its layers came, in bytes.
        transferred_bytes: u64,
        /// How much they have, those included that the host had before, in bytes.
        total_bytes: u64,
    },
    /// It is there.
    Image(ImageView),
    /// It failed.
    Error(crate::ErrorBody),
}

/// One registry that the cluster has a credential for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RegistryView {
    /// Host and port.
    pub registry: String,
    /// The name. The password is never shown.
    pub username: String,
}

/// A secret or a config. What a secret holds is never shown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FileView {
    /// Its name in the cluster.
    pub name: String,
    /// The stack that brings it along; none: it was made by hand.
    pub stack: Option<StackName>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// How much it holds, in bytes.
    pub bytes: u64,
    /// Names what it holds without telling it: another content has another.
    pub content: ContentId,
    /// When it was made by hand.
    pub created_at: Option<Timestamp>,
    /// The stacks that use it.
    pub used_by: Vec<StackName>,
    /// What it says: of one config that is asked for, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// The removal of a node. It has the fields of [`Written`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedNodeView {
    /// Of the removal.
    pub revision: u64,
    /// Always true.
    pub changed: bool,
    /// The volumes of services whose only copy was on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_volumes: Vec<String>,
    /// The same for images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_images: Vec<String>,
}

/// One volume of a stack: a directory on each of its hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeView {
    /// Its full name, as on the hosts.
    pub name: String,
    /// The names of the hosts that ran tasks with it, and still have it.
    pub nodes: Vec<String>,
    /// The services that have it now.
    pub services: Vec<ServiceKey>,
    /// The services among them whose only task must run on one host, by that host's name.
    pub bound: BTreeMap<String, Vec<ServiceKey>>,
    /// The names of the hosts with the only copy of data that a service needs, also one without tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only_on: Vec<String>,
    /// Bytes on all hosts that answered, if the request asks for sizes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The move that is not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<crate::volumes::VolumeMoveView>,
    /// The last move, if it was given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_move: Option<crate::volumes::FailedMoveView>,
    /// The last backup by its schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<crate::volumes::LastBackupView>,
    /// Its standby copy, if it has one or shall have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::standby::StandbyView>,
}

/// One network between hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkView {
    /// Its full name.
    pub name: String,
    /// The revision that made it: one that was removed and made again under the same name has another.
    #[serde(default)]
    pub id: u64,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// Whose it is; `None`: made by hand.
    pub stack: Option<StackName>,
    /// IPv4 first.
    pub subnets: Vec<String>,
    /// No way out of it.
    pub internal: bool,
    /// What it sends between hosts is encrypted.
    pub encrypted: bool,
    /// Containers that are no tasks may be on it.
    pub attachable: bool,
    /// In bytes; `None`: what fits between the hosts.
    pub mtu: Option<u32>,
    /// As the user gave them.
    pub labels: BTreeMap<String, String>,
    /// How many addresses are left.
    pub free_addresses: u32,
    /// The hosts on it.
    pub hosts: Vec<NetworkHostView>,
    /// The services on it.
    pub services: Vec<NetworkServiceView>,
    /// The tasks on it.
    pub tasks: Vec<NetworkTaskView>,
    /// The containers on it that belong to no stack.
    #[serde(default)]
    pub guests: Vec<NetworkGuestView>,
}

/// A container on a network that belongs to no stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkGuestView {
    /// The id that its host gave it.
    pub container: String,
    /// Where it runs.
    pub node: String,
    /// Its addresses there.
    pub addresses: Vec<String>,
    /// Its names there.
    pub names: Vec<String>,
}

/// A host on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkHostView {
    /// Its name.
    pub node: String,
    /// Where it is between hosts.
    #[serde(default)]
    pub underlay: String,
    /// Its own addresses there: its containers' gateways.
    pub addresses: Vec<String>,
    /// Whether it does what was decided. Only where one network is asked for: the host itself is asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub convergence: Option<Convergence>,
}

/// Whether a host does on a network what was decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Convergence {
    /// It does.
    InForce,
    /// Not yet everything.
    Behind {
        /// Why, where the host knows more than that it has only just heard of it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// It cannot be asked.
    Unknown {
        /// The reason, for people.
        reason: String,
    },
}

/// What a host does of its networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostNetworksView {
    /// The generation of each network that is in force, by full name.
    pub generations: BTreeMap<String, u64>,
    /// Why not everything is done that was decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A service on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkServiceView {
    /// `STACK/SERVICE`.
    pub service: String,
    /// Its virtual addresses there.
    pub addresses: Vec<String>,
    /// Its names there.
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
    /// Its addresses there.
    pub addresses: Vec<String>,
    /// `not ready`, `serving` or `draining`.
    pub state: String,
}

/// Where output came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OutputStream {
    /// Standard output, and both when there is a terminal.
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
    /// Without the line's end; bytes that are no UTF-8 are replaced.
    #[schema(value_type = String)]
    pub line: Cow<'a, str>,
    /// The line goes on in the next record.
    #[serde(default)]
    pub partial: bool,
}

impl LogLine<'_> {
    /// The same with a text of its own.
    #[must_use]
    pub fn into_owned(self) -> LogLine<'static> {
        LogLine { line: Cow::Owned(self.line.into_owned()), ..self }
    }
}
