//! Tasks of the leader: plan, collect reports, check readiness, adapt the Raft group. They are dropped with the leadership, and
//! keep nothing that the next leader would need.

mod backups;
pub(crate) mod events;
pub mod liveness;
pub mod lives;
mod moves;
pub mod sources;
mod standby;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rand::Rng as _;
use stack_api::session::Life;
use stack_model::node::KEEPS_IMAGES;
use stack_model::{Digest, NodeId, Readiness, Report, Timestamp};
use stack_planner::{Applied, Command, Ids};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::events::Recent;
use self::liveness::Liveness;
use self::lives::{Lives, Twin};
use self::sources::Sources;
use crate::metrics::Metrics;
use crate::store::{MAX_COMMAND, ProposeError, Store};
use crate::trouble::{Telling, Trouble};

/// After a restore a host that joins again may be silent for this time.
const REJOINING: Duration = Duration::from_secs(30);
/// Liveness is looked at this often.
const TICK: Duration = Duration::from_millis(100);
/// After a proposal that failed the loop tries again after this time.
const RETRY: Duration = Duration::from_millis(200);
/// One proposal takes the reports of at most so many nodes.
const MOST_REPORTS: usize = 512;
/// One proposal takes at most about so much of reports, in bytes: a few would else be more than a log's entry may be.
const REPORT_BYTES: usize = MAX_COMMAND / 4;
/// One proposal takes so many changes of a plan. They are made in order, and what follows is planned again from what they
/// made.
const MOST_CHANGES: usize = 5_000;

/// While a host is down or a copy is incomplete, copies are looked at this often.
const COPIES: Duration = Duration::from_secs(2);
/// After this time, and that for its size at the minimum rate, one more host is asked for a copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_COPY_BYTES_PER_SECOND: u64 = 10 << 20;

/// Old images are looked for this often.
const PRUNE: Duration = Duration::from_secs(3600);
/// Images without a name stay this long, in milliseconds: a week.
const UNNAMED: u64 = 7 * 24 * 3600 * 1000;

type Answer = oneshot::Sender<Result<Applied, ProposeError>>;

struct Inner {
    store: Store,
    metrics: Arc<Metrics>,
    /// Nodes that spoke since the last tick.
    heard: Mutex<BTreeSet<NodeId>>,
    /// Which host speaks for each node.
    lives: Mutex<Lives>,
    /// Which hosts receive or have parts of images.
    sources: Mutex<Sources>,
    reports: mpsc::Sender<(Report, Answer)>,
    /// What happened lately. Every controller has it, not only the leader.
    recent: Arc<Recent>,
}

/// What handlers tell the leader's tasks. Cheap to clone.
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
    /// Starts to follow leadership: the leader's tasks run while this controller leads, until told to stop.
    pub(crate) fn start(
        store: Store,
        metrics: Arc<Metrics>,
        stop: CancellationToken,
    ) -> (Self, tokio::task::JoinHandle<()>) {
        let (reports, receiver) = mpsc::channel(1024);
        let lives = Mutex::new(Lives::new(store.tuning().node_timeout));
        let inner = Arc::new(Inner {
            store,
            metrics,
            heard: Mutex::default(),
            lives,
            sources: Mutex::default(),
            reports,
            recent: Arc::default(),
        });
        let control = Self { inner };
        let followed = control.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = followed.clone().follow_leadership(receiver, stop) => {}
                () = followed.inner.recent.follow(&followed.inner.store) => {}
            }
        });
        (control, task)
    }

    /// What happened lately.
    pub(crate) fn recent(&self) -> Arc<Recent> {
        Arc::clone(&self.inner.recent)
    }

    /// A node spoke. Counts only while this controller leads.
    pub fn heard(&self, node: NodeId) {
        self.inner.metrics.heartbeats.inc();
        self.inner.heard.lock().unwrap_or_else(PoisonError::into_inner).insert(node);
    }

    /// A host speaks for a node. Answers one that was refused lately with the same identity.
    ///
    /// # Errors
    /// Another host speaks for it.
    pub fn speaks(&self, node: NodeId, life: &Life) -> Result<Option<SocketAddr>, Twin> {
        self.inner.lives.lock().unwrap_or_else(PoisonError::into_inner).speaks(node, life, Instant::now())
    }

    /// Which hosts receive or have parts of images, as far as this controller was told.
    pub fn sources(&self) -> MutexGuard<'_, Sources> {
        self.inner.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a node's report; returns when it is in the state.
    ///
    /// # Errors
    /// As for any proposal.
    pub async fn report(&self, report: Report) -> Result<Applied, ProposeError> {
        self.inner.metrics.reports.inc();
        let (answer, receiver) = oneshot::channel();
        if self.inner.reports.send((report, answer)).await.is_err() {
            return Err(ProposeError::NoLeader);
        }
        receiver.await.unwrap_or(Err(ProposeError::NoLeader))
    }

    async fn follow_leadership(self, mut reports: mpsc::Receiver<(Report, Answer)>, stop: CancellationToken) {
        loop {
            let leads = self.inner.store.is_leader();
            // Dropped at the end of the round, and with it everything that only a leader does.
            let mut tasks = JoinSet::new();
            if leads {
                tracing::info!("this controller leads");
                tasks.spawn(self.clone().plan_forever());
                tasks.spawn(self.clone().watch_liveness());
                tasks.spawn(self.clone().keep_membership());
                tasks.spawn(self.clone().keep_copies());
                tasks.spawn(self.clone().prune_images());
                tasks.spawn(self.clone().move_volumes());
                tasks.spawn(self.clone().keep_standbys());
                tasks.spawn(self.clone().back_up_volumes());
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

    /// Gathers reports for a moment and proposes them as one. On a follower they are turned away.
    async fn take_reports(&self, leads: bool, reports: &mut mpsc::Receiver<(Report, Answer)>) {
        while let Some((first, answer)) = reports.recv().await {
            if !leads {
                // Whoever does not wait any more asks the next leader.
                let _ = answer.send(Err(ProposeError::NoLeader));
                continue;
            }
            let mut answers = vec![answer];
            let mut gathered = vec![first];
            let until = tokio::time::Instant::now() + self.inner.store.tuning().report_delay;
            while gathered.len() < MOST_REPORTS
                && let Ok(Some((report, answer))) = tokio::time::timeout_at(until, reports.recv()).await
            {
                gathered.push(report);
                answers.push(answer);
            }
            // What is said again only to be heard makes no entry in the log.
            let state = self.inner.store.state();
            let news: Vec<Report> =
                merge(gathered).into_iter().filter(|report| stack_planner::is_news(&state, report)).collect();
            let mut result = Ok(Applied { revision: state.revision, changed: false, skipped: 0 });
            for reports in portions(news, REPORT_BYTES) {
                result = self.inner.store.propose(&Command::Report { reports }).await;
                if result.is_err() {
                    break;
                }
            }
            for answer in answers {
                let copy = match &result {
                    Ok(applied) => Ok(*applied),
                    Err(ProposeError::Rejected(rejected)) => Err(ProposeError::Rejected(rejected.clone())),
                    Err(error) => {
                        tracing::debug!(%error, "reports were not taken");
                        Err(ProposeError::NoLeader)
                    }
                };
                let _ = answer.send(copy);
            }
        }
    }

    /// A change of the state, a timer, or a failed attempt: whatever wakes it, it plans from the whole state.
    async fn plan_forever(self) {
        let mut states = self.inner.store.watch();
        let mut trouble = Trouble::default();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            let started = Instant::now();
            let at = self.inner.store.time();
            let planned = tokio::task::spawn_blocking(move || {
                let mut random = rand::rng();
                let mut draw = || random.random();
                stack_planner::plan(&state, at, &mut Ids(&mut draw))
            })
            .await;
            self.inner.metrics.plan_seconds.observe(started.elapsed().as_secs_f64());
            let plan = match planned {
                Ok(mut plan) => {
                    plan.changes.truncate(MOST_CHANGES);
                    plan
                }
                Err(error) => {
                    tracing::error!(%error, "the planner failed: trying again when the state changes");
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
                tell(&mut trouble, result.as_ref().err(), "plans are not committed");
                match result {
                    Ok(applied) => {
                        self.inner.metrics.changes.inc_by(changes.saturating_sub(u64::from(applied.skipped)));
                        tracing::info!(changes, starts, stops, skipped = applied.skipped, "committed a plan");
                        if applied.changed {
                            // What it changed may call for more; the state's own change says so, too.
                            continue;
                        }
                        tracing::debug!("all changes of the plan were outdated");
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
        let mut trouble = Trouble::default();
        let mut liveness = Liveness::new(ticks(tuning.node_timeout), ticks(tuning.leader_grace));
        // What was heard while another one led says nothing about now.
        self.take_heard();
        let mut interval = tokio::time::interval(TICK);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            liveness.heard(self.take_heard());
            let state = self.inner.store.state();
            let mut nodes = liveness.tick(state.nodes.values().map(|node| (node.id, node.readiness)));
            if state.awaits_hosts(self.inner.store.time()) {
                nodes.retain(|node, readiness| {
                    // The daemon of a host that joins again restarts.
                    *readiness == Readiness::Ready || liveness.is_lost(*node, ticks(REJOINING))
                });
            }
            if nodes.is_empty() {
                continue;
            }
            let result = self.inner.store.propose(&Command::SetReadiness { nodes: nodes.clone() }).await;
            tell(&mut trouble, result.as_ref().err(), "changes of readiness are not taken");
            if result.is_ok() {
                for (id, readiness) in &nodes {
                    let name = state.nodes.get(id).map_or("", |node| node.name.as_str());
                    tracing::info!(node = %id, name, ?readiness, "a node's readiness has changed");
                }
            }
        }
    }

    fn take_heard(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.inner.heard.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Chooses hosts for copies of the cluster's images.
    async fn keep_copies(self) {
        let copies = self.inner.store.tuning().image_copies;
        let mut states = self.inner.store.watch();
        let mut trouble = Trouble::default();
        // What was looked at last: most changes of the state concern neither images nor hosts.
        let mut seen = None;
        let mut begun: BTreeMap<(Digest, NodeId), Instant> = BTreeMap::new();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            let hosts: Vec<_> = state.nodes.values().map(|node| (node.id, node.readiness, node.availability)).collect();
            let is_restarting = hosts.iter().any(|(_, readiness, _)| *readiness == Readiness::Down);
            let look = (state.images.clone(), hosts, state.reconciliation.clone());
            let is_due = is_restarting || !begun.is_empty() || seen.as_ref() != Some(&look);
            if is_due && state.controllers_know(KEEPS_IMAGES) {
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
                    tell(&mut trouble, result.as_ref().err(), "hosts for copies of images are not chosen");
                    if result.is_err() {
                        tokio::time::sleep(RETRY).await;
                    }
                    continue;
                }
                seen = Some(look);
            }
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = sleep_or_never((is_restarting || !begun.is_empty()).then_some(COPIES)) => {}
            }
        }
    }

    /// Removes old images of the cluster that have no name and no service.
    async fn prune_images(self) {
        loop {
            tokio::time::sleep(PRUNE).await;
            let state = self.inner.store.state();
            if state.images.repositories.is_empty() || !state.controllers_know(KEEPS_IMAGES) {
                continue;
            }
            let before = Timestamp(self.inner.store.time().0.saturating_sub(UNNAMED));
            if let Err(error) = self.inner.store.propose(&Command::PruneImages { before, all: false }).await {
                tracing::debug!(%error, "old images are not removed yet");
            }
        }
    }

    async fn keep_membership(self) {
        let mut states = self.inner.store.watch();
        loop {
            states.borrow_and_update();
            let refused = match self.inner.store.reconcile_membership().await {
                Ok(true) => continue,
                Ok(false) => false,
                Err(error) => {
                    tracing::debug!(error, "the group of controllers cannot change now");
                    true
                }
            };
            // A new leader is not ready at once, and learners catch up, without a change of the state: look again then.
            let membership = self.inner.store.membership();
            let settled = !refused && membership.members.len() == membership.voters.len();
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = sleep_or_never((!settled).then_some(RETRY)) => {}
            }
        }
    }
}

/// Tells of proposals that fail, when that begins, once a minute, and when it is over.
fn tell(trouble: &mut Trouble, error: Option<&ProposeError>, what: &str) {
    let now = Instant::now();
    let telling = if error.is_some() { trouble.failed(now) } else { trouble.worked(now) };
    match telling {
        Some(Telling::Begins | Telling::Lasts { .. }) => {
            let error = error.map(|error| stack_api::error::full_text(error)).unwrap_or_default();
            tracing::warn!(error, "{what}");
        }
        Some(Telling::Ends { span, .. }) => tracing::info!(seconds = span.as_secs(), "resolved: {what}"),
        None => {}
    }
}

async fn sleep_or_never(span: Option<Duration>) {
    match span {
        Some(span) => tokio::time::sleep(span).await,
        None => std::future::pending().await,
    }
}

/// Of each node one report: what a later one says of a task replaces what an earlier one said.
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

/// The same reports in the same order, in portions of about so many bytes. What a report says of one task does not depend
/// on what it says of another.
fn portions(reports: Vec<Report>, most_bytes: usize) -> Vec<Vec<Report>> {
    let mut portions: Vec<Vec<Report>> = Vec::new();
    let mut bytes = usize::MAX;
    for Report { node, generation, tasks, inventory } in reports {
        // Each part has the inventory: a claim is confirmed with the volumes that were seen beside the container.
        let head = Report { node, generation, tasks: BTreeMap::new(), inventory };
        let head_size = head.inventory.as_ref().map_or(0, |found| 256 * (found.volumes.len() + found.removed.len()));
        let only_inventory = (tasks.is_empty() && head.inventory.is_some()).then_some(None);
        let mut is_begun = false;
        for task in tasks.into_iter().map(Some).chain(only_inventory) {
            // Twice the text's length is more than JSON makes of it, but for control characters.
            let size = 256 + 2 * task.as_ref().and_then(|(_, status)| status.message.as_ref()).map_or(0, String::len);
            if bytes.saturating_add(size) > most_bytes {
                portions.push(Vec::new());
                bytes = 0;
                is_begun = false;
            }
            bytes += size;
            let Some(portion) = portions.last_mut() else { continue };
            if !is_begun {
                portion.push(head.clone());
                bytes += head_size.min(most_bytes / 2);
                is_begun = true;
            }
            if let Some(report) = portion.last_mut() {
                report.tasks.extend(task);
            }
        }
    }
    portions
}

#[cfg(test)]
mod tests {
    use stack_model::Phase;
    use stack_model::{TaskId, TaskStatus};

    use super::*;

    #[test]
    fn reports_go_in_portions_that_a_log_takes_and_nothing_of_them_is_lost() {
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
        let most = 64 * 1024;
        let portions = portions(whole.clone(), most);
        assert!(portions.len() > 10, "{}", portions.len());
        for portion in &portions {
            let command = Command::Report { reports: portion.clone() };
            assert!(serde_json::to_vec(&command).unwrap().len() <= most);
        }
        // Applied one after the other they say what the whole said; a report of nothing says nothing.
        let joined = merge(portions.into_iter().flatten().collect());
        let wanted: Vec<Report> = merge(whole).into_iter().filter(|report| !report.tasks.is_empty()).collect();
        assert_eq!(joined, wanted);
        assert_eq!(super::portions(Vec::new(), most), Vec::<Vec<Report>>::new());
    }

    #[test]
    fn the_latest_word_on_a_task_counts() {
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
