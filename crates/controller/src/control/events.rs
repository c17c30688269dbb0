//! The recent cluster events, as seen by this controller. They survive its restarts, and another controller fills the gap.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use stack_impact::events;
use stack_model::event::Event;
use stack_model::node::PROTOCOL_0_3;
use stack_store::Store;
use tokio::sync::watch;

use super::event_files::{self, Segment};

/// The route on which a controller gives its events to another one.
pub(crate) const PEER_EVENTS: &str = "/internal/events";
/// The number of events kept.
const MAX_EVENTS: usize = 4096;
/// A crash loses the events of this time, unless another controller has them.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Ring {
    /// The number of dropped events, which is the position of the oldest remaining one.
    dropped: u64,
    events: VecDeque<Event>,
}

impl Ring {
    fn end(&self) -> u64 {
        self.dropped.saturating_add(self.events.len() as u64)
    }

    fn trim(&mut self) {
        let surplus = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..surplus);
        self.dropped = self.dropped.saturating_add(surplus as u64);
    }
}

/// A ring buffer of recent events.
pub(crate) struct Recent {
    directory: PathBuf,
    ring: Mutex<Ring>,
    /// The position up to which the files have them. Locked while they are written.
    saved: Mutex<u64>,
    /// The revision of the last event that was loaded from the files.
    loaded: u64,
    /// The revision up to which events have been recorded.
    seen: watch::Sender<u64>,
}

impl Recent {
    pub(super) fn open(directory: PathBuf) -> Self {
        let stored = event_files::load(&directory);
        let (saved, loaded) = (stored.end(), stored.events.last().map_or(0, |event| event.revision));
        let mut ring = Ring { dropped: stored.first, events: stored.events.into() };
        ring.trim();
        Self { directory, ring: Mutex::new(ring), saved: Mutex::new(saved), loaded, seen: watch::Sender::new(0) }
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock()
    }

    /// Records events for every state change. Never returns.
    pub(super) async fn follow(&self, store: &Store) {
        let mut states = store.watch();
        let mut before = states.borrow_and_update().clone();
        self.seen.send_replace(before.revision);
        while states.changed().await.is_ok() {
            let after = states.borrow_and_update().clone();
            // Loading the state and replaying the log produce no events.
            if before.revision >= self.loaded.max(1) {
                self.add(events::between(&before, &after));
            }
            self.seen.send_replace(after.revision);
            before = after;
        }
        std::future::pending().await
    }

    /// Gets the events that this controller has missed from another one, then saves new ones. Never returns.
    pub(super) async fn maintain(self: &std::sync::Arc<Self>, store: &Store) {
        while store.read_barrier().await.is_err() {
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
        self.catch_up(store).await;
        let mut updates = self.watch();
        loop {
            let recent = std::sync::Arc::clone(self);
            let _ = stack_spawn::spawn_blocking(move || recent.save()).await;
            tokio::time::sleep(SAVE_INTERVAL).await;
            // The sender lives as long as `self`.
            let _ = updates.changed().await;
        }
    }

    async fn catch_up(&self, store: &Store) {
        let state = store.state();
        let _ = self.watch().wait_for(|seen| *seen >= state.revision).await;
        let peers = state.controllers.keys().filter(|node| **node != store.node() && state.is_up(**node));
        for peer in
            peers.filter_map(|node| state.nodes.get(node)).filter(|node| node.description.protocol >= PROTOCOL_0_3)
        {
            let (target, after) = ((peer.id, peer.address), self.loaded.to_string());
            let response =
                store.mesh().post(target, PEER_EVENTS, http::HeaderMap::new(), after.into(), PEER_TIMEOUT).await;
            if let Some(events) = response.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
                self.fill_gap(events, state.revision);
            }
        }
    }

    /// Replaces the events between the loaded ones and a revision, if a peer has more of them.
    fn fill_gap(&self, mut theirs: Vec<Event>, until: u64) {
        theirs.retain(|event| (self.loaded + 1..=until).contains(&event.revision));
        let mut ring = self.ring();
        let position = |revision: u64| ring.events.partition_point(|event| event.revision <= revision);
        let gap = position(self.loaded)..position(until.max(self.loaded));
        if theirs.len() > gap.len() {
            // All positions become invalid, so readers notice it and resume by revision.
            ring.dropped = ring.end() + 1;
            let mut events = Vec::from(std::mem::take(&mut ring.events));
            events.splice(gap, theirs);
            ring.events = events.into();
            ring.trim();
            drop(ring);
            self.seen.send_modify(|_| {});
        }
    }

    /// Writes the events that the files lack.
    pub(super) fn save(&self) {
        let mut saved = self.saved.lock();
        let ring = self.ring();
        let (oldest, end) = (ring.dropped, ring.end());
        if end == *saved {
            return;
        }
        let first = event_files::segment_start(*saved).max(oldest);
        let events = ring.events.iter().skip(usize::try_from(first - oldest).unwrap_or(usize::MAX)).cloned().collect();
        drop(ring);
        match event_files::save(&self.directory, Segment { first, events }, oldest) {
            Ok(()) => *saved = end,
            Err(error) => {
                tracing::warn!(error = stack_api::error::full_text(&error), "could not store the recent events")
            }
        }
    }

    fn add(&self, updates: Vec<Event>) {
        let mut ring = self.ring();
        ring.events.extend(updates);
        ring.trim();
    }

    /// All events after a revision.
    pub(crate) fn after(&self, revision: u64) -> Vec<Event> {
        self.ring().events.iter().filter(|event| event.revision > revision).cloned().collect()
    }

    /// Subscribes to new events.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.seen.subscribe()
    }

    /// The matching events from a position on, and the next position. `None` if some were already dropped.
    pub(crate) fn from(&self, position: u64, is_wanted: impl Fn(&Event) -> bool) -> Option<(Vec<Event>, u64)> {
        let ring = self.ring();
        let skipped = usize::try_from(position.checked_sub(ring.dropped)?).ok()?;
        let events = ring.events.iter().skip(skipped).filter(|event| is_wanted(event)).cloned().collect();
        Some((events, ring.end()))
    }

    /// The position of the oldest available event.
    pub(crate) fn first(&self) -> u64 {
        self.ring().dropped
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
        let directory = tempfile::tempdir().unwrap();
        let recent = Recent::open(directory.path().to_owned());
        recent.add(vec![event(1), event(2)]);
        let (events, next) = recent.from(recent.first(), |event| event.revision > 1).unwrap();
        assert_eq!((events, next), (vec![event(2)], 2));
        assert_eq!(recent.from(next, |_| true), Some((Vec::new(), 2)));
        recent.add((3..=MAX_EVENTS as u64 + 3).map(event).collect());
        assert_eq!(recent.from(next, |_| true), None);
        let (events, _) = recent.from(recent.first(), |_| true).unwrap();
        assert_eq!((events.len(), events[0].revision), (MAX_EVENTS, 4));
    }

    #[test]
    fn events_survive_restarts_in_a_bounded_number_of_files() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Recent::open(directory.path().to_owned());
        for first in (1..6000).step_by(700) {
            let recent = open();
            assert_eq!(recent.loaded, first - 1);
            recent.add((first..first + 700).map(event).collect());
            recent.save();
        }
        assert_eq!(open().after(0), (6301 - MAX_EVENTS as u64..=6300).map(event).collect::<Vec<_>>());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 33);
    }

    #[test]
    fn a_peer_fills_the_gap_of_a_downtime_without_duplicates() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Recent::open(directory.path().to_owned());
        let recent = open();
        recent.add(vec![event(1), event(2)]);
        recent.save();
        let recent = open();
        recent.add(vec![event(5), event(6)]);
        let (_, reader) = recent.from(recent.first(), |_| true).unwrap();
        recent.fill_gap((1..=7).map(event).collect(), 5);
        assert_eq!(recent.from(reader, |_| true), None);
        recent.save();
        assert_eq!(open().after(0), (1..=6).map(event).collect::<Vec<_>>());
    }
}
