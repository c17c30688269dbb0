//! Derives the schema from the sources. Unlike samples, this covers private types, every variant, and released commits
//! without building them. Unknown syntax is an error, so nothing is silently skipped.

mod attributes;
mod command_line;
mod literals;
mod routes;
mod serde_types;
mod sources;

use std::path::Path;

use self::sources::Sources;
use crate::schema::Schema;

/// The schema of the crates in a directory.
pub fn schema(crates: &Path) -> Schema {
    let sources = Sources::read(crates);
    let mut schema = Schema::default();
    serde_types::extract(&sources, &mut schema);
    command_line::extract(&sources, &mut schema);
    routes::extract(&sources, &mut schema);
    literals::extract(&sources, &mut schema);
    schema
}
