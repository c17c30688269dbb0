//! The seeds that CI runs. Together they take about a minute.
#![expect(clippy::unwrap_used, reason = "part of the tests")]

use std::path::Path;
use std::process::Command;

fn equals_docker(kind: &str, count: u32) {
    let tester = Path::new(env!("CARGO_BIN_EXE_stack-differential"));
    stack_testenv::require(&["busybox", "runc"]);
    let docker = stack_testenv::tool("new");
    let version = Command::new(docker.join("dockerd")).arg("--version").output().unwrap().stdout;
    let version = String::from_utf8_lossy(&version);
    if !version.contains("version 28.") {
        stack_testenv::skip(format_args!(
            "the deliberate differences are those to Docker 28, not to {}",
            version.trim()
        ));
    }
    let programs = std::env::var_os("STACK_PROGRAMS").unwrap_or_else(|| tester.parent().unwrap().into());
    // Disable shrinking, which could exceed the test timeout.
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
