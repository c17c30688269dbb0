//! Connects running or stopped containers to networks and disconnects them.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use super::Networking;
use crate::container::{
    ContainerConfig, ContainerId, ContainerState, NetworkMode, RecordError, Shim, effective_endpoint, name_client,
    overlay_names,
};
use stack_faults::crash_point;
use stack_network::dns::ServeError;
use stack_network::{AttachError, DEFAULT_NETWORK, Failures, GrantError, NetworkEndpoint, OverlayAccess};

/// An error connecting or disconnecting a container.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("No such container: {id}")]
    Missing { id: ContainerId },
    /// The container is being removed.
    #[error("container {id} is marked for removal and cannot be connected or disconnected to the network")]
    Removing { id: ContainerId },
    /// The container uses the host's network.
    #[error("container cannot be disconnected from host network or connected to host network")]
    Host,
    /// The container's network mode is `none`.
    #[error("container cannot be connected to multiple networks with one of the networks in private (none) mode")]
    Private,
    /// The container shares another container's network.
    #[error(
        "container sharing network namespace with another container or host cannot be connected to any other network"
    )]
    Shared,
    #[error("endpoint with name {name} already exists in network {network}")]
    Connected {
        /// The container's name.
        name: String,
        network: String,
    },
    #[error("container {id} is not connected to network {network}")]
    NotConnected { id: ContainerId, network: String },
    /// An overlay network error.
    #[error(transparent)]
    Between(#[from] GrantError),
    #[error(transparent)]
    Network(#[from] AttachError),
    /// The disconnect was incomplete.
    #[error(transparent)]
    Left(#[from] Failures),
    #[error("could not connect or disconnect container {id}")]
    Record { id: ContainerId, source: RecordError },
    #[error(transparent)]
    Names(#[from] ServeError),
    #[error("container {id}: could not {what}")]
    System {
        id: ContainerId,
        /// The failed operation.
        what: &'static str,
        source: io::Error,
    },
}

impl Networking<'_> {
    /// The hostname that comes with a shared network: this host's, or that of the container that owns the network.
    pub(super) fn hostname_of_network(self, config: &ContainerConfig) -> Option<String> {
        match &config.network_mode {
            NetworkMode::Host => nix::unistd::gethostname().ok()?.into_string().ok(),
            NetworkMode::Container(owner) => {
                let owner = self.engine.slot(owner)?.record();
                Some(crate::container::hostname(&owner.id, &owner.config))
            }
            NetworkMode::Networks | NetworkMode::None => None,
        }
    }

    /// Connects a container to a network persistently, and immediately if it is running.
    ///
    /// # Errors
    /// On failure, its networks are unchanged.
    pub async fn connect(self, id: &ContainerId, endpoint: NetworkEndpoint) -> Result<(), ConnectError> {
        let (engine, task_id) = (self.engine.clone(), id.clone());
        // Use a separate task, so that a cancelled caller does not leave it half done.
        stack_spawn::spawn(async move { engine.networking().connect_now(&task_id, endpoint).await })
            .await
            .unwrap_or_else(|error| Err(interrupted(id, error)))
    }

    async fn connect_now(self, id: &ContainerId, endpoint: NetworkEndpoint) -> Result<(), ConnectError> {
        let slot = self.engine.slot(id).ok_or_else(|| ConnectError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        let before = slot.record();
        check(id, &before.config.network_mode, &slot.current())?;
        if before.config.networks.iter().any(|network| network.name == endpoint.name) {
            let name = before.config.name.clone().unwrap_or_else(|| id.to_string());
            return Err(ConnectError::Connected { name, network: endpoint.name });
        }
        let mut record = (*before).clone();
        record.config.networks.push(endpoint.clone());
        let failed = |source| ConnectError::Record { id: id.clone(), source };
        // After a crash from here on, the container gets the network at its next start.
        self.engine.save(&record).await.map_err(failed)?;
        crash_point!("connect.recorded");
        if let Some(netns) = self.namespace(id, &slot.current())? {
            let joined = self.join(&record, &netns, &endpoint).await;
            if let Err(error) = joined {
                if endpoint.between_hosts {
                    if let Err(left) = self.engine.inner.launcher.leave_overlay(id, &endpoint.name).await {
                        tracing::warn!(container = %id, %left, "could not clean up after a failed connect");
                    }
                } else if let Err(left) =
                    self.engine.networks().disconnect(id.as_str(), Some(&netns), &endpoint.name).await
                {
                    tracing::warn!(container = %id, %left, "could not clean up after a failed connect");
                }
                self.engine.save(&before).await.map_err(failed)?;
                return Err(error);
            }
            crash_point!("connect.joined");
            self.engine.emitter().network(&endpoint.name, endpoint.between_hosts, id, true);
        }
        slot.data.lock().record = Arc::new(record);
        Ok(())
    }

    async fn join(
        self,
        record: &crate::container::Record,
        netns: &File,
        endpoint: &NetworkEndpoint,
    ) -> Result<(), ConnectError> {
        let id = &record.id;
        let launcher = &self.engine.inner.launcher;
        let addresses: Vec<IpAddr> = if endpoint.between_hosts {
            launcher.join_overlay(record, netns, endpoint).await?
        } else {
            launcher
                .networking
                .networks
                .connect(id.as_str(), netns, &effective_endpoint(&record.config, endpoint))
                .await?
                .addresses()
                .collect()
        };
        crash_point!("connect.linked");
        let mut newly_served = false;
        if let Some(client) = name_client(&record.config)
            && !launcher.networking.names.update(id.as_str(), client.clone())
        {
            let mut shim = Shim::connect(&launcher.run_directory(id)).await.map_err(|source| ConnectError::System {
                id: id.clone(),
                what: "reach its shim",
                source,
            })?;
            launcher.serve_names(id, netns, client, &mut shim).await?;
            newly_served = true;
        }
        launcher.fill_joined(record, &addresses, newly_served).map_err(|source| ConnectError::System {
            id: id.clone(),
            what: "write its network files",
            source,
        })
    }

    /// Disconnects a container from a network persistently, and immediately if it is running.
    ///
    /// # Errors
    /// Fails if that is not allowed, or with all teardown steps that failed.
    pub async fn disconnect(self, id: &ContainerId, network: &str) -> Result<(), ConnectError> {
        let (engine, task_id, network) = (self.engine.clone(), id.clone(), network.to_owned());
        stack_spawn::spawn(async move { engine.networking().disconnect_now(&task_id, &network).await })
            .await
            .unwrap_or_else(|error| Err(interrupted(id, error)))
    }

    async fn disconnect_now(self, id: &ContainerId, network: &str) -> Result<(), ConnectError> {
        let slot = self.engine.slot(id).ok_or_else(|| ConnectError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        let mut record = (*slot.record()).clone();
        let not_connected = || ConnectError::NotConnected { id: id.clone(), network: network.to_owned() };
        match (&record.config.network_mode, network) {
            (NetworkMode::Host, "host") => return Err(ConnectError::Host),
            (NetworkMode::Networks, _) => {}
            (NetworkMode::Host | NetworkMode::None | NetworkMode::Container(_), _) => return Err(not_connected()),
        }
        let overlay = record.config.networks.iter().any(|endpoint| endpoint.name == network && endpoint.between_hosts);
        let count = record.config.networks.len();
        record.config.networks.retain(|endpoint| endpoint.name != network);
        if record.config.networks.len() == count {
            return Err(not_connected());
        }
        self.engine.save(&record).await.map_err(|source| ConnectError::Record { id: id.clone(), source })?;
        slot.data.lock().record = Arc::new(record.clone());
        crash_point!("disconnect.recorded");
        let Some(netns) = self.namespace(id, &slot.current())? else { return Ok(()) };
        let launcher = &self.engine.inner.launcher;
        let attached = launcher.networking.networks.attachment(id.as_str()).unwrap_or_default();
        let gone = attached.endpoints.iter().find(|endpoint| endpoint.network == network).cloned();
        let gone: Option<Vec<IpAddr>> = if overlay {
            Some(launcher.leave_overlay(id, network).await?)
        } else {
            launcher.networking.networks.disconnect(id.as_str(), Some(&netns), network).await?;
            gone.map(|endpoint| endpoint.addresses().collect())
        };
        crash_point!("disconnect.left");
        // A container that left its last network with DNS keeps its server, which then has no local names.
        launcher.networking.names.update(id.as_str(), name_client(&record.config).unwrap_or_default());
        let Some(gone) = gone else { return Ok(()) };
        self.engine.emitter().network(network, overlay, id, false);
        launcher.forget_addresses(id, &gone).map_err(|source| ConnectError::System {
            id: id.clone(),
            what: "write its network files",
            source,
        })
    }

    /// Completes changes that a crash interrupted, so that a running container is on exactly the networks in its
    /// record.
    pub(super) async fn settle(self, record: &crate::container::Record, pid: i32) -> Vec<String> {
        let config = &record.config;
        if config.network_mode != NetworkMode::Networks || !config.overlays.is_empty() {
            return Vec::new();
        }
        let Ok(netns) = File::open(format!("/proc/{pid}/ns/net")) else { return Vec::new() };
        let (id, networks) = (record.id.as_str(), self.engine.networks());
        let mut failures = Vec::new();
        // Records from older engines have no names, and a crash may have interrupted a rename.
        let renamed = networks.rename(id, config.name.as_deref().unwrap_or(id));
        failures.extend(renamed.err().map(|error| stack_faults::full_text(&error)));
        let between_alone = config.networks.iter().all(|endpoint| endpoint.between_hosts);
        let requested = |name: &str| {
            // The default network publishes the ports of a container that is only on overlay networks.
            config.networks.iter().any(|endpoint| endpoint.name == name) || (between_alone && name == DEFAULT_NETWORK)
        };
        let mut gone = match networks.without_links(id, &netns) {
            Ok(names) => names,
            Err(error) => {
                failures.push(stack_faults::full_text(&error));
                Vec::new()
            }
        };
        let attached = networks.attachment(id).unwrap_or_default().endpoints;
        gone.extend(attached.into_iter().map(|endpoint| endpoint.network).filter(|name| !requested(name)));
        for name in gone {
            failures.extend(networks.disconnect(id, Some(&netns), &name).await.err().map(|error| error.to_string()));
        }
        let attached = networks.attachment(id).unwrap_or_default().endpoints;
        // The overlay address allocator is not available yet at daemon start. Interrupted overlay changes take effect
        // at the container's next start.
        for endpoint in config.networks.iter().filter(|endpoint| !endpoint.between_hosts) {
            if attached.iter().all(|found| found.network != endpoint.name)
                && let Err(error) = self.join(record, &netns, endpoint).await
            {
                failures.push(stack_faults::full_text(&error));
            }
        }
        let routed = networks.restore_default_route(id, &netns).await;
        failures.extend(routed.err().map(|error| stack_faults::full_text(&error)));
        failures
    }

    /// Enables overlay networks for containers, once this host has joined a cluster.
    pub fn apply_overlay(self, overlay: Arc<dyn OverlayAccess>) {
        *self.engine.inner.launcher.networking.access.lock() = Some(overlay);
    }

    /// Called when this host leaves its cluster: drops its overlay networks and image peers.
    pub fn leave_cluster(self) {
        *self.engine.inner.launcher.networking.access.lock() = None;
        self.engine.images().stop_sharing();
    }

    /// The running standalone containers on overlay networks, each with its names and those networks.
    #[must_use]
    pub fn standalone_containers(self) -> Vec<(String, Vec<String>, Vec<NetworkEndpoint>)> {
        let slots: Vec<Arc<super::Slot>> = self.engine.inner.containers.lock().values().cloned().collect();
        let mut standalone = Vec::new();
        for slot in slots {
            let record = slot.record();
            let attached = self.engine.networks().attachment(record.id.as_str()).unwrap_or_default();
            let endpoints = attached.between.iter().map(|endpoint| {
                let asked = record.config.networks.iter().find(|asked| asked.name == endpoint.network);
                NetworkEndpoint { name: endpoint.network.clone(), ..asked.cloned().unwrap_or_default() }
            });
            let endpoints: Vec<NetworkEndpoint> = endpoints.collect();
            if !endpoints.is_empty() {
                standalone.push((record.id.to_string(), overlay_names(&record), endpoints));
            }
        }
        standalone
    }

    /// Reports a container's new names to the cluster.
    pub(super) fn update_standalone_names(self, id: &ContainerId, record: &crate::container::Record) {
        let attached = self.engine.networks().attachment(id.as_str()).unwrap_or_default().between;
        let is_on = |endpoint: &&NetworkEndpoint| attached.iter().any(|found| found.network == endpoint.name);
        let endpoints: Vec<NetworkEndpoint> = record.config.networks.iter().filter(is_on).cloned().collect();
        if let Some(overlay) = self.engine.inner.launcher.networking.access()
            && !endpoints.is_empty()
        {
            overlay.rename(id.as_str(), &overlay_names(record), &endpoints);
        }
    }

    /// A running container's network namespace.
    fn namespace(self, id: &ContainerId, state: &ContainerState) -> Result<Option<File>, ConnectError> {
        let ContainerState::Running { pid, .. } = state else { return Ok(None) };
        match File::open(format!("/proc/{pid}/ns/net")) {
            Ok(netns) => Ok(Some(netns)),
            // The container has exited, and its supervisor is about to detect that.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ConnectError::System { id: id.clone(), what: "open its network namespace", source }),
        }
    }
}

fn check(id: &ContainerId, mode: &NetworkMode, state: &ContainerState) -> Result<(), ConnectError> {
    if *state == ContainerState::Removing {
        return Err(ConnectError::Removing { id: id.clone() });
    }
    match mode {
        NetworkMode::Networks => Ok(()),
        NetworkMode::Host => Err(ConnectError::Host),
        NetworkMode::None => Err(ConnectError::Private),
        NetworkMode::Container(_) => Err(ConnectError::Shared),
    }
}

fn interrupted(id: &ContainerId, error: tokio::task::JoinError) -> ConnectError {
    ConnectError::System { id: id.clone(), what: "complete the change", source: io::Error::other(error) }
}
