//! Reads container logs: from the start or the tail, within a time range, or following.

pub(crate) mod delivery;
mod endpoint;
pub(crate) mod message;
pub(crate) mod options;
mod reader;
mod stream;
pub(crate) mod subject;
mod values;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use stack_shim::log_record::{MAX_OUTPUT, Stream as Source};
use tokio::sync::{mpsc, watch};

pub use self::options::DRIVERS;
use self::reader::{Reader, numbers, tail};
pub use self::stream::{Batch, LogStream};

/// The poll interval for a followed log. The shim appends lines without notifying readers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Selects part of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// Keep reading until the container exits.
    pub follow: bool,
    /// With `follow`: continue across restarts until the container is removed.
    pub restarts: bool,
    /// The earliest time, in nanoseconds since the Unix epoch.
    pub since: Option<u64>,
    /// The latest time, in nanoseconds since the Unix epoch.
    pub until: Option<u64>,
    /// The number of records from the end. `None`: all.
    pub tail: Option<usize>,
}

impl LogQuery {
    /// Filters ordered records by the query. Also returns whether all later records are past `until`.
    fn choose(&self, mut records: Vec<LogRecord>) -> (Vec<LogRecord>, bool) {
        let end = self.until.and_then(|until| records.iter().position(|record| record.time > until));
        if let Some(end) = end {
            records.truncate(end);
        }
        if let Some(since) = self.since {
            records.retain(|record| record.time >= since);
        }
        (records, end.is_some())
    }
}

/// One record: a line, or a part of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// Nanoseconds since the Unix epoch.
    pub time: u64,
    pub source: Source,
    /// The raw bytes, including the newline.
    pub output: Bytes,
    /// The line continues in the next record from the same source.
    pub partial: bool,
}

/// An error reading a log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("container {id} does not exist")]
    Missing { id: String },
    /// The local files are reserved for the remote driver.
    #[error("the log of container {id} cannot be read: its logging option `cache-disabled` is set")]
    NotReadable { id: String },
    #[error("could not read the log {path}")]
    Disk { path: PathBuf, source: io::Error },
    /// A file is corrupt. Later files are still read.
    #[error("the log {path} is corrupt from byte {offset}")]
    Damaged {
        path: PathBuf,
        /// Position in bytes.
        offset: u64,
    },
}

/// A log's current file, which may not exist yet.
pub(crate) fn newest_file(directory: &Path) -> Option<PathBuf> {
    let Some(number) = numbers(directory).ok()?.pop() else {
        return Some(directory.join(stack_shim::log_record::file_name(1)));
    };
    let names = [stack_shim::log_record::file_name(number), stack_shim::log_record::compressed_name(number)];
    names.into_iter().map(|name| directory.join(name)).find(|path| path.exists())
}

/// Held while a reader needs to open a log's files by name.
pub(crate) type NamesGuard = tokio::sync::OwnedRwLockReadGuard<()>;

/// Reads the log in `directory`. A followed log ends when `running` becomes false. `names` is released once all
/// remaining files are open, soon after the container exits.
pub(crate) fn read(
    directory: PathBuf,
    query: LogQuery,
    mut running: watch::Receiver<bool>,
    mut names: Option<NamesGuard>,
) -> LogStream {
    let (sender, receiver) = mpsc::channel(1);
    let lock = names.as_ref().map(|names| Arc::clone(NamesGuard::rwlock(names)));
    stack_spawn::spawn(async move {
        let start = match query.tail {
            Some(count) => tail(&directory, count),
            None => numbers(&directory)
                .map(|all| (VecDeque::new(), Reader::at(&directory, all.first().copied().unwrap_or(1), 0))),
        };
        let (mut batch, mut reader) = match start {
            Ok(start) => start,
            Err(error) => {
                // The receiver may be gone.
                let _ = sender.send(Err(error)).await;
                return;
            }
        };
        loop {
            let (records, is_last) = query.choose(Vec::from(std::mem::take(&mut batch)));
            if !records.is_empty() {
                let permit = loop {
                    tokio::select! {
                        permit = sender.reserve() => break permit,
                        // The receiver may stall, so open the files when the container exits. They stay readable while
                        // open.
                        changed = running.changed(), if names.is_some() => {
                            if changed.is_err() || !*running.borrow() {
                                // Any error is reported after these records.
                                let _ = reader.hold();
                                names = None;
                            }
                        }
                    }
                };
                let Ok(permit) = permit else { return };
                permit.send(Ok(records));
            }
            if is_last {
                return;
            }
            // Check before reading, so that output written before the exit is not missed.
            let goes_on = *running.borrow_and_update();
            if goes_on && reader.holds() {
                // The container restarted, so more files may appear.
                names = lock.as_ref().and_then(|lock| Arc::clone(lock).try_read_owned().ok());
                reader.release();
            }
            if !goes_on && !reader.holds() {
                if let Err(error) = reader.hold() {
                    let _ = sender.send(Err(error)).await;
                    return;
                }
                names = None;
            }
            match reader.read(&mut batch) {
                Ok(true) => continue,
                Ok(false) if query.follow && query.restarts && !goes_on => {
                    tokio::select! {
                        changed = running.changed() => if changed.is_err() { return },
                        () = sender.closed() => return,
                    }
                    continue;
                }
                Ok(false) if !query.follow || !goes_on => return,
                Ok(false) => {}
                Err(error) => {
                    let goes_on = matches!(error, LogError::Damaged { .. });
                    if sender.send(Err(error)).await.is_err() || !goes_on {
                        return;
                    }
                    continue;
                }
            }
            let until = query.until.map(|until| {
                let now = jiff::Timestamp::now().as_nanosecond();
                u64::try_from(i128::from(until) - now).unwrap_or(0)
            });
            if until == Some(0) {
                return;
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                changed = running.changed() => if changed.is_err() { return },
                () = sender.closed() => return,
            }
        }
    });
    LogStream::new(receiver)
}

#[cfg(test)]
#[path = "reading_tests.rs"]
mod tests;
