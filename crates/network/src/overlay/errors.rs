//! Overlay network errors, one type per operation.

use std::net::IpAddr;

use ipnet::IpNet;

use super::request::{OverlayConfigError, OverlayError};
use crate::KernelError;

/// An error opening a host's overlay networks.
#[derive(Debug, thiserror::Error)]
pub enum OverlayOpenError {
    #[error(transparent)]
    Config(#[from] OverlayConfigError),
    #[error("could not open the host's network namespace")]
    Namespace(#[source] std::io::Error),
}

/// An error applying the desired overlay networks.
#[derive(Debug, thiserror::Error)]
pub enum OverlaySetError {
    /// The new value is invalid; the previous one stays in effect.
    #[error(transparent)]
    Value(#[from] OverlayError),
    /// The desired networks are valid, but applying them failed in part. Each reconciliation retries the rest.
    #[error(transparent)]
    Failures(#[from] OverlayFailures),
}

/// An error attaching a container to an overlay network. Partial work is rolled back.
#[derive(Debug, thiserror::Error)]
pub enum OverlayAttachError {
    #[error("container {id} cannot join the overlay network `{network}`: this host has not joined it yet")]
    UnknownNetwork { id: String, network: String },
    #[error("container {id} is already on the overlay network `{network}`; detach it first")]
    AlreadyAttached { id: String, network: String },
    /// No address, or two of one family.
    #[error("container {id} needs one address, or one per family, on the overlay network `{network}`, but has {count}")]
    Addresses { id: String, network: String, count: usize },
    #[error(
        "container {id} cannot use {address} on the overlay network `{network}`: it is outside the network's subnets"
    )]
    Foreign { id: String, network: String, address: IpAddr },
    #[error("container {id} cannot use {address} on the overlay network `{network}`: it is in use by {holder}")]
    Taken { id: String, network: String, address: IpAddr, holder: String },
    /// The MAC address differs from the one in the other hosts' neighbour entries.
    #[error("the MAC address of container {id} on `{network}` does not match the one derived from {address}")]
    LinkAddress {
        id: String,
        network: String,
        /// The container's first address.
        address: IpAddr,
    },
    #[error("could not attach container {id} to the overlay network `{network}`")]
    Kernel { id: String, network: String, source: KernelError },
}

/// One failed step of a reconciliation.
#[derive(Debug, thiserror::Error)]
pub enum OverlayFailure {
    /// The network's subnet is already routed, so the network is not created.
    #[error(
        "overlay network `{network}`: its subnet {subnet} overlaps route {route} on this host; choose another subnet"
    )]
    SubnetTaken { network: String, subnet: IpNet, route: IpNet },
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error("overlay network `{network}`: could not listen on port {port}/tcp, which uses the PROXY protocol")]
    Relay { network: String, port: u16, source: std::io::Error },
    /// A kernel error in one container's namespace.
    #[error("container {id}")]
    Container { id: String, source: KernelError },
}

/// All failed steps of a reconciliation. The other steps were completed.
#[derive(Debug, thiserror::Error)]
#[error("the overlay networks are incomplete: {}", list(failures))]
pub struct OverlayFailures {
    /// The failed steps. Each is displayed with its causes.
    pub failures: Vec<OverlayFailure>,
}

fn list(failures: &[OverlayFailure]) -> String {
    let texts: Vec<String> = failures.iter().map(with_causes).collect();
    texts.join("; ")
}

/// Formats a failure with its chain of causes.
pub(super) fn with_causes(error: &OverlayFailure) -> String {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}
