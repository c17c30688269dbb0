//! Paths of a container's files on the host, for `docker inspect`.

use std::path::PathBuf;

use super::Files;
use crate::container::ContainerId;

/// The host paths of a container's files, where they exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerPaths {
    /// Its `/etc/hosts`.
    pub hosts: Option<PathBuf>,
    /// Its `/etc/hostname`.
    pub hostname: Option<PathBuf>,
    /// Its `/etc/resolv.conf`.
    pub resolver: Option<PathBuf>,
    /// Its newest log file.
    pub log: Option<PathBuf>,
}

impl Files<'_> {
    /// A container's volumes, including those of its image.
    #[must_use]
    pub fn volumes_of(self, id: &ContainerId) -> Vec<crate::container::ContainerVolume> {
        let record = self.engine.inner.containers.lock().get(id).map(|slot| slot.record());
        record.map(|record| crate::container::volumes(id, &record.config, &record.image)).unwrap_or_default()
    }

    /// Looks up a container's files on disk.
    #[must_use]
    pub fn paths_of(self, id: &ContainerId) -> ContainerPaths {
        let directory = self.engine.inner.launcher.records.directory(id);
        let there = |name: &str| Some(directory.join(name)).filter(|path| path.exists());
        ContainerPaths {
            hosts: there("hosts"),
            hostname: there("hostname"),
            resolver: there("resolv.conf"),
            log: crate::logs::newest_file(&directory.join("logs")),
        }
    }
}
