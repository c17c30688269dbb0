//! Git over HTTP.

use std::io::Write;

use stack_images::ImageStore;
use stack_images::registry::{Ask, FetchError};

use super::GitError;
use super::wire;

/// A repository on an HTTP server.
pub struct HttpServer<'a> {
    images: &'a ImageStore,
    /// The URL that commands are sent to.
    address: String,
    headers: Vec<(&'static str, String)>,
}

impl<'a> HttpServer<'a> {
    pub async fn open(images: &'a ImageStore, remote: &str, token: Option<&str>) -> Result<Self, GitError> {
        let mut headers = vec![("git-protocol", "version=2".to_owned())];
        if let Some(token) = token {
            headers.push(("authorization", authorization(token)));
        }
        let mut response = Vec::new();
        let address = format!("{}/info/refs?service=git-upload-pack", remote.trim_end_matches('/'));
        let reached = images.ask(&address, Ask { headers: &headers, body: None }, &mut response).await?;
        wire::check_capabilities(&response)?;
        // The server may have redirected.
        let base = reached.split("/info/refs").next().unwrap_or_default();
        let address = format!("{base}/git-upload-pack");
        headers.push(("content-type", "application/x-git-upload-pack-request".to_owned()));
        Ok(Self { images, address, headers })
    }

    pub async fn ask(&self, command: &[u8], to: &mut (impl Write + Send)) -> Result<(), FetchError> {
        let ask = Ask { headers: &self.headers, body: Some(command) };
        self.images.ask(&self.address, ask, to).await.map(drop)
    }
}

/// The Authorization header for a token, in the form that Git servers expect.
fn authorization(token: &str) -> String {
    use base64::Engine as _;
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(format!("x-access-token:{}", token.trim())))
}
