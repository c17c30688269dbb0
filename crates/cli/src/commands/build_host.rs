//! The host that builds the images of a stack. It gets the files that it lacks, and builds only what the cluster does not have.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use futures::StreamExt as _;
use stack_api::bodies::ImageQuery;
use stack_api::builds::{
    AgentAnswer, BuildContext, BuildContextView, BuildFile, BuildFilesView, BuildImageRequest, BuildLine,
    KeptImageView, KeptImagesRequest, KnownBuild, LISTS_HARD_LINKS,
};
use stack_api::views::{HistoryView, ImageView, NodeView};
use stack_api::{Client, ClientError, ErrorCode, routes};
use stack_dockerfile::{Ignore, NamedContext, Options, base_tags, parse_platform};
use stack_model::spec::ServiceSpec;
use stack_model::{Availability, Content, Digest, Platform, ServiceName, StackSpec};
use stack_stackfile::{Build, Dockerfile, NamedSource};
use tokio_util::io::ReaderStream;

use crate::build_files::FileList;
use crate::commands::build_legacy;
use crate::commands::build_order::{self, full_name};
use crate::commands::build_output::Transcript;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, nodes_for};
use crate::ssh_agents::Agents;
use crate::stack_files::with_home;

/// The most bytes of a Dockerfile or `.dockerignore` file.
const TEXT_LIMIT: u64 = 16 << 20;
/// The most transfers of a file whose content changes during the transfer.
const ATTEMPTS: usize = 3;

/// The answer of an SSH agent that refuses.
const AGENT_FAILURE: u8 = 5;

/// A directory, and the patterns of what is left out.
type Place = (PathBuf, Vec<u8>);

/// The host that builds.
pub struct Host<'a> {
    client: &'a Client,
    node: NodeView,
    /// The images of the stack's services. Those of builds have a digest, so no registry is asked for them.
    images: BTreeMap<ServiceName, String>,
    lists: BTreeMap<Place, FileList>,
    /// The directories whose files the host has.
    sent: BTreeSet<Place>,
}

/// What a build needs.
struct Prepared {
    request: BuildImageRequest,
    /// The directories, by the name of their context. The main one is the first.
    places: Vec<(String, Place)>,
    /// The image, if the cluster has it from the same build.
    image: Option<Digest>,
}

impl<'a> Host<'a> {
    /// The same host for each deploy of a stack, as long as it is up: it has the cache.
    pub async fn choose(client: &'a Client, spec: &StackSpec, builds: &[Build]) -> Result<Self, Failure> {
        let nodes = nodes_for(client, &[]).await?;
        let platforms: Vec<&[String]> = builds.iter().map(|build| build.platforms.as_slice()).collect();
        let Some(node) = best(nodes, spec.name.as_str(), &platforms) else {
            let wanted: BTreeSet<&str> = platforms.iter().copied().flatten().map(String::as_str).collect();
            let text = format!("no host can build for {}", wanted.into_iter().collect::<Vec<_>>().join(", "));
            return Err(Failure::new(ExitCode::Failed, text).with_hint("a host builds images for its own platform"));
        };
        let image =
            |(name, service): (&ServiceName, &ServiceSpec)| (name.clone(), service.container.image.reference.clone());
        Ok(Self {
            client,
            node,
            images: spec.services.iter().map(image).collect(),
            lists: BTreeMap::new(),
            sent: BTreeSet::new(),
        })
    }

    /// Whether the cluster has the image of the same build.
    pub async fn is_built(&mut self, build: &Build) -> Result<bool, Failure> {
        let image = self.prepare(build).await?.image;
        if let Some(image) = &image {
            self.pin(build, image);
        }
        Ok(image.is_some())
    }

    /// Builds an image, unless the cluster has it from the same build. `anew`: in any case.
    pub async fn build(&mut self, build: &Build, anew: bool) -> Result<(), Failure> {
        let Prepared { mut request, places, image } = self.prepare(build).await?;
        if let Some(image) = image.filter(|_| !anew) {
            output::story(&format!("{}: nothing has changed since {} was built", build.service, build.image));
            self.pin(build, &image);
            return Ok(());
        }
        for (name, place) in places {
            // The files may have changed since they were listed.
            let context = self.send(build, place).await?;
            match request.contexts.get_mut(&name) {
                Some(BuildContext::Files { context: named }) => *named = context,
                _ => request.context = context,
            }
        }
        let image = self.run(build, &request).await?;
        self.pin(build, &image);
        Ok(())
    }

    /// Further builds use exactly this image of a service.
    fn pin(&mut self, build: &Build, image: &Digest) {
        self.images.insert(build.service.clone(), format!("{}@{image}", build.image));
    }

    async fn run(&self, build: &Build, request: &BuildImageRequest) -> Result<Digest, Failure> {
        let service = build.service.as_str();
        let id = self.node.id.to_string();
        let mut transcript = Transcript::new(service, &request.dockerfile.name);
        let mut agents = Agents::find(&build.ssh).await?;
        let body = serde_json::to_vec(&request).map_err(|error| Failure::new(ExitCode::Failed, error.to_string()))?;
        let lines = self.client.lines(routes::NODE_BUILD, &[&id], body).await;
        let mut lines = std::pin::pin!(lines.map_err(older)?);
        while let Some(line) = lines.next().await {
            match line? {
                BuildLine::Image(image) => {
                    output::story(&format!("{service}: built {}", build.image));
                    return Ok(image.digest);
                }
                BuildLine::Error(error) => {
                    for line in transcript.last_lines() {
                        output::story(&line);
                    }
                    let failure = Failure::new(ExitCode::Failed, transcript.failure(&error.message));
                    return Err(Failure { hint: error.hint, ..failure });
                }
                BuildLine::Agent(message) => {
                    let answer = agents.ask(&message.agent, message.connection, &message.message.0).await;
                    let answer = answer.unwrap_or_else(|error| {
                        output::story(&format!(
                            "{service}: the SSH agent `{}` does not answer: {error}",
                            message.agent
                        ));
                        vec![AGENT_FAILURE]
                    });
                    let answer = AgentAnswer { id: message.id, message: Content(answer) };
                    let told =
                        self.client.call(routes::NODE_BUILD_AGENT, &[&id], None::<&()>, Some(&answer), QUICK).await;
                    match told {
                        // The step may have ended meanwhile.
                        Err(error) if error.refused().is_some_and(|body| body.code == ErrorCode::Conflict) => {}
                        told => told?,
                    }
                }
                line => transcript.hear(line).iter().for_each(|line| output::story(line)),
            }
        }
        Err(Failure::new(ExitCode::Failed, format!("{service}: {} did not say how the build ended", self.node.name)))
    }

    /// Lists the files of a build, and asks the cluster for its image and for those that it begins with.
    async fn prepare(&mut self, build: &Build) -> Result<Prepared, Failure> {
        let directory = with_home(&build.context);
        let dockerfile = texts(build, &directory)?;
        let ignore = dockerfile.ignore.as_ref().map(|ignore| ignore.0.clone()).unwrap_or_default();
        let mut places = vec![(String::new(), (directory, ignore))];
        let mut contexts = BTreeMap::new();
        for (name, source) in &build.contexts {
            let context = match source {
                NamedSource::Directory(path) => {
                    let directory = with_home(path);
                    let ignore = text(&directory.join(".dockerignore"))?.unwrap_or_default();
                    let place = (directory, ignore);
                    let context = self.list(build, &place)?.context.clone();
                    places.push((name.clone(), place));
                    BuildContext::Files { context }
                }
                NamedSource::Image(image) => BuildContext::Image { reference: image.clone() },
                NamedSource::Service(service) => {
                    let reference = self.images.get(service).cloned().unwrap_or_else(|| service.to_string());
                    BuildContext::Image { reference }
                }
            };
            contexts.insert(name.clone(), context);
        }
        let main = places.first().map(|(_, place)| place.clone()).unwrap_or_default();
        let mut request = BuildImageRequest {
            names: std::iter::once(&build.image).chain(&build.tags).cloned().collect(),
            dockerfile,
            context: self.list(build, &main)?.context.clone(),
            contexts,
            arguments: build.arguments.clone(),
            target: build.target.clone(),
            labels: build.labels.clone(),
            no_cache: build.no_cache,
            no_cache_stages: build.no_cache_stages.clone(),
            pull: build.pull,
            network: build.network.clone(),
            shm_bytes: build.shm_size,
            ulimits: build.ulimits.clone(),
            hosts: build.hosts.clone(),
            platform: Some(&build.platforms).filter(|all| all.len() == 1).and_then(|all| all.first()).cloned(),
            platforms: Some(&build.platforms).filter(|all| all.len() > 1).cloned().unwrap_or_default(),
            secrets: build.secrets.iter().map(|(id, bytes)| (id.clone(), Content(bytes.clone()))).collect(),
            ssh: build.ssh.keys().cloned().collect(),
            cache_from: build.cache_from.clone(),
            cache_to: build.cache_to.clone(),
            credentials: BTreeMap::new(),
        };
        let bases = bases(build, &request, &self.node);
        let kept = self.kept(request.names.iter().chain(&bases)).await?;
        pin_bases(&mut request, &bases, &kept);
        let image = match image_of(&request, &kept) {
            Some((image, known)) if known.is_of(&request.identity()) => {
                self.has_same_bases(build, &request, &known).await?.then_some(image)
            }
            Some((image, known)) if known.0 == build_legacy::identity(&request) => {
                self.trusts_legacy(&request, &image).await.then_some(image)
            }
            Some(_) | None => None,
        };
        Ok(Prepared { request, places, image })
    }

    /// Whether an image of an older release cannot be stale. If the host cannot tell, it is built again.
    async fn trusts_legacy(&self, request: &BuildImageRequest, image: &Digest) -> bool {
        let Some((base, added)) = build_legacy::trusted(request) else { return false };
        let entries = async |reference: &str| {
            let (id, query) = (self.node.id.to_string(), ImageQuery { reference: reference.to_owned() });
            let history = self.client.call(routes::NODE_IMAGE_HISTORY, &[&id], Some(&query), None::<&()>, QUICK).await;
            history.ok().map(|entries: Vec<HistoryView>| entries.len())
        };
        entries(base).await.zip(entries(image.as_str()).await).is_some_and(|(before, after)| before + added == after)
    }

    /// Whether no pull has changed the base images of a build on this host. A host without any has no newer one.
    async fn has_same_bases(
        &self,
        build: &Build,
        request: &BuildImageRequest,
        known: &KnownBuild,
    ) -> Result<bool, Failure> {
        let mut options = options(build, &self.node);
        for (name, context) in &request.contexts {
            if let BuildContext::Image { reference } = context {
                options.contexts.insert(name.clone(), NamedContext::Image(reference.clone()));
            }
        }
        let tags = base_tags(&request.dockerfile.content.0, &options);
        if tags.is_empty() {
            return Ok(true);
        }
        let images: Vec<ImageView> =
            self.client.invoke(routes::NODE_IMAGES, &[&self.node.id.to_string()], QUICK).await?;
        let mut present = BTreeMap::new();
        for image in &images {
            let names = image.references.iter().map(|name| full_name(name)).filter(|name| tags.contains(name));
            present.extend(names.map(|name| (name, image.digest.clone())));
        }
        Ok(present.is_empty() || KnownBuild::new(&request.identity(), &present) == *known)
    }

    /// The builds in an order in which each comes after those whose images it uses.
    pub fn in_order(&self, builds: Vec<Build>) -> Result<Vec<Build>, Failure> {
        build_order::sorted(builds, |build| {
            // The build itself reports a Dockerfile that cannot be read.
            let file = texts(build, &with_home(&build.context));
            file.map(|file| base_tags(&file.content.0, &options(build, &self.node))).unwrap_or_default()
        })
    }

    /// What the cluster keeps by some names.
    async fn kept(&self, names: impl Iterator<Item = &String>) -> Result<BTreeMap<String, KeptImageView>, Failure> {
        let request = KeptImagesRequest { references: names.cloned().collect() };
        let answer = self.client.call(routes::KEPT_IMAGES, &[], None::<&()>, Some(&request), QUICK).await;
        let kept: Vec<KeptImageView> = match answer {
            // Controllers of an older release do not know: everything is built.
            Err(error) if is_unknown(&error) => Vec::new(),
            answer => answer?,
        };
        Ok(kept.into_iter().map(|image| (image.reference.clone(), image)).collect())
    }

    /// The files of a directory.
    fn list(&mut self, build: &Build, place: &Place) -> Result<&FileList, Failure> {
        if !self.lists.contains_key(place) {
            let (directory, patterns) = place;
            let ignore = Ignore::parse(patterns).map_err(|error| {
                Failure::new(ExitCode::Failed, format!("{}: {error}", directory.join(".dockerignore").display()))
            })?;
            let list = FileList::new(directory, Some(&ignore), self.node.description.protocol >= LISTS_HARD_LINKS)?;
            if !list.left_out.is_empty() {
                output::story(&format!("{}: left out of the build: {}", build.service, list.left_out.join(", ")));
            }
            self.lists.insert(place.clone(), list);
        }
        self.lists.get(place).ok_or_else(|| Failure::new(ExitCode::Failed, "the files of the build are not listed"))
    }

    /// Sends the files of a directory that the host lacks.
    async fn send(&mut self, build: &Build, place: Place) -> Result<Digest, Failure> {
        let (client, node, is_sent) = (self.client, self.node.clone(), self.sent.contains(&place));
        let (service, id) = (build.service.as_str(), node.id.to_string());
        let mut changed = Vec::new();
        for _ in 0..ATTEMPTS {
            let list = self.list(build, &place)?;
            if is_sent {
                return Ok(list.context.clone());
            }
            let lines = ReaderStream::new(tokio::fs::File::from_std(list.lines()?));
            let lines = reqwest::Body::wrap_stream(lines);
            let answer = client.upload(routes::NODE_BUILD_CONTEXT, &[&id], None::<&()>, lines).await;
            let BuildContextView { context, missing } = answer.map_err(older)?;
            output::story(&format!(
                "{service}: builds on {}, which lacks {} of {} files",
                node.name,
                missing.len(),
                list.count
            ));
            if !missing.is_empty() {
                let contents = reqwest::Body::wrap_stream(list.contents(missing.into_iter().collect())?);
                let answer: BuildFilesView =
                    client.upload(routes::NODE_BUILD_FILES, &[&id], None::<&()>, contents).await?;
                if !answer.changed.is_empty() {
                    changed = list.paths(&answer.changed.into_iter().collect())?;
                    self.lists.remove(&place);
                    continue;
                }
            }
            self.sent.insert(place);
            return Ok(context);
        }
        let text = format!("{service}: files of the build change all the time: {}", changed.join(", "));
        Err(Failure::new(ExitCode::Failed, text).with_hint("exclude them in `.dockerignore`"))
    }
}

fn is_unknown(error: &ClientError) -> bool {
    error.refused().is_some_and(|body| body.code == ErrorCode::NotFound)
}

fn older(error: ClientError) -> Failure {
    let is_unknown = is_unknown(&error);
    let failure = Failure::from(error);
    if is_unknown {
        failure.with_hint("hosts of an older release build no stack files: update them first")
    } else {
        failure
    }
}

/// Pure. The options that decide which images a Dockerfile names. Named contexts are none of them.
fn options(build: &Build, node: &NodeView) -> Options {
    let description = &node.description;
    let (architecture, os) = (description.architecture.clone(), description.operating_system.clone());
    let host = Platform { architecture, os, variant: None };
    Options {
        target: build.target.clone(),
        arguments: build.arguments.clone(),
        contexts: build.contexts.keys().map(|name| (name.clone(), NamedContext::Files)).collect(),
        platforms: build.platforms.iter().filter_map(|text| parse_platform(text, &host).ok()).collect(),
        ..Options::new(host)
    }
}

/// Pure. The images without a digest that a build begins with or copies from, as far as the Dockerfile alone tells. With `pull`, only
/// those of services: their registries decide about all others.
fn bases(build: &Build, request: &BuildImageRequest, node: &NodeView) -> Vec<String> {
    let named = request.contexts.iter().filter_map(|(name, context)| match context {
        BuildContext::Image { reference } => Some((name, reference)),
        BuildContext::Files { .. } => None,
    });
    let is_of_service = |name: &String| matches!(build.contexts.get(name), Some(NamedSource::Service(_)));
    let named = named.filter(|(name, _)| !build.pull || is_of_service(name));
    let mut bases: Vec<String> = named.map(|(_, reference)| reference.clone()).collect();
    if !build.pull {
        bases.extend(base_tags(&request.dockerfile.content.0, &options(build, node)));
    }
    bases.retain(|reference| !reference.contains('@'));
    bases
}

/// Pure. Gives images that the cluster keeps their digest. Each host builds with the same ones then, and a new one is a new build.
fn pin_bases(request: &mut BuildImageRequest, bases: &[String], kept: &BTreeMap<String, KeptImageView>) {
    let mut named = BTreeSet::new();
    for context in request.contexts.values_mut() {
        if let BuildContext::Image { reference } = context {
            named.insert(reference.clone());
            if let Some(image) = kept.get(reference).filter(|_| bases.contains(reference)) {
                *reference = format!("{reference}@{}", image.digest);
            }
        }
    }
    for image in bases.iter().filter(|base| !named.contains(*base)).filter_map(|base| kept.get(base)) {
        let reference = format!("{}@{}", image.reference, image.digest);
        request.contexts.insert(image.reference.clone(), BuildContext::Image { reference });
    }
}

/// Pure. The image that has all names of a build, and the build that made it.
fn image_of(request: &BuildImageRequest, kept: &BTreeMap<String, KeptImageView>) -> Option<(Digest, KnownBuild)> {
    let first = kept.get(request.names.first()?)?;
    let known = KnownBuild(first.build.clone()?);
    let is_it = |name: &String| {
        kept.get(name).is_some_and(|kept| kept.available && kept.digest == first.digest && kept.build == first.build)
    };
    request.names.iter().all(is_it).then(|| (first.digest.clone(), known))
}

/// Pure. The host for the builds of a stack. Few builds move when hosts come and go.
fn best(nodes: Vec<NodeView>, stack: &str, platforms: &[&[String]]) -> Option<NodeView> {
    let suits = |node: &NodeView| {
        platforms.iter().all(|wanted| wanted.is_empty() || wanted.iter().any(|platform| fits(node, platform)))
    };
    let rank = |node: &NodeView| {
        (node.availability != Availability::Active, Digest::of(format!("{stack} {}", node.id).as_bytes()))
    };
    nodes.into_iter().filter(suits).min_by_key(rank)
}

/// Pure. Whether a host has a platform such as `linux/amd64`.
fn fits(node: &NodeView, platform: &str) -> bool {
    let mut parts = platform.split('/');
    let architecture = |name: &str| match name {
        "x86_64" | "x86-64" => "amd64".to_owned(),
        "aarch64" => "arm64".to_owned(),
        other => other.to_owned(),
    };
    parts.next() == Some(node.description.operating_system.as_str())
        && parts.next().is_none_or(|name| architecture(name) == node.description.architecture)
}

/// Reads a small file. None if there is none.
fn text(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    let fail = |reason: String| Failure::new(ExitCode::Failed, format!("cannot read {}: {reason}", path.display()));
    match std::fs::metadata(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Ok(status) if status.len() > TEXT_LIMIT => return Err(fail(format!("it has more than {TEXT_LIMIT} bytes"))),
        _ => {}
    }
    std::fs::read(path).map(Some).map_err(|error| fail(error.to_string()))
}

/// The Dockerfile, and the patterns of what is left out. The Dockerfile's own patterns come first.
fn texts(build: &Build, directory: &Path) -> Result<BuildFile, Failure> {
    let service = &build.service;
    if !directory.is_dir() {
        let text = format!("{service}: the build context {} is no directory", directory.display());
        return Err(Failure::new(ExitCode::Failed, text).with_hint("`build.context` is relative to the stack file"));
    }
    let (name, content, own) = match &build.dockerfile {
        Dockerfile::Inline(text) => ("Dockerfile".to_owned(), text.clone().into_bytes(), None),
        Dockerfile::File(path) => {
            let path = with_home(path);
            let Some(content) = text(&path)? else {
                let text = format!("{service}: there is no Dockerfile {}", path.display());
                let failure = Failure::new(ExitCode::Failed, text);
                return Err(failure.with_hint("`build.dockerfile` names another one, relative to the build context"));
            };
            let name = path.strip_prefix(directory).unwrap_or(&path).display().to_string();
            let mut own = path.into_os_string();
            own.push(".dockerignore");
            (name, content, text(Path::new(&own))?)
        }
    };
    let ignore = match own {
        Some(own) => Some(own),
        None => text(&directory.join(".dockerignore"))?,
    };
    Ok(BuildFile { name, content: Content(content), ignore: ignore.map(Content) })
}
