//! The leader evaluates the alert rules, and delivers notifications. Each receiver has a task of its own, so one that hangs delays
//! nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_alerts::message::Message;
use stack_alerts::{Evaluator, Retry, Sender, rules};
use stack_api::alerts::ResourceReport;
use stack_faults::Backoff;
use stack_impact::standby::sync_size;
use stack_model::alert::{AlertReceiver, DiskUsage, HostProblem, Suspicion};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{NodeId, TaskId};
use stack_planner::alerts::{AlertChange, Observations};
use stack_planner::volumes::{inventory, standby};
use stack_planner::{Command, State};
use tokio::sync::watch;

use super::driver::{Next, Pass, Step, compute};
use super::jobs::Jobs;
use super::{Control, RETRY};

const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);
/// Backups become overdue and certificates expire without a change of the state.
const IDLE_EVALUATION_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after an evaluation is at least this multiple of its duration, which limits its share of a core in a large cluster.
const PAUSE_FACTOR: u32 = 100;
/// A controller must be silent for this long while its node is up. A host that dies is silent to both, but not at the same moment.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A new controller needs time to catch up before it gets its vote.
const VOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// A disk stays nearly full until it is this far below the threshold.
const DISK_HYSTERESIS_PERCENT: u8 = 2;
const MAX_TEXT_CHARACTERS: usize = 300;
const MAX_HOST_PROBLEMS: usize = 10;
/// The number of notifications in one message.
const MAX_BATCH: usize = 100;
/// The pause after a message. Slack accepts one each second.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_DELIVERY_BACKOFF: Duration = Duration::from_secs(300);

/// Pure. A new leader keeps what the state has until a host reports. Only a new percentage is worth a log entry.
fn if_full(state: &State, known: Option<&DiskUsage>, reported: Option<&DiskUsage>) -> Option<DiskUsage> {
    let is_new = |disk: &&DiskUsage| {
        known.is_none_or(|known| (known.percent, known.is_full()) != (disk.percent, disk.is_full()))
    };
    let disk = reported.filter(is_new).or(known)?;
    let margin = if known.is_some() { DISK_HYSTERESIS_PERCENT } else { 0 };
    (disk.percent.saturating_add(margin) >= state.alerts.settings.disk_percent || disk.is_full()).then(|| disk.clone())
}

/// Pure.
fn full_disks(state: &State, reported: &BTreeMap<NodeId, ResourceReport>) -> BTreeMap<NodeId, DiskUsage> {
    let of_node = |node: &NodeId| {
        let disk = reported.get(node).and_then(|report| report.disk.as_ref());
        Some((*node, if_full(state, state.alerts.observations.full_disks.get(node), disk)?))
    };
    state.nodes.keys().filter_map(of_node).collect()
}

/// Pure. A node speaks only for the volumes whose current data it has.
fn full_volumes(state: &State, reported: &BTreeMap<NodeId, ResourceReport>) -> BTreeMap<String, DiskUsage> {
    let known = &state.alerts.observations.full_volumes;
    let names = reported.values().flat_map(|report| report.volumes.keys()).chain(known.keys());
    let of_volume = |name: &String| {
        let node = standby::source(state, name)?;
        inventory::reported(state, name, node).filter(|copy| copy.is_image)?;
        let usage = reported.get(&node).and_then(|report| report.volumes.get(name));
        let usage = if_full(state, known.get(name), usage).filter(|_| sync_size(state, name).is_some())?;
        Some((name.clone(), usage))
    };
    names.filter(|_| state.controllers_support(PROTOCOL_0_4)).filter_map(of_volume).collect()
}

/// Pure. As [`full_disks`]. Controllers of 0.3 cannot store the result.
fn low_memory(state: &State, reported: &BTreeMap<NodeId, ResourceReport>) -> BTreeSet<NodeId> {
    let is_low = |node: &NodeId| {
        let was_low = state.alerts.observations.low_memory.contains(node);
        reported.get(node).map_or(was_low, |report| report.memory.is_some_and(|memory| memory.is_low(was_low)))
    };
    state.nodes.keys().copied().filter(is_low).filter(|_| state.controllers_support(PROTOCOL_0_4)).collect()
}

/// Pure. As [`low_memory`].
fn texts(
    state: &State,
    reported: &BTreeMap<NodeId, ResourceReport>,
    known: &BTreeMap<NodeId, String>,
    field: fn(&ResourceReport) -> Option<&String>,
) -> BTreeMap<NodeId, String> {
    let text = |node: &NodeId| {
        let text = reported.get(node).map_or(known.get(node), field)?;
        Some((*node, text.chars().take(MAX_TEXT_CHARACTERS).collect()))
    };
    state.nodes.keys().filter(|_| state.controllers_support(PROTOCOL_0_4)).filter_map(text).collect()
}

/// Pure. As [`low_memory`].
fn host_problems(state: &State, reported: &BTreeMap<NodeId, ResourceReport>) -> BTreeMap<NodeId, Vec<HostProblem>> {
    let short = |text: &String| text.chars().take(MAX_TEXT_CHARACTERS).collect();
    let limited = |one: &HostProblem| HostProblem {
        subject: short(&one.subject),
        text: short(&one.text),
        remedy: short(&one.remedy),
    };
    let of_node = |node: &NodeId| {
        let known = state.alerts.observations.host_problems.get(node);
        let problems = reported.get(node).map(|report| &report.problems).or(known).filter(|all| !all.is_empty())?;
        Some((*node, problems.iter().take(MAX_HOST_PROBLEMS).map(limited).collect()))
    };
    state.nodes.keys().filter(|_| state.controllers_support(PROTOCOL_0_4)).filter_map(of_node).collect()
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

/// Since when each node has had a condition.
#[derive(Default)]
struct Debounce(BTreeMap<NodeId, Instant>);

impl Debounce {
    /// Those of `present` that have lasted, or are `known` from the previous leader.
    fn lasting(&mut self, present: Vec<NodeId>, known: &BTreeSet<NodeId>, timeout: Duration) -> BTreeSet<NodeId> {
        self.0 =
            present.into_iter().map(|node| (node, self.0.get(&node).copied().unwrap_or_else(Instant::now))).collect();
        self.0
            .iter()
            .filter(|(node, since)| known.contains(node) || since.elapsed() >= timeout)
            .map(|(node, _)| *node)
            .collect()
    }
}

pub(super) struct Evaluation {
    suspects: watch::Receiver<BTreeMap<NodeId, Suspicion>>,
    /// A large cluster collects changes of them for this long, because each observation visits all nodes.
    hold: Duration,
    evaluator: Evaluator,
    silent: Debounce,
    without_vote: Debounce,
    /// The revision and the time of the last evaluation.
    last: Option<(u64, Instant)>,
    paused_until: Instant,
}

impl Evaluation {
    pub(super) fn new(control: &Control) -> Self {
        control.inner.resources.lock().clear();
        control.inner.last_heard.lock().clear();
        Self {
            suspects: control.inner.suspects.subscribe(),
            hold: Duration::ZERO,
            evaluator: Evaluator::default(),
            silent: Debounce::default(),
            without_vote: Debounce::default(),
            last: None,
            paused_until: Instant::now(),
        }
    }

    fn observe(&mut self, control: &Control, state: &State) -> Observations {
        let (membership, known) = (control.inner.store.membership(), &state.alerts.observations);
        let outside = |ids: &BTreeSet<u64>| -> Vec<NodeId> {
            let others =
                state.controllers.iter().filter(|(node, one)| state.is_up(**node) && !ids.contains(&one.raft_id));
            others.map(|(node, _)| *node).collect()
        };
        // The number of voters is odd, so one spare controller is normal.
        let lacks_voters = membership.voters.len() + 1 < state.controllers.len().min(rules::MAX_VOTERS);
        let learners = if lacks_voters && state.controllers_support(PROTOCOL_0_4) {
            outside(&membership.voters)
        } else {
            Vec::new()
        };
        let reported = control.inner.resources.lock();
        let paths = |node: &NodeId| {
            reported.get(node).filter(|_| state.controllers_support(PROTOCOL_0_4))?.broken_paths.as_ref()
        };
        let last_heard = control.inner.last_heard.lock().clone();
        let timeout = SILENCE_TIMEOUT + control.heartbeat_delay().to_duration();
        let has_heartbeats = |node: &NodeId| last_heard.get(node).is_some_and(|at| at.elapsed() < timeout);
        let mut suspects = self.suspects.borrow().clone();
        suspects.retain(|_, _| state.controllers_support(PROTOCOL_0_4));
        Observations {
            suspects,
            host_problems: host_problems(state, &reported),
            broken_paths: rules::broken_paths(state, control.inner.store.time(), paths, has_heartbeats),
            port_conflicts: rules::port_conflicts(state, |node| Some(&reported.get(node)?.port_conflicts)),
            full_disks: full_disks(state, &reported),
            full_volumes: full_volumes(state, &reported),
            low_memory: low_memory(state, &reported),
            blocking_chains: texts(state, &reported, &known.blocking_chains, |one| one.blocking_chain.as_ref()),
            proxy_problems: texts(state, &reported, &known.proxy_problems, |one| one.proxy_problem.as_ref()),
            oom_kills: oom_kills(state, &reported),
            silent_controllers: self.silent.lasting(
                outside(&membership.heard),
                &known.silent_controllers,
                SILENCE_TIMEOUT,
            ),
            missing_votes: self.without_vote.lasting(learners, &known.missing_votes, VOTE_TIMEOUT),
        }
    }
}

impl Step for Evaluation {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let store = &control.inner.store;
        if !state.controllers_support(PROTOCOL_0_3) {
            return Ok(Next::after(EVALUATION_INTERVAL));
        }
        self.hold = (control.heartbeat_delay().to_duration() / 4).min(EVALUATION_INTERVAL);
        let observations = self.observe(control, &state);
        if observations != state.alerts.observations {
            store.propose(&Command::ChangeAlerts { change: AlertChange::Observe(observations) }).await?;
        }
        if let Some(rest) = self.paused_until.checked_duration_since(Instant::now()) {
            return Ok(Next::after(rest));
        }
        let is_current =
            |(revision, at): (u64, Instant)| revision == state.revision && at.elapsed() < IDLE_EVALUATION_INTERVAL;
        if self.evaluator.is_idle() && self.last.is_some_and(is_current) {
            return Ok(Next::after(EVALUATION_INTERVAL));
        }
        let (started, now) = (Instant::now(), store.time());
        self.last = Some((state.revision, started));
        let (findings, state) = compute(move || (rules::find(&state, now), state)).await?;
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(EVALUATION_INTERVAL, IDLE_EVALUATION_INTERVAL / 4);
        self.paused_until = started + pause;
        if let Some(change) = self.evaluator.evaluate(&state, findings, now) {
            store.propose(&Command::ChangeAlerts { change }).await?;
        }
        Ok(Next::after(pause))
    }

    /// A suspicion may last only a second.
    async fn job_ended(&mut self) {
        // The sender lives as long as the steps.
        let _ = self.suspects.changed().await;
        if !self.hold.is_zero() {
            tokio::time::sleep(self.hold).await;
        }
    }
}

#[derive(Default)]
pub(super) struct Delivery {
    jobs: Jobs<(String, AlertReceiver)>,
}

impl Step for Delivery {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let receivers = state.alerts.receivers.iter().map(|(name, receiver)| (name.clone(), receiver.target.clone()));
        self.jobs.reconcile(receivers.collect(), |(name, target)| control.clone().deliver(name, target));
        Ok(Next::on_change(None))
    }

    async fn job_ended(&mut self) {
        self.jobs.ended().await;
    }
}

impl Control {
    async fn deliver(self, name: String, target: AlertReceiver) {
        let sender = Sender::new(target.clone());
        match target {
            AlertReceiver::Heartbeat { interval, .. } => {
                self.send_heartbeats(name, sender, interval.to_duration()).await
            }
            AlertReceiver::Webhook { .. } | AlertReceiver::Mail(_) => self.send_notifications(name, sender).await,
        }
    }

    /// Records a node's report. Only counts while this controller is the leader.
    pub(crate) fn note_resources(&self, report: ResourceReport) {
        self.inner.resources.lock().insert(report.node, report);
    }

    async fn change_alerts(&self, change: AlertChange) -> bool {
        let result = self.inner.store.propose(&Command::ChangeAlerts { change }).await;
        result.inspect_err(|error| tracing::debug!(%error, "could not commit a change of alerts")).is_ok()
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
            let error = sender.send(&message).await.err();
            let pause = if let Some(Retry::After(requested)) = error.as_ref().map(|error| error.retry) {
                backoff.next_delay().max(requested)
            } else {
                backoff.reset();
                self.record_delivery(&name, up_to, None).await;
                MESSAGE_INTERVAL
            };
            if let Some(error) = error {
                self.record_delivery(&name, up_to, Some(error.to_string())).await;
            }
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
            self.record_delivery(&name, 0, result.as_ref().err().map(ToString::to_string)).await;
            if let Err(Retry::After(requested)) = result.map_err(|error| error.retry) {
                tokio::time::sleep(requested).await;
            }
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
