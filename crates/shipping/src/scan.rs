//! Scans the parts of a volume that are relevant to shipped files. Files and directories created by a container are not
//! read.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::OFlag;
use stack_model::Digest;
use stack_model::shipping::{Entry, Listing, SINGLE_FILE};

use crate::apply::TEMPORARY;
use crate::merge::{is_database_marker, sqlite_database};
use crate::{beneath, hash, join};

/// A file can change again within the timestamp granularity, so digests of newer files are not cached.
const TIME_RESOLUTION: Duration = Duration::from_secs(1);

/// File metadata that changes on every write, because programs cannot set the ctime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Stamp {
    inode: u64,
    size: u64,
    ctime: (i64, i64),
}

impl Stamp {
    pub fn of(metadata: &Metadata) -> Self {
        Self { inode: metadata.ino(), size: metadata.len(), ctime: (metadata.ctime(), metadata.ctime_nsec()) }
    }
}

/// The digests from the last scan.
pub(crate) type DigestCache = HashMap<Stamp, Digest>;

#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub found: Listing,
    /// The change stamp of each entry and mountpoint at the time it was read.
    pub stamps: HashMap<String, Stamp>,
    /// Temporary files left by an interrupted update.
    pub leftovers: Vec<String>,
    pub digests: DigestCache,
}

pub(crate) struct Scanner<'a> {
    pub root: &'a File,
    /// The shipped versions to compare with.
    pub known: [&'a Listing; 2],
    /// Empty files and directories that exist only as targets of other mounts, plus their parent directories.
    pub mountpoints: &'a BTreeSet<String>,
    pub cache: &'a DigestCache,
}

impl Scanner<'_> {
    pub fn scan(&self) -> io::Result<Scan> {
        let mut scan = Scan::default();
        scan.found.insert(String::new(), Entry::Directory { mode: self.root.metadata()?.mode() & 0o3777 });
        let mut pending = vec![String::new()];
        while let Some(path) = pending.pop() {
            self.directory(&path, &mut scan, &mut pending).map_err(beneath::at(&path))?;
        }
        Ok(scan)
    }

    fn versions(&self, path: &str) -> impl Iterator<Item = &Entry> {
        self.known.map(|listing| listing.get(path)).into_iter().flatten()
    }

    fn directory(&self, parent: &str, scan: &mut Scan, pending: &mut Vec<String>) -> io::Result<()> {
        let directory = beneath::open(self.root, parent, OFlag::O_DIRECTORY)?;
        let mut has_unknown = false;
        for entry in fs::read_dir(beneath::path_of(&directory))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = join(parent, &name);
            if name.starts_with(TEMPORARY) {
                scan.leftovers.push(path);
                continue;
            }
            let is_mountpoint = self.mountpoints.contains(&path);
            if self.versions(&path).next().is_none() && !is_mountpoint {
                // One unknown entry is enough to show that the directory contains data.
                if !std::mem::replace(&mut has_unknown, true)
                    || is_database_marker(&name)
                    || sqlite_database(&name).is_some()
                    || path == SINGLE_FILE
                {
                    scan.found.insert(path, Entry::Other);
                }
                continue;
            }
            let metadata = entry.metadata()?;
            scan.stamps.insert(path.clone(), Stamp::of(&metadata));
            let found = if metadata.is_dir() {
                pending.push(path.clone());
                Entry::Directory { mode: metadata.mode() & 0o3777 }
            } else if metadata.is_symlink() {
                Entry::Symlink { target: fs::read_link(entry.path())?.to_string_lossy().into_owned() }
            } else {
                self.file(&path, &metadata, &mut scan.digests)?
            };
            let is_empty = metadata.is_dir() || metadata.is_file() && metadata.len() == 0;
            if !(is_mountpoint && is_empty && !self.known[0].contains_key(&path)) {
                scan.found.insert(path, found);
            }
        }
        Ok(())
    }

    fn file(&self, path: &str, metadata: &Metadata, digests: &mut DigestCache) -> io::Result<Entry> {
        let size = metadata.len();
        let has_size = |entry: &Entry| matches!(entry, Entry::File { size: shipped, .. } if *shipped == size);
        if !metadata.is_file() || !self.versions(path).any(has_size) {
            return Ok(Entry::Other);
        }
        let stamp = Stamp::of(metadata);
        let changed = UNIX_EPOCH + Duration::from_secs(metadata.ctime().unsigned_abs() + 1);
        let is_settled = changed + TIME_RESOLUTION < SystemTime::now();
        let digest = match self.cache.get(&stamp) {
            Some(digest) => digest.clone(),
            None => hash(io::Read::take(beneath::open_file(self.root, path, false)?, size + 1))?.0,
        };
        if is_settled {
            digests.insert(stamp, digest.clone());
        }
        Ok(Entry::File { mode: metadata.mode() & 0o777, size, digest })
    }
}
