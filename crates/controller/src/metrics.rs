//! Prometheus metrics of the controller.

use std::sync::atomic::{AtomicI64, AtomicU64};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use stack_impact::backup_schedules;
use stack_impact::backups;
use stack_model::{Readiness, Timestamp};
use stack_planner::State;
use stack_planner::volumes::standby;
use stack_store::Store;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReadinessLabel {
    readiness: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VolumeLabel {
    volume: String,
}

impl VolumeLabel {
    fn of(volume: &str) -> Self {
        // The encoder does not escape labels, and the API takes any name.
        Self { volume: volume.replace(['"', '\\', '\n'], "_") }
    }
}

/// The counters of one controller.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    term: Gauge<u64, AtomicU64>,
    last_log: Gauge<u64, AtomicU64>,
    applied: Gauge<u64, AtomicU64>,
    leads: Gauge<i64, AtomicI64>,
    revision: Gauge<u64, AtomicU64>,
    tasks: Gauge<u64, AtomicU64>,
    nodes: Family<ReadinessLabel, Gauge<u64, AtomicU64>>,
    backup_success: Family<VolumeLabel, Gauge<u64, AtomicU64>>,
    backup_problem: Family<VolumeLabel, Gauge<u64, AtomicU64>>,
    standby_taken: Family<VolumeLabel, Gauge<u64, AtomicU64>>,
    standby_problem: Family<VolumeLabel, Gauge<u64, AtomicU64>>,
    /// How long the planner took, in seconds.
    pub(crate) plan_seconds: Histogram,
    /// The number of changes committed by plans.
    pub(crate) changes: Counter,
    /// Reports received from nodes.
    pub(crate) reports: Counter,
    /// Heartbeats received from nodes.
    pub(crate) heartbeats: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut metrics = Self {
            registry: Registry::with_prefix("stack_controller"),
            term: Gauge::default(),
            last_log: Gauge::default(),
            applied: Gauge::default(),
            leads: Gauge::default(),
            revision: Gauge::default(),
            tasks: Gauge::default(),
            nodes: Family::default(),
            backup_success: Family::default(),
            backup_problem: Family::default(),
            standby_taken: Family::default(),
            standby_problem: Family::default(),
            plan_seconds: Histogram::new(exponential_buckets(0.000_05, 2.0, 16)),
            changes: Counter::default(),
            reports: Counter::default(),
            heartbeats: Counter::default(),
        };
        let registry = &mut metrics.registry;
        registry.register("raft_term", "The current Raft term", metrics.term.clone());
        registry.register("raft_last_log_index", "The index of the last log entry", metrics.last_log.clone());
        registry.register("raft_applied_index", "The index of the last applied entry", metrics.applied.clone());
        registry.register("raft_leader", "1 if this controller is the leader and has quorum", metrics.leads.clone());
        registry.register("state_revision", "The revision of the state", metrics.revision.clone());
        registry.register("tasks", "Tasks in the state", metrics.tasks.clone());
        registry.register("nodes", "Nodes by readiness", metrics.nodes.clone());
        registry.register(
            "plan_duration_seconds",
            "Time taken by one run of the planner",
            metrics.plan_seconds.clone(),
        );
        let help = "Timestamp of a volume's last successful backup; 0 if there is none";
        registry.register("backup_last_success_timestamp_seconds", help, metrics.backup_success.clone());
        let help = "1 if the last backup of a volume failed, or the next one is overdue or impossible";
        registry.register("backup_problem", help, metrics.backup_problem.clone());
        let help = "The recovery point of a volume's standby copy; 0 if there is no copy";
        registry.register("standby_last_success_timestamp_seconds", help, metrics.standby_taken.clone());
        let help = "1 if the standby copy of a volume cannot be updated, or is overdue";
        registry.register("standby_problem", help, metrics.standby_problem.clone());
        registry.register("plan_changes", "Changes committed by the planner", metrics.changes.clone());
        registry.register("reports", "Reports received from nodes", metrics.reports.clone());
        registry.register("heartbeats", "Heartbeats received from nodes", metrics.heartbeats.clone());
        metrics
    }
}

impl Metrics {
    /// Renders all metrics as text.
    pub fn render(&self, store: &Store) -> Result<String, std::fmt::Error> {
        let raft = store.raft_metrics();
        self.term.set(raft.current_term);
        self.last_log.set(raft.last_log_index.unwrap_or(0));
        self.applied.set(raft.last_applied.map_or(0, |applied| applied.index));
        let is_in_touch = store.is_in_touch();
        self.leads.set(i64::from(store.is_leader() && is_in_touch));
        let state = store.state();
        self.revision.set(state.revision);
        self.tasks.set(state.tasks.len() as u64);
        let ready = state.nodes.values().filter(|node| node.readiness == Readiness::Ready).count() as u64;
        let set = |readiness, count| {
            self.nodes.get_or_create(&ReadinessLabel { readiness }).set(count);
        };
        let all = state.nodes.len() as u64;
        // Without quorum, readiness is not updated, so the recorded values are stale.
        let (ready, down, unknown) = if is_in_touch { (ready, all - ready, 0) } else { (0, 0, all) };
        set("ready", ready);
        set("down", down);
        set("unknown", unknown);
        self.set_backups(&state, store.time());
        self.set_standbys(&state, store.time());
        let mut text = String::new();
        encode_registry(&mut text, &crate::workload_metrics::of(&state))?;
        encode(&mut text, &self.registry)?;
        Ok(text)
    }

    fn set_standbys(&self, state: &State, now: Timestamp) {
        self.standby_taken.clear();
        self.standby_problem.clear();
        for (volume, problem) in stack_impact::standby::status(state, now) {
            let (label, newest) = (VolumeLabel::of(&volume), standby::newest(state, &volume));
            self.standby_taken
                .get_or_create(&label)
                .set(newest.map_or(0, |found| if found.is_in_sync { now } else { found.taken_at }.0 / 1000));
            self.standby_problem.get_or_create(&label).set(u64::from(problem.is_some()));
        }
    }

    fn set_backups(&self, state: &State, now: Timestamp) {
        let scheduled = backups::scheduled(state).map(|found| {
            let last = found.home.backup.as_ref();
            let has_problem = last.is_some_and(|last| last.problem.is_some()) || found.overdue(now).is_some();
            (found.name.to_owned(), last.and_then(|last| last.last_success()), has_problem)
        });
        self.backup_success.clear();
        self.backup_problem.clear();
        for (volume, success, has_problem) in
            scheduled.chain(backup_schedules::impossible(state).map(|(name, _)| (name, None, true)))
        {
            let label = VolumeLabel::of(&volume);
            self.backup_success.get_or_create(&label).set(success.map_or(0, |time| time.0 / 1000));
            self.backup_problem.get_or_create(&label).set(u64::from(has_problem));
        }
    }
}
