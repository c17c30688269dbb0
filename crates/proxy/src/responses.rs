//! Pure. Responses of the proxy itself.

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};

use crate::body::Content;

pub const BAD_TARGET: Rejection = Rejection(StatusCode::BAD_REQUEST, "the request target is invalid");

/// An error response. Its text never repeats a part of the request.
#[derive(Debug, Clone, Copy)]
pub struct Rejection(pub StatusCode, pub &'static str);

impl Rejection {
    pub fn response(self) -> Response<Content> {
        let Self(status, reason) = self;
        let mut response = own(status, "text/plain", format!("{status}: {reason}\n"));
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"restricted\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

pub fn empty(status: StatusCode) -> Response<Content> {
    let mut response = Response::new(Content::Own(Bytes::new()));
    *response.status_mut() = status;
    response
}

pub fn own(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Content> {
    let mut response = empty(status).map(|_| Content::Own(body.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("30"));
    }
    response
}

pub fn redirect(status: StatusCode, location: String) -> Result<Response<Content>, Rejection> {
    let mut response = empty(status);
    response.headers_mut().insert(header::LOCATION, HeaderValue::try_from(location).map_err(|_| BAD_TARGET)?);
    Ok(response)
}
