//! Replicas of the cluster's images. The leader assigns the manifests that this host keeps, and missing content is
//! fetched from other hosts. A copy is a `copy/DIGEST` pin in the image store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_api::error::full_text;
use stack_api::session::CopiesNews;
use stack_images::{ImageStore, UPLOAD_PIN};
use stack_model::{Digest, ManifestSummary};
use tokio_util::sync::CancellationToken;

use crate::session::Session;

/// The prefix of the pin names.
pub const COPY: &str = "copy/";
/// Retry delay after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// Checking all copies may use at most 1/`CHECK_SHARE` of the time, so that the cost of a push does not grow with the
/// number of earlier pushes.
const CHECK_SHARE: u32 = 100;

/// The pin of a copy.
#[must_use]
pub fn pin_name(manifest: &Digest) -> String {
    format!("{COPY}{manifest}")
}

/// A copy's blobs, including the manifest itself.
#[must_use]
pub fn content(manifest: &Digest, summary: &ManifestSummary) -> BTreeSet<Digest> {
    std::iter::once(manifest).chain(summary.blobs.keys()).cloned().collect()
}

/// The copies whose content is complete.
async fn present(images: &ImageStore) -> Result<BTreeSet<Digest>, String> {
    let images = images.clone();
    let look = move || {
        let pins = images.pins().map_err(|error| full_text(&error))?;
        let whole = pins.into_iter().filter_map(|(name, pin)| {
            let digest = name.strip_prefix(COPY)?.parse().ok()?;
            pin.blobs.iter().all(|blob| images.blob_bytes(blob).is_some()).then_some(digest)
        });
        Ok(whole.collect())
    };
    stack_spawn::spawn_blocking(look).await.map_err(|error| error.to_string())?
}

/// Removes all copies except `kept` and `wanted`, and fetches missing content for `wanted` from other hosts where
/// possible.
async fn match_copies(
    images: &ImageStore,
    kept: &BTreeSet<Digest>,
    desired: &BTreeMap<Digest, ManifestSummary>,
) -> Result<(), String> {
    let failed = |error: &(dyn std::error::Error + 'static)| full_text(error);
    let pins = images.pins().map_err(|error| failed(&error))?;
    let is_wanted = |manifest: &Digest| kept.contains(manifest) || desired.contains_key(manifest);
    let is_outdated = |name: &&String| {
        name.strip_prefix(COPY).is_some_and(|manifest| !manifest.parse().is_ok_and(|manifest| is_wanted(&manifest)))
    };
    let outdated: Vec<String> = pins.keys().filter(is_outdated).cloned().collect();
    if !outdated.is_empty() {
        images.unpin(&outdated).map_err(|error| failed(&error))?;
        images.collect().await.map_err(|error| failed(&error))?;
    }
    for (manifest, summary) in desired {
        let blobs = content(manifest, summary);
        if pins.get(&pin_name(manifest)).is_none_or(|pin| pin.blobs != blobs) {
            images.pin(&pin_name(manifest), blobs.clone()).map_err(|error| failed(&error))?;
        }
        for blob in blobs.iter().filter(|blob| images.blob_bytes(blob).is_none()) {
            let bytes = summary.blobs.get(blob).copied().unwrap_or(summary.bytes);
            if let Err(error) = images.copy_from_peers(manifest, blob, Some(bytes)).await {
                tracing::warn!(error = failed(&error), %manifest, %blob, "replication of an image is not complete yet");
                break;
            }
        }
    }
    // The copy now pins the content, so drop the push's pin. Removing the image then frees its space.
    let pushed = pins.keys().filter_map(|name| name.strip_prefix(UPLOAD_PIN)?.parse::<Digest>().ok());
    let blobs = |manifest: Digest| match desired.get(&manifest) {
        Some(summary) => Some(content(&manifest, summary)),
        None => pins.get(&pin_name(&manifest)).filter(|_| kept.contains(&manifest)).map(|pin| pin.blobs.clone()),
    };
    let uploads: Vec<String> = pushed.filter_map(blobs).flatten().map(|blob| format!("{UPLOAD_PIN}{blob}")).collect();
    images.unpin(&uploads).map_err(|error| failed(&error))
}

struct Keeper {
    images: ImageStore,
    /// The copies whose content is complete.
    whole: BTreeSet<Digest>,
    /// The generation that the local copies match. If it is 0, the leader responds immediately.
    known: u64,
    next_check: Instant,
}

impl Keeper {
    async fn check(&mut self) -> Result<(), String> {
        let start = Instant::now();
        if start >= self.next_check {
            let found = present(&self.images).await?;
            if !self.whole.is_subset(&found) {
                self.known = 0;
            }
            (self.whole, self.next_check) = (found, start + start.elapsed() * CHECK_SHARE);
        }
        Ok(())
    }

    /// Returns false if a copy is still incomplete.
    async fn follow(&mut self, CopiesNews { generation, copies, dropped }: CopiesNews) -> Result<bool, String> {
        self.known = 0;
        self.whole.retain(|manifest| dropped.as_ref().is_some_and(|dropped| !dropped.contains(manifest)));
        match_copies(&self.images, &self.whole, &copies).await?;
        let is_whole = |(manifest, summary): &(&Digest, &ManifestSummary)| {
            content(manifest, summary).iter().all(|blob| self.images.blob_bytes(blob).is_some())
        };
        let completed: Vec<Digest> = copies.iter().filter(is_whole).map(|(manifest, _)| manifest.clone()).collect();
        let has_all = completed.len() == copies.len();
        self.whole.extend(completed);
        self.known = if has_all { generation } else { 0 };
        Ok(has_all)
    }

    /// Returns false if the next attempt should be delayed.
    async fn exchange(&mut self, session: &Session) -> Result<bool, String> {
        self.check().await?;
        match session.copies(self.known, self.whole.clone()).await {
            Ok(Some(update)) => self.follow(update).await,
            Ok(None) => Ok(true),
            Err(error) => {
                tracing::debug!(%error, "could not get the list of images to replicate from the leader");
                Ok(false)
            }
        }
    }
}

/// Maintains this host's copies until `stop`.
pub async fn keep(images: ImageStore, session: Arc<Session>, stop: CancellationToken) {
    let mut keeper = Keeper { images, whole: BTreeSet::new(), known: 0, next_check: Instant::now() };
    let rounds = async {
        loop {
            let exchanged = keeper.exchange(&session).await;
            if let Err(error) = &exchanged {
                tracing::warn!(error, "could not reconcile the image copies");
                keeper.next_check = Instant::now();
            }
            if exchanged != Ok(true) {
                tokio::time::sleep(RETRY).await;
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = rounds => {}
    }
}
