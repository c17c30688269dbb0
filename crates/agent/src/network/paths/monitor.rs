//! Probes the paths to the hosts that have containers, a few in each round.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use rand::seq::IteratorRandom as _;
use stack_model::NodeId;
use stack_model::alert::BrokenPath;
use stack_network::overlay::OverlayConfig;
use stack_network::overlay::echo::{Fault, Responder};
use tokio::sync::watch;

use super::{PathKey, PathMtu, Peer, paths, probe};
use crate::reconcile::networks::Networks;

const INTERVAL: Duration = Duration::from_secs(5);
/// It bounds the cost for a host in a cluster of any size.
const PATHS_PER_ROUND: usize = 8;
/// Longer than a new member of a network or a lost WireGuard handshake needs.
const FAILED_ROUNDS: u32 = 3;

struct Failure {
    key: PathKey,
    fault: Fault,
    rounds: u32,
}

/// Pure. The failures of the last round, and where the next one continues.
#[derive(Default)]
struct Rounds {
    /// One for each peer, so that its networks do not fill the rounds.
    failures: BTreeMap<Peer, Failure>,
    last: Option<PathKey>,
    count: u32,
}

impl Rounds {
    fn has_failed(&self, key: &PathKey) -> bool {
        self.failures.get(&key.peer).is_some_and(|failure| failure.key == *key)
    }

    /// The paths that have failed, then those to other peers in turn.
    fn choose(&mut self, all: &BTreeSet<PathKey>) -> Vec<PathKey> {
        self.failures.retain(|_, failure| all.contains(&failure.key));
        let mut chosen: Vec<PathKey> = self.failures.values().map(|failure| failure.key).collect();
        let (later, earlier): (Vec<_>, Vec<_>) = all.iter().copied().partition(|key| Some(*key) > self.last);
        let others = later.into_iter().chain(earlier).filter(|key| !self.failures.contains_key(&key.peer));
        for key in others.take(PATHS_PER_ROUND - chosen.len()) {
            chosen.push(key);
            self.last = Some(key);
        }
        chosen
    }

    /// Returns the paths whose failure has lasted, or `None` while it is too early to tell.
    fn record(&mut self, results: Vec<(PathKey, Result<(), Fault>)>) -> Option<BTreeSet<BrokenPath>> {
        let before = std::mem::take(&mut self.failures);
        for (key, fault) in results.into_iter().filter_map(|(key, result)| Some((key, result.err()?))) {
            let rounds = before.get(&key.peer).map_or(1, |failure| failure.rounds.saturating_add(1));
            self.failures.insert(key.peer, Failure { key, fault, rounds });
        }
        self.count = self.count.saturating_add(1);
        let lasting = self.failures.iter().filter(|(_, failure)| failure.rounds >= FAILED_ROUNDS);
        let broken = lasting.map(|(peer, failure)| BrokenPath {
            to: peer.node,
            encrypted: peer.is_encrypted,
            only_large_packets: failure.fault == Fault::LargePacketsLost,
        });
        (self.count >= FAILED_ROUNDS).then(|| broken.collect())
    }
}

/// Keeps `broken` and `mtu` current, and responds to the probes of other hosts. Never returns.
pub async fn monitor(
    own: NodeId,
    networks: Networks,
    mtu: PathMtu,
    broken: watch::Sender<Option<BTreeSet<BrokenPath>>>,
) {
    let mut is_logged = false;
    loop {
        let error = match Responder::open(&OverlayConfig::default().prefix) {
            Ok(responder) => tokio::select! {
                error = responder.run() => error,
                error = probe_in_rounds(own, &networks, &mtu, &broken) => error,
            },
            Err(error) => error,
        };
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(%error, "could not probe the paths to other hosts; retrying");
        }
        broken.send_if_modified(|before| before.take().is_some());
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn probe_in_rounds(
    own: NodeId,
    networks: &Networks,
    mtu: &PathMtu,
    broken: &watch::Sender<Option<BTreeSet<BrokenPath>>>,
) -> io::Error {
    let mut rounds = Rounds::default();
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut paths = networks.with_wanted(|wanted| paths(wanted, own));
        // Nothing is sent to a host without containers. But the restart of its only task does not end a failure.
        paths.retain(|key, path| path.container.is_some() || (path.has_tasks && rounds.has_failed(key)));
        let chosen: BTreeSet<PathKey> = rounds.choose(&paths.keys().copied().collect()).into_iter().collect();
        paths.retain(|key, _| chosen.contains(key));
        let now = match probe(paths.values()).await {
            Ok(results) => rounds.record(chosen.into_iter().zip(results).collect()),
            Err(error) => return error,
        };
        broken.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
        let narrow = rounds.failures.values().filter(|failure| failure.fault == Fault::LargePacketsLost);
        let narrow = narrow.filter_map(|failure| paths.get_key_value(&failure.key)).choose(&mut rand::rng());
        if let Some((key, path)) = narrow {
            mtu.search(path, key.peer.is_encrypted).await;
        }
        mtu.read_route_cache(paths.values());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(networks: u32, nodes: u128) -> BTreeSet<PathKey> {
        let peer = |number| Peer { node: NodeId::from_bits(number), is_encrypted: false };
        (1..=networks).flat_map(|vni| (1..=nodes).map(move |node| PathKey { vni, peer: peer(node) })).collect()
    }

    /// Returns the probed paths and the reported nodes.
    fn round(
        rounds: &mut Rounds,
        all: &BTreeSet<PathKey>,
        fails: impl Fn(u32, u128) -> bool,
    ) -> (Vec<PathKey>, Option<Vec<u128>>) {
        let chosen = rounds.choose(all);
        let result = |key: &PathKey| if fails(key.vni, key.peer.node.bits()) { Err(Fault::NoResponse) } else { Ok(()) };
        let broken = rounds.record(chosen.iter().map(|key| (*key, result(key))).collect());
        (chosen, broken.map(|broken| broken.iter().map(|path| path.to.bits()).collect()))
    }

    #[test]
    fn only_a_lasting_failure_is_reported_and_a_new_daemon_reports_nothing_before_it_knows() {
        let (mut rounds, all) = (Rounds::default(), paths(1, 2));
        let silent: [&[u128]; 8] = [&[1], &[1], &[], &[1], &[1], &[1, 2], &[2], &[2]];
        let reported = silent.map(|silent| round(&mut rounds, &all, |_, node| silent.contains(&node)).1);
        assert_eq!(reported[..2], [None, None]);
        assert_eq!(reported[2..], [vec![], vec![], vec![], vec![1], vec![], vec![2]].map(Some));
        assert_eq!(round(&mut rounds, &paths(1, 1), |_, node| node == 2).1, Some(vec![]));
    }

    #[test]
    fn a_working_network_does_not_hide_a_broken_one_and_a_broken_peer_no_other() {
        let (mut rounds, all) = (Rounds::default(), paths(20, 2));
        let reported: Vec<_> =
            (0..12).map(|_| round(&mut rounds, &all, |vni, node| node == 1 || vni == 20).1).collect();
        assert_eq!(reported[2], Some(vec![1]));
        assert!(reported[5..].iter().all(|nodes| *nodes == Some(vec![1, 2])), "{reported:?}");
    }

    #[test]
    fn rounds_are_bounded_and_reach_every_path_beside_a_broken_one() {
        let (mut rounds, all, mut probed) = (Rounds::default(), paths(1, 70), BTreeSet::new());
        for _ in 0..10 {
            let (chosen, _) = round(&mut rounds, &all, |_, node| node == 1);
            assert_eq!(BTreeSet::from_iter(&chosen).len(), PATHS_PER_ROUND);
            probed.extend(chosen);
        }
        assert_eq!(probed, all);
        let counts: Vec<_> = (0..4).map(|_| round(&mut rounds, &all, |_, _| true).1.map(|nodes| nodes.len())).collect();
        assert_eq!(counts, [1, 1, PATHS_PER_ROUND, PATHS_PER_ROUND].map(Some));
    }
}
