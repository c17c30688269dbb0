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
use stack_controller::service::files;
use stack_model::{Content, FileKind};
use stack_routing::{get, post};

use super::{Client, Manager};
use crate::Refused;
use crate::documents::files::{Document, document, find, list};
use crate::documents::names::TEMPLATE;
use crate::documents::types::Driver;
use crate::{Consistency, Swarm};
use stack_docker_api::ApiError;
use stack_docker_api::Name;
use stack_docker_api::decode::{Parameters, json};

/// Maximum body size, enough for the largest secret or config in base64.
const LARGEST: usize = Content::LARGEST * 2;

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
    let delete = move |State(swarm): State<Swarm>, client: Client, manager: Manager, Name(name): Name| {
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
        .route(&format!("{several}/create"), post(make).layer(DefaultBodyLimit::max(LARGEST)))
        .route(&format!("{several}/{{id}}"), get(one).merge(stack_routing::delete(delete)))
        .route(&format!("{several}/{{id}}/update"), post(change).layer(DefaultBodyLimit::max(LARGEST)))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
struct Wanted {
    name: String,
    labels: BTreeMap<String, String>,
    data: String,
    driver: Driver,
    templating: Driver,
}

/// The labels as the cluster stores them.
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
    let wanted: Wanted = json::read(&body)?;
    if !wanted.driver.name.is_empty() {
        return Err(
            Refused::NotSupported(format!("Driver: plugins are not supported: send the data of the {kind}")).into()
        );
    }
    let template = match wanted.templating.name.as_str() {
        "" => false,
        "golang" => true,
        other => return Err(Refused::of("Templating", format_args!("expected `golang`, not `{other}`")).into()),
    };
    if find(&snapshot.state, kind, &wanted.name).is_ok_and(|file| file.name == wanted.name) {
        return Err(Refused::Exists { kind: kind.as_str(), name: wanted.name }.into());
    }
    let content = base64::engine::general_purpose::STANDARD.decode(&wanted.data);
    // Hide the decoder's message, which may reveal a character of the secret.
    let content = content.map_err(|_| Refused::Invalid("Data is not base64".to_owned()))?;
    if content.is_empty() || content.len() >= Content::LARGEST {
        let text = format!("{kind} data must be larger than 0 and less than {} bytes", Content::LARGEST);
        return Err(Refused::Invalid(text).into());
    }
    let route = match kind {
        FileKind::Secret => routes::CREATE_SECRET,
        FileKind::Config => routes::CREATE_CONFIG,
    };
    let body = CreateFileRequest { content: Content(content), labels: marked(wanted.labels, template) };
    files::create(&*swarm.begin(&actor, route).await?, kind, wanted.name.clone(), body).await.map_err(cluster_error)?;
    let file = find(&swarm.read(Consistency::Linearizable).await?.state, kind, &wanted.name)?;
    Ok((StatusCode::CREATED, Json(json!({"ID": file.id}))))
}

async fn remove(
    swarm: Swarm,
    Client(actor): Client,
    Manager(snapshot): Manager,
    kind: FileKind,
    name: String,
) -> Result<StatusCode, ApiError> {
    let file = find(&snapshot.state, kind, &name)?;
    if !super::leaving::wait_for_file(&swarm, kind, &file.name).await {
        return Ok(StatusCode::NO_CONTENT);
    }
    if let Some(stack) = &file.stack {
        super::editing::edit(&swarm, &actor, (stack, None), None, |_, spec| {
            let used = |service: &stack_model::ServiceSpec, key: &str| {
                service.container.files(kind).iter().any(|reference| reference.source == key)
            };
            let full = |key: &str, given: Option<&String>| stack.full_name(given, key);
            let key = spec.files(kind).iter().find(|(key, one)| full(key, one.name.as_ref()) == file.name);
            let Some(key) = key.map(|(key, _)| key.clone()) else { return Ok(false) };
            if let Some((user, _)) = spec.services.iter().find(|(_, service)| used(service, &key)) {
                let text = format!("{kind} '{}' is in use by the following service: {stack}_{user}", file.name);
                return Err(Refused::Conflict(text));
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
    files::remove(&*swarm.begin(&actor, route).await?, kind, file.name).await.map_err(cluster_error)?;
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
    let wanted: Wanted = json::read(&body)?;
    let file = find(&snapshot.state, kind, &name)?;
    super::in_sequence(&parameters, file.stamp.revision)?;
    // `docker stack deploy` resends the existing data every time.
    let same =
        |data: &[u8]| base64::engine::general_purpose::STANDARD.decode(&wanted.data).is_ok_and(|sent| sent == data);
    let is_other = !wanted.data.is_empty() && !file.content(&snapshot.state).is_some_and(same);
    if is_other || (!wanted.name.is_empty() && wanted.name != file.name) {
        return Err(Refused::Invalid("only updates to Labels are allowed".to_owned()).into());
    }
    if wanted.labels == file.labels {
        return Ok(StatusCode::OK);
    }
    if let Some(stack) = file.stack {
        let text = format!("{kind} {} belongs to the stack {stack}: change its labels in the stack file", file.name);
        return Err(Refused::Conflict(text).into());
    }
    let route = match kind {
        FileKind::Secret => routes::LABEL_SECRET,
        FileKind::Config => routes::LABEL_CONFIG,
    };
    let body =
        LabelFileRequest { labels: marked(wanted.labels, file.template), expected_revision: file.stamp.revision };
    files::label(&*swarm.begin(&actor, route).await?, kind, file.name, body).await.map_err(cluster_error)?;
    Ok(StatusCode::OK)
}
