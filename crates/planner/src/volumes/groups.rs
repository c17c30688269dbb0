//! Pure. Storage groups: services of a stack that writable storage connects, directly or in a chain. They run on one node, as they
//! would with Compose.

use std::collections::BTreeSet;

use stack_model::{Milliseconds, NodeId, ServiceKey, Slot, StackName, Task, Timestamp};

use super::mounts::{Access, accesses, is_alone, is_shipped, is_unwritten};
use super::record::VolumeKind;
use crate::schedule::matches_constraints;
use crate::state::{Service, State};

/// A service of a group. Its sidecars are part of it.
pub type Member<'a> = (&'a ServiceKey, &'a Service);

const FIRST: Slot = Slot::Replica(1);

/// `docker stack deploy` sends one request for each service. Requests that follow each other within this time form one release.
pub const BATCH_WINDOW: Milliseconds = Milliseconds::from_seconds(10);
/// It looks up an image between two of its requests.
const REQUEST_INTERVAL: Milliseconds = Milliseconds::from_seconds(5);

/// Whether Docker clients know a service as `STACK_SERVICE`, as all of `docker stack deploy`. Its own labels are not stored.
#[must_use]
pub fn has_stack_name(service: &stack_model::ServiceSpec) -> bool {
    !service.labels.contains_key(stack_model::swarm::OWN_NAME)
}

/// `docker stack deploy` creates services one by one. The first task with new storage waits until this time for the rest of its group.
pub(crate) fn incomplete_until(state: &State, key: &ServiceKey, service: &Service) -> Option<Timestamp> {
    (has_stack_name(&service.spec) && state.nodes.len() > 1 && is_deployed(service)).then_some(())?;
    let (version, release) = state.stacks.get(&key.stack)?.release_in_progress()?;
    let is_new = |access: Access<'_>| !state.volumes.contains_key(access.name.as_ref());
    (release.batch && state.tasks_of(key).next().is_none() && shared(state, service).any(is_new))
        .then(|| version.time + REQUEST_INTERVAL)
}

/// The mounts of a service that others can share. Of a volume for each replica, that is only the one of a single replica.
fn shared<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = Access<'a>> {
    let is_single = service.spec.mode.slots().is_some_and(|slots| slots <= 1);
    accesses(&service.task_spec, FIRST).filter(move |access| match access.volume {
        Some(volume) => is_single || !volume.per_replica,
        // Replicas with a host path rely on a network file system, or on separate files.
        None => {
            let kind = state.volumes.get(access.name.as_ref()).map(|volume| &volume.kind);
            is_single && kind != Some(&VolumeKind::HostPath { is_local: false })
        }
    })
}

/// The storage that one of two services writes and the other mounts.
fn links<'a>(state: &'a State, one: &'a Service, other: &'a Service) -> impl Iterator<Item = Access<'a>> {
    shared(state, one).filter_map(move |own| {
        let theirs = shared(state, other).find(|theirs| (own.writes || theirs.writes) && own.overlaps(theirs))?;
        Some(if own.writes { own } else { theirs })
    })
}

/// Whether a named volume holds two services on its node, although both may only read it. Their other data must begin there too.
fn are_held_together(state: &State, one: Member<'_>, other: Member<'_>) -> bool {
    let is_common = |own: Access<'_>| {
        own.volume.is_some_and(|volume| !(volume.start_empty || volume.external))
            && !one.1.task_spec.with_sidecars().any(|spec| is_shipped(spec, &own.name))
            && shared(state, other.1).any(|theirs| theirs.name == own.name)
    };
    let is_held = |(key, service): Member<'_>| {
        let mut others = state.services_of(&key.stack).filter(|(third, found)| *third != key && is_deployed(found));
        is_alone(service)
            || others
                .any(|third| links(state, service, third.1).next().is_some() && may_meet(state, (key, service), third))
    };
    shared(state, one.1).any(is_common) && is_held(one) && is_held(other)
}

#[must_use]
pub fn is_deployed(service: &Service) -> bool {
    !service.removing && !service.is_sidecar() && service.spec.mode.slots().is_some()
}

#[must_use]
pub fn avoid_each_other(one: Member<'_>, other: Member<'_>) -> bool {
    let avoids = |service: &Service, key: &ServiceKey| service.spec.placement.anti_affinity.contains(&key.service);
    one.0.stack == other.0.stack && (avoids(one.1, other.0) || avoids(other.1, one.0))
}

/// Whether the stack file lets all tasks of two services run on one node.
fn may_meet(state: &State, (key, one): Member<'_>, (other_key, other): Member<'_>) -> bool {
    let suits_both = |node| matches_constraints(node, &one.spec) && matches_constraints(node, &other.spec);
    !(one.spec.is_spread() || other.spec.is_spread() || avoid_each_other((key, one), (other_key, other)))
        && state.nodes.values().any(suits_both)
}

/// Whether a service with several replicas has data on several nodes, or shares it with a single replica that it never meets.
fn is_scattered(state: &State, (key, service): Member<'_>) -> bool {
    let is_on_several = |access: Access<'_>| {
        let nodes = state.volumes.get(access.name.as_ref()).map(super::Volume::nodes).unwrap_or_default();
        access.volume.is_some_and(|volume| !volume.start_empty)
            && nodes.iter().filter(|node| state.nodes.contains_key(*node)).count() > 1
    };
    let is_apart = |other: Member<'_>| {
        is_deployed(other.1)
            && is_alone(other.1)
            && links(state, service, other.1).next().is_some()
            && !may_meet(state, (key, service), other)
            && can_run(state, service)
            && can_run(state, other.1)
    };
    !is_alone(service) && (shared(state, service).any(is_on_several) || state.services_of(&key.stack).any(is_apart))
}

#[must_use]
pub fn can_run(state: &State, service: &Service) -> bool {
    state.nodes.values().any(|node| matches_constraints(node, &service.spec))
}

/// The other members of a service's group, the directly connected ones first. Empty if it is in none.
pub fn peers<'a>(state: &'a State, key: &'a ServiceKey, service: &'a Service) -> Vec<Member<'a>> {
    let is_eligible = |member @ (_, service): Member<'_>| {
        is_deployed(service) && shared(state, service).next().is_some() && !is_scattered(state, member)
    };
    if !is_eligible((key, service)) {
        return Vec::new();
    }
    let mut rest: Vec<Member<'a>> =
        state.services_of(&key.stack).filter(|other| other.0 != key && is_eligible(*other)).collect();
    let mut members = connected(state, (key, service), &mut rest, |_, _| true);
    let has_rules = |(_, one): &&Member<'_>| {
        !(one.spec.placement.constraints.is_empty() && one.spec.placement.anti_affinity.is_empty())
    };
    let fits =
        |part: &[Member<'_>], new: Member<'_>| part.iter().all(|one| one.0 == new.0 || may_meet(state, *one, new));
    if !members.iter().filter(has_rules).all(|one| fits(&members, *one)) {
        // A chain between services that never meet is cut, at the same links for each of them.
        members.sort_by_key(|(key, _)| *key);
        rest = std::mem::take(&mut members);
        while members.iter().all(|(other, _)| *other != key) {
            members = connected(state, rest.remove(0), &mut rest, fits);
        }
    }
    members.retain(|(other, _)| *other != key);
    members
}

/// A service, and those of `rest` that storage connects to it and that fit to the ones before them.
fn connected<'a>(
    state: &'a State,
    first: Member<'a>,
    rest: &mut Vec<Member<'a>>,
    fits: impl Fn(&[Member<'_>], Member<'_>) -> bool,
) -> Vec<Member<'a>> {
    let (mut members, mut visited) = (vec![first], 0);
    while let Some(member) = members.get(visited).copied() {
        rest.retain(|other| {
            let is_linked =
                links(state, member.1, other.1).next().is_some() || are_held_together(state, member, *other);
            let joins = is_linked && may_meet(state, member, *other) && fits(&members, *other);
            members.extend(joins.then_some(*other));
            !joins
        });
        visited += 1;
    }
    members
}

/// The other slots that a slot must share its node with because of volumes for each replica: those that mount the same ones, with
/// their groups, and so on. The other replicas of such a service remain free.
pub(crate) fn companions<'a>(state: &'a State, member: Member<'a>, slot: Slot) -> Vec<(Member<'a>, Slot)> {
    let own = |service: &'a Service, slot: Slot| {
        let is_own = |access: &Access<'_>| access.volume.is_some_and(|one| one.per_replica && !one.start_empty);
        accesses(&service.task_spec, slot).filter(is_own).map(|access| access.name)
    };
    if shared(state, member.1).next().is_none() && own(member.1, slot).next().is_none() {
        return Vec::new();
    }
    let is_candidate = |(_, service): &Member<'a>| is_deployed(service) && own(service, FIRST).next().is_some();
    let candidates: Vec<Member<'a>> = state.services_of(&member.0.stack).filter(is_candidate).collect();
    let slots = |(_, service): Member<'a>| (1..=service.spec.mode.slots().unwrap_or(0)).map(Slot::Replica);
    let (mut found, mut visited) = (vec![(member, slot)], 0);
    let (mut seen, mut expanded) = (BTreeSet::from([(member.0, slot)]), BTreeSet::new());
    while let Some((member, slot)) = found.get(visited).copied().filter(|_| !candidates.is_empty()) {
        let mut group = if expanded.contains(member.0) { Vec::new() } else { peers(state, member.0, member.1) };
        group.extend(group.first().map(|_| member));
        expanded.extend(group.iter().map(|(key, _)| *key));
        let grouped = group.into_iter().flat_map(|peer| slots(peer).map(move |slot| (peer, slot)));
        let shares = |other: &&Member<'a>| {
            matches!(slot, Slot::Replica(number) if Some(number) <= other.1.spec.mode.slots())
                && own(other.1, slot).any(|name| own(member.1, slot).any(|same| same == name))
                && may_meet(state, member, **other)
        };
        let linked = candidates.iter().filter(shares).map(|other| (*other, slot));
        found.extend(grouped.chain(linked).filter(|((key, _), slot)| seen.insert((*key, *slot))));
        visited += 1;
    }
    found.split_off(1)
}

/// Two services, or two replicas of one, that mount the same storage on different nodes, so that one does not see what the other writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Split {
    /// The full name of the volume, or the host path.
    pub storage: String,
    pub sides: [(ServiceKey, NodeId); 2],
}

/// The pairs of services in a stack that share storage, each with one volume or path of it.
fn sharing<'a>(state: &'a State, stack: &'a StackName) -> Vec<(Member<'a>, Member<'a>, Access<'a>)> {
    let with_storage = |(_, service): &Member<'_>| is_deployed(service) && shared(state, service).next().is_some();
    let members: Vec<Member<'a>> = state.services_of(stack).filter(with_storage).collect();
    let pairs = members
        .iter()
        .enumerate()
        .flat_map(|(index, one)| members.iter().skip(index + 1).map(move |other| (*one, *other)));
    pairs.flat_map(|(one, other)| links(state, one.1, other.1).map(move |storage| (one, other, storage))).collect()
}

/// Shipped files that replicas of a service write to, or did before `:ro`. No deploy could warn of that, because most such mounts are only read.
fn written_by_replicas<'a>(state: &'a State, stack: &'a StackName) -> Vec<(Member<'a>, Member<'a>, Access<'a>)> {
    let replicated = state.services_of(stack).filter(|(_, service)| is_deployed(service) && !is_alone(service));
    let written = |member: Member<'a>| {
        let is_written = move |access: &Access<'_>| is_shipped(&member.1.task_spec, &access.name);
        shared(state, member.1).filter(is_written).map(move |access| (member, member, access))
    };
    replicated.flat_map(written).collect()
}

/// The single replicas of a stack, each with a service of another stack that shares one of its volumes.
fn sharing_with_others<'a>(state: &'a State, stack: &'a StackName) -> Vec<(Member<'a>, Member<'a>, Access<'a>)> {
    let holds = |service: &Service, access: &Access<'_>| {
        is_alone(service) && access.volume.is_some_and(|volume| !volume.start_empty)
    };
    let mut found = Vec::new();
    for one in state.services_of(stack).filter(|(_, service)| is_deployed(service)) {
        for own in shared(state, one.1).filter(|own| holds(one.1, own)) {
            let users = state.volumes.get(own.name.as_ref()).into_iter().flat_map(super::Volume::services);
            let others = users.filter(|key| key.stack != *stack).filter_map(|key| state.services.get_key_value(key));
            let is_linked = |(key, other): &Member<'a>| {
                let theirs =
                    shared(state, other).find(|theirs| theirs.name == own.name && (own.writes || theirs.writes));
                // Two single replicas are one pair, which belongs to the first stack.
                is_deployed(other) && theirs.is_some_and(|theirs| *stack < key.stack || !holds(other, &theirs))
            };
            found.extend(others.filter(is_linked).map(|other| (one, other, own.clone())));
        }
    }
    found
}

/// The services that share storage, although their placement rules let them, or some of their replicas, never meet.
#[must_use]
pub fn separated<'a>(state: &'a State, stack: &'a StackName) -> Vec<(&'a ServiceKey, &'a ServiceKey, String)> {
    let mut found = sharing(state, stack);
    found.retain(|(one, other, _)| can_run(state, one.1) && can_run(state, other.1) && !may_meet(state, *one, *other));
    found.dedup_by_key(|(one, other, _)| (one.0, other.0));
    found.into_iter().map(|(one, other, storage)| (one.0, other.0, storage.name.into_owned())).collect()
}

/// The splits of a stack's groups and of the volumes that other stacks share with it, one for each volume or path.
#[must_use]
pub fn splits(state: &State, stack: &StackName) -> Vec<Split> {
    // A task of an older version may not mount it.
    let nodes = |key: &ServiceKey, storage: &Access<'_>| -> BTreeSet<NodeId> {
        let is_placed = |task: &&Task| task.is_active() && !task.held && state.is_up(task.node);
        let mounts = |task: &&Task| accesses(&task.spec, task.slot).any(|own| own.overlaps(storage));
        state.tasks_of(key).filter(is_placed).filter(mounts).map(|task| task.node).collect()
    };
    let mut splits: Vec<Split> = Vec::new();
    let pairs = [sharing(state, stack), written_by_replicas(state, stack), sharing_with_others(state, stack)];
    for (one, other, storage) in pairs.into_iter().flatten() {
        let (here, there, name) = (nodes(one.0, &storage), nodes(other.0, &storage), storage.name);
        let mut pairs = here.iter().flat_map(|here| there.iter().map(move |there| (*here, *there)));
        let Some((here, there)) = pairs.find(|(here, there)| here != there) else { continue };
        let is_unwritten = one.1.task_spec.with_sidecars().any(|spec| is_unwritten(state, spec, &name));
        if !is_unwritten && may_meet(state, one, other) && splits.iter().all(|split| split.storage != name) {
            splits.push(Split { storage: name.into_owned(), sides: [(one.0.clone(), here), (other.0.clone(), there)] });
        }
    }
    splits
}

impl Split {
    #[must_use]
    pub fn describe(&self, state: &State) -> String {
        let [one, other] =
            self.sides.each_ref().map(|(key, node)| format!("{key} on {}", crate::names::node_name(state, *node)));
        let kind = if super::is_host_path(&self.storage) { "" } else { "volume " };
        format!("{one} and {other} have separate copies of {kind}{}", self.storage)
    }
}
