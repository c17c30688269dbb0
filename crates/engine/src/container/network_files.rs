//! A container's `hosts`, `hostname` and `resolv.conf` files: written at start, updated at run time.

use std::fs;
use std::io;
use std::net::IpAddr;

use super::files::{self, NetworkContext};
use super::launch::Launcher;
use super::links::Linked;
use super::record::Record;
use super::spec;
use crate::config::{ContainerConfig, ContainerId, NetworkMode};
use stack_network::DEFAULT_NETWORK;
use stack_network::dns::{ResolverFile, ResolverOverrides, container_resolver_file};

impl Launcher {
    /// Writes the files for a start.
    pub(super) fn fill_network_files(&self, record: &Record, around: &NetworkContext) -> io::Result<()> {
        let (id, config) = (&record.id, &record.config);
        let state = self.records.directory(id);
        let hostname = spec::hostname(id, config);
        let own_network = config.network_mode != NetworkMode::Host;
        // Write in place, since the files are already mounted.
        let mut linked = config.clone();
        self.each_link(config, |link, _| linked.extra_hosts.push((link.names(), link.address.to_string())));
        let hosts = match fs::read_to_string("/etc/hosts") {
            // Falls back to the generated file if the host has none.
            Ok(host) if !own_network => files::hosts_of_host(&host, &linked),
            _ => files::hosts(&hostname, &linked, around),
        };
        fs::write(state.join("hosts"), hosts)?;
        fs::write(state.join("hostname"), format!("{hostname}\n"))?;
        let resolver_file = if around.name_servers.is_empty() {
            files::resolv_conf(&host_resolv_conf(), config, around, own_network)
        } else {
            served_resolver_file(config)
        };
        fs::write(state.join("resolv.conf"), resolver_file)
    }

    /// The environment variables for a container's links on the default network.
    pub(super) fn link_variables(&self, record: &Record) -> Vec<String> {
        let own = record.config.name.clone().unwrap_or_else(|| record.id.to_string());
        let mut all = Vec::new();
        if record.config.networks.iter().any(|network| network.name == DEFAULT_NETWORK) {
            self.each_link(&record.config, |link, network| {
                if network == DEFAULT_NETWORK && link.address.is_ipv4() {
                    all.extend(link.variables(&own));
                }
            });
        }
        all
    }

    /// Calls `emit` for every address of every linked container, with its network.
    fn each_link(&self, config: &ContainerConfig, mut emit: impl FnMut(Linked<'_>, &str)) {
        for (other, alias) in &config.links {
            let Some(record) = self.records.read(other) else { continue };
            for endpoint in self.networking.networks.attachment(other.as_str()).unwrap_or_default().endpoints {
                for address in endpoint.addresses() {
                    let (config, image) = (&record.config, &record.image);
                    emit(Linked { alias, id: other, config, image, address }, &endpoint.network);
                }
            }
        }
    }

    /// Updates the network files of a running container that gained addresses, and possibly its first DNS server. Keeps
    /// the container's own edits.
    pub fn fill_joined(&self, record: &Record, addresses: &[IpAddr], newly_served: bool) -> io::Result<()> {
        let state = self.records.directory(&record.id);
        let path = state.join("hosts");
        let hostname = spec::hostname(&record.id, &record.config);
        let mut hosts = fs::read_to_string(&path)?;
        for &address in addresses {
            hosts = files::hosts_with(&hosts, &hostname, &record.config, address);
        }
        fs::write(&path, hosts)?;
        if newly_served {
            fs::write(state.join("resolv.conf"), served_resolver_file(&record.config))?;
        }
        Ok(())
    }

    /// Removes released addresses from a container's hosts file.
    pub fn forget_addresses(&self, id: &ContainerId, addresses: &[IpAddr]) -> io::Result<()> {
        let path = self.records.directory(id).join("hosts");
        let mut hosts = fs::read_to_string(&path)?;
        for &address in addresses {
            hosts = files::hosts_without(&hosts, address);
        }
        fs::write(&path, hosts)
    }
}

/// The resolv.conf of a container that uses the embedded DNS server.
fn served_resolver_file(config: &ContainerConfig) -> String {
    let own = ResolverOverrides { search: config.dns_search.clone(), options: config.dns_options.clone() };
    container_resolver_file(&ResolverFile::parse(&host_resolv_conf()), &own)
}

/// The host's resolver settings. With systemd-resolved, returns its upstream servers, since its stub address only works
/// on the host.
fn host_resolv_conf() -> String {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    if text.contains("nameserver 127.0.0.53") {
        return fs::read_to_string("/run/systemd/resolve/resolv.conf").unwrap_or(text);
    }
    text
}
