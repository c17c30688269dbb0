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
    /// The controllers that it knows.
    pub controllers: Vec<SocketAddr>,
}

/// The service layer of the running controller.
pub struct ServiceHandle {
    pub service: ServiceLayer,
    /// Delays a planned restart of the controller until it is dropped.
    pub in_flight: Box<dyn Send + Sync>,
}

/// The daemon of this host. Its controller can start and stop at any time, so the adapter asks for it on each request.
pub trait Host: Send + Sync {
    /// `None`: the host is not in a cluster.
    fn membership(&self) -> BoxFuture<'_, Option<Membership>>;

    fn service(&self) -> BoxFuture<'_, Result<ServiceHandle, Failure>>;

    /// The states of this host's controller, whenever it has one, until the daemon stops.
    fn states(&self) -> BoxStream<'static, Arc<State>>;

    /// From the leader, because workers list overlay networks too.
    fn networks(&self) -> BoxFuture<'_, Result<Vec<NetworkView>, Failure>>;

    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<MemberView, Failure>>;

    fn join(&self, request: JoinClusterRequest) -> BoxFuture<'_, Result<MemberView, Failure>>;

    fn leave(&self, request: LeaveRequest) -> BoxFuture<'_, Result<(), Failure>>;
}
