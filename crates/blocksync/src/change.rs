//! The changes produced by a sync pass, and their encoding on the wire and in journals.
//!
//! A frame consists of a length, a protobuf message and the message's CRC-32. Both numbers are 32-bit little-endian.
//! Protobuf field tags never change their meaning.

use std::fs::File;
use std::io::{self, Read, Write};

use prost::Message as _;

use crate::SyncError;

/// Maximum data size per frame.
pub(crate) const MAX_DATA_BYTES: usize = 256 << 10;
/// Maximum frame size. It is large because a file can have many extended attributes of 64 KiB each.
const MAX_FRAME_BYTES: usize = 16 << 20;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Attribute {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Metadata {
    /// The file mode, including the file type bits.
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    #[prost(uint32, tag = "2")]
    pub user: u32,
    #[prost(uint32, tag = "3")]
    pub group: u32,
    #[prost(sint64, tag = "4")]
    pub modified_seconds: i64,
    #[prost(uint32, tag = "5")]
    pub modified_nanoseconds: u32,
    #[prost(message, repeated, tag = "6")]
    pub attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Open {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// Replace any existing entry with an empty file.
    #[prost(bool, tag = "3")]
    pub is_new: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Bytes {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub bytes: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Hole {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Link {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// The first path at which the inode was seen, relative to the root.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub target: Vec<Vec<u8>>,
}

/// A symbolic link, device or FIFO.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Special {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(message, required, tag = "2")]
    pub metadata: Metadata,
    #[prost(bytes = "vec", tag = "3")]
    pub target: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub device: u64,
}

/// One change to the copy. Names are relative to the most recently entered directory. A pass changes each name at most
/// once, so replaying a pass after a crash is idempotent.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Change {
    /// Enters a directory, replacing any non-directory with that name.
    #[prost(bytes, tag = "1")]
    Enter(Vec<u8>),
    #[prost(message, tag = "2")]
    Leave(Metadata),
    #[prost(bytes, tag = "3")]
    Remove(Vec<u8>),
    #[prost(message, tag = "4")]
    Open(Open),
    #[prost(message, tag = "5")]
    Data(Bytes),
    #[prost(message, tag = "6")]
    Hole(Hole),
    #[prost(message, tag = "7")]
    Close(Metadata),
    #[prost(message, tag = "8")]
    Link(Link),
    #[prost(message, tag = "9")]
    Special(Special),
    /// Ends a pass. The flag is true for the final pass.
    #[prost(bool, tag = "10")]
    End(bool),
    /// The sender aborted, with this reason.
    #[prost(string, tag = "11")]
    Failure(String),
    /// Block hashes, sent instead of `Data` when transferring an index. The offset is in blocks.
    #[prost(message, tag = "12")]
    Hashes(Bytes),
}

#[derive(Clone, PartialEq, prost::Message)]
struct Frame {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    change: Option<Change>,
}

/// The result of [`Sink::clone_file`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloned {
    /// The file was not cloned, so the sink needs the changed blocks.
    No,
    /// The copy shares the file's extents.
    Done,
    /// The sink has a reflink of the file, and compares its blocks later.
    Deferred,
}

/// Receives the changes of a pass.
pub trait Sink {
    /// Accepts the next change.
    ///
    /// # Errors
    /// Fails if it cannot be stored or sent.
    fn put(&mut self, change: Change) -> Result<(), SyncError>;

    /// Tries to reflink the content of the most recently opened file.
    ///
    /// # Errors
    /// See [`Sink::put`]. Missing reflink support is not an error.
    fn clone_file(&mut self, _file: &File, _size: u64, _path: &[Vec<u8>]) -> Result<Cloned, SyncError> {
        Ok(Cloned::No)
    }
}

/// Writes changes as frames.
#[derive(Debug)]
pub struct Encoder<W> {
    writer: W,
    written: u64,
}

impl<W: Write> Encoder<W> {
    /// `writer` should be buffered.
    pub const fn new(writer: W) -> Self {
        Self { writer, written: 0 }
    }

    /// The bytes written so far.
    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Sends the receiver the reason for aborting.
    pub fn fail(&mut self, reason: String) -> Result<(), SyncError> {
        self.put(Change::Failure(reason))
    }

    /// Ends the stream with an empty final pass, for a stream whose passes were all non-final.
    pub fn finish(&mut self) -> Result<(), SyncError> {
        self.put(Change::End(true))
    }

    /// Returns the writer without flushing it.
    pub fn into_inner(self) -> W {
        self.writer
    }

    /// Appends frames produced by another encoder.
    pub(crate) fn copy(&mut self, frames: &mut impl Read) -> Result<(), SyncError> {
        self.written += io::copy(frames, &mut self.writer).map_err(SyncError::Stream)?;
        Ok(())
    }
}

impl<W: Write> Sink for Encoder<W> {
    fn put(&mut self, change: Change) -> Result<(), SyncError> {
        let message = Frame { change: Some(change) }.encode_to_vec();
        let length = u32::try_from(message.len()).ok().filter(|_| message.len() <= MAX_FRAME_BYTES);
        let length = length.ok_or(SyncError::Damaged("a file has more than 16 MiB of extended attributes"))?;
        for part in [&length.to_le_bytes(), message.as_slice(), &crc32fast::hash(&message).to_le_bytes()] {
            self.writer.write_all(part).map_err(SyncError::Stream)?;
            self.written += part.len() as u64;
        }
        Ok(())
    }
}

fn read_number(reader: &mut impl Read) -> Result<u32, SyncError> {
    let mut bytes = [0; 4];
    reader.read_exact(&mut bytes).map_err(SyncError::Stream)?;
    Ok(u32::from_le_bytes(bytes))
}

fn read_change(reader: &mut impl Read) -> Result<Change, SyncError> {
    let length = read_number(reader)? as usize;
    if length > MAX_FRAME_BYTES {
        return Err(SyncError::Damaged("a frame is too long"));
    }
    let mut message = vec![0; length];
    reader.read_exact(&mut message).map_err(SyncError::Stream)?;
    if read_number(reader)? != crc32fast::hash(&message) {
        return Err(SyncError::Damaged("frame checksum mismatch"));
    }
    let frame = Frame::decode(message.as_slice()).ok();
    frame.and_then(|frame| frame.change).ok_or(SyncError::Damaged("unknown frame type"))
}

/// Feeds the changes of one pass to a sink. Returns whether it was the last pass.
pub(crate) fn read_pass(reader: &mut impl Read, sink: &mut impl Sink) -> Result<bool, SyncError> {
    loop {
        match read_change(reader)? {
            Change::Failure(reason) => return Err(SyncError::Remote(reason)),
            Change::End(is_last) => return sink.put(Change::End(is_last)).map(|()| is_last),
            change => sink.put(change)?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Journals survive upgrades, and hosts running different releases exchange changes.
    #[test]
    fn the_encoding_is_stable() {
        let attributes = vec![Attribute { name: b"a".to_vec(), value: b"v".to_vec() }];
        let metadata =
            Metadata { mode: 1, user: 2, group: 3, modified_seconds: -1, modified_nanoseconds: 5, attributes };
        let name = || b"n".to_vec();
        let bytes = Bytes { offset: 1, bytes: b"b".to_vec() };
        let special = Special { name: name(), metadata: Metadata::default(), target: name(), device: 4 };
        let pinned: [(Change, &[u8]); 12] = [
            (Change::Enter(name()), b"\x0a\x01n"),
            (Change::Leave(metadata), b"\x12\x12\x08\x01\x10\x02\x18\x03\x20\x01\x28\x05\x32\x06\x0a\x01a\x12\x01v"),
            (Change::Remove(name()), b"\x1a\x01n"),
            (Change::Open(Open { name: name(), size: 2, is_new: true }), b"\x22\x07\x0a\x01n\x10\x02\x18\x01"),
            (Change::Data(bytes.clone()), b"\x2a\x05\x08\x01\x12\x01b"),
            (Change::Hole(Hole { offset: 1, length: 2 }), b"\x32\x04\x08\x01\x10\x02"),
            (Change::Close(Metadata::default()), b"\x3a\x00"),
            (Change::Link(Link { name: name(), target: vec![name()] }), b"\x42\x06\x0a\x01n\x12\x01n"),
            (Change::Special(special), b"\x4a\x0a\x0a\x01n\x12\x00\x1a\x01n\x20\x04"),
            (Change::End(false), b"\x50\x00"),
            (Change::Failure("f".to_owned()), b"\x5a\x01f"),
            (Change::Hashes(bytes), b"\x62\x05\x08\x01\x12\x01b"),
        ];
        for (change, message) in pinned {
            let length = u32::try_from(message.len()).unwrap().to_le_bytes();
            let frame = [&length, message, &crc32fast::hash(message).to_le_bytes()].concat();
            let mut encoder = Encoder::new(Vec::new());
            encoder.put(change.clone()).unwrap();
            assert_eq!(encoder.into_inner(), frame, "{change:?}");
            assert_eq!(read_change(&mut frame.as_slice()).unwrap(), change);
        }
    }
}
