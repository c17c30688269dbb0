//! Pure. The order among the containers of a partner and its sidecars, and their share in each other's status.
//!
//! A sidecar runs only within one run of its partner, because each run has new namespaces. The partner ends last, so its end tells
//! the leader that the whole slot is free.

use std::collections::BTreeMap;

use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::{AssignedTask, Assignment, DesiredState, Health, Phase, TaskId, TaskStatus, Timestamp};

use crate::reconcile::host::{Observed, ObservedState};
use crate::reconcile::plan::{PlanInputs, Step, has_ended, is_rejected, is_starting};
use crate::reconcile::restart_state::{Memory, TaskMemory};

/// One task among the others of its host. For a task that is neither a sidecar nor a partner, no method has an effect.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) task: TaskId,
    pub(super) assigned: &'a AssignedTask,
    pub(super) want: &'a Assignment,
    pub(super) have: &'a Observed,
    pub(super) inputs: PlanInputs<'a>,
}

/// The start of the present run of a task's container.
fn run(have: &Observed, task: TaskId) -> Option<Timestamp> {
    match have.containers.get(&task)?.state {
        ObservedState::Running { since, .. } => Some(since),
        ObservedState::Created | ObservedState::Exited { .. } => None,
    }
}

/// Whether a container has exited because the agent stopped it for the end of its partner's run, or for the conversion of a volume.
pub(super) fn is_interrupted(memory: &TaskMemory, state: &ObservedState) -> bool {
    matches!(state, ObservedState::Exited { started, .. } if memory.interrupted_run == Some(*started))
}

impl Member<'_> {
    fn partner(&self) -> Option<TaskId> {
        self.assigned.spec.partner_task(self.task, &self.assigned.service.service)
    }

    fn memory(&self, task: TaskId) -> Option<&TaskMemory> {
        self.inputs.memory.tasks.get(&task)
    }

    /// Whether a sidecar of this task runs, or is about to.
    pub(super) fn has_live_sidecar(&self) -> bool {
        let is_busy = |task: TaskId| self.inputs.busy.contains(&task) && self.have.containers.contains_key(&task);
        self.assigned.spec.sidecar_tasks(self.task).any(|task| run(self.have, task).is_some() || is_busy(task))
    }

    /// Why a sidecar of this task can never run on this host.
    fn rejection(&self) -> Option<String> {
        self.assigned.spec.sidecars.keys().find_map(|name| {
            // The memory of a task that has left the assignment ends with this pass.
            let sidecar = Some(self.task.paired(name)).filter(|task| self.want.tasks.contains_key(task))?;
            let memory = self.memory(sidecar).filter(|memory| is_rejected(memory))?;
            Some(format!("its sidecar `{name}` cannot run: {}", memory.failure.as_ref()?))
        })
    }

    /// Whether this is a sidecar in the namespaces of an earlier run of its partner.
    fn is_stranded(&self) -> bool {
        let joined = self.memory(self.task).and_then(|memory| memory.partner_run);
        self.partner().is_some_and(|partner| joined.is_none() || run(self.have, partner) != joined)
    }

    /// Whether this is a sidecar that has exited with code 0, and that its policy does not restart. Its task goes on, because what it
    /// has set up in the namespaces is lost with them.
    fn has_completed(&self) -> bool {
        let (Some(container), Some(memory)) = (self.have.containers.get(&self.task), self.memory(self.task)) else {
            return false;
        };
        let ObservedState::Exited { code, finished, .. } = container.state else { return false };
        let is_own_exit = !(memory.start_failed || is_interrupted(memory, &container.state));
        let is_final = !memory.has_failed(code) && !memory.restarts_after(&self.assigned.spec.restart, code, finished);
        let is_idle = !(self.inputs.busy.contains(&self.task) || has_ended(memory));
        self.partner().is_some() && is_own_exit && is_final && is_idle
    }

    /// The step that runs a completed sidecar again, for a new run of its partner.
    pub(super) fn rerun(&self) -> Option<Step> {
        let container = self.have.containers.get(&self.task).filter(|_| self.has_completed() && self.is_stranded())?;
        let hooks = self.assigned.spec.container.post_start.clone();
        Some(Step::Start { task: self.task, container: container.id.clone(), hooks, restart: None })
    }

    /// What this sidecar waits for before it starts.
    fn awaited(&self) -> Option<String> {
        let (sidecar, partner) = self.assigned.spec.container.sidecar.as_ref().zip(self.partner())?;
        let own = sidecar.starts_after.get(&sidecar.partner).copied().unwrap_or_default();
        let is_up =
            run(self.have, partner).is_some() && self.has_reached(partner, Dependency { optional: false, ..own });
        let others = sidecar.starts_after.iter().filter(|(name, _)| **name != sidecar.partner);
        let mut others = others.filter(|(name, _)| self.want.tasks.contains_key(&partner.paired(name)));
        let (name, dependency) = if is_up {
            others.find(|(name, dependency)| !self.has_reached(partner.paired(name), **dependency))?
        } else {
            (&sidecar.partner, &own)
        };
        let goal = match dependency.condition {
            DependencyCondition::Started => "be started",
            DependencyCondition::Healthy => "be healthy",
            DependencyCondition::Completed => "exit with code 0",
        };
        Some(format!("waiting for `{name}` to {goal}"))
    }

    fn has_reached(&self, task: TaskId, dependency: Dependency) -> bool {
        let (memory, Some(assigned)) = (self.inputs.memory.of(task), self.want.tasks.get(&task)) else { return false };
        let health = match self.have.containers.get(&task).map(|container| &container.state) {
            Some(ObservedState::Running { health, .. }) => Some(*health),
            _ => None,
        };
        let other = Member { task, assigned, ..*self };
        let is_started = health.is_some()
            && !self.inputs.busy.contains(&task)
            && !is_starting(&memory, assigned)
            && !other.is_stranded();
        let is_complete = other.has_completed() && !other.is_stranded();
        (dependency.optional && memory.reached == Some(Phase::Failed))
            || match dependency.condition {
                DependencyCondition::Started => is_started || is_complete,
                DependencyCondition::Healthy => is_started && matches!(health, Some(None | Some(Health::Healthy))),
                DependencyCondition::Completed => is_complete,
            }
    }

    /// Whether the container of a task that should run must stop for the sake of the others.
    pub(super) fn must_stop(&self) -> bool {
        run(self.have, self.task).is_some() && (self.is_stranded() || self.rejection().is_some())
    }

    /// A sidecar's container takes over settings of its partner's, such as the SELinux label.
    pub(super) fn blocks_creation(&self) -> bool {
        self.partner().is_some_and(|partner| !self.have.containers.contains_key(&partner))
    }

    /// Whether the others keep a container that is not running from starting.
    pub(super) fn blocks_start(&self) -> bool {
        run(self.have, self.task).is_none()
            && (self.has_live_sidecar() || self.rejection().is_some() || self.awaited().is_some())
    }

    /// Records what a step of a sidecar means, before it begins.
    pub(super) fn begin(&self, step: &Step, memory: &mut Memory) {
        let Some(partner) = self.partner() else { return };
        let memory = memory.tasks.entry(self.task).or_default();
        match step {
            Step::Start { .. } => {
                memory.partner_run = run(self.have, partner);
                // The old exit must not count as a completion in the new namespaces, also after a crash of the agent.
                if let Some(ObservedState::Exited { started, .. }) =
                    self.have.containers.get(&self.task).map(|one| &one.state)
                    && self.has_completed()
                {
                    memory.interrupted_run = Some(*started);
                }
            }
            Step::Stop { unhealthy: false, .. } => memory.interrupted_run = run(self.have, self.task),
            Step::Pull { .. } | Step::Create { .. } | Step::Stop { .. } | Step::Remove { .. } => {}
        }
    }

    /// Corrects the phase and the status that the task's own container gives.
    pub(super) fn adjust(&self, phase: Phase, status: &mut TaskStatus) -> Phase {
        let should_run = self.assigned.desired == DesiredState::Running;
        let container = self.have.containers.get(&self.task);
        let was_interrupted = container
            .zip(self.memory(self.task))
            .is_some_and(|(container, memory)| is_interrupted(memory, &container.state) && !memory.start_failed);
        let mut phase = phase;
        if should_run && was_interrupted {
            (phase, status.exit_code) = (Phase::Running, None);
            let reason =
                if self.partner().is_some() { "with its partner" } else { "after the conversion of its volume" };
            status.message = Some(format!("starting again {reason}"));
        }
        if should_run && self.has_completed() {
            (phase, status.ready) = (Phase::Running, !self.is_stranded());
            status.message = Some("exited with code 0; runs again when its partner restarts".to_owned());
        }
        if should_run && container.is_some() && status.pid.is_none() && !status.ready && !phase.is_terminal() {
            status.message = self.awaited().or(status.message.take());
        }
        status.ready &= !self.is_stranded();
        if let Some(rejection) = self.rejection().filter(|_| should_run) {
            let has_stopped = status.pid.is_none() && !self.inputs.busy.contains(&self.task);
            (phase, status.ready) = (if has_stopped { Phase::Rejected } else { Phase::Starting }, false);
            status.message = Some(rejection);
        }
        match (phase.is_terminal() && self.has_live_sidecar(), should_run) {
            (false, _) => phase,
            (true, true) => Phase::Starting,
            (true, false) => Phase::Stopping,
        }
    }

    /// A partner becomes ready when all its sidecars are. It then stays ready for that run, so that one failing sidecar does not take
    /// the ports of the others away.
    pub(super) fn require_sidecars(&self, statuses: &mut BTreeMap<TaskId, TaskStatus>) {
        let spec = &self.assigned.spec;
        let ready_run = self.memory(self.task).and_then(|memory| memory.ready_run);
        let is_fine = |status: &TaskStatus| status.ready || (status.phase == Phase::Failed && ready_run.is_some());
        let unready = spec.sidecars.keys().find(|name| !statuses.get(&self.task.paired(name)).is_some_and(is_fine));
        let message = unready.filter(|_| ready_run != run(self.have, self.task)).map(|name| {
            let reason = statuses.get(&self.task.paired(name)).and_then(|status| status.message.as_ref());
            format!(
                "its sidecar `{name}` is not ready{}",
                reason.map(|reason| format!(": {reason}")).unwrap_or_default()
            )
        });
        let is_pulled = spec.sidecar_tasks(self.task).all(|task| self.inputs.pulled.contains(&task));
        let Some(status) = statuses.get_mut(&self.task) else { return };
        status.prepared &= is_pulled;
        if status.ready && message.is_some() {
            (status.ready, status.message) = (false, message);
        }
    }
}
