//! Backups, restores and moves of volumes. The data passes through the controller as a stream and is not stored there.

use std::collections::BTreeSet;
use std::time::Duration;

use http::HeaderMap;
use stack_api::operation::Binary;
use stack_api::routes::operations;
use stack_api::views::Written;
use stack_api::volumes::{
    BackupQuery, HostVolumeView, MoveVolumeRequest, RestoreQuery, RestoredVolumeView, VolumeUserState, VolumeUserView,
};
use stack_api::{ErrorCode, routes};
use stack_impact::protocol::MinProtocol;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Node, NodeId, Readiness, ServiceKey, Task};
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::volumes::{self, Volume, carrying, copies};
use stack_planner::{Command, Rejected};
use tokio_util::sync::CancellationToken;

use super::nodes::find_node;
use super::proxy::{self, Forwarded, Proxied};
use super::volume_restore_plan::{RestorePlan, candidates, several};
use super::volumes::{ask_host, holders, unknown, wait_for_ends};
use super::{Context, Failure, admission, hosts, read_ahead};

/// The timeout for stopping tasks before a restore.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

pub async fn backup(
    context: &Context,
    name: String,
    query: BackupQuery,
    headers: HeaderMap,
) -> Result<Proxied<Binary>, Failure> {
    let state = context.read().await?;
    let mut nodes = match &query.node {
        Some(node) => vec![find_node(&state, node)?],
        None => candidates(&state, &name),
    };
    if nodes.is_empty() {
        // No task has ever used the volume, so ask the hosts which of them has it.
        nodes = holders(context, &state, &name).await?;
    }
    let node = match nodes.as_slice() {
        [] => return Err(unknown(&name)),
        [node] => *node,
        several_nodes => return Err(several(&name, several_nodes)),
    };
    if node.readiness == Readiness::Down && !context.store.allows_stale_reads() {
        return Err(Failure::new(ErrorCode::Conflict, format!("volume `{name}` is on {}, which is down", node.name)));
    }
    let request = Forwarded { headers, query: Some(format!("live={}", query.live)), body: "".into() };
    proxy::forward(context, node, (operations::HOST_VOLUME_BACKUP, &[&name]), request).await
}

pub async fn restore(
    context: &Context,
    name: String,
    query: RestoreQuery,
    upload: Forwarded,
) -> Result<RestoredVolumeView, Failure> {
    let state = context.read().await?;
    let plan = RestorePlan::new(&state, &name, query.node.as_deref())?;
    let (node, unaffected) = (plan.node.id, plan.unaffected());
    let running =
        volumes::services(&state, &name).filter(|(_, service, _)| query.stop && !service.stopped && !service.removing);
    let services: BTreeSet<ServiceKey> =
        running.map(|(key, ..)| key.clone()).filter(|key| !unaffected.contains(key)).collect();
    if services.is_empty() || plan.is_for_idle_replica() {
        return replace_data(context, &name, node, &unaffected, upload).await;
    }
    plan.check_restart(&services)?;
    check_standalone_users(context, plan.node, &name).await?;
    let required = MinProtocol { version: PROTOCOL_0_3, feature: "stopping services for a restore" };
    admission::require_on_controllers(&state, required)?;
    let (context, temporary) = (context.clone(), state.controllers_support(PROTOCOL_0_4));
    // If the client disconnects, the restore is cancelled. It is spawned so that the services are restarted nevertheless.
    let disconnected = CancellationToken::new();
    let _client = disconnected.clone().drop_guard();
    let restored = stack_spawn::spawn(async move {
        context.propose(Command::SetStopped { services: services.clone(), stopped: true, temporary }).await?;
        let replace = async {
            let upload = read_ahead::during(upload, wait_until_stopped(&context, &name, &unaffected)).await?;
            replace_data(&context, &name, node, &unaffected, upload).await
        };
        let restored = disconnected.run_until_cancelled(replace).await;
        let restored = restored.unwrap_or_else(|| Err(Failure::new(ErrorCode::Conflict, "the restore was cancelled")));
        // A deploy may have removed or renamed some meanwhile.
        let state = context.store.state();
        let mut services = services;
        services.retain(|key| state.services.get(key).is_some_and(|service| !service.removing));
        if services.is_empty() {
            return restored;
        }
        let start = Command::SetStopped { services: services.clone(), stopped: false, temporary };
        context.propose(start).await.map_err(|Failure(error)| {
            let result =
                restored.as_ref().map_or_else(|failure| failure.0.message.as_str(), |_| "the volume is restored");
            Failure::new(ErrorCode::Unavailable, format!("{result}, but its services are still stopped: {error}"))
                .with_hint("`stack start` starts them")
        })?;
        let state = context.store.state();
        services.retain(|key| state.services.get(key).is_some_and(|service| !service.stopped));
        Ok(RestoredVolumeView { restarted: services.into_iter().collect(), ..restored? })
    });
    restored.await.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?
}

/// The host would reject the restore only after the services have stopped.
async fn check_standalone_users(context: &Context, node: &Node, name: &str) -> Result<(), Failure> {
    let found = ask_host(context, node, Some(name)).await?;
    let mut users = found.iter().flat_map(|volume| &volume.containers);
    let Some(user) = users.find(|user| user.task.is_none() && user.state == VolumeUserState::Running) else {
        return Ok(());
    };
    let message = format!("volume `{name}` is in use by container {}: stop it first", user.container);
    Err(Failure::new(ErrorCode::Conflict, message))
}

/// Fails as soon as a service of the volume is started. A restore that kept waiting would replace its newer data at any later stop.
async fn wait_until_stopped(context: &Context, name: &str, unaffected: &BTreeSet<ServiceKey>) -> Result<(), Failure> {
    let started = |state: &stack_planner::State| {
        let mut services = volumes::services(state, name).filter(|(key, ..)| !unaffected.contains(key));
        services.find(|(_, service, _)| !service.stopped && !service.removing).map(|(key, ..)| key.clone())
    };
    let mut states = context.store.watch();
    let is_over = states.wait_for(|state| {
        started(state).is_some()
            || volumes::tasks(state, name).all(|task| !state.is_up(task.node) || unaffected.contains(&task.service))
    });
    // The next check reports any task that is still running.
    let _ = tokio::time::timeout(STOP_TIMEOUT, is_over).await;
    let Some(service) = started(&context.store.state()) else { return Ok(()) };
    let message = format!("`{service}` was started during the restore, so volume `{name}` is unchanged");
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("restore it again, without a deploy or a start meanwhile"))
}

async fn replace_data(
    context: &Context,
    name: &str,
    node: NodeId,
    unaffected: &BTreeSet<ServiceKey>,
    upload: Forwarded,
) -> Result<RestoredVolumeView, Failure> {
    let before = context.store.state();
    let is_meant = |task: &Task| before.is_up(task.node) && !unaffected.contains(&task.service);
    let upload = read_ahead::during(upload, wait_for_ends(context, name, is_meant)).await?;
    // The command's revision becomes the data's generation, which must exceed that of every task that used the volume.
    let state = context.store.state();
    let plan = RestorePlan::new(&state, name, Some(&node.to_string()))?;
    let node = plan.node;
    let settle = plan.change.clone().map(|change| Command::ChangeVolume { name: name.to_owned(), change });
    if let Some(settle) = &settle {
        context.check(&state, settle)?;
    }
    let spec = volumes::spec(&state, name);
    let labels = spec.map(|spec| spec.labels.clone()).unwrap_or_default();
    let labels =
        serde_json::to_string(&labels).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    let keep = if node.description.protocol >= PROTOCOL_0_3 { "&keep=true" } else { "" };
    let can_mirror = node.description.protocol >= PROTOCOL_0_4 && node.description.mirror_problem.is_none();
    let size = stack_impact::standby::sync_size(&state, name).filter(|_| can_mirror);
    let size = size.map(|size| format!("&image_size={size}")).unwrap_or_default();
    let host_query = format!("generation={}&labels={}{keep}{size}", state.revision, routes::encode(&labels));
    let upload = Forwarded { query: Some(host_query), ..upload };
    let response = proxy::send(context, node, (routes::HOST_VOLUME_RESTORE, &[name]), upload).await?;
    // The data is replaced even if the rest of the response is lost.
    let replaced = hosts::successful(node, response).await?.json().await.unwrap_or_default();
    let mut after = context.read().await?;
    plan.check_not_overtaken(&after)?;
    if let Some(settle) = settle {
        context.propose(settle).await?;
        after = context.read().await?;
    }
    let (outdated, apart) = (plan.outdated(&after), plan.apart(&after));
    Ok(RestoredVolumeView { node: node.name.clone(), outdated, replaced, restarted: Vec::new(), apart })
}

/// Starts a move. Everything that can fail is checked before tasks are stopped.
pub async fn begin_move(
    context: &Context,
    name: String,
    MoveVolumeRequest { to }: MoveVolumeRequest,
) -> Result<Written, Failure> {
    let state = context.read().await?;
    let to = to.map(|to| find_node(&state, &to)).transpose()?.map(|node| node.id);
    if let (Some(to), Some(_)) = (to, state.volumes.get(&name).and_then(Volume::moving)) {
        // This repeats or cancels the move.
        return context.write(Command::ChangeVolume { name, change: VolumeChange::Move { to } }).await;
    }
    if volumes::is_host_path(&name) || (!state.volumes.contains_key(&name) && copies::of(&state, &name).is_empty()) {
        return Err(unknown(&name));
    }
    let group = carrying::plan_move(&state, &name, to)?;
    let (source, target) = (find_node(&state, &group.from.to_string())?, find_node(&state, &group.to.to_string())?);
    let pre_copies = [source, target].iter().all(|node| state.supports(node.id, PROTOCOL_0_3));
    let (volumes, to) = (group.volumes.clone(), group.to);
    let change = match (state.controllers_support(PROTOCOL_0_4), pre_copies) {
        (true, true) => VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy },
        (true, false) => VolumeChange::MoveGroup { group, transfer: Transfer::Archive },
        (false, true) => VolumeChange::MoveWithPreCopy { to },
        (false, false) => VolumeChange::Move { to },
    };
    let command = Command::ChangeVolume { name, change };
    context.check(&state, &command)?;
    for name in &volumes {
        for task in volumes::apart::tasks_with(&state, name, source.id) {
            stack_planner::volumes::reconciliation::check_replaceable(&state, &task.service)?;
            if let Some(new) = stack_planner::renames::stood_in_for(&state, task).next() {
                let message =
                    format!("`{}` serves until `{new}` can, and would not start again after a move", task.service);
                return Err(Failure::new(ErrorCode::Conflict, message).with_hint("finish its release, or roll it back"));
            }
        }
        check_hosts(context, &state, name, (source, target)).await?;
    }
    context.write(command).await
}

/// Checks that the hosts support moving a volume. The planner and the hosts check the remaining conditions.
async fn check_hosts(
    context: &Context,
    state: &stack_planner::State,
    name: &str,
    (source, target): (&Node, &Node),
) -> Result<(), Failure> {
    let rejected = |reason: String| Err(Rejected::VolumeStays { volume: name.to_owned(), reason }.into());
    for node in [source, target] {
        if node.description.protocol < PROTOCOL_0_2 {
            return rejected(format!("{} runs an older release: upgrade `stackd` there first", node.name));
        }
    }
    if source.readiness != Readiness::Ready || target.readiness != Readiness::Ready {
        return Ok(());
    }
    let found = ask_host(context, source, Some(name)).await?;
    let Some(volume) = found.first() else { return rejected(format!("{} has no such volume", source.name)) };
    if let Some(device) = volume.options.get("device") {
        return rejected(format!("it is backed by {device}: use that storage system's tools"));
    }
    let needs_it = |user: &&VolumeUserView| user.task.is_none() && user.needs_volume();
    if let Some(user) = volume.containers.iter().find(needs_it) {
        return rejected(format!(
            "container {} on {} uses it: remove that container first",
            user.container, source.name
        ));
    }
    if target.description.protocol >= stack_model::node::PROTOCOL_0_3 {
        // A task may have run on that host before its first write to a relative mount.
        let path = routes::fill(routes::HOST_VOLUME_DISCARD.path, &[name]);
        hosts::call::<()>(context, target, (http::Method::POST, &path), super::shipping::HOST_TIMEOUT).await?;
    }
    if stack_planner::volumes::inventory::is_empty(state, name, target.id)
        && !copies::current_nodes(state, name).contains(&target.id)
    {
        let (path, timeout) = (routes::fill(routes::HOST_VOLUME_REMOVE.path, &[name]), super::shipping::HOST_TIMEOUT);
        // A copy that is still there is reported below.
        let _: Result<HostVolumeView, Failure> =
            hosts::call(context, target, (http::Method::DELETE, &path), timeout).await;
    }
    let is_outdated = state.volumes.get(name).is_some_and(|home| home.has_leftover_on(target.id))
        || stack_planner::volumes::inventory::reported(state, name, target.id).is_some_and(|copy| copy.outdated);
    if !is_outdated && !ask_host(context, target, Some(name)).await?.is_empty() {
        let remedy = format!(
            "if you do not need its data (`stack volume inspect {name}`), `stack volume rm {name} --node {0}` deletes it. To \
             continue with that data instead, back it up and restore it, both with `--node {0}`",
            target.name
        );
        return rejected(format!("{} has another volume with this name: {remedy}", target.name));
    }
    Ok(())
}
