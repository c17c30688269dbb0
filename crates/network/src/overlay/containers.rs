//! Connects containers to overlay networks and disconnects them.
//!
//! An operation on one container waits neither for other containers nor for the periodic host check, unless it reuses a
//! released address. The check skips interfaces with operations in progress.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use stack_netlink::nftables::Table;

use super::difference::Step;
use super::errors::{OverlayAttachError, OverlayFailure, OverlayFailures};
use super::kernel::{self, Links, Tracked};
use super::names;
use super::overlay_networks::{Overlay, Trigger};
use super::released::ReleasedAddresses;
use super::request::{OverlayEndpoint, OverlayNetwork, Overlays, link_address};
use super::services::{StaleFlows, forgotten, service_table};
use super::state::{PortFlags, port_name};
use crate::KernelError;
use crate::kernel::{Rules, loopback_up, open_in, refused as kernel_rejected};

/// The attached containers, by id.
#[derive(Debug, Default)]
pub struct Containers {
    all: BTreeMap<String, Container>,
    /// Counts completed interface creations and removals.
    finished: u64,
    /// Interfaces that are being removed or were removed recently.
    leaving: Vec<Interface>,
    /// All remote and local addresses of each network, as of the last check.
    members: BTreeMap<String, BTreeSet<IpAddr>>,
    lost: Arc<ReleasedAddresses>,
}

#[derive(Debug)]
struct Container {
    netns: Arc<File>,
    /// The container's interfaces, by network.
    endpoints: BTreeMap<String, Interface>,
    rules: Arc<tokio::sync::Mutex<Option<ServiceTable>>>,
}

#[derive(Debug)]
struct Interface {
    endpoint: OverlayEndpoint,
    /// The sequence number of the interface's creation or removal. `None` while that is in progress.
    finished: Option<u64>,
}

/// The nftables table for service VIPs in a container.
#[derive(Debug)]
struct ServiceTable {
    table: Arc<Table>,
    rules: Rules,
    tracked: Tracked,
}

/// A container as seen by a reconciliation pass.
#[derive(Debug)]
pub struct AttachedContainer {
    pub id: String,
    pub netns: Arc<File>,
    /// The interfaces that were created before the pass began.
    pub endpoints: Vec<OverlayEndpoint>,
}

impl Containers {
    /// Registers a container that predates this process.
    pub fn adopt(&mut self, id: String, netns: File, endpoints: Vec<OverlayEndpoint>) {
        let interface = |endpoint: OverlayEndpoint| {
            (endpoint.network.clone(), Interface { endpoint, finished: Some(self.finished) })
        };
        let endpoints = endpoints.into_iter().map(interface).collect();
        self.all.insert(id, Container { netns: Arc::new(netns), endpoints, rules: Arc::default() });
    }

    pub fn ids(&self) -> Vec<String> {
        self.all.keys().cloned().collect()
    }

    /// The current sequence number, for [`Containers::since`].
    pub fn now(&self) -> u64 {
        self.finished
    }

    /// Returns all containers with the interfaces created before `moment`, and all interfaces created, removed or in
    /// progress since then.
    pub fn since(&mut self, moment: u64) -> (Vec<AttachedContainer>, Vec<OverlayEndpoint>) {
        let is_settled = |interface: &Interface| interface.finished.is_some_and(|number| number <= moment);
        self.leaving.retain(|interface| !is_settled(interface));
        let mut moving: Vec<OverlayEndpoint> = self.leaving.iter().map(|left| left.endpoint.clone()).collect();
        let mut attached = Vec::new();
        for (id, container) in &self.all {
            let mut endpoints = Vec::new();
            for interface in container.endpoints.values() {
                let into = if is_settled(interface) { &mut endpoints } else { &mut moving };
                into.push(interface.endpoint.clone());
            }
            attached.push(AttachedContainer { id: id.clone(), netns: Arc::clone(&container.netns), endpoints });
        }
        (attached, moving)
    }

    /// Records the addresses that were released since the last check.
    pub fn look(&mut self, desired: &Overlays) {
        let mut members: BTreeMap<String, BTreeSet<IpAddr>> = desired
            .networks
            .values()
            .map(|network| {
                let others = network.neighbours.iter().map(|neighbour| neighbour.address);
                // In a network that was created again, this host's gateway may be the address of an earlier task.
                let gateways = network.addresses.iter().map(ipnet::IpNet::addr);
                (network.name.clone(), others.chain(gateways).collect())
            })
            .collect();
        for interface in self.all.values().flat_map(|container| container.endpoints.values()) {
            let network = members.entry(interface.endpoint.network.clone()).or_default();
            network.extend(interface.endpoint.own_addresses());
        }
        let had = std::mem::replace(&mut self.members, members);
        let mut lost = ReleasedAddresses::clone(&self.lost);
        for (network, has) in &self.members {
            let went = had.get(network).into_iter().flatten().filter(|address| !has.contains(address));
            lost.look(network, has, went.copied());
        }
        for network in desired.networks.values() {
            lost.limit_to(&network.name, &network.all_subnets().collect::<Vec<_>>());
        }
        lost.retain(|network| self.members.contains_key(network));
        // A new `Arc` causes every container's table to be rebuilt.
        if lost != *self.lost {
            self.lost = Arc::new(lost);
        }
    }

    /// The released addresses of all networks.
    pub fn lost(&self) -> Arc<ReleasedAddresses> {
        Arc::clone(&self.lost)
    }

    /// Returns true if one of the endpoint's addresses was marked as released.
    fn begin(&mut self, id: &str, netns: Arc<File>, endpoint: &OverlayEndpoint) -> bool {
        let container = self.all.entry(id.to_owned()).or_insert_with(|| Container {
            netns,
            endpoints: BTreeMap::new(),
            rules: Arc::default(),
        });
        let interface = Interface { endpoint: endpoint.clone(), finished: None };
        container.endpoints.insert(endpoint.network.clone(), interface);
        self.members.entry(endpoint.network.clone()).or_default().extend(endpoint.own_addresses());
        let own: BTreeSet<IpAddr> = endpoint.own_addresses().collect();
        let was_released = self.lost.has_any(&endpoint.network, &own);
        if was_released {
            Arc::make_mut(&mut self.lost).look(&endpoint.network, &own, []);
        }
        was_released
    }

    fn finish(&mut self, id: &str, network: &str) {
        let interface = self.all.get_mut(id).and_then(|container| container.endpoints.get_mut(network));
        if let Some(interface) = interface {
            self.finished += 1;
            interface.finished = Some(self.finished);
        }
    }

    /// Removes and returns the container's endpoint on a network. Also returns the container if that was its last
    /// network.
    fn leave(&mut self, id: &str, network: &str) -> Option<(OverlayEndpoint, Option<Container>)> {
        let container = self.all.get_mut(id)?;
        let Interface { endpoint, .. } = container.endpoints.remove(network)?;
        self.leaving.push(Interface { endpoint: endpoint.clone(), finished: None });
        let last = if container.endpoints.is_empty() { self.all.remove(id) } else { None };
        Some((endpoint, last))
    }

    fn left(&mut self, endpoint: &OverlayEndpoint) {
        self.finished += 1;
        let mut leaving = self.leaving.iter_mut().filter(|interface| interface.finished.is_none());
        if let Some(interface) = leaving.find(|interface| interface.endpoint == *endpoint) {
            interface.finished = Some(self.finished);
        }
    }

    /// The local container that has this address on the network.
    fn holder(&self, network: &str, address: IpAddr) -> Option<&String> {
        let has = |container: &Container| {
            let interface = container.endpoints.get(network);
            interface.is_some_and(|interface| interface.endpoint.own_addresses().any(|held| held == address))
        };
        self.all.iter().find_map(|(id, container)| has(container).then_some(id))
    }

    fn is_on(&self, id: &str, network: &str) -> bool {
        self.all.get(id).is_some_and(|container| container.endpoints.contains_key(network))
    }
}

/// Caches one table per combination of networks that containers are on, for the latest desired state.
#[derive(Debug, Default)]
pub struct Tables {
    built: Mutex<Built>,
}

#[derive(Debug, Default)]
struct Built {
    of: Option<(Arc<Overlays>, Arc<ReleasedAddresses>)>,
    tables: HashMap<Vec<String>, Arc<Table>>,
}

impl Tables {
    /// Returns the table shared by all containers on the same networks.
    fn of(
        &self,
        name: &str,
        desired: &Arc<Overlays>,
        lost: &Arc<ReleasedAddresses>,
        networks: Vec<String>,
    ) -> Arc<Table> {
        let mut built = self.built.lock();
        let is_of = |(had, had_lost): &(_, _)| Arc::ptr_eq(had, desired) && Arc::ptr_eq(had_lost, lost);
        if !built.of.as_ref().is_some_and(is_of) {
            built.tables.clear();
            built.of = Some((Arc::clone(desired), Arc::clone(lost)));
        }
        let table = built.tables.entry(networks).or_insert_with_key(|networks| {
            Arc::new(service_table(name, desired, lost, &networks.iter().cloned().collect::<BTreeSet<String>>()))
        });
        Arc::clone(table)
    }
}

/// A guard that makes reconciliation skip an interface. It is also released if the owning future is cancelled.
struct InProgress<'a, End: FnMut(&mut Containers)> {
    overlay: &'a Overlay,
    end: End,
}

impl<End: FnMut(&mut Containers)> Drop for InProgress<'_, End> {
    fn drop(&mut self) {
        (self.end)(&mut self.overlay.lock().containers);
    }
}

impl Overlay {
    /// Reconciles a container's table with its current networks. Returns whether it changed.
    pub(super) async fn reconcile_rules(&self, id: &str, occasion: Trigger) -> Result<bool, KernelError> {
        // The netlink calls block this thread, so yield to starting containers. The next pass covers them all.
        tokio::task::yield_now().await;
        let own = self.lock().containers.all.get(id).map(|container| Arc::clone(&container.rules));
        let Some(own) = own else { return Ok(false) };
        let mut held = own.lock().await;
        // Read the state only now, to include concurrent changes.
        let (desired, lost, netns, networks) = {
            let state = self.lock();
            // The container may have been detached and attached again.
            let is_same = |container: &&Container| Arc::ptr_eq(&container.rules, &own);
            let Some(container) = state.containers.all.get(id).filter(is_same) else { return Ok(false) };
            let networks: Vec<String> = container.endpoints.keys().cloned().collect();
            let desired = state.wanted.clone().unwrap_or_default();
            (desired, state.containers.lost(), Arc::clone(&container.netns), networks)
        };
        let table = self.tables.of(&self.config.table, &desired, &lost, networks);
        // If anything fails, the kernel's table is unknown.
        let (present, mut known, mut forgettable) = (held.take(), None, StaleFlows::default());
        let (mut rules, mut tracked) = match present {
            None => (Rules::open(Some(&netns))?, Tracked::default()),
            Some(mut present) => {
                let differs = present.rules.differs(&present.table)?;
                if !differs && (Arc::ptr_eq(&present.table, &table) || present.table == table) {
                    if occasion == Trigger::Look {
                        present.rules.learn(&table)?;
                    }
                    present.table = table;
                    *held = Some(present);
                    return Ok(false);
                }
                forgettable = forgotten(&present.table, &table);
                known = (!differs).then_some(present.table);
                (present.rules, present.tracked)
            }
        };
        rules.apply(known.as_deref(), &table)?;
        if occasion == Trigger::Look {
            rules.learn(&table)?;
        }
        let done = tracked.forget(&netns, &forgettable);
        *held = Some(ServiceTable { table, rules, tracked });
        done.map(|()| true)
    }

    /// Attaches a container to a network: creates its interface and sets up load balancing for the network's services.
    /// `netns` is its network namespace, e.g. an open `/proc/PID/ns/net`; it stays open until the container is
    /// detached.
    ///
    /// # Errors
    /// On failure, partial work is rolled back.
    pub async fn attach(&self, id: &str, netns: &File, endpoint: &OverlayEndpoint) -> Result<(), OverlayAttachError> {
        let name = &endpoint.network;
        let rejected = |source| OverlayAttachError::Kernel { id: id.to_owned(), network: name.clone(), source };
        let held =
            netns.try_clone().map_err(kernel_rejected(|| "hold the container's network namespace open".to_owned()));
        let held = Arc::new(held.map_err(rejected)?);
        let (desired, was_released) = {
            let mut state = self.lock();
            let desired = state.wanted.clone().unwrap_or_default();
            let Some(network) = desired.networks.get(name) else {
                return Err(OverlayAttachError::UnknownNetwork { id: id.to_owned(), network: name.clone() });
            };
            check_endpoint(&state.containers, id, network, endpoint)?;
            let was_released = state.containers.begin(id, held, endpoint);
            (desired, was_released)
        };
        let Some(network) = desired.networks.get(name) else { return Ok(()) };
        let moving = InProgress { overlay: self, end: |containers| containers.finish(id, name) };
        if was_released {
            // The nftables tables of the host and of its other containers still reject packets to this address, so
            // update them. A failure is recorded in `problems` and retried.
            let _ = self.reconcile_for(Trigger::Change).await;
        }
        let made = self.make_endpoint(id, netns, network, endpoint).await;
        if let Err(source) = made {
            if let Err(error) = self.detach_endpoint(id, name).await {
                tracing::warn!(
                    error = stack_faults::full_text(&error),
                    id,
                    "could not clean up after a failed overlay network attach"
                );
            }
            return Err(rejected(source));
        }
        drop(moving);
        Ok(())
    }

    async fn make_endpoint(
        &self,
        id: &str,
        netns: &File,
        network: &OverlayNetwork,
        endpoint: &OverlayEndpoint,
    ) -> Result<(), KernelError> {
        let inside = open_in(netns)?;
        loopback_up(&inside)?;
        self.reconcile_rules(id, Trigger::Change).await?;
        let connection = open_in(&self.host)?;
        let link = port_name(&self.config, network, endpoint);
        kernel::make_port(&connection, &inside, netns, &link, endpoint, network)?;
        let bridge = names::bridge(&self.config.prefix, network.vni);
        let mut links = Links::new(&self.host, &connection, HashMap::new());
        links.learn(&bridge)?;
        let steps = [
            Step::MakePort { link: link.clone() },
            Step::Join { link: link.clone(), bridge },
            Step::SetPortFlags { link: link.clone(), flags: PortFlags::CONTAINER },
            Step::AddPortForwarding { link: link.clone(), mac: endpoint.mac },
            Step::SetUp { link },
        ];
        links.execute(&steps).into_iter().next().map_or(Ok(()), Err)
    }

    /// Detaches a container from a network. Idempotent.
    ///
    /// # Errors
    /// Failed steps are retried on each reconciliation.
    pub async fn detach(&self, id: &str, network: &str) -> Result<(), OverlayFailures> {
        self.detach_endpoint(id, network).await
    }

    /// Detaches a container from all its networks. Idempotent.
    ///
    /// # Errors
    /// Failed steps are retried on each reconciliation.
    pub async fn detach_all(&self, id: &str) -> Result<(), OverlayFailures> {
        let (netns, networks): (_, Vec<String>) = {
            let state = self.lock();
            let Some(container) = state.containers.all.get(id) else { return Ok(()) };
            (Arc::clone(&container.netns), container.endpoints.keys().cloned().collect())
        };
        // Not every kernel has `sock_diag`.
        if let Err(error) = kernel::drain_orphans(&netns).await {
            tracing::debug!(error = stack_faults::full_text(&error), id, "could not close a container's connections");
        }
        drop(netns);
        let mut failures = Vec::new();
        for network in networks {
            if let Err(more) = self.detach_endpoint(id, &network).await {
                failures.extend(more.failures);
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(OverlayFailures { failures }) }
    }

    async fn detach_endpoint(&self, id: &str, network: &str) -> Result<(), OverlayFailures> {
        let (desired, ended) = {
            let mut state = self.lock();
            (state.wanted.clone().unwrap_or_default(), state.containers.leave(id, network))
        };
        let Some((endpoint, last)) = ended else { return Ok(()) };
        let moving = InProgress { overlay: self, end: |containers| containers.left(&endpoint) };
        let failed = |source| OverlayFailure::Container { id: id.to_owned(), source };
        let mut failures = Vec::new();
        // Release the namespace first: if it has no processes left, it is destroyed along with its links.
        let rules = match last {
            Some(container) => self.remove_rules(container).await,
            None => self.reconcile_rules(id, Trigger::Change).await.map(drop),
        };
        failures.extend(rules.err().map(failed));
        if let Some(network) = desired.networks.get(network) {
            let link = port_name(&self.config, network, &endpoint);
            failures.extend(kernel::remove_port(&self.host, &link).await.err().map(failed));
        }
        drop(moving);
        if failures.is_empty() { Ok(()) } else { Err(OverlayFailures { failures }) }
    }

    async fn remove_rules(&self, container: Container) -> Result<(), KernelError> {
        let present = container.rules.lock().await.take();
        let rules = match present {
            Some(present) => present.rules,
            // A previous process created the table.
            None => Rules::open(Some(&container.netns))?,
        };
        rules.remove(&self.config.table)
    }
}

fn check_endpoint(
    containers: &Containers,
    id: &str,
    network: &OverlayNetwork,
    endpoint: &OverlayEndpoint,
) -> Result<(), OverlayAttachError> {
    let (id, name) = (id.to_owned(), network.name.clone());
    let families: BTreeSet<bool> = endpoint.addresses.iter().map(|address| address.addr().is_ipv4()).collect();
    let count = endpoint.addresses.len();
    let Some(first) = endpoint.addresses.first().filter(|_| families.len() == count) else {
        return Err(OverlayAttachError::Addresses { id, network: name, count });
    };
    if endpoint.mac != link_address(endpoint.own_addresses()) {
        return Err(OverlayAttachError::LinkAddress { id, network: name, address: first.addr() });
    }
    for address in endpoint.own_addresses() {
        if network.subnet_of(address).is_none() {
            return Err(OverlayAttachError::Foreign { id, network: name, address });
        }
        let neighbour = network.neighbours.iter().find(|neighbour| neighbour.address == address);
        let neighbour = neighbour.map(|neighbour| format!("a container on the host {}", neighbour.host));
        let own = network.addresses.iter().map(IpNet::addr).any(|own| own == address).then(|| "this host".to_owned());
        let local = containers.holder(&name, address);
        if local == Some(&id) {
            return Err(OverlayAttachError::AlreadyAttached { id, network: name });
        }
        let local = local.map(|holder| format!("container {holder}"));
        if let Some(holder) = neighbour.or(own).or(local) {
            return Err(OverlayAttachError::Taken { id, network: name, address, holder });
        }
    }
    if containers.is_on(&id, &name) {
        return Err(OverlayAttachError::AlreadyAttached { id, network: name });
    }
    Ok(())
}
