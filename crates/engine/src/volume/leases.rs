//! The volumes whose containers run only under a lease. Their names are stored, so that nothing starts with one after a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use parking_lot::Mutex;

use super::{VolumeError, Volumes};

const FILE: &str = ".leased.json";
/// A start needs a lease that outlasts it, in milliseconds.
const MIN_REMAINING: u64 = 1000;

/// The end of a lease on the clock of [`stack_shim::protocol::boot_time`]. `None` until this daemon has had a grant.
pub type Deadline = Option<u64>;

#[derive(Debug, Default)]
pub(super) struct Leases {
    deadlines: Mutex<BTreeMap<String, Deadline>>,
    stored: Mutex<BTreeSet<String>>,
}

impl Leases {
    /// The agent also stores its leases, so a damaged file matters only until it starts.
    pub(super) fn open(root: &Path) -> Self {
        let stored = std::fs::read(root.join(FILE)).ok().and_then(|stored| serde_json::from_slice(&stored).ok());
        let stored: BTreeSet<String> = stored.unwrap_or_default();
        Self { deadlines: Mutex::new(stored.iter().map(|name| (name.clone(), None)).collect()), stored: stored.into() }
    }
}

impl Volumes {
    /// Takes effect for running containers with [`crate::Engine::enforce_leases`]. It touches no disk.
    pub fn set_leases(&self, deadlines: BTreeMap<String, Deadline>) {
        *self.leases.deadlines.lock() = deadlines;
    }

    /// Stores the names of the leased volumes.
    pub fn store_leases(&self) -> io::Result<()> {
        let mut stored = self.leases.stored.lock();
        let names: BTreeSet<String> = self.leases.deadlines.lock().keys().cloned().collect();
        if names != *stored {
            stack_durable::write(&self.root.join(FILE), stack_durable::PUBLIC, &serde_json::to_vec(&names)?)?;
            *stored = names;
        }
        Ok(())
    }

    /// The volumes that need a lease.
    #[must_use]
    pub fn leased(&self) -> Vec<String> {
        self.leases.deadlines.lock().keys().cloned().collect()
    }

    pub(crate) fn has_leases(&self) -> bool {
        !self.leases.deadlines.lock().is_empty()
    }

    /// The first end of the leases of some volumes. `None` if they have none.
    pub(crate) fn lease_of<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> Option<Deadline> {
        let deadlines = self.leases.deadlines.lock();
        names.into_iter().filter_map(|name| deadlines.get(name).copied()).min()
    }

    /// Whether a container may start with a volume now.
    ///
    /// # Errors
    /// Fails while its lease is not valid, or its image is not mounted.
    pub fn check_usable(&self, name: &str) -> Result<(), VolumeError> {
        let deadline = self.leases.deadlines.lock().get(name).copied();
        let now = stack_shim::protocol::boot_time();
        if deadline.is_some_and(|until| until.is_none_or(|until| until.saturating_sub(now) < MIN_REMAINING)) {
            return Err(VolumeError::NoLease { name: name.to_owned() });
        }
        self.check_mounted(name)
    }
}
