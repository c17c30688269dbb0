//! The TCP connections that a container's processes leave behind.
//!
//! The kernel sends their last data and their FIN after the exit. If the link were removed first, a peer that only reads would wait
//! for ever.

use std::fs::File;
use std::time::{Duration, Instant};

use stack_netlink::{Error, SockDiag};

/// Enough for one retransmission. The restart of the container waits for it.
const LINGER: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for the orphaned connections of a namespace to end, and resets those that do not.
pub async fn drain_orphans(netns: &File) -> Result<(), Error> {
    let (sockets, deadline) = (SockDiag::open_in(netns)?, Instant::now() + LINGER);
    loop {
        let orphans = sockets.orphans()?;
        if orphans.is_empty() || Instant::now() >= deadline {
            return orphans.iter().try_for_each(|orphan| sockets.destroy(orphan));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
