//! Pure. The open alerts, and the notifications that receivers have yet to get.
//!
//! Both are replicated, so a new leader neither repeats nor loses a message. The rules are in `stack-alerts`: only the leader evaluates
//! them, so they can change without a new protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stack_model::alert::{
    Alert, AlertKind, AlertReceiver, AlertSettings, AlertStatus, BrokenPath, DiskUsage, HostProblem, Notification,
    PortConflict, Problem, Silence, Suspicion,
};
use stack_model::{Milliseconds, NodeId, TaskId, Timestamp};

use crate::rejected::Rejected;
use crate::state::State;

/// The number of delivered notifications that are kept as a history.
const MAX_DELIVERED: usize = 100;
/// A receiver that is further behind loses the oldest ones.
const MAX_NOTIFICATIONS: usize = 2_000;
const MAX_RECEIVERS: usize = 20;
const MAX_SILENCES: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alerts {
    pub settings: AlertSettings,
    pub receivers: BTreeMap<String, Receiver>,
    pub silences: Vec<Silence>,
    pub observations: Observations,
    /// The steps of the leader that fail or have panicked, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_steps: BTreeMap<String, String>,
    /// The backends of routes that accept no connections, as `stack/service:port`, and since when.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refusing_upstreams: BTreeMap<String, Timestamp>,
    /// By the key of their problem.
    pub open: BTreeMap<String, Arc<OpenAlert>>,
    /// The revision that last changed `open`.
    pub generation: u64,
    /// The revision of the last change. Once it is set, the log has entries that earlier releases cannot read.
    pub revision: u64,
    /// Oldest first.
    pub outbox: VecDeque<Arc<Outgoing>>,
    /// The last id of an alert or a notification.
    pub last_id: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAlert {
    pub alert: Alert,
    /// Receivers know of it, so they are told of its resolution even during a silence.
    pub was_sent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    pub notification: Notification,
    /// A new receiver, which alone is told of an alert that was open before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_for: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    pub target: AlertReceiver,
    /// It has all notifications up to this id.
    pub delivered: u64,
    pub last_success: Option<Timestamp>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// What only the leader knows, so that every controller shows the same problems.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Observations {
    pub full_disks: BTreeMap<NodeId, DiskUsage>,
    /// Synchronous volumes, which have a size of their own.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub full_volumes: BTreeMap<String, DiskUsage>,
    /// The OOM killer has recently killed one of their processes, which need not have ended the container.
    pub oom_kills: BTreeSet<TaskId>,
    /// Their nodes are up, but they do not respond to Raft.
    pub silent_controllers: BTreeSet<NodeId>,
    /// Their nodes are up, and the group has fewer voters than it should.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_votes: BTreeSet<NodeId>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub low_memory: BTreeSet<NodeId>,
    /// The chains of other firewalls that drop the traffic of containers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub blocking_chains: BTreeMap<NodeId, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub proxy_problems: BTreeMap<NodeId, String>,
    /// Each with the node that has probed it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub broken_paths: BTreeSet<(NodeId, BrokenPath)>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub port_conflicts: BTreeSet<(NodeId, PortConflict)>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub suspects: BTreeMap<NodeId, Suspicion>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_problems: BTreeMap<NodeId, Vec<HostProblem>>,
}

impl Observations {
    /// The nodes that get a new task only if no other node fits.
    pub(crate) fn impaired(&self) -> impl Iterator<Item = NodeId> {
        self.low_memory.iter().chain(self.blocking_chains.keys()).chain(self.suspects.keys()).copied()
    }

    pub(crate) fn is_impaired(&self, node: NodeId) -> bool {
        self.low_memory.contains(&node) || self.blocking_chains.contains_key(&node) || self.suspects.contains_key(&node)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AlertChange {
    Settings(AlertSettings),
    /// Creates or replaces (`Some`) or removes (`None`) a receiver.
    Receiver {
        name: String,
        target: Option<AlertReceiver>,
    },
    Silence {
        kind: Option<AlertKind>,
        subject: Option<String>,
        duration: Milliseconds,
        comment: Option<String>,
    },
    EndSilence {
        id: u64,
    },
    Observe(Observations),
    FailedSteps(BTreeMap<String, String>),
    RefusingUpstreams(BTreeSet<String>),
    /// The leader's decisions. They are ignored if the open alerts have changed since `generation`.
    Evaluate {
        generation: u64,
        firing: Vec<Problem>,
        resolved: Vec<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        updated: Vec<AlertUpdate>,
    },
    /// The result of an attempt to send the notifications up to an id.
    Delivery {
        receiver: String,
        up_to: u64,
        error: Option<String>,
    },
}

/// The present state of an open alert's problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlertUpdate {
    pub problem: Problem,
    pub notify: bool,
}

impl AlertChange {
    /// Whether release 0.3 can read it.
    #[must_use]
    pub fn is_in_0_3(&self) -> bool {
        match self {
            Self::FailedSteps(_) | Self::RefusingUpstreams(_) => false,
            Self::Observe(observations) => {
                let has_newer = !observations.missing_votes.is_empty() || !observations.host_problems.is_empty();
                !has_newer && observations.impaired().next().is_none()
            }
            Self::Evaluate { updated, .. } => updated.is_empty(),
            Self::Settings(_)
            | Self::Receiver { .. }
            | Self::Silence { .. }
            | Self::EndSilence { .. }
            | Self::Delivery { .. } => true,
        }
    }

    /// Whether an operator makes it. The others are the leader's.
    #[must_use]
    pub const fn is_by_operator(&self) -> bool {
        match self {
            Self::Settings(_) | Self::Receiver { .. } | Self::Silence { .. } | Self::EndSilence { .. } => true,
            Self::Observe(_)
            | Self::FailedSteps(_)
            | Self::RefusingUpstreams(_)
            | Self::Evaluate { .. }
            | Self::Delivery { .. } => false,
        }
    }
}

impl Alerts {
    #[must_use]
    pub const fn is_untouched(&self) -> bool {
        self.revision == 0
    }

    /// The end of the longest silence that matches.
    #[must_use]
    pub fn silenced_until(&self, problem: &Problem, now: Timestamp) -> Option<Timestamp> {
        self.silences.iter().filter(|silence| silence.matches(problem, now)).map(|silence| silence.until).max()
    }

    /// The notifications that a receiver lacks, oldest first.
    pub fn undelivered<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Notification> {
        let receiver = self.receivers.get(name).filter(|receiver| !receiver.target.is_heartbeat());
        let delivered = receiver.map_or(u64::MAX, |receiver| receiver.delivered);
        let newer = self.outbox.range(self.outbox.partition_point(|one| one.notification.id <= delivered)..);
        newer.filter(move |one| one.only_for.as_ref().is_none_or(|only| only == name)).map(|one| &one.notification)
    }

    const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn notify(&mut self, status: AlertStatus, alert: Alert, time: Timestamp, only_for: Option<String>) {
        let notification = Notification { id: self.next_id(), time, status, alert };
        self.outbox.push_back(Arc::new(Outgoing { notification, only_for }));
    }

    fn prune(&mut self, now: Timestamp) {
        self.silences.retain(|silence| now < silence.until);
        let first_needed = self.receivers.keys().filter_map(|name| Some(self.undelivered(name).next()?.id)).min();
        let delivered = self.outbox.partition_point(|one| first_needed.is_none_or(|id| one.notification.id < id));
        let surplus = delivered.saturating_sub(MAX_DELIVERED).max(self.outbox.len().saturating_sub(MAX_NOTIFICATIONS));
        self.outbox.drain(..surplus);
    }

    fn put_receiver(&mut self, name: String, target: AlertReceiver, now: Timestamp) -> Result<(), Rejected> {
        let known = self.receivers.get_mut(&name);
        // A corrected receiver gets what it has missed.
        if let Some(known) = known.filter(|known| known.target.is_heartbeat() == target.is_heartbeat()) {
            if known.target != target {
                (known.target, known.last_success, known.error) = (target, None, None);
            }
            return Ok(());
        }
        if self.receivers.len() >= MAX_RECEIVERS && !self.receivers.contains_key(&name) {
            return Err(too_many("receiver", MAX_RECEIVERS));
        }
        let sent = self.open.values().filter(|open| open.was_sent && !target.is_heartbeat());
        let sent: Vec<Alert> = sent.map(|open| open.alert.clone()).collect();
        self.receivers
            .insert(name.clone(), Receiver { target, delivered: self.last_id, last_success: None, error: None });
        sent.into_iter().for_each(|alert| self.notify(AlertStatus::Firing, alert, now, Some(name.clone())));
        Ok(())
    }

    fn update(&mut self, AlertUpdate { problem, notify }: AlertUpdate, now: Timestamp) {
        let Some(open) = self.open.get_mut(&problem.key).map(Arc::make_mut) else { return };
        open.alert.problem = problem;
        if notify {
            (open.alert.notified, open.was_sent) = (true, true);
            let alert = open.alert.clone();
            self.notify(AlertStatus::Firing, alert, now, None);
        }
    }

    fn fire(&mut self, problem: Problem, now: Timestamp) {
        let known = self.open.get(&problem.key).cloned();
        if known.as_ref().is_some_and(|open| open.alert.notified && open.alert.problem.severity >= problem.severity) {
            return;
        }
        let notified = self.silenced_until(&problem, now).is_none();
        let (id, opened_at) =
            known.as_ref().map_or_else(|| (self.next_id(), now), |open| (open.alert.id, open.alert.opened_at));
        let alert = Alert { id, opened_at, notified, problem };
        if notified {
            self.notify(AlertStatus::Firing, alert.clone(), now, None);
        }
        let was_sent = notified || known.is_some_and(|open| open.was_sent);
        self.open.insert(alert.problem.key.clone(), Arc::new(OpenAlert { alert, was_sent }));
    }
}

fn too_many(what: &str, max: usize) -> Rejected {
    Rejected::NotPossible { action: format!("add a {what}"), reason: format!("the limit is {max}; remove one first") }
}

/// Returns whether anything changed.
pub(crate) fn change(state: &mut State, change: AlertChange, by: Option<&String>) -> Result<bool, Rejected> {
    let (revision, now, mut alerts) = (state.revision, state.time, Alerts::clone(&state.alerts));
    alerts.prune(now);
    match change {
        AlertChange::Settings(settings) => alerts.settings = settings,
        AlertChange::Receiver { name, target: Some(target) } => alerts.put_receiver(name, target, now)?,
        AlertChange::Receiver { name, target: None } => {
            alerts.receivers.remove(&name).ok_or(Rejected::UnknownReceiver { name })?;
        }
        AlertChange::Silence { .. } if alerts.silences.len() >= MAX_SILENCES => {
            return Err(too_many("silence", MAX_SILENCES));
        }
        AlertChange::Silence { kind, subject, duration, comment } => {
            let (until, by) = (now + duration, by.cloned());
            alerts.silences.push(Silence { id: revision, kind, subject, until, by, comment });
        }
        AlertChange::EndSilence { id } => {
            let index = alerts.silences.iter().position(|silence| silence.id == id);
            alerts.silences.remove(index.ok_or(Rejected::UnknownSilence { id })?);
        }
        AlertChange::Observe(observations) => alerts.observations = observations,
        AlertChange::FailedSteps(steps) => alerts.failed_steps = steps,
        AlertChange::RefusingUpstreams(upstreams) => {
            alerts.refusing_upstreams.retain(|upstream, _| upstreams.contains(upstream));
            upstreams.into_iter().for_each(|upstream| _ = alerts.refusing_upstreams.entry(upstream).or_insert(now));
        }
        AlertChange::Evaluate { generation, .. } if generation != alerts.generation => return Ok(false),
        AlertChange::Evaluate { firing, resolved, updated, .. } => {
            updated.into_iter().for_each(|update| alerts.update(update, now));
            firing.into_iter().for_each(|problem| alerts.fire(problem, now));
            for key in resolved {
                if let Some(open) = alerts.open.remove(&key).filter(|open| open.was_sent) {
                    alerts.notify(AlertStatus::Resolved, open.alert.clone(), now, None);
                }
            }
            if alerts.open != state.alerts.open {
                alerts.generation = revision;
            }
        }
        AlertChange::Delivery { receiver, up_to, error } => {
            let Some(receiver) = alerts.receivers.get_mut(&receiver) else { return Ok(false) };
            if error.is_none() {
                (receiver.delivered, receiver.last_success) = (receiver.delivered.max(up_to), Some(now));
            }
            receiver.error = error;
        }
    }
    alerts.prune(now);
    let is_changed = alerts != *state.alerts || alerts.is_untouched();
    if is_changed {
        state.alerts = Arc::new(Alerts { revision, ..alerts });
    }
    Ok(is_changed)
}

/// After a restore, receivers may have seen ids of the lost entries.
pub(crate) fn skip_ids(state: &mut State, now: Timestamp) {
    if !state.alerts.is_untouched() {
        let alerts = Arc::make_mut(&mut state.alerts);
        alerts.last_id = alerts.last_id.max(now.0);
    }
}
