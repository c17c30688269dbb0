//! The daemon's incarnation id, and whether the cluster accepts it for the node. A cloned disk creates two hosts with
//! the same identity; the second one must not run tasks or vote.

use std::io::{self};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rand::RngExt as _;
use stack_api::session::{HeartbeatRequest, HeartbeatResponse, Life};
use stack_api::{Client, ClientError, Endpoint, ErrorCode, routes};

use super::NodeIdentity;

const FILE: &str = "lives.json";
/// The number of past incarnations stored: enough to cover those that never reached a controller, plus the last one
/// that did.
const REMEMBERED: usize = 16;
/// The timeout for the controllers' response. On timeout the host starts anyway, because it may be needed for quorum.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Starts a new incarnation. Also returns whether it was saved; if not, the next incarnation may have to wait until
/// this one times out.
pub fn begin(state_directory: &Path, address: SocketAddr) -> (Life, io::Result<()>) {
    let path = state_directory.join(FILE);
    // A missing or corrupt file must not prevent startup.
    let mut after: Vec<u64> =
        std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    after.truncate(REMEMBERED);
    let id = rand::rng().random();
    let keep = || {
        let incarnations: Vec<u64> = std::iter::once(id).chain(after.iter().copied()).collect();
        stack_durable::write(&path, stack_durable::PUBLIC, &serde_json::to_vec(&incarnations)?)
    };
    let kept = keep();
    (Life { id, after, known_for: 0, address }, kept)
}

/// The cluster's response to an incarnation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// The incarnation was accepted for the node.
    Admitted,
    /// The incarnation was rejected. Contains the leader's message and hint.
    Refused(String),
    /// No leader was reachable.
    Unanswered,
}

/// Asks the other controllers whether this incarnation may represent the node.
pub async fn claim(identity: &NodeIdentity, incarnation: &Life) -> Claim {
    let others = identity.controllers.iter().filter(|address| **address != incarnation.address);
    let mut asked: FuturesUnordered<_> = others.map(|address| ask(identity, incarnation, *address)).collect();
    let answered = async {
        while let Some(response) = asked.next().await {
            if response != Claim::Unanswered {
                return response;
            }
        }
        Claim::Unanswered
    };
    tokio::time::timeout(TIMEOUT, answered).await.unwrap_or(Claim::Unanswered)
}

async fn ask(identity: &NodeIdentity, incarnation: &Life, controller: SocketAddr) -> Claim {
    let mut controller = controller;
    // A follower redirects to the leader.
    for _attempt in 0..2 {
        let request = HeartbeatRequest { node: identity.node, life: Some(incarnation.clone()) };
        let endpoint = Endpoint::Controllers(vec![controller]);
        let response: Result<HeartbeatResponse, ClientError> =
            match Client::new(endpoint, Some(&identity.client_identity())) {
                Ok(client) => client.call(routes::NODE_HEARTBEAT, &[], None::<&()>, Some(&request), TIMEOUT).await,
                Err(error) => Err(error),
            };
        let error = match response {
            Ok(_) => return Claim::Admitted,
            Err(error) => error,
        };
        let Some(body) = error.refused() else { return Claim::Unanswered };
        match (body.code, body.leader.as_deref().map(str::parse)) {
            (ErrorCode::Conflict, _) => {
                let remedy = body.hint.iter().map(|hint| format!("; {hint}"));
                return Claim::Refused(std::iter::once(body.message.clone()).chain(remedy).collect());
            }
            // Older versions do not support incarnations. Any other rejection is detected later by the session.
            (ErrorCode::BadRequest | ErrorCode::Forbidden, _) => return Claim::Admitted,
            (ErrorCode::NotLeader, Some(Ok(leader))) if leader != incarnation.address => controller = leader,
            _ => return Claim::Unanswered,
        }
    }
    Claim::Unanswered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_incarnation_lists_its_predecessors_on_the_same_disk() {
        let directory = tempfile::tempdir().unwrap();
        let address = ([192, 0, 2, 1], 4600).into();
        let incarnations: Vec<Life> = (0..20).map(|_start| begin(directory.path(), address).0).collect();
        assert!(incarnations[0].after.is_empty());
        assert_eq!(incarnations[2].after, [incarnations[1].id, incarnations[0].id]);
        assert_eq!(incarnations[19].after.len(), REMEMBERED);
        assert_eq!(incarnations[19].after[0], incarnations[18].id);
        std::fs::write(directory.path().join(FILE), "damaged").unwrap();
        let (incarnation, kept) = begin(directory.path(), address);
        kept.unwrap();
        assert!(incarnation.after.is_empty());
    }
}
