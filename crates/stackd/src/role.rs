//! Handles a promotion or demotion of this host: the host gets a new identity and the daemon restarts. Containers keep
//! running.

use std::sync::Arc;
use std::time::Duration;

use stack_agent::session::Session;
use stack_api::session::Seat;
use stack_controller::controller::remove_leftovers;
use stack_identity::{Credentials, authority};

use crate::daemon::{Daemon, Failure, chain};

/// Delay between attempts.
const PAUSE: Duration = Duration::from_secs(1);

impl Daemon {
    /// Returns once this host's role has changed.
    pub async fn follow_role(self: Arc<Self>, credentials: Arc<Credentials>) {
        let Some(session) = self.session().await else { return };
        let own = Seat { raft_id: credentials.identity().raft_id };
        if own.raft_id.is_none() {
            // Clean up after a crash during a demotion.
            self.drop_replicated_state();
        }
        let mut reported = String::new();
        loop {
            session.other_seat(own).await;
            match self.take_role(&session, &credentials, own).await.map_err(|error| chain(error.as_ref())) {
                Ok(true) => return self.restart_daemon.notify_one(),
                Err(reason) if reason != reported => {
                    tracing::info!(reason, "this host cannot switch to its new role yet");
                    reported = reason;
                }
                Ok(false) | Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Switches to the role that the cluster assigned. Returns false if no quorum confirms the change.
    async fn take_role(&self, session: &Session, credentials: &Credentials, own: Seat) -> Result<bool, Failure> {
        let _one_at_a_time = self.membership.lock().await;
        let (key, request) = authority::new_key()?;
        let response = session.ask_for_role(request).await?;
        if response.seat == own {
            return Ok(false);
        }
        credentials.change(&self.configuration.state_directory, |identity| {
            (identity.role, identity.raft_id) = (response.role, response.seat.raft_id);
            (identity.certificate, identity.key) = (response.certificate, key.to_string());
        })?;
        tracing::info!(role = response.role.as_str(), "this host has a new role: restarting the daemon");
        if let Some(controller) = self.controller().await {
            self.set_controller(None, Some("this host is changing its role".to_owned())).await;
            controller.shutdown().await;
        }
        self.drop_replicated_state();
        Ok(true)
    }

    /// Deletes the Raft log of a demoted controller, because it contains all cluster secrets.
    fn drop_replicated_state(&self) {
        if let Err(error) = remove_leftovers(&self.configuration.state_directory) {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not remove the Raft log of this demoted controller"
            );
        }
    }
}
