//! Pure. Reasons for rejected entries.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stack_model::release::StackLock;
use stack_model::spec::ServiceMode;
use stack_model::{FileKind, NodeId, Origin, ServiceKey, ServiceName, StackName};

/// Why an entry was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rejected {
    /// The object was changed concurrently.
    #[error("update out of sequence: {what} was changed since it was read")]
    OutOfSequence {
        /// A human-readable name of the object.
        what: String,
    },
    /// A cluster must keep at least one controller.
    #[error("`{name}` is the last controller: promote another node first")]
    LastController { name: String },
    #[error("the cluster is already initialized")]
    AlreadyInitialized,
    /// The first entry must initialize the cluster.
    #[error("the cluster is not initialized")]
    NotInitialized,
    /// The stack was changed concurrently.
    #[error(
        "stack `{stack}` is at revision {present}, but {expected} was expected: check its current state, then \
         deploy again"
    )]
    Conflict {
        stack: StackName,
        expected: u64,
        /// The current revision; 0 if the stack does not exist.
        present: u64,
    },
    /// The stack belongs to another project whose folder has the same name.
    #[error(
        "stack `{stack}` was deployed from {present}, but this deploy comes from {origin}: it would remove or \
         replace {}",
        services_text(services)
    )]
    OtherProject {
        stack: StackName,
        /// Where the existing stack was deployed from.
        present: Box<Origin>,
        /// Where this deploy comes from.
        origin: Box<Origin>,
        /// Services that this deploy lacks, or has with a different image.
        services: Vec<ServiceName>,
    },
    #[error("service `{service}`: {replicas} replicas exceed the limit of {} per service", ServiceMode::MAX_REPLICAS)]
    TooManyReplicas { service: ServiceKey, replicas: u32 },
    /// A string or number exceeds a limit.
    #[error("{what} {limit}")]
    OutOfBounds {
        /// The subject of the message, such as `a label key`.
        what: String,
        /// The violated rule, such as `must be at most 253 bytes`.
        limit: String,
    },
    /// An image is not pinned to a digest.
    #[error("service `{service}`: image `{image}` has no digest")]
    NoDigest {
        service: ServiceKey,
        /// As in the stack file.
        image: String,
    },
    /// Two services publish the same port on the same hosts.
    #[error("service `{service}`: port {port} is already published by `{other}`")]
    PortTaken {
        service: ServiceKey,
        /// Such as `8080/tcp`.
        port: String,
        /// The service that already publishes it.
        other: ServiceKey,
    },
    /// All ports of the range are allocated.
    #[error("service `{service}`: no free port from {first} to {last} for {target}")]
    NoFreePort {
        service: ServiceKey,
        /// The container port.
        target: u16,
        /// The first port of the range.
        first: u16,
        /// The last port of the range.
        last: u16,
    },
    #[error("the cluster has no image `{image}`")]
    UnknownImage { image: String },
    /// A service still needs the image.
    #[error("image `{image}` is in use by `{service}`")]
    ImageInUse { image: String, service: ServiceKey },
    /// No task has ever run with this volume.
    #[error("there is no volume `{volume}`")]
    UnknownClusterVolume { volume: String },
    /// A task still uses the volume.
    #[error("volume `{volume}` is in use by `{service}`: stop it first (stack stop {service})")]
    VolumeInUse { volume: String, service: ServiceKey },
    #[error("volume `{volume}` cannot be moved: {reason}")]
    VolumeStays { volume: String, reason: String },
    /// A standby copy cannot be promoted.
    #[error("volume `{volume}` cannot be promoted: {reason}")]
    NoPromotion { volume: String, reason: String },
    #[error("service `{service}`: volume `{volume}` is not declared by the stack")]
    UnknownVolume {
        service: ServiceKey,
        /// The volume's key in the stack.
        volume: String,
    },
    #[error("service `{service}`: network `{network}` is not declared by the stack")]
    UnknownNetwork {
        service: ServiceKey,
        /// The network's key in the stack.
        network: String,
    },
    /// An external network does not exist.
    #[error(
        "there is no network `{network}`, but the stack declares it as external: create it with `stack network create`"
    )]
    NoExternalNetwork { network: String },
    /// A network with that name has another owner.
    #[error("network `{network}` belongs to {owner}: set a different `name`, or share it with `external: true`")]
    NetworkTaken { network: String, owner: String },
    /// A network cannot be changed or removed while tasks are attached.
    #[error(
        "network `{network}` is in use by tasks ({tasks}): remove them before you change its subnets or encryption, or remove it"
    )]
    NetworkInUse { network: String, tasks: usize },
    /// Standalone containers are attached to the network.
    #[error("network `{network}` has active endpoints: {standalone} standalone containers; remove them first")]
    #[serde(rename = "network_has_guests")]
    NetworkHasStandalone {
        network: String,
        #[serde(rename = "guests")]
        standalone: usize,
    },
    /// The requested subnet overlaps another one.
    #[error("network `{network}`: subnet {subnet} overlaps {whose}: choose another")]
    SubnetTaken {
        network: String,
        subnet: IpNet,
        /// A description of the conflicting subnet's owner.
        whose: String,
    },
    /// The subnet's address family is disabled on the network.
    #[error("network `{network}`: subnet {subnet} is IPv4, but the network has IPv4 disabled: remove one of the two")]
    SubnetOfNoFamily { network: String, subnet: IpNet },
    #[error("network `{network}`: subnet {subnet} is too small for a host and a task: choose a larger one")]
    SubnetTooSmall { network: String, subnet: IpNet },
    /// The cluster's address pool is exhausted.
    #[error("network `{network}`: the cluster's address pool has no free subnet: set one under `ipam`")]
    NoFreeSubnet { network: String },
    /// A service's static address cannot be used.
    #[error("service `{service}`: address {address} cannot be used: {reason}")]
    AddressRefused { service: ServiceKey, address: IpAddr, reason: String },
    #[error("there is no network `{network}`")]
    UnknownClusterNetwork { network: String },
    /// The content of a secret or config was neither sent nor already stored.
    #[error("the content of {kind} `{name}` is missing: deploy the stack file again")]
    NoContent { kind: FileKind, name: String },
    /// An external secret or config does not exist.
    #[error("there is no {kind} `{name}`, but the stack declares it as external: create it with `stack {} create`", kind.command())]
    NoExternalFile { kind: FileKind, name: String },
    #[error("service `{service}`: {kind} `{name}` is not declared by the stack")]
    UnknownFile {
        service: ServiceKey,
        kind: FileKind,
        /// The file's key in the stack.
        name: String,
    },
    #[error("{kind} `{name}` already exists: change it with `stack {} update`, or use another name", kind.command())]
    FileExists { kind: FileKind, name: String },
    #[error("there is no {kind} `{name}` outside of stacks")]
    UnknownStoredFile { kind: FileKind, name: String },
    #[error("{kind} `{name}` is in use by stack `{stack}`")]
    FileInUse {
        kind: FileKind,
        name: String,
        /// The first stack that uses it.
        stack: StackName,
    },
    #[error("stack `{stack}` is {lock}")]
    Locked { stack: StackName, lock: Box<StackLock> },
    /// A command does not apply to the current state of a rollout or a job.
    #[error("cannot {action}: {reason}")]
    NotPossible { action: String, reason: String },
    #[error("no route has the host name `{host}`")]
    UnknownRoute { host: String },
    #[error("there is no user or token `{name}`")]
    UnknownUser { name: String },
    #[error("there is no receiver `{name}`")]
    UnknownReceiver { name: String },
    #[error("there is no silence {id}")]
    UnknownSilence { id: u64 },
    #[error("there is no stack `{stack}`")]
    UnknownStack { stack: StackName },
    #[error("there is no service `{service}`")]
    UnknownService { service: ServiceKey },
    /// The change would replace running tasks with those of an older definition, or with none.
    #[error(
        "service `{service}` is newer than the restored backup, which lacks its definition: `stack deploy` the current files first, or remove it"
    )]
    NewerThanBackup { service: ServiceKey },
    /// A global service has one task per node.
    #[error("service `{service}` is global: it has one task on every node and cannot be scaled")]
    NotReplicated { service: ServiceKey },
    #[error("there is no node {node}")]
    UnknownNode { node: NodeId },
    /// A node id cannot rejoin with a different role.
    #[error("node {node} is already a member with a different role")]
    RoleMismatch { node: NodeId },
    /// A node that is up still has tasks.
    #[error("node `{name}` is up and has {tasks} tasks: drain it first, or use --force")]
    NodeInUse { name: String, tasks: usize },
}

/// Formats the first few service names, and a count of the rest.
fn services_text(services: &[ServiceName]) -> String {
    const SHOWN: usize = 5;
    let names: Vec<String> = services.iter().take(SHOWN).map(|name| format!("`{name}`")).collect();
    let word = if services.len() == 1 { "service" } else { "services" };
    let others = services.len().saturating_sub(SHOWN);
    let more = if others == 0 { String::new() } else { format!(" and {others} more") };
    format!("its {word} {}{more}", names.join(", "))
}

impl Rejected {
    /// A suggested fix, if the message does not include one.
    #[must_use]
    pub const fn hint(&self) -> Option<&'static str> {
        match self {
            Self::OtherProject { .. } => Some(
                "choose a different stack name with `--name` or `name:` in the file, or replace the existing stack \
                 with `--prune`",
            ),
            Self::Locked { .. } => Some("`stack unlock STACK` removes the lock"),
            _ => None,
        }
    }
}

impl Rejected {
    /// A sidecar stops only with its partner, so the error names that.
    #[must_use]
    pub fn volume_in_use(volume: &str, task: &stack_model::Task) -> Self {
        let partner = task.spec.container.sidecar.as_ref().map(|sidecar| &sidecar.partner);
        let service = crate::partners::sibling(&task.service, partner.unwrap_or(&task.service.service));
        Self::VolumeInUse { volume: volume.to_owned(), service }
    }
}
