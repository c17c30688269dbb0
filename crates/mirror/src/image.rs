//! The directory of a volume whose data is in an image.
//!
//! | entry | content |
//! |---|---|
//! | `image` | the ext4 file system, with the files in its directory `data` |
//! | `bitmap` | the regions that the replica may lack |
//! | `mnt` | the mount point |
//! | `_data` | a symlink to `mnt/data`. It dangles while the image is not mounted, so that the volume never looks empty |

use std::fs::{self, File};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use stack_shim::mount_calls::{FilesystemContext, c_string};

use crate::bitmap::Bitmap;
use crate::control::{self, Mode, Request, Status};
use crate::disk::{self, Disk};
use crate::ext4::{self, SIZE_STEP, SUPERBLOCK_OFFSET, Superblock};
use crate::loop_device::{self, LoopDevice};
use crate::process::{self, Role};
use crate::{Keys, fuse, invalid, random};

const MOUNT_POINT: &str = "mnt";
const FILES: &str = "data";
/// A mirror exits by itself when its device is released. Another mount namespace may delay that for ever.
const EXIT_GRACE: Duration = Duration::from_secs(2);

/// All methods block.
#[derive(Debug, Clone)]
pub struct Image {
    directory: PathBuf,
}

/// The block device of a running mirror. Dropping it before the mount ends the mirror.
pub struct Device(LoopDevice);

/// An image that is mounted without a mirror, and only for this process. It is unmounted on drop, or with the process.
pub struct PrivateMount(OwnedFd);

/// Whether this host can mount images.
///
/// # Errors
/// Says what is missing.
pub fn check_support() -> Result<(), String> {
    if stack_shim::user_namespace::in_user_namespace() {
        return Err("it runs in a user namespace, which cannot mount ext4".to_owned());
    }
    // The nodes exist while the modules are only available. Opening them would load those on every host.
    let missing =
        [("/dev/fuse", "fuse"), (loop_device::CONTROL, "loop")].into_iter().find(|(node, _)| !Path::new(node).exists());
    missing
        .map_or(Ok(()), |(node, module)| Err(format!("it has no {node}: run `modprobe {module}`, and restart stackd")))
}

fn apply(disk: &Disk, writes: &[ext4::Write]) -> io::Result<()> {
    writes.iter().try_for_each(|(offset, bytes)| disk.write(*offset, bytes))?;
    disk.file.sync_data()
}

impl Image {
    #[must_use]
    pub fn find(directory: &Path) -> Option<Self> {
        directory.join(disk::FILE).exists().then(|| Self { directory: directory.to_owned() })
    }

    /// Makes an empty file system in an empty directory. The size is rounded up to a multiple of [`SIZE_STEP`].
    pub fn create(directory: &Path, size: u64) -> io::Result<Self> {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as u32;
        let (writes, mut disk) = (ext4::format(size, random()?, random()?, time)?, Disk::lock(directory, true)?);
        disk.allocate(size.next_multiple_of(SIZE_STEP))?;
        apply(&disk, &writes)?;
        Self::complete(directory.to_owned())
    }

    /// Adds the other entries to a directory with an image file.
    pub(crate) fn complete(directory: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(directory.join(MOUNT_POINT))?;
        match std::os::unix::fs::symlink(Path::new(MOUNT_POINT).join(FILES), directory.join("_data")) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => Bitmap::create(&directory)?,
        }
        Ok(Self { directory })
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn superblock(&self) -> io::Result<Superblock> {
        let mut superblock = Superblock([0; 1024]);
        File::open(self.directory.join(disk::FILE))?.read_exact_at(&mut superblock.0, SUPERBLOCK_OFFSET)?;
        Ok(superblock)
    }

    /// The size of its file system.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.superblock()?.size())
    }

    /// Takes the disk space for a later [`Self::grow`], also while it is mounted.
    pub fn reserve(&self, size: u64) -> io::Result<()> {
        let file = File::options().write(true).open(self.directory.join(disk::FILE))?;
        Disk { size: file.metadata()?.len(), file }.allocate(size.next_multiple_of(SIZE_STEP))
    }

    /// Enlarges a file system that was unmounted cleanly. After a crash it has the old size or the new one.
    pub fn grow(&self, size: u64) -> io::Result<()> {
        let (mut disk, superblock) = (Disk::lock(&self.directory, false)?, self.superblock()?);
        if superblock.needs_recovery() {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "another process kept it mounted"));
        }
        let (groups, last) = ext4::grow(&superblock, size)?;
        disk.allocate(size.next_multiple_of(SIZE_STEP))?;
        let mut bitmap = Bitmap::open(&self.directory, disk.size)?;
        // The replica gets these writes in another order.
        bitmap.diverge()?;
        groups.iter().chain([&last]).try_for_each(|(offset, bytes)| bitmap.mark(*offset, bytes.len()))?;
        apply(&disk, &groups).and_then(|()| apply(&disk, &[last]))
    }

    /// For the first content, before any replica exists.
    pub fn mount_privately(&self) -> io::Result<PrivateMount> {
        let device = LoopDevice::attach(&Disk::lock(&self.directory, false)?.file, false)?;
        let context = FilesystemContext::open("ext4")?;
        context.set("source", &c_string(device.path.as_os_str().as_bytes())?)?;
        let mount = PrivateMount(context.mount(0)?);
        fs::create_dir_all(mount.root().join("lost+found"))?;
        Ok(mount)
    }

    /// Starts its mirror. Flushes wait until [`Self::set_epoch`].
    pub fn serve(&self, program: &Path) -> io::Result<Device> {
        let ((connection, root), socket) = (fuse::mount()?, control::listen(&self.directory)?);
        process::spawn(program, Role::Primary, &self.directory, socket.into(), connection.into())?;
        let file = File::options().read(true).write(true).open(format!("/proc/self/fd/{}", root.as_raw_fd()))?;
        LoopDevice::attach(&file, true).map(Device)
    }

    /// A mount flushes, so it would hang while the mirror is in [`Mode::Waiting`].
    pub fn mount(&self, Device(device): Device) -> io::Result<()> {
        let point = self.mount_point();
        // SQLite commits by deleting its journal, and by default does not sync that. Many programs sync no upload: without delayed
        // allocation, new data is a part of each commit of the journal, instead of waiting 30 s for the writeback.
        mount(Some(&device.path), &point, Some("ext4"), MsFlags::MS_DIRSYNC, Some("nodelalloc,commit=1"))?;
        // The image may come from another host, and a symlink would let a container escape the volume.
        if !point.join(FILES).symlink_metadata().is_ok_and(|found| found.is_dir()) {
            umount2(&point, MntFlags::MNT_DETACH)?;
            return Err(invalid("its image has no directory `data`"));
        }
        Ok(())
    }

    #[must_use]
    pub fn mount_point(&self) -> PathBuf {
        self.directory.join(MOUNT_POINT)
    }

    #[must_use]
    pub fn is_mounted(&self) -> bool {
        let device = |path: &Path| path.metadata().map(|found| found.dev());
        match (device(&self.mount_point()), device(&self.directory)) {
            (Ok(inner), Ok(outer)) => inner != outer,
            // A file system that has shut down after an error.
            (Err(error), _) => error.raw_os_error() == Some(libc::EIO),
            (Ok(_), Err(_)) => false,
        }
    }

    #[must_use]
    pub fn is_mount_point(path: &Path) -> bool {
        path.ends_with(MOUNT_POINT) && path.with_file_name(disk::FILE).exists()
    }

    pub fn has_mirror(&self) -> io::Result<bool> {
        Ok(disk::server(&self.directory)?.is_some())
    }

    /// Why its last mirror has ended.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        process::last_error(&self.directory)
    }

    pub fn status(&self) -> io::Result<Status> {
        control::call(&self.directory, &Request::Status, None)
    }

    /// Another epoch than before, or none, completes the flushes that wait for the replica.
    pub fn set_epoch(&self, epoch: Option<u64>) -> io::Result<Status> {
        control::call(&self.directory, &Request::SetEpoch(epoch), None)
    }

    /// Gives the mirror a connection to the replica of its epoch.
    pub fn connect(&self, epoch: u64, stream: &TcpStream, keys: Keys) -> io::Result<Status> {
        control::call(&self.directory, &Request::Connect { epoch, keys }, Some(stream))
    }

    /// Flushes all files.
    pub fn sync(&self) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(self.mount_point().join(FILES))?)?)
    }

    /// Unmounts it and ends its mirror. If flushes are waiting for the replica, the effect is that of a power cut.
    pub fn detach(&self) -> io::Result<()> {
        let is_waiting = !self.has_mirror()? || self.status().is_ok_and(|status| status.mode == Mode::Waiting);
        let is_synced = self.is_mounted() && !is_waiting && self.sync().is_ok();
        if !is_synced {
            disk::stop_server(&self.directory, Duration::ZERO)?;
        }
        while self.is_mounted() {
            umount2(&self.mount_point(), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
        }
        disk::stop_server(&self.directory, EXIT_GRACE)
    }
}

impl PrivateMount {
    #[must_use]
    pub fn root(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Makes a directory on this mount the files of the volume, and unmounts it.
    pub fn finish(self, files: &Path) -> io::Result<()> {
        fs::rename(files, self.root().join(FILES))?;
        Ok(nix::unistd::syncfs(File::open(self.root().join(FILES))?)?)
    }
}
