//! The drain of an empty node, with a mock of the daemon that fails one request.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::sync::mpsc;

use serde_json::json;
use stack_api::ErrorCode;
use stack_model::{NodeDescription, NodeId, Timestamp};
use tempfile::TempDir;

/// Whether the drain succeeds if the request with this index fails, and the paths of all its requests.
fn drain(options: &[&str], failing: usize, code: ErrorCode) -> (bool, Vec<String>) {
    let home = TempDir::new().unwrap();
    let socket = home.path().join("socket");
    let (listener, (sender, paths)) = (UnixListener::bind(&socket).unwrap(), mpsc::channel());
    let node = json!({
        "id": NodeId::from_bits(1), "name": "one", "address": "127.0.0.1:1", "role": "worker", "leader": false,
        "availability": "active", "readiness": "ready", "readiness_since": Timestamp(0), "labels": {},
        "description": NodeDescription::default(), "tasks": 0, "cpu_reserved_millis": 0, "memory_reserved_bytes": 0,
    });
    std::thread::spawn(move || {
        let mut answered = Vec::new();
        for connection in listener.incoming() {
            let (mut connection, mut head) = (BufReader::new(connection.unwrap()), String::new());
            while connection.read_line(&mut head).unwrap() > 2 {}
            let Some(path) = head.split([' ', '?']).nth(1) else { continue };
            sender.send(path.to_owned()).unwrap();
            let (status, body) = match path {
                _ if answered.len() == failing => (code.status(), json!({"code": code, "message": "failed"})),
                _ if path.ends_with("/nodes/one") => (200, node.clone()),
                _ => (200, json!([])),
            };
            let length = body.to_string().len();
            let response = format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
            connection.get_mut().write_all(response.as_bytes()).unwrap();
            // Closing it with an unread body would reset it.
            answered.push(connection);
        }
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_stack"));
    command.env("HOME", home.path()).arg("--socket").arg(&socket).args(["node", "drain", "one"]).args(options);
    (command.output().unwrap().status.success(), paths.try_iter().collect())
}

#[test]
fn a_drain_takes_no_failed_listing_for_an_empty_one() {
    for options in [&[][..], &["--move-volumes"], &["--move-volumes", "--wait"]] {
        let (succeeded, paths) = drain(options, usize::MAX, ErrorCode::Internal);
        assert!(succeeded && paths.iter().any(|path| path.ends_with("/volumes")), "{paths:?}");
        for (index, path) in paths.iter().enumerate() {
            assert!(!drain(options, index, ErrorCode::Internal).0, "{options:?}: {index} of {paths:?}");
            if path.ends_with("/volumes") || path.ends_with("/images") {
                // A leader change, and an older controller.
                for code in [ErrorCode::Unavailable, ErrorCode::NotFound] {
                    assert!(drain(options, index, code).0, "{options:?}, {code:?}: {index} of {paths:?}");
                }
            }
        }
    }
}
