//! The cluster, as the API needs it.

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

/// What this host is in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// There is no cluster.
    None,
    /// It runs what it is told.
    Worker,
    /// It decides with others: Docker's word for it is manager.
    Controller,
}

/// A network between hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// Its full name.
    pub name: String,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// IPv4 first.
    pub subnets: Vec<IpNet>,
    /// No way leads out of it.
    pub internal: bool,
    /// What hosts send each other on it is encrypted.
    pub encrypted: bool,
    /// Containers that belong to no stack may be on it.
    pub attachable: bool,
    /// In bytes; `None`: what fits between the hosts.
    pub mtu: Option<u32>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The hosts on it: each with its name and where it is between hosts.
    pub peers: Vec<(String, String)>,
}

/// A network between hosts that is to be made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewClusterNetwork {
    /// Its name.
    pub name: String,
    /// At most one of each family.
    pub subnets: Vec<IpNet>,
    /// Whether it has IPv6.
    pub ipv6: bool,
    /// No way leads out of it.
    pub internal: bool,
    /// Whether what hosts send each other on it is encrypted; `None`: as the cluster has it.
    pub encrypted: Option<bool>,
    /// Containers that belong to no stack may be on it.
    pub attachable: bool,
    /// In bytes; `None`: what fits between the hosts.
    pub mtu: Option<u32>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// Why the cluster did not do what was asked of it. The texts are for people.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// There is no such network.
    #[error("{0}")]
    NotFound(String),
    /// It cannot be as it is asked for.
    #[error("{0}")]
    Invalid(String),
    /// It cannot be beside what there is.
    #[error("{0}")]
    Conflict(String),
    /// It could not be asked.
    #[error("the cluster could not be asked: {0}")]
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

    /// The field `Swarm` of `/info`. `None`: the host is in no cluster.
    fn info(&self) -> BoxFuture<'_, Option<Value>>;

    /// The events of the scope `swarm` since a time in nanoseconds.
    fn events(&self, since: u64) -> ClusterEvents;

    /// All overlay networks.
    fn networks(&self) -> BoxFuture<'_, Result<Vec<ClusterNetwork>, ClusterError>>;

    /// Only called on a controller.
    fn make_network(&self, network: NewClusterNetwork) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// Only called on a controller.
    fn remove_network(&self, name: String) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// Waits while only stopping tasks use a network. Returns whether the network still exists.
    fn wait_for_network_users<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool>;

    /// Whether a missing network was removed together with its stack, which `docker stack rm` does not expect. True only once.
    fn was_removed_with_stack(&self, network_id: &str) -> bool;
}

/// For an engine that never joins a cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoCluster;

fn not_a_member() -> BoxFuture<'static, Result<(), ClusterError>> {
    std::future::ready(Err(ClusterError::NotFound("this host is in no cluster".to_owned()))).boxed()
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
}
