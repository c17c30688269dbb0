//! Archives files and directories that an attacker may be modifying concurrently. Each name is opened relative to an
//! open directory without following symlinks, and all reads go through that file descriptor.

use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;

use nix::dir::Dir;
use nix::fcntl::{OFlag, open, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, fstat};

use super::holes::segments;
use super::owners::Owners;
use super::tar_reader::{Entry, Kind, Segment};
use super::tar_writer::TarWriter;
use super::unpack::{is_kept, is_kept_in_volume};
use stack_oci::{Digest, Hasher};

/// Maximum directory depth. Each level holds a file descriptor.
const MAX_DEPTH: usize = 256;
/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 128 << 10;

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("cannot {action} `{}`", path.display())]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// The path in the archive.
        path: PathBuf,
        source: io::Error,
    },
    #[error("`{}` shrank while being read: copy it again", path.display())]
    Shrunk {
        /// The path in the archive.
        path: PathBuf,
    },
    #[error("`{}` has more than {MAX_DEPTH} levels of nested directories", path.display())]
    Deep {
        /// The path in the archive.
        path: PathBuf,
    },
    #[error("the path `{}…` has {} bytes or more, and could not be restored: shorten it", start.display(), libc::PATH_MAX)]
    Long {
        /// The first bytes of the path in the archive.
        start: PathBuf,
    },
    #[error("could not write the archive")]
    Write(#[from] io::Error),
}

impl PackError {
    fn io(action: &'static str, path: &[u8]) -> impl FnOnce(nix::errno::Errno) -> Self {
        let path = shown(path);
        move |errno| Self::Io { action, path, source: errno.into() }
    }
}

/// # Errors
/// Fails if a path of an archive is too long to be unpacked.
pub fn check_length(path: &[u8]) -> Result<(), PackError> {
    const SHOWN_BYTES: usize = 200;
    let path = path.strip_prefix(b"./").unwrap_or(path);
    if path.strip_suffix(b"/").unwrap_or(path).len() < libc::PATH_MAX as usize {
        return Ok(());
    }
    Err(PackError::Long { start: shown(path.get(..SHOWN_BYTES).unwrap_or(path)) })
}

fn shown(path: &[u8]) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(path))
}

/// Whether to include an entry in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    Write,
    /// Skip the entry, but still visit its children.
    Skip,
    /// Skip the entry and everything under it.
    SkipAll,
}

/// A callback that filters entries and may modify their metadata.
pub type Edit = Box<dyn FnMut(&mut Entry) -> Choice + Send>;

/// A cache of file digests, keyed by stat data. The digests cover the extended attributes.
pub trait FileDigests: Send {
    /// Returns the cached digest if the file has not changed.
    fn find(&mut self, status: &FileStat) -> Option<Digest>;
    /// Caches a digest. `began` is the [`disk_time`] just before the file was read.
    fn keep(&mut self, status: &FileStat, began: (i64, i64), digest: &Digest);
}

/// The timestamp that the file system would give a file modified now, in seconds and nanoseconds since the Unix epoch.
#[must_use]
pub fn disk_time() -> (i64, i64) {
    let clock = nix::time::clock_gettime(nix::time::ClockId::CLOCK_REALTIME_COARSE);
    clock.map_or((0, 0), |time| (time.tv_sec(), time.tv_nsec()))
}

/// Whether a volume's files may change while they are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    Still,
    /// Files may change. A file that shrinks is padded with zeros.
    Live,
}

/// Writes files to a tar archive.
pub struct Packer<W> {
    /// Set when archiving a volume, in which case holes are preserved and all file system xattrs are written.
    volume: Option<Reading>,
    edit: Option<Edit>,
    digests: Option<Box<dyn FileDigests>>,
    archive: TarWriter<W>,
    /// The first archive path of each hard-linked file.
    seen: HashMap<(u64, u64), Vec<u8>>,
    buffer: Vec<u8>,
    owners: Owners,
    has_whole_seconds: bool,
}

impl<W: Write> Packer<W> {
    /// Starts an archive.
    pub fn new(writer: W) -> Self {
        Self::into_archive(TarWriter::new(writer))
    }

    fn into_archive(archive: TarWriter<W>) -> Self {
        Self {
            volume: None,
            archive,
            seen: HashMap::new(),
            buffer: vec![0; CHUNK_SIZE],
            owners: Owners::default(),
            edit: None,
            digests: None,
            has_whole_seconds: false,
        }
    }

    /// Starts an archive with whole-second timestamps, as used for committed layers. Subsecond timestamps would double
    /// the size of small files.
    pub fn of_layer(writer: W) -> Self {
        Self { has_whole_seconds: true, ..Self::new(writer) }
    }

    /// Starts an archive of a volume, preserving all file system metadata.
    pub fn of_volume(writer: W, reading: Reading) -> Self {
        Self { volume: Some(reading), ..Self::into_archive(TarWriter::with_acls(writer)) }
    }

    /// Starts an archive that maps host owners through `owners`.
    pub fn with_owners(writer: W, owners: Owners) -> Self {
        Self { owners, ..Self::new(writer) }
    }

    /// Enables nanosecond timestamps.
    pub const fn keep_nanoseconds(&mut self) {
        self.has_whole_seconds = false;
    }

    /// Prevents later files from being written as hard links to earlier ones.
    pub fn forget_hard_links(&mut self) {
        self.seen.clear();
    }

    /// Sets the filter for subsequent entries.
    pub fn edit(&mut self, edit: Edit) {
        self.edit = Some(edit);
    }

    /// Writes digests instead of file content and xattrs, for comparisons.
    pub fn digests(&mut self, digests: Box<dyn FileDigests>) {
        self.digests = Some(digests);
    }

    /// The underlying archive, for writing synthetic entries.
    pub const fn archive(&mut self) -> &mut TarWriter<W> {
        &mut self.archive
    }

    /// Recursively archives the target of a file descriptor (`O_PATH` is sufficient) as `path`.
    pub fn tree(&mut self, found: BorrowedFd<'_>, path: &[u8]) -> Result<(), PackError> {
        self.node(found, path, true, 0)
    }

    /// Archives the target of a file descriptor as `path`, without its children.
    pub fn one(&mut self, found: BorrowedFd<'_>, path: &[u8]) -> Result<(), PackError> {
        self.node(found, path, false, 0)
    }

    /// Archives the contents of a directory, but not the directory itself.
    pub fn contents(&mut self, directory: BorrowedFd<'_>, prefix: &[u8]) -> Result<(), PackError> {
        let directory = reopened(directory, OFlag::O_DIRECTORY).map_err(PackError::io("open", prefix))?;
        self.below(&directory, prefix, 0)
    }

    /// Writes an empty file, such as a whiteout marker.
    pub fn marker(&mut self, path: Vec<u8>) -> Result<(), PackError> {
        let entry = Entry {
            path,
            kind: Kind::File,
            link: Vec::new(),
            mode: 0,
            user: 0,
            group: 0,
            modified: (0, 0),
            device: (0, 0),
            size: 0,
            segments: None,
            attributes: std::collections::BTreeMap::new(),
        };
        Ok(self.archive.entry(&entry)?)
    }

    /// Finishes the archive.
    pub fn finish(self) -> Result<W, PackError> {
        Ok(self.archive.finish()?)
    }

    fn below(&mut self, directory: &OwnedFd, prefix: &[u8], depth: usize) -> Result<(), PackError> {
        if depth > MAX_DEPTH {
            return Err(PackError::Deep { path: shown(prefix) });
        }
        for name in names(directory).map_err(PackError::io("list", prefix))? {
            let path = joined(prefix, name.to_bytes());
            if self.volume.is_some() {
                check_length(&path)?;
            }
            let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            match openat(directory, name.as_c_str(), flags, Mode::empty()) {
                Ok(found) => self.node(found.as_fd(), &path, true, depth + 1)?,
                // Removed concurrently.
                Err(nix::errno::Errno::ENOENT) => {}
                Err(errno) => return Err(PackError::io("open", &path)(errno)),
            }
        }
        Ok(())
    }

    fn node(&mut self, found: BorrowedFd<'_>, path: &[u8], deep: bool, depth: usize) -> Result<(), PackError> {
        let status = fstat(found).map_err(PackError::io("examine", path))?;
        let kind = match status.st_mode & libc::S_IFMT {
            libc::S_IFREG => Kind::File,
            libc::S_IFDIR => Kind::Directory,
            libc::S_IFLNK => Kind::Symlink,
            libc::S_IFCHR => Kind::CharacterDevice,
            libc::S_IFBLK => Kind::BlockDevice,
            libc::S_IFIFO => Kind::Fifo,
            // Skip sockets, which tar cannot represent.
            _ => return Ok(()),
        };
        let mut entry = described(&status, kind, path, self.owners);
        if self.has_whole_seconds {
            entry.modified.1 = 0;
        }
        let choice = self.edit.as_mut().map_or(Choice::Write, |edit| edit(&mut entry));
        match (choice, kind) {
            (Choice::Write, _) => {}
            (Choice::Skip, Kind::Directory) if deep => {
                let directory = reopened(found, OFlag::O_DIRECTORY).map_err(PackError::io("open", path))?;
                return self.below(&directory, path, depth);
            }
            (Choice::Skip | Choice::SkipAll, _) => return Ok(()),
        }
        if kind != Kind::Directory && status.st_nlink > 1 {
            if let Some(first) = self.seen.get(&(status.st_dev, status.st_ino)) {
                entry.kind = Kind::HardLink;
                entry.link.clone_from(first);
                entry.size = 0;
                return Ok(self.archive.entry(&entry)?);
            }
            self.seen.insert((status.st_dev, status.st_ino), path.to_vec());
        }
        match kind {
            Kind::File if self.digests.is_some() => {
                let digest = self.digest(found, &status, path)?;
                entry.size = digest.as_str().len() as u64;
                self.archive.entry(&entry)?;
                Ok(self.archive.write_all(digest.as_str().as_bytes())?)
            }
            Kind::File => {
                let file = readable(found, path)?;
                entry.attributes = self.attributes(&file).map_err(PackError::io("read the attributes of", path))?;
                if self.volume.is_some() {
                    entry.segments = segments(&file, entry.size);
                }
                self.archive.entry(&entry)?;
                self.content(&mut File::from(file), &entry, path)
            }
            Kind::Directory => {
                let directory = reopened(found, OFlag::O_DIRECTORY).map_err(PackError::io("open", path))?;
                entry.attributes =
                    self.attributes(&directory).map_err(PackError::io("read the attributes of", path))?;
                if !entry.path.ends_with(b"/") {
                    entry.path.push(b'/');
                }
                self.archive.entry(&entry)?;
                if deep { self.below(&directory, &entry.path, depth) } else { Ok(()) }
            }
            Kind::Symlink => {
                let target = readlinkat(found, "").map_err(PackError::io("read the link", path))?;
                entry.link = target.into_vec();
                Ok(self.archive.entry(&entry)?)
            }
            _ => Ok(self.archive.entry(&entry)?),
        }
    }

    fn attributes(&self, file: &OwnedFd) -> nix::Result<std::collections::BTreeMap<Vec<u8>, Vec<u8>>> {
        match self.volume {
            Some(_) => attributes(file, self.owners, is_kept_in_volume),
            None => attributes(file, self.owners, is_portable_xattr),
        }
    }

    fn content(&mut self, file: &mut File, entry: &Entry, path: &[u8]) -> Result<(), PackError> {
        let whole = [Segment { offset: 0, length: entry.size }];
        for segment in entry.segments.as_deref().unwrap_or(&whole) {
            // Scanning for holes moved the file offset.
            if self.volume.is_some() {
                let sought = file.seek(SeekFrom::Start(segment.offset));
                sought.map_err(|source| PackError::Io { action: "read", path: shown(path), source })?;
            }
            if self.volume == Some(Reading::Live) {
                // Pad with zeros so that the entry matches its header size even if the file shrinks.
                let mut padded = io::Read::chain(&mut *file, io::repeat(0));
                copy(&mut padded, segment.length, path, &mut self.buffer, &mut self.archive)?;
            } else {
                copy(file, segment.length, path, &mut self.buffer, &mut self.archive)?;
            }
        }
        Ok(())
    }

    /// The digest of a file's content and xattrs. The file is read only if it has changed.
    fn digest(&mut self, found: BorrowedFd<'_>, status: &FileStat, path: &[u8]) -> Result<Digest, PackError> {
        if let Some(digest) = self.digests.as_mut().and_then(|digests| digests.find(status)) {
            return Ok(digest);
        }
        let began = disk_time();
        let file = readable(found, path)?;
        let attributes = self.attributes(&file).map_err(PackError::io("read the attributes of", path))?;
        let mut hasher = Hasher::new();
        for text in attributes.iter().flat_map(|(name, value)| [name, value]) {
            hasher.update(&(text.len() as u64).to_le_bytes());
            hasher.update(text);
        }
        hasher.update(&u64::MAX.to_le_bytes());
        let size = u64::try_from(status.st_size).unwrap_or(0);
        copy(&mut File::from(file), size, path, &mut self.buffer, &mut hasher)?;
        let digest = hasher.finish();
        if let Some(digests) = &mut self.digests {
            digests.keep(status, began, &digest);
        }
        Ok(digest)
    }
}

fn readable(found: BorrowedFd<'_>, path: &[u8]) -> Result<OwnedFd, PackError> {
    let file = reopened(found, OFlag::O_NOATIME).or_else(|_| reopened(found, OFlag::empty()));
    file.map_err(PackError::io("open", path))
}

/// Copies exactly the size reported by stat, even if the file has grown.
fn copy(
    file: &mut impl io::Read,
    size: u64,
    path: &[u8],
    buffer: &mut [u8],
    to: &mut impl Write,
) -> Result<(), PackError> {
    let mut left = size;
    while left > 0 {
        let requested = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
        let piece = buffer.get_mut(..requested).unwrap_or_default();
        let count = match file.read(piece) {
            Ok(0) => return Err(PackError::Shrunk { path: shown(path) }),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(source) => return Err(PackError::Io { action: "read", path: shown(path), source }),
        };
        to.write_all(buffer.get(..count).unwrap_or_default())?;
        left -= count as u64;
    }
    Ok(())
}

fn described(status: &FileStat, kind: Kind, path: &[u8], owners: Owners) -> Entry {
    let is_device = matches!(kind, Kind::CharacterDevice | Kind::BlockDevice);
    let device = if is_device { (libc::major(status.st_rdev), libc::minor(status.st_rdev)) } else { (0, 0) };
    Entry {
        path: path.to_vec(),
        kind,
        link: Vec::new(),
        mode: status.st_mode & 0o7777,
        user: owners.seen_inside(status.st_uid),
        group: owners.seen_inside(status.st_gid),
        modified: (status.st_mtime, u32::try_from(status.st_mtime_nsec).unwrap_or(0)),
        device,
        size: if kind == Kind::File { u64::try_from(status.st_size).unwrap_or(0) } else { 0 },
        segments: None,
        attributes: std::collections::BTreeMap::new(),
    }
}

/// Reopens an `O_PATH` descriptor for reading. It yields the same file even if the path has since changed.
fn reopened(found: BorrowedFd<'_>, more: OFlag) -> nix::Result<OwnedFd> {
    let path = format!("/proc/self/fd/{}", found.as_raw_fd());
    open(path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC | more, Mode::empty())
}

fn names(directory: &OwnedFd) -> nix::Result<Vec<CString>> {
    let mut found = Vec::new();
    let own = open(
        format!("/proc/self/fd/{}", directory.as_raw_fd()).as_str(),
        OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?;
    for entry in Dir::from_fd(own)?.iter() {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            found.push(entry.file_name().to_owned());
        }
    }
    // Sort to make the archive deterministic.
    found.sort();
    Ok(found)
}

fn joined(prefix: &[u8], name: &[u8]) -> Vec<u8> {
    let mut path = prefix.to_vec();
    if !path.is_empty() && !path.ends_with(b"/") {
        path.push(b'/');
    }
    path.extend_from_slice(name);
    path
}

/// Whether an xattr is portable enough to include in layers and copies.
fn is_portable_xattr(name: &[u8]) -> bool {
    is_kept(name) && !name.starts_with(b"trusted.")
}

fn attributes(
    file: &OwnedFd,
    owners: Owners,
    is_written: fn(&[u8]) -> bool,
) -> nix::Result<std::collections::BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut found = std::collections::BTreeMap::new();
    let mut list = vec![0_u8; 64 << 10];
    // SAFETY: `list` is writable for its length.
    let length = unsafe { libc::flistxattr(file.as_raw_fd(), list.as_mut_ptr().cast(), list.len()) };
    let Ok(length) = usize::try_from(length) else {
        return match nix::errno::Errno::last() {
            nix::errno::Errno::EOPNOTSUPP | nix::errno::Errno::ENOSYS => Ok(found),
            errno => Err(errno),
        };
    };
    for name in list.get(..length).unwrap_or_default().split_inclusive(|&byte| byte == 0) {
        let Ok(name) = CStr::from_bytes_with_nul(name) else { continue };
        if !is_written(name.to_bytes()) {
            continue;
        }
        let mut value = vec![0_u8; 64 << 10];
        // SAFETY: `name` is NUL-terminated and `value` is writable for its length.
        let read = unsafe { libc::fgetxattr(file.as_raw_fd(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        // Skip xattrs that were removed concurrently.
        let Ok(read) = usize::try_from(read) else { continue };
        value.truncate(read);
        found.insert(name.to_bytes().to_vec(), owners.attribute_seen_inside(name.to_bytes(), value));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::super::tar_reader::TarReader;
    use super::*;

    #[test]
    fn tree_is_written_in_order_without_following_symlinks() {
        let place = tempfile::tempdir().unwrap();
        let root = place.path().join("top");
        fs::create_dir_all(root.join("deep")).unwrap();
        fs::write(root.join("deep/file"), "words").unwrap();
        fs::set_permissions(root.join("deep/file"), fs::Permissions::from_mode(0o4750)).unwrap();
        fs::hard_link(root.join("deep/file"), root.join("other")).unwrap();
        symlink("/etc/passwd", root.join("link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();
        nix::unistd::mkfifo(&root.join("pipe"), Mode::from_bits_truncate(0o600)).unwrap();
        let opened = OwnedFd::from(File::open(&root).unwrap());
        let mut packer = Packer::new(Vec::new());
        packer.tree(opened.as_fd(), b"named").unwrap();
        packer.marker(b"named/.wh.gone".to_vec()).unwrap();
        let bytes = packer.finish().unwrap();
        let mut reader = TarReader::new(bytes.as_slice());
        let mut found = Vec::new();
        while let Some(entry) = reader.next_entry().unwrap() {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            found.push((text(&entry.path), entry.kind, text(&entry.link), entry.mode, entry.size));
        }
        let row = |path: &str, kind, link: &str, size| (path.to_owned(), kind, link.to_owned(), size);
        let shown: Vec<_> = found.iter().map(|one| (one.0.clone(), one.1, one.2.clone(), one.4)).collect();
        assert_eq!(
            shown,
            [
                row("named/", Kind::Directory, "", 0),
                row("named/deep/", Kind::Directory, "", 0),
                row("named/deep/file", Kind::File, "", 5),
                row("named/link", Kind::Symlink, "/etc/passwd", 0),
                row("named/other", Kind::HardLink, "named/deep/file", 0),
                row("named/pipe", Kind::Fifo, "", 0),
                row("named/.wh.gone", Kind::File, "", 0),
            ]
        );
        assert_eq!(found[2].3, 0o4750);
    }

    #[test]
    fn too_deep_tree_reports_its_path() {
        let place = tempfile::tempdir().unwrap();
        let mut at = OwnedFd::from(File::open(place.path()).unwrap());
        for _ in 0..=MAX_DEPTH + 1 {
            nix::sys::stat::mkdirat(&at, "d", Mode::from_bits_truncate(0o755)).unwrap();
            at = openat(&at, "d", OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty()).unwrap();
        }
        let opened = OwnedFd::from(File::open(place.path()).unwrap());
        let rejected = Packer::new(Vec::new()).contents(opened.as_fd(), b"").unwrap_err();
        assert!(matches!(rejected, PackError::Deep { .. }), "{rejected}");
    }
}
