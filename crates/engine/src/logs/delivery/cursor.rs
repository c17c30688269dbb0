//! The persisted position of a remote log driver.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::logs::message::PartialLines;

/// The file name, next to the log directory.
pub const FILE: &str = "shipped.json";

/// How much of a log has been sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The number of the file to continue in.
    pub file: u64,
    /// The offset in that file.
    pub offset: u64,
    /// Long lines that started before this position and are incomplete.
    #[serde(default)]
    pub under_way: PartialLines,
    #[serde(default)]
    pub lost: Lost,
}

/// Counts of log data that was never sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// Log files that were rotated out before they were fully read.
    #[serde(default)]
    pub files: u64,
    /// Lines that were dropped because the retries ran out or the driver cannot encode them.
    #[serde(default)]
    pub lines: u64,
}

/// The file that stores a cursor.
#[derive(Debug, Clone)]
pub struct CursorFile {
    path: PathBuf,
}

impl CursorFile {
    /// The cursor file in a container's directory.
    pub fn new(directory: &Path) -> Self {
        Self { path: directory.join(FILE) }
    }

    /// Returns `None` if nothing was sent yet.
    ///
    /// # Errors
    /// Fails if the file is unreadable. The caller then resends everything, which is better than losing it.
    pub fn load(&self) -> io::Result<Option<Cursor>> {
        match fs::read(&self.path) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the saved cursor. It is not fsynced, so a power loss causes duplicates.
    pub fn save(&self, cursor: &Cursor) -> io::Result<()> {
        stack_durable::write_unsynced(&self.path, stack_durable::PUBLIC, &serde_json::to_vec(cursor)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips_and_corruption_is_reported() {
        let place = tempfile::tempdir().unwrap();
        let file = CursorFile::new(place.path());
        assert_eq!(file.load().unwrap(), None);
        let lost = Lost { files: 1, lines: 2 };
        let cursor = Cursor { file: 3, offset: 70_000, lost, ..Cursor::default() };
        file.save(&cursor).unwrap();
        assert_eq!(file.load().unwrap(), Some(cursor));
        fs::write(place.path().join(FILE), "{").unwrap();
        assert!(file.load().is_err());
    }
}
