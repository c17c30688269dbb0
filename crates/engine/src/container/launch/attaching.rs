//! One container's networking: interfaces on local and overlay networks, and its DNS server.

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use stack_faults::{crash_point, full_text};

use super::Launcher;
use crate::config::{ContainerConfig, ContainerId, NetworkMode};
use crate::container::errors::StartError;
use crate::container::files::NetworkContext;
use crate::container::record::Record;
use crate::container::shim::Shim;
use crate::container::spec;
use stack_network::dns::{Client, Layer, NAME_SERVER, ServeError, Sockets, Upstream};
use stack_network::overlay::{OverlayEndpoint, link_address};
use stack_network::{DEFAULT_NETWORK, Endpoint, GrantError, NetworkEndpoint, NetworkRequest, OverlayGrant};

impl Launcher {
    /// Attaches the container with this first process to its networks, and starts its DNS server.
    pub(super) async fn attach(
        &self,
        record: &Record,
        pid: i32,
        shim: &mut Shim,
    ) -> Result<NetworkContext, StartError> {
        let (id, config) = (&record.id, &record.config);
        let networks = match &config.network_mode {
            NetworkMode::Host | NetworkMode::Container(_) => return Ok(NetworkContext::default()),
            NetworkMode::None => Vec::new(),
            NetworkMode::Networks => {
                config.networks.iter().map(|network| effective_endpoint(config, network)).collect()
            }
        };
        let (overlay, mut networks): (Vec<NetworkEndpoint>, Vec<NetworkEndpoint>) =
            networks.into_iter().partition(|endpoint| endpoint.between_hosts);
        if networks.is_empty() && !overlay.is_empty() && !config.ports.is_empty() {
            // Published host ports need a local network.
            networks.push(NetworkEndpoint { name: DEFAULT_NETWORK.to_owned(), ..NetworkEndpoint::default() });
        }
        let standalone = self
            .standalone(record, &overlay, &networks)
            .await
            .map_err(|source| StartError::Between { id: id.clone(), source })?;
        let netns = File::open(format!("/proc/{pid}/ns/net")).map_err(|source| StartError::Shim {
            id: id.clone(),
            what: "open its network namespace",
            source,
        })?;
        let overlays = match &config.network_mode {
            NetworkMode::Networks => config.overlays.as_slice(),
            _ => &[],
        };
        let is_published = !networks.is_empty() || !overlays.is_empty();
        let ports = if is_published { config.ports.clone() } else { Vec::new() };
        let held_only = networks.is_empty();
        let request = NetworkRequest {
            networks,
            ports,
            held_only,
            between: standalone.clone(),
            hostname: spec::hostname(id, config),
            name: config.name.clone().unwrap_or_else(|| id.to_string()),
        };
        let attachment = self
            .networking
            .networks
            .attach(id.as_str(), &netns, &request)
            .await
            .map_err(|source| StartError::Network { id: id.clone(), source })?;
        let overlays: Vec<&OverlayEndpoint> = overlays.iter().chain(&standalone).collect();
        for endpoint in &overlays {
            self.networking
                .overlay
                .attach(id.as_str(), &netns, endpoint)
                .await
                .map_err(|source| StartError::Overlay { id: id.clone(), source })?;
        }
        crash_point!("start.networks");
        let mut name_servers = Vec::new();
        if let Some(client) = name_client(config) {
            self.serve_names(id, &netns, client, shim)
                .await
                .map_err(|source| StartError::Names { id: id.clone(), source })?;
            crash_point!("start.names");
            name_servers.push(NAME_SERVER.into());
        }
        // The host is unreachable from a container on a macvlan or ipvlan network.
        let leading =
            [attachment.primary4().map(|(leading, _)| leading), attachment.primary6().map(|(leading, _)| leading)];
        let by_bridges = leading.into_iter().flatten().chain(&attachment.endpoints);
        let by_bridges = by_bridges.filter(|endpoint| self.networking.networks.is_bridge(&endpoint.network));
        let gateways = by_bridges.flat_map(Endpoint::gateways);
        let own = attachment.endpoints.iter().flat_map(Endpoint::addresses);
        Ok(NetworkContext {
            addresses: own.chain(overlays.iter().flat_map(|endpoint| endpoint.own_addresses())).collect(),
            gateway: gateways.chain(overlays.iter().flat_map(|endpoint| endpoint.gateways.iter().copied())).next(),
            name_servers,
        })
    }

    /// The overlay endpoints of a standalone container. For each address family, a local network provides the default
    /// route if it can; otherwise the primary overlay network does.
    async fn standalone(
        &self,
        record: &Record,
        overlay: &[NetworkEndpoint],
        beside: &[NetworkEndpoint],
    ) -> Result<Vec<OverlayEndpoint>, GrantError> {
        if overlay.is_empty() {
            return Ok(Vec::new());
        }
        let request_grants = self.request_grants(record, overlay).await?;
        let led = [false, true].map(|is_ipv6| {
            beside.iter().any(|endpoint| self.networking.networks.has_external_route(&endpoint.name, is_ipv6))
        });
        let leading = primary_grant(&request_grants, overlay).map(|place| place.network.clone());
        let numbered = request_grants.into_iter().zip(beside.len()..);
        let made = numbered.map(|(place, number)| {
            let leads = leading.as_deref() == Some(place.network.as_str());
            overlay_endpoint(place, format!("eth{number}"), |gateway| {
                leads && !(if gateway.is_ipv6() { led[1] } else { led[0] })
            })
        });
        Ok(made.collect())
    }

    async fn request_grants(
        &self,
        record: &Record,
        overlay: &[NetworkEndpoint],
    ) -> Result<Vec<OverlayGrant>, GrantError> {
        let Some(asked) = self.networking.access() else {
            let names: Vec<&str> = overlay.iter().map(|endpoint| endpoint.name.as_str()).collect();
            let names = names.join(", ");
            return Err(GrantError::new(format!("network {names} not found: this host is not in a cluster")));
        };
        asked.join(record.id.as_str(), &overlay_names(record), overlay).await
    }

    /// Connects a running container to an overlay network.
    pub async fn join_overlay(
        &self,
        record: &Record,
        netns: &File,
        endpoint: &NetworkEndpoint,
    ) -> Result<Vec<IpAddr>, GrantError> {
        let id = record.id.as_str();
        let failed = |error: &dyn std::error::Error| GrantError::new(full_text(error));
        let attached = self.networking.networks.attachment(id).unwrap_or_default();
        let used = |name: &String| {
            attached.endpoints.iter().any(|endpoint| endpoint.interface == *name)
                || attached.between.iter().any(|endpoint| endpoint.interface == *name)
        };
        let interface = (0_u32..).map(|number| format!("eth{number}")).find(|name| !used(name));
        let led_by_other = |is_ipv6: bool| {
            let mut gateways = attached.between.iter().flat_map(|other| &other.gateways);
            gateways.any(|gateway| gateway.is_ipv6() == is_ipv6)
        };
        let led =
            [attached.primary4().is_some() || led_by_other(false), attached.primary6().is_some() || led_by_other(true)];
        let place = self.request_grants(record, std::slice::from_ref(endpoint)).await?.into_iter().next();
        let place = place.ok_or_else(|| GrantError::new(format!("network {} has no address", endpoint.name)))?;
        let is_internal = place.internal;
        let made = overlay_endpoint(place, interface.unwrap_or_else(|| "eth0".to_owned()), |gateway| {
            !is_internal && !(if gateway.is_ipv6() { led[1] } else { led[0] })
        });
        self.networking
            .networks
            .update_overlay_endpoints(id, |overlay| overlay.push(made.clone()))
            .map_err(|error| failed(&error))?;
        self.networking.overlay.attach(id, netns, &made).await.map_err(|error| failed(&error))?;
        Ok(made.own_addresses().collect())
    }

    /// Disconnects a container from an overlay network. Returns its addresses there.
    pub async fn leave_overlay(&self, id: &ContainerId, network: &str) -> Result<Vec<IpAddr>, GrantError> {
        let attached = self.networking.networks.attachment(id.as_str()).unwrap_or_default();
        let gone = attached.between.iter().filter(|endpoint| endpoint.network == network);
        let addresses = gone.flat_map(OverlayEndpoint::own_addresses).collect();
        let taken_off = self.networking.overlay.detach(id.as_str(), network).await;
        let noted = self.networking.networks.update_overlay_endpoints(id.as_str(), |overlay| {
            overlay.retain(|endpoint| endpoint.network != network);
        });
        if let Some(asked) = self.networking.access() {
            asked.leave(id.as_str(), Some(network));
        }
        taken_off.map_err(|error| GrantError::new(full_text(&error)))?;
        noted.map_err(|error| GrantError::new(full_text(&error)))?;
        Ok(addresses)
    }

    /// Starts a container's DNS server on new sockets. The container's shim also holds the sockets, so that queries
    /// queue instead of being refused while this process restarts.
    pub(crate) async fn serve_names(
        &self,
        id: &ContainerId,
        netns: &File,
        client: Client,
        shim: &mut Shim,
    ) -> Result<(), ServeError> {
        self.networking.names.serve_on(id.as_str(), netns, client, open_kept(id, netns, shim).await?).await
    }

    /// Resumes a container's DNS server on the sockets that its shim held.
    pub(crate) async fn resume_names(
        &self,
        id: &ContainerId,
        netns: &File,
        client: Client,
        shim: &mut Shim,
    ) -> Result<(), ServeError> {
        let kept = shim.kept().await.unwrap_or_default();
        let kept = <[OwnedFd; 2]>::try_from(kept).ok().and_then(|[udp, tcp]| Sockets::resume(udp, tcp).ok());
        let sockets = match kept {
            Some(sockets) => sockets,
            None => open_kept(id, netns, shim).await?,
        };
        self.networking.names.resume(id.as_str(), netns, client, sockets).await
    }
}

async fn open_kept(id: &ContainerId, netns: &File, shim: &mut Shim) -> Result<Sockets, ServeError> {
    let sockets = Sockets::open(netns).map_err(|source| ServeError::Open { id: id.to_string(), source })?;
    // An older shim cannot hold sockets, so its container's queries are refused during a restart.
    match shim.keep(&sockets.descriptors()).await {
        Ok(true) => {}
        Ok(false) => tracing::debug!(container = %id, "its shim does not hold the DNS server's sockets"),
        Err(error) => tracing::debug!(container = %id, %error, "its shim does not hold the DNS server's sockets"),
    }
    Ok(sockets)
}

/// A container's DNS client settings. `None` if none of its networks has DNS names.
pub(crate) fn name_client(config: &ContainerConfig) -> Option<Client> {
    let named = || config.networks.iter().map(|network| &network.name).filter(|name| *name != DEFAULT_NETWORK);
    if config.network_mode != NetworkMode::Networks || (config.overlays.is_empty() && named().next().is_none()) {
        return None;
    }
    let has_external_route = config.overlays.iter().any(|endpoint| !endpoint.gateways.is_empty());
    let upstream = match config.dns.as_slice() {
        [] if has_external_route || !config.networks.is_empty() => Upstream::Host,
        [] => Upstream::Disabled,
        servers => Upstream::Servers(servers.to_vec()),
    };
    Some(Client {
        networks: config.overlays.iter().map(|endpoint| &endpoint.network).chain(named()).cloned().collect(),
        layers: (config.overlays.iter().map(|endpoint| (endpoint.network.clone(), Layer::Cluster)))
            .chain(config.networks.iter().map(|network| {
                (network.name.clone(), if network.between_hosts { Layer::Cluster } else { Layer::Host })
            }))
            .collect(),
        stack: config.name_scope.clone(),
        links: (config.networks.iter().flat_map(|network| &network.links))
            .map(|(name, alias)| (alias.to_lowercase(), name.to_lowercase()))
            .collect(),
        upstream,
    })
}

/// A requested network endpoint, adjusted for the container's own network settings.
pub(crate) fn effective_endpoint(config: &ContainerConfig, network: &NetworkEndpoint) -> NetworkEndpoint {
    let is_off =
        |of: &str| config.sysctls.get(&format!("net.ipv6.conf.{of}.disable_ipv6")).is_some_and(|set| set == "1");
    NetworkEndpoint { without_ipv6: network.without_ipv6 || is_off("all") || is_off("default"), ..network.clone() }
}

/// Length of a short container id.
const SHORT_ID: usize = 12;

/// A container's DNS names on overlay networks, apart from its aliases.
pub(crate) fn overlay_names(record: &Record) -> Vec<String> {
    let short: String = record.id.as_str().chars().take(SHORT_ID).collect();
    vec![record.config.name.clone().unwrap_or_else(|| record.id.to_string()), short]
}

/// Builds an overlay endpoint. `leads` selects the gateways that get a default route.
fn overlay_endpoint(place: OverlayGrant, interface: String, leads: impl Fn(&IpAddr) -> bool) -> OverlayEndpoint {
    OverlayEndpoint {
        mac: link_address(place.addresses.iter().map(ipnet::IpNet::addr)),
        network: place.network,
        interface,
        addresses: place.addresses,
        gateways: place.gateways.into_iter().filter(leads).collect(),
    }
}

/// The non-internal network with the highest priority. Ties are broken by name.
fn primary_grant<'a>(request_grants: &'a [OverlayGrant], asked: &[NetworkEndpoint]) -> Option<&'a OverlayGrant> {
    let priority = |place: &OverlayGrant| {
        let endpoint = asked.iter().find(|endpoint| endpoint.name == place.network);
        endpoint.map_or(0, |endpoint| endpoint.priority)
    };
    let outside = request_grants.iter().filter(|place| !place.internal);
    outside.min_by(|one, other| (priority(other), &one.network).cmp(&(priority(one), &other.network)))
}
