//! Pure. The record of a volume: its copies on disks, each in one state.

use std::collections::BTreeSet;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::inventory::{AnonymousMount, VolumeIdentity};
use stack_model::{NodeId, ServiceKey, Slot, Timestamp};

use super::stored::StoredVolume;
use crate::volumes::moves::{FailedMove, LastBackup, Transfer, VolumeMove};
use crate::volumes::standby::Promotion;

/// The data of a volume on the disk of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeCopy {
    pub node: NodeId,
    /// The oldest data that counts as a current copy, and the newest that counts as an outdated or superseded one. The generation is
    /// the epoch of the copy: it grows with each new writer, move, restore and promotion.
    pub identity: VolumeIdentity,
    pub state: CopyState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyState {
    /// Tasks mount it.
    Current(Usage),
    /// It follows the current copy in rounds. Only its host reports it, so no record has this state.
    Standby,
    /// The target of a move. It becomes current together with the other volumes of the move.
    Incoming(Arrival),
    /// A move has left it, and the leader removes it.
    Outdated,
    /// No task mounts it, and only a user removes it.
    Kept(KeptReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptReason {
    /// No deployed service mounts the volume.
    Unused,
    /// Its service continues without it, and no user has asked for that.
    Stranded,
    /// A user has replaced or discarded it.
    Replaced,
    /// A promotion has replaced it, and its host has yet to rename it.
    Superseded,
}

/// Who returns to a current copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// The replicas that last ran with it, of any service.
    pub(super) replicas: BTreeSet<u32>,
    /// The services whose first replica last ran with it. Release 0.1.0 recorded none.
    pub(super) services: BTreeSet<ServiceKey>,
    /// The services of each further replica. Releases before 0.4.0 recorded none.
    pub(super) slots: OrdMap<u32, BTreeSet<ServiceKey>>,
    /// Set while its host has yet to make it from a standby copy.
    pub(super) promotion: Option<Promotion>,
}

impl Usage {
    fn merge(&mut self, other: &Self) {
        self.replicas.extend(&other.replicas);
        self.services.extend(other.services.iter().cloned());
        for (replica, services) in &other.slots {
            self.slots.entry(*replica).or_default().extend(services.iter().cloned());
        }
    }
}

/// The progress of a move. See [`VolumeMove`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    pub(crate) from: NodeId,
    pub(crate) since: Timestamp,
    pub(crate) copied: bool,
    pub(crate) transfer: Transfer,
}

/// What a volume is to its services. All kinds have the same copies; they differ in how firmly these hold a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeKind {
    /// A volume of a stack file or of a relative mount. Also a host path that only earlier releases have reported.
    #[default]
    Named,
    Anonymous {
        mount: AnonymousMount,
        /// The revision of the last task that mounted it. The slot continues with the highest. `None` after the removal of its stack.
        revision: Option<u64>,
    },
    HostPath {
        /// It is not on a network file system.
        is_local: bool,
    },
}

/// The recorded copies of one volume. The record outlives the services and the stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredVolume", into = "StoredVolume")]
pub struct Volume {
    /// The current copy that was used last.
    latest: VolumeCopy,
    /// Sorted by [`VolumeCopy::order`], so that a snapshot restores an equal record.
    others: Vec<VolumeCopy>,
    pub kind: VolumeKind,
    /// The last move, if it was abandoned.
    pub failed: Option<FailedMove>,
    /// The last scheduled backup.
    pub backup: Option<LastBackup>,
    /// A human-readable reason why the volume's standby copy is not being updated or promoted.
    pub standby_problem: Option<String>,
    /// `None` if it has never had a pairing.
    pub replication: Option<Box<super::pairing::Replication>>,
}

const STRANDED: CopyState = CopyState::Kept(KeptReason::Stranded);
pub(crate) const SUPERSEDED: CopyState = CopyState::Kept(KeptReason::Superseded);

impl VolumeCopy {
    pub(super) fn new(node: NodeId, generation: u64, state: CopyState) -> Self {
        Self { node, identity: VolumeIdentity { id: None, generation }, state }
    }

    pub(super) const fn usage(&self) -> Option<&Usage> {
        if let CopyState::Current(usage) = &self.state { Some(usage) } else { None }
    }

    const fn usage_mut(&mut self) -> Option<&mut Usage> {
        if let CopyState::Current(usage) = &mut self.state { Some(usage) } else { None }
    }

    #[must_use]
    pub const fn is_current(&self) -> bool {
        self.usage().is_some()
    }

    /// Whether tasks have mounted it and nothing has replaced it. A node has at most one such copy.
    pub(super) fn is_mountable(&self) -> bool {
        self.is_current() || self.state == STRANDED
    }

    const fn order(&self) -> (NodeId, u8) {
        let rank = match self.state {
            CopyState::Current(_) => 0,
            CopyState::Standby => 1,
            CopyState::Incoming(_) => 2,
            CopyState::Outdated => 3,
            CopyState::Kept(KeptReason::Superseded) => 4,
            CopyState::Kept(_) => 5,
        };
        (self.node, rank)
    }
}

impl Volume {
    pub(crate) fn new(node: NodeId) -> Self {
        Self::of_copies(VolumeCopy::new(node, 0, CopyState::Current(Usage::default())), Vec::new())
    }

    pub(super) fn of_copies(latest: VolumeCopy, mut others: Vec<VolumeCopy>) -> Self {
        others.sort_by_key(VolumeCopy::order);
        Self {
            latest,
            others,
            kind: VolumeKind::Named,
            failed: None,
            backup: None,
            standby_problem: None,
            replication: None,
        }
    }

    /// The recorded copies. [`super::copies::of`] adds what hosts report and services use.
    pub fn copies(&self) -> impl Iterator<Item = &VolumeCopy> {
        std::iter::once(&self.latest).chain(&self.others)
    }

    fn copies_mut(&mut self) -> impl Iterator<Item = &mut VolumeCopy> {
        std::iter::once(&mut self.latest).chain(&mut self.others)
    }

    fn usages(&self) -> impl Iterator<Item = (NodeId, &Usage)> {
        self.copies().filter_map(|copy| Some((copy.node, copy.usage()?)))
    }

    /// The node that most recently ran a task with this volume.
    #[must_use]
    pub const fn last(&self) -> NodeId {
        self.latest.node
    }

    /// The nodes with a current copy.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.usages().map(|(node, _)| node).collect()
    }

    #[must_use]
    pub fn is_on(&self, node: NodeId) -> bool {
        self.usages().any(|(other, _)| other == node)
    }

    /// The nodes that must not remove the volume, including the target of a move, whose copy is about to become current.
    pub(crate) fn keepers(&self) -> BTreeSet<NodeId> {
        self.nodes().into_iter().chain(self.moving().map(|moving| moving.to)).collect()
    }

    pub fn node_of_replica(&self, replica: u32) -> Option<NodeId> {
        self.usages().find(|(_, usage)| usage.replicas.contains(&replica)).map(|(node, _)| node)
    }

    /// The services that have run this replica with the volume, each with its node.
    pub(super) fn users_of_replica(&self, replica: u32) -> impl Iterator<Item = (&ServiceKey, NodeId)> {
        self.usages().flat_map(move |(node, usage)| {
            let services = if replica == 1 { Some(&usage.services) } else { usage.slots.get(&replica) };
            services.into_iter().flatten().map(move |key| (key, node))
        })
    }

    /// The node of a service's first replica.
    #[must_use]
    pub fn node_of_service(&self, key: &ServiceKey) -> Option<NodeId> {
        self.usages().find(|(_, usage)| usage.services.contains(key)).map(|(node, _)| node)
    }

    /// The node for a service that has not run with the volume yet. Higher replicas may have begun with an empty copy.
    pub(crate) fn first_node(&self) -> NodeId {
        self.node_of_replica(1).unwrap_or_else(|| self.last())
    }

    /// The nodes that the first replica of some service returns to.
    pub fn nodes_of_services(&self) -> impl Iterator<Item = NodeId> {
        self.usages().filter(|(_, usage)| !usage.services.is_empty()).map(|(node, _)| node)
    }

    /// The services that have run with the volume.
    pub fn services(&self) -> impl Iterator<Item = &ServiceKey> {
        self.usages().flat_map(|(_, usage)| &usage.services)
    }

    /// The copy that a task must find on a node.
    #[must_use]
    pub fn expected(&self, node: NodeId) -> VolumeIdentity {
        let found = self.copies().find(|copy| copy.node == node && copy.is_mountable());
        found.map(|copy| copy.identity.clone()).unwrap_or_default()
    }

    /// The highest generation that is expected on any node.
    pub(crate) fn generation(&self) -> u64 {
        self.copies().filter(|copy| copy.is_mountable()).map(|copy| copy.identity.generation).max().unwrap_or(0)
    }

    /// Records what a node has reported about its current copy.
    pub(crate) fn identify(&mut self, node: NodeId, identity: VolumeIdentity) {
        if let Some(copy) = self.copies_mut().find(|copy| copy.node == node && copy.is_current()) {
            copy.identity = identity;
        }
    }

    /// Records that a task has started on a node. The copy that its slot had before is stranded, unless another slot uses it.
    pub(crate) fn mount(&mut self, node: NodeId, service: &ServiceKey, replica: u32) {
        self.make_latest(node);
        self.unmark(node, &CopyState::Outdated);
        for usage in self.others.iter_mut().filter_map(VolumeCopy::usage_mut) {
            usage.replicas.remove(&replica);
            usage.services.retain(|other| replica != 1 || other != service);
        }
        if let Some(usage) = self.latest.usage_mut() {
            usage.replicas.insert(replica);
            usage.services.extend((replica == 1).then(|| service.clone()));
        }
        self.tidy();
    }

    /// After [`Self::mount`] of a further replica: records its service. Of the other services with that replica, only `kept` remain.
    pub(super) fn assign(&mut self, service: &ServiceKey, replica: u32, kept: &BTreeSet<ServiceKey>) {
        for usage in self.copies_mut().filter_map(VolumeCopy::usage_mut) {
            let mut others = usage.slots.remove(&replica).unwrap_or_default();
            others.retain(|other| kept.contains(other));
            usage.slots.extend((!others.is_empty()).then_some((replica, others)));
        }
        if let Some(usage) = self.latest.usage_mut() {
            usage.slots.entry(replica).or_default().insert(service.clone());
        }
        self.tidy();
    }

    /// Records that all slots continue with the copy on one node.
    pub(crate) fn settle(&mut self, node: NodeId) {
        self.end_pairing();
        self.make_latest(node);
        let mut all = Usage::default();
        for usage in self.copies_mut().filter_map(VolumeCopy::usage_mut).map(std::mem::take) {
            all.merge(&usage);
        }
        self.latest.state = CopyState::Current(all);
        self.unmark(node, &CopyState::Outdated);
        self.unmark(node, &SUPERSEDED);
        self.tidy();
    }

    /// Records that the slots of one copy continue with a new one of this generation. The other copies stay current.
    pub(crate) fn relocate(&mut self, from: NodeId, to: NodeId, generation: u64) {
        self.end_pairing();
        self.make_latest(to);
        self.latest.identity = VolumeIdentity { id: None, generation };
        let left = self.others.extract_if(.., |copy| copy.node == from && copy.is_mountable()).next();
        if let (Some(old), Some(new)) = (left.as_ref().and_then(VolumeCopy::usage), self.latest.usage_mut()) {
            new.merge(old);
        }
        self.unmark(to, &SUPERSEDED);
        self.tidy();
    }

    /// After [`Self::settle`]: the copy is a new one, which has not been reported yet and has at least this generation.
    pub(crate) fn expect_new(&mut self, generation: u64) {
        self.expect(VolumeIdentity { id: None, generation: generation.max(self.generation()) });
    }

    /// After [`Self::settle`]: the copy has this identity, and those of other nodes no longer count.
    pub(crate) fn expect(&mut self, identity: VolumeIdentity) {
        self.others.retain(|copy| copy.state != STRANDED);
        self.latest.identity = identity;
    }

    /// The standby copy no longer stands for the current one.
    pub(crate) fn end_pairing(&mut self) {
        if let Some(replication) = &mut self.replication {
            (replication.pairing, replication.mirrored_until) = (None, None);
        }
    }

    fn make_latest(&mut self, node: NodeId) {
        if self.last() == node {
            return;
        }
        let found = self.others.iter().position(|copy| copy.node == node && copy.is_mountable());
        let mut copy = found.map_or_else(|| VolumeCopy::new(node, 0, STRANDED), |index| self.others.remove(index));
        if !copy.is_current() {
            copy.state = CopyState::Current(Usage::default());
        }
        let promotion = self.latest.usage_mut().and_then(|usage| usage.promotion.take());
        self.others.push(std::mem::replace(&mut self.latest, copy));
        self.set_promotion(promotion);
    }

    /// Strands the copies that no slot returns to. One without an identity needs no record, because its host reports it.
    fn tidy(&mut self) {
        let is_left = |usage: &Usage| usage.replicas.is_empty() && usage.services.is_empty() && usage.slots.is_empty();
        self.others.iter_mut().filter(|copy| copy.usage().is_some_and(is_left)).for_each(|copy| copy.state = STRANDED);
        let is_unreported = self.kind == VolumeKind::HostPath { is_local: true };
        self.others.retain(|copy| copy.state != STRANDED || is_unreported || copy.identity != Default::default());
        self.others.sort_by_key(VolumeCopy::order);
    }

    pub(crate) fn set_kind(&mut self, kind: VolumeKind) {
        self.kind = kind;
        self.tidy();
    }

    /// Transfers a host's copy to its replacement.
    pub(crate) fn replace_node(&mut self, old: NodeId, new: NodeId) {
        self.copies_mut().filter(|copy| copy.node == old && copy.is_mountable()).for_each(|copy| copy.node = new);
        if let VolumeKind::Anonymous { mount, .. } = &mut self.kind
            && mount.slot == Slot::Node(old)
        {
            mount.slot = Slot::Node(new);
        }
        self.tidy();
    }

    /// Records that a node no longer has data. Returns false if no current copy is left; the caller then drops the record.
    pub(crate) fn leave(&mut self, node: NodeId) -> bool {
        self.others.retain(|copy| copy.node != node || !(copy.is_mountable() || copy.state == CopyState::Outdated));
        if self.last() == node {
            let others = self.others.iter().enumerate().filter_map(|(index, copy)| Some((index, copy.usage()?)));
            let next = others
                .min_by_key(|(_, usage)| (usage.replicas.is_empty(), usage.replicas.first(), usage.services.first()));
            let Some((index, _)) = next else { return false };
            self.latest = self.others.remove(index);
        }
        true
    }

    /// The copies that are outdated, or superseded, each with its newest generation.
    pub fn marked<'a>(&'a self, state: &'a CopyState) -> impl Iterator<Item = (NodeId, u64)> {
        self.others.iter().filter(move |copy| copy.state == *state).map(|copy| (copy.node, copy.identity.generation))
    }

    /// The newest generation on a node that is for the leader to remove.
    #[must_use]
    pub fn outdated_on(&self, node: NodeId) -> Option<u64> {
        self.marked(&CopyState::Outdated).find(|(other, _)| *other == node).map(|(_, generation)| generation)
    }

    /// Whether a node has a copy that is for the leader to remove, or to set aside.
    #[must_use]
    pub fn has_leftover_on(&self, node: NodeId) -> bool {
        self.marked(&CopyState::Outdated).chain(self.marked(&SUPERSEDED)).any(|(other, _)| other == node)
    }

    /// For the target of a failed move: the ids of the copies that it can have received. Any other is that node's own data.
    #[must_use]
    pub fn sent_to(&self, node: NodeId) -> Option<Vec<String>> {
        let target = self.moving().map(|moving| moving.to).or(self.failed.as_ref().map(|failed| failed.to));
        let sources = (target == Some(node)).then(|| self.nodes())?.into_iter().filter(|source| *source != node);
        sources.map(|source| self.expected(source).id).collect()
    }

    /// Records a node's data up to a generation as outdated, or as superseded.
    pub(crate) fn mark(&mut self, node: NodeId, generation: u64, state: CopyState) {
        self.unmark(node, &state);
        self.others.push(VolumeCopy::new(node, generation, state));
        self.tidy();
    }

    pub(crate) fn unmark(&mut self, node: NodeId, state: &CopyState) {
        self.others.retain(|copy| copy.node != node || copy.state != *state);
    }

    /// The move in progress.
    #[must_use]
    pub fn moving(&self) -> Option<VolumeMove> {
        self.others.iter().find_map(|copy| {
            let CopyState::Incoming(Arrival { from, since, copied, transfer }) = copy.state else { return None };
            Some(VolumeMove { from, to: copy.node, generation: copy.identity.generation, since, copied, transfer })
        })
    }

    /// Returns the move that was in progress.
    pub(crate) fn set_moving(&mut self, moving: Option<VolumeMove>) -> Option<VolumeMove> {
        let previous = self.moving();
        self.others.retain(|copy| !matches!(copy.state, CopyState::Incoming(_)));
        if let Some(VolumeMove { from, to, generation, since, copied, transfer }) = moving {
            self.mark(to, generation, CopyState::Incoming(Arrival { from, since, copied, transfer }));
        }
        previous
    }

    /// Set while the current copy is still a standby copy on its host.
    #[must_use]
    pub fn promotion(&self) -> Option<&Promotion> {
        self.latest.usage()?.promotion.as_ref()
    }

    pub(crate) fn set_promotion(&mut self, promotion: Option<Promotion>) {
        if let Some(usage) = self.latest.usage_mut() {
            usage.promotion = promotion;
        }
    }

    /// The mount of an anonymous volume.
    #[must_use]
    pub const fn anonymous(&self) -> Option<&AnonymousMount> {
        if let VolumeKind::Anonymous { mount, .. } = &self.kind { Some(mount) } else { None }
    }
}
