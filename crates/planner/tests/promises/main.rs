//! Planner guarantees: examples and property tests. One binary, so that it is linked only once.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::result_large_err,
    reason = "a test that cannot go on fails"
)]

mod deploys;
mod edits;
mod encryption;
mod events;
mod files;
mod gates;
mod guests;
mod history;
mod images;
mod jobs;
mod limits;
mod moves;
mod networks;
mod properties;
mod recovery;
mod relative;
mod services;
mod standby;
mod successors;
mod swarm_options;
mod volumes;
