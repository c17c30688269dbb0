//! Raft requests from other controllers: the counterpart of [`network`](super::network). Access was already checked.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::TryStreamExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::{ErrorBody, ErrorCode};
use stack_routing::post;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio_util::io::StreamReader;

use super::messages::{AppendResponse, VoteMessage};
use super::types::{Committed, RaftId, Snapshot, Types, Vote};
use super::{Raft, network, snapshot, wire};

/// The size limit of an append request. Senders split requests at less than half of this, unless a single entry is
/// larger.
const MAX_APPEND: usize = 96 * 1024 * 1024;

#[derive(Clone)]
struct Served {
    raft: Raft,
    snapshots: Arc<PathBuf>,
    /// What the log lacked at the start. Raft cannot reject the candidates and former leaders that lack it too.
    missing: Committed,
}

impl Served {
    /// A member becomes a voter only after it has the log, so one without any has lost all of it, and knows nothing to compare with.
    fn may_vote_for(&self, request: &VoteRequest<Types>) -> bool {
        self.raft.data_metrics().borrow_watched().last_log.is_some() && self.missing.is_reached_by(request.last_log_id)
    }
}

/// The Raft routes for this controller. Received snapshots are written to `snapshots`.
pub fn router(raft: Raft, id: RaftId, snapshots: PathBuf, missing: Committed) -> Router {
    Router::new()
        .route(network::APPEND, post(append))
        .route(network::VOTE, post(vote))
        .route(network::PRE_VOTE, post(pre_vote))
        .route(network::SNAPSHOT, post(install))
        .route(network::TRANSFER, post(transfer))
        .route_layer(middleware::from_fn_with_state(id, require_target))
        .route(network::GREET, post(async || {}))
        .layer(DefaultBodyLimit::max(MAX_APPEND))
        .with_state(Served { raft, snapshots: Arc::new(snapshots), missing })
}

/// A host that joins again has a new Raft id. Until its daemon restarts, the former controller would acknowledge entries for that
/// id, and the leader would give a vote to one with an empty log.
async fn require_target(State(id): State<RaftId>, request: Request, next: Next) -> Response {
    match request.headers().get(network::TARGET_HEADER) {
        Some(target) if *target != HeaderValue::from(id) => {
            reject(ErrorCode::Unavailable, "the request is for another controller of this host")
        }
        Some(_) | None => next.run(request).await,
    }
}

fn reject(code: ErrorCode, reason: impl std::fmt::Display) -> Response {
    let status = axum::http::StatusCode::from_u16(code.status()).unwrap_or(axum::http::StatusCode::BAD_REQUEST);
    (status, axum::Json(ErrorBody::new(code, reason.to_string()))).into_response()
}

fn reject_outdated() -> Response {
    reject(ErrorCode::Unavailable, "the sender's log may lack committed entries")
}

fn respond<A: Serialize, E: std::fmt::Display>(result: Result<A, E>) -> Response {
    match result {
        Ok(response) => axum::Json(response).into_response(),
        Err(error) => reject(ErrorCode::Unavailable, error),
    }
}

// The error is the handler's response, so boxing it would gain nothing.
#[allow(clippy::result_large_err)]
fn read<Q: DeserializeOwned>(body: &[u8]) -> Result<Q, Response> {
    serde_json::from_slice(body).map_err(|error| reject(ErrorCode::BadRequest, error))
}

async fn append(State(served): State<Served>, body: Bytes) -> Response {
    match wire::decode(body) {
        Ok(request) if request.vote.leader_id.term < served.missing.term => reject_outdated(),
        Ok(request) => {
            let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            respond(served.raft.append_entries(request).await.map(|result| AppendResponse::new(result, last)))
        }
        Err(error) => reject(ErrorCode::BadRequest, error),
    }
}

async fn vote(State(served): State<Served>, body: Bytes) -> Response {
    let own = served.raft.metrics().borrow_watched().vote;
    match read::<VoteMessage>(&body).map(|message| message.into_request(own)) {
        Ok(request) if !served.may_vote_for(&request) => reject_outdated(),
        Ok(request) => respond(served.raft.vote(request).await),
        Err(rejection) => rejection,
    }
}

async fn pre_vote(State(served): State<Served>, body: Bytes) -> Response {
    match read::<VoteRequest<Types>>(&body) {
        Ok(request) if !served.may_vote_for(&request) => reject_outdated(),
        Ok(request) => respond(served.raft.pre_vote(request).await),
        Err(rejection) => rejection,
    }
}

async fn transfer(State(served): State<Served>, body: Bytes) -> Response {
    match read::<TransferLeaderRequest<Types>>(&body) {
        Ok(request) => respond(served.raft.handle_transfer_leader(request).await),
        Err(rejection) => rejection,
    }
}

async fn install(State(served): State<Served>, headers: HeaderMap, body: Body) -> Response {
    let vote =
        headers.get(network::VOTE_HEADER).and_then(|value| serde_json::from_slice::<Vote>(value.as_bytes()).ok());
    let Some(vote) = vote else {
        return reject(ErrorCode::BadRequest, format!("the header {} is missing or unreadable", network::VOTE_HEADER));
    };
    receive(&served, vote, body).await.unwrap_or_else(|error| reject(ErrorCode::Unavailable, error))
}

/// Reads a stream on a blocking thread.
struct BlockingReader<R>(tokio::runtime::Handle, R);

impl<R: AsyncRead + Unpin> io::Read for BlockingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.block_on(self.1.read(buffer))
    }
}

async fn receive(served: &Served, vote: Vote, body: Body) -> io::Result<Response> {
    let body = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let portable = BlockingReader(tokio::runtime::Handle::current(), body);
    let directory = Arc::clone(&served.snapshots);
    let (meta, snapshot) = stack_spawn::spawn_blocking(move || snapshot::received(&directory, portable))
        .await
        .map_err(io::Error::other)??;
    Ok(respond(served.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await))
}
