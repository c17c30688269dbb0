//! Converts a volume between a directory and an image, and enlarges an image.
//!
//! All that takes time or can fail for lack of space happens with the pull, while the old task still runs. The rest needs a stop.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_blocksync::{Applier, Index, Sink, Writers};
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerState};
use stack_engine::volume::{ExclusiveClaim, VolumeDataError, VolumeError};
use stack_images::unpack::is_kept_in_volume;
use stack_mirror::{Image, PrivateMount};
use tokio_util::sync::CancellationToken;

use super::staging::Guarded;
use super::{CopyError, Source, blocking};
use crate::labels::TASK_LABEL;
use crate::reconcile::host::StepFailure;
use crate::reconcile::reshaping::Shape;
use crate::volumes::failover::Failover;
use crate::volumes::locks::NamedLocks;

/// A copy for a release that was abandoned keeps its disk space for this long.
const STAGING_LIFETIME: Duration = Duration::from_secs(1800);
/// A standby round or a backup may be reading the volume.
const READERS_TIMEOUT: Duration = Duration::from_secs(30);
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Within the staging directory or the image.
const FILES: &str = "staging";

/// A copy of a volume in its new shape. The fields are dropped in their order.
struct Staged {
    sink: Box<dyn Sink + Send>,
    mount: Option<PrivateMount>,
    directory: tempfile::TempDir,
    index: Index,
    shape: Shape,
    /// The id of the volume.
    source: String,
    since: Instant,
}

#[derive(Clone)]
pub(crate) struct Reshaper {
    engine: Engine,
    failover: Failover,
    staged: Arc<Mutex<HashMap<String, Staged>>>,
    locks: NamedLocks,
}

fn failure(name: &str, shape: Shape, error: &CopyError) -> StepFailure {
    let message = match (shape, error) {
        (Shape::Image(size), CopyError::Sync(error)) if error.is_disk_full() => {
            let message = format!("the files of volume `{name}` do not fit into its `size` of {} MiB", size >> 20);
            return StepFailure { message, may_heal: false };
        }
        (_, CopyError::Disk(error)) => format!("cannot {} volume `{name}`: {error}", shape.action()),
        (_, error) => format!("cannot {} volume `{name}`: {}", shape.action(), stack_faults::full_text(error)),
    };
    StepFailure { message, may_heal: true }
}

impl Reshaper {
    pub(crate) fn new(engine: Engine, failover: Failover) -> Self {
        Self { engine, failover, staged: Arc::default(), locks: NamedLocks::default() }
    }

    pub(crate) const fn failover(&self) -> &Failover {
        &self.failover
    }

    /// The part for which the containers keep running.
    pub(crate) async fn prepare(&self, name: &str, shape: Shape) -> Result<(), StepFailure> {
        if shape != Shape::Directory {
            let reject = |reason| StepFailure {
                message: format!("this host cannot have volume `{name}` with `mode: sync`: {reason}"),
                may_heal: false,
            };
            stack_mirror::check_support().map_err(reject)?;
        }
        self.run(name, shape, false).await?;
        let staged = Arc::downgrade(&self.staged);
        if self.staged.lock().contains_key(name) {
            stack_spawn::spawn(async move {
                tokio::time::sleep(STAGING_LIFETIME).await;
                let expire = move || {
                    staged.upgrade().map(|staged| {
                        Vec::from_iter(staged.lock().extract_if(|_, one| one.since.elapsed() >= STAGING_LIFETIME))
                    })
                };
                stack_spawn::spawn_blocking(move || drop(expire())).await
            });
        }
        Ok(())
    }

    /// Gives the volume its shape. No container may run with it.
    pub(crate) async fn finish(&self, name: &str, shape: Shape) -> Result<(), StepFailure> {
        let finished = self.run(name, shape, true).await;
        self.failover.note_new_image();
        finished
    }

    async fn run(&self, name: &str, shape: Shape, is_final: bool) -> Result<(), StepFailure> {
        let guard = self.locks.lock(name).await;
        let present = self.engine.volumes().image(name).map(|image| image.size()).transpose();
        let present = present.map_err(|error| failure(name, shape, &error.into()))?;
        if shape.is_met_by(present) || matches!(self.engine.volumes().inspect(name), Err(VolumeError::Missing { .. })) {
            return Ok(());
        }
        // The old task would be stopped for a change that cannot follow.
        if let Some(container) = self.standalone_user(name).filter(|_| !is_final) {
            let message =
                format!("cannot {} volume `{name}`: container {container} uses it: stop it first", shape.action());
            return Err(StepFailure { message, may_heal: false });
        }
        // Only a file system that was mounted here has an empty journal.
        if present.is_some() {
            self.failover.until_usable(&[name.to_owned()]).await?;
        }
        let (this, own) = (self.clone(), name.to_owned());
        let work = move |cancelled: CancellationToken| {
            let _guard = guard;
            match (shape, present) {
                (Shape::Image(size), Some(_)) => this.grow(&own, size, is_final),
                _ => this.convert(own, shape, is_final, &cancelled),
            }
        };
        blocking(work).await.map_err(|error| failure(name, shape, &error))
    }

    /// A running container with the volume that no rollout stops.
    fn standalone_user(&self, name: &str) -> Option<String> {
        let is_user = |container: &Container| {
            matches!(container.state, ContainerState::Starting | ContainerState::Running { .. })
                && !container.labels.contains_key(TASK_LABEL)
                && self.engine.volume_data().volumes_of(&container.id).iter().any(|own| own == name)
        };
        self.engine.list().into_iter().find(is_user).map(|container| container.name)
    }

    fn claim(&self, name: &str) -> Result<ExclusiveClaim, VolumeDataError> {
        let started = Instant::now();
        loop {
            match self.engine.volume_data().lock_volume(name) {
                Err(VolumeDataError::Volume(VolumeError::Busy { .. })) if started.elapsed() < READERS_TIMEOUT => {
                    std::thread::sleep(READERS_POLL_INTERVAL);
                }
                claim => return claim,
            }
        }
    }

    fn grow(&self, name: &str, size: u64, is_final: bool) -> Result<(), CopyError> {
        let _claim = is_final.then(|| self.claim(name)).transpose()?;
        let lock = self.engine.volumes().lock_image(name)?.ok_or_else(|| CopyError::OtherVolume(name.to_owned()))?;
        lock.image.reserve(size)?;
        if is_final {
            lock.image.detach()?;
            lock.image.grow(size)?;
            tracing::info!(volume = name, size, "enlarged the image of a volume");
        }
        Ok(())
    }

    fn stage(&self, shape: Shape, source: String) -> Result<Staged, CopyError> {
        let directory = self.engine.volumes().scratch_directory()?;
        let mount = match shape {
            Shape::Image(size) => Some(Image::create(directory.path(), size)?.mount_privately()?),
            Shape::Directory => None,
        };
        let files = mount.as_ref().map_or_else(|| directory.path().to_owned(), PrivateMount::root).join(FILES);
        fs::create_dir(&files)?;
        let sink: Box<dyn Sink + Send> = match shape {
            Shape::Image(_) => Box::new(Applier::open(&files, is_kept_in_volume)?),
            Shape::Directory => Box::new(Guarded::open(&files)?),
        };
        Ok(Staged { sink, mount, directory, index: Index::default(), shape, source, since: Instant::now() })
    }

    fn convert(
        &self,
        name: String,
        shape: Shape,
        is_final: bool,
        cancelled: &CancellationToken,
    ) -> Result<(), CopyError> {
        let (volumes, started) = (self.engine.volumes(), Instant::now());
        let _claim = is_final.then(|| self.claim(&name)).transpose()?;
        let (id, earlier) = (volumes.inspect_local(&name)?.id(), self.staged.lock().remove(&name));
        let mut staged =
            earlier.filter(|one| (one.shape, &one.source) == (shape, &id)).map_or_else(|| self.stage(shape, id), Ok)?;
        let source = Source { engine: &self.engine, names: std::slice::from_ref(&name), cancelled };
        let sync = |staged: &Staged| {
            let root = staged.mount.as_ref().map_or_else(|| staged.directory.path().to_owned(), PrivateMount::root);
            io::Result::Ok(nix::unistd::syncfs(File::open(root)?)?)
        };
        if !is_final {
            source.pre_copy(&mut staged.index, &mut *staged.sink)?;
            // The stop then waits only for the last changes.
            sync(&staged)?;
            self.staged.lock().insert(name, Staged { since: Instant::now(), ..staged });
            return Ok(());
        }
        source.scan(&|| false, |scanner| scanner.pass(&mut staged.index, Writers::Stopped, true, &mut *staged.sink))?;
        sync(&staged)?;
        let Staged { sink, mount, directory, .. } = staged;
        drop(sink);
        let new = match mount {
            Some(mount) => {
                let files = mount.root().join(FILES).join(&name).join("_data");
                mount.finish(&files)?;
                directory.path().to_owned()
            }
            None => directory.path().join(FILES).join(&name),
        };
        volumes.exchange(&name, &new)?;
        tracing::info!(volume = name, ?shape, pause_ms = started.elapsed().as_millis(), "converted a volume");
        Ok(())
    }
}
