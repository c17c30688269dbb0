//! Pure. Joins datagrams into one that the kernel splits again, so that they pass its rules and sockets together.

/// `UDP_MAX_SEGMENTS` before Linux 6.9.
const MAX_SEGMENTS: usize = 64;
/// With its headers, the whole must fit into one IP packet.
const MAX_BYTES: usize = 65_000;

/// The length of `struct virtio_net_hdr`, which precedes each packet on the TUN device.
pub const VIRTIO_HEADER: usize = 10;
const NEEDS_CHECKSUM: u8 = 1;
/// `VIRTIO_NET_HDR_GSO_UDP_L4`, since Linux 6.2.
const GSO_UDP: u8 = 5;
const IPV6_HEADER: u8 = 40;
/// Those of IPv6 and UDP.
pub const HEADERS: usize = 48;
const UDP: u8 = 17;

/// How many of the first datagrams can be joined: those with the flow and the size of the first, and then a shorter one. Each item
/// is a flow and a size.
pub fn run_length<F: PartialEq>(mut datagrams: impl Iterator<Item = (F, usize)>) -> usize {
    let Some((flow, size)) = datagrams.next() else { return 0 };
    let mut count = 1;
    for (next_flow, next_size) in datagrams.take(MAX_SEGMENTS.min(MAX_BYTES / size.max(1)).saturating_sub(1)) {
        if next_flow != flow || !(1..=size).contains(&next_size) {
            break;
        }
        count += 1;
        if next_size < size {
            break;
        }
    }
    count
}

/// The addresses and ports, and the payload's size, of a UDP datagram in IPv6 without extension headers. Any other packet has the
/// size 0, and joins no run.
pub fn flow_of(packet: &[u8]) -> (&[u8], usize) {
    let Some(headers) = packet.first_chunk::<HEADERS>() else { return (&[], 0) };
    let lengths =
        [[headers[4], headers[5]], [headers[44], headers[45]]].map(|bytes| usize::from(u16::from_be_bytes(bytes)));
    let is_whole = lengths == [packet.len() - usize::from(IPV6_HEADER); 2];
    if headers[0] >> 4 == 6 && headers[6] == UDP && is_whole {
        (&headers[8..44], packet.len() - HEADERS)
    } else {
        (&[], 0)
    }
}

/// The virtio, IPv6 and UDP headers for the payloads of a run, which have `total` bytes. WireGuard has authenticated them, so their
/// checksums are dropped.
pub fn joined_headers(first: &[u8], total: usize) -> Option<Vec<u8>> {
    let mut headers = *first.first_chunk::<HEADERS>()?;
    let (segment, length) = (u16::try_from(first.len() - HEADERS).ok()?, u16::try_from(total + 8).ok()?);
    headers[4..6].copy_from_slice(&length.to_be_bytes());
    headers[44..46].copy_from_slice(&length.to_be_bytes());
    // The kernel expects the sum of the pseudo-header, and adds the rest.
    let addresses = headers[8..40].as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
    let sum = addresses.sum::<u32>() + u32::from(length) + u32::from(UDP);
    let fold = |sum: u32| (sum & 0xFFFF) + (sum >> 16);
    headers[46..].copy_from_slice(&u16::try_from(fold(fold(sum))).ok()?.to_be_bytes());
    // The length of the headers, that of a segment, the start of the checksummed part, and the checksum's offset in it.
    let fields = [u16::from(IPV6_HEADER) + 8, segment, IPV6_HEADER.into(), 6].map(u16::to_ne_bytes);
    Some([&[NEEDS_CHECKSUM, GSO_UDP], fields.as_flattened(), &headers].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram(port: u8, payload: u8) -> Vec<u8> {
        let mut packet = vec![0; HEADERS + usize::from(payload)];
        (packet[0], packet[5], packet[6], packet[23], packet[39]) = (0x60, payload + 8, UDP, 1, 2);
        (packet[41], packet[45]) = (port, payload + 8);
        packet
    }

    #[test]
    fn a_run_ends_with_a_shorter_datagram_and_before_a_longer_one_or_another_flow() {
        let run = |packets: &[Vec<u8>]| run_length(packets.iter().map(|packet| flow_of(packet)));
        assert_eq!(run(&[datagram(1, 100), datagram(1, 100), datagram(1, 50), datagram(1, 50)]), 3);
        assert_eq!(run(&[datagram(1, 100), datagram(1, 101)]), 1);
        assert_eq!(run(&[datagram(1, 100), datagram(2, 100)]), 1);
        assert_eq!(run(&[datagram(1, 100), datagram(1, 0)]), 1);
        assert_eq!(run(&[datagram(1, 100)[..90].to_vec(), datagram(1, 100)[..90].to_vec()]), 1);
        assert_eq!(run(&vec![datagram(1, 100); 100]), MAX_SEGMENTS);
        assert_eq!(run_length(std::iter::repeat_n(((), 9000), 100)), 7);
        assert_eq!(run_length(std::iter::repeat_n(((), 65_500), 2)), 1);
    }

    #[test]
    fn joined_headers_have_the_whole_length_and_the_sum_of_the_pseudo_header() {
        let headers = joined_headers(&datagram(1, 100), 292).unwrap();
        let (virtio, packet) = headers.split_at(VIRTIO_HEADER);
        assert_eq!(virtio[4..6], 100_u16.to_ne_bytes());
        assert_eq!([&packet[4..6], &packet[44..46]], [300_u16.to_be_bytes(); 2]);
        assert_eq!(packet[46..], (1 + 2 + 300 + 17_u16).to_be_bytes());
    }
}
