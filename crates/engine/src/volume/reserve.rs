//! Disk space for the records of volumes. A task starts only after its volume's record is replaced, and a running task may be
//! the only way to delete the files that have filled the disk.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use rand::TryRng as _;
use rand::rngs::SysRng;

/// No volume name can start with a dot.
const FILE: &str = ".reserve";
const BLOCK_BYTES: usize = 4096;
const BLOCKS: u64 = 64;

/// Runs `write`. If the disk of `root` is full, releases the reserve and runs it again. For one writer at a time.
pub(super) fn with_reserve(root: &Path, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let path = root.join(FILE);
    let result = match write() {
        Err(error) if error.kind() == io::ErrorKind::StorageFull && fs::remove_file(&path).is_ok() => write(),
        result => result,
    };
    if let Err(error) = refill(&path) {
        tracing::debug!(%error, "could not refill the disk reserve for volumes");
    }
    result
}

/// On a full disk, a part of the reserve remains.
fn refill(path: &Path) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).open(path)?;
    let present = file.metadata()?.len() / BLOCK_BYTES as u64;
    // A compressing file system would allocate nothing for zeros.
    let mut block = [0; BLOCK_BYTES];
    (present..BLOCKS).try_for_each(|_| {
        SysRng.try_fill_bytes(&mut block).map_err(io::Error::other)?;
        file.write_all(&block)
    })
}
