//! Pure. Storage that tasks mount by one name, but on different hosts.

use stack_model::spec::ServiceSpec;
use stack_model::{Contents, Digest, ServiceKey, ServiceName, StackSpec};
use stack_planner::volumes::{copies, groups};
use stack_planner::{Command, Entry, State, matches_constraints};

use super::mounted::{Mounted, mounted};

/// Services whose placement rules keep them from sharing what they both mount.
pub(super) fn separated(state: &State, spec: &StackSpec, contents: &Contents) -> Vec<String> {
    let is_placed = |service: &ServiceSpec| service.placement != Default::default() || !service.ports.is_empty();
    let with_mounts = || spec.services.values().filter(|service| !service.container.mounts.is_empty());
    if state.nodes.len() < 2 || with_mounts().count() < 2 || !with_mounts().any(is_placed) {
        return Vec::new();
    }
    let warning = |(one, other, storage): (&ServiceKey, &ServiceKey, String)| {
        format!(
            "`{}` and `{}` both mount {storage}, but their placement rules or host ports put them on different hosts, and each host \
             has its own data",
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
            if mount.is_for_data() || mount.writable && state.volumes.contains_key(&spec.name.full_name(None, key)) {
                let source = &mount.source;
                warnings.push(format!(
                    "each host with a replica of `{name}` has its own data in {source} (`stack explain E0909`)"
                ));
            }
        }
    }
    warnings
}

/// Named volumes with data that a service writes to, when it gets replicas that other hosts may run.
pub(super) fn volumes(state: &State, old: Option<&StackSpec>, spec: &StackSpec, name: &ServiceName) -> Vec<String> {
    let slots = |spec: &StackSpec| spec.services.get(name)?.mode.slots();
    let Some(service) = spec.services.get(name) else { return Vec::new() };
    let hosts = state.nodes.values().filter(|node| matches_constraints(node, service)).count();
    if hosts < 2 || slots(spec) <= old.and_then(slots).max(Some(1)) {
        return Vec::new();
    }
    let all = mounted(spec);
    let is_written =
        |one: &Mounted<'_>| service.container.mounts.iter().any(|mount| mount.target == one.target && !mount.read_only);
    let own = all.iter().filter(|one| one.service == name && one.source.is_none() && is_written(one));
    let common = own.filter(|one| !one.volume.per_replica && !one.volume.start_empty);
    // A storage group keeps all replicas on one host.
    let is_grouped = |one: &Mounted<'_>| {
        !service.is_spread() && all.iter().any(|other| other.service != name && other.name == one.name)
    };
    let warning = |one: &Mounted<'_>| {
        format!(
            "the replicas of `{name}` do not share volume {}: one on another host starts with an empty copy (`stack explain E0909`)",
            one.name
        )
    };
    common.filter(|one| !is_grouped(one) && !copies::irreplaceable(state, &one.name).is_empty()).map(warning).collect()
}
