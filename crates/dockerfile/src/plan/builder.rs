//! Pure. Collects the steps, contexts and warnings of a build.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use stack_oci::{Digest, Platform};

use super::error::PlanError;
use super::git::without_password;
use crate::check::{Checks, Rule, Warning, boolean};
use crate::graph::{Download, GitSource, ImageSource, Input, Node, NodeId, Step};
use crate::options::{ImageRequest, Images, Options};
use crate::parse::Dockerfile;
use crate::position::Span;

/// Maximum total size of all expanded strings, which could otherwise grow without bound.
const MAX_BYTES: usize = 64 << 20;
/// Maximum number of warnings.
const MAX_WARNINGS: usize = 1000;
/// Shorter secrets are not redacted, because they would match inside other words.
const SHORTEST_SECRET: usize = 4;

/// The inputs of a step under construction.
#[derive(Default)]
pub(super) struct Inputs {
    nodes: Vec<NodeId>,
    known: BTreeMap<NodeId, Input>,
}

impl Inputs {
    pub(super) fn add(&mut self, node: Option<NodeId>) -> Option<Input> {
        let node = node?;
        Some(*self.known.entry(node).or_insert_with(|| {
            self.nodes.push(node);
            Input(self.nodes.len() - 1)
        }))
    }
}

/// Step metadata that is not part of its definition.
pub(super) struct StepInfo {
    pub description: String,
    pub span: Span,
    pub ignore_cache: bool,
}

pub(super) struct Builder<'a> {
    pub dockerfile: &'a Dockerfile,
    pub options: &'a Options,
    pub images: &'a Images,
    pub nodes: Vec<Node>,
    /// Deduplicates identical steps.
    known: BTreeMap<Digest, NodeId>,
    pub contexts: BTreeMap<String, BTreeSet<String>>,
    pub warnings: BTreeSet<Warning>,
    /// The number of warnings, including duplicates, because even a duplicate takes time to process.
    found: usize,
    checks: Checks,
    left: usize,
    /// The values of build arguments whose names suggest a secret, such as `TOKEN`.
    secrets: Vec<&'a str>,
}

impl<'a> Builder<'a> {
    pub(super) fn new(dockerfile: &'a Dockerfile, options: &'a Options, images: &'a Images) -> Result<Self, PlanError> {
        let checks = match (&options.checks, options.arguments.get("BUILDKIT_DOCKERFILE_CHECK")) {
            (Some(checks), _) => checks.clone(),
            (None, Some(text)) => Checks::parse(text).map_err(PlanError::CheckOption)?,
            (None, None) => dockerfile.directives.checks.clone(),
        };
        let secrets =
            options.arguments.iter().filter(|(name, value)| is_secret(name) && value.len() >= SHORTEST_SECRET);
        let mut secrets: Vec<&str> = secrets.map(|(_, value)| value.as_str()).collect();
        // Longest first, because one secret may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Ok(Self {
            dockerfile,
            options,
            images,
            nodes: Vec::new(),
            known: BTreeMap::new(),
            contexts: BTreeMap::new(),
            warnings: BTreeSet::new(),
            found: 0,
            checks,
            left: MAX_BYTES,
            secrets,
        })
    }

    /// Charges stored or copied bytes against the size limit.
    pub(super) fn spend(&mut self, bytes: usize) -> Result<(), PlanError> {
        self.left = self.left.checked_sub(bytes).ok_or(PlanError::TooLarge)?;
        Ok(())
    }

    /// Records a warning. `comments` belong to the instruction and may contain `check=skip=RULE`.
    pub(super) fn warn(&mut self, rule: Rule, span: Span, comments: &[String], message: String) {
        let skipped = |comment: &String| {
            let options = comment.strip_prefix("check=").and_then(|options| Checks::parse(options).ok());
            options.is_some_and(|checks| checks.skips(rule))
        };
        if self.wants(rule) && !comments.iter().any(skipped) {
            self.found += 1;
            self.warnings.insert(Warning { span, rule, message });
        }
    }

    /// Whether further warnings for a rule would be recorded. Lets callers skip computing suggestions, which is
    /// expensive.
    pub(super) fn wants(&self, rule: Rule) -> bool {
        self.found < MAX_WARNINGS && self.checks.runs(rule)
    }

    /// Fails if `error=true` is set and there are warnings.
    pub(super) fn check(&self) -> Result<(), PlanError> {
        if self.checks.error && !self.warnings.is_empty() {
            return Err(PlanError::Checks(self.warnings.iter().cloned().collect()));
        }
        Ok(())
    }

    /// Redacts secrets from a string.
    pub(super) fn redact(&self, text: String) -> String {
        self.secrets.iter().fold(text, |text, secret| replace(text, secret, || "****".to_owned()))
    }

    fn definition(&self, step: &Step) -> String {
        let mut value = match step {
            // Key an image by its digest, regardless of its name.
            Step::Image(ImageSource { digest: Some(digest), platform, .. }) => {
                serde_json::json!({"image": {"digest": digest, "platform": platform}})
            }
            // Likewise, the credentials do not affect a download's key.
            Step::Download(download) => {
                let url = without_password(&download.url);
                serde_json::json!({"download": Download { url, ..download.clone() }})
            }
            Step::Git(git) => {
                let remote = without_password(&git.remote);
                serde_json::json!({"git": GitSource { remote, ..git.clone() }})
            }
            Step::Image(_)
            | Step::Context { .. }
            | Step::Run(_)
            | Step::Copy(_)
            | Step::Directory { .. }
            | Step::Link { .. } => serde_json::to_value(step).unwrap_or_default(),
        };
        if !self.secrets.is_empty() {
            self.hide(&mut value);
        }
        value.to_string()
    }

    /// Replaces secrets with their digests, so that a different secret still changes the key.
    fn hide(&self, value: &mut Value) {
        match value {
            Value::String(text) => {
                *text = self.secrets.iter().fold(std::mem::take(text), |text, secret| {
                    replace(text, secret, || Digest::of(secret.as_bytes()).to_string())
                });
            }
            Value::Array(values) => values.iter_mut().for_each(|value| self.hide(value)),
            Value::Object(fields) => fields.values_mut().for_each(|value| self.hide(value)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Adds a step, or returns an identical existing one.
    pub(super) fn add(&mut self, step: Step, inputs: Inputs, about: StepInfo) -> Result<NodeId, PlanError> {
        let definition = self.definition(&step);
        // Account for the step, its definition and the intermediate copy.
        self.spend(definition.len().saturating_mul(2) + 256)?;
        let mut identity = definition.clone();
        for input in &inputs.nodes {
            identity.push('\n');
            identity.push_str(self.nodes[input.0].digest.as_str());
        }
        let digest = Digest::of(identity.as_bytes());
        if let Some(node) = self.known.get(&digest) {
            self.nodes[node.0].ignore_cache |= about.ignore_cache;
            return Ok(*node);
        }
        let node = NodeId(self.nodes.len());
        self.known.insert(digest.clone(), node);
        self.nodes.push(Node {
            step,
            inputs: inputs.nodes,
            description: self.redact(about.description),
            span: about.span,
            ignore_cache: about.ignore_cache,
            definition,
            digest,
        });
        Ok(node)
    }

    /// The node for a context. `path` is the part of it that is needed.
    pub(super) fn context(&mut self, name: &str, path: &str) -> Result<NodeId, PlanError> {
        self.spend(path.len())?;
        self.contexts.entry(name.to_owned()).or_default().insert(path.to_owned());
        let description = match name {
            MAIN_CONTEXT => "[internal] load build context".to_owned(),
            _ => format!("[context {name}] load from client"),
        };
        let about = StepInfo { description, span: Span::default(), ignore_cache: false };
        self.add(Step::Context { name: name.to_owned() }, Inputs::default(), about)
    }

    /// The node for an image's file system. `None` if it has no layers.
    pub(super) fn image(
        &mut self,
        request: &ImageRequest,
        span: Span,
        describe: impl FnOnce(String) -> String,
    ) -> Result<Option<NodeId>, PlanError> {
        let base = self.images.get(request);
        let empty = base.is_some_and(|base| {
            let configuration = &base.configuration;
            configuration.rootfs.diff_ids.is_empty() && configuration.history.iter().all(|step| step.empty_layer)
        });
        if empty {
            return Ok(None);
        }
        let digest = base.and_then(|base| base.digest.clone());
        let name = match &digest {
            Some(digest) if !request.reference.contains('@') => format!("{}@{digest}", request.reference),
            _ => request.reference.clone(),
        };
        let about = StepInfo { description: describe(format!("FROM {name}")), span, ignore_cache: false };
        let source = ImageSource { reference: request.reference.clone(), digest, platform: request.platform.clone() };
        self.add(Step::Image(source), Inputs::default(), about).map(Some)
    }

    /// The platform prefix for step descriptions. Empty unless the build has several platforms.
    pub(super) fn platform_prefix(&self, platform: &Platform) -> String {
        let requested =
            self.options.arguments.get("BUILDKIT_MULTI_PLATFORM").is_some_and(|value| boolean(value) == Some(true));
        if requested || self.options.platforms.len() > 1 { format!("{platform} ") } else { String::new() }
    }
}

/// The name of the build context.
pub(super) const MAIN_CONTEXT: &str = "context";

fn replace(text: String, secret: &str, other: impl Fn() -> String) -> String {
    if text.contains(secret) { text.replace(secret, &other()) } else { text }
}

/// Whether a variable name suggests a secret: it contains a word that indicates a secret, and no word that indicates
/// otherwise.
pub(super) fn is_secret(name: &str) -> bool {
    let has = |words: &[&str]| name.split('_').any(|part| words.iter().any(|word| part.eq_ignore_ascii_case(word)));
    has(&["apikey", "auth", "credential", "credentials", "key", "password", "pword", "passwd", "secret", "token"])
        && !has(&["public", "file", "version"])
}
