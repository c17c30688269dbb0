//! Downloads files from URLs, for `ADD`.

use std::io::Write;

use reqwest::Url;
use reqwest::header::LOCATION;

use super::config::Trust;
use crate::store::ImageStore;

/// Maximum number of redirects to follow.
const REDIRECTS: usize = 10;

/// A download error. Messages never include the password from the URL.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("it is not an HTTP or HTTPS URL")]
    Address,
    /// The server is unreachable or the transfer was interrupted.
    #[error("the server is not responding")]
    Transfer(#[source] reqwest::Error),
    #[error("the server responded with status {0}")]
    Status(u16),
    #[error("too many redirects (more than {REDIRECTS})")]
    Redirects,
    #[error("cannot write the file")]
    Write(#[from] std::io::Error),
}

/// Request headers and body.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ask<'a> {
    /// Header names and values.
    pub headers: &'a [(&'a str, String)],
    /// With a body, the request is a POST.
    pub body: Option<&'a [u8]>,
}

impl ImageStore {
    /// Downloads a file, using the proxies and CAs configured for registries.
    ///
    /// # Errors
    /// Fails if the server does not have the file or it cannot be written.
    pub async fn fetch(&self, url: &str, to: &mut (impl Write + Send)) -> Result<(), FetchError> {
        self.ask(url, Ask::default(), to).await.map(drop)
    }

    /// Like `fetch`, with headers or a body. Returns the final URL after redirects.
    ///
    /// # Errors
    /// Fails if the server returns an error or the response cannot be written.
    pub async fn ask(&self, url: &str, ask: Ask<'_>, to: &mut (impl Write + Send)) -> Result<String, FetchError> {
        let failed = |error: reqwest::Error| FetchError::Transfer(error.without_url());
        let mut url = Url::parse(url).map_err(|_| FetchError::Address)?;
        let first = url.origin();
        for _ in 0..=REDIRECTS {
            if !matches!(url.scheme(), "http" | "https") {
                return Err(FetchError::Address);
            }
            let client = self.inner.registries.receiving.to(self.inner.registries.is_direct(&url), Trust::Authorities);
            let request = match ask.body {
                None => client.get(url.clone()),
                Some(body) => client.post(url.clone()).body(body.to_vec()),
            };
            // Do not send credentials to a different origin.
            let is_first = url.origin() == first;
            let headers = ask.headers.iter().filter(|(name, _)| is_first || *name != "authorization");
            let request = headers.fold(request, |request, (name, value)| request.header(*name, value));
            let mut response = request.send().await.map_err(failed)?;
            if response.status().is_redirection()
                && let Some(target) = response.headers().get(LOCATION).and_then(|target| target.to_str().ok())
            {
                url = url.join(target).map_err(|_| FetchError::Address)?;
                continue;
            }
            if !response.status().is_success() {
                return Err(FetchError::Status(response.status().as_u16()));
            }
            while let Some(piece) = response.chunk().await.map_err(failed)? {
                to.write_all(&piece)?;
            }
            return Ok(url.into());
        }
        Err(FetchError::Redirects)
    }
}
