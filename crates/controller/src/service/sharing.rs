//! Image distribution between hosts: where a host fetches a blob, which hosts may access it, and which cluster images a
//! host stores.

use std::collections::BTreeSet;
use std::time::Instant;

use stack_api::session::{CopiesNews, CopiesRequest, CopiesResponse, ImagesAnswer, ImagesQuestion, ImagesRequest};
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3};
use stack_model::{Digest, NodeId, Phase, Readiness, Task};
use stack_planner::{Command, images};

use super::session::{long_poll, only_the_leader};
use super::{Context, Failure};
use crate::control::turns::Urgency;
use crate::control::wakeups::Scope;

fn runs(task: &Task, image: &Digest) -> bool {
    task.spec.container.image_digests().any(|digest| digest == image)
}

/// A node may access an image if one of its tasks needs it, if it stores a copy for the cluster, or if it builds with
/// it. Nodes with a registry serve all cluster images, and controllers read their signatures.
fn may_have(state: &stack_planner::State, node: NodeId, image: &Digest) -> bool {
    let serves = || {
        state.controllers.contains_key(&node)
            || state.nodes.get(&node).is_some_and(|node| node.description.registry.is_some())
    };
    images::keeps(state, node, image)
        || images::borrows(state, node, image)
        || state.tasks_on(node).any(|task| runs(task, image))
        || state.images.manifests.contains_key(image) && serves()
}

/// The nodes known to have an image, because their tasks have finished pulling it.
fn have(state: &stack_planner::State, image: &Digest) -> BTreeSet<NodeId> {
    let has_it = |task: &&Task| matches!(task.status.phase, Phase::Starting | Phase::Running) && runs(task, image);
    state.tasks.values().filter(has_it).map(|task| task.node).collect()
}

/// Whether a reachable host has a cluster image.
pub(super) fn is_available(state: &stack_planner::State, image: &Digest) -> bool {
    let mut has = have(state, image);
    has.extend(images::holders(state, image, image).into_iter().flatten());
    has.iter().any(|node| state.nodes.get(node).is_some_and(|node| node.readiness == Readiness::Ready))
}

pub async fn respond(context: &Context, request: ImagesRequest) -> Result<ImagesAnswer, Failure> {
    only_the_leader(context)?;
    let (node, state) = (request.node, context.store.state());
    Ok(match request.question {
        ImagesQuestion::Source { image, blob, passed } => {
            if !may_have(&state, node, &image) {
                return Ok(ImagesAnswer::Registry);
            }
            let is_up = |node| state.nodes.get(&node).is_some_and(|node| node.readiness == Readiness::Ready);
            let kept = images::holders(&state, &image, &blob);
            let is_kept = kept.is_some();
            let mut has = have(&state, &image);
            has.extend(kept.into_iter().flatten());
            let chosen =
                context.control.sources().choose(node, &(image, blob.clone()), &has, &passed, is_up, Instant::now());
            match chosen.and_then(|chosen| state.nodes.get(&chosen)) {
                Some(host) => ImagesAnswer::Host { node: host.id, address: host.address },
                None if is_kept => {
                    let holders = has.iter().filter_map(|node| state.nodes.get(node)).map(|node| node.name.as_str());
                    let holders = holders.collect::<Vec<_>>().join(", ");
                    let reason = match holders.as_str() {
                        "" => "no host has a copy anymore".to_owned(),
                        holders => format!("{holders} should have it, but the transfer failed"),
                    };
                    ImagesAnswer::Nowhere { reason }
                }
                None => ImagesAnswer::Registry,
            }
        }
        ImagesQuestion::Ended { image, blob, received, wrong } => {
            for sender in &wrong {
                let name = state.nodes.get(sender).map_or("", |node| node.name.as_str());
                tracing::warn!(node = %sender, name, %blob, told_by = %node, "a host sent corrupt image content");
            }
            context.control.sources().ended(node, &(image, blob), received, &wrong);
            ImagesAnswer::Noted
        }
        ImagesQuestion::Permission { image, blob, asker } if may_have(&state, asker, &image) => {
            ImagesAnswer::Permitted { belongs: images::holders(&state, &image, &blob).is_some() }
        }
        ImagesQuestion::Permission { image, asker, .. } => {
            ImagesAnswer::Refused { reason: format!("node {asker} has no task with image {image}") }
        }
    })
}

pub async fn copies(
    context: &Context,
    deadline: super::Deadline,
    request: CopiesRequest,
) -> Result<CopiesResponse, Failure> {
    only_the_leader(context)?;
    context.store.read_barrier().await?;
    let node = request.node;
    let state = context.store.state();
    if state.controllers_support(PROTOCOL_0_2) && images::report_changes_state(&state, node, &request.present) {
        let command = Command::ReportCopies { node, present: request.present.clone() };
        context.propose(command).await?;
    }
    drop(state);
    let Some(state) = long_poll(context, (node, Scope::Cluster), deadline, |state| {
        (state.images.generation != request.known).then_some(Urgency::Documents)
    })
    .await?
    else {
        return Ok(CopiesResponse { news: None });
    };
    let mut copies = images::copies_of(&state, node);
    let takes_differences = state.nodes.get(&node).is_some_and(|node| node.description.protocol >= PROTOCOL_0_3);
    let dropped = takes_differences
        .then(|| request.present.into_iter().filter(|manifest| copies.remove(manifest).is_none()).collect());
    let copies = copies.into_iter().map(|(digest, summary)| (digest, (*summary).clone())).collect();
    Ok(CopiesResponse { news: Some(CopiesNews { generation: state.images.generation, copies, dropped }) })
}
