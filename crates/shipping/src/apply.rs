//! Applies a merge to a volume that running containers may be using.
//!
//! New content is made durable under temporary names before the first rename. After a crash each file is either old or
//! new, and the next merge completes the rest. Only files that are [in use](crate::in_use) are overwritten in place.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown, symlink};
use std::path::PathBuf;

use nix::fcntl::OFlag;
use stack_model::shipping::Entry;

use crate::beneath::{self, at};
use crate::merge::{Merge, is_database_marker};
use crate::scan::{Scan, Stamp};
use crate::{join, split};

/// Name prefix of incomplete files.
pub(crate) const TEMPORARY: &str = ".stack-new.";
/// Beyond this many changes, one syncfs is faster than individual fsyncs, even though it also waits for unrelated
/// writes.
const MAX_FSYNCS: usize = 64;

pub(crate) struct Update<'a> {
    pub root: &'a File,
    /// The directory with the new files.
    pub source: &'a File,
    pub scan: &'a Scan,
    pub merge: &'a Merge,
    /// The entries that must keep their inodes.
    pub held: &'a BTreeSet<String>,
}

/// A name in an open directory.
pub(crate) struct DirEntryRef {
    directory: File,
    path: PathBuf,
}

impl DirEntryRef {
    pub fn of(root: &File, path: &str) -> io::Result<Self> {
        let (parent, name) = split(path);
        let directory = beneath::open(root, parent, OFlag::O_DIRECTORY)?;
        Ok(Self { path: beneath::path_of(&directory).join(name), directory })
    }

    pub fn metadata(&self) -> io::Result<Option<Metadata>> {
        match fs::symlink_metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// The owner of the existing entry, or else of the parent directory, so that new files get the owner that an
    /// entrypoint set with `chown -R`.
    fn owner(&self) -> io::Result<(Option<u32>, Option<u32>)> {
        let metadata = self.metadata()?.map_or_else(|| self.directory.metadata(), Ok)?;
        Ok((Some(metadata.uid()), Some(metadata.gid())))
    }

    pub fn create_file(&self) -> io::Result<File> {
        File::options().write(true).create_new(true).mode(0o600).open(&self.path)
    }
}

pub(crate) fn make_directory(root: &File, path: &str, mode: u32) -> io::Result<()> {
    let place = DirEntryRef::of(root, path)?;
    let (uid, gid) = place.owner()?;
    if place.metadata()?.is_none() {
        fs::create_dir(&place.path)?;
    }
    let directory = beneath::open(root, path, OFlag::O_DIRECTORY)?;
    fchown(&directory, uid, gid)?;
    directory.set_permissions(Permissions::from_mode(mode))
}

impl Update<'_> {
    pub fn apply(&self) -> io::Result<()> {
        for path in &self.scan.leftovers {
            fs::remove_file(&DirEntryRef::of(self.root, path)?.path).map_err(at(path))?;
        }
        for path in self.merge.remove.iter().rev() {
            self.remove(path).map_err(at(path))?;
        }
        let mut staged = Vec::new();
        for (index, (path, entry)) in self.merge.write.iter().enumerate() {
            let temporary = join(split(path).0, &format!("{TEMPORARY}{index}"));
            if self.stage(path, &temporary, entry).map_err(at(path))? {
                staged.push((path, temporary));
            }
        }
        if self.is_large() {
            nix::unistd::syncfs(self.root)?;
        }
        // Rename database marker files last, because a merge never adds files to a directory that already looks like a
        // database.
        staged.sort_by_key(|(path, _)| is_database_marker(split(path).1));
        for (path, temporary) in staged {
            let (from, to) = (DirEntryRef::of(self.root, &temporary)?, DirEntryRef::of(self.root, path)?);
            self.check_unchanged(path, &to).and_then(|()| fs::rename(&from.path, &to.path)).map_err(at(path))?;
        }
        for (path, mode) in &self.merge.chmod {
            let opened = beneath::open(self.root, path, OFlag::O_DIRECTORY);
            let opened = opened.or_else(|_| beneath::open_file(self.root, path, false));
            opened.and_then(|file| file.set_permissions(Permissions::from_mode(*mode))).map_err(at(path))?;
        }
        self.sync_directories()
    }

    fn is_large(&self) -> bool {
        self.merge.write.len() + self.merge.remove.len() > MAX_FSYNCS
    }

    fn sync_directories(&self) -> io::Result<()> {
        if self.is_large() {
            return Ok(nix::unistd::syncfs(self.root)?);
        }
        let parents = self.merge.write.keys().chain(&self.merge.remove).map(|path| split(path).0);
        let parents: BTreeSet<&str> = parents.collect();
        for path in parents.into_iter().filter(|path| !self.merge.remove.contains(*path)) {
            beneath::open(self.root, path, OFlag::O_DIRECTORY)?.sync_all()?;
        }
        Ok(())
    }

    /// Fails if a container has modified the entry since the scan. The next attempt then reports a conflict.
    fn check_unchanged(&self, path: &str, place: &DirEntryRef) -> io::Result<()> {
        match place.metadata()? {
            Some(metadata) if self.scan.stamps.get(path) != Some(&Stamp::of(&metadata)) => {
                Err(io::Error::other("a container changed it during the update"))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let place = DirEntryRef::of(self.root, path)?;
        if !matches!(self.scan.found.get(path), Some(Entry::Directory { .. })) {
            return self.check_unchanged(path, &place).and_then(|()| fs::remove_file(&place.path));
        }
        match fs::remove_dir(&place.path) {
            // The directory contains a mountpoint, or a container just created a file in it.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            result => result,
        }
    }

    /// Returns whether the entry was staged under its temporary name.
    fn stage(&self, path: &str, temporary: &str, entry: &Entry) -> io::Result<bool> {
        let place = DirEntryRef::of(self.root, path)?;
        let (uid, gid) = place.owner()?;
        match entry {
            Entry::Directory { mode } => make_directory(self.root, path, *mode).map(|()| false),
            Entry::Symlink { target } => {
                let link = DirEntryRef::of(self.root, temporary)?;
                symlink(target, &link.path).and_then(|()| lchown(&link.path, uid, gid)).map(|()| true)
            }
            Entry::File { mode, size, .. } => {
                let in_place = self.held.contains(path) && place.metadata()?.is_some();
                let mut file = if in_place {
                    self.check_unchanged(path, &place)?;
                    beneath::open_file(self.root, path, true)?
                } else {
                    DirEntryRef::of(self.root, temporary)?.create_file()?
                };
                io::copy(&mut beneath::open_file(self.source, path, false)?, &mut file)?;
                file.set_len(*size)?;
                fchown(&file, uid, gid)?;
                file.set_permissions(Permissions::from_mode(mode & 0o777))?;
                if !self.is_large() {
                    file.sync_all()?;
                }
                Ok(!in_place)
            }
            Entry::Other => Ok(false),
        }
    }
}
