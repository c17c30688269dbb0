//! Pure. A container's networks, DNS settings and ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use bollard_stubs::models::{ContainerCreateBody, EndpointSettings, HostConfig};
use stack_engine::container::{ContainerId, NetworkMode};
use stack_network::{MacAddress, NetworkEndpoint, NetworkRecord, PortBinding, Protocol};

use super::isolation::other;
use super::{Creation, CreationError, HostContext, Reach, invalid};
use crate::error::{ApiError, full_text};
use crate::version::ApiVersion;

/// The default network. It may not exist yet.
const DEFAULT_NETWORK: &str = "bridge";
/// Since this API version, each endpoint has its own MAC address.
const MAC_MOVED: ApiVersion = ApiVersion { major: 1, minor: 44 };
/// The driver option for the interface name.
const INTERFACE: &str = "com.docker.network.endpoint.ifname";
/// The driver option for interface sysctls.
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";

/// Parses an endpoint's `NAME:ALIAS` link. The other container does not have to exist yet.
fn endpoint_link(text: &str) -> Result<(String, String), CreationError> {
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    if name.is_empty() || alias.is_empty() || text.contains(char::is_whitespace) {
        return Err(invalid("link", text, "expected NAME or NAME:ALIAS"));
    }
    Ok((name.to_owned(), alias.to_owned()))
}

pub(super) fn apply(
    creation: &mut Creation,
    body: &ContainerCreateBody,
    host: &HostConfig,
    world: &HostContext,
) -> Result<(), ApiError> {
    names(creation, host)?;
    let mode = host.network_mode.as_deref().unwrap_or_default();
    let mode = if body.network_disabled.unwrap_or(false) { "none" } else { mode };
    let mut endpoints: Vec<(String, &EndpointSettings)> = Vec::new();
    let asked = body.networking_config.as_ref().and_then(|networking| networking.endpoints_config.as_ref());
    for (name, settings) in asked.into_iter().flatten() {
        endpoints.push((if name == "default" { DEFAULT_NETWORK.to_owned() } else { name.clone() }, settings));
    }
    // The JSON order is lost, so sort to be deterministic.
    endpoints.sort_by(|one, other| one.0.cmp(&other.0));
    let mut links = Vec::new();
    for text in host.links.iter().flatten() {
        links.push(link(world, text)?);
    }
    let published = !host.port_bindings.clone().unwrap_or_default().is_empty();
    for (name, settings) in &endpoints {
        for option in settings.driver_opts.iter().flatten().map(|(option, _)| option) {
            if ![INTERFACE, SYSCTLS].contains(&option.as_str()) {
                let option: String = option.chars().take(200).collect();
                creation.warnings.push(format!("The driver option {option} of the network {name} has no effect"));
            }
        }
    }
    let config = &mut creation.config;
    match mode {
        "none" => config.network_mode = NetworkMode::None,
        "host" => {
            if !links.is_empty() {
                return Err(CreationError::Rule(
                    "conflicting options: host type networking can't be used with links. This would result in undefined behavior",
                )
                .into());
            }
            config.network_mode = NetworkMode::Host;
        }
        mode => match mode.strip_prefix("container:") {
            Some(name) => {
                for (is_set, one) in [
                    (config.hostname.is_some(), "hostname"),
                    (!links.is_empty(), "links"),
                    (!config.dns.is_empty(), "dns"),
                    (!config.extra_hosts.is_empty(), "custom host-to-IP mapping"),
                    (published || host.publish_all_ports.unwrap_or(false), "port publishing"),
                    (body.exposed_ports.as_ref().is_some_and(|ports| !ports.is_empty()), "port exposing"),
                ] {
                    if is_set {
                        return Err(CreationError::Conflict { one, other: "the container type network mode" }.into());
                    }
                }
                config.network_mode = NetworkMode::Container(other(world, name)?);
            }
            None => config.networks = networks(world, mode, &endpoints)?,
        },
    }
    let has_networks = config.network_mode == NetworkMode::Networks;
    let stray = endpoints.iter().find(|(name, _)| *name != mode).filter(|_| !has_networks);
    if let Some((name, _)) = stray {
        return Err(invalid("NetworkingConfig", name, "the network mode does not allow additional networks").into());
    }
    config.links = links;
    config.exposed_ports = exposed(body)?;
    let ports = ports(host, world, &config.exposed_ports)?;
    match config.network_mode {
        NetworkMode::Networks => {
            let is_beside_host = |endpoint: &NetworkEndpoint| {
                let mut made = world.bridges.iter();
                !endpoint.between_hosts
                    && made.any(|network| network.name == endpoint.name && !network.settings.driver.is_bridge())
            };
            if !ports.is_empty() && config.networks.iter().all(is_beside_host) {
                creation.warnings.push(
                    "Published ports are discarded on macvlan and ipvlan networks: the container is reached at its \
                     own addresses"
                        .to_owned(),
                );
            }
            // The ports are published once the container joins a bridge network.
            config.ports = ports;
        }
        NetworkMode::Host if published => {
            creation.warnings.push("Published ports are discarded when using host network mode".to_owned());
        }
        NetworkMode::Host | NetworkMode::None | NetworkMode::Container(_) => {}
    }
    Ok(())
}

/// Applies the container-wide MAC address to the first network's interface, unless that interface has its own MAC
/// address.
pub(super) fn address(creation: &mut Creation, text: Option<String>, version: ApiVersion) -> Result<(), ApiError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(()) };
    let mac = mac_address(&text)?;
    if version >= MAC_MOVED {
        creation.warnings.push(
            "The container-wide MacAddress field is now deprecated. It should be specified in EndpointsConfig instead."
                .to_owned(),
        );
    }
    if let Some(first) = creation.config.networks.first_mut() {
        super::without(first.between_hosts, "MacAddress on an overlay network")?;
        first.mac.get_or_insert(mac);
    }
    Ok(())
}

fn mac_address(text: &str) -> Result<MacAddress, CreationError> {
    text.parse().map_err(|_| invalid("MAC address", text, "expected a form like 02:42:ac:11:00:02"))
}

/// DNS settings and `/etc/hosts` entries.
fn names(creation: &mut Creation, host: &HostConfig) -> Result<(), CreationError> {
    let config = &mut creation.config;
    for text in host.dns.iter().flatten() {
        let address = text.parse::<IpAddr>().map_err(|_| invalid("DNS server", text, "expected an IP address"))?;
        config.dns.push(address);
    }
    config.dns_search = host.dns_search.clone().unwrap_or_default();
    config.dns_options = host.dns_options.clone().unwrap_or_default();
    let lines = config.dns_search.iter().chain(&config.dns_options);
    if let Some(wrong) = lines.into_iter().find(|text| text.contains(['\n', '\r', '\0'])) {
        return Err(invalid("DNS option", wrong, "it must be a single line"));
    }
    for text in host.extra_hosts.iter().flatten() {
        let reject = || invalid("extra host", text, "expected NAME:ADDRESS, or NAME:host-gateway");
        let (name, address) = text.split_once('=').or_else(|| text.split_once(':')).ok_or_else(reject)?;
        let plain = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
        let is_address = plain == "host-gateway" || plain.parse::<IpAddr>().is_ok();
        if name.is_empty() || name.contains(char::is_whitespace) || !is_address {
            return Err(reject());
        }
        config.extra_hosts.push((name.to_owned(), plain.to_owned()));
    }
    Ok(())
}

/// Converts the endpoint settings for an overlay network.
pub fn overlay_endpoint(
    name: &str,
    settings: &EndpointSettings,
    attachable: bool,
) -> Result<NetworkEndpoint, ApiError> {
    if !attachable {
        return Err(ApiError::NotAttachable { name: name.to_owned() });
    }
    let endpoint = endpoint(name, settings, None)?;
    // The MAC address is derived from the IP address, so that every host can compute it.
    super::without(!endpoint.link_local.is_empty(), "link-local addresses on an overlay network")?;
    super::without(endpoint.mac.is_some(), "a MAC address on an overlay network")?;
    super::without(!endpoint.sysctls.is_empty(), "endpoint sysctls on an overlay network")?;
    super::without(endpoint.interface.is_some(), "an interface name on an overlay network")?;
    Ok(NetworkEndpoint { between_hosts: true, ..endpoint })
}

/// Parses a link-local address.
fn link_local(text: &str) -> Result<IpAddr, CreationError> {
    let address = text.parse().ok().filter(|address| match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    });
    address.ok_or_else(|| {
        invalid("endpoint settings: link-local IP address", text, "expected an address in 169.254.0.0/16 or fe80::/10")
    })
}

/// Converts the endpoint settings for a local network. `known` is the network, if it already exists.
pub fn endpoint(
    name: &str,
    settings: &EndpointSettings,
    known: Option<&NetworkRecord>,
) -> Result<NetworkEndpoint, CreationError> {
    let text = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let aliases = settings.aliases.clone().unwrap_or_default();
    if name == DEFAULT_NETWORK && !aliases.is_empty() {
        return Err(CreationError::Rule(
            "network-scoped alias is supported only for containers in user defined networks",
        ));
    }
    let addresses = settings.ipam_config.clone().unwrap_or_default();
    let link_local: Vec<IpAddr> =
        addresses.link_local_ips.iter().flatten().map(|text| self::link_local(text)).collect::<Result<_, _>>()?;
    let address =
        match text(&addresses.ipv4_address) {
            Some(address) => Some(address.parse().map_err(|_| {
                invalid("endpoint settings: IPv4 address", address, "expected dotted decimal notation")
            })?),
            None => None,
        };
    let address6 = match text(&addresses.ipv6_address) {
        Some(address) => Some(
            address
                .parse::<Ipv6Addr>()
                .map_err(|_| invalid("endpoint settings: IPv6 address", address, "expected a form like fd00::7"))?,
        ),
        None => None,
    };
    if (address.is_some() || address6.is_some()) && name == DEFAULT_NETWORK {
        return Err(CreationError::Rule("user specified IP address is supported on user defined networks only"));
    }
    // An IPv6 address on a network without IPv6 is stored, but not assigned.
    let without_ipv6 = address6.is_some() && known.is_some_and(|known| known.ipv6.is_none());
    let is_automatic = |known: &NetworkRecord| {
        (address.is_some() && known.settings.subnet.is_none())
            || (address6.is_some() && !without_ipv6 && known.settings.subnet6.is_none())
    };
    if known.is_some_and(is_automatic) {
        return Err(CreationError::Rule(
            "user specified IP address is supported only when connecting to networks with user configured subnets",
        ));
    }
    let mac = text(&settings.mac_address).map(|mac| mac_address(&mac)).transpose()?;
    // Ignore other drivers' options. Container creation warns about them.
    let option = |name: &str| settings.driver_opts.as_ref().and_then(|options| options.get(name));
    let sysctls = option(SYSCTLS).map(|value| interface_sysctls(value)).transpose()?.unwrap_or_default();
    let interface = option(INTERFACE).map(|name| interface_name(name)).transpose()?;
    let priority = settings.gw_priority.unwrap_or(0);
    Ok(NetworkEndpoint {
        name: name.to_owned(),
        aliases,
        address,
        address6,
        mac,
        priority,
        link_local,
        sysctls,
        interface,
        without_ipv6,
        links: settings.links.iter().flatten().map(|text| endpoint_link(text)).collect::<Result<_, _>>()?,
        options: settings.driver_opts.clone().unwrap_or_default().into_iter().collect(),
        ..NetworkEndpoint::default()
    })
}

/// Validates an interface name by the kernel's rules.
fn interface_name(text: &str) -> Result<String, CreationError> {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':' | b'%');
    if (1..=15).contains(&text.len()) && text.bytes().all(is_plain) && !["lo", ".", ".."].contains(&text) {
        return Ok(text.to_owned());
    }
    Err(invalid("interface name", text, "expected at most 15 letters, digits and symbols, such as lan0"))
}

/// Parses `net.ipv4.conf.IFNAME.log_martians=1,…`. Only per-interface sysctls are allowed.
fn interface_sysctls(text: &str) -> Result<Vec<(String, String)>, CreationError> {
    let reject = || {
        invalid(
            "endpoint sysctl",
            text,
            "expected comma-separated net.ipv4, net.ipv6 or net.mpls settings for IFNAME, such as \
             net.ipv4.conf.IFNAME.log_martians=1",
        )
    };
    let mut all = Vec::new();
    for setting in text.split(',').filter(|setting| !setting.is_empty()) {
        let (name, value) = setting.split_once('=').ok_or_else(reject)?;
        let parts: Vec<&str> = name.split('.').collect();
        let plain = |part: &&str| {
            !part.is_empty() && part.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
        };
        match parts.as_slice() {
            ["net", "ipv4" | "ipv6" | "mpls", "conf" | "neigh", "IFNAME", last] if plain(last) => {}
            _ => return Err(reject()),
        }
        all.push((parts.get(1..).unwrap_or_default().join("."), value.to_owned()));
    }
    Ok(all)
}

/// The networks to join, starting with the one from the network mode.
fn networks(
    world: &HostContext,
    mode: &str,
    endpoints: &[(String, &EndpointSettings)],
) -> Result<Vec<NetworkEndpoint>, ApiError> {
    let find = |text: &str| -> Result<(String, Reach), ApiError> {
        let name = if ["", "default"].contains(&text) { DEFAULT_NETWORK } else { text };
        let exact = world.networks.iter().find(|network| network.name == name || network.id == name);
        let begun = || {
            let mut begun = world.networks.iter().filter(|network| network.id.starts_with(name));
            begun.next().filter(|_| begun.next().is_none())
        };
        match exact.or_else(begun) {
            Some(found) => Ok((found.name.clone(), found.reach)),
            // The network may be created later. If it is still missing at start, the start fails.
            None => Ok((name.chars().take(200).collect(), Reach::Host)),
        }
    };
    let decoded = |name: &str, reach: Reach, settings: &EndpointSettings| match reach {
        Reach::Host => {
            let record = world.bridges.iter().find(|network| network.name == name);
            endpoint(name, settings, record).map_err(ApiError::from)
        }
        Reach::Cluster { attachable } => overlay_endpoint(name, settings, attachable),
    };
    let (first, reach) = find(mode)?;
    let mut all = vec![decoded(&first, reach, &EndpointSettings::default())?];
    for (name, settings) in endpoints {
        let (name, reach) = find(name)?;
        if ["host", "none"].contains(&name.as_str()) {
            return Err(invalid("NetworkingConfig", name, "it cannot be combined with other networks").into());
        }
        let requested = decoded(&name, reach, settings)?;
        match all.iter_mut().find(|endpoint| endpoint.name == name) {
            Some(endpoint) if endpoint.between_hosts != requested.between_hosts => {
                let rule = "a local network and an overlay network both have this name, and a container can join only one \
                     of them";
                return Err(invalid("NetworkingConfig", name, rule).into());
            }
            Some(endpoint) => *endpoint = requested,
            None => all.push(requested),
        }
    }
    Ok(all)
}

/// `NAME` or `NAME:ALIAS`.
fn link(world: &HostContext, text: &str) -> Result<(ContainerId, String), ApiError> {
    // Older documents use `/NAME:/OWN/ALIAS`.
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    let alias = alias.rsplit('/').next().unwrap_or(alias);
    if name.is_empty() || alias.is_empty() || alias.contains(char::is_whitespace) {
        return Err(invalid("link", text, "expected NAME or NAME:ALIAS").into());
    }
    let other = other(world, name)
        .map_err(|error| CreationError::Needed(format!("could not get container for {name}: {}", full_text(&error))))?;
    Ok((other, alias.to_owned()))
}

/// A port with its protocol: `80/tcp`, `80`.
fn port(text: &str) -> Result<(u16, Protocol), CreationError> {
    let reject = || invalid("port", text, "expected a number from 1 to 65535 and tcp, udp or sctp, such as 80/tcp");
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => return Err(reject()),
    };
    let number = number.parse().ok().filter(|&number| number > 0).ok_or_else(reject)?;
    Ok((number, protocol))
}

fn exposed(body: &ContainerCreateBody) -> Result<Vec<String>, CreationError> {
    let mut all = BTreeSet::new();
    for text in body.exposed_ports.iter().flatten() {
        let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        // Users write `6379:6379`, although only the container port matters here.
        let range = range.rsplit_once(':').map_or(range, |(_, own)| own);
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, kind) = port(&format!("{first}/{protocol}"))?;
        let (last, _) = port(&format!("{last}/{protocol}"))?;
        all.extend((first..=last).map(|number| (number, kind)));
    }
    Ok(all.into_iter().map(|(number, protocol)| format!("{number}/{protocol}")).collect())
}

/// Parses a host port or port range.
fn host_ports(text: &str) -> Result<(u16, Option<u16>), CreationError> {
    let reject = || invalid("HostPort", text, "expected a number from 0 to 65535, or a range such as 8000-8010");
    let number = |text: &str| text.parse::<u16>().map_err(|_| reject());
    match text.split_once('-') {
        None if text.is_empty() => Ok((0, None)),
        None => Ok((number(text)?, None)),
        Some((first, last)) => {
            let (first, last) = (number(first)?, number(last)?);
            if first == 0 || last < first {
                return Err(reject());
            }
            Ok((first, Some(last).filter(|last| *last > first)))
        }
    }
}

fn ports(host: &HostConfig, world: &HostContext, exposed: &[String]) -> Result<Vec<PortBinding>, CreationError> {
    let mut all = Vec::new();
    let mut bound = BTreeSet::new();
    for (text, bindings) in host.port_bindings.iter().flatten() {
        let (container_port, protocol) = port(text)?;
        for binding in bindings.iter().flatten() {
            let address = binding.host_ip.as_deref().unwrap_or_default();
            let plain = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
            let host_ip = match plain {
                "" => None,
                plain => {
                    Some(plain.parse().map_err(|_| invalid("HostIp", address, "expected an IP address of the host"))?)
                }
            };
            let (host_port, host_port_last) = host_ports(binding.host_port.as_deref().unwrap_or_default())?;
            all.push(PortBinding { host_ip, host_port, host_port_last, container_port, protocol, shared: false });
            bound.insert((container_port, protocol));
        }
    }
    if host.publish_all_ports.unwrap_or(false) {
        for text in world.image_ports.iter().chain(exposed) {
            let (container_port, protocol) = port(text)?;
            if bound.insert((container_port, protocol)) {
                all.push(PortBinding { container_port, protocol, ..PortBinding::default() });
            }
        }
    }
    all.sort();
    all.dedup();
    Ok(all)
}
