//! Pure. Tracks which local tasks this host's load balancer uses, so that none is stopped while it gets connections.
//!
//! The leader drains a task only on hosts that are up. A host that was down must do that itself when it returns.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{EndpointState, NetworkDocument, TaskId};
use tokio::time::Instant;

use super::lingering::DELAY as DRAIN_DELAY;

type Documents = BTreeMap<String, NetworkDocument>;

#[derive(Debug, Clone, Default)]
pub(super) struct Backends {
    /// The tasks that the kernel may send new connections to.
    tasks: BTreeSet<TaskId>,
    /// Tasks that were removed without being drained, and when they may stop.
    undrained: BTreeMap<TaskId, Instant>,
}

fn state(documents: &Documents, task: TaskId) -> Option<EndpointState> {
    documents.values().find_map(|document| Some(document.endpoints.get(&task)?.state))
}

fn serving<'a>(documents: &'a Documents, ready: &'a BTreeSet<TaskId>) -> impl Iterator<Item = TaskId> + 'a {
    ready.iter().copied().filter(|task| state(documents, *task).is_some_and(|state| state != EndpointState::Draining))
}

impl Backends {
    /// The previous daemon's rules may use any task in its documents.
    pub(super) fn inherited(documents: &Documents) -> Self {
        let tasks = documents.values().flat_map(|document| document.endpoints.keys()).copied().collect();
        Self { tasks, undrained: BTreeMap::new() }
    }

    /// Call before the rules are changed.
    pub(super) fn applying(&mut self, documents: &Documents, ready: &BTreeSet<TaskId>) {
        self.tasks.extend(serving(documents, ready));
    }

    /// Call after the rules were changed.
    pub(super) fn applied(&mut self, documents: &Documents, ready: &BTreeSet<TaskId>, now: Instant) {
        let before = std::mem::replace(&mut self.tasks, serving(documents, ready).collect());
        self.undrained.retain(|_, until| *until > now);
        for task in before.difference(&self.tasks) {
            if state(documents, *task) != Some(EndpointState::Draining) {
                self.undrained.insert(*task, now + DRAIN_DELAY);
            }
        }
    }

    pub(super) fn contains(&self, task: TaskId) -> bool {
        self.tasks.contains(&task)
    }

    /// The earliest time to stop a removed task. `None` means now.
    pub(super) fn stop_at(&self, task: TaskId) -> Option<Instant> {
        self.undrained.get(&task).copied()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use stack_model::NodeId;

    use super::*;

    pub const TASK: TaskId = TaskId::from_bits(1);

    pub fn documents(state: Option<EndpointState>) -> Documents {
        let endpoint = |state| stack_model::NetworkEndpoint {
            service: "shop/web".parse().expect("a service"),
            slot: stack_model::Slot::Replica(1),
            node: NodeId::from_bits(1),
            addresses: vec![[10, 0, 0, 2].into()],
            state,
            names: Vec::new(),
            published: None,
        };
        let document = NetworkDocument {
            subnets: Vec::new(),
            name: "net".to_owned(),
            id: 1,
            generation: 1,
            hosts: BTreeMap::new(),
            endpoints: state.map(|state| (TASK, endpoint(state))).into_iter().collect(),
            services: BTreeMap::new(),
            guests: BTreeMap::new(),
        };
        [("net".to_owned(), document)].into()
    }

    #[test]
    fn only_a_task_that_the_leader_did_not_drain_is_stopped_later() {
        let (now, serving) = (Instant::now(), documents(Some(EndpointState::Serving)));
        for (after, ready, stop_at) in [
            (Some(EndpointState::Draining), BTreeSet::from([TASK]), None),
            // The host learns that the task was replaced: from the document first, or from the assignment first.
            (None, BTreeSet::from([TASK]), Some(now + DRAIN_DELAY)),
            (Some(EndpointState::Serving), BTreeSet::new(), Some(now + DRAIN_DELAY)),
        ] {
            let mut backends = Backends::inherited(&serving);
            backends.applying(&documents(after), &ready);
            assert!(backends.contains(TASK));
            backends.applied(&documents(after), &ready, now);
            assert_eq!((backends.contains(TASK), backends.stop_at(TASK)), (false, stop_at), "{after:?}");
        }
    }
}
