//! Volume data: backups, restores and moves.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::AsyncRead;
use tokio_util::sync::CancellationToken;

use super::VolumeData;
use super::reader_pause::Hold;
use crate::container::{ContainerId, ContainerState, volumes};
use crate::copying::{ArchiveStream, ChunkWriter, outgoing};
use crate::volume::{ExclusiveClaim, Origin, ReadClaim, VolumeDataError, VolumeError, write_archive};
use stack_images::compression::compressor;
use stack_images::pack::{PackError, Reading};
use stack_images::stream::{channel, pump};

/// How long a restore waits for those who read its volume.
const READERS_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a stalled client may keep containers paused.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The consistency guarantee while a volume is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The volume's containers keep running.
    Live,
    /// The volume's running containers are paused.
    Paused,
    /// No running container uses the volume, and none can start.
    Alone,
}

/// The format of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Plain,
    /// Zstandard-compressed tar.
    Compressed,
}

/// A writer that counts bytes.
struct Counted {
    writer: ChunkWriter,
    bytes: Arc<AtomicU64>,
}

impl Write for Counted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.writer.write(bytes)?;
        self.bytes.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Cancels the read if the client stops consuming it.
async fn watch(bytes: Arc<AtomicU64>, cancelled: CancellationToken) {
    let mut before = None;
    loop {
        tokio::time::sleep(STALL_TIMEOUT).await;
        let now = bytes.load(Ordering::Relaxed);
        if before == Some(now) {
            tracing::warn!("a client stopped reading an archive; aborting it and resuming the paused containers");
            cancelled.cancel();
            return;
        }
        before = Some(now);
    }
}

/// Writes the archive in the requested format. The caller must still mark the output stream as complete.
fn write_form<W: Write>(data: &Path, id: &str, writer: W, reading: Reading, form: Form) -> Result<W, PackError> {
    match form {
        Form::Plain => write_archive(data, id, writer, reading),
        Form::Compressed => Ok(write_archive(data, id, compressor(writer)?, reading)?.finish()?),
    }
}

fn busy(name: &str) -> VolumeDataError {
    VolumeError::Busy { name: name.to_owned() }.into()
}

/// The paused containers of some volumes. Dropping it also resumes them.
pub struct PausedVolumes {
    holds: Vec<Hold>,
    claims: Vec<ReadClaim>,
}

impl PausedVolumes {
    /// Resumes the containers.
    ///
    /// # Errors
    /// Fails if a container using the volumes may have run since the pause. What was read is then not consistent.
    pub async fn resume(self) -> Result<(), VolumeDataError> {
        let is_intact =
            self.holds.iter().all(Hold::is_intact) && !self.claims.iter().any(|claim| claim.ended.is_cancelled());
        let has_timed_out = self.holds.iter().any(Hold::has_timed_out);
        futures::future::join_all(self.holds.into_iter().map(Hold::release)).await;
        match (is_intact, has_timed_out) {
            (true, _) => Ok(()),
            (false, true) => Err(VolumeDataError::PauseTimeout),
            (false, false) => Err(VolumeDataError::Resumed),
        }
    }
}

impl VolumeData<'_> {
    /// The names of a container's volumes.
    #[must_use]
    pub fn volumes_of(self, id: &ContainerId) -> Vec<String> {
        let record = self.engine.slot(id).map(|slot| slot.record());
        record.iter().flat_map(|record| volumes(id, &record.config, &record.image)).map(|volume| volume.name).collect()
    }

    /// The running or starting containers that use a volume.
    pub(super) fn running_with(self, name: &str) -> Vec<ContainerId> {
        let runs = |state: &ContainerState| matches!(state, ContainerState::Starting | ContainerState::Running { .. });
        let has_it = |id: &ContainerId| self.volumes_of(id).iter().any(|own| own == name);
        let all = self.engine.list().into_iter().filter(|container| runs(&container.state));
        all.map(|container| container.id).filter(has_it).collect()
    }

    fn check_stopped(self, name: &str) -> Result<(), VolumeDataError> {
        let Some(id) = self.running_with(name).into_iter().next() else { return Ok(()) };
        let container = self.engine.inspect(&id).map_or_else(|| id.to_string(), |container| container.name);
        Err(VolumeDataError::InUse { name: name.to_owned(), container })
    }

    /// Whether a running or starting container uses a volume.
    #[must_use]
    pub fn is_volume_running(self, name: &str) -> bool {
        !self.running_with(name).is_empty()
    }

    /// Prevents containers that use a volume from starting.
    ///
    /// # Errors
    /// Fails if one is running, or the data is being read or replaced.
    pub fn lock_volume(self, name: &str) -> Result<ExclusiveClaim, VolumeDataError> {
        let claim = self.engine.volumes().claim_alone(name).ok_or_else(|| busy(name))?;
        self.check_stopped(name).map(|()| claim)
    }

    /// Renames a volume to `NAME.superseded-TIME`.
    ///
    /// # Errors
    /// Fails if it is missing or in use, or on an I/O error.
    pub fn set_volume_aside(self, name: &str) -> Result<(), VolumeDataError> {
        let _claim = self.lock_volume(name)?;
        self.engine.volumes().inspect_local(name).and_then(|_| self.engine.volumes().set_aside(name))
    }

    /// Pauses the running containers of some volumes, for at most `max_pause`. Not cancel-safe.
    ///
    /// # Errors
    /// Fails if a volume's data is being replaced or a container cannot be paused.
    pub async fn pause_volumes(self, names: &[String], max_pause: Duration) -> Result<PausedVolumes, VolumeDataError> {
        let limit = tokio::time::Instant::now().checked_add(max_pause);
        let claims = names.iter().map(|name| self.engine.volumes().claim_read(name).ok_or_else(|| busy(name)));
        let mut paused = PausedVolumes { holds: Vec::new(), claims: claims.collect::<Result<_, _>>()? };
        let containers: BTreeSet<ContainerId> = names.iter().flat_map(|name| self.running_with(name)).collect();
        for id in containers {
            let hold = self.pause_for_reader(&id, limit).await;
            paused.holds.extend(hold.map_err(|error| VolumeDataError::Pause(Box::new(error)))?);
        }
        Ok(paused)
    }

    /// Archives the copy `name` in a directory as the volume with this id. The directory is removed afterwards.
    #[must_use]
    pub fn archive_copy(directory: tempfile::TempDir, name: String, id: String, form: Form) -> ArchiveStream {
        let (writer, stream) = outgoing(CancellationToken::new());
        stack_spawn::spawn_blocking(move || {
            let written = write_form(&directory.path().join(&name).join("_data"), &id, writer, Reading::Still, form);
            if let Err(error) = written.and_then(|writer| Ok(writer.finish()?)) {
                tracing::warn!(volume = name, error = stack_faults::full_text(&error), "an archive was aborted");
            }
        });
        stream
    }

    /// Archives a volume's data.
    ///
    /// # Errors
    /// Fails if the volume is missing, its data is not on this host, or a container is running or cannot be paused.
    /// Later errors abort the stream.
    pub async fn archive_volume(
        self,
        name: &str,
        consistency: Consistency,
        form: Form,
    ) -> Result<ArchiveStream, VolumeDataError> {
        // Use a separate task, so that a disconnecting client does not leave containers paused.
        let (engine, name) = (self.engine.clone(), name.to_owned());
        let task = stack_spawn::spawn(async move { engine.volume_data().begin_archive(name, consistency, form).await });
        task.await.unwrap_or(Err(VolumeDataError::Interrupted))
    }

    async fn begin_archive(
        self,
        name: String,
        consistency: Consistency,
        form: Form,
    ) -> Result<ArchiveStream, VolumeDataError> {
        let (paused, alone) = match consistency {
            Consistency::Live => (None, None),
            Consistency::Paused => (Some(self.pause_volumes(std::slice::from_ref(&name), Duration::MAX).await?), None),
            Consistency::Alone => (None, Some(self.lock_volume(&name)?)),
        };
        let (id, data) = (self.engine.volumes().inspect_local(&name)?.id(), self.engine.volumes().data(&name)?);
        let claim = paused.as_ref().and_then(|paused| paused.claims.first());
        let cancelled = claim.map(|claim| claim.ended.clone()).unwrap_or_default();
        let (writer, stream) = outgoing(cancelled.clone());
        let bytes = Arc::new(AtomicU64::new(0));
        let writer = Counted { writer, bytes: Arc::clone(&bytes) };
        let watched = (consistency != Consistency::Live)
            .then(|| stack_spawn::spawn(cancelled.clone().run_until_cancelled_owned(watch(bytes, cancelled))));
        stack_spawn::spawn(async move {
            let work = move || -> Result<(), VolumeDataError> {
                let reading = if consistency == Consistency::Live { Reading::Live } else { Reading::Still };
                let Counted { writer, .. } = write_form(&data, &id, writer, reading, form)?;
                if let Some(paused) = paused {
                    tokio::runtime::Handle::current().block_on(paused.resume())?;
                }
                drop(alone);
                Ok(writer.finish().map_err(PackError::Write)?)
            };
            let outcome = stack_spawn::spawn_blocking(work).await.unwrap_or(Err(VolumeDataError::Interrupted));
            watched.inspect(tokio::task::JoinHandle::abort);
            if let Err(error) = outcome {
                tracing::warn!(volume = name, error = stack_faults::full_text(&error), "an archive was aborted");
            }
        });
        Ok(stream)
    }

    /// Reads an archive like a restore, without writing anything. Returns its entry count and whether it has a digest.
    ///
    /// # Errors
    /// Fails if it is corrupt or truncated.
    pub async fn verify_archive(
        self,
        archive: &mut (impl AsyncRead + Send + Unpin),
    ) -> Result<(u64, bool), VolumeDataError> {
        let (writer, reader) = channel();
        let mut work = stack_spawn::spawn_blocking(move || crate::volume::verify(reader));
        let outcome = tokio::select! {
            outcome = &mut work => outcome,
            _ = pump(archive, writer) => work.await,
        };
        outcome.unwrap_or(Err(VolumeDataError::Interrupted))
    }

    /// Replaces a volume's data with a plain or compressed archive, once the archive has been fully received. Creates
    /// the volume if needed. A move never replaces a volume of another generation, and is treated as already complete
    /// if the volume has the same generation. Returns the volume that holds the old data, if that is kept.
    ///
    /// # Errors
    /// Fails if a running container uses the volume or the archive is corrupt. The old data is then unchanged.
    pub async fn restore_volume(
        self,
        name: &str,
        labels: BTreeMap<String, String>,
        (generation, origin): (u64, Origin),
        archive: &mut (impl AsyncRead + Send + Unpin),
    ) -> Result<Option<String>, VolumeDataError> {
        let only_own = origin == Origin::Move;
        let initial = self.engine.volumes().inspect_local(name).ok().map(|volume| volume.generation);
        let check = {
            let (engine, name) = (self.engine.clone(), name.to_owned());
            move || match engine.volumes().inspect_local(&name) {
                Ok(volume) if only_own && volume.generation != generation => {
                    Err(VolumeDataError::Taken { name: name.clone() })
                }
                // An earlier attempt completed, and its tasks may have written since.
                Ok(_) if only_own => Ok(true),
                // The generation of the restore would be too low for later tasks, or undo a restore that has succeeded.
                Ok(volume) if Some(volume.generation) != initial => {
                    Err(VolumeDataError::Overtaken { name: name.clone() })
                }
                Ok(_) => engine.volume_data().check_stopped(&name).map(|()| false),
                Err(VolumeDataError::Volume(VolumeError::Missing { .. })) => Ok(false),
                Err(error) => Err(error),
            }
        };
        if check()? {
            return Ok(None);
        }
        let (writer, reader) = channel();
        let (engine, volume) = (self.engine.clone(), name.to_owned());
        let abandoned = CancellationToken::new();
        let _caller = abandoned.clone().drop_guard();
        let work = move || {
            let image_size = if let Origin::Backup { image_size, .. } = origin { image_size } else { None };
            let arrival = engine.volumes().receive(&volume, reader, image_size)?;
            // A standby round or a backup may be reading it. The leader repeats a move by itself.
            let deadline = Instant::now() + READERS_TIMEOUT;
            let _alone = loop {
                if let Some(claim) = engine.volumes().claim_alone(&volume) {
                    break claim;
                }
                std::thread::sleep(READERS_POLL_INTERVAL);
                if only_own || abandoned.is_cancelled() || Instant::now() > deadline {
                    return Err(busy(&volume));
                }
            };
            // Unpacking may outlast the client. The leader of a move still wants the data.
            if !only_own && abandoned.is_cancelled() {
                return Err(VolumeDataError::Interrupted);
            }
            // A container may have started in the meantime.
            if check()? {
                return Ok(None);
            }
            engine.volumes().replace(&volume, arrival, &labels, generation, origin)
        };
        let mut restore = stack_spawn::spawn_blocking(work);
        let outcome = tokio::select! {
            outcome = &mut restore => outcome,
            // If the client disconnects midway, the writer is dropped and the reader fails.
            _ = pump(archive, writer) => restore.await,
        };
        outcome.unwrap_or(Err(VolumeDataError::Interrupted))
    }
}
