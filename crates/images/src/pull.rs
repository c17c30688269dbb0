//! Pulls images. Each layer is downloaded, verified, stored, decompressed, verified again and unpacked in one pass.
//! Layers are processed concurrently, because unpacking a layer does not depend on its parent layers.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::collections::HashSet;
use std::io::{self, Read, Write as _};
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _};
use rand::seq::SliceRandom as _;

use super::arrivals::InFlightBlob;
use super::events::ImageEvent;
use super::layer::LayerError;
use super::load::MAX_CONCURRENT_LAYERS;
use super::peers::{Passed, Senders, Sources};
use super::records::{Origin, Record};
use super::registry::{Credentials, FoundImage, PullError, Session, search};
use super::selection::select;
use super::store::{Image, ImageStore, Inner};
use super::stream::{ChannelReader, channel};
use crate::content::BlobWriter;
use crate::content::store::is_disk_full;
use stack_faults::crash_point;
use stack_oci::document::{
    CONFIGURATION_LIMIT, Descriptor, Document, MANIFEST_LIMIT, choose, parse_configuration, parse_document,
};
use stack_oci::reference::{DEFAULT_TAG, Reference};
use stack_oci::{Digest, Platform};

const MAX_CHOSEN_MANIFESTS: usize = 100;

/// Maximum nesting depth of indexes.
const NESTING_LIMIT: usize = 4;

/// A progress event of a pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullProgress {
    /// The name resolved to this manifest (for an index, the one selected for this host).
    Resolved {
        digest: Digest,
        /// Total compressed size of its layers.
        total_bytes: u64,
    },
    /// The layer already exists locally.
    Present {
        /// The digest of the compressed layer.
        layer: Digest,
    },
    /// The layer is downloading.
    Transferred {
        /// The digest of the compressed layer.
        layer: Digest,
        /// Bytes received so far.
        bytes: u64,
        /// Total size in bytes.
        total_bytes: u64,
    },
    /// The layer is verified and unpacked.
    Unpacked {
        /// The digest of the compressed layer.
        layer: Digest,
    },
}

/// The sources that a pull may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Only the registry.
    Registry,
    /// Only peers in the cluster.
    Cluster,
    /// Peers first, then the registry.
    Everywhere,
}

/// Callback for pull progress.
pub type Progress<'a> = &'a (dyn Fn(PullProgress) + Send + Sync);

impl ImageStore {
    /// Resolves a name to the current digest of its manifest, or of its index for a multi-platform image. A name that
    /// includes a digest resolves without a request.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the image or denies access.
    pub async fn resolve(&self, reference: &Reference, credentials: Option<&Credentials>) -> Result<Digest, PullError> {
        if let Some(digest) = reference.digest() {
            return Ok(digest.clone());
        }
        let session = Session::new(&self.inner.registries, reference, credentials);
        let tag = reference.tag().unwrap_or(DEFAULT_TAG);
        match current(&session, tag).await? {
            Some(digest) => Ok(digest),
            None => Ok(session.manifest(tag).await?.0),
        }
    }

    /// Resolves a name to the manifest for a platform other than this host's.
    ///
    /// # Errors
    /// Fails if the registry does not have the image for that platform.
    pub async fn resolve_platform(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        platform: &Platform,
    ) -> Result<Digest, PullError> {
        // Docker Hub counts each GET of a manifest against its rate limit, but no HEAD.
        let session = Session::new(&self.inner.registries, reference, credentials);
        let name = reference.digest().map_or(reference.tag().unwrap_or(DEFAULT_TAG), Digest::as_str);
        if let Some(root) = current(&session, name).await?
            && let Some((.., chosen)) =
                self.inner.chosen_manifests.lock().iter().find(|known| known.0 == root && known.1 == *platform)
        {
            return Ok(chosen.clone());
        }
        let (root, mut text) = session.manifest(name).await?;
        let mut digest = root.clone();
        for _ in 0..=NESTING_LIMIT {
            let Document::Index(index) = parse_document(&digest, &text)? else {
                let mut known = self.inner.chosen_manifests.lock();
                known.truncate(MAX_CHOSEN_MANIFESTS - 1);
                known.insert(0, (root, platform.clone(), digest.clone()));
                return Ok(digest);
            };
            let chosen = reference.pinned(&choose(&index, platform)?.digest);
            (digest, text) = self.manifest(&chosen, credentials).await?;
        }
        Err(PullError::TooNested { what: reference.to_string() })
    }

    /// Looks up the manifest for a platform in a locally stored index. `None` if the index is not stored.
    #[must_use]
    pub fn listed_platform(&self, index: &Digest, platform: &Platform) -> Option<Digest> {
        let text = self.read_blob(index, MANIFEST_LIMIT).ok()?;
        let Document::Index(index) = parse_document(index, &text).ok()? else { return None };
        choose(&index, platform).ok().map(|chosen| chosen.digest.clone())
    }

    /// Verifies credentials against a registry.
    ///
    /// # Errors
    /// Fails if the registry rejects them or is unreachable.
    pub async fn login(&self, registry: &str, credentials: &Credentials) -> Result<(), PullError> {
        Session::of_registry(&self.inner.registries, registry, Some(credentials)).check().await
    }

    /// Searches for at most `limit` images. Uses the registry that prefixes the term, or Docker Hub.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not support search or denies access.
    pub async fn search(
        &self,
        term: &str,
        limit: u8,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<FoundImage>, PullError> {
        search(&self.inner.registries, term, limit, credentials).await
    }

    /// Fetches the raw manifest or index for a name, with its digest, without storing it.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the image or denies access.
    pub async fn manifest(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
    ) -> Result<(Digest, Vec<u8>), PullError> {
        let session = Session::new(&self.inner.registries, reference, credentials);
        let asked = reference.digest().map(|digest| digest.as_str().to_owned());
        let asked = asked.unwrap_or_else(|| reference.tag().unwrap_or(DEFAULT_TAG).to_owned());
        session.manifest(&asked).await
    }

    /// Fetches a document that an image manifest references by digest.
    ///
    /// # Errors
    /// Fails if the digest is invalid, or the registry does not have the document or denies access.
    pub async fn document(
        &self,
        reference: &Reference,
        digest: &str,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<u8>, PullError> {
        let missing = || PullError::NotFound { registry: reference.registry().to_owned(), what: digest.to_owned() };
        let digest: Digest = digest.parse().map_err(|_| missing())?;
        Session::new(&self.inner.registries, reference, credentials).blob(&digest, CONFIGURATION_LIMIT).await
    }

    /// Lists the tags of a repository, sorted.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the repository or denies access.
    pub async fn tags(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<String>, PullError> {
        let session = Session::new(&self.inner.registries, reference, credentials);
        let mut tags = session.tags().await?;
        tags.sort();
        tags.dedup();
        Ok(tags)
    }

    /// Pulls an image for this host's platform, or just records the name if the image is already stored. A stored image
    /// pinned by digest is returned without network access.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, does not have the image, denies access or sends the wrong content, if the
    /// image cannot run here, or on an I/O error. Completed layers are kept until the next removal to speed up a retry.
    pub async fn pull(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        progress: Progress<'_>,
    ) -> Result<Image, PullError> {
        let image = self
            .pull_inner(reference, credentials, Reach::Registry, false, progress)
            .await
            .map_err(PullError::detect_disk_full)?;
        self.inner.emit_transfer_event(reference, ImageEvent::Pulled);
        Ok(image)
    }

    /// Like `pull`, for an image that a task is pinned to by digest. Peers are tried before the registry, and can read
    /// the content from this host while it downloads.
    pub async fn pull_for_task(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        reach: Reach,
        progress: Progress<'_>,
    ) -> Result<Image, PullError> {
        let image = self
            .pull_inner(reference, credentials, reach, false, progress)
            .await
            .map_err(PullError::detect_disk_full)?;
        self.inner.emit_transfer_event(reference, ImageEvent::Pulled);
        Ok(image)
    }

    /// Fetches the missing parts of a pinned image that already has a record.
    pub(super) async fn pull_anew(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
    ) -> Result<Image, PullError> {
        self.pull_inner(reference, credentials, Reach::Everywhere, true, &|_| ())
            .await
            .map_err(PullError::detect_disk_full)
    }

    /// With `anew`, every part is checked even if the image has a record.
    async fn pull_inner(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        reach: Reach,
        anew: bool,
        progress: Progress<'_>,
    ) -> Result<Image, PullError> {
        if let Some(digest) = reference.digest().filter(|_| !anew)
            && let Some(image) = self.record_names(reference, digest).await?
        {
            return Ok(image);
        }
        let session = Session::new(&self.inner.registries, reference, credentials);
        let peers = self.peers().filter(|_| reach != Reach::Registry);
        let sources = Sources::new(session, peers.as_ref(), reference.digest(), reach == Reach::Cluster);
        let session = &sources.session;
        let tag = reference.tag().unwrap_or(DEFAULT_TAG);
        let mut lease = self.inner.leases.lease();
        let (mut digest, mut bytes) = match reference.digest() {
            Some(digest) => {
                lease.add(digest);
                (digest.clone(), sources.document(&self.inner, digest, MANIFEST_LIMIT, true).await?)
            }
            None => {
                // Try a cheap HEAD request first, since the tag is often unchanged.
                if let Some(digest) = current(session, tag).await?
                    && let Some(image) = self.record_names(reference, &digest).await?
                {
                    return Ok(image);
                }
                session.manifest(tag).await?
            }
        };
        let asked = digest.clone();
        let mut indexes: Vec<(Digest, Vec<u8>)> = Vec::new();
        let manifest = loop {
            lease.add(&digest);
            match parse_document(&digest, &bytes)? {
                Document::Manifest(manifest) => break manifest,
                Document::Index(_) if indexes.len() == NESTING_LIMIT => {
                    return Err(PullError::TooNested { what: reference.to_string() });
                }
                Document::Index(index) => {
                    let chosen = choose(&index, &self.inner.platform)?.digest.clone();
                    indexes.push((digest, bytes));
                    lease.add(&chosen);
                    bytes = sources.document(&self.inner, &chosen, MANIFEST_LIMIT, true).await?;
                    digest = chosen;
                }
            }
        };
        let total_bytes = manifest.layers.iter().fold(0u64, |sum, layer| sum.saturating_add(layer.size));
        progress(PullProgress::Resolved { digest: digest.clone(), total_bytes });
        crash_point!("pull.resolved");
        lease.add(&manifest.config.digest);
        let config = sources.document(&self.inner, &manifest.config.digest, CONFIGURATION_LIMIT, false).await?;
        let parsed = parse_configuration(&manifest.config.digest, &config, manifest.layers.len())?;
        let architecture = parsed.document.architecture().to_string();
        if architecture != self.inner.platform.architecture && architecture != "unknown" {
            // The reference did not point to an index, so this exact image was requested. It may still run under
            // emulation.
            tracing::warn!(%reference, architecture, "the image architecture does not match this host");
        }
        let diff_ids = parsed.diff_ids;
        let record = Record {
            manifest: digest,
            config: manifest.config.digest.clone(),
            layers: manifest.layers.iter().map(|layer| layer.digest.clone()).collect(),
            diff_ids,
            origin: Origin::Registry,
        };
        // Take the lease before checking for existing content, so that it cannot be collected afterwards.
        lease.add_record(&record);

        let mut seen = HashSet::new();
        let mut requested: Vec<_> = manifest
            .layers
            .iter()
            .zip(&record.diff_ids)
            .filter(|(layer, diff_id)| seen.insert((layer.digest.clone(), (*diff_id).clone())))
            .collect();
        if sources.shared_image().is_some() {
            // Shuffle so that hosts pulling at the same time fetch different layers and can share them.
            requested.shuffle(&mut rand::rng());
        }
        // Box the futures, because the compiler cannot otherwise prove that they are `Send`.
        let fetches: Vec<BoxFuture<'_, Result<(), PullError>>> = requested
            .into_iter()
            .map(|(layer, diff_id)| self.fetch_layer(&sources, layer, diff_id, progress).boxed())
            .collect();
        futures::stream::iter(fetches).buffer_unordered(MAX_CONCURRENT_LAYERS).try_collect::<()>().await?;

        crash_point!("pull.layers");
        let inner = Arc::clone(&self.inner);
        let names = names(reference, &asked);
        let commit = move || {
            inner.blobs.put(&config)?;
            inner.blobs.put(&bytes)?;
            for (_, bytes) in &indexes {
                inner.blobs.put(bytes)?;
            }
            let indexes: Vec<_> = indexes.into_iter().map(|(digest, _)| digest).collect();
            crash_point!("pull.documents");
            inner.records.put(&record, &names, &indexes)?;
            crash_point!("pull.recorded");
            let records = inner.records.all()?;
            let image = inner.assemble(&records, &record)?;
            drop(lease);
            tracing::info!(name = names.first(), digest = %image.digest, bytes = image.size_bytes, "image pulled");
            Ok(image)
        };
        stack_spawn::spawn_blocking(commit).await.map_err(|_| PullError::Interrupted)?
    }

    /// Records the requested name if the image is already stored.
    async fn record_names(&self, reference: &Reference, digest: &Digest) -> Result<Option<Image>, PullError> {
        let (inner, names, digest) = (Arc::clone(&self.inner), names(reference, digest), digest.clone());
        let note = move || {
            let mut records = inner.records.all()?;
            let manifest = match select(&records, digest.as_str()) {
                // Do not match by config digest, because registries do not treat it as an image reference.
                Ok(selected) if digest == selected.manifest || records.indexes.contains_key(&digest) => {
                    selected.manifest
                }
                _ => return Ok(None),
            };
            let Some(record) = records.images.get(&manifest).cloned() else { return Ok(None) };
            // Pull an unreadable image again instead of returning it.
            if let Err(error) = inner.assemble(&records, &record) {
                tracing::warn!(error = &error as &dyn std::error::Error, "pulling a corrupt image again");
                return Ok(None);
            }
            if names.iter().any(|name| records.names.get(name) != Some(&manifest)) {
                inner.records.put(&record, &names, &[])?;
                records = inner.records.all()?;
            }
            Ok(Some(inner.assemble(&records, &record)?))
        };
        stack_spawn::spawn_blocking(note).await.map_err(|_| PullError::Interrupted)?
    }

    pub(super) async fn fetch_layer(
        &self,
        sources: &Sources<'_>,
        layer: &Descriptor,
        diff_id: &Digest,
        progress: Progress<'_>,
    ) -> Result<(), PullError> {
        // Register the download before asking for a source, because peers may be directed to this host immediately.
        let arrival = sources.shared_image().map(|image| self.inner.arrivals.begin(image, &layer.digest)).map(Arc::new);
        let lock = self.inner.locks.of(diff_id);
        let held = lock.lock_owned().await;
        let (has_blob, has_layer) = (self.inner.blobs.contains(&layer.digest), self.inner.layers.contains(diff_id));
        if has_blob && has_layer {
            progress(PullProgress::Present { layer: layer.digest.clone() });
            sources.ended(&layer.digest, arrival, true);
            return Ok(());
        }
        if has_blob {
            let (inner, blob, diff_id) = (Arc::clone(&self.inner), layer.digest.clone(), diff_id.clone());
            let unpack = move || {
                let _held = held;
                let mut content = inner.blobs.open_blob(&blob)?;
                Ok::<_, PullError>(inner.layers.publish(inner.layers.unpack(&mut content, &diff_id)?)?)
            };
            stack_spawn::spawn_blocking(unpack).await.map_err(|_| PullError::Interrupted)??;
        } else {
            let mut held = Some(held);
            let mut passed = Passed::default();
            let diff_id = (!has_layer).then_some(diff_id);
            loop {
                let (senders, outcome) =
                    self.transfer_layer(sources, layer, diff_id, (&passed, &arrival), &mut held, progress).await;
                match outcome {
                    Ok(()) => break,
                    // Mirrors and peers may send corrupt content, so try the next source.
                    Err(PullError::DigestMismatch { .. })
                        if sources.pass_over(&layer.digest, &senders, &mut passed) => {}
                    Err(error) => {
                        sources.ended(&layer.digest, None, false);
                        return Err(error);
                    }
                }
            }
        }
        sources.ended(&layer.digest, arrival, true);
        progress(PullProgress::Unpacked { layer: layer.digest.clone() });
        Ok(())
    }

    /// Makes one attempt to download a layer, and unpacks it if a diff id is given. Also returns the sources used.
    async fn transfer_layer(
        &self,
        sources: &Sources<'_>,
        layer: &Descriptor,
        diff_id: Option<&Digest>,
        (passed, arrival): (&Passed, &Option<Arc<InFlightBlob>>),
        held: &mut Option<tokio::sync::OwnedMutexGuard<()>>,
        progress: Progress<'_>,
    ) -> (Senders, Result<(), PullError>) {
        let (writer, reader) = channel();
        let (inner, blob, diff_id) = (Arc::clone(&self.inner), layer.digest.clone(), diff_id.cloned());
        let arrival = arrival.clone();
        let guard = held.take();
        // Move the lock into the blocking task, so that it is held until the task ends even if this future is dropped.
        let store = stack_spawn::spawn_blocking(move || {
            let outcome = inner.store_layer(reader, &blob, diff_id.as_ref(), arrival.as_deref());
            (outcome, guard)
        });
        let reported = |bytes| {
            progress(PullProgress::Transferred { layer: layer.digest.clone(), bytes, total_bytes: layer.size });
        };
        let (senders, transferred) = sources.transfer((&layer.digest, layer.size), passed, writer, &reported).await;
        let stored = match store.await {
            Ok((stored, guard)) => {
                *held = guard;
                stored
            }
            Err(_) => return (senders, Err(PullError::Interrupted)),
        };
        let outcome = match (transferred, stored) {
            (Ok(()), Ok(())) => Ok(()),
            (Ok(()), Err(StoreFailure::WrongDigest { actual })) => {
                let registry = sources.shown(&senders);
                Err(PullError::DigestMismatch { registry, expected: layer.digest.clone(), actual })
            }
            // The receiver failed first, so report its error.
            (Ok(()) | Err(PullError::Interrupted), Err(StoreFailure::Other(error))) => Err(error),
            (Err(error), _) => Err(error),
        };
        (senders, outcome)
    }
}

/// Resolves a tag with a HEAD request. Returns `None` if the manifest must be fetched to get the digest.
pub(super) async fn current(session: &Session<'_>, tag: &str) -> Result<Option<Digest>, PullError> {
    match session.head_manifest(tag).await {
        Err(error @ PullError::Registry { .. }) if !error.is_retryable() => Ok(None),
        // The registry explains its rate limit in the response body, which requires a GET.
        Err(error) if error.is_prompt_rate_limit() => Ok(None),
        response => response,
    }
}

/// Why a downloaded layer was not stored.
pub(super) enum StoreFailure {
    WrongDigest { actual: Digest },
    Other(PullError),
}

impl<E: Into<PullError>> From<E> for StoreFailure {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

impl Inner {
    /// Stores a layer as it downloads, and unpacks it if a diff id is given.
    pub(super) fn store_layer(
        &self,
        reader: ChannelReader,
        blob: &Digest,
        diff_id: Option<&Digest>,
        arrival: Option<&InFlightBlob>,
    ) -> Result<(), StoreFailure> {
        let writer = self.blobs.writer()?;
        if let Some(arrival) = arrival {
            arrival.restart(writer.reopen()?);
        }
        let mut tee = Tee { reader, writer, write_error: None, arrival };
        let unpacked = diff_id.map(|diff_id| self.layers.unpack(&mut tee, diff_id));
        // Read to EOF even if unpacking failed, to find out whether the cause is a digest mismatch.
        let drained = io::copy(&mut tee, &mut io::sink());
        if let Some(error) = tee.write_error {
            let full = if is_disk_full(&error) { PullError::DiskFull } else { LayerError::from_write(error).into() };
            return Err(StoreFailure::Other(full));
        }
        if let Err(error) = drained {
            return Err(LayerError::from_write(error).into());
        }
        let actual = tee.writer.digest();
        if actual != *blob {
            return Err(StoreFailure::WrongDigest { actual });
        }
        let unpacked = unpacked.transpose()?;
        self.blobs.commit(tee.writer, Some(blob))?;
        if let Some(layer) = unpacked {
            self.layers.publish(layer)?;
        }
        Ok(())
    }
}

/// A reader that copies the data to a blob writer.
struct Tee<'a> {
    reader: ChannelReader,
    writer: BlobWriter,
    write_error: Option<io::Error>,
    /// Notified of each chunk.
    arrival: Option<&'a InFlightBlob>,
}

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.write_error.is_some() {
            return Err(io::Error::other("could not store the received data"));
        }
        let count = self.reader.read(buffer)?;
        if let Err(error) = self.writer.write_all(&buffer[..count]) {
            self.write_error = Some(error);
            return Err(io::Error::other("could not store the received data"));
        }
        if let Some(arrival) = self.arrival {
            arrival.received(self.writer.bytes());
        }
        Ok(count)
    }
}

/// The names to record for a pulled image: its tag and the requested digest.
fn names(reference: &Reference, asked: &Digest) -> Vec<String> {
    reference.tagged_name().into_iter().chain([format!("{}@{asked}", reference.name())]).collect()
}
