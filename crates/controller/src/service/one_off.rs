//! One-off containers with a service's configuration. They are not in the state; their host creates and removes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use rand::RngExt as _;
use stack_api::ErrorCode;
use stack_api::routes::operations;
use stack_api::tasks::{HostRunRequest, RunRequest};
use stack_model::spec::{NetworkMode, ServiceMode};
use stack_model::{
    AssignedTask, Availability, DesiredState, Node, NodeId, Phase, Readiness, ServiceKey, Slot, StackName, TaskId,
    registry_of,
};
use stack_planner::volumes::location::{self, Anchor, Hold};
use stack_planner::{Service, State as ClusterState, matches_constraints, partners};

use super::hosts;
use super::nodes::find_node;
use super::task_streams::{IncomingFrames, converse, opens_tasks, program, words};
use super::{Context, Failure};

/// Where a one-off container runs.
struct Placement<'state> {
    node: &'state Node,
    slot: Slot,
    /// The task whose network namespace the container joins.
    joins: Option<TaskId>,
    /// The container needs its own addresses on a network that is not attachable.
    needs_admission: bool,
}

/// Pure. Chooses the host: the one with the service's data, else one with a task of the service, else any.
fn place<'state>(
    state: &'state ClusterState,
    key: &ServiceKey,
    service: &Service,
    desired: Option<&'state Node>,
) -> Result<Placement<'state>, Failure> {
    let reject = |message: String| Failure::new(ErrorCode::Conflict, message);
    // Without replicas no volume holds a slot, so the container goes where the first one would.
    let mut service = service.clone();
    if let Some(mode) = service.spec.mode.with_slots(1).filter(|_| service.spec.mode.slots() == Some(0)) {
        Arc::make_mut(&mut service.spec).mode = mode;
    }
    let service = &service;
    let is_up = |node: NodeId| state.nodes.get(&node).is_some_and(|node| node.readiness == Readiness::Ready);
    let mut tasks: Vec<_> = state
        .tasks_of(key)
        .filter(|task| task.desired == DesiredState::Running && !task.held && is_up(task.node))
        .filter(|task| desired.is_none_or(|node| node.id == task.node))
        .collect();
    tasks.sort_by_key(|task| (task.status.phase != Phase::Running, task.slot));
    let first = match (service.spec.mode, desired) {
        (ServiceMode::Global, Some(node)) => Slot::Node(node.id),
        (ServiceMode::Global, None) => tasks.first().map_or(Slot::Replica(1), |task| task.slot),
        _ => Slot::Replica(1),
    };
    let slot = tasks.first().map_or(first, |task| task.slot);
    let mut node = desired;
    // A one-off container has anonymous volumes of its own.
    let of_group = location::bound(state, key, service, slot).filter(|anchor| anchor.hold <= Hold::HostPath);
    let anchors = location::volumes_of(state, key, service, slot).into_iter();
    for Anchor { node: home, name: volume, .. } in anchors.chain(of_group.filter(|_| desired.is_none())) {
        let found = find_node(state, &home.to_string())?;
        if let Some(other) = node.filter(|node| node.id != home) {
            let message = format!("the data of volume `{volume}` is on {}, not on {}", found.name, other.name);
            return Err(reject(message).with_hint("omit `--node` to run the command on the host that has the data"));
        }
        if state.volumes.get(volume.as_ref()).is_some_and(|home| home.moving().is_some()) {
            return Err(
                reject(format!("volume `{volume}` is moving to another host")).with_hint("try again after the move")
            );
        }
        node = Some(found);
    }
    let node = node.or_else(|| tasks.first().and_then(|task| state.nodes.get(&task.node)));
    let node = node.or_else(|| state.nodes.get(&stack_impact::one_offs::attracting(state, key, service)?));
    let any = || {
        let fits = |node: &&Node| is_up(node.id) && node.availability == Availability::Active;
        let nodes = state.nodes.values().filter(|node| matches_constraints(node, &service.spec));
        nodes.filter(fits).min_by_key(|node| &node.name)
    };
    let node = node.or_else(any).ok_or_else(|| {
        reject(format!("no available host matches the placement constraints of {key}"))
            .with_hint("specify one: `--node NODE`")
    })?;
    if !is_up(node.id) {
        return Err(reject(format!("{} is down", node.name)));
    }
    opens_tasks(node)?;
    let spec = &service.task_spec;
    if let Some(sidecar) = &spec.container.sidecar {
        let mut partners =
            tasks.iter().filter(|task| task.node == node.id).filter_map(|task| partners::partner_task(state, task));
        let partner = partners.find(|partner| partner.status.pid.is_some()).ok_or_else(|| {
            reject(format!("{key} is a sidecar of `{}`, which is not running on {}", sidecar.partner, node.name))
                .with_hint("start that service first")
        })?;
        let is_closed = |name: &String| state.networks.get(name).is_none_or(|network| !network.spec.attachable);
        return Ok(Placement {
            node,
            slot,
            joins: Some(partner.id),
            needs_admission: spec.networks.keys().any(is_closed),
        });
    }
    let is_closed = |name: &&String| state.networks.get(*name).is_none_or(|network| !network.spec.attachable);
    let closed = spec.networks.keys().find(is_closed).filter(|_| spec.container.network_mode == NetworkMode::Networks);
    let neighbour = tasks.iter().find(|task| task.node == node.id && task.status.phase == Phase::Running);
    let joins = closed.and(neighbour).map(|task| task.id);
    Ok(Placement { node, slot, joins, needs_admission: closed.is_some() && joins.is_none() })
}

pub async fn run(context: &Context, stack: StackName, frames: IncomingFrames<RunRequest>) -> Result<Response, Failure> {
    let (requested, begun) = frames.begin().await?;
    let state = context.read().await?;
    let key = ServiceKey { stack, service: requested.service.clone() };
    let missing = || Failure::new(ErrorCode::NotFound, format!("there is no service {key}"));
    let service = state.services.get(&key).ok_or_else(missing)?;
    context.require_exceptions(&state, &key.stack, |limits| limits.of_task(&key, &service.task_spec))?;
    let named = requested.node.as_deref().map(|node| find_node(&state, node)).transpose()?;
    let Placement { node, slot, joins, needs_admission } = place(&state, &key, service, named)?;
    let mut spec = Arc::clone(&service.task_spec);
    if !spec.sidecars.is_empty() {
        Arc::make_mut(&mut spec).sidecars.clear();
    }
    // The scheduler does not know the container, so it cannot have resources that are exclusive.
    if !spec.container.generic_resources.is_empty() {
        Arc::make_mut(&mut spec).container.generic_resources.clear();
    }
    let shipped = spec.container.relative_mounts.values().filter_map(|mount| Some(mount.shipped()?.image.clone()));
    let images: std::collections::BTreeSet<_> = shipped.collect();
    if !images.is_empty() && !state.tasks_of(&key).any(|task| task.node == node.id && task.spec == spec) {
        // Hosts can normally fetch only the images of their own tasks, so grant access.
        let until = context.store.time() + stack_model::Milliseconds::from_seconds(3600);
        context.propose(stack_planner::Command::LendImages { node: node.id, images, until }).await?;
    }
    let id = TaskId::from_bits(rand::rng().random());
    if needs_admission {
        let (service, container) = (key.clone(), id.to_string());
        context.propose(stack_planner::Command::AdmitOneOff { service, node: node.id, container }).await?;
    }
    let (command, entrypoint) = (words(&requested.command), requested.entrypoint.as_deref().unwrap_or_default());
    tracing::info!(service = %key, node = node.name, container = %id, command, entrypoint, "run");
    context.audit("run", Some(&key.stack), format!("{} {}", key.service, program(&requested.command)).trim_end()).await;
    let contents = spec.files.iter().filter_map(|file| state.contents.get_key_value(&file.content));
    let contents = contents.map(|(id, content)| (id.clone(), content.clone())).collect();
    let credentials: BTreeMap<_, _> = spec
        .container
        .images()
        .filter_map(|image| {
            let credential = state.registry_credential(&image.reference)?;
            Some((registry_of(&image.reference).to_owned(), credential.clone()))
        })
        .collect();
    let assigned = AssignedTask {
        service: key,
        slot,
        spec,
        desired: DesiredState::Running,
        held: false,
        claim: None,
        addresses: BTreeMap::new(),
        resources: BTreeMap::new(),
        awaited_ports: Default::default(),
        depends_on: Default::default(),
        canary: false,
        request: None,
    };
    let node_name = node.name.clone();
    let requested = HostRunRequest { run: requested, id, node_name, assigned, contents, credentials, joins };
    converse(context, node, (operations::HOST_RUN, &[]), begun.with(hosts::to_json(&requested)?.into())).await
}
