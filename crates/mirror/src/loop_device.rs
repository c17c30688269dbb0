//! Loop devices; see loop(4).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

pub(crate) const CONTROL: &str = "/dev/loop-control";
const GET_FREE: libc::Ioctl = 0x4c82;
const CONFIGURE: libc::Ioctl = 0x4c0a;
const AUTOCLEAR: u32 = 4;
/// Before Linux 6.15, the driver otherwise writes one page at a time.
const DIRECT_IO: u32 = 16;
/// Another process may take a free device first.
const MAX_ATTEMPTS: usize = 100;

/// `struct loop_config`.
#[repr(C)]
struct Config {
    descriptor: u32,
    block_size: u32,
    before_flags: [u32; 13],
    flags: u32,
    after_flags: [u64; 30],
}

/// It is released with its last use: this value, or a mount.
pub(crate) struct LoopDevice {
    pub path: PathBuf,
    _file: File,
}

impl LoopDevice {
    pub(crate) fn attach(backing: &File, is_direct: bool) -> io::Result<Self> {
        let (descriptor, flags) =
            (backing.as_raw_fd().cast_unsigned(), AUTOCLEAR | if is_direct { DIRECT_IO } else { 0 });
        let config = Config { descriptor, block_size: 4096, before_flags: [0; 13], flags, after_flags: [0; 30] };
        let control = File::options().read(true).write(true).open(CONTROL)?;
        for _ in 0..MAX_ATTEMPTS {
            // SAFETY: it takes no argument.
            let number = nix::errno::Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE) })?;
            let path = PathBuf::from(format!("/dev/loop{number}"));
            let configured = File::options().read(true).write(true).open(&path).and_then(|file| {
                // SAFETY: `config` has the layout that the kernel reads, and outlives the call.
                nix::errno::Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), CONFIGURE, &raw const config) })?;
                Ok(file)
            });
            match configured {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
                configured => return configured.map(|file| Self { path, _file: file }),
            }
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "no loop device is free"))
    }
}

const _: () = assert!(size_of::<Config>() == 304);
