//! Pure. The commands of the replicated log, and the changes of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::address_pools::AddressPools;
use stack_model::audit::AuditEntry;
use stack_model::capacity::NamedResources;
use stack_model::ingress::AwaitedPort;
use stack_model::job::RunOutcome;
use stack_model::release::RolloutAction;
use stack_model::spec::{NetworkSpec, StackSpec};
use stack_model::{
    AttachmentRequests, Availability, Content, ContentId, Contents, Digest, FileKind, HostState, Milliseconds,
    NodeDescription, NodeId, NodeRole, Origin, ProposalId, Readiness, RegistryCredential, Report, RequestId,
    ServiceKey, ServiceName, Slot, StackName, TaskId, Timestamp,
};

use crate::access::AccessChange;
use crate::alerts::AlertChange;
use crate::images::trust::TrustRule;
use crate::images::{ImageTarget, NewManifest, RegistryToken};
use crate::ingress::IngressChange;
use crate::ingress::certificates::CertificateChange;
use crate::networks::standalone::DeclarationId;
use crate::release::ReleaseOptions;
use crate::release::rollback::Target;
use crate::rollout::machine::Update;
use crate::rollout::verdict::Verdict;
use crate::state::Unplaced;
use crate::volumes::claims::Chosen;
use crate::volumes::moves::{GroupMove, VolumeChange};

/// A string that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret(..)")
    }
}

/// The cluster's id, CA and join tokens. Written when the cluster is created, and when a token or the CA is rotated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterIdentity {
    /// 25 characters, in the usual id format.
    pub cluster_id: String,
    /// The cluster's CA certificate, PEM.
    pub ca_certificate: String,
    /// The CA's private key, PEM (PKCS #8).
    pub ca_key: Secret,
    /// The join token for workers.
    pub worker_token: Secret,
    /// The join token for controllers.
    pub controller_token: Secret,
    /// Whether networks are encrypted by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_networks: bool,
    /// The pools for overlay networks. `None` uses the built-in pools, with subnets that grow with the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_pools: Option<AddressPools>,
}

/// One entry of the replicated log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// The first entry of a new cluster.
    Initialize { identity: ClusterIdentity },
    /// Replaces a join token. Hosts that joined with the old one remain members.
    RotateToken { role: NodeRole, token: Secret },
    /// Sets whether networks are encrypted by default, and converts these while their tasks run.
    SetEncryption {
        encrypted: bool,
        networks: BTreeSet<String>,
        #[serde(default)]
        tentative: bool,
    },
    /// Ends a tentative `SetEncryption` to `encrypted`, if one is pending. `undo` has the networks that return with the default.
    EndConversion { encrypted: bool, undo: Option<BTreeSet<String>> },
    /// Deploys a stack, creating it or replacing it entirely.
    PutStack {
        /// Every image must have a digest.
        spec: Box<StackSpec>,
        /// `Some(0)`: the stack must not exist. `Some(n)`: it must be at revision n. `None`: no precondition.
        expected_revision: Option<u64>,
        /// The contents of its secrets and configs that are not already stored.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        contents: Contents,
    },
    /// Creates, changes or removes one service of a stack. The others are untouched, even if they are stopped or rolled
    /// back.
    EditStack {
        /// The whole stack after the edit. Every image must have a digest.
        spec: Box<StackSpec>,
        /// The stack revision that `spec` is based on; 0 means that it must not exist.
        expected_revision: u64,
        /// The edited service, or `None` if only unused resources change.
        service: Option<ServiceName>,
        /// Replace the service's tasks even if they are unchanged.
        force: bool,
    },
    /// Changes a stack, like `PutStack` and `EditStack`, with the settings of a release.
    Release {
        /// The whole stack after the release. Every image must have a digest.
        spec: Box<StackSpec>,
        /// As in `PutStack`.
        expected_revision: Option<u64>,
        /// As in `PutStack`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        contents: Contents,
        /// The services that it creates, changes or removes. `None` means all.
        services: Option<BTreeSet<ServiceName>>,
        options: ReleaseOptions,
    },
    /// Pauses, resumes, promotes or aborts the rollout of a stack.
    Rollout {
        stack: StackName,
        action: RolloutAction,
        /// Reject the command unless this is the stack's latest release.
        release: Option<u64>,
        /// What an abort restores.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        target: Option<Target>,
    },
    /// Locks a stack with a reason (`Some`), or unlocks it (`None`).
    SetLock { stack: StackName, reason: Option<String> },
    /// Moves each of these tasks to another node, by starting its successor there first.
    Rebalance { moves: BTreeMap<TaskId, NodeId>, node_timeout: Milliseconds },
    /// Starts a run of a scheduled job now.
    RunJob { service: ServiceKey },
    /// Lets a one-off container join the networks of a service, even those that are not attachable.
    AdmitOneOff { service: ServiceKey, node: NodeId, container: String },
    /// Removes a stack and everything in it except its volumes.
    RemoveStack { stack: StackName },
    /// Sets the replica counts of services until their next deploy.
    Scale { replicas: BTreeMap<ServiceKey, u32> },
    /// Replaces the tasks of services with identical ones, as a rolling update.
    Restart {
        services: BTreeSet<ServiceKey>,
        /// Restrict to services that have had no new version since this revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        before: Option<u64>,
    },
    /// Stops or starts services. A stopped service has no tasks but keeps everything else.
    SetStopped {
        services: BTreeSet<ServiceKey>,
        stopped: bool,
        /// For the time of a restore. Its start skips the services that a user has stopped before or since.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        temporary: bool,
    },
    /// Adds a host, or rejoins one with the same id.
    AddNode {
        /// The node id, generated by the host.
        id: NodeId,
        /// An existing member keeps its role.
        role: NodeRole,
        /// The address that the host's `stackd` listens on.
        address: SocketAddr,
        description: NodeDescription,
        /// The Raft id, for a controller.
        raft_id: Option<u64>,
    },
    /// Updates a member's address and description.
    DescribeNode {
        id: NodeId,
        /// The address that the host's `stackd` now listens on.
        address: SocketAddr,
        description: NodeDescription,
    },
    /// Applies a user's changes to a node.
    UpdateNode {
        id: NodeId,
        /// `None` leaves the availability unchanged.
        availability: Option<Availability>,
        /// `Some` sets a label, `None` removes it.
        labels: BTreeMap<String, Option<String>>,
        /// The node revision that the change is based on. `None` skips the check.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected_revision: Option<u64>,
    },
    /// Promotes a worker or demotes a controller.
    SetRole {
        id: NodeId,
        /// The node's new Raft id. `None` makes the node a worker.
        raft_id: Option<u64>,
    },
    /// Records nodes that the leader's liveness monitor saw go up or down.
    SetReadiness {
        /// Only the nodes whose readiness changed.
        nodes: BTreeMap<NodeId, Readiness>,
    },
    /// Removes a node permanently.
    RemoveNode {
        id: NodeId,
        /// Remove the node even if it is up.
        force: bool,
    },
    /// Records status reports from nodes.
    Report { reports: Vec<Report> },
    /// The first report of a host after a restore or recovery.
    Reconcile {
        /// The host's tasks, networks and volumes.
        host: Box<HostState>,
    },
    /// Records that a node has applied its network documents up to a revision.
    AcknowledgeNetworks { node: NodeId, revision: u64 },
    /// Records the result of a controller's scheduled cluster backup.
    NoteClusterBackup {
        /// The controller.
        node: NodeId,
        last: crate::volumes::moves::LastBackup,
    },
    /// Declares the complete set of a host's standalone containers on overlay networks.
    #[serde(rename = "declare_guests")]
    DeclareStandalone {
        node: NodeId,
        /// The declaration's sequence number.
        #[serde(rename = "said")]
        declaration: DeclarationId,
        /// The containers, by network.
        #[serde(rename = "guests")]
        standalone: AttachmentRequests,
    },
    /// Creates or changes a network outside of any stack.
    PutNetwork { name: String, spec: NetworkSpec },
    /// Removes a manually created network.
    RemoveNetwork { name: String },
    /// Discards a volume's data, so that its tasks may start elsewhere with an empty one.
    ForgetVolume {
        /// The volume's full name.
        name: String,
    },
    /// Changes a volume's location record.
    ChangeVolume {
        /// The volume's full name.
        name: String,
        change: VolumeChange,
    },
    /// Adds a manifest to a cluster repository, or tags it.
    PutManifest { new: Box<NewManifest> },
    /// Removes a tag, or a manifest and its tags, from a cluster repository.
    RemoveManifest {
        /// The full name: `docker.io/team/app`.
        repository: String,
        target: ImageTarget,
        /// Also remove a manifest that loses its last tag.
        #[serde(default)]
        sweep: bool,
    },
    /// Removes cluster images that no service needs.
    PruneImages {
        /// Only images unchanged since this time.
        before: Timestamp,
        /// Include tagged images.
        all: bool,
    },
    /// Records the hosts that the leader chose to store copies of manifests.
    PlaceCopies {
        /// The complete set of hosts for each manifest.
        copies: BTreeMap<Digest, BTreeSet<NodeId>>,
    },
    /// Grants a host temporary access to cluster images for a build.
    LendImages {
        node: NodeId,
        /// The manifests or indexes.
        images: BTreeSet<Digest>,
        /// When the access expires.
        until: Timestamp,
    },
    /// Reports the complete set of image copies on a host.
    ReportCopies {
        node: NodeId,
        /// The manifests whose content is complete.
        present: BTreeSet<Digest>,
    },
    /// Creates (`Some`) or removes (`None`) a registry token.
    SetRegistryToken { name: String, token: Option<RegistryToken> },
    /// Creates (`Some`) or removes (`None`) a signature rule.
    SetTrust { name: String, rule: Option<TrustRule> },
    /// Changes users, owners or the CA.
    ChangeAccess { change: AccessChange },
    /// Appends accesses and denials to the audit log. Changes are appended by `apply` itself.
    Audit { entries: Vec<AuditEntry> },
    /// Changes alerts, their receivers or their silences.
    ChangeAlerts { change: AlertChange },
    /// Begins, advances or ends an upgrade of the programs of the hosts.
    ChangeUpgrade { change: stack_model::upgrade::UpgradeChange },
    /// Changes the settings of the ingress.
    ChangeIngress { change: IngressChange },
    /// Records a step of the leader in obtaining a certificate.
    ChangeCertificate { change: CertificateChange },
    /// Replaces the content of a manually created secret or config, and starts a release of every stack that uses it.
    UpdateFile { kind: FileKind, name: String, id: ContentId, content: Content },
    /// Creates a secret or config outside of any stack.
    CreateFile { kind: FileKind, name: String, labels: BTreeMap<String, String>, id: ContentId, content: Content },
    /// Replaces the labels of a manually created secret or config.
    LabelFile {
        kind: FileKind,
        name: String,
        /// The complete new set of labels.
        labels: BTreeMap<String, String>,
        /// The revision that the change is based on.
        expected_revision: u64,
    },
    /// Removes a manually created secret or config.
    RemoveFile { kind: FileKind, name: String },
    /// Commits the leader's plan.
    Commit {
        /// Each change is validated again when it is applied.
        plan: Plan,
    },
    /// Sets (`Some`) or removes (`None`) a registry credential.
    SetRegistryCredential {
        /// The registry's host and port; `docker.io` for Docker Hub.
        registry: String,
        credential: Option<RegistryCredential>,
    },
}

impl Command {
    /// The variant's name, for logs and metrics. Never includes its content.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Initialize { .. } => "initialize",
            Self::RotateToken { .. } => "rotate_token",
            Self::SetEncryption { .. } => "set_encryption",
            Self::EndConversion { .. } => "end_conversion",
            Self::PutStack { .. } => "put_stack",
            Self::EditStack { .. } => "edit_stack",
            Self::Release { .. } => "release",
            Self::Rollout { .. } => "rollout",
            Self::SetLock { .. } => "set_lock",
            Self::Rebalance { .. } => "rebalance",
            Self::RunJob { .. } => "run_job",
            Self::AdmitOneOff { .. } => "admit_one_off",
            Self::UpdateFile { .. } => "update_file",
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
            Self::DeclareStandalone { .. } => "declare_guests",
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
            Self::ChangeAccess { .. } => "change_access",
            Self::Audit { .. } => "audit",
            Self::ChangeAlerts { .. } => "change_alerts",
            Self::ChangeUpgrade { .. } => "change_upgrade",
            Self::ChangeIngress { .. } => "change_ingress",
            Self::ChangeCertificate { .. } => "change_certificate",
            Self::CreateFile { .. } => "create_file",
            Self::RemoveFile { .. } => "remove_file",
            Self::Commit { .. } => "commit",
            Self::SetRegistryCredential { .. } => "set_registry_credential",
        }
    }
}

/// The leader's decisions for one state snapshot.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Applied in order.
    pub changes: Vec<Change>,
    /// When to plan again even if nothing changes.
    pub wake_at: Option<Timestamp>,
}

/// A task to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTask {
    /// Generated by the leader.
    pub id: TaskId,
    pub service: ServiceKey,
    pub slot: Slot,
    pub node: NodeId,
    /// The service's current or stable version at planning time. The task is not created if it is neither any more.
    pub version: u64,
    /// Prepare the task but do not start it until its predecessor in the slot has stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Start the task beside its predecessor in the slot, whatever the update order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub surge: bool,
    /// A rename or a failed move has stopped the last task with its data, so this one starts although its node is paused or drained.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resumes: bool,
    /// Its units of named generic resources.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resources: NamedResources,
    /// The task is not created if the records no longer agree with these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: Chosen,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_ports: BTreeSet<AwaitedPort>,
}

/// One atomic step of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Creates a task.
    StartTask { start: NewTask },
    /// Stops a task.
    StopTask { stop: TaskId },
    /// Starts a held task whose predecessor has stopped.
    LaunchTask { launch: TaskId },
    /// Lets a draining task stop, because no host sends it new connections or the wait timed out.
    ReleaseTask { task: TaskId },
    /// Marks a task on a lost node as lost and creates another in its slot.
    ReplaceLostTask {
        /// The lost task.
        stop: TaskId,
        /// The replacement task.
        start: NewTask,
    },
    /// Deletes a finished task, along with whatever it left on the node.
    ForgetTask { task: TaskId },
    /// Lets a service start tasks now that its dependencies are met.
    OpenGate { service: ServiceKey, version: u64 },
    /// Sets a rollout's state. `None` marks it as completed.
    SetUpdate { service: ServiceKey, version: u64, update: Option<Update> },
    /// Rolls a failed update back to the previous spec.
    RollBack {
        service: ServiceKey,
        version: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// Updates a service's unschedulable slots.
    SetUnplaced {
        service: ServiceKey,
        /// `None` if all slots are scheduled.
        unplaced: Option<Unplaced>,
    },
    /// Deletes a service that was removed from its stack file and has no tasks left.
    ForgetService { service: ServiceKey },
    /// Treats hosts that have not reported since a restore as lost.
    StopWaitingForHosts {
        /// The deadline that expired.
        #[serde(rename = "stop_waiting_at")]
        until: Timestamp,
    },
    /// Deletes a removed stack that has no services left.
    ForgetStack { stack: StackName },
    /// Ends a release that is still in progress. A failed atomic release is rolled back.
    DecideRelease {
        stack: StackName,
        revision: u64,
        verdict: Verdict,
        /// What the failure of an atomic release restores.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        target: Option<Target>,
    },
    /// Starts or skips the run of a scheduled job, unless that due time was already handled.
    FireSchedule {
        service: ServiceKey,
        due: Timestamp,
        /// Why the run is skipped. `None` starts it.
        skip: Option<String>,
    },
    /// Ends the active run of a scheduled job.
    EndRun { service: ServiceKey, run: u64, outcome: RunOutcome, reason: Option<String> },
    /// Begins to move the anonymous volumes of tasks that have to leave their node.
    MoveVolumes { group: GroupMove },
    /// Removes a move of a rebalance, because it is complete or was abandoned.
    EndMove { service: ServiceKey, task: TaskId },
}

/// The metadata of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The log index.
    pub revision: u64,
    /// The time from the proposer's clock. `apply` never lets the state's time go backwards.
    pub time: Timestamp,
    /// The user request that caused this entry; `None` for internally generated commands.
    pub request: Option<RequestId>,
    /// The deduplication id. If a proposal is in the log twice, the duplicate returns the result of the first.
    pub proposal: Option<ProposalId>,
    /// For a deploy, the location of the stack's files.
    pub origin: Option<Origin>,
    /// The requester: the operator's name, or `local`.
    pub by: Option<String>,
}

impl Entry {
    /// An entry that is not tied to a user request.
    #[must_use]
    pub const fn new(revision: u64, time: Timestamp) -> Self {
        Self { revision, time, request: None, proposal: None, origin: None, by: None }
    }
}
