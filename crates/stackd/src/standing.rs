//! Registers a member again after a start of the daemon. Of two hosts with one identity, the second one starts no tasks and no
//! controller, and retries.

use std::sync::Arc;
use std::time::Duration;

use stack_agent::watch::GiveWay;
use stack_api::session::Life;
use stack_controller::identity::NodeIdentity;
use stack_controller::identity::life::{self, Claim};

use crate::daemon::{Daemon, Failure};

/// A host that was refused asks again after this time, doubling ...
const FIRST_PAUSE: Duration = Duration::from_millis(300);
/// ... to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Whether the daemon has its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// It is looking.
    Starting,
    /// It has one, or is in no cluster.
    Settled,
    /// The cluster does not take this host.
    Refused(String),
}

impl Daemon {
    /// From now on what the local socket answers is final.
    pub fn settle(&self) {
        self.standing.send_replace(Standing::Settled);
    }

    /// Begins a life of this host's daemon.
    ///
    /// # Errors
    /// It does not know where others reach it.
    pub fn begin_life(&self, identity: &NodeIdentity) -> Result<Life, Failure> {
        let address =
            self.address(identity).ok_or("it cannot be found out where other hosts reach this one: set `advertise`")?;
        let (life, kept) = life::begin(&self.configuration.state_directory, address);
        if let Err(error) = kept {
            tracing::warn!(%error, "this start of the daemon is not on record");
        }
        Ok(life)
    }

    /// Takes the place of a member, unless another host has it.
    ///
    /// # Errors
    /// As [`Daemon::become_member`].
    pub async fn take_place(self: &Arc<Self>, identity: NodeIdentity) -> Result<(), Failure> {
        let listener = self.listen().await?;
        let life = self.begin_life(&identity)?;
        let Claim::Refused(reason) = life::claim(&identity, &life).await else {
            self.begin_as(identity, life, listener).await?;
            self.settle();
            return Ok(());
        };
        drop(listener);
        tracing::error!(reason, "the cluster refuses this host: it starts no tasks and no controller, and asks again");
        self.standing.send_replace(Standing::Refused(reason));
        let daemon = Arc::clone(self);
        self.member_tasks.spawn(async move {
            let stop = daemon.member_tasks.token();
            tokio::select! {
                () = stop.cancelled() => {}
                () = daemon.ask_again(identity, life) => {}
            }
        });
        Ok(())
    }

    async fn ask_again(self: Arc<Self>, identity: NodeIdentity, life: Life) {
        let mut pause = FIRST_PAUSE;
        loop {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
            // Nobody who answers is no permission: the other host may be why.
            match life::claim(&identity, &life).await {
                Claim::Admitted => break,
                Claim::Refused(reason) => {
                    self.standing.send_replace(Standing::Refused(reason));
                }
                Claim::Unanswered => {}
            }
        }
        tracing::info!("the cluster takes this host now");
        let begun = match self.listen().await {
            Ok(listener) => self.begin_as(identity, life, listener).await,
            Err(error) => Err(error),
        };
        match begun {
            Ok(()) => self.settle(),
            Err(error) => {
                // Whoever reads it ends the daemon.
                let _ = self.fatal.send(error.to_string()).await;
            }
        }
    }

    /// What the agent does when it is told that another host speaks for this node: the daemon ends, and its next start asks
    /// before it does anything.
    pub fn give_way(&self) -> GiveWay {
        let fatal = self.fatal.clone();
        Arc::new(move |reason| {
            // A reason that waits already is enough.
            let _ = fatal.try_send(reason);
        })
    }
}
