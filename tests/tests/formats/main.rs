//! Pins what is stored, sent and printed, so that no change breaks a release's data, peers or programs.
//!
//! - `golden` compares the names and shapes in the sources with `golden/current.txt` and with each release.
//! - `samples` decodes and re-encodes documents that releases wrote.
//! - `encodings` holds the bytes of binary and hand-written encodings.
//! - `detection` tests that source edits are classified correctly.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod compare;
mod detection;
mod encodings;
mod extract;
mod golden;
mod samples;
mod schema;
