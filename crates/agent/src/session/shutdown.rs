//! A host leaves load balancing before it shuts down.

use std::time::Duration;

use stack_model::EndpointState;

use super::Session;
use crate::reconcile::networks::HostNetworks;

/// Without a leader, the shutdown goes on after this time.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for other hosts to apply the announcement, and for a load balancer to see the failing health URL.
const NOTICE: Duration = Duration::from_secs(5);

/// The time for a last round, and for the stop of the tasks.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shutdown {
    No,
    Requested,
    /// The leader has stored it.
    Announced,
}

impl Session {
    /// Tells the leader that this host shuts down, and returns when its containers may stop. It then moves the leased volumes away, if
    /// there are any, which ends `handover`.
    pub async fn leave_load_balancing(&self, handover: Option<impl Future<Output = ()>>) {
        if handover.is_none() && self.networks.wanted().documents.values().all(|document| document.hosts.len() < 2) {
            return;
        }
        self.shutdown.send_replace(Shutdown::Requested);
        match tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, self.until_shutdown(Shutdown::Announced)).await {
            Ok(()) => {
                let handover = tokio::time::timeout(HANDOVER_TIMEOUT, futures::future::OptionFuture::from(handover));
                if tokio::join!(tokio::time::sleep(NOTICE), handover).1.is_err() {
                    tracing::warn!("a leased volume has not moved to its standby host in time, and may fail over");
                }
            }
            Err(_) => {
                tracing::warn!("no leader has taken this host out of load balancing; requests to its tasks may fail")
            }
        }
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        *self.shutdown.borrow() != Shutdown::No
    }

    /// The networks to store. A host that boots without a leader must not go on avoiding its own tasks.
    pub(super) fn for_next_start(&self, mut networks: HostNetworks) -> HostNetworks {
        if self.is_shutting_down() {
            let endpoints = networks.documents.values_mut().flat_map(|document| document.endpoints.values_mut());
            for endpoint in endpoints.filter(|endpoint| endpoint.node == self.config.node) {
                endpoint.state = EndpointState::NotReady;
            }
        }
        networks
    }

    pub(super) async fn until_shutdown(&self, stage: Shutdown) {
        // The sender lives as long as the session.
        let _ = self.shutdown.subscribe().wait_for(|now| *now == stage).await;
    }
}
