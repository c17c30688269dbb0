//! Image builds with the real Docker CLI against a real engine.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is how a test fails, in its helpers too")]

#[path = "../../../engine/tests/support/mod.rs"]
mod support;

#[allow(dead_code, reason = "the other tests of clients use the rest")]
#[path = "../clients/served.rs"]
mod served;

mod buildkit;
mod builds;
mod cached;
mod classic;
mod exchanged;
mod failures;
mod language;
mod limits;
mod outputs;
mod platforms;
mod project;
mod repeated_layers;
mod repositories;
mod reproduced;
mod services;
mod ssh_repositories;
