//! Reads the signatures of an image from its registry.

use base64::Engine as _;
use futures::StreamExt as _;
use stack_oci::document::{CONFIGURATION_LIMIT, Index, MANIFEST_LIMIT};
use stack_oci::signature::{self, Signature};
use stack_oci::{Digest, Reference};

use super::registry::{Credentials, PullError, Session};
use super::store::ImageStore;

/// Maximum number of signatures to read.
const MAX_SIGNATURES: usize = 64;

/// Decodes base64.
#[must_use]
pub fn decode(text: &str) -> Option<Vec<u8>> {
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}

/// An unsigned image is not an error.
fn or_none<T>(response: Result<T, PullError>) -> Result<Option<T>, PullError> {
    match response {
        Ok(found) => Ok(Some(found)),
        Err(PullError::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

impl ImageStore {
    /// Fetches an image's cosign signatures from its registry, without verifying them.
    ///
    /// # Errors
    /// Fails if the registry is unreachable or denies access.
    pub async fn signatures(
        &self,
        reference: &Reference,
        image: &Digest,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<Signature>, PullError> {
        let session = Session::new(&self.inner.registries, reference, credentials);
        let mut found = Vec::new();
        if let Some((_, manifest)) = or_none(session.manifest(&signature::signature_tag(image)).await)? {
            for (text, signed) in signature::signed_payloads(&manifest).into_iter().take(MAX_SIGNATURES) {
                found.extend(signature::of_text(session.blob(&text, CONFIGURATION_LIMIT).await?, signed));
            }
        }
        let listed = match or_none(session.referrers(image).await)? {
            Some(listed) => Some(listed),
            None => or_none(session.manifest(&signature::referrers_tag(image)).await)?.map(|(_, listed)| listed),
        };
        let index: Option<Index> = listed.and_then(|listed| serde_json::from_slice(&listed).ok());
        let referrers = index.into_iter().flat_map(|index| index.manifests).take(MAX_SIGNATURES);
        let bundles = futures::stream::iter(referrers).then(|referrer| {
            let session = &session;
            async move {
                let (_, manifest) = session.manifest(referrer.digest.as_str()).await?;
                let mut found = Vec::new();
                for bundle in signature::bundles(&manifest) {
                    found.extend(signature::of_bundle(&session.blob(&bundle, MANIFEST_LIMIT).await?, decode));
                }
                Ok::<_, PullError>(found)
            }
        });
        let bundles: Vec<Result<Vec<Signature>, PullError>> = bundles.collect().await;
        for signatures in bundles {
            found.extend(signatures?);
        }
        Ok(found)
    }
}
