//! A FUSE file system whose root is one regular file, for a loop device. The formats are those of `linux/fuse.h`, version 7.31.

use std::fs::File;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use stack_shim::mount_calls::{FilesystemContext, c_string};

use crate::{MAX_BYTES, field};

const IN_HEADER_BYTES: usize = 40;
const WRITE_HEADER_BYTES: usize = 40;
const MAX_WRITE_BYTES: usize = 1 << 20;
pub(crate) const BUFFER_BYTES: usize = MAX_WRITE_BYTES + 4096;

/// What the block device asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation<'a> {
    Read { offset: u64, length: usize },
    Write { offset: u64, bytes: &'a [u8] },
    Flush,
}

/// The kernel, or a test in its place.
pub(crate) trait Client: AsFd {
    /// A request with its id. `None` if there is none for the caller. `NotConnected` means that the device is gone.
    fn next<'a>(&mut self, buffer: &'a mut [u8]) -> io::Result<Option<(u64, Operation<'a>)>>;
    /// `bytes` are those of a read.
    fn complete(&mut self, id: u64, bytes: &[u8]) -> io::Result<()>;
    fn complete_write(&mut self, id: u64, length: usize) -> io::Result<()>;
    fn reject(&mut self, id: u64, errno: i32) -> io::Result<()>;
}

/// The server's end of a connection.
pub(crate) struct Fuse(pub File);

/// Returns the server's end, and a mount that is attached nowhere. The connection ends with the last use of that mount.
pub(crate) fn mount() -> io::Result<(File, OwnedFd)> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let (context, descriptor) = (FilesystemContext::open("fuse")?, c_string(device.as_raw_fd().to_string())?);
    for (key, value) in [("fd", &*descriptor), ("rootmode", c"100600"), ("user_id", c"0"), ("group_id", c"0")] {
        context.set(key, value)?;
    }
    // The mode admits only root. Without this, a kernel worker with other credentials would be rejected.
    context.flag("allow_other")?;
    context.flag("default_permissions")?;
    Ok((device, context.mount(0)?))
}

fn words(length: usize, values: &[(usize, u32)]) -> Vec<u8> {
    let mut bytes = vec![0; length];
    values.iter().for_each(|(at, value)| bytes[*at..at + 4].copy_from_slice(&value.to_ne_bytes()));
    bytes
}

/// The file has the maximum size, so that the loop device needs no change when the image grows.
fn attributes() -> Vec<u8> {
    let mut bytes = words(104, &[(76, libc::S_IFREG | 0o600), (80, 1), (96, 4096)]);
    for (at, value) in [(0, u64::from(u32::MAX)), (16, 1), (24, MAX_BYTES)] {
        bytes[at..at + 8].copy_from_slice(&value.to_ne_bytes());
    }
    bytes
}

impl Fuse {
    fn reply(&self, id: u64, errno: i32, bytes: &[u8]) -> io::Result<()> {
        let mut header = [0; 16];
        header[..4].copy_from_slice(&(16 + bytes.len() as u32).to_ne_bytes());
        header[4..8].copy_from_slice(&(-errno).to_ne_bytes());
        header[8..].copy_from_slice(&id.to_ne_bytes());
        match (&self.0).write_vectored(&[IoSlice::new(&header), IoSlice::new(bytes)]) {
            // The request was aborted.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            written => written.map(drop),
        }
    }
}

impl AsFd for Fuse {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Client for Fuse {
    fn next<'a>(&mut self, buffer: &'a mut [u8]) -> io::Result<Option<(u64, Operation<'a>)>> {
        const BIG_WRITES: u32 = 1 << 5;
        const MAX_PAGES: u32 = 1 << 22;
        const DIRECT_IO: u32 = 1;
        let request: &'a [u8] = match self.0.read(buffer) {
            Ok(length) => &buffer[..length],
            Err(error) => {
                return match error.raw_os_error() {
                    Some(libc::EAGAIN | libc::EINTR | libc::ENOENT) => Ok(None),
                    Some(libc::ENODEV) => Err(io::ErrorKind::NotConnected.into()),
                    _ => Err(error),
                };
            }
        };
        let (id, body) = (u64::from_ne_bytes(field(request, 8)), request.get(IN_HEADER_BYTES..).unwrap_or_default());
        let (offset, length) = (u64::from_ne_bytes(field(body, 8)), u32::from_ne_bytes(field(body, 16)) as usize);
        let response = match u32::from_ne_bytes(field(request, 4)) {
            15 => return Ok(Some((id, Operation::Read { offset, length }))),
            16 => {
                let bytes = body.get(WRITE_HEADER_BYTES..).unwrap_or_default();
                return Ok(Some((id, Operation::Write { offset, bytes })));
            }
            // The kernel would take ENOSYS for the success of this and all later ones.
            20 => return Ok(Some((id, Operation::Flush))),
            // INIT
            26 => {
                let mut bytes =
                    words(64, &[(0, 7), (4, 31), (12, BIG_WRITES | MAX_PAGES), (20, MAX_WRITE_BYTES as u32)]);
                bytes[28..30].copy_from_slice(&((MAX_WRITE_BYTES / 4096) as u16).to_ne_bytes());
                bytes
            }
            // GETATTR and SETATTR
            3 | 4 => attributes(),
            // OPEN. The page cache of ext4 is the only one above the image.
            14 => words(16, &[(8, DIRECT_IO)]),
            // STATFS
            17 => words(80, &[(40, 4096), (44, 255), (48, 4096)]),
            // RELEASE, FLUSH (which is a `close`) and DESTROY
            18 | 25 | 38 => Vec::new(),
            // FORGET, INTERRUPT and BATCH_FORGET have no response.
            2 | 36 | 42 => return Ok(None),
            _ => return self.reject(id, libc::ENOSYS).map(|()| None),
        };
        self.reply(id, 0, &response).map(|()| None)
    }

    fn complete(&mut self, id: u64, bytes: &[u8]) -> io::Result<()> {
        self.reply(id, 0, bytes)
    }

    fn complete_write(&mut self, id: u64, length: usize) -> io::Result<()> {
        self.reply(id, 0, &field::<8>(&(length as u32).to_ne_bytes(), 0))
    }

    fn reject(&mut self, id: u64, errno: i32) -> io::Result<()> {
        self.reply(id, errno, &[])
    }
}
