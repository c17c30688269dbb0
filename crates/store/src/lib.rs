//! The replicated state: proposals and linearizable reads.

pub mod addresses;
pub mod clock;
pub mod distance;
mod lost_entries;
mod machine;
pub mod membership;
mod neighbours;
pub mod raft;
pub mod stopped;
pub mod tuning;
mod voters;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::raft::ReadPolicy;
use openraft::{Config, Instant as _, ServerState, SnapshotPolicy};
use serde::{Deserialize, Serialize};
use stack_api::ErrorCode;
pub use stack_api::clock::now;
use stack_identity::mesh::{Mesh, MeshError, with_request_id};
use stack_impact::protocol::{Gated as _, MinProtocol, outdated_controller};
use stack_model::{NodeId, Origin, ProposalId, Timestamp};
use stack_planner::{Applied, Command, Rejected, State};
use tokio::sync::watch;
use tokio::time::Instant;

use self::distance::Latencies;
use self::machine::{Cause, StateMachine};
pub use self::neighbours::Clock;
use self::neighbours::Neighbours;
use crate::raft::Raft;
use crate::raft::log::{LogStore, OpenLogError};
use crate::raft::machine::{MachineStore, OpenMachineError};
pub use crate::raft::network::LEFT_BEHIND;
use crate::raft::network::{Greeter as _, Network};
use crate::raft::types::{Member, Payload, RaftId, Types};
pub use crate::tuning::Tuning;

/// The route to which a follower forwards proposals; controllers only.
pub const PROPOSE: &str = "/internal/propose";
/// The route at which a follower requests the read index; controllers only.
pub const READ_INDEX: &str = "/internal/read-index";
/// The maximum size of a command, because every controller stores and sends it whole.
pub const MAX_COMMAND: usize = 8 * 1024 * 1024;

/// The timeout for a read index request. It is then retried, possibly with another leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between greetings.
const GREET_INTERVAL: Duration = Duration::from_secs(2);
/// How long latency must stay lower before the timeout multiplier is reduced.
const LATENCY_DECREASE_DELAY: Duration = Duration::from_secs(600);
/// The file that stores the timeout multiplier.
const DISTANCE_FILE: &str = "distance";

/// How long a deposed leader has to respond to a proposal that it accepted earlier.
const DEPOSED_LEADER_GRACE: Duration = Duration::from_millis(500);

/// Why the store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenStoreError {
    #[error("cannot open the Raft log in {}", directory.display())]
    Log {
        directory: PathBuf,
        #[source]
        source: OpenLogError,
    },
    #[error("cannot read the Raft log")]
    Read(#[from] std::io::Error),
    /// Committed entries are missing, and there is no other voter to get them from.
    #[error(
        "the Raft log in {} has lost entries: it ends at revision {last}, but this host has seen revision {expected}",
        directory.display()
    )]
    LostEntries { directory: PathBuf, last: u64, expected: u64 },
    #[error("cannot load the last snapshot")]
    Machine(#[from] OpenMachineError),
    #[error("the configured intervals are inconsistent")]
    Config(#[from] openraft::ConfigError),
    /// Raft failed to start from the stored state.
    #[error("Raft failed to start")]
    Raft(#[source] Box<RaftError<Types, openraft::ConfigError>>),
}

/// Why a command was not applied, or is not known to have been.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// There is no reachable leader. The command was not applied.
    #[error("the cluster has no leader: there is no quorum")]
    NoLeader,
    /// The response was lost, so the command may or may not have been applied.
    #[error("the leader was lost before it responded: the command may or may not have been applied")]
    Unknown,
    /// A controller runs an older release that cannot decode the command.
    #[error("controller {name} runs an older release, which does not support {feature}")]
    OutdatedController { name: String, feature: &'static str },
    /// Too large to be replicated.
    #[error("the command is {size} bytes; the limit is {MAX_COMMAND}")]
    TooLarge {
        /// In bytes.
        size: usize,
    },
    /// The command cannot be encoded, or its result cannot be decoded.
    #[error("invalid command or result")]
    Encoding(#[from] serde_json::Error),
    /// This controller has stopped. The command was not applied.
    #[error("this controller has stopped: {reason}")]
    Stopped { reason: String },
}

/// Why a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// There is no reachable leader.
    #[error("the cluster has no leader: there is no quorum")]
    NoLeader,
    /// This controller did not catch up in time.
    #[error("this controller lags behind the leader")]
    Lags,
    /// This controller has stopped.
    #[error("this controller has stopped: {reason}")]
    Stopped { reason: String },
}

/// The leader's response to a forwarded proposal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Forwarded {
    /// The command was applied, with this result.
    Outcome(Result<Applied, Rejected>),
    /// Nothing was done; retry with another controller.
    NotLeader,
    /// The outcome is unknown.
    Unknown,
}

/// The leader's response to a read index request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadIndex {
    /// Reads are linearizable once this entry is applied.
    Index(u64),
    /// Retry with another controller.
    NotLeader,
}

/// This controller's identity and storage location.
pub struct StoreConfig {
    /// This controller's Raft directory.
    pub directory: PathBuf,
    pub raft_id: RaftId,
    pub node: NodeId,
    /// Its current advertised address, if known.
    pub address: Option<SocketAddr>,
    /// This host's clock.
    pub clock: Clock,
    pub tuning: Tuning,
    /// A revision that is known to have been committed, or 0.
    pub known_revision: u64,
}

struct Inner {
    raft: Raft,
    log: LogStore,
    snapshots: PathBuf,
    missing: raft::types::Committed,
    state: watch::Receiver<Arc<State>>,
    mesh: Mesh,
    neighbours: Arc<Neighbours>,
    /// The timeout multiplier in use, and the one that the measured latency requires.
    factor: u32,
    factor_needed: watch::Receiver<u32>,
    raft_id: RaftId,
    node: NodeId,
    tuning: Tuning,
}

/// The replicated state of this controller. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
    /// Allow stale reads from the local state.
    allows_stale_reads: bool,
}

impl fmt::Debug for Store {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Store").field("node", &self.inner.node).finish_non_exhaustive()
    }
}

fn milliseconds(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn raft_config(tuning: &Tuning, enable_elect: bool) -> Result<Config, openraft::ConfigError> {
    Config {
        cluster_name: "stack".to_owned(),
        heartbeat_interval: milliseconds(tuning.heartbeat),
        election_timeout_min: milliseconds(tuning.election_min),
        election_timeout_max: milliseconds(tuning.election_max),
        install_snapshot_timeout: milliseconds(tuning.snapshot_timeout),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_after),
        max_in_snapshot_log_to_keep: tuning.keep_log,
        replication_lag_threshold: tuning.snapshot_after,
        purge_batch_size: (tuning.keep_log / 2).max(1),
        enable_elect,
        enable_pre_vote: Some(true),
        // A follower whose disk has lost entries gets them again. Otherwise it keeps its vote and never catches up.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
    .validate()
}

/// Compacts the log whenever it grows too large, until Raft stops. Raft's own snapshot policy counts entries, not
/// bytes.
async fn keep_log_small(raft: Raft, log: LogStore, max_bytes: u64, look: Duration) {
    let mut interval = tokio::time::interval(look);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.running_state.is_err() {
            return;
        }
        match log.size().await {
            Ok(size) if size <= max_bytes => continue,
            Ok(_large) => {}
            Err(error) => {
                tracing::warn!(
                    error = stack_api::error::full_text(&error),
                    "could not determine the size of the Raft log"
                );
                continue;
            }
        }
        let snapshot = metrics.snapshot.map(|last| last.index);
        let applied = metrics.last_applied.map(|last| last.index);
        let cut = async {
            if let Some(snapshot) = snapshot {
                raft.trigger().purge_log(snapshot).await?;
            }
            if applied > snapshot {
                tracing::debug!(?applied, "the Raft log is large: taking a snapshot");
                raft.trigger().snapshot().await?;
            }
            Ok::<_, Fatal<Types>>(())
        };
        if cut.await.is_err() {
            return;
        }
    }
}

/// Stops Raft's timer while this controller is the only one: a single leader needs neither heartbeats nor elections, and the timer
/// would wake the host fifty times a second.
async fn pause_ticks_while_alone(raft: Raft) {
    let mut metrics = raft.server_metrics();
    loop {
        let is_alone = {
            let now = metrics.borrow_watched();
            let memberships = [&now.membership_config, &now.committed_membership_config];
            now.state == ServerState::Leader && memberships.iter().all(|members| members.nodes().count() == 1)
        };
        raft.runtime_config().tick(!is_alone);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Measures the latency to the other controllers until Raft stops, and saves the resulting multiplier for the next
/// start.
async fn watch_latencies(
    raft: Raft,
    network: Network,
    own: RaftId,
    path: PathBuf,
    factor: u32,
    needed: watch::Sender<u32>,
) {
    let mut distances = Latencies::default();
    let mut written = factor;
    let mut nearer_since = None;
    let mut interval = tokio::time::interval(GREET_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.running_state.is_err() {
            return;
        }
        let others = metrics.membership_config.nodes().filter(|(id, _)| **id != own);
        let greetings = others.map(|(id, member)| {
            let (network, id, member) = (&network, *id, member.clone());
            async move { (member.node, network.round_trip(id, &member, distance::tolerated(factor)).await) }
        });
        for (node, round_trip) in futures::future::join_all(greetings).await {
            if let Some(round_trip) = round_trip {
                distances.measured(node, round_trip);
            }
        }
        let now_needed = distances.factor();
        let is_nearer = now_needed < written;
        let since = *nearer_since.get_or_insert_with(Instant::now);
        if !is_nearer {
            nearer_since = None;
        }
        if now_needed > written || (is_nearer && since.elapsed() >= LATENCY_DECREASE_DELAY) {
            let text = now_needed.to_string();
            match tokio::fs::write(&path, text).await {
                Ok(()) => written = now_needed,
                Err(error) => {
                    tracing::warn!(error = stack_api::error::full_text(&error), "could not save the timeout multiplier")
                }
            }
        }
        if now_needed > factor && written >= now_needed {
            needed.send_replace(now_needed);
        }
    }
}

impl Store {
    /// Opens the stored state and starts Raft. The caller must serve the routes of [`Store::raft_router`].
    pub async fn open(config: StoreConfig, mesh: Mesh) -> Result<Self, OpenStoreError> {
        let StoreConfig { directory, raft_id, node, address, clock, tuning, known_revision } = config;
        let (machine, state) = StateMachine::new();
        let neighbours = Arc::new(Neighbours::new(address, clock, state.clone()));
        let log_directory = directory.join("log");
        let snapshots = directory.join("snapshots");
        let mut log = LogStore::open(&log_directory)
            .map_err(|source| OpenStoreError::Log { directory: log_directory, source })?;
        log.forget_leadership(raft_id);
        let opened = async {
            let mut machine = MachineStore::open(&snapshots, Box::new(machine))?;
            let missing = lost_entries::missing(&directory, raft_id, known_revision, &mut log, &mut machine).await?;
            Ok((machine, missing))
        };
        let (machine, missing) = match opened.await {
            Ok(opened) => opened,
            Err(error) => {
                log.close().await;
                return Err(error);
            }
        };
        let path = directory.join(DISTANCE_FILE);
        let measured = std::fs::read_to_string(&path).ok().and_then(|text| distance::known(&text));
        let factor = measured.unwrap_or(1).max(tuning.raft_multiplier);
        let tuning = tuning.at_distance(factor);
        let network = Network::new(mesh.clone(), raft_id, tuning.snapshot_timeout, Arc::clone(&neighbours) as _);
        let raft_config = Arc::new(raft_config(&tuning, missing.is_none())?);
        let raft = Raft::new(raft_id, raft_config, network.clone(), log.clone(), machine)
            .await
            .map_err(|error| OpenStoreError::Raft(Box::new(error)))?;
        neighbours.follow(raft.metrics());
        stack_spawn::spawn(keep_log_small(raft.clone(), log.clone(), tuning.log_bytes, tuning.log_look));
        stack_spawn::spawn(pause_ticks_while_alone(raft.clone()));
        stack_spawn::spawn(lost_entries::record_applied(directory, raft.clone(), raft_id, state.clone()));
        let missing = missing.unwrap_or_default();
        stack_spawn::spawn(lost_entries::enable_elections_at(raft.clone(), missing));
        let (needed, factor_needed) = watch::channel(factor);
        stack_spawn::spawn(watch_latencies(raft.clone(), network, raft_id, path, factor, needed));
        let inner = Inner {
            raft,
            log,
            snapshots,
            missing,
            state,
            mesh,
            neighbours,
            factor,
            factor_needed,
            raft_id,
            node,
            tuning,
        };
        Ok(Self { inner: Arc::new(inner), allows_stale_reads: false })
    }

    /// Initializes a new cluster with this controller as its only member.
    ///
    /// # Errors
    /// Fails if the store is already initialized.
    pub async fn initialize(&self, member: Member) -> Result<(), ProposeError> {
        let members = BTreeMap::from([(self.inner.raft_id, member)]);
        self.inner.raft.initialize(members).await.map_err(|error| ProposeError::Stopped { reason: error.to_string() })
    }

    /// Stops Raft and releases the disk.
    pub async fn shutdown(&self) {
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(error = stack_api::error::full_text(&error), "Raft did not shut down cleanly");
        }
        self.inner.log.close().await;
    }

    /// Watches for a disk failure, after which the store must be shut down.
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.inner.log.failed()
    }

    /// Returns once the latency to the other controllers exceeds what the current timeouts tolerate. A restart applies
    /// longer ones.
    pub async fn needs_longer_timeouts(&self) {
        let factor = self.inner.factor;
        if self.inner.factor_needed.clone().wait_for(|needed| *needed > factor).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this controller is excluded from the cluster, and returns the reason. The local state is then
    /// obsolete.
    pub async fn left_behind(&self) -> Arc<str> {
        self.inner.neighbours.are_gone().await
    }

    /// Returns when Raft fails for any reason other than a shutdown.
    pub async fn raft_failed(&self) -> Arc<str> {
        let mut metrics = self.inner.raft.metrics();
        let is_broken = |metrics: &openraft::RaftMetrics<Types>| {
            matches!(&metrics.running_state, Err(Fatal::StorageError(_) | Fatal::Panicked))
        };
        match metrics.wait_until(is_broken).await.map(|metrics| metrics.running_state) {
            Ok(Err(fatal)) => fatal.to_string().into(),
            Ok(Ok(())) | Err(_) => std::future::pending().await,
        }
    }

    /// The routes for Raft requests from other controllers.
    pub fn raft_router(&self) -> axum::Router {
        let neighbours = Arc::clone(&self.inner.neighbours);
        raft::server::router(
            self.inner.raft.clone(),
            self.inner.raft_id,
            self.inner.snapshots.clone(),
            self.inner.missing,
        )
        .layer(axum::middleware::from_fn_with_state(neighbours, neighbours::greet))
    }

    /// Whether this controller's state is too old to tell if the sender of a Raft message is a member.
    pub fn lags_behind(&self, greeting: &http::HeaderMap) -> bool {
        self.inner.neighbours.lags_behind(greeting)
    }

    /// This controller's current copy of the state. For a linearizable read, call [`Store::read_barrier`] first.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.inner.state.borrow())
    }

    /// Subscribes to state changes.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<State>> {
        self.inner.state.clone()
    }

    /// This controller's node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    #[must_use]
    pub fn raft_id(&self) -> RaftId {
        self.inner.raft_id
    }

    /// The client for calls to other hosts.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.inner.mesh
    }

    #[must_use]
    pub fn raft_metrics(&self) -> openraft::RaftMetrics<Types> {
        self.inner.raft.metrics().borrow_watched().clone()
    }

    /// Whether this controller believes that it is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    /// The Raft term, if this controller believes that it leads it.
    #[must_use]
    pub fn leading_term(&self) -> Option<u64> {
        let receiver = self.inner.raft.metrics();
        let metrics = receiver.borrow_watched();
        (metrics.state == ServerState::Leader).then_some(metrics.current_term)
    }

    /// A [read barrier](Self::read_barrier) that no other leader can satisfy, and that trusts no clock.
    pub async fn confirm_leadership(&self) -> bool {
        let (read, timeout) = (self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex), self.inner.tuning.timeout);
        let Ok(Ok(linearizer)) = tokio::time::timeout(timeout, read).await else { return false };
        self.applied(linearizer.read_log_id().index(), Instant::now() + timeout).await.is_ok()
    }

    /// Whether this controller is in contact with a quorum: it is the leader and recently reached one, or it recently
    /// heard from the leader.
    #[must_use]
    pub fn is_in_touch(&self) -> bool {
        let lately = self.inner.tuning.election_min + self.inner.tuning.election_max;
        let receiver = self.inner.raft.metrics();
        let metrics = receiver.borrow_watched();
        if metrics.state != ServerState::Leader {
            let since_led = self.inner.neighbours.since_led();
            return metrics.current_leader.is_some() && since_led.is_some_and(|since| since < lately);
        }
        metrics.membership_config.voter_ids().all(|voter| voter == self.inner.raft_id)
            || metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < lately)
    }

    /// For a new leader, once: the one that it has followed, and the time since its last message.
    #[must_use]
    pub fn take_predecessor(&self) -> Option<(NodeId, Duration)> {
        self.inner.neighbours.take_leader().zip(self.inner.neighbours.since_led())
    }

    /// The leader and its current address, if known.
    #[must_use]
    pub fn leader(&self) -> Option<Member> {
        let receiver = self.inner.raft.metrics();
        let member = {
            let metrics = receiver.borrow_watched();
            let leader = metrics.current_leader?;
            metrics.membership_config.get_node(&leader).cloned()?
        };
        Some(Member { address: self.inner.neighbours.address_of(&member), ..member })
    }

    /// Cluster time, used for entries and plans. No single controller's clock can move it.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        self.inner.neighbours.time()
    }

    /// Waits until this controller's leadership differs from `leads`.
    pub async fn leadership_change(&self, leads: bool) -> Result<(), ReadError> {
        let mut metrics = self.inner.raft.metrics();
        metrics
            .wait_until(|metrics| (metrics.state == ServerState::Leader) != leads || metrics.running_state.is_err())
            .await
            .map(|_metrics| ())
            .map_err(|_ended| ReadError::Stopped { reason: "Raft has stopped".to_owned() })?;
        match &self.inner.raft.metrics().borrow_watched().running_state {
            Ok(()) => Ok(()),
            Err(fatal) => Err(ReadError::Stopped { reason: fatal.to_string() }),
        }
    }

    /// The checks that precede every proposal: size limits, and whether all controllers can read the command.
    pub fn check(&self, command: &Command) -> Result<(), ProposeError> {
        let state = self.state();
        stack_impact::limits::check(&state, command)?;
        check_protocol(&state, command.min_protocol())
    }

    /// Proposes an internally generated command to the leader, and returns when it is committed and applied. Requests
    /// from users and nodes go through the controller's service layer.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: &Command) -> Result<Applied, ProposeError> {
        self.propose_for(command, "", None, None).await
    }

    /// Like `propose`, for an external request. Records the request id and author and, for a deploy, the location of
    /// the stack's files.
    pub async fn propose_for(
        &self,
        command: &Command,
        request_id: &str,
        by: Option<&str>,
        origin: Option<&Origin>,
    ) -> Result<Applied, ProposeError> {
        self.check(command)?;
        // Only user commands need deduplication; the cluster's own decisions are revalidated against the state anyway.
        let request = request_id.parse().ok();
        let proposal = request.is_some().then(|| ProposalId::from_bits(rand::random()));
        let payload = machine::encode(self.time(), &Cause { request, proposal, origin, by }, command)?;
        if payload.len() > MAX_COMMAND {
            return Err(ProposeError::TooLarge { size: payload.len() });
        }
        let deadline = Instant::now() + self.inner.tuning.timeout;
        // Once a response is lost, the command may be in the log regardless of later attempts.
        let mut is_uncertain = false;
        loop {
            let leader = self.leader();
            let remote = leader.as_ref().filter(|leader| leader.node != self.inner.node);
            let forwarded = match (&leader, remote) {
                (Some(_), Some(remote)) => self.forward(remote, payload.clone(), request_id, deadline).await?,
                (Some(_), None) => self.propose_here(payload.clone()).await?,
                (None, _) => Forwarded::NotLeader,
            };
            match forwarded {
                Forwarded::Outcome(outcome) => {
                    let applied = outcome?;
                    if remote.is_some() {
                        // Wait for the local apply so that the proposer can read its own write, but only until the
                        // deadline.
                        let _ = self.applied(applied.revision, deadline).await;
                    }
                    return Ok(applied);
                }
                Forwarded::Unknown if proposal.is_none() || !self.can_repeat() => return Err(ProposeError::Unknown),
                Forwarded::Unknown => is_uncertain = true,
                Forwarded::NotLeader => {}
            }
            let found = self.await_leader(deadline).await;
            found.map_err(|error| if is_uncertain { ProposeError::Unknown } else { error })?;
        }
    }

    /// Whether a command that may already be in the log can be retried with the same id. Every controller must
    /// deduplicate by that id, which older versions do not.
    fn can_repeat(&self) -> bool {
        let state = self.state();
        state.controllers.keys().all(|node| *node == self.inner.node || self.inner.neighbours.has_greeted(*node))
    }

    /// Waits briefly for a leader change.
    async fn await_leader(&self, deadline: Instant) -> Result<(), ProposeError> {
        if Instant::now() >= deadline {
            return Err(ProposeError::NoLeader);
        }
        let before = self.leader().map(|leader| leader.node);
        let mut metrics = self.inner.raft.metrics();
        let changed = metrics.wait_until(|metrics| {
            let leader = metrics.current_leader.and_then(|leader| metrics.membership_config.get_node(&leader));
            metrics.running_state.is_err() || leader.is_some_and(|leader| Some(leader.node) != before)
        });
        // Also retry after the timeout, because the same leader may respond again.
        let _ = tokio::time::timeout(Duration::from_millis(50), changed).await;
        if let Err(fatal) = &self.inner.raft.metrics().borrow_watched().running_state {
            return Err(ProposeError::Stopped { reason: fatal.to_string() });
        }
        Ok(())
    }

    async fn forward(
        &self,
        leader: &Member,
        payload: Bytes,
        request_id: &str,
        deadline: Instant,
    ) -> Result<Forwarded, ProposeError> {
        let timeout = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(100));
        let target = (leader.node, leader.address);
        let headers = with_request_id(request_id);
        let call = self.inner.mesh.post(target, PROPOSE, headers, payload.into(), timeout);
        let deposed = async {
            self.deposed(leader).await;
            // The deposed leader may still return a result for this proposal.
            tokio::time::sleep(DEPOSED_LEADER_GRACE).await;
        };
        let response = tokio::select! {
            biased;
            response = call => response,
            () = deposed => return Ok(Forwarded::Unknown),
        };
        match response {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if was_not_taken(&error) => {
                tracing::debug!(%error, "the leader did not accept a proposal");
                Ok(Forwarded::NotLeader)
            }
            Err(error) => {
                tracing::debug!(%error, "the leader was lost with a proposal in flight");
                Ok(Forwarded::Unknown)
            }
        }
    }

    /// Proposes a forwarded command if this controller is the leader. Only the leader sets the entry's time.
    pub async fn propose_here(&self, payload: Bytes) -> Result<Forwarded, ProposeError> {
        if self.inner.raft.metrics().borrow_watched().running_state.is_err() {
            return Ok(Forwarded::NotLeader);
        }
        let write = self.inner.raft.client_write(Payload(machine::stamped(payload, self.time())));
        let Ok(result) = tokio::time::timeout(self.inner.tuning.timeout, write).await else {
            return Ok(Forwarded::Unknown);
        };
        match result {
            Ok(response) => Ok(Forwarded::Outcome(machine::decode_outcome(&response.data.0)?)),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Ok(Forwarded::Unknown),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            )) => Ok(Forwarded::NotLeader),
            // The entry may have been replicated before this controller stopped.
            Err(RaftError::Fatal(fatal)) => {
                tracing::debug!(%fatal, "this controller stopped with a proposal in flight");
                Ok(Forwarded::Unknown)
            }
        }
    }

    /// A clone that allows stale reads, which do not wait for other controllers.
    #[must_use]
    pub fn with_stale_reads(&self) -> Self {
        Self { allows_stale_reads: true, ..self.clone() }
    }

    /// Whether reads may be stale.
    #[must_use]
    pub const fn allows_stale_reads(&self) -> bool {
        self.allows_stale_reads
    }

    /// Waits until this controller's state includes every write acknowledged before the call, making the next read
    /// linearizable.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        if self.allows_stale_reads {
            return Ok(());
        }
        // Its future has several KiB, and the future of each request would contain it.
        Box::pin(self.apply_read_index()).await
    }

    async fn apply_read_index(&self) -> Result<(), ReadError> {
        let deadline = Instant::now() + self.inner.tuning.timeout;
        loop {
            let index = match self.leader() {
                Some(leader) if leader.node != self.inner.node => self.ask_index(&leader, deadline).await,
                Some(_) => self.read_index().await?,
                None => ReadIndex::NotLeader,
            };
            match index {
                ReadIndex::Index(index) => return self.applied(index, deadline).await,
                ReadIndex::NotLeader => self.await_leader(deadline).await.map_err(|error| match error {
                    ProposeError::Stopped { reason } => ReadError::Stopped { reason },
                    _ => ReadError::NoLeader,
                })?,
            }
        }
    }

    /// Returns once this controller learns of a different leader.
    async fn deposed(&self, leader: &Member) {
        let mut metrics = self.inner.raft.metrics();
        let other_leads = metrics.wait_until(|metrics| {
            let present = metrics.current_leader.and_then(|leader| metrics.membership_config.get_node(&leader));
            present.is_some_and(|present| present.node != leader.node)
        });
        if other_leads.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn ask_index(&self, leader: &Member, deadline: Instant) -> ReadIndex {
        let rest = deadline.saturating_duration_since(Instant::now());
        let timeout = rest.clamp(Duration::from_millis(100), READ_INDEX_TIMEOUT);
        let target = (leader.node, leader.address);
        let question = self.inner.mesh.post(target, READ_INDEX, http::HeaderMap::new(), "".into(), timeout);
        // Retrying is cheap, so do not wait for a leader that is slow or deposed.
        tokio::select! {
            response = question => match response {
                Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or(ReadIndex::NotLeader),
                Err(error) => {
                    tracing::debug!(%error, "the leader did not return a read index");
                    ReadIndex::NotLeader
                }
            },
            () = self.deposed(leader) => ReadIndex::NotLeader,
        }
    }

    /// The index that a linearizable read must wait for, if this controller is the leader.
    pub async fn read_index(&self) -> Result<ReadIndex, ReadError> {
        // A lease is safe only if no other controller has shorter timeouts, which is guaranteed only with factor 1.
        let policies: &[ReadPolicy] = if self.inner.factor == 1 {
            &[ReadPolicy::LeaseRead, ReadPolicy::ReadIndex]
        } else {
            &[ReadPolicy::ReadIndex]
        };
        for policy in policies {
            let read = self.inner.raft.get_read_linearizer(policy.clone());
            match tokio::time::timeout(self.inner.tuning.timeout, read).await {
                Ok(Ok(linearizer)) => return Ok(ReadIndex::Index(linearizer.read_log_id().index())),
                Ok(Err(RaftError::Fatal(fatal))) => return Err(ReadError::Stopped { reason: fatal.to_string() }),
                Ok(Err(RaftError::APIError(_))) | Err(_) => {}
            }
        }
        Ok(ReadIndex::NotLeader)
    }

    async fn applied(&self, index: u64, deadline: Instant) -> Result<(), ReadError> {
        let mut metrics = self.inner.raft.metrics();
        let reached = metrics.wait_until(|metrics| {
            metrics.running_state.is_err() || metrics.last_applied.is_some_and(|applied| applied.index >= index)
        });
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(metrics)) => match &metrics.running_state {
                Ok(()) => Ok(()),
                Err(fatal) => Err(ReadError::Stopped { reason: fatal.to_string() }),
            },
            Ok(Err(_ended)) => Err(ReadError::Stopped { reason: "Raft has stopped".to_owned() }),
            Err(_elapsed) => Err(ReadError::Lags),
        }
    }

    /// The timeouts and limits in effect.
    #[must_use]
    pub fn tuning(&self) -> &Tuning {
        &self.inner.tuning
    }
}

pub fn check_protocol(state: &State, required: MinProtocol) -> Result<(), ProposeError> {
    let Some(node) = outdated_controller(state, required) else { return Ok(()) };
    Err(ProposeError::OutdatedController { name: node.name.clone(), feature: required.feature })
}

/// Whether a forwarded proposal is certainly not in the log.
fn was_not_taken(error: &MeshError) -> bool {
    match error {
        MeshError::Connect { .. } => true,
        // A leader that fails in the middle of a write also reports `Unavailable`.
        MeshError::Refused { source, .. } => {
            !matches!(source.code, ErrorCode::Unavailable | ErrorCode::Internal | ErrorCode::Upstream)
        }
        MeshError::Timeout { .. } | MeshError::Broken { .. } | MeshError::Answer { .. } => false,
    }
}

/// The directory for a controller's log and snapshots. Each Raft id has its own directory, so a new id never sees data
/// from a previous one.
#[must_use]
pub fn directory_of(state_directory: &Path, raft_id: RaftId) -> PathBuf {
    state_directory.join(format!("raft-{raft_id:016x}"))
}
