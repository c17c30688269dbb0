//! Pure. The hosts that keep copies of the cluster's images.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdSet;
use stack_model::{Availability, Digest, ManifestSummary, NodeId, Readiness, Timestamp};

use super::{StoredManifest, is_mirrored, is_shipped, path_of_name, user};
use crate::state::State;

/// The time allowed for a host to restart.
pub const RESTART: Duration = Duration::from_secs(60);

/// The manifests that exist only in the cluster, each with its repository.
pub fn own(state: &State) -> impl Iterator<Item = (&String, &Digest, &StoredManifest)> {
    state.images.repositories.iter().filter(|(name, _)| !is_mirrored(name)).flat_map(move |(name, repository)| {
        repository.manifests.iter().filter_map(move |digest| Some((name, digest, state.images.manifests.get(digest)?)))
    })
}

/// Describes the tagged or in-use images whose only copy is on `node`. If `node` is `None`, describes the in-use images
/// that have no copy at all.
#[must_use]
pub fn needed_only_on(state: &State, node: Option<NodeId>) -> BTreeSet<String> {
    let name = |(name, digest, _): (&String, &Digest, &StoredManifest)| {
        let service = user(state, digest);
        if is_shipped(state, digest) {
            return service.map(|service| format!("the files of the relative mounts of {service}"));
        }
        let leads_to_it = |tagged: &Digest| {
            tagged == digest
                || state.images.manifests.get(tagged).is_some_and(|index| index.summary.manifests.contains(digest))
        };
        let tag = state.images.repositories.get(name)?.tags.iter().find(|(_, tagged)| leads_to_it(tagged));
        match tag.filter(|_| node.is_some() || service.is_some()) {
            Some((tag, _)) => Some(format!("{}:{tag}", path_of_name(name))),
            None => service.map(|_| format!("{}@{digest}", path_of_name(name))),
        }
    };
    own(state).filter(|(.., stored)| stored.holders.iter().eq(node.iter())).filter_map(name).collect()
}

/// The copies that hosts have yet to make, with their sizes in bytes.
pub fn unfinished(state: &State) -> impl Iterator<Item = ((Digest, NodeId), u64)> {
    state.images.manifests.iter().flat_map(|(digest, stored)| {
        let missing = stored.keepers.iter().filter(|node| !stored.holders.contains(*node));
        missing.map(move |node| ((digest.clone(), *node), stored.summary.blobs.values().sum()))
    })
}

/// Whether a host is eligible to store copies.
fn takes(node: &stack_model::Node) -> bool {
    node.availability != Availability::Drain && node.description.protocol >= stack_model::node::PROTOCOL_0_2
}

/// The number of copies that an image can have now, at most `copies`.
#[must_use]
pub fn possible_copies(state: &State, copies: usize) -> usize {
    let able = state.nodes.values().filter(|node| state.is_up(node.id) && takes(node)).count();
    copies.min(able).max(1)
}

/// Returns the new keepers of each manifest whose placement changes: `copies` hosts, or all hosts if there are fewer.
///
/// A host keeps its copy until enough others have one. A host that has just gone down may only be restarting, so its
/// copies still count for [`RESTART`]. After that, the host stays a keeper only if no other copy exists.
///
/// `stalled` lists copies that take too long, for example because of a full disk. One extra host is chosen for each.
#[must_use]
pub fn place(
    state: &State,
    copies: usize,
    stalled: &BTreeSet<(Digest, NodeId)>,
    now: Timestamp,
) -> BTreeMap<Digest, BTreeSet<NodeId>> {
    let (up, down): (Vec<_>, Vec<_>) = state
        .nodes
        .values()
        .filter(|node| takes(node) && !state.is_pending(node.id))
        .partition(|node| node.readiness == Readiness::Ready);
    let restarting: BTreeSet<NodeId> = down
        .into_iter()
        .filter(|node| now.since(node.readiness_since).to_duration() < RESTART)
        .map(|node| node.id)
        .collect();
    let mut changes = BTreeMap::new();
    for (digest, stored) in &state.images.manifests {
        let has = |node: &NodeId| stored.holders.contains(node);
        let mut chosen: Vec<NodeId> = up.iter().map(|node| node.id).collect();
        chosen.extend(restarting.iter().copied().filter(has));
        let lacks_copies = chosen.iter().filter(|node| has(node)).count() < copies;
        let extra =
            stored.keepers.iter().filter(|node| lacks_copies && stalled.contains(&(digest.clone(), **node))).count();
        let desired = (copies.max(1) + extra).min(chosen.len());
        // Prefer hosts that have the image, then those fetching it, then order by hash to spread the load.
        chosen.sort_by_key(|node| (!has(node), !stored.keepers.contains(node), share(digest, *node)));
        chosen.truncate(desired);
        let mut keepers: BTreeSet<NodeId> = chosen.into_iter().collect();
        // A copy on a host that is down does not justify dropping another one.
        let is_up = |node: &NodeId| up.iter().any(|other| other.id == *node);
        if keepers.is_empty() || !keepers.iter().all(|node| has(node) && is_up(node)) {
            keepers.extend(stored.holders.iter().filter(|node| state.nodes.contains_key(*node)));
        }
        // Reports lag. A host that is fetching its copy and one that is removing it would otherwise swap places for ever.
        let is_fetching = |node: &&NodeId| is_up(node) && !has(node) && !stalled.contains(&(digest.clone(), **node));
        keepers.extend(stored.keepers.iter().filter(is_fetching));
        // Keep pending hosts: it is not yet known whether they can replicate their copies.
        keepers.extend(stored.holders.iter().filter(|node| state.is_pending(**node)));
        if !keepers.is_empty() && !keepers.iter().eq(stored.keepers.iter()) {
            changes.insert(digest.clone(), keepers);
        }
    }
    changes
}

/// A deterministic hash of a digest and a node.
fn share(digest: &Digest, node: NodeId) -> u64 {
    let text = format!("{node}{digest}");
    // FNV-1a: fast and uniform enough.
    text.bytes().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01B3))
}

/// Clears the holders after a restore, because copies may have moved. Each host then reports its own immediately.
pub(crate) fn forget_holders(state: &mut State) {
    for digest in state.images.manifests.keys().cloned().collect::<Vec<_>>() {
        if let Some(stored) = state.images.manifests.get_mut(&digest) {
            stored.holders.clear();
        }
    }
}

pub(crate) fn set_keepers(state: &mut State, copies: BTreeMap<Digest, BTreeSet<NodeId>>) -> bool {
    let revision = state.revision;
    let mut any = false;
    for (digest, nodes) in copies {
        let nodes: OrdSet<NodeId> = nodes.into_iter().filter(|node| state.nodes.contains_key(node)).collect();
        if let Some(stored) = state.images.manifests.get_mut(&digest)
            && !nodes.is_empty()
            && stored.keepers != nodes
        {
            stored.keepers = nodes;
            any = true;
        }
    }
    if any {
        state.images.generation = revision;
    }
    any
}

/// The manifests that a host should have copies of. A host keeps an existing copy until one of the keepers has that
/// manifest.
#[must_use]
pub fn copies_of(state: &State, node: NodeId) -> BTreeMap<Digest, Arc<ManifestSummary>> {
    let is_kept = |stored: &StoredManifest| {
        let is_safe = || stored.keepers.iter().any(|keeper| stored.holders.contains(keeper));
        stored.keepers.contains(&node) || (stored.holders.contains(&node) && !is_safe())
    };
    let kept = state.images.manifests.iter().filter(|(_, stored)| is_kept(stored));
    kept.map(|(digest, stored)| (digest.clone(), Arc::clone(&stored.summary))).collect()
}
