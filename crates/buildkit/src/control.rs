//! The `Control` service, which starts builds, streams their progress and describes the host.

use std::collections::HashMap;
use std::sync::Arc;

use bollard_buildkit_proto::google::protobuf::Timestamp;
use bollard_buildkit_proto::moby::buildkit::v1::control_server::Control;
use bollard_buildkit_proto::moby::buildkit::v1::types::{BuildkitVersion, WorkerRecord};
use bollard_buildkit_proto::moby::buildkit::v1::{
    BuildHistoryEvent, BuildHistoryRequest, BytesMessage, DiskUsageRequest, DiskUsageResponse, Exporter, InfoRequest,
    InfoResponse, ListWorkersRequest, ListWorkersResponse, PruneRequest, SolveRequest, SolveResponse, StatusRequest,
    StatusResponse, UpdateBuildHistoryRequest, UpdateBuildHistoryResponse, UsageRecord,
};
use bollard_buildkit_proto::pb::Platform;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use stack_build::{CacheFilter, Cached};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Request, Response, Status, Streaming};

use crate::attributes::SourceLocations;
use crate::bridge::{self, FrontendRequest};
use crate::job::{Job, JobOptions};
use crate::session::Announcement;
use crate::{Shared, caches, export, failure};

/// Message size for a session tunneled through this connection.
const BUFFER: usize = 64 << 10;
/// buildx replaces `host-gateway` in `--add-host` with the value of this worker label.
const HOST_GATEWAY: &str = "org.mobyproject.buildkit.worker.moby.host-gateway-ip";
const NO_HISTORY: &str =
    "the host keeps no build history: record a build with `--progress=plain` and `--metadata-file`";

pub struct Service(pub Arc<Shared>);

type RpcResult<T> = Result<Response<T>, Status>;

impl Shared {
    /// Describes this host as a BuildKit worker.
    pub fn worker(&self) -> WorkerRecord {
        let host = stack_oci::Platform::of_this_host();
        let platform = |platform: stack_oci::Platform| Platform {
            variant: platform.variant.unwrap_or_default(),
            os: platform.os,
            architecture: platform.architecture,
            ..Platform::default()
        };
        // This label makes clients enable all output types.
        let labels = [("org.mobyproject.buildkit.worker.snapshotter", "overlayfs")];
        WorkerRecord {
            id: "stack".to_owned(),
            labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            platforms: stack_build::platforms(&host).into_iter().map(platform).collect(),
            buildkit_version: Some(self.buildkit_version()),
            ..WorkerRecord::default()
        }
    }

    fn buildkit_version(&self) -> BuildkitVersion {
        BuildkitVersion {
            package: "stack".to_owned(),
            version: format!("v{}", self.version),
            ..BuildkitVersion::default()
        }
    }

    async fn solve(&self, request: SolveRequest) -> Result<HashMap<String, String>, Status> {
        for name in &request.entitlements {
            match name.as_str() {
                "network.host" => {}
                "security.insecure" if self.builder.permits_privileged() => {}
                "security.insecure" => {
                    let text =
                        "`--allow security.insecure` needs `privileged_builds = true` in this host's stackd.toml";
                    return Err(Status::permission_denied(text));
                }
                _ => return Err(Status::unimplemented(format!("`--allow {name}` is not supported"))),
            }
        }
        let privileged = request.entitlements.iter().any(|name| name == "security.insecure");
        if request.definition.as_ref().is_some_and(|definition| !definition.def.is_empty()) {
            return Err(failure::no_definitions());
        }
        let exporters = exporters(&request);
        let caches = caches::read(request.cache.clone().unwrap_or_default())?;
        let running = self.jobs.open(&request.r#ref, &request.session, JobOptions { caches, privileged })?;
        let references = if request.frontend.is_empty() && request.definition.is_some() {
            // An empty definition has no steps. The client drives the build itself and calls `Return` only if it sent
            // no definition at all.
            if !exporters.is_empty() {
                return Err(failure::no_definitions());
            }
            Vec::new()
        } else if request.frontend.is_empty() {
            running.job.returned().await?
        } else {
            let SolveRequest { frontend, frontend_attrs: attributes, frontend_inputs: inputs, .. } = request;
            let built = bridge::build(self, &running.job, FrontendRequest { frontend, attributes, inputs }).await?;
            vec![running.job.keep(built)]
        };
        // A client that only queries the host's capabilities returns no result.
        let Some(built) = references.first().and_then(|reference| running.job.result(reference)) else {
            return Ok(HashMap::new());
        };
        let mut response = export::export(self, &running.job, &built, &exporters).await?;
        if !running.job.options.caches.to.is_empty() {
            let client = bridge::client(self, &running.job, SourceLocations::usual(String::new())).await?;
            response.extend(caches::write(self, &running.job, &built.built, &*client).await?);
        }
        Ok(response)
    }
}

fn exporters(request: &SolveRequest) -> Vec<Exporter> {
    if request.exporters.is_empty() && !request.exporter_deprecated.is_empty() {
        let attrs = request.exporter_attrs_deprecated.clone();
        return vec![Exporter { r#type: request.exporter_deprecated.clone(), attrs }];
    }
    request.exporters.clone()
}

fn usage(step: &Cached) -> UsageRecord {
    let at = Timestamp { seconds: i64::try_from(step.used_at).unwrap_or_default(), nanos: 0 };
    UsageRecord {
        id: step.name.clone(),
        in_use: step.in_use,
        size: i64::try_from(step.bytes).unwrap_or_default(),
        created_at: Some(at),
        last_used_at: Some(at),
        usage_count: 1,
        description: step.description.clone(),
        record_type: step.kind().to_owned(),
        ..UsageRecord::default()
    }
}

/// Guard that unblocks the build when its client stops reading.
struct Listening(Arc<Job>);

impl Drop for Listening {
    fn drop(&mut self) {
        self.0.reader_closed();
    }
}

#[tonic::async_trait]
impl Control for Service {
    type PruneStream = BoxStream<'static, Result<UsageRecord, Status>>;
    type StatusStream = BoxStream<'static, Result<StatusResponse, Status>>;
    type SessionStream = BoxStream<'static, Result<BytesMessage, Status>>;
    type ListenBuildHistoryStream = BoxStream<'static, Result<BuildHistoryEvent, Status>>;

    async fn disk_usage(&self, request: Request<DiskUsageRequest>) -> RpcResult<DiskUsageResponse> {
        let filter = CacheFilter::parse(&request.into_inner().filter).map_err(Status::invalid_argument)?;
        let cached = self.0.builder.cached().map_err(|error| failure::status(&error))?;
        Ok(Response::new(DiskUsageResponse {
            record: cached.iter().filter(|entry| filter.matches(entry)).map(usage).collect(),
        }))
    }

    async fn prune(&self, request: Request<PruneRequest>) -> RpcResult<Self::PruneStream> {
        let PruneRequest { keep_duration, reserved_space, max_used_space, min_free_space, filter, .. } =
            request.into_inner();
        let filter = CacheFilter::parse(&filter).map_err(Status::invalid_argument)?;
        let bytes = |number: i64| u64::try_from(number).unwrap_or_default();
        let keep = self.0.builder.bytes_to_keep(bytes(reserved_space), bytes(max_used_space), bytes(min_free_space));
        let keep = keep.await.map_err(|error| failure::status(&error))?;
        let age = u64::try_from(keep_duration / 1_000_000_000).unwrap_or_default();
        let before = (age > 0).then(|| {
            let now = u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or_default();
            now.saturating_sub(age)
        });
        let cached = self.0.builder.cached().map_err(|error| failure::status(&error))?;
        let pruned = self.0.builder.prune(keep, before, filter).await.map_err(|error| failure::status(&error))?;
        let removed: Vec<_> =
            cached.iter().filter(|step| pruned.names.contains(&step.name)).map(|step| Ok(usage(step))).collect();
        Ok(Response::new(stream::iter(removed).boxed()))
    }

    async fn solve(&self, request: Request<SolveRequest>) -> RpcResult<SolveResponse> {
        let exporter_response = self.0.solve(request.into_inner()).await?;
        Ok(Response::new(SolveResponse { exporter_response }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> RpcResult<Self::StatusStream> {
        let job = self.0.jobs.get(&request.into_inner().r#ref).await?;
        let messages = stream::unfold(Listening(job), async |listening| {
            let message = listening.0.next().await?;
            Some((Ok(message), listening))
        });
        Ok(Response::new(messages.boxed()))
    }

    /// A session tunneled through this connection. Its headers are the same as for `POST /session`.
    async fn session(&self, request: Request<Streaming<BytesMessage>>) -> RpcResult<Self::SessionStream> {
        let header = |name: &str| {
            let values = request.metadata().get_all(name).iter();
            values.filter_map(|value| value.to_str().ok()).map(str::to_owned).collect::<Vec<_>>()
        };
        let announced = Announcement::read(header);
        if announced.id.is_empty() {
            return Err(Status::invalid_argument("the session has no id"));
        }
        let received = request.into_inner().map_ok(|message| bytes::Bytes::from(message.data));
        let reader = StreamReader::new(Box::pin(received.map_err(std::io::Error::other)));
        let (ours, theirs) = tokio::io::duplex(BUFFER);
        let shared = Arc::clone(&self.0);
        stack_spawn::spawn(async move { shared.sessions.attend(announced, tokio::io::join(reader, ours)).await });
        let sent = ReaderStream::with_capacity(theirs, BUFFER);
        let sent =
            sent.map_ok(|data| BytesMessage { data: data.to_vec() }).map_err(|error| Status::from_error(error.into()));
        Ok(Response::new(sent.boxed()))
    }

    async fn list_workers(&self, _: Request<ListWorkersRequest>) -> RpcResult<ListWorkersResponse> {
        let mut worker = self.0.worker();
        worker.labels.extend(self.0.builder.host_gateway().await.map(|address| (HOST_GATEWAY.to_owned(), address)));
        Ok(Response::new(ListWorkersResponse { record: vec![worker] }))
    }

    async fn info(&self, _: Request<InfoRequest>) -> RpcResult<InfoResponse> {
        Ok(Response::new(InfoResponse { buildkit_version: Some(self.0.buildkit_version()) }))
    }

    async fn listen_build_history(&self, _: Request<BuildHistoryRequest>) -> RpcResult<Self::ListenBuildHistoryStream> {
        Err(Status::unimplemented(NO_HISTORY))
    }

    async fn update_build_history(
        &self,
        _: Request<UpdateBuildHistoryRequest>,
    ) -> RpcResult<UpdateBuildHistoryResponse> {
        Err(Status::unimplemented(NO_HISTORY))
    }
}
