//! One connection of a primary to its replica: the resynchronisation, and then the flushes.
//!
//! Writes are forwarded from the start, in the same ordered stream. A chunk whose hashes were equal therefore stays equal.

use std::collections::VecDeque;
use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::bitmap::{Bitmap, REGION};
use crate::disk::{CHUNK, Disk, HASH_BYTES, STRIDE};
use crate::invalid;
use crate::link::{self, Keys, Message, Receiver, Sender};

/// The strides that are compared at once. Their chunks can all be in the backlog.
const MAX_COMPARISONS: usize = 4;
/// Beyond this backlog, the device waits.
const MAX_BACKLOG_BYTES: usize = 8 << 20;
const PING_INTERVAL: Duration = Duration::from_millis(500);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// What a response of the replica completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Hello,
    Hashes(u64),
    /// The flushes of the device up to this number.
    Flush(u64),
    Checkpoint(u64),
    Ping,
}

enum Stage {
    Greeting,
    /// The regions that remain, and the next offset in the first of them.
    Comparing(VecDeque<u64>, u64),
    /// The replica gets every flush.
    Streaming,
}

/// Why a session has ended.
pub(crate) enum Failure {
    Link(io::Error),
    /// The local disk has failed.
    Disk(io::Error),
}

/// What the replica has confirmed.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of the last flush.
    pub flushed: u64,
    pub resent_bytes: u64,
}

pub(crate) struct Session {
    pub stream: TcpStream,
    sender: Sender,
    receiver: Receiver,
    stage: Stage,
    /// The replica responds in order.
    awaited: VecDeque<Awaited>,
    /// The last response, or the request that ended a time without any.
    last_progress: Instant,
    last_checkpoint: Instant,
    /// The replica has stored a checkpoint of this session.
    pub is_complete: bool,
    stride: Vec<u8>,
}

impl Session {
    pub(crate) fn new(stream: TcpStream, keys: &Keys) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        let ((sender, receiver), now) = (link::open(keys)?, Instant::now());
        let (stage, awaited) = (Stage::Greeting, VecDeque::from([Awaited::Hello]));
        let (last_progress, last_checkpoint, stride) = (now, now, Vec::new());
        Ok(Self {
            stream,
            sender,
            receiver,
            stage,
            awaited,
            last_progress,
            last_checkpoint,
            is_complete: false,
            stride,
        })
    }

    pub(crate) const fn is_streaming(&self) -> bool {
        matches!(self.stage, Stage::Streaming)
    }

    pub(crate) const fn has_backlog(&self) -> bool {
        self.sender.backlog() > 0
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.sender.backlog() > MAX_BACKLOG_BYTES
    }

    /// For how long the replica has owed a response.
    pub(crate) fn silence(&self) -> Duration {
        if self.awaited.is_empty() { Duration::ZERO } else { self.last_progress.elapsed() }
    }

    fn ask(&mut self, message: Message<'_>, awaited: Awaited) -> Result<(), Failure> {
        if self.awaited.is_empty() {
            self.last_progress = Instant::now();
        }
        self.awaited.push_back(awaited);
        self.sender.push(message).and_then(|()| self.sender.send(&self.stream)).map_err(Failure::Link)
    }

    /// Before the greeting, the bitmap has the write.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        if matches!(self.stage, Stage::Greeting) {
            return Ok(());
        }
        self.sender.push(Message::Write { offset, bytes }).map_err(Failure::Link)
    }

    /// Before the end of the comparison, its checkpoint covers the flush.
    pub(crate) fn flush(&mut self, number: u64) -> Result<(), Failure> {
        if self.is_streaming() { self.ask(Message::Flush, Awaited::Flush(number)) } else { Ok(()) }
    }

    /// Sends what is due. `flushes` is the number of the device's last flush.
    pub(crate) fn advance(&mut self, bitmap: &mut Bitmap, flushes: u64) -> Result<(), Failure> {
        let is_hashes = |awaited: &&Awaited| matches!(awaited, Awaited::Hashes(_));
        while let Stage::Comparing(regions, within) = &mut self.stage {
            let comparisons = self.awaited.iter().filter(is_hashes).count();
            match regions.front() {
                Some(region) if comparisons < MAX_COMPARISONS => {
                    let offset = region * REGION + *within;
                    *within = (*within + STRIDE) % REGION;
                    regions.pop_front_if(|_| *within == 0);
                    self.ask(Message::Compare { offset }, Awaited::Hashes(offset))?;
                }
                None if comparisons == 0 => {
                    self.stage = Stage::Streaming;
                    self.checkpoint(bitmap, flushes)?;
                }
                Some(_) | None => break,
            }
        }
        let is_due = self.last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL && bitmap.regions().next().is_some();
        if self.is_streaming() && is_due && !self.awaited.iter().any(|one| matches!(one, Awaited::Checkpoint(_))) {
            self.checkpoint(bitmap, flushes)?;
        } else if self.awaited.is_empty() && self.last_progress.elapsed() >= PING_INTERVAL {
            self.ask(Message::Ping, Awaited::Ping)?;
        }
        self.sender.send(&self.stream).map_err(Failure::Link)
    }

    fn checkpoint(&mut self, bitmap: &mut Bitmap, flushes: u64) -> Result<(), Failure> {
        self.last_checkpoint = Instant::now();
        self.ask(Message::Checkpoint(bitmap.propose().map_err(Failure::Disk)?), Awaited::Checkpoint(flushes))
    }

    /// Handles the responses that have arrived. `must_wait` means that no flush completes without the replica.
    pub(crate) fn receive(
        &mut self,
        (disk, bitmap): (&Disk, &mut Bitmap),
        must_wait: bool,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        self.receiver.receive(&self.stream).map_err(Failure::Link)?;
        while let Some(mut batch) = self.receiver.next_batch().map_err(Failure::Link)? {
            while let Some(message) = Message::take(&mut batch).map_err(Failure::Link)? {
                match (message, self.awaited.pop_front()) {
                    (Message::Hello(lineage), Some(Awaited::Hello)) => {
                        let is_partial = lineage.is_some_and(|lineage| bitmap.covers(lineage));
                        let stays_complete = is_partial && must_wait && !bitmap.has_diverged();
                        let regions =
                            if is_partial { bitmap.regions().collect() } else { (0..disk.size / REGION).collect() };
                        self.stage = Stage::Comparing(regions, 0);
                        self.sender.push(Message::Begin { is_partial, stays_complete }).map_err(Failure::Link)?;
                    }
                    (Message::Hashes { offset, hashes }, Some(Awaited::Hashes(asked))) if offset == asked => {
                        let own = disk.hashes(offset, &mut self.stride).map_err(Failure::Disk)?;
                        for (index, bytes) in self.stride.chunks(CHUNK as usize).enumerate() {
                            if own.chunks(HASH_BYTES).nth(index) != hashes.chunks(HASH_BYTES).nth(index) {
                                let offset = offset + index as u64 * CHUNK;
                                self.sender.push(Message::Write { offset, bytes }).map_err(Failure::Link)?;
                                progress.resent_bytes += CHUNK;
                            }
                        }
                    }
                    (Message::Done, Some(Awaited::Flush(number))) => progress.flushed = number,
                    (Message::Done, Some(Awaited::Checkpoint(number))) => {
                        disk.file.sync_data().and_then(|()| bitmap.confirm()).map_err(Failure::Disk)?;
                        (progress.flushed, self.is_complete) = (number, true);
                    }
                    (Message::Done, Some(Awaited::Ping)) => {}
                    _ => return Err(Failure::Link(invalid("the replica sent an unexpected message"))),
                }
                self.last_progress = Instant::now();
            }
        }
        Ok(())
    }
}
