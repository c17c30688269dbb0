//! The nodes that may have names of images that the cluster lacks: those that users gave while there was no leader, or before the host
//! joined. A deploy waits for them, because it would otherwise take an older image, or that of a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_model::NodeId;
use stack_model::node::PROTOCOL_0_4;

use super::Control;

/// The route at which a follower asks the leader for [`Control::await_image_names`].
pub(crate) const IMAGE_NAMES: &str = "/internal/image-names";

pub(crate) const MAX_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether names are pending, according to each node's last heartbeat to this leader.
#[derive(Default)]
pub(crate) struct ImageNames(Mutex<BTreeMap<NodeId, bool>>);

impl ImageNames {
    pub(crate) fn note(&self, node: NodeId, is_pending: bool) {
        self.0.lock().insert(node, is_pending);
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Control {
    pub(crate) fn image_names(&self) -> &ImageNames {
        &self.inner.image_names
    }

    /// Waits for the nodes with pending names, and for those that have not told this leader yet. Returns those that still have pending
    /// names after the timeout, or `None` if this controller is not the leader.
    pub(crate) async fn await_image_names(&self, timeout: Duration) -> Option<BTreeSet<NodeId>> {
        let (started, store, names) = (Instant::now(), &self.inner.store, &self.inner.image_names.0);
        let mut awaited: Vec<NodeId> = store.state().nodes.keys().copied().collect();
        while store.is_leader() {
            {
                let (state, names, suspects) = (store.state(), names.lock(), self.inner.suspects.borrow());
                awaited.retain(|node| names.get(node) != Some(&false) && !suspects.contains_key(node));
                awaited.retain(|node| state.is_up(*node) && state.supports(*node, PROTOCOL_0_4));
                if awaited.is_empty() || started.elapsed() >= timeout.min(MAX_WAIT) {
                    return Some(awaited.into_iter().filter(|node| names.contains_key(node)).collect());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }
}
