//! The leader's background tasks: planning, collecting reports, checking readiness, and adjusting the Raft group. They
//! are cancelled when leadership is lost, and hold no state that the next leader needs.

pub(crate) mod alerts;
mod backups;
mod certificates;
pub(crate) mod driver;
mod event_files;
pub(crate) mod events;
mod failover;
pub(crate) mod image_names;
pub mod incarnations;
mod jobs;
mod members;
mod moves;
mod pace;
mod planning;
pub(crate) mod probes;
pub(crate) mod proxies;
pub mod sources;
mod standby;
pub(crate) mod turns;
mod upgrade;
pub(crate) mod wakeups;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use stack_api::alerts::ResourceReport;
use stack_api::session::Life;
use stack_leader::{CaRotation, images};
use stack_model::alert::Suspicion;
use stack_model::{Milliseconds, NodeId, Report};
use stack_planner::{Applied, Command};
use stack_store::{MAX_COMMAND, ProposeError, Store};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::driver::{Health, NamedStep, Proposing};
pub use self::event_files::EVENTS_DIRECTORY;
use self::events::Recent;
use self::incarnations::{ClonedHost, Incarnations};
use self::pace::Pace;
use self::sources::Sources;
use self::wakeups::Wakeups;
use crate::metrics::Metrics;

/// The delay before a failed proposal is retried.
const RETRY: Duration = Duration::from_millis(200);
/// The maximum number of node reports in one proposal.
const MAX_REPORTS: usize = 512;
/// The approximate maximum size of the reports in one proposal, in bytes. A few large reports could otherwise exceed
/// the log entry limit.
const REPORT_BYTES: usize = MAX_COMMAND / 4;

type Responder = oneshot::Sender<Result<Applied, ProposeError>>;
pub(crate) type Reports = mpsc::Receiver<(Report, Responder)>;

struct Inner {
    store: Store,
    metrics: Arc<Metrics>,
    /// Nodes that sent a heartbeat since the last tick.
    heard: Mutex<BTreeSet<NodeId>>,
    last_heard: Mutex<BTreeMap<NodeId, std::time::Instant>>,
    /// The connections on which each node has sent heartbeats.
    sockets: Mutex<BTreeMap<NodeId, Vec<std::sync::Weak<std::os::fd::OwnedFd>>>>,
    suspects: watch::Sender<BTreeMap<NodeId, Suspicion>>,
    /// When this controller has tried to give up the leadership because it got no heartbeats.
    resignations: Mutex<Vec<Instant>>,
    /// The incarnation that represents each node.
    incarnations: Mutex<Incarnations>,
    image_names: image_names::ImageNames,
    /// The leases that this controller has granted.
    arbiter: Mutex<stack_leader::failover::Arbiter>,
    /// A host has reported a change of its pairings.
    pairings_changed: tokio::sync::Notify,
    full_disks: Mutex<stack_leader::standby::FullDisks>,
    /// The hosts that have or are receiving image blobs.
    sources: Mutex<Sources>,
    /// The last report of each node about its disk and OOM kills.
    resources: Mutex<BTreeMap<NodeId, ResourceReport>>,
    reports: mpsc::Sender<(Report, Responder)>,
    /// Recent events. Every controller records them, not only the leader.
    recent: Arc<Recent>,
    wakeups: Wakeups,
    turns: turns::Turns,
    step_names: OnceLock<Vec<&'static str>>,
    health: Mutex<BTreeMap<&'static str, Health>>,
    /// The origin of the steps' monotonic clock.
    started: Instant,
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
    pub(crate) fn new(store: Store, directory: &std::path::Path, metrics: Arc<Metrics>) -> (Self, Reports) {
        let (reports, receiver) = mpsc::channel(1024);
        let incarnations = Mutex::new(Incarnations::new(store.tuning().node_timeout));
        let inner = Arc::new(Inner {
            store,
            metrics,
            heard: Mutex::default(),
            last_heard: Mutex::default(),
            sockets: Mutex::default(),
            suspects: watch::Sender::default(),
            resignations: Mutex::default(),
            incarnations,
            image_names: image_names::ImageNames::default(),
            arbiter: Mutex::default(),
            pairings_changed: tokio::sync::Notify::new(),
            full_disks: Mutex::default(),
            sources: Mutex::default(),
            reports,
            resources: Mutex::default(),
            recent: Arc::new(Recent::open(directory.join(EVENTS_DIRECTORY))),
            wakeups: Wakeups::default(),
            turns: turns::Turns::default(),
            step_names: OnceLock::new(),
            health: Mutex::default(),
            started: Instant::now(),
        });
        (Self { inner }, receiver)
    }

    /// Runs the leader's steps and `extra` whenever this controller is the leader, until it is stopped.
    pub(crate) fn start(
        &self,
        receiver: Reports,
        extra: NamedStep,
        stop: CancellationToken,
    ) -> tokio::task::JoinHandle<()> {
        let (followed, steps) = (self.clone(), [steps(), vec![extra]].concat());
        self.inner.step_names.get_or_init(|| steps.iter().map(|step| step.name).collect());
        stack_spawn::spawn(async move {
            tokio::select! {
                () = followed.clone().follow_leadership(steps, receiver, stop) => {}
                () = followed.inner.recent.follow(&followed.inner.store) => {}
                () = followed.inner.recent.maintain(&followed.inner.store) => {}
                () = followed.inner.wakeups.follow(&followed.inner.store) => {}
            }
            followed.inner.wakeups.close();
            let _ = stack_spawn::spawn_blocking(move || followed.inner.recent.save()).await;
        })
    }

    pub(crate) fn recent(&self) -> Arc<Recent> {
        Arc::clone(&self.inner.recent)
    }

    pub(crate) fn wakeups(&self) -> &Wakeups {
        &self.inner.wakeups
    }

    pub(crate) fn turns(&self) -> &turns::Turns {
        &self.inner.turns
    }

    /// Records a node's heartbeat. Only counts while this controller is the leader.
    pub fn heard(&self, node: NodeId) {
        self.inner.metrics.heartbeats.inc();
        self.inner.heard.lock().insert(node);
        self.inner.last_heard.lock().insert(node, std::time::Instant::now());
    }

    /// What the size of the cluster adds to the interval of heartbeats, and to each timeout for them.
    pub(crate) fn heartbeat_delay(&self) -> Milliseconds {
        let store = &self.inner.store;
        stack_leader::liveness::heartbeat_delay(&store.state(), store.tuning().node_heartbeat.into())
    }

    /// The delay of a node's next heartbeat.
    pub(crate) fn next_heartbeat_delay(&self) -> Milliseconds {
        let now = self.now().monotonic;
        stack_leader::liveness::batched(self.heartbeat_delay(), self.inner.store.tuning().node_heartbeat.into(), now)
    }

    /// Records a host's claim to a node. Returns the address of a recently rejected clone, if any.
    ///
    /// # Errors
    /// Fails if another host represents the node.
    pub fn speaks(&self, node: NodeId, incarnation: &Life) -> Result<Option<SocketAddr>, ClonedHost> {
        let delay = self.heartbeat_delay().to_duration();
        self.inner.incarnations.lock().speaks(node, incarnation, Instant::now(), delay)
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

    async fn follow_leadership(self, steps: Vec<NamedStep>, mut reports: Reports, stop: CancellationToken) {
        loop {
            let leads = self.inner.store.is_leader();
            self.inner.wakeups.wake_all();
            if !leads {
                self.inner.image_names.clear();
            }
            // Dropping the set at the end of the iteration aborts all leader-only tasks.
            let _tasks = leads.then(|| {
                tracing::info!("this controller is the leader");
                self.spawn_steps(&steps)
            });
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
    async fn take_reports(&self, leads: bool, reports: &mut Reports) {
        let mut log = stack_faults::LogThrottle::default();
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
                if let Err(error) = &result {
                    if log.failed(Instant::now()).is_some() {
                        tracing::warn!(error = stack_faults::full_text(error), "could not commit reports");
                    }
                    break;
                }
            }
            for response in responses {
                let copy = match &result {
                    Ok(applied) => Ok(*applied),
                    Err(ProposeError::Rejected(rejected)) => Err(ProposeError::Rejected(rejected.clone())),
                    // The node sends its report again.
                    Err(_) => Err(ProposeError::NoLeader),
                };
                let _ = response.send(copy);
            }
        }
    }

    /// The names of the leader's steps.
    pub(crate) fn step_names(&self) -> &[&'static str] {
        self.inner.step_names.get().map_or(&[], Vec::as_slice)
    }
}

fn steps() -> Vec<NamedStep> {
    vec![
        NamedStep::new("planning", |_| planning::Planning::default()),
        NamedStep::new("liveness", members::Heartbeats::new),
        NamedStep::new("membership", |_| members::Voters),
        NamedStep::new("ca-rotation", |_| Proposing(CaRotation)),
        NamedStep::new("image-copies", |control| {
            Proposing(images::Copies::new(control.inner.store.tuning().image_copies))
        }),
        NamedStep::new("image-pruning", |_| Proposing(images::Pruning::default())),
        NamedStep::new("volume-moves", |_| moves::Moves::default()),
        NamedStep::new("standby-copies", |_| standby::Standbys::default()),
        NamedStep::new("failover", |control| failover::Failovers(control.clone())),
        NamedStep::new("backups", |_| backups::Backups::default()),
        NamedStep::new("upgrade", |_| upgrade::Upgrades::default()),
        NamedStep::new("network-conversion", |_| Proposing(stack_leader::conversion::Watchdog::default())),
        NamedStep::new("certificates", |_| certificates::Certificates::default()),
        NamedStep::new("route-probes", |_| proxies::RouteProbes::default()),
        NamedStep::new("alert-rules", alerts::Evaluation::new),
        NamedStep::new("alert-delivery", |_| alerts::Delivery::default()),
    ]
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
    use stack_model::{TaskId, TaskStatus, Timestamp};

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
