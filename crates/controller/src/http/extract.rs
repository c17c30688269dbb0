//! Extractors for handlers, with errors in the format of the API.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use serde::de::DeserializeOwned;
use stack_api::{ErrorCode, REQUEST_ID_HEADER, TIMEOUT_HEADER, operation};
use stack_routing::{BodyLimit, Reads};

use crate::service::proxy::Forwarded;
use crate::service::task_streams::IncomingFrames;
use crate::service::{Context, Deadline, Failure};

/// The id of a request: from its header, or made by the first host that it reached.
#[derive(Debug, Clone)]
pub struct RequestId(pub String);

impl RequestId {
    /// The header's, if it is a proper one.
    #[must_use]
    pub fn from_headers(headers: &axum::http::HeaderMap) -> Option<Self> {
        let text = headers.get(REQUEST_ID_HEADER)?.to_str().ok()?;
        text.parse::<stack_model::RequestId>().ok().map(|id| Self(id.to_string()))
    }
}

impl<S: Sync> FromRequestParts<S> for Context {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Failure> {
        parts.extensions.remove().ok_or_else(|| Failure::new(ErrorCode::Internal, "the request was not authorised"))
    }
}

/// From the caller's timeout header.
#[derive(Debug)]
pub struct Timeout(pub Deadline);

impl<S: Sync> FromRequestParts<S> for Timeout {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Failure> {
        let Some(header) = parts.headers.get(TIMEOUT_HEADER) else { return Ok(Self(Deadline(None))) };
        let invalid =
            || Failure::new(ErrorCode::BadRequest, format!("{TIMEOUT_HEADER} is not a number of milliseconds"));
        let milliseconds = header.to_str().ok().and_then(|text| text.parse().ok()).ok_or_else(invalid)?;
        Ok(Self(Deadline::after(Duration::from_millis(milliseconds))))
    }
}

pub struct Headers(pub HeaderMap);

impl<S: Sync> FromRequestParts<S> for Headers {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        Ok(Self(parts.headers.clone()))
    }
}

/// The whole request, unparsed, for a host that parses it.
pub struct Raw(pub Forwarded);

impl<S: Sync> FromRequest<S> for Raw {
    type Rejection = Infallible;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Infallible> {
        let (parts, body) = request.into_parts();
        let has_body = ![Method::GET, Method::HEAD, Method::DELETE].contains(&parts.method);
        let body = if has_body { reqwest::Body::wrap_stream(body.into_data_stream()) } else { "".into() };
        Ok(Self(Forwarded { headers: parts.headers, query: parts.uri.query().map(str::to_owned), body }))
    }
}

/// The same for a route whose body is binary.
pub struct Upload(pub Forwarded);

impl<S: Sync> FromRequest<S> for Upload {
    type Rejection = Infallible;

    async fn from_request(request: Request, state: &S) -> Result<Self, Infallible> {
        Raw::from_request(request, state).await.map(|Raw(request)| Self(request))
    }
}

pub struct FrameStream<T>(pub IncomingFrames<T>);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for FrameStream<T> {
    type Rejection = Infallible;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Infallible> {
        Ok(Self(IncomingFrames::new(request.into_body())))
    }
}

impl<Q, B> Reads<Q, B> for Context {}
impl<Q, B> Reads<Q, B> for Timeout {}
impl<Q, B> Reads<Q, B> for Headers {}
impl<Q, B> Reads<Q, B> for Raw {}
impl<Q, B, T> Reads<Q, B> for Named<T> {}
impl<Q> Reads<Q, operation::Binary> for Upload {}
impl<Q, T> Reads<Q, operation::Frames<T>> for FrameStream<T> {}
impl<Q, T> Reads<Q, operation::Json<T>> for Body<T> {}
impl<B, T> Reads<operation::Query<T>, B> for Query<T> {}

/// A JSON body.
pub struct Body<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let limit = request.extensions().get::<BodyLimit>().copied();
        let bytes =
            Bytes::from_request(request, state).await.map_err(|rejection| match (rejection.status(), limit) {
                (StatusCode::PAYLOAD_TOO_LARGE, Some(BodyLimit(limit))) => Failure::new(
                    ErrorCode::TooLarge,
                    format!("the request has more than {limit} bytes, the most that is taken for this"),
                )
                .with_hint("labels, variables, secrets and configs count: put data into an image or on a volume"),
                (StatusCode::PAYLOAD_TOO_LARGE, None) => Failure::new(ErrorCode::TooLarge, rejection.body_text()),
                _ => Failure::new(ErrorCode::BadRequest, rejection.body_text()),
            })?;
        serde_json::from_slice(&bytes)
            .map(Self)
            .map_err(|error| Failure::new(ErrorCode::BadRequest, format!("the request's body is not valid: {error}")))
    }
}

/// A query string.
pub struct Query<T>(pub T);

impl<S: Sync + Send, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        axum::extract::Query::<T>::from_request_parts(parts, state)
            .await
            .map(|query| Self(query.0))
            .map_err(|rejection| Failure::new(ErrorCode::BadRequest, rejection.body_text()))
    }
}

/// The one name in a path, read as what it is.
pub struct Named<T>(pub T);

impl<S: Sync + Send, T> FromRequestParts<S> for Named<T>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let path = axum::extract::Path::<String>::from_request_parts(parts, state)
            .await
            .map_err(|rejection| Failure::new(ErrorCode::BadRequest, rejection.body_text()))?;
        path.0.parse().map(Self).map_err(|error: T::Err| Failure::new(ErrorCode::BadRequest, error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn the_callers_timeout_is_shared_out() {
        let read = async |said: &str| {
            let request = Request::builder().header(TIMEOUT_HEADER, said).body(()).unwrap();
            Timeout::from_request_parts(&mut request.into_parts().0, &()).await.map(|Timeout(deadline)| deadline)
        };
        let second = Duration::from_secs(1);
        for (said, work) in [("4000", 3 * second), ("60000", 58 * second)] {
            let before = Instant::now();
            let at = read(said).await.unwrap().0.unwrap();
            assert!((before + work..=Instant::now() + work).contains(&at), "{said}");
        }
        assert!(read("4000").await.unwrap().first_step(3 * second) <= 3 * second / 2);
        assert_eq!(read("60000").await.unwrap().first_step(3 * second), 3 * second);
        assert_eq!(Deadline(None).first_step(3 * second), 3 * second);
        assert_eq!(read("soon").await.unwrap_err().0.code, ErrorCode::BadRequest);
    }
}
