//! Recent events in the `swarm` scope, generated once for all clients.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use stack_docker_api::ClusterEvents;
use stack_planner::State;
use tokio::sync::broadcast;

use crate::documents::{cluster, events};
use stack_docker_api::encode::event::Message;

/// Number of events retained.
const KEPT: usize = 1024;
/// Number of changes that a client may lag behind.
const LAG: usize = 256;

#[derive(Clone)]
pub struct Journal {
    past: Arc<Mutex<VecDeque<Message>>>,
    coming: broadcast::Sender<Arc<[Message]>>,
}

impl Journal {
    /// Records events for each state change until the stream ends.
    pub fn follow(mut states: BoxStream<'static, Arc<State>>) -> Self {
        let journal = Self { past: Arc::default(), coming: broadcast::Sender::new(LAG) };
        let writer = journal.clone();
        stack_spawn::spawn(async move {
            let Some(mut before) = states.next().await else { return };
            while let Some(after) = states.next().await {
                if after.identity.is_some() && !cluster::is_same(&before, &after) {
                    before = after;
                    continue;
                }
                // A restarted controller replays its log.
                if after.revision <= before.revision {
                    continue;
                }
                // The state that a controller loads at startup produces no events.
                if before.revision > 0 {
                    writer.add(events::messages(&before, &after));
                }
                before = after;
            }
        });
        journal
    }

    fn add(&self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let mut past = self.past.lock();
        past.extend(messages.iter().cloned());
        let surplus = past.len().saturating_sub(KEPT);
        past.drain(..surplus);
        // Usually there are no listeners.
        let _ = self.coming.send(messages.into());
    }

    /// The events since a time in nanoseconds, and a receiver for all later ones, without a gap.
    pub fn since(&self, time: u64) -> ClusterEvents {
        let past = self.past.lock();
        (past.iter().filter(|message| message.time() >= time).cloned().collect(), self.coming.subscribe())
    }
}
