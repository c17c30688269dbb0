//! Pure. `x-stack-affinity` and `x-stack-anti-affinity`.

use std::collections::BTreeSet;

use stack_model::{ServiceName, StackSpec, validation};

use super::read::{self, Fields};
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};

pub(super) const AFFINITY: &str = "x-stack-affinity";
pub(super) const ANTI_AFFINITY: &str = "x-stack-anti-affinity";

/// The services under one of the two keys of `placement`.
pub(super) fn services(placement: &Fields<'_>, key: &str, journal: &mut Journal) -> BTreeSet<ServiceName> {
    let list = placement.path.key(key);
    let mut names = BTreeSet::new();
    for (index, node) in placement.items(key).iter().enumerate() {
        let path = list.index(index);
        match read::text(node, &path, journal).map(|text| text.parse()) {
            Some(Ok(name)) => drop(names.insert(name)),
            Some(Err(_)) => {
                let problem =
                    Problem::new(Code::BadValue, node.place, &path, format!("{} is not a service name", node.quoted()));
                journal.push(problem.hint("name another service of the same stack file"));
            }
            None => {}
        }
    }
    names
}

/// Rejects rules that no placement can satisfy.
pub(super) fn check(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    let services = top.fields("services");
    for name in spec.services.keys() {
        let service = services.fields(name.as_str());
        let deploy = service.fields("deploy");
        let placement = deploy.fields("placement");
        for key in [AFFINITY, ANTI_AFFINITY] {
            let list = placement.path.key(key);
            for (index, node) in placement.items(key).iter().enumerate() {
                let Some(other) = node.as_text().and_then(|text| text.parse().ok()) else { continue };
                if let Err(rule) = validation::affinity(spec, name, &other) {
                    journal.push(read::violation(Code::Conflict, node, &list.index(index), rule));
                }
            }
        }
    }
}

/// Adds each anti-affinity to the other service as well, so that it holds whichever of the two is placed first.
pub(super) fn mirror(spec: &mut StackSpec) {
    let pairs = spec.services.iter().flat_map(|(name, service)| {
        service.placement.anti_affinity.iter().map(move |other| (other.clone(), name.clone()))
    });
    for (other, name) in pairs.collect::<Vec<_>>() {
        if let Some(service) = spec.services.get_mut(&other) {
            service.placement.anti_affinity.insert(name);
        }
    }
}
