//! `/networks`.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use bollard_stubs::models::{
    NetworkConnectRequest, NetworkCreateRequest, NetworkCreateResponse, NetworkDisconnectRequest, NetworkInspect,
    NetworkPruneResponse,
};
use serde::de::DeserializeOwned;
use stack_engine::container::{ContainerId, ContainerState};
use stack_engine::events::Pruned;
use stack_network::{NetworkEndpoint, NetworkError, NetworkSettings, NetworkStatus};

use super::Name;
use super::exec::bytes;
use super::images::{only, switch};
use crate::Daemon;
use crate::cluster::{ClusterNetwork, Part};
use crate::decode::create::{endpoint, overlay_endpoint};
use crate::decode::network::{NewNetwork, PREDEFINED, decode, without_effect};
use crate::decode::{Filters, Parameters, json};
use crate::encode::text::identifier;
use crate::encode::{address_usage, network as encode};
use crate::error::ApiError;
use crate::version::{ApiVersion, DOCKER_29};

/// Parses a required body.
async fn body<T: DeserializeOwned>(request: &mut Request) -> Result<T, ApiError> {
    json::read(&bytes(request).await?)
}

/// A network's document, with the data needed to look it up by name or id.
struct NetworkEntry {
    document: NetworkInspect,
    status: Option<NetworkStatus>,
    between: Option<ClusterNetwork>,
    /// Whether it is a config-only network.
    is_template: bool,
}

impl Daemon {
    /// The overlay networks. Empty if the cluster is unreachable, so that local networks can still be listed.
    pub(super) async fn overlay_networks(&self) -> Vec<ClusterNetwork> {
        if self.cluster.part().await == Part::None {
            return Vec::new();
        }
        self.cluster.networks().await.unwrap_or_else(|error| {
            tracing::warn!(error = stack_faults::full_text(&error), "could not list the overlay networks");
            Vec::new()
        })
    }

    /// Fails unless this host is a controller, where cluster changes must be made.
    async fn as_controller(&self) -> Result<(), ApiError> {
        match self.cluster.part().await {
            Part::None => Err(ApiError::NoManager),
            Part::Worker => Err(ApiError::WorkerNode),
            Part::Controller => Ok(()),
        }
    }

    /// All local networks, without their containers.
    pub(super) fn empty_networks(&self) -> Vec<NetworkStatus> {
        let records = self.engine.networks().records().into_iter();
        records.map(|network| NetworkStatus { network, containers: Vec::new() }).collect()
    }

    async fn networks(&self, with_containers: bool) -> Vec<NetworkEntry> {
        let known = if with_containers { self.engine.networks().list() } else { self.empty_networks() };
        let containers = if with_containers { self.engine.list() } else { Vec::new() };
        let documents = encode::networks(&known, &containers);
        let status = |name: Option<&str>| known.iter().find(|status| Some(status.network.name.as_str()) == name);
        documents
            .into_iter()
            .map(|document| NetworkEntry {
                status: status(document.name.as_deref()).cloned(),
                document,
                between: None,
                is_template: false,
            })
            .chain(self.engine.networks().templates().into_iter().map(|template| NetworkEntry {
                document: encode::template(&template),
                status: None,
                between: None,
                is_template: true,
            }))
            .chain(self.overlay_networks().await.into_iter().map(|network| NetworkEntry {
                document: encode::between(&network, &containers, |id| {
                    self.engine.networks().attachment(id).unwrap_or_default()
                }),
                status: None,
                between: Some(network),
                is_template: false,
            }))
            .collect()
    }

    /// Looks up a network by id, then name, then id prefix, optionally within one scope. If two share a name the local
    /// one wins, so a stack's network never shadows a local one.
    async fn network(
        &self,
        requested: &str,
        with_containers: bool,
        scope: Option<&str>,
    ) -> Result<NetworkEntry, ApiError> {
        let mut all = self.networks(with_containers).await;
        all.retain(|found| scope.is_none_or(|scope| found.document.scope.as_deref() == Some(scope)));
        let id = |found: &NetworkEntry| found.document.id.clone().unwrap_or_default();
        let position = |matches: &dyn Fn(&NetworkEntry) -> bool| all.iter().position(matches);
        let exact = position(&|found| id(found) == requested)
            .or_else(|| position(&|found| found.document.name.as_deref() == Some(requested)));
        let index = match exact {
            Some(index) => index,
            None => {
                let begun: Vec<usize> = (0..all.len())
                    .filter(|&index| {
                        !requested.is_empty() && all.get(index).is_some_and(|found| id(found).starts_with(requested))
                    })
                    .collect();
                match begun.as_slice() {
                    [index] => *index,
                    [] => return Err(ApiError::NoSuchNetwork { name: requested.chars().take(200).collect() }),
                    _ => return Err(ApiError::AmbiguousNetwork { prefix: requested.to_owned(), count: begun.len() }),
                }
            }
        };
        Ok(all.swap_remove(index))
    }
}

fn wants(filters: &Filters, found: &NetworkEntry, dangling: Option<bool>) -> bool {
    let document = &found.document;
    let any = |name: &str, matches: &dyn Fn(&str) -> bool| {
        let values = filters.values(name);
        values.is_empty() || values.iter().any(|value| matches(value))
    };
    let name = document.name.as_deref().unwrap_or_default();
    let is_custom = !PREDEFINED.contains(&name);
    let labels = document.labels.as_ref();
    any("name", &|requested| name.contains(requested))
        && any("id", &|requested| document.id.as_deref().unwrap_or_default().contains(requested))
        && any("driver", &|requested| document.driver.as_deref() == Some(requested))
        && any("scope", &|requested| document.scope.as_deref() == Some(requested))
        && any("type", &|requested| (requested == "custom") == is_custom)
        && filters.match_labels(|key| labels.and_then(|labels| labels.get(key)).map(String::as_str))
        && dangling.is_none_or(|requested| {
            requested == (is_custom && document.containers.as_ref().is_none_or(|all| all.is_empty()))
        })
}

/// `GET /networks`.
pub async fn list(State(daemon): State<Daemon>, parameters: Parameters) -> Result<Json<Vec<NetworkInspect>>, ApiError> {
    let filters = parameters.filters()?;
    only(&filters, &["name", "driver", "id", "label", "scope", "type", "dangling"])?;
    let dangling = switch(&filters, "dangling")?;
    if let Some(wrong) = filters.values("type").iter().find(|value| !["custom", "builtin"].contains(&value.as_str())) {
        return Err(crate::decode::DecodeError::FilterValue { name: "type", value: wrong.clone() }.into());
    }
    let mut rows = daemon.networks(true).await;
    rows.retain(|row| wants(&filters, row, dangling));
    // The list omits containers, which are reported only by inspect.
    let plain = rows.into_iter().map(|row| NetworkInspect { containers: Some([].into()), ..row.document });
    Ok(Json(plain.collect()))
}

/// `GET /networks/{id}`.
pub async fn inspect(
    State(daemon): State<Daemon>,
    Extension(version): Extension<ApiVersion>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Json<NetworkInspect>, ApiError> {
    let mut scope = parameters.text("scope").filter(|scope| !scope.is_empty());
    // Clients look up a service's networks in this scope.
    let is_host = name == "host" || name == identifier("network", "host");
    if scope == Some("swarm") && is_host && daemon.cluster.part().await == Part::Controller {
        scope = None;
    }
    let NetworkEntry { mut document, between, is_template, .. } = daemon.network(&name, true, scope).await?;
    if version >= DOCKER_29 && !is_template {
        document.status = Some(address_usage(&document, &between.map(|one| one.addresses).unwrap_or_default()));
    }
    Ok(Json(document))
}

/// `POST /networks/create`.
pub async fn create(
    State(daemon): State<Daemon>,
    mut request: Request,
) -> Result<(StatusCode, Json<NetworkCreateResponse>), ApiError> {
    let kept = daemon.engine.networks().templates();
    let of = |name: &str| {
        let found = kept.iter().find(|template| template.name == name || template.id == name)?;
        Some(NetworkSettings { made_from: Some(found.name.clone()), ..found.settings.clone() })
    };
    let asked = body::<NetworkCreateRequest>(&mut request).await?;
    let mut warnings = without_effect(&asked);
    let (name, settings) = match decode(asked, of)? {
        NewNetwork::Template(name, settings) => {
            let engine = daemon.engine.clone();
            let made = stack_spawn::spawn(async move { engine.networks().make_template(&name, &settings).await });
            let id = made.await.map_err(|_| ApiError::Interrupted)??.id;
            return Ok((StatusCode::CREATED, Json(NetworkCreateResponse { id, warning: String::new() })));
        }
        NewNetwork::OfHost(name, settings) => (name, settings),
        NewNetwork::Between(network) => {
            daemon.as_controller().await?;
            let name = network.name.clone();
            if daemon.networks(false).await.iter().any(|found| found.document.name.as_ref() == Some(&name)) {
                return Err(NetworkError::Exists { name }.into());
            }
            daemon.cluster.make_network(network).await?;
            let id = encode::overlay_id(&name);
            return Ok((StatusCode::CREATED, Json(NetworkCreateResponse { id, warning: String::new() })));
        }
    };
    if daemon.overlay_networks().await.iter().any(|network| network.name == name) {
        return Err(NetworkError::Exists { name }.into());
    }
    if let Some(parent) = settings.driver.parent().filter(|_| settings.internal) {
        let text = "is not used: containers on an internal network can only reach each other";
        warnings.push(format!("The parent {parent} {text}"));
    }
    let engine = daemon.engine.clone();
    // Spawn a task, so that a client disconnect cannot leave the network half-created.
    let made = stack_spawn::spawn(async move { engine.networks().make_network(&name, &settings).await });
    let network = made.await.map_err(|_| ApiError::Interrupted)??;
    Ok((StatusCode::CREATED, Json(NetworkCreateResponse { id: network.id, warning: warnings.join("; ") })))
}

impl Daemon {
    /// Waits until any exited containers among `ids` have been detached from their networks. Returns whether there were
    /// any.
    async fn ended_have_left(&self, ids: impl Iterator<Item = &str>) -> bool {
        let mut any = false;
        for id in ids.filter_map(|id| id.parse::<ContainerId>().ok()) {
            let container = self.engine.inspect(&id);
            if container.is_none_or(|container| !matches!(container.state, ContainerState::Running { .. })) {
                self.engine.settled(&id).await;
                any = true;
            }
        }
        any
    }
}

/// `DELETE /networks/{id}`.
pub async fn remove(State(daemon): State<Daemon>, Name(name): Name) -> Result<StatusCode, ApiError> {
    match remove_named(&daemon, &name).await {
        Err(ApiError::NoSuchNetwork { .. }) if daemon.cluster.was_removed_with_stack(&name) => {
            Ok(StatusCode::NO_CONTENT)
        }
        outcome => outcome,
    }
}

async fn remove_named(daemon: &Daemon, name: &str) -> Result<StatusCode, ApiError> {
    let mut found = daemon.network(name, true, None).await?;
    if found.between.is_some() && daemon.cluster.part().await == Part::Controller {
        let full = found.document.name.clone().unwrap_or_default();
        if !daemon.cluster.wait_for_network_users(&full).await {
            return Ok(StatusCode::NO_CONTENT);
        }
        found = daemon.network(&full, true, None).await?;
    }
    if daemon.ended_have_left(found.document.containers.iter().flatten().map(|(id, _)| id.as_str())).await {
        found = daemon.network(name, true, None).await?;
    }
    let name = found.document.name.unwrap_or_default();
    if PREDEFINED.contains(&name.as_str()) {
        return Err(ApiError::NetworkStays { name });
    }
    let users = found.document.containers.unwrap_or_default();
    if !users.is_empty() {
        let mut texts: Vec<String> = users
            .iter()
            .map(|(id, user)| {
                let short: String = id.chars().take(12).collect();
                format!("name:\"{}\" id:\"{short}\"", user.name.as_deref().unwrap_or_default())
            })
            .collect();
        texts.sort();
        return Err(ApiError::NetworkInUse { name, users: texts.join(", ") });
    }
    if found.is_template {
        daemon.engine.networks().remove_template(&name).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    if found.between.is_some() {
        daemon.as_controller().await?;
        daemon.cluster.remove_network(name).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let engine = daemon.engine.clone();
    let removed = stack_spawn::spawn(async move { engine.networks().remove_network(&name).await });
    removed.await.map_err(|_| ApiError::Interrupted)??;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /networks/prune`.
pub async fn prune(
    State(daemon): State<Daemon>,
    parameters: Parameters,
) -> Result<Json<NetworkPruneResponse>, ApiError> {
    let filters = parameters.filters()?;
    only(&filters, &["label", "label!", "until"])?;
    let until = filters.until_time()?.map(jiff::Timestamp::as_millisecond);
    let mut removed = Vec::new();
    for status in daemon.networks(true).await.into_iter().filter_map(|found| found.status) {
        let network = status.network;
        let label = |key: &str| network.settings.labels.get(key).map(String::as_str);
        let created = i64::try_from(network.created_at).unwrap_or(i64::MAX);
        let is_young = until.is_some_and(|until| created >= until);
        if PREDEFINED.contains(&network.name.as_str())
            || !status.containers.is_empty()
            || is_young
            || !filters.match_labels(label)
        {
            continue;
        }
        match daemon.engine.networks().remove_network(&network.name).await {
            Ok(()) => removed.push(network.name),
            // A container joined the network in the meantime.
            Err(NetworkError::InUse { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    for template in daemon.engine.networks().templates() {
        let label = |key: &str| template.settings.labels.get(key).map(String::as_str);
        let created = i64::try_from(template.created_at).unwrap_or(i64::MAX);
        if until.is_some_and(|until| created >= until) || !filters.match_labels(label) {
            continue;
        }
        match daemon.engine.networks().remove_template(&template.name).await {
            Ok(()) => removed.push(template.name),
            Err(NetworkError::TemplateInUse { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    daemon.engine.emitter().pruned(Pruned::Networks, 0);
    Ok(Json(NetworkPruneResponse { networks_deleted: Some(removed) }))
}

/// `POST /networks/{id}/connect`.
pub async fn connect(
    State(daemon): State<Daemon>,
    Name(name): Name,
    mut request: Request,
) -> Result<StatusCode, ApiError> {
    let asked: NetworkConnectRequest = body(&mut request).await?;
    let found = daemon.network(&name, false, None).await?;
    let container = daemon.container(&asked.container)?;
    let network = found.document.name.unwrap_or_default();
    if found.is_template {
        return Err(ApiError::TemplateAlone { name: network });
    }
    let settings = asked.endpoint_config.unwrap_or_default();
    let requested = match network.as_str() {
        "host" => return Err(stack_engine::ConnectError::Host.into()),
        "none" => return Err(stack_engine::ConnectError::Private.into()),
        _ => match &found.between {
            Some(overlay) => overlay_endpoint(&network, &settings, overlay.attachable)?,
            None => endpoint(&network, &settings, found.status.as_ref().map(|status| &status.network))?,
        },
    };
    daemon.engine.networking().connect(&container.id, requested).await?;
    Ok(StatusCode::OK)
}

/// `POST /networks/{id}/disconnect`.
pub async fn disconnect(
    State(daemon): State<Daemon>,
    Name(name): Name,
    mut request: Request,
) -> Result<StatusCode, ApiError> {
    let asked: NetworkDisconnectRequest = body(&mut request).await?;
    let found = daemon.network(&name, false, None).await?;
    let container = match daemon.container(&asked.container) {
        Ok(container) => container,
        // With force, succeed for a missing container, because it is already not on the network.
        Err(ApiError::NoSuchContainer { .. }) if asked.force.unwrap_or(false) => return Ok(StatusCode::OK),
        Err(error) => return Err(error),
    };
    let network = found.document.name.unwrap_or_default();
    // A local and an overlay network can share a name, and the container may be attached to either.
    let is_on =
        |endpoint: &NetworkEndpoint| endpoint.name == network && endpoint.between_hosts == found.between.is_some();
    let on_other = container.config.networks.iter().any(|endpoint| endpoint.name == network && !is_on(endpoint));
    if on_other {
        return Err(stack_engine::ConnectError::NotConnected { id: container.id, network }.into());
    }
    daemon.engine.networking().disconnect(&container.id, &network).await?;
    Ok(StatusCode::OK)
}
