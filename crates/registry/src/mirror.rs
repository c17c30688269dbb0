//! Pull-through cache for upstream registries. Images are fetched on demand, stored, and served locally when the
//! upstream is unavailable.
//!
//! Cached images are retained by pins, which are the only state that survives a restart: `mirror/NAME:TAG` holds a
//! tag's digest, and `mirror/NAME@DIGEST` holds a manifest and its content. A manifest is added to the catalogue once
//! all its content is stored. For an index, only the requested manifests are added.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_faults::full_text;
use stack_images::{PullError, RecordError, Reference};
use stack_oci::document::MANIFEST_LIMIT;
use stack_oci::{Digest, ManifestSummary};

use crate::catalogue::{Found, Target};
use crate::download::Downloads;
use crate::error::Rejection;
use crate::registry::Inner;
use crate::upstream::{Source, places};

/// Name prefix of mirror pins.
const PIN: &str = "mirror/";
/// How long a tag lookup is cached.
const TAG_TTL: Duration = Duration::from_secs(60);
/// Upstream timeout when a cached copy is available.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unused image is kept, in seconds.
const UNUSED_TTL: u64 = 7 * 24 * 60 * 60;
/// Interval for renewing the pin of an image in use, in seconds.
const RENEW_INTERVAL: u64 = 24 * 60 * 60;

/// An upstream tag.
struct Tag {
    digest: Digest,
    /// Time of the last upstream lookup.
    checked: Option<Instant>,
    used: bool,
}

/// An upstream manifest.
struct Stored {
    summary: ManifestSummary,
    /// What was last published to the catalogue: the manifests of an index, and the tags.
    published: Option<(BTreeSet<Digest>, BTreeSet<String>)>,
    used: bool,
}

#[derive(Default)]
struct Repository {
    tags: BTreeMap<String, Tag>,
    manifests: BTreeMap<Digest, Stored>,
}

/// This host's cache of upstream content.
#[derive(Default)]
pub(crate) struct Mirror {
    /// Keyed by catalogue name.
    repositories: Mutex<BTreeMap<String, Repository>>,
    /// The source and size of each blob.
    blobs: Mutex<HashMap<Digest, (Source, u64)>>,
    /// One lock per request key, to deduplicate concurrent requests.
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    pub(crate) downloads: Arc<Downloads>,
}

fn refused(error: &PullError) -> Rejection {
    Rejection::Unavailable(full_text(error))
}

impl Mirror {
    fn turn(&self, question: String) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&question).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(question, Arc::downgrade(&turn));
        turn
    }

    /// The source and size of a blob.
    pub(crate) fn blob(&self, digest: &Digest) -> Option<(Source, u64)> {
        self.blobs.lock().get(digest).cloned()
    }

    fn manifest(&self, name: &str, digest: &Digest) -> Option<Found> {
        let mut repositories = self.repositories.lock();
        let stored = repositories.get_mut(name)?.manifests.get_mut(digest)?;
        stored.used = true;
        Some(Found { digest: digest.clone(), summary: stored.summary.clone() })
    }

    /// A cached tag and whether it is still fresh.
    fn tag(&self, name: &str, tag: &str) -> Option<(Digest, bool)> {
        let mut repositories = self.repositories.lock();
        let tag = repositories.get_mut(name)?.tags.get_mut(tag)?;
        tag.used = true;
        Some((tag.digest.clone(), tag.checked.is_some_and(|checked| checked.elapsed() < TAG_TTL)))
    }

    fn note_tag(&self, name: &str, tag: &str, digest: &Digest, checked: Option<Instant>) {
        let tag = (tag.to_owned(), Tag { digest: digest.clone(), checked, used: checked.is_some() });
        self.repositories.lock().entry(name.to_owned()).or_default().tags.extend([tag]);
    }

    fn note_manifest(&self, source: &Source, found: &Found, used: bool) {
        let content = found.summary.blobs.iter().map(|(digest, size)| (digest.clone(), (source.clone(), *size)));
        self.blobs.lock().extend(content);
        let mut repositories = self.repositories.lock();
        let manifests = &mut repositories.entry(source.name()).or_default().manifests;
        manifests.entry(found.digest.clone()).or_insert_with(|| Stored {
            summary: found.summary.clone(),
            published: None,
            used,
        });
    }

    /// A repository's pending catalogue updates: complete manifests first, then the indexes that list them.
    fn pending_updates(&self, name: &str, is_here: impl Fn(&Digest) -> bool) -> Vec<(Found, BTreeSet<String>)> {
        let repositories = self.repositories.lock();
        let Some(Repository { tags, manifests }) = repositories.get(name) else { return Vec::new() };
        let is_complete =
            |stored: &Stored| stored.summary.manifests.is_empty() && stored.summary.blobs.keys().all(&is_here);
        let complete: BTreeSet<_> =
            manifests.iter().filter(|(_, stored)| is_complete(stored)).map(|(digest, _)| digest).collect();
        let mut pending_updates = Vec::new();
        for is_index in [false, true] {
            for (digest, stored) in
                manifests.iter().filter(|(_, stored)| stored.summary.manifests.is_empty() != is_index)
            {
                let parts: BTreeSet<_> =
                    stored.summary.manifests.iter().filter(|part| complete.contains(part)).cloned().collect();
                if if is_index { parts.is_empty() } else { !complete.contains(digest) } {
                    continue;
                }
                let names: BTreeSet<_> =
                    tags.iter().filter(|(_, tag)| tag.digest == *digest).map(|(tag, _)| tag.clone()).collect();
                if stored.published.as_ref() != Some(&(parts.clone(), names.clone())) {
                    let summary = ManifestSummary { manifests: parts, ..stored.summary.clone() };
                    pending_updates.push((Found { digest: digest.clone(), summary }, names));
                }
            }
        }
        pending_updates
    }

    fn mark_published(&self, name: &str, found: &Found, tags: BTreeSet<String>) {
        let mut repositories = self.repositories.lock();
        let stored = repositories.get_mut(name).and_then(|found_in| found_in.manifests.get_mut(&found.digest));
        if let Some(stored) = stored {
            stored.published = Some((found.summary.manifests.clone(), tags));
        }
    }
}

impl Inner {
    /// Restores the mirror state from its pins.
    pub(crate) fn read_mirror(&self) -> Result<(), RecordError> {
        for (name, pin) in self.store.pins()? {
            let Some(name) = name.strip_prefix(PIN) else { continue };
            if let Some((name, digest)) = name.rsplit_once('@') {
                let source = places(name, None, &self.settings.upstreams).source;
                let digest = digest.parse::<Digest>().ok();
                let (Some(source), Some(digest)) = (source, digest) else { continue };
                // A corrupt manifest is fetched again on demand.
                let text = self.store.read_blob(&digest, MANIFEST_LIMIT).ok();
                let summary = text.and_then(|text| ManifestSummary::read(None, &text).ok());
                if let Some(summary) = summary {
                    self.mirror.note_manifest(&source, &Found { digest, summary }, false);
                }
            } else if let (Some((name, tag)), Some(digest)) = (name.rsplit_once(':'), pin.blobs.first()) {
                self.mirror.note_tag(name, tag, digest, None);
            }
        }
        Ok(())
    }

    /// Gets an upstream manifest, falling back to the cached one if the upstream is unavailable.
    pub(crate) async fn mirrored(
        self: &Arc<Self>,
        source: &Source,
        target: &Target,
    ) -> Result<Option<Found>, Rejection> {
        let name = source.name();
        let tag = match target {
            Target::Digest(digest) => return self.mirrored_digest(source, digest).await,
            Target::Tag(tag) => tag,
        };
        let Some(reference) = source.tagged(tag) else { return Ok(None) };
        let turn = self.mirror.turn(reference.to_string());
        let _turn = turn.lock().await;
        let (stored, is_current) = match self.mirror.tag(&name, tag) {
            Some((digest, is_current)) => (self.known(&name, &Target::Digest(digest)).await, is_current),
            // Another host may have the manifest.
            None => (self.known(&name, target).await, false),
        };
        if is_current && stored.is_some() {
            return Ok(stored);
        }
        let asked = self.ask(source, &reference, stored.as_ref());
        let response = match &stored {
            Some(_) => tokio::time::timeout(TIMEOUT, asked).await.unwrap_or(Err(PullError::Interrupted)),
            None => asked.await,
        };
        let found = match (response, stored) {
            (Ok(found), _) => found,
            (Err(error), Some(stored)) if error.is_retryable() => {
                tracing::warn!(%reference, reason = full_text(&error), "the upstream registry is not responding; serving the cached image");
                stored
            }
            (Err(PullError::NotFound { .. } | PullError::Unauthorized { .. } | PullError::Denied { .. }), _) => {
                return Ok(None);
            }
            (Err(error), _) => return Err(refused(&error)),
        };
        self.keep_tag(&name, tag, &found.digest).await?;
        Ok(Some(found))
    }

    async fn mirrored_digest(self: &Arc<Self>, source: &Source, digest: &Digest) -> Result<Option<Found>, Rejection> {
        let Some(reference) = source.pinned(digest) else { return Ok(None) };
        let turn = self.mirror.turn(reference.to_string());
        let _turn = turn.lock().await;
        if let Some(found) = self.known(&source.name(), &Target::Digest(digest.clone())).await {
            return Ok(Some(found));
        }
        match self.fetch(source, &reference).await {
            Ok(found) => Ok(Some(found)),
            Err(PullError::NotFound { .. } | PullError::Unauthorized { .. } | PullError::Denied { .. }) => Ok(None),
            Err(error) => Err(refused(&error)),
        }
    }

    /// The size of an upstream blob whose manifest this host has not seen.
    pub(crate) async fn mirrored_blob_bytes(&self, source: &Source, digest: &Digest) -> Result<Option<u64>, Rejection> {
        let Some(reference) = source.pinned(digest) else { return Ok(None) };
        match self.store.upstream_blob_bytes(&reference, digest).await {
            Err(PullError::NotFound { .. } | PullError::Unauthorized { .. } | PullError::Denied { .. }) => Ok(None),
            found => found.map_err(|error| refused(&error)),
        }
    }

    /// Looks up a manifest on this host or in the cluster.
    async fn known(&self, name: &str, target: &Target) -> Option<Found> {
        if let Target::Digest(digest) = target
            && let Some(found) = self.mirror.manifest(name, digest)
            && self.store.blob_bytes(digest).is_some()
        {
            return Some(found);
        }
        // If the cluster is unavailable, fall back to the upstream.
        self.catalogue.find(name, target).await.ok().flatten()
    }

    /// Resolves a tag upstream. The manifest is fetched only if it differs from `stored`.
    async fn ask(
        self: &Arc<Self>,
        source: &Source,
        reference: &Reference,
        stored: Option<&Found>,
    ) -> Result<Found, PullError> {
        match (self.store.upstream_digest(reference).await?, stored) {
            (Some(digest), Some(stored)) if digest == stored.digest => Ok(stored.clone()),
            (Some(digest), _) => self.fetch(source, &reference.pinned(&digest)).await,
            (None, _) => self.fetch(source, reference).await,
        }
    }

    /// Fetches and stores a manifest.
    async fn fetch(self: &Arc<Self>, source: &Source, reference: &Reference) -> Result<Found, PullError> {
        let (digest, text) = self.store.upstream_manifest(reference).await?;
        let summary = ManifestSummary::read(None, &text).map_err(|error| PullError::Registry {
            registry: reference.registry().to_owned(),
            what: reference.to_string(),
            status: 200,
            detail: full_text(&error),
        })?;
        let found = Found { digest, summary };
        let mut content: BTreeSet<_> = found.summary.blobs.keys().cloned().collect();
        content.insert(found.digest.clone());
        let (inner, pin) = (Arc::clone(self), format!("{PIN}{}@{}", source.name(), found.digest));
        let work = move || {
            inner.change_pins(|| inner.store.pin(&pin, content))?;
            inner.store.put_blob(&text).map_err(PullError::from)
        };
        stack_spawn::spawn_blocking(work).await.map_err(|_| PullError::Interrupted)??;
        self.mirror.note_manifest(source, &found, true);
        tracing::info!(%reference, digest = %found.digest, "cached a manifest from an upstream registry");
        Ok(found)
    }

    async fn keep_tag(self: &Arc<Self>, name: &str, tag: &str, digest: &Digest) -> Result<(), Rejection> {
        let is_known = self.mirror.tag(name, tag).is_some_and(|(known, _)| known == *digest);
        self.mirror.note_tag(name, tag, digest, Some(Instant::now()));
        if !is_known {
            let (inner, pin, blobs) =
                (Arc::clone(self), format!("{PIN}{name}:{tag}"), BTreeSet::from([digest.clone()]));
            stack_spawn::spawn_blocking(move || inner.change_pins(|| inner.store.pin(&pin, blobs))).await??;
            // The manifest's content may already be fully stored, so try to publish it now.
            let (inner, name) = (Arc::clone(self), name.to_owned());
            stack_spawn::spawn(async move { inner.publish(&name).await });
        }
        Ok(())
    }

    /// Publishes complete manifests to the catalogue.
    pub(crate) async fn publish(&self, name: &str) {
        let turn = self.mirror.turn(format!("tell {name}"));
        let _turn = turn.lock().await;
        for (found, tags) in self.mirror.pending_updates(name, |digest| self.store.blob_bytes(digest).is_some()) {
            let all: Vec<_> = tags.iter().map(|tag| Some(tag.as_str())).collect();
            let mut published = Ok(());
            for tag in if all.is_empty() { vec![None] } else { all } {
                published = published.and(self.catalogue.put(name, tag, &found, true).await.map(drop));
            }
            match published {
                Ok(()) => self.mirror.mark_published(name, &found, tags),
                // Publishing is retried when the next blob or tag is stored.
                Err(error) => {
                    tracing::warn!(name, error = full_text(&error), "could not publish a mirrored image to the cluster")
                }
            }
        }
    }

    /// Renews the pins of images in use and releases the rest. Returns whether any were released. The caller holds the
    /// pin lock.
    pub(crate) fn expire_mirror(&self, now: u64) -> Result<bool, RecordError> {
        let mut over = Vec::new();
        for (full, pin) in self.store.pins()? {
            let Some(name) = full.strip_prefix(PIN) else { continue };
            let age = now.saturating_sub(pin.at);
            if age < RENEW_INTERVAL {
                continue;
            }
            let mut repositories = self.mirror.repositories.lock();
            let is_used = if let Some((name, digest)) = name.rsplit_once('@') {
                let manifests = repositories.get_mut(name).map(|found| &mut found.manifests);
                let found =
                    manifests.zip(digest.parse().ok()).and_then(|(all, digest): (_, Digest)| all.get_mut(&digest));
                found.is_some_and(|found| std::mem::take(&mut found.used))
            } else {
                let found = name.rsplit_once(':').and_then(|(name, tag)| repositories.get_mut(name)?.tags.get_mut(tag));
                found.is_some_and(|found| std::mem::take(&mut found.used))
            };
            drop(repositories);
            if is_used {
                self.store.pin(&full, pin.blobs)?;
            } else if age >= UNUSED_TTL {
                over.push(full);
            }
        }
        self.store.unpin(&over)?;
        if !over.is_empty() {
            self.mirror.repositories.lock().clear();
            self.mirror.blobs.lock().clear();
            self.read_mirror()?;
        }
        Ok(!over.is_empty())
    }
}
