//! Events of containers, and of their volumes and networks.

use std::sync::Arc;

use super::Emitter;
use crate::container::{ContainerId, EventKind, EventSubject, Record};
use crate::events::{EventData, NetworkEvent, Pruned, VolumeEvent};

/// The container details for an event.
pub(super) fn subject_of(record: &Record) -> EventSubject {
    let mut labels = record.image.labels.clone();
    labels.extend(record.config.labels.clone());
    let name = record.config.name.clone().unwrap_or_else(|| record.id.to_string());
    EventSubject { name, image: record.config.image.clone(), labels, restarting: false }
}

impl Emitter<'_> {
    /// Publishes the event for a listing of a container's processes.
    pub fn top(self, id: &ContainerId) {
        self.emit(id, EventKind::Top);
    }

    pub(super) fn emit(self, id: &ContainerId, kind: EventKind) {
        let subject = self.engine.slot(id).map(|slot| subject_of(&slot.record())).unwrap_or_default();
        self.emit_for(id, kind, subject);
    }

    pub(super) fn emit_for(self, id: &ContainerId, kind: EventKind, subject: EventSubject) {
        self.engine.inner.events.emit(EventData::Container { id: id.clone(), kind, subject: Arc::new(subject) });
    }

    /// Emits the volume mount and network connect events for a starting container, or the unmount and disconnect events
    /// for an exiting one.
    pub(super) fn network_changes(self, record: &Record, begins: bool) {
        let id = &record.id;
        for volume in crate::container::volumes(id, &record.config, &record.image) {
            let read_only = record.config.mounts.iter().any(|mount| mount.target == volume.target && mount.read_only);
            let kind = if begins {
                VolumeEvent::Mounted { container: id.clone(), target: volume.target, read_only }
            } else {
                VolumeEvent::Unmounted { container: id.clone() }
            };
            self.engine.inner.events.emit(EventData::Volume { name: volume.name, kind });
        }
        for endpoint in self.engine.networks().attachment(id.as_str()).unwrap_or_default().endpoints {
            self.network(&endpoint.network, false, id, begins);
        }
    }

    /// Emits a network connect or disconnect event. `between` marks an overlay network, since a local one may have the
    /// same name.
    pub(super) fn network(self, name: &str, overlay: bool, container: &ContainerId, begins: bool) {
        let (id, driver) = if overlay {
            (String::new(), "overlay")
        } else {
            self.engine.networks().id_and_driver(name).unwrap_or_else(|| (String::new(), "bridge"))
        };
        let container = container.clone();
        let kind =
            if begins { NetworkEvent::Connected { container } } else { NetworkEvent::Disconnected { container } };
        self.engine.inner.events.emit(EventData::Network { id, name: name.to_owned(), driver, kind });
    }

    /// Emits a prune event on behalf of the caller that did the pruning.
    pub fn pruned(self, of: Pruned, freed_bytes: u64) {
        self.engine.inner.events.emit(EventData::Pruned { of, freed_bytes });
    }
}
