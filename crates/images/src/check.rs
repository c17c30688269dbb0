//! Verifies a host's image store: content against its digests, layers against their checksums, and records against
//! content. Corrupt objects can be fetched again from other hosts or the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use stack_faults::full_text;
use stack_oci::{Digest, Hasher, Reference};

use super::layer::LayerCondition;
use super::records::Records;
use super::registry::{Credentials, PullError};
use super::store::{ImageStore, Inner};
use crate::content::{StoredContent, garbage};

/// The kind of a stored object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// A blob in its transfer format.
    Blob,
    /// An unpacked layer.
    Layer,
}

/// A corrupt or missing object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub part: Part,
    pub digest: Digest,
    pub problem: String,
    /// The images that depend on the object, identified by name where possible.
    pub images: BTreeSet<String>,
    /// Whether the object was replaced with an intact copy.
    pub repaired: bool,
}

/// The result of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checked {
    /// The number of checked images.
    pub images: usize,
    /// The number of checked blobs.
    pub blobs: usize,
    /// The number of checked layers.
    pub layers: usize,
    /// Total size of unreferenced blobs.
    pub unneeded_bytes: u64,
    pub findings: Vec<Finding>,
}

/// Looks up the credentials for a registry.
pub type CredentialsLookup<'a> = &'a (dyn Fn(&Reference) -> Option<Credentials> + Send + Sync);

impl ImageStore {
    /// Reads all content and verifies its digests and checksums. Read-only.
    ///
    /// # Errors
    /// Fails if the records or directories cannot be read.
    pub async fn check(&self) -> Result<Checked, PullError> {
        let inner = Arc::clone(&self.inner);
        stack_spawn::spawn_blocking(move || inner.check()).await.map_err(|_| PullError::Interrupted)?
    }

    /// Runs the check, replaces corrupt or missing objects, and removes unreferenced ones. Objects that cannot be
    /// fetched remain in the findings.
    ///
    /// # Errors
    /// Fails if the records or directories cannot be read or written.
    pub async fn repair(&self, credentials: CredentialsLookup<'_>) -> Result<Checked, PullError> {
        let found = self.check().await?;
        if found.findings.is_empty() && found.unneeded_bytes == 0 {
            return Ok(found);
        }
        for finding in &found.findings {
            match finding.part {
                Part::Blob => self.inner.blobs.remove(&finding.digest)?,
                Part::Layer => self.inner.layers.discard(&finding.digest)?,
            }
        }
        let records = self.inner.records.all()?;
        for finding in found.findings.iter().filter(|finding| finding.part == Part::Blob) {
            self.copy_again(&records, &finding.digest).await;
        }
        let damaged: BTreeSet<&Digest> = found.findings.iter().map(|finding| &finding.digest).collect();
        for record in records.images.values() {
            let parts = [&record.manifest, &record.config].into_iter().chain(&record.layers).chain(&record.diff_ids);
            if parts.into_iter().any(|part| damaged.contains(part))
                && let Err(error) = self.fetch_again(&records, &record.manifest, credentials).await
            {
                tracing::warn!(error = full_text(&error), image = %record.manifest, "could not repair a corrupt image");
            }
        }
        self.collect().await.map_err(|error| {
            PullError::Content(crate::content::ContentError::Io {
                action: "free the space of",
                path: self.inner.layers.places()[1].to_owned(),
                source: io::Error::other(error),
            })
        })?;
        let after = self.check().await?;
        let is_left = |finding: &Finding| {
            // Do not report a missing blob if it is referenced only by a pin.
            let is_gone =
                finding.part == Part::Blob && !finding.images.is_empty() && self.blob_bytes(&finding.digest).is_none();
            is_gone || after.findings.iter().any(|left| (left.part, &left.digest) == (finding.part, &finding.digest))
        };
        let findings = found.findings.into_iter();
        let findings = findings.map(|finding| Finding { repaired: !is_left(&finding), ..finding }).collect();
        Ok(Checked { findings, unneeded_bytes: found.unneeded_bytes, ..after })
    }

    /// Fetches a pinned blob again from another host. It stays missing if no host has it.
    async fn copy_again(&self, records: &Records, blob: &Digest) {
        let copies = records.pins.iter().filter(|(_, pin)| pin.blobs.contains(blob));
        let images = copies.filter_map(|(name, _)| name.rsplit('/').next()?.parse::<Digest>().ok());
        for image in images {
            match self.copy_from_peers(&image, blob, None).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(error = full_text(&error), %image, %blob, "could not repair a corrupt replica")
                }
            }
        }
    }

    /// Fetches the missing parts of an image from its origin.
    async fn fetch_again(
        &self,
        records: &Records,
        manifest: &Digest,
        credentials: CredentialsLookup<'_>,
    ) -> Result<(), PullError> {
        let names: Vec<Reference> = records.names_of(manifest).filter_map(|name| name.parse().ok()).collect();
        // Prefer the index digest: it resolves to the same manifest, and the source host may know the image only by
        // that digest.
        let pinned = |name: &Reference| match name.digest() {
            Some(_) => name.clone(),
            None => name.pinned(manifest),
        };
        let mut outcome = Err(PullError::NoHost {
            what: manifest.to_string(),
            reason: "the image has no name, so it cannot be pulled".to_owned(),
        });
        for name in names.iter().map(pinned) {
            outcome = self.pull_anew(&name, credentials(&name).as_ref()).await.map(drop);
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }
}

impl Inner {
    fn check(&self) -> Result<Checked, PullError> {
        let records = self.records.all()?;
        let mut needed = needs(&records);
        let mut checked = Checked { images: records.images.len(), ..Checked::default() };
        let stored = StoredContent { blobs: self.blobs.list()?, layers: self.layers.list()? };
        for (name, pin) in &records.pins {
            // The remaining blobs may still be downloading.
            for blob in pin.blobs.intersection(&stored.blobs) {
                needed.entry((Part::Blob, blob.clone())).or_default().insert(name.clone());
            }
        }
        let mut found = |part, digest: &Digest, problem: String| {
            let images = needed.get(&(part, digest.clone())).cloned().unwrap_or_default();
            checked.findings.push(Finding { part, digest: digest.clone(), problem, images, repaired: false });
        };
        for blob in &stored.blobs {
            match self.digest_of(blob) {
                Ok(actual) if actual == *blob => {}
                Ok(actual) => found(Part::Blob, blob, format!("its actual digest is {actual}")),
                // Removed concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => found(Part::Blob, blob, format!("it cannot be read: {error}")),
            }
        }
        for (part, digest) in needed.keys() {
            match part {
                Part::Blob if !stored.blobs.contains(digest) => found(*part, digest, "it is missing".to_owned()),
                Part::Blob => {}
                Part::Layer => match self.layers.verify(digest) {
                    LayerCondition::Whole => {}
                    LayerCondition::Missing => found(*part, digest, "it is missing".to_owned()),
                    LayerCondition::Damaged { problem } => found(*part, digest, problem),
                },
            }
        }
        (checked.blobs, checked.layers) = (stored.blobs.len(), stored.layers.len());
        let unneeded = self.leases.while_held(|leased| garbage(stored, &records.links(), leased));
        checked.unneeded_bytes = unneeded.blobs.iter().filter_map(|blob| self.blobs.size_bytes(blob)).sum();
        Ok(checked)
    }

    fn digest_of(&self, blob: &Digest) -> io::Result<Digest> {
        let mut file = std::fs::File::open(self.blobs.path(blob))?;
        let mut hasher = Hasher::new();
        let mut piece = vec![0; 1 << 20];
        loop {
            match io::Read::read(&mut file, &mut piece)? {
                0 => return Ok(hasher.finish()),
                count => hasher.update(&piece[..count]),
            }
        }
    }
}

/// All objects referenced by images and replicas, each with the names that reference it.
fn needs(records: &Records) -> BTreeMap<(Part, Digest), BTreeSet<String>> {
    let mut needed: BTreeMap<(Part, Digest), BTreeSet<String>> = BTreeMap::new();
    for record in records.images.values() {
        let mut names: BTreeSet<String> = records.names_of(&record.manifest).map(str::to_owned).collect();
        if names.is_empty() {
            names.insert(record.manifest.to_string());
        }
        let blobs = [&record.manifest, &record.config].into_iter().chain(&record.layers).map(|blob| (Part::Blob, blob));
        for (part, digest) in blobs.chain(record.diff_ids.iter().map(|layer| (Part::Layer, layer))) {
            needed.entry((part, digest.clone())).or_default().extend(names.iter().cloned());
        }
    }
    needed
}
