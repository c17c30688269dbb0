//! A whole test cluster: its record on disk, creation and removal.

use std::fs::{self, DirBuilder, File};
use std::io::{self};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};

use super::cgroups::{CgroupError, Hierarchies};
use super::firewall;
use super::host::{self, HostError};
use super::plan::{CGROUP, Cluster, ClusterOptions, Host, OptionsError, choose_subnet, decide};
use super::supervisor::Launcher;
use super::wiring::{self, WiringError};
use super::{ClusterSetup, SetupError};

/// The path locked while choosing a subnet and changing IP forwarding, to serialize these steps across clusters.
/// Locking a directory that always exists avoids leaving a lock file behind.
const MACHINE_LOCK: &str = "/run";
/// The default parent directory of clusters.
pub const CLUSTERS: &str = "/var/lib/stack-dev";
/// Poll interval while waiting for a daemon to become ready.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error creating, finding or removing a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// Invalid cluster options.
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error("the cluster `{name}` already exists in {}; `stack dev down` removes it", directory.display())]
    Exists { name: String, directory: PathBuf },
    /// The directory contains unrelated files.
    #[error("{} is not empty and holds no cluster; choose another directory with --state-dir", directory.display())]
    Foreign { directory: PathBuf },
    #[error("there is no cluster in {}; `stack dev up` creates one", directory.display())]
    Missing { directory: PathBuf },
    #[error("the cluster `{cluster}` has no host `{host}`; it has {known}")]
    NoHost {
        cluster: String,
        host: String,
        /// The names of the existing hosts.
        known: String,
    },
    /// Creating namespaces, links and cgroups requires root.
    #[error("`stack dev` needs root to create network namespaces and cgroups; use sudo")]
    NotRoot,
    #[error("every subnet of 10.64.0.0/10 overlaps a route of this machine")]
    NoSubnet,
    #[error("could not {what} {}", path.display())]
    File {
        /// The failed action, as a verb phrase.
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The cluster record is invalid.
    #[error("could not parse {}", path.display())]
    Record { path: PathBuf, source: serde_json::Error },
    #[error("stackd on {host} exited before it was ready; its last log lines:\n{tail}")]
    DaemonEnded { host: String, tail: String },
    #[error("stackd on {host} is not ready after {seconds} s; its last log lines:\n{tail}")]
    DaemonSlow { host: String, seconds: u64, tail: String },
    #[error("the hosts are running, but could not form a cluster")]
    Setup { source: SetupError },
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Wiring(#[from] WiringError),
    /// One or more teardown steps failed.
    #[error("the cluster `{name}` could not be fully removed; fix the cause and run the command again:\n{failures}")]
    Remains {
        name: String,
        /// One line per failure.
        failures: String,
    },
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ClusterError {
    let path = path.to_owned();
    move |source| ClusterError::File { what, path, source }
}

/// The directory that holds a cluster's record. It is locked, so that only one command operates on the cluster at a
/// time.
#[derive(Debug)]
pub struct ClusterDirectory {
    directory: PathBuf,
    _lock: Flock<File>,
}

fn lock(path: &Path) -> Result<Flock<File>, ClusterError> {
    let file = File::open(path).map_err(failed("open", path))?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| failed("lock", path)(errno.into()))
}

fn record_path(directory: &Path) -> PathBuf {
    directory.join("cluster.json")
}

fn has_no_files(entry: &fs::DirEntry) -> bool {
    entry.file_type().is_ok_and(|kind| kind.is_dir())
        && fs::read_dir(entry.path())
            .is_ok_and(|mut below| below.all(|entry| entry.is_ok_and(|entry| has_no_files(&entry))))
}

impl ClusterDirectory {
    /// Locks the directory of an existing cluster.
    pub fn existing(directory: &Path) -> Result<Self, ClusterError> {
        if !record_path(directory).exists() {
            return Err(ClusterError::Missing { directory: directory.to_owned() });
        }
        Ok(Self { directory: directory.to_owned(), _lock: lock(directory)? })
    }

    /// Creates and locks the directory for a new cluster.
    ///
    /// # Errors
    /// Fails if it already contains a cluster or other files.
    pub fn new(options: &ClusterOptions) -> Result<Self, ClusterError> {
        let directory = &options.directory;
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed("make", directory))?;
        let place = Self { directory: directory.clone(), _lock: lock(directory)? };
        if record_path(directory).exists() {
            return Err(ClusterError::Exists { name: options.name.clone(), directory: directory.clone() });
        }
        let entries = fs::read_dir(directory).map_err(failed("read", directory))?;
        // A host's directory may be prepared, for instance with a small disk at `node2/state`.
        let is_prepared =
            |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("node") && has_no_files(&entry);
        if !entries.flatten().all(is_prepared) {
            return Err(ClusterError::Foreign { directory: directory.clone() });
        }
        Ok(place)
    }

    /// Reads the cluster record.
    pub fn load(&self) -> Result<Cluster, ClusterError> {
        load(&self.directory)
    }

    fn save(&self, cluster: &Cluster) -> Result<(), ClusterError> {
        let path = record_path(&self.directory);
        let write = || stack_durable::write(&path, stack_durable::PUBLIC, &serde_json::to_vec_pretty(cluster)?);
        write().map_err(failed("write", &path))
    }
}

/// Reads a cluster record without the lock, so other commands may be changing it.
pub fn load(directory: &Path) -> Result<Cluster, ClusterError> {
    let path = record_path(directory);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ClusterError::Missing { directory: directory.to_owned() });
        }
        other => other.map_err(failed("read", &path))?,
    };
    serde_json::from_slice(&text).map_err(|source| ClusterError::Record { path, source })
}

/// Finds a host by name. The error lists the existing hosts.
pub fn find_host<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a Host, ClusterError> {
    cluster.host(name).ok_or_else(|| ClusterError::NoHost {
        cluster: cluster.name.clone(),
        host: name.to_owned(),
        known: cluster.hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(", "),
    })
}

/// Creates a cluster. Cleans up completely on failure.
pub async fn up<S: ClusterSetup>(
    options: &ClusterOptions,
    launcher: &Launcher,
    timeout: Duration,
    setup: &S,
) -> Result<Cluster, ClusterError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(ClusterError::NotRoot);
    }
    // Validate the options before creating anything.
    decide(options, std::net::Ipv4Addr::new(10, 64, 0, 0))?;
    let hierarchies = Hierarchies::find()?;
    let place = ClusterDirectory::new(options)?;
    let made = make(&place, options, &hierarchies, launcher, timeout, setup).await;
    if made.is_err() {
        match place.load() {
            Ok(cluster) => {
                if let Err(error) = remove(&cluster, &hierarchies, setup).await {
                    tracing::warn!("{error}");
                }
            }
            // No record was written, so only the directory exists.
            Err(_) => remove_directory(&options.directory).unwrap_or_else(|error| tracing::warn!("{error}")),
        }
    }
    made
}

async fn make<S: ClusterSetup>(
    place: &ClusterDirectory,
    options: &ClusterOptions,
    hierarchies: &Hierarchies,
    launcher: &Launcher,
    timeout: Duration,
    setup: &S,
) -> Result<Cluster, ClusterError> {
    let cluster = {
        let _machine = lock(Path::new(MACHINE_LOCK))?;
        let draw = std::process::id().wrapping_mul(0x9e37_79b9) >> 8;
        let subnet = choose_subnet(&wiring::routed()?, draw).ok_or(ClusterError::NoSubnet)?;
        let mut cluster = decide(options, subnet)?;
        cluster.forwarding_was_off = cluster.table.is_some() && !wiring::forwards()?;
        place.save(&cluster)?;
        // Hold the lock: removing another cluster would delete the shared parent cgroup while it is empty.
        hierarchies.make(&cluster.cgroup())?;
        hierarchies.set_cpu_weight(&cluster.cgroup(), options.nodes.into());
        hierarchies.sum_cpu_weights(Path::new(CGROUP));
        wiring::make_bridge(&cluster)?;
        if let Some(table) = &cluster.table {
            wiring::enable_outbound_access(&cluster, table)?;
        }
        for warning in firewall::open(&cluster)? {
            tracing::warn!("{warning}");
        }
        cluster
    };
    for host in &cluster.hosts {
        host::boot(hierarchies, launcher, &cluster, host).await?;
    }
    for host in &cluster.hosts {
        wait_ready(host, timeout, setup).await?;
    }
    setup.form(&cluster).await.map_err(|source| ClusterError::Setup { source })?;
    Ok(cluster)
}

/// Waits until a host's daemon responds.
///
/// # Errors
/// Fails if it exits or times out.
pub async fn wait_ready<S: ClusterSetup>(host: &Host, timeout: Duration, setup: &S) -> Result<(), ClusterError> {
    let deadline = tokio::time::Instant::now() + timeout;
    let tail = || host::tail(&host.log_directory().join("stackd.log"));
    loop {
        if setup.is_ready(host).await {
            return Ok(());
        }
        if host::is_daemon_reaped(host) {
            return Err(ClusterError::DaemonEnded { host: host.name.clone(), tail: tail() });
        }
        if tokio::time::Instant::now() > deadline {
            let seconds = timeout.as_secs();
            return Err(ClusterError::DaemonSlow { host: host.name.clone(), seconds, tail: tail() });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes a cluster completely. Succeeds if it does not exist.
///
/// # Errors
/// Lists everything that could not be removed; the rest is removed anyway.
pub async fn down<S: ClusterSetup>(directory: &Path, setup: &S) -> Result<bool, ClusterError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(ClusterError::NotRoot);
    }
    let place = match ClusterDirectory::existing(directory) {
        Ok(place) => place,
        Err(ClusterError::Missing { .. }) => {
            // An `up` that was killed before saving its record leaves an empty directory or a partial record.
            let entries: Vec<PathBuf> =
                fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            if entries.iter().all(|path| path.extension().is_some_and(|end| end == "new")) {
                remove_directory(directory)?;
            }
            return Ok(false);
        }
        Err(error) => return Err(error),
    };
    let cluster = place.load()?;
    remove(&cluster, &Hierarchies::find()?, setup).await?;
    Ok(true)
}

async fn remove<S: ClusterSetup>(cluster: &Cluster, hierarchies: &Hierarchies, setup: &S) -> Result<(), ClusterError> {
    let mut failures: Vec<ClusterError> = Vec::new();
    for host in &cluster.hosts {
        failures.extend(host::power_off(hierarchies, host).await.err().map(ClusterError::from));
    }
    failures.extend(wiring::remove_link(&cluster.bridge).err().map(ClusterError::from));
    failures.extend(firewall::close(cluster).err().map(ClusterError::from));
    failures.extend(remove_outbound_access(cluster).await.err());
    failures.extend(remove_cgroup(cluster, hierarchies).err());
    failures.extend(setup.forget(cluster).await.err().map(|source| ClusterError::Setup { source }));
    failures.extend(unmount_below(&cluster.directory).err());
    // Remove the record last, and only if everything that it describes is gone.
    if failures.is_empty() {
        failures.extend(remove_directory(&cluster.directory).err());
    }
    if failures.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = failures.iter().map(|failure| format!("- {}", with_causes(failure))).collect();
    Err(ClusterError::Remains { name: cluster.name.clone(), failures: lines.join("\n") })
}

fn remove_cgroup(cluster: &Cluster, hierarchies: &Hierarchies) -> Result<(), ClusterError> {
    let removed = hierarchies.remove(&cluster.cgroup());
    let _machine = lock(Path::new(MACHINE_LOCK))?;
    hierarchies.sum_cpu_weights(Path::new(CGROUP));
    hierarchies.remove_if_empty(Path::new(CGROUP));
    Ok(removed?)
}

async fn remove_outbound_access(cluster: &Cluster) -> Result<(), ClusterError> {
    let Some(table) = &cluster.table else { return Ok(()) };
    let _machine = lock(Path::new(MACHINE_LOCK))?;
    wiring::remove_table(table)?;
    if cluster.forwarding_was_off && !wiring::others_exist(cluster)? {
        wiring::set_forwarding(false)?;
    }
    Ok(())
}

/// An error and its causes in one line.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

/// Unmounts everything below a directory. Hosts mount only in their own namespaces, but if a user mounted something
/// here manually, removing the directory would delete the mounted data.
fn unmount_below(directory: &Path) -> Result<(), ClusterError> {
    let path = Path::new("/proc/self/mountinfo");
    let text = fs::read_to_string(path).map_err(failed("read", path))?;
    // The mount point is field 5 of proc_pid_mountinfo(5).
    let mut points: Vec<PathBuf> = text
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(PathBuf::from)
        .filter(|point| point.starts_with(directory))
        .collect();
    points.reverse();
    for point in points {
        nix::mount::umount2(&point, nix::mount::MntFlags::MNT_DETACH)
            .map_err(|errno| failed("unmount", &point)(errno.into()))?;
    }
    Ok(())
}

/// Removes a cluster's directory. The record file is removed last.
fn remove_directory(directory: &Path) -> Result<(), ClusterError> {
    let record = record_path(directory);
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other.map_err(failed("read", directory))?,
    };
    for path in entries.flatten().map(|entry| entry.path()).filter(|path| *path != record) {
        let removed = match fs::symlink_metadata(&path) {
            Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(&path),
            _ => fs::remove_file(&path),
        };
        removed.map_err(failed("remove", &path))?;
    }
    fs::remove_dir_all(directory).map_err(failed("remove", directory))?;
    if directory.parent() == Some(Path::new(CLUSTERS)) {
        // Fails while other clusters exist.
        let _ = fs::remove_dir(CLUSTERS);
    }
    Ok(())
}
