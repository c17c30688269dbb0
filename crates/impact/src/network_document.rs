//! Pure. The document of an overlay network: all members, for its hosts.

use std::collections::BTreeSet;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::report::Port;
use stack_model::spec::{PublishMode, PublishedPort};
use stack_model::{
    DesiredState, EndpointState, NetworkDocument, NetworkEndpoint, NetworkGuest, NetworkHost, NetworkService, NodeId,
    Placeholders, Readiness, ServiceKey, Task, TaskId,
};
use stack_planner::networks::publishing::{former_ports, published};
use stack_planner::networks::{dns_names, encryption};
use stack_planner::{StandaloneContainer, State};

/// Whether a task that counts as ready may be gone before the leader knows: its host shuts down, or is awaited after a restore.
fn is_doubtful(state: &State, task: &Task) -> bool {
    state.nodes.get(&task.node).is_some_and(|node| node.description.shutting_down)
        || (state.is_pending(task.node) && state.controllers_support(PROTOCOL_0_4))
}

/// `former_ports` without the mesh ports that the task would refuse. `accepted` are those that another task can serve.
fn endpoint_ports(state: &State, name: &str, task: &Task, accepted: &BTreeSet<Port>) -> Option<Vec<PublishedPort>> {
    let former = former_ports(state, name, task);
    // A host finds its own task ready before the leader does. An old version that is healed awaits no listener.
    let is_starting = former.is_some() && !task.status.ready && task.status.listening_ports.is_none();
    let is_closed = |port| is_starting || task.listens_for(port) == Some(false);
    let refuses = |port: &PublishedPort| {
        port.mode == PublishMode::Ingress
            && port.host_port().is_some_and(|port| accepted.contains(&port) && is_closed(port))
            // The ports of a range, as for passive FTP, open sooner than a report arrives, and must lead to the same task.
            && task.spec.ports.iter().all(|other| other.target.abs_diff(port.target) != 1)
    };
    if !task.spec.ports.iter().any(refuses) {
        return former;
    }
    Some(
        former
            .unwrap_or_else(|| published(state, name, &task.service))
            .into_iter()
            .filter(|port| !refuses(port))
            .collect(),
    )
}

/// `assured` are the services with a serving task that is not doubtful. Their doubtful ones get no new connections.
fn endpoint_state(state: &State, task: &Task, assured: &BTreeSet<&ServiceKey>) -> EndpointState {
    let reachable = state.nodes.get(&task.node).is_some_and(|node| node.readiness == Readiness::Ready);
    match task.desired {
        DesiredState::Running if !(task.status.ready && reachable) => EndpointState::NotReady,
        DesiredState::Running if !(assured.contains(&task.service) && is_doubtful(state, task)) => {
            EndpointState::Serving
        }
        DesiredState::Running | DesiredState::Stopped => EndpointState::Draining,
    }
}

/// A task's templated host name. A host name shared by all tasks belongs to the service instead.
fn own_name(state: &State, id: TaskId, task: &Task) -> Option<String> {
    let template = task.spec.container.hostname.as_ref().filter(|hostname| hostname.contains("{{"))?;
    let node_name = &state.nodes.get(&task.node)?.name;
    let placeholders = Placeholders {
        task: id,
        service: &task.service,
        labels: &task.spec.container.labels,
        slot: task.slot,
        node: task.node,
        node_name,
    };
    Some(placeholders.fill(template)).filter(|name| !name.contains("{{"))
}

/// The membership document of a network, or `None` if it does not exist.
#[must_use]
pub fn network_document(state: &State, name: &str) -> Option<NetworkDocument> {
    let network = state.networks.get(name)?;
    let protocol = network.hosts.keys().filter_map(|node| Some(state.nodes.get(node)?.description.protocol)).min();
    let has_nat_traversal = encryption::is_encrypted(network) && protocol.is_none_or(|all| all >= PROTOCOL_0_4);
    let host = |(node, number): (&NodeId, &u32)| {
        let entry = state.nodes.get(node)?;
        let announced = entry.description.encryption.as_ref().filter(|_| encryption::is_encrypted(network));
        let host = NetworkHost {
            underlay: entry.address.ip(),
            addresses: network.addresses(*number),
            mtu: entry.description.mtu,
            keys: announced.map(|announced| announced.keys.clone()).unwrap_or_default(),
            behind_nat: has_nat_traversal && entry.description.behind_nat,
            private_addresses: if has_nat_traversal { entry.description.private_addresses.clone() } else { Vec::new() },
        };
        Some((*node, host))
    };
    let [has_task_names, has_task_ports] =
        [PROTOCOL_0_2, PROTOCOL_0_4].map(|needed| protocol.is_none_or(|all| all >= needed));
    let tasks = || network.tasks.keys().filter_map(|id| state.tasks.get(id));
    let serves = |task: &&Task| endpoint_state(state, task, &BTreeSet::new()) == EndpointState::Serving;
    let assured = tasks().filter(serves).filter(|task| !is_doubtful(state, task)).map(|task| &task.service).collect();
    let serving = tasks().filter(|task| endpoint_state(state, task, &assured) == EndpointState::Serving);
    let accepted = serving
        .flat_map(|task| {
            task.spec.watched_ports().map(|(port, _)| port).filter(|port| task.listens_for(*port) == Some(true))
        })
        .collect();
    let endpoint = |(id, number): (&TaskId, &u32)| {
        let task = state.tasks.get(id)?;
        let endpoint = NetworkEndpoint {
            service: task.service.clone(),
            slot: task.slot,
            node: task.node,
            addresses: network.addresses(*number),
            state: endpoint_state(state, task, &assured),
            names: if has_task_names { own_name(state, *id, task).into_iter().collect() } else { Vec::new() },
            published: endpoint_ports(state, name, task, &accepted).filter(|_| has_task_ports),
        };
        Some((*id, endpoint))
    };
    let member = |(id, member): (&String, &StandaloneContainer)| {
        let (node, addresses) = (member.node, network.addresses(member.number));
        (id.clone(), NetworkGuest { node, addresses, names: member.names.clone() })
    };
    let service = |(key, number): (&ServiceKey, &u32)| {
        let service = state.services.get(key)?;
        let mut names = dns_names::of_service(state, key, service, name);
        // A per-task host name is not a name of the service.
        names.retain(|name| !name.contains("{{"));
        let service = NetworkService {
            addresses: network.addresses(*number),
            endpoint_mode: service.spec.endpoint_mode,
            sticky: service.spec.sticky,
            names,
            published: published(state, name, key),
        };
        Some((key.clone(), service))
    };
    Some(NetworkDocument {
        name: name.to_owned(),
        id: network.id,
        subnets: network.grown_subnets(),
        generation: network.generation,
        hosts: network.hosts.iter().filter_map(host).collect(),
        endpoints: network.tasks.iter().filter_map(endpoint).collect(),
        services: network.services.iter().filter_map(service).collect(),
        guests: network.standalone.iter().map(member).collect(),
    })
}
