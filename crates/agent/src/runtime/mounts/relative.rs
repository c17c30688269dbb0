//! The volumes of relative mounts on this host: keeps their shipped files up to date, and detects a container's first
//! write.
//!
//! During an update, containers of two versions share a volume. The volume has the files of the newest running
//! container, so the old files are restored when a failed update is rolled back.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use stack_api::error::full_text;
use stack_engine::container::{Container, ContainerConfig, ContainerId, ContainerMountSource, ContainerState};
use stack_engine::{Engine, ImageFiles};
use stack_images::content::Lease;
use stack_images::{Reach, Reference};
use stack_model::shipping::{Conflict, Listing, REPOSITORY, SINGLE_FILE, ShippedFiles};
use stack_model::{AssignedTask, Digest, TaskSpec};
use stack_shipping::{Mountpoint, Unpacked, VolumeFiles};
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::layout::{self, Backing};
use crate::reconcile::host::StepFailure;

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between scans, as a multiple of a scan's duration.
const SCAN_PAUSE_FACTOR: u32 = 30;

/// Exclusive access to the shipped files of a volume.
pub(crate) type Locked = OwnedMutexGuard<VolumeFiles>;

#[derive(Default)]
struct VolumesState {
    volumes: HashMap<String, Arc<tokio::sync::Mutex<VolumeFiles>>>,
    written: HashSet<String>,
    /// For each container, the start count of the run after whose exit its volumes were last scanned.
    scanned_exits: HashMap<ContainerId, u64>,
    /// Of the reconcile loop, which reports first writes.
    wake: Option<Arc<Notify>>,
}

/// The volumes of relative mounts on this host. Cheap to clone.
#[derive(Clone)]
pub struct RelativeVolumes {
    engine: Engine,
    known: Arc<Mutex<VolumesState>>,
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    stack_spawn::spawn_blocking(work).await?
}

fn other(error: impl std::error::Error + 'static) -> io::Error {
    io::Error::other(full_text(&error))
}

fn failure(source: &str) -> impl Fn(io::Error) -> StepFailure {
    move |error| StepFailure { message: format!("cannot provide the files for `{source}`: {error}"), may_heal: true }
}

const fn is_running(container: &Container) -> bool {
    matches!(container.state, ContainerState::Starting | ContainerState::Running { .. })
}

/// The newest running container of each volume, with its creation time.
fn newest_users(containers: &[Container]) -> BTreeMap<String, (u64, Backing)> {
    let mut running: Vec<&Container> = containers.iter().filter(|container| is_running(container)).collect();
    running.sort_by_key(|container| container.created_at);
    let of = |container: &Container| {
        let created_at = container.created_at;
        layout::read(&container.config).into_iter().map(move |backing| (backing.volume.clone(), (created_at, backing)))
    };
    running.into_iter().flat_map(of).collect()
}

/// The paths in a volume that are sources or targets of the mounts of running containers. `None` if none has the volume.
fn mounted_paths(containers: &[Container], volume: &str) -> Option<BTreeSet<String>> {
    let backings = containers.iter().filter(|one| is_running(one)).flat_map(|one| layout::read(&one.config));
    let mut users = backings.filter(|backing| backing.volume == volume).peekable();
    users.peek()?;
    Some(users.flat_map(|backing| backing.mountpoints).map(|mountpoint| mountpoint.path).collect())
}

impl RelativeVolumes {
    /// Create only one instance per engine, since the instance owns the volume locks.
    #[must_use]
    pub fn new(engine: Engine) -> Self {
        Self { engine, known: Arc::default() }
    }

    pub(crate) const fn engine(&self) -> &Engine {
        &self.engine
    }

    fn known(&self) -> MutexGuard<'_, VolumesState> {
        self.known.lock()
    }

    async fn lock(&self, volume: &str) -> io::Result<Locked> {
        let (data, record) = self.engine.volumes().shipped_paths(volume).map_err(other)?;
        let new = || Arc::new(VolumeFiles::new(data, record).into());
        let files = Arc::clone(self.known().volumes.entry(volume.to_owned()).or_insert_with(new));
        Ok(files.lock_owned().await)
    }

    /// Fetches the images of a task's shipped files from other hosts.
    pub(crate) async fn pull(&self, spec: &TaskSpec) -> Result<(), StepFailure> {
        for mount in spec.container.relative_mounts.values() {
            if let Some(files) = mount.shipped() {
                self.pull_image(&files.image).await.map_err(failure(&mount.source))?;
            }
        }
        Ok(())
    }

    async fn pull_image(&self, image: &Digest) -> io::Result<()> {
        if self.engine.images().get(image.as_str()).is_err() {
            let reference: Reference = format!("{REPOSITORY}@{image}").parse().map_err(other)?;
            let pulled = self.engine.images().pull_for_task(&reference, None, Reach::Cluster, &|_progress| {}).await;
            let remedy = "run `stack deploy` to upload them again";
            pulled.map_err(|error| io::Error::other(format!("{}; {remedy}", full_text(&error))))?;
        }
        Ok(())
    }

    async fn open(&self, files: &ShippedFiles) -> io::Result<(Unpacked, Lease)> {
        self.pull_image(&files.image).await?;
        let (images, digest) = (self.engine.images().clone(), files.image.clone());
        blocking(move || {
            let lease = images.lease(&digest).map_err(other)?;
            let layers = images.get(digest.as_str()).map_err(other)?.layers;
            images.mount_layers(&layers).map_err(other)?;
            let layer =
                layers.first().ok_or_else(|| io::Error::other("the image that holds the files has no layer"))?;
            Ok((Unpacked::open(layer)?, lease))
        })
        .await
    }

    /// Resolves a container's user to ids. An unknown name is not an error here, because the container start reports it
    /// more clearly.
    async fn owner(&self, image: Digest, user: String) -> io::Result<(u32, u32)> {
        if user.is_empty() {
            return Ok((0, 0));
        }
        let engine = self.engine.clone();
        blocking(move || {
            let scratch = tempfile::tempdir_in(engine.run_directory())?;
            let files = ImageFiles::read(engine.images(), &image, scratch).map_err(other)?;
            Ok(files.files().owner(&user).unwrap_or_default())
        })
        .await
    }

    /// Populates a new container's volumes and completes its mounts.
    pub(crate) async fn configure(
        &self,
        assigned: &AssignedTask,
        config: &mut ContainerConfig,
    ) -> Result<(), StepFailure> {
        let (spec, generation) = (&assigned.spec, assigned.claim.as_ref().map_or(0, |claim| claim.generation));
        let mut backings = Vec::new();
        if !spec.container.relative_mounts.is_empty() {
            let (image, defaults) = super::image_of(&self.engine, config)?;
            let user = config.user.clone().unwrap_or(defaults.user);
            let owner = self.owner(image, user).await.map_err(|error| StepFailure::retryable(&error))?;
            for (key, mount) in &spec.container.relative_mounts {
                let Some(volume) = spec.volumes.get(key).and_then(|volume| volume.name.clone()) else { continue };
                let mountpoints = layout::subdirectories(config, &volume, owner);
                let backing = Backing { volume, mount: mount.clone(), owner, mountpoints, generation };
                if self.attach(&backing, config, &defaults.volumes).await.map_err(failure(&mount.source))? {
                    backings.push(backing);
                }
            }
            // Only now is it known which mounts are files.
            let targets = targets(config, &defaults.volumes);
            for backing in &mut backings {
                let nested = layout::nested(config, &backing.volume, &targets).into_iter();
                let mountpoint = |(path, is_file): (String, &bool)| Mountpoint { path, is_file: *is_file, owner: None };
                backing.mountpoints.extend(nested.map(mountpoint));
            }
        }
        // All containers take the locks in the same order.
        backings.sort_by(|one, other| one.volume.cmp(&other.volume));
        backings.dedup_by(|one, other| one.volume == other.volume);
        layout::write(config, &backings);
        Ok(())
    }

    /// Returns whether the mount needs its volume. Files that no service can write are mounted straight from their
    /// image, so each service version has its own and nothing is copied.
    async fn attach(&self, backing: &Backing, config: &mut ContainerConfig, of_image: &[String]) -> io::Result<bool> {
        let Backing { volume, mount, owner, .. } = backing;
        if let Some(shipped) = mount.shipped()
            && !mount.writable
            && layout::is_read_only(config, volume)
            // External runtimes cannot mount an image subpath.
&& config.runtime.is_none()
            && self.engine.volumes().inspect(volume).is_err()
            && layout::nested(config, volume, &targets(config, of_image)).is_empty()
        {
            let (files, _lease) = self.open(shipped).await?;
            if owner.0 == 0 || files.is_world_readable() {
                layout::mount_image(config, volume, shipped.image.as_str(), files.listing.contains_key(SINGLE_FILE));
                return Ok(false);
            }
        }
        let files = self.update(self.lock(volume).await?, backing, true).await?;
        layout::mount_volume(config, backing, files.is_single_file());
        Ok(true)
    }

    /// Updates a volume to a container's shipped files. `retry_conflicts` merges the same version again if it had
    /// conflicts.
    async fn update(&self, mut files: Locked, backing: &Backing, retry_conflicts: bool) -> io::Result<Locked> {
        let Backing { volume, mount, owner, mut mountpoints, .. } = backing.clone();
        let outdated = match mount.shipped() {
            Some(shipped) if !files.has_version(&shipped.listing, retry_conflicts)? => {
                Some((shipped.listing.clone(), self.open(shipped).await?))
            }
            Some(_) | None => None,
        };
        let this = self.clone();
        blocking(move || {
            if this.engine.volumes().inspect(&volume).is_err() {
                this.known().written.remove(&volume);
                this.engine.volumes().ensure(&volume, &BTreeMap::new(), None).map_err(other)?;
            }
            if mount.is_for_data() {
                files.mark_written()?;
            }
            if let Some((version, (unpacked, _lease))) = outdated {
                this.engine.volumes().begin_use(&volume).map_err(other)?;
                let mounted = mounted_paths(&this.engine.list(), &volume);
                let conflicts = files.update(&version, &unpacked, owner, mounted.as_ref(), mount.is_for_data())?.len();
                tracing::info!(volume, conflicts, "updated the files of a relative mount");
            }
            // The shim copies the image's files only into an empty volume.
            mountpoints.retain(|mountpoint| mountpoint.owner.is_some() || mount.shipped().is_some() || !mount.writable);
            files.make_mountpoints(&mountpoints)?;
            Ok(files)
        })
        .await
    }

    /// Updates the volumes to a starting container's shipped files. The caller holds the locks until it is running.
    pub(crate) async fn before_start(&self, id: &ContainerId) -> Result<Vec<Locked>, StepFailure> {
        let mut locks = Vec::new();
        let Some(container) = self.engine.inspect(id) else { return Ok(locks) };
        for mut backing in layout::read(&container.config) {
            let files = self.lock(&backing.volume).await.map_err(failure(&backing.mount.source))?;
            let newest = newest_users(&self.engine.list()).remove(&backing.volume);
            if let Some((_, newer)) = newest.filter(|(created_at, _)| *created_at > container.created_at) {
                backing.mount = newer.mount;
            }
            locks.push(self.update(files, &backing, false).await.map_err(failure(&backing.mount.source))?);
        }
        Ok(locks)
    }

    /// Scans a volume for writes. Wakes the reconcile loop at the first one.
    async fn scan(&self, Backing { volume, generation, .. }: &Backing) -> io::Result<()> {
        if self.known().written.contains(volume) || self.engine.volumes().inspect(volume).is_err() {
            return Ok(());
        }
        let (mut files, volumes) = (self.lock(volume).await?, self.engine.volumes().clone());
        let (name, generation) = (volume.clone(), (*generation).max(1));
        let is_written = blocking(move || {
            let is_written = files.is_written()?;
            // The generation tells the controllers that this copy has data, also when they know no task of it.
            if is_written && let Err(error) = volumes.raise_generation(&name, generation) {
                tracing::warn!(volume = name, error = full_text(&error), "cannot record the first write to a volume");
            }
            Ok(is_written)
        });
        if is_written.await? && self.known().written.insert(volume.clone()) {
            self.known().wake.iter().for_each(|wake| wake.notify_one());
        }
        Ok(())
    }

    /// Finds the writes that no running container shows: those of a one-off container, and files copied into an ended task.
    pub(crate) async fn scan_all(&self, container: &Container) {
        for backing in layout::read(&container.config) {
            if let Err(error) = self.scan(&backing).await {
                tracing::warn!(volume = backing.volume, error = full_text(&error), "cannot scan a volume");
            }
        }
    }

    /// A container's volumes that hold data. For an exited container the result is exact, because the leader uses it to
    /// place the successor and programs may write during shutdown.
    pub(crate) async fn written(&self, container: &Container) -> BTreeSet<String> {
        let backings = layout::read(&container.config);
        if !backings.is_empty() && matches!(container.state, ContainerState::Exited(_)) {
            let scanned = self.known().scanned_exits.insert(container.id.clone(), container.starts);
            for backing @ Backing { volume, .. } in backings.iter().filter(|_| scanned != Some(container.starts)) {
                if let Err(error) = self.scan(backing).await {
                    tracing::warn!(
                        volume,
                        error = full_text(&error),
                        "cannot scan a volume; assuming that it was written to"
                    );
                    self.known().written.insert(volume.clone());
                }
            }
        }
        let known = self.known();
        backings.into_iter().map(|backing| backing.volume).filter(|volume| known.written.contains(volume)).collect()
    }

    /// Tracks the running containers until `stop`. Wakes the reconcile loop after a first write.
    pub async fn run(self, wake: Arc<Notify>, stop: CancellationToken) {
        self.known().wake = Some(wake);
        let mut is_first = true;
        loop {
            let mut scanning = Duration::ZERO;
            // Skip listing containers on hosts without such volumes.
            let has_any = std::mem::take(&mut is_first) || !self.known().volumes.is_empty();
            let users = if has_any { newest_users(&self.engine.list()) } else { BTreeMap::new() };
            for (volume, (_, backing)) in users {
                if let Err(error) = self.follow(&backing).await {
                    tracing::warn!(volume, error = full_text(&error), "cannot update the files of a relative mount");
                }
                let begun = Instant::now();
                if let Err(error) = self.scan(&backing).await {
                    tracing::warn!(volume, error = full_text(&error), "cannot scan a volume");
                }
                scanning += begun.elapsed();
            }
            let pause = (scanning * SCAN_PAUSE_FACTOR).clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL);
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    async fn follow(&self, seen: &Backing) -> io::Result<()> {
        let mut files = self.lock(&seen.volume).await?;
        let Some(shipped) = seen.mount.shipped() else { return Ok(()) };
        // A newer container may have started while this waited for the lock.
        if !files.has_version(&shipped.listing, false)?
            && let Some((_, newest)) = newest_users(&self.engine.list()).get(&seen.volume)
        {
            self.update(files, newest, false).await?;
        }
        Ok(())
    }

    /// The conflicts that new files would have in a volume of this host, and whether a container has written to it.
    pub(crate) async fn preview(
        &self,
        volume: &str,
        desired: Option<Listing>,
        is_for_data: bool,
    ) -> io::Result<(Vec<Conflict>, bool)> {
        if self.engine.volumes().inspect(volume).is_err() {
            return Ok((Vec::new(), false));
        }
        let mut files = self.lock(volume).await?;
        blocking(move || {
            let conflicts = desired.map(|desired| files.conflicts(&desired, is_for_data)).transpose()?;
            Ok((conflicts.unwrap_or_default(), files.is_written()?))
        })
        .await
    }

    /// Removes a volume that only has unchanged shipped files. With `ignore_ended`, exited containers that use it do
    /// not prevent that.
    pub(crate) async fn discard_unwritten(&self, volume: &str, ignore_ended: bool) -> io::Result<()> {
        let (_, record) = self.engine.volumes().shipped_paths(volume).map_err(other)?;
        if !record.exists() {
            return Ok(());
        }
        let mut files = self.lock(volume).await?;
        let (engine, volume) = (self.engine.clone(), volume.to_owned());
        blocking(move || {
            let has_ended = |id: &String| {
                let container = id.parse().ok().and_then(|id| engine.inspect(&id));
                container.is_none_or(|container| matches!(container.state, ContainerState::Exited(_)))
            };
            let users = engine.volume_users().remove(&volume).unwrap_or_default();
            let is_unused = users.iter().all(|id| ignore_ended && has_ended(id));
            // A restored or moved volume always counts as data.
            let is_made_here = engine.volumes().inspect(&volume).is_ok_and(|found| found.generation == 0);
            if is_unused && is_made_here && !files.is_written()? {
                engine.volumes().remove(&volume, Vec::new()).map_err(other)?;
            }
            Ok(())
        })
        .await
    }

    /// Cleans up after a removed container.
    pub(crate) async fn release(&self, container: &Container) {
        self.known().scanned_exits.remove(&container.id);
        self.scan_all(container).await;
        for Backing { volume, .. } in layout::read(&container.config) {
            if let Err(error) = self.discard_unwritten(&volume, false).await {
                tracing::warn!(volume, error = full_text(&error), "cannot remove the unused files of a relative mount");
            }
            // Drop the volume's cached record and digests, which can be large.
            let mut known = self.known();
            let is_idle = known.volumes.get(&volume).is_some_and(|files| Arc::strong_count(files) == 1);
            if is_idle && self.engine.volumes().inspect(&volume).is_err() {
                known.volumes.remove(&volume);
            }
        }
    }
}

/// The targets of all mounts of a container, and whether each is a file.
fn targets(config: &ContainerConfig, of_image: &[String]) -> Vec<(String, bool)> {
    let is_file = |source: &ContainerMountSource| match source {
        ContainerMountSource::Bind { path, .. } => path.metadata().is_ok_and(|metadata| !metadata.is_dir()),
        ContainerMountSource::Volume { subpath, .. } | ContainerMountSource::Image { subpath, .. } => {
            subpath.as_ref().is_some_and(|subpath| subpath.ends_with(SINGLE_FILE))
        }
        ContainerMountSource::Tmpfs { .. } => false,
    };
    let mounts = config.mounts.iter().map(|mount| (mount.target.clone(), is_file(&mount.source)));
    mounts.chain(of_image.iter().map(|target| (target.clone(), false))).collect()
}
