//! Pure. Keeps the services and tasks of sidecars in step with those of their partners.

use std::collections::BTreeSet;
use std::sync::Arc;

use stack_model::spec::ServiceSpec;
use stack_model::{DesiredState, Phase, ServiceKey, ServiceName, Task, TaskId, TaskSpec};

use crate::apply::secrets;
use crate::apply::tasks::{lose, stop_task};
use crate::partners::{partner_name, sibling};
use crate::rollout::is_current;
use crate::rollout::machine::Rollout;
use crate::shared_map::sides;
use crate::state::{Service, State, Unplaced};
use crate::{networks, schedule};

/// Brings the sidecars in step with their partners after an entry. It compares the states before and after the entry, so no command
/// can miss one.
pub(crate) fn track(before: &State, state: &mut State) {
    let services = concerned_services(before, state);
    services.iter().for_each(|key| drop_former_sidecars(state, key));
    let mut pairs: BTreeSet<(TaskId, TaskId)> = BTreeSet::new();
    for key in &services {
        follow_service(state, key);
        let [old, new] = [before, &*state].map(|state| state.services.get(key).map(|service| service.version));
        if old != new {
            pairs.extend(state.tasks_of(key).flat_map(pairs_of));
        }
    }
    for (old, new) in before.tasks.diff(&state.tasks).map(sides) {
        let Some((_, task)) = new.or(old) else { continue };
        pairs.extend(pairs_of(task));
        // A held sidecar may have waited for this task.
        if new.is_none_or(|(_, task)| !task.is_active())
            && state.services.get(&task.service).is_some_and(Service::is_sidecar)
        {
            pairs.extend(state.tasks_in(&task.service, task.slot).flat_map(pairs_of));
        }
    }
    for &(partner, sidecar) in &pairs {
        stop_incomplete(state, partner, sidecar);
    }
    // A partner that was just stopped has other sidecars, too.
    let others = pairs.iter().filter_map(|(partner, _)| state.tasks.get(partner)).flat_map(pairs_of);
    pairs.extend(others.collect::<Vec<_>>());
    pairs.iter().for_each(|&(partner, sidecar)| follow_task(state, partner, sidecar));
    pairs.iter().for_each(|&(partner, sidecar)| launch(state, partner, sidecar));
}

/// All services of the stacks in which a sidecar or a partner has changed.
fn concerned_services(before: &State, state: &State) -> Vec<ServiceKey> {
    let is_in_group = |spec: &Arc<TaskSpec>| spec.container.sidecar.is_some() || !spec.sidecars.is_empty();
    let changed = before.services.diff(&state.services).map(sides).flat_map(|(old, new)| old.into_iter().chain(new));
    let stacks: BTreeSet<_> =
        changed.filter(|(_, service)| service.task_specs().any(is_in_group)).map(|(key, _)| &key.stack).collect();
    stacks.into_iter().flat_map(|stack| state.services_of(stack)).map(|(key, _)| key.clone()).collect()
}

/// The ids of a partner and its sidecar, for each such pair that a task is part of.
fn pairs_of(task: &Task) -> impl Iterator<Item = (TaskId, TaskId)> {
    let as_sidecar = task.spec.partner_task(task.id, &task.service.service).map(|partner| (partner, task.id));
    task.spec.sidecar_tasks(task.id).map(|sidecar| (task.id, sidecar)).chain(as_sidecar)
}

/// Keeps earlier versions from starting a sidecar whose service is gone, or is no longer one.
fn drop_former_sidecars(state: &mut State, key: &ServiceKey) {
    let Some(service) = state.services.get(key) else { return };
    let is_former = |name: &&ServiceName| {
        state
            .services
            .get(&sibling(key, name))
            .is_none_or(|other| partner_name(&other.spec.container) != Some(&key.service))
    };
    let former: BTreeSet<ServiceName> =
        service.task_specs().flat_map(|spec| spec.sidecars.keys()).filter(is_former).cloned().collect();
    let was_sidecar = |spec: &Arc<TaskSpec>| spec.container.sidecar.is_some();
    if former.is_empty() && (service.is_sidecar() || !service.task_specs().any(was_sidecar)) {
        return;
    }
    let Some(service) = state.services.get_mut(key) else { return };
    let mut stable = service.rollout.stable().cloned();
    if !service.is_sidecar() {
        stable.take_if(|stable| was_sidecar(&stable.task_spec));
        service.previous.take_if(|previous| was_sidecar(&previous.task_spec));
    }
    for spec in stable
        .iter_mut()
        .map(|stable| &mut stable.task_spec)
        .chain(service.previous.as_mut().map(|previous| &mut previous.task_spec))
        .chain([&mut service.task_spec])
    {
        if former.iter().any(|name| spec.sidecars.contains_key(name)) {
            Arc::make_mut(spec).sidecars.retain(|name, _| !former.contains(name));
        }
    }
    service.rollout.set_stable(stable);
}

/// Gives a sidecar's service the version and the rollout of its partner.
fn follow_service(state: &mut State, key: &ServiceKey) {
    let Some(service) = state.services.get(key).filter(|service| !service.removing) else { return };
    let Some(name) = partner_name(&service.spec.container) else { return };
    let mut next = service.clone();
    let partner = state.services.get(&sibling(key, name)).filter(|partner| !partner.removing);
    match partner.and_then(|partner| Some((partner, partner.task_spec.sidecars.get(&key.service)?))) {
        Some((partner, spec)) => {
            // They differ after an automatic rollback of the partner.
            let TaskSpec { container, resources, restart, .. } = TaskSpec::clone(spec);
            let desired = ServiceSpec {
                container,
                resources,
                restart,
                mode: partner.spec.mode,
                ..ServiceSpec::clone(&service.spec)
            };
            if desired != *service.spec {
                next.spec = Arc::new(desired);
            }
            next.task_spec = Arc::clone(spec);
            (next.version, next.stopped, next.unplaced) = (partner.version, partner.stopped, partner.unplaced.clone());
            next.rollout.follow(&partner.rollout);
            crate::rollout::stable::note_rolled_back_digest(service, &mut next);
        }
        None => {
            let problem = if partner.is_some() { "was rolled back to a version without it" } else { "is not deployed" };
            let count = service.spec.mode.slots().unwrap_or(1);
            next.unplaced = Some(Unplaced { count, reason: format!("its partner `{name}` {problem}") });
            next.rollout.follow(&Rollout::Complete);
        }
    }
    if next != *service {
        let has_other_networks = !next.task_spec.networks.keys().eq(service.task_spec.networks.keys());
        state.services.insert(key.clone(), next);
        if has_other_networks {
            networks::settle_service(state, key);
        }
    }
}

/// Replaces a partner's task whose sidecar was stopped or is missing.
fn stop_incomplete(state: &mut State, partner: TaskId, sidecar: TaskId) {
    let is_gone = state.tasks.get(&sidecar).is_none_or(|task| task.desired == DesiredState::Stopped);
    if is_gone && state.tasks.get(&partner).is_some_and(Task::is_active) {
        stop_task(state, partner);
    }
}

fn follow_task(state: &mut State, partner: TaskId, id: TaskId) {
    let Some(task) = state.tasks.get(&id) else { return };
    let Some(partner) = state.tasks.get(&partner) else {
        let spec = Arc::clone(&task.spec);
        networks::leave(state, id, &spec);
        state.remove_task(id);
        return secrets::sweep(state);
    };
    let version = state
        .services
        .get(&partner.service)
        .filter(|service| is_current(service, partner))
        .map_or(0, |service| service.version);
    let (is_lost, clears_newer) = (partner.status.phase == Phase::Lost, task.newer && !partner.newer);
    let draining = partner.draining.filter(|_| task.holds_its_node() && (task.is_active() || task.draining.is_some()));
    let stops = task.desired == DesiredState::Running
        && (partner.desired == DesiredState::Stopped || (task.is_active() && !partner.is_active()));
    let request = partner.request.clone();
    let (is_same, drains) = (!stops && !clears_newer && task.spec_version == version, task.draining != draining);
    if is_lost {
        lose(state, id);
    } else if drains {
        state.set_draining(id, draining);
    }
    if clears_newer {
        state.clear_newer(id);
    }
    if !is_same && let Some(task) = state.tasks.get_mut(&id) {
        task.spec_version = version;
        if stops {
            (task.desired, task.request) = (DesiredState::Stopped, request);
        }
    }
}

/// Releases a held sidecar with its partner, once no task from before it had this partner is left in its slot.
fn launch(state: &mut State, partner: TaskId, id: TaskId) {
    let Some(task) = state.tasks.get(&id).filter(|task| task.held && task.is_active()) else { return };
    let is_foreign = |other: &Task| partner_name(&other.spec.container) != partner_name(&task.spec.container);
    let is_blocked = state
        .tasks_in(&task.service, task.slot)
        .any(|other| is_foreign(other) && schedule::occupies_slot(state, other));
    if !is_blocked && state.tasks.get(&partner).is_some_and(|partner| !partner.held) {
        state.tasks.get_mut(&id).into_iter().for_each(|task| task.held = false);
    }
}
