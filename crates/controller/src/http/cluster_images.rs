//! The images that the cluster keeps itself, logins of its registry, and rules for signed images.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use stack_api::ErrorCode;
use stack_api::bodies::{CreateImageTokenRequest, ImageQuery, PruneImagesRequest, SetTrustRequest};
use stack_api::views::{ClusterImageView, ImageTokenView, TrustView, Written};
use stack_model::node::KEEPS_IMAGES;
use stack_model::{Digest, Reference, Timestamp};
use stack_planner::images::{ImageTarget, RegistryToken, StoredManifest, path_of_name, user};
use stack_planner::trust::TrustRule;
use stack_planner::{Command, State as Planned};

use super::error::known_to_all;
use super::extract::{Body, Named, Query, RequestId};
use super::stacks::written;
use super::{Context, Failure};
use crate::signatures::VerifyingKey;

fn content_bytes(state: &Planned, stored: &StoredManifest) -> u64 {
    let own = |stored: &StoredManifest| stored.summary.bytes + stored.summary.blobs.values().sum::<u64>();
    let listed = stored.summary.manifests.iter().filter_map(|digest| state.images.manifests.get(digest));
    own(stored) + listed.map(own).sum::<u64>()
}

fn view(state: &Planned, reference: String, digest: &Digest) -> Option<ClusterImageView> {
    let stored = state.images.manifests.get(digest)?;
    let hosts = stored.holders.iter().filter_map(|node| state.nodes.get(node)).map(|node| node.name.clone());
    Some(ClusterImageView {
        reference,
        digest: digest.clone(),
        bytes: content_bytes(state, stored),
        hosts: hosts.collect(),
        service: user(state, digest),
        changed_at: stored.changed_at,
    })
}

pub(super) async fn list(State(context): State<Context>) -> Result<Json<Vec<ClusterImageView>>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let mut images = Vec::new();
    for (name, repository) in &state.images.repositories {
        let path = path_of_name(name);
        images.extend(repository.tags.iter().filter_map(|(tag, digest)| view(&state, format!("{path}:{tag}"), digest)));
        let is_listed = |digest: &Digest| {
            let indexes = repository.manifests.iter().filter_map(|index| state.images.manifests.get(index));
            repository.tags.values().any(|tagged| tagged == digest)
                || indexes.into_iter().any(|index| index.summary.manifests.contains(digest))
        };
        let untagged = repository.manifests.iter().filter(|digest| !is_listed(digest));
        images.extend(untagged.filter_map(|digest| view(&state, format!("{path}@{digest}"), digest)));
    }
    Ok(Json(images))
}

/// The repository and the tag or digest of a name as people write it.
fn target(state: &Planned, text: &str) -> Result<(String, ImageTarget), Failure> {
    let reference: Reference = text.parse().map_err(|error| Failure::new(ErrorCode::BadRequest, format!("{error}")))?;
    let target = match reference.digest() {
        Some(digest) => ImageTarget::Digest(digest.clone()),
        None => ImageTarget::Tag(reference.tag().unwrap_or("latest").to_owned()),
    };
    let repository = super::images::stored_name(state, &reference);
    // An image of another registry that came through the cluster's own.
    let mirrored = stack_planner::images::mirrored_name(&repository);
    let is_there = |name: &String| state.images.repositories.contains_key(name);
    Ok((if !is_there(&repository) && is_there(&mirrored) { mirrored } else { repository }, target))
}

pub(super) async fn remove(
    State(context): State<Context>,
    RequestId(request): RequestId,
    Query(query): Query<ImageQuery>,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    let (repository, target) = target(&context.store.state(), &query.reference)?;
    let command = Command::RemoveManifest { repository, target, sweep: true };
    Ok(written(context.store.propose_as(&command, &request).await?))
}

pub(super) async fn prune(
    State(context): State<Context>,
    RequestId(request): RequestId,
    Body(body): Body<PruneImagesRequest>,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    known_to_all(&context.store.state(), KEEPS_IMAGES, "keep images for the cluster")?;
    let age = body.older_than_seconds.saturating_mul(1000);
    let before = Timestamp(context.store.time().0.saturating_sub(age));
    Ok(written(context.store.propose_as(&Command::PruneImages { before, all: body.all }, &request).await?))
}

pub(super) async fn tokens(State(context): State<Context>) -> Result<Json<Vec<ImageTokenView>>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let view = |(name, token): (&String, &RegistryToken)| ImageTokenView {
        name: name.clone(),
        read_only: token.read_only,
        created_at: token.created_at,
    };
    Ok(Json(state.images.tokens.iter().map(view).collect()))
}

pub(super) async fn create_token(
    State(context): State<Context>,
    Named(name): Named<String>,
    RequestId(request): RequestId,
    Body(body): Body<CreateImageTokenRequest>,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    known_to_all(&context.store.state(), KEEPS_IMAGES, "keep logins of the registry")?;
    if name.is_empty() || name.contains(':') {
        let message = format!("`{name}` cannot be the name of a login: use at least one character and no `:`");
        return Err(Failure::new(ErrorCode::BadRequest, message));
    }
    let token = RegistryToken { digest: body.digest, read_only: body.read_only, created_at: context.store.time() };
    let command = Command::SetRegistryToken { name, token: Some(token) };
    Ok(written(context.store.propose_as(&command, &request).await?))
}

pub(super) async fn remove_token(
    State(context): State<Context>,
    Named(name): Named<String>,
    RequestId(request): RequestId,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    if !context.store.state().images.tokens.contains_key(&name) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no login `{name}` of the registry")));
    }
    Ok(written(context.store.propose_as(&Command::SetRegistryToken { name, token: None }, &request).await?))
}

pub(super) async fn trust(State(context): State<Context>) -> Result<Json<Vec<TrustView>>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let view = |(name, rule): (&String, &TrustRule)| TrustView {
        name: name.clone(),
        images: rule.images.clone(),
        key: rule.key.clone(),
    };
    Ok(Json(state.images.trust.iter().map(view).collect()))
}

pub(super) async fn set_trust(
    State(context): State<Context>,
    Named(name): Named<String>,
    RequestId(request): RequestId,
    Body(body): Body<SetTrustRequest>,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    known_to_all(&context.store.state(), KEEPS_IMAGES, "check signatures of images")?;
    VerifyingKey::read(&body.key).map_err(|error| Failure::new(ErrorCode::BadRequest, format!("the key: {error}")))?;
    let checked = body.images.iter().try_for_each(|pattern| stack_planner::trust::check_pattern(pattern));
    checked.map_err(|reason| Failure::new(ErrorCode::BadRequest, reason))?;
    let rule = TrustRule { key: body.key, images: body.images, created_at: context.store.time() };
    Ok(written(context.store.propose_as(&Command::SetTrust { name, rule: Some(rule) }, &request).await?))
}

pub(super) async fn remove_trust(
    State(context): State<Context>,
    Named(name): Named<String>,
    RequestId(request): RequestId,
) -> Result<Json<Written>, Failure> {
    context.store.read_barrier().await?;
    if !context.store.state().images.trust.contains_key(&name) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no rule `{name}` for signed images")));
    }
    Ok(written(context.store.propose_as(&Command::SetTrust { name, rule: None }, &request).await?))
}

/// The cluster's credentials, by registry.
pub(super) fn credentials(state: &Planned) -> BTreeMap<String, stack_model::RegistryCredential> {
    let known = state.registry_credentials.iter();
    known.map(|(registry, credential)| (stack_model::registry_name(registry).to_owned(), credential.clone())).collect()
}
