//! Pure. Data that a new version of a stack leaves behind.

use std::collections::BTreeSet;
use std::path::Path;

use stack_model::spec::{Mount, MountSource, ServiceSpec};
use stack_model::{NodeId, Origin, ServiceKey, ServiceName, StackName, StackSpec, Task};
use stack_planner::names::node_name;
use stack_planner::volumes::{VolumeKind, copies};
use stack_planner::{Stack, State, matches_constraints};

use super::mounted::{Data, Mounted, carry_over_anonymous, mounted};
use super::predecessors::{anonymous_of_other_stacks, of_former_name, of_removed_stack};
use super::{first_writes, hidden};

/// The mounts that only the stable versions of services have. After a failed release, those are the ones in use.
fn mounted_by_stable<'a>(state: &State, stack: &'a Stack) -> Vec<Mounted<'a>> {
    let current = mounted(&stack.spec);
    let is_only_stable = |old: &Mounted<'_>| {
        let key = ServiceKey { stack: stack.spec.name.clone(), service: old.service.clone() };
        let stable = state.services.get(&key).and_then(|service| service.rollout.stable());
        stable.is_some_and(|stable| stable.task_spec.volumes.contains_key(old.key))
            && current.iter().all(|new| new.name != old.name)
            && [old.name.clone(), format!("{}.1", old.name)]
                .iter()
                .any(|name| !copies::deployed_users(state, name).is_empty())
    };
    let older = stack.versions.iter().rev().filter_map(|version| version.spec.as_deref());
    older.flat_map(mounted).filter(is_only_stable).collect()
}

/// `sees` tells whether the caller may know of a volume.
pub(super) fn warnings(
    state: &State,
    spec: &StackSpec,
    origin: Option<&Origin>,
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let deployed = state.stacks.get(&spec.name).filter(|stack| !stack.removing);
    let (before, after) = (deployed.map(|stack| mounted(&stack.spec)).unwrap_or_default(), mounted(spec));
    let mut warnings = match deployed {
        Some(stack) => [
            anonymous(state, &stack.spec, spec),
            no_longer_reported(state, spec),
            of_services(state, (&stack.spec, &before), &with_former_names(&stack.spec, spec)),
        ]
        .concat(),
        None => anonymous_of_other_stacks(state, spec, origin, sees),
    };
    warnings.extend(made_global(state, spec, &after, sees));
    let is_new = |one: &&Mounted<'_>| before.iter().all(|old| old.name != one.name);
    let is_dropped = |one: &&Mounted<'_>| after.iter().all(|new| new.name != one.name) && !one.volume.start_empty;
    let stable = deployed.map(|stack| mounted_by_stable(state, stack)).unwrap_or_default();
    if !before.iter().chain(&stable).any(|one| is_dropped(&one)) && (deployed.is_some() || after.is_empty()) {
        return warnings;
    }
    // The volumes of global services belong to their hosts, and are not among those of the cluster.
    let (cluster, mut seen) = (copies::names(state), BTreeSet::new());
    let data = Data { state, names: before.iter().map(|old| old.name.as_str()).chain(cluster.clone()).collect() };
    for old in before.iter().chain(&stable).filter(is_dropped).filter(|old| seen.insert(&old.name)) {
        // A task that is newer than a restored state has already made the change.
        let has_left = |task: &Task| {
            (&task.service.stack, &task.service.service) == (&spec.name, old.service)
                && !task.spec.volumes.contains_key(old.key)
        };
        let volume = data.expansions(old).pop_first().or_else(|| data.of(&old.name));
        let mounts = || before.iter().chain(&stable).filter(|other| other.name == old.name);
        let unreported = mounts().filter(|_| volume.is_none()).find_map(|one| unreported_writes(state, spec, one));
        if volume.is_some() || unreported.is_some() {
            warnings.extend(mounts().filter_map(|one| replaced_by_config(spec, one)));
        }
        warnings.extend(unreported);
        let Some(volume) = volume.filter(|_| !state.newer_tasks().any(has_left)) else { continue };
        // What a failed release has put into its volume is older than what the stable version has written since.
        let is_stable = stable.iter().any(|one| one.name == old.name);
        let is_free = |new: &&Mounted<'_>| {
            (is_stable && new.service == old.service) || (is_new(new) && data.of(&new.name).is_none())
        };
        let candidates =
            after.iter().filter(|new| new.target == old.target && cluster.contains(volume)).filter(is_free);
        let remedy = match candidates.min_by_key(|new| new.service != old.service) {
            Some(new) => data.carry_over(spec, volume, new),
            None => {
                let inner = after.iter().filter(|new| new.service == old.service);
                let subpaths = inner.filter_map(|new| new.target.strip_prefix(old.target)?.strip_prefix('/'));
                let subpath =
                    subpaths.map(|path| format!("`subpath: {path}`")).reduce(|all, one| format!("{all} or {one}"));
                let name = if old.volume.per_replica { &old.name } else { volume };
                let reuse = format!("To use it again, mount a volume with `name: {name}`");
                match (subpath, old.source) {
                    (Some(subpath), _) => format!("{reuse}, and {subpath} for that directory"),
                    // A volume cannot take the place of a single file.
                    (None, Some(source)) => format!("To use it again, mount `{source}` as before"),
                    (None, None) => reuse,
                }
            }
        };
        let volume = data.with_replicas(volume, old);
        warnings.push(format!(
            "`{}` no longer mounts its data at {}. The data stays in volume {volume}. {remedy}",
            old.service, old.target
        ));
    }
    if deployed.is_none() {
        warnings.extend(of_removed_stack(&data, spec, &after, sees));
    }
    let own = after.iter().filter(|new| deployed.is_none() && new.volume.name.is_none() && !new.volume.external);
    // A read-only relative mount has the files of the project.
    for new in own.filter(|new| (new.writes || new.source.is_none()) && seen.insert(&new.name)) {
        let Some(old) = of_former_name(&data, spec, origin, new).filter(|old| sees(old)) else { continue };
        let remedy = data.carry_over(spec, old, new);
        let condition = if data.of(&new.name).is_some() { "has data of an earlier deploy" } else { "is new and empty" };
        let user = copies::deployed_users(state, old).first().map(|(key, ..)| key.stack.clone());
        let user = user.map(|stack| {
            format!(". Stack {stack} still uses it, so run `stack rm {stack}` first, which keeps volumes. If that is another application, do nothing")
        });
        let old = data.with_replicas(old, new);
        warnings.push(format!(
            "volume {} {condition}. If the project was renamed, its data is in volume {old}. {remedy}{}",
            new.name,
            user.unwrap_or_default()
        ));
    }
    warnings
}

/// Compares each service with its previous version.
fn of_services(state: &State, (old, before): (&StackSpec, &[Mounted<'_>]), spec: &StackSpec) -> Vec<String> {
    let after = mounted(spec);
    [
        host_paths(state, old, &after),
        changed_host_paths(state, old, spec),
        hidden::named(state, (old, before), (spec, &after)),
        hidden::unnamed(state, old, spec),
        left_by_global(state, old, spec, &after),
        no_longer_global(state, old, spec, &after),
        first_writes::left_on_hosts(state, (old, before), (spec, &after)),
    ]
    .concat()
}

/// Gives each removed service's name to the added one that resembles it most, so that a rename hides no change of its mounts.
fn with_former_names(old: &StackSpec, spec: &StackSpec) -> StackSpec {
    let only_in = |(name, service): &(&ServiceName, &ServiceSpec), other: &StackSpec| {
        !other.services.contains_key(*name) && service.pre_start_of().is_none()
    };
    let mut pairs = Vec::new();
    for (former, removed) in old.services.iter().filter(|one| only_in(one, spec)) {
        for (name, added) in spec.services.iter().filter(|one| only_in(one, old)) {
            let (one, other) = (&removed.container, &added.container);
            let common = |is_same: fn(&Mount, &Mount) -> bool| {
                one.mounts.iter().filter(|mount| other.mounts.iter().any(|new| is_same(mount, new))).count()
            };
            let similarity = [
                usize::from(one.mounts == other.mounts),
                common(|old, new| old == new),
                common(|old, new| old.source == new.source || old.target == new.target),
                usize::from(one.image.reference == other.image.reference) + usize::from(one.command == other.command),
            ];
            // In doubt, the one that has data to lose.
            let writes = one.mounts.iter().any(|mount| !mount.read_only);
            pairs.extend((similarity != [0; 4]).then_some(((similarity, writes), former, name)));
        }
    }
    pairs.sort();
    let mut spec = spec.clone();
    for (_, former, name) in pairs.into_iter().rev() {
        if !spec.services.contains_key(former)
            && let Some(service) = spec.services.remove(name)
        {
            spec.services.insert(former.clone(), service);
        }
    }
    spec
}

/// A single file becomes a config once no service can write to it, also for a service that has not changed.
fn replaced_by_config(spec: &StackSpec, old: &Mounted<'_>) -> Option<String> {
    let Mounted { service, target, name, .. } = old;
    old.source?;
    spec.services.get(*service)?.container.configs.iter().find(|config| config.target == *target)?;
    Some(format!(
        "`{service}` gets the file of your project at {target}, without the changes in volume {name}. To keep them, mount it without `:ro`"
    ))
}

/// Hosts report the first write to a relative mount late, and a program may save its state only when it ends.
fn unreported_writes(state: &State, spec: &StackSpec, old: &Mounted<'_>) -> Option<String> {
    let (source, Mounted { service, name, .. }) = (old.source.filter(|_| old.writes)?, old);
    let key = ServiceKey { stack: spec.name.clone(), service: old.service.clone() };
    state.tasks_of(&key).find(|task| task.holds_its_node() && task.spec.volumes.contains_key(old.key))?;
    Some(format!(
        "`{service}` no longer mounts `{source}`. If it has written there by its end, that data stays in volume {name}"
    ))
}

/// Volumes on hosts that the constraints of a global service no longer allow. No data holds or follows such a service.
fn left_by_global(state: &State, old: &StackSpec, spec: &StackSpec, after: &[Mounted<'_>]) -> Vec<String> {
    let warning = |new: &Mounted<'_>| {
        let service = spec.services.get(new.service).filter(|service| service.mode.slots().is_none())?;
        let former = old.services.get(new.service).filter(|former| former.placement != service.placement)?;
        let nodes = copies::irreplaceable(state, &new.name).into_iter().filter_map(|node| state.nodes.get(&node));
        let left = nodes.filter(|node| matches_constraints(node, former) && !matches_constraints(node, service));
        let left: Vec<&str> = left.map(|node| node.name.as_str()).collect();
        let (service, name, first) = (new.service, &new.name, left.first()?);
        Some(format!(
            "`{service}` leaves {}, and its data there stays in volume {name}. `stack volume backup {name} FILE --node {first}` saves it",
            left.join(" and ")
        ))
    };
    after.iter().filter_map(warning).collect()
}

/// Volumes that a global service has written on several hosts, and that replicas take over.
fn no_longer_global(state: &State, old: &StackSpec, spec: &StackSpec, after: &[Mounted<'_>]) -> Vec<String> {
    let warning = |new: &Mounted<'_>| {
        spec.services.get(new.service)?.mode.slots()?;
        old.services.get(new.service).filter(|former| former.mode.slots().is_none())?;
        let holders = Some(copies::irreplaceable(state, &new.name)).filter(|nodes| nodes.len() > 1)?;
        let holders: Vec<String> = holders.into_iter().map(|node| node_name(state, node)).collect();
        let (service, name) = (new.service, &new.name);
        Some(format!(
            "`{service}` is no longer global, and {} each have their own data in volume {name}. A replica sees only that of its \
             host. `stack volume backup {name} FILE --node NODE` saves a copy",
            holders.join(" and ")
        ))
    };
    after.iter().filter_map(warning).collect()
}

/// Volumes with the data of replicas that a global service mounts anew. Each other host starts it with an empty one.
fn made_global(state: &State, spec: &StackSpec, after: &[Mounted<'_>], sees: &dyn Fn(&str) -> bool) -> Vec<String> {
    let warning = |new: &Mounted<'_>| {
        let service = spec.services.get(new.service).filter(|service| service.mode.slots().is_none())?;
        let was_global =
            copies::deployed_users(state, &new.name).iter().any(|(_, old, _)| old.spec.mode.slots().is_none());
        if was_global || !state.volumes.contains_key(&new.name) || !sees(&new.name) {
            return None;
        }
        let holders = Some(copies::irreplaceable(state, &new.name)).filter(|nodes| !nodes.is_empty())?;
        state.nodes.values().find(|node| !holders.contains(&node.id) && matches_constraints(node, service))?;
        let holders: Vec<String> = holders.into_iter().map(|node| node_name(state, node)).collect();
        Some(format!(
            "`{}` is global, and only {} has its data in volume {}: the other hosts start with empty copies",
            new.service,
            holders.join(" and "),
            new.name
        ))
    };
    after.iter().filter_map(warning).collect()
}

/// The node on which a service would miss the files of a host path. It may have written them before the mount became read-only.
fn node_with_files(state: &State, stack: &StackName, service: &ServiceName, mount: &Mount) -> Option<NodeId> {
    let MountSource::Bind { path, .. } = &mount.source else { return None };
    if !mount.read_only {
        return copies::irreplaceable(state, path).pop_first();
    }
    let record = state.volumes.get(path).filter(|found| found.kind == VolumeKind::HostPath { is_local: true })?;
    record.node_of_service(&ServiceKey { stack: stack.clone(), service: service.clone() })
}

/// Written host paths whose place an empty volume takes.
fn host_paths(state: &State, old: &StackSpec, after: &[Mounted<'_>]) -> Vec<String> {
    let warning = |new: &Mounted<'_>| {
        let mount = old.services.get(new.service)?.container.mounts.iter().find(|mount| mount.target == new.target)?;
        let MountSource::Bind { path, .. } = &mount.source else { return None };
        let node = node_name(state, node_with_files(state, &old.name, new.service, mount)?);
        let first = if new.volume.per_replica { format!("{}.1", new.name) } else { new.name.clone() };
        let remedy = match new.volume.driver_options.get("device") {
            Some(device) if device == path => return None,
            Some(device) => format!("stop the service and copy them to {device}"),
            None => {
                format!("pack that directory with tar, stop the service, and run `stack volume restore {first} FILE`")
            }
        };
        (!new.volume.start_empty && copies::irreplaceable(state, &first).is_empty()).then(|| {
            format!(
                "`{}` gets the empty volume {first} at {}. Its files stay in {path} on {node}. To carry them over, {remedy}",
                new.service, new.target
            )
        })
    };
    after.iter().filter_map(warning).collect()
}

/// Written host paths whose place another path, an anonymous volume or a tmpfs takes, or none.
fn changed_host_paths(state: &State, old: &StackSpec, spec: &StackSpec) -> Vec<String> {
    let mounts =
        old.services.iter().flat_map(|(name, old)| old.container.mounts.iter().map(move |mount| (name, mount)));
    let warnings = mounts.filter_map(|(name, old)| {
        let MountSource::Bind { path: from, .. } = &old.source else { return None };
        let mounts = &spec.services.get(name)?.container.mounts;
        // A writer must find the files at the same place.
        let is_around = |mount: &Mount| {
            let MountSource::Bind { path, .. } = &mount.source else { return false };
            let inner = Path::new(from).strip_prefix(path);
            inner.is_ok_and(|inner| old.read_only || Path::new(&mount.target).join(inner) == Path::new(&old.target))
        };
        let (change, remedy) = match mounts.iter().find(|new| new.target == old.target).map(|new| &new.source) {
            Some(MountSource::Bind { path, .. }) if Path::new(from) != Path::new(path) => {
                (format!("gets {path}"), ". To carry them over, stop the service and copy them")
            }
            Some(MountSource::Bind { .. } | MountSource::Volume { name: Some(_), .. }) => return None,
            None if mounts.iter().any(is_around) => return None,
            Some(_) | None => ("no longer mounts its data".to_owned(), ""),
        };
        let node = node_name(state, node_with_files(state, &spec.name, name, old)?);
        Some(format!("`{name}` {change} at {}. Its files stay in {from} on {node}{remedy}", old.target))
    });
    warnings.collect()
}

/// Anonymous volumes whose service is removed, changes its mode, or gets another mount at their path.
fn anonymous(state: &State, old: &StackSpec, spec: &StackSpec) -> Vec<String> {
    let (mut warnings, after) = (Vec::new(), mounted(spec));
    for (name, former) in &old.services {
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        let covers = |service: &ServiceSpec, path: &str| {
            // The volume belongs to a replica or to a node.
            if service.mode.slots().is_some() != former.mode.slots().is_some() {
                return true;
            }
            let mut others = service.container.mounts.iter().filter(|mount| mount.target == path.trim_end_matches('/'));
            others.any(|mount| !matches!(mount.source, MountSource::Volume { name: None, .. }))
        };
        let mut paths = BTreeSet::new();
        for (volume, path) in super::anonymous::used_by(state, &key) {
            if spec.services.get(name).is_some_and(|service| !covers(service, path)) || !paths.insert(path) {
                continue;
            }
            let remedy = match after.iter().find(|new| new.target == path.trim_end_matches('/') && new.service == name)
            {
                Some(new) => Data { state, names: BTreeSet::new() }.carry_over(spec, volume, new),
                None => carry_over_anonymous(volume),
            };
            let of_replicas = super::anonymous::used_by(state, &key).filter(|(_, other)| *other == path);
            let volume = of_replicas.map(|(volume, _)| volume).collect::<Vec<_>>().join(", ");
            warnings.push(format!(
                "`{name}` no longer mounts its anonymous volume at {path}. The data stays in volume {volume}. {remedy}"
            ));
        }
    }
    warnings
}

/// Stranded anonymous volumes are reported and spared only while their service or its successor exists.
fn no_longer_reported(state: &State, spec: &StackSpec) -> Vec<String> {
    if state.services_of(&spec.name).all(|(key, _)| spec.services.contains_key(&key.service)) {
        return Vec::new();
    }
    let warning = |copies::Stranded { name, service, .. }| {
        let path = &state.volumes.get(name)?.anonymous()?.path;
        (service.stack == spec.name && !spec.services.contains_key(&service.service)).then(|| {
            format!(
                "volume {name} has earlier data of `{}` at {path}, which a prune removes unless a new service has a volume there. {}",
                service.service,
                carry_over_anonymous(name)
            )
        })
    };
    copies::stranded(state).filter_map(warning).collect()
}

/// For Docker clients. Our own waits for the new tasks, which show whether the image has a `VOLUME` at the path.
#[must_use]
pub fn dropped_anonymous_mounts(state: &State, spec: &StackSpec) -> Vec<String> {
    let has_mount =
        |service: &ServiceSpec, path: &str| service.container.mounts.iter().any(|mount| mount.target == path);
    let mut warnings = Vec::new();
    for (key, old) in state.services_of(&spec.name) {
        let Some(new) = spec.services.get(&key.service) else { continue };
        let dropped = super::anonymous::used_by(state, key)
            .filter(|(_, path)| has_mount(&old.spec, path) && !has_mount(new, path));
        warnings.extend(dropped.map(|(volume, path)| {
            format!("{key} no longer mounts {path}, unless its image has a `VOLUME` there. The data stays in volume {volume}")
        }));
    }
    warnings
}
