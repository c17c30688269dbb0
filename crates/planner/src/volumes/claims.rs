//! Pure. Which copies a new task mounts on its node. The leader decides that, and `apply` stores it in the task's claim.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::inventory::{VolumeClaim, VolumeIdentity};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{NodeId, ServiceKey, ServiceName, Slot};

use super::groups::{self, Member};
use super::mounts::{is_alone, is_shipped};
use super::{anonymous, losses};
use crate::partners;
use crate::state::State;
use crate::volumes::inventory;

/// The leader's additions to the [`VolumeClaim`] of a task. That has the meaning of the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChosenCopies {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    expected: BTreeMap<String, VolumeIdentity>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    anonymous: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    stale: BTreeMap<String, VolumeIdentity>,
}

/// The copies for a new task and its sidecars, by service.
pub type Chosen = BTreeMap<ServiceName, ChosenCopies>;

pub(crate) fn choose(state: &State, (key, service): Member<'_>, slot: Slot, node: NodeId) -> Chosen {
    let mut all = BTreeMap::new();
    let none = imbl::OrdMap::new();
    let reported = state.inventories.get(&node).unwrap_or(&none);
    let attached = anonymous::of_slot(state, key, &service.task_spec, slot);
    let has_storage = service.task_spec.with_sidecars().any(|spec| !spec.volumes.is_empty());
    if (!has_storage && attached.is_empty() && reported.is_empty()) || !state.supports(node, PROTOCOL_0_4) {
        return all;
    }
    let is_grouped = !groups::peers(state, key, service).is_empty();
    for (key, spec) in partners::members(key, &service.task_spec) {
        let mut chosen = ChosenCopies::default();
        for volume in spec.volumes.values().filter(|volume| volume.is_local() && !volume.external) {
            let Some(name) = &volume.name_for(slot).map(String::from) else { continue };
            let record = state.volumes.get(name).filter(|_| !super::templates::is_unresolved(name));
            if let Some(record) = record.filter(|record| record.is_on(node)) {
                // `apply` adds the volumes that the task has to itself.
                if is_grouped && !is_alone(service) && !volume.per_replica && !volume.start_empty {
                    chosen.expected.insert(name.clone(), record.expected(node));
                }
                continue;
            }
            // The files of a device are not the cluster's to set aside.
            let Some(copy) = reported.get(name).filter(|_| !volume.driver_options.contains_key("device")) else {
                continue;
            };
            let is_replaced = record.is_some_and(|record| record.has_leftover_on(node));
            // The data was on a node that a user has removed.
            let is_discarded = record.is_some()
                && (is_grouped || is_alone(service) || volume.per_replica)
                && !volume.start_empty
                && !(is_shipped(spec, name) && copy.identity.generation == 0)
                && !inventory::has_record(state, name)
                && !inventory::holders(state, name).contains(&node)
                && !super::copies::is_of_global(state, name, node);
            if copy.outdated || is_replaced || is_discarded {
                chosen.stale.insert(name.clone(), copy.identity.clone());
            }
        }
        for volume in attached.iter().filter(|volume| volume.node == node && volume.mount.service == *key) {
            chosen.anonymous.insert(volume.mount.path.clone(), volume.name.to_owned());
            // The data of a global service ends with the disk of a host that was rebuilt.
            let is_known = matches!(slot, Slot::Replica(_))
                || reported.contains_key(volume.name)
                || losses::has(state, volume.name, node);
            if is_known && !inventory::is_empty(state, volume.name, node) {
                chosen.expected.insert(volume.name.to_owned(), inventory::expected(state, volume.name, node));
            }
        }
        let is_other = |name: &String, of: &ServiceKey, other: Slot| {
            (of, other) == (&*key, slot) && !chosen.anonymous.values().any(|own| own == name)
        };
        let others = reported.iter().filter(|(name, copy)| {
            copy.anonymous.as_ref().is_some_and(|found| is_other(name, &found.mount.service, found.mount.slot))
        });
        let others: Vec<_> = others.map(|(name, copy)| (name.clone(), copy.identity.clone())).collect();
        chosen.stale.extend(others);
        if chosen != ChosenCopies::default() {
            all.insert(key.service.clone(), chosen);
        }
    }
    all
}

impl ChosenCopies {
    /// Whether the records still agree. They may have changed since the leader planned.
    pub(crate) fn is_current(&self, state: &State, node: NodeId) -> bool {
        let here = |name: &String| state.volumes.get(name).filter(|volume| volume.is_on(node));
        self.expected.keys().all(|name| here(name).is_some())
            && self.stale.keys().all(|name| here(name).is_none_or(|volume| volume.anonymous().is_some()))
    }

    /// A task that is not the only writer of a volume raises no generation, so that no replica's copy looks like the newest.
    pub(crate) fn add_to(self, claim: Option<VolumeClaim>) -> VolumeClaim {
        let mut claim = claim.unwrap_or(VolumeClaim { confirmed: true, ..VolumeClaim::default() });
        claim.expected.extend(self.expected);
        VolumeClaim { anonymous: self.anonymous, stale: self.stale, ..claim }
    }
}
