//! The leader evaluates the alert rules, and delivers notifications. Each receiver has a task of its own, so one that hangs delays
//! nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_alerts::message::Message;
use stack_alerts::{Evaluator, Sender, rules};
use stack_api::alerts::ResourceReport;
use stack_faults::Backoff;
use stack_model::alert::{AlertReceiver, DiskUsage};
use stack_model::node::PROTOCOL_0_3;
use stack_model::{NodeId, TaskId};
use stack_planner::alerts::{AlertChange, Observations};
use stack_planner::{Command, State};
use tokio::task::{AbortHandle, JoinSet};

use super::{Control, RETRY};

const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);
/// Backups become overdue and certificates expire without a change of the state.
const IDLE_EVALUATION_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after an evaluation is at least this multiple of its duration, which limits its share of a core in a large cluster.
const PAUSE_FACTOR: u32 = 100;
/// A controller must be silent for this long while its node is up. A host that dies is silent to both, but not at the same moment.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A disk stays nearly full until it is this far below the threshold.
const DISK_HYSTERESIS_PERCENT: u8 = 2;
/// The number of notifications in one message.
const MAX_BATCH: usize = 100;
/// The pause after a message. Slack accepts one each second.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_DELIVERY_BACKOFF: Duration = Duration::from_secs(300);

/// Pure. A new leader keeps what the state has until a host reports. Only a new percentage is worth a log entry.
fn full_disks(state: &State, reported: &BTreeMap<NodeId, ResourceReport>) -> BTreeMap<NodeId, DiskUsage> {
    let (known, threshold) = (&state.alerts.observations.full_disks, state.alerts.settings.disk_percent);
    let disks = state.nodes.keys().filter_map(|node| {
        let known = known.get(node);
        let disk = reported.get(node).and_then(|report| report.disk.as_ref());
        let disk = disk.filter(|disk| known.is_none_or(|known| known.percent != disk.percent)).or(known)?;
        let margin = if known.is_some() { DISK_HYSTERESIS_PERCENT } else { 0 };
        (disk.percent.saturating_add(margin) >= threshold).then(|| (*node, disk.clone()))
    });
    disks.collect()
}

/// Pure. A node speaks only for its own tasks.
fn oom_kills(state: &State, reported: &BTreeMap<NodeId, ResourceReport>) -> BTreeSet<TaskId> {
    let node_of = |task: &TaskId| state.tasks.get(task).map(|task| task.node);
    let known = state.alerts.observations.oom_kills.iter();
    let kept = known.filter(|task| node_of(task).is_some_and(|node| !reported.contains_key(&node)));
    let new =
        reported.values().flat_map(|report| report.oom_kills.iter().filter(|task| node_of(task) == Some(report.node)));
    kept.chain(new).copied().collect()
}

impl Control {
    /// Records a node's report. Only counts while this controller is the leader.
    pub(crate) fn note_resources(&self, report: ResourceReport) {
        self.inner.resources.lock().insert(report.node, report);
    }

    async fn change_alerts(&self, change: AlertChange) -> bool {
        let result = self.inner.store.propose(&Command::ChangeAlerts { change }).await;
        result.inspect_err(|error| tracing::debug!(%error, "could not commit a change of alerts")).is_ok()
    }

    fn observe(&self, state: &State, silent_since: &mut BTreeMap<NodeId, Instant>) -> Observations {
        let heard = self.inner.store.membership().heard;
        let silent =
            state.controllers.iter().filter(|(node, one)| state.is_up(**node) && !heard.contains(&one.raft_id));
        *silent_since =
            silent.map(|(node, _)| (*node, silent_since.get(node).copied().unwrap_or_else(Instant::now))).collect();
        let known = &state.alerts.observations.silent_controllers;
        let silent =
            silent_since.iter().filter(|(node, since)| known.contains(node) || since.elapsed() >= SILENCE_TIMEOUT);
        let silent_controllers: BTreeSet<NodeId> = silent.map(|(node, _)| *node).collect();
        let reported = self.inner.resources.lock();
        Observations {
            full_disks: full_disks(state, &reported),
            oom_kills: oom_kills(state, &reported),
            silent_controllers,
        }
    }

    pub(super) async fn evaluate_alerts(self) {
        self.inner.resources.lock().clear();
        let (mut evaluator, mut silent_since) = (Evaluator::default(), BTreeMap::new());
        let (mut pause, mut last) = (EVALUATION_INTERVAL, None::<(u64, Instant)>);
        loop {
            tokio::time::sleep(pause).await;
            let (state, now) = (self.inner.store.state(), self.inner.store.time());
            if !state.controllers_support(PROTOCOL_0_3) {
                continue;
            }
            let observations = self.observe(&state, &mut silent_since);
            if observations != state.alerts.observations {
                self.change_alerts(AlertChange::Observe(observations)).await;
            }
            let is_current =
                |(revision, at): (u64, Instant)| revision == state.revision && at.elapsed() < IDLE_EVALUATION_INTERVAL;
            if evaluator.is_idle() && last.is_some_and(is_current) {
                continue;
            }
            let (started, alerts) = (Instant::now(), Arc::clone(&state.alerts));
            last = Some((state.revision, started));
            let findings = tokio::task::spawn_blocking(move || rules::find(&state, now)).await;
            pause = (started.elapsed() * PAUSE_FACTOR).clamp(EVALUATION_INTERVAL, IDLE_EVALUATION_INTERVAL / 4);
            let Ok(findings) = findings.inspect_err(|error| {
                tracing::error!(error = stack_api::error::full_text(&error), "the alert rules failed")
            }) else {
                continue;
            };
            if let Some(change) = evaluator.evaluate(&alerts, findings, now) {
                self.change_alerts(change).await;
            }
        }
    }

    pub(super) async fn deliver_alerts(self) {
        let (mut states, mut tasks) = (self.inner.store.watch(), JoinSet::new());
        let mut running: BTreeMap<String, (AlertReceiver, AbortHandle)> = BTreeMap::new();
        loop {
            let alerts = Arc::clone(&states.borrow_and_update().alerts);
            let is_outdated = |name: &String, (target, _): &mut (AlertReceiver, AbortHandle)| {
                alerts.receivers.get(name).is_none_or(|receiver| receiver.target != *target)
            };
            running.extract_if(.., is_outdated).for_each(|(_, (_, task))| task.abort());
            while tasks.try_join_next().is_some() {}
            for (name, receiver) in &alerts.receivers {
                running.entry(name.clone()).or_insert_with(|| {
                    let (control, name, sender) = (self.clone(), name.clone(), Sender::new(receiver.target.clone()));
                    let task = match receiver.target {
                        AlertReceiver::Heartbeat { interval, .. } => {
                            tasks.spawn(control.send_heartbeats(name, sender, interval.to_duration()))
                        }
                        AlertReceiver::Webhook { .. } | AlertReceiver::Mail(_) => {
                            tasks.spawn(control.send_notifications(name, sender))
                        }
                    };
                    (receiver.target.clone(), task)
                });
            }
            if states.wait_for(|state| !Arc::ptr_eq(&state.alerts, &alerts)).await.is_err() {
                return;
            }
        }
    }

    /// The state with all entries of the previous leader, unless this controller has lost its quorum.
    async fn confirmed_state(&self) -> Option<Arc<State>> {
        self.inner.store.read_barrier().await.ok().map(|()| self.inner.store.state())
    }

    async fn send_notifications(self, name: String, mut sender: Sender) {
        let mut states = self.inner.store.watch();
        let mut backoff = Backoff::new(2 * MESSAGE_INTERVAL, MAX_DELIVERY_BACKOFF);
        while states.wait_for(|state| state.alerts.undelivered(&name).next().is_some()).await.is_ok() {
            let Some(state) = self.confirmed_state().await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            let batch: Vec<_> = state.alerts.undelivered(&name).take(MAX_BATCH).cloned().collect();
            let Some(up_to) = batch.last().map(|last| last.id) else { continue };
            let message = Message::new(cluster_id(&state), &state.alerts.settings, batch);
            drop(state);
            let error = sender.send(&message).await.err().map(|error| error.to_string());
            let pause = if error.is_some() {
                backoff.next_delay()
            } else {
                backoff.reset();
                MESSAGE_INTERVAL
            };
            self.record_delivery(&name, up_to, error).await;
            tokio::time::sleep(pause).await;
        }
    }

    async fn send_heartbeats(self, name: String, mut sender: Sender, interval: Duration) {
        let mut ticks = tokio::time::interval(interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let Some(state) = self.confirmed_state().await else { continue };
            let result = sender.send(&Message::test(cluster_id(&state), &state.alerts.settings)).await;
            self.record_delivery(&name, 0, result.err().map(|error| error.to_string())).await;
        }
    }

    /// Returns once the state has the result, because the message would be sent again without it.
    async fn record_delivery(&self, name: &str, up_to: u64, error: Option<String>) {
        let alerts = Arc::clone(&self.inner.store.state().alerts);
        let Some(known) = alerts.receivers.get(name) else { return };
        let is_progress = error.is_none() && (up_to > known.delivered || known.last_success.is_none());
        if !is_progress && known.error == error {
            return;
        }
        match &error {
            Some(error) => tracing::warn!(receiver = name, error, "could not reach a receiver of alerts; retrying"),
            None => tracing::info!(receiver = name, "reached a receiver of alerts"),
        }
        let change = AlertChange::Delivery { receiver: name.to_owned(), up_to, error };
        while !self.change_alerts(change.clone()).await {
            tokio::time::sleep(RETRY).await;
        }
    }
}

pub(crate) fn cluster_id(state: &State) -> &str {
    state.identity.as_ref().map_or("", |identity| &identity.cluster_id)
}
