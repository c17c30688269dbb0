//! Pure. Docker's multiplexed stream format. Each chunk has an eight-byte header, with the stream in the first byte and
//! the big-endian length in the last four.

use bytes::{BufMut as _, Bytes, BytesMut};

/// Size of the frame header.
pub const HEAD: usize = 8;

/// The source stream of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    Output,
    Error,
    /// A daemon error, which the client displays before it stops.
    Daemon,
}

/// The wire format for output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// Framed with a stream header.
    Multiplexed,
    /// Unframed, for a container with a TTY, which has only one stream.
    Raw,
}

/// Appends a chunk, split into as many frames as needed.
pub fn put(framing: Framing, channel: Channel, parts: &[&[u8]], to: &mut BytesMut) {
    if framing == Framing::Multiplexed {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let Ok(length) = u32::try_from(length) else {
            for part in parts.iter().flat_map(|part| part.chunks(1 << 24)) {
                put(framing, channel, &[part], to);
            }
            return;
        };
        let number = match channel {
            Channel::Output => 1,
            Channel::Error => 2,
            Channel::Daemon => 3,
        };
        to.put_slice(&[number, 0, 0, 0]);
        to.put_u32(length);
    }
    for part in parts {
        to.put_slice(part);
    }
}

/// Encodes one chunk.
pub fn frame(framing: Framing, channel: Channel, parts: &[&[u8]]) -> Bytes {
    let mut to = BytesMut::with_capacity(HEAD + parts.iter().map(|part| part.len()).sum::<usize>());
    put(framing, channel, parts, &mut to);
    to.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_has_its_stream_and_length() {
        let framed = frame(Framing::Multiplexed, Channel::Error, &[b"12 ", b"oh\n"]);
        assert_eq!(&framed[..], b"\x02\0\0\0\0\0\0\x0612 oh\n");
        assert_eq!(&frame(Framing::Multiplexed, Channel::Output, &[])[..], b"\x01\0\0\0\0\0\0\0");
        assert_eq!(frame(Framing::Multiplexed, Channel::Daemon, &[&[0; 300]])[..8], [3, 0, 0, 0, 0, 0, 1, 44]);
        assert_eq!(&frame(Framing::Raw, Channel::Output, &[b"a", b"b"])[..], b"ab");
    }
}
