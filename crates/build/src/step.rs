//! Computes the result of a step, from a cache or by running the step.
//!
//! A cache key contains the ids of the step's inputs instead of their file contents, because a command may change only
//! a cache mount, or nothing at all, and dependent steps must still be rerun. Each run of a command therefore gets a
//! new id.

use std::sync::Arc;

use stack_dockerfile::{CopySource, Input, Mount, Node, Step};
use stack_images::steps::{NewStep, bare_configuration};
use stack_images::{CommitError, ImageStore};
use stack_oci::Digest;

use crate::cache::Stored;
use crate::error::BuildError;
use crate::execute::{Job, Made, StepFiles};
use crate::sources::{self, Shape};
use crate::{StepEvent, copy, run};

/// Included in every key. Increment it when the same input produces a different result, to invalidate older results.
const KEY_VERSION: u32 = 2;

/// A cache key: the digest of everything that determines a result.
pub fn key(parts: &[&str]) -> Digest {
    let mut text = format!("v{KEY_VERSION} ");
    for part in parts {
        text.push_str(&format!("{}:{part}", part.len()));
    }
    Digest::of(text.as_bytes())
}

/// Gets a step's result from the local cache, from a remote cache, or by running it.
pub async fn result(job: &Arc<Job>, index: usize, inputs: &[Arc<Made>]) -> Result<Made, BuildError> {
    let mut work = Work::new(job, index, inputs).await?;
    let own = work.key();
    let _turn = job.builder.cache.turn(&own).await;
    // The base image is already stored locally.
    let may_import = !work.node.ignore_cache && !matches!(work.node.step, Step::Image(_));
    let made = if let Some(found) = work.find(&own).await? {
        job.emit(index, StepEvent::Cached).await;
        Made::here(found)
    } else if let Some(known) = job.imported.find(&own).filter(|_| may_import) {
        job.emit(index, StepEvent::Cached).await;
        Made::away(index, known, own.clone(), inputs)
    } else {
        work.read_images().await?;
        Made::here(work.by_content(&own).await?)
    };
    if let (StepFiles::Image(image), Some(id)) = (&made.place, &made.id) {
        job.note(&own, (image, id), &work.node.description);
    }
    Ok(made)
}

/// Rebuilds and pins a result that is no longer in any cache.
pub async fn again(job: &Arc<Job>, index: usize, pin: &str, inputs: &[Arc<Made>]) -> Result<Digest, BuildError> {
    let mut work = Work::new(job, index, inputs).await?;
    work.read_images().await?;
    work.make(pin).await
}

/// An input other than the root file system: the source of a copy or a mount.
pub struct Source {
    pub place: StepFiles,
    pub shape: Shape,
}

/// A step and its inputs.
struct Work<'a> {
    job: &'a Arc<Job>,
    index: usize,
    node: &'a Node,
    inputs: &'a [Arc<Made>],
    /// For each source or mount, the input that it comes from, and its files once they have been read.
    sources: Vec<(Option<Input>, Option<Source>)>,
}

impl<'a> Work<'a> {
    /// Reads the sources that come from contexts. Sources in images may still be in a remote cache.
    async fn new(job: &'a Arc<Job>, index: usize, inputs: &'a [Arc<Made>]) -> Result<Self, BuildError> {
        let node = job.graph.nodes.get(index).ok_or(BuildError::Interrupted)?;
        let mut work = Self { job, index, node, inputs, sources: Vec::new() };
        for (number, from) in source_inputs(&node.step).into_iter().enumerate() {
            let source = if work.id(from).is_none() { work.read(number, from).await? } else { None };
            work.sources.push((from, source));
        }
        Ok(work)
    }

    /// Reads the sources in stages and images.
    async fn read_images(&mut self) -> Result<(), BuildError> {
        futures::future::try_join_all(self.inputs.iter().map(|made| made.ready(self.job))).await?;
        for (number, (from, source)) in std::mem::take(&mut self.sources).into_iter().enumerate() {
            let source = if source.is_none() { self.read(number, from).await? } else { source };
            self.sources.push((from, source));
        }
        Ok(())
    }

    /// Reads one source. Returns `None` for a mount without files, and for a `--link` layer.
    async fn read(&self, number: usize, from: Option<Input>) -> Result<Option<Source>, BuildError> {
        let place = match self.input(from) {
            Some(made) => made.ready(self.job).await?,
            None => StepFiles::Context(Arc::clone(&self.job.blank)),
        };
        let known = place.clone();
        let shape = if let Step::Copy(step) = &self.node.step {
            let (source, step) = (step.sources.get(number).ok_or(BuildError::Interrupted)?.clone(), step.clone());
            copy::on_files(self.job, &place, move |files| sources::examine(files, &step, &source, known.digests()))
                .await?
        } else if let Step::Run(step) = &self.node.step
            && let Some(Mount::Bind { source, .. } | Mount::Cache { source, from: Some(_), .. }) =
                step.mounts.get(number)
        {
            let path = source.clone();
            copy::on_files(self.job, &place, move |files| sources::examine_mount(files, &path, known.digests())).await?
        } else {
            return Ok(None);
        };
        let shape = shape.map_err(|problem| BuildError::Copy { line: self.node.span.line, problem })?;
        Ok(Some(Source { place, shape }))
    }

    fn input(&self, input: Option<Input>) -> Option<&Arc<Made>> {
        self.inputs.get(input?.0)
    }

    fn id(&self, input: Option<Input>) -> Option<&Digest> {
        self.input(input)?.id.as_ref()
    }

    /// The key, computed from the content of the sources read so far and the ids of the others.
    fn key(&self) -> Digest {
        let mut parts = vec![self.node.definition.as_str(), self.id(self.node.step.root()).map_or("", Digest::as_str)];
        for (from, source) in &self.sources {
            let content = source.as_ref().map(|source| &source.shape.digest);
            parts.push(content.or(self.id(*from)).map_or("", Digest::as_str));
        }
        parts.extend(self.job.cache_namespace.as_deref());
        key(&parts)
    }

    async fn find(&self, key: &Digest) -> Result<Option<Stored>, BuildError> {
        if self.node.ignore_cache {
            return Ok(None);
        }
        Ok(self.job.builder.cache.find(key).await?.filter(|found| self.job.may_reuse(&found.image)))
    }

    /// Gets the result for the key `own`. An earlier result is reused if this step's input files are unchanged, even
    /// though the stages or images that provide them changed.
    async fn by_content(&self, own: &Digest) -> Result<Stored, BuildError> {
        let (job, content) = (self.job, self.key());
        if content == *own {
            return self.make_new(own, own).await;
        }
        let mut found = self.find(&content).await?;
        if found.is_none()
            && !self.node.ignore_cache
            && let Some(known) = job.imported.find(&content)
        {
            let (hold, id) = (job.builder.cache.name(&content, &known.id), known.id.clone());
            found = job.bring(self.index, (&content, &id), &hold.pin).await.map(|image| Stored { hold, image, id });
        }
        // Attribute a new layer's size to the entry that an unchanged build will hit.
        let (stored, alias) = match found {
            Some(found) => {
                job.emit(self.index, StepEvent::Cached).await;
                (found, own)
            }
            None => (self.make_new(own, &content).await?, &content),
        };
        job.note(&content, (&stored.image, &stored.id), &self.node.description);
        job.builder.engine.images().share_step(&stored.hold.pin, &job.builder.cache.name(alias, &stored.id).pin)?;
        Ok(stored)
    }

    async fn make_new(&self, key: &Digest, content: &Digest) -> Result<Stored, BuildError> {
        // All other steps are determined by their content, so they get the same id on every host.
        let is_unique = self.node.ignore_cache || matches!(self.node.step, Step::Run(_));
        let id = if is_unique { Digest::of(&rand::random::<[u8; 32]>()) } else { content.clone() };
        let hold = self.job.builder.cache.name(key, &id);
        Ok(Stored { image: self.make(&hold.pin).await?, hold, id })
    }

    /// The image of an input, or an empty image if there is none.
    async fn image(&self, input: Option<Input>) -> Result<Digest, BuildError> {
        match self.input(input) {
            Some(made) => made.ready(self.job).await?.image().cloned().ok_or(BuildError::Interrupted),
            None => empty(self.job).await,
        }
    }

    /// Creates the step's image.
    async fn make(&self, pin: &str) -> Result<Digest, BuildError> {
        let keep = (pin.to_owned(), self.node.description.clone());
        let (job, line) = (self.job, self.node.span.line);
        let sources: Vec<Option<&Source>> = self.sources.iter().map(|(_, source)| source.as_ref()).collect();
        let parts = match &self.node.step {
            Step::Image(source) => vec![source.digest.clone().ok_or(BuildError::Interrupted)?],
            Step::Link { lower, upper } => vec![self.image(*lower).await?, self.image(Some(*upper)).await?],
            Step::Directory { root, path, owner } => {
                return copy::directory(job, &self.image(*root).await?, (path, owner.as_deref()), line, keep).await;
            }
            Step::Run(step) => {
                return run::run(job, self.index, step, &self.image(step.root).await?, &sources, line, keep).await;
            }
            Step::Copy(step) => {
                let sources: Vec<&Source> = sources.into_iter().flatten().collect();
                return copy::copy(job, step, &self.image(step.root).await?, &sources, (self.index, line), keep).await;
            }
            Step::Context { .. } | Step::Download(_) | Step::Git(_) => return Err(BuildError::Interrupted),
        };
        let images = job.builder.engine.images().clone();
        copy::blocking(move || Ok(compose(&images, &parts, &keep.0, &keep.1)?)).await
    }
}

/// Returns the input that each source or mount of a step reads from.
fn source_inputs(step: &Step) -> Vec<Option<Input>> {
    let of_source = |source: &CopySource| match source {
        CopySource::Files { from, .. } => *from,
        CopySource::File(_) => None,
    };
    let of_mount = |mount: &Mount| match mount {
        Mount::Bind { from, .. } | Mount::Cache { from, .. } => *from,
        Mount::Tmpfs { .. } | Mount::Secret { .. } | Mount::Ssh { .. } => None,
    };
    match step {
        Step::Copy(step) => step.sources.iter().map(of_source).collect(),
        Step::Run(step) => step.mounts.iter().map(of_mount).collect(),
        Step::Link { upper, .. } => vec![Some(*upper)],
        Step::Image(_) | Step::Context { .. } | Step::Download(_) | Step::Git(_) | Step::Directory { .. } => Vec::new(),
    }
}

/// An empty image.
async fn empty(job: &Job) -> Result<Digest, BuildError> {
    let make = |images: &ImageStore, pin: &str| compose(images, &[], pin, "FROM scratch");
    let Stored { hold, image, .. } = job.builder.cache.find_or_make(&key(&["empty"]), make).await?;
    job.held.lock().push(hold);
    Ok(image)
}

/// Composes an image from the layers of others. Blocking.
fn compose(images: &ImageStore, parts: &[Digest], pin: &str, description: &str) -> Result<Digest, CommitError> {
    images.make_step(&NewStep { pin, description, parts, configuration: &bare_configuration }, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_differ_from_version_1() {
        assert_ne!(key(&["empty"]), Digest::of(b"5:empty"));
    }
}
