//! Compares a directory with the index of its copy.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, SeekFrom, Stat, fstat, open, openat, readlinkat, seek, statat};
use rustix::io::Errno;

use crate::change::{Bytes, Change, Cloned, Hole, Link, MAX_DATA_BYTES, Open, Sink, Special};
use crate::index::{Blocks, Entries, Index, Node, hash};
use crate::metadata::{self, proc_path};
use crate::stamp::{Stamp, has_reliable_stamps, write_back};
use crate::{AttributeFilter, BLOCK_BYTES, MAX_DEPTH, SyncError};

/// Pre-copying stops once a pass is this short, because little work then remains for the final pass, during which
/// writers are paused.
const SHORT_PASS: Duration = Duration::from_secs(1);
const MAX_PRE_COPY_PASSES: u32 = 4;

/// Whether the directory may change during a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    /// Writers are running, so the copy is inconsistent afterwards.
    Running,
    /// Writers are paused and waiting, so the pass does not wait for writeback.
    Stopped,
}

/// Scans one directory tree.
pub struct Scanner<'a> {
    /// The directory. Its own metadata is not copied.
    pub root: BorrowedFd<'a>,
    /// Symlinks are followed in the first this many path components, which containers cannot modify.
    pub trusted_depth: usize,
    /// Selects entries by their path relative to the root.
    pub includes: &'a (dyn Fn(&[Vec<u8>]) -> bool + Sync),
    /// Selects extended attributes.
    pub attributes: AttributeFilter,
    /// Returns whether the pass was cancelled. Polled frequently.
    pub is_cancelled: &'a (dyn Fn() -> bool + Sync),
}

impl Scanner<'_> {
    /// Feeds the differences to `sink` and records them in `index`. `is_last` marks the last pass of the stream.
    ///
    /// # Errors
    /// Fails if a file cannot be read, the sink fails, or on cancellation.
    pub fn pass(
        &self,
        index: &mut Index,
        writers: Writers,
        is_last: bool,
        sink: &mut dyn Sink,
    ) -> Result<(), SyncError> {
        let mut pass = Pass { scanner: self, sink, writers, path: Vec::new(), entered: 0, inodes: HashMap::new() };
        let root = reopen(self.root, OFlags::DIRECTORY).map_err(|error| pass.failed("open", error))?;
        index.root = pass.entries(&root, std::mem::take(&mut index.root))?;
        pass.sink.put(Change::End(is_last))
    }

    /// Runs passes while writers are active, until the final pass would be short or passes stop getting shorter.
    ///
    /// # Errors
    /// See [`Scanner::pass`].
    pub fn pre_copy(&self, index: &mut Index, sink: &mut dyn Sink) -> Result<(), SyncError> {
        let mut before = Duration::MAX;
        for _ in 0..MAX_PRE_COPY_PASSES {
            let start = Instant::now();
            self.pass(index, Writers::Running, false, sink)?;
            let took = start.elapsed();
            if took < SHORT_PASS || took > before / 4 * 3 || !has_reliable_stamps(self.root) {
                break;
            }
            before = took;
        }
        Ok(())
    }
}

struct Pass<'a> {
    scanner: &'a Scanner<'a>,
    sink: &'a mut dyn Sink,
    writers: Writers,
    /// The path of the current entry.
    path: Vec<Vec<u8>>,
    /// How many directories of `path` the sink has entered. Directories without changes are never sent.
    entered: usize,
    /// For each hard-linked inode, the first path at which it was seen and whether it was recreated in the copy.
    inodes: HashMap<(u64, u64), (Names, bool)>,
}

type Names = Vec<Vec<u8>>;

fn reopen(file: BorrowedFd<'_>, flags: OFlags) -> io::Result<OwnedFd> {
    let (path, flags) = (proc_path(file), flags | OFlags::RDONLY | OFlags::CLOEXEC);
    Ok(open(&path, flags | OFlags::NOATIME, Mode::empty()).or_else(|_| open(&path, flags, Mode::empty()))?)
}

pub(crate) fn names(directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = match entry {
            Ok(entry) => entry.file_name().to_bytes().to_vec(),
            // The directory was removed concurrently.
            Err(Errno::NOENT) => break,
            Err(errno) => return Err(errno.into()),
        };
        if name != b"." && name != b".." {
            names.push(name);
        }
    }
    // Sort so that a hard-linked inode is first seen under the same name in every pass. A directory that is being
    // modified may list a name twice.
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

impl Pass<'_> {
    fn failed(&self, action: &'static str, error: impl Into<io::Error>) -> SyncError {
        SyncError::file(action, &self.path, error)
    }

    fn name(&self) -> Vec<u8> {
        self.path.last().cloned().unwrap_or_default()
    }

    fn enter(&mut self, depth: usize) -> Result<(), SyncError> {
        for name in self.path.iter().take(depth).skip(self.entered) {
            self.sink.put(Change::Enter(name.clone()))?;
        }
        self.entered = depth;
        Ok(())
    }

    /// Sends a change for the current entry.
    fn put(&mut self, change: Change) -> Result<(), SyncError> {
        self.enter(self.path.len().saturating_sub(1))?;
        self.sink.put(change)
    }

    fn entries(&mut self, directory: &OwnedFd, mut old: Entries) -> Result<Entries, SyncError> {
        let names = match names(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|error| self.failed("list", error))?,
        };
        // Send removals first to free space.
        for (name, _) in old.extract_if(.., |name, _| names.binary_search(name).is_err()) {
            self.enter(self.path.len())?;
            self.sink.put(Change::Remove(name))?;
        }
        let mut entries = Vec::with_capacity(names.len());
        for name in names {
            if (self.scanner.is_cancelled)() {
                return Err(SyncError::Cancelled);
            }
            let known = old.remove(&name);
            let is_in_copy = known.is_some();
            self.path.push(name);
            let node = if (self.scanner.includes)(&self.path) { self.node(directory, known)? } else { None };
            if node.is_none() && is_in_copy {
                self.put(Change::Remove(self.name()))?;
            }
            entries.extend(self.path.pop().zip(node));
        }
        Ok(entries.into_iter().collect())
    }

    /// Scans one entry. Returns `None` if the entry has disappeared or is a socket.
    fn node(&mut self, directory: &OwnedFd, known: Option<Node>) -> Result<Option<Node>, SyncError> {
        let name = self.name();
        if let Some(Node::File(Some(stamp), _) | Node::Special(Some(stamp))) = &known
            && let Ok(status) = statat(directory, name.as_slice(), AtFlags::SYMLINK_NOFOLLOW)
            && Stamp::of(&status) == *stamp
            && !self.inodes.contains_key(&(status.st_dev, status.st_ino))
        {
            self.note_inode(&status, false);
            return Ok(known);
        }
        let now = SystemTime::now();
        let mut flags = OFlags::PATH | OFlags::CLOEXEC;
        flags.set(OFlags::NOFOLLOW, self.path.len() > self.scanner.trusted_depth);
        let found = match openat(directory, name.as_slice(), flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            found => found.map_err(|errno| self.failed("open", errno))?,
        };
        let status = fstat(&found).map_err(|errno| self.failed("examine", errno))?;
        let stamp = Stamp::reliable(&found, &status, now);
        let kind = FileType::from_raw_mode(status.st_mode);
        match (kind, self.inodes.get(&(status.st_dev, status.st_ino)).cloned()) {
            (FileType::Socket | FileType::Unknown, _) => Ok(None),
            (FileType::Directory, _) => {
                let opened = reopen(found.as_fd(), OFlags::DIRECTORY).map_err(|error| self.failed("open", error))?;
                drop(found);
                self.directory(&opened, &status, stamp, known).map(Some)
            }
            (_, Some((target, is_new))) => {
                if is_new || !matches!(&known, Some(Node::Link(previous)) if *previous == target) {
                    self.put(Change::Link(Link { name, target: target.clone() }))?;
                }
                Ok(Some(Node::Link(target)))
            }
            (FileType::RegularFile, None) => self.file(&found, &status, stamp, known).map(Some),
            (FileType::Symlink | FileType::Fifo | FileType::CharacterDevice | FileType::BlockDevice, None) => {
                let target = if kind == FileType::Symlink {
                    readlinkat(&found, "", Vec::new()).map_err(|errno| self.failed("read", errno))?.into_bytes()
                } else {
                    Vec::new()
                };
                let metadata = self.metadata(&found, &status)?;
                self.put(Change::Special(Special { name, metadata, target, device: status.st_rdev }))?;
                self.note_inode(&status, true);
                Ok(Some(Node::Special(stamp)))
            }
        }
    }

    fn note_inode(&mut self, status: &Stat, is_new: bool) {
        if status.st_nlink > 1 {
            self.inodes.insert((status.st_dev, status.st_ino), (self.path.clone(), is_new));
        }
    }

    fn metadata(&self, file: &OwnedFd, status: &Stat) -> Result<crate::change::Metadata, SyncError> {
        let read = metadata::read(file.as_fd(), status, self.scanner.attributes);
        read.map_err(|error| self.failed("read the attributes of", error))
    }

    fn directory(
        &mut self,
        directory: &OwnedFd,
        status: &Stat,
        stamp: Option<Stamp>,
        known: Option<Node>,
    ) -> Result<Node, SyncError> {
        let depth = self.path.len();
        if depth > MAX_DEPTH {
            return Err(self.failed("enter", io::Error::other("the directories are nested too deeply")));
        }
        let (previous, old) = match known {
            Some(Node::Directory(previous, entries)) => (previous, entries),
            Some(Node::File(..) | Node::Special(_) | Node::Link(_)) | None => (None, Entries::new()),
        };
        let entries = self.entries(directory, old)?;
        if self.entered == depth || previous != Some(Stamp::of(status)) {
            self.enter(depth)?;
            self.sink.put(Change::Leave(self.metadata(directory, status)?))?;
            self.entered = depth - 1;
        }
        Ok(Node::Directory(stamp, entries))
    }

    fn file(
        &mut self,
        found: &OwnedFd,
        status: &Stat,
        stamp: Option<Stamp>,
        known: Option<Node>,
    ) -> Result<Node, SyncError> {
        let file = File::from(reopen(found.as_fd(), OFlags::empty()).map_err(|error| self.failed("open", error))?);
        let stamp = stamp.filter(|_| self.writers == Writers::Running && write_back(&file).is_ok());
        let old = match known {
            Some(Node::File(_, blocks)) => blocks,
            Some(Node::Directory(..) | Node::Special(_) | Node::Link(_)) | None => None,
        };
        let (size, is_new) = (u64::try_from(status.st_size).unwrap_or(0), old.is_none());
        self.note_inode(status, is_new);
        self.put(Change::Open(Open { name: self.name(), size, is_new }))?;
        let old = old.unwrap_or_default();
        let blocks = match self.sink.clone_file(&file, size, &self.path)? {
            Cloned::Done => None,
            Cloned::Deferred => Some(old),
            Cloned::No => {
                let source = Content { file: &file, size, path: &self.path, is_cancelled: self.scanner.is_cancelled };
                Some(source.compare(&old, self.sink)?)
            }
        };
        self.sink.put(Change::Close(self.metadata(found, status)?))?;
        Ok(Node::File(stamp, blocks))
    }
}

/// The first `size` bytes of a file. If the file shrinks, the rest reads as zeros.
pub(crate) struct Content<'a> {
    pub file: &'a File,
    pub size: u64,
    pub path: &'a [Vec<u8>],
    pub is_cancelled: &'a (dyn Fn() -> bool + Sync),
}

impl Content<'_> {
    /// The next block-aligned range that contains data. `SEEK_DATA` also waits for a write that has updated ctime but
    /// is still copying its bytes.
    fn next_data(&self, from: u64) -> Option<std::ops::Range<u64>> {
        if from >= self.size {
            return None;
        }
        let start = match seek(self.file, SeekFrom::Data(from)) {
            Err(Errno::NXIO) => return None,
            start => start.unwrap_or(from),
        };
        let end = seek(self.file, SeekFrom::Hole(start)).unwrap_or(self.size).max(start + 1);
        (start < self.size).then(|| start - start % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES).min(self.size))
    }

    fn read(&self, offset: u64, mut buffer: &mut [u8]) -> Result<(), SyncError> {
        let mut position = offset;
        while !buffer.is_empty() {
            match self.file.read_at(buffer, position) {
                Ok(0) => break,
                Ok(count) => (position, buffer) = (position + count as u64, &mut buffer[count..]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(SyncError::file("read", self.path, error)),
            }
        }
        buffer.fill(0);
        Ok(())
    }

    /// Sends the blocks that differ from `old`, and returns the new block hashes.
    pub fn compare(&self, old: &Blocks, sink: &mut dyn Sink) -> Result<Blocks, SyncError> {
        let block_count = self.size.div_ceil(BLOCK_BYTES);
        let mut old = old.iter().take_while(|(number, _)| *number < block_count).peekable();
        let (mut new, mut position) = (Blocks::default(), 0);
        let mut buffer = vec![0; usize::try_from(self.size).map_or(MAX_DATA_BYTES, |size| size.min(MAX_DATA_BYTES))];
        loop {
            let data = self.next_data(position);
            let hole_end = data.as_ref().map_or(block_count * BLOCK_BYTES, |data| data.start);
            if std::iter::from_fn(|| old.next_if(|(number, _)| number * BLOCK_BYTES < hole_end)).count() > 0 {
                sink.put(Change::Hole(Hole { offset: position, length: hole_end.saturating_sub(position) }))?;
            }
            let Some(data) = data else { break };
            position = data.end;
            for offset in data.step_by(MAX_DATA_BYTES) {
                if (self.is_cancelled)() {
                    return Err(SyncError::Cancelled);
                }
                let length = usize::try_from(position - offset).map_or(buffer.len(), |left| left.min(buffer.len()));
                self.read(offset, &mut buffer[..length])?;
                let mut run: Option<Bytes> = None;
                for (number, block) in (offset / BLOCK_BYTES..).zip(buffer[..length].chunks(BLOCK_BYTES as usize)) {
                    let hash = hash(block);
                    new.push(number, hash);
                    if old.next_if(|(known, _)| *known == number).is_none_or(|(_, known)| *known != hash) {
                        let empty = || Bytes { offset: number * BLOCK_BYTES, bytes: Vec::new() };
                        run.get_or_insert_with(empty).bytes.extend_from_slice(block);
                    } else if let Some(run) = run.take() {
                        sink.put(Change::Data(run))?;
                    }
                }
                run.map_or(Ok(()), |run| sink.put(Change::Data(run)))?;
            }
        }
        new.shrink_to_fit();
        Ok(new)
    }
}
