//! Agent sessions. Only the leader serves them; a follower responds with the leader's address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use stack_api::session::{
    AllNetworksQuery, AssignmentQuery, AssignmentResponse, GuestsRequest, GuestsResponse, HeartbeatQuery,
    HeartbeatRequest, HeartbeatResponse, Life, NetworksNews, NetworksRequest, NetworksResponse, RegisterRequest,
    RegisterResponse, stretched,
};
use stack_api::views::{NetworkView, Written};
use stack_api::{ErrorBody, ErrorCode};
use stack_impact::network_document;
use stack_model::capacity::Capacity;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Assignment, DesiredState, HostState, NodeDescription, NodeId, NodeRole, Report};
use stack_planner::networks::networks_of;
use stack_planner::volumes::inventory::is_reporting;
use stack_planner::{
    Command, DeclarationId, State, acknowledged_announcement, are_as_declared, attachment_responses,
    is_acknowledgement_awaited,
};

use super::{Context, Deadline, Failure, roles, views, written};
use crate::control::turns::Urgency;
use crate::control::wakeups::Scope;

/// In a small cluster, a long poll without a change returns after this time.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn long_poll_timeout(context: &Context) -> Duration {
    stretched(LONG_POLL_TIMEOUT, context.control.heartbeat_delay().to_duration())
}

/// Whether a host was a controller before the cluster was recovered or restored without it.
pub(super) fn is_left_behind(state: &State, node: NodeId) -> bool {
    let was_controller = state.nodes.get(&node).is_some_and(|node| node.role == NodeRole::Controller);
    was_controller && !state.controllers.contains_key(&node)
}

pub(super) fn left_behind() -> Failure {
    Failure::new(ErrorCode::Conflict, stack_store::LEFT_BEHIND)
        .with_hint("run `stack cluster join` on this host to rejoin; its containers, volumes and images are kept")
}

/// Accepts only the first of several hosts with the same identity. Returns the address of a recently rejected clone, if
/// any.
fn only_one_host(context: &Context, node: NodeId, incarnation: Option<&Life>) -> Result<Option<SocketAddr>, Failure> {
    if is_left_behind(&context.store.state(), node) {
        return Err(left_behind());
    }
    let Some(incarnation) = incarnation else { return Ok(None) };
    context.control.speaks(node, incarnation).map_err(|clone_address| {
        let hint = "shut this host down, or reset its identity: see docs/operate/hosts.md, \"Copied disks\"";
        Failure::new(ErrorCode::Conflict, clone_address.to_string()).with_hint(hint)
    })
}

pub(super) fn only_the_leader(context: &Context) -> Result<(), Failure> {
    if context.store.is_leader() {
        return Ok(());
    }
    match context.store.leader().filter(|leader| leader.node != context.store.node()) {
        Some(leader) => {
            let mut body = ErrorBody::new(ErrorCode::NotLeader, "this controller is not the leader");
            body.leader = Some(leader.address.to_string());
            Err(Failure(body))
        }
        None => Err(Failure::new(ErrorCode::Unavailable, "the cluster currently has no leader")),
    }
}

/// Waits until `change` finds one that affects a node. Returns `None` on timeout. The caller must hold no state meanwhile: each node would
/// keep another version of it in memory.
///
/// # Errors
/// Fails if the node was removed, or this controller is no longer the leader.
pub(super) async fn long_poll(
    context: &Context,
    (node, scope): (NodeId, Scope),
    Deadline(of_caller): Deadline,
    change: impl Fn(&State) -> Option<Urgency>,
) -> Result<Option<Arc<State>>, Failure> {
    let now = tokio::time::Instant::now();
    // A node waits longer only once a heartbeat has told it the size of the cluster.
    let deadline = of_caller.unwrap_or(now + LONG_POLL_TIMEOUT).min(now + long_poll_timeout(context));
    let mut has_turn = false;
    loop {
        // Subscribe first, so that no change is missed between the check and the wait.
        let mut wakeup = context.control.wakeups().subscribe(node, scope);
        if context.control.wakeups().is_closed() {
            return Err(Failure::new(ErrorCode::Unavailable, "this controller is stopping"));
        }
        only_the_leader(context)?;
        let state = context.store.state();
        if !state.nodes.contains_key(&node) {
            return Err(Failure::new(ErrorCode::Forbidden, format!("node {node} was removed from the cluster")));
        }
        let (urgency, delay) = (change(&state), context.control.heartbeat_delay().to_duration());
        if urgency.is_some() && (has_turn || delay.is_zero()) {
            return Ok(Some(state));
        }
        drop(state);
        has_turn = urgency.is_some();
        if let Some(urgency) = urgency {
            // At the deadline it answers out of turn, because the node would otherwise take the leader for dead.
            let _ = tokio::time::timeout_at(deadline, context.control.turns().wait(urgency, delay)).await;
            continue;
        }
        if tokio::time::timeout_at(deadline, wakeup.changed()).await.is_err() {
            return only_the_leader(context).map(|()| None);
        }
    }
}

/// Leaves out what an earlier controller would drop. Placement depends on the capacity, so all states must agree on it.
pub(super) fn readable(state: &State, mut description: NodeDescription) -> NodeDescription {
    if !state.controllers_support(PROTOCOL_0_3) {
        description.capacity = Capacity::default();
    }
    if !state.controllers_support(PROTOCOL_0_4) {
        (description.shutting_down, description.behind_nat) = (false, false);
        description.private_addresses.clear();
        description.mirror_problem = None;
    }
    description
}

pub async fn register(context: &Context, body: RegisterRequest) -> Result<RegisterResponse, Failure> {
    only_the_leader(context)?;
    only_one_host(context, body.node, body.life.as_ref())?;
    // It may be a new daemon. Its first heartbeat follows at once.
    context.control.image_names().forget(body.node);
    let state = context.store.state();
    let description = readable(&state, body.description);
    // A host with a capacity registers every minute.
    let is_known =
        state.nodes.get(&body.node).is_some_and(|node| node.address == body.address && node.description == description);
    if description.capacity.is_empty() || !is_known {
        context.propose(Command::DescribeNode { id: body.node, address: body.address, description }).await?;
    }
    context.control.heard(body.node);
    let interval = context.store.tuning().node_heartbeat;
    Ok(RegisterResponse {
        heartbeat_milliseconds: u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
        controllers: views::controller_addresses(&context.store.state()),
    })
}

pub async fn heartbeat(
    context: &Context,
    query: HeartbeatQuery,
    body: HeartbeatRequest,
) -> Result<HeartbeatResponse, Failure> {
    only_the_leader(context)?;
    let clone_address = only_one_host(context, body.node, body.life.as_ref())?;
    context.control.heard(body.node);
    context.control.image_names().note(body.node, query.images_pending == Some(true));
    let state = context.store.state();
    let supports = |protocol| state.nodes.get(&body.node).is_some_and(|node| node.description.protocol >= protocol);
    Ok(HeartbeatResponse {
        seat: supports(PROTOCOL_0_2).then(|| roles::seat(&state, body.node)),
        // An error would send the node to the lost controllers, and its heartbeats would pause for their timeouts.
        lacks_quorum: supports(PROTOCOL_0_4) && !context.store.is_in_touch(),
        delay_milliseconds: if supports(PROTOCOL_0_4) { context.control.next_heartbeat_delay().0 } else { 0 },
        controllers: views::controller_addresses(&state),
        keys_in_force: acknowledged_announcement(&state, body.node),
        twin: clone_address,
    })
}

pub async fn assignment(
    context: &Context,
    deadline: Deadline,
    query: AssignmentQuery,
) -> Result<AssignmentResponse, Failure> {
    only_the_leader(context)?;
    // On arrival, because the node may have gone down by the end of the barrier.
    context.control.heard(query.node);
    // The barrier detects a leader that was just deposed and has not noticed yet.
    context.store.read_barrier().await?;
    let has_changed = |state: &State| {
        let generation = state.generations.get(&query.node).copied().unwrap_or(0);
        if state.is_pending(query.node) { is_reporting(state, query.node) } else { generation > query.after }
    };
    let change = |state: &State| has_changed(state).then_some(Urgency::Tasks);
    let Some(state) = long_poll(context, (query.node, Scope::Node), deadline, change).await? else {
        return Ok(AssignmentResponse { assignment: None, reconcile: false });
    };
    let reconcile = state.is_pending(query.node);
    let assignment = (!reconcile).then(|| with_dependencies(&state, stack_impact::assignment(&state, query.node)));
    Ok(AssignmentResponse { assignment, reconcile })
}

/// They are not a part of the tasks, so that a change of `depends_on` replaces none.
fn with_dependencies(state: &State, mut assignment: Assignment) -> Assignment {
    let can_read = state.nodes.get(&assignment.node).is_some_and(|node| node.description.protocol >= PROTOCOL_0_4);
    if can_read && state.controllers_support(PROTOCOL_0_4) {
        for task in assignment.tasks.values_mut() {
            let service = state.services.get(&task.service);
            task.depends_on = service.iter().flat_map(|service| service.spec.depends_on.keys()).cloned().collect();
        }
    }
    assignment
}

pub async fn reconcile(context: &Context, mut host: HostState) -> Result<Written, Failure> {
    only_the_leader(context)?;
    let node = host.assignment.node;
    if host.report.node != node {
        return Err(Failure::new(ErrorCode::Forbidden, "the report is for another node"));
    }
    context.control.heard(node);
    if !context.store.state().controllers_support(PROTOCOL_0_4) {
        host.report.omit_newer_fields();
    }
    // Finished tasks make up most of an assignment and would bloat the entry.
    host.assignment.tasks.retain(|_, assigned| assigned.desired == DesiredState::Running);
    context.write(Command::Reconcile { host: Box::new(host) }).await
}

/// The generations of the documents of a node's networks.
fn network_generations(state: &State, node: NodeId) -> BTreeMap<String, u64> {
    networks_of(state, node).map(|(name, network)| (name.clone(), network.generation)).collect()
}

pub async fn networks(
    context: &Context,
    deadline: Deadline,
    body: NetworksRequest,
) -> Result<NetworksResponse, Failure> {
    only_the_leader(context)?;
    context.control.heard(body.node);
    context.store.read_barrier().await?;
    if is_acknowledgement_awaited(&context.store.state(), body.node, body.applied) {
        let command = Command::AcknowledgeNetworks { node: body.node, revision: body.applied };
        context.propose(command).await?;
    }
    let change = |state: &State| {
        let present = || networks_of(state, body.node).map(|(name, network)| (name, &network.generation));
        let has_changed = !present().eq(&body.known) && !state.is_pending(body.node);
        let has_new_network = || present().any(|(name, _)| !body.known.contains_key(name));
        has_changed.then(|| if has_new_network() { Urgency::Tasks } else { Urgency::Documents })
    };
    let Some(state) = long_poll(context, (body.node, Scope::Node), deadline, change).await? else {
        return Ok(NetworksResponse { news: None });
    };
    let networks = network_generations(&state, body.node);
    let documents = networks
        .iter()
        .filter(|(name, generation)| body.known.get(*name) != Some(*generation))
        .filter_map(|(name, _)| network_document(&state, name))
        .collect();
    Ok(NetworksResponse { news: Some(NetworksNews { revision: state.revision, networks, documents }) })
}

pub async fn standalone(context: &Context, body: GuestsRequest) -> Result<GuestsResponse, Failure> {
    only_the_leader(context)?;
    context.control.heard(body.node);
    context.store.read_barrier().await?;
    if !are_as_declared(&context.store.state(), body.node, &body.guests) {
        let message = DeclarationId { incarnation: body.life, sequence: body.sequence };
        let command =
            Command::DeclareStandalone { node: body.node, declaration: message, standalone: body.guests.clone() };
        context.propose(command).await?;
    }
    Ok(GuestsResponse { guests: attachment_responses(&context.store.state(), body.node, &body.guests) })
}

pub async fn all_networks(context: &Context, _: AllNetworksQuery) -> Result<Vec<NetworkView>, Failure> {
    only_the_leader(context)?;
    let state = context.read().await?;
    Ok(state.networks.iter().map(|(name, network)| super::networks::view(&state, name, network)).collect())
}

pub async fn report(context: &Context, mut report: Report) -> Result<Written, Failure> {
    only_the_leader(context)?;
    report.inventory.take_if(|_| !is_reporting(&context.store.state(), report.node));
    if !context.store.state().controllers_support(PROTOCOL_0_4) {
        report.omit_newer_fields();
    }
    context.control.heard(report.node);
    Ok(written(context.control.report(report).await?))
}
