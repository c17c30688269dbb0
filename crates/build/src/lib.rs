//! Builds images from Dockerfiles with the engine of this host.
//!
//! `plan` gets base images until the Dockerfile becomes a graph. `execute` runs its steps, `run` and `copy` are the kinds of steps.
//! `cache` finds results of earlier builds. A result is an image that belongs to a pin of the image store.

mod cache;
mod cache_filter;
mod cache_mounts;
mod client;
mod container;
mod context;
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
mod kept;
mod layout;
mod limits;
mod mode;
mod mounts;
mod plan;
mod private;
mod received;
mod remote;
mod run;
mod sources;
mod step;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stack_dockerfile::{Graph, Options, Warning};
use stack_engine::Engine;
use stack_engine::container::{ContainerId, Resources};
use stack_engine::copying::Files;
use stack_engine::network::NetworkEndpoint;
use stack_images::{Image, PullProgress, Reference, SaveError, Saving};
use stack_oci::{Digest, Platform};
use tokio::sync::{OnceCell, mpsc};

pub use crate::cache::{Cached, Pruned};
pub use crate::cache_filter::CacheFilter;
pub use crate::client::{Agent, Client, Sent, Stream, Texts, Wanted};
pub use crate::context::Context;
pub use crate::emulation::platforms;
pub use crate::error::BuildError;
pub use crate::exchange::{AskedTarget, CacheError, CacheOption, CacheOptions, CachePlace, CacheTarget};
pub use crate::layout::OCI_LAYOUT;
pub use crate::limits::Limits;
pub use crate::received::{Agents, Listing, ReceiveError, Received, ReceivedBuild};

use crate::cache::{Cache, Hold};
use crate::finish::Kept;

/// The usual limit of the cache, in bytes.
pub const CACHE_LIMIT: u64 = 20 << 30;

/// The keys of SSH servers, for all users of the host.
const KNOWN_HOSTS: &str = "/etc/ssh/ssh_known_hosts";

/// What to build.
pub struct Request {
    /// The files.
    pub client: Arc<dyn Client>,
    /// Options of the Dockerfile.
    pub options: Options,
    /// Names of the image. None if the result stays in the cache only, for its files.
    pub names: Option<Vec<Reference>>,
    /// Whether base images are pulled although the host has them.
    pub pull: bool,
    /// Limits of each `RUN`.
    pub resources: Resources,
    /// Caches of other hosts.
    pub caches: Caches,
    /// Whether the client permits `RUN --security=insecure`.
    pub privileged: bool,
    /// Replaces the default network of `RUN`.
    pub network: Option<StepNetwork>,
}

/// A network of the engine for `RUN`.
#[derive(Debug, Clone)]
pub enum StepNetwork {
    /// One with a name.
    Named(Box<NetworkEndpoint>),
    /// That of a running container.
    Container(ContainerId),
}

/// The use of caches that hosts exchange.
#[derive(Debug, Clone, Default)]
pub struct Caches {
    /// Those to read.
    pub from: Vec<CachePlace>,
    /// Whether the image gets the cache of its steps.
    pub inline: bool,
    /// Whether [`Builder::write_cache`] follows.
    pub is_written: bool,
    /// Whether the cache of this host only counts for the layers of the images in `from`, as in Docker's classic builder.
    pub is_exclusive: bool,
}

/// The result of a build.
pub struct Built {
    /// The image. Of several platforms, it is the one for this host, or the first.
    pub image: Image,
    /// Keeps it in the cache.
    hold: Arc<Hold>,
    /// The images of all platforms.
    pub platforms: Vec<PlatformImage>,
    /// The steps.
    pub graph: Arc<Graph>,
    kept: Option<Kept>,
}

/// The image of a platform.
pub struct PlatformImage {
    /// The platform.
    pub platform: Platform,
    /// The image.
    pub image: Image,
    /// Keeps it in the cache.
    hold: Arc<Hold>,
}

/// The start of names of results. No registry can have this name.
const RESULT: &str = "stack.invalid/result@";

impl Built {
    /// A name for Dockerfiles of other builds, as long as this one is there.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{RESULT}{}", self.image.digest)
    }
}

impl PlatformImage {
    /// A name for Dockerfiles of other builds, as long as this one is there.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{RESULT}{}", self.image.digest)
    }
}

/// What happens in a build.
#[derive(Debug, Clone)]
pub enum Event {
    /// A cache of another host was read.
    Cache {
        /// The text for people.
        title: String,
        /// The reason if it failed.
        problem: Option<String>,
    },
    /// A base image is pulled.
    Pull {
        /// Its name.
        reference: String,
        /// The progress.
        progress: PullProgress,
    },
    /// A pull ended.
    Pulled {
        /// The name of the image.
        reference: String,
        /// The reason if it failed.
        problem: Option<String>,
    },
    /// An option has no effect.
    Unused {
        /// The warning.
        text: String,
    },
    /// Findings of the checks.
    Warnings {
        /// The name of the Dockerfile.
        file: String,
        /// The Dockerfile.
        text: Vec<u8>,
        /// The findings.
        warnings: Vec<Warning>,
    },
    /// Something about a step.
    Step {
        /// Its number, from 1.
        number: usize,
        /// The number of steps.
        total: usize,
        /// Identifies it.
        id: Digest,
        /// What happens.
        what: StepEvent,
    },
}

/// What happens in a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepEvent {
    /// It starts.
    Started {
        /// `[build 2/5] RUN make`
        description: String,
        /// The steps whose results it needs.
        inputs: Vec<Digest>,
    },
    /// Its result is in the cache.
    Cached,
    /// Its container runs.
    Running {
        /// The id of the container.
        container: String,
    },
    /// Its command writes.
    Output {
        /// The bytes.
        bytes: Vec<u8>,
        /// Whether they go to standard error.
        is_stderr: bool,
    },
    /// It succeeded.
    Done {
        /// The hexadecimal id of its image.
        image: String,
    },
    /// It failed.
    Failed {
        /// The first and the last line of its instruction.
        lines: (u32, u32),
        /// The reason.
        problem: String,
    },
}

/// Where a build tells what happens. A listener that does not listen stops it.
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
    /// The keys of SSH servers.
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

    /// The same with other limits.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// The same, which can run steps with all privileges of the host.
    #[must_use]
    pub fn with_privileged_steps(self, permits_privileged: bool) -> Self {
        Self { permits_privileged, ..self }
    }

    /// The same with another list of SSH servers and their keys.
    #[must_use]
    pub fn with_known_hosts(self, known_hosts: PathBuf) -> Self {
        Self { known_hosts, ..self }
    }

    /// Whether steps can have all privileges of the host.
    #[must_use]
    pub fn permits_privileged(&self) -> bool {
        self.permits_privileged
    }

    /// Removes what interrupted builds of an earlier daemon left. Only the first call does something; builds wait for it.
    pub async fn clean(&self) {
        let clean = async || {
            container::remove_left(&self.engine).await;
            // Files of builds can be setuid programs, so only root can enter.
            let private = || {
                std::fs::create_dir_all(&self.directory)?;
                std::fs::set_permissions(&self.directory, std::os::unix::fs::PermissionsExt::from_mode(0o700))
            };
            if let Err(error) = private() {
                tracing::warn!(%error, "the directory of builds could not be made");
            }
            kept::remove_left(&self.kept());
            kept::remove_left(&self.cache.mounts);
            kept::trim(&self.kept());
            if let Err(error) = private::remove_left(&self.secrets()) {
                tracing::warn!(%error, "old secrets of builds could not be removed");
            }
            match std::fs::remove_dir_all(self.contexts()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, "old build contexts could not be removed");
                }
                _ => {}
            }
            // Kept, so that a host without builds looks the same at all times.
            if let Err(error) = std::fs::create_dir_all(self.contexts()) {
                tracing::warn!(%error, "the directory of build contexts could not be made");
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

    /// Unpacks a context: an archive, plain or compressed.
    ///
    /// # Errors
    /// If the archive is damaged, or the disk refuses.
    pub async fn receive(&self, archive: impl tokio::io::AsyncRead + Send + Unpin) -> Result<Context, BuildError> {
        self.clean().await;
        Context::receive(&self.contexts(), self.limits, archive).await
    }

    /// A context for a client to fill. With a name, it has the files of the last build with this name.
    ///
    /// # Errors
    /// If the disk refuses.
    pub async fn context(&self, name: Option<&str>) -> Result<Context, BuildError> {
        self.clean().await;
        match name {
            Some(name) => Context::earlier(&self.contexts(), self.kept().join(Digest::of(name.as_bytes()).hex())),
            None => Context::empty(&self.contexts()),
        }
    }

    /// The bytes that a new context may have: builds leave space on the disk.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.limits.unpacking(&self.directory).bytes
    }

    /// The directory for contexts of earlier builds.
    fn kept(&self) -> PathBuf {
        self.directory.join("kept")
    }

    /// Makes a result one of the host's images, and names it.
    ///
    /// # Errors
    /// If the records cannot be written.
    pub async fn publish(&self, built: &Built, names: &[Reference]) -> Result<Image, BuildError> {
        let (images, pin, names) = (self.engine.images().clone(), built.hold.pin.clone(), names.to_vec());
        let publish = tokio::task::spawn_blocking(move || images.publish_step(&pin, &names)).await;
        Ok(publish.map_err(|_| BuildError::Interrupted)??)
    }

    /// An archive of a result, for `docker load`. The image has these names there.
    ///
    /// # Errors
    /// If the records cannot be read.
    pub fn save(&self, built: &Built, names: &[Reference]) -> Result<Saving, SaveError> {
        self.engine.images().saving_step(&built.hold.pin, names)
    }

    /// Does something with the files of an image of this host, or of a result that is there.
    ///
    /// # Errors
    /// If its file system cannot be mounted.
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

    /// Builds an image. If the future is dropped, the build ends and leaves only reusable steps.
    ///
    /// # Errors
    /// Why there is no image.
    pub async fn build(&self, request: Request, listener: Listener) -> Result<Built, BuildError> {
        let outcome = execute::build(self, request, listener).await;
        if let Err(error) = self.cache.prune(CACHE_LIMIT, None, CacheFilter::default()).await {
            tracing::warn!(error = stack_faults::full_text(&error), "the build cache could not be reduced");
        }
        outcome
    }

    /// The steps in the cache, the least recently used first.
    ///
    /// # Errors
    /// If the records cannot be read.
    pub fn cached(&self) -> Result<Vec<Cached>, BuildError> {
        self.cache.list()
    }

    /// The bytes of the cache that a prune keeps: at least `reserved`, at most `max_used`, and so few that `min_free` bytes of the
    /// disk are free. 0 stands for no such limit.
    ///
    /// # Errors
    /// If the records or the free space cannot be read.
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

    /// The address of the host on the default network of `RUN`, which is made if it is missing.
    pub async fn host_gateway(&self) -> Option<String> {
        let network = self.engine.networks().create_network(run::NETWORK).await;
        let network = network.inspect_err(|error| tracing::warn!(%error, "builds have no `host-gateway`")).ok()?;
        network.pools().next().map(|pool| pool.gateway.to_string())
    }

    /// Removes the least recently used steps until `keep` bytes are left. `before`: only those last used before this time, in
    /// seconds since 1970. Steps of running builds stay.
    ///
    /// # Errors
    /// If the records cannot be written, or space cannot be freed.
    pub async fn prune(&self, keep: u64, before: Option<u64>, filter: CacheFilter) -> Result<Pruned, BuildError> {
        if keep == 0 && before.is_none() && filter.matches_contexts() {
            kept::clear(&self.kept()).map_err(BuildError::io("remove the files of earlier builds"))?;
        }
        self.cache.prune(keep, before, filter).await
    }
}
