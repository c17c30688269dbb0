//! Deferred fsync: content that is published before it is durable. Build steps write a lot of data that need not
//! survive a power loss.
//!
//! All of it is synced in one batch before a record can reference it. A marker file exists while any content is
//! unsynced. A power loss can corrupt such content, so the next startup removes all content that has no record.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};

const MARKER: &str = "unsynced";

/// Tracks a store's unsynced content.
#[derive(Debug)]
pub struct Deferred {
    root: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Number of active writers.
    writers: usize,
    /// Number of finished writers.
    written: u64,
    /// Whether the marker file exists.
    is_marked: bool,
}

/// Guard that allows publishing unsynced content until it is dropped.
#[derive(Debug)]
pub struct Writing<'a>(&'a Deferred);

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.writers -= 1;
        state.written += 1;
    }
}

impl Deferred {
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Whether a previous process exited with unsynced content.
    pub fn was_interrupted(&self) -> bool {
        self.root.join(MARKER).exists()
    }

    /// Removes a previous process's marker. Call this once all remaining content has a record.
    pub fn forget_interrupted(&self) -> io::Result<()> {
        fs::remove_file(self.root.join(MARKER))
    }

    /// Registers a writer.
    ///
    /// # Errors
    /// Fails if the marker cannot be created.
    pub fn begin(&self) -> io::Result<Writing<'_>> {
        let mut state = self.state();
        if !state.is_marked {
            // File systems persist directory entries in order, so the marker is on disk before any unsynced content.
            File::create(self.root.join(MARKER))?;
            state.is_marked = true;
        }
        state.writers += 1;
        Ok(Writing(self))
    }

    /// Syncs everything written so far.
    pub fn settle(&self) -> io::Result<()> {
        let (is_idle, written) = {
            let state = self.state();
            if !state.is_marked {
                return Ok(());
            }
            (state.writers == 0, state.written)
        };
        nix::unistd::syncfs(File::open(&self.root)?)?;
        let mut state = self.state();
        // Remove the marker only if no other writes are pending. Otherwise the last writer removes it.
        if is_idle && state.writers == 0 && state.written == written {
            fs::remove_file(self.root.join(MARKER))?;
            state.is_marked = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_stays_until_everything_is_synced() {
        let root = tempfile::tempdir().unwrap();
        let deferred = Deferred::new(root.path());
        assert!(!deferred.was_interrupted());
        let first = deferred.begin().unwrap();
        let second = deferred.begin().unwrap();
        drop(first);
        deferred.settle().unwrap();
        assert!(deferred.was_interrupted(), "the second still writes");
        drop(second);
        assert!(Deferred::new(root.path()).was_interrupted(), "after a power loss");
        deferred.settle().unwrap();
        assert!(!deferred.was_interrupted());
    }
}
