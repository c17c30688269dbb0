//! Interactive containers, with the Docker CLI and equivalent raw requests: run, attach, exec and TTYs.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is how a test fails, in its helpers too")]

#[path = "../../../engine/tests/support/mod.rs"]
mod support;

mod attaching;
mod compatibility;
mod exec;
mod host_options;
mod requests;
mod runs;
mod served;
mod terminals;
