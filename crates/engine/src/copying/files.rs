//! File access confined to a root: a container's, or a host directory. Neither paths nor symlinks can escape it.

use std::io::{self, Read};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};

use nix::sys::stat::{FchmodatFlags, Mode, fchmodat, fstat, mkdirat};
use nix::unistd::{Gid, Uid, fchownat};
use stack_shim::accounts;
use stack_shim::mount_calls::{c_string, openat2};
use stack_shim::root_path::{self, Links};

use super::path::{ExtractionPointError, clean, extraction_point};
use stack_images::tar_reader::TarReader;
use stack_images::unpack::{Extraction, UnpackError, UnpackLimits, extract};

/// The files under a root directory.
#[derive(Debug, Clone, Copy)]
pub struct Files<'a> {
    root: BorrowedFd<'a>,
}

impl<'a> Files<'a> {
    /// Uses an open directory as the root.
    #[must_use]
    pub const fn new(root: BorrowedFd<'a>) -> Self {
        Self { root }
    }

    /// Opens a path with `O_PATH`, following symlinks.
    pub fn open(&self, path: &str) -> io::Result<OwnedFd> {
        root_path::open(self.root, path, libc::O_PATH, Links::Follow)
    }

    /// Like `open`, for a path that need not be UTF-8.
    pub fn open_bytes(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let resolve = libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS;
        openat2(self.root, &c_string([b"./", path].concat())?, libc::O_PATH, resolve)
    }

    /// Opens a regular file for reading, following symlinks.
    pub fn read(&self, path: &str) -> io::Result<std::fs::File> {
        let flags = libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY;
        let file = std::fs::File::from(root_path::open(self.root, path, flags, Links::Follow)?);
        match file.metadata()?.is_file() {
            true => Ok(file),
            false => Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file")),
        }
    }

    /// Whether a path exists. Does not follow a final symlink.
    #[must_use]
    pub fn exists(&self, path: &str) -> bool {
        root_path::open(self.root, path, libc::O_PATH | libc::O_NOFOLLOW, Links::Follow).is_ok()
    }

    /// Whether a path is a directory, following symlinks.
    #[must_use]
    pub fn is_directory(&self, path: &str) -> bool {
        self.open(path).is_ok_and(|found| is_directory(found.as_fd()))
    }

    /// Whether a path is a directory and not a symlink to one.
    #[must_use]
    pub fn is_real_directory(&self, path: &str) -> bool {
        let found = root_path::open(self.root, path, libc::O_PATH | libc::O_NOFOLLOW, Links::Follow);
        found.is_ok_and(|found| is_directory(found.as_fd()))
    }

    /// The target of the symlink at a path, if it is one.
    #[must_use]
    pub fn link(&self, path: &str) -> Option<String> {
        let found = root_path::open(self.root, path, libc::O_PATH | libc::O_NOFOLLOW, Links::Follow).ok()?;
        nix::fcntl::readlinkat(found, "").ok()?.into_string().ok()
    }

    /// Creates a directory and its missing parents with this owner and mode. As with mkdir(2), they inherit the setgid
    /// bit and, if no owner is given, the corresponding group.
    ///
    /// # Errors
    /// Fails if a component is not a directory, or on an I/O error.
    pub fn make_directory(&self, path: &str, owner: Option<(u32, u32)>, mode: u32) -> io::Result<()> {
        let path = clean(path);
        let mut reached = String::new();
        let mut above = self.open("/")?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            reached.push('/');
            reached.push_str(name);
            // Resolve from the root each time, so that absolute symlinks stay inside.
            above = match self.open(&reached) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let parent = fstat(&above)?;
                    let setgid = parent.st_mode & libc::S_ISGID;
                    let owner = owner.unwrap_or((0, if setgid == 0 { 0 } else { parent.st_gid }));
                    mkdirat(above.as_fd(), name, Mode::from_bits_truncate(0o755))?;
                    let flags = nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW;
                    fchownat(&above, name, Some(Uid::from_raw(owner.0)), Some(Gid::from_raw(owner.1)), flags)?;
                    // Set the mode after chown, which clears the special bits.
                    fchmodat(&above, name, Mode::from_bits_truncate(mode | setgid), FchmodatFlags::FollowSymlink)?;
                    self.open(&reached)?
                }
                found => found?,
            };
            if !is_directory(above.as_fd()) {
                return Err(io::Error::new(io::ErrorKind::NotADirectory, format!("{reached} is not a directory")));
            }
        }
        Ok(())
    }

    /// Resolves `USER[:GROUP]` to ids. As in `COPY --chown`, a numeric user without a group is also used as the group.
    ///
    /// # Errors
    /// Returns a user-facing message if a name is not in the account files.
    pub fn owner(&self, text: &str) -> Result<(u32, u32), String> {
        if let Ok(number) = text.parse() {
            return Ok((number, number));
        }
        accounts::look_up(text, &[], self.root).map(|found| (found.uid, found.gid))
    }

    /// Unpacks an archive into a directory.
    ///
    /// # Errors
    /// Fails if the archive is corrupt or exceeds the limits, or on an I/O error.
    pub fn extract(
        &self,
        archive: impl Read,
        directory: &str,
        limits: UnpackLimits,
        extraction: Extraction,
    ) -> Result<(), UnpackError> {
        let failed = |source| UnpackError::Io { action: "open", path: directory.into(), source };
        let place = extraction_point(self.root, directory).map_err(|error| match error {
            ExtractionPointError::NotADirectory => failed(io::ErrorKind::NotADirectory.into()),
            ExtractionPointError::Io(source) => failed(source),
        })?;
        let root = self.root.try_clone_to_owned().map_err(failed)?;
        let into = Extraction { directory: place, ..extraction };
        extract(&mut TarReader::new(archive), root, limits, into).map(drop)
    }

    /// The sorted names in a directory.
    ///
    /// # Errors
    /// Fails if it cannot be read or has a non-UTF-8 name.
    pub fn names(&self, path: &str) -> io::Result<Vec<String>> {
        let found = self.open(path)?;
        let mut names = Vec::new();
        for entry in std::fs::read_dir(format!("/proc/self/fd/{}", found.as_raw_fd()))? {
            let invalid = |name| io::Error::other(format!("the name {name:?} in {path} is not UTF-8"));
            names.push(entry?.file_name().into_string().map_err(invalid)?);
        }
        names.sort();
        Ok(names)
    }

    /// Removes a file or a directory tree. Does not follow a final symlink.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        let path = path.trim_end_matches('/');
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        let directory = self.open(if above.is_empty() { "/" } else { above })?;
        if matches!(name, "" | "." | "..") {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "it has no name"));
        }
        let place = std::path::Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
        match std::fs::symlink_metadata(&place)?.is_dir() {
            true => std::fs::remove_dir_all(place),
            false => std::fs::remove_file(place),
        }
    }
}

/// Whether a file descriptor refers to a directory.
fn is_directory(found: BorrowedFd<'_>) -> bool {
    fstat(found).is_ok_and(|status| status.st_mode & libc::S_IFMT == libc::S_IFDIR)
}
