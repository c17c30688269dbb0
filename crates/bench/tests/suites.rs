//! Suites still run, and yield their rows. No figure is judged.
#![expect(clippy::unwrap_used, reason = "part of the tests")]

use std::process::Command;

use serde_json::Value;
use stack_testenv::namespaced::{programs, text};

fn rows(suite: &str) -> Vec<Value> {
    stack_testenv::require(&["busybox", "docker"]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_stack-bench"));
    command.args(suite.split(' ')).args(["--runs=1", "--no-docker", "--format=json", "--programs"]).arg(programs());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    report["rows"].as_array().unwrap().iter().map(|row| row["work"].clone()).collect()
}

#[test]
fn the_phases_of_a_start_are_read_from_the_log() {
    assert!(rows("phases").contains(&"network".into()));
}

#[test]
fn suites_without_peers_have_all_rows() {
    for (suite, count) in [
        ("containers --quick", 19),
        ("builds --quick", 2),
        ("edits", 2),
        ("images --megabytes=8 --files=80 --hosts=2", 6),
    ] {
        assert_eq!(rows(suite).len(), count, "{suite}");
    }
}
