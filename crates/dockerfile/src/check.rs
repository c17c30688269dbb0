//! Pure. Dockerfile checks, using the rule names that BuildKit documents.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::position::{self, Span};

/// A lint rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Rule {
    StageNameCasing,
    FromAsCasing,
    NoEmptyContinuation,
    ConsistentInstructionCasing,
    DuplicateStageName,
    ReservedStageName,
    #[serde(rename = "JSONArgsRecommended")]
    JsonArgsRecommended,
    MaintainerDeprecated,
    UndefinedArgInFrom,
    WorkdirRelativePath,
    UndefinedVar,
    MultipleInstructionsDisallowed,
    LegacyKeyValueFormat,
    InvalidBaseImagePlatform,
    RedundantTargetPlatform,
    SecretsUsedInArgOrEnv,
    InvalidDefaultArgInFrom,
    FromPlatformFlagConstDisallowed,
    CopyIgnoredFile,
    InvalidDefinitionDescription,
    ExposeProtoCasing,
    ExposeInvalidFormat,
    /// Not one of BuildKit's checks.
    NonBreakingSpace,
}

impl Rule {
    /// The name in `# check=skip=NAME`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.texts().0
    }

    /// A one-line description.
    #[must_use]
    pub fn description(self) -> &'static str {
        self.texts().1
    }

    /// The rule's page in Docker's documentation.
    #[must_use]
    pub fn url(self) -> Option<String> {
        if self == Self::NonBreakingSpace {
            return None;
        }
        let mut page = String::new();
        for letter in self.name().replace("JSON", "Json").chars() {
            if letter.is_ascii_uppercase() && !page.is_empty() {
                page.push('-');
            }
            page.push(letter.to_ascii_lowercase());
        }
        Some(format!("https://docs.docker.com/go/dockerfile/rule/{page}/"))
    }

    /// Whether the rule is opt-in.
    #[must_use]
    pub fn is_experimental(self) -> bool {
        matches!(self, Self::CopyIgnoredFile | Self::InvalidDefinitionDescription)
    }

    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::StageNameCasing => ("StageNameCasing", "Stage names should be lowercase"),
            Self::FromAsCasing => ("FromAsCasing", "`AS` should match the case of `FROM`"),
            Self::NoEmptyContinuation => {
                ("NoEmptyContinuation", "Empty lines within an instruction will become errors in a future release")
            }
            Self::ConsistentInstructionCasing => {
                ("ConsistentInstructionCasing", "Instructions should be all uppercase or all lowercase")
            }
            Self::DuplicateStageName => ("DuplicateStageName", "Stage names should be unique"),
            Self::ReservedStageName => {
                ("ReservedStageName", "`scratch` and `context` should not be used as stage names")
            }
            Self::JsonArgsRecommended => {
                ("JSONArgsRecommended", "Use the exec form of CMD and ENTRYPOINT so that the program receives signals")
            }
            Self::MaintainerDeprecated => {
                ("MaintainerDeprecated", "Use a label instead of MAINTAINER to name the author")
            }
            Self::UndefinedArgInFrom => ("UndefinedArgInFrom", "Variables in FROM need an ARG before the first FROM"),
            Self::WorkdirRelativePath => {
                ("WorkdirRelativePath", "A relative WORKDIR depends on the directory of the base image")
            }
            Self::UndefinedVar => ("UndefinedVar", "Variables should be defined before they are used"),
            Self::MultipleInstructionsDisallowed => (
                "MultipleInstructionsDisallowed",
                "Only the last CMD, ENTRYPOINT and HEALTHCHECK of a stage takes effect",
            ),
            Self::LegacyKeyValueFormat => ("LegacyKeyValueFormat", "ENV and LABEL should use `=`"),
            Self::InvalidBaseImagePlatform => {
                ("InvalidBaseImagePlatform", "The base image is for a different platform")
            }
            Self::RedundantTargetPlatform => {
                ("RedundantTargetPlatform", "`--platform=$TARGETPLATFORM` is the default for FROM")
            }
            Self::SecretsUsedInArgOrEnv => {
                ("SecretsUsedInArgOrEnv", "ARG and ENV are visible in the image; secrets belong in secret mounts")
            }
            Self::InvalidDefaultArgInFrom => {
                ("InvalidDefaultArgInFrom", "The argument defaults should produce a valid base image")
            }
            Self::FromPlatformFlagConstDisallowed => {
                ("FromPlatformFlagConstDisallowed", "A constant `--platform` prevents builds for other platforms")
            }
            Self::CopyIgnoredFile => ("CopyIgnoredFile", "The .dockerignore file excludes a source of COPY or ADD"),
            Self::InvalidDefinitionDescription => (
                "InvalidDefinitionDescription",
                "The comment directly before an ARG or a named FROM should start with the name",
            ),
            Self::ExposeProtoCasing => ("ExposeProtoCasing", "Protocols in EXPOSE should be lowercase"),
            Self::ExposeInvalidFormat => {
                ("ExposeInvalidFormat", "EXPOSE should list container ports only, without host addresses or host ports")
            }
            Self::NonBreakingSpace => {
                ("NonBreakingSpace", "A non-breaking space does not separate the words of a command")
            }
        }
    }
}

/// A warning from a check.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Warning {
    pub span: Span,
    pub rule: Rule,
    pub message: String,
}

impl Warning {
    /// Renders the warning with the source lines underlined.
    #[must_use]
    pub fn render(&self, file: &str, text: &str) -> String {
        let message = format!("{}: {}", self.rule.name(), self.message);
        position::render("warning", &message, self.span, file, text)
    }
}

/// Which checks run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checks {
    /// Skips all checks.
    pub skip_all: bool,
    /// Names of skipped checks.
    pub skip: BTreeSet<String>,
    /// Whether warnings fail the build.
    pub error: bool,
    /// Runs all experimental checks.
    pub all_experimental: bool,
    /// Names of enabled experimental checks.
    pub experimental: BTreeSet<String>,
}

impl Checks {
    /// Parses `skip=RULE,RULE;error=true;experimental=all`.
    ///
    /// # Errors
    /// Returns the invalid option.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut checks = Self::default();
        for option in text.split(';').map(str::trim).filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').ok_or(option)?;
            let value = value.trim();
            let names = || value.split(',').map(|name| name.trim().to_owned()).filter(|name| !name.is_empty());
            match name.trim() {
                "skip" if value.eq_ignore_ascii_case("all") => checks.skip_all = true,
                "skip" => checks.skip.extend(names()),
                "experimental" if value.eq_ignore_ascii_case("all") => checks.all_experimental = true,
                "experimental" => checks.experimental.extend(names()),
                "error" => checks.error = boolean(value).ok_or(option)?,
                _ => return Err(option.to_owned()),
            }
        }
        Ok(checks)
    }

    /// Whether a check is enabled.
    #[must_use]
    pub fn runs(&self, rule: Rule) -> bool {
        if rule.is_experimental() { self.all_experimental || has(&self.experimental, rule) } else { !self.skips(rule) }
    }

    /// Whether a check is in the skip list.
    pub(crate) fn skips(&self, rule: Rule) -> bool {
        self.skip_all || has(&self.skip, rule)
    }
}

fn has(names: &BTreeSet<String>, rule: Rule) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(rule.name()))
}

/// Accepts the same spellings as Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_choose_the_checks() {
        let checks = Checks::parse("skip=StageNameCasing, FromAsCasing ; error=true").unwrap();
        assert!(checks.error && !checks.runs(Rule::FromAsCasing) && checks.runs(Rule::UndefinedVar));
        assert!(!checks.runs(Rule::CopyIgnoredFile));
        assert!(Checks::parse("skip=all;experimental=CopyIgnoredFile").unwrap().runs(Rule::CopyIgnoredFile));
        assert!(!Checks::parse("skip=all").unwrap().runs(Rule::UndefinedVar));
        assert_eq!(Checks::parse("error=maybe"), Err("error=maybe".to_owned()));
        assert_eq!(Checks::parse("x=1"), Err("x=1".to_owned()));
    }

    #[test]
    fn each_check_has_a_page() {
        let page = "https://docs.docker.com/go/dockerfile/rule/json-args-recommended/";
        assert_eq!(Rule::JsonArgsRecommended.url().as_deref(), Some(page));
    }
}
