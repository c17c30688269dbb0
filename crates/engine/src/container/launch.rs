//! Starts a container, and releases its resources after it exits. `preparing` plans the start, `devices` inspects the
//! host, `attaching` connects networks.

mod attaching;
mod devices;
mod preparing;

use std::fs::{self};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use stack_faults::full_text;
use stack_shim::launch::{
    BUNDLE_FILE, Cgroups, Confinement, ConfinementMoment, LAUNCH_FILE, Launch, OciRuntime, Process, RUNTIME_VERSION,
};
use stack_shim::protocol::{Request, Response, State};
use tokio::process::Child;

use super::attach::Waiting;
use super::errors::{ChangeError, StartError};
use super::oci::{self, OciError};
use super::phases::Phases;
use super::record::{Record, Records};
use super::runtimes::{self, Runtimes};
use super::shim::{self, Shim, ShimProgram};
use super::spec::SpecError;
use super::users::UserNamespaces;
use crate::apparmor::{AppArmor, DEFAULT_PROFILE};
use crate::cgroup::{self, Hierarchies};
use crate::config::{ContainerConfig, ContainerId, Resources, SeccompChoice};
use crate::confinement::capability;
use crate::seccomp;
use crate::selinux::{Selinux, relabel};
use crate::volume::Volumes;
use stack_faults::crash_point;
use stack_network::dns::NameServers;
use stack_network::overlay::Overlay;
use stack_network::{Networks, OverlayAccess};

pub(crate) use attaching::{effective_endpoint, name_client, overlay_names};
use devices::with_device_numbers;
pub(crate) use preparing::Prepared;

/// The files in a container's directory that are mounted into its `/etc`.
const NETWORK_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// The components that connect containers to networks.
#[derive(Clone)]
pub(crate) struct Networking {
    /// Host-local networks.
    pub networks: Arc<Networks>,
    pub overlay: Arc<Overlay>,
    /// Allocates overlay addresses while this host is in a cluster.
    pub access: Arc<Mutex<Option<Arc<dyn OverlayAccess>>>>,
    pub names: Arc<NameServers>,
}

impl Networking {
    pub fn access(&self) -> Option<Arc<dyn OverlayAccess>> {
        self.access.lock().clone()
    }
}

/// The components that isolate containers from the host.
#[derive(Clone)]
pub(crate) struct Confining {
    pub apparmor: AppArmor,
    pub selinux: Selinux,
    /// The directory of compiled seccomp filters.
    pub filters: PathBuf,
    /// The user namespace settings for containers.
    pub users: UserNamespaces,
    /// Why this host does not support user namespaces, if it does not.
    pub users_error: Option<String>,
}

/// The shared dependencies of all container starts.
#[derive(Clone)]
pub(crate) struct Launcher {
    pub program: ShimProgram,
    pub hierarchies: Arc<Hierarchies>,
    pub networking: Networking,
    pub confining: Confining,
    /// CDI spec directories; the last one takes precedence.
    pub cdi_directories: Arc<[PathBuf]>,
    pub volumes: Volumes,
    pub records: Records,
    /// `run/containers`.
    pub run: PathBuf,
    /// The configured external runtimes.
    pub runtimes: Runtimes,
}

/// A started container.
pub(crate) struct Launched {
    pub pid: i32,
    /// Nanoseconds since the Unix epoch.
    pub started_at: u64,
    pub child: Child,
    /// Its shim has a deadline.
    pub is_leased: bool,
}

impl Launcher {
    pub fn run_directory(&self, id: &ContainerId) -> PathBuf {
        self.run.join(id.as_str())
    }

    /// A marker file that exists while a container is paused for a reader of its files.
    pub fn reader_pause_file(&self, id: &ContainerId) -> PathBuf {
        self.run_directory(id).join("held")
    }

    /// The external runtime that a container requests, if any.
    ///
    /// # Errors
    /// Fails if no runtime has that name.
    pub fn runtime(&self, id: &ContainerId, config: &ContainerConfig) -> Result<Option<OciRuntime>, SpecError> {
        runtimes::chosen(&self.runtimes, config.runtime.as_deref(), id, &self.run_directory(id))
    }

    /// Writes the OCI bundle for an external runtime.
    fn write_bundle(&self, record: &Record, prepared: &Prepared) -> Result<(), StartError> {
        let Some(runtime) = &prepared.launch.runtime else { return Ok(()) };
        let id = &record.id;
        let rejected = |source| StartError::Runtime { id: id.clone(), source };
        let filter = self.uncompiled_filter_of(record)?;
        let groups = self.hierarchies.common_path(&prepared.plan.cgroups).ok_or(OciError::Groups).map_err(rejected)?;
        let Prepared { launch, resources, rules, .. } = prepared;
        let document = oci::bundle(launch, resources, rules, filter.as_ref(), &groups).map_err(rejected)?;
        runtimes::write_bundle(runtime, &document).map_err(|source| StartError::Shim {
            id: id.clone(),
            what: "write its bundle",
            source,
        })
    }

    /// Applies new limits to a running container.
    pub fn limit(&self, record: &Record, resources: &Resources) -> Result<(), ChangeError> {
        let id = &record.id;
        let resources = with_device_numbers(id, &devices::with_resets(&record.config.resources, resources))
            .map_err(|source| ChangeError::Device { id: id.clone(), source: Box::new(source) })?;
        let groups = cgroup::place(&self.hierarchies, record.config.cgroup_parent.as_deref());
        let plan = cgroup::plan_change(&groups, id.as_str(), &resources);
        cgroup::change(&plan).map_err(|source| ChangeError::Limit { id: id.clone(), source })
    }

    /// The seccomp filter for an exec in a container.
    pub fn filter_of(&self, config: &ContainerConfig) -> Result<Option<PathBuf>, seccomp::FilterError> {
        let capabilities = capability::resolve(&config.cap_add, &config.cap_drop, config.privileged).unwrap_or(0);
        let filter = chosen_filter(config, capabilities)?;
        filter.map(|filter| seccomp::cached(&self.confining.filters, &filter)).transpose()
    }

    /// The settings that a running container's first process was started with, even if a new start would use different
    /// ones.
    pub fn process_of(&self, id: &ContainerId) -> io::Result<Process> {
        let launch: Launch = serde_json::from_slice(&fs::read(self.run_directory(id).join(LAUNCH_FILE))?)?;
        Ok(launch.process)
    }

    /// The uncompiled seccomp filter of a container's first process.
    pub fn uncompiled_filter_of(&self, record: &Record) -> Result<Option<seccomp::Filter>, StartError> {
        let config = &record.config;
        let capabilities = capability::resolve(&config.cap_add, &config.cap_drop, config.privileged).unwrap_or(0);
        chosen_filter(config, capabilities)
            .map_err(|source| StartError::Filter { id: record.id.clone(), source: source.into() })
    }

    /// Executes a prepared start until the program runs. After a failure, call [`Launcher::clear`].
    pub async fn execute(
        &self,
        record: &Record,
        prepared: Prepared,
        waiting: &Waiting,
        awaits_lease: &AtomicBool,
        notes: &mut Vec<String>,
        phases: &mut Phases,
    ) -> Result<Launched, StartError> {
        let id = &record.id;
        let failed = |what: &'static str| move |source: io::Error| StartError::Shim { id: id.clone(), what, source };
        let run = self.run_directory(id);
        let state = self.records.directory(id);
        write_files(&run, &state, &prepared.launch, self.records.exit_file(id))
            .map_err(failed("write its launch configuration"))?;
        if let Some(labels) = record.selinux.as_ref().filter(|_| self.confining.selinux.is_labelling()) {
            // Use the shared label, since containers that join its network mount these files too.
            for name in NETWORK_FILES {
                relabel(&state.join(name), &labels.shared_mount(), true)
                    .map_err(|source| StartError::Relabel { id: id.clone(), source })?;
            }
        }
        self.write_bundle(record, &prepared)?;
        let Prepared { plan, .. } = prepared;
        crash_point!("start.files");
        phases.done("files");
        let groups = stack_spawn::spawn_blocking(move || cgroup::make(&plan))
            .await
            .map_err(io::Error::other)
            .map_err(failed("create its cgroups"))?;
        notes.extend(groups.map_err(|source| StartError::Cgroup { id: id.clone(), source })?);
        crash_point!("start.groups");
        phases.done("groups");
        let child = shim::spawn(&self.program, "run", &run).map_err(failed("start its shim"))?;
        crash_point!("start.spawned");
        phases.done("spawn");
        let mut conversation = match Shim::connect(&run).await {
            // The shim failed and exited before we connected. Its exit record has the reason.
            Err(error) if shim::is_absent(&error) || shim::is_gone(&error) => {
                return Err(self.shim_rejected(record, None));
            }
            result => result.map_err(failed("reach its shim"))?,
        };
        let created = conversation.ask(&Request::Describe).await.map_err(failed("query its shim"))?;
        let pid = match created {
            Some(Response::State(State::Created { pid })) => pid,
            other => return Err(self.shim_rejected(record, other.as_ref())),
        };
        crash_point!("start.described");
        phases.done("make");
        let around = match self.attach(record, pid, &mut conversation).await {
            Ok(around) => around,
            // If the shim died, that is the real cause of the attach error.
            Err(error) => match conversation.ask(&Request::Describe).await {
                Ok(Some(Response::State(State::Created { .. }))) => return Err(error),
                Ok(response) => return Err(self.shim_rejected(record, response.as_ref())),
                Err(_) => return Err(self.shim_rejected(record, None)),
            },
        };
        crash_point!("start.attached");
        phases.done("network");
        self.fill_network_files(record, &around).map_err(failed("write its network files"))?;
        crash_point!("start.network_files");
        // Connect clients before the program produces any output.
        waiting.connect(run.clone()).await;
        awaits_lease.store(false, Ordering::SeqCst);
        let is_leased = self.give_lease(record, &mut conversation).await?;
        match conversation.ask(&Request::Start).await.map_err(failed("query its shim"))? {
            Some(Response::State(State::Running { pid, started_at })) => {
                crash_point!("start.running");
                phases.done("program");
                Ok(Launched { pid, started_at, child, is_leased })
            }
            other => Err(self.shim_rejected(record, other.as_ref())),
        }
    }

    /// The names of a container's volumes, or none if no volume of this host has a lease.
    pub fn leasable_volumes(&self, record: &Record) -> Vec<String> {
        let volumes = self.volumes.has_leases().then(|| super::volumes(&record.id, &record.config, &record.image));
        volumes.into_iter().flatten().map(|volume| volume.name).collect()
    }

    /// The program never runs without the deadline, even if this daemon stops right after the start.
    async fn give_lease(&self, record: &Record, shim: &mut Shim) -> Result<bool, StartError> {
        let (id, names) = (&record.id, self.leasable_volumes(record));
        let Some(until) = self.volumes.lease_of(&names) else { return Ok(false) };
        let usable = names.iter().try_for_each(|name| self.volumes.check_usable(name));
        usable.map_err(|source| StartError::Volume { id: id.clone(), source })?;
        // Without a freezer, no lease is ever confirmed.
        let Some(freezer) = cgroup::describe_freezer(&record.cgroups) else { return Ok(false) };
        let given = shim.ask(&Request::SetLease { freezer, until: until.or(Some(0)) }).await;
        given.map(|_| true).map_err(|source| StartError::Shim { id: id.clone(), what: "give it its lease", source })
    }

    /// Converts a shim's response, or its exit, to an error.
    fn shim_rejected(&self, record: &Record, response: Option<&Response>) -> StartError {
        let id = record.id.clone();
        if let Some(Response::Failed(failure)) = response {
            return StartError::Container { id, source: failure.clone() };
        }
        if let Some(failure) = self.records.exit(&id, record.starts).and_then(|exit| exit.failure) {
            return StartError::Container { id, source: failure };
        }
        let complaint = fs::read_to_string(self.run_directory(&id).join(stack_shim::launch::STDERR_FILE))
            .ok()
            .map(|text| text.trim().chars().take(500).collect::<String>())
            .filter(|text| !text.is_empty())
            .unwrap_or_else(|| "it exited or was killed before the container was ready".to_owned());
        StartError::Shim { id, what: "start its shim", source: io::Error::other(complaint) }
    }

    /// Releases everything that a start created on the host, whether or not the container is running. Attempts every
    /// step and returns all failures.
    pub async fn clear(&self, id: &ContainerId, cgroups: &Cgroups) -> Vec<String> {
        let mut failures = Vec::new();
        let groups = cgroups.clone();
        // Kill the processes first: an empty network namespace is destroyed along with its links.
        match stack_spawn::spawn_blocking(move || cgroup::remove(&groups)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failures.push(full_text(&error)),
            Err(error) => failures.push(error.to_string()),
        }
        crash_point!("clear.groups");
        if let Err(error) = self.networking.networks.detach(id.as_str()).await {
            failures.push(full_text(&error));
        }
        crash_point!("clear.networks");
        self.networking.names.stop(id.as_str());
        if let Err(error) = self.networking.overlay.detach_all(id.as_str()).await {
            failures.push(full_text(&error));
        }
        // Release the container's addresses only after they have been removed from this host.
        if let Some(asked) = self.networking.access() {
            asked.leave(id.as_str(), None);
        }
        failures.extend(self.volumes.leave(id.as_str()));
        crash_point!("clear.volumes");
        let run = self.run_directory(id);
        if let Err(error) = fs::remove_dir_all(&run)
            && error.kind() != io::ErrorKind::NotFound
        {
            failures.push(format!("could not remove {}: {error}", run.display()));
        }
        crash_point!("clear.run");
        failures
    }
}

/// The AppArmor confinement for an exec. The default profile can be applied immediately, but a custom one may only
/// allow applying it on exec.
pub(super) fn exec_confinement(confinement: Option<Confinement>) -> Option<Confinement> {
    confinement.map(|confinement| Confinement {
        moment: if confinement.profile == DEFAULT_PROFILE {
            ConfinementMoment::Now
        } else {
            ConfinementMoment::Program
        },
        ..confinement
    })
}

/// A container's uncompiled seccomp filter.
pub(crate) fn chosen_filter(
    config: &ContainerConfig,
    capabilities: u64,
) -> Result<Option<seccomp::Filter>, seccomp::ProfileError> {
    match &config.seccomp {
        SeccompChoice::Unconfined => Ok(None),
        SeccompChoice::Default if config.privileged => Ok(None),
        SeccompChoice::Default => Ok(Some(seccomp::default_profile(capabilities, std::env::consts::ARCH))),
        SeccompChoice::Custom(text) => seccomp::parse(text, capabilities, std::env::consts::ARCH).map(Some),
    }
}

fn write_files(run: &Path, state: &Path, launch: &Launch, exit_file: PathBuf) -> io::Result<()> {
    match fs::remove_file(exit_file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // Remove leftovers from an earlier start.
    match fs::remove_dir_all(run) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    fs::DirBuilder::new().mode(0o700).create(run)?;
    fs::create_dir(run.join("root"))?;
    for name in NETWORK_FILES {
        // World-readable for the container's users. On the host, only root can access the directory.
        fs::OpenOptions::new().create(true).append(true).mode(0o644).open(state.join(name))?;
    }
    let file = fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(run.join(LAUNCH_FILE))?;
    serde_json::to_writer(io::BufWriter::new(file), launch)?;
    if !launch.hooks.is_empty() {
        let root = serde_json::json!({ "path": launch.root.mountpoint, "readonly": launch.root.read_only });
        let bundle = serde_json::json!({ "ociVersion": RUNTIME_VERSION, "root": root, "hostname": launch.hostname });
        fs::write(run.join(BUNDLE_FILE), bundle.to_string())?;
    }
    Ok(())
}
