//! Heartbeats from a thread of their own, while the regular ones are overdue.
//!
//! Those share their threads with the whole daemon, pause for a registration, which waits for the controllers' disks, and use a
//! connection that a new public address breaks without notice. These have a higher priority and a new connection, and touch no disk.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use stack_api::routes;
use stack_api::session::{HeartbeatRequest, HeartbeatResponse};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{HEARTBEAT_TIMEOUT, Session};

/// In heartbeat intervals. `node_timeout` is at least four.
const OVERDUE: u32 = 2;
/// A daemon whose other threads hang for good must go down.
const MAX_DURATION: Duration = Duration::from_secs(30);
const MAX_DELAY: Duration = Duration::from_secs(60);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(200);
const NICENESS: libc::c_int = -15;

/// The last regular heartbeat that a leader has accepted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Accepted {
    at: Instant,
    leader: Option<SocketAddr>,
    interval: Duration,
    delay: Duration,
}

/// How much later than its interval the next heartbeat is due.
pub(super) fn delay_of(response: &HeartbeatResponse) -> Duration {
    Duration::from_millis(response.delay_milliseconds).min(MAX_DELAY)
}

/// Runs `work` on a thread of its own with a higher priority, until the result is dropped.
pub(crate) fn spawn_urgent(name: &'static str, work: impl AsyncFnOnce() + Send + 'static) -> DropGuard {
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let run = move || {
        // SAFETY: it takes no pointers. On Linux, 0 is the calling thread. Without the right, the priority stays.
        unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => _ = runtime.block_on(stop.run_until_cancelled(work())),
            Err(error) => tracing::warn!(%error, "could not start the runtime for {name}"),
        }
    };
    if let Err(error) = std::thread::Builder::new().name(name.to_owned()).spawn(run) {
        tracing::warn!(%error, "could not start the thread for {name}");
    }
    guard
}

impl Session {
    pub(super) fn note_heartbeat(&self, interval: Duration, delay: Duration) {
        *self.accepted.lock() = Some(Accepted { at: Instant::now(), leader: self.leader.address(), interval, delay });
    }

    /// Dropping the result ends the thread.
    pub(super) fn start_standby_heartbeats(self: &Arc<Self>) -> DropGuard {
        let session = Arc::clone(self);
        spawn_urgent("heartbeats", async move || session.send_while_overdue().await)
    }

    /// It logs nothing, because the log may wait for a disk.
    async fn send_while_overdue(&self) {
        let mut connection = None;
        loop {
            // In a large cluster, their handshakes would overload a leader that is merely slow. Its probes find all hosts but those behind NAT.
            let is_needed = |last: &Accepted| last.delay.is_zero() || self.config.description.borrow().behind_nat;
            let accepted = self.accepted.lock().filter(|_| *self.admitted.borrow()).filter(is_needed);
            let due = |accepted: &Accepted| accepted.at + accepted.delay + accepted.interval * OVERDUE;
            let next = match accepted.filter(|accepted| due(accepted).elapsed() < MAX_DURATION) {
                Some(accepted) if due(&accepted) <= Instant::now() => {
                    let leader = connection.get_or_insert_with(|| self.leader.separate(accepted.leader));
                    let request = HeartbeatRequest { node: self.config.node, life: self.incarnation() };
                    let started = Instant::now();
                    let response: Result<HeartbeatResponse, _> = leader
                        .call(routes::NODE_HEARTBEAT, Some(&self.heartbeat_query()), Some(&request), HEARTBEAT_TIMEOUT)
                        .await;
                    let retry = RETRY.max((accepted.interval + accepted.delay) / 2);
                    started + response.map_or(retry, |response| accepted.interval + delay_of(&response))
                }
                accepted => {
                    connection = None;
                    accepted.as_ref().map_or_else(|| Instant::now() + IDLE_INTERVAL, due)
                }
            };
            tokio::time::sleep_until(next).await;
        }
    }
}
