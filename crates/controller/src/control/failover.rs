//! Runs the [`Arbiter`]: the grants of leases, and the step that changes pairings.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stack_api::standby::RenewRequest;
use stack_leader::failover::{Arbiter, extend};
use stack_leader::{Decision, Now};
use stack_model::Milliseconds;
use stack_model::node::PROTOCOL_0_4;
use stack_planner::State;

use super::driver::{Next, Pass, Step};
use super::{Control, RETRY};

/// The groups of all volumes are computed in each pass, and most changes of the state concern none.
const DEBOUNCE: Duration = Duration::from_millis(50);
const IDLE_DEBOUNCE: Duration = Duration::from_millis(500);

pub(super) struct Failovers(pub(super) Control);

impl Step for Failovers {
    async fn pass(&mut self, control: &Control, _: Arc<State>) -> Pass {
        let decide = |arbiter: &mut Arbiter, state: &State, now| {
            let is_supported = state.controllers_support(PROTOCOL_0_4);
            is_supported.then(|| arbiter.decide(state, &mut control.inner.full_disks.lock(), now))
        };
        match control.with_arbiter(decide).flatten() {
            Some(Decision::Propose(command)) => {
                let applied = control.inner.store.propose(&command).await?;
                if let stack_planner::Command::ChangeVolume { name, change } = &*command {
                    tracing::info!(volume = name, ?change, applied.changed, "changed the pairing of a volume");
                }
                Ok(if applied.changed { Next::NOW } else { Next::after(RETRY) })
            }
            Some(Decision::Wait(Some(latest))) => {
                let latest = Milliseconds::to_duration(latest);
                Ok(Next { earliest: DEBOUNCE.min(latest), latest: Some(latest) })
            }
            Some(Decision::Wait(None)) | None => Ok(Next { earliest: IDLE_DEBOUNCE, latest: None }),
        }
    }

    async fn job_ended(&mut self) {
        self.0.inner.pairings_changed.notified().await;
    }
}

impl Control {
    /// The state is read under the lock, so a grant either precedes a revocation and is counted, or sees it. `None` on a follower.
    fn with_arbiter<T>(&self, work: impl FnOnce(&mut Arbiter, &State, Now) -> T) -> Option<T> {
        let mut arbiter = self.inner.arbiter.lock();
        let (state, term, now) = (self.inner.store.state(), self.inner.store.leading_term()?, self.now());
        arbiter.enter(term, now.monotonic);
        Some(work(&mut arbiter, &state, now))
    }

    /// The volumes whose leases are renewed. `None` if this controller cannot prove that it leads.
    pub async fn renew_leases(
        &self,
        RenewRequest { node, pairings, extend: extends }: RenewRequest,
    ) -> Option<BTreeSet<String>> {
        let (store, mut extended) = (&self.inner.store, BTreeSet::new());
        let term = store.leading_term()?;
        for (name, status) in pairings.iter().filter(|_| extends) {
            if let Some(command) = extend(&store.state(), node, name, status.epoch)
                && store.propose(&command).await.is_ok_and(|applied| applied.changed)
            {
                extended.insert(name.clone());
            }
        }
        store.confirm_leadership().await.then_some(())?;
        let mut granted = self.with_arbiter(|arbiter, state, now| {
            if arbiter.statuses(node) != Some(&pairings) {
                self.inner.pairings_changed.notify_one();
            }
            arbiter.renew(state, node, pairings, now.monotonic)
        })?;
        granted.retain(|name| !extends || extended.contains(name));
        (store.leading_term() == Some(term)).then_some(granted)
    }
}
