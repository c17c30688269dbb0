//! Checks that the sandbox protects the machine from tests that run as root.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

/// Runs a shell script as a test, and returns its exit status and output.
fn supervise(timeout_seconds: &str, script: &str) -> (Value, String) {
    supervise_with(&[], timeout_seconds, script)
}

fn supervise_with(options: &[&str], timeout_seconds: &str, script: &str) -> (Value, String) {
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_stack-test-runner"));
    command.args(["supervise", "--root", "--timeout", timeout_seconds, "--directory"]).arg(directory.path());
    command.args(options);
    let output = command.args(["--", "sh", "-c", script]).env("DOCKER_HOST", "unix:///nowhere").output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{text}");
    (serde_json::from_slice::<Value>(&output.stdout).unwrap()["exit"].take(), text)
}

#[test]
fn a_daemon_ends_with_its_test() {
    let (exit, pid) = supervise("120", "setsid sh -c 'sleep 1000 & echo $!'");
    assert_eq!(exit, json!({"Code": 0}));
    assert!(!Path::new(&format!("/proc/{}", pid.trim().parse::<u32>().unwrap())).exists());
}

#[test]
fn a_test_that_hangs_is_killed() {
    assert_eq!(supervise("1", "sleep 1000").0, "Timeout");
}

#[test]
fn a_background_test_has_the_lowest_priority_and_a_limit_of_cpu_time() {
    let (exit, output) = supervise_with(&["--background"], "120", "nice; ulimit -t");
    assert_eq!((exit, &*output), (json!({"Code": 0}), "19\n120\n"));
    assert_eq!(supervise_with(&["--background"], "1", "while :; do :; done").0, "Timeout");
}

#[test]
fn the_checkout_is_read_only_and_the_machine_is_out_of_reach() {
    let script = "test -w . || echo read-only; test -w \"$HOME\" && echo home; echo ${DOCKER_HOST-unset}; ip route";
    assert_eq!(
        supervise("120", script).1,
        "read-only
home
unset
"
    );
}
