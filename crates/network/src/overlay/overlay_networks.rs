//! This host's overlay networks: desired state and reconciliation.
//!
//! Changes and periodic checks both reconcile the whole desired state. Nothing is persisted: the agent and the engine
//! supply the networks and containers after each start.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use stack_netlink::Rtnetlink;
use stack_netlink::nftables::Table;
use tokio::sync::watch;

use super::containers::{AttachedContainer, Containers, Tables};
use super::difference::{Step, difference};
use super::errors::{OverlayFailure, OverlayFailures, OverlayOpenError, OverlaySetError, with_causes};
use super::kernel::{self, Links};
use super::names;
use super::port_claims::{PortClaims, PortConflict};
use super::relays::Relays;
use super::released::ReleasedAddresses;
use super::request::{OverlayConfig, OverlayEndpoint, OverlayNetwork, Overlays};
use super::rules::{host_table, udp_backends};
use super::state::{KernelState, kernel_state, port_name};
use crate::encryption::Slot;
use crate::kernel::{
    OwnLinks, Rules, close_firewalls, flush_stale_flows, flush_unreplied_flows, open_firewalls, open_in,
};
use crate::udp_flows::UdpBackends;
use crate::{KernelError, Networks};

/// How often to check for external changes. A check costs a few milliseconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The overlay networks of this host.
#[derive(Debug)]
pub struct Overlay {
    pub(super) config: OverlayConfig,
    /// The host's network namespace.
    pub(super) host: File,
    relays: Relays,
    /// The local networks, whose containers compete for published ports.
    local: Option<Arc<Networks>>,
    port_conflicts: watch::Sender<BTreeSet<PortConflict>>,
    state: Mutex<State>,
    pub(super) tables: Tables,
    /// Held during any change that is not limited to one container.
    work: tokio::sync::Mutex<Work>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The desired networks. `None` until they are first set; the kernel is not touched before then.
    pub wanted: Option<Arc<Overlays>>,
    pub containers: Containers,
    /// The containers that predate this process have been registered.
    adopted: bool,
    problems: Vec<String>,
}

/// The state applied to the kernel.
#[derive(Debug, Default)]
struct Work {
    host_table: Option<HostTable>,
    port_claims: PortClaims,
    /// The backends of published UDP ports. `None` if stale conntrack entries have not been checked yet.
    udp_backends: Option<UdpBackends>,
    /// The tasks on other hosts behind published ports.
    remote_backends: BTreeSet<IpAddr>,
    /// The networks before and after redirecting their relayed ports to the relays.
    arranged: Option<[Arc<Overlays>; 2]>,
    /// The subnets that each container has routes for, by container and network. Only for networks with several.
    routed: BTreeMap<(String, String), Vec<IpNet>>,
    /// The subnets of such networks that were found to overlap no other route of the host.
    clear_subnets: BTreeSet<IpNet>,
}

#[derive(Debug)]
struct HostTable {
    table: Table,
    rules: Rules,
}

/// A container that predates this process.
#[derive(Debug)]
pub struct OverlayContainer {
    pub id: String,
    /// Its network namespace, e.g. an open `/proc/PID/ns/net`.
    pub netns: File,
    /// Its interfaces on overlay networks.
    pub endpoints: Vec<OverlayEndpoint>,
}

/// The changes made by a reconciliation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reconciled {
    /// Number of requests for links and their entries.
    pub steps: usize,
    /// Number of nftables tables changed.
    pub tables: usize,
}

/// The trigger of a reconciliation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// The desired state changed. Only that change is applied.
    Change,
    /// A check for external changes.
    Look,
}

impl Overlay {
    /// Manages the overlay networks in the calling thread's network namespace. Makes no netlink calls before
    /// [`Overlay::set`].
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the namespace cannot be opened.
    pub fn open(config: OverlayConfig) -> Result<Self, OverlayOpenError> {
        config.check()?;
        let host = File::open("/proc/thread-self/ns/net").map_err(OverlayOpenError::Namespace)?;
        let relays = Relays::new(host.try_clone().map_err(OverlayOpenError::Namespace)?);
        let (state, tables, work) = Default::default();
        Ok(Self { config, host, relays, local: None, port_conflicts: watch::Sender::default(), state, tables, work })
    }

    /// Leaves a published port to a process of the host, or to a container of these networks, that has it first.
    #[must_use]
    pub fn beside(self, local: Arc<Networks>) -> Self {
        Self { local: Some(local), ..self }
    }

    /// The published ports that have another listener on this host.
    #[must_use]
    pub fn port_conflicts(&self) -> watch::Receiver<BTreeSet<PortConflict>> {
        self.port_conflicts.subscribe()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Registers all containers with overlay interfaces that predate this process. Call it once, before setting the
    /// networks. Their links are kept; from then on, unknown links are removed.
    pub fn adopt(&self, containers: Vec<OverlayContainer>) {
        let mut state = self.lock();
        for OverlayContainer { id, netns, endpoints } in containers {
            state.containers.adopt(id, netns, endpoints);
        }
        state.adopted = true;
    }

    /// Sets the desired networks and reconciles them.
    ///
    /// # Errors
    /// If they are invalid, the previous ones stay in effect. If some steps fail, the others still run and the failed
    /// ones are retried on each reconciliation.
    pub async fn set(&self, overlays: Overlays) -> Result<Reconciled, OverlaySetError> {
        overlays.check()?;
        self.lock().wanted = Some(Arc::new(overlays));
        Ok(self.reconcile_for(Trigger::Change).await?)
    }

    /// The MTU in bytes of the host interface that has this address or, behind NAT, routes to it. `None` if there is
    /// none.
    pub async fn mtu_of(&self, address: IpAddr) -> Result<Option<u32>, KernelError> {
        kernel::mtu_of(&open_in(&self.host)?, address)
    }

    /// The host's routes, excluding those of overlay networks.
    pub async fn routes(&self) -> Result<Vec<IpNet>, KernelError> {
        kernel::other_routes(&open_in(&self.host)?, &self.config.prefix)
    }

    /// Human-readable problems from the last reconciliation.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        self.lock().problems.clone()
    }

    /// Reconciles every two seconds. Runs until dropped.
    pub async fn keep(&self) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last = Vec::new();
        loop {
            ticks.tick().await;
            match self.reconcile().await {
                Ok(done) if done != Reconciled::default() => {
                    tracing::info!(done.steps, done.tables, "repaired drift in the overlay networks");
                }
                // Log each problem only once.
                Err(error) if self.problems() != last => tracing::warn!("{error}"),
                Ok(_) | Err(_) => {}
            }
            last = self.problems();
        }
    }

    /// Reconciles the kernel with the desired networks. Idempotent.
    ///
    /// # Errors
    /// Continues past failures and returns them all.
    pub async fn reconcile(&self) -> Result<Reconciled, OverlayFailures> {
        self.reconcile_for(Trigger::Look).await
    }

    pub(super) async fn reconcile_for(&self, occasion: Trigger) -> Result<Reconciled, OverlayFailures> {
        let mut work = self.work.lock().await;
        let mut failures = Vec::new();
        let done = self.reconcile_all(&mut work, occasion, &mut failures).await;
        self.lock().problems = failures.iter().map(with_causes).collect();
        if failures.is_empty() { Ok(done) } else { Err(OverlayFailures { failures }) }
    }

    async fn reconcile_all(
        &self,
        work: &mut Work,
        occasion: Trigger,
        failures: &mut Vec<OverlayFailure>,
    ) -> Reconciled {
        let mut done = Reconciled::default();
        let began = {
            let state = self.lock();
            if state.wanted.is_none() {
                return done;
            }
            state.containers.now()
        };
        let observed = match open_in(&self.host) {
            Ok(connection) => kernel::observe(&connection, &self.config.prefix).map(|found| (connection, found)),
            Err(error) => Err(error),
        };
        let (connection, (mut have, indexes)) = match observed {
            Ok(observed) => observed,
            Err(error) => {
                failures.push(error.into());
                return done;
            }
        };
        // Read the state after observing the kernel, so that every observed link is accounted for.
        let (desired, (attached, moving), adopted) = {
            let mut state = self.lock();
            (state.wanted.clone().unwrap_or_default(), state.containers.since(began), state.adopted)
        };
        let possible = self.possible(&connection, &desired, &have, failures);
        let possible = self.claim_ports(work, possible);
        let possible = self.arrange(work, possible, failures);
        let (ids, lost) = {
            let containers = &mut self.lock().containers;
            containers.look(&desired);
            (containers.ids(), containers.lost())
        };
        // Install the rules before the links that they apply to.
        match self.reconcile_host_table(work, &possible, &lost) {
            Ok(changed) => {
                done.tables += usize::from(changed);
                failures.extend(self.flush_stale_flows(work, &possible).err().map(OverlayFailure::from));
            }
            Err(error) => failures.push(error.into()),
        }
        // Skip interfaces that are being created or removed concurrently.
        for endpoint in &moving {
            if let Some(network) = possible.networks.get(&endpoint.network) {
                have.ports.remove(&port_name(&self.config, network, endpoint));
            }
        }
        let own = match own_addresses(&connection, &possible) {
            Ok(own) => own,
            Err(error) => {
                failures.push(error.into());
                return done;
            }
        };
        let want =
            kernel_state(&self.config, &possible, &own, attached.iter().flat_map(|container| &container.endpoints));
        let steps = difference(&have, &want, adopted);
        done.steps = steps.len();
        self.execute(&connection, &steps, &possible, &attached, indexes, failures);
        self.route_subnets(work, &connection, &possible, &attached, failures);
        if !possible.networks.is_empty() {
            let bridges: Vec<String> = want.bridges.keys().cloned().collect();
            let is_encrypted = possible.networks.values().any(|network| network.encrypted);
            let tunnels = Slot::BOTH.map(|slot| slot.link(&self.config.prefix));
            let links =
                OwnLinks { bridges: &bridges, bridges6: &bridges, tunnels: if is_encrypted { &tunnels } else { &[] } };
            let opened = match &work.host_table {
                Some(host) => host.rules.open_firewalls(&self.config.table, links),
                None => open_firewalls(&self.config.table, links),
            };
            match opened {
                Ok(warnings) => warnings.iter().for_each(|warning| tracing::debug!("{warning}")),
                Err(error) => failures.push(error.into()),
            }
        }
        done.tables += self.reconcile_containers(&ids, occasion, failures).await;
        done
    }

    /// Tells the host and its running containers about the subnets that a network has gained.
    fn route_subnets(
        &self,
        work: &mut Work,
        connection: &Rtnetlink,
        desired: &Overlays,
        attached: &[AttachedContainer],
        failures: &mut Vec<OverlayFailure>,
    ) {
        for network in desired.networks.values() {
            let bridge = names::bridge(&self.config.prefix, network.vni);
            let added = kernel::add_link_routes(connection, &bridge, &network.subnets_without(&network.addresses));
            failures.extend(added.err().map(OverlayFailure::from));
        }
        failures.extend(self.check_subnets(work, connection, desired).err());
        let before = std::mem::take(&mut work.routed);
        for (container, endpoint) in
            attached.iter().flat_map(|container| container.endpoints.iter().map(move |one| (container, one)))
        {
            let Some(network) = desired.networks.get(&endpoint.network).filter(|one| !one.subnets.is_empty()) else {
                continue;
            };
            let (key, subnets) =
                ((container.id.clone(), network.name.clone()), network.subnets_without(&endpoint.addresses));
            let add = || kernel::add_link_routes(&open_in(&container.netns)?, &endpoint.interface, &subnets);
            match if before.get(&key) == Some(&subnets) { Ok(()) } else { add() } {
                Ok(()) => drop(work.routed.insert(key, subnets)),
                Err(source) => failures.push(OverlayFailure::Container { id: container.id.clone(), source }),
            }
        }
    }

    /// Reports a subnet that was added while the host got a route for it, before the controllers knew that route.
    fn check_subnets(&self, work: &mut Work, connection: &Rtnetlink, desired: &Overlays) -> Result<(), OverlayFailure> {
        let all = || {
            desired.networks.values().flat_map(|network| network.subnets.iter().map(move |subnet| (network, *subnet)))
        };
        if all().any(|(_, subnet)| !work.clear_subnets.contains(&subnet)) {
            let routes = kernel::other_routes(connection, &self.config.prefix)?;
            for (network, subnet) in all().filter(|(_, subnet)| !work.clear_subnets.contains(subnet)) {
                // A route that is wider than the subnet does not take its traffic.
                if let Some(&route) = routes.iter().find(|route| subnet.contains(*route)) {
                    return Err(OverlayFailure::SubnetTaken { network: network.name.clone(), subnet, route });
                }
            }
        }
        work.clear_subnets = all().map(|(_, subnet)| subnet).collect();
        Ok(())
    }

    /// The networks that can be created: those whose subnets overlap no host route.
    fn possible(
        &self,
        connection: &Rtnetlink,
        desired: &Arc<Overlays>,
        have: &KernelState,
        failures: &mut Vec<OverlayFailure>,
    ) -> Arc<Overlays> {
        let is_new =
            |network: &&OverlayNetwork| !have.bridges.contains_key(&names::bridge(&self.config.prefix, network.vni));
        if !desired.networks.values().any(|network| is_new(&network)) {
            return Arc::clone(desired);
        }
        let routes = match kernel::other_routes(connection, &self.config.prefix) {
            Ok(routes) => routes,
            Err(error) => {
                failures.push(error.into());
                return Arc::clone(desired);
            }
        };
        let mut rejected = BTreeSet::new();
        for network in desired.networks.values().filter(is_new) {
            for subnet in network.all_subnets() {
                let meets = |route: &&IpNet| route.contains(&subnet) || subnet.contains(*route);
                if let Some(&route) = routes.iter().find(meets) {
                    rejected.insert(network.name.clone());
                    failures.push(OverlayFailure::SubnetTaken { network: network.name.clone(), subnet, route });
                }
            }
        }
        if rejected.is_empty() {
            return Arc::clone(desired);
        }
        let mut possible = Overlays::clone(desired);
        possible.networks.retain(|name, _| !rejected.contains(name));
        Arc::new(possible)
    }

    fn claim_ports(&self, work: &mut Work, desired: Arc<Overlays>) -> Arc<Overlays> {
        let Some(local) = &self.local else { return desired };
        let claimed = work.port_claims.settle((&self.config, &self.host, local), desired);
        let conflicts = work.port_claims.conflicts();
        if *self.port_conflicts.borrow() != conflicts {
            self.port_conflicts.send_replace(conflicts);
        }
        claimed
    }

    /// Starts and stops relays, and returns the networks with their relayed ports redirected to them.
    fn arrange(&self, work: &mut Work, desired: Arc<Overlays>, failures: &mut Vec<OverlayFailure>) -> Arc<Overlays> {
        if let Some([of, arranged]) = &work.arranged
            && Arc::ptr_eq(of, &desired)
        {
            return Arc::clone(arranged);
        }
        let before = failures.len();
        let arranged = Arc::new(self.relays.arrange(Overlays::clone(&desired), failures));
        // Do not cache after a failure, so that it is retried.
        work.arranged = (failures.len() == before).then(|| [desired, Arc::clone(&arranged)]);
        arranged
    }

    fn reconcile_host_table(
        &self,
        work: &mut Work,
        desired: &Overlays,
        lost: &ReleasedAddresses,
    ) -> Result<bool, KernelError> {
        let present = work.host_table.take();
        let Some(table) = host_table(&self.config, desired, lost) else {
            // Also removes a table left by a previous process.
            Rules::open(Some(&self.host))?.remove(&self.config.table)?;
            return Ok(present.is_some());
        };
        let ipv6 = desired.networks.values().any(OverlayNetwork::has_ipv6);
        kernel::enable_ip_forwarding(&self.host, ipv6)?;
        // If anything fails, the kernel's table is unknown.
        let (mut rules, mut known) = (None, None);
        if let Some(mut present) = present {
            if !present.rules.differs(&present.table)? {
                if present.table == table {
                    work.host_table = Some(present);
                    return Ok(false);
                }
                known = Some(present.table);
            } else {
                // Packets sent while the rules were missing created wrong conntrack entries.
                work.udp_backends = None;
            }
            rules = Some(present.rules);
        }
        let mut rules = match rules {
            Some(rules) => rules,
            None => Rules::open(Some(&self.host))?,
        };
        rules.apply(known.as_ref(), &table)?;
        // Other programs change tables in this namespace all the time.
        rules.learn(&table)?;
        work.host_table = Some(HostTable { table, rules });
        Ok(true)
    }

    fn execute(
        &self,
        connection: &Rtnetlink,
        steps: &[Step],
        desired: &Overlays,
        attached: &[AttachedContainer],
        indexes: HashMap<String, u32>,
        failures: &mut Vec<OverlayFailure>,
    ) {
        if steps.is_empty() {
            return;
        }
        let lost: BTreeSet<&String> = steps
            .iter()
            .filter_map(|step| if let Step::MakePort { link } = step { Some(link) } else { None })
            .collect();
        for container in attached.iter().filter(|_| !lost.is_empty()) {
            for endpoint in &container.endpoints {
                let Some(network) = desired.networks.get(&endpoint.network) else { continue };
                let link = port_name(&self.config, network, endpoint);
                if lost.contains(&link) {
                    let made = match open_in(&container.netns) {
                        Ok(inside) => {
                            kernel::make_port(connection, &inside, &container.netns, &link, endpoint, network)
                        }
                        Err(error) => Err(error),
                    };
                    failures.extend(
                        made.err().map(|source| OverlayFailure::Container { id: container.id.clone(), source }),
                    );
                }
            }
        }
        let resized = self.set_inner_mtus(steps, desired, attached, failures);
        let mut links = Links::new(&self.host, connection, indexes);
        failures.extend(links.execute(&resized).into_iter().map(OverlayFailure::from));
    }

    /// Applies the steps' MTU changes to the container ends of the links as well. Returns the steps, minus those whose
    /// container end failed, so that they are retried.
    fn set_inner_mtus(
        &self,
        steps: &[Step],
        desired: &Overlays,
        attached: &[AttachedContainer],
        failures: &mut Vec<OverlayFailure>,
    ) -> Vec<Step> {
        let mut steps = steps.to_vec();
        let changed: BTreeSet<String> = steps
            .iter()
            .filter_map(|step| if let Step::SetMtu { link, .. } = step { Some(link.clone()) } else { None })
            .collect();
        for container in attached.iter().filter(|_| !changed.is_empty()) {
            for endpoint in &container.endpoints {
                let Some(network) = desired.networks.get(&endpoint.network) else { continue };
                let port = port_name(&self.config, network, endpoint);
                if !changed.contains(&port) {
                    continue;
                }
                let set = kernel::set_inner_mtu(&container.netns, &endpoint.interface, network.mtu);
                if let Err(source) = set {
                    steps.retain(|step| !matches!(step, Step::SetMtu { link, .. } if *link == port));
                    failures.push(OverlayFailure::Container { id: container.id.clone(), source });
                }
            }
        }
        steps
    }

    /// Deletes stale conntrack entries so that active clients of published ports reach the current backends.
    fn flush_stale_flows(&self, work: &mut Work, desired: &Overlays) -> Result<(), KernelError> {
        let has = udp_backends(desired);
        let had = work.udp_backends.clone().unwrap_or_default();
        if had != has {
            flush_stale_flows(Some(&self.host), &had, &has)?;
        }
        work.udp_backends = Some(has);
        let ports = desired.networks.values().flat_map(|network| &network.ingress);
        let remote: BTreeSet<IpAddr> = ports.flat_map(|port| &port.remote).copied().collect();
        let removed = &work.remote_backends - &remote;
        if !removed.is_empty() {
            flush_unreplied_flows(&self.host, &removed)?;
        }
        work.remote_backends = remote;
        Ok(())
    }

    async fn reconcile_containers(
        &self,
        ids: &[String],
        occasion: Trigger,
        failures: &mut Vec<OverlayFailure>,
    ) -> usize {
        let mut changed = 0;
        for id in ids {
            match self.reconcile_rules(id, occasion).await {
                Ok(touched) => changed += usize::from(touched),
                Err(source) => failures.push(OverlayFailure::Container { id: id.clone(), source }),
            }
        }
        changed
    }

    /// Removes all overlay network state from the kernel.
    pub async fn remove_all(&self) -> Result<(), OverlayFailures> {
        let ids: Vec<String> = {
            let mut state = self.lock();
            state.adopted = true;
            state.containers.ids()
        };
        let mut failures = Vec::new();
        for id in ids {
            failures.extend(self.detach_all(&id).await.err().into_iter().flat_map(|more| more.failures));
        }
        self.lock().wanted = Some(Arc::default());
        failures.extend(self.reconcile().await.err().into_iter().flat_map(|more| more.failures));
        failures.extend(close_firewalls(&self.config.table).err().map(OverlayFailure::from));
        if failures.is_empty() { Ok(()) } else { Err(OverlayFailures { failures }) }
    }
}

/// Maps the host's advertised addresses to its local addresses.
fn own_addresses(connection: &Rtnetlink, overlays: &Overlays) -> Result<BTreeMap<IpAddr, IpAddr>, KernelError> {
    let mut own = BTreeMap::new();
    for network in overlays.networks.values() {
        // A host without peers uses the route to its own address.
        let peer = network.neighbours.first().map_or(network.underlay, |neighbour| neighbour.host);
        if let Entry::Vacant(place) = own.entry(network.underlay) {
            place.insert(kernel::own_address(connection, network.underlay, peer)?);
        }
    }
    Ok(own)
}
