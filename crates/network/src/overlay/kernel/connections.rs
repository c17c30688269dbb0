//! Stale conntrack entries in a container's namespace.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;

use stack_netlink::{Connection, Conntrack, Filter};

use crate::dns::NAME_SERVER;
use crate::kernel::{KernelError, delete_flows, flush_unreplied_flows, inside, refused};
use crate::overlay::services::StaleFlows;

/// The kernel's UDP socket tables. An open file stays bound to the namespace it was opened in.
const SOCKETS: [&str; 2] = ["/proc/thread-self/net/udp", "/proc/thread-self/net/udp6"];

/// Its TCP socket tables, for IPv4 and IPv6. An IPv6 socket may also connect to an IPv4 address.
const TCP_SOCKETS: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
const COUNTERS: &str = "/proc/thread-self/net/snmp";
/// The state in a TCP socket table.
const SYN_SENT: &str = "02";

/// A container's conntrack entries.
#[derive(Debug, Default)]
pub struct Tracked {
    /// [`SOCKETS`], opened in the container's namespace. Later reads need no change of namespace.
    sockets: Vec<File>,
}

impl Tracked {
    /// Deletes the conntrack entries that match `forgotten`.
    pub fn forget(&mut self, netns: &File, forgotten: &StaleFlows) -> Result<(), KernelError> {
        let datagrams = self.forget_datagrams(netns, forgotten);
        let backends: BTreeSet<IpAddr> = forgotten.moved.iter().map(|(_, backend)| *backend).collect();
        if !backends.is_empty() && inside(netns, is_connecting).unwrap_or(true) {
            flush_unreplied_flows(netns, &backends)?;
        }
        datagrams
    }

    fn forget_datagrams(&mut self, netns: &File, forgotten: &StaleFlows) -> Result<(), KernelError> {
        // A conntrack dump walks the entries of all namespaces, which takes about 10 ms. Most containers have no UDP
        // socket, so skip it.
        if forgotten.is_empty() || !self.has_sockets(netns).unwrap_or(true) {
            return Ok(());
        }
        let tracking = Conntrack::open_in(netns)
            .map_err(refused(|| "open a conntrack socket in a container's network namespace".to_owned()))?;
        let datagrams = tracking
            .connections(Filter::Datagrams)
            .map_err(refused(|| "list a container's conntrack entries".to_owned()))?;
        let forgotten = datagrams.iter().filter(|connection| is_forgotten(connection, forgotten));
        delete_flows(&tracking, forgotten, || "delete a container's conntrack entry".to_owned())
    }

    fn has_sockets(&mut self, netns: &File) -> io::Result<bool> {
        if self.sockets.is_empty() {
            self.sockets = inside(netns, || {
                // The second file does not exist without IPv6.
                SOCKETS.iter().map(File::open).filter(|opened| !is_absent(opened)).collect()
            })?;
        }
        for list in &self.sockets {
            if lists_sockets(&read_again(list)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a socket of this thread's namespace waits for the reply to a SYN. Each table takes about a tenth of the time of a
/// conntrack dump, and the counters take none.
fn is_connecting() -> io::Result<bool> {
    if active_opens(&fs::read_to_string(COUNTERS)?) == Some(0) {
        return Ok(false);
    }
    for table in TCP_SOCKETS.iter().map(fs::read_to_string).filter(|table| !is_absent(table)) {
        if table?.lines().any(|line| line.split_whitespace().nth(3) == Some(SYN_SENT)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// How many TCP connections were ever begun in the namespace.
fn active_opens(counters: &str) -> Option<u64> {
    let mut lines = counters.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let (names, values) = (lines.next()?, lines.next()?);
    names.zip(values).find(|(name, _)| *name == "ActiveOpens")?.1.parse().ok()
}

fn is_absent<T>(opened: &io::Result<T>) -> bool {
    opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn read_again(list: &File) -> io::Result<String> {
    let (mut text, mut part, mut at) = (Vec::new(), [0; 4096], 0);
    loop {
        let length = list.read_at(&mut part, at)?;
        if length == 0 {
            return String::from_utf8(text).map_err(io::Error::other);
        }
        text.extend(part.iter().take(length));
        at += u64::try_from(length).unwrap_or(u64::MAX);
    }
}

/// Whether the table lists any socket other than the DNS server's.
fn lists_sockets(list: &str) -> bool {
    let own = format!("{:08X}:", u32::from_ne_bytes(NAME_SERVER.octets()));
    // After the header, each line starts with a number and the socket's address.
    let mut addresses = list.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1));
    addresses.any(|address| !address.starts_with(&own))
}

fn is_forgotten(connection: &Connection, forgotten: &StaleFlows) -> bool {
    let (Some(asked), Some(answering)) = (connection.asked.destination, connection.answering.source) else {
        return false;
    };
    if connection.is_translated {
        forgotten.moved.contains(&(asked, answering))
    } else {
        forgotten.served.contains(&asked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outgoing_connections_are_counted() {
        let counters = "Ip: Forwarding\nIp: 1\nTcp: MaxConn ActiveOpens PassiveOpens\nTcp: -1 7 0\n";
        assert_eq!((active_opens(counters), active_opens("")), (Some(7), None));
    }

    #[test]
    fn dns_server_sockets_are_not_counted() {
        let heading =
            "   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n";
        let server = u32::from_ne_bytes([127, 0, 0, 11]);
        let own =
            format!("{heading} 3312: {server:08X}:8C1F 00000000:0000 07 00000000:00000000 00:00000000 00000000\n");
        assert!(!lists_sockets(heading));
        assert!(!lists_sockets(&own));
        assert!(lists_sockets(&format!(
            "{own}  201: 00000000:1F90 00000000:0000 07 00000000:00000000 00:00000000 0\n"
        )));
    }
}
