//! Pure. The commands of the replicated log, and the changes of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::address_pools::AddressPools;
use stack_model::spec::{NetworkSpec, StackSpec};
use stack_model::{
    Availability, Content, ContentId, Contents, Digest, FileKind, GuestWishes, HostState, NodeDescription, NodeId,
    NodeRole, Readiness, RegistryCredential, Report, ServiceKey, ServiceName, Slot, StackName, TaskId, Timestamp,
};

use crate::guests::Said;
use crate::images::{ImageTarget, NewManifest, RegistryToken};
use crate::moves::VolumeChange;
use crate::state::{Unplaced, Update};
use crate::trust::TrustRule;

/// A text that `Debug` does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret(..)")
    }
}

/// Who the cluster is, and what lets others in. Written when the cluster is made and when a token is rotated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterIdentity {
    /// 25 characters, as ids are printed.
    pub cluster_id: String,
    /// The certificate of the cluster's own authority, PEM.
    pub ca_certificate: String,
    /// Its private key, PEM (PKCS #8).
    pub ca_key: Secret,
    /// Lets a host join as a worker.
    pub worker_token: Secret,
    /// Lets a host join as a controller.
    pub controller_token: Secret,
    /// Networks are encrypted that do not say otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_networks: bool,
    /// For overlay networks; `None`: the built-in pools, with subnets that grow with the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_pools: Option<AddressPools>,
}

/// One entry of the replicated log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// The first entry of a new cluster.
    Initialize {
        /// Who it is.
        identity: ClusterIdentity,
    },
    /// One token is replaced; hosts that joined with the old one stay.
    RotateToken {
        /// Its role.
        role: NodeRole,
        /// The new one.
        token: Secret,
    },
    /// A stack is deployed: made, or replaced as a whole.
    PutStack {
        /// Every image has its digest.
        spec: Box<StackSpec>,
        /// `Some(0)`: must not exist. `Some(n)`: must be at revision n. `None`: whatever is there.
        expected_revision: Option<u64>,
        /// What its secrets and configs hold, where that is not here already.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        contents: Contents,
    },
    /// One service of a stack is made, changed or removed. The others stay as they run, also if they are stopped or rolled back.
    EditStack {
        /// The whole stack afterwards. Every image has its digest.
        spec: Box<StackSpec>,
        /// The revision of the stack that `spec` is based on; 0: it must not exist.
        expected_revision: u64,
        /// The service. `None`: only parts change that no service uses.
        service: Option<ServiceName>,
        /// Its tasks are replaced even if they stay the same.
        force: bool,
    },
    /// A stack ends, with all that it has but its volumes.
    RemoveStack {
        /// Name of the stack.
        stack: StackName,
    },
    /// A replicated service gets another number of tasks, until the next deploy of its file.
    Scale {
        /// Which, and how many.
        replicas: BTreeMap<ServiceKey, u32>,
    },
    /// The tasks of services are replaced by ones that run the same, as an update replaces them.
    Restart {
        /// The services.
        services: BTreeSet<ServiceKey>,
        /// Only those that have had no new version since this revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        before: Option<u64>,
    },
    /// Services are stopped: they have no tasks until they are started, and keep everything else. Or they are started.
    SetStopped {
        /// The services.
        services: BTreeSet<ServiceKey>,
        /// Whether they are stopped from now on.
        stopped: bool,
    },
    /// A host joins, or joins again with the same id.
    AddNode {
        /// Drawn by the host.
        id: NodeId,
        /// A member keeps its role.
        role: NodeRole,
        /// Where its `stackd` listens.
        address: SocketAddr,
        /// What it says of itself.
        description: NodeDescription,
        /// For a controller: who it is to Raft.
        raft_id: Option<u64>,
    },
    /// A host that joined says what it is now.
    DescribeNode {
        /// Id of the node.
        id: NodeId,
        /// Where its `stackd` listens now.
        address: SocketAddr,
        /// What it says of itself.
        description: NodeDescription,
    },
    /// The user changes a node.
    UpdateNode {
        /// Id of the node.
        id: NodeId,
        /// `None`: as it is.
        availability: Option<Availability>,
        /// `Some`: set; `None`: removed.
        labels: BTreeMap<String, Option<String>>,
        /// The stamp that the change is based on. `None`: any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected_revision: Option<u64>,
    },
    /// A worker becomes a controller, or a controller a worker.
    SetRole {
        /// Id of the node.
        id: NodeId,
        /// Its new id in Raft. `None`: it becomes a worker.
        raft_id: Option<u64>,
    },
    /// The leader's liveness watch saw nodes come or go.
    SetReadiness {
        /// Only those that changed.
        nodes: BTreeMap<NodeId, Readiness>,
    },
    /// A node leaves the cluster for good.
    RemoveNode {
        /// Id of the node.
        id: NodeId,
        /// Even though it is up.
        force: bool,
    },
    /// What nodes saw.
    Report {
        /// Each names its node.
        reports: Vec<Report>,
    },
    /// The first report of a host after a restore or recovery.
    Reconcile {
        /// What it runs and has.
        host: Box<HostState>,
    },
    /// Everything that its networks' documents said as of a revision is in force on a node.
    AcknowledgeNetworks {
        /// Who says it.
        node: NodeId,
        /// As of which revision.
        revision: u64,
    },
    /// A controller has written a scheduled backup of the cluster, or could not.
    NoteClusterBackup {
        /// The controller.
        node: NodeId,
        /// The result.
        last: crate::moves::LastBackup,
    },
    /// Which containers of a host that belong to no stack are on networks between hosts: all of them.
    DeclareGuests {
        /// Whose they are.
        node: NodeId,
        /// Which word of the host's this is.
        said: Said,
        /// The containers, by network.
        guests: GuestWishes,
    },
    /// A network is made by hand, or changed.
    PutNetwork {
        /// Its name.
        name: String,
        /// As it is to be.
        spec: NetworkSpec,
    },
    /// A network that was made by hand is removed.
    RemoveNetwork {
        /// Its name.
        name: String,
    },
    /// The data of a volume is given up: its tasks may start elsewhere, with an empty one.
    ForgetVolume {
        /// Its full name.
        name: String,
    },
    /// The nodes with a volume change.
    ChangeVolume {
        /// Its full name.
        name: String,
        /// The change.
        change: VolumeChange,
    },
    /// A manifest comes to a repository of the cluster, or gets a tag.
    PutManifest {
        /// The manifest.
        new: Box<NewManifest>,
    },
    /// A tag, or a manifest with its tags, is removed from a repository of the cluster.
    RemoveManifest {
        /// The full name: `docker.io/team/app`.
        repository: String,
        /// The tag or manifest.
        target: ImageTarget,
        /// A manifest that loses its last tag goes too.
        #[serde(default)]
        sweep: bool,
    },
    /// Images of the cluster are removed that no service needs.
    PruneImages {
        /// Only those that have not changed since.
        before: Timestamp,
        /// Also those with a tag.
        all: bool,
    },
    /// The leader chose hosts for copies of manifests.
    PlaceCopies {
        /// All keepers of each.
        copies: BTreeMap<Digest, BTreeSet<NodeId>>,
    },
    /// A host is asked to build with images of the cluster, and may get them.
    LendImages {
        /// The host.
        node: NodeId,
        /// The manifests or indexes.
        images: BTreeSet<Digest>,
        /// The end of the permission.
        until: Timestamp,
    },
    /// A host says which copies it has: all of them.
    ReportCopies {
        /// The host.
        node: NodeId,
        /// The manifests whose content is whole.
        present: BTreeSet<Digest>,
    },
    /// A login of the registry is made (`Some`) or removed (`None`).
    SetRegistryToken {
        /// Its name.
        name: String,
        /// The login.
        token: Option<RegistryToken>,
    },
    /// A rule for signed images is made (`Some`) or removed (`None`).
    SetTrust {
        /// Its name.
        name: String,
        /// The rule.
        rule: Option<TrustRule>,
    },
    /// A secret or config is made by hand. One that is there is not changed: its name stands for what it holds.
    CreateFile {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
        /// Its labels.
        labels: BTreeMap<String, String>,
        /// Names what it holds.
        id: ContentId,
        /// What it holds.
        content: Content,
    },
    /// A secret or config that was made by hand gets other labels.
    LabelFile {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
        /// All labels.
        labels: BTreeMap<String, String>,
        /// The stamp that the change is based on.
        expected_revision: u64,
    },
    /// A secret or config that was made by hand is removed.
    RemoveFile {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
    },
    /// What the leader decided.
    Commit {
        /// Checked again, change by change.
        plan: Plan,
    },
    /// A registry's credential is set (`Some`) or removed (`None`).
    SetRegistryCredential {
        /// The registry's host and port, `docker.io` for Docker's own.
        registry: String,
        /// What its pulls present.
        credential: Option<RegistryCredential>,
    },
}

impl Command {
    /// The name of the variant, for logs and metrics. Never anything of its content.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Initialize { .. } => "initialize",
            Self::RotateToken { .. } => "rotate_token",
            Self::PutStack { .. } => "put_stack",
            Self::EditStack { .. } => "edit_stack",
            Self::SetRole { .. } => "set_role",
            Self::LabelFile { .. } => "label_file",
            Self::RemoveStack { .. } => "remove_stack",
            Self::Scale { .. } => "scale",
            Self::Reconcile { .. } => "reconcile",
            Self::Restart { .. } => "restart",
            Self::SetStopped { .. } => "set_stopped",
            Self::AddNode { .. } => "add_node",
            Self::DescribeNode { .. } => "describe_node",
            Self::UpdateNode { .. } => "update_node",
            Self::SetReadiness { .. } => "set_readiness",
            Self::RemoveNode { .. } => "remove_node",
            Self::Report { .. } => "report",
            Self::AcknowledgeNetworks { .. } => "acknowledge_networks",
            Self::NoteClusterBackup { .. } => "note_cluster_backup",
            Self::DeclareGuests { .. } => "declare_guests",
            Self::PutNetwork { .. } => "put_network",
            Self::RemoveNetwork { .. } => "remove_network",
            Self::ForgetVolume { .. } => "forget_volume",
            Self::ChangeVolume { .. } => "change_volume",
            Self::PutManifest { .. } => "put_manifest",
            Self::RemoveManifest { .. } => "remove_manifest",
            Self::PruneImages { .. } => "prune_images",
            Self::PlaceCopies { .. } => "place_copies",
            Self::LendImages { .. } => "lend_images",
            Self::ReportCopies { .. } => "report_copies",
            Self::SetRegistryToken { .. } => "set_registry_token",
            Self::SetTrust { .. } => "set_trust",
            Self::CreateFile { .. } => "create_file",
            Self::RemoveFile { .. } => "remove_file",
            Self::Commit { .. } => "commit",
            Self::SetRegistryCredential { .. } => "set_registry_credential",
        }
    }
}

/// What the leader decided from one snapshot.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// In order.
    pub changes: Vec<Change>,
    /// When to look again though nothing has changed.
    pub wake_at: Option<Timestamp>,
}

/// A task to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTask {
    /// Drawn by the leader.
    pub id: TaskId,
    /// Whose replica.
    pub service: ServiceKey,
    /// The slot.
    pub slot: Slot,
    /// Id of the node.
    pub node: NodeId,
    /// Of the service when the plan was made; a task of another version is not made.
    pub version: u64,
    /// It is prepared and not started: the task before it in its slot ends first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
}

/// One atomic step of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// A task is made.
    StartTask {
        /// The start.
        start: NewTask,
    },
    /// A task is asked to end.
    StopTask {
        /// Id of the task.
        stop: TaskId,
    },
    /// A held task is started: the one before it in its slot has ended.
    LaunchTask {
        /// Id of the task.
        launch: TaskId,
    },
    /// A draining task may end: no host sends it anything new, or waiting was long enough.
    ReleaseTask {
        /// Id of the task.
        task: TaskId,
    },
    /// A task whose node is lost is given up, and another takes its slot.
    ReplaceLostTask {
        /// Given up.
        stop: TaskId,
        /// In its place.
        start: NewTask,
    },
    /// An ended task is forgotten, with what its node kept of it.
    ForgetTask {
        /// Id of the task.
        task: TaskId,
    },
    /// What a service needs is there: its tasks may be started.
    OpenGate {
        /// Of which service.
        service: ServiceKey,
        /// Of which version.
        version: u64,
    },
    /// A rollout moves on, ends (`None`) or ends badly.
    SetUpdate {
        /// Of which service.
        service: ServiceKey,
        /// Of which version.
        version: u64,
        /// How it stands now.
        update: Option<Update>,
    },
    /// A failed rollout returns to the previous spec.
    RollBack {
        /// Of which service.
        service: ServiceKey,
        /// Of which version.
        version: u64,
        /// The reason, for people.
        reason: String,
    },
    /// Which slots no node can take has changed.
    SetUnplaced {
        /// Of which service.
        service: ServiceKey,
        /// `None`: all are placed.
        unplaced: Option<Unplaced>,
    },
    /// A service without tasks that left its stack file vanishes.
    ForgetService {
        /// The service.
        service: ServiceKey,
    },
    /// The hosts that have not reported since a restore count as lost.
    StopWaitingForHosts {
        /// The end of the wait.
        #[serde(rename = "stop_waiting_at")]
        until: Timestamp,
    },
    /// A removed stack without services vanishes.
    ForgetStack {
        /// Name of the stack.
        stack: StackName,
    },
}
