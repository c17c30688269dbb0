//! Keeps the images of this host mounted, and their mirrors connected to the standby hosts.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use futures::FutureExt as _;
use futures::future::Fuse;
use stack_api::ErrorCode;
use stack_api::standby::FlushRequest;
use stack_engine::events::EventData;
use stack_faults::Backoff;
use stack_mirror::Image;
use stack_mirror::control::{Mode, Status};
use stack_model::failover::PairingStatus;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Failover;
use super::links::LinkFailure;
use crate::error::Rejection;
use crate::volumes::standby::CopyError;

/// After this time, the leader is asked to record that the replica is out of date. It covers a restart of the standby host's daemon.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_millis(250);
/// A task may be waiting.
const MOUNTING_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const MOUNT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// The standby host may get its assignment a moment later.
const FAILURES_UNTIL_PROBLEM: u32 = 5;

/// What this daemon last saw of a mirror.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MirrorState {
    epoch: Option<u64>,
    is_mirrored: bool,
    is_stalled: bool,
    link_failure: Option<LinkFailure>,
    /// Why the process does not respond.
    process_failure: Option<String>,
    pub(super) mount_failure: Option<String>,
}

impl MirrorState {
    pub(super) fn correct(&self, status: &mut PairingStatus) {
        let is_current = self.epoch == Some(status.epoch);
        let link_failure = self.link_failure.as_ref().filter(|_| is_current);
        status.is_enforced &= is_current && self.is_mirrored;
        status.is_stalled = is_current && self.is_stalled;
        status.lacks_room = link_failure.is_some_and(|failure| failure.lacks_room);
        let mount_failure =
            self.mount_failure.as_ref().map(|failure| format!("its image cannot be mounted: {failure}"));
        status.problem =
            mount_failure.or(self.process_failure.clone()).or(link_failure.map(|failure| failure.message.clone()));
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    stack_spawn::spawn_blocking(work).await.map_err(io::Error::other).flatten()
}

/// The last step of a move: nothing writes to the volume, and afterwards its replica has all of it.
pub(crate) async fn flush(
    State(failover): State<Failover>,
    Path(name): Path<String>,
    Json(FlushRequest { epoch }): Json<FlushRequest>,
) -> Result<Json<()>, Rejection> {
    let engine = failover.0.engine.clone();
    let _claim = engine.volume_data().lock_volume(&name).map_err(CopyError::from)?;
    let image = engine.volumes().image(&name);
    let is_flushed = blocking(move || {
        let Some(image) = image else { return Ok(false) };
        // Within an epoch, a mirror never goes back to completing flushes alone.
        let is_mirrored = || image.status().map(|status| (status.epoch, status.mode) == (Some(epoch), Mode::Mirrored));
        Ok(is_mirrored()? && image.sync().and_then(|()| is_mirrored())?)
    });
    match is_flushed.await {
        Ok(true) => Ok(Json(())),
        Ok(false) => Err(Rejection::new(ErrorCode::Conflict, format!("the replica of volume `{name}` is not in sync"))),
        Err(error) => Err(Rejection::of(ErrorCode::Internal, &error)),
    }
}

impl Failover {
    /// For a change of a volume's form, which is no event of the engine.
    pub(crate) fn note_new_image(&self) {
        self.0.changes.send_replace(());
    }

    /// Runs until `stop`. The images then stay mounted.
    pub async fn keep_images(self, stop: CancellationToken) {
        let (mut events, mut changes) = (self.0.engine.events().listen(), self.0.changes.subscribe());
        let (mut tasks, mut version) = (BTreeMap::<String, AbortOnDropHandle<()>>::new(), None);
        while !stop.is_cancelled() {
            let volumes = self.0.engine.volumes().clone();
            if self.0.shared.lock().is_known && version.replace(volumes.version()) != version {
                let names = blocking(move || Ok(volumes.image_names())).await.unwrap_or_default();
                tasks.retain(|name, _| names.contains(name));
                self.0.shared.lock().mirrors.retain(|name, _| names.contains(name));
                for name in names {
                    let (this, own) = (self.clone(), name.clone());
                    let keep = async move { _ = tokio::join!(this.keep_mounted(&own), this.keep_connected(&own)) };
                    tasks.entry(name).or_insert_with(|| AbortOnDropHandle::new(stack_spawn::spawn(keep)));
                }
            }
            let volume_event = async {
                while events.recv().await.is_ok_and(|event| !matches!(event.what, EventData::Volume { .. })) {}
            };
            tokio::select! {
                () = stop.cancelled() => {}
                _ = changes.changed() => {}
                () = volume_event => {}
            }
        }
    }

    /// After the containers have stopped with the host. Nothing else would write the last data before the mirrors are killed.
    pub async fn unmount_images(&self) {
        let volumes = self.0.engine.volumes().clone();
        let unmount = move || {
            for name in volumes.image_names() {
                if let Err(error) =
                    volumes.lock_image(&name).and_then(|lock| lock.map_or(Ok(()), |lock| lock.image.detach()))
                {
                    tracing::warn!(volume = name, %error, "could not unmount an image");
                }
            }
        };
        // It only fails if the runtime shuts down.
        let _ = stack_spawn::spawn_blocking(unmount).await;
    }

    fn change_mirror(&self, name: &str, change: impl FnOnce(&mut MirrorState)) {
        let mut shared = self.0.shared.lock();
        let state = shared.mirrors.entry(name.to_owned()).or_default();
        let before = state.clone();
        change(state);
        if *state != before {
            self.0.changes.send_replace(());
        }
    }

    async fn with_image<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Image) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (volumes, name) = (self.0.engine.volumes().clone(), name.to_owned());
        blocking(move || work(&volumes.image(&name).ok_or(io::ErrorKind::NotFound)?)).await
    }

    async fn keep_mounted(&self, name: &str) {
        let (mut changes, mut failures) = (self.0.changes.subscribe(), 0);
        loop {
            let is_working = self.with_image(name, |image| Ok(image.has_mirror()? && image.is_mounted())).await;
            let failure = match is_working {
                Ok(false) => self.mount(name).await.err(),
                Ok(true) | Err(_) => None,
            };
            failures = if failure.is_some() { failures + 1 } else { 0 };
            if let Some(error) = failure.as_ref().filter(|_| failures > 1) {
                tracing::warn!(volume = name, %error, failures, "could not mount an image");
            }
            self.change_mirror(name, |state| {
                state.mount_failure = failure.filter(|_| failures > 1).map(|error| error.to_string())
            });
            if failures > 0 {
                // A restore may replace the image.
                let version = self.0.engine.volumes().version();
                let changed = changes.wait_for(|()| self.0.engine.volumes().version() != version).map(drop);
                let _ = tokio::time::timeout(MOUNT_BACKOFF.delay(failures - 1), changed).await;
            } else {
                let _ = tokio::time::timeout(IDLE_INTERVAL, changes.changed()).await;
            }
        }
    }

    async fn mount(&self, name: &str) -> io::Result<()> {
        let (engine, program, own) = (self.0.engine.clone(), self.0.program.clone(), name.to_owned());
        let serve = move || {
            let Some(lock) = engine.volumes().lock_image(&own)? else { return Ok(None) };
            if lock.image.is_mounted() {
                let error = lock.image.last_error();
                tracing::error!(volume = own, error, "a mirror process has ended; its containers start again");
                engine.kill_users_of(&own);
            }
            lock.image.detach()?;
            lock.image.serve(&program).map(Some)
        };
        let Some(device) = blocking(serve).await? else { return Ok(()) };
        self.0.changes.send_replace(());
        // A thread that waits in the kernel would keep this daemon from exiting, and the next one from making the connection.
        while self.with_image(name, Image::status).await?.mode == Mode::Waiting {
            sleep(MOUNTING_INTERVAL).await;
            if self.0.shared.lock().mirrors.get(name).is_some_and(|state| state.is_stalled) {
                sleep(INTERVAL).await;
            }
        }
        let (volumes, name) = (self.0.engine.volumes().clone(), name.to_owned());
        blocking(move || volumes.lock_image(&name)?.map_or(Ok(()), |lock| lock.image.mount(device))).await
    }

    async fn keep_connected(&self, name: &str) {
        let (mut changes, mut connecting) = (self.0.changes.subscribe(), Box::pin(Fuse::terminated()));
        let (mut failures, mut last_failure, mut next_attempt, mut known) = (0, None, Instant::now(), None);
        let mut is_unfenced = false;
        loop {
            // Without the fence, a stalled mirror would go on alone before the cluster knows.
            let has_stalled = || self.0.shared.lock().mirrors.get(name).is_some_and(|state| state.is_stalled);
            is_unfenced |= stack_faults::is_switched_off("epoch") && has_stalled();
            let pairing = self.mirrored(name).filter(|_| !is_unfenced);
            let epoch = pairing.as_ref().map(|pairing| pairing.epoch);
            if std::mem::replace(&mut known, epoch) != epoch {
                (failures, last_failure, next_attempt) = (0, None, Instant::now());
                connecting.set(Fuse::terminated());
            }
            let status = self.with_image(name, move |image| image.set_epoch(epoch)).await;
            let is_mirrored = status.as_ref().is_ok_and(|status| status.mode == Mode::Mirrored);
            if is_mirrored {
                (failures, last_failure) = (0, None);
            }
            self.note_status(name, epoch, &status, last_failure.clone());
            let unconnected = status.ok().filter(|status| !status.is_connected).zip(pairing);
            if let Some((status, pairing)) = unconnected.filter(|_| Instant::now() >= next_attempt)
                && futures::future::FusedFuture::is_terminated(&connecting)
            {
                connecting.set(self.connect(name, pairing, status).fuse());
            }
            let interval = match (epoch, is_mirrored) {
                (None, _) => IDLE_INTERVAL,
                (Some(_), false) if failures < FAILURES_UNTIL_PROBLEM => CONNECT_BACKOFF.delay(0),
                (Some(_), _) => INTERVAL,
            };
            tokio::select! {
                // A connection that ends before the replica has caught up counts too.
                (ended, result) = &mut connecting => {
                    failures += 1;
                    next_attempt = Instant::now() + CONNECT_BACKOFF.delay(failures - 1);
                    let failure = result.err().or(ended.map(|message| LinkFailure { message, lacks_room: false }));
                    last_failure = failure.filter(|failure| failure.lacks_room || failures >= FAILURES_UNTIL_PROBLEM);
                }
                _ = changes.changed() => {}
                () = sleep(interval) => {}
            }
        }
    }

    fn note_status(
        &self,
        name: &str,
        epoch: Option<u64>,
        status: &io::Result<Status>,
        link_failure: Option<LinkFailure>,
    ) {
        let process_failure =
            status.as_ref().err().filter(|error| error.kind() == io::ErrorKind::TimedOut).map(ToString::to_string);
        let is_mirrored = status.as_ref().is_ok_and(|status| status.mode == Mode::Mirrored);
        let is_stalled = status.as_ref().is_ok_and(|status| status.stalled_for >= STALL_TIMEOUT);
        self.change_mirror(name, |state| {
            if let Some(status) =
                status.as_ref().ok().filter(|_| (is_mirrored, is_stalled) != (state.is_mirrored, state.is_stalled))
            {
                let Status { mode, resent_bytes, failure, .. } = status;
                tracing::info!(
                    volume = name,
                    epoch,
                    ?mode,
                    is_stalled,
                    resent_bytes,
                    failure,
                    "a mirror has changed its state"
                );
            }
            let mount_failure = state.mount_failure.take();
            *state = MirrorState { epoch, is_mirrored, is_stalled, link_failure, process_failure, mount_failure };
        });
    }
}
