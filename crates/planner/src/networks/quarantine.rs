//! Pure. A host that is down may still forward with its last tables. Until it has caught up, or is removed, the addresses that it
//! knows go to no other service.

use imbl::{OrdMap, OrdSet, Vector};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Milliseconds, NodeId, Readiness, ServiceKey, Task, TaskId, Timestamp};

use super::draining::is_drained;
use super::{Network, networks_of};
use crate::shared_map::sides;
use crate::state::State;

/// A host is declared down some time after its last update.
const MAX_DETECTION_TIME: Milliseconds = Milliseconds::from_seconds(300);
const MAX_RECENT: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quarantine {
    /// The hosts that it waits for.
    pub hosts: OrdSet<NodeId>,
    /// The offsets that they may know, each with its service. Standalone containers have none.
    known: OrdMap<u32, Option<ServiceKey>>,
    /// The offsets of tasks that have ended without a drain that every host has acknowledged.
    recent: Vector<(Timestamp, u32, ServiceKey)>,
    /// An index: those of `known` that are unused.
    #[serde(skip)]
    pub(super) reserved: OrdSet<u32>,
}

impl Quarantine {
    pub(super) fn is_empty(&self) -> bool {
        self.hosts.is_empty() && self.recent.is_empty()
    }

    pub(super) fn reindex(&mut self, used: &OrdSet<u32>) {
        self.reserved = self.known.keys().filter(|offset| !used.contains(*offset)).copied().collect();
    }

    fn forget(&mut self, node: NodeId) {
        self.hosts.remove(&node);
        if self.hosts.is_empty() {
            (self.known, self.reserved) = Default::default();
        }
    }

    pub(super) fn release(&mut self, offset: u32) {
        if self.known.contains_key(&offset) {
            self.reserved.insert(offset);
        }
    }

    /// A service may reuse its own addresses, so a full network still heals.
    pub(crate) fn reserved_for<'a>(&'a self, service: &'a ServiceKey) -> impl Iterator<Item = u32> + 'a {
        self.reserved
            .iter()
            .copied()
            .filter(move |offset| self.known.get(offset).and_then(Option::as_ref) == Some(service))
    }
}

/// A removed network that a host may still know.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RetiredNetwork {
    pub(super) subnets: Vec<IpNet>,
    removed_at: Timestamp,
    quarantine: Quarantine,
}

pub(super) fn retire(state: &mut State, network: Network) {
    if !network.quarantine.is_empty() {
        let (subnets, removed_at) = (network.all_subnets().copied().collect(), state.time);
        let quarantine = Quarantine { reserved: OrdSet::new(), ..network.quarantine };
        state.retired_networks.push_front(RetiredNetwork { subnets, removed_at, quarantine });
        state.retired_networks.truncate(MAX_RECENT.min(state.retired_networks.len()));
    }
}

/// The quarantine of the network that has had this subnet.
pub(super) fn inherited(state: &State, former: Option<&Network>, subnet: Option<&IpNet>) -> Quarantine {
    let retired = state.retired_networks.iter().map(|old| (&old.subnets, &old.quarantine));
    let mut all = former.map(|old| (&old.subnets, &old.quarantine)).into_iter().chain(retired);
    let mut found = all.find(|(subnets, _)| subnets.first() == subnet).map(|(_, old)| old.clone()).unwrap_or_default();
    found.reindex(&OrdSet::new());
    found
}

impl Network {
    /// Why it has no free address.
    pub(crate) fn shortage(&self) -> String {
        match self.quarantine.reserved.len() {
            0 => format!("all {} are in use", self.capacity()),
            count => format!(
                "{count} are reserved until the hosts that are down return, or are removed with `stack node rm`"
            ),
        }
    }
}

/// Runs after each entry.
pub(super) fn track(before: &State, state: &mut State) {
    if !state.controllers_support(PROTOCOL_0_4) {
        return;
    }
    note_ended_tasks(before, state);
    let changed = before.nodes.diff(&state.nodes).map(sides).filter_map(|(old, _)| old);
    for (id, was) in changed.map(|(id, node)| (*id, node.readiness)).collect::<Vec<_>>() {
        match (state.nodes.get(&id), state.stale_hosts.get(&id)) {
            (Some(node), _) if node.readiness == Readiness::Down && was != Readiness::Down => begin(before, state, id),
            (Some(node), Some(since)) if node.readiness == Readiness::Ready && node.networks_applied >= *since => {
                end(state, id)
            }
            (None, Some(_)) => end(state, id),
            _ => {}
        }
    }
    let now = state.time;
    state.retired_networks.retain(|old| !old.quarantine.hosts.is_empty() || now <= old.removed_at + MAX_DETECTION_TIME);
}

fn note_ended_tasks(before: &State, state: &mut State) {
    let changed = before.tasks.diff(&state.tasks).map(sides).filter_map(|(old, _)| old);
    let has_timed_out = |state: &State, id: &TaskId, task: &Task| {
        task.draining.is_some()
            && state.tasks.get(id).is_none_or(|now| now.draining.is_none())
            && !is_drained(before, task)
    };
    let changed = changed.map(|(id, task)| (id, task, has_timed_out(state, id, task)));
    for (id, task, has_timed_out) in changed.filter(|(_, task, late)| task.is_active() || *late).collect::<Vec<_>>() {
        for name in task.spec.networks.keys() {
            let Some(offset) = before.networks.get(name).and_then(|network| network.tasks.get(id)) else { continue };
            if state.networks.get(name).is_some_and(|network| has_timed_out || !network.tasks.contains_key(id))
                && let Some(network) = state.networks.get_mut(name)
            {
                let recent = &mut network.quarantine.recent;
                recent.push_back((state.time, *offset, task.service.clone()));
                while recent.len() > MAX_RECENT
                    || recent.front().is_some_and(|(at, ..)| *at + MAX_DETECTION_TIME < state.time)
                {
                    recent.pop_front();
                }
            }
        }
    }
}

/// After a restore, every host forwards with its last tables.
pub(crate) fn begin_for_all(state: &mut State) {
    let before = state.clone();
    before.nodes.keys().for_each(|node| begin(&before, state, *node));
}

fn begin(before: &State, state: &mut State, node: NodeId) {
    let now = state.time;
    for RetiredNetwork { quarantine, .. } in
        state.retired_networks.iter_mut().filter(|old| now <= old.removed_at + MAX_DETECTION_TIME)
    {
        state.stale_hosts.insert(node, state.revision);
        quarantine.hosts.insert(node);
        quarantine.known.extend(quarantine.recent.iter().map(|(_, offset, service)| (*offset, Some(service.clone()))));
    }
    for (name, old) in networks_of(before, node) {
        state.stale_hosts.insert(node, state.revision);
        // The loss of its last task may have removed the network.
        let mut removed = (!state.networks.contains_key(name)).then(|| Network { used: OrdSet::new(), ..old.clone() });
        let Some(Network { quarantine, used, .. }) = removed.as_mut().or_else(|| state.networks.get_mut(name)) else {
            continue;
        };
        // Many hosts can go down in one entry.
        let is_recorded = quarantine.hosts.len() > old.quarantine.hosts.len();
        quarantine.hosts.insert(node);
        if is_recorded {
            continue;
        }
        let recent = old.quarantine.recent.iter().filter(|(at, ..)| state.time <= *at + MAX_DETECTION_TIME);
        let tasks =
            old.tasks.iter().map(|(id, offset)| (*offset, before.tasks.get(id).map(|task| task.service.clone())));
        quarantine.known.extend(recent.map(|(_, offset, service)| (*offset, Some(service.clone()))).chain(tasks));
        quarantine.known.extend(old.standalone.values().map(|member| (member.number, None::<ServiceKey>)));
        quarantine.reindex(used);
        removed.into_iter().for_each(|network| retire(state, network));
    }
}

fn end(state: &mut State, node: NodeId) {
    state.stale_hosts.remove(&node);
    for RetiredNetwork { quarantine, .. } in state.retired_networks.iter_mut() {
        quarantine.forget(node);
    }
    let waiting = state.networks.iter().filter(|(_, network)| network.quarantine.hosts.contains(&node));
    for name in waiting.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        let Some(Network { quarantine, .. }) = state.networks.get_mut(&name) else { continue };
        quarantine.forget(node);
        if quarantine.hosts.is_empty() {
            // A host or a VIP may have found no address.
            let is_waiting =
                |(_, service): &(&ServiceKey, &crate::Service)| service.task_spec.networks.contains_key(&name);
            let was_full = state.networks.get(&name).is_some_and(|network| !super::subnets::can_grow(state, network));
            let services = was_full.then(|| state.services.iter().filter(is_waiting).map(|(key, _)| key.clone()));
            for key in services.into_iter().flatten().collect::<Vec<_>>() {
                super::settle_service(state, &key);
            }
        }
    }
}
