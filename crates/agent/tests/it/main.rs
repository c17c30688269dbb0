//! The integration tests of this crate. One program, because each is compiled and linked separately.

mod conformance;
mod engine_host;
mod promises;
mod properties;
