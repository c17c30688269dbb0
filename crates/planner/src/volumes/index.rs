//! Pure. Indexes over the volumes and their services, so that an assignment visits only those of its node. As the index of the
//! networks, it keeps the maps that it was made from, and catches up by comparison.

use std::borrow::Cow;
use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};
use stack_model::{NodeId, ServiceKey};

use crate::shared_map::{SharedMap, sides};
use crate::state::{Service, State};
use crate::volumes::Volume;

#[derive(Debug, Clone, Default)]
pub(crate) struct VolumeIndex {
    volumes: OrdMap<String, Volume>,
    services: SharedMap<ServiceKey, Service>,
    /// The volumes that a node keeps, or whose pairing names it.
    of_node: OrdMap<NodeId, OrdSet<String>>,
    /// The services that mount a volume in any of their versions, by its name up to the first placeholder.
    by_prefix: OrdMap<String, OrdSet<ServiceKey>>,
    /// The number of volumes that have had a pairing.
    replicated: usize,
}

/// It is derived from other fields of the state.
impl PartialEq for VolumeIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

fn nodes(volume: &Volume) -> BTreeSet<NodeId> {
    let pairing = volume.replication.iter().flat_map(|replication| &replication.pairing);
    let paired = pairing.flat_map(|pairing| pairing.grantors().chain([pairing.terms.holder]));
    paired.chain(volume.keepers()).collect()
}

fn prefixes(service: &Service) -> BTreeSet<String> {
    let volumes = service.task_specs().flat_map(|spec| spec.volumes.values());
    volumes.filter_map(|volume| volume.name.as_deref()?.split("{{").next()).map(str::to_owned).collect()
}

/// Moves `value` from the sets at the `old` keys to those at the `new` ones.
fn update<K: Ord + Clone, V: Ord + Clone>(index: &mut OrdMap<K, OrdSet<V>>, value: &V, [old, new]: [BTreeSet<K>; 2]) {
    for key in old.difference(&new) {
        if index.get_mut(key).is_some_and(|values| values.remove(value).is_some() && values.is_empty()) {
            index.remove(key);
        }
    }
    for key in new.difference(&old) {
        index.entry(key.clone()).or_default().insert(value.clone());
    }
}

impl VolumeIndex {
    fn follow(&mut self, volumes: &OrdMap<String, Volume>, services: &SharedMap<ServiceKey, Service>) {
        for (old, new) in self.volumes.diff(volumes).map(sides) {
            let Some((name, _)) = old.or(new) else { continue };
            update(&mut self.of_node, name, [old, new].map(|side| side.map(|(_, one)| nodes(one)).unwrap_or_default()));
            let [was, is] = [old, new].map(|side| usize::from(side.is_some_and(|(_, one)| one.replication.is_some())));
            self.replicated = self.replicated + is - was;
        }
        for (old, new) in self.services.diff(services).map(sides) {
            let Some((key, _)) = old.or(new) else { continue };
            let sides = [old, new].map(|side| side.map(|(_, service)| prefixes(service)).unwrap_or_default());
            update(&mut self.by_prefix, key, sides);
        }
        (self.volumes, self.services) = (volumes.clone(), services.clone());
    }

    /// The names of the volumes that a node keeps, has reported, or has a part in the pairing of.
    pub(super) fn names_on<'a>(&'a self, state: &'a State, node: NodeId) -> BTreeSet<&'a String> {
        let reported = state.inventories.get(&node).into_iter().flat_map(OrdMap::keys);
        self.of_node.get(&node).into_iter().flatten().chain(reported).collect()
    }

    /// All services that mount the volume, and some that do not.
    pub(super) fn possible_users<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ServiceKey> {
        let named = (0..=name.len()).filter_map(|end| self.by_prefix.get(name.get(..end)?)).flatten();
        named.chain(self.volumes.get(name).and_then(Volume::anonymous).map(|mount| &mount.service))
    }

    pub(super) const fn has_replicated(&self) -> bool {
        self.replicated > 0
    }
}

impl State {
    pub(crate) fn volume_index(&self) -> Cow<'_, VolumeIndex> {
        let mut index = Cow::Borrowed(&self.volume_index);
        if !index.volumes.ptr_eq(&self.volumes) || !index.services.ptr_eq(&self.services) {
            index.to_mut().follow(&self.volumes, &self.services);
        }
        index
    }

    /// Stores the index, so that its readers have nothing to catch up with.
    pub(crate) fn update_volume_index(&mut self) {
        self.volume_index.follow(&self.volumes, &self.services);
    }
}
