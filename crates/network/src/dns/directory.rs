//! The published names: an immutable snapshot that is replaced as a whole.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::client::Client;
use super::zone::{NetworkNames, Published, Zone};

/// The source of published names. Lookups merge the results of both layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layer {
    /// Networks and containers created by this host's engine.
    Host,
    /// The cluster's committed state.
    Cluster,
}

/// The DNS names published on this host. Entries stay until they are replaced, regardless of the publisher.
#[derive(Debug)]
pub struct Directory {
    published: RwLock<Arc<Published>>,
    changed: watch::Sender<()>,
}

impl Default for Directory {
    fn default() -> Self {
        Self { published: RwLock::default(), changed: watch::Sender::new(()) }
    }
}

impl Directory {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces all names in a layer. Unchanged networks are not rebuilt.
    pub fn replace(&self, layer: Layer, networks: Vec<NetworkNames>) {
        self.change(layer, |before| {
            networks
                .iter()
                .map(|names| {
                    let same = before.get(&names.network).filter(|zone| zone.source() == names);
                    (names.network.clone(), same.map_or_else(|| Arc::new(Zone::new(names.clone())), Arc::clone))
                })
                .collect()
        });
    }

    /// Replaces one network's names in a layer.
    pub fn publish(&self, layer: Layer, names: NetworkNames) {
        let zone = Arc::new(Zone::new(names));
        self.change(layer, |before| {
            let mut after = before.clone();
            after.insert(zone.source().network.clone(), Arc::clone(&zone));
            after
        });
    }

    /// Removes one network's names from a layer.
    pub fn withdraw(&self, layer: Layer, network: &str) {
        self.change(layer, |before| {
            let mut after = before.clone();
            after.remove(network);
            after
        });
    }

    /// The published names of a network in a layer.
    #[must_use]
    pub fn names(&self, layer: Layer, network: &str) -> Option<NetworkNames> {
        self.snapshot().layers[layer as usize].get(network).map(|zone| zone.source().clone())
    }

    fn change(&self, layer: Layer, change: impl FnOnce(&HashMap<String, Arc<Zone>>) -> HashMap<String, Arc<Zone>>) {
        let mut published = self.published.write();
        let mut after = Published::clone(&published);
        let zones = &mut after.layers[layer as usize];
        *zones = change(zones);
        *published = Arc::new(after);
        drop(published);
        self.changed.send_replace(());
    }

    /// Waits until names are published for each of this container's networks.
    pub(crate) async fn wait_until_known(&self, client: &Client) {
        let mut changed = self.changed.subscribe();
        let is_known = |network: &String| self.snapshot().zones(client, network).next().is_some();
        while !client.networks.iter().all(is_known) {
            // `self` owns the sender.
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    /// The currently published names.
    pub(crate) fn snapshot(&self) -> Arc<Published> {
        Arc::clone(&self.published.read())
    }
}
