//! The replicas of other hosts' images, in `volumes/.replicas/VOLUME`. Each belongs to a standby copy, whose lock the caller holds. All
//! functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use stack_api::standby::OfferedVolume;
use stack_engine::Engine;
use stack_engine::volume::{VolumeDataError, VolumeError, Volumes, check_name};
use stack_mirror::Lineage;
use stack_mirror::replica::{Epoch, Replica};
use stack_model::Timestamp;
use stack_model::inventory::{ReplicaEpoch, StandbyCopy};

use super::CopyError;
use super::store::Stored;

const DIRECTORY: &str = ".replicas";
const ORIGIN: &str = "origin.json";

/// What a replica is a copy of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    /// The name of its standby copy.
    copy: String,
    volume: OfferedVolume,
}

struct Found {
    name: String,
    replica: Replica,
    origin: Origin,
    complete: Option<Epoch>,
}

pub(crate) fn replica(volumes: &Volumes, name: &str) -> Result<Replica, CopyError> {
    check_name(name).map_err(VolumeDataError::from)?;
    Ok(Replica(volumes.root().join(DIRECTORY).join(name)))
}

fn find(volumes: &Volumes, name: &str) -> Option<Found> {
    let replica = replica(volumes, name).ok()?;
    let origin = serde_json::from_slice(&std::fs::read(replica.0.join(ORIGIN)).ok()?).ok()?;
    Some(Found { name: name.to_owned(), complete: replica.record().complete, replica, origin })
}

fn all(volumes: &Volumes) -> impl Iterator<Item = Found> {
    let entries = std::fs::read_dir(volumes.root().join(DIRECTORY)).into_iter().flatten().flatten();
    entries.filter_map(|entry| find(volumes, entry.file_name().to_str()?))
}

fn of_copy(volumes: &Volumes, copy: &str) -> Vec<Found> {
    all(volumes).filter(|found| found.origin.copy == copy).collect()
}

fn save(directory: &Path, origin: &Origin) -> io::Result<()> {
    stack_durable::write(&directory.join(ORIGIN), stack_durable::PRIVATE, &serde_json::to_vec(origin)?)
}

fn remove(volumes: &Volumes, replica: &Replica) -> Result<(), CopyError> {
    replica.stop()?;
    match volumes.discard(&replica.0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        trash => Ok(std::fs::remove_dir_all(trash?)?),
    }
}

impl Found {
    /// Stops it first, so that nothing is confirmed afterwards. Returns false if it is incomplete.
    fn adopt(self, volumes: &Volumes, name: &str, identity: (Option<String>, u64)) -> Result<bool, CopyError> {
        self.replica.stop()?;
        if self.replica.record().complete.is_none() {
            return Ok(false);
        }
        volumes.adopt_image(name, &self.replica.into_image()?, &self.origin.volume.labels, identity)?;
        Ok(true)
    }

    /// Keeps a complete one as volume `NAME.standby-TIME`.
    fn set_aside(self, volumes: &Volumes) -> Result<(), CopyError> {
        let (replica, name) = (self.replica.clone(), self.name.clone());
        let aside = format!("{name:.170}.standby-{}", stack_api::clock::now().0);
        if self.adopt(volumes, &aside, (None, 0))? {
            tracing::warn!(volume = name, aside, "moved aside the replica of a replaced volume");
        }
        remove(volumes, &replica)
    }
}

/// Adds the replicas to the copies that rounds have made. A complete replica is newer than a round.
pub(super) fn add_to(volumes: &Volumes, copies: &mut BTreeMap<String, StandbyCopy>) {
    let mut by_copy = BTreeMap::<String, Vec<Found>>::new();
    all(volumes).for_each(|found| by_copy.entry(found.origin.copy.clone()).or_default().push(found));
    for (name, replicas) in by_copy {
        let copy = copies.entry(name).or_default();
        let mut is_complete = true;
        for Found { name, origin, complete, .. } in replicas {
            if complete.is_none() && copy.taken_at.is_some() && copy.volumes.contains_key(&name) {
                continue;
            }
            is_complete &= complete.is_some();
            copy.replicas.extend(
                complete
                    .map(|epoch| (name.clone(), ReplicaEpoch { epoch: epoch.number, since: Timestamp(epoch.since) })),
            );
            copy.volumes.insert(name, origin.volume.identity);
        }
        if copy.volumes.keys().all(|name| copy.replicas.contains_key(name)) {
            copy.taken_at = copy.replicas.values().map(|replica| replica.since).min();
        }
        copy.taken_at.take_if(|_| !is_complete);
    }
}

/// Makes room for the image of a volume in `group`. Never overwrites data of another volume, or data that is newer than its source.
pub(crate) fn prepare(
    volumes: &Volumes,
    name: &str,
    group: &BTreeSet<String>,
    (volume, size, lineage): (OfferedVolume, u64, Lineage),
) -> Result<(), CopyError> {
    let (replica, offered) = (replica(volumes, name)?, volume.identity.clone());
    // The request may be from before a promotion or a move.
    if volumes.inspect(name).is_ok_and(|own| Some(own.id()) == offered.id && own.generation > offered.generation) {
        return Err(VolumeDataError::Taken { name: name.to_owned() }.into());
    }
    replica.stop()?;
    let is_other = |found: &Found| {
        let last = found.replica.record().lineage;
        let is_ahead = last.is_some_and(|last| last.token == lineage.token && last.checkpoint > lineage.checkpoint);
        !volume.supersedes(&found.origin.volume) || is_ahead
    };
    find(volumes, name).filter(is_other).map(|found| found.set_aside(volumes)).transpose()?;
    if let Err(error) = replica.prepare(size) {
        if replica.record().complete.is_none() {
            remove(volumes, &replica)?;
        }
        return Err(error.into());
    }
    let copy = group.first().cloned().unwrap_or_default();
    // As a copy of its own, the leader releases a replica whose volume has left the group.
    for left in of_copy(volumes, &copy).into_iter().filter(|found| !group.contains(&found.name)) {
        save(&left.replica.0, &Origin { copy: left.name, ..left.origin })?;
    }
    let origin = Origin { copy, volume };
    if find(volumes, name).is_none_or(|found| found.origin != origin) {
        save(&replica.0, &origin)?;
    }
    Ok(())
}

/// Removes the copy from rounds once all its volumes have complete replicas.
pub(crate) fn drop_replaced_round(volumes: &Volumes, copy: &str) -> Result<(), CopyError> {
    let stored = Stored::new(volumes, copy)?;
    let Some(round) = stored.record()?.filter(|round| !round.volumes.is_empty()) else { return Ok(()) };
    let continues = |(name, copied): (&String, &OfferedVolume)| {
        find(volumes, name).filter(|found| found.complete.is_some()).map(|found| found.origin.volume.continues(copied))
    };
    match round.volumes.iter().map(continues).min().flatten() {
        Some(true) => stored.remove(),
        Some(false) => stored.set_aside(),
        None => Ok(()),
    }
}

/// Removes the replica of a volume that a round has copied since.
pub(super) fn drop_replaced(volumes: &Volumes, name: &str, copied: &OfferedVolume) -> Result<(), CopyError> {
    match find(volumes, name) {
        Some(found) if copied.continues(&found.origin.volume) => remove(volumes, &found.replica),
        Some(found) => found.set_aside(volumes),
        None => Ok(()),
    }
}

pub(super) fn release(volumes: &Volumes, copy: &str, keep_data: bool) -> Result<(), CopyError> {
    let release = |found: Found| if keep_data { found.set_aside(volumes) } else { remove(volumes, &found.replica) };
    of_copy(volumes, copy).into_iter().try_for_each(release)
}

/// Turns the complete replicas among `names` into volumes. Safe to repeat after a crash.
pub(super) fn promote(engine: &Engine, names: &BTreeSet<String>, generation: u64) -> Result<(), CopyError> {
    let volumes = engine.volumes();
    let found: Vec<Found> =
        names.iter().filter_map(|name| find(volumes, name)).filter(|found| found.complete.is_some()).collect();
    // A writer that is still alive must not get further with one volume than with another.
    found.iter().try_for_each(|found| found.replica.stop())?;
    for found in found {
        let (name, id) = (found.name.clone(), found.origin.volume.identity.id.clone());
        match volumes.inspect(&name) {
            Ok(present) if present.generation >= generation => continue,
            Ok(_) => engine.volume_data().set_volume_aside(&name)?,
            Err(VolumeError::Missing { .. }) => {}
            Err(error) => return Err(VolumeDataError::from(error).into()),
        }
        if !found.adopt(volumes, &name, (id, generation))? {
            return Err(CopyError::NoCopy(name));
        }
    }
    Ok(())
}
