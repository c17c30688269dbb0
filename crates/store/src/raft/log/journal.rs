//! Writes records to segment files and reads them.
//!
//! A segment has a header (magic, number, CRC) and records. The rest is filled with zeros in advance, so a sync writes no
//! metadata. A full segment is synced. The next one starts with the current vote, purge and commit marks, so old segments can be
//! removed once a snapshot covers their entries.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::disk::Disk;
use super::index::{Hole, Index, Location};
use super::record::{self, DecodeRecordError, Record};

const MAGIC: [u8; 8] = *b"STKRAFT1";
pub(in crate::raft) const SEGMENT_HEADER: usize = 24;
/// The size above which a segment is closed and a new one is started.
pub(super) const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Space is preallocated with zeros in chunks of this size.
const EXTENT_BYTES: u64 = 1024 * 1024;

/// Why the log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenLogError {
    /// An I/O error.
    #[error("cannot {action} of the Raft log")]
    Disk {
        action: String,
        #[source]
        source: io::Error,
    },
    /// Acknowledged data is unreadable.
    #[error(
        "the Raft log is corrupt: segment {segment:020}.log, offset {offset}: {reason}. Restore this controller's \
         state directory from a backup, or remove the node from the cluster and join it again"
    )]
    Damaged { segment: u64, offset: usize, reason: &'static str },
    /// An intact record that this version cannot decode.
    #[error("the Raft log cannot be read: segment {segment:020}.log, offset {offset}")]
    Record {
        segment: u64,
        offset: usize,
        #[source]
        source: DecodeRecordError,
    },
    /// The entries are not consecutive.
    #[error("the Raft log has a gap: segment {segment:020}.log, offset {offset}")]
    Hole {
        segment: u64,
        offset: usize,
        #[source]
        source: Hole,
    },
}

#[derive(Debug)]
struct Segment {
    number: u64,
    /// The highest entry ever written to this segment, even if the entry was later truncated.
    highest: Option<u64>,
}

/// The records that are repeated at the start of every segment.
#[derive(Debug, Default, Clone)]
struct Anchor {
    vote: Option<Record>,
    purge: Option<Record>,
    committed: Option<Record>,
}

impl Anchor {
    fn note(&mut self, record: &Record) {
        match record {
            Record::Entry { .. } | Record::Truncate(_) => {}
            Record::Vote(_) => self.vote = Some(record.clone()),
            Record::Purge(_) => self.purge = Some(record.clone()),
            Record::Committed(_) => self.committed = Some(record.clone()),
        }
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        [&self.vote, &self.purge, &self.committed].into_iter().flatten()
    }
}

/// The open journal, owned by the writer thread.
#[derive(Debug)]
pub struct Journal<D> {
    disk: Arc<D>,
    /// Oldest first; the last one is written to.
    segments: VecDeque<Segment>,
    /// The offset of the next record.
    position: u64,
    /// The end of the preallocated space.
    allocated: u64,
    next_sequence: u64,
    synced: u64,
    anchor: Anchor,
    segment_bytes: u64,
}

fn refused(action: impl Into<String>) -> impl FnOnce(io::Error) -> OpenLogError {
    let action = action.into();
    move |source| OpenLogError::Disk { action, source }
}

fn segment_header(number: u64) -> [u8; SEGMENT_HEADER] {
    let mut header = [0; SEGMENT_HEADER];
    header[..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&number.to_le_bytes());
    let sum = u64::from(crc32fast::hash(&header[..16]));
    header[16..].copy_from_slice(&sum.to_le_bytes());
    header
}

/// The highest `synced` mark of any intact record in these bytes, or `None` if there is no such record.
fn highest_synced(bytes: &[u8]) -> Option<u64> {
    (0..bytes.len()).step_by(8).filter_map(|at| record::unframe(&bytes[at..])).map(|framed| framed.synced).max()
}

impl<D: Disk> Journal<D> {
    /// Replays the existing segments, truncates a torn tail, and prepares for writing.
    ///
    /// # Errors
    /// Fails on an I/O error, or if acknowledged data is unreadable.
    pub fn open(disk: Arc<D>) -> Result<(Self, Index), OpenLogError> {
        Self::open_with(disk, SEGMENT_BYTES)
    }

    /// Like [`Journal::open`], with a custom segment size.
    pub fn open_with(disk: Arc<D>, segment_bytes: u64) -> Result<(Self, Index), OpenLogError> {
        let mut journal = Self {
            disk,
            segments: VecDeque::new(),
            position: 0,
            allocated: 0,
            next_sequence: 1,
            synced: 0,
            anchor: Anchor::default(),
            segment_bytes,
        };
        let mut index = Index::default();
        journal.replay(&mut index)?;
        if journal.segments.is_empty() {
            journal.create_segment(1).map_err(refused("create the first segment"))?;
        } else {
            let anchor = journal.anchor.clone();
            journal.write_here(anchor.records()).map_err(refused("write to the last segment"))?;
            journal.sync().map_err(refused("sync the last segment"))?;
        }
        Ok((journal, index))
    }

    fn replay(&mut self, index: &mut Index) -> Result<(), OpenLogError> {
        let mut numbers = self.disk.list().map_err(refused("list the segments"))?;
        if let Some(&last) = numbers.last() {
            let bytes = self.disk.read(last).map_err(refused(format!("read segment {last}")))?;
            if !bytes.starts_with(&segment_header(last)) && highest_synced(&bytes).is_none() {
                tracing::warn!(segment = last, "removed a raft log segment that a crash left incomplete");
                self.disk.remove(last).map_err(refused(format!("remove segment {last}")))?;
                self.disk.sync_directory().map_err(refused("sync the directory"))?;
                numbers.pop();
            }
        }
        let mut expected = None;
        for (at, &number) in numbers.iter().enumerate() {
            let is_last = at + 1 == numbers.len();
            expected = Some(self.replay_segment(number, is_last, expected, index)?);
        }
        self.next_sequence = expected.unwrap_or(1);
        self.synced = self.next_sequence - 1;
        Ok(())
    }

    /// Returns the sequence number that the next record must have.
    fn replay_segment(
        &mut self,
        number: u64,
        is_last: bool,
        mut expected: Option<u64>,
        index: &mut Index,
    ) -> Result<u64, OpenLogError> {
        let damaged = |offset, reason| OpenLogError::Damaged { segment: number, offset, reason };
        if self.segments.back().is_some_and(|before| before.number + 1 != number) {
            return Err(damaged(0, "the previous segment is missing"));
        }
        let bytes = self.disk.read(number).map_err(refused(format!("read segment {number}")))?;
        if !bytes.starts_with(&segment_header(number)) {
            return Err(damaged(0, "its header is unreadable"));
        }
        let mut segment = Segment { number, highest: None };
        let mut offset = SEGMENT_HEADER;
        while let Some(framed) = record::unframe(&bytes[offset.min(bytes.len())..]) {
            if expected.is_some_and(|expected| framed.sequence != expected) {
                return Err(damaged(offset, "records are missing before it"));
            }
            let record = Record::decode(framed.body).map_err(|source| OpenLogError::Record {
                segment: number,
                offset,
                source,
            })?;
            if let Record::Entry { log_id, .. } = &record {
                segment.highest = segment.highest.max(Some(log_id.index));
            }
            self.anchor.note(&record);
            let location = location(number, offset, framed.body.len());
            index.replay(record, location).map_err(|source| OpenLogError::Hole { segment: number, offset, source })?;
            expected = Some(framed.sequence + 1);
            offset += framed.size;
        }
        let rest = bytes.get(offset..).unwrap_or_default();
        let torn = rest.iter().any(|&byte| byte != 0);
        let next = expected.unwrap_or(1);
        if torn && !is_last {
            return Err(damaged(offset, "a record is unreadable"));
        }
        if torn && highest_synced(rest).is_some_and(|synced| synced >= next) {
            return Err(damaged(offset, "an acknowledged record is unreadable, but later records are intact"));
        }
        if torn {
            tracing::warn!(
                segment = number,
                offset,
                bytes = rest.len(),
                "truncated a torn record at the end of the Raft log"
            );
            let zeros = vec![0; rest.len()];
            self.disk.write_at(number, offset as u64, &zeros).map_err(refused("truncate the torn tail"))?;
            self.disk.sync(number).map_err(refused("sync the last segment"))?;
        }
        self.segments.push_back(segment);
        self.position = offset as u64;
        self.allocated = bytes.len() as u64;
        Ok(next)
    }

    /// Writes records and returns the locations of their bodies. They are durable once [`Journal::sync`] has returned.
    ///
    /// # Errors
    /// After an I/O error the caller must stop.
    pub fn write(&mut self, records: &[Record]) -> io::Result<Vec<Location>> {
        if self.position > self.segment_bytes {
            self.sync()?;
            let next = self.segments.back().map_or(1, |segment| segment.number + 1);
            self.create_segment(next)?;
        }
        self.write_here(records.iter())
    }

    fn write_here<'records>(&mut self, records: impl Iterator<Item = &'records Record>) -> io::Result<Vec<Location>> {
        let Some(segment) = self.segments.back_mut() else {
            return Err(io::Error::other("the journal has no segment"));
        };
        let mut buffer = Vec::new();
        let mut locations = Vec::new();
        let base = usize::try_from(self.position).map_err(io::Error::other)?;
        for record in records {
            let start = buffer.len();
            record::frame(&mut buffer, record, self.next_sequence, self.synced).map_err(io::Error::other)?;
            self.next_sequence += 1;
            let body = u32::from_le_bytes([buffer[start], buffer[start + 1], buffer[start + 2], buffer[start + 3]]);
            locations.push(location(segment.number, base + start, body as usize));
            self.anchor.note(record);
            if let Record::Entry { log_id, .. } = record {
                segment.highest = segment.highest.max(Some(log_id.index));
            }
        }
        let end = self.position + buffer.len() as u64;
        if end > self.allocated {
            let allocated = end.next_multiple_of(EXTENT_BYTES.min(self.segment_bytes.next_multiple_of(4096)));
            let zeros = vec![0; usize::try_from(allocated - end).map_err(io::Error::other)?];
            self.disk.write_at(segment.number, end, &zeros)?;
            self.allocated = allocated;
        }
        self.disk.write_at(segment.number, self.position, &buffer)?;
        self.position = end;
        Ok(locations)
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// After a failure the on-disk state is unknown, so the caller must stop.
    pub fn sync(&mut self) -> io::Result<()> {
        if let Some(segment) = self.segments.back() {
            self.disk.sync(segment.number)?;
        }
        self.synced = self.next_sequence - 1;
        Ok(())
    }

    fn create_segment(&mut self, number: u64) -> io::Result<()> {
        self.disk.create(number)?;
        self.disk.write_at(number, 0, &segment_header(number))?;
        self.segments.push_back(Segment { number, highest: None });
        self.position = SEGMENT_HEADER as u64;
        self.allocated = self.position;
        let anchor = self.anchor.clone();
        self.write_here(anchor.records())?;
        self.sync()?;
        self.disk.sync_directory()
    }

    /// Removes the oldest segments that hold no entry after `purged`. Their vote, purge and commit markers must be
    /// durable in a later segment, which is guaranteed because every segment starts with a copy of them.
    pub fn remove_through(&mut self, purged: u64) -> io::Result<()> {
        while self.segments.len() > 1
            && let Some(segment) = self.segments.front()
            && segment.highest.is_none_or(|highest| highest <= purged)
        {
            self.disk.remove(segment.number)?;
            // Sync before removing the next segment: a crash can undo an unsynced removal, which could leave a gap in
            // the log.
            self.disk.sync_directory()?;
            self.segments.pop_front();
        }
        Ok(())
    }
}

/// The location of an encoded entry, given its record's offset and body length.
const fn location(segment: u64, record_offset: usize, body: usize) -> Location {
    Location { segment, offset: (record_offset + record::HEADER + 1) as u64, length: body.saturating_sub(1) }
}

#[cfg(test)]
mod tests;
