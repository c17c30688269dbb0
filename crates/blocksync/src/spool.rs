//! Spools the changes of the final pass to local disk, so that paused writers do not have to wait for the network.

use std::fs::File;
use std::io::{BufWriter, Read as _, Seek as _, Write};
use std::path::{Path, PathBuf};

use rustix::fs::ioctl_ficlone;

use crate::SyncError;
use crate::change::{Change, Cloned, Encoder, Sink};
use crate::index::Index;
use crate::scan::Content;

/// Minimum file size for a reflink. Smaller files are as fast to read as to clone.
const MIN_CLONE_BYTES: u64 = 1 << 20;
/// Maximum number of reflinked files. Each one holds a file descriptor open.
const MAX_CLONES: usize = 512;

struct Reflink {
    /// The position in the frame stream at which this file's blocks are inserted.
    position: u64,
    file: File,
    size: u64,
    path: Vec<Vec<u8>>,
}

/// A sink for one pass. It uses unnamed temporary files, so a crash leaves nothing behind.
pub struct Spool {
    directory: PathBuf,
    frames: Encoder<BufWriter<File>>,
    reflinks: Vec<Reflink>,
}

impl Spool {
    /// `directory` should be on the source's file system, so that reflinks work.
    ///
    /// # Errors
    /// Fails if a file cannot be created there.
    pub fn new(directory: &Path) -> Result<Self, SyncError> {
        let file = tempfile::tempfile_in(directory).map_err(|source| SyncError::File {
            action: "write to",
            path: directory.to_owned(),
            source,
        })?;
        Ok(Self { directory: directory.to_owned(), frames: Encoder::new(BufWriter::new(file)), reflinks: Vec::new() })
    }

    /// Sends the spooled pass and completes its index.
    pub fn send<W: Write>(self, index: &mut Index, encoder: &mut Encoder<W>) -> Result<(), SyncError> {
        let mut frames =
            self.frames.into_inner().into_inner().map_err(|error| SyncError::Stream(error.into_error()))?;
        frames.rewind().map_err(SyncError::Stream)?;
        let mut sent = 0;
        for Reflink { position, file, size, path } in self.reflinks {
            encoder.copy(&mut (&frames).take(position - sent))?;
            sent = position;
            let blocks = index.blocks_mut(&path).ok_or(SyncError::Damaged("the index belongs to a different pass"))?;
            *blocks = Content { file: &file, size, path: &path, is_cancelled: &|| false }.compare(blocks, encoder)?;
        }
        encoder.copy(&mut frames)
    }
}

impl Sink for Spool {
    fn put(&mut self, change: Change) -> Result<(), SyncError> {
        self.frames.put(change).map_err(|error| match error {
            SyncError::Stream(source) => SyncError::File { action: "write to", path: self.directory.clone(), source },
            error => error,
        })
    }

    fn clone_file(&mut self, source: &File, size: u64, path: &[Vec<u8>]) -> Result<Cloned, SyncError> {
        if size < MIN_CLONE_BYTES || self.reflinks.len() >= MAX_CLONES {
            return Ok(Cloned::No);
        }
        let clone = tempfile::tempfile_in(&self.directory).ok().filter(|clone| ioctl_ficlone(clone, source).is_ok());
        let Some(file) = clone else { return Ok(Cloned::No) };
        self.reflinks.push(Reflink { position: self.frames.written(), file, size, path: path.to_vec() });
        Ok(Cloned::Deferred)
    }
}
