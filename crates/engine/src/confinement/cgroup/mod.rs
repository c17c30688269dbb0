//! Cgroups v1, v2 or hybrid. `hierarchies` and `plan` hold the pure logic; this file applies it.

mod device_program;
mod hierarchies;
mod plan;
mod statistics;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use hierarchies::{Hierarchies, Legacy, Unified, read};
pub use plan::{DeviceRule, Plan, Write, plan, plan_change};
use stack_shim::launch::Cgroups;
use stack_shim::protocol::Freezer;
pub use statistics::{CpuTimes, DeviceTraffic, InterfaceTraffic, Statistics, Throttled, pids, statistics};

/// The v2 controllers that are delegated to containers.
const CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];
/// The real-time CPU time per period, in microseconds (v1).
const RUNTIME: &str = "cpu.rt_runtime_us";
/// The real-time period.
const PERIOD: &str = "cpu.rt_period_us";
/// How long to wait for cgroups to empty after their processes were killed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// An error creating or removing cgroups.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error("could not read {path}")]
    Detect { path: &'static str, source: io::Error },
    #[error("could not create the cgroup {path}")]
    Make { path: PathBuf, source: io::Error },
    #[error("the kernel rejected `{text}` for {path}")]
    Write { path: PathBuf, text: String, source: io::Error },
    #[error(
        "this host has no cgroup controller `{controller}`: remove that limit, or boot with `cgroup_enable={controller}` and without \
         `cgroup_disable={controller}`"
    )]
    NoController { controller: String },
    #[error("could not apply the device rules to {path}")]
    Devices { path: PathBuf, source: io::Error },
    #[error("could not remove the cgroup {path}")]
    Remove { path: PathBuf, source: io::Error },
}

impl CgroupError {
    /// Whether the kernel rejected a value, so that a retry cannot succeed.
    #[must_use]
    pub fn is_refused_value(&self) -> bool {
        matches!(self, Self::Write { source, .. } if matches!(source.raw_os_error(), Some(libc::EINVAL | libc::ERANGE)))
    }
}

/// A container's resource usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Usage {
    /// CPU time in nanoseconds.
    pub cpu_nanoseconds: u64,
    /// Memory in bytes, page cache included.
    pub memory_bytes: u64,
    /// The memory limit in bytes, if any.
    pub memory_limit_bytes: Option<u64>,
    /// Processes and threads.
    pub pids: u64,
}

/// Detects this host's hierarchies from /proc.
pub fn detect(parent: &Path) -> Result<Hierarchies, CgroupError> {
    let read_file =
        |path: &'static str| fs::read_to_string(path).map_err(|source| CgroupError::Detect { path, source });
    Ok(read(&read_file("/proc/self/mountinfo")?, &read_file("/proc/self/cgroup")?, parent))
}

/// The hierarchies for a container with a custom cgroup parent.
#[must_use]
pub fn place(hierarchies: &Hierarchies, parent: Option<&str>) -> Hierarchies {
    // The same check as sd_booted(3).
    hierarchies.below(parent, Path::new("/run/systemd/system").is_dir())
}

/// Whether containers can get real-time CPU time, which needs v1 and kernel support.
#[must_use]
pub fn has_realtime(hierarchies: &Hierarchies) -> bool {
    hierarchies.legacy_with("cpu").is_some_and(|legacy| legacy.mountpoint.join(RUNTIME).exists())
}

/// Creates the cgroups and writes the limits. Returns warnings about limits that this host cannot enforce.
///
/// # Errors
/// Stops at the first kernel error. The caller cleans up with [`remove`].
pub fn make(plan: &Plan) -> Result<Vec<String>, CgroupError> {
    let mut notes = Vec::new();
    for directory in &plan.delegating {
        make_directory(directory)?;
        delegate(directory);
    }
    for directory in &plan.directories {
        make_directory(directory)?;
    }
    for directory in &plan.cpusets {
        inherit_cpuset(directory)?;
    }
    if let Some(realtime) = &plan.realtime {
        provide_realtime(&realtime.parent, &realtime.directory, realtime.share)?;
    }
    if let Some((directory, rules)) = &plan.device_program {
        device_program::attach(directory, rules)
            .map_err(|source| CgroupError::Devices { path: directory.clone(), source })?;
    }
    for write in &plan.writes {
        match fs::write(&write.path, &write.text) {
            Ok(()) if is_discarded(&write.path, &write.text) => {
                notes.push("this kernel ignores memory reservations with cgroup v1".to_owned());
            }
            Ok(()) => {}
            Err(error) if write.optional && error.kind() == io::ErrorKind::NotFound => {
                notes.push(format!("this kernel has no {}: that limit is not enforced", write.path.display()));
            }
            Err(source) => {
                return Err(match missing_controller(&write.path) {
                    Some(controller) => CgroupError::NoController { controller: controller.to_owned() },
                    None => CgroupError::Write { path: write.path.clone(), text: write.text.clone(), source },
                });
            }
        }
    }
    Ok(notes)
}

/// The v2 controller of a file, if its cgroup lacks that. The kernel says only that the file may not be created.
fn missing_controller(file: &Path) -> Option<&str> {
    let (controller, _) = file.file_name()?.to_str()?.split_once('.')?;
    let available = fs::read_to_string(file.with_file_name("cgroup.controllers")).ok()?;
    (!file.exists() && !available.split_whitespace().any(|name| name == controller)).then_some(controller)
}

/// Detects kernels that accept a soft limit but discard it. Other kernels round it down to whole pages.
fn is_discarded(path: &Path, written: &str) -> bool {
    let bytes = |text: &str| text.trim().parse::<u64>().ok();
    path.ends_with("memory.soft_limit_in_bytes")
        && fs::read_to_string(path)
            .ok()
            .and_then(|kept| bytes(&kept))
            .zip(bytes(written))
            .is_some_and(|(kept, written)| kept > written)
}

fn make_directory(path: &Path) -> Result<(), CgroupError> {
    fs::create_dir_all(path).map_err(|source| CgroupError::Make { path: path.to_owned(), source })
}

/// Enables the available controllers for child cgroups. A missing controller is reported later, when a limit needs it.
fn delegate(directory: &Path) {
    let available = fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
    for controller in CONTROLLERS.iter().filter(|name| available.split_whitespace().any(|other| other == **name)) {
        let _ = fs::write(directory.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}

/// Copies the parent's cpuset values. A v1 cpuset starts empty, and nothing can run in it until it is populated.
fn inherit_cpuset(directory: &Path) -> Result<(), CgroupError> {
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let path = directory.join(name);
        if fs::read_to_string(&path).is_ok_and(|text| !text.trim().is_empty()) {
            continue;
        }
        let Some(parent) = directory.parent() else { continue };
        if fs::read_to_string(parent.join(name)).is_ok_and(|text| text.trim().is_empty()) {
            inherit_cpuset(parent)?;
        }
        let text = fs::read_to_string(parent.join(name)).unwrap_or_default();
        fs::write(&path, &text).map_err(|source| CgroupError::Write { path, text, source })?;
    }
    Ok(())
}

/// A cgroup's real-time share of each period, in millionths.
fn realtime_share(directory: &Path) -> u64 {
    let number = |name: &str| fs::read_to_string(directory.join(name)).ok()?.trim().parse::<i64>().ok();
    match (number(RUNTIME), number(PERIOD)) {
        (Some(runtime), Some(period)) => plan::realtime_share(
            // A negative value means unlimited.
            u64::try_from(runtime).unwrap_or(u64::MAX),
            u64::try_from(period).unwrap_or(1),
        ),
        _ => 0,
    }
}

/// Raises the real-time budget of a container's ancestors as needed. A cgroup starts with none, and its children's
/// budgets cannot exceed its own in total.
fn provide_realtime(directory: &Path, child: &Path, share: u64) -> Result<(), CgroupError> {
    // Leave the hierarchy's root as the administrator configured it.
    let Some(parent) = directory.parent().filter(|parent| parent.join(RUNTIME).exists()) else { return Ok(()) };
    let others = children(directory).into_iter().filter(|other| other != child);
    let needed = others.map(|other| realtime_share(&other)).fold(share, u64::saturating_add);
    if realtime_share(directory) >= needed {
        return Ok(());
    }
    provide_realtime(parent, directory, needed)?;
    let period = fs::read_to_string(directory.join(PERIOD)).ok().and_then(|text| text.trim().parse::<u64>().ok());
    let runtime = needed.saturating_mul(period.unwrap_or(plan::REALTIME_PERIOD)).div_ceil(plan::REALTIME_PERIOD);
    let (path, text) = (directory.join(RUNTIME), runtime.to_string());
    fs::write(&path, &text).map_err(|source| CgroupError::Write { path, text, source })
}

fn directories(cgroups: &Cgroups) -> impl Iterator<Item = &PathBuf> {
    cgroups.unified.iter().chain(&cgroups.joined)
}

fn processes(directory: &Path) -> Vec<i32> {
    fs::read_to_string(directory.join("cgroup.procs"))
        .unwrap_or_default()
        .lines()
        .filter_map(|line| line.parse().ok())
        .filter(|&pid| pid > 0)
        .collect()
}

/// The standard limits that this host cannot set, because the controller is missing or not delegated to us.
#[must_use]
pub fn missing_limits(hierarchies: &Hierarchies) -> Vec<&'static str> {
    let unified = hierarchies.unified.as_ref().filter(|unified| !unified.bare);
    let available = unified.map(|unified| fs::read_to_string(unified.mountpoint.join("cgroup.controllers")));
    let available = available.and_then(Result::ok).unwrap_or_default();
    let is_missing = |controller: &&str| {
        hierarchies.legacy_with(controller).is_none() && !available.split_whitespace().any(|name| name == *controller)
    };
    ["memory", "cpu", "cpuset", "pids"].into_iter().filter(is_missing).collect()
}

/// Kills every process in a container's cgroups and their descendants.
pub fn kill_all(cgroups: &Cgroups) {
    for directory in directories(cgroups) {
        kill_below(directory);
    }
    // Processes frozen by v1 only die once they are thawed.
    if let Some((path, words)) = freezer(cgroups) {
        let _ = fs::write(path, words[0]);
    }
}

fn kill_below(directory: &Path) {
    // `cgroup.kill` does not race with fork. Without it, each round kills the processes that it sees.
    if fs::write(directory.join("cgroup.kill"), "1").is_ok() {
        return;
    }
    for child in children(directory) {
        kill_below(&child);
    }
    for pid in processes(directory) {
        // The process may have exited already.
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
    }
}

fn children(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory)
        .map(|entries| {
            // Use the type from the directory entry: a stat of each of the dozens of files dominated the cost.
            let directories =
                entries.filter_map(Result::ok).filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            directories.map(|entry| entry.path()).collect()
        })
        .unwrap_or_default()
}

/// Kills the remaining processes in a container's cgroups and removes them, including any child cgroups.
///
/// # Errors
/// Tries all of them and returns the last error.
pub fn remove(cgroups: &Cgroups) -> Result<(), CgroupError> {
    // They are usually empty, and a search for their processes costs more than their removal.
    let is_gone =
        |directory| fs::remove_dir(directory).err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound);
    if directories(cgroups).all(is_gone) {
        return Ok(());
    }
    kill_all(cgroups);
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let mut result = Ok(());
    for directory in directories(cgroups) {
        if let Err(source) = remove_tree(directory, deadline) {
            result = Err(CgroupError::Remove { path: directory.clone(), source });
        }
    }
    result
}

fn remove_tree(directory: &Path, deadline: Instant) -> io::Result<()> {
    let mut pause = Duration::from_micros(200);
    loop {
        match fs::remove_dir(directory) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // The cgroup still has child cgroups or processes. Exiting processes keep it busy briefly; any others are
            // killed.
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                let children = children(directory);
                if !children.is_empty() {
                    for child in children {
                        remove_tree(&child, deadline)?;
                    }
                    continue;
                }
                kill_below(directory);
                std::thread::sleep(pause);
                pause = (pause * 2).min(Duration::from_millis(20));
            }
            Err(error) => return Err(error),
        }
    }
}

/// The freezer file and its values: v1 if the host has it, otherwise v2. Only one is ever used, since one freezer
/// cannot thaw what the other froze.
fn freezer(cgroups: &Cgroups) -> Option<(PathBuf, [&'static str; 2])> {
    let legacy = cgroups.joined.iter().map(|directory| directory.join("freezer.state"));
    let legacy = legacy.filter(|path| path.exists()).map(|path| (path, ["THAWED", "FROZEN"]));
    let unified = cgroups.unified.iter().map(|directory| (directory.join("cgroup.freeze"), ["0", "1"]));
    legacy.chain(unified.filter(|(path, _)| path.exists())).next()
}

/// The freezer of a container, for its shim.
#[must_use]
pub fn describe_freezer(cgroups: &Cgroups) -> Option<Freezer> {
    freezer(cgroups).map(|(file, [thawed, frozen])| Freezer {
        file,
        frozen: frozen.to_owned(),
        thawed: thawed.to_owned(),
    })
}

/// Freezes or thaws a container's processes, and waits until that has taken effect.
///
/// # Errors
/// Fails if the host has no freezer, or on timeout.
pub fn freeze(cgroups: &Cgroups, frozen: bool) -> io::Result<()> {
    let unsupported = || io::Error::new(io::ErrorKind::Unsupported, "this host has no cgroup freezer");
    let (path, words) = freezer(cgroups).ok_or_else(unsupported)?;
    fs::write(&path, words[usize::from(frozen)])?;
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let mut pause = Duration::from_micros(200);
    while is_frozen(cgroups) != frozen {
        if Instant::now() >= deadline {
            let _ = fs::write(&path, words[usize::from(!frozen)]);
            return Err(io::Error::new(io::ErrorKind::TimedOut, "its processes did not freeze in time"));
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(20));
    }
    Ok(())
}

/// Whether a container's processes are frozen.
#[must_use]
pub fn is_frozen(cgroups: &Cgroups) -> bool {
    let Some((path, words)) = freezer(cgroups) else { return false };
    if words[1] == "FROZEN" {
        return fs::read_to_string(path).is_ok_and(|text| text.trim() == "FROZEN");
    }
    let events = fs::read_to_string(path.with_file_name("cgroup.events")).unwrap_or_default();
    events.lines().any(|line| line == "frozen 1")
}

/// Updates the limits of existing cgroups.
///
/// # Errors
/// Returns the first limit that the kernel rejects. Earlier ones stay applied.
pub fn change(plan: &Plan) -> Result<(), CgroupError> {
    if let Some(realtime) = &plan.realtime {
        provide_realtime(&realtime.parent, &realtime.directory, realtime.share)?;
    }
    let mut writes: Vec<&Write> = plan.writes.iter().collect();
    // Some limits are constrained by others that still have their old value, so retry to find a working order.
    let mut rejected = None;
    while !writes.is_empty() {
        let before = writes.len();
        writes.retain(|write| match fs::write(&write.path, &write.text) {
            Ok(()) => false,
            Err(error) if write.optional && error.kind() == io::ErrorKind::NotFound => false,
            Err(source) => {
                rejected = Some(CgroupError::Write { path: write.path.clone(), text: write.text.clone(), source });
                true
            }
        });
        if writes.len() == before {
            break;
        }
        if writes.is_empty() {
            rejected = None;
        }
    }
    rejected.map_or(Ok(()), Err)
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// A container's current usage. Values that the host does not account are zero.
#[must_use]
pub fn usage(cgroups: &Cgroups) -> Usage {
    let mut usage = Usage::default();
    for directory in directories(cgroups) {
        if let Some(nanoseconds) = number(&directory.join("cpuacct.usage")) {
            usage.cpu_nanoseconds = nanoseconds;
        } else if let Some(micros) = fs::read_to_string(directory.join("cpu.stat"))
            .ok()
            .and_then(|text| text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.trim().parse::<u64>().ok()))
        {
            usage.cpu_nanoseconds = usage.cpu_nanoseconds.max(micros.saturating_mul(1000));
        }
        for (current, limit) in [("memory.usage_in_bytes", "memory.limit_in_bytes"), ("memory.current", "memory.max")] {
            if let Some(bytes) = number(&directory.join(current)) {
                usage.memory_bytes = bytes;
                // Cgroup v1 reports "unlimited" as the largest multiple of the page size.
                usage.memory_limit_bytes = number(&directory.join(limit)).filter(|&bytes| bytes < u64::MAX >> 2);
            }
        }
        usage.pids = usage.pids.max(number(&directory.join("pids.current")).unwrap_or(0));
    }
    usage
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_without_its_controller_names_that() {
        let group = tempfile::tempdir().unwrap();
        let [memory, pids] = ["memory.max", "pids.max"].map(|name| group.path().join(name));
        assert_eq!(missing_controller(&memory), None, "cgroup v1");
        fs::write(group.path().join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
        assert_eq!([missing_controller(&memory), missing_controller(&pids)], [Some("memory"), None]);
    }
}
