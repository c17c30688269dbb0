//! Pure. The target of a rollback whose release succeeded beside a failed service.
//!
//! Its specification still has the failed definition, and the last good release lacks what has succeeded since. So the target is
//! that good release, overlaid with the services of the later successful ones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::{FileKind, ServiceName, ServiceSpec, StackSpec};

use crate::renames::takes_traffic;
use crate::state::Stack;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Overlay {
    /// The revision of the good release.
    pub base: u64,
    /// The later revision that each of these services is taken from. It is removed if that lacks it.
    pub services: BTreeMap<ServiceName, u64>,
}

impl Overlay {
    /// `successes` are revisions, newest first. `None` if there are none.
    pub(super) fn new(stack: &Stack, base: u64, successes: &[u64]) -> Option<Self> {
        let (old, mut services) = (stack.spec_at(base)?, BTreeMap::new());
        for &revision in successes.iter().rev() {
            let (new, (_, release)) = (stack.spec_at(revision)?, stack.release_at(revision)?);
            let released = || release.services.iter().filter_map(|name| new.services.get(name));
            // A failed release has renamed it, and it must not return beside its successor.
            let renamed = old.services.iter().filter(|(name, service)| {
                !new.services.contains_key(*name) && released().any(|other| competes(service, other))
            });
            services
                .extend(renamed.map(|(name, _)| name).chain(&release.services).map(|name| (name.clone(), revision)));
        }
        let restored: Vec<_> = old.services.iter().filter(|(name, _)| !services.contains_key(*name)).collect();
        services.retain(|name, revision| {
            let is_removed = stack.spec_at(*revision).is_some_and(|spec| !spec.services.contains_key(name));
            !(is_removed
                && old.runs_once(name)
                && restored.iter().any(|(_, other)| other.depends_on.contains_key(name)))
        });
        (!successes.is_empty()).then_some(Self { base, services })
    }

    /// `None` if a revision has left the history.
    pub(super) fn spec(&self, stack: &Stack) -> Option<StackSpec> {
        let mut spec = stack.spec_at(self.base)?.clone();
        spec.services.retain(|name, _| !self.services.contains_key(name));
        let restored: Vec<ServiceSpec> = spec.services.values().cloned().collect();
        let mut oldest_first: Vec<_> = self.services.iter().collect();
        oldest_first.sort_by_key(|(_, revision)| **revision);
        for (name, revision) in oldest_first {
            let from = stack.spec_at(*revision)?;
            let Some(service) = from.services.get(name) else { continue };
            let users = (service, &restored[..]);
            take(&from.networks, &mut spec.networks, users, ServiceSpec::uses_network);
            take(&from.volumes, &mut spec.volumes, users, ServiceSpec::mounts_volume);
            for kind in [FileKind::Secret, FileKind::Config] {
                take(from.files(kind), spec.files_mut(kind), users, |user, key| from.needs_file(user, kind, key));
            }
            spec.services.insert(name.clone(), service.clone());
        }
        Some(spec)
    }
}

fn competes(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let mounts = &old.container.mounts;
    takes_traffic(old, new) || (mounts.iter().any(|mount| !mount.read_only) && *mounts == new.container.mounts)
}

/// Copies the resources of a service. One that a restored service uses too is restored, because it may have caused the failure.
fn take<Resource: Clone>(
    from: &BTreeMap<String, Resource>,
    into: &mut BTreeMap<String, Resource>,
    (service, restored): (&ServiceSpec, &[ServiceSpec]),
    uses: impl Fn(&ServiceSpec, &str) -> bool,
) {
    for (key, resource) in from.iter().filter(|(key, _)| uses(service, key)) {
        if !into.contains_key(key) || !restored.iter().any(|other| uses(other, key)) {
            into.insert(key.clone(), resource.clone());
        }
    }
}
