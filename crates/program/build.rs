//! Finds the commit: from `STACK_COMMIT`, for builds without git, or from the checkout.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Returns the commit, and registers the files that change on checkout as build inputs.
fn checked_out() -> Option<String> {
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    Some(commit)
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=STACK_COMMIT");
    let reported = std::env::var("STACK_COMMIT").ok().filter(|commit| !commit.is_empty());
    // Development builds omit the commit, so that committing does not trigger a rebuild.
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = reported.or_else(|| is_release.then(checked_out).flatten()).unwrap_or_else(|| "dev".to_owned());
    println!("cargo::rustc-env=STACK_COMMIT={commit}");
}
