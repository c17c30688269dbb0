//! The integration tests of this crate. One program, because each is compiled and linked separately.

mod delivery;
mod paths;
mod rules;
