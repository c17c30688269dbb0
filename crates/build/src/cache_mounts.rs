//! Directories of cache mounts: `mounts/KEY`. The file `mounts/KEY.json` notes the last use and the size.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use stack_oci::Digest;

use crate::cache::Hold;
use crate::kept;

/// The start of their names in the cache.
pub const PREFIX: &str = "mount/";
/// The ending of the names of notes.
const NOTE: &str = "json";

/// The last use of a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// The name that Dockerfiles have for it.
    pub id: String,
    /// Its size on the disk.
    pub bytes: u64,
    /// In seconds since 1970.
    pub used_at: u64,
}

/// A directory that a step uses. Its note is written at the end.
pub struct Used {
    pub path: PathBuf,
    pub id: String,
    pub _hold: Hold,
}

impl Drop for Used {
    fn drop(&mut self) {
        let (path, id) = (self.path.clone(), std::mem::take(&mut self.id));
        // A large directory takes a while, and no step waits for it.
        std::thread::spawn(move || {
            if let Err(error) = note(&path, id) {
                tracing::warn!(%error, "the size of a cache mount is unknown");
            }
        });
    }
}

/// The key of a directory: `ID-GENERATION-INITIAL`.
pub fn key(id: &str, generation: u64, initial: &Digest) -> String {
    format!("{}-{generation}-{}", Digest::of(id.as_bytes()).hex(), initial.hex())
}

/// The key of the only directory that older releases had for an id.
pub fn legacy_key(id: &str) -> String {
    Digest::of(id.as_bytes()).hex().to_owned()
}

/// The generations and keys of all directories of an id.
pub fn generations(parent: &Path, id: &str) -> Vec<(u64, String)> {
    let start = format!("{}-", Digest::of(id.as_bytes()).hex());
    let row = |entry: fs::DirEntry| {
        let key = entry.file_name().into_string().ok().filter(|key| !key.contains('.'))?;
        Some((key.strip_prefix(&start)?.split_once('-')?.0.parse().ok()?, key))
    };
    fs::read_dir(parent).into_iter().flatten().flatten().filter_map(row).collect()
}

fn seconds(time: io::Result<SystemTime>) -> u64 {
    time.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map_or(0, |passed| passed.as_secs())
}

fn note(path: &Path, id: String) -> io::Result<()> {
    let note = Note { id, bytes: size(path), used_at: seconds(Ok(SystemTime::now())) };
    stack_durable::write_unsynced(&path.with_extension(NOTE), stack_durable::PUBLIC, &serde_json::to_vec(&note)?)
}

/// The space of a directory. What is removed meanwhile does not count.
fn size(directory: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(status) = entry.metadata() else { continue };
        bytes += status.blocks() * 512;
        if status.is_dir() {
            bytes += size(&entry.path());
        }
    }
    bytes
}

/// All directories, by their keys.
pub fn list(parent: &Path) -> Vec<(String, Note)> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let row = |entry: fs::DirEntry| {
        let path = entry.path();
        let key = entry.file_name().into_string().ok().filter(|_| path.extension().is_none())?;
        let note = fs::read(path.with_extension(NOTE)).ok().and_then(|text| serde_json::from_slice(&text).ok());
        // A killed daemon wrote none.
        let used_at = || seconds(entry.metadata().and_then(|status| status.modified()));
        Some((key, note.unwrap_or_else(|| Note { used_at: used_at(), ..Note::default() })))
    };
    entries.filter_map(row).collect()
}

/// Removes a directory and its note.
pub fn remove(parent: &Path, key: &str) -> io::Result<()> {
    let path = parent.join(key);
    kept::remove(&path)?;
    // Without the directory, the note has no meaning.
    let _ = fs::remove_file(path.with_extension(NOTE));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_have_notes_and_can_be_removed() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join(key("go", 3, &Digest::of(b"")));
        fs::create_dir_all(path.join("deep")).unwrap();
        fs::write(path.join("deep/file"), vec![1; 100_000]).unwrap();
        assert_eq!(list(parent.path())[0].1.bytes, 0, "without a note");
        note(&path, "go".to_owned()).unwrap();
        let all = list(parent.path());
        assert_eq!((all.len(), all[0].1.id.as_str()), (1, "go"));
        assert!(all[0].1.bytes >= 100_000);
        assert_eq!(generations(parent.path(), "go"), [(3, all[0].0.clone())]);
        assert_eq!(generations(parent.path(), "npm"), []);
        remove(parent.path(), &all[0].0).unwrap();
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
