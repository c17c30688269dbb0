//! nftables: tables as values ([`Table`]), and access to the kernel's tables.

mod foreign;
mod in_place;
mod lowering;
mod table;
mod text;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};

use nix::sys::socket::{SockProtocol, setsockopt, sockopt};

pub use table::{
    Action, AddressFamily, Chain, Change, Choice, Condition, Family, Hook, Key, Map, Part, PartType, Rule, Table,
    Value, ValueType, difference,
};

use crate::error::{Error, ignore_absent};
use crate::message::{Message, at, attributes, find, flag, text as text_bytes, text_of};
use crate::socket::Socket;

/// The nftables subsystem and its message types (`enum nf_tables_msg_types` in linux/netfilter/nf_tables.h).
const SUBSYSTEM: u16 = 10;
const NEW_TABLE: u16 = SUBSYSTEM << 8;
const GET_TABLE: u16 = NEW_TABLE + 1;
const DELETE_TABLE: u16 = NEW_TABLE + 2;
const NEW_CHAIN: u16 = NEW_TABLE + 3;
const GET_CHAIN: u16 = NEW_TABLE + 4;
const DELETE_CHAIN: u16 = NEW_TABLE + 5;
const NEW_RULE: u16 = NEW_TABLE + 6;
const GET_RULE: u16 = NEW_TABLE + 7;
const DELETE_RULE: u16 = NEW_TABLE + 8;
const NEW_SET: u16 = NEW_TABLE + 9;
const GET_SET: u16 = NEW_TABLE + 10;
const DELETE_SET: u16 = NEW_TABLE + 11;
const NEW_ELEMENT: u16 = NEW_TABLE + 12;
const GET_ELEMENT: u16 = NEW_TABLE + 13;
const DELETE_ELEMENT: u16 = NEW_TABLE + 14;
const GET_GENERATION: u16 = NEW_TABLE + 16;
/// The messages that begin and end a transaction (linux/netfilter/nfnetlink.h).
const BEGIN: u16 = 0x10;
const END: u16 = 0x11;
/// The length of `struct nfgenmsg`: family, version, subsystem of a transaction.
const HEADER: usize = 4;

/// Attributes shared by several objects: the table name and list elements.
const TABLE: u16 = 1;
const LIST_ELEMENT: u16 = 1;
/// `NFTA_TABLE_FLAGS`.
const TABLE_FLAGS: u16 = 2;
/// Data: a value, or a verdict with its code and chain.
const VALUE: u16 = 1;
const VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;

/// Attributes of a chain (`NFTA_CHAIN_*`), and of its hook.
mod chain {
    pub const NAME: u16 = 3;
    pub const HOOK: u16 = 4;
    pub const POLICY: u16 = 5;
    pub const TYPE: u16 = 7;
    pub const HOOK_NUMBER: u16 = 1;
    pub const HOOK_PRIORITY: u16 = 2;
    /// The input hook.
    pub const INPUT: u32 = 1;
    /// The forward hook.
    pub const FORWARD: u32 = 2;
}

/// Attributes of a rule (`NFTA_RULE_*`).
mod rule {
    pub const CHAIN: u16 = 2;
    pub const HANDLE: u16 = 3;
    pub const EXPRESSIONS: u16 = 4;
    pub const USER_DATA: u16 = 7;
    /// The comment type in a rule's user data, which is a list of type-length-value entries.
    pub const COMMENT: u8 = 0;
}

/// Attributes of a set (`NFTA_SET_*`) and of a list of elements.
mod set {
    pub const NAME: u16 = 2;
    pub const FLAGS: u16 = 3;
    pub const KEY_TYPE: u16 = 4;
    pub const KEY_LENGTH: u16 = 5;
    pub const DATA_TYPE: u16 = 6;
    pub const DATA_LENGTH: u16 = 7;
    pub const NUMBER: u16 = 10;
    pub const USER_DATA: u16 = 13;
    /// The flag that marks a set as a map.
    pub const MAP: u32 = 8;
    pub const ELEMENTS: u16 = 3;
    pub const ELEMENT_KEY: u16 = 1;
    pub const ELEMENT_DATA: u16 = 2;
}

/// The user data (type, length, value) that tells `nft` that a set's keys are in native byte order.
const NATIVE_KEYS: [u8; 6] = {
    let [a, b, c, d] = 1u32.to_ne_bytes();
    [0, 4, a, b, c, d]
};

/// Maximum elements per message. The list is a single attribute, limited to 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 500;
/// Maximum transaction size in bytes. A table of about 100,000 elements must fit into one.
const MAX_TRANSACTION: usize = 64 * 1024 * 1024;

/// An nftables socket for one network namespace.
///
/// Closing it blocks until the kernel has freed everything that transactions removed, which takes about ten
/// milliseconds.
#[derive(Debug)]
pub struct Nftables(Socket);

/// A chain listed by the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedChain {
    /// The family of its table.
    pub family: Family,
    pub table: String,
    pub name: String,
    /// The chain is on the forward hook.
    pub sees_forwarded: bool,
    /// The chain is on the forward hook and has a drop policy.
    pub drops_forwarded: bool,
    /// The same for the input hook.
    pub drops_input: bool,
}

/// A rule listed by the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRule {
    pub chain: String,
    /// Identifies the rule within its table.
    pub handle: u64,
    pub comment: String,
    /// The rule's expressions in the kernel's encoding.
    pub expressions: Vec<u8>,
}

/// The value of an element listed by the kernel.
#[derive(Debug, PartialEq, Eq)]
enum ElementValue {
    Member,
    Goto(String),
    Data(Vec<u8>),
}

impl ElementValue {
    fn of(value: &Value) -> Self {
        match value {
            Value::Member => Self::Member,
            Value::Goto(chain) => Self::Goto(chain.clone()),
            Value::Data(parts) => Self::Data(lowering::bytes_of(parts)),
        }
    }
}

fn header(family: Family) -> [u8; HEADER] {
    [lowering::table_family(family), 0, 0, 0]
}

fn of_table(kind: u16, flags: u16, table: &Table) -> Message {
    Message::new(kind, flags, header(table.family)).with(TABLE, text_bytes(&table.name))
}

fn new_rule(family: Family, table: &str, in_chain: &str, new: &Rule, comment: &str) -> Message {
    let notes = (!comment.is_empty()).then(|| {
        let text = text_bytes(comment);
        [vec![rule::COMMENT, u8::try_from(text.len()).unwrap_or(u8::MAX)], text].concat()
    });
    Message::new(NEW_RULE, flag::CREATE | flag::APPEND, header(family))
        .with(TABLE, text_bytes(table))
        .with(rule::CHAIN, text_bytes(in_chain))
        .nest(rule::EXPRESSIONS, |list| lowering::expressions(list, family, new))
        .with_some(rule::USER_DATA, notes)
}

fn new_chain(table: &Table, new: &Chain) -> Message {
    let request = of_table(NEW_CHAIN, flag::CREATE, table).with(chain::NAME, text_bytes(&new.name));
    let Some(hook) = new.hook else { return request };
    let (kind, number, priority) = lowering::hook(hook);
    request
        .nest(chain::HOOK, |hook| {
            hook.with(chain::HOOK_NUMBER, number.to_be_bytes()).with(chain::HOOK_PRIORITY, priority.to_be_bytes())
        })
        .with(chain::POLICY, lowering::ACCEPT.to_be_bytes())
        .with(chain::TYPE, text_bytes(kind))
}

fn new_set(table: &Table, map: &Map) -> Message {
    let (key, key_length) = lowering::type_of(map.key);
    let value = lowering::value_type(&map.value);
    let flags = if value.is_some() { set::MAP } else { 0 };
    of_table(NEW_SET, flag::CREATE, table)
        .with(set::NAME, text_bytes(map.name))
        .with(set::FLAGS, flags.to_be_bytes())
        .with(set::KEY_TYPE, key.to_be_bytes())
        .with(set::KEY_LENGTH, key_length.to_be_bytes())
        .with_some(set::DATA_TYPE, value.map(|(kind, _)| kind.to_be_bytes()))
        .with_some(set::DATA_LENGTH, value.filter(|(_, length)| *length > 0).map(|(_, length)| length.to_be_bytes()))
        .with(set::NUMBER, lowering::number_of(map, &table.maps).to_be_bytes())
        .with_some(set::USER_DATA, lowering::is_native_endian(map.key).then_some(NATIVE_KEYS))
}

fn elements(kind: u16, flags: u16, table: &Table, map: &Map, some: &[(&Key, &Value)]) -> Message {
    of_table(kind, flags, table).with(set::NAME, text_bytes(map.name)).nest(set::ELEMENTS, |list| {
        some.iter()
            .fold(list, |list, (key, value)| lowering::element(list, key, (kind == NEW_ELEMENT).then_some(value)))
    })
}

/// Appends the messages for one change to a table.
fn push_change(messages: &mut Vec<Message>, table: &Table, change: &Change<'_>) {
    let flush = |chain: &Chain| of_table(DELETE_RULE, 0, table).with(rule::CHAIN, text_bytes(&chain.name));
    match change {
        Change::RemoveElements(map, gone) => {
            let parts = gone.chunks(ELEMENTS_PER_MESSAGE);
            messages.extend(parts.map(|some| elements(DELETE_ELEMENT, 0, table, map, some)));
        }
        Change::RemoveChain(gone) => {
            messages.push(flush(gone));
            messages.push(of_table(DELETE_CHAIN, 0, table).with(chain::NAME, text_bytes(&gone.name)));
        }
        Change::AddChain(new) => messages.push(new_chain(table, new)),
        Change::SetRules(chain) => {
            messages.push(flush(chain));
            messages.extend(chain.rules.iter().map(|rule| new_rule(table.family, &table.name, &chain.name, rule, "")));
        }
        Change::AddElements(map, new) => {
            let parts = new.chunks(ELEMENTS_PER_MESSAGE);
            messages.extend(parts.map(|some| elements(NEW_ELEMENT, flag::CREATE, table, map, some)));
        }
    }
}

/// Appends the messages that create a whole table.
fn push_table(messages: &mut Vec<Message>, table: &Table) {
    messages.push(of_table(NEW_TABLE, flag::CREATE, table));
    messages.extend(table.chains.iter().map(|chain| new_chain(table, chain)));
    messages.extend(table.maps.iter().map(|map| new_set(table, map)));
    for map in &table.maps {
        push_change(messages, table, &Change::AddElements(map, map.elements.iter().collect()));
    }
    for chain in &table.chains {
        messages.extend(chain.rules.iter().map(|rule| new_rule(table.family, &table.name, &chain.name, rule, "")));
    }
}

fn read_chain(body: &[u8]) -> Option<ListedChain> {
    let [family, ..]: [u8; HEADER] = at(body, 0)?;
    let family =
        [Family::Inet, Family::Ip, Family::Ip6].into_iter().find(|one| lowering::table_family(*one) == family)?;
    let rest = body.get(HEADER..)?;
    let number = |value: &[u8]| at(value, 0).map(u32::from_be_bytes);
    let hook = find(rest, chain::HOOK).and_then(|hook| find(hook, chain::HOOK_NUMBER)).and_then(number);
    let drops = find(rest, chain::POLICY).and_then(number) == Some(lowering::DROP.unsigned_abs());
    Some(ListedChain {
        family,
        table: text_of(find(rest, TABLE)?),
        name: text_of(find(rest, chain::NAME)?),
        sees_forwarded: hook == Some(chain::FORWARD),
        drops_forwarded: drops && hook == Some(chain::FORWARD),
        drops_input: drops && hook == Some(chain::INPUT),
    })
}

fn read_rule(body: &[u8]) -> Option<ListedRule> {
    let rest = body.get(HEADER..)?;
    let mut notes = find(rest, rule::USER_DATA).unwrap_or_default();
    let mut comment = String::new();
    while let [kind, length, more @ ..] = notes {
        let (value, next) = more.split_at_checked((*length).into())?;
        if *kind == rule::COMMENT {
            comment = text_of(value);
        }
        notes = next;
    }
    Some(ListedRule {
        chain: text_of(find(rest, rule::CHAIN)?),
        handle: at(find(rest, rule::HANDLE)?, 0).map(u64::from_be_bytes)?,
        comment,
        expressions: find(rest, rule::EXPRESSIONS).unwrap_or_default().to_vec(),
    })
}

fn read_elements(body: &[u8]) -> Option<Vec<(Vec<u8>, ElementValue)>> {
    let list = find(body.get(HEADER..)?, set::ELEMENTS).unwrap_or_default();
    let element = |element: &[u8]| {
        let key = find(find(element, set::ELEMENT_KEY)?, VALUE)?.to_vec();
        let data = find(element, set::ELEMENT_DATA);
        let value = match data.map(|data| (find(data, VALUE), find(data, VERDICT))) {
            None => ElementValue::Member,
            Some((Some(value), _)) => ElementValue::Data(value.to_vec()),
            Some((None, verdict)) => ElementValue::Goto(text_of(find(verdict?, VERDICT_CHAIN)?)),
        };
        Some((key, value))
    };
    Some(attributes(list).filter_map(|(_, value)| element(value)).collect())
}

impl Nftables {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open() -> Result<Self, Error> {
        Self::open_at(None)
    }

    /// Opens a socket in another network namespace.
    pub fn open_in(netns: impl AsFd) -> Result<Self, Error> {
        Self::open_at(Some(netns.as_fd()))
    }

    fn open_at(netns: Option<BorrowedFd<'_>>) -> Result<Self, Error> {
        let socket = Socket::open(SockProtocol::NetlinkNetFilter, netns)?;
        // With `CAP_NET_ADMIN`, the `net.core.wmem_max` limit can be exceeded.
        setsockopt(&socket, sockopt::SndBufForce, &MAX_TRANSACTION)
            .or_else(|_refused| setsockopt(&socket, sockopt::SndBuf, &MAX_TRANSACTION))?;
        Ok(Self(socket))
    }

    /// Executes the requests atomically.
    fn commit(&self, mut requests: Vec<Message>) -> Result<(), Error> {
        let [high, low] = SUBSYSTEM.to_be_bytes();
        requests.insert(0, Message::new(BEGIN, 0, [0, 0, high, low]));
        requests.push(Message::new(END, 0, [0, 0, high, low]));
        self.0.transact(&requests)
    }

    /// A counter that every change to any table in the namespace increments.
    pub fn generation(&self) -> Result<u32, Error> {
        let read = |body: &[u8]| find(body.get(HEADER..)?, 1).and_then(|value| at(value, 0)).map(u32::from_be_bytes);
        Ok(self.0.get(&Message::new(GET_GENERATION, 0, [0; HEADER]), read)?.unwrap_or_default())
    }

    /// Creates a new table. Unlike [`Nftables::replace`] it deletes nothing, so closing the socket does not block.
    pub fn make(&self, table: &Table) -> Result<(), Error> {
        let mut requests = Vec::new();
        push_table(&mut requests, table);
        self.commit(requests)
    }

    /// Creates or replaces a table. Conntrack entries are unaffected.
    ///
    /// The table is deleted and recreated only if it cannot be updated in place; a packet may then bypass all rules.
    ///
    /// # Errors
    /// On failure, the old rules stay in effect.
    pub fn replace(&self, table: &Table) -> Result<(), Error> {
        if matches!(self.update_in_place(table), Ok(true)) {
            return Ok(());
        }
        // Create the table first so that the deletion cannot fail. An idempotent deletion exists only since Linux 6.3.
        let mut requests = vec![of_table(NEW_TABLE, flag::CREATE, table), of_table(DELETE_TABLE, 0, table)];
        push_table(&mut requests, table);
        self.commit(requests)
    }

    /// Applies the changes atomically. `table` is the resulting table.
    ///
    /// # Errors
    /// May fail if another process changed the table. On failure, the old rules stay in effect.
    pub fn change(&self, table: &Table, changes: &[Change<'_>]) -> Result<(), Error> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut requests = Vec::new();
        for change in changes {
            push_change(&mut requests, table, change);
        }
        self.commit(requests)
    }

    /// Removes a table and its contents. Returns whether it existed.
    pub fn remove(&self, family: Family, name: &str) -> Result<bool, Error> {
        let table = Table { family, name: name.to_owned(), ..Table::default() };
        // The kernel aborts a failed transaction only after an RCU grace period, and blocks all others meanwhile.
        if self.0.get(&of_table(GET_TABLE, 0, &table), |_| Some(()))?.is_none() {
            return Ok(false);
        }
        ignore_absent(self.commit(vec![of_table(DELETE_TABLE, 0, &table)]))
    }

    /// The names of a family's tables.
    pub fn tables(&self, family: Family) -> Result<Vec<String>, Error> {
        self.0.list(&Message::new(GET_TABLE, flag::DUMP, header(family)), |body| {
            find(body.get(HEADER..)?, TABLE).map(text_of)
        })
    }

    /// The chains of all tables.
    pub fn chains(&self) -> Result<Vec<ListedChain>, Error> {
        self.0.list(&Message::new(GET_CHAIN, flag::DUMP, [0; HEADER]), read_chain)
    }

    /// A table's rules, in order within each chain.
    pub fn rules(&self, family: Family, table: &str) -> Result<Vec<ListedRule>, Error> {
        let request = Message::new(GET_RULE, flag::DUMP, header(family)).with(TABLE, text_bytes(table));
        match self.0.list(&request, read_rule) {
            Err(error) if error.is_absent() => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Whether the kernel has exactly this map's elements.
    pub fn has_elements(&self, table: &Table, map: &Map) -> Result<bool, Error> {
        let found = self.elements(table, map)?;
        let is_there =
            |(key, value): (&Key, &Value)| found.get(&lowering::bytes_of(key)) == Some(&ElementValue::of(value));
        Ok(found.len() == map.elements.len() && map.elements.iter().all(is_there))
    }

    /// Whether the kernel's version of a map has a key.
    pub fn has_key(&self, table: &Table, map: &Map, key: &Key) -> Result<bool, Error> {
        Ok(self.elements(table, map)?.contains_key(&lowering::bytes_of(key)))
    }

    fn elements(&self, table: &Table, map: &Map) -> Result<BTreeMap<Vec<u8>, ElementValue>, Error> {
        let request = of_table(GET_ELEMENT, flag::DUMP, table).with(set::NAME, text_bytes(map.name));
        Ok(self.0.list(&request, read_elements)?.into_iter().flatten().collect())
    }

    /// Atomically edits a chain in a foreign table: deletes rules by handle, and appends new ones with comments.
    pub fn amend(&self, of: &ListedChain, gone: &[u64], new: &[(Rule, String)]) -> Result<(), Error> {
        let removals = gone.iter().map(|handle| {
            Message::new(DELETE_RULE, 0, header(of.family))
                .with(TABLE, text_bytes(&of.table))
                .with(rule::CHAIN, text_bytes(&of.name))
                .with(rule::HANDLE, handle.to_be_bytes())
        });
        let additions = new.iter().map(|(rule, comment)| new_rule(of.family, &of.table, &of.name, rule, comment));
        let requests: Vec<Message> = removals.chain(additions).collect();
        if requests.is_empty() { Ok(()) } else { self.commit(requests) }
    }
}

impl AsFd for Nftables {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
