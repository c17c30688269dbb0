//! Pure. What removed services have left. A Docker client renames a service with two requests, and prints the warnings of neither.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::MountSource;
use stack_model::{Milliseconds, NodeId, ServiceKey, ServiceName, StackName, StackSpec, Timestamp};

use super::copies::{self, deployed_users};
use super::{anonymous, inventory};
use crate::state::{Service, State};

/// A client that has removed the last service of a stack is expected to create its successor within this time.
const STACK_RETENTION: Milliseconds = Milliseconds::from_seconds(600);
/// A service that is created later than this is not taken for a successor.
const SUCCESSOR_WINDOW: Milliseconds = Milliseconds::from_seconds(24 * 3600);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Departures {
    volumes: OrdMap<String, FormerMount>,
    /// Without their services.
    stacks: OrdMap<StackName, (Timestamp, Arc<StackSpec>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMount {
    pub service: ServiceKey,
    pub path: String,
    removed_at: Timestamp,
    /// Services with the same image that were created since, as by a deploy without `--prune`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    younger: BTreeSet<ServiceName>,
}

impl Departures {
    pub(crate) fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.stacks.is_empty()
    }
}

/// The volumes, networks and files of a stack from which a Docker client has just removed a service.
#[must_use]
pub fn former_stack<'a>(state: &'a State, name: &StackName) -> Option<&'a StackSpec> {
    let (since, spec) = state.departures.stacks.get(name)?;
    (state.time.since(*since) < STACK_RETENTION).then_some(spec)
}

/// The volumes of a service, each with its path. Its client has warned of those in use, unless `is_silent`.
fn volumes_of(state: &State, key: &ServiceKey, service: &Service, is_silent: bool) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for name in state.anonymous_index.of_service(key) {
        let mount = state.volumes.get(name).and_then(super::Volume::anonymous);
        let is_stranded = || copies::of(state, name).iter().any(|copy| copy.is_mountable() && !copy.is_current());
        if let Some(mount) =
            mount.filter(|_| if anonymous::attachment(state, name).is_some() { is_silent } else { is_stranded() })
        {
            found.insert(name.clone(), mount.path.clone());
        }
    }
    for mount in service.task_spec.container.mounts.iter().filter(|_| is_silent) {
        let MountSource::Volume { name: Some(key), .. } = &mount.source else { continue };
        let Some(volume) = service.task_spec.volumes.get(key).filter(|one| one.is_local() && !one.start_empty) else {
            continue;
        };
        let reported = state.inventories.values().flat_map(|copies| inventory::of_volume(copies, volume));
        found.extend(reported.map(|(name, _)| (name.clone(), mount.target.clone())));
    }
    found
}

fn younger(state: &State, key: &ServiceKey, old: &Service) -> BTreeSet<ServiceName> {
    let created_at = |service: &Service| service.record.as_ref().map_or(Timestamp(0), |record| record.created_at);
    let is_younger = |new: &Service| {
        new.spec.container.image.reference == old.spec.container.image.reference
            && created_at(new).since(created_at(old)) > super::groups::BATCH_WINDOW
            && state.time.since(created_at(new)) < SUCCESSOR_WINDOW
    };
    state.services_of(&key.stack).filter(|(_, new)| is_younger(new)).map(|(key, _)| key.service.clone()).collect()
}

/// The records after a change of a stack. `state` is the one before it, in which the removed services still have their volumes.
pub(crate) fn after(state: &State, spec: &StackSpec, is_by_docker: bool) -> Departures {
    let mut all = state.departures.clone();
    if !state.controllers_support(PROTOCOL_0_4) {
        return all;
    }
    let is_relevant = |(name, mount): &(String, FormerMount)| {
        inventory::copies(state, name).next().is_some()
            && deployed_users(state, name).is_empty()
            && (state.time.since(mount.removed_at) < SUCCESSOR_WINDOW || successor(state, name, mount).is_some())
    };
    all.volumes = all.volumes.into_iter().filter(is_relevant).collect();
    all.stacks = all.stacks.into_iter().filter(|(name, _)| former_stack(state, name).is_some()).collect();
    let deployed = state.services_of(&spec.name).filter(|(_, service)| !service.removing);
    for (key, service) in deployed.filter(|(key, _)| !spec.services.contains_key(&key.service)) {
        let inherited =
            all.volumes.clone().into_iter().filter(|(name, mount)| successor(state, name, mount) == Some(key));
        let inherited = inherited.map(|(name, mount)| (name, mount.path));
        for (name, path) in volumes_of(state, key, service, is_by_docker).into_iter().chain(inherited) {
            all.volumes.insert(
                name,
                FormerMount {
                    service: key.clone(),
                    path,
                    removed_at: state.time,
                    younger: younger(state, key, service),
                },
            );
        }
        if let Some(stack) = state.stacks.get(&spec.name).filter(|_| is_by_docker) {
            let resources = StackSpec { services: Default::default(), ..StackSpec::clone(&stack.spec) };
            all.stacks.insert(spec.name.clone(), (state.time, Arc::new(resources)));
        }
    }
    all
}

/// The new service of the stack that has other storage at the path.
fn successor<'a>(state: &'a State, name: &str, former: &'a FormerMount) -> Option<&'a ServiceKey> {
    let is_at_path = |path: &str| path.trim_end_matches('/') == former.path.trim_end_matches('/');
    let anonymous = |name: &str| state.volumes.get(name).and_then(super::Volume::anonymous);
    let takes_over = |(key, service): &(&ServiceKey, &Service)| {
        let window = former.removed_at..former.removed_at + SUCCESSOR_WINDOW;
        // The record of a service is written at the end of its first entry.
        let created_at = service.record.as_ref().map(|record| record.created_at);
        let created_at = created_at.or((service.version == state.revision).then_some(state.time));
        let is_new = **key == former.service
            || former.younger.contains(&key.service)
            || created_at.is_some_and(|time| window.contains(&time));
        // As in Swarm, a service that is removed and created again has new anonymous volumes.
        let is_recreated = **key == former.service && anonymous(name).is_some();
        let mounted = service.task_spec.container.mounts.iter().map(|mount| &mount.target);
        let of_image = state.anonymous_index.of_service(key).filter_map(|other| Some(&anonymous(other)?.path));
        !service.removing && is_new && !is_recreated && mounted.chain(of_image).any(|path| is_at_path(path))
    };
    state.services_of(&former.service.stack).find(takes_over).map(|(key, _)| key)
}

/// A volume with data whose place another one has taken in a rename.
#[derive(Debug, Clone, Copy)]
pub struct Detached<'a> {
    pub name: &'a str,
    pub mount: &'a FormerMount,
    pub successor: &'a ServiceKey,
}

impl<'a> Detached<'a> {
    /// The nodes with its data.
    pub fn nodes(self, state: &'a State) -> impl Iterator<Item = NodeId> {
        inventory::copies(state, self.name).filter(|(_, copy)| !copy.empty && !copy.outdated).map(|(node, _)| node)
    }
}

/// See [`Detached`].
pub fn detached(state: &State) -> impl Iterator<Item = Detached<'_>> {
    state.departures.volumes.iter().filter_map(|(name, mount)| {
        let found = Detached { name, mount, successor: successor(state, name, mount)? };
        (found.nodes(state).next().is_some() && deployed_users(state, name).is_empty()).then_some(found)
    })
}
