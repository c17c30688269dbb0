//! The service layer: every operation on the cluster, as a typed function. REST (`crate::http`) and the Swarm API (`stack-swarm`) are
//! adapters that decode a request, call an operation and encode its result.
//!
//! An operation takes a [`Context`], which only [`ServiceLayer::authorize`] creates and which names the [`Actor`]. Its fields are
//! private to this module, so an adapter cannot reach the store. Every write goes through [`Context::propose`]:
//!
//! | step | module | question |
//! |---|---|---|
//! | authorisation | [`access`], `permissions`, `confinement` | may this actor propose this command, with this content? |
//! | validation | `validation` | are its values valid? |
//! | admission | `admission` | is it safe in the current state, and can all hosts read it? |
//! | proposal | `stack_store` | is it within the size limits, and can all controllers read it? Then Raft |

pub mod access;
mod admission;
pub mod alerts;
pub mod audit;
mod authentication;
mod awaited_hosts;
pub mod backup;
pub mod builds;
pub mod bundle;
pub mod ca;
pub mod changes;
pub mod cluster;
pub mod cluster_images;
mod confinement;
mod data_warnings;
mod deadline;
pub mod doctor;
mod doctor_ports;
mod doctor_volumes;
mod error;
pub mod events;
mod free_names;
pub mod history;
mod hosts;
mod image_access;
mod image_names;
pub(crate) mod image_updates;
mod images;
pub mod ingress;
mod ingress_checks;
pub mod jobs;
pub mod nat;
pub mod networks;
pub mod nodes;
pub mod one_off;
mod partial_deploy;
mod permissions;
mod preview;
pub mod proxy;
mod read_ahead;
pub mod rebalance;
pub mod registry;
pub mod releases;
mod restored_routes;
mod restored_stacks;
pub mod roles;
mod route_changes;
mod route_ports;
mod second_writers;
pub mod secrets;
pub mod session;
pub mod sharing;
pub mod shipping;
mod signed;
pub mod silent_nodes;
pub mod stacks;
pub mod standby;
pub mod task_streams;
pub mod tasks;
pub mod upgrades;
pub mod usage;
pub mod usage_history;
pub mod users;
mod validation;
pub(crate) mod views;
pub mod volume_backups;
pub mod volume_data;
mod volume_restore_plan;
pub mod volumes;

use std::sync::{Arc, OnceLock};

use stack_api::routes::{Caller, Route};
use stack_api::views::Written;
use stack_model::{NodeId, Origin, StackName};
use stack_planner::{Applied, Command, State};
use stack_store::Store;

pub use self::access::Actor;
use self::audit::Auditor;
pub use self::authentication::Remote;
pub use self::deadline::Deadline;
pub use self::error::Failure;
pub use self::images::{ImageResolver, ResolveImageError};
pub use self::signed::KeptContent;
use self::signed::Verified;
use crate::control::Control;

/// The entry point to a controller's operations. Cheap to clone.
#[derive(Clone)]
pub struct ServiceLayer {
    store: Store,
    resolver: Arc<dyn ImageResolver>,
    control: Control,
    verified: Verified,
    auditor: Auditor,
}

impl std::fmt::Debug for ServiceLayer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ServiceLayer").field("store", &self.store).finish_non_exhaustive()
    }
}

impl ServiceLayer {
    pub(crate) fn new(store: Store, resolver: Arc<dyn ImageResolver>, control: Control) -> Self {
        Self { store, resolver, control, verified: Verified::default(), auditor: Auditor::default() }
    }

    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) const fn control(&self) -> &Control {
        &self.control
    }

    /// The recent events after a revision, for a controller that has missed them.
    pub(crate) fn events_after(&self, revision: u64) -> Vec<stack_model::event::Event> {
        self.control.recent().after(revision)
    }

    /// Commits the queued entries of the audit log. Never returns.
    pub(crate) fn write_audit_log(&self) -> impl Future<Output = ()> + use<> {
        self.auditor.clone().run(self.store.clone())
    }

    /// Returns a handle whose reads do not wait for a quorum.
    #[must_use]
    pub fn with_stale_reads(&self) -> Self {
        Self { store: self.store.with_stale_reads(), ..self.clone() }
    }

    /// Authorises a request and returns its context. `route` identifies the operation, even for an adapter that serves
    /// it under another path.
    ///
    /// # Errors
    /// Fails if the actor may not call the operation.
    pub async fn authorize(&self, actor: Actor, route: Route, request_id: String) -> Result<Context, Failure> {
        let context = self.context(actor, route, request_id);
        context.authorize_route().await.inspect_err(|denied| context.audit_denial(route.path, &denied.0.message))?;
        Ok(context)
    }

    /// A context that is not authorised yet.
    pub(crate) fn context(&self, actor: Actor, route: Route, request_id: String) -> Context {
        let Self { store, resolver, control, verified, auditor } = self.clone();
        Context {
            store,
            resolver,
            control,
            verified,
            auditor,
            actor,
            route,
            request_id,
            remote: None,
            denied_stack: Arc::default(),
        }
    }
}

/// One authorised request.
#[derive(Clone)]
pub struct Context {
    store: Store,
    resolver: Arc<dyn ImageResolver>,
    control: Control,
    verified: Verified,
    auditor: Auditor,
    actor: Actor,
    route: Route,
    /// `None` for local sockets.
    remote: Option<Remote>,
    /// For the audit log.
    denied_stack: Arc<OnceLock<StackName>>,
    /// Appears in the logs of every host that the request reaches.
    request_id: String,
}

/// A snapshot of the cluster state, for an adapter that builds its own responses.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub state: Arc<State>,
    /// The controller that serves the request.
    pub node: NodeId,
    pub leader: Option<NodeId>,
}

impl Context {
    pub(crate) const fn actor(&self) -> &Actor {
        &self.actor
    }

    pub(crate) async fn authorize_route(&self) -> Result<(), Failure> {
        access::authorize(&self.store, &self.actor, self.route).await?;
        access::authorize_read_only(&self.actor, self.route)
    }

    pub(crate) async fn authorize_raft(&self, greeting: &http::HeaderMap) -> Result<(), Failure> {
        access::authorize_raft(&self.store, &self.actor, self.route, greeting).await
    }

    /// A linearizable read, unless the context came from [`ServiceLayer::with_stale_reads`].
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn snapshot(&self) -> Result<Snapshot, Failure> {
        let state = self.read().await?;
        Ok(Snapshot { state, node: self.store.node(), leader: self.store.leader().map(|leader| leader.node) })
    }

    async fn read(&self) -> Result<Arc<State>, Failure> {
        self.store.read_barrier().await?;
        Ok(self.store.state())
    }

    /// Runs the checks of [`Self::propose`] without proposing, so that an operation can fail before it has side
    /// effects.
    fn check(&self, state: &State, command: &Command) -> Result<(), Failure> {
        access::authorize_command(&self.actor, command)?;
        self.authorize_content(state, command)?;
        validation::check(state, command)?;
        admission::check(state, command, self.store.time())?;
        Ok(self.store.check(command)?)
    }

    /// Boxed, because each long poll that may propose would keep the room for it.
    fn propose(&self, command: Command) -> futures::future::BoxFuture<'_, Result<Applied, Failure>> {
        Box::pin(self.propose_with_origin(command, None))
    }

    async fn propose_with_origin(&self, command: Command, origin: Option<&Origin>) -> Result<Applied, Failure> {
        self.check(&self.store.state(), &command)?;
        Box::pin(route_ports::check(self, &command)).await?;
        // Agent requests are idempotent and retried by the agent. Giving them ids would evict user requests from the
        // deduplication table.
        if self.route.caller == Caller::Node && !matches!(command, Command::RemoveNode { .. }) {
            return Ok(self.store.propose(&command).await?);
        }
        tracing::info!(actor = %self.actor, request = self.request_id, command = command.kind(), "proposing");
        Ok(self.store.propose_for(&command, &self.request_id, self.actor.name(), origin).await?)
    }

    /// Proposes a command and returns the generic write response.
    async fn write(&self, command: Command) -> Result<Written, Failure> {
        self.propose(command).await.map(written)
    }
}

/// Proposes what the controller has observed about a caller: an audit entry, or a legacy certificate. The caller has not requested
/// it, and needs no right for it.
async fn record(store: &Store, command: &Command, by: Option<&str>) -> Result<Applied, Failure> {
    Ok(match by {
        Some(_) => Box::pin(store.propose_for(command, "", by, None)).await?,
        None => Box::pin(store.propose(command)).await?,
    })
}

const fn written(applied: Applied) -> Written {
    Written { revision: applied.revision, changed: applied.changed }
}
