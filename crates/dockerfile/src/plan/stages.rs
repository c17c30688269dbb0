//! Pure. Resolves each stage's base, and determines the stages and images that the target needs.

use std::collections::{BTreeMap, BTreeSet};

use stack_oci::{Platform, Reference};

use super::arguments::Globals;
use super::builder::Builder;
use super::error::PlanError;
use crate::check::Rule;
use crate::expand::{Expansion, Rules, expand};
use crate::instruction::{Command, Instruction, Stage};
use crate::mount;
use crate::options::{ImageRequest, NamedContext};
use crate::parse::trigger;
use crate::platform::{normal, parse_platform};
use crate::position::{Located, Span};
use crate::suggest::suggest;

/// Maximum total size of `ONBUILD` triggers, since many stages can share a base.
const MAX_TRIGGER_BYTES: usize = 16 << 20;

/// Where files come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    Scratch,
    /// An earlier stage.
    Stage(usize),
    Image(ImageRequest),
    /// A named context.
    Files(String),
}

/// The `FROM` of a stage.
#[derive(Debug, Clone)]
pub(super) struct Base {
    pub source: Source,
    pub platform: Platform,
    /// Whether a named context replaces the whole stage.
    pub replaced: bool,
}

pub(super) struct Stages {
    pub bases: Vec<Base>,
    pub target: usize,
    pub target_platform: Platform,
}

/// The subset of stages that the target needs.
#[derive(Default)]
pub(super) struct Selection {
    pub stages: BTreeSet<usize>,
    /// The `ONBUILD` instructions of the bases.
    pub triggers: BTreeMap<usize, Vec<Instruction>>,
    /// Images that are not resolved yet.
    pub missing: BTreeMap<ImageRequest, Span>,
}

type Result<T> = std::result::Result<T, Located<PlanError>>;

impl Stages {
    pub(super) fn new(builder: &mut Builder<'_>, globals: &Globals, target_platform: &Platform) -> Result<Self> {
        let target_platform = normal(target_platform.clone());
        let dockerfile = builder.dockerfile;
        let mut stages = Self { bases: Vec::new(), target: 0, target_platform };
        for (index, stage) in dockerfile.stages.iter().enumerate() {
            let base = stages.base(builder, globals, index, stage)?;
            stages.bases.push(base);
        }
        stages.target = target(builder).map_err(|error| Located { span: Span::default(), error })?;
        Ok(stages)
    }

    fn base(&self, builder: &mut Builder<'_>, globals: &Globals, index: usize, stage: &Stage) -> Result<Base> {
        let text = &builder.dockerfile.source;
        let at = |word: &str, error: PlanError| Located { span: stage.span.narrow(text, word), error };
        let mut platform = None;
        if let Some(written) = &stage.platform {
            let expanded = expand_from(builder, globals, stage, written)?;
            if expanded.text.is_empty() {
                let suggestion = similar_argument(globals, &expanded);
                return Err(at(written, PlanError::EmptyPlatform { platform: written.clone(), suggestion }));
            }
            let parsed = parse_platform(&expanded.text, &builder.options.build_platform);
            let parsed = parsed.map_err(|error| at(written, error.into()))?;
            check_platform(builder, globals, stage, written, &expanded, &parsed);
            platform = Some(parsed);
        }
        let platform = platform.unwrap_or_else(|| self.target_platform.clone());
        if let Some(name) = &stage.name
            && let Some((name, context)) = named_context(builder, name)
        {
            let source = context_source(name, context, &platform).map_err(|error| at(name, error))?;
            return Ok(Base { source, platform, replaced: true });
        }
        let expanded = expand_from(builder, globals, stage, &stage.base)?;
        if expanded.text.trim().is_empty() {
            let suggestion = similar_argument(globals, &expanded);
            return Err(at(&stage.base, PlanError::EmptyBase { base: stage.base.clone(), suggestion }));
        }
        let name = expanded.text;
        let lower = name.to_lowercase();
        let above = &builder.dockerfile.stages[..index];
        if let Some(above) = above.iter().rposition(|stage| stage.name.as_deref() == Some(lower.as_str())) {
            let platform = self.bases[above].platform.clone();
            return Ok(Base { source: Source::Stage(above), platform, replaced: false });
        }
        if lower == "scratch" {
            // `scratch` has no files, so it does not depend on the platform.
            let platform = self.target_platform.clone();
            return Ok(Base { source: Source::Scratch, platform, replaced: false });
        }
        let source = external(builder, &name, &platform).map_err(|error| at(&stage.base, error))?;
        Ok(Base { source, platform, replaced: false })
    }

    /// Resolves a `--from` or `from=` value in the stage `current`.
    pub(super) fn source(
        &self,
        builder: &Builder<'_>,
        current: usize,
        name: &str,
    ) -> std::result::Result<Source, PlanError> {
        let stages = &builder.dockerfile.stages;
        let later = || PlanError::LaterStage { name: name.to_owned() };
        if name.bytes().all(|byte| byte.is_ascii_digit()) && !name.is_empty() {
            return match name.parse::<usize>() {
                Ok(index) if index < current => Ok(Source::Stage(index)),
                Ok(index) if index < stages.len() => Err(later()),
                _ => Err(PlanError::StageNumber { number: name.to_owned(), count: stages.len() }),
            };
        }
        let lower = name.to_lowercase();
        let is_named = |stage: &Stage| stage.name.as_deref() == Some(lower.as_str());
        if let Some(index) = stages[..current].iter().rposition(is_named) {
            return Ok(Source::Stage(index));
        }
        if stages[current..].iter().any(is_named) {
            return Err(later());
        }
        if lower == "scratch" {
            return Ok(Source::Scratch);
        }
        external(builder, name, &self.target_platform)
    }

    /// Selects the stages that the target needs. `ONBUILD` triggers may need more images, so this can take several
    /// passes.
    pub(super) fn select(&self, builder: &Builder<'_>) -> Result<Selection> {
        let mut selection = Selection::default();
        let mut next = vec![self.target];
        let mut trigger_bytes = 0;
        if builder.options.all_stages {
            next.extend(0..self.bases.len());
        }
        let image = |selection: &mut Selection, request: &ImageRequest, span: Span| {
            if !builder.images.contains_key(request) {
                let first = selection.missing.entry(request.clone()).or_insert(span);
                *first = span.min(*first);
            }
        };
        while let Some(index) = next.pop() {
            if !selection.stages.insert(index) {
                continue;
            }
            let (stage, base) = (&builder.dockerfile.stages[index], &self.bases[index]);
            match &base.source {
                Source::Scratch | Source::Files(_) => {}
                Source::Stage(above) => next.push(*above),
                Source::Image(request) => {
                    image(&mut selection, request, stage.span.narrow(&builder.dockerfile.source, &stage.base));
                }
            }
            if base.replaced {
                continue;
            }
            let triggers = triggers(builder, base)
                .and_then(|triggers| {
                    trigger_bytes += triggers.iter().map(|text| text.len() + 100).sum::<usize>();
                    if trigger_bytes > MAX_TRIGGER_BYTES {
                        return Err(PlanError::TooLarge);
                    }
                    let parse = |text: &String| trigger(text).map_err(PlanError::Trigger);
                    triggers.iter().map(parse).collect::<std::result::Result<Vec<Instruction>, _>>()
                })
                .map_err(|error| Located { span: stage.span, error })?;
            let triggers: Vec<Instruction> =
                triggers.into_iter().map(|trigger| Instruction { span: stage.span, ..trigger }).collect();
            for instruction in triggers.iter().chain(&stage.instructions) {
                for name in source_names(&instruction.command) {
                    let span = instruction.span.narrow(&builder.dockerfile.source, &name);
                    let source = self.source(builder, index, &name).map_err(|error| Located { span, error })?;
                    match source {
                        Source::Scratch | Source::Files(_) => {}
                        Source::Stage(above) => next.push(above),
                        Source::Image(request) => image(&mut selection, &request, span),
                    }
                }
            }
            if !triggers.is_empty() {
                selection.triggers.insert(index, triggers);
            }
        }
        Ok(selection)
    }
}

/// The names in `--from` and `from=`.
pub(super) fn source_names(command: &Command) -> Vec<String> {
    if let Command::Copy(copy) = command {
        copy.from.iter().cloned().collect()
    } else if let Command::Run(run) = command {
        run.mounts.iter().filter_map(|mount| mount::source_stage(mount)).collect()
    } else {
        Vec::new()
    }
}

/// The `ONBUILD` triggers that run at the start of a stage. A stage's triggers apply only to its direct children.
fn triggers(builder: &Builder<'_>, base: &Base) -> std::result::Result<Vec<String>, PlanError> {
    Ok(match &base.source {
        Source::Scratch | Source::Files(_) => Vec::new(),
        Source::Image(request) => {
            let image = builder.images.get(request);
            image.map(|image| image.configuration.config.on_build.clone()).unwrap_or_default()
        }
        Source::Stage(above) => {
            let instructions = &builder.dockerfile.stages[*above].instructions;
            let text = |instruction: &Instruction| {
                if let Command::Onbuild(text) = &instruction.command { Some(text.clone()) } else { None }
            };
            instructions.iter().filter_map(text).collect()
        }
    })
}

fn target(builder: &Builder<'_>) -> std::result::Result<usize, PlanError> {
    let stages = &builder.dockerfile.stages;
    let Some(target) = &builder.options.target else { return Ok(stages.len() - 1) };
    let lower = target.to_lowercase();
    if let Some(index) = stages.iter().rposition(|stage| stage.name.as_deref() == Some(lower.as_str())) {
        return Ok(index);
    }
    if let Some(index) = target.parse::<usize>().ok().filter(|index| *index < stages.len()) {
        return Ok(index);
    }
    let suggestion = suggest(target, builder.dockerfile.stage_names());
    Err(PlanError::UnknownTarget { target: target.clone(), suggestion })
}

/// An image or a named context.
fn external(builder: &Builder<'_>, name: &str, platform: &Platform) -> std::result::Result<Source, PlanError> {
    if let Some((name, context)) = named_context(builder, name) {
        return context_source(name, context, platform);
    }
    let reference: Reference = name.parse()?;
    Ok(Source::Image(ImageRequest { reference: reference.to_string(), platform: platform.clone() }))
}

fn context_source(name: &str, context: &NamedContext, platform: &Platform) -> std::result::Result<Source, PlanError> {
    Ok(match context {
        NamedContext::Files => Source::Files(name.to_owned()),
        NamedContext::Image(image) => {
            let reference: Reference = image.parse()?;
            Source::Image(ImageRequest { reference: reference.to_string(), platform: platform.clone() })
        }
    })
}

/// Looks up a named context. `alpine` and `docker.io/library/alpine:latest` are equivalent.
fn named_context<'a>(builder: &Builder<'a>, name: &str) -> Option<(&'a str, &'a NamedContext)> {
    let contexts = &builder.options.contexts;
    let reference = name.parse::<Reference>().ok();
    let equal = |known: &str| {
        known.eq_ignore_ascii_case(name) || reference.is_some() && known.parse::<Reference>().ok() == reference
    };
    contexts.iter().find(|(known, _)| equal(known)).map(|(known, context)| (known.as_str(), context))
}

/// Suggests an argument for an undefined variable in `FROM`.
fn similar_argument(globals: &Globals, expanded: &Expansion) -> Option<String> {
    let mut undefined = expanded.undefined.iter().filter(|name| !globals.unset.contains(name)).take(10);
    undefined.find_map(|name| suggest(name, globals.names().take(1000)))
}

/// Expands a part of `FROM`.
fn expand_from(builder: &mut Builder<'_>, globals: &Globals, stage: &Stage, text: &str) -> Result<Expansion> {
    let rules = Rules::arguments(builder.dockerfile.directives.escape);
    let span = stage.span.narrow(&builder.dockerfile.source, text);
    let expanded =
        expand(text, rules, &|name| globals.get(name)).map_err(|error| Located { span, error: error.into() })?;
    builder.spend(expanded.text.len()).map_err(|error| Located { span, error })?;
    for name in &expanded.undefined {
        if !globals.unset.contains(name) && builder.wants(Rule::UndefinedArgInFrom) {
            let meant = suggest(name, globals.names().take(1000)).map(|name| format!(", did you mean {name}?"));
            let message =
                format!("The argument '{name}' is not declared before the first FROM{}", meant.unwrap_or_default());
            builder.warn(Rule::UndefinedArgInFrom, span, &stage.comments, message);
        }
    }
    Ok(expanded)
}

fn check_platform(
    builder: &mut Builder<'_>,
    globals: &Globals,
    stage: &Stage,
    written: &str,
    expanded: &Expansion,
    platform: &Platform,
) {
    let span = stage.span.narrow(&builder.dockerfile.source, written);
    let only_target = expanded.used.len() == 1 && expanded.used.contains("TARGETPLATFORM");
    if only_target && expanded.undefined.is_empty() && globals.get("TARGETPLATFORM") == Some(&expanded.text) {
        let message = format!("`--platform={written}` is the default");
        builder.warn(Rule::RedundantTargetPlatform, span, &stage.comments, message);
    }
    let name = stage.name.as_deref().unwrap_or_default();
    let named = name.contains(&platform.os) || name.contains(&platform.architecture);
    if !written.contains('$') && !named {
        let message = format!("`--platform={written}` is a constant; use a variable");
        builder.warn(Rule::FromPlatformFlagConstDisallowed, span, &stage.comments, message);
    }
}
