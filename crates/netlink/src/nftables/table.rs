//! Pure. Tables as values, and their diffs.
//!
//! Keep the number of rules independent of the number of objects, and put the objects into maps. Packets then need few
//! lookups, and a change only touches a few elements.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The address families that a table handles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Family {
    /// IPv4 and IPv6.
    #[default]
    Inet,
    Ip,
    Ip6,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    pub family: Family,
    pub name: String,
    pub maps: Vec<Map>,
    /// The chains, in creation order: a chain precedes those that jump to it.
    pub chains: Vec<Chain>,
}

/// A set or a map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Map {
    /// Unique in the table.
    pub name: &'static str,
    /// The types of a key's parts.
    pub key: &'static [PartType],
    pub value: ValueType,
    pub elements: BTreeMap<Key, Value>,
}

/// An IP address family. Each map or rule applies to one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressFamily {
    Ipv4,
    Ipv6,
}

impl AddressFamily {
    pub const BOTH: [Self; 2] = [Self::Ipv4, Self::Ipv6];

    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::Ipv4,
            IpAddr::V6(_) => Self::Ipv6,
        }
    }
}

/// The type of a part of a key or a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartType {
    Ipv4,
    Ipv6,
    Number,
    Protocol,
    Port,
    /// An interface name.
    Interface,
}

/// A part of a key or a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Ipv4(Ipv4Addr),
    Ipv6(Ipv6Addr),
    Number(u32),
    /// An IP protocol number.
    Protocol(u8),
    Port(u16),
    /// An interface name.
    Interface(String),
}

impl From<IpAddr> for Part {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::Ipv4(address),
            IpAddr::V6(address) => Self::Ipv6(address),
        }
    }
}

/// A concatenated element key.
pub type Key = Vec<Part>;

/// The type of a map's values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueType {
    /// No values: a set.
    Nothing,
    Chain,
    Data(&'static [PartType]),
}

/// The value of an element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// No value: the key is a member of a set.
    Member,
    /// A `goto` to this chain, which does not return.
    Goto(String),
    Data(Vec<Part>),
}

/// A chain and its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// Unique in the table.
    pub name: String,
    /// `None` for a regular chain, which is only entered from other chains.
    pub hook: Option<Hook>,
    /// The rules, in evaluation order.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// A base chain for DNAT, and a copy of it that gets the packets that it did not translate.
    ///
    /// A commit is not atomic for a packet that is passing: it keeps the rules of the generation in which it entered the base
    /// chain, while its map lookups see the next one. It can thus find an empty chain or no element. The copy starts afresh.
    #[must_use]
    pub fn with_retry(name: &str, hook: Hook, rules: Vec<Rule>) -> [Self; 2] {
        let first = Self { name: name.to_owned(), hook: Some(hook), rules };
        let retry = Self { name: format!("{name}-retry"), ..first.clone() };
        [first, retry]
    }
}

/// The hook of a base chain. The policy is always accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Filters incoming packets before conntrack.
    RawPrerouting,
    /// Filters locally generated packets before conntrack.
    RawOutput,
    /// Filters locally generated packets after conntrack and before NAT.
    FilterOutput,
    /// Filters locally generated packets after NAT.
    FilterTranslatedOutput,
    /// Filters forwarded packets.
    FilterForward,
    /// DNAT for incoming packets.
    TranslatePrerouting,
    /// DNAT for locally generated packets.
    TranslateOutput,
    /// SNAT for outgoing packets.
    TranslatePostrouting,
}

/// An action for packets that match all conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub conditions: Vec<Condition>,
    pub action: Action,
}

/// A condition on a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// The input interface is this one.
    Input(String),
    /// The input interface is not this one.
    InputNot(String),
    /// The output interface is this one.
    Output(String),
    /// The output interface is not this one.
    OutputNot(String),
    /// The input interface is in this set.
    InputIn(&'static str),
    /// The output interface is in this set.
    OutputIn(&'static str),
    /// The pair of input and output interface is in this set.
    PassesBetween(&'static str),
    /// The source is in this subnet.
    Source(IpNet),
    /// The source is in this set.
    SourceIn(AddressFamily, &'static str),
    /// The destination is in this subnet.
    Destination(IpNet),
    /// The destination is in this set.
    DestinationIn(AddressFamily, &'static str),
    /// The destination is not in this set.
    DestinationNotIn(AddressFamily, &'static str),
    /// The destination is a local address.
    DestinationIsLocal,
    Family(AddressFamily),
    /// The IP protocol number.
    Protocol(u8),
    /// The destination port, for any transport protocol.
    Port(u16),
    /// The UDP payload starts with this byte.
    UdpPayloadStartsWith(u8),
    /// The packet starts a new connection.
    New,
    /// The packet belongs to an established or related connection.
    Established,
    /// The packet's connection has DNAT.
    DestinationTranslated,
    /// Matches one in this many packets at random.
    OneIn(u32),
}

/// How a backend is selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// Randomly, per connection.
    Random,
    /// By a hash of the client's address.
    Source,
}

/// The action of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    /// Rejects with a TCP reset. The rule must match only TCP.
    Reset,
    /// Rejects with ICMP "port unreachable".
    Refuse,
    /// Bypasses conntrack.
    Untracked,
    /// SNAT to the address of the output interface.
    Masquerade,
    /// DNAT to this address and port.
    Translate(IpAddr, u16),
    /// A `goto` to this chain, which does not return.
    Goto(String),
    /// Jumps (`goto`) to the chain that this map holds for the destination address.
    LookUpDestination(AddressFamily, &'static str),
    /// Jumps (`goto`) to the chain that this map holds for the protocol and destination port.
    LookUpPort(&'static str),
    /// The same, with the destination address as the last part of the key.
    LookUpPortAt(AddressFamily, &'static str),
    /// DNAT to the address that this map has for the destination address and an index below `count`.
    TranslateAddress {
        family: AddressFamily,
        /// Maps an address and an index to an address.
        map: &'static str,
        /// The number of backends.
        count: u32,
        /// How the index is chosen.
        choice: Choice,
    },
    /// DNAT to the address and port that this map has for the protocol, the port and an index below `count`.
    TranslatePort {
        family: AddressFamily,
        /// The key has the destination address before the index.
        by_address: bool,
        /// Maps a protocol, a port and an index to an address and a port.
        map: &'static str,
        /// The number of backends.
        count: u32,
        /// How the index is chosen.
        choice: Choice,
    },
}

/// The seed for hashing client addresses.
pub(super) const SOURCE_SEED: u32 = 0x5eed_4792;

impl Table {
    /// Finds a map by name.
    #[must_use]
    pub fn map(&self, name: &str) -> Option<&Map> {
        self.maps.iter().find(|map| map.name == name)
    }

    /// Finds a chain by name.
    #[must_use]
    pub fn chain(&self, name: &str) -> Option<&Chain> {
        self.chains.iter().find(|chain| chain.name == name)
    }
}

/// One change to a table. If changes are applied in variant order, no element ever points to a deleted chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change<'a> {
    RemoveElements(&'a Map, Vec<(&'a Key, &'a Value)>),
    /// Removes a chain and its rules.
    RemoveChain(&'a Chain),
    /// Adds an empty chain.
    AddChain(&'a Chain),
    /// Replaces a chain's rules.
    SetRules(&'a Chain),
    AddElements(&'a Map, Vec<(&'a Key, &'a Value)>),
}

/// The changes that turn one table into another of the same name. `None` if the table must be recreated, because its
/// maps or a chain's hook differ.
#[must_use]
pub fn difference<'a>(have: &'a Table, want: &'a Table) -> Option<Vec<Change<'a>>> {
    let same_maps = (have.family, &have.name) == (want.family, &want.name)
        && have.maps.len() == want.maps.len()
        && have
            .maps
            .iter()
            .zip(&want.maps)
            .all(|(have, want)| have.name == want.name && have.key == want.key && have.value == want.value);
    let same_hooks =
        have.chains.iter().all(|chain| want.chain(&chain.name).is_none_or(|other| other.hook == chain.hook));
    if !same_maps || !same_hooks {
        return None;
    }
    let mut changes = Vec::new();
    for (have, want) in have.maps.iter().zip(&want.maps) {
        let gone: Vec<_> = without(&have.elements, &want.elements);
        if !gone.is_empty() {
            changes.push(Change::RemoveElements(have, gone));
        }
    }
    // Jump targets come first, so remove chains in reverse order.
    let left = have.chains.iter().rev().filter(|chain| want.chain(&chain.name).is_none());
    changes.extend(left.map(Change::RemoveChain));
    let changed: Vec<_> = want.chains.iter().filter(|chain| have.chain(&chain.name) != Some(chain)).collect();
    changes
        .extend(changed.iter().filter(|chain| have.chain(&chain.name).is_none()).map(|chain| Change::AddChain(chain)));
    changes.extend(changed.iter().map(|chain| Change::SetRules(chain)));
    for (have, want) in have.maps.iter().zip(&want.maps) {
        let new: Vec<_> = without(&want.elements, &have.elements);
        if !new.is_empty() {
            changes.push(Change::AddElements(want, new));
        }
    }
    Some(changes)
}

fn without<'a>(some: &'a BTreeMap<Key, Value>, others: &BTreeMap<Key, Value>) -> Vec<(&'a Key, &'a Value)> {
    some.iter().filter(|(key, value)| others.get(*key) != Some(value)).collect()
}
