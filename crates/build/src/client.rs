//! The client side of a build, which provides the files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::pin::Pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use stack_dockerfile::Ignore;
use stack_images::Credentials;
use stack_oci::Digest;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::context::Context;
use crate::error::BuildError;

/// A Dockerfile with its `.dockerignore` file.
#[derive(Debug, Clone, Default)]
pub struct Texts {
    /// The name of the Dockerfile, for messages.
    pub name: String,
    pub dockerfile: Vec<u8>,
    /// The `.dockerignore` file.
    pub ignore: Option<Vec<u8>>,
}

/// The subset of a context that a build needs.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    /// Absolute paths, which may contain `*`, `?` and `[]`. `/` selects the whole context.
    pub paths: BTreeSet<String>,
    /// The `.dockerignore` file of the main context.
    pub ignore: Option<(Vec<u8>, Ignore)>,
}

/// A connection to an SSH agent.
pub type Agent = Pin<Box<dyn Stream>>;

/// A bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// The inputs that a client provides. Each is requested when a step first needs it.
pub trait Client: Send + Sync {
    /// The Dockerfile.
    fn texts(&self) -> BoxFuture<'_, Result<Texts, BuildError>>;

    /// Fetches the files of a build context. `name` is `context` for the main context, or the name of an additional
    /// one.
    fn files<'a>(&'a self, name: &'a str, requested: Wanted) -> BoxFuture<'a, Result<Arc<Context>, BuildError>>;

    /// Fetches a secret. `None` if the client has no secret with this id.
    fn secret<'a>(&'a self, _id: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, BuildError>> {
        Box::pin(async { Ok(None) })
    }

    /// Whether the client has an SSH agent with this name.
    fn has_agent<'a>(&'a self, _id: &'a str) -> BoxFuture<'a, Result<bool, BuildError>> {
        Box::pin(async { Ok(false) })
    }

    /// Connects to an SSH agent of the client.
    fn agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Agent, BuildError>> {
        Box::pin(async move { Err(BuildError::Client { problem: format!("the client has no SSH agent `{id}`") }) })
    }

    /// The credentials for a registry.
    fn credentials<'a>(&'a self, _registry: &'a str) -> BoxFuture<'a, Option<Credentials>> {
        Box::pin(async { None })
    }

    /// Reads a blob from a cache directory on the client.
    fn read_content<'a>(
        &'a self,
        store: &'a str,
        _digest: &'a Digest,
        _to: &'a mut (dyn Write + Send),
    ) -> BoxFuture<'a, Result<(), BuildError>> {
        Box::pin(async move { Err(no_directory(store)) })
    }

    /// Writes a blob to a cache directory on the client.
    fn write_content<'a>(
        &'a self,
        store: &'a str,
        _digest: &'a Digest,
        _from: File,
    ) -> BoxFuture<'a, Result<(), BuildError>> {
        Box::pin(async move { Err(no_directory(store)) })
    }
}

fn no_directory(store: &str) -> BuildError {
    BuildError::Client { problem: format!("the client has no cache directory `{store}`") }
}

/// A client that sent all its input before the build started.
pub struct Sent {
    context: Arc<Context>,
    file: String,
    credentials: Vec<(String, Credentials)>,
}

impl Sent {
    /// `file` is the Dockerfile's path in the context. `credentials` are keyed by registry name.
    #[must_use]
    pub fn new(context: Context, file: String, credentials: Vec<(String, Credentials)>) -> Self {
        Self { context: Arc::new(context), file, credentials }
    }
}

impl Client for Sent {
    fn texts(&self) -> BoxFuture<'_, Result<Texts, BuildError>> {
        Box::pin(async {
            let dockerfile = self.context.text(&self.file)?;
            let dockerfile = dockerfile.ok_or_else(|| BuildError::NoDockerfile { file: self.file.clone() })?;
            let ignore = match self.context.text(&format!("{}.dockerignore", self.file))? {
                Some(own) => Some(own),
                None => self.context.text(".dockerignore")?,
            };
            Ok(Texts { name: self.file.clone(), dockerfile, ignore })
        })
    }

    fn files<'a>(&'a self, name: &'a str, requested: Wanted) -> BoxFuture<'a, Result<Arc<Context>, BuildError>> {
        Box::pin(async move {
            if name != "context" {
                return Err(BuildError::Client {
                    problem: format!("the client sent no files for the context `{name}`"),
                });
            }
            let context = Arc::clone(&self.context);
            let exclude = move || {
                if let Some((_, ignore)) = &requested.ignore {
                    context.exclude(ignore)?;
                }
                Ok(context)
            };
            stack_spawn::spawn_blocking(exclude).await.map_err(|_| BuildError::Interrupted)?
        })
    }

    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Option<Credentials>> {
        let found = self.credentials.iter().find(|(name, _)| name == registry).map(|(_, found)| found.clone());
        Box::pin(async { found })
    }
}
