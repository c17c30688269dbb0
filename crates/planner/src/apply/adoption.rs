//! Pure. Adopts the tasks that a host reports after a restore. See [`crate::volumes::reconciliation`].

mod runs;
mod scheduled;

use std::collections::BTreeMap;
use std::sync::Arc;

use stack_model::inventory::VolumeClaim;
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{ServiceMode, ServiceSpec, StackSpec};
use stack_model::{
    AssignedTask, DesiredState, HostState, NetworkService, NodeId, Phase, ServiceKey, Slot, Task, TaskId, TaskSpec,
    TaskStatus,
};

use super::tasks::{lose, take_report};
use crate::networks::{self, ports};
use crate::renames;
use crate::rollout::desired_slots;
use crate::state::{Service, Stack, State};
use crate::volumes::anonymous::Attached;
use crate::volumes::{self, inventory, reconciliation};

/// Adopts a host's reported state. Returns false if the node has already reported.
pub(super) fn reconcile(state: &mut State, host: HostState) -> bool {
    let node = host.assignment.node;
    let Some(found) = state.reconciliation.as_ref().filter(|found| found.pending.contains(&node)) else { return false };
    let is_ahead = host.assignment.generation > found.backup;
    let known_copies = state.inventories.get(&node).cloned().unwrap_or_default();
    if let Some(inventory) = &host.report.inventory {
        volumes::newer_copies::reconcile(state, &host.assignment, inventory)
            .into_iter()
            .for_each(|task| lose(state, task));
    }
    let were_active: Vec<TaskId> = state.tasks_on(node).filter(|task| task.is_active()).map(|task| task.id).collect();
    follow_known_tasks(state, &host);
    if is_ahead {
        networks::encryption::adopt(state, &host.assignment);
        for (id, assigned) in &host.assignment.tasks {
            let counts = |status: &&TaskStatus| {
                is_running(assigned, status)
                    || runs::has_completed(state, assigned, status)
                    || scheduled::has_ended(state, assigned, status)
            };
            let status = host.report.tasks.get(id).filter(counts);
            let status = status.filter(|status| !would_start_empty(state, node, assigned, status));
            if status.is_some_and(|status| is_running(assigned, status)) && !state.tasks.contains_key(id) {
                supersede_late(state, assigned);
            }
            // Work on a copy, so that a task that cannot be adopted leaves no partial changes.
            let mut next = state.clone();
            if status.is_some() && !state.tasks.contains_key(id) && adopt(&mut next, &host, *id, assigned).is_some() {
                *state = next;
            }
        }
    }
    runs::stop_unknown(state, &host, &were_active);
    stop_predecessors(state, node, &were_active);
    volumes::anonymous::record(state, node);
    overtaken(state, node).into_iter().for_each(|task| lose(state, task));
    take_report(state, &host.report);
    volumes::unverified::record(state, node, &known_copies);
    if state.controllers_support(PROTOCOL_0_4) {
        for (key, successor) in renamed_with_alias(state) {
            stop_service(state, &key, &format!("{successor} has taken over its name or alias"));
        }
        super::restored_ports::settle(state, &host, is_ahead);
    }
    let is_decided = |task: &&Task| state.reconciliation.as_ref().is_some_and(|found| found.is_decided(&task.service));
    let late = state.tasks_on(node).filter(|task| task.is_active() && !were_active.contains(&task.id));
    let late: Vec<TaskId> = late.filter(is_decided).map(|task| task.id).collect();
    reconciliation::dismiss(state, node);
    runs::settle_rollbacks(state, &late);
    behind_standbys(state).into_iter().for_each(|task| lose(state, task));
    unstarted_with_awaited_data(state, node).into_iter().for_each(|task| lose(state, task));
    true
}

/// A service that was removed since the backup is back. It must not start on the storage of its successor, also not after that has been
/// deployed again, so it is stopped.
fn stop_predecessors(state: &mut State, node: NodeId, were_active: &[TaskId]) {
    let Some(found) = state.reconciliation.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4)) else {
        return;
    };
    let pairs = volumes::writers::succeeded(state, node)
        .filter(|(old, _)| were_active.contains(&old.id) && !found.is_decided(&old.service));
    let pairs: Vec<_> = pairs.map(|(old, new)| (old.service.clone(), new.service.clone())).collect();
    for (key, successor) in pairs {
        stop_service(state, &key, &format!("{successor} has taken over its storage"));
    }
}

/// The services of the backup that would share a DNS name with their renamed successors, each with that successor.
fn renamed_with_alias(state: &State) -> Vec<(ServiceKey, ServiceKey)> {
    let is_undecided = |key| state.reconciliation.as_ref().is_some_and(|found| !found.is_decided(key));
    let mut pairs = Vec::new();
    for (successor, new) in state.services.iter().filter(|(key, _)| state.is_placeholder(key)) {
        let renamed = state.services_of(&successor.stack).filter(|(key, old)| {
            is_undecided(*key)
                && !(state.is_placeholder(key) || old.stopped || old.is_sidecar() || old.spec.mode.is_job())
                && renames::shares_name(old, new)
                && state.tasks_of(successor).any(|task| task.is_active() && task.status.ready)
        });
        pairs.extend(renamed.map(|(key, _)| (key.clone(), successor.clone())));
    }
    pairs
}

/// Stops a service of the backup that cannot run as it did. A newer task of it, if one is adopted later, starts it again.
fn stop_service(state: &mut State, key: &ServiceKey, cause: &str) {
    let resumed = state.reconciliation.as_ref().map_or(u64::MAX, |found| found.resumed);
    let active = || state.tasks_of(key).filter(|task| task.is_active());
    if active().any(|task| task.revision < resumed) {
        return;
    }
    // They have started before the host of the successor has reported.
    active().map(|task| task.id).collect::<Vec<_>>().into_iter().for_each(|task| lose(state, task));
    state.services.get_mut(key).into_iter().for_each(|service| service.stopped = true);
    let last = state.tasks_of(key).max_by_key(|task| task.revision).map(|task| task.id);
    if let Some(task) = last.and_then(|id| state.tasks.get_mut(&id)) {
        task.status.message = Some(format!("the restore has stopped the service, because {cause}"));
    }
}

/// The tasks that would continue with an anonymous volume, although a successor has had another one since the backup. The task or
/// that volume is on this node.
fn overtaken(state: &State, node: NodeId) -> Vec<TaskId> {
    let Some(found) = &state.reconciliation else { return Vec::new() };
    let reported = state.inventories.get(&node).into_iter().flat_map(|copies| copies.values());
    let mounts = reported.filter_map(|copy| Some(&copy.anonymous.as_ref()?.mount));
    let of_mounts = mounts.flat_map(|mount| state.tasks_in(&mount.service, mount.slot));
    let is_overtaken = |task: &&Task| {
        // The revision after the backup stands for an unknown one, as of a canary.
        let is_newer = |volume: &Attached<'_>| {
            volume.node != task.node
                && volume.revision > task.revision.max(found.backup + 1)
                && volume.mount.service == task.service
                && task.status.anonymous_volumes.contains(&volume.mount.path)
        };
        task.is_active()
            && volumes::anonymous::of_slot(state, &task.service, &task.spec, task.slot).iter().any(is_newer)
    };
    state.tasks_on(node).chain(of_mounts).filter(is_overtaken).map(|task| task.id).collect()
}

/// The tasks whose copy is older than a standby copy. The source of that is on a host that has yet to report, and their slots wait for it.
fn behind_standbys(state: &State) -> Vec<TaskId> {
    if reconciliation::awaited_hosts(state).is_none() || !state.controllers_support(PROTOCOL_0_4) {
        return Vec::new();
    }
    let copied = state.standbys.values().flat_map(BTreeMap::values).flat_map(|copy| &copy.volumes);
    let behind = copied.filter(|(_, copied)| copied.generation <= state.revision).flat_map(|(name, copied)| {
        volumes::tasks(state, name).filter(move |task| {
            task.claim.as_ref().is_some_and(|claim| claim.expected.contains_key(name))
                && !state.is_pending(task.node)
                && inventory::reported(state, name, task.node)
                    .is_some_and(|own| own.identity.generation < copied.generation)
        })
    });
    behind.map(|task| task.id).collect()
}

/// The tasks of the backup that have yet to start on this node. Like new ones, they must wait for hosts that may have newer data.
fn unstarted_with_awaited_data(state: &State, node: NodeId) -> Vec<TaskId> {
    let waits = |task: &&Task| {
        let service = state.services.get(&task.service).filter(|one| !one.is_sidecar() && !one.spec.mode.is_job());
        service.is_some_and(|service| reconciliation::awaits_volume(state, &task.service, service, task.slot).is_some())
    };
    // A host that has rebooted also starts a task that is still draining.
    let would_start = |task: &&Task| {
        (task.is_active() && task.status.container.is_none()) || (task.draining.is_some() && task.status.pid.is_none())
    };
    let tasks = state.tasks_on(node).filter(|_| state.controllers_support(PROTOCOL_0_4));
    tasks.filter(would_start).filter(waits).map(|task| task.id).collect()
}

fn is_running(assigned: &AssignedTask, status: &TaskStatus) -> bool {
    let may_run = !assigned.held && assigned.claim.as_ref().is_none_or(|claim| claim.confirmed);
    // The state lacks the release of a canary, which would then replace the proven task of its slot.
    assigned.desired == DesiredState::Running
        && may_run
        && !assigned.canary
        && status.container.is_some()
        && !status.phase.is_terminal()
}

/// Whether a task has yet to start, and the anonymous volumes of its slot are on another node. A new task can have them.
fn would_start_empty(state: &State, node: NodeId, assigned: &AssignedTask, status: &TaskStatus) -> bool {
    let attached = volumes::anonymous::of_slot(state, &assigned.service, &assigned.spec, assigned.slot);
    let is_elsewhere = |volume: &Attached<'_>| volume.node != node && state.is_up(volume.node);
    status.phase < Phase::Running && status.anonymous_volumes.is_empty() && attached.iter().any(is_elsewhere)
}

/// Updates known tasks from the host's state. A task that the host was told to stop never runs again.
fn follow_known_tasks(state: &mut State, host: &HostState) {
    let is_unconfirmed = |claim: Option<&VolumeClaim>| claim.is_some_and(|claim| !claim.confirmed);
    for task in state.tasks_on(host.assignment.node).cloned().collect::<Vec<_>>() {
        let (id, assigned) = (task.id, host.assignment.tasks.get(&task.id));
        let is_told_to_run = assigned.is_some_and(|assigned| assigned.desired == DesiredState::Running);
        let is_ahead = host.assignment.generation >= task.revision;
        let mut has_ended = task.is_active() && is_ahead && !is_told_to_run;
        if task.is_active() && !has_ended && is_unconfirmed(task.claim.as_ref()) {
            // An unconfirmed first task may have been superseded by one on a host that has not reported yet.
            has_ended = assigned.is_none_or(|assigned| is_unconfirmed(assigned.claim.as_ref()))
                || inventory::is_misplaced(state, &task);
            if !has_ended {
                inventory::confirm(state, id, host.report.inventory.as_ref());
            }
        }
        if has_ended {
            lose(state, id);
        }
        let is_dropped = !is_told_to_run && state.controllers_support(PROTOCOL_0_4);
        let Some(task) = state.tasks.get_mut(&id) else { continue };
        task.held &= !is_ahead || assigned.is_some_and(|assigned| assigned.held);
        // The host may no longer know that the task has ended, and would start it unseen. A stopped one would lose its result.
        if is_dropped && task.desired == DesiredState::Running {
            task.held |= matches!(task.status.phase, Phase::Complete | Phase::Failed);
            if task.status.phase == Phase::Rejected {
                task.desired = DesiredState::Stopped;
            }
        }
        if has_ended {
            task.status.message = Some("the task exited after the cluster backup was taken".to_owned());
        }
    }
}

/// Returns `None` if the task conflicts with the state or was superseded by a newer one.
fn adopt(state: &mut State, host: &HostState, id: TaskId, assigned: &AssignedTask) -> Option<()> {
    let (node, key) = (host.assignment.node, &assigned.service);
    // The best estimate of the task's age: a partitioned host has an older assignment than its successor's host.
    let revision = host.assignment.generation;
    let status = host.report.tasks.get(&id)?;
    if scheduled::has_ended(state, assigned, status) {
        return scheduled::adopt_result(state, host, (id, assigned), status);
    }
    if status.phase == Phase::Complete {
        return runs::adopt(state, host, (id, assigned), status);
    }
    let resumed = state.reconciliation.as_ref()?.resumed;
    let rivals: Vec<&Task> =
        state.tasks_in(key, assigned.slot).filter(|task| task.is_active() && task.node != node).collect();
    let prevails = |rival: &&Task| {
        if rival.revision < resumed {
            return !(status.ready && is_expendable(state, &rival.spec, &rival.status));
        }
        rival.status.ready && !(status.ready && is_older_version(state, rival, assigned))
    };
    if rivals.iter().filter(|rival| rival.revision > revision).any(prevails) {
        return None;
    }
    // The old task of a `start-first` update serves until the new one is ready, which may be never.
    let is_replaced = |rival: &&Task| !(rival.status.ready && is_expendable(state, &assigned.spec, status));
    let rivals: Vec<TaskId> = rivals.into_iter().filter(is_replaced).map(|task| task.id).collect();
    let is_decided = state.reconciliation.as_ref()?.is_decided(key);
    // The tasks of a former name may still serve for the new one, or a later release may have returned to that name.
    let keeps_names = !is_decided && state.stacks.get(&key.stack).is_some_and(|stack| !stack.removing);
    let keeps_names = keeps_names && status.ready && state.controllers_support(PROTOCOL_0_4);
    let differs = |service: &Service| !reconciliation::is_same_spec(&assigned.spec, &service.task_spec);
    if state.services.get(key).is_none_or(|one| one.removing && keeps_names && differs(one)) && !is_decided {
        add_service(state, host, assigned)?;
    }
    let service = state.services.get_mut(key).filter(|service| !service.removing || keeps_names)?;
    service.stopped &= is_decided;
    let service = state.services.get(key)?;
    let is_same = reconciliation::is_same_spec(&assigned.spec, &service.task_spec);
    let spec_version = if is_same || !is_decided { service.version } else { 0 };
    let has_slot = service.removing || desired_slots(state, key, service).contains(&assigned.slot);
    let newer = !(is_decided || (is_same && has_slot));
    let task = adopted(state, host, (id, assigned), (spec_version, newer));
    if inventory::is_misplaced(state, &task) {
        return None;
    }
    for rival in rivals {
        lose(state, rival);
    }
    scheduled::open_run(state, assigned, status);
    state.insert_task(task.clone());
    if is_same && shows_promotion(state, &task) {
        state.services.get_mut(key)?.rollout.set_canaries(false);
    }
    let mut superseded = Vec::new();
    for (name, addresses) in &task.addresses {
        // Otherwise the task would end, and the version of the backup would start on its data.
        for (name, former) in networks::adoption::superseded(state, name, host.assignment.networks.get(name)?) {
            former.tasks.keys().for_each(|task| lose(state, *task));
            state.networks.remove(&name);
            superseded.push((name, former));
        }
        let virtual_address = network_service(host, name, key).and_then(|service| service.addresses.first().copied());
        networks::adoption::join(state, &task, name, host.assignment.networks.get(name)?, addresses, virtual_address)?;
    }
    for (name, former) in &superseded {
        if !networks::adoption::replace(state, name, former)? {
            let cause = format!("{key} has taken over the subnet of network {name}");
            former.services.keys().for_each(|other| stop_service(state, other, &cause));
        }
    }
    networks::settle_service(state, key);
    inventory::confirm(state, id, host.report.inventory.as_ref());
    Some(())
}

/// A release has taken the version of the backup for the last good one, before a host has reported a later one.
fn supersede_late(state: &mut State, AssignedTask { service: key, spec, .. }: &AssignedTask) -> Option<()> {
    let found = state.reconciliation.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4));
    let resumed = found.filter(|found| found.is_decided(key))?.resumed;
    if let Some(service) = state.services.get_mut(key) {
        let stable = service.rollout.stable();
        let earlier = stable.map(|stable| &stable.task_spec).or(service.previous.as_ref().map(|one| &one.task_spec));
        let is_kept = service.version < resumed;
        let of_backup = if is_kept { Some(&service.task_spec) } else { earlier };
        if (is_kept && !service.removing) || of_backup.is_some_and(|known| reconciliation::is_same_spec(known, spec)) {
            return None;
        }
        if is_kept || stable.is_some_and(|stable| stable.version < resumed) {
            service.supersede(resumed);
        }
    }
    let later = state.stacks.get_mut(&key.stack)?.versions.iter_mut().filter(|version| version.revision >= resumed);
    later.filter_map(|version| version.release.as_mut()).next().map(|first| first.follows_restore = true)
}

/// Whether a task neither works nor has data.
fn is_expendable(state: &State, spec: &TaskSpec, status: &TaskStatus) -> bool {
    let has_data = spec.with_sidecars().any(|spec| volumes::has_local_data(state, spec));
    !status.ready && !has_data && status.anonymous_volumes.is_empty() && state.controllers_support(PROTOCOL_0_4)
}

/// Whether a task that the restored cluster has started for want of a report has a version that the reported one has superseded.
fn is_older_version(state: &State, started: &Task, reported: &AssignedTask) -> bool {
    let service = state.services.get(&started.service);
    let stable = service.and_then(|service| service.rollout.stable());
    let mut known = [&started.spec].into_iter().chain(stable.map(|stable| &stable.task_spec));
    state.controllers_support(PROTOCOL_0_4)
        && (state.reconciliation.as_ref().is_some_and(|found| !found.is_decided(&started.service))
            || service.is_some_and(|service| started.spec_version < service.oldest_startable))
        && !known.any(|spec| reconciliation::is_same_spec(spec, &reported.spec))
        && !volumes::has_anonymous(state, started)
}

/// Whether a task of the canaries' version cannot be one of them. The restored rollout would replace it with the old version.
fn shows_promotion(state: &State, task: &Task) -> bool {
    let service = state.services.get(&task.service).filter(|_| state.controllers_support(PROTOCOL_0_4));
    let Some((service, count)) = service.and_then(|service| Some((service, service.spec.canary?))) else {
        return false;
    };
    match task.slot {
        Slot::Replica(number) => number > count,
        Slot::Node(_) => {
            let reported = state.tasks_of(&task.service).filter(|one| one.id == task.id || !state.is_pending(one.node));
            reported.filter(|one| one.is_active() && service.is_canary(one)).count() > count as usize
        }
    }
}

fn adopted(
    state: &State,
    host: &HostState,
    (id, assigned): (TaskId, &AssignedTask),
    (spec_version, newer): (u64, bool),
) -> Task {
    Task {
        id,
        service: assigned.service.clone(),
        slot: assigned.slot,
        node: host.assignment.node,
        spec: Arc::clone(&assigned.spec),
        spec_version,
        desired: DesiredState::Running,
        held: false,
        claim: assigned.claim.clone(),
        newer,
        addresses: assigned.addresses.clone(),
        resources: assigned.resources.clone(),
        awaited_ports: assigned.awaited_ports.clone(),
        draining: None,
        request: assigned.request.clone(),
        created_at: state.time,
        revision: host.assignment.generation,
        status: TaskStatus::assigned(state.time),
        ready_since: None,
        was_ready_for: None,
        ended_at: None,
    }
}

fn network_service<'a>(host: &'a HostState, network: &str, key: &ServiceKey) -> Option<&'a NetworkService> {
    host.services.get(network)?.get(key)
}

/// Adds a placeholder for a service that is not in the backup. Its stack file is unknown, so it has zero replicas and
/// only keeps its running tasks.
fn add_service(state: &mut State, host: &HostState, assigned: &AssignedTask) -> Option<()> {
    let (key, task) = (&assigned.service, &assigned.spec);
    let on_network = task.networks.keys().find_map(|network| network_service(host, network, key));
    let mut ports = task.ports.clone();
    let published = || state.services.values().flat_map(|service| &service.spec.ports);
    ports.retain(|port| !published().any(|other| ports::exclude(port, other)));
    let spec = ServiceSpec {
        container: task.container.clone(),
        mode: ServiceMode::Replicated { replicas: 0 },
        placement: Default::default(),
        resources: task.resources,
        restart: task.restart,
        update: Default::default(),
        rollback: None,
        depends_on: BTreeMap::new(),
        ports,
        networks: BTreeMap::new(),
        endpoint_mode: on_network.map(|service| service.endpoint_mode).unwrap_or_default(),
        sticky: on_network.is_some_and(|service| service.sticky),
        labels: BTreeMap::new(),
        ingress: Vec::new(),
        canary: None,
        schedule: None,
        refresh: None,
    };
    let (revision, now) = (state.revision, state.time);
    let stack = state.stacks.entry(key.stack.clone()).or_insert_with(|| Stack {
        spec: Arc::new(StackSpec {
            name: key.stack.clone(),
            services: BTreeMap::new(),
            networks: BTreeMap::new(),
            volumes: BTreeMap::new(),
            secrets: BTreeMap::new(),
            configs: BTreeMap::new(),
        }),
        origin: None,
        revision,
        created_at: now,
        updated_at: now,
        removing: false,
        versions: Vec::new(),
        lock: None,
        served_ports: Default::default(),
    });
    if stack.removing {
        return None;
    }
    state.services.insert(key.clone(), Service::new(spec, Arc::clone(task), revision));
    // Those of a former name would end for lack of slots.
    let active: Vec<TaskId> = state.tasks_of(key).filter(|task| task.is_active()).map(|task| task.id).collect();
    active.into_iter().for_each(|id| state.mark_newer(id));
    Some(())
}

/// Clears the `newer` flag of tasks whose service a user has since redefined, so that they are reconciled normally.
pub(super) fn release(state: &mut State, is_forced: bool, is_meant: impl Fn(&Task) -> bool) -> bool {
    let tasks = state.newer_tasks().filter(|task| is_meant(task));
    let ids: Vec<TaskId> = tasks.map(|task| task.id).collect();
    ids.iter().for_each(|id| state.clear_newer(*id));
    runs::settle(state, &ids, is_forced, is_meant) || !ids.is_empty()
}
