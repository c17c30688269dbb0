//! Raft requests to other controllers.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::{ErrorBody, ErrorCode};
use stack_faults::Backoff;
use stack_faults::{LogDecision, LogThrottle};
use stack_identity::mesh::{Mesh, MeshError};
use stack_identity::tcp;
use stack_model::NodeId;
use tokio_util::io::ReaderStream;

use super::messages::{AppendResponse, VoteMessage};
use super::snapshot::{BUFFER_BYTES, SnapshotFile};
use super::types::{Member, RaftId, Snapshot, Types, Vote};
use crate::distance::RoundTrip;

pub const APPEND: &str = "/raft/append";
pub const VOTE: &str = "/raft/vote";
pub const PRE_VOTE: &str = "/raft/prevote";
pub const SNAPSHOT: &str = "/raft/snapshot";
/// The route for leadership transfers.
pub const TRANSFER: &str = "/raft/transfer";
/// The route for greetings: messages that only exchange the controllers' addresses and clock readings.
pub const GREET: &str = "/raft/greet";
/// The header that carries the sender's vote with a snapshot.
pub const VOTE_HEADER: &str = "x-stack-vote";
/// The header with the Raft id of the receiver. Earlier releases do not send it.
pub const TARGET_HEADER: &str = "x-stack-raft-target";

/// The rejection of a controller that a recovery has excluded, in all releases. Its code does not identify it: a host that is in
/// no cluster responds with a conflict, too.
pub const LEFT_BEHIND: &str = "the cluster was recovered without this host's controller";

/// The timeout for a member to make entries durable.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a heartbeat, in heartbeat intervals. The late response of a busy member still renews the leader's lease. But the next
/// heartbeat waits for it, and must arrive before the member starts an election.
const HEARTBEAT_INTERVALS: u32 = 3;
/// A request continues this long even if its caller gives up earlier. All requests wait for the connection that the first one opens, so
/// the cancellation of each heartbeat would end every TLS handshake with a distant member.
const CONNECT_TIME: Duration = Duration::from_secs(2);

const GREET_TIMEOUT: Duration = Duration::from_secs(3);
/// A virtual machine may itself wait for a CPU, so one slow handshake proves little.
const HANDSHAKES: usize = 3;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// After this long without a response, another known address of the member is tried.
const SILENCE: Duration = Duration::from_secs(1);
/// The initial backoff after a controller reports that this one is not a member. It doubles each time.
const INITIAL_REJECTED_BACKOFF: Duration = Duration::from_millis(500);
/// The maximum backoff after a controller reports that this one is not a member.
const MAX_REJECTED_BACKOFF: Duration = Duration::from_secs(60);

/// Tracks member data that Raft does not, and exchanges it alongside Raft messages.
pub trait Greeter: fmt::Debug + Send + Sync {
    /// A member's current address. Raft's configuration may have an outdated one.
    fn address_of(&self, member: &Member) -> SocketAddr;

    /// Reports that a member has not responded at this address for a while.
    fn silent(&self, node: NodeId, address: SocketAddr);

    /// The headers to send with a request or response.
    fn greeting(&self) -> http::HeaderMap;

    /// Handles the headers received with a request or response.
    fn greeted(&self, node: NodeId, greeting: &http::HeaderMap);

    /// Reports that this controller has been excluded from the cluster.
    fn left_behind(&self, reason: &str);
}

/// The connection status of one member.
#[derive(Debug, Default)]
struct Contact {
    problem: LogThrottle,
    /// When the current address stopped responding.
    silent_since: Option<Instant>,
    /// The next retry time and the number of retries. Set if the peer reported that this controller is not a member.
    refused: Option<(Instant, u32)>,
}

/// Creates connections to members.
#[derive(Debug, Clone)]
pub struct Network {
    mesh: Mesh,
    own: RaftId,
    snapshot_timeout: Duration,
    greeter: Arc<dyn Greeter>,
    contacts: Arc<Mutex<BTreeMap<RaftId, Contact>>>,
}

impl Network {
    #[must_use]
    pub fn new(mesh: Mesh, own: RaftId, snapshot_timeout: Duration, greeter: Arc<dyn Greeter>) -> Self {
        Self { mesh, own, snapshot_timeout, greeter, contacts: Arc::default() }
    }

    /// Greets a member. A round trip above `tolerated` is measured again by the kernels, because it may be the time that either
    /// daemon has waited for a CPU.
    pub async fn round_trip(&self, target: RaftId, member: &Member, tolerated: Duration) -> Option<RoundTrip> {
        let greeting = self.greet(target, member).await?;
        let mut shortest = greeting;
        for _ in 0..HANDSHAKES {
            if shortest <= tolerated {
                break;
            }
            let Some(handshake) = tcp::round_trip(self.greeter.address_of(member), HANDSHAKE_TIMEOUT).await else {
                break;
            };
            shortest = shortest.min(handshake);
        }
        Some(RoundTrip { greeting, shortest })
    }

    /// Exchanges greetings with a member, and returns the round-trip time.
    async fn greet(&self, target: RaftId, member: &Member) -> Option<Duration> {
        let connection = Connection { network: self.clone(), target, member: member.clone() };
        if connection.is_rejected() {
            return None;
        }
        let address = self.greeter.address_of(member);
        let begun = Instant::now();
        let response = connection.exchange(address, GREET, http::HeaderMap::new(), "".into(), GREET_TIMEOUT).await;
        if let Err(MeshError::Refused { source, .. }) = &response
            && source.message == LEFT_BEHIND
        {
            self.greeter.left_behind(&source.message);
            return None;
        }
        match response {
            Err(error @ MeshError::Refused { .. }) if is_exclusion(&error) => {
                connection.note(address, Some(&error));
                None
            }
            // An older version responds with an error, which still measures the round trip.
            Ok(_) | Err(MeshError::Refused { .. } | MeshError::Answer { .. }) => Some(begun.elapsed()),
            // A follower sends no other Raft requests, and must find a leader that has moved.
            Err(MeshError::Timeout { .. } | MeshError::Connect { .. }) => {
                self.greeter.silent(member.node, address);
                None
            }
            Err(MeshError::Broken { .. }) => None,
        }
    }

    fn contact<T>(&self, target: RaftId, look: impl FnOnce(&mut Contact) -> T) -> T {
        look(self.contacts.lock().entry(target).or_default())
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: RaftId, member: &Member) -> Connection {
        Connection { network: self.clone(), target, member: member.clone() }
    }
}

/// The connection to one member.
#[derive(Debug)]
pub struct Connection {
    network: Network,
    target: RaftId,
    member: Member,
}

impl Connection {
    async fn post(
        &self,
        action: RPCTypes,
        path: &str,
        headers: http::HeaderMap,
        body: reqwest::Body,
        timeout: Duration,
    ) -> Result<Bytes, RPCError<Types>> {
        if self.is_rejected() {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "the peer reports that this controller is not a member",
            )));
        }
        let address = self.network.greeter.address_of(&self.member);
        let result = self.exchange(address, path, headers, body, timeout).await;
        self.note(address, result.as_ref().err());
        result.map_err(|error| match error {
            MeshError::Timeout { .. } => {
                RPCError::Timeout(Timeout { action, id: self.network.own, target: self.target, timeout })
            }
            MeshError::Connect { .. } | MeshError::Refused { .. } => RPCError::Unreachable(Unreachable::new(&error)),
            MeshError::Broken { .. } | MeshError::Answer { .. } => RPCError::Network(NetworkError::new(&error)),
        })
    }

    /// Whether the peer recently reported that this controller is not a member.
    fn is_rejected(&self) -> bool {
        let rejected = self.network.contact(self.target, |contact| contact.refused);
        rejected.is_some_and(|(until, _)| Instant::now() < until)
    }

    /// Sends one request and receives its response, each with greeting headers.
    async fn exchange(
        &self,
        address: SocketAddr,
        path: &str,
        mut headers: http::HeaderMap,
        body: reqwest::Body,
        timeout: Duration,
    ) -> Result<Bytes, MeshError> {
        let node = self.member.node;
        headers.extend(self.network.greeter.greeting());
        headers.insert(TARGET_HEADER, self.target.into());
        let (mesh, path, deadline) = (self.network.mesh.clone(), path.to_owned(), timeout.max(CONNECT_TIME));
        let send =
            async move { mesh.send_at_once((node, address), http::Method::POST, &path, headers, body, deadline).await };
        let response = if timeout < CONNECT_TIME {
            let sent = tokio::time::timeout(timeout, stack_spawn::spawn(send)).await;
            sent.ok().and_then(Result::ok).ok_or(MeshError::Timeout { node, address, timeout })??
        } else {
            send.await?
        };
        let status = response.status();
        self.network.greeter.greeted(node, response.headers());
        let bytes = response.bytes().await.map_err(|error| {
            if error.is_timeout() {
                MeshError::Timeout { node, address, timeout }
            } else {
                MeshError::Broken { node, address, reason: error.to_string() }
            }
        })?;
        if status.is_success() {
            return Ok(bytes);
        }
        Err(match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(body) => MeshError::Refused { node, address, source: Box::new(body) },
            Err(_) => MeshError::Answer { node, address, reason: format!("status {status} without an error body") },
        })
    }

    /// Logs when calls to this member start failing and recover, rather than every failure.
    fn note(&self, address: SocketAddr, failure: Option<&MeshError>) {
        let now = Instant::now();
        let is_silent = self.network.contact(self.target, |contact| {
            if !matches!(failure, Some(MeshError::Timeout { .. } | MeshError::Connect { .. })) {
                contact.silent_since = None;
                return false;
            }
            let is_silent = now.saturating_duration_since(*contact.silent_since.get_or_insert(now)) >= SILENCE;
            if is_silent {
                contact.silent_since = None;
            }
            is_silent
        });
        if is_silent {
            self.network.greeter.silent(self.member.node, address);
        }
        let telling = self.network.contact(self.target, |contact| {
            let Some(failure) = failure else {
                contact.refused = None;
                return contact.problem.worked(now);
            };
            if is_exclusion(failure) {
                let retries = contact.refused.map_or(0, |(_, retries)| retries.saturating_add(1));
                let delay = Backoff::new(INITIAL_REJECTED_BACKOFF, MAX_REJECTED_BACKOFF).delay(retries);
                contact.refused = Some((now + delay, retries));
            }
            contact.problem.failed(now)
        });
        let (node, error) =
            (self.member.node, failure.map(|failure| stack_api::error::full_text(failure)).unwrap_or_default());
        match telling {
            Some(LogDecision::Begins) => tracing::warn!(%node, error, "another controller is unavailable"),
            Some(LogDecision::Lasts { span, failures }) => {
                let seconds = span.as_secs();
                tracing::warn!(%node, error, seconds, failures, "another controller is still unavailable");
            }
            Some(LogDecision::Ends { span, failures }) => {
                tracing::info!(%node, seconds = span.as_secs(), failures, "another controller is available again");
            }
            None => {}
        }
    }

    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        action: RPCTypes,
        path: &str,
        request: &Q,
        option: &RPCOption,
    ) -> Result<A, RPCError<Types>> {
        let body = serde_json::to_vec(request).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let bytes = self.post(action, path, http::HeaderMap::new(), body.into(), option.soft_ttl()).await?;
        serde_json::from_slice(&bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: &SnapshotFile,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let unreadable = |error: std::io::Error| StreamingError::Network(NetworkError::new(&error));
        let snapshot = snapshot.clone();
        let portable = stack_spawn::spawn_blocking(move || snapshot.portable()).await;
        let portable = portable.map_err(std::io::Error::other).flatten().map_err(unreadable)?;
        let vote = serde_json::to_string(&vote).map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let mut headers = http::HeaderMap::new();
        let value =
            http::HeaderValue::from_str(&vote).map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        headers.insert(VOTE_HEADER, value);
        let body = reqwest::Body::wrap_stream(ReaderStream::with_capacity(portable, BUFFER_BYTES));
        let timeout = self.network.snapshot_timeout;
        let bytes = self.post(RPCTypes::InstallSnapshot, SNAPSHOT, headers, body, timeout).await?;
        serde_json::from_slice(&bytes).map_err(|error| StreamingError::Network(NetworkError::new(&error)))
    }
}

/// Whether the error says that this controller is not a member.
fn is_exclusion(error: &MeshError) -> bool {
    matches!(error, MeshError::Refused { source, .. } if source.code == ErrorCode::Forbidden)
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (body, cut) =
            super::wire::encode(&request).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        // Entries have their own timeout: the receiver's disk may be briefly slow, and resending would only make it slower.
        let timeout =
            if request.entries.is_empty() { option.hard_ttl() * HEARTBEAT_INTERVALS } else { ENTRIES_TIMEOUT };
        let bytes = self.post(RPCTypes::AppendEntries, APPEND, http::HeaderMap::new(), body.into(), timeout).await?;
        let response: AppendResponse =
            serde_json::from_slice(&bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let last = cut.or(request.entries.last().map(|entry| entry.log_id)).or(request.prev_log_id);
        response
            .into_result(request.prev_log_id, last)
            .ok_or_else(|| RPCError::Network(NetworkError::from_string("a conflict before the first entry")))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(RPCTypes::Vote, VOTE, &VoteMessage::from(request), &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(RPCTypes::Vote, PRE_VOTE, &request, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = self.send_snapshot(vote, &snapshot.snapshot) => response,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(RPCTypes::TransferLeader, TRANSFER, &request, &option).await
    }
}
