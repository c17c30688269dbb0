//! Pure. The agent's per-task state: restarts, failures, and the time of the next attempt.
//!
//! It is stored with the assignment, so an agent restart does not reset delays and counters.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::spec::{RestartCondition, RestartPolicy};
use stack_model::{Exit, Milliseconds, Phase, TaskId, Timestamp};

use crate::reconcile::host::StepFailure;
use crate::reconcile::plan::Step;

/// A container that runs for this long has its backoff reset.
pub const STEADY: Milliseconds = Milliseconds::from_seconds(10);
const INITIAL_BACKOFF: Milliseconds = Milliseconds(100);
const MAX_BACKOFF: Milliseconds = Milliseconds::from_seconds(60);
const MAX_RETRY_BACKOFF: Milliseconds = Milliseconds::from_seconds(15);

/// The agent's state, by task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Memory {
    /// Only tasks with non-default state.
    pub tasks: BTreeMap<TaskId, TaskMemory>,
}

/// The agent's state for one task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskMemory {
    /// How many times its container was restarted.
    #[serde(default)]
    pub restarts: u32,
    /// The times of the restarts within the window of its policy.
    #[serde(default)]
    pub restarted_at: Vec<Timestamp>,
    /// The exit code before the last restart.
    #[serde(default)]
    pub last_code: Option<i32>,
    /// A description of the exit before the last restart.
    #[serde(default)]
    pub last_end: Option<String>,
    /// The container's last exits, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exits: Vec<Exit>,
    /// Consecutive exits after short runs.
    #[serde(default)]
    pub quick_ends: u32,
    /// Consecutive failures to prepare or start the task.
    #[serde(default)]
    pub attempts: u32,
    /// Consecutive failures to pull its images.
    #[serde(default)]
    pub failed_pulls: u32,
    /// The earliest time of the next attempt.
    #[serde(default)]
    pub retry_at: Option<Timestamp>,
    /// The last failure.
    #[serde(default)]
    pub failure: Option<StepFailure>,
    /// The last failure was a failed start. The container never ran, so the restart policy does not apply.
    #[serde(default)]
    pub start_failed: bool,
    /// The `post_start` commands have succeeded.
    #[serde(default)]
    pub post_started: bool,
    /// A description of the step in progress. Only earlier releases stored it.
    #[serde(default)]
    pub activity: Option<String>,
    /// The furthest phase reported, so that reports never go backwards.
    #[serde(default)]
    pub reached: Option<Phase>,
    /// When that phase was reached.
    #[serde(default)]
    pub reached_at: Option<Timestamp>,
    /// The container was stopped for failing its health check, so its exit counts as a failure regardless of the code.
    #[serde(default)]
    pub was_unhealthy: bool,
    /// The output of the failed health check.
    #[serde(default)]
    pub complaint: Option<String>,
    /// The container was stopped for a host shutdown, so its exit counts as a failure regardless of the code.
    #[serde(default)]
    pub ended_with_host: bool,
    /// The container was told to stop although it should run, so its exit counts as a failure too. Each pass observes it anew.
    #[serde(skip)]
    pub was_stopped: bool,
    /// For a sidecar, the start of the partner's run whose namespaces it joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partner_run: Option<Timestamp>,
    /// For a sidecar, the start of a run that the agent stopped or repeats. The restart policy does not apply to its exit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interrupted_run: Option<Timestamp>,
    /// For a partner, the start of its last run in which all sidecars became ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_run: Option<Timestamp>,
    /// It has accepted connections on its awaited ports, which are not probed again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_listened: bool,
    /// For a canary, the awaited ports that have had a listening socket.
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub bound_ports: std::collections::BTreeSet<stack_model::report::Port>,
    /// Since when only an awaited port keeps it from being ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refuses_since: Option<Timestamp>,
    /// Since when it accepts connections there without responding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Timestamp>,
}

impl TaskMemory {
    /// The restart backoff: none at first, then 100 ms, doubling up to a minute.
    #[must_use]
    pub fn pause(failures: u32) -> Milliseconds {
        match failures {
            0 => Milliseconds(0),
            failures => {
                let doubled = INITIAL_BACKOFF.0.saturating_mul(1_u64.checked_shl(failures - 1).unwrap_or(u64::MAX));
                Milliseconds(doubled.min(MAX_BACKOFF.0))
            }
        }
    }

    /// The backoff for a failed step: nonzero from the first failure, at most 15 s.
    #[must_use]
    pub fn retry_pause(&self) -> Milliseconds {
        Self::pause(self.attempts.max(1)).min(MAX_RETRY_BACKOFF)
    }

    /// When a failed step is retried; `None` means now. A time beyond the maximum backoff means that the clock was set
    /// back.
    #[must_use]
    pub fn waits_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.retry_at.filter(|at| *at > now && at.since(now) <= MAX_RETRY_BACKOFF)
    }

    /// Whether an exit with this code counts as a failure.
    #[must_use]
    pub const fn has_failed(&self, code: i32) -> bool {
        code != 0 || self.was_unhealthy || self.ended_with_host || self.was_stopped
    }

    /// Whether the policy restarts the container after this exit.
    #[must_use]
    pub fn restarts_after(&self, policy: &RestartPolicy, code: i32, finished: Timestamp) -> bool {
        let desired = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => self.has_failed(code),
            RestartCondition::Any => true,
        };
        desired && !self.is_spent(policy, finished)
    }

    /// Drops the times that can no longer count.
    pub(super) fn forget_restarts(&mut self, policy: &RestartPolicy) {
        let (window, last) = (policy.max_attempts.and(policy.window), self.restarted_at.last().copied());
        self.restarted_at
            .retain(|at| window.zip(last).is_some_and(|(window, last)| *at <= last && last.since(*at) < window));
    }

    fn is_spent(&self, policy: &RestartPolicy, now: Timestamp) -> bool {
        let Some(limit) = policy.max_attempts else { return false };
        let Some(window) = policy.window else { return self.restarts >= limit };
        // The clock was set back after a restart with a future timestamp, so the age of that restart is unknown.
        let counts = |at: &&Timestamp| **at <= now && now.since(**at) < window;
        let counted = self.restarted_at.iter().filter(counts).count();
        u32::try_from(counted).unwrap_or(u32::MAX) >= limit
    }

    /// The delay between an exit and the restart.
    #[must_use]
    pub fn restart_pause(&self, policy: &RestartPolicy, started: Timestamp, finished: Timestamp) -> Milliseconds {
        let steady = finished.since(started) >= STEADY;
        policy.delay.unwrap_or_else(|| if steady { Milliseconds(0) } else { Self::pause(self.quick_ends) })
    }

    /// When the container is restarted after an exit; `None` means now. An exit time in the future means that the clock
    /// was set back, so the delay counts as over.
    #[must_use]
    pub fn restarts_at(
        &self,
        policy: &RestartPolicy,
        started: Timestamp,
        finished: Timestamp,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let at = finished + self.restart_pause(policy, started, finished);
        let pause = (finished <= now && at > now).then_some(at);
        pause.max(self.waits_until(now))
    }
}

impl Memory {
    /// A task's state, or the default if it has none.
    #[must_use]
    pub fn of(&self, task: TaskId) -> TaskMemory {
        self.tasks.get(&task).cloned().unwrap_or_default()
    }

    /// What must outlast the agent. The progress up to the start follows from the container, so a start needs only one sync.
    #[must_use]
    pub fn durable(&self) -> Self {
        let durable = |(task, memory): (&TaskId, &TaskMemory)| {
            let reached = memory.reached.filter(|phase| *phase >= Phase::Running);
            let memory = TaskMemory {
                activity: None,
                reached,
                reached_at: reached.and(memory.reached_at),
                was_stopped: false,
                ..memory.clone()
            };
            (memory != TaskMemory::default()).then_some((*task, memory))
        };
        Self { tasks: self.tasks.iter().filter_map(durable).collect() }
    }

    /// Records that the host is shutting down while these tasks run.
    pub fn end_with_host(&mut self, tasks: impl IntoIterator<Item = TaskId>) {
        for task in tasks {
            self.tasks.entry(task).or_default().ended_with_host = true;
        }
    }

    /// Records the start of a step.
    pub fn begin(&mut self, step: &Step) {
        let memory = self.tasks.entry(step.task()).or_default();
        memory.activity = Some(step.activity());
        match step {
            Step::Stop { unhealthy: true, .. } => memory.was_unhealthy = true,
            Step::Start { .. } => memory.post_started = false,
            Step::Pull { .. } | Step::Create { .. } | Step::Stop { .. } | Step::Remove { .. } => {}
        }
    }

    /// Records the outcome of a step.
    pub fn end(&mut self, step: &Step, outcome: Result<(), StepFailure>, now: Timestamp) {
        let memory = self.tasks.entry(step.task()).or_default();
        memory.activity = None;
        match outcome {
            Ok(()) => {
                memory.failure = None;
                memory.start_failed = false;
                memory.retry_at = None;
                memory.post_started |= matches!(step, Step::Start { hooks, .. } if !hooks.is_empty());
                if matches!(step, Step::Pull { .. }) {
                    memory.failed_pulls = 0;
                }
                match step {
                    Step::Start { restart: Some(ran_steady), .. } => {
                        memory.attempts = 0;
                        memory.was_unhealthy = false;
                        memory.complaint = None;
                        memory.ended_with_host = false;
                        memory.restarts = memory.restarts.saturating_add(1);
                        memory.quick_ends = if *ran_steady { 1 } else { memory.quick_ends.saturating_add(1) };
                        memory.restarted_at.push(now);
                    }
                    Step::Start { restart: None, .. } => memory.attempts = 0,
                    Step::Pull { .. } | Step::Create { .. } | Step::Stop { .. } | Step::Remove { .. } => {}
                }
            }
            Err(failure) => {
                memory.attempts = memory.attempts.saturating_add(1);
                if matches!(step, Step::Pull { .. }) {
                    memory.failed_pulls = memory.failed_pulls.saturating_add(1);
                }
                memory.retry_at = Some(now + memory.retry_pause());
                memory.failure = Some(failure);
                memory.start_failed = matches!(step, Step::Start { .. });
            }
        }
    }

    /// Drops every task that is neither assigned nor on the host.
    pub fn retain(&mut self, known: &BTreeSet<TaskId>) {
        self.tasks.retain(|task, _| known.contains(task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_restart_is_immediate_and_the_backoff_doubles_to_a_minute() {
        let pauses: Vec<u64> = (0..13).map(|failures| TaskMemory::pause(failures).0).collect();
        assert_eq!(pauses, [0, 100, 200, 400, 800, 1600, 3200, 6400, 12800, 25600, 51200, 60000, 60000]);
        assert_eq!(TaskMemory::pause(u32::MAX).0, 60000);
    }

    #[test]
    fn clean_exit_during_host_shutdown_is_not_completion() {
        let task = TaskId::from_bits(1);
        let mut memory = Memory::default();
        memory.end_with_host([task]);
        let policy = |condition| RestartPolicy { condition, ..RestartPolicy::default() };
        let of = memory.of(task);
        assert!(of.restarts_after(&policy(RestartCondition::OnFailure), 0, Timestamp(1)));
        assert!(of.has_failed(0) && !of.restarts_after(&policy(RestartCondition::None), 0, Timestamp(1)));
        memory.end(
            &Step::Start { task, container: "c".to_owned(), hooks: Vec::new(), restart: Some(true) },
            Ok(()),
            Timestamp(2),
        );
        assert!(!memory.of(task).restarts_after(&policy(RestartCondition::OnFailure), 0, Timestamp(3)));
    }

    #[test]
    fn any_number_of_attempts_is_a_limit() {
        for window in [None, Some(Milliseconds(1000))] {
            let (task, mut memory) = (TaskId::from_bits(1), Memory::default());
            let policy =
                RestartPolicy { condition: RestartCondition::Any, delay: None, max_attempts: Some(101), window };
            let restart = Step::Start { task, container: "c".to_owned(), hooks: Vec::new(), restart: Some(false) };
            for count in 1..=101 {
                memory.end(&restart, Ok(()), Timestamp(count));
                memory.tasks.entry(task).or_default().forget_restarts(&policy);
                assert_eq!(memory.of(task).restarts_after(&policy, 1, Timestamp(count)), count < 101);
            }
        }
    }

    #[test]
    fn attempts_count_within_the_window() {
        let policy = RestartPolicy {
            condition: RestartCondition::OnFailure,
            delay: None,
            max_attempts: Some(2),
            window: Some(Milliseconds(1000)),
        };
        let memory = TaskMemory { restarted_at: vec![Timestamp(1000), Timestamp(1500)], ..TaskMemory::default() };
        assert!(!memory.restarts_after(&policy, 1, Timestamp(1900)));
        assert!(memory.restarts_after(&policy, 1, Timestamp(2100)));
        assert!(!memory.restarts_after(&policy, 0, Timestamp(2100)), "exit code 0 is no failure");
    }
}
