//! Pure. Rules for signed images: which images need a signature, and by which keys.

use serde::{Deserialize, Serialize};
use stack_model::Timestamp;

/// Requires matching images to be signed by this key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrustRule {
    /// The public key, PEM.
    pub key: String,
    /// Repository patterns, written as in a stack file (`team/*`); `*` matches any characters. Empty matches all
    /// images.
    pub images: Vec<String>,
    pub created_at: Timestamp,
}
