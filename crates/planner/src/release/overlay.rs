//! Pure. The target of a rollback whose release succeeded beside failed services.
//!
//! Its specification still has their failed definitions, and the last release without any failure lacks what has succeeded since.
//! So only those services are taken from earlier releases. In a conflict they yield to the others, which work as they are.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::release::ReleaseOutcome;
use stack_model::{FileKind, ServiceName, ServiceSpec, SharedFile, StackSpec};

use crate::networks::ports;
use crate::renames::{is_alike, takes_traffic};
use crate::state::Stack;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Overlay {
    /// The earlier revision that each of these services is taken from. It is removed if that lacks it.
    pub services: BTreeMap<ServiceName, u64>,
}

impl Overlay {
    /// `None` if a failed service of the release at `revision` has no earlier state to return to.
    pub(super) fn new(stack: &Stack, revision: u64, failed: &BTreeSet<ServiceName>) -> Option<Self> {
        let (spec, mut services) = (stack.spec_at(revision)?, BTreeMap::new());
        let working = || spec.services.iter().filter(|(name, _)| !failed.contains(*name)).map(|(_, service)| service);
        for (name, new) in spec.services.iter().filter(|(name, _)| failed.contains(*name)) {
            let source = last_success(stack, revision, name)?;
            let earlier = stack.spec_at(source)?;
            let is_needed = |other: &ServiceSpec| other.depends_on.contains_key(name) && !is_part_of(other, name);
            let is_added = !earlier.services.contains_key(name);
            if is_added && working().any(is_needed) {
                continue;
            }
            // What the failed release has removed returns as a former name or a dependency, unless it has a working successor.
            let removed = earlier.services.iter().filter(|(other, old)| {
                !spec.services.contains_key(*other) && !working().any(|successor| competes(old, successor))
            });
            let former_names = removed.clone().filter(|(_, old)| is_added && is_alike(old, new));
            let mut pending: Vec<&ServiceName> = former_names.map(|(former, _)| former).chain([name]).collect();
            while let Some(name) = pending.pop() {
                if services.insert(name.clone(), source).is_some() {
                    continue;
                }
                let parts = earlier.services.iter().chain(&spec.services).filter(|(_, other)| is_part_of(other, name));
                let dependencies = removed.clone().filter(|(other, _)| {
                    earlier.services.get(name).is_some_and(|old| old.depends_on.contains_key(*other))
                });
                pending.extend(parts.chain(dependencies).map(|(other, _)| other));
            }
        }
        Some(Self { services })
    }

    /// `None` if a revision has left the history.
    pub(super) fn apply(&self, stack: &Stack, mut spec: StackSpec) -> Option<StackSpec> {
        spec.services.retain(|name, _| !self.services.contains_key(name));
        let working = spec.services.clone();
        let is_restored = |name: &ServiceName| {
            let source = self.services.get(name).and_then(|revision| stack.spec_at(*revision));
            source.is_some_and(|source| source.services.contains_key(name))
        };
        for (name, revision) in &self.services {
            let from = stack.spec_at(*revision)?;
            let Some(mut service) = from.services.get(name).cloned() else { continue };
            for other in working.values() {
                let is_taken = |port: &_| other.ports.iter().any(|theirs| ports::exclude(port, theirs));
                service.ports.retain(|port| port.published.is_none() || !is_taken(port));
                service.ingress.retain(|route| !other.ingress.iter().any(|theirs| theirs.has_same_address(route)));
            }
            service.depends_on.retain(|other, how| how.optional || working.contains_key(other) || is_restored(other));
            for kind in [FileKind::Secret, FileKind::Config] {
                split_shared_files((kind, *revision), from, &mut spec, (&mut service, &working));
            }
            let users = (&service, &working);
            take(&from.networks, &mut spec.networks, users, ServiceSpec::uses_network);
            take(&from.volumes, &mut spec.volumes, users, ServiceSpec::mounts_volume);
            for kind in [FileKind::Secret, FileKind::Config] {
                take(from.files(kind), spec.files_mut(kind), users, |user, key| from.needs_file(user, kind, key));
            }
            spec.services.insert(name.clone(), service);
        }
        Some(spec)
    }
}

/// The last release before a revision in which a service worked, under this name or a former one, or did not exist.
fn last_success(stack: &Stack, before: u64, name: &ServiceName) -> Option<u64> {
    let range = stack.rollback_limit().unwrap_or(0)..before;
    let has = |revision, name| stack.spec_at(revision).is_some_and(|spec| spec.services.contains_key(name));
    let mut earlier = stack.versions.iter().filter(|version| !version.scaled && range.contains(&version.revision));
    let found = earlier.rfind(|version| {
        let may_be_meant = |failed| failed == name || !(has(version.revision, name) || has(before, failed));
        version.release.as_ref().is_none_or(|release| {
            release.outcome == ReleaseOutcome::Succeeded && !release.unproven.iter().any(may_be_meant)
        })
    });
    found.map(|version| version.revision)
}

/// Whether a service is a `pre_start` step or a sidecar of another.
fn is_part_of(service: &ServiceSpec, owner: &ServiceName) -> bool {
    service.pre_start_of() == Some(owner.as_str())
        || service.container.sidecar.as_ref().is_some_and(|sidecar| sidecar.partner == *owner)
}

fn competes(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let mounts = &old.container.mounts;
    let has_same_data = mounts.iter().any(|mount| !mount.read_only) && *mounts == new.container.mounts;
    !new.mode.is_job() && (takes_traffic(old, new) || has_same_data)
}

/// Gives a service a key of its own for each file whose content a working service has changed. Either may fail with the other's.
fn split_shared_files(
    (kind, revision): (FileKind, u64),
    from: &StackSpec,
    spec: &mut StackSpec,
    (service, working): (&mut ServiceSpec, &BTreeMap<ServiceName, ServiceSpec>),
) {
    let references = match kind {
        FileKind::Secret => &mut service.container.secrets,
        FileKind::Config => &mut service.container.configs,
    };
    for key in references.iter_mut().map(|reference| &mut reference.source) {
        let Some((old, new)) = from.files(kind).get(key).zip(spec.files(kind).get(key)) else { continue };
        if old.content != new.content && working.values().any(|other| spec.needs_file(other, kind, key)) {
            let name = old.external.then(|| old.name.as_ref().unwrap_or(key).clone());
            *key = format!("{key}-{revision}");
            spec.files_mut(kind).insert(key.clone(), SharedFile { name, ..old.clone() });
        }
    }
}

/// Restores the resources of a service, except for those that a working one uses too.
fn take<Resource: Clone>(
    from: &BTreeMap<String, Resource>,
    into: &mut BTreeMap<String, Resource>,
    (service, working): (&ServiceSpec, &BTreeMap<ServiceName, ServiceSpec>),
    uses: impl Fn(&ServiceSpec, &str) -> bool,
) {
    for (key, resource) in from.iter().filter(|(key, _)| uses(service, key)) {
        if !working.values().any(|other| uses(other, key)) {
            into.insert(key.clone(), resource.clone());
        }
    }
}
