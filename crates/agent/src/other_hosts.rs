//! Requests between the agents of two hosts. `stackd` provides the connections and the authentication.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use stack_images::PeerStream;
use stack_model::NodeId;

/// Requests a path from another host. With a body, the request is a POST. `NotConnected` means that no response arrived.
pub type OpenHost = Arc<
    dyn Fn((NodeId, SocketAddr), String, Option<PeerStream>) -> BoxFuture<'static, io::Result<PeerStream>>
        + Send
        + Sync,
>;

/// The node that sent a request, identified by its certificate.
#[derive(Debug, Clone, Copy)]
pub struct Asker(pub NodeId);
