//! The reconcile loop. Wake-ups carry no data: assignments, events, finished steps and timers all trigger the same pass
//! over the whole state.

mod backends;
pub mod host;
pub mod ledger;
mod lingering;
mod listeners;
pub mod metrics;
pub mod networks;
mod overdue;
pub mod pass;
pub mod plan;
mod published_ports;
pub mod report;
pub mod reshaping;
pub mod restart_state;
pub mod room;
mod sidecars;
mod throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
pub use stack_api::clock::now;
use stack_model::{Assignment, Digest, Report, TaskId, Timestamp};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span, field};

use crate::reconcile::host::{Host, StepFailure};
use crate::reconcile::ledger::{Ledger, SharedLedger};
use crate::reconcile::metrics::AgentMetrics;
use crate::reconcile::networks::Networks;
use crate::reconcile::pass::pass;
use crate::reconcile::plan::{PlanInputs, Step};
use crate::reconcile::throttle::Throttle;

/// How long a starting agent waits for a controller before it starts tasks from its ledger.
const START_WITHOUT_CONTROLLER: Duration = Duration::from_secs(5);
/// How often an agent without an assignment checks for its first controller contact.
const CONTACT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum interval between passes, in case an external change caused no wake-up.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(10);

const PANICKED: &str = "a bug in stackd interrupted this step; see its log. The step will be retried";

/// Whether a controller has responded since the agent started.
#[derive(Debug, Clone, Default)]
pub struct Contact(Arc<std::sync::atomic::AtomicBool>);

impl Contact {
    /// Records that a controller has sent the assignment.
    pub fn made(&self) {
        self.0.store(true, std::sync::atomic::Ordering::Release);
    }

    fn was_made(&self) -> bool {
        self.0.load(std::sync::atomic::Ordering::Acquire)
    }
}

/// The dependencies of a reconcile loop.
pub struct Reconciler<H> {
    pub host: Arc<H>,
    /// The assignment and the per-task state.
    pub ledger: SharedLedger,
    /// Wakes the loop.
    pub wake: Arc<Notify>,
    /// Whether a controller has responded.
    pub contact: Contact,
    /// The latest report, for the session to send.
    pub reports: watch::Sender<Option<Report>>,
    /// Receives the set of serving tasks.
    pub networks: Networks,
    pub metrics: AgentMetrics,
}

struct Ended {
    step: Step,
    outcome: Result<(), StepFailure>,
    /// The step's tracing span, including the user request that caused it.
    span: Span,
}

fn span_of(step: &Step, want: &Assignment) -> Span {
    let assigned = want.tasks.get(&step.task());
    tracing::info_span!(
        "task",
        id = %step.task(),
        step = step.kind(),
        // Cleanup of an unassigned task has no originating request.
        service = assigned.map(|assigned| field::display(&assigned.service)),
        request = assigned.and_then(|assigned| assigned.request.as_ref()).map(field::display),
    )
}

impl<H: Host> Reconciler<H> {
    /// Runs until `stop`. Steps in progress are abandoned, and the next agent repeats them.
    pub async fn run(self, stop: CancellationToken) {
        let started = Instant::now();
        let mut running: JoinSet<Ended> = JoinSet::new();
        let mut busy: BTreeSet<TaskId> = BTreeSet::new();
        let mut pulled: BTreeMap<TaskId, Option<Digest>> = BTreeMap::new();
        let throttle = Arc::new(Throttle::new(std::thread::available_parallelism().map_or(1, std::num::NonZero::get)));
        loop {
            let wake_at = self.pass(started, &throttle, &mut running, &mut busy, &mut pulled).await;
            let pause = wake_at.map_or(MAX_PASS_INTERVAL, |at| at.since(now()).to_duration().min(MAX_PASS_INTERVAL));
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.wake.notified() => {}
                () = tokio::time::sleep(pause) => {}
                Some(ended) = running.join_next(), if !running.is_empty() => {
                    self.take_end(ended, &mut busy, &mut pulled).await;
                    // Handle all other finished steps in the same pass.
                    while let Some(ended) = running.try_join_next() {
                        self.take_end(ended, &mut busy, &mut pulled).await;
                    }
                }
            }
        }
    }

    async fn take_end(
        &self,
        ended: Result<Ended, tokio::task::JoinError>,
        busy: &mut BTreeSet<TaskId>,
        pulled: &mut BTreeMap<TaskId, Option<Digest>>,
    ) {
        let ended = match ended {
            Ok(ended) => ended,
            // Steps are only cancelled at shutdown, and their panics are caught as outcomes.
            Err(error) => {
                tracing::error!(error = stack_faults::full_text(&error), "a step terminated unexpectedly");
                return;
            }
        };
        let task = ended.step.task();
        busy.remove(&task);
        self.metrics.step(ended.step.kind(), ended.outcome.is_ok());
        match (&ended.step, &ended.outcome) {
            (Step::Pull { assigned, .. }, Ok(())) => {
                pulled.insert(task, assigned.spec.container.image.digest.clone());
            }
            // The image may have been removed meanwhile, so check for it again before retrying.
            (Step::Create { .. }, _) => {
                pulled.remove(&task);
            }
            _ => {}
        }
        if let Err(failure) = &ended.outcome {
            ended.span.in_scope(|| tracing::warn!(may_heal = failure.may_heal, "{failure}"));
        }
        // The next pass runs immediately and saves this for all finished steps before acting on it.
        let mut ledger = self.ledger.lock().await;
        let mut memory = ledger.memory().clone();
        memory.end(&ended.step, ended.outcome, now());
        ledger.remember(memory);
    }

    /// One pass: observe, plan, start the steps, report. Returns the next wake-up time.
    async fn pass(
        &self,
        started: Instant,
        throttle: &Arc<Throttle>,
        running: &mut JoinSet<Ended>,
        busy: &mut BTreeSet<TaskId>,
        pulled: &mut BTreeMap<TaskId, Option<Digest>>,
    ) -> Option<Timestamp> {
        let mut have = self.host.observe().await;
        let (pending, scans) = {
            let ledger = self.ledger.lock().await;
            let want = ledger.assignment();
            (listeners::pending(want, &have, ledger.memory()), published_ports::scans(want, &have, now()))
        };
        have.port_faults = listeners::faults(&*self.host, pending).await;
        have.listening_ports = published_ports::listening(&*self.host, &scans).await;
        let now = now();
        let left = START_WITHOUT_CONTROLLER.saturating_sub(started.elapsed());
        let is_awaited = !self.contact.was_made();
        let start_not_before = (is_awaited && !left.is_zero()).then(|| now + left.into());
        let mut ledger = self.ledger.lock().await;
        let want = ledger.assignment();
        self.host.keep_volumes(want);
        if is_awaited && want.generation == 0 {
            // Without an assignment, do not stop anything.
            return Some(now + CONTACT_POLL_INTERVAL.into());
        }
        pulled.retain(|task, _| want.tasks.contains_key(task));
        let have_image: BTreeSet<TaskId> = pulled.keys().copied().collect();
        let inputs = PlanInputs { memory: ledger.memory(), busy, pulled: &have_image, start_not_before, now };
        let mut decided = pass(want, &have, inputs);
        decided.hide_needless_pulls(|task| self.host.has_images(task));
        let spans: Vec<Span> = decided.steps.iter().map(|step| span_of(step, want)).collect();
        self.metrics.tasks(want.tasks.len(), have.containers.len());
        ledger.remember(decided.memory);
        let is_saved = ledger.is_saved();
        drop(ledger);
        if !is_saved {
            self.ledger.change(Ledger::save).await;
        }

        let ready = decided.report.tasks.iter().filter(|(_, status)| status.ready).map(|(task, _)| *task);
        self.networks.observe(ready.collect());
        self.reports.send_if_modified(|last| {
            let is_changed = last.as_ref() != Some(&decided.report);
            if is_changed {
                *last = Some(decided.report);
            }
            is_changed
        });
        for (step, span) in decided.steps.into_iter().zip(spans) {
            busy.insert(step.task());
            let (host, networks, throttle) = (Arc::clone(&self.host), self.networks.clone(), Arc::clone(throttle));
            running.spawn(async move {
                if let Step::Stop { task, unhealthy: false, .. } = step {
                    networks.wait_until_drained(task).await;
                }
                let begun = Instant::now();
                let execute = || AssertUnwindSafe(host.execute(&step).instrument(span.clone())).catch_unwind();
                let outcome = throttle.run(&step, execute).await;
                // A panic must not prevent the task from being retried.
                let outcome =
                    outcome.unwrap_or_else(|_panic| Err(StepFailure { message: PANICKED.to_owned(), may_heal: true }));
                let milliseconds = begun.elapsed().as_millis();
                if outcome.is_ok() {
                    span.in_scope(|| tracing::info!(milliseconds, "done"));
                }
                Ended { step, outcome, span }
            });
        }
        decided.wake_at
    }
}
