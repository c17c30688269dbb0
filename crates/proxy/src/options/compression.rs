//! Compresses responses with gzip. What a task has sent never waits for more.

use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body::{Body as _, Frame};
use hyper::body::Incoming;

use crate::Error;
use crate::body::Content;
use crate::headers::elements;

/// A smaller body fits into one packet anyway.
const MIN_BYTES: u64 = 1024;
const LEVEL: Compression = Compression::new(3);

pub fn is_accepted(request: &Parts) -> bool {
    let is_gzip = |coding: &str| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight.split_once('=').and_then(|(_, value)| value.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight > Some(0.0)
    };
    request.method != Method::HEAD && elements(&request.headers, &header::ACCEPT_ENCODING).any(is_gzip)
}

fn is_compressible(response: &Response<Incoming>) -> bool {
    let headers = response.headers();
    let kind = elements(headers, &header::CONTENT_TYPE).next().and_then(|text| text.split(';').next());
    let kind = kind.unwrap_or_default().trim().to_ascii_lowercase();
    let endings = ["/json", "+json", "/xml", "+xml", "javascript", "/wasm", "/ttf", "/otf"];
    let is_text = kind.starts_with("text/") || endings.iter().any(|ending| kind.ends_with(ending));
    let is_stream = kind == "text/event-stream" || kind.starts_with("application/grpc");
    is_text
        && !is_stream
        && response.status() != StatusCode::PARTIAL_CONTENT
        && response.body().size_hint().exact().is_none_or(|bytes| bytes >= MIN_BYTES)
        && !response.body().is_end_stream()
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !headers.contains_key(header::TRAILER)
        && !elements(headers, &header::CACHE_CONTROL).any(|directive| directive.eq_ignore_ascii_case("no-transform"))
}

pub fn apply(mut response: Response<Incoming>, is_accepted: bool) -> Response<Content> {
    let is_compressible = is_compressible(&response);
    // Caches update a stored response from a range, a 304 or the response to HEAD.
    let may_vary =
        is_compressible || response.status() == StatusCode::PARTIAL_CONTENT || response.body().is_end_stream();
    let headers = response.headers_mut();
    if may_vary && !elements(headers, &header::VARY).any(|name| name.eq_ignore_ascii_case("accept-encoding")) {
        headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    if !(is_compressible && is_accepted) {
        return response.map(Content::Backend);
    }
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    // A strong validator promises the same bytes.
    if let Some(tag) = headers.get_mut(header::ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        *tag = weak;
    }
    let encoder = Some(GzEncoder::new(Vec::new(), LEVEL));
    response.map(|body| Content::Compressed(Box::new(Gzip { body, encoder, is_flushed: true })))
}

pub struct Gzip {
    body: Incoming,
    /// `None` after the end.
    encoder: Option<GzEncoder<Vec<u8>>>,
    is_flushed: bool,
}

impl Gzip {
    pub fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        while let Some(encoder) = &mut self.encoder {
            let next = if self.body.is_end_stream() {
                Poll::Ready(None)
            } else {
                Pin::new(&mut self.body).poll_frame(context)?
            };
            match &next {
                Poll::Pending if self.is_flushed => return Poll::Pending,
                Poll::Pending => encoder.flush()?,
                Poll::Ready(Some(frame)) => encoder.write_all(frame.data_ref().map_or(&[], |data| data))?,
                Poll::Ready(None) => encoder.try_finish()?,
            }
            self.is_flushed = next.is_pending();
            let output = std::mem::take(encoder.get_mut());
            self.encoder.take_if(|_| matches!(next, Poll::Ready(None)));
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(None)
    }
}
