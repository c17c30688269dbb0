//! The integration tests of this crate. One program, because each is compiled and linked separately.

mod bucket;
mod providers;
