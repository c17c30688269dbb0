//! This host's networks: their state, and its reconciliation with the kernel.
//!
//! A container's addresses and ports are allocated under a short-lived lock and saved before the kernel is changed, so
//! a crash leaves a record to clean up from. The ruleset is computed from the whole state, so one caller applies the
//! changes of all concurrent callers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest as _, Sha256};
use stack_netlink::nftables::Table;

use super::DEFAULT_NETWORK;
use super::errors::{AttachError, Failure, Failures, NetworkError, OpenError, all_or};
use super::events::{ChangedNetwork, EventEmitter, NetworkChange, NetworkListener};
use super::firewall_repair::flush_stale_udp_flows;
use super::forwarding::{self, ClosedLinks};
use super::ipam::{check_network_name, check_request};
use super::kernel::{self, KernelError, LinkPlan, Rules};
use super::loopback::{self, LoopbackRelays};
use super::names;
use super::ports;
use super::records::Records;
use super::request::{
    Attachment, ContainerRecord, Endpoint, NetworkConfig, NetworkRecord, NetworkRequest, NetworkSettings,
    NetworkStatus, NetworkTemplate,
};
use super::reservation::Reservations;
use super::ruleset::ruleset;
use crate::dns::{Directory, Layer};
use stack_faults::crash_point;
use stack_oci::Protocol;

/// Bridge MTU in bytes on a host without a default route.
const DEFAULT_MTU: u32 = 1500;
/// Maximum bridge MTU in bytes.
const MAX_MTU: u32 = 65_535;

/// The networks of this host.
#[derive(Debug)]
pub struct Networks {
    pub(super) config: NetworkConfig,
    pub(super) records: Records,
    state: Mutex<State>,
    /// Held while a network is created or removed, so that two callers cannot choose the same subnet.
    pub(super) topology_lock: tokio::sync::Mutex<()>,
    /// The ruleset currently in the kernel.
    applied: tokio::sync::Mutex<Option<Table>>,
    /// The links from which the host must not forward. Set by [`Networks::adopt`].
    pub(super) closed: OnceLock<ClosedLinks>,
    /// Relays for published loopback ports that NAT cannot forward.
    relays: LoopbackRelays,
    /// The DNS directory that container names are published in, once set.
    directory: OnceLock<Arc<Directory>>,
    pub(super) emitter: EventEmitter,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) networks: BTreeMap<String, NetworkRecord>,
    pub(super) containers: BTreeMap<String, Entry>,
    pub(super) templates: BTreeMap<String, NetworkTemplate>,
    /// The most recently allocated address, by subnet.
    pub(super) last: BTreeMap<IpNet, IpAddr>,
    pub(super) reservations: Reservations,
    /// The ports that the routing mesh forwards to other hosts.
    pub(super) mesh: BTreeSet<ports::HostPort>,
    warnings: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) record: ContainerRecord,
    /// The container's links exist, so its ports can be served.
    pub(super) linked: bool,
}

/// The result of adopting the containers after a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Adopted {
    /// Recorded containers that no longer exist.
    pub forgotten: Vec<String>,
    /// Recorded containers that are still running.
    pub kept: Vec<String>,
}

impl Networks {
    /// Loads the records under `root`. Does not touch the kernel before [`Networks::adopt`].
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the records cannot be read.
    pub async fn open(root: &Path, config: NetworkConfig) -> Result<Self, OpenError> {
        config.check()?;
        let records = Records::open(root)?;
        let remembered = records.load()?;
        let mut state = State { warnings: remembered.warnings, ..State::default() };
        for mut network in remembered.networks {
            if network.id.is_empty() {
                network.id = derived_id(&network.name);
            }
            state.networks.insert(network.name.clone(), network);
        }
        for template in remembered.templates {
            state.templates.insert(template.name.clone(), template);
        }
        for record in remembered.containers {
            state.containers.insert(record.id.clone(), Entry { record, linked: true });
        }
        for warning in &state.warnings {
            tracing::warn!("{warning}");
        }
        Ok(Self {
            config,
            records,
            state: Mutex::new(state),
            topology_lock: tokio::sync::Mutex::default(),
            applied: tokio::sync::Mutex::default(),
            closed: OnceLock::new(),
            relays: LoopbackRelays::default(),
            directory: OnceLock::new(),
            emitter: EventEmitter::default(),
        })
    }

    /// Sets the listener for network creation and removal events.
    pub fn set_listener(&self, listener: Arc<dyn NetworkListener>) {
        // Only the first listener is registered.
        let _ = self.emitter.0.set(listener);
    }

    /// A network's id and driver name.
    #[must_use]
    pub fn id_and_driver(&self, name: &str) -> Option<(String, &'static str)> {
        self.lock().networks.get(name).map(|network| (network.id.clone(), network.settings.driver.as_str()))
    }

    /// Whether a network is a host bridge, so that the host is directly connected to its containers.
    #[must_use]
    pub fn is_bridge(&self, name: &str) -> bool {
        self.lock().is_bridge(name)
    }

    pub(super) fn emit(&self, network: &NetworkRecord, change: NetworkChange) {
        // The default network always appears to exist, so it has no events.
        if network.name != DEFAULT_NETWORK {
            let (id, name) = (network.id.clone(), network.name.clone());
            let driver = network.settings.driver.as_str();
            self.emitter.emit(|| ChangedNetwork { id, name, driver, change });
        }
    }

    /// Publishes the names of containers in this directory from now on. Only the first call has an effect.
    pub fn publish_in(&self, directory: Arc<Directory>) {
        if self.directory.set(directory).is_ok() {
            self.publish();
        }
    }

    /// Publishes the current names.
    pub(super) fn publish(&self) {
        let Some(directory) = self.directory.get() else { return };
        // Under the lock, so that an older state is never published after a newer one.
        let state = self.lock();
        let containers: Vec<&ContainerRecord> = state.containers.values().map(|entry| &entry.record).collect();
        directory.replace(Layer::Host, names::names(state.networks.values(), &containers));
    }

    /// Warnings for the operator: unreadable records, ports taken by other processes, blocking firewalls.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.lock().warnings.clone()
    }

    #[must_use]
    pub fn link_prefix(&self) -> &str {
        &self.config.prefix
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn warn(&self, warning: String) {
        tracing::warn!("{warning}");
        let mut state = self.lock();
        if !state.warnings.contains(&warning) {
            state.warnings.push(warning);
        }
    }

    /// Sets up a container's interfaces, addresses, routes and published ports, creating the default network if needed.
    /// `netns` is its network namespace, e.g. an open `/proc/PID/ns/net`. A caller that cancels this must call
    /// [`Networks::detach`].
    ///
    /// # Errors
    /// On failure, partial work is rolled back.
    pub async fn attach(&self, id: &str, netns: &File, request: &NetworkRequest) -> Result<Attachment, AttachError> {
        check_request(id, request)?;
        let kernel_rejected = |source| AttachError::Kernel { id: id.to_owned(), source };
        {
            let inside = kernel::open_in(netns).map_err(kernel_rejected)?;
            kernel::loopback_up(&inside).map_err(kernel_rejected)?;
        }
        let mut on = Vec::new();
        for network in &request.networks {
            on.push(self.usable_network(&network.name).await?);
        }
        let record = self.decide(id, request)?;
        crash_point!("attach.recorded");
        self.publish();
        let made = self.make_links(&record, netns, &on).await;
        let made = match made {
            Ok(()) => {
                if let Some(entry) = self.lock().containers.get_mut(id) {
                    entry.linked = true;
                }
                self.apply().await
            }
            Err(error) => Err(error),
        };
        if let Err(source) = made {
            self.delete_children(&record, netns);
            if let Err(failures) = self.detach(id).await {
                tracing::warn!(%failures, id, "could not clean up after a failed container attach");
            }
            return Err(AttachError::Kernel { id: id.to_owned(), source });
        }
        Ok(record.attachment)
    }

    /// Allocates and reserves addresses and ports, and saves the record.
    fn decide(&self, id: &str, request: &NetworkRequest) -> Result<ContainerRecord, AttachError> {
        let mut state = self.lock();
        if state.containers.contains_key(id) {
            return Err(AttachError::AlreadyAttached { id: id.to_owned() });
        }
        let mut record = ContainerRecord {
            id: id.to_owned(),
            hostname: request.hostname.clone(),
            name: request.name.clone(),
            attachment: Attachment { between: request.between.clone(), ..Attachment::default() },
            links: Vec::new(),
            sysctls: Vec::new(),
            aliases: request.networks.iter().map(|network| network.aliases.clone()).collect(),
            ready: true,
        };
        for network in &request.networks {
            let given = record.attachment.endpoints.iter().map(|endpoint| endpoint.interface.as_str());
            let asked = request.networks.iter().filter_map(|network| network.interface.as_deref());
            let interface = network.interface_beside(&given.chain(asked).collect::<Vec<_>>());
            let endpoint = state.choose_endpoint(id, network, interface)?;
            record.links.push(state.host_link(&self.config.prefix, &endpoint, &record.links)?);
            state.record_allocated(&endpoint);
            record.attachment.endpoints.push(endpoint);
            record.sysctls.push(network.sysctls.clone());
        }
        let desired = state.resolve_ports(&record, &request.ports)?;
        ports::check(
            &desired,
            record.attachment.endpoints.is_empty(),
            state.containers.values().map(|entry| &entry.record),
        )?;
        if !record.attachment.endpoints.is_empty() {
            ports::check_mesh(&desired, &state.mesh)?;
        }
        let held = state.hold_ports(desired).and_then(|ports| {
            record.attachment.ports = ports;
            self.records.put_container(&record).map_err(|source| AttachError::Record { id: id.to_owned(), source })
        });
        if let Err(error) = held {
            state.release_ports();
            return Err(error);
        }
        state.containers.insert(id.to_owned(), Entry { record: record.clone(), linked: false });
        Ok(record)
    }

    async fn make_links(&self, record: &ContainerRecord, netns: &File, on: &[u32]) -> Result<(), KernelError> {
        let endpoints = record.attachment.endpoints.iter().zip(&record.links).zip(on);
        for (index, ((endpoint, link), &on)) in endpoints.enumerate() {
            let Some(plan) = self.link_plan(record, index) else { continue };
            if plan.driver.is_bridge() {
                kernel::make_link(netns, &plan, on)?;
                crash_point!("attach.linked");
                kernel::join_bridge(link, on, self.is_isolated(&endpoint.network))?;
                crash_point!("attach.bridged");
            } else {
                kernel::make_child(netns, &plan, on).await?;
                crash_point!("attach.child");
            }
        }
        Ok(())
    }

    /// Removes the container's links that have no host side.
    fn delete_children(&self, record: &ContainerRecord, netns: &File) {
        let endpoints = record.attachment.endpoints.iter().zip(&record.links);
        for (endpoint, _) in endpoints.filter(|(_, link)| link.is_empty()) {
            if let Err(left) = kernel::delete_child(netns, &endpoint.interface) {
                tracing::warn!(%left, id = record.id, "could not clean up after a failed container attach");
            }
        }
    }

    pub(super) fn is_isolated(&self, network: &str) -> bool {
        self.lock().networks.get(network).is_some_and(|network| network.settings.isolated)
    }

    /// The link to create for one of a container's interfaces.
    pub(super) fn link_plan(&self, record: &ContainerRecord, index: usize) -> Option<LinkPlan> {
        let endpoint = record.attachment.endpoints.get(index)?;
        let settings = self.lock().networks.get(&endpoint.network).map(|network| network.settings.clone());
        let NetworkSettings { driver, mtu, .. } = settings.unwrap_or_default();
        let leads = |leading: Option<&Endpoint>| leading.is_some_and(|leading| leading.network == endpoint.network);
        let leads4 = leads(record.attachment.primary4().map(|(leading, _)| leading));
        let leads6 = leads(record.attachment.primary6().map(|(leading, _)| leading));
        let file = |name: &str| format!("net/{}", name.replace('.', "/").replace("IFNAME", &endpoint.interface));
        let sysctls = record.sysctls.get(index).into_iter().flatten();
        let route4 = endpoint.gateway.filter(|_| leads4).map(|gateway| endpoint.default_route(gateway.into()));
        let route6 = endpoint.ipv6.filter(|_| leads6).map(|part| endpoint.default_route(part.gateway.into()));
        Some(LinkPlan {
            driver,
            host: record.links.get(index)?.clone(),
            interface: endpoint.interface.clone(),
            ipv4: endpoint.address,
            mac: endpoint.mac.parse().ok(),
            sysctls: sysctls.map(|(name, value)| (file(name), value.clone())).collect(),
            ipv6: endpoint.ipv6.map(|part| part.net),
            link_local: endpoint.link_local.clone(),
            routes: [route4, route6].into_iter().flatten().collect(),
            mtu,
        })
    }

    /// Whether a network has external connectivity in this address family. A network that does not exist yet is assumed
    /// to have it for IPv4.
    #[must_use]
    pub fn has_external_route(&self, name: &str, is_ipv6: bool) -> bool {
        let state = self.lock();
        let Some(network) = state.networks.get(name) else { return !is_ipv6 };
        let has_family = if is_ipv6 { network.ipv6.is_some() } else { network.subnet.is_some() };
        has_family && !network.is_internal()
    }

    /// Detaches a container from its networks: removes its published ports, then its links, then its record.
    /// Idempotent.
    ///
    /// # Errors
    /// Returns all failures. The record is kept so that the call can be retried.
    pub async fn detach(&self, id: &str) -> Result<(), Failures> {
        let Some(record) = self.lock().containers.get_mut(id).map(|entry| {
            entry.linked = false;
            entry.record.clone()
        }) else {
            return Ok(());
        };
        let mut failures: Vec<Failure> = Vec::new();
        failures.extend(self.apply().await.err().map(Failure::from));
        crash_point!("detach.unruled");
        for link in record.host_links() {
            failures.extend(kernel::delete_link(link).err().map(Failure::from));
        }
        for (_, address) in record.serving().filter(|_| !record.attachment.ports.is_empty()) {
            failures.extend(kernel::flush_flows_to(address).err().map(Failure::from));
        }
        crash_point!("detach.unlinked");
        if failures.is_empty() {
            match self.records.remove_container(id) {
                Ok(()) => {
                    crash_point!("detach.forgotten");
                    let mut state = self.lock();
                    state.containers.remove(id);
                    state.release_ports();
                }
                Err(error) => failures.push(error.into()),
            }
            self.publish();
        }
        all_or(|| format!("could not detach container {id} from its networks"), failures)
    }

    /// Sets whether a container receives new connections on its published ports. Existing connections are unaffected.
    /// Does nothing if the container is not attached.
    pub async fn set_ready(&self, id: &str, ready: bool) -> Result<(), Failures> {
        let changed = {
            let mut state = self.lock();
            match state.containers.get_mut(id) {
                Some(entry) if entry.record.ready != ready => {
                    entry.record.ready = ready;
                    Some(entry.record.clone())
                }
                _ => None,
            }
        };
        let Some(record) = changed else { return Ok(()) };
        let mut failures: Vec<Failure> = Vec::new();
        failures.extend(self.apply().await.err().map(Failure::from));
        failures.extend(self.records.put_container(&record).err().map(Failure::from));
        all_or(|| format!("could not set the readiness of container {id}"), failures)
    }

    /// Creates a network unless it exists.
    pub async fn create_network(&self, name: &str) -> Result<NetworkRecord, NetworkError> {
        self.ensure_network(name).await?;
        let known = self.lock().networks.get(name).cloned();
        known.ok_or_else(|| NetworkError::Name { name: name.to_owned() })
    }

    /// The index of the host link that a container's link attaches to.
    pub(super) async fn usable_network(&self, name: &str) -> Result<u32, NetworkError> {
        check_network_name(name)?;
        if name != DEFAULT_NETWORK && !self.lock().networks.contains_key(name) {
            return Err(NetworkError::Missing { name: name.to_owned() });
        }
        self.ensure_network(name).await
    }

    /// Ensures that a network exists, and returns the index of its bridge or parent.
    async fn ensure_network(&self, name: &str) -> Result<u32, NetworkError> {
        let kernel_rejected = |source| NetworkError::Kernel { name: name.to_owned(), source };
        let known = self.lock().networks.get(name).cloned();
        if let Some(network) = known {
            if let Some(index) = kernel::link_index(&network.link).map_err(kernel_rejected)? {
                return Ok(index);
            }
            return self.make_host_link(&network).await;
        }
        let _shaping = self.topology_lock.lock().await;
        let known = self.lock().networks.get(name).cloned();
        let network = match known {
            Some(network) => network,
            None => self.decide_network(name, derived_id(name), &NetworkSettings::default())?,
        };
        self.make_host_link(&network).await
    }

    /// Creates a network's bridge or parent.
    pub(super) async fn make_host_link(&self, network: &NetworkRecord) -> Result<u32, NetworkError> {
        if network.settings.driver.is_bridge() { self.make_bridge(network).await } else { self.make_parent(network) }
    }

    async fn make_bridge(&self, network: &NetworkRecord) -> Result<u32, NetworkError> {
        let name = &network.name;
        let setting = |source| NetworkError::Setting { name: name.clone(), source };
        let kernel_rejected = |source| NetworkError::Kernel { name: name.clone(), source };
        if network.subnet.is_some() {
            forwarding::enable_forwarding().map_err(setting)?;
        }
        let mtu = match network.settings.mtu.or(self.config.mtu) {
            Some(mtu) => mtu,
            None => kernel::default_route_mtu().map_err(kernel_rejected)?.map_or(DEFAULT_MTU, |mtu| mtu.min(MAX_MTU)),
        };
        let index = kernel::ensure_bridge(network, mtu).map_err(kernel_rejected)?;
        crash_point!("network.link");
        if network.subnet.is_some() {
            forwarding::route_loopback(&network.link).map_err(setting)?;
        }
        if let Some(part) = network.ipv6 {
            forwarding::enable_ipv6(&network.link).map_err(setting)?;
            if network.has_bridge_address(true) {
                kernel::assign_address6(&network.link, index, part).map_err(kernel_rejected)?;
            }
        }
        self.apply().await.map_err(kernel_rejected)?;
        crash_point!("network.ruled");
        self.open_firewalls().map_err(kernel_rejected)?;
        Ok(index)
    }

    /// Allows our bridges through the host's firewalls, and warns if that is not possible.
    pub(super) fn open_firewalls(&self) -> Result<(), KernelError> {
        let (bridges, bridges6): (Vec<String>, Vec<String>) = {
            let state = self.lock();
            let named = |network: &NetworkRecord| network.link.clone();
            let with_ipv4 = state.bridges().filter(|network| network.subnet.is_some());
            let with_ipv6 = state.bridges().filter(|network| network.ipv6.is_some());
            (with_ipv4.map(named).collect(), with_ipv6.map(named).collect())
        };
        let links = kernel::OwnLinks { bridges: &bridges, bridges6: &bridges6, tunnels: &[] };
        for warning in kernel::open_firewalls(&self.config.table, links)? {
            self.warn(warning);
        }
        Ok(())
    }

    /// Removes a network. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails if containers are attached to it or a step fails.
    pub async fn remove_network(&self, name: &str) -> Result<(), NetworkError> {
        let _shaping = self.topology_lock.lock().await;
        let network = {
            let mut state = self.lock();
            let count = state.on_network(name).count();
            if count > 0 {
                return Err(NetworkError::InUse { name: name.to_owned(), count });
            }
            match state.networks.remove(name) {
                Some(network) => network,
                None => return Ok(()),
            }
        };
        let removed = async {
            self.apply().await.map_err(|source| NetworkError::Kernel { name: name.to_owned(), source })?;
            self.open_firewalls().map_err(|source| NetworkError::Kernel { name: name.to_owned(), source })?;
            crash_point!("network.unruled");
            if !network.settings.driver.is_bridge() {
                self.release_parent(&network)?;
            } else if !network.found_bridge {
                kernel::delete_link(&network.link)
                    .map_err(|source| NetworkError::Kernel { name: name.to_owned(), source })?;
            }
            crash_point!("network.unlinked");
            self.records
                .remove_network(&network)
                .map_err(|source| NetworkError::Record { name: name.to_owned(), source })
        }
        .await;
        match &removed {
            Ok(()) => {
                crash_point!("network.forgotten");
                self.emit(&network, NetworkChange::Removed);
            }
            Err(_) => drop(self.lock().networks.insert(name.to_owned(), network)),
        }
        self.publish();
        removed
    }

    /// Every network with the containers on it.
    #[must_use]
    pub fn list(&self) -> Vec<NetworkStatus> {
        let state = self.lock();
        state
            .networks
            .values()
            .map(|network| NetworkStatus {
                network: network.clone(),
                containers: state.on_network(&network.name).cloned().collect(),
            })
            .collect()
    }

    /// All networks, without their containers.
    #[must_use]
    pub fn records(&self) -> Vec<NetworkRecord> {
        self.lock().networks.values().cloned().collect()
    }

    /// The desired ruleset in `nft` syntax, for debugging.
    #[must_use]
    pub fn ruleset_text(&self) -> String {
        let (networks, containers) = self.served();
        ruleset(&self.config.table, &networks, &containers, &self.relays.ports(), self.closed()).to_string()
    }

    /// A container's addresses and ports, if it is attached.
    #[must_use]
    pub fn attachment(&self, id: &str) -> Option<Attachment> {
        self.lock().containers.get(id).map(|entry| entry.record.attachment.clone())
    }

    /// Recovers after `stackd` starts: drops the containers that are not in `live`, keeps the addresses and ports of
    /// the others, removes orphaned links, and repairs what is missing.
    ///
    /// # Errors
    /// Continues past failures and returns them all.
    pub async fn adopt(&self, live: &[String]) -> Result<Adopted, Failures> {
        let live: BTreeSet<&str> = live.iter().map(String::as_str).collect();
        let remembered: Vec<String> = self.lock().containers.keys().cloned().collect();
        let mut failures: Vec<Failure> = Vec::new();
        self.close_links();
        // Apply the rules before enabling forwarding.
        failures.extend(self.apply().await.err().map(Failure::from));
        let mut adopted = Adopted::default();
        for id in remembered {
            if live.contains(id.as_str()) {
                adopted.kept.push(id);
            } else {
                match self.detach(&id).await {
                    Ok(()) => {}
                    Err(error) => failures.extend(error.failures),
                }
                adopted.forgotten.push(id);
            }
        }
        let lost: Vec<String> = {
            let mut state = self.lock();
            let held = ports::held(state.containers.values().map(|entry| &entry.record));
            held.into_iter()
                .filter_map(|port| state.reservations.hold(port).err())
                .map(|error| error.to_string())
                .collect()
        };
        for reason in lost {
            self.warn(format!("could not reserve a published port again: {reason}"));
        }
        failures.extend(self.remove_orphaned_links());
        let (networks, containers) = self.served();
        let relayed: BTreeSet<u16> = loopback::wanted(&networks, &containers)
            .into_keys()
            .filter(|at| at.protocol == Protocol::Udp)
            .map(|at| at.port)
            .collect();
        if !relayed.is_empty() {
            failures.extend(kernel::flush_relayed_flows(&relayed).err().map(Failure::from));
        }
        failures.extend(self.reconcile().await.err().into_iter().flat_map(|error| error.failures));
        all_or(|| "could not restore all networks".to_owned(), failures)?;
        Ok(adopted)
    }

    /// Removes links that have our prefix but no record.
    fn remove_orphaned_links(&self) -> Vec<Failure> {
        let known: BTreeSet<String> = {
            let state = self.lock();
            let links = state.networks.values().map(|network| network.link.clone());
            links.chain(state.containers.values().flat_map(|entry| entry.record.links.clone())).collect()
        };
        let mut failures = Vec::new();
        match kernel::own_links(&self.config.prefix) {
            Ok(links) => {
                for link in links.iter().filter(|link| !known.contains(*link)) {
                    failures.extend(kernel::delete_link(link).err().map(Failure::from));
                }
            }
            Err(error) => failures.push(error.into()),
        }
        failures
    }

    /// Reconciles the kernel with the records: sysctls, bridges, their links, and the ruleset.
    ///
    /// # Errors
    /// Continues past failures and returns them all.
    pub async fn reconcile(&self) -> Result<(), Failures> {
        let mut failures: Vec<Failure> = Vec::new();
        let networks: Vec<NetworkRecord> = self.lock().networks.values().cloned().collect();
        for network in &networks {
            match self.make_host_link(network).await {
                Ok(index) => {
                    let links: Vec<String> = self.lock().links_on(&network.name);
                    for link in links {
                        match kernel::join_bridge(&link, index, network.settings.isolated) {
                            Ok(()) => {}
                            Err(error) => failures.push(error.into()),
                        }
                    }
                }
                Err(error) => failures.push(error.into()),
            }
        }
        failures.extend(self.repair().await.err().map(Failure::from));
        all_or(|| "could not repair all networks".to_owned(), failures)
    }

    /// The bridges, and the containers whose links exist.
    fn served(&self) -> (Vec<NetworkRecord>, Vec<ContainerRecord>) {
        let state = self.lock();
        let linked = state.containers.values().filter(|entry| entry.linked);
        (state.bridges().cloned().collect(), linked.map(|entry| entry.record.clone()).collect())
    }

    /// Builds the desired ruleset and sets up the relays that it redirects to. The caller holds `applied`.
    fn wanted(&self) -> Table {
        let (networks, containers) = self.served();
        let (relays, failures) = self.relays.arrange(loopback::wanted(&networks, &containers));
        for (at, error) in failures {
            self.warn(format!(
                "the published port {}/{} is unreachable from this host: could not start a relay: {error}",
                ports::at(at.address, at.port),
                at.protocol
            ));
        }
        ruleset(&self.config.table, &networks, &containers, &relays, self.closed())
    }

    /// Applies the ruleset unless it is up to date. Callers that queued behind another find their change already
    /// applied.
    pub(super) async fn apply(&self) -> Result<(), KernelError> {
        let mut applied = self.applied.lock().await;
        let desired = self.wanted();
        if applied.as_ref() == Some(&desired) {
            return Ok(());
        }
        // The kernel's ruleset is unknown until the request succeeds.
        let present = applied.take();
        Rules::open(None)?.apply(present.as_ref(), &desired)?;
        flush_stale_udp_flows(present.as_ref(), &desired).await;
        *applied = Some(desired);
        Ok(())
    }

    /// Restores the ruleset if another process changed it. Returns whether it did.
    pub(super) async fn repair(&self) -> Result<bool, KernelError> {
        let mut applied = self.applied.lock().await;
        let desired = self.wanted();
        if applied.as_ref() == Some(&desired) && Rules::open(None)?.has_all(&desired)? {
            return Ok(false);
        }
        *applied = None;
        Rules::open(None)?.apply(None, &desired)?;
        flush_stale_udp_flows(None, &desired).await;
        *applied = Some(desired);
        Ok(true)
    }

    /// Removes every link, rule and record of this engine's networks, including those of containers.
    ///
    /// # Errors
    /// Continues past failures and returns them all.
    pub async fn remove_all(&self) -> Result<(), Failures> {
        let _shaping = self.topology_lock.lock().await;
        let mut applied = self.applied.lock().await;
        let mut failures: Vec<Failure> = Vec::new();
        *applied = None;
        self.relays.end();
        let removed = Rules::open(None).and_then(|rules| rules.remove(&self.config.table));
        failures.extend(removed.err().map(Failure::from));
        failures.extend(kernel::close_firewalls(&self.config.table).err().map(Failure::from));
        match kernel::own_links(&self.config.prefix) {
            Ok(links) => {
                for link in links {
                    failures.extend(kernel::delete_link(&link).err().map(Failure::from));
                }
            }
            Err(error) => failures.push(error.into()),
        }
        let (networks, containers): (Vec<NetworkRecord>, Vec<String>) = {
            let mut state = self.lock();
            let networks = std::mem::take(&mut state.networks).into_values().collect();
            let containers = std::mem::take(&mut state.containers).into_keys().collect();
            state.release_ports();
            (networks, containers)
        };
        let templates = std::mem::take(&mut self.lock().templates);
        for template in templates.values() {
            failures.extend(self.records.remove_template(template).err().map(Failure::from));
        }
        for network in networks {
            // Links with our prefix were already removed.
            if network.made_parent || (network.settings.bridge.is_some() && !network.found_bridge) {
                failures.extend(kernel::delete_link(&network.link).err().map(Failure::from));
            }
            failures.extend(self.records.remove_network(&network).err().map(Failure::from));
        }
        for id in containers {
            failures.extend(self.records.remove_container(&id).err().map(Failure::from));
        }
        all_or(|| "could not remove all networks".to_owned(), failures)
    }
}

/// The id of an implicitly created network, derived from its name.
fn derived_id(name: &str) -> String {
    hex::encode(Sha256::digest(format!("network\0{name}")))
}

pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl State {
    pub(super) fn bridges(&self) -> impl Iterator<Item = &NetworkRecord> {
        self.networks.values().filter(|network| network.settings.driver.is_bridge())
    }

    pub(super) fn on_network<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ContainerRecord> {
        self.containers
            .values()
            .map(|entry| &entry.record)
            .filter(move |record| record.attachment.endpoints.iter().any(|endpoint| endpoint.network == name))
    }

    fn links_on(&self, network: &str) -> Vec<String> {
        let linked = self.containers.values().filter(|entry| entry.linked);
        linked
            .flat_map(|entry| entry.record.attachment.endpoints.iter().zip(&entry.record.links))
            .filter(|(endpoint, link)| endpoint.network == network && !link.is_empty())
            .map(|(_, link)| link.clone())
            .collect()
    }
}
