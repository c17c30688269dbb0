//! Pure. The parts of a manifest that a registry needs: the content that it references, and its referrer metadata.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::digest::Digest;
use crate::document::{DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST};

/// Maximum references per manifest.
const MAX_REFERENCES: usize = 4096;

/// The metadata of a manifest, index or artifact in a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ManifestSummary {
    pub media_type: String,
    /// Its length in bytes.
    pub bytes: u64,
    /// The configuration and layers, with their sizes in bytes. Foreign layers are omitted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub blobs: BTreeMap<Digest, u64>,
    /// The manifests of an index.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub manifests: BTreeSet<Digest>,
    /// The subject manifest, which this manifest describes or signs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Digest>,
    /// The artifact type, defaulting to the configuration's media type.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// The annotations. Only kept if the manifest has a subject.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Why a registry rejects a manifest.
#[derive(Debug, thiserror::Error)]
pub enum SummaryError {
    #[error("it is not a valid manifest")]
    Malformed(#[from] serde_json::Error),
    #[error("manifests of schema {0} are not supported; push the image with a current client")]
    Schema(u32),
    #[error("the manifest's media type is `{stated}`, but the request specifies `{requested}`")]
    OtherType { stated: String, requested: String },
    #[error("`{0}` is not a manifest media type")]
    UnknownType(String),
    #[error("it references more than {MAX_REFERENCES} documents and layers")]
    TooMany,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Text {
    #[serde(default)]
    schema_version: Option<u32>,
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<Reference>,
    #[serde(default)]
    layers: Vec<Reference>,
    manifests: Option<Vec<Reference>>,
    subject: Option<Reference>,
    #[serde(default)]
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reference {
    #[serde(default)]
    media_type: String,
    digest: Digest,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    urls: Option<Vec<String>>,
}

impl ManifestSummary {
    /// Parses a manifest. `requested` is the media type of the upload request.
    pub fn read(requested: Option<&str>, text: &[u8]) -> Result<Self, SummaryError> {
        let Text { schema_version, media_type, artifact_type, config, layers, manifests, subject, annotations } =
            serde_json::from_slice(text)?;
        if let Some(version) = schema_version.filter(|version| *version != 2) {
            return Err(SummaryError::Schema(version));
        }
        let stated = media_type.filter(|stated| !stated.is_empty());
        // Ignore parameters such as `charset`.
        let requested = requested.map(|requested| requested.split(';').next().unwrap_or_default().trim());
        let requested = requested.filter(|requested| !requested.is_empty() && *requested != "application/json");
        let media_type = match (stated, requested) {
            (Some(stated), Some(requested)) if stated != requested => {
                return Err(SummaryError::OtherType { stated, requested: requested.to_owned() });
            }
            (Some(stated), _) => stated,
            (None, Some(requested)) => requested.to_owned(),
            (None, None) => if manifests.is_some() { OCI_INDEX } else { OCI_MANIFEST }.to_owned(),
        };
        let is_index = match media_type.as_str() {
            OCI_INDEX | DOCKER_LIST => true,
            OCI_MANIFEST | DOCKER_MANIFEST => false,
            _ => return Err(SummaryError::UnknownType(media_type.chars().take(200).collect())),
        };
        let manifests = manifests.unwrap_or_default();
        if layers.len() + manifests.len() > MAX_REFERENCES {
            return Err(SummaryError::TooMany);
        }
        let of_config = config.as_ref().map(|config| config.media_type.clone()).filter(|kind| !kind.is_empty());
        let is_here = |blob: &Reference| blob.urls.as_ref().is_none_or(Vec::is_empty);
        let blobs = config.into_iter().chain(layers).filter(is_here).map(|blob| (blob.digest, blob.size));
        let has_subject = subject.is_some();
        Ok(Self {
            bytes: text.len() as u64,
            blobs: if is_index { BTreeMap::new() } else { blobs.collect() },
            manifests: if is_index {
                manifests.into_iter().map(|manifest| manifest.digest).collect()
            } else {
                BTreeSet::new()
            },
            subject: subject.map(|subject| subject.digest),
            artifact_type: artifact_type.filter(|kind| !kind.is_empty()).or(of_config).filter(|_| has_subject),
            annotations: annotations.filter(|_| has_subject).unwrap_or_default(),
            media_type,
        })
    }

    /// The digests that this manifest references directly. A host needs all of them for the manifest to be complete.
    pub fn content(&self) -> impl Iterator<Item = &Digest> {
        self.blobs.keys()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digest(text: &str) -> Digest {
        Digest::of(text.as_bytes())
    }

    #[test]
    fn an_image_names_its_content() {
        let text = format!(
            r#"{{"schemaVersion":2,"config":{{"mediaType":"c","digest":"{}","size":2}},
            "layers":[{{"digest":"{}","size":3}},{{"digest":"{}","size":4,"urls":["https://elsewhere"]}}],
            "annotations":{{"a":"b"}}}}"#,
            digest("config"),
            digest("layer"),
            digest("foreign"),
        );
        let summary =
            ManifestSummary::read(Some("application/vnd.oci.image.manifest.v1+json"), text.as_bytes()).unwrap();
        assert_eq!(summary.blobs, BTreeMap::from([(digest("config"), 2), (digest("layer"), 3)]));
        assert_eq!((summary.bytes, summary.annotations.len(), summary.artifact_type), (text.len() as u64, 0, None));
        let other = ManifestSummary::read(Some(OCI_INDEX), text.as_bytes()).unwrap();
        assert!(other.manifests.is_empty(), "the request decides where the text does not");
    }

    #[test]
    fn a_signature_names_its_subject() {
        let text = format!(
            r#"{{"schemaVersion":2,"mediaType":"{OCI_MANIFEST}","config":{{"mediaType":"signature","digest":"{}","size":2}},
            "layers":[],"subject":{{"mediaType":"x","digest":"{}","size":1}},"annotations":{{"a":"b"}}}}"#,
            digest("{}"),
            digest("image"),
        );
        let summary = ManifestSummary::read(None, text.as_bytes()).unwrap();
        assert_eq!(summary.subject, Some(digest("image")));
        assert_eq!(summary.artifact_type.as_deref(), Some("signature"));
        assert_eq!(summary.annotations["a"], "b");
    }

    #[test]
    fn an_index_names_its_manifests() {
        let text = format!(r#"{{"manifests":[{{"digest":"{}","size":5}}]}}"#, digest("one"));
        let summary = ManifestSummary::read(Some("application/json; charset=utf-8"), text.as_bytes()).unwrap();
        assert_eq!((summary.media_type.as_str(), summary.manifests), (OCI_INDEX, BTreeSet::from([digest("one")])));
    }

    #[test]
    fn other_documents_are_rejected_with_a_reason() {
        let rejected =
            |requested, text: &str| ManifestSummary::read(requested, text.as_bytes()).unwrap_err().to_string();
        assert!(rejected(None, "[]").contains("not a valid manifest"));
        assert!(rejected(None, r#"{"schemaVersion":1}"#).contains("schema 1"));
        assert!(rejected(Some("text/plain"), "{}").contains("`text/plain`"));
        assert!(
            rejected(Some(OCI_INDEX), &format!(r#"{{"mediaType":"{OCI_MANIFEST}"}}"#))
                .contains("the request specifies")
        );
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,200}", kind in proptest::option::of("[a-z/+;. ]{0,40}")) {
            let _ = ManifestSummary::read(kind.as_deref(), text.as_bytes());
        }
    }
}
