//! Forwards logs to remote drivers by reading the shim's files and persisting its position. Nothing is lost while this
//! process or the server is down, until files are rotated out. Lines from just before a crash may be sent twice.

mod connection;
mod cursor;
mod tls;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use stack_shim::log_record::{HEAD, TAIL};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use self::connection::Connection;
pub use self::connection::SendError;
pub use self::cursor::Lost;
use self::cursor::{Cursor, CursorFile};
use super::endpoint::Endpoint;
use super::message::{Batch, Encoder, Line, text};
use super::options::Remote;
use super::reader::{Reader, numbers};
use super::{LogRecord, NamesGuard};

/// How often to poll for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The poll interval when the log is quiet.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum retry backoff.
const PAUSE: Duration = Duration::from_secs(30);
/// How often the cursor is saved under load.
const SAVE: Duration = Duration::from_secs(1);
/// How long to keep trying to send a removed container's remaining log.
const AFTER_REMOVAL: Duration = Duration::from_secs(60);

/// The status of a container's log forwarding.
#[derive(Debug, Clone, Default)]
pub struct Status(Arc<Mutex<StatusData>>);

#[derive(Debug, Default)]
struct StatusData {
    problem: Option<String>,
    lost: Lost,
}

impl Status {
    fn change(&self, change: impl FnOnce(&mut StatusData)) {
        change(&mut self.0.lock());
    }

    /// Human-readable problems. Empty if all is well.
    pub fn problems(&self) -> Vec<String> {
        let reported = self.0.lock();
        let mut all: Vec<String> = reported.problem.iter().cloned().collect();
        if reported.lost.files > 0 {
            all.push(format!(
                "{} log files were rotated out before they were sent: raise cache-max-size or cache-max-file",
                reported.lost.files
            ));
        }
        if reported.lost.lines > 0 {
            all.push(format!("{} log lines could not be sent and were dropped", reported.lost.lines));
        }
        all
    }
}

/// Log forwarding metrics of all containers.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// Records sent.
    pub sent: Counter,
    /// Failed attempts.
    pub failures: Counter,
    /// Lines dropped.
    pub lost_lines: Counter,
    /// Files rotated out before they were sent.
    pub lost_files: Counter,
}

/// The log forwarding job of one container.
pub struct Delivery {
    /// The container id, for messages.
    pub id: String,
    /// The container's directory, which holds the cursor.
    pub directory: PathBuf,
    /// The log directory.
    pub logs: PathBuf,
    pub remote: Remote,
    pub encoder: Encoder,
    /// Whether the log may still grow. Closed when the container is removed.
    pub writing: watch::Receiver<bool>,
    /// A read lock keeps the log files from being deleted.
    pub names: Arc<tokio::sync::RwLock<()>>,
    pub status: Status,
    pub counters: Counters,
}

/// Checks that the log server is reachable.
pub async fn reach(remote: &Remote) -> Result<(), SendError> {
    Connection::open(&remote.endpoint, remote.timeout).await.map(drop)
}

/// Why forwarding ended.
enum Finished {
    /// The container was removed, and its remaining log was sent or dropped.
    Removed,
}

struct Open {
    connection: Connection,
    since: Instant,
}

struct Sender {
    delivery: Delivery,
    file: CursorFile,
    cursor: Cursor,
    saved: Cursor,
    saved_at: Instant,
    reader: Reader,
    names: Option<NamesGuard>,
    open: Option<Open>,
    /// Set once the container is removed: the deadline for sending the rest.
    deadline: Option<Instant>,
}

impl Delivery {
    /// Forwards the log until the container is removed.
    pub async fn run(self) {
        let file = CursorFile::new(&self.directory);
        let loaded = match file.load() {
            Ok(loaded) => loaded,
            Err(error) => {
                tracing::warn!(container = %self.id, error = stack_faults::full_text(&error), "could not read its log cursor; resending the whole log");
                None
            }
        };
        let first = numbers(&self.logs).ok().and_then(|all| all.first().copied()).unwrap_or(1);
        let cursor = loaded.unwrap_or_else(|| Cursor { file: first, ..Cursor::default() });
        let mut reader = Reader::at(&self.logs, cursor.file, cursor.offset);
        reader.chunk = self.remote.chunk;
        self.status.change(|reported| reported.lost = cursor.lost);
        let mut sender = Sender {
            file,
            saved: cursor.clone(),
            saved_at: Instant::now(),
            cursor,
            reader,
            names: None,
            open: None,
            deadline: None,
            delivery: self,
        };
        let Finished::Removed = sender.run().await;
    }
}

impl Sender {
    async fn run(&mut self) -> Finished {
        let mut look = POLL_INTERVAL;
        loop {
            // Check before reading, so that output written before the exit is not missed.
            let writing = *self.delivery.writing.borrow_and_update();
            self.take_names(writing);
            let mut records = VecDeque::new();
            let found = match self.reader.read(&mut records) {
                Ok(found) => found,
                Err(error) => {
                    // The next read skips corrupt data, or retries after an I/O error.
                    tracing::warn!(
                        container = %self.delivery.id,
                        error = stack_faults::full_text(&error),
                        "could not read its log for forwarding"
                    );
                    sleep(IDLE_POLL_INTERVAL).await;
                    if self.delivery.writing.has_changed().is_err() {
                        return Finished::Removed;
                    }
                    true
                }
            };
            self.count_missed();
            if !records.is_empty() {
                look = POLL_INTERVAL;
                if let Err(over) = self.send(records.make_contiguous()).await {
                    return over;
                }
                self.save(SAVE);
                continue;
            }
            if found {
                continue;
            }
            self.save(Duration::ZERO);
            if self.deadline.is_some() {
                return Finished::Removed;
            }
            if !writing {
                // There is no more output until the container restarts.
                self.open = None;
                match self.delivery.writing.changed().await {
                    Ok(()) => {}
                    Err(_removed) => return Finished::Removed,
                }
                continue;
            }
            let next = look;
            look = (look * 2).min(IDLE_POLL_INTERVAL);
            tokio::select! {
                () = sleep(next) => {}
                changed = self.delivery.writing.changed() => self.note_removal(changed.is_err()),
            }
        }
    }

    /// Protects the log files from deletion: holds the `names` lock while the log grows, and opens the files once it
    /// stops growing.
    fn take_names(&mut self, writing: bool) {
        if writing && self.deadline.is_none() {
            if self.names.is_none() {
                self.names = Arc::clone(&self.delivery.names).try_read_owned().ok();
                self.reader.release();
            }
            return;
        }
        if !self.reader.holds()
            && let Err(error) = self.reader.hold()
        {
            tracing::warn!(
                container = %self.delivery.id,
                error = stack_faults::full_text(&error),
                "could not open its log for forwarding"
            );
        }
        self.names = None;
    }

    fn note_removal(&mut self, removed: bool) {
        if removed && self.deadline.is_none() {
            self.deadline = Some(Instant::now() + AFTER_REMOVAL);
        }
    }

    fn count_missed(&mut self) {
        let missed = std::mem::take(&mut self.reader.missed);
        if missed == 0 {
            return;
        }
        self.cursor.lost.files = self.cursor.lost.files.saturating_add(missed);
        self.delivery.counters.lost_files.inc_by(missed);
        let lost = self.cursor.lost;
        self.delivery.status.change(|reported| reported.lost = lost);
        tracing::warn!(
            container = %self.delivery.id,
            files = missed,
            endpoint = %self.delivery.remote.endpoint,
            "its log was rotated out before it was sent"
        );
    }

    fn count_lost(&mut self, lines: u64) {
        if lines == 0 {
            return;
        }
        self.cursor.lost.lines = self.cursor.lost.lines.saturating_add(lines);
        self.delivery.counters.lost_lines.inc_by(lines);
        let lost = self.cursor.lost;
        self.delivery.status.change(|reported| reported.lost = lost);
        tracing::warn!(
            container = %self.delivery.id,
            lines,
            endpoint = %self.delivery.remote.endpoint,
            "dropped log lines that could not be sent"
        );
    }

    /// Sends records, retrying indefinitely or up to the configured limit.
    async fn send(&mut self, records: &[LogRecord]) -> Result<(), Finished> {
        let mut under_way = self.cursor.under_way.clone();
        let id = &self.delivery.id;
        // The records are from one file and end at the reader's position.
        let (file, end) = self.reader.position();
        let mut place = end.saturating_sub(records.iter().map(size_on_disk).sum());
        let lines: Vec<Line<'_>> = records
            .iter()
            .map(|record| {
                // The id is unique, and stable across resends.
                let part = under_way.part(record, || line_id(id, file, place));
                place += size_on_disk(record);
                Line { time: record.time, source: record.source, text: text(record), part }
            })
            .collect();
        let batch = self.delivery.encoder.encode(&lines, rand::random);
        let count = u64::try_from(lines.len()).unwrap_or(u64::MAX);
        drop(lines);
        match self.deliver(&batch).await? {
            Some(unfit) => {
                self.delivery.counters.sent.inc_by(count.saturating_sub(unfit));
                self.count_lost(unfit.saturating_add(batch.unfit));
            }
            None => self.count_lost(count),
        }
        (self.cursor.file, self.cursor.offset) = self.reader.position();
        self.cursor.under_way = under_way;
        Ok(())
    }

    /// Returns the number of oversized messages, or `None` if the batch was dropped.
    async fn deliver(&mut self, batch: &Batch) -> Result<Option<u64>, Finished> {
        let mut pause = self.delivery.remote.retry_wait;
        let mut attempts = 0u32;
        loop {
            match self.attempt(batch).await {
                Ok(unfit) => {
                    self.mark_healthy();
                    return Ok(Some(unfit));
                }
                Err(error) => {
                    self.open = None;
                    self.delivery.counters.failures.inc();
                    self.mark_failing(&error);
                }
            }
            if self.delivery.remote.max_retries.is_some_and(|max| attempts >= max) {
                return Ok(None);
            }
            attempts = attempts.saturating_add(1);
            self.wait(pause).await?;
            pause = (pause * 2).clamp(Duration::from_millis(10), PAUSE);
        }
    }

    async fn attempt(&mut self, batch: &Batch) -> Result<u64, SendError> {
        let remote = &self.delivery.remote;
        let is_old = |open: &Open| remote.reconnect_after.is_some_and(|max| open.since.elapsed() >= max);
        let mut open = match self.open.take().filter(|open| !is_old(open)) {
            Some(open) => open,
            None => {
                Open { connection: Connection::open(&remote.endpoint, remote.timeout).await?, since: Instant::now() }
            }
        };
        let sent = open.connection.send(batch).await?;
        self.open = Some(open);
        Ok(sent)
    }

    /// Waits before the next attempt. If the container exits meanwhile, opens its files.
    async fn wait(&mut self, pause: Duration) -> Result<(), Finished> {
        self.save(SAVE);
        let until = Instant::now() + pause;
        loop {
            let writing = *self.delivery.writing.borrow_and_update();
            if !writing {
                self.take_names(false);
            }
            let end = self.deadline.map_or(until, |deadline| deadline.min(until));
            tokio::select! {
                () = sleep_until(end) => {
                    if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                        tracing::warn!(
                            container = %self.delivery.id,
                            endpoint = %self.delivery.remote.endpoint,
                            "the container was removed before the end of its log could be sent"
                        );
                        return Err(Finished::Removed);
                    }
                    return Ok(());
                }
                changed = self.delivery.writing.changed(), if self.deadline.is_none() => {
                    self.note_removal(changed.is_err());
                }
            }
        }
    }

    fn mark_failing(&self, error: &SendError) {
        let text = error.text();
        let mut begins = false;
        self.delivery.status.change(|reported| {
            begins = reported.problem.is_none();
            reported.problem = Some(format!("log forwarding is failing: {text}"));
        });
        if begins {
            tracing::warn!(container = %self.delivery.id, error = text, "log forwarding failed; keeping the log and retrying");
        }
    }

    fn mark_healthy(&self) {
        let mut ends = false;
        self.delivery.status.change(|reported| ends = reported.problem.take().is_some());
        if ends {
            let endpoint: &Endpoint = &self.delivery.remote.endpoint;
            tracing::info!(container = %self.delivery.id, %endpoint, "log forwarding has recovered");
        }
    }

    /// Saves the cursor if it changed, unless it was saved less than `age` ago.
    fn save(&mut self, age: Duration) {
        // A removed container has no directory.
        if self.deadline.is_some() || self.cursor == self.saved || self.saved_at.elapsed() < age {
            return;
        }
        match self.file.save(&self.cursor) {
            Ok(()) => self.saved = self.cursor.clone(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(container = %self.delivery.id, error = stack_faults::full_text(&error), "could not save its log cursor");
            }
        }
        self.saved_at = Instant::now();
    }
}

fn size_on_disk(record: &LogRecord) -> u64 {
    u64::try_from(HEAD + record.output.len() + TAIL).unwrap_or(u64::MAX)
}

/// A long line's id, derived from its start position.
fn line_id(container: &str, file: u64, place: u64) -> String {
    use sha2::Digest as _;
    let sum = sha2::Sha256::digest(format!("{container}/{file}/{place}"));
    hex::encode(sum).chars().take(32).collect()
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
