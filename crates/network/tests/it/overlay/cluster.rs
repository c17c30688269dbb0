//! Hosts on one link, and a model of the controllers that provides their networks.
#![expect(clippy::unwrap_used, reason = "only tests call these; what fails here fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use stack_netlink::{LinkChange, LinkKind, NewLink, Rtnetlink};
use stack_network::overlay::{
    Ingress, Neighbour, Overlay, OverlayConfig, OverlayEndpoint, OverlayNetwork, Overlays, Reconciled, VirtualService,
    link_address,
};
use stack_oci::Protocol;

use super::machines::Machine;

pub struct Host {
    pub number: u8,
    pub machine: Machine,
    pub overlay: Overlay,
}

/// All hosts, the switch between them, and the desired state.
pub struct Cluster {
    pub hosts: Vec<Host>,
    pub switch: Machine,
    pub networks: BTreeMap<String, DesiredNetwork>,
    ipv6_underlay: bool,
    /// The switch applies NAT, so no host has the address that the others use for it.
    translated: bool,
}

/// The desired state of a network.
#[derive(Default, Clone)]
pub struct DesiredNetwork {
    pub number: u8,
    pub internal: bool,
    pub ipv6: bool,
    pub without_ipv4: bool,
    /// Maps task numbers to hosts.
    pub tasks: BTreeMap<u8, u8>,
    /// Maps service numbers to tasks.
    pub services: BTreeMap<u8, BTreeSet<u8>>,
    /// The services that pin each client to one task.
    pub sticky: BTreeSet<u8>,
    /// Maps published ports to services.
    pub published: BTreeMap<(Protocol, u16), u8>,
    /// Published ports that are restricted to one host address.
    pub only_on: BTreeMap<u16, IpAddr>,
}

impl DesiredNetwork {
    pub fn ipv4(&self, last: u8) -> IpAddr {
        Ipv4Addr::new(10, 77, self.number, last).into()
    }

    pub fn ipv6(&self, last: u8) -> IpAddr {
        Ipv6Addr::new(0xfd77, self.number.into(), 0, 0, 0, 0, 0, last.into()).into()
    }

    pub fn addresses(&self, last: u8) -> Vec<IpAddr> {
        let ipv4 = (!self.without_ipv4).then(|| self.ipv4(last));
        ipv4.into_iter().chain(self.ipv6.then(|| self.ipv6(last))).collect()
    }

    fn with_length(address: IpAddr) -> IpNet {
        match address {
            IpAddr::V4(address) => Ipv4Net::new_assert(address, 24).into(),
            IpAddr::V6(address) => Ipv6Net::new_assert(address, 64).into(),
        }
    }

    fn all(&self, tasks: impl IntoIterator<Item = u8>) -> Vec<IpAddr> {
        tasks.into_iter().flat_map(|task| self.addresses(task)).collect()
    }
}

/// A host's own address on a network.
pub const fn own(host: u8) -> u8 {
    200 + host
}

impl Cluster {
    pub fn new(count: u8) -> Self {
        Self::with_underlay(count, false)
    }

    pub fn with_underlay(count: u8, ipv6_underlay: bool) -> Self {
        let switch = Machine::new();
        let hosts: Vec<Host> = (1..=count).map(|number| host(number, &switch)).collect();
        Self { hosts, switch, networks: BTreeMap::new(), ipv6_underlay, translated: false }
    }

    /// Hosts with private addresses behind one-to-one NAT, as in clouds.
    pub fn behind_translation(count: u8) -> Self {
        let cluster = Self { translated: true, ..Self::new(count) };
        cluster.switch.command("ip", &["address", "add", "192.0.2.254/24", "dev", "switch"]);
        cluster.switch.run(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")).unwrap();
        let mut rules = String::from(
            "add table ip cloud; \
             add chain ip cloud in { type nat hook prerouting priority -100; }; \
             add chain ip cloud out { type nat hook postrouting priority 100; }; ",
        );
        for host in &cluster.hosts {
            let (own, public) = (underlay_ipv4(host.number), public_ipv4(host.number));
            rules += &format!("add rule ip cloud in ip daddr {public} dnat to {own}; ");
            rules += &format!("add rule ip cloud out ip saddr {own} snat to {public}; ");
            host.machine.command("ip", &["route", "add", "default", "via", "192.0.2.254"]);
        }
        cluster.switch.command("nft", &[&rules]);
        cluster
    }

    pub fn underlay(&self, host: u8) -> IpAddr {
        if self.translated {
            return public_ipv4(host).into();
        }
        if self.ipv6_underlay { underlay_ipv6(host).into() } else { underlay_ipv4(host).into() }
    }

    pub fn host(&self, number: u8) -> &Host {
        self.hosts.iter().find(|host| host.number == number).unwrap()
    }

    /// Adds a network to every host.
    pub fn network(&mut self, name: &str, number: u8, ipv6: bool) -> &mut DesiredNetwork {
        self.networks.insert(name.to_owned(), DesiredNetwork { number, ipv6, ..DesiredNetwork::default() });
        self.networks.get_mut(name).unwrap()
    }

    /// The desired networks of one host.
    pub fn value(&self, host: u8) -> Overlays {
        let networks = self.networks.iter().map(|(name, decided)| (name.clone(), self.told(host, name, decided)));
        Overlays { networks: networks.collect() }
    }

    fn told(&self, host: u8, name: &str, decided: &DesiredNetwork) -> OverlayNetwork {
        let neighbour = |last, at| {
            let addresses = decided.addresses(last);
            let mac = link_address(addresses.iter().copied());
            let place = self.underlay(at);
            addresses.into_iter().map(move |address| Neighbour { address, mac, host: place })
        };
        let elsewhere = decided.tasks.iter().filter(|(_, at)| **at != host);
        let mut neighbours: Vec<Neighbour> = elsewhere.flat_map(|(task, at)| neighbour(*task, *at)).collect();
        let others = self.hosts.iter().map(|other| other.number).filter(|other| *other != host);
        neighbours.extend(others.flat_map(|other| neighbour(own(other), other)));
        OverlayNetwork {
            name: name.to_owned(),
            vni: 0x1000 + u32::from(decided.number),
            mtu: if self.ipv6_underlay { 1430 } else { 1450 },
            subnets: Vec::new(),
            internal: decided.internal,
            encrypted: false,
            underlay: self.underlay(host),
            addresses: decided.addresses(own(host)).into_iter().map(DesiredNetwork::with_length).collect(),
            neighbours,
            services: decided
                .services
                .iter()
                .map(|(service, backends)| VirtualService {
                    addresses: decided.addresses(*service),
                    backends: decided.all(backends.iter().copied()),
                    sticky: decided.sticky.contains(service),
                })
                .collect(),
            ingress: decided
                .published
                .iter()
                .map(|((protocol, port), service)| {
                    let tasks = &decided.services[service];
                    let here = |task: &u8| decided.tasks.get(task) == Some(&host);
                    Ingress {
                        host_ip: decided.only_on.get(port).copied(),
                        protocol: *protocol,
                        port: *port,
                        target: 80,
                        local: decided.all(tasks.iter().copied().filter(here)),
                        remote: decided.all(tasks.iter().copied().filter(|task| !here(task))),
                        sticky: false,
                        proxy_protocol: false,
                    }
                })
                .collect(),
        }
    }

    /// Applies the desired state on every host, which must succeed.
    pub fn tell(&self) {
        std::thread::scope(|scope| {
            for host in &self.hosts {
                scope.spawn(|| self.emit_one(host.number));
            }
        });
    }

    pub fn emit_one(&self, number: u8) {
        let host = self.host(number);
        let value = self.value(number);
        host.machine.wait(|| host.overlay.set(value)).unwrap();
    }

    /// A machine on the underlay link that is not a cluster host.
    pub fn outside(&self) -> Machine {
        host(OUTSIDE, &self.switch).machine
    }

    /// The outside machine's addresses, IPv4 first.
    pub fn outside_addresses(&self) -> [IpAddr; 2] {
        self.host_addresses(OUTSIDE)
    }

    /// A host's underlay addresses, IPv4 first.
    pub fn host_addresses(&self, number: u8) -> [IpAddr; 2] {
        [underlay_ipv4(number).into(), underlay_ipv6(number).into()]
    }

    /// Simulates a daemon restart on a host. Its kernel state stays.
    pub fn restart(&mut self, number: u8) {
        let host = self.hosts.iter_mut().find(|host| host.number == number).unwrap();
        host.overlay = host.machine.run(|| Overlay::open(OverlayConfig::default()).unwrap());
    }

    /// Reconciles one host.
    pub fn reconcile(&self, number: u8) -> Reconciled {
        let host = self.host(number);
        host.machine.wait(|| host.overlay.reconcile()).unwrap()
    }

    /// Moves a task to a host, or to none, in the desired state.
    pub fn place(&mut self, network: &str, task: u8, host: Option<u8>) {
        let tasks = &mut self.networks.get_mut(network).unwrap().tasks;
        match host {
            Some(host) => tasks.insert(task, host),
            None => tasks.remove(&task),
        };
    }

    /// Sets which tasks of a service get new connections.
    pub fn serve(&mut self, network: &str, service: u8, tasks: &[u8]) {
        self.networks.get_mut(network).unwrap().services.insert(service, tasks.iter().copied().collect());
    }

    /// Detaches a task from its networks and stops it.
    pub fn stop(&self, host: u8, task: u8, machine: Machine) {
        drop(machine);
        let host = self.host(host);
        let id = format!("task{task}");
        host.machine.wait(|| host.overlay.detach_all(&id)).unwrap();
    }

    pub fn endpoint(&self, network: &str, task: u8, interface: &str) -> OverlayEndpoint {
        let decided = &self.networks[network];
        let addresses = decided.addresses(task);
        let at = decided.tasks[&task];
        OverlayEndpoint {
            network: network.to_owned(),
            interface: interface.to_owned(),
            mac: link_address(addresses.iter().copied()),
            addresses: addresses.into_iter().map(DesiredNetwork::with_length).collect(),
            gateways: if decided.internal || interface != "eth0" { Vec::new() } else { decided.addresses(own(at)) },
        }
    }

    /// Starts a task on its host: a namespace on its networks that serves its name on port 80.
    pub fn start(&self, networks: &[&str], task: u8) -> Machine {
        let machine = Machine::new();
        let host = self.host(self.networks[networks[0]].tasks[&task]);
        for (index, network) in networks.iter().enumerate() {
            let endpoint = self.endpoint(network, task, &format!("eth{index}"));
            let attach = || async { host.overlay.attach(&format!("task{task}"), &machine.netns, &endpoint).await };
            host.machine.wait(attach).unwrap();
        }
        machine.serve(&format!("task{task}"), 80);
        machine
    }

    /// Removes everything that the hosts created, and checks that it is gone.
    pub fn remove(&self) {
        for host in &self.hosts {
            host.machine.wait(|| host.overlay.remove_all()).unwrap();
            assert_eq!(links(&host.machine), Vec::<String>::new());
            assert_eq!(host.machine.command("nft", &["list", "tables"]), "");
        }
    }
}

const OUTSIDE: u8 = 99;

pub fn underlay_ipv4(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, host)
}

/// The public address of a host behind NAT.
pub fn public_ipv4(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, host)
}

pub fn underlay_ipv6(host: u8) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host.into())
}

fn host(number: u8, switch: &Machine) -> Host {
    let machine = Machine::new();
    let port = format!("host{number}");
    switch.wait(|| async {
        let connection = Rtnetlink::open().unwrap();
        if connection.link("switch").unwrap().is_none() {
            connection.make_link(&NewLink::new("switch", LinkKind::Bridge)).unwrap();
            connection.set_up("switch").unwrap();
        }
        connection.make_link(&NewLink::veth(&port, "up0", &machine.netns)).unwrap();
        let switch = Some(connection.index_of("switch").unwrap());
        connection.change_link(connection.index_of(&port).unwrap(), &[LinkChange::Master(switch)]).unwrap();
        connection.set_up(&port).unwrap();
        let inside = Rtnetlink::open_in(&machine.netns).unwrap();
        inside.set_up("lo").unwrap();
        let index = inside.index_of("up0").unwrap();
        inside.add_address(index, Ipv4Net::new_assert(underlay_ipv4(number), 24)).unwrap();
        inside.add_address(index, Ipv6Net::new_assert(underlay_ipv6(number), 64)).unwrap();
        inside.set_up("up0").unwrap();
    });
    let overlay = machine.run(|| Overlay::open(OverlayConfig::default()).unwrap());
    Host { number, machine, overlay }
}

/// A machine's link names, except loopback and the underlay link.
pub fn links(machine: &Machine) -> Vec<String> {
    machine.wait(|| async {
        let links = Rtnetlink::open().unwrap().links().unwrap();
        links.into_iter().map(|link| link.name).filter(|name| !matches!(name.as_str(), "lo" | "up0")).collect()
    })
}
