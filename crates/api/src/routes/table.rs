//! The route table. Each line has a name, method, path, `?Query`, the permitted caller, request `=>` response, and a summary.
//!
//! A body is `none`, a JSON document `Name`, a JSON array `[Name]`, or in parentheses a type of [`crate::operation`].

use stack_model::ingress::{DnsSettings, IngressSettings};
use stack_model::{HostState, Report};

use super::{Caller, Route};
use crate::backups::{BackupTargetRequest, RestoredImagesView, StoredBackupView, VerifiedBackupView};
use crate::bodies::{
    CertificateRequest, CertificateResponse, CheckImagesRequest, CreateFileRequest, CreateImageTokenRequest,
    DeployRequest, ImageQuery, ImportQuery, InitRequest, JoinClusterRequest, JoinRequest, JoinResponse, LogQuery,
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
use crate::examination::{ExaminationView, ExamineRequest, HostExamination};
use crate::ingress::{
    AccessLogLine, AccessLogQuery, AccessLogView, AcmeRequest, IngressRequest, IngressResponse, IngressView,
    MaintenanceRequest, ProxyRequest, ProxyStatus,
};
use crate::jobs::{RunJobRequest, ScheduledJobView};
use crate::operation::{
    Binary, Frames, Json, JsonArray, JsonLines, Labels, Metrics, Opaque, Operation, Plain, Query, WithProgress,
};
use crate::recovery::{ClusterBackup, ConfirmedView, LeaveRequest, RecoveryView, RestoreRequest};
use crate::releases::{
    DiffQuery, DiffView, EvictionView, LockRequest, ReleaseRequest, RollbackQuery, RolloutRequest, UpdateFileRequest,
};
use crate::session::{
    AllNetworksQuery, AssignmentQuery, AssignmentResponse, BlobQuery, CopiesRequest, CopiesResponse, GuestsRequest,
    GuestsResponse, HeartbeatRequest, HeartbeatResponse, ImagesAnswer, ImagesRequest, LeavingRequest, NetworksRequest,
    NetworksResponse, RegisterRequest, RegisterResponse, RegistryAnswer, RegistryRequest, RoleRequest, RoleResponse,
};
use crate::shipping::{HostMountPreview, HostMountRequest, MountPreview, MountRequest};
use crate::standby::{
    ChangesQuery, HostPromoteRequest, OfferRoundRequest, PromoteRequest, PromotedView, ReceiveRoundRequest,
    ReleaseStandbyRequest, RoundOffer, SetAsideRequest,
};
use crate::tasks::usage::{HostUsage, NodeUsage};
use crate::tasks::{
    AttachRequest, Ended, ExecRequest, ForwardRequest, HostRunRequest, PathQuery, PathView, PutFilesQuery, RunRequest,
};
use crate::views::{
    CheckedView, ClusterImageView, ClusterView, DeployResponse, FileView, HistoryView, HostNetworksView,
    ImageTokenView, ImageView, LocalView, MemberView, NetworkView, NodeView, PlanView, PrunedView, PullLine,
    RegistryView, RemovedNodeView, ServiceView, StackDetail, StackStatus, StackView, TaskView, TokensView, TrustView,
    VolumeView, Written,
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
                    caller: Caller::$caller,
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
        CERTIFICATE = "POST" "/v1/certificate" Renewing CertificateRequest => CertificateResponse, "Renew the node's own certificate";
        OPERATORS = "POST" "/v1/operators" Operator CertificateRequest => CertificateResponse, "Issue a certificate for an operator's context";
        CLUSTER = "GET" "/v1/cluster" Operator none => ClusterView, "Inspect the cluster";
        CLUSTER_BACKUP = "GET" "/v1/cluster/backup" Operator none => ClusterBackup, "Export the cluster state, including keys and secrets";
        CLUSTER_BACKUP_WITH_IMAGES = "GET" "/v1/cluster/backup/full" Operator none => (Binary), "Export the cluster state and its image blobs";
        RESTORE_IMAGES = "PUT" "/v1/cluster/backup/images" Operator (Binary) => RestoredImagesView, "Store the image blobs from a cluster backup";
        CONFIRM_UPGRADE = "POST" "/v1/cluster/confirm-upgrade" Operator none => [ConfirmedView], "Remove the pre-upgrade state backups on all hosts";
        TOKENS = "GET" "/v1/cluster/tokens" Operator none => TokensView, "Get the join tokens";
        ROTATE_TOKEN = "POST" "/v1/cluster/tokens/{role}/rotate" Operator none => TokensView, "Replace a join token";
        STACKS = "GET" "/v1/stacks" Operator none => [StackView], "List stacks";
        STACK = "GET" "/v1/stacks/{stack}" Operator none => StackDetail, "Inspect a stack";
        DEPLOY = "PUT" "/v1/stacks/{stack}" Operator DeployRequest => DeployResponse, "Deploy a stack";
        REMOVE_STACK = "DELETE" "/v1/stacks/{stack}" Operator none => Written, "Remove a stack";
        PREVIEW_MOUNT = "POST" "/v1/stacks/{stack}/mounts/preview" Operator MountRequest => MountPreview, "Compare the files of a relative mount with the cluster";
        PLAN = "POST" "/v1/stacks/{stack}/plan" Operator DeployRequest => PlanView, "Preview a deploy";
        STACK_STATUS = "GET" "/v1/stacks/{stack}/status" ?StatusQuery Operator none => StackStatus, "Get a stack's status, optionally as a long poll";
        SERVICES = "GET" "/v1/services" ?StackQuery Operator none => [ServiceView], "List services, optionally filtered by stack";
        NODES = "GET" "/v1/nodes" Operator none => [NodeView], "List nodes";
        NODE = "GET" "/v1/nodes/{node}" Operator none => NodeView, "Inspect a node by name or id";
        UPDATE_NODE = "PATCH" "/v1/nodes/{node}" Operator UpdateNodeRequest => NodeView, "Drain, activate or label a node";
        SET_ROLE = "PUT" "/v1/nodes/{node}/role" Operator SetRoleRequest => Written, "Promote or demote a node";
        REMOVE_NODE = "DELETE" "/v1/nodes/{node}" ?RemoveNodeQuery Operator none => RemovedNodeView, "Remove a node from the cluster";
        NODE_IMAGES = "GET" "/v1/nodes/{node}/images" Operator none => [ImageView], "List the images on a host";
        NODE_IMAGE_LOAD = "POST" "/v1/nodes/{node}/images/load" Operator (Binary) => [ImageView], "Load an archive on one host";
        NODE_IMAGE_IMPORT = "POST" "/v1/nodes/{node}/images/import" ?ImportQuery Operator (Binary) => ImageView, "Import a root filesystem as an image on one host";
        NODE_IMAGE_PULL = "POST" "/v1/nodes/{node}/images/pull" Operator PullRequest => (WithProgress<ImageView, PullLine>), "Pull an image on one host";
        NODE_IMAGE_REMOVE = "DELETE" "/v1/nodes/{node}/images" ?ImageQuery Operator none => [ImageView], "Remove an image from one host";
        NODE_IMAGE_PRUNE = "POST" "/v1/nodes/{node}/images/prune" Operator PruneImagesRequest => PrunedView, "Remove the unused images of one host";
        NODE_IMAGE_HISTORY = "GET" "/v1/nodes/{node}/images/history" ?ImageQuery Operator none => [HistoryView], "Get an image's build history";
        NODE_IMAGE_CHECK = "POST" "/v1/nodes/{node}/images/check" Operator CheckImagesRequest => CheckedView, "Check and repair the images of one host";
        NODE_BUILD_CONTEXT = "POST" "/v1/nodes/{node}/build/context" Operator (Binary) => BuildContextView, "Send a build context listing to one host";
        NODE_BUILD_FILES = "POST" "/v1/nodes/{node}/build/files" Operator (Binary) => BuildFilesView, "Upload build context files to one host";
        NODE_BUILD = "POST" "/v1/nodes/{node}/build" Operator BuildImageRequest => (JsonLines<BuildLine>), "Build an image on one host";
        NODE_BUILD_AGENT = "POST" "/v1/nodes/{node}/build/agent" Operator AgentAnswer => none, "Respond to a build's SSH agent request";
        NODE_BUILD_CACHE = "GET" "/v1/nodes/{node}/build/cache" Operator none => [BuildCacheView], "List the build cache on a host";
        NODE_BUILD_PRUNE = "POST" "/v1/nodes/{node}/build/prune" Operator PruneBuildsRequest => PrunedView, "Prune the build cache of one host";
        IMAGES = "GET" "/v1/images" Operator none => [ClusterImageView], "List the images stored in the cluster";
        KEPT_IMAGES = "POST" "/v1/images/kept" Operator KeptImagesRequest => [KeptImageView], "Look up cluster images and their builds by name";
        REMOVE_IMAGE = "DELETE" "/v1/images" ?ImageQuery Operator none => Written, "Remove an image from the cluster";
        PRUNE_IMAGES = "POST" "/v1/images/prune" Operator PruneImagesRequest => Written, "Remove unused cluster images";
        IMAGE_TOKENS = "GET" "/v1/image-tokens" Operator none => [ImageTokenView], "List the cluster registry's tokens";
        CREATE_IMAGE_TOKEN = "POST" "/v1/image-tokens/{name}" Operator CreateImageTokenRequest => Written, "Create a token for the cluster's registry";
        REMOVE_IMAGE_TOKEN = "DELETE" "/v1/image-tokens/{name}" Operator none => Written, "Remove a token of the cluster's registry";
        TRUST = "GET" "/v1/trust" Operator none => [TrustView], "List the image signature rules";
        SET_TRUST = "PUT" "/v1/trust/{name}" Operator SetTrustRequest => Written, "Create an image signature rule";
        REMOVE_TRUST = "DELETE" "/v1/trust/{name}" Operator none => Written, "Remove an image signature rule";
        INGRESS = "GET" "/v1/ingress" ?StackQuery Operator none => IngressView, "Show the routes, certificates and proxies of the ingress";
        INGRESS_LOG = "GET" "/v1/ingress/log" ?AccessLogQuery Operator none => AccessLogView, "Read the last requests to all proxies";
        SET_INGRESS = "PUT" "/v1/ingress/settings" Operator IngressSettings => Written, "Change the settings of all proxies";
        SET_ACME = "PUT" "/v1/ingress/acme" Operator AcmeRequest => Written, "Create the cluster's ACME account";
        SET_INGRESS_DNS = "PUT" "/v1/ingress/dns" Operator DnsSettings => Written, "Set the provider for DNS-01 challenges";
        REMOVE_INGRESS_DNS = "DELETE" "/v1/ingress/dns" Operator none => Written, "Remove the provider for DNS-01 challenges";
        START_MAINTENANCE = "PUT" "/v1/ingress/maintenance/{host}" Operator MaintenanceRequest => Written, "Show a maintenance page for a host name";
        END_MAINTENANCE = "DELETE" "/v1/ingress/maintenance/{host}" Operator none => Written, "End the maintenance of a host name";
        RENEW_CERTIFICATE = "POST" "/v1/ingress/renew/{host}" Operator none => Written, "Order the certificate of a host name now";
        REGISTRIES = "GET" "/v1/registries" Operator none => [RegistryView], "List the registries with stored credentials";
        SET_REGISTRY = "PUT" "/v1/registries/{registry}" Operator SetRegistryRequest => Written, "Set a registry's credential";
        REMOVE_REGISTRY = "DELETE" "/v1/registries/{registry}" Operator none => Written, "Remove a registry's credential";
        NETWORKS = "GET" "/v1/networks" Operator none => [NetworkView], "List overlay networks";
        NETWORK = "GET" "/v1/networks/{network}" Operator none => NetworkView, "Inspect a network";
        PUT_NETWORK = "PUT" "/v1/networks/{network}" Operator PutNetworkRequest => Written, "Create or update a network outside of any stack";
        REMOVE_NETWORK = "DELETE" "/v1/networks/{network}" Operator none => Written, "Remove a manually created network";
        VOLUMES = "GET" "/v1/volumes" ?VolumesQuery Operator none => [VolumeView], "List stack volumes and their hosts";
        FORGET_VOLUME = "DELETE" "/v1/volumes/{volume}" Operator none => Written, "Discard a volume's data so that its tasks can start elsewhere";
        VOLUME = "GET" "/v1/volumes/{volume}" Operator none => VolumeDetail, "Inspect a volume";
        REMOVE_VOLUME = "DELETE" "/v1/volumes/{volume}/data" ?VolumeNodeQuery Operator none => [RemovedVolumeView], "Remove the data of a volume from its hosts";
        BACKUP_VOLUME = "GET" "/v1/volumes/{volume}/data" ?BackupQuery Operator none => (Binary), "Export a volume as a tar archive";
        RESTORE_VOLUME = "PUT" "/v1/volumes/{volume}/data" ?RestoreQuery Operator (Binary) => RestoredVolumeView, "Replace a volume's data with a tar archive";
        MOVE_VOLUME = "POST" "/v1/volumes/{volume}/move" Operator MoveVolumeRequest => Written, "Move a volume to another host";
        PROMOTE_VOLUME = "POST" "/v1/volumes/{volume}/promote" Operator PromoteRequest => PromotedView, "Fail over to the standby copy of a volume whose host is lost";
        UNUSED_VOLUMES = "GET" "/v1/unused-volumes" Operator none => [UnusedVolumeView], "List unused volumes";
        VOLUME_BACKUPS = "GET" "/v1/volumes/{volume}/backups" ?VolumeNodeQuery Operator none => [StoredBackupView], "List a volume's backups";
        RUN_BACKUP = "POST" "/v1/volumes/{volume}/backups" Operator none => LastBackupView, "Back up a volume now";
        VOLUME_BACKUP = "GET" "/v1/volumes/{volume}/backups/{backup}" ?VolumeNodeQuery Operator none => (Binary), "Download a volume backup";
        VERIFY_BACKUP = "POST" "/v1/backups/verify" Operator (Binary) => VerifiedBackupView, "Read a volume archive in full and verify its digest";
        DOCTOR = "POST" "/v1/doctor" Operator none => ExaminationView, "Check every host and the connections between them";
        SECRETS = "GET" "/v1/secrets" Operator none => [FileView], "List secrets, without their content";
        SECRET = "GET" "/v1/secrets/{name}" Operator none => FileView, "Inspect a secret, without its content";
        CREATE_SECRET = "POST" "/v1/secrets/{name}" Operator CreateFileRequest => Written, "Create a secret";
        LABEL_SECRET = "PATCH" "/v1/secrets/{name}" Operator LabelFileRequest => Written, "Set the labels of a manually created secret";
        REMOVE_SECRET = "DELETE" "/v1/secrets/{name}" Operator none => Written, "Remove a manually created secret";
        CONFIGS = "GET" "/v1/configs" Operator none => [FileView], "List configs";
        CONFIG = "GET" "/v1/configs/{name}" Operator none => FileView, "Inspect a config";
        CREATE_CONFIG = "POST" "/v1/configs/{name}" Operator CreateFileRequest => Written, "Create a config";
        LABEL_CONFIG = "PATCH" "/v1/configs/{name}" Operator LabelFileRequest => Written, "Set the labels of a manually created config";
        REMOVE_CONFIG = "DELETE" "/v1/configs/{name}" Operator none => Written, "Remove a manually created config";
        NODE_REGISTER = "POST" "/v1/node/register" Node RegisterRequest => RegisterResponse, "Register a node";
        NODE_ROLE = "POST" "/v1/node/role" Node RoleRequest => RoleResponse, "Issue the certificate for a node's new role";
        NODE_LEAVE = "POST" "/v1/node/leave" Node LeavingRequest => RemovedNodeView, "Remove the calling node from the cluster";
        NODE_HEARTBEAT = "POST" "/v1/node/heartbeat" Node HeartbeatRequest => HeartbeatResponse, "Node heartbeat";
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
        HOST_STANDBY_OFFER = "POST" "/v1/host/standbys/{copy}/offer" Controller OfferRoundRequest => RoundOffer, "Allow another host to fetch the changes to volumes";
        HOST_STANDBY_RECEIVE = "POST" "/v1/host/standbys/{copy}/receive" Controller ReceiveRoundRequest => none, "Update a copy with the changes from another host";
        HOST_STANDBY_CHANGES = "POST" "/v1/host/standbys/{copy}/changes" ?ChangesQuery Member (Binary) => (Binary), "Download volume changes (authorised host only)";
        HOST_STANDBY_PROMOTE = "POST" "/v1/host/standbys/{copy}/promote" Controller HostPromoteRequest => none, "Turn a standby copy into volumes on this host";
        HOST_STANDBY_RELEASE = "POST" "/v1/host/standbys/{copy}/release" Controller ReleaseStandbyRequest => none, "Remove a standby copy, or keep it as renamed volumes";
        HOST_BLOB = "GET" "/v1/host/blobs/{digest}" ?BlobQuery Member none => (Binary), "Download an image blob (only for hosts that run the image)";
        HOST_NETWORKS = "GET" "/v1/host/networks" Controller none => HostNetworksView, "Get the applied generations of the overlay networks";
        HOST_INGRESS = "POST" "/v1/host/ingress" Controller ProxyRequest => ProxyStatus, "Show the state of this host's proxy";
        HOST_INGRESS_LOG = "POST" "/v1/host/ingress/log" Controller AccessLogQuery => [AccessLogLine], "Read the last requests to this host's proxy";
        HOST_EXAMINE = "POST" "/v1/host/examine" Controller ExamineRequest => HostExamination, "Check this host and its connections to other hosts";
        OPENAPI = "GET" "/v1/openapi.json" Anyone none => (Opaque), "This OpenAPI document";
        METRICS = "GET" "/metrics" Operator none => (Metrics), "Prometheus metrics";
    }
    OF_TASKS {
        TASKS = "GET" "/v1/tasks" ?TaskQuery Operator none => [TaskView], "List tasks, optionally filtered by stack, service or node";
        TASK = "GET" "/v1/tasks/{task}" Operator none => TaskView, "Inspect a task";
        TASK_LOGS = "GET" "/v1/tasks/{task}/logs" ?LogQuery Operator none => (JsonLines<LogLine>), "Stream a task's logs as JSON lines";
        TASK_EXEC = "POST" "/v1/tasks/{task}/exec" Operator (Frames<ExecRequest>) => (Frames<Ended>), "Run a command in a task (bidirectional frame stream)";
        TASK_ATTACH = "POST" "/v1/tasks/{task}/attach" Operator (Frames<AttachRequest>) => (Frames<Ended>), "Attach to a task's main process (bidirectional frame stream)";
        TASK_FORWARD = "POST" "/v1/tasks/{task}/forward" Operator (Frames<ForwardRequest>) => (Frames<Ended>), "Connect to a port of a task (bidirectional frame stream)";
        TASK_PATH = "GET" "/v1/tasks/{task}/path" ?PathQuery Operator none => PathView, "Stat a path in a task";
        TASK_FILES = "GET" "/v1/tasks/{task}/files" ?PathQuery Operator none => (Binary), "Download files from a task as a tar archive";
        TASK_PUT_FILES = "PUT" "/v1/tasks/{task}/files" ?PutFilesQuery Operator (Binary) => none, "Extract a tar archive into a directory of a task";
        RUN = "POST" "/v1/stacks/{stack}/run" Operator (Frames<RunRequest>) => (Frames<Ended>), "Run a one-off command in a new container configured like a service (bidirectional frame stream)";
        USAGE = "GET" "/v1/usage" Operator none => [NodeUsage], "Current and last-hour resource usage of the tasks on all nodes";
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
        SCALE = "POST" "/v1/scale" Operator ScaleRequest => Written, "Change replica counts";
        RESTART = "POST" "/v1/restart" Operator RestartRequest => Written, "Replace the tasks of services with identical ones";
        STOP = "POST" "/v1/stop" Operator ServicesRequest => Written, "Stop services until they are started or deployed";
        START = "POST" "/v1/start" Operator ServicesRequest => Written, "Start stopped services";
        EDIT_STACK = "PATCH" "/v1/stacks/{stack}" Operator EditStackRequest => Written, "Create, change or remove one service";
        STACK_HISTORY = "GET" "/v1/stacks/{stack}/history" Operator none => [VersionView], "List a stack's recent versions";
        ROLLBACK = "POST" "/v1/stacks/{stack}/rollback" ?RollbackQuery Operator RollbackRequest => RollbackResponse, "Roll back a stack or service to a previous version";
        RELEASE = "POST" "/v1/stacks/{stack}/releases" Operator ReleaseRequest => DeployResponse, "Deploy a stack or some of its services, with the settings of a release";
        ROLLOUT = "POST" "/v1/stacks/{stack}/rollout" Operator RolloutRequest => Written, "Pause, resume, promote or abort a rollout";
        STACK_DIFF = "GET" "/v1/stacks/{stack}/diff" ?DiffQuery Operator none => DiffView, "Compare two versions of a stack";
        LOCK = "PUT" "/v1/stacks/{stack}/lock" Operator LockRequest => Written, "Reject releases of a stack until it is unlocked";
        UNLOCK = "DELETE" "/v1/stacks/{stack}/lock" Operator none => Written, "Unlock a stack";
        JOBS = "GET" "/v1/jobs" ?StackQuery Operator none => [ScheduledJobView], "List scheduled jobs with their recent runs";
        RUN_JOB = "POST" "/v1/jobs/run" Operator RunJobRequest => Written, "Run a scheduled job now";
        EVICTIONS = "GET" "/v1/nodes/{node}/evictions" Operator none => [EvictionView], "List what the drain of a node waits for";
        UPDATE_SECRET = "PUT" "/v1/secrets/{name}" Operator UpdateFileRequest => Written, "Replace the content of a manually created secret, and update its services";
        UPDATE_CONFIG = "PUT" "/v1/configs/{name}" Operator UpdateFileRequest => Written, "Replace the content of a manually created config, and update its services";
        EVENTS = "GET" "/v1/events" ?EventQuery Operator none => (JsonLines<EventView>), "Stream cluster events as JSON lines";
    }
}
