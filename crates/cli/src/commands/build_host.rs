//! Runs a stack's builds on one host. Uploads only missing files, and builds only images that the cluster lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use futures::StreamExt as _;
use stack_api::alerts::StatusView;
use stack_api::bodies::ImageQuery;
use stack_api::builds::{
    AgentAnswer, BuildContext, BuildContextView, BuildFile, BuildFilesView, BuildImageRequest, BuildLine,
    KeptImageView, KeptImagesRequest, KnownBuild, LISTS_HARD_LINKS,
};
use stack_api::views::{HistoryView, ImageView, NodeView};
use stack_api::{Client, ClientError, ErrorCode, routes};
use stack_dockerfile::{Ignore, NamedContext, Options, base_tags, parse_platform};
use stack_model::alert::{AlertKind, Severity};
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

/// Maximum size in bytes of a Dockerfile or `.dockerignore` file.
const TEXT_LIMIT: u64 = 16 << 20;
/// Maximum upload attempts for a file that changes during the transfer.
const ATTEMPTS: usize = 3;

/// The SSH agent protocol's failure response.
const AGENT_FAILURE: u8 = 5;

/// A context directory and its ignore patterns.
type ContextDirectory = (PathBuf, Vec<u8>);

/// The host that runs the builds.
pub struct Host<'a> {
    client: &'a Client,
    node: NodeView,
    /// The image reference of each service. Built images are pinned by digest, so they need no registry lookup.
    images: BTreeMap<ServiceName, String>,
    lists: BTreeMap<ContextDirectory, FileList>,
    /// Context directories already uploaded to the host.
    sent: BTreeSet<ContextDirectory>,
}

/// The inputs of a build.
struct Prepared {
    request: BuildImageRequest,
    /// Context directories by name. The main context comes first.
    places: Vec<(String, ContextDirectory)>,
    /// The image digest, if the cluster already has the image from an identical build.
    image: Option<Digest>,
}

impl<'a> Host<'a> {
    /// Picks the same host for every deploy of a stack while that host is up, to reuse its cache.
    pub async fn choose(client: &'a Client, spec: &StackSpec, builds: &[Build]) -> Result<Self, Failure> {
        let nodes = nodes_for(client, &[]).await?;
        let platforms: Vec<&[String]> = builds.iter().map(|build| build.platforms.as_slice()).collect();
        let roomy = best(with_space(client, &nodes).await, spec.name.as_str(), &platforms);
        let Some(node) = roomy.or_else(|| best(nodes, spec.name.as_str(), &platforms)) else {
            let requested: BTreeSet<&str> = platforms.iter().copied().flatten().map(String::as_str).collect();
            let text = format!("no host can build for {}", requested.into_iter().collect::<Vec<_>>().join(", "));
            return Err(
                Failure::new(ExitCode::Failed, text).with_hint("a host can only build images for its own platform")
            );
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

    /// Whether the cluster already has the image from an identical build.
    pub async fn is_built(&mut self, build: &Build) -> Result<bool, Failure> {
        let image = self.prepare(build).await?.image;
        if let Some(image) = &image {
            self.pin(build, image);
        }
        Ok(image.is_some())
    }

    /// Builds an image unless the cluster has it from an identical build. `anew` forces a rebuild. Returns its digest.
    pub async fn build(&mut self, build: &Build, anew: bool) -> Result<Digest, Failure> {
        let Prepared { mut request, places, image } = self.prepare(build).await?;
        if let Some(image) = image.filter(|_| !anew) {
            output::progress(&format!("{}: nothing has changed since {} was built", build.service, build.image));
            self.pin(build, &image);
            return Ok(image);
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
        Ok(image)
    }

    /// Pins a service's image for subsequent builds.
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
                    output::progress(&format!("{service}: built {}", build.image));
                    return Ok(image.digest);
                }
                BuildLine::Error(error) => {
                    for line in transcript.last_lines() {
                        output::progress(&line);
                    }
                    let failure = Failure::new(ExitCode::Failed, transcript.failure(&error.message));
                    return Err(Failure { hint: error.hint, ..failure });
                }
                BuildLine::Agent(message) => {
                    let response = agents.ask(&message.agent, message.connection, &message.message.0).await;
                    let response = response.unwrap_or_else(|error| {
                        output::progress(&format!(
                            "{service}: the SSH agent `{}` is not responding: {error}",
                            message.agent
                        ));
                        vec![AGENT_FAILURE]
                    });
                    let response = AgentAnswer { id: message.id, message: Content(response) };
                    let reported =
                        self.client.call(routes::NODE_BUILD_AGENT, &[&id], None::<&()>, Some(&response), QUICK).await;
                    match reported {
                        // The step may have finished in the meantime.
                        Err(error) if error.refused().is_some_and(|body| body.code == ErrorCode::Conflict) => {}
                        reported => reported?,
                    }
                }
                line => transcript.handle_event(line).iter().for_each(|line| output::progress(line)),
            }
        }
        Err(Failure::new(
            ExitCode::Failed,
            format!("{service}: {} did not report the result of the build", self.node.name),
        ))
    }

    /// Lists the files of a build, and looks up its image and base images in the cluster.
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
            confinement: None,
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

    /// Whether an image built by an older release is known to be up to date. If the host cannot confirm this, the image
    /// is rebuilt.
    async fn trusts_legacy(&self, request: &BuildImageRequest, image: &Digest) -> bool {
        let Some((base, added)) = build_legacy::trusted(request) else { return false };
        let entries = async |reference: &str| {
            let (id, query) = (self.node.id.to_string(), ImageQuery { reference: reference.to_owned() });
            let history = self.client.call(routes::NODE_IMAGE_HISTORY, &[&id], Some(&query), None::<&()>, QUICK).await;
            history.ok().map(|entries: Vec<HistoryView>| entries.len())
        };
        entries(base).await.zip(entries(image.as_str()).await).is_some_and(|(before, after)| before + added == after)
    }

    /// Whether this host's copies of a build's base images are unchanged, that is, no pull has replaced them. Also true
    /// if the host has none of them.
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

    /// Sorts builds topologically, so that each build comes after the builds whose images it uses.
    pub fn in_order(&self, builds: Vec<Build>) -> Result<Vec<Build>, Failure> {
        build_order::sorted(builds, |build| {
            // An unreadable Dockerfile is reported later by the build itself.
            let file = texts(build, &with_home(&build.context));
            file.map(|file| base_tags(&file.content.0, &options(build, &self.node))).unwrap_or_default()
        })
    }

    /// Looks up images in the cluster's registry by name.
    async fn kept(&self, names: impl Iterator<Item = &String>) -> Result<BTreeMap<String, KeptImageView>, Failure> {
        let request = KeptImagesRequest { references: names.cloned().collect() };
        let response = self.client.call(routes::KEPT_IMAGES, &[], None::<&()>, Some(&request), QUICK).await;
        let kept: Vec<KeptImageView> = match response {
            // Older controllers do not have this endpoint, so every image is built.
            Err(error) if is_unknown(&error) => Vec::new(),
            response => response?,
        };
        Ok(kept.into_iter().map(|image| (image.reference.clone(), image)).collect())
    }

    /// Lists the files of a context directory.
    fn list(&mut self, build: &Build, place: &ContextDirectory) -> Result<&FileList, Failure> {
        if !self.lists.contains_key(place) {
            let (directory, patterns) = place;
            let ignore = Ignore::parse(patterns).map_err(|error| {
                Failure::new(ExitCode::Failed, format!("{}: {error}", directory.join(".dockerignore").display()))
            })?;
            let list = FileList::new(directory, Some(&ignore), self.node.description.protocol >= LISTS_HARD_LINKS)?;
            if !list.left_out.is_empty() {
                output::progress(&format!("{}: excluded from the build: {}", build.service, list.left_out.join(", ")));
            }
            self.lists.insert(place.clone(), list);
        }
        self.lists.get(place).ok_or_else(|| Failure::new(ExitCode::Failed, "the build context has not been listed"))
    }

    /// Uploads the context files that the host is missing.
    async fn send(&mut self, build: &Build, place: ContextDirectory) -> Result<Digest, Failure> {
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
            let response = client.upload(routes::NODE_BUILD_CONTEXT, &[&id], None::<&()>, lines).await;
            let BuildContextView { context, missing } = response.map_err(older)?;
            output::progress(&format!(
                "{service}: building on {}; uploading {} of {} files",
                node.name,
                missing.len(),
                list.count
            ));
            if !missing.is_empty() {
                let contents = reqwest::Body::wrap_stream(list.contents(missing.into_iter().collect())?);
                let response: BuildFilesView =
                    client.upload(routes::NODE_BUILD_FILES, &[&id], None::<&()>, contents).await?;
                if !response.changed.is_empty() {
                    changed = list.paths(&response.changed.into_iter().collect())?;
                    self.lists.remove(&place);
                    continue;
                }
            }
            self.sent.insert(place);
            return Ok(context);
        }
        let text = format!("{service}: files in the build context keep changing: {}", changed.join(", "));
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
        failure.with_hint("hosts on an older release cannot build stack files: upgrade them first")
    } else {
        failure
    }
}

/// Pure. The options that determine which images a Dockerfile references. Named contexts are not included.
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

/// Pure. Returns the unpinned images that the Dockerfile uses as a base or copies from. With `pull`, only the images of
/// the stack's services are returned, because all others are resolved by their registries.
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

/// Pure. Pins base images stored in the cluster by digest, so every host builds from the same ones and a new base
/// triggers a rebuild.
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

/// Pure. Returns the image that all of a build's tags point to, and the build that produced that image.
fn image_of(request: &BuildImageRequest, kept: &BTreeMap<String, KeptImageView>) -> Option<(Digest, KnownBuild)> {
    let first = kept.get(request.names.first()?)?;
    let known = KnownBuild(first.build.clone()?);
    let is_it = |name: &String| {
        kept.get(name).is_some_and(|kept| kept.available && kept.digest == first.digest && kept.build == first.build)
    };
    request.names.iter().all(is_it).then(|| (first.digest.clone(), known))
}

/// The nodes whose disk is not critically full. Older controllers have no status.
async fn with_space(client: &Client, nodes: &[NodeView]) -> Vec<NodeView> {
    let status: Option<StatusView> = client.invoke(routes::STATUS, &[], crate::request::QUICK).await.ok();
    let problems = status.into_iter().flat_map(|status| status.problems).map(|view| view.problem);
    let full = problems.filter(|problem| (problem.kind, problem.severity) == (AlertKind::DiskFull, Severity::Critical));
    let full: BTreeSet<String> = full.map(|problem| problem.subject).collect();
    nodes.iter().filter(|node| !full.contains(&node.name)).cloned().collect()
}

/// Pure. Picks the build host for a stack. The choice is mostly stable as hosts join or leave.
fn best(nodes: Vec<NodeView>, stack: &str, platforms: &[&[String]]) -> Option<NodeView> {
    let suits = |node: &NodeView| {
        platforms.iter().all(|requested| requested.is_empty() || requested.iter().any(|platform| fits(node, platform)))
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

/// Reads a small file. Returns `None` if it does not exist.
fn text(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    let fail = |reason: String| Failure::new(ExitCode::Failed, format!("cannot read {}: {reason}", path.display()));
    match std::fs::metadata(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Ok(status) if status.len() > TEXT_LIMIT => return Err(fail(format!("it is larger than {TEXT_LIMIT} bytes"))),
        _ => {}
    }
    std::fs::read(path).map(Some).map_err(|error| fail(error.to_string()))
}

/// Reads the Dockerfile and the ignore patterns. A Dockerfile-specific ignore file takes precedence.
fn texts(build: &Build, directory: &Path) -> Result<BuildFile, Failure> {
    let service = &build.service;
    if !directory.is_dir() {
        let text = format!("{service}: the build context {} is not a directory", directory.display());
        return Err(Failure::new(ExitCode::Failed, text).with_hint("`build.context` is relative to the stack file"));
    }
    let (name, content, own) = match &build.dockerfile {
        Dockerfile::Inline(text) => ("Dockerfile".to_owned(), text.clone().into_bytes(), None),
        Dockerfile::File(path) => {
            let path = with_home(path);
            let Some(content) = text(&path)? else {
                let text = format!("{service}: there is no Dockerfile {}", path.display());
                let failure = Failure::new(ExitCode::Failed, text);
                return Err(
                    failure.with_hint("set `build.dockerfile` to use another file, relative to the build context")
                );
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
