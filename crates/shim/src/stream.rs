//! Pure. The format of an attached connection, in both directions: packets of a one-byte type, a four-byte big-endian
//! length and a payload.

use std::io;

/// Size of a packet header.
pub const HEADER: usize = 5;
/// Maximum payload size.
pub const MAX_PACKET: usize = 64 * 1024;

/// The packet type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet {
    /// To the shim: data for stdin.
    Input,
    /// To the shim: closes stdin, for all clients.
    EndOfInput,
    /// From the shim: stdout or terminal output.
    Output,
    /// From the shim: stderr.
    Error,
}

impl Packet {
    const fn number(self) -> u8 {
        match self {
            Self::Input => 0,
            Self::Output => 1,
            Self::Error => 2,
            Self::EndOfInput => 3,
        }
    }
}

/// Encodes a packet header.
///
/// # Errors
/// Fails if the length exceeds [`MAX_PACKET`].
pub fn header(packet: Packet, length: usize) -> io::Result<[u8; HEADER]> {
    let announced = u32::try_from(length).ok().filter(|_| length <= MAX_PACKET);
    let [a, b, c, d] = announced.ok_or_else(|| too_long(length))?.to_be_bytes();
    Ok([packet.number(), a, b, c, d])
}

/// Parses a header into the packet type and the payload length.
///
/// # Errors
/// Fails if the type is unknown or the length exceeds [`MAX_PACKET`].
pub fn read_header(bytes: [u8; HEADER]) -> io::Result<(Packet, usize)> {
    let [number, a, b, c, d] = bytes;
    let packet = match number {
        0 => Packet::Input,
        1 => Packet::Output,
        2 => Packet::Error,
        3 => Packet::EndOfInput,
        other => {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("unknown packet type {other}")));
        }
    };
    let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if length > MAX_PACKET { Err(too_long(length)) } else { Ok((packet, length)) }
}

fn too_long(length: usize) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a packet of {length} bytes is too long"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn headers_round_trip(length in 0..=MAX_PACKET) {
            for packet in [Packet::Input, Packet::EndOfInput, Packet::Output, Packet::Error] {
                prop_assert_eq!(read_header(header(packet, length).unwrap()).unwrap(), (packet, length));
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: [u8; HEADER]) {
            if let Ok((_, length)) = read_header(bytes) {
                prop_assert!(length <= MAX_PACKET);
            }
        }
    }

    #[test]
    fn oversized_packets_are_rejected() {
        assert!(header(Packet::Input, MAX_PACKET + 1).is_err());
        assert!(read_header([1, 0xff, 0, 0, 0]).is_err());
        assert!(read_header([9, 0, 0, 0, 0]).is_err());
    }
}
