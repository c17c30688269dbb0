//! Runs the steps of the leader. A step makes one pass at a time; its waits, its backoff and its restart after a panic are here.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use stack_faults::Backoff;
use stack_faults::{LogDecision, LogThrottle};
use stack_leader::{Decision, Now, PureStep};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Milliseconds, Timestamp};
use stack_planner::alerts::AlertChange;
use stack_planner::{Command, State};
use tokio::task::JoinSet;

use super::Control;

/// Short, because healing waits for it after the return of a quorum.
const ERROR_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
const PANIC_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// Errors that last less than this are normal during an election.
const ERROR_DELAY: Duration = Duration::from_secs(30);
/// A panic is reported for this long, although its step works again.
const PANIC_RETENTION: Duration = Duration::from_secs(600);
const INEFFECTIVE_DELAY: Duration = Duration::from_secs(1);
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_FAILURE_CHARACTERS: usize = 300;

pub(crate) type Pass = Result<Next, Box<dyn std::error::Error + Send + Sync>>;

/// A duty of the leader. Its fields are caches and timers, which begin anew with each leader and after a panic.
pub(crate) trait Step: Send + 'static {
    fn pass(&mut self, control: &Control, state: Arc<State>) -> impl Future<Output = Pass> + Send;

    /// Completes when one of its [`Jobs`](super::jobs::Jobs) has.
    fn job_ended(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// When the next pass begins, counted from the start of the last one. Between the bounds, a change of the state starts it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Next {
    pub(crate) earliest: Duration,
    pub(crate) latest: Option<Duration>,
}

impl Next {
    pub(crate) const NOW: Self = Self::after(Duration::ZERO);

    pub(crate) const fn after(delay: Duration) -> Self {
        Self { earliest: delay, latest: Some(delay) }
    }

    pub(crate) const fn on_change(latest: Option<Duration>) -> Self {
        Self { earliest: Duration::ZERO, latest }
    }
}

/// Commits the decisions of a pure step.
pub(super) struct Proposing<S>(pub(super) S);

impl<S: PureStep + Send + 'static> Step for Proposing<S> {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let command = match self.0.decide(&state, control.now()) {
            Decision::Wait(latest) => return Ok(Next::on_change(latest.map(Milliseconds::to_duration))),
            Decision::Propose(command) => command,
        };
        let applied = control.inner.store.propose(&command).await?;
        self.0.committed();
        tracing::info!(command = command.kind(), applied.changed, "committed a decision of the leader");
        // The same decision would follow, and each is a synced write.
        Ok(if applied.changed { Next::NOW } else { Next::after(INEFFECTIVE_DELAY) })
    }
}

/// What has gone wrong in a step.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The last error, and the time of the first one in its series.
    error: Option<(String, Instant)>,
    panic: Option<(String, Instant)>,
}

impl Health {
    fn failure(&self) -> Option<String> {
        let panic = self.panic.as_ref().filter(|(_, time)| time.elapsed() < PANIC_RETENTION);
        let (text, _) = panic.or(self.error.as_ref().filter(|(_, since)| since.elapsed() >= ERROR_DELAY))?;
        Some(text.chars().take(MAX_FAILURE_CHARACTERS).collect())
    }
}

/// A step with its name.
#[derive(Clone)]
pub(crate) struct NamedStep {
    pub(super) name: &'static str,
    start: Arc<dyn Fn(Control) -> BoxFuture<'static, ()> + Send + Sync>,
}

impl NamedStep {
    pub(crate) fn new<S: Step>(name: &'static str, create: impl Fn(&Control) -> S + Send + Sync + 'static) -> Self {
        Self { name, start: Arc::new(move |control| repeat(name, create(&control), control).boxed()) }
    }

    async fn supervise(self, control: Control) {
        let mut backoff = PANIC_BACKOFF;
        loop {
            let (started, run) = (Instant::now(), async { (self.start)(control.clone()).await });
            let Err(panic) = AssertUnwindSafe(run).catch_unwind().await else { return };
            let error = panic_text(&*panic);
            tracing::error!(step = self.name, error, "a step of the leader has panicked, and is restarted");
            let failure = (format!("it has panicked: {error}"), Instant::now());
            control.inner.health.lock().entry(self.name).or_default().panic = Some(failure);
            if started.elapsed() > PANIC_RETENTION {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let literal = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    literal.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}

/// Returns when the store has stopped.
async fn repeat(name: &'static str, mut step: impl Step, control: Control) {
    let (mut states, mut backoff, mut log) = (control.inner.store.watch(), ERROR_BACKOFF, LogThrottle::default());
    loop {
        stack_faults::panic_point!(name);
        let (state, started) = (Arc::clone(&states.borrow_and_update()), tokio::time::Instant::now());
        let pass = step.pass(&control, state).await;
        control.note_pass(name, &pass, &mut log);
        let Ok(Next { earliest, latest }) = pass else {
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        };
        backoff.reset();
        // Even an expired timer costs up to a millisecond.
        if latest == Some(Duration::ZERO) {
            continue;
        }
        let change = async {
            if !earliest.is_zero() {
                tokio::time::sleep_until(started + earliest).await;
            }
            states.changed().await
        };
        tokio::select! {
            changed = change => if changed.is_err() { return },
            () = tokio::time::sleep_until(started + latest.unwrap_or_default()), if latest.is_some() => {}
            () = step.job_ended() => {}
        }
    }
}

/// Runs a long computation on another thread. Its panic becomes that of the step.
pub(super) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    stack_spawn::spawn_blocking(work).await.map_err(super::jobs::resume_panic)
}

impl Control {
    pub(super) fn now(&self) -> Now {
        Now {
            cluster: self.inner.store.time(),
            monotonic: Timestamp(0) + Milliseconds::from(self.inner.started.elapsed()),
        }
    }

    /// Dropping the result ends the steps.
    pub(super) fn spawn_steps(&self, steps: &[NamedStep]) -> JoinSet<()> {
        self.inner.health.lock().clear();
        let mut tasks: JoinSet<()> = steps.iter().map(|step| step.clone().supervise(self.clone())).collect();
        tasks.spawn(self.clone().publish_failures());
        tasks
    }

    fn note_pass(&self, step: &'static str, pass: &Pass, log: &mut LogThrottle) {
        let (now, error) = (Instant::now(), pass.as_ref().err().map(|error| stack_faults::full_text(&**error)));
        match if error.is_some() { log.failed(now) } else { log.worked(now) } {
            Some(LogDecision::Begins | LogDecision::Lasts { .. }) => {
                tracing::warn!(step, error, "a step of the leader fails")
            }
            Some(LogDecision::Ends { span, .. }) => {
                tracing::info!(step, seconds = span.as_secs(), "a step of the leader works again")
            }
            None => {}
        }
        let mut all = self.inner.health.lock();
        let known = &mut all.entry(step).or_default().error;
        *known = error.map(|error| (error, known.as_ref().map_or(now, |(_, since)| *since)));
    }

    /// Replicates the failures, so that every controller shows them. It is no step, because it must outlive each of those.
    async fn publish_failures(self) {
        loop {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
            let failure = |(name, health): (&&str, &Health)| Some(((*name).to_owned(), health.failure()?));
            let failures: BTreeMap<String, String> = self.inner.health.lock().iter().filter_map(failure).collect();
            let state = self.inner.store.state();
            if failures != state.alerts.failed_steps && state.controllers_support(PROTOCOL_0_4) {
                // The next round repeats it.
                let _ = self
                    .inner
                    .store
                    .propose(&Command::ChangeAlerts { change: AlertChange::FailedSteps(failures) })
                    .await;
            }
        }
    }
}
