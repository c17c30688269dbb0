//! The engine: manages one host's containers, from their records to their running shims.
//!
//! A container's start, cleanup and removal are mutually exclusive. Signals, waits, logs and execs do not wait for
//! them. After a crash, the next engine queries the shims for the current state.

mod adoption;
mod building;
mod changes;
mod commit;
mod copies;
mod copying;
mod dial;
mod difference;
mod events;
mod execs;
mod fencing;
mod health_store;
mod image_files;
mod index;
mod labels;
mod log_forwarding;
mod mounted_images;
mod networking;
mod open;
mod paths;
mod pause;
mod reader_pause;
mod shutdown;
mod socket_mounts;
mod stop;
mod streams;
mod subsystems;
mod supervision;
mod users;
mod volume_data;

pub use changes::ContainerChange;
use copies::Copies;
pub use difference::Difference;
use events::subject_of;
pub use image_files::{ImageFiles, ImageFilesError};
use index::Index;
pub use networking::ConnectError;
use parking_lot::Mutex;
pub use paths::ContainerPaths;
pub use subsystems::{Emitter, Execs, Files, Isolation, LogForwarding, Networking, Streams, VolumeData};
use subsystems::{ImageMounts, Supervisor};
pub use volume_data::{Consistency, Form, PausedVolumes};

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;

use crate::apparmor::AppArmor;
use crate::cgroup::{self, Hierarchies, Usage};
use crate::container::{
    Container, ContainerConfig, ContainerId, ContainerMount, ContainerMountSource, ContainerState, CreateError,
    EventKind, ExecCommand, ExecError, ExecId, ExecOutcome, ExitStatus, HealthState, Launched, Launcher, Phases,
    Prober, Record, RecordedState, RemoveError, Roots, Runtimes, Shim, StartError, UserNamespaces, WaitError, Waiting,
};
use crate::events::Events;
use crate::logs::{self, LogError, LogQuery, LogStream};
use crate::metrics::Metrics;
use crate::selinux::SelinuxMode;
use crate::volume::{VolumeError, Volumes};
use stack_faults::crash_point;
use stack_images::{ImageStore, LayerForm, RegistryConfig};
use stack_network::dns::NameServers;
use stack_network::overlay::{Overlay, OverlayEndpoint};
use stack_network::{NetworkConfig, Networks};

/// How long a removal waits for log readers to open the log files.
const LOG_READERS: Duration = Duration::from_secs(1);

/// An engine's directories and container settings.
#[derive(Debug, Clone)]
pub struct ContainersConfig {
    /// Persistent state: `/var/lib/stack`.
    pub root: PathBuf,
    /// State that does not survive a reboot: `/run/stack`.
    pub run: PathBuf,
    /// The `stack-shim` binary.
    pub shim: PathBuf,
    /// The parent of the containers' cgroups. A relative path is under this process's cgroups.
    pub cgroup_parent: PathBuf,
    /// Container Device Interface spec directories; the last takes precedence. Empty disables CDI.
    pub cdi_directories: Vec<PathBuf>,
    /// How long a starting engine waits for the shim of a running container to respond.
    pub shim_timeout: Duration,
    /// External runtimes by name.
    pub runtimes: Runtimes,
    /// User namespace settings.
    pub users: UserNamespaces,
    /// Whether containers are labelled for SELinux.
    pub selinux: SelinuxMode,
}

impl ContainersConfig {
    /// The default [`shim_timeout`](Self::shim_timeout).
    pub const SHIM_TIMEOUT: Duration = Duration::from_secs(30);
}

/// The complete engine configuration.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    pub containers: ContainersConfig,
    /// How images are pulled.
    pub registry: RegistryConfig,
    /// How new image layers are stored.
    pub layers: LayerForm,
    pub network: NetworkConfig,
}

/// Options for removing a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoveOptions {
    /// Kill it first if it is running.
    pub force: bool,
    /// Also remove its anonymous volumes.
    pub volumes: bool,
}

/// When a removal deletes the files of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deletion {
    /// Before its event, so that a failure leaves a container for a retry.
    BeforeEvent,
    /// After its event, for which `docker run --rm` waits. The next engine deletes what a failure or a crash leaves.
    AfterEvent,
}

/// One host's container engine. Clones share their state.
#[derive(Clone)]
pub struct Engine {
    inner: Arc<Inner>,
}

struct Inner {
    launcher: Launcher,
    images: ImageStore,
    roots: Arc<dyn Roots>,
    containers: Mutex<Index<Arc<Slot>>>,
    execs: Mutex<BTreeMap<ExecId, Arc<execs::ExecSlot>>>,
    events: Events,
    metrics: Metrics,
    warnings: Mutex<Vec<String>>,
    /// The host is shutting down, so restart policies are suspended.
    ending: AtomicBool,
}

/// The in-memory state of one container.
struct Slot {
    /// Held while the container is being changed.
    turn: tokio::sync::Mutex<()>,
    data: Mutex<Data>,
    state: watch::Sender<ContainerState>,
    /// Whether the container's log may still grow.
    writing: watch::Sender<bool>,
    /// Clients that attached before the container started.
    waiting: Waiting,
    /// Its start has yet to read the deadline of its lease, so it will find the newest one.
    awaits_lease: AtomicBool,
    /// Copies in progress.
    copies: Copies,
    /// Read-locked during a restart, so that its stop phase does not trigger auto-removal.
    restarts: Arc<tokio::sync::RwLock<()>>,
    /// Read-locked by log readers until they have opened the files.
    log_names: Arc<tokio::sync::RwLock<()>>,
    /// The status of log forwarding, once it has started.
    delivery: OnceLock<logs::delivery::Status>,
}

struct Data {
    record: Arc<Record>,
    health: Option<HealthState>,
    prober: Option<Prober>,
    notes: Vec<String>,
    /// Set while its processes are frozen.
    pause: Option<pause::Pause>,
    fence: fencing::Fence,
    /// A restart scheduled by its policy.
    pending: Option<tokio::task::AbortHandle>,
    /// The previous exit, if the restart policy triggered the last start.
    restarted_after: Option<ExitStatus>,
    /// The last restart backoff.
    last_backoff: Option<Duration>,
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl Slot {
    fn new(record: Record, state: ContainerState) -> Self {
        let data = Data {
            record: Arc::new(record),
            health: None,
            prober: None,
            notes: Vec::new(),
            pause: None,
            fence: fencing::Fence::None,
            pending: None,
            restarted_after: None,
            last_backoff: None,
        };
        let running = matches!(state, ContainerState::Running { .. });
        Self {
            turn: tokio::sync::Mutex::new(()),
            data: Mutex::new(data),
            state: watch::channel(state).0,
            writing: watch::channel(running).0,
            waiting: Waiting::default(),
            awaits_lease: AtomicBool::new(false),
            copies: Copies::default(),
            restarts: Arc::default(),
            log_names: Arc::default(),
            delivery: OnceLock::new(),
        }
    }

    fn record(&self) -> Arc<Record> {
        Arc::clone(&self.data.lock().record)
    }

    fn current(&self) -> ContainerState {
        self.state.borrow().clone()
    }

    fn set(&self, state: ContainerState) {
        self.set_and_emit(state, || {});
    }

    /// Atomically sets the state and emits an event, so that the event precedes those of tasks waiting for the state.
    /// `emit` runs under the state's lock and must not read it.
    fn set_and_emit(&self, state: ContainerState, emit: impl FnOnce()) {
        // The log stays open until the container exits.
        self.writing.send_replace(matches!(state, ContainerState::Starting | ContainerState::Running { .. }));
        self.state.send_modify(|current| {
            emit();
            *current = state;
        });
    }
}

impl Engine {
    /// Warnings from opening the engine, and current log forwarding problems.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut all = self.inner.warnings.lock().clone();
        all.extend(self.log_forwarding().warnings());
        all.extend(self.inner.launcher.confining.apparmor.warning());
        all.extend(self.inner.launcher.confining.selinux.warning());
        all
    }

    /// The directory of all persistent state: `/var/lib/stack`.
    #[must_use]
    pub fn state_directory(&self) -> &Path {
        let volumes = self.volumes().root();
        volumes.parent().unwrap_or(volumes)
    }

    /// The directory for state that does not survive a reboot: `/run/stack`.
    #[must_use]
    pub fn run_directory(&self) -> &Path {
        let containers = &self.inner.launcher.run;
        containers.parent().unwrap_or(containers)
    }

    /// The CDI spec directories.
    #[must_use]
    pub fn cdi_directories(&self) -> &[PathBuf] {
        &self.inner.launcher.cdi_directories
    }

    #[must_use]
    pub fn apparmor(&self) -> &AppArmor {
        &self.inner.launcher.confining.apparmor
    }

    /// The AppArmor profile that a container runs under, or would if started. `unconfined` means none; empty if the
    /// host has no AppArmor. Reads the disk.
    #[must_use]
    pub fn apparmor_profile(&self, container: &Container) -> String {
        let (launcher, apparmor) = (&self.inner.launcher, self.apparmor());
        match container.state {
            ContainerState::Running { .. } => launcher.process_of(&container.id).map_or_else(
                // It has exited meanwhile.
                |_| apparmor.shown(&container.config),
                |process| apparmor.shown_of(process.confinement.as_ref()),
            ),
            ContainerState::Created
            | ContainerState::Starting
            | ContainerState::Exited(_)
            | ContainerState::Removing => apparmor.shown(&container.config),
        }
    }

    #[must_use]
    pub fn images(&self) -> &ImageStore {
        &self.inner.images
    }

    /// The overlay networks, which the agent configures.
    #[must_use]
    pub fn overlay(&self) -> &Overlay {
        &self.inner.launcher.networking.overlay
    }

    /// The containers' DNS servers and their name directory.
    #[must_use]
    pub fn names(&self) -> &NameServers {
        &self.inner.launcher.networking.names
    }

    #[must_use]
    pub fn networks(&self) -> &Networks {
        &self.inner.launcher.networking.networks
    }

    #[must_use]
    pub fn volumes(&self) -> &Volumes {
        &self.inner.launcher.volumes
    }

    /// External runtimes by name.
    #[must_use]
    pub fn runtimes(&self) -> &Runtimes {
        &self.inner.launcher.runtimes
    }

    /// This host's cgroup hierarchies.
    #[must_use]
    pub fn hierarchies(&self) -> &Hierarchies {
        &self.inner.launcher.hierarchies
    }

    /// Adds the engine's counters to a registry.
    pub fn register_metrics(&self, registry: &mut prometheus_client::registry::Registry) {
        self.inner.metrics.register(registry);
    }

    /// This host's event stream.
    #[must_use]
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    fn slot(&self, id: &ContainerId) -> Option<Arc<Slot>> {
        self.inner.containers.lock().get(id).cloned()
    }

    /// Creates a container's record and root file system without starting it. Generates an id if none is given.
    ///
    /// # Errors
    /// Fails if the container exists, the configuration is invalid, or the image is missing.
    pub async fn create(
        &self,
        id: Option<ContainerId>,
        mut config: ContainerConfig,
    ) -> Result<ContainerId, CreateError> {
        config.hostname = config.hostname.take().or_else(|| self.networking().hostname_of_network(&config));
        let id = match id {
            Some(id) => id,
            None => hex::encode(rand::random::<[u8; 32]>()).parse()?,
        };
        let root = |source| CreateError::Root { id: id.clone(), source };
        if self.slot(&id).is_some() {
            return Err(CreateError::Exists { id });
        }
        let image = self.inner.roots.image(&config.image).await.map_err(root)?;
        crate::container::check(&id, &config, &image.defaults)
            .and_then(|()| self.isolation().check_users(&config))
            .map_err(|source| CreateError::Spec { id: id.clone(), source })?;
        self.inner.launcher.runtime(&id, &config).map_err(|source| CreateError::Spec { id: id.clone(), source })?;
        self.check_realtime(&config.resources).map_err(|source| CreateError::Spec { id: id.clone(), source })?;
        if config.storage_size.is_some() {
            self.inner.roots.check_size_limit().map_err(CreateError::SizeLimit)?;
        }
        let apparmor = &self.inner.launcher.confining.apparmor;
        apparmor.check(&config).map_err(|source| CreateError::AppArmor { id: id.clone(), source })?;
        self.isolation().selinux().check(&config).map_err(|source| CreateError::Selinux { id: id.clone(), source })?;
        let mounted_images = self.image_mounts().find_mounted(&config).await.map_err(root)?;
        crate::container::disambiguate_volumes(&id, &mut config, &image.defaults);
        let mut record = Record {
            id: id.clone(),
            config,
            mounted_images,
            image_digest: image.digest.clone(),
            image: image.defaults,
            overlay: crate::container::OverlayDirectories {
                lower: Vec::new(),
                upper: PathBuf::new(),
                work: PathBuf::new(),
            },
            created_at: now(),
            starts: 0,
            restarts: 0,
            stopped: false,
            keeps_volumes: false,
            cgroups: stack_shim::launch::Cgroups::default(),
            users: None,
            selinux: None,
            previous_run: None,
            state: RecordedState::Created,
        };
        let slot = Arc::new(Slot::new(record.clone(), ContainerState::Created));
        let _turn = slot.turn.lock().await;
        {
            let mut containers = self.inner.containers.lock();
            if containers.get(&id).is_some() {
                return Err(CreateError::Exists { id });
            }
            if let Some(name) = &record.config.name
                && let Some(other) = containers.named(name)
            {
                return Err(CreateError::NameTaken { name: name.clone(), other: other.clone() });
            }
            record.selinux = self
                .isolation()
                .labels_among(&containers, &record)
                .map_err(|source| CreateError::Selinux { id: id.clone(), source })?;
            slot.data.lock().record = Arc::new(record.clone());
            containers.insert(id.clone(), record.name(), Arc::clone(&slot));
        }
        // The record is written last, so a directory left by a crash is cleaned up on the next load.
        let made = async {
            let begun = self.inner.launcher.records.begin(&id);
            begun.map_err(|source| CreateError::Record { id: id.clone(), source })?;
            crash_point!("create.begun");
            record.overlay =
                self.inner.roots.prepare(id.as_str(), &image.digest, record.config.storage_size).await.map_err(root)?;
            self.image_mounts().find_layers(&mut record.mounted_images).await.map_err(root)?;
            crash_point!("create.snapshot");
            self.save(&record).await.map_err(|source| CreateError::Record { id: id.clone(), source })
        }
        .await;
        if let Err(error) = made {
            self.inner.containers.lock().remove(&id);
            if let Err(left) = self.inner.roots.remove(id.as_str()).await {
                tracing::warn!(container = %id, error = stack_faults::full_text(&left), "could not remove its snapshot");
            }
            if let Err(left) = self.inner.launcher.records.remove(&id) {
                tracing::warn!(container = %id, error = stack_faults::full_text(&left), "could not remove its record");
            }
            return Err(error);
        }
        slot.data.lock().record = Arc::new(record);
        self.emitter().emit(&id, EventKind::Created);
        crash_point!("create.made");
        Ok(id)
    }

    /// Creates a container's anonymous volumes now instead of at its start.
    pub async fn make_own_volumes(&self, id: &ContainerId) {
        let Some(record) = self.slot(id).map(|slot| slot.record()) else { return };
        let volumes = self.inner.launcher.volumes.clone();
        let work = move || {
            let own = crate::container::volumes(&record.id, &record.config, &record.image);
            for volume in own.into_iter().filter(|volume| volume.anonymous) {
                let made = volumes.ensure_own(&volume.name, &volume.description, Some(record.id.as_str()));
                if let Err(error) = made {
                    // The start retries and reports the error.
                    let error = stack_faults::full_text(&error);
                    tracing::warn!(container = %record.id, error, "could not create a volume before the container's start");
                }
            }
        };
        // A panic has already been logged.
        let _ = stack_spawn::spawn_blocking(work).await;
    }

    async fn save(&self, record: &Record) -> Result<(), crate::container::RecordError> {
        let (records, record) = (self.inner.launcher.records.clone(), record.clone());
        let path = records.directory(&record.id);
        stack_spawn::spawn_blocking(move || records.save(&record)).await.unwrap_or_else(|error| {
            Err(crate::container::RecordError::Disk { what: "write", path, source: io::Error::other(error) })
        })
    }

    /// Starts a container and returns once its program is running.
    ///
    /// # Errors
    /// On failure, the container is marked as exited with the error, and its resources are released.
    pub async fn start(&self, id: &ContainerId) -> Result<(), StartError> {
        // Use a separate task, so that a cancelled caller does not leave a start half done.
        let (engine, id) = (self.clone(), id.clone());
        let task = {
            let id = id.clone();
            stack_spawn::spawn(async move { engine.start_now(&id, false).await })
        };
        task.await.unwrap_or_else(|error| {
            Err(StartError::Shim { id, what: "complete the start", source: io::Error::other(error) })
        })
    }

    /// Starts a container. `again` means that the restart policy triggered the start, not a client.
    async fn start_now(&self, id: &ContainerId, again: bool) -> Result<(), StartError> {
        let began = std::time::Instant::now();
        let slot = self.slot(id).ok_or_else(|| StartError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        if again && slot.data.lock().pending.is_none() {
            // A concurrent stop, kill or start came first.
            return Ok(());
        }
        let last_exit = match slot.current() {
            ContainerState::Created => None,
            ContainerState::Exited(status) => Some(status),
            ContainerState::Running { .. } | ContainerState::Starting => {
                return Err(StartError::State { id: id.clone(), state: "running" });
            }
            ContainerState::Removing => return Err(StartError::State { id: id.clone(), state: "being removed" }),
        };
        let mut record = (*slot.record()).clone();
        record.starts += 1;
        record.previous_run = last_exit.clone().filter(|exit| !exit.is_failed_start()).or(record.previous_run);
        record.restarts = if again { record.restarts.saturating_add(1) } else { 0 };
        record.stopped = false;
        record.state = RecordedState::Started;
        slot.data.lock().restarted_after = last_exit.filter(|_| again);
        slot.awaits_lease.store(true, Ordering::SeqCst);
        slot.set(ContainerState::Starting);
        if let Some(pending) = slot.data.lock().pending.take() {
            pending.abort();
        }
        let mut notes = Vec::new();
        // The container's overlay can only be mounted once at a time.
        crash_point!("start.decided");
        let alone = slot.copies.end(copies::TIMEOUT).await;
        let launched = self.launch(&slot, &mut record, &mut notes).await;
        slot.data.lock().notes = notes;
        match launched {
            Ok((launched, shim)) => {
                self.inner.metrics.starts.inc();
                self.inner.metrics.start_seconds.observe(began.elapsed().as_secs_f64());
                let Launched { pid, started_at, child, is_leased } = launched;
                slot.data.lock().fence = if is_leased { fencing::Fence::Leased } else { fencing::Fence::None };
                // Set the health first: a running container without a status would appear to have no health check.
                slot.data.lock().health = Prober::is_wanted(&slot.record()).then(HealthState::starting_now);
                slot.set(ContainerState::Running { pid, started_at: started_at / 1_000_000 });
                drop(alone);
                // Connect the clients that attached during the start.
                slot.waiting.connect(self.inner.launcher.run_directory(id)).await;
                self.emitter().network_changes(&record, true);
                self.emitter().emit(id, EventKind::Started);
                self.log_forwarding().start(&slot);
                self.supervisor().supervise(Arc::clone(&slot), shim, Some(child), pid, started_at);
                crash_point!("start.supervised");
                Ok(())
            }
            Err(error) => {
                self.inner.metrics.start_failures.inc();
                let failures = self.inner.launcher.clear(id, &record.cgroups).await;
                report(id, &failures);
                let status = ExitStatus {
                    code: error.exit_code(),
                    signal: None,
                    oom: false,
                    started_at: None,
                    finished_at: now(),
                    error: Some(error.full_text()),
                };
                slot.waiting.dismiss();
                // A start that fails in its preparation has not saved the record, and the container would pass for one that never ran.
                Arc::make_mut(&mut slot.data.lock().record).previous_run = record.previous_run;
                if again {
                    self.restart_by_policy(&slot, &status);
                }
                self.supervisor().record_end(&slot, status).await;
                drop(alone);
                self.supervisor().remove_if_asked(&slot);
                Err(error)
            }
        }
    }

    async fn launch(
        &self,
        slot: &Slot,
        record: &mut Record,
        notes: &mut Vec<String>,
    ) -> Result<(Launched, Shim), StartError> {
        let id = record.id.clone();
        let mut phases = Phases::begin();
        let prepared = {
            let (joined, users) = self.streams().joined(record)?;
            record.users = users.as_ref().map(|users| users.ids);
            self.isolation().relabel(slot, record)?;
            self.image_mounts().mount_for_start(record)?;
            let (launcher, record) = (self.inner.launcher.clone(), record.clone());
            stack_spawn::spawn_blocking(move || launcher.prepare(&record, joined, users)).await.map_err(|error| {
                StartError::Shim { id: id.clone(), what: "prepare the start", source: io::Error::other(error) }
            })??
        };
        phases.done("decide");
        // Save the intent before creating anything.
        record.cgroups = prepared.cgroups().clone();
        crash_point!("start.prepared");
        self.save(record).await.map_err(|source| StartError::Record { id: id.clone(), source })?;
        crash_point!("start.recorded");
        slot.data.lock().record = Arc::new(record.clone());
        phases.done("record");
        let launched = self
            .inner
            .launcher
            .execute(record, prepared, &slot.waiting, &slot.awaits_lease, notes, &mut phases)
            .await?;
        tracing::debug!(container = %id, microseconds = %phases, "started");
        let shim = Shim::connect(&self.inner.launcher.run_directory(&id)).await;
        match shim {
            Ok(shim) => Ok((launched, shim)),
            // The container has already exited, which its supervisor detects immediately.
            Err(_) => {
                Ok((launched, Shim::gone().map_err(|source| StartError::Shim { id, what: "reach its shim", source })?))
            }
        }
    }

    /// Removes a container and everything it owns. A retry completes a failed removal.
    ///
    /// # Errors
    /// Fails if it is running and `force` is not set, or if something could not be removed.
    pub async fn remove(&self, id: &ContainerId, options: RemoveOptions) -> Result<(), RemoveError> {
        self.remove_with(id, options, Deletion::BeforeEvent).await
    }

    async fn remove_with(
        &self,
        id: &ContainerId,
        options: RemoveOptions,
        deletion: Deletion,
    ) -> Result<(), RemoveError> {
        let slot = self.slot(id).ok_or_else(|| RemoveError::Missing { id: id.clone() })?;
        if options.force {
            let killed = self.stop_now(&slot, Some(libc::SIGKILL), None).await;
            killed.map_err(|source| RemoveError::Stop { id: id.clone(), source })?;
        }
        let _turn = slot.turn.lock().await;
        if matches!(slot.current(), ContainerState::Running { .. } | ContainerState::Starting) {
            return Err(RemoveError::Running { name: slot.record().name() });
        }
        if !options.force && slot.data.lock().pending.is_some() {
            return Err(RemoveError::Restarting { name: slot.record().name() });
        }
        if let Some(pending) = slot.data.lock().pending.take() {
            pending.abort();
        }
        if self.slot(id).is_none() {
            return Err(RemoveError::Missing { id: id.clone() });
        }
        slot.set(ContainerState::Removing);
        let keeps_volumes = !options.volumes;
        let record = Record { state: RecordedState::Removing, keeps_volumes, ..(*slot.record()).clone() };
        slot.data.lock().record = Arc::new(record.clone());
        let mut failures = Vec::new();
        if let Err(error) = self.inner.launcher.records.mark_removing(id, keeps_volumes) {
            failures.push(stack_faults::full_text(&error));
        }
        crash_point!("remove.recorded");
        failures.extend(self.inner.launcher.clear(id, &record.cgroups).await);
        crash_point!("remove.cleared");
        let alone = slot.copies.end(copies::TIMEOUT).await;
        if deletion == Deletion::BeforeEvent
            && let Err(error) = self.inner.roots.remove(id.as_str()).await
        {
            failures.push(stack_faults::full_text(&error));
        }
        crash_point!("remove.snapshot");
        if options.volumes {
            for volume in crate::container::volumes(id, &record.config, &record.image) {
                // Named volumes outlive their containers.
                if !volume.anonymous {
                    continue;
                }
                // Keep the volume if other containers use it.
                let mut users = self.users_of_volume(&volume.name);
                users.retain(|user| user != id.as_str());
                match self.volumes().remove(&volume.name, users) {
                    Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::InUse { .. }) => {}
                    Err(error) => failures.push(stack_faults::full_text(&error)),
                }
            }
        }
        crash_point!("remove.volumes");
        // Let log followers read to the end.
        let _ = tokio::time::timeout(LOG_READERS, slot.log_names.write()).await;
        if failures.is_empty() {
            let removed = match deletion {
                Deletion::BeforeEvent => self.inner.launcher.records.remove(id),
                Deletion::AfterEvent => self.inner.launcher.records.forget(id),
            };
            failures.extend(removed.err().map(|error| stack_faults::full_text(&error)));
        }
        crash_point!("remove.forgotten");
        if !failures.is_empty() {
            return Err(RemoveError::Left { id: id.clone(), failures });
        }
        self.inner.containers.lock().remove(id);
        drop(alone);
        slot.waiting.dismiss();
        self.emitter().emit_for(id, EventKind::Removed, subject_of(&record));
        if deletion == Deletion::AfterEvent {
            self.supervisor().clear_unfinished(vec![id.clone()]).await;
        }
        Ok(())
    }

    fn view(&self, slot: &Slot) -> Container {
        let data = slot.data.lock();
        // Report the container as restarting from its exit until it runs again, so that a polling client never sees it
        // as stopped.
        let (state, restarting) = match (slot.current(), &data.restarted_after) {
            (ContainerState::Starting, Some(exit)) => (ContainerState::Exited(exit.clone()), true),
            (state @ ContainerState::Exited(_), _) => (state, data.pending.is_some()),
            (state, _) => (state, false),
        };
        let record = Arc::clone(&data.record);
        // The status outlives the process until the exit is published: without one, it would appear to have no health check.
        let health = data.health.clone().filter(|_| matches!(state, ContainerState::Running { .. }));
        let mut notes = data.notes.clone();
        let (paused, paused_by_user) = (
            data.pause.is_some() || data.fence == fencing::Fence::Closed,
            data.pause.as_ref().is_some_and(|pause| pause.readers == 0),
        );
        drop(data);
        notes.extend(slot.log_troubles());
        let attachment = self.inner.launcher.networking.networks.attachment(record.id.as_str()).unwrap_or_default();
        let mut labels = record.image.labels.clone();
        labels.extend(record.config.labels.clone());
        Container {
            id: record.id.clone(),
            name: record.name(),
            labels,
            image_digest: record.image_digest.clone(),
            mounted_images: mounted_images::digests(&record),
            config: record.config.clone(),
            created_at: record.created_at,
            state,
            health,
            addresses: attachment
                .endpoints
                .iter()
                .flat_map(stack_network::Endpoint::addresses)
                .chain(record.config.overlays.iter().flat_map(OverlayEndpoint::own_addresses))
                .chain(attachment.between.iter().flat_map(OverlayEndpoint::own_addresses))
                .collect(),
            ports: attachment.ports,
            starts: record.starts,
            restarts: record.restarts,
            paused,
            paused_by_user,
            stopped: record.stopped,
            restarting,
            previous_run: record.previous_run.clone(),
            selinux: record.selinux.clone(),
            notes,
        }
    }

    /// All containers, sorted by id.
    #[must_use]
    pub fn list(&self) -> Vec<Container> {
        let slots: Vec<Arc<Slot>> = self.inner.containers.lock().values().cloned().collect();
        slots.iter().map(|slot| self.view(slot)).collect()
    }

    /// Looks up a container by id.
    #[must_use]
    pub fn inspect(&self, id: &ContainerId) -> Option<Container> {
        self.slot(id).map(|slot| self.view(&slot))
    }

    /// Resolves a string to a container: by id, then name, then id prefix. Returns two containers if the prefix is
    /// ambiguous. The cost does not depend on the number of containers.
    #[must_use]
    pub fn meant_by(&self, text: &str) -> Vec<Container> {
        let slots: Vec<Arc<Slot>> = self.inner.containers.lock().meant_by(text).into_iter().cloned().collect();
        slots.iter().map(|slot| self.view(slot)).collect()
    }

    /// Waits until a container has exited, including one that has not started yet. Returns immediately if it already
    /// has.
    ///
    /// # Errors
    /// Fails if it does not exist or is removed.
    pub async fn wait(&self, id: &ContainerId) -> Result<ExitStatus, WaitError> {
        let missing = || WaitError::Missing { id: id.clone() };
        let slot = self.slot(id).ok_or_else(missing)?;
        let mut state = slot.state.subscribe();
        let ended = |state: &ContainerState| matches!(state, ContainerState::Exited(_) | ContainerState::Removing);
        let seen = state.wait_for(ended).await.map_err(|_| missing())?.clone();
        match seen {
            ContainerState::Exited(status) => Ok(status),
            _ => Err(missing()),
        }
    }

    /// Waits until no operation on a container is in progress. An exited container has then released its host
    /// resources.
    pub async fn settled(&self, id: &ContainerId) {
        if let Some(slot) = self.slot(id) {
            drop(slot.turn.lock().await);
        }
    }

    /// Runs a command in a running container.
    ///
    /// # Errors
    /// Fails if the container is not running or the program cannot be run.
    pub async fn exec(&self, id: &ContainerId, command: ExecCommand) -> Result<ExecOutcome, ExecError> {
        let slot = self.slot(id).ok_or_else(|| ExecError::Missing { id: id.clone() })?;
        let ContainerState::Running { pid, .. } = slot.current() else {
            return Err(ExecError::NotRunning { id: id.clone() });
        };
        self.execs().check_awake(&slot).await?;
        crate::container::run_command(&self.inner.launcher, &slot.record(), pid, command).await
    }

    /// A container's output.
    pub fn logs(&self, id: &ContainerId, query: LogQuery) -> LogStream {
        match self.slot(id) {
            None => LogStream::refused(LogError::Missing { id: id.to_string() }),
            Some(slot) if !slot.record().config.logging.is_readable() => {
                LogStream::refused(LogError::NotReadable { id: id.to_string() })
            }
            Some(slot) => {
                let directory = self.inner.launcher.records.directory(id).join("logs");
                let names = Arc::clone(&slot.log_names).try_read_owned().ok();
                logs::read(directory, query, slot.writing.subscribe(), names)
            }
        }
    }

    /// A container's current resource usage. `None` if it is not running.
    #[must_use]
    pub fn usage(&self, id: &ContainerId) -> Option<Usage> {
        let slot = self.slot(id)?;
        matches!(slot.current(), ContainerState::Running { .. }).then(|| cgroup::usage(&slot.record().cgroups))
    }

    /// The containers that use each volume, by volume name.
    #[must_use]
    pub fn volume_users(&self) -> HashMap<String, Vec<String>> {
        let mut users: HashMap<String, Vec<String>> = HashMap::new();
        for slot in self.inner.containers.lock().values() {
            let record = slot.record();
            for volume in crate::container::volumes(&record.id, &record.config, &record.image) {
                users.entry(volume.name).or_default().push(record.id.to_string());
            }
        }
        users
    }

    /// Removes an unused volume.
    ///
    /// # Errors
    /// Fails if it does not exist or a container uses it.
    pub fn remove_volume(&self, name: &str) -> Result<(), VolumeError> {
        self.volumes().remove(name, self.users_of_volume(name))
    }

    /// Removes a volume on a user's request. A volume that the cluster retains needs `force`, and the cluster is
    /// notified.
    ///
    /// # Errors
    /// Fails if it does not exist, is in use or retained, or on an I/O error.
    pub fn remove_volume_for_user(&self, name: &str, force: bool) -> Result<(), VolumeError> {
        let users = self.users_of_volume(name);
        if users.is_empty() && !force && self.volumes().is_kept(name) && self.volumes().inspect(name).is_ok() {
            return Err(VolumeError::Kept { name: name.to_owned() });
        }
        self.volumes().remove_on_purpose(name, users)
    }

    fn users_of_volume(&self, name: &str) -> Vec<String> {
        let is_user = |record: &Record| {
            let is_named = |mount: &ContainerMount| matches!(&mount.source, ContainerMountSource::Volume { name: Some(own), .. } if own == name);
            // An anonymous volume's name starts with its container's id, which rules out most containers cheaply.
            record.config.mounts.iter().any(is_named)
                || (name.starts_with(record.id.as_str())
                    && crate::container::volumes(&record.id, &record.config, &record.image)
                        .iter()
                        .any(|volume| volume.name == name))
        };
        let containers = self.inner.containers.lock();
        let records = containers.values().map(|slot| slot.record());
        records.filter(|record| is_user(record)).map(|record| record.id.to_string()).collect()
    }
}

fn report(id: &ContainerId, failures: &[String]) {
    for failure in failures {
        tracing::warn!(container = %id, failure, "cleanup was incomplete");
    }
}
