//! Pure. Volume moves between nodes.
//!
//! A move is recorded in the state. After the pre-copy phase, no task runs with the volume. The leader executes the
//! [`steps`](crate::plan::volume_steps::steps) and proposes their results. The source is authoritative until the copy is complete. After that the copy is
//! authoritative, and the outdated source is removed last. A move therefore survives a leader change and the loss of
//! any host.
//!
//! The volumes of a task and of its storage group move together: their copies become authoritative in the same command.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Availability, Milliseconds, NodeId, Readiness, ServiceKey, Slot, Timestamp};

use crate::names::node_name;
use crate::rejected::Rejected;
use crate::schedule;
use crate::state::{Service, State};
use crate::volumes::location::{self, Anchor, Hold};
use crate::volumes::standby::{self};
use crate::volumes::{
    self, CopyState, SUPERSEDED, Volume, anonymous, apart, carrying, groups, inventory, losses, pairing, tracking,
};

/// A move in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The source node.
    pub from: NodeId,
    /// The target node.
    pub to: NodeId,
    /// The revision from which tasks are blocked from starting with the volume. It is also the copy's generation.
    pub generation: u64,
    /// The start time.
    pub since: Timestamp,
    /// The copy is complete and is waiting for the task's other volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
    /// How the data is sent.
    #[serde(default, skip_serializing_if = "Transfer::is_archive")]
    pub transfer: Transfer,
}

/// Volumes that move together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupMove {
    pub volumes: BTreeSet<String>,
    pub from: NodeId,
    pub to: NodeId,
}

/// How a move sends its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transfer {
    /// One archive per volume, after the tasks have stopped. The only mode that older hosts support.
    #[default]
    Archive,
    /// Copy all volumes together while the tasks are still running.
    PreCopy,
    /// Copy the changes made since the pre-copy, after the tasks have stopped.
    Remainder,
}

impl Transfer {
    const fn is_archive(&self) -> bool {
        matches!(self, Self::Archive)
    }
}

/// The last abandoned move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedMove {
    /// The intended target node.
    pub to: NodeId,
    /// The revision of the command that started the move.
    pub generation: u64,
    /// A human-readable reason.
    pub reason: String,
    /// `None` if a controller of an earlier release was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
}

/// The last scheduled backup of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// The time that it was scheduled for.
    pub due: Timestamp,
    /// A human-readable error, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// After a failure, the time of the last backup that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded: Option<Timestamp>,
}

impl LastBackup {
    /// The time of the newest complete backup.
    #[must_use]
    pub const fn last_success(&self) -> Option<Timestamp> {
        if self.problem.is_none() { Some(self.due) } else { self.succeeded }
    }
}

/// A change to a volume's location or data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum VolumeChange {
    /// A backup was restored on a node, whose data is now authoritative.
    Settle {
        node: NodeId,
        /// Other nodes have different data, which is not what the backup replaces.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_others: bool,
    },
    /// A backup was restored on a node for the single replicas that cannot use their copy. The other services keep their copies.
    Attach { node: NodeId, services: BTreeSet<ServiceKey> },
    /// A node's data was removed.
    Remove { node: NodeId },
    /// A user accepts that a node has lost its copy. See [`losses`].
    AcceptLoss { node: NodeId },
    /// Starts a move. Moving to the source node cancels the current move.
    Move { to: NodeId },
    /// The same as `Move`, with [`Transfer::PreCopy`].
    MoveWithPreCopy { to: NodeId },
    /// Starts a move that the controller has planned. See [`carrying::plan_move`].
    MoveGroup { group: GroupMove, transfer: Transfer },
    /// The pre-copy of a move is complete.
    PreCopied {
        /// Identifies the move.
        generation: u64,
    },
    /// Promotes a node's standby copy to replace lost data.
    Promote { node: NodeId },
    /// The same, by the leader. `epochs` are those of the expired leases, by volume.
    FailOver { node: NodeId, epochs: std::collections::BTreeMap<String, u64> },
    /// Changes the pairing of this epoch.
    Pair { epoch: Option<u64>, change: pairing::PairingChange },
    /// The node has converted its standby copy into regular volumes.
    Promoted {
        /// Identifies the promotion.
        generation: u64,
    },
    /// A node has set superseded data aside.
    SetAside {
        node: NodeId,
        /// The newest superseded generation on that node.
        generation: u64,
    },
    /// The status of the standby copy has changed.
    Standby {
        /// A human-readable error, if any.
        problem: Option<String>,
    },
    /// The copy of a move is complete.
    Arrive {
        /// Identifies the move.
        generation: u64,
    },
    /// Abandons a move. The source still has all the data.
    Abandon {
        /// Identifies the move.
        generation: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// Records the result of a backup.
    BackUp(LastBackup),
    /// An outdated copy was removed.
    Clean {
        node: NodeId,
        /// The newest outdated generation on that node.
        generation: u64,
    },
}

/// The move that blocks a slot's task, and the volume's name.
pub(crate) fn moving<'a>(
    state: &'a State,
    key: &ServiceKey,
    service: &'a Service,
    slot: Slot,
) -> Option<(Cow<'a, str>, VolumeMove)> {
    let volumes = volumes::versions(state, service).flat_map(|spec| spec.volumes.values());
    let anonymous =
        anonymous::of_slot(state, key, &service.task_spec, slot).into_iter().map(|volume| volume.name.into());
    volumes.filter_map(|volume| volume.name_for(slot)).chain(anonymous).find_map(|name| {
        let moving = state.volumes.get(name.as_ref())?.moving()?;
        (moving.transfer != Transfer::PreCopy && !apart::has_other_copy(state, &name, key, moving.from))
            .then_some((name, moving))
    })
}

/// A move that blocks another service of the storage group, and so this one, unless its own data is elsewhere.
pub(crate) fn move_of_group<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
) -> Option<(Cow<'a, str>, VolumeMove)> {
    let peers = groups::peers(state, key, service).into_iter();
    let mut moves = peers.filter_map(|(key, peer)| moving(state, key, peer, Slot::Replica(1)));
    let own = || location::volumes_of(state, key, service, Slot::Replica(1));
    moves.find(|(_, moving)| own().iter().all(|anchor| anchor.node == moving.from))
}

/// Whether a slot has no task because a move of its volume has stopped that, and has then failed or been cancelled.
pub(crate) fn has_interrupted(state: &State, (key, slot): (&ServiceKey, Slot), anchor: &Anchor<'_>) -> bool {
    /// A task that ends later than this after the failure was stopped by something else.
    const MAX_STOP_TIME: Milliseconds = Milliseconds::from_seconds(600);
    let volume =
        state.volumes.get(anchor.name.as_ref()).filter(|_| matches!(anchor.hold, Hold::Volume | Hold::Anonymous));
    let Some(&FailedMove { generation, time: Some(time), .. }) = volume.and_then(|volume| volume.failed.as_ref())
    else {
        return false;
    };
    state.tasks_in(key, slot).max_by_key(|task| task.revision).is_some_and(|last| {
        last.node == anchor.node
            && last.revision < generation
            && last.ended_at.is_some_and(|end| end <= time + MAX_STOP_TIME)
            && state.controllers_support(PROTOCOL_0_4)
    })
}

/// Applies a change. A stale result from the leader changes nothing.
pub(crate) fn change(state: &mut State, name: &str, change: VolumeChange) -> Result<bool, Rejected> {
    match change {
        VolumeChange::Settle { node, keeps_others } => {
            check_settled(state, name, node, |_| true)?;
            if let Some(moving) = state.volumes.get(name).and_then(Volume::moving) {
                // Otherwise the task's other volumes would wait for this one.
                abandon(state, name, moving.generation, "a backup was restored");
            }
            let is_reporting = inventory::is_reporting(state, node);
            let home = state.volumes.entry(name.to_owned()).or_insert_with(|| Volume::new(node));
            let replaced = home.nodes().into_iter().filter(|other| *other != node).collect();
            home.settle(node);
            if is_reporting {
                home.expect_new(0);
                inventory::refresh(state, name, node);
            }
            if state.controllers_support(PROTOCOL_0_4) && !keeps_others {
                inventory::mark_outdated(state, name, replaced);
            }
            Ok(true)
        }
        VolumeChange::Attach { node, services } => attach(state, name, node, &services).map(|()| true),
        VolumeChange::Remove { node } => Ok(remove(state, name, node)),
        VolumeChange::AcceptLoss { node } => Ok(losses::accept(state, name, node)),
        VolumeChange::MoveGroup { group, transfer } => begin_group(state, &group, transfer).map(|()| true),
        VolumeChange::Move { to } | VolumeChange::MoveWithPreCopy { to } => {
            let transfer = if change == (VolumeChange::Move { to }) { Transfer::Archive } else { Transfer::PreCopy };
            let mut adopted = state.clone();
            inventory::adopt(&mut adopted, name);
            let is_changed = begin(&mut adopted, name, to, transfer)?;
            *state = adopted;
            Ok(is_changed)
        }
        VolumeChange::PreCopied { generation } => {
            let (revision, mut is_changed) = (state.revision, false);
            for name in of_generation(state, generation) {
                let Some(home) = state.volumes.get_mut(&name) else { continue };
                if let Some(moving) = home.moving().filter(|moving| moving.transfer == Transfer::PreCopy) {
                    // A task that started in the meantime has raised the source's generation.
                    home.set_moving(Some(VolumeMove { transfer: Transfer::Remainder, generation: revision, ..moving }));
                    is_changed = true;
                }
            }
            Ok(is_changed)
        }
        VolumeChange::Promote { node } => standby::promote(state, name, node).map(|()| true),
        VolumeChange::FailOver { node, epochs } => pairing::fail_over(state, name, node, &epochs),
        VolumeChange::Pair { epoch, change } => Ok(pairing::change(state, name, epoch, change)),
        VolumeChange::Promoted { generation } => {
            let mut promoted = standby::of_promotion(state, generation);
            if state.controllers_support(PROTOCOL_0_4) {
                let own = state.volumes.get(name).and_then(|home| Some((home.last(), home.promotion()?)));
                promoted = &promoted & &own.map(|(node, own)| standby::of_copy(state, node, own)).unwrap_or_default();
            }
            for name in &promoted {
                if let Some(home) = state.volumes.get_mut(name) {
                    home.set_promotion(None);
                    home.standby_problem = None;
                }
            }
            Ok(!promoted.is_empty())
        }
        VolumeChange::SetAside { node, generation } => {
            let is_done = unmark(state, name, (node, generation), &SUPERSEDED);
            // Otherwise the host's next report would look like a loss.
            let old = inventory::reported(state, name, node)
                .filter(|copy| (1..=generation).contains(&copy.identity.generation));
            if is_done && old.is_some() && state.controllers_support(PROTOCOL_0_4) {
                inventory::mark_outdated(state, name, vec![node]);
            }
            Ok(is_done)
        }
        VolumeChange::Standby { problem } => {
            let home = state.volumes.get_mut(name).filter(|home| home.standby_problem != problem);
            Ok(home.map(|home| home.standby_problem = problem).is_some())
        }
        VolumeChange::Arrive { generation } => {
            // Nothing writes to the source any more.
            let source = state.volumes.get(name).and_then(Volume::moving).map(|moving| moving.from);
            let is_used = source.is_some_and(|from| apart::tasks_with(state, name, from).next().is_some());
            let Some(home) = state.volumes.get_mut(name) else { return Ok(false) };
            let fits = |moving: &VolumeMove| {
                moving.generation == generation && moving.transfer != Transfer::PreCopy && !moving.copied && !is_used
            };
            let Some(moving) = home.moving().filter(fits) else { return Ok(false) };
            home.set_moving(Some(VolumeMove { copied: true, ..moving }));
            complete(state, generation);
            Ok(true)
        }
        VolumeChange::Abandon { generation, reason } => Ok(abandon(state, name, generation, &reason)),
        VolumeChange::BackUp(last) => {
            let Some(home) = state.volumes.get_mut(name) else { return Ok(false) };
            let is_changed = home.backup.as_ref() != Some(&last);
            home.backup = Some(last);
            Ok(is_changed)
        }
        VolumeChange::Clean { node, generation } => {
            let is_cleaned = unmark(state, name, (node, generation), &CopyState::Outdated);
            // Until the host's next report, the copy would look like one that its service has left behind.
            let is_gone = inventory::reported(state, name, node).is_some_and(|copy| {
                copy.identity.generation <= generation && !inventory::is_of_target(state, name, node, &copy.identity)
            });
            if is_cleaned && is_gone && state.controllers_support(PROTOCOL_0_4) {
                state.inventories.get_mut(&node).map(|copies| copies.remove(name));
            }
            Ok(is_cleaned)
        }
    }
}

fn attach(state: &mut State, name: &str, node: NodeId, services: &BTreeSet<ServiceKey>) -> Result<(), Rejected> {
    check_settled(state, name, node, |key| services.contains(key) || !apart::has_other_copy(state, name, key, node))?;
    let unknown = || Rejected::UnknownClusterVolume { volume: name.to_owned() };
    let is_needed = |former: NodeId| {
        let mut others =
            volumes::services(state, name).filter(|(key, other, _)| !services.contains(key) && !other.removing);
        others.any(|(key, other, _)| !apart::is_single(other) || apart::own_copy(state, name, key) == Some(former))
    };
    let former = services.iter().filter_map(|key| apart::own_copy(state, name, key));
    let replaced: Vec<NodeId> = former.filter(|former| *former != node && !is_needed(*former)).collect();
    let home = state.volumes.get_mut(name).ok_or_else(unknown)?;
    services.iter().for_each(|key| home.mount(node, key, 1));
    home.unmark(node, &SUPERSEDED);
    home.end_pairing();
    // The restore has replaced any copy that the node had.
    home.identify(node, Default::default());
    for former in &replaced {
        home.leave(*former);
    }
    inventory::mark_outdated(state, name, replaced);
    inventory::refresh(state, name, node);
    Ok(())
}

/// Records that a user has removed one copy. The data of other nodes stays valid, unless a move or a promotion has replaced it.
fn remove(state: &mut State, name: &str, node: NodeId) -> bool {
    let records_copies = state.controllers_support(PROTOCOL_0_4);
    let was_reported = records_copies && inventory::reported(state, name, node).is_some();
    if was_reported && state.is_up(node) {
        // Otherwise the host's next report would look like a loss.
        state.inventories.get_mut(&node).map(|copies| copies.remove(name));
    } else if was_reported {
        inventory::mark_outdated(state, name, vec![node]);
    }
    let is_changed = losses::accept(state, name, node) || was_reported;
    let Some(home) = state.volumes.get_mut(name) else { return is_changed };
    let was_there = home.is_on(node);
    if !home.leave(node) {
        let replaced = home.marked(&CopyState::Outdated).chain(home.marked(&SUPERSEDED));
        let replaced = replaced.map(|(other, _)| other).collect();
        anonymous::drop_record(state, name);
        if records_copies {
            inventory::mark_outdated(state, name, replaced);
        } else {
            inventory::give_up(state, name);
        }
    }
    was_there || is_changed
}

/// Drops the record of a copy that its host has removed or renamed, unless it has been marked again since.
fn unmark(state: &mut State, name: &str, (node, generation): (NodeId, u64), marked: &CopyState) -> bool {
    let home = state.volumes.get_mut(name).filter(|home| home.marked(marked).any(|found| found == (node, generation)));
    home.map(|home| home.unmark(node, marked)).is_some()
}

/// Ends a move for all of its volumes. Returns false if this volume is not among them.
pub(crate) fn abandon(state: &mut State, name: &str, generation: u64, reason: &str) -> bool {
    let together = of_generation(state, generation);
    if !together.contains(name) {
        return false;
    }
    together.iter().for_each(|name| fail(state, name, reason));
    true
}

fn fail(state: &mut State, name: &str, reason: &str) {
    let time = state.controllers_support(PROTOCOL_0_4).then_some(state.time);
    let Some(home) = state.volumes.get_mut(name) else { return };
    if let Some(VolumeMove { to, generation, .. }) = home.set_moving(None) {
        home.mark(to, generation, CopyState::Outdated);
        home.failed = Some(FailedMove { to, generation, reason: reason.to_owned(), time });
    }
}

/// The volumes that are being moved by the same command.
#[must_use]
pub fn of_generation(state: &State, generation: u64) -> BTreeSet<String> {
    let is_meant = |home: &Volume| home.moving().is_some_and(|moving| moving.generation == generation);
    state.volumes.iter().filter(|(_, home)| is_meant(home)).map(|(name, _)| name.clone()).collect()
}

pub(crate) fn is_copied(state: &State, name: &str) -> bool {
    state.volumes.get(name).and_then(Volume::moving).is_some_and(|moving| moving.copied)
}

/// Makes the copies authoritative once all of them are complete.
fn complete(state: &mut State, generation: u64) {
    let together = of_generation(state, generation);
    if !together.iter().all(|name| is_copied(state, name)) {
        return;
    }
    for name in together {
        let has_identities = state.controllers_support(PROTOCOL_0_3);
        let moves_copies = state.controllers_support(PROTOCOL_0_4);
        let Some(home) = state.volumes.get_mut(&name) else { continue };
        let Some(moving) = home.set_moving(None) else { continue };
        home.mark(moving.from, generation.saturating_sub(1), CopyState::Outdated);
        let is_other = |node| ![moving.from, moving.to].contains(&node) && state.nodes.contains_key(&node);
        if moves_copies && home.nodes_of_services().any(is_other) {
            home.relocate(moving.from, moving.to, generation);
            inventory::refresh(state, &name, moving.to);
            continue;
        }
        home.settle(moving.to);
        if has_identities {
            home.expect_new(generation);
            inventory::refresh(state, &name, moving.to);
        }
    }
}

/// Checks that a restored backup does not conflict with a running task.
fn check_settled(
    state: &State,
    name: &str,
    node: NodeId,
    gets_it: impl Fn(&ServiceKey) -> bool,
) -> Result<(), Rejected> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejected::UnknownNode { node });
    }
    let is_up = |id: NodeId| state.is_up(id);
    if let Some(moving) = state.volumes.get(name).and_then(Volume::moving).filter(|moving| is_up(moving.from)) {
        let reason = format!("it is currently moving to {}", node_name(state, moving.to));
        return Err(Rejected::VolumeStays { volume: name.to_owned(), reason });
    }
    match volumes::users(state, name).find(|task| is_up(task.node) && gets_it(&task.service)) {
        Some(task) => Err(Rejected::volume_in_use(name, task)),
        None => Ok(()),
    }
}

pub(crate) fn stays<T>(name: &str, reason: String) -> Result<T, Rejected> {
    Err(Rejected::VolumeStays { volume: name.to_owned(), reason })
}

/// Checks that the volumes are where a move expects them, and that both nodes can take part. `name` is for the error.
pub(crate) fn check(state: &State, name: &str, group: &GroupMove) -> Result<(), Rejected> {
    check_nodes(state, name, group.from, group.to)?;
    for other in &group.volumes {
        let volume = state.volumes.get(other);
        if let Some(moving) = volume.and_then(Volume::moving) {
            return stays(other, format!("it is already moving to {}", node_name(state, moving.to)));
        }
        let is_there = volume.is_some_and(|volume| volume.is_on(group.from))
            || inventory::holders(state, other).contains(&group.from);
        if !is_there || inventory::is_missing(state, other, group.from) {
            return stays(other, format!("{} no longer has its data", node_name(state, group.from)));
        }
        if let Some((key, ..)) =
            volumes::services(state, other).find(|(_, service, _)| service.spec.mode.slots().is_none())
        {
            return stays(name, format!("the global service `{key}` has different data on every host"));
        }
    }
    Ok(())
}

fn check_nodes(state: &State, name: &str, from: NodeId, to: NodeId) -> Result<(), Rejected> {
    let Some(target) = state.nodes.get(&to) else { return Err(Rejected::UnknownNode { node: to }) };
    if let Some(hosts) = crate::volumes::reconciliation::awaited_hosts(state) {
        return stays(name, format!("newer data may be on {hosts}"));
    }
    if inventory::is_missing(state, name, from) {
        return stays(name, format!("{} no longer has its data", node_name(state, from)));
    }
    if from == to {
        return stays(name, format!("it is already on {}", target.name));
    }
    if state.nodes.get(&from).is_none_or(|node| node.readiness == Readiness::Down) {
        return stays(
            name,
            format!("{} is down: start it, or restore a backup on another host", node_name(state, from)),
        );
    }
    match (target.readiness, target.availability) {
        (Readiness::Down, _) => stays(name, format!("{} is down", target.name)),
        (Readiness::Ready, Availability::Drain) => stays(name, format!("{} is drained", target.name)),
        (Readiness::Ready, Availability::Pause) => stays(name, format!("{} is paused", target.name)),
        (Readiness::Ready, Availability::Active) => Ok(()),
    }
}

/// Records a move, unless the state has changed since it was planned.
pub(crate) fn begin_group(state: &mut State, group: &GroupMove, transfer: Transfer) -> Result<(), Rejected> {
    let name = group.volumes.first().map_or("", String::as_str);
    check(state, name, group)?;
    // The revision identifies a move, so an entry begins only one.
    if !of_generation(state, state.revision).is_empty() {
        return stays(name, "another move begins at the same time".to_owned());
    }
    for name in &group.volumes {
        if !inventory::has_record(state, name) {
            inventory::settle(state, name, group.from);
        }
    }
    record(state, group, transfer);
    Ok(())
}

fn record(state: &mut State, &GroupMove { ref volumes, from, to }: &GroupMove, transfer: Transfer) {
    let moving = VolumeMove { from, to, generation: state.revision, since: state.time, copied: false, transfer };
    for name in volumes {
        if let Some(home) = state.volumes.get_mut(name) {
            home.failed = None;
            home.set_moving(Some(moving));
        }
    }
}

/// Repeats or cancels a move. Begins one only for controllers without [`VolumeChange::MoveGroup`], by their rules.
fn begin(state: &mut State, name: &str, to: NodeId, transfer: Transfer) -> Result<bool, Rejected> {
    let Some(home) = state.volumes.get(name) else {
        return Err(Rejected::UnknownClusterVolume { volume: name.to_owned() });
    };
    let Some(target) = state.nodes.get(&to) else { return Err(Rejected::UnknownNode { node: to }) };
    match home.moving() {
        Some(moving) if moving.to == to => return Ok(false),
        Some(moving) if moving.from == to => {
            return Ok(abandon(state, name, moving.generation, "the move was cancelled"));
        }
        Some(_) | None => {}
    }
    let from = source(state, name, home)?;
    check_nodes(state, name, from, to)?;
    let volumes = tracking::moved_together(state, name);
    for other in &volumes {
        if let Some(home) = state.volumes.get(other) {
            source(state, other, home)?;
        }
        for (key, service, _) in volumes::services(state, other) {
            if service.spec.mode.slots().is_none() {
                return stays(name, format!("the global service `{key}` has different data on every host"));
            }
            if !schedule::matches_constraints(target, &service.spec) {
                return stays(name, format!("the placement constraints of `{key}` exclude {}", target.name));
            }
        }
    }
    record(state, &GroupMove { volumes, from, to }, transfer);
    Ok(true)
}

/// The only recorded node of a volume that is not moving.
fn source(state: &State, name: &str, home: &Volume) -> Result<NodeId, Rejected> {
    if let Some(moving) = home.moving() {
        return stays(name, format!("it is already moving to {}", node_name(state, moving.to)));
    }
    carrying::only_node(state, name, &home.nodes().into_iter().filter(|node| state.nodes.contains_key(node)).collect())
}

/// Abandons the moves and forgets the copies of a node that left the cluster.
pub(crate) fn forget_node(state: &mut State, node: NodeId) {
    let is_involved = |home: &Volume| home.moving().is_some_and(|moving| moving.from == node || moving.to == node);
    let concerned =
        state.volumes.iter().filter(|(_, home)| is_involved(home) || home.copies().any(|copy| copy.node == node));
    for (name, was_moving) in concerned.map(|(name, home)| (name.clone(), is_involved(home))).collect::<Vec<_>>() {
        if was_moving {
            fail(state, &name, "the source or target host left the cluster");
        }
        let may_rejoin = state.controllers_support(PROTOCOL_0_4);
        if let Some(home) = state.volumes.get_mut(&name) {
            let left = home.marked(&CopyState::Outdated).chain(home.marked(&SUPERSEDED));
            let left = left.filter(|(other, _)| *other == node).map(|(_, generation)| generation).max();
            home.unmark(node, &CopyState::Outdated);
            home.unmark(node, &SUPERSEDED);
            // The disk still has that data. See `inventory::recognise_superseded`.
            if let Some(generation) = left.filter(|_| may_rejoin) {
                home.mark(node, generation, SUPERSEDED);
            }
        }
    }
}
