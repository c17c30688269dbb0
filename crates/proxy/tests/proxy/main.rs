//! The real proxy between real clients and servers on loopback.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod backends;
mod clients;
mod harness;
mod independence;
mod logins;
mod nginx;
mod options;
mod requests;
mod streams;
mod tls;
