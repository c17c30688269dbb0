//! The disk operations of the log, and their implementation.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// Numbered files in one directory. File content is durable only after `sync` returns, and creation or removal only
/// after `sync_directory`.
pub trait Disk: Send + Sync + 'static {
    /// The numbers of the existing files, in ascending order.
    fn list(&self) -> io::Result<Vec<u64>>;
    /// Creates an empty file. Fails if it already exists.
    fn create(&self, number: u64) -> io::Result<()>;
    /// Reads a whole file.
    fn read(&self, number: u64) -> io::Result<Vec<u8>>;
    /// Reads exactly `buffer.len()` bytes at `offset`.
    fn read_at(&self, number: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Writes at `offset`, growing the file if needed.
    fn write_at(&self, number: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the file's content durable.
    ///
    /// # Errors
    /// After a failure the on-disk state is unknown, so the caller must stop.
    fn sync(&self, number: u64) -> io::Result<()>;
    /// Makes creations and removals durable.
    ///
    /// # Errors
    /// After a failure the on-disk state is unknown, so the caller must stop.
    fn sync_directory(&self) -> io::Result<()>;
    fn remove(&self, number: u64) -> io::Result<()>;
}

/// Files named like `00000000000000000001.log` in a host directory, readable only by root.
#[derive(Debug)]
pub struct HostDisk {
    directory: PathBuf,
    open: Mutex<HashMap<u64, Arc<File>>>,
}

impl HostDisk {
    /// The directory must exist.
    #[must_use]
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), open: Mutex::new(HashMap::new()) }
    }

    pub(in crate::raft) fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:020}.log"))
    }

    fn file(&self, number: u64) -> io::Result<Arc<File>> {
        let mut open = self.open.lock();
        if let Some(file) = open.get(&number) {
            return Ok(Arc::clone(file));
        }
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(self.path(number))?);
        open.insert(number, Arc::clone(&file));
        Ok(file)
    }
}

impl Disk for HostDisk {
    fn list(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            let number: Option<u64> =
                name.to_str().and_then(|name| name.strip_suffix(".log")).and_then(|stem| stem.parse().ok());
            numbers.extend(number);
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn create(&self, number: u64) -> io::Result<()> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.path(number))?;
        self.open.lock().insert(number, Arc::new(file));
        Ok(())
    }

    fn read(&self, number: u64) -> io::Result<Vec<u8>> {
        std::fs::read(self.path(number))
    }

    fn read_at(&self, number: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file(number)?.read_exact_at(buffer, offset)
    }

    fn write_at(&self, number: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file(number)?.write_all_at(bytes, offset)
    }

    fn sync(&self, number: u64) -> io::Result<()> {
        self.file(number)?.sync_data()
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        self.open.lock().remove(&number);
        std::fs::remove_file(self.path(number))
    }
}
