//! Pure. Limits the failed attempts of each address with a token.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

const MAX_FAILURES: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);
/// Further addresses share one entry.
const MAX_ADDRESSES: usize = 4096;
const SHARED: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The start of each address's window, and its failures since.
#[derive(Debug, Default)]
pub struct Throttle(HashMap<IpAddr, (Instant, u32)>);

impl Throttle {
    fn key(&self, address: IpAddr) -> IpAddr {
        let source = match address.to_canonical() {
            // One client usually has a whole /64.
            IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) >> 64 << 64).into(),
            address => address,
        };
        if self.0.len() < MAX_ADDRESSES || self.0.contains_key(&source) { source } else { SHARED }
    }

    /// How long the address must wait, if it has failed too often.
    pub fn delay(&self, address: IpAddr, now: Instant) -> Option<Duration> {
        let (since, _) = self.0.get(&self.key(address)).filter(|(_, failures)| *failures >= MAX_FAILURES)?;
        (*since + WINDOW).checked_duration_since(now)
    }

    pub fn note_failure(&mut self, address: IpAddr, now: Instant) {
        self.0.retain(|_, (since, _)| now < *since + WINDOW);
        let (_, failures) = self.0.entry(self.key(address)).or_insert((now, 0));
        *failures = failures.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_waits_for_the_end_of_its_window() {
        let (mut throttle, start) = (Throttle::default(), Instant::now());
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for host in 0..MAX_FAILURES {
            assert_eq!(throttle.delay(address("2001:db8::ff"), start), None);
            throttle.note_failure(address(&format!("2001:db8::{host}")), start);
        }
        assert_eq!(throttle.delay(address("2001:db8::ff"), start), Some(WINDOW));
        assert_eq!(throttle.delay(address("2001:db8:0:1::ff"), start), None);
        assert_eq!(throttle.delay(address("2001:db8::ff"), start + 2 * WINDOW), None);
    }
}
