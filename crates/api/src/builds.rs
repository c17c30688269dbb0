//! Builds of images on a host: what is asked for, and what happens.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::spec::Ulimit;
use stack_model::{Content, Digest, RegistryCredential};
use utoipa::ToSchema;

use crate::ErrorBody;
use crate::views::ImageView;

/// The first protocol whose hosts read hard links in the list of a build context.
pub const LISTS_HARD_LINKS: u32 = 8;
/// Part of each identity. Raise it with the version of the builder's cache keys, so that no older image counts as built.
const IDENTITY_VERSION: u32 = 2;
/// The hexadecimal digits of each half of a [`KnownBuild`].
const HALF: usize = 32;

/// `POST /v1/nodes/{node}/build`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BuildImageRequest {
    /// Names of the image. The cluster learns them.
    pub names: Vec<String>,
    /// The Dockerfile.
    pub dockerfile: BuildFile,
    /// The files, as the host answered to their list.
    pub context: Digest,
    /// Further contexts by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, BuildContext>,
    /// Build arguments.
    #[serde(default)]
    pub arguments: BTreeMap<String, String>,
    /// The stage to build. Otherwise the last.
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
    /// Base images are pulled although the host has them.
    #[serde(default)]
    pub pull: bool,
    /// `default`, `none` or `host`.
    #[serde(default)]
    pub network: Option<String>,
    /// The size of `/dev/shm` in bytes.
    #[serde(default)]
    pub shm_bytes: Option<u64>,
    /// Limits of processes, by name.
    #[serde(default)]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Entries of `/etc/hosts`: names and addresses.
    #[serde(default)]
    pub hosts: Vec<(String, String)>,
    /// The platform of the image, such as `linux/amd64`: that of the host.
    #[serde(default)]
    pub platform: Option<String>,
    /// Several platforms. The names mean an index of their images then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<String>,
    /// Secrets by their id, as base64.
    #[serde(default)]
    pub secrets: BTreeMap<String, Content>,
    /// Names of the client's SSH agents. It gets their messages as lines, and answers them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ssh: BTreeSet<String>,
    /// Caches of other hosts to read: names of images, or `type=registry,ref=NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cache_from: Vec<String>,
    /// Caches to write: `type=registry,ref=NAME`, or `type=inline`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cache_to: Vec<String>,
    /// Filled in by the controller: the cluster's credentials, by registry.
    #[serde(default)]
    pub credentials: BTreeMap<String, RegistryCredential>,
}

impl BuildImageRequest {
    /// The digest of all in the request that decides about the image. As for steps in the cache, secrets do not count.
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
            ..self.clone()
        };
        // Texts, numbers and maps of texts always have a JSON form.
        Digest::of(&serde_json::to_vec(&(IDENTITY_VERSION, decisive)).unwrap_or_default())
    }
}

/// What the cluster stores about the build of a tag. The first half of the digest is of the request, the second of the base images
/// that the host had by their tags. So a client can compare the request alone if the next host has none of these images.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownBuild(pub Digest);

impl KnownBuild {
    /// `identity`: that of the request. `bases`: the manifests of base images, by their full names.
    #[must_use]
    pub fn new(identity: &Digest, bases: &BTreeMap<String, Digest>) -> Self {
        // A map of texts always has a JSON form.
        let bases = Digest::of(&serde_json::to_vec(bases).unwrap_or_default());
        let digits: String = identity.hex().chars().take(HALF).chain(bases.hex().chars().take(HALF)).collect();
        Digest::from_hex(&digits).map_or_else(|_| Self::unrepeatable(), Self)
    }

    /// A build with files from a URL or a branch. Only the next build can tell whether they changed, so no request matches it.
    #[must_use]
    pub fn unrepeatable() -> Self {
        Self(Digest::of(b"unrepeatable"))
    }

    /// Whether a request with this identity made it.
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
    /// The `.dockerignore` file that the client applied, for checks.
    #[serde(default)]
    pub ignore: Option<Content>,
}

/// A further context of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BuildContext {
    /// Files, as the host answered to their list.
    Files {
        /// Their digest.
        context: Digest,
    },
    /// An image.
    Image {
        /// Its name.
        reference: String,
    },
}

/// `POST /v1/images/kept`: which images the cluster keeps by these names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeptImagesRequest {
    /// The names.
    pub references: Vec<String>,
}

/// An image that the cluster keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptImageView {
    /// The name, as in the request.
    pub reference: String,
    /// The digest of its manifest or index.
    pub digest: Digest,
    /// The build that made it, as `KnownBuild` encodes it.
    pub build: Option<Digest>,
    /// Whether a host that is up has it.
    pub available: bool,
}

/// What a host answers to the list of a context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildContextView {
    /// Identifies the context.
    pub context: Digest,
    /// The files that the host lacks.
    pub missing: Vec<Digest>,
}

/// What a host answers to files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildFilesView {
    /// Files that had other content than their digest says.
    pub changed: Vec<Digest>,
}

/// A message for an SSH agent of the client, without its length.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AgentMessage {
    /// For the answer.
    pub id: String,
    /// The name of the agent.
    pub agent: String,
    /// Messages of one connection have the same number.
    pub connection: u64,
    /// The message, as base64.
    pub message: Content,
}

/// `POST /v1/nodes/{node}/build/agent`: what an SSH agent answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentAnswer {
    /// That of the message.
    pub id: String,
    /// The answer without its length, as base64.
    pub message: Content,
}

/// A result in the build cache of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildCacheView {
    /// Identifies it.
    pub name: String,
    /// The instruction that made it, or the cache mount.
    pub description: String,
    /// Its size on the disk.
    pub bytes: u64,
    /// The last use in seconds since 1970.
    pub used_at: u64,
    /// Whether a running build uses it.
    pub in_use: bool,
}

/// `POST /v1/nodes/{node}/build/prune`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PruneBuildsRequest {
    /// Bytes that stay: of the results that were used last.
    #[serde(default)]
    pub keep_bytes: u64,
    /// Only results that were not used since this time, in seconds since 1970.
    #[serde(default)]
    pub before: Option<u64>,
}

/// One line of the answer to a build. The last one is `image` or `error`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BuildLine {
    /// A base image is pulled.
    Pull {
        /// Its name.
        reference: String,
    },
    /// A check found something in the Dockerfile.
    Warning {
        /// The finding with its position, in several lines.
        text: String,
    },
    /// A step begins.
    Step {
        /// Its number, from 1.
        number: u32,
        /// The number of steps.
        total: u32,
        /// `[build 2/5] RUN make`
        description: String,
    },
    /// The result of a step is in the cache.
    Cached {
        /// Its number.
        number: u32,
    },
    /// The command of a step runs.
    Running {
        /// Its number.
        number: u32,
    },
    /// The command of a step writes.
    Output {
        /// Its number.
        number: u32,
        /// Any part of the output.
        text: String,
    },
    /// A step succeeded.
    Done {
        /// Its number.
        number: u32,
    },
    /// A step failed.
    Failed {
        /// Its number.
        number: u32,
        /// The line of the Dockerfile.
        line: u32,
    },
    /// A step asks an SSH agent of the client.
    Agent(AgentMessage),
    /// The image is built, and the cluster knows it.
    Image(ImageView),
    /// There is no image.
    Error(ErrorBody),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_build_has_its_request_and_its_bases() {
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
