//! The named volumes of this host, for its reports and for the claims of its tasks.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use stack_engine::volume::{Volume, VolumeError, Volumes};
use stack_model::AssignedTask;
use stack_model::inventory::{Inventory, VolumeIdentity};

use crate::reconcile::host::StepFailure;
use crate::reconcile::report::missing_volume;

/// The engine does not notice when the directory of a volume is deleted, so the cache expires.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The last inventory. Every agent pass needs one, and building it reads a file per volume.
#[derive(Debug, Default)]
pub(crate) struct InventoryCache(Mutex<Option<(u64, Instant, Inventory)>>);

pub(crate) fn identity(volume: &Volume) -> VolumeIdentity {
    VolumeIdentity { id: Some(volume.id()), generation: volume.generation }
}

fn is_anonymous(volume: &Volume) -> bool {
    volume.owner.is_some() || (volume.name.len() == 64 && volume.name.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

impl InventoryCache {
    pub(crate) async fn get(&self, volumes: &Volumes) -> Inventory {
        let (version, cached) = (volumes.version(), self.0.lock().unwrap_or_else(PoisonError::into_inner).clone());
        match cached {
            Some((known, at, inventory)) if known == version && at.elapsed() < MAX_AGE => inventory,
            previous => {
                let volumes = volumes.clone();
                let read = tokio::task::spawn_blocking(move || {
                    let named = volumes.list().into_iter().filter(|volume| !is_anonymous(volume));
                    let found = named.map(|volume| (volume.name.clone(), identity(&volume))).collect();
                    Inventory {
                        volumes: found,
                        removed: volumes.removed(),
                        standbys: crate::volumes::standby::store::list(&volumes),
                    }
                });
                let Ok(inventory) = read.await else {
                    return previous.map(|(_, _, previous)| previous).unwrap_or_default();
                };
                *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
                    Some((version, Instant::now(), inventory.clone()));
                inventory
            }
        }
    }
}

/// The volumes that get the generation of a task's claim. A copy of shipped files without a recorded write keeps
/// generation 0: it holds no user data, so it must not count as the newest copy, and it is removed with its last
/// container.
#[must_use]
pub fn claimed_volumes(assigned: &AssignedTask) -> Vec<String> {
    let (Some(claim), spec) = (&assigned.claim, &assigned.spec) else { return Vec::new() };
    let is_shipped = |key: &String| spec.container.relative_mounts.get(key).is_some_and(|mount| !mount.is_for_data());
    let named =
        spec.volumes.iter().filter_map(|(key, volume)| Some((key, volume.name_for(assigned.slot)?.into_owned())));
    named.filter(|(key, name)| !is_shipped(key) || claim.expected.contains_key(name)).map(|(_, name)| name).collect()
}

/// Verifies a task's expected volumes on disk, and raises the generation of the claimed ones that exist.
pub(crate) async fn claim(volumes: &Volumes, assigned: &AssignedTask) -> Result<(), StepFailure> {
    let Some(claim) = assigned.claim.clone() else { return Ok(()) };
    let (names, volumes) = (claimed_volumes(assigned), volumes.clone());
    let work = move || {
        // Verify first: once it has the task's generation, an empty volume would look like the expected one.
        for (name, expected) in &claim.expected {
            if !volumes.inspect(name).is_ok_and(|found| identity(&found).satisfies(expected)) {
                return Err(StepFailure { message: missing_volume(name), may_heal: true });
            }
        }
        names.iter().try_for_each(|name| match volumes.raise_generation(name, claim.generation) {
            Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::Name { .. }) => Ok(()),
            Err(error) => Err(StepFailure::retryable(&error)),
        })
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| StepFailure::retryable(&error))?
}
