//! Pure. The declared volume that a name on a host belongs to.

use imbl::OrdMap;
use stack_model::StackName;
use stack_model::access::ObjectKind;
use stack_model::placeholders::Placeholders;

use super::owners::{Owner, has_options};
use crate::State;
use crate::volumes::copies::is_set_aside;

/// A name, and those that it was derived from: `a.b.1.replaced-7`, `a.b.1` and `a.b`.
pub(super) fn origins(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |name| {
        let (base, suffix) = name.rsplit_once('.')?;
        (suffix.parse::<u32>().is_ok() || is_set_aside(name)).then_some(base)
    })
}

/// Release 0.3 stored one owner for all names that are equal up to the first dot.
pub(super) fn truncated(name: &str) -> &str {
    name.split_once('.').map_or(name, |(base, _)| base)
}

/// The name of the record for a volume. Of several templates, the one with the longest literal start counts.
pub(super) fn declared<'a, T>(records: &'a OrdMap<String, T>, name: &str) -> Option<&'a str> {
    let exact = origins(name).find_map(|name| records.get_key_value(name));
    let of_template = || {
        let mut starts = name.char_indices().rev().map(|(end, _)| format!("{}{{{{", &name[..end]));
        starts.find_map(|start| {
            let mut templates = records.range(start.clone()..).take_while(|(template, _)| template.starts_with(&start));
            templates.find(|(template, _)| origins(name).any(|name| Placeholders::matches(template, name)))
        })
    };
    exact.or_else(of_template).map(|(declared, _)| declared.as_str())
}

/// The other declared volumes that replicas or placeholders can make of a name.
pub fn reachable<'a>(state: &'a State, name: &'a str, per_replica: bool) -> impl Iterator<Item = &'a str> {
    let start = name.split("{{").next().unwrap_or(name);
    let records = state.access.owners.get(&ObjectKind::Volume).into_iter();
    let similar = records.flat_map(move |all| all.range(start.to_owned()..)).map(|(other, _)| other.as_str());
    let is_reached =
        move |other: &&str| *other != name && (start != name || (per_replica && origins(other).nth(1) == Some(name)));
    similar.take_while(move |other| other.starts_with(start)).filter(is_reached)
}

/// Gives each volume of a truncated record its own. If there are several, each belongs to the stack that declares or has used it.
pub(super) fn split_records(state: &State) -> OrdMap<String, Owner> {
    let old = state.access.owners.get(&ObjectKind::Volume).cloned().unwrap_or_default();
    let mut found: OrdMap<String, (Option<StackName>, bool)> = OrdMap::new();
    let mut stacks: Vec<_> = state.stacks.values().collect();
    stacks.sort_by_key(|stack| stack.created_at);
    for spec in stacks.into_iter().map(|stack| &stack.spec) {
        for (key, volume) in spec.volumes.iter().filter(|(_, volume)| !volume.external) {
            found
                .entry(spec.name.full_name(volume.name.as_ref(), key))
                .or_insert((Some(spec.name.clone()), has_options(volume)));
        }
    }
    for name in state.volumes.keys().chain(state.inventories.values().flat_map(OrdMap::keys)) {
        if old.contains_key(truncated(name)) && declared(&found, name).is_none() {
            let user = state.volumes.get(name).and_then(|volume| Some(volume.services().next()?.stack.clone()));
            found.insert(origins(name).last().unwrap_or(name).to_owned(), (user, false));
        }
    }
    let mut counts: OrdMap<&str, usize> = OrdMap::new();
    found.keys().for_each(|name| *counts.entry(truncated(name)).or_default() += 1);
    let split = found.iter().filter_map(|(name, (stack, has_options))| {
        let shared = old.get(truncated(name))?;
        let recorded = (counts.get(truncated(name)) == Some(&1)).then_some(&shared.stack);
        // With a dot, the record may be from another volume that has been removed since.
        let stack = if name.contains('.') { stack.as_ref().or(recorded) } else { recorded.or(stack.as_ref()) }?;
        Some((name.clone(), Owner { stack: stack.clone(), had_options: shared.had_options || *has_options }))
    });
    // A host that is down may still have these.
    old.clone().into_iter().filter(|(name, _)| !counts.contains_key(name.as_str())).chain(split).collect()
}
