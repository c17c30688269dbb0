//! Probes the paths to the hosts that have containers, a few in each round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use stack_model::NodeId;
use stack_model::alert::BrokenPath;
use tokio::sync::watch;

use super::{Fault, PathKey, paths, probe};
use crate::reconcile::networks::Networks;

const INTERVAL: Duration = Duration::from_secs(5);
/// It bounds the cost for a host in a cluster of any size.
const PATHS_PER_ROUND: usize = 8;
/// Longer than a new member of a network or a lost WireGuard handshake needs.
const FAILED_ROUNDS: u32 = 3;
const DISCARD_PORT: u16 = 9;

/// Pure. The paths that have failed in the last round, and where the next one continues.
struct Rounds {
    failures: BTreeMap<PathKey, (Fault, u32)>,
    last: PathKey,
}

impl Rounds {
    /// Each host starts behind itself, so that all hosts are probed soon.
    fn new(own: NodeId) -> Self {
        Self { failures: BTreeMap::new(), last: PathKey { node: own, is_encrypted: true } }
    }

    /// Those that have failed, then the others in turn.
    fn choose(&mut self, all: &BTreeSet<PathKey>) -> Vec<PathKey> {
        let mut chosen: Vec<PathKey> = self.failures.keys().filter(|key| all.contains(key)).copied().collect();
        let last = self.last;
        let others = all.iter().filter(|key| **key > last).chain(all.range(..=last));
        for &key in others.filter(|key| !self.failures.contains_key(key)).take(PATHS_PER_ROUND - chosen.len()) {
            chosen.push(key);
            self.last = key;
        }
        chosen
    }

    /// Returns the paths whose failure has lasted.
    fn record(&mut self, results: Vec<(PathKey, Result<(), Fault>)>) -> BTreeSet<BrokenPath> {
        let before = std::mem::take(&mut self.failures);
        for (key, result) in results {
            let count = before.get(&key).map_or(1, |(_, count)| count.saturating_add(1));
            self.failures.extend(result.err().map(|fault| (key, (fault, count))));
        }
        let lasting = self.failures.iter().filter(|(_, (_, count))| *count >= FAILED_ROUNDS);
        let broken = lasting.map(|(key, (fault, _))| BrokenPath {
            to: key.node,
            encrypted: key.is_encrypted,
            only_large_packets: *fault == Fault::LargePacketsLost,
        });
        broken.collect()
    }
}

/// Keeps `broken` current. Never returns.
pub async fn monitor(own: NodeId, networks: Networks, broken: watch::Sender<BTreeSet<BrokenPath>>) {
    let mut rounds = Rounds::new(own);
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut paths = networks.with_wanted(|wanted| paths(wanted, own));
        // Nothing is sent to a host without containers, and its silence could be that of its input firewall.
        paths.retain(|_, path| !path.containers.is_empty());
        let chosen = rounds.choose(&paths.keys().copied().collect());
        let chosen = chosen.into_iter().filter_map(|key| paths.remove_entry(&key));
        let probes: Vec<_> = chosen.map(|(key, path)| async move { (key, probe(&path, DISCARD_PORT).await) }).collect();
        let now = rounds.record(join_all(probes).await);
        broken.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u128) -> PathKey {
        PathKey { node: NodeId::from_bits(number), is_encrypted: false }
    }

    fn round(rounds: &mut Rounds, all: &BTreeSet<PathKey>, silent: &[u128]) -> (Vec<PathKey>, Vec<u128>) {
        let chosen = rounds.choose(all);
        let result = |key: &PathKey| if silent.contains(&key.node.bits()) { Err(Fault::NoResponse) } else { Ok(()) };
        let broken = rounds.record(chosen.iter().map(|key| (*key, result(key))).collect());
        (chosen, broken.iter().map(|path| path.to.bits()).collect())
    }

    #[test]
    fn only_a_lasting_failure_is_reported() {
        let (mut rounds, all) = (Rounds::new(key(1).node), BTreeSet::from([key(2), key(3)]));
        let silent: [&[u128]; 7] = [&[2], &[2], &[], &[2], &[2], &[2, 3], &[3]];
        let reported = silent.map(|silent| round(&mut rounds, &all, silent).1);
        assert_eq!(reported, [vec![], vec![], vec![], vec![], vec![], vec![2], vec![]]);
        assert_eq!(round(&mut rounds, &all, &[3]).1, [3]);
        assert!(round(&mut rounds, &BTreeSet::from([key(2)]), &[3]).1.is_empty());
    }

    #[test]
    fn rounds_are_bounded_and_reach_every_path_beside_a_broken_one() {
        let (mut rounds, all): (_, BTreeSet<_>) = (Rounds::new(key(50).node), (1..=70).map(key).collect());
        let (mut probed, mut broken) = (BTreeSet::new(), Vec::new());
        for _ in 0..10 {
            let (chosen, reported) = round(&mut rounds, &all, &[51]);
            assert_eq!(BTreeSet::from_iter(&chosen).len(), PATHS_PER_ROUND);
            probed.extend(chosen);
            broken = reported;
        }
        assert_eq!((probed, broken), (all.clone(), vec![51]));
        let everything: Vec<u128> = (1..=70).collect();
        let counts: Vec<usize> = (0..4).map(|_| round(&mut rounds, &all, &everything).1.len()).collect();
        assert_eq!(counts, [1, 1, PATHS_PER_ROUND, PATHS_PER_ROUND]);
    }
}
