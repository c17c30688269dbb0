//! What the adapter needs from the daemon.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use stack_api::bodies::{InitRequest, JoinClusterRequest};
use stack_api::recovery::LeaveRequest;
use stack_api::views::{MemberView, NetworkView};
use stack_controller::service::{Failure, ServiceLayer};
use stack_docker_api::Part;
use stack_model::NodeId;
use stack_planner::State;

/// This host as a member of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    pub node: NodeId,
    pub part: Part,
    /// The address that it advertises to other hosts.
    pub address: Option<SocketAddr>,
    /// The controllers known to this host.
    pub controllers: Vec<SocketAddr>,
}

/// The service layer of the running controller.
pub struct ServiceHandle {
    pub service: ServiceLayer,
    /// A guard that delays a planned restart of the controller until it is dropped.
    pub in_flight: Box<dyn Send + Sync>,
}

/// This host's daemon. Its controller can start and stop at any time, so the adapter looks the controller up on each
/// request.
pub trait Host: Send + Sync {
    /// This host's membership, or `None` if it is not in a cluster.
    fn membership(&self) -> BoxFuture<'_, Option<Membership>>;

    fn service(&self) -> BoxFuture<'_, Result<ServiceHandle, Failure>>;

    /// A stream of the local controller's states. It continues across controller restarts until the daemon stops.
    fn states(&self) -> BoxStream<'static, Arc<State>>;

    /// Lists the overlay networks. Queries the leader, because workers must list them too.
    fn networks(&self) -> BoxFuture<'_, Result<Vec<NetworkView>, Failure>>;

    /// Whether this host is to take over a volume of another host.
    fn is_standby_of(&self, volume: &str) -> bool;

    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<MemberView, Failure>>;

    fn join(&self, request: JoinClusterRequest) -> BoxFuture<'_, Result<MemberView, Failure>>;

    fn leave(&self, request: LeaveRequest) -> BoxFuture<'_, Result<(), Failure>>;
}
