//! Pure. The parts of a manifest that a registry needs: the content that it refers to, and its place among referrers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::digest::Digest;
use crate::document::{DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST};

/// The most references of one manifest.
const MOST_REFERENCES: usize = 4096;

/// A manifest, an index or an artifact of a registry, without its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ManifestSummary {
    /// Its media type.
    pub media_type: String,
    /// Its length in bytes.
    pub bytes: u64,
    /// Its configuration and layers, with their lengths in bytes. Layers that lie at other addresses are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub blobs: BTreeMap<Digest, u64>,
    /// The manifests of an index.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub manifests: BTreeSet<Digest>,
    /// The manifest that it describes or signs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Digest>,
    /// Its type as an artifact; the media type of its configuration where it names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// Its annotations, where it has a subject.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Why a registry does not take a manifest.
#[derive(Debug, thiserror::Error)]
pub enum SummaryError {
    /// It is no manifest.
    #[error("it is not a valid manifest")]
    Malformed(#[from] serde_json::Error),
    /// It is of an abandoned form.
    #[error("manifests of schema {0} are not supported; push the image with a current client")]
    Schema(u32),
    /// Its media type differs from that of the request.
    #[error("the manifest is a `{stated}`, but the request says `{requested}`")]
    OtherType {
        /// The manifest's own.
        stated: String,
        /// That of the request.
        requested: String,
    },
    /// Its type is not known.
    #[error("`{0}` is not a media type of manifests")]
    UnknownType(String),
    /// It refers to too much.
    #[error("it refers to more than {MOST_REFERENCES} documents and layers")]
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
    /// Reads a manifest. `requested` is the media type of the request that brought it.
    ///
    /// # Errors
    /// See [`SummaryError`].
    pub fn read(requested: Option<&str>, text: &[u8]) -> Result<Self, SummaryError> {
        let Text { schema_version, media_type, artifact_type, config, layers, manifests, subject, annotations } =
            serde_json::from_slice(text)?;
        if let Some(version) = schema_version.filter(|version| *version != 2) {
            return Err(SummaryError::Schema(version));
        }
        let stated = media_type.filter(|stated| !stated.is_empty());
        // A parameter like `charset` says nothing about the document.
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
        if layers.len() + manifests.len() > MOST_REFERENCES {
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

    /// Everything that a host needs to have this manifest whole, without itself and without the content of other manifests.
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
    fn other_documents_are_refused_with_the_reason() {
        let refused =
            |requested, text: &str| ManifestSummary::read(requested, text.as_bytes()).unwrap_err().to_string();
        assert!(refused(None, "[]").contains("not a valid manifest"));
        assert!(refused(None, r#"{"schemaVersion":1}"#).contains("schema 1"));
        assert!(refused(Some("text/plain"), "{}").contains("`text/plain`"));
        assert!(refused(Some(OCI_INDEX), &format!(r#"{{"mediaType":"{OCI_MANIFEST}"}}"#)).contains("the request says"));
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "\\PC{0,200}", kind in proptest::option::of("[a-z/+;. ]{0,40}")) {
            let _ = ManifestSummary::read(kind.as_deref(), text.as_bytes());
        }
    }
}
