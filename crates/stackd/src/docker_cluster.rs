//! The daemon's implementation of the host interface that the Swarm API needs.

use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use stack_api::ErrorCode;
use stack_api::bodies::{InitRequest, JoinClusterRequest};
use stack_api::error::full_text;
use stack_api::recovery::LeaveRequest;
use stack_api::views::{MemberView, NetworkView};
use stack_controller::service::Failure;
use stack_docker_api::Part;
use stack_planner::State;
use stack_swarm::{Host, Membership, ServiceHandle};

use crate::daemon::Daemon;
use crate::{membership, recovery};

/// A weak reference, because the daemon owns the API.
pub struct SwarmHost(pub Weak<Daemon>);

fn unavailable(reason: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::Unavailable, reason)
}

impl SwarmHost {
    fn daemon(&self) -> Result<Arc<Daemon>, Failure> {
        self.0.upgrade().ok_or_else(|| unavailable("the daemon is stopping"))
    }
}

/// Waits for a state other than `last`, across controller restarts and cluster changes. `None` once the daemon has
/// stopped.
async fn other_state(daemon: &Weak<Daemon>, last: &Weak<State>) -> Option<Arc<State>> {
    loop {
        let (mut changes, states) = {
            let daemon = daemon.upgrade()?;
            (
                daemon.controller_changes.subscribe(),
                daemon.controller().await.map(|controller| controller.store().watch()),
            )
        };
        let update = async {
            states?.wait_for(|state| Arc::as_ptr(state) != last.as_ptr()).await.ok().map(|state| Arc::clone(&state))
        };
        tokio::select! {
            Some(state) = update => return Some(state),
            changed = changes.changed() => changed.ok()?,
        }
    }
}

impl Host for SwarmHost {
    fn membership(&self) -> BoxFuture<'_, Option<Membership>> {
        async {
            let daemon = self.0.upgrade()?;
            let identity = daemon.identity().await?;
            Some(Membership {
                node: identity.node,
                part: if identity.raft_id.is_some() { Part::Controller } else { Part::Worker },
                address: daemon.address(&identity),
                controllers: identity.controllers.clone(),
            })
        }
        .boxed()
    }

    fn is_standby_of(&self, volume: &str) -> bool {
        self.0.upgrade().is_some_and(|daemon| daemon.failover.is_standby_of(volume))
    }

    fn service(&self) -> BoxFuture<'_, Result<ServiceHandle, Failure>> {
        async {
            let daemon = self.daemon()?;
            let in_flight = Box::new(daemon.drain.admit().await);
            let controller =
                daemon.controller().await.ok_or_else(|| unavailable("this host's controller is not running"))?;
            Ok(ServiceHandle { service: controller.service().clone(), in_flight })
        }
        .boxed()
    }

    fn states(&self) -> BoxStream<'static, Arc<State>> {
        let next = async |(daemon, last): (Weak<Daemon>, Weak<State>)| {
            let state = other_state(&daemon, &last).await?;
            let last = Arc::downgrade(&state);
            Some((state, (daemon, last)))
        };
        Box::pin(futures::stream::unfold((self.0.clone(), Weak::new()), next))
    }

    fn networks(&self) -> BoxFuture<'_, Result<Vec<NetworkView>, Failure>> {
        async {
            let session = self.daemon()?.session().await.ok_or_else(|| unavailable("this host is not yet a member"))?;
            session.all_networks().await.map_err(|error| unavailable(full_text(&error)))
        }
        .boxed()
    }

    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<MemberView, Failure>> {
        async { membership::init(&self.daemon()?, request).await }.boxed()
    }

    fn join(&self, request: JoinClusterRequest) -> BoxFuture<'_, Result<MemberView, Failure>> {
        async { membership::join(&self.daemon()?, request).await }.boxed()
    }

    fn leave(&self, request: LeaveRequest) -> BoxFuture<'_, Result<(), Failure>> {
        async move { recovery::leave(&self.daemon()?, request).await }.boxed()
    }
}
