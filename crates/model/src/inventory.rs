//! Pure. The volumes on the disk of a host, and those that a task expects there.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::time::Timestamp;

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

/// The named volumes of a host.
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
}

/// The preconditions for starting a task that is the only writer of its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeClaim {
    /// The generation that the host assigns to the task's volumes.
    pub generation: u64,
    /// The volumes that must already exist, by full name. The host never creates them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub expected: BTreeMap<String, VolumeIdentity>,
    /// The controllers know that the volumes are on this host. Until then the container is created but not started.
    pub confirmed: bool,
}

impl VolumeClaim {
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
