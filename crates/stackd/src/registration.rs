//! Registers a member again after the daemon starts. If two hosts have the same identity, the second starts no tasks
//! and no controller, and keeps retrying.

use std::sync::Arc;
use std::time::Duration;

use stack_agent::session::RejectionHandler;
use stack_api::session::Life;
use stack_faults::Backoff;
use stack_identity::NodeIdentity;
use stack_identity::incarnation::{self, Claim};

use crate::daemon::{Daemon, Failure};

/// Initial retry backoff for a rejected host. It doubles with each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(300);
/// Maximum retry backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The daemon's registration state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Registration {
    /// Registration is in progress.
    Starting,
    /// Registered, or not in a cluster.
    Settled,
    /// The cluster rejected this host.
    Refused(String),
}

impl Daemon {
    /// Marks startup as complete, so that responses on the local socket are final.
    pub fn settle(&self) {
        self.standing.send_replace(Registration::Settled);
    }

    /// Starts a new incarnation of this host's daemon.
    ///
    /// # Errors
    /// Fails if the address to advertise is unknown.
    pub fn begin_incarnation(&self, identity: &NodeIdentity) -> Result<Life, Failure> {
        let address = self
            .address(identity)
            .ok_or("cannot determine the address at which other hosts reach this one: set `advertise`")?;
        let (incarnation, kept) = incarnation::begin(&self.configuration.state_directory, address);
        if let Err(error) = kept {
            tracing::warn!(error = stack_faults::full_text(&error), "could not save the incarnation id of this daemon");
        }
        Ok(incarnation)
    }

    /// Registers as a member, unless another host is using this identity.
    ///
    /// # Errors
    /// See [`Daemon::become_member`].
    pub async fn register_member(self: &Arc<Self>, identity: NodeIdentity) -> Result<(), Failure> {
        let listener = self.listen().await?;
        let incarnation = self.begin_incarnation(&identity)?;
        let Claim::Refused(reason) = incarnation::claim(&identity, &incarnation).await else {
            self.begin_as(identity, incarnation, listener).await?;
            self.settle();
            return Ok(());
        };
        drop(listener);
        tracing::error!(
            reason,
            "the cluster rejects this host: it starts no tasks and no controller, and keeps retrying"
        );
        self.standing.send_replace(Registration::Refused(reason));
        let daemon = Arc::clone(self);
        self.member_tasks.spawn(async move {
            let stop = daemon.member_tasks.token();
            tokio::select! {
                () = stop.cancelled() => {}
                () = daemon.ask_again(identity, incarnation) => {}
            }
        });
        Ok(())
    }

    async fn ask_again(self: Arc<Self>, identity: NodeIdentity, incarnation: Life) {
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_BACKOFF);
        loop {
            tokio::time::sleep(backoff.next_delay()).await;
            // Do not treat a missing response as permission, because the other host may be the cause.
            match incarnation::claim(&identity, &incarnation).await {
                Claim::Admitted => break,
                Claim::Refused(reason) => {
                    self.standing.send_replace(Registration::Refused(reason));
                }
                Claim::Unanswered => {}
            }
        }
        tracing::info!("the cluster has now accepted this host");
        let begun = match self.listen().await {
            Ok(listener) => self.begin_as(identity, incarnation, listener).await,
            Err(error) => Err(error),
        };
        match begun {
            Ok(()) => self.settle(),
            Err(error) => {
                // The receiver stops the daemon.
                let _ = self.fatal.send(error.to_string()).await;
            }
        }
    }

    /// The agent's callback for when another host claims this node's identity. The daemon exits, and its next start
    /// registers before doing anything else.
    pub fn rejection_handler(&self) -> RejectionHandler {
        let fatal = self.fatal.clone();
        Arc::new(move |reason| {
            // If the channel is full, a fatal error is already queued.
            let _ = fatal.try_send(reason);
        })
    }
}
