//! Volume data: backups and restores for controllers, and transfers between hosts.

use std::io;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use axum::{Extension, Json};
use stack_api::volumes::{
    FetchVolumeRequest, HostBackupQuery, HostRestoreQuery, OfferVolumeRequest, TAR, TransferQuery,
};
use stack_api::{ErrorCode, routes};
use stack_engine::volume::{Origin, Volume, VolumeDataError};
use stack_engine::{Consistency, Engine, Form};
use tokio_util::io::StreamReader;

use crate::body::reader;
use crate::error::Rejection;
use crate::error::{code_of, volume_rejection};
use crate::images::sharing::Sharing;
use crate::other_hosts::Asker;
use crate::volumes::failover::Failover;

pub(crate) fn tar(stream: stack_engine::copying::ArchiveStream) -> Response {
    let mut response = Response::new(Body::from_stream(stream));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(TAR));
    response
}

pub(crate) async fn backup(
    State(engine): State<Engine>,
    Path(name): Path<String>,
    Query(HostBackupQuery { live }): Query<HostBackupQuery>,
) -> Result<Response, Rejection> {
    if !live {
        return crate::volumes::standby::staging::archive(&engine, &name, Form::Plain).await.map(tar);
    }
    engine
        .volume_data()
        .archive_volume(&name, Consistency::Live, Form::Plain)
        .await
        .map(tar)
        .map_err(|error| volume_rejection(&error))
}

pub(crate) async fn restore(
    State((engine, failover)): State<(Engine, Failover)>,
    Path(name): Path<String>,
    Query(query): Query<HostRestoreQuery>,
    body: Body,
) -> Result<Json<Option<String>>, Rejection> {
    let labels = serde_json::from_str(&query.labels).map_err(|error| Rejection::of(ErrorCode::BadRequest, &error))?;
    let present_size = engine.volumes().image(&name).and_then(|image| image.size().ok());
    let image_size = query.image_size.map(|size| size.max(present_size.unwrap_or(0)));
    let origin = Origin::Backup { keep: query.keep, image_size };
    let restored =
        engine.volume_data().restore_volume(&name, labels, (query.generation, origin), &mut reader(body)).await;
    failover.note_new_image();
    let restored = restored.map_err(|error| volume_rejection(&error))?;
    // As for a flush: the replica has the new data, or the cluster knows that it has not.
    if present_size.is_some() {
        failover.until_usable(std::slice::from_ref(&name)).await.map_err(|failure| {
            let message =
                format!("the archive has replaced the data, but a failover may undo that: {}", failure.message);
            Rejection::new(ErrorCode::Unprocessable, message)
        })?;
    }
    Ok(Json(restored))
}

/// Allows another host to fetch a volume's data once.
pub(crate) async fn offer(
    State((engine, sharing)): State<(Engine, Sharing)>,
    Path(name): Path<String>,
    Json(OfferVolumeRequest { to, generation }): Json<OfferVolumeRequest>,
) -> Result<Json<std::collections::BTreeMap<String, String>>, Rejection> {
    let volume: Volume = engine.volumes().inspect(&name).map_err(|error| Rejection::of(code_of(&error), &error))?;
    sharing.offer(&name, to, generation);
    Ok(Json(volume.labels))
}

/// Sends a volume's data to the host that it was offered to. No container can start with the volume meanwhile.
pub(crate) async fn transfer(
    State((engine, sharing)): State<(Engine, Sharing)>,
    Extension(Asker(asker)): Extension<Asker>,
    Path(name): Path<String>,
    Query(TransferQuery { generation }): Query<TransferQuery>,
) -> Result<Response, Rejection> {
    if !sharing.take_offer(&name, asker, generation) {
        return Err(Rejection::new(
            ErrorCode::Forbidden,
            format!("host {asker} is not authorised to fetch volume `{name}`"),
        ));
    }
    engine
        .volume_data()
        .archive_volume(&name, Consistency::Alone, Form::Plain)
        .await
        .map(tar)
        .map_err(|error| volume_rejection(&error))
}

/// Fetches a volume's data from another host. Returns once it is on disk and its digest is verified.
pub(crate) async fn fetch(
    State((engine, sharing)): State<(Engine, Sharing)>,
    Path(name): Path<String>,
    Json(request): Json<FetchVolumeRequest>,
) -> Result<Json<()>, Rejection> {
    let FetchVolumeRequest { from, address, generation, labels } = request;
    let path = routes::fill(routes::HOST_VOLUME_TRANSFER.path, &[&name]);
    let opened = sharing.open_volume((from, address), format!("{path}?generation={generation}"), None).await;
    let broken = |error: &dyn std::fmt::Display| {
        Rejection::new(ErrorCode::Upstream, format!("could not fetch the data of volume `{name}`: {error}"))
    };
    let mut archive = StreamReader::new(opened.map_err(|error: io::Error| broken(&error))?);
    let fetched = engine.volume_data().restore_volume(&name, labels, (generation, Origin::Move), &mut archive).await;
    fetched.map(|_| Json(())).map_err(|error| match error {
        // The source or the connection failed. The same data can be sent again.
        VolumeDataError::Archive(_)
        | VolumeDataError::Compression(_)
        | VolumeDataError::CutOff
        | VolumeDataError::Damaged => broken(&stack_api::error::full_text(&error)),
        error => volume_rejection(&error),
    })
}
