//! Pure. Whether the leader may promote a standby copy by itself.

use std::borrow::Cow;
use std::collections::BTreeMap;

use stack_model::failover::{MIN_CONTROLLERS, Pairing};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{MountSource, ServiceSpec, VolumeSpec};
use stack_model::{Availability, Node, NodeId, ServiceKey, Slot, StackSpec, Timestamp};
use stack_planner::names::node_name;
use stack_planner::state::{Service, Stack, State};
use stack_planner::volumes::protection::declared;
use stack_planner::volumes::{self, copies, inventory, pairing, reconciliation, standby};
use stack_planner::{desired_slots, matches_constraints};

use crate::standby::{Group, groups, is_copied, settings, sync_size};

const TOO_FEW_CONTROLLERS: &str = "it needs three controllers";

/// Whether the volumes of a group get leases when it has its copy on `standby`.
#[must_use]
pub fn wants_lease(state: &State, group: &Group, standby: NodeId) -> bool {
    group.spec.auto_failover
        && state.controllers.len() >= MIN_CONTROLLERS
        && [group.source, standby].into_iter().all(|node| state.supports(node, PROTOCOL_0_4))
}

/// The enforced leases of all volumes of a group, and their standby host.
#[must_use]
pub fn leases<'a>(state: &'a State, group: &'a Group) -> Option<(NodeId, BTreeMap<&'a String, &'a Pairing>)> {
    let standby = pairing::of(state, &group.name)?.terms.standby;
    let is_enforced = |pairing: &&Pairing| {
        let terms = &pairing.terms;
        pairing.is_fenced() && (terms.holder, terms.standby) == (group.source, standby)
    };
    let leases = group.volumes.iter().map(|name| Some((name, pairing::of(state, name).filter(is_enforced)?)));
    Some((standby, leases.collect::<Option<_>>()?))
}

/// The host that takes over if the writer has stopped by `time`.
///
/// # Errors
/// Says why none does.
pub fn successor(state: &State, group: &Group, time: Timestamp) -> Result<NodeId, String> {
    let is_promoting = |name: &str| state.volumes.get(name).is_some_and(|volume| volume.promotion().is_some());
    let is_missing = |name: &&String| {
        state.is_up(group.source) && !is_promoting(name) && inventory::is_missing(state, name, group.source)
    };
    if let Some(name) = group.volumes.iter().find(is_missing).filter(|name| standby::newest(state, name).is_some()) {
        return Err(format!("{} is up, but lacks {name}: run `stack volume promote`", node_name(state, group.source)));
    }
    if let Some((key, name)) = group.volumes.iter().find_map(|name| Some((global_user(state, name)?, name))) {
        return Err(format!("the global service {key} mounts {name}, and so has a volume of that name on each host"));
    }
    let Some((node, leases)) = leases(state, group) else {
        let is_offered = |name: &String| pairing::of(state, name).is_some_and(|pairing| !pairing.terms.mirrored);
        let reason = match group.volumes.iter().all(is_offered) {
            _ if state.controllers.len() < MIN_CONTROLLERS => TOO_FEW_CONTROLLERS,
            true if !state.is_up(group.source) => "its host was lost before it had confirmed a new lease",
            true => {
                "its host has not confirmed the lease yet; if that lasts, restart containers that an earlier release has started"
            }
            false if group.mirrored.is_empty() && !state.is_up(group.source) => {
                "its standby copy was missing or too old when its host was lost"
            }
            false if group.mirrored.is_empty() => "its next standby copy is not complete yet",
            false => "its standby copy is not in sync",
        };
        return Err(reason.to_owned());
    };
    let host = node_name(state, node);
    if !state.is_up(node) {
        return Err(format!("its standby copy is on {host}, which is down"));
    }
    if let Some(silent) = leases.values().flat_map(|pairing| pairing.grantors()).find(|other| !state.is_up(*other)) {
        return Err(format!("{}, which is down, may still renew the lease", node_name(state, silent)));
    }
    if state.nodes.get(&node).is_some_and(|node| node.availability != Availability::Active) {
        return Err(format!("its standby copy is on {host}, which accepts no tasks"));
    }
    let mut services = group.volumes.iter().flat_map(|name| volumes::services(state, name));
    let excludes = |spec| state.nodes.get(&node).is_some_and(|node| !matches_constraints(node, spec));
    if let Some((key, ..)) = services.find(|(_, service, _)| excludes(&service.spec)) {
        return Err(format!("its standby copy is on {host}, which the placement constraints of {key} exclude"));
    }
    if let Some(name) = group.stranded_on(state, node) {
        return Err(format!("that would discard the kept copy of {name} on {host}: save and remove that copy"));
    }
    for name in &group.volumes {
        let found = standby::copies(state, name).find(|found| found.node == node && found.name == group.name);
        let found = found.ok_or_else(|| format!("{host} has no complete copy of {name}"))?;
        let age = time.since(found.taken_at);
        match group.spec.max_loss.filter(|_| !group.mirrored.contains(name)) {
            _ if found.is_in_sync && group.mirrored.contains(name) => {}
            Some(max_loss) if age <= max_loss => {}
            Some(max_loss) => return Err(format!("its copy on {host} is older than `max_loss`, which is {max_loss}")),
            None if group.mirrored.contains(name) => return Err(format!("{host} may lack writes to {name}")),
            None if sync_size(state, name).is_some() => {
                return Err(format!("{name} is not converted to `mode: sync` yet: that happens when its task starts"));
            }
            None => return Err(format!("{name} is not synchronous: give it `mode: sync`, or set `max_loss`")),
        }
    }
    Ok(node)
}

/// The same for a group whose host is down.
///
/// # Errors
/// Says why the leader waits.
pub fn promotable(state: &State, group: &Group, time: Timestamp) -> Result<NodeId, String> {
    // A move or `stack stop` may have ended the last task, and none is placed on a host that is down.
    let wants_task = |(key, service, slot): (&ServiceKey, &Service, Slot)| {
        desired_slots(state, key, service).contains(&slot)
            && (!service.spec.mode.is_job() || service.unplaced.is_some())
    };
    let mut tasks = group.volumes.iter().flat_map(|name| volumes::tasks(state, name)).peekable();
    let is_needed =
        tasks.peek().is_some() || group.volumes.iter().flat_map(|name| volumes::services(state, name)).any(wants_task);
    if !is_needed && group.mirrored != group.volumes {
        return Err("no service needs it now, so a promotion would only lose writes".to_owned());
    }
    let node = successor(state, group, time)?;
    standby::promotable(state, &group.name, Some(node)).map_err(|rejected| rejected.to_string())?;
    tasks
        .try_for_each(|task| reconciliation::check_replaceable(state, &task.service))
        .map_err(|rejected| rejected.to_string())?;
    Ok(node)
}

fn check(state: &State, group: &Group, now: Timestamp) -> Result<NodeId, String> {
    if state.is_up(group.source) { successor(state, group, now) } else { promotable(state, group, now) }
}

/// For each volume with `failover: auto`: why the loss of its host leads to no promotion.
#[must_use]
pub fn status(state: &State, now: Timestamp) -> BTreeMap<String, Option<String>> {
    let mut status = BTreeMap::new();
    for group in groups(state).into_iter().filter(|group| group.spec.auto_failover) {
        // The promotion does not wait for room, which may appear at any time.
        let crowded = |node| {
            Some(format!(
                "its standby copy is on {}, which {}",
                node_name(state, node),
                group.lack_of_room(state, node)?
            ))
        };
        let obstacle = check(state, &group, now).map_or_else(Some, crowded);
        status.extend(group.volumes.into_iter().map(|name| (name, obstacle.clone())));
    }
    status
}

/// A volume that would fail over from a node, and its successor. The removal of the node would discard it instead.
#[must_use]
pub fn due_from(state: &State, node: NodeId, now: Timestamp) -> Option<(String, NodeId)> {
    let mut own = groups(state).into_iter().filter(|group| group.spec.auto_failover && group.source == node);
    own.find_map(|group| check(state, &group, now).ok().map(|successor| (group.name, successor)))
}

/// Whether a promotion has superseded this data, and no task of its volume is ready. The promoted copy may be damaged, or lost.
#[must_use]
pub fn awaits_successor(state: &State, name: &str) -> bool {
    name.rsplit_once(".superseded-").is_some_and(|(original, _)| {
        let mut tasks = volumes::tasks(state, original);
        !copies::deployed_users(state, original).is_empty()
            && !tasks.any(|task| task.is_active() && task.status.ready && state.is_up(task.node))
    })
}

/// Whether a volume has settings that only a single copy can have.
#[must_use]
pub fn needs_single_copy(volume: &VolumeSpec) -> bool {
    !volume.per_replica && volume.standby.is_some_and(|one| one.auto_failover || one.sync_size.is_some())
}

/// A service that has grown, and a volume of [`needs_single_copy`] of which its further replicas would get empty copies. The replicas of
/// services that share a volume stay on its host, unless one of them asks for several hosts.
#[must_use]
pub fn split_by_scaling<'a>(before: &State, after: &'a State, stack: &'a Stack) -> Option<(&'a ServiceKey, String)> {
    let slots = |state: &State, key| state.services.get(key).and_then(|one| one.spec.mode.slots()).unwrap_or(0).max(1);
    let mut grown = after.services_of(&stack.spec.name).filter(|(key, _)| slots(after, *key) > slots(before, *key));
    let is_split = |name: &str| {
        let users = copies::deployed_users(after, name);
        users.len() == 1 || users.iter().any(|(_, user, _)| user.spec.is_spread())
    };
    grown.find_map(|(key, service)| {
        let single = declared(stack, service).filter(|volume| needs_single_copy(volume.settings));
        let mut names = single.filter_map(|volume| volume.mounted.name_for(Slot::Replica(1)));
        names.find(|name| is_split(name)).map(|name| (key, name.into_owned()))
    })
}

/// The named volumes of a slot that belong into a standby copy. Relative mounts are not among them: most are never written.
fn named_volumes(service: &Service, slot: Slot) -> impl Iterator<Item = Cow<'_, str>> {
    let spec = &service.task_spec;
    let named = spec.volumes.iter().filter(|(key, _)| !spec.container.relative_mounts.contains_key(*key));
    named.filter(|(_, volume)| is_copied(volume)).filter_map(move |(_, volume)| volume.name_for(slot))
}

/// A service that mounts a volume with rounds beside one that may fail over only without loss, and that other volume.
fn lossy_sibling<'a>(state: &'a State, name: &str) -> Option<(&'a ServiceKey, Cow<'a, str>)> {
    settings(state, name).find(|standby| standby.auto_failover && standby.sync_size.is_some())?;
    let users = volumes::services(state, name)
        .filter(|(_, service, slot)| !service.removing && named_volumes(service, *slot).any(|own| own == name));
    let all: Vec<_> =
        users.flat_map(|(key, service, slot)| named_volumes(service, slot).map(move |other| (key, other))).collect();
    let accepts_loss = all.iter().any(|(_, other)| settings(state, other).any(|standby| standby.max_loss.is_some()));
    all.into_iter().find(|(_, other)| !accepts_loss && sync_size(state, other).is_none())
}

/// A global service that mounts a volume. Its copy on the standby host is in the way of a promotion.
fn global_user<'a>(state: &'a State, name: &'a str) -> Option<&'a ServiceKey> {
    let mut users = copies::deployed_users(state, name).into_iter();
    users.find(|(_, service, _)| service.spec.mode.slots().is_none()).map(|(key, ..)| key)
}

/// The volumes that should fail over although a global service mounts them, and that service.
/// A volume of `stack` has no group before its first task.
fn blocked_by_globals(state: &State, stack: &Stack) -> BTreeMap<String, ServiceKey> {
    let own = state.services_of(&stack.spec.name).flat_map(|(_, service)| named_volumes(service, Slot::Replica(1)));
    let own = own.filter(|name| settings(state, name).any(|standby| standby.auto_failover)).map(Cow::into_owned);
    let names = groups(state).into_iter().filter(|group| group.spec.auto_failover).flat_map(|group| group.volumes);
    names.chain(own).filter_map(|name| global_user(state, &name).cloned().map(|key| (name, key))).collect()
}

/// How a change of a stack would end the protection of a volume. `stack check` sees neither other stacks nor Docker clients.
#[must_use]
pub fn disarmed_by(before: &State, after: &State, stack: &Stack, now: Timestamp) -> Option<String> {
    let services = || after.services_of(&stack.spec.name).filter(|(_, service)| !service.removing);
    for name in services().flat_map(|(_, service)| named_volumes(service, Slot::Replica(1))) {
        if let Some((key, lossy)) = lossy_sibling(after, &name).filter(|_| lossy_sibling(before, &name).is_none()) {
            return Some(format!(
                "volume {name} would not fail over, because {key} also mounts {lossy}, which is not synchronous"
            ));
        }
    }
    let known = blocked_by_globals(before, stack);
    if let Some((name, key)) = blocked_by_globals(after, stack).into_iter().find(|(name, _)| !known.contains_key(name))
    {
        return Some(format!("volume {name} would not fail over, because {key} is global and mounts it on every host"));
    }
    // A stack may do that to its own volumes, with a warning.
    let mut protected =
        groups(before).into_iter().filter(|group| group.spec.auto_failover || !group.mirrored.is_empty());
    protected.find_map(|group| {
        let mut mounts = Vec::new();
        for name in &group.volumes {
            for (key, service, slot) in volumes::services(after, name).filter(|(key, ..)| key.stack == stack.spec.name)
            {
                let own = declared(stack, service).filter(|one| one.mounted.name_for(slot).as_deref() == Some(name));
                mounts.extend(own.map(|one| (one.settings.standby.is_some(), key, name)));
            }
        }
        let (_, key, name) = mounts.into_iter().max().filter(|(is_own, ..)| !is_own)?;
        (group.candidates(after, now).is_empty() && !group.candidates(before, now).is_empty())
            .then(|| format!("the placement constraints of {key} leave no host for the standby copy of volume {name}"))
    })
}

/// What a version of a stack asks of standby copies, and the cluster cannot give.
#[must_use]
pub fn warnings(state: &State, deployed: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, volume) in &spec.volumes {
        let before = deployed.and_then(|deployed| deployed.volumes.get(key)?.standby?.sync_size);
        let Some(standby) = volume.standby else { continue };
        if standby.auto_failover && state.controllers.len() < MIN_CONTROLLERS {
            warnings.push(format!("volume `{key}` will not fail over by itself: {TOO_FEW_CONTROLLERS}"));
        }
        let mounts_it = |service: &&ServiceSpec| {
            let mut sources = service.container.mounts.iter().map(|mount| &mount.source);
            sources.any(|source| matches!(source, MountSource::Volume { name: Some(name), .. } if name == key))
        };
        let name = spec.name.full_name(volume.name.as_ref(), key);
        let foreign =
            volumes::services(state, &name).filter(|(other, one, _)| other.stack != spec.name && !one.removing);
        let foreign: Vec<_> = foreign.collect();
        let admits = |node: &&Node| {
            let mut users =
                spec.services.values().filter(mounts_it).chain(foreign.iter().map(|(_, one, _)| &*one.spec));
            users.all(|one| matches_constraints(node, one))
        };
        if (standby.auto_failover || standby.sync_size.is_some())
            && state.nodes.len() > 1
            && state.nodes.values().filter(admits).count() == 1
        {
            warnings
                .push(format!("volume `{key}` gets no standby copy: its services' constraints admit only one host"));
        }
        let Some(size) = standby.sync_size else {
            warnings.extend(before.map(|_| format!("volume `{key}` loses `mode: sync`: a failover can lose writes")));
            continue;
        };
        if before.is_some_and(|before| size < before) {
            warnings.push(format!("volume `{key}` keeps its larger size, because an image cannot shrink"));
        }
        if before.is_some_and(|before| size > before) {
            warnings.push(format!(
                "volume `{key}` has no standby copy from its growth until the hosts have compared the image: make a backup first"
            ));
        }
        for node in state.nodes.values() {
            let (name, description) = (&node.name, &node.description);
            if let Some(problem) = &description.mirror_problem {
                warnings.push(format!("{name} can have neither volume `{key}` nor its synchronous copy: {problem}"));
            } else if description.behind_nat {
                warnings.push(format!("{name} cannot have the synchronous copy of volume `{key}`: it is behind NAT"));
            }
        }
    }
    warnings
}
