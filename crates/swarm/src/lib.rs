//! The Swarm routes of the Docker API: an adapter between Docker's documents and the service layer of the controller.
//!
//! `documents` (pure) converts in both directions. `routes` decodes a request, calls an operation of
//! [`stack_controller::service`] as [`Actor::DockerSocket`], and encodes the result. Validation and admission happen there, so they are
//! the same as for the REST API.

#![expect(clippy::result_large_err, reason = "handlers return the Docker API's error type, at most once per request")]

mod documents;
mod error;
mod host;
mod networks;
mod routes;

use std::ops::Deref;
use std::sync::Arc;

use axum::Router;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde_json::Value;
use stack_api::routes::{self as api, Route};
use stack_controller::service::{Actor, Context, Snapshot};
use stack_docker_api::{Cluster, ClusterError, ClusterEvents, ClusterNetwork, NewClusterNetwork, Part};

use self::error::{SwarmError, cluster_error};
pub use self::host::{Host, Membership, ServiceHandle};
use self::routes::{Departed, Journal, ResponseCache};

/// A host's handle to its cluster, used by its Docker API. Cheap to clone.
#[derive(Clone)]
pub struct Swarm {
    host: Arc<dyn Host>,
    answers: ResponseCache,
    departed: Departed,
    journal: Journal,
}

impl std::fmt::Debug for Swarm {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Swarm").finish_non_exhaustive()
    }
}

/// The context of one operation. A planned restart of the controller waits until this is dropped.
struct Request {
    context: Context,
    _in_flight: Box<dyn Send + Sync>,
}

impl Deref for Request {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

/// Whether a read waits for a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Linearizable,
    Stale,
}

/// The actor for all reads. Read-only access is enough, whichever socket the request came from.
const READER: Actor = Actor::DockerSocket { read_only: true };

impl Swarm {
    /// Creates the adapter. Must be called within a Tokio runtime, because it starts watching the state for `/events`.
    pub fn new(host: Arc<dyn Host>) -> Self {
        let journal = Journal::follow(host.states());
        Self { host, answers: ResponseCache::default(), departed: Departed::default(), journal }
    }

    async fn authorize(&self, actor: Actor, route: Route, consistency: Consistency) -> Result<Request, ClusterError> {
        let ServiceHandle { service, in_flight } = self.host.service().await.map_err(cluster_error)?;
        let service = if consistency == Consistency::Stale { service.with_stale_reads() } else { service };
        let request_id = format!("{:016x}", rand::random::<u64>());
        let context = service.authorize(actor, route, request_id).await.map_err(cluster_error)?;
        Ok(Request { context, _in_flight: in_flight })
    }

    async fn begin(&self, actor: &Actor, route: Route) -> Result<Request, ClusterError> {
        self.authorize(actor.clone(), route, Consistency::Linearizable).await
    }

    async fn read(&self, consistency: Consistency) -> Result<Snapshot, ClusterError> {
        self.authorize(READER, api::CLUSTER, consistency).await?.snapshot().await.map_err(cluster_error)
    }
}

impl Cluster for Swarm {
    fn part(&self) -> BoxFuture<'_, Part> {
        self.host.membership().map(|membership| membership.map_or(Part::None, |member| member.part)).boxed()
    }

    fn routes(&self) -> Router {
        routes::all().with_state(self.clone())
    }

    fn info(&self) -> BoxFuture<'_, Option<Value>> {
        async {
            let membership = self.host.membership().await?;
            if membership.part != Part::Controller {
                return Some(documents::cluster::member_info(&membership, ""));
            }
            Some(match self.read(Consistency::Stale).await {
                Ok(snapshot) => documents::cluster::info(&snapshot.state, snapshot.node),
                Err(error) => documents::cluster::member_info(&membership, &error.to_string()),
            })
        }
        .boxed()
    }

    fn events(&self, since: u64) -> ClusterEvents {
        self.journal.since(since)
    }

    fn networks(&self) -> BoxFuture<'_, Result<Vec<ClusterNetwork>, ClusterError>> {
        networks::list(self).boxed()
    }

    fn make_network(&self, network: NewClusterNetwork) -> BoxFuture<'_, Result<(), ClusterError>> {
        networks::create(self, network).boxed()
    }

    fn remove_network(&self, name: String) -> BoxFuture<'_, Result<(), ClusterError>> {
        networks::remove(self, name).boxed()
    }

    fn wait_for_network_users<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        routes::removal::wait_for_network(self, name).boxed()
    }

    fn was_removed_with_stack(&self, network_id: &str) -> bool {
        self.departed.take(network_id)
    }

    fn is_standby_of(&self, volume: &str) -> bool {
        self.host.is_standby_of(volume)
    }
}
