//! The names and tags of the cluster's registry, for the hosts that serve it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stack_api::ErrorCode;
use stack_api::session::{KnownManifest, RegistryAnswer, RegistryQuestion, RegistryRequest};
use stack_identity::Subject;
use stack_model::node::PROTOCOL_0_3;
use stack_model::{Digest, shipping};
use stack_planner::Command;
use stack_planner::images::{self, ImageTarget, NewManifest, Repository};
use subtle::ConstantTimeEq as _;

use super::cluster::issue;
use super::session::only_the_leader;
use super::{Context, Failure};

/// A push waits this long for the copies on other hosts.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn respond(context: &Context, request: RegistryRequest) -> Result<RegistryAnswer, Failure> {
    only_the_leader(context)?;
    let state = context.read().await?;
    let known = |digest: &Digest| {
        let stored = state.images.manifests.get(digest)?;
        Some(KnownManifest { digest: digest.clone(), summary: (*stored.summary).clone() })
    };
    Ok(match request.question {
        RegistryQuestion::Authorize { proof, access } => super::image_access::respond(context, &proof, access).await?,
        RegistryQuestion::Login { name, token } => {
            let login = state.images.tokens.get(&name);
            let right = login.filter(|login| bool::from(login.digest.hex().as_bytes().ct_eq(token.hex().as_bytes())));
            RegistryAnswer::Access { writes: right.map(|login| !login.read_only) }
        }
        // Shipped files often hold keys, and a registry may allow anonymous pulls.
        RegistryQuestion::Tags { repository, .. }
        | RegistryQuestion::Manifest { repository, .. }
        | RegistryQuestion::Remove { repository, .. }
            if repository == shipping::REPOSITORY =>
        {
            RegistryAnswer::Missing
        }
        RegistryQuestion::Repositories { after, most: max } => {
            let names: BTreeSet<String> = state
                .images
                .repositories
                .keys()
                .filter(|name| *name != shipping::REPOSITORY)
                .map(|name| images::path_of_name(name))
                .collect();
            let names = names.into_iter().filter(|name| after.as_ref().is_none_or(|after| name > after));
            RegistryAnswer::Names { names: names.take(max).collect() }
        }
        RegistryQuestion::Tags { repository, after, most: max } => match state.images.repositories.get(&repository) {
            None => RegistryAnswer::Missing,
            Some(Repository { tags, .. }) => {
                let names = tags.keys().filter(|name| after.as_ref().is_none_or(|after| *name > after));
                RegistryAnswer::Names { names: names.take(max).cloned().collect() }
            }
        },
        RegistryQuestion::Manifest { repository, tag, digest } => {
            let repository = state.images.repositories.get(&repository);
            let found = repository.and_then(|repository| match (tag, digest) {
                (Some(tag), _) => repository.tags.get(&tag).cloned(),
                (None, digest) => digest.filter(|digest| repository.manifests.contains(digest)),
            });
            match found.as_ref().and_then(known) {
                Some(manifest) => RegistryAnswer::Manifests { manifests: vec![manifest] },
                None => RegistryAnswer::Missing,
            }
        }
        RegistryQuestion::Referrers { repository, subject } => {
            let all = state.images.repositories.get(&repository).map(|repository| &repository.manifests);
            let manifests = all.into_iter().flatten().filter_map(known);
            let manifests = manifests.filter(|manifest| manifest.summary.subject.as_ref() == Some(&subject)).collect();
            RegistryAnswer::Manifests { manifests }
        }
        RegistryQuestion::Content { digest, passed } => match stack_impact::blobs::locate(&state, &digest) {
            None => RegistryAnswer::Missing,
            Some((image, ..)) if images::is_shipped(&state, image) => RegistryAnswer::Missing,
            Some((image, bytes, holders)) => {
                let hosts = holders.iter().filter(|node| **node != request.node && !passed.contains(node));
                let mut up = hosts.filter_map(|node| state.nodes.get(node));
                let host = up.find(|node| state.is_up(node.id)).map(|node| (node.id, node.address));
                RegistryAnswer::Content { bytes, image: image.clone(), host }
            }
        },
        RegistryQuestion::Put { repository, tag, manifest, only_new, wait, build } => {
            let KnownManifest { digest, summary } = manifest;
            let new = NewManifest {
                repository,
                tag,
                digest: digest.clone(),
                summary: Arc::new(summary),
                node: request.node,
                only_new,
                build,
            };
            context.propose(Command::PutManifest { new: Box::new(new) }).await?;
            let is_replicated = !wait || wait_for_replicas(context, &digest).await;
            // Nodes of earlier releases reject a response that they do not know.
            let is_current =
                state.nodes.get(&request.node).is_some_and(|node| node.description.protocol >= PROTOCOL_0_3);
            if is_replicated || !is_current { RegistryAnswer::Done } else { RegistryAnswer::UnderReplicated }
        }
        RegistryQuestion::Certificate { request: signing } => {
            let node = state.nodes.get(&request.node).ok_or_else(|| {
                Failure::new(ErrorCode::Forbidden, format!("node {} was removed from the cluster", request.node))
            })?;
            // Never include the `.stack` names used for the cluster's internal connections.
            let fits = |name: &&String| !name.is_empty() && !name.ends_with(".stack");
            let names: BTreeSet<String> = [&node.description.hostname, &node.name]
                .into_iter()
                .filter(fits)
                .cloned()
                .chain([node.address.ip().to_string(), "localhost".to_owned(), "127.0.0.1".to_owned()])
                .collect();
            let subject = Subject::Registry { names: names.into_iter().collect() };
            RegistryAnswer::Certificate { certificate: issue(context, &signing, &subject)?.certificate }
        }
        RegistryQuestion::Remove { repository, tag, digest } => {
            let target = match (tag, digest) {
                (Some(tag), _) => ImageTarget::Tag(tag),
                (None, Some(digest)) => ImageTarget::Digest(digest),
                (None, None) => return Err(Failure::new(ErrorCode::BadRequest, "a tag or a digest is required")),
            };
            let command = Command::RemoveManifest { repository, target, sweep: false };
            match context.propose(command).await {
                Ok(_) => RegistryAnswer::Done,
                Err(failure) if failure.0.code == ErrorCode::NotFound => RegistryAnswer::Missing,
                Err(failure) => return Err(failure),
            }
        }
    })
}

/// Waits until a second host has a copy, if any is eligible. Returns false after a timeout.
async fn wait_for_replicas(context: &Context, digest: &Digest) -> bool {
    let copies = context.store.tuning().image_copies;
    let mut states = context.store.watch();
    let copied = states.wait_for(|state| {
        let desired = images::possible_copies(state, copies);
        state.images.manifests.get(digest).is_none_or(|stored| stored.holders.len() >= desired)
    });
    let is_replicated = matches!(tokio::time::timeout(REPLICATION_TIMEOUT, copied).await, Ok(Ok(_)));
    if !is_replicated {
        tracing::warn!(%digest, "too few hosts have a copy of an image so far; replication continues in the background");
    }
    is_replicated
}
