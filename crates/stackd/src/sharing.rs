//! Provides the certificates and connections for image exchange between hosts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use stack_agent::network::peers::Connections;
use stack_agent::other_hosts::{Asker, OpenHost};
use stack_identity::mesh::Mesh;
use stack_identity::{Credentials, CredentialsError, Peer};

/// The silence after which a relayed tunnel connects again.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(4);

/// The client for other hosts' images. `None` if sharing is disabled.
pub fn open_hosts(is_on: bool, credentials: &Credentials) -> Result<Option<OpenHost>, CredentialsError> {
    is_on.then(|| Mesh::new(credentials).map(streams)).transpose()
}

/// Connections of their own, so that datagrams do not wait behind an image.
pub fn peer_connections(credentials: &Credentials) -> Result<Connections, CredentialsError> {
    let mesh = Mesh::with_stream_timeout(credentials, DATAGRAM_TIMEOUT)?;
    let open = streams(mesh.clone());
    let is_at = Arc::new(move |host| {
        let mesh = mesh.clone();
        async move { mesh.is_reachable(host).await }.boxed()
    });
    Ok(Connections { open, is_at })
}

fn streams(mesh: Mesh) -> OpenHost {
    Arc::new(move |host, path, body| {
        let mesh = mesh.clone();
        async move {
            let (method, body) = match body {
                Some(body) => (http::Method::POST, reqwest::Body::wrap_stream(body)),
                None => (http::Method::GET, "".into()),
            };
            let response = mesh.stream(host, method, &path, http::HeaderMap::new(), body).await;
            let response = response.map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error))?;
            if !response.status().is_success() {
                let status = response.status();
                let reason = response.json::<stack_api::ErrorBody>().await.map(|body| body.message);
                return Err(io::Error::other(reason.unwrap_or_else(|_| format!("it responded with {status}"))));
            }
            Ok(response.bytes_stream().map_err(io::Error::other).boxed())
        }
        .boxed()
    })
}

/// Attaches the requesting node's identity to the request.
pub async fn attach_peer_identity(mut request: Request) -> Request {
    if let Some((node, _)) = request.extensions().get::<Peer>().and_then(Peer::node) {
        request.extensions_mut().insert(Asker(node));
    }
    request
}
