//! Image builds on this host, for controllers. The client uploads the files that this host lacks, then requests the
//! build.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use stack_api::builds::{
    BuildCacheView, BuildConfinement, BuildContext, BuildContextView, BuildFilesView, BuildImageRequest, BuildLine,
    KnownBuild, PruneBuildsRequest,
};
use stack_api::error::full_text;
use stack_api::views::{ImageView, PrunedView};
use stack_api::{ErrorBody, ErrorCode, JSON_LINES};
use stack_build::{
    BuildError, Builder, Built, CacheFilter, CacheOption, CacheOptions, Cached, Event, Listing, ReceiveError, Received,
    ReceivedBuild, RequestedTarget, StepEvent, Texts,
};
use stack_dockerfile::{NamedContext, Network, NoCache, Options, Step, base_tags, parse_platform};
use stack_engine::Engine;
use stack_images::{Bundled, Image, Platform, PullProgress, Reach, Reference};
use stack_model::Digest;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::body::reader;
use crate::error::Rejection;
use crate::http::build_agents::{ClientAgents, Waiting};
use crate::http::images::view;
use crate::images::loaded::Loaded;
use crate::runtime::engine_host::credentials;

/// Maximum number of lines buffered for the client.
const LINES: usize = 64;
/// The build fails if the cluster does not register the image's name within this time.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often unused files are removed.
const COLLECT: Duration = Duration::from_secs(6 * 60 * 60);

/// Builds on this host. Cheap to clone.
#[derive(Clone)]
pub struct Builds {
    builder: Builder,
    received: Received,
    loaded: Loaded,
    /// Pending messages for clients' SSH agents.
    pub(crate) waiting: Waiting,
}

impl Builds {
    #[must_use]
    pub fn new(builder: &Builder, loaded: Loaded) -> Self {
        Self { builder: builder.clone(), received: Received::new(builder), loaded, waiting: Waiting::default() }
    }

    /// Removes files that no build has used for a while, until `stop`.
    pub async fn maintain(self, stop: CancellationToken) {
        let mut round = tokio::time::interval(COLLECT);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = round.tick() => self.received.collect().await,
            }
        }
    }
}

fn rejection(error: &ReceiveError) -> Rejection {
    let code = match error {
        ReceiveError::Listed(_) | ReceiveError::Form | ReceiveError::Broken(_) => ErrorCode::BadRequest,
        ReceiveError::Gone => ErrorCode::Conflict,
        ReceiveError::Io { .. } | ReceiveError::Context(_) | ReceiveError::Interrupted => ErrorCode::Internal,
    };
    Rejection::of(code, error)
}

pub(crate) async fn context(State(builds): State<Builds>, body: Body) -> Result<Json<BuildContextView>, Rejection> {
    let listing = builds.received.listing(reader(body)).await.map_err(|error| rejection(&error))?;
    let Listing { context, missing } = listing;
    Ok(Json(BuildContextView { context, missing }))
}

pub(crate) async fn files(State(builds): State<Builds>, body: Body) -> Result<Json<BuildFilesView>, Rejection> {
    let changed = builds.received.files(reader(body)).await.map_err(|error| rejection(&error))?;
    Ok(Json(BuildFilesView { changed }))
}

/// The cached results, largest first.
pub(crate) async fn cache(State(builds): State<Builds>) -> Result<Json<Vec<BuildCacheView>>, Rejection> {
    let cached = builds.builder.cached().map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    let view = |Cached { name, description, bytes, used_at, in_use }| BuildCacheView {
        name,
        description,
        bytes,
        used_at,
        in_use,
    };
    let mut all: Vec<BuildCacheView> = cached.into_iter().map(view).collect();
    all.sort_by_key(|cached| std::cmp::Reverse(cached.bytes));
    Ok(Json(all))
}

/// Prunes the cache.
pub(crate) async fn prune(
    State(builds): State<Builds>,
    Json(request): Json<PruneBuildsRequest>,
) -> Result<Json<PrunedView>, Rejection> {
    let pruned = builds.builder.prune(request.keep_bytes, request.before, CacheFilter::default()).await;
    let pruned = pruned.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    Ok(Json(PrunedView { removed: pruned.names, freed_bytes: pruned.bytes }))
}

/// Pure. The Dockerfile options of a request.
fn options(request: &BuildImageRequest, host: Platform) -> Result<Options, String> {
    let variant = host.architecture_variant().map(str::to_owned);
    let mut options = Options::new(Platform { variant, ..host });
    options.target = request.target.clone();
    options.arguments = request.arguments.clone();
    options.labels = request.labels.clone();
    options.no_cache = match (request.no_cache, request.no_cache_stages.is_empty()) {
        (true, _) => NoCache::Always,
        (false, false) => NoCache::Stages(request.no_cache_stages.clone()),
        (false, true) => NoCache::Never,
    };
    options.network = match request.network.as_deref() {
        None | Some("default" | "bridge") => Network::Default,
        Some("none") => Network::None,
        Some("host") => Network::Host,
        Some(other) => return Err(format!("unknown build network `{other}`: use `default`, `none` or `host`")),
    };
    for text in request.platform.iter().chain(&request.platforms) {
        let platform = parse_platform(text, &options.build_platform).map_err(|error| error.to_string())?;
        if !options.platforms.contains(&platform) {
            options.platforms.push(platform);
        }
    }
    options.hosts = request.hosts.clone();
    options.ulimits = request.ulimits.clone();
    options.shm_size = request.shm_bytes;
    Ok(options)
}

/// Runs a build, cancelling it if the client disconnects.
pub(crate) async fn build(
    State(builds): State<Builds>,
    Json(request): Json<BuildImageRequest>,
) -> Result<Response, Rejection> {
    let bad = |message: String| Rejection::new(ErrorCode::BadRequest, message);
    let options = options(&request, Platform::of_this_host()).map_err(bad)?;
    let names = request.names.iter().map(|name| name.parse().map_err(|error| bad(format!("{name}: {error}"))));
    let names: Vec<Reference> = names.collect::<Result<_, _>>()?;
    let identity = request.identity();
    let caches = caches(&request).map_err(bad)?;
    let mut options = options;
    let mut contexts: BTreeMap<String, Digest> = [("context".to_owned(), request.context)].into();
    for (name, context) in request.contexts {
        let named = match context {
            BuildContext::Files { context } => {
                contexts.insert(name.clone(), context);
                NamedContext::Files
            }
            BuildContext::Image { reference } => NamedContext::Image(reference),
        };
        options.contexts.insert(name, named);
    }
    let bases = base_tags(&request.dockerfile.content.0, &options);
    let (lines, mut receiver) = mpsc::channel(LINES);
    let agents = ClientAgents {
        names: request.ssh,
        lines: lines.clone(),
        waiting: builds.waiting.clone(),
        connections: AtomicU64::new(0),
    };
    let client: Arc<dyn stack_build::Client> = Arc::new(ReceivedBuild {
        agents: Arc::new(agents),
        name: request.names.first().cloned().unwrap_or_default(),
        received: builds.received.clone(),
        texts: Texts {
            name: request.dockerfile.name,
            dockerfile: request.dockerfile.content.0,
            ignore: request.dockerfile.ignore.map(|ignore| ignore.0),
        },
        contexts,
        secrets: request.secrets.into_iter().map(|(id, content)| (id, content.0)).collect(),
        credentials: request.credentials.iter().map(|(name, known)| (name.clone(), credentials(known))).collect(),
    });
    // With several platforms, name only the index. Otherwise one platform's image would take the name.
    let index_names = if options.platforms.len() > 1 { names.clone() } else { Vec::new() };
    let asked = stack_build::Request {
        client: Arc::clone(&client),
        options,
        names: index_names.is_empty().then_some(names),
        pull: request.pull,
        resources: stack_engine::container::Resources {
            memory_bytes: request.confinement.as_ref().and_then(|limits| limits.memory_bytes),
            ..Default::default()
        },
        caches: caches.caches(),
        privileged: false,
        network: None,
        confinement: request.confinement.map(
            |BuildConfinement { cache_namespace, host_network, downloads, images, memory_bytes: _ }| {
                stack_build::Confinement { cache_namespace, host_network, downloads, images }
            },
        ),
    };
    stack_spawn::spawn(async move {
        let (events, mut heard) = mpsc::channel(LINES);
        let tell = async {
            while let Some(event) = heard.recv().await {
                if let Some(line) = line(event) {
                    // If the client is gone, the build is cancelled below.
                    let _ = lines.send(written(&line)).await;
                }
            }
        };
        let build = async {
            get_pinned(builds.builder.engine(), &asked).await?;
            builds.builder.build(asked, events).await.map_err(|error| failure(&error))
        };
        let outcome = tokio::select! {
            (outcome, ()) = async { tokio::join!(build, tell) } => outcome,
            () = lines.closed() => return,
        };
        let last = match outcome {
            Ok(built) => {
                write_caches(&builds.builder, &built, &*client, &caches, &lines).await;
                let KnownBuild(identity) = known_build(builds.builder.engine(), &built, &identity, bases);
                match index_names.is_empty() {
                    true => declared(&builds.loaded, &built.image, &identity).await,
                    false => declared_index(&builds, &built, &index_names, &identity).await,
                }
            }
            Err(error) => BuildLine::Error(error),
        };
        // The client may have disconnected.
        let _ = lines.send(written(&last)).await;
        builds.received.collect().await;
    });
    let lines = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
    Ok(respond(Body::from_stream(lines)))
}

/// The information that lets a client skip the same build next time.
fn known_build(engine: &Engine, built: &Built, identity: &Digest, bases: BTreeSet<String>) -> KnownBuild {
    let (images, nodes) = (engine.images(), &built.graph.nodes);
    if nodes.iter().any(|node| node.step.is_unpinned_download()) {
        return KnownBuild::unrepeatable();
    }
    let manifest = |name: String| {
        // A pull may have moved the tag during the build.
        let used = nodes.iter().find_map(|node| {
            let Step::Image(source) = &node.step else { return None };
            let is_it = source.reference == name && source.platform.architecture == images.platform().architecture;
            source.digest.clone().filter(|_| is_it)
        });
        let digest = used.or_else(|| Some(images.get(&name).ok()?.digest))?;
        Some((name, digest))
    };
    KnownBuild::new(identity, &bases.into_iter().filter_map(manifest).collect())
}

/// Pure. The remote cache options. A cluster host cannot access the client's directories.
fn caches(request: &BuildImageRequest) -> Result<CacheOptions, String> {
    let options = |texts: &[String]| texts.iter().map(|text| CacheOption::parse(text)).collect::<Vec<_>>();
    let (from, to) = (options(&request.cache_from), options(&request.cache_to));
    if from.iter().chain(&to).any(|option| option.kind == "local") {
        return Err(
            "the build runs on a cluster host, so a cache cannot have `type=local`: use `type=registry`".to_owned()
        );
    }
    CacheOptions::read(from, to)
}

/// Exports caches for other hosts. The image does not depend on them, so a failure is only a warning.
async fn write_caches(
    builder: &Builder,
    built: &Built,
    client: &dyn stack_build::Client,
    caches: &CacheOptions,
    lines: &mpsc::Sender<io::Result<Bytes>>,
) {
    let mut reported = caches.unused.clone();
    for RequestedTarget { target, .. } in &caches.to {
        if let Err(error) = builder.write_cache(built, client, target).await {
            reported.push(full_text(&error));
        }
    }
    for text in reported {
        // The client may have disconnected.
        let _ = lines.send(written(&BuildLine::Warning { text })).await;
    }
}

fn respond(lines: Body) -> Response {
    let mut response = Response::new(lines);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON_LINES));
    response
}

/// Fetches the digest-pinned images of named contexts from other hosts or their registry, for all platforms of the
/// build.
async fn get_pinned(engine: &Engine, build: &stack_build::Request) -> Result<(), ErrorBody> {
    let images = engine.images();
    for context in build.options.contexts.values() {
        let NamedContext::Image(name) = context else { continue };
        let Ok(reference) = name.parse::<Reference>() else { continue };
        let Some(digest) = reference.digest() else { continue };
        let credentials = build.client.credentials(reference.registry()).await;
        let get = async |digest: &Digest| {
            let failed = |error: &(dyn std::error::Error + 'static)| {
                let message = format!("cannot get the image {}: {}", reference.familiar(), full_text(error));
                ErrorBody::new(ErrorCode::Unprocessable, message)
            };
            // Omit the tag, which may refer to a different image on this host.
            let untagged = format!("{}@{digest}", reference.name()).parse::<Reference>();
            let untagged = untagged.map_err(|error| failed(&error))?;
            let pull = images.pull_for_task(&untagged, credentials.as_ref(), Reach::Everywhere, &|_| ());
            pull.await.map(drop).map_err(|error| failed(&error))
        };
        if images.get(name).is_err() {
            get(digest).await?;
        }
        let listed = build.options.platforms.iter().filter_map(|platform| images.listed_platform(digest, platform));
        for other in listed.filter(|other| images.get(other.as_str()).is_err()).collect::<Vec<_>>() {
            get(&other).await?;
        }
    }
    Ok(())
}

pub(crate) fn written(line: &BuildLine) -> io::Result<Bytes> {
    let mut text = serde_json::to_vec(line)?;
    text.push(b'\n');
    Ok(text.into())
}

/// Registers the image with the cluster, so that other hosts can fetch it.
async fn declared(loaded: &Loaded, image: &Image, build: &Digest) -> BuildLine {
    match loaded.declare(image, build, REGISTER_TIMEOUT).await {
        Ok(()) => BuildLine::Image(view(image)),
        Err(reason) => unknown(&reason),
    }
}

fn unknown(reason: &str) -> BuildLine {
    let message = format!("the image was built but could not be registered with the cluster: {reason}");
    BuildLine::Error(ErrorBody::new(ErrorCode::Unavailable, message))
}

/// Registers a multi-platform image. Each host fetches its own platform's image from the others.
async fn declared_index(builds: &Builds, built: &Built, names: &[Reference], build: &Digest) -> BuildLine {
    let images = built.platforms.iter().map(|built| Bundled {
        platform: built.platform.clone(),
        image: built.image.digest.clone(),
        statements: Vec::new(),
    });
    let (store, images) = (builds.builder.engine().images().clone(), images.collect::<Vec<_>>());
    let bundle = match stack_spawn::spawn_blocking(move || store.bundle(&images)).await {
        Ok(Ok(bundle)) => bundle,
        Ok(Err(error)) => return BuildLine::Error(failure(&error.into())),
        Err(error) => return BuildLine::Error(ErrorBody::new(ErrorCode::Internal, error.to_string())),
    };
    match builds.loaded.declare_index(&bundle, names, build, REGISTER_TIMEOUT).await {
        Ok(()) => {
            let references = names.iter().map(ToString::to_string).collect();
            BuildLine::Image(ImageView { digest: bundle.digest.clone(), references, ..view(&built.image) })
        }
        Err(reason) => unknown(&reason),
    }
}

fn failure(error: &BuildError) -> ErrorBody {
    ErrorBody::new(ErrorCode::Unprocessable, full_text(error))
}

/// Pure. Converts a build event to a line for the client.
fn line(event: Event) -> Option<BuildLine> {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let (number, total, what) = match event {
        Event::Pull { reference, progress: PullProgress::Resolved { .. } } => {
            return Some(BuildLine::Pull { reference });
        }
        Event::Pull { .. } | Event::Pulled { .. } | Event::Cache { .. } => return None,
        Event::Unused { text } => return Some(BuildLine::Warning { text }),
        Event::Warnings { file, text, warnings } => {
            let text = stack_dockerfile::decode(&text);
            let all = warnings.iter().map(|warning| warning.render(&file, &text)).collect::<Vec<_>>();
            return (!all.is_empty()).then(|| BuildLine::Warning { text: all.join("\n") });
        }
        Event::Step { number, total, what, .. } => (count(number), count(total), what),
    };
    Some(match what {
        StepEvent::Started { description, .. } => BuildLine::Step { number, total, description },
        StepEvent::Cached => BuildLine::Cached { number },
        StepEvent::Running { .. } => BuildLine::Running { number },
        StepEvent::Output { bytes, .. } => {
            BuildLine::Output { number, text: String::from_utf8_lossy(&bytes).into_owned() }
        }
        StepEvent::Done { .. } => BuildLine::Done { number },
        StepEvent::Failed { lines: (line, _), .. } => BuildLine::Failed { number, line },
    })
}
