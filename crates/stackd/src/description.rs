//! The description of this host that is sent when it joins and registers.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use stack_model::NodeDescription;

use crate::configuration::Configuration;
use crate::listen_address::with_default_port;

/// How soon the controllers learn of a new route, such as that of a bridge network.
const ROUTES_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

/// Publishes the host's routes until `stop`, so that no overlay network gets a subnet that overlaps one.
pub async fn follow_routes(
    engine: stack_engine::Engine,
    routes: tokio::sync::watch::Sender<Vec<ipnet::IpNet>>,
    stop: tokio_util::sync::CancellationToken,
) {
    while stop.run_until_cancelled(tokio::time::sleep(ROUTES_INTERVAL)).await.is_some() {
        // The start of the daemon has reported an error already.
        let Ok(found) = engine.overlay().routes().await else { continue };
        routes.send_if_modified(|known| std::mem::replace(known, found) != *known);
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
    let mut addresses = nix::ifaddrs::getifaddrs()
        .ok()?
        .filter(|entry| entry.flags.contains(nix::net::if_::InterfaceFlags::IFF_UP))
        .filter(|entry| ![own_prefix, "docker", "br-"].iter().any(|prefix| entry.interface_name.starts_with(prefix)))
        .filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip()))
        .filter(|address| !address.is_loopback() && !address.is_link_local());
    addresses.next().filter(|_| addresses.next().is_none()).map(IpAddr::V4)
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
