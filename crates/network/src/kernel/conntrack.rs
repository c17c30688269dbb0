//! Deletes conntrack entries that point to removed containers.
//!
//! There can be hundreds of thousands of entries, mostly closed TCP connections, which linger for two minutes. So the
//! kernel does the filtering, and closed connections are left alone: a new connection from the same port replaces them.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use stack_netlink::{Connection, Conntrack, Filter, Rtnetlink};

use super::{KernelError, refused};
use crate::udp_flows::{Flow, UdpBackends, is_stale};

/// Longer than a round trip between hosts, and shorter than the second after which a SYN is sent again.
const REPLY_TIMEOUT: Duration = Duration::from_millis(400);

/// ICMP echo has no source port that a client could reuse.
fn is_open(connection: &Connection) -> bool {
    connection.answering.source_port.is_some() && !connection.is_closed
}

fn connect() -> Result<Conntrack, KernelError> {
    Conntrack::open().map_err(refused(|| "open a conntrack socket".to_owned()))
}

/// Deletes conntrack entries one by one, ignoring those that are already gone. `what` describes the operation in
/// errors.
pub fn delete_flows<'a>(
    tracking: &Conntrack,
    mut connections: impl Iterator<Item = &'a Connection>,
    what: impl Fn() -> String,
) -> Result<(), KernelError> {
    connections.try_for_each(|connection| tracking.forget(connection).map(drop).map_err(refused(&what)))
}

/// Deletes the conntrack entries whose replies came from `address`, so that a client that keeps its source port reaches
/// the current backend.
pub fn flush_flows_to(address: IpAddr) -> Result<(), KernelError> {
    let tracking = connect()?;
    let what = || format!("delete the conntrack entries for {address}");
    let answered = tracking.connections(Filter::ReplySource(address)).map_err(refused(what))?;
    delete_flows(&tracking, answered.iter().filter(|connection| is_open(connection)), what)
}

/// Deletes the UDP conntrack entries that redirect these loopback ports to relays of a previous process. Otherwise a
/// client that keeps its source port would never reach the new relay.
pub fn flush_relayed_flows(ports: &BTreeSet<u16>) -> Result<(), KernelError> {
    let tracking = connect()?;
    let what = || "delete the conntrack entries for loopback relays".to_owned();
    let datagrams = tracking.connections(Filter::Datagrams).map_err(refused(what))?;
    let relayed = |connection: &&Connection| {
        let (asked, served) = (&connection.asked, &connection.answering);
        asked.destination.is_some_and(|address| address.is_loopback())
            && asked.destination == served.source
            && asked.destination_port != served.source_port
            && asked.destination_port.is_some_and(|port| ports.contains(&port))
    };
    delete_flows(&tracking, datagrams.iter().filter(relayed), what)
}

/// Deletes the UDP conntrack entries of published ports whose backend is no longer in `has`. `netns` is the host's
/// network namespace, or `None` for the calling thread's.
pub fn flush_stale_flows(netns: Option<&File>, had: &UdpBackends, has: &UdpBackends) -> Result<(), KernelError> {
    let (links, tracking) = match netns {
        Some(netns) => (Rtnetlink::open_in(netns), Conntrack::open_in(netns)),
        None => (Rtnetlink::open(), Conntrack::open()),
    };
    let links = links.map_err(refused(|| "open a netlink socket".to_owned()))?;
    let tracking = tracking.map_err(refused(|| "open a conntrack socket".to_owned()))?;
    let addresses = links.addresses().map_err(refused(|| "list the host's addresses".to_owned()))?;
    let own: BTreeSet<IpAddr> = addresses.iter().map(|(_, address)| address.addr()).collect();
    let is_own = |address: IpAddr| address.is_loopback() || own.contains(&address);
    let what = || "delete stale conntrack entries of published ports".to_owned();
    let mut datagrams = tracking.connections(Filter::Datagrams).map_err(refused(what))?;
    datagrams.retain(|one| flow(one).is_some_and(|flow| is_own(flow.asked.ip()) && is_stale(flow, had, has)));
    delete_flows(&tracking, datagrams.iter(), what)
}

/// Deletes the conntrack entries of connection attempts that were sent to these backends and got no reply, as when their host
/// has failed. Such an entry would send every SYN from the same source port there for two minutes, including retransmissions.
///
/// The reply of a live backend may be on its way, and without its entry that connection would be reset. So the entries are
/// deleted in the background, if they are still unreplied after [`REPLY_TIMEOUT`].
pub fn flush_unreplied_flows(netns: &File, backends: &BTreeSet<IpAddr>) -> Result<(), KernelError> {
    let tracking = Conntrack::open_in(netns).map_err(refused(|| "open a conntrack socket".to_owned()))?;
    let what = || "delete the unreplied conntrack entries of removed backends".to_owned();
    let mut attempts = tracking.connections(Filter::TranslatedUnreplied).map_err(refused(what))?;
    attempts.retain(|attempt| attempt.answering.source.is_some_and(|backend| backends.contains(&backend)));
    if attempts.is_empty() {
        return Ok(());
    }
    let flush = move || {
        std::thread::sleep(REPLY_TIMEOUT);
        // A dump takes long enough for a restarted backend to answer a retransmission, so each entry is read on its own.
        let deleted = attempts.iter().try_for_each(|attempt| {
            if tracking.is_unreplied(attempt)? { tracking.forget(attempt).map(drop) } else { Ok(()) }
        });
        if let Err(error) = deleted {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "connection attempts to a removed backend may hang"
            );
        }
    };
    std::thread::Builder::new().name("conntrack".to_owned()).spawn(flush).map(drop).map_err(refused(what))
}

/// Converts a conntrack entry to a flow. Returns `None` if the protocol has no ports.
fn flow(connection: &Connection) -> Option<Flow> {
    let (asked, answering) = (&connection.asked, &connection.answering);
    Some(Flow {
        asked: SocketAddr::new(asked.destination?, asked.destination_port?),
        answering: SocketAddr::new(answering.source?, answering.source_port?),
    })
}
