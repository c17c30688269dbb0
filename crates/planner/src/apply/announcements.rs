//! Pure. Finds the nodes whose assignment and the networks whose document an entry changed. It diffs the state before
//! and after the entry, so commands need not track this themselves.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use stack_model::inventory::VolumeClaim;
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::{EndpointMode, PublishedPort};
use stack_model::{DesiredState, Node, NodeId, Readiness, RequestId, Task, TaskSpec};

use crate::networks::{Network, networks_of};
use crate::state::{Service, State};
use crate::volumes::{inventory, pairing};

#[derive(Default)]
struct Changed {
    /// Nodes whose assignment changed.
    nodes: BTreeSet<NodeId>,
    /// Networks whose document changed, by full name.
    networks: BTreeSet<String>,
}

/// Bumps the generation of everything that the entry changed. The cost is proportional to the change.
pub(super) fn announce(before: &State, state: &mut State) {
    let mut changed = Changed::default();
    changed.by_tasks(before, state);
    changed.by_networks(before, state);
    changed.by_services(before, state);
    changed.by_nodes(before, state);
    changed.by_volumes(before, state);
    changed.by_pairings(before, state);
    if before.registry_credentials != state.registry_credentials {
        changed.nodes.extend(state.nodes.keys());
    }
    let revision = state.revision;
    for name in &changed.networks {
        if let Some(network) = state.networks.get_mut(name) {
            network.generation = revision;
        }
    }
    for node in changed.nodes {
        if state.nodes.contains_key(&node) {
            state.generations.insert(node, revision);
        }
    }
}

/// The mutable task fields that appear in the node's assignment. They do not change while the task is draining.
fn assigned(task: &Task) -> (DesiredState, Option<&RequestId>, (bool, bool, Option<&VolumeClaim>)) {
    let conditions = (task.held, task.newer, task.claim.as_ref());
    match task.draining {
        Some(_) => (DesiredState::Running, None, conditions),
        None => (task.desired, task.request.as_ref(), conditions),
    }
}

/// The mutable task fields that appear in network documents.
const fn endpoint(task: &Task) -> impl PartialEq {
    (task.desired, task.status.ready, &task.status.listening_ports)
}

/// The network fields that appear in host assignments, excluding each host's own addresses.
fn frame(network: &Network) -> impl PartialEq {
    let spec = &network.spec;
    (network.id, network.vni, [&network.subnets, &network.added_subnets], spec.internal, spec.encrypted, spec.mtu)
}

/// The service fields that appear in network documents.
fn published(service: &Service) -> (&TaskSpec, EndpointMode, bool, &[PublishedPort]) {
    (&service.task_spec, service.spec.endpoint_mode, service.spec.sticky, &service.spec.ports)
}

/// The node fields that appear in network documents.
fn neighbour(node: &Node) -> impl PartialEq {
    let description = &node.description;
    let status = [node.readiness == Readiness::Ready, description.shutting_down, description.behind_nat];
    let (keys, private) = (description.encryption.as_ref(), &description.private_addresses);
    (node.address.ip(), description.mtu, description.protocol, keys, status, private)
}

const fn changed_key<Value>(difference: DiffItem<'_, '_, NodeId, Value>) -> NodeId {
    let (DiffItem::Add(node, _) | DiffItem::Remove(node, _) | DiffItem::Update { new: (node, _), .. }) = difference;
    *node
}

impl Changed {
    fn by_tasks(&mut self, before: &State, state: &State) {
        for difference in before.tasks.diff(&state.tasks) {
            match difference {
                // Changes to these tasks' networks are handled by the network diff.
                DiffItem::Add(_, task) | DiffItem::Remove(_, task) => {
                    self.nodes.insert(task.node);
                }
                DiffItem::Update { old: (_, old), new: (_, new) } => {
                    if assigned(old) != assigned(new) {
                        self.nodes.insert(new.node);
                    }
                    if endpoint(old) != endpoint(new) {
                        self.networks.extend(new.spec.networks.keys().cloned());
                    }
                }
            }
        }
    }

    fn by_networks(&mut self, before: &State, state: &State) {
        for difference in before.networks.diff(&state.networks) {
            match difference {
                DiffItem::Add(name, network) => {
                    self.networks.insert(name.clone());
                    self.nodes.extend(network.hosts.keys());
                }
                DiffItem::Remove(_, network) => self.nodes.extend(network.hosts.keys()),
                DiffItem::Update { old: (_, old), new: (name, new) } => {
                    self.by_hosts(old, new);
                    let is_same = old.hosts == new.hosts
                        && old.tasks == new.tasks
                        && old.services == new.services
                        && old.standalone == new.standalone
                        && frame(old) == frame(new);
                    if !is_same {
                        self.networks.insert(name.clone());
                    }
                    if old.spec.internal != new.spec.internal {
                        // The network's services may now publish their ports through a different network.
                        let services = new.services.keys().filter_map(|key| state.services.get(key));
                        self.networks.extend(services.flat_map(|service| service.task_spec.networks.keys().cloned()));
                    }
                }
            }
        }
    }

    /// Marks hosts that joined or left a network, or whose configuration for it changed.
    fn by_hosts(&mut self, old: &Network, new: &Network) {
        if frame(old) != frame(new) {
            self.nodes.extend(old.hosts.keys().chain(new.hosts.keys()));
            return;
        }
        for difference in old.hosts.diff(&new.hosts) {
            self.nodes.insert(changed_key(difference));
        }
    }

    fn by_services(&mut self, before: &State, state: &State) {
        let on = |spec: &Arc<TaskSpec>| spec.networks.keys().cloned().collect::<Vec<_>>();
        for difference in before.services.diff(&state.services) {
            match difference {
                DiffItem::Add(_, service) | DiffItem::Remove(_, service) => {
                    self.networks.extend(on(&service.task_spec))
                }
                DiffItem::Update { old: (_, old), new: (key, new) } => {
                    let is_changed = published(old) != published(new);
                    if is_changed {
                        self.networks.extend(on(&old.task_spec).into_iter().chain(on(&new.task_spec)));
                    }
                    if (old.rollout.has_canaries() || new.rollout.has_canaries())
                        && state.controllers_support(PROTOCOL_0_4)
                    {
                        let differs = |task: &&Task| old.is_canary(task) != new.is_canary(task);
                        self.nodes.extend(state.tasks_of(key).filter(differs).map(|task| task.node));
                    }
                    // The stable version has names, too, and tasks of any version have ports.
                    let [was, is] = [old, new].map(|service| service.rollout.stable().map(|stable| &stable.task_spec));
                    if (is_changed || was != is) && state.controllers_support(PROTOCOL_0_4) {
                        self.networks.extend(was.into_iter().chain(is).chain([&new.task_spec]).flat_map(on));
                        self.networks.extend(state.tasks_of(key).flat_map(|task| task.addresses.keys().cloned()));
                    }
                }
            }
        }
    }

    /// Marks the nodes whose assignments list other volumes.
    fn by_volumes(&mut self, before: &State, state: &State) {
        let differs = |protocol: u32| before.controllers_support(protocol) != state.controllers_support(protocol);
        if differs(PROTOCOL_0_3) || differs(PROTOCOL_0_4) {
            self.nodes.extend(state.nodes.keys());
        }
        if !state.controllers_support(PROTOCOL_0_3) {
            return;
        }
        let mut concerned: BTreeSet<NodeId> = BTreeSet::new();
        for difference in before.volumes.diff(&state.volumes) {
            let (name, nodes) = match difference {
                DiffItem::Add(name, home) | DiffItem::Remove(name, home) => (name, home.keepers()),
                DiffItem::Update { old: (_, old), new: (name, new) } => {
                    let differ = (old.nodes(), old.keepers(), &old.kind) != (new.nodes(), new.keepers(), &new.kind);
                    (name, if differ { &old.keepers() | &new.keepers() } else { BTreeSet::new() })
                }
            };
            if !nodes.is_empty() {
                concerned.extend(nodes.into_iter().chain(inventory::copies(state, name).map(|(node, _)| node)));
            }
        }
        for difference in before.inventories.diff(&state.inventories) {
            concerned.insert(changed_key(difference));
        }
        for difference in before.services.diff(&state.services) {
            let (key, services) = match difference {
                DiffItem::Add(key, service) | DiffItem::Remove(key, service) => (key, [service, service]),
                DiffItem::Update { old: (_, old), new: (key, new) }
                    if (old.removing, &old.task_spec.volumes, old.rollout.stable().is_some())
                        != (new.removing, &new.task_spec.volumes, new.rollout.stable().is_some()) =>
                {
                    (key, [old, new])
                }
                DiffItem::Update { .. } => continue,
            };
            let anonymous = state.anonymous_index.of_service(key);
            concerned.extend(anonymous.filter_map(|name| state.volumes.get(name)).flat_map(|volume| volume.keepers()));
            let stable = services.map(crate::state::Service::as_stable);
            for service in services.into_iter().chain(stable.iter().flatten()) {
                concerned.extend(inventory::of_service(&state.volumes, service).flat_map(|(_, home)| home.keepers()));
                let reporting = state
                    .inventories
                    .iter()
                    .filter(|(_, copies)| inventory::of_service(copies, service).next().is_some());
                concerned.extend(reporting.map(|(node, _)| *node));
            }
        }
        concerned.extend([before, state].into_iter().flat_map(|state| state.unverified.nodes()));
        let [old, new] = [before, state].map(|state| -> BTreeSet<(NodeId, &str)> {
            let detached = crate::volumes::departures::detached(state);
            detached.flat_map(|found| found.nodes(state).map(move |node| (node, found.name))).collect()
        });
        concerned.extend(old.symmetric_difference(&new).map(|(node, _)| *node));
        // Volume records on a node count only while it is a member.
        if before.nodes.diff(&state.nodes).any(|item| !matches!(item, DiffItem::Update { .. })) {
            concerned.extend(state.inventories.keys());
        }
        let of = |state: &State, node: NodeId| {
            (inventory::kept(state, node), crate::volumes::anonymous::unattached(state, node))
        };
        concerned.retain(|node| !self.nodes.contains(node) && of(before, *node) != of(state, *node));
        self.nodes.extend(concerned);
    }

    fn by_pairings(&mut self, before: &State, state: &State) {
        let mut concerned = BTreeSet::new();
        for difference in before.volumes.diff(&state.volumes) {
            let (name, versions) = match difference {
                DiffItem::Add(name, volume) | DiffItem::Remove(name, volume) => (name, [volume, volume]),
                DiffItem::Update { old: (_, old), new: (name, new) } => (name, [old, new]),
            };
            for replication in versions.iter().filter_map(|volume| volume.replication.as_ref()) {
                concerned.extend(replication.pairing.iter().flat_map(|one| [one.terms.holder, one.terms.standby]));
                concerned.extend(inventory::copies(state, name).map(|(node, _)| node));
                concerned.extend(versions.iter().flat_map(|volume| volume.keepers()));
            }
        }
        for difference in before.services.diff(&state.services) {
            let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) =
                difference;
            let versions = [before, state].into_iter().filter_map(|state| state.services.get(key));
            let mounted = versions.flat_map(|service| service.task_spec.volumes.values());
            for volume in mounted.filter(|volume| volume.standby.is_some_and(|standby| standby.sync_size.is_some())) {
                concerned.extend(inventory::of_volume(&state.volumes, volume).flat_map(|(_, record)| record.keepers()));
            }
        }
        concerned.extend(before.inventories.diff(&state.inventories).map(changed_key));
        let protocol = |state: &State, node: &NodeId| state.nodes.get(node).map(|node| node.description.protocol);
        let nodes = before.nodes.diff(&state.nodes).map(changed_key);
        concerned.extend(nodes.filter(|node| protocol(before, node) != protocol(state, node)));
        if before.reconciliation.is_some() {
            concerned.extend(state.nodes.keys());
        }
        let differs = |node: &NodeId| pairing::assigned(before, *node) != pairing::assigned(state, *node);
        self.nodes.extend(concerned.into_iter().filter(differs));
    }

    fn by_nodes(&mut self, before: &State, state: &State) {
        if let Some(found) = before.reconciliation.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4)) {
            let reported = found.pending.iter().filter(|node| !state.is_pending(**node));
            self.networks.extend(reported.flat_map(|node| networks_of(state, *node)).map(|(name, _)| name.clone()));
        }
        for difference in before.nodes.diff(&state.nodes) {
            match difference {
                DiffItem::Add(id, _) => {
                    self.nodes.insert(*id);
                }
                // Changes to the node's networks are handled by the network diff.
                DiffItem::Remove(..) => {}
                DiffItem::Update { old: (_, old), new: (id, new) } => {
                    if inventory::is_reporting(before, *id) != inventory::is_reporting(state, *id) {
                        self.nodes.insert(*id);
                    }
                    // Task host names can contain the node's name.
                    if neighbour(old) != neighbour(new) || old.name != new.name {
                        self.networks.extend(networks_of(state, *id).map(|(name, _)| name.clone()));
                    }
                }
            }
        }
    }
}
