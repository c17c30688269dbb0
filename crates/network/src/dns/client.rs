//! Pure. The networks and upstream servers used to resolve one container's queries.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::directory::Layer;

/// A container as a DNS client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Client {
    /// The container's networks, in order. If a name exists on several, the first wins.
    pub networks: Vec<String>,
    /// The layer that owns each network, to distinguish networks with the same name. Only the owning layer is searched;
    /// for networks not listed here, both layers are.
    pub layers: BTreeMap<String, Layer>,
    /// The container's stack. Its names take precedence over identical names in other stacks.
    pub stack: Option<String>,
    /// Link aliases private to this container, in lower case: maps the alias to the name on the network.
    pub links: BTreeMap<String, String>,
    /// Where to forward queries for names that are not on the container's networks.
    pub upstream: Upstream,
}

/// The upstream servers for names that are not on a container's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Upstream {
    /// The host's nameservers, queried from the host's network namespace so that loopback servers work.
    #[default]
    Host,
    /// The `--dns` servers, queried in order from the container's network namespace.
    Servers(Vec<IpAddr>),
    /// No upstream: all of the container's networks are internal, so external names do not resolve.
    Disabled,
}
