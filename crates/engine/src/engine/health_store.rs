//! Persists the last health status for the next engine.

use std::fs;
use std::io;
use std::path::PathBuf;

use crate::container::HealthState;

/// A running container's last health status, in its run directory. It survives an engine restart but not a reboot.
pub(super) struct HealthFile {
    pub path: PathBuf,
    /// The container start that it belongs to.
    pub start: u64,
}

impl HealthFile {
    pub fn read(&self) -> Option<HealthState> {
        let (start, state): (u64, HealthState) = serde_json::from_slice(&fs::read(&self.path).ok()?).ok()?;
        (start == self.start).then_some(state)
    }

    pub fn write(&self, state: &HealthState) {
        let text = serde_json::to_vec(&(self.start, state)).map_err(io::Error::from);
        // If this fails, the next probe restores the status.
        if let Err(error) = text.and_then(|text| fs::write(&self.path, text)) {
            tracing::debug!(%error, path = %self.path.display(), "could not save the health status");
        }
    }
}
