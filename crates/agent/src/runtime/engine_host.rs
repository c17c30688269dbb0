//! The engine as a [`Host`]. A task's container has the task's id and a label.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};
use stack_api::bodies::LogQuery;
use stack_api::clock::now;
use stack_api::error::full_text;
use stack_engine::container::{Container, ContainerId, ContainerState, StartError, StopError};
use stack_engine::volume::{VolumeError, Volumes};
use stack_engine::{Engine, RemoveOptions};
use stack_images::registry::{Credentials, PullError};
use stack_images::{Reach, Reference};
use stack_model::alert::DiskUsage;
use stack_model::ingress::BackendProtocol;
use stack_model::inventory::AnonymousVolume;
use stack_model::lifecycle::Hook;
use stack_model::report::Port;
use stack_model::spec::{Image, PullPolicy};
use stack_model::{AssignedTask, Health, NodeId, RegistryCredential, TaskId, Timestamp, registry_of};
use stack_network::dns::Layer;
use stack_network::overlay::Reconciled;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use crate::hooks;
use crate::ingress::{Process, probe};
use crate::labels::{TASK_LABEL, slot_of};
use crate::network::encryption::encryption;
use crate::network::names;
use crate::network::overlay::{self, Underlay};
use crate::network::peers::Peers;
use crate::reconcile::host::{
    Host, Observed, ObservedContainer, ObservedState, ObservedVolumes, PortFault, StepFailure,
};
use crate::reconcile::networks::{HostNetworks, Networks};
use crate::reconcile::plan::Step;
use crate::reconcile::reshaping::Shape;
use crate::runtime::docker_socket;
use crate::runtime::mounts::host_paths::{self, HostPaths};
use crate::runtime::mounts::{RelativeVolumes, anonymous};
use crate::runtime::sockets::ListeningSockets;
use crate::runtime::translate::{
    DescribedVolume, TaskHost, container_config, described_volumes, external_volumes, filled,
};
use crate::secrets::Files;
use crate::volumes::failover::Failover;
use crate::volumes::inventory::{self, InventoryCache};
use crate::volumes::recount::Recount;
use crate::volumes::standby::reshape::Reshaper;

/// Converts a registry credential to the engine's type.
#[must_use]
pub fn credentials(credential: &RegistryCredential) -> Credentials {
    Credentials { username: credential.username.clone(), password: credential.password.clone() }
}

/// Converts a log query to the engine's type, which uses nanoseconds.
#[must_use]
pub fn log_query(query: &LogQuery) -> stack_engine::logs::LogQuery {
    stack_engine::logs::LogQuery {
        follow: query.follow,
        // Follow the task across restarts of its container.
        restarts: true,
        since: query.since.map(|at| at.saturating_mul(1_000_000)),
        until: query.until.map(|at| at.saturating_mul(1_000_000)),
        tail: query.tail.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
    }
}

/// How long a step waits for its task's networks before it is retried later.
const NETWORKS_WAIT: Duration = Duration::from_secs(5);
/// The kernel answers for a local task at once, and the reconcile loop waits meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// The underlay MTU to assume if the interface with the host's address is not found.
const DEFAULT_MTU: u32 = 1500;
/// Maximum length of a health check output excerpt, in bytes.
const MAX_EXCERPT_BYTES: usize = 300;

/// The engine of this host.
pub struct EngineHost {
    engine: Engine,
    relative: RelativeVolumes,
    peers: Peers,
    node: NodeId,
    node_name: String,
    networks: Networks,
    files: Files,
    address: IpAddr,
    inventory: InventoryCache,
    recount: Recount,
    host_paths: HostPaths,
    sockets: ListeningSockets,
    proxy: Option<Arc<Process>>,
    reshaper: Reshaper,
}

impl EngineHost {
    /// `node_name` fills placeholders such as `{{.Node.Hostname}}`. `address` is where other hosts reach this one.
    #[must_use]
    pub fn new(
        relative: RelativeVolumes,
        peers: Peers,
        node: NodeId,
        node_name: String,
        networks: Networks,
        files: Files,
        (address, failover): (IpAddr, Failover),
    ) -> Self {
        let (engine, inventory) = (relative.engine().clone(), InventoryCache::default());
        Self {
            reshaper: Reshaper::new(engine.clone(), failover),
            engine,
            relative,
            peers,
            node,
            node_name,
            networks,
            files,
            address,
            inventory,
            recount: Recount::default(),
            host_paths: HostPaths::default(),
            sockets: ListeningSockets::default(),
            proxy: None,
        }
    }

    /// The proxy probes the protocols of tasks.
    #[must_use]
    pub fn with_proxy(self, proxy: Arc<Process>) -> Self {
        Self { proxy: Some(proxy), ..self }
    }

    /// The predecessor of a held task stops once that is prepared, and the leader may not know of a full disk yet.
    async fn check_room(&self) -> Result<(), StepFailure> {
        let disk = crate::usage::disk::measure_own(self.engine.state_directory().to_owned()).await;
        disk.filter(DiskUsage::is_full).map_or(Ok(()), |disk| {
            Err(StepFailure { message: format!("the disk of {} is full", disk.path), may_heal: true })
        })
    }

    /// Wakes the reconcile loop on every container event, until `stop`.
    pub fn wake_on_events(
        &self,
        wake: Arc<Notify>,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (mut events, volumes) = (self.engine.events().listen(), self.engine.volumes().clone());
        async move {
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = volumes.standby_changed() => wake.notify_one(),
                    event = events.recv() => match event {
                        // Missed events do not matter, since the loop inspects everything.
                        Ok(_) | Err(RecvError::Lagged(_)) => wake.notify_one(),
                        Err(RecvError::Closed) => return,
                    },
                }
            }
        }
    }

    async fn create(
        &self,
        task: TaskId,
        assigned: &AssignedTask,
        shapes: &BTreeMap<String, Shape>,
    ) -> Result<(), StepFailure> {
        let id = container_id(&task.to_string())?;
        if self.engine.inspect(&id).is_some() {
            return Ok(());
        }
        self.networks.wait_for(assigned.addresses.iter(), NETWORKS_WAIT).await?;
        let known = self.networks.wanted();
        let place = TaskHost {
            node: self.node,
            node_name: &self.node_name,
            networks: &known.assigned,
            files: self.files.root(),
        };
        inventory::set_stale_aside(&self.engine, assigned).await?;
        inventory::claim(self.engine.volumes(), assigned).await?;
        require_volumes(self.engine.volumes(), &external_volumes(task, assigned, place))?;
        make_volumes(self.engine.volumes(), &described_volumes(task, assigned, place))?;
        self.prepare_files(task, assigned)?;
        let mut config = container_config(task, assigned, place);
        if !config.overlays.is_empty() {
            super::host_addresses::keep_local(&mut config.ports, &known)?;
        }
        if let Some(sidecar) = &assigned.spec.container.sidecar {
            let partner = container_id(&task.paired(&assigned.service.service).to_string())?;
            super::translate::join_partner(&mut config, sidecar, &partner);
        }
        docker_socket::give(&mut config, self.engine.run_directory());
        self.relative.configure(assigned, &mut config).await?;
        inventory::create_claimed(self.engine.volumes(), assigned)?;
        for (name, shape) in shapes {
            let name = filled(name, task, assigned, place);
            self.engine
                .volumes()
                .ensure(&name, &BTreeMap::new(), None)
                .map_err(|error| StepFailure::retryable(&error))?;
            self.reshaper.finish(&name, *shape).await?;
        }
        inventory::count_mounts(self.engine.volumes(), assigned, |name| filled(name, task, assigned, place)).await?;
        anonymous::inherit(&self.engine, &id, assigned.claim.as_ref(), &mut config)?;
        let created = self.engine.create(Some(id), config).await;
        created.map_err(|error| StepFailure { may_heal: error.is_retryable(), message: full_text(&error) })?;
        // Claim again, to cover the volumes that were created with the container.
        inventory::claim(self.engine.volumes(), assigned).await
    }

    /// Creates a task's secrets and configs before its container needs them.
    fn prepare_files(&self, task: TaskId, assigned: &AssignedTask) -> Result<(), StepFailure> {
        let networks = BTreeMap::new();
        let place =
            TaskHost { node: self.node, node_name: &self.node_name, networks: &networks, files: self.files.root() };
        self.files.prepare(task, &assigned.spec.files, &|text| filled(text, task, assigned, place))
    }

    async fn start(&self, task: TaskId, container: &str, hooks: &[Hook]) -> Result<(), StepFailure> {
        // The files do not survive a reboot.
        if let Some(assigned) = self.files.of(task) {
            self.prepare_files(task, &assigned)?;
        }
        let id = container_id(container)?;
        let start = async || {
            self.reshaper.failover().until_usable(&self.engine.volume_data().volumes_of(&id)).await?;
            let _locks = self.relative.before_start(&id).await?;
            Ok::<_, StepFailure>(self.engine.start(&id).await)
        };
        let mut started = start().await?;
        // A new volume, or a promoted one, gets its pairing at any moment. That is no crash of the task.
        if let Err(StartError::Volume { source: VolumeError::NoLease { .. }, .. }) = started {
            started = start().await?;
        }
        match started {
            Ok(()) => {}
            // Another caller started the container, or an earlier attempt succeeded after all.
            Err(StartError::State { state: "running", .. }) => {}
            Err(error) => return Err(StepFailure { may_heal: error.is_retryable(), message: full_text(&error) }),
        }
        let Err(reason) = hooks::run(&self.engine, &id, hooks, hooks::POST_START_TIMEOUT).await else { return Ok(()) };
        // Stop the container, so that the retry starts from the beginning.
        if let Err(error) = self.engine.stop(&id, None).await {
            tracing::warn!(error = %full_text(&error), "could not stop a container whose `post_start` failed");
        }
        Err(StepFailure { message: format!("`post_start`: {reason}"), may_heal: true })
    }
}

/// Ensures that a task's images are on this host.
pub(crate) async fn pull(
    engine: &Engine,
    assigned: &AssignedTask,
    credentials: &BTreeMap<String, RegistryCredential>,
) -> Result<(), StepFailure> {
    let container = &assigned.spec.container;
    for image in container.images() {
        let credential = credentials.get(registry_of(&image.reference));
        pull_image(engine, image, container.pull_policy, credential).await?;
    }
    Ok(())
}

fn is_present(engine: &Engine, image: &Image) -> bool {
    image.digest.as_ref().is_some_and(|digest| engine.images().get(digest.as_str()).is_ok())
}

async fn pull_image(
    engine: &Engine,
    image: &Image,
    policy: PullPolicy,
    credential: Option<&RegistryCredential>,
) -> Result<(), StepFailure> {
    if is_present(engine, image) {
        return Ok(());
    }
    let reference = match &image.digest {
        // Append the pinned digest unless the reference already has one. The tag stays as its name.
        Some(digest) if !image.reference.contains('@') => format!("{}@{digest}", image.reference),
        _ => image.reference.clone(),
    };
    let reject = |error: &(dyn std::error::Error + 'static), may_heal| StepFailure {
        message: format!("image {}: {}", image.reference, full_text(error)),
        may_heal,
    };
    let reference: Reference = reference.parse().map_err(|error| reject(&error, false))?;
    let credentials = credential.map(credentials);
    let reach = if policy == PullPolicy::Never { Reach::Cluster } else { Reach::Everywhere };
    let pulled = engine.images().pull_for_task(&reference, credentials.as_ref(), reach, &|_progress| {}).await;
    pulled.map(|_| ()).map_err(|error| {
        if let (PullPolicy::Never, PullError::NoHost { reason, .. }) = (policy, &error) {
            return StepFailure {
                message: format!(
                    "image {}: not found on this host, and its pull policy is `never`: load it ({reason})",
                    image.reference
                ),
                // Retryable: a user may still load the image.
                may_heal: true,
            };
        }
        // Retryable: a user may push the image or add a credential to the cluster.
        let may_come =
            matches!(error, PullError::NotFound { .. } | PullError::Unauthorized { .. } | PullError::Denied { .. });
        reject(&error, may_come || error.is_retryable())
    })
}

impl EngineHost {
    async fn remove(&self, container: &str) -> Result<(), StepFailure> {
        let Some(container) = self.engine.inspect(&container_id(container)?) else { return Ok(()) };
        let (engine, volumes) = (self.engine.clone(), anonymous::of(&self.engine, &container));
        // Once the container is gone, nothing else tells what its volumes belong to.
        let used = anonymous::mounts(&engine, &container, self.node);
        if !used.is_empty() {
            let (volumes, used) = (engine.volumes().clone(), used.clone());
            let attached = stack_spawn::spawn_blocking(move || inventory::attach(&volumes, used));
            attached.await.map_err(|error| StepFailure::retryable(&error))?;
        }
        let options = RemoveOptions { force: true, volumes: used.is_empty() };
        engine.remove(&container.id, options).await.map_err(|error| StepFailure::retryable(&error))?;
        self.relative.release(&container).await;
        self.host_paths.forget(&container.id);
        let released = stack_spawn::spawn_blocking(move || anonymous::release(&engine, &volumes, &used));
        released.await.map_err(|error| StepFailure::retryable(&error))
    }

    async fn stop(&self, container: &str, hooks: &[Hook]) -> Result<(), StepFailure> {
        let id = container_id(container)?;
        let grace = self.engine.inspect(&id).and_then(|container| container.config.stop_grace);
        let grace = grace.unwrap_or(hooks::DEFAULT_GRACE);
        // Stop the container anyway.
        if let Err(reason) = hooks::run(&self.engine, &id, hooks, grace).await {
            tracing::warn!(container, "`pre_stop`: {reason}");
        }
        match self.engine.stop(&id, None).await {
            // It was removed meanwhile, so it is not running.
            Ok(()) | Err(StopError::Missing { .. }) => Ok(()),
            Err(error) => Err(StepFailure::retryable(&error)),
        }
    }
}

/// Never creates an external volume: an empty one would be mistaken for the data that the task expects.
pub(crate) fn require_volumes(volumes: &Volumes, names: &BTreeSet<String>) -> Result<(), StepFailure> {
    for name in names {
        match volumes.inspect(name) {
            Ok(_) => {}
            Err(VolumeError::Missing { .. }) => {
                return Err(StepFailure {
                    message: format!("volume `{name}` is external and is not on this host: create it first"),
                    may_heal: true,
                });
            }
            Err(error) => {
                let may_heal = !matches!(error, VolumeError::Name { .. });
                return Err(StepFailure { message: full_text(&error), may_heal });
            }
        }
    }
    Ok(())
}

/// Creates the missing volumes that have labels or options. An existing volume keeps its labels.
pub(crate) fn make_volumes(
    volumes: &Volumes,
    described: &BTreeMap<String, DescribedVolume>,
) -> Result<(), StepFailure> {
    for (name, described) in described {
        if described.options.is_empty() && volumes.inspect(name).is_ok() {
            continue;
        }
        volumes.create(name, &described.labels, &described.options).map_err(|error| StepFailure {
            message: full_text(&error),
            // Retryable: a user may remove the conflicting volume.
            may_heal: !matches!(error, VolumeError::Name { .. } | VolumeError::Options { .. }),
        })?;
    }
    Ok(())
}

fn container_id(text: &str) -> Result<ContainerId, StepFailure> {
    text.parse().map_err(|error| StepFailure { message: full_text(&error), may_heal: false })
}

/// Pure. The last line with words, where programs usually print their error after progress output and traces.
fn last_line(output: &str) -> Option<String> {
    let line = output.lines().rev().map(str::trim).find(|line| line.contains(char::is_alphanumeric))?;
    let end = line.floor_char_boundary(MAX_EXCERPT_BYTES);
    Some(line[..end].to_owned())
}

fn observed(container: &Container, volumes: ObservedVolumes) -> ObservedContainer {
    let health = container.health.as_ref().map(|state| state.health);
    let state = match &container.state {
        ContainerState::Created | ContainerState::Starting => ObservedState::Created,
        ContainerState::Running { pid, started_at } => {
            ObservedState::Running { pid: u32::try_from(*pid).unwrap_or(0), since: Timestamp(*started_at), health }
        }
        ContainerState::Exited(status) => ObservedState::Exited {
            code: status.code,
            out_of_memory: status.oom,
            started: Timestamp(status.started_at.unwrap_or(status.finished_at)),
            finished: Timestamp(status.finished_at),
        },
        // Its removal has started and must be completed.
        ContainerState::Removing => {
            let now = now();
            ObservedState::Exited { code: 0, out_of_memory: false, started: now, finished: now }
        }
    };
    let ports = container.config.ports.iter().map(|port| (port.host_port, port.protocol.as_str())).collect();
    let unhealthy = container.health.as_ref().filter(|state| state.health == Health::Unhealthy);
    let complaint = unhealthy.and_then(|state| last_line(&state.last_output));
    ObservedContainer {
        id: container.id.to_string(),
        state,
        ports,
        complaint,
        is_paused: container.paused_by_user,
        was_stopped: container.stopped,
        volumes,
    }
}

impl Host for EngineHost {
    async fn observe(&self) -> Observed {
        let (mut containers, mut used, mut in_use) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        let mut listed = self.engine.list();
        // Of the containers with one anonymous volume, the newest is reported.
        listed.sort_by_key(|container| container.created_at);
        for container in listed {
            let Some(task) = container.labels.get(TASK_LABEL).and_then(|task| task.parse().ok()) else { continue };
            let mounts = anonymous::mounts(&self.engine, &container, self.node);
            let anonymous: BTreeSet<String> = mounts.values().map(|mount| mount.path.clone()).collect();
            let (written, writes) = (self.relative.written(&container).await, host_paths::writes(&container));
            if matches!(container.state, ContainerState::Running { .. }) {
                in_use.extend(writes.iter().filter(|name| !name.starts_with('/')).chain(mounts.keys()).cloned());
            }
            used.extend(
                mounts
                    .into_iter()
                    .map(|(name, mount)| (name, AnonymousVolume { mount, task: Some(task), revision: None })),
            );
            let heir = if anonymous.is_empty() { None } else { slot_of(&container.labels) };
            let host_paths = self.host_paths.of(&container, &writes);
            containers
                .insert(task, observed(&container, ObservedVolumes { written, anonymous, heir, writes, host_paths }));
        }
        self.recount.tick(self.engine.volumes(), in_use);
        let inventory = self.inventory.get(&self.engine, used).await;
        let size = |name: &String| Some((name.clone(), self.engine.volumes().image(name)?.size().unwrap_or(0)));
        Observed {
            containers,
            image_sizes: inventory.images.iter().filter_map(size).collect(),
            inventory,
            open_files: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft),
            ..Observed::default()
        }
    }

    async fn probe(&self, address: SocketAddr, protocol: Option<&BackendProtocol>) -> Option<PortFault> {
        if !matches!(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))) {
            return Some(PortFault::Refused);
        }
        let ca = protocol?.ca.as_ref().and_then(|id| self.files.content(id));
        let mismatch = probe::is_mismatch(self.proxy.as_ref()?, address, protocol?, ca.as_ref()).await;
        mismatch.map_or(Some(PortFault::Silent), |is_mismatch| is_mismatch.then_some(PortFault::Mismatch))
    }

    async fn listening_ports(&self, max_ages: BTreeMap<u32, Duration>) -> BTreeMap<u32, BTreeSet<Port>> {
        self.sockets.ports(max_ages).await
    }

    fn has_images(&self, task: &AssignedTask) -> bool {
        task.spec.container.images().all(|image| is_present(&self.engine, image))
    }

    fn keep_volumes(&self, assignment: &stack_model::Assignment) {
        self.engine.volumes().keep(assignment.kept_volumes.as_ref().unwrap_or(&BTreeSet::new()));
        if !assignment.unattached_volumes.is_empty() {
            let (volumes, mounts) = (self.engine.volumes().clone(), assignment.unattached_volumes.clone());
            // They stay in the assignment until an inventory has them, so a later pass repeats a failed attempt.
            drop(stack_spawn::spawn_blocking(move || inventory::store_attachments(&volumes, mounts)));
        }
    }

    async fn apply_networks(&self, networks: &HostNetworks) -> Result<(), StepFailure> {
        let address = networks.underlay(self.node).unwrap_or(self.address);
        let mtu = match self.engine.overlay().mtu_of(address).await {
            Ok(Some(mtu)) => mtu,
            Ok(None) => DEFAULT_MTU,
            Err(error) => return Err(StepFailure::retryable(&error)),
        };
        let underlay = Underlay { address, mtu };
        let desired = overlay::overlays(self.node, networks, underlay);
        // Create tunnels before the networks that use them, and remove them afterwards. A failing tunnel does not block
        // other networks.
        let encryption = encryption(&networks.keys, &desired, underlay, self.peers.update(networks));
        let mut tunnels = Ok(());
        if encryption.is_some() {
            tunnels = self.peers.tunnels().set(encryption.as_ref()).await.map(drop);
        }
        // Publish the names before containers on the networks can query them.
        self.engine.names().directory().replace(Layer::Cluster, names::names(self.node, networks));
        let since = Instant::now();
        match self.engine.overlay().set(desired).await {
            Ok(done) => {
                if done != Reconciled::default() {
                    let milliseconds = since.elapsed().as_millis();
                    tracing::debug!(steps = done.steps, tables = done.tables, milliseconds, "networks changed");
                }
            }
            Err(error) => return Err(StepFailure::retryable(&error)),
        }
        if encryption.is_none() {
            tunnels = self.peers.tunnels().set(None).await.map(drop);
        }
        tunnels.map_err(|error| StepFailure::retryable(&error))
    }

    async fn networks_outdated(&self) {
        self.peers.outdated().await;
    }

    async fn execute(&self, step: &Step) -> Result<(), StepFailure> {
        match step {
            Step::Pull { assigned, credentials, shapes, .. } => {
                pull(&self.engine, assigned, credentials).await?;
                self.relative.pull(&assigned.spec).await?;
                for (name, shape) in shapes {
                    self.reshaper.prepare(name, *shape).await?;
                }
                if assigned.held { self.check_room().await } else { Ok(()) }
            }
            Step::Create { task, assigned, shapes } => self.create(*task, assigned, shapes).await,
            Step::Start { task, container, hooks, .. } => self.start(*task, container, hooks).await,
            Step::Stop { container, hooks, .. } => self.stop(container, hooks).await,
            Step::Remove { container, .. } => self.remove(container).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_volume_must_be_on_the_host() {
        let assigned: AssignedTask = serde_json::from_value(serde_json::json!({
            "service": "shop/web",
            "slot": {"replica": 3},
            "spec": {
                "container": {"image": {"reference": "web"}},
                "volumes": {
                    "own": {"name": "shop_own"},
                    "data": {"name": "data-{{.Task.Slot}}", "external": true},
                },
            },
            "desired": "running"
        }))
        .expect("an assigned task");
        let networks = BTreeMap::new();
        let place = TaskHost {
            node: NodeId::from_bits(2),
            node_name: "alpha",
            networks: &networks,
            files: std::path::Path::new(""),
        };
        let names = external_volumes(TaskId::from_bits(1), &assigned, place);
        assert_eq!(names, BTreeSet::from(["data-3".to_owned()]));

        let directory = tempfile::tempdir().expect("a directory");
        let volumes = Volumes::open(directory.path()).expect("volumes");
        let failure = require_volumes(&volumes, &names).expect_err("it is not there");
        assert_eq!(failure.message, "volume `data-3` is external and is not on this host: create it first");
        assert!(failure.may_heal);
        assert!(volumes.list().is_empty(), "it was made");

        volumes.ensure("data-3", &BTreeMap::new(), None).expect("a volume");
        require_volumes(&volumes, &names).expect("it is there");

        let failure = require_volumes(&volumes, &BTreeSet::from(["../etc".to_owned()])).expect_err("no name");
        assert!(!failure.may_heal, "{}", failure.message);
    }
}
