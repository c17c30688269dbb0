//! Pure. Sidecars in the state.
//!
//! Only the partner is planned. Its task specification contains those of its sidecars, so a change of a sidecar is a new version of
//! the partner, with the partner's rollout, canaries and rollback. The tasks of the sidecars are created with the partner's task, and
//! [`track`] keeps them and their services in step with it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::spec::{ContainerSpec, ServiceMode, ServiceSpec, StackSpec};
use stack_model::{DesiredState, Phase, ServiceKey, ServiceName, Slot, Task, TaskId, TaskSpec};

use crate::affinity::sibling;
use crate::apply::tasks::{lose, stop_task};
use crate::command::{Change, Plan};
use crate::rejected::Rejected;
use crate::rollout::{self, Needs, is_current};
use crate::shared_map::sides;
use crate::state::{Service, State, Unplaced};
use crate::{drain, inventory, moves, networks, schedule, secrets};

fn partner_name(container: &ContainerSpec) -> Option<&ServiceName> {
    container.sidecar.as_ref().map(|sidecar| &sidecar.partner)
}

/// The partner of a sidecar. `None` for other services, and if the partner does not exist.
#[must_use]
pub fn partner<'a>(
    state: &'a State,
    key: &ServiceKey,
    container: &ContainerSpec,
) -> Option<(&'a ServiceKey, &'a Service)> {
    state.services.get_key_value(&sibling(key, partner_name(container)?))
}

/// The task that a sidecar's task runs beside.
#[must_use]
pub fn partner_task<'a>(state: &'a State, task: &Task) -> Option<&'a Task> {
    state.tasks.get(&task.spec.partner_task(task.id, &task.service.service)?)
}

/// A task, then those of its sidecars.
pub(crate) fn with_sidecars<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a Task> {
    std::iter::once(task).chain(task.spec.sidecar_tasks(task.id).filter_map(|id| state.tasks.get(&id)))
}

/// A service and its sidecars, each with its task specification.
pub(crate) fn members<'a>(
    key: &'a ServiceKey,
    spec: &'a TaskSpec,
) -> impl Iterator<Item = (Cow<'a, ServiceKey>, &'a TaskSpec)> {
    let sidecars = spec.sidecars.iter().map(|(name, sidecar)| (Cow::Owned(sibling(key, name)), &**sidecar));
    std::iter::once((Cow::Borrowed(key), spec)).chain(sidecars)
}

/// The sidecars of a service in a stack's specification.
pub(crate) fn of<'a>(
    stack: &'a StackSpec,
    partner: &'a ServiceName,
) -> impl Iterator<Item = (&'a ServiceName, &'a ServiceSpec)> {
    stack.services.iter().filter(move |(_, service)| partner_name(&service.container) == Some(partner))
}

/// Adds the partners of these services, former and new ones, and all sidecars of those.
pub(crate) fn extend_scope(state: &State, stack: &StackSpec, scope: &mut BTreeSet<ServiceName>) {
    let present = state.services_of(&stack.name).map(|(key, service)| (&key.service, &service.spec.container));
    let all = present.chain(stack.services.iter().map(|(name, service)| (name, &service.container)));
    let pairs: Vec<_> = all.filter_map(|(name, container)| Some([name, partner_name(container)?])).collect();
    let is_missing =
        |name: &ServiceName, scope: &BTreeSet<ServiceName>| !scope.contains(name) && stack.services.contains_key(name);
    while let Some(name) = pairs
        .iter()
        .filter(|pair| pair.iter().any(|name| scope.contains(*name)))
        .flatten()
        .find(|name| is_missing(name, scope))
    {
        scope.insert((*name).clone());
    }
}

fn follows_partner(verb: &str, key: &ServiceKey, partner: &ServiceName) -> Rejected {
    let reason =
        format!("it is a sidecar, which runs once beside each task of `{partner}`; {verb} that service instead");
    Rejected::NotPossible { action: format!("{verb} `{key}`"), reason }
}

/// Gives each sidecar the replicas of its partner. `is_requested` says whether the user has asked for the mode of a sidecar, which is
/// then rejected if it differs from the partner's and from the stored one.
pub(crate) fn align_modes(
    state: &State,
    stack: &mut StackSpec,
    is_requested: impl Fn(ServiceMode) -> bool,
) -> Result<(), Rejected> {
    let mut modes = Vec::new();
    for (name, service) in &stack.services {
        let Some((partner, found)) =
            partner_name(&service.container).and_then(|name| stack.services.get_key_value(name))
        else {
            continue;
        };
        let stored = state.stacks.get(&stack.name).and_then(|stored| stored.spec.services.get(name));
        if service.mode != found.mode
            && is_requested(service.mode)
            && stored.is_none_or(|stored| stored.mode != service.mode)
        {
            return Err(follows_partner(
                "scale",
                &ServiceKey { stack: stack.name.clone(), service: name.clone() },
                partner,
            ));
        }
        modes.push((name.clone(), found.mode));
    }
    for (name, mode) in modes {
        stack.services.get_mut(&name).into_iter().for_each(|service| service.mode = mode);
    }
    Ok(())
}

/// Extends a request to the sidecars of its services. Rejects one that would treat a sidecar differently from its partner.
pub(crate) fn extend_request<T: Copy + PartialEq>(
    state: &State,
    verb: &str,
    mut request: BTreeMap<ServiceKey, T>,
) -> Result<BTreeMap<ServiceKey, T>, Rejected> {
    for (key, value) in request.clone() {
        let Some(service) = state.services.get(&key) else { continue };
        if let Some(partner) = partner_name(&service.spec.container)
            && request.get(&sibling(&key, partner)) != Some(&value)
        {
            return Err(follows_partner(verb, &key, partner));
        }
        let is_own = |other: &Service| !other.removing && partner_name(&other.spec.container) == Some(&key.service);
        for (other, _) in state.services_of(&key.stack).filter(|(_, other)| is_own(other)) {
            request.entry(other.clone()).or_insert(value);
        }
    }
    Ok(request)
}

/// Creates the tasks of the sidecars for a new task of `service`.
pub(crate) fn start(state: &mut State, service: &Service, task: &Task) -> Option<()> {
    for (name, spec) in &task.spec.sidecars {
        let (id, key) = (task.id.paired(name), sibling(&task.service, name));
        let sidecar = Task {
            id,
            claim: inventory::claim(state, &key, (service, spec), task.slot, task.node),
            addresses: networks::join(state, id, &key, task.node, spec)?,
            service: key,
            spec: Arc::clone(spec),
            // `track` launches it.
            held: true,
            resources: BTreeMap::new(),
            ..task.clone()
        };
        state.insert_task(sidecar);
    }
    Some(())
}

/// Whether the partner of a removed sidecar can still start tasks with it.
pub(crate) fn is_needed(state: &State, key: &ServiceKey, service: &Service) -> bool {
    partner(state, key, &service.spec.container).is_some_and(|(_, partner)| {
        !partner.removing
            && (partner.is_rolling_out() || partner.task_spec.sidecars.contains_key(&key.service))
            && partner.task_specs().any(|spec| spec.sidecars.contains_key(&key.service))
    })
}

/// Plans a service that is a sidecar: only the end of the tasks that it had before it became one, and its removal. Returns whether it
/// is settled.
pub(crate) fn plan(state: &State, key: &ServiceKey, service: &Service, plan: &mut Plan) -> bool {
    let mut needs = Needs::default();
    let (sidecars, ordinary): (Vec<&Task>, Vec<&Task>) =
        state.tasks_of(key).partition(|task| task.spec.container.sidecar.is_some());
    if !ordinary.is_empty() {
        let desired = rollout::desired_slots(state, key, service);
        let has_successor = |slot: Slot| {
            state.tasks_in(key, slot).any(|task| {
                task.spec.container.sidecar.is_some() && task.is_active() && (task.status.prepared || !task.held)
            })
        };
        let leaves = |task: &&Task| {
            !desired.contains(&task.slot)
                || has_successor(task.slot)
                || drain::is_on_drained_node(state, task)
                || moves::moving(state, service, task.slot).is_some()
        };
        rollout::retire(state, &ordinary.into_iter().filter(leaves).collect::<Vec<_>>(), &mut needs);
    }
    let is_history =
        |task: &&Task| !partner_task(state, task).is_some_and(Task::is_active) && task.status.phase.is_terminal();
    needs.forgets.extend(sidecars.into_iter().filter(|_| service.removing).filter(is_history).map(|task| task.id));
    let is_settled = needs.stops.is_empty();
    plan.changes.extend(needs.stops.into_iter().map(|stop| Change::StopTask { stop }));
    plan.changes.extend(needs.forgets.into_iter().map(|task| Change::ForgetTask { task }));
    if service.removing && state.tasks_of(key).next().is_none() && !is_needed(state, key, service) {
        plan.changes.push(Change::ForgetService { service: key.clone() });
    }
    is_settled
}

/// Stops each group only once. A service that is no longer a sidecar stops its old tasks, and their partner may do the same.
pub(crate) fn merge_stops(state: &State, plan: &mut Plan) {
    let mut stopped = BTreeSet::new();
    plan.changes.retain_mut(|change| {
        let Change::StopTask { stop } = change else { return true };
        let partner = state.tasks.get(stop).and_then(|task| partner_task(state, task)).filter(|task| task.is_active());
        *stop = partner.map_or(*stop, |partner| partner.id);
        stopped.insert(*stop)
    });
}

/// Brings the sidecars in step with their partners after an entry. It compares the states before and after the entry, so no command
/// can miss one.
pub(crate) fn track(before: &State, state: &mut State) {
    let mut stacks = BTreeSet::new();
    for (old, new) in before.services.diff(&state.services).map(sides) {
        let is_concerned = |service: &Service| {
            service.task_specs().any(|spec| spec.container.sidecar.is_some() || !spec.sidecars.is_empty())
        };
        stacks.extend(
            old.into_iter().chain(new).find(|(_, service)| is_concerned(service)).map(|(key, _)| key.stack.clone()),
        );
    }
    let mut pairs: BTreeSet<(TaskId, TaskId)> = BTreeSet::new();
    for key in stacks.iter().flat_map(|stack| state.services_of(stack)).map(|(key, _)| key.clone()).collect::<Vec<_>>()
    {
        drop_former_sidecars(state, &key);
    }
    for key in stacks.iter().flat_map(|stack| state.services_of(stack)).map(|(key, _)| key.clone()).collect::<Vec<_>>()
    {
        follow_service(state, &key);
        let [old, new] = [before, &*state].map(|state| state.services.get(&key).map(|service| service.version));
        if old != new {
            pairs.extend(state.tasks_of(&key).flat_map(pairs_of));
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
    if !service.is_sidecar() {
        service.stable.take_if(|stable| was_sidecar(&stable.task_spec));
        if service.previous_task_spec.take_if(|spec| was_sidecar(spec)).is_some() {
            service.previous = None;
        }
    }
    let stable = service.stable.iter_mut().map(|stable| &mut stable.task_spec);
    for spec in stable.chain(&mut service.previous_task_spec).chain([&mut service.task_spec]) {
        if former.iter().any(|name| spec.sidecars.contains_key(name)) {
            Arc::make_mut(spec).sidecars.retain(|name, _| !former.contains(name));
        }
    }
}

/// Gives a sidecar's service the version and the rollout of its partner.
fn follow_service(state: &mut State, key: &ServiceKey) {
    let Some(service) = state.services.get(key).filter(|service| !service.removing) else { return };
    let Some(name) = partner_name(&service.spec.container) else { return };
    let mut next = Service { stable: None, ..service.clone() };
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
            (next.version, next.waits, next.stopped) = (partner.version, partner.waits, partner.stopped);
            (next.update, next.unplaced) = (partner.update.clone(), partner.unplaced.clone());
            next.rollout.paused = partner.rollout.paused;
            crate::stable::note_rolled_back_digest(service, &mut next);
        }
        None => {
            let problem = if partner.is_some() { "was rolled back to a version without it" } else { "is not deployed" };
            let count = service.spec.mode.slots().unwrap_or(1);
            next.unplaced = Some(Unplaced { count, reason: format!("its partner `{name}` {problem}") });
            (next.update, next.waits) = (None, false);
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
