//! All routes. Servers mount these patterns, and the client fills them in.

/// The name that a controller's certificate has beside its node's own.
pub const CONTROLLER_SERVER_NAME: &str = "controller.stack";

/// The name that a node's certificate has: identity, not address.
#[must_use]
pub fn node_server_name(node: stack_model::NodeId) -> String {
    format!("{node}.node.stack")
}

/// Who may call a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// Anybody who reaches the port: the join, which a token guards.
    Anyone,
    /// Operators, and whoever may open the local socket.
    Operator,
    /// Whoever may open the local socket.
    Local,
    /// A node, for itself.
    Node,
    /// Any host of the cluster.
    Member,
    /// A node for itself, also with a certificate that has ended.
    Renewing,
    /// Controllers, for operators whose identity they have checked.
    Controller,
}

/// One route.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// `GET`, `PUT`, …
    pub method: &'static str,
    /// With `{names}` in axum's form.
    pub path: &'static str,
    /// Who may call it.
    pub caller: Caller,
    /// One line for people.
    pub summary: &'static str,
    /// The schema of the request's body.
    pub request: Option<&'static str>,
    /// The schema of the answer; `[]` behind it for a list.
    pub response: Option<&'static str>,
}

macro_rules! routes {
    ($list:ident: $($name:ident = $method:literal $path:literal $caller:ident $request:expr => $response:expr, $summary:literal;)*) => {
        $(
            #[doc = $summary]
            pub const $name: Route = Route {
                method: $method,
                path: $path,
                caller: Caller::$caller,
                summary: $summary,
                request: $request,
                response: $response,
            };
        )*
        /// These routes, in the order of the document.
        pub const $list: &[Route] = &[$($name),*];
    };
}

mod changes;
mod tasks;

pub use self::changes::*;
pub use self::tasks::*;

/// All routes, in the order of the document.
pub fn all() -> impl Iterator<Item = &'static Route> {
    GENERAL.iter().chain(OF_TASKS).chain(OF_CHANGES)
}

routes! { GENERAL:
    LOCAL = "GET" "/v1/local" Local None => Some("LocalView"), "Status of this host";
    CLUSTER_INIT = "POST" "/v1/cluster/init" Local Some("InitRequest") => Some("MemberView"), "Make a new cluster of this host";
    CLUSTER_JOIN = "POST" "/v1/cluster/join" Local Some("JoinClusterRequest") => Some("MemberView"), "Make this host a member of a cluster";
    RECOVERY = "GET" "/v1/cluster/recovery" Local None => Some("RecoveryView"), "The state that a recovery on this host would go on with";
    RECOVER = "POST" "/v1/cluster/recover" Local None => Some("MemberView"), "Go on with this controller alone after the loss of the majority";
    RESTORE = "POST" "/v1/cluster/restore" Local Some("RestoreRequest") => Some("MemberView"), "Make this host the first one of a cluster from a backup";
    CLUSTER_LEAVE = "POST" "/v1/cluster/leave" Local Some("LeaveRequest") => None, "End the membership of this host";
    JOIN = "POST" "/v1/join" Anyone Some("JoinRequest") => Some("JoinResponse"), "Become a member, with a token";
    CERTIFICATE = "POST" "/v1/certificate" Renewing Some("CertificateRequest") => Some("CertificateResponse"), "Renew the node's own certificate";
    OPERATORS = "POST" "/v1/operators" Operator Some("CertificateRequest") => Some("CertificateResponse"), "A certificate for a person's context";
    CLUSTER = "GET" "/v1/cluster" Operator None => Some("ClusterView"), "The cluster, its controllers and the leader";
    CLUSTER_BACKUP = "GET" "/v1/cluster/backup" Operator None => Some("ClusterBackup"), "The whole state of the cluster, with its keys and secrets";
    CLUSTER_BACKUP_WITH_IMAGES = "GET" "/v1/cluster/backup/full" Operator None => None, "The state of the cluster, and after it the blobs of its images";
    RESTORE_IMAGES = "PUT" "/v1/cluster/backup/images" Operator None => Some("RestoredImagesView"), "Store the blobs of a backup of the cluster";
    CONFIRM_UPGRADE = "POST" "/v1/cluster/confirm-upgrade" Operator None => Some("ConfirmedView[]"), "Remove the records that hosts keep of an earlier release";
    TOKENS = "GET" "/v1/cluster/tokens" Operator None => Some("TokensView"), "The join tokens";
    ROTATE_TOKEN = "POST" "/v1/cluster/tokens/{role}/rotate" Operator None => Some("TokensView"), "Replace a join token";
    STACKS = "GET" "/v1/stacks" Operator None => Some("StackView[]"), "All stacks";
    STACK = "GET" "/v1/stacks/{stack}" Operator None => Some("StackDetail"), "One stack, with its spec";
    DEPLOY = "PUT" "/v1/stacks/{stack}" Operator Some("DeployRequest") => Some("DeployResponse"), "Deploy a stack";
    REMOVE_STACK = "DELETE" "/v1/stacks/{stack}" Operator None => Some("Written"), "Remove a stack";
    PREVIEW_MOUNT = "POST" "/v1/stacks/{stack}/mounts/preview" Operator Some("MountRequest") => Some("MountPreview"), "Compare the files of a relative mount with the cluster";
    PLAN = "POST" "/v1/stacks/{stack}/plan" Operator Some("DeployRequest") => Some("PlanView"), "Preview of a deploy";
    STACK_STATUS = "GET" "/v1/stacks/{stack}/status" Operator None => Some("StackStatus"), "How a stack stands, waiting for news if asked";
    SERVICES = "GET" "/v1/services" Operator None => Some("ServiceView[]"), "All services, or those of a stack";
    NODES = "GET" "/v1/nodes" Operator None => Some("NodeView[]"), "All nodes";
    NODE = "GET" "/v1/nodes/{node}" Operator None => Some("NodeView"), "One node, by name or id";
    UPDATE_NODE = "PATCH" "/v1/nodes/{node}" Operator Some("UpdateNodeRequest") => Some("NodeView"), "Drain, activate or label a node";
    SET_ROLE = "PUT" "/v1/nodes/{node}/role" Operator Some("SetRoleRequest") => Some("Written"), "Promote or demote a node";
    REMOVE_NODE = "DELETE" "/v1/nodes/{node}" Operator None => Some("RemovedNodeView"), "Remove a node from the cluster";
    NODE_IMAGES = "GET" "/v1/nodes/{node}/images" Operator None => Some("ImageView[]"), "The images of one host";
    NODE_IMAGE_LOAD = "POST" "/v1/nodes/{node}/images/load" Operator None => Some("ImageView[]"), "Load an archive on one host";
    NODE_IMAGE_IMPORT = "POST" "/v1/nodes/{node}/images/import" Operator None => Some("ImageView"), "Make an image of a root file system on one host";
    NODE_IMAGE_PULL = "POST" "/v1/nodes/{node}/images/pull" Operator Some("PullRequest") => Some("ImageView"), "Pull an image on one host";
    NODE_IMAGE_REMOVE = "DELETE" "/v1/nodes/{node}/images" Operator None => Some("ImageView[]"), "Remove an image from one host";
    NODE_IMAGE_PRUNE = "POST" "/v1/nodes/{node}/images/prune" Operator Some("PruneImagesRequest") => Some("PrunedView"), "Remove the unused images of one host";
    NODE_IMAGE_HISTORY = "GET" "/v1/nodes/{node}/images/history" Operator None => Some("HistoryView[]"), "The steps that made an image";
    NODE_IMAGE_CHECK = "POST" "/v1/nodes/{node}/images/check" Operator Some("CheckImagesRequest") => Some("CheckedView"), "Check and repair the images of one host";
    NODE_BUILD_CONTEXT = "POST" "/v1/nodes/{node}/build/context" Operator None => Some("BuildContextView"), "List the files of a build for one host";
    NODE_BUILD_FILES = "POST" "/v1/nodes/{node}/build/files" Operator None => Some("BuildFilesView"), "Send files of a build to one host";
    NODE_BUILD = "POST" "/v1/nodes/{node}/build" Operator Some("BuildImageRequest") => Some("BuildLine"), "Build an image on one host";
    NODE_BUILD_AGENT = "POST" "/v1/nodes/{node}/build/agent" Operator Some("AgentAnswer") => None, "Answer a build that asks an SSH agent of its client";
    NODE_BUILD_CACHE = "GET" "/v1/nodes/{node}/build/cache" Operator None => Some("BuildCacheView[]"), "The build cache of one host";
    NODE_BUILD_PRUNE = "POST" "/v1/nodes/{node}/build/prune" Operator Some("PruneBuildsRequest") => Some("PrunedView"), "Reduce the build cache of one host";
    IMAGES = "GET" "/v1/images" Operator None => Some("ClusterImageView[]"), "The images that the cluster keeps itself";
    KEPT_IMAGES = "POST" "/v1/images/kept" Operator Some("KeptImagesRequest") => Some("KeptImageView[]"), "What the cluster keeps by some names, and the builds that made it";
    REMOVE_IMAGE = "DELETE" "/v1/images" Operator None => Some("Written"), "Remove an image from the cluster";
    PRUNE_IMAGES = "POST" "/v1/images/prune" Operator Some("PruneImagesRequest") => Some("Written"), "Remove images of the cluster that no service needs";
    IMAGE_TOKENS = "GET" "/v1/image-tokens" Operator None => Some("ImageTokenView[]"), "Logins of the cluster's registry";
    CREATE_IMAGE_TOKEN = "POST" "/v1/image-tokens/{name}" Operator Some("CreateImageTokenRequest") => Some("Written"), "Make a login of the cluster's registry";
    REMOVE_IMAGE_TOKEN = "DELETE" "/v1/image-tokens/{name}" Operator None => Some("Written"), "Remove a login of the cluster's registry";
    TRUST = "GET" "/v1/trust" Operator None => Some("TrustView[]"), "Rules for signed images";
    SET_TRUST = "PUT" "/v1/trust/{name}" Operator Some("SetTrustRequest") => Some("Written"), "Make a rule for signed images";
    REMOVE_TRUST = "DELETE" "/v1/trust/{name}" Operator None => Some("Written"), "Remove a rule for signed images";
    REGISTRIES = "GET" "/v1/registries" Operator None => Some("RegistryView[]"), "Registries that the cluster has credentials for";
    SET_REGISTRY = "PUT" "/v1/registries/{registry}" Operator Some("SetRegistryRequest") => Some("Written"), "Set a registry's credential";
    REMOVE_REGISTRY = "DELETE" "/v1/registries/{registry}" Operator None => Some("Written"), "Forget a registry's credential";
    NETWORKS = "GET" "/v1/networks" Operator None => Some("NetworkView[]"), "Overlay networks";
    NETWORK = "GET" "/v1/networks/{network}" Operator None => Some("NetworkView"), "One network and its members";
    PUT_NETWORK = "PUT" "/v1/networks/{network}" Operator Some("PutNetworkRequest") => Some("Written"), "Make a network by hand, or change one";
    REMOVE_NETWORK = "DELETE" "/v1/networks/{network}" Operator None => Some("Written"), "Remove a network that was made by hand";
    VOLUMES = "GET" "/v1/volumes" Operator None => Some("VolumeView[]"), "The volumes of stacks, and the hosts that have their data";
    FORGET_VOLUME = "DELETE" "/v1/volumes/{volume}" Operator None => Some("Written"), "Give up the data of a volume: its tasks may start elsewhere";
    VOLUME = "GET" "/v1/volumes/{volume}" Operator None => Some("VolumeDetail"), "One volume, with its hosts, size and users";
    REMOVE_VOLUME = "DELETE" "/v1/volumes/{volume}/data" Operator None => Some("RemovedVolumeView[]"), "Remove the data of a volume from its hosts";
    BACKUP_VOLUME = "GET" "/v1/volumes/{volume}/data" Operator None => None, "The data of a volume, as a tar archive";
    RESTORE_VOLUME = "PUT" "/v1/volumes/{volume}/data" Operator None => Some("RestoredVolumeView"), "Replace the data of a volume by a tar archive";
    MOVE_VOLUME = "POST" "/v1/volumes/{volume}/move" Operator Some("MoveVolumeRequest") => Some("Written"), "Move a volume to another host";
    PROMOTE_VOLUME = "POST" "/v1/volumes/{volume}/promote" Operator Some("PromoteRequest") => Some("PromotedView"), "Continue with the standby copy of a volume whose host is lost";
    UNUSED_VOLUMES = "GET" "/v1/unused-volumes" Operator None => Some("UnusedVolumeView[]"), "The volumes on the hosts that no service and no container has";
    VOLUME_BACKUPS = "GET" "/v1/volumes/{volume}/backups" Operator None => Some("StoredBackupView[]"), "The backups of a volume in its directory or bucket";
    RUN_BACKUP = "POST" "/v1/volumes/{volume}/backups" Operator None => Some("LastBackupView"), "Back up a volume now";
    VOLUME_BACKUP = "GET" "/v1/volumes/{volume}/backups/{backup}" Operator None => None, "One backup of a volume, as it is stored";
    VERIFY_BACKUP = "POST" "/v1/backups/verify" Operator None => Some("VerifiedBackupView"), "Read the archive of a volume to its end, and compare its digest";
    DOCTOR = "POST" "/v1/doctor" Operator None => Some("ExaminationView"), "Examine every host and the ways between them";
    SECRETS = "GET" "/v1/secrets" Operator None => Some("FileView[]"), "All secrets, without their content";
    SECRET = "GET" "/v1/secrets/{name}" Operator None => Some("FileView"), "One secret, without its content";
    CREATE_SECRET = "POST" "/v1/secrets/{name}" Operator Some("CreateFileRequest") => Some("Written"), "Make a secret by hand";
    LABEL_SECRET = "PATCH" "/v1/secrets/{name}" Operator Some("LabelFileRequest") => Some("Written"), "Set the labels of a secret that was made by hand";
    REMOVE_SECRET = "DELETE" "/v1/secrets/{name}" Operator None => Some("Written"), "Remove a secret that was made by hand";
    CONFIGS = "GET" "/v1/configs" Operator None => Some("FileView[]"), "All configs";
    CONFIG = "GET" "/v1/configs/{name}" Operator None => Some("FileView"), "One config";
    CREATE_CONFIG = "POST" "/v1/configs/{name}" Operator Some("CreateFileRequest") => Some("Written"), "Make a config by hand";
    LABEL_CONFIG = "PATCH" "/v1/configs/{name}" Operator Some("LabelFileRequest") => Some("Written"), "Set the labels of a config that was made by hand";
    REMOVE_CONFIG = "DELETE" "/v1/configs/{name}" Operator None => Some("Written"), "Remove a config that was made by hand";
    NODE_REGISTER = "POST" "/v1/node/register" Node None => None, "Registration of a node";
    NODE_ROLE = "POST" "/v1/node/role" Node None => None, "A node gets the certificate for its new role";
    NODE_LEAVE = "POST" "/v1/node/leave" Node None => None, "A node ends its membership";
    NODE_HEARTBEAT = "POST" "/v1/node/heartbeat" Node None => None, "A node is alive";
    NODE_ASSIGNMENT = "GET" "/v1/node/assignment" Node None => None, "The assignment of a node, when it changes";
    NODE_NETWORKS = "POST" "/v1/node/networks" Node None => None, "The documents of a node's networks, when they change";
    NODE_GUESTS = "POST" "/v1/node/guests" Node None => None, "Which of a node's containers outside of stacks are on networks";
    NODE_ALL_NETWORKS = "GET" "/v1/node/all-networks" Node None => None, "All overlay networks, for the Docker API of a node";
    NODE_IMAGE_SOURCES = "POST" "/v1/node/image-sources" Node None => None, "Where a node gets an image, and who may have it";
    NODE_COPIES = "POST" "/v1/node/copies" Node None => None, "The images of the cluster that a node keeps";
    NODE_REGISTRY = "POST" "/v1/node/registry" Node None => None, "Names and tags, for the registry that a node offers";
    NODE_REPORT = "POST" "/v1/node/report" Node None => None, "Report of a node";
    NODE_RECONCILE = "POST" "/v1/node/reconcile" Node None => None, "The tasks, networks and volumes of a node after a restore of the cluster";
    HOST_IMAGES = "GET" "/v1/host/images" Controller None => Some("ImageView[]"), "The images of this host";
    HOST_IMAGE = "GET" "/v1/host/image" Controller None => Some("ImageView"), "One image of this host, by name";
    HOST_IMAGE_LOAD = "POST" "/v1/host/images/load" Controller None => Some("ImageView[]"), "Load an archive on this host";
    HOST_IMAGE_IMPORT = "POST" "/v1/host/images/import" Controller None => Some("ImageView"), "Make an image of a root file system on this host";
    HOST_IMAGE_PULL = "POST" "/v1/host/images/pull" Controller Some("PullRequest") => Some("ImageView"), "Pull an image on this host";
    HOST_IMAGE_REMOVE = "DELETE" "/v1/host/images" Controller None => Some("ImageView[]"), "Remove an image from this host";
    HOST_IMAGE_PRUNE = "POST" "/v1/host/images/prune" Controller Some("PruneImagesRequest") => Some("PrunedView"), "Remove the unused images of this host";
    HOST_IMAGE_HISTORY = "GET" "/v1/host/images/history" Controller None => Some("HistoryView[]"), "The steps that made an image";
    HOST_IMAGE_CHECK = "POST" "/v1/host/images/check" Controller Some("CheckImagesRequest") => Some("CheckedView"), "Check and repair the images of this host";
    HOST_BUILD_CONTEXT = "POST" "/v1/host/build/context" Controller None => Some("BuildContextView"), "List the files of a build for this host";
    HOST_BUILD_FILES = "POST" "/v1/host/build/files" Controller None => Some("BuildFilesView"), "Send files of a build to this host";
    HOST_BUILD = "POST" "/v1/host/build" Controller Some("BuildImageRequest") => Some("BuildLine"), "Build an image on this host";
    HOST_BUILD_AGENT = "POST" "/v1/host/build/agent" Controller Some("AgentAnswer") => None, "Answer a build on this host that asks an SSH agent of its client";
    HOST_BUILD_CACHE = "GET" "/v1/host/build/cache" Controller None => Some("BuildCacheView[]"), "The build cache of this host";
    HOST_BUILD_PRUNE = "POST" "/v1/host/build/prune" Controller Some("PruneBuildsRequest") => Some("PrunedView"), "Reduce the build cache of this host";
    HOST_LEAVE = "POST" "/v1/host/leave" Controller None => None, "End the membership of this host, which was removed";
    HOST_CONFIRM_UPGRADE = "POST" "/v1/host/confirm-upgrade" Controller None => None, "Remove the records that this host keeps of an earlier release";
    HOST_VOLUMES = "GET" "/v1/host/volumes" Controller None => Some("HostVolumeView[]"), "The volumes of this host";
    HOST_VOLUME_REMOVE = "DELETE" "/v1/host/volumes/{volume}" Controller None => Some("HostVolumeView"), "Remove a volume from this host";
    HOST_VOLUME_BACKUP = "GET" "/v1/host/volumes/{volume}/data" Controller None => None, "The data of a volume of this host, as a tar archive";
    HOST_VOLUME_RESTORE = "PUT" "/v1/host/volumes/{volume}/data" Controller None => None, "Replace the data of a volume of this host by a tar archive";
    HOST_VOLUME_SAVE = "POST" "/v1/host/volumes/{volume}/save" Controller Some("SaveVolumeRequest") => None, "Write a backup of a volume of this host to its place";
    HOST_BACKUPS = "POST" "/v1/host/volumes/{volume}/backups" Controller Some("BackupTargetRequest") => Some("StoredBackupView[]"), "The backups of a volume in a directory or bucket";
    HOST_BACKUP = "POST" "/v1/host/backups/{backup}" Controller Some("BackupTargetRequest") => None, "One backup of a directory or bucket";
    HOST_BACKUP_CHECK = "POST" "/v1/host/backup-check" Controller Some("BackupTargetRequest") => None, "Whether this host could write backups to a directory or bucket";
    HOST_BACKUP_VERIFY = "POST" "/v1/host/backup-verify" Controller None => Some("VerifiedBackupView"), "Read the archive of a volume to its end, and compare its digest";
    HOST_VOLUME_PREVIEW = "POST" "/v1/host/volumes/{volume}/preview" Controller Some("HostMountRequest") => Some("HostMountPreview"), "Compare the files of a relative mount with its volume on this host";
    HOST_VOLUME_DISCARD = "POST" "/v1/host/volumes/{volume}/discard" Controller None => None, "Remove an unused volume if it has only unchanged shipped files";
    HOST_VOLUME_OFFER = "POST" "/v1/host/volumes/{volume}/offer" Controller Some("OfferVolumeRequest") => None, "Permit another host to get the data of a volume";
    HOST_VOLUME_FETCH = "POST" "/v1/host/volumes/{volume}/fetch" Controller Some("FetchVolumeRequest") => None, "Get the data of a volume from another host";
    HOST_VOLUME_TRANSFER = "GET" "/v1/host/volumes/{volume}/transfer" Member None => None, "The data of a volume, for the host that it was offered to";
    HOST_VOLUME_SET_ASIDE = "POST" "/v1/host/volumes/{volume}/set-aside" Controller Some("SetAsideRequest") => None, "Rename a volume that a promotion has superseded";
    HOST_STANDBY_OFFER = "POST" "/v1/host/standbys/{copy}/offer" Controller Some("OfferRoundRequest") => Some("RoundOffer"), "Permit another host to get the changes of volumes";
    HOST_STANDBY_RECEIVE = "POST" "/v1/host/standbys/{copy}/receive" Controller Some("ReceiveRoundRequest") => None, "Update a copy with the changes of another host";
    HOST_STANDBY_CHANGES = "POST" "/v1/host/standbys/{copy}/changes" Member None => None, "The changes of volumes, for the host that they were offered to";
    HOST_STANDBY_PROMOTE = "POST" "/v1/host/standbys/{copy}/promote" Controller Some("HostPromoteRequest") => None, "Make a standby copy volumes of this host";
    HOST_STANDBY_RELEASE = "POST" "/v1/host/standbys/{copy}/release" Controller Some("ReleaseStandbyRequest") => None, "Remove a standby copy, or keep it as volumes with other names";
    HOST_BLOB = "GET" "/v1/host/blobs/{digest}" Member None => None, "A part of an image, for a host that runs it too";
    HOST_NETWORKS = "GET" "/v1/host/networks" Controller None => Some("HostNetworksView"), "Applied generations of the overlay networks";
    HOST_EXAMINE = "POST" "/v1/host/examine" Controller Some("ExamineRequest") => Some("HostExamination"), "Examine this host and the ways to others";
    OPENAPI = "GET" "/v1/openapi.json" Anyone None => None, "This document";
    METRICS = "GET" "/metrics" Operator None => None, "Prometheus metrics";
}

/// The path with its `{names}` replaced in order, each percent-encoded.
#[must_use]
pub fn fill(path: &str, values: &[&str]) -> String {
    let mut filled = String::with_capacity(path.len() + 32);
    let mut values = values.iter();
    let mut rest = path;
    while let Some((before, after)) = rest.split_once('{') {
        filled.push_str(before);
        let Some((name, tail)) = after.split_once('}') else { break };
        match values.next() {
            Some(value) => filled.push_str(&encode(value)),
            None => filled.push_str(name),
        }
        rest = tail;
    }
    filled.push_str(rest);
    filled
}

/// Percent-encodes everything but RFC 3986's unreserved characters.
#[must_use]
pub fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~') {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// The text that [`encode`] was given. What is no such text stays as it is.
#[must_use]
pub fn decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let escaped = after.get(..2).filter(|_| first == b'%').and_then(|digits| std::str::from_utf8(digits).ok());
        match escaped.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_leave_its_segment() {
        assert_eq!(encode("a/b:1 é"), "a%2Fb%3A1%20%C3%A9");
        assert_eq!(decode("a%2Fb%3A1%20%C3%A9"), "a/b:1 é");
        assert_eq!(decode("100%, %zz"), "100%, %zz");
        assert_eq!(fill(SET_REGISTRY.path, &["a/../b:1"]), "/v1/registries/a%2F..%2Fb%3A1");
        assert_eq!(fill(NODE_IMAGE_LOAD.path, &["n1"]), "/v1/nodes/n1/images/load");
    }
}
