//! Pure. The host's report about its tasks.

use std::collections::BTreeMap;

use stack_model::inventory::StandbyCopy;
use stack_model::report::STARTING;
use stack_model::{Assignment, DesiredState, Health, Phase, Report, TaskId, TaskStatus};

use crate::reconcile::host::{Observed, ObservedState};
use crate::reconcile::plan::{PlanInputs, is_rejected, is_starting};
use crate::reconcile::restart_state::{Memory, TaskMemory};
use crate::reconcile::room;
use crate::reconcile::sidecars::Member;

/// After this many consecutive failed pulls, the failure counts as persistent. Another host may have the image.
const TOO_MANY_PULLS: u32 = 2;
/// The maximum length of a status message. It is limited because every controller stores the message.
const MAX_MESSAGE: usize = 4096;

/// The status of every assigned task. Phases never go backwards: `memory` has the furthest one reached, and the caller
/// updates it from the report ([`remember`]).
#[must_use]
pub fn report(want: &Assignment, have: &Observed, inputs: PlanInputs<'_>) -> Report {
    let PlanInputs { memory, pulled, .. } = inputs;
    let surplus = room::surplus(want, have, inputs);
    let mut tasks: BTreeMap<TaskId, TaskStatus> = want
        .tasks
        .iter()
        .map(|(task, assigned)| {
            let memory = memory.of(*task);
            let mut status = status(Member { task: *task, assigned, want, have, inputs }, &memory);
            status.prepared = assigned.held && pulled.contains(task);
            status.lacks_image = memory.failed_pulls >= TOO_MANY_PULLS;
            if surplus.contains(task) {
                status.message = room::reason(have);
            }
            let missing = assigned.claim.as_ref().and_then(|claim| claim.missing(&have.inventory));
            if assigned.desired == DesiredState::Running && !status.phase.is_terminal() && status.pid.is_none() {
                status.message = missing.map(|name| missing_volume(name, &have.inventory.standbys)).or(status.message);
            }
            (*task, status)
        })
        .collect();
    for (task, assigned) in want.tasks.iter().filter(|(_, assigned)| !assigned.spec.sidecars.is_empty()) {
        Member { task: *task, assigned, want, have, inputs }.require_sidecars(&mut tasks);
    }
    tasks.values_mut().for_each(|status| status.message = status.message.take().map(shorten));
    Report { node: want.node, generation: want.generation, tasks, inventory: Some(have.inventory.clone()) }
}

/// The reason and remedies for a task that is blocked by a missing volume.
pub(crate) fn missing_volume(name: &str, standbys: &BTreeMap<String, StandbyCopy>) -> String {
    // A task can arrive a moment before the order to promote.
    if standbys.values().any(|copy| copy.taken_at.is_some() && copy.volumes.contains_key(name)) {
        return format!("waiting for the promotion of this host's standby copy of volume `{name}` (stack volume ls)");
    }
    format!(
        "volume `{name}` is missing on this host, or was replaced by another volume, unless the log of stackd names a \
         damaged volume.json. Promote its standby copy if it has one (stack volume promote {name}), restore a backup \
         (stack backup restore {name}), or discard the data (stack volume forget {name})"
    )
}

/// Records the phases in a report.
pub fn remember(memory: &mut Memory, report: &Report) {
    for (task, status) in &report.tasks {
        let memory = memory.tasks.entry(*task).or_default();
        if memory.reached < Some(status.phase) {
            memory.reached = Some(status.phase);
            memory.reached_at = Some(status.since);
        }
    }
}

fn status(member: Member<'_>, memory: &TaskMemory) -> TaskStatus {
    let Member { task, assigned, have, inputs: PlanInputs { busy, now, .. }, .. } = member;
    let (container, is_busy) = (have.containers.get(&task), busy.contains(&task));
    let mut status = TaskStatus {
        restarts: memory.restarts,
        exits: memory.exits.clone(),
        container: container.map(|container| container.id.clone()),
        written_volumes: container.map(|container| container.volumes.written.clone()).unwrap_or_default(),
        anonymous_volumes: container.map(|container| container.volumes.anonymous.clone()).unwrap_or_default(),
        host_paths: container.map(|container| container.volumes.host_paths.clone()).unwrap_or_default(),
        ..TaskStatus::assigned(now)
    };
    // When the phase began, if the container reports it.
    let mut since = None;
    let stopping = assigned.desired == DesiredState::Stopped;
    let problem = || {
        let failure = memory.failure.as_ref()?;
        // Report the full delay, not the remaining time, so that a report only changes on events.
        Some(if failure.may_heal {
            format!("{failure}{}{}", stack_model::report::RETRY_SEPARATOR, memory.retry_pause())
        } else {
            failure.to_string()
        })
    };
    let phase = match container.map(|container| &container.state) {
        Some(ObservedState::Running { pid, since: started, health }) => {
            status.pid = Some(*pid);
            status.health = *health;
            // After a restart, keep reporting the exit code that caused it.
            status.exit_code = memory.last_code.filter(|_| memory.restarts > 0);
            status.last_end = memory.last_end.clone().filter(|_| memory.restarts > 0);
            since = Some(*started);
            let starting = is_starting(memory, assigned);
            let paused = container.filter(|container| container.is_paused);
            status.ready = !stopping && !starting && paused.is_none() && matches!(health, None | Some(Health::Healthy));
            if stopping {
                Phase::Stopping
            } else {
                if starting {
                    let running = "its `post_start` commands are still running";
                    status.message = problem().or_else(|| Some(running.to_owned()));
                }
                if *health == Some(Health::Unhealthy) {
                    let complaint = container.and_then(|container| container.complaint.as_deref());
                    status.message = Some(with_probe_output("its health check is failing", complaint));
                }
                if let Some(container) = paused {
                    status.message =
                        Some(format!("it is paused: `docker unpause {}` on its host resumes it", container.id));
                }
                Phase::Running
            }
        }
        // A start that waits for its turn would still run the container, so the slot is not free yet.
        Some(ObservedState::Created | ObservedState::Exited { .. }) if stopping && is_busy => Phase::Stopping,
        Some(ObservedState::Exited { code, out_of_memory, started, finished }) => {
            status.exit_code = Some(*code);
            status.out_of_memory = *out_of_memory;
            since = Some(*finished);
            let how = end_text(*code, *out_of_memory, memory);
            let policy = &assigned.spec.restart;
            if stopping {
                Phase::Complete
            } else if is_rejected(memory) {
                status.message = problem();
                Phase::Rejected
            } else if memory.start_failed {
                status.message = problem();
                Phase::Starting
            } else if memory.restarts_after(policy, *code, *finished) {
                let pause = memory.restart_pause(policy, *started, *finished);
                status.message = Some(match pause.0 {
                    // The step repeats a start that lacks the lease of a volume.
                    _ if is_busy && memory.activity.as_deref() == Some(STARTING) => STARTING.to_owned(),
                    0 => format!("{how}; starting again at once"),
                    _ => format!("{how}; starting again after {pause}"),
                });
                Phase::Running
            } else if is_busy {
                // Only the step's outcome shows whether this is an exit or a failed start.
                status.message = memory.activity.clone();
                Phase::Starting
            } else if !memory.has_failed(*code) {
                Phase::Complete
            } else {
                let after = match memory.restarts {
                    0 => String::new(),
                    1 => " after 1 restart".to_owned(),
                    restarts => format!(" after {restarts} restarts"),
                };
                status.message = Some(format!("{how}{after}"));
                Phase::Failed
            }
        }
        Some(ObservedState::Created) if stopping => Phase::Complete,
        Some(ObservedState::Created) => {
            status.message = problem();
            if is_rejected(memory) { Phase::Rejected } else { Phase::Starting }
        }
        None if stopping => Phase::Complete,
        None => {
            status.message = problem().or_else(|| memory.activity.clone());
            if is_rejected(memory) { Phase::Rejected } else { Phase::Preparing }
        }
    };
    let phase = member.adjust(phase, &mut status);
    status.phase = memory.reached.map_or(phase, |reached| reached.max(phase));
    status.since = match (since, memory.reached_at) {
        (Some(since), _) => since,
        (None, Some(reached_at)) if memory.reached == Some(status.phase) => reached_at,
        (None, _) => now,
    };
    status
}

/// Truncates an overlong message.
fn shorten(mut message: String) -> String {
    if message.len() > MAX_MESSAGE {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE));
        message.push('…');
    }
    message
}

fn with_probe_output(verdict: &str, complaint: Option<&str>) -> String {
    complaint.map_or_else(|| verdict.to_owned(), |complaint| format!("{verdict}: {complaint}"))
}

/// A human-readable description of a container's exit.
pub(crate) fn end_text(code: i32, out_of_memory: bool, memory: &TaskMemory) -> String {
    if out_of_memory {
        return "killed: it used more memory than its limit".to_owned();
    }
    if memory.was_unhealthy {
        return with_probe_output(stack_model::Exit::UNHEALTHY, memory.complaint.as_deref());
    }
    if memory.ended_with_host {
        return "stopped: its host went down".to_owned();
    }
    match code {
        0 if memory.was_stopped => "stopped by a Docker client".to_owned(),
        0 => "ended with exit code 0".to_owned(),
        129..=192 => format!("ended by signal {}", code - 128),
        code => format!("ended with exit code {code}"),
    }
}
