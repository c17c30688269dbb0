//! Pure. Build options other than the Dockerfile.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_oci::{Digest, Platform, Ulimit};

use crate::check::Checks;
use crate::ignore::Ignore;
use crate::image::ImageConfiguration;
use crate::instruction::Network;
use crate::position::Span;

/// Build options.
#[derive(Debug, Clone)]
pub struct Options {
    /// The stage to build, by name or number. Defaults to the last one.
    pub target: Option<String>,
    /// Build arguments.
    pub arguments: BTreeMap<String, String>,
    /// Named contexts, which replace stages and images of the same name.
    pub contexts: BTreeMap<String, NamedContext>,
    /// The platform of the host.
    pub build_platform: Platform,
    /// The target platforms. Defaults to the host's.
    pub platforms: Vec<Platform>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Steps that run without the cache.
    pub no_cache: NoCache,
    /// The network of `RUN` without `--network`.
    pub network: Network,
    /// `/etc/hosts` entries, as names and addresses.
    pub hosts: Vec<(String, String)>,
    /// Process resource limits by name, such as `nofile`.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
    /// The `.dockerignore` file of the main context. Used only for a lint check.
    pub ignore: Option<Ignore>,
    /// Replaces the options in `# check=` and in the build argument `BUILDKIT_DOCKERFILE_CHECK`.
    pub checks: Option<Checks>,
    /// Check all stages, not only those that the target needs.
    pub all_stages: bool,
}

impl Options {
    /// Default options for building for the host platform.
    #[must_use]
    pub fn new(build_platform: Platform) -> Self {
        Self {
            target: None,
            arguments: BTreeMap::new(),
            contexts: BTreeMap::new(),
            build_platform,
            platforms: Vec::new(),
            labels: BTreeMap::new(),
            no_cache: NoCache::default(),
            network: Network::default(),
            hosts: Vec::new(),
            ulimits: BTreeMap::new(),
            shm_size: None,
            ignore: None,
            checks: None,
            all_stages: false,
        }
    }
}

/// Steps that run without the cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoCache {
    #[default]
    Never,
    Always,
    /// The steps of the named stages.
    Stages(BTreeSet<String>),
}

/// A named context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedContext {
    /// `docker-image://`: an image.
    Image(String),
    /// Files that the executor provides under the context's name.
    Files,
}

/// An image that a build needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRequest {
    /// The fully qualified name: `docker.io/library/alpine:3`.
    pub reference: String,
    pub platform: Platform,
}

impl ImageRequest {
    fn key(&self) -> (&str, &str, &str, Option<&str>) {
        let platform = &self.platform;
        (&self.reference, &platform.os, &platform.architecture, platform.variant.as_deref())
    }
}

impl Ord for ImageRequest {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

impl PartialOrd for ImageRequest {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// An image whose configuration a plan needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingImage {
    pub request: ImageRequest,
    /// The position of the first instruction that needs the image.
    pub span: Span,
    /// A stage with a similar name, to suggest if the image does not exist.
    pub similar_stage: Option<String>,
}

/// The resolved form of an [`ImageRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseImage {
    /// The digest of the manifest or index. Without it, the name alone identifies the image.
    pub digest: Option<Digest>,
    pub configuration: ImageConfiguration,
}

/// The images resolved so far.
pub type Images = BTreeMap<ImageRequest, BaseImage>;
