//! Pure. The leases of one host: those that it holds, and those that it grants as a standby host. Times are milliseconds on its own
//! clock, which no one sets.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::failover::{LEASE, Pairing, PairingStage, PairingStatus, Pairings, with_margin};
use stack_model::{Milliseconds, NodeId};

/// The end of the lease of a volume, by the grants of one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Held {
    epoch: u64,
    until: u64,
}

/// The deadlines for the containers, and the epochs that they come from.
#[derive(Debug, Clone, Default)]
pub struct Deadlines {
    /// `None`: there has been no grant since the start, so running containers keep their deadline and none starts.
    pub by_volume: BTreeMap<String, Option<u64>>,
    epochs: BTreeMap<String, u64>,
}

#[derive(Debug, Clone)]
pub struct Leases {
    node: NodeId,
    pairings: BTreeMap<String, Pairing>,
    /// The pairings that a restart would find.
    stored: BTreeMap<String, Pairing>,
    held: BTreeMap<String, Held>,
    /// Volumes that continue on another host. They have no lease until their data here is set aside, or a restart policy would write to it.
    former: BTreeSet<String>,
    /// The epochs whose deadlines all containers have.
    enforced: BTreeMap<String, u64>,
    is_extended: bool,
    /// An earlier daemon may have granted until then.
    started: u64,
    last_grants: BTreeMap<String, u64>,
}

impl Leases {
    #[must_use]
    pub fn new(node: NodeId, stored: BTreeMap<String, Pairing>, now: u64) -> Self {
        let (held, former, enforced, last_grants) = Default::default();
        let pairings = stored.clone();
        Self { node, pairings, stored, held, former, enforced, is_extended: false, started: now, last_grants }
    }

    /// Takes the names in the last [`Deadlines`] of an earlier daemon.
    pub fn recall(&mut self, leased: impl IntoIterator<Item = String>) {
        self.former = leased.into_iter().filter(|name| self.own().all(|(own, _)| own != name)).collect();
    }

    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    #[must_use]
    pub const fn pairings(&self) -> &BTreeMap<String, Pairing> {
        &self.pairings
    }

    /// The pairings of this host's own volumes.
    pub fn own(&self) -> impl Iterator<Item = (&String, &Pairing)> {
        self.pairings.iter().filter(|(_, pairing)| pairing.terms.holder == self.node)
    }

    /// The volumes whose containers must be killed before [`Self::accept`] lets them go on.
    #[must_use]
    pub fn superseded(&self, assigned: &Pairings) -> Vec<String> {
        self.own().map(|(name, _)| name.clone()).filter(|name| assigned.superseded.contains(name)).collect()
    }

    pub fn accept(&mut self, assigned: &Pairings) {
        let superseded = self.superseded(assigned);
        self.former.retain(|name| assigned.are_unknown || assigned.superseded.contains(name));
        self.former.extend(superseded.iter().cloned());
        if assigned.are_unknown {
            self.pairings.retain(|name, _| !superseded.contains(name));
        } else {
            self.pairings.clone_from(&assigned.volumes);
        }
        let leased: BTreeSet<String> =
            self.own().filter(|(_, one)| one.terms.leased).map(|(name, _)| name.clone()).collect();
        self.held.retain(|name, _| leased.contains(name));
    }

    /// The pairings to store, if they have changed.
    #[must_use]
    pub fn unstored(&self) -> Option<BTreeMap<String, Pairing>> {
        (self.pairings != self.stored).then(|| self.pairings.clone())
    }

    pub fn note_stored(&mut self, stored: BTreeMap<String, Pairing>) {
        self.stored = stored;
    }

    /// Takes a grant for a request that was sent at `sent`. The first of an epoch replaces the deadline, because no promotion waits for the
    /// grantors of an earlier one.
    pub fn renew(&mut self, name: &str, epoch: u64, sent: u64, lease: Milliseconds) {
        if self.own().any(|(own, pairing)| own == name && pairing.epoch == epoch && pairing.terms.leased) {
            let present = self.held.get(name).filter(|held| held.epoch == epoch).map_or(0, |held| held.until);
            self.held.insert(name.to_owned(), Held { epoch, until: present.max(sent.saturating_add(lease.0)) });
        }
    }

    /// Call it before the request for an extension. This daemon then never reports the end of one.
    pub const fn begin_extension(&mut self) {
        self.is_extended = true;
    }

    #[must_use]
    pub fn deadlines(&self) -> Deadlines {
        let leased = self.own().filter(|(_, pairing)| pairing.terms.leased);
        let leased = leased.map(|(name, _)| (name.clone(), self.held.get(name).map(|held| held.until)));
        Deadlines {
            by_volume: self.former.iter().map(|name| (name.clone(), None)).chain(leased).collect(),
            epochs: self.held.iter().map(|(name, held)| (name.clone(), held.epoch)).collect(),
        }
    }

    /// Records that all containers have these deadlines, except for those with a `failed` volume.
    pub fn note_enforced(&mut self, deadlines: Deadlines, failed: &BTreeSet<String>) {
        self.enforced = deadlines.epochs.into_iter().filter(|(name, _)| !failed.contains(name)).collect();
    }

    /// As a standby host: the volumes whose leases are renewed.
    pub fn grant(&mut self, holder: NodeId, statuses: &BTreeMap<String, PairingStatus>, now: u64) -> BTreeSet<String> {
        let is_granted = |(name, status): &(&String, &PairingStatus)| {
            self.pairings.get(*name).is_some_and(|Pairing { epoch, terms, stage, .. }| {
                (*epoch, terms.holder, terms.standby) == (status.epoch, holder, self.node)
                    && *stage != PairingStage::Revoked
            })
        };
        let granted: BTreeSet<String> = statuses.iter().filter(is_granted).map(|(name, _)| name.clone()).collect();
        let is_needed = |name: &String, time: u64| {
            self.pairings.contains_key(name) || now.saturating_sub(time) < with_margin(LEASE).0
        };
        self.last_grants.retain(|name, time| is_needed(name, *time));
        self.last_grants.extend(granted.iter().map(|name| (name.clone(), now)));
        granted
    }

    /// The time until the last grant for a volume has surely ended.
    #[must_use]
    pub fn remaining_grant(&self, name: &str, now: u64) -> Option<Milliseconds> {
        let end = self.last_grants.get(name)?.saturating_add(with_margin(LEASE).0);
        Some(Milliseconds(end.saturating_sub(now)))
    }

    /// What the leases contribute to the statuses. A mirror can only take `is_enforced` back.
    #[must_use]
    pub fn statuses(&self, now: u64) -> BTreeMap<String, PairingStatus> {
        let status = |(name, pairing): (&String, &Pairing)| {
            let stored = self.stored.get(name).filter(|stored| stored.epoch == pairing.epoch);
            let has_deadlines = self.enforced.get(name) == Some(&pairing.epoch);
            let (is_holder, last_grant) =
                (pairing.terms.holder == self.node, self.last_grants.get(name).unwrap_or(&self.started));
            let ended = now.saturating_sub(*last_grant).checked_sub(with_margin(LEASE).0).filter(|_| !is_holder);
            let status = PairingStatus {
                epoch: pairing.epoch,
                is_enforced: is_holder && stored.is_some() && (has_deadlines || !pairing.terms.leased),
                ended_extension: pairing.extension.filter(|_| has_deadlines && !self.is_extended),
                has_expired: ended.is_some() && stored.is_some_and(|stored| stored.stage == PairingStage::Revoked),
                ungranted_for: Milliseconds(ended.filter(|_| pairing.terms.leased).unwrap_or(0)),
                ..PairingStatus::default()
            };
            (name.clone(), status)
        };
        self.pairings.iter().map(status).collect()
    }
}
