//! Pure. Converts the state to response bodies.

use std::net::SocketAddr;

use stack_api::changes::JobView;
use stack_api::views::{
    ControllerView, NodeView, ServiceView, StackStatus, StackView, TaskView, TokensView, UnplacedView,
};
use stack_model::spec::{PublishedPort, RestartCondition};
use stack_model::{Node, NodeId, Readiness, ServiceKey, StackName, Task};
use stack_planner::rollout::published_ports;
use stack_planner::{Service, Stack, State, UpdateState, is_current, service_status};
use stack_store::membership::Membership;

pub(super) fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// The controllers' addresses, ordered by node id.
pub(crate) fn controller_addresses(state: &State) -> Vec<SocketAddr> {
    state.controller_nodes().map(|node| node.address).collect()
}

pub(super) fn tokens(state: &State) -> Option<TokensView> {
    let identity = state.identity.as_ref()?;
    // Hints name the first one, and after a restore most are lost.
    let mut controllers = controller_addresses(state);
    controllers
        .sort_by_key(|address| !state.nodes.values().any(|node| node.address == *address && state.is_up(node.id)));
    Some(TokensView {
        worker_expires_at: state.access.worker_token_expires_at,
        controller_expires_at: state.access.controller_token_expires_at,
        worker: identity.worker_token.0.clone(),
        controller: identity.controller_token.0.clone(),
        controllers,
    })
}

pub(super) fn controllers(state: &State, membership: &Membership, leader: Option<NodeId>) -> Vec<ControllerView> {
    let view = |(id, controller): (&NodeId, &stack_planner::ControllerMember)| {
        let node = state.nodes.get(id)?;
        Some(ControllerView {
            node: *id,
            name: node.name.clone(),
            address: node.address,
            voter: membership.voters.contains(&controller.raft_id),
            leader: leader == Some(*id),
        })
    };
    state.controllers.iter().filter_map(view).collect()
}

/// Finds a node by id, id prefix or name.
pub(super) fn find_node<'state>(state: &'state State, text: &str) -> Option<&'state Node> {
    if let Some(node) = state.nodes.values().find(|node| node.name == text) {
        return Some(node);
    }
    let mut found = state.nodes.values().filter(|node| text.len() >= 4 && node.id.to_string().starts_with(text));
    let node = found.next()?;
    found.next().is_none().then_some(node)
}

pub(super) fn node(state: &State, node: &Node, leader: Option<NodeId>) -> NodeView {
    let tasks: Vec<&Task> = state.tasks_on(node.id).filter(|task| !task.status.phase.is_terminal()).collect();
    NodeView {
        id: node.id,
        name: node.name.clone(),
        address: node.address,
        role: node.role,
        leader: leader == Some(node.id),
        availability: node.availability,
        readiness: node.readiness,
        readiness_since: node.readiness_since,
        awaited: state.is_pending(node.id),
        labels: node.labels.clone(),
        description: node.description.clone(),
        tasks: count(tasks.len()),
        cpu_reserved_millis: tasks.iter().map(|task| task.spec.resources.cpu_reservation_millis).sum(),
        memory_reserved_bytes: tasks.iter().map(|task| task.spec.resources.memory_reservation_bytes).sum(),
    }
}

fn ports(ports: &[PublishedPort]) -> Vec<String> {
    let text = |port: &PublishedPort| {
        let published = port.published.map_or_else(String::new, |published| format!("{published}->"));
        let address = port.host_ip.map_or_else(String::new, |address| format!("{address}:"));
        format!("{address}{published}{}/{}", port.target, port.protocol.as_str())
    };
    ports.iter().map(text).collect()
}

pub(super) fn service(state: &State, key: &ServiceKey, service: &Service) -> ServiceView {
    let status = service_status(state, key);
    let dead = published_ports::dead_port(state, (key, service), |task| task.service == *key);
    let (update, update_reason) = match service.rollout.update().map(|update| update.state) {
        None => (None, dead.map(|(port, _)| format!("no task listens for its published port {port}"))),
        Some(UpdateState::Rolling) if service.rollout.is_paused() => {
            (Some("rolling"), Some("paused by an operator".to_owned()))
        }
        Some(UpdateState::Rolling) if service.rollout.has_canaries() => {
            (Some("rolling"), Some("only canaries until promoted".to_owned()))
        }
        Some(UpdateState::Rolling) => (Some("rolling"), None),
        Some(UpdateState::RollingBack { reason }) => (Some("rolling back"), Some(reason)),
        Some(UpdateState::Paused { reason }) => (Some("paused"), Some(reason)),
        Some(UpdateState::RolledBack { reason }) => (Some("rolled back"), Some(reason)),
    };
    let image = &service.task_spec.container.image;
    // A renamed service has no slots, but its tasks may still serve.
    let serving = state.tasks_of(key).filter(|task| service.removing && task.status.ready && state.is_up(task.node));
    let successors: Vec<_> = serving
        .map(|task| Vec::from_iter(stack_planner::renames::stood_in_for(state, task)))
        .filter(|new| !new.is_empty())
        .collect();
    let all = successors.first().into_iter().flatten().map(|new| new.service.as_str());
    let stands_in = (!successors.is_empty()).then(|| format!("serves until {} can", Vec::from_iter(all).join(" and ")));
    ServiceView {
        key: key.clone(),
        mode: service.spec.mode.as_str().to_owned(),
        image: image.reference.clone(),
        digest: image.digest.clone(),
        desired: status.as_ref().map_or(0, |status| status.desired),
        ready: status
            .as_ref()
            .map_or(0, |status| status.ready)
            .max(u32::try_from(successors.len()).unwrap_or(u32::MAX)),
        updated: status.as_ref().map_or(0, |status| status.updated),
        failed: status.as_ref().map_or(0, |status| status.failed),
        converged: status.as_ref().is_some_and(|status| status.converged) && dead.is_none(),
        removing: service.removing,
        update: update.map(str::to_owned),
        update_reason: stands_in.or(update_reason),
        unplaced: service
            .unplaced
            .as_ref()
            .map(|unplaced| UnplacedView { count: unplaced.count, reason: unplaced.reason.clone() }),
        ports: ports(&service.spec.ports),
        job: service.spec.mode.is_job().then(|| JobView {
            completed: status.as_ref().map_or(0, |status| status.completed),
            max_attempts: match service.spec.restart.condition {
                RestartCondition::None => Some(0),
                RestartCondition::OnFailure | RestartCondition::Any => service.spec.restart.max_attempts,
            },
        }),
        stopped: service.stopped,
        frozen: service.rollout.is_frozen()
            || stack_planner::rollout::transfers::awaited(state, key, service).is_some(),
        skipped: service.rollout.is_skipped(),
        pre_start_of: service.spec.pre_start_of().map(str::to_owned),
        schedule: service.spec.schedule.as_ref().map(|schedule| schedule.cron.clone()),
    }
}

/// The number of a job's completed tasks.
fn completed(service: &ServiceView) -> u32 {
    service.job.as_ref().map_or(0, |job| job.completed)
}

pub(super) fn services(state: &State, stack: Option<&StackName>) -> Vec<ServiceView> {
    let view = |(key, details)| service(state, key, details);
    match stack {
        Some(stack) => state.services_of(stack).map(view).collect(),
        None => state.services.iter().map(view).collect(),
    }
}

pub(super) fn task(state: &State, task: &Task) -> TaskView {
    let node = state.nodes.get(&task.node);
    let image = &task.spec.container.image;
    TaskView {
        id: task.id,
        anonymous_volumes: task.status.anonymous_volumes.iter().cloned().collect(),
        exits: task.status.exits.clone(),
        canary: state.services.get(&task.service).is_some_and(|service| service.is_canary(task)),
        service: task.service.clone(),
        slot: task.slot,
        node: task.node,
        node_name: node.map_or_else(|| task.node.to_string(), |node| node.name.clone()),
        node_ready: node.is_some_and(|node| node.readiness == Readiness::Ready),
        image: image.reference.clone(),
        digest: image.digest.clone(),
        desired: task.desired,
        current: state.services.get(&task.service).is_some_and(|service| match service.runs {
            Some(_) => is_current(service, task),
            None => service.version == task.spec_version,
        }),
        phase: task.status.phase,
        ready: task.status.ready,
        health: task.status.health,
        restarts: task.status.restarts,
        message: task.status.message.clone(),
        exit_code: task.status.exit_code,
        out_of_memory: task.status.out_of_memory,
        container: task.status.container.clone(),
        pid: task.status.pid,
        ports: ports(&task.spec.ports),
        since: task.status.since,
        created_at: task.created_at,
    }
}

/// Sorted by service, slot and age.
pub(super) fn tasks<'state>(state: &'state State, tasks: impl Iterator<Item = &'state Task>) -> Vec<TaskView> {
    let mut views: Vec<TaskView> = tasks.map(|details| task(state, details)).collect();
    views.sort_by(|one, other| {
        (&one.service, one.slot, one.created_at, one.id).cmp(&(&other.service, other.slot, other.created_at, other.id))
    });
    views
}

pub(super) fn stack(state: &State, name: &StackName, stack: &Stack) -> StackView {
    let services = services(state, Some(name));
    StackView {
        name: name.clone(),
        revision: stack.revision,
        services: count(services.len()),
        ready: services.iter().map(|service| service.ready + completed(service)).sum(),
        desired: services.iter().map(|service| service.desired).sum(),
        converged: services.iter().all(|service| service.converged && !service.removing),
        removing: stack.removing,
        updated_at: stack.updated_at,
        lock: stack.lock.clone(),
    }
}

pub(super) fn stack_status(state: &State, name: &StackName) -> StackStatus {
    StackStatus {
        revision: state.revision,
        stack: state.stacks.get(name).map(|details| stack(state, name, details)),
        services: services(state, Some(name)),
        tasks: tasks(state, state.tasks.values().filter(|task| task.service.stack == *name)),
        releases: state.stacks.get(name).map(|stack| super::releases::views(state, stack)).unwrap_or_default(),
    }
}
