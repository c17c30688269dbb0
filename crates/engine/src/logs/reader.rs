//! Reads a log's plain or compressed files in order, from any position.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flate2::read::GzDecoder;
use stack_shim::log_record::{Broken, compressed_name, decode, file_name, file_number};

use super::{LogError, LogRecord};

/// The read size for bulk reads, chosen to fit into a CPU cache.
pub(super) const CHUNK: u64 = 256 << 10;

/// The numbers of the existing log files, in order.
pub(super) fn numbers(directory: &Path) -> Result<Vec<u64>, LogError> {
    let disk = |source| LogError::Disk { path: directory.to_owned(), source };
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(disk(error)),
        Ok(entries) => {
            // A file briefly exists under both names after it is compressed.
            let mut all = BTreeSet::new();
            for entry in entries {
                all.extend(entry.map_err(disk)?.file_name().to_str().and_then(file_number));
            }
            Ok(all.into_iter().collect())
        }
    }
}

/// An open log file.
enum Content {
    Plain(File),
    Compressed(Box<GzDecoder<File>>),
}

impl Content {
    /// Opens a file at an uncompressed offset. `None` if it exists under neither name.
    fn open(directory: &Path, number: u64, offset: u64) -> Result<Option<Self>, LogError> {
        // The compressed file appears before the plain one is removed, so this order always finds one.
        for (name, compressed) in [(file_name(number), false), (compressed_name(number), true)] {
            let path = directory.join(name);
            let opened = File::open(&path).and_then(|mut file| {
                if compressed {
                    let mut content = GzDecoder::new(file);
                    io::copy(&mut (&mut content).take(offset), &mut io::sink())?;
                    Ok(Self::Compressed(Box::new(content)))
                } else {
                    file.seek(SeekFrom::Start(offset))?;
                    Ok(Self::Plain(file))
                }
            });
            match opened {
                Ok(content) => return Ok(Some(content)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if compressed && is_damage(&error) => return Err(LogError::Damaged { path, offset }),
                Err(source) => return Err(LogError::Disk { path, source }),
            }
        }
        Ok(None)
    }

    fn read(&mut self, max: u64, to: &mut Vec<u8>) -> io::Result<usize> {
        match self {
            Self::Plain(file) => {
                // Reserve the space up front, to avoid repeated reallocation.
                let left = file.metadata()?.len().saturating_sub(file.stream_position()?).min(max);
                to.reserve(usize::try_from(left).unwrap_or(0));
                file.take(max).read_to_end(to)
            }
            Self::Compressed(content) => content.take(max).read_to_end(to),
        }
    }
}

/// Whether a decompression error means corrupt or truncated input.
fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Reads the files in sequence, starting at any position.
pub(super) struct Reader {
    directory: PathBuf,
    number: u64,
    content: Option<Content>,
    offset: u64,
    pending: Vec<u8>,
    /// All later files, opened once the log stops growing, so that they stay readable after deletion.
    held: Option<VecDeque<(u64, Content)>>,
    /// Files that were deleted before they were known to be fully read.
    pub missed: u64,
    /// Bytes per read.
    pub chunk: u64,
    /// The current file cannot be decompressed any further.
    damaged: bool,
}

impl Reader {
    pub fn at(directory: &Path, number: u64, offset: u64) -> Self {
        Self {
            directory: directory.to_owned(),
            number,
            content: None,
            offset,
            pending: Vec::new(),
            held: None,
            missed: 0,
            chunk: CHUNK,
            damaged: false,
        }
    }

    /// The file number and offset of the next read.
    pub fn position(&self) -> (u64, u64) {
        (self.number, self.offset)
    }

    fn path(&self) -> PathBuf {
        self.directory.join(file_name(self.number))
    }

    /// Whether all remaining files are open.
    pub fn holds(&self) -> bool {
        self.held.is_some()
    }

    /// Opens all remaining files of a log that has stopped growing.
    pub fn hold(&mut self) -> Result<(), LogError> {
        let mut held = VecDeque::new();
        for number in numbers(&self.directory)? {
            if number < self.number || (number == self.number && self.content.is_some()) {
                continue;
            }
            let offset = if number == self.number { self.offset } else { 0 };
            // A missing file was rotated out. A corrupt one is reported when it is reached.
            match Content::open(&self.directory, number, offset) {
                Ok(Some(content)) if number == self.number => self.content = Some(content),
                Ok(Some(content)) => held.push_back((number, content)),
                Ok(None) => {}
                Err(LogError::Damaged { path, offset }) => {
                    tracing::warn!(path = %path.display(), offset, "a log is corrupt")
                }
                Err(error) => return Err(error),
            }
        }
        self.held = Some(held);
        Ok(())
    }

    /// Goes back to opening files by name, since the log may grow again.
    pub fn release(&mut self) {
        self.held = None;
        self.content = None;
        self.pending.clear();
    }

    fn go_to(&mut self, number: u64, content: Option<Content>) {
        // Count the skipped files, and the current one if it was never opened.
        let here = u64::from(self.content.is_none());
        self.missed = self.missed.saturating_add(number.saturating_sub(self.number + 1)).saturating_add(here);
        (self.number, self.content, self.offset) = (number, content, 0);
        self.pending.clear();
        self.damaged = false;
    }

    /// Advances to the next held file.
    fn next_held(&mut self) -> bool {
        let next = self.held.as_mut().and_then(VecDeque::pop_front);
        let Some((number, content)) = next else { return false };
        self.go_to(number, Some(content));
        true
    }

    /// Appends the available records, up to about [`chunk`](Self::chunk) bytes, to `to`. Returns false if there were
    /// none.
    pub fn read(&mut self, to: &mut VecDeque<LogRecord>) -> Result<bool, LogError> {
        while self.held.is_some() {
            if self.read_file(to)? {
                return Ok(true);
            }
            if !self.next_held() {
                return Ok(false);
            }
        }
        loop {
            // List the files before reading to the end: a file is complete once the next one exists.
            let later = numbers(&self.directory)?.into_iter().find(|&number| number > self.number);
            if self.read_file(to)? {
                return Ok(true);
            }
            match later {
                Some(number) => self.go_to(number, None),
                None => return Ok(false),
            }
        }
    }

    /// Skips the rest of this file and continues with the next.
    fn give_up(&mut self) {
        self.number += 1;
        self.content = None;
        self.offset = 0;
        self.pending.clear();
        self.damaged = false;
        let missed = self.missed;
        self.next_held();
        self.missed = missed;
    }

    /// Like `read`, but only from the current file.
    pub fn read_file(&mut self, to: &mut VecDeque<LogRecord>) -> Result<bool, LogError> {
        if self.content.is_none() && self.held.is_none() {
            match Content::open(&self.directory, self.number, self.offset) {
                Ok(content) => self.content = content,
                Err(error) => {
                    if matches!(error, LogError::Damaged { .. }) {
                        self.give_up();
                    }
                    return Err(error);
                }
            }
        }
        let path = self.path();
        // Not created yet, or rotated out.
        let Some(content) = &mut self.content else { return Ok(false) };
        if !self.damaged {
            match content.read(self.chunk, &mut self.pending) {
                Ok(_) => {}
                Err(error) if matches!(content, Content::Compressed(_)) && is_damage(&error) => self.damaged = true,
                Err(source) => return Err(LogError::Disk { path, source }),
            }
        }
        // The records share one buffer, since a million small copies would dominate the cost.
        let read = Bytes::from(std::mem::take(&mut self.pending));
        let mut at = 0;
        let result = loop {
            match decode(&read[at..]) {
                Ok((record, length)) => {
                    at += length;
                    to.push_back(LogRecord {
                        time: record.time,
                        source: record.stream,
                        output: read.slice_ref(record.output),
                        partial: !record.output.ends_with(b"\n"),
                    });
                }
                // Return the intact records first. The next call hits the corruption again.
                Err(_) if at > 0 => break Ok(true),
                Err(Broken::Short) if !self.damaged => break Ok(false),
                Err(Broken::Short | Broken::Damaged) => {
                    let offset = self.offset + u64::try_from(at).unwrap_or(0);
                    self.give_up();
                    return Err(LogError::Damaged { path, offset });
                }
            }
        };
        self.pending = read[at..].to_vec();
        self.offset += u64::try_from(at).unwrap_or(0);
        result
    }
}

/// The last `count` records, and a reader positioned after them.
pub(super) fn tail(directory: &Path, count: usize) -> Result<(VecDeque<LogRecord>, Reader), LogError> {
    let all = numbers(directory)?;
    let newest = all.last().copied().unwrap_or(1);
    let mut found: VecDeque<LogRecord> = VecDeque::new();
    let mut reader = Reader::at(directory, newest, 0);
    for &number in all.iter().rev() {
        let requested = count - found.len();
        let (mut records, mut file) = (VecDeque::new(), Reader::at(directory, number, 0));
        loop {
            match file.read_file(&mut records) {
                Ok(true) => {}
                Ok(false) => break,
                Err(LogError::Damaged { path, offset }) => {
                    tracing::warn!(path = %path.display(), offset, "a log is corrupt");
                    break;
                }
                Err(error) => return Err(error),
            }
            // Keep only as many records as are needed.
            records.drain(..records.len().saturating_sub(requested));
        }
        if number == newest {
            reader = file;
        }
        records.append(&mut found);
        found = records;
        if found.len() >= count {
            break;
        }
    }
    Ok((found, reader))
}
