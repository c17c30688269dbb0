//! `/containers`: lists, and actions on one container.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use bollard_stubs::models::{ContainerPruneResponse, ContainerSummary, ContainerUpdateResponse, ImageConfig};
use stack_engine::RemoveOptions;
use stack_engine::container::{
    Container, ContainerId, ContainerState, ContainerVolume, ImageDefaults, RemoveError, volumes as volumes_of,
};
use stack_engine::events::Pruned;
use stack_images::Image;

use super::Name;
use super::create::container_name;
use super::exec::bytes;
use super::images::{blocking, only};
use crate::decode::create::{HostContext, decode_update};
use crate::decode::{Parameters, signal};
use crate::encode::container::{Subject, inspect as encode, older_inspect, summary};
use crate::encode::fill;
use crate::encode::image::Configuration;
use crate::encode::system::default_runtime;
use crate::encode::text::signed;
use crate::error::ApiError;
use crate::select::{self, ListRequest};
use crate::version::ApiVersion;
use crate::{Daemon, error};

impl Daemon {
    /// Resolves the container named in a path.
    pub(super) fn container(&self, name: &str) -> Result<Container, ApiError> {
        select::container(&self.engine.meant_by(name), name)
    }

    /// Whether a container is managed by the agent.
    fn is_managed(&self, container: &Container) -> bool {
        container.labels.contains_key(crate::MANAGED)
    }

    /// Shows the image id if the image's name was removed or now refers to another image. Reads from disk.
    fn with_current_image_names(&self, mut rows: Vec<ContainerSummary>) -> Vec<ContainerSummary> {
        let mut ids = HashMap::new();
        // A task's image is pinned by the cluster and needs no name on this host.
        for row in
            rows.iter_mut().filter(|row| !row.labels.as_ref().is_some_and(|labels| labels.contains_key(crate::MANAGED)))
        {
            let look_up = |name: &String| self.engine.images().get(name).ok().map(|image| image.id.to_string());
            if *ids.entry(row.image.clone().unwrap_or_default()).or_insert_with_key(look_up) != row.image_id {
                row.image.clone_from(&row.image_id);
            }
        }
        rows
    }

    /// The paths of a container's volumes, by name. Reads from disk.
    fn volume_paths(&self, container: &Container, image: Option<&ImageConfig>) -> HashMap<String, String> {
        let declared = image.and_then(|image| image.volumes.clone()).unwrap_or_default();
        let image = ImageDefaults { volumes: declared, ..ImageDefaults::default() };
        let with_path = |volume: ContainerVolume| {
            let path = self.engine.volumes().mountpoint(&volume.name).ok()?;
            Some((volume.name, path.display().to_string()))
        };
        volumes_of(&container.id, &container.config, &image).into_iter().filter_map(with_path).collect()
    }

    /// Gathers the extra data needed to describe containers. Reads from disk.
    fn subjects(&self, containers: Vec<Container>) -> Vec<Subject> {
        let known = self.engine.networks().records().into_iter();
        let network_ids: Arc<HashMap<String, String>> =
            Arc::new(known.map(|network| (network.name, network.id)).collect());
        let mut images: HashMap<String, Option<(Image, Configuration)>> = HashMap::new();
        let look_up = |digest: &str| {
            let image = self.engine.images().get(digest);
            let read = image.map_err(ApiError::from).and_then(|image| {
                let configuration = Configuration::read(&image);
                let configuration = configuration
                    .map_err(|source| ApiError::ImageConfiguration { name: image.id.to_string(), source })?;
                Ok((image, configuration))
            });
            // A container can outlive its image, in which case those fields are omitted.
            read.inspect_err(|problem| {
                tracing::debug!(digest, problem = error::full_text(problem), "could not read a container's image")
            })
            .ok()
        };
        containers
            .into_iter()
            .map(|container| {
                let known =
                    images.entry(container.image_digest.clone()).or_insert_with(|| look_up(&container.image_digest));
                let image_id =
                    known.as_ref().map_or_else(|| container.image_digest.clone(), |(image, _)| image.id.to_string());
                let image = known.as_ref().and_then(|(_, configuration)| configuration.config.clone());
                let volume_paths = self.volume_paths(&container, image.as_ref());
                // A container's addresses are released shortly after it exits.
                let has_exited = matches!(container.state, ContainerState::Exited(_));
                let attachment = self
                    .engine
                    .networks()
                    .attachment(container.id.as_str())
                    .filter(|_| !has_exited)
                    .unwrap_or_default();
                let execs =
                    self.engine.execs().of_container(&container.id).iter().map(|exec| exec.id.to_string()).collect();
                let image_bytes = known.as_ref().map_or(0, |(image, _)| image.size_bytes);
                let linked = container.config.links.iter();
                let linked = linked.filter_map(|(other, _)| Some(self.engine.inspect(other)?.name)).collect();
                Subject {
                    default_runtime: default_runtime(self.engine.runtimes()),
                    linked,
                    names_by_links: Vec::new(),
                    paths: self.engine.files().paths_of(&container.id),
                    execs,
                    image_bytes,
                    image: image.unwrap_or_default(),
                    image_id,
                    network_ids: Arc::clone(&network_ids),
                    attachment,
                    volume_paths,
                    container,
                }
            })
            .collect()
    }

    /// Like `subjects`, on a blocking thread.
    pub(super) async fn subjects_of(&self, containers: Vec<Container>) -> Result<Vec<Subject>, ApiError> {
        let daemon = self.clone();
        stack_spawn::spawn_blocking(move || daemon.subjects(containers)).await.map_err(|_| ApiError::Interrupted)
    }
}

/// `GET /containers/json`.
pub async fn list(State(daemon): State<Daemon>, parameters: Parameters) -> Result<Json<serde_json::Value>, ApiError> {
    let mut request = ListRequest::decode(&parameters)?;
    if request.needs_lookup() {
        let engine = daemon.engine.clone();
        request = blocking(move || {
            request.resolve_networks(&engine.networks().records());
            request.resolve_ancestors(&engine.images().list()?, |name| engine.images().get(name).ok());
            Ok(request)
        })
        .await?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let all = daemon.engine.list();
    let mut names_by_links: HashMap<ContainerId, Vec<String>> = HashMap::new();
    for container in &all {
        for (other, alias) in &container.config.links {
            names_by_links.entry(other.clone()).or_default().push(format!("/{}/{alias}", container.name));
        }
    }
    let mut subjects = daemon.subjects_of(request.select(all)?).await?;
    for subject in &mut subjects {
        subject.names_by_links = names_by_links.remove(&subject.container.id).unwrap_or_default();
    }
    let mut rows: Vec<ContainerSummary> = subjects.iter().map(|subject| summary(subject, now)).collect();
    if parameters.flag("size") {
        for (row, subject) in rows.iter_mut().zip(&subjects) {
            let own = daemon.engine.own_bytes(&subject.container.id).await.unwrap_or(0);
            row.size_rw = Some(signed(own));
            row.size_root_fs = Some(signed(own.saturating_add(subject.image_bytes)));
        }
    }
    let rows = blocking(move || Ok(daemon.with_current_image_names(rows))).await?;
    let mut rows = serde_json::to_value(rows).map_err(|_| ApiError::Interrupted)?;
    rows.as_array_mut().into_iter().flatten().for_each(fill::networks);
    Ok(Json(rows))
}

/// `GET /containers/{id}/json`.
pub async fn inspect(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Json<serde_json::Value>, ApiError> {
    let container = daemon.container(&name)?;
    let subjects = daemon.subjects_of(vec![container]).await?;
    let subject = subjects.first().ok_or(ApiError::NoSuchContainer { name })?;
    let (engine, shown) = (daemon.engine.clone(), subject.container.clone());
    let profile = stack_spawn::spawn_blocking(move || engine.apparmor_profile(&shown));
    let mut document = encode(subject);
    document.app_armor_profile = Some(profile.await.map_err(|_| ApiError::Interrupted)?);
    if parameters.flag("size") {
        let own = daemon.engine.own_bytes(&subject.container.id).await.unwrap_or(0);
        document.size_rw = Some(signed(own));
        document.size_root_fs = Some(signed(own.saturating_add(subject.image_bytes)));
    }
    older_inspect(subject, &document).map(Json).map_err(|_| ApiError::Interrupted)
}

/// Rejects parameters for features that are not supported yet.
fn without(parameters: &Parameters, names: &[&str], route: &str) -> Result<(), ApiError> {
    match names.iter().find(|name| parameters.text(name).is_some()) {
        Some(name) => Err(ApiError::NotSupported { what: format!("the parameter `{name}` of {route}") }),
        None => Ok(()),
    }
}

/// `POST /containers/{id}/start`.
pub async fn start(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    without(&parameters, &["checkpoint", "checkpoint-dir"], "POST /containers/{id}/start")?;
    let container = daemon.container(&name)?;
    if container.paused {
        return Err(ApiError::StartPaused);
    }
    if container.restarting || matches!(container.state, ContainerState::Running { .. } | ContainerState::Starting) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    daemon.engine.log_forwarding().check_endpoint(&container.id).await?;
    daemon.engine.start(&container.id).await?;
    if container.config.auto_remove {
        daemon.recent_starts.note(container.id);
    }
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/stop`.
pub async fn stop(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let (signal, grace) = (parameters.signal("signal")?, parameters.grace()?);
    let container = daemon.container(&name)?;
    let runs = matches!(container.state, ContainerState::Running { .. } | ContainerState::Starting);
    if !runs && !container.restarting {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let engine = daemon.engine.clone();
    // Spawn a task, so that the stop completes even if the client disconnects.
    stack_spawn::spawn(async move { engine.stop_with(&container.id, signal, grace).await })
        .await
        .map_err(|_| ApiError::Interrupted)??;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/restart`.
pub async fn restart(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let (signal, grace) = (parameters.signal("signal")?, parameters.grace()?);
    let container = daemon.container(&name)?;
    let engine = daemon.engine.clone();
    let restarted = stack_spawn::spawn(async move { engine.restart(&container.id, signal, grace).await });
    restarted.await.map_err(|_| ApiError::Interrupted)??;
    Ok(StatusCode::NO_CONTENT)
}

/// How long to wait for a killed container to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// `POST /containers/{id}/kill`.
pub async fn kill(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let signal = signal(&parameters)?;
    let container = daemon.container(&name)?;
    if !matches!(container.state, ContainerState::Running { .. }) && !container.restarting {
        return Err(ApiError::NotRunning { name });
    }
    daemon.engine.kill(&container.id, signal).await?;
    if signal == nix::libc::SIGKILL {
        // Wait for the exit, because a subsequent remove request depends on it. Give up if the process is stuck in the
        // kernel.
        let _ = tokio::time::timeout(KILL_TIMEOUT, daemon.engine.wait(&container.id)).await;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/pause`.
pub async fn pause(State(daemon): State<Daemon>, Name(name): Name) -> Result<StatusCode, ApiError> {
    let container = daemon.container(&name)?;
    daemon.engine.pause(&container.id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/unpause`.
pub async fn unpause(State(daemon): State<Daemon>, Name(name): Name) -> Result<StatusCode, ApiError> {
    let container = daemon.container(&name)?;
    daemon.engine.unpause(&container.id).await?;
    // A fence keeps it frozen.
    if daemon.engine.inspect(&container.id).is_some_and(|container| container.paused) {
        let names = daemon.engine.volume_data().volumes_of(&container.id);
        names.iter().try_for_each(|name| daemon.engine.volumes().check_usable(name))?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/rename`.
pub async fn rename(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let container = daemon.container(&name)?;
    let new = container_name(parameters.text("name").unwrap_or_default())?;
    if container.name == new {
        return Err(ApiError::SameName);
    }
    daemon.engine.rename(&container.id, &new).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/update`: changes only the fields in the body.
pub async fn update(
    State(daemon): State<Daemon>,
    Extension(version): Extension<ApiVersion>,
    Name(name): Name,
    mut request: Request,
) -> Result<Json<ContainerUpdateResponse>, ApiError> {
    let body = bytes(&mut request).await?;
    let container = daemon.container(&name)?;
    let (change, warnings) = decode_update(&body, &container.config, &HostContext::of_host(), version)?;
    daemon.engine.update(&container.id, change).await?;
    Ok(Json(ContainerUpdateResponse { warnings: Some(warnings) }))
}

/// `POST /containers/prune`: removes stopped containers.
pub async fn prune(
    State(daemon): State<Daemon>,
    parameters: Parameters,
) -> Result<Json<ContainerPruneResponse>, ApiError> {
    let filters = parameters.filters()?;
    only(&filters, &["label", "label!", "until"])?;
    let until = filters.until_time()?;
    let (mut removed, mut freed) = (Vec::new(), 0);
    for container in daemon.engine.list() {
        let is_over = matches!(container.state, ContainerState::Created | ContainerState::Exited(_));
        // Never prune managed containers, such as stack tasks.
        let is_free = is_over && !container.restarting && !daemon.is_managed(&container);
        let is_old = until.is_none_or(|until| signed(container.created_at) < until.as_millisecond());
        if !is_free || !is_old || !filters.match_labels(|key| container.labels.get(key).map(String::as_str)) {
            continue;
        }
        let size = daemon.engine.own_bytes(&container.id).await.unwrap_or(0);
        match daemon.engine.remove(&container.id, RemoveOptions::default()).await {
            Ok(()) => {
                freed += size;
                removed.push(container.id.to_string());
            }
            // Another request removed or started it in the meantime.
            Err(RemoveError::Missing { .. } | RemoveError::Running { .. } | RemoveError::Restarting { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    daemon.engine.emitter().pruned(Pruned::Containers, freed);
    Ok(Json(ContainerPruneResponse { containers_deleted: Some(removed), space_reclaimed: Some(signed(freed)) }))
}

/// `DELETE /containers/{id}/{alias}?link=1`: removes a link alias.
pub async fn unlink(
    State(daemon): State<Daemon>,
    Path((name, alias)): Path<(String, String)>,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    if !parameters.flag("link") {
        return Err(ApiError::PageNotFound);
    }
    let container = daemon.container(&name)?;
    if daemon.engine.unlink(&container.id, &alias).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    Err(ApiError::NoSuchLink { name: format!("{name}/{alias}") })
}

/// `DELETE /containers/{id}`.
pub async fn remove(
    State(daemon): State<Daemon>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    if parameters.flag("link") {
        // A link belongs to the container that declares it, and is removed together with that container.
        return Err(ApiError::NoSuchLink { name });
    }
    let options = RemoveOptions { force: parameters.flag("force"), volumes: parameters.flag("v") };
    let container = daemon.container(&name)?;
    let engine = daemon.engine.clone();
    let removed = stack_spawn::spawn(async move { engine.remove(&container.id, options).await });
    removed.await.map_err(|_| ApiError::Interrupted)??;
    Ok(StatusCode::NO_CONTENT)
}
