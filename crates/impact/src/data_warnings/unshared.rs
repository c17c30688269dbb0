//! Pure. Storage that tasks mount by one name, but on different hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use stack_model::spec::{MountSource, ServiceSpec};
use stack_model::{Contents, Digest, Origin, ServiceKey, StackSpec};
use stack_planner::volumes::{VolumeKind, copies, groups};
use stack_planner::{Command, Entry, State, matches_constraints};

use super::mounted::{Mounted, mounted};

/// Services whose placement rules keep them from sharing what they both mount.
pub(super) fn separated(state: &State, spec: &StackSpec, contents: &Contents) -> Vec<String> {
    let is_placed = |service: &ServiceSpec| service.placement != Default::default() || !service.ports.is_empty();
    let with_mounts = || spec.services.values().filter(|service| !service.container.mounts.is_empty());
    if state.nodes.len() < 2 || with_mounts().count() < 2 || !with_mounts().any(is_placed) {
        return Vec::new();
    }
    let has_standby = spec.volumes.values().any(|volume| volume.standby.is_some());
    let unprotected = if has_standby { ", which is in no standby copy" } else { "" };
    let warning = |(one, other, storage): (&ServiceKey, &ServiceKey, String)| {
        format!(
            "`{}` and `{}` both mount {storage}, but their placement rules or host ports put them on different hosts, and each host \
             has its own data{unprotected}",
            one.service, other.service
        )
    };
    let mut after = state.clone();
    after.stacks.get_mut(&spec.name).into_iter().for_each(|stack| stack.lock = None);
    let (name, mut spec) = (spec.name.clone(), spec.clone());
    // Images are resolved later, and do not matter here.
    for image in spec.services.values_mut().flat_map(|service| service.container.images_mut()) {
        image.digest.get_or_insert_with(|| Digest::of(b""));
    }
    let command = Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: contents.clone() };
    // The deploy itself reports a rejection.
    let applied = stack_planner::apply(&mut after, Entry::new(state.revision + 1, state.time), command);
    applied.map(|_| groups::separated(&after, &name).into_iter().map(warning).collect()).unwrap_or_default()
}

/// Relative mounts with data whose services have, or had until now, several replicas.
pub(super) fn relative_mounts(state: &State, old: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let is_spread = |service: &ServiceSpec| {
        service.mode.slots().is_some_and(|slots| slots > 1) && service.placement.constraints.is_empty()
    };
    let mut warnings = Vec::new();
    for (name, service) in spec.services.iter().filter(|_| state.nodes.len() > 1) {
        let was_spread = old.and_then(|old| old.services.get(name)).is_some_and(is_spread);
        // A storage group keeps all replicas on one host.
        let is_shared = |key: &String| {
            spec.services
                .iter()
                .any(|(other, found)| other != name && found.container.relative_mounts.contains_key(key))
        };
        let own = service.container.relative_mounts.iter().filter(|(key, _)| !is_shared(key));
        for (key, mount) in own.filter(|_| was_spread || is_spread(service)) {
            if mount.is_for_data() || state.volumes.contains_key(&spec.name.full_name(None, key)) {
                let source = &mount.source;
                warnings.push(format!(
                    "each host with a replica of `{name}` has its own data in {source} (`stack explain E0909`)"
                ));
            }
        }
    }
    warnings
}

/// Named volumes with data, if a service gets further replicas, or mounts them anew with several.
pub(super) fn volumes(state: &State, old: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let (before, all) = (old.map(mounted).unwrap_or_default(), mounted(spec));
    let warning = |one: &Mounted<'_>| {
        let (name, service) = (one.service, spec.services.get(one.service)?);
        let former = old.and_then(|old| old.services.get(name)?.mode.slots());
        let was_mounted = before.iter().any(|old| old.service == name && old.name == one.name);
        if service.mode.slots() <= former.filter(|_| was_mounted).max(Some(1)) {
            return None;
        }
        // A storage group keeps all replicas on one host.
        let may_join = |service: &ServiceSpec| service.mode.slots().is_some() && !service.is_spread();
        let is_peer = |other: &Mounted<'_>| {
            other.service != name
                && other.name == one.name
                && (other.writes || one.writes)
                && spec.services.get(other.service).is_some_and(may_join)
        };
        let has_foreign_peer = || {
            let mut users = copies::deployed_users(state, &one.name).into_iter();
            one.writes && users.any(|(key, other, _)| key.stack != spec.name && may_join(&other.spec))
        };
        let is_grouped = may_join(service)
            && (all.iter().any(is_peer) || has_foreign_peer())
            && copies::current_nodes(state, &one.name).len() < 2;
        let holders = Some(copies::irreplaceable(state, &one.name)).filter(|nodes| !nodes.is_empty())?;
        let allowed = || state.nodes.values().filter(|node| matches_constraints(node, service));
        if is_grouped || allowed().all(|node| holders.contains(&node.id)) {
            let effect = if is_grouped || allowed().count() < 2 {
                format!("write to the same files at {}, which damages a database", one.target)
            } else {
                format!("do not share volume {}: each host has its own copy", one.name)
            };
            let is_new = one.writes && was_mounted && former <= Some(1);
            return is_new.then(|| format!("the replicas of `{name}` {effect} (`stack explain E0909`)"));
        }
        Some(format!(
            "the replicas of `{name}` do not share volume {}: one on another host starts with an empty copy (`stack explain E0909`)",
            one.name
        ))
    };
    let common = all.iter().filter(|one| one.source.is_none() && !one.is_per_replica() && !one.volume.start_empty);
    common.filter_map(warning).collect()
}

/// Host paths that a replica has written to, if its service gets further replicas that other hosts may run.
pub(super) fn host_paths(state: &State, old: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let scaled = spec.services.iter().filter(|(name, service)| {
        let former = old.and_then(|old| old.services.get(*name)?.mode.slots());
        former.is_some() && service.mode.slots() > former.max(Some(1))
    });
    let mounts =
        scaled.flat_map(|(name, service)| service.container.mounts.iter().map(move |mount| (name, service, mount)));
    let warnings = mounts.filter_map(|(name, service, mount)| {
        let MountSource::Bind { path, .. } = &mount.source else { return None };
        let holders =
            state.volumes.get(path).filter(|one| one.kind == VolumeKind::HostPath { is_local: true })?.nodes();
        state.nodes.values().find(|node| !holders.contains(&node.id) && matches_constraints(node, service))?;
        Some(format!("the replicas of `{name}` do not share {path}: one on another host sees that host's directory"))
    });
    warnings.collect()
}

/// The path of a relative mount on the client.
fn client_path(origin: &Origin, source: &str) -> PathBuf {
    let mut path = if source.starts_with('~') { PathBuf::new() } else { PathBuf::from(&origin.directory) };
    for part in Path::new(source).components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            Component::CurDir => {}
            other => path.push(other),
        }
    }
    path
}

/// Relative mounts of a directory that another project has data in. With Compose both would have the same files.
pub(super) fn of_other_projects(
    state: &State,
    spec: &StackSpec,
    origin: &Origin,
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let own: BTreeMap<_, _> =
        mounted(spec).iter().filter_map(|one| Some((client_path(origin, one.source?), one.source?))).collect();
    let mut warnings = BTreeSet::new();
    for stack in state.stacks.values().filter(|stack| !own.is_empty() && stack.spec.name != spec.name) {
        let is_neighbour = |theirs: &&Origin| theirs.host == origin.host && theirs.directory != origin.directory;
        let Some(theirs) = stack.origin.as_ref().filter(is_neighbour) else { continue };
        for other in mounted(&stack.spec) {
            let Some(source) = other.source.and_then(|source| own.get(&client_path(theirs, source))) else { continue };
            if sees(&other.name) && !copies::irreplaceable(state, &other.name).is_empty() {
                warnings.insert(format!(
                    "`{source}` is not shared with stack {}, whose data is in volume {1}. To share it, mount a volume with `name: {1}`",
                    stack.spec.name, other.name
                ));
            }
        }
    }
    warnings.into_iter().collect()
}
