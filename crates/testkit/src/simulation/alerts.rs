//! Alerts with the real rules. The leader's decisions may be lost or late, like its plans.
//!
//! Invariants: the notifications of one cause alternate between firing and resolved, except for a worsening.
//! In the end each problem has an open alert, each open alert has a problem, and the receiver lacks nothing.

use std::collections::BTreeMap;

use stack_alerts::rules;
use stack_model::alert::{
    AlertKind, AlertReceiver, AlertSettings, AlertStatus, ReceiverSecret, Severity, WebhookFormat,
};
use stack_model::{Milliseconds, Timestamp};
use stack_planner::Command;
use stack_planner::alerts::AlertChange;

use super::world::{Event, World};

const RECEIVER: &str = "pager";
const EVALUATION_INTERVAL: u64 = 1_000;

/// What the receiver knows.
#[derive(Debug, Default)]
pub(super) struct Pager {
    last_id: u64,
    /// With the time of a failed release.
    firing: BTreeMap<String, (Severity, Option<Timestamp>)>,
    evaluated_at: u64,
}

impl World {
    /// With faults, the delay is so short that they cause alerts.
    pub(super) fn set_up_alerts(&mut self) -> Result<(), String> {
        if self.pager.is_none() {
            return Ok(());
        }
        let defaults = AlertSettings::default();
        let delay = if self.troubled { Milliseconds(1_500) } else { defaults.delay };
        let target =
            Some(AlertReceiver::Webhook { format: WebhookFormat::Generic, url: ReceiverSecret(String::new()) });
        self.must(Command::ChangeAlerts { change: AlertChange::Settings(AlertSettings { delay, ..defaults }) })?;
        self.must(Command::ChangeAlerts { change: AlertChange::Receiver { name: RECEIVER.to_owned(), target } })
    }

    fn propose_alerts(&mut self, change: AlertChange) {
        let (term, command, delay) =
            (self.leader.term, Box::new(Command::ChangeAlerts { change }), self.message_delay());
        self.schedule(delay, Event::ProposalLands { term, command, late: false });
    }

    pub(super) fn evaluate_alerts(&mut self) -> Result<(), String> {
        let Some(pager) = self.pager.as_mut().filter(|pager| self.now >= pager.evaluated_at + EVALUATION_INTERVAL)
        else {
            return Ok(());
        };
        pager.evaluated_at = self.now;
        let mut up_to = None;
        for notification in self.state.alerts.undelivered(RECEIVER) {
            up_to = Some(notification.id);
            // A delivery is repeated until the state has its result.
            if notification.id <= pager.last_id {
                continue;
            }
            pager.last_id = notification.id;
            self.summary.notifications += 1;
            let problem = &notification.alert.problem;
            let is_new = match notification.status {
                AlertStatus::Firing => {
                    let failed_at = problem.since.filter(|_| problem.kind == AlertKind::ReleaseFailed);
                    let known = pager.firing.insert(problem.key.clone(), (problem.severity, failed_at));
                    known.is_none_or(|(severity, time)| severity < problem.severity || time < failed_at)
                }
                AlertStatus::Resolved => pager.firing.remove(&problem.key).is_some(),
            };
            if !is_new {
                return Err(format!("the receiver is told twice: {notification:?}"));
            }
        }
        // An improvement is not sent.
        for (key, (severity, _)) in &mut pager.firing {
            *severity =
                self.state.alerts.open.get(key).map_or(*severity, |open| open.alert.problem.severity.min(*severity));
        }
        if let Some(up_to) = up_to {
            self.propose_alerts(AlertChange::Delivery { receiver: RECEIVER.to_owned(), up_to, error: None });
        }
        if self.troubled && self.dice.chance(10) {
            let duration = Milliseconds(self.dice.between(1_000, 8_000));
            self.propose_alerts(AlertChange::Silence { kind: None, subject: None, duration, comment: None });
        }
        let now = self.leader_clock();
        if let Some(change) = self.leader.alerts.evaluate(&self.state, rules::find(&self.state, now), now) {
            self.propose_alerts(change);
        }
        Ok(())
    }

    pub(super) fn check_alerts(&self) -> Result<(), String> {
        let Some(pager) = &self.pager else { return Ok(()) };
        let findings = rules::find(&self.state, self.leader_clock());
        if let Some(finding) = findings.iter().find(|finding| !pager.firing.contains_key(&finding.problem.key)) {
            return Err(format!("the receiver does not know of {:?}", finding.problem));
        }
        let is_found = |key: &&String| findings.iter().flat_map(rules::Finding::keys).any(|found| found == *key);
        if let Some(key) = pager.firing.keys().find(|key| !is_found(key)) {
            return Err(format!("the alert {key} was never resolved"));
        }
        self.state.alerts.undelivered(RECEIVER).next().map_or(Ok(()), |left| Err(format!("undelivered: {left:?}")))
    }
}
