//! Builds images from Dockerfiles using this host's engine.
//!
//! `plan` resolves base images and turns the Dockerfile into a graph. `execute` runs its steps, which are implemented
//! in `run` and `copy`. `cache` finds the results of earlier builds. A result is an image held by a pin in the image
//! store.

mod cache;
mod cache_filter;
mod cache_mounts;
mod client;
mod container;
mod context;
mod context_cache;
mod copy;
mod destination;
mod digests;
mod download;
mod emulation;
mod epoch;
mod error;
mod exchange;
mod execute;
mod finish;
mod fresh;
mod git;
mod layout;
mod limits;
mod mode;
mod mounts;
mod plan;
mod received;
mod remote;
mod run;
mod secrets;
mod sources;
mod step;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stack_dockerfile::{Graph, Options, Warning};
use stack_engine::Engine;
use stack_engine::container::{ContainerId, Resources};
use stack_engine::copying::Files;
use stack_images::{Image, PullProgress, Reference, SaveError, Saving};
use stack_network::NetworkEndpoint;
use stack_oci::{Digest, Platform};
use tokio::sync::{OnceCell, mpsc};

pub use crate::cache::{Cached, Pruned};
pub use crate::cache_filter::CacheFilter;
pub use crate::client::{Agent, Client, Sent, Stream, Texts, Wanted};
pub use crate::context::Context;
pub use crate::emulation::platforms;
pub use crate::error::BuildError;
pub use crate::exchange::{CacheError, CacheLocation, CacheOption, CacheOptions, CacheTarget, RequestedTarget};
pub use crate::layout::OCI_LAYOUT;
pub use crate::limits::Limits;
pub use crate::received::{Agents, Listing, ReceiveError, Received, ReceivedBuild};

use crate::cache::{Cache, Hold};
use crate::finish::Kept;

/// The default cache size limit, in bytes.
pub const CACHE_LIMIT: u64 = 20 << 30;

/// The system-wide SSH known_hosts file.
const KNOWN_HOSTS: &str = "/etc/ssh/ssh_known_hosts";

/// A build request.
pub struct Request {
    /// The source of the build's files.
    pub client: Arc<dyn Client>,
    /// Dockerfile options.
    pub options: Options,
    /// Tags for the image. With `None`, the result is only kept in the cache, where its files remain accessible.
    pub names: Option<Vec<Reference>>,
    /// Whether to pull base images even if they exist locally.
    pub pull: bool,
    /// Resource limits for each `RUN`.
    pub resources: Resources,
    /// Remote caches.
    pub caches: Caches,
    /// Whether the client permits `RUN --security=insecure`.
    pub privileged: bool,
    /// Replaces the default network of `RUN`.
    pub network: Option<StepNetwork>,
    /// The limits for a client that must not reach the host or other clients.
    pub confinement: Option<Confinement>,
}

/// The limits of a build.
#[derive(Debug, Clone)]
pub struct Confinement {
    /// Cache keys omit secrets, so a shared cache would hand out results that were made with those of others.
    pub cache_namespace: String,
    /// Whether `RUN` may use the host's network.
    pub host_network: bool,
    /// Whether `ADD` may fetch URLs and Git repositories.
    pub downloads: bool,
    /// The local images that it may read. All others must be confirmed by their registries.
    pub images: std::collections::BTreeSet<stack_oci::Digest>,
}

/// An engine network for `RUN`.
#[derive(Debug, Clone)]
pub enum StepNetwork {
    /// A named network.
    Named(Box<NetworkEndpoint>),
    /// The network of a running container.
    Container(ContainerId),
}

/// Remote cache settings.
#[derive(Debug, Clone, Default)]
pub struct Caches {
    /// Caches to import.
    pub from: Vec<CacheLocation>,
    /// Whether to embed an inline cache in the image.
    pub inline: bool,
    /// Whether [`Builder::write_cache`] will be called.
    pub is_written: bool,
    /// Whether local cache hits are restricted to layers of the images in `from`, as in Docker's classic builder.
    pub is_exclusive: bool,
}

/// The result of a build.
pub struct Built {
    /// The built image. For a multi-platform build, this is the image for this host's platform, or the first image if
    /// there is none.
    pub image: Image,
    /// Protects the result from pruning.
    hold: Arc<Hold>,
    /// The images of all platforms.
    pub platforms: Vec<PlatformImage>,
    /// The steps.
    pub graph: Arc<Graph>,
    kept: Option<Kept>,
}

/// The image for one platform.
pub struct PlatformImage {
    pub platform: Platform,
    pub image: Image,
    /// Protects the result from pruning.
    hold: Arc<Hold>,
}

/// Name prefix of build results. It cannot collide with a real registry.
const RESULT: &str = "stack.invalid/result@";

impl Built {
    /// Returns an image reference that other builds can use in their Dockerfiles. It is valid until `self` is dropped.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{RESULT}{}", self.image.digest)
    }
}

impl PlatformImage {
    /// Returns an image reference that other builds can use in their Dockerfiles. It is valid until `self` is dropped.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{RESULT}{}", self.image.digest)
    }
}

/// A build progress event.
#[derive(Debug, Clone)]
pub enum Event {
    /// A remote cache was imported.
    Cache {
        /// Human-readable description.
        title: String,
        /// The error, if it failed.
        problem: Option<String>,
    },
    /// A base image is being pulled.
    Pull { reference: String, progress: PullProgress },
    /// A pull ended.
    Pulled {
        /// The name of the image.
        reference: String,
        /// The error, if it failed.
        problem: Option<String>,
    },
    /// An option was ignored.
    Unused { text: String },
    /// Warnings from the Dockerfile checks.
    Warnings {
        /// The name of the Dockerfile.
        file: String,
        /// The Dockerfile.
        text: Vec<u8>,
        warnings: Vec<Warning>,
    },
    /// An event of one step.
    Step {
        /// The step number, starting at 1.
        number: usize,
        /// The number of steps.
        total: usize,
        /// The step's unique id.
        id: Digest,
        what: StepEvent,
    },
}

/// An event in a step's lifecycle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepEvent {
    /// The step started.
    Started {
        /// `[build 2/5] RUN make`
        description: String,
        /// The steps that this step depends on.
        inputs: Vec<Digest>,
    },
    /// The result was found in the cache.
    Cached,
    /// The step's container is running.
    Running {
        /// The id of the container.
        container: String,
    },
    /// Output of the step's command.
    Output {
        bytes: Vec<u8>,
        /// Whether the output is from stderr.
        is_stderr: bool,
    },
    /// The step succeeded.
    Done {
        /// The hex id of the step's image.
        image: String,
    },
    /// The step failed.
    Failed {
        /// The first and last Dockerfile line of the step's instruction.
        lines: (u32, u32),
        problem: String,
    },
}

/// The channel for build events. The build blocks if the receiver stops reading.
pub type Listener = mpsc::Sender<Event>;

/// Builds images. Clones share the cache.
#[derive(Clone)]
pub struct Builder {
    engine: Engine,
    directory: PathBuf,
    cache: Cache,
    cleaned: Arc<OnceCell<()>>,
    limits: Limits,
    permits_privileged: bool,
    /// Path of the SSH known_hosts file.
    known_hosts: PathBuf,
}

impl Builder {
    /// Uses `directory` for contexts and cache mounts.
    #[must_use]
    pub fn new(engine: Engine, directory: &Path) -> Self {
        let cache = Cache::new(engine.images().clone(), directory.join("mounts"));
        Self {
            engine,
            directory: directory.to_owned(),
            cache,
            cleaned: Arc::default(),
            limits: Limits::default(),
            permits_privileged: false,
            known_hosts: PathBuf::from(KNOWN_HOSTS),
        }
    }

    /// Sets the resource limits.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Sets whether steps may run privileged.
    #[must_use]
    pub fn with_privileged_steps(self, permits_privileged: bool) -> Self {
        Self { permits_privileged, ..self }
    }

    /// Sets the SSH known_hosts file.
    #[must_use]
    pub fn with_known_hosts(self, known_hosts: PathBuf) -> Self {
        Self { known_hosts, ..self }
    }

    /// Whether steps may run privileged.
    #[must_use]
    pub fn permits_privileged(&self) -> bool {
        self.permits_privileged
    }

    /// Removes leftovers of builds interrupted by a daemon restart. It runs only once, and builds wait for it.
    pub async fn clean(&self) {
        let clean = async || {
            container::remove_leftovers(&self.engine).await;
            // Build files may include setuid binaries, so only root gets access.
            let private = || {
                std::fs::create_dir_all(&self.directory)?;
                std::fs::set_permissions(&self.directory, std::os::unix::fs::PermissionsExt::from_mode(0o700))
            };
            if let Err(error) = private() {
                tracing::warn!(error = stack_faults::full_text(&error), "could not create the build directory");
            }
            context_cache::remove_leftovers(&self.kept());
            context_cache::remove_leftovers(&self.cache.mounts);
            context_cache::trim(&self.kept());
            if let Err(error) = secrets::remove_leftovers(&self.secrets()) {
                tracing::warn!(error = stack_faults::full_text(&error), "could not remove old build secrets");
            }
            match std::fs::remove_dir_all(self.contexts()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(error = stack_faults::full_text(&error), "could not remove old build contexts");
                }
                _ => {}
            }
            // Recreate the contexts directory now, so that an idle host always has the same directory layout.
            if let Err(error) = std::fs::create_dir_all(self.contexts()) {
                tracing::warn!(error = stack_faults::full_text(&error), "could not create the build context directory");
            }
        };
        self.cleaned.get_or_init(clean).await;
    }

    fn contexts(&self) -> PathBuf {
        self.directory.join("contexts")
    }

    /// The directory for secrets of running steps.
    fn secrets(&self) -> PathBuf {
        self.engine.run_directory().join("build")
    }

    /// Unpacks a context from an optionally compressed archive.
    ///
    /// # Errors
    /// Fails if the archive is corrupt, or on an I/O error.
    pub async fn receive(&self, archive: impl tokio::io::AsyncRead + Send + Unpin) -> Result<Context, BuildError> {
        self.clean().await;
        Context::receive(&self.contexts(), self.limits, archive).await
    }

    /// Creates a context for a client to fill. A named context starts with the files of the last build with that name.
    pub async fn context(&self, name: Option<&str>) -> Result<Context, BuildError> {
        self.clean().await;
        match name {
            Some(name) => Context::earlier(&self.contexts(), self.kept().join(Digest::of(name.as_bytes()).hex())),
            None => Context::empty(&self.contexts()),
        }
    }

    /// The maximum size of a new context, given the disk space that builds must leave free.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.limits.unpacking(&self.directory).bytes
    }

    /// The directory of cached contexts.
    fn kept(&self) -> PathBuf {
        self.directory.join("kept")
    }

    /// Records a result as a regular image and tags it.
    pub async fn publish(&self, built: &Built, names: &[Reference]) -> Result<Image, BuildError> {
        let (images, pin, names) = (self.engine.images().clone(), built.hold.pin.clone(), names.to_vec());
        let publish = stack_spawn::spawn_blocking(move || images.publish_step(&pin, &names)).await;
        Ok(publish.map_err(|_| BuildError::Interrupted)??)
    }

    /// Prepares an archive of a result for `docker load`, with the given names.
    pub fn save(&self, built: &Built, names: &[Reference]) -> Result<Saving, SaveError> {
        self.engine.images().saving_step(&built.hold.pin, names)
    }

    /// Runs a closure on the files of a local image or a retained result.
    ///
    /// # Errors
    /// Fails if its file system cannot be mounted.
    pub async fn with_files<T: Send + 'static>(
        &self,
        image: &Digest,
        work: impl FnOnce(Files<'_>) -> T + Send + 'static,
    ) -> Result<T, BuildError> {
        copy::read(self, image, work).await
    }

    /// The engine that runs the steps.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Builds an image. Dropping the future cancels the build and leaves nothing behind except reusable cache entries.
    pub async fn build(&self, request: Request, listener: Listener) -> Result<Built, BuildError> {
        let outcome = execute::build(self, request, listener).await;
        if let Err(error) = self.cache.prune(CACHE_LIMIT, None, CacheFilter::default()).await {
            tracing::warn!(error = stack_faults::full_text(&error), "could not trim the build cache");
        }
        outcome
    }

    /// The cached steps, least recently used first.
    pub fn cached(&self) -> Result<Vec<Cached>, BuildError> {
        self.cache.list()
    }

    /// The cache size that a prune should keep: at least `reserved`, at most `max_used`, and small enough to leave
    /// `min_free` bytes of disk space. 0 disables a limit.
    ///
    /// # Errors
    /// Fails if the records or the free space cannot be read.
    pub async fn bytes_to_keep(&self, reserved: u64, max_used: u64, min_free: u64) -> Result<u64, BuildError> {
        if min_free == 0 {
            return Ok(reserved.max(max_used));
        }
        self.clean().await;
        let free =
            limits::free(&self.directory).map_err(io::Error::from).map_err(BuildError::io("read the free space"))?;
        let used: u64 = self.cached()?.iter().map(|entry| entry.bytes).sum();
        let room = used.saturating_add(free).saturating_sub(min_free);
        Ok(reserved.max(if max_used == 0 { room } else { room.min(max_used) }))
    }

    /// The host's address on the default `RUN` network. Creates the network if needed.
    pub async fn host_gateway(&self) -> Option<String> {
        let network = self.engine.networks().create_network(run::NETWORK).await;
        let network = network
            .inspect_err(|error| {
                tracing::warn!(error = stack_faults::full_text(&error), "`host-gateway` is unavailable for builds")
            })
            .ok()?;
        network.pools().next().map(|pool| pool.gateway.to_string())
    }

    /// Removes the least recently used steps until `keep` bytes remain. `before` restricts this to steps last used
    /// before that Unix time. Steps of running builds are kept.
    ///
    /// # Errors
    /// Fails if the records cannot be written or space cannot be freed.
    pub async fn prune(&self, keep: u64, before: Option<u64>, filter: CacheFilter) -> Result<Pruned, BuildError> {
        if keep == 0 && before.is_none() && filter.matches_contexts() {
            context_cache::clear(&self.kept()).map_err(BuildError::io("remove the files of earlier builds"))?;
        }
        self.cache.prune(keep, before, filter).await
    }
}
