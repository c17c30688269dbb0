//! Fetches Git repositories for `ADD` and for build contexts. Only a single commit is fetched.
//!
//! `http` and `ssh` are the transports, `wire` is the protocol, `pack` reads objects, `files` checks them out, and
//! `directory` writes the `.git` directory.

mod address;
mod directory;
mod files;
mod http;
mod known_hosts;
mod pack;
mod ssh;
mod wire;

use std::io::Write as _;
use std::path::Path;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use stack_dockerfile::GitSource;
use stack_images::ImageStore;
use stack_images::registry::FetchError;

use self::address::{absolute, is_same_server, public};
use self::files::{Checkout, Module};
use self::http::HttpServer;
use self::pack::Pack;
use self::ssh::{SshError, SshServer};
use self::wire::{Name, WireError};
use crate::client::Client;
use crate::error::BuildError;

/// Maximum nesting depth of submodules.
const MAX_NESTED: usize = 8;

#[derive(Debug, thiserror::Error)]
pub enum GitError {
    #[error(
        "`{0}` is not a repository URL: expected `https://HOST/PATH.git`, `ssh://USER@HOST:PORT/PATH` or \
         `USER@HOST:PATH`"
    )]
    Address(String),
    /// The SSH transport failed.
    #[error(transparent)]
    Ssh(#[from] SshError),
    /// The build client failed.
    #[error(transparent)]
    Client(#[from] BuildError),
    #[error("cannot reach the repository")]
    Fetch(#[from] FetchError),
    /// The server violated the protocol.
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("the repository has no branch or tag `{0}`; a commit must be given as its full 40-digit hash")]
    Reference(String),
    #[error("the repository is empty")]
    Empty,
    #[error("the commit is {actual}, expected {expected}")]
    Checksum {
        actual: String,
        /// The expected hash prefix.
        expected: String,
    },
    #[error("cannot check out the repository")]
    Files(#[from] std::io::Error),
    #[error("submodules are nested more than {MAX_NESTED} levels deep")]
    Nested,
}

/// The parts of a build that are needed to access repositories.
pub struct Access<'a> {
    images: &'a ImageStore,
    /// Provides the SSH agent and the `GIT_AUTH_TOKEN` secret.
    client: Option<&'a dyn Client>,
    /// Path of the SSH known_hosts file.
    known_hosts: &'a Path,
    notes: Mutex<Vec<String>>,
}

impl<'a> Access<'a> {
    pub fn new(images: &'a ImageStore, client: Option<&'a dyn Client>, known_hosts: &'a Path) -> Self {
        Self { images, client, known_hosts, notes: Mutex::default() }
    }

    fn note(&self, text: String) {
        let mut notes = self.notes.lock();
        if !notes.contains(&text) {
            notes.push(text);
        }
    }

    /// Returns the collected user-facing messages, even if the fetch failed.
    pub fn notes(self) -> String {
        let notes = self.notes.into_inner();
        notes.into_iter().map(|note| note + "\n").collect()
    }
}

/// A connection to a repository's server.
enum Server<'a> {
    Http(HttpServer<'a>),
    Ssh(Box<SshServer>),
}

impl<'a> Server<'a> {
    async fn open(access: &Access<'a>, remote: &str, token: Option<&str>) -> Result<Self, GitError> {
        if stack_dockerfile::is_url(remote) {
            return Ok(Self::Http(HttpServer::open(access.images, remote, token).await?));
        }
        let address = address::ssh(remote).ok_or_else(|| GitError::Address(public(remote)))?;
        Ok(Self::Ssh(Box::new(SshServer::open(access, &address).await?)))
    }

    async fn names(&mut self) -> Result<Vec<Name>, GitError> {
        match self {
            Self::Http(server) => {
                let mut response = Vec::new();
                server.ask(&wire::ls_refs(), &mut response).await?;
                Ok(wire::names(&response)?)
            }
            Self::Ssh(server) => server.names().await,
        }
    }

    async fn fetch(&mut self, object: &str, to: &mut (impl std::io::Write + Send)) -> Result<(), GitError> {
        match self {
            Self::Http(server) => Ok(server.ask(&wire::fetch(object), to).await?),
            Self::Ssh(server) => server.fetch(object, to).await,
        }
    }
}

/// An auth token and the repository URL it was given for.
struct Token<'a> {
    secret: Option<String>,
    remote: &'a str,
}

/// Checks out a repository into an empty directory.
pub async fn fetch(access: &Access<'_>, source: &GitSource, to: &Path) -> Result<(), GitError> {
    let secret = match access.client {
        Some(client) if stack_dockerfile::is_url(&source.remote) => client.secret("GIT_AUTH_TOKEN").await?,
        _ => None,
    };
    let secret = secret.map(|secret| String::from_utf8_lossy(&secret).into_owned());
    one(access, source, &Token { secret, remote: &source.remote }, to, 0).await
}

fn one<'a>(
    access: &'a Access<'a>,
    source: &'a GitSource,
    token: &'a Token<'a>,
    to: &'a Path,
    depth: usize,
) -> BoxFuture<'a, Result<(), GitError>> {
    Box::pin(async move {
        if depth > MAX_NESTED {
            return Err(GitError::Nested);
        }
        // Submodules may be on third-party servers, which must not get the token.
        let secret = token.secret.as_deref().filter(|_| is_same_server(token.remote, &source.remote));
        let modules = commit(access, source, secret, to).await?;
        if source.submodules {
            for Module { path, url, commit } in modules {
                let inner = GitSource {
                    remote: absolute(&source.remote, &url),
                    reference: Some(commit),
                    submodules: true,
                    keep_git_directory: source.keep_git_directory,
                    ..GitSource::default()
                };
                one(access, &inner, token, &to.join(path), depth + 1).await?;
            }
        }
        Ok(())
    })
}

/// Fetches and checks out one commit. Returns its submodules.
async fn commit(
    access: &Access<'_>,
    source: &GitSource,
    token: Option<&str>,
    to: &Path,
) -> Result<Vec<Module>, GitError> {
    let mut server = Server::open(access, &source.remote, token).await?;
    let names = server.names().await?;
    let name = wire::resolve(&names, source.reference.as_deref());
    let name = name.ok_or_else(|| source.reference.clone().map_or(GitError::Empty, GitError::Reference))?;
    let Name { hash, commit, .. } = &name;
    if let Some(expected) = source.checksum.as_ref().filter(|expected| !commit.starts_with(&expected.to_lowercase())) {
        return Err(GitError::Checksum { actual: commit.clone(), expected: expected.clone() });
    }
    // A clone includes the annotated tag object.
    let object = if source.keep_git_directory { hash } else { commit };
    // Put the pack next to the files, on the same file system.
    let place = to.parent().unwrap_or(to);
    let mut sent = tempfile::NamedTempFile::new_in(place)?;
    server.fetch(object, &mut sent).await?;
    drop(server);
    sent.flush()?;
    let remote = source.keep_git_directory.then(|| public(&source.remote));
    let (to, requested) = (to.to_owned(), Checkout { name, directory: source.directory.clone(), remote });
    let write = move || {
        let mut packed = tempfile::NamedTempFile::new_in(to.parent().unwrap_or(&to))?;
        wire::pack(std::io::BufReader::new(sent.reopen()?), |piece| packed.write_all(piece))?;
        packed.flush()?;
        drop(sent);
        Ok(files::write(&mut Pack::open(packed.path())?, &requested, &to)?)
    };
    stack_spawn::spawn_blocking(write).await.map_err(|_| GitError::Empty)?
}
