//! Copies the image's files into an empty volume. The files are untrusted, so every step is relative to an open
//! directory and follows no symlinks.

use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::dir::{Dir, Type};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat, renameat};
use nix::sys::stat::{FileStat, Mode, SFlag, UtimensatFlags, fstat, fstatat, mkdirat, mknodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, fchownat, fsync, linkat, symlinkat, syncfs, unlinkat};

use crate::root_path::{self, Links};

/// Hard-linked files that were already copied: maps (device, inode) to the path under the destination.
type Copied = HashMap<(u64, u64), CString>;

/// In a volume while it is filled, and locked meanwhile. Its length is the phase: 0, [`COPYING`] or [`MOVING`].
const MARKER: &CStr = c".stack-copy-up";
/// Holds the copy until it is whole, so that any other file of the volume is whole too, or a container's.
const STAGING: &CStr = c".stack-copy-up.files";
const COPYING: u64 = 1;
const MOVING: u64 = 2;

/// The initial mode of a new volume's directory.
const INITIAL_MODE: u32 = 0o755;

/// When an empty volume inherits the owner, mode and xattrs of an empty image directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attributes {
    /// Always. Used on a container's first start, matching what Docker does on create.
    Taken,
    /// Only while the volume still has its initial owner (this id) and mode. Later starts keep changes made by the
    /// container or an administrator.
    TakenWhileNew(u32),
}

/// Copies the directory `from` into `to` if `to` is empty. Waits for another process that does so, or completes its interrupted copy.
pub fn fill(from: BorrowedFd<'_>, to: BorrowedFd<'_>, attributes: Attributes) -> io::Result<()> {
    let (from, to) = (reopen(from)?, reopen(to)?);
    let found = names(&to)?;
    let is_marked = found.iter().any(|(name, _)| **name == *MARKER);
    if !found.is_empty() && !is_marked {
        return Ok(());
    }
    let requested = fstat(from.as_fd())?;
    let has_files = !names(&from)?.is_empty();
    if has_files || is_marked {
        let marker = lock_marker(&to)?;
        let is_needed = has_files && fstat(marker.as_fd())?.st_nlink > 0;
        return if is_needed { copy_marked(&from, &requested, &to, &marker) } else { Ok(()) };
    }
    let present = fstat(to.as_fd())?;
    let is_taken = match attributes {
        Attributes::Taken => true,
        Attributes::TakenWhileNew(root) => {
            (present.st_uid, present.st_gid, present.st_mode & 0o7777) == (root, root, INITIAL_MODE)
        }
    };
    if !is_taken {
        return Ok(());
    }
    match copy_attributes(&requested, &from, &to) {
        // The mounted storage may be read-only or manage file ownership itself. No data is lost by ignoring this.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EROFS | libc::EINVAL)) => Ok(()),
        result => result,
    }
}

/// Waits while another process fills a volume.
pub fn wait(volume: BorrowedFd<'_>) -> io::Result<()> {
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    // Storage that denies the lookup is not being filled either.
    openat(volume, MARKER, flags, Mode::empty()).map_or(Ok(()), |marker| File::from(marker).lock_shared())
}

fn lock_marker(volume: &OwnedFd) -> io::Result<File> {
    let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_NONBLOCK;
    let marker = File::from(open_below(volume, MARKER, flags, Mode::from_bits_truncate(0o600))?);
    marker.lock().map(|()| marker)
}

fn copy_marked(from: &OwnedFd, status: &FileStat, to: &OwnedFd, marker: &File) -> io::Result<()> {
    let (phase, enter) = (marker.metadata()?.len(), |phase| marker.set_len(phase).and_then(|()| marker.sync_all()));
    // Another process may have made its whole copy before this marker was created.
    let is_needed = phase > 0 || names(to)?.len() == 1;
    if is_needed && phase < MOVING {
        enter(COPYING)?;
        remove_tree(to, STAGING)?;
        mkdirat(to.as_fd(), STAGING, Mode::from_bits_truncate(0o700))?;
        let staging = open_directory(to, STAGING)?;
        copy_entries(from, &staging, &staging, c"", &mut Copied::new())?;
        syncfs(to.as_fd())?;
        enter(MOVING)?;
    }
    if is_needed {
        match open_directory(to, STAGING) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            staging => merge(&staging?, to)?,
        }
        remove_tree(to, STAGING)?;
        copy_attributes(status, from, to)?;
        fsync(to.as_fd())?;
    }
    unlinkat(to.as_fd(), MARKER, UnlinkatFlags::NoRemoveDir)?;
    if is_needed {
        // The removal has changed the time.
        copy_attributes(status, from, to)?;
    }
    // After a power cut, the marker would undo the container's changes.
    Ok(fsync(to.as_fd())?)
}

/// Moves the entries of a directory into another. It replaces none, because a container with `nocopy` may have written there.
fn merge(from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    let is_directory = |status: &FileStat| status.st_mode & libc::S_IFMT == libc::S_IFDIR;
    for (name, _) in names(from)? {
        let name = name.as_c_str();
        // NFS lacks `RENAME_NOREPLACE`.
        let present = match fstatat(to.as_fd(), name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => {
                renameat(from.as_fd(), name, to.as_fd(), name)?;
                continue;
            }
            present => present?,
        };
        let status = fstatat(from.as_fd(), name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        if is_directory(&status) && is_directory(&present) {
            let (source, target) = (open_directory(from, name)?, open_directory(to, name)?);
            merge(&source, &target)?;
            copy_attributes(&status, &source, &target)?;
        }
    }
    Ok(())
}

fn remove_tree(parent: &OwnedFd, name: &CStr) -> io::Result<()> {
    match unlinkat(parent.as_fd(), name, UnlinkatFlags::NoRemoveDir) {
        Err(Errno::EISDIR) => {}
        Err(Errno::ENOENT) => return Ok(()),
        result => return Ok(result?),
    }
    let directory = open_directory(parent, name)?;
    names(&directory)?.iter().try_for_each(|(entry, _)| remove_tree(&directory, entry))?;
    Ok(unlinkat(parent.as_fd(), name, UnlinkatFlags::RemoveDir)?)
}

/// Like [`fill`], from a path in an image. Does nothing if the path is not a directory.
pub fn fill_from(root: BorrowedFd<'_>, path: &str, to: BorrowedFd<'_>, attributes: Attributes) -> io::Result<()> {
    match crate::root_path::open(root, path, libc::O_PATH | libc::O_DIRECTORY, crate::root_path::Links::Follow) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => Ok(()),
        from => fill(from?.as_fd(), to, attributes),
    }
}

/// Reopens an `O_PATH` directory descriptor for reading.
fn reopen(directory: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    root_path::open(directory, "/", libc::O_RDONLY | libc::O_DIRECTORY, Links::Refuse)
}

fn names(directory: &OwnedFd) -> io::Result<Vec<(CString, Option<Type>)>> {
    let mut all = Vec::new();
    for entry in Dir::from_fd(reopen(directory.as_fd())?)?.iter() {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            all.push((entry.file_name().to_owned(), entry.file_type()));
        }
    }
    Ok(all)
}

fn open_below(directory: &OwnedFd, name: &CStr, flags: OFlag, mode: Mode) -> io::Result<OwnedFd> {
    Ok(openat(directory.as_fd(), name, flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, mode)?)
}

fn open_directory(parent: &OwnedFd, name: &CStr) -> io::Result<OwnedFd> {
    open_below(parent, name, OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty())
}

fn copy_entries(from: &OwnedFd, to: &OwnedFd, top: &OwnedFd, path: &CStr, copied: &mut Copied) -> io::Result<()> {
    for (name, _) in names(from)? {
        let status = fstatat(from.as_fd(), name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        let mut bytes = path.to_bytes().to_vec();
        if !bytes.is_empty() {
            bytes.push(b'/');
        }
        bytes.extend_from_slice(name.to_bytes());
        let below = CString::new(bytes).map_err(io::Error::other)?;
        if status.st_nlink > 1 && status.st_mode & libc::S_IFMT != libc::S_IFDIR {
            if let Some(first) = copied.get(&(status.st_dev, status.st_ino)) {
                linkat(top.as_fd(), first.as_c_str(), to.as_fd(), name.as_c_str(), AtFlags::empty())?;
                continue;
            }
            copied.insert((status.st_dev, status.st_ino), below.clone());
        }
        copy_entry(from, to, top, &name, &below, &status, copied)?;
    }
    Ok(())
}

fn copy_entry(
    from: &OwnedFd,
    to: &OwnedFd,
    top: &OwnedFd,
    name: &CStr,
    below: &CStr,
    status: &FileStat,
    copied: &mut Copied,
) -> io::Result<()> {
    let mode = Mode::from_bits_truncate(status.st_mode & 0o7777);
    match status.st_mode & libc::S_IFMT {
        libc::S_IFDIR => {
            let source = open_directory(from, name)?;
            mkdirat(to.as_fd(), name, Mode::from_bits_truncate(0o700))?;
            let target = open_directory(to, name)?;
            copy_entries(&source, &target, top, below, copied)?;
            copy_attributes(status, &source, &target)
        }
        libc::S_IFREG => {
            let source = open_below(from, name, OFlag::O_RDONLY, Mode::empty())?;
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
            let target = open_below(to, name, flags, Mode::from_bits_truncate(0o600))?;
            let (mut reader, mut writer) = (File::from(source.try_clone()?), File::from(target.try_clone()?));
            io::copy(&mut reader, &mut writer)?;
            copy_attributes(status, &source, &target)
        }
        libc::S_IFLNK => {
            symlinkat(readlinkat(from.as_fd(), name)?.as_os_str(), to.as_fd(), name)?;
            own(to, name, status)?;
            times(to, name, status)
        }
        _ => {
            mknodat(to.as_fd(), name, SFlag::from_bits_truncate(status.st_mode), mode, status.st_rdev)?;
            own(to, name, status)?;
            // mknod(2) applies the umask and chown(2) clears setuid; neither matters for these file types.
            times(to, name, status)
        }
    }
}

fn own(directory: &OwnedFd, name: &CStr, status: &FileStat) -> io::Result<()> {
    let (uid, gid) = (Some(status.st_uid.into()), Some(status.st_gid.into()));
    Ok(fchownat(directory.as_fd(), name, uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW)?)
}

fn times(directory: &OwnedFd, name: &CStr, status: &FileStat) -> io::Result<()> {
    let accessed = TimeSpec::new(status.st_atime, status.st_atime_nsec);
    let modified = TimeSpec::new(status.st_mtime, status.st_mtime_nsec);
    Ok(utimensat(directory.as_fd(), name, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?)
}

/// Copies the owner, xattrs, mode and times, in this order because chown clears some of the others.
fn copy_attributes(status: &FileStat, from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    nix::unistd::fchown(to.as_fd(), Some(status.st_uid.into()), Some(status.st_gid.into()))?;
    copy_extended(from, to)?;
    nix::sys::stat::fchmod(to.as_fd(), Mode::from_bits_truncate(status.st_mode & 0o7777))?;
    let accessed = TimeSpec::new(status.st_atime, status.st_atime_nsec);
    let modified = TimeSpec::new(status.st_mtime, status.st_mtime_nsec);
    Ok(nix::sys::stat::futimens(to.as_fd(), &accessed, &modified)?)
}

fn copy_extended(from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    let mut list = vec![0u8; 64 * 1024];
    // SAFETY: `list` is writable for its length.
    let length = unsafe { libc::flistxattr(from.as_raw_fd(), list.as_mut_ptr().cast(), list.len()) };
    let Ok(length) = usize::try_from(length) else {
        let error = io::Error::last_os_error();
        return if error.raw_os_error() == Some(libc::EOPNOTSUPP) { Ok(()) } else { Err(error) };
    };
    for name in list[..length].split_inclusive(|&byte| byte == 0) {
        let Ok(name) = CStr::from_bytes_with_nul(name) else { continue };
        // Skip overlayfs's internal xattrs, and the SELinux label, which depends on the file's location.
        if name.to_bytes().starts_with(b"trusted.overlay.") || name.to_bytes() == b"security.selinux" {
            continue;
        }
        let mut value = vec![0u8; 64 * 1024];
        // SAFETY: `name` is NUL-terminated and `value` is writable for its length.
        let read = unsafe { libc::fgetxattr(from.as_raw_fd(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        let Ok(read) = usize::try_from(read) else { return Err(io::Error::last_os_error()) };
        // SAFETY: `value` is readable for `read` bytes.
        if unsafe { libc::fsetxattr(to.as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), read, 0) } < 0 {
            let error = io::Error::last_os_error();
            if error.raw_os_error() != Some(libc::EOPNOTSUPP) {
                return Err(error);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
    use std::time::{Duration, Instant};

    use super::*;

    fn open(path: &std::path::Path) -> OwnedFd {
        File::open(path).unwrap().into()
    }

    fn write(root: &std::path::Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), text).unwrap();
        }
    }

    #[test]
    fn everything_is_copied_once_and_symlinks_are_not_followed() {
        let place = tempfile::tempdir().unwrap();
        let (from, to) = (place.path().join("from"), place.path().join("to"));
        fs::create_dir_all(from.join("deep/er")).unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(from.join("deep/file"), "words").unwrap();
        fs::set_permissions(from.join("deep/file"), fs::Permissions::from_mode(0o4751)).unwrap();
        std::os::unix::fs::chown(from.join("deep/file"), Some(33), Some(44)).unwrap();
        fs::set_permissions(from.join("deep/file"), fs::Permissions::from_mode(0o4751)).unwrap();
        fs::hard_link(from.join("deep/file"), from.join("other")).unwrap();
        symlink("/etc/passwd", from.join("link")).unwrap();
        fill(open(&from).as_fd(), open(&to).as_fd(), Attributes::TakenWhileNew(0)).unwrap();
        let file = fs::metadata(to.join("deep/file")).unwrap();
        assert_eq!((file.mode() & 0o7777, file.uid(), file.gid()), (0o4751, 33, 44));
        assert_eq!(fs::read_to_string(to.join("deep/file")).unwrap(), "words");
        assert_eq!(file.ino(), fs::metadata(to.join("other")).unwrap().ino());
        assert_eq!(fs::read_link(to.join("link")).unwrap().to_str(), Some("/etc/passwd"));
        assert!(to.join("deep/er").is_dir());
        // A non-empty volume is left unchanged.
        fs::write(from.join("late"), "").unwrap();
        fill(open(&from).as_fd(), open(&to).as_fd(), Attributes::Taken).unwrap();
        assert!(!to.join("late").exists());
    }

    #[test]
    fn a_copy_is_awaited_and_completed_if_it_was_interrupted() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (from, to) = (from.path(), to.path());
        write(from, &[("a/cut", "whole"), ("b", "late"), ("own", "of the image")]);
        write(to, &[(".stack-copy-up.files/a/cut", "wh"), ("own", "own"), ("a/own", "own")]);
        let marker = lock_marker(&open(to)).unwrap();
        marker.set_len(COPYING).unwrap();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| fill(open(from).as_fd(), open(to).as_fd(), Attributes::Taken).unwrap());
            let waiter = format!(":{} ", marker.metadata().unwrap().ino());
            let is_waiting = |line: &str| line.contains("->") && line.contains(&waiter);
            let deadline = Instant::now() + Duration::from_secs(60);
            while !fs::read_to_string("/proc/locks").unwrap().lines().any(is_waiting) {
                assert!(!second.is_finished() && Instant::now() < deadline, "it has not waited");
                std::thread::sleep(Duration::from_millis(1));
            }
            drop(marker);
        });
        let read = |name| fs::read_to_string(to.join(name)).unwrap();
        assert_eq!(["a/cut", "b", "own", "a/own"].map(read), ["whole", "late", "own", "own"]);
        assert_eq!(fs::read_dir(to).unwrap().count(), 3);
        // A marker of a process that lost the race for an empty volume.
        fs::write(to.join("b"), "changed").unwrap();
        drop(lock_marker(&open(to)).unwrap());
        fill(open(from).as_fd(), open(to).as_fd(), Attributes::Taken).unwrap();
        assert_eq!((read("b").as_str(), fs::read_dir(to).unwrap().count()), ("changed", 3));
    }

    #[test]
    fn an_interrupted_move_restores_no_file_that_was_deleted_meanwhile() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (from, to) = (from.path(), to.path());
        write(from, &[("deleted", ""), ("staged/file", "whole")]);
        write(to, &[(".stack-copy-up.files/staged/file", "whole")]);
        lock_marker(&open(to)).unwrap().set_len(MOVING).unwrap();
        fill(open(from).as_fd(), open(to).as_fd(), Attributes::Taken).unwrap();
        assert_eq!(fs::read_to_string(to.join("staged/file")).unwrap(), "whole");
        assert_eq!(fs::read_dir(to).unwrap().count(), 1);
    }

    #[test]
    fn an_empty_directory_gives_its_owner_and_mode_to_a_new_volume() {
        let place = tempfile::tempdir().unwrap();
        let (from, to) = (place.path().join("from"), place.path().join("to"));
        let own = |path: &std::path::Path, id: u32, mode: u32| {
            std::os::unix::fs::chown(path, Some(id), Some(id)).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        let owner = |path: &std::path::Path| {
            let found = fs::metadata(path).unwrap();
            (found.uid(), found.gid(), found.mode() & 0o7777)
        };
        fs::create_dir(&from).unwrap();
        fs::create_dir(&to).unwrap();
        own(&from, 472, 0o2770);
        own(&to, 0, 0o755);
        fill(open(&from).as_fd(), open(&to).as_fd(), Attributes::TakenWhileNew(0)).unwrap();
        assert_eq!(owner(&to), (472, 472, 0o2770));
        own(&to, 1000, 0o700);
        fill(open(&from).as_fd(), open(&to).as_fd(), Attributes::TakenWhileNew(0)).unwrap();
        assert_eq!(owner(&to), (1000, 1000, 0o700), "what somebody has set since stays");
        fill(open(&from).as_fd(), open(&to).as_fd(), Attributes::Taken).unwrap();
        assert_eq!(owner(&to), (472, 472, 0o2770));
    }
}
