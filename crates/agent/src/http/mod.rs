//! A host's API for controllers: images and task logs. The listener's guard has already authenticated the caller.

mod build_agents;
mod builds;
mod images;
mod log_blocks;
pub mod log_lines;
mod one_off;
mod pull;
mod task_files;
mod task_streams;
mod tasks;
mod volume_data;
mod volumes;

use axum::Extension;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use stack_api::bodies::{ImageQuery, ImportQuery, LogQuery, PullRequest};
use stack_api::examination::{ExamineRequest, HostExamination};
use stack_api::routes::operations as api;
use stack_api::session::BlobQuery;
use stack_api::tasks::usage::HostUsage;
use stack_api::usage_history::{HostHistory, HostHistoryRequest, HostLoad};
use stack_api::views::{HostNetworksView, ImageView};
use stack_api::{ErrorCode, JSON_LINES, LOG_RECORDS};
use stack_engine::Engine;
use stack_images::{Image, ImportChanges, PullError, Reference, Wanted};
use stack_model::shipping::MAX_LISTING_BYTES;
use stack_model::{Digest, TaskId};
use stack_routing::{Endpoint, handle};

pub use self::builds::Builds;
use self::images::view;
use self::log_lines::Form;
use self::one_off::OneOff;
use crate::body::reader;
use crate::doctor::{self, DoctorContext};
use crate::error::Rejection;
use crate::images::loaded::Loaded;
use crate::images::sharing::Sharing;
use crate::other_hosts::Asker;
use crate::reconcile::networks::Networks;
use crate::runtime::engine_host::{credentials, log_query};
use crate::runtime::mounts::{self, RelativeVolumes};
use crate::usage::Usage;
use crate::volumes::backups;
use crate::volumes::failover::{self, Failover};
use crate::volumes::standby::{receiver, sender};

/// A host's routes, each with its route table entry. The caller guards and mounts them.
pub fn host_routes(
    engine: Engine,
    networks: Networks,
    context: DoctorContext,
    loaded: &Loaded,
    builds: &Builds,
    usage: &Usage,
    (relative, saver, failover): (&RelativeVolumes, &backups::Saver, &Failover),
) -> Vec<Endpoint<()>> {
    let shared = (engine.clone(), loaded.sharing().clone());
    let sending = sender::Sender::new(engine.clone(), saver.hooks_running.clone());
    let receiving = receiver::Receiver::new(engine.clone(), loaded.sharing().clone(), failover.clone());
    let examined = (engine.clone(), networks.clone(), context);
    let one_off = OneOff::new(engine.clone(), relative.clone(), networks.clone(), examined.2.node);
    vec![
        handle(api::HOST_BUILD_CONTEXT, builds::context).with_state(builds.clone()),
        handle(api::HOST_BUILD_FILES, builds::files).with_state(builds.clone()),
        handle(api::HOST_BUILD, builds::build).max_body(usize::MAX).with_state(builds.clone()),
        handle(api::HOST_BUILD_AGENT, build_agents::respond).max_body(usize::MAX).with_state(builds.clone()),
        handle(api::HOST_BUILD_CACHE, builds::cache).with_state(builds.clone()),
        handle(api::HOST_BUILD_PRUNE, builds::prune).with_state(builds.clone()),
        handle(api::HOST_IMAGES, images).with_state(engine.clone()),
        handle(api::HOST_IMAGE, image).with_state(engine.clone()),
        handle(api::HOST_IMAGE_LOAD, load).with_state(engine.clone()),
        handle(api::HOST_IMAGE_IMPORT, import).with_state(engine.clone()),
        handle(api::HOST_IMAGE_PULL, pull).with_state(engine.clone()),
        handle(api::HOST_IMAGE_REMOVE, remove).with_state(engine.clone()),
        handle(api::HOST_BLOB, blob).with_state(shared.clone()),
        handle(api::HOST_IMAGE_PRUNE, images::prune).with_state(engine.clone()),
        handle(api::HOST_IMAGE_HISTORY, images::history).with_state(engine.clone()),
        handle(api::HOST_IMAGE_CHECK, images::check).with_state(engine.clone()),
        handle(api::HOST_VOLUMES, volumes::list).with_state(engine.clone()),
        handle(api::HOST_VOLUME_REMOVE, volumes::remove).with_state(engine.clone()),
        handle(api::HOST_VOLUME_BACKUP, volume_data::backup).with_state(engine.clone()),
        handle(api::HOST_VOLUME_RESTORE, volume_data::restore).with_state((engine.clone(), failover.clone())),
        handle(api::HOST_VOLUME_SAVE, backups::save).with_state(saver.clone()),
        handle(api::HOST_BACKUPS, backups::list).with_state(engine.clone()),
        handle(api::HOST_BACKUP, backups::read).with_state(engine.clone()),
        handle(api::HOST_BACKUP_CHECK, backups::check).with_state(engine.clone()),
        handle(api::HOST_BACKUP_VERIFY, backups::verify).with_state(engine.clone()),
        handle(api::HOST_VOLUME_PREVIEW, mounts::http::preview)
            .max_body(MAX_LISTING_BYTES)
            .with_state(relative.clone()),
        handle(api::HOST_VOLUME_DISCARD, mounts::http::discard).with_state(relative.clone()),
        handle(api::HOST_VOLUME_OFFER, volume_data::offer).with_state(shared.clone()),
        handle(api::HOST_VOLUME_FETCH, volume_data::fetch).with_state(shared.clone()),
        handle(api::HOST_VOLUME_TRANSFER, volume_data::transfer).with_state(shared.clone()),
        handle(api::HOST_VOLUME_SET_ASIDE, receiver::set_aside).with_state(engine.clone()),
        handle(api::HOST_VOLUME_FLUSH, failover::flush).with_state(failover.clone()),
        handle(api::HOST_LEASES, failover::grant).with_state(failover.clone()),
        handle(api::HOST_STANDBY_OFFER, sender::offer).with_state(sending.clone()),
        handle(api::HOST_STANDBY_CHANGES, sender::changes).with_state(sending),
        handle(api::HOST_STANDBY_RECEIVE, receiver::receive).with_state(receiving.clone()),
        handle(api::HOST_STANDBY_PROMOTE, receiver::promote).with_state(receiving.clone()),
        handle(api::HOST_STANDBY_RELEASE, receiver::release).with_state(receiving),
        handle(api::HOST_TASK_LOGS, logs).with_state(engine.clone()),
        handle(api::HOST_TASK_EXEC, tasks::exec).with_state(engine.clone()),
        handle(api::HOST_TASK_FORWARD, tasks::forward).with_state(engine.clone()),
        handle(api::HOST_TASK_PATH, task_files::path).with_state(engine.clone()),
        handle(api::HOST_TASK_FILES, task_files::files).with_state(engine.clone()),
        handle(api::HOST_TASK_PUT_FILES, task_files::put).with_state(relative.clone()),
        handle(api::HOST_TASK_ATTACH, tasks::attach).with_state(engine.clone()),
        handle(api::HOST_USAGE, consumed).with_state(usage.clone()),
        handle(api::HOST_USAGE_HISTORY, usage_history).with_state(usage.clone()),
        handle(api::HOST_LOAD, host_load).with_state(usage.clone()),
        handle(api::HOST_LOG, own_log).with_state(()),
        handle(api::HOST_RUN, one_off::run).with_state(one_off),
        handle(api::HOST_NETWORKS, in_force).with_state(networks),
        handle(api::HOST_EXAMINE, examine).with_state(examined),
    ]
}

async fn own_log() -> Json<Vec<String>> {
    Json(crate::recent_log::lines())
}

async fn consumed(State(usage): State<Usage>) -> Json<HostUsage> {
    Json(usage.view())
}

async fn usage_history(
    State(usage): State<Usage>,
    Json(request): Json<HostHistoryRequest>,
) -> Result<Json<HostHistory>, Rejection> {
    usage.history(request).await.map(Json).map_err(|error| Rejection::of(ErrorCode::Internal, &error))
}

async fn host_load(State(usage): State<Usage>) -> Json<HostLoad> {
    Json(usage.load().await)
}

async fn in_force(State(networks): State<Networks>) -> Json<HostNetworksView> {
    let state = networks.in_force().borrow().clone();
    let problem = state.failure.map(|failure| failure.message);
    Json(HostNetworksView { generations: state.generations, problem })
}

async fn examine(
    State((engine, networks, context)): State<(Engine, Networks, DoctorContext)>,
    Json(request): Json<ExamineRequest>,
) -> Json<HostExamination> {
    Json(doctor::examine(&engine, &networks.wanted(), &context, request).await)
}

async fn images(State(engine): State<Engine>) -> Result<Json<Vec<ImageView>>, Rejection> {
    let images = engine.images().list().map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    Ok(Json(images.iter().map(view).collect()))
}

async fn image(State(engine): State<Engine>, Query(query): Query<ImageQuery>) -> Result<Json<ImageView>, Rejection> {
    let image = engine.images().get(&query.reference).map_err(|error| Rejection::of(ErrorCode::NotFound, &error))?;
    Ok(Json(view(&image)))
}

async fn load(State(engine): State<Engine>, body: Body) -> Result<Json<Vec<ImageView>>, Rejection> {
    let images =
        engine.images().load(reader(body)).await.map_err(|error| Rejection::of(ErrorCode::Unprocessable, &error))?;
    Ok(Json(images.iter().map(view).collect()))
}

async fn import(
    State(engine): State<Engine>,
    Query(query): Query<ImportQuery>,
    body: Body,
) -> Result<Json<ImageView>, Rejection> {
    let reference: Reference = query.reference.parse().map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let words = |text: Option<String>, what: &str| -> Result<Option<Vec<String>>, Rejection> {
        text.map(|text| {
            serde_json::from_str(&text).map_err(|error| {
                Rejection::new(ErrorCode::BadRequest, format!("`{what}` is not a JSON array of strings: {error}"))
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
        .map_err(|error| Rejection::of(ErrorCode::Unprocessable, &error))?;
    Ok(Json(view(&image)))
}

async fn pull(
    State(engine): State<Engine>,
    headers: HeaderMap,
    Json(request): Json<PullRequest>,
) -> Result<Response, Rejection> {
    let reference: Reference =
        request.reference.parse().map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let credentials = request.credential.as_ref().map(credentials);
    let end = |outcome: Result<Image, PullError>| {
        outcome.map_err(|error| Rejection::of(ErrorCode::Upstream, &error)).map(|image| view(&image))
    };
    if pull::is_asked_for(&headers) {
        return Ok(pull::pull(engine, reference, credentials, move |outcome| {
            end(outcome).map_err(|rejection| rejection.0)
        }));
    }
    let outcome = engine.images().pull(&reference, credentials.as_ref(), &|_progress| {}).await;
    Ok(Json(end(outcome)?).into_response())
}

async fn remove(
    State(engine): State<Engine>,
    Query(query): Query<ImageQuery>,
) -> Result<Json<Vec<ImageView>>, Rejection> {
    let image = engine.images().get(&query.reference).map_err(|error| Rejection::of(ErrorCode::NotFound, &error))?;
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
        .map_err(|error| Rejection::of(ErrorCode::Conflict, &error))?;
    Ok(Json(vec![view(&image)]))
}

/// Streams a blob, even one that is still being received.
async fn blob(
    State((engine, sharing)): State<(Engine, Sharing)>,
    Extension(asker): Extension<Asker>,
    Path(blob): Path<Digest>,
    Query(BlobQuery { image, from }): Query<BlobQuery>,
) -> Result<Response, Rejection> {
    let desired = Wanted { image, blob };
    let permitted = sharing.permits(asker, &desired).await;
    let belongs = permitted.map_err(|reason| Rejection::new(ErrorCode::Forbidden, reason))?;
    let found = engine.images().read_for_peer(&desired, from, belongs).await;
    let missing =
        || Rejection::new(ErrorCode::NotFound, format!("this host has no {} of image {}", desired.blob, desired.image));
    let stream = found.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?.ok_or_else(missing)?;
    Ok(Response::new(Body::from_stream(stream)))
}

/// Streams JSON lines or records with backpressure. A failure midway aborts the connection, which the client detects.
async fn logs(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    Query(query): Query<LogQuery>,
    headers: HeaderMap,
) -> Result<Response, Rejection> {
    let task: TaskId = task.parse().map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let container = task.to_string().parse().map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let Some(found) = engine.inspect(&container) else {
        return Err(Rejection::new(ErrorCode::NotFound, format!("this host has no container for task {task}")));
    };
    if !found.config.logging.is_readable() {
        let reason = format!("the log of task {task} cannot be read: its logging option `cache-disabled` is set");
        return Err(Rejection::new(ErrorCode::Conflict, reason));
    }
    let records = engine.logs(&container, log_query(&query));
    let takes_records = headers.get(header::ACCEPT).is_some_and(|accepted| accepted == LOG_RECORDS);
    let (form, kind) = if takes_records { (Form::Records, LOG_RECORDS) } else { (Form::Json, JSON_LINES) };
    let mut response = Response::new(Body::from_stream(log_blocks::blocks(task, records, form)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    Ok(response)
}
