//! Handles a controller's deploy preview for a relative mount.

use std::io;
use std::os::fd::AsFd as _;

use axum::Json;
use axum::extract::{Path, State};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use stack_api::ErrorCode;
use stack_api::shipping::{HostMountPreview, HostMountRequest, TaskPath};
use stack_engine::Engine;
use stack_engine::container::ContainerState;
use stack_engine::copying::Files;

use super::RelativeVolumes;
use crate::error::Rejection;

pub(crate) async fn preview(
    State(volumes): State<RelativeVolumes>,
    Path(name): Path<String>,
    Json(HostMountRequest { listing, is_for_data, mut tmpfs }): Json<HostMountRequest>,
) -> Result<Json<HostMountPreview>, Rejection> {
    let previewed = volumes.preview(&name, listing, is_for_data).await;
    let (conflicts, is_written) = previewed.map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    // When in doubt, warn the user.
    tmpfs.retain(|path| has_data(volumes.engine(), path).unwrap_or(true));
    Ok(Json(HostMountPreview { conflicts, is_written, tmpfs_with_data: tmpfs }))
}

/// Makes room for a volume that is being moved to this host.
pub(crate) async fn discard(
    State(volumes): State<RelativeVolumes>,
    Path(name): Path<String>,
) -> Result<Json<()>, Rejection> {
    volumes.discard_unwritten(&name, true).await.map(Json).map_err(|error| Rejection::of(ErrorCode::Internal, &error))
}

/// Config mountpoints are empty, so any used block of the tmpfs is the container's data.
fn has_data(engine: &Engine, TaskPath { task, path }: &TaskPath) -> io::Result<bool> {
    let container = task.to_string().parse().ok().and_then(|id| engine.inspect(&id));
    let Some(ContainerState::Running { pid, .. }) = container.map(|container| container.state) else {
        return Ok(false);
    };
    let root = std::fs::File::open(format!("/proc/{pid}/root"))?;
    let found = fstatfs(Files::new(root.as_fd()).open(path)?)?;
    Ok(found.filesystem_type() == TMPFS_MAGIC && found.blocks_free() < found.blocks())
}
