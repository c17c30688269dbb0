//! Network events.

use std::fmt;
use std::sync::{Arc, OnceLock};

/// The kind of a network event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkChange {
    Created,
    Removed,
}

/// A network creation or removal event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedNetwork {
    pub id: String,
    pub name: String,
    /// Docker's driver name: `bridge`, `macvlan`, `ipvlan`, or `null` for a configuration network.
    pub driver: &'static str,
    pub change: NetworkChange,
}

/// Receives network creation and removal events.
pub trait NetworkListener: fmt::Debug + Send + Sync {
    /// Called right after the change.
    fn network_changed(&self, network: ChangedNetwork);
}

/// Holds the listener. Only the first one registered is used.
#[derive(Debug, Clone, Default)]
pub(super) struct EventEmitter(pub(super) Arc<OnceLock<Arc<dyn NetworkListener>>>);

impl EventEmitter {
    pub(super) fn emit(&self, network: impl FnOnce() -> ChangedNetwork) {
        if let Some(witness) = self.0.get() {
            witness.network_changed(network());
        }
    }
}
