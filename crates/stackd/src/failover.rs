//! Provides the certificates and connections for leases and mirrors.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use stack_agent::failover::{Connections, Failover};
use stack_api::routes;
use stack_controller::http::listener::LinkHandler;
use stack_identity::mesh::Mesh;
use stack_identity::{Credentials, CredentialsError, link};

/// Also after an upgrade has replaced the file.
pub const PROGRAM: &str = "/proc/self/exe";
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// For each message of a link. The preparation of a replica has no limit.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

pub fn connections(credentials: &Arc<Credentials>) -> Result<Connections, CredentialsError> {
    let (mesh, credentials) = (Mesh::new(credentials)?, Arc::clone(credentials));
    Ok(Connections {
        renew: Arc::new(move |host, request| {
            let mesh = mesh.clone();
            async move {
                let json = (http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
                let (headers, body) = (http::HeaderMap::from_iter([json]), serde_json::to_vec(&request)?.into());
                let response = mesh.post(host, routes::HOST_LEASES.path, headers, body, RENEWAL_TIMEOUT).await;
                Ok(serde_json::from_slice(&response.map_err(io::Error::other)?)?)
            }
            .boxed()
        }),
        link: Arc::new(move |host, request| {
            let credentials = Arc::clone(&credentials);
            async move { link::connect(&credentials, host, &request).await }.boxed()
        }),
    })
}

pub fn links(failover: Failover) -> LinkHandler {
    Arc::new(move |holder, mut stream| {
        let failover = failover.clone();
        let accept = async move {
            let request = tokio::time::timeout(LINK_TIMEOUT, link::receive(&mut stream)).await??;
            let (response, is_accepted) = failover.prepare_link(holder, &request).await;
            let link = tokio::time::timeout(LINK_TIMEOUT, link::respond(stream, &response)).await??;
            if is_accepted {
                failover.start_link(holder, &request, link).await;
            }
            io::Result::Ok(())
        };
        // The holder reports the failure, and tries again.
        accept
            .map(move |result| _ = result.inspect_err(|error| tracing::debug!(%holder, %error, "a link has failed")))
            .boxed()
    })
}
