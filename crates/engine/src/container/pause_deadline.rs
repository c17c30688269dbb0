//! The deadline at which a shim thaws its container, unless the engine has extended it.

use std::io;
use std::path::Path;
use std::time::Duration;

use stack_shim::protocol::{Freezer, Request, Response};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::shim::{Shim, is_absent};

/// The longest time for which a hanging engine keeps a container frozen. An engine that is only slow must be able to extend it.
const TIMEOUT: Duration = Duration::from_secs(10);
const EXTEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long after the limit of a pause the shim acts. It lets the freeze complete, and a working engine end the pause first.
const GRACE: Duration = Duration::from_secs(1);

/// A deadline that is extended until this is dropped. Thaw the container before that: the shim then forgets the pause.
pub(crate) struct PauseDeadline {
    /// Counted from the sending of the last confirmed request, so it is never later than that of the shim.
    until: watch::Receiver<Instant>,
}

/// The timeout for a request that is sent now, in milliseconds, and its end.
fn next_timeout(limit: Option<Instant>) -> (u64, Instant) {
    let now = Instant::now();
    let last = limit.and_then(|limit| limit.checked_add(GRACE));
    let span = last.map_or(TIMEOUT, |last| last.saturating_duration_since(now).min(TIMEOUT));
    let timeout_ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    (timeout_ms, now + Duration::from_millis(timeout_ms))
}

impl PauseDeadline {
    /// Announces a pause to the shim in `directory`. Returns `None` if the shim is gone, or too old to enforce a deadline.
    pub async fn begin(directory: &Path, freezer: Freezer, limit: Option<Instant>) -> io::Result<Option<Self>> {
        let mut shim = match Shim::connect(directory).await {
            Err(error) if is_absent(&error) => return Ok(None),
            shim => shim?,
        };
        let (timeout_ms, until) = next_timeout(limit);
        let (sender, receiver) = watch::channel(until);
        let (confirm, confirmed) = tokio::sync::oneshot::channel();
        // The task outlives a timeout below. A connection that just closed would make a slow shim thaw a later pause of a user.
        stack_spawn::spawn(async move {
            let response = shim.ask(&Request::BeginPause { freezer, timeout_ms }).await;
            let is_begun = response.map(|response| response == Some(Response::Done));
            let needs_end = matches!(is_begun, Ok(true));
            let _ = confirm.send(is_begun);
            if needs_end {
                extend(&mut shim, &sender, limit).await;
                sender.closed().await;
                // A shim that does not get it has exited.
                let _ = shim.ask(&Request::EndPause).await;
            }
        });
        let confirmed = timeout(TIMEOUT, confirmed).await;
        let confirmed = confirmed.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "its shim does not respond"))?;
        Ok(confirmed.map_err(io::Error::other)??.then_some(Self { until: receiver }))
    }

    /// Whether the shim may have thawed the container.
    pub fn has_passed(&self) -> bool {
        Instant::now() >= *self.until.borrow()
    }

    /// Waits until the shim may have thawed the container.
    pub async fn passed(&self) {
        while !self.has_passed() {
            let until = *self.until.borrow();
            sleep_until(until).await;
        }
    }
}

/// Extends the deadline until the pause ends, or the shim does not confirm it.
async fn extend(shim: &mut Shim, deadline: &watch::Sender<Instant>, limit: Option<Instant>) {
    loop {
        tokio::select! {
            () = deadline.closed() => return,
            () = sleep(EXTEND_INTERVAL) => {}
        }
        let (timeout_ms, until) = next_timeout(limit);
        match shim.ask(&Request::ExtendPause { timeout_ms }).await {
            Ok(Some(Response::Done)) => deadline.send_replace(until),
            Ok(_) | Err(_) => {
                deadline.send_replace(Instant::now());
                return;
            }
        };
    }
}
