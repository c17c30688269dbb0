//! A host's API for controllers: images and task logs. The listener's guard has already authenticated the caller.

use axum::Extension;
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use stack_api::bodies::{ImageQuery, ImportQuery, LogQuery, PullRequest};
use stack_api::examination::{ExamineRequest, HostExamination};
use stack_api::routes::operations as api;
use stack_api::session::BlobQuery;
use stack_api::tasks::usage::HostUsage;
use stack_api::views::{HostNetworksView, ImageView};
use stack_api::{ErrorBody, ErrorCode, JSON_LINES, LOG_RECORDS};
use stack_engine::Engine;
use stack_images::{Image, ImportChanges, Origin, PullError, Reference, Wanted};
use stack_model::shipping::MAX_LISTING_BYTES;
use stack_model::{Digest, TaskId};
use stack_routing::{Endpoint, handle};
use tokio_util::io::StreamReader;

use stack_api::error::full_text;

use crate::doctor::{self, Patient};
use crate::engine_host::{credentials, log_query};
use crate::http_build_agents;
use crate::http_builds::{self, Builds};
use crate::http_images;
use crate::http_task_files;
use crate::http_tasks;
use crate::http_volume_data;
use crate::http_volumes;
use crate::loaded::Loaded;
use crate::log_blocks;
use crate::log_lines::Form;
use crate::mounts::{self, RelativeVolumes};
use crate::networks::Networks;
use crate::one_off::{self, OneOff};
use crate::pulling;
use crate::sharing::{Asker, Sharing};
use crate::standby::{receiver, sender};
use crate::usage::Usage;
use crate::volume_backups;

/// An error response.
#[derive(Debug)]
pub struct Refusal(ErrorBody);

impl Refusal {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self(ErrorBody::new(code, message))
    }

    pub(crate) fn with_code(self, code: ErrorCode) -> Self {
        Self(ErrorBody { code, ..self.0 })
    }

    pub(crate) fn of(code: ErrorCode, error: &(dyn std::error::Error + 'static)) -> Self {
        Self::new(code, full_text(error))
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.0)).into_response()
    }
}

/// A host's routes, each with its route table entry. The caller guards and mounts them.
pub fn host_routes(
    engine: Engine,
    networks: Networks,
    patient: Patient,
    loaded: &Loaded,
    builds: &Builds,
    usage: &Usage,
    relative: &RelativeVolumes,
) -> Vec<Endpoint<()>> {
    let shared = (engine.clone(), loaded.sharing().clone());
    let sending = sender::Sender::new(engine.clone());
    let receiving = receiver::Receiver::new(engine.clone(), loaded.sharing().clone());
    let loading = (engine.clone(), loaded.clone());
    let saving = volume_backups::Saver::new(engine.clone(), patient.cluster_id.clone());
    let examined = (engine.clone(), networks.clone(), patient);
    let one_off = OneOff::new(engine.clone(), relative.clone(), networks.clone(), examined.2.node);
    vec![
        handle(api::HOST_BUILD_CONTEXT, http_builds::context).with_state(builds.clone()),
        handle(api::HOST_BUILD_FILES, http_builds::files).with_state(builds.clone()),
        handle(api::HOST_BUILD, http_builds::build).max_body(usize::MAX).with_state(builds.clone()),
        handle(api::HOST_BUILD_AGENT, http_build_agents::answer).max_body(usize::MAX).with_state(builds.clone()),
        handle(api::HOST_BUILD_CACHE, http_builds::cache).with_state(builds.clone()),
        handle(api::HOST_BUILD_PRUNE, http_builds::prune).with_state(builds.clone()),
        handle(api::HOST_IMAGES, images).with_state(engine.clone()),
        handle(api::HOST_IMAGE, image).with_state(engine.clone()),
        handle(api::HOST_IMAGE_LOAD, load).with_state(loading.clone()),
        handle(api::HOST_IMAGE_IMPORT, import).with_state(loading.clone()),
        handle(api::HOST_IMAGE_PULL, pull).with_state(engine.clone()),
        handle(api::HOST_IMAGE_REMOVE, remove).with_state(engine.clone()),
        handle(api::HOST_BLOB, blob).with_state(shared.clone()),
        handle(api::HOST_IMAGE_PRUNE, http_images::prune).with_state(engine.clone()),
        handle(api::HOST_IMAGE_HISTORY, http_images::history).with_state(engine.clone()),
        handle(api::HOST_IMAGE_CHECK, http_images::check).with_state(engine.clone()),
        handle(api::HOST_VOLUMES, http_volumes::list).with_state(engine.clone()),
        handle(api::HOST_VOLUME_REMOVE, http_volumes::remove).with_state(engine.clone()),
        handle(api::HOST_VOLUME_BACKUP, http_volume_data::backup).with_state(engine.clone()),
        handle(api::HOST_VOLUME_RESTORE, http_volume_data::restore).with_state(engine.clone()),
        handle(api::HOST_VOLUME_SAVE, volume_backups::save).with_state(saving),
        handle(api::HOST_BACKUPS, volume_backups::list).with_state(engine.clone()),
        handle(api::HOST_BACKUP, volume_backups::read).with_state(engine.clone()),
        handle(api::HOST_BACKUP_CHECK, volume_backups::check).with_state(engine.clone()),
        handle(api::HOST_BACKUP_VERIFY, volume_backups::verify).with_state(engine.clone()),
        handle(api::HOST_VOLUME_PREVIEW, mounts::http::preview)
            .max_body(MAX_LISTING_BYTES)
            .with_state(relative.clone()),
        handle(api::HOST_VOLUME_DISCARD, mounts::http::discard).with_state(relative.clone()),
        handle(api::HOST_VOLUME_OFFER, http_volume_data::offer).with_state(shared.clone()),
        handle(api::HOST_VOLUME_FETCH, http_volume_data::fetch).with_state(shared.clone()),
        handle(api::HOST_VOLUME_TRANSFER, http_volume_data::transfer).with_state(shared.clone()),
        handle(api::HOST_VOLUME_SET_ASIDE, receiver::set_aside).with_state(engine.clone()),
        handle(api::HOST_STANDBY_OFFER, sender::offer).with_state(sending.clone()),
        handle(api::HOST_STANDBY_CHANGES, sender::changes).with_state(sending),
        handle(api::HOST_STANDBY_RECEIVE, receiver::receive).with_state(receiving.clone()),
        handle(api::HOST_STANDBY_PROMOTE, receiver::promote).with_state(receiving.clone()),
        handle(api::HOST_STANDBY_RELEASE, receiver::release).with_state(receiving),
        handle(api::HOST_TASK_LOGS, logs).with_state(engine.clone()),
        handle(api::HOST_TASK_EXEC, http_tasks::exec).with_state(engine.clone()),
        handle(api::HOST_TASK_FORWARD, http_tasks::forward).with_state(engine.clone()),
        handle(api::HOST_TASK_PATH, http_task_files::path).with_state(engine.clone()),
        handle(api::HOST_TASK_FILES, http_task_files::files).with_state(engine.clone()),
        handle(api::HOST_TASK_PUT_FILES, http_task_files::put).with_state(engine.clone()),
        handle(api::HOST_TASK_ATTACH, http_tasks::attach).with_state(engine.clone()),
        handle(api::HOST_USAGE, consumed).with_state(usage.clone()),
        handle(api::HOST_RUN, one_off::run).with_state(one_off),
        handle(api::HOST_NETWORKS, in_force).with_state(networks),
        handle(api::HOST_EXAMINE, examine).with_state(examined),
    ]
}

async fn consumed(State(usage): State<Usage>) -> Json<HostUsage> {
    Json(usage.view())
}

async fn in_force(State(networks): State<Networks>) -> Json<HostNetworksView> {
    let state = networks.in_force().borrow().clone();
    let problem = state.failure.map(|failure| failure.message);
    Json(HostNetworksView { generations: state.generations, problem })
}

async fn examine(
    State((engine, networks, patient)): State<(Engine, Networks, Patient)>,
    Json(request): Json<ExamineRequest>,
) -> Json<HostExamination> {
    Json(doctor::examine(&engine, &networks.wanted(), &patient, request).await)
}

pub(crate) fn view(image: &Image) -> ImageView {
    ImageView {
        digest: image.digest.clone(),
        id: image.id.clone(),
        references: image.references.clone(),
        size_bytes: image.size_bytes,
        origin: match image.origin {
            Origin::Registry => "registry",
            Origin::Loaded => "loaded",
            Origin::Imported => "imported",
            Origin::Committed => "committed",
        }
        .to_owned(),
        created: image.created.clone(),
    }
}

async fn images(State(engine): State<Engine>) -> Result<Json<Vec<ImageView>>, Refusal> {
    let images = engine.images().list().map_err(|error| Refusal::of(ErrorCode::Internal, &error))?;
    Ok(Json(images.iter().map(view).collect()))
}

async fn image(State(engine): State<Engine>, Query(query): Query<ImageQuery>) -> Result<Json<ImageView>, Refusal> {
    let image = engine.images().get(&query.reference).map_err(|error| Refusal::of(ErrorCode::NotFound, &error))?;
    Ok(Json(view(&image)))
}

pub(crate) fn reader(body: Body) -> impl tokio::io::AsyncRead + Send + Unpin + 'static {
    let stream = body.into_data_stream().map_err(std::io::Error::other).map_ok(|bytes: Bytes| bytes);
    StreamReader::new(Box::pin(stream))
}

async fn load(State((engine, loaded)): State<(Engine, Loaded)>, body: Body) -> Result<Json<Vec<ImageView>>, Refusal> {
    let images =
        engine.images().load(reader(body)).await.map_err(|error| Refusal::of(ErrorCode::Unprocessable, &error))?;
    loaded.tell_now(&images).await;
    Ok(Json(images.iter().map(view).collect()))
}

async fn import(
    State((engine, loaded)): State<(Engine, Loaded)>,
    Query(query): Query<ImportQuery>,
    body: Body,
) -> Result<Json<ImageView>, Refusal> {
    let reference: Reference = query.reference.parse().map_err(|error| Refusal::of(ErrorCode::BadRequest, &error))?;
    let words = |text: Option<String>, what: &str| -> Result<Option<Vec<String>>, Refusal> {
        text.map(|text| {
            serde_json::from_str(&text).map_err(|error| {
                Refusal::new(ErrorCode::BadRequest, format!("`{what}` is not a JSON array of strings: {error}"))
            })
        })
        .transpose()
    };
    let changes = ImportChanges {
        cmd: words(query.command, "command")?,
        entrypoint: words(query.entrypoint, "entrypoint")?,
        ..ImportChanges::default()
    };
    let image = engine
        .images()
        .import(reader(body), Some(&reference), changes)
        .await
        .map_err(|error| Refusal::of(ErrorCode::Unprocessable, &error))?;
    loaded.tell_now(std::slice::from_ref(&image)).await;
    Ok(Json(view(&image)))
}

async fn pull(
    State(engine): State<Engine>,
    headers: HeaderMap,
    Json(request): Json<PullRequest>,
) -> Result<Response, Refusal> {
    let reference: Reference = request.reference.parse().map_err(|error| Refusal::of(ErrorCode::BadRequest, &error))?;
    let credentials = request.credential.as_ref().map(credentials);
    let end = |outcome: Result<Image, PullError>| {
        outcome.map_err(|error| Refusal::of(ErrorCode::Upstream, &error)).map(|image| view(&image))
    };
    if pulling::is_asked_for(&headers) {
        return Ok(pulling::pull(engine, reference, credentials, move |outcome| {
            end(outcome).map_err(|refusal| refusal.0)
        }));
    }
    let outcome = engine.images().pull(&reference, credentials.as_ref(), &|_progress| {}).await;
    Ok(Json(end(outcome)?).into_response())
}

async fn remove(
    State(engine): State<Engine>,
    Query(query): Query<ImageQuery>,
) -> Result<Json<Vec<ImageView>>, Refusal> {
    let image = engine.images().get(&query.reference).map_err(|error| Refusal::of(ErrorCode::NotFound, &error))?;
    let containers = engine.list();
    let in_use = |digest: &Digest| {
        containers
            .iter()
            .find(|container| container.needs_image(digest.as_str()))
            .map(|container| container.name.clone())
    };
    engine
        .images()
        .remove(&query.reference, &in_use)
        .await
        .map_err(|error| Refusal::of(ErrorCode::Conflict, &error))?;
    Ok(Json(vec![view(&image)]))
}

/// Streams a blob, even one that is still being received.
async fn blob(
    State((engine, sharing)): State<(Engine, Sharing)>,
    Extension(asker): Extension<Asker>,
    Path(blob): Path<Digest>,
    Query(BlobQuery { image, from }): Query<BlobQuery>,
) -> Result<Response, Refusal> {
    let wanted = Wanted { image, blob };
    let permitted = sharing.permits(asker, &wanted).await;
    let belongs = permitted.map_err(|reason| Refusal::new(ErrorCode::Forbidden, reason))?;
    let found = engine.images().read_for_peer(&wanted, from, belongs).await;
    let missing =
        || Refusal::new(ErrorCode::NotFound, format!("this host has no {} of image {}", wanted.blob, wanted.image));
    let stream = found.map_err(|error| Refusal::of(ErrorCode::Internal, &error))?.ok_or_else(missing)?;
    Ok(Response::new(Body::from_stream(stream)))
}

/// Streams JSON lines or records with backpressure. A failure midway aborts the connection, which the client detects.
async fn logs(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    Query(query): Query<LogQuery>,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    let task: TaskId = task.parse().map_err(|error| Refusal::of(ErrorCode::BadRequest, &error))?;
    let container = task.to_string().parse().map_err(|error| Refusal::of(ErrorCode::BadRequest, &error))?;
    let Some(found) = engine.inspect(&container) else {
        return Err(Refusal::new(ErrorCode::NotFound, format!("this host has no container for task {task}")));
    };
    if !found.config.logging.is_readable() {
        let reason = format!("the log of task {task} cannot be read: its logging option `cache-disabled` is set");
        return Err(Refusal::new(ErrorCode::Conflict, reason));
    }
    let records = engine.logs(&container, log_query(&query));
    let takes_records = headers.get(header::ACCEPT).is_some_and(|accepted| accepted == LOG_RECORDS);
    let (form, kind) = if takes_records { (Form::Records, LOG_RECORDS) } else { (Form::Json, JSON_LINES) };
    let mut response = Response::new(Body::from_stream(log_blocks::blocks(task, records, form)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    Ok(response)
}
