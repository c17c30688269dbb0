//! Wires up the engine, agent, controller and sockets. A failure here ends the process, but containers keep running.

use std::error::Error;
use std::fs::DirBuilder;
use std::future::IntoFuture;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::Router;
use prometheus_client::registry::Registry;
use stack_agent::ingress::Ingress;
use stack_agent::network::encryption::KeyRing;
use stack_agent::network::paths::PathMtu;
use stack_agent::network::peers::Peers;
use stack_agent::network::standalone::StandaloneContainers;
use stack_agent::reconcile::ledger::{Ledger, LedgerError, SharedLedger};
use stack_agent::reconcile::metrics::AgentMetrics;
use stack_agent::reconcile::{Contact, Reconciler};
use stack_agent::runtime::engine_host::EngineHost;
use stack_agent::secrets::Files;
use stack_agent::session::{CloneAddress, Session, SessionConfig};
use stack_agent::usage::Usage;
use stack_agent::{Builds, Host as _, HostNetworks, Loaded, Networks, Saver, Sharing};
use stack_api::Client;
pub use stack_api::error::full_text as chain;
use stack_api::session::Life;
use stack_build::Builder;
use stack_controller::controller::Controller;
use stack_controller::http::listener;
use stack_docker_api::{DaemonInfo, DockerListener};
use stack_engine::{ContainersConfig, Engine, EngineConfig};
use stack_identity::{Credentials, NodeIdentity, renewal};
use stack_model::swarm::DEFAULT_SOCKETS;
use stack_model::{Contents, Readiness, Timestamp};
use stack_network::encryption::Tunnels;
use stack_network::overlay::OverlayConfig;
use stack_store::tuning::Tuning;
use stack_swarm::Swarm;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backup_images::ClusterImages;
use crate::configuration::Configuration;
use crate::controller_supervisor::Served;
use crate::description;
use crate::docker_cluster::SwarmHost;
use crate::docker_link;
use crate::drain::Drain;
use crate::listen_address;
use crate::member_tasks::MemberTasks;
use crate::membership;
use crate::nat;
use crate::registration::Registration;
use crate::registry::ClusterCatalogue;
use crate::sharing;
use crate::shutdown;
use crate::state_directory;
use crate::switch::Switch;

/// A fatal error, for the log.
pub type Failure = Box<dyn Error + Send + Sync>;

/// How the daemon exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The daemon was asked to stop.
    Final,
    /// The host's identity or programs changed, so the daemon restarts.
    Restart,
}

/// The Docker API socket in the run directory.
const DOCKER_SOCKET: &str = "docker.sock";
/// The smallest MTU of a path to another host, in the run directory.
const PATH_MTU: &str = "path-mtu";
/// The read-only Docker API socket.
const READ_ONLY_SOCKET: &str = "docker-read-only.sock";

/// Grace period for Docker client requests at shutdown. `node demote` triggers a shutdown itself.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
/// Timeout for background tasks to exit after cancellation.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// One host's daemon.
pub struct Daemon {
    /// The effective configuration.
    pub configuration: Configuration,
    /// Serializes attempts to create or join a cluster.
    pub membership: Mutex<()>,
    pub engine: Engine,
    pub failover: stack_agent::failover::Failover,
    pub builder: Builder,
    /// The routes served on the local socket.
    pub local: Switch,
    /// Tracks client requests, both local and from the network.
    pub drain: Drain,
    /// Why the last scheduled backup of the cluster failed.
    pub backup_failure: watch::Sender<Option<String>>,
    /// The backup status and last success, for Prometheus.
    pub backup_metrics: crate::backups::BackupMetrics,
    /// This host's cluster identity at daemon startup.
    known: Mutex<Option<Arc<NodeIdentity>>>,
    /// The address on which this host listens for other hosts while it is a member.
    pub listen_address: watch::Sender<SocketAddr>,
    /// Whether this host has registered with the cluster yet.
    pub standing: watch::Sender<Registration>,
    member: Mutex<Option<Member>>,
    /// Changes when the controller of this host starts or stops.
    pub controller_changes: watch::Sender<()>,
    /// The agent's persistent state, on a member.
    ledger: Mutex<Option<SharedLedger>>,
    /// Cancels all of the daemon's tasks.
    pub stop: CancellationToken,
    /// The tasks that end with `stop`.
    pub tasks: TaskTracker,
    /// The tasks of the agent, the controller and the listeners for other hosts.
    pub member_tasks: MemberTasks,
    /// Any component reports a fatal error here to stop the daemon.
    pub fatal: mpsc::Sender<String>,
    /// Notified when this host's identity changes, which restarts the daemon.
    pub restart_daemon: Notify,
    /// The controller did not start, because its log lacks committed entries. Only the operator can resolve that.
    pub has_lost_entries: AtomicBool,
    /// When the daemon started, or when it last left a cluster. `stack cluster leave` waits for this value to change.
    pub started_at: watch::Sender<Timestamp>,
}

struct Member {
    credentials: Arc<Credentials>,
    controller: Option<Arc<Controller>>,
    /// Why the controller is not running on a controller node.
    controller_failure: Option<String>,
    /// Set once the agent has started.
    session: Option<Arc<Session>>,
    host: Option<Arc<EngineHost>>,
    loaded: Loaded,
}

/// Runs the daemon until it is asked to stop.
///
/// # Errors
/// Fails if an essential component fails. The message says which one and why.
pub async fn run(configuration: Configuration) -> Result<Ending, Failure> {
    let make = |path: &Path, mode| {
        DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(path)
            .map_err(|error| format!("cannot create {}: {error}", path.display()))
    };
    make(&configuration.state_directory, 0o700)?;
    make(&configuration.run_directory, 0o755)?;
    let _lock = state_directory::open(&configuration.state_directory, &configuration.encryption_at_rest).await?;
    crate::upgrade::adopt();
    let engine = Engine::open(EngineConfig {
        containers: ContainersConfig {
            root: configuration.state_directory.clone(),
            run: configuration.run_directory.clone(),
            shim: configuration.shim.clone(),
            cgroup_parent: configuration.cgroup_parent.clone().map_or_else(|| "/stack".into(), Into::into),
            cdi_directories: configuration.cdi_directories.clone(),
            shim_timeout: ContainersConfig::SHIM_TIMEOUT,
            runtimes: configuration.runtimes.clone(),
            users: configuration.users,
            selinux: configuration.selinux,
        },
        registry: configuration.registry.clone(),
        layers: configuration.layers,
        network: configuration.network.clone(),
    })
    .await?;
    if configuration.tears_down {
        return crate::tear_down::run(&configuration, &engine).await.map(|()| Ending::Final);
    }
    for warning in engine.warnings() {
        tracing::warn!("{warning}");
    }
    let builder = Builder::new(engine.clone(), &configuration.state_directory.join("build"))
        .with_privileged_steps(configuration.privileged_builds);
    let listen_address = watch::Sender::new(configuration.listen);
    let (fatal, mut failures) = mpsc::channel(4);
    let daemon = Arc::new(Daemon {
        configuration,
        membership: Mutex::new(()),
        failover: stack_agent::failover::Failover::new(engine.clone(), crate::failover::PROGRAM.into()),
        engine,
        builder,
        local: Switch::default(),
        drain: Drain::default(),
        backup_failure: watch::Sender::new(None),
        backup_metrics: Default::default(),
        known: Mutex::new(None),
        listen_address,
        standing: watch::Sender::new(Registration::Starting),
        member: Mutex::new(None),
        controller_changes: watch::Sender::new(()),
        ledger: Mutex::new(None),
        stop: CancellationToken::new(),
        tasks: TaskTracker::new(),
        member_tasks: MemberTasks::default(),
        fatal,
        restart_daemon: Notify::new(),
        has_lost_entries: AtomicBool::new(false),
        started_at: watch::Sender::new(stack_api::clock::now()),
    });
    // A host that left its cluster now would register with the identity that it has loaded.
    let starting = daemon.membership.lock().await;
    daemon.serve_local_socket()?;
    daemon.serve_docker_socket()?;
    daemon.keep_networks();
    daemon.tasks.spawn(daemon.failover.clone().keep_images(daemon.stop.clone()));
    let builder = daemon.builder.clone();
    daemon.tasks.spawn(async move { builder.clean().await });
    daemon.tasks.spawn(crate::memory::give_back(daemon.stop.clone()));
    daemon.tasks.spawn(Arc::clone(&daemon).back_up());
    daemon.set_local_routes(Router::new(), None);
    match NodeIdentity::load(&daemon.configuration.state_directory)? {
        Some(identity) => {
            daemon.listen_address.send_replace(listen_address::load(&daemon.configuration)?);
            *daemon.known.lock().await = Some(Arc::new(identity.clone()));
            daemon.register_member(identity).await?;
        }
        None => {
            daemon.failover.stand_alone().await;
            daemon.settle();
        }
    }
    drop(starting);
    tracing::info!(
        version = stack_program::VERSION,
        state = %daemon.configuration.state_directory.display(),
        member = daemon.identity().await.is_some(),
        "stackd is ready"
    );
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::debug!(%error, "no service manager is waiting for a readiness notification");
    }
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let mut interrupt = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    let outcome = tokio::select! {
        _ = terminate.recv() => Ok(Ending::Final),
        _ = interrupt.recv() => Ok(Ending::Final),
        () = daemon.restart_daemon.notified() => Ok(Ending::Restart),
        Some(reason) = failures.recv() => Err(reason.into()),
    };
    let with_host = matches!(outcome, Ok(Ending::Final)) && shutdown::is_under_way().await;
    if with_host {
        tracing::info!("the host is shutting down; stopping containers");
        let handover =
            if daemon.failover.holds_leases() { stack_agent::session::HANDOVER_TIMEOUT } else { Duration::ZERO };
        shutdown::ask_for_time(STOP_TIMEOUT + handover);
        if let Some(session) = daemon.session().await {
            let failover = &daemon.failover;
            session.leave_load_balancing(failover.holds_leases().then(|| failover.until_handed_over())).await;
        }
    } else {
        tracing::info!("stackd is stopping; containers keep running");
        if let Some(session) = daemon.session().await {
            daemon.failover.extend_leases(&session).await;
        }
    }
    daemon.shut_down(with_host).await;
    outcome
}

impl Daemon {
    /// This host's cluster identity.
    pub async fn identity(&self) -> Option<Arc<NodeIdentity>> {
        let member = self.member.lock().await.as_ref().map(|member| member.credentials.identity());
        member.or(self.known.lock().await.clone())
    }

    /// On a controller, whether Raft knows a leader.
    pub async fn has_leader(&self) -> bool {
        self.controller().await.is_some_and(|controller| controller.store().leader().is_some())
    }

    /// On a controller, whether its own state shows this host as ready.
    pub async fn is_ready(&self) -> bool {
        let Some(identity) = self.identity().await else { return false };
        let state = self.controller().await.map(|controller| controller.store().state());
        let node = state.as_ref().and_then(|state| state.nodes.get(&identity.node));
        node.is_some_and(|node| node.readiness == Readiness::Ready)
    }

    /// The controller's tuning parameters, with the configuration applied over the defaults.
    pub fn tuning(&self) -> Tuning {
        let defaults = Tuning::default();
        Tuning {
            node_heartbeat: self.configuration.heartbeat.unwrap_or(defaults.node_heartbeat),
            image_copies: usize::from(self.configuration.image_copies),
            node_timeout: self.configuration.node_timeout.unwrap_or(defaults.node_timeout),
            slow_node_timeout: self.configuration.slow_node_timeout.unwrap_or(defaults.slow_node_timeout),
            raft_multiplier: self.configuration.raft_multiplier.unwrap_or(defaults.raft_multiplier),
            ..defaults
        }
    }

    /// The address advertised to other hosts. The current configuration overrides the address given when joining.
    pub fn address(&self, identity: &NodeIdentity) -> Option<SocketAddr> {
        let listen = *self.listen_address.borrow();
        let configured = description::configured_address(&self.configuration, listen).or(identity.address);
        configured.or_else(|| description::advertised(&self.configuration, listen, None))
    }

    fn serve_local_socket(self: &Arc<Self>) -> Result<(), Failure> {
        let path = self.configuration.run_directory.join("stackd.sock");
        let listener = bind_socket(&path)?;
        let (router, stop) = (self.drain.wrap(self.local.router()), self.stop.clone());
        self.tasks.spawn(listener::serve_local(listener, router, stop));
        Ok(())
    }

    /// Restores this host's firewall rules if another process removes them.
    fn keep_networks(&self) {
        let (engine, stop) = (self.engine.clone(), self.stop.clone());
        self.tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = engine.networks().keep() => {}
            }
        });
    }

    /// The agent's session with the leader, if this host is a member.
    pub async fn session(&self) -> Option<Arc<Session>> {
        self.member.lock().await.as_ref().and_then(|member| member.session.clone())
    }

    fn serve_docker_socket(self: &Arc<Self>) -> Result<(), Failure> {
        let info = DaemonInfo {
            version: stack_program::VERSION.to_owned(),
            root: self.configuration.state_directory.clone(),
            id: crate::engine_id::read(&self.configuration.state_directory),
            ..DaemonInfo::default()
        };
        let cluster = Arc::new(Swarm::new(Arc::new(SwarmHost(Arc::downgrade(self)))));
        let router = stack_docker_api::router(self.engine.clone(), self.builder.clone(), info, cluster);
        let reading = stack_docker_api::read_only(router.clone());
        for (name, router) in [(DOCKER_SOCKET, router), (READ_ONLY_SOCKET, reading)] {
            let listener = bind_socket(&self.configuration.run_directory.join(name))?;
            let stop = self.stop.clone();
            let fatal = self.fatal.clone();
            self.tasks.spawn(async move {
                let service = router.into_make_service_with_connect_info::<stack_docker_api::ConnectionState>();
                let server = axum::serve(DockerListener::new(listener), service);
                let server = server.with_graceful_shutdown(stop.clone().cancelled_owned());
                // Log and event streams may never end on their own, so end them at shutdown.
                let ended = async {
                    stop.cancelled().await;
                    tokio::time::sleep(SHUTDOWN_GRACE).await;
                };
                let served = tokio::select! {
                    served = server.into_future() => served,
                    () = ended => Ok(()),
                };
                if let Err(error) = served {
                    let _ = fatal.send(chain(&error)).await;
                }
            });
        }
        if let Some(link) = &self.configuration.docker_link {
            docker_link::offer(link, &self.configuration.run_directory.join(DOCKER_SOCKET));
        }
        let run = &self.configuration.run_directory;
        let mut sockets = vec![run.join(DOCKER_SOCKET), run.join(READ_ONLY_SOCKET)];
        sockets.extend(DEFAULT_SOCKETS.map(Into::into).into_iter().chain(self.configuration.docker_link.clone()));
        let engine = self.engine.clone();
        self.tasks.spawn_blocking(move || engine.renew_socket_mounts(&sockets));
        Ok(())
    }

    /// The controller of this host, if it runs.
    pub async fn controller(&self) -> Option<Arc<Controller>> {
        self.member.lock().await.as_ref().and_then(|member| member.controller.clone())
    }

    /// Records that the controller has started or failed.
    pub async fn set_controller(&self, controller: Option<Arc<Controller>>, failure: Option<String>) {
        if let Some(member) = self.member.lock().await.as_mut() {
            member.controller = controller;
            member.controller_failure = failure;
        }
        self.controller_changes.send_replace(());
    }

    /// The handle for backing up and restoring cluster images. Available while the controller is running.
    pub async fn cluster_images(&self) -> Option<ClusterImages> {
        let member = self.member.lock().await;
        let Member { controller, loaded, .. } = member.as_ref()?;
        Some(ClusterImages {
            controller: controller.clone()?,
            store: self.engine.images().clone(),
            loaded: loaded.clone(),
        })
    }

    /// Why the controller is not running on this controller node.
    pub async fn controller_failure(&self) -> Option<String> {
        self.member.lock().await.as_ref().and_then(|member| member.controller_failure.clone())
    }

    /// Sets the routes that a member serves on the local socket.
    pub fn set_local_routes(self: &Arc<Self>, member: Router, controller: Option<Router>) {
        self.local.set(membership::routes(self, member, controller));
    }

    /// Makes this host a member: it listens for other hosts, and runs an agent and, if it has that role, a controller.
    pub async fn become_member(self: &Arc<Self>, identity: NodeIdentity, listener: TcpListener) -> Result<(), Failure> {
        let incarnation = self.begin_incarnation(&identity)?;
        self.begin_as(identity, incarnation, listener).await
    }

    /// A handle that changes nothing until it is used.
    pub fn tunnels(&self) -> Result<Tunnels, Failure> {
        let directory = self.configuration.run_directory.join("tunnels");
        Tunnels::open(self.configuration.tunnels.clone(), &OverlayConfig::default().prefix, directory)
            .map_err(|error| format!("cannot open the host's network namespace: {error}").into())
    }

    /// Binds the cluster port, so that connections queue instead of being refused.
    pub async fn listen(&self) -> Result<TcpListener, Failure> {
        let listen = *self.listen_address.borrow();
        let listener =
            TcpListener::bind(listen).await.map_err(|error| format!("cannot listen on {listen}: {error}"))?;
        stack_identity::tcp::limit_segments(&listener)?;
        // A kernel whose queue is full answers no probes, and a stalled daemon would count as a dead host.
        nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::MAXCONN)?;
        Ok(listener)
    }

    /// Like `become_member`, for a daemon incarnation that the cluster already knows.
    pub async fn begin_as(
        self: &Arc<Self>,
        identity: NodeIdentity,
        incarnation: Life,
        listener: TcpListener,
    ) -> Result<(), Failure> {
        let node = identity.node;
        let hairpin = nat::hairpin(incarnation.address, *self.listen_address.borrow());
        let credentials = Credentials::open(identity.clone(), &self.configuration.state_directory)?;
        let credentials = Arc::new(credentials.with_hairpin(hairpin));
        let mut registry = Registry::default();
        self.engine.register_metrics(&mut registry);
        if self.configuration.backups.is_some() {
            self.backup_metrics.register(&mut registry);
        }
        let agent_metrics = AgentMetrics::default();
        agent_metrics.register(&mut registry);
        let usage = Usage::new(&self.engine, &self.configuration.state_directory);
        usage.register(&mut registry);
        let agent_directory = self.configuration.state_directory.join("agent");
        let ledger = match Ledger::open(&agent_directory, node) {
            Err(LedgerError::ForeignNode { offered, .. }) => {
                tracing::warn!(former = %offered, "this host has lost its former identity, and forgets the tasks of that");
                std::fs::remove_dir_all(&agent_directory)?;
                Ledger::open(&agent_directory, node)?
            }
            opened => opened?,
        };
        let networks = Networks::new(ledger.networks().clone());
        let peers = Peers::new(node, self.tunnels()?, Some(sharing::peer_connections(&credentials)?));
        let sharing = Sharing::new(sharing::open_hosts(self.configuration.share_images, &credentials)?)
            .with_volumes(sharing::open_hosts(true, &credentials)?);
        let loaded = Loaded::new(&self.engine, sharing);
        let images = self.engine.images().clone();
        let registry_settings = &self.configuration.registry_server;
        let images = stack_registry::Registry::new(
            images.clone(),
            Arc::new(ClusterCatalogue::new(images, loaded.clone())),
            stack_registry::Settings {
                anonymous_pull: registry_settings.anonymous_pull,
                upstreams: registry_settings.upstreams.clone(),
            },
        )?;
        let relative = stack_agent::RelativeVolumes::new(self.engine.clone());
        let ingress = crate::ingress::open(&self.configuration);
        self.member_tasks.spawn(usage.clone().sample(ingress.clone(), self.member_tasks.token()));
        let saver = Saver::new(self.engine.clone(), credentials.identity().cluster_id.clone(), agent_directory.clone());
        let assigned = Some(ledger.assignment()).filter(|stored| stored.generation > 0).map(|stored| &stored.pairings);
        self.failover.join(node, &agent_directory, assigned, crate::failover::connections(&credentials)?);
        self.member_tasks
            .spawn(self.member_tasks.token().run_until_cancelled_owned(saver.clone().finish_interrupted()));
        let served = Served {
            saver,
            ingress: ingress.clone(),
            network: Switch::default(),
            registry: Arc::new(registry),
            credentials: Arc::clone(&credentials),
            networks: networks.clone(),
            peers: peers.clone(),
            loaded: loaded.clone(),
            builds: Builds::new(&self.builder, loaded.clone()),
            images: images.clone(),
            clone_address: CloneAddress::default(),
            usage: usage.clone(),
            relative: relative.clone(),
        };
        let listening = crate::registry::listen(
            images.clone(),
            registry_settings,
            Arc::clone(&credentials),
            loaded.clone(),
            self.member_tasks.token(),
        );
        self.member_tasks.spawn(listening.await?);
        let stop = self.member_tasks.token();
        self.member_tasks.spawn(async move { images.maintain(stop).await });
        self.member_tasks.spawn(served.builds.clone().maintain(self.member_tasks.token()));
        let (controller, controller_failure) = match identity.raft_id {
            None => (None, None),
            Some(_) => match self.start_controller(&credentials).await {
                Ok(controller) => (Some(controller), None),
                Err(error) => (None, Some(chain(&error))),
            },
        };
        if let Some(reason) = &controller_failure {
            tracing::error!(reason, "could not start this host's controller");
        }
        self.serve_member(&served, controller.as_ref());
        let (router, clone_address) = (self.drain.wrap(served.network.router()), served.clone_address.clone());
        let relayed = router.clone();
        let keeping = (controller.clone(), controller_failure.clone());
        *self.member.lock().await = Some(Member {
            loaded: loaded.clone(),
            credentials: Arc::clone(&credentials),
            controller,
            controller_failure,
            session: None,
            host: None,
        });
        self.controller_changes.send_replace(());
        if identity.raft_id.is_some() {
            let (controller, failure) = keeping;
            self.member_tasks.spawn(Arc::clone(self).keep_controller(served, controller, failure));
        }
        let (serving, stop, fatal) = (Arc::clone(&credentials), self.member_tasks.token(), self.fatal.clone());
        let links = Some(crate::failover::links(self.failover.clone()));
        self.member_tasks.spawn(async move {
            if let Err(error) = listener::serve_tls_and_links(listener, &serving, router, links, stop).await {
                let _ = fatal.send(chain(&error)).await;
            }
        });
        let start = (incarnation, clone_address, loaded, ingress, usage, relayed);
        self.start_agent(&identity, &credentials, agent_metrics, ledger, networks, peers, relative, start).await?;
        let directory = self.configuration.state_directory.clone();
        self.member_tasks.spawn(renewal::keep_renewed(Arc::clone(&credentials), directory, self.member_tasks.token()));
        self.member_tasks
            .spawn(self.member_tasks.token().run_until_cancelled_owned(Arc::clone(self).follow_role(credentials)));
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "each argument is a separate dependency")]
    async fn start_agent(
        &self,
        identity: &NodeIdentity,
        credentials: &Arc<Credentials>,
        metrics: AgentMetrics,
        ledger: Ledger,
        networks: Networks,
        peers: Peers,
        relative: stack_agent::RelativeVolumes,
        (incarnation, clone_address, loaded, ingress, usage, router): (
            Life,
            CloneAddress,
            Loaded,
            Ingress,
            Usage,
            Router,
        ),
    ) -> Result<(), Failure> {
        let node = identity.node;
        let files = Files::new(&self.configuration.run_directory);
        files.hear(ledger.assignment(), Contents::new());
        let wake = Arc::new(Notify::new());
        let contact = Contact::default();
        let (reports, report_receiver) = watch::channel(None);
        let ledger = SharedLedger::new(ledger);
        *self.ledger.lock().await = Some(ledger.clone());
        let (address, listen) = (incarnation.address, *self.listen_address.borrow());
        let description = watch::Sender::new(description::describe(&self.configuration));
        let path_mtu = PathMtu::open(self.configuration.run_directory.join(PATH_MTU));
        let network = description::Network {
            engine: self.engine.clone(),
            own_prefix: self.configuration.network.prefix.clone(),
            listen,
            advertised: address,
            path_mtu: path_mtu.clone(),
        };
        if let Err(error) = network.update(&description).await {
            tracing::warn!(error = %chain(&error), "could not read the host's routes and MTU");
        }
        self.member_tasks
            .spawn(self.member_tasks.token().run_until_cancelled_owned(network.follow(description.clone())));
        if identity.raft_id.is_none() {
            description.send_modify(|description| description.behind_nat = identity.behind_nat);
        }
        let able = peers.tunnels().implementation().await;
        match &able {
            Ok(by) => tracing::info!(?by, "this host supports encrypted networks"),
            Err(unable) => tracing::warn!("this host does not support encrypted networks: {unable}"),
        }
        let keys = KeyRing::open(
            &self.configuration.state_directory,
            self.configuration.rotation,
            self.configuration.tunnels.port,
            able.map(drop),
        )
        .map_err(|error| format!("cannot load the keys for encrypted networks: {error}"))?;
        self.member_tasks.spawn(relative.clone().run(Arc::clone(&wake), self.member_tasks.token()));
        let host = EngineHost::new(
            relative,
            peers.clone(),
            node,
            description.borrow().hostname.clone(),
            networks.clone(),
            files.clone(),
            (address.ip(), self.failover.clone()),
        );
        let host = Arc::new(host.with_proxy(ingress.process()));
        self.member_tasks.spawn(host.wake_on_events(Arc::clone(&wake), self.member_tasks.token()));
        {
            let (networks, host, stop) = (networks.clone(), Arc::clone(&host), self.member_tasks.token());
            self.member_tasks.spawn(async move { networks.run(host, stop).await });
        }
        self.member_tasks.spawn(keys.clone().run(networks.clone(), self.member_tasks.token()));
        self.member_tasks.spawn(stack_agent::images::gc::collect(
            self.engine.clone(),
            ledger.clone(),
            self.configuration.state_directory.clone(),
            self.configuration.images,
            self.member_tasks.token(),
        ));
        let reconciler = Reconciler {
            host: Arc::clone(&host),
            ledger: ledger.clone(),
            wake: Arc::clone(&wake),
            contact: contact.clone(),
            reports,
            networks: networks.clone(),
            metrics: metrics.clone(),
        };
        self.member_tasks.spawn(reconciler.run(self.member_tasks.token()));

        let connecting = Arc::clone(credentials);
        let keeping = Arc::clone(credentials);
        let directory = self.configuration.state_directory.clone();
        let mut controllers = identity.controllers.clone();
        if identity.raft_id.is_some() && !controllers.contains(&address) {
            // This controller's address has changed, and the other controllers may not know that yet.
            controllers.insert(0, address);
        }
        let config = SessionConfig {
            node,
            address,
            description: description.subscribe(),
            controllers,
            connect: Arc::new(move |address: SocketAddr| {
                let identity = connecting.identity().client_identity();
                Client::for_session(connecting.dial(address), &identity)
            }),
            keep_controllers: Arc::new(move |controllers: &[SocketAddr]| {
                let controllers = controllers.to_vec();
                if let Err(error) = keeping.change(&directory, |identity| identity.controllers = controllers) {
                    tracing::warn!(error = %chain(&error), "could not save the controller addresses");
                }
            }),
            incarnation,
            rejection_handler: self.rejection_handler(),
            clone_address,
        };
        let standalone = StandaloneContainers::new(networks.clone());
        standalone.begin_with(self.engine.networking().standalone_containers());
        self.engine.networking().apply_overlay(Arc::new(standalone.clone()));
        let session = Session::new(
            config,
            ledger,
            contact,
            wake,
            report_receiver,
            networks.clone(),
            files,
            keys,
            metrics,
            standalone,
        );
        let session = Arc::new(session);
        let (broken_paths, paths) = watch::channel(None);
        if identity.raft_id.is_none() {
            let (directory, session) = (self.configuration.state_directory.clone(), Arc::clone(&session));
            let nat = nat::follow(
                Arc::clone(credentials),
                directory,
                address,
                router,
                (session, paths.clone()),
                description.clone(),
            );
            self.member_tasks.spawn(self.member_tasks.token().run_until_cancelled_owned(nat));
        }
        let probes = stack_agent::network::paths::monitor(node, networks.clone(), path_mtu, broken_paths);
        let upkeep = peers.clone().maintain(description.subscribe(), paths.clone());
        self.member_tasks.spawn(self.member_tasks.token().run_until_cancelled_owned(upkeep));
        self.member_tasks.spawn(self.member_tasks.token().run_until_cancelled_owned(probes));
        self.member_tasks.spawn(ingress.clone().run(node, Arc::clone(&session), networks, self.member_tasks.token()));
        let access = crate::access::follow(
            Arc::clone(&session),
            Arc::clone(credentials),
            self.configuration.state_directory.clone(),
        );
        self.member_tasks.spawn(self.member_tasks.token().run_until_cancelled_owned(access));
        let conflicts = self.engine.overlay().port_conflicts();
        let problems = move |engine, clone| stack_agent::doctor::problems::collect(engine, clone, peers.clone());
        let resources = usage.report(Arc::clone(&session), ingress, paths, conflicts, problems);
        self.member_tasks.spawn(self.member_tasks.token().run_until_cancelled_owned(resources));
        let directory = self.configuration.state_directory.join("agent");
        self.member_tasks.spawn(self.failover.clone().run(Arc::clone(&session), directory, self.member_tasks.token()));
        loaded.sharing().begin(&session);
        self.engine.images().share_with(Arc::new(loaded.sharing().clone()));
        let images = self.engine.images().clone();
        self.member_tasks.spawn(stack_agent::images::copies::keep(
            images,
            Arc::clone(&session),
            self.member_tasks.token(),
        ));
        self.member_tasks.spawn(loaded.run(self.member_tasks.token()));
        if let Some(member) = self.member.lock().await.as_mut() {
            member.session = Some(Arc::clone(&session));
            member.host = Some(host);
        }
        self.member_tasks.spawn(session.run(self.member_tasks.token()));
        Ok(())
    }

    /// Stops the agent and controller once the agent has released its tasks, and removes the cluster's overlay networks
    /// and secrets. Returns whether everything stopped.
    pub async fn stop_member(&self) -> bool {
        let has_stopped = self.member_tasks.stop(STOP_TIMEOUT).await;
        if let Some(controller) = self.controller().await {
            self.set_controller(None, Some("this host is leaving its cluster".to_owned())).await;
            controller.shutdown().await;
        }
        crate::ingress::open(&self.configuration).remove().await;
        Usage::remove_history(&self.configuration.state_directory);
        self.engine.networking().leave_cluster();
        let host = self.member.lock().await.as_mut().and_then(|member| member.host.take());
        if let Some(host) = host
            && let Err(error) = host.apply_networks(&HostNetworks::default()).await
        {
            tracing::warn!(?error, "could not remove the overlay networks of the previous cluster");
        }
        if let Some(ledger) = self.ledger.lock().await.take() {
            let files = Files::new(&self.configuration.run_directory);
            ledger.change(move |ledger| files.hear(ledger.assignment(), Contents::new())).await;
        }
        has_stopped
    }

    /// Resets the daemon to the state that it has when started outside a cluster. Call it after [`Self::stop_member`].
    pub async fn become_standalone(self: &Arc<Self>) {
        *self.known.lock().await = None;
        *self.member.lock().await = None;
        self.member_tasks.reset();
        self.failover.stand_alone().await;
        self.set_local_routes(Router::new(), None);
        self.settle();
        self.started_at.send_replace(stack_api::clock::now());
    }

    /// Shuts the daemon down. With `with_host`, containers are stopped too.
    async fn shut_down(&self, with_host: bool) {
        self.stop.cancel();
        self.member_tasks.token().cancel();
        // Requests still arrive, and must not hear that this host is in no cluster.
        let identity = self.identity().await;
        *self.known.lock().await = identity;
        let member = self.member.lock().await.take();
        self.tasks.close();
        let stopped =
            tokio::join!(self.member_tasks.stop(STOP_TIMEOUT), tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()));
        if !matches!(stopped, (true, Ok(()))) {
            tracing::warn!("some tasks did not stop in time");
        }
        let controller = async {
            if let Some(controller) = member.and_then(|member| member.controller) {
                controller.shutdown().await;
            }
        };
        let containers = async {
            if with_host {
                let ledger = self.ledger.lock().await.take();
                stack_agent::runtime::shutdown::end_with_host(&self.engine, ledger, shutdown::ask_for_time).await;
                self.failover.unmount_images().await;
            }
        };
        tokio::join!(controller, containers);
        self.engine.images().unmount_layers();
    }
}

/// Binds a socket that root and the `stack` group, if it exists, may open.
fn bind_socket(path: &Path) -> Result<UnixListener, Failure> {
    let fail = |error: std::io::Error| format!("cannot listen on {}: {error}", path.display());
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(fail(error).into()),
        _ => {}
    }
    let listener = UnixListener::bind(path).map_err(fail)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660)).map_err(fail)?;
    if let Ok(Some(group)) = nix::unistd::Group::from_name("stack") {
        std::os::unix::fs::chown(path, None, Some(group.gid.as_raw())).map_err(fail)?;
    }
    tracing::debug!(path = %path.display(), socket = ?listener.as_fd(), "listening");
    Ok(listener)
}
