//! Finds the listening sockets of containers without connecting: servers log aborted connections, and MySQL blocks their source.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_model::report::Port;
use stack_model::spec::Protocol;

const TCP_LISTEN: u8 = 10;
/// The state of a UDP socket without a peer.
const TCP_CLOSE: u8 = 7;

/// By pid, each with the time of its scan. The kernel visits the connections of the whole host for one.
#[derive(Default)]
pub(super) struct ListeningSockets(Mutex<BTreeMap<u32, (Instant, BTreeSet<Port>)>>);

impl ListeningSockets {
    /// See [`crate::reconcile::host::Host::listening_ports`].
    pub(super) async fn ports(&self, max_ages: BTreeMap<u32, Duration>) -> BTreeMap<u32, BTreeSet<Port>> {
        let mut known = std::mem::take(&mut *self.0.lock());
        known.retain(|pid, _| max_ages.contains_key(pid));
        for (pid, max_age) in max_ages {
            // A scan fails if the process has just ended.
            if known.get(&pid).is_none_or(|(time, _)| time.elapsed() >= max_age)
                && let Ok(Ok(ports)) = tokio::task::spawn_blocking(move || scan(pid)).await
            {
                known.insert(pid, (Instant::now(), ports));
            }
        }
        self.0.lock().clone_from(&known);
        known.into_iter().map(|(pid, (_, ports))| (pid, ports)).collect()
    }
}

fn scan(pid: u32) -> io::Result<BTreeSet<Port>> {
    let mut ports = BTreeSet::new();
    for (protocol, state) in [(Protocol::Tcp, TCP_LISTEN), (Protocol::Udp, TCP_CLOSE)] {
        let path = format!("/proc/{pid}/net/{}", protocol.as_str());
        // A kernel may lack IPv6.
        for table in [File::open(&path)?].into_iter().chain(File::open(path + "6")) {
            for line in BufReader::new(table).lines().skip(1) {
                match listener(&line?, state) {
                    Some((address, number)) if !address.to_canonical().is_loopback() => {
                        _ = ports.insert(Port { number, protocol })
                    }
                    // Its listening sockets come first.
                    None if protocol == Protocol::Tcp => break,
                    _ => {}
                }
            }
        }
    }
    Ok(ports)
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
