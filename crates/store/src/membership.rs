//! Pure. Selects the voting controllers, and the next step towards that set.
//!
//! The number of voters is odd and at most five, since an even number would tolerate no more failures. Other
//! controllers are learners, and become voters when that makes the number odd or a voter is down. Unreachable
//! controllers are never promoted.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::types::{Member, RaftId};

/// More voters would slow down every write without making a cluster safer.
const MAX_VOTERS: usize = 5;

/// The current Raft membership and its status.
#[derive(Debug, Clone, Default)]
pub struct Membership {
    /// All members of Raft's configuration.
    pub members: BTreeMap<RaftId, Member>,
    /// The voters, or the future voters if a change is in progress.
    pub voters: BTreeSet<RaftId>,
    /// A voter change is in progress (joint consensus), so every decision needs a quorum of both the old and the new
    /// voters.
    pub unfinished: bool,
    /// The members whose log is nearly as long as the leader's.
    pub caught_up: BTreeSet<RaftId>,
    /// The members that recently responded to the leader.
    pub heard: BTreeSet<RaftId>,
    pub leader: RaftId,
}

/// One membership change. They are made one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Start replicating the log to a new controller.
    AddLearner(RaftId, Member),
    /// Update a controller's address.
    Move(RaftId, Member),
    /// Set the voters to exactly these members.
    SetVoters(BTreeSet<RaftId>),
    /// Remove members that left the cluster.
    Remove(BTreeSet<RaftId>),
}

/// The next membership change needed to match the controllers in the state. `ready` lists the controllers whose agents
/// send heartbeats.
#[must_use]
pub fn next_step(now: &Membership, desired: &BTreeMap<RaftId, Member>, ready: &BTreeSet<RaftId>) -> Option<Step> {
    if now.unfinished {
        // The leader that started the change may have died before finishing it.
        return Some(Step::SetVoters(now.voters.clone()));
    }
    if desired.is_empty() {
        return None;
    }
    if let Some((&id, member)) = desired.iter().find(|(id, _)| !now.members.contains_key(id)) {
        return Some(Step::AddLearner(id, member.clone()));
    }
    if let Some((&id, member)) = desired.iter().find(|&(id, member)| now.members.get(id) != Some(member)) {
        return Some(Step::Move(id, member.clone()));
    }
    let voters = voters(now, desired, ready);
    if !voters.is_empty() && voters != now.voters {
        return Some(Step::SetVoters(voters));
    }
    let gone: BTreeSet<RaftId> =
        now.members.keys().filter(|id| !desired.contains_key(id) && !now.voters.contains(id)).copied().collect();
    (!gone.is_empty()).then_some(Step::Remove(gone))
}

fn voters(now: &Membership, desired: &BTreeMap<RaftId, Member>, ready: &BTreeSet<RaftId>) -> BTreeSet<RaftId> {
    let is_up = |id: &RaftId| *id == now.leader || now.heard.contains(id);
    let can_vote = |id: &&RaftId| now.voters.contains(id) || (now.caught_up.contains(id) && is_up(id));
    let mut candidates: Vec<RaftId> = desired.keys().filter(can_vote).copied().collect();
    // A voter counts as down only if both its controller and its agent are silent, so a brief pause does not cost its
    // vote.
    let is_down = |id: &RaftId| !is_up(id) && !ready.contains(id);
    candidates.sort_by_key(|id| (*id != now.leader, is_down(id), !now.voters.contains(id), *id));
    let max = candidates.len().min(MAX_VOTERS);
    let odd = if max.is_multiple_of(2) { max.saturating_sub(1) } else { max };
    // This order keeps existing voters, so votes do not move between healthy controllers.
    candidates.into_iter().take(odd).collect()
}

/// Whether the cluster keeps quorum after this controller is removed. `ready` lists the reachable ones.
#[must_use]
pub fn survives_removal(now: &Membership, removed: RaftId, ready: &BTreeSet<RaftId>) -> bool {
    let rest: Vec<&RaftId> = now.voters.iter().filter(|id| **id != removed).collect();
    let able = rest.iter().filter(|id| ready.contains(id) || ***id == now.leader).count();
    if !now.voters.contains(&removed) {
        return true;
    }
    // The change itself needs the old quorum, and everything afterwards the new one.
    let removed_is_able = ready.contains(&removed) || removed == now.leader;
    !rest.is_empty() && able * 2 > rest.len() && (able + usize::from(removed_is_able)) * 2 > now.voters.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stack_model::NodeId;

    use super::*;

    fn member(id: RaftId) -> Member {
        Member { node: NodeId::from_bits(u128::from(id)), ..Member::default() }
    }

    /// Applies steps until none is left, and returns them all.
    fn settle(now: &mut Membership, desired: &BTreeMap<RaftId, Member>) -> Vec<Step> {
        let mut steps = Vec::new();
        let ready = desired.keys().copied().collect();
        while let Some(step) = next_step(now, desired, &ready) {
            match &step {
                Step::AddLearner(id, member) => {
                    now.members.insert(*id, member.clone());
                    now.caught_up.insert(*id);
                    now.heard.insert(*id);
                }
                Step::Move(id, member) => {
                    now.members.insert(*id, member.clone());
                }
                Step::SetVoters(voters) => {
                    now.voters.clone_from(voters);
                    now.unfinished = false;
                    if !voters.contains(&now.leader) {
                        now.leader = *voters.first().unwrap();
                    }
                }
                Step::Remove(ids) => now.members.retain(|id, _| !ids.contains(id)),
            }
            steps.push(step);
            assert!(steps.len() < 100, "no end: {steps:?}");
        }
        steps
    }

    fn single(id: RaftId) -> Membership {
        Membership {
            members: BTreeMap::from([(id, member(id))]),
            voters: BTreeSet::from([id]),
            unfinished: false,
            caught_up: BTreeSet::from([id]),
            heard: BTreeSet::from([id]),
            leader: id,
        }
    }

    #[test]
    fn the_second_controller_votes_only_once_a_third_joins() {
        let mut now = single(1);
        settle(&mut now, &[1, 2].map(|id| (id, member(id))).into());
        assert_eq!(now.voters, BTreeSet::from([1]));
        settle(&mut now, &[1, 2, 3].map(|id| (id, member(id))).into());
        assert_eq!(now.voters, BTreeSet::from([1, 2, 3]));
    }

    #[test]
    fn an_unfinished_change_is_completed_first() {
        let mut now = single(1);
        let desired = [1, 2, 3].map(|id| (id, member(id))).into();
        settle(&mut now, &desired);
        now.unfinished = true;
        assert_eq!(settle(&mut now, &desired), [Step::SetVoters(BTreeSet::from([1, 2, 3]))]);
    }

    #[test]
    fn a_controller_that_is_down_keeps_its_vote_until_it_is_removed() {
        let mut now = single(1);
        let desired = [1, 2, 3].map(|id| (id, member(id))).into();
        settle(&mut now, &desired);
        now.caught_up.remove(&3);
        assert_eq!(next_step(&now, &desired, &BTreeSet::from([1, 2])), None);
    }

    #[test]
    fn an_unreachable_controller_gets_no_vote() {
        let mut now = single(1);
        settle(&mut now, &[1, 2].map(|id| (id, member(id))).into());
        now.heard.remove(&2);
        let desired = [1, 2, 3].map(|id| (id, member(id))).into();
        settle(&mut now, &desired);
        assert_eq!(now.voters, BTreeSet::from([1]), "the second has all entries and is switched off");
        now.heard.insert(2);
        settle(&mut now, &desired);
        assert_eq!(now.voters, BTreeSet::from([1, 2, 3]));
    }

    #[test]
    fn a_vote_moves_from_a_down_controller_to_a_reachable_one() {
        let mut now = single(1);
        let desired: BTreeMap<RaftId, Member> = [1, 2, 3, 4].map(|id| (id, member(id))).into();
        settle(&mut now, &desired);
        assert_eq!(now.voters, BTreeSet::from([1, 2, 3]));
        now.heard.remove(&3);
        assert_eq!(next_step(&now, &desired, &BTreeSet::from([1, 2, 3, 4])), None, "its agent is heard: it comes back");
        let step = next_step(&now, &desired, &BTreeSet::from([1, 2, 4]));
        assert_eq!(step, Some(Step::SetVoters(BTreeSet::from([1, 2, 4]))));
        now.voters = BTreeSet::from([1, 2, 4]);
        now.heard.insert(3);
        assert_eq!(next_step(&now, &desired, &BTreeSet::from([1, 2, 3, 4])), None, "it does not go back");
    }

    #[test]
    fn a_removal_that_would_lose_quorum_is_detected() {
        let mut now = single(1);
        settle(&mut now, &[1, 2, 3].map(|id| (id, member(id))).into());
        assert!(survives_removal(&now, 3, &BTreeSet::from([1, 2])));
        assert!(survives_removal(&now, 3, &BTreeSet::from([1, 2, 3])));
        assert!(!survives_removal(&now, 2, &BTreeSet::from([1, 2])), "the third is down: two votes, one of them dead");
        assert!(!survives_removal(&single(1), 1, &BTreeSet::from([1])));
    }

    proptest! {
        #[test]
        fn every_change_settles_on_an_odd_number_of_desired_voters(
            rounds in proptest::collection::vec(proptest::collection::btree_set(1u64..9, 1..8), 1..6),
        ) {
            let mut now = single(1);
            for round in rounds {
                let desired: BTreeMap<RaftId, Member> = round.into_iter().map(|id| (id, member(id))).collect();
                settle(&mut now, &desired);
                prop_assert_eq!(&now.members, &desired);
                prop_assert_eq!(now.voters.len() % 2, 1);
                prop_assert!(now.voters.len() <= MAX_VOTERS && now.voters.len() + 2 > desired.len().min(MAX_VOTERS));
                prop_assert!(now.voters.iter().all(|id| desired.contains_key(id)));
            }
        }
    }
}
