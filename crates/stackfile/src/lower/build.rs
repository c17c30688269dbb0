//! Pure. Image builds of services.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::spec::Ulimit;
use stack_model::{FileKind, ServiceName, StackName};

use super::read::Fields;
use super::{Context, container, files};
use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem, did_you_mean};
use crate::paths;
use crate::schema::check::build_rejection;
use crate::tree::{Node, insert};

/// How the image of a service is built. Paths are absolute, or begin with `~`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    pub service: ServiceName,
    /// The name of the image.
    pub image: String,
    /// Whether the stack file sets the image name, in which case a registry may have it.
    pub is_named: bool,
    /// Build even if a registry has the image (`pull_policy: build`).
    pub always: bool,
    /// The reason that the image cannot be built, if any. Only set for named images, which can still be pulled.
    pub refusal: Option<String>,
    /// The build context directory.
    pub context: String,
    pub dockerfile: Dockerfile,
    /// Build arguments.
    pub arguments: BTreeMap<String, String>,
    /// The stage to build.
    pub target: Option<String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Steps run without the cache.
    pub no_cache: bool,
    /// Stages whose steps run without the cache.
    pub no_cache_stages: BTreeSet<String>,
    /// Always pull base images.
    pub pull: bool,
    /// The network for `RUN` instructions.
    pub network: Option<String>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
    /// Resource limits for `RUN` instructions.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Entries of `/etc/hosts`.
    pub hosts: Vec<(String, String)>,
    /// Additional image tags.
    pub tags: Vec<String>,
    /// Additional build contexts by name.
    pub contexts: BTreeMap<String, NamedSource>,
    /// Secrets by their id.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// SSH agents by id: a socket or a private key. `None` means the user's agent.
    pub ssh: BTreeMap<String, Option<String>>,
    /// The allowed platforms. Empty means the host's platform.
    pub platforms: Vec<String>,
    /// External cache sources: image names, or `type=registry,ref=NAME`.
    pub cache_from: Vec<String>,
    /// Cache export destinations.
    pub cache_to: Vec<String>,
}

/// Where the Dockerfile is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Dockerfile {
    File(String),
    /// The content is inline in the stack file.
    Inline(String),
}

/// An additional build context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedSource {
    Directory(String),
    Image(String),
    /// The image of another service.
    Service(ServiceName),
}

/// The network modes that builds support.
const NETWORKS: [&str; 4] = ["default", "bridge", "none", "host"];

/// Gives built images without a name the default name that Docker Compose uses. Returns the affected services.
pub(crate) fn name_images(root: &mut Node, stack: &StackName) -> BTreeSet<String> {
    let mut unnamed = BTreeSet::new();
    let services = root.as_mapping_mut().and_then(|top| top.get_mut("services"));
    for (name, entry) in services.and_then(|entry| entry.node.as_mapping_mut()).into_iter().flatten() {
        let Some(service) = entry.node.as_mapping_mut() else { continue };
        let has_image = service.get("image").is_some_and(|entry| !entry.node.is_null());
        let built = service.get("build").filter(|entry| !entry.node.is_null()).map(|entry| entry.key_place);
        if let (false, Some(place)) = (has_image, built) {
            insert(service, "image", Node::text(format!("{stack}-{name}").to_lowercase(), place));
            unnamed.insert(name.clone());
        }
    }
    unnamed
}

/// The builds of a stack, in dependency order.
pub(crate) fn builds(
    root: &Node,
    unnamed: &BTreeSet<String>,
    context: &Context<'_>,
    journal: &mut Journal,
) -> Vec<Build> {
    let top = Fields::new(root, Path::Root);
    let services = top.fields("services");
    let mut builds = Vec::new();
    for (name, entry) in services.mapping.into_iter().flatten() {
        let path = services.path.key(name);
        let service = Fields { mapping: entry.node.as_mapping(), path, place: entry.key_place };
        let Ok(parsed) = name.parse::<ServiceName>() else { continue };
        if service.node("build").is_some() {
            let is_named = !unnamed.contains(name);
            builds.extend(build((parsed, is_named), &service, &top, context, journal));
        }
    }
    in_order(builds, &services, journal)
}

fn build(
    (name, is_named): (ServiceName, bool),
    service: &Fields<'_>,
    top: &Fields<'_>,
    context: &Context<'_>,
    journal: &mut Journal,
) -> Option<Build> {
    let image = service.node("image")?;
    let fields = service.fields("build");
    // A named image can be pulled instead, so build errors must not prevent the deploy.
    let mut apart = Journal::default();
    let of_build = if is_named { &mut apart } else { &mut *journal };
    let mut made = read(name, &fields, top, context, of_build);
    made.image = image.as_text()?.to_owned();
    made.is_named = is_named;
    made.always = service.node("pull_policy").and_then(Node::as_text) == Some("build");
    if made.platforms.is_empty() {
        made.platforms.extend(service.given("platform").and_then(Node::scalar_text));
    }
    if is_named {
        let rejected = build_rejection(service.node("build")?, &fields.path);
        let wrong = apart.finish().into_iter().find(|found| found.severity == crate::Severity::Error);
        made.refusal = rejected.or(wrong).map(|found| found.message);
    }
    if let Some(reason) = made.refusal.as_ref().filter(|_| made.always) {
        let problem = Problem::new(Code::Refused, service.key_place("build"), &fields.path, reason.clone());
        journal.push(problem.hint("remove `pull_policy: build`, and push the image to its registry"));
    }
    Some(made)
}

fn read(
    service: ServiceName,
    fields: &Fields<'_>,
    top: &Fields<'_>,
    context: &Context<'_>,
    journal: &mut Journal,
) -> Build {
    let directory = fields.text("context", journal).filter(|text| !text.is_empty()).unwrap_or_else(|| ".".to_owned());
    if is_address(&directory) {
        reject_address(fields, "context", journal);
    }
    let directory = paths::join(context.directory, &directory);
    let dockerfile = dockerfile(fields, &directory, journal);
    let network = fields.text("network", journal).filter(|network| !network.is_empty());
    if let (Some(network), Some(node)) = (&network, fields.node("network"))
        && !NETWORKS.contains(&network.as_str())
    {
        super::service::not_allowed(node, &fields.path.key("network"), &NETWORKS, journal);
    }
    let mut arguments = BTreeMap::new();
    let given = fields.fields("args");
    for (name, entry) in given.mapping.into_iter().flatten() {
        let value = if entry.node.is_null() {
            (context.variable)(name)
        } else {
            super::read::text(&entry.node, &given.path.key(name), journal)
        };
        arguments.extend(value.map(|value| (name.clone(), value)));
    }
    Build {
        service,
        image: String::new(),
        is_named: false,
        always: false,
        refusal: None,
        contexts: contexts(fields, context, journal),
        context: directory,
        dockerfile,
        arguments,
        target: fields.text("target", journal).filter(|target| !target.is_empty()),
        labels: fields.pairs("labels", journal),
        no_cache: fields.boolean("no_cache", journal).unwrap_or(false),
        no_cache_stages: fields.texts("no_cache_filter", journal).unwrap_or_default().into_iter().collect(),
        pull: fields.boolean("pull", journal).unwrap_or(false),
        network,
        shm_size: fields.size("shm_size", journal).filter(|size| *size > 0),
        ulimits: container::ulimits(&fields.fields("ulimits"), journal),
        hosts: container::extra_hosts(fields, journal),
        tags: tags(fields, journal),
        secrets: secrets(fields, top, context, journal),
        ssh: ssh(fields, context, journal),
        platforms: fields.texts("platforms", journal).unwrap_or_default(),
        cache_from: fields.texts("cache_from", journal).unwrap_or_default(),
        cache_to: fields.texts("cache_to", journal).unwrap_or_default(),
    }
}

fn dockerfile(fields: &Fields<'_>, directory: &str, journal: &mut Journal) -> Dockerfile {
    let file = fields.text("dockerfile", journal).filter(|file| !file.is_empty());
    let inline = fields.text("dockerfile_inline", journal).filter(|text| !text.is_empty());
    match (file, inline) {
        (Some(_), Some(_)) => {
            let (place, path) = (fields.key_place("dockerfile_inline"), fields.path.key("dockerfile_inline"));
            let text = "`dockerfile` and `dockerfile_inline` cannot be used together";
            journal.push(Problem::new(Code::Conflict, place, &path, text).hint("remove one of the two"));
            Dockerfile::File(String::new())
        }
        (None, Some(text)) => Dockerfile::Inline(text),
        (file, None) => Dockerfile::File(paths::join(directory, file.as_deref().unwrap_or("Dockerfile"))),
    }
}

fn tags(fields: &Fields<'_>, journal: &mut Journal) -> Vec<String> {
    let list = fields.path.key("tags");
    let mut tags = Vec::new();
    for (index, node) in fields.items("tags").iter().enumerate() {
        let Some(tag) = node.as_text().filter(|tag| !tag.is_empty()) else { continue };
        let reason = if tag.contains('@') {
            Some("an image to be built cannot have a digest")
        } else {
            container::image_problem(tag)
        };
        match reason {
            None => tags.push(tag.to_owned()),
            Some(reason) => journal.push(
                Problem::new(
                    Code::BadValue,
                    node.place,
                    &list.index(index),
                    format!("{} is not a valid image name: {reason}", node.quoted()),
                )
                .hint("use `team/app:1.2`"),
            ),
        }
    }
    tags
}

fn is_address(text: &str) -> bool {
    paths::is_remote(text) || text.contains("://") || text.starts_with("github.com/")
}

fn reject_address(fields: &Fields<'_>, key: &str, journal: &mut Journal) {
    let Some(node) = fields.node(key) else { return };
    let text = format!("{} is not supported: build files are not fetched from the network", node.quoted());
    let problem = Problem::new(Code::Refused, node.place, &fields.path.key(key), text);
    journal.push(problem.hint("clone the repository and use its directory"));
}

fn contexts(fields: &Fields<'_>, context: &Context<'_>, journal: &mut Journal) -> BTreeMap<String, NamedSource> {
    let named = fields.fields("additional_contexts");
    let mut contexts = BTreeMap::new();
    for (name, entry) in named.mapping.into_iter().flatten() {
        let Some(text) = super::read::text(&entry.node, &named.path.key(name), journal) else { continue };
        let source = if let Some(image) = text.strip_prefix("docker-image://") {
            NamedSource::Image(image.to_owned())
        } else if let Some(service) = text.strip_prefix("service:") {
            let Ok(service) = service.parse() else {
                let path = named.path.key(name);
                let problem = format!("{} does not name a service", entry.node.quoted());
                journal.push(Problem::new(Code::BadValue, entry.node.place, &path, problem).hint("use `service:NAME`"));
                continue;
            };
            NamedSource::Service(service)
        } else if is_address(&text) {
            reject_address(&named, name, journal);
            continue;
        } else {
            NamedSource::Directory(paths::join(context.directory, &text))
        };
        contexts.insert(name.clone(), source);
    }
    contexts
}

fn ssh(fields: &Fields<'_>, context: &Context<'_>, journal: &mut Journal) -> BTreeMap<String, Option<String>> {
    let given = fields.fields("ssh");
    let mut agents = BTreeMap::new();
    for (id, entry) in given.mapping.into_iter().flatten() {
        let path = match entry.node.is_null() {
            true => None,
            false => super::read::text(&entry.node, &given.path.key(id), journal).filter(|path| !path.is_empty()),
        };
        agents.insert(id.clone(), path.map(|path| paths::join(context.directory, &path)));
    }
    agents
}

/// The contents of a build's secrets. Each id is the `target`, or else the key.
fn secrets(
    fields: &Fields<'_>,
    top: &Fields<'_>,
    context: &Context<'_>,
    journal: &mut Journal,
) -> BTreeMap<String, Vec<u8>> {
    let (list, known) = (fields.path.key("secrets"), top.fields("secrets"));
    let mut secrets = BTreeMap::new();
    for (index, node) in fields.items("secrets").iter().enumerate() {
        let reference = Fields::new(node, list.index(index));
        let Some(source) = reference.text("source", journal) else { continue };
        // The consistency check reports undefined keys.
        let Some(entry) = known.mapping.and_then(|known| known.get(&source)) else { continue };
        let file = Fields { mapping: entry.node.as_mapping(), path: known.path.key(&source), place: entry.key_place };
        if file.boolean("external", journal) == Some(true) {
            let text = format!(
                "the secret `{}` is stored in the cluster and is not available to builds",
                crate::tree::shortened(&source)
            );
            let problem = Problem::new(Code::Refused, node.place, &reference.path, text);
            journal.push(problem.hint("define the secret with `file` or `environment`"));
            continue;
        }
        let id =
            reference.text("target", journal).filter(|target| !target.is_empty()).unwrap_or_else(|| source.clone());
        if let Some(content) = files::content(&file, FileKind::Secret, context, journal) {
            secrets.insert(id, content);
        }
    }
    secrets
}

/// Sorts builds after their dependencies.
fn in_order(mut left: Vec<Build>, services: &Fields<'_>, journal: &mut Journal) -> Vec<Build> {
    let mut sorted: Vec<Build> = Vec::new();
    for build in &left {
        let fields = services.fields(build.service.as_str());
        for (name, source) in &build.contexts {
            let NamedSource::Service(service) = source else { continue };
            let services = services.mapping;
            if services.is_some_and(|services| services.contains_key(service.as_str())) {
                continue;
            }
            let path = fields.path.key("build");
            let problem = format!("the build needs the service `{service}`, which does not exist");
            let problem = Problem::new(Code::Undefined, fields.key_place("build"), &path.key(name), problem);
            let names = services.into_iter().flatten().map(|(name, _)| name.as_str());
            journal.push(match did_you_mean(service.as_str(), names) {
                Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
                None => problem.hint("define the service, or correct the name"),
            });
        }
    }
    while !left.is_empty() {
        let waits = |build: &Build| {
            build.contexts.values().any(|source| {
                matches!(source, NamedSource::Service(needed) if left.iter().any(|other| other.service == *needed))
            })
        };
        let Some(next) = left.iter().position(|build| !waits(build)) else {
            let names: Vec<String> = left.iter().map(|build| format!("`{}`", build.service)).collect();
            let text = format!("the builds of {} depend on each other", names.join(", "));
            let fields = services.fields(left[0].service.as_str());
            let problem = Problem::new(Code::DependencyCycle, fields.key_place("build"), &fields.path, text);
            journal.push(problem.hint("remove one of the `additional_contexts`"));
            return Vec::new();
        };
        sorted.push(left.remove(next));
    }
    sorted
}
