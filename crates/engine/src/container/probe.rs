//! Health probes of one running container.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use super::execute::{self, ExecCommand};
use super::health::{HealthState, Probe, ProbeOutcome, probe};
use super::launch::Launcher;
use super::record::Record;
use crate::cgroup::is_frozen;

/// Probes one container until it is dropped.
pub(crate) struct Prober {
    task: tokio::task::JoinHandle<()>,
    /// How many times the container has been paused.
    pauses: Arc<AtomicU64>,
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Prober {
    /// Call before pausing the container. The result of a probe in progress is discarded, even if it finishes after the
    /// pause.
    pub fn note_pause(&self) {
        self.pauses.fetch_add(1, Ordering::SeqCst);
    }

    /// Whether the container has a health check, and thus a health status from its start.
    pub fn is_wanted(record: &Record) -> bool {
        probe(&record.config, &record.image).is_some()
    }

    /// Returns `None` if the container has no health check. `report` receives every new state.
    pub fn start(
        launcher: Launcher,
        record: Arc<Record>,
        pid: i32,
        running_for: Duration,
        initial: HealthState,
        report: impl Fn(HealthState) + Send + Sync + 'static,
    ) -> Option<Self> {
        let settings = probe(&record.config, &record.image)?;
        let began = Instant::now().checked_sub(running_for).unwrap_or_else(Instant::now);
        let pauses = Arc::new(AtomicU64::new(0));
        let seen = Arc::clone(&pauses);
        let task = stack_spawn::spawn(async move {
            let mut state = initial;
            loop {
                tokio::time::sleep(state.pause(&settings, began.elapsed())).await;
                let since_start = began.elapsed();
                // A paused container cannot respond, which says nothing about its health.
                if is_frozen(&record.cgroups) {
                    continue;
                }
                let before = seen.load(Ordering::SeqCst);
                let outcome = once(&launcher, &record, pid, &settings).await;
                let was_paused = || is_frozen(&record.cgroups) || seen.load(Ordering::SeqCst) != before;
                if outcome.code != 0 && was_paused() {
                    continue;
                }
                state = state.after(&settings, since_start, outcome);
                report(state.clone());
            }
        });
        Some(Self { task, pauses })
    }
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

async fn once(launcher: &Launcher, record: &Record, pid: i32, settings: &Probe) -> ProbeOutcome {
    let started_at = now();
    let (code, output) = run(launcher, record, pid, settings).await;
    ProbeOutcome { started_at, finished_at: now(), code, output }
}

/// Pure. The timeout message in Docker's wording, which users and programs match.
fn too_long(timeout: Duration, output: &str) -> String {
    let timeout = match timeout.as_millis() {
        milliseconds @ 0..1000 => format!("{milliseconds}ms"),
        milliseconds => {
            let (minutes, rest) = (milliseconds / 60_000, milliseconds % 60_000);
            #[allow(clippy::cast_precision_loss, reason = "less than a minute")]
            let seconds = rest as f64 / 1000.0;
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    };
    let separator = if output.is_empty() { "" } else { ": " };
    format!("Health check exceeded timeout ({timeout}){separator}{output}")
}

async fn run(launcher: &Launcher, record: &Record, pid: i32, settings: &Probe) -> (i32, String) {
    let command = ExecCommand {
        arguments: settings.arguments.clone(),
        timeout: Some(settings.timeout),
        output_limit: 4096,
        ..ExecCommand::default()
    };
    match execute::run(launcher, record, pid, command).await {
        Ok(outcome) => {
            let mut text = String::from_utf8_lossy(&outcome.stdout).into_owned();
            text.push_str(&String::from_utf8_lossy(&outcome.stderr));
            let text: String = text.chars().take(4096).collect();
            match outcome.code {
                Some(code) => (code, text),
                None => (-1, too_long(settings.timeout, &text)),
            }
        }
        Err(error) => (-1, stack_faults::full_text(&error)),
    }
}
