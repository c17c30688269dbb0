//! Pure. The aliases and the start order that `links` implies.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::ServiceName;
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::spec::{NetworkAttachment, ServiceSpec};

use super::read::Fields;
use crate::tree::Node;

type Specs = BTreeMap<ServiceName, ServiceSpec>;

/// Turns `links: [db:store]` into aliases on the linked service's networks. The service's own name already resolves on
/// those networks.
pub(super) fn aliases(services: &Fields<'_>, made: &mut Specs) {
    let aliases = services.mapping.into_iter().flatten().flat_map(|(_, entry)| {
        let links = entry.node.get("links").and_then(Node::as_sequence).unwrap_or_default();
        links.iter().filter_map(Node::as_text).filter_map(|link| link.split_once(':'))
    });
    for (name, alias) in aliases {
        let Ok(name) = name.parse::<ServiceName>() else { continue };
        let sidecar = made.get(&name).and_then(|linked| linked.container.sidecar.as_ref()).filter(|one| one.network);
        let name = sidecar.map_or(name, |sidecar| sidecar.partner.clone());
        let Some(linked) = made.get_mut(&name) else { continue };
        if linked.networks.is_empty() {
            linked.networks.insert("default".to_owned(), NetworkAttachment::default());
        }
        for attachment in
            linked.networks.values_mut().filter(|attachment| !attachment.aliases.iter().any(|known| known == alias))
        {
            attachment.aliases.push(alias.to_owned());
        }
    }
}

/// As in Compose, a service starts after those that it links to. A sidecar starts with its partner, which can close a
/// cycle that Compose does not have. The links then imply no order.
pub(super) fn order(services: &Fields<'_>, specs: &mut Specs) {
    let mut implied = Vec::new();
    for (key, entry) in services.mapping.into_iter().flatten() {
        let links = entry.node.get("links").and_then(Node::as_sequence).unwrap_or_default();
        let targets = links.iter().filter_map(|link| link.as_text()?.split(':').next()?.parse().ok());
        implied.extend(targets.filter_map(|target| Some((key.parse().ok()?, target))));
    }
    implied.retain(|(name, target)| specs.contains_key(target) && partner(specs, name) != partner(specs, target));
    let explicit = specs.iter().flat_map(|(name, spec)| spec.depends_on.keys().map(move |target| (name, target)));
    let all = explicit.chain(implied.iter().map(|(name, target)| (name, target)));
    let all = all.map(|(name, target)| (partner(specs, name), partner(specs, target)));
    if implied.is_empty() || has_cycle(&all.filter(|(name, target)| name != target).collect()) {
        return;
    }
    for (name, target) in implied {
        let Some(spec) = specs.get_mut(&name) else { continue };
        let started = Dependency { condition: DependencyCondition::Started, optional: false, restart: false };
        spec.depends_on.entry(target).or_insert(started);
    }
}

fn partner<'a>(specs: &'a Specs, name: &'a ServiceName) -> &'a ServiceName {
    specs.get(name).and_then(|spec| spec.container.sidecar.as_ref()).map_or(name, |sidecar| &sidecar.partner)
}

/// Kahn's algorithm.
fn has_cycle(edges: &BTreeSet<(&ServiceName, &ServiceName)>) -> bool {
    let (mut targets, mut incoming) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, usize>::new());
    for (name, target) in edges {
        targets.entry(name).or_default().push(target);
        *incoming.entry(target).or_default() += 1;
    }
    let mut free: Vec<_> = targets.keys().copied().filter(|name| !incoming.contains_key(name)).collect();
    while let Some(name) = free.pop() {
        for target in targets.remove(name).unwrap_or_default() {
            let count = incoming.entry(target).or_default();
            *count = count.saturating_sub(1);
            free.extend((*count == 0).then_some(target));
        }
    }
    !targets.is_empty()
}
