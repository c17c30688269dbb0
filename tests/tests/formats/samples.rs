//! Decodes and re-encodes what released daemons wrote. Nothing may be rejected, lost or changed.
//!
//! `format-2/records.tar.xz` contains files from the 859bf71 host, and the decrypted `cluster.age` as
//! `cluster-backup.json`. Records with private types are opened by the daemon itself, in `crashes/earlier`.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use stack_shim::log_record;
use stack_store::raft::log::record::{self, Record};

const ARCHIVES: [&str; 2] = ["format-1/host.tar.xz", "format-2/records.tar.xz"];
const SEGMENT_HEADER: usize = 24;

/// The names and contents of the matching files from all releases. At least one must match.
fn files(matches: impl Fn(&str) -> bool) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    for archive in ARCHIVES {
        let file = File::open(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crashes/earlier").join(archive));
        let mut entries = tar::Archive::new(lzma_rust2::XzReader::new(std::io::BufReader::new(file.unwrap()), false));
        for mut entry in entries.entries().unwrap().map(Result::unwrap) {
            let name = format!("{archive}: {}", entry.path().unwrap().display());
            if matches(&name) {
                let mut content = Vec::new();
                entry.read_to_end(&mut content).unwrap();
                files.push((name, content));
            }
        }
    }
    assert!(!files.is_empty(), "no sample matches");
    files
}

/// The only allowed difference is new members in objects.
fn assert_kept(location: &str, stored: &Value, written: Option<&Value>) {
    match (stored, written) {
        (Value::Object(stored), Some(Value::Object(written))) => {
            stored.iter().for_each(|(key, value)| assert_kept(&format!("{location}.{key}"), value, written.get(key)));
        }
        (Value::Array(stored), Some(Value::Array(written))) if stored.len() == written.len() => {
            for (index, (stored, written)) in stored.iter().zip(written).enumerate() {
                assert_kept(&format!("{location}[{index}]"), stored, Some(written));
            }
        }
        _ => assert_eq!(Some(stored), written, "{location} is written differently"),
    }
}

fn round_trip<T: DeserializeOwned + Serialize>(location: &str, stored: &[u8]) {
    let decoded: T = serde_json::from_slice(stored).unwrap_or_else(|error| panic!("{location} is refused: {error}"));
    let written = serde_json::from_slice(&serde_json::to_vec(&decoded).unwrap()).unwrap();
    assert_kept(location, &serde_json::from_slice(stored).unwrap(), Some(&written));
}

fn round_trip_files<T: DeserializeOwned + Serialize>(suffix: &str) {
    files(|name| name.ends_with(suffix)).iter().for_each(|(name, content)| round_trip::<T>(name, content));
}

#[test]
fn raft_logs() {
    for (name, segment) in files(|name| name.contains("raft-") && name.ends_with(".log")) {
        let mut rest = &segment[SEGMENT_HEADER..];
        let mut commands = 0;
        while let Some(framed) = record::unframe(rest) {
            let location = format!("{name}, record {}", framed.sequence);
            let decoded = Record::decode(framed.body).expect(&location);
            let mut written = Vec::new();
            record::frame(&mut written, &decoded, framed.sequence, framed.synced).unwrap();
            assert!(written == rest[..framed.size], "{location} is written differently");
            rest = &rest[framed.size..];

            let Record::Entry { encoded, .. } = decoded else { continue };
            let entry = record::decode_entry(&encoded).expect(&location);
            assert_eq!(record::encode_entry(&entry).unwrap(), encoded, "{location}");
            // Term, leader and index come first, then 1 for a proposal.
            if let [1, proposal @ ..] = &encoded[24..] {
                let proposal: Value = serde_json::from_slice(proposal).unwrap();
                round_trip::<stack_planner::Command>(&location, proposal["command"].to_string().as_bytes());
                commands += 1;
            }
        }
        assert!(commands > 0 && rest.iter().all(|byte| *byte == 0), "{name} is not read to its end");
    }
}

#[test]
fn cluster_backup_and_its_state() {
    for (name, content) in files(|name| name.ends_with("cluster-backup.json")) {
        round_trip::<stack_api::recovery::ClusterBackup>(&name, &content);
        let backup: stack_api::recovery::ClusterBackup = serde_json::from_slice(&content).unwrap();
        round_trip::<stack_planner::State>(&name, backup.state.get().as_bytes());
    }
}

#[test]
fn files_of_a_node() {
    round_trip_files::<stack_identity::NodeIdentity>("identity.json");
    round_trip_files::<stack_model::Assignment>("agent/assignment.json");
    round_trip_files::<stack_agent::Memory>("agent/memory.json");
    round_trip_files::<stack_agent::HostNetworks>("agent/networks.json");
}

#[test]
fn files_of_a_shim() {
    round_trip_files::<stack_shim::protocol::ExitRecord>("exit.json");
    for (name, log) in files(|name| name.contains("/logs/") && name.ends_with(".log")) {
        let mut written = Vec::new();
        while written.len() < log.len() {
            let (record, _) = log_record::decode(&log[written.len()..]).expect(&name);
            log_record::encode(&record, &mut written);
        }
        assert_eq!(written, log, "{name}");
    }
}
