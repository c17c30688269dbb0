//! Ends a conversion of networks whose client is gone, by the probes that hosts run all the time.

use stack_impact::conversion;
use stack_model::{Milliseconds, Timestamp};
use stack_planner::{Command, State};

use crate::{Decision, Now, PureStep};

/// Until then a broken path may be left from an earlier attempt, and a client checks for itself.
const UNDO_DELAY: Milliseconds = Milliseconds::from_seconds(25);
/// Longer than a client waits. A later failure has another cause, and must not turn encryption off.
const CONFIRM_DELAY: Milliseconds = Milliseconds::from_seconds(180);

/// The revision of the pending conversion, and when this leader first saw it.
#[derive(Debug, Clone, Default)]
pub struct Watchdog(Option<(u64, Timestamp)>);

impl PureStep for Watchdog {
    fn decide(&mut self, state: &State, now: Now) -> Decision {
        let Some(pending) = &state.conversion else { return Decision::Wait(None) };
        self.0.take_if(|(revision, _)| *revision != pending.revision);
        let age = now.monotonic.since(self.0.get_or_insert((pending.revision, now.monotonic)).1);
        let (encrypted, mut paths) = (pending.encrypted, state.alerts.observations.broken_paths.iter());
        if age < UNDO_DELAY {
            Decision::Wait(Some(Milliseconds(UNDO_DELAY.0 - age.0)))
        } else if paths.any(|(_, path)| path.encrypted == encrypted && !path.only_large_packets) {
            Decision::Propose(Box::new(conversion::undo(state, encrypted)))
        } else if age < CONFIRM_DELAY {
            Decision::Wait(Some(Milliseconds(CONFIRM_DELAY.0 - age.0)))
        } else {
            Decision::Propose(Box::new(Command::EndConversion { encrypted, undo: None }))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use stack_model::NodeId;
    use stack_model::alert::BrokenPath;
    use stack_model::conversion::Conversion;

    use super::*;

    /// When a conversion to encrypted networks ends, and whether it is undone, if such a path is broken from the start.
    fn end(broken: Option<(bool, bool)>) -> (u64, bool) {
        let (mut state, mut watchdog, node) = (State::default(), Watchdog::default(), NodeId::from_bits(1));
        state.conversion =
            Some(Conversion { revision: 1, encrypted: true, previous_default: false, networks: [].into() });
        let path = broken.map(|(encrypted, only_large_packets)| BrokenPath { to: node, encrypted, only_large_packets });
        Arc::make_mut(&mut state.alerts).observations.broken_paths.extend(path.map(|path| (node, path)));
        let mut time = Timestamp(0);
        loop {
            match watchdog.decide(&state, Now { cluster: time, monotonic: time }) {
                Decision::Wait(delay) => time.0 += delay.unwrap().0,
                Decision::Propose(command) => {
                    return (time.0 / 1000, matches!(*command, Command::EndConversion { undo: Some(_), .. }));
                }
            }
        }
    }

    #[test]
    fn only_a_lost_path_of_the_new_kind_undoes_a_conversion() {
        assert_eq!(end(Some((true, false))), (25, true));
        for harmless in [None, Some((false, false)), Some((true, true))] {
            assert_eq!(end(harmless), (180, false));
        }
    }
}
