//! Network errors, one type per operation.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::forwarding::SettingError;
use super::kernel::KernelError;
use super::ports::PortError;
use super::records::RecordError;
use super::request::NetworkConfigError;
use super::reservation::ReservationError;

/// An error opening a host's networks.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Config(#[from] NetworkConfigError),
    #[error("could not open the networks")]
    Records(#[from] RecordError),
}

/// An error creating or removing a network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("invalid network name `{name}`: expected a single line of 1 to 255 bytes")]
    Name { name: String },
    /// Every subnet in the pools is in use or already routed.
    #[error("no free /{subnet_length} subnet in {pools} for the network `{name}`; add a pool to the configuration")]
    NoSubnet { name: String, subnet_length: u8, pools: String },
    /// Every IPv6 subnet that was tried is in use or already routed.
    #[error("no free IPv6 subnet found for the network `{name}`: specify one with `--subnet`")]
    NoSubnet6 { name: String },
    #[error("network with name {name} already exists")]
    Exists { name: String },
    #[error("network {name} not found")]
    Missing { name: String },
    #[error("the bridge {bridge} requested for network `{name}` belongs to another network")]
    BridgeTaken { name: String, bridge: String },
    /// Other networks were created from this configuration network.
    #[error("configuration network {name} is in use: remove the networks that were created from it first")]
    TemplateInUse { name: String },
    #[error("network {name}: the requested parent interface {parent} was not found on this host: {hint}")]
    NoParent { name: String, parent: String, hint: String },
    /// Another network uses the parent interface.
    #[error("{problem}")]
    ParentTaken { problem: String },
    #[error("network {name}: this host's kernel does not support {kind} interfaces (missing module or build option)")]
    NoSuchLinks { name: String, kind: &'static str },
    #[error(
        "invalid pool request: Pool overlaps with other one on this address space: {subnet} for the network \
         `{name}` overlaps {other}, which is used by another network or a host route"
    )]
    Overlap { name: String, subnet: IpNet, other: IpNet },
    #[error("invalid network config: {problem}")]
    Settings {
        /// Describes the problem, including the invalid value.
        problem: String,
    },
    #[error("the network `{name}` has {count} containers; remove them first")]
    InUse { name: String, count: usize },
    #[error("could not save the network `{name}`")]
    Record { name: String, source: RecordError },
    /// A sysctl could not be set.
    #[error("could not create the network `{name}`")]
    Setting { name: String, source: SettingError },
    #[error("could not create the network `{name}`")]
    Kernel { name: String, source: KernelError },
}

/// An error attaching a container to networks.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The id is not usable as a file name.
    #[error("invalid container id `{id}`: expected 1 to 128 letters, digits, `-` and `_`")]
    Id { id: String },
    #[error("container {id} is already attached to its networks; detach it first")]
    AlreadyAttached { id: String },
    #[error("container {id} lists the network `{network}` twice")]
    NetworkTwice { id: String, network: String },
    #[error("container {id} publishes ports but is not on any network")]
    PortsWithoutNetwork { id: String },
    #[error("the network `{network}` ({subnets}) has no free address; {count} are in use")]
    NoAddress {
        network: String,
        /// The subnets that addresses are allocated from.
        subnets: String,
        count: usize,
    },
    #[error("Address already in use: {address} on the network `{network}`")]
    AddressTaken { network: String, address: IpAddr },
    #[error(
        "invalid endpoint settings: no configured subnet contains IP address {address}: the network `{network}` has {subnets}"
    )]
    OutsideSubnet {
        network: String,
        /// The network's subnets of this address family.
        subnets: String,
        address: IpAddr,
    },
    #[error(
        "the macvlan network `{network}` is in passthru mode, which allows only one container: {owner} is already \
         attached"
    )]
    ForOne { network: String, owner: String },
    /// Ipvlan containers share the parent's MAC address.
    #[error("ipvlan interfaces do not support custom mac address assignment: the network `{network}`")]
    NoMac { network: String },
    #[error(
        "invalid endpoint settings: no configured subnet contains IP address {address}: the network `{network}` \
         has no IPv6; create a network with `--ipv6`"
    )]
    NoIpv6 { network: String, address: Ipv6Addr },
    #[error(
        "invalid endpoint settings: no configured subnet contains IP address {address}: the network `{network}` \
         has no IPv4; omit the address, or create a network without `--ipv4=false`"
    )]
    NoIpv4 { network: String, address: Ipv4Addr },
    #[error("no free name for the container's host-side veth on the network `{network}`")]
    NoLinkName { network: String },
    #[error("container {id} is not attached: start it first")]
    NotAttached { id: String },
    #[error("endpoint with name {id} already exists in network {network}")]
    Connected { id: String, network: String },
    #[error("container {id} is not connected to network {network}")]
    NotConnected { id: String, network: String },
    /// A port conflicts with that of another container.
    #[error(transparent)]
    Port(#[from] PortError),
    /// A port is in use outside the engine.
    #[error(transparent)]
    Reservation(#[from] ReservationError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error("could not attach container {id} to its networks")]
    Record { id: String, source: RecordError },
    #[error("could not attach container {id} to its networks")]
    Kernel { id: String, source: KernelError },
}

/// One failed step of a multi-step operation such as teardown.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error(transparent)]
    Network(#[from] NetworkError),
}

/// All failed steps of an operation. The other steps were completed.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {}", list(failures))]
pub struct Failures {
    /// Describes the operation.
    pub what: String,
    /// The failed steps. Each is displayed with its causes.
    pub failures: Vec<Failure>,
}

fn list(failures: &[Failure]) -> String {
    let texts: Vec<String> = failures.iter().map(with_causes).collect();
    texts.join("; ")
}

fn with_causes(error: &Failure) -> String {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

/// Returns `Ok` if `failures` is empty.
pub(super) fn all_or(what: impl FnOnce() -> String, failures: Vec<Failure>) -> Result<(), Failures> {
    if failures.is_empty() { Ok(()) } else { Err(Failures { what: what(), failures }) }
}
