//! Pure. The state machine of a service's rollout. Every change of its state is one of the transitions here.
//!
//! ```text
//! any state    ─ a new version or round ──────────► Gated, Rolling, or Complete if no task runs
//! Gated        ─ the dependencies are met ────────► Rolling
//! Rolling      ─ all slots are updated ───────────► Complete
//! Rolling      ─ tasks fail ──────────────────────► Failed or RollingBack, by `failure_action`
//! Failed       ─ a deploy, or `rollout resume` ───► Rolling
//! RollingBack  ─ all slots are restored ──────────► RolledBack
//! RollingBack  ─ tasks fail ──────────────────────► Failed
//! ```
//!
//! The logs of earlier releases are replayed through these transitions, so none of them may change without a protocol gate.

use serde::{Deserialize, Serialize};
use stack_model::Timestamp;

use crate::rollout::stable::StableVersion;

/// How far the current version of a service has come.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Rollout {
    /// Every slot gets the current version.
    #[default]
    Complete,
    /// The service is a job that a rollback restored. It does not run, and its dependents do not wait for it.
    Skipped,
    /// The current version is not known to work yet.
    Forward(Forward),
    /// The update has failed, and [`Service::previous`](crate::Service::previous) has become the current version again. The
    /// stack's spec still has the failed one.
    RollingBack { started_at: Timestamp, reason: String },
    /// That rollback has ended.
    RolledBack { started_at: Timestamp, reason: String },
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Forward {
    pub stage: Stage,
    pub strategy: Strategy,
    /// An operator has paused it.
    pub is_paused: bool,
    /// The version that slots keep until the rollout reaches them. `None` in a restart, and in a return to that version.
    pub stable: Option<StableVersion>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Stage {
    /// The version starts no task before its dependencies are met. `started_at` is `None` if it has no tasks to replace.
    Gated { started_at: Option<Timestamp> },
    /// Tasks are being replaced.
    Rolling { started_at: Timestamp },
    /// Too many new tasks have failed, so no more are replaced until a user acts.
    Failed { started_at: Timestamp, reason: String },
    /// Nothing is left to replace. The later changes of the same entry still see the other fields; see [`Rollout::end_entry`].
    #[default]
    Ending,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Strategy {
    #[default]
    Update,
    /// Only canaries run the version until they are promoted.
    Canaries,
    /// The version is the target of a user's rollback, so it follows the rollback policy.
    Rollback,
}

/// The replacement of tasks, as the leader's plans and the stored state describe it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub started_at: Timestamp,
    pub state: UpdateState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    Rolling,
    RollingBack {
        reason: String,
    },
    /// [`Stage::Failed`]. Swarm calls that paused.
    Paused {
        reason: String,
    },
    RolledBack {
        reason: String,
    },
}

impl Rollout {
    const fn forward(&self) -> Option<&Forward> {
        match self {
            Self::Forward(forward) => Some(forward),
            _ => None,
        }
    }

    /// `None` unless it is [`Self::Forward`].
    #[must_use]
    pub fn stage(&self) -> Option<&Stage> {
        self.forward().map(|forward| &forward.stage)
    }

    #[must_use]
    pub fn stable(&self) -> Option<&StableVersion> {
        self.forward()?.stable.as_ref()
    }

    /// When it began to replace tasks. `None` if it replaces none.
    #[must_use]
    pub const fn started_at(&self) -> Option<Timestamp> {
        match self {
            Self::Complete | Self::Skipped => None,
            Self::Forward(Forward { stage, .. }) => stage.started_at(),
            Self::RollingBack { started_at, .. } | Self::RolledBack { started_at, .. } => Some(*started_at),
        }
    }

    /// Why it has failed.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        match self {
            Self::Forward(Forward { stage: Stage::Failed { reason, .. }, .. })
            | Self::RollingBack { reason, .. }
            | Self::RolledBack { reason, .. } => Some(reason),
            _ => None,
        }
    }

    #[must_use]
    pub fn update(&self) -> Option<Update> {
        let state = match (self, self.failure().map(str::to_owned)) {
            (_, None) => UpdateState::Rolling,
            (Self::RollingBack { .. }, Some(reason)) => UpdateState::RollingBack { reason },
            (Self::RolledBack { .. }, Some(reason)) => UpdateState::RolledBack { reason },
            (_, Some(reason)) => UpdateState::Paused { reason },
        };
        Some(Update { started_at: self.started_at()?, state })
    }

    /// Whether the current version has not reached all slots yet.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.stage().is_some_and(|stage| *stage != Stage::Ending)
    }

    /// Whether a version that is not known to work replaces, or was to replace, running tasks.
    #[must_use]
    pub fn is_unproved(&self) -> bool {
        self.stage().and_then(Stage::started_at).is_some()
    }

    /// Whether it has tasks to replace and has not stopped at a failure.
    #[must_use]
    pub fn is_replacing(&self) -> bool {
        matches!(self, Self::RollingBack { .. }) || (self.is_unproved() && !self.has_failed())
    }

    #[must_use]
    pub fn is_gated(&self) -> bool {
        matches!(self.stage(), Some(Stage::Gated { .. }))
    }

    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.stage(), Some(Stage::Failed { .. }))
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.forward().is_some_and(|forward| forward.is_paused)
    }

    #[must_use]
    pub fn has_canaries(&self) -> bool {
        self.forward().is_some_and(|forward| forward.strategy == Strategy::Canaries)
    }

    /// Whether it rolls out the target of a user's rollback.
    #[must_use]
    pub fn is_requested_rollback(&self) -> bool {
        self.forward().is_some_and(|forward| forward.strategy == Strategy::Rollback)
    }

    /// Whether it returns to an earlier version, by a user's request or automatically.
    #[must_use]
    pub fn is_rollback(&self) -> bool {
        self.is_requested_rollback() || matches!(self, Self::RollingBack { .. })
    }

    /// Whether a failed update was rolled back automatically, or is being rolled back.
    #[must_use]
    pub const fn is_rolled_back(&self) -> bool {
        matches!(self, Self::RollingBack { .. } | Self::RolledBack { .. })
    }

    #[must_use]
    pub const fn is_skipped(&self) -> bool {
        matches!(self, Self::Skipped)
    }

    /// Whether outdated tasks stay as they are until a user acts.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        self.has_failed() || self.is_paused() || self.has_canaries()
    }

    /// Whether it replaces no tasks for now, so that slots are filled with the stable version.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.stable().is_some() && (self.is_gated() || self.is_halted())
    }
}

/// The transitions.
impl Rollout {
    /// Leaves any other state for [`Self::Forward`], unless the result says nothing.
    fn advance(&mut self, change: impl FnOnce(&mut Forward)) {
        let mut forward = match std::mem::take(self) {
            Self::Forward(forward) => forward,
            _ => Forward::default(),
        };
        change(&mut forward);
        if forward != Forward::default() {
            *self = Self::Forward(forward);
        }
    }

    /// Like [`Self::advance`], but other states stay.
    fn adjust(&mut self, change: impl FnOnce(&mut Forward)) {
        if matches!(self, Self::Complete | Self::Forward(_)) {
            self.advance(change);
        }
    }

    /// A new version. `started_at` is `None` if there are no tasks to replace. Canaries that were not promoted stay unpromoted.
    pub(crate) fn begin(&mut self, started_at: Option<Timestamp>) {
        self.restart(started_at);
        self.set_paused(false);
        self.adjust(|forward| forward.strategy = forward.strategy.without(Strategy::Rollback));
    }

    /// A new round of the same version, or another attempt after a failure.
    pub(crate) fn restart(&mut self, started_at: Option<Timestamp>) {
        let is_gated = self.is_gated();
        self.advance(|forward| forward.stage = Stage::new(is_gated, started_at));
    }

    /// The gate of a new version closes, or the leader opens it.
    pub(crate) fn set_gated(&mut self, is_gated: bool) {
        if self.is_gated() != is_gated {
            self.adjust(|forward| forward.stage = Stage::new(is_gated, forward.stage.started_at()));
        }
    }

    /// The leader finds that tasks have failed, or that all are replaced.
    pub(crate) fn set_update(&mut self, update: Option<Update>) {
        let Some(Update { started_at, state }) = update else {
            if !self.is_skipped() {
                self.restart(None);
            }
            return;
        };
        match state {
            UpdateState::RollingBack { reason } => *self = Self::RollingBack { started_at, reason },
            UpdateState::RolledBack { reason } => *self = Self::RolledBack { started_at, reason },
            // A gated version has no tasks that could fail.
            UpdateState::Paused { reason } if !self.is_gated() => {
                self.advance(|forward| forward.stage = Stage::Failed { started_at, reason });
            }
            UpdateState::Rolling | UpdateState::Paused { .. } => self.restart(Some(started_at)),
        }
    }

    /// A release includes the service. It ends a pause, and makes the target of an automatic rollback the desired version.
    pub(crate) fn release(&mut self, is_new_by_rollback: bool) {
        self.set_paused(false);
        let is_rolling_back = matches!(self, Self::RollingBack { .. });
        if is_rolling_back {
            self.restart(self.started_at());
        }
        if is_rolling_back || is_new_by_rollback {
            self.adjust(|forward| forward.strategy = Strategy::Rollback);
        }
    }

    /// `failure_action: rollback` has restored the previous version.
    pub(crate) fn roll_back(&mut self, started_at: Timestamp, reason: String) {
        *self = Self::RollingBack { started_at, reason };
    }

    /// A rollback has restored a job without running it.
    pub(crate) fn skip(&mut self) {
        *self = Self::Skipped;
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.adjust(|forward| forward.is_paused = is_paused);
    }

    /// A version gets canaries, or they are promoted. A rollback has none.
    pub(crate) fn set_canaries(&mut self, has_canaries: bool) {
        self.adjust(|forward| {
            forward.strategy = match forward.strategy.without(Strategy::Canaries) {
                Strategy::Update if has_canaries => Strategy::Canaries,
                other => other,
            };
        });
    }

    pub(crate) fn set_stable(&mut self, stable: Option<StableVersion>) {
        self.adjust(|forward| forward.stable = stable);
    }

    /// A sidecar is at the stage of its partner, which holds the stable version and the canaries for both.
    pub(crate) fn follow(&mut self, partner: &Self) {
        match partner {
            _ if self.is_skipped() => {}
            Self::Complete | Self::Skipped => *self = Self::Complete,
            Self::RollingBack { .. } | Self::RolledBack { .. } => self.clone_from(partner),
            Self::Forward(Forward { stage, is_paused, .. }) => self.advance(|forward| {
                (forward.stage, forward.is_paused, forward.stable) = (stage.clone(), *is_paused, None);
            }),
        }
    }

    pub(crate) fn end_entry(&mut self) {
        if self.stage() == Some(&Stage::Ending) {
            *self = Self::Complete;
        }
    }
}

impl Stage {
    const fn new(is_gated: bool, started_at: Option<Timestamp>) -> Self {
        match (is_gated, started_at) {
            (true, _) => Self::Gated { started_at },
            (false, Some(started_at)) => Self::Rolling { started_at },
            (false, None) => Self::Ending,
        }
    }

    const fn started_at(&self) -> Option<Timestamp> {
        match self {
            Self::Gated { started_at } => *started_at,
            Self::Rolling { started_at } | Self::Failed { started_at, .. } => Some(*started_at),
            Self::Ending => None,
        }
    }
}

impl Strategy {
    fn without(self, other: Self) -> Self {
        if self == other { Self::Update } else { self }
    }
}
