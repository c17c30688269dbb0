//! The session's part in leases and mirrors.

use std::time::Duration;

use stack_api::standby::{RenewRequest, RenewResponse};
use stack_api::{ClientError, routes};
use stack_model::failover::Pairings;
use tokio::sync::watch;

use super::{Leader, Session};

/// A connection of its own to the leader.
pub(crate) struct SeparateLeader(Leader);

impl SeparateLeader {
    pub(crate) async fn renew(&self, request: &RenewRequest, timeout: Duration) -> Result<RenewResponse, ClientError> {
        self.0.call(routes::NODE_PAIRINGS, None::<&()>, Some(request), timeout).await
    }
}

impl Session {
    pub(crate) fn pairings(&self) -> watch::Receiver<Option<Pairings>> {
        self.pairings.subscribe()
    }

    pub(crate) fn separate(&self) -> SeparateLeader {
        SeparateLeader(self.leader.separate(self.leader.address()))
    }
}
