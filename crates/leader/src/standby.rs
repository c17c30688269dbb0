//! Pure. Which host gets the rounds of a standby copy, and which copies are released. A complete copy is deleted only while its
//! volumes are on a host that is up.

use std::collections::BTreeMap;

use stack_impact::standby::{Group, groups, is_per_host};
use stack_model::inventory::{StandbyCopy, VolumeIdentity};
use stack_model::{Milliseconds, NodeId, Timestamp};
use stack_planner::State;
use stack_planner::volumes::standby::{copies, is_of_record, source};
use stack_planner::volumes::{CopyState, KeptReason, inventory, pairing, reconciliation};

/// Each attempt may send the whole volume and pause its services.
const FULL_DISK_RETRY: Milliseconds = Milliseconds::from_seconds(600);

/// A job that the leader runs for as long as the state requires it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StandbyStep {
    /// Update a copy at its interval.
    Update {
        group: Group,
        /// The host of the copy.
        target: NodeId,
    },
    /// Release a copy that is no longer needed.
    Release {
        node: NodeId,
        name: String,
        /// The copy as last reported. The host does not release a copy that has changed since.
        copy: StandbyCopy,
        /// The copy may be the last one of its data, so convert it to ordinary volumes instead of deleting it.
        keep_data: bool,
    },
}

/// When a host last had no room for a copy. Only a round can tell, because the state has neither sizes nor free space.
#[derive(Debug, Clone, Default)]
pub struct FullDisks(BTreeMap<(String, NodeId), Timestamp>);

impl FullDisks {
    pub fn note_failure(&mut self, copy: &str, node: NodeId, now: Timestamp) {
        self.0.insert((copy.to_owned(), node), now);
    }

    pub fn note_success(&mut self, copy: &str, node: NodeId) {
        self.0.remove(&(copy.to_owned(), node));
    }

    /// The best candidate that was not full. If all were, they take turns, and the last one remains until another is due.
    fn choose(&self, copy: &str, candidates: &[NodeId], now: Timestamp) -> Option<NodeId> {
        let failed_at = |node: &NodeId| self.0.get(&(copy.to_owned(), *node)).copied();
        let next = candidates.iter().copied().min_by_key(failed_at)?;
        if failed_at(&next).is_none_or(|time| now.since(time) >= FULL_DISK_RETRY) {
            return Some(next);
        }
        candidates.iter().copied().max_by_key(failed_at)
    }
}

/// Whether a host that is up has the data of a volume.
fn is_available(state: &State, name: &str) -> bool {
    state
        .volumes
        .get(name)
        .zip(source(state, name))
        .is_some_and(|(home, node)| home.promotion().is_none() && !inventory::is_lost(state, name, node))
}

/// Whether the host of the volume that was copied is down. Replicas may have continued on another, empty one.
fn is_original_lost(state: &State, name: &str, copied: &VolumeIdentity) -> bool {
    let superseded = CopyState::Kept(KeptReason::Superseded);
    // A copy from after a promotion is one of the successor.
    let is_ancestor = |node| {
        let mut marked = state.volumes.get(name).into_iter().flat_map(|volume| volume.marked(&superseded));
        marked.any(|(other, generation)| other == node && generation < copied.generation)
    };
    inventory::copies(state, name)
        .any(|(node, copy)| !state.is_up(node) && !copy.outdated && copy.identity.id == copied.id && !is_ancestor(node))
}

/// Each group with the host that gets its copy. A mirrored group moves by way of its replicas, so their host is the target of its move.
#[must_use]
pub fn targets(state: &State, full: &FullDisks, now: Timestamp) -> Vec<(Group, Option<NodeId>)> {
    let with_target = |group: Group| {
        let moving = group.mirrored.iter().find_map(|name| state.nodes.get(&state.volumes.get(name)?.moving()?.to));
        let moving = moving.filter(|node| group.can_mirror_to(state, node)).map(|node| node.id);
        let mut candidates = group.candidates(state, now);
        // A mirror has one replica, and stays with it while that catches up.
        let paired = group.mirrored.iter().find_map(|name| Some(pairing::of(state, name)?.terms.standby));
        if !group.mirrored.is_empty() {
            candidates.sort_by_key(|node| {
                (group.gives_up(state, *node, now), !group.suits_failover(state, *node), Some(*node) != paired)
            });
            group.prefer_room(state, &mut candidates);
        }
        let target = moving.or_else(|| full.choose(&group.name, &candidates, now));
        (group, target)
    };
    groups(state).into_iter().map(with_target).collect()
}

/// The pending steps for all standby copies.
#[must_use]
pub fn steps(state: &State, full: &FullDisks, now: Timestamp) -> Vec<StandbyStep> {
    // The records may be older than the copies.
    if reconciliation::awaited_hosts(state).is_some() {
        return Vec::new();
    }
    let groups = targets(state, full, now);
    let is_moving = |name: &str| state.volumes.get(name).is_some_and(|home| home.moving().is_some());
    let mut steps = Vec::new();
    for (group, target) in &groups {
        let is_ready = group.volumes.iter().all(|name| is_available(state, name) && !is_moving(name));
        if let Some(target) = target.filter(|target| is_ready && state.is_up(*target)) {
            // The next round would delete such a volume from the copy.
            let would_shrink = |copy: &&StandbyCopy| {
                copy.taken_at.is_some() && copy.volumes.keys().any(|name| is_per_host(state, name))
            };
            steps.extend(match group.copy_on(state, target).filter(would_shrink).cloned() {
                Some(copy) => {
                    Some(StandbyStep::Release { node: target, name: group.name.clone(), copy, keep_data: true })
                }
                None => (group.mirrored != group.volumes).then(|| StandbyStep::Update { group: group.clone(), target }),
            });
        }
    }
    let is_replaced = |volume: &String| {
        groups.iter().filter(|(group, _)| group.volumes.contains(volume)).all(|(group, target)| {
            copies(state, volume).any(|found| Some(found.node) == *target && found.name == group.name)
        })
    };
    for (node, copies) in state.standbys.iter().filter(|(node, _)| state.is_up(**node)) {
        for (name, copy) in copies {
            let is_promoted =
                |volume: &String| state.volumes.get(volume).is_some_and(|home| home.promotion().is_some());
            let is_target = groups.iter().any(|(group, target)| group.name == *name && *target == Some(*node));
            if is_target || is_moving(name) || copy.volumes.keys().any(is_promoted) {
                continue;
            }
            let complete = copy.volumes.iter().filter(|_| copy.taken_at.is_some());
            let (recorded, orphans): (Vec<_>, Vec<_>) = complete.partition(|(name, id)| is_of_record(state, name, id));
            if recorded.iter().all(|(name, _)| is_available(state, name) && is_replaced(name)) {
                let keep_data = !orphans.is_empty()
                    || recorded.iter().any(|(name, copied)| is_original_lost(state, name, copied))
                    || recorded.iter().any(|(name, _)| is_per_host(state, name));
                steps.push(StandbyStep::Release { node: *node, name: name.clone(), copy: copy.clone(), keep_data });
            }
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_hosts_come_last_and_take_turns_slowly() {
        let hosts @ [first, second] = [1, 2].map(NodeId::from_bits);
        let (mut full, at) = (FullDisks::default(), |seconds: u64| Timestamp(seconds * 1000));
        full.note_failure("rows", first, at(0));
        assert_eq!(full.choose("log", &hosts, at(1)), Some(first), "a smaller copy may fit");
        assert_eq!(full.choose("rows", &hosts, at(9000)), Some(second), "a long first round is not cancelled");
        assert_eq!(full.choose("rows", &[first], at(1)), Some(first));

        full.note_failure("rows", second, at(5));
        assert_eq!(full.choose("rows", &hosts, at(599)), Some(second));
        assert_eq!(full.choose("rows", &hosts, at(600)), Some(first));
        full.note_success("rows", first);
        assert_eq!(full.choose("rows", &hosts, at(9000)), Some(first));
    }
}
