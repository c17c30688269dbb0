//! Hosts on which a task does what the tag of its image says.

use stack_model::{DesiredState, Exit, Phase, Task, TaskStatus, Timestamp};
use stack_planner::{Command, is_acknowledgement_awaited};
use stack_testkit::cluster::{Cluster, node};

use super::case::{CRASHES, DIES, MIGRATION_FAILS, MIGRATION_HANGS, REJECTED};

pub fn image(task: &Task) -> &str {
    &task.spec.container.image.reference
}

pub fn is_migration(task: &Task) -> bool {
    task.service.service.as_str().contains("-pre-start-")
}

/// Takes every task one step further. Returns whether anything has changed.
pub fn advance(cluster: &mut Cluster) -> bool {
    let (state, mut has_changed) = (cluster.state.clone(), false);
    for node in (1..=3).map(node).filter(|node| state.is_up(*node)) {
        if is_acknowledgement_awaited(&state, node, state.revision) {
            has_changed |= cluster.must(Command::AcknowledgeNetworks { node, revision: state.revision }).changed;
        }
        for task in state.tasks_on(node).filter(|task| !task.status.phase.is_terminal() && task.draining.is_none()) {
            let next = next_status(task, cluster.now);
            has_changed |= next != task.status && cluster.say(task.id, |status| *status = next).changed;
        }
    }
    has_changed
}

fn next_status(task: &Task, now: Timestamp) -> TaskStatus {
    let (mut status, is) = (task.status.clone(), |fate| image(task).ends_with(fate));
    if task.desired == DesiredState::Stopped {
        (status.phase, status.ready, status.pid) = (Phase::Complete, false, None);
    } else if is(REJECTED) && !is_migration(task) {
        status.phase = Phase::Rejected;
    } else if task.held {
        (status.phase, status.prepared) = (Phase::Preparing, true);
    } else if status.phase < Phase::Running {
        (status.phase, status.pid, status.container) = (Phase::Running, Some(1), Some(task.id.to_string()));
    } else if is_migration(task) && !is(MIGRATION_HANGS) {
        let (phase, code) = if is(MIGRATION_FAILS) { (Phase::Failed, 1) } else { (Phase::Complete, 0) };
        (status.phase, status.exit_code, status.pid) = (phase, Some(code), None);
    } else if is(DIES) {
        (status.phase, status.exit_code, status.pid) = (Phase::Failed, Some(1), None);
    } else if !is(CRASHES) {
        status.ready = true;
    } else if status.exits.len() < Exit::MAX_KEPT {
        status.exits.push(Exit {
            started_at: now,
            time: now,
            code: 1,
            out_of_memory: false,
            reason: "crash".to_owned(),
        });
        (status.restarts, status.exit_code, status.pid) = (status.restarts + 1, Some(1), None);
    }
    status
}
