//! Volume backups in their directory or bucket. A host accesses the target; the decryption key stays with the client.

use std::time::Duration;

use futures::future::join_all;
use http::{HeaderMap, Method};
use stack_api::backups::{BackupTargetRequest, StoredBackupView, VerifiedBackupView};
use stack_api::operation::{Binary, Json};
use stack_api::routes::operations;
use stack_api::volumes::{LastBackupView, VolumeNodeQuery};
use stack_api::{ErrorCode, routes};
use stack_impact::backups::{credentials, schedule_of};
use stack_impact::protocol::MinProtocol;
use stack_model::node::PROTOCOL_0_3;
use stack_model::spec::BackupSpec;
use stack_model::{Contents, Node, StackSpec};
use stack_planner::names::node_name;
use stack_planner::volumes::copies::{current_nodes, irreplaceable};

use super::nodes::find_node;
use super::proxy::{self, Forwarded, Proxied};
use super::{Context, Failure, admission, hosts};

/// Longer than the host's own 10 s timeout for checking a bucket.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// Long enough for all of the host's retries.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);

fn no_schedule(state: &stack_planner::State, name: &str) -> Failure {
    let hint = if schedule_of(state, &format!("{name}.1")).is_some() {
        format!("each replica has its own volume: name one, such as `{name}.1`")
    } else {
        "add `x-stack-backup` to the volume, or specify a directory or bucket with `--from`".to_owned()
    };
    Failure::new(ErrorCode::NotFound, format!("no deployed stack backs up a volume `{name}`")).with_hint(hint)
}

/// A host that can access the target: the volume's host or, for a bucket, any other.
fn host<'a>(context: &Context, state: &'a stack_planner::State, name: &str, spec: &BackupSpec) -> Option<&'a Node> {
    let homes = current_nodes(state, name);
    let own = (!spec.to.starts_with('/') || state.nodes.len() == 1).then(|| context.store.node());
    homes.into_iter().chain(own).filter(|node| state.is_up(*node)).find_map(|node| state.nodes.get(&node))
}

async fn target(context: &Context, name: &str, node: Option<&str>) -> Result<(Node, BackupTargetRequest), Failure> {
    let state = context.read().await?;
    let (stack, spec) = schedule_of(&state, name).ok_or_else(|| no_schedule(&state, name))?;
    let body =
        BackupTargetRequest { spec: spec.clone(), key: credentials(&state, &stack.spec, spec, &Contents::new()) };
    let unreachable = |message: String| {
        Failure::new(ErrorCode::Conflict, message).with_hint("specify a copy of that directory with `--from`")
    };
    let node = match (node, host(context, &state, name, spec)) {
        (Some(node), _) => find_node(&state, node)?,
        (None, Some(host)) => host,
        (None, None) if current_nodes(&state, name).is_empty() => {
            let found = host_of_newest(context, &state, name, &body).await;
            found.ok_or_else(|| {
                unreachable(format!("no host has a backup of `{name}` in {}, or not all of them answer", spec.to))
            })?
        }
        (None, None) => {
            let message =
                format!("the backups of `{name}` are stored in {} on the volume's host, which is not up", spec.to);
            return Err(unreachable(message));
        }
    };
    if node.description.protocol < PROTOCOL_0_3 {
        let message = format!("{} runs an older release, and cannot read backups", node.name);
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` there, or use `--from`"));
    }
    Ok((node.clone(), body))
}

pub async fn list(context: &Context, name: String, query: VolumeNodeQuery) -> Result<Vec<StoredBackupView>, Failure> {
    let (node, body) = target(context, &name, query.node.as_deref()).await?;
    list_on(context, &node, &name, &body).await
}

async fn list_on(
    context: &Context,
    node: &Node,
    name: &str,
    body: &BackupTargetRequest,
) -> Result<Vec<StoredBackupView>, Failure> {
    let path = routes::fill(routes::HOST_BACKUPS.path, &[name]);
    hosts::call_with(context, node, (Method::POST, &path), Some(body), LIST_TIMEOUT).await
}

/// For a volume that was removed: the host whose directory has its last backup. `None` if a host does not answer, because
/// that may have a later one.
async fn host_of_newest<'a>(
    context: &Context,
    state: &'a stack_planner::State,
    name: &str,
    body: &BackupTargetRequest,
) -> Option<&'a Node> {
    if state.nodes.keys().any(|node| !state.is_up(*node)) {
        return None;
    }
    let listings =
        join_all(state.nodes.values().map(|node| list_on(context, node, name, body)).collect::<Vec<_>>()).await;
    let mut found = Vec::new();
    for (node, listing) in state.nodes.values().zip(listings) {
        found.extend(listing.ok()?.into_iter().map(|backup| (backup.name, node.id)));
    }
    state.nodes.get(&found.into_iter().max()?.1)
}

pub async fn read(
    context: &Context,
    (name, backup): (String, String),
    query: VolumeNodeQuery,
) -> Result<Proxied<Binary>, Failure> {
    // Volumes of several stacks can share one destination.
    if context.restricted().is_some()
        && list(context, name.clone(), query.clone()).await?.iter().all(|own| own.name != backup)
    {
        return Err(Failure::new(ErrorCode::NotFound, format!("volume `{name}` has no backup `{backup}`")));
    }
    let (node, body) = target(context, &name, query.node.as_deref()).await?;
    proxy::forward(context, &node, (operations::HOST_BACKUP, &[&backup]), Forwarded::json(HeaderMap::new(), &body)?)
        .await
}

pub async fn run(context: &Context, name: String) -> Result<LastBackupView, Failure> {
    let state = context.read().await?;
    admission::require_on_controllers(&state, MinProtocol { version: PROTOCOL_0_3, feature: "on-demand backups" })?;
    schedule_of(&state, &name).ok_or_else(|| no_schedule(&state, &name))?;
    // The host goes on if the client disconnects, so the outcome must still be recorded.
    let (control, volume) = (context.control.clone(), name.clone());
    let saved = stack_spawn::spawn(async move { control.back_up_now(&volume).await }).await;
    let due = saved.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?.map_err(Failure)?;
    // Its replica runs elsewhere by now, so the schedule leaves such a copy out.
    if let Some(node) = irreplaceable(&state, &name).into_iter().find(|node| !state.is_up(*node)) {
        let host = node_name(&state, node);
        let message = format!("the backup of `{name}` lacks the copy on {host}, which is down; the others are saved");
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint(format!("see `stack volume inspect {name}`")));
    }
    Ok(LastBackupView { due, problem: None, succeeded: None })
}

pub async fn verify(context: &Context, request: Forwarded) -> Result<Proxied<Json<VerifiedBackupView>>, Failure> {
    proxy::to_node(context, operations::HOST_BACKUP_VERIFY, &context.store.node().to_string(), request).await
}

/// Rejects a deploy with a new backup target that is not writable. An unchanged target is not checked, so that its
/// outage cannot block a release.
pub(super) async fn check_targets(
    context: &Context,
    state: &stack_planner::State,
    stack: &StackSpec,
    contents: &Contents,
) -> Result<(), Failure> {
    let before = state.stacks.get(&stack.name).map(|stack| &stack.spec);
    let checks = stack.volumes.iter().filter_map(|(key, volume)| {
        let spec = volume.backup.as_ref()?;
        let settings = |stack: &StackSpec, spec: &BackupSpec| {
            let key = credentials(state, stack, spec, contents);
            (spec.to.clone(), spec.endpoint.clone(), spec.region.clone(), spec.recipients.clone(), key)
        };
        let previous = before.and_then(|before| Some(settings(before, before.volumes.get(key)?.backup.as_ref()?)));
        if previous == Some(settings(stack, spec)) {
            return None;
        }
        let name = stack.name.full_name(volume.name.as_ref(), key);
        let node = host(context, state, &name, spec).filter(|node| node.description.protocol >= PROTOCOL_0_3)?;
        let body = BackupTargetRequest { spec: spec.clone(), key: credentials(state, stack, spec, contents) };
        Some(async move {
            let route = (Method::POST, routes::HOST_BACKUP_CHECK.path);
            hosts::call_with::<()>(context, node, route, Some(&body), CHECK_TIMEOUT).await.map_err(|failure| {
                let message =
                    format!("{} cannot back up volume `{key}` to {}: {}", node.name, spec.to, failure.0.message);
                Failure::new(ErrorCode::Unprocessable, message).with_hint("correct `x-stack-backup`, or its secret")
            })
        })
    });
    join_all(checks.collect::<Vec<_>>()).await.into_iter().collect()
}
