//! Pure. A [`Volume`] in snapshots and backups. Controllers of earlier releases read and write the same fields.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::inventory::VolumeIdentity;
use stack_model::{NodeId, ServiceKey};

use super::record::{CopyState, KeptReason, SUPERSEDED, Usage, Volume, VolumeCopy, VolumeKind};
use crate::volumes::moves::{FailedMove, LastBackup, VolumeMove};
use crate::volumes::standby::Promotion;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoredVolume {
    last: NodeId,
    #[serde(default)]
    replicas: BTreeMap<u32, NodeId>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    services: BTreeMap<ServiceKey, NodeId>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    slots: BTreeMap<NodeId, imbl::OrdMap<u32, BTreeSet<ServiceKey>>>,
    /// Of current and stranded copies.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    identities: BTreeMap<NodeId, VolumeIdentity>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    moving: Option<VolumeMove>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failed: Option<FailedMove>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    outdated: BTreeMap<NodeId, u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    backup: Option<LastBackup>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    promotion: Option<Promotion>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    superseded: BTreeMap<NodeId, u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    standby_problem: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kind: Option<VolumeKind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replication: Option<Box<super::pairing::Replication>>,
}

impl From<StoredVolume> for Volume {
    fn from(stored: StoredVolume) -> Self {
        let copy = |node: &NodeId| {
            let usage = Usage {
                replicas: stored.replicas.iter().filter(|(_, other)| *other == node).map(|(one, _)| *one).collect(),
                services: stored
                    .services
                    .iter()
                    .filter(|(_, other)| *other == node)
                    .map(|(key, _)| key.clone())
                    .collect(),
                slots: stored.slots.get(node).cloned().unwrap_or_default(),
                promotion: stored.promotion.clone().filter(|_| *node == stored.last),
            };
            let is_current = *node == stored.last || usage != Usage::default();
            VolumeCopy {
                node: *node,
                identity: stored.identities.get(node).cloned().unwrap_or_default(),
                state: if is_current { CopyState::Current(usage) } else { CopyState::Kept(KeptReason::Stranded) },
            }
        };
        let nodes = stored.replicas.values().chain(stored.services.values()).chain(stored.identities.keys());
        let others: BTreeSet<&NodeId> = nodes.chain(stored.slots.keys()).filter(|node| **node != stored.last).collect();
        let mut volume = Self::of_copies(copy(&stored.last), others.into_iter().map(copy).collect());
        volume.set_kind(stored.kind.unwrap_or_default());
        volume.set_moving(stored.moving);
        for (marked, state) in [(stored.outdated, CopyState::Outdated), (stored.superseded, SUPERSEDED)] {
            marked.into_iter().for_each(|(node, generation)| volume.mark(node, generation, state.clone()));
        }
        (volume.failed, volume.backup, volume.standby_problem) = (stored.failed, stored.backup, stored.standby_problem);
        volume.replication = stored.replication;
        volume
    }
}

impl From<Volume> for StoredVolume {
    fn from(volume: Volume) -> Self {
        let (mut replicas, mut services, mut identities) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for copy in volume.copies().filter(|copy| copy.is_mountable()) {
            if !copy.is_current() || copy.identity != VolumeIdentity::default() {
                identities.insert(copy.node, copy.identity.clone());
            }
            if let Some(usage) = copy.usage() {
                replicas.extend(usage.replicas.iter().map(|replica| (*replica, copy.node)));
                services.extend(usage.services.iter().map(|service| (service.clone(), copy.node)));
            }
        }
        let (outdated, superseded) =
            (volume.marked(&CopyState::Outdated).collect(), volume.marked(&SUPERSEDED).collect());
        Self {
            last: volume.last(),
            replicas,
            services,
            slots: volume
                .copies()
                .filter_map(|copy| Some((copy.node, copy.usage()?.slots.clone())))
                .filter(|(_, slots)| !slots.is_empty())
                .collect(),
            identities,
            moving: volume.moving(),
            outdated,
            promotion: volume.promotion().cloned(),
            superseded,
            failed: volume.failed,
            backup: volume.backup,
            standby_problem: volume.standby_problem,
            replication: volume.replication,
            kind: Some(volume.kind).filter(|kind| *kind != VolumeKind::Named),
        }
    }
}
