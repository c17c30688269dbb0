//! A digest cache for build context files. A file with the same inode, size and timestamps is not read again, even in
//! later builds.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self};
use std::path::Path;
use std::sync::Arc;

use nix::sys::stat::FileStat;
use parking_lot::{Mutex, MutexGuard};
use stack_images::pack::FileDigests;
use stack_oci::Digest;

/// The first and last lines of the cache file.
const HEADER: &str = "digests 1";
const END: &str = "end";
/// A digest is evicted after this many builds without being used.
const UNUSED: u8 = 20;

/// The stat fields that identify a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    size: i64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Version {
    const fn of(status: &FileStat) -> Self {
        Self {
            size: status.st_size,
            modified: (status.st_mtime, status.st_mtime_nsec),
            changed: (status.st_ctime, status.st_ctime_nsec),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct CachedDigest {
    version: Version,
    /// Number of builds since the last use.
    unused: u8,
    digest: Digest,
}

/// The digests of one context. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Digests(Arc<Mutex<HashMap<u64, CachedDigest>>>);

impl FileDigests for Digests {
    fn find(&mut self, status: &FileStat) -> Option<Digest> {
        let mut files = self.files();
        let known = files.get_mut(&status.st_ino).filter(|known| known.version == Version::of(status))?;
        known.unused = 0;
        Some(known.digest.clone())
    }

    fn keep(&mut self, status: &FileStat, began: (i64, i64), digest: &Digest) {
        let version = Version::of(status);
        // Cache only if the ctime is in the past. Otherwise a later change could leave the timestamps the same.
        if version.changed < began {
            self.files().insert(status.st_ino, CachedDigest { version, unused: 0, digest: digest.clone() });
        }
    }
}

impl Digests {
    fn files(&self) -> MutexGuard<'_, HashMap<u64, CachedDigest>> {
        self.0.lock()
    }

    /// Loads the cache file. A missing or corrupt file yields an empty cache.
    pub fn read(path: &Path) -> Self {
        let files = fs::read_to_string(path).ok().and_then(|text| parsed(&text)).unwrap_or_default();
        Self(Arc::new(Mutex::new(files)))
    }

    /// Replaces the cache file.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let mut text = format!("{HEADER}\n");
        for (inode, CachedDigest { version, unused, digest }) in
            self.files().iter().filter(|(_, known)| known.unused < UNUSED)
        {
            let Version { size, modified, changed } = version;
            let (unused, digest) = (unused + 1, digest.hex());
            let times = format!("{} {} {} {}", modified.0, modified.1, changed.0, changed.1);
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{inode} {size} {times} {unused} {digest}");
        }
        text.push_str(END);
        stack_durable::Replacement::concurrent(path, stack_durable::PRIVATE, ".tmp")?
            .with(text.as_bytes())?
            .rename()
            .map(drop)
    }
}

fn parsed(text: &str) -> Option<HashMap<u64, CachedDigest>> {
    let lines = text.strip_prefix(HEADER)?.strip_suffix(END)?.trim_start().lines();
    lines.map(line).collect()
}

fn line(text: &str) -> Option<(u64, CachedDigest)> {
    let mut parts = text.split(' ');
    let inode = parts.next()?.parse().ok()?;
    let mut number = || parts.next()?.parse::<i64>().ok();
    let version = Version { size: number()?, modified: (number()?, number()?), changed: (number()?, number()?) };
    let unused = number()?.try_into().ok()?;
    Some((inode, CachedDigest { version, unused, digest: Digest::from_hex(parts.next()?).ok()? }))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use nix::sys::stat::stat;
    use stack_images::pack::disk_time;

    use super::*;

    #[test]
    fn a_changed_file_has_no_digest() {
        let directory = tempfile::tempdir().unwrap();
        let (path, record) = (directory.path().join("file"), directory.path().join("record"));
        fs::write(&path, "one").unwrap();
        let found = stat(&path).unwrap();
        let (one, mut digests) = (Digest::of(b"one"), Digests::read(&record));
        // The file could still change within the same clock tick.
        digests.keep(&found, (found.st_ctime, found.st_ctime_nsec), &one);
        assert_eq!(digests.find(&found), None);
        while disk_time() <= (found.st_ctime, found.st_ctime_nsec) {
            std::thread::yield_now();
        }
        digests.keep(&found, disk_time(), &one);
        assert_eq!(digests.find(&found), Some(one.clone()));
        digests.write(&record).unwrap();
        let mut again = Digests::read(&record);
        assert_eq!(again.find(&found), Some(one));

        // Same size and mtime, different content.
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        fs::write(&path, "two").unwrap();
        fs::File::open(&path).unwrap().set_modified(modified).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mtime_nsec(), found.st_mtime_nsec);
        assert_eq!(again.find(&stat(&path).unwrap()), None);
    }

    #[test]
    fn corrupt_cache_is_empty_and_old_digests_are_evicted() {
        let directory = tempfile::tempdir().unwrap();
        let record = directory.path().join("record");
        let line = format!("5 1 2 3 4 5 {} {}", UNUSED - 1, Digest::of(b"").hex());
        for (text, count) in [
            (format!("{HEADER}\n{line}\n{END}"), 1),
            (format!("{HEADER}\n{END}"), 0),
            (format!("{HEADER}\n{line}\n"), 0),
            (format!("{HEADER}\n5 1\n{END}"), 0),
            (String::new(), 0),
        ] {
            fs::write(&record, &text).unwrap();
            assert_eq!(Digests::read(&record).files().len(), count, "{text}");
        }
        fs::write(&record, format!("{HEADER}\n{line}\n{END}")).unwrap();
        for count in [1, 0] {
            Digests::read(&record).write(&record).unwrap();
            assert_eq!(Digests::read(&record).files().len(), count);
        }
    }
}
