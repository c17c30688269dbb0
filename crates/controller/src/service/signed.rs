//! Rejects images that lack the signatures that the cluster's rules require.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use stack_api::ErrorCode;
use stack_api::views::ResolvedImage;
use stack_impact::trust_patterns;
use stack_model::signature::{self, Signature};
use stack_model::{Digest, Reference};
use stack_planner::State;
use stack_planner::images;

use super::{Context, Failure};
use crate::signatures::VerifyingKey;

/// The maximum number of cached verifications.
const MAX_CACHED: usize = 10_000;

/// A cache of verified signatures, by image digest and key.
#[derive(Debug, Clone, Default)]
pub struct Verified(Arc<Mutex<BTreeSet<(Digest, String)>>>);

/// A manifest of the cluster's own registry, and one of its blobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptContent {
    pub manifest: Digest,
    /// The digest of the manifest itself or of one of its blobs.
    pub content: Digest,
}

/// The signatures of an image stored in the cluster: those under its signature tag, and its referrers.
async fn kept(context: &Context, state: &State, name: &str, image: &Digest) -> Result<Vec<Signature>, String> {
    let Some(repository) = state.images.repositories.get(name) else { return Ok(Vec::new()) };
    let read = |manifest: &Digest, content: &Digest| {
        context.resolver.read_kept(KeptContent { manifest: manifest.clone(), content: content.clone() })
    };
    let mut found = Vec::new();
    if let Some(manifest) = images::tagged(state, name, &signature::signature_tag(image)) {
        for (text, signed) in signature::signed_payloads(&read(manifest, manifest).await?) {
            found.extend(signature::of_text(read(manifest, &text).await?, signed));
        }
    }
    let refers = |digest: &&Digest| {
        let stored = state.images.manifests.get(*digest);
        stored.is_some_and(|stored| stored.summary.subject.as_ref() == Some(image))
    };
    for manifest in repository.manifests.iter().filter(refers) {
        for bundle in signature::bundles(&read(manifest, manifest).await?) {
            found.extend(signature::of_bundle(&read(manifest, &bundle).await?, decode));
        }
    }
    Ok(found)
}

fn decode(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}

/// Checks the images of a deploy.
pub(super) async fn check(context: &Context, state: &State, resolved: &[ResolvedImage]) -> Result<(), Failure> {
    if state.images.trust.is_empty() {
        return Ok(());
    }
    for ResolvedImage { reference, digest, .. } in resolved {
        let Ok(named) = reference.parse::<Reference>() else { continue };
        let name = super::images::stored_name(state, &named);
        let rules = trust_patterns::rules_for(state, &named.name());
        let is_known = |key: &str| {
            let verified = context.verified.0.lock();
            verified.contains(&(digest.clone(), key.to_owned()))
        };
        if rules.is_empty() || rules.iter().any(|(_, rule)| is_known(&rule.key)) {
            continue;
        }
        let rejected = |reason: String| {
            let names: Vec<&str> = rules.iter().map(|(name, _)| *name).collect();
            let message =
                format!("image `{reference}` requires a signature by {} but has none: {reason}", names.join(" or "));
            Failure::new(ErrorCode::Forbidden, message)
                .with_hint(format!("sign {digest} with `cosign sign --key`, or change the rules: stack image trust ls"))
        };
        let is_kept = state.images.repositories.get(&name).is_some_and(|kept| kept.manifests.contains(digest));
        let signatures = match is_kept {
            true => kept(context, state, &name, digest).await,
            false => context.resolver.signatures(reference, digest, state.registry_credential(reference)).await,
        };
        let signatures = signatures.map_err(|reason| {
            let message =
                format!("image `{reference}` requires a signature, and its signatures cannot be read: {reason}");
            Failure::new(ErrorCode::Forbidden, message)
                .with_hint("check its registry and the login for it, and try again")
        })?;
        let signed = rules
            .iter()
            .find(|(_, rule)| VerifyingKey::read(&rule.key).is_ok_and(|key| key.signed(digest, &signatures)));
        let Some((_, rule)) = signed else {
            return Err(rejected(match signatures.len() {
                0 => "it is unsigned".to_owned(),
                count => format!("its {count} signatures are by other keys or for other images"),
            }));
        };
        let mut verified = context.verified.0.lock();
        if verified.len() >= MAX_CACHED {
            verified.clear();
        }
        verified.insert((digest.clone(), rule.key.clone()));
    }
    Ok(())
}
