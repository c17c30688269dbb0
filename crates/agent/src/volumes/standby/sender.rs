//! Sends volume changes to the host that has their copy.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufReader, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use futures::StreamExt as _;
use parking_lot::{Mutex, MutexGuard};
use stack_api::ErrorCode;
use stack_api::error::full_text;
use stack_api::standby::{ChangesQuery, OfferRoundRequest, OfferedVolume, RoundMode, RoundOffer};
use stack_blocksync::{Encoder, Index, Spool, SyncError, Writers};
use stack_engine::Engine;
use stack_engine::copying::outgoing;
use stack_engine::volume::VolumeDataError;
use stack_images::stream::{channel, pump};
use stack_model::NodeId;
use stack_model::inventory::VolumeIdentity;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{CopyError, Source, blocking};
use crate::body::reader;
use crate::error::Rejection;
use crate::other_hosts::Asker;
use crate::volumes::inventory::identity;
use crate::volumes::locks::NamedLocks;

/// How long an offer stays valid. It is long because the other host may first have to apply a journal.
const OFFER_TIMEOUT: Duration = Duration::from_secs(600);
/// An index is dropped this long after its next round was due.
const INDEX_GRACE: Duration = Duration::from_secs(900);

/// After this time, the other host rereads its copy, so that corruption there is repaired.
const MAX_INDEX_AGE: Duration = Duration::from_secs(24 * 3600);

struct Offer {
    copy: String,
    /// The request, including the offered volume identities.
    request: OfferRoundRequest,
    volumes: BTreeMap<String, OfferedVolume>,
    until: Instant,
}

struct CachedIndex {
    round: u64,
    index: Index,
    /// When the other host last read its copy.
    verified_at: Instant,
    _expiry: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Rounds {
    /// The open offers, by round.
    offers: HashMap<u64, Offer>,
    /// Cached indexes, by copy name and host. On a cache miss, the host reads its copy and sends the index.
    indexes: HashMap<(String, NodeId), CachedIndex>,
}

#[derive(Clone)]
pub(crate) struct Sender {
    engine: Engine,
    rounds: Arc<Mutex<Rounds>>,
    backup_hooks: NamedLocks,
    /// By copy. Held from the moment that a round is taken until its volumes have counted it.
    counting: NamedLocks,
}

pub(crate) async fn offer(
    State(sender): State<Sender>,
    Path(copy): Path<String>,
    Json(mut request): Json<OfferRoundRequest>,
) -> Result<Json<RoundOffer>, Rejection> {
    // The pre-copy of a move ends with the stop of the tasks, which would leave a backup's `before` without its `after`.
    let is_pre_copy = request.interval.0 == 0 && request.mode != RoundMode::Stopped;
    for name in request.expected.keys().filter(|_| is_pre_copy) {
        drop(sender.backup_hooks.lock(name).await);
    }
    // A round that is counted after this offer would make the copy look newer than its source, and the move would set it aside.
    let _counting = sender.counting.lock(&copy).await;
    if request.interval.0 == 0 {
        sender.rounds().offers.retain(|_, offer| offer.copy != copy || offer.request.interval.0 == 0);
    }
    let volumes = sender.volumes(&request.expected)?;
    request.expected = volumes.iter().map(|(name, volume)| (name.clone(), volume.identity.clone())).collect();
    let (mut rounds, now) = (sender.rounds(), Instant::now());
    let base = rounds.indexes.get(&(copy.clone(), request.to));
    let base = base.filter(|cached| cached.verified_at.elapsed() < MAX_INDEX_AGE).map(|cached| cached.round);
    rounds.offers.retain(|_, offer| offer.until > now);
    rounds.offers.insert(request.round, Offer { copy, request, volumes: volumes.clone(), until: now + OFFER_TIMEOUT });
    Ok(Json(RoundOffer { volumes, base }))
}

/// Streams the changes of an offered round. Each offer is valid for one request from one host.
pub(crate) async fn changes(
    State(sender): State<Sender>,
    Extension(Asker(asker)): Extension<Asker>,
    Path(copy): Path<String>,
    Query(ChangesQuery { round, base }): Query<ChangesQuery>,
    body: Body,
) -> Result<Body, Rejection> {
    let counting = sender.counting.lock(&copy).await;
    let (offer, cached) = {
        let mut rounds = sender.rounds();
        let is_meant = |offer: &Offer| offer.copy == copy && offer.request.to == asker && offer.until > Instant::now();
        let offer = if rounds.offers.get(&round).is_some_and(is_meant) { rounds.offers.remove(&round) } else { None };
        let forbidden =
            || Rejection::new(ErrorCode::Forbidden, format!("host {asker} is not authorised to fetch volume `{copy}`"));
        (offer.ok_or_else(forbidden)?, rounds.indexes.remove(&(copy.clone(), asker)))
    };
    let (engine, volumes) = (sender.engine.clone(), offer.volumes.clone());
    let is_counted = matches!(offer.request.mode, RoundMode::Paused { .. });
    blocking(move |_| {
        let _counting = counting;
        let rounds = volumes.iter().filter(|_| is_counted).filter_map(|(name, one)| Some((name, one.next_round()?)));
        for (name, rounds) in rounds {
            engine.volumes().raise_sent_rounds(name, rounds).map_err(VolumeDataError::from)?;
        }
        Ok(())
    })
    .await?;
    let (index, verified_at) = match (base, cached) {
        (Some(base), Some(cached)) if cached.round == base => (cached.index, cached.verified_at),
        (Some(_), _) => return Err(Rejection::new(ErrorCode::Conflict, "another sync round started concurrently")),
        (None, _) => {
            let (writer, index) = channel();
            let read = blocking(move |_| Ok(Index::read(&mut BufReader::new(index))?));
            (tokio::join!(read, pump(reader(body), writer)).0?, Instant::now())
        }
    };
    let cancelled = CancellationToken::new();
    let ((mut writer, stream), guard) = (outgoing(cancelled.clone()), cancelled.clone().drop_guard());
    stack_spawn::spawn_blocking(move || {
        stack_faults::crash_point!("transfer.begun");
        let mut encoder = Encoder::new(&mut writer);
        match sender.send(&offer, index, &mut encoder, &cancelled) {
            Ok((index, pause)) => {
                let (bytes, pause_ms) = (encoder.written(), pause.as_millis());
                tracing::info!(copy = offer.copy, to = %asker, bytes, pause_ms, "sent volume changes");
                sender.cache(offer, index, verified_at);
            }
            Err(error) => {
                tracing::warn!(copy = offer.copy, error = full_text(&error), "could not send volume changes");
                // The receiver detects a truncated stream on its own.
                let _ = encoder.fail(full_text(&error));
            }
        }
        let _ = writer.finish();
    });
    // A long pass may send nothing, and would otherwise not notice that the receiver is gone.
    Ok(Body::from_stream(stream.inspect(move |_| {
        let _ = &guard;
    })))
}

impl Sender {
    pub(crate) fn new(engine: Engine, backup_hooks: NamedLocks) -> Self {
        Self { engine, rounds: Arc::default(), backup_hooks, counting: NamedLocks::default() }
    }

    fn rounds(&self) -> MutexGuard<'_, Rounds> {
        self.rounds.lock()
    }

    fn volumes(
        &self,
        expected: &BTreeMap<String, VolumeIdentity>,
    ) -> Result<BTreeMap<String, OfferedVolume>, CopyError> {
        let offered = |(name, expected): (&String, &VolumeIdentity)| {
            let volume = self.engine.volumes().inspect_local(name)?;
            let identity = identity(&volume);
            if !identity.satisfies(expected) {
                return Err(CopyError::OtherVolume(name.clone()));
            }
            Ok((
                name.clone(),
                OfferedVolume { identity, sent_rounds: Some(volume.sent_rounds()), labels: volume.labels },
            ))
        };
        expected.iter().map(offered).collect()
    }

    /// Checks that the volumes still have the offered ids, which the receiver used to decide whether it may overwrite
    /// its copy.
    fn check_offered(&self, offered: &BTreeMap<String, VolumeIdentity>) -> Result<(), CopyError> {
        let found = self.volumes(offered)?;
        let other =
            found.into_iter().zip(offered.values()).find(|((_, found), offered)| found.identity.id != offered.id);
        other.map_or(Ok(()), |((name, _), _)| Err(CopyError::OtherVolume(name)))
    }

    /// Returns the new index and the pause duration.
    fn send(
        &self,
        Offer { request, .. }: &Offer,
        mut index: Index,
        encoder: &mut Encoder<impl Write>,
        cancelled: &CancellationToken,
    ) -> Result<(Index, Duration), CopyError> {
        let names: Vec<String> = request.expected.keys().cloned().collect();
        let source = Source { engine: &self.engine, names: &names, cancelled };
        let check = || self.check_offered(&request.expected);
        let mut pause = Duration::ZERO;
        match request.mode {
            RoundMode::Live => {
                source.pre_copy(&mut index, encoder)?;
                encoder.finish()?;
            }
            RoundMode::Paused { max_pause } => {
                source.pre_copy(&mut index, encoder)?;
                let mut spool = Spool::new(self.engine.volumes().root())?;
                pause = source.paused_pass(&mut index, &mut spool, max_pause.to_duration(), check)?;
                spool.send(&mut index, encoder)?;
            }
            RoundMode::Stopped => {
                let _locks = names
                    .iter()
                    .map(|name| self.engine.volume_data().lock_volume(name))
                    .collect::<Result<Vec<_>, _>>()?;
                check()?;
                source.scan(&|| false, |scanner| scanner.pass(&mut index, Writers::Stopped, true, encoder))?;
            }
        }
        if cancelled.is_cancelled() { Err(SyncError::Cancelled.into()) } else { Ok((index, pause)) }
    }

    fn cache(&self, Offer { copy, request, .. }: Offer, index: Index, verified_at: Instant) {
        if request.mode == RoundMode::Stopped {
            return;
        }
        let (key, sender) = ((copy, request.to), self.clone());
        let (expired, lifetime) = (key.clone(), request.interval.to_duration().saturating_add(INDEX_GRACE));
        let expiry = AbortOnDropHandle::new(Handle::current().spawn(async move {
            tokio::time::sleep(lifetime).await;
            sender.rounds().indexes.remove(&expired);
        }));
        self.rounds().indexes.insert(key, CachedIndex { round: request.round, index, verified_at, _expiry: expiry });
    }
}
