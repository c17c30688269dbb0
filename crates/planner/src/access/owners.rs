//! Pure. The stack that owns each object. Names cannot tell: volume `eu_db` of `shop` and `db` of `shop_eu` are both `shop_eu_db`.

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};
use stack_model::access::ObjectKind;
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::VolumeSpec;
use stack_model::{Reference, StackName, StackSpec};

use super::{not_possible, volume_names};
use crate::images::path_of_name;
use crate::volumes::inventory;
use crate::{Rejected, State};

/// By kind and name. A network of a stack has its owner in [`crate::Network::stack`], a secret or config is in its specification.
pub type Owners = OrdMap<ObjectKind, OrdMap<String, Owner>>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub stack: StackName,
    /// The volume once had driver options. Hosts keep them when a stack file drops them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_options: bool,
}

/// The name under which an owner is stored. The volumes of replicas, `NAME.1`, share that of `NAME`.
#[must_use]
pub fn key<'a>(state: &'a State, kind: ObjectKind, name: &'a str) -> &'a str {
    if kind != ObjectKind::Volume {
        name
    } else if state.access.has_full_volume_names {
        state.access.owners.get(&kind).and_then(|all| volume_names::declared(all, name)).unwrap_or(name)
    } else {
        volume_names::truncated(name)
    }
}

/// See [`Owner::had_options`].
#[must_use]
pub fn had_options(state: &State, volume: &str) -> bool {
    record(state, ObjectKind::Volume, volume).is_some_and(|owner| owner.had_options)
        || volume_names::origins(volume).any(|name| state.access.unowned_with_options.contains(name))
}

#[must_use]
pub fn record<'a>(state: &'a State, kind: ObjectKind, name: &str) -> Option<&'a Owner> {
    state.access.owners.get(&kind)?.get(key(state, kind, name))
}

#[must_use]
pub fn owner<'a>(state: &'a State, kind: ObjectKind, name: &str) -> Option<&'a StackName> {
    let network = state.networks.get(name).filter(|_| kind == ObjectKind::Network);
    let anonymous =
        state.volumes.get(name).filter(|_| kind == ObjectKind::Volume).and_then(|volume| volume.anonymous());
    let own = network.and_then(|network| network.stack.as_ref()).or(anonymous.map(|mount| &mount.service.stack));
    own.or_else(|| Some(&record(state, kind, name)?.stack))
}

/// Whether the cluster knows an object of this name.
#[must_use]
pub fn exists(state: &State, kind: ObjectKind, name: &str) -> bool {
    fn has_volume<T>(state: &State, volumes: &OrdMap<String, T>, base: &str) -> bool {
        let similar = volumes.range(base.to_owned()..).take_while(|(name, _)| name.starts_with(base));
        similar.into_iter().any(|(name, _)| {
            key(state, ObjectKind::Volume, name) == base || volume_names::origins(name).any(|name| name == base)
        })
    }
    match kind {
        ObjectKind::Volume => {
            let base = key(state, kind, name);
            has_volume(state, &state.volumes, base)
                || state.inventories.values().any(|volumes| has_volume(state, volumes, base))
        }
        ObjectKind::Network => state.networks.contains_key(name),
        ObjectKind::Secret => state.secrets.contains_key(name),
        ObjectKind::Config => state.configs.contains_key(name),
        ObjectKind::Image => state.images.repositories.contains_key(name),
    }
}

/// The stacks that a name could belong to, shortest first: `shop` and `shop-eu` for `shop-eu-web`.
pub fn prefixes(kind: ObjectKind, name: &str) -> Vec<StackName> {
    let name = if kind == ObjectKind::Image { path_of_name(name) } else { name.to_owned() };
    name.match_indices(['-', '_', '/']).filter_map(|(end, _)| name[..end].parse().ok()).collect()
}

/// Whether a volume's data may be somewhere else than in its own directory.
#[must_use]
pub fn has_options(volume: &VolumeSpec) -> bool {
    !volume.driver_options.is_empty() || volume.driver.as_deref().is_some_and(|driver| driver != "local")
}

fn insert(state: &mut State, kind: ObjectKind, name: &str, owner: Owner) {
    let key = key(state, kind, name).to_owned();
    state.access.owners.entry(kind).or_default().insert(key, owner);
}

fn remove(state: &mut State, kind: ObjectKind, name: &str) {
    if record(state, kind, name).is_some() {
        let key = key(state, kind, name).to_owned();
        state.access.owners.entry(kind).or_default().remove(&key);
    }
}

pub(super) fn set(state: &mut State, kind: ObjectKind, name: &str, stack: Option<StackName>) -> Result<(), Rejected> {
    let action = || format!("change the owner of {kind} `{name}`");
    if kind == ObjectKind::Network
        && let Some(owner) = state.networks.get(name).and_then(|network| network.stack.as_ref())
    {
        return Err(not_possible(action(), format!("it is part of stack `{owner}`")));
    }
    if !exists(state, kind, name) && record(state, kind, name).is_none() {
        return Err(not_possible(action(), format!("there is no such {kind} outside of stack files")));
    }
    let had_options = kind == ObjectKind::Volume && state.access.has_full_volume_names && had_options(state, name);
    if had_options && stack.is_none() {
        let key = key(state, kind, name).to_owned();
        state.access.unowned_with_options.insert(key);
    }
    match stack {
        Some(stack) => insert(state, kind, name, Owner { stack, had_options }),
        None => remove(state, kind, name),
    }
    Ok(())
}

pub(super) fn claim(state: &mut State, kind: ObjectKind, name: &str, stack: StackName) -> Result<(), Rejected> {
    match owner(state, kind, name) {
        Some(owner) if *owner == stack => {}
        None if !exists(state, kind, name) => insert(state, kind, name, Owner { stack, had_options: false }),
        Some(_) | None => return Err(not_possible(format!("create {kind} `{name}`"), "it has another owner")),
    }
    Ok(())
}

/// Records the owners of new objects, and forgets those of removed ones. Volumes keep theirs, because a host that is down may
/// still have their data.
pub(super) fn track(before: &State, state: &mut State) {
    // A controller of release 0.3 may still join a cluster without stacks.
    let is_used = !state.stacks.is_empty() || state.access.owners.contains_key(&ObjectKind::Volume);
    if !state.access.has_full_volume_names && is_used && state.controllers_support(PROTOCOL_0_4) {
        let records = volume_names::split_records(state);
        state.access.owners.insert(ObjectKind::Volume, records);
        state.access.has_full_volume_names = true;
    }
    let has_same_stacks = before.stacks.ptr_eq(&state.stacks);
    let has_same_nodes = before.nodes.ptr_eq(&state.nodes) && before.controllers.ptr_eq(&state.controllers);
    // An earlier release records nothing, and all controllers must compute the same state.
    if !(has_same_stacks && has_same_nodes) && state.controllers_support(PROTOCOL_0_3) {
        let is_first = !before.controllers_support(PROTOCOL_0_3);
        let (old, stacks) = (if is_first { OrdMap::new() } else { before.stacks.clone() }, state.stacks.clone());
        let new = old.diff(&stacks).filter_map(|item| match item {
            DiffItem::Add(_, stack) => Some(stack),
            DiffItem::Update { old: (_, old), new: (_, new) } => {
                (!std::sync::Arc::ptr_eq(&old.spec, &new.spec)).then_some(new)
            }
            DiffItem::Remove(..) => None,
        });
        let mut new: Vec<_> = new.collect();
        new.sort_by_key(|stack| stack.created_at);
        new.into_iter().for_each(|stack| adopt(state, &stack.spec));
    }
    if state.access.owners.is_empty() {
        return;
    }
    let gone = [
        (
            ObjectKind::Network,
            if before.networks.len() > state.networks.len() {
                removed_keys(before.networks.diff(&state.networks))
            } else {
                Vec::new()
            },
        ),
        (ObjectKind::Secret, removed(&before.secrets, &state.secrets)),
        (ObjectKind::Config, removed(&before.configs, &state.configs)),
        (ObjectKind::Image, removed(&before.images.repositories, &state.images.repositories)),
    ];
    for (kind, names) in gone {
        names.iter().for_each(|name| remove(state, kind, name));
    }
}

fn removed<T: PartialEq>(before: &OrdMap<String, T>, after: &OrdMap<String, T>) -> Vec<String> {
    if before.len() <= after.len() {
        return Vec::new();
    }
    removed_keys(before.diff(after))
}

fn removed_keys<'a, T: 'a>(diff: impl Iterator<Item = DiffItem<'a, 'a, String, T>>) -> Vec<String> {
    diff.filter_map(|item| if let DiffItem::Remove(name, _) = item { Some(name.clone()) } else { None }).collect()
}

/// Gives a stack the volumes that it declares, and the images that were built for it.
fn adopt(state: &mut State, spec: &StackSpec) {
    for (key, volume) in spec.volumes.iter().filter(|(_, volume)| !volume.external) {
        let name = spec.name.full_name(volume.name.as_ref(), key);
        // A new volume `a.1` is no replica of another stack's `a`.
        let is_new = !state.volumes.contains_key(&name) && inventory::copies(state, &name).next().is_none();
        if is_new && state.access.has_full_volume_names {
            let owner = Owner { stack: spec.name.clone(), had_options: false };
            state.access.owners.entry(ObjectKind::Volume).or_default().entry(name.clone()).or_insert(owner);
        }
        let present = record(state, ObjectKind::Volume, &name).cloned();
        let mut owner = present.unwrap_or_else(|| Owner { stack: spec.name.clone(), had_options: false });
        owner.had_options |= has_options(volume);
        insert(state, ObjectKind::Volume, &name, owner);
    }
    let images = spec.services.values().flat_map(|service| service.container.images());
    for name in images.filter_map(|image| Some(image.reference.parse::<Reference>().ok()?.name())) {
        let is_built = state.images.repositories.get(&name).is_some_and(|repository| !repository.builds.is_empty());
        // A claim can only guess the stack from the name while the stack does not exist.
        let is_free = owner(state, ObjectKind::Image, &name).is_none_or(|owner| !state.stacks.contains_key(owner));
        if is_built && is_free && prefixes(ObjectKind::Image, &name).contains(&spec.name) {
            insert(state, ObjectKind::Image, &name, Owner { stack: spec.name.clone(), had_options: false });
        }
    }
}
