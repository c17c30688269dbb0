//! Image search, as in Docker: `GET /v1/search`. It is older than the distribution specification, and only Docker Hub and some
//! others support it.

use reqwest::Url;
use serde::Deserialize;

use super::config::Registries;
use super::error::PullError;
use super::session::{Credentials, Session};

/// The search host for Docker Hub.
const DEFAULT_SEARCH_HOST: &str = "index.docker.io";
/// Maximum response size, about ten times the size of 100 results.
const RESULTS_LIMIT: u64 = 4 << 20;

/// A search result.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct FoundImage {
    #[serde(default)]
    pub star_count: i64,
    /// Whether this is a Docker Official Image.
    #[serde(default)]
    pub is_official: bool,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub description: String,
}

#[derive(Deserialize)]
struct SearchResponse {
    #[serde(default)]
    results: Option<Vec<FoundImage>>,
}

/// Splits a search term into registry and query. The first component is the registry if it looks like a host name.
fn split_term(term: &str) -> (&str, &str) {
    match term.split_once('/') {
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => match host {
            "docker.io" | DEFAULT_SEARCH_HOST => (DEFAULT_SEARCH_HOST, rest.strip_prefix("library/").unwrap_or(rest)),
            host => (host, rest),
        },
        _ => (DEFAULT_SEARCH_HOST, term.strip_prefix("library/").unwrap_or(term)),
    }
}

/// Searches a registry for at most `limit` images.
pub(crate) async fn search(
    registries: &Registries,
    term: &str,
    limit: u8,
    credentials: Option<&Credentials>,
) -> Result<Vec<FoundImage>, PullError> {
    let (registry, term) = split_term(term);
    // The part before the first slash must be a bare host without credentials, so that a term cannot redirect the
    // request to another host.
    let is_host = Url::parse(&format!("https://{registry}")).is_ok_and(|url| {
        url.username().is_empty() && url.password().is_none() && url.path() == "/" && url.query().is_none()
    });
    if !is_host {
        return Err(PullError::NoRegistry { registry: registry.to_owned() });
    }
    let session = Session::of_registry(registries, registry, credentials);
    let response = session.search(term, limit, RESULTS_LIMIT).await?;
    let found: SearchResponse = serde_json::from_slice(&response).map_err(|source| PullError::Registry {
        registry: format!("the registry {registry}"),
        what: format!("search for {term}"),
        status: 200,
        detail: format!("cannot parse the search results: {source}"),
    })?;
    Ok(found.results.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_component_is_the_registry_if_it_looks_like_a_host() {
        for (term, expected) in [
            ("busybox", ("index.docker.io", "busybox")),
            ("library/busybox", ("index.docker.io", "busybox")),
            ("some/thing", ("index.docker.io", "some/thing")),
            ("docker.io/library/busybox", ("index.docker.io", "busybox")),
            ("localhost/x", ("localhost", "x")),
            ("registry.example.com/a/b", ("registry.example.com", "a/b")),
            ("registry:5000/a", ("registry:5000", "a")),
        ] {
            assert_eq!(split_term(term), expected, "{term}");
        }
    }
}
