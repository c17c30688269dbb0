//! `/secrets` and `/configs`.

use std::collections::BTreeMap;

use crate::cluster_error;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::{Json, Router};
use base64::Engine as _;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use stack_api::bodies::CreateFileRequest;
use stack_api::changes::LabelFileRequest;
use stack_api::routes;
use stack_controller::service::secrets;
use stack_model::{Content, FileKind};
use stack_routing::{get, post};

use super::editing::{Editor, edit};
use super::{Client, Manager};
use crate::SwarmError;
use crate::documents::files::{Document, document, find, list};
use crate::documents::names::TEMPLATE;
use crate::documents::types::Driver;
use crate::{Consistency, Swarm};
use stack_docker_api::ApiError;
use stack_docker_api::Name;
use stack_docker_api::decode::{Parameters, json};

/// Maximum body size, enough for the largest secret or config in base64.
const MAX_BYTES: usize = Content::MAX_BYTES * 2;

/// The routes for either secrets or configs.
pub fn routes(kind: FileKind) -> Router<Swarm> {
    let several = match kind {
        FileKind::Secret => "/secrets",
        FileKind::Config => "/configs",
    };
    let all = move |Manager(snapshot): Manager, parameters: Parameters| async move {
        let filters = parameters.filters()?;
        Ok::<_, ApiError>(Json(list(&snapshot.state, kind, &filters)?))
    };
    let one = move |Manager(snapshot): Manager, Name(name): Name| async move {
        let file = find(&snapshot.state, kind, &name)?;
        Ok::<Json<Document>, ApiError>(Json(document(&snapshot.state, kind, file)))
    };
    let make = move |State(swarm): State<Swarm>, client: Client, manager: Manager, body: Bytes| {
        create(swarm, client, manager, kind, body)
    };
    let delete = move |State(swarm): State<Swarm>, client: Editor, manager: Manager, Name(name): Name| {
        remove(swarm, client, manager, kind, name)
    };
    let change = move |State(swarm): State<Swarm>,
                       client: Client,
                       manager: Manager,
                       Name(name): Name,
                       parameters: Parameters,
                       body: Bytes| { update(swarm, client, manager, kind, name, parameters, body) };
    Router::new()
        .route(several, get(all))
        .route(&format!("{several}/create"), post(make).layer(DefaultBodyLimit::max(MAX_BYTES)))
        .route(&format!("{several}/{{id}}"), get(one).merge(stack_routing::delete(delete)))
        .route(&format!("{several}/{{id}}/update"), post(change).layer(DefaultBodyLimit::max(MAX_BYTES)))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
struct FileRequest {
    name: String,
    labels: BTreeMap<String, String>,
    data: String,
    driver: Driver,
    templating: Driver,
}

/// Returns the labels in their stored form, including the hidden template label.
fn marked(mut labels: BTreeMap<String, String>, template: bool) -> BTreeMap<String, String> {
    labels.remove(TEMPLATE);
    labels.extend(template.then(|| (TEMPLATE.to_owned(), "golang".to_owned())));
    labels
}

async fn create(
    swarm: Swarm,
    Client(actor): Client,
    Manager(snapshot): Manager,
    kind: FileKind,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let requested: FileRequest = json::read(&body)?;
    if !requested.driver.name.is_empty() {
        return Err(SwarmError::NotSupported(format!(
            "Driver: plugins are not supported: send the data of the {kind}"
        ))
        .into());
    }
    let template = match requested.templating.name.as_str() {
        "" => false,
        "golang" => true,
        other => return Err(SwarmError::of("Templating", format_args!("expected `golang`, not `{other}`")).into()),
    };
    if find(&snapshot.state, kind, &requested.name).is_ok_and(|file| file.name == requested.name) {
        return Err(SwarmError::Exists { kind: kind.as_str(), name: requested.name }.into());
    }
    let content = base64::engine::general_purpose::STANDARD.decode(&requested.data);
    // Hide the decoder's message, which may reveal a character of the secret.
    let content = content.map_err(|_| SwarmError::Invalid("Data is not base64".to_owned()))?;
    if content.is_empty() || content.len() >= Content::MAX_BYTES {
        let text = format!("{kind} data must be larger than 0 and less than {} bytes", Content::MAX_BYTES);
        return Err(SwarmError::Invalid(text).into());
    }
    let route = match kind {
        FileKind::Secret => routes::CREATE_SECRET,
        FileKind::Config => routes::CREATE_CONFIG,
    };
    let body = CreateFileRequest { content: Content(content), labels: marked(requested.labels, template) };
    secrets::create(&*swarm.begin(&actor, route).await?, kind, requested.name.clone(), body)
        .await
        .map_err(cluster_error)?;
    let file = find(&swarm.read(Consistency::Linearizable).await?.state, kind, &requested.name)?;
    Ok((StatusCode::CREATED, Json(json!({"ID": file.id}))))
}

async fn remove(
    swarm: Swarm,
    editor: Editor,
    Manager(snapshot): Manager,
    kind: FileKind,
    name: String,
) -> Result<StatusCode, ApiError> {
    let file = find(&snapshot.state, kind, &name)?;
    if !super::removal::wait_for_file(&swarm, kind, &file.name).await {
        return Ok(StatusCode::NO_CONTENT);
    }
    if let Some(stack) = &file.stack {
        edit(&swarm, &editor, (stack, None), None, |_, spec| {
            let used = |service: &stack_model::ServiceSpec, key: &str| service.file_keys(kind).any(|used| used == key);
            let full = |key: &str, given: Option<&String>| stack.full_name(given, key);
            let key = spec.files(kind).iter().find(|(key, one)| full(key, one.name.as_ref()) == file.name);
            let Some(key) = key.map(|(key, _)| key.clone()) else { return Ok(false) };
            if let Some((user, _)) = spec.services.iter().find(|(_, service)| used(service, &key)) {
                let text = format!("{kind} '{}' is in use by the following service: {stack}_{user}", file.name);
                return Err(SwarmError::Conflict(text));
            }
            spec.files_mut(kind).remove(&key);
            Ok(false)
        })
        .await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let route = match kind {
        FileKind::Secret => routes::REMOVE_SECRET,
        FileKind::Config => routes::REMOVE_CONFIG,
    };
    secrets::remove(&*swarm.begin(&editor.actor, route).await?, kind, file.name).await.map_err(cluster_error)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn update(
    swarm: Swarm,
    Client(actor): Client,
    Manager(snapshot): Manager,
    kind: FileKind,
    name: String,
    parameters: Parameters,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let requested: FileRequest = json::read(&body)?;
    let file = find(&snapshot.state, kind, &name)?;
    super::in_sequence(&parameters, file.stamp.revision)?;
    // `docker stack deploy` resends the existing data every time.
    let same =
        |data: &[u8]| base64::engine::general_purpose::STANDARD.decode(&requested.data).is_ok_and(|sent| sent == data);
    let is_other = !requested.data.is_empty() && !file.content(&snapshot.state).is_some_and(same);
    if is_other || (!requested.name.is_empty() && requested.name != file.name) {
        return Err(SwarmError::Invalid("only updates to Labels are allowed".to_owned()).into());
    }
    if requested.labels == file.labels {
        return Ok(StatusCode::OK);
    }
    if let Some(stack) = file.stack {
        let text = format!("{kind} {} belongs to the stack {stack}: change its labels in the stack file", file.name);
        return Err(SwarmError::Conflict(text).into());
    }
    let route = match kind {
        FileKind::Secret => routes::LABEL_SECRET,
        FileKind::Config => routes::LABEL_CONFIG,
    };
    let body =
        LabelFileRequest { labels: marked(requested.labels, file.template), expected_revision: file.stamp.revision };
    secrets::label(&*swarm.begin(&actor, route).await?, kind, file.name, body).await.map_err(cluster_error)?;
    Ok(StatusCode::OK)
}
