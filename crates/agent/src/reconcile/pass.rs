//! Pure. One pass of the reconcile loop: computes the steps, the report and the per-task state from the whole state.
//! Both the loop and the simulation call this function.

use std::collections::BTreeSet;

use stack_model::{Assignment, DesiredState, Exit, Report, TaskId, Timestamp};

use crate::reconcile::host::{Observed, ObservedState};
use crate::reconcile::listeners;
use crate::reconcile::plan::{PlanInputs, Step, plan};
use crate::reconcile::report::{end_text, remember, report};
use crate::reconcile::restart_state::Memory;
use crate::reconcile::sidecars::{Member, is_interrupted};

/// The result of a pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass {
    /// The steps to start now.
    pub steps: Vec<Step>,
    /// The status of every assigned task.
    pub report: Report,
    /// The updated per-task state. It must be saved before the steps start.
    pub memory: Memory,
    /// When to run again without an event. `None` if no timer is needed.
    pub wake_at: Option<Timestamp>,
}

impl Pass {
    /// Reports no activity for the pulls of tasks whose images the host has.
    pub(crate) fn hide_needless_pulls(&mut self, has_images: impl Fn(&stack_model::AssignedTask) -> bool) {
        for step in self.steps.iter().filter(
            |step| matches!(step, Step::Pull { assigned, shapes, .. } if shapes.is_empty() && has_images(assigned)),
        ) {
            let activity = self.memory.tasks.get_mut(&step.task()).and_then(|memory| memory.activity.take());
            if let Some(status) = self.report.tasks.get_mut(&step.task()).filter(|status| status.message == activity) {
                status.message = None;
            }
        }
    }
}

/// Computes one pass.
#[must_use]
pub fn pass(want: &Assignment, have: &Observed, inputs: PlanInputs<'_>) -> Pass {
    let mut memory = inputs.memory.clone();
    record_stops(want, have, &mut memory);
    let steps = plan(want, have, PlanInputs { memory: &memory, ..inputs });
    record_exits(want, have, inputs.busy, &mut memory);
    let reshaping = super::reshaping::Reshaping::new(want, have, inputs.pulled);
    let makes_way = |task: &TaskId| {
        want.tasks.get(task).is_some_and(|one| one.desired == DesiredState::Running && reshaping.concerns(one))
    };
    for step in &steps.steps {
        memory.begin(step);
        if let Some(assigned) = want.tasks.get(&step.task()) {
            Member { task: step.task(), assigned, want, have, inputs }.begin(step, &mut memory);
        }
        let Some(container) = have.containers.get(&step.task()) else { continue };
        let of_task = memory.tasks.entry(step.task()).or_default();
        match (step, &container.state) {
            (Step::Start { restart: Some(_), .. }, ObservedState::Exited { code, out_of_memory, .. }) => {
                of_task.last_code = Some(*code);
                of_task.last_end = Some(end_text(*code, *out_of_memory, of_task));
            }
            (Step::Stop { task, unhealthy: false, .. }, ObservedState::Running { since, .. }) if makes_way(task) => {
                of_task.interrupted_run = Some(*since);
            }
            (Step::Stop { unhealthy: true, .. }, _) => of_task.complaint.clone_from(&container.complaint),
            _ => {}
        }
    }
    let mut report = report(want, have, PlanInputs { memory: &memory, ..inputs });
    let probe_at = listeners::require(want, have, &mut memory, &mut report, inputs.now);
    let scan_at = super::published_ports::report(want, have, &mut report, inputs.now);
    remember(&mut memory, &report);
    for (task, status) in report.tasks.iter().filter(|(_, status)| status.ready) {
        if want.tasks.get(task).is_some_and(|assigned| !assigned.spec.sidecars.is_empty()) {
            memory.tasks.entry(*task).or_default().ready_run = Some(status.since);
        }
    }
    let known: BTreeSet<TaskId> = want.tasks.keys().chain(have.containers.keys()).chain(inputs.busy).copied().collect();
    memory.retain(&known);
    for (task, assigned) in &want.tasks {
        memory.tasks.get_mut(task).into_iter().for_each(|memory| memory.forget_restarts(&assigned.spec.restart));
    }
    Pass { steps: steps.steps, report, memory, wake_at: steps.wake_at.into_iter().chain(probe_at).chain(scan_at).min() }
}

/// A job that handles its stop signal exits with 0, and has not done its work.
fn record_stops(want: &Assignment, have: &Observed, memory: &mut Memory) {
    for (task, of_task) in &mut memory.tasks {
        let should_run = want.tasks.get(task).is_some_and(|assigned| assigned.desired == DesiredState::Running);
        of_task.was_stopped = should_run && have.containers.get(task).is_some_and(|container| container.was_stopped);
    }
}

/// Records the exits of containers that should be running. The engine keeps only the latest one, and only until the restart.
fn record_exits(want: &Assignment, have: &Observed, busy: &BTreeSet<TaskId>, memory: &mut Memory) {
    for (task, container) in &have.containers {
        let ObservedState::Exited { code, out_of_memory, started, finished } = container.state else { continue };
        let should_run = want.tasks.get(task).is_some_and(|assigned| assigned.desired == DesiredState::Running);
        if !should_run || busy.contains(task) {
            continue;
        }
        let of_task = memory.tasks.entry(*task).or_default();
        if of_task.start_failed
            || is_interrupted(of_task, &container.state)
            || of_task.exits.last().is_some_and(|last| last.started_at == started)
        {
            continue;
        }
        let mut reason = end_text(code, out_of_memory, of_task);
        reason.truncate(reason.floor_char_boundary(Exit::MAX_REASON_BYTES));
        of_task.exits.push(Exit { started_at: started, time: finished, code, out_of_memory, reason });
        of_task.exits.drain(..of_task.exits.len().saturating_sub(Exit::MAX_KEPT));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use stack_model::{NodeId, Phase};

    use super::*;
    use crate::reconcile::host::ObservedContainer;

    #[test]
    fn exit_of_a_failed_start_does_not_end_the_task() {
        let task = TaskId::from_bits(1);
        let want: Assignment = serde_json::from_value(serde_json::json!({
            "node": NodeId::from_bits(2),
            "generation": 1,
            "tasks": { task.to_string(): {
                "service": "shop/once",
                "slot": {"replica": 1},
                "spec": {"container": {"image": {"reference": "once"}}, "restart": {"condition": "none"}},
                "desired": "running",
            }},
        }))
        .unwrap();
        let exited =
            ObservedState::Exited { code: 128, out_of_memory: false, started: Timestamp(5), finished: Timestamp(5) };
        let container = ObservedContainer {
            id: "c".to_owned(),
            state: exited,
            ports: Vec::new(),
            complaint: None,
            is_paused: false,
            was_stopped: false,
            volumes: Default::default(),
        };
        let have = Observed { containers: BTreeMap::from([(task, container)]), ..Observed::default() };
        let (idle, pulled) = (BTreeSet::new(), BTreeSet::new());
        let mut memory = Memory::default();
        let start = Step::Start { task, container: "c".to_owned(), restart: None, hooks: Vec::new() };
        memory.begin(&start);
        // The engine reports the exit before the step reports its outcome.
        let busy = BTreeSet::from([task]);
        let of = |memory: &Memory, busy: &BTreeSet<TaskId>| {
            let inputs = PlanInputs { memory, busy, pulled: &pulled, start_not_before: None, now: Timestamp(6) };
            pass(&want, &have, inputs)
        };
        let decided = of(&memory, &busy);
        assert_eq!(decided.report.tasks[&task].phase, Phase::Starting);
        memory = decided.memory;
        let failure = crate::reconcile::host::StepFailure { message: "no".to_owned(), may_heal: true };
        memory.end(&start, Err(failure), Timestamp(7));
        let decided = of(&memory, &idle);
        let status = &decided.report.tasks[&task];
        assert_eq!((status.phase, status.message.as_deref()), (Phase::Starting, Some("no; trying again after 100ms")));
    }
}
