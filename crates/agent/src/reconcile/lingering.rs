//! Pure. Keeps the address of a task reachable for a moment after it has left load balancing.
//!
//! The leader does not drain the tasks of a host that is down, but they may still serve: only its daemon may be gone. One document can
//! then remove a serving task. Its address would be rejected before every container's table has dropped it, and in mid-request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use stack_model::{EndpointState, NetworkDocument, NetworkEndpoint, TaskId};
use tokio::time::Instant;

/// How long requests in progress get to finish if the leader did not drain their task. Short, because it also delays the reset of
/// connections to a dead host.
pub(super) const DELAY: Duration = Duration::from_secs(2);

type Documents = BTreeMap<String, NetworkDocument>;

#[derive(Debug, Default)]
pub(super) struct Lingering {
    /// What the kernel was last given.
    applied: Documents,
    /// Tasks that stopped serving recently.
    until: BTreeMap<TaskId, Instant>,
    /// What [`Self::extend`] last added.
    added: Vec<TaskId>,
}

impl Lingering {
    /// Adds the removed tasks that served until a moment ago, as draining. A new owner of an address has priority.
    pub(super) fn extend(&mut self, documents: &mut Documents, now: Instant) {
        self.until.retain(|_, until| *until > now);
        self.added.clear();
        for (name, document) in documents {
            let Some(before) = self.applied.get(name).filter(|before| before.id == document.id) else { continue };
            let removed = before.endpoints.iter().filter(|(task, _)| !document.endpoints.contains_key(task));
            let recent: Vec<_> =
                removed.filter(|(task, endpoint)| serves(endpoint) || self.until.contains_key(task)).collect();
            if recent.is_empty() {
                continue;
            }
            let taken = addresses(document);
            let are_free = |addresses: &[IpAddr]| !addresses.iter().any(|address| taken.contains(address));
            for (task, endpoint) in recent.into_iter().filter(|(_, endpoint)| are_free(&endpoint.addresses)) {
                // A host leaves a network with its last task.
                if let Some(host) = before.hosts.get(&endpoint.node).filter(|host| are_free(&host.addresses)) {
                    document.hosts.entry(endpoint.node).or_insert_with(|| host.clone());
                }
                let draining =
                    NetworkEndpoint { state: EndpointState::Draining, names: Vec::new(), ..endpoint.clone() };
                document.endpoints.insert(*task, draining);
                self.added.push(*task);
            }
        }
    }

    /// Call after the kernel has the extended documents. Returns when the first added task is due for removal.
    pub(super) fn applied(&mut self, documents: Documents, now: Instant) -> Option<Instant> {
        for (name, before) in &self.applied {
            let Some(document) = documents.get(name) else { continue };
            for (task, endpoint) in &before.endpoints {
                if serves(endpoint) && !document.endpoints.get(task).is_some_and(serves) {
                    self.until.insert(*task, now + DELAY);
                }
            }
        }
        self.applied = documents;
        self.added.iter().filter_map(|task| self.until.get(task)).min().copied()
    }
}

fn serves(endpoint: &NetworkEndpoint) -> bool {
    endpoint.state == EndpointState::Serving
}

fn addresses(document: &NetworkDocument) -> BTreeSet<IpAddr> {
    let hosts = document.hosts.values().map(|host| &host.addresses);
    let tasks = document.endpoints.values().map(|endpoint| &endpoint.addresses);
    let services = document.services.values().map(|service| &service.addresses);
    let standalone = document.guests.values().map(|container| &container.addresses);
    hosts.chain(tasks).chain(services).chain(standalone).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use EndpointState::{Draining, NotReady, Serving};

    use super::*;
    use crate::reconcile::backends::tests::{TASK, documents};

    /// The state that the kernel gets, and the time of the next pass.
    fn pass(
        lingering: &mut Lingering,
        mut documents: Documents,
        now: Instant,
    ) -> (Option<EndpointState>, Option<Instant>) {
        lingering.extend(&mut documents, now);
        (documents["net"].endpoints.get(&TASK).map(|endpoint| endpoint.state), lingering.applied(documents, now))
    }

    #[test]
    fn a_removed_task_stays_until_a_moment_after_it_served() {
        let now = Instant::now();
        for states in [&[Serving][..], &[Serving, NotReady]] {
            let mut lingering = Lingering::default();
            for state in states {
                assert_eq!(pass(&mut lingering, documents(Some(*state)), now), (Some(*state), None));
            }
            for at in [now, now + DELAY / 2] {
                assert_eq!(pass(&mut lingering, documents(None), at), (Some(Draining), Some(now + DELAY)));
            }
            assert_eq!(pass(&mut lingering, documents(None), now + DELAY), (None, None));
        }
    }

    #[test]
    fn a_reused_address_belongs_to_its_new_task() {
        let (now, mut lingering, mut next) = (Instant::now(), Lingering::default(), documents(Some(Serving)));
        pass(&mut lingering, next.clone(), now);
        let endpoints = &mut next.get_mut("net").unwrap().endpoints;
        let endpoint = endpoints.remove(&TASK).unwrap();
        endpoints.insert(TaskId::from_bits(2), endpoint);
        assert_eq!(pass(&mut lingering, next, now), (None, None));
    }
}
