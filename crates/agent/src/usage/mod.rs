//! Resource usage of this host's tasks: a sample every few seconds, an hour in memory, a month in files, and metrics.

mod archive;
pub(crate) mod disk;
mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use stack_api::alerts::ResourceReport;
use stack_api::tasks::usage::{HostUsage, TaskUsage};
use stack_api::usage_history::{HostHistory, HostHistoryRequest, HostLoad, UsageTotals};
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerState};
use stack_model::alert::{BrokenPath, HostProblem, MemoryUsage, OOM_WINDOW, PortConflict};
use stack_model::{ServiceKey, TaskId};
use stack_network::{Firewalls, overlay};
use stack_proxy::protocol::RequestCounts;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::ingress::Ingress;
use crate::labels::TASK_LABEL;
use crate::session::Session;
use crate::usage::archive::Archive;
use crate::usage::history::{Counters, History};

/// The sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
const ARCHIVE_DIRECTORY: &str = "usage";

/// A task, as identified by its container's labels.
#[derive(Debug, Clone)]
struct Subject {
    service: ServiceKey,
    slot: String,
    memory_limit_bytes: Option<u64>,
}

impl Subject {
    fn of(container: &Container) -> Option<(TaskId, Self)> {
        let label = |name: &str| container.labels.get(name);
        let service =
            ServiceKey { stack: label("stack.stack")?.parse().ok()?, service: label("stack.service")?.parse().ok()? };
        let slot = label("stack.slot")?.clone();
        Some((label(TASK_LABEL)?.parse().ok()?, Self { service, slot, memory_limit_bytes: None }))
    }
}

/// Host-wide usage counters.
#[derive(Debug, Clone, Copy, Default)]
struct HostCounters {
    at: u64,
    /// Busy and total ticks of all CPUs.
    busy: u64,
    all: u64,
}

#[derive(Debug, Default)]
struct Samples {
    host: HostUsage,
    counters: HostCounters,
    tasks: BTreeMap<TaskId, (Subject, History)>,
    /// The recent OOM kills. The exit of a container shows only those that have ended it, and not that of a worker process.
    oom_kills: BTreeMap<TaskId, Instant>,
    /// The services with failed requests since the last report.
    failing_services: BTreeSet<String>,
}

/// The samples of this host. Cheap to clone.
#[derive(Clone)]
pub struct Usage {
    engine: Engine,
    began: Instant,
    known: Arc<Mutex<Samples>>,
    archive: Arc<Archive>,
    state_directory: PathBuf,
}

impl fmt::Debug for Usage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Usage").finish_non_exhaustive()
    }
}

impl Usage {
    #[must_use]
    pub fn new(engine: &Engine, state_directory: &Path) -> Self {
        Self {
            engine: engine.clone(),
            began: Instant::now(),
            known: Arc::default(),
            archive: Arc::new(Archive::new(state_directory.join(ARCHIVE_DIRECTORY))),
            state_directory: state_directory.to_owned(),
        }
    }

    /// Removes the history when the host leaves its cluster, because another one may have stacks of the same names.
    pub fn remove_history(state_directory: &Path) {
        let removed = fs::remove_dir_all(state_directory.join(ARCHIVE_DIRECTORY));
        if let Some(error) = removed.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(error = stack_faults::full_text(&error), "could not remove the usage history");
        }
    }

    /// Registers the metrics of tasks, all named `stack_task_…`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
    }

    fn known(&self) -> MutexGuard<'_, Samples> {
        self.known.lock()
    }

    /// Takes samples until `stop`.
    pub async fn sample(self, ingress: Ingress, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let (usage, requests) = (self.clone(), ingress.take_request_counts().await);
            // Sampling reads several files per container.
            if let Err(error) = stack_spawn::spawn_blocking(move || usage.take_sample(requests)).await {
                tracing::warn!(error = stack_faults::full_text(&error), "could not sample the tasks' usage");
            }
        }
        let _ = stack_spawn::spawn_blocking(move || self.archive.flush()).await;
    }

    fn take_sample(&self, requests: BTreeMap<String, RequestCounts>) {
        let at = || u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let running =
            self.engine.list().into_iter().filter(|found| matches!(found.state, ContainerState::Running { .. }));
        let samples: Vec<_> = running
            .filter_map(|container| {
                let (task, mut subject) = Subject::of(&container)?;
                let found = self.engine.statistics(&container.id)?;
                subject.memory_limit_bytes = found.memory_limit_bytes;
                Some((task, subject, Counters::new(at(), &found)))
            })
            .collect();
        let host = host(at());
        let mut known = self.known();
        let mut before = std::mem::take(&mut known.tasks);
        let elapsed = Duration::from_millis(at().saturating_sub(known.counters.at));
        // The proxy has counted requests while the daemon did not run, and they do not belong to this minute.
        let requests = if known.counters.at == 0 { BTreeMap::new() } else { requests };
        let mut services = BTreeMap::<ServiceKey, UsageTotals>::new();
        // Tasks that are no longer running are dropped.
        for (task, subject, counters) in samples {
            // The first sample of a daemon cannot tell how old the kills are.
            let kills_before = before.get(&task).map_or(0, |(_, history)| history.last.oom_kills);
            if counters.oom_kills > kills_before && known.counters.at != 0 {
                known.oom_kills.insert(task, Instant::now());
            }
            let history = match before.remove(&task) {
                Some((_, mut history)) => {
                    let totals = counters.totals_since(&history.last);
                    services.entry(subject.service.clone()).or_default().add_concurrent(&totals);
                    history.add(counters);
                    history
                }
                None => History::new(counters),
            };
            known.tasks.insert(task, (subject, history));
        }
        known.oom_kills.retain(|_, at| at.elapsed() < OOM_WINDOW.to_duration());
        if let Some((usage, counters)) = host {
            let last = std::mem::replace(&mut known.counters, counters);
            known.host = HostUsage { cpu_millis: busy(&last, &counters, usage.processors), ..usage };
        }
        known
            .failing_services
            .extend(requests.iter().filter(|(_, counts)| counts.errors > 0).map(|(service, _)| service.clone()));
        drop(known);
        for (service, counts) in requests {
            if let Ok(service) = service.parse() {
                let totals = services.entry(service).or_default();
                (totals.requests, totals.errors) = (counts.requests as f32, counts.errors as f32);
            }
        }
        self.archive.add(stack_api::clock::now(), elapsed, services);
    }

    /// Tells the leader what its alerts need to know of this host. Never returns.
    pub async fn report<F: Future<Output = Vec<HostProblem>>>(
        self,
        session: Arc<Session>,
        ingress: Ingress,
        mut paths: watch::Receiver<Option<BTreeSet<BrokenPath>>>,
        mut conflicts: watch::Receiver<BTreeSet<overlay::PortConflict>>,
        find_problems: impl Fn(Engine, Option<std::net::SocketAddr>) -> F,
    ) {
        let firewalls = Firewalls::open().ok();
        ingress.until_known().await;
        loop {
            let disk = disk::measure(self.state_directory.clone()).await;
            let volumes = disk::measure_images(self.engine.volumes().clone()).await;
            let blocking_chain = firewalls.as_ref().and_then(|firewalls| firewalls.blocking_chain().ok()?);
            let oom_kills = self.known().oom_kills.keys().copied().collect();
            let failing_services = std::mem::take(&mut self.known().failing_services).into_iter().collect();
            let proxy_problem = ingress.problem().await;
            let broken_paths = paths.borrow_and_update().clone();
            let convert =
                |&overlay::PortConflict { protocol, port, is_forwarded }| PortConflict { port, protocol, is_forwarded };
            let port_conflicts = conflicts.borrow_and_update().iter().map(convert).collect();
            let problems = find_problems(self.engine.clone(), session.clone_address()).await;
            let report = |node| ResourceReport {
                problems,
                node,
                disk,
                volumes,
                memory: memory(),
                blocking_chain,
                broken_paths,
                proxy_problem,
                port_conflicts,
                oom_kills,
                failing_services,
            };
            if let Err(error) = session.report_resources(report).await {
                tracing::debug!(%error, "could not report the conditions of this host");
            }
            tokio::select! {
                () = tokio::time::sleep(REPORT_INTERVAL) => {}
                Ok(()) = paths.changed() => {}
                Ok(()) = conflicts.changed() => {}
            }
        }
    }

    /// The recorded usage of services.
    ///
    /// # Errors
    /// Fails if the files cannot be read.
    pub async fn history(&self, request: HostHistoryRequest) -> io::Result<HostHistory> {
        let archive = Arc::clone(&self.archive);
        stack_spawn::spawn_blocking(move || archive.read(&request)).await?
    }

    pub async fn load(&self) -> HostLoad {
        let disk = disk::measure(self.state_directory.clone()).await;
        let host = &self.known().host;
        HostLoad { cpu_millis: host.cpu_millis, memory_bytes: host.memory_bytes, disk }
    }

    /// The current usage and its history.
    #[must_use]
    pub fn view(&self) -> HostUsage {
        let known = self.known();
        let tasks = known.tasks.iter().map(|(task, (subject, history))| TaskUsage {
            task: *task,
            service: subject.service.clone(),
            now: history.now,
            memory_limit_bytes: subject.memory_limit_bytes,
            minutes: history.minutes.iter().copied().collect(),
        });
        HostUsage { tasks: tasks.collect(), ..known.host.clone() }
    }
}

/// Pure. The CPU usage between two samples, in millicores. No usage is reported before the first sample.
fn busy(before: &HostCounters, now: &HostCounters, cpus: u32) -> u64 {
    let all = now.all.saturating_sub(before.all);
    if before.at == 0 || all == 0 {
        return 0;
    }
    now.busy.saturating_sub(before.busy).saturating_mul(1000).saturating_mul(u64::from(cpus)) / all
}

fn host(at: u64) -> Option<(HostUsage, HostCounters)> {
    let (cpus, busy, all) = cpu_times(&fs::read_to_string("/proc/stat").ok()?)?;
    let MemoryUsage { available_bytes, total_bytes } = memory()?;
    let memory_bytes = total_bytes.saturating_sub(available_bytes);
    let usage = HostUsage { processors: cpus, memory_bytes, memory_total_bytes: total_bytes, ..HostUsage::default() };
    Some((usage, HostCounters { at: at.max(1), busy, all }))
}

fn memory() -> Option<MemoryUsage> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let bytes = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()?.saturating_mul(1024))
    };
    Some(MemoryUsage { available_bytes: bytes("MemAvailable")?, total_bytes: bytes("MemTotal")? })
}

/// Pure. Parses the CPU count and the busy and total ticks from `/proc/stat`; see proc(5).
fn cpu_times(stat: &str) -> Option<(u32, u64, u64)> {
    let cpus = stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count();
    let ticks: Vec<u64> =
        stat.lines().next()?.split_whitespace().skip(1).filter_map(|word| word.parse().ok()).collect();
    // Guest time is already included in user time.
    let all: u64 = ticks.iter().take(8).sum();
    let idle: u64 = ticks.iter().skip(3).take(2).sum();
    Some((u32::try_from(cpus).ok()?, all - idle, all))
}

impl Collector for Usage {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        type Number = fn(&Counters) -> u64;
        let counters: [(&str, &str, Number); 4] = [
            ("stack_task_network_received_bytes", "Bytes received by a task", |found| found.received),
            ("stack_task_network_sent_bytes", "Bytes sent by a task", |found| found.sent),
            ("stack_task_disk_read_bytes", "Bytes read from disk by a task", |found| found.read),
            ("stack_task_disk_written_bytes", "Bytes written to disk by a task", |found| found.written),
        ];
        let known = self.known();
        let tasks: Vec<_> = known
            .tasks
            .iter()
            .map(|(task, (subject, history))| {
                let Subject { service, slot, .. } = subject;
                let labels = [
                    ("stack", service.stack.to_string()),
                    ("service", service.service.to_string()),
                    ("slot", slot.clone()),
                    ("task", task.to_string()),
                ];
                (labels, history.last)
            })
            .collect();
        drop(known);
        let (name, help) = ("stack_task_cpu_seconds", "CPU time used by a task");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, found) in &tasks {
            #[expect(clippy::cast_precision_loss, reason = "an f64 holds a century of microseconds exactly")]
            let seconds = (found.cpu_nanoseconds / 1000) as f64 / 1e6;
            ConstCounter::new(seconds).encode(family.encode_family(labels)?)?;
        }
        for (name, help, number) in counters {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, found) in &tasks {
                ConstCounter::new(number(found)).encode(family.encode_family(labels)?)?;
            }
        }
        let (name, help) = ("stack_task_memory_bytes", "Memory used by a task, excluding reclaimable page cache");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, found) in &tasks {
            let bytes = i64::try_from(found.memory_bytes).unwrap_or(i64::MAX);
            ConstGauge::new(bytes).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cpu_usage_is_computed() {
        let stat = "cpu  100 0 100 700 100 0 0 0 50 0\ncpu0 1 2\ncpu1 1 2\nintr 5\n";
        assert_eq!(cpu_times(stat), Some((2, 200, 1000)));
        let at = |busy, all| HostCounters { at: 1, busy, all };
        assert_eq!(busy(&at(200, 1000), &at(250, 1100), 2), 1000);
        assert_eq!(busy(&HostCounters::default(), &at(250, 1100), 2), 0);
    }
}
