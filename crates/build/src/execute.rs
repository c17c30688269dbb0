//! Runs the steps of a graph. Independent steps run concurrently.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use stack_dockerfile::{Graph, Ignore, Mount, Node, NodeId, Step};
use stack_engine::container::Resources;
use stack_oci::Digest;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;

use crate::cache::{Hold, Stored};
use crate::client::{Client, Wanted};
use crate::context::Context;
use crate::digests::Digests;
use crate::error::BuildError;
use crate::exchange::{CacheLocation, Imported, KnownStep, Steps};
use crate::limits::within;
use crate::plan::{Planned, planned};
use crate::{Builder, Built, Event, Listener, Request, StepEvent, StepNetwork, copy, download, finish, step};

/// Concurrent steps per CPU. Many steps wait on disk or network I/O.
const STEPS_PER_CPU: usize = 4;

/// State shared by the steps of a build.
pub struct Job {
    pub builder: Builder,
    pub client: Arc<dyn Client>,
    /// An empty context.
    pub blank: Arc<Context>,
    ignore: Option<(Vec<u8>, Ignore)>,
    pub graph: Arc<Graph>,
    pub resources: Resources,
    /// The default network for commands.
    pub network: Option<StepNetwork>,
    /// Whether steps may run privileged.
    pub privileged: bool,
    /// Part of every cache key.
    pub cache_namespace: Option<String>,
    /// Remote caches.
    pub imported: Arc<Imported>,
    /// The layers of the `--cache-from` images. Set only with [`crate::Caches::is_exclusive`], which restricts cache
    /// hits to these layers.
    reusable: Option<Vec<Vec<Digest>>>,
    listener: Listener,
    /// Limits the number of concurrent steps.
    places: Semaphore,
    /// Guards that protect images other than step results from pruning.
    pub held: Mutex<Vec<Hold>>,
    /// The step results, for cache export.
    steps: Mutex<Steps>,
}

/// The location of a step's files.
#[derive(Clone)]
pub enum StepFiles {
    /// An image, by manifest digest.
    Image(Digest),
    /// The build context.
    Context(Arc<Context>),
}

impl StepFiles {
    /// Returns the digest cache for these files. Blocking.
    pub fn digests(&self) -> Digests {
        match self {
            Self::Context(context) => context.digests(),
            Self::Image(_) => Digests::default(),
        }
    }

    /// The manifest digest, if this is an image.
    pub fn image(&self) -> Option<&Digest> {
        match self {
            Self::Image(image) => Some(image),
            Self::Context(_) => None,
        }
    }
}

/// The result of a step.
pub struct Made {
    /// The result's files, which are available locally after [`Self::ready`].
    pub place: StepFiles,
    /// Identifies this result in the cache keys of dependent steps. `None` for a build context, which is keyed by
    /// content.
    pub id: Option<Digest>,
    /// Protects the result from pruning.
    _hold: Option<Hold>,
    /// Set if the result is in a remote cache.
    away: Option<RemoteResult>,
}

/// A result in a remote cache. It is fetched when a step needs its files.
pub struct RemoteResult {
    index: usize,
    key: Digest,
    id: Digest,
    inputs: Vec<Arc<Made>>,
    here: OnceCell<(Hold, Digest)>,
}

impl Made {
    pub fn here(Stored { hold, image, id }: Stored) -> Self {
        Self { place: StepFiles::Image(image), id: Some(id), _hold: Some(hold), away: None }
    }

    pub fn away(index: usize, known: &KnownStep, key: Digest, inputs: &[Arc<Self>]) -> Self {
        let away = RemoteResult { index, key, id: known.id.clone(), inputs: inputs.to_vec(), here: OnceCell::new() };
        Self { place: StepFiles::Image(known.image.clone()), id: Some(known.id.clone()), _hold: None, away: Some(away) }
    }

    fn files(context: Arc<Context>) -> Self {
        Self { place: StepFiles::Context(context), id: None, _hold: None, away: None }
    }

    /// Makes the files available locally.
    pub fn ready<'a>(&'a self, job: &'a Arc<Job>) -> BoxFuture<'a, Result<StepFiles, BuildError>> {
        Box::pin(async move {
            let Some(away) = &self.away else { return Ok(self.place.clone()) };
            let (_, image) = away.here.get_or_try_init(|| away.bring(job)).await?;
            Ok(StepFiles::Image(image.clone()))
        })
    }
}

impl RemoteResult {
    /// Fetches the result from the remote cache, or else runs the step.
    async fn bring(&self, job: &Arc<Job>) -> Result<(Hold, Digest), BuildError> {
        let hold = job.builder.cache.name(&self.key, &self.id);
        if let Some(image) = job.bring(self.index, (&self.key, &self.id), &hold.pin).await {
            return Ok((hold, image));
        }
        let again = async {
            job.start(self.index).await;
            let image = step::again(job, self.index, &hold.pin, &self.inputs).await?;
            job.emit(self.index, StepEvent::Done { image: image.hex().to_owned() }).await;
            Ok((hold, image))
        };
        attempt(job, self.index, again).await
    }
}

impl Job {
    /// Emits a step event. Contexts are not shown to users as steps.
    pub async fn emit(&self, index: usize, what: StepEvent) {
        let is_step = |node: &&Node| !matches!(node.step, Step::Context { .. });
        let Some(node) = self.graph.nodes.get(index) else { return };
        let number = self.graph.nodes.iter().take(index + 1).filter(is_step).count();
        let total = self.graph.nodes.iter().filter(is_step).count();
        // The client may have disconnected.
        let _ = self.listener.send(Event::Step { number, total, id: node.digest.clone(), what }).await;
    }

    /// Fetches and pins the result for a key and id from a remote cache. `None` if the step must run.
    pub async fn bring(&self, index: usize, key: (&Digest, &Digest), pin: &str) -> Option<Digest> {
        match self.imported.bring(self.builder.engine.images(), &*self.client, key, pin).await {
            Ok(found) => found,
            Err(problem) => {
                self.warn(index, &format!("cannot use the cache, so the step will run: {problem}")).await;
                None
            }
        }
    }

    /// Adds a warning to the output of a step.
    pub async fn warn(&self, index: usize, text: &str) {
        self.emit(index, StepEvent::Output { bytes: format!("warning: {text}\n").into_bytes(), is_stderr: true }).await;
    }

    /// Whether the build may reuse a result from the local cache.
    pub fn may_reuse(&self, image: &Digest) -> bool {
        let Some(named) = &self.reusable else { return true };
        diff_ids(&self.builder, image).is_some_and(|own| named.iter().any(|layers| layers.starts_with(&own)))
    }

    /// Emits the start event for a step.
    async fn start(&self, index: usize) {
        let nodes = &self.graph.nodes;
        let Some(node) = nodes.get(index) else { return };
        let inputs = node.inputs.iter().filter_map(|NodeId(input)| Some(nodes.get(*input)?.digest.clone())).collect();
        self.emit(index, StepEvent::Started { description: node.description.clone(), inputs }).await;
    }

    fn steps(&self) -> MutexGuard<'_, Steps> {
        self.steps.lock()
    }

    /// Records a result for cache export.
    pub fn note(&self, key: &Digest, (image, id): (&Digest, &Digest), description: &str) {
        let known =
            KnownStep { image: image.clone(), id: id.clone(), description: description.to_owned(), layers: None };
        self.steps().insert(key.clone(), known);
    }

    /// All results, with the layers that are available locally or in a remote cache. Blocking.
    pub fn known_steps(&self) -> Steps {
        let images = self.builder.engine.images();
        let mut steps = self.steps().clone();
        for (key, known) in &mut steps {
            let away = || self.imported.find(key).filter(|other| other.id == known.id)?.layers.clone();
            known.layers = images.step_layers(&known.image).ok().or_else(away);
        }
        steps
    }
}

/// Builds an image.
pub async fn build(builder: &Builder, mut request: Request, listener: Listener) -> Result<Built, BuildError> {
    let caches = std::mem::take(&mut request.caches);
    let client = Arc::clone(&request.client);
    let (planned, imported) =
        tokio::join!(planned(builder, &mut request, &listener), imported(builder, &*client, &caches.from, &listener));
    let Planned { graph, leases, held, ignore } = planned?;
    reset_cache_mounts(builder, &graph).await?;
    let layers =
        |place: &CacheLocation| diff_ids(builder, &builder.engine.images().get(&place.to_string()).ok()?.digest);
    let reusable = caches.is_exclusive.then(|| caches.from.iter().filter_map(layers).collect());
    let job = Arc::new(Job {
        builder: builder.clone(),
        client: request.client,
        blank: Arc::new(Context::empty(&builder.contexts())?),
        ignore,
        graph: Arc::new(graph),
        resources: request.resources,
        privileged: request.privileged && builder.permits_privileged,
        cache_namespace: request.confinement.map(|confinement| confinement.cache_namespace),
        imported: Arc::new(imported),
        listener,
        held: Mutex::new(held),
        network: request.network,
        reusable,
        places: Semaphore::new(std::thread::available_parallelism().map_or(1, NonZero::get) * STEPS_PER_CPU),
        steps: Mutex::default(),
    });
    let results = all(&job).await?;
    let built = finish::finish(&job, results, request.names, &caches).await;
    drop(leases);
    built
}

fn diff_ids(builder: &Builder, image: &Digest) -> Option<Vec<Digest>> {
    Some(builder.engine.images().step_layers(image).ok()?.into_iter().map(|layer| layer.diff_id).collect())
}

/// Steps that bypass the cache start with fresh cache mounts, which are then shared within the build.
async fn reset_cache_mounts(builder: &Builder, graph: &Graph) -> Result<(), BuildError> {
    let mut ids = BTreeSet::new();
    for node in graph.nodes.iter().filter(|node| node.ignore_cache) {
        let Step::Run(step) = &node.step else { continue };
        for mount in &step.mounts {
            if let Mount::Cache { id, .. } = mount {
                ids.insert(id.clone());
            }
        }
    }
    let cache = builder.cache.clone();
    let reset = move || ids.iter().try_for_each(|id| cache.reset_mount(id));
    copy::blocking(move || reset().map_err(BuildError::io("reset a cache mount"))).await
}

/// Imports remote caches. A failure does not fail the build.
async fn imported(builder: &Builder, client: &dyn Client, places: &[CacheLocation], listener: &Listener) -> Imported {
    let mut imported = Imported::default();
    for place in places {
        let title = format!("importing cache manifest from {place}");
        let problem = imported.read(builder.engine.images(), client, place).await.err();
        // The client may have disconnected.
        let _ = listener.send(Event::Cache { title, problem }).await;
    }
    imported
}

/// Runs every step after its inputs. The first failure cancels the rest.
async fn all(job: &Arc<Job>) -> Result<Vec<Option<Arc<Made>>>, BuildError> {
    let nodes = &job.graph.nodes;
    let mut results: Vec<Option<Arc<Made>>> = nodes.iter().map(|_| None).collect();
    let mut started = vec![false; nodes.len()];
    let mut running = JoinSet::new();
    loop {
        for (index, (node, started)) in
            nodes.iter().zip(&mut started).enumerate().filter(|(_, (_, started))| !**started)
        {
            let inputs: Option<Vec<Arc<Made>>> =
                node.inputs.iter().map(|NodeId(input)| results.get(*input).cloned().flatten()).collect();
            if let Some(inputs) = inputs {
                *started = true;
                let job = Arc::clone(job);
                running.spawn(async move { (index, attempt(&job, index, made(&job, index, &inputs)).await) });
            }
        }
        let Some(ended) = running.join_next().await else { return Ok(results) };
        let (index, made) = ended.map_err(|_| BuildError::Interrupted)?;
        if let Some(result) = results.get_mut(index) {
            *result = Some(Arc::new(made?));
        }
    }
}

/// Runs a step within the build limits and reports any failure.
async fn attempt<T>(
    job: &Arc<Job>,
    index: usize,
    step: impl Future<Output = Result<T, BuildError>>,
) -> Result<T, BuildError> {
    let made = within(job, index, step).await;
    if let Err(error) = &made
        && let Some(node) = job.graph.nodes.get(index)
    {
        let lines = (node.span.line, node.span.last_line);
        job.emit(index, StepEvent::Failed { lines, problem: error.reason() }).await;
    }
    made
}

async fn made(job: &Arc<Job>, index: usize, inputs: &[Arc<Made>]) -> Result<Made, BuildError> {
    let node = job.graph.nodes.get(index).ok_or(BuildError::Interrupted)?;
    if let Step::Context { name } = &node.step {
        let paths = job.graph.contexts.get(name).cloned().unwrap_or_default();
        // Named contexts have their own `.dockerignore` files, which the client applies.
        let ignore = job.ignore.clone().filter(|_| name == "context");
        return Ok(Made::files(job.client.files(name, Wanted { paths, ignore }).await?));
    }
    let _place = job.places.acquire().await.map_err(|_| BuildError::Interrupted)?;
    job.start(index).await;
    if let Step::Download(download) = &node.step {
        return Ok(Made::files(Arc::new(download::fetch(job, download, node.span.line).await?)));
    }
    if let Step::Git(source) = &node.step {
        return Ok(Made::files(Arc::new(download::repository(job, source, index, node.span.line).await?)));
    }
    let made = step::result(job, index, inputs).await?;
    job.builder.cache.settle();
    if let StepFiles::Image(image) = &made.place {
        job.emit(index, StepEvent::Done { image: image.hex().to_owned() }).await;
    }
    Ok(made)
}
