//! Pure. What a move carries, and where to: all data of a task and of its storage group.

use std::collections::BTreeSet;

use stack_model::node::PROTOCOL_0_4;
use stack_model::{Availability, Milliseconds, Node, NodeId, Slot, Timestamp};

use super::first_writes::is_late;
use super::groups::{self, Member};
use super::location::{self, Anchor, Hold};
use super::mounts::{Access, accesses, services, versions};
use super::{anonymous, apart, copies, standby};
use crate::names::node_name;
use crate::rejected::Rejected;
use crate::schedule::{self, Hints, Scheduler, TaskRequest};
use crate::state::State;
use crate::volumes::moves::{self, GroupMove, Transfer, VolumeMove, stays};
use crate::volumes::{inventory, reconciliation};

/// The leader waits this long before it repeats a move of its own that has failed, unless the target was lost.
const RETRY: Milliseconds = Milliseconds::from_seconds(60);

/// Volumes on one node, and the slots that go where they go.
#[derive(Debug, Default)]
struct Load<'a> {
    volumes: BTreeSet<String>,
    slots: Vec<(Member<'a>, Slot)>,
}

/// Which volumes of a task belong to a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// No named volume holds the task. Those of its previous version stay with the services that still mount them.
    Anonymous,
}

/// Follows a volume to its services, their groups and their other volumes on the same node.
fn load<'a>(state: &'a State, name: &str, from: NodeId, scope: Scope) -> Load<'a> {
    let mut load = Load { volumes: BTreeSet::from([name.to_owned()]), slots: Vec::new() };
    let (mut new, mut seen) = (vec![name.to_owned()], BTreeSet::new());
    while let Some(next) = new.pop() {
        let is_for_all = super::spec(state, &next).is_some_and(|volume| !volume.per_replica);
        let users = services(state, &next).filter(|(key, ..)| !apart::has_other_copy(state, &next, key, from));
        for (key, service, slot) in users.filter(|(_, service, _)| !service.is_sidecar()) {
            let member = (key, service);
            let peers = groups::peers(state, member.0, member.1);
            let is_whole = is_for_all || !peers.is_empty();
            let peers = peers.into_iter().filter(|peer| !apart::stays_away(state, *peer, from));
            for (key, service) in peers.chain([member]) {
                let count = service.spec.mode.slots().unwrap_or(1).max(1);
                let slots = if is_whole { (1..=count).map(Slot::Replica).collect() } else { vec![slot] };
                for slot in slots.into_iter().filter(|slot| seen.insert((key, *slot))) {
                    load.slots.push(((key, service), slot));
                    let named = versions(state, service).flat_map(|spec| accesses(spec, slot)).filter(|access| {
                        access
                            .volume
                            .is_some_and(|volume| !volume.start_empty && (is_whole || count == 1 || volume.per_replica))
                    });
                    let named = named.filter(|_| scope == Scope::All);
                    let attached = anonymous::of_slot(state, key, &service.task_spec, slot);
                    for other in named.map(|access| access.name).chain(attached.iter().map(|volume| volume.name.into()))
                    {
                        let has_data =
                            state.volumes.contains_key(other.as_ref()) || !copies::of(state, &other).is_empty();
                        if has_data
                            && !apart::has_other_copy(state, &other, key, from)
                            && movable(state, &other).contains(&from)
                            && load.volumes.insert(other.to_string())
                        {
                            new.push(other.into_owned());
                        }
                    }
                }
            }
        }
    }
    load
}

/// The nodes whose copy can move: the only one, or each of those that single replicas have.
fn movable(state: &State, name: &str) -> BTreeSet<NodeId> {
    let nodes = copies::current_nodes(state, name);
    let are_apart = || {
        state.controllers_support(PROTOCOL_0_4)
            && state.volumes.get(name).is_some_and(|volume| nodes.is_subset(&volume.nodes_of_services().collect()))
            && copies::deployed_users(state, name).iter().all(|(_, service, _)| apart::is_single(service))
    };
    if nodes.len() == 1 || are_apart() { nodes } else { BTreeSet::new() }
}

/// The copy that a move means. Of several, it is the one whose services may run on the target, or else have to leave their node.
fn source(state: &State, name: &str, to: Option<NodeId>) -> Result<NodeId, Rejected> {
    let (mut nodes, users) = (movable(state, name), copies::deployed_users(state, name));
    if nodes.len() < 2 {
        return only_node(state, name, &copies::current_nodes(state, name));
    }
    if let Some(taken) = to.filter(|to| nodes.contains(to)).map(|to| node_name(state, to)) {
        return stays(
            name,
            format!("{taken} has one of its copies: choose another host. To join the copies, {}", joining(name)),
        );
    }
    let is_target = |node: &&Node| !nodes.contains(&node.id) && to.is_none_or(|to| to == node.id);
    let targets: Vec<&Node> = state.nodes.values().filter(is_target).collect();
    let admits = |copy: NodeId, node: &Node| {
        let mut own = users.iter().filter(|(key, ..)| apart::own_copy(state, name, key) == Some(copy));
        own.all(|(_, service, _)| schedule::matches_constraints(node, &service.spec))
    };
    let is_leaving = |node: &Node| node.availability == Availability::Drain || !admits(node.id, node);
    // A drain names no target, and must not move another copy because its own has none.
    if to.is_some() || !nodes.iter().filter_map(|copy| state.nodes.get(copy)).any(is_leaving) {
        nodes.retain(|copy| targets.iter().any(|to| admits(*copy, to)));
    }
    if nodes.len() > 1 {
        nodes.retain(|copy| state.nodes.get(copy).is_some_and(is_leaving));
    }
    let hint =
        "its services have different copies: let the constraints admit those of one to the target, or drain its host";
    nodes.first().filter(|_| nodes.len() == 1).map_or_else(|| stays(name, hint.to_owned()), |node| Ok(*node))
}

/// The node that a volume can move from, of those with its data.
pub(crate) fn only_node(state: &State, name: &str, nodes: &BTreeSet<NodeId>) -> Result<NodeId, Rejected> {
    match nodes.first() {
        Some(from) if nodes.len() == 1 => Ok(*from),
        Some(_) => {
            let names = nodes.iter().map(|node| node_name(state, *node)).collect::<Vec<_>>().join(" and ");
            stays(name, format!("{names} have different data: {}", joining(name)))
        }
        None if state.volumes.contains_key(name) => {
            stays(name, "its host is no longer a member: restore a backup".to_owned())
        }
        None => Err(Rejected::UnknownClusterVolume { volume: name.to_owned() }),
    }
}

fn joining(name: &str) -> String {
    format!(
        "stop its services, save what you need (`stack volume backup {name} FILE --node NODE`), and remove all but one copy \
         (`stack volume rm {name} --node NODE`)"
    )
}

/// Why a move must be abandoned: a deploy, a label or the first write to a relative mount has changed what it was planned for.
pub(crate) fn outdated(state: &State, name: &str, moving: &VolumeMove) -> Option<String> {
    let is_named = |name: &str| state.volumes.get(name).is_none_or(|volume| volume.anonymous().is_none());
    let is_left = |other: &String| {
        let generation = state.volumes.get(other).and_then(super::Volume::moving).map(|other| other.generation);
        is_named(other) && generation != Some(moving.generation) && !inventory::is_missing(state, other, moving.from)
    };
    let is_checked = is_named(name) && !moving.copied && state.controllers_support(PROTOCOL_0_4);
    let load = is_checked.then(|| load(state, name, moving.from, Scope::All))?;
    if let Some(other) = load.volumes.iter().find(|other| is_left(other)) {
        return Some(format!("its tasks have begun to use `{other}`, which must move as well: run the move again"));
    }
    obstacle(state, &load, moving.from, moving.to).or_else(|| {
        // This visits all tasks, so it is done for one volume of the move, and only while its tasks run.
        let is_first = moves::of_generation(state, moving.generation)
            .iter()
            .find(|one| is_named(one))
            .is_some_and(|first| first == name);
        let fits = || target(state, &mut Scheduler::exhaustive(state), &load, moving.from, Some(moving.to));
        let reason = (is_first && moving.transfer == Transfer::PreCopy).then(fits)?.err()?;
        Some(format!("its tasks could not start there: {reason}"))
    })
}

/// What keeps the slots of a load from another node, whatever that one runs.
fn obstacle(state: &State, load: &Load<'_>, from: NodeId, to: NodeId) -> Option<String> {
    load.slots.iter().find_map(|&((key, service), slot)| {
        if state.nodes.get(&to).is_some_and(|node| !schedule::matches_constraints(node, &service.spec)) {
            return Some(format!("the placement constraints of `{key}` exclude {}", node_name(state, to)));
        }
        let mut own = location::anchors(state, (key, service), slot, false);
        own.retain(|own| own.node == from);
        // Nothing holds several replicas, so they would return to a copy that stays, and leave the one that has moved.
        let is_common = |access: &Access<'_>| access.volume.is_some_and(|one| !(one.start_empty || one.per_replica));
        let common = || accesses(&service.task_spec, slot).filter(is_common).map(|access| access.name);
        let follows = !apart::is_single(service) && common().any(|name| load.volumes.contains(name.as_ref()));
        let held = own.iter().filter(|own| own.hold == Hold::Volume).map(|own| own.name.clone());
        let is_per_host = |name: &str| {
            let nodes = copies::current_nodes(state, name);
            nodes.len() > 1 && (nodes.contains(&to) || movable(state, name).is_empty())
        };
        if let Some(name) = &held.chain(common().filter(|_| follows)).find(|name| is_per_host(name)) {
            return Some(format!("`{key}` also needs volume `{name}`, of which other hosts have their own copies: {}", joining(name)));
        }
        let path = &own.iter().find(|own| own.hold == Hold::HostPath)?.name;
        Some(format!(
            "`{key}` also writes to the host path {path}, which no move carries: copy the files to the other host, then release \
             it with `stack volume forget {path}`"
        ))
    })
}

/// Chooses a node for all slots of a load. `only` restricts the choice.
fn target(
    state: &State,
    scheduler: &mut Scheduler,
    load: &Load<'_>,
    from: NodeId,
    only: Option<NodeId>,
) -> Result<NodeId, String> {
    let deployed = load.slots.iter().filter(|((_, service), _)| !service.removing);
    let mut requests: Vec<TaskRequest<'_>> = deployed
        .map(|((key, service), slot)| {
            TaskRequest::new(key, service, state.tasks_in(key, *slot).find(|task| task.is_active()))
        })
        .collect();
    requests.sort_by_key(|request| !request.service.placement.affinity.is_empty());
    if let Some(to) = only {
        requests.retain(|request| request.instead_of.is_some_and(|task| task.node != to));
        let problem = scheduler.problem_of_all(state, &requests, to);
        return problem.map_or(Ok(to), |problem| Err(format!("{} {problem}", node_name(state, to))));
    }
    let is_unfit = |node: &NodeId| {
        let is_taken = |name: &String| {
            let record = state.volumes.get(name);
            let is_leftover = record.is_some_and(|volume| volume.has_leftover_on(*node));
            let is_recorded = || {
                record.is_some_and(|volume| volume.is_on(*node)) || copies::irreplaceable(state, name).contains(node)
            };
            let has_data = inventory::reported(state, name, *node)
                .is_some_and(|copy| (copy.identity.generation > 0 || is_recorded()) && !copy.outdated);
            let is_anonymous = record.is_some_and(|volume| volume.anonymous().is_some());
            (has_data && !is_leftover && !inventory::is_empty(state, name, *node))
                || (is_anonymous && !state.supports(*node, PROTOCOL_0_4))
        };
        *node == from
            || load.volumes.iter().any(is_taken)
            || scheduler.problem_of_all(state, &requests, *node).is_some()
    };
    let avoid: Vec<NodeId> = state.nodes.keys().copied().filter(is_unfit).collect();
    // The host of a standby copy needs only the last changes.
    let home = load.volumes.iter().flat_map(|name| standby::copies(state, name)).map(|copy| copy.node).next();
    let best = match requests.first() {
        Some(first) => scheduler.choose(state, *first, Hints { avoid: &avoid, home, only: None }).ok(),
        // Unused volumes all go to the same node, which is likely to suit their former services.
        None => {
            let old = state.nodes.get(&from);
            let is_usable = |node: &&stack_model::Node| {
                state.is_up(node.id) && node.availability == Availability::Active && !avoid.contains(&node.id)
            };
            let differs = |node: &&stack_model::Node| old.map(|old| (old.role != node.role, old.labels != node.labels));
            state.nodes.values().filter(is_usable).min_by_key(differs).map(|node| node.id)
        }
    };
    best.ok_or_else(|| {
        let problem = |node: &NodeId| {
            let problem = scheduler.problem_of_all(state, &requests, *node);
            format!(
                "{} {}",
                node_name(state, *node),
                problem.as_deref().unwrap_or("is unavailable or has another copy")
            )
        };
        let problems: Vec<String> = state.nodes.keys().filter(|node| **node != from).take(3).map(problem).collect();
        if problems.is_empty() {
            "there is no other host".to_owned()
        } else {
            format!("no other host fits: {}", problems.join(", "))
        }
    })
}

/// The move of a volume with all that belongs to it. Without `to`, it goes to the best node.
///
/// # Errors
/// Fails if some data could not follow, or its tasks could not run there.
pub fn plan_move(state: &State, name: &str, to: Option<NodeId>) -> Result<GroupMove, Rejected> {
    if let Some(moving) = state.volumes.get(name).and_then(super::Volume::moving) {
        return stays(name, format!("it is already moving to {}", node_name(state, moving.to)));
    }
    let from = source(state, name, to)?;
    let load = load(state, name, from, Scope::All);
    if let Some(reason) = super::templates::obstacle(state, name, from) {
        return stays(name, reason);
    }
    if let Some(other) = load.volumes.iter().find(|name| super::templates::is_unresolved(name)) {
        return stays(
            name,
            format!("`{other}` has another name on each host: use a name without placeholders of the node or the task"),
        );
    }
    let mut scheduler = Scheduler::exhaustive(state);
    let chosen =
        to.map_or_else(|| target(state, &mut scheduler, &load, from, None).or_else(|reason| stays(name, reason)), Ok)?;
    let planned = GroupMove { volumes: load.volumes.clone(), from, to: chosen };
    moves::check(state, name, &planned)?;
    if let Some(reason) = obstacle(state, &load, from, chosen) {
        return stays(name, reason);
    }
    for (member, slot) in &load.slots {
        let mut own = location::anchors(state, *member, *slot, false).into_iter();
        if let Some(Anchor { name: path, .. }) = own.find(|own| own.node == from && own.hold == Hold::Unreported) {
            let key = member.0;
            return stays(
                name,
                format!(
                    "`{key}` has an anonymous volume at {path}, which its host has not reported: upgrade `stackd` on all hosts"
                ),
            );
        }
    }
    let has_anonymous =
        load.volumes.iter().any(|name| state.volumes.get(name).is_some_and(|found| found.anonymous().is_some()));
    if has_anonymous && !state.supports(chosen, PROTOCOL_0_4) {
        return stays(
            name,
            format!("{} runs an older release: upgrade `stackd` there first", node_name(state, chosen)),
        );
    }
    match target(state, &mut scheduler, &load, from, Some(chosen)) {
        Ok(_) => Ok(planned),
        Err(reason) => stays(name, format!("its tasks could not start there: {reason}")),
    }
}

/// What the leader does about the data of a slot that has to leave its node, and would have without that data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Carriage {
    Begin(GroupMove),
    UnderWay,
    /// The last attempt is repeated at this time. It has failed for this reason.
    Failed(Timestamp, String),
}

/// `None` if the slot is held by other data, or no node can take it.
pub(crate) fn carriage(
    state: &State,
    scheduler: &mut Scheduler,
    member: Member<'_>,
    slot: Slot,
    now: Timestamp,
) -> Option<Carriage> {
    let anchor = location::bound(state, member.0, member.1, slot)?;
    let own = location::anchors(state, member, slot, false);
    // Anonymous volumes follow the other data of their group, or lead the way if it has none.
    let (lead, only) = match own.iter().find(|own| own.hold == Hold::Anonymous && own.node != anchor.node) {
        Some(left) => (left, Some(anchor.node)),
        None => {
            let leaving = state.tasks_in(member.0, slot).find(|task| task.is_active());
            scheduler.problem(state, TaskRequest::new(member.0, member.1, leaving), anchor.node)?;
            (
                Some(&anchor)
                    .filter(|anchor| anchor.hold == Hold::Anonymous || is_late(state, member, slot, anchor))?,
                None,
            )
        }
    };
    let volume = state.volumes.get(lead.name.as_ref())?;
    if volume.moving().is_some() {
        return Some(Carriage::UnderWay);
    }
    if let Some(failed) = volume.failed.as_ref().filter(|failed| state.is_up(failed.to))
        && let Some(at) = failed.time.map(|time| time + RETRY).filter(|at| *at > now)
    {
        return Some(Carriage::Failed(at, failed.reason.clone()));
    }
    if reconciliation::awaited_hosts(state).is_some() || !state.supports(lead.node, PROTOCOL_0_4) {
        return None;
    }
    let scope = if lead.hold == Hold::Anonymous { Scope::Anonymous } else { Scope::All };
    let mut load = load(state, &lead.name, lead.node, scope);
    if only.is_some() {
        // Other slots may have their data on this node, and would bring theirs back.
        let is_apart = own.iter().any(|own| own.hold == Hold::Volume && own.node != anchor.node);
        let volumes = own.iter().filter(|own| own.hold == Hold::Anonymous && own.node == lead.node);
        let volumes = volumes.map(|own| own.name.to_string()).collect();
        load = (!is_apart).then(|| Load { volumes, slots: vec![(member, slot)] })?;
    }
    let to = target(state, scheduler, &load, lead.node, only).ok().filter(|to| state.supports(*to, PROTOCOL_0_4))?;
    if scope == Scope::All && obstacle(state, &load, lead.node, to).is_some() {
        return None;
    }
    let planned = GroupMove { volumes: load.volumes, from: lead.node, to };
    moves::check(state, &lead.name, &planned).ok().map(|()| Carriage::Begin(planned))
}
