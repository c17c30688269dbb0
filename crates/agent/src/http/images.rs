//! Maintenance of a host's images, for controllers: prune, history, check.

use std::collections::BTreeMap;
use std::path::PathBuf;

use axum::Json;
use axum::extract::{Query, State};
use stack_api::ErrorCode;
use stack_api::bodies::{CheckImagesRequest, ImageQuery, PruneImagesRequest};
use stack_api::views::{CheckedView, FindingView, HistoryView, PrunedView};
use stack_engine::Engine;
use stack_images::{Checked, Credentials, Part, PruneScope, Reference};
use stack_model::{Digest, registry_of};

use crate::error::Rejection;
use crate::runtime::engine_host::credentials;

pub(crate) async fn prune(
    State(engine): State<Engine>,
    Json(request): Json<PruneImagesRequest>,
) -> Result<Json<PrunedView>, Rejection> {
    let scope = if request.all { PruneScope::Unused } else { PruneScope::Unnamed };
    let containers = engine.list();
    let in_use = |digest: &Digest| {
        let user = containers.iter().find(|container| container.needs_image(digest.as_str()));
        user.map(|container| container.name.clone())
    };
    let layers = layer_sizes(&engine).await?;
    let removed = engine.images().prune(scope, &in_use).await;
    let removed = removed.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    let digests = removed.deleted.iter().map(ToString::to_string);
    let names = removed.untagged.iter().filter(|name| !name.contains('@')).cloned();
    let unpacked: u64 = layers.iter().filter(|(layer, _)| !layer.exists()).map(|(_, bytes)| bytes).sum();
    Ok(Json(PrunedView { removed: names.chain(digests).collect(), freed_bytes: removed.freed_bytes + unpacked }))
}

/// The unpacked size of each layer of the host's images, by its directory.
async fn layer_sizes(engine: &Engine) -> Result<BTreeMap<PathBuf, u64>, Rejection> {
    let store = engine.images().clone();
    let listed = stack_spawn::spawn_blocking(move || store.list()).await;
    let images = listed.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    let images = images.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    Ok(images.into_iter().flat_map(|image| image.layers.into_iter().zip(image.layer_bytes)).collect())
}

pub(crate) async fn history(
    State(engine): State<Engine>,
    Query(query): Query<ImageQuery>,
) -> Result<Json<Vec<HistoryView>>, Rejection> {
    let image = engine.images().get(&query.reference).map_err(|error| Rejection::of(ErrorCode::NotFound, &error))?;
    let mut sizes = image.layer_bytes.iter().copied();
    let steps = image.config.history().iter().flatten();
    let mut steps: Vec<HistoryView> = steps
        .map(|step| HistoryView {
            created: step.created().clone(),
            created_by: step.created_by().clone(),
            comment: step.comment().clone().filter(|comment| !comment.is_empty()),
            size_bytes: if step.empty_layer().unwrap_or(false) { None } else { sizes.next() },
        })
        .collect();
    // Some builders write no history.
    let untold = |size| HistoryView { created: None, created_by: None, comment: None, size_bytes: Some(size) };
    steps.extend(sizes.map(untold));
    steps.reverse();
    Ok(Json(steps))
}

pub(crate) async fn check(
    State(engine): State<Engine>,
    Json(request): Json<CheckImagesRequest>,
) -> Result<Json<CheckedView>, Rejection> {
    let known = |reference: &Reference| -> Option<Credentials> {
        request.credentials.get(registry_of(&reference.name())).map(credentials)
    };
    let checked = match request.repair {
        true => engine.images().repair(&known).await,
        false => engine.images().check().await,
    };
    let Checked { images, blobs, layers, unneeded_bytes, findings } =
        checked.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    let findings = findings.into_iter().map(|finding| FindingView {
        part: match finding.part {
            Part::Blob => "blob",
            Part::Layer => "layer",
        }
        .to_owned(),
        digest: finding.digest,
        problem: finding.problem,
        images: finding.images.into_iter().collect(),
        repaired: finding.repaired,
    });
    Ok(Json(CheckedView { images, blobs, layers, unneeded_bytes, findings: findings.collect() }))
}

pub(crate) fn view(image: &stack_images::Image) -> stack_api::views::ImageView {
    stack_api::views::ImageView {
        digest: image.digest.clone(),
        id: image.id.clone(),
        references: image.references.clone(),
        size_bytes: image.size_bytes,
        origin: match image.origin {
            stack_images::Origin::Registry => "registry",
            stack_images::Origin::Loaded => "loaded",
            stack_images::Origin::Imported => "imported",
            stack_images::Origin::Committed => "committed",
        }
        .to_owned(),
        created: image.created.clone(),
    }
}
