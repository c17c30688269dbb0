//! Files of the tasks of this host, for controllers: as tar archives in both directions.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use stack_api::ErrorCode;
use stack_api::tasks::{PathQuery, PathView, PutFilesQuery};
use stack_engine::Engine;
use stack_engine::copying::{CopyError, ExtractOptions, PathStat};
use tokio::io::AsyncReadExt as _;

use crate::body::reader;
use crate::error::Rejection;
use crate::http::tasks::container_of;
use crate::http::volume_data::tar;
use crate::runtime::mounts::RelativeVolumes;

/// Maximum bytes after an archive's end to read and discard.
const REST: u64 = 1024 * 1024;
/// Maximum time spent discarding the bytes after an archive's end.
const REST_TIME: Duration = Duration::from_secs(10);

/// Pure. Converts a copy error to an error response.
fn rejection(error: &CopyError) -> Rejection {
    let code = match error {
        CopyError::Missing { .. } | CopyError::NotFound { .. } => ErrorCode::NotFound,
        CopyError::View { .. } | CopyError::Broken | CopyError::MountSource { .. } | CopyError::Volume { .. } => {
            ErrorCode::Internal
        }
        _ => ErrorCode::Unprocessable,
    };
    Rejection::of(code, error)
}

fn view(stat: PathStat) -> PathView {
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    PathView {
        name: text(stat.name),
        size_bytes: stat.size,
        mode: stat.mode,
        modified: stat.modified.0,
        link_target: stat.link_target.map(text),
    }
}

/// The metadata of a path in a task.
pub(crate) async fn path(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    Query(PathQuery { path }): Query<PathQuery>,
) -> Result<Json<PathView>, Rejection> {
    let container = container_of(&engine, &task)?;
    engine.files().stat_path(&container.id, &path).await.map(|stat| Json(view(stat))).map_err(|error| rejection(&error))
}

/// Downloads a task's files as an archive.
pub(crate) async fn files(
    State(engine): State<Engine>,
    Path(task): Path<String>,
    Query(PathQuery { path }): Query<PathQuery>,
) -> Result<Response, Rejection> {
    let container = container_of(&engine, &task)?;
    engine
        .files()
        .archive(&container.id, &path)
        .await
        .map(|(_, archive)| tar(archive))
        .map_err(|error| rejection(&error))
}

/// Extracts an archive into a task's directory.
pub(crate) async fn put(
    State(relative): State<RelativeVolumes>,
    Path(task): Path<String>,
    Query(query): Query<PutFilesQuery>,
    body: Body,
) -> Result<Json<()>, Rejection> {
    let engine = relative.engine();
    let container = container_of(engine, &task)?;
    let options = ExtractOptions { as_container_user: query.as_container_user, keeps_kinds: query.keeps_kinds };
    let mut body = reader(body);
    let extracted = engine.files().extract(&container.id, &query.path, options, &mut body).await;
    relative.scan_all(&container).await;
    extracted.map_err(|error| rejection(&error))?;
    // Drain the body, or the client would see a broken connection.
    let _ = tokio::time::timeout(REST_TIME, tokio::io::copy(&mut body.take(REST), &mut tokio::io::sink())).await;
    Ok(Json(()))
}
