//! Multi-platform images with attestations, assembled into an index for a registry or an archive. The host stores only
//! the images.
//!
//! An attestation is a manifest whose layers are in-toto statements. Its platform is `unknown/unknown`, so no host runs
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write};

use serde_json::json;
use stack_oci::document::{
    Descriptor, Document, Index, MANIFEST_LIMIT, Manifest, OCI_CONFIGURATION, OCI_INDEX, OCI_MANIFEST, parse_document,
};
use stack_oci::{Digest, Platform, Reference};

use super::commit::CommitError;
use super::push::PushError;
use super::registry::Credentials;
use super::save::{SaveError, directory, document, header};
use super::selection::SelectError;
use super::step_format::Annotated;
use super::store::{GetError, ImageStore};
use crate::content::Lease;

const STATEMENT: &str = "application/vnd.in-toto+json";

/// An in-toto statement about an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// The URI of the predicate type.
    pub predicate_type: String,
    /// The serialized statement.
    pub text: Vec<u8>,
}

/// One image in a bundle.
#[derive(Debug, Clone)]
pub struct Bundled {
    pub platform: Platform,
    /// The manifest digest.
    pub image: Digest,
    pub statements: Vec<Statement>,
}

/// A set of images and their index.
pub struct Bundle {
    store: ImageStore,
    /// The digest of the index.
    pub digest: Digest,
    index: Vec<u8>,
    manifests: Vec<Part>,
    lease: Lease,
}

/// A manifest and the blobs it references.
struct Part {
    digest: Digest,
    media_type: String,
    text: Vec<u8>,
    blobs: BTreeSet<Digest>,
}

fn malformed(digest: &Digest) -> impl FnOnce(serde_json::Error) -> CommitError {
    let digest = digest.clone();
    move |source| stack_oci::document::DocumentError::Malformed { digest, what: "image index", source }.into()
}

impl ImageStore {
    /// Builds an index of `images`. Blocking.
    ///
    /// # Errors
    /// Fails if an image is missing or corrupt, or on an I/O error.
    pub fn bundle(&self, images: &[Bundled]) -> Result<Bundle, CommitError> {
        self.annotated_bundle(images, &BTreeMap::new())
    }

    /// Like `bundle`, but adds annotations to the index. Blocking.
    ///
    /// # Errors
    /// Fails if an image is missing or corrupt, or on an I/O error.
    pub fn annotated_bundle(
        &self,
        images: &[Bundled],
        annotations: &BTreeMap<String, String>,
    ) -> Result<Bundle, CommitError> {
        let mut lease = self.lease_blobs();
        let (mut manifests, mut descriptors, mut attestations) = (Vec::new(), Vec::new(), Vec::new());
        for Bundled { platform, image, statements } in images {
            let part = self.part(image, &mut lease)?;
            descriptors.push(descriptor(&part, Some(platform.clone()), None));
            manifests.push(part);
            if !statements.is_empty() {
                let part = self.attestation(statements, &mut lease)?;
                let notes = BTreeMap::from([
                    ("vnd.docker.reference.digest".to_owned(), image.to_string()),
                    ("vnd.docker.reference.type".to_owned(), "attestation-manifest".to_owned()),
                ]);
                let unknown = || "unknown".to_owned();
                let platform = Platform { os: unknown(), architecture: unknown(), variant: None };
                attestations.push((descriptor(&part, Some(platform), Some(notes)), part));
            }
        }
        // Clients expect attestations to come after all images.
        for (descriptor, part) in attestations {
            descriptors.push(descriptor);
            manifests.push(part);
        }
        let index = Index { schema_version: 2, media_type: Some(OCI_INDEX.to_owned()), manifests: descriptors };
        let index =
            serde_json::to_vec(&Annotated { document: &index, annotations }).map_err(malformed(&Digest::of(b"")))?;
        Ok(Bundle { store: self.clone(), digest: Digest::of(&index), index, manifests, lease })
    }

    fn part(&self, image: &Digest, lease: &mut Lease) -> Result<Part, CommitError> {
        lease.add(image);
        let text = self.read_blob(image, MANIFEST_LIMIT)?;
        let Document::Manifest(manifest) = parse_document(image, &text)? else {
            return Err(GetError::from(SelectError::Missing { text: image.to_string() }).into());
        };
        let blobs: BTreeSet<Digest> =
            manifest.layers.iter().chain([&manifest.config]).map(|found| found.digest.clone()).collect();
        blobs.iter().for_each(|blob| lease.add(blob));
        let media_type = manifest.media_type.unwrap_or_else(|| OCI_MANIFEST.to_owned());
        Ok(Part { digest: image.clone(), media_type, text, blobs })
    }

    fn attestation(&self, statements: &[Statement], lease: &mut Lease) -> Result<Part, CommitError> {
        let mut store = |text: &[u8]| {
            lease.add(&Digest::of(text));
            self.put_blob(text)
        };
        let blob = |media_type: &str, digest: Digest, size: usize, annotations| Descriptor {
            media_type: media_type.to_owned(),
            digest,
            size: size as u64,
            platform: None,
            annotations,
        };
        let mut layers = Vec::new();
        for Statement { predicate_type, text } in statements {
            let notes = BTreeMap::from([("in-toto.io/predicate-type".to_owned(), predicate_type.clone())]);
            layers.push(blob(STATEMENT, store(text)?, text.len(), Some(notes)));
        }
        let diff_ids: Vec<&Digest> = layers.iter().map(|layer| &layer.digest).collect();
        let config = json!({
            "architecture": "unknown", "os": "unknown", "config": {},
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let config = config.to_string().into_bytes();
        let config = blob(OCI_CONFIGURATION, store(&config)?, config.len(), None);
        let blobs = layers.iter().chain([&config]).map(|found| found.digest.clone()).collect();
        let manifest = Manifest { schema_version: 2, media_type: Some(OCI_MANIFEST.to_owned()), config, layers };
        let text = serde_json::to_vec(&manifest).map_err(malformed(&manifest.config.digest))?;
        let digest = store(&text)?;
        Ok(Part { digest, media_type: OCI_MANIFEST.to_owned(), text, blobs })
    }
}

fn descriptor(part: &Part, platform: Option<Platform>, annotations: Option<BTreeMap<String, String>>) -> Descriptor {
    let size = part.text.len() as u64;
    Descriptor { media_type: part.media_type.clone(), digest: part.digest.clone(), size, platform, annotations }
}

impl Bundle {
    /// Iterates over the bundle's manifests and index with their digests, index last. The manifests and their content
    /// are leased while the bundle exists. The index is not stored.
    pub fn documents(&self) -> impl Iterator<Item = (&Digest, &[u8])> {
        let manifests = self.manifests.iter().map(|part| (&part.digest, part.text.as_slice()));
        manifests.chain([(&self.digest, self.index.as_slice())])
    }

    /// The manifests and all blobs they reference.
    pub fn blobs(&self) -> impl Iterator<Item = &Digest> {
        self.manifests.iter().flat_map(|part| part.blobs.iter().chain([&part.digest]))
    }

    /// Pushes all images, then pushes the index as `name`.
    ///
    /// # Errors
    /// Fails if the registry rejects them.
    pub async fn push(&self, name: &Reference, credentials: Option<&Credentials>) -> Result<(), PushError> {
        for Part { digest, media_type, text, blobs } in &self.manifests {
            self.store.push_manifest(&name.pinned(digest), credentials, blobs, (media_type, text)).await?;
        }
        self.store.push_manifest(name, credentials, &BTreeSet::new(), (OCI_INDEX, &self.index)).await
    }

    /// Writes an OCI image layout archive. Blocking.
    ///
    /// # Errors
    /// Fails if content is corrupt or the archive cannot be written.
    pub fn write(self, names: &[Reference], to: impl Write) -> Result<(), SaveError> {
        let mut tar = tar::Builder::new(to);
        directory(&mut tar, "blobs/")?;
        directory(&mut tar, "blobs/sha256/")?;
        let mut written = BTreeSet::new();
        for Part { digest, blobs, .. } in &self.manifests {
            for blob in blobs.iter().chain([digest]).filter(|blob| written.insert((*blob).clone())) {
                let open = self.store.open_blob(blob);
                let file = open.map_err(|source| SaveError::Damaged { manifest: digest.clone(), source })?;
                let size = file.metadata()?.len();
                let mut header = header(tar::EntryType::Regular, 0o644, size);
                tar.append_data(&mut header, format!("blobs/sha256/{}", blob.hex()), file.take(size))?;
            }
        }
        let mut header = header(tar::EntryType::Regular, 0o644, self.index.len() as u64);
        tar.append_data(&mut header, format!("blobs/sha256/{}", self.digest.hex()), self.index.as_slice())?;
        let index = |name: Option<&Reference>| {
            let mut index = json!({ "mediaType": OCI_INDEX, "digest": self.digest, "size": self.index.len() });
            if let Some(name) = name {
                index["annotations"] = json!({
                    "io.containerd.image.name": name.to_string(),
                    "org.opencontainers.image.ref.name": name.tag().unwrap_or_default(),
                });
            }
            index
        };
        let all: Vec<_> = match names {
            [] => vec![index(None)],
            names => names.iter().map(|name| index(Some(name))).collect(),
        };
        let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": all });
        document(&mut tar, "index.json", &index)?;
        document(&mut tar, "oci-layout", &json!({ "imageLayoutVersion": "1.0.0" }))?;
        tar.into_inner()?.flush()?;
        drop(self.lease);
        Ok(())
    }

    /// The length of the index in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.index.len() as u64
    }
}
