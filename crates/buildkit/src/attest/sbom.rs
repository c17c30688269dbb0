//! SBOM generation. A generator image chosen by the client scans the result's files and writes SPDX documents. It runs
//! as a step of a separate build, without network access.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::Arc;

use serde_json::Value;
use stack_build::{BuildError, Built, Client, PlatformImage};
use stack_dockerfile::ImageConfiguration;
use stack_images::Reference;

use super::Predicate;
use crate::Shared;
use crate::inner::{self, Inner};
use crate::job::Job;

/// The SPDX predicate type.
const SPDX: &str = "https://spdx.dev/Document";
/// File name suffix of SPDX documents.
const SUFFIX: &str = ".spdx.json";
/// Maximum document size.
const LIMIT: u64 = 64 << 20;

fn failed(problem: String) -> BuildError {
    BuildError::Client { problem: format!("cannot generate the SBOM: {problem}") }
}

/// Pure. The Dockerfile that runs a generator with this command.
fn dockerfile(generator: &str, command: &[String], platform: &str) -> Result<String, serde_json::Error> {
    Ok(format!(
        "FROM --platform={platform} result AS result\n\
         FROM {generator} AS sbom\n\
         WORKDIR /run/out\n\
         ENV BUILDKIT_SCAN_DESTINATION=/run/out BUILDKIT_SCAN_SOURCE=/run/src/core/sbom\n\
         RUN --network=none --mount=type=bind,from=result,target=/run/src/core/sbom {}\n\
         FROM scratch\n\
         COPY --from=sbom /run/out/ /\n",
        serde_json::to_string(command)?
    ))
}

/// An image's default command with its arguments.
async fn command(shared: &Shared, client: &dyn Client, name: &Reference) -> Result<Vec<String>, BuildError> {
    let images = shared.builder.engine().images();
    let image = match images.get(&name.to_string()) {
        Ok(image) => image,
        Err(_) => {
            let credentials = client.credentials(name.registry()).await;
            let pulled = images.pull(name, credentials.as_ref(), &|_| ()).await;
            pulled.map_err(|error| failed(stack_faults::full_text(&error)))?
        }
    };
    let configuration = ImageConfiguration::read(&image.raw_config).map_err(|error| failed(error.to_string()))?;
    let all = [configuration.config.entrypoint, configuration.config.cmd].concat();
    if all.is_empty() { Err(failed(format!("{} has no command", name.familiar()))) } else { Ok(all) }
}

/// Generates the SBOM documents for an image.
pub async fn scan(
    shared: &Shared,
    job: &Arc<Job>,
    client: &Arc<dyn Client>,
    (image, generator): (&PlatformImage, &str),
) -> Result<Vec<Predicate>, BuildError> {
    let name: Reference = generator.parse().map_err(|error| failed(format!("{generator}: {error}")))?;
    let command = command(shared, &**client, &name).await?;
    let text = dockerfile(&name.familiar(), &command, &image.platform.to_string());
    let inner = Inner {
        dockerfile: text.map_err(|error| failed(error.to_string()))?,
        images: BTreeMap::from([("result".to_owned(), image.name())]),
        files: Vec::new(),
    };
    let built: Built = inner::build(shared, Some(job), client, inner).await?;
    let read = shared.builder.with_files(&built.image.digest, |files| {
        let names = files.names("/")?.into_iter().filter(|name| name.ends_with(SUFFIX));
        names
            .map(|name| {
                let mut text = Vec::new();
                files.read(&name)?.take(LIMIT).read_to_end(&mut text)?;
                Ok((name, text))
            })
            .collect::<std::io::Result<Vec<_>>>()
    });
    let documents = read.await?.map_err(|error| failed(error.to_string()))?;
    if documents.is_empty() {
        return Err(failed(format!("{generator} did not write a NAME{SUFFIX} file")));
    }
    documents.into_iter().map(|(file, text)| predicate(file, &text)).collect()
}

/// Pure. Extracts the predicate from a document, which may already be an in-toto statement.
fn predicate(file: String, text: &[u8]) -> Result<Predicate, BuildError> {
    let mut whole: Value = serde_json::from_slice(text).map_err(|error| failed(format!("{file}: {error}")))?;
    let content = match whole.get_mut("predicate") {
        Some(content) => content.take(),
        None => whole,
    };
    Ok(Predicate { kind: SPDX.to_owned(), file, content })
}
