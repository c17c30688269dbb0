//! Pure. When to attempt the scheduled backups of volumes. A backup stays due until it has succeeded.

use std::collections::BTreeMap;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3};
use stack_model::schedule::Schedule;
use stack_model::{Milliseconds, Timestamp};

use crate::Now;
use stack_impact::backups::{Scheduled, scheduled};
use stack_planner::command::Command;
use stack_planner::state::State;
use stack_planner::volumes::copies::current_nodes;
use stack_planner::volumes::moves::{LastBackup, VolumeChange};

const RETRY_DELAY: Milliseconds = Milliseconds::from_seconds(60);
/// The number of attempts before a failure is recorded, and so reported.
const MAX_QUIET_ATTEMPTS: u32 = 3;
/// The first delay after that. It doubles, because each attempt may run hooks and pause the containers.
const LATE_DELAY: Milliseconds = Milliseconds::from_seconds(30);
const MAX_LATE_DELAY: Milliseconds = Milliseconds::from_seconds(3600);
/// The clock can be changed.
const MAX_CHECK_INTERVAL: Milliseconds = Milliseconds::from_seconds(600);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub volume: String,
    /// The time in the schedule, which names the backup.
    pub due: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Saved,
    Failed(String),
    /// A prompt retry would fail too.
    Impossible(String),
}

/// A backup that has not succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Owed {
    due: Timestamp,
    /// The state has its failure.
    is_late: bool,
}

#[derive(Debug, Clone)]
struct Progress {
    owed: Owed,
    failures: u32,
    /// `None` during an attempt.
    next_attempt: Option<Timestamp>,
}

/// Makes at most one attempt for each volume at a time.
#[derive(Debug, Clone, Default)]
pub struct Backups {
    volumes: BTreeMap<String, Progress>,
}

fn owed(state: &State, Scheduled { name, home, stack, .. }: Scheduled<'_>, due: Timestamp) -> Option<Owed> {
    // A new stack has no missed backups.
    if due > home.backup.as_ref().map_or(stack.created_at, |last| last.due) {
        return Some(Owed { due, is_late: false });
    }
    let last = home.backup.as_ref().filter(|last| last.problem.is_some())?;
    let is_missed = due > last.last_success().unwrap_or(stack.created_at);
    (is_missed && current_nodes(state, name).iter().all(|node| state.is_up(*node)))
        .then_some(Owed { due: last.due, is_late: true })
}

impl Backups {
    /// The attempts to begin, and the longest wait until the next call. Each attempt needs a call of [`Self::end`].
    pub fn begin(&mut self, state: &State, now: Now) -> (Vec<Attempt>, Milliseconds) {
        let (mut attempts, mut wait) = (Vec::new(), MAX_CHECK_INTERVAL);
        let mut idle: BTreeMap<_, _> = self.volumes.extract_if(.., |_, known| known.next_attempt.is_some()).collect();
        for found in scheduled(state).filter(|_| state.controllers_support(PROTOCOL_0_2)) {
            let Ok(schedule) = found.spec.schedule.parse::<Schedule>() else { continue };
            wait = schedule.next(now.cluster).map_or(wait, |next| wait.min(next.since(now.cluster)));
            let owed = schedule.last(now.cluster).and_then(|due| owed(state, found, due));
            let Some(owed) = owed.filter(|_| !self.volumes.contains_key(found.name)) else { continue };
            let mut progress = match idle.remove(found.name) {
                Some(known) if known.owed == owed => known,
                _ if owed.is_late => Progress { owed, failures: 0, next_attempt: Some(now.monotonic + LATE_DELAY) },
                // Otherwise the failures of a schedule with short intervals would never be recorded.
                known => {
                    let failures = known.filter(|known| !known.owed.is_late).map_or(0, |known| known.failures);
                    Progress { owed, failures, next_attempt: Some(now.monotonic) }
                }
            };
            if progress.next_attempt.take_if(|time| *time <= now.monotonic).is_some() {
                attempts.push(Attempt { volume: found.name.to_owned(), due: owed.due });
            }
            wait = progress.next_attempt.map_or(wait, |time| wait.min(time.since(now.monotonic)));
            self.volumes.insert(found.name.to_owned(), progress);
        }
        (attempts, wait)
    }

    /// Returns whether to [`record`] the outcome.
    pub fn end(&mut self, attempt: &Attempt, outcome: &Outcome, now: Now) -> bool {
        let Some(progress) = self.volumes.get_mut(&attempt.volume) else { return true };
        progress.failures = if *outcome == Outcome::Saved { 0 } else { progress.failures.saturating_add(1) };
        let late_delay = Milliseconds(LATE_DELAY.0.saturating_mul(2_u64.saturating_pow(progress.failures)));
        let delay = if progress.owed.is_late { late_delay.min(MAX_LATE_DELAY) } else { RETRY_DELAY };
        // Also after a success, because its record may be lost.
        progress.next_attempt = Some(now.monotonic + delay);
        !matches!(outcome, Outcome::Failed(_)) || progress.owed.is_late || progress.failures >= MAX_QUIET_ATTEMPTS
    }
}

/// The command that stores the outcome of a scheduled or a manual attempt. `None` if the state has a newer one.
#[must_use]
pub fn record(state: &State, Attempt { volume, due }: &Attempt, outcome: &Outcome) -> Option<Command> {
    let last = state.volumes.get(volume).and_then(|home| home.backup.as_ref());
    if last.is_some_and(|last| last.due > *due) {
        return None;
    }
    let problem = match outcome {
        Outcome::Saved => None,
        Outcome::Failed(reason) | Outcome::Impossible(reason) => Some(reason.clone()),
    };
    let is_kept = problem.is_some() && state.controllers_support(PROTOCOL_0_3);
    let succeeded = last.and_then(LastBackup::last_success).filter(|_| is_kept);
    let change = VolumeChange::BackUp(LastBackup { due: *due, problem, succeeded });
    Some(Command::ChangeVolume { name: volume.clone(), change })
}
