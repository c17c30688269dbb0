//! Pure. The attributes of a request for `dockerfile.v0`.

use std::collections::{BTreeMap, BTreeSet};

use stack_dockerfile::{NamedContext, Network, NoCache, Options, parse_platform};
use stack_engine::container::Resources;
use stack_oci::{Platform, Ulimit};
use tonic::Status;

use crate::attest::Attestations;

/// The source of a named context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContextSource {
    /// A directory that the client serves under this name.
    Directory(String),
}

/// The locations of a build's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceLocations {
    /// The name of the Dockerfile.
    pub file: String,
    /// The client's name for the main context.
    pub context: String,
    /// The client's name for the directory that contains the Dockerfile.
    pub dockerfile: String,
    /// Whether the Dockerfile is read from the client's Dockerfile directory even though the context is an archive.
    pub has_own_dockerfile: bool,
    /// The URL of the context, if it is an archive.
    pub archive: Option<String>,
    /// The named contexts.
    pub named: BTreeMap<String, ContextSource>,
}

/// The attributes of a build.
#[derive(Debug)]
pub struct Attributes {
    pub options: Options,
    /// Always pull base images.
    pub pull: bool,
    /// Resource limits for `RUN` commands.
    pub resources: Resources,
    pub places: SourceLocations,
    /// Whether to embed an inline cache in the image.
    pub inline_cache: bool,
    /// Requested attestations.
    pub attestations: Attestations,
    /// All attributes, unparsed.
    pub all: BTreeMap<String, String>,
}

fn wrong(name: &str, value: &str, expected: &str) -> Status {
    let value: String = value.chars().take(60).collect();
    Status::invalid_argument(format!("`{name}` is `{value}`: expected {expected}"))
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

impl SourceLocations {
    /// Returns the default source locations that clients use.
    #[must_use]
    pub fn usual(file: String) -> Self {
        Self {
            file,
            context: "context".to_owned(),
            dockerfile: "dockerfile".to_owned(),
            has_own_dockerfile: false,
            archive: None,
            named: BTreeMap::new(),
        }
    }
}

impl Attributes {
    /// Parses the attributes.
    ///
    /// # Errors
    /// Fails if an attribute is invalid or unsupported.
    pub fn read(attributes: BTreeMap<String, String>, host: Platform) -> Result<Self, Status> {
        let variant = host.architecture_variant().map(str::to_owned);
        let mut options = Options::new(Platform { variant, ..host });
        let mut places = SourceLocations::usual("Dockerfile".to_owned());
        let (mut pull, mut inline_cache, mut attestations) = (false, false, Attestations::default());
        let all = attributes.clone();
        for (name, value) in attributes {
            if let Some(argument) = name.strip_prefix("build-arg:") {
                inline_cache |= argument == "BUILDKIT_INLINE_CACHE" && matches!(value.as_str(), "1" | "true");
                options.arguments.insert(argument.to_owned(), value);
                continue;
            }
            if let Some(kind) = name.strip_prefix("attest:") {
                attestations.add(kind, &value)?;
                continue;
            }
            if let Some(label) = name.strip_prefix("label:") {
                options.labels.insert(label.to_owned(), value);
                continue;
            }
            if let Some(context) = name.strip_prefix("context:") {
                // Docker uses `NAME::PLATFORM` for a platform-specific context.
                let context = context.split("::").next().unwrap_or(context).to_owned();
                options.contexts.insert(context.clone(), named(&context, &value, &mut places)?);
                continue;
            }
            match name.as_str() {
                "filename" => places.file = value,
                "contextkey" => places.context = value,
                "dockerfilekey" => {
                    places.dockerfile = value;
                    places.has_own_dockerfile = true;
                }
                "context" => places.archive = Some(value),
                "contextsubdir" if !value.is_empty() => {
                    return Err(Status::unimplemented("a subdirectory of a remote context is not supported"));
                }
                "target" => options.target = Some(value).filter(|target| !target.is_empty()),
                "platform" => {
                    for text in list(&value) {
                        let platform = parse_platform(text, &options.build_platform);
                        options
                            .platforms
                            .push(platform.map_err(|_| wrong("platform", text, "a platform such as linux/amd64"))?);
                    }
                }
                "no-cache" if value.is_empty() => options.no_cache = NoCache::Always,
                "no-cache" => {
                    let stages: BTreeSet<String> = list(&value).map(str::to_owned).collect();
                    options.no_cache = NoCache::Stages(stages);
                }
                "image-resolve-mode" => pull = value == "pull",
                "force-network-mode" => {
                    options.network = match value.as_str() {
                        "" | "default" | "sandbox" => Network::Default,
                        "none" => Network::None,
                        "host" => Network::Host,
                        _ => return Err(wrong("force-network-mode", &value, "default, none or host")),
                    }
                }
                "add-hosts" => {
                    for text in list(&value) {
                        let (name, address) =
                            text.split_once('=').ok_or_else(|| wrong("add-hosts", text, "NAME=ADDRESS"))?;
                        options.hosts.push((name.to_owned(), address.to_owned()));
                    }
                }
                "shm-size" => {
                    let size = value.parse().map_err(|_| wrong("shm-size", &value, "a number of bytes"))?;
                    options.shm_size = Some(size).filter(|size| *size > 0);
                }
                "ulimit" => {
                    for text in list(&value) {
                        let (name, limit) = limit(text).ok_or_else(|| wrong("ulimit", text, "NAME=SOFT:HARD"))?;
                        options.ulimits.insert(name, limit);
                    }
                }
                "cgroup-parent" if !value.is_empty() => {
                    return Err(Status::unimplemented("`--cgroup-parent` is not supported for builds"));
                }
                // The remaining attributes concern external frontends or describe where the sources came from.
                _ => {}
            }
        }
        Ok(Self { options, pull, resources: Resources::default(), places, inline_cache, attestations, all })
    }
}

fn limit(text: &str) -> Option<(String, Ulimit)> {
    let (name, values) = text.split_once('=')?;
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));
    Some((name.to_owned(), Ulimit { soft: soft.parse().ok()?, hard: hard.parse().ok()? }))
}

fn named(name: &str, value: &str, places: &mut SourceLocations) -> Result<NamedContext, Status> {
    if let Some(image) = value.strip_prefix("docker-image://") {
        return Ok(NamedContext::Image(image.to_owned()));
    }
    if let Some(layout) = value.strip_prefix("oci-layout://") {
        return Ok(NamedContext::Image(format!("{}{layout}", stack_build::OCI_LAYOUT)));
    }
    if let Some(directory) = value.strip_prefix("local:") {
        places.named.insert(name.to_owned(), ContextSource::Directory(directory.to_owned()));
        return Ok(NamedContext::Files);
    }
    let text = format!(
        "the context `{name}` is `{value}`: expected a directory, `docker-image://NAME` or `oci-layout://PATH`"
    );
    Err(Status::unimplemented(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<Attributes, String> {
        let host = Platform { os: "linux".to_owned(), architecture: "amd64".to_owned(), variant: None };
        let attributes = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Attributes::read(attributes, host).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn attributes_become_options() {
        let read = read(&[
            ("filename", "app.Dockerfile"),
            ("build-arg:A", "1"),
            ("label:x", "y,z"),
            ("no-cache", "one,two"),
            ("context:files", "local:files"),
            ("context:base::linux/amd64", "docker-image://box:1"),
            ("add-hosts", "db=10.0.0.1,cache=10.0.0.2"),
            ("ulimit", "nofile=5:6,core=0"),
            ("image-resolve-mode", "pull"),
            ("attest:provenance", "mode=min"),
        ]);
        let read = read.unwrap();
        assert_eq!(read.places.file, "app.Dockerfile");
        assert_eq!(read.options.arguments["A"], "1");
        assert_eq!(read.options.labels["x"], "y,z");
        assert_eq!(read.options.no_cache, NoCache::Stages(["one", "two"].map(str::to_owned).into()));
        assert_eq!(read.options.contexts["files"], NamedContext::Files);
        assert_eq!(read.options.contexts["base"], NamedContext::Image("box:1".to_owned()));
        assert_eq!(read.options.hosts.len(), 2);
        assert_eq!(read.options.ulimits["nofile"], Ulimit { soft: 5, hard: 6 });
        assert!(read.pull);
    }

    #[test]
    fn invalid_attributes_are_reported() {
        for (name, value, part) in [
            ("platform", "a/b/c/d", "linux/amd64"),
            ("shm-size", "many", "number of bytes"),
            ("ulimit", "nofile", "SOFT:HARD"),
            ("add-hosts", "db", "NAME=ADDRESS"),
            ("context:x", "ftp://x", "directory"),
            ("force-network-mode", "front", "none or host"),
            ("attest:provenance", "mode=most", "min or max"),
        ] {
            let error = read(&[(name, value)]).unwrap_err();
            assert!(error.contains(part) && error.contains(value), "{error}");
        }
    }
}
