//! The standby copies on this host, in `volumes/.standby/NAME`. They are not visible to containers. All functions
//! block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use stack_api::standby::OfferedVolume;
use stack_blocksync::Destination;
use stack_engine::Engine;
use stack_engine::volume::{VolumeDataError, VolumeError, Volumes, check_name};
use stack_images::unpack::is_kept_in_volume;
use stack_model::Timestamp;
use stack_model::inventory::StandbyCopy;

use super::CopyError;

const DIRECTORY: &str = ".standby";

/// The last round of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StandbyRecord {
    pub round: u64,
    pub volumes: BTreeMap<String, OfferedVolume>,
    /// See [`StandbyCopy::taken_at`].
    pub taken_at: Option<Timestamp>,
}

/// One copy. The caller holds its lock.
pub(super) struct Stored<'a> {
    volumes: &'a Volumes,
    directory: PathBuf,
    pub destination: Destination,
}

/// All copies, for this host's report.
pub(crate) fn list(volumes: &Volumes) -> BTreeMap<String, StandbyCopy> {
    let entries = std::fs::read_dir(volumes.root().join(DIRECTORY)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut copies =
        names.filter_map(|name| Some((name.clone(), Stored::new(volumes, &name).ok()?.reported().ok()?))).collect();
    super::replicas::add_to(volumes, &mut copies);
    copies
}

impl<'a> Stored<'a> {
    pub fn new(volumes: &'a Volumes, name: &str) -> Result<Self, CopyError> {
        check_name(name).map_err(VolumeDataError::from)?;
        let directory = volumes.root().join(DIRECTORY).join(name);
        Ok(Self { volumes, destination: Destination::new(directory.clone(), is_kept_in_volume), directory })
    }

    pub fn record(&self) -> io::Result<Option<StandbyRecord>> {
        Ok(self.destination.record()?.map(|record| serde_json::from_slice(&record)).transpose()?)
    }

    /// The record, unless a crash interrupted a promotion that had already moved some of the volumes.
    pub fn intact_record(&self) -> io::Result<Option<StandbyRecord>> {
        let has_all = |record: &StandbyRecord| {
            self.destination.has_journal()
                || record.volumes.keys().all(|name| self.destination.data().join(name).exists())
        };
        Ok(self.record()?.filter(has_all))
    }

    pub fn reported(&self) -> io::Result<StandbyCopy> {
        let taken_at = self.intact_record()?.and_then(|record| record.taken_at);
        let volumes = self.record()?.into_iter().flat_map(|record| record.volumes);
        Ok(StandbyCopy {
            volumes: volumes.map(|(name, volume)| (name, volume.identity)).collect(),
            taken_at,
            replicas: BTreeMap::new(),
        })
    }

    pub fn remove(&self) -> Result<(), CopyError> {
        // A crash must not leave partial data with a valid record.
        let trash = match self.volumes.discard(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        };
        self.volumes.note_standby_change();
        Ok(std::fs::remove_dir_all(trash)?)
    }

    /// Keeps a consistent copy as volumes `NAME.standby-TIME`, and removes the rest.
    pub fn set_aside(&self) -> Result<(), CopyError> {
        if let Some(StandbyRecord { volumes, taken_at: Some(time), .. }) = self.record()? {
            self.destination.recover()?;
            for (name, volume) in volumes {
                let (directory, aside) =
                    (self.destination.data().join(&name), format!("{name:.170}.standby-{}", time.0));
                if directory.join("_data").exists() {
                    self.volumes.adopt(&aside, &directory, &volume.labels, None, 0)?;
                    tracing::warn!(volume = name, aside, "moved aside the standby copy of a replaced volume");
                }
            }
        }
        self.remove()
    }

    /// Promotes the copy to this host's volumes. Safe to repeat after a crash.
    pub fn promote(&self, engine: &Engine, names: &BTreeSet<String>, generation: u64) -> Result<(), CopyError> {
        let mut has_promoted = false;
        for name in names {
            let present = match self.volumes.inspect(name) {
                Err(VolumeError::Missing { .. }) => None,
                present => Some(present.map_err(VolumeDataError::from)?),
            };
            if present.as_ref().is_some_and(|present| present.generation >= generation) {
                continue;
            }
            let record = self.record()?.filter(|record| record.taken_at.is_some());
            let volume = record.and_then(|mut record| record.volumes.remove(name));
            let volume = volume.ok_or_else(|| CopyError::NoCopy(name.clone()))?;
            self.destination.recover()?;
            let directory = self.destination.data().join(name);
            if !directory.exists() {
                return Err(CopyError::NoCopy(name.clone()));
            }
            if present.is_some() {
                engine.volume_data().set_volume_aside(name)?;
            }
            self.volumes.adopt(name, &directory, &volume.labels, volume.identity.id, generation)?;
            has_promoted = true;
        }
        // On a late retry, the copy may already be a new one, which must be kept. Otherwise it may still have the newest data of a
        // volume that a user has restored or discarded.
        if has_promoted { self.set_aside() } else { Ok(()) }
    }
}
