//! Test support.
//!
//! Without clocks, threads or disks: [`specs`] builds specifications, [`cluster`] drives the planner, [`lone_agent`]
//! drives an agent, [`fake_host`] is an in-memory host, and [`simulation`] runs whole clusters from a seed.

#![allow(clippy::result_large_err, reason = "a refused command is looked at once, in a test")]
#![allow(
    clippy::expect_used,
    reason = "a part of tests: a broken promise is told by a panic, as in the tests themselves"
)]

pub mod cluster;
pub mod conformance;
pub mod dice;
pub mod fake_host;
pub mod lone_agent;
pub mod simulation;
pub mod specs;
