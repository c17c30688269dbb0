//! Both ends of the connection between a mirror and its replica, until their processes have it.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use stack_api::standby::OfferedVolume;
use stack_engine::volume::VolumeError;
use stack_faults::full_text;
use stack_mirror::control::Status;
use stack_mirror::replica::Epoch;
use stack_mirror::{Keys, Lineage};
use stack_model::NodeId;
use stack_model::failover::Pairing;

use super::Failover;
use super::mirrors::blocking;
use crate::volumes::inventory::identity;
use crate::volumes::standby::{CopyError, replicas};

/// A packet that is lost in a partition must not delay the next attempt for long. Reserving a large image takes less.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A socket, and the secret of the TLS session that has authenticated it.
pub type Link = (TcpStream, [u8; 64]);

/// Sends a request to a host. Returns the response, and the link.
pub type OpenLink =
    Arc<dyn Fn((NodeId, SocketAddr), Vec<u8>) -> BoxFuture<'static, io::Result<(Vec<u8>, Link)>> + Send + Sync>;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct LinkRequest {
    name: String,
    epoch: u64,
    volume: OfferedVolume,
    size: u64,
    lineage: Lineage,
}

/// The response is a `Result<(), LinkFailure>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LinkFailure {
    pub message: String,
    pub lacks_room: bool,
}

impl LinkFailure {
    fn of(what: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        Self { message: format!("{what}: {}", full_text(error)), lacks_room: false }
    }
}

impl Failover {
    /// Gives a mirror a new connection. Also returns why its last one has ended.
    pub(super) async fn connect(
        &self,
        name: &str,
        pairing: Pairing,
        status: Status,
    ) -> (Option<String>, Result<(), LinkFailure>) {
        let (volumes, epoch) = (self.0.engine.volumes(), pairing.epoch);
        let connect = async {
            let (volume, image) = (volumes.inspect(name).map_err(io::Error::other)?, volumes.image(name));
            // It tells this image from one that a failover has made of it, also after later tasks have raised its generation.
            let (rounds, all, own) = (volume.sent_rounds(), volumes.clone(), name.to_owned());
            match super::mirrors::blocking(move || Ok(all.raise_sent_rounds(&own, rounds))).await? {
                Ok(()) | Err(VolumeError::Busy { .. }) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
            let volume =
                OfferedVolume { identity: identity(&volume), labels: volume.labels, sent_rounds: Some(rounds) };
            let request =
                LinkRequest { name: name.to_owned(), epoch, volume, size: status.size, lineage: status.lineage };
            let (open, image) =
                self.connections().map(|connections| connections.link).zip(image).ok_or(io::ErrorKind::NotFound)?;
            let opened = open((pairing.terms.standby, pairing.terms.address), serde_json::to_vec(&request)?);
            let (response, (stream, secret)) = tokio::time::timeout(CONNECT_TIMEOUT, opened).await??;
            let response: Result<(), LinkFailure> = serde_json::from_slice(&response)?;
            if response.is_ok() {
                blocking(move || image.connect(epoch, &stream, Keys::new(&secret, true))).await?;
            }
            io::Result::Ok(response)
        };
        let what = format!("its host cannot connect to the standby host at {}", pairing.terms.address);
        let result = connect.await.unwrap_or_else(|error| Err(LinkFailure::of(&what, &error)));
        (status.failure.map(|failure| format!("the connection to the standby host ends: {failure}")), result)
    }

    /// The fence of a mirror: only the holder of the current epoch reaches its replica.
    fn admitted(&self, holder: NodeId, request: &LinkRequest) -> Option<Pairing> {
        let own = self.with_leases(|leases| leases.node())?;
        self.pairing(&request.name).filter(|Pairing { epoch, terms, .. }| {
            terms.mirrored && (*epoch, terms.holder, terms.standby) == (request.epoch, holder, own)
        })
    }

    /// Runs `work` while no promotion or release can touch the replica.
    async fn with_replica(
        &self,
        holder: NodeId,
        request: &[u8],
        work: impl FnOnce(&Self, LinkRequest, Pairing) -> Result<(), CopyError> + Send + 'static,
    ) -> Result<(), LinkFailure> {
        let request: LinkRequest =
            serde_json::from_slice(request).map_err(|error| LinkFailure::of("invalid request", &error))?;
        let unknown =
            || LinkFailure { message: "the standby host does not know this epoch".to_owned(), lacks_room: false };
        let copy = self.admitted(holder, &request).ok_or_else(unknown)?.terms.group.pop_first().unwrap_or_default();
        let guard = self.0.copy_locks.lock(&copy).await;
        let (this, pairing) = (self.clone(), self.admitted(holder, &request).ok_or_else(unknown)?);
        let result = stack_spawn::spawn_blocking(move || {
            let (_guard, result) = (guard, work(&this, request, pairing));
            this.0.engine.volumes().note_standby_change();
            result
        });
        let what = "the standby host cannot keep the replica";
        result.await.map_err(|error| LinkFailure::of(what, &error))?.map_err(|error| match &error {
            CopyError::Disk(error) => {
                LinkFailure { lacks_room: error.kind() == io::ErrorKind::StorageFull, ..LinkFailure::of(what, error) }
            }
            _ => LinkFailure::of(what, &error),
        })
    }

    /// Prepares a replica for the request of a link. Returns the response, and whether the link is accepted.
    pub async fn prepare_link(&self, holder: NodeId, request: &[u8]) -> (Vec<u8>, bool) {
        let prepared = self.with_replica(holder, request, |this, request, pairing| {
            let offer = (request.volume, request.size, request.lineage);
            replicas::prepare(this.0.engine.volumes(), &request.name, &pairing.terms.group, offer)
        });
        let result = prepared.await;
        (serde_json::to_vec(&result).unwrap_or_default(), result.is_ok())
    }

    /// Starts the process of a replica.
    pub async fn start_link(&self, holder: NodeId, request: &[u8], (stream, secret): Link) {
        let started = self.with_replica(holder, request, move |this, request, pairing| {
            let (replica, epoch) = (
                replicas::replica(this.0.engine.volumes(), &request.name)?,
                Epoch { number: pairing.epoch, since: pairing.since.0 },
            );
            replica.stop()?;
            Ok(replica.start(&this.0.program, stream, epoch, Keys::new(&secret, false))?)
        });
        if let Err(failure) = started.await {
            tracing::warn!(%holder, error = failure.message, "could not start a replica");
        }
    }

    /// Reports each change of a replica, and stops one whose pairing has ended.
    pub(super) async fn watch_replicas(&self) {
        let (mut changes, mut known) = (self.0.changes.subscribe(), BTreeMap::<String, Option<Epoch>>::new());
        loop {
            let paired = self.with_leases(|leases| {
                let mut pairings = leases.pairings().clone();
                pairings.retain(|_, pairing| pairing.terms.mirrored && pairing.terms.standby == leases.node());
                pairings
            });
            let (paired, before, volumes) =
                (paired.unwrap_or_default(), known.clone(), self.0.engine.volumes().clone());
            if !(paired.is_empty() && known.is_empty()) {
                let (names, own): (Vec<String>, _) = (paired.keys().cloned().collect(), volumes.clone());
                let read = blocking(move || {
                    let ended = before.keys().filter(|name| !names.contains(name));
                    ended
                        .filter_map(|name| replicas::replica(&own, name).ok())
                        .try_for_each(|replica| replica.stop())?;
                    let complete = |name: &String| {
                        replicas::replica(&own, name).ok().and_then(|replica| replica.record().complete)
                    };
                    Ok(names.iter().map(|name| (name.clone(), complete(name))).collect::<BTreeMap<_, _>>())
                });
                let now = read.await.unwrap_or_else(|_| known.clone());
                for (name, pairing) in paired.iter().filter(|(name, _)| now.get(*name) != known.get(*name)) {
                    let copy = pairing.terms.group.first().cloned().unwrap_or_default();
                    volumes.note_standby_change();
                    if now.get(name).copied().flatten().is_some_and(|epoch| epoch.number == pairing.epoch) {
                        let (guard, volumes) = (self.0.copy_locks.lock(&copy).await, volumes.clone());
                        // The next change tries again.
                        let _ = stack_spawn::spawn_blocking(move || {
                            (replicas::drop_replaced_round(&volumes, &copy), guard).0
                        })
                        .await;
                    }
                }
                known = now;
            }
            let is_catching_up = paired
                .iter()
                .any(|(name, one)| known.get(name).copied().flatten().is_none_or(|epoch| epoch.number != one.epoch));
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(if is_catching_up { WATCH_INTERVAL / 5 } else { WATCH_INTERVAL }), if !known.is_empty() => {}
            }
        }
    }
}
