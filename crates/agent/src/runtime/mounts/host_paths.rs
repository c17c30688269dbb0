//! The storage that a container writes to, and the file systems of its host paths.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use parking_lot::Mutex;
use stack_engine::container::{Container, ContainerId, ContainerMountSource, ContainerState};
use stack_model::inventory::{is_data_path, is_local_file_system, is_system_path};

/// Shared file systems besides those that the options of a volume name.
const CLUSTERED: [&str; 7] = ["autofs", "beegfs", "gfs2", "gpfs", "lustre", "ocfs2", "virtiofs"];

/// Pure. The named volumes and the host paths that a container can write to.
pub(crate) fn writes(container: &Container) -> BTreeSet<String> {
    let written = container.config.mounts.iter().filter(|mount| !mount.read_only);
    let name = written.filter_map(|mount| match &mount.source {
        ContainerMountSource::Volume { name, .. } => name.clone(),
        ContainerMountSource::Bind { path, .. } => path.to_str().filter(|path| is_data_path(path)).map(str::to_owned),
        ContainerMountSource::Image { .. } | ContainerMountSource::Tmpfs { .. } => None,
    });
    name.collect()
}

/// Pure. Reads the mount table instead of the path, because a network file system can hang.
fn is_local(mountinfo: &str, path: &str) -> bool {
    let mounts = mountinfo.lines().filter_map(|line| {
        let (fields, rest) = line.split_once(" - ")?;
        Some((fields.split(' ').nth(4)?.replace("\\040", " "), rest.split(' ').next()?))
    });
    // Of two mounts at one place, the later one is on top.
    let innermost =
        mounts.filter(|(target, _)| Path::new(path).starts_with(target)).max_by_key(|(target, _)| target.len());
    innermost.is_none_or(|(_, kind)| is_local_file_system(kind) && !CLUSTERED.contains(&kind))
}

/// Which host paths of each container are on a disk of this host.
#[derive(Debug, Default)]
pub(crate) struct HostPaths(Mutex<HashMap<ContainerId, BTreeMap<String, bool>>>);

impl HostPaths {
    /// Empty until the container has started, because an automounter acts only then.
    pub(crate) fn of(&self, container: &Container, writes: &BTreeSet<String>) -> BTreeMap<String, bool> {
        let mut paths = writes.iter().filter(|name| name.starts_with('/') && !is_system_path(name)).peekable();
        if paths.peek().is_none() || matches!(container.state, ContainerState::Created | ContainerState::Starting) {
            return BTreeMap::new();
        }
        let look_up = || {
            let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
            paths.map(|path| (path.clone(), is_local(&mountinfo, path))).collect()
        };
        self.0.lock().entry(container.id.clone()).or_insert_with(look_up).clone()
    }

    pub(crate) fn forget(&self, container: &ContainerId) {
        self.0.lock().remove(container);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_decides_whether_a_path_is_local() {
        let mountinfo = "\
            22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
            40 22 0:35 / /mnt/my\\040share rw - nfs4 192.0.2.9:/export rw\n\
            41 40 8:2 / /mnt/my\\040share/cache rw - xfs /dev/sda2 rw\n";
        let paths = ["/srv/db", "/mnt/my share/db", "/mnt/my share/cache/db", "/mnt/my shares"];
        assert_eq!(paths.map(|path| is_local(mountinfo, path)), [true, false, true, true]);
    }
}
