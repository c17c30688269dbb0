//! Pure. Containers, as list entries and in detail.

mod host_config;
mod older;

use super::network::overlay_id;
use super::text::{NEVER, identifier, milliseconds, nanoseconds, seconds, signed, span};
use crate::decode::create::Asked;
use bollard_stubs::models::{
    ContainerConfig, ContainerInspectResponse, ContainerState as State, ContainerStateStatusEnum, ContainerSummary,
    ContainerSummaryHealth, ContainerSummaryHealthStatusEnum, ContainerSummaryHostConfig,
    ContainerSummaryNetworkSettings, ContainerSummaryStateEnum, ContainerWaitResponse, DriverData, EndpointIpamConfig,
    EndpointSettings, Health as DockerHealth, HealthConfig, HealthStatusEnum, HealthcheckResult, HostConfig,
    ImageConfig, MountPoint, MountType, NetworkSettings, PortBinding, PortMap, PortSummary, PortSummaryTypeEnum,
};
use host_config::host_config;
pub use older::older_inspect;
use serde::Deserialize as _;
use stack_engine::ContainerPaths;
use stack_engine::container::{
    Container, ContainerMountSource, ContainerState, ExitStatus, Health, Healthcheck, ImageDefaults, NetworkMode,
    ProbeOutcome, volumes,
};
use stack_engine::selinux::Relabel;
use stack_network::overlay::OverlayEndpoint;
use stack_network::{Attachment, DEFAULT_NETWORK, Endpoint, NetworkEndpoint, Protocol};
use stack_units::path::clean_from_root as clean;
use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

/// A container and the extra data needed to describe it.
pub struct Subject {
    /// The unpacked size of the image.
    pub image_bytes: u64,
    pub container: Container,
    /// The image id, or the original digest if the image was removed.
    pub image_id: String,
    /// The image's configuration.
    pub image: ImageConfig,
    /// Network ids by name.
    pub network_ids: Arc<HashMap<String, String>>,
    /// The container's current network attachments.
    pub attachment: Attachment,
    /// Volume paths by name.
    pub volume_paths: HashMap<String, String>,
    /// The name of the built-in runtime.
    pub default_runtime: &'static str,
    /// The paths of the container's files on the host.
    pub paths: ContainerPaths,
    /// The ids of the container's unfinished execs.
    pub execs: Vec<String>,
    /// The names of the containers that this container links to, in link order.
    pub linked: Vec<String>,
    /// The names by which other containers link to this one, such as `/web/db`.
    pub names_by_links: Vec<String>,
}

fn list(values: &Option<Vec<String>>) -> Vec<String> {
    values.clone().unwrap_or_default()
}

/// A container's DNS names on networks with name resolution, in Docker's order.
fn dns_names(container: &Container, asked: Option<&NetworkEndpoint>) -> Vec<String> {
    let short = container.id.as_str().chars().take(12).collect();
    let aliases = asked.into_iter().flat_map(|asked| asked.aliases.iter().cloned());
    let mut names: Vec<String> = Vec::new();
    for name in
        [container.name.clone()].into_iter().chain(aliases).chain([short]).chain(container.config.hostname.clone())
    {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

impl Subject {
    /// The original create request, if it was stored.
    fn asked(&self) -> Option<Asked> {
        self.container.config.asked.as_ref().and_then(|asked| Asked::deserialize(asked).ok())
    }

    fn entrypoint(&self) -> Vec<String> {
        self.container.config.entrypoint.clone().unwrap_or_else(|| list(&self.image.entrypoint))
    }

    /// The effective command. As in Docker, overriding the entrypoint drops the image's command.
    fn command(&self) -> Vec<String> {
        let config = &self.container.config;
        match &config.command {
            Some(command) => command.clone(),
            None if config.entrypoint.is_some() => Vec::new(),
            None => list(&self.image.cmd),
        }
    }

    fn arguments(&self) -> Vec<String> {
        let mut all = self.entrypoint();
        all.extend(self.command());
        all
    }

    fn environment(&self) -> Vec<String> {
        let config = &self.container.config;
        let removed: HashSet<&str> = config.environment_removed.iter().map(String::as_str).collect();
        let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
        let mut all = list(&self.image.env);
        all.retain(|entry| !config.environment.contains_key(&name(entry)));
        all.extend(config.environment.iter().map(|(key, value)| format!("{key}={value}")));
        all.retain(|entry| !removed.contains(name(entry).as_str()));
        all
    }

    /// The environment in the order that the client specified: the container's own variables first, including names
    /// without a value.
    fn environment_asked(&self, asked: &[String]) -> Vec<String> {
        let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
        let own: HashSet<String> = asked.iter().map(|entry| name(entry)).collect();
        let image = list(&self.image.env).into_iter().filter(|entry| !own.contains(&name(entry)));
        asked.iter().cloned().chain(image).collect()
    }

    fn hostname(&self) -> String {
        let id = self.container.id.as_str();
        self.container.config.hostname.clone().unwrap_or_else(|| id.chars().take(12).collect())
    }

    fn network_mode(&self) -> String {
        match &self.container.config.network_mode {
            NetworkMode::None => "none".to_owned(),
            NetworkMode::Host => "host".to_owned(),
            NetworkMode::Container(other) => format!("container:{other}"),
            NetworkMode::Networks => {
                self.container.config.networks.first().map_or_else(|| "none".to_owned(), |first| first.name.clone())
            }
        }
    }

    fn network_id(&self, name: &str) -> String {
        self.network_ids.get(name).cloned().unwrap_or_else(|| identifier("network", name))
    }

    /// The id of a requested network. A local network may have the same name as an overlay network.
    fn asked_id(&self, asked: &NetworkEndpoint) -> String {
        if asked.between_hosts { overlay_id(&asked.name) } else { self.network_id(&asked.name) }
    }

    fn networks(&self) -> HashMap<String, EndpointSettings> {
        let config = &self.container.config;
        let name = match config.network_mode {
            NetworkMode::None => "none",
            NetworkMode::Host => "host",
            NetworkMode::Container(_) => return HashMap::new(),
            NetworkMode::Networks => {
                let aliases = |name: &str| {
                    config.networks.iter().find(|network| network.name == name).map(|network| network.aliases.clone())
                };
                // A container that is only on overlay networks has an extra network just for publishing ports. Hide
                // that network.
                let was_asked = |name: &str| {
                    config.networks.iter().all(|network| !network.between_hosts)
                        || config.networks.iter().any(|network| network.name == name)
                };
                let attached = self.attachment.endpoints.iter().filter(|found| was_asked(&found.network));
                let mut all: HashMap<_, _> = attached
                    .map(|found| {
                        (
                            found.network.clone(),
                            endpoint(found, self.network_id(&found.network), aliases(&found.network)),
                        )
                    })
                    .collect();
                // Stack tasks get their overlay endpoints from the cluster.
                for found in config.overlays.iter().chain(&self.attachment.between) {
                    let settings = overlay_endpoint(found, overlay_id(&found.network), aliases(&found.network));
                    all.insert(found.network.clone(), settings);
                }
                // A stopped container still lists its networks.
                for network in &config.networks {
                    all.entry(network.name.clone()).or_insert_with(|| EndpointSettings {
                        network_id: Some(self.asked_id(network)),
                        aliases: Some(network.aliases.clone()),
                        mac_address: Some(network.mac.map(|mac| mac.to_string()).unwrap_or_default()),
                        ..unattached()
                    });
                }
                for asked in &config.networks {
                    if let Some(settings) = all.get_mut(&asked.name) {
                        settings.ipam_config = addresses_asked(asked);
                        settings.aliases = Some(asked.aliases.clone()).filter(|aliases| !aliases.is_empty());
                        let links = asked.links.iter().map(|(name, alias)| format!("{name}:{alias}"));
                        settings.links = Some(links.collect()).filter(|links: &Vec<String>| !links.is_empty());
                        let options: HashMap<String, String> = asked.options.clone().into_iter().collect();
                        settings.driver_opts = Some(options).filter(|options| !options.is_empty());
                    }
                }
                for (name, settings) in &mut all {
                    if name != DEFAULT_NETWORK {
                        let asked = config.networks.iter().find(|asked| asked.name == *name);
                        settings.dns_names = Some(dns_names(&self.container, asked));
                    }
                }
                return all;
            }
        };
        HashMap::from([(name.to_owned(), EndpointSettings { network_id: Some(self.network_id(name)), ..unattached() })])
    }

    fn mounts(&self) -> Vec<MountPoint> {
        let config = &self.container.config;
        let defaults = ImageDefaults { volumes: list(&self.image.volumes), ..ImageDefaults::default() };
        let mut all = Vec::new();
        // `--tmpfs` mounts are reported in their own field.
        let asked = self.asked().map(|asked| asked.host_config);
        let tmpfs = asked.as_ref().and_then(|asked| asked.tmpfs.clone()).unwrap_or_default();
        let mode = |target: &str, default: &str| {
            asked.as_ref().map_or(default, |asked| mount_mode(asked, target, default)).to_owned()
        };
        for mount in config.mounts.iter().filter(|mount| !tmpfs.contains_key(&mount.target)) {
            let point = match &mount.source {
                ContainerMountSource::Bind { path, propagation, .. } => MountPoint {
                    typ: Some(MountType::BIND.to_string()),
                    source: Some(path.display().to_string()),
                    propagation: Some(propagation.clone().unwrap_or_else(|| "rprivate".to_owned())),
                    ..MountPoint::default()
                },
                ContainerMountSource::Tmpfs { .. } => MountPoint {
                    typ: Some(MountType::TMPFS.to_string()),
                    source: Some(String::new()),
                    ..MountPoint::default()
                },
                ContainerMountSource::Image { reference, .. } => MountPoint {
                    typ: Some(MountType::IMAGE.to_string()),
                    name: Some(reference.clone()),
                    // An image mount has no host path.
                    source: Some(self.container.mounted_images.get(&mount.target).cloned().unwrap_or_default()),
                    propagation: Some("rprivate".to_owned()),
                    ..MountPoint::default()
                },
                // Handled below, together with the image's volumes.
                ContainerMountSource::Volume { .. } => continue,
            };
            all.push(MountPoint {
                destination: Some(clean(&mount.target)),
                mode: Some(mode(&mount.target, mount.relabel.map_or("", Relabel::letter))),
                rw: Some(!mount.read_only && !matches!(mount.source, ContainerMountSource::Image { .. })),
                ..point
            });
        }
        for volume in volumes(&self.container.id, config, &defaults) {
            let own = config.mounts.iter().find(|mount| mount.target == volume.target);
            let read_only = own.is_some_and(|mount| mount.read_only);
            // The default SELinux label is the shared one.
            let relabel = own.and_then(|mount| mount.relabel).unwrap_or(Relabel::Shared);
            all.push(MountPoint {
                typ: Some(MountType::VOLUME.to_string()),
                source: Some(self.volume_paths.get(&volume.name).cloned().unwrap_or_default()),
                name: Some(volume.name),
                destination: Some(clean(&volume.target)),
                driver: Some("local".to_owned()),
                mode: Some(mode(&volume.target, relabel.letter())),
                rw: Some(!read_only),
                propagation: Some(String::new()),
            });
        }
        all
    }
}

/// The `-v` options as written. Mounts from the image or from another container have none.
fn mount_mode<'a>(asked: &'a HostConfig, target: &str, default: &'a str) -> &'a str {
    for bind in asked.binds.iter().flatten() {
        let mut parts = bind.split(':');
        if parts.nth(1) == Some(target) {
            return parts.next().unwrap_or(default);
        }
    }
    if asked.mounts.iter().flatten().any(|mount| mount.target.as_deref() == Some(target)) { default } else { "" }
}

/// The addresses that a container requested on a network. `None` if they are assigned automatically.
fn addresses_asked(asked: &NetworkEndpoint) -> Option<EndpointIpamConfig> {
    let all = EndpointIpamConfig {
        ipv4_address: asked.address.map(|address| address.to_string()),
        ipv6_address: asked.address6.map(|address| address.to_string()),
        link_local_ips: Some(asked.link_local.iter().map(ToString::to_string).collect())
            .filter(|all: &Vec<String>| !all.is_empty()),
    };
    Some(all).filter(|all| *all != EndpointIpamConfig::default())
}

fn unattached() -> EndpointSettings {
    EndpointSettings {
        ip_address: Some(String::new()),
        gateway: Some(String::new()),
        ip_prefix_len: Some(0),
        mac_address: Some(String::new()),
        endpoint_id: Some(String::new()),
        ..EndpointSettings::default()
    }
}

/// The endpoint id, derived from the MAC address, or from the IP address if the endpoint shares the host's MAC address.
pub(super) fn endpoint_id(endpoint: &Endpoint) -> String {
    if endpoint.mac.is_empty() {
        let addresses: Vec<String> = endpoint.addresses().map(|address| address.to_string()).collect();
        identifier("endpoint", &addresses.join(" "))
    } else {
        identifier("endpoint", &endpoint.mac)
    }
}

fn endpoint(found: &Endpoint, network_id: String, aliases: Option<Vec<String>>) -> EndpointSettings {
    let has_gateway = !found.routes_by_interface && !found.internal;
    EndpointSettings {
        network_id: Some(network_id),
        endpoint_id: Some(endpoint_id(found)),
        mac_address: Some(found.mac.clone()),
        gateway: Some(found.gateway.filter(|_| has_gateway).map_or_else(String::new, |at| at.to_string())),
        ip_address: Some(found.address.map_or_else(String::new, |net| net.addr().to_string())),
        ip_prefix_len: Some(found.address.map_or(0, |net| i64::from(net.prefix_len()))),
        ipv6_gateway: found.ipv6.filter(|_| has_gateway).map(|part| part.gateway.to_string()),
        global_ipv6_address: found.ipv6.map(|part| part.net.addr().to_string()),
        global_ipv6_prefix_len: found.ipv6.map(|part| i64::from(part.net.prefix_len())),
        gw_priority: Some(found.priority),
        aliases,
        ..EndpointSettings::default()
    }
}

fn overlay_endpoint(found: &OverlayEndpoint, network_id: String, aliases: Option<Vec<String>>) -> EndpointSettings {
    let mac = found.mac.map(|byte| format!("{byte:02x}")).join(":");
    let address = |is_ipv6: bool| found.addresses.iter().find(|net| net.addr().is_ipv6() == is_ipv6);
    let gateway = |is_ipv6: bool| found.gateways.iter().find(|gateway| gateway.is_ipv6() == is_ipv6);
    EndpointSettings {
        network_id: Some(network_id),
        endpoint_id: Some(identifier("endpoint", &mac)),
        mac_address: Some(mac),
        gateway: Some(gateway(false).map(ToString::to_string).unwrap_or_default()),
        ip_address: address(false).map(|net| net.addr().to_string()),
        ip_prefix_len: address(false).map(|net| i64::from(net.prefix_len())),
        ipv6_gateway: gateway(true).map(ToString::to_string),
        global_ipv6_address: address(true).map(|net| net.addr().to_string()),
        global_ipv6_prefix_len: address(true).map(|net| i64::from(net.prefix_len())),
        aliases,
        ..EndpointSettings::default()
    }
}

fn protocol(protocol: Protocol) -> (PortSummaryTypeEnum, &'static str) {
    match protocol {
        Protocol::Tcp => (PortSummaryTypeEnum::TCP, "tcp"),
        Protocol::Udp => (PortSummaryTypeEnum::UDP, "udp"),
        Protocol::Sctp => (PortSummaryTypeEnum::SCTP, "sctp"),
    }
}

/// Either the requested or the actual port bindings.
fn port_map(ports: &[stack_network::PortBinding], asked: bool) -> PortMap {
    let mut map = PortMap::new();
    for port in ports {
        let key = format!("{}/{}", port.container_port, protocol(port.protocol).1);
        let number = match (port.host_port, port.host_port_last) {
            // Either any host port was requested, or the port is routed directly without a host port.
            (0, _) => String::new(),
            (first, Some(last)) => format!("{first}-{last}"),
            (number, None) => number.to_string(),
        };
        let usual = if asked { "" } else { "0.0.0.0" };
        let address = port.host_ip.map_or_else(|| usual.to_owned(), |address| address.to_string());
        let all = map.entry(key).or_default().get_or_insert_default();
        all.push(PortBinding { host_ip: Some(address), host_port: Some(number) });
    }
    map
}

/// The published ports, plus those that are only exposed.
fn ports_given(subject: &Subject) -> PortMap {
    let mut map = port_map(&subject.container.ports, false);
    let config = &subject.container.config;
    let has_network =
        config.network_mode == NetworkMode::Networks && !(config.networks.is_empty() && config.overlays.is_empty());
    if has_network && matches!(subject.container.state, ContainerState::Running { .. }) {
        for port in exposed_ports(subject) {
            map.entry(port).or_insert(None);
        }
    }
    map
}

/// The exposed but unpublished ports, which `docker ps` shows without a host mapping.
fn unpublished_ports(subject: &Subject) -> Vec<PortSummary> {
    let summary = |(port, bindings): (String, Option<_>)| {
        let (number, protocol) = port.split_once('/').filter(|_| bindings.is_none())?;
        Some(PortSummary { private_port: number.parse().ok()?, typ: protocol.parse().ok(), ..PortSummary::default() })
    };
    let mut all: Vec<PortSummary> = ports_given(subject).into_iter().filter_map(summary).collect();
    all.sort_by_key(|port| (port.private_port, port.typ));
    all
}

/// The ports exposed by the image, by the container, or by publishing them.
fn exposed_ports(subject: &Subject) -> Vec<String> {
    let config = &subject.container.config;
    let mut exposed = list(&subject.image.exposed_ports);
    if config.asked.is_none() {
        exposed
            .extend(config.ports.iter().map(|port| format!("{}/{}", port.container_port, protocol(port.protocol).1)));
    }
    exposed.extend(config.exposed_ports.clone());
    exposed.sort();
    exposed.dedup();
    exposed
}

/// The status that `docker ps` shows: `Up 3 minutes (healthy)`, `Exited (0) 2 hours ago`. `now` is in Unix
/// milliseconds.
pub fn status_text(container: &Container, now: u64) -> String {
    let since = |time: u64| span(now.saturating_sub(time) / 1000);
    match &container.state {
        ContainerState::Created | ContainerState::Starting => "Created".to_owned(),
        ContainerState::Removing => "Removal In Progress".to_owned(),
        ContainerState::Exited(status) if container.restarting => {
            format!("Restarting ({}) {} ago", status.code, since(status.finished_at))
        }
        ContainerState::Exited(_) if container.has_only_failed_starts() => "Created".to_owned(),
        ContainerState::Exited(status) => format!("Exited ({}) {} ago", status.code, since(status.finished_at)),
        ContainerState::Running { started_at, .. } => {
            let health = match container.health.as_ref().map(|state| state.health) {
                _ if container.paused => " (Paused)",
                None => "",
                Some(Health::Starting) => " (health: starting)",
                Some(Health::Healthy) => " (healthy)",
                Some(Health::Unhealthy) => " (unhealthy)",
            };
            format!("Up {}{health}", since(*started_at))
        }
    }
}

/// One row of `/containers/json`. `now` is in Unix milliseconds.
pub fn summary(subject: &Subject, now: u64) -> ContainerSummary {
    let container = &subject.container;
    let state = match container.state {
        ContainerState::Created | ContainerState::Starting => ContainerSummaryStateEnum::CREATED,
        ContainerState::Running { .. } if container.paused => ContainerSummaryStateEnum::PAUSED,
        ContainerState::Running { .. } => ContainerSummaryStateEnum::RUNNING,
        ContainerState::Exited(_) if container.restarting => ContainerSummaryStateEnum::RESTARTING,
        ContainerState::Exited(_) if container.has_only_failed_starts() => ContainerSummaryStateEnum::CREATED,
        ContainerState::Exited(_) => ContainerSummaryStateEnum::EXITED,
        ContainerState::Removing => ContainerSummaryStateEnum::REMOVING,
    };
    let ports = container.ports.iter().map(|port| PortSummary {
        ip: (port.host_port != 0)
            .then(|| port.host_ip.map_or_else(|| "0.0.0.0".to_owned(), |address| address.to_string())),
        private_port: port.container_port,
        public_port: Some(port.host_port).filter(|number| *number != 0),
        typ: Some(protocol(port.protocol).0),
    });
    let health = container.health.as_ref().map(|state| ContainerSummaryHealth {
        status: Some(match state.health {
            Health::Starting => ContainerSummaryHealthStatusEnum::STARTING,
            Health::Healthy => ContainerSummaryHealthStatusEnum::HEALTHY,
            Health::Unhealthy => ContainerSummaryHealthStatusEnum::UNHEALTHY,
        }),
        failing_streak: Some(i64::from(state.failing_streak)),
    });
    ContainerSummary {
        id: Some(container.id.to_string()),
        names: Some([format!("/{}", container.name)].into_iter().chain(subject.names_by_links.clone()).collect()),
        image: Some(container.config.image.clone()),
        image_id: Some(subject.image_id.clone()),
        command: Some(subject.arguments().join(" ")),
        created: Some(seconds(container.created_at)),
        ports: Some(ports.chain(unpublished_ports(subject)).collect()),
        labels: Some(container.labels.clone().into_iter().collect()),
        state: Some(state),
        status: Some(status_text(container, now)),
        host_config: Some(ContainerSummaryHostConfig {
            network_mode: Some(subject.network_mode()),
            annotations: Some(container.config.annotations.clone().into_iter().collect::<HashMap<_, _>>())
                .filter(|annotations| !annotations.is_empty()),
        }),
        network_settings: Some(ContainerSummaryNetworkSettings { networks: Some(subject.networks()) }),
        mounts: Some(subject.mounts()),
        health,
        ..ContainerSummary::default()
    }
}

/// The response for `/containers/{id}/json`.
pub fn inspect(subject: &Subject) -> ContainerInspectResponse {
    let container = &subject.container;
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let mut arguments = subject.arguments().into_iter();
    let state = state(container);
    ContainerInspectResponse {
        id: Some(container.id.to_string()),
        created: Some(milliseconds(container.created_at)),
        path: Some(arguments.next().unwrap_or_default()),
        args: Some(arguments.collect()),
        state: Some(State { health: state.health.or_else(|| health_after_exit(subject)), ..state }),
        image: Some(subject.image_id.clone()),
        name: Some(format!("/{}", container.name)),
        restart_count: Some(i64::from(container.restarts)),
        driver: Some("overlay".to_owned()),
        platform: Some("linux".to_owned()),
        hosts_path: path(&subject.paths.hosts),
        hostname_path: path(&subject.paths.hostname),
        resolv_conf_path: path(&subject.paths.resolver),
        log_path: path(&subject.paths.log),
        mount_label: Some(container.selinux.as_ref().map(|labels| labels.mount.clone()).unwrap_or_default()),
        process_label: Some(container.selinux.as_ref().and_then(|labels| labels.process.clone()).unwrap_or_default()),
        host_config: Some(host_config(subject)),
        graph_driver: Some(DriverData { name: "overlay".to_owned(), data: HashMap::new() }),
        mounts: Some(subject.mounts()),
        exec_ids: Some(subject.execs.clone()).filter(|execs| !execs.is_empty()),
        config: Some(config(subject)),
        network_settings: Some(NetworkSettings {
            ports: Some(ports_given(subject)),
            networks: Some(subject.networks()),
            ..NetworkSettings::default()
        }),
        ..ContainerInspectResponse::default()
    }
}

/// The health status of an exited container. Scripts that poll `.State.Health.Status` must be able to detect the exit.
fn health_after_exit(subject: &Subject) -> Option<DockerHealth> {
    let container = &subject.container;
    let own = container.config.healthcheck.as_ref().and_then(|check| check.test.first());
    let kind = own.or_else(|| subject.image.healthcheck.as_ref()?.test.as_ref()?.first())?;
    let has_ended = matches!(container.state, ContainerState::Exited(_)) && !container.has_only_failed_starts();
    (has_ended && kind != "NONE").then(|| DockerHealth {
        status: Some(HealthStatusEnum::UNHEALTHY),
        failing_streak: Some(0),
        log: Some(Vec::new()),
    })
}

fn state(container: &Container) -> State {
    let status = match container.state {
        ContainerState::Created | ContainerState::Starting => ContainerStateStatusEnum::CREATED,
        ContainerState::Running { .. } if container.paused => ContainerStateStatusEnum::PAUSED,
        ContainerState::Running { .. } => ContainerStateStatusEnum::RUNNING,
        ContainerState::Exited(_) if container.restarting => ContainerStateStatusEnum::RESTARTING,
        ContainerState::Exited(_) if container.has_only_failed_starts() => ContainerStateStatusEnum::CREATED,
        ContainerState::Exited(_) => ContainerStateStatusEnum::EXITED,
        ContainerState::Removing => ContainerStateStatusEnum::REMOVING,
    };
    let health = container.health.as_ref().map(|state| DockerHealth {
        status: Some(match state.health {
            Health::Starting => HealthStatusEnum::STARTING,
            Health::Healthy => HealthStatusEnum::HEALTHY,
            Health::Unhealthy => HealthStatusEnum::UNHEALTHY,
        }),
        failing_streak: Some(i64::from(state.failing_streak)),
        log: Some(state.log.iter().map(probed).collect()),
    });
    let time = |time: Option<u64>| Some(time.map_or_else(|| NEVER.to_owned(), milliseconds));
    let base = State {
        status: Some(status),
        // A restarting container counts as running.
        running: Some(container.restarting),
        paused: Some(container.paused),
        restarting: Some(container.restarting),
        oom_killed: Some(false),
        dead: Some(false),
        pid: Some(0),
        exit_code: Some(0),
        error: Some(String::new()),
        started_at: time(container.previous_run.as_ref().and_then(|run| run.started_at)),
        finished_at: time(container.previous_run.as_ref().map(|run| run.finished_at)),
        health,
    };
    match &container.state {
        ContainerState::Created | ContainerState::Starting | ContainerState::Removing => base,
        ContainerState::Running { pid, started_at } => State {
            running: Some(true),
            pid: Some(i64::from(*pid)),
            started_at: Some(milliseconds(*started_at)),
            ..base
        },
        ContainerState::Exited(exit) if exit.is_failed_start() => {
            State { exit_code: Some(i64::from(exit.code)), error: Some(exit.error.clone().unwrap_or_default()), ..base }
        }
        ContainerState::Exited(exit) => State {
            oom_killed: Some(exit.oom),
            exit_code: Some(i64::from(exit.code)),
            error: Some(exit.error.clone().unwrap_or_default()),
            started_at: time(exit.started_at),
            finished_at: Some(milliseconds(exit.finished_at)),
            ..base
        },
    }
}

fn healthcheck(check: &Healthcheck) -> HealthConfig {
    let span = |span: Option<std::time::Duration>| span.map(|span| signed(span.as_nanos()));
    HealthConfig {
        test: Some(check.test.clone()),
        interval: span(check.interval),
        timeout: span(check.timeout),
        retries: check.retries.map(i64::from),
        start_period: span(check.start_period),
        start_interval: span(check.start_interval),
    }
}

fn probed(outcome: &ProbeOutcome) -> HealthcheckResult {
    HealthcheckResult {
        start: Some(nanoseconds(outcome.started_at)),
        end: Some(nanoseconds(outcome.finished_at)),
        exit_code: Some(i64::from(outcome.code)),
        output: Some(outcome.output.clone()),
    }
}

/// The container's configuration, merged with its image's.
pub fn config(subject: &Subject) -> ContainerConfig {
    let (container, image) = (&subject.container, &subject.image);
    let config = &container.config;
    let exposed = exposed_ports(subject);
    let asked = subject.asked();
    let given = |given: fn(&Asked) -> bool| Some(asked.as_ref().is_some_and(given));
    let mut volumes = list(&image.volumes);
    volumes.extend(
        asked.iter().flat_map(|asked| asked.volumes.clone()).filter(|target| !list(&image.volumes).contains(target)),
    );
    ContainerConfig {
        hostname: Some(subject.hostname()),
        domainname: Some(config.domainname.clone().unwrap_or_default()),
        user: Some(config.user.clone().or_else(|| image.user.clone()).unwrap_or_default()),
        attach_stdin: given(|asked| asked.attach_stdin),
        attach_stdout: given(|asked| asked.attach_stdout),
        attach_stderr: given(|asked| asked.attach_stderr),
        exposed_ports: (!exposed.is_empty()).then_some(exposed),
        tty: Some(config.tty),
        open_stdin: Some(config.stdin_open),
        stdin_once: Some(config.stdin_once),
        env: Some(match &asked {
            Some(asked) => subject.environment_asked(&asked.env),
            None => subject.environment(),
        }),
        cmd: Some(subject.command()),
        healthcheck: config.healthcheck.as_ref().map(healthcheck).or_else(|| image.healthcheck.clone()),
        image: Some(config.image.clone()),
        volumes: Some(volumes).filter(|volumes| !volumes.is_empty()),
        working_dir: Some(config.working_dir.clone().or_else(|| image.working_dir.clone()).unwrap_or_default()),
        entrypoint: Some(subject.entrypoint()).filter(|entrypoint| !entrypoint.is_empty()),
        labels: Some(container.labels.clone().into_iter().collect()),
        stop_signal: config.stop_signal.clone().or_else(|| image.stop_signal.clone()),
        stop_timeout: config
            .stop_grace
            .map(|grace| if grace.as_secs() == u64::from(u32::MAX) { -1 } else { signed(grace.as_secs()) }),
        ..ContainerConfig::default()
    }
}

/// The response for `/containers/{id}/wait`. Start failures are reported to the caller of start; an error here would
/// mean that the wait itself failed.
pub fn waited(status: &ExitStatus) -> ContainerWaitResponse {
    ContainerWaitResponse { status_code: i64::from(status.code), error: None }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{TIME, container, exited, running};
    use super::*;
    use stack_engine::container::HealthState;

    fn subject(state: ContainerState) -> Subject {
        Subject {
            container: container("aa11", "web", state),
            image_id: "sha256:bb".to_owned(),
            image: ImageConfig {
                entrypoint: Some(vec!["/run".to_owned()]),
                cmd: Some(vec!["serve".to_owned()]),
                env: Some(vec!["PATH=/bin".to_owned(), "MODE=image".to_owned()]),
                volumes: Some(vec!["/data".to_owned()]),
                ..ImageConfig::default()
            },
            network_ids: Arc::default(),
            attachment: Attachment::default(),
            default_runtime: "runc",
            paths: ContainerPaths::default(),
            execs: Vec::new(),
            linked: Vec::new(),
            names_by_links: Vec::new(),
            image_bytes: 0,
            volume_paths: HashMap::from([("aa11.own_data".to_owned(), "/v/aa11.own_data/_data".to_owned())]),
        }
    }

    #[test]
    fn human_readable_status() {
        let now = TIME + 182_000;
        let health = |health| HealthState { health, failing_streak: 0, last_output: String::new(), log: Vec::new() };
        let text = |state: ContainerState, health: Option<HealthState>, now: u64| {
            status_text(&Container { health, ..container("aa11", "web", state) }, now)
        };
        assert_eq!(text(running(), None, now), "Up 3 minutes");
        assert_eq!(text(running(), Some(health(Health::Healthy)), now), "Up 3 minutes (healthy)");
        assert_eq!(text(running(), Some(health(Health::Starting)), now), "Up 3 minutes (health: starting)");
        assert_eq!(text(exited(7), None, now), "Exited (7) 3 minutes ago");
        assert_eq!(text(ContainerState::Created, None, now), "Created");
        assert_eq!(text(running(), None, 0), "Up Less than a second");
        let paused = Container { paused: true, ..container("aa11", "web", running()) };
        assert_eq!(status_text(&paused, now), "Up 3 minutes (Paused)");
        let restarting = Container { restarting: true, ..container("aa11", "web", exited(1)) };
        assert_eq!(status_text(&restarting, now), "Restarting (1) 3 minutes ago");
    }

    #[test]
    fn list_entry() {
        let mut subject = subject(running());
        subject.container.config.network_mode = NetworkMode::Host;
        let row = summary(&subject, TIME + 5000);
        assert_eq!(row.names, Some(vec!["/web".to_owned()]));
        assert_eq!(row.command.as_deref(), Some("/run sleep 9"));
        assert_eq!((row.created, row.status.as_deref()), (Some(1_700_000_000), Some("Up 4 seconds")));
        assert!(row.network_settings.unwrap().networks.unwrap().contains_key("host"));
    }

    #[test]
    fn commands_merge_by_dockers_rule() {
        let mut own = subject(running());
        assert_eq!(own.environment(), ["PATH=/bin", "MODE=test"]);
        own.container.config.command = None;
        assert_eq!(own.arguments(), ["/run", "serve"]);
        own.container.config.entrypoint = Some(vec!["/other".to_owned()]);
        assert_eq!(own.arguments(), ["/other"]);
        own.container.config.environment_removed = vec!["PATH".to_owned()];
        assert_eq!(own.environment(), ["MODE=test"]);
    }

    #[test]
    fn full_inspect_response() {
        let mut subject = subject(exited(7));
        subject.container.config.ports = vec![stack_network::PortBinding {
            host_ip: None,
            host_port: 8080,
            container_port: 80,
            protocol: Protocol::Tcp,
            shared: false,
            ..Default::default()
        }];
        let document = serde_json::to_value(inspect(&subject)).unwrap();
        assert_eq!(document["State"]["Status"], "exited");
        assert_eq!(document["State"]["ExitCode"], 7);
        assert_eq!(document["State"]["FinishedAt"], "2023-11-14T22:13:22.000000000Z");
        assert_eq!((&document["Path"], &document["Args"][0]), (&"/run".into(), &"sleep".into()));
        assert_eq!(document["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"], "8080");
        assert_eq!(document["NetworkSettings"]["Ports"], serde_json::json!({}));
        assert_eq!(document["Config"]["ExposedPorts"], serde_json::json!({"80/tcp": {}}));
        assert_eq!(document["Mounts"][0]["Source"], "/v/aa11.own_data/_data");
        assert_eq!(document["HostConfig"]["Memory"], 0);
    }

    #[test]
    fn wait_response() {
        let ContainerState::Exited(mut status) = exited(127) else { panic!("it has ended") };
        assert_eq!(serde_json::to_value(waited(&status)).unwrap(), serde_json::json!({"StatusCode": 127}));
        status.error = Some("no such program".to_owned());
        assert_eq!(waited(&status).error, None, "it was told to whoever started it");
    }
}
