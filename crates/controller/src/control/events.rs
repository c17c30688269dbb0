//! The recent cluster events, as seen by this controller.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use stack_model::event::Event;
use stack_planner::events;
use tokio::sync::watch;

use crate::store::Store;

/// The number of events kept.
const MAX_EVENTS: usize = 4096;

#[derive(Default)]
struct Ring {
    /// The number of dropped events, which is the position of the oldest remaining one.
    dropped: u64,
    events: VecDeque<Event>,
}

/// A ring buffer of recent events.
pub(crate) struct Recent {
    ring: Mutex<Ring>,
    /// The revision up to which events have been recorded.
    seen: watch::Sender<u64>,
}

impl Default for Recent {
    fn default() -> Self {
        Self { ring: Mutex::default(), seen: watch::Sender::new(0) }
    }
}

impl Recent {
    /// Records events for every state change. Never returns.
    pub(super) async fn follow(&self, store: &Store) {
        let mut states = store.watch();
        let mut before = states.borrow_and_update().clone();
        self.seen.send_replace(before.revision);
        while states.changed().await.is_ok() {
            let after = states.borrow_and_update().clone();
            // The state loaded at startup produces no events.
            let news = if before.revision == 0 { Vec::new() } else { events::between(&before, &after) };
            self.add(news);
            self.seen.send_replace(after.revision);
            before = after;
        }
        std::future::pending().await
    }

    fn add(&self, news: Vec<Event>) {
        let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        ring.events.extend(news);
        let surplus = ring.events.len().saturating_sub(MAX_EVENTS);
        ring.events.drain(..surplus);
        ring.dropped = ring.dropped.saturating_add(surplus as u64);
    }

    /// Subscribes to new events.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.seen.subscribe()
    }

    /// The matching events from a position on, and the next position. `None` if some were already dropped.
    pub(crate) fn from(&self, position: u64, is_wanted: impl Fn(&Event) -> bool) -> Option<(Vec<Event>, u64)> {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let skipped = usize::try_from(position.checked_sub(ring.dropped)?).ok()?;
        let events = ring.events.iter().skip(skipped).filter(|event| is_wanted(event)).cloned().collect();
        Some((events, ring.dropped.saturating_add(ring.events.len() as u64)))
    }

    /// The position of the oldest available event.
    pub(crate) fn first(&self) -> u64 {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner).dropped
    }
}

#[cfg(test)]
mod tests {
    use stack_model::Timestamp;
    use stack_model::event::{Action, EventKind};

    use super::*;

    fn event(revision: u64) -> Event {
        let kind = EventKind::Network { name: "n".to_owned(), action: Action::Created };
        Event { revision, time: Timestamp(revision), kind }
    }

    #[test]
    fn recent_events_are_kept_and_a_slow_reader_detects_the_gap() {
        let recent = Recent::default();
        recent.add(vec![event(1), event(2)]);
        let (events, next) = recent.from(recent.first(), |event| event.revision > 1).unwrap();
        assert_eq!((events, next), (vec![event(2)], 2));
        assert_eq!(recent.from(next, |_| true), Some((Vec::new(), 2)));
        recent.add((3..=MAX_EVENTS as u64 + 3).map(event).collect());
        assert_eq!(recent.from(next, |_| true), None);
        let (events, _) = recent.from(recent.first(), |_| true).unwrap();
        assert_eq!((events.len(), events[0].revision), (MAX_EVENTS, 4));
    }
}
