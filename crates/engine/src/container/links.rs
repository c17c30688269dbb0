//! Pure. Legacy links on the default network, which has no DNS server: `/etc/hosts` entries and environment variables.

use std::net::IpAddr;

use super::spec::hostname;
use crate::config::{ContainerConfig, ContainerId};
use stack_oci::ImageDefaults;

/// A linked container.
#[derive(Debug, Clone, Copy)]
pub struct Linked<'a> {
    /// The linked container's name inside the linking container.
    pub alias: &'a str,
    pub id: &'a ContainerId,
    pub config: &'a ContainerConfig,
    pub image: &'a ImageDefaults,
    pub address: IpAddr,
}

impl Linked<'_> {
    /// The names for its line in `/etc/hosts`.
    pub fn names(&self) -> String {
        let mut names = vec![self.alias.to_owned()];
        for name in [Some(hostname(self.id, self.config)), self.config.name.clone()].into_iter().flatten() {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names.join(" ")
    }

    /// Its exposed ports, in order.
    fn ports(&self) -> Vec<(u16, &str)> {
        let message = self.image.exposed_ports.iter().chain(&self.config.exposed_ports);
        let mut ports: Vec<(u16, &str)> = message
            .filter_map(|text| {
                let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
                Some((number.parse().ok()?, protocol))
            })
            .collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    /// `KEY=value`: `DB_PORT_3306_TCP_ADDR`, `DB_NAME`, and its own variables as `DB_ENV_…`. `own` is the name of the linking
    /// container.
    pub fn variables(&self, own: &str) -> Vec<String> {
        let (prefix, address) = (self.alias.to_uppercase().replace('-', "_"), self.address);
        let ports = self.ports();
        let mut all = Vec::new();
        all.extend(ports.first().map(|(port, protocol)| format!("{prefix}_PORT={protocol}://{address}:{port}")));
        for (port, protocol) in ports {
            let name = format!("{prefix}_PORT_{port}_{}", protocol.to_uppercase());
            all.push(format!("{name}={protocol}://{address}:{port}"));
            all.push(format!("{name}_ADDR={address}"));
            all.push(format!("{name}_PORT={port}"));
            all.push(format!("{name}_PROTO={protocol}"));
        }
        all.push(format!("{prefix}_NAME=/{own}/{}", self.alias));
        let image = self.image.environment.iter().filter_map(|entry| entry.split_once('='));
        let image = image.filter(|(name, _)| !self.config.environment.contains_key(*name));
        let own = self.config.environment.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let theirs = image.chain(own).filter(|(name, _)| !["HOME", "PATH"].contains(name));
        all.extend(theirs.map(|(name, value)| format!("{prefix}_ENV_{name}={value}")));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_provides_names_and_variables() {
        let id: ContainerId = "0123456789abcdef".parse().unwrap();
        let config = ContainerConfig {
            name: Some("db1".to_owned()),
            exposed_ports: vec!["3306/tcp".to_owned(), "53/udp".to_owned()],
            environment: [("USER", "me"), ("PATH", "/x")].map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..ContainerConfig::default()
        };
        let image = ImageDefaults {
            exposed_ports: vec!["3306/tcp".to_owned()],
            environment: vec!["USER=nobody".to_owned(), "A=1".to_owned()],
            ..ImageDefaults::default()
        };
        let address = IpAddr::from([172, 17, 0, 2]);
        let linked = Linked { alias: "my-db", id: &id, config: &config, image: &image, address };
        assert_eq!(linked.names(), "my-db 0123456789ab db1");
        assert_eq!(
            linked.variables("web"),
            [
                "MY_DB_PORT=udp://172.17.0.2:53",
                "MY_DB_PORT_53_UDP=udp://172.17.0.2:53",
                "MY_DB_PORT_53_UDP_ADDR=172.17.0.2",
                "MY_DB_PORT_53_UDP_PORT=53",
                "MY_DB_PORT_53_UDP_PROTO=udp",
                "MY_DB_PORT_3306_TCP=tcp://172.17.0.2:3306",
                "MY_DB_PORT_3306_TCP_ADDR=172.17.0.2",
                "MY_DB_PORT_3306_TCP_PORT=3306",
                "MY_DB_PORT_3306_TCP_PROTO=tcp",
                "MY_DB_NAME=/web/my-db",
                "MY_DB_ENV_A=1",
                "MY_DB_ENV_USER=me",
            ]
        );
    }
}
