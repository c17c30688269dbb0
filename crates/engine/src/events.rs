//! Events of containers, images, volumes and networks: one ordered bus with a history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::broadcast;

use crate::container::{ContainerId, EventKind, EventSubject};
pub use stack_images::ImageEvent;
use stack_images::{ChangedImage, ImageListener};
use stack_network::{ChangedNetwork, NetworkChange, NetworkListener};

/// The number of events kept in the history, which is also the maximum lag of a listener.
const HISTORY_LENGTH: usize = 1024;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Event {
    /// Nanoseconds since the Unix epoch. Never decreases.
    pub time: u64,
    pub what: EventData,
}

/// An event's type and subject.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EventData {
    Container {
        id: ContainerId,
        kind: EventKind,
        subject: Arc<EventSubject>,
    },
    Image {
        /// The image id, or its name for a pull or push.
        id: String,
        name: String,
        labels: BTreeMap<String, String>,
        kind: ImageEvent,
    },
    Volume {
        name: String,
        kind: VolumeEvent,
    },
    Network {
        id: String,
        name: String,
        /// `bridge`, `macvlan` or `ipvlan`.
        driver: &'static str,
        kind: NetworkEvent,
    },
    /// All unused objects of a type were removed.
    Pruned {
        of: Pruned,
        /// Bytes that were freed.
        freed_bytes: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeEvent {
    Created,
    /// A starting container mounted the volume.
    Mounted {
        container: ContainerId,
        /// The path in the container.
        target: String,
        read_only: bool,
    },
    /// A container that used the volume has exited.
    Unmounted {
        container: ContainerId,
    },
    Removed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkEvent {
    Created,
    Connected { container: ContainerId },
    Disconnected { container: ContainerId },
    Removed,
}

/// What can be pruned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Pruned {
    /// Stopped containers.
    Containers,
    Images,
    /// Networks without containers.
    Networks,
    /// Unused volumes.
    Volumes,
}

/// The event bus. Clones share their state.
#[derive(Debug, Clone)]
pub struct Events {
    bus: Arc<Bus>,
}

#[derive(Debug)]
struct Bus {
    sender: broadcast::Sender<Event>,
    history: Mutex<VecDeque<Event>>,
}

impl Default for Events {
    fn default() -> Self {
        Self { bus: Arc::new(Bus { sender: broadcast::channel(HISTORY_LENGTH).0, history: Mutex::default() }) }
    }
}

impl Events {
    /// Publishes an event.
    pub fn emit(&self, what: EventData) {
        // Hold the lock while sending, so that the history has the same order as the stream.
        let mut history = self.bus.history.lock();
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let last = history.back().map_or(0, |event| event.time);
        let time = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX).max(last);
        let event = Event { time, what };
        if history.len() == HISTORY_LENGTH {
            history.pop_front();
        }
        history.push_back(event.clone());
        // Having no listeners is fine.
        let _ = self.bus.sender.send(event);
    }

    /// Subscribes to new events. A receiver that lags by more than 1024 gets an error and must relist.
    #[must_use]
    pub fn listen(&self) -> broadcast::Receiver<Event> {
        self.bus.sender.subscribe()
    }

    /// Returns the retained events since a time (nanoseconds since the Unix epoch) and a subscription, without a gap
    /// between them.
    #[must_use]
    pub fn since(&self, since: u64) -> (Vec<Event>, broadcast::Receiver<Event>) {
        let history = self.bus.history.lock();
        let past = history.iter().filter(|event| event.time >= since).cloned().collect();
        (past, self.bus.sender.subscribe())
    }
}

impl ImageListener for Events {
    fn image_changed(&self, ChangedImage { id, name, labels, kind }: ChangedImage) {
        self.emit(EventData::Image { id, name, labels, kind });
    }
}

impl NetworkListener for Events {
    fn network_changed(&self, ChangedNetwork { id, name, driver, change }: ChangedNetwork) {
        let kind = match change {
            NetworkChange::Created => NetworkEvent::Created,
            NetworkChange::Removed => NetworkEvent::Removed,
        };
        self.emit(EventData::Network { id, name, driver, kind });
    }
}

/// A component's handle for emitting events, once the bus is set.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventEmitter(Arc<OnceLock<Events>>);

impl EventEmitter {
    /// Sets the bus. Only the first call has an effect.
    pub fn set_listener(&self, events: Events) {
        let _ = self.0.set(events);
    }

    pub fn emit(&self, what: impl FnOnce() -> EventData) {
        if let Some(events) = self.0.get() {
            events.emit(what());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn removed(name: &str) -> EventData {
        EventData::Volume { name: name.to_owned(), kind: VolumeEvent::Removed }
    }

    #[test]
    fn history_and_live_events_have_no_gap() {
        let events = Events::default();
        for number in 0..HISTORY_LENGTH + 10 {
            events.emit(removed(&number.to_string()));
        }
        let (past, mut coming) = events.since(0);
        assert_eq!((past.len(), &past[0].what), (HISTORY_LENGTH, &removed("10")));
        assert!(past.windows(2).all(|pair| pair[0].time <= pair[1].time));
        let emitter = EventEmitter::default();
        emitter.emit(|| panic!("nobody hears it"));
        emitter.set_listener(events.clone());
        emitter.emit(|| removed("last"));
        assert_eq!(coming.try_recv().unwrap().what, removed("last"));
        assert!(events.since(u64::MAX).0.is_empty());
    }
}
