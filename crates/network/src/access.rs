//! Overlay network access for standalone containers. The engine is not aware of the cluster; the agent implements this
//! interface.

use std::fmt;
use std::net::IpAddr;

use futures::future::BoxFuture;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::request::NetworkEndpoint;

/// The addresses allocated to a container on an overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayGrant {
    pub network: String,
    /// The addresses with their prefix lengths, IPv4 first.
    pub addresses: Vec<IpNet>,
    /// This host's addresses on the network.
    pub gateways: Vec<IpAddr>,
    /// The network has no external connectivity.
    pub internal: bool,
}

/// A container cannot join an overlay network. The message is user-facing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct GrantError {
    reason: String,
}

impl GrantError {
    #[must_use]
    pub fn new(reason: String) -> Self {
        Self { reason }
    }
}

/// Allocates overlay network addresses for this host's containers.
pub trait OverlayAccess: fmt::Debug + Send + Sync {
    /// Adds a container to these networks, under the given names and each network's aliases. On return the host has
    /// joined the networks. The addresses stay allocated until the container leaves.
    fn join<'a>(
        &'a self,
        container: &'a str,
        names: &'a [String],
        endpoints: &'a [NetworkEndpoint],
    ) -> BoxFuture<'a, Result<Vec<OverlayGrant>, GrantError>>;

    /// Removes a container from one network, or from all. Idempotent.
    fn leave(&self, container: &str, network: Option<&str>);

    /// Changes a container's DNS names on these networks.
    fn rename(&self, container: &str, names: &[String], endpoints: &[NetworkEndpoint]);
}
