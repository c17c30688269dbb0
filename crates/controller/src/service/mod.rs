//! The service layer: every operation on the cluster, as a typed function. REST (`crate::http`) and the Swarm API (`stack-swarm`) are
//! adapters that decode a request, call an operation and encode its result.
//!
//! An operation takes a [`Context`], which only [`ServiceLayer::authorize`] creates and which names the [`Actor`]. Its fields are
//! private to this module, so an adapter cannot reach the store. Every write goes through [`Context::propose`]:
//!
//! | step | module | question |
//! |---|---|---|
//! | authorisation | [`access`] | may this actor propose this command? |
//! | validation | `validation` | are its values valid? |
//! | admission | `admission` | is it safe in the current state, and can all hosts read it? |
//! | proposal | `crate::store` | is it within the size limits, and can all controllers read it? Then Raft |

pub mod access;
mod admission;
pub mod backup;
pub mod builds;
pub mod changes;
pub mod cluster;
pub mod cluster_images;
mod deadline;
pub mod doctor;
mod doctor_volumes;
mod error;
pub mod events;
pub mod history;
mod hosts;
pub(crate) mod image_updates;
mod images;
pub mod ingress;
mod ingress_checks;
pub mod jobs;
pub mod networks;
pub mod nodes;
pub mod one_off;
mod partial_deploy;
mod preview;
pub mod proxy;
pub mod registry;
pub mod releases;
pub mod roles;
pub mod secrets;
pub mod session;
pub mod sharing;
pub mod shipping;
mod signed;
pub mod stacks;
pub mod standby;
pub mod task_streams;
pub mod tasks;
pub mod usage;
mod validation;
pub(crate) mod views;
pub mod volume_backups;
pub mod volume_data;
pub mod volumes;

use std::sync::Arc;

use stack_api::routes::{Caller, Route};
use stack_api::views::Written;
use stack_model::{NodeId, Origin};
use stack_planner::{Applied, Command, State};

pub use self::access::Actor;
pub use self::deadline::Deadline;
pub use self::error::Failure;
pub use self::images::{ImageResolver, ResolveImageError};
pub use self::signed::KeptContent;
use self::signed::Verified;
use crate::control::Control;
use crate::store::Store;

/// The entry point to a controller's operations. Cheap to clone.
#[derive(Clone)]
pub struct ServiceLayer {
    store: Store,
    resolver: Arc<dyn ImageResolver>,
    control: Control,
    verified: Verified,
}

impl std::fmt::Debug for ServiceLayer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ServiceLayer").field("store", &self.store).finish_non_exhaustive()
    }
}

impl ServiceLayer {
    pub(crate) fn new(store: Store, resolver: Arc<dyn ImageResolver>, control: Control) -> Self {
        Self { store, resolver, control, verified: Verified::default() }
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
        access::authorize(Some(&self.store), &actor, route.caller).await?;
        access::authorize_read_only(&actor, route)?;
        let Self { store, resolver, control, verified } = self.clone();
        Ok(Context { store, resolver, control, verified, actor, caller: route.caller, request_id })
    }
}

/// One authorised request.
#[derive(Clone)]
pub struct Context {
    store: Store,
    resolver: Arc<dyn ImageResolver>,
    control: Control,
    verified: Verified,
    actor: Actor,
    caller: Caller,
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
        validation::check(state, command)?;
        admission::check(state, command)?;
        Ok(self.store.check(command)?)
    }

    async fn propose(&self, command: Command) -> Result<Applied, Failure> {
        self.propose_with_origin(command, None).await
    }

    async fn propose_with_origin(&self, command: Command, origin: Option<&Origin>) -> Result<Applied, Failure> {
        self.check(&self.store.state(), &command)?;
        // Agent requests are idempotent and retried by the agent. Giving them ids would evict user requests from the
        // deduplication table.
        if self.caller == Caller::Node && !matches!(command, Command::RemoveNode { .. }) {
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

const fn written(applied: Applied) -> Written {
    Written { revision: applied.revision, changed: applied.changed }
}
