//! Hides a planned restart of the controller from clients: requests in flight finish first, and new ones wait.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use stack_identity::Peer;
use tokio::sync::watch;

#[derive(Default)]
struct Requests {
    in_flight: usize,
    is_paused: bool,
}

/// Counts client requests and can pause them.
#[derive(Clone, Default)]
pub struct Drain(Arc<watch::Sender<Requests>>);

/// A guard that holds back new requests until it is dropped.
pub struct Paused(Drain);

/// A guard for a request in flight. A pause waits until it is dropped.
pub struct InFlight(Drain);

impl Drain {
    /// Adds draining to operator and local socket requests. Requests from other hosts are exempt: they retry on their
    /// own, and Raft must not wait.
    pub fn wrap(&self, router: Router) -> Router {
        router.layer(from_fn_with_state(self.clone(), count))
    }

    /// Pauses new requests. Returns once no request is in flight, or after `timeout`, since a long poll may not finish
    /// in time.
    pub async fn pause(&self, timeout: Duration) -> Paused {
        self.0.send_modify(|requests| requests.is_paused = true);
        let paused = Paused(self.clone());
        let _ = tokio::time::timeout(timeout, self.0.subscribe().wait_for(|requests| requests.in_flight == 0)).await;
        paused
    }

    /// Admits a request that calls the controller directly, without a router. Such a request must not call a wrapped
    /// router, which could block on the pause.
    pub async fn admit(&self) -> InFlight {
        let mut changes = self.0.subscribe();
        let enter = |requests: &mut Requests| {
            requests.in_flight += usize::from(!requests.is_paused);
            !requests.is_paused
        };
        while !self.0.send_if_modified(enter) {
            let _ = changes.changed().await;
        }
        InFlight(self.clone())
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.0.send_modify(|requests| requests.is_paused = false);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.0.send_modify(|requests| requests.in_flight -= 1);
    }
}

async fn count(State(drain): State<Drain>, request: Request, next: Next) -> Response {
    let is_client =
        matches!(request.extensions().get(), Some(Peer::Operator { .. } | Peer::Token { .. } | Peer::LocalSocket));
    let _in_flight = if is_client { Some(drain.admit().await) } else { None };
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_pause_waits_for_requests_in_flight_and_holds_new_ones() {
        let drain = Drain::default();
        let in_flight = drain.admit().await;
        let mut pause = Box::pin(drain.pause(Duration::from_secs(3600)));
        assert!((&mut pause).now_or_never().is_none());
        let mut late = Box::pin(drain.admit());
        assert!((&mut late).now_or_never().is_none());

        drop(in_flight);
        let paused = pause.await;
        assert!((&mut late).now_or_never().is_none());
        drop(paused);
        late.await;
    }

    #[tokio::test]
    async fn a_long_poll_does_not_prevent_a_pause() {
        let drain = Drain::default();
        let _long_poll = drain.admit().await;
        let _paused = drain.pause(Duration::from_millis(1)).await;
        assert!(drain.admit().now_or_never().is_none());
    }
}
