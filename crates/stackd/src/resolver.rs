//! Resolves images for the controller, with the engine's registry client.

use futures::FutureExt;
use futures::future::BoxFuture;
use stack_controller::service::{ImageResolver, KeptContent, ResolveImageError};
use stack_engine::Engine;
use stack_images::{PullError, Reference};
use stack_model::signature::Signature;
use stack_model::{Digest, RegistryCredential};

use crate::daemon::chain;

/// Maximum size of a signature document.
const DOCUMENT_LIMIT: u64 = 4 << 20;

/// Implements image resolution with the engine.
pub struct EngineResolver(pub Engine);

impl ImageResolver for EngineResolver {
    fn resolve<'call>(
        &'call self,
        reference: &'call str,
        credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<Digest, ResolveImageError>> {
        let reject = move |error: &(dyn std::error::Error + 'static)| ResolveImageError {
            reference: reference.to_owned(),
            reason: chain(error),
            login_failed: false,
        };
        async move {
            let parsed: Reference = reference.parse().map_err(|error| reject(&error))?;
            let credentials = credential.map(stack_agent::runtime::engine_host::credentials);
            let digest = self.0.images().resolve(&parsed, credentials.as_ref()).await.map_err(|error| {
                let login_failed =
                    matches!(error, PullError::Unauthorized { with_credentials: true, .. } | PullError::Helper { .. })
                        || matches!(error, PullError::Denied { .. }) && credential.is_some();
                ResolveImageError { login_failed, ..reject(&error) }
            })?;
            digest.as_str().parse().map_err(|error| reject(&error))
        }
        .boxed()
    }

    fn confirm<'call>(
        &'call self,
        reference: &'call str,
        credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<(), String>> {
        async move {
            let parsed: Reference = reference.parse().map_err(|error| chain(&error))?;
            let credentials = credential.map(stack_agent::runtime::engine_host::credentials);
            self.0.images().manifest(&parsed, credentials.as_ref()).await.map(drop).map_err(|error| chain(&error))
        }
        .boxed()
    }

    fn signatures<'call>(
        &'call self,
        reference: &'call str,
        image: &'call Digest,
        credential: Option<&'call RegistryCredential>,
    ) -> BoxFuture<'call, Result<Vec<Signature>, String>> {
        async move {
            let parsed: Reference = reference.parse().map_err(|error| chain(&error))?;
            let credentials = credential.map(stack_agent::runtime::engine_host::credentials);
            let found = self.0.images().signatures(&parsed, image, credentials.as_ref()).await;
            found.map_err(|error| chain(&error))
        }
        .boxed()
    }

    fn read_kept(&self, KeptContent { manifest, content }: KeptContent) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        async move {
            let images = self.0.images();
            // Lease the blob, so that it cannot be collected between download and read.
            let mut lease = images.lease_blobs();
            lease.add(&content);
            if images.blob_bytes(&content).is_none() {
                images.copy_from_peers(&manifest, &content, None).await.map_err(|error| chain(&error))?;
            }
            images.read_blob(&content, DOCUMENT_LIMIT).map_err(|error| chain(&error))
        }
        .boxed()
    }
}
