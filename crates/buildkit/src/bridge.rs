//! The `LLBBridge` service. A client that drives its own build, such as `docker buildx`, calls `Solve` and finally
//! `Return`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bollard_buildkit_proto::moby::buildkit::v1::apicaps::ApiCap;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::llb_bridge_server::LlbBridge;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::{
    EvaluateRequest, EvaluateResponse, ExecMessage, InputsRequest, InputsResponse, NewContainerRequest,
    NewContainerResponse, PingRequest, PongResponse, ReadDirRequest, ReadDirResponse, ReadFileRequest,
    ReadFileResponse, Ref, ReleaseContainerRequest, ReleaseContainerResponse, ResolveImageConfigRequest,
    ResolveImageConfigResponse, ResolveSourceMetaRequest, ResolveSourceMetaResponse, Result as Returned, ReturnRequest,
    ReturnResponse, SolveRequest, SolveResponse, StatFileRequest, StatFileResponse, WarnRequest, WarnResponse, result,
};
use bollard_buildkit_proto::pb::Definition;
use futures::stream::BoxStream;
use stack_build::{BuildError, Built};
use stack_dockerfile::{BaseImage, ImageConfiguration, ImageRequest};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

use crate::attest::{self, Facts};
use crate::attributes::{Attributes, SourceLocations};
use crate::client::Remote;
use crate::job::Job;
use crate::outcome::Outcome;
use crate::progress::{DEFINITION, Progress, internal_vertex, unused};
use crate::{Shared, failure, linked, subrequests};

/// The header that carries the build id.
const BUILD: &str = "buildkit-controlapi-buildid";
/// The attribute that selects a subrequest instead of a build.
const REQUEST: &str = "requestid";
/// Capacity of the event queue.
const EVENTS: usize = 64;

/// Advertised capabilities, using BuildKit's names.
const CAPABILITIES: &[&str] = &[
    "solve.base",
    "solve.inlinereturn",
    "return",
    "returnmap",
    "proto.refarray",
    "importcaches",
    "frontend.inputs",
    "reference.output",
    "frontend.caps",
    "gateway.solve.metadata",
    "gateway.evaluate",
    "gateway.solve.evaluate",
    "gateway.warnings",
];
/// Advertised output capabilities. `cache.gha` and `cache.s3` are included because buildx would otherwise drop those
/// caches before the host could warn about them.
const OUTPUTS: &[&str] = &[
    "exporter.image.attestations",
    "exporter.multiple",
    "exporter.sourcedateepoch",
    "gc.freespacefilter",
    "cache.gha",
    "cache.s3",
];

pub struct Service(pub Arc<Shared>);

type RpcResult<T> = Result<Response<T>, Status>;

/// A request for the frontend.
pub struct FrontendRequest {
    /// The name of the frontend.
    pub frontend: String,
    /// The frontend attributes.
    pub attributes: HashMap<String, String>,
    /// Results of other builds, by context name.
    pub inputs: HashMap<String, Definition>,
}

impl FrontendRequest {
    fn read(self) -> Result<Attributes, Status> {
        let Self { frontend, attributes, inputs } = self;
        if frontend != "dockerfile.v0" && frontend != "gateway.v0" {
            return Err(Status::unimplemented(format!("unknown frontend `{frontend}`: use `dockerfile.v0`")));
        }
        let mut attributes: BTreeMap<String, String> = attributes.into_iter().collect();
        for (name, definition) in inputs {
            let image = linked::name(&definition).ok_or_else(failure::no_definitions)?;
            for value in attributes.values_mut().filter(|value| **value == format!("input:{name}")) {
                *value = format!("docker-image://{image}");
            }
        }
        Attributes::read(attributes, stack_oci::Platform::of_this_host())
    }
}

/// Creates the build client for these source locations.
pub async fn client(shared: &Shared, job: &Arc<Job>, places: SourceLocations) -> Result<Arc<Remote>, Status> {
    let session = shared.sessions.get(&job.session).await;
    let session = session.ok_or_else(|| Status::failed_precondition("the client has no file transfer session"))?;
    Ok(Arc::new(Remote::new(shared.builder.clone(), session, Arc::clone(job), places)))
}

/// Handles a subrequest, which inspects a Dockerfile without building it.
async fn respond(
    shared: &Shared,
    job: &Arc<Job>,
    question: &str,
    mut ask: FrontendRequest,
) -> Result<HashMap<String, Vec<u8>>, Status> {
    ask.attributes.remove(REQUEST);
    let attributes = ask.read()?;
    let client = client(shared, job, attributes.places).await?;
    let texts = stack_build::Client::texts(&*client).await;
    let images = shared.builder.engine().images();
    let find = |request: &ImageRequest| {
        let image = images.get(&request.reference).ok()?;
        let configuration = ImageConfiguration::read(&image.raw_config).ok()?;
        Some(BaseImage { digest: Some(image.digest), configuration })
    };
    let found = texts.and_then(|texts| subrequests::respond(question, &texts, &attributes.options, find));
    let unknown =
        || Status::unimplemented(format!("`{question}` is not supported: use `--call=outline`, `targets` or `check`"));
    found.map_err(|error| failure::status(&error))?.ok_or_else(unknown)
}

/// Builds an image for a client and reports its progress.
pub async fn build(shared: &Shared, job: &Arc<Job>, ask: FrontendRequest) -> Result<Outcome, Status> {
    run(shared, job, ask.read()?).await
}

/// Like `build`, with parsed attributes.
pub async fn run(shared: &Shared, job: &Arc<Job>, attributes: Attributes) -> Result<Outcome, Status> {
    let started = jiff::Timestamp::now();
    let remote = client(shared, job, attributes.places).await?;
    let client = Arc::clone(&remote) as Arc<dyn stack_build::Client>;
    let mut caches = job.options.caches.caches();
    caches.inline |= attributes.inline_cache;
    let request = stack_build::Request {
        client: Arc::clone(&client),
        options: attributes.options,
        names: None,
        pull: attributes.pull,
        resources: attributes.resources,
        caches,
        privileged: job.options.privileged,
        network: None,
        confinement: None,
    };
    let (built, failed_at) = drive(shared, Some(job), request).await;
    for text in &job.options.caches.unused {
        job.emit(unused(&internal_vertex(DEFINITION), text)).await;
    }
    let built = built.map_err(|error| failure::of_build(&error, failed_at, remote.dockerfile()))?;
    let requested = &attributes.attestations;
    let mut predicates = Vec::new();
    for image in &built.platforms {
        let mut own = Vec::new();
        if let Some(generator) = &requested.generator {
            let documents = attest::scan(shared, job, &client, (image, generator)).await;
            own.extend(documents.map_err(|error| failure::status(&error))?);
        }
        if let Some(options) = &requested.provenance {
            let facts = Facts {
                attributes: &attributes.all,
                graph: &built.graph,
                texts: &remote.dockerfile().unwrap_or_default(),
                host: shared.builder.engine().images().platform(),
                id: &job.session,
                times: (started, jiff::Timestamp::now()),
            };
            own.push(facts.predicate(options));
        }
        predicates.push(own);
    }
    Ok(Outcome { built, predicates })
}

/// Runs a build and reports progress to the job's client. On failure, also returns the Dockerfile lines involved.
pub async fn drive(
    shared: &Shared,
    job: Option<&Arc<Job>>,
    request: stack_build::Request,
) -> (Result<Built, BuildError>, Option<(u32, u32)>) {
    let (events, mut received) = mpsc::channel(EVENTS);
    let mut progress = Progress::default();
    let emit = async {
        while let Some(event) = received.recv().await {
            if let (Some(message), Some(job)) = (progress.message(event, jiff::Timestamp::now()), job) {
                job.emit(message).await;
            }
        }
    };
    let (built, ()) = tokio::join!(shared.builder.build(request, events), emit);
    (built, progress.failed_at())
}

fn capabilities(names: &[&str]) -> Vec<ApiCap> {
    names.iter().map(|name| ApiCap { id: (*name).to_owned(), enabled: true, ..ApiCap::default() }).collect()
}

impl Service {
    async fn job<T>(&self, request: &Request<T>) -> Result<Arc<Job>, Status> {
        let name = request.metadata().get(BUILD).and_then(|value| value.to_str().ok());
        self.0.jobs.get(name.ok_or_else(|| Status::invalid_argument("the request has no build id"))?).await
    }
}

fn no_containers() -> Status {
    Status::unimplemented("frontend containers are not supported")
}

fn no_files() -> Status {
    Status::unimplemented("frontends cannot read files of a result; use `--output`")
}

#[tonic::async_trait]
impl LlbBridge for Service {
    type ExecProcessStream = BoxStream<'static, Result<ExecMessage, Status>>;

    async fn ping(&self, request: Request<PingRequest>) -> RpcResult<PongResponse> {
        self.job(&request).await?;
        Ok(Response::new(PongResponse {
            frontend_api_caps: capabilities(CAPABILITIES),
            llb_caps: capabilities(OUTPUTS),
            workers: vec![self.0.worker()],
        }))
    }

    async fn solve(&self, request: Request<SolveRequest>) -> RpcResult<SolveResponse> {
        let job = self.job(&request).await?;
        let request = request.into_inner();
        if request.frontend.is_empty() {
            return Err(failure::no_definitions());
        }
        let ask = FrontendRequest {
            frontend: request.frontend,
            attributes: request.frontend_opt,
            inputs: request.frontend_inputs,
        };
        if let Some(question) = ask.attributes.get(REQUEST).cloned() {
            let metadata = respond(&self.0, &job, &question, ask).await?;
            let result = Some(Returned { metadata, ..Returned::default() });
            return Ok(Response::new(SolveResponse { r#ref: String::new(), result }));
        }
        let built = build(&self.0, &job, ask).await?;
        let definition = linked::definition(&built.built.name());
        let reference = Ref { id: job.keep(built), def: Some(definition) };
        let result = Returned { result: Some(result::Result::Ref(reference)), ..Returned::default() };
        Ok(Response::new(SolveResponse { r#ref: String::new(), result: Some(result) }))
    }

    async fn r#return(&self, request: Request<ReturnRequest>) -> RpcResult<ReturnResponse> {
        let job = self.job(&request).await?;
        let ReturnRequest { result, error } = request.into_inner();
        let returned = match (error, result.and_then(|result| result.result)) {
            (Some(error), _) => Err(failure::returned(&error)),
            (None, Some(result::Result::Ref(reference))) => Ok(vec![reference.id]),
            (None, Some(result::Result::RefDeprecated(id))) => Ok(vec![id]),
            (None, Some(result::Result::Refs(map))) => {
                Ok(map.refs.into_values().map(|reference| reference.id).collect())
            }
            (None, Some(result::Result::RefsDeprecated(map))) => Ok(map.refs.into_values().collect()),
            (None, None) => Ok(Vec::new()),
        };
        job.give(returned);
        Ok(Response::new(ReturnResponse {}))
    }

    async fn inputs(&self, _: Request<InputsRequest>) -> RpcResult<InputsResponse> {
        Ok(Response::new(InputsResponse { definitions: HashMap::new() }))
    }

    /// A no-op, because every solve is fully evaluated before it returns.
    async fn evaluate(&self, _: Request<EvaluateRequest>) -> RpcResult<EvaluateResponse> {
        Ok(Response::new(EvaluateResponse {}))
    }

    async fn warn(&self, request: Request<WarnRequest>) -> RpcResult<WarnResponse> {
        let job = self.job(&request).await?;
        job.emit(crate::progress::warning(request.into_inner())).await;
        Ok(Response::new(WarnResponse {}))
    }

    async fn resolve_image_config(
        &self,
        _: Request<ResolveImageConfigRequest>,
    ) -> RpcResult<ResolveImageConfigResponse> {
        Err(failure::no_definitions())
    }

    async fn resolve_source_meta(&self, _: Request<ResolveSourceMetaRequest>) -> RpcResult<ResolveSourceMetaResponse> {
        Err(failure::no_definitions())
    }

    async fn read_file(&self, _: Request<ReadFileRequest>) -> RpcResult<ReadFileResponse> {
        Err(no_files())
    }

    async fn read_dir(&self, _: Request<ReadDirRequest>) -> RpcResult<ReadDirResponse> {
        Err(no_files())
    }

    async fn stat_file(&self, _: Request<StatFileRequest>) -> RpcResult<StatFileResponse> {
        Err(no_files())
    }

    async fn new_container(&self, _: Request<NewContainerRequest>) -> RpcResult<NewContainerResponse> {
        Err(no_containers())
    }

    async fn release_container(&self, _: Request<ReleaseContainerRequest>) -> RpcResult<ReleaseContainerResponse> {
        Err(no_containers())
    }

    async fn exec_process(&self, _: Request<Streaming<ExecMessage>>) -> RpcResult<Self::ExecProcessStream> {
        Err(no_containers())
    }

    async fn read_file_container(&self, _: Request<ReadFileRequest>) -> RpcResult<ReadFileResponse> {
        Err(no_containers())
    }

    async fn read_dir_container(&self, _: Request<ReadDirRequest>) -> RpcResult<ReadDirResponse> {
        Err(no_containers())
    }

    async fn stat_file_container(&self, _: Request<StatFileRequest>) -> RpcResult<StatFileResponse> {
        Err(no_containers())
    }
}
