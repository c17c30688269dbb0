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
    clone_address: Option<(SocketAddr, Instant)>,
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

    /// Records a host's claim to a node. Returns the address of a recently rejected clone, if any. `delay` does not count as
    /// silence.
    ///
    /// # Errors
    /// Fails if another host represents the node.
    pub fn speaks(
        &mut self,
        node: NodeId,
        incarnation: &Life,
        now: Instant,
        delay: Duration,
    ) -> Result<Option<SocketAddr>, ClonedHost> {
        let since = now.checked_sub(Duration::from_millis(incarnation.known_for)).unwrap_or(now);
        let fresh = Holder { id: incarnation.id, address: incarnation.address, since, heard: now, clone_address: None };
        let holder = self.holders.entry(node).or_insert(fresh);
        if holder.id != incarnation.id {
            let silence = now.saturating_duration_since(holder.heard + delay);
            let follows = incarnation.after.contains(&holder.id);
            // A clone has the history of its disk. A start without any has lost the file.
            let has_no_history = incarnation.after.is_empty() && incarnation.known_for == 0;
            let is_restart = (holder.address == incarnation.address && (follows || has_no_history))
                || (follows && silence >= MOVE_TIMEOUT);
            let is_older = !follows && since < holder.since;
            if !is_restart && !is_older && silence < self.silence {
                holder.clone_address = Some((incarnation.address, now));
                return Err(ClonedHost { holder: holder.address });
            }
            *holder = Holder {
                id: incarnation.id,
                address: incarnation.address,
                since,
                heard: now,
                clone_address: holder.clone_address,
            };
        }
        holder.heard = now;
        holder.address = incarnation.address;
        let clone_address =
            holder.clone_address.filter(|(_, rejected)| now.saturating_duration_since(*rejected) < CLONE_RETENTION);
        Ok(clone_address.map(|(address, _)| address).filter(|address| *address != incarnation.address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bits(1);

    fn incarnation(id: u64, after: &[u64], known_for: u64, host: u8) -> Life {
        Life { id, after: after.to_vec(), known_for, address: ([192, 0, 2, host], 4600).into() }
    }

    struct Leader {
        incarnations: Incarnations,
        begin: Instant,
    }

    impl Leader {
        fn new() -> Self {
            Self {
                incarnations: Incarnations::new(Duration::from_millis(2_500)),
                begin: Instant::now() + Duration::from_secs(3600),
            }
        }

        fn hears(&mut self, at: u64, incarnation: &Life) -> Result<Option<SocketAddr>, ClonedHost> {
            self.incarnations.speaks(NODE, incarnation, self.begin + Duration::from_millis(at), Duration::ZERO)
        }
    }

    #[test]
    fn a_restart_is_accepted_immediately() {
        let mut leader = Leader::new();
        assert_eq!(leader.hears(0, &incarnation(1, &[], 0, 1)), Ok(None));
        assert_eq!(leader.hears(10, &incarnation(2, &[1], 0, 1)), Ok(None));
        // The previous incarnation exited before the cluster saw it.
        assert_eq!(leader.hears(20, &incarnation(4, &[3, 2, 1], 0, 1)), Ok(None));
    }

    #[test]
    fn a_restart_that_has_lost_its_history_is_accepted_only_at_the_same_address() {
        let mut leader = Leader::new();
        assert_eq!(leader.hears(0, &incarnation(2, &[1], 60_000, 1)), Ok(None));
        assert!(leader.hears(10, &incarnation(7, &[1], 0, 1)).is_err(), "a clone with the same `advertise`");
        assert!(leader.hears(20, &incarnation(8, &[], 0, 2)).is_err());
        assert!(leader.hears(30, &incarnation(3, &[], 0, 1)).is_ok());
        assert!(leader.hears(530, &incarnation(3, &[], 500, 1)).is_ok());
    }

    #[test]
    fn a_clone_is_rejected_and_reported_while_the_original_is_active() {
        let mut leader = Leader::new();
        let clone_address = ClonedHost { holder: ([192, 0, 2, 1], 4600).into() };
        let copies = [incarnation(8, &[1], 0, 2), incarnation(9, &[2, 1], 0, 2)];
        assert_eq!(leader.hears(0, &incarnation(2, &[1], 0, 1)), Ok(None));
        assert_eq!(leader.hears(400, &copies[0]), Err(clone_address), "of the disk before the last start");
        assert_eq!(leader.hears(450, &copies[1]), Err(clone_address), "of the disk of a host that runs");
        assert_eq!(leader.hears(500, &incarnation(2, &[1], 500, 1)), Ok(Some(copies[1].address)));
        assert_eq!(leader.hears(160_000, &incarnation(2, &[1], 160_000, 1)), Ok(None), "it was switched off");
    }

    #[test]
    fn a_disk_that_was_moved_to_another_host_is_the_same_node() {
        let mut leader = Leader::new();
        assert_eq!(leader.hears(0, &incarnation(2, &[1], 0, 1)), Ok(None));
        assert!(leader.hears(1_000, &incarnation(3, &[2, 1], 0, 2)).is_err(), "the first may still run");
        assert_eq!(leader.hears(1_300, &incarnation(3, &[2, 1], 0, 2)), Ok(None));
        // A backup that is older than the last start.
        assert!(leader.hears(3_000, &incarnation(4, &[1], 0, 3)).is_err());
        assert_eq!(leader.hears(4_000, &incarnation(4, &[1], 0, 3)), Ok(None));
    }

    #[test]
    fn the_longer_known_host_wins_after_a_leader_change() {
        let mut leader = Leader::new();
        let copy = incarnation(8, &[1], 0, 2);
        assert_eq!(leader.hears(0, &copy), Ok(None), "the new leader has not heard the first yet");
        assert_eq!(leader.hears(100, &incarnation(2, &[1], 60_000, 1)), Ok(None));
        assert!(leader.hears(200, &incarnation(8, &[1], 200, 2)).is_err());
        assert_eq!(leader.hears(300, &incarnation(2, &[1], 60_200, 1)), Ok(Some(copy.address)));
    }
}
