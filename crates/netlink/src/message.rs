//! Pure. The message format (linux/netlink.h): a header, a protocol-specific header, and attributes, which can be
//! nested. Numbers are in native byte order unless the protocol says otherwise.

use std::net::IpAddr;

/// The length of a message's header.
const HEADER: usize = 16;
/// The length of an attribute's header.
const ATTRIBUTE: usize = 4;
/// Marks a nested attribute.
const NESTED: u16 = 1 << 15;
/// The flag bits of an attribute's type.
const ATTRIBUTE_FLAGS: u16 = 0b11 << 14;

/// Request flags.
pub mod flag {
    pub const REQUEST: u16 = 1;
    /// Request an acknowledgement even on success.
    pub const ACKNOWLEDGE: u16 = 4;
    /// Also send the notification of the change to this socket.
    pub const ECHO: u16 = 8;
    /// Return all objects.
    pub const DUMP: u16 = 0x300;
    /// Replace the object if it exists.
    pub const REPLACE: u16 = 0x100;
    /// Fail if the object exists.
    pub const EXCLUSIVE: u16 = 0x200;
    /// Create the object if it does not exist.
    pub const CREATE: u16 = 0x400;
    /// Add the object at the end.
    pub const APPEND: u16 = 0x800;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message(Vec<u8>);

impl Message {
    /// Starts a message with the protocol-specific header.
    pub fn new(kind: u16, flags: u16, header: impl AsRef<[u8]>) -> Self {
        let mut bytes = vec![0; 4];
        bytes.extend(kind.to_ne_bytes());
        bytes.extend((flag::REQUEST | flags).to_ne_bytes());
        bytes.resize(HEADER, 0);
        Self(bytes).raw(header)
    }

    /// Adds an attribute.
    pub fn with(mut self, kind: u16, value: impl AsRef<[u8]>) -> Self {
        let value = value.as_ref();
        // The kernel rejects an oversized attribute.
        let length = u16::try_from(ATTRIBUTE + value.len()).unwrap_or(u16::MAX);
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.raw(value)
    }

    /// Adds an attribute if there is a value.
    pub fn with_some(self, kind: u16, value: Option<impl AsRef<[u8]>>) -> Self {
        match value {
            Some(value) => self.with(kind, value),
            None => self,
        }
    }

    /// Adds a nested attribute whose children `fill` adds.
    pub fn nest(mut self, kind: u16, fill: impl FnOnce(Self) -> Self) -> Self {
        let start = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend((kind | NESTED).to_ne_bytes());
        let mut filled = fill(self);
        let length = u16::try_from(filled.0.len() - start).unwrap_or(u16::MAX);
        if let Some(place) = filled.0.get_mut(start..start + 2) {
            place.copy_from_slice(&length.to_ne_bytes());
        }
        filled
    }

    /// Adds raw bytes without an attribute header.
    pub fn raw(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.0.extend(bytes.as_ref());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Serializes the message with additional flags and a sequence number.
    pub fn write(&self, flags: u16, sequence: u32, into: &mut Vec<u8>) {
        let length = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        into.extend(length.to_ne_bytes());
        into.extend(self.0.get(4..6).unwrap_or_default());
        let own = at(&self.0, 6).map_or(0, u16::from_ne_bytes);
        into.extend((own | flags).to_ne_bytes());
        into.extend(sequence.to_ne_bytes());
        into.extend(self.0.get(12..).unwrap_or_default());
    }
}

impl zeroize::Zeroize for Message {
    fn zeroize(&mut self) {
        self.0.zeroize();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received<'a> {
    pub kind: u16,
    pub flags: u16,
    pub sequence: u32,
    pub body: &'a [u8],
}

/// Iterates over the messages in a datagram, ignoring a truncated one.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Received<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(number(bytes)?).ok()?;
        let (kind, flags) = (u16::from_ne_bytes(at(bytes, 4)?), u16::from_ne_bytes(at(bytes, 6)?));
        let sequence = u32::from_ne_bytes(at(bytes, 8)?);
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Received { kind, flags, sequence, body })
    })
}

/// Iterates over attributes and their types, ignoring a truncated one.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(at(bytes, 0)?));
        let kind = u16::from_ne_bytes(at(bytes, 2)?);
        let value = bytes.get(ATTRIBUTE..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & !ATTRIBUTE_FLAGS, value))
    })
}

/// The first attribute of a type.
pub fn find(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(found, _)| *found == kind).map(|(_, value)| value)
}

/// Reads `N` bytes at `offset`.
pub fn at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Reads a leading `u32`.
pub fn number(bytes: &[u8]) -> Option<u32> {
    at(bytes, 0).map(u32::from_ne_bytes)
}

/// Parses an IPv4 or IPv6 address.
pub fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

/// The bytes of an address.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// `AF_INET` or `AF_INET6`.
pub const fn family(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 2,
        IpAddr::V6(_) => 10,
    }
}

/// Encodes a NUL-terminated string.
pub fn text(text: &str) -> Vec<u8> {
    let mut bytes = text.as_bytes().to_vec();
    bytes.push(0);
    bytes
}

/// Decodes a string up to the first NUL.
pub fn text_of(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(bytes.get(..end).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn message_round_trips() {
        let message = Message::new(18, flag::DUMP, [7; 5])
            .with(3, text("lo"))
            .nest(18, |nested| nested.with(1, text("veth")).nest(2, |nested| nested.with(1, 5u16.to_ne_bytes())))
            .with_some(4, None::<[u8; 4]>);
        let mut bytes = Vec::new();
        message.write(0, 9, &mut bytes);
        message.write(flag::ACKNOWLEDGE, 10, &mut bytes);
        let read: Vec<Received<'_>> = messages(&bytes).collect();
        assert_eq!(
            read.iter().map(|message| (message.kind, message.flags, message.sequence)).collect::<Vec<_>>(),
            [(18, flag::DUMP | flag::REQUEST, 9), (18, flag::DUMP | flag::REQUEST | flag::ACKNOWLEDGE, 10)]
        );
        let (header, rest) = read[0].body.split_at(8);
        assert_eq!(header, [7, 7, 7, 7, 7, 0, 0, 0]);
        assert_eq!(attributes(rest).map(|(kind, _)| kind).collect::<Vec<_>>(), [3, 18]);
        assert_eq!(find(rest, 3).map(text_of), Some("lo".to_owned()));
        let nested = find(find(rest, 18).unwrap(), 2).unwrap();
        assert_eq!(find(nested, 1), Some(&5u16.to_ne_bytes()[..]));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_input_terminates(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(messages(&bytes).count() <= bytes.len());
            prop_assert!(attributes(&bytes).count() <= bytes.len());
        }
    }
}
