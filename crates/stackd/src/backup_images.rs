//! Cluster images in a backup. The backup contains the state and a newline, followed by the blobs, each as a `DIGEST
//! SIZE` line and its content. Images from other registries are omitted.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::{Json, Router};
use futures::{StreamExt as _, TryStreamExt as _};
use stack_agent::Loaded;
use stack_agent::images::copies::{content, pin_name};
use stack_api::ErrorCode;
use stack_api::backups::RestoredImagesView;
use stack_api::routes::operations;
use stack_backup::ByteStream;
use stack_controller::controller::Controller;
use stack_controller::http::guard;
use stack_controller::recovery::{document, state_of};
use stack_controller::service::{Context, Failure, Snapshot, cluster_images};
use stack_images::{ImageStore, UPLOAD_PIN, Wanted};
use stack_model::Digest;
use stack_planner::images::{self, NewManifest};
use stack_routing::handle;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::daemon::chain;

const CHUNK_BYTES: usize = 256 << 10;
const MAX_HEADER_BYTES: u64 = 200;

/// Backs up and restores the cluster's images on a controller.
#[derive(Clone)]
pub struct ClusterImages {
    /// Provides the image names and the hosts that have each image.
    pub controller: Arc<Controller>,
    /// This host's image store.
    pub store: ImageStore,
    /// Fetches content from other hosts.
    pub loaded: Loaded,
}

fn internal(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(ErrorCode::Internal, chain(error))
}

impl ClusterImages {
    /// The routes for operators.
    pub fn router(self) -> Router {
        let read = async |State(images): State<Self>| {
            images.controller.store().read_barrier().await?;
            let (_, stream) = images.backup().await.map_err(|error| internal(&error))?;
            Ok::<_, Failure>(Body::from_stream(stream))
        };
        let write = async |State(images): State<Self>, context: Context, body: Body| {
            let blobs = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
            images.restore(&context, blobs).await.map(|manifests| Json(RestoredImagesView { manifests }))
        };
        let endpoints =
            [handle(operations::CLUSTER_BACKUP_WITH_IMAGES, read), handle(operations::RESTORE_IMAGES, write)];
        let guarded =
            endpoints.map(|endpoint| guard::with_context(endpoint.with_state(self.clone()), self.controller.service()));
        stack_routing::router(guarded)
    }

    /// The state and the blobs of its images, with their approximate size.
    pub async fn backup(&self) -> io::Result<(u64, ByteStream)> {
        let backup = document(self.controller.store()).await.map_err(io::Error::other)?;
        let state = Arc::new(state_of(&backup).map_err(io::Error::other)?);
        let mut blobs: BTreeMap<Digest, (Digest, u64)> = BTreeMap::new();
        if state.reconciliation.is_some() && images::own(&state).any(|(.., stored)| stored.holders.is_empty()) {
            let reason = "the cluster was restored, and some of its images have not been reported by any host yet: see \
                 `stack doctor`";
            return Err(io::Error::other(reason));
        }
        // An image that is already lost must not block all future backups. `stack doctor` reports it.
        for (_, digest, stored) in images::own(&state).filter(|(.., stored)| !stored.holders.is_empty()) {
            let sizes = stored.summary.blobs.iter().chain([(digest, &stored.summary.bytes)]);
            blobs.extend(sizes.map(|(blob, size)| (blob.clone(), (digest.clone(), *size))));
        }
        let mut head = serde_json::to_vec(&backup)?;
        head.push(b'\n');
        let size = blobs.values().map(|(_, size)| size + MAX_HEADER_BYTES).fold(head.len() as u64, u64::saturating_add);
        let images = self.clone();
        let blobs = futures::stream::iter(blobs).then(move |(blob, (image, size))| {
            let (images, state) = (images.clone(), Arc::clone(&state));
            async move {
                let header = Ok(Bytes::from(format!("{blob} {size}\n")));
                let content = images.open(&state, Wanted { image, blob: blob.clone() }).await?;
                Ok::<_, io::Error>(futures::stream::iter([header]).chain(verified(content, blob)))
            }
        });
        Ok((size, futures::stream::iter([Ok(head.into())]).chain(blobs.try_flatten()).boxed()))
    }

    async fn open(&self, state: &stack_planner::State, requested: Wanted) -> io::Result<ByteStream> {
        if let Ok(file) = self.store.open_blob(&requested.blob) {
            return Ok(ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES).boxed());
        }
        let holders = images::holders(state, &requested.image, &requested.blob).unwrap_or_default();
        for node in holders.iter().filter(|node| state.is_up(**node)).filter_map(|node| state.nodes.get(node)) {
            match self.loaded.sharing().read_from((node.id, node.address), &requested, 0).await {
                Ok(stream) => return Ok(stream),
                Err(error) => {
                    tracing::warn!(
                        error = stack_faults::full_text(&error),
                        node = node.name,
                        "could not fetch an image from a host for a backup"
                    )
                }
            }
        }
        Err(io::Error::other(format!("no live host has the image {}", requested.image)))
    }

    /// Stores the blobs that the state's images need. Returns the number of manifests that this host has afterwards.
    async fn restore(&self, context: &Context, mut blobs: impl AsyncBufRead + Unpin) -> Result<usize, Failure> {
        let Snapshot { state, node, .. } = context.snapshot().await?;
        let manifests: Vec<_> =
            images::own(&state).map(|(name, digest, stored)| (name, digest, &stored.summary)).collect();
        let mut lease = self.store.lease_blobs();
        while let Some((digest, size)) = header(&mut blobs).await? {
            lease.add(&digest);
            self.receive(&mut blobs, &digest, size).await?;
        }
        let mut restored = 0;
        for (repository, digest, summary) in manifests {
            let blobs = content(digest, summary);
            if blobs.iter().any(|blob| self.store.blob_bytes(blob).is_none()) {
                continue;
            }
            // As after a push, the first pin protects the content until the leader assigns it to this host.
            for pin in [format!("{UPLOAD_PIN}{digest}"), pin_name(digest)] {
                self.store.pin(&pin, blobs.clone()).map_err(|error| internal(&error))?;
            }
            let (repository, digest, summary) = (repository.clone(), digest.clone(), Arc::clone(summary));
            let new = NewManifest { repository, tag: None, digest, summary, node, only_new: false, build: None };
            cluster_images::restore(context, new).await?;
            restored += 1;
        }
        Ok(restored)
    }

    async fn receive(
        &self,
        blobs: &mut (impl AsyncBufRead + Unpin),
        digest: &Digest,
        size: u64,
    ) -> Result<(), Failure> {
        let mut writer = self.store.write_blob().map_err(|error| internal(&error))?;
        let mut content = blobs.take(size);
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            if (&mut content).take(CHUNK_BYTES as u64).read_to_end(&mut chunk).await.map_err(|error| damaged(&error))?
                == 0
            {
                break;
            }
            let written = stack_spawn::spawn_blocking(move || writer.write_all(&chunk).map(|()| writer)).await;
            writer = written.map_err(|error| internal(&error))?.map_err(|error| internal(&error))?;
        }
        let (store, digest) = (self.store.clone(), digest.clone());
        let committed = stack_spawn::spawn_blocking(move || store.commit_blob(writer, &digest)).await;
        committed.map_err(|error| internal(&error))?.map_err(|error| damaged(&error))
    }
}

fn damaged(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(ErrorCode::Unprocessable, format!("cannot store the images from the backup: {}", chain(error)))
}

/// Reads the digest and size of the next blob. `None` at EOF.
async fn header(blobs: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<(Digest, u64)>, Failure> {
    let mut line = String::new();
    if blobs.take(MAX_HEADER_BYTES).read_line(&mut line).await.map_err(|error| damaged(&error))? == 0 {
        return Ok(None);
    }
    let parts = line.strip_suffix('\n').and_then(|line| line.split_once(' '));
    let parsed = parts.and_then(|(digest, size)| Some((digest.parse().ok()?, size.parse().ok()?)));
    parsed.map(Some).ok_or_else(|| damaged(&io::Error::other("expected the digest and the size of a blob")))
}

/// Fails the stream on a digest mismatch, so that a backup never contains a corrupt blob.
fn verified(content: ByteStream, expected: Digest) -> ByteStream {
    let state = (content, stack_model::Hasher::new(), expected);
    let checked = futures::stream::try_unfold(state, async |(mut content, mut hasher, expected)| {
        let Some(chunk) = content.try_next().await? else {
            let damaged = io::Error::other(format!("the blob {expected} is corrupt: run `stack image fsck`"));
            return if hasher.finish() == expected { Ok(None) } else { Err(damaged) };
        };
        hasher.update(&chunk);
        Ok(Some((chunk, (content, hasher, expected))))
    });
    checked.boxed()
}
