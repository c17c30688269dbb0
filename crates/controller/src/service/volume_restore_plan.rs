//! Pure. Which copy of a volume a backup reads, and which copies a restore replaces.

use std::collections::BTreeSet;

use stack_api::ErrorCode;
use stack_impact::host_volumes::node_of_users;
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Availability, Node, NodeId, ServiceKey, ServiceSpec, Slot, Task};
use stack_planner::names::node_name;
use stack_planner::volumes::inventory::is_lost;
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::{self, Volume, apart, copies, inventory, location, templates};
use stack_planner::{Service, State, desired_slots, is_full, matches_constraints, partners};

use super::Failure;
use super::nodes::find_node;
use super::volumes::unknown;

const MOVE_INSTEAD: &str = "omit `--node`; `stack volume move` changes the host of a service's volumes";
const ONE_COPY: &str = "a backup replaces one copy: name its host with `--node`. For a single replica whose host is lost, first let \
                        the placement constraints admit only that service to the new host";

/// The effect of a restore on the copies of its volume.
pub(super) struct RestorePlan<'a> {
    state: &'a State,
    name: &'a str,
    pub(super) node: &'a Node,
    /// The other nodes whose services continue with the restored copy.
    left: Vec<&'a Node>,
    /// Makes the restored copy the current one, unless it is that already.
    pub(super) change: Option<VolumeChange>,
}

impl<'a> RestorePlan<'a> {
    pub(super) fn new(state: &'a State, name: &'a str, node: Option<&str>) -> Result<Self, Failure> {
        check_not_moving(state, name)?;
        if let Some(device) = volumes::device(state, name) {
            let message = format!("volume `{name}` is backed by {device}: use that storage system's tools");
            let hint = format!(
                "unpack the archive there with tar; `stack volume forget {name}` lets its tasks change their host"
            );
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
        let (node, record) = (target(state, name, node)?, state.volumes.get(name));
        let in_place = Self { state, name, node, left: Vec::new(), change: None };
        let homes = homes(state, name);
        let left: Vec<&Node> = homes.iter().copied().filter(|home| home.id != node.id).collect();
        if let Some(reason) = left.iter().find_map(|home| templates::obstacle(state, name, home.id)) {
            let message = format!("volume `{name}` cannot be restored on {}: {reason}", node.name);
            return Err(
                Failure::new(ErrorCode::Conflict, message).with_hint("restore it by the name that it has on that host")
            );
        }
        let (has_copy, slots) = (left.len() < homes.len(), replica_counts(state, name));
        let working_home = left.iter().find(|home| !is_lost(state, name, home.id));
        let is_only_global =
            !slots.is_empty() && slots.iter().all(Option::is_none) && (record.is_none() || working_home.is_some());
        let is_home = |node: &NodeId| homes.iter().any(|home| home.id == *node);
        let is_per_host = (homes.len() > 1 && slots.iter().any(|count| count.is_none_or(|count| count > 1)))
            || record.is_some_and(|record| record.nodes_of_services().filter(is_home).count() > 1);
        let is_only_copy = left.is_empty() && record.is_some_and(|record| record.is_on(node.id));
        if is_only_global || (has_copy && (is_per_host || is_only_copy)) {
            return Ok(in_place);
        }
        let services = waiting_for(state, name, node);
        // A backup stands for one copy, so it must not replace several.
        let former: BTreeSet<NodeId> = services.iter().filter_map(|key| apart::own_copy(state, name, key)).collect();
        let is_apart = is_pinned_apart(state, name, node, &homes);
        if (is_per_host || is_apart) && former.len() == 1 {
            let left = left.into_iter().filter(|home| former.contains(&home.id)).collect();
            return Ok(Self { left, change: Some(VolumeChange::Attach { node: node.id, services }), ..in_place });
        }
        if is_apart && services.is_empty() {
            return Ok(in_place);
        }
        if is_per_host && (homes.iter().any(|home| state.is_up(home.id)) || own_copies(state, name).len() > 1) {
            let hint = format!("no replica uses a copy on {}; {ONE_COPY}", node.name);
            return Err(several(name, &homes).with_hint(hint));
        }
        if let Some((home, key)) = working_home.and_then(|home| Some((home, staying(state, name, home, node)?))) {
            let message = format!("`{key}` cannot follow volume `{name}` from {} to {}", home.name, node.name);
            let hint = format!("restore it with `--node {}`, or change the placement of that service", home.name);
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
        // Replicas may return to their copies. Until then those are kept and reported.
        let count = record.map_or(0, |record| record.nodes().len()).max(copies::irreplaceable(state, name).len());
        let keeps_others = count > 1 && state.controllers_support(PROTOCOL_0_4);
        Ok(Self { left, change: Some(VolumeChange::Settle { node: node.id, keeps_others }), ..in_place })
    }

    /// The nodes whose data the restore replaces.
    pub(super) fn outdated(&self, after: &State) -> Vec<String> {
        let is_replaced = |home: &&&Node| match self.change {
            Some(VolumeChange::Settle { keeps_others, .. }) => !keeps_others,
            _ => inventory::reported(after, self.name, home.id).is_some_and(|copy| copy.outdated),
        };
        self.left.iter().filter(is_replaced).map(|node| node.name.clone()).collect()
    }

    /// Whether a service changes to the restored copy.
    fn redirects(&self, key: &ServiceKey) -> bool {
        match &self.change {
            Some(VolumeChange::Attach { services, .. }) => services.contains(key),
            change => change.is_some(),
        }
    }

    /// The services that keep running, because they continue with other copies.
    pub(super) fn unaffected(&self) -> BTreeSet<ServiceKey> {
        let Self { state, name, node, .. } = *self;
        let users = volumes::services(state, name).filter(|(key, service, _)| {
            let is_elsewhere = self.change.is_none()
                && !admits(state, key, service, node)
                && state.tasks_of(key).all(|task| task.node != node.id);
            is_elsewhere || (!self.redirects(key) && apart::has_other_copy(state, name, key, node.id))
        });
        users.map(|(key, ..)| key.clone()).collect()
    }

    /// The other volumes that the users of the restored copy need, and that are not on its node.
    pub(super) fn apart(&self, after: &State) -> Vec<String> {
        if let Some(VolumeChange::Attach { node, services }) = &self.change {
            let services = services.iter().filter_map(|key| after.services.get_key_value(key));
            let needed =
                services.flat_map(|(key, service)| location::volumes_of(after, key, service, Slot::Replica(1)));
            let others = needed.filter(|anchor| anchor.node != *node && anchor.name != self.name);
            return others.map(|anchor| anchor.name.into_owned()).collect::<BTreeSet<_>>().into_iter().collect();
        }
        let is_for_all = self.change.is_some() || homes(after, self.name).iter().all(|home| home.id == self.node.id);
        location::elsewhere(after, self.name, self.node.id).into_iter().filter(|_| is_for_all).collect()
    }

    /// Whether only one replica has the volume, and waits for it or is scaled away. A stop would only interrupt the others.
    pub(super) fn is_for_idle_replica(&self) -> bool {
        let Self { state, name, .. } = *self;
        let is_scaled_away = volumes::services(state, name).all(|(key, service, slot)| {
            !desired_slots(state, key, service).contains(&slot) && !service.spec.mode.is_job()
        });
        volumes::spec(state, name).is_some_and(|volume| volume.per_replica)
            && (is_scaled_away
                || homes(state, name).iter().map(|home| is_lost(state, name, home.id)).min() == Some(true))
            && volumes::users(state, name).all(|task| !state.is_up(task.node))
    }

    /// Rejects a restore that would stop working services, and leave their data where they cannot start.
    pub(super) fn check_restart(&self, services: &BTreeSet<ServiceKey>) -> Result<(), Failure> {
        let Self { state, name, node, .. } = *self;
        let is_working = |task: &&Task| task.status.ready && state.is_up(task.node) && services.contains(&task.service);
        let working: Vec<&Task> = volumes::users(state, name).filter(is_working).collect();
        for task in &working {
            let follows = self.redirects(&task.service) && matches!(task.slot, Slot::Replica(_));
            check_accepts(state, state.nodes.get(&task.node).filter(|_| !follows).unwrap_or(node), &task.service)?;
        }
        let redirected = working.iter().map(|task| &task.service).find(|key| self.redirects(key));
        let Some((key, other)) = redirected.zip(self.apart(state).into_iter().next()) else { return Ok(()) };
        let message =
            format!("`{key}` also needs volume `{other}`, which is not on {}, so it would not start again", node.name);
        Err(Failure::new(ErrorCode::Conflict, message).with_hint(MOVE_INSTEAD))
    }

    /// Fails if a move or a task has overtaken the restore while its data was sent.
    pub(super) fn check_not_overtaken(&self, after: &State) -> Result<(), Failure> {
        let Self { state, name, node, .. } = *self;
        let (homes, now) = (copies::current_nodes(state, name), copies::current_nodes(after, name));
        if check_not_moving(after, name).is_err() || now.difference(&homes).any(|other| *other != node.id) {
            let message =
                format!("volume `{name}` was moved during the restore, so its services may not get the restored data");
            return Err(
                Failure::new(ErrorCode::Conflict, message).with_hint("restore it again when the move has ended")
            );
        }
        let generation = |state, node: NodeId| inventory::expected(state, name, node).generation;
        let was_used = |home: &&&Node| generation(after, home.id) > generation(state, home.id).max(state.revision);
        let Some(home) = self.left.iter().find(was_used) else { return Ok(()) };
        let message = format!("a task has used volume `{name}` on {} during the restore, so it stays there", home.name);
        let hint = format!(
            "stop its services and jobs, and restore it again, or remove the restored copy: `stack volume rm {name} --node {}`",
            node.name
        );
        Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
    }
}

/// Whether the placement constraints of a service, or those of a sidecar's partner, match a node.
fn admits(state: &State, key: &ServiceKey, service: &Service, node: &Node) -> bool {
    let leader = partners::partner(state, key, &service.spec.container).map_or(service, |(_, partner)| partner);
    matches_constraints(node, &leader.spec)
}

/// Rejects the stop of a task that has to start again on a node.
fn check_accepts(state: &State, node: &Node, key: &ServiceKey) -> Result<(), Failure> {
    if node.availability != Availability::Active {
        let message = format!("{} accepts no tasks, so `{key}` would not start again", node.name);
        let hint = format!("run `stack node activate {}` first, or stop the service", node.name);
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
    }
    if is_full(state, node.id) {
        let message = format!("{} has a full disk, so `{key}` might not start again", node.name);
        return Err(Failure::new(ErrorCode::Conflict, message)
            .with_hint("free space there first; `stack status` names what uses it"));
    }
    if state.services.get(key).is_some_and(|service| !admits(state, key, service, node)) {
        let message =
            format!("the placement constraints of `{key}` exclude {}, so it would not start again", node.name);
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint(MOVE_INSTEAD));
    }
    Ok(())
}

/// The nodes with the copies of single replicas.
fn own_copies(state: &State, name: &str) -> BTreeSet<NodeId> {
    copies::deployed_users(state, name).iter().filter_map(|(key, ..)| apart::own_copy(state, name, key)).collect()
}

/// The single replicas that could run on a node, and whose copy is lost or on a node that their constraints exclude.
fn waiting_for(state: &State, name: &str, node: &Node) -> BTreeSet<ServiceKey> {
    let users = copies::deployed_users(state, name).into_iter().filter(|(key, user, _)| {
        let home = apart::own_copy(state, name, key).and_then(|home| state.nodes.get(&home));
        admits(state, key, user, node)
            && home.is_some_and(|home| is_lost(state, name, home.id) || !admits(state, key, user, home))
    });
    users.map(|(key, ..)| key.clone()).collect()
}

/// A service that would wait, or start empty, if the only copy went to a node. If constraints keep all of them from there, the user
/// may be about to change those.
fn staying<'a>(state: &'a State, name: &'a str, home: &Node, node: &Node) -> Option<&'a ServiceKey> {
    let mut users = copies::deployed_users(state, name);
    let is_concerned = |spec: &ServiceSpec| {
        spec.mode.slots().is_some() || [home, node].iter().any(|one| matches_constraints(one, spec))
    };
    users.retain(|(_, user, _)| !user.is_sidecar() && is_concerned(&user.spec));
    let is_shared = volumes::spec(state, name).is_some_and(|volume| !volume.per_replica);
    let suits_any = users.iter().any(|(_, user, _)| matches_constraints(node, &user.spec));
    let stays = |spec: &ServiceSpec| {
        (is_shared && (spec.is_spread() || spec.mode.slots().is_none()))
            || (suits_any && !matches_constraints(node, spec))
    };
    users.iter().find(|(_, user, _)| stays(&user.spec)).map(|(key, ..)| *key)
}

/// Whether constraints give a service a new copy on a node, and keep the users of the present copies from there.
fn is_pinned_apart(state: &State, name: &str, node: &Node, homes: &[&Node]) -> bool {
    let mut users = copies::deployed_users(state, name);
    users.retain(|(_, user, _)| !user.is_sidecar());
    let has_user_only_on = |here: &Node, others: &[&Node]| {
        users.iter().any(|(_, user, _)| {
            matches_constraints(here, &user.spec) && !others.iter().any(|other| matches_constraints(other, &user.spec))
        })
    };
    homes.iter().all(|home| state.is_up(home.id))
        && has_user_only_on(node, homes)
        && homes.iter().any(|home| has_user_only_on(home, &[node]))
}

/// Of each service that mounts a volume. `None` for a global one.
fn replica_counts(state: &State, name: &str) -> Vec<Option<u32>> {
    copies::deployed_users(state, name).iter().map(|(_, user, _)| user.spec.mode.slots()).collect()
}

/// The nodes that a command without `--node` may mean. At 0 replicas, it is unknown how many of them will return to their copies.
pub(super) fn candidates<'a>(state: &'a State, name: &str) -> Vec<&'a Node> {
    let mut nodes = copies::current_nodes(state, name);
    let counts = replica_counts(state, name);
    if counts.iter().all(|count| *count == Some(0)) {
        let recorded = state.volumes.get(name).map(Volume::nodes).unwrap_or_default();
        nodes.extend(recorded.intersection(&copies::irreplaceable(state, name)));
    } else if counts.iter().all(Option::is_none) {
        // The record has only the copies from before the service became global.
        nodes.extend(
            copies::irreplaceable(state, name).into_iter().filter(|node| !inventory::is_empty(state, name, *node)),
        );
    }
    nodes.iter().filter_map(|id| state.nodes.get(id)).collect()
}

pub(super) fn several(name: &str, nodes: &[&Node]) -> Failure {
    let nodes: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let message = format!("volume `{name}` has different data on {}", nodes.join(" and "));
    Failure::new(ErrorCode::Conflict, message).with_hint("specify one of them with `--node`")
}

/// The nodes with the data of a volume.
fn homes<'a>(state: &'a State, name: &str) -> Vec<&'a Node> {
    copies::current_nodes(state, name).iter().filter_map(|id| state.nodes.get(id)).collect()
}

/// A move copies the data that a restore would replace. One whose source is down is abandoned instead.
fn check_not_moving(state: &State, name: &str) -> Result<(), Failure> {
    let moving = state.volumes.get(name).and_then(Volume::moving).filter(|moving| state.is_up(moving.from));
    let Some(moving) = moving else { return Ok(()) };
    let (from, to) = (node_name(state, moving.from), node_name(state, moving.to));
    Err(Failure::new(ErrorCode::Conflict, format!("volume `{name}` is moving to {to}"))
        .with_hint(format!("wait for the end of the move, or cancel it: `stack volume move {name} --to {from}`")))
}

fn target<'a>(state: &'a State, name: &str, node: Option<&str>) -> Result<&'a Node, Failure> {
    let first = format!("{name}.1");
    if volumes::spec(state, name).is_none()
        && volumes::spec(state, &first).is_some_and(|volume| volume.per_replica)
        && node.is_none()
    {
        let hint = format!("each replica has its own volume: name one, such as `{first}`");
        return Err(Failure::new(ErrorCode::Conflict, format!("no service mounts `{name}`")).with_hint(hint));
    }
    let node = match (node, candidates(state, name).as_slice()) {
        (Some(node), _) => find_node(state, node)?,
        (None, [node]) if !state.is_up(node.id) => {
            let message = format!("volume `{name}` is on {}, which is down", node.name);
            let hint = "`--node NODE` restores it on another host, and its task starts there";
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
        (None, [node]) => *node,
        (None, []) if state.nodes.len() == 1 => state.nodes.values().next().ok_or_else(|| unknown(name))?,
        // A relative mount has no copy before its first write.
        (None, []) => node_of_users(state, name).and_then(|node| state.nodes.get(&node)).ok_or_else(|| {
            Failure::new(ErrorCode::Conflict, format!("no host has volume `{name}`"))
                .with_hint("`stack volume ls` has the full names. For a new volume, specify a host with `--node`")
        })?,
        (None, nodes) => return Err(several(name, nodes)),
    };
    if !state.is_up(node.id) {
        return Err(Failure::new(ErrorCode::Conflict, format!("{} is down", node.name)));
    }
    Ok(node)
}
