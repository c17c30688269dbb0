//! The description of this host that is sent when it joins and registers.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use nix::net::if_::InterfaceFlags;
use stack_agent::network::paths::PathMtu;
use stack_model::NodeDescription;
use stack_model::node::is_private;
use stack_network::KernelError;
use tokio::sync::watch;

use crate::configuration::Configuration;
use crate::listen_address::with_default_port;

/// How soon the controllers learn of a new route, such as that of a bridge network.
const ROUTES_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

/// More private addresses of a host are not tried.
const MAX_PRIVATE_ADDRESSES: usize = 4;

/// The parts of the description that change with the host's network.
pub struct Network {
    pub engine: stack_engine::Engine,
    pub own_prefix: String,
    pub listen: SocketAddr,
    pub advertised: SocketAddr,
    pub path_mtu: PathMtu,
}

impl Network {
    /// Keeps the description current, so that no overlay network gets a subnet that overlaps a route. Never returns.
    pub async fn follow(self, description: watch::Sender<NodeDescription>) {
        let mut lowered = self.path_mtu.changes();
        loop {
            let _ = tokio::time::timeout(ROUTES_INTERVAL, lowered.changed()).await;
            // The start of the daemon has reported an error already.
            let _ = self.update(&description).await;
        }
    }

    pub async fn update(&self, description: &watch::Sender<NodeDescription>) -> Result<(), KernelError> {
        let routes = self.engine.overlay().routes().await?;
        // An interface that is down for a moment must not change the MTU of all networks.
        let mtu = self.engine.overlay().mtu_of(self.advertised.ip()).await?.or(description.borrow().mtu);
        let mtu = mtu.into_iter().chain(*self.path_mtu.changes().borrow()).min();
        let is_served = |address: &IpAddr| self.listen.ip().is_unspecified() || self.listen.ip() == *address;
        // A VPN may itself run through the cluster, and has a smaller MTU.
        let addresses = own_addresses(&self.own_prefix).filter(|(_, is_vpn)| !is_vpn).map(|(address, _)| address);
        let private =
            addresses.filter(|address| is_private(*address) && is_served(address)).take(MAX_PRIVATE_ADDRESSES);
        let private: Vec<_> = private.map(|address| SocketAddr::new(address, self.listen.port())).collect();
        description.send_if_modified(|known| {
            let is_changed = (&known.routes, known.mtu, &known.private_addresses) != (&routes, mtu, &private);
            (known.routes, known.mtu, known.private_addresses) = (routes, mtu, private);
            is_changed
        });
        Ok(())
    }
}

/// Reads the description from the kernel. Routes are not included, because only the engine knows which routes it
/// created.
pub fn describe(configuration: &Configuration) -> NodeDescription {
    let name = nix::sys::utsname::uname().ok();
    let text = |value: Option<&std::ffi::OsStr>| value.map(|value| value.to_string_lossy().into_owned());
    let own_name = text(name.as_ref().map(|name| name.nodename())).unwrap_or_default();
    let machine = text(name.as_ref().map(|name| name.machine())).unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    NodeDescription {
        protocol: stack_model::node::PROTOCOL,
        hostname: configuration.hostname.clone().unwrap_or(own_name),
        operating_system: "linux".to_owned(),
        architecture: match machine.as_str() {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
        .to_owned(),
        kernel: text(name.as_ref().map(|name| name.release())).unwrap_or_default(),
        version: stack_program::VERSION.to_owned(),
        cpu_millis: u64::try_from(cpus).unwrap_or(1).saturating_mul(1000),
        memory_bytes: memory().unwrap_or(0),
        routes: Vec::new(),
        engine_labels: configuration.labels.clone(),
        mtu: None,
        registry: configuration.registry_server.listen.map(|address| address.port()),
        registry_names: crate::registry::certificate_names(&configuration.registry_server),
        encryption: None,
        shutting_down: false,
        behind_nat: false,
        private_addresses: Vec::new(),
        mirror_problem: stack_mirror::check_support().err(),
        capacity: crate::capacity::with_devices(
            configuration.capacity.clone(),
            stack_engine::cdi::read(&configuration.cdi_directories).names(),
        ),
    }
}

fn memory() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// The configured `advertise` address. Its port follows `listen` unless it was deliberately set differently, as behind
/// NAT.
pub fn configured_address(configuration: &Configuration, listen: SocketAddr) -> Option<SocketAddr> {
    let mut address = configuration.advertise?;
    if address.port() == configuration.listen.port() {
        address.set_port(listen.port());
    }
    Some(address)
}

/// The address to advertise. In order of preference: the explicit one, the listen address, the source address of the
/// default route, or the host's only address.
pub fn advertised(configuration: &Configuration, listen: SocketAddr, asked: Option<SocketAddr>) -> Option<SocketAddr> {
    if let Some(address) = asked.or_else(|| configured_address(configuration, listen)) {
        return Some(with_default_port(address, listen.port()));
    }
    if !listen.ip().is_unspecified() {
        return Some(listen);
    }
    let address = default_route_source().or_else(|| only_address(&configuration.network.prefix))?;
    Some(SocketAddr::new(address, listen.port()))
}

/// The host's address, if it has exactly one. Container bridges are ignored.
fn only_address(own_prefix: &str) -> Option<IpAddr> {
    let mut addresses = own_addresses(own_prefix).map(|(address, _)| address);
    addresses.next().filter(|_| addresses.next().is_none())
}

/// The host's IPv4 addresses outside of container bridges, and whether their link is point-to-point.
fn own_addresses(own_prefix: &str) -> impl Iterator<Item = (IpAddr, bool)> {
    let is_container_bridge =
        move |name: &str| [own_prefix, "stack", "docker", "br-"].iter().any(|prefix| name.starts_with(prefix));
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    entries
        .filter(move |entry| {
            entry.flags.contains(InterfaceFlags::IFF_UP) && !is_container_bridge(&entry.interface_name)
        })
        .filter_map(|entry| Some((entry.address?.as_sockaddr_in()?.ip(), entry.flags)))
        .filter(|(address, _)| !address.is_loopback() && !address.is_link_local())
        .map(|(address, flags)| (address.into(), flags.contains(InterfaceFlags::IFF_POINTOPOINT)))
}

fn default_route_source() -> Option<IpAddr> {
    // Connecting a UDP socket sends nothing; it only makes the kernel select a route.
    let socket = UdpSocket::bind((std::net::Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((std::net::Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    let address = socket.local_addr().ok()?.ip();
    let usable = !address.is_unspecified() && !address.is_loopback();
    usable.then_some(address)
}

/// Whether an address is assigned to this host.
pub fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Whether an address may be that of a 1:1 NAT in front of this host.
pub fn may_be_translated(address: IpAddr) -> bool {
    !is_private(address) && !is_own(address) && default_route_source().is_some_and(is_private)
}
