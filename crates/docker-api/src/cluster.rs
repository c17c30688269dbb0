//! The cluster, as the API needs it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use ipnet::IpNet;
use serde_json::Value;
use stack_api::TaskLog;
use stack_api::bodies::LogQuery;
use stack_api::routes::Route;
use stack_model::{NodeId, TaskId};
use stack_planner::State;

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

/// This host as a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Its id.
    pub node: NodeId,
    /// Its address for other hosts.
    pub address: Option<SocketAddr>,
    /// Controllers that it knows.
    pub controllers: Vec<SocketAddr>,
}

/// The state of the cluster, as a controller has it.
#[derive(Debug, Clone)]
pub struct Sight {
    /// All that the controllers agree on.
    pub state: Arc<State>,
    /// This host.
    pub node: NodeId,
    /// The leader, if there is one.
    pub leader: Option<NodeId>,
}

/// A request to the cluster's own API, with the rights of whoever may open the socket.
#[derive(Debug, Clone)]
pub struct Call {
    /// The route.
    pub route: Route,
    /// The variable parts of its path.
    pub names: Vec<String>,
    /// The query, an object.
    pub query: Option<Value>,
    /// The body.
    pub body: Option<Value>,
    /// An answer that takes longer is a failure.
    pub patience: Duration,
}

/// The cluster, to the API.
pub trait Cluster: fmt::Debug + Send + Sync {
    /// What this host is in it.
    fn part(&self) -> BoxFuture<'_, Part>;

    /// This host as a member. None: there is no cluster.
    fn membership(&self) -> BoxFuture<'_, Option<Membership>>;

    /// All networks between hosts.
    fn networks(&self) -> BoxFuture<'_, Result<Vec<ClusterNetwork>, ClusterError>>;

    /// Makes a network. Only asked on a controller.
    fn make_network(&self, network: NewClusterNetwork) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// Removes a network. Only asked on a controller.
    fn remove_network(&self, name: String) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// The state of the cluster, with all that was acknowledged before. Only asked on a controller.
    fn look(&self) -> BoxFuture<'_, Result<Sight, ClusterError>>;

    /// The last state that this controller knows. Needs no majority.
    fn glance(&self) -> BoxFuture<'_, Result<Sight, ClusterError>>;

    /// The states of this host's controller, whenever it has one, until the daemon ends.
    fn states(&self) -> BoxStream<'static, Arc<State>>;

    /// Asks the cluster's own API.
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Value, ClusterError>>;

    /// The output of a task on any host. Only asked on a controller.
    fn task_log(&self, task: TaskId, query: LogQuery) -> BoxFuture<'_, Result<TaskLog, ClusterError>>;
}

fn none<T: Send + 'static>(what: &str) -> BoxFuture<'static, Result<T, ClusterError>> {
    std::future::ready(Err(ClusterError::NotFound(format!("there is no cluster: {what}")))).boxed()
}

/// There is no cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoCluster;

impl Cluster for NoCluster {
    fn part(&self) -> BoxFuture<'_, Part> {
        std::future::ready(Part::None).boxed()
    }

    fn membership(&self) -> BoxFuture<'_, Option<Membership>> {
        std::future::ready(None).boxed()
    }

    fn networks(&self) -> BoxFuture<'_, Result<Vec<ClusterNetwork>, ClusterError>> {
        std::future::ready(Ok(Vec::new())).boxed()
    }

    fn make_network(&self, network: NewClusterNetwork) -> BoxFuture<'_, Result<(), ClusterError>> {
        std::future::ready(Err(ClusterError::NotFound(format!("no cluster makes the network {}", network.name))))
            .boxed()
    }

    fn remove_network(&self, name: String) -> BoxFuture<'_, Result<(), ClusterError>> {
        std::future::ready(Err(ClusterError::NotFound(format!("network {name} not found")))).boxed()
    }

    fn look(&self) -> BoxFuture<'_, Result<Sight, ClusterError>> {
        none("it has no state")
    }

    fn glance(&self) -> BoxFuture<'_, Result<Sight, ClusterError>> {
        self.look()
    }

    fn states(&self) -> BoxStream<'static, Arc<State>> {
        Box::pin(futures::stream::empty())
    }

    fn call(&self, call: Call) -> BoxFuture<'_, Result<Value, ClusterError>> {
        none(call.route.summary)
    }

    fn task_log(&self, _task: TaskId, _query: LogQuery) -> BoxFuture<'_, Result<TaskLog, ClusterError>> {
        none("it has no tasks")
    }
}
