//! Pure. Decides which host represents a node when a cloned disk has created two hosts with the same identity.
//!
//! A restart on the same disk is accepted immediately. If both hosts are active, the one that the cluster has known
//! longer wins, even after a leader change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use stack_api::session::Life;
use stack_model::NodeId;

/// A host that has moved is accepted once its previous address has been silent this long.
const MOVE_TIMEOUT: Duration = Duration::from_millis(1_200);
/// How long a rejected clone keeps being reported.
const CLONE_RETENTION: Duration = Duration::from_secs(150);

#[derive(Debug)]
struct Holder {
    id: u64,
    address: SocketAddr,
    since: Instant,
    heard: Instant,
    twin: Option<(SocketAddr, Instant)>,
}

/// The incarnation that represents each node, as known to this leader.
#[derive(Debug)]
pub struct Incarnations {
    silence: Duration,
    holders: BTreeMap<NodeId, Holder>,
}

/// Another host already represents the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("another active host at {holder} has the same node identity: this host was cloned from its disk")]
pub struct ClonedHost {
    /// The address of the other host.
    pub holder: SocketAddr,
}

impl Incarnations {
    /// The state for a new leader. A host that is silent for `silence` can be replaced by any other.
    #[must_use]
    pub const fn new(silence: Duration) -> Self {
        Self { silence, holders: BTreeMap::new() }
    }

    /// Records a host's claim to a node. Returns the address of a recently rejected clone, if any.
    ///
    /// # Errors
    /// Fails if another host represents the node.
    pub fn speaks(&mut self, node: NodeId, life: &Life, now: Instant) -> Result<Option<SocketAddr>, ClonedHost> {
        let since = now.checked_sub(Duration::from_millis(life.known_for)).unwrap_or(now);
        let fresh = Holder { id: life.id, address: life.address, since, heard: now, twin: None };
        let holder = self.holders.entry(node).or_insert(fresh);
        if holder.id != life.id {
            let silence = now.saturating_duration_since(holder.heard);
            let follows = life.after.contains(&holder.id);
            let is_restart = follows && (holder.address == life.address || silence >= MOVE_TIMEOUT);
            let is_older = !follows && since < holder.since;
            if !is_restart && !is_older && silence < self.silence {
                holder.twin = Some((life.address, now));
                return Err(ClonedHost { holder: holder.address });
            }
            *holder = Holder { id: life.id, address: life.address, since, heard: now, twin: holder.twin };
        }
        holder.heard = now;
        holder.address = life.address;
        let twin = holder.twin.filter(|(_, rejected)| now.saturating_duration_since(*rejected) < CLONE_RETENTION);
        Ok(twin.map(|(address, _)| address).filter(|address| *address != life.address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bits(1);

    fn life(id: u64, after: &[u64], known_for: u64, host: u8) -> Life {
        Life { id, after: after.to_vec(), known_for, address: ([192, 0, 2, host], 4600).into() }
    }

    struct Leader {
        lives: Incarnations,
        begin: Instant,
    }

    impl Leader {
        fn new() -> Self {
            Self {
                lives: Incarnations::new(Duration::from_millis(2_500)),
                begin: Instant::now() + Duration::from_secs(3600),
            }
        }

        fn hears(&mut self, at: u64, life: &Life) -> Result<Option<SocketAddr>, ClonedHost> {
            self.lives.speaks(NODE, life, self.begin + Duration::from_millis(at))
        }
    }

    #[test]
    fn a_restart_is_accepted_immediately() {
        let mut leader = Leader::new();
        assert_eq!(leader.hears(0, &life(1, &[], 0, 1)), Ok(None));
        assert_eq!(leader.hears(10, &life(2, &[1], 0, 1)), Ok(None));
        // The previous incarnation exited before the cluster saw it.
        assert_eq!(leader.hears(20, &life(4, &[3, 2, 1], 0, 1)), Ok(None));
    }

    #[test]
    fn a_clone_is_rejected_and_reported_while_the_original_is_active() {
        let mut leader = Leader::new();
        let twin = ClonedHost { holder: ([192, 0, 2, 1], 4600).into() };
        let copies = [life(8, &[1], 0, 2), life(9, &[2, 1], 0, 2)];
        assert_eq!(leader.hears(0, &life(2, &[1], 0, 1)), Ok(None));
        assert_eq!(leader.hears(400, &copies[0]), Err(twin), "of the disk before the last start");
        assert_eq!(leader.hears(450, &copies[1]), Err(twin), "of the disk of a host that runs");
        assert_eq!(leader.hears(500, &life(2, &[1], 500, 1)), Ok(Some(copies[1].address)));
        assert_eq!(leader.hears(160_000, &life(2, &[1], 160_000, 1)), Ok(None), "it was switched off");
    }

    #[test]
    fn a_disk_that_was_moved_to_another_host_is_the_same_node() {
        let mut leader = Leader::new();
        assert_eq!(leader.hears(0, &life(2, &[1], 0, 1)), Ok(None));
        assert!(leader.hears(1_000, &life(3, &[2, 1], 0, 2)).is_err(), "the first may still run");
        assert_eq!(leader.hears(1_300, &life(3, &[2, 1], 0, 2)), Ok(None));
        // A backup that is older than the last start.
        assert!(leader.hears(3_000, &life(4, &[1], 0, 3)).is_err());
        assert_eq!(leader.hears(4_000, &life(4, &[1], 0, 3)), Ok(None));
    }

    #[test]
    fn the_longer_known_host_wins_after_a_leader_change() {
        let mut leader = Leader::new();
        let copy = life(8, &[1], 0, 2);
        assert_eq!(leader.hears(0, &copy), Ok(None), "the new leader has not heard the first yet");
        assert_eq!(leader.hears(100, &life(2, &[1], 60_000, 1)), Ok(None));
        assert!(leader.hears(200, &life(8, &[1], 200, 2)).is_err());
        assert_eq!(leader.hears(300, &life(2, &[1], 60_200, 1)), Ok(Some(copy.address)));
    }
}
