//! Applies changes to a copy. Nothing else may modify the copy concurrently.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{
    AtFlags, FallocateFlags, FileType, Mode, OFlags, fallocate, fstat, ioctl_ficlone, linkat, mkdirat, mknodat, open,
    openat, symlinkat, unlinkat,
};
use rustix::io::Errno;

use crate::change::{Bytes, Change, Cloned, Hole, Link, MAX_DATA_BYTES, Metadata, Open, Sink, Special};
use crate::metadata::{self, proc_path};
use crate::scan::names;
use crate::{AttributeFilter, MAX_DEPTH, SyncError};

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const INODE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A sink that writes into a directory, without any fsync.
#[derive(Debug)]
pub struct Applier {
    root: OwnedFd,
    /// The stack of open directories.
    directories: Vec<OwnedFd>,
    /// The names of the open directories and of the entry being written.
    path: Vec<Vec<u8>>,
    file: Option<File>,
    attributes: AttributeFilter,
    unsupported_attributes: u64,
}

fn check_name(name: &[u8]) -> io::Result<&[u8]> {
    let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/');
    if is_plain { Ok(name) } else { Err(io::Error::new(io::ErrorKind::InvalidData, "invalid file name")) }
}

fn remove(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) => {
            let directory = openat(parent, name, DIRECTORY, Mode::empty())?;
            names(&directory)?.iter().try_for_each(|child| remove(directory.as_fd(), child))?;
            Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
        }
        Err(errno) => Err(errno.into()),
    }
}

/// Creates an entry, replacing any existing one with that name.
fn replace<T>(parent: BorrowedFd<'_>, name: &[u8], create: impl Fn() -> rustix::io::Result<T>) -> io::Result<T> {
    match create() {
        Err(Errno::EXIST) => remove(parent, name).and_then(|()| Ok(create()?)),
        created => Ok(created?),
    }
}

fn punch(file: &File, Hole { offset, length }: &Hole) -> io::Result<()> {
    match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, *offset, *length) {
        Err(Errno::OPNOTSUPP) => {
            let (end, zeros) = (offset.saturating_add(*length).min(file.metadata()?.len()), vec![0; MAX_DATA_BYTES]);
            (*offset..end).step_by(zeros.len()).try_for_each(|at| {
                file.write_all_at(
                    &zeros[..usize::try_from(end - at).map_or(zeros.len(), |left| left.min(zeros.len()))],
                    at,
                )
            })
        }
        punched => Ok(punched?),
    }
}

impl Applier {
    /// Opens a copy.
    ///
    /// # Errors
    /// Fails if the directory does not exist.
    pub fn open(directory: &Path, attributes: AttributeFilter) -> Result<Self, SyncError> {
        let root = open(directory, DIRECTORY, Mode::empty()).map_err(|errno| SyncError::File {
            action: "open",
            path: directory.to_owned(),
            source: errno.into(),
        })?;
        Ok(Self { root, directories: Vec::new(), path: Vec::new(), file: None, attributes, unsupported_attributes: 0 })
    }

    fn parent(&self) -> BorrowedFd<'_> {
        self.directories.last().unwrap_or(&self.root).as_fd()
    }

    fn describe(&mut self, file: BorrowedFd<'_>, metadata: &Metadata) -> io::Result<()> {
        self.unsupported_attributes += metadata::write(file, metadata, self.attributes)?;
        Ok(())
    }

    fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        let parent = self.parent();
        let directory = match openat(parent, name, DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {
                replace(parent, name, || mkdirat(parent, name, Mode::RWXU))?;
                openat(parent, name, DIRECTORY, Mode::empty())?
            }
            directory => directory?,
        };
        self.directories.push(directory);
        Ok(())
    }

    fn open_file(&mut self, Open { name, size, is_new }: &Open) -> io::Result<()> {
        let (parent, flags) = (self.parent(), OFlags::WRONLY | OFlags::CLOEXEC);
        let file = File::from(if *is_new {
            let flags = flags | OFlags::CREATE | OFlags::EXCL;
            replace(parent, name, || openat(parent, name.as_slice(), flags, Mode::RUSR | Mode::WUSR))?
        } else {
            // Check the type before opening, because the sender could have created a device here.
            let found = openat(parent, name.as_slice(), INODE, Mode::empty())?;
            if FileType::from_raw_mode(fstat(&found)?.st_mode) != FileType::RegularFile {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not a regular file"));
            }
            open(proc_path(&found), flags, Mode::empty())?
        });
        file.set_len(*size)?;
        self.file = Some(file);
        Ok(())
    }

    fn link(&self, Link { name, target }: &Link) -> io::Result<()> {
        let (last, parents) = target.split_last().ok_or(io::ErrorKind::InvalidData)?;
        let directory = parents.iter().try_fold(self.root.try_clone()?, |directory, name| {
            Ok::<_, io::Error>(openat(&directory, check_name(name)?, DIRECTORY, Mode::empty())?)
        })?;
        let (parent, last) = (self.parent(), check_name(last)?);
        replace(parent, name, || linkat(&directory, last, parent, name.as_slice(), AtFlags::empty()))
    }

    fn special(&mut self, Special { name, metadata, target, device }: &Special) -> io::Result<()> {
        let (parent, name) = (self.parent(), name.as_slice());
        match FileType::from_raw_mode(metadata.mode) {
            FileType::Symlink => replace(parent, name, || symlinkat(target.as_slice(), parent, name))?,
            kind => replace(parent, name, || mknodat(parent, name, kind, Mode::empty(), *device))?,
        }
        let found = openat(parent, name, INODE, Mode::empty())?;
        self.describe(found.as_fd(), metadata)
    }

    /// Sets the current entry, for error messages.
    fn begin(&mut self, name: &[u8]) -> io::Result<()> {
        self.path.push(name.to_vec());
        check_name(name).map(drop)
    }
}

impl Sink for Applier {
    fn put(&mut self, change: Change) -> Result<(), SyncError> {
        let misplaced = Err(SyncError::Damaged("a frame is out of order"));
        let written = match (change, self.file.take()) {
            (Change::Enter(name), None) if self.directories.len() < MAX_DEPTH => {
                self.begin(&name).and_then(|()| self.enter(&name))
            }
            (Change::Leave(metadata), None) => {
                let Some(directory) = self.directories.pop() else { return misplaced };
                self.describe(directory.as_fd(), &metadata)
            }
            (Change::Remove(name), None) => self.begin(&name).and_then(|()| remove(self.parent(), &name)),
            (Change::Link(link), None) => self.begin(&link.name).and_then(|()| self.link(&link)),
            (Change::Special(special), None) => self.begin(&special.name).and_then(|()| self.special(&special)),
            (Change::Open(open), None) => self.begin(&open.name).and_then(|()| self.open_file(&open)),
            (Change::Data(Bytes { offset, bytes }), Some(file)) => self.file.insert(file).write_all_at(&bytes, offset),
            (Change::Hole(hole), Some(file)) => punch(self.file.insert(file), &hole),
            (Change::Close(metadata), Some(file)) => self.describe(file.as_fd(), &metadata),
            (Change::End(_), None) if self.directories.is_empty() => {
                if let count @ 1.. = std::mem::take(&mut self.unsupported_attributes) {
                    tracing::warn!(count, "the destination file system does not support some extended attributes");
                }
                Ok(())
            }
            _ => return misplaced,
        };
        written.map_err(|error| SyncError::file("write", &self.path, error))?;
        self.path.truncate(self.directories.len() + usize::from(self.file.is_some()));
        Ok(())
    }

    fn clone_file(&mut self, source: &File, _size: u64, _path: &[Vec<u8>]) -> Result<Cloned, SyncError> {
        let Some(file) = &self.file else { return Ok(Cloned::No) };
        let cloned = || -> io::Result<bool> {
            // A reflink requires both files to have the same size.
            if file.metadata()?.len() != source.metadata()?.len() {
                return Ok(false);
            }
            match ioctl_ficlone(file, source) {
                Ok(()) => Ok(true),
                // These errors occur before any extent is shared.
                Err(Errno::OPNOTSUPP | Errno::XDEV | Errno::INVAL | Errno::NOTTY) => Ok(false),
                Err(errno) => Err(errno.into()),
            }
        };
        let is_cloned = cloned().map_err(|error| SyncError::file("clone", &self.path, error))?;
        Ok(if is_cloned { Cloned::Done } else { Cloned::No })
    }
}
