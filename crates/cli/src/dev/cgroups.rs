//! A host's cgroups: the same path in every hierarchy, used to count, freeze and kill all its processes.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::process::Identity;

/// Timeout for processes to exit.
const TIMEOUT: Duration = Duration::from_secs(20);
const FREEZE_TIMEOUT: Duration = Duration::from_millis(300);
/// Poll interval while waiting for the kernel.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A failed cgroup operation.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error("no cgroup hierarchy is mounted on this machine")]
    NoHierarchy,
    #[error("could not {what} {}", path.display())]
    File {
        /// The failed action, as a verb phrase.
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{count} processes in {} did not die, for example {example}", cgroup.display())]
    Unresponsive {
        cgroup: PathBuf,
        count: usize,
        /// The pid of one of the processes.
        example: i32,
    },
}

/// One mounted hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hierarchy {
    mount: PathBuf,
    unified: bool,
    /// The v1 controllers, from the mount's options.
    options: Vec<String>,
}

/// Every hierarchy of this machine.
#[derive(Debug, Clone)]
pub struct Hierarchies(Vec<Hierarchy>);

/// The kernel interface for a cgroup's CPU weight.
struct CpuWeight {
    file: &'static str,
    default: u64,
    max: u64,
}

impl CpuWeight {
    fn of(hierarchy: &Hierarchy) -> Self {
        if hierarchy.unified {
            Self { file: "cpu.weight", default: 100, max: 10_000 }
        } else {
            Self { file: "cpu.shares", default: 1024, max: 262_144 }
        }
    }
}

impl Hierarchies {
    /// Reads the mounted hierarchies from `/proc/self/mounts`.
    ///
    /// # Errors
    /// Fails if there are none or the file cannot be read.
    pub fn find() -> Result<Self, CgroupError> {
        let path = PathBuf::from("/proc/self/mounts");
        let mounts = fs::read_to_string(&path).map_err(|source| CgroupError::File { what: "read", path, source })?;
        let found = hierarchies(&mounts);
        if found.is_empty() { Err(CgroupError::NoHierarchy) } else { Ok(Self(found)) }
    }

    fn each(&self, cgroup: &Path) -> impl Iterator<Item = (&Hierarchy, PathBuf)> {
        self.0.iter().map(move |hierarchy| (hierarchy, hierarchy.mount.join(cgroup)))
    }

    /// Creates a cgroup and its ancestors in every hierarchy.
    pub fn make(&self, cgroup: &Path) -> Result<(), CgroupError> {
        for (hierarchy, _) in self.each(cgroup) {
            let mut path = hierarchy.mount.clone();
            for part in cgroup {
                let above = path.clone();
                path.push(part);
                match fs::create_dir(&path) {
                    Ok(()) => {}
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    Err(source) => return Err(CgroupError::File { what: "make", path, source }),
                }
                if hierarchy.unified {
                    delegate_controllers(&above);
                } else if hierarchy.options.iter().any(|option| option == "cpuset") {
                    inherit_cpuset(&above, &path)?;
                }
            }
        }
        Ok(())
    }

    /// Gives a cgroup the CPU weight of `count` ordinary processes. With the default weight, the whole cgroup would get
    /// only as much CPU as a single busy sibling process.
    pub fn set_cpu_weight(&self, cgroup: &Path, count: u64) {
        for (hierarchy, path) in self.each(cgroup) {
            let CpuWeight { file, default, max } = CpuWeight::of(hierarchy);
            // Only the hierarchy with the CPU controller has the file.
            let _ = put(&path.join(file), &(count * default).min(max).to_string());
        }
    }

    /// Gives a cgroup the sum of the CPU weights of its children.
    pub fn sum_cpu_weights(&self, cgroup: &Path) {
        for (hierarchy, path) in self.each(cgroup) {
            let CpuWeight { file, default, max } = CpuWeight::of(hierarchy);
            let children = fs::read_dir(&path).into_iter().flatten().flatten();
            let weights = children.filter_map(|child| fs::read_to_string(child.path().join(file)).ok());
            let sum: u64 = weights.filter_map(|weight| weight.trim().parse::<u64>().ok()).sum();
            let _ = put(&path.join(file), &sum.clamp(default, max).to_string());
        }
    }

    /// The files to write a pid to in order to move that process into the cgroup.
    #[must_use]
    pub fn member_files(&self, cgroup: &Path) -> Vec<PathBuf> {
        self.each(cgroup).map(|(_, path)| path.join("cgroup.procs")).collect()
    }

    /// Every process in the cgroup and below it, in any hierarchy.
    #[must_use]
    pub fn processes(&self, cgroup: &Path) -> BTreeSet<i32> {
        let mut found = BTreeSet::new();
        for (_, path) in self.each(cgroup) {
            for directory in with_below(&path) {
                // A cgroup can disappear between listing and reading it.
                let listed = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
                // A process of another pid namespace is listed as 0.
                found.extend(listed.lines().filter_map(|line| line.parse().ok()).filter(|&pid: &i32| pid > 0));
            }
        }
        found
    }

    /// The hierarchy used for freezing: the v1 freezer if mounted, otherwise v2. Only one may be used, because a
    /// process frozen by one freezer never reaches the point where the other would freeze it.
    fn freezer(&self) -> Option<&Hierarchy> {
        let is_freezer = |hierarchy: &&Hierarchy| hierarchy.options.iter().any(|option| option == "freezer");
        self.0.iter().find(is_freezer).or_else(|| self.0.iter().find(|hierarchy| hierarchy.unified))
    }

    /// Whether a cgroup is frozen or freezing.
    #[must_use]
    pub fn is_frozen(&self, cgroup: &Path) -> bool {
        let Some(hierarchy) = self.freezer() else { return false };
        let path = hierarchy.mount.join(cgroup);
        if hierarchy.unified {
            fs::read_to_string(path.join("cgroup.freeze")).is_ok_and(|text| text.trim() == "1")
        } else {
            fs::read_to_string(path.join("freezer.state")).is_ok_and(|text| text.trim() != "THAWED")
        }
    }

    /// Freezes or thaws a cgroup, and waits until it is frozen. A missing cgroup counts as empty.
    ///
    /// # Errors
    /// Fails if the kernel rejects the write.
    pub fn freeze(&self, cgroup: &Path, frozen: bool) -> Result<(), CgroupError> {
        let Some(hierarchy) = self.freezer() else { return Ok(()) };
        let directory = hierarchy.mount.join(cgroup);
        let (file, value) = match (hierarchy.unified, frozen) {
            (true, true) => ("cgroup.freeze", "1"),
            (true, false) => ("cgroup.freeze", "0"),
            (false, true) => ("freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED"),
        };
        let path = directory.join(file);
        match put(&path, value) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(source) => return Err(CgroupError::File { what: "write", path, source }),
        }
        let stopped = || {
            if hierarchy.unified {
                let events = fs::read_to_string(directory.join("cgroup.events")).unwrap_or_default();
                !events.contains("frozen 0") || !events.contains("populated 1")
            } else {
                fs::read_to_string(&path).map_or(true, |text| text.trim() == "FROZEN")
            }
        };
        // A process that waits for a disk of the frozen host is never reported as frozen. It runs no further either.
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        wait_until(|| !frozen || stopped() || Instant::now() > deadline);
        Ok(())
    }

    fn unresponsive(&self, cgroup: &Path) -> CgroupError {
        let left = self.processes(cgroup);
        let example = left.first().copied().unwrap_or(0);
        CgroupError::Unresponsive { cgroup: cgroup.to_owned(), count: left.len(), example }
    }

    /// Thaws a cgroup and its descendants, including those that the host's daemon froze: on cgroup v1, frozen processes
    /// cannot be killed.
    fn thaw_below(&self, cgroup: &Path) {
        let Some(hierarchy) = self.freezer() else { return };
        let (file, value) = if hierarchy.unified { ("cgroup.freeze", "0") } else { ("freezer.state", "THAWED") };
        for directory in with_below(&hierarchy.mount.join(cgroup)) {
            // If this fails, the caller notices when the processes do not exit.
            let _ = put(&directory.join(file), value);
        }
    }

    /// Kills all processes of a cgroup at once, like a power cut. They are frozen first so that none can fork or see
    /// another exit. Returns when they are gone.
    ///
    /// # Errors
    /// Fails if they do not exit in time.
    pub fn kill(&self, cgroup: &Path) -> Result<(), CgroupError> {
        // A process in uninterruptible sleep cannot be frozen, but it can still be killed.
        let _ = self.freeze(cgroup, true);
        for (hierarchy, path) in self.each(cgroup) {
            if hierarchy.unified {
                // Requires Linux 5.14; the loop below is the fallback.
                let _ = put(&path.join("cgroup.kill"), "1");
            }
        }
        let mut killed: Vec<Identity> = Vec::new();
        let mut kill_all = || {
            let found = self.processes(cgroup);
            for pid in &found {
                killed.extend(Identity::of(*pid).ok().filter(|process| !killed.contains(process)));
                // Frozen processes cannot exit, so the pid has not been reused.
                let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
            }
            // The kernel stops listing a process as soon as it starts to exit.
            killed.retain(|process| process.is_alive());
            found.is_empty() && killed.is_empty()
        };
        kill_all();
        self.thaw_below(cgroup);
        let gone = kill_all;
        if wait_until(gone) { Ok(()) } else { Err(self.unresponsive(cgroup)) }
    }

    /// Removes a cgroup and its descendants from every hierarchy. Succeeds if it does not exist.
    pub fn remove(&self, cgroup: &Path) -> Result<(), CgroupError> {
        for (_, path) in self.each(cgroup) {
            let mut below = with_below(&path);
            below.sort_by_key(|directory| std::cmp::Reverse(directory.components().count()));
            for directory in below {
                // The kernel needs a moment after the last process exits to consider the cgroup empty.
                let mut last = None;
                let removed = wait_until(|| match fs::remove_dir(&directory) {
                    Ok(()) => true,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => true,
                    Err(error) => {
                        last = Some(error);
                        false
                    }
                });
                if let (false, Some(source)) = (removed, last) {
                    return Err(CgroupError::File { what: "remove", path: directory, source });
                }
            }
        }
        Ok(())
    }

    /// Removes a cgroup from every hierarchy where it has no processes or children.
    pub fn remove_if_empty(&self, cgroup: &Path) {
        for (_, path) in self.each(cgroup) {
            // Expected to fail while the cgroup still contains another cluster's cgroup.
            let _ = fs::remove_dir(path);
        }
    }
}

/// Polls until the condition holds or the timeout expires.
pub fn wait_until(mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if holds() {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Writes to a cgroup file without `O_CREAT`, so a missing file yields `NotFound` rather than another error.
fn put(path: &Path, value: &str) -> io::Result<()> {
    fs::OpenOptions::new().write(true).open(path)?.write_all(value.as_bytes())
}

fn hierarchies(mounts: &str) -> Vec<Hierarchy> {
    let mut found: Vec<Hierarchy> = Vec::new();
    for line in mounts.lines() {
        let mut fields = line.split(' ').skip(1);
        let (Some(mount), Some(kind), Some(options)) = (fields.next(), fields.next(), fields.next()) else { continue };
        let unified = match kind {
            "cgroup2" => true,
            "cgroup" => false,
            _ => continue,
        };
        let hierarchy = Hierarchy {
            mount: PathBuf::from(mount),
            unified,
            options: options.split(',').map(str::to_owned).collect(),
        };
        // A hierarchy can be mounted twice; one mount is enough.
        if !found.iter().any(|other| other.unified == unified && other.options == hierarchy.options) {
            found.push(hierarchy);
        }
    }
    found
}

/// A directory and all its descendants.
fn with_below(top: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![top.to_owned()];
    while let Some(directory) = left.pop() {
        let Ok(entries) = fs::read_dir(&directory) else { continue };
        left.extend(
            entries
                .flatten()
                .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                .map(|entry| entry.path()),
        );
        found.push(directory);
    }
    found
}

/// On cgroup v2, enables controllers for the children of `above`, so that limits can be set on them.
fn delegate_controllers(above: &Path) {
    let available = fs::read_to_string(above.join("cgroup.controllers")).unwrap_or_default();
    for controller in available.split_whitespace() {
        // Some controllers cannot be enabled, e.g. while real-time processes run. Containers then run without that
        // limit.
        let _ = put(&above.join("cgroup.subtree_control"), &format!("+{controller}"));
    }
}

/// On cgroup v1, a new cpuset has no CPUs or memory nodes and accepts no processes until they are set.
fn inherit_cpuset(above: &Path, path: &Path) -> Result<(), CgroupError> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let failed = |what, path: PathBuf| move |source| CgroupError::File { what, path, source };
        let own = path.join(file);
        let present = fs::read_to_string(&own).map_err(failed("read", own.clone()))?;
        if present.trim().is_empty() {
            let inherited = fs::read_to_string(above.join(file)).map_err(failed("read", above.join(file)))?;
            put(&own, inherited.trim()).map_err(failed("write", own.clone()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchies_are_read_from_the_mounts() {
        let mounts = "proc /proc proc rw 0 0\ntmpfs /sys/fs/cgroup tmpfs rw 0 0\n\
            cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\ncgroup /sys/fs/cgroup/freezer cgroup rw,freezer 0 0\n\
            cgroup /elsewhere/freezer cgroup rw,freezer 0 0\ncgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n";
        let found = hierarchies(mounts);
        let places: Vec<String> = found.iter().map(|found| found.mount.display().to_string()).collect();
        assert_eq!(places, ["/sys/fs/cgroup/cpu,cpuacct", "/sys/fs/cgroup/freezer", "/sys/fs/cgroup/unified"]);
        assert_eq!(found.iter().filter(|found| found.unified).count(), 1);
    }
}
