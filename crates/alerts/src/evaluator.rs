//! Pure. Decides when a problem has lasted long enough for an alert, and when it has been absent long enough.
//!
//! The timers are only in the leader's memory. A new leader starts them again, which delays a message and never repeats one.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::alert::{AlertKind, Problem, Severity};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Milliseconds, Timestamp};
use stack_planner::State;
use stack_planner::alerts::{AlertChange, AlertUpdate};

use crate::rules::Finding;

/// Multiples of the delay: the planner needs time to replace a task, and a new one to pull its image and become healthy.
const MISSING_FACTOR: u64 = 2;
const STARTING_FACTOR: u64 = 10;
/// The number of alerts that open in one log entry.
const MAX_FIRING: usize = 100;

#[derive(Debug, Clone, Copy)]
struct Timers {
    /// When it was first seen, or last made progress.
    since: Timestamp,
    progress: u32,
    /// Since when it has been more than a slow start.
    failing: Option<Timestamp>,
    critical: Option<Timestamp>,
    /// Since when it has differed from its open alert, at its present severity.
    changed: Option<Timestamp>,
}

/// Details such as a count of restarts change all the time, and are not worth a log entry.
fn is_changed(old: &Problem, new: &Problem) -> bool {
    let count = |problem: &Problem| problem.consequences.len() + problem.omitted as usize;
    (old.severity, old.kind, &old.summary, count(old)) != (new.severity, new.kind, &new.summary, count(new))
}

/// Whether it is a further failure under the same key.
fn is_recurrence(old: &Problem, new: &Problem) -> bool {
    new.kind == AlertKind::ReleaseFailed && new.since > old.since
}

#[derive(Debug, Clone, Default)]
pub struct Evaluator {
    present: BTreeMap<String, Timers>,
    /// Since when the problem of each open alert has been absent.
    absent: BTreeMap<String, Timestamp>,
}

impl Evaluator {
    /// Whether only a change of the state, or one of the slow rules, can give it anything to do.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.present.is_empty() && self.absent.is_empty()
    }

    /// The change to propose, if any. It is repeated until the state has it.
    pub fn evaluate(&mut self, state: &State, findings: Vec<Finding>, now: Timestamp) -> Option<AlertChange> {
        let (alerts, can_update) = (&state.alerts, state.controllers_support(PROTOCOL_0_4));
        let has_lasted =
            |since: Timestamp, factor: u64| now.since(since) >= Milliseconds(alerts.settings.delay.0 * factor);
        // An alert stays open while its problem is the consequence of another one.
        let found: BTreeSet<&String> = findings.iter().flat_map(Finding::keys).collect();
        let absent = alerts.open.keys().filter(|key| !found.contains(key));
        self.absent =
            absent.map(|key| (key.clone(), self.absent.get(key).map_or(now, |since| now.min(*since)))).collect();
        let resolved = self.absent.iter().filter(|(_, since)| has_lasted(**since, 1));
        let resolved: Vec<String> = resolved.map(|(key, _)| key.clone()).collect();

        let (before, mut firing, mut updated) = (std::mem::take(&mut self.present), Vec::new(), Vec::new());
        for Finding { problem, starting, .. } in findings {
            let known = before.get(&problem.key);
            let progress = starting.unwrap_or(0).max(known.map_or(0, |known| known.progress));
            let continued = |since: Option<Timestamp>| since.map_or(now, |since| since.min(now));
            let outdated = alerts.open.get(&problem.key).map(|open| &open.alert.problem);
            let outdated =
                outdated.filter(|old| can_update && old.severity >= problem.severity && is_changed(old, &problem));
            let steady = known.filter(|known| known.critical.is_some() == (problem.severity == Severity::Critical));
            let timers = Timers {
                changed: outdated.map(|_| continued(steady.and_then(|known| known.changed))),
                since: continued(known.filter(|known| known.progress == progress).map(|known| known.since)),
                progress,
                failing: starting.is_none().then(|| continued(known.and_then(|known| known.failing))),
                critical: (problem.severity == Severity::Critical)
                    .then(|| continued(known.and_then(|known| known.critical))),
            };
            self.present.insert(problem.key.clone(), timers);
            let factor = if problem.kind == AlertKind::MissingReplicas { MISSING_FACTOR } else { 1 };
            let is_silenced = alerts.silenced_until(&problem, now).is_some();
            let is_due = match alerts.open.get(&problem.key).map(|open| &open.alert) {
                None => {
                    timers.failing.is_some_and(|since| has_lasted(since, factor))
                        || has_lasted(timers.since, STARTING_FACTOR)
                }
                Some(alert) if alert.problem.severity < problem.severity => {
                    let factor = if starting.is_some() { STARTING_FACTOR } else { factor };
                    timers.critical.is_some_and(|since| has_lasted(since, factor))
                }
                // A problem that was critical only during a silence is the warning that receivers already have.
                Some(alert) => {
                    let is_known = alerts.open.get(&problem.key).is_some_and(|open| open.was_sent);
                    !alert.notified && !is_silenced && (!is_known || problem.severity == Severity::Critical)
                }
            };
            if is_due && firing.len() < MAX_FIRING {
                firing.push(problem.truncated());
            } else if let Some(old) = outdated.filter(|_| timers.changed.is_some_and(|since| has_lasted(since, 1))) {
                let notify = is_recurrence(old, &problem);
                if !(notify && is_silenced) && updated.len() < MAX_FIRING {
                    updated.push(AlertUpdate { problem: problem.truncated(), notify });
                }
            }
        }
        (!firing.is_empty() || !resolved.is_empty() || !updated.is_empty()).then_some(AlertChange::Evaluate {
            generation: alerts.generation,
            firing,
            resolved,
            updated,
        })
    }
}
