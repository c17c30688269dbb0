//! Wakes only the long polls that a change concerns, so that the cost of a revision does not grow with the number of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use stack_impact::watchers::{Affected, affected};
use stack_model::NodeId;
use stack_planner::State;
use stack_store::Store;
use tokio::sync::watch;

/// What a long poll waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The assignment or the networks of its node.
    Node,
    /// A document that is the same for all nodes.
    Cluster,
}

#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    /// A node's entry is removed to wake its polls, so the map has only nodes that are waiting.
    nodes: Mutex<BTreeMap<NodeId, watch::Sender<()>>>,
    cluster: watch::Sender<()>,
    is_closed: AtomicBool,
}

impl Wakeups {
    /// The receiver's `changed` returns, possibly with an error, when the poll should check its condition again.
    pub(crate) fn subscribe(&self, node: NodeId, scope: Scope) -> watch::Receiver<()> {
        match scope {
            Scope::Node => self.nodes().entry(node).or_default().subscribe(),
            Scope::Cluster => self.cluster.subscribe(),
        }
    }

    /// Whether no further wake-ups will come.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.wake_all();
    }

    pub(super) fn wake_all(&self) {
        self.nodes().clear();
        self.cluster.send_replace(());
    }

    /// Follows the state. Never returns.
    pub(super) async fn follow(&self, store: &Store) {
        let mut states = store.watch();
        let mut before = states.borrow_and_update().clone();
        self.wake_all();
        while states.changed().await.is_ok() {
            let after = states.borrow_and_update().clone();
            if store.is_leader() {
                self.wake(&before, &after);
            } else {
                self.wake_all();
            }
            before = after;
        }
        std::future::pending().await
    }

    fn wake(&self, before: &State, after: &State) {
        let Affected::Some { nodes, documents } = affected(before, after) else { return self.wake_all() };
        self.wake_nodes(&nodes);
        if documents {
            self.cluster.send_replace(());
        }
    }

    fn wake_nodes(&self, nodes: &BTreeSet<NodeId>) {
        let mut waiting = self.nodes();
        for node in nodes {
            waiting.remove(node);
        }
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, watch::Sender<()>>> {
        self.nodes.lock()
    }
}
