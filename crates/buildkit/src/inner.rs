//! Internal builds, which use generated Dockerfiles to combine build results or run a program on them.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use stack_build::{BuildError, Built, Caches, Client, Context, Texts, Wanted};
use stack_dockerfile::{NamedContext, Options};
use stack_engine::container::Resources;
use stack_images::Credentials;
use stack_oci::Platform;

use crate::Shared;
use crate::bridge;
use crate::job::Job;

/// A generated Dockerfile.
pub struct Inner {
    pub dockerfile: String,
    /// Images, keyed by their names in the Dockerfile.
    pub images: BTreeMap<String, String>,
    pub files: Vec<(String, Vec<u8>)>,
}

/// The client of an internal build. It gets credentials from the user's client.
struct Source {
    dockerfile: String,
    context: Arc<Context>,
    outer: Arc<dyn Client>,
}

impl Client for Source {
    fn texts(&self) -> BoxFuture<'_, Result<Texts, BuildError>> {
        let texts = Texts { name: "Dockerfile".to_owned(), dockerfile: self.dockerfile.clone().into(), ignore: None };
        Box::pin(async { Ok(texts) })
    }

    fn files<'a>(&'a self, _name: &'a str, _wanted: Wanted) -> BoxFuture<'a, Result<Arc<Context>, BuildError>> {
        let context = Arc::clone(&self.context);
        Box::pin(async { Ok(context) })
    }

    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Option<Credentials>> {
        self.outer.credentials(registry)
    }
}

/// Runs the build. If a job is given, progress is reported to that job's client.
pub async fn build(
    shared: &Shared,
    job: Option<&Arc<Job>>,
    client: &Arc<dyn Client>,
    inner: Inner,
) -> Result<Built, BuildError> {
    let Inner { dockerfile, images, files } = inner;
    let context = shared.builder.context(None).await?;
    for (name, content) in files {
        // Use only the last component, because names come from client options.
        let name = name.rsplit('/').next().unwrap_or_default();
        std::fs::write(context.path().join(name), content)
            .map_err(|source| BuildError::Io { action: "write a file of the result", source })?;
    }
    let host = Platform::of_this_host();
    let variant = host.architecture_variant().map(str::to_owned);
    let mut options = Options::new(Platform { variant, ..host });
    options.contexts = images.into_iter().map(|(name, image)| (name, NamedContext::Image(image))).collect();
    let request = stack_build::Request {
        client: Arc::new(Source { dockerfile, context: Arc::new(context), outer: Arc::clone(client) }),
        options,
        names: None,
        pull: false,
        resources: Resources::default(),
        caches: Caches::default(),
        privileged: false,
        network: None,
        confinement: None,
    };
    bridge::drive(shared, job, request).await.0
}
