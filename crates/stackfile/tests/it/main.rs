//! The integration tests of this crate. One program, because each is compiled and linked separately.

mod diagnostics;
mod import;
mod json_schema;
mod mutations;
mod parse;
mod properties;
mod real_files;
mod reference;
