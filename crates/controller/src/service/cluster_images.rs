//! The images stored in the cluster, registry tokens, and rules for signed images.

use std::collections::BTreeMap;

use stack_api::ErrorCode;
use stack_api::bodies::{CreateImageTokenRequest, ImageQuery, PruneImagesRequest, SetTrustRequest};
use stack_api::views::{ClusterImageView, ImageTokenView, TrustView, Written};
use stack_model::{Digest, Reference, Timestamp};
use stack_planner::images::trust::TrustRule;
use stack_planner::images::{ImageTarget, NewManifest, RegistryToken, StoredManifest, path_of_name, user};
use stack_planner::{Command, State as Planned};

use super::{Context, Failure};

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

pub async fn list(context: &Context) -> Result<Vec<ClusterImageView>, Failure> {
    let state = context.read().await?;
    let mut images = Vec::new();
    for (name, repository) in state.images.repositories.iter().filter(|(name, _)| context.sees_image(&state, name)) {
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
    images.iter_mut().for_each(|image| drop(image.service.take_if(|service| !context.sees(Some(&service.stack)))));
    Ok(images)
}

/// Splits a user-supplied image name into its repository and its tag or digest.
fn target(state: &Planned, text: &str) -> Result<(String, ImageTarget), Failure> {
    let reference: Reference = text.parse().map_err(|error| Failure::new(ErrorCode::BadRequest, format!("{error}")))?;
    let target = match reference.digest() {
        Some(digest) => ImageTarget::Digest(digest.clone()),
        None => ImageTarget::Tag(reference.tag().unwrap_or("latest").to_owned()),
    };
    let repository = super::images::stored_name(state, &reference);
    // The name may refer to an image mirrored from another registry.
    let mirrored = stack_planner::images::mirrored_name(&repository);
    let is_there = |name: &String| state.images.repositories.contains_key(name);
    Ok((if !is_there(&repository) && is_there(&mirrored) { mirrored } else { repository }, target))
}

pub async fn remove(context: &Context, query: ImageQuery) -> Result<Written, Failure> {
    context.store.read_barrier().await?;
    let (repository, target) = target(&context.store.state(), &query.reference)?;
    let command = Command::RemoveManifest { repository, target, sweep: true };
    context.write(command).await
}

/// Records that this host has the content of a manifest again, after an operator has restored it from a backup.
pub async fn restore(context: &Context, new: NewManifest) -> Result<Written, Failure> {
    context.write(Command::PutManifest { new: Box::new(new) }).await
}

pub async fn prune(context: &Context, body: PruneImagesRequest) -> Result<Written, Failure> {
    context.store.read_barrier().await?;
    let age = body.older_than_seconds.saturating_mul(1000);
    let before = Timestamp(context.store.time().0.saturating_sub(age));
    context.write(Command::PruneImages { before, all: body.all }).await
}

pub async fn tokens(context: &Context) -> Result<Vec<ImageTokenView>, Failure> {
    let state = context.read().await?;
    let view = |(name, token): (&String, &RegistryToken)| ImageTokenView {
        name: name.clone(),
        read_only: token.read_only,
        created_at: token.created_at,
    };
    Ok(state.images.tokens.iter().map(view).collect())
}

pub async fn create_token(context: &Context, name: String, body: CreateImageTokenRequest) -> Result<Written, Failure> {
    context.store.read_barrier().await?;
    let token = RegistryToken { digest: body.digest, read_only: body.read_only, created_at: context.store.time() };
    let command = Command::SetRegistryToken { name, token: Some(token) };
    context.write(command).await
}

pub async fn remove_token(context: &Context, name: String) -> Result<Written, Failure> {
    context.store.read_barrier().await?;
    if !context.store.state().images.tokens.contains_key(&name) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no registry token `{name}`")));
    }
    context.write(Command::SetRegistryToken { name, token: None }).await
}

pub async fn trust(context: &Context) -> Result<Vec<TrustView>, Failure> {
    let state = context.read().await?;
    let view = |(name, rule): (&String, &TrustRule)| TrustView {
        name: name.clone(),
        images: rule.images.clone(),
        key: rule.key.clone(),
    };
    Ok(state.images.trust.iter().map(view).collect())
}

pub async fn set_trust(context: &Context, name: String, body: SetTrustRequest) -> Result<Written, Failure> {
    context.store.read_barrier().await?;
    let rule = TrustRule { key: body.key, images: body.images, created_at: context.store.time() };
    context.write(Command::SetTrust { name, rule: Some(rule) }).await
}

pub async fn remove_trust(context: &Context, name: String) -> Result<Written, Failure> {
    context.store.read_barrier().await?;
    if !context.store.state().images.trust.contains_key(&name) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no image signature rule `{name}`")));
    }
    context.write(Command::SetTrust { name, rule: None }).await
}

/// The cluster's credentials, by registry.
pub(super) fn credentials(state: &Planned) -> BTreeMap<String, stack_model::RegistryCredential> {
    let known = state.registry_credentials.iter();
    known.map(|(registry, credential)| (stack_model::registry_name(registry).to_owned(), credential.clone())).collect()
}
