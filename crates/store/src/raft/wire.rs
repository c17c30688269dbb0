//! Pure. The wire format of an append request between controllers.
//!
//! A `u32` header length, the header as JSON (vote, previous log id, commit index), then for each entry a `u32` length
//! and the entry in its on-disk encoding. Numbers are little-endian.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

use super::log::record::{self, DecodeRecordError};
use super::types::{LogId, Types, Vote};

/// The approximate maximum size of a request. Remaining entries are sent with the next one.
const BUDGET: usize = 8 * 1024 * 1024;

#[derive(Serialize, Deserialize)]
struct Header {
    vote: Vote,
    prev_log_id: Option<LogId>,
    leader_commit: Option<LogId>,
}

/// Encodes a request. If not all entries fit, also returns the last one that did.
///
/// # Errors
/// Fails only if serialization fails, which the types rule out.
pub fn encode(request: &AppendEntriesRequest<Types>) -> Result<(Bytes, Option<LogId>), DecodeRecordError> {
    let header = Header { vote: request.vote, prev_log_id: request.prev_log_id, leader_commit: request.leader_commit };
    let header =
        serde_json::to_vec(&header).map_err(|source| DecodeRecordError::Json { what: "an append request", source })?;
    let mut bytes = BytesMut::new();
    put(&mut bytes, &header);
    let mut last = None;
    for entry in &request.entries {
        let encoded = record::encode_entry(entry)?;
        if last.is_some() && bytes.len() + encoded.len() > BUDGET {
            return Ok((bytes.freeze(), last));
        }
        put(&mut bytes, &encoded);
        last = Some(entry.log_id);
    }
    Ok((bytes.freeze(), None))
}

fn put(bytes: &mut BytesMut, part: &[u8]) {
    bytes.put_u32_le(u32::try_from(part.len()).unwrap_or(u32::MAX));
    bytes.extend_from_slice(part);
}

fn take(bytes: &mut Bytes) -> Result<Bytes, DecodeRecordError> {
    let short = |length| DecodeRecordError::Short { what: "an append request", length };
    if bytes.len() < 4 {
        return Err(short(bytes.len()));
    }
    let length = usize::try_from(bytes.get_u32_le()).unwrap_or(usize::MAX);
    if bytes.len() < length {
        return Err(short(bytes.len()));
    }
    Ok(bytes.split_to(length))
}

/// The inverse of [`encode`].
pub fn decode(mut bytes: Bytes) -> Result<AppendEntriesRequest<Types>, DecodeRecordError> {
    let header: Header = serde_json::from_slice(&take(&mut bytes)?)
        .map_err(|source| DecodeRecordError::Json { what: "an append request", source })?;
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        entries.push(record::decode_entry(&take(&mut bytes)?)?);
    }
    Ok(AppendEntriesRequest {
        vote: header.vote,
        prev_log_id: header.prev_log_id,
        entries,
        leader_commit: header.leader_commit,
    })
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::impls::leader_id_adv::LeaderId;
    use proptest::prelude::*;

    use super::*;
    use crate::raft::types::{Entry, Payload};

    fn request(sizes: &[usize]) -> AppendEntriesRequest<Types> {
        let leader_id = LeaderId { term: 4, node_id: u64::MAX };
        let id = |index| LogId { leader_id, index };
        let entries = sizes
            .iter()
            .enumerate()
            .map(|(at, &size)| Entry {
                log_id: id(at as u64 + 1),
                payload: EntryPayload::Normal(Payload(vec![7; size].into())),
            })
            .collect();
        AppendEntriesRequest {
            vote: Vote { leader_id, committed: true },
            prev_log_id: Some(id(0)),
            entries,
            leader_commit: None,
        }
    }

    proptest! {
        #[test]
        fn every_request_round_trips(sizes in proptest::collection::vec(0usize..500, 0..20)) {
            let request = request(&sizes);
            let (bytes, cut) = encode(&request).unwrap();
            prop_assert_eq!(cut, None);
            let back = decode(bytes).unwrap();
            prop_assert_eq!((back.vote, back.prev_log_id, back.entries), (request.vote, request.prev_log_id, request.entries));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let _ = decode(bytes.into());
        }
    }

    #[test]
    fn an_oversized_request_is_split() {
        let request = request(&[BUDGET / 2, BUDGET / 2, 10]);
        let (bytes, cut) = encode(&request).unwrap();
        assert_eq!(cut, Some(request.entries[0].log_id));
        assert_eq!(decode(bytes).unwrap().entries, request.entries[..1]);
    }
}
