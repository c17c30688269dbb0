//! The node's session with the leader: register, heartbeat, watch the assignment, send reports.
//!
//! The loops share the current leader's address. They make no decisions about tasks: they store assignments in the
//! ledger and send the latest report.

mod pairings;
mod shutdown;
mod standby_heartbeats;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_api::access::{AccessRequest, AccessResponse};
use stack_api::alerts::ResourceReport;
use stack_api::ingress::{IngressRequest, IngressResponse};
use stack_api::routes;
use stack_api::session::{
    AllNetworksQuery, AssignmentQuery, AssignmentResponse, CopiesNews, CopiesRequest, CopiesResponse, GuestsRequest,
    GuestsResponse, HeartbeatQuery, HeartbeatRequest, HeartbeatResponse, ImagesAnswer, ImagesQuestion, ImagesRequest,
    LeavingRequest, Life, NetworksRequest, NetworksResponse, RegisterRequest, RegisterResponse, RegistryAnswer,
    RegistryQuestion, RegistryRequest, RoleRequest, RoleResponse, Seat,
};
use stack_api::views::NetworkView;
use stack_api::{ClientError, ErrorCode};
use stack_faults::Backoff;
pub use stack_leader_client::Connect;
use stack_leader_client::{HEARTBEAT_TIMEOUT, Leader, WATCH_TIMEOUT};
use stack_model::access::AccessDocument;
use stack_model::ingress::IngressDocument;
use stack_model::{Digest, HostState, NodeDescription, NodeId, Report};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub use self::shutdown::HANDOVER_TIMEOUT;
use self::shutdown::Shutdown;
use self::standby_heartbeats::delay_of;
pub(crate) use self::standby_heartbeats::spawn_urgent;
use crate::network::encryption::KeyRing;
use crate::network::standalone::StandaloneContainers;
use crate::reconcile::Contact;
use crate::reconcile::ledger::{Ledger, LedgerError, SharedLedger};
use crate::reconcile::metrics::AgentMetrics;
use crate::reconcile::networks::Networks;
use crate::secrets::Files;

/// The maximum backoff between attempts to reach a controller.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const BACKOFF: Backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
/// The number of consecutive failed heartbeats after which a warning is logged.
const FAILURES_BEFORE_WARNING: u32 = 3;
/// The maximum backoff while the cluster rejects this host.
const MAX_REJECTED_BACKOFF: Duration = Duration::from_secs(60);
/// How long to omit the daemon's incarnation from requests after contacting a leader on an older release.
const OLDER_LEADER: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a host that states a capacity registers again. The leader drops the capacity until all controllers are upgraded.
const CAPACITY_INTERVAL: Duration = Duration::from_secs(60);

/// An unchanged report is resent at this interval. The leader only writes changes to the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Receives the controllers' addresses whenever a controller sends them, to save for the next start.
pub type KeepControllers = Arc<dyn Fn(&[SocketAddr]) + Send + Sync>;

/// Called with the leader's explanation when another host has taken over this node's identity. This daemon must stop.
pub type RejectionHandler = Arc<dyn Fn(String) + Send + Sync>;

/// A rejected clone: another host that uses this host's identity.
#[derive(Debug, Clone, Default)]
pub struct CloneAddress(Arc<Mutex<Option<SocketAddr>>>);

impl CloneAddress {
    /// The clone's address, if there is one.
    #[must_use]
    pub fn get(&self) -> Option<SocketAddr> {
        *self.0.lock()
    }

    /// Stores the leader's latest information.
    pub fn set(&self, address: Option<SocketAddr>) {
        let before = std::mem::replace(&mut *self.0.lock(), address);
        if let (None, Some(address)) = (before, address) {
            tracing::warn!(%address, "another host was cloned from this host's disk, and the cluster rejects it");
        }
    }
}

/// The configuration of a session.
pub struct SessionConfig {
    pub node: NodeId,
    /// The address that this node's `stackd` listens on.
    pub address: SocketAddr,
    /// The description that this node registers with, again after each change.
    pub description: watch::Receiver<NodeDescription>,
    /// The last known controller addresses.
    pub controllers: Vec<SocketAddr>,
    pub connect: Connect,
    /// Receives updated controller addresses.
    pub keep_controllers: KeepControllers,
    /// The incarnation of this daemon.
    pub incarnation: Life,
    /// Called when another host takes over this node's identity.
    pub rejection_handler: RejectionHandler,
    /// Records a rejected clone.
    pub clone_address: CloneAddress,
}

/// One node's session.
pub struct Session {
    config: SessionConfig,
    leader: Leader,
    ledger: SharedLedger,
    contact: Contact,
    wake: Arc<Notify>,
    reports: watch::Receiver<Option<Report>>,
    networks: Networks,
    files: Files,
    keys: KeyRing,
    metrics: AgentMetrics,
    standalone: StandaloneContainers,
    /// False while the cluster rejects this host. Only one loop sends requests then.
    admitted: watch::Sender<bool>,
    /// When a leader first accepted this incarnation.
    known_since: OnceLock<Instant>,
    /// Whether a leader with a quorum has answered the last heartbeat.
    has_leader: watch::Sender<bool>,
    /// Whether this host may have names of images that the cluster lacks.
    images_pending: watch::Sender<bool>,
    /// When a leader of an older version was last seen.
    older_leader: Mutex<Option<Instant>>,
    /// The node's controller role, as of the last heartbeat.
    seat: watch::Sender<Option<Seat>>,
    shutdown: watch::Sender<Shutdown>,
    accepted: Mutex<Option<standby_heartbeats::Accepted>>,
    /// Those of the last assignment from a leader.
    pairings: watch::Sender<Option<stack_model::failover::Pairings>>,
}

impl Session {
    /// Creates a session without starting it.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "each argument is a separate dependency")]
    pub fn new(
        config: SessionConfig,
        ledger: SharedLedger,
        contact: Contact,
        wake: Arc<Notify>,
        reports: watch::Receiver<Option<Report>>,
        networks: Networks,
        files: Files,
        keys: KeyRing,
        metrics: AgentMetrics,
        standalone: StandaloneContainers,
    ) -> Self {
        let counter = metrics.clone();
        let on_failure = Arc::new(move |_, _: &_| counter.failed_call());
        let leader = Leader::new(config.controllers.clone(), Arc::clone(&config.connect), on_failure);
        Self {
            config,
            leader,
            ledger,
            contact,
            wake,
            reports,
            networks,
            files,
            keys,
            metrics,
            standalone,
            admitted: watch::Sender::new(true),
            known_since: OnceLock::new(),
            has_leader: watch::Sender::new(false),
            images_pending: watch::Sender::new(true),
            older_leader: Mutex::default(),
            seat: watch::Sender::new(None),
            shutdown: watch::Sender::new(Shutdown::No),
            accepted: Mutex::default(),
            pairings: watch::Sender::new(None),
        }
    }

    pub(crate) fn has_leader(&self) -> bool {
        *self.has_leader.borrow()
    }

    /// Returns when heartbeats have failed, and succeed again.
    pub async fn reconnected(&self) {
        let mut has_leader = self.has_leader.subscribe();
        // The sender lives as long as the session.
        let _ = has_leader.changed().await;
        let _ = has_leader.wait_for(|has_leader| *has_leader).await;
    }

    /// While this is set, deploys wait for the names of this host's images.
    pub(crate) fn set_images_pending(&self, is_pending: bool) {
        self.images_pending.send_replace(is_pending);
    }

    fn heartbeat_query(&self) -> HeartbeatQuery {
        HeartbeatQuery { images_pending: self.images_pending.borrow().then_some(true) }
    }

    pub(crate) fn clone_address(&self) -> Option<SocketAddr> {
        self.config.clone_address.get()
    }

    /// Asks the cluster to remove this host.
    ///
    /// # Errors
    /// Fails if the cluster rejects the request or no leader responds.
    pub async fn leave(&self, force: bool) -> Result<(), ClientError> {
        let request = LeavingRequest { node: self.config.node, force };
        let left: Result<serde::de::IgnoredAny, _> =
            self.leader.call(routes::NODE_LEAVE, None::<&()>, Some(&request), CALL_TIMEOUT).await;
        left.map(|_| ())
    }

    /// Waits until the leader assigns a role other than `own`.
    pub async fn other_seat(&self, own: Seat) {
        // The sender lives as long as the session.
        let _ = self.seat.subscribe().wait_for(|seat| seat.is_some_and(|seat| seat != own)).await;
    }

    /// Requests a certificate for the role that the cluster assigns to this host.
    ///
    /// # Errors
    /// Fails if its controller is still needed or no leader responds.
    pub async fn ask_for_role(&self, certificate_request: String) -> Result<RoleResponse, ClientError> {
        let request = RoleRequest { node: self.config.node, certificate_request };
        self.leader.call(routes::NODE_ROLE, None::<&()>, Some(&request), CALL_TIMEOUT).await
    }

    /// Makes the agent remove all of this host's tasks and networks. Later assignments are ignored.
    pub async fn give_up_tasks(&self) {
        let mut nothing = self.ledger.change(|ledger| ledger.assignment().clone()).await;
        nothing.generation = u64::MAX;
        nothing.tasks.clear();
        nothing.networks.clear();
        // Other hosts may have the volumes by now, and a fenced container could not even stop.
        nothing.pairings.superseded.extend(std::mem::take(&mut nothing.pairings.volumes).into_keys());
        self.pairings.send_replace(Some(nothing.pairings.clone()));
        // Cannot fail: the empty assignment has the highest generation.
        let _ = self.ledger.change(move |ledger| ledger.accept(nothing)).await;
        self.networks.assign(&BTreeMap::new());
        self.wake.notify_one();
    }

    /// Runs until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let _standby = self.start_standby_heartbeats();
        let session = self;
        let heartbeat = Arc::clone(&session);
        let assignment = Arc::clone(&session);
        let networks = Arc::clone(&session);
        let standalone = Arc::clone(&session);
        tokio::select! {
            () = stop.cancelled() => {}
            () = async { tokio::join!(
                heartbeat.register_and_beat(),
                assignment.watch_assignment(),
                networks.watch_networks(),
                standalone.declare_standalone(),
                session.send_reports(),
            ); } => {}
        }
    }

    async fn register_and_beat(&self) {
        let mut backoff = BACKOFF;
        let mut rejected_backoff = Backoff::new(INITIAL_BACKOFF, MAX_REJECTED_BACKOFF);
        let mut keys = self.keys.changes();
        let mut described = self.config.description.clone();
        let mut reported: Option<Instant> = None;
        loop {
            keys.mark_unchanged();
            let mut description = described.borrow_and_update().clone();
            description.encryption = Some(self.keys.announced());
            description.shutting_down = self.is_shutting_down();
            let (node, address, incarnation) = (self.config.node, self.config.address, self.incarnation());
            let request = RegisterRequest { node, address, description, life: incarnation };
            let registered: Result<RegisterResponse, _> =
                self.leader.call(routes::NODE_REGISTER, None::<&()>, Some(&request), CALL_TIMEOUT).await;
            if registered.is_err() {
                // No heartbeat would tell, because they start after a registration.
                self.has_leader.send_if_modified(std::mem::take);
            }
            match registered {
                Ok(response) => {
                    backoff.reset();
                    rejected_backoff.reset();
                    reported = None;
                    self.known_since.get_or_init(Instant::now);
                    self.admitted.send_replace(true);
                    tracing::info!(node = %self.config.node, "registered with the leader");
                    self.learn(&response.controllers);
                    if request.description.shutting_down {
                        self.shutdown.send_replace(Shutdown::Announced);
                    }
                    let every = Duration::from_millis(response.heartbeat_milliseconds.clamp(50, 60_000));
                    tokio::select! {
                        () = self.beat(every, request.life.is_none()) => {}
                        // The host's description has changed.
                        _ = keys.changed() => {}
                        Ok(()) = described.changed() => {}
                        () = self.until_shutdown(Shutdown::Requested) => {}
                        () = tokio::time::sleep(CAPACITY_INTERVAL), if !request.description.capacity.is_empty() => {}
                    }
                }
                Err(error) if request.life.is_some() && self.is_of_older_leader(&error) => {}
                Err(error) => match rejection(&error) {
                    Some(reason) => {
                        if error.refused().is_some_and(|body| body.code == ErrorCode::Conflict) {
                            (self.config.rejection_handler)(reason.to_owned());
                        }
                        self.admitted.send_replace(false);
                        if reported.is_none_or(|reported| reported.elapsed() >= MAX_REJECTED_BACKOFF) {
                            tracing::warn!(reason, "the cluster rejects this host; its tasks keep running");
                            reported = Some(Instant::now());
                        }
                        tokio::time::sleep(rejected_backoff.next_delay()).await;
                    }
                    None => {
                        tracing::debug!(%error, "cannot register");
                        tokio::time::sleep(backoff.next_delay()).await;
                    }
                },
            }
        }
    }

    /// This daemon's incarnation, unless the leader is too old to understand it.
    fn incarnation(&self) -> Option<Life> {
        let older = *self.older_leader.lock();
        if older.is_some_and(|met| met.elapsed() < OLDER_LEADER) {
            return None;
        }
        let known_for = self.known_since.get().map_or(0, |since| since.elapsed().as_millis());
        Some(Life { known_for: u64::try_from(known_for).unwrap_or(u64::MAX), ..self.config.incarnation.clone() })
    }

    /// An older leader rejects unknown fields. The request is then retried immediately without the incarnation.
    fn is_of_older_leader(&self, error: &ClientError) -> bool {
        let is_older = error.refused().is_some_and(|body| body.code == ErrorCode::BadRequest);
        if is_older {
            *self.older_leader.lock() = Some(Instant::now());
        }
        is_older
    }

    /// Waits until this host is admitted. Only blocks while the cluster rejects it.
    async fn until_admitted(&self) {
        // The sender lives as long as the session.
        let _ = self.admitted.subscribe().wait_for(|admitted| *admitted).await;
    }

    /// Sends heartbeats until one fails permanently; the node then registers again with the current leader.
    /// `with_older` means that the node registered with a leader on an older release, which did not store the full
    /// description, so the description is resent to a newer leader.
    async fn beat(&self, every: Duration, with_older: bool) {
        let mut interval = tokio::time::interval(every);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut failures = 0;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, every);
        let (mut images_pending, mut deploys_wait) = (self.images_pending.subscribe(), false);
        loop {
            tokio::select! {
                _ = interval.tick() => {}
                _ = images_pending.wait_for(|is_pending| !is_pending), if deploys_wait => {}
            }
            let query = self.heartbeat_query();
            deploys_wait = query.images_pending.is_some();
            let request = HeartbeatRequest { node: self.config.node, life: self.incarnation() };
            let answer: Result<HeartbeatResponse, _> =
                self.leader.call(routes::NODE_HEARTBEAT, Some(&query), Some(&request), HEARTBEAT_TIMEOUT).await;
            let has_leader = answer.as_ref().is_ok_and(|response| !response.lacks_quorum);
            self.has_leader.send_if_modified(|before| std::mem::replace(before, has_leader) != has_leader);
            match answer {
                Ok(response) => {
                    if failures >= FAILURES_BEFORE_WARNING {
                        tracing::info!("the leader is responding again");
                    }
                    let delay = delay_of(&response);
                    if !delay.is_zero() {
                        interval.reset_after(every + delay);
                    }
                    self.note_heartbeat(every, delay);
                    self.leader.note_heartbeat(delay);
                    failures = 0;
                    backoff.reset();
                    self.keys.acknowledge(response.keys_in_force);
                    self.seat.send_if_modified(|seat| std::mem::replace(seat, response.seat) != response.seat);
                    self.config.clone_address.set(response.twin);
                    self.learn(&response.controllers);
                    if with_older && request.life.is_some() {
                        return;
                    }
                }
                Err(error) if request.life.is_some() && self.is_of_older_leader(&error) => interval.reset_immediately(),
                Err(error) => {
                    failures += 1;
                    tracing::debug!(%error, failures, "heartbeat failed");
                    if error.refused().is_some_and(|body| body.code == ErrorCode::NotFound)
                        || rejection(&error).is_some()
                    {
                        return;
                    }
                    if failures == FAILURES_BEFORE_WARNING {
                        tracing::warn!(
                            error = stack_faults::full_text(&error),
                            "no controller accepts this node's heartbeats; its tasks keep running"
                        );
                    }
                    // Try another controller before the next regular tick.
                    interval.reset_after(backoff.next_delay().min(every));
                }
            }
        }
    }

    async fn watch_assignment(&self) {
        let mut backoff = BACKOFF;
        let mut after = None;
        loop {
            self.until_admitted().await;
            // The first request asks for any generation, so that contact is made even if nothing changed.
            let query = AssignmentQuery { node: self.config.node, after: after.unwrap_or(0) };
            let response: Result<AssignmentResponse, _> =
                self.leader.poll(routes::NODE_ASSIGNMENT, Some(&query), None::<&()>).await;
            let response = match response {
                Ok(response) => response,
                Err(error) => {
                    tracing::debug!(%error, "cannot watch the assignment");
                    self.leader.back_off(backoff.next_delay()).await;
                    continue;
                }
            };
            if response.reconcile {
                if let Err(error) = self.reconcile().await {
                    tracing::warn!(
                        error = stack_faults::full_text(&error),
                        "the restored cluster did not accept this host's state; its tasks keep running"
                    );
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                continue;
            }
            backoff.reset();
            let Some(mut assignment) = response.assignment else {
                self.contact.made();
                continue;
            };
            let generation = assignment.generation;
            let (networks, pairings) = (assignment.networks.clone(), Some(assignment.pairings.clone()));
            let contents = std::mem::take(&mut assignment.contents);
            let files = self.files.clone();
            let accept = move |ledger: &mut Ledger| {
                let accepted = ledger.accept(assignment);
                // Store the file contents before any reader of the ledger can miss them.
                if accepted.is_ok() {
                    files.hear(ledger.assignment(), contents);
                }
                accepted
            };
            let accepted = self.ledger.change(accept).await;
            match accepted {
                Ok(is_changed) => {
                    after = Some(generation);
                    self.networks.assign(&networks);
                    self.pairings.send_if_modified(|known| std::mem::replace(known, pairings) != *known);
                    self.contact.made();
                    if is_changed {
                        tracing::debug!(generation, "received a new assignment");
                    }
                    self.wake.notify_one();
                }
                Err(error @ LedgerError::Stale { .. }) => {
                    // This controller is lagging, or leads a group that a recovery has superseded. Another may be more
                    // current.
                    tracing::warn!(error = stack_faults::full_text(&error));
                    tokio::time::sleep(backoff.next_delay()).await;
                    self.leader.switch_to_next();
                }
                Err(error) => {
                    tracing::error!(error = stack_faults::full_text(&error), "the assignment is not for this host");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Reports this host's tasks and volumes to a restored cluster.
    async fn reconcile(&self) -> Result<(), ClientError> {
        let mut assignment = self.ledger.lock().await.assignment().clone();
        assignment.registry_credentials.clear();
        assignment.pairings = Default::default();
        if assignment.generation == 0 {
            // Without an assignment, the agent only reports once it has reached a controller.
            self.contact.made();
            self.wake.notify_one();
        }
        let mut reports = self.reports.clone();
        let is_current =
            |report: &Option<Report>| report.as_ref().is_some_and(|report| report.generation >= assignment.generation);
        let Some(report) = reports.wait_for(is_current).await.ok().and_then(|report| report.clone()) else {
            return Ok(());
        };
        let documents = self.networks.wanted().documents.into_iter();
        let services = documents.map(|(name, document)| (name, document.services)).collect();
        let host = HostState { assignment, services, report };
        let _: serde::de::IgnoredAny =
            self.leader.call(routes::NODE_RECONCILE, None::<&()>, Some(&host), CALL_TIMEOUT).await?;
        tracing::info!("the cluster was restored or recovered, and has adopted the tasks and volumes of this host");
        Ok(())
    }

    /// Watches the members of the host's networks. Each request acknowledges the applied revision, so that stopping
    /// tasks can wait for it.
    async fn watch_networks(&self) {
        let mut backoff = BACKOFF;
        // The first request asks for everything, since state loaded from a previous run has no revision to acknowledge.
        let mut known = BTreeMap::new();
        let mut in_force = self.networks.in_force();
        loop {
            self.until_admitted().await;
            let applied = self.networks.acknowledged();
            let request = NetworksRequest { node: self.config.node, known: known.clone(), applied };
            let response: Result<NetworksResponse, _> = tokio::select! {
                response = self.leader.poll(routes::NODE_NETWORKS, None::<&()>, Some(&request)) => response,
                // Acknowledge a slow change immediately: a stopping task waits for it, and the next update may be far
                // off.
                () = self.networks.acknowledged_after(applied) => continue,
            };
            let update = match response {
                Ok(response) => response.news,
                Err(error) => {
                    tracing::debug!(%error, "cannot watch the networks");
                    self.leader.back_off(backoff.next_delay()).await;
                    continue;
                }
            };
            backoff.reset();
            let Some(update) = update else { continue };
            known = update.networks.clone();
            self.networks.hear(&update.networks, update.documents, update.revision);
            let desired = self.for_next_start(self.networks.wanted());
            self.ledger.change(|ledger| ledger.set_networks(desired)).await;
            // Most changes take milliseconds: the next request then acknowledges them.
            let done = in_force.wait_for(|state| state.revision >= update.revision);
            let _ = tokio::time::timeout(MAX_BACKOFF, done).await;
        }
    }

    /// Declares the standalone containers on overlay networks, on every change and periodically, so that a lost or late
    /// request is soon corrected.
    async fn declare_standalone(&self) {
        let incarnation = rand::random();
        let mut desired = self.standalone.watch();
        let mut backoff = BACKOFF;
        loop {
            self.until_admitted().await;
            let now = desired.borrow_and_update().clone();
            if now.is_known {
                let request = GuestsRequest {
                    node: self.config.node,
                    life: incarnation,
                    sequence: now.sequence,
                    guests: now.standalone,
                };
                let response: Result<GuestsResponse, _> =
                    self.leader.call(routes::NODE_GUESTS, None::<&()>, Some(&request), CALL_TIMEOUT).await;
                match response {
                    Ok(response) => {
                        backoff.reset();
                        self.standalone.hear(now.sequence, response.guests);
                    }
                    Err(error) => {
                        tracing::debug!(%error, "could not report the standalone containers to the leader");
                        self.standalone.fail(stack_api::error::full_text(&error));
                        tokio::time::sleep(backoff.next_delay()).await;
                        desired.mark_changed();
                    }
                }
            }
            if let Ok(Err(_closed)) =
                tokio::time::timeout(self.leader.stretched(REPORT_INTERVAL), desired.changed()).await
            {
                return;
            }
        }
    }

    /// Lists the cluster's overlay networks from the leader.
    pub async fn all_networks(&self) -> Result<Vec<NetworkView>, ClientError> {
        let query = AllNetworksQuery { node: self.config.node };
        self.leader.call(routes::NODE_ALL_NETWORKS, Some(&query), None::<&()>, CALL_TIMEOUT).await
    }

    async fn send_reports(&self) {
        let mut reports = self.reports.clone();
        let mut backoff = BACKOFF;
        loop {
            self.until_admitted().await;
            let report = reports.borrow_and_update().clone();
            if let Some(mut report) = report {
                if self.ledger.lock().await.assignment().kept_volumes.is_none() {
                    report.inventory = None;
                }
                let sent: Result<serde::de::IgnoredAny, _> =
                    self.leader.call(routes::NODE_REPORT, None::<&()>, Some(&report), CALL_TIMEOUT).await;
                match sent {
                    Ok(_) => {
                        backoff.reset();
                        self.metrics.reported();
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot send the report");
                        tokio::time::sleep(backoff.next_delay()).await;
                        reports.mark_changed();
                    }
                }
            }
            // Resend the last report periodically. Otherwise a delayed older report, or a controller restored from a
            // backup, could leave stale state.
            if let Ok(Err(_closed)) =
                tokio::time::timeout(self.leader.stretched(REPORT_INTERVAL), reports.changed()).await
            {
                return;
            }
        }
    }

    /// Asks the leader where to fetch an image, and which hosts may fetch it.
    ///
    /// # Errors
    /// Fails if no leader responds or it does not support the request.
    pub async fn ask_about_images(&self, question: ImagesQuestion) -> Result<ImagesAnswer, ClientError> {
        let request = ImagesRequest { node: self.config.node, question };
        self.leader.call(routes::NODE_IMAGE_SOURCES, None::<&()>, Some(&request), CALL_TIMEOUT).await
    }

    /// The cluster images that this host should keep, if they changed since generation `known`. `present` lists the
    /// complete ones.
    ///
    /// # Errors
    /// Fails if no leader responds or it does not support the request.
    pub async fn copies(&self, known: u64, present: BTreeSet<Digest>) -> Result<Option<CopiesNews>, ClientError> {
        let request = CopiesRequest { node: self.config.node, known, present };
        let response: CopiesResponse = self.leader.poll(routes::NODE_COPIES, None::<&()>, Some(&request)).await?;
        Ok(response.news)
    }

    /// The routes and certificates, if their generation differs from `known`.
    ///
    /// # Errors
    /// Fails if no leader responds or it does not support the request.
    pub async fn ingress(&self, known: u64) -> Result<Option<IngressDocument>, ClientError> {
        self.until_admitted().await;
        let request = IngressRequest { node: self.config.node, known };
        let response: IngressResponse = self.leader.poll(routes::NODE_INGRESS, None::<&()>, Some(&request)).await?;
        Ok(response.document)
    }

    /// Waits for an access document that differs from `known`. `None` if none arrived within the long poll.
    ///
    /// # Errors
    /// Fails if no leader responds, or it rejects or does not support the request.
    pub async fn access(&self, known: Option<&AccessDocument>) -> Result<Option<AccessDocument>, ClientError> {
        self.until_admitted().await;
        let controllers = known.map(|known| known.controllers.clone()).unwrap_or_default();
        let request =
            AccessRequest { node: self.config.node, generation: known.map(|known| known.generation), controllers };
        let response: AccessResponse = self.leader.poll(routes::NODE_ACCESS, None::<&()>, Some(&request)).await?;
        Ok(response.document)
    }

    /// Tells the leader the conditions of this host. `report` gets the id of its node.
    ///
    /// # Errors
    /// Fails if no leader responds, or it rejects or does not support the request.
    pub async fn report_resources(&self, report: impl FnOnce(NodeId) -> ResourceReport) -> Result<(), ClientError> {
        self.until_admitted().await;
        self.leader.call(routes::NODE_RESOURCES, None::<&()>, Some(&report(self.config.node)), WATCH_TIMEOUT).await
    }

    /// Makes later requests use the node's current certificate and CA.
    pub fn reconnect(&self) {
        self.leader.reconnect();
    }

    /// Queries the leader about the names and tags of the cluster's images.
    ///
    /// # Errors
    /// Fails if no leader responds, or it rejects or does not support the request.
    pub async fn ask_registry(&self, question: RegistryQuestion) -> Result<RegistryAnswer, ClientError> {
        let request = RegistryRequest { node: self.config.node, question };
        self.leader.call(routes::NODE_REGISTRY, None::<&()>, Some(&request), WATCH_TIMEOUT).await
    }

    fn learn(&self, controllers: &[SocketAddr]) {
        if self.leader.set_controllers(controllers) {
            (self.config.keep_controllers)(controllers);
        }
    }
}

/// The reason, if the error means that the cluster does not accept this host as a member.
fn rejection(error: &ClientError) -> Option<&str> {
    let body = error.refused()?;
    matches!(body.code, ErrorCode::Forbidden | ErrorCode::Conflict).then_some(body.message.as_str())
}
