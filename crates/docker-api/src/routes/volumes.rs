//! `/volumes`.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use bollard_stubs::models::{Volume, VolumeCreateRequest, VolumeListResponse, VolumePruneResponse};
use stack_engine::events::Pruned;
use stack_engine::volume::VolumeError;

use super::Name;
use super::exec::bytes;
use super::images::{blocking, only, switch};
use crate::Daemon;
use crate::decode::{Filters, Parameters, json};
use crate::encode::network as encode;
use crate::encode::text::signed;
use crate::error::ApiError;
use crate::version::ApiVersion;

fn document(daemon: &Daemon, volume: &stack_engine::volume::Volume) -> Result<Volume, ApiError> {
    let path = daemon.engine.volumes().mountpoint(&volume.name)?;
    Ok(encode::volume(volume, path.display().to_string()))
}

fn has_labels(filters: &Filters, volume: &stack_engine::volume::Volume) -> bool {
    filters.match_labels(|key| volume.labels.get(key).map(String::as_str))
}

/// `GET /volumes`.
pub async fn list(State(daemon): State<Daemon>, parameters: Parameters) -> Result<Json<VolumeListResponse>, ApiError> {
    let filters = parameters.filters()?;
    only(&filters, &["dangling", "label", "label!", "name", "driver"])?;
    let dangling = switch(&filters, "dangling")?;
    blocking(move || {
        let users = daemon.engine.volume_users();
        let mut rows = Vec::new();
        for volume in daemon.engine.volumes().list() {
            let any = |name: &str, matches: &dyn Fn(&str) -> bool| {
                let values = filters.values(name);
                values.is_empty() || values.iter().any(|value| matches(value))
            };
            if any("name", &|requested| volume.name.contains(requested))
                && any("driver", &|requested| requested == "local")
                && dangling.is_none_or(|requested| requested != users.contains_key(&volume.name))
                && has_labels(&filters, &volume)
            {
                rows.push(document(&daemon, &volume)?);
            }
        }
        Ok(Json(VolumeListResponse { volumes: Some(rows), warnings: Some(Vec::new()) }))
    })
    .await
}

/// Reports an invalid volume name as not found. `docker inspect` looks up a name as each object type in turn, and
/// continues only after a 404.
fn as_lookup(error: VolumeError) -> VolumeError {
    match error {
        VolumeError::Name { name, .. } => VolumeError::Missing { name },
        other => other,
    }
}

/// `GET /volumes/{name}`.
pub async fn inspect(State(daemon): State<Daemon>, Name(name): Name) -> Result<Json<Volume>, ApiError> {
    blocking(move || {
        let volume = daemon.engine.volumes().inspect(&name).map_err(as_lookup)?;
        Ok(Json(document(&daemon, &volume)?))
    })
    .await
}

/// `POST /volumes/create`: an existing volume is returned unchanged.
pub async fn create(
    State(daemon): State<Daemon>,
    mut request: Request,
) -> Result<(StatusCode, Json<Volume>), ApiError> {
    let body = bytes(&mut request).await?;
    let body = if body.is_empty() { b"{}".as_slice().into() } else { body };
    let asked: VolumeCreateRequest = json::read(&body)?;
    let driver = asked.driver.unwrap_or_default();
    if !["", "local"].contains(&driver.as_str()) {
        return Err(ApiError::NoSuchDriver { kind: "volume", name: driver });
    }
    if asked.cluster_volume_spec.is_some() {
        return Err(ApiError::NoManager);
    }
    let name = asked.name.filter(|name| !name.is_empty());
    let anonymous = name.is_none();
    let name = name.unwrap_or_else(|| hex::encode(rand::random::<[u8; 32]>()));
    let mut labels: std::collections::BTreeMap<String, String> = asked.labels.unwrap_or_default().into_iter().collect();
    if anonymous {
        labels.insert(ANONYMOUS.to_owned(), String::new());
    }
    let options = asked.driver_opts.unwrap_or_default().into_iter().collect();
    blocking(move || {
        daemon.check_volume_name(&name)?;
        daemon.engine.volumes().create(&name, &labels, &options)?;
        let volume = daemon.engine.volumes().inspect(&name)?;
        Ok((StatusCode::CREATED, Json(document(&daemon, &volume)?)))
    })
    .await
}

/// The label that Docker puts on anonymous volumes.
const ANONYMOUS: &str = "com.docker.volume.anonymous";

/// `DELETE /volumes/{name}`.
pub async fn remove(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let force = parameters.flag("force");
    blocking(move || match daemon.engine.remove_volume_for_user(&name, force).map_err(as_lookup) {
        Err(VolumeError::Missing { .. }) if force => Ok(StatusCode::NO_CONTENT),
        result => {
            result?;
            Ok(StatusCode::NO_CONTENT)
        }
    })
    .await
}

/// Before this API version, prune removed all unused volumes, including named ones.
const NAMED_VOLUMES_STAY: ApiVersion = ApiVersion { major: 1, minor: 42 };

/// `POST /volumes/prune`: removes unused anonymous volumes, or all unused volumes with the `all` filter.
pub async fn prune(
    State(daemon): State<Daemon>,
    Extension(version): Extension<ApiVersion>,
    parameters: Parameters,
) -> Result<Json<VolumePruneResponse>, ApiError> {
    let filters = parameters.filters()?;
    only(&filters, &["all", "label", "label!"])?;
    let all = switch(&filters, "all")?.unwrap_or(version < NAMED_VOLUMES_STAY);
    blocking(move || {
        let users = daemon.engine.volume_users();
        let (mut removed, mut freed) = (Vec::new(), 0);
        for volume in daemon.engine.volumes().list() {
            let anonymous = volume.owner.is_some() || volume.labels.contains_key(ANONYMOUS);
            if users.contains_key(&volume.name) || !(all || anonymous) || !has_labels(&filters, &volume) {
                continue;
            }
            // It may be the last copy of some writes. Only `stack volume prune` knows whether its successor works.
            if volume.set_aside_from().is_some() {
                continue;
            }
            let size = daemon.engine.volumes().size_bytes(&volume.name).unwrap_or(0);
            match daemon.engine.remove_volume_for_user(&volume.name, false) {
                Ok(()) => {
                    freed += size;
                    removed.push(volume.name);
                }
                // Another request mounted or removed the volume in the meantime, or it is reserved by a service that
                // currently has no tasks.
                Err(VolumeError::InUse { .. } | VolumeError::Missing { .. } | VolumeError::Kept { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        daemon.engine.emitter().pruned(Pruned::Volumes, freed);
        Ok(Json(VolumePruneResponse { volumes_deleted: Some(removed), space_reclaimed: Some(signed(freed)) }))
    })
    .await
}

impl Daemon {
    /// A new, empty volume must not pass for one that fails over. Blocking.
    pub(super) fn check_volume_name(&self, name: &str) -> Result<(), ApiError> {
        self.engine.volumes().check_not_superseded(name)?;
        if self.cluster.is_standby_of(name) && self.engine.volumes().inspect(name).is_err() {
            return Err(ApiError::StandbyHost { name: name.to_owned() });
        }
        Ok(())
    }
}
