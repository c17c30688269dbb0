//! Pure. The parameters of a build: build arguments, secrets and SSH agents.

use std::collections::{BTreeMap, BTreeSet};

use super::arguments::{Globals, globals};
use super::builder::Builder;
use super::error::PlanError;
use super::stages::Stages;
use super::whole;
use crate::expand::{Rules, expand};
use crate::instruction::{Command, Instruction, Stage};
use crate::mount::{self, Kind, MountError};
use crate::options::{Images, Options};
use crate::parse::Dockerfile;
use crate::position::{Located, Span};

/// The parameters of a target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outline {
    /// The name of the stage.
    pub name: Option<String>,
    /// The description from its comment.
    pub description: Option<String>,
    /// The build arguments, in Dockerfile order.
    pub arguments: Vec<Parameter>,
    pub secrets: Vec<Needed>,
    pub agents: Vec<Needed>,
}

/// A build argument.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Parameter {
    /// The position of its `ARG`.
    pub span: Span,
    pub name: String,
    /// The supplied value, or the default.
    pub value: Option<String>,
    /// The description from its comment.
    pub description: Option<String>,
}

/// A secret or an SSH agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Needed {
    /// The position of the first `RUN` that uses the secret or agent.
    pub span: Span,
    pub name: String,
    /// Whether the step fails if the secret or agent is missing.
    pub required: bool,
}

/// Finds the parameters of a target and the stages it depends on.
///
/// # Errors
/// Fails with a position if the Dockerfile is invalid for these options.
pub fn outline(dockerfile: &Dockerfile, options: &Options) -> Result<Outline, Located<PlanError>> {
    let images = Images::new();
    let mut builder = Builder::new(dockerfile, options, &images).map_err(whole)?;
    let platform = options.platforms.first().unwrap_or(&options.build_platform);
    let globals = globals(dockerfile, options, platform, true)?;
    let stages = Stages::new(&mut builder, &globals, platform)?;
    let selection = stages.select(&builder)?;
    let mut found = ArgumentCollector { dockerfile, options, globals: &globals, parameters: BTreeSet::new() };
    let (mut secrets, mut agents) = (BTreeMap::new(), BTreeMap::new());
    for stage in selection.stages.iter().filter_map(|index| dockerfile.stages.get(*index)) {
        found.of_base(stage);
        for instruction in &stage.instructions {
            match &instruction.command {
                Command::Arg(_) => found.of_stage(instruction),
                Command::Run(run) => {
                    for text in &run.mounts {
                        // Skip invalid mounts. The build reports them.
                        let Ok(options) = mount::parse::<MountError>(text, |value| Ok(value.to_owned())) else {
                            continue;
                        };
                        let all = match options.kind {
                            Kind::Secret => &mut secrets,
                            Kind::Ssh => &mut agents,
                            Kind::Bind | Kind::Cache | Kind::Tmpfs => continue,
                        };
                        let (_, required) = all.entry(options.name()).or_insert((instruction.span, false));
                        *required |= options.required;
                    }
                }
                _ => {}
            }
        }
    }
    let needed = |all: BTreeMap<String, (Span, bool)>| {
        let mut all: Vec<Needed> =
            all.into_iter().map(|(name, (span, required))| Needed { span, name, required }).collect();
        all.sort_by_key(|needed| needed.span);
        all
    };
    let target = dockerfile.stages.get(stages.target);
    Ok(Outline {
        name: target.and_then(|stage| stage.name.clone()),
        description: target.and_then(Stage::description).map(str::to_owned),
        arguments: found.parameters.into_iter().collect(),
        secrets: needed(secrets),
        agents: needed(agents),
    })
}

/// The build arguments collected so far.
struct ArgumentCollector<'a> {
    dockerfile: &'a Dockerfile,
    options: &'a Options,
    globals: &'a Globals,
    parameters: BTreeSet<Parameter>,
}

impl ArgumentCollector<'_> {
    /// Collects the arguments used in a `FROM`.
    fn of_base(&mut self, stage: &Stage) {
        let rules = Rules::arguments(self.dockerfile.directives.escape);
        for text in std::iter::once(&stage.base).chain(&stage.platform) {
            // `Stages` has already rejected strings that cannot be expanded.
            let expanded = expand(text, rules, &|name| self.globals.get(name)).unwrap_or_default();
            for name in &expanded.used {
                self.global(name);
            }
        }
    }

    /// Adds an argument declared before the first `FROM`. Returns false if there is no such argument.
    fn global(&mut self, name: &str) -> bool {
        let declared = self.dockerfile.arguments.iter().rfind(|instruction| declares(instruction, name));
        let Some(declared) = declared else { return false };
        self.add(declared, name, self.globals.get(name).map(str::to_owned));
        true
    }

    fn of_stage(&mut self, instruction: &Instruction) {
        let Command::Arg(arguments) = &instruction.command else { return };
        for argument in arguments {
            let given = self.options.arguments.get(&argument.name);
            match &argument.default {
                None if self.global(&argument.name) => {}
                // Built-in platform arguments are not parameters.
                None if self.globals.get(&argument.name).is_some() => {}
                default => self.add(instruction, &argument.name, given.or(default.as_ref()).cloned()),
            }
        }
    }

    fn add(&mut self, instruction: &Instruction, name: &str, value: Option<String>) {
        let description = instruction.description(name).map(str::to_owned);
        self.parameters.insert(Parameter { span: instruction.span, name: name.to_owned(), value, description });
    }
}

fn declares(instruction: &Instruction, name: &str) -> bool {
    matches!(&instruction.command, Command::Arg(arguments) if arguments.iter().any(|argument| argument.name == name))
}

#[cfg(test)]
mod tests {
    use stack_oci::Platform;

    use super::*;

    const TEXT: &str = "ARG BASE=scratch\nARG UNUSED=1\n# LATER words about it\nARG LATER=later\n\nFROM ${BASE} AS build\n\
        # LEVEL the log level\nARG LEVEL=info\nARG WITHOUT\nARG LATER\n\
        RUN --mount=type=secret,id=token,required=true --mount=type=ssh,id=deploy echo $LEVEL\n\n\
        FROM scratch AS other\nARG ONLY_OTHER=1\n\n# result for people\nFROM scratch AS result\nARG TARGETARCH\nARG FINAL=2\n\
        COPY --from=build /x$FINAL /\n";

    fn outlined(target: Option<&str>) -> Outline {
        let host = Platform { os: "linux".to_owned(), architecture: "amd64".to_owned(), variant: None };
        let mut options = Options::new(host);
        options.target = target.map(str::to_owned);
        options.arguments.insert("FINAL".to_owned(), "9".to_owned());
        outline(&Dockerfile::parse(TEXT.as_bytes()).unwrap(), &options).unwrap()
    }

    /// The expected output matches Docker 28.5.
    #[test]
    fn targets_have_their_parameters() {
        let all = outlined(None);
        assert_eq!((all.name.as_deref(), all.description.as_deref()), (Some("result"), Some("for people")));
        let arguments: Vec<_> = all
            .arguments
            .iter()
            .map(|one| (one.name.as_str(), one.value.as_deref(), one.description.as_deref()))
            .collect();
        assert_eq!(
            arguments,
            [
                ("BASE", Some("scratch"), None),
                ("LATER", Some("later"), Some("words about it")),
                ("LEVEL", Some("info"), Some("the log level")),
                ("WITHOUT", None, None),
                ("FINAL", Some("9"), None),
            ]
        );
        let needed = |all: &[Needed]| all.iter().map(|one| (one.name.clone(), one.required)).collect::<Vec<_>>();
        assert_eq!(needed(&all.secrets), [("token".to_owned(), true)]);
        assert_eq!(needed(&all.agents), [("deploy".to_owned(), false)]);
        let other = outlined(Some("other"));
        assert_eq!(other.arguments.iter().map(|one| one.name.as_str()).collect::<Vec<_>>(), ["ONLY_OTHER"]);
    }
}
