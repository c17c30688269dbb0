//! Client for an S3 or S3-compatible bucket.

mod download;
mod listing;
mod rejection;
mod removal;
mod xml;

use std::io;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use md5::{Digest as _, Md5};
use reqwest::header::{CONTENT_LENGTH, ETAG};
use reqwest::redirect::Policy;
use reqwest::{Method, StatusCode, Url};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use stack_faults::Backoff;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use self::listing::Page;
use self::xml::Element;

/// Lifetime of a presigned URL. Each attempt is signed again.
const URL_LIFETIME: Duration = Duration::from_secs(3600);
/// Minimum part size of a multipart upload. S3 requires at least 5 MiB.
const MIN_PART_BYTES: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;
/// Maximum number of attempts per request. The backoff delays add up to 31.5 s.
const ATTEMPTS: u32 = 7;
const FIRST_BACKOFF: Duration = Duration::from_millis(500);
/// Timeout for a request without a body. A body adds the time needed to send it at [`MIN_BYTES_PER_SECOND`].
const TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;
/// Timeout for completing a multipart upload. Amazon S3 may take minutes to assemble the parts.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for the bucket check. Kept short, because a deploy waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REDIRECTS: usize = 10;
const CONTENT_MD5: &str = "content-md5";
const DELETE_MARKER: &str = "x-amz-delete-marker";

/// The location of a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// `s3://BUCKET/PREFIX`.
    pub url: String,
    /// A custom endpoint, for providers other than Amazon.
    pub endpoint: Option<String>,
    /// Defaults to `us-east-1`.
    pub region: Option<String>,
}

/// A bucket and its credentials.
#[derive(Clone)]
pub struct Bucket {
    client: reqwest::Client,
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    /// Prepended to every object name.
    prefix: String,
    timeout: Duration,
    first_backoff: Duration,
    min_part_bytes: u64,
}

struct Request<'a> {
    /// The operation, as a verb for error messages.
    action: &'static str,
    method: Method,
    sign: &'a (dyn Fn() -> Url + Sync),
    body: Bytes,
    /// The Content-MD5 header, if the signature covers one.
    checksum: Option<&'a str>,
    /// Whether this request completes a multipart upload. Such a request returns status 200 before its result is known.
    is_completion: bool,
}

impl<'a> Request<'a> {
    fn new(action: &'static str, method: Method, sign: &'a (dyn Fn() -> Url + Sync)) -> Self {
        Self { action, method, sign, body: Bytes::new(), checksum: None, is_completion: false }
    }
}

struct Response {
    etag: Option<String>,
    /// A `DELETE` has only hidden the object.
    is_delete_marker: bool,
    text: String,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "s3://{}/{}", self.bucket.name(), self.prefix)
    }
}

/// A bucket error. Messages never include presigned URLs.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("`{url}` is not a valid bucket URL: {reason}")]
    Address { url: String, reason: String },
    #[error("the bucket secret is not of the form `ACCESS_KEY:SECRET_KEY`")]
    Key,
    #[error("the bucket rejected the request to {action}: {status}{reason}")]
    Refused {
        /// The operation, as a verb for error messages.
        action: &'static str,
        status: StatusCode,
        /// The server's error message.
        reason: String,
    },
    #[error("the bucket redirected the request to {action} ({status}) to {to}: set `endpoint` to the final address")]
    Redirect {
        /// The operation, as a verb for error messages.
        action: &'static str,
        status: StatusCode,
        /// Without the path and the query.
        to: String,
    },
    /// Signatures contain the time.
    #[error(
        "the bucket rejected the request to {action}:{reason}; the clock of this host {offset} the server's: synchronize both with NTP"
    )]
    Clock {
        /// The operation, as a verb for error messages.
        action: &'static str,
        /// Such as `is 90 minutes behind`.
        offset: String,
        /// The server's error message.
        reason: String,
    },
    /// The server was unreachable or the response was interrupted.
    #[error("cannot {action} in the bucket")]
    Transport {
        /// The operation, as a verb for error messages.
        action: &'static str,
        source: reqwest::Error,
    },
    /// The server was idle for too long.
    #[error("cannot {action} in the bucket: timeout")]
    Timeout {
        /// The operation, as a verb for error messages.
        action: &'static str,
    },
    #[error("unexpected response from the bucket")]
    Answer,
    /// Reading the backup's content failed.
    #[error("the backup was interrupted")]
    Content(#[from] io::Error),
}

impl BucketError {
    /// Whether the credentials lack the required permission.
    #[must_use]
    pub fn is_access_denied(&self) -> bool {
        matches!(self, Self::Refused { status: StatusCode::FORBIDDEN, reason, .. } if reason.contains("AccessDenied"))
    }

    fn is_temporary(&self) -> bool {
        match self {
            Self::Transport { .. } | Self::Timeout { .. } => true,
            Self::Refused { status, reason, .. } => {
                (status.is_server_error() && *status != StatusCode::NOT_IMPLEMENTED)
                    || matches!(*status, StatusCode::OK | StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
                    // Amazon reports an idle connection and a body corrupted in transit with status 400.
                    || reason.starts_with(" RequestTimeout")
                    || reason.starts_with(" BadDigest")
            }
            Self::Address { .. }
            | Self::Redirect { .. }
            | Self::Clock { .. }
            | Self::Key
            | Self::Answer
            | Self::Content(_) => false,
        }
    }
}

/// Splits `s3://BUCKET/PREFIX` into bucket and prefix.
///
/// # Errors
/// See [`BucketError::Address`].
pub fn parts(url: &str) -> Result<(&str, &str), BucketError> {
    let wrong = || BucketError::Address { url: url.to_owned(), reason: "expected `s3://BUCKET/PREFIX`".to_owned() };
    let rest = url.strip_prefix("s3://").ok_or_else(wrong)?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    if bucket.is_empty() { Err(wrong()) } else { Ok((bucket, prefix.trim_matches('/'))) }
}

fn client(redirects: Policy) -> Result<reqwest::Client, BucketError> {
    // A Referer header would contain the signature.
    let builder = reqwest::Client::builder().redirect(redirects).referer(false);
    let client = builder.user_agent(concat!("stack/", env!("CARGO_PKG_VERSION"))).build();
    client.map_err(|source| BucketError::Transport { action: "look for backups", source })
}

/// Follows only the redirects that keep the method. After the others a POST becomes a GET, so only large backups would fail.
fn redirects_with_same_method() -> Policy {
    Policy::custom(|attempt| {
        let keeps_method = matches!(attempt.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
        if keeps_method && attempt.previous().len() <= MAX_REDIRECTS { attempt.follow() } else { attempt.stop() }
    })
}

impl Bucket {
    /// Creates a client. `key` is `ACCESS_KEY:SECRET_KEY`.
    ///
    /// # Errors
    /// Fails if the address or the key is invalid.
    pub fn new(address: &Address, key: &str) -> Result<Self, BucketError> {
        stack_tls::install_provider();
        let client = client(redirects_with_same_method())?;
        let (name, prefix) = parts(&address.url)?;
        let wrong = |reason: String| BucketError::Address { url: address.url.clone(), reason };
        let region = address.region.clone().unwrap_or_else(|| "us-east-1".to_owned());
        let (endpoint, style) = match &address.endpoint {
            Some(endpoint) => (endpoint.clone(), UrlStyle::Path),
            // Bucket names with dots do not match the wildcard certificate.
            None if name.contains('.') => (format!("https://s3.{region}.amazonaws.com"), UrlStyle::Path),
            None => (format!("https://s3.{region}.amazonaws.com"), UrlStyle::VirtualHost),
        };
        let endpoint: Url = endpoint.parse().map_err(|error| wrong(format!("the endpoint `{endpoint}`: {error}")))?;
        let bucket = rusty_s3::Bucket::new(endpoint, style, name.to_owned(), region)
            .map_err(|error| wrong(error.to_string()))?;
        let (access, secret) = key.trim().split_once(':').ok_or(BucketError::Key)?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let credentials = Credentials::new(access.trim(), secret.trim());
        let (timeout, first_backoff, min_part_bytes) = (TIMEOUT, FIRST_BACKOFF, MIN_PART_BYTES);
        Ok(Self { client, bucket, credentials, prefix, timeout, first_backoff, min_part_bytes })
    }

    fn object(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// The inverse of [`Self::object`].
    fn name<'a>(&self, object: &'a str) -> Option<&'a str> {
        object.strip_prefix(&self.prefix)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.first_backoff, Duration::MAX)
    }

    async fn send(&self, request: Request<'_>) -> Result<Response, BucketError> {
        let mut backoff = self.backoff();
        for _retry in 1..ATTEMPTS {
            match self.send_once(&request).await {
                Err(error) if error.is_temporary() => tokio::time::sleep(backoff.next_delay()).await,
                result => return result,
            }
        }
        self.send_once(&request).await
    }

    async fn send_once(&self, request: &Request<'_>) -> Result<Response, BucketError> {
        let Request { action, method, sign, body, checksum, is_completion } = request;
        // Strip the URL, which contains a signature.
        let transport = |error: reqwest::Error| BucketError::Transport { action, source: error.without_url() };
        let transfer = Duration::from_secs(body.len() as u64 / MIN_BYTES_PER_SECOND);
        let timeout = if *is_completion { COMPLETION_TIMEOUT } else { self.timeout + transfer };
        let mut builder = self.client.request(method.clone(), sign()).timeout(timeout).body(body.clone());
        if matches!(*method, Method::POST | Method::PUT) {
            // Google requires Content-Length even for an empty body.
            builder = builder.header(CONTENT_LENGTH, body.len());
        }
        if let Some(checksum) = checksum {
            builder = builder.header(CONTENT_MD5, *checksum);
        }
        let response = builder.send().await.map_err(transport)?;
        let (status, headers) = (response.status(), response.headers().clone());
        let text = response.text().await.map_err(transport)?;
        if !status.is_success() || (*is_completion && !text.contains("<CompleteMultipartUploadResult")) {
            return Err(rejection::error(action, status, &headers, &text, SystemTime::now()));
        }
        let etag = headers.get(ETAG).and_then(|etag| etag.to_str().ok()).map(str::to_owned);
        Ok(Response { etag, is_delete_marker: headers.get(DELETE_MARKER).is_some_and(|value| value == "true"), text })
    }

    /// Checks that the bucket exists and the key is valid. Does not write a test object, because a bucket with Object
    /// Lock would retain it.
    pub(crate) async fn check(&self) -> Result<(), BucketError> {
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(self.prefix.clone());
        action.with_max_keys(1);
        let sign = || action.sign(URL_LIFETIME);
        let request = Request::new("list backups", Method::GET, &sign);
        // Retry once: a transient error must not fail a deploy, but a wrong address must still be reported quickly.
        let twice = async {
            match self.send_once(&request).await {
                Err(error) if error.is_temporary() => tokio::time::sleep(self.backoff().delay(1)).await,
                result => return result,
            }
            self.send_once(&request).await
        };
        match tokio::time::timeout(CHECK_TIMEOUT, twice).await {
            Err(_elapsed) => Err(BucketError::Timeout { action: request.action }),
            // The key may be write-only.
            Ok(Err(error)) if error.is_access_denied() => Ok(()),
            Ok(response) => listing::objects(&response?.text).map(drop).ok_or(BucketError::Answer),
        }
    }

    /// Lists the names that start with `prefix`, with their sizes.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let objects = self.list_pages(prefix, ("list-type", "2"), listing::objects).await?;
        Ok(objects.iter().filter_map(|(key, size)| Some((self.name(key)?.to_owned(), *size))).collect())
    }

    /// `kind` is the query parameter that selects the listing.
    async fn list_pages<T>(
        &self,
        prefix: &str,
        kind: (&'static str, &'static str),
        parse: fn(&str) -> Option<Page<T>>,
    ) -> Result<Vec<T>, BucketError> {
        let (mut entries, mut position) = (Vec::new(), Vec::<listing::Parameter>::new());
        loop {
            // The library has no action for versions, whose request differs only in the query.
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.query_mut().remove("list-type");
            action.query_mut().insert(kind.0, kind.1);
            action.with_prefix(self.object(prefix));
            for (name, value) in &position {
                action.query_mut().insert(*name, value.clone());
            }
            let response = self.send(Request::new("list backups", Method::GET, &|| action.sign(URL_LIFETIME))).await?;
            let page = parse(&response.text).ok_or(BucketError::Answer)?;
            entries.extend(page.entries);
            if page.next.is_empty() {
                return Ok(entries);
            }
            // A server that ignores the position would be asked for ever.
            if page.next == position {
                return Err(BucketError::Answer);
            }
            position = page.next;
        }
    }

    /// Uploads an object. `size` is only used to choose the part size.
    pub(crate) async fn write(
        &self,
        name: &str,
        content: &mut (impl AsyncRead + Unpin),
        size: u64,
    ) -> Result<(), BucketError> {
        let object = self.object(name);
        let part_bytes = part_bytes(size, self.min_part_bytes);
        let first = read_part(content, part_bytes).await?;
        if (first.len() as u64) < part_bytes {
            return self.put(self.bucket.put_object(Some(&self.credentials), &object), first).await.map(drop);
        }
        let action = self.bucket.create_multipart_upload(Some(&self.credentials), &object);
        let response = self.send(Request::new("start a backup", Method::POST, &|| action.sign(URL_LIFETIME))).await?;
        let upload = Element::parse(&response.text).and_then(|root| Some(root.text("UploadId")?.to_owned()));
        let upload = upload.ok_or(BucketError::Answer)?;
        let written = self.write_parts(&object, &upload, first, content).await;
        if written.is_err() {
            // Uploaded parts are billed until the upload is aborted.
            let action = self.bucket.abort_multipart_upload(Some(&self.credentials), &object, &upload);
            let _ = self.send(Request::new("abort a backup", Method::DELETE, &|| action.sign(URL_LIFETIME))).await;
        }
        written
    }

    /// Sends a PUT request with a checksum, which Object Lock requires. Content-MD5 is used because all providers
    /// support it.
    async fn put<'a>(&self, mut action: impl S3Action<'a> + Sync, body: Bytes) -> Result<Response, BucketError> {
        let checksum = BASE64_STANDARD.encode(Md5::digest(&body));
        action.headers_mut().insert(CONTENT_MD5, checksum.clone());
        let sign = || action.sign(URL_LIFETIME);
        self.send(Request { body, checksum: Some(&checksum), ..Request::new("write a backup", Method::PUT, &sign) })
            .await
    }

    async fn write_parts(
        &self,
        object: &str,
        upload: &str,
        first: Bytes,
        content: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), BucketError> {
        let part_bytes = first.len() as u64;
        let (mut etags, mut next) = (Vec::new(), first);
        while !next.is_empty() {
            let number = u16::try_from(etags.len() + 1).map_err(|_| io::Error::other("the volume is too large"))?;
            let action = self.bucket.upload_part(Some(&self.credentials), object, number, upload);
            etags.push(self.put(action, next).await?.etag.ok_or(BucketError::Answer)?);
            next = read_part(content, part_bytes).await?;
        }
        let action = || {
            let etags = etags.iter().map(String::as_str);
            self.bucket.complete_multipart_upload(Some(&self.credentials), object, upload, etags)
        };
        let (body, sign) = (action().body().map_err(io::Error::other)?.into(), || action().sign(URL_LIFETIME));
        let request = Request { body, is_completion: true, ..Request::new("complete a backup", Method::POST, &sign) };
        self.send(request).await.map(drop)
    }
}

/// Chooses the part size for an upload. Cloudflare R2 requires all parts except the last to have the same size.
fn part_bytes(size: u64, min_part_bytes: u64) -> u64 {
    size.div_ceil(MAX_PARTS).max(min_part_bytes)
}

/// Reads `size` bytes, or fewer at EOF.
async fn read_part(content: &mut (impl AsyncRead + Unpin), size: u64) -> io::Result<Bytes> {
    let mut part = Vec::with_capacity(usize::try_from(size).unwrap_or(0));
    content.take(size).read_to_end(&mut part).await?;
    Ok(part.into())
}

#[cfg(test)]
mod tests;
