//! Pure. The built-in rules. Each finds problems and names their possible causes; [`find`] groups them by cause.

mod certificates;
mod copies;
mod data;
mod failover;
mod gaps;
mod hosts;
mod notices;
mod paths;
mod ports;
mod releases;
mod services;
mod upgrade;

use std::collections::BTreeMap;

use stack_model::alert::{AlertKind, Consequence, Problem, Severity};
use stack_model::{Milliseconds, ServiceKey, StackName, Timestamp};
use stack_planner::State;

pub use self::hosts::{MAX_VOTERS, STEP_HINT, STEP_KEY, is_voting, public_part};
pub use self::notices::notices;
pub use self::paths::broken_paths;
pub use self::ports::port_conflicts;
use crate::one_line;

const MAX_DETAILS: usize = 5;
const MAX_LINE_CHARACTERS: usize = 400;
const HOUR: Milliseconds = Milliseconds::from_seconds(3600);
const DAY: Milliseconds = Milliseconds::from_seconds(24 * 3600);

/// A problem, with what decides when it is reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub problem: Problem,
    /// Set while replicas are missing only because they are starting, which is normal unless it makes no progress. The number grows
    /// with that progress.
    pub starting: Option<u32>,
    /// The keys of the problems that would explain it, the likeliest first.
    causes: Vec<String>,
}

impl Finding {
    fn new(key: String, kind: AlertKind, subject: &str, summary: String, hint: String) -> Self {
        let problem = Problem {
            key,
            kind,
            severity: Severity::Warning,
            subject: subject.to_owned(),
            stack: None,
            service: None,
            summary,
            details: Vec::new(),
            consequences: Vec::new(),
            omitted: 0,
            hint,
            since: None,
        };
        Self { problem, starting: None, causes: Vec::new() }
    }

    fn of_stack(mut self, stack: Option<&StackName>) -> Self {
        self.problem.stack = stack.cloned();
        self
    }

    fn critical_if(mut self, is_critical: bool) -> Self {
        if is_critical {
            self.problem.severity = Severity::Critical;
        }
        self
    }

    fn since(mut self, time: Option<Timestamp>) -> Self {
        self.problem.since = time;
        self
    }

    fn details(mut self, lines: impl IntoIterator<Item = String>) -> Self {
        let room = MAX_DETAILS.saturating_sub(self.problem.details.len());
        self.problem.details.extend(lines.into_iter().take(room).map(|line| one_line(&line, MAX_LINE_CHARACTERS)));
        self
    }

    fn caused_by(mut self, keys: impl IntoIterator<Item = String>) -> Self {
        self.causes.extend(keys);
        self
    }

    /// Whether replicas are only starting while others serve. That is no problem until it has an alert.
    #[must_use]
    pub fn is_harmless_start(&self) -> bool {
        self.starting.is_some() && self.problem.severity < Severity::Critical
    }

    /// Its own key, and those of its consequences.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.problem.key).chain(self.problem.consequences.iter().map(|consequence| &consequence.key))
    }
}

fn host_key(name: &str) -> String {
    format!("host:{name}")
}

/// One key for all kinds, because missing replicas, a crash loop and an OOM kill are often stages of one fault.
fn service_key(service: &ServiceKey) -> String {
    format!("service:{service}")
}

/// The current problems, one for each cause, critical ones first.
#[must_use]
pub fn find(state: &State, now: Timestamp) -> Vec<Finding> {
    let mut findings = BTreeMap::new();
    let all = hosts::find(state)
        .into_iter()
        .chain(paths::find(state))
        .chain(ports::find(state))
        .chain(services::find(state, now))
        .chain(data::find(state, now))
        .chain(failover::find(state, now))
        .chain(upgrade::find(state))
        .chain(copies::find(state));
    findings.extend(all.chain(certificates::find(state, now)).map(|found| (found.problem.key.clone(), found)));
    releases::add(state, now, &mut findings);
    let mut causes = group(&findings);
    causes.sort_by_key(|found| (std::cmp::Reverse(found.problem.severity), found.problem.kind));
    causes
}

fn group(findings: &BTreeMap<String, Finding>) -> Vec<Finding> {
    let mut roots = BTreeMap::<&String, Finding>::new();
    for (key, finding) in findings {
        let root = root_of(findings, finding);
        let group = &mut roots.entry(&root.problem.key).or_insert_with(|| root.clone()).problem;
        if *key == group.key {
            continue;
        }
        let Problem { severity, stack, summary, details, .. } = &finding.problem;
        let summary = details.first().map_or_else(|| summary.clone(), |detail| format!("{summary}: {detail}"));
        let summary = one_line(&summary, MAX_LINE_CHARACTERS);
        group.severity = group.severity.max(*severity);
        group.consequences.push(Consequence { key: key.clone(), stack: stack.clone(), summary });
    }
    roots.into_values().collect()
}

/// Follows the causes. A replica that is only starting explains no failure, because that would delay the alert.
fn root_of<'a>(findings: &'a BTreeMap<String, Finding>, finding: &'a Finding) -> &'a Finding {
    let mut chain = vec![finding];
    let mut last = finding;
    loop {
        let mut causes = last.causes.iter().filter_map(|key| findings.get(key));
        let Some(cause) = causes.find(|cause| cause.starting.is_none()) else { return last };
        if let Some(start) = chain.iter().position(|seen| seen.problem.key == cause.problem.key) {
            // All members of a cycle must choose the same one.
            return chain.into_iter().skip(start).min_by_key(|member| &member.problem.key).unwrap_or(cause);
        }
        chain.push(cause);
        last = cause;
    }
}
