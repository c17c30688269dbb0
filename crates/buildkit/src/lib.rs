//! The BuildKit protocol, as used by `docker build`, `docker buildx` and Compose, implemented on this host's image
//! builder.
//!
//! A client opens two connections. On the first it calls `Control` (`control`) and `LLBBridge` (`bridge`). On the
//! second, its session, the roles are reversed: the host calls the client's services for files (`receive`, `send`),
//! secrets, SSH agents and credentials (`session`, `client`). `job` holds the state of a build, `attributes` its
//! options, `progress` its messages and `export` its results.
//!
//! The only frontend is our own `dockerfile.v0`. Definitions from other frontends (LLB) are rejected.

mod attest;
mod attributes;
mod bridge;
mod caches;
mod client;
mod content;
mod control;
mod export;
mod failure;
mod inner;
mod job;
mod linked;
mod lint;
mod outcome;
mod output_options;
mod progress;
mod receive;
mod send;
mod session;
mod subrequests;

use std::collections::BTreeMap;
use std::sync::Arc;

use bollard_buildkit_proto::moby::buildkit::v1::control_server::ControlServer;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::llb_bridge_server::LlbBridgeServer;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use prost::Message as _;
use stack_build::{Builder, CacheLocation, CacheOptions};
use stack_dockerfile::Options;
use stack_engine::container::Resources;
use stack_images::{Image, Reference};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

pub use crate::session::Announcement;

use crate::attest::Attestations;
use crate::attributes::{Attributes, SourceLocations};
use crate::job::{JobOptions, Jobs};
use crate::session::Sessions;

/// Maximum gRPC message size.
const MESSAGE_LIMIT: usize = 32 << 20;
/// HTTP/2 flow-control window per stream and per connection, in bytes.
const WINDOW: u32 = 4 << 20;

/// A host's BuildKit services. Clones share the same state.
#[derive(Clone)]
pub struct Buildkit {
    shared: Arc<Shared>,
}

/// State shared by all connections.
struct Shared {
    builder: Builder,
    /// The version of the daemon.
    version: String,
    sessions: Sessions,
    jobs: Jobs,
}

/// A build for a client with a session.
pub struct SessionBuild {
    /// The id of the session.
    pub session: String,
    /// The name of the Dockerfile.
    pub file: String,
    pub options: Options,
    /// Names of the image.
    pub names: Vec<Reference>,
    /// Always pull base images.
    pub pull: bool,
    /// Resource limits for `RUN` commands.
    pub resources: Resources,
    /// Remote caches.
    pub cache_from: Vec<CacheLocation>,
}

impl Buildkit {
    /// Creates the services on top of `builder`.
    #[must_use]
    pub fn new(builder: Builder, version: String) -> Self {
        let shared = Shared { builder, version, sessions: Sessions::default(), jobs: Jobs::default() };
        Self { shared: Arc::new(shared) }
    }

    /// The gRPC services, for an HTTP/2 server.
    #[must_use]
    pub fn routes(&self) -> tonic::service::Routes {
        let control = ControlServer::new(control::Service(Arc::clone(&self.shared)));
        let bridge = LlbBridgeServer::new(bridge::Service(Arc::clone(&self.shared)));
        tonic::service::Routes::new(control.max_decoding_message_size(MESSAGE_LIMIT))
            .add_service(bridge.max_decoding_message_size(MESSAGE_LIMIT))
    }

    /// Serves a client's control connection.
    pub async fn serve(&self, connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let routes = self.routes().into_axum_router();
        let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.initial_stream_window_size(WINDOW).initial_connection_window_size(WINDOW);
        let served = server.serve_connection(TokioIo::new(connection), TowerToHyperService::new(routes)).await;
        if let Err(error) = served {
            tracing::debug!(%error, "a build client's connection ended");
        }
    }

    /// Builds for a client that uses `POST /build?version=2` with a session, as Docker's CLI did before buildx.
    /// `messages` receives the encoded `Status` messages.
    ///
    /// # Errors
    /// Returns a user-facing message if the build fails.
    pub async fn build(&self, ask: SessionBuild, messages: mpsc::Sender<Vec<u8>>) -> Result<Image, String> {
        let SessionBuild { session, file, options, names, pull, resources, cache_from } = ask;
        let shared = &self.shared;
        let with_progress = |status: tonic::Status| status.message().to_owned();
        let caches = CacheOptions { from: cache_from, ..CacheOptions::default() };
        let requests = JobOptions { caches, privileged: false };
        let running = shared.jobs.open(&format!("{:032x}", rand::random::<u128>()), &session, requests);
        let running = running.map_err(with_progress)?;
        let job = Arc::clone(&running.job);
        let emit = stack_spawn::spawn(async move {
            while let Some(message) = job.next().await {
                if messages.send(message.encode_to_vec()).await.is_err() {
                    job.reader_closed();
                    return;
                }
            }
        });
        let attributes = Attributes {
            options,
            pull,
            resources,
            places: SourceLocations::usual(file),
            inline_cache: false,
            attestations: Attestations::default(),
            all: BTreeMap::new(),
        };
        let made = async {
            let built = bridge::run(shared, &running.job, attributes).await.map_err(with_progress)?;
            export::image(shared, &running.job, &built.built, &names).await.map_err(|error| error.reason())
        };
        let image = made.await;
        drop(running);
        // A panic in the task is already logged.
        let _ = emit.await;
        image
    }

    /// Runs a session on a connection until it closes.
    pub async fn attend(
        &self,
        announced: Announcement,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) {
        self.shared.sessions.attend(announced, connection).await;
    }
}
