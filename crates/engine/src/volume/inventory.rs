//! The volume inventory that a host reports to its cluster, and the volumes that the cluster asks it to retain.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{RECORD, Volume, VolumeError, Volumes};

/// The maximum number of removals remembered. The cluster picks up a removal within seconds, so older ones can be
/// dropped.
const MAX_REMOVED: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Tracking {
    version: AtomicU64,
    kept: Mutex<BTreeSet<String>>,
    removed: Mutex<BTreeSet<String>>,
    standbys: tokio::sync::Notify,
}

impl Volumes {
    /// Incremented after each change to a volume's record.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.tracking.version.load(Ordering::Acquire)
    }

    pub(super) fn note_change(&self, name: &str) {
        self.tracking.removed.lock().remove(name);
        self.tracking.version.fetch_add(1, Ordering::Release);
    }

    /// Signals that a standby copy has changed. This emits no event, because Docker clients cannot see standby copies.
    pub fn note_standby_change(&self) {
        self.tracking.version.fetch_add(1, Ordering::Release);
        self.tracking.standbys.notify_one();
    }

    /// Waits for [`Volumes::note_standby_change`]. Supports a single waiter.
    pub async fn standby_changed(&self) {
        self.tracking.standbys.notified().await;
    }

    /// Sets the volumes to retain even if no container uses them.
    pub fn keep(&self, names: &BTreeSet<String>) {
        self.tracking.kept.lock().clone_from(names);
    }

    /// See [`Volumes::keep`].
    #[must_use]
    pub fn is_kept(&self, name: &str) -> bool {
        self.tracking.kept.lock().contains(name)
    }

    /// Records that a user deliberately removed a volume.
    pub(super) fn note_removal(&self, name: &str) {
        let mut removed = self.tracking.removed.lock();
        if removed.len() >= MAX_REMOVED {
            removed.clear();
        }
        removed.insert(name.to_owned());
        self.tracking.version.fetch_add(1, Ordering::Release);
    }

    /// The volumes that users have removed since the daemon started, unless recreated.
    #[must_use]
    pub fn removed(&self) -> BTreeSet<String> {
        self.tracking.removed.lock().clone()
    }

    /// Durably raises [`Volume::generation`].
    ///
    /// # Errors
    /// Fails if the volume is missing or being replaced, or on an I/O error.
    pub fn raise_generation(&self, name: &str, generation: u64) -> Result<(), VolumeError> {
        self.update(name, |volume| volume.generation = volume.generation.max(generation))
    }

    /// Durably raises [`Volume::mounts`].
    ///
    /// # Errors
    /// Fails if the volume is missing or being replaced, or on an I/O error.
    pub fn count_mount(&self, name: &str) -> Result<(), VolumeError> {
        let next = |volume: &Volume| volume.mounts.map_or(1, |(count, _)| count.saturating_add(1));
        self.update(name, |volume| volume.mounts = Some((next(volume), rand::random())))
    }

    /// Durably raises [`Volume::sent_rounds`].
    ///
    /// # Errors
    /// Fails if the volume is missing or being replaced, or on an I/O error.
    pub fn raise_sent_rounds(&self, name: &str, rounds: (u64, u64)) -> Result<(), VolumeError> {
        self.update(name, |volume| volume.sent_rounds = volume.sent_rounds.max(Some(rounds)))
    }

    /// Durably sets [`Volume::attachment`], and takes the volume from the container that owns it.
    ///
    /// # Errors
    /// Fails if the volume is missing or being replaced, or on an I/O error.
    pub fn attach(&self, name: &str, attachment: String) -> Result<(), VolumeError> {
        self.update(name, |volume| (volume.owner, volume.attachment) = (None, Some(attachment)))
    }

    /// Whether a volume on this host's disk has no files. One that cannot be read counts as having some, as does an image, whose read may wait.
    #[must_use]
    pub fn is_empty(&self, volume: &Volume) -> bool {
        volume.options.is_empty()
            && self.image(&volume.name).is_none()
            && fs::read_dir(self.root.join(&volume.name).join("_data"))
                .is_ok_and(|mut entries| entries.next().is_none())
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut Volume)) -> Result<(), VolumeError> {
        // Two tasks that share the volume must not undo each other's changes.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        let _not_replaced = self.claim_read(name).ok_or_else(|| VolumeError::Busy { name: name.to_owned() })?;
        let before = self.inspect(name)?;
        let mut volume = before.clone();
        change(&mut volume);
        if volume == before {
            return Ok(());
        }
        let record = self.root.join(name).join(RECORD);
        let write = || -> io::Result<()> {
            let content = serde_json::to_vec_pretty(&volume)?;
            let replacement = stack_durable::Replacement::new(&record, stack_durable::PUBLIC)?.with(&content)?;
            replacement.file().set_modified(fs::metadata(&record)?.modified()?)?;
            replacement.commit()
        };
        super::reserve::with_reserve(&self.root, write).map_err(|source| VolumeError::Disk {
            what: "update",
            name: name.to_owned(),
            source,
        })?;
        self.note_change(name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn concurrent_creations_agree_on_the_id() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(directory.path()).unwrap();
        for name in (0..20).map(|number| format!("rows{number}")) {
            let start = std::sync::Barrier::new(4);
            let create = || {
                start.wait();
                volumes.ensure(&name, &BTreeMap::new(), None).unwrap();
                volumes.inspect(&name).unwrap().id()
            };
            let ids = std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(create)).map(|one| one.join().unwrap()));
            assert_eq!(BTreeSet::from(ids), [volumes.inspect(&name).unwrap().id()].into());
        }
    }

    #[test]
    fn a_generation_only_grows_and_keeps_the_id() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(directory.path()).unwrap();
        assert!(matches!(volumes.raise_generation("rows", 7), Err(VolumeError::Missing { .. })));
        volumes.ensure("rows", &BTreeMap::new(), None).unwrap();
        let (before, version) = (volumes.inspect("rows").unwrap(), volumes.version());
        volumes.raise_generation("rows", 7).unwrap();
        volumes.raise_generation("rows", 3).unwrap();
        let after = volumes.inspect("rows").unwrap();
        assert_eq!((after.generation, after.id(), volumes.last_used_at(&after)), (7, before.id(), None));
        assert!(volumes.version() > version);
    }
}
