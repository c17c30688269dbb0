//! Progress of transfers to several hosts, on one line of the terminal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::output;

/// Minimum interval between redraws.
const PAUSE: Duration = Duration::from_millis(100);

/// Transfers in progress, by host.
#[derive(Debug, Default)]
pub struct Transfers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    hosts: BTreeMap<String, Transfer>,
    shown: Option<Instant>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Transfer {
    bytes: u64,
    total: u64,
}

impl Transfers {
    /// Sets the progress of a host's transfer.
    pub fn set(&self, host: &str, bytes: u64, total: u64) {
        self.change(host, |transfer| *transfer = Transfer { bytes, total });
    }

    /// Adds bytes to a host's progress.
    pub fn add(&self, host: &str, bytes: usize, total: u64) {
        self.change(host, |transfer| {
            transfer.bytes = transfer.bytes.saturating_add(u64::try_from(bytes).unwrap_or(u64::MAX));
            transfer.total = total;
        });
    }

    fn change(&self, host: &str, change: impl FnOnce(&mut Transfer)) {
        let mut state = self.0.lock();
        change(state.hosts.entry(host.to_owned()).or_default());
        if state.shown.is_none_or(|shown| shown.elapsed() >= PAUSE) {
            state.shown = Some(Instant::now());
            output::status(&line(&state.hosts));
        }
    }
}

/// Pure. Lists the slowest hosts first, because they determine the total time.
fn line(hosts: &BTreeMap<String, Transfer>) -> String {
    let mut hosts: Vec<(&String, &Transfer)> = hosts.iter().collect();
    #[allow(clippy::cast_precision_loss, reason = "only used for sorting")]
    hosts.sort_by(|(_, one), (_, other)| {
        let part = |transfer: &Transfer| transfer.bytes as f64 / transfer.total.max(1) as f64;
        part(one).total_cmp(&part(other))
    });
    let parts: Vec<String> = hosts
        .into_iter()
        .map(|(name, transfer)| match transfer.total {
            0 => format!("{name}: {}", output::bytes(transfer.bytes)),
            total if transfer.bytes >= total => format!("{name}: unpacking {}", output::bytes(total)),
            total => format!("{name}: {} of {}", output::bytes(transfer.bytes), output::bytes(total)),
        })
        .collect();
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_host_comes_first() {
        let hosts = [("a", 4096, 4096), ("b", 1024, 4096), ("c", 10, 0)];
        let hosts = hosts.map(|(name, bytes, total)| (name.to_owned(), Transfer { bytes, total }));
        assert_eq!(line(&hosts.into()), "b: 1.0 KiB of 4.0 KiB, a: unpacking 4.0 KiB, c: 10 B");
    }
}
