//! Pure. Lowers tables to the kernel's representation: chains with hooks, sets of bytes, and rules made of expressions
//! on registers (linux/netfilter/nf_tables.h). Protocol numbers are in network byte order, register values in the byte
//! order of the compared field.

use std::net::IpAddr;

use ipnet::IpNet;

use super::table::{
    Action, AddressFamily, Choice, Condition, Family, Hook, Key, Map, Part, PartType, Rule, SOURCE_SEED, Value,
    ValueType,
};
use super::{LIST_ELEMENT, VALUE, VERDICT, VERDICT_CHAIN, VERDICT_CODE};
use crate::message::{Message, octets, text};

/// There are 16 four-byte registers, and a value can span several. Each part of a concatenated key starts at the next
/// free register.
type Register = u32;
/// The number of the first register (`NFT_REG32_00`), and the verdict register.
const FIRST_REGISTER: u32 = 8;
const TO_VERDICT: Option<Register> = None;
/// The registers reserved for client addresses.
const LAST_REGISTERS: Register = 12;
/// The length of an interface name.
const NAME_LENGTH: usize = 16;

pub const EXPRESSION_NAME: u16 = 1;
pub const EXPRESSION_DATA: u16 = 2;

/// Verdicts (linux/netfilter.h, `enum nft_verdicts`).
pub const DROP: i32 = 0;
pub const ACCEPT: i32 = 1;
pub const GOTO: i32 = -4;

const NEW: u32 = 1 << 3;
const ESTABLISHED: u32 = 1 << 1;
const RELATED: u32 = 1 << 2;
const DESTINATION_TRANSLATED: u32 = 1 << 5;
/// `RTN_LOCAL`.
const LOCAL: u32 = 2;

#[derive(Clone, Copy)]
enum Meta {
    InputName = 6,
    OutputName = 7,
    Family = 15,
    Protocol = 16,
}

#[derive(Clone, Copy)]
enum Tracked {
    State = 0,
    Status = 2,
}

#[derive(Clone, Copy)]
enum Layer {
    Network = 1,
    Transport = 2,
}

fn be(number: u32) -> [u8; 4] {
    number.to_be_bytes()
}

fn register(place: Option<Register>) -> [u8; 4] {
    be(place.map_or(0, |place| FIRST_REGISTER + place))
}

fn expression(rule: Message, name: &str, data: impl FnOnce(Message) -> Message) -> Message {
    rule.nest(LIST_ELEMENT, |element| element.with(EXPRESSION_NAME, text(name)).nest(EXPRESSION_DATA, data))
}

fn meta(rule: Message, key: Meta, to: Register) -> Message {
    expression(rule, "meta", |data| data.with(1, register(Some(to))).with(2, be(key as u32)))
}

fn tracked(rule: Message, key: Tracked, to: Register) -> Message {
    expression(rule, "ct", |data| data.with(1, register(Some(to))).with(2, be(key as u32)))
}

fn payload(rule: Message, layer: Layer, offset: u32, length: u32, to: Register) -> Message {
    expression(rule, "payload", |data| {
        data.with(1, register(Some(to))).with(2, be(layer as u32)).with(3, be(offset)).with(4, be(length))
    })
}

fn compare(rule: Message, place: Register, is_equal: bool, value: impl AsRef<[u8]>) -> Message {
    expression(rule, "cmp", |data| {
        data.with(1, register(Some(place))).with(2, be(u32::from(!is_equal))).nest(3, |data| data.with(VALUE, value))
    })
}

/// ANDs the register with a mask.
fn mask(rule: Message, place: Register, mask: &[u8]) -> Message {
    let length = u32::try_from(mask.len()).unwrap_or_default();
    expression(rule, "bitwise", |data| {
        data.with(1, register(Some(place)))
            .with(2, register(Some(place)))
            .with(3, be(length))
            .nest(4, |data| data.with(VALUE, mask))
            .nest(5, |data| data.with(VALUE, vec![0; mask.len()]))
    })
}

/// Matches on set membership.
fn is_in(rule: Message, set: &str, place: Register, is_member: bool) -> Message {
    expression(rule, "lookup", |data| {
        data.with(1, text(set)).with(2, register(Some(place))).with(5, be(u32::from(!is_member)))
    })
}

/// Looks up the value in a map and stores the result in another register.
fn look_up(rule: Message, map: &str, place: Register, to: Option<Register>) -> Message {
    expression(rule, "lookup", |data| data.with(1, text(map)).with(2, register(Some(place))).with(3, register(to)))
}

fn immediate(rule: Message, value: impl AsRef<[u8]>, to: Register) -> Message {
    expression(rule, "immediate", |data| data.with(1, register(Some(to))).nest(2, |data| data.with(VALUE, value)))
}

fn verdict(rule: Message, code: i32, chain: Option<&str>) -> Message {
    expression(rule, "immediate", |data| {
        data.with(1, register(TO_VERDICT)).nest(2, |data| add_verdict(data, code, chain))
    })
}

fn add_verdict(data: Message, code: i32, chain: Option<&str>) -> Message {
    data.nest(VERDICT, |verdict| {
        verdict.with(VERDICT_CODE, code.to_be_bytes()).with_some(VERDICT_CHAIN, chain.map(text))
    })
}

/// Rejects with a TCP reset or ICMP port unreachable.
fn reject(rule: Message, by_reset: bool) -> Message {
    expression(rule, "reject", |data| if by_reset { data.with(1, be(1)) } else { data.with(1, be(2)).with(2, [1]) })
}

/// The source offset, destination offset and length of the addresses in an IP header.
const fn address_offsets(family: AddressFamily) -> (u32, u32, u32) {
    match family {
        AddressFamily::Ipv4 => (12, 16, 4),
        AddressFamily::Ipv6 => (8, 24, 16),
    }
}

/// `NFPROTO_*`.
const fn family_number(family: AddressFamily) -> u8 {
    match family {
        AddressFamily::Ipv4 => 2,
        AddressFamily::Ipv6 => 10,
    }
}

/// The address family that the rule has already matched, so that it is not checked twice.
type MatchedFamily = Option<AddressFamily>;

fn of_family(rule: Message, family: AddressFamily, known: &mut MatchedFamily) -> Message {
    if known.replace(family) == Some(family) {
        return rule;
    }
    compare(meta(rule, Meta::Family, 0), 0, true, [family_number(family)])
}

fn source(rule: Message, family: AddressFamily, to: Register) -> Message {
    let (source, _, length) = address_offsets(family);
    payload(rule, Layer::Network, source, length, to)
}

fn destination(rule: Message, family: AddressFamily, to: Register) -> Message {
    let (_, destination, length) = address_offsets(family);
    payload(rule, Layer::Network, destination, length, to)
}

/// Loads the destination port, whose offset is the same for TCP, UDP and SCTP.
fn destination_port(rule: Message, to: Register) -> Message {
    payload(rule, Layer::Transport, 2, 2, to)
}

fn protocol_and_port(rule: Message) -> Message {
    destination_port(meta(rule, Meta::Protocol, 0), 1)
}

/// Matches if the address in the first registers is in this subnet.
fn is_of(rule: Message, net: IpNet) -> Message {
    let rule = if net.prefix_len() < net.max_prefix_len() { mask(rule, 0, &octets(net.netmask())) } else { rule };
    compare(rule, 0, true, octets(net.network()))
}

fn name(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(NAME_LENGTH, 0);
    bytes
}

fn has_bits(rule: Message, key: Tracked, bits: u32) -> Message {
    compare(mask(tracked(rule, key, 0), 0, &bits.to_ne_bytes()), 0, false, [0; 4])
}

fn random_number(rule: Message, count: u32, to: Register) -> Message {
    const RANDOM: u32 = 1;
    expression(rule, "numgen", |data| {
        data.with(1, register(Some(to))).with(2, be(count)).with(3, be(RANDOM)).with(4, be(0))
    })
}

/// Loads a backend index below `count`.
fn choose(rule: Message, family: AddressFamily, choice: Choice, count: u32, to: Register) -> Message {
    match choice {
        Choice::Random => random_number(rule, count, to),
        Choice::Source => {
            let (.., length) = address_offsets(family);
            expression(source(rule, family, LAST_REGISTERS), "hash", |data| {
                data.with(1, register(Some(LAST_REGISTERS)))
                    .with(2, register(Some(to)))
                    .with(3, be(length))
                    .with(4, be(count))
                    .with(5, be(SOURCE_SEED))
            })
        }
    }
}

/// DNAT to the address in the first registers, optionally with a port.
fn translate(rule: Message, family: AddressFamily, port: Option<Register>) -> Message {
    const DESTINATION: u32 = 1;
    expression(rule, "nat", |data| {
        let data = data.with(1, be(DESTINATION)).with(2, be(family_number(family).into()));
        let data = data.with(3, register(Some(0))).with(4, register(Some(0)));
        match port {
            Some(port) => data.with(5, register(Some(port))).with(6, register(Some(port))),
            None => data,
        }
    })
}

/// The first register after an address that starts at register 0.
const fn after_address(family: AddressFamily) -> Register {
    match family {
        AddressFamily::Ipv4 => 1,
        AddressFamily::Ipv6 => 4,
    }
}

/// The expressions of a rule in a table of this family.
pub fn expressions(list: Message, table: Family, rule: &Rule) -> Message {
    let mut known = match table {
        Family::Inet => None,
        Family::Ip => Some(AddressFamily::Ipv4),
        Family::Ip6 => Some(AddressFamily::Ipv6),
    };
    let list = rule.conditions.iter().fold(list, |list, one| condition(list, one, &mut known));
    action(list, &rule.action, &mut known)
}

fn condition(rule: Message, condition: &Condition, known: &mut MatchedFamily) -> Message {
    match condition {
        Condition::Input(link) => compare(meta(rule, Meta::InputName, 0), 0, true, name(link)),
        Condition::InputNot(link) => compare(meta(rule, Meta::InputName, 0), 0, false, name(link)),
        Condition::Output(link) => compare(meta(rule, Meta::OutputName, 0), 0, true, name(link)),
        Condition::OutputNot(link) => compare(meta(rule, Meta::OutputName, 0), 0, false, name(link)),
        Condition::InputIn(set) => is_in(meta(rule, Meta::InputName, 0), set, 0, true),
        Condition::OutputIn(set) => is_in(meta(rule, Meta::OutputName, 0), set, 0, true),
        Condition::PassesBetween(set) => is_in(meta(meta(rule, Meta::InputName, 0), Meta::OutputName, 4), set, 0, true),
        Condition::Source(net) => {
            let family = AddressFamily::of(net.addr());
            is_of(source(of_family(rule, family, known), family, 0), *net)
        }
        Condition::Destination(net) => {
            let family = AddressFamily::of(net.addr());
            is_of(destination(of_family(rule, family, known), family, 0), *net)
        }
        Condition::SourceIn(family, set) => is_in(source(of_family(rule, *family, known), *family, 0), set, 0, true),
        Condition::DestinationIn(family, set) => {
            is_in(destination(of_family(rule, *family, known), *family, 0), set, 0, true)
        }
        Condition::DestinationNotIn(family, set) => {
            is_in(destination(of_family(rule, *family, known), *family, 0), set, 0, false)
        }
        Condition::DestinationIsLocal => {
            // Look up the route type of the destination address.
            let rule = expression(rule, "fib", |data| data.with(1, register(Some(0))).with(2, be(3)).with(3, be(2)));
            compare(rule, 0, true, LOCAL.to_ne_bytes())
        }
        Condition::Family(family) => of_family(rule, *family, known),
        Condition::Protocol(number) => compare(meta(rule, Meta::Protocol, 0), 0, true, [*number]),
        Condition::Port(port) => compare(destination_port(rule, 0), 0, true, port.to_be_bytes()),
        Condition::UdpPayloadStartsWith(byte) => compare(payload(rule, Layer::Transport, 8, 1, 0), 0, true, [*byte]),
        Condition::New => has_bits(rule, Tracked::State, NEW),
        Condition::Established => has_bits(rule, Tracked::State, ESTABLISHED | RELATED),
        Condition::DestinationTranslated => has_bits(rule, Tracked::Status, DESTINATION_TRANSLATED),
        Condition::OneIn(count) => compare(random_number(rule, *count, 0), 0, true, [0; 4]),
    }
}

fn action(rule: Message, action: &Action, known: &mut MatchedFamily) -> Message {
    match action {
        Action::Accept => verdict(rule, ACCEPT, None),
        Action::Drop => verdict(rule, DROP, None),
        Action::Reset => reject(rule, true),
        Action::Refuse => reject(rule, false),
        Action::Untracked => expression(rule, "notrack", |data| data),
        Action::Masquerade => expression(rule, "masq", |data| data),
        Action::Goto(chain) => verdict(rule, GOTO, Some(chain)),
        Action::Translate(address, port) => {
            let family = AddressFamily::of(*address);
            let to = after_address(family);
            let rule = immediate(immediate(rule, octets(*address), 0), port.to_be_bytes(), to);
            translate(rule, family, Some(to))
        }
        Action::LookUpDestination(family, map) => {
            look_up(destination(of_family(rule, *family, known), *family, 0), map, 0, TO_VERDICT)
        }
        Action::LookUpPort(map) => look_up(protocol_and_port(rule), map, 0, TO_VERDICT),
        Action::TranslateAddress { family, map, count, choice } => {
            let rule = destination(of_family(rule, *family, known), *family, 0);
            let rule = choose(rule, *family, *choice, *count, after_address(*family));
            translate(look_up(rule, map, 0, Some(0)), *family, None)
        }
        Action::LookUpPortAt(family, map) => {
            look_up(destination(protocol_and_port(of_family(rule, *family, known)), *family, 2), map, 0, TO_VERDICT)
        }
        Action::TranslatePort { family, by_address, map, count, choice } => {
            let rule = protocol_and_port(of_family(rule, *family, known));
            let (rule, next) =
                if *by_address { (destination(rule, *family, 2), 2 + after_address(*family)) } else { (rule, 2) };
            let rule = choose(rule, *family, *choice, *count, next);
            translate(look_up(rule, map, 0, Some(0)), *family, Some(after_address(*family)))
        }
    }
}

/// A hook's chain type, hook number and priority.
pub const fn hook(hook: Hook) -> (&'static str, u32, i32) {
    const PREROUTING: u32 = 0;
    const FORWARD: u32 = 2;
    const OUTPUT: u32 = 3;
    const POSTROUTING: u32 = 4;
    match hook {
        Hook::RawPrerouting => ("filter", PREROUTING, -300),
        Hook::RawOutput => ("filter", OUTPUT, -300),
        Hook::FilterOutput => ("filter", OUTPUT, -150),
        Hook::FilterTranslatedOutput => ("filter", OUTPUT, 0),
        Hook::FilterForward => ("filter", FORWARD, 0),
        Hook::TranslatePrerouting => ("nat", PREROUTING, -100),
        Hook::TranslateOutput => ("nat", OUTPUT, -100),
        Hook::TranslatePostrouting => ("nat", POSTROUTING, 100),
    }
}

/// `NFPROTO_*` of a table.
pub const fn table_family(family: Family) -> u8 {
    match family {
        Family::Inet => 1,
        Family::Ip => 2,
        Family::Ip6 => 10,
    }
}

/// The `nft` type id and length of a part.
const fn part_type(part: PartType) -> (u32, u32) {
    match part {
        PartType::Ipv4 => (7, 4),
        PartType::Ipv6 => (8, 16),
        PartType::Number => (19, 4),
        PartType::Protocol => (12, 1),
        PartType::Port => (13, 2),
        PartType::Interface => (41, 16),
    }
}

/// The type id and length of a concatenation. Each part is padded to whole registers.
pub fn type_of(parts: &[PartType]) -> (u32, u32) {
    match parts {
        [single] => part_type(*single),
        several => several.iter().fold((0, 0), |(number, length), part| {
            let (part, part_length) = part_type(*part);
            (number << 6 | part, length + part_length.next_multiple_of(4))
        }),
    }
}

/// Whether a key is in native byte order.
pub const fn is_native_endian(parts: &[PartType]) -> bool {
    matches!(parts, [PartType::Number | PartType::Interface])
}

/// The type id and length of a map's values. `None` for a set.
pub fn value_type(value: &ValueType) -> Option<(u32, u32)> {
    const TO_CHAIN: u32 = 0xffff_ff00;
    match value {
        ValueType::Nothing => None,
        ValueType::Chain => Some((TO_CHAIN, 0)),
        ValueType::Data(parts) => Some(type_of(parts)),
    }
}

/// Encodes a key or a value.
pub fn bytes_of(parts: &Key) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in parts {
        match part {
            Part::Ipv4(address) => bytes.extend(octets(IpAddr::V4(*address))),
            Part::Ipv6(address) => bytes.extend(octets(IpAddr::V6(*address))),
            Part::Number(number) => bytes.extend(number.to_ne_bytes()),
            Part::Protocol(number) => bytes.push(*number),
            Part::Port(port) => bytes.extend(port.to_be_bytes()),
            Part::Interface(link) => bytes.extend(name(link)),
        }
        if parts.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}

/// Adds a set or map element. Deletion only needs the key.
pub fn element(list: Message, key: &Key, value: Option<&Value>) -> Message {
    const KEY: u16 = 1;
    const DATA: u16 = 2;
    list.nest(LIST_ELEMENT, |element| {
        let element = element.nest(KEY, |data| data.with(VALUE, bytes_of(key)));
        match value {
            None | Some(Value::Member) => element,
            Some(Value::Goto(chain)) => element.nest(DATA, |data| add_verdict(data, GOTO, Some(chain))),
            Some(Value::Data(parts)) => element.nest(DATA, |data| data.with(VALUE, bytes_of(parts))),
        }
    })
}

/// A set's id within the transaction that creates it, derived from its position in the table.
pub fn number_of(map: &Map, all: &[Map]) -> u32 {
    let place = all.iter().position(|other| other.name == map.name).unwrap_or_default();
    u32::try_from(place).unwrap_or_default() + 1
}
