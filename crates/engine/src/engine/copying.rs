//! Copies from and to containers. Each runs on a thread that has the container's file system mounted; see `copying`.

use std::fs::File;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use stack_shim::accounts;
use stack_shim::protocol::{Request, Response, State};
use tokio::io::AsyncRead;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::Files;
use super::copies::CopyGuard;
use super::stop::ended_within;
use super::{Engine, Slot};
use crate::container::{
    ContainerId, ContainerMountSource, ContainerState, EventKind, NetworkMode, Record, Shim, volumes,
};
use crate::copying::{
    ArchiveStream, Base, ChunkWriter, CopyError, ExtractOptions, ExtractionPointError, PathStat, View, ViewMount,
    ViewPlan, ViewSource, examine, extraction_point, outgoing,
};
use stack_faults::crash_point;
use stack_images::compression::decoder;
use stack_images::owners::Owners;
use stack_images::pack::{PackError, Packer};
use stack_images::stream::{channel, pump};
use stack_images::tar_reader::TarReader;
use stack_images::unpack::{Extraction, UnpackLimits, extract};

/// How long to wait for an exiting container.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a copy reads or writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// The inputs of a copy's thread.
struct Job {
    plan: ViewPlan,
    record: Arc<Record>,
    guard: CopyGuard,
    cancelled: CancellationToken,
    /// Releases the volumes that were mounted for the copy.
    volumes: VolumeUse,
}

/// Volumes that a copy holds in use, like a running container.
struct VolumeUse {
    engine: Engine,
    user: String,
}

impl Drop for VolumeUse {
    fn drop(&mut self) {
        for failure in self.engine.volumes().leave(&self.user) {
            tracing::warn!(failure, "a volume is still mounted after a copy");
        }
    }
}

impl Files<'_> {
    /// The metadata of a path in a container.
    pub async fn stat_path(self, id: &ContainerId, path: &str) -> Result<PathStat, CopyError> {
        let job = self.copy_job(id, Access::Read, true).await?;
        let (id, path) = (id.clone(), path.to_owned());
        on_view(job, move |view, _| Ok(find(&id, view.root()?, &path)?.stat)).await
    }

    /// Archives a path in a container recursively.
    ///
    /// # Errors
    /// Fails if the container or path is missing or inaccessible. Later errors abort the stream.
    pub async fn archive(self, id: &ContainerId, path: &str) -> Result<(PathStat, ArchiveStream), CopyError> {
        let job = self.copy_job(id, Access::Read, true).await?;
        let (writer, stream) = outgoing(job.cancelled.clone());
        let (reported, received) = oneshot::channel();
        let (container, path) = (id.clone(), path.to_owned());
        let work = move |view: &View, _: &Record| {
            let found = match find(&container, view.root()?, &path) {
                Ok(found) => found,
                Err(error) => {
                    // The caller may be gone.
                    let _ = reported.send(Err(error));
                    return Ok(());
                }
            };
            if reported.send(Ok(found.stat)).is_ok() {
                let outcome = write(writer, view.owners(), |packer| packer.tree(found.held.as_fd(), &found.archived));
                report(&container, outcome);
            }
            Ok(())
        };
        let stat = begun(on_view(job, work), received).await?;
        self.engine.emitter().emit(id, EventKind::Archived);
        Ok((stat, stream))
    }

    /// Archives a container's whole file system, without its volumes.
    ///
    /// # Errors
    /// Fails if the container is missing or inaccessible. Later errors abort the stream.
    pub async fn export(self, id: &ContainerId) -> Result<ArchiveStream, CopyError> {
        let job = self.copy_job(id, Access::Read, false).await?;
        let (writer, stream) = outgoing(job.cancelled.clone());
        let (reported, received) = oneshot::channel();
        let container = id.clone();
        let work = move |view: &View, _: &Record| {
            let root = view.root()?;
            if reported.send(Ok(())).is_ok() {
                report(&container, write(writer, view.owners(), |packer| packer.contents(root, b"")));
            }
            Ok(())
        };
        begun(on_view(job, work), received).await?;
        self.engine.emitter().emit(id, EventKind::Exported);
        Ok(stream)
    }

    /// Extracts an archive (plain, gzip, bzip2, xz or Zstandard) into a container's directory. Input after the
    /// archive's end, or after a rejected entry, may be left unread.
    ///
    /// # Errors
    /// Fails if the container or directory is missing or read-only, or the archive is corrupt or malicious. Files
    /// extracted so far are kept.
    pub async fn extract(
        self,
        id: &ContainerId,
        path: &str,
        options: ExtractOptions,
        archive: &mut (impl AsyncRead + Send + Unpin),
    ) -> Result<(), CopyError> {
        let job = self.copy_job(id, Access::Write, true).await?;
        let (writer, mut reader) = channel();
        let cancelled = job.cancelled.clone();
        let (container, path) = (id.clone(), path.to_owned());
        let engine = self.engine.clone();
        let work = move |view: &View, record: &Record| {
            crash_point!("copy.viewed");
            // No fence freezes the daemon, and the volume may fail over during the copy.
            let check_leases = || {
                let names = engine.inner.launcher.leasable_volumes(record);
                let usable = names.iter().try_for_each(|name| engine.volumes().check_usable(name));
                usable.map_err(|source| CopyError::Volume { id: container.clone(), source })
            };
            check_leases()?;
            let root = view.root()?;
            let directory = extraction_point(root, &path).map_err(|error| match error {
                ExtractionPointError::NotADirectory => CopyError::ExtractionPoint,
                ExtractionPointError::Io(source) => path_error(&container, &path, source),
            })?;
            view.check_writable(&directory, record.config.read_only)?;
            let user = record.config.user.as_deref().unwrap_or(&record.image.user);
            // If the container has no user, keep the owners from the archive.
            let owner = match options.as_container_user && !user.is_empty() {
                true => {
                    let found = accounts::look_up(user, &[], root).map_err(|problem| CopyError::User { problem })?;
                    Some((found.uid, found.gid))
                }
                false => None,
            };
            let extraction = Extraction {
                directory: directory.clone(),
                owner,
                keeps_kinds: options.keeps_kinds,
                keeps_directories: false,
                owners: view.owners(),
                devices: false,
                is_volume: false,
            };
            let root = root.try_clone_to_owned().map_err(|source| path_error(&container, "/", source))?;
            let plain = decoder(&mut reader).map_err(|_| CopyError::Broken)?;
            extract(&mut TarReader::new(plain), root, UnpackLimits::default(), extraction)?;
            view.sync_mounts(view.root()?, &directory).map_err(|source| path_error(&container, &path, source))?;
            crash_point!("copy.extracted");
            check_leases()
        };
        let mut copy = Box::pin(on_view(job, work));
        tokio::select! {
            outcome = &mut copy => outcome?,
            // A stalled client must not block the container's next start, which cancels the upload.
            _ = cancelled.run_until_cancelled(pump(archive, writer)) => copy.await?,
        }
        self.engine.emitter().emit(id, EventKind::Extracted);
        Ok(())
    }

    /// Decides how to access a container's files, and holds the locks that keep that valid until the copy ends.
    async fn copy_job(self, id: &ContainerId, access: Access, with_volumes: bool) -> Result<Job, CopyError> {
        let missing = || CopyError::Missing { id: id.clone() };
        loop {
            let slot = self.engine.slot(id).ok_or_else(missing)?;
            let mut guard = slot.copies.share().await;
            let base = match slot.current() {
                ContainerState::Removing => return Err(missing()),
                ContainerState::Running { pid, .. } => match self.namespaces_of(&slot, pid).await {
                    Some((mounts, users)) => Base::Running { mounts, users: users.zip(slot.record().users) },
                    None => {
                        // The container is exiting, so its files will be available shortly.
                        drop(guard);
                        if !ended_within(&slot, EXIT_TIMEOUT).await {
                            let source = std::io::Error::other("its shim is not responding");
                            return Err(CopyError::View { action: "reach its processes", id: id.clone(), source });
                        }
                        continue;
                    }
                },
                // The lock prevents new starts. A start that began earlier has already set the state.
                ContainerState::Starting | ContainerState::Created | ContainerState::Exited(_) => match access {
                    Access::Read => Base::Read,
                    Access::Write => {
                        drop(guard);
                        guard = slot.copies.alone().await;
                        if matches!(slot.current(), ContainerState::Running { .. } | ContainerState::Removing) {
                            continue;
                        }
                        Base::Written
                    }
                },
            };
            let record = slot.record();
            let volumes = VolumeUse { engine: self.engine.clone(), user: user_name() };
            let is_running = matches!(base, Base::Running { .. });
            let (engine, known, user) = (self.engine.clone(), Arc::clone(&record), volumes.user.clone());
            let failed = |source| CopyError::View { action: "find its volumes", id: id.clone(), source };
            let find = move || {
                let failed = |source| CopyError::View { action: "mount the layers", id: known.id.clone(), source };
                engine.image_mounts().mount_layers(&known).map_err(failed)?;
                if with_volumes {
                    engine.files().view_mounts(&known, is_running, access, &user)
                } else {
                    Ok(Vec::new())
                }
            };
            let mounts =
                stack_spawn::spawn_blocking(find).await.map_err(|error| failed(std::io::Error::other(error)))??;
            crash_point!("copy.volumes");
            let plan = ViewPlan {
                working_dir: record.config.working_dir.clone().filter(|_| record.starts == 0),
                id: id.clone(),
                overlay: record.overlay.clone(),
                base,
                mounts,
                mountpoint: self.engine.inner.launcher.records.directory(id),
            };
            return Ok(Job { plan, record, guard, cancelled: slot.copies.cancelled(), volumes });
        }
    }

    /// A running container's mount namespace, and its user namespace if it has one. `None` if it has exited.
    async fn namespaces_of(self, slot: &Slot, pid: i32) -> Option<(OwnedFd, Option<OwnedFd>)> {
        let open = |name: &str| File::open(format!("/proc/{pid}/ns/{name}")).ok().map(OwnedFd::from);
        let mounts = open("mnt")?;
        let users = if slot.record().users.is_some() { Some(open("user")?) } else { None };
        // Confirm that the shim has not reaped the process, which rules out pid reuse.
        let mut shim = Shim::connect(&self.engine.inner.launcher.run_directory(&slot.record().id)).await.ok()?;
        match shim.ask(&Request::Describe).await {
            Ok(Some(Response::State(State::Running { pid: now, .. }))) if now == pid => Some((mounts, users)),
            _ => None,
        }
    }

    /// A container's mounts, except for tmpfs. Volumes are acquired on behalf of `user`.
    fn view_mounts(
        self,
        record: &Record,
        is_running: bool,
        access: Access,
        user: &str,
    ) -> Result<Vec<ViewMount>, CopyError> {
        let id = &record.id;
        let config = &record.config;
        let mut all = Vec::new();
        for volume in volumes(id, config, &record.image) {
            let failed = |source| CopyError::Volume { id: id.clone(), source };
            let owner = volume.anonymous.then_some(id.as_str());
            if !volume.anonymous && record.starts > 0 {
                self.engine.volumes().check_remains(&volume.name).map_err(failed)?;
            }
            let data = self.engine.volumes().ensure_own(&volume.name, &volume.description, owner).map_err(failed)?;
            self.engine.volumes().mount(&volume.name, user).map_err(failed)?;
            let asked = config.mounts.iter().find(|mount| mount.target == volume.target);
            let (subpath, no_copy) = match asked.map(|mount| &mount.source) {
                Some(ContainerMountSource::Volume { subpath, no_copy, .. }) => (subpath.clone(), *no_copy),
                _ => (None, false),
            };
            all.push(ViewMount {
                target: volume.target,
                source: ViewSource::Path(data),
                recursive: false,
                read_only: asked.is_some_and(|mount| mount.read_only),
                copy_up: !no_copy && subpath.is_none(),
                mapped: true,
                subpath,
            });
        }
        for mount in &config.mounts {
            let ContainerMountSource::Bind { path, non_recursive, mapped, create_host_path, .. } = &mount.source else {
                continue;
            };
            if *create_host_path && !path.exists() {
                let failed =
                    |source| CopyError::View { action: "create the source of a mount", id: id.clone(), source };
                std::fs::create_dir_all(path).map_err(failed)?;
            }
            all.push(ViewMount {
                target: mount.target.clone(),
                source: ViewSource::Path(path.clone()),
                subpath: None,
                recursive: !non_recursive,
                read_only: mount.read_only,
                copy_up: false,
                mapped: *mapped,
            });
        }
        // A running container already has these paths mounted. Skip them for writes too, since an archive could not
        // replace a mountpoint.
        let paths = if is_running || access == Access::Write { Default::default() } else { self.paths_of(id) };
        for (target, path) in
            [("/etc/hosts", paths.hosts), ("/etc/hostname", paths.hostname), ("/etc/resolv.conf", paths.resolver)]
        {
            let is_covered = all.iter().any(|mount| std::path::Path::new(target).starts_with(&mount.target));
            all.extend(path.filter(|_| !is_covered).map(|path| ViewMount {
                target: target.to_owned(),
                source: ViewSource::Path(path),
                subpath: None,
                recursive: false,
                read_only: true,
                copy_up: false,
                mapped: false,
            }));
        }
        for mounted in &record.mounted_images {
            let asked = config.mounts.iter().find(|mount| mount.target == mounted.target);
            let subpath = match asked.map(|mount| &mount.source) {
                Some(ContainerMountSource::Image { subpath, .. }) => subpath.clone(),
                _ => None,
            };
            all.push(ViewMount {
                target: mounted.target.clone(),
                source: ViewSource::Image(mounted.layers.clone()),
                subpath,
                recursive: false,
                read_only: true,
                copy_up: false,
                mapped: false,
            });
        }
        if is_running && !matches!(config.network_mode, NetworkMode::Container(_)) {
            let directory = self.engine.inner.launcher.records.directory(id);
            for name in ["hosts", "hostname", "resolv.conf"] {
                let target = format!("/etc/{name}");
                let source = directory.join(name);
                if !all.iter().any(|mount| mount.target == target) && source.exists() {
                    all.push(ViewMount {
                        target,
                        source: ViewSource::Path(source),
                        subpath: None,
                        recursive: false,
                        read_only: false,
                        copy_up: false,
                        mapped: true,
                    });
                }
            }
        }
        // Mount parents first, or they would hide their children.
        all.sort_by_key(|mount| mount.target.trim_end_matches('/').matches('/').count());
        Ok(all)
    }
}

/// A unique name for holding volumes.
fn user_name() -> String {
    static COPIES: AtomicU64 = AtomicU64::new(0);
    format!("copy {}", COPIES.fetch_add(1, Ordering::Relaxed))
}

fn find(id: &ContainerId, root: BorrowedFd<'_>, path: &str) -> Result<crate::copying::Resolved, CopyError> {
    examine(root, path).map_err(|source| path_error(id, path, source))
}

fn path_error(id: &ContainerId, path: &str, source: std::io::Error) -> CopyError {
    let path = path.chars().take(4096).collect();
    match source.raw_os_error() {
        Some(libc::ENOENT) => CopyError::NotFound { path, id: id.clone() },
        Some(libc::ENOTDIR) => CopyError::NotADirectory { path, id: id.clone() },
        _ => CopyError::Path { path, id: id.clone(), source },
    }
}

fn write(
    writer: ChunkWriter,
    owners: Owners,
    pack: impl FnOnce(&mut Packer<ChunkWriter>) -> Result<(), PackError>,
) -> Result<(), PackError> {
    let mut packer = Packer::with_owners(writer, owners);
    pack(&mut packer)?;
    Ok(packer.finish()?.finish()?)
}

/// Logs why an archive failed, since the client only sees the stream abort.
fn report(id: &ContainerId, outcome: Result<(), PackError>) {
    match outcome {
        Ok(()) => {}
        Err(PackError::Write(error)) => {
            tracing::debug!(container = %id, %error, "the client disconnected during an archive download")
        }
        Err(error) => {
            tracing::warn!(container = %id, error = stack_faults::full_text(&error), "an archive download failed");
        }
    }
}

/// Runs `work` with a view on a dedicated thread, and returns once the view is unmounted.
async fn on_view<T: Send + 'static>(
    job: Job,
    work: impl FnOnce(&View, &Record) -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    let (response, answered) = oneshot::channel();
    let id = job.plan.id.clone();
    let run = move || {
        let Job { plan, record, guard, cancelled: _, volumes } = job;
        // Use a second thread: the view's thread leaves the host's mount namespace permanently, but the volumes must be
        // released in that namespace.
        let viewing = || View::open(plan).and_then(|view| work(&view, &record));
        let outcome = std::thread::scope(|scope| scope.spawn(viewing).join()).unwrap_or(Err(CopyError::Broken));
        crash_point!("copy.ended");
        // Release in this order, so that the next user of the container's files finds nothing mounted.
        drop(volumes);
        drop(guard);
        // The caller may be gone.
        let _ = response.send(outcome);
    };
    let spawned = std::thread::Builder::new().name("container-files".to_owned()).spawn(run);
    spawned.map_err(|source| CopyError::View { action: "start a thread", id, source })?;
    answered.await.unwrap_or(Err(CopyError::Broken))
}

/// Runs a copy in the background, and returns once it has started or failed.
async fn begun<T: Send + 'static>(
    copy: impl Future<Output = Result<(), CopyError>> + Send + 'static,
    received: oneshot::Receiver<Result<T, CopyError>>,
) -> Result<T, CopyError> {
    let copy = stack_spawn::spawn(copy);
    match received.await {
        Ok(begun) => begun,
        // The copy ended before reporting its start.
        Err(_) => match copy.await {
            Ok(Err(error)) => Err(error),
            Ok(Ok(())) | Err(_) => Err(CopyError::Broken),
        },
    }
}
