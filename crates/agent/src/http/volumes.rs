//! The volumes of a host, for controllers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Path, Query, State};
use stack_api::ErrorCode;
use stack_api::volumes::{HostRemoveQuery, HostVolumeView, HostVolumesQuery, VolumeUserState, VolumeUserView};
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerState};
use stack_engine::volume::{Volume, VolumeError};
use stack_model::Timestamp;

use crate::error::{Rejection, code_of};
use crate::labels::TASK_LABEL;

/// The total time budget for measuring the sizes of all volumes.
const SIZE_BUDGET: Duration = Duration::from_secs(4);

/// Runs work that reads or writes the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, Rejection> {
    let outcome = stack_spawn::spawn_blocking(work).await;
    outcome
        .map_err(|error| Rejection::of(ErrorCode::Internal, &error))?
        .map_err(|error| Rejection::of(code_of(&error), &error))
}

fn user(container: &Container) -> VolumeUserView {
    VolumeUserView {
        container: container.name.clone(),
        task: container.labels.get(TASK_LABEL).and_then(|task| task.parse().ok()),
        state: match container.state {
            ContainerState::Created => VolumeUserState::Created,
            ContainerState::Starting | ContainerState::Running { .. } => VolumeUserState::Running,
            ContainerState::Exited(_) | ContainerState::Removing => VolumeUserState::Exited,
        },
    }
}

/// The containers that use each volume.
fn users(engine: &Engine) -> HashMap<String, Vec<VolumeUserView>> {
    let containers: HashMap<String, VolumeUserView> =
        engine.list().iter().map(|container| (container.id.to_string(), user(container))).collect();
    let of_volume = |ids: Vec<String>| ids.iter().filter_map(|id| containers.get(id).cloned()).collect();
    engine.volume_users().into_iter().map(|(name, ids)| (name, of_volume(ids))).collect()
}

fn view(engine: &Engine, volume: Volume, containers: Vec<VolumeUserView>, until: Instant) -> HostVolumeView {
    HostVolumeView {
        driver: "local".to_owned(),
        created_at: Timestamp(volume.created_at),
        last_used_at: engine.volumes().last_used_at(&volume).map(Timestamp),
        // A volume that is removed meanwhile has no size.
        size_bytes: engine.volumes().size_bytes_until(&volume.name, until).unwrap_or(None),
        options: volume.options,
        labels: volume.labels,
        name: volume.name,
        containers,
    }
}

pub(crate) async fn list(
    State(engine): State<Engine>,
    Query(query): Query<HostVolumesQuery>,
) -> Result<Json<Vec<HostVolumeView>>, Rejection> {
    let work = move || {
        let found = match &query.name {
            None => engine.volumes().list(),
            Some(name) => match engine.volumes().inspect(name) {
                Ok(volume) => vec![volume],
                Err(VolumeError::Missing { .. }) => Vec::new(),
                Err(error) => return Err(error),
            },
        };
        let (mut users, until) = (users(&engine), Instant::now() + SIZE_BUDGET);
        let view = |volume: Volume| {
            let containers = users.remove(&volume.name).unwrap_or_default();
            view(&engine, volume, containers, until)
        };
        Ok(found.into_iter().map(view).collect())
    };
    blocking(work).await.map(Json)
}

/// Removes a volume and returns its last state.
pub(crate) async fn remove(
    State(engine): State<Engine>,
    Path(name): Path<String>,
    Query(HostRemoveQuery { until, ids }): Query<HostRemoveQuery>,
) -> Result<Json<HostVolumeView>, Rejection> {
    let work = move || {
        let volume = engine.volumes().inspect(&name)?;
        if until.is_some_and(|until| volume.generation > until)
            || ids.is_some_and(|ids| ids.split(',').all(|id| id != volume.id()))
        {
            return Err(VolumeError::Missing { name });
        }
        let removed =
            view(&engine, volume, users(&engine).remove(&name).unwrap_or_default(), Instant::now() + SIZE_BUDGET);
        let needed = removed.containers.iter().filter(|user| user.needs_volume());
        engine.volumes().remove(&name, needed.map(|user| user.container.clone()).collect())?;
        Ok(removed)
    };
    blocking(work).await.map(Json)
}
