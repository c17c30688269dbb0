//! `/services`.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use base64::Engine as _;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use stack_api::routes;
use stack_model::node::SWARM_OPTIONS;
use stack_model::{ServiceKey, StackName, StackSpec};
use stack_planner::state::State as ClusterState;

use super::editing::{edit, specification};
use super::{Manager, in_sequence};
use crate::Daemon;
use crate::decode::{Parameters, json};
use crate::error::ApiError;
use crate::routes::Name;
use crate::swarm::documents::ServiceSpec;
use crate::swarm::names::{NAMESPACE, OWN_NAME, place, service_name};
use crate::swarm::refused::Refused;
use crate::swarm::services::{Document, document, find, lister, named, version};
use crate::swarm::{accept, former};

/// `GET /services`.
pub async fn list(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    address: Uri,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let (filters, status) = (parameters.filters()?, parameters.flag("status"));
    daemon.answers.answer(&sight.state, address, lister(&sight.state, &filters, status)?)
}

/// `GET /services/{id}`.
pub async fn inspect(
    Manager(sight): Manager,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Json<Document>, ApiError> {
    let (key, service) = find(&sight.state, &name)?;
    let mut document = document(&sight.state, key, service, false);
    if parameters.flag("insertDefaults") && document.spec.rollback_config.is_none() {
        document.spec.rollback_config = document.spec.update_config.clone().map(|mut config| {
            "pause".clone_into(&mut config.failure_action);
            config
        });
    }
    Ok(Json(document))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
}

/// Keeps the login that a client sends along, for the hosts that pull the image.
async fn keep_login(daemon: &Daemon, headers: &HeaderMap, image: &str) -> Result<(), ApiError> {
    let Some(text) = headers.get("x-registry-auth").and_then(|value| value.to_str().ok()) else { return Ok(()) };
    let forgiving = base64::engine::GeneralPurposeConfig::new()
        .with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent);
    let engine = base64::engine::GeneralPurpose::new(&base64::alphabet::URL_SAFE, forgiving);
    let login = engine.decode(text).ok().and_then(|bytes| json::read::<Login>(&bytes).ok()).unwrap_or_default();
    if login.username.is_empty() || login.password.is_empty() {
        return Ok(());
    }
    let registry = stack_model::registry_of(image);
    let body = json!({"username": login.username, "password": login.password});
    daemon.change(routes::SET_REGISTRY, &[registry], Some(body)).await?;
    Ok(())
}

fn image(spec: &ServiceSpec) -> &str {
    spec.task_template.container_spec.as_ref().map_or("", |container| &container.image)
}

/// `POST /services/create`.
pub async fn create(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let mut wanted: ServiceSpec = json::read(&body)?;
    move_networks(&mut wanted);
    let warnings = drop_unknown_platforms(&sight.state, &mut wanted);
    let state = &sight.state;
    if wanted.name.is_empty() {
        wanted.name = crate::names::drawn(rand::random(), true);
    }
    let namespace = wanted.labels.get(NAMESPACE).map(String::as_str);
    if let Some(Err(error)) = namespace.map(str::parse::<StackName>) {
        return Err(Refused::of(NAMESPACE, error).into());
    }
    let invalid = || Refused::Invalid(format!("the name {:?} must be valid as a DNS name component", wanted.name));
    let is_taken = |stack: &StackName| state.stacks.get(stack).is_some_and(|stack| !stack.removing);
    let place = place(&wanted.name, namespace, is_taken).ok_or_else(invalid)?;
    let change = |state: &ClusterState, spec: &mut StackSpec| {
        if spec.services.contains_key(&place.key.service) || named(state, &wanted.name).is_some() {
            return Err(Refused::Exists { kind: "service", name: wanted.name.clone() });
        }
        accept::put(state, spec, &place.key.service, &wanted)?;
        if let Some(service) = spec.services.get_mut(&place.key.service).filter(|_| !place.marks.is_empty()) {
            service.labels.extend(place.marks.clone());
            service.container.labels.insert(OWN_NAME.to_owned(), wanted.name.clone());
        }
        Ok(false)
    };
    // A wrong request stores no login.
    change(state, &mut specification(state, &place.key.stack))?;
    keep_login(&daemon, &headers, image(&wanted)).await?;
    edit(&daemon, &place.key.stack, Some(&place.key.service), change).await?;
    Ok((StatusCode::CREATED, Json(json!({"ID": place.key.docker_id(), "Warnings": warnings}))))
}

/// Docker's CLI sends platforms with every image of a registry, so a refusal would stop all deploys during an upgrade.
fn drop_unknown_platforms(state: &ClusterState, spec: &mut ServiceSpec) -> Option<[&'static str; 1]> {
    let placement = spec.task_template.placement.as_mut().filter(|_| !state.controllers_know(SWARM_OPTIONS))?;
    let warning = "Placement.Platforms is ignored: update `stackd` on all controllers first";
    (!std::mem::take(&mut placement.platforms).is_empty()).then_some([warning])
}

/// Old clients name the networks beside the template of the tasks.
fn move_networks(spec: &mut ServiceSpec) {
    let networks = std::mem::take(&mut spec.networks);
    if spec.task_template.networks.is_empty() {
        spec.task_template.networks = networks;
    }
}

/// `POST /services/{id}/update`.
pub async fn update(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    Name(name): Name,
    parameters: Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, ApiError> {
    let (key, service) = find(&sight.state, &name)?;
    in_sequence(&parameters, version(service))?;
    let mut wanted: ServiceSpec = json::read(&body)?;
    move_networks(&mut wanted);
    let warnings = drop_unknown_platforms(&sight.state, &mut wanted);
    let rolls_back = match parameters.text("rollback").unwrap_or_default() {
        "" | "none" => false,
        "previous" => true,
        other => return Err(Refused::of("rollback", format_args!("expected `previous`, not `{other}`")).into()),
    };
    if !rolls_back && wanted.name != service_name(key, &service.spec.labels) {
        return Err(Refused::NotSupported("renaming services is not supported".to_owned()).into());
    }
    let change = |state: &ClusterState, spec: &mut StackSpec| {
        is_still(state, key, version(service))?;
        if rolls_back {
            former::roll_back(state, spec, key).map(|()| false)
        } else {
            accept::put(state, spec, &key.service, &wanted)
        }
    };
    change(&sight.state, &mut specification(&sight.state, &key.stack))?;
    if !rolls_back {
        keep_login(&daemon, &headers, image(&wanted)).await?;
    }
    edit(&daemon, &key.stack, Some(&key.service), change).await?;
    Ok(Json(json!({"Warnings": warnings})))
}

/// Refuses a change if another one of the same service came first.
fn is_still(state: &ClusterState, key: &ServiceKey, based_on: u64) -> Result<(), Refused> {
    let present = state.services.get(key).filter(|present| !present.removing && version(present) == based_on);
    present.map(drop).ok_or(Refused::OutOfSequence)
}

/// `DELETE /services/{id}`.
pub async fn remove(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    Name(name): Name,
) -> Result<StatusCode, ApiError> {
    let (key, _) = find(&sight.state, &name)?;
    daemon.departed.note(&sight.state, &key.stack);
    edit(&daemon, &key.stack, Some(&key.service), |_, spec| {
        spec.services.remove(&key.service);
        Ok(false)
    })
    .await?;
    Ok(StatusCode::OK)
}
