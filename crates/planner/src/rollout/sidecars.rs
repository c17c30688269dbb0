//! Pure. Sidecars in the state.
//!
//! Only the partner is planned. Its task specification contains those of its sidecars, so a change of a sidecar is a new version of
//! the partner, with the partner's rollout, canaries and rollback. The tasks of the sidecars are created with the partner's task, and
//! `sidecar_tracking` keeps them and their services in step with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::spec::{ServiceMode, ServiceSpec, StackSpec};
use stack_model::{ServiceKey, ServiceName, Slot, Task};

use crate::command::{Change, Plan};
use crate::partners::{partner, partner_name, partner_task, sibling};
use crate::rejected::Rejected;
use crate::rollout::{self, Needs};
use crate::state::{Service, State};
use crate::volumes::claims::Chosen;
use crate::volumes::{inventory, moves};
use crate::{networks, schedule};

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
pub(crate) fn start(state: &mut State, service: &Service, task: &Task, copies: &Chosen) -> Option<()> {
    for (name, spec) in &task.spec.sidecars {
        let (id, key) = (task.id.paired(name), sibling(&task.service, name));
        let sidecar = Task {
            id,
            claim: inventory::claim(state, &key, (service, spec), (task.slot, task.node), copies),
            addresses: networks::join(state, id, &key, task.node, spec)?,
            service: key,
            spec: Arc::clone(spec),
            // `track` launches it.
            held: true,
            resources: BTreeMap::new(),
            awaited_ports: Default::default(),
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
            && (partner.rollout.is_unfinished() || partner.task_spec.sidecars.contains_key(&key.service))
            && partner.task_specs().any(|spec| spec.sidecars.contains_key(&key.service))
    })
}

/// Whether the task of a former sidecar is left to the rollout of its partner. To stop it would stop a partner that has no successor.
pub(crate) fn ends_with_partner(state: &State, task: &Task) -> bool {
    partner_task(state, task).filter(|partner| partner.is_active() && partner.status.ready).is_some_and(|partner| {
        state.services.get(&partner.service).is_some_and(|service| rollout::starts_first(state, service, partner))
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
                || schedule::is_on_drained_node(state, task)
                || moves::moving(state, key, service, task.slot).is_some()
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
    let partner_of = |task| partner_task(state, task).filter(|partner| partner.is_active());
    plan.changes.retain_mut(|change| match change {
        Change::StopTask { stop } => {
            *stop = state.tasks.get(stop).and_then(partner_of).map_or(*stop, |partner| partner.id);
            stopped.insert(*stop)
        }
        // A sidecar follows its partner's stop only after the entry, so the next plan forgets it.
        Change::ForgetTask { task } => {
            state.tasks.get(task).filter(|task| task.is_active()).and_then(partner_of).is_none()
        }
        _ => true,
    });
}
