//! Pure. Moves running tasks to emptier nodes, on request.
//!
//! A move starts a second task on the target, and stops the first only after the second has been ready for the monitor period and
//! the node timeout. If anything goes wrong until then, the move is abandoned and the first task stays. So a rebalance never reduces the
//! number of ready replicas.

use std::collections::{BTreeMap, btree_map};

use stack_model::spec::ServiceMode;
use stack_model::{DesiredState, Milliseconds, NodeId, ServiceKey, Task, TaskId, Timestamp};

use crate::command::{Change, NewTask, Plan};
use crate::networks::ports;
use crate::plan::placing::Placing;
use crate::rollout::task_moves::{TaskMove, successor};
use crate::rollout::{desired_slots, is_current};
use crate::schedule::balance::{Movable, balance};
use crate::schedule::{self, affinity, is_on_drained_node};
use crate::state::{Service, State};
use crate::volumes;

/// The maximum number of moves of one request, which keeps its log entry small.
pub const MAX_MOVES: usize = 10_000;
/// How long the new task may take to become ready, including the pull of its image.
const READY_TIMEOUT: Milliseconds = Milliseconds::from_seconds(600);

/// What a rebalance would do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proposal {
    /// The target of each task that moves.
    pub moves: BTreeMap<TaskId, NodeId>,
    /// The replicated services that stay as they are, with the reason.
    pub skipped: BTreeMap<ServiceKey, &'static str>,
}

/// Chooses the moves among the selected services.
#[must_use]
pub fn propose(state: &State, is_selected: impl Fn(&ServiceKey) -> bool) -> Proposal {
    let (mut movable, mut skipped) = (Vec::new(), BTreeMap::new());
    for (key, service) in state.services.iter().filter(|(key, service)| is_selected(key) && is_replicated(service)) {
        let in_progress = (!service.moves.is_empty()).then_some("it is being rebalanced");
        let unready = || (!is_available(state, key, service)).then_some("not all of its replicas are ready");
        match in_progress.or_else(|| obstacle(state, key, service)).or_else(unready) {
            Some(reason) => drop(skipped.insert(key.clone(), reason)),
            None => {
                let tasks = state.tasks_of(key).filter(|task| can_move(state, service, task)).collect();
                movable.push(Movable { key, service, tasks });
            }
        }
    }
    Proposal { moves: balance(state, &movable).into_iter().take(MAX_MOVES).collect(), skipped }
}

fn is_replicated(service: &Service) -> bool {
    matches!(service.spec.mode, ServiceMode::Replicated { replicas: 1.. })
        && !service.removing
        && !service.is_idle()
        && !service.is_sidecar()
}

/// Why no task of a service can move.
fn obstacle(state: &State, key: &ServiceKey, service: &Service) -> Option<&'static str> {
    let mut networks = service.task_spec.networks.keys().filter_map(|name| state.networks.get(name));
    let has_anonymous_volumes = |task: &Task| task.is_active() && volumes::has_anonymous(state, task);
    if service.task_spec.with_sidecars().any(|spec| volumes::has_local_data(state, spec))
        || state.tasks_of(key).any(has_anonymous_volumes)
    {
        Some("it has data on its hosts")
    } else if !ports::may_start_first(&service.spec) {
        Some("it publishes a port in `mode: host`")
    } else if networks.any(|network| network.fixed.contains_key(key)) {
        Some("it has a static address")
    } else if !service.spec.placement.affinity.is_empty() || affinity::followers(state, key).next().is_some() {
        Some("an affinity ties it to another service")
    } else {
        (service.rollout.is_replacing() || service.rollout.is_unfinished()).then_some("its rollout has not finished")
    }
}

/// Whether every slot has a ready task.
fn is_available(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let serves = |task: &Task| task.is_active() && task.status.ready && state.is_up(task.node);
    desired_slots(state, key, service).into_iter().all(|slot| state.tasks_in(key, slot).any(serves))
}

/// A task that has to be replaced anyway is left to the rollout.
fn can_move(state: &State, service: &Service, task: &Task) -> bool {
    let is_desired = service.spec.mode.slots().is_some_and(|count| task.slot <= stack_model::Slot::Replica(count));
    task.is_active()
        && !task.held
        && !task.newer
        && is_desired
        && is_current(service, task)
        && state.is_up(task.node)
        && !is_on_drained_node(state, task)
}

/// Applies [`crate::Command::Rebalance`]. Tasks that have ended meanwhile are left out. Returns whether any is left.
pub(crate) fn begin(state: &mut State, moves: BTreeMap<TaskId, NodeId>, node_timeout: Milliseconds) -> bool {
    let mut any = false;
    for (id, to) in moves {
        let Some(task) = state.tasks.get(&id).filter(|task| task.is_active() && task.node != to) else { continue };
        let Some(service) = state.services.get_mut(&task.service) else { continue };
        if let btree_map::Entry::Vacant(entry) = service.moves.entry(id) {
            entry.insert(TaskMove { to, revision: state.revision, node_timeout });
            any = true;
        }
    }
    any
}

/// Advances the moves of a service. `is_settled` means that its rollout has nothing to do.
pub(crate) fn plan(placing: &mut Placing<'_, '_, '_>, is_settled: bool, now: Timestamp, plan: &mut Plan) {
    let (state, key, service) = (placing.state, placing.key, placing.service);
    let is_possible = is_replicated(service) && obstacle(state, key, service).is_none();
    let may_start = is_possible && is_settled && is_available(state, key, service);
    let end = |task: TaskId| Change::EndMove { service: key.clone(), task };
    let (mut waiting, mut in_flight) = (Vec::new(), 0);
    for (&id, &requested) in &service.moves {
        let Some(task) = state.tasks.get(&id).filter(|task| schedule::occupies_slot(state, task)) else {
            plan.changes.push(end(id));
            continue;
        };
        let is_valid = is_possible && can_move(state, service, task);
        match successor(state, task, requested) {
            _ if !task.is_active() => in_flight += 1,
            None if is_valid && may_start && is_alone(state, task) => waiting.push((task, requested)),
            None => plan.changes.push(end(id)),
            // The rollout decides which of the two tasks to keep.
            Some(next) if !is_valid && next.is_active() && !has_failed(state, next, now) => plan.changes.push(end(id)),
            Some(next) if has_failed(state, next, now) => {
                // Also if it has ended, or the slot would count as failed once the old task is gone.
                plan.changes
                    .extend((next.desired == DesiredState::Running).then_some(Change::StopTask { stop: next.id }));
                plan.changes.push(end(id));
            }
            Some(next) => {
                in_flight += 1;
                match next.ready_since.map(|since| since + service.spec.update.monitor + requested.node_timeout) {
                    Some(proven) if proven <= now => plan.changes.push(Change::StopTask { stop: id }),
                    proven => plan.wake(proven.unwrap_or(next.created_at + READY_TIMEOUT)),
                }
            }
        }
    }
    start(placing, waiting, in_flight, now, plan);
}

fn is_alone(state: &State, task: &Task) -> bool {
    state.tasks_in(&task.service, task.slot).all(|other| other.id == task.id || !schedule::occupies_slot(state, other))
}

fn has_failed(state: &State, task: &Task, now: Timestamp) -> bool {
    let is_late = !task.status.ready && task.created_at + READY_TIMEOUT <= now;
    !task.is_active()
        || task.status.restarts > 0
        || !state.is_up(task.node)
        || is_on_drained_node(state, task)
        || is_late
}

/// Starts as many moves as the update policy allows.
fn start(
    placing: &mut Placing<'_, '_, '_>,
    waiting: Vec<(&Task, TaskMove)>,
    in_flight: usize,
    now: Timestamp,
    plan: &mut Plan,
) {
    let (state, key, policy) = (placing.state, placing.key, placing.service.spec.update);
    let Some(first) = waiting.iter().map(|(_, requested)| requested.revision).min() else { return };
    let last_ready = state.tasks_of(key).filter(|task| task.revision > first).filter_map(|task| task.ready_since).max();
    if let Some(due) = last_ready.map(|ready| ready + policy.delay).filter(|due| *due > now) {
        return plan.wake(due);
    }
    let parallelism = usize::try_from(policy.parallelism).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
    let mut budget = parallelism.saturating_sub(in_flight);
    for (task, requested) in waiting {
        if budget == 0 {
            break;
        }
        match placing.start_on(task.slot, requested.to) {
            Some(start) => {
                plan.changes.push(Change::StartTask { start: NewTask { surge: true, ..start } });
                budget -= 1;
            }
            None => plan.changes.push(Change::EndMove { service: key.clone(), task: task.id }),
        }
    }
}
