//! Pure. What a plan amounts to.

use stack_planner::{Change, Plan};

/// The number of tasks that the plan starts and stops.
#[must_use]
pub fn starts_and_stops(plan: &Plan) -> (usize, usize) {
    plan.changes.iter().fold((0, 0), |(starts, stops), change| match change {
        Change::StartTask { .. } => (starts + 1, stops),
        Change::StopTask { .. } => (starts, stops + 1),
        Change::ReplaceLostTask { .. } => (starts + 1, stops + 1),
        Change::LaunchTask { .. }
        | Change::ReleaseTask { .. }
        | Change::ForgetTask { .. }
        | Change::OpenGate { .. }
        | Change::SetUpdate { .. }
        | Change::RollBack { .. }
        | Change::SetUnplaced { .. }
        | Change::ForgetService { .. }
        | Change::StopWaitingForHosts { .. }
        | Change::DecideRelease { .. }
        | Change::FireSchedule { .. }
        | Change::EndRun { .. }
        | Change::EndMove { .. }
        | Change::MoveVolumes { .. }
        | Change::ForgetStack { .. } => (starts, stops),
    })
}
