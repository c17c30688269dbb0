//! The volumes of this host, for its reports and for the claims of its tasks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stack_engine::Engine;
use stack_engine::container::ContainerState;
use stack_engine::volume::{Volume, VolumeDataError, VolumeError, Volumes};
use stack_model::AssignedTask;
use stack_model::inventory::{AnonymousMount, AnonymousVolume, Inventory, MountCount, VolumeIdentity};
use stack_model::spec::VolumeSpec;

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

/// What [`Volume::attachment`] holds. Data that is set aside keeps its record under another name, and is then no longer attached.
#[derive(Serialize, Deserialize)]
struct Attachment {
    volume: String,
    mount: AnonymousMount,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
}

fn attachment_of(volume: &Volume) -> Option<AnonymousVolume> {
    let Attachment { volume: name, mount, revision } = serde_json::from_str(volume.attachment.as_deref()?).ok()?;
    (name == volume.name).then_some(AnonymousVolume { mount, task: None, revision })
}

/// Makes anonymous volumes of tasks part of the inventory, unless they already are. Blocks.
pub(crate) fn attach(volumes: &Volumes, mounts: impl IntoIterator<Item = (String, AnonymousMount)>) {
    let is_new = |name: &String| volumes.inspect(name).is_ok_and(|volume| attachment_of(&volume).is_none());
    let new = mounts.into_iter().filter(|(name, _)| is_new(name));
    store_attachments(volumes, new.map(|(name, mount)| (name, AnonymousVolume { mount, task: None, revision: None })));
}

/// Blocks.
pub(crate) fn store_attachments(volumes: &Volumes, attachments: impl IntoIterator<Item = (String, AnonymousVolume)>) {
    for (volume, AnonymousVolume { mount, revision, .. }) in attachments {
        let attachment = Attachment { volume: volume.clone(), mount, revision };
        let Ok(attachment) = serde_json::to_string(&attachment) else { continue };
        match volumes.attach(&volume, attachment) {
            // An exited container outlives a volume that has moved.
            Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::Busy { .. }) => {}
            Err(error) => {
                tracing::warn!(volume, error = stack_faults::full_text(&error), "cannot record an anonymous volume")
            }
        }
    }
}

/// Whether it is the anonymous volume of a standalone container, or of a task that has not run yet.
fn is_private(volume: &Volume) -> bool {
    volume.owner.is_some() || (volume.name.len() == 64 && volume.name.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn read(volumes: &Volumes) -> Inventory {
    let standbys = crate::volumes::standby::store::list(volumes);
    let mut inventory = Inventory { removed: volumes.removed(), standbys, ..Inventory::default() };
    for volume in volumes.list().into_iter().filter(|volume| !is_private(volume)) {
        inventory.anonymous.extend(attachment_of(&volume).map(|attachment| (volume.name.clone(), attachment)));
        inventory.images.extend(volumes.image(&volume.name).map(|_| volume.name.clone()));
        inventory.empty.extend(volumes.is_empty(&volume).then(|| volume.name.clone()));
        inventory.mounts.extend(volume.mounts.map(|(count, nonce)| (volume.name.clone(), MountCount { count, nonce })));
        inventory.volumes.insert(volume.name.clone(), identity(&volume));
    }
    inventory
}

impl InventoryCache {
    /// `used` has the anonymous volumes of the tasks' containers.
    pub(crate) async fn get(&self, engine: &Engine, used: BTreeMap<String, AnonymousVolume>) -> Inventory {
        let mut inventory = self.cached(engine.volumes()).await;
        let new = used.iter().filter(|(name, _)| !inventory.anonymous.contains_key(*name));
        let new: Vec<_> = new.map(|(name, volume)| (name.clone(), volume.mount.clone())).collect();
        if !new.is_empty() {
            let volumes = engine.volumes().clone();
            // After a panic, the next pass tries again.
            let _ = stack_spawn::spawn_blocking(move || attach(&volumes, new)).await;
            inventory = self.cached(engine.volumes()).await;
        }
        for (name, volume) in &mut inventory.anonymous {
            volume.task = used.get(name).and_then(|used| used.task);
        }
        // The controllers leave an empty volume behind, so this must not be stale.
        let (mut empty, engine) = (std::mem::take(&mut inventory.empty), engine.clone());
        if !empty.is_empty() {
            let check = move || {
                let (users, volumes) = (engine.volume_users(), engine.volumes());
                let runs = |id: &String| {
                    let container = id.parse().ok().and_then(|id| engine.inspect(&id));
                    container.is_some_and(|found| {
                        matches!(found.state, ContainerState::Starting | ContainerState::Running { .. })
                    })
                };
                empty.retain(|name| {
                    !users.get(name).into_iter().flatten().any(runs)
                        && volumes.inspect(name).is_ok_and(|volume| volumes.is_empty(&volume))
                });
                empty
            };
            inventory.empty = stack_spawn::spawn_blocking(check).await.unwrap_or_default();
        }
        inventory
    }

    async fn cached(&self, volumes: &Volumes) -> Inventory {
        let (version, cached) = (volumes.version(), self.0.lock().clone());
        match cached {
            Some((known, at, inventory)) if known == version && at.elapsed() < MAX_AGE => inventory,
            previous => {
                let volumes = volumes.clone();
                let Ok(inventory) = stack_spawn::spawn_blocking(move || read(&volumes)).await else {
                    return previous.map(|(_, _, previous)| previous).unwrap_or_default();
                };
                *self.0.lock() = Some((version, Instant::now(), inventory.clone()));
                inventory
            }
        }
    }
}

/// Renames the copies that a task must not mount, so that it starts with new ones and the old data stays.
pub(crate) async fn set_stale_aside(engine: &Engine, assigned: &AssignedTask) -> Result<(), StepFailure> {
    let Some(claim) = assigned.claim.clone().filter(|claim| !claim.stale.is_empty()) else { return Ok(()) };
    let names = assigned.spec.volumes.values().filter_map(|volume| volume.name_for(assigned.slot));
    let (names, engine): (Vec<String>, _) = (names.map(Into::into).collect(), engine.clone());
    let work = move || {
        let is_stale =
            |name: &&String| engine.volumes().inspect(name).is_ok_and(|found| claim.rejects(name, &identity(&found)));
        // Another task may set the same copy aside, and create the new one, between the check and the rename.
        static RENAMING: Mutex<()> = Mutex::new(());
        let _renaming = RENAMING.lock();
        let renamed: Result<(), VolumeDataError> =
            names.iter().filter(is_stale).try_for_each(|name| engine.volume_data().set_volume_aside(name));
        renamed.map_err(|error| StepFailure::retryable(&error))
    };
    stack_spawn::spawn_blocking(work).await.map_err(|error| StepFailure::retryable(&error))?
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
                let message = missing_volume(name, &crate::volumes::standby::store::list(&volumes));
                return Err(StepFailure { message, may_heal: true });
            }
        }
        names.iter().try_for_each(|name| unless_absent(volumes.raise_generation(name, claim.generation)))
    };
    stack_spawn::spawn_blocking(work).await.map_err(|error| StepFailure::retryable(&error))?
}

/// Marks the named volumes whose generation a task does not raise, so that the controllers notice a disk snapshot from before it.
/// `fill` expands placeholders.
pub(crate) async fn count_mounts(
    volumes: &Volumes,
    assigned: &AssignedTask,
    fill: impl Fn(&str) -> String,
) -> Result<(), StepFailure> {
    let raises_generation = assigned.claim.as_ref().is_some_and(|claim| claim.generation > 0);
    let unraised = |volume: &VolumeSpec| {
        let name = volume.name_for(assigned.slot).filter(|_| volume.is_local() && !volume.start_empty)?;
        Some(fill(&name)).filter(|filled| !raises_generation || *filled != name)
    };
    let names: Vec<String> = assigned.spec.volumes.values().filter_map(unraised).collect();
    if names.is_empty() {
        return Ok(());
    }
    let volumes = volumes.clone();
    let work = move || names.iter().try_for_each(|name| unless_absent(volumes.count_mount(name)));
    stack_spawn::spawn_blocking(work).await.map_err(|error| StepFailure::retryable(&error))?
}

/// The engine creates a volume only at the first start, and a name with a placeholder is not the one on the host.
fn unless_absent(updated: Result<(), VolumeError>) -> Result<(), StepFailure> {
    match updated {
        Ok(()) | Err(VolumeError::Missing { .. } | VolumeError::Name { .. }) => Ok(()),
        Err(error) => Err(StepFailure::retryable(&error)),
    }
}

/// Creates the volumes that a task claims. The engine would do so only at the start, too late for the controllers to record their
/// identities in the claim.
pub(crate) fn create_claimed(volumes: &Volumes, assigned: &AssignedTask) -> Result<(), StepFailure> {
    claimed_volumes(assigned).iter().try_for_each(|name| match volumes.ensure(name, &BTreeMap::new(), None) {
        // A name with a placeholder is not the one on the host.
        Ok(_) | Err(VolumeError::Name { .. }) => Ok(()),
        Err(error) => Err(StepFailure::retryable(&error)),
    })
}
