//! An on-disk copy that advances atomically from one complete round to the next, even across a crash.
//!
//! | name | content |
//! |---|---|
//! | `data` | the copy |
//! | `record` | the caller's description of the last round; absent while `data` is incomplete |
//! | `incoming` | the passes of the round being received, as `0`, `1`, …, and its `record` |
//! | `journal` | `incoming` after the rename that commits it. Each pass is removed once it is applied |

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::apply::Applier;
use crate::change::{Change, Encoder, Sink, read_pass};
use crate::index::Index;
use crate::scan::{Scanner, Writers};
use crate::{AttributeFilter, SyncError};
use stack_durable::sync_directory;

const DATA: &str = "data";
const RECORD: &str = "record";
const INCOMING: &str = "incoming";
const JOURNAL: &str = "journal";
const MAX_PASSES: u32 = 16;

/// One copy. The caller must ensure that only one thread modifies it.
#[derive(Debug, Clone)]
pub struct Destination {
    directory: PathBuf,
    attributes: AttributeFilter,
}

/// The free space on the file system of `path`, excluding the space reserved for root.
fn available_bytes(path: &Path) -> io::Result<u64> {
    let found = rustix::fs::statvfs(path)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

struct Discard;

impl Sink for Discard {
    fn put(&mut self, _change: Change) -> Result<(), SyncError> {
        Ok(())
    }
}

impl Destination {
    /// Creates a handle without doing any I/O.
    #[must_use]
    pub fn new(directory: PathBuf, attributes: AttributeFilter) -> Self {
        Self { directory, attributes }
    }

    /// The directory that holds the copy. After [`Destination::recover`], its contents match [`Destination::record`].
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.directory.join(DATA)
    }

    fn disk<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T, SyncError> {
        work().map_err(|source| SyncError::File { action: "write to", path: self.directory.clone(), source })
    }

    /// The description of the last committed round. Safe to call from any thread.
    pub fn record(&self) -> io::Result<Option<Vec<u8>>> {
        match if_present(fs::read(self.directory.join(JOURNAL).join(RECORD)))? {
            None => if_present(fs::read(self.directory.join(RECORD))),
            committed => Ok(committed),
        }
    }

    /// Whether a committed round has not been applied yet.
    #[must_use]
    pub fn has_journal(&self) -> bool {
        self.directory.join(JOURNAL).exists()
    }

    /// Applies a committed round and discards an uncommitted one. Creates an empty copy if there is none.
    ///
    /// # Errors
    /// Fails on an I/O error. It is safe to retry.
    pub fn recover(&self) -> Result<(), SyncError> {
        self.disk(|| {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(self.data())?;
            if_present(fs::remove_dir_all(self.directory.join(INCOMING)))
        })?;
        let journal = self.directory.join(JOURNAL);
        if !self.disk(|| journal.try_exists())? {
            return Ok(());
        }
        // The daemon may have crashed between the rename and its fsync.
        self.disk(|| sync_directory(&self.directory))?;
        for path in (0..MAX_PASSES).map(|number| journal.join(number.to_string())) {
            let Some(pass) = self.disk(|| if_present(File::open(&path)))? else { continue };
            read_pass(&mut BufReader::new(pass), &mut Applier::open(&self.data(), self.attributes)?)?;
            // Sync after each pass, because a pass must not be replayed once a later one has started.
            self.disk(|| {
                self.sync_data()?;
                fs::remove_file(&path)?;
                sync_directory(&journal)
            })?;
        }
        self.disk(|| {
            if_present(fs::rename(journal.join(RECORD), self.directory.join(RECORD)))?;
            sync_directory(&self.directory)?;
            fs::remove_dir_all(&journal)
        })
    }

    /// Discards the record and the journal. The data is kept as the base for a round without a journal.
    pub fn invalidate(&self) -> Result<(), SyncError> {
        let journal = self.directory.join(JOURNAL);
        self.disk(|| {
            // Remove the records first, so that a partially removed journal is never applied.
            for directory in [&self.directory, &journal] {
                if if_present(fs::remove_file(directory.join(RECORD)))?.is_some() {
                    sync_directory(directory)?;
                }
            }
            if_present(fs::remove_dir_all(&journal)).map(drop)
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(File::open(self.data())?)?)
    }

    /// Writes an index of the whole copy, for a sender that does not know what the copy contains. See [`Index::read`].
    ///
    /// # Errors
    /// Fails on an I/O error or on cancellation.
    pub fn write_index(&self, writer: impl Write, is_cancelled: &(dyn Fn() -> bool + Sync)) -> Result<(), SyncError> {
        let (root, mut index) = (self.disk(|| File::open(self.data()))?, Index::default());
        let scanner =
            Scanner { root: root.as_fd(), trusted_depth: 0, includes: &|_| true, attributes: |_| false, is_cancelled };
        scanner.pass(&mut index, Writers::Stopped, true, &mut Discard)?;
        index.write(&mut Encoder::new(writer))
    }

    /// Receives a round. Call [`Destination::recover`] first. The copy is unchanged until the round is complete and
    /// durable.
    pub fn receive(&self, stream: &mut impl Read, record: &[u8]) -> Result<(), SyncError> {
        let committed = self.commit(stream, record);
        let recovered = self.recover();
        committed.and(recovered)
    }

    /// The first half of [`Destination::receive`].
    pub fn commit(&self, stream: &mut impl Read, record: &[u8]) -> Result<(), SyncError> {
        let (incoming, mut bytes) = (self.directory.join(INCOMING), 0);
        self.disk(|| fs::create_dir(&incoming))?;
        for number in 0.. {
            if number == MAX_PASSES {
                return Err(SyncError::Damaged("a sync round has too many passes"));
            }
            let mut pass = Encoder::new(BufWriter::new(self.disk(|| File::create(incoming.join(number.to_string())))?));
            let is_last = read_pass(stream, &mut pass)?;
            bytes += pass.written();
            self.disk(|| pass.into_inner().into_inner()?.sync_all())?;
            if is_last {
                break;
            }
        }
        self.disk(|| {
            // Check for free space before committing, because a committed round that cannot be applied would leave no
            // usable copy.
            if available_bytes(&self.directory)? < bytes {
                return Err(rustix::io::Errno::NOSPC.into());
            }
            self.commit_record(record)
        })
    }

    fn commit_record(&self, record: &[u8]) -> io::Result<()> {
        let incoming = self.directory.join(INCOMING);
        let mut file = File::create(incoming.join(RECORD))?;
        file.write_all(record)?;
        file.sync_all()?;
        sync_directory(&incoming)?;
        fs::rename(incoming, self.directory.join(JOURNAL))?;
        sync_directory(&self.directory)
    }

    /// Receives a round without a journal. Call [`Destination::recover`] first. The copy has no record until the round
    /// is complete.
    pub fn receive_in_place(&self, stream: &mut impl Read, record: &[u8]) -> Result<(), SyncError> {
        self.invalidate()?;
        let mut applier = Applier::open(&self.data(), self.attributes)?;
        while !read_pass(stream, &mut applier)? {}
        self.disk(|| {
            self.sync_data()?;
            fs::create_dir(self.directory.join(INCOMING))?;
            self.commit_record(record)
        })?;
        self.recover()
    }
}
