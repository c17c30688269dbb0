//! Pure. Warnings about data that a deploy leaves behind, or that its services will not share.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::placeholders::Placeholders;
use stack_model::spec::{Mount, MountSource, SLOT, ServiceSpec, VolumeSpec};
use stack_model::{Contents, Digest, Origin, ServiceKey, ServiceName, StackSpec, Task};
use stack_planner::matches_constraints;
use stack_planner::moves::node_name;
use stack_planner::volumes::{copies, groups};
use stack_planner::{Command, Entry, Stack, State};

/// A named volume at a path of a service.
struct Mounted<'a> {
    service: &'a ServiceName,
    target: &'a str,
    key: &'a String,
    /// Without the number of a replica.
    name: String,
    volume: &'a VolumeSpec,
    /// The path of a relative mount.
    source: Option<&'a str>,
    subpath: Option<&'a str>,
}

fn mounted(spec: &StackSpec) -> Vec<Mounted<'_>> {
    // A step has the mounts of its service.
    let services = spec.services.iter().filter(|(_, service)| service.pre_start_of().is_none());
    let all =
        services.flat_map(|(name, service)| service.container.mounts.iter().map(move |mount| (name, service, mount)));
    let mounted = all.filter_map(|(name, service, mount)| {
        let MountSource::Volume { name: Some(key), subpath, .. } = &mount.source else { return None };
        let volume = spec.volumes.get(key).filter(|volume| volume.is_local())?;
        let (full, subpath) = (spec.name.full_name(volume.name.as_ref(), key), subpath.as_deref());
        let owner = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        let full = Placeholders::fill_service(&full, &owner, &service.container.labels).replace(SLOT, "1");
        let source = service.container.relative_mounts.get(key).map(|mount| mount.source.as_str());
        Some(Mounted { service: name, target: &mount.target, key, name: full, volume, source, subpath })
    });
    mounted.collect()
}

/// The mounts that only the stable versions of services have. After a failed release, those are the ones in use.
fn mounted_by_stable<'a>(state: &State, stack: &'a Stack) -> Vec<Mounted<'a>> {
    let current = mounted(&stack.spec);
    let is_only_stable = |old: &Mounted<'_>| {
        let key = ServiceKey { stack: stack.spec.name.clone(), service: old.service.clone() };
        let stable = state.services.get(&key).and_then(|service| service.stable.as_ref());
        stable.is_some_and(|stable| stable.task_spec.volumes.contains_key(old.key))
            && current.iter().all(|new| new.name != old.name)
            && [old.name.clone(), format!("{}.1", old.name)]
                .iter()
                .any(|name| !copies::deployed_users(state, name).is_empty())
    };
    let older = stack.versions.iter().rev().filter_map(|version| version.spec.as_deref());
    older.flat_map(mounted).filter(is_only_stable).collect()
}

/// The names of the cluster's volumes that have data.
struct Data<'a> {
    state: &'a State,
    names: BTreeSet<&'a str>,
}

impl<'a> Data<'a> {
    /// The volume, or its first one for a replica, if that has data.
    fn of(&self, name: &str) -> Option<&'a str> {
        let names = [name, &format!("{name}.1")].map(|name| self.names.get(name).copied());
        names.into_iter().flatten().find(|name| !copies::irreplaceable(self.state, name).is_empty())
    }

    /// `first`, or the volumes of all replicas.
    fn with_replicas(&self, first: &str, mounted: &Mounted<'_>) -> String {
        let is_replica = |name: &&&str| {
            let number = name.strip_prefix(&mounted.name).and_then(|rest| rest.strip_prefix('.'));
            mounted.volume.per_replica
                && number.is_some_and(|number| number.parse::<u32>().is_ok_and(|number| number > 1))
        };
        std::iter::once(first).chain(self.names.iter().filter(is_replica).copied()).collect::<Vec<_>>().join(", ")
    }

    /// The commands that give a new volume the data of an old one.
    fn carry_over(&self, spec: &StackSpec, old: &str, new: &Mounted<'_>) -> String {
        let users: BTreeSet<_> =
            mounted(spec).iter().filter(|one| one.name == new.name).map(|one| one.service).collect();
        let is_partner =
            |name: &&ServiceName| spec.services.get(*name).is_some_and(|found| found.container.sidecar.is_none());
        let services = match users.iter().all(is_partner) {
            true => users.iter().map(|service| format!("{}/{service}", spec.name)).collect::<Vec<_>>().join(" "),
            false => spec.name.to_string(),
        };
        // A relative mount has no host before its first write.
        let node = copies::current_nodes(self.state, old)
            .first()
            .filter(|_| new.source.is_some())
            .map(|node| node_name(self.state, *node));
        let node = node.map(|node| format!(" --node {node}")).unwrap_or_default();
        let (replica, others) =
            if new.volume.per_replica { (".1", ", and likewise for the other replicas") } else { ("", "") };
        format!(
            "To carry the data over after the deploy: `stack stop {services} && stack volume backup {old} - | stack volume restore \
             {}{replica} -{node} && stack start {services}`{others}",
            new.name
        )
    }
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
            host_paths(state, &stack.spec, &after),
            hidden(state, (&stack.spec, &before), (spec, &after)),
            left_by_global(state, &stack.spec, spec, &after),
        ]
        .concat(),
        None => anonymous_of_other_stacks(state, spec, origin, sees),
    };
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
        let Some(volume) = data.of(&old.name).filter(|_| !state.newer_tasks().any(has_left)) else { continue };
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
                let mut inner = after.iter().filter(|new| new.service == old.service);
                let subpath = inner.find_map(|new| new.target.strip_prefix(old.target)?.strip_prefix('/'));
                let reuse = format!("To use it again, mount a volume with `name: {volume}`");
                match (subpath, old.source) {
                    (Some(subpath), _) => format!("{reuse}, and `subpath: {subpath}` for that directory"),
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
    for new in own.filter(|new| seen.insert(&new.name)) {
        let Some(old) = of_former_name(&data, spec, origin, new).filter(|old| sees(old)) else { continue };
        let remedy = data.carry_over(spec, old, new);
        let condition = if data.of(&new.name).is_some() { "has data of an earlier deploy" } else { "is new and empty" };
        let user = copies::deployed_users(state, old).first().map(|(key, ..)| key.stack.clone());
        let user = user.map(|stack| {
            format!(". Stack {stack} still uses it, so run `stack rm {stack}` first, which keeps volumes")
        });
        warnings.push(format!(
            "volume {} {condition}. If the project was renamed, its data is in volume {old}. {remedy}{}",
            new.name,
            user.unwrap_or_default()
        ));
    }
    warnings
}

/// Volumes that the stack had before its removal, if it now begins with empty ones instead.
fn of_removed_stack(
    data: &Data<'_>,
    spec: &StackSpec,
    after: &[Mounted<'_>],
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let empty: Vec<&Mounted<'_>> =
        after.iter().filter(|new| !new.volume.start_empty && data.of(&new.name).is_none()).collect();
    let Some(first) = empty.first() else { return Vec::new() };
    let is_mounted =
        |name: &str| after.iter().any(|new| name == new.name || name.strip_suffix(".1") == Some(&new.name));
    let left = copies::left_by(data.state, &spec.name)
        .filter(|name| !is_mounted(name) && sees(name) && data.of(name).is_some());
    let warning = |old: &str| {
        let reuse = format!("To use it again, mount a volume with `name: {old}`");
        let remedy = match (first.source.is_some(), empty.iter().all(|other| other.name == first.name)) {
            (false, true) => data.carry_over(spec, old, first),
            (false, false) => reuse,
            (true, _) => format!("{reuse}, and a `subpath` for a relative mount that was within it"),
        };
        format!("volume {old} has data of an earlier deploy of this stack, and is no longer mounted. {remedy}")
    };
    left.map(warning).collect()
}

/// The deployed stacks that may be this project under its former name, each with whether it came from the same directory.
fn former_stacks<'a>(state: &'a State, spec: &StackSpec, origin: Option<&Origin>) -> Vec<(&'a Stack, bool)> {
    let candidate = |stack: &'a Stack| {
        let (ours, theirs) = (origin?, stack.origin.as_ref()?);
        // A renamed directory changes the origin, too.
        let is_renamed =
            ours.names_stack && ours.host == theirs.host && stack.spec.services.keys().eq(spec.services.keys());
        let has_origin = ours.is_same_project(theirs);
        (!stack.removing && (has_origin || is_renamed)).then_some((stack, has_origin))
    };
    state.stacks.values().filter_map(candidate).collect()
}

/// The counterpart of a volume in the stack that is most likely to be this project under its former name.
fn of_former_name<'a>(
    data: &Data<'a>,
    spec: &StackSpec,
    origin: Option<&Origin>,
    new: &Mounted<'_>,
) -> Option<&'a str> {
    let deployed = former_stacks(data.state, spec, origin).into_iter();
    let counterparts = deployed.flat_map(|(stack, has_origin)| {
        // The names of the services alone are weak evidence.
        let is_counterpart = move |old: &Mounted<'_>| match has_origin {
            true => old.key == new.key || (old.service, old.target) == (new.service, new.target),
            false => old.key == new.key && data.of(&new.name).is_none(),
        };
        mounted(&stack.spec).into_iter().filter(is_counterpart).filter(|old| old.name != new.name)
    });
    let affinity = |name: &str| copies::affinity(data.state, name, spec.services.keys());
    let of_deployed = counterparts.filter_map(|old| Some((old.key == new.key, data.of(&old.name)?)));
    if let Some((_, name)) = of_deployed.max_by_key(|(has_key, name)| (*has_key, affinity(name))) {
        return Some(name);
    }
    let suffix = format!("_{}", new.key);
    let similar = data.names.iter().filter_map(|name| {
        let name = name.strip_suffix(".1").filter(|_| new.volume.per_replica).unwrap_or(name);
        let stack = name.strip_suffix(&suffix)?.parse::<stack_model::StackName>().ok()?;
        let is_removed = data.state.stacks.get(&stack).is_none_or(|stack| stack.removing);
        (is_removed && name != new.name && copies::deployed_users(data.state, name).is_empty())
            .then(|| data.of(name))?
    });
    similar.max_by_key(|name| affinity(name)).filter(|_| data.of(&new.name).is_none())
}

fn carry_over_anonymous(volume: &str) -> String {
    format!(
        "To carry it over to a stopped service: `stack volume backup {volume} - | stack volume restore NEW -`; `stack volume \
         ls` shows NEW"
    )
}

/// A stack that is deployed again gets new anonymous volumes, as after `docker compose down`. So does a renamed project.
fn anonymous_of_other_stacks(
    state: &State,
    spec: &StackSpec,
    origin: Option<&Origin>,
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let (mut left, former) = (BTreeMap::<_, Vec<&str>>::new(), former_stacks(state, spec, origin));
    for service in spec.services.keys() {
        let key = |stack: &StackSpec| ServiceKey { stack: stack.name.clone(), service: service.clone() };
        let removed = copies::anonymous_left_by(state, &key(spec)).map(|found| (found, "before the stack was removed"));
        let renamed = former
            .iter()
            .filter(|(_, has_origin)| *has_origin)
            .flat_map(|(stack, _)| copies::anonymous_of(state, &key(&stack.spec)));
        let all = removed.chain(renamed.map(|found| (found, "in another stack, if the project was renamed")));
        for ((volume, path), occasion) in all.filter(|((volume, _), _)| sees(volume)) {
            left.entry((service, path, occasion)).or_default().push(volume);
        }
    }
    let warning = |((service, path, occasion), volumes): (_, Vec<&str>)| {
        let remedy = carry_over_anonymous(if let [only] = volumes[..] { only } else { "OLD" });
        format!(
            "`{service}` starts without the anonymous volume that it had at {path} {occasion}. The data stays in volume {}. {remedy}",
            volumes.join(", ")
        )
    };
    left.into_iter().map(warning).collect()
}

/// Volumes that stay mounted, of which a service no longer sees a part.
fn hidden(
    state: &State,
    (old_spec, before): (&StackSpec, &[Mounted<'_>]),
    (spec, after): (&StackSpec, &[Mounted<'_>]),
) -> Vec<String> {
    let has_data = |one: &Mounted<'_>| {
        [one.name.clone(), format!("{}.1", one.name)].iter().any(|name| !copies::irreplaceable(state, name).is_empty())
    };
    let warning = |old: &Mounted<'_>| {
        let (service, name, own) = (old.service, &old.name, || after.iter().filter(|new| new.service == old.service));
        let (former, mounts) =
            (&old_spec.services.get(service)?.container.mounts, &spec.services.get(service)?.container.mounts);
        let kept = own().filter(|new| new.name == old.name).min_by_key(|new| new.target != old.target)?;
        let covers = |new: &&Mount| {
            let is_inner = new.target.strip_prefix(old.target).is_some_and(|rest| rest.starts_with('/'));
            let is_new = former.iter().all(|one| one.target != new.target);
            (if kept.target == old.target { is_inner && is_new } else { new.target == old.target })
                && !own().any(|one| one.target == new.target && has_data(one))
        };
        let text = if kept.subpath == old.subpath || kept.target != old.target {
            let target = &mounts.iter().find(covers)?.target;
            format!(
                "the new mount at {target} hides whatever `{service}` has written there. That stays in volume {name}"
            )
        } else {
            let place = old.subpath.map(|subpath| format!("{subpath} of ")).unwrap_or_default();
            format!(
                "`{service}` mounts another directory at {}. What it wrote there stays in {place}volume {name}",
                old.target
            )
        };
        has_data(old).then_some(text)
    };
    before.iter().filter_map(warning).collect()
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

/// Writable host paths whose place an empty volume takes.
fn host_paths(state: &State, old: &StackSpec, after: &[Mounted<'_>]) -> Vec<String> {
    let warning = |new: &Mounted<'_>| {
        let mount = old.services.get(new.service)?.container.mounts.iter().find(|mount| mount.target == new.target)?;
        let MountSource::Bind { path, .. } = &mount.source else { return None };
        let node = node_name(state, *copies::irreplaceable(state, path).first()?);
        let first = if new.volume.per_replica { format!("{}.1", new.name) } else { new.name.clone() };
        (!new.volume.start_empty && copies::irreplaceable(state, &first).is_empty()).then(|| {
            format!(
                "`{}` gets the empty volume {first} at {}. Its files stay in {path} on {node}. To carry them over, pack that \
                 directory with tar, stop the service, and run `stack volume restore {first} FILE`",
                new.service, new.target
            )
        })
    };
    after.iter().filter_map(warning).collect()
}

/// Anonymous volumes whose service is removed, or gets another mount at their path.
fn anonymous(state: &State, old: &StackSpec, spec: &StackSpec) -> Vec<String> {
    let (mut warnings, after) = (Vec::new(), mounted(spec));
    for name in old.services.keys() {
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        let covers = |service: &ServiceSpec, path: &str| {
            let mut others = service.container.mounts.iter().filter(|mount| mount.target == path.trim_end_matches('/'));
            others.any(|mount| !matches!(mount.source, MountSource::Volume { name: None, .. }))
        };
        let mut paths = BTreeSet::new();
        for (volume, path) in copies::anonymous_of(state, &key) {
            if spec.services.get(name).is_some_and(|service| !covers(service, path)) || !paths.insert(path) {
                continue;
            }
            let remedy = match after.iter().find(|new| new.target == path.trim_end_matches('/') && new.service == name)
            {
                Some(new) => Data { state, names: BTreeSet::new() }.carry_over(spec, volume, new),
                None => carry_over_anonymous(volume),
            };
            warnings.push(format!(
                "`{name}` no longer mounts its anonymous volume at {path}. The data stays in volume {volume}. {remedy}"
            ));
        }
    }
    warnings
}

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
