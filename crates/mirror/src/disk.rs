//! The file of an image, on either host. Its lock admits one writer.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, fallocate, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Whence, lseek};

use crate::invalid;

pub(crate) const FILE: &str = "image";
/// The unit that a resynchronisation sends.
pub(crate) const CHUNK: u64 = 64 << 10;
/// The unit whose hashes it asks for.
pub(crate) const STRIDE: u64 = 1 << 20;
pub(crate) const HASH_BYTES: usize = 32;
/// An image leaves a tenth of the disk free, capped at this size.
const MAX_RESERVE_BYTES: u64 = 5 << 30;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A killed process first finishes its `fdatasync`.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Disk {
    pub file: File,
    pub size: u64,
}

fn whole_file() -> libc::flock {
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 }
}

fn in_use(error: Errno) -> io::Error {
    match error {
        Errno::EAGAIN | Errno::EACCES => io::Error::new(io::ErrorKind::ResourceBusy, "its image is still in use"),
        error => error.into(),
    }
}

impl Disk {
    fn open(directory: &Path, create: bool) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(create).mode(0o600).open(directory.join(FILE))?;
        Ok(Self { size: file.metadata()?.len(), file })
    }

    /// For a mirror process. The lock tells others its pid.
    pub(crate) fn serve(directory: &Path) -> io::Result<Self> {
        let disk = Self::open(directory, false)?;
        fcntl(&disk.file, FcntlArg::F_SETLK(&whole_file())).map_err(in_use)?;
        Ok(disk)
    }

    /// For the daemon. The lock lasts while the file is open, also in a loop device.
    pub(crate) fn lock(directory: &Path, create: bool) -> io::Result<Self> {
        let disk = Self::open(directory, create)?;
        fcntl(&disk.file, FcntlArg::F_OFD_SETLK(&whole_file())).map_err(in_use)?;
        Ok(disk)
    }

    /// Reserves all blocks, because a write that fails later would damage the file system. It never shrinks.
    pub(crate) fn allocate(&mut self, size: u64) -> io::Result<()> {
        let missing = size.saturating_sub(self.file.metadata()?.blocks() * 512);
        if size <= self.size && missing == 0 {
            return Ok(());
        }
        let disk = nix::sys::statvfs::fstatvfs(&self.file)?;
        let (free, total) = (disk.blocks_available() * disk.fragment_size(), disk.blocks() * disk.fragment_size());
        let reserve = (total / 10).min(MAX_RESERVE_BYTES);
        if size > self.size && free < missing + reserve {
            let [missing, free, reserve] = [missing, free, reserve].map(|bytes| bytes >> 20);
            let message = format!(
                "the disk is too full: {missing} MiB are needed, {free} are free, and {reserve} must stay free"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        match fallocate(&self.file, FallocateFlags::empty(), 0, size.try_into().map_err(io::Error::other)?) {
            // ZFS and some network file systems cannot reserve.
            Err(Errno::EOPNOTSUPP) => self.file.set_len(size.max(self.size))?,
            allocated => allocated?,
        }
        self.size = size.max(self.size);
        self.file.sync_all()
    }

    pub(crate) fn check_range(&self, offset: u64, length: usize) -> io::Result<()> {
        match offset.checked_add(length as u64) {
            Some(end) if end <= self.size => Ok(()),
            _ => Err(invalid(format!("offset {offset} is beyond the image"))),
        }
    }

    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check_range(offset, bytes.len()).and_then(|()| self.file.write_all_at(bytes, offset))
    }

    /// Reads a stride into `buffer`, and returns the hashes of its chunks. That of zeros is zeros.
    pub(crate) fn hashes(&self, offset: u64, buffer: &mut Vec<u8>) -> io::Result<Vec<u8>> {
        static ZEROS: [u8; CHUNK as usize] = [0; CHUNK as usize];
        self.check_range(offset, STRIDE as usize)?;
        buffer.resize(STRIDE as usize, 0);
        let is_hole = match lseek(&self.file, offset.cast_signed(), Whence::SeekData) {
            Ok(data) => data.cast_unsigned() >= offset + STRIDE,
            Err(error) => error == Errno::ENXIO,
        };
        let mut hashes = vec![0; (STRIDE / CHUNK) as usize * HASH_BYTES];
        if is_hole {
            buffer.fill(0);
        } else {
            self.file.read_exact_at(buffer, offset)?;
            let chunks = buffer.chunks(CHUNK as usize).zip(hashes.chunks_mut(HASH_BYTES));
            for (chunk, hash) in chunks.filter(|(chunk, _)| *chunk != ZEROS) {
                hash.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, chunk).as_ref());
            }
        }
        Ok(hashes)
    }
}

/// The mirror process that has the image in a directory.
pub(crate) fn server(directory: &Path) -> io::Result<Option<Pid>> {
    let file = match File::open(directory.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut lock = whole_file();
    fcntl(&file, FcntlArg::F_GETLK(&mut lock))?;
    Ok((i32::from(lock.l_type) != libc::F_UNLCK && lock.l_pid > 0).then(|| Pid::from_raw(lock.l_pid)))
}

/// Returns when no mirror process has the image. One that remains after `grace` is killed.
pub(crate) fn stop_server(directory: &Path, grace: Duration) -> io::Result<()> {
    let started = Instant::now();
    while let Some(pid) = server(directory)? {
        if started.elapsed() > grace + KILL_TIMEOUT {
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("its mirror (process {pid}) does not exit")));
        }
        if started.elapsed() >= grace {
            // It may have exited by itself.
            let _ = kill(pid, Signal::SIGKILL);
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    Ok(())
}
