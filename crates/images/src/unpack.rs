//! Unpacks a layer archive into an overlayfs lower directory, or extracts an archive into a container.
//!
//! The kernel resolves every path within the target directory (`openat2`, RESOLVE_IN_ROOT), one parent at a time, and
//! never follows the last component. As a result, no symlink, `..`, absolute path or hard link can escape the
//! directory. Whiteouts are converted to the overlayfs format: a 0/0 character device hides a file, and the
//! `trusted.overlay.opaque` xattr hides the contents of a directory.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat};
use nix::sys::stat::{
    Mode, SFlag, UtimensatFlags, fchmod, fchmodat, fstatat, futimens, makedev, mkdirat, mknodat, utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchown, fchownat, linkat, symlinkat, unlinkat};

use super::originals::Originals;
use super::owners::Owners;
use super::tar_reader::{Entry, Kind, TarError, TarReader};
use super::user_namespace::{in_user_namespace, opaque_xattr};

/// Name prefix of whiteout markers in a layer archive (OCI image specification, "Whiteouts").
pub(crate) const WHITEOUT: &[u8] = b".wh.";
/// Hides the contents of the containing directory in all lower layers.
pub(crate) const OPAQUE: &[u8] = b".wh..wh..opq";
/// Maximum directory depth of a layer, so that removing it stays within the open file limit.
pub(crate) const DEPTH_LIMIT: usize = 256;
/// Maximum total size of a layer's directory names, which are held in memory.
const REMEMBERED_LIMIT: usize = 256 << 20;
/// Maximum number of symlinks followed while resolving a path. Matches the kernel's limit.
pub(crate) const LINK_LIMIT: usize = 40;
const ACCESS_ACL: &CStr = c"system.posix_acl_access";
const DEFAULT_ACL: &CStr = c"system.posix_acl_default";

/// Size limits for one layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnpackLimits {
    /// Number of archive entries.
    pub entries: u64,
    /// Bytes of file data, excluding holes.
    pub bytes: u64,
    /// Size of a single file in bytes, including holes.
    pub length: u64,
}

impl Default for UnpackLimits {
    fn default() -> Self {
        Self { entries: 8_000_000, bytes: 1 << 40, length: u64::MAX }
    }
}

/// Statistics of an unpacked archive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Unpacked {
    /// Number of archive entries.
    pub entries: u64,
    /// Bytes of file data, excluding holes.
    pub bytes: u64,
    /// Whether the archive has an entry for the root directory, so that its mode and owner are meaningful.
    pub describes_root: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error("cannot read the layer's archive")]
    Archive(#[from] TarError),
    /// An I/O error while creating an entry.
    #[error("cannot {action} `{}`", path.display())]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// The entry's name in the archive.
        path: PathBuf,
        source: io::Error,
    },
    #[error("rejected entry `{}`: {problem}", path.display())]
    Refused {
        /// The entry's name in the archive.
        path: PathBuf,
        problem: &'static str,
    },
    /// An entry would replace a directory with a non-directory, or vice versa.
    #[error(
        "cannot overwrite {} \"{}\" with {} \"{}\"",
        if *was_directory { "directory" } else { "non-directory" },
        path.display(),
        if *was_directory { "non-directory" } else { "directory" },
        directory.display()
    )]
    OtherKind {
        /// The conflicting path.
        path: PathBuf,
        /// The destination directory.
        directory: PathBuf,
        /// Whether the existing path is a directory.
        was_directory: bool,
    },
    #[error("the layer has more than {limit} {what}")]
    TooLarge {
        /// The unit of the exceeded limit.
        what: &'static str,
        limit: u64,
    },
}

impl UnpackError {
    /// Whether the disk (or a quota) is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => crate::content::store::is_disk_full(source),
            Self::Archive(_) | Self::Refused { .. } | Self::OtherKind { .. } | Self::TooLarge { .. } => false,
        }
    }
}

/// Unpacks an archive into `root`, an empty directory with mode 0755. Reads up to the end-of-archive marker.
///
/// # Errors
/// Fails if the archive is corrupt or malicious, or on an I/O error. Entries already unpacked remain in `root`.
pub fn unpack<R: Read>(archive: &mut TarReader<R>, root: &Path, limits: UnpackLimits) -> Result<Unpacked, UnpackError> {
    unpack_beside(archive, root, limits, None)
}

/// [`unpack`] with hard links to the files that the archive was packed from.
pub(crate) fn unpack_beside<R: Read>(
    archive: &mut TarReader<R>,
    root: &Path,
    limits: UnpackLimits,
    originals: Option<Originals>,
) -> Result<Unpacked, UnpackError> {
    let mut unpacker = Unpacker { originals, ..Unpacker::new(root, limits)? };
    while let Some(entry) = archive.next_entry()? {
        unpacker.entry(&entry, archive)?;
    }
    unpacker.finish()
}

/// Options for extracting into an existing root file system, possibly that of a running container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extraction {
    /// The destination directory, relative to the root and without a leading slash. Entry names cannot escape it, but
    /// existing symlinks are followed within the root.
    pub directory: Vec<u8>,
    /// Overrides the owner of every entry.
    pub owner: Option<(u32, u32)>,
    /// Never replace a directory with a non-directory, or vice versa.
    pub keeps_kinds: bool,
    /// Existing directories keep their owner, mode and timestamps.
    pub keeps_directories: bool,
    /// The mapping from archive owners to host owners.
    pub owners: Owners,
    /// Whether to create device nodes.
    pub devices: bool,
    /// Apply the archive's owner, mode and timestamps to the destination directory, and preserve all file system
    /// xattrs.
    pub is_volume: bool,
}

/// Extracts an archive into a directory under `root`. Reads up to the end-of-archive marker.
///
/// # Errors
/// Fails if the archive is corrupt or malicious, or on an I/O error. Entries already extracted remain.
pub fn extract<R: Read>(
    archive: &mut TarReader<R>,
    root: OwnedFd,
    limits: UnpackLimits,
    extraction: Extraction,
) -> Result<Unpacked, UnpackError> {
    let mut unpacker = Unpacker::of(root, limits).map_err(|errno| failure("find", b"/", errno))?;
    unpacker.into = Some(extraction);
    while let Some(entry) = archive.next_entry()? {
        if let Some(entry) = unpacker.placed(entry)? {
            unpacker.entry(&entry, archive)?;
        }
    }
    unpacker.finish()
}

struct Unpacker {
    /// Set when extracting into an existing file system instead of a new layer.
    into: Option<Extraction>,
    originals: Option<Originals>,
    root: OwnedFd,
    root_path: PathBuf,
    /// Cached parent directory of the previous entry, since archives list a directory's entries consecutively.
    parent: Option<(Vec<u8>, OwnedFd)>,
    /// Directory mtimes by canonical path, applied at the end because creating entries changes them.
    directory_times: BTreeMap<Vec<u8>, (i64, u32)>,
    /// Total size of the names in `directory_times`.
    remembered: usize,
    unpacked: Unpacked,
    limits: UnpackLimits,
    lost_attributes: u64,
    /// Whether the archive set a default ACL on a directory, which new entries then inherit.
    has_default_acl: bool,
}

/// An entry's path, split and validated.
pub(crate) struct EntryName<'a> {
    /// The parent directory as written in the archive, without a leading slash.
    pub parent: Vec<u8>,
    /// The last component; empty for the root itself.
    pub name: &'a [u8],
}

impl Unpacker {
    fn new(root: &Path, limits: UnpackLimits) -> Result<Self, UnpackError> {
        let opened = nix::fcntl::open(root, OFlag::O_DIRECTORY | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW, Mode::empty())
            .map_err(|errno| failure("open", root.as_os_str().as_bytes(), errno))?;
        Self::of(opened, limits).map_err(|errno| failure("find", root.as_os_str().as_bytes(), errno))
    }

    fn of(root: OwnedFd, limits: UnpackLimits) -> nix::Result<Self> {
        // The kernel reports canonical paths, while the path used to open the root may contain symlinks.
        let root_path = real_path(&root)?;
        Ok(Self {
            into: None,
            originals: None,
            root,
            root_path,
            parent: None,
            directory_times: BTreeMap::new(),
            remembered: 0,
            unpacked: Unpacked::default(),
            limits,
            lost_attributes: 0,
            has_default_acl: false,
        })
    }

    /// Rewrites an entry for extraction into a container. `None` means the destination directory itself.
    fn placed(&self, mut entry: Entry) -> Result<Option<Entry>, UnpackError> {
        let Some(into) = &self.into else { return Ok(Some(entry)) };
        let below = |path: &[u8]| below(path).map(|path| joined(&into.directory, &path));
        let Some(path) = below(&entry.path) else {
            return Err(refused(&entry.path, "its path escapes the destination directory"));
        };
        if path == into.directory {
            return match entry.kind {
                Kind::Directory if into.is_volume => {
                    entry.path = path;
                    Ok(Some(entry))
                }
                Kind::Directory => Ok(None),
                _ => Err(refused(&entry.path, "the destination must be a directory")),
            };
        }
        match entry.kind {
            Kind::CharacterDevice | Kind::BlockDevice if !into.devices => {
                let problem = "a device cannot be copied into a container: add it with `--device`";
                return Err(refused(&entry.path, problem));
            }
            Kind::HardLink => {
                entry.link = below(&entry.link)
                    .filter(|link| *link != into.directory)
                    .ok_or_else(|| refused(&entry.path, "its target is outside the destination directory"))?;
            }
            Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => {}
            Kind::File | Kind::Directory | Kind::Symlink | Kind::Unknown(_) => {}
        }
        entry.path = path;
        if let Some((user, group)) = into.owner {
            (entry.user, entry.group) = (user, group);
        }
        let (Some(user), Some(group)) = (into.owners.on_host(entry.user), into.owners.on_host(entry.group)) else {
            return Err(refused(&entry.path, "its owner is not mapped in the container's user namespace"));
        };
        (entry.user, entry.group) = (user, group);
        for (name, value) in &mut entry.attributes {
            *value = into.owners.attribute_on_host(name, std::mem::take(value));
        }
        Ok(Some(entry))
    }

    /// If requested, rejects an entry that would replace a directory with a non-directory, or vice versa.
    fn check_kind(&self, entry: &Entry, parent: &OwnedFd, name: &[u8]) -> Result<(), UnpackError> {
        let Some(into) = self.into.as_ref().filter(|into| into.keeps_kinds) else { return Ok(()) };
        let Ok(found) = fstatat(parent, OsStr::from_bytes(name), AtFlags::AT_SYMLINK_NOFOLLOW) else { return Ok(()) };
        let was_directory = SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR;
        if was_directory == (entry.kind == Kind::Directory) {
            return Ok(());
        }
        let absolute = |path: &[u8]| shown(&[b"/", path].concat());
        Err(UnpackError::OtherKind { path: absolute(&entry.path), directory: absolute(&into.directory), was_directory })
    }

    fn entry(&mut self, entry: &Entry, data: &mut impl Read) -> Result<(), UnpackError> {
        self.unpacked.entries += 1;
        if self.unpacked.entries > self.limits.entries {
            return Err(UnpackError::TooLarge { what: "entries", limit: self.limits.entries });
        }
        let place = place(&entry.path)?;
        if place.name.is_empty() {
            return self.root_entry(entry);
        }
        let parent = self.parent(&place.parent, &entry.path)?;
        self.check_kind(entry, &parent, place.name)?;
        let hidden = place.name.strip_prefix(WHITEOUT).filter(|_| self.into.is_none());
        let response = if let Some(hidden) = hidden {
            self.whiteout(entry, &parent, place.name, hidden)
        } else {
            self.put(entry, &parent, place.name, data)
        };
        self.parent = Some((place.parent, parent));
        response
    }

    /// Handles the entry for the layer's root directory.
    fn root_entry(&mut self, entry: &Entry) -> Result<(), UnpackError> {
        if entry.kind != Kind::Directory {
            return Err(refused(&entry.path, "the root must be a directory"));
        }
        let root = self.root.try_clone().map_err(|source| io_failure("open", &entry.path, source))?;
        self.describe(entry, &root)?;
        self.directory_times.insert(Vec::new(), entry.modified);
        self.unpacked.describes_root = true;
        Ok(())
    }

    fn whiteout(&mut self, entry: &Entry, parent: &OwnedFd, name: &[u8], hidden: &[u8]) -> Result<(), UnpackError> {
        if name == OPAQUE {
            return set_opaque(parent)
                .map_err(|errno| failure("set the opaque flag on the directory of", &entry.path, errno));
        }
        // Other names with this prefix are aufs metadata and not part of the image.
        if hidden.starts_with(WHITEOUT) {
            return Ok(());
        }
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(refused(&entry.path, "a whiteout must name a file"));
        }
        match mknodat(parent, OsStr::from_bytes(hidden), SFlag::S_IFCHR, Mode::empty(), 0) {
            Ok(()) => Ok(()),
            // A whiteout only hides files in lower layers, never files in its own layer.
            Err(Errno::EEXIST) => match open_directory(parent, hidden) {
                Ok(directory) => {
                    set_opaque(&directory).map_err(|errno| failure("set the opaque flag on", &entry.path, errno))
                }
                Err(Errno::ENOTDIR | Errno::ELOOP) => Ok(()),
                Err(errno) => Err(failure("open", &entry.path, errno)),
            },
            Err(errno) => Err(failure("create the whiteout", &entry.path, errno)),
        }
    }

    fn put(&mut self, entry: &Entry, parent: &OwnedFd, name: &[u8], data: &mut impl Read) -> Result<(), UnpackError> {
        let file_name = OsStr::from_bytes(name);
        match entry.kind {
            Kind::File => self.file(entry, parent, name, data),
            Kind::Directory => self.directory_entry(entry, parent, name),
            Kind::HardLink => self.hard_link(entry, parent, name),
            Kind::Symlink => {
                if entry.link.is_empty() {
                    return Err(refused(&entry.path, "a symbolic link needs a target"));
                }
                let target = OsStr::from_bytes(&entry.link);
                self.replacing(entry, parent, name, "create the symbolic link", || {
                    symlinkat(target, parent, file_name)
                })?;
                self.describe_name(entry, parent, name)
            }
            // Old base images have device nodes in /dev, which containers never see. Docker skips them too.
            Kind::CharacterDevice | Kind::BlockDevice
                if self.into.is_none() && entry.device != (0, 0) && in_user_namespace() =>
            {
                tracing::info!(path = %entry.path.escape_ascii(), "skipping a device node in a user namespace");
                Ok(())
            }
            Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => {
                let (flag, device) = match entry.kind {
                    Kind::CharacterDevice => (SFlag::S_IFCHR, entry.device),
                    Kind::BlockDevice => (SFlag::S_IFBLK, entry.device),
                    _ => (SFlag::S_IFIFO, (0, 0)),
                };
                let device = makedev(u64::from(device.0), u64::from(device.1));
                let make = || mknodat(parent, file_name, flag, Mode::empty(), device);
                self.replacing(entry, parent, name, "create the node", make)?;
                self.describe_name(entry, parent, name)
            }
            Kind::Unknown(_) => Err(refused(&entry.path, "its type is unknown")),
        }
    }

    fn file(&mut self, entry: &Entry, parent: &OwnedFd, name: &[u8], data: &mut impl Read) -> Result<(), UnpackError> {
        if entry.size > self.limits.length {
            return Err(UnpackError::TooLarge { what: "bytes in one file", limit: self.limits.length });
        }
        let whole = [super::tar_reader::Segment { offset: 0, length: entry.size }];
        let segments = entry.segments.as_deref().unwrap_or(&whole);
        self.unpacked.bytes = segments.iter().map(|one| one.length).fold(self.unpacked.bytes, u64::saturating_add);
        if self.unpacked.bytes > self.limits.bytes {
            return Err(UnpackError::TooLarge { what: "bytes", limit: self.limits.bytes });
        }
        if self
            .originals
            .as_ref()
            .and_then(|originals| originals.link(entry, parent, OsStr::from_bytes(name)))
            .is_some()
        {
            return Ok(());
        }
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let open = || openat(parent, OsStr::from_bytes(name), flags, Mode::from_bits_truncate(0o600));
        let mut file = File::from(self.replacing(entry, parent, name, "create the file", open)?);
        for segment in segments {
            if entry.segments.is_some() {
                file.seek(SeekFrom::Start(segment.offset))
                    .map_err(|source| io_failure("write", &entry.path, source))?;
            }
            copy(data, &mut file, segment.length, &entry.path)?;
        }
        if entry.segments.is_some() {
            file.set_len(entry.size).map_err(|source| io_failure("lengthen", &entry.path, source))?;
        }
        self.describe(entry, &file)?;
        let time = time(entry.modified);
        futimens(&file, &time, &time).map_err(|errno| failure("set the mtime of", &entry.path, errno))
    }

    fn directory_entry(&mut self, entry: &Entry, parent: &OwnedFd, name: &[u8]) -> Result<(), UnpackError> {
        let file_name = OsStr::from_bytes(name);
        let directory = match open_directory(parent, name) {
            Ok(_) if self.into.as_ref().is_some_and(|into| into.keeps_directories) => return Ok(()),
            Ok(directory) => directory,
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => {
                // A directory that replaces a whiteout must be opaque, so that the lower layers stay hidden.
                let hides = is_whiteout(parent, name);
                self.replacing(entry, parent, name, "create the directory", || {
                    mkdirat(parent, file_name, Mode::from_bits_truncate(0o700))
                })?;
                let directory = open_directory(parent, name).map_err(|errno| failure("open", &entry.path, errno))?;
                if hides {
                    set_opaque(&directory).map_err(|errno| failure("set the opaque flag on", &entry.path, errno))?;
                }
                self.check_depth(&directory, &entry.path)?;
                directory
            }
            Err(errno) => return Err(failure("open", &entry.path, errno)),
        };
        self.describe(entry, &directory)?;
        let path = self.canonical_path(entry, parent, name);
        self.remembered += path.len();
        if self.remembered > REMEMBERED_LIMIT {
            return Err(UnpackError::TooLarge { what: "bytes of directory names", limit: REMEMBERED_LIMIT as u64 });
        }
        self.directory_times.insert(path, entry.modified);
        Ok(())
    }

    fn hard_link(&mut self, entry: &Entry, parent: &OwnedFd, name: &[u8]) -> Result<(), UnpackError> {
        let target = place(&entry.link).map_err(|_| refused(&entry.path, "its target has an invalid name"))?;
        if target.name.is_empty() {
            return Err(refused(&entry.path, "a hard link cannot point to the root"));
        }
        let target_parent = if target.parent.is_empty() {
            self.root.try_clone().map_err(|source| io_failure("open", &entry.path, source))?
        } else {
            self.open_in_root(&target.parent)
                .map_err(|errno| failure("find the target directory of the hard link", &entry.path, errno))?
        };
        let target_name = OsStr::from_bytes(target.name);
        let of_target = fstatat(&target_parent, target_name, AtFlags::AT_SYMLINK_NOFOLLOW)
            .map_err(|errno| failure("find the target of the hard link", &entry.path, errno))?;
        if SFlag::from_bits_truncate(of_target.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR {
            return Err(refused(&entry.path, "a hard link cannot point to a directory"));
        }
        let link = || linkat(&target_parent, target_name, parent, OsStr::from_bytes(name), AtFlags::empty());
        match link() {
            Err(Errno::EEXIST) => {
                let present = fstatat(parent, OsStr::from_bytes(name), AtFlags::AT_SYMLINK_NOFOLLOW)
                    .map_err(|errno| failure("examine", &entry.path, errno))?;
                // The entry is a hard link to itself. Replacing it would delete the target.
                if (present.st_dev, present.st_ino) == (of_target.st_dev, of_target.st_ino) {
                    return Ok(());
                }
                remove(parent, name, &entry.path, 0)?;
                self.forget_times(self.canonical_path(entry, parent, name));
                link().map_err(|errno| failure("create the hard link", &entry.path, errno))
            }
            response => response.map_err(|errno| failure("create the hard link", &entry.path, errno)),
        }
    }

    /// Creates an entry, replacing any existing one, because later archive entries take precedence.
    fn replacing<T>(
        &mut self,
        entry: &Entry,
        parent: &OwnedFd,
        name: &[u8],
        action: &'static str,
        make: impl Fn() -> nix::Result<T>,
    ) -> Result<T, UnpackError> {
        match make() {
            Err(Errno::EEXIST) => {
                remove(parent, name, &entry.path, 0)?;
                self.forget_times(self.canonical_path(entry, parent, name));
                self.parent = None;
                make().map_err(|errno| failure(action, &entry.path, errno))
            }
            response => response.map_err(|errno| failure(action, &entry.path, errno)),
        }
    }

    /// An entry's path below the root without symlinks and `..`, because an archive can name one directory in many ways.
    /// If the kernel cannot report it, for example above `PATH_MAX`, the path as written is returned.
    fn canonical_path(&self, entry: &Entry, parent: &OwnedFd, name: &[u8]) -> Vec<u8> {
        let parent = real_path(parent).ok();
        match parent.as_deref().and_then(|parent| parent.strip_prefix(&self.root_path).ok()) {
            Some(parent) => joined(parent.as_os_str().as_bytes(), name),
            None => clean(&entry.path),
        }
    }

    /// Drops the pending mtimes of a replaced directory and its children, because a symlink in its place could point
    /// elsewhere.
    fn forget_times(&mut self, path: Vec<u8>) {
        let below = [path.as_slice(), b"/"].concat();
        let inside = self.directory_times.range(below.clone()..).take_while(|(found, _)| found.starts_with(&below));
        for found in inside.map(|(found, _)| found.clone()).chain([path]).collect::<Vec<_>>() {
            self.directory_times.remove(&found);
        }
    }

    /// Sets the owner, mode and xattrs of an open file or directory. The owner is set first, because chown clears
    /// setuid bits and capabilities.
    fn describe(&mut self, entry: &Entry, file: &impl AsFd) -> Result<(), UnpackError> {
        fchown(file, Some(Uid::from_raw(entry.user)), Some(Gid::from_raw(entry.group)))
            .map_err(|errno| failure("set the owner of", &entry.path, errno))?;
        fchmod(file, Mode::from_bits_truncate(entry.mode))
            .map_err(|errno| failure("set the mode of", &entry.path, errno))?;
        self.attributes(entry, |name, value| {
            // SAFETY: the file descriptor is open, `name` is NUL-terminated, and the length matches `value`.
            let response = unsafe {
                libc::fsetxattr(file.as_fd().as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0)
            };
            Errno::result(response).map(drop)
        })
    }

    /// Like `describe`, but also sets the mtime. For entries that cannot be opened (symlinks, devices, FIFOs).
    fn describe_name(&mut self, entry: &Entry, parent: &OwnedFd, name: &[u8]) -> Result<(), UnpackError> {
        let file_name = OsStr::from_bytes(name);
        let (user, group) = (Uid::from_raw(entry.user), Gid::from_raw(entry.group));
        fchownat(parent, file_name, Some(user), Some(group), AtFlags::AT_SYMLINK_NOFOLLOW)
            .map_err(|errno| failure("set the owner of", &entry.path, errno))?;
        if entry.kind != Kind::Symlink {
            set_node_mode(parent, file_name, entry.mode)
                .map_err(|errno| failure("set the mode of", &entry.path, errno))?;
        }
        let mut path = format!("/proc/self/fd/{}/", parent.as_raw_fd()).into_bytes();
        path.extend_from_slice(name);
        let path = CString::new(path).map_err(|_| refused(&entry.path, "its name contains a NUL byte"))?;
        self.attributes(entry, |name, value| {
            // SAFETY: both strings are NUL-terminated and the length matches `value`. The last component is not
            // followed.
            let response =
                unsafe { libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
            Errno::result(response).map(drop)
        })?;
        let time = time(entry.modified);
        utimensat(parent, file_name, &time, &time, UtimensatFlags::NoFollowSymlink)
            .map_err(|errno| failure("set the mtime of", &entry.path, errno))
    }

    fn attributes(&mut self, entry: &Entry, set: impl Fn(&CStr, &[u8]) -> nix::Result<()>) -> Result<(), UnpackError> {
        let is_set = match &self.into {
            Some(into) if into.is_volume => is_kept_in_volume,
            Some(_) | None => is_kept,
        };
        if self.has_default_acl && entry.kind != Kind::Symlink {
            let inherited = [ACCESS_ACL].into_iter().chain((entry.kind == Kind::Directory).then_some(DEFAULT_ACL));
            for name in inherited {
                // Setting an empty ACL removes the existing one.
                match set(name, &[]) {
                    Ok(()) | Err(Errno::EOPNOTSUPP) => {}
                    Err(errno) => return Err(failure("remove the inherited ACL of", &entry.path, errno)),
                }
            }
        }
        self.has_default_acl |= entry.attributes.contains_key(DEFAULT_ACL.to_bytes());
        for (name, value) in entry.attributes.iter().filter(|(name, _)| is_set(name)) {
            let Ok(name) = CString::new(name.as_slice()) else {
                return Err(refused(&entry.path, "an attribute name contains a NUL byte"));
            };
            match set(&name, value) {
                Ok(()) => {}
                // The file system does not support this xattr on this file. Losing a capability would break the
                // program, so that is an error. Other losses are counted and logged once.
                Err(Errno::EOPNOTSUPP | Errno::EPERM) if name.as_bytes() != b"security.capability" => {
                    self.lost_attributes += 1;
                }
                Err(errno) => return Err(failure("set an attribute of", &entry.path, errno)),
            }
        }
        Ok(())
    }

    /// Opens an entry's parent directory, creating it if the archive has no entry for it.
    fn parent(&mut self, path: &[u8], entry: &[u8]) -> Result<OwnedFd, UnpackError> {
        match self.parent.take() {
            Some((cached, directory)) if cached == path => Ok(directory),
            _ => self.directory(path, entry, 0),
        }
    }

    fn directory(&self, path: &[u8], entry: &[u8], links: usize) -> Result<OwnedFd, UnpackError> {
        if path.is_empty() {
            return self.root.try_clone().map_err(|source| io_failure("open", entry, source));
        }
        match self.open_in_root(path) {
            Ok(directory) => return Ok(directory),
            Err(Errno::ENOENT) => {}
            Err(errno) => return Err(failure("open the directory of", entry, errno)),
        }
        if links > LINK_LIMIT {
            return Err(refused(entry, "its path has too many levels of symbolic links"));
        }
        let split = path.iter().rposition(|&byte| byte == b'/');
        let (above, name) = split.map_or((&b""[..], path), |at| (&path[..at], &path[at + 1..]));
        let above_directory = self.directory(above, entry, links)?;
        match mkdirat(&above_directory, OsStr::from_bytes(name), Mode::from_bits_truncate(0o755)) {
            Ok(()) => {
                let directory = open_directory(&above_directory, name)
                    .map_err(|errno| failure("open the directory of", entry, errno))?;
                // Set the mode explicitly to override the umask.
                fchmod(&directory, Mode::from_bits_truncate(0o755))
                    .map_err(|errno| failure("set the mode of the directory of", entry, errno))?;
                self.check_depth(&directory, entry)?;
                Ok(directory)
            }
            // Dangling symlink in this layer: create its target, confined to the root.
            Err(Errno::EEXIST) => {
                let target = readlinkat(&above_directory, OsStr::from_bytes(name))
                    .map_err(|errno| failure("follow the link to the directory of", entry, errno))?
                    .into_vec();
                let mut there = if target.starts_with(b"/") { Vec::new() } else { above.to_vec() };
                for component in target.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b".")) {
                    if !there.is_empty() {
                        there.push(b'/');
                    }
                    there.extend_from_slice(component);
                }
                if there.len() > libc::PATH_MAX as usize {
                    return Err(refused(entry, "its name is too long"));
                }
                self.directory(&there, entry, links + 1)
            }
            Err(errno) => Err(failure("create the directory of", entry, errno)),
        }
    }

    /// Opens a directory by path. Mount points may be crossed in a container, which has volumes, but not in a layer.
    fn open_in_root(&self, path: &[u8]) -> nix::Result<OwnedFd> {
        let mut resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        if self.into.is_none() {
            resolve |= ResolveFlag::RESOLVE_NO_XDEV;
        }
        let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC).resolve(resolve);
        loop {
            match openat2(&self.root, path, how) {
                // Retry: a concurrent rename anywhere on the system makes the kernel return EAGAIN.
                Err(Errno::EAGAIN | Errno::EINTR) => {}
                response => return response,
            }
        }
    }

    fn check_depth(&self, directory: &OwnedFd, entry: &[u8]) -> Result<(), UnpackError> {
        if self.into.is_some() {
            // The depth limit does not apply in a container, where the user can create deep directories anyway.
            return Ok(());
        }
        let path = real_path(directory).map_err(|errno| failure("find", entry, errno))?;
        match path.strip_prefix(&self.root_path) {
            Ok(inside) if inside.components().count() <= DEPTH_LIMIT => Ok(()),
            Ok(_) => Err(refused(entry, "its directory is nested too deeply")),
            Err(_) => Err(refused(entry, "its directory is outside the layer")),
        }
    }

    fn finish(self) -> Result<Unpacked, UnpackError> {
        for (path, modified) in &self.directory_times {
            let directory = if path.is_empty() {
                self.root.try_clone().map_err(|source| io_failure("open", path, source))?
            } else {
                match self.open_in_root(path) {
                    Ok(directory) => directory,
                    // A later entry replaced the directory.
                    Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => continue,
                    Err(errno) => return Err(failure("open", path, errno)),
                }
            };
            let time = time(*modified);
            futimens(&directory, &time, &time).map_err(|errno| failure("set the mtime of", path, errno))?;
        }
        if self.lost_attributes > 0 {
            tracing::warn!(
                count = self.lost_attributes,
                "the file system does not support some extended attributes of a layer"
            );
        }
        Ok(self.unpacked)
    }
}

/// Whether to keep an xattr in a layer. Application xattrs and file capabilities are kept; those that control overlayfs
/// or the host's security modules are dropped.
pub(super) fn is_kept(name: &[u8]) -> bool {
    if name.starts_with(b"trusted.overlay.") || name.starts_with(b"user.overlay.") {
        return false;
    }
    name.starts_with(b"user.")
        || name.starts_with(b"trusted.")
        || matches!(name, b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default")
}

/// Like `is_kept`, for volumes. A volume is not a layer, so overlayfs xattrs are allowed, for example from a nested
/// container engine. Security module labels belong to the host, but `security.NTACL` holds Samba permissions.
#[must_use]
pub fn is_kept_in_volume(name: &[u8]) -> bool {
    is_kept(name) || name.starts_with(b"trusted.") || name.starts_with(b"user.") || name == b"security.NTACL"
}

/// Strips leading and trailing slashes, empty components and `.`. Leaves `..` for the kernel to resolve.
fn clean(path: &[u8]) -> Vec<u8> {
    let parts: Vec<_> = path.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b".")).collect();
    parts.join(&b'/')
}

pub(crate) fn place(path: &[u8]) -> Result<EntryName<'_>, UnpackError> {
    if path.contains(&0) {
        return Err(refused(path, "its name contains a NUL byte"));
    }
    if path.len() > libc::PATH_MAX as usize {
        return Err(refused(path, "its name is too long"));
    }
    let mut parts: Vec<_> = path.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b".")).collect();
    let name = parts.pop().unwrap_or(b"");
    if name == b".." {
        return Err(refused(path, "its name ends with `..`"));
    }
    Ok(EntryName { parent: parts.join(&b'/'), name })
}

/// Resolves `.` and `..` lexically. `None` if the path escapes its starting directory.
fn below(path: &[u8]) -> Option<Vec<u8>> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|&byte| byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()?),
            part => parts.push(part),
        }
    }
    Some(parts.join(&b'/'))
}

fn joined(directory: &[u8], path: &[u8]) -> Vec<u8> {
    if directory.is_empty() || path.is_empty() { [directory, path].concat() } else { [directory, b"/", path].concat() }
}

fn open_directory(parent: &OwnedFd, name: &[u8]) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(parent, OsStr::from_bytes(name), flags, Mode::empty())
}

/// Sets the mode of a node that must not be opened. Does not follow symlinks, because a running container may have
/// replaced the node with one.
fn set_node_mode(parent: &OwnedFd, name: &OsStr, mode: u32) -> nix::Result<()> {
    let held = openat(parent, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
    let found = nix::sys::stat::fstat(&held)?;
    if SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT == SFlag::S_IFLNK {
        return Err(Errno::ELOOP);
    }
    fchmodat(
        nix::fcntl::AT_FDCWD,
        format!("/proc/self/fd/{}", held.as_raw_fd()).as_str(),
        Mode::from_bits_truncate(mode),
        nix::sys::stat::FchmodatFlags::FollowSymlink,
    )
}

fn is_whiteout(parent: &OwnedFd, name: &[u8]) -> bool {
    fstatat(parent, OsStr::from_bytes(name), AtFlags::AT_SYMLINK_NOFOLLOW).is_ok_and(|found| {
        SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT == SFlag::S_IFCHR && found.st_rdev == 0
    })
}

fn set_opaque(directory: &OwnedFd) -> nix::Result<()> {
    // SAFETY: the file descriptor is open, the name is NUL-terminated, and the value is one byte long.
    let response =
        unsafe { libc::fsetxattr(directory.as_raw_fd(), opaque_xattr().as_ptr(), b"y".as_ptr().cast(), 1, 0) };
    Errno::result(response).map(drop)
}

fn real_path(directory: &OwnedFd) -> nix::Result<PathBuf> {
    nix::fcntl::readlink(format!("/proc/self/fd/{}", directory.as_raw_fd()).as_str()).map(PathBuf::from)
}

/// Removes an entry recursively.
fn remove(parent: &OwnedFd, name: &[u8], entry: &[u8], depth: usize) -> Result<(), UnpackError> {
    // Layer depth is limited at creation, but a container's directories can be arbitrarily deep.
    if depth > 2 * DEPTH_LIMIT {
        return Err(refused(entry, "the directory it replaces is nested too deeply"));
    }
    match unlinkat(parent, OsStr::from_bytes(name), UnlinkatFlags::NoRemoveDir) {
        Err(Errno::EISDIR) => {}
        response => return response.map_err(|errno| failure("replace", entry, errno)),
    }
    let directory = open_directory(parent, name).map_err(|errno| failure("replace", entry, errno))?;
    let listing = directory.try_clone().map_err(|source| io_failure("replace", entry, source))?;
    let mut listing = nix::dir::Dir::from_fd(listing).map_err(|errno| failure("replace", entry, errno))?;
    let mut names = Vec::new();
    for found in listing.iter() {
        let found = found.map_err(|errno| failure("replace", entry, errno))?;
        let found = found.file_name().to_bytes();
        if !matches!(found, b"." | b"..") {
            names.push(found.to_vec());
        }
    }
    drop(listing);
    for found in names {
        remove(&directory, &found, entry, depth + 1)?;
    }
    unlinkat(parent, OsStr::from_bytes(name), UnlinkatFlags::RemoveDir)
        .map_err(|errno| failure("replace", entry, errno))
}

fn copy(data: &mut impl Read, file: &mut File, length: u64, entry: &[u8]) -> Result<(), UnpackError> {
    let mut buffer = [0; 64 << 10];
    let mut left = length;
    while left > 0 {
        let requested = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
        let count = match data.read(&mut buffer[..requested]) {
            Ok(0) => return Err(TarError::Truncated { position: 0 }.into()),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(TarError::Read(error).into()),
        };
        file.write_all(&buffer[..count]).map_err(|source| io_failure("write", entry, source))?;
        left -= count as u64;
    }
    Ok(())
}

fn time((seconds, nanoseconds): (i64, u32)) -> TimeSpec {
    TimeSpec::new(seconds, i64::from(nanoseconds))
}

pub(crate) fn refused(path: &[u8], problem: &'static str) -> UnpackError {
    UnpackError::Refused { path: shown(path), problem }
}

pub(crate) fn failure(action: &'static str, path: &[u8], errno: Errno) -> UnpackError {
    io_failure(action, path, errno.into())
}

pub(crate) fn io_failure(action: &'static str, path: &[u8], source: io::Error) -> UnpackError {
    UnpackError::Io { action, path: shown(path), source }
}

/// Truncates an archive path for display.
fn shown(path: &[u8]) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(&path[..path.len().min(512)]))
}

#[cfg(test)]
#[path = "unpack_tests.rs"]
pub(crate) mod tests;
