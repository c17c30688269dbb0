//! Pure. The binary format of log records.
//!
//! A record on disk, little-endian, padded with zeros to a multiple of 8 bytes:
//! ```text
//! 0   u32  length of the body
//! 4   u32  CRC-32 of everything after it up to the end of the body
//! 8   u64  sequence number: one more than its predecessor's, never 0
//! 16  u64  every record up to this sequence number was durable when this one was written
//! 24  ...  body: one byte for the kind, then the kind's payload
//! ```
//! The field at offset 16 distinguishes a torn tail from corruption. A crash may tear unacknowledged records in any
//! order, but if an acknowledged record is unreadable, a later record proves that it was once durable.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;

use crate::raft::types::{Entry, LogId, Payload, Vote};

/// The size of a record header in bytes.
pub const HEADER: usize = 24;
/// The maximum body size, so that a corrupt length cannot cause a huge allocation.
pub const MAX_BODY: usize = 64 * 1024 * 1024;

const KIND_ENTRY: u8 = 1;
const KIND_VOTE: u8 = 2;
const KIND_TRUNCATE: u8 = 3;
const KIND_PURGE: u8 = 4;
const KIND_COMMITTED: u8 = 5;

const PAYLOAD_BLANK: u8 = 0;
const PAYLOAD_NORMAL: u8 = 1;
const PAYLOAD_MEMBERSHIP: u8 = 2;

/// The size of an entry header: term, leader, index and payload kind.
const ENTRY_HEADER: usize = 25;

/// An error decoding a record.
#[derive(Debug, thiserror::Error)]
pub enum DecodeRecordError {
    #[error("{what} is {length} bytes long, which is too short")]
    Short { what: &'static str, length: usize },
    #[error("{what} has kind {kind}, which this version does not support; a newer version may have written it")]
    UnknownKind { what: &'static str, kind: u8 },
    /// The JSON part is invalid.
    #[error("{what} cannot be read")]
    Json {
        what: &'static str,
        #[source]
        source: serde_json::Error,
    },
}

/// One record of the journal.
#[derive(Debug, Clone, PartialEq)]
pub enum Record {
    /// An entry as encoded by [`encode_entry`]. It is decoded only on demand.
    Entry {
        log_id: LogId,
        encoded: Bytes,
    },
    Vote(Vote),
    /// Entries after this one are removed from the log; `None` removes all.
    Truncate(Option<LogId>),
    /// Entries up to and including this one are covered by a snapshot.
    Purge(LogId),
    /// The last entry known to be committed.
    Committed(Option<LogId>),
}

/// Encodes an entry for disk and network.
///
/// # Errors
/// Fails only if the membership cannot be serialized, which its types rule out.
pub fn encode_entry(entry: &Entry) -> Result<Bytes, DecodeRecordError> {
    let leader = entry.log_id.leader_id;
    let (kind, tail) = match &entry.payload {
        EntryPayload::Blank => (PAYLOAD_BLANK, Bytes::new()),
        EntryPayload::Normal(payload) => (PAYLOAD_NORMAL, payload.0.clone()),
        EntryPayload::Membership(membership) => (PAYLOAD_MEMBERSHIP, json("a membership", membership)?),
    };
    let mut bytes = BytesMut::with_capacity(ENTRY_HEADER + tail.len());
    bytes.put_u64_le(leader.term);
    bytes.put_u64_le(leader.node_id);
    bytes.put_u64_le(entry.log_id.index);
    bytes.put_u8(kind);
    bytes.extend_from_slice(&tail);
    Ok(bytes.freeze())
}

/// Decodes only the log id of an entry.
///
/// # Errors
/// Fails if the input is too short.
pub fn decode_log_id(bytes: &[u8]) -> Result<LogId, DecodeRecordError> {
    let short = || DecodeRecordError::Short { what: "an entry", length: bytes.len() };
    let word = |at: usize| {
        bytes.get(at..at + 8).and_then(|word| word.try_into().ok()).map(u64::from_le_bytes).ok_or_else(short)
    };
    if bytes.len() < ENTRY_HEADER {
        return Err(short());
    }
    Ok(LogId {
        leader_id: openraft::impls::leader_id_adv::LeaderId { term: word(0)?, node_id: word(8)? },
        index: word(16)?,
    })
}

/// The inverse of [`encode_entry`]. A normal payload shares the input buffer.
pub fn decode_entry(bytes: &Bytes) -> Result<Entry, DecodeRecordError> {
    let log_id = decode_log_id(bytes)?;
    let tail = bytes.slice(ENTRY_HEADER..);
    let payload = match bytes[ENTRY_HEADER - 1] {
        PAYLOAD_BLANK => EntryPayload::Blank,
        PAYLOAD_NORMAL => EntryPayload::Normal(Payload(tail)),
        PAYLOAD_MEMBERSHIP => EntryPayload::Membership(from_json("a membership", &tail)?),
        kind => return Err(DecodeRecordError::UnknownKind { what: "an entry's payload", kind }),
    };
    Ok(Entry { log_id, payload })
}

fn json<T: serde::Serialize>(what: &'static str, value: &T) -> Result<Bytes, DecodeRecordError> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|source| DecodeRecordError::Json { what, source })
}

fn from_json<T: serde::de::DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeRecordError> {
    serde_json::from_slice(bytes).map_err(|source| DecodeRecordError::Json { what, source })
}

impl Record {
    /// Returns the record kind and the payload.
    fn parts(&self) -> Result<(u8, Bytes), DecodeRecordError> {
        Ok(match self {
            Self::Entry { encoded, .. } => (KIND_ENTRY, encoded.clone()),
            Self::Vote(vote) => (KIND_VOTE, json("a vote", vote)?),
            Self::Truncate(after) => (KIND_TRUNCATE, json("a truncation", after)?),
            Self::Purge(through) => (KIND_PURGE, json("a purge", through)?),
            Self::Committed(through) => (KIND_COMMITTED, json("a commit mark", through)?),
        })
    }

    /// Decodes a record body.
    ///
    /// # Errors
    /// Fails on an unknown kind or an invalid payload.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeRecordError> {
        let Some((&kind, rest)) = body.split_first() else {
            return Err(DecodeRecordError::Short { what: "a record", length: 0 });
        };
        Ok(match kind {
            KIND_ENTRY => Self::Entry { log_id: decode_log_id(rest)?, encoded: Bytes::copy_from_slice(rest) },
            KIND_VOTE => Self::Vote(from_json("a vote", rest)?),
            KIND_TRUNCATE => Self::Truncate(from_json("a truncation", rest)?),
            KIND_PURGE => Self::Purge(from_json("a purge", rest)?),
            KIND_COMMITTED => Self::Committed(from_json("a commit mark", rest)?),
            kind => return Err(DecodeRecordError::UnknownKind { what: "a record", kind }),
        })
    }
}

/// Appends a framed record to `buffer`.
///
/// # Errors
/// Fails only if its content cannot be serialized, which its types rule out.
pub fn frame(buffer: &mut Vec<u8>, record: &Record, sequence: u64, synced: u64) -> Result<(), DecodeRecordError> {
    let (kind, rest) = record.parts()?;
    let start = buffer.len();
    let length = u32::try_from(rest.len() + 1).unwrap_or(u32::MAX);
    buffer.extend_from_slice(&length.to_le_bytes());
    buffer.extend_from_slice(&[0; 4]);
    buffer.extend_from_slice(&sequence.to_le_bytes());
    buffer.extend_from_slice(&synced.to_le_bytes());
    buffer.push(kind);
    buffer.extend_from_slice(&rest);
    let sum = crc32fast::hash(&buffer[start + 8..]);
    buffer[start + 4..start + 8].copy_from_slice(&sum.to_le_bytes());
    buffer.resize(start + padded(HEADER + 1 + rest.len()), 0);
    Ok(())
}

/// The size on disk.
const fn padded(length: usize) -> usize {
    length.next_multiple_of(8)
}

/// A record found in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Framed<'bytes> {
    pub sequence: u64,
    /// The last sequence number known to be durable when this record was written.
    pub synced: u64,
    pub body: &'bytes [u8],
    /// The total size, including header and padding.
    pub size: usize,
}

/// The record at the start of `bytes`, if it is complete and intact.
#[must_use]
pub fn unframe(bytes: &[u8]) -> Option<Framed<'_>> {
    let word = |at: usize| bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
    let long = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    let length = usize::try_from(word(0)?).ok()?;
    if length == 0 || length > MAX_BODY + ENTRY_HEADER + 1 {
        return None;
    }
    let body = bytes.get(HEADER..HEADER + length)?;
    if crc32fast::hash(&bytes[8..HEADER + length]) != word(4)? {
        return None;
    }
    Some(Framed { sequence: long(8)?, synced: long(16)?, body, size: padded(HEADER + length) })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn log_id(term: u64, node_id: u64, index: u64) -> LogId {
        LogId { leader_id: openraft::impls::leader_id_adv::LeaderId { term, node_id }, index }
    }

    proptest! {
        #[test]
        fn every_entry_round_trips(term: u64, node: u64, index: u64, payload in proptest::collection::vec(any::<u8>(), 0..300)) {
            let entry = Entry { log_id: log_id(term, node, index), payload: EntryPayload::Normal(Payload(payload.into())) };
            let encoded = encode_entry(&entry).unwrap();
            prop_assert_eq!(decode_entry(&encoded).unwrap(), entry.clone());
            let record = Record::Entry { log_id: entry.log_id, encoded };
            let mut bytes = Vec::new();
            frame(&mut bytes, &record, 7, 5).unwrap();
            let framed = unframe(&bytes).unwrap();
            prop_assert_eq!((framed.sequence, framed.synced, framed.size), (7, 5, bytes.len()));
            prop_assert_eq!(Record::decode(framed.body).unwrap(), record);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = unframe(&bytes);
            let _ = Record::decode(&bytes);
            let _ = decode_entry(&Bytes::from(bytes));
        }

        #[test]
        fn a_flipped_bit_is_noticed(payload in proptest::collection::vec(any::<u8>(), 1..100), bit in 0usize..800) {
            let record = Record::Entry {
                log_id: log_id(1, 2, 3),
                encoded: encode_entry(&Entry { log_id: log_id(1, 2, 3), payload: EntryPayload::Normal(Payload(payload.into())) }).unwrap(),
            };
            let mut bytes = Vec::new();
            frame(&mut bytes, &record, 1, 0).unwrap();
            let used = HEADER + usize::try_from(u32::from_le_bytes(bytes[..4].try_into().unwrap())).unwrap();
            let bit = bit % (used * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(unframe(&bytes).is_none());
        }
    }

    #[test]
    fn zeros_are_not_a_record() {
        assert_eq!(unframe(&[0; 64]), None);
    }
}
