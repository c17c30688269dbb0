//! The integration tests of this crate. One program, because each is compiled and linked separately.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is how a test fails, in its helpers too")]

#[allow(dead_code, reason = "the tests of the registry use the rest")]
#[path = "../../../registry/tests/registry/support.rs"]
mod cluster;
#[path = "../../../engine/tests/support/mod.rs"]
mod support;

mod building;
mod clients;
mod interactive;
