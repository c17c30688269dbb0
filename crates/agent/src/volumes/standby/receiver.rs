//! Updates, promotes and releases this host's copies on request from controllers.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read};

use axum::Json;
use axum::extract::{Path, State};
use futures::StreamExt as _;
use stack_api::standby::{HostPromoteRequest, ReceiveRoundRequest, ReleaseStandbyRequest, SetAsideRequest};
use stack_api::{ErrorCode, routes};
use stack_blocksync::SyncError;
use stack_engine::Engine;
use stack_engine::copying::outgoing;
use stack_engine::volume::{VolumeDataError, VolumeError, check_name};
use stack_images::PeerStream;
use stack_images::stream::{channel, pump};
use tokio::sync::OwnedMutexGuard;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use super::store::{StandbyRecord, Stored};
use super::{CopyError, blocking, check_reserve, replicas};
use crate::error::Rejection;
use crate::images::sharing::Sharing;
use crate::volumes::failover::Failover;

/// The read size. Free disk space is checked before each read.
const READ_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct Receiver {
    engine: Engine,
    sharing: Sharing,
    failover: Failover,
}

/// A locked copy. Blocking work holds the lock until it finishes, even if its request is cancelled.
#[derive(Clone)]
struct Locked {
    engine: Engine,
    name: String,
    _guard: std::sync::Arc<OwnedMutexGuard<()>>,
}

/// Aborts a standby round before it fills the disk.
struct Guarded<'a, R> {
    reader: R,
    /// The directory whose free space is checked. `None` for a move, since an operator requested that explicitly.
    directory: Option<&'a std::path::Path>,
}

impl<R: Read> Read for Guarded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.directory.map_or(Ok(()), check_reserve)?;
        self.reader.read(buffer)
    }
}

impl Locked {
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Stored<'_>, &Engine, CancellationToken) -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, CopyError> {
        let locked = self.clone();
        blocking(move |cancelled| {
            let Self { engine, name, _guard } = &locked;
            let result = work(&Stored::new(engine.volumes(), name)?, engine, cancelled);
            engine.volumes().note_standby_change();
            result
        })
        .await
    }
}

impl Receiver {
    pub(crate) fn new(engine: Engine, sharing: Sharing, failover: Failover) -> Self {
        Self { engine, sharing, failover }
    }

    async fn lock(&self, name: &str) -> Locked {
        Locked {
            engine: self.engine.clone(),
            name: name.to_owned(),
            _guard: self.failover.copy_locks().lock(name).await.into(),
        }
    }

    /// Whether an earlier attempt has finished the last round of this move.
    fn has_arrived(&self, request: &ReceiveRoundRequest) -> Result<bool, VolumeDataError> {
        let mut has_arrived = false;
        for (name, offered) in &request.offer.volumes {
            check_name(name)?;
            let present = match self.engine.volumes().inspect(name) {
                Err(VolumeError::Missing { .. }) => continue,
                present => present?,
            };
            let is_newer =
                Some(present.id()) == offered.identity.id && present.generation > offered.identity.generation;
            match request.generation {
                Some(generation) if generation == present.generation => has_arrived = true,
                None if !is_newer => {}
                // This also rejects a late round from a previous leader, sent by the host that was the source before a
                // move or promotion.
                Some(_) | None => return Err(VolumeDataError::Taken { name: name.clone() }),
            }
        }
        Ok(has_arrived)
    }

    async fn update(&self, copy: &Locked, request: &ReceiveRoundRequest) -> Result<(), CopyError> {
        let ReceiveRoundRequest { from, address, round, offer, taken_at, .. } = request.clone();
        let mut record = StandbyRecord { round, volumes: offer.volumes, taken_at };
        let next = record.clone();
        let previous = copy.with(move |stored, _, _| prepare(stored, &next)).await?;
        let base = offer.base.filter(|base| previous.as_ref().is_some_and(|previous| previous.round == *base));
        let path = routes::fill(routes::HOST_STANDBY_CHANGES.path, &[&copy.name]);
        let changes = match base {
            Some(base) => {
                let path = format!("{path}?round={round}&base={base}");
                self.sharing.open_volume((from, address), path, Some(futures::stream::empty().boxed())).await
            }
            None => {
                let (mut writer, index) = outgoing(CancellationToken::new());
                let write = copy.with(move |stored, _, cancelled| {
                    stored.destination.write_index(&mut writer, &|| cancelled.is_cancelled())?;
                    Ok(writer.finish().map_err(SyncError::Stream)?)
                });
                let open =
                    self.sharing.open_volume((from, address), format!("{path}?round={round}"), Some(index.boxed()));
                match tokio::join!(write, open) {
                    (Err(error), _) if !matches!(error, CopyError::Sync(SyncError::Stream(_))) => return Err(error),
                    (_, opened) => opened,
                }
            }
        };
        let changes: PeerStream = changes.map_err(SyncError::Stream)?;
        let is_journaled = taken_at.is_some() && previous.is_some_and(|previous| previous.taken_at.is_some());
        let (writer, reader) = channel();
        let is_standby = taken_at.is_some() && request.generation.is_none();
        for volume in record.volumes.values_mut().filter(|_| is_standby) {
            volume.sent_rounds = volume.next_round();
        }
        let apply = copy.with(move |stored, engine, _| {
            let directory = is_standby.then(|| engine.volumes().root());
            let mut reader = BufReader::with_capacity(READ_BYTES, Guarded { reader, directory });
            let record = serde_json::to_vec(&record).map_err(io::Error::from)?;
            if is_journaled {
                return Ok(stored.destination.receive(&mut reader, &record)?);
            }
            let received = stored.destination.receive_in_place(&mut reader, &record);
            if received.as_ref().is_err_and(SyncError::is_disk_full) {
                // This host's services take priority for the space.
                stored.remove()?;
            }
            Ok(received?)
        });
        tokio::pin!(apply);
        tokio::select! {
            applied = &mut apply => applied,
            _ = pump(StreamReader::new(changes), writer) => apply.await,
        }
    }
}

/// Returns the record of the copy that the round updates. Never overwrites data of other volumes, or data that is newer than its source.
fn prepare(stored: &Stored<'_>, next: &StandbyRecord) -> Result<Option<StandbyRecord>, CopyError> {
    let is_other = |previous: &StandbyRecord| {
        previous.volumes.iter().any(|(name, copied)| next.volumes.get(name).is_some_and(|new| !new.supersedes(copied)))
    };
    let previous = stored.intact_record()?.filter(|previous| !is_other(previous));
    if previous.is_none() && !stored.reported()?.volumes.is_empty() {
        stored.set_aside()?;
    }
    match stored.destination.recover() {
        Err(error) if !error.is_disk_full() => {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "a standby copy is corrupt; resynchronising it in full"
            );
            stored.destination.invalidate()?;
            Ok(stored.destination.recover().map(|()| None)?)
        }
        recovered => Ok(recovered.map(|()| previous)?),
    }
}

pub(crate) async fn receive(
    State(receiver): State<Receiver>,
    Path(name): Path<String>,
    Json(request): Json<ReceiveRoundRequest>,
) -> Result<Json<()>, Rejection> {
    let copy = receiver.lock(&name).await;
    if !receiver.has_arrived(&request).map_err(CopyError::from)? {
        receiver.update(&copy, &request).await?;
        let mut copied = request.offer.volumes.clone();
        let is_mirrored = |name: &String| receiver.failover.pairing(name).is_some_and(|pairing| pairing.terms.mirrored);
        copied.retain(|name, _| request.taken_at.is_some() && !is_mirrored(name));
        copy.with(move |_, engine, _| {
            copied.iter().try_for_each(|(name, one)| replicas::drop_replaced(engine.volumes(), name, one))
        })
        .await?;
    }
    if let Some(generation) = request.generation {
        stack_faults::crash_point!("transfer.unpacked");
        let names: BTreeSet<String> = request.offer.volumes.into_keys().collect();
        copy.with(move |stored, engine, _| stored.promote(engine, &names, generation)).await?;
    }
    Ok(Json(()))
}

pub(crate) async fn promote(
    State(receiver): State<Receiver>,
    Path(name): Path<String>,
    Json(HostPromoteRequest { volumes, generation }): Json<HostPromoteRequest>,
) -> Result<Json<()>, Rejection> {
    // A mirror needs no lease for its fence, and a move has stopped its tasks.
    let is_fenced_by_lease =
        |name: &&String| receiver.failover.pairing(name).is_none_or(|pairing| !pairing.terms.mirrored);
    let leased: Vec<&String> = volumes.iter().filter(is_fenced_by_lease).collect();
    receiver.failover.outlast_grants(leased.into_iter()).await;
    let copy = receiver.lock(&name).await;
    let promote = move |stored: &Stored<'_>, engine: &Engine, _| {
        replicas::promote(engine, &volumes, generation).and_then(|()| stored.promote(engine, &volumes, generation))
    };
    Ok(Json(copy.with(promote).await?))
}

pub(crate) async fn release(
    State(receiver): State<Receiver>,
    Path(name): Path<String>,
    Json(ReleaseStandbyRequest { copy, keep_data }): Json<ReleaseStandbyRequest>,
) -> Result<Json<()>, Rejection> {
    let locked = receiver.lock(&name).await;
    let released = locked.with(move |stored, engine, _| {
        let mut present = [(name.clone(), stored.reported()?)].into();
        replicas::add_to(engine.volumes(), &mut present);
        if present.get(&name) != Some(&copy) {
            return Ok(false);
        }
        replicas::release(engine.volumes(), &name, keep_data || copy.taken_at.is_none())?;
        // If the report has no timestamp, the copy may be left over from an interrupted `set_aside`.
        if keep_data || copy.taken_at.is_none() { stored.set_aside() } else { stored.remove() }.map(|()| true)
    });
    if released.await? {
        Ok(Json(()))
    } else {
        Err(Rejection::new(ErrorCode::Conflict, "the standby copy changed concurrently"))
    }
}

/// Renames the data that a promotion has superseded, so that it is kept.
pub(crate) async fn set_aside(
    State(engine): State<Engine>,
    Path(name): Path<String>,
    Json(SetAsideRequest { until }): Json<SetAsideRequest>,
) -> Result<Json<()>, Rejection> {
    let work = move |_| match engine.volumes().inspect(&name) {
        Ok(volume) if volume.generation <= until => Ok(engine.volume_data().set_volume_aside(&name)?),
        Ok(_) | Err(VolumeError::Missing { .. }) => Ok(()),
        Err(error) => Err(VolumeDataError::from(error).into()),
    };
    Ok(Json(blocking(work).await?))
}
