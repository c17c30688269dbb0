//! Pure. The volumes that hosts report, compared with the records of [`crate::volumes`].
//!
//! A record determines where a task must run; inventories describe what is on the disks. Inventories are authoritative
//! if there is no record, and after a restore, when the records may be stale.

use std::collections::BTreeSet;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::inventory::{AnonymousVolume, Inventory, MountCount, VolumeClaim, VolumeIdentity};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::placeholders::Placeholders;
use stack_model::spec::VolumeSpec;
use stack_model::{NodeId, Report, ServiceKey, Slot, Task, TaskId};

use crate::state::{Service, State};
use crate::volumes::claims::Chosen;
use crate::volumes::{self, SUPERSEDED, Volume, tracking};

/// A volume as its node has reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCopy {
    pub identity: VolumeIdentity,
    /// The copy's data was discarded or superseded, so no task is scheduled onto it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outdated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anonymous: Option<AnonymousVolume>,
    /// See [`Inventory::empty`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empty: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mounts: Option<MountCount>,
    /// See [`Inventory::images`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_image: bool,
}

impl ReportedCopy {
    fn new(state: &State, (node, inventory): (NodeId, &Inventory), name: &str, identity: &VolumeIdentity) -> Self {
        let (mut anonymous, empty) = (inventory.anonymous.get(name).cloned(), inventory.empty.contains(name));
        // A host that has joined again is a new node, and so has a new slot of each global service.
        if let Some(Slot::Node(former)) = anonymous.as_mut().map(|volume| &mut volume.mount.slot)
            && !state.nodes.contains_key(former)
        {
            *former = node;
        }
        let (mounts, is_image) = (inventory.mounts.get(name).copied(), inventory.images.contains(name));
        Self { identity: normalized(state, identity), outdated: false, anonymous, empty, mounts, is_image }
    }
}

/// Whether a node reports its volumes and checks claims.
#[must_use]
pub fn is_reporting(state: &State, node: NodeId) -> bool {
    state.supports(node, PROTOCOL_0_3)
}

/// Discards generations that come from another cluster.
fn normalized(state: &State, identity: &VolumeIdentity) -> VolumeIdentity {
    let generation = if identity.generation > state.revision { 0 } else { identity.generation };
    VolumeIdentity { generation, id: identity.id.clone() }
}

pub fn copies<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = (NodeId, &'a ReportedCopy)> {
    state.inventories.iter().filter_map(move |(node, copies)| Some((*node, copies.get(name)?)))
}

/// The copy on a node, if the node has reported one.
#[must_use]
pub fn reported<'a>(state: &'a State, name: &str, node: NodeId) -> Option<&'a ReportedCopy> {
    state.inventories.get(&node)?.get(name)
}

/// Whether a node's copy is known to have no files. A node that is down may have written since its report.
#[must_use]
pub fn is_empty(state: &State, name: &str, node: NodeId) -> bool {
    state.is_up(node) && reported(state, name, node).is_some_and(|copy| copy.empty)
}

/// The copy that the record of a volume expects on a node.
#[must_use]
pub fn expected(state: &State, name: &str, node: NodeId) -> VolumeIdentity {
    state.volumes.get(name).map(|volume| volume.expected(node)).unwrap_or_default()
}

/// Whether a node should have a volume but reported none, or a different one.
#[must_use]
pub fn is_missing(state: &State, name: &str, node: NodeId) -> bool {
    let is_unlisted = volumes::is_host_path(name)
        || (volumes::templates::is_unresolved(name) && state.controllers_support(PROTOCOL_0_4));
    let Some(copies) = state.inventories.get(&node).filter(|_| !is_unlisted) else { return false };
    state.volumes.get(name).is_some_and(|home| home.is_on(node))
        && copies.get(name).is_none_or(|copy| !copy.identity.satisfies(&expected(state, name, node)))
}

/// Whether a node's copy is out of reach, or gone.
#[must_use]
pub fn is_lost(state: &State, name: &str, node: NodeId) -> bool {
    !state.is_up(node) || is_missing(state, name, node)
}

/// Whether a member of the cluster has a current copy.
pub(crate) fn has_record(state: &State, name: &str) -> bool {
    state.volumes.get(name).is_some_and(|home| home.nodes().iter().any(|node| state.nodes.contains_key(node)))
}

/// The nodes with the newest copy of a volume that is not recorded on any current member.
#[must_use]
pub fn holders(state: &State, name: &str) -> BTreeSet<NodeId> {
    if has_record(state, name) {
        return BTreeSet::new();
    }
    let home = state.volumes.get(name);
    // A host that left and rejoined is a new node with the same disk.
    let min = home.map(|home| home.expected(home.last())).unwrap_or_default();
    let usable = || copies(state, name).filter(|(_, copy)| !copy.outdated && copy.identity.satisfies(&min));
    // Copies that no task has claimed all have generation 0, also the empty one that a `docker run` leaves.
    let compares_content = state.controllers_support(PROTOCOL_0_4);
    let rank = |copy: &ReportedCopy| (copy.identity.generation, compares_content && !copy.empty);
    let best = usable().map(|(_, copy)| rank(copy)).max();
    usable().filter(|(_, copy)| Some(rank(copy)) == best).map(|(node, _)| node).collect()
}

/// Creates a record for a volume without one, if exactly one node has it.
pub fn adopt(state: &mut State, name: &str) {
    let holders = holders(state, name);
    if let (Some(node), 1) = (holders.first(), holders.len()) {
        settle(state, name, *node);
    }
}

/// Records the copy that a node has reported as the current one.
pub(crate) fn settle(state: &mut State, name: &str, node: NodeId) {
    let identity = reported(state, name, node).map(|copy| copy.identity.clone()).unwrap_or_default();
    let volume = state.volumes.entry(name.to_owned()).or_insert_with(|| Volume::new(node));
    volume.settle(node);
    volume.expect(identity);
}

/// Updates a record from the inventory, because a node may report its new copy before the record points to it.
pub(crate) fn refresh(state: &mut State, name: &str, node: NodeId) {
    let copy = reported(state, name, node);
    let found = copy.map(|copy| copy.identity.clone()).filter(|found| found.satisfies(&expected(state, name, node)));
    if let (Some(found), Some(home)) = (found, state.volumes.get_mut(name)) {
        home.identify(node, found);
    }
}

/// Records which copies a task without a claim has started with, so that their loss is noticed. They were reported before their
/// records existed.
pub(crate) fn identify_unclaimed(state: &mut State, task: &Task, report: &Report) {
    let is_current = state.generations.get(&report.node) == Some(&report.generation);
    if task.claim.is_some() || !is_current || !state.controllers_support(PROTOCOL_0_4) {
        return;
    }
    for name in volumes::local_volumes(&task.spec, task.slot) {
        if reported(state, &name, task.node).is_some_and(|copy| !copy.outdated) {
            refresh(state, &name, task.node);
        }
    }
}

/// Marks the copies of a dropped record as outdated so that they are not adopted. A volume that a user substituted for
/// the expected one is exempt.
pub(crate) fn give_up(state: &mut State, name: &str) {
    let is_replacement = |node: NodeId| state.is_up(node) && is_missing(state, name, node);
    let nodes = copies(state, name).map(|(node, _)| node).filter(|node| !is_replacement(*node)).collect();
    mark_outdated(state, name, nodes);
}

pub(crate) fn mark_outdated(state: &mut State, name: &str, nodes: Vec<NodeId>) {
    for node in nodes {
        if let Some(copy) = state.inventories.get_mut(&node).and_then(|copies| copies.get_mut(name)) {
            copy.outdated = true;
        }
    }
}

/// A report's inventory, unless it predates the host's current assignment, since a move or removal may have happened in
/// between.
fn current<'a>(state: &State, report: &'a Report) -> Option<&'a Inventory> {
    let is_current = state.generations.get(&report.node) == Some(&report.generation);
    report.inventory.as_ref().filter(|_| is_current && is_reporting(state, report.node))
}

/// Whether the inventory of a report changes the state.
pub(crate) fn is_changed(state: &State, report: &Report) -> bool {
    let Some(inventory) = current(state, report) else { return false };
    let Some(known) = state.inventories.get(&report.node) else { return true };
    let is_recorded = |name: &String| state.volumes.get(name).is_some_and(|home| home.is_on(report.node));
    let reported = inventory
        .volumes
        .iter()
        .map(|(name, identity)| (name, ReportedCopy::new(state, (report.node, inventory), name, identity)));
    state.standbys.get(&report.node).map_or(!inventory.standbys.is_empty(), |known| *known != inventory.standbys)
        || !reported.eq(known.iter().map(|(name, copy)| (name, ReportedCopy { outdated: false, ..copy.clone() })))
        || inventory.removed.iter().any(|name| !inventory.volumes.contains_key(name) && is_recorded(name))
}

/// Stores the inventory of a report. Returns the volumes that a user has removed.
pub(crate) fn take_report(state: &mut State, report: &Report) -> Vec<String> {
    let Some(inventory) = current(state, report) else { return Vec::new() };
    let before = state.inventories.get(&report.node).cloned().unwrap_or_default();
    store(state, report.node, inventory);
    volumes::anonymous::record(state, report.node);
    claim_anonymous(state, report.node);
    // A volume that no service uses is not protected from removal, and its host may have restarted before it could
    // report the removal.
    let vanished = before.keys().filter(|name| !inventory.volumes.contains_key(*name));
    let was_blank = |name: &String| before.get(name).is_some_and(|copy| copy.empty && copy.anonymous.is_some());
    let is_lost = |name: &String| volumes::losses::has(state, name, report.node);
    let unused =
        vanished.filter(|name| was_blank(name) || (volumes::services(state, name).next().is_none() && !is_lost(name)));
    let is_recorded = |name: &&String| {
        !inventory.volumes.contains_key(*name) && state.volumes.get(*name).is_some_and(|home| home.is_on(report.node))
    };
    unused.chain(&inventory.removed).filter(is_recorded).cloned().collect()
}

/// Whether the target of a failed move has this copy from elsewhere, so that the cleanup spares it.
#[must_use]
pub fn is_of_target(state: &State, name: &str, node: NodeId, copy: &VolumeIdentity) -> bool {
    let sent = state.volumes.get(name).and_then(|volume| volume.sent_to(node));
    sent.zip(copy.id.as_ref()).is_some_and(|(sent, id)| !sent.contains(id))
}

pub(super) fn store(state: &mut State, node: NodeId, inventory: &Inventory) {
    let before = state.inventories.get(&node).cloned().unwrap_or_default();
    let mut copies = OrdMap::new();
    for (name, identity) in &inventory.volumes {
        let mut copy = ReportedCopy::new(state, (node, inventory), name, identity);
        if !before.contains_key(name) {
            recognise_superseded(state, name, node, &copy.identity);
        }
        let volume = state.volumes.get(name);
        let is_left_by_move = !(is_of_target(state, name, node, identity) && state.controllers_support(PROTOCOL_0_4))
            && volume
                .and_then(|volume| volume.outdated_on(node))
                .is_some_and(|until| copy.identity.generation <= until);
        copy.outdated =
            is_left_by_move || before.get(name).is_some_and(|old| old.outdated && old.identity == copy.identity);
        let known = volume.filter(|volume| volume.is_on(node)).map(|volume| volume.expected(node));
        if known.is_some_and(|known| known != copy.identity && copy.identity.satisfies(&known))
            && let Some(volume) = state.volumes.get_mut(name)
        {
            volume.identify(node, copy.identity.clone());
            raise_claims(state, node, name, &copy.identity);
        }
        copies.insert(name.clone(), copy);
    }
    state.inventories.insert(node, copies);
    if state.controllers_support(PROTOCOL_0_4) {
        state.inventory_times.insert(node, state.time);
        volumes::losses::record(state, node, &before, inventory);
    }
    if inventory.standbys.is_empty() {
        state.standbys.remove(&node);
    } else {
        state.standbys.insert(node, inventory.standbys.clone());
    }
}

/// A host that was removed and has joined again is a new node. What a promotion or a move replaced on its disk would otherwise look
/// like data that its service has left behind, and users would be told to restore it.
fn recognise_superseded(state: &mut State, name: &str, node: NodeId, found: &VolumeIdentity) {
    let Some(volume) = state.volumes.get(name).filter(|volume| volume.copies().all(|copy| copy.node != node)) else {
        return;
    };
    let is_ancestor_of = |home: &NodeId| {
        let current = volume.expected(*home);
        state.nodes.contains_key(home) && current.id.is_none_or(|id| found.id == Some(id))
    };
    let former = volume.marked(&SUPERSEDED).filter(|(former, generation)| {
        !state.nodes.contains_key(former) && (1..=*generation).contains(&found.generation)
    });
    let former = former.min_by_key(|(_, generation)| *generation).filter(|_| volume.nodes().iter().any(is_ancestor_of));
    if let Some(((former, generation), volume)) = former.zip(state.volumes.get_mut(name)) {
        volume.unmark(former, &SUPERSEDED);
        volume.mark(node, generation, SUPERSEDED);
    }
}

/// A claim begins with the generation of the task's predecessor, which an old snapshot of the disk would satisfy after a reboot.
fn raise_claims(state: &mut State, node: NodeId, name: &str, identity: &VolumeIdentity) {
    let is_behind = |task: &&Task| {
        let expected = task.claim.as_ref().and_then(|claim| claim.expected.get(name));
        task.is_active() && expected.is_some_and(|expected| expected.generation < identity.generation)
    };
    let behind = state.tasks_on(node).filter(|_| state.controllers_support(PROTOCOL_0_4)).filter(is_behind);
    for id in behind.map(|task| task.id).collect::<Vec<_>>() {
        if let Some(claim) = state.tasks.get_mut(&id).and_then(|task| task.claim.as_mut()) {
            claim.expected.insert(name.to_owned(), identity.clone());
        }
    }
}

/// An anonymous volume that is new or empty when its task is planned is in no claim. Once it has files, the task must not start
/// without it.
fn claim_anonymous(state: &mut State, node: NodeId) {
    if !state.controllers_support(PROTOCOL_0_4) || !state.supports(node, PROTOCOL_0_4) {
        return;
    }
    for (name, copy) in &state.inventories.get(&node).cloned().unwrap_or_default() {
        let task = copy.anonymous.as_ref().and_then(|found| found.task).filter(|_| !copy.empty && !copy.outdated);
        let is_current = state.volumes.get(name).is_some_and(|volume| volume.is_on(node));
        let is_unclaimed = |task: &Task| {
            task.is_active()
                && matches!(task.slot, Slot::Replica(_))
                && task.claim.as_ref().is_none_or(|claim| !claim.expected.contains_key(name))
        };
        let task = task.filter(|id| is_current && state.tasks.get(id).is_some_and(is_unclaimed));
        let identity = expected(state, name, node);
        if let Some(task) = task.and_then(|id| state.tasks.get_mut(&id)) {
            let claim = task.claim.get_or_insert_with(|| VolumeClaim { confirmed: true, ..VolumeClaim::default() });
            claim.expected.insert(name.clone(), identity);
        }
    }
}

/// The volume claim for a new task, with the copies that the leader has chosen.
pub(crate) fn claim(
    state: &State,
    key: &ServiceKey,
    version: (&Service, &stack_model::TaskSpec),
    (slot, node): (Slot, NodeId),
    chosen: &Chosen,
) -> Option<VolumeClaim> {
    let claim = exclusive_claim(state, key, version, slot, node);
    match chosen.get(&key.service) {
        Some(copies) => Some(copies.clone().add_to(claim)),
        None => claim,
    }
}

/// `None` if the task is not the sole writer of any volume, or its node cannot check claims.
fn exclusive_claim(
    state: &State,
    key: &ServiceKey,
    (service, spec): (&Service, &stack_model::TaskSpec),
    slot: Slot,
    node: NodeId,
) -> Option<VolumeClaim> {
    let mut exclusive = tracking::exclusive(service, spec, slot).peekable();
    exclusive.peek().filter(|_| is_reporting(state, node))?;
    let mut claim = VolumeClaim { generation: state.revision, confirmed: true, ..VolumeClaim::default() };
    for (volume, name) in exclusive {
        if tracking::recorded_node(state, key, service, volume, &name) == Some(node) {
            if !(volumes::templates::is_unresolved(&name) && state.controllers_support(PROTOCOL_0_4)) {
                claim.expected.insert(name.to_string(), expected(state, &name, node));
            }
        } else {
            claim.confirmed = false;
        }
    }
    Some(claim)
}

/// Whether a task's volume is on another node, judging by the volume's record or, failing that, by a newer copy.
pub(crate) fn is_misplaced(state: &State, task: &Task) -> bool {
    let Some(service) = state.services.get(&task.service) else { return false };
    tracking::exclusive(service, &task.spec, task.slot).any(|(volume, name)| {
        let mut holders =
            if volumes::is_unwritten(state, &task.spec, &name) { BTreeSet::new() } else { holders(state, &name) };
        holders.retain(|node| {
            volume.per_replica || !tracking::has_own_copy(state, (&task.service, service), &name, *node)
        });
        tracking::recorded_node(state, &task.service, service, volume, &name).is_some_and(|node| node != task.node)
            || !(holders.is_empty() || holders.contains(&task.node))
    })
}

/// Records the volumes of a task whose container has been created, and allows the task to start.
pub(crate) fn confirm(state: &mut State, id: TaskId, inventory: Option<&Inventory>) {
    let Some(task) = state.tasks.get(&id).cloned() else { return };
    tracking::note(state, &task, true);
    let Some(mut claim) = task.claim else { return };
    claim.confirmed = true;
    for name in volumes::local_volumes(&task.spec, task.slot) {
        // Otherwise a service that last ran on a removed node would not follow the current data.
        if let Some(home) = state.volumes.get_mut(name.as_ref()) {
            for previous in home.nodes().into_iter().filter(|node| !state.nodes.contains_key(node)) {
                home.leave(previous);
            }
        }
        let found = inventory.and_then(|inventory| inventory.volumes.get(name.as_ref()));
        let found = found.map(|identity| normalized(state, identity));
        let is_exclusive = state
            .services
            .get(&task.service)
            .is_some_and(|service| tracking::exclusive(service, &task.spec, task.slot).any(|(_, other)| other == name));
        if is_exclusive
            && let (Some(identity), Some(home)) = (found, state.volumes.get_mut(name.as_ref()))
            && claim.expected.get(name.as_ref()).is_none_or(|expected| identity.satisfies(expected))
        {
            home.identify(task.node, identity.clone());
            claim.expected.entry(name.into_owned()).or_insert(identity);
        }
    }
    if let Some(task) = state.tasks.get_mut(&id) {
        task.claim = Some(claim);
    }
}

/// The entries for the volumes that a service mounts, including those of replicas that it no longer has.
pub(crate) fn of_service<'a, T>(
    by_name: &'a OrdMap<String, T>,
    service: &'a Service,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    let volumes = service.task_spec.volumes.values().filter(|volume| !service.removing && !volume.start_empty);
    volumes.flat_map(|volume| of_volume(by_name, volume))
}

/// The entries for one volume of a task spec.
pub fn of_volume<'a, T>(
    by_name: &'a OrdMap<String, T>,
    volume: &'a VolumeSpec,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    volume.name_prefix().into_iter().flat_map(move |prefix| {
        let candidates = by_name.range(prefix.to_owned()..).take_while(move |(name, _)| name.starts_with(prefix));
        candidates.filter(|(name, _)| volume.slot_of(name).is_some())
    })
}

/// The volumes on a node that hold data of deployed services, also copies that those no longer mount. `None` if the node does not
/// support inventories.
#[must_use]
pub fn kept(state: &State, node: NodeId) -> Option<BTreeSet<String>> {
    is_reporting(state, node).then(|| {
        let (mut kept, keeps_stranded) = (BTreeSet::new(), state.controllers_support(PROTOCOL_0_4));
        let reported = state.inventories.get(&node);
        let standbys =
            reported.into_iter().flatten().filter(|(name, copy)| super::copies::is_former_standby(name, copy));
        kept.extend(standbys.filter(|_| keeps_stranded).map(|(name, _)| name.clone()));
        let orphans = volumes::unverified::orphans(state).filter(|(other, _)| *other == node);
        kept.extend(orphans.map(|(_, name)| name.to_owned()));
        let detached = volumes::departures::detached(state).filter(|found| found.nodes(state).any(|one| one == node));
        kept.extend(detached.map(|found| found.name.to_owned()));
        let index = state.volume_index();
        let users: BTreeSet<_> =
            index.names_on(state, node).into_iter().flat_map(|name| index.possible_users(name)).collect();
        let services = || users.iter().filter_map(|key| state.services.get_key_value(*key));
        let stable = services().filter(|(_, service)| keeps_stranded && !service.removing);
        let stable: Vec<_> = stable.filter_map(|(key, service)| Some((key, service.as_stable()?))).collect();
        for (key, service) in services().chain(stable.iter().map(|(key, service)| (*key, service))) {
            let anonymous = state.anonymous_index.of_service(key).filter(|_| !service.removing);
            let anonymous = anonymous.filter_map(|name| state.volumes.get_key_value(name));
            let recorded =
                of_service(&state.volumes, service).chain(anonymous).filter(|(_, home)| home.keepers().contains(&node));
            kept.extend(recorded.map(|(name, _)| name.clone()));
            let copies = reported.into_iter().flat_map(|copies| of_service(copies, service));
            let unrecorded =
                copies.filter(|(name, copy)| !copy.outdated && (keeps_stranded || !has_record(state, name)));
            kept.extend(unrecorded.map(|(name, _)| name.clone()));
            let templates = volumes::templates::unresolved(service, &service.task_spec).filter(|_| !service.removing);
            for (template, _) in templates.filter(|_| keeps_stranded) {
                let names = reported.into_iter().flat_map(OrdMap::keys);
                kept.extend(names.filter(|name| Placeholders::matches(template, name)).cloned());
            }
        }
        kept
    })
}
