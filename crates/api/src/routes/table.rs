//! The route table. Each line has a name, method, path, `?Query`, the permitted caller, request `=>` response, and a summary.
//!
//! For operators, the caller is what they need: `SignedIn`, `View`, `Deploy` or `Exec` on a stack, `ViewAll`, or `Admin`.
//!
//! A body is `none`, a JSON document `Name`, a JSON array `[Name]`, or in parentheses a type of [`crate::operation`].

use stack_model::access::{Grant, Right};
use stack_model::alert::{AlertReceiver, AlertSettings};
use stack_model::audit::AuditEntry;
use stack_model::ingress::{DnsSettings, IngressSettings};
use stack_model::upgrade::{HostPhase, Programs};
use stack_model::{HostState, Report};

use super::{Caller, Permission, Route};
use crate::access::{
    AccessRequest, AccessResponse, AddUserRequest, AuditQuery, CaView, CallerView, CreateTokenRequest, CreatedToken,
    GrantQuery, Ownership, RemoveUserQuery, TemporaryTokenRequest, UserView,
};
use crate::alerts::{AlertsView, ReceiverView, ResourceReport, SilenceRequest, StatusView};
use crate::backups::{BackupTargetRequest, RestoredImagesView, StoredBackupView, VerifiedBackupView};
use crate::bodies::{
    AuthorizeRequest, CertificateRequest, CertificateResponse, CheckImagesRequest, CreateFileRequest,
    CreateImageTokenRequest, DeployRequest, EncryptionRequest, EndConversionRequest, ImageQuery, ImportQuery,
    InitRequest, JoinClusterRequest, JoinProbeRequest, JoinProbeResponse, JoinRequest, JoinResponse, LogQuery,
    PruneImagesRequest, PullRequest, PutNetworkRequest, RemoveNodeQuery, RestartRequest, ScaleRequest,
    SetRegistryRequest, SetTrustRequest, StackQuery, StatusQuery, TaskQuery, UpdateNodeRequest,
};
use crate::builds::{
    AgentAnswer, BuildCacheView, BuildContextView, BuildFilesView, BuildImageRequest, BuildLine, KeptImageView,
    KeptImagesRequest, PruneBuildsRequest,
};
use crate::changes::{
    EditStackRequest, EventQuery, EventView, LabelFileRequest, RollbackRequest, RollbackResponse, ServicesRequest,
    SetRoleRequest, VersionView,
};
use crate::examination::{BundleView, ExaminationView, ExamineRequest, HostExamination};
use crate::ingress::{
    AccessLogLine, AccessLogQuery, AccessLogView, AcmeRequest, IngressRequest, IngressResponse, IngressView,
    MaintenanceRequest, ProxyRequest, ProxyStatus,
};
use crate::jobs::{RunJobRequest, ScheduledJobView};
use crate::operation::{
    Binary, Frames, Json, JsonArray, JsonLines, Labels, Metrics, Opaque, Operation, Plain, Query, WithProgress,
};
use crate::reach::{Reach, ReachRequest};
use crate::rebalance::{RebalanceRequest, RebalanceView, TaskMoveView};
use crate::recovery::{ClusterBackup, ConfirmedView, LeaveRequest, RecoveryView, RestoreRequest};
use crate::releases::{
    DiffQuery, DiffView, EvictionView, LockRequest, ReleaseRequest, RollbackQuery, RolloutRequest, UpdateFileRequest,
};
use crate::session::{
    AllNetworksQuery, AssignmentQuery, AssignmentResponse, BlobQuery, CopiesRequest, CopiesResponse, GuestsRequest,
    GuestsResponse, HeartbeatQuery, HeartbeatRequest, HeartbeatResponse, ImagesAnswer, ImagesRequest, LeavingRequest,
    NetworksRequest, NetworksResponse, RegisterRequest, RegisterResponse, RegistryAnswer, RegistryRequest, RoleRequest,
    RoleResponse,
};
use crate::shipping::{HostMountPreview, HostMountRequest, MountPreview, MountRequest};
use crate::standby::{
    ChangesQuery, FlushRequest, HostPromoteRequest, OfferRoundRequest, PromoteRequest, PromotedView,
    ReceiveRoundRequest, ReleaseStandbyRequest, RenewRequest, RenewResponse, RoundOffer, SetAsideRequest,
};
use crate::tasks::usage::{HostUsage, NodeUsage};
use crate::tasks::{
    AttachRequest, Ended, ExecRequest, ForwardRequest, HostRunRequest, PathQuery, PathView, PutFilesQuery, RunRequest,
};
use crate::upgrades::{
    HostUpgradeCheck, HostUpgradeRequest, ProgramQuery, UpgradeCheckView, UpgradeRequest, UpgradeView,
};
use crate::usage_history::{HostHistory, HostHistoryRequest, HostLoad, NodeLoad, UsageHistoryQuery, UsageHistoryView};
use crate::views::{
    CheckedView, ClusterImageView, ClusterView, DeployResponse, EncryptionView, FileView, HistoryView,
    HostNetworksView, ImageTokenView, ImageView, LocalView, MemberView, NetworkView, NodeView, PlanView, PrunedView,
    PullLine, RegistryView, RemovedNodeView, ServiceView, StackDetail, StackStatus, StackView, TaskView, TokensView,
    TrustView, VolumeView, Written, WrittenWithWarnings,
};
use crate::volumes::{
    BackupQuery, FetchVolumeRequest, HostBackupQuery, HostRemoveQuery, HostRestoreQuery, HostVolumeView,
    HostVolumesQuery, LastBackupView, MoveVolumeRequest, OfferVolumeRequest, RemovedVolumeView, RestoreQuery,
    RestoredVolumeView, SaveVolumeRequest, TransferQuery, UnusedVolumeView, VolumeDetail, VolumeNodeQuery,
    VolumesQuery,
};

type LogLine = crate::views::LogLine<'static>;

macro_rules! query_type {
    () => { () };
    ($query:ident) => { Query<$query> };
}

macro_rules! body_type {
    (none) => { () };
    ($name:ident) => { Json<$name> };
    ([$name:ident]) => { JsonArray<$name> };
    (($other:ty)) => { $other };
}

macro_rules! schema_name {
    (none) => {
        None
    };
    ($name:ident) => {
        Some(stringify!($name))
    };
    ([$name:ident]) => {
        Some(concat!(stringify!($name), "[]"))
    };
    ((JsonLines<$name:ident>)) => {
        Some(stringify!($name))
    };
    ((WithProgress<$name:ident, $progress:ident>)) => {
        Some(stringify!($name))
    };
    (($other:ty)) => {
        None
    };
}

/// There is no rule for `Operator`, so a new route does not compile until it names a right.
macro_rules! access {
    (SignedIn) => {
        (Caller::Operator, Permission::SignedIn)
    };
    (View) => {
        (Caller::Operator, Permission::OnStack(Right::View))
    };
    (Deploy) => {
        (Caller::Operator, Permission::OnStack(Right::Deploy))
    };
    (Exec) => {
        (Caller::Operator, Permission::OnStack(Right::Exec))
    };
    (ViewAll) => {
        (Caller::Operator, Permission::OnCluster(Right::View))
    };
    (Admin) => {
        (Caller::Operator, Permission::OnCluster(Right::Admin))
    };
    (Anyone) => {
        (Caller::Anyone, Permission::SignedIn)
    };
    (Local) => {
        (Caller::Local, Permission::OnCluster(Right::Admin))
    };
    (Node) => {
        (Caller::Node, Permission::OnCluster(Right::Admin))
    };
    (Member) => {
        (Caller::Member, Permission::OnCluster(Right::Admin))
    };
    (Renewing) => {
        (Caller::Renewing, Permission::OnCluster(Right::Admin))
    };
    (Controller) => {
        (Caller::Controller, Permission::OnCluster(Right::Admin))
    };
}

macro_rules! routes {
    ($($group:ident {
        $($name:ident = $method:literal $path:literal $(?$query:ident)? $caller:ident $request:tt => $response:tt, $summary:literal;)*
    })*) => {
        $(
            $(
                #[doc = $summary]
                pub const $name: Route = Route {
                    method: $method,
                    path: $path,
                    caller: access!($caller).0,
                    permission: access!($caller).1,
                    name: stringify!($name),
                    summary: $summary,
                    request: schema_name!($request),
                    response: schema_name!($response),
                };
            )*
            /// A subset of the routes in [`all`](super::all).
            pub const $group: &[Route] = &[$($name),*];
        )*

        /// The same routes with their types, for servers.
        pub mod operations {
            use super::*;

            $($(
                #[doc = $summary]
                pub const $name: Operation<query_type!($($query)?), body_type!($request), body_type!($response)> =
                    Operation::new(super::$name);
            )*)*
        }

        pub(crate) fn describe(builder: &mut crate::openapi::Builder) {
            $($(builder.add(operations::$name);)*)*
        }
    };
}

routes! {
    GENERAL {
        LOCAL = "GET" "/v1/local" Local none => LocalView, "Get this host's status";
        CLUSTER_INIT = "POST" "/v1/cluster/init" Local InitRequest => MemberView, "Create a new cluster on this host";
        CLUSTER_JOIN = "POST" "/v1/cluster/join" Local JoinClusterRequest => MemberView, "Join this host to a cluster";
        RECOVERY = "GET" "/v1/cluster/recovery" Local none => RecoveryView, "Preview the state that this host would recover";
        RECOVER = "POST" "/v1/cluster/recover" Local none => MemberView, "Recover from quorum loss with this controller only";
        RESTORE = "POST" "/v1/cluster/restore" Local RestoreRequest => MemberView, "Restore a cluster from a backup, with this host as its first node";
        CLUSTER_LEAVE = "POST" "/v1/cluster/leave" Local LeaveRequest => none, "Remove this host from its cluster";
        JOIN = "POST" "/v1/join" Anyone JoinRequest => JoinResponse, "Join the cluster with a token";
        JOIN_PROBE = "POST" "/v1/join/probe" Anyone JoinProbeRequest => JoinProbeResponse, "Detect NAT in front of a host that is about to join";
        CERTIFICATE = "POST" "/v1/certificate" Renewing CertificateRequest => CertificateResponse, "Renew the node's own certificate";
        OPERATORS = "POST" "/v1/operators" Admin CertificateRequest => CertificateResponse, "Issue a certificate for an operator's context";
        CLUSTER = "GET" "/v1/cluster" SignedIn none => ClusterView, "Inspect the cluster";
        CLUSTER_BACKUP = "GET" "/v1/cluster/backup" Admin none => ClusterBackup, "Export the cluster state, including keys and secrets";
        CLUSTER_BACKUP_WITH_IMAGES = "GET" "/v1/cluster/backup/full" Admin none => (Binary), "Export the cluster state and its image blobs";
        RESTORE_IMAGES = "PUT" "/v1/cluster/backup/images" Admin (Binary) => RestoredImagesView, "Store the image blobs from a cluster backup";
        CONFIRM_UPGRADE = "POST" "/v1/cluster/confirm-upgrade" Admin none => [ConfirmedView], "Remove the pre-upgrade state backups on all hosts";
        SET_ENCRYPTION = "PUT" "/v1/cluster/encryption" Admin EncryptionRequest => EncryptionView, "Set whether overlay networks are encrypted, and convert them";
        END_CONVERSION = "POST" "/v1/cluster/encryption/end" Admin EndConversionRequest => Written, "Confirm or undo a tentative conversion of networks, if one is pending";
        TOKENS = "GET" "/v1/cluster/tokens" Admin none => TokensView, "Get the join tokens";
        ROTATE_TOKEN = "POST" "/v1/cluster/tokens/{role}/rotate" Admin none => TokensView, "Replace a join token";
        STACKS = "GET" "/v1/stacks" View none => [StackView], "List stacks";
        STACK = "GET" "/v1/stacks/{stack}" View none => StackDetail, "Inspect a stack";
        DEPLOY = "PUT" "/v1/stacks/{stack}" Deploy DeployRequest => DeployResponse, "Deploy a stack";
        REMOVE_STACK = "DELETE" "/v1/stacks/{stack}" Deploy none => WrittenWithWarnings, "Remove a stack";
        PREVIEW_MOUNT = "POST" "/v1/stacks/{stack}/mounts/preview" Deploy MountRequest => MountPreview, "Compare the files of a relative mount with the cluster";
        AUTHORIZE = "POST" "/v1/stacks/{stack}/authorize" Deploy AuthorizeRequest => Written, "Check the rights for a deploy before its uploads, and reserve the names of its builds";
        PLAN = "POST" "/v1/stacks/{stack}/plan" Deploy DeployRequest => PlanView, "Preview a deploy";
        STACK_STATUS = "GET" "/v1/stacks/{stack}/status" ?StatusQuery View none => StackStatus, "Get a stack's status, optionally as a long poll";
        STACK_SILENT_NODES = "GET" "/v1/stacks/{stack}/silent-nodes" View none => [String], "List the nodes with tasks of a stack that count as up, but do not respond";
        SERVICES = "GET" "/v1/services" ?StackQuery View none => [ServiceView], "List services, optionally filtered by stack";
        NODES = "GET" "/v1/nodes" SignedIn none => [NodeView], "List nodes";
        NODE = "GET" "/v1/nodes/{node}" SignedIn none => NodeView, "Inspect a node by name or id";
        UPDATE_NODE = "PATCH" "/v1/nodes/{node}" Admin UpdateNodeRequest => NodeView, "Drain, activate or label a node";
        SET_ROLE = "PUT" "/v1/nodes/{node}/role" Admin SetRoleRequest => Written, "Promote or demote a node";
        REMOVE_NODE = "DELETE" "/v1/nodes/{node}" ?RemoveNodeQuery Admin none => RemovedNodeView, "Remove a node from the cluster";
        NODE_IMAGES = "GET" "/v1/nodes/{node}/images" View none => [ImageView], "List the images on a host";
        NODE_IMAGE_LOAD = "POST" "/v1/nodes/{node}/images/load" Admin (Binary) => [ImageView], "Load an archive on one host";
        NODE_IMAGE_IMPORT = "POST" "/v1/nodes/{node}/images/import" ?ImportQuery Admin (Binary) => ImageView, "Import a root filesystem as an image on one host";
        NODE_IMAGE_PULL = "POST" "/v1/nodes/{node}/images/pull" Admin PullRequest => (WithProgress<ImageView, PullLine>), "Pull an image on one host";
        NODE_IMAGE_REMOVE = "DELETE" "/v1/nodes/{node}/images" ?ImageQuery Admin none => [ImageView], "Remove an image from one host";
        NODE_IMAGE_PRUNE = "POST" "/v1/nodes/{node}/images/prune" Admin PruneImagesRequest => PrunedView, "Remove the unused images of one host";
        NODE_IMAGE_HISTORY = "GET" "/v1/nodes/{node}/images/history" ?ImageQuery Admin none => [HistoryView], "Get an image's build history";
        NODE_IMAGE_CHECK = "POST" "/v1/nodes/{node}/images/check" Admin CheckImagesRequest => CheckedView, "Check and repair the images of one host";
        NODE_BUILD_CONTEXT = "POST" "/v1/nodes/{node}/build/context" Deploy (Binary) => BuildContextView, "Send a build context listing to one host";
        NODE_BUILD_FILES = "POST" "/v1/nodes/{node}/build/files" Deploy (Binary) => BuildFilesView, "Upload build context files to one host";
        NODE_BUILD = "POST" "/v1/nodes/{node}/build" Deploy BuildImageRequest => (JsonLines<BuildLine>), "Build an image on one host";
        NODE_BUILD_AGENT = "POST" "/v1/nodes/{node}/build/agent" Deploy AgentAnswer => none, "Respond to a build's SSH agent request";
        NODE_BUILD_CACHE = "GET" "/v1/nodes/{node}/build/cache" Admin none => [BuildCacheView], "List the build cache on a host";
        NODE_BUILD_PRUNE = "POST" "/v1/nodes/{node}/build/prune" Admin PruneBuildsRequest => PrunedView, "Prune the build cache of one host";
        IMAGES = "GET" "/v1/images" View none => [ClusterImageView], "List the images stored in the cluster";
        KEPT_IMAGES = "POST" "/v1/images/kept" Deploy KeptImagesRequest => [KeptImageView], "Look up cluster images and their builds by name";
        REMOVE_IMAGE = "DELETE" "/v1/images" ?ImageQuery Deploy none => Written, "Remove an image from the cluster";
        PRUNE_IMAGES = "POST" "/v1/images/prune" Admin PruneImagesRequest => Written, "Remove unused cluster images";
        IMAGE_TOKENS = "GET" "/v1/image-tokens" Admin none => [ImageTokenView], "List the cluster registry's tokens";
        CREATE_IMAGE_TOKEN = "POST" "/v1/image-tokens/{name}" Admin CreateImageTokenRequest => Written, "Create a token for the cluster's registry";
        REMOVE_IMAGE_TOKEN = "DELETE" "/v1/image-tokens/{name}" Admin none => Written, "Remove a token of the cluster's registry";
        TRUST = "GET" "/v1/trust" Admin none => [TrustView], "List the image signature rules";
        SET_TRUST = "PUT" "/v1/trust/{name}" Admin SetTrustRequest => Written, "Create an image signature rule";
        REMOVE_TRUST = "DELETE" "/v1/trust/{name}" Admin none => Written, "Remove an image signature rule";
        INGRESS = "GET" "/v1/ingress" ?StackQuery View none => IngressView, "Show the routes, certificates and proxies of the ingress";
        INGRESS_LOG = "GET" "/v1/ingress/log" ?AccessLogQuery View none => AccessLogView, "Read the last requests to all proxies";
        SET_INGRESS = "PUT" "/v1/ingress/settings" Admin IngressSettings => Written, "Change the settings of all proxies";
        SET_ACME = "PUT" "/v1/ingress/acme" Admin AcmeRequest => Written, "Create the cluster's ACME account";
        SET_INGRESS_DNS = "PUT" "/v1/ingress/dns" Admin DnsSettings => Written, "Set the provider for DNS-01 challenges";
        REMOVE_INGRESS_DNS = "DELETE" "/v1/ingress/dns" Admin none => Written, "Remove the provider for DNS-01 challenges";
        START_MAINTENANCE = "PUT" "/v1/ingress/maintenance/{host}" Deploy MaintenanceRequest => Written, "Show a maintenance page for a host name";
        END_MAINTENANCE = "DELETE" "/v1/ingress/maintenance/{host}" Deploy none => Written, "End the maintenance of a host name";
        RENEW_CERTIFICATE = "POST" "/v1/ingress/renew/{host}" Deploy none => Written, "Order the certificate of a host name now";
        REGISTRIES = "GET" "/v1/registries" Admin none => [RegistryView], "List the registries with stored credentials";
        SET_REGISTRY = "PUT" "/v1/registries/{registry}" Admin SetRegistryRequest => Written, "Set a registry's credential";
        REMOVE_REGISTRY = "DELETE" "/v1/registries/{registry}" Admin none => Written, "Remove a registry's credential";
        NETWORKS = "GET" "/v1/networks" View none => [NetworkView], "List overlay networks";
        NETWORK = "GET" "/v1/networks/{network}" View none => NetworkView, "Inspect a network";
        PUT_NETWORK = "PUT" "/v1/networks/{network}" Deploy PutNetworkRequest => Written, "Create or update a network outside of any stack";
        REMOVE_NETWORK = "DELETE" "/v1/networks/{network}" Deploy none => Written, "Remove a manually created network";
        VOLUMES = "GET" "/v1/volumes" ?VolumesQuery View none => [VolumeView], "List stack volumes and their hosts";
        FORGET_VOLUME = "DELETE" "/v1/volumes/{volume}" Deploy none => Written, "Discard a volume's data so that its tasks can start elsewhere";
        ACCEPT_VOLUME_LOSS = "DELETE" "/v1/volumes/{volume}/losses/{node}" Deploy none => Written, "Accept that a host has lost its copy of a volume";
        VOLUME = "GET" "/v1/volumes/{volume}" View none => VolumeDetail, "Inspect a volume";
        REMOVE_VOLUME = "DELETE" "/v1/volumes/{volume}/data" ?VolumeNodeQuery Deploy none => [RemovedVolumeView], "Remove the data of a volume from its hosts";
        BACKUP_VOLUME = "GET" "/v1/volumes/{volume}/data" ?BackupQuery Deploy none => (Binary), "Export a volume as a tar archive";
        RESTORE_VOLUME = "PUT" "/v1/volumes/{volume}/data" ?RestoreQuery Deploy (Binary) => RestoredVolumeView, "Replace a volume's data with a tar archive";
        MOVE_VOLUME = "POST" "/v1/volumes/{volume}/move" Deploy MoveVolumeRequest => Written, "Move a volume to another host";
        PROMOTE_VOLUME = "POST" "/v1/volumes/{volume}/promote" Deploy PromoteRequest => PromotedView, "Fail over to the standby copy of a volume whose host is lost";
        UNUSED_VOLUMES = "GET" "/v1/unused-volumes" Admin none => [UnusedVolumeView], "List unused volumes";
        VOLUME_BACKUPS = "GET" "/v1/volumes/{volume}/backups" ?VolumeNodeQuery View none => [StoredBackupView], "List a volume's backups";
        RUN_BACKUP = "POST" "/v1/volumes/{volume}/backups" Deploy none => LastBackupView, "Back up a volume now";
        VOLUME_BACKUP = "GET" "/v1/volumes/{volume}/backups/{backup}" ?VolumeNodeQuery Deploy none => (Binary), "Download a volume backup";
        VERIFY_BACKUP = "POST" "/v1/backups/verify" Deploy (Binary) => VerifiedBackupView, "Read a volume archive in full and verify its digest";
        DOCTOR = "POST" "/v1/doctor" Admin none => ExaminationView, "Check every host and the connections between them";
        SECRETS = "GET" "/v1/secrets" View none => [FileView], "List secrets, without their content";
        SECRET = "GET" "/v1/secrets/{name}" View none => FileView, "Inspect a secret, without its content";
        CREATE_SECRET = "POST" "/v1/secrets/{name}" Deploy CreateFileRequest => Written, "Create a secret";
        LABEL_SECRET = "PATCH" "/v1/secrets/{name}" Deploy LabelFileRequest => Written, "Set the labels of a manually created secret";
        REMOVE_SECRET = "DELETE" "/v1/secrets/{name}" Deploy none => Written, "Remove a manually created secret";
        CONFIGS = "GET" "/v1/configs" View none => [FileView], "List configs";
        CONFIG = "GET" "/v1/configs/{name}" View none => FileView, "Inspect a config";
        CREATE_CONFIG = "POST" "/v1/configs/{name}" Deploy CreateFileRequest => Written, "Create a config";
        LABEL_CONFIG = "PATCH" "/v1/configs/{name}" Deploy LabelFileRequest => Written, "Set the labels of a manually created config";
        REMOVE_CONFIG = "DELETE" "/v1/configs/{name}" Deploy none => Written, "Remove a manually created config";
        NODE_REGISTER = "POST" "/v1/node/register" Node RegisterRequest => RegisterResponse, "Register a node";
        NODE_ROLE = "POST" "/v1/node/role" Node RoleRequest => RoleResponse, "Issue the certificate for a node's new role";
        NODE_LEAVE = "POST" "/v1/node/leave" Node LeavingRequest => RemovedNodeView, "Remove the calling node from the cluster";
        NODE_HEARTBEAT = "POST" "/v1/node/heartbeat" ?HeartbeatQuery Node HeartbeatRequest => HeartbeatResponse, "Node heartbeat";
        NODE_PAIRINGS = "POST" "/v1/node/pairings" Node RenewRequest => RenewResponse, "Report the pairings of a node's volumes, and renew their leases";
        NODE_ASSIGNMENT = "GET" "/v1/node/assignment" ?AssignmentQuery Node none => AssignmentResponse, "Long-poll for a node's assignment";
        NODE_NETWORKS = "POST" "/v1/node/networks" Node NetworksRequest => NetworksResponse, "Long-poll for the member lists of a node's networks";
        NODE_INGRESS = "POST" "/v1/node/ingress" Node IngressRequest => IngressResponse, "Long-poll for the routes and certificates of a node's proxy";
        NODE_GUESTS = "POST" "/v1/node/guests" Node GuestsRequest => GuestsResponse, "Declare a node's standalone containers on overlay networks";
        NODE_ALL_NETWORKS = "GET" "/v1/node/all-networks" ?AllNetworksQuery Node none => [NetworkView], "List overlay networks for a node's Docker API";
        NODE_IMAGE_SOURCES = "POST" "/v1/node/image-sources" Node ImagesRequest => ImagesAnswer, "Find a source for an image blob, or check a host's access to it";
        NODE_COPIES = "POST" "/v1/node/copies" Node CopiesRequest => CopiesResponse, "List the cluster images that a node should store";
        NODE_REGISTRY = "POST" "/v1/node/registry" Node RegistryRequest => RegistryAnswer, "Query names and tags for the registry that a node serves";
        NODE_REPORT = "POST" "/v1/node/report" Node Report => Written, "Report the status of a node's tasks";
        NODE_RECONCILE = "POST" "/v1/node/reconcile" Node HostState => Written, "Report a node's tasks, networks and volumes after a cluster restore";
        HOST_IMAGES = "GET" "/v1/host/images" Controller none => [ImageView], "List the images on this host";
        HOST_IMAGE = "GET" "/v1/host/image" ?ImageQuery Controller none => ImageView, "Inspect an image on this host";
        HOST_IMAGE_LOAD = "POST" "/v1/host/images/load" Controller (Binary) => [ImageView], "Load an archive on this host";
        HOST_IMAGE_IMPORT = "POST" "/v1/host/images/import" ?ImportQuery Controller (Binary) => ImageView, "Import a root filesystem as an image on this host";
        HOST_IMAGE_PULL = "POST" "/v1/host/images/pull" Controller PullRequest => (WithProgress<ImageView, PullLine>), "Pull an image on this host";
        HOST_IMAGE_REMOVE = "DELETE" "/v1/host/images" ?ImageQuery Controller none => [ImageView], "Remove an image from this host";
        HOST_IMAGE_PRUNE = "POST" "/v1/host/images/prune" Controller PruneImagesRequest => PrunedView, "Remove the unused images of this host";
        HOST_IMAGE_HISTORY = "GET" "/v1/host/images/history" ?ImageQuery Controller none => [HistoryView], "Get an image's build history";
        HOST_IMAGE_CHECK = "POST" "/v1/host/images/check" Controller CheckImagesRequest => CheckedView, "Check and repair the images of this host";
        HOST_BUILD_CONTEXT = "POST" "/v1/host/build/context" Controller (Binary) => BuildContextView, "Send a build context listing to this host";
        HOST_BUILD_FILES = "POST" "/v1/host/build/files" Controller (Binary) => BuildFilesView, "Upload build context files to this host";
        HOST_BUILD = "POST" "/v1/host/build" Controller BuildImageRequest => (JsonLines<BuildLine>), "Build an image on this host";
        HOST_BUILD_AGENT = "POST" "/v1/host/build/agent" Controller AgentAnswer => none, "Respond to an SSH agent request from a build on this host";
        HOST_BUILD_CACHE = "GET" "/v1/host/build/cache" Controller none => [BuildCacheView], "List the build cache on this host";
        HOST_BUILD_PRUNE = "POST" "/v1/host/build/prune" Controller PruneBuildsRequest => PrunedView, "Prune the build cache of this host";
        HOST_LEAVE = "POST" "/v1/host/leave" Controller none => none, "Notify this host that it was removed from the cluster";
        HOST_CONFIRM_UPGRADE = "POST" "/v1/host/confirm-upgrade" Controller none => (Plain<bool>), "Remove the pre-upgrade state backups on this host";
        HOST_VOLUMES = "GET" "/v1/host/volumes" ?HostVolumesQuery Controller none => [HostVolumeView], "List the volumes on this host";
        HOST_VOLUME_REMOVE = "DELETE" "/v1/host/volumes/{volume}" ?HostRemoveQuery Controller none => HostVolumeView, "Remove a volume from this host";
        HOST_VOLUME_BACKUP = "GET" "/v1/host/volumes/{volume}/data" ?HostBackupQuery Controller none => (Binary), "Export a volume on this host as a tar archive";
        HOST_VOLUME_RESTORE = "PUT" "/v1/host/volumes/{volume}/data" ?HostRestoreQuery Controller (Binary) => (Plain<Option<String>>), "Replace the data of a volume on this host with a tar archive";
        HOST_VOLUME_SAVE = "POST" "/v1/host/volumes/{volume}/save" Controller SaveVolumeRequest => none, "Write a backup of a volume on this host to its destination";
        HOST_BACKUPS = "POST" "/v1/host/volumes/{volume}/backups" Controller BackupTargetRequest => [StoredBackupView], "List a volume's backups in a directory or bucket";
        HOST_BACKUP = "POST" "/v1/host/backups/{backup}" Controller BackupTargetRequest => (Binary), "Download a backup from a directory or bucket";
        HOST_BACKUP_CHECK = "POST" "/v1/host/backup-check" Controller BackupTargetRequest => none, "Check that this host can write backups to a directory or bucket";
        HOST_BACKUP_VERIFY = "POST" "/v1/host/backup-verify" Controller (Binary) => VerifiedBackupView, "Read a volume archive in full and verify its digest";
        HOST_VOLUME_PREVIEW = "POST" "/v1/host/volumes/{volume}/preview" Controller HostMountRequest => HostMountPreview, "Compare the files of a relative mount with its volume on this host";
        HOST_VOLUME_DISCARD = "POST" "/v1/host/volumes/{volume}/discard" Controller none => none, "Remove the unused volume of a relative mount if no container has modified it";
        HOST_VOLUME_OFFER = "POST" "/v1/host/volumes/{volume}/offer" Controller OfferVolumeRequest => (Plain<Labels>), "Allow another host to fetch a volume's data";
        HOST_VOLUME_FETCH = "POST" "/v1/host/volumes/{volume}/fetch" Controller FetchVolumeRequest => none, "Fetch a volume's data from another host";
        HOST_VOLUME_TRANSFER = "GET" "/v1/host/volumes/{volume}/transfer" ?TransferQuery Member none => (Binary), "Download a volume's data (authorised host only)";
        HOST_VOLUME_SET_ASIDE = "POST" "/v1/host/volumes/{volume}/set-aside" Controller SetAsideRequest => none, "Rename a volume that was superseded by a failover";
        HOST_VOLUME_FLUSH = "POST" "/v1/host/volumes/{volume}/flush" Controller FlushRequest => none, "Write all data of an unused synchronous volume to its replica";
        HOST_LEASES = "POST" "/v1/host/leases" Member RenewRequest => RenewResponse, "Renew the leases of volumes whose standby copy is on this host (their host only)";
        HOST_STANDBY_OFFER = "POST" "/v1/host/standbys/{copy}/offer" Controller OfferRoundRequest => RoundOffer, "Allow another host to fetch the changes to volumes";
        HOST_STANDBY_RECEIVE = "POST" "/v1/host/standbys/{copy}/receive" Controller ReceiveRoundRequest => none, "Update a copy with the changes from another host";
        HOST_STANDBY_CHANGES = "POST" "/v1/host/standbys/{copy}/changes" ?ChangesQuery Member (Binary) => (Binary), "Download volume changes (authorised host only)";
        HOST_STANDBY_PROMOTE = "POST" "/v1/host/standbys/{copy}/promote" Controller HostPromoteRequest => none, "Turn a standby copy into volumes on this host";
        HOST_STANDBY_RELEASE = "POST" "/v1/host/standbys/{copy}/release" Controller ReleaseStandbyRequest => none, "Remove a standby copy, or keep it as renamed volumes";
        HOST_BLOB = "GET" "/v1/host/blobs/{digest}" ?BlobQuery Member none => (Binary), "Download an image blob (only for hosts that run the image)";
        HOST_NETWORKS = "GET" "/v1/host/networks" Controller none => HostNetworksView, "Get the applied generations of the overlay networks";
        HOST_INGRESS = "POST" "/v1/host/ingress" Controller ProxyRequest => ProxyStatus, "Show the state of this host's proxy";
        HOST_INGRESS_LOG = "POST" "/v1/host/ingress/log" Controller AccessLogQuery => [AccessLogLine], "Read the last requests to this host's proxy";
        HOST_REACH = "POST" "/v1/host/reach" Controller ReachRequest => Reach, "Try a TCP connection from this host to another one";
        HOST_EXAMINE = "POST" "/v1/host/examine" Controller ExamineRequest => HostExamination, "Check this host and its connections to other hosts";
        OPENAPI = "GET" "/v1/openapi.json" Anyone none => (Opaque), "This OpenAPI document";
        METRICS = "GET" "/metrics" ViewAll none => (Metrics), "Prometheus metrics";
    }
    OF_TASKS {
        TASKS = "GET" "/v1/tasks" ?TaskQuery View none => [TaskView], "List tasks, optionally filtered by stack, service or node";
        TASK = "GET" "/v1/tasks/{task}" View none => TaskView, "Inspect a task";
        TASK_LOGS = "GET" "/v1/tasks/{task}/logs" ?LogQuery View none => (JsonLines<LogLine>), "Stream a task's logs as JSON lines";
        TASK_EXEC = "POST" "/v1/tasks/{task}/exec" Exec (Frames<ExecRequest>) => (Frames<Ended>), "Run a command in a task (bidirectional frame stream)";
        TASK_ATTACH = "POST" "/v1/tasks/{task}/attach" Exec (Frames<AttachRequest>) => (Frames<Ended>), "Attach to a task's main process (bidirectional frame stream)";
        TASK_FORWARD = "POST" "/v1/tasks/{task}/forward" Exec (Frames<ForwardRequest>) => (Frames<Ended>), "Connect to a port of a task (bidirectional frame stream)";
        TASK_PATH = "GET" "/v1/tasks/{task}/path" ?PathQuery Exec none => PathView, "Stat a path in a task";
        TASK_FILES = "GET" "/v1/tasks/{task}/files" ?PathQuery Exec none => (Binary), "Download files from a task as a tar archive";
        TASK_PUT_FILES = "PUT" "/v1/tasks/{task}/files" ?PutFilesQuery Exec (Binary) => none, "Extract a tar archive into a directory of a task";
        RUN = "POST" "/v1/stacks/{stack}/run" Exec (Frames<RunRequest>) => (Frames<Ended>), "Run a one-off command in a new container configured like a service (bidirectional frame stream)";
        USAGE = "GET" "/v1/usage" View none => [NodeUsage], "Current and last-hour resource usage of the tasks on all nodes";
        HOST_TASK_LOGS = "GET" "/v1/host/tasks/{task}/logs" ?LogQuery Controller none => (JsonLines<LogLine>), "Stream the logs of a task on this host";
        HOST_TASK_EXEC = "POST" "/v1/host/tasks/{task}/exec" Controller (Frames<ExecRequest>) => (Frames<Ended>), "Run a command in a task on this host";
        HOST_TASK_FORWARD = "POST" "/v1/host/tasks/{task}/forward" Controller (Frames<ForwardRequest>) => (Frames<Ended>), "Connect to a port of a task on this host";
        HOST_TASK_PATH = "GET" "/v1/host/tasks/{task}/path" ?PathQuery Controller none => PathView, "Stat a path in a task on this host";
        HOST_TASK_FILES = "GET" "/v1/host/tasks/{task}/files" ?PathQuery Controller none => (Binary), "Download files from a task on this host as a tar archive";
        HOST_TASK_PUT_FILES = "PUT" "/v1/host/tasks/{task}/files" ?PutFilesQuery Controller (Binary) => none, "Extract a tar archive into a directory of a task on this host";
        HOST_RUN = "POST" "/v1/host/run" Controller (Frames<HostRunRequest>) => (Frames<Ended>), "Run a one-off command in a new container on this host";
        HOST_USAGE = "GET" "/v1/host/usage" Controller none => HostUsage, "Current and last-hour resource usage of the tasks on this host";
        HOST_TASK_ATTACH = "POST" "/v1/host/tasks/{task}/attach" Controller (Frames<AttachRequest>) => (Frames<Ended>), "Attach to the main process of a task on this host";
    }
    OF_CHANGES {
        SCALE = "POST" "/v1/scale" Deploy ScaleRequest => WrittenWithWarnings, "Change replica counts";
        RESTART = "POST" "/v1/restart" Deploy RestartRequest => WrittenWithWarnings, "Replace the tasks of services with identical ones";
        STOP = "POST" "/v1/stop" Deploy ServicesRequest => WrittenWithWarnings, "Stop services until they are started or deployed";
        START = "POST" "/v1/start" Deploy ServicesRequest => WrittenWithWarnings, "Start stopped services";
        EDIT_STACK = "PATCH" "/v1/stacks/{stack}" Deploy EditStackRequest => Written, "Create, change or remove one service";
        STACK_HISTORY = "GET" "/v1/stacks/{stack}/history" View none => [VersionView], "List a stack's recent versions";
        ROLLBACK = "POST" "/v1/stacks/{stack}/rollback" ?RollbackQuery Deploy RollbackRequest => RollbackResponse, "Roll back a stack or service to a previous version";
        RELEASE = "POST" "/v1/stacks/{stack}/releases" Deploy ReleaseRequest => DeployResponse, "Deploy a stack or some of its services, with the settings of a release";
        ROLLOUT = "POST" "/v1/stacks/{stack}/rollout" Deploy RolloutRequest => WrittenWithWarnings, "Pause, resume, promote or abort a rollout";
        STACK_DIFF = "GET" "/v1/stacks/{stack}/diff" ?DiffQuery View none => DiffView, "Compare two versions of a stack";
        LOCK = "PUT" "/v1/stacks/{stack}/lock" Deploy LockRequest => Written, "Reject releases of a stack until it is unlocked";
        UNLOCK = "DELETE" "/v1/stacks/{stack}/lock" Deploy none => Written, "Unlock a stack";
        JOBS = "GET" "/v1/jobs" ?StackQuery View none => [ScheduledJobView], "List scheduled jobs with their recent runs";
        RUN_JOB = "POST" "/v1/jobs/run" Deploy RunJobRequest => Written, "Run a scheduled job now";
        EVICTIONS = "GET" "/v1/nodes/{node}/evictions" ViewAll none => [EvictionView], "List what the drain of a node waits for";
        UPDATE_SECRET = "PUT" "/v1/secrets/{name}" Deploy UpdateFileRequest => WrittenWithWarnings, "Replace the content of a manually created secret, and update its services";
        UPDATE_CONFIG = "PUT" "/v1/configs/{name}" Deploy UpdateFileRequest => WrittenWithWarnings, "Replace the content of a manually created config, and update its services";
        EVENTS = "GET" "/v1/events" ?EventQuery View none => (JsonLines<EventView>), "Stream cluster events as JSON lines";
    }
    OF_ACCESS {
        CALLER = "GET" "/v1/access" SignedIn none => CallerView, "Get the caller's name and grants";
        RENEW_OPERATOR = "POST" "/v1/access/certificate" SignedIn CertificateRequest => CertificateResponse, "Renew the caller's certificate, for the same key";
        USERS = "GET" "/v1/users" Admin none => [UserView], "List users";
        ADD_USER = "POST" "/v1/users/{name}" Admin AddUserRequest => CertificateResponse, "Create a user, with a certificate";
        REMOVE_USER = "DELETE" "/v1/users/{name}" ?RemoveUserQuery Admin none => Written, "Revoke a user, or one of its certificates";
        SET_GRANT = "PUT" "/v1/users/{name}/grants" Admin Grant => Written, "Set the role of a user or token for a stack pattern";
        REMOVE_GRANT = "DELETE" "/v1/users/{name}/grants" ?GrantQuery Admin none => Written, "Remove the role of a user or token for a stack pattern";
        REVOKE_LEGACY = "DELETE" "/v1/legacy-certificates" Admin none => Written, "Revoke all certificates of earlier releases that have no record";
        ACCESS_TOKENS = "GET" "/v1/tokens" Admin none => [UserView], "List access tokens, without their secrets";
        CREATE_ACCESS_TOKEN = "POST" "/v1/tokens/{name}" Admin CreateTokenRequest => CreatedToken, "Create an access token";
        REMOVE_ACCESS_TOKEN = "DELETE" "/v1/tokens/{name}" Admin none => Written, "Revoke an access token";
        TEMPORARY_TOKEN = "POST" "/v1/cluster/tokens/{role}/temporary" Admin TemporaryTokenRequest => TokensView, "Replace a join token by one that expires";
        OWNERS = "GET" "/v1/owners" View none => [Ownership], "List the owners of volumes, images, and manually created objects";
        SET_OWNER = "PUT" "/v1/owners" Admin Ownership => Written, "Give an object to a stack, or take it away";
        AUDIT = "GET" "/v1/audit" ?AuditQuery Admin none => [AuditEntry], "Query the audit log";
        CA = "GET" "/v1/cluster/ca" SignedIn none => CaView, "Get the CA and the progress of its rotation";
        ROTATE_CA = "POST" "/v1/cluster/ca/rotate" Admin none => CaView, "Begin to replace the CA";
        NODE_ACCESS = "POST" "/v1/node/access" Node AccessRequest => AccessResponse, "Long-poll for the users, controllers and CAs that a node accepts";
        REBALANCE = "POST" "/v1/rebalance" Admin RebalanceRequest => RebalanceView, "Move tasks to nodes with fewer of them";
        TASK_MOVES = "GET" "/v1/rebalance" ViewAll none => [TaskMoveView], "List the unfinished moves of a rebalance";
    }
    OF_UPGRADES {
        UPGRADE = "GET" "/v1/cluster/upgrade" ViewAll none => UpgradeView, "Get the progress of the last upgrade";
        CHECK_UPGRADE = "POST" "/v1/cluster/upgrade/check" Admin UpgradeRequest => [UpgradeCheckView], "Check whether each host can be upgraded, and which programs it lacks";
        NODE_PROGRAM = "PUT" "/v1/nodes/{node}/programs" ?ProgramQuery Admin (Binary) => none, "Upload a program of a release to one host";
        BEGIN_UPGRADE = "POST" "/v1/cluster/upgrade" Admin UpgradeRequest => UpgradeView, "Begin to upgrade all hosts to the uploaded programs";
        ABORT_UPGRADE = "POST" "/v1/cluster/upgrade/abort" Admin none => UpgradeView, "Stop an upgrade after the host that is restarting";
        HOST_UPGRADE_CHECK = "POST" "/v1/host/upgrade/check" Controller Programs => HostUpgradeCheck, "Check whether this host can run these programs";
        HOST_PROGRAM = "PUT" "/v1/host/programs" ?ProgramQuery Controller (Binary) => none, "Store a program of a release on this host";
        HOST_UPGRADE = "POST" "/v1/host/upgrade" Controller HostUpgradeRequest => HostPhase, "Restart this host's daemon with new programs on trial, or install them";
    }
    OF_MONITORING {
        STATUS = "GET" "/v1/status" View none => StatusView, "Get the current problems of the cluster and their causes";
        ALERTS = "GET" "/v1/alerts" View none => AlertsView, "List open alerts, recent notifications, silences and receivers";
        SET_ALERTS = "PUT" "/v1/alerts/settings" Admin AlertSettings => Written, "Change the settings of alerts";
        SET_RECEIVER = "PUT" "/v1/alerts/receivers/{name}" Admin AlertReceiver => Written, "Create or replace a receiver of alerts";
        REMOVE_RECEIVER = "DELETE" "/v1/alerts/receivers/{name}" Admin none => Written, "Remove a receiver of alerts";
        TEST_RECEIVER = "POST" "/v1/alerts/receivers/{name}/test" Admin none => ReceiverView, "Send a test message to a receiver";
        SILENCE = "POST" "/v1/alerts/silences" Admin SilenceRequest => Written, "Suppress the notifications of matching alerts for a time";
        END_SILENCE = "DELETE" "/v1/alerts/silences/{id}" Admin none => Written, "End a silence";
        USAGE_HISTORY = "GET" "/v1/usage/history" ?UsageHistoryQuery View none => UsageHistoryView, "Get the resource usage of services, for up to a month";
        NODE_LOADS = "GET" "/v1/usage/nodes" View none => [NodeLoad], "Get the current CPU, memory and disk usage of all nodes";
        BUNDLE = "GET" "/v1/doctor/bundle" Admin none => BundleView, "Collect what a bug report needs, without secrets";
        NODE_RESOURCES = "POST" "/v1/node/resources" Node ResourceReport => none, "Report a node's disk usage and OOM kills";
        HOST_USAGE_HISTORY = "POST" "/v1/host/usage/history" Controller HostHistoryRequest => HostHistory, "Get the recorded resource usage of services on this host";
        HOST_LOAD = "GET" "/v1/host/load" Controller none => HostLoad, "Get the current CPU, memory and disk usage of this host";
        HOST_LOG = "GET" "/v1/host/log" Controller none => [String], "Get the last lines of the log of this host's daemon";
    }
}
