//! Pure. Backends of published UDP ports, and detection of stale conntrack entries.
//!
//! The kernel applies NAT rules only to the first packet of a flow. A client that keeps its socket would reach the old
//! container forever, so its conntrack entry must be deleted when the rules change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The backends of published UDP ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UdpBackends {
    /// By host port: the host address it is published on (`None`: all addresses of a family), and the backend.
    ports: BTreeMap<u16, BTreeSet<(Option<IpAddr>, SocketAddr)>>,
}

/// A UDP conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The original destination: an address of the host.
    pub asked: SocketAddr,
    /// The source of the replies.
    pub answering: SocketAddr,
}

impl UdpBackends {
    pub fn add(&mut self, port: u16, host: Option<IpAddr>, server: SocketAddr) {
        self.ports.entry(port).or_default().insert((host, server));
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }

    /// The possible backends for a destination. A port published on a specific address takes precedence there.
    fn at(&self, asked: SocketAddr) -> BTreeSet<SocketAddr> {
        let chosen = |host: Option<IpAddr>| {
            let all = self.ports.get(&asked.port()).into_iter().flatten();
            let there = all.filter(move |(at, server)| *at == host && server.is_ipv4() == asked.is_ipv4());
            there.map(|(_, server)| *server).collect::<BTreeSet<SocketAddr>>()
        };
        let own = chosen(Some(asked.ip()));
        if own.is_empty() { chosen(None) } else { own }
    }
}

/// Whether a flow must be deleted after the backends changed from `had` to `has`. That is the case if it points to
/// something other than the port's backends, or to a backend of a port that is no longer published.
#[must_use]
pub fn is_stale(flow: Flow, had: &UdpBackends, has: &UdpBackends) -> bool {
    let servers = has.at(flow.asked);
    if servers.is_empty() { had.at(flow.asked).contains(&flow.answering) } else { !servers.contains(&flow.answering) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(all: &[(u16, Option<&str>, &str)]) -> UdpBackends {
        let mut servers = UdpBackends::default();
        for (port, host, server) in all {
            servers.add(*port, host.map(|host| host.parse().unwrap()), server.parse().unwrap());
        }
        servers
    }

    fn flow(asked: &str, answering: &str) -> Flow {
        Flow { asked: asked.parse().unwrap(), answering: answering.parse().unwrap() }
    }

    #[test]
    fn active_client_is_moved_to_the_current_backend() {
        let [none, old, new] =
            [&[][..], &[(53, None, "10.0.0.2:5353")], &[(53, None, "10.0.0.3:5353")]].map(|all| servers(all));
        let served_by_old = flow("192.0.2.1:53", "10.0.0.2:5353");
        let sent_before = flow("192.0.2.1:53", "192.0.2.1:53");
        assert!(is_stale(served_by_old, &old, &new));
        assert!(is_stale(served_by_old, &old, &none), "nobody serves it now");
        assert!(is_stale(sent_before, &none, &new), "it was sent before the port was published");
        assert!(is_stale(served_by_old, &none, &new), "of an earlier process");
        assert!(!is_stale(served_by_old, &old, &old));
        assert!(!is_stale(sent_before, &none, &none));
        // A flow to one of several backends stays.
        let both = servers(&[(53, None, "10.0.0.2:5353"), (53, None, "10.0.0.3:5353")]);
        assert!(!is_stale(served_by_old, &old, &both));
    }

    #[test]
    fn host_ports_are_left_alone() {
        let at_one = servers(&[(53, Some("192.0.2.1"), "10.0.0.2:53"), (53, None, "[fd00::2]:53")]);
        let none = UdpBackends::default();
        assert!(is_stale(flow("192.0.2.1:53", "192.0.2.1:53"), &none, &at_one));
        assert!(!is_stale(flow("127.0.0.53:53", "127.0.0.53:53"), &none, &at_one));
        assert!(!is_stale(flow("192.0.2.1:123", "192.0.2.1:123"), &none, &at_one));
        assert!(is_stale(flow("[2001:db8::1]:53", "[2001:db8::1]:53"), &none, &at_one));
        // The rule for a specific address takes precedence over the wildcard.
        let two = servers(&[(53, Some("192.0.2.1"), "10.0.0.2:53"), (53, None, "10.0.0.3:53")]);
        assert!(is_stale(flow("192.0.2.1:53", "10.0.0.3:53"), &none, &two));
        assert!(!is_stale(flow("192.0.2.9:53", "10.0.0.3:53"), &none, &two));
    }
}
