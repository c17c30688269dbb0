//! Cache mount directories: `mounts/KEY`. `mounts/KEY.json` records the last use and the size.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use stack_oci::Digest;

use crate::cache::Hold;
use crate::context_cache;

/// Name prefix of the cache entries for cache mounts.
pub const PREFIX: &str = "mount/";
/// Extension of the metadata files.
const NOTE: &str = "json";

/// Usage metadata of a cache mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountMetadata {
    /// The id used in Dockerfiles.
    pub id: String,
    /// Disk usage.
    pub bytes: u64,
    /// Unix seconds.
    pub used_at: u64,
}

/// A cache mount in use by a step. Its metadata is written on drop.
pub struct Used {
    pub path: PathBuf,
    pub id: String,
    pub _hold: Hold,
}

impl Drop for Used {
    fn drop(&mut self) {
        let (path, id) = (self.path.clone(), std::mem::take(&mut self.id));
        // Measuring a large directory is slow, so do it in the background.
        std::thread::spawn(move || {
            if let Err(error) = note(&path, id) {
                tracing::warn!(error = stack_faults::full_text(&error), "could not record the size of a cache mount");
            }
        });
    }
}

/// Returns the directory name of a cache mount: `ID-GENERATION-INITIAL`.
pub fn key(id: &str, generation: u64, initial: &Digest) -> String {
    format!("{}-{generation}-{}", Digest::of(id.as_bytes()).hex(), initial.hex())
}

/// The key used by older releases, which had one directory per id.
pub fn legacy_key(id: &str) -> String {
    Digest::of(id.as_bytes()).hex().to_owned()
}

/// Lists the generation and key of every directory that belongs to a cache mount id.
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
    let note = MountMetadata { id, bytes: size(path), used_at: seconds(Ok(SystemTime::now())) };
    stack_durable::write_unsynced(&path.with_extension(NOTE), stack_durable::PUBLIC, &serde_json::to_vec(&note)?)
}

/// Disk usage of a directory. Files removed concurrently are ignored.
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

/// Lists all cache mounts with their keys.
pub fn list(parent: &Path) -> Vec<(String, MountMetadata)> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let row = |entry: fs::DirEntry| {
        let path = entry.path();
        let key = entry.file_name().into_string().ok().filter(|_| path.extension().is_none())?;
        let note = fs::read(path.with_extension(NOTE)).ok().and_then(|text| serde_json::from_slice(&text).ok());
        // The metadata is missing if the daemon was killed.
        let used_at = || seconds(entry.metadata().and_then(|status| status.modified()));
        Some((key, note.unwrap_or_else(|| MountMetadata { used_at: used_at(), ..MountMetadata::default() })))
    };
    entries.filter_map(row).collect()
}

/// Removes a cache mount and its metadata.
pub fn remove(parent: &Path, key: &str) -> io::Result<()> {
    let path = parent.join(key);
    context_cache::remove(&path)?;
    // Leftover metadata is harmless without its directory.
    let _ = fs::remove_file(path.with_extension(NOTE));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_mounts_have_metadata_and_can_be_removed() {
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
