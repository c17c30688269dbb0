//! Caches that hosts exchange: `--cache-from` and `--cache-to`.
//!
//! A cache is a manifest with all layers, and a listing (`listing`) as its configuration. Images with an inline cache have the listing
//! in their own configuration. A build reads the listings of the caches that it names first. Layers come when a step needs them.

mod export;
mod import;
mod listing;
mod options;

use stack_oci::{Digest, Reference};

pub use export::{CacheError, Written};
pub use import::{Imported, document, fetch};
pub use listing::{INLINE, Known, Listing, Steps};
pub use options::{AskedTarget, CacheOption, CacheOptions};

/// The media type of a listing.
const LISTING: &str = "application/vnd.stack.build-cache.v1+json";

/// The place of a cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CachePlace {
    /// A repository of a registry.
    Registry(Reference),
    /// A directory of the client.
    Client {
        /// Its name for the client.
        store: String,
        /// The manifest of a cache to read.
        digest: Option<Digest>,
    },
}

impl std::fmt::Display for CachePlace {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Registry(reference) => formatter.write_str(&reference.familiar()),
            Self::Client { store, .. } => formatter.write_str(store.strip_prefix("local:").unwrap_or(store)),
        }
    }
}

/// A cache to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheTarget {
    /// Its place.
    pub place: CachePlace,
    /// Whether it gets the layers of all steps, and not only those of the image.
    pub is_whole: bool,
}
