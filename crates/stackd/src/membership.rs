//! The local socket's routes with and without a cluster, and joining.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Json, Request, State};
use axum::response::{IntoResponse, Response};
use stack_api::ErrorCode;
use stack_api::bodies::{InitRequest, JoinClusterRequest};
use stack_api::routes::operations;
use stack_api::views::{LocalView, MemberView};
use stack_controller::controller::{BootstrapError, FirstHost, JoinClusterError, bootstrap, join_cluster};
use stack_controller::recovery::join_again;
use stack_controller::service::Failure;
use stack_identity::join::{JoinError, JoinTarget};
use stack_identity::{NodeIdentity, Peer, nat};
use stack_routing::handle;
use tokio::net::TcpListener;

use crate::daemon::{Daemon, chain};
use crate::description;
use crate::listen_address::{self, with_default_port};
use crate::recovery;
use crate::registration::Registration;

/// How long a request waits while the daemon is starting.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new member waits for Raft to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the first node of a cluster waits to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// The routes of the local socket: the common routes, a member's metrics route, and the controller routes if the host
/// is a controller.
pub fn routes(daemon: &Arc<Daemon>, member: Router, controller: Option<Router>) -> Router {
    let own = stack_routing::router([
        handle(operations::LOCAL, local),
        handle(operations::CLUSTER_INIT, |State(daemon), Json(request)| async move {
            init(&daemon, request).await.map(Json)
        }),
        handle(operations::CLUSTER_JOIN, |State(daemon), Json(request)| async move {
            join(&daemon, request).await.map(Json)
        }),
    ])
    .merge(recovery::routes());
    match controller {
        Some(controller) => own.with_state(Arc::clone(daemon)).merge(member).merge(controller),
        None => own.with_state(Arc::clone(daemon)).merge(member).merge(without_controller(daemon)),
    }
}

/// The routes of a host without a controller, which explain why it cannot serve the request.
pub fn without_controller(daemon: &Arc<Daemon>) -> Router {
    Router::new().fallback(not_a_controller).with_state(Arc::clone(daemon))
}

/// Fallback for a host that is not a controller or whose controller is down. During startup the host's role is not
/// known yet, so local requests wait for it.
async fn not_a_controller(State(daemon): State<Arc<Daemon>>, request: Request) -> Response {
    if *daemon.standing.borrow() == Registration::Starting && request.extensions().get() == Some(&Peer::LocalSocket) {
        let mut standing = daemon.standing.subscribe();
        let settled = standing.wait_for(|standing| *standing != Registration::Starting);
        if matches!(tokio::time::timeout(START_TIMEOUT, settled).await, Ok(Ok(_))) {
            return daemon.local.respond(request).await;
        }
    }
    why_no_controller(&daemon).await.into_response()
}

async fn why_no_controller(daemon: &Daemon) -> Failure {
    let standing = daemon.standing.borrow().clone();
    match standing {
        Registration::Starting => {
            return Failure::new(ErrorCode::Unavailable, "stackd is starting on this host")
                .with_hint("try again in a moment; its log shows the progress");
        }
        Registration::Refused(reason) => {
            return Failure::new(ErrorCode::NotController, format!("the cluster rejects this host: {reason}"));
        }
        Registration::Settled => {}
    }
    if daemon.stop.is_cancelled() {
        return Failure::new(ErrorCode::NotController, "stackd is stopping on this host")
            .with_hint("try again when it has restarted");
    }
    if let Some(reason) = daemon.controller_failure().await {
        let hint = if daemon.has_lost_entries.load(Ordering::Relaxed) {
            "put back a complete copy of that directory and restart stackd. If there is none, and no other controller, \
             `stack cluster recover` continues without those changes: see docs/operate/recovery.md"
        } else {
            "it restarts automatically once that is fixed; other controllers serve requests in the meantime"
        };
        return Failure::new(ErrorCode::NotController, format!("this host's controller is not running: {reason}"))
            .with_hint(hint);
    }
    match daemon.identity().await {
        None => Failure::new(ErrorCode::Conflict, "this host is not in a cluster")
            .with_hint("create one with `stack cluster init`, or join one with `stack cluster join`"),
        Some(_) => Failure::new(ErrorCode::NotController, "this host is a worker: only controllers serve this request")
            .with_hint("run this on a controller, or use a context (`stack context --help`)"),
    }
}

async fn local(State(daemon): State<Arc<Daemon>>) -> Json<LocalView> {
    let identity = daemon.identity().await;
    Json(LocalView {
        version: stack_program::VERSION.to_owned(),
        pid: std::process::id(),
        member: identity.map(|identity| MemberView {
            cluster_id: identity.cluster_id.clone(),
            node: identity.node,
            role: identity.role,
        }),
        has_leader: daemon.has_leader().await,
        started_at: *daemon.started_at.borrow(),
    })
}

/// The addresses to listen on and to advertise.
fn addresses(
    daemon: &Daemon,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
) -> Result<(SocketAddr, SocketAddr), Failure> {
    let configuration = &daemon.configuration;
    let bound = listen.map_or(configuration.listen, |asked| with_default_port(asked, configuration.listen.port()));
    let advertised = description::advertised(configuration, bound, advertise).ok_or_else(no_address)?;
    let reached = configuration.advertise.unwrap_or(advertised).ip();
    // The advertised address may belong to another machine that forwards to this one.
    if listen.is_some() && !bound.ip().is_unspecified() && bound.ip() != reached && description::is_own(reached) {
        let message = format!("this host would advertise {reached}, but listen only on {bound}");
        return Err(
            Failure::new(ErrorCode::BadRequest, message).with_hint("listen on the advertised address, or on 0.0.0.0")
        );
    }
    Ok((bound, advertised))
}

/// Whether neither the request nor the configuration sets an advertised or listen address.
fn has_default_address(daemon: &Daemon, listen: Option<SocketAddr>, advertise: Option<SocketAddr>) -> bool {
    let configuration = &daemon.configuration;
    advertise.or(configuration.advertise).is_none() && listen.unwrap_or(configuration.listen).ip().is_unspecified()
}

/// Binds the listener. Called before the identity is written, so that a port conflict leaves the host outside the
/// cluster.
async fn bind(daemon: &Daemon, listen: SocketAddr) -> Result<TcpListener, Failure> {
    if let Some(identity) = daemon.identity().await {
        let error = BootstrapError::AlreadyMember { cluster_id: identity.cluster_id.clone() };
        return Err(Failure::new(ErrorCode::Conflict, error.to_string()));
    }
    daemon.listen_address.send_replace(listen);
    let listener = daemon.listen().await.map_err(|error| Failure::new(ErrorCode::BadRequest, error.to_string()))?;
    listen_address::store(&daemon.configuration, listen)
        .map_err(|error| Failure::new(ErrorCode::Internal, format!("cannot store the listen address: {error}")))?;
    Ok(listener)
}

/// The advertised address and the listener of the first host of a cluster.
pub async fn bind_first(
    daemon: &Daemon,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
) -> Result<(SocketAddr, TcpListener), Failure> {
    let (listen, address) = addresses(daemon, listen, advertise)?;
    if !description::is_own(address.ip()) && !description::may_be_translated(address.ip()) {
        return Err(Failure::new(ErrorCode::BadRequest, format!("{} is not an address of this host", address.ip())));
    }
    Ok((address, bind(daemon, listen).await?))
}

fn no_address() -> Failure {
    Failure::new(ErrorCode::BadRequest, "cannot determine the address at which other hosts reach this one")
        .with_hint("specify it with `--advertise ADDRESS:PORT`")
}

pub async fn init(daemon: &Arc<Daemon>, request: InitRequest) -> Result<MemberView, Failure> {
    let _one_at_a_time = daemon.membership.lock().await;
    if let Some(pools) = &request.address_pools {
        pools.check().map_err(|error| Failure::new(ErrorCode::BadRequest, error.to_string()))?;
    }
    if request.encrypt_networks && request.no_encrypt_networks {
        return Err(Failure::new(
            ErrorCode::BadRequest,
            "`encrypt_networks` and `no_encrypt_networks` exclude each other",
        ));
    }
    let tunnels = daemon.tunnels().map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    // Otherwise this host could run no task.
    let by_default = !request.no_encrypt_networks && tunnels.implementation().await.is_ok();
    let public = request.reached_at.filter(|address| {
        has_default_address(daemon, request.listen, request.advertise) && description::may_be_translated(*address)
    });
    let advertise = request.advertise.or(public.map(|address| SocketAddr::new(address, 0)));
    let (address, listener) = bind_first(daemon, request.listen, advertise).await?;
    let description = description::describe(&daemon.configuration);
    let host = FirstHost {
        address,
        description,
        encrypts_networks: request.encrypt_networks || by_default,
        address_pools: request.address_pools,
    };
    let identity = bootstrap(&daemon.configuration.state_directory, host, &daemon.tuning())
        .await
        .map_err(|error| Failure::new(ErrorCode::Conflict, chain(&error)))?;
    begin_as_first(daemon, identity, listener).await
}

/// Starts this host as the only controller of a new or restored cluster, ready to serve requests.
pub async fn begin_as_first(
    daemon: &Arc<Daemon>,
    identity: NodeIdentity,
    listener: TcpListener,
) -> Result<MemberView, Failure> {
    let view = member_view(&identity);
    daemon
        .become_member(identity, listener)
        .await
        .map_err(|error| Failure::new(ErrorCode::Internal, chain(error.as_ref())))?;
    wait_for_leader(daemon).await;
    wait_until_ready(daemon).await;
    Ok(view)
}

pub async fn join(daemon: &Arc<Daemon>, request: JoinClusterRequest) -> Result<MemberView, Failure> {
    let _one_at_a_time = daemon.membership.lock().await;
    let previous = daemon.identity().await;
    // A member that joins again keeps its listener.
    let present = Some(*daemon.listen_address.borrow()).filter(|present| *present != daemon.configuration.listen);
    let (listen, address) =
        addresses(daemon, if previous.is_some() { present } else { request.listen }, request.advertise)?;
    let mut target = JoinTarget {
        token: request.token,
        controllers: request.controllers,
        address,
        description: description::describe(&daemon.configuration),
    };
    let directory = &daemon.configuration.state_directory;
    if let Some(previous) = previous {
        if let Some(session) = daemon.session().await
            && session.all_networks().await.is_ok()
        {
            let message = format!("this host is already in cluster {}", previous.cluster_id);
            return Err(Failure::new(ErrorCode::Conflict, message)
                .with_hint("`stack cluster leave` removes it from that cluster"));
        }
        // This host is already a member of that cluster, which was recovered or restored without it.
        if let Some(identity) = join_again(directory, &previous, &target).await.map_err(join_failure)? {
            daemon.restart_daemon.notify_one();
            return Ok(member_view(&identity));
        }
    }
    let listener = bind(daemon, listen).await?;
    let is_default = has_default_address(daemon, request.listen, request.advertise);
    let found = nat::discover(&target, &listener, is_default).await.map_err(|error| join_failure(error.into()))?;
    target.address = found.address;
    let mut identity = join_cluster(directory, &target).await.map_err(join_failure)?;
    if found.behind_nat {
        identity.behind_nat = true;
        identity.save(directory).map_err(|error| join_failure(error.into()))?;
    }
    let view = member_view(&identity);
    daemon
        .become_member(identity, listener)
        .await
        .map_err(|error| Failure::new(ErrorCode::Internal, chain(error.as_ref())))?;
    if view.role == stack_model::NodeRole::Controller {
        wait_for_leader(daemon).await;
    }
    Ok(view)
}

/// Describes this host's membership for responses on the local socket.
pub fn member_view(identity: &NodeIdentity) -> MemberView {
    MemberView { cluster_id: identity.cluster_id.clone(), node: identity.node, role: identity.role }
}

fn join_failure(error: JoinClusterError) -> Failure {
    let code = match &error {
        JoinClusterError::Join(JoinError::Refused { source, .. }) => source.code,
        JoinClusterError::Join(JoinError::Unreachable { .. }) => ErrorCode::Unavailable,
        JoinClusterError::Join(JoinError::Token(_)) => ErrorCode::BadRequest,
        _ => ErrorCode::Conflict,
    };
    Failure::new(code, chain(&error))
}

/// Waits for the first leader, so that a newly created or joined cluster can serve requests immediately. A timeout is
/// not an error.
async fn wait_for_leader(daemon: &Daemon) {
    let until = Instant::now() + LEADER_TIMEOUT;
    while !daemon.has_leader().await && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until the only node is ready, so that a new cluster accepts images immediately. A timeout is not an error.
async fn wait_until_ready(daemon: &Daemon) {
    let until = Instant::now() + READY_TIMEOUT;
    while !daemon.is_ready().await && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
