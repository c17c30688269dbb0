//! Files from URLs, for `ADD`.

use std::io::Write;

use reqwest::Url;
use reqwest::header::LOCATION;

use super::config::Trust;
use crate::store::ImageStore;

/// The most redirects.
const REDIRECTS: usize = 10;

/// Why a file could not be fetched. Passwords in the URL are not shown.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// It is no URL of HTTP.
    #[error("it is no address of HTTP or HTTPS")]
    Address,
    /// The server cannot be reached, or the transfer broke off.
    #[error("the server does not answer")]
    Transfer(#[source] reqwest::Error),
    /// The server refuses.
    #[error("the server answers with status {0}")]
    Status(u16),
    /// It was redirected too often.
    #[error("there are more than {REDIRECTS} redirects")]
    Redirects,
    /// The file cannot be written.
    #[error("the file cannot be written")]
    Write(#[from] std::io::Error),
}

/// What is sent beside the URL.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ask<'a> {
    /// Names and values.
    pub headers: &'a [(&'a str, String)],
    /// With a body, the request is a POST.
    pub body: Option<&'a [u8]>,
}

impl ImageStore {
    /// Fetches a file, with the proxies and authorities of registries.
    ///
    /// # Errors
    /// If the server does not have it, or the file cannot be written.
    pub async fn fetch(&self, url: &str, to: &mut (impl Write + Send)) -> Result<(), FetchError> {
        self.ask(url, Ask::default(), to).await.map(drop)
    }

    /// The same with headers or a body. Answers the URL after all redirects.
    ///
    /// # Errors
    /// If the server refuses, or the answer cannot be written.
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
            // Another server does not get the credentials of the first.
            let is_first = url.origin() == first;
            let headers = ask.headers.iter().filter(|(name, _)| is_first || *name != "authorization");
            let request = headers.fold(request, |request, (name, value)| request.header(*name, value));
            let mut answer = request.send().await.map_err(failed)?;
            if answer.status().is_redirection()
                && let Some(target) = answer.headers().get(LOCATION).and_then(|target| target.to_str().ok())
            {
                url = url.join(target).map_err(|_| FetchError::Address)?;
                continue;
            }
            if !answer.status().is_success() {
                return Err(FetchError::Status(answer.status().as_u16()));
            }
            while let Some(piece) = answer.chunk().await.map_err(failed)? {
                to.write_all(&piece)?;
            }
            return Ok(url.into());
        }
        Err(FetchError::Redirects)
    }
}
