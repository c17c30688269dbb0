//! `/services`.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use base64::Engine as _;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use stack_impact::migrations;
use stack_model::node::PROTOCOL_0_3;
use stack_model::{RegistryCredential, ServiceKey, StackName, StackSpec};
use stack_planner::state::State as ClusterState;

use super::editing::{Editor, edit, roll_back, scale};
use super::{Manager, in_sequence};
use crate::Swarm;
use crate::SwarmError;
use crate::documents::names::{NAMESPACE, OWN_NAME, place, service_name};
use crate::documents::previous::{inherit_networks, inherit_volumes};
use crate::documents::services::{Document, document, find, lister, named, version};
use crate::documents::types::ServiceSpec;
use crate::documents::{accept, previous};
use stack_docker_api::Name;
use stack_docker_api::decode::{Parameters, json};
use stack_docker_api::{ApiError, ApiVersion, DOCKER_29};

/// `GET /services`.
pub async fn list(
    State(swarm): State<Swarm>,
    Manager(snapshot): Manager,
    address: Uri,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let (filters, status) = (parameters.filters()?, parameters.flag("status"));
    swarm.answers.respond(&snapshot.state, address, lister(&snapshot.state, &filters, status)?)
}

/// `GET /services/{id}`.
pub async fn inspect(
    Manager(snapshot): Manager,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Json<Document>, ApiError> {
    let (key, service) = find(&snapshot.state, &name)?;
    let mut document = document(&snapshot.state, key, service, false);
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

/// The login that a client sends with `--with-registry-auth`, for the hosts that pull the image.
fn registry_login<'a>(headers: &HeaderMap, spec: &'a ServiceSpec) -> Option<(&'a str, RegistryCredential)> {
    let text = headers.get("x-registry-auth")?.to_str().ok()?;
    let lenient = base64::engine::GeneralPurposeConfig::new()
        .with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent);
    let bytes = base64::engine::GeneralPurpose::new(&base64::alphabet::URL_SAFE, lenient).decode(text).ok()?;
    let Login { username, password } = json::read(&bytes).ok()?;
    let registry = stack_model::registry_of(&spec.task_template.container_spec.as_ref()?.image);
    (!username.is_empty() && !password.is_empty()).then_some((registry, RegistryCredential { username, password }))
}

/// `POST /services/create`.
pub async fn create(
    State(swarm): State<Swarm>,
    editor: Editor,
    Manager(snapshot): Manager,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let mut requested: ServiceSpec = json::read(&body)?;
    move_networks(&mut requested);
    let warnings = drop_unknown_platforms(&snapshot.state, &mut requested);
    let state = &snapshot.state;
    if requested.name.is_empty() {
        requested.name = stack_docker_api::names::generated(rand::random(), true);
    }
    let namespace = requested.labels.get(NAMESPACE).map(String::as_str);
    if let Some(Err(error)) = namespace.map(str::parse::<StackName>) {
        return Err(SwarmError::of(NAMESPACE, error).into());
    }
    let invalid =
        || SwarmError::Invalid(format!("the name {:?} must be valid as a DNS name component", requested.name));
    let is_taken = |stack: &StackName| state.stacks.get(stack).is_some_and(|stack| !stack.removing);
    let place = place(&requested.name, namespace, is_taken).ok_or_else(invalid)?;
    let change = |state: &ClusterState, spec: &mut StackSpec| {
        if spec.services.contains_key(&place.key.service) || named(state, &requested.name).is_some() {
            return Err(SwarmError::Exists { kind: "service", name: requested.name.clone() });
        }
        // A stack ends with its last service, which `docker stack deploy --prune` removes before it creates the renamed one.
        if let Some(former) = stack_planner::volumes::departures::former_stack(state, &place.key.stack) {
            inherit_volumes(spec, former, &requested);
            inherit_networks(state, spec, former, &requested);
        }
        accept::put(state, spec, &place.key.service, &requested)?;
        if let Some(service) = spec.services.get_mut(&place.key.service).filter(|_| !place.marks.is_empty()) {
            service.labels.extend(place.marks.clone());
            service.container.labels.insert(OWN_NAME.to_owned(), requested.name.clone());
        }
        Ok(false)
    };
    let login = registry_login(&headers, &requested);
    let about_data = edit(&swarm, &editor, (&place.key.stack, Some(&place.key.service)), login, change).await?;
    let warnings = all_warnings(warnings, &about_data);
    Ok((StatusCode::CREATED, Json(json!({"ID": place.key.docker_id(), "Warnings": warnings}))))
}

/// Drops the platforms if the cluster does not support them yet. Docker's CLI sends platforms with every registry
/// image, so rejecting them would block all deploys during an upgrade.
fn drop_unknown_platforms(state: &ClusterState, spec: &mut ServiceSpec) -> Option<&'static str> {
    let placement = spec.task_template.placement.as_mut().filter(|_| !state.controllers_support(PROTOCOL_0_3))?;
    let warning = "Placement.Platforms is ignored: upgrade `stackd` on all controllers first";
    (!std::mem::take(&mut placement.platforms).is_empty()).then_some(warning)
}

/// Docker sends `null` if there are none.
fn all_warnings(about_platforms: Option<&str>, about_data: &[String]) -> Option<Vec<String>> {
    let about_data = about_data.iter().map(|warning| format!("DATA WARNING: {warning}"));
    Some(about_platforms.map(str::to_owned).into_iter().chain(about_data).collect::<Vec<_>>())
        .filter(|all| !all.is_empty())
}

/// Moves networks into the task template. Old clients specify them next to it instead.
fn move_networks(spec: &mut ServiceSpec) {
    let networks = std::mem::take(&mut spec.networks);
    if spec.task_template.networks.is_empty() {
        spec.task_template.networks = networks;
    }
}

/// `POST /services/{id}/update`.
#[expect(clippy::too_many_arguments, reason = "each is an extractor")]
pub async fn update(
    State(swarm): State<Swarm>,
    Extension(api_version): Extension<ApiVersion>,
    editor: Editor,
    Manager(snapshot): Manager,
    Name(name): Name,
    parameters: Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, ApiError> {
    let (key, service) = find(&snapshot.state, &name)?;
    in_sequence(&parameters, version(service))?;
    let mut requested: ServiceSpec = json::read(&body)?;
    move_networks(&mut requested);
    if api_version < DOCKER_29 {
        accept::keep_swap(key, service, &mut requested);
    }
    let warnings = drop_unknown_platforms(&snapshot.state, &mut requested);
    let rolls_back = match parameters.text("rollback").unwrap_or_default() {
        "" | "none" => false,
        "previous" => true,
        other => return Err(SwarmError::of("rollback", format_args!("expected `previous`, not `{other}`")).into()),
    };
    if !rolls_back && requested.name != service_name(key, &service.spec.labels) {
        return Err(SwarmError::NotSupported("renaming services is not supported".to_owned()).into());
    }
    let change = |state: &ClusterState, spec: &mut StackSpec| {
        is_still(state, key, version(service))?;
        if rolls_back {
            previous::roll_back(state, spec, key).map(|()| false)
        } else {
            accept::put(state, spec, &key.service, &requested)
        }
    };
    let about_data = if rolls_back {
        roll_back(&swarm, &editor, key, change).await?
    } else if let Some(count) = previous::scaling_of_rolled_back(&snapshot.state, key, &requested) {
        scale(&swarm, &editor, key, count).await?
    } else {
        edit(&swarm, &editor, (&key.stack, Some(&key.service)), registry_login(&headers, &requested), change).await?
    };
    Ok(Json(json!({"Warnings": all_warnings(warnings, &about_data)})))
}

/// Rejects a change if a concurrent change to the same service came first.
fn is_still(state: &ClusterState, key: &ServiceKey, based_on: u64) -> Result<(), SwarmError> {
    let present = state.services.get(key).filter(|present| !present.removing && version(present) == based_on);
    present.map(drop).ok_or(SwarmError::OutOfSequence)
}

/// `DELETE /services/{id}`.
pub async fn remove(
    State(swarm): State<Swarm>,
    editor: Editor,
    Manager(snapshot): Manager,
    Name(name): Name,
) -> Result<StatusCode, ApiError> {
    let (key, _) = find(&snapshot.state, &name)?;
    // The response has no place for a warning.
    if migrations::running(&snapshot.state, snapshot.state.tasks_of(key)).is_some() {
        let remedy = format!("wait for it, or end it first with `stack stop {key}`");
        return Err(SwarmError::Conflict(format!("this would interrupt the migration {key}: {remedy}")).into());
    }
    swarm.departed.note(&snapshot.state, &key.stack);
    edit(&swarm, &editor, (&key.stack, Some(&key.service)), None, |_, spec| {
        spec.services.remove(&key.service);
        Ok(false)
    })
    .await?;
    Ok(StatusCode::OK)
}
