//! Pure. The decisions of the leader beside its plans. The controller's driver and the simulation run the same steps.
//!
//! The fields of a step are caches and timers, which begin anew with each leader.

pub mod backups;
pub mod conversion;
pub mod failover;
pub mod images;
pub mod liveness;
pub mod standby;
pub mod upgrade;

use stack_model::{Milliseconds, Timestamp};

use stack_planner::access::{AccessChange, ca};
use stack_planner::command::Command;
use stack_planner::state::State;

#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// For schedules, and for times in the state.
    pub cluster: Timestamp,
    /// For timeouts, which a change of the clock must not affect. Its origin is arbitrary.
    pub monotonic: Timestamp,
}

#[derive(Debug)]
pub enum Decision {
    Propose(Box<Command>),
    /// Until the state changes, or at most this long.
    Wait(Option<Milliseconds>),
}

/// A step whose only effect is a proposal. It repeats a decision until that is committed.
pub trait PureStep {
    fn decide(&mut self, state: &State, now: Now) -> Decision;

    /// For a step that cannot read from the state that its last decision was committed.
    fn committed(&mut self) {}
}

/// Retires the previous CA once all hosts that are up have a certificate of the new one.
#[derive(Debug, Clone, Default)]
pub struct CaRotation;

impl PureStep for CaRotation {
    fn decide(&mut self, state: &State, _: Now) -> Decision {
        if !ca::can_finish(state) {
            return Decision::Wait(None);
        }
        let change = AccessChange::FinishCaRotation { number: state.access.ca.rotations };
        Decision::Propose(Box::new(Command::ChangeAccess { change }))
    }
}
