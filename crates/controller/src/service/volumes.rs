//! Volumes of stacks and the hosts with their data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use stack_api::views::{VolumeView, Written};
use stack_api::volumes::{
    CopyStateView, CopyView, FailedMoveView, HostVolumeView, LastBackupView, RemovedVolumeView, UnusedVolumeView,
    VolumeDetail, VolumeHostView, VolumeMoveView, VolumeNodeQuery, VolumeTaskView, VolumeUserView, VolumesQuery,
};
use stack_api::{ErrorCode, routes};
use stack_model::access::ObjectKind;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::{Node, NodeId, Readiness, ServiceKey, StackSpec, Task};
use stack_planner::names::node_name;
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::volumes::{
    CopyState, KeptReason, Volume, VolumeCopy, copies, inventory, is_host_path, location, losses, services,
    spec as volume_spec, tasks, users,
};
use stack_planner::{Command, Rejected};

use super::nodes::find_node;
use super::{Context, Failure, hosts};

/// A host spends at most four seconds measuring sizes.
const HOST_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for tasks that are already stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Removing many files takes a long time.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The services whose only task is pinned to a host by this volume, by host name.
fn bound_to(state: &stack_planner::State, name: &str) -> BTreeMap<String, Vec<ServiceKey>> {
    let mut bound_to: BTreeMap<String, Vec<ServiceKey>> = BTreeMap::new();
    for (key, service, slot) in services(state, name) {
        let anchor = location::volumes_of(state, key, service, slot).into_iter().find(|anchor| anchor.name == name);
        if let Some(node) = anchor.and_then(|anchor| state.nodes.get(&anchor.node)) {
            bound_to.entry(node.name.clone()).or_default().push(key.clone());
        }
    }
    bound_to
}

/// Rejects a deploy that toggles `x-stack-per-replica` for a volume with data, because the first replica would start
/// with an empty one.
pub(super) fn keep_per_replica_data(state: &stack_planner::State, stack: &StackSpec) -> Result<(), Failure> {
    for (key, volume) in stack.volumes.iter().filter(|(_, volume)| !volume.start_empty) {
        let shared = stack.name.full_name(volume.name.as_ref(), key);
        let first = format!("{shared}.1");
        let (old, new) = if volume.per_replica { (shared, first) } else { (first, shared) };
        let is_own = services(state, &old).any(|(service, ..)| service.stack == stack.name)
            || stack_impact::host_volumes::left_by(state, &stack.name).any(|left| left == old);
        if is_own && state.volumes.contains_key(&old) && !state.volumes.contains_key(&new) {
            let message = format!(
                "with this change to `x-stack-per-replica`, volume `{key}` would be {new}, which is empty: its \
                 data is in {old}"
            );
            let hint = format!(
                "stop the service and copy the data: `stack volume backup {old} - | stack volume restore {new} - \
                 --node NODE`. Or discard it: `stack volume forget {old}`"
            );
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
    }
    Ok(())
}

/// Rejects a deploy that changes the `driver_opts` of a volume that a host has. The old task would stop, and the new one could not
/// start, or would get the old mount.
pub(super) fn keep_volume_options(state: &stack_planner::State, stack: &StackSpec) -> Result<(), Failure> {
    let Some(deployed) = state.stacks.get(&stack.name).map(|deployed| &deployed.spec) else { return Ok(()) };
    for (key, volume) in stack.volumes.iter().filter(|(_, volume)| !volume.external) {
        let name = stack.name.full_name(volume.name.as_ref(), key);
        let mut before = deployed.volumes.iter().filter(|(_, old)| !old.external);
        let old = before.find(|(key, old)| stack.name.full_name(old.name.as_ref(), key) == name);
        let Some((_, old)) = old.filter(|(_, old)| old.driver_options != volume.driver_options) else { continue };
        let name = if volume.per_replica { format!("{name}.1") } else { name };
        if !copies::of(state, &name).is_empty() {
            let message = if old.driver_options.is_empty() {
                format!("volume `{name}` exists without `driver_opts`, which cannot be added to it")
            } else {
                format!("volume `{name}` exists with other `driver_opts`, which cannot be changed")
            };
            let hint = format!("give the volume another name, or stop its services and run `stack volume rm {name}`");
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
    }
    Ok(())
}

pub async fn list(context: &Context, query: VolumesQuery) -> Result<Vec<VolumeView>, Failure> {
    let state = context.read().await?;
    let names = copies::names(&state);
    let mut sizes: BTreeMap<String, BTreeMap<NodeId, u64>> = BTreeMap::new();
    if query.sizes && !names.is_empty() {
        for (node, response) in ask_all(context, &state, None).await {
            for volume in response.unwrap_or_default() {
                sizes.entry(volume.name).or_default().extend(volume.size_bytes.map(|bytes| (node.id, bytes)));
            }
        }
    }
    let standbys = super::standby::Standbys::new(&state, context.store.time());
    let named = |nodes: BTreeSet<NodeId>| nodes.into_iter().map(|node| node_name(&state, node)).collect();
    let view = |name: &str| {
        let (found, volume) = (copies::of(&state, name), state.volumes.get(name));
        let is_used = found.iter().any(VolumeCopy::is_current);
        let current = copies::current_nodes(&state, name);
        // The size of a kept copy alone would pass for that of the data.
        let sizes =
            sizes.get(name).filter(|sizes| sizes.keys().any(|node| current.is_empty() || current.contains(node)));
        (!found.is_empty()).then(|| VolumeView {
            name: name.to_owned(),
            nodes: named(current),
            state: Some(if is_used { CopyStateView::Current } else { CopyStateView::Kept }),
            copies: found.iter().map(|copy| copy_view(&state, copy)).collect(),
            anonymous: volume.and_then(Volume::anonymous).cloned(),
            services: services(&state, name).map(|(key, ..)| key.clone()).collect(),
            bound: bound_to(&state, name),
            only_on: named(copies::irreplaceable(&state, name)),
            size_bytes: sizes.map(|sizes| sizes.values().sum()),
            moving: moving(&state, name).0,
            failed_move: moving(&state, name).1,
            backup: volume.and_then(last_backup),
            standby: standbys.view(&state, name),
        })
    };
    let is_listed = |name: &&str| !is_host_path(name) && context.sees_object(&state, ObjectKind::Volume, name);
    Ok(names.into_iter().filter(is_listed).filter_map(view).collect())
}

const STRANDED: CopyState = CopyState::Kept(KeptReason::Stranded);

fn copy_view(state: &stack_planner::State, copy: &VolumeCopy) -> CopyView {
    let view = match copy.state {
        CopyState::Current(_) => CopyStateView::Current,
        CopyState::Standby => CopyStateView::Standby,
        CopyState::Incoming(_) => CopyStateView::Incoming,
        CopyState::Outdated => CopyStateView::Outdated,
        CopyState::Kept(_) => CopyStateView::Kept,
    };
    CopyView { node: node_name(state, copy.node), state: view, stranded: copy.state == STRANDED }
}

pub async fn forget(context: &Context, name: String) -> Result<Written, Failure> {
    let state = context.read().await?;
    let mut written = None;
    for node in stack_impact::forgotten_copies::to_forget(&state, &name) {
        written = Some(
            context.write(Command::ChangeVolume { name: name.clone(), change: VolumeChange::Remove { node } }).await?,
        );
    }
    match written {
        Some(written) => Ok(written),
        None => context.write(Command::ForgetVolume { name }).await,
    }
}

pub async fn accept_loss(context: &Context, (name, node): (String, String)) -> Result<Written, Failure> {
    let state = context.read().await?;
    let node = find_node(&state, &node)?;
    if !losses::all(&state).any(|loss| loss.name == name && loss.node == node.id) {
        let message = format!("no service continues without a lost copy of volume `{name}` on {}", node.name);
        let hint = "if a task waits for the volume, omit `--node`; `stack volume rm` removes a copy that exists";
        return Err(Failure::new(ErrorCode::NotFound, message).with_hint(hint));
    }
    context.write(Command::ChangeVolume { name, change: VolumeChange::AcceptLoss { node: node.id } }).await
}

/// Lists a host's volumes, optionally filtered by name.
pub(super) async fn ask_host(
    context: &Context,
    node: &Node,
    name: Option<&str>,
) -> Result<Vec<HostVolumeView>, Failure> {
    let query = name.map(|name| format!("?name={}", routes::encode(name))).unwrap_or_default();
    let path = format!("{}{query}", routes::HOST_VOLUMES.path);
    hosts::call(context, node, (http::Method::GET, &path), HOST_TIMEOUT).await
}

/// Lists the volumes of all reachable hosts, optionally filtered by name.
async fn ask_all<'a>(
    context: &Context,
    state: &'a stack_planner::State,
    name: Option<&str>,
) -> Vec<(&'a Node, Result<Vec<HostVolumeView>, Failure>)> {
    // Without quorum, readiness is unknown, so query all hosts.
    let is_up = |node: &&Node| context.store.allows_stale_reads() || node.readiness == Readiness::Ready;
    let questions =
        state.nodes.values().filter(is_up).map(|node| async move { (node, ask_host(context, node, name).await) });
    join_all(questions).await
}

/// Waits for the volume's tasks that are already stopping.
///
/// # Errors
/// Fails if a task is still using the volume.
pub(super) async fn wait_for_ends(
    context: &Context,
    name: &str,
    is_meant: impl Fn(&Task) -> bool,
) -> Result<(), Failure> {
    let using = |state: &stack_planner::State| -> Option<Task> {
        let mut found = users(state, name).filter(|task| is_meant(task)).peekable();
        let first = found.peek().copied().cloned();
        found.find(|task| task.is_active()).cloned().or(first)
    };
    let mut states = context.store.watch();
    let is_settled = |state: &std::sync::Arc<stack_planner::State>| using(state).is_none_or(|task| task.is_active());
    // A task that takes longer to stop is reported below.
    let _ = tokio::time::timeout(STOP_TIMEOUT, states.wait_for(is_settled)).await;
    match using(&context.store.state()) {
        Some(task) => Err(Rejected::volume_in_use(name, &task).into()),
        None => Ok(()),
    }
}

/// The hosts with a volume of this name.
pub(super) async fn holders<'a>(
    context: &Context,
    state: &'a stack_planner::State,
    name: &str,
) -> Result<Vec<&'a Node>, Failure> {
    let mut found = Vec::new();
    for (node, response) in ask_all(context, state, Some(name)).await {
        if !response?.is_empty() {
            found.push(node);
        }
    }
    Ok(found)
}

fn moving(state: &stack_planner::State, name: &str) -> (Option<VolumeMoveView>, Option<FailedMoveView>) {
    let named = |id: NodeId| state.nodes.get(&id).map_or_else(|| id.to_string(), |node| node.name.clone());
    let Some(home) = state.volumes.get(name) else { return (None, None) };
    let stops = tasks(state, name).next().is_some();
    let moving = home.moving().map(|moving| VolumeMoveView {
        from: named(moving.from),
        to: named(moving.to),
        since: moving.since,
        step: stack_planner::rollout::drain::move_blocker(state, &moving).unwrap_or_else(|| {
            if !moving.copied && !state.is_up(moving.from) {
                return format!("waits until {} is up", named(moving.from));
            }
            match moving.transfer {
                Transfer::PreCopy => "pre-copies its data",
                Transfer::Archive | Transfer::Remainder if stops => "stops its tasks",
                Transfer::Archive | Transfer::Remainder => "copies its data",
            }
            .to_owned()
        }),
    });
    let failed = home.failed.as_ref().map(|failed| FailedMoveView {
        to: named(failed.to),
        generation: failed.generation,
        reason: failed.reason.clone(),
    });
    (moving, failed)
}

fn last_backup(home: &Volume) -> Option<LastBackupView> {
    home.backup.as_ref().map(|last| LastBackupView {
        due: last.due,
        problem: last.problem.clone(),
        succeeded: last.succeeded,
    })
}

pub(super) fn unknown(name: &str) -> Failure {
    Failure::new(ErrorCode::NotFound, format!("there is no volume `{name}`"))
        .with_hint("`stack volume ls` lists the volumes of stacks")
}

pub async fn inspect(context: &Context, name: String) -> Result<VolumeDetail, Failure> {
    let state = context.read().await?;
    let responses = ask_all(context, &state, Some(&name)).await;
    let found = copies::of(&state, &name).into_iter().filter(|copy| copy.state != CopyState::Standby);
    let homes: BTreeSet<NodeId> = found.map(|copy| copy.node).collect();
    let mut hosts = Vec::new();
    for node in state.nodes.values() {
        let response = responses.iter().find(|(asked, _)| asked.id == node.id).map(|(_, response)| response);
        let (volume, problem) = match response {
            Some(Ok(volumes)) => (volumes.first().cloned(), None),
            Some(Err(failure)) => (None, Some(failure.0.message.clone())),
            None => (None, Some("the node is down".to_owned())),
        };
        if volume.is_some() || (problem.is_some() && homes.contains(&node.id)) {
            hosts.push(VolumeHostView { node: node.name.clone(), volume, problem });
        }
    }
    hosts.sort_by(|one, other| one.node.cmp(&other.node));
    let spec = volume_spec(&state, &name);
    if hosts.is_empty() && homes.is_empty() && spec.is_none() {
        return Err(unknown(&name));
    }
    let found = || hosts.iter().filter_map(|host| host.volume.as_ref());
    let first = found().next();
    let tasks = tasks(&state, &name).map(|task| VolumeTaskView {
        id: task.id,
        service: task.service.clone(),
        node: state.nodes.get(&task.node).map_or_else(|| task.node.to_string(), |node| node.name.clone()),
        ready: task.status.ready,
    });
    Ok(VolumeDetail {
        driver: spec.and_then(|spec| spec.driver.clone()).unwrap_or_else(|| "local".to_owned()),
        options: first
            .map(|volume| volume.options.clone())
            .or_else(|| Some(spec?.driver_options.clone()))
            .unwrap_or_default(),
        labels: first.map(|volume| volume.labels.clone()).or_else(|| Some(spec?.labels.clone())).unwrap_or_default(),
        size_bytes: found().filter_map(|volume| volume.size_bytes).reduce(u64::saturating_add),
        last_used_at: found().filter_map(|volume| volume.last_used_at).max(),
        services: services(&state, &name).map(|(key, ..)| key.clone()).collect(),
        bound: bound_to(&state, &name),
        tasks: tasks.collect(),
        hosts,
        moving: moving(&state, &name).0,
        failed_move: moving(&state, &name).1,
        backup: state.volumes.get(&name).and_then(last_backup),
        standby: super::standby::Standbys::new(&state, context.store.time()).view(&state, &name),
        name,
    })
}

/// Lists unused volumes: those that belong to no service and that no container on the host needs. Data that a service has left
/// behind is not among them.
pub async fn unused(context: &Context) -> Result<Vec<UnusedVolumeView>, Failure> {
    let state = context.read().await?;
    if let Some(hosts) = stack_planner::volumes::reconciliation::awaited_hosts(&state) {
        return Err(Failure::new(
            ErrorCode::Conflict,
            format!("services that need these volumes may be running on {hosts}"),
        ));
    }
    // What `stack status` reports is removed only by name.
    let mut reported: BTreeSet<&str> = copies::stranded(&state).map(|found| found.name).collect();
    reported.extend(stack_impact::former_standbys::former_standbys(&state).map(|found| found.name));
    reported.extend(stack_planner::volumes::unverified::orphans(&state).map(|(_, name)| name));
    reported.extend(stack_planner::volumes::departures::detached(&state).map(|found| found.name));
    let mut unused = Vec::new();
    for (node, response) in ask_all(context, &state, None).await {
        for volume in response? {
            let is_needed = volume.containers.iter().any(VolumeUserView::needs_volume);
            let is_of_stack = services(&state, &volume.name).next().is_some()
                || tasks(&state, &volume.name).next().is_some()
                || stack_impact::host_volumes::may_be_mounted(&state, &volume.name);
            let is_moving = state.volumes.get(&volume.name).is_some_and(|found| found.moving().is_some());
            let is_needed = is_needed || stack_impact::failover::awaits_successor(&state, &volume.name);
            if !is_needed && !is_of_stack && !is_moving && !reported.contains(volume.name.as_str()) {
                unused.push(UnusedVolumeView {
                    name: volume.name,
                    node: node.id,
                    node_name: node.name.clone(),
                    size_bytes: volume.size_bytes,
                    last_used_at: volume.last_used_at,
                });
            }
        }
    }
    unused.sort_by(|one, other| (&one.name, &one.node_name).cmp(&(&other.name, &other.node_name)));
    Ok(unused)
}

pub async fn remove(
    context: &Context,
    name: String,
    query: VolumeNodeQuery,
) -> Result<Vec<RemovedVolumeView>, Failure> {
    let state = context.read().await?;
    context.require_volume_users(&state, &name)?;
    let only = query.node.as_deref().map(|node| find_node(&state, node)).transpose()?;
    let is_meant = |node: NodeId| only.is_none_or(|only| only.id == node);
    wait_for_ends(context, &name, |task| is_meant(task.node)).await?;
    if state.volumes.get(&name).is_some_and(|home| home.moving().is_some()) {
        return Err(Failure::new(ErrorCode::Conflict, format!("volume `{name}` is currently moving to another host")));
    }
    let homes: BTreeSet<NodeId> = state.volumes.get(&name).map(Volume::nodes).unwrap_or_default();
    let down = |node: &Node| {
        let message = format!("{} is down, and may have data of volume `{name}`", node.name);
        let hint = format!(
            "start it, or remove another host's data with `--node`; `stack volume forget {name}` discards the data \
             of a lost host"
        );
        Failure::new(ErrorCode::Conflict, message).with_hint(hint)
    };
    let is_down = |node: &&Node| node.readiness == Readiness::Down;
    let needed = state.nodes.values().filter(|node| homes.contains(&node.id) && is_meant(node.id)).chain(only);
    if let Some(node) = needed.into_iter().find(is_down) {
        return Err(down(node));
    }
    // Check all hosts before removing anything.
    let mut found = Vec::new();
    for (node, response) in ask_all(context, &state, Some(&name)).await {
        if !is_meant(node.id) {
            continue;
        }
        for volume in response? {
            if let Some(user) = volume.containers.iter().find(|user| user.needs_volume()) {
                let message = format!("volume `{name}` is in use by container {} on {}", user.container, node.name);
                return Err(Failure::new(ErrorCode::Conflict, message).with_hint("remove the container first"));
            }
            found.push(node);
        }
    }
    if found.is_empty() && homes.is_empty() {
        return Err(unknown(&name));
    }
    let path = routes::fill(routes::HOST_VOLUME_REMOVE.path, &[&name]);
    let removals = found.iter().map(|node| async {
        let removed: Result<HostVolumeView, Failure> =
            hosts::call(context, node, (http::Method::DELETE, &path), REMOVE_TIMEOUT).await;
        removed.map(|volume| RemovedVolumeView { node: node.name.clone(), freed_bytes: volume.size_bytes })
    });
    let removed = join_all(removals).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    // The recorded copies come last, because a task would follow any other that is left.
    let is_unrecorded = |node: &&NodeId| !homes.contains(node) && inventory::reported(&state, &name, **node).is_some();
    let unrecorded = state.nodes.keys().filter(is_unrecorded).filter(|_| state.controllers_support(PROTOCOL_0_4));
    let nodes: Vec<NodeId> = unrecorded.chain(&homes).copied().filter(|node| is_meant(*node)).collect();
    // No data is left on these nodes, so a task may start elsewhere.
    for node in nodes {
        let command = match state.controllers_support(PROTOCOL_0_2) {
            true => Command::ChangeVolume { name: name.clone(), change: VolumeChange::Remove { node } },
            false if homes.len() == 1 => Command::ForgetVolume { name: name.clone() },
            false => break,
        };
        context.propose(command).await?;
    }
    Ok(removed)
}
