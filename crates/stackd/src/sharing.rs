//! Provides the certificates and connections for image exchange between hosts.

use std::io;
use std::sync::Arc;

use axum::extract::Request;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use stack_agent::images::sharing::{Asker, OpenHost};
use stack_identity::mesh::Mesh;
use stack_identity::{Credentials, CredentialsError, Peer};

/// The client for other hosts' images. `None` if sharing is disabled.
pub fn open_hosts(is_on: bool, credentials: &Credentials) -> Result<Option<OpenHost>, CredentialsError> {
    if !is_on {
        return Ok(None);
    }
    let mesh = Mesh::new(credentials)?;
    let open: OpenHost = Arc::new(move |host, path, body| {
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
    });
    Ok(Some(open))
}

/// Attaches the requesting node's identity to the request.
pub async fn attach_peer_identity(mut request: Request) -> Request {
    if let Some((node, _)) = request.extensions().get::<Peer>().and_then(Peer::node) {
        request.extensions_mut().insert(Asker(node));
    }
    request
}
