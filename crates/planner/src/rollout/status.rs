//! Pure. The status of a service, for display and for deploys that wait.

use stack_model::node::PROTOCOL_0_4;
use stack_model::{DesiredState, Phase, Readiness, ServiceKey, Slot, Task};

use crate::partners;
use crate::rollout::{desired_slots, former_slots, is_current};
use crate::schedule::matches_constraints;
use crate::state::{Service, State};

/// The task counts of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceStatus {
    /// How many slots should be filled.
    pub desired: u32,
    /// The number of slots with a ready task of any version.
    pub ready: u32,
    /// The number of slots whose task of the current version is ready or has completed successfully. For a job, only
    /// the latter.
    pub updated: u32,
    /// The number of slots whose task of the current version has completed successfully.
    pub completed: u32,
    /// The number of slots whose task has failed.
    pub failed: u32,
    /// Nothing is in progress and every slot is in its desired state.
    pub converged: bool,
}

/// The status of the service `key`, or `None` if it does not exist.
#[must_use]
pub fn service_status(state: &State, key: &ServiceKey) -> Option<ServiceStatus> {
    let service = state.services.get(key)?;
    Some(status_of(state, key, service))
}

pub(crate) fn status_of(state: &State, key: &ServiceKey, service: &Service) -> ServiceStatus {
    let is_down = |node| state.nodes.get(&node).is_none_or(|node| node.readiness == Readiness::Down);
    // Do not wait for a node that is down: a global service's task starts there when it returns.
    let mut requested = desired_slots(state, key, service);
    requested.retain(|slot| !matches!(slot, Slot::Node(node) if is_down(*node)));
    let mut status = ServiceStatus {
        desired: u32::try_from(requested.len()).unwrap_or(u32::MAX),
        ready: 0,
        updated: 0,
        completed: 0,
        failed: 0,
        converged: false,
    };
    let is_job = service.spec.mode.is_job();
    let mut leftovers = false;
    for slot in &requested {
        let mut ready = false;
        let mut updated = false;
        let mut completed = false;
        let mut failed = false;
        for task in state.tasks_in(key, *slot) {
            let current = is_current(service, task);
            if task.is_active() {
                // Statuses from a lost node or from a backup are stale.
                let serves = task.status.ready && state.is_up(task.node);
                ready |= serves;
                let is_allowed =
                    state.nodes.get(&task.node).is_some_and(|node| matches_constraints(node, &service.spec));
                updated |= serves && current && is_allowed && !is_job;
                leftovers |= !current;
            } else if current && task.desired == DesiredState::Running {
                let is_failure = has_failed(state, service, task);
                completed |= task.status.phase == Phase::Complete && !is_failure;
                failed |= is_failure;
            }
        }
        status.ready += u32::from(ready);
        // A sidecar ends with a partner that has completed. It has failed if it never ran.
        for task in state.tasks_in(key, *slot).filter(|task| service.is_sidecar() && is_current(service, task)) {
            let partner =
                partners::partner_task(state, task).filter(|partner| partner.desired == DesiredState::Running);
            if task.status.phase == Phase::Complete
                && partner.is_some_and(|partner| partner.status.phase == Phase::Complete)
            {
                updated |= task.status.exit_code.is_some();
                failed |= task.status.exit_code.is_none();
            }
        }
        updated |= completed;
        status.updated += u32::from(updated);
        status.completed += u32::from(completed);
        status.failed += u32::from(failed && !updated);
    }
    let rolling = service.rollout.is_replacing() && !super::stable::is_suspended(state, key, service);
    let surplus =
        state.tasks_of(key).any(|task| task.is_active() && !requested.contains(&task.slot) && !is_down(task.node));
    let is_gated = service.rollout.is_gated() && !service.stopped && service.spec.mode.slots() != Some(0);
    if surplus {
        let serving = state
            .tasks_of(key)
            .filter(|task| task.status.ready && state.is_up(task.node) && former_slots::has(state, service, task));
        status.ready =
            status.ready.saturating_add(u32::try_from(serving.count()).unwrap_or(u32::MAX)).min(status.desired);
    }
    status.converged = status.updated == status.desired && !is_gated && !rolling && !leftovers && !surplus;
    if service.runs.is_some() {
        // The runs of a scheduled job have their own outcomes.
        (status.failed, status.converged) = (0, !service.rollout.is_gated());
    }
    status
}

/// Whether clients expect a service to keep running, so that even a successful exit is a problem.
#[must_use]
pub fn is_server(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let spec = &service.spec;
    let has_clients = !spec.ingress.is_empty() || !spec.ports.is_empty();
    let has_check =
        spec.container.healthcheck.as_ref().is_some_and(|check| check.test.first().is_none_or(|word| word != "NONE"));
    (has_clients || has_check)
        && !(service.is_sidecar() || spec.mode.is_job())
        && state.stacks.get(&key.stack).is_some_and(|stack| !stack.spec.runs_once(&key.service))
}

/// Whether a task has ended by itself, and should not have.
pub(crate) fn has_failed(state: &State, service: &Service, task: &Task) -> bool {
    let has_completed = task.status.phase == Phase::Complete && task.desired == DesiredState::Running;
    task.status.phase == Phase::Failed
        || (has_completed
            && state.controllers_support(PROTOCOL_0_4)
            && (is_server(state, &task.service, service) || (service.is_canary(task) && !service.is_sidecar())))
}
