//! Pure. Build planning errors.

use std::collections::BTreeSet;

use stack_oci::ParseReferenceError;

use super::state::MAX_ENVIRONMENT;
use crate::check::Warning;
use crate::error::ParseError;
use crate::expand::ExpandError;
use crate::mount::MountError;
use crate::platform::ParsePlatformError;
use crate::suggest::meant;

fn remedy(suggestion: Option<&String>) -> String {
    let other = "; set the build argument, or declare a default before the first `FROM`";
    if suggestion.is_some() { meant(suggestion) } else { other.to_owned() }
}

/// The deduplicated names of the checks.
fn rules(warnings: &[Warning]) -> String {
    let names: BTreeSet<&str> = warnings.iter().map(|warning| warning.rule.name()).collect();
    names.into_iter().collect::<Vec<&str>>().join(", ")
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("the Dockerfile has no stage `{target}`{}", meant(.suggestion.as_ref()))]
    UnknownTarget {
        target: String,
        /// A similar name.
        suggestion: Option<String>,
    },
    #[error("`{base}` is empty, so there is no base image{}", remedy(.suggestion.as_ref()))]
    EmptyBase {
        base: String,
        /// An argument with a similar name.
        suggestion: Option<String>,
    },
    #[error("`--platform={platform}` is empty{}", remedy(.suggestion.as_ref()))]
    EmptyPlatform {
        platform: String,
        /// An argument with a similar name.
        suggestion: Option<String>,
    },
    #[error(transparent)]
    Reference(#[from] ParseReferenceError),
    #[error(transparent)]
    Platform(#[from] ParsePlatformError),
    #[error(transparent)]
    Expand(#[from] ExpandError),
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A stage depends on itself or a later stage.
    #[error("the stage `{name}` is not available here; a stage can only use earlier stages")]
    LaterStage {
        /// The name or number.
        name: String,
    },
    #[error("there is no stage {number}; the Dockerfile has {count}, numbered from 0")]
    StageNumber {
        number: String,
        /// The number of stages.
        count: usize,
    },
    /// An `ONBUILD` trigger of the base image is invalid.
    #[error("the base image has an invalid `ONBUILD` instruction")]
    Trigger(#[source] ParseError),
    #[error("invalid `--chmod={mode}`; expected an octal number up to 7777, or a symbolic mode such as `u+x`")]
    Mode { mode: String },
    #[error("`COPY` does not support URLs; use `ADD {url}`")]
    CopyUrl { url: String },
    #[error("`--checksum` needs exactly one source, a URL or a Git repository")]
    ChecksumSource,
    #[error("`{0}` is not a valid checksum; use `sha256:` with 64 hexadecimal digits, or a commit hash for Git")]
    Checksum(String),
    /// A Git repository URL is invalid.
    #[error("`{url}`: {reason}")]
    Git { url: String, reason: String },
    #[error("`{port}` is not a valid port; use `80`, `80/udp` or `8000-8010`")]
    Port { port: String },
    #[error("unknown signal `{signal}`; use a form like `SIGTERM`, `TERM` or `15`")]
    Signal { signal: String },
    #[error("`{instruction}` is empty after its variables are expanded")]
    Empty { instruction: &'static str },
    #[error("SOURCE_DATE_EPOCH must be a number of seconds since 1970, not `{0}`")]
    Epoch(String),
    /// Checks produced warnings and `error=true` is set.
    #[error("checks failed: {}", rules(.0))]
    Checks(Vec<Warning>),
    #[error("BUILDKIT_DOCKERFILE_CHECK has no option `{0}`")]
    CheckOption(String),
    /// The environment exceeds what the kernel accepts.
    #[error("the variables of a stage exceed {} MiB", MAX_ENVIRONMENT >> 20)]
    Environment,
    /// Expansion exceeded the limit that bounds memory and time.
    #[error("the build is too large: its variables are repeated too often")]
    TooLarge,
}
