//! `/grpc` and `/session`: the connections of BuildKit's protocol.

use axum::extract::{Request, State};
use axum::http::header;
use axum::response::Response;
use stack_buildkit::Announcement;

use super::hijack::Hijack;
use crate::Daemon;
use crate::error::ApiError;

/// The protocol of both connections: HTTP/2 without TLS.
const PROTOCOL: &str = "h2c";

fn hijacked(request: &mut Request) -> Result<Hijack, ApiError> {
    let protocol = request.headers().get(header::UPGRADE).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let hijack = Hijack::of(request);
    if hijack.has_connection() && protocol.as_deref() == Some(PROTOCOL) {
        return Ok(hijack);
    }
    Err(ApiError::Body { problem: format!("expected a request with `Connection: Upgrade` and `Upgrade: {PROTOCOL}`") })
}

/// `POST /grpc`: the connection on which a client calls the host.
pub async fn serve(State(daemon): State<Daemon>, mut request: Request) -> Result<Response, ApiError> {
    let hijack = hijacked(&mut request)?;
    Ok(hijack.exchange(PROTOCOL, move |reader, writer| {
        Box::pin(async move { daemon.buildkit.serve(tokio::io::join(reader, writer)).await })
    }))
}

/// `POST /session`: the connection on which the host calls a client.
pub async fn attend(State(daemon): State<Daemon>, mut request: Request) -> Result<Response, ApiError> {
    let header = |name: &str| {
        let values = request.headers().get_all(name).iter();
        values.filter_map(|value| value.to_str().ok()).map(str::to_owned).collect::<Vec<_>>()
    };
    let announced = Announcement::read(header);
    if announced.id.is_empty() {
        return Err(ApiError::Body { problem: "the session has no X-Docker-Expose-Session-Uuid".to_owned() });
    }
    let hijack = hijacked(&mut request)?;
    Ok(hijack.exchange(PROTOCOL, move |reader, writer| {
        Box::pin(async move { daemon.buildkit.attend(announced, tokio::io::join(reader, writer)).await })
    }))
}
