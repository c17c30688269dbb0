//! Pure. Where the cluster's registry finds a blob.

use imbl::OrdSet;
use stack_model::{Digest, NodeId};
use stack_planner::State;

/// The manifest that contains a blob, and the hosts that have it. `digest` identifies a blob or a manifest.
#[must_use]
pub fn locate<'a>(state: &'a State, digest: &Digest) -> Option<(&'a Digest, u64, &'a OrdSet<NodeId>)> {
    let manifests = &state.images.manifests;
    if let Some((found, stored)) = manifests.get_key_value(digest) {
        return Some((found, stored.summary.bytes, &stored.holders));
    }
    let with = manifests
        .iter()
        .filter_map(|(manifest, stored)| Some((manifest, *stored.summary.blobs.get(digest)?, &stored.holders)));
    let mut first = None;
    for found in with {
        if found.2.iter().any(|node| state.is_up(*node)) {
            return Some(found);
        }
        first.get_or_insert(found);
    }
    first
}
