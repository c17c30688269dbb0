//! Tests of the registry over real connections, with an in-memory catalogue.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "what fails here fails the test")]

mod access;
mod clients;
mod conformance;
mod mirror;
mod requests;
mod support;
mod uploads;
