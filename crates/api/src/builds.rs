//! Requests and progress events for image builds on a host.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::spec::Ulimit;
use stack_model::{Content, Digest, RegistryCredential};
use utoipa::ToSchema;

use crate::ErrorBody;
use crate::views::ImageView;

/// Stands in a plan for the digest of an image that a deploy would build. It matches no image.
#[must_use]
pub fn planned_digest() -> Digest {
    Digest::of(b"a new build")
}

/// The first protocol in which hosts accept hard links in a build context listing.
pub const LISTS_HARD_LINKS: u32 = 8;
/// Part of every build identity. Increment it with the builder's cache key version, so that older images are rebuilt.
const IDENTITY_VERSION: u32 = 2;
/// The number of hex digits in each half of a [`KnownBuild`].
const HALF: usize = 32;

/// `POST /v1/nodes/{node}/build`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BuildImageRequest {
    /// The image's tags, which are registered in the cluster.
    pub names: Vec<String>,
    /// The Dockerfile.
    pub dockerfile: BuildFile,
    /// The context id that the host returned for the file listing.
    pub context: Digest,
    /// Additional build contexts by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, BuildContext>,
    /// Build arguments.
    #[serde(default)]
    pub arguments: BTreeMap<String, String>,
    /// The stage to build; defaults to the last one.
    #[serde(default)]
    pub target: Option<String>,
    /// Labels of the image.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Steps run without the cache.
    #[serde(default)]
    pub no_cache: bool,
    /// Stages whose steps run without the cache.
    #[serde(default)]
    pub no_cache_stages: BTreeSet<String>,
    /// Pull base images even if the host has them.
    #[serde(default)]
    pub pull: bool,
    /// `default`, `none` or `host`.
    #[serde(default)]
    pub network: Option<String>,
    /// The size of `/dev/shm` in bytes.
    #[serde(default)]
    pub shm_bytes: Option<u64>,
    /// Resource limits for `RUN` instructions, by name.
    #[serde(default)]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Entries of `/etc/hosts`: names and addresses.
    #[serde(default)]
    pub hosts: Vec<(String, String)>,
    /// The image's platform, such as `linux/amd64`, which is the host's platform.
    #[serde(default)]
    pub platform: Option<String>,
    /// Several target platforms. The tags then refer to an index of their images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<String>,
    /// Secrets by their id, as base64.
    #[serde(default)]
    pub secrets: BTreeMap<String, Content>,
    /// The names of the client's SSH agents. Requests for them are sent to the client as lines of the build response.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ssh: BTreeSet<String>,
    /// External caches to read: image names, or `type=registry,ref=NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cache_from: Vec<String>,
    /// Caches to write: `type=registry,ref=NAME`, or `type=inline`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cache_to: Vec<String>,
    /// Filled in by the controller: the cluster's credentials, by registry.
    #[serde(default)]
    pub credentials: BTreeMap<String, RegistryCredential>,
    /// Filled in by the controller, unless the caller is an admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confinement: Option<BuildConfinement>,
}

/// The limits of a deployer's build. The host enforces them, because base images can add instructions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BuildConfinement {
    /// Builds share cached steps and cache mounts only within one namespace.
    pub cache_namespace: String,
    /// `RUN` may use the host's network.
    pub host_network: bool,
    /// `ADD` may fetch URLs, which the daemon does in the host's network.
    pub downloads: bool,
    /// The cluster's images that the build may read. All others must come from their registries.
    pub images: BTreeSet<Digest>,
    /// The memory limit of each `RUN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
}

impl BuildImageRequest {
    /// The digest of everything in the request that determines the image. As in the step cache, secrets are excluded.
    #[must_use]
    pub fn identity(&self) -> Digest {
        let decisive = Self {
            names: Vec::new(),
            no_cache: false,
            no_cache_stages: BTreeSet::new(),
            pull: false,
            secrets: BTreeMap::new(),
            ssh: BTreeSet::new(),
            cache_from: Vec::new(),
            cache_to: Vec::new(),
            credentials: BTreeMap::new(),
            confinement: None,
            ..self.clone()
        };
        // Strings, numbers and string maps always serialize to JSON.
        Digest::of(&serde_json::to_vec(&(IDENTITY_VERSION, decisive)).unwrap_or_default())
    }
}

/// The build identity that the cluster stores for a tag. The first half of the digest covers the request, and the
/// second half covers the base images that the host resolved by tag. If the next build host has none of those images, a
/// client can compare just the first half.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownBuild(pub Digest);

impl KnownBuild {
    /// `identity` is the request's identity; `bases` maps the full names of base images to their manifests.
    #[must_use]
    pub fn new(identity: &Digest, bases: &BTreeMap<String, Digest>) -> Self {
        // A string map always serializes to JSON.
        let bases = Digest::of(&serde_json::to_vec(bases).unwrap_or_default());
        let digits: String = identity.hex().chars().take(HALF).chain(bases.hex().chars().take(HALF)).collect();
        Digest::from_hex(&digits).map_or_else(|_| Self::unrepeatable(), Self)
    }

    /// The identity of a build that uses files from a URL or a branch. Changes to them can only be detected by building
    /// again, so no request matches this identity.
    #[must_use]
    pub fn unrepeatable() -> Self {
        Self(Digest::of(b"unrepeatable"))
    }

    /// Whether it was built from a request with this identity.
    #[must_use]
    pub fn is_of(&self, identity: &Digest) -> bool {
        self.0.hex().get(..HALF) == identity.hex().get(..HALF)
    }
}

/// A Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BuildFile {
    /// Its name, for messages.
    pub name: String,
    /// Its content, as base64.
    pub content: Content,
    /// The `.dockerignore` file that the client applied, for build checks.
    #[serde(default)]
    pub ignore: Option<Content>,
}

/// An additional build context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BuildContext {
    /// Uploaded files.
    Files {
        /// The context id that the host returned for the file listing.
        context: Digest,
    },
    /// An image.
    Image {
        /// The image reference.
        reference: String,
    },
}

/// `POST /v1/images/kept`: looks up images stored in the cluster by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeptImagesRequest {
    /// The image names to look up.
    pub references: Vec<String>,
}

/// An image stored in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptImageView {
    /// The name, as in the request.
    pub reference: String,
    /// The digest of its manifest or index.
    pub digest: Digest,
    /// The build that produced it, as encoded by `KnownBuild`.
    pub build: Option<Digest>,
    /// Whether a reachable host has the image.
    pub available: bool,
}

/// A host's response to a context listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildContextView {
    /// Identifies the context.
    pub context: Digest,
    /// The files that the host lacks.
    pub missing: Vec<Digest>,
}

/// A host's response to a file upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildFilesView {
    /// Files whose content did not match their digest.
    pub changed: Vec<Digest>,
}

/// A message for one of the client's SSH agents, without its length prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AgentMessage {
    /// The id to include in the response.
    pub id: String,
    /// The name of the agent.
    pub agent: String,
    /// Messages of one connection have the same number.
    pub connection: u64,
    /// The message, as base64.
    pub message: Content,
}

/// `POST /v1/nodes/{node}/build/agent`: an SSH agent's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentAnswer {
    /// The id of the message that it responds to.
    pub id: String,
    /// The response without its length prefix, as base64.
    pub message: Content,
}

/// An entry in a host's build cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildCacheView {
    /// The entry's id.
    pub name: String,
    /// The instruction that produced it, or the cache mount.
    pub description: String,
    /// Its size on disk.
    pub bytes: u64,
    /// When it was last used, in seconds since the Unix epoch.
    pub used_at: u64,
    /// Whether a running build uses it.
    pub in_use: bool,
}

/// `POST /v1/nodes/{node}/build/prune`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PruneBuildsRequest {
    /// The number of bytes of most recently used entries to keep.
    #[serde(default)]
    pub keep_bytes: u64,
    /// Remove only entries unused since this time, in seconds since the Unix epoch.
    #[serde(default)]
    pub before: Option<u64>,
}

/// One line of a build response. The last one is `image` or `error`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BuildLine {
    /// A base image is being pulled.
    Pull {
        /// The image reference.
        reference: String,
    },
    /// A build check reported a problem in the Dockerfile.
    Warning {
        /// The multi-line warning, with its position.
        text: String,
    },
    /// A step has started.
    Step {
        /// The 1-based step number.
        number: u32,
        /// The number of steps.
        total: u32,
        /// `[build 2/5] RUN make`
        description: String,
    },
    /// A step's result was found in the cache.
    Cached {
        /// The step number.
        number: u32,
    },
    /// A step's command is running.
    Running {
        /// The step number.
        number: u32,
    },
    /// A step's command produced output.
    Output {
        /// The step number.
        number: u32,
        /// A chunk of output, not necessarily whole lines.
        text: String,
    },
    /// A step succeeded.
    Done {
        /// The step number.
        number: u32,
    },
    /// A step failed.
    Failed {
        /// The step number.
        number: u32,
        /// The line of the Dockerfile.
        line: u32,
    },
    /// A step sent a request to one of the client's SSH agents.
    Agent(AgentMessage),
    /// The image was built and registered in the cluster.
    Image(ImageView),
    /// The build failed.
    Error(ErrorBody),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_build_encodes_its_request_and_bases() {
        let text =
            serde_json::json!({"names": [], "dockerfile": {"name": "D", "content": ""}, "context": Digest::of(b"")});
        let request: BuildImageRequest = serde_json::from_value(text).unwrap();
        let identity = request.identity();
        let with = |base: &[u8]| KnownBuild::new(&identity, &[("base".to_owned(), Digest::of(base))].into());
        assert!(with(b"1").is_of(&identity) && with(b"1") != with(b"2"));
        assert!(!KnownBuild::unrepeatable().is_of(&identity));
        let first_version = KnownBuild(Digest::of(&serde_json::to_vec(&request).unwrap()));
        assert!(!first_version.is_of(&identity));
    }
}
