//! Nodes, and requests that are forwarded to one of them.

use std::time::Duration;

use axum::Json;
use axum::body::Body as RawBody;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use stack_api::bodies::{CheckImagesRequest, PullRequest, RemoveNodeQuery, UpdateNodeRequest};
use stack_api::session::LeavingRequest;
use stack_api::views::{NodeView, RemovedNodeView};
use stack_api::{ErrorCode, routes};
use stack_model::node::{EDITS, LEAVES};
use stack_model::{Availability, Node, NodeId, Readiness, TaskId};
use stack_planner::removal::Loss;
use stack_planner::{Applied, Command};

use super::cluster_images::credentials;
use super::error::known_to_all;
use super::extract::{Body, Named, Query, RequestId};
use super::session::only_the_leader;
use super::speaker::OwnBody;
use super::stacks::find_node;
use super::{Context, Failure, views};
use crate::mesh::with_request_id;
use crate::store::membership::survives_removal;

/// A removed host that does not answer in this time is left alone.
const TOLD: Duration = Duration::from_secs(5);

fn leader(context: &Context) -> Option<NodeId> {
    context.store.leader().map(|leader| leader.node)
}

pub(super) async fn list(State(context): State<Context>) -> Result<Json<Vec<NodeView>>, Failure> {
    context.store.read_barrier().await?;
    let (state, leader) = (context.store.state(), leader(&context));
    Ok(Json(state.nodes.values().map(|node| views::node(&state, node, leader)).collect()))
}

pub(super) async fn inspect(
    State(context): State<Context>,
    Named(text): Named<String>,
) -> Result<Json<NodeView>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    Ok(Json(views::node(&state, find_node(&state, &text)?, leader(&context))))
}

pub(super) async fn update(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    Body(body): Body<UpdateNodeRequest>,
) -> Result<Json<NodeView>, Failure> {
    context.store.read_barrier().await?;
    let id = find_node(&context.store.state(), &text)?.id;
    let UpdateNodeRequest { availability, labels, expected_revision } = body;
    if availability == Some(Availability::Pause) || expected_revision.is_some() {
        known_to_all(&context.store.state(), EDITS, "pause nodes or compare their versions")?;
    }
    if availability == Some(Availability::Drain) {
        let state = context.store.state();
        for task in state.newer_tasks().filter(|task| task.node == id) {
            stack_planner::reconciliation::check_replaceable(&state, &task.service)?;
        }
    }
    let command = Command::UpdateNode { id, availability, labels, expected_revision };
    context.store.propose_as(&command, &request).await?;
    let state = context.store.state();
    let node = find_node(&state, &id.to_string())?;
    Ok(Json(views::node(&state, node, leader(&context))))
}

pub(super) async fn remove(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    Query(query): Query<RemoveNodeQuery>,
) -> Result<Json<RemovedNodeView>, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let node = find_node(&state, &text)?;
    let removed = remove_node(&context, node.id, query.force, &request).await?;
    if state.is_up(node.id) && node.description.protocol >= LEAVES {
        let (path, target) = (routes::HOST_LEAVE.path, (node.id, node.address));
        let told = context.store.mesh().post(target, path, with_request_id(&request), "".into(), TOLD).await;
        if let Err(error) = told {
            tracing::warn!(node = node.name, %error, "the removed host does not know that it was removed");
        }
    }
    Ok(removed)
}

/// A host ends its membership itself.
pub(super) async fn leave(
    State(context): State<Context>,
    RequestId(request): RequestId,
    OwnBody(body): OwnBody<LeavingRequest>,
) -> Result<Json<RemovedNodeView>, Failure> {
    only_the_leader(&context)?;
    context.store.read_barrier().await?;
    remove_node(&context, body.node, body.force, &request).await
}

async fn remove_node(
    context: &Context,
    id: NodeId,
    force: bool,
    request: &str,
) -> Result<Json<RemovedNodeView>, Failure> {
    let state = context.store.state();
    let node = find_node(&state, &id.to_string())?;
    keep_majority(context, &state, node)?;
    let Loss { volumes: lost_volumes, images: lost_images, is_unknown } = stack_planner::removal::loss(&state, id);
    if is_unknown && !force {
        let message = format!(
            "`{}` has not reported since the restore, and may have data that is newer than the backup",
            node.name
        );
        return Err(
            Failure::new(ErrorCode::Conflict, message).with_hint("start it, or give its data up with `--force`")
        );
    }
    if !force {
        keep_data(node, &lost_volumes, &lost_images)?;
    }
    let Applied { revision, changed, .. } =
        context.store.propose_as(&Command::RemoveNode { id, force }, request).await?;
    Ok(Json(RemovedNodeView { revision, changed, lost_volumes, lost_images }))
}

/// Refuses to give up the only copy of a volume or an image.
fn keep_data(node: &Node, volumes: &[String], images: &[String]) -> Result<(), Failure> {
    let lists = [("volumes", volumes), ("images", images)].into_iter().filter(|(_, names)| !names.is_empty());
    let lists: Vec<String> = lists.map(|(kind, names)| format!("these {kind}: {}", names.join(", "))).collect();
    if lists.is_empty() {
        return Ok(());
    }
    let message = format!("`{}` has the only copy of {}", node.name, lists.join("; and of "));
    let remedy = match node.readiness {
        Readiness::Ready => format!("move them with `stack node drain {} --move-volumes --wait`", node.name),
        Readiness::Down => "start the host, promote standby copies, or restore backups on other hosts".to_owned(),
    };
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(format!("{remedy}; `--force` gives them up")))
}

/// Refuses to give up a controller that the majority needs.
pub(super) fn keep_majority(context: &Context, state: &stack_planner::State, node: &Node) -> Result<(), Failure> {
    if let Some(controller) = state.controllers.get(&node.id) {
        let (_, ready) = context.store.wanted_members();
        if !survives_removal(&context.store.membership(), controller.raft_id, &ready) {
            let message = format!(
                "without `{}` fewer than a majority of the controllers would be up, and the cluster could not accept changes",
                node.name
            );
            return Err(Failure::new(ErrorCode::Conflict, message)
                .with_hint("bring the other controllers up, or let another one join, first"));
        }
    }
    Ok(())
}

pub(super) struct Passed<'call> {
    pub method: Method,
    pub path: &'call str,
    pub query: Option<String>,
    pub headers: &'call HeaderMap,
    pub body: reqwest::Body,
}

/// Passes a request on to the host that it is about, and the answer back, both as streams.
pub(super) async fn pass_on(
    context: &Context,
    node: &Node,
    request_id: &str,
    passed: Passed<'_>,
) -> Result<Response, Failure> {
    let mut headers = with_request_id(request_id);
    for name in [header::CONTENT_TYPE, header::ACCEPT] {
        if let Some(value) = passed.headers.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    let path = match passed.query {
        Some(query) => format!("{}?{query}", passed.path),
        None => passed.path.to_owned(),
    };
    let target = (node.id, node.address);
    let answer = context.store.mesh().stream(target, passed.method, &path, headers, passed.body).await?;
    let status = StatusCode::from_u16(answer.status().as_u16()).unwrap_or(StatusCode::BAD_GATEWAY);
    let kind = answer.headers().get(header::CONTENT_TYPE).cloned();
    let mut response = (status, RawBody::from_stream(answer.bytes_stream())).into_response();
    if let Some(kind) = kind {
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
    }
    Ok(response)
}

pub(super) fn streamed(body: RawBody) -> reqwest::Body {
    reqwest::Body::wrap_stream(body.into_data_stream())
}

pub(super) async fn images(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let state = context.store.state();
    let passed =
        Passed { method: Method::GET, path: routes::HOST_IMAGES.path, query, headers: &headers, body: "".into() };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_remove(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let state = context.store.state();
    let passed = Passed {
        method: Method::DELETE,
        path: routes::HOST_IMAGE_REMOVE.path,
        query,
        headers: &headers,
        body: "".into(),
    };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_prune(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    headers: HeaderMap,
    body: RawBody,
) -> Result<Response, Failure> {
    let state = context.store.state();
    let path = routes::HOST_IMAGE_PRUNE.path;
    let passed = Passed { method: Method::POST, path, query: None, headers: &headers, body: streamed(body) };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_history(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let state = context.store.state();
    let path = routes::HOST_IMAGE_HISTORY.path;
    let passed = Passed { method: Method::GET, path, query, headers: &headers, body: "".into() };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_check(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    headers: HeaderMap,
    Body(mut body): Body<CheckImagesRequest>,
) -> Result<Response, Failure> {
    let state = context.store.state();
    if body.repair {
        body.credentials = credentials(&state);
    }
    let bytes = serde_json::to_vec(&body).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    let path = routes::HOST_IMAGE_CHECK.path;
    let passed = Passed { method: Method::POST, path, query: None, headers: &headers, body: bytes.into() };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_load(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: RawBody,
) -> Result<Response, Failure> {
    let state = context.store.state();
    let path = routes::HOST_IMAGE_LOAD.path;
    let passed = Passed { method: Method::POST, path, query, headers: &headers, body: streamed(body) };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_import(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: RawBody,
) -> Result<Response, Failure> {
    let state = context.store.state();
    let path = routes::HOST_IMAGE_IMPORT.path;
    let passed = Passed { method: Method::POST, path, query, headers: &headers, body: streamed(body) };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn image_pull(
    State(context): State<Context>,
    Named(text): Named<String>,
    RequestId(request): RequestId,
    headers: HeaderMap,
    Body(mut body): Body<PullRequest>,
) -> Result<Response, Failure> {
    let state = context.store.state();
    if body.credential.is_none() {
        body.credential = state.registry_credential(&body.reference).cloned();
    }
    let bytes = serde_json::to_vec(&body).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    let path = routes::HOST_IMAGE_PULL.path;
    let passed = Passed { method: Method::POST, path, query: None, headers: &headers, body: bytes.into() };
    pass_on(&context, find_node(&state, &text)?, &request, passed).await
}

pub(super) async fn task_logs(
    State(context): State<Context>,
    Named(id): Named<TaskId>,
    RequestId(request): RequestId,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    context.store.read_barrier().await?;
    let state = context.store.state();
    let task =
        state.tasks.get(&id).ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no task {id}")))?;
    let node = find_node(&state, &task.node.to_string())?;
    let path = routes::fill(routes::HOST_TASK_LOGS.path, &[&id.to_string()]);
    let passed = Passed { method: Method::GET, path: &path, query, headers: &headers, body: "".into() };
    pass_on(&context, node, &request, passed).await
}
