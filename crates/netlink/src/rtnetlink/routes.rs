//! Routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::Rtnetlink;
use crate::error::{Error, ignore_absent};
use crate::message::{self, Message, at, attributes, family, flag, number, octets};

const NEW: u16 = 24;
const DELETE: u16 = 25;
const GET: u16 = 26;

/// The length of `struct rtmsg`: family, lengths of destination and source, type of service, table, origin, scope, kind, flags.
const HEADER: usize = 12;
/// Attributes (`RTA_*`).
const DESTINATION: u16 = 1;
const LINK: u16 = 4;
const GATEWAY: u16 = 5;
const METRIC: u16 = 6;
const SOURCE: u16 = 7;
const SEVERAL: u16 = 9;
const TABLE: u16 = 15;
/// The main routing table.
const MAIN: u32 = 254;
/// A static route (`RTPROT_STATIC`).
const STATIC: u8 = 4;
/// Scopes: on-link, and the wildcard for delete requests.
const ON_LINK: u8 = 253;
const ANY_SCOPE: u8 = 255;
/// A cached route exception (`RTM_F_CLONED`).
const LEARNED: u32 = 0x200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub to: IpNet,
    pub gateway: Option<IpAddr>,
    /// The output link's index; the first one for a multipath route.
    pub link: Option<u32>,
    /// The preferred source address.
    pub source: Option<IpAddr>,
    /// The lowest metric wins.
    pub metric: Option<u32>,
    pub kind: RouteKind,
    /// Whether it is in the main table, as all routes created here are.
    pub is_main: bool,
}

/// The route type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteKind {
    Unicast,
    Unreachable,
    Other(u8),
}

impl RouteKind {
    const fn number(self) -> u8 {
        match self {
            Self::Unicast => 1,
            Self::Unreachable => 7,
            Self::Other(number) => number,
        }
    }
}

impl Route {
    /// A route without a gateway or link.
    #[must_use]
    pub fn to(net: impl Into<IpNet>) -> Self {
        let to = net.into();
        Self { to, gateway: None, link: None, source: None, metric: None, kind: RouteKind::Unicast, is_main: true }
    }

    /// The IPv4 default route.
    #[must_use]
    pub fn default4() -> Self {
        Self::to(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0))
    }

    /// The IPv6 default route.
    #[must_use]
    pub fn default6() -> Self {
        Self::to(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0))
    }

    /// Sets the gateway.
    #[must_use]
    pub fn by(self, gateway: impl Into<IpAddr>) -> Self {
        Self { gateway: Some(gateway.into()), ..self }
    }

    /// Sets the output link by index.
    #[must_use]
    pub fn through(self, link: u32) -> Self {
        Self { link: Some(link), ..self }
    }

    /// Sets the preferred source address.
    #[must_use]
    pub fn from(self, source: impl Into<IpAddr>) -> Self {
        Self { source: Some(source.into()), ..self }
    }

    #[must_use]
    pub fn metric(self, metric: u32) -> Self {
        Self { metric: Some(metric), ..self }
    }

    /// Makes it an unreachable route.
    #[must_use]
    pub fn unreachable(self) -> Self {
        Self { kind: RouteKind::Unreachable, ..self }
    }

    #[must_use]
    pub fn is_default(&self) -> bool {
        self.to.prefix_len() == 0
    }

    fn message(&self, kind: u16, flags: u16, origin: u8, scope: u8) -> Message {
        let to = self.to.trunc();
        let header = [family(to.addr()), to.prefix_len(), 0, 0, 0, origin, scope, self.kind.number(), 0, 0, 0, 0];
        Message::new(kind, flags, header)
            .with(TABLE, MAIN.to_ne_bytes())
            .with(DESTINATION, octets(to.addr()))
            .with_some(GATEWAY, self.gateway.map(octets))
            .with_some(LINK, self.link.map(u32::to_ne_bytes))
            .with_some(SOURCE, self.source.map(octets))
            .with_some(METRIC, self.metric.map(u32::to_ne_bytes))
    }

    fn addition(&self, flags: u16) -> Message {
        let is_on_link = self.to.addr().is_ipv4() && self.gateway.is_none() && self.kind == RouteKind::Unicast;
        self.message(NEW, flag::CREATE | flags, STATIC, if is_on_link { ON_LINK } else { 0 })
    }

    /// Parses a route. Returns `None` for a cached route exception.
    fn read(body: &[u8]) -> Option<Self> {
        let [family, length, _, _, table, _, _, kind]: [u8; 8] = at(body, 0)?;
        let flags = u32::from_ne_bytes(at(body, 8)?);
        let mut table = u32::from(table);
        let nowhere = if family == 2 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let (mut destination, mut route) = (nowhere, Self::to(IpNet::from(nowhere)));
        route.kind = match kind {
            1 => RouteKind::Unicast,
            7 => RouteKind::Unreachable,
            other => RouteKind::Other(other),
        };
        for (kind, value) in attributes(body.get(HEADER..)?) {
            match kind {
                DESTINATION => destination = message::address(value)?,
                LINK => route.link = number(value),
                GATEWAY => route.gateway = message::address(value),
                METRIC => route.metric = number(value),
                SOURCE => route.source = message::address(value),
                TABLE => table = number(value)?,
                // `struct rtnexthop`: length, flags, hops, index of the link.
                SEVERAL => route.link = route.link.or(at(value, 4).map(u32::from_ne_bytes)),
                _ => {}
            }
        }
        route.to = IpNet::new(destination, length).ok()?;
        route.is_main = table == MAIN;
        (flags & LEARNED == 0).then_some(route)
    }
}

impl Rtnetlink {
    /// The routes of all tables.
    pub fn routes(&self) -> Result<Vec<Route>, Error> {
        self.0.list(&Message::new(GET, flag::DUMP, [0; HEADER]), Route::read)
    }

    /// The routes of the main table.
    pub fn main_routes(&self) -> Result<Vec<Route>, Error> {
        let mut routes = self.routes()?;
        routes.retain(|route| route.is_main);
        Ok(routes)
    }

    /// Looks up the route to an address, in any table.
    pub fn route_to(&self, address: IpAddr) -> Result<Option<Route>, Error> {
        let mut header = [0; HEADER];
        header[0] = family(address);
        header[1] = IpNet::from(address).prefix_len();
        let response = self.0.get(&Message::new(GET, 0, header).with(DESTINATION, octets(address)), |body| {
            let attributes = body.get(HEADER..)?;
            let mut route = Route::to(address);
            route.link = message::find(attributes, LINK).and_then(number);
            route.source = message::find(attributes, SOURCE).and_then(message::address);
            route.gateway = message::find(attributes, GATEWAY).and_then(message::address);
            Some(route)
        });
        match response {
            Err(error) if matches!(error.errno(), nix::errno::Errno::ENETUNREACH | nix::errno::Errno::EHOSTUNREACH) => {
                Ok(None)
            }
            other => other,
        }
    }

    /// Adds a route. Fails if it exists.
    pub fn add_route(&self, route: &Route) -> Result<(), Error> {
        self.0.request(&route.addition(flag::EXCLUSIVE))
    }

    /// Adds a route, replacing one with the same destination and metric.
    pub fn replace_route(&self, route: &Route) -> Result<(), Error> {
        self.0.request(&route.addition(flag::REPLACE))
    }

    /// Removes a route that matches this one's destination and set fields. Returns whether there was one.
    pub fn remove_route(&self, route: &Route) -> Result<bool, Error> {
        ignore_absent(self.0.request(&route.message(DELETE, 0, 0, ANY_SCOPE)))
    }
}
