//! The leader's background tasks: planning, collecting reports, checking readiness, and adjusting the Raft group. They
//! are cancelled when leadership is lost, and hold no state that the next leader needs.

pub(crate) mod alerts;
mod backups;
mod certificates;
mod event_files;
pub(crate) mod events;
pub mod incarnations;
pub mod liveness;
mod moves;
mod pace;
pub(crate) mod proxies;
pub mod sources;
mod standby;
pub(crate) mod wakeups;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rand::Rng as _;
use stack_api::alerts::ResourceReport;
use stack_api::session::Life;
use stack_model::node::PROTOCOL_0_2;
use stack_model::{Digest, NodeId, Readiness, Report, Timestamp};
use stack_planner::access::{AccessChange, ca};
use stack_planner::{Applied, Command, Ids, Planner};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::event_files::EVENTS_DIRECTORY;
use self::events::Recent;
use self::incarnations::{ClonedHost, Incarnations};
use self::liveness::Liveness;
use self::pace::Pace;
use self::sources::Sources;
use self::wakeups::Wakeups;
use crate::log_throttle::{LogDecision, LogThrottle};
use crate::metrics::Metrics;
use crate::store::{MAX_COMMAND, ProposeError, Store};

/// How long a rejoining host may be silent after a restore.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The liveness check interval.
const TICK: Duration = Duration::from_millis(100);
/// The delay before a failed proposal is retried.
const RETRY: Duration = Duration::from_millis(200);
/// The maximum number of node reports in one proposal.
const MAX_REPORTS: usize = 512;
/// The approximate maximum size of the reports in one proposal, in bytes. A few large reports could otherwise exceed
/// the log entry limit.
const REPORT_BYTES: usize = MAX_COMMAND / 4;
/// The maximum number of plan changes in one proposal. They are applied in order, and the rest is replanned from the
/// result.
const MAX_CHANGES: usize = 5_000;

/// The interval for checking image copies while a host is down or a copy is incomplete.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After this time plus the transfer time at the minimum rate, an extra host is chosen for a copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_COPY_BYTES_PER_SECOND: u64 = 10 << 20;

/// The interval for pruning old images.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long untagged images are kept, in milliseconds: one week.
const UNTAGGED_RETENTION: u64 = 7 * 24 * 3600 * 1000;

type Responder = oneshot::Sender<Result<Applied, ProposeError>>;

struct Inner {
    store: Store,
    metrics: Arc<Metrics>,
    /// Nodes that sent a heartbeat since the last tick.
    heard: Mutex<BTreeSet<NodeId>>,
    /// The incarnation that represents each node.
    incarnations: Mutex<Incarnations>,
    /// The hosts that have or are receiving image blobs.
    sources: Mutex<Sources>,
    /// The last report of each node about its disk and OOM kills.
    resources: Mutex<BTreeMap<NodeId, ResourceReport>>,
    reports: mpsc::Sender<(Report, Responder)>,
    /// Recent events. Every controller records them, not only the leader.
    recent: Arc<Recent>,
    wakeups: Wakeups,
}

/// The handlers' interface to the leader's tasks. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Control {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Control").finish_non_exhaustive()
    }
}

impl Control {
    /// Runs the leader's tasks whenever this controller is the leader, until it is stopped.
    pub(crate) fn start(
        store: Store,
        directory: &std::path::Path,
        metrics: Arc<Metrics>,
        stop: CancellationToken,
    ) -> (Self, tokio::task::JoinHandle<()>) {
        let (reports, receiver) = mpsc::channel(1024);
        let incarnations = Mutex::new(Incarnations::new(store.tuning().node_timeout));
        let inner = Arc::new(Inner {
            store,
            metrics,
            heard: Mutex::default(),
            incarnations,
            sources: Mutex::default(),
            reports,
            resources: Mutex::default(),
            recent: Arc::new(Recent::open(directory.join(EVENTS_DIRECTORY))),
            wakeups: Wakeups::default(),
        });
        let control = Self { inner };
        let followed = control.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = followed.clone().follow_leadership(receiver, stop) => {}
                () = followed.inner.recent.follow(&followed.inner.store) => {}
                () = followed.inner.recent.maintain(&followed.inner.store) => {}
                () = followed.inner.wakeups.follow(&followed.inner.store) => {}
            }
            followed.inner.wakeups.close();
            let _ = tokio::task::spawn_blocking(move || followed.inner.recent.save()).await;
        });
        (control, task)
    }

    pub(crate) fn recent(&self) -> Arc<Recent> {
        Arc::clone(&self.inner.recent)
    }

    pub(crate) fn wakeups(&self) -> &Wakeups {
        &self.inner.wakeups
    }

    /// Records a node's heartbeat. Only counts while this controller is the leader.
    pub fn heard(&self, node: NodeId) {
        self.inner.metrics.heartbeats.inc();
        self.inner.heard.lock().insert(node);
    }

    /// Records a host's claim to a node. Returns the address of a recently rejected clone, if any.
    ///
    /// # Errors
    /// Fails if another host represents the node.
    pub fn speaks(&self, node: NodeId, incarnation: &Life) -> Result<Option<SocketAddr>, ClonedHost> {
        self.inner.incarnations.lock().speaks(node, incarnation, Instant::now())
    }

    /// The hosts that have or are receiving image blobs, as reported to this controller.
    pub fn sources(&self) -> MutexGuard<'_, Sources> {
        self.inner.sources.lock()
    }

    /// Submits a node's report, and returns once it is applied.
    pub async fn report(&self, report: Report) -> Result<Applied, ProposeError> {
        self.inner.metrics.reports.inc();
        let (response, receiver) = oneshot::channel();
        if self.inner.reports.send((report, response)).await.is_err() {
            return Err(ProposeError::NoLeader);
        }
        receiver.await.unwrap_or(Err(ProposeError::NoLeader))
    }

    async fn follow_leadership(self, mut reports: mpsc::Receiver<(Report, Responder)>, stop: CancellationToken) {
        loop {
            let leads = self.inner.store.is_leader();
            self.inner.wakeups.wake_all();
            // Dropping the set at the end of the iteration aborts all leader-only tasks.
            let mut tasks = JoinSet::new();
            if leads {
                tracing::info!("this controller is the leader");
                tasks.spawn(self.clone().plan_forever());
                tasks.spawn(self.clone().watch_liveness());
                tasks.spawn(self.clone().keep_membership());
                tasks.spawn(self.clone().keep_copies());
                tasks.spawn(self.clone().prune_images());
                tasks.spawn(self.clone().move_volumes());
                tasks.spawn(self.clone().keep_standbys());
                tasks.spawn(self.clone().back_up_volumes());
                tasks.spawn(self.clone().keep_certificates());
                tasks.spawn(self.clone().finish_ca_rotations());
                tasks.spawn(self.clone().evaluate_alerts());
                tasks.spawn(self.clone().deliver_alerts());
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = self.inner.store.leadership_change(leads) => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = self.take_reports(leads, &mut reports) => return,
            }
            if leads {
                tracing::info!("this controller is no longer the leader");
            }
        }
    }

    /// Proposes the waiting reports as one command: at once, or under load after a short time. On a follower, rejects them
    /// instead.
    async fn take_reports(&self, leads: bool, reports: &mut mpsc::Receiver<(Report, Responder)>) {
        let mut pace = Pace::new(self.inner.store.tuning().report_delay);
        while let Some((first, response)) = reports.recv().await {
            if !leads {
                // If the sender has gone, it retries with the next leader.
                let _ = response.send(Err(ProposeError::NoLeader));
                continue;
            }
            let mut responses = vec![response];
            let mut gathered = vec![first];
            let until = pace.gathers_until(Instant::now());
            while gathered.len() < MAX_REPORTS {
                let next = match until {
                    Some(until) => tokio::time::timeout_at(until.into(), reports.recv()).await.ok().flatten(),
                    None => reports.try_recv().ok(),
                };
                let Some((report, response)) = next else { break };
                gathered.push(report);
                responses.push(response);
            }
            // Reports that change nothing are not written to the log.
            let state = self.inner.store.state();
            let changed_reports: Vec<Report> =
                merge(gathered).into_iter().filter(|report| stack_planner::is_changed(&state, report)).collect();
            if !changed_reports.is_empty() {
                pace.proposed(Instant::now());
            }
            let mut result = Ok(Applied { revision: state.revision, changed: false, skipped: 0 });
            for reports in batches(changed_reports, REPORT_BYTES) {
                result = self.inner.store.propose(&Command::Report { reports }).await;
                if result.is_err() {
                    break;
                }
            }
            for response in responses {
                let copy = match &result {
                    Ok(applied) => Ok(*applied),
                    Err(ProposeError::Rejected(rejected)) => Err(ProposeError::Rejected(rejected.clone())),
                    Err(error) => {
                        tracing::debug!(%error, "could not commit reports");
                        Err(ProposeError::NoLeader)
                    }
                };
                let _ = response.send(copy);
            }
        }
    }

    /// The planning loop. It plans after every state change, timer or failed attempt.
    async fn plan_forever(self) {
        let mut states = self.inner.store.watch();
        let mut problem = LogThrottle::default();
        let mut cache = Planner::default();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            // After a panic its indexes may be inconsistent, so an empty one is left behind.
            let mut planner = std::mem::take(&mut cache);
            let started = Instant::now();
            let at = self.inner.store.time();
            let planned = tokio::task::spawn_blocking(move || {
                let mut random = rand::rng();
                let mut draw = || random.random();
                (planner.plan(&state, at, &mut Ids(&mut draw), MAX_CHANGES), planner)
            })
            .await;
            self.inner.metrics.plan_seconds.observe(started.elapsed().as_secs_f64());
            let plan = match planned {
                Ok((plan, planner)) => {
                    cache = planner;
                    plan
                }
                Err(error) => {
                    tracing::error!(
                        error = stack_api::error::full_text(&error),
                        "the planner failed; retrying when the state changes"
                    );
                    if states.changed().await.is_err() {
                        return;
                    }
                    continue;
                }
            };
            let wake_at = plan.wake_at;
            let mut wait = wake_at.map(|wake_at| wake_at.since(at).to_duration().max(Duration::from_millis(1)));
            if !plan.is_empty() {
                let changes = plan.changes.len() as u64;
                let (starts, stops) = plan.starts_and_stops();
                let result = self.inner.store.propose(&Command::Commit { plan }).await;
                log_failures(&mut problem, result.as_ref().err(), "could not commit a plan");
                match result {
                    Ok(applied) => {
                        self.inner.metrics.changes.inc_by(changes.saturating_sub(u64::from(applied.skipped)));
                        tracing::info!(changes, starts, stops, skipped = applied.skipped, "committed a plan");
                        if applied.changed {
                            // The commit may enable further changes, so plan again immediately.
                            continue;
                        }
                        tracing::debug!("the plan was stale; no changes were applied");
                        wait = Some(RETRY);
                    }
                    Err(_told) => wait = Some(RETRY),
                }
            }
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = sleep_or_never(wait) => {}
            }
        }
    }

    async fn watch_liveness(self) {
        let tuning = self.inner.store.tuning();
        let ticks = |span: Duration| u64::try_from(span.as_millis() / TICK.as_millis()).unwrap_or(u64::MAX);
        let mut problem = LogThrottle::default();
        let mut liveness =
            Liveness::new(ticks(tuning.node_timeout), ticks(tuning.leader_grace.max(tuning.node_timeout)));
        // Discard heartbeats from before this controller became leader.
        self.take_heard();
        let mut interval = tokio::time::interval(TICK);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            liveness.heard(self.take_heard());
            if !self.inner.store.is_in_touch() {
                liveness.restart_grace();
            }
            let state = self.inner.store.state();
            let mut nodes = liveness.tick(state.nodes.values().map(|node| (node.id, node.readiness)));
            let now = self.inner.store.time();
            nodes.retain(|node, readiness| {
                *readiness == Readiness::Ready
                    || !liveness::may_be_rejoining(&state, *node, now)
                    || liveness.is_lost(*node, ticks(REJOIN_TIMEOUT))
            });
            if nodes.is_empty() {
                continue;
            }
            let result = self.inner.store.propose(&Command::SetReadiness { nodes: nodes.clone() }).await;
            log_failures(&mut problem, result.as_ref().err(), "could not commit readiness changes");
            if result.is_ok() {
                for (id, readiness) in &nodes {
                    let name = state.nodes.get(id).map_or("", |node| node.name.as_str());
                    tracing::info!(node = %id, name, ?readiness, "a node's readiness has changed");
                }
            }
        }
    }

    /// Retires the previous CA once all hosts that are up have a certificate of the new one.
    async fn finish_ca_rotations(self) {
        let mut states = self.inner.store.watch();
        let mut problem = LogThrottle::default();
        while let Ok(number) =
            states.wait_for(|state| ca::can_finish(state)).await.map(|state| state.access.ca.rotations)
        {
            let result = self
                .inner
                .store
                .propose(&Command::ChangeAccess { change: AccessChange::FinishCaRotation { number } })
                .await;
            log_failures(&mut problem, result.as_ref().err(), "could not finish the rotation of the CA");
            match result {
                Ok(_) => tracing::info!(number, "the rotation of the CA is complete"),
                Err(_) => tokio::time::sleep(TICK).await,
            }
        }
    }

    fn take_heard(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.inner.heard.lock())
    }

    /// Chooses hosts for copies of the cluster's images.
    async fn keep_copies(self) {
        let copies = self.inner.store.tuning().image_copies;
        let mut states = self.inner.store.watch();
        let mut problem = LogThrottle::default();
        // Skip unchanged inputs: most state changes affect neither images nor hosts.
        let mut seen = None;
        let mut begun: BTreeMap<(Digest, NodeId), Instant> = BTreeMap::new();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            let hosts: Vec<_> = state.nodes.values().map(|node| (node.id, node.readiness, node.availability)).collect();
            let is_restarting = hosts.iter().any(|(_, readiness, _)| *readiness == Readiness::Down);
            let look = (state.images.clone(), hosts, state.reconciliation.clone());
            let is_due = is_restarting || !begun.is_empty() || seen.as_ref() != Some(&look);
            if is_due && state.controllers_support(PROTOCOL_0_2) {
                let deadline = |(copy, bytes): (_, u64)| {
                    let timeout = COPY_TIMEOUT + Duration::from_secs(bytes / MIN_COPY_BYTES_PER_SECOND);
                    let deadline = begun.get(&copy).copied().unwrap_or_else(|| Instant::now() + timeout);
                    (copy, deadline)
                };
                begun = stack_planner::images::unfinished(&state).map(deadline).collect();
                let stalled = begun.iter().filter(|(_, deadline)| **deadline <= Instant::now());
                let stalled = stalled.map(|(copy, _)| copy.clone()).collect();
                let copies = stack_planner::images::place(&state, copies, &stalled, self.inner.store.time());
                if !copies.is_empty() {
                    let result = self.inner.store.propose(&Command::PlaceCopies { copies }).await;
                    log_failures(&mut problem, result.as_ref().err(), "could not assign image replicas to nodes");
                    if result.is_err() {
                        tokio::time::sleep(RETRY).await;
                    }
                    continue;
                }
                seen = Some(look);
            }
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = sleep_or_never((is_restarting || !begun.is_empty()).then_some(COPY_CHECK_INTERVAL)) => {}
            }
        }
    }

    /// Removes old untagged cluster images that no service needs.
    async fn prune_images(self) {
        loop {
            tokio::time::sleep(PRUNE_INTERVAL).await;
            let state = self.inner.store.state();
            if state.images.repositories.is_empty() || !state.controllers_support(PROTOCOL_0_2) {
                continue;
            }
            let before = Timestamp(self.inner.store.time().0.saturating_sub(UNTAGGED_RETENTION));
            if let Err(error) = self.inner.store.propose(&Command::PruneImages { before, all: false }).await {
                tracing::debug!(%error, "could not prune old images");
            }
        }
    }

    async fn keep_membership(self) {
        let mut states = self.inner.store.watch();
        loop {
            states.borrow_and_update();
            let rejected = match self.inner.store.reconcile_membership().await {
                Ok(true) => continue,
                Ok(false) => false,
                Err(error) => {
                    tracing::debug!(error, "could not change the Raft membership");
                    true
                }
            };
            // Poll, because a new leader becomes ready and learners catch up without any state change.
            let membership = self.inner.store.membership();
            let settled = !rejected && membership.members.len() == membership.voters.len();
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = sleep_or_never((!settled).then_some(RETRY)) => {}
            }
        }
    }
}

/// Logs failing proposals when they start failing, once a minute, and when they recover.
fn log_failures(problem: &mut LogThrottle, error: Option<&ProposeError>, what: &str) {
    let now = Instant::now();
    let telling = if error.is_some() { problem.failed(now) } else { problem.worked(now) };
    match telling {
        Some(LogDecision::Begins | LogDecision::Lasts { .. }) => {
            let error = error.map(|error| stack_api::error::full_text(error)).unwrap_or_default();
            tracing::warn!(error, "{what}");
        }
        Some(LogDecision::Ends { span, .. }) => tracing::info!(seconds = span.as_secs(), "resolved: {what}"),
        None => {}
    }
}

async fn sleep_or_never(span: Option<Duration>) {
    match span {
        Some(span) => tokio::time::sleep(span).await,
        None => std::future::pending().await,
    }
}

/// Merges reports into one per node. A later task status replaces an earlier one.
fn merge(reports: Vec<Report>) -> Vec<Report> {
    let mut merged: BTreeMap<NodeId, Report> = BTreeMap::new();
    for mut report in reports {
        if let Some(mut earlier) = merged.remove(&report.node) {
            earlier.tasks.append(&mut report.tasks);
            report.tasks = earlier.tasks;
        }
        merged.insert(report.node, report);
    }
    merged.into_values().collect()
}

/// Splits reports, in order, into batches of about `max_bytes`. This is safe because task statuses are independent.
fn batches(reports: Vec<Report>, max_bytes: usize) -> Vec<Vec<Report>> {
    let mut batches: Vec<Vec<Report>> = Vec::new();
    let mut bytes = usize::MAX;
    for Report { node, generation, tasks, inventory } in reports {
        // Every part of a split report includes the inventory, because a volume claim is confirmed against the volumes
        // observed together with the container.
        let head = Report { node, generation, tasks: BTreeMap::new(), inventory };
        let head_size = head.inventory.as_ref().map_or(0, |found| 256 * (found.volumes.len() + found.removed.len()));
        let only_inventory = (tasks.is_empty() && head.inventory.is_some()).then_some(None);
        let mut is_begun = false;
        for task in tasks.into_iter().map(Some).chain(only_inventory) {
            // Twice the length bounds the JSON encoding, except for control characters.
            let size = task.as_ref().map_or(0, |(_, status)| {
                let exits: usize = status.exits.iter().map(|exit| 64 + exit.reason.len()).sum();
                exits + status.message.as_ref().map_or(0, String::len)
            });
            let size = 256 + 2 * size;
            if bytes.saturating_add(size) > max_bytes {
                batches.push(Vec::new());
                bytes = 0;
                is_begun = false;
            }
            bytes += size;
            let Some(portion) = batches.last_mut() else { continue };
            if !is_begun {
                portion.push(head.clone());
                bytes += head_size.min(max_bytes / 2);
                is_begun = true;
            }
            if let Some(report) = portion.last_mut() {
                report.tasks.extend(task);
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use stack_model::Phase;
    use stack_model::{TaskId, TaskStatus};

    use super::*;

    #[test]
    fn reports_are_split_to_fit_log_entries_without_loss() {
        let report = |node: u128, tasks: u128| Report {
            inventory: None,
            node: NodeId::from_bits(node),
            generation: 7,
            tasks: (0..tasks)
                .map(|task| {
                    let message = Some("why ".repeat(250));
                    (
                        TaskId::from_bits(node * 10_000 + task),
                        TaskStatus { message, ..TaskStatus::assigned(Timestamp(1)) },
                    )
                })
                .collect(),
        };
        let whole = vec![report(1, 3), report(2, 500), report(3, 0), report(4, 1)];
        let max = 64 * 1024;
        let batches = batches(whole.clone(), max);
        assert!(batches.len() > 10, "{}", batches.len());
        for portion in &batches {
            let command = Command::Report { reports: portion.clone() };
            assert!(serde_json::to_vec(&command).unwrap().len() <= max);
        }
        // Applying the batches in order equals applying the whole; an empty report has no effect.
        let joined = merge(batches.into_iter().flatten().collect());
        let desired: Vec<Report> = merge(whole).into_iter().filter(|report| !report.tasks.is_empty()).collect();
        assert_eq!(joined, desired);
        assert_eq!(super::batches(Vec::new(), max), Vec::<Vec<Report>>::new());
    }

    #[test]
    fn the_latest_status_of_a_task_wins() {
        let status = |phase| TaskStatus { phase, ..TaskStatus::assigned(Timestamp(1)) };
        let (node, other) = (NodeId::from_bits(1), NodeId::from_bits(2));
        let (task, another) = (TaskId::from_bits(1), TaskId::from_bits(2));
        let merged = merge(vec![
            Report {
                inventory: None,
                node,
                generation: 1,
                tasks: [(task, status(Phase::Starting)), (another, status(Phase::Failed))].into(),
            },
            Report { inventory: None, node: other, generation: 9, tasks: BTreeMap::new() },
            Report { inventory: None, node, generation: 2, tasks: [(task, status(Phase::Running))].into() },
        ]);
        assert_eq!(
            merged,
            [
                Report {
                    inventory: None,
                    node,
                    generation: 2,
                    tasks: [(task, status(Phase::Running)), (another, status(Phase::Failed))].into()
                },
                Report { inventory: None, node: other, generation: 9, tasks: BTreeMap::new() },
            ]
        );
    }
}
