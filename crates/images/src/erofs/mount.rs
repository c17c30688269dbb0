//! Mounts EROFS images through a loop device, falling back to a file-backed mount (Linux 6.12 and later).
//!
//! Both read the image with direct I/O, so the page cache does not hold each file twice. Loop devices are preferred
//! because only they let files be opened with `O_DIRECT`.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Number of attempts to get a free loop device, since another process may claim it first.
const LOOP_ATTEMPTS: usize = 100;

/// Mounts an image read-only on a directory. `label` is the SELinux context for its files.
///
/// # Errors
/// Fails if the kernel lacks support or the image is corrupt.
pub(crate) fn mount_image(image: &Path, target: &Path, label: Option<&str>) -> io::Result<()> {
    // The device is released on unmount, or here if the mount fails.
    let no_device = match loop_device(image) {
        Ok((_device, path)) => return Ok(mount_source(&path, target, label, None)?),
        Err(error) => error,
    };
    let mounted = match mount_source(image, target, label, Some("directio")) {
        // Retry without the mount option, which was added to the kernel later than file-backed mounts.
        Err(Errno::EINVAL) => mount_source(image, target, label, None),
        result => result,
    };
    mounted.map_err(|errno| if errno == Errno::ENOTBLK { no_device } else { errno.into() })
}

fn mount_source(source: &Path, target: &Path, label: Option<&str>, option: Option<&str>) -> nix::Result<()> {
    // Quote the label, because its categories are comma-separated.
    let context = label.map(|label| format!("context=\"{label}\""));
    let options = context.as_deref().into_iter().chain(option).collect::<Vec<_>>().join(",");
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    mount(Some(source), target, Some("erofs"), flags, Some(options.as_str()))
}

/// `struct loop_config` from <linux/loop.h>, with `struct loop_info64` inlined.
#[repr(C)]
struct LoopConfig {
    file: u32,
    block_size: u32,
    /// Device, inode, rdevice, offset and size limit.
    numbers: [u64; 5],
    /// Loop number, encryption type and key size.
    small: [u32; 3],
    flags: u32,
    names: [u8; 64 + 64 + 32],
    rest: [u64; 2],
    reserved: [u64; 8],
}

/// Attaches a loop device that detaches automatically on last close.
fn loop_device(image: &Path) -> io::Result<(File, PathBuf)> {
    /// `LOOP_CTL_GET_FREE`, `LOOP_CONFIGURE`, and the flags `LO_FLAGS_READ_ONLY`, `LO_FLAGS_AUTOCLEAR` and
    /// `LO_FLAGS_DIRECT_IO`. The kernel ignores the last one if the file system does not support it.
    const GET_FREE: u32 = 0x4C82;
    const CONFIGURE: u32 = 0x4C0A;
    const FLAGS: u32 = 1 | 4 | 16;
    let control = OpenOptions::new().read(true).write(true).open("/dev/loop-control")?;
    let file = File::open(image)?;
    for _ in 0..LOOP_ATTEMPTS {
        // SAFETY: the request has no argument.
        let number = Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE as _) })?;
        let path = PathBuf::from(format!("/dev/loop{number}"));
        let device = File::open(&path)?;
        let config = LoopConfig {
            file: file.as_raw_fd() as u32,
            block_size: 0,
            numbers: [0; 5],
            small: [0; 3],
            flags: FLAGS,
            names: [0; 160],
            rest: [0; 2],
            reserved: [0; 8],
        };
        // SAFETY: the kernel reads a structure of this size.
        match Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE as _, &raw const config) }) {
            Ok(_) => return Ok((device, path)),
            Err(Errno::EBUSY) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "other processes took every free loop device"))
}

/// Unmounts a directory. Containers that use the image keep access to it. A directory that is not mounted is not an
/// error.
pub(crate) fn unmount(target: &Path) -> io::Result<()> {
    match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        response => Ok(response?),
    }
}

/// Unmounts everything under a directory, in reverse mount order.
///
/// # Errors
/// Fails if the mount table cannot be read or an unmount fails.
pub(crate) fn unmount_below(directory: &Path) -> io::Result<()> {
    let directory = match directory.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        response => response?,
    };
    let mounts = fs::read("/proc/thread-self/mountinfo")?;
    let mut outcome = Ok(());
    for line in mounts.split(|&byte| byte == b'\n').rev() {
        let Some(path) = line.split(|&byte| byte == b' ').nth(4).map(unescaped) else { continue };
        if path != directory && path.starts_with(&directory) {
            outcome = outcome.and(unmount(&path));
        }
    }
    outcome
}

/// Whether a directory is a mount point. It must have a parent directory.
pub(crate) fn is_mounted(directory: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt as _;
    let above = directory.parent().unwrap_or(directory);
    Ok(fs::symlink_metadata(directory)?.dev() != fs::symlink_metadata(above)?.dev())
}

/// Whether this host can mount EROFS images for containers. Before Linux 5.19, EROFS mounts did not work with user
/// namespaces.
pub(crate) fn is_supported(directory: &Path) -> bool {
    let try_it = || -> io::Result<()> {
        let place = tempfile::TempDir::with_prefix_in("probe-", directory)?;
        let (image, root) = (place.path().join("layer.erofs"), place.path().join("root"));
        fs::create_dir(&root)?;
        super::unpack::probe(File::create_new(&image)?).map_err(io::Error::other)?;
        mount_image(&image, &root, None)?;
        unmount(&root)
    };
    if kernel().is_none_or(|version| version < (5, 19)) {
        return false;
    }
    match try_it() {
        Ok(()) => true,
        Err(error) => {
            tracing::info!(
                error = stack_faults::full_text(&error),
                "storing layers as directories because this host cannot mount EROFS images"
            );
            false
        }
    }
}

fn kernel() -> Option<(u32, u32)> {
    let name = nix::sys::utsname::uname().ok()?;
    let mut numbers = name.release().to_str()?.split(|letter: char| !letter.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Decodes a mountinfo path, in which whitespace and backslashes are escaped as octal.
fn unescaped(text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    let mut left = text;
    while let Some((&first, rest)) = left.split_first() {
        let number = rest.get(..3).and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        if let (b'\\', Some(number)) = (first, number) {
            path.push(number);
            left = &rest[3..];
        } else {
            path.push(first);
            left = rest;
        }
    }
    PathBuf::from(std::ffi::OsString::from_vec(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_can_be_mounted_through_a_loop_device() {
        let place = tempfile::tempdir().unwrap();
        let (image, root) = (place.path().join("image"), place.path().join("root"));
        fs::create_dir(&root).unwrap();
        super::super::unpack::probe(File::create_new(&image).unwrap()).unwrap();
        let (device, path) =
            loop_device(&image).unwrap_or_else(|error| stack_testenv::skip(format_args!("no loop device: {error}")));
        mount_source(&path, &root, None, None).unwrap();
        drop(device);
        let size = fs::metadata(root.join("hole")).map(|found| found.len());
        unmount(&root).unwrap();
        assert_eq!(size.unwrap(), 4096);
        // Unmounting releases the device.
        let backing = Path::new("/sys/block").join(path.file_name().unwrap()).join("loop/backing_file");
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while fs::read_to_string(&backing).is_ok_and(|file| file.trim() == image.to_str().unwrap()) {
            assert!(std::time::Instant::now() < deadline, "{} stays", path.display());
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
    }

    #[test]
    fn mountinfo_paths_are_unescaped() {
        assert_eq!(unescaped(b"/a\\040b\\134c\\"), Path::new("/a b\\c\\"));
    }
}
