//! Pure. The progress of a deploy: messages, and whether to continue waiting.

use std::collections::{BTreeMap, BTreeSet};

use stack_api::views::{ServiceView, StackStatus, TaskView};
use stack_model::report::{CREATING, STARTING};
use stack_model::{DesiredState, Milliseconds, Phase, ServiceKey, Slot, Timestamp};

/// Number of restarts without becoming ready after which a container counts as crash-looping.
pub const CRASH_LOOP_RESTARTS: u32 = 3;
/// How long to wait for an unschedulable task to be placed on a node.
const PLACEMENT_TIMEOUT: Milliseconds = Milliseconds::from_seconds(3);
/// How long an exit says more about a task than its readiness.
const RECENT_EXIT: Milliseconds = Milliseconds::from_seconds(60);

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Check again after at most this long.
    Wait(Option<Milliseconds>),
    /// The desired state is reached and has been stable long enough.
    Done,
    /// The deploy will not converge.
    Failed {
        /// A human-readable reason.
        reason: String,
        /// The task whose last log lines should be shown.
        task: Option<Box<TaskView>>,
    },
}

/// Restricts a stack's status to the services that the command changed. Also returns the problems of the other
/// services, which are printed but do not affect the exit code.
pub fn only(mut status: StackStatus, asked: &BTreeSet<ServiceKey>) -> (StackStatus, Vec<String>) {
    let (services, others): (Vec<_>, Vec<_>) =
        status.services.into_iter().partition(|service| asked.contains(&service.key));
    status.tasks.retain(|task| asked.contains(&task.service));
    if let Some(stack) = &mut status.stack {
        stack.converged = services.iter().all(|service| service.converged);
    }
    status.services = services;
    (status, others.iter().filter_map(broken).collect())
}

/// Removes what a failed or unfinished update contributes to a status, for commands that change only the number of tasks.
/// `started_all` means that the command has also started the tasks of that update, and answers for them.
pub fn ignore_updates(status: &mut StackStatus, started_all: bool) {
    for service in &mut status.services {
        service.update.take_if(|update| service.frozen || update == "rolled back");
        if !service.frozen {
            continue;
        }
        // Otherwise a slot that the update has reached is the update's concern.
        let is_settled = |task: &&TaskView| {
            (task.ready && task.node_ready) || (task.current && (!started_all || task.phase == Phase::Complete))
        };
        let tasks =
            status.tasks.iter().filter(|task| task.service == service.key && task.desired == DesiredState::Running);
        let settled: BTreeSet<_> = tasks.filter(is_settled).map(|task| task.slot).collect();
        service.converged = u32::try_from(settled.len()) == Ok(service.desired);
        if !started_all {
            service.failed = 0;
            status.tasks.retain(|task| task.service != service.key || !task.current);
        }
    }
    if let Some(stack) = &mut status.stack {
        stack.converged = status.services.iter().all(|service| service.converged);
    }
}

/// State kept between status polls.
#[derive(Debug, Default)]
pub struct Progress {
    /// Whether the lines include the routine steps of tasks, which are noise in a log.
    shows_steps: bool,
    /// The states that were printed for each service, oldest first.
    printed: BTreeMap<String, Vec<String>>,
    converged_since: Option<Timestamp>,
    restarts: u32,
    rejected_since: Option<Timestamp>,
}

impl Progress {
    pub fn new(is_terminal: bool) -> Self {
        Self { shows_steps: is_terminal, ..Self::default() }
    }

    /// The lines to print: one for each service whose summary changed since the last poll.
    pub fn changed_lines(&mut self, status: &StackStatus) -> Vec<String> {
        self.changed_lines_of(status, |_| true)
    }

    /// Like [`Self::changed_lines`], for some of the services.
    pub fn changed_lines_of(&mut self, status: &StackStatus, is_shown: impl Fn(&ServiceView) -> bool) -> Vec<String> {
        let mut changed_lines = Vec::new();
        for service in status.services.iter().filter(|service| is_shown(service)) {
            let key = service.key.service.to_string();
            let (text, state) = summary(service, &status.tasks, self.shows_steps);
            let printed = self.printed.entry(key.clone()).or_default();
            // A crash loop alternates between the same few states.
            let is_repeated = !self.shows_steps && !service.converged && printed.contains(&state);
            if !is_repeated && printed.last() != Some(&state) {
                changed_lines.push(format!("{key:<16} {text}"));
                printed.push(state);
            }
        }
        changed_lines
    }

    /// Decides whether to keep waiting. `stable` is how long everything must have been healthy; `now` is the caller's
    /// clock.
    pub fn evaluate(&mut self, status: &StackStatus, stable: Milliseconds, now: Timestamp) -> Outcome {
        for service in &status.services {
            if let Some(reason) = broken(service) {
                let task = failing_task(&status.tasks, service);
                return Outcome::Failed { reason, task: task.map(|task| Box::new(task.clone())) };
            }
        }
        // The leader stops them only a moment after a scaling.
        let is_surplus = |task: &TaskView| {
            let mut services = status.services.iter().filter(|service| service.key == task.service);
            services.any(|service| matches!(task.slot, Slot::Replica(slot) if slot > service.desired))
        };
        let counts = |task: &&TaskView| task.current && task.desired == DesiredState::Running && !is_surplus(task);
        let current = || status.tasks.iter().filter(counts);
        // The user set an explicit retry limit for the job.
        let has_limit = |task: &TaskView| {
            let service = status.services.iter().find(|service| service.key == task.service);
            service.and_then(|service| service.job.as_ref()).is_some_and(|job| job.max_attempts.is_some())
        };
        let is_crash_looping =
            |task: &&TaskView| !task.ready && task.restarts >= CRASH_LOOP_RESTARTS && !has_limit(task);
        if let Some(task) = current().find(is_crash_looping) {
            return Outcome::Failed {
                reason: format!(
                    "{} on {} has been started {} times and keeps exiting{}",
                    crate::commands::list::task_name(task),
                    task.node_name,
                    task.restarts + 1,
                    because(task)
                ),
                task: Some(Box::new(task.clone())),
            };
        }
        let rejected = status
            .services
            .iter()
            .filter(|service| !service.converged)
            .filter_map(|service| {
                status
                    .tasks
                    .iter()
                    .find(|task| task.current && task.service == service.key && task.phase == Phase::Rejected)
            })
            .next();
        match rejected {
            Some(task) => {
                let since = *self.rejected_since.get_or_insert(now);
                if now.since(since) >= PLACEMENT_TIMEOUT {
                    return Outcome::Failed {
                        reason: format!(
                            "{} cannot run on {}{}",
                            crate::commands::list::task_name(task),
                            task.node_name,
                            because(task)
                        ),
                        task: Some(Box::new(task.clone())),
                    };
                }
            }
            None => self.rejected_since = None,
        }
        let restarts = current().map(|task| task.restarts).sum();
        let converged = status.stack.as_ref().is_some_and(|stack| stack.converged && !stack.removing);
        if !converged || restarts != self.restarts {
            self.restarts = restarts;
            self.converged_since = converged.then_some(now);
            return Outcome::Wait(rejected.map(|_| PLACEMENT_TIMEOUT).or_else(|| converged.then_some(stable)));
        }
        let well_for = now.since(*self.converged_since.get_or_insert(now));
        if well_for >= stable { Outcome::Done } else { Outcome::Wait(Some(Milliseconds(stable.0 - well_for.0))) }
    }
}

/// For each service, a task that is ready but failed a moment ago, and so may be between two crashes.
pub fn recent_crashes(status: &StackStatus, now: Timestamp) -> Vec<String> {
    let crash = |task: &TaskView| {
        let exit = task.exits.last().filter(|exit| exit.code != 0 && now.since(exit.time) < RECENT_EXIT)?;
        let (name, ago) = (crate::commands::list::task_name(task), crate::output::ago(exit.time, now));
        Some(format!("{name} on {} was restarted {ago} ago: {}", task.node_name, exit.reason))
    };
    let of_service = |service: &ServiceView| {
        status.tasks.iter().filter(|task| task.service == service.key && task.current && task.ready).find_map(crash)
    };
    status.services.iter().filter_map(of_service).collect()
}

pub fn because(task: &TaskView) -> String {
    task.message.as_ref().map(|message| format!(": {message}")).unwrap_or_default()
}

/// Why the service cannot reach its desired state without intervention.
fn broken(service: &ServiceView) -> Option<String> {
    if let Some(state @ ("paused" | "rolled back")) = service.update.as_deref() {
        let reason = service.update_reason.as_deref().unwrap_or("too many tasks failed");
        return Some(format!("the update of {} is {state}: {reason}", service.key.service));
    }
    (service.failed > 0).then(|| {
        format!("{} of {} tasks of {} failed permanently", service.failed, service.desired, service.key.service)
    })
}

/// The newest failed task of a service, whose log should explain the failure.
pub fn failing_task<'a>(tasks: &'a [TaskView], service: &ServiceView) -> Option<&'a TaskView> {
    tasks.iter().filter(|task| task.service == service.key).max_by_key(|task| {
        let failed = matches!(task.phase, Phase::Failed | Phase::Rejected);
        (failed || task.restarts > 0, task.created_at, task.id)
    })
}

/// The task whose log best explains why a stack has not converged.
pub fn awaited_task(status: &StackStatus) -> Option<&TaskView> {
    let is_open = |task: &TaskView| status.services.iter().any(|one| one.key == task.service && !one.converged);
    let is_starting = |task: &TaskView| task.desired == DesiredState::Running && task.phase != Phase::Complete;
    status.tasks.iter().find(|task| task.current && !task.ready && is_starting(task) && is_open(task))
}

/// A short summary of a service, and its state. Without steps, that is the same for every task and attempt with one problem.
fn summary(service: &ServiceView, tasks: &[TaskView], shows_steps: bool) -> (String, String) {
    let is_complete = |task: &TaskView| task.service == service.key && task.current && task.phase == Phase::Complete;
    let mut text = if service.removing {
        format!("{} left", tasks.iter().filter(|task| task.service == service.key && task.ready).count())
    } else if service.skipped {
        "not run again".to_owned()
    } else if let Some(cron) = &service.schedule {
        format!("scheduled: {cron}")
    } else if let Some(job) = &service.job {
        let completed = format!("{}/{} completed", job.completed, service.desired);
        if service.ready > 0 { format!("{completed}, {} running", service.ready) } else { completed }
    } else if service.converged && service.ready == 0 && service.desired > 0 && tasks.iter().any(is_complete) {
        format!("{0}/{0} completed", service.desired)
    } else if service.updated != service.ready {
        format!("{}/{} running, {} of them new", service.ready, service.desired, service.updated)
    } else {
        format!("{}/{} running", service.ready, service.desired)
    };
    if let Some(unplaced) = &service.unplaced {
        text.push_str(&format!("; {} pending: {}", unplaced.count, unplaced.reason));
    }
    if let (None, Some(reason)) = (&service.update, &service.update_reason) {
        text.push_str(&format!("; {reason}"));
    }
    let waiting = tasks.iter().find(|task| {
        task.service == service.key
            && task.current
            && task.desired == DesiredState::Running
            && !task.ready
            && task.message.as_deref().is_some_and(|message| shows_steps || ![CREATING, STARTING].contains(&message))
            && !service.converged
    });
    let Some(task) = waiting else { return (text.clone(), text) };
    let (name, reason) = (crate::commands::list::task_name(task), because(task));
    let line = format!("{text}; {name} on {}{reason}", task.node_name);
    let problem = reason.split_once("; starting again").map_or(reason.as_str(), |(problem, _)| problem);
    let state = if shows_steps { line.clone() } else { text + problem };
    (line, state)
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    /// A job of three tasks, the first of which has restarted `restarts` times and is not ready.
    pub(crate) fn job(completed: u32, failed: u32, restarts: u32, max_attempts: Option<u32>) -> StackStatus {
        let node = stack_model::NodeId::from_bits(1);
        let status = json!({
            "revision": 1,
            "stack": {
                "name": "app", "revision": 1, "services": 1, "ready": completed, "desired": 3, "converged": completed == 3,
                "removing": false, "updated_at": 0,
            },
            "services": [{
                "key": "app/job", "mode": "replicated-job", "image": "a", "digest": null, "desired": 3, "ready": 1,
                "updated": completed, "failed": failed, "converged": completed == 3, "removing": false, "update": null,
                "update_reason": null, "unplaced": null, "ports": [],
                "job": {"completed": completed, "max_attempts": max_attempts},
            }],
            "tasks": [{
                "id": stack_model::TaskId::from_bits(1), "service": "app/job", "slot": {"replica": 1}, "node": node,
                "node_name": "node1", "node_ready": true, "image": "a", "digest": null, "desired": "running",
                "current": true, "phase": "running", "ready": false, "health": null, "restarts": restarts,
                "message": null, "exit_code": 1, "out_of_memory": false, "container": null, "pid": null, "ports": [],
                "since": 0, "created_at": 0,
            }],
        });
        serde_json::from_value(status).expect("a status")
    }

    fn evaluate(status: &StackStatus) -> Outcome {
        Progress::default().evaluate(status, Milliseconds(0), Timestamp(0))
    }

    #[test]
    fn a_crash_loop_does_not_fail_the_scaling_that_removes_it() {
        let mut status = job(0, 0, CRASH_LOOP_RESTARTS, None);
        assert!(matches!(evaluate(&status), Outcome::Failed { .. }));
        status.services[0].desired = 0;
        assert!(matches!(evaluate(&status), Outcome::Wait(_)));
    }

    #[test]
    fn only_a_terminal_shows_routine_steps() {
        for (is_terminal, expected) in [(true, [1, 1, 1, 1]), (false, [1, 0, 0, 1])] {
            let (mut progress, mut status) = (Progress::new(is_terminal), job(2, 0, 0, None));
            let lines = [None, Some(CREATING), Some(STARTING), Some("no such user")].map(|message| {
                status.tasks[0].message = message.map(str::to_owned);
                progress.changed_lines(&status).len()
            });
            assert_eq!(lines, expected);
        }
    }

    #[test]
    fn a_log_shows_each_state_of_a_crash_loop_once() {
        for (is_terminal, expected) in [(true, [1, 1, 1, 1]), (false, [1, 1, 0, 0])] {
            let (mut progress, mut status) = (Progress::new(is_terminal), job(2, 0, 0, None));
            let lines = [None, Some("ended"), None, Some("ended")].map(|message| {
                status.tasks[0].message = message.map(str::to_owned);
                progress.changed_lines(&status).len()
            });
            assert_eq!(lines, expected);
        }
    }

    #[test]
    fn a_log_shows_a_problem_once_for_all_tasks_and_attempts() {
        let (mut progress, mut status) = (Progress::new(false), job(2, 0, 0, None));
        let steps =
            [(1, "unhealthy; starting again at once"), (2, "unhealthy; starting again after 100ms"), (2, "ended")];
        let lines = steps.map(|(slot, message)| {
            (status.tasks[0].slot, status.tasks[0].message) = (Slot::Replica(slot), Some(message.to_owned()));
            progress.changed_lines(&status).len()
        });
        assert_eq!(lines, [1, 0, 1]);
    }

    #[test]
    fn a_one_shot_service_that_has_ended_is_completed_and_not_awaited() {
        let mut status = job(2, 0, 0, None);
        assert!(awaited_task(&status).is_some());
        status.tasks[0].phase = Phase::Complete;
        assert!(awaited_task(&status).is_none());
        let service = &mut status.services[0];
        (service.job, service.ready, service.converged) = (None, 0, true);
        assert_eq!(Progress::default().changed_lines(&status), ["job              3/3 completed"]);
    }

    #[test]
    fn a_ready_task_is_named_for_a_minute_after_its_crash() {
        let mut status = job(0, 0, 1, None);
        status.tasks[0].ready = true;
        let (time, reason) = (Timestamp(1_000), "ended with exit code 1".to_owned());
        status.tasks[0].exits.push(stack_model::report::Exit {
            started_at: time,
            time,
            code: 1,
            out_of_memory: false,
            reason,
        });
        assert_eq!(
            recent_crashes(&status, Timestamp(3_000)),
            ["job.1 on node1 was restarted 2s ago: ended with exit code 1"]
        );
        assert!(recent_crashes(&status, Timestamp(61_000)).is_empty());
    }

    #[test]
    fn a_job_is_waited_for_until_it_has_completed_or_failed() {
        assert_eq!(
            Progress::default().changed_lines(&job(2, 0, 0, None)),
            ["job              2/3 completed, 1 running"]
        );
        assert_eq!(evaluate(&job(2, 0, 0, None)), Outcome::Wait(None));
        assert_eq!(evaluate(&job(3, 0, 0, None)), Outcome::Done);
        assert!(matches!(evaluate(&job(2, 1, 0, None)), Outcome::Failed { .. }));
        // An explicit retry limit applies if set; otherwise three restarts count as failure.
        assert_eq!(evaluate(&job(2, 0, 5, Some(9))), Outcome::Wait(None));
        assert!(matches!(evaluate(&job(2, 0, 5, None)), Outcome::Failed { .. }));
    }
}
