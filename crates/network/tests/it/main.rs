//! The integration tests of this crate. One program, because each is compiled and linked separately.

mod bridges;
mod dns;
mod namespace;
mod overlay;
