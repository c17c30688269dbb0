//! Incremental block-level volume copies: standby copies, moves, and the local copy from which a backup is written.

pub(crate) mod receiver;
pub(crate) mod replicas;
pub(crate) mod reshape;
pub(crate) mod sender;
pub(crate) mod staging;
pub(crate) mod store;

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use stack_api::ErrorCode;
use stack_blocksync::{Index, Scanner, Sink, SyncError, Writers};
use stack_engine::Engine;
use stack_engine::volume::{VolumeDataError, is_data};
use stack_images::unpack::is_kept_in_volume;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::error::Rejection;

/// A copy leaves a tenth of the disk free, capped at this size.
const MAX_RESERVE_BYTES: u64 = 5 << 30;

/// Why a copy failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error(transparent)]
    Sync(#[from] SyncError),
    #[error(transparent)]
    Volume(#[from] VolumeDataError),
    #[error("the changed files cannot be read within a pause of {0:?}: raise `max_pause`, or use XFS or btrfs")]
    PauseTimeout(Duration),
    #[error("volume `{0}` has been replaced by a different volume with the same name")]
    OtherVolume(String),
    #[error("this host has no complete standby copy of volume `{0}`")]
    NoCopy(String),
    #[error("cannot access the standby copies of this host")]
    Disk(#[from] io::Error),
}

impl From<CopyError> for Rejection {
    fn from(error: CopyError) -> Self {
        let code = match &error {
            CopyError::Volume(error) => return crate::error::volume_rejection(error),
            // A retry would fail in the same way.
            CopyError::Sync(error) if error.is_disk_full() => ErrorCode::Unprocessable,
            CopyError::Sync(_) => ErrorCode::Upstream,
            CopyError::PauseTimeout(_) | CopyError::OtherVolume(_) | CopyError::NoCopy(_) => ErrorCode::Conflict,
            CopyError::Disk(_) => ErrorCode::Internal,
        };
        Self::of(code, &error)
    }
}

/// Fails if a copy is about to use space that this host's services may need.
fn check_reserve(directory: &Path) -> io::Result<()> {
    let disk = nix::sys::statvfs::statvfs(directory)?;
    let reserve = (disk.blocks() / 10).min(MAX_RESERVE_BYTES / disk.fragment_size().max(1));
    if disk.blocks_available() < reserve || disk.files_available() < disk.files() / 10 {
        let message = "the disk is nearly full: at least 10 % or 5 GiB must remain free after the copy";
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

/// Runs blocking work, and cancels it if the caller is dropped.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce(CancellationToken) -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    let cancelled = CancellationToken::new();
    let _guard = cancelled.clone().drop_guard();
    stack_spawn::spawn_blocking(move || work(cancelled)).await.unwrap_or(Err(VolumeDataError::Interrupted.into()))
}

/// Local volumes that are read together. Its methods block.
struct Source<'a> {
    engine: &'a Engine,
    names: &'a [String],
    cancelled: &'a CancellationToken,
}

impl Source<'_> {
    fn scan(
        &self,
        is_over: &(dyn Fn() -> bool + Sync),
        work: impl FnOnce(&Scanner<'_>) -> Result<(), SyncError>,
    ) -> Result<(), CopyError> {
        let root = File::open(self.engine.volumes().root())?;
        // An image that is not mounted must not look like a volume without data.
        self.names
            .iter()
            .try_for_each(|name| self.engine.volumes().data(name).map(drop))
            .map_err(VolumeDataError::from)?;
        let includes = |path: &[Vec<u8>]| match path {
            [volume] => self.names.iter().any(|name| name.as_bytes() == volume),
            [_, part] => is_data(part),
            _ => true,
        };
        let is_cancelled = || self.cancelled.is_cancelled() || is_over();
        let attributes = is_kept_in_volume;
        // An operator may have linked a volume or its `_data` to another disk.
        Ok(work(&Scanner {
            root: root.as_fd(),
            trusted_depth: 2,
            includes: &includes,
            attributes,
            is_cancelled: &is_cancelled,
        })?)
    }

    fn pre_copy(&self, index: &mut Index, sink: &mut dyn Sink) -> Result<(), CopyError> {
        self.scan(&|| false, |scanner| scanner.pre_copy(index, sink))
    }

    /// The final pass, with the containers paused. `check` runs before and after it. Returns the pause duration.
    fn paused_pass(
        &self,
        index: &mut Index,
        sink: &mut dyn Sink,
        max_pause: Duration,
        check: impl Fn() -> Result<(), CopyError>,
    ) -> Result<Duration, CopyError> {
        let start = Instant::now();
        let paused = Handle::current().block_on(self.engine.volume_data().pause_volumes(self.names, max_pause))?;
        let is_late = || start.elapsed() > max_pause;
        let read =
            check().and_then(|()| self.scan(&is_late, |scanner| scanner.pass(index, Writers::Stopped, true, sink)));
        let read = read.and_then(|()| check());
        let resumed = Handle::current().block_on(paused.resume());
        match read.and(resumed.map_err(Into::into)) {
            Err(CopyError::Sync(SyncError::Cancelled) | CopyError::Volume(VolumeDataError::PauseTimeout))
                if is_late() =>
            {
                Err(CopyError::PauseTimeout(max_pause))
            }
            read => read.map(|()| start.elapsed()),
        }
    }
}
