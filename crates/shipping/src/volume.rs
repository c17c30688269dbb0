//! A volume with shipped files, and its state record.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use stack_model::Digest;
use stack_model::shipping::{Conflict, Entry, Listing, SINGLE_FILE};

use crate::apply::{DirEntryRef, Update, make_directory};
use crate::image::Unpacked;
use crate::merge::{Keep, is_written, merge, same_content};
use crate::scan::{DigestCache, Scan, Scanner, Stamp};
use crate::{ancestors, in_use};

/// The shipping state of a volume. It is stored next to the data, and included in volume backups and moves.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// The digest of the last applied listing.
    version: Option<Digest>,
    /// The shipped version of each entry.
    base: Listing,
    /// The listing of an update in progress.
    pending: Listing,
    /// Files that a container wrote before a client shipped the same content.
    adopted: BTreeSet<String>,
    /// The entries that the last update did not apply, because of conflicts.
    refused: Listing,
    has_conflicts: bool,
    /// Whether a container has ever written to the volume. Never reset: from the first write on, the volume is treated
    /// as holding data.
    written: bool,
    mountpoints: BTreeSet<String>,
}

/// The target of another mount within the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mountpoint {
    /// Relative to the volume.
    pub path: String,
    /// Whether it is a file instead of a directory.
    pub is_file: bool,
    /// The user and group of a new directory that is itself mounted. `None` means root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(u32, u32)>,
}

/// The shipped files of one volume. All methods block, and the caller must serialize calls.
#[derive(Debug)]
pub struct VolumeFiles {
    data: PathBuf,
    record_path: PathBuf,
    record: Record,
    /// The stamp of the file that `record` was read from. Restoring or removing the volume replaces that file.
    loaded: Option<Stamp>,
    digests: DigestCache,
}

impl VolumeFiles {
    /// `data` is the directory that containers mount, and `record` a file outside it. Neither has to exist yet.
    #[must_use]
    pub fn new(data: PathBuf, record: PathBuf) -> Self {
        Self { data, record_path: record, record: Record::default(), loaded: None, digests: DigestCache::new() }
    }

    fn load(&mut self) -> io::Result<()> {
        let stamp = match fs::metadata(&self.record_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            metadata => Some(Stamp::of(&metadata?)),
        };
        if stamp.is_none() {
            self.record = Record::default();
        } else if stamp != self.loaded {
            // Without a readable record, every file is treated as written by a container, so nothing is lost.
            self.record = serde_json::from_slice(&fs::read(&self.record_path)?).unwrap_or_default();
        }
        self.loaded = stamp;
        Ok(())
    }

    fn save(&mut self) -> io::Result<()> {
        self.loaded = None;
        stack_durable::write(&self.record_path, stack_durable::PRIVATE, &serde_json::to_vec(&self.record)?)
    }

    fn scan(&mut self, root: &File, desired: &Listing) -> io::Result<Scan> {
        let Record { base, mountpoints, .. } = &self.record;
        let mut scan = Scanner { root, known: [base, desired], mountpoints, cache: &self.digests }.scan()?;
        self.digests = std::mem::take(&mut scan.digests);
        Ok(scan)
    }

    /// Opens the data directory. Changes that an interrupted update already applied count as shipped.
    fn open(&mut self) -> io::Result<File> {
        self.load()?;
        let root = File::open(&self.data)?;
        if !self.record.pending.is_empty() {
            let pending = self.record.pending.clone();
            let found = self.scan(&root, &pending)?.found;
            let base = &mut self.record.base;
            base.retain(|path, entry| found.contains_key(path) || pending.get(path) == Some(entry));
            base.extend(pending.into_iter().filter(|(path, entry)| found.get(path) == Some(entry)));
            self.record.pending.clear();
        }
        Ok(root)
    }

    /// An operator resolves a conflict by copying the shipped file in. That is no data, and later versions replace it.
    fn note_resolved(&mut self, root: &File) -> io::Result<()> {
        let refused = self.record.refused.clone();
        let found = if refused.is_empty() { Listing::new() } else { self.scan(root, &refused)?.found };
        for (path, entry) in refused.into_iter().filter(|(path, entry)| same_content(found.get(path), Some(entry))) {
            self.record.adopted.remove(&path);
            self.record.base.insert(path, entry);
        }
        Ok(())
    }

    /// Whether this version was the last one applied. With `completely`, it must also have had no conflicts.
    pub fn has_version(&mut self, version: &Digest, completely: bool) -> io::Result<bool> {
        self.load()?;
        Ok(self.record.version.as_ref() == Some(version) && !(completely && self.record.has_conflicts))
    }

    /// Whether the volume backs a single-file mount.
    #[must_use]
    pub fn is_single_file(&self) -> bool {
        fs::symlink_metadata(self.data.join(SINGLE_FILE)).is_ok_and(|metadata| metadata.is_file())
    }

    /// Whether a container has ever created, changed or removed anything. If not, the volume can be recreated on any
    /// host.
    ///
    /// # Errors
    /// Fails if the volume cannot be read or changes during the scan.
    pub fn is_written(&mut self) -> io::Result<bool> {
        let root = self.open()?;
        if !self.record.written {
            let found = self.scan(&root, &Listing::new())?.found;
            if is_written(&self.record.base, &found) {
                self.mark_written()?;
            }
        }
        Ok(self.record.written)
    }

    /// Marks the volume as containing data from now on.
    pub fn mark_written(&mut self) -> io::Result<()> {
        self.load()?;
        if std::mem::replace(&mut self.record.written, true) { Ok(()) } else { self.save() }
    }

    /// The conflicts that an update would cause. Read-only.
    pub fn conflicts(&mut self, desired: &Listing, is_for_data: bool) -> io::Result<Vec<Conflict>> {
        let root = self.open()?;
        self.note_resolved(&root)?;
        let found = self.scan(&root, desired)?.found;
        Ok(merge(&self.record.base, desired, &found, Keep { adopted: &self.record.adopted, all: is_for_data })
            .conflicts)
    }

    /// Applies a version of the files. `owner` is the user and group for a new volume. `mounted` has the [`Mountpoint`]s
    /// of running containers, or is `None` if none has the volume. With `is_for_data` (see
    /// [`stack_model::shipping::RelativeMount::is_for_data`]), no file is removed.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a container writes to a file concurrently. A retry resumes the update.
    pub fn update(
        &mut self,
        version: &Digest,
        files: &Unpacked,
        owner: (u32, u32),
        mounted: Option<&BTreeSet<String>>,
        is_for_data: bool,
    ) -> io::Result<Vec<Conflict>> {
        let root = self.open()?;
        self.note_resolved(&root)?;
        let scan = self.scan(&root, &files.listing)?;
        let has_data = is_written(&self.record.base, &scan.found);
        if let Some(Entry::Directory { mode }) = files.listing.get("")
            && self.record.base.is_empty()
            && !has_data
            && mounted.is_none()
        {
            fchown(&root, Some(owner.0), Some(owner.1))?;
            root.set_permissions(Permissions::from_mode(*mode))?;
        }
        let mut merge = merge(
            &self.record.base,
            &files.listing,
            &scan.found,
            Keep { adopted: &self.record.adopted, all: is_for_data },
        );
        let held = mounted.map(|mounted| in_use::held(&root, &merge, mounted)).transpose()?.unwrap_or_default();
        for path in held.iter().filter(|path| !merge.write.contains_key(*path)) {
            merge.remove.remove(path);
            // While it is empty, it does not count as data.
            let chain = std::iter::once(path.as_str()).chain(ancestors(path));
            self.record.mountpoints.extend(chain.filter(|part| !files.listing.contains_key(*part)).map(str::to_owned));
        }
        self.record.adopted.extend(merge.adopted.iter().cloned());
        self.record.written |= has_data;
        self.record.version = None;
        self.record.pending = merge.base.clone();
        self.record.pending.extend(merge.write.clone());
        self.save()?;
        Update { root: &root, source: &files.files, scan: &scan, merge: &merge, held: &held }.apply()?;
        self.record.version = Some(version.clone());
        self.record.pending.clear();
        self.record.has_conflicts = !merge.conflicts.is_empty();
        let refused = merge.conflicts.iter().filter_map(|conflict| files.listing.get_key_value(&conflict.path));
        let refused = refused.filter(|(_, entry)| matches!(entry, Entry::File { .. }));
        self.record.refused = refused.map(|(path, entry)| (path.clone(), entry.clone())).collect();
        self.record.base = merge.base;
        self.record.adopted = merge.adopted;
        self.save()?;
        Ok(merge.conflicts)
    }

    /// Creates the targets of nested mounts, and missing subdirectories that are mounted. The runtime cannot create them in a read-only mount, and they must not be
    /// mistaken for container data.
    pub fn make_mountpoints(&mut self, mountpoints: &[Mountpoint]) -> io::Result<()> {
        let root = self.open()?;
        for Mountpoint { path, is_file, owner } in mountpoints {
            let chain: Vec<&str> = std::iter::once(path.as_str()).chain(ancestors(path)).collect();
            for part in chain.into_iter().rev().skip(1) {
                let place = DirEntryRef::of(&root, part)?;
                match place.metadata()? {
                    Some(metadata) if metadata.is_dir() => continue,
                    // Stop at a symlink, because only the runtime can resolve it inside the container.
                    Some(_) => break,
                    None => {}
                }
                self.record.mountpoints.insert(part.to_owned());
                self.save()?;
                if *is_file && part == path {
                    place.create_file()?;
                } else {
                    make_directory(&root, part, 0o755)?;
                    if let Some((user, group)) = owner.filter(|_| part == path) {
                        let directory = crate::beneath::open(&root, part, nix::fcntl::OFlag::O_DIRECTORY)?;
                        fchown(&directory, Some(user), Some(group))?;
                    }
                }
            }
        }
        Ok(())
    }
}
