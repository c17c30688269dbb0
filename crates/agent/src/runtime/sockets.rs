//! Finds the listening TCP sockets of containers without connecting: servers log aborted connections, and MySQL blocks their source.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// `TCP_LISTEN` in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// By pid, each with the time of its scan. The kernel visits the connections of the whole host for one.
#[derive(Default)]
pub(super) struct ListeningSockets(Mutex<BTreeMap<u32, (Instant, BTreeSet<u16>)>>);

impl ListeningSockets {
    /// See [`crate::reconcile::host::Host::listening_ports`].
    pub(super) async fn ports(&self, max_ages: BTreeMap<u32, Duration>) -> BTreeMap<u32, BTreeSet<u16>> {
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

fn scan(pid: u32) -> io::Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    // A kernel may lack IPv6.
    let tables = [Some(File::open(format!("/proc/{pid}/net/tcp"))?), File::open(format!("/proc/{pid}/net/tcp6")).ok()];
    for table in tables.into_iter().flatten() {
        for line in BufReader::new(table).lines().skip(1) {
            // Listening sockets come first.
            let Some((address, port)) = listener(&line?) else { break };
            ports.extend((!address.to_canonical().is_loopback()).then_some(port));
        }
    }
    Ok(ports)
}

/// Pure. An address consists of 32-bit words in native byte order.
fn listener(line: &str) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    fields.nth(1).filter(|state| *state == LISTEN)?;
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
        let parse = |local: &str, state: &str| listener(&format!("   0: {local}:1F90 00000000:0000 {state} 0:0"));
        for (local, address) in [
            ("00000000", "0.0.0.0"),
            ("0100007F", "127.0.0.1"),
            ("00000000000000000000000001000000", "::1"),
            ("0000000000000000FFFF00000100007F", "::ffff:127.0.0.1"),
        ] {
            assert_eq!((parse(local, LISTEN), parse(local, "01")), (Some((address.parse().unwrap(), 8080)), None));
        }
    }
}
