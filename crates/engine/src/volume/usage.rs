//! Disk usage of a directory.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Instant;

/// The disk usage of a directory tree in bytes. Counts hard links once, and skips other mounted file systems and files
/// that vanish meanwhile.
pub fn bytes_below(directory: &Path) -> io::Result<u64> {
    // Without a deadline, the count always completes.
    count(directory, None).map(Option::unwrap_or_default)
}

/// Like `bytes_below`, but returns `None` if the deadline passes.
pub fn bytes_below_until(directory: &Path, until: Instant) -> io::Result<Option<u64>> {
    count(directory, Some(until))
}

fn count(directory: &Path, until: Option<Instant>) -> io::Result<Option<u64>> {
    // The data directory of a synchronous volume is a symlink into its image.
    let device = fs::metadata(directory)?.dev();
    let mut seen = HashSet::new();
    let mut folders = vec![directory.to_owned()];
    let mut total = 0_u64;
    while let Some(folder) = folders.pop() {
        if until.is_some_and(|until| Instant::now() > until) {
            return Ok(None);
        }
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.dev() != device {
                continue;
            }
            if metadata.nlink() == 1 || metadata.is_dir() || seen.insert(metadata.ino()) {
                total = total.saturating_add(metadata.blocks().saturating_mul(512));
            }
            if metadata.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    Ok(Some(total))
}
