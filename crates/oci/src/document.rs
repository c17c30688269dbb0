//! Pure. Image manifests, indexes and configurations, and platform selection. Formats: OCI image specification 1.1 and
//! Docker's image manifest version 2, schema 2.

use std::fmt;

use oci_spec::image::ImageConfiguration;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// Maximum size of a manifest or an index. Registries also limit them to 4 MiB.
pub const MANIFEST_LIMIT: u64 = 4 << 20;
/// Maximum size of a configuration.
pub const CONFIGURATION_LIMIT: u64 = 8 << 20;

/// Media type of an OCI manifest.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Media type of an OCI index.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Media type of an OCI configuration.
pub const OCI_CONFIGURATION: &str = "application/vnd.oci.image.config.v1+json";
/// Media type of an uncompressed OCI layer.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// Media type of a gzip-compressed OCI layer.
pub const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// Media type of a Zstandard-compressed OCI layer.
pub const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
/// Media type of Docker's gzip-compressed layer.
pub const DOCKER_LAYER_GZIP: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
/// Media type of Docker's manifest.
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// Media type of Docker's manifest list.
pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

/// A reference to content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
    /// In an index: the platform of the referenced image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// Annotations. In an OCI layout, they include the image's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<std::collections::BTreeMap<String, String>>,
}

/// An image's platform, using Go's names as the specification requires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// `amd64`, `arm64`, …
    pub architecture: String,
    /// `linux`.
    pub os: String,
    /// The architecture variant, such as `v2` for `amd64` or `v7` for `arm`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)?;
        self.variant.as_ref().map_or(Ok(()), |variant| write!(formatter, "/{variant}"))
    }
}

impl Platform {
    /// The platform that this binary was built for, with the highest variant that the CPU supports.
    #[must_use]
    pub fn of_this_host() -> Self {
        let (architecture, variant) = match std::env::consts::ARCH {
            "x86_64" => ("amd64", Some(amd64_level())),
            "x86" => ("386", None),
            "aarch64" => ("arm64", Some("v8")),
            "arm" => ("arm", Some("v7")),
            "powerpc64" => ("ppc64le", None),
            "loongarch64" => ("loong64", None),
            other => (other, None),
        };
        Self { architecture: architecture.to_owned(), os: "linux".to_owned(), variant: variant.map(str::to_owned) }
    }

    /// The variant to record in an image built on this host. Only ARM variants are recorded, because omitting them
    /// would imply a different variant. The host's `amd64` level describes what it can run, not what an image requires.
    #[must_use]
    pub fn architecture_variant(&self) -> Option<&str> {
        match self.architecture.as_str() {
            "arm" | "arm64" => self.variant.as_deref(),
            _ => None,
        }
    }

    /// The variant as a number, or the architecture's default if none is given.
    fn level(&self) -> Option<u32> {
        let usual = match self.architecture.as_str() {
            "arm64" => 8,
            "arm" => 7,
            _ => 1,
        };
        match self.variant.as_deref() {
            None | Some("") => Some(usual),
            // `v8.1` and the like are above v8 and below v9.
            Some(variant) => {
                let mut parts = variant.strip_prefix('v')?.splitn(2, '.').map(|part| part.parse::<u32>().ok());
                parts.next()?
            }
        }
    }

    /// Scores how well an image for `offered` runs here; higher is better. `None` if it cannot run.
    #[must_use]
    pub fn suits(&self, offered: &Self) -> Option<u32> {
        if offered.os != self.os {
            return None;
        }
        if offered.architecture != self.architecture {
            // Compatible foreign architectures rank below any native variant.
            return match (self.architecture.as_str(), offered.architecture.as_str()) {
                ("amd64", "386") => Some(0),
                ("arm64", "arm") => offered.level().filter(|level| *level <= 8).map(|_| 0),
                _ => None,
            };
        }
        if offered.variant == self.variant {
            return Some(u32::MAX);
        }
        match (self.level(), offered.level()) {
            (Some(have), Some(need)) if need <= have => Some(need),
            _ => None,
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn amd64_level() -> &'static str {
    use std::arch::is_x86_feature_detected as has;
    let second =
        has!("cmpxchg16b") && has!("popcnt") && has!("sse3") && has!("sse4.1") && has!("sse4.2") && has!("ssse3");
    let third = second
        && has!("avx")
        && has!("avx2")
        && has!("bmi1")
        && has!("bmi2")
        && has!("f16c")
        && has!("fma")
        && has!("lzcnt")
        && has!("movbe");
    let fourth =
        third && has!("avx512f") && has!("avx512bw") && has!("avx512cd") && has!("avx512dq") && has!("avx512vl");
    match (second, third, fourth) {
        (_, _, true) => "v4",
        (_, true, _) => "v3",
        (true, ..) => "v2",
        _ => "v1",
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn amd64_level() -> &'static str {
    "v1"
}

const fn schema() -> u32 {
    2
}

/// One image for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Always 2; some builders omit it.
    #[serde(default = "schema")]
    pub schema_version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    pub config: Descriptor,
    /// Its layers, lowest first.
    #[serde(deserialize_with = "list_or_null")]
    pub layers: Vec<Descriptor>,
}

/// A list of manifests of one image for several platforms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    /// Always 2; some builders omit it.
    #[serde(default = "schema")]
    pub schema_version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    #[serde(deserialize_with = "list_or_null")]
    pub manifests: Vec<Descriptor>,
}

/// The document that a reference resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Document {
    Manifest(Manifest),
    Index(Index),
}

/// An invalid or unsupported document.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("{digest} is not a valid {what}")]
    Malformed {
        digest: Digest,
        /// The expected document type.
        what: &'static str,
        source: serde_json::Error,
    },
    /// The document is valid, but not a runnable image.
    #[error("{digest} is {what}, which cannot be run")]
    Unsupported {
        digest: Digest,
        /// Describes the document in the message.
        what: String,
    },
    /// The configuration and the manifest disagree on the number of layers.
    #[error("the configuration {digest} lists {diff_ids} layers but its manifest lists {layers}")]
    LayersDiffer { digest: Digest, diff_ids: usize, layers: usize },
    /// No image in the index runs on this host.
    #[error("no image for {wanted}; available: {}", if available.is_empty() { "none".to_owned() } else { available.join(", ") })]
    NoPlatform {
        /// This host's platform.
        wanted: Platform,
        available: Vec<String>,
    },
}

/// Go programs write `null` for an empty list.
fn list_or_null<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<Descriptor>, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Parses a manifest or an index. The media type decides which; without one, the structure does.
///
/// # Errors
/// Fails if it is neither, or of an obsolete or unknown type.
pub fn parse_document(digest: &Digest, bytes: &[u8]) -> Result<Document, DocumentError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Outline {
        #[serde(default = "schema")]
        schema_version: u32,
        media_type: Option<String>,
        manifests: Option<serde::de::IgnoredAny>,
    }
    let malformed = |what| move |source| DocumentError::Malformed { digest: digest.clone(), what, source };
    let outline: Outline = serde_json::from_slice(bytes).map_err(malformed("manifest"))?;
    let unsupported = |what| Err(DocumentError::Unsupported { digest: digest.clone(), what });
    // Go programs write 0 for an unset version.
    if ![0, 2].contains(&outline.schema_version) {
        return unsupported(format!("a schema {} manifest", outline.schema_version));
    }
    let is_index = match outline.media_type.as_deref() {
        Some(OCI_INDEX | DOCKER_LIST) => true,
        Some(OCI_MANIFEST | DOCKER_MANIFEST) => false,
        None | Some("") => outline.manifests.is_some(),
        Some(other) => {
            return unsupported(format!("a document of type `{}`", other.chars().take(100).collect::<String>()));
        }
    };
    if is_index {
        serde_json::from_slice(bytes).map(Document::Index).map_err(malformed("index"))
    } else {
        serde_json::from_slice(bytes).map(Document::Manifest).map_err(malformed("manifest"))
    }
}

/// Selects the index entry that best matches a platform, preferring the first on a tie.
///
/// # Errors
/// Fails if none matches.
pub fn choose<'a>(index: &'a Index, requested: &Platform) -> Result<&'a Descriptor, DocumentError> {
    let mut best: Option<(u32, &Descriptor)> = None;
    for descriptor in &index.manifests {
        let fits = match &descriptor.platform {
            Some(platform) => requested.suits(platform),
            // A single-image index may omit the platform, and a nested index always does.
            None if index.manifests.len() == 1 || is_index(descriptor) => Some(0),
            None => None,
        };
        if let Some(fits) = fits
            && best.is_none_or(|(so_far, _)| fits > so_far)
        {
            best = Some((fits, descriptor));
        }
    }
    best.map(|(_, descriptor)| descriptor).ok_or_else(|| DocumentError::NoPlatform {
        wanted: requested.clone(),
        available: index
            .manifests
            .iter()
            .filter_map(|descriptor| descriptor.platform.as_ref())
            // Attestations are listed as images with an unknown platform.
            .filter(|platform| platform.architecture != "unknown")
            .take(32)
            .map(ToString::to_string)
            .collect(),
    })
}

fn is_index(descriptor: &Descriptor) -> bool {
    matches!(descriptor.media_type.as_str(), OCI_INDEX | DOCKER_LIST)
}

/// A configuration and the digests of its uncompressed layers, lowest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configuration {
    pub document: ImageConfiguration,
    pub diff_ids: Vec<Digest>,
}

/// Parses a configuration and checks that it matches a manifest with this many layers.
pub fn parse_configuration(digest: &Digest, bytes: &[u8], layers: usize) -> Result<Configuration, DocumentError> {
    let malformed = |source| DocumentError::Malformed { digest: digest.clone(), what: "image configuration", source };
    let mut members: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(bytes).map_err(malformed)?;
    normalize(&mut members);
    let document: ImageConfiguration = serde_json::from_value(members.into()).map_err(malformed)?;
    if document.os().to_string() != "linux" {
        return Err(DocumentError::Unsupported {
            digest: digest.clone(),
            what: format!("an image for {}", document.os()),
        });
    }
    let diff_ids = document
        .rootfs()
        .diff_ids()
        .iter()
        .map(|text| text.parse().map_err(|error| malformed(serde::de::Error::custom(error))))
        .collect::<Result<Vec<Digest>, _>>()?;
    if diff_ids.len() != layers {
        return Err(DocumentError::LayersDiffer { digest: digest.clone(), diff_ids: diff_ids.len(), layers });
    }
    Ok(Configuration { document, diff_ids })
}

/// Fixes up configurations from old or custom tools that Docker tolerates: a missing platform, `uname`-style
/// architecture names, or `null` for no layers.
fn normalize(configuration: &mut serde_json::Map<String, serde_json::Value>) {
    let host = Platform::of_this_host();
    for (key, default) in [("os", host.os), ("architecture", host.architecture)] {
        let value = configuration.entry(key).or_insert_with(|| "".into());
        match value.as_str() {
            Some("") => *value = default.into(),
            Some("x86_64") => *value = "amd64".into(),
            Some("aarch64") => *value = "arm64".into(),
            _ => {}
        }
    }
    if let Some(serde_json::Value::Object(rootfs)) = configuration.get_mut("rootfs")
        && rootfs.get("diff_ids").is_none_or(serde_json::Value::is_null)
    {
        rootfs.insert("diff_ids".to_owned(), serde_json::Value::Array(Vec::new()));
    }
}

/// Builds a manifest for an image that came without one. The same content gives the same bytes on every host.
///
/// # Errors
/// Never fails in practice: these types always serialize.
pub fn build_manifest(
    config: (Digest, u64),
    layers: Vec<(&'static str, Digest, u64)>,
) -> Result<Vec<u8>, serde_json::Error> {
    let descriptor = |media_type: &str, digest, size| Descriptor {
        media_type: media_type.to_owned(),
        digest,
        size,
        platform: None,
        annotations: None,
    };
    serde_json::to_vec(&Manifest {
        schema_version: 2,
        media_type: Some(OCI_MANIFEST.to_owned()),
        config: descriptor(OCI_CONFIGURATION, config.0, config.1),
        layers: layers.into_iter().map(|(media_type, digest, size)| descriptor(media_type, digest, size)).collect(),
    })
}

/// Replaces a manifest's configuration and appends a gzip layer, using the manifest's own family of media types (OCI or
/// Docker).
#[must_use]
pub fn add_layer(mut manifest: Manifest, config: (Digest, u64), layer: (Digest, u64)) -> Manifest {
    let is_docker = manifest.media_type.as_deref() == Some(DOCKER_MANIFEST);
    let media_type = if is_docker { DOCKER_LAYER_GZIP } else { OCI_LAYER_GZIP };
    (manifest.config.digest, manifest.config.size) = config;
    let (digest, size) = layer;
    manifest.layers.push(Descriptor {
        media_type: media_type.to_owned(),
        digest,
        size,
        platform: None,
        annotations: None,
    });
    manifest
}

#[cfg(test)]
#[path = "document_tests.rs"]
mod tests;
