//! Pure. The leader's part in the pairings of volumes: it offers them, grants their leases, and promotes a copy whose lease has expired.
//!
//! A promotion needs three facts. The holder has confirmed a lease, so it stops when that ends. The revocation is committed, so no
//! leader grants again. And all grantors have waited out their last grant: this leader on its own clock, standby hosts by their word.

use std::collections::{BTreeMap, BTreeSet};

use stack_impact::failover::{leases, promotable, successor, wants_lease};
use stack_impact::standby::Group;
use stack_model::failover::{EXTENDED_LEASE, LEASE, Pairing, PairingStage, PairingStatus, Terms, with_margin};
use stack_model::{Milliseconds, NodeId, Timestamp};
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::volumes::pairing::{self, PairingChange};
use stack_planner::volumes::{carrying, reconciliation, standby};
use stack_planner::{Command, State};

use crate::standby::{FullDisks, targets};
use crate::{Decision, Now};

/// A host that shuts down tries the move of its volumes once.
const MOVE_RETRY: Milliseconds = Milliseconds::from_seconds(120);
/// A renewal with unchanged statuses wakes nothing.
const RENEWAL_POLL_INTERVAL: Milliseconds = Milliseconds(100);
/// Targets also depend on time.
const MAX_IDLE: Milliseconds = Milliseconds::from_seconds(10);

/// What a leader has granted and heard in one term. All times are monotonic.
#[derive(Debug, Clone, Default)]
pub struct Arbiter {
    /// The Raft term, and a time after its election. Earlier leaders have granted only requests from before that.
    term: Option<(u64, Timestamp)>,
    last_grants: BTreeMap<NodeId, Timestamp>,
    /// When each extension was first seen.
    extensions: BTreeMap<u64, Timestamp>,
    statuses: BTreeMap<NodeId, BTreeMap<String, PairingStatus>>,
    /// The confirmed pairings that should get other terms, by volume: the epoch, and since when.
    outdated: BTreeMap<String, (u64, Timestamp)>,
}

/// The group of each volume, and the host that should have its copy.
type Targets<'a> = BTreeMap<&'a String, (&'a Group, Option<NodeId>)>;

/// Whether a pairing would allow a failover of the volume's present copy.
fn protects(state: &State, name: &str, pairing: &Pairing) -> bool {
    let holder = pairing.terms.holder;
    pairing.is_fenced() && state.nodes.contains_key(&holder) && standby::source(state, name) == Some(holder)
}

fn pair(name: &str, present: Option<&Pairing>, change: PairingChange) -> Command {
    let change = VolumeChange::Pair { epoch: present.map(|pairing| pairing.epoch), change };
    Command::ChangeVolume { name: name.to_owned(), change }
}

/// The command that lets a holder have an extended lease.
#[must_use]
pub fn extend(state: &State, node: NodeId, name: &str, epoch: u64) -> Option<Command> {
    let present = pairing::of(state, name).filter(|one| (one.epoch, one.terms.holder) == (epoch, node))?;
    Some(pair(name, Some(present), PairingChange::Extend))
}

/// The terms that a volume should have while its host is up.
fn desired(state: &State, group: &Group, target: Option<NodeId>, name: &str, now: Timestamp) -> Option<Terms> {
    let mirrored = group.mirrored.contains(name);
    let copy_on =
        |node: NodeId| standby::copies(state, name).find(|found| found.node == node && found.name == group.name);
    // The last round stays promotable until the new host has one.
    let present = pairing::of(state, name).map(|pairing| pairing.terms.standby).filter(|_| group.mirrored.is_empty());
    // A host that is down may return in time for a failover. After that the lease would only make the writer depend on the quorum.
    let may_return = |node: &NodeId| {
        copy_on(*node).zip(group.spec.max_loss).is_some_and(|(copy, max_loss)| now.since(copy.taken_at) <= max_loss)
    };
    let is_usable = |node: &NodeId| state.is_up(*node) && (mirrored || copy_on(*node).is_some());
    let standby = target.into_iter().chain(present).find(is_usable).or_else(|| present.filter(may_return))?;
    let (leased, address) = (wants_lease(state, group, standby), state.nodes.get(&standby)?.address);
    (leased || mirrored).then(|| Terms {
        holder: group.source,
        standby,
        address,
        group: group.volumes.clone(),
        leased,
        mirrored,
    })
}

impl Arbiter {
    /// Call it before each other method, with the term read after the state.
    pub fn enter(&mut self, term: u64, now: Timestamp) {
        if self.term.is_none_or(|(known, _)| known != term) {
            *self = Self { term: Some((term, now)), ..Self::default() };
        }
    }

    /// Takes the statuses of a node, and returns the volumes whose leases are renewed. `state` must be read after a read barrier that
    /// began after the request arrived.
    pub fn renew(
        &mut self,
        state: &State,
        node: NodeId,
        statuses: BTreeMap<String, PairingStatus>,
        now: Timestamp,
    ) -> BTreeSet<String> {
        let is_granted = |(name, status): &(&String, &PairingStatus)| {
            pairing::of(state, name).is_some_and(|pairing| {
                (pairing.epoch, pairing.terms.holder) == (status.epoch, node) && pairing.stage != PairingStage::Revoked
            })
        };
        let granted: BTreeSet<String> = statuses.iter().filter(is_granted).map(|(name, _)| name.clone()).collect();
        if !granted.is_empty() {
            self.last_grants.insert(node, now);
        }
        self.statuses.insert(node, statuses);
        granted
    }

    /// The last statuses of a node.
    #[must_use]
    pub fn statuses(&self, node: NodeId) -> Option<&BTreeMap<String, PairingStatus>> {
        self.statuses.get(&node)
    }

    fn status(&self, node: NodeId, name: &str, pairing: &Pairing) -> Option<&PairingStatus> {
        self.statuses.get(&node)?.get(name).filter(|status| status.epoch == pairing.epoch)
    }

    /// When no grant of a leader is valid any more.
    fn expiry(&mut self, pairing: &Pairing, now: Timestamp) -> Timestamp {
        let last = self.last_grants.get(&pairing.terms.holder).copied().or(self.term.map(|(_, start)| start));
        let extended = pairing.extension.map(|revision| *self.extensions.entry(revision).or_insert(now));
        let plain = last.unwrap_or(now) + with_margin(LEASE);
        extended.map_or(plain, |seen| plain.max(seen + with_margin(EXTENDED_LEASE)))
    }

    pub fn decide(&mut self, state: &State, full: &mut FullDisks, now: Now) -> Decision {
        if reconciliation::awaited_hosts(state).is_some() {
            return Decision::Wait(None);
        }
        let (groups, mut wait) = (targets(state, full, now.cluster), MAX_IDLE);
        let paired = state.volumes.keys().filter_map(|name| Some((name, pairing::of(state, name)?)));
        let paired: BTreeMap<&String, &Pairing> = paired.collect();
        self.extensions.retain(|revision, _| paired.values().any(|pairing| pairing.extension == Some(*revision)));
        self.statuses.retain(|node, _| state.nodes.contains_key(node));
        let grouped: Targets<'_> = groups
            .iter()
            .flat_map(|(group, target)| group.volumes.iter().map(move |name| (name, (group, *target))))
            .collect();
        self.note_outdated(state, &paired, &grouped, now);
        for (name, pairing) in &paired {
            self.expiry(pairing, now.monotonic);
            if state.is_up(pairing.terms.holder) && self.awaits_holder(state, name, pairing, now) {
                wait = wait.min(RENEWAL_POLL_INTERVAL);
            }
        }
        // A failover waits for nothing else.
        for (group, _) in groups.iter().filter(|(group, _)| !state.is_up(group.source)) {
            match self.fail_over(state, group, now) {
                Decision::Wait(time) => wait = time.map_or(wait, |time| time.min(wait)),
                proposal @ Decision::Propose(_) => return proposal,
            }
        }
        // Its service may come back, as in a rename by a Docker client, and needs the failover then.
        let is_kept = |name: &str, pairing: &Pairing| {
            protects(state, name, pairing)
                && (!state.is_up(pairing.terms.holder) || self.awaits_holder(state, name, pairing, now))
        };
        let ended = paired.iter().find(|(name, pairing)| !grouped.contains_key(*name) && !is_kept(name, pairing));
        let command = ended.map(|(name, pairing)| pair(name, Some(pairing), PairingChange::End)).or_else(|| {
            groups.iter().filter(|(group, _)| state.is_up(group.source)).find_map(|(group, target)| {
                let change =
                    group.volumes.iter().find_map(|name| self.maintain(state, (group, *target), name, full, now));
                change.or_else(|| hand_over(state, group, now.cluster))
            })
        });
        let is_idle = self.outdated.is_empty()
            && groups.iter().all(|(group, _)| !group.spec.auto_failover && group.mirrored.is_empty());
        command.map_or(Decision::Wait((!is_idle).then_some(wait)), |command| Decision::Propose(Box::new(command)))
    }

    fn fail_over(&mut self, state: &State, group: &Group, now: Now) -> Decision {
        let Some((_, leases)) = leases(state, group).filter(|_| group.spec.auto_failover) else {
            return Decision::Wait(None);
        };
        let expiry = leases.values().map(|pairing| self.expiry(pairing, now.monotonic)).max().unwrap_or(now.monotonic);
        let remaining = expiry.since(now.monotonic);
        // A host whose daemon hangs is down only long after its containers froze. That time has no writes to lose.
        let words = leases.iter().flat_map(|(name, one)| one.grantors().map(|node| self.status(node, name, one)));
        let words: Vec<Option<&PairingStatus>> = words.collect();
        let ungranted = words.iter().map(|status| status.map_or(Milliseconds(0), |status| status.ungranted_for));
        let fenced_for = ungranted.fold(now.monotonic.since(expiry), Milliseconds::min);
        let last_write = Timestamp((now.cluster + remaining).0.saturating_sub(fenced_for.0));
        // Without a promotion in sight, the standby host goes on granting.
        let Ok(node) = promotable(state, group, last_write) else { return Decision::Wait(None) };
        if remaining > with_margin(LEASE) {
            return Decision::Wait(Some(Milliseconds(remaining.0 - with_margin(LEASE).0)));
        }
        if let Some((name, pairing)) = leases.iter().find(|(_, pairing)| pairing.stage != PairingStage::Revoked) {
            return Decision::Propose(Box::new(pair(name, Some(pairing), PairingChange::Revoke)));
        }
        if remaining.0 > 0 {
            return Decision::Wait(Some(remaining));
        }
        if !words.iter().all(|status| status.is_some_and(|status| status.has_expired)) {
            return Decision::Wait(None);
        }
        let epochs = leases.into_iter().map(|(name, pairing)| (name.clone(), pairing.epoch)).collect();
        let change = VolumeChange::FailOver { node, epochs };
        Decision::Propose(Box::new(Command::ChangeVolume { name: group.name.clone(), change }))
    }

    fn note_outdated(&mut self, state: &State, paired: &BTreeMap<&String, &Pairing>, groups: &Targets<'_>, now: Now) {
        let mut known = std::mem::take(&mut self.outdated);
        for (name, pairing) in paired.iter().filter(|(name, pairing)| protects(state, name, pairing)) {
            let terms = &pairing.terms;
            let is_outdated = groups.get(name).is_none_or(|(group, target)| {
                state.is_up(terms.standby) && desired(state, group, *target, name, now.cluster).as_ref() != Some(terms)
            });
            if is_outdated && pairing.stage == PairingStage::Confirmed {
                let since = known.remove(*name).filter(|(epoch, _)| *epoch == pairing.epoch);
                self.outdated.insert((*name).clone(), since.unwrap_or((pairing.epoch, now.monotonic)));
            }
        }
    }

    /// A holder counts as up for a while after it is lost. It would never confirm new terms, and the present ones allow a failover.
    fn awaits_holder(&self, state: &State, name: &str, pairing: &Pairing, now: Now) -> bool {
        let last_grant = self.last_grants.get(&pairing.terms.holder);
        self.outdated.get(name).is_some_and(|(_, since)| last_grant.is_none_or(|last| last < since))
            || self.may_have_lost_both(state, pairing, now)
    }

    /// Hosts that fail together are not declared down together. The pairing must then stay, so that either can continue when it returns.
    fn may_have_lost_both(&self, state: &State, pairing: &Pairing, now: Now) -> bool {
        let standby = state.nodes.get(&pairing.terms.standby).filter(|node| !state.is_up(node.id));
        let Some(standby) = standby.filter(|_| pairing.stage == PairingStage::Confirmed) else { return false };
        let silence = self.last_grants.get(&pairing.terms.holder).map(|last| now.monotonic.since(*last));
        silence.is_none_or(|silence| silence >= now.cluster.since(standby.readiness_since))
    }

    /// The next change for a volume whose host is up.
    fn maintain(
        &self,
        state: &State,
        (group, target): (&Group, Option<NodeId>),
        name: &str,
        full: &mut FullDisks,
        now: Now,
    ) -> Option<Command> {
        let (present, volume) = (pairing::of(state, name), state.volumes.get(name)?);
        let note = |problem: Option<String>| {
            let command = Command::ChangeVolume {
                name: name.to_owned(),
                change: VolumeChange::Standby { problem: problem.clone() },
            };
            (volume.standby_problem != problem).then_some(command)
        };
        if present.is_some_and(|pairing| self.awaits_holder(state, name, pairing, now)) {
            return None;
        }
        let Some(terms) = desired(state, group, target, name, now.cluster).filter(|_| volume.promotion().is_none())
        else {
            return present.map(|_| pair(name, present, PairingChange::End));
        };
        let offer = |terms| Some(pair(name, present, PairingChange::Offer(terms)));
        let Some(pairing) = present.filter(|one| one.terms == terms && one.stage != PairingStage::Revoked) else {
            return offer(terms);
        };
        let replica = group.copy_on(state, terms.standby).and_then(|copy| copy.replicas.get(name));
        let has_copy = !terms.mirrored || replica.is_some_and(|replica| replica.epoch == pairing.epoch);
        let status = self.status(group.source, name, pairing);
        if status.is_some_and(|status| status.is_stalled) || (pairing.stage == PairingStage::Confirmed && !has_copy) {
            return offer(terms);
        }
        let status = status?;
        if status.lacks_room {
            full.note_failure(&group.name, terms.standby, now.cluster);
        }
        if pairing.stage == PairingStage::Offered && status.is_enforced && has_copy {
            if terms.mirrored {
                full.note_success(&group.name, terms.standby);
            }
            return Some(pair(name, present, PairingChange::Confirm));
        }
        if let Some(ended) = status.ended_extension.filter(|ended| pairing.extension == Some(*ended)) {
            return Some(pair(name, present, PairingChange::EndExtension(ended)));
        }
        // Rounds record their own problems. That of a mirror stays until the replica has caught up.
        let is_settled = status.problem.is_some() || pairing.stage == PairingStage::Confirmed;
        (terms.mirrored && is_settled).then(|| note(status.problem.clone()))?
    }
}

/// A host that shuts down would be failed over. A move loses nothing, and waits for no lease.
fn hand_over(state: &State, group: &Group, now: Timestamp) -> Option<Command> {
    let shuts_down = |node: NodeId| state.nodes.get(&node).is_some_and(|node| node.description.shutting_down);
    let failed = state.volumes.get(&group.name)?.failed.as_ref().and_then(|failed| failed.time);
    if !shuts_down(group.source) || failed.is_some_and(|time| now.since(time) < MOVE_RETRY) {
        return None;
    }
    let to = successor(state, group, now).ok().filter(|node| !shuts_down(*node))?;
    let moved = carrying::plan_move(state, &group.name, Some(to)).ok()?;
    let change = VolumeChange::MoveGroup { group: moved, transfer: Transfer::PreCopy };
    Some(Command::ChangeVolume { name: group.name.clone(), change })
}
