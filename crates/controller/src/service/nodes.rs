//! Nodes, and requests that are forwarded to one of them.

use std::collections::BTreeSet;
use std::time::Duration;

use http::HeaderMap;
use stack_api::bodies::{CheckImagesRequest, PullRequest, RemoveNodeQuery, UpdateNodeRequest};
use stack_api::operation::{Json, WithProgress};
use stack_api::releases::{EvictionStage, EvictionView};
use stack_api::routes::operations;
use stack_api::session::LeavingRequest;
use stack_api::views::{CheckedView, ImageView, NodeView, PullLine, RemovedNodeView};
use stack_api::{ErrorCode, routes};
use stack_identity::mesh::with_request_id;
use stack_impact::drain_progress::{self, Stage, Unfinished};
use stack_impact::removal::Loss;
use stack_model::node::PROTOCOL_0_2;
use stack_model::{Node, NodeId, Readiness};
use stack_planner::names::node_name;
use stack_planner::{Applied, Command};
use stack_store::membership::survives_removal;
use stack_store::raft::types::RaftId;

use super::cluster_images::credentials;
use super::proxy::{self, Forwarded, Proxied};
use super::session::only_the_leader;
use super::{Context, Failure, views};

/// The timeout for notifying a removed host.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// A removal waits this long for a failover. The CLI waits 15 s for the response.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(9);
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

fn leader(context: &Context) -> Option<NodeId> {
    context.store.leader().map(|leader| leader.node)
}

pub async fn list(context: &Context) -> Result<Vec<NodeView>, Failure> {
    context.store.read_barrier().await?;
    let (state, leader) = (context.store.state(), leader(context));
    Ok(state.nodes.values().map(|node| views::node(&state, node, leader)).collect())
}

pub async fn inspect(context: &Context, text: String) -> Result<NodeView, Failure> {
    let state = context.read().await?;
    Ok(views::node(&state, find_node(&state, &text)?, leader(context)))
}

pub async fn update(context: &Context, text: String, body: UpdateNodeRequest) -> Result<NodeView, Failure> {
    context.store.read_barrier().await?;
    let id = find_node(&context.store.state(), &text)?.id;
    let UpdateNodeRequest { availability, labels, expected_revision } = body;
    let command = Command::UpdateNode { id, availability, labels, expected_revision };
    context.propose(command).await?;
    let state = context.store.state();
    let node = find_node(&state, &id.to_string())?;
    Ok(views::node(&state, node, leader(context)))
}

pub async fn images(context: &Context, text: String) -> Result<Vec<ImageView>, Failure> {
    let state = context.store.state();
    let (node, request) = (find_node(&state, &text)?, Forwarded::new(HeaderMap::new(), ""));
    let response = proxy::send(context, node, (routes::HOST_IMAGES, &[]), request).await?;
    let mut images: Vec<ImageView> = super::hosts::read_json(node, response).await?;
    if !context.sees(None) {
        let sees = |name: &String| {
            name.parse().is_ok_and(|name| context.sees_image(&state, &super::images::stored_name(&state, &name)))
        };
        images.iter_mut().for_each(|image| image.references.retain(sees));
        images.retain(|image| !image.references.is_empty());
    }
    // The digest of a configuration leads to those of the layers.
    for image in images.iter_mut().filter(|image| !context.may_pull_digest(&state, &image.digest)) {
        image.id = image.digest.clone();
    }
    Ok(images)
}

pub async fn evictions(context: &Context, text: String) -> Result<Vec<EvictionView>, Failure> {
    let state = context.read().await?;
    let node = find_node(&state, &text)?;
    if node.availability != stack_model::Availability::Drain {
        return Err(Failure::new(ErrorCode::Conflict, format!("`{}` is not drained", node.name)));
    }
    let view = |Unfinished { service, slot, stage, reason }| {
        let stage = match stage {
            Stage::Leaving => EvictionStage::Leaving,
            Stage::Pinned => EvictionStage::Pinned,
            Stage::Starting => EvictionStage::Starting,
            Stage::Unschedulable => EvictionStage::Unschedulable,
            Stage::Failing => EvictionStage::Failing,
        };
        EvictionView { service, slot, stage, reason }
    };
    Ok(drain_progress::unfinished(&state, node.id).into_iter().map(view).collect())
}

pub async fn remove(context: &Context, text: String, query: RemoveNodeQuery) -> Result<RemovedNodeView, Failure> {
    let state = context.read().await?;
    let node = find_node(&state, &text)?;
    let removed = remove_node(context, node.id, query.force).await?;
    if state.is_up(node.id) && node.description.protocol >= PROTOCOL_0_2 {
        let (path, target) = (routes::HOST_LEAVE.path, (node.id, node.address));
        let reported = context
            .store
            .mesh()
            .post(target, path, with_request_id(&context.request_id), "".into(), NOTIFY_TIMEOUT)
            .await;
        if let Err(error) = reported {
            tracing::warn!(
                node = node.name,
                error = stack_api::error::full_text(&error),
                "could not notify the removed host"
            );
        }
    }
    Ok(removed)
}

/// Handles a host's request to leave the cluster.
pub async fn leave(context: &Context, body: LeavingRequest) -> Result<RemovedNodeView, Failure> {
    only_the_leader(context)?;
    context.store.read_barrier().await?;
    remove_node(context, body.node, body.force).await
}

async fn remove_node(context: &Context, id: NodeId, force: bool) -> Result<RemovedNodeView, Failure> {
    wait_for_failovers(context, id).await?;
    let state = context.store.state();
    let node = find_node(&state, &id.to_string())?;
    keep_quorum(context, &state, node)?;
    let loss = stack_impact::removal::loss(&state, id);
    if loss.is_unknown && !force {
        let message = format!(
            "`{}` has not reported since the restore, and may have data that is newer than the backup",
            node.name
        );
        return Err(
            Failure::new(ErrorCode::Conflict, message).with_hint("start it, or discard its data with `--force`")
        );
    }
    if !force {
        keep_data(node, &loss)?;
    }
    let Loss { volumes, standbys, global_volumes, images: lost_images, .. } = loss;
    let mut lost_volumes = [volumes, global_volumes].concat();
    let left_volumes = [standbys, stack_impact::removal::left_on(&state, id)].concat();
    let unverified_volumes = stack_planner::volumes::copies::unverified_on(&state, id).map(str::to_owned).collect();
    let Applied { revision, changed, .. } = context.propose(Command::RemoveNode { id, force }).await?;
    // After a restore, the removal may have promoted their standby copies.
    let (after, source) = (context.store.state(), stack_planner::volumes::standby::source);
    lost_volumes.retain(|name| {
        let was_paired = after.volumes.get(name).is_some_and(|volume| volume.replication.is_some());
        !(was_paired && source(&state, name) == Some(id) && source(&after, name).is_some_and(|node| after.is_up(node)))
    });
    Ok(RemovedNodeView { revision, changed, lost_volumes, unverified_volumes, left_volumes, lost_images })
}

/// Also with `--force`: a script that removes a dead host at once must not turn a failover into an empty volume.
async fn wait_for_failovers(context: &Context, id: NodeId) -> Result<(), Failure> {
    let deadline = tokio::time::Instant::now() + FAILOVER_TIMEOUT;
    loop {
        let state = context.store.state();
        let Some((volume, to)) = stack_impact::failover::due_from(&state, id, context.store.time()) else {
            return Ok(());
        };
        let is_silent = !state.is_up(id) || state.alerts.observations.suspects.contains_key(&id);
        if !is_silent || tokio::time::Instant::now() >= deadline {
            let (from, to) = (node_name(&state, id), node_name(&state, to));
            let message =
                format!("`{from}` has volume {volume}, which would be discarded instead of failing over to {to}");
            let hint = match state.is_up(id) {
                true => {
                    format!("run `stack volume failover {volume}` first; if the host is lost, wait for the failover")
                }
                false => format!("wait for the failover, or run `stack volume promote {volume}`"),
            };
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
        tokio::time::sleep(FAILOVER_POLL_INTERVAL).await;
    }
}

/// Rejects a removal that would lose data, and lists all that `--force` would discard.
fn keep_data(node: &Node, loss: &Loss) -> Result<(), Failure> {
    let lists = [
        ("these volumes", &loss.volumes),
        ("these images", &loss.images),
        ("these volumes, a standby copy", &loss.standbys),
        ("these volumes of global services", &loss.global_volumes),
        ("any writes to these relative mounts since its last report", &loss.unconfirmed),
    ];
    let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
    let lists: Vec<String> = lists.map(|(kind, names)| format!("{kind}: {}", names.join(", "))).collect();
    if lists.is_empty() {
        return Ok(());
    }
    let message = format!("`{}` has the only copy of {}", node.name, lists.join("; and of "));
    Err(Failure::new(ErrorCode::Conflict, message)
        .with_hint(format!("{}; `--force` discards them", first_remedy(node, loss))))
}

fn first_remedy(node: &Node, loss: &Loss) -> String {
    let name = &node.name;
    if loss.volumes.is_empty() && loss.images.is_empty() {
        return match (loss.standbys.first(), loss.global_volumes.first()) {
            (Some(first), _) => {
                format!("start their own host, or run `stack volume promote {first}` and drain `{name}`")
            }
            (None, Some(first)) => format!(
                "save each, as with `stack volume backup {first} FILE --node {name}`, and restore it on another host"
            ),
            (None, None) => "start the host".to_owned(),
        };
    }
    match (node.readiness, loss.volumes.iter().find(|name| stack_planner::volumes::is_host_path(name))) {
        (Readiness::Ready, Some(path)) => {
            format!("copy the files of {path} to another host, then release it with `stack volume forget {path}`")
        }
        (Readiness::Ready, None) => format!(
            "move them with `stack node drain {name} --move-volumes --wait`, or remove one with `stack volume rm NAME --node {name}`"
        ),
        (Readiness::Down, _) => "start the host, promote standby copies, or restore backups on other hosts".to_owned(),
    }
}

/// Rejects the removal of a controller that is needed for quorum.
pub(super) fn keep_quorum(context: &Context, state: &stack_planner::State, node: &Node) -> Result<(), Failure> {
    if let Some(controller) = state.controllers.get(&node.id) {
        let (desired, mut ready) = context.store.desired_members();
        // A full disk stops the controller of a host that still sends heartbeats.
        for silent in state.alerts.observations.silent_controllers.iter().filter_map(|node| state.controllers.get(node))
        {
            ready.remove(&silent.raft_id);
        }
        let membership = context.store.membership();
        if !survives_removal(&membership, controller.raft_id, &ready) {
            let message = format!(
                "without `{}` the controllers would lose quorum, and the cluster could not accept changes",
                node.name
            );
            let hint = quorum_hint(&membership.voters, &desired.into_keys().collect());
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
    }
    Ok(())
}

/// Pure. `desired` are the Raft ids of the controllers in the state.
fn quorum_hint(voters: &BTreeSet<RaftId>, desired: &BTreeSet<RaftId>) -> &'static str {
    if !voters.is_subset(desired) {
        "an earlier demotion or removal is still in progress: try again in a few seconds"
    } else if voters.len() == 1 {
        "it has the only vote, which moves only among three controllers: `stack node promote` adds one"
    } else {
        "first bring the other controllers up, or add another one"
    }
}

/// Pulls an image, using the cluster's registry credentials unless the request includes its own.
pub async fn pull_image(
    context: &Context,
    node: String,
    headers: HeaderMap,
    mut body: PullRequest,
) -> Result<Proxied<WithProgress<ImageView, PullLine>>, Failure> {
    if body.credential.is_none() {
        body.credential = context.store.state().registry_credential(&body.reference).cloned();
    }
    proxy::to_node(context, operations::HOST_IMAGE_PULL, &node, Forwarded::json(headers, &body)?).await
}

/// Checks a host's images. A repair pulls corrupt images again, so it is given the cluster's registry credentials.
pub async fn check_images(
    context: &Context,
    node: String,
    headers: HeaderMap,
    mut body: CheckImagesRequest,
) -> Result<Proxied<Json<CheckedView>>, Failure> {
    if body.repair {
        body.credentials = credentials(&context.store.state());
    }
    proxy::to_node(context, operations::HOST_IMAGE_CHECK, &node, Forwarded::json(headers, &body)?).await
}

pub(super) fn find_node<'state>(
    state: &'state stack_planner::State,
    name_or_id: &str,
) -> Result<&'state Node, Failure> {
    views::find_node(state, name_or_id).ok_or_else(|| {
        Failure::new(ErrorCode::NotFound, format!("there is no node `{name_or_id}`"))
            .with_hint("`stack node ls` lists the nodes")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_names_why_a_vote_is_needed() {
        let hint = |voters: &[RaftId], desired: &[RaftId]| {
            quorum_hint(&voters.iter().copied().collect(), &desired.iter().copied().collect())
        };
        assert!(hint(&[1, 2, 3], &[1, 2]).contains("still in progress"));
        assert!(hint(&[1], &[1, 2]).contains("the only vote"));
        assert!(hint(&[1, 2, 3], &[1, 2, 3]).contains("bring the other controllers up"));
    }
}
