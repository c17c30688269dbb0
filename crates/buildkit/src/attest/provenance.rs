//! Pure. Image provenance in the SLSA 0.2 and 1.0 formats.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use stack_build::Texts;
use stack_dockerfile::{Graph, Step};
use stack_oci::{Platform, Reference};

use super::options::Provenance;
use super::{Predicate, package};

/// The URI that defines the parameters of Dockerfile builds.
const BUILD_TYPE: &str = "https://mobyproject.org/buildkit@v1";

/// The build information that goes into the provenance.
pub struct Facts<'a> {
    /// The client's options.
    pub attributes: &'a BTreeMap<String, String>,
    pub graph: &'a Graph,
    pub texts: &'a Texts,
    /// The platform of this host.
    pub host: &'a Platform,
    /// The build id.
    pub id: &'a str,
    /// Start and end time.
    pub times: (jiff::Timestamp, jiff::Timestamp),
}

/// Whether an option may contain credentials.
fn is_private(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.ends_with("_proxy") || name.starts_with("cache-") || name.starts_with("attest:") || name.starts_with("context")
}

impl Facts<'_> {
    /// The images, files and repositories that the build used.
    fn materials(&self) -> Vec<Value> {
        let mut all = Vec::new();
        for node in &self.graph.nodes {
            let (uri, digest) = match &node.step {
                Step::Image(image) => {
                    let Ok(name) = image.reference.parse::<Reference>() else { continue };
                    (package(&name, &image.platform), image.digest.as_ref().map(|digest| ("sha256", digest.hex())))
                }
                Step::Download(file) => {
                    (file.url.clone(), file.checksum.as_ref().map(|digest| ("sha256", digest.hex())))
                }
                Step::Git(source) => {
                    let reference = source.reference.as_ref().map(|name| format!("#{name}")).unwrap_or_default();
                    let commit = source.checksum.as_deref().filter(|commit| commit.len() == 40);
                    (format!("{}{reference}", source.remote), commit.map(|commit| ("sha1", commit)))
                }
                Step::Context { .. } | Step::Run(_) | Step::Copy(_) | Step::Directory { .. } | Step::Link { .. } => {
                    continue;
                }
            };
            let mut material = json!({ "uri": uri });
            if let Some((kind, digest)) = digest {
                material["digest"] = json!({ kind: digest });
            }
            if !all.contains(&material) {
                all.push(material);
            }
        }
        all
    }

    /// The options to include in the statement. User-supplied values are included only with `is_full`.
    fn arguments(&self, is_full: bool) -> BTreeMap<&str, &str> {
        let is_shown = |name: &str| {
            !is_private(name) && (is_full || !name.starts_with("build-arg:") && !name.starts_with("label:"))
        };
        self.attributes
            .iter()
            .filter(|(name, _)| is_shown(name))
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect()
    }

    /// Builds the provenance predicate.
    pub fn predicate(&self, options: &Provenance) -> Predicate {
        let platform = self.host.to_string();
        let parameters = json!({
            "frontend": "dockerfile.v0",
            "args": self.arguments(options.is_full),
            "locals": [{ "name": "context" }, { "name": "dockerfile" }],
        });
        let source = json!({ "infos": [{
            "filename": self.texts.name,
            "data": STANDARD.encode(&self.texts.dockerfile),
        }] });
        let steps = || {
            let step = |node: &stack_dockerfile::Node| json!({ "id": node.digest, "description": node.description });
            self.graph.nodes.iter().map(step).collect::<Vec<_>>()
        };
        let (started, finished) = (self.times.0.to_string(), self.times.1.to_string());
        let (version, content) = if options.is_version_1 {
            let mut external = json!({ "configSource": { "path": self.texts.name }, "request": parameters });
            let mut metadata = json!({ "invocationId": self.id, "startedOn": started, "finishedOn": finished });
            metadata["buildkit_reproducible"] = options.is_reproducible.into();
            if options.is_full {
                metadata["buildkit_metadata"] = json!({ "source": source });
                external["steps"] = steps().into();
            }
            let content = json!({
                "buildDefinition": {
                    "buildType": BUILD_TYPE,
                    "externalParameters": external,
                    "internalParameters": { "builderPlatform": platform },
                    "resolvedDependencies": self.materials(),
                },
                "runDetails": { "builder": { "id": options.builder }, "metadata": metadata },
            });
            ("v1", content)
        } else {
            let mut content = json!({
                "builder": { "id": options.builder },
                "buildType": BUILD_TYPE,
                "materials": self.materials(),
                "invocation": {
                    "configSource": { "entryPoint": self.texts.name },
                    "parameters": parameters,
                    "environment": { "platform": platform },
                },
                "metadata": {
                    "buildInvocationID": self.id,
                    "buildStartedOn": started,
                    "buildFinishedOn": finished,
                    "reproducible": options.is_reproducible,
                    "completeness": { "parameters": options.is_full, "environment": true, "materials": false },
                },
            });
            if options.is_full {
                content["buildConfig"] = json!({ "steps": steps() });
                content["metadata"]["https://mobyproject.org/buildkit@v1#metadata"] = json!({ "source": source });
            }
            ("v0.2", content)
        };
        Predicate { kind: format!("https://slsa.dev/provenance/{version}"), file: options.file.clone(), content }
    }
}
