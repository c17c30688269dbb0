//! Pure. The steps for the images that the cluster stores.

use std::collections::BTreeMap;

use stack_model::node::PROTOCOL_0_2;
use stack_model::{Digest, Milliseconds, Node, NodeId, Readiness, Timestamp};

use crate::{Decision, Now, PureStep};
use stack_planner::command::Command;
use stack_planner::images::{self, Images};
use stack_planner::state::State;
use stack_planner::volumes::reconciliation::Reconciliation;

/// The interval for checking image copies while a host is down or a copy is incomplete.
const COPY_CHECK_INTERVAL: Milliseconds = Milliseconds::from_seconds(2);
/// After this time plus the transfer time at the minimum rate, an extra host is chosen for a copy.
const COPY_TIMEOUT: Milliseconds = Milliseconds::from_seconds(10);
const MIN_COPY_BYTES_PER_SECOND: u64 = 10 << 20;

const PRUNE_INTERVAL: Milliseconds = Milliseconds::from_seconds(3600);
const UNTAGGED_RETENTION: Milliseconds = Milliseconds::from_seconds(7 * 24 * 3600);

type Inputs = (Images, imbl::OrdMap<NodeId, Node>, Option<Reconciliation>);

/// Chooses hosts for the copies.
#[derive(Debug, Clone)]
pub struct Copies {
    desired: usize,
    /// Most changes of the state affect neither images nor hosts.
    seen: Option<Inputs>,
    /// When time alone may change the decision.
    due: Option<Timestamp>,
    deadlines: BTreeMap<(Digest, NodeId), Timestamp>,
}

impl Copies {
    #[must_use]
    pub const fn new(desired: usize) -> Self {
        Self { desired, seen: None, due: None, deadlines: BTreeMap::new() }
    }
}

impl PureStep for Copies {
    fn decide(&mut self, state: &State, now: Now) -> Decision {
        let is_seen = self.seen.as_ref().is_some_and(|(images, nodes, reconciliation)| {
            *images == state.images && nodes.ptr_eq(&state.nodes) && *reconciliation == state.reconciliation
        });
        if !is_seen || self.due.is_some_and(|due| due <= now.monotonic) {
            (self.seen, self.due) = (None, None);
            if !state.controllers_support(PROTOCOL_0_2) {
                return Decision::Wait(None);
            }
            let deadline = |(copy, bytes): (_, u64)| {
                let new = now.monotonic + COPY_TIMEOUT + Milliseconds::from_seconds(bytes / MIN_COPY_BYTES_PER_SECOND);
                let deadline = self.deadlines.get(&copy).copied().unwrap_or(new);
                (copy, deadline)
            };
            self.deadlines = images::unfinished(state).map(deadline).collect();
            let stalled = self.deadlines.iter().filter(|(_, deadline)| **deadline <= now.monotonic);
            let copies =
                images::place(state, self.desired, &stalled.map(|(copy, _)| copy.clone()).collect(), now.cluster);
            if !copies.is_empty() {
                return Decision::Propose(Box::new(Command::PlaceCopies { copies }));
            }
            self.seen = Some((state.images.clone(), state.nodes.clone(), state.reconciliation.clone()));
            let has_down_host = state.nodes.values().any(|node| node.readiness == Readiness::Down);
            self.due = (has_down_host || !self.deadlines.is_empty()).then(|| now.monotonic + COPY_CHECK_INTERVAL);
        }
        Decision::Wait(self.due.map(|due| due.since(now.monotonic)))
    }
}

/// Removes old untagged images that no service needs.
#[derive(Debug, Clone, Default)]
pub struct Pruning {
    due: Option<Timestamp>,
}

impl PureStep for Pruning {
    fn decide(&mut self, state: &State, now: Now) -> Decision {
        let due = *self.due.get_or_insert(now.monotonic + PRUNE_INTERVAL);
        if now.monotonic < due {
            return Decision::Wait(Some(due.since(now.monotonic)));
        }
        if state.images.repositories.is_empty() || !state.controllers_support(PROTOCOL_0_2) {
            self.due = None;
            return self.decide(state, now);
        }
        Decision::Propose(Box::new(Command::PruneImages { before: now.cluster - UNTAGGED_RETENTION, all: false }))
    }

    fn committed(&mut self) {
        self.due = None;
    }
}
