//! The seeds that the tiers of tests run.
#![expect(clippy::unwrap_used, clippy::print_stdout, reason = "part of the tests")]

use std::path::Path;
use std::process::Command;

fn soak(first: u64, count: u64, options: &[&str]) {
    let soak = Path::new(env!("CARGO_BIN_EXE_stack-soak"));
    let programs = ["STACK_PROGRAMS", "RELEASE_PROGRAMS"].into_iter().find_map(std::env::var_os);
    let programs = programs.unwrap_or_else(|| soak.parent().unwrap().into());
    // The checkout is read-only, and shrinking could exceed the timeout.
    let output = tempfile::tempdir().unwrap();
    let status = Command::new(soak)
        .args(["--seeds", &first.to_string(), "--count", &count.to_string(), "--shrink", "0"])
        .args([Path::new("--output"), output.path()])
        .args(options)
        .env("STACK_PROGRAMS", programs)
        .env("BUSYBOX", stack_testenv::busybox())
        .status()
        .unwrap();
    let files = std::fs::read_dir(output.path()).unwrap().map(|entry| entry.unwrap().path());
    for log in files.filter(|path| !status.success() && path.extension().is_some_and(|end| end == "log")) {
        println!("\n{}:\n{}", log.display(), std::fs::read_to_string(&log).unwrap());
    }
    assert!(status.success(), "for a short script: make soak SEEDS=SEED COUNT=1 OPTIONS={}", options.join(" "));
}

#[test]
fn two_minutes_of_cases_keep_their_data() {
    soak(1, 10, &[]);
}

#[test]
fn twenty_minutes_of_cases_keep_their_data() {
    soak(11, 100, &[]);
}

#[test]
fn services_that_are_kept_apart_keep_their_copies() {
    soak(1, 8, &["--apart"]);
}

#[test]
fn volumes_that_fail_over_lose_only_what_is_reported() {
    soak(1, 20, &["--failover"]);
}

#[test]
fn incidents_end_with_the_last_good_release_and_the_right_alerts() {
    stack_testenv::require(&["docker", "nft"]);
    soak(1, 8, &["--incidents"]);
}

#[test]
fn traffic_reaches_its_service_through_every_host() {
    stack_testenv::require(&["pebble"]);
    soak(1, 2, &["--traffic"]);
}
