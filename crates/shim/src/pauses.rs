//! The deadlines of the engine's pauses. An engine that dies or hangs must not leave the container frozen.
//!
//! A user's `docker pause` is not known here, so it has no deadline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stack_shim::protocol::Freezer;

use crate::connection::ConnectionId;

/// The pauses in progress. Each belongs to one connection.
#[derive(Default)]
pub struct Pauses {
    deadlines: BTreeMap<ConnectionId, Instant>,
    freezer: Option<Freezer>,
}

/// Keeps the deadline representable.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

fn deadline(timeout_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(timeout_ms).min(MAX_TIMEOUT)
}

impl Pauses {
    pub fn begin(&mut self, connection: ConnectionId, freezer: Freezer, timeout_ms: u64) {
        self.freezer = Some(freezer);
        self.deadlines.insert(connection, deadline(timeout_ms));
    }

    /// Returns false if the pause has timed out.
    pub fn extend(&mut self, connection: ConnectionId, timeout_ms: u64) -> bool {
        self.deadlines.get_mut(&connection).map(|until| *until = deadline(timeout_ms)).is_some()
    }

    pub fn end(&mut self, connection: ConnectionId) {
        self.deadlines.remove(&connection);
    }

    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.values().min().copied()
    }

    /// Drops the pauses that have timed out or lost their connection. With the last one, it returns the freezer to thaw.
    pub fn enforce(&mut self, now: Instant, is_open: impl Fn(ConnectionId) -> bool) -> Option<&Freezer> {
        if self.deadlines.is_empty() {
            return None;
        }
        self.deadlines.retain(|connection, until| now < *until && is_open(*connection));
        self.freezer.as_ref().filter(|_| self.deadlines.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// Two pauses, of one and of three minutes.
    fn paused_twice() -> (Pauses, [ConnectionId; 2]) {
        let freezer = Freezer { file: "freezer".into(), frozen: "1".to_owned(), thawed: "0".to_owned() };
        let (mut pauses, connections) = (Pauses::default(), [ConnectionId::next(), ConnectionId::next()]);
        pauses.begin(connections[0], freezer.clone(), MINUTE_MS);
        pauses.begin(connections[1], freezer, 3 * MINUTE_MS);
        (pauses, connections)
    }

    #[test]
    fn the_last_timeout_thaws() {
        let (mut pauses, [short, long]) = paused_twice();
        assert!(pauses.enforce(deadline(2 * MINUTE_MS), |_| true).is_none());
        assert!(!pauses.extend(short, MINUTE_MS) && pauses.extend(long, 5 * MINUTE_MS));
        assert!(pauses.enforce(deadline(4 * MINUTE_MS), |_| true).is_none());
        assert!(pauses.enforce(deadline(6 * MINUTE_MS), |_| true).is_some());
        assert!(!pauses.extend(long, MINUTE_MS));
        assert_eq!(pauses.next_deadline(), None);
    }

    #[test]
    fn the_last_lost_connection_thaws() {
        let (mut pauses, [first, _]) = paused_twice();
        assert!(pauses.enforce(Instant::now(), |connection| connection == first).is_none());
        assert!(pauses.enforce(Instant::now(), |_| false).is_some());
    }

    #[test]
    fn an_ended_pause_never_thaws_a_later_one_of_a_user() {
        let (mut pauses, connections) = paused_twice();
        connections.into_iter().for_each(|connection| pauses.end(connection));
        assert!(pauses.enforce(deadline(6 * MINUTE_MS), |_| false).is_none());
    }
}
