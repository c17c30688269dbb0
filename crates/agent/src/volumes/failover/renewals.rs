//! The renewals of leases, and the statuses for the leader. They have a thread of their own, with a higher priority, and touch no disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use stack_api::standby::{RenewRequest, RenewResponse};
use stack_engine::boot_time;
use stack_model::Milliseconds;
use stack_model::failover::{EXTENDED_LEASE, LEASE, PairingStage};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::DropGuard;

use super::Failover;
use crate::other_hosts::Asker;
use crate::session::{Session, spawn_urgent};

const INTERVAL: Duration = Duration::from_millis(500);
/// While a promotion waits for the end of this host's grant.
const REVOKED_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_millis(1200);
/// It includes a commit for each volume.
const EXTENSION_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn grant(
    State(failover): State<Failover>,
    Extension(Asker(holder)): Extension<Asker>,
    Json(request): Json<RenewRequest>,
) -> Json<RenewResponse> {
    let granted = failover.with_leases(|leases| leases.grant(holder, &request.pairings, boot_time()));
    Json(RenewResponse { granted: granted.unwrap_or_default() })
}

impl Failover {
    /// Dropping the result ends the thread.
    pub(super) fn start_renewals(&self, session: Arc<Session>) -> DropGuard {
        let this = self.clone();
        spawn_urgent("leases", async move || {
            let renewed = Notify::new();
            tokio::join!(this.ask_leader(&session, &renewed), this.ask_standbys(&renewed), this.enforce(&renewed));
        })
    }

    fn request(&self, extend: bool) -> Option<RenewRequest> {
        let (node, pairings) = (self.with_leases(|leases| leases.node())?, self.statuses());
        (!pairings.is_empty()).then_some(RenewRequest { node, pairings, extend })
    }

    fn take_grants(&self, request: &RenewRequest, response: &RenewResponse, sent: u64, lease: Milliseconds) {
        let granted = request.pairings.iter().filter(|(name, _)| response.granted.contains(*name));
        self.with_leases(|leases| granted.for_each(|(name, status)| leases.renew(name, status.epoch, sent, lease)));
    }

    /// Waits for the next round of a loop: after the interval, or a change. Without pairings, only for a change.
    async fn pace(&self, changes: &mut tokio::sync::watch::Receiver<()>, next: Instant) {
        let is_idle = self.with_leases(|leases| leases.pairings().is_empty()).unwrap_or(true);
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep_until(next), if !is_idle => {}
        }
    }

    async fn ask_leader(&self, session: &Session, renewed: &Notify) {
        let (mut changes, mut connection) = (self.0.changes.subscribe(), None);
        loop {
            let (started, sent) = (Instant::now(), boot_time());
            if let Some(request) = self.request(false) {
                match connection.get_or_insert_with(|| session.separate()).renew(&request, TIMEOUT).await {
                    Ok(response) => self.take_grants(&request, &response, sent, LEASE),
                    // The heartbeats find the leader, and know the current certificate.
                    Err(_) => connection = None,
                }
                renewed.notify_one();
            }
            let is_revoked = self.with_leases(|leases| {
                let is_awaited = |name: &String| {
                    leases.remaining_grant(name, boot_time()).is_none_or(|time| time <= Milliseconds::from(INTERVAL))
                };
                leases
                    .pairings()
                    .iter()
                    .any(|(name, pairing)| pairing.stage == PairingStage::Revoked && is_awaited(name))
                    && leases.statuses(sent).values().all(|status| !status.has_expired)
            });
            self.pace(&mut changes, started + if is_revoked == Some(true) { REVOKED_INTERVAL } else { INTERVAL }).await;
        }
    }

    async fn ask_standbys(&self, renewed: &Notify) {
        let mut changes = self.0.changes.subscribe();
        loop {
            let (started, sent, mut requests) = (Instant::now(), boot_time(), BTreeMap::new());
            self.with_leases(|leases| {
                for (name, status) in leases.statuses(sent) {
                    let leased = leases.own().find(|(own, pairing)| **own == name && pairing.terms.leased);
                    if let Some(terms) = leased.map(|(_, pairing)| &pairing.terms) {
                        let empty = RenewRequest { node: leases.node(), pairings: BTreeMap::new(), extend: false };
                        requests.entry((terms.standby, terms.address)).or_insert(empty).pairings.insert(name, status);
                    }
                }
            });
            let ask = async |(host, request): (_, RenewRequest)| {
                let response = timeout(TIMEOUT, (self.connections()?.renew)(host, request.clone())).await.ok()?.ok()?;
                self.take_grants(&request, &response, sent, LEASE);
                renewed.notify_one();
                Some(())
            };
            futures::future::join_all(requests.into_iter().map(ask)).await;
            self.pace(&mut changes, started + INTERVAL).await;
        }
    }

    /// Returns whether a container has yet to get its deadline, or the end of its lease.
    async fn apply_deadlines(&self) -> bool {
        // An older deadline must not arrive after a newer one.
        let _turn = self.0.enforcing.lock().await;
        let deadlines = self.0.shared.lock().publish_deadlines(&self.0.engine);
        let (failed, is_pending) = self.0.engine.enforce_leases().await;
        self.with_leases(|leases| leases.note_enforced(deadlines.unwrap_or_default(), &failed));
        is_pending
    }

    async fn enforce(&self, renewed: &Notify) {
        let mut changes = self.0.changes.subscribe();
        loop {
            let is_pending = self.apply_deadlines().await;
            tokio::select! {
                () = renewed.notified() => {}
                _ = changes.changed() => {}
                () = tokio::time::sleep(INTERVAL / 2), if is_pending || self.holds_leases() => {}
            }
        }
    }

    /// Before a planned restart of the daemon: asks for leases that outlast it. Without a leader, the ordinary ones must do.
    pub async fn extend_leases(&self, session: &Session) {
        self.with_leases(|leases| leases.begin_extension());
        let (sent, Some(mut request)) = (boot_time(), self.request(true).filter(|_| self.holds_leases())) else {
            return;
        };
        request.pairings.retain(|name, _| self.pairing(name).is_some_and(|pairing| pairing.terms.leased));
        match session.separate().renew(&request, EXTENSION_TIMEOUT).await {
            Ok(response) => {
                self.take_grants(&request, &response, sent, EXTENDED_LEASE);
                self.apply_deadlines().await;
            }
            Err(error) => {
                tracing::warn!(%error, "no leader has extended the leases: their containers freeze if the daemon is away for 5 s")
            }
        }
    }
}
