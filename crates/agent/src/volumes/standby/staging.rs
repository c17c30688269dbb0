//! A backup is written from a local copy of its volume, so that containers are paused only for the last changes.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stack_blocksync::{Applier, Change, Cloned, Index, Sink, SyncError, has_reliable_stamps};
use stack_engine::copying::ArchiveStream;
use stack_engine::volume::VolumeDataError;
use stack_engine::{Consistency, Engine, Form};
use stack_images::unpack::is_kept_in_volume;
use tokio_util::sync::CancellationToken;

use super::{CopyError, Source, blocking, check_reserve};
use crate::error::Rejection;

/// Free space is rechecked after this many changes, of at most 256 KiB each.
const CHANGES_PER_CHECK: u32 = 16;

/// Keeps the copy from filling the disk that the backed-up service uses.
pub(super) struct Guarded {
    applier: Applier,
    directory: PathBuf,
    changes: u32,
}

impl Guarded {
    pub(super) fn open(directory: &Path) -> Result<Self, SyncError> {
        Ok(Self { applier: Applier::open(directory, is_kept_in_volume)?, directory: directory.to_owned(), changes: 0 })
    }
}

impl Sink for Guarded {
    fn put(&mut self, change: Change) -> Result<(), SyncError> {
        if self.changes.is_multiple_of(CHANGES_PER_CHECK) {
            check_reserve(&self.directory).map_err(SyncError::Stream)?;
        }
        self.changes = self.changes.wrapping_add(1);
        self.applier.put(change)
    }

    fn clone_file(&mut self, file: &File, size: u64, path: &[Vec<u8>]) -> Result<Cloned, SyncError> {
        self.applier.clone_file(file, size, path)
    }
}

/// A crash-consistent archive of a volume.
pub(crate) async fn archive(engine: &Engine, name: &str, form: Form) -> Result<ArchiveStream, Rejection> {
    let (own, volume) = (engine.clone(), name.to_owned());
    match blocking(move |cancelled| stage(&own, volume, form, &cancelled)).await {
        Ok(Some(archive)) => return Ok(archive),
        Ok(None) => {}
        Err(CopyError::Sync(error)) if error.is_disk_full() => {
            tracing::warn!(
                volume = name,
                "not enough disk space for a copy; pausing the containers for the whole backup"
            );
        }
        Err(error) => return Err(error.into()),
    }
    Ok(engine.volume_data().archive_volume(name, Consistency::Paused, form).await.map_err(CopyError::from)?)
}

/// Makes a local copy of the volume. Returns `None` if a copy would not shorten the pause.
fn stage(
    engine: &Engine,
    name: String,
    form: Form,
    cancelled: &CancellationToken,
) -> Result<Option<ArchiveStream>, CopyError> {
    let id = engine.volumes().inspect_local(&name)?.id();
    if !engine.volume_data().is_volume_running(&name) || !has_reliable_stamps(File::open(engine.volumes().root())?) {
        return Ok(None);
    }
    let directory = engine.volumes().scratch_directory().map_err(SyncError::Stream)?;
    let (mut sink, mut index) = (Guarded::open(directory.path())?, Index::default());
    let source = Source { engine, names: std::slice::from_ref(&name), cancelled };
    source.pre_copy(&mut index, &mut sink)?;
    let is_same = || engine.volumes().inspect(&name).is_ok_and(|volume| volume.id() == id);
    let check = || if is_same() { Ok(()) } else { Err(CopyError::OtherVolume(name.clone())) };
    let pause = source.paused_pass(&mut index, &mut sink, Duration::MAX, check)?;
    tracing::info!(volume = name, pause_ms = pause.as_millis(), "copied a volume for a backup");
    if cancelled.is_cancelled() {
        return Err(VolumeDataError::Interrupted.into());
    }
    Ok(Some(stack_engine::VolumeData::archive_copy(directory, name, id, form)))
}
