//! The bytes of binary and hand-written encodings, which the sources do not declare. Releases read and write exactly
//! these, so add cases but never change one.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use stack_api::tasks::{Frame, Frames, WindowSize};
use stack_api::views::OutputStream;
use stack_shim::stream::Packet;
use stack_shim::{log_record, protocol, stream};
use stack_store::raft::log::record::Record;
use stack_store::raft::types::SnapshotMeta;
use stack_store::raft::{log, wire};

const LOG_ID: &str = r#"{"leader_id":{"term":2,"node_id":7},"index":5}"#;
const VOTE: &str = r#"{"leader_id":{"term":2,"node_id":7},"committed":true}"#;

#[track_caller]
fn round_trip<T: DeserializeOwned + Serialize>(json: &str) -> T {
    let value = serde_json::from_str(json).unwrap();
    assert_eq!(serde_json::to_string(&value).unwrap(), json);
    value
}

#[test]
fn identifiers_names_and_keys() {
    assert_eq!(round_trip::<stack_model::NodeId>(r#""000000000000000000000001z""#).bits(), 71);
    round_trip::<stack_model::TaskId>(r#""9ejq29up6rxvfjgoe3dawmgew""#);
    round_trip::<stack_model::ProposalId>(r#""9ejq29up6rxvfjgoe3dawmgew""#);
    round_trip::<stack_model::ServiceKey>(r#""shop/web""#);
    assert_eq!(round_trip::<stack_model::Content>(r#""+/8=""#).0, [0xfb, 0xff]);
    let empty = r#""sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855""#;
    assert_eq!(round_trip::<stack_model::Digest>(empty), stack_model::Digest::of(b""));
    let key = format!(r#""{}8=""#, "/".repeat(42));
    assert_eq!(round_trip::<stack_tunnel::PrivateKey>(&key).as_bytes(), &[0xff; 32]);
    assert_eq!(round_trip::<stack_tunnel::PublicKey>(&key).as_bytes(), &[0xff; 32]);
}

/// Their JSON comes from openraft's types, so updating that crate can change it.
#[test]
fn raft_records_and_snapshot_metadata() {
    for (kind, json, record) in [
        (2, VOTE, Record::Vote(round_trip(VOTE))),
        (3, "null", Record::Truncate(None)),
        (3, LOG_ID, Record::Truncate(round_trip(LOG_ID))),
        (4, LOG_ID, Record::Purge(round_trip(LOG_ID))),
        (5, LOG_ID, Record::Committed(round_trip(LOG_ID))),
    ] {
        let body = [&[kind], json.as_bytes()].concat();
        assert_eq!(Record::decode(&body).unwrap(), record);
        let mut framed = Vec::new();
        log::record::frame(&mut framed, &record, 1, 0).unwrap();
        assert_eq!(log::record::unframe(&framed).unwrap().body, body);
    }
    let member = json!({"node": "77443h0bsapk94lpw5uyvhb4p", "address": "192.0.2.10:4600"});
    let membership = json!({"configs": [[7]], "nodes": {"7": member}});
    round_trip::<SnapshotMeta>(&format!(
        r#"{{"last_log_id":{LOG_ID},"last_membership":{{"log_id":{LOG_ID},"membership":{membership}}},"snapshot_id":""}}"#
    ));
}

#[test]
fn raft_append_request() {
    let header = format!(r#"{{"vote":{VOTE},"prev_log_id":{LOG_ID},"leader_commit":null}}"#);
    let entry = b"\x02\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x01{}";
    let with_length = |part: &[u8]| [&u32::try_from(part.len()).unwrap().to_le_bytes(), part].concat();
    let bytes = [with_length(header.as_bytes()), with_length(entry)].concat();
    let request = wire::decode(bytes.clone().into()).unwrap();
    let id = request.entries[0].log_id;
    assert_eq!((id.leader_id.term, id.leader_id.node_id, id.index), (2, 7, 6));
    assert_eq!(wire::encode(&request).unwrap().0, bytes);
}

#[test]
fn task_stream_frames() {
    let cases: [(Frame, &[u8]); 9] = [
        (Frame::Begin("{}".into()), b"\x00\0\0\0\x02{}"),
        (Frame::Input("in".into()), b"\x01\0\0\0\x02in"),
        (Frame::EndOfInput, b"\x02\0\0\0\0"),
        (Frame::Resize(WindowSize { rows: 24, columns: 258 }), b"\x03\0\0\0\x04\0\x18\x01\x02"),
        (Frame::Signal(15), b"\x04\0\0\0\x01\x0f"),
        (Frame::Detach, b"\x05\0\0\0\0"),
        (Frame::Output("out".into()), b"\x10\0\0\0\x03out"),
        (Frame::Error("err".into()), b"\x11\0\0\0\x03err"),
        (Frame::End("{}".into()), b"\x12\0\0\0\x02{}"),
    ];
    for (frame, bytes) in cases {
        assert_eq!(frame.encode(), bytes, "{frame:?}");
        let mut frames = Frames::default();
        frames.push(bytes);
        assert_eq!(frames.take(), Ok(Some(frame)));
    }
}

#[test]
fn task_log_records() {
    for (stream, is_partial, flags) in [(OutputStream::Stdout, true, 2), (OutputStream::Stderr, false, 1)] {
        let mut bytes = Vec::new();
        stack_api::task_log::write_record(258, stream, "hi", is_partial, &mut bytes);
        assert_eq!(bytes, [&b"\x02\0\0\0\x02\x01\0\0\0\0\0\0"[..], &[flags], b"hi"].concat());
    }
}

#[test]
fn shim_frames_and_packets() {
    let (request, bytes) = (protocol::Request::Signal { number: 15 }, b"\0\0\0\x18{\"Signal\":{\"number\":15}}");
    assert_eq!(protocol::encode(&request).unwrap(), bytes);
    assert_eq!(protocol::read_frame(&mut &bytes[..]).unwrap(), Some(request));
    for (packet, kind) in [(Packet::Input, 0), (Packet::Output, 1), (Packet::Error, 2), (Packet::EndOfInput, 3)] {
        assert_eq!(stream::header(packet, 258).unwrap(), [kind, 0, 0, 1, 2]);
        assert_eq!(stream::read_header([kind, 0, 0, 1, 2]).unwrap(), (packet, 258));
    }
}

#[test]
fn container_log_files() {
    let record = log_record::Record { time: 258, stream: log_record::Stream::Stderr, output: b"hi\n" };
    let bytes = b"\x03\0\0\0\x02\x01\0\0\0\0\0\0\x82\x62\x05\x8b\xdehi\n\x03\0\0\0";
    let mut written = Vec::new();
    log_record::encode(&record, &mut written);
    assert_eq!(written, bytes);
    assert_eq!(log_record::decode(bytes), Ok((record, bytes.len())));
    assert_eq!(log_record::file_name(12), "0000000012.log");
    assert_eq!(log_record::compressed_name(12), "0000000012.log.gz");
}
