//! Pure. Parses DNS queries and encodes responses (RFC 1035, 6891).

use hickory_proto::op::{Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};

use super::zone::{Data, Kind};

/// Header size (RFC 1035, section 4.1.1).
const HEADER: usize = 12;
/// Maximum UDP message size without EDNS.
const PLAIN_UDP: usize = 512;
/// Maximum UDP response size, regardless of what the client advertises.
const MAX_UDP: usize = 4096;
/// Maximum message size over TCP.
const MAX_TCP: usize = 65535;
/// The UDP size advertised to upstream servers. Larger messages risk fragmentation (DNS Flag Day 2020).
pub(crate) const UPSTREAM_UDP: u16 = 1232;
/// Size of an OPT record without options.
const OPT: usize = 11;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// The result of parsing a client's packet.
#[derive(Debug)]
pub(crate) enum Received {
    Query(Box<ParsedQuery>),
    /// Not a valid query. Contains the error response.
    Rejected(Vec<u8>),
    /// Must not be answered: responding to a response could loop forever.
    Silence,
}

/// A parsed query.
#[derive(Debug, Clone)]
pub(crate) struct ParsedQuery {
    /// The client's message id.
    pub id: u16,
    /// The queried name, in the client's original case.
    pub name: Name,
    /// The name in lower case, without the trailing dot. `None` if it has characters that no local name can have.
    pub key: Option<String>,
    pub record_type: RecordType,
    pub class: DNSClass,
    pub recursion_desired: bool,
    pub checking_disabled: bool,
    /// The client's EDNS parameters.
    pub extended: Option<Extended>,
}

/// A client's EDNS parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extended {
    /// The maximum UDP payload size that the client accepts, in bytes.
    pub largest: u16,
    /// The client requests DNSSEC signatures.
    pub dnssec: bool,
}

/// The content of a response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Reply {
    pub code: ResponseCode,
    /// The name is local.
    pub authoritative: bool,
    /// The upstream server validated DNSSEC signatures.
    pub authentic: bool,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

impl Reply {
    pub fn empty(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: false,
            authentic: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
        }
    }

    /// A response with local records.
    pub fn found(asked: &ParsedQuery, data: Vec<Data>, time_to_live: u32) -> Self {
        let mut reply = Self { authoritative: true, ..Self::empty(ResponseCode::NoError) };
        let mut emit = |record: Data| {
            let data = match record {
                Data::Address(address) => address_data(address),
                Data::Pointer(target) => RData::PTR(PTR(name(&target)?)),
                Data::Service { port, target, addresses } => {
                    let target = name(&target)?;
                    let known = addresses.into_iter().map(address_data);
                    reply.additionals.extend(known.map(|data| Record::from_rdata(target.clone(), time_to_live, data)));
                    RData::SRV(SRV::new(0, 1, port, target))
                }
            };
            Some(Record::from_rdata(asked.name.clone(), time_to_live, data))
        };
        // Skip local names that DNS cannot encode (a label over 63 bytes): no client can query them.
        let responses: Vec<Record> = data.into_iter().filter_map(&mut emit).collect();
        reply.answers = responses;
        reply
    }

    /// NXDOMAIN for a local name.
    pub fn absent() -> Self {
        Self { authoritative: true, ..Self::empty(ResponseCode::NXDomain) }
    }
}

fn address_data(address: std::net::IpAddr) -> RData {
    match address {
        std::net::IpAddr::V4(address) => RData::A(A::from(address)),
        std::net::IpAddr::V6(address) => RData::AAAA(AAAA::from(address)),
    }
}

fn name(text: &str) -> Option<Name> {
    Name::from_labels(text.split('.').map(str::as_bytes)).ok()
}

impl ParsedQuery {
    /// The query type, as far as local lookups distinguish types.
    pub fn kind(&self) -> Kind {
        match self.record_type {
            RecordType::A => Kind::Address4,
            RecordType::AAAA => Kind::Address6,
            RecordType::PTR => Kind::Pointer,
            RecordType::SRV => Kind::Service,
            RecordType::ANY => Kind::Any,
            _ => Kind::Other,
        }
    }

    fn max_response(&self, transport: Transport) -> usize {
        match transport {
            Transport::Tcp => MAX_TCP,
            Transport::Udp => {
                self.extended.map_or(PLAIN_UDP, |extended| usize::from(extended.largest).clamp(PLAIN_UDP, MAX_UDP))
            }
        }
    }
}

/// Parses a packet from a client.
pub(crate) fn read(bytes: &[u8]) -> Received {
    // Check the header first, to avoid allocating for a packet that claims thousands of questions.
    let Some(header) = bytes.first_chunk::<HEADER>() else { return Received::Silence };
    if header[2] & 0x80 != 0 {
        return Received::Silence;
    }
    let id = u16::from_be_bytes([header[0], header[1]]);
    let op_code = header[2] >> 3 & 0x0f;
    if op_code != u8::from(OpCode::Query) {
        return Received::Rejected(bare(id, op_code, header[2] & 1 != 0, ResponseCode::NotImp));
    }
    let malformed = || Received::Rejected(bare(id, op_code, header[2] & 1 != 0, ResponseCode::FormErr));
    if header[4..6] != [0, 1] || header[6..8] != [0, 0] {
        return malformed();
    }
    let Ok(mut message) = Message::from_vec(bytes) else { return malformed() };
    let Some(query) = message.queries.pop() else { return malformed() };
    let asked = ParsedQuery {
        id,
        key: key(&query.name),
        name: query.name,
        record_type: query.query_type,
        class: query.query_class,
        recursion_desired: message.metadata.recursion_desired,
        checking_disabled: message.metadata.checking_disabled,
        extended: message
            .edns
            .as_ref()
            .map(|edns| Extended { largest: edns.max_payload(), dnssec: edns.flags().dnssec_ok }),
    };
    match message.edns {
        Some(edns) if edns.version() > 0 => {
            Received::Rejected(write(&asked, &Reply::empty(ResponseCode::BADVERS), Transport::Udp).bytes)
        }
        _ => Received::Query(Box::new(asked)),
    }
}

fn key(name: &Name) -> Option<String> {
    let mut key = String::with_capacity(name.len());
    for label in name.iter() {
        if !key.is_empty() {
            key.push('.');
        }
        for &byte in label {
            // A dot within a label would look like two labels.
            if !byte.is_ascii_graphic() || byte == b'.' {
                return None;
            }
            key.push(char::from(byte.to_ascii_lowercase()));
        }
    }
    Some(key)
}

/// A header-only response.
fn bare(id: u16, op_code: u8, recursion_desired: bool, code: ResponseCode) -> Vec<u8> {
    let mut bytes = vec![0; HEADER];
    bytes[..2].copy_from_slice(&id.to_be_bytes());
    bytes[2] = 0x80 | op_code << 3 | u8::from(recursion_desired);
    bytes[3] = 0x80 | code.low();
    bytes
}

/// An encoded response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Written {
    pub bytes: Vec<u8>,
    /// Records were dropped, so the client must retry over TCP.
    pub truncated: bool,
}

/// Encodes a response, truncated to the client's size limit.
pub(crate) fn write(asked: &ParsedQuery, reply: &Reply, transport: Transport) -> Written {
    let limit = asked.max_response(transport);
    let room = if asked.extended.is_some() { limit - OPT } else { limit };
    let mut message = Message::new(asked.id, MessageType::Response, OpCode::Query);
    message.metadata = metadata(asked, reply);
    let mut query = hickory_proto::op::Query::query(asked.name.clone(), asked.record_type);
    query.set_query_class(asked.class);
    message.queries.push(query);
    let Some((bytes, mut truncated)) = encode(&message, reply) else {
        // Only an invalid upstream response can fail to encode.
        let bytes = bare(asked.id, 0, asked.recursion_desired, ResponseCode::ServFail);
        return Written { bytes, truncated: false };
    };
    let mut written = Written { bytes, truncated };
    if written.bytes.len() > room {
        truncated |= cut(&mut written.bytes, room);
    }
    if truncated {
        written.bytes[2] |= 0x02;
        written.truncated = true;
    }
    if let Some(extended) = asked.extended {
        add_opt(&mut written.bytes, reply.code, extended.dnssec);
    }
    written
}

fn metadata(asked: &ParsedQuery, reply: &Reply) -> Metadata {
    let mut metadata = Metadata::new(asked.id, MessageType::Response, OpCode::Query);
    metadata.recursion_desired = asked.recursion_desired;
    metadata.recursion_available = true;
    metadata.checking_disabled = asked.checking_disabled;
    metadata.authoritative = reply.authoritative;
    metadata.authentic_data = reply.authentic;
    metadata.response_code = reply.code;
    metadata
}

/// Encodes the whole message. The flag is set if the answers do not even fit into a TCP message.
fn encode(message: &Message, reply: &Reply) -> Option<(Vec<u8>, bool)> {
    let mut responses = reply.answers.len();
    loop {
        let mut bytes = Vec::with_capacity(PLAIN_UDP);
        let header = hickory_proto::op::emit_message_parts(
            &message.metadata,
            &mut message.queries.iter(),
            &mut reply.answers.iter().take(responses),
            &mut reply.authorities.iter(),
            &mut reply.additionals.iter(),
            None,
            None,
            &mut BinEncoder::new(&mut bytes),
        )
        .ok()?;
        // The library leaves a partial record behind when it runs out of space, so make sure that the message fits.
        if !header.metadata.truncation {
            return Some((bytes, responses < reply.answers.len()));
        }
        if responses == 0 {
            return None;
        }
        responses /= 2;
    }
}

/// Drops whole records from the end until the message fits, and updates the header counts. Compression pointers only
/// point backwards, so the rest stays valid. Returns whether records outside the additional section were dropped.
fn cut(bytes: &mut Vec<u8>, room: usize) -> bool {
    let count = |at: usize| bytes.get(at..at + 2).map_or(0, |count| u16::from_be_bytes([count[0], count[1]]));
    // The question, answer, authority and additional counts: two bytes each, starting at offset 4.
    let present = [count(4), count(6), count(8), count(10)];
    let mut kept = [0u16; 4];
    let mut end = HEADER;
    'sections: for (section, &count) in present.iter().enumerate() {
        for _ in 0..count {
            let after = after_name(bytes, end).and_then(|at| {
                if section == 0 {
                    return Some(at + 4);
                }
                let length = bytes.get(at + 8..at + 10)?;
                Some(at + 10 + usize::from(u16::from_be_bytes([length[0], length[1]])))
            });
            let Some(after) = after.filter(|&after| after <= room) else { break 'sections };
            end = after;
            kept[section] += 1;
        }
    }
    bytes.truncate(end);
    for (section, kept) in kept.iter().enumerate() {
        bytes[4 + 2 * section..6 + 2 * section].copy_from_slice(&kept.to_be_bytes());
    }
    kept[..3] != present[..3]
}

/// Returns the offset after the name that starts at `at` (RFC 1035, section 4.1.4).
fn after_name(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match usize::from(*bytes.get(at)?) {
            0 => return Some(at + 1),
            pointer if pointer >= 0xc0 => return Some(at + 2),
            length => at += 1 + length,
        }
    }
}

/// Appends an OPT record (RFC 6891, section 6.1.2). The library omits it from a message that is already full.
fn add_opt(bytes: &mut Vec<u8>, code: ResponseCode, dnssec: bool) {
    let [largest_high, largest_low] = u16::try_from(MAX_UDP).unwrap_or(u16::MAX).to_be_bytes();
    let flags = if dnssec { 0x80 } else { 0 };
    bytes.extend([0, 0, 41, largest_high, largest_low, code.high(), 0, flags, 0, 0, 0]);
    if let Some(count) = bytes.get_mut(10..12) {
        let more = u16::from_be_bytes([count[0], count[1]]).saturating_add(1);
        count.copy_from_slice(&more.to_be_bytes());
    }
}

/// Encodes a query for an upstream server.
pub(crate) fn question(asked: &ParsedQuery, id: u16, extended: bool) -> Result<Vec<u8>, hickory_proto::ProtoError> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = asked.checking_disabled;
    let mut query = hickory_proto::op::Query::query(asked.name.clone(), asked.record_type);
    query.set_query_class(asked.class);
    message.queries.push(query);
    if extended {
        let mut edns = hickory_proto::op::Edns::new();
        edns.set_max_payload(UPSTREAM_UDP);
        edns.set_dnssec_ok(asked.extended.is_some_and(|extended| extended.dnssec));
        message.edns = Some(edns);
    }
    let mut bytes = Vec::with_capacity(64);
    message.emit(&mut BinEncoder::new(&mut bytes))?;
    Ok(bytes)
}

/// The result of parsing an upstream server's packet.
#[derive(Debug)]
pub(crate) enum UpstreamPacket {
    Reply(Box<Reply>),
    /// The response is too large for UDP.
    Truncated,
    /// An unrelated or spoofed packet. The real response may still arrive.
    Other,
    /// Matches the query but cannot be parsed.
    Malformed,
}

/// Parses an upstream server's response to the query `asked` with message id `id`.
pub(crate) fn parse_response(bytes: &[u8], asked: &ParsedQuery, id: u16) -> UpstreamPacket {
    let Some(header) = bytes.first_chunk::<HEADER>() else { return UpstreamPacket::Other };
    if header[..2] != id.to_be_bytes() || header[2] & 0x80 == 0 {
        return UpstreamPacket::Other;
    }
    let truncated = header[2] & 0x02 != 0;
    let questions = u16::from_be_bytes([header[4], header[5]]);
    // A FORMERR response need not echo the question.
    if questions == 0 && header[3] & 0x0f == ResponseCode::FormErr.low() {
        return UpstreamPacket::Reply(Box::new(Reply::empty(ResponseCode::FormErr)));
    }
    if questions != 1 {
        return UpstreamPacket::Other;
    }
    let Ok(message) = Message::from_vec(bytes) else {
        return if truncated { UpstreamPacket::Truncated } else { UpstreamPacket::Malformed };
    };
    let same = message.queries.first().is_some_and(|query| {
        query.name == asked.name && query.query_type == asked.record_type && query.query_class == asked.class
    });
    if !same {
        return UpstreamPacket::Other;
    }
    if truncated {
        return UpstreamPacket::Truncated;
    }
    UpstreamPacket::Reply(Box::new(Reply {
        code: message.metadata.response_code,
        authoritative: false,
        authentic: message.metadata.authentic_data,
        answers: message.answers,
        authorities: message.authorities,
        additionals: message.additionals,
    }))
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
