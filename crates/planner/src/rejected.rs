//! Pure. Reasons for refused entries.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stack_model::spec::ServiceMode;
use stack_model::{FileKind, NodeId, Origin, ServiceKey, ServiceName, StackName};

/// Why an entry was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rejected {
    /// Another change came first.
    #[error("update out of sequence: {what} was changed since it was read")]
    OutOfSequence {
        /// The object, for people.
        what: String,
    },
    /// A cluster needs a controller.
    #[error("`{name}` is the last controller: promote another node first")]
    LastController {
        /// Name of the node.
        name: String,
    },
    /// The cluster was already made.
    #[error("the cluster is already initialized")]
    AlreadyInitialized,
    /// The first entry must make the cluster.
    #[error("the cluster is not initialized")]
    NotInitialized,
    /// Somebody else changed the stack meanwhile.
    #[error(
        "stack `{stack}` is at revision {present}, not at {expected} as expected: check its current state, then deploy again"
    )]
    Conflict {
        /// Name of the stack.
        stack: StackName,
        /// What the caller believed.
        expected: u64,
        /// What is there; 0 is nothing.
        present: u64,
    },
    /// The stack belongs to another project whose folder has the same name.
    #[error(
        "stack `{stack}` was deployed from {present}, and this deploy comes from {origin}: it would end {}",
        services_text(services)
    )]
    OtherProject {
        /// The name of both.
        stack: StackName,
        /// The place that the stack was deployed from.
        present: Box<Origin>,
        /// The place of this deploy.
        origin: Box<Origin>,
        /// Services that this deploy lacks, or has with another image.
        services: Vec<ServiceName>,
    },
    /// More tasks than controllers can keep.
    #[error(
        "service `{service}`: {replicas} replicas are more than the {} that a service can have",
        ServiceMode::MOST_REPLICAS
    )]
    TooManyReplicas {
        /// The service.
        service: ServiceKey,
        /// As asked for.
        replicas: u32,
    },
    /// A text or a number that the controllers do not keep.
    #[error("{what} {limit}")]
    OutOfBounds {
        /// Of what: `the key of a label`.
        what: String,
        /// The rule: `has at most 253 bytes`.
        limit: String,
    },
    /// A task could not be pinned to what it shall run.
    #[error("service `{service}`: image `{image}` has no digest")]
    NoDigest {
        /// The service.
        service: ServiceKey,
        /// As in the stack file.
        image: String,
    },
    /// Two services want the same port on the same hosts.
    #[error("service `{service}`: port {port} is already published by `{other}`")]
    PortTaken {
        /// The service.
        service: ServiceKey,
        /// Such as `8080/tcp`.
        port: String,
        /// Who has it.
        other: ServiceKey,
    },
    /// All ports of the range are given out.
    #[error("service `{service}`: no free port from {first} to {last} for {target}")]
    NoFreePort {
        /// The service.
        service: ServiceKey,
        /// The port in the container.
        target: u16,
        /// The first port of the range.
        first: u16,
        /// The last one.
        last: u16,
    },
    /// The cluster keeps no such image.
    #[error("the cluster has no image `{image}`")]
    UnknownImage {
        /// Its full name.
        image: String,
    },
    /// An image is removed while a service needs it.
    #[error("image `{image}` is in use by `{service}`")]
    ImageInUse {
        /// Its full name.
        image: String,
        /// The service.
        service: ServiceKey,
    },
    /// No task ever ran with such a volume.
    #[error("there is no volume `{volume}`")]
    UnknownClusterVolume {
        /// Its full name.
        volume: String,
    },
    /// A volume is given up while a task uses it.
    #[error("volume `{volume}` is in use by `{service}`: stop that first (stack scale {service}=0)")]
    VolumeInUse {
        /// Its full name.
        volume: String,
        /// Whose task.
        service: ServiceKey,
    },
    /// A volume cannot be moved.
    #[error("volume `{volume}` cannot be moved: {reason}")]
    VolumeStays {
        /// Its full name.
        volume: String,
        /// The reason, for people.
        reason: String,
    },
    /// A standby copy cannot take the place of its volume.
    #[error("volume `{volume}` cannot be promoted: {reason}")]
    NoPromotion {
        /// Its full name.
        volume: String,
        /// The reason, for people.
        reason: String,
    },
    /// A mount names a volume that the stack does not declare.
    #[error("service `{service}`: volume `{volume}` is not declared by the stack")]
    UnknownVolume {
        /// The service.
        service: ServiceKey,
        /// The key.
        volume: String,
    },
    /// A service names a network that the stack does not declare.
    #[error("service `{service}`: network `{network}` is not declared by the stack")]
    UnknownNetwork {
        /// The service.
        service: ServiceKey,
        /// The key.
        network: String,
    },
    /// A network that the stack does not make itself is not there.
    #[error(
        "there is no network `{network}`, but the stack declares it as external: create it with `stack network create`"
    )]
    NoExternalNetwork {
        /// Its full name.
        network: String,
    },
    /// A network of that name is somebody else's.
    #[error("network `{network}` belongs to {owner}: give this one another `name`, or share it with `external: true`")]
    NetworkTaken {
        /// Its full name.
        network: String,
        /// Whose it is.
        owner: String,
    },
    /// It cannot be changed, or removed, while somebody is on it.
    #[error("network `{network}` is in use by tasks ({tasks}): remove them before you change its subnets or remove it")]
    NetworkInUse {
        /// Its full name.
        network: String,
        /// Number of tasks.
        tasks: usize,
    },
    /// Containers that belong to no stack are on it.
    #[error("network `{network}` has active endpoints: {guests} containers that belong to no stack; remove them first")]
    NetworkHasGuests {
        /// Its full name.
        network: String,
        /// Number of guests.
        guests: usize,
    },
    /// The subnet that the user gave meets another one.
    #[error("network `{network}`: subnet {subnet} overlaps {whose}: choose another")]
    SubnetTaken {
        /// The network's full name.
        network: String,
        /// The subnet.
        subnet: IpNet,
        /// What it meets.
        whose: String,
    },
    /// A subnet of the family that the network is without.
    #[error("network `{network}`: subnet {subnet} is IPv4, and the network has IPv4 disabled: remove one of the two")]
    SubnetOfNoFamily {
        /// The network's full name.
        network: String,
        /// The subnet.
        subnet: IpNet,
    },
    /// Nobody could be on it.
    #[error("network `{network}`: subnet {subnet} has no address for a host and a task: choose a larger one")]
    SubnetTooSmall {
        /// The network's full name.
        network: String,
        /// The subnet.
        subnet: IpNet,
    },
    /// The cluster's pool is used up.
    #[error("network `{network}`: no free subnet is left in the cluster's pool: give it one under `ipam`")]
    NoFreeSubnet {
        /// The network's full name.
        network: String,
    },
    /// A service cannot have the address that the user gave it.
    #[error("service `{service}`: address {address} cannot be used: {reason}")]
    AddressRefused {
        /// The service.
        service: ServiceKey,
        /// Its address.
        address: IpAddr,
        /// The reason, for people.
        reason: String,
    },
    /// There is none of that name.
    #[error("there is no network `{network}`")]
    UnknownClusterNetwork {
        /// The network.
        network: String,
    },
    /// What a file of the stack holds was not sent, and is not here.
    #[error("the content of {kind} `{name}` is missing: deploy the stack file again")]
    NoContent {
        /// Its kind.
        kind: FileKind,
        /// Its full name.
        name: String,
    },
    /// A file that the stack does not make itself is not there.
    #[error("there is no {kind} `{name}`, but the stack declares it as external: create it with `stack {} create`", kind.command())]
    NoExternalFile {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
    },
    /// A service names a file that the stack does not declare.
    #[error("service `{service}`: {kind} `{name}` is not declared by the stack")]
    UnknownFile {
        /// The service.
        service: ServiceKey,
        /// Its kind.
        kind: FileKind,
        /// The key.
        name: String,
    },
    /// There is one of that name.
    #[error("{kind} `{name}` exists and cannot be changed: use another name")]
    FileExists {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
    },
    /// There is none of that name.
    #[error("there is no {kind} `{name}` outside of stacks")]
    UnknownStoredFile {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
    },
    /// A stack uses it.
    #[error("{kind} `{name}` is in use by stack `{stack}`")]
    FileInUse {
        /// Its kind.
        kind: FileKind,
        /// Its name.
        name: String,
        /// Which stack, or the first of several.
        stack: StackName,
    },
    /// There is none of that name.
    #[error("there is no stack `{stack}`")]
    UnknownStack {
        /// Name of the stack.
        stack: StackName,
    },
    /// There is none of that name.
    #[error("there is no service `{service}`")]
    UnknownService {
        /// The service.
        service: ServiceKey,
    },
    /// The change would replace running tasks with those of an older definition, or with none.
    #[error(
        "service `{service}` is newer than the restored backup, which lacks its definition: `stack deploy` the current files first, or remove it"
    )]
    NewerThanBackup {
        /// The service.
        service: ServiceKey,
    },
    /// A global service has one task per node.
    #[error("service `{service}` is global: it has one task on every node and cannot be scaled")]
    NotReplicated {
        /// The service.
        service: ServiceKey,
    },
    /// There is none with that id.
    #[error("there is no node {node}")]
    UnknownNode {
        /// Id of the node.
        node: NodeId,
    },
    /// A node that was removed, or a stranger with the same id, may not come back in another role.
    #[error("node {node} is a member with another role")]
    RoleMismatch {
        /// Id of the node.
        node: NodeId,
    },
    /// A node that is up still has tasks.
    #[error("node `{name}` is up and has {tasks} tasks: drain it first, or use --force")]
    NodeInUse {
        /// Its name.
        name: String,
        /// Number of tasks.
        tasks: usize,
    },
}

/// The first names of a list, and the number of the others.
fn services_text(services: &[ServiceName]) -> String {
    const SHOWN: usize = 5;
    let names: Vec<String> = services.iter().take(SHOWN).map(|name| format!("`{name}`")).collect();
    let word = if services.len() == 1 { "service" } else { "services" };
    let others = services.len().saturating_sub(SHOWN);
    let more = if others == 0 { String::new() } else { format!(" and {others} more") };
    format!("its {word} {}{more}", names.join(", "))
}

impl Rejected {
    /// The way out, where the reason does not name it.
    #[must_use]
    pub const fn hint(&self) -> Option<&'static str> {
        match self {
            Self::OtherProject { .. } => Some(
                "give this one a name of its own, with `--name` or `name:` in the file; or replace the stack with `--prune`",
            ),
            _ => None,
        }
    }
}
