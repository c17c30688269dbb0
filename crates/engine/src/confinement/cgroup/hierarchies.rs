//! Pure. A host's cgroup hierarchies: v2, v1 or both (hybrid). Parsed from /proc/self/mountinfo (proc(5)) and
//! /proc/self/cgroup (cgroups(7)).

use std::path::{Component, Path, PathBuf};

/// One cgroup v1 hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Legacy {
    /// Its controllers: `cpu`, `memory`, …
    pub controllers: Vec<String>,
    /// The full path of the parent directory of containers' cgroups.
    pub parent: PathBuf,
    pub mountpoint: PathBuf,
}

/// The cgroup v2 hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unified {
    /// The full path of the parent directory of containers' cgroups.
    pub parent: PathBuf,
    pub mountpoint: PathBuf,
    /// The controllers are on v1 hierarchies, so this one only groups processes.
    pub bare: bool,
}

/// The hierarchies of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hierarchies {
    /// In mountinfo order.
    pub legacy: Vec<Legacy>,
    pub unified: Option<Unified>,
}

/// The v1 controllers in which a container gets its own cgroup. In the others, it stays in the engine's cgroup. systemd
/// in a container needs its own cgroup in the `name=systemd` hierarchy.
const USED: [&str; 9] = ["cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio", "name=systemd"];

fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

/// This process's cgroup in the hierarchy with `controller`, or in v2 if `None`.
fn own_group<'a>(own: &'a str, controller: Option<&str>) -> &'a str {
    own.lines()
        .find_map(|line| {
            let mut fields = line.splitn(3, ':');
            let (_, controllers, path) = (fields.next()?, fields.next()?, fields.next()?);
            let found = match controller {
                None => controllers.is_empty(),
                Some(controller) => controllers.split(',').any(|name| name == controller),
            };
            found.then_some(path)
        })
        .unwrap_or("/")
}

/// The parent directory of containers' cgroups in one hierarchy.
fn place(mountpoint: &Path, root: &str, own: &str, parent: &Path, below_own: bool) -> PathBuf {
    // If only a subtree of the hierarchy is mounted, paths are relative to that subtree.
    let own = own.strip_prefix(root.trim_end_matches('/')).unwrap_or(own);
    let mut directory = mountpoint.to_owned();
    if parent.is_relative() || below_own {
        directory.push(own.trim_start_matches('/'));
    }
    // Drop `..` so that the path cannot escape the hierarchy.
    directory.extend(parent.components().filter(|component| matches!(component, Component::Normal(_))));
    directory
}

/// Parses the two files. A relative `parent` is under this process's cgroups. An absolute one is under the hierarchy's
/// root, except in a hybrid host's v2 hierarchy: there it is always under this process's cgroup, so that killing that
/// cgroup also kills the containers.
#[must_use]
pub fn read(mountinfo: &str, own: &str, parent: &Path) -> Hierarchies {
    let mut found = Hierarchies::default();
    for line in mountinfo.lines() {
        let Some((before, after)) = line.split_once(" - ") else { continue };
        let fields: Vec<&str> = before.split(' ').collect();
        let after: Vec<&str> = after.split(' ').collect();
        let (Some(root), Some(mountpoint), Some(kind)) = (fields.get(3), fields.get(4), after.first()) else {
            continue;
        };
        let (root, mountpoint) = (unescape(root), PathBuf::from(unescape(mountpoint)));
        match *kind {
            "cgroup" => {
                let options = after.get(2).copied().unwrap_or("");
                let controllers: Vec<String> =
                    options.split(',').filter(|option| USED.contains(option)).map(str::to_owned).collect();
                let Some(first) = controllers.first() else { continue };
                if found.legacy.iter().any(|other| other.controllers.contains(first)) {
                    continue;
                }
                let parent = place(&mountpoint, &root, own_group(own, Some(first)), parent, false);
                found.legacy.push(Legacy { controllers, parent, mountpoint });
            }
            "cgroup2" if found.unified.is_none() => {
                found.unified = Some(Unified {
                    parent: place(&mountpoint, &root, own_group(own, None), parent, false),
                    mountpoint,
                    bare: false,
                });
            }
            _ => {}
        }
    }
    if !found.legacy.is_empty()
        && let Some(unified) = &mut found.unified
    {
        unified.bare = true;
        unified.parent = place(&unified.mountpoint, "/", own_group(own, None), parent, true);
    }
    found
}

impl Hierarchies {
    /// The same hierarchies with another parent for containers' cgroups. `is_managed` means that systemd owns the
    /// hierarchies, so we may only create cgroups under the daemon's.
    #[must_use]
    pub fn below(&self, parent: Option<&str>, is_managed: bool) -> Self {
        let mut found = self.clone();
        let Some(parent) = parent.map(Path::new) else { return found };
        // Drop `..` so that the path cannot escape the base.
        let names = || parent.components().filter(|component| matches!(component, Component::Normal(_)));
        let is_absolute = parent.is_absolute() && !is_managed;
        for legacy in &mut found.legacy {
            if is_absolute {
                legacy.parent.clone_from(&legacy.mountpoint);
            }
            legacy.parent.extend(names());
        }
        if let Some(unified) = &mut found.unified {
            if is_absolute && !unified.bare {
                unified.parent.clone_from(&unified.mountpoint);
            }
            unified.parent.extend(names());
        }
        found
    }

    /// The v1 hierarchy that has `controller`.
    #[must_use]
    pub fn legacy_with(&self, controller: &str) -> Option<&Legacy> {
        self.legacy.iter().find(|legacy| legacy.controllers.iter().any(|name| name == controller))
    }

    /// A container's cgroup path, e.g. `/stack/web`, if it is the same in all hierarchies that have controllers.
    #[must_use]
    pub fn common_path(&self, cgroups: &stack_shim::launch::Cgroups) -> Option<String> {
        let unified = self.unified.as_ref().filter(|unified| !unified.bare).map(|unified| &unified.mountpoint);
        let mountpoints: Vec<&PathBuf> = self.legacy.iter().map(|legacy| &legacy.mountpoint).chain(unified).collect();
        let unified = cgroups.unified.iter().filter(|_| unified.is_some());
        let mut all = cgroups.joined.iter().chain(unified).map(|directory| {
            mountpoints
                .iter()
                .filter_map(|mountpoint| directory.strip_prefix(mountpoint).ok())
                .min_by_key(|path| path.components().count())
        });
        let first = all.next()??;
        let is_same = all.all(|other| other == Some(first));
        is_same.then(|| format!("/{}", first.display()))
    }

    /// For display: `v1`, `v2`, `hybrid` or `none`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match (self.legacy.is_empty(), &self.unified) {
            (false, Some(_)) => "hybrid",
            (false, None) => "v1",
            (true, Some(_)) => "v2",
            (true, None) => "none",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
30 20 0:26 / /sys/fs/cgroup/unified rw shared:9 - cgroup2 cgroup2 rw,nsdelegate
31 20 0:27 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd
32 20 0:28 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct
33 20 0:29 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
33 20 0:29 / /elsewhere/memory rw - cgroup cgroup rw,memory
";

    #[test]
    fn a_hybrid_host() {
        let own = "4:memory:/daemon\n1:name=systemd:/daemon\n0::/system.slice/stackd.service\n";
        let found = read(HYBRID, own, Path::new("/stack"));
        assert_eq!(found.kind(), "hybrid");
        assert_eq!(found.legacy.len(), 3);
        assert_eq!(found.legacy_with("name=systemd").unwrap().parent, Path::new("/sys/fs/cgroup/systemd/stack"));
        assert_eq!(found.legacy_with("memory").unwrap().parent, Path::new("/sys/fs/cgroup/memory/stack"));
        assert_eq!(found.legacy_with("cpu"), found.legacy_with("cpuacct"));
        let unified = found.unified.unwrap();
        assert!(unified.bare);
        assert_eq!(unified.parent, Path::new("/sys/fs/cgroup/unified/system.slice/stackd.service/stack"));
        let relative = read(HYBRID, own, Path::new("stack"));
        assert_eq!(relative.legacy_with("memory").unwrap().parent, Path::new("/sys/fs/cgroup/memory/daemon/stack"));
    }

    #[test]
    fn a_version_2_host_and_none() {
        let found = read("30 20 0:26 / /sys/fs/cgroup rw - cgroup2 c rw\n", "0::/x\n", Path::new("/stack"));
        let unified = found.unified.clone().unwrap();
        assert!(!unified.bare);
        assert_eq!(unified.parent, Path::new("/sys/fs/cgroup/stack"));
        assert_eq!(found.kind(), "v2");
        assert_eq!(read("", "", Path::new("/stack")).kind(), "none");
    }

    #[test]
    fn custom_parent_is_under_the_engine_cgroup_or_the_root() {
        let own = "4:memory:/daemon\n0::/daemon\n";
        let found = read(HYBRID, own, Path::new("/stack"));
        let memory = |found: &Hierarchies| found.legacy_with("memory").unwrap().parent.display().to_string();
        let unified = |found: &Hierarchies| found.unified.as_ref().unwrap().parent.display().to_string();
        assert_eq!(found.below(None, false), found);
        let relative = found.below(Some("team/a"), false);
        assert_eq!(memory(&relative), "/sys/fs/cgroup/memory/stack/team/a");
        assert_eq!(unified(&relative), "/sys/fs/cgroup/unified/daemon/stack/team/a");
        let absolute = found.below(Some("/team"), false);
        assert_eq!(memory(&absolute), "/sys/fs/cgroup/memory/team");
        // On a hybrid host, killing the daemon's cgroup must kill the containers, so they stay under it.
        assert_eq!(unified(&absolute), "/sys/fs/cgroup/unified/daemon/stack/team");
        assert_eq!(memory(&found.below(Some("/team"), true)), "/sys/fs/cgroup/memory/stack/team");
        assert_eq!(memory(&found.below(Some("../../../etc"), false)), "/sys/fs/cgroup/memory/stack/etc");

        let version_2 = read("30 20 0:26 / /sys/fs/cgroup rw - cgroup2 c rw\n", "0::/x\n", Path::new("/stack"));
        assert_eq!(unified(&version_2.below(Some("/team"), false)), "/sys/fs/cgroup/team");
        assert_eq!(unified(&version_2.below(Some("/team"), true)), "/sys/fs/cgroup/stack/team");
    }

    #[test]
    fn parent_cannot_escape_the_hierarchy() {
        let found = read("30 20 0:26 / /sys/fs/cgroup rw - cgroup2 c rw\n", "0::/x\n", Path::new("../../etc"));
        assert_eq!(found.unified.unwrap().parent, Path::new("/sys/fs/cgroup/x/etc"));
    }
}
