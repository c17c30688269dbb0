//! The seeds that continuous integration runs. They take about a minute together.
#![expect(clippy::unwrap_used, clippy::print_stderr, reason = "part of the tests")]

use std::path::Path;
use std::process::Command;

fn equals_docker(kind: &str, count: u32) {
    let tester = Path::new(env!("CARGO_BIN_EXE_stack-differential"));
    let docker = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/clients/new");
    if !docker.join("dockerd").exists() {
        assert!(std::env::var_os("CI").is_none(), "continuous integration needs dockerd: run scripts/test-clients");
        eprintln!("SKIPPED: there is no dockerd; scripts/test-clients brings it");
        return;
    }
    let programs = std::env::var_os("STACK_PROGRAMS").unwrap_or_else(|| tester.parent().unwrap().into());
    // Without shrinking, which could outlast the timeout of the test.
    let status = Command::new(tester)
        .args(["--kind", kind, "--count", &count.to_string(), "--jobs", "2", "--shrink", "0"])
        .env("STACK_PROGRAMS", programs)
        .env("DOCKER_PROGRAMS", docker)
        .status()
        .unwrap();
    assert!(status.success(), "for small cases: make differential KIND={kind} COUNT={count}");
}

#[test]
fn builds_equal_those_of_docker() {
    equals_docker("builds", 12);
}

#[test]
fn containers_equal_those_of_docker() {
    equals_docker("containers", 100);
}
