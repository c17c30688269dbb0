//! Finds the listening sockets of containers without connecting: servers log aborted connections, and MySQL blocks their source.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_model::report::Port;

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
                && let Ok(Ok(ports)) = stack_spawn::spawn_blocking(move || scan(pid)).await
            {
                known.insert(pid, (Instant::now(), ports));
            }
        }
        self.0.lock().clone_from(&known);
        known.into_iter().map(|(pid, (_, ports))| (pid, ports)).collect()
    }
}

fn scan(pid: u32) -> io::Result<BTreeSet<Port>> {
    let sockets = stack_network::listening_sockets(&format!("/proc/{pid}/net"))?.into_iter();
    let reachable = sockets.filter(|socket| !socket.address.is_loopback());
    Ok(reachable.map(|socket| Port { number: socket.port, protocol: socket.protocol }).collect())
}
