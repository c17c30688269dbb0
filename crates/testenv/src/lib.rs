//! Finds the programs and data that a test needs, or skips the test. Provides [`namespaced`] clusters, a [`registry`], and the
//! [`root`] filesystem of an image. It links no crate of the product, so that a change there rebuilds only its own tests.
//!
//! libtest cannot skip a test at run time, and an early return would count as a pass. [`skip`] therefore panics with a marker.
//! `stack-test-runner` reports that as a skip; plain `cargo test` reports a failure with the same reason.

#![allow(clippy::expect_used, reason = "a panic is how a test fails, in its helpers too")]

pub mod namespaced;
pub mod registry;
pub mod root;
pub mod sandbox;

use std::path::{Path, PathBuf};
use std::process::Command;

/// The start of the panic message of a skipped test.
pub const SKIP_MARKER: &str = "SKIPPED: ";

/// Ends the test as skipped. Unwinding runs its clean-up.
#[track_caller]
pub fn skip(reason: impl std::fmt::Display) -> ! {
    panic!("{SKIP_MARKER}{reason}")
}

/// The root of the checkout.
#[must_use]
pub fn repository() -> &'static Path {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.ancestors().nth(2).unwrap_or(manifest)
}

/// libfaketime, for `LD_PRELOAD`. The `faketime` program would remain the parent and receive the signals. It also fails if a killed
/// process with the same pid has left its semaphore.
#[must_use]
#[track_caller]
pub fn libfaketime() -> PathBuf {
    let path = PathBuf::from(format!("/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1", std::env::consts::ARCH));
    if !path.exists() {
        skip("libfaketime is not installed: run `make test-packages`");
    }
    path
}

/// The directory that the test setup scripts populate.
#[must_use]
pub fn tools() -> PathBuf {
    repository().join("target/clients")
}

/// A file or directory under [`tools`]. If it is missing, skips the test with the reason that the setup recorded next
/// to it.
#[must_use]
#[track_caller]
pub fn tool(name: &str) -> PathBuf {
    let path = tools().join(name);
    if !path.exists() {
        let top = name.split('/').next().unwrap_or(name);
        let reason = |name: &str| std::fs::read_to_string(tools().join(format!("{name}.missing"))).ok();
        let reason = reason(name).or_else(|| reason(top)).unwrap_or_else(|| "run `make test-packages`".to_owned());
        skip(format_args!("target/clients/{name} is missing: {}", reason.trim()));
    }
    path
}

/// Skips the test unless [`tool`] finds it. For tests that need it only after their set-up.
#[track_caller]
pub fn require_tool(name: &str) {
    drop(tool(name));
}

/// A command for a program that the setup unpacks instead of installing. Skips the test if it is missing.
#[must_use]
#[track_caller]
pub fn command(program: &str) -> Command {
    Command::new(tool(&format!("bin/{program}")))
}

/// Skips the test unless these programs are unpacked. For tests that find them in `PATH`, which the test runner sets.
#[track_caller]
pub fn require(programs: &[&str]) {
    for program in programs {
        let _ = tool(&format!("bin/{program}"));
    }
}

/// The static BusyBox that test images are made of.
#[must_use]
#[track_caller]
pub fn busybox() -> PathBuf {
    tool("bin/busybox")
}

/// Test data that is not part of the repository: below `STACK_SHARED`, or below `shared` beside the checkout.
#[must_use]
pub fn find_shared(name: &str) -> Option<PathBuf> {
    let root = std::env::var_os("STACK_SHARED").map_or_else(|| repository().with_file_name("shared"), PathBuf::from);
    Some(root.join(name)).filter(|path| path.exists())
}

/// Like [`find_shared`], but skips the test if the data is missing.
#[must_use]
#[track_caller]
pub fn shared(name: &str) -> PathBuf {
    match find_shared(name) {
        Some(path) => path,
        None => skip(format_args!("{name} is not part of the repository, and is not in STACK_SHARED or ../shared")),
    }
}
