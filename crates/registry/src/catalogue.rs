//! The registry's view of the cluster: names, tags, permissions, and blobs on other hosts.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use stack_oci::{Digest, ManifestSummary};

/// A tag or a digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Tag(String),
    /// The digest of a manifest.
    Digest(Digest),
}

/// What a client may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Pull and list.
    Read,
    /// Also push and delete.
    Write,
}

/// A username and token, as sent by `docker login`.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub username: String,
    /// The token. Redacted in `Debug` output.
    pub password: String,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Login").field("username", &self.username).finish_non_exhaustive()
    }
}

/// A page of a sorted list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// Return only entries after this one.
    pub after: Option<String>,
    /// Maximum number of entries.
    pub most: usize,
}

/// A manifest in the catalogue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub digest: Digest,
    pub summary: ManifestSummary,
}

/// Whether enough hosts have a copy of a pushed manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    Complete,
    /// Replication continues in the background.
    Pending,
}

/// Why a request to the cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    /// The cluster rejected the request, with a user-facing reason.
    #[error("{0}")]
    Refused(String),
    /// No controller responded, or no host currently has the content. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The registry's interface to the cluster. Repositories are named as in the request path: `app`, `team/app`.
pub trait Catalogue: Send + Sync + 'static {
    /// The access level of a login. `None` if the username or token is wrong.
    fn authorize<'a>(&'a self, login: &'a Login) -> BoxFuture<'a, Result<Option<Access>, CatalogueError>>;

    /// Repository names, sorted.
    fn repositories<'a>(&'a self, page: &'a Page) -> BoxFuture<'a, Result<Vec<String>, CatalogueError>>;

    /// The tags of a repository, sorted. `None` if there is no such repository.
    fn tags<'a>(
        &'a self,
        repository: &'a str,
        page: &'a Page,
    ) -> BoxFuture<'a, Result<Option<Vec<String>>, CatalogueError>>;

    /// Looks up a manifest in a repository.
    fn find<'a>(
        &'a self,
        repository: &'a str,
        target: &'a Target,
    ) -> BoxFuture<'a, Result<Option<Found>, CatalogueError>>;

    /// The manifests in a repository whose subject is `subject`.
    fn referrers<'a>(
        &'a self,
        repository: &'a str,
        subject: &'a Digest,
    ) -> BoxFuture<'a, Result<Vec<Found>, CatalogueError>>;

    /// The size of a blob referenced by a manifest in any repository, regardless of which host stores it.
    fn blob_bytes<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Result<Option<u64>, CatalogueError>>;

    /// Adds a manifest to a repository and tags it. `mirrored` means that the manifest comes from an upstream registry,
    /// whose name prefixes the repository name. All referenced content must be on this host or known to the catalogue.
    /// Returns once the cluster has enough replicas, or after a timeout.
    fn put<'a>(
        &'a self,
        repository: &'a str,
        tag: Option<&'a str>,
        manifest: &'a Found,
        mirrored: bool,
    ) -> BoxFuture<'a, Result<Replication, CatalogueError>>;

    /// Removes a tag, or a manifest with all its tags in this repository. Returns false if it does not exist.
    fn remove<'a>(&'a self, repository: &'a str, target: &'a Target) -> BoxFuture<'a, Result<bool, CatalogueError>>;

    /// Reads a blob or manifest from another host. `range` must be within bounds.
    fn read<'a>(
        &'a self,
        digest: &'a Digest,
        range: Option<Range<u64>>,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, CatalogueError>>;
}
