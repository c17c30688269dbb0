//! Plans after every change of the state and every timer, and commits the plan.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use stack_planner::{Command, Ids, Planner, State};

use super::Control;
use super::driver::{Next, Pass, Step, compute};

/// The maximum number of plan changes in one proposal. They are applied in order, and the rest is replanned from the
/// result.
const MAX_CHANGES: usize = 5_000;
/// One plan may lose a race with a command. A series means that `plan` and `apply` disagree, and each one is a synced write.
const MAX_STALE_PLANS: u32 = 3;

#[derive(Default)]
pub(super) struct Planning {
    planner: Planner,
    stale_plans: u32,
}

impl Step for Planning {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let (store, metrics) = (&control.inner.store, &control.inner.metrics);
        let (mut planner, started, now) = (std::mem::take(&mut self.planner), Instant::now(), store.time());
        let (plan, planner) = compute(move || {
            let mut random = rand::rng();
            (planner.plan(&state, now, &mut Ids(&mut || random.random()), MAX_CHANGES), planner)
        })
        .await?;
        self.planner = planner;
        metrics.plan_seconds.observe(started.elapsed().as_secs_f64());
        if plan.is_empty() {
            self.stale_plans = 0;
            return Ok(Next::on_change(
                plan.wake_at.map(|at| at.since(now).to_duration().max(Duration::from_millis(1))),
            ));
        }
        let (changes, (starts, stops)) = (plan.changes.len() as u64, stack_impact::plans::starts_and_stops(&plan));
        let applied = store.propose(&Command::Commit { plan }).await?;
        metrics.changes.inc_by(changes.saturating_sub(u64::from(applied.skipped)));
        tracing::info!(changes, starts, stops, skipped = applied.skipped, "committed a plan");
        self.stale_plans = if applied.changed { 0 } else { self.stale_plans.saturating_add(1) };
        if self.stale_plans >= MAX_STALE_PLANS {
            return Err("the state accepts no change of its plans".into());
        }
        Ok(Next::NOW)
    }
}
