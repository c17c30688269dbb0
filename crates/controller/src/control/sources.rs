//! Pure. Peer-to-peer image distribution. Each blob is pulled from the registry once, by the first host that requests
//! it. Later hosts fetch it from hosts that have it or are receiving it.
//!
//! The leader tracks blob locations only through these requests. A new leader initially knows only which hosts run an
//! image.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use stack_model::{Digest, NodeId};

/// Entries expire this long after their last query.
const EXPIRY: Duration = Duration::from_secs(600);
/// The maximum number of blobs tracked.
const MAX_BLOBS: usize = 100_000;

/// A blob of an image.
pub type Part = (Digest, Digest);

/// A host's state for one blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holding {
    /// The host has the complete blob.
    Whole,
    /// The host is receiving the blob from this node, or from the registry if `None`.
    Receiving(Option<NodeId>),
}

#[derive(Debug)]
struct Blob {
    hosts: BTreeMap<NodeId, Holding>,
    /// A host failed to pull the blob from the registry.
    failed: bool,
    asked: Instant,
}

/// The hosts that receive or have blobs.
#[derive(Debug, Default)]
pub struct Sources(HashMap<Part, Blob>);

impl Sources {
    /// The host that `asker` should fetch a blob from, or `None` for the registry. `has` lists hosts known to have the
    /// whole image, `passed` those that failed to send it, and `is_up` tells whether a host is reachable.
    pub fn choose(
        &mut self,
        asker: NodeId,
        part: &Part,
        has: &BTreeSet<NodeId>,
        passed: &[NodeId],
        is_up: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Option<NodeId> {
        self.forget(now);
        let blob =
            self.0.entry(part.clone()).or_insert_with(|| Blob { hosts: BTreeMap::new(), failed: false, asked: now });
        blob.asked = now;
        blob.hosts.remove(&asker);
        let usable = |node: &NodeId| *node != asker && !passed.contains(node) && is_up(*node);
        let receiving = blob.hosts.iter().filter(|(node, holding)| match holding {
            Holding::Whole => true,
            // After a registry failure on one host, each host tries the registry itself.
            Holding::Receiving(_) => !blob.failed && !blob.waits_for(**node, asker),
        });
        let candidates: BTreeSet<NodeId> =
            receiving.map(|(node, _)| *node).chain(has.iter().copied()).filter(usable).collect();
        let load =
            |node: NodeId| blob.hosts.values().filter(|holding| **holding == Holding::Receiving(Some(node))).count();
        let is_whole = |node: NodeId| has.contains(&node) || blob.hosts.get(&node) == Some(&Holding::Whole);
        let chosen = candidates.into_iter().min_by_key(|node| (load(*node), !is_whole(*node)));
        blob.hosts.insert(asker, Holding::Receiving(chosen));
        chosen
    }

    /// Records the end of a transfer.
    pub fn ended(&mut self, node: NodeId, part: &Part, received: bool, wrong: &[NodeId]) {
        let Some(blob) = self.0.get_mut(part) else { return };
        for sender in wrong {
            blob.hosts.remove(sender);
        }
        if received {
            blob.hosts.insert(node, Holding::Whole);
        } else if wrong.is_empty() {
            blob.failed |= blob.hosts.remove(&node) == Some(Holding::Receiving(None));
        }
    }

    fn forget(&mut self, now: Instant) {
        if self.0.len() >= MAX_BLOBS {
            self.0.clear();
        }
        self.0.retain(|_, blob| now.saturating_duration_since(blob.asked) < EXPIRY);
    }
}

impl Blob {
    /// Whether `node` is receiving the blob from `other`, directly or indirectly.
    fn waits_for(&self, node: NodeId, other: NodeId) -> bool {
        let mut at = node;
        // No chain is longer than the number of hosts.
        for _ in 0..=self.hosts.len() {
            match self.hosts.get(&at) {
                Some(Holding::Receiving(Some(next))) if *next == other => return true,
                Some(Holding::Receiving(Some(next))) => at = *next,
                _ => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digest(number: u8) -> Digest {
        format!("sha256:{number:064x}").parse().unwrap()
    }

    fn part() -> Part {
        (digest(1), digest(2))
    }

    const fn node(number: u128) -> NodeId {
        NodeId::from_bits(number)
    }

    /// Queries without any host that is known to have the image.
    fn ask(sources: &mut Sources, asker: u128, passed: &[u128]) -> Option<u128> {
        let passed: Vec<NodeId> = passed.iter().copied().map(node).collect();
        let chosen = sources.choose(node(asker), &part(), &BTreeSet::new(), &passed, |_| true, Instant::now());
        chosen.map(|chosen| (1..20).find(|number| node(*number) == chosen).unwrap())
    }

    #[test]
    fn one_host_asks_the_registry_and_the_others_share_the_load() {
        let mut sources = Sources::default();
        assert_eq!(ask(&mut sources, 1, &[]), None);
        assert_eq!(ask(&mut sources, 2, &[]), Some(1));
        assert_eq!(ask(&mut sources, 3, &[]), Some(2));
        assert_eq!(ask(&mut sources, 4, &[]), Some(3));
        sources.ended(node(1), &part(), true, &[]);
        assert_eq!(ask(&mut sources, 5, &[]), Some(4));
        assert_eq!(ask(&mut sources, 6, &[1, 4]), Some(5));
    }

    #[test]
    fn a_lost_source_is_replaced_without_creating_a_cycle() {
        let mut sources = Sources::default();
        assert_eq!(ask(&mut sources, 1, &[]), None);
        assert_eq!(ask(&mut sources, 2, &[]), Some(1));
        assert_eq!(ask(&mut sources, 3, &[]), Some(2));
        // Host 1 is lost. Host 3 waits for host 2, which therefore asks the registry.
        assert_eq!(ask(&mut sources, 2, &[1]), None);
        assert_eq!(ask(&mut sources, 3, &[1]), Some(2));
    }

    #[test]
    fn after_a_registry_failure_each_host_pulls_for_itself() {
        let mut sources = Sources::default();
        assert_eq!(ask(&mut sources, 1, &[]), None);
        assert_eq!(ask(&mut sources, 2, &[]), Some(1));
        sources.ended(node(1), &part(), false, &[]);
        assert_eq!(ask(&mut sources, 2, &[1]), None);
        assert_eq!(ask(&mut sources, 3, &[]), None);
        sources.ended(node(3), &part(), true, &[]);
        assert_eq!(ask(&mut sources, 4, &[]), Some(3));
    }

    #[test]
    fn hosts_that_are_down_or_sent_wrong_content_are_left_out() {
        let mut sources = Sources::default();
        let has = BTreeSet::from([node(7), node(8)]);
        let chosen = sources.choose(node(1), &part(), &has, &[], |host| host != node(7), Instant::now());
        assert_eq!(chosen, Some(node(8)));
        assert_eq!(ask(&mut sources, 2, &[]), Some(1));
        sources.ended(node(2), &part(), false, &[node(1)]);
        assert_eq!(ask(&mut sources, 3, &[]), Some(2));
    }

    #[test]
    fn idle_entries_expire() {
        let mut sources = Sources::default();
        ask(&mut sources, 1, &[]);
        sources.forget(Instant::now() + EXPIRY);
        assert!(sources.0.is_empty());
    }

    proptest! {
        /// For any order of queries and failures, a host's chain of sources ends at the registry or at a complete copy.
        #[test]
        fn every_chain_ends(steps in prop::collection::vec((1..7u128, prop::collection::vec(1..7u128, 0..3), 0..4u8), 1..60)) {
            let mut sources = Sources::default();
            for (asker, passed, step) in steps {
                match step {
                    0 => sources.ended(node(asker), &part(), true, &[]),
                    1 => sources.ended(node(asker), &part(), false, &[]),
                    _ => { ask(&mut sources, asker, &passed); }
                }
                let Some(blob) = sources.0.get(&part()) else { continue };
                for host in blob.hosts.keys() {
                    prop_assert!(!blob.waits_for(*host, *host));
                }
            }
        }
    }
}
