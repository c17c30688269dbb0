//! Fetches content from upstream registries for the cluster's registry, for all platforms and without unpacking. This
//! host's mirrors are bypassed, because the cluster's registry may be one of them.

use super::pull::current;
use super::registry::{PullError, Session};
use super::store::ImageStore;
use super::stream::ChannelWriter;
use stack_oci::Digest;
use stack_oci::reference::{DEFAULT_TAG, Reference};

impl ImageStore {
    /// Returns the current digest of a tag, or `None` if the registry only reports the digest when the manifest is
    /// fetched.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the tag or denies access.
    pub async fn upstream_digest(&self, reference: &Reference) -> Result<Option<Digest>, PullError> {
        let session = Session::to_registry(&self.inner.registries, reference, None);
        current(&session, reference.tag().unwrap_or(DEFAULT_TAG)).await
    }

    /// Fetches and verifies a manifest or index without storing it.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the manifest or denies access.
    pub async fn upstream_manifest(&self, reference: &Reference) -> Result<(Digest, Vec<u8>), PullError> {
        let asked = reference.digest().map_or(reference.tag().unwrap_or(DEFAULT_TAG), Digest::as_str);
        Session::to_registry(&self.inner.registries, reference, None).manifest(asked).await
    }

    /// The size of a blob. `None` if the registry does not report it.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the blob or denies access.
    pub async fn upstream_blob_bytes(&self, reference: &Reference, digest: &Digest) -> Result<Option<u64>, PullError> {
        Session::to_registry(&self.inner.registries, reference, None).head_blob(digest).await
    }

    /// Streams a blob of `size` bytes to `writer`, resuming after dropped connections. The caller must verify it.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the blob or denies access.
    pub async fn upstream_blob(
        &self,
        reference: &Reference,
        digest: &Digest,
        size: u64,
        writer: ChannelWriter,
    ) -> Result<(), PullError> {
        let session = Session::to_registry(&self.inner.registries, reference, None);
        session.transfer(digest, size, (0, 0), writer, &|_| ()).await.map(drop)
    }
}
