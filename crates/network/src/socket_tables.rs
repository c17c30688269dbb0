//! The listening sockets of a network namespace, from the kernel's tables.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::IpAddr;

use stack_oci::Protocol;

use crate::ports::HostPort;

const TCP_LISTEN: u8 = 10;
/// The state of a UDP socket without a peer.
const TCP_CLOSE: u8 = 7;

/// The TCP listeners and the unconnected UDP sockets. `directory` is a `/proc/PID/net`.
///
/// # Errors
/// Fails if the process has ended.
pub fn listening_sockets(directory: &str) -> io::Result<Vec<HostPort>> {
    let mut sockets = Vec::new();
    for (protocol, state) in [(Protocol::Tcp, TCP_LISTEN), (Protocol::Udp, TCP_CLOSE)] {
        let path = format!("{directory}/{}", protocol.as_str());
        // A kernel may lack IPv6.
        for table in [File::open(&path)?].into_iter().chain(File::open(path + "6")) {
            for line in BufReader::new(table).lines().skip(1) {
                match listener(&line?, state) {
                    Some((address, port)) => sockets.push(HostPort { protocol, port, address: address.to_canonical() }),
                    // Its listening sockets come first.
                    None if protocol == Protocol::Tcp => break,
                    None => {}
                }
            }
        }
    }
    Ok(sockets)
}

/// Pure. An address consists of 32-bit words in native byte order.
fn listener(line: &str, state: u8) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    fields.nth(1).filter(|found| u8::from_str_radix(found, 16) == Ok(state))?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn only_listening_sockets_are_parsed() {
        let parse =
            |local: &str, state: &str| listener(&format!("   0: {local}:1F90 00000000:0000 {state} 0:0"), TCP_LISTEN);
        for (local, address) in [
            ("00000000", "0.0.0.0"),
            ("0100007F", "127.0.0.1"),
            ("00000000000000000000000001000000", "::1"),
            ("0000000000000000FFFF00000100007F", "::ffff:127.0.0.1"),
        ] {
            assert_eq!((parse(local, "0A"), parse(local, "01")), (Some((address.parse().unwrap(), 8080)), None));
        }
    }
}
