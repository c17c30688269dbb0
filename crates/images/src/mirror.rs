//! Content of other registries for the cluster's registry: for all platforms, and not unpacked. The mirrors of this host are not
//! asked, because the cluster's registry may be one of them.

use super::pull::current;
use super::registry::{PullError, Session};
use super::store::ImageStore;
use super::stream::ChannelWriter;
use stack_oci::Digest;
use stack_oci::reference::{DEFAULT_TAG, Reference};

impl ImageStore {
    /// The digest of a tag at present. `None`: the registry tells it only with the manifest.
    ///
    /// # Errors
    /// When the registry cannot be reached, does not have it or does not allow it.
    pub async fn upstream_digest(&self, reference: &Reference) -> Result<Option<Digest>, PullError> {
        let session = Session::to_registry(&self.inner.registries, reference, None);
        current(&session, reference.tag().unwrap_or(DEFAULT_TAG)).await
    }

    /// A manifest or index, verified. Nothing is stored.
    ///
    /// # Errors
    /// When the registry cannot be reached, does not have it or does not allow it.
    pub async fn upstream_manifest(&self, reference: &Reference) -> Result<(Digest, Vec<u8>), PullError> {
        let asked = reference.digest().map_or(reference.tag().unwrap_or(DEFAULT_TAG), Digest::as_str);
        Session::to_registry(&self.inner.registries, reference, None).manifest(asked).await
    }

    /// The length of a blob. `None`: the registry does not state it.
    ///
    /// # Errors
    /// When the registry cannot be reached, does not have it or does not allow it.
    pub async fn upstream_blob_bytes(&self, reference: &Reference, digest: &Digest) -> Result<Option<u64>, PullError> {
        Session::to_registry(&self.inner.registries, reference, None).head_blob(digest).await
    }

    /// Sends a blob of `size` bytes to `writer`, also across broken connections. The receiver verifies it.
    ///
    /// # Errors
    /// When the registry cannot be reached, does not have it or does not allow it.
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
