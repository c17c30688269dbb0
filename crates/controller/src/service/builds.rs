//! Image builds, which are forwarded to a host, and lookups of earlier builds.

use std::collections::BTreeSet;
use std::time::Duration;

use http::HeaderMap;
use stack_api::builds::{BuildContext, BuildImageRequest, BuildLine, KeptImageView, KeptImagesRequest};
use stack_api::operation::JsonLines;
use stack_api::routes::operations;
use stack_model::access::ObjectKind;
use stack_model::node::PROTOCOL_0_2;
use stack_model::{Digest, Milliseconds, NodeId, Reference, Timestamp};
use stack_planner::access::owners;
use stack_planner::{Command, State as Planned};

use super::cluster_images::credentials;
use super::images::{kept_with_build, stored_name};
use super::nodes::find_node;
use super::proxy::{self, Forwarded, Proxied};
use super::sharing::is_available;
use super::{Context, Failure};

/// How long a build host may access the images that it builds with.
const LEASE_DURATION: Duration = Duration::from_secs(60 * 60);
/// How long to wait for a host to report an image that it has just received.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
pub async fn kept(context: &Context, body: KeptImagesRequest) -> Result<Vec<KeptImageView>, Failure> {
    context.store.read_barrier().await?;
    // The client would otherwise take a hidden name for that of a registry, and build on another image.
    let state = context.store.state();
    let stored = body.references.iter().filter(|name| kept_with_build(&state, name).is_some());
    for reference in stored.filter_map(|name| name.parse().ok()) {
        context.require_image_read(&state, &stored_name(&state, &reference))?;
    }
    let view = |state: &Planned, reference: &String| {
        let (digest, build) = kept_with_build(state, reference)?;
        // A digest is enough to refer to a layer in a manifest of one's own.
        if !context.may_pull(state, &stored_name(state, &reference.parse().ok()?)) {
            return None;
        }
        let available = is_available(state, digest);
        Some(KeptImageView { reference: reference.clone(), digest: digest.clone(), build: build.cloned(), available })
    };
    let views = |state: &Planned| body.references.iter().filter_map(|name| view(state, name)).collect::<Vec<_>>();
    let mut states = context.store.watch();
    let all = states.wait_for(|state| views(state).iter().all(|image| image.available));
    // On timeout, some images are reported as unavailable.
    let _ = tokio::time::timeout(REPORT_TIMEOUT, all).await;
    Ok(views(&context.store.state()))
}

/// Grants a host access to the cluster images that it builds with.
async fn lend(context: &Context, node: NodeId, build: &BuildImageRequest) -> Result<(), Failure> {
    let state = context.store.state();
    let digest = |source: &BuildContext| match source {
        BuildContext::Image { reference } => reference.parse::<Reference>().ok()?.digest().cloned(),
        BuildContext::Files { .. } => None,
    };
    let lacks =
        |image: &Digest| state.images.manifests.get(image).is_some_and(|stored| !stored.holders.contains(&node));
    let named: BTreeSet<Digest> = build.contexts.values().filter_map(digest).collect();
    // The build may be for several platforms of an index.
    let listed = named.iter().filter_map(|image| state.images.manifests.get(image));
    let listed = listed.flat_map(|index| index.summary.manifests.iter().cloned());
    let images: BTreeSet<Digest> = listed.chain(named.iter().cloned()).filter(lacks).collect();
    if !images.is_empty() && state.controllers_support(PROTOCOL_0_2) {
        let until = Timestamp(context.store.time().0.saturating_add(Milliseconds::from(LEASE_DURATION).0));
        context.propose(Command::LendImages { node, images, until }).await?;
    }
    Ok(())
}

pub async fn build(
    context: &Context,
    node: String,
    headers: HeaderMap,
    mut body: BuildImageRequest,
) -> Result<Proxied<JsonLines<BuildLine>>, Failure> {
    let state = context.store.state();
    let node = find_node(&state, &node)?;
    body.credentials = credentials(&state);
    context.confine_build(&mut body).await?;
    let image = body.names.first().and_then(|name| name.parse::<Reference>().ok());
    let stack =
        image.and_then(|image| owners::owner(&context.store.state(), ObjectKind::Image, &image.name()).cloned());
    context.audit("build", stack.as_ref(), &format!("{} on {}", body.names.join(", "), node.name)).await;
    lend(context, node.id, &body).await?;
    proxy::forward(context, node, (operations::HOST_BUILD, &[]), Forwarded::json(headers, &body)?).await
}
