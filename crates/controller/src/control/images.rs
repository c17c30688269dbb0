//! The steps for the images that the cluster stores.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_model::node::PROTOCOL_0_2;
use stack_model::{Availability, Digest, NodeId, Readiness, Timestamp};
use stack_planner::images::{self, Images};
use stack_planner::volumes::reconciliation::Reconciliation;
use stack_planner::{Command, State};

use super::Control;
use super::driver::{Next, Pass, Step};

/// The interval for checking image copies while a host is down or a copy is incomplete.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After this time plus the transfer time at the minimum rate, an extra host is chosen for a copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_COPY_BYTES_PER_SECOND: u64 = 10 << 20;

/// The interval for pruning old images.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long untagged images are kept, in milliseconds: one week.
const UNTAGGED_RETENTION: u64 = 7 * 24 * 3600 * 1000;

type Inputs = (Images, Vec<(NodeId, Readiness, Availability)>, Option<Reconciliation>);

/// Chooses hosts for the copies.
#[derive(Default)]
pub(super) struct Copies {
    /// Most changes of the state affect neither images nor hosts.
    seen: Option<Inputs>,
    deadlines: BTreeMap<(Digest, NodeId), Instant>,
}

impl Step for Copies {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let (store, now) = (&control.inner.store, Instant::now());
        let hosts: Vec<_> = state.nodes.values().map(|node| (node.id, node.readiness, node.availability)).collect();
        let is_restarting = hosts.iter().any(|(_, readiness, _)| *readiness == Readiness::Down);
        let inputs = Some((state.images.clone(), hosts, state.reconciliation.clone()));
        if (is_restarting || !self.deadlines.is_empty() || self.seen != inputs)
            && state.controllers_support(PROTOCOL_0_2)
        {
            let deadline = |(copy, bytes): (_, u64)| {
                let timeout = COPY_TIMEOUT + Duration::from_secs(bytes / MIN_COPY_BYTES_PER_SECOND);
                let deadline = self.deadlines.get(&copy).copied().unwrap_or(now + timeout);
                (copy, deadline)
            };
            self.deadlines = images::unfinished(&state).map(deadline).collect();
            let stalled =
                self.deadlines.iter().filter(|(_, deadline)| **deadline <= now).map(|(copy, _)| copy.clone()).collect();
            let copies = images::place(&state, store.tuning().image_copies, &stalled, store.time());
            if !copies.is_empty() {
                store.propose(&Command::PlaceCopies { copies }).await?;
                return Ok(Next::NOW);
            }
            self.seen = inputs;
        }
        Ok(Next::on_change((is_restarting || !self.deadlines.is_empty()).then_some(COPY_CHECK_INTERVAL)))
    }
}

/// Removes old untagged images that no service needs. It has the time of the last round.
pub(super) struct Pruning(pub(super) Instant);

impl Step for Pruning {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        if let Some(left) = PRUNE_INTERVAL.checked_sub(self.0.elapsed()) {
            return Ok(Next::on_change(Some(left)));
        }
        if !state.images.repositories.is_empty() && state.controllers_support(PROTOCOL_0_2) {
            let before = Timestamp(control.inner.store.time().0.saturating_sub(UNTAGGED_RETENTION));
            control.inner.store.propose(&Command::PruneImages { before, all: false }).await?;
        }
        self.0 = Instant::now();
        Ok(Next::after(PRUNE_INTERVAL))
    }
}
