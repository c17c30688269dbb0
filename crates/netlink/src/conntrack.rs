//! Connection tracking (linux/netfilter/nfnetlink_conntrack.h).

use std::net::IpAddr;
use std::os::fd::AsFd;

use nix::sys::socket::SockProtocol;

use crate::error::{Error, ignore_absent};
use crate::message::{self, Message, at, attributes, family, find, flag, number, octets};
use crate::socket::Socket;

/// Message types, with the subsystem in the high byte.
const GET: u16 = 0x0101;
const DELETE: u16 = 0x0102;
/// The length of `struct nfgenmsg`: family, version, resource.
const HEADER: usize = 4;

/// Attributes of a connection (`CTA_*`).
const TUPLE_ORIG: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_STATE: u16 = 4;
const ID: u16 = 12;
const ZONE: u16 = 18;
const FILTER: u16 = 25;
const STATUS_MASK: u16 = 26;
/// Attributes of a tuple (one direction of a connection).
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
/// The source attributes for IPv4 and IPv6, followed by the destination attributes.
const SOURCES: [u16; 2] = [1, 3];
const DESTINATIONS: [u16; 2] = [2, 4];
/// Attributes of a tuple's protocol.
const NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
/// Attributes of the protocol info: the TCP block, and the state within it.
const TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const TIME_WAIT: u8 = 7;
const CLOSED: u8 = 8;
const UDP: u8 = 17;
/// A packet has passed in the reply direction (`IPS_SEEN_REPLY`).
const SEEN_REPLY: u32 = 1 << 1;
/// The connection has DNAT (`IPS_DST_NAT`).
const TRANSLATED: u32 = 1 << 5;
/// Filter attributes, one per direction, and the field bits from the kernel's `nf_internals.h`.
const FILTER_ORIG: u16 = 1;
const FILTER_REPLY: u16 = 2;
const BY_SOURCE: u32 = 1;
const BY_PROTOCOL: u32 = 1 << 3;

/// A conntrack socket for one network namespace.
#[derive(Debug)]
pub struct Conntrack(Socket);

/// One direction of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tuple {
    pub source: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    /// `None`: the protocol has no ports.
    pub source_port: Option<u16>,
    /// `None`: the protocol has no ports.
    pub destination_port: Option<u16>,
}

/// A conntrack entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connection {
    /// The original direction.
    pub asked: Tuple,
    /// The reply direction.
    pub answering: Tuple,
    /// The IP protocol number.
    pub protocol: u8,
    /// Whether DNAT applies.
    pub is_translated: bool,
    has_reply: bool,
    /// Whether it is a closed TCP connection.
    pub is_closed: bool,
    /// The following fields identify the entry to the kernel: family, original tuple, zone and id.
    family: u8,
    name: [Option<Vec<u8>>; 3],
}

/// Selects the connections to list. The kernel does the filtering.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    All,
    /// UDP connections.
    Datagrams,
    /// Connections whose replies come from this address.
    ReplySource(IpAddr),
    /// Connections with DNAT that have had no reply.
    TranslatedUnreplied,
}

impl Tuple {
    fn read(value: &[u8]) -> Self {
        let addresses = find(value, ADDRESSES).unwrap_or_default();
        let protocol = find(value, PROTOCOL).unwrap_or_default();
        let one_of = |kinds: [u16; 2]| {
            attributes(addresses).find(|(kind, _)| kinds.contains(kind)).and_then(|(_, value)| message::address(value))
        };
        let port = |kind| find(protocol, kind).and_then(|value| at(value, 0)).map(u16::from_be_bytes);
        Self {
            source: one_of(SOURCES),
            destination: one_of(DESTINATIONS),
            source_port: port(SOURCE_PORT),
            destination_port: port(DESTINATION_PORT),
        }
    }
}

impl Connection {
    fn request(&self, kind: u16) -> Message {
        let [asked, zone, id] = &self.name;
        Message::new(kind, 0, header(self.family))
            .nest(TUPLE_ORIG, |tuple| tuple.raw(asked.as_deref().unwrap_or_default()))
            .with_some(ZONE, zone.as_deref())
            .with_some(ID, id.as_deref())
    }

    fn read(body: &[u8]) -> Option<Self> {
        let [family, ..]: [u8; HEADER] = at(body, 0)?;
        let rest = body.get(HEADER..)?;
        let asked = find(rest, TUPLE_ORIG)?;
        let tcp = find(rest, PROTOCOL_STATE).and_then(|state| find(state, TCP));
        let state = tcp.and_then(|tcp| find(tcp, TCP_STATE)).and_then(|state| state.first().copied());
        let status = find(rest, STATUS).and_then(at_network_order).unwrap_or_default();
        Some(Self {
            asked: Tuple::read(asked),
            answering: Tuple::read(find(rest, TUPLE_REPLY)?),
            protocol: *find(find(asked, PROTOCOL)?, NUMBER)?.first()?,
            is_translated: status & TRANSLATED != 0,
            has_reply: status & SEEN_REPLY != 0,
            is_closed: matches!(state, Some(TIME_WAIT | CLOSED)),
            family,
            name: [Some(asked), find(rest, ZONE), find(rest, ID)].map(|value| value.map(<[u8]>::to_vec)),
        })
    }
}

fn at_network_order(value: &[u8]) -> Option<u32> {
    number(value).map(u32::from_be)
}

fn header(family: u8) -> [u8; HEADER] {
    [family, 0, 0, 0]
}

impl Filter {
    fn requests(self) -> Vec<Message> {
        match self {
            Self::All => vec![Message::new(GET, flag::DUMP, header(0))],
            // The kernel only filters if a family is given.
            Self::Datagrams => [2, 10]
                .map(|family| {
                    Message::new(GET, flag::DUMP, header(family))
                        .nest(TUPLE_ORIG, |tuple| tuple.nest(PROTOCOL, |protocol| protocol.with(NUMBER, [UDP])))
                        .nest(FILTER, |filter| filter.with(FILTER_ORIG, BY_PROTOCOL.to_ne_bytes()))
                })
                .into(),
            Self::TranslatedUnreplied => vec![
                Message::new(GET, flag::DUMP, header(0))
                    .with(STATUS, TRANSLATED.to_be_bytes())
                    .with(STATUS_MASK, (TRANSLATED | SEEN_REPLY).to_be_bytes()),
            ],
            Self::ReplySource(address) => {
                let request = Message::new(GET, flag::DUMP, header(family(address)));
                // The kernel's IPv6 address filter is broken: it treats equal addresses as different.
                let IpAddr::V4(_) = address else { return vec![request] };
                let answering = |tuple: Message| tuple.nest(ADDRESSES, |all| all.with(SOURCES[0], octets(address)));
                vec![
                    request
                        .nest(TUPLE_REPLY, answering)
                        .nest(FILTER, |filter| filter.with(FILTER_REPLY, BY_SOURCE.to_ne_bytes())),
                ]
            }
        }
    }

    /// Applies the filter in user space, for kernels that ignore it.
    fn has(self, connection: &Connection) -> bool {
        match self {
            Self::All => true,
            Self::Datagrams => connection.protocol == UDP,
            Self::ReplySource(address) => connection.answering.source == Some(address),
            Self::TranslatedUnreplied => connection.is_translated && !connection.has_reply,
        }
    }
}

impl Conntrack {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open() -> Result<Self, Error> {
        Socket::open(SockProtocol::NetlinkNetFilter, None).map(Self)
    }

    /// Opens a socket in another network namespace.
    pub fn open_in(netns: impl AsFd) -> Result<Self, Error> {
        Socket::open(SockProtocol::NetlinkNetFilter, Some(netns.as_fd())).map(Self)
    }

    /// Lists the connections that match the filter.
    pub fn connections(&self, filter: Filter) -> Result<Vec<Connection>, Error> {
        let mut found = Vec::new();
        for request in filter.requests() {
            found.extend(self.0.list(&request, |body| Connection::read(body).filter(|one| filter.has(one)))?);
        }
        Ok(found)
    }

    /// Whether a listed entry still exists, and has had no reply until now.
    pub fn is_unreplied(&self, connection: &Connection) -> Result<bool, Error> {
        let now = self.0.get(&connection.request(GET), Connection::read)?;
        Ok(now.is_some_and(|now| now.name == connection.name && !now.has_reply))
    }

    /// Deletes a conntrack entry. Returns whether it existed.
    pub fn forget(&self, connection: &Connection) -> Result<bool, Error> {
        ignore_absent(self.0.request(&connection.request(DELETE)))
    }
}
