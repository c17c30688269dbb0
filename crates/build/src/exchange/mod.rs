//! Remote caches: `--cache-from` and `--cache-to`.
//!
//! A cache is stored as a manifest that references all layers and whose config blob lists the step results (see
//! `listing`). An image with an inline cache embeds that listing in its own configuration. A build reads the listings
//! up front and fetches layers lazily, when a step needs them.

mod export;
mod import;
mod listing;
mod options;

use stack_oci::{Digest, Reference};

pub use export::{CacheError, Written};
pub use import::{Imported, document, fetch};
pub use listing::{INLINE, KnownStep, Listing, Steps};
pub use options::{CacheOption, CacheOptions, RequestedTarget};

/// The media type of a listing.
const LISTING: &str = "application/vnd.stack.build-cache.v1+json";

/// The location of a cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheLocation {
    /// A repository in a registry.
    Registry(Reference),
    /// A directory on the client.
    Client {
        /// The client's name for the directory.
        store: String,
        /// The manifest to import.
        digest: Option<Digest>,
    },
}

impl std::fmt::Display for CacheLocation {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Registry(reference) => formatter.write_str(&reference.familiar()),
            Self::Client { store, .. } => formatter.write_str(store.strip_prefix("local:").unwrap_or(store)),
        }
    }
}

/// A cache to export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheTarget {
    pub place: CacheLocation,
    /// Whether to export the layers of all steps instead of only those of the final image.
    pub is_whole: bool,
}
