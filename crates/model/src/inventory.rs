//! Pure. The volumes on the disk of a host, and those that a task expects there.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::TaskId;
use crate::name::ServiceKey;
use crate::task::Slot;
use crate::time::Timestamp;

/// Whether a file system of this type keeps its data on the disk of one host.
#[must_use]
pub fn is_local_file_system(kind: &str) -> bool {
    const ELSEWHERE: [&str; 9] = ["nfs", "cifs", "smb", "ceph", "glusterfs", "9p", "fuse", "tmpfs", "ramfs"];
    let kind = kind.to_ascii_lowercase();
    !ELSEWHERE.iter().any(|known| kind.starts_with(known))
}

/// Whether every host has this path, so that it holds no data of a service.
#[must_use]
pub fn is_system_path(path: &str) -> bool {
    const SYSTEM: [&str; 7] = ["/dev", "/etc", "/proc", "/run", "/sys", "/tmp", "/var/run"];
    SYSTEM.iter().any(|system| Path::new(path).starts_with(system))
}

/// Whether services can exchange data through a host path. Sockets and the host's own files, which monitoring tools mount, do not count.
#[must_use]
pub fn is_data_path(path: &str) -> bool {
    const TREES: [&str; 7] = ["/boot", "/lib", "/usr/bin", "/usr/lib", "/var/lib/docker", "/var/lib/stack", "/var/log"];
    let is_of_host = ["/", "/usr", "/var", "/var/lib"].iter().any(|root| Path::new(path) == Path::new(root))
        || TREES.iter().any(|tree| Path::new(path).starts_with(tree));
    let is_in_tmp = path.strip_prefix("/tmp/").is_some_and(|rest| !rest.is_empty() && !rest.starts_with('.'));
    (is_in_tmp || !is_system_path(path)) && !is_of_host && !path.ends_with(".sock")
}

/// Whether two volume names or host paths have files in common.
#[must_use]
pub fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

/// Distinguishes a volume from others with the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeIdentity {
    /// A random id. For an expected volume, `None` means that no host has reported the id yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The revision of the last task, move or restore that claimed this copy. The copy with the highest generation is
    /// the newest.
    pub generation: u64,
}

impl VolumeIdentity {
    /// Whether this is the expected volume or a newer replacement.
    #[must_use]
    pub fn satisfies(&self, expected: &Self) -> bool {
        let is_same = expected.id.is_none() || self.id == expected.id;
        self.generation > expected.generation || (self.generation == expected.generation && is_same)
    }
}

/// How many tasks have mounted a copy without raising its generation. The count only grows, unless the disk is rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MountCount {
    pub count: u64,
    /// Random for each mount, because a copy that was rolled back reaches the same count again.
    pub nonce: u32,
}

/// The place of an anonymous volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AnonymousMount {
    pub service: ServiceKey,
    pub slot: Slot,
    /// The path in the container.
    pub path: String,
}

/// An anonymous volume that a task has used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AnonymousVolume {
    pub mount: AnonymousMount,
    /// The newest task whose container has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// The revision of the last task that continued with it, as the controllers have told the host. After a restore, it shows which
    /// of a slot's volumes is the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// The named volumes of a host, and the anonymous ones of its tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Inventory {
    /// The volumes, by name.
    pub volumes: BTreeMap<String, VolumeIdentity>,
    /// Volumes that a user removed through the Docker API.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<String>,
    /// Standby copies, keyed by the name of their first volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub standbys: BTreeMap<String, StandbyCopy>,
    /// The anonymous ones among the volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub anonymous: BTreeMap<String, AnonymousVolume>,
    /// The volumes that have no files and no running container.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub empty: BTreeSet<String>,
    /// By volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, MountCount>,
    /// The volumes whose data is in an image, and can be mirrored.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub images: BTreeSet<String>,
}

/// A copy of another host's volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StandbyCopy {
    /// The volumes by name, as of the last round.
    pub volumes: BTreeMap<String, VolumeIdentity>,
    /// The copy is crash-consistent and contains every write before this time on the leader's clock. `None` if it is
    /// incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<Timestamp>,
    /// The volumes with a complete replica of their image. `taken_at` is that of the others, if there are any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<String, ReplicaEpoch>,
}

/// The last epoch of a [pairing](crate::failover::Pairing) in which a replica has caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaEpoch {
    pub epoch: u64,
    /// The replica contains every write before this time.
    pub since: Timestamp,
}

/// The copies that a task mounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeClaim {
    /// The generation that the host assigns to the task's volumes.
    pub generation: u64,
    /// The volumes that must already exist, by full name. The host never creates them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub expected: BTreeMap<String, VolumeIdentity>,
    /// The controllers know that the volumes are on this host. Until then the container is created but not started.
    pub confirmed: bool,
    /// The anonymous volumes that the task continues with, by path in the container.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub anonymous: BTreeMap<String, String>,
    /// Copies on this host that the task must not mount, by full name. The host sets a named one aside.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stale: BTreeMap<String, VolumeIdentity>,
}

impl VolumeClaim {
    /// Whether the task must not mount this copy. A restore in place keeps the id, and raises the generation.
    #[must_use]
    pub fn rejects(&self, name: &str, found: &VolumeIdentity) -> bool {
        self.stale.get(name).is_some_and(|stale| stale.id == found.id && found.generation <= stale.generation)
    }

    /// The first expected volume that a host does not have.
    #[must_use]
    pub fn missing(&self, inventory: &Inventory) -> Option<&str> {
        let is_missing = |(name, expected): &(&String, &VolumeIdentity)| {
            inventory.volumes.get(*name).is_none_or(|found| !found.satisfies(expected))
        };
        self.expected.iter().find(is_missing).map(|(name, _)| name.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_or_a_newer_volume_satisfies() {
        let identity = |id: &str, generation| VolumeIdentity { id: Some(id.to_owned()), generation };
        let expected = identity("a", 5);
        assert!(identity("a", 5).satisfies(&expected) && identity("b", 6).satisfies(&expected));
        assert!(!identity("a", 4).satisfies(&expected) && !identity("b", 5).satisfies(&expected));
        assert!(identity("b", 0).satisfies(&VolumeIdentity::default()));
    }
}
