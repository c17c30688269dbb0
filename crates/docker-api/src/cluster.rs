//! The API's interface to the cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::Router;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use ipnet::IpNet;
use serde_json::Value;
use stack_routing::any;
use tokio::sync::broadcast;

use crate::encode::event::Message;
use crate::error::ApiError;

/// This host's role in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The host is not in a cluster.
    None,
    /// The host only runs tasks.
    Worker,
    /// The host takes part in consensus. Docker calls this a manager.
    Controller,
}

/// An overlay network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// The full name.
    pub name: String,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The network's subnets, IPv4 first.
    pub subnets: Vec<IpNet>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether traffic between hosts is encrypted.
    pub encrypted: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// The MTU in bytes. With `None`, it is derived from the MTU of the underlay network.
    pub mtu: Option<u32>,
    pub labels: BTreeMap<String, String>,
    /// The attached hosts, each with its name and underlay address.
    pub peers: Vec<(String, String)>,
    /// Those of its hosts, services and containers.
    pub addresses: Vec<std::net::IpAddr>,
}

/// An overlay network to create.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewClusterNetwork {
    pub name: String,
    /// At most one per address family.
    pub subnets: Vec<IpNet>,
    /// Whether IPv6 is enabled.
    pub ipv6: bool,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether traffic between hosts is encrypted. `None` uses the cluster's default.
    pub encrypted: Option<bool>,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// The MTU in bytes. With `None`, it is derived from the MTU of the underlay network.
    pub mtu: Option<u32>,
    pub labels: BTreeMap<String, String>,
}

/// Why a cluster request failed. The messages are user-facing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    #[error("{0}")]
    NotFound(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with existing state.
    #[error("{0}")]
    Conflict(String),
    #[error("could not reach the cluster: {0}")]
    Unreachable(String),
}

/// Past events, and a receiver of all later ones.
pub type ClusterEvents = (Vec<Message>, broadcast::Receiver<Arc<[Message]>>);

/// The cluster of this host. `stack-swarm` implements it.
pub trait Cluster: fmt::Debug + Send + Sync {
    /// The role of this host.
    fn part(&self) -> BoxFuture<'_, Part>;

    /// The Swarm routes, without a version prefix.
    fn routes(&self) -> Router;

    /// The `Swarm` field of `/info`, or `None` if the host is not in a cluster.
    fn info(&self) -> BoxFuture<'_, Option<Value>>;

    /// Returns the `swarm`-scoped events since a timestamp in nanoseconds.
    fn events(&self, since: u64) -> ClusterEvents;

    /// All overlay networks.
    fn networks(&self) -> BoxFuture<'_, Result<Vec<ClusterNetwork>, ClusterError>>;

    /// Creates an overlay network. Only called on a controller.
    fn make_network(&self, network: NewClusterNetwork) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// Removes an overlay network. Only called on a controller.
    fn remove_network(&self, name: String) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// If the only users of a network are tasks that are stopping, waits for them to exit. Returns whether the network
    /// still exists.
    fn wait_for_network_users<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool>;

    /// Whether a missing network was removed together with its stack. `docker stack rm` does not expect that and still
    /// tries to remove the network. Returns true only once per network.
    fn was_removed_with_stack(&self, network_id: &str) -> bool;

    /// Whether this host is to take over a volume of another host.
    fn is_standby_of(&self, volume: &str) -> bool;
}

/// A stub implementation for an engine that never joins a cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoCluster;

fn not_a_member() -> BoxFuture<'static, Result<(), ClusterError>> {
    std::future::ready(Err(ClusterError::NotFound("this host is not in a cluster".to_owned()))).boxed()
}

impl Cluster for NoCluster {
    fn part(&self) -> BoxFuture<'_, Part> {
        std::future::ready(Part::None).boxed()
    }

    fn routes(&self) -> Router {
        let roots = ["swarm", "nodes", "services", "tasks", "secrets", "configs"];
        let paths = roots.into_iter().flat_map(|root| [format!("/{root}"), format!("/{root}/{{*rest}}")]);
        paths.fold(Router::new(), |router, path| router.route(&path, any(async || ApiError::NoManager)))
    }

    fn info(&self) -> BoxFuture<'_, Option<Value>> {
        std::future::ready(None).boxed()
    }

    fn events(&self, _since: u64) -> ClusterEvents {
        (Vec::new(), broadcast::channel(1).1)
    }

    fn networks(&self) -> BoxFuture<'_, Result<Vec<ClusterNetwork>, ClusterError>> {
        std::future::ready(Ok(Vec::new())).boxed()
    }

    fn make_network(&self, _network: NewClusterNetwork) -> BoxFuture<'_, Result<(), ClusterError>> {
        not_a_member()
    }

    fn remove_network(&self, _name: String) -> BoxFuture<'_, Result<(), ClusterError>> {
        not_a_member()
    }

    fn wait_for_network_users<'a>(&'a self, _name: &'a str) -> BoxFuture<'a, bool> {
        std::future::ready(false).boxed()
    }

    fn was_removed_with_stack(&self, _network_id: &str) -> bool {
        false
    }

    fn is_standby_of(&self, _volume: &str) -> bool {
        false
    }
}
