//! Cached build contexts, each stored as the directory `kept/NAME`. A build moves the directory out of the cache and
//! moves it back when it ends. `kept/NAME.digests` holds the file digests. BuildKit sessions and stack file builds
//! share this cache. Stack file builds append an extension to the name that identifies the set of files.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::digests::Digests;

/// Maximum number of cached contexts. The oldest is evicted first.
const MAX_CONTEXTS: usize = 16;

/// Extension of the digest files.
const DIGESTS: &str = "digests";
/// Extension of directories that are being removed.
const REMOVED: &str = "old";

/// Loads the digests of a cached context.
pub fn digests(kept: &Path) -> Digests {
    Digests::read(&kept.with_extension(DIGESTS))
}

/// Moves a cached context, if there is one, into an empty directory.
pub fn take(kept: &Path, to: &Path) {
    match fs::rename(kept, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(error = stack_faults::full_text(&error), "cannot reuse the files of a previous build");
        }
        _ => {}
    }
}

/// Caches a directory. If another build with this name finished first, its files are kept instead.
pub fn put(from: &Path, kept: &Path, digests: Option<&Digests>) {
    let Some(parent) = kept.parent() else { return };
    let moved = fs::create_dir_all(parent).and_then(|()| fs::rename(from, kept));
    if moved.is_ok() {
        // Eviction is based on when the build ended.
        let _ = fs::File::open(kept).and_then(|directory| directory.set_modified(SystemTime::now()));
        if let Some(Err(error)) = digests.map(|digests| digests.write(&kept.with_extension(DIGESTS))) {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not save file digests; the next build will read all files again"
            );
        }
        // Trim in the background, because some disks take minutes to remove 100,000 files.
        let parent = parent.to_owned();
        std::thread::spawn(move || trim(&parent));
    }
}

/// Evicts the oldest contexts beyond the limit.
pub fn trim(parent: &Path) {
    let mut all: Vec<_> =
        contexts(parent).filter_map(|path| Some((fs::metadata(&path).ok()?.modified().ok()?, path))).collect();
    all.sort();
    for (_, path) in all.iter().take(all.len().saturating_sub(MAX_CONTEXTS)) {
        if let Err(error) = remove(path) {
            tracing::warn!(error = stack_faults::full_text(&error), "could not remove the files of an old build");
        }
        let _ = fs::remove_file(path.with_extension(DIGESTS));
    }
}

/// Removes a cached context. It is renamed first, so that no build picks up a partially removed one.
pub fn remove(kept: &Path) -> io::Result<()> {
    let old = kept.with_extension(REMOVED);
    match fs::rename(kept, &old) {
        // A build or a concurrent removal already moved the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed.and_then(|()| fs::remove_dir_all(old)),
    }
}

/// Removes leftovers from a crash: digest files without a directory, and partially removed contexts.
pub fn remove_leftovers(parent: &Path) {
    let stems: BTreeSet<PathBuf> = contexts(parent).map(|path| path.with_extension("")).collect();
    let is_left = |path: &PathBuf| is_removed(path) || !stems.contains(&path.with_extension(""));
    for path in paths(parent).filter(|path| path.extension().is_some()).filter(is_left) {
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        if let Err(error) = removed {
            tracing::warn!(error = stack_faults::full_text(&error), "could not remove the files of an old build");
        }
    }
}

fn is_removed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == REMOVED)
}

fn contexts(parent: &Path) -> impl Iterator<Item = PathBuf> {
    paths(parent).filter(|path| path.is_dir() && !is_removed(path))
}

fn paths(parent: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Removes all cached contexts.
pub fn clear(parent: &Path) -> io::Result<()> {
    contexts(parent).try_for_each(|path| remove(&path))?;
    remove_leftovers(parent);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_of_both_protocols_survive_a_restart_and_share_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let parent = directory.path();
        for number in 0..MAX_CONTEXTS {
            for name in [format!("session{number}"), format!("image{number}.boot.files")] {
                fs::create_dir(parent.join(&name)).unwrap();
                fs::write(parent.join(name).with_extension(DIGESTS), "").unwrap();
            }
        }
        fs::create_dir(parent.join("session0.old")).unwrap();
        fs::write(parent.join("gone.digests"), "").unwrap();

        remove_leftovers(parent);
        assert_eq!(paths(parent).count(), 4 * MAX_CONTEXTS);
        trim(parent);
        assert_eq!((contexts(parent).count(), paths(parent).count()), (MAX_CONTEXTS, 2 * MAX_CONTEXTS));
        clear(parent).unwrap();
        assert_eq!(paths(parent).count(), 0);
    }
}
