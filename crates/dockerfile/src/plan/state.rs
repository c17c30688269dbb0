//! Pure. The state of a stage, and the instructions that change it.

use indexmap::IndexMap;
use stack_oci::Platform;

use super::arguments::Globals;
use super::builder::{Builder, Inputs, StepInfo};
use super::error::PlanError;
use super::git::without_passwords;
use super::stages::{Selection, Source, Stages};
use crate::check::Rule;
use crate::expand::{Expansion, Lookup, Rules, expand};
use crate::graph::{CopySource, CopyStep, NodeId, Step};
use crate::image::{History, ImageConfiguration};
use crate::instruction::{Command, Instruction};
use crate::mount::MountError;
use crate::options::NoCache;
use crate::position::{Located, Span};
use crate::suggest::suggest;

/// Maximum size of a stage's environment, just below the kernel's limit.
pub(super) const MAX_ENVIRONMENT: usize = 1 << 20;
/// The default `PATH`, used if the base image does not set one.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Tools that parse image history recognize this comment and the entry format that it implies.
const HISTORY_COMMENT: &str = "buildkit.dockerfile.v0";

/// The accumulated state of a stage.
#[derive(Debug, Clone)]
pub(super) struct State {
    pub root: Option<NodeId>,
    pub layers: Vec<NodeId>,
    /// The environment for commands: the image's variables plus build arguments.
    pub environment: IndexMap<String, String>,
    environment_bytes: usize,
    /// The variables of the image.
    pub image_environment: IndexMap<String, String>,
    /// The build arguments of the stage.
    pub arguments: IndexMap<String, Option<String>>,
    pub image: ImageConfiguration,
    pub platform: Platform,
    /// Whether the Dockerfile has set the working directory.
    pub has_directory: bool,
}

impl State {
    fn new(root: Option<NodeId>, image: ImageConfiguration, platform: Platform) -> Result<Self, PlanError> {
        let mut state = Self {
            root,
            layers: Vec::new(),
            environment: IndexMap::new(),
            environment_bytes: 0,
            image_environment: IndexMap::new(),
            arguments: IndexMap::new(),
            image,
            platform,
            has_directory: false,
        };
        state.image.created = None;
        state.image.config.on_build.clear();
        for variable in std::mem::take(&mut state.image.config.env) {
            let (name, value) = variable.split_once('=').unwrap_or((&variable, ""));
            state.set(name, value, true)?;
        }
        if !state.environment.contains_key("PATH") && state.platform.os != "windows" {
            state.set("PATH", PATH, true)?;
        }
        Ok(state)
    }

    /// A stage without a base image.
    fn scratch(root: Option<NodeId>, platform: Platform) -> Result<Self, PlanError> {
        let mut image = ImageConfiguration::empty(&platform);
        image.config.working_dir = "/".to_owned();
        Self::new(root, image, platform)
    }

    /// Sets a variable for commands and, with `in_image`, in the image.
    pub(super) fn set(&mut self, name: &str, value: &str, in_image: bool) -> Result<(), PlanError> {
        if in_image {
            self.image_environment.insert(name.to_owned(), value.to_owned());
        }
        let before = self.environment.insert(name.to_owned(), value.to_owned());
        self.environment_bytes += name.len() + value.len() + 2;
        if let Some(before) = before {
            self.environment_bytes -= name.len() + before.len() + 2;
        }
        if self.environment_bytes > MAX_ENVIRONMENT { Err(PlanError::Environment) } else { Ok(()) }
    }

    /// Approximate size of a clone in bytes.
    fn size(&self) -> usize {
        let history = self.image.history.iter().map(|step| step.created_by.as_ref().map_or(0, String::len) + 100);
        let config = &self.image.config;
        let labels = config.labels.iter().map(|(name, value)| name.len() + value.len() + 100);
        (config.exposed_ports.len() + config.volumes.len()) * 100
            + self.environment_bytes * 3
            + history.sum::<usize>()
            + labels.sum::<usize>()
            + self.layers.len() * 8
    }

    /// The image configuration, including its environment.
    fn configuration(&self) -> ImageConfiguration {
        let mut image = self.image.clone();
        image.config.env = self.image_environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
        image
    }
}

/// The target of a graph.
pub(super) struct Planned {
    pub root: Option<NodeId>,
    pub layers: Vec<NodeId>,
    pub configuration: ImageConfiguration,
}

/// Plans the selected stages in dependency order.
pub(super) fn plan_stages(
    builder: &mut Builder<'_>,
    globals: &Globals,
    stages: &Stages,
    selection: &Selection,
) -> Result<Planned, Located<PlanError>> {
    let mut done: Vec<Option<State>> = vec![None; stages.bases.len()];
    for &index in &selection.stages {
        let span = builder.dockerfile.stages[index].span;
        let triggers = selection.triggers.get(&index).map_or(&[][..], Vec::as_slice);
        let mut plan = StagePlan::new(builder, globals, stages, &done, index, triggers)
            .map_err(|error| Located { span, error })?;
        if !stages.bases[index].replaced {
            let dockerfile = plan.builder.dockerfile;
            plan.in_trigger = true;
            for instruction in triggers {
                plan.apply(instruction)?;
            }
            plan.in_trigger = false;
            for instruction in &dockerfile.stages[index].instructions {
                plan.apply(instruction)?;
            }
        }
        let state = plan.state;
        done[index] = Some(state);
    }
    let target = done.into_iter().nth(stages.target).flatten();
    let target = target.ok_or(Located { span: Span::default(), error: PlanError::TooLarge })?;
    Ok(Planned { root: target.root, configuration: target.configuration(), layers: target.layers })
}

/// An error and the word it refers to.
pub(super) struct Fault {
    word: String,
    error: PlanError,
}

impl From<PlanError> for Fault {
    fn from(error: PlanError) -> Self {
        Self { word: String::new(), error }
    }
}

impl From<MountError> for Fault {
    fn from(error: MountError) -> Self {
        Self { word: String::new(), error: error.into() }
    }
}

impl Fault {
    pub(super) fn at(word: &str, error: impl Into<PlanError>) -> Self {
        Self { word: word.to_owned(), error: error.into() }
    }

    /// Sets the error's location if it has none.
    pub(super) fn or_at(self, word: &str) -> Self {
        if self.word.is_empty() { Self { word: word.to_owned(), ..self } } else { self }
    }
}

/// A stage being planned.
pub(super) struct StagePlan<'a, 'b> {
    pub builder: &'b mut Builder<'a>,
    pub globals: &'b Globals,
    pub stages: &'b Stages,
    done: &'b [Option<State>],
    pub index: usize,
    pub state: State,
    /// The stage name used in step descriptions. Empty if there is only one stage.
    name: String,
    step: usize,
    steps: usize,
    in_trigger: bool,
    pub ignore_cache: bool,
    /// The last `CMD`, `ENTRYPOINT` and `HEALTHCHECK`.
    pub last: [Option<Span>; 3],
}

impl<'a, 'b> StagePlan<'a, 'b> {
    fn new(
        builder: &'b mut Builder<'a>,
        globals: &'b Globals,
        stages: &'b Stages,
        done: &'b [Option<State>],
        index: usize,
        triggers: &[Instruction],
    ) -> Result<Self, PlanError> {
        let dockerfile = builder.dockerfile;
        let (stage, base) = (&dockerfile.stages[index], &stages.bases[index]);
        let instructions = || triggers.iter().chain(&stage.instructions);
        let is_step = |instruction: &&Instruction| {
            matches!(instruction.command, Command::Add(_) | Command::Copy(_) | Command::Run(_) | Command::Workdir(_))
        };
        let from_image = matches!(base.source, Source::Image(_));
        let steps = instructions().filter(is_step).count() + usize::from(from_image);
        let name = stage.name.clone().unwrap_or_else(|| format!("stage-{index}"));
        let ignore_cache = match &builder.options.no_cache {
            NoCache::Never => false,
            NoCache::Always => true,
            NoCache::Stages(names) => names.iter().any(|known| known.eq_ignore_ascii_case(&name)),
        };
        let name = if dockerfile.stages.len() == 1 { String::new() } else { name };
        let platform = base.platform.clone();
        let state = match &base.source {
            Source::Scratch => State::scratch(None, platform)?,
            Source::Stage(above) => {
                let above = done.get(*above).and_then(Option::as_ref).ok_or(PlanError::TooLarge)?;
                let mut state = above.clone();
                // An `ARG` shadows an `ENV` of the same name only within its own stage.
                for (name, value) in &above.image_environment {
                    state.set(name, value, false)?;
                }
                state.image.config.on_build.clear();
                state
            }
            Source::Files(name) => {
                let description = format!("[context {name}] FROM {name}");
                let root = context_layer(builder, name, StepInfo { description, span: stage.span, ignore_cache })?;
                let mut state = State::scratch(Some(root), platform)?;
                state.layers.push(root);
                state.image.history.push(History {
                    created_by: Some(format!("COPY --from={name} / / # buildkit")),
                    comment: Some(HISTORY_COMMENT.to_owned()),
                    ..History::default()
                });
                state
            }
            Source::Image(request) => {
                let known = builder.images.get(request).map(|image| image.configuration.clone());
                let image = known.unwrap_or_else(|| ImageConfiguration::empty(&platform));
                if (&image.os, &image.architecture) != (&platform.os, &platform.architecture) {
                    let message = format!("{} is for {}, but the build needs {platform}", stage.base, image.platform());
                    builder.warn(Rule::InvalidBaseImagePlatform, stage.span, &stage.comments, message);
                }
                let prefix = builder.platform_prefix(&platform);
                let describe = |text: String| describe(&prefix, &name, 1, steps, &text);
                let root = builder.image(request, stage.span, describe)?;
                State::new(root, image, platform)?
            }
        };
        builder.spend(state.size())?;
        let step = usize::from(from_image);
        Ok(Self {
            builder,
            globals,
            stages,
            done,
            index,
            state,
            name,
            step,
            steps,
            in_trigger: false,
            ignore_cache,
            last: [None; 3],
        })
    }

    fn apply(&mut self, instruction: &Instruction) -> Result<(), Located<PlanError>> {
        let result = match &instruction.command {
            Command::Add(transfer) => self.transfer(instruction, transfer, true),
            Command::Copy(transfer) => self.transfer(instruction, transfer, false),
            Command::Run(run) => self.run(instruction, run),
            Command::Workdir(path) => self.workdir(instruction, path),
            Command::Arg(arguments) => self.arg(instruction, arguments),
            Command::Env(pairs) => self.env(instruction, pairs),
            Command::Label(pairs) => self.label(instruction, pairs),
            Command::Cmd(line) => self.cmd(instruction, line),
            Command::Entrypoint(line) => self.entrypoint(instruction, line),
            Command::Healthcheck(check) => self.healthcheck(instruction, check),
            Command::Expose(ports) => self.expose(instruction, ports),
            Command::Maintainer(name) => self.maintainer(name),
            Command::Onbuild(text) => self.onbuild(text),
            Command::Shell(words) => self.shell(words),
            Command::StopSignal(signal) => self.stop_signal(instruction, signal),
            Command::User(user) => self.user(instruction, user),
            Command::Volume(volumes) => self.volume(instruction, volumes),
        };
        result.map_err(|fault| Located {
            span: instruction.span.narrow(&self.builder.dockerfile.source, &fault.word),
            error: fault.error,
        })
    }

    /// Expands an argument of an instruction.
    pub(super) fn expand(&mut self, instruction: &Instruction, text: &str) -> Result<String, Fault> {
        let rules = Rules::arguments(self.builder.dockerfile.directives.escape);
        self.expand_with(instruction, text, rules).map(|expanded| expanded.text)
    }

    pub(super) fn expand_with(
        &mut self,
        instruction: &Instruction,
        text: &str,
        rules: Rules,
    ) -> Result<Expansion, Fault> {
        let environment = &self.state.environment;
        let lookup = |name: &str| environment.get(name).map(String::as_str);
        let expanded = expand(text, rules, &lookup).map_err(|error| Fault::at(text, error))?;
        self.builder.spend(expanded.text.len())?;
        for name in &expanded.undefined {
            if self.state.arguments.contains_key(name) || self.in_trigger || !self.builder.wants(Rule::UndefinedVar) {
                continue;
            }
            let known = self.state.environment.keys().take(1000).map(String::as_str);
            let meant = suggest(name, known).map(|name| format!(", did you mean ${name}?")).unwrap_or_default();
            let span = instruction.span.narrow(&self.builder.dockerfile.source, text);
            let message = format!("The variable '${name}' is not defined{meant}");
            self.builder.warn(Rule::UndefinedVar, span, &instruction.comments, message);
        }
        Ok(expanded)
    }

    pub(super) fn warn(&mut self, rule: Rule, instruction: &Instruction, message: String) {
        if !self.in_trigger {
            self.builder.warn(rule, instruction.span, &instruction.comments, message);
        }
    }

    /// The next step's progress label: the instruction with variables expanded.
    pub(super) fn describe_source(&mut self, instruction: &Instruction) -> Result<String, Fault> {
        let environment = &self.state.environment;
        let rules = Rules::description(self.builder.dockerfile.directives.escape);
        let text = shown(&instruction.source, rules, &|name| environment.get(name).map(String::as_str));
        self.builder.spend(text.len())?;
        Ok(self.describe(&without_passwords(&text)))
    }

    /// The next step's progress label.
    pub(super) fn describe(&mut self, text: &str) -> String {
        self.step += 1;
        let mut platform = self.builder.platform_prefix(&self.state.platform);
        let target = &self.stages.target_platform;
        let uses_target = ["TARGETPLATFORM", "TARGETARCH", "TARGETOS"];
        if !platform.is_empty()
            && *target != self.state.platform
            && uses_target.iter().any(|name| self.state.environment.contains_key(*name))
        {
            let variant = target.variant.as_ref().map(|variant| format!("/{variant}")).unwrap_or_default();
            let same = target.os == self.state.platform.os;
            let target = if same { format!("{}{variant}", target.architecture) } else { target.to_string() };
            platform = format!("{}->{target} ", platform.trim_end());
        }
        let (keyword, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let trigger = if self.in_trigger { "ONBUILD " } else { "" };
        let text = format!("{trigger}{} {rest}", keyword.to_uppercase());
        describe(&platform, &self.name, self.step, self.steps, text.trim_end())
    }

    pub(super) fn about(&self, instruction: &Instruction, description: String) -> StepInfo {
        StepInfo { description, span: instruction.span, ignore_cache: self.ignore_cache }
    }

    /// Adds an entry to the history of the image.
    pub(super) fn history(&mut self, text: String, has_layer: bool) -> Result<(), Fault> {
        self.builder.spend(text.len() + 100)?;
        self.state.image.history.push(History {
            created_by: Some(self.builder.redact(text)),
            comment: Some(HISTORY_COMMENT.to_owned()),
            empty_layer: !has_layer,
            ..History::default()
        });
        Ok(())
    }

    /// The node for a source's files. `path` is the part that is needed.
    pub(super) fn files(&mut self, source: &Source, path: &str, span: Span) -> Result<Option<NodeId>, Fault> {
        Ok(match source {
            Source::Scratch => None,
            Source::Stage(above) => self.done.get(*above).and_then(Option::as_ref).and_then(|state| state.root),
            Source::Image(request) => self.builder.image(request, span, |text| text)?,
            Source::Files(name) => Some(self.builder.context(name, path)?),
        })
    }

    /// `WORKDIR` also creates the directory.
    fn workdir(&mut self, instruction: &Instruction, path: &str) -> Result<(), Fault> {
        let path = self.expand(instruction, path)?;
        if !self.state.has_directory && !path.starts_with('/') {
            let message = format!("The directory '{path}' depends on the working directory of the base image");
            self.warn(Rule::WorkdirRelativePath, instruction, message);
        }
        self.state.has_directory = true;
        // As in Docker, an absolute path is stored as written.
        let current = &mut self.state.image.config.working_dir;
        if path.starts_with('/') {
            *current = path;
        } else if !path.is_empty() || !current.starts_with('/') {
            *current = crate::paths::absolute(current, &path);
        }
        let (text, has_layer) = (format!("WORKDIR {current}"), current != "/");
        let path = crate::paths::clean(current);
        if has_layer {
            let mut inputs = Inputs::default();
            let root = inputs.add(self.state.root);
            let owner = Some(self.state.image.config.user.clone()).filter(|user| !user.is_empty());
            let description = self.describe_source(instruction)?;
            let about = self.about(instruction, description);
            let node = self.builder.add(Step::Directory { root, path, owner }, inputs, about)?;
            self.state.root = Some(node);
            self.state.layers.push(node);
        }
        self.history(text, has_layer)
    }
}

/// A layer with all files of a named context.
fn context_layer(builder: &mut Builder<'_>, name: &str, about: StepInfo) -> Result<NodeId, PlanError> {
    let mut inputs = Inputs::default();
    let from = inputs.add(Some(builder.context(name, "/")?));
    let step = CopyStep {
        root: None,
        sources: vec![CopySource::Files { from, path: "/".to_owned(), keep_parents: None, unpack: false }],
        destination: "/".to_owned(),
        owner: None,
        mode: None,
        exclude: Vec::new(),
    };
    builder.add(Step::Copy(step), inputs, about)
}

/// Expands variables for display, falling back to the raw string on error.
pub(super) fn shown<'a>(text: &'a str, rules: Rules, lookup: Lookup<'a>) -> String {
    expand(text, rules, lookup).map_or_else(|_| text.to_owned(), |expanded| expanded.text)
}

fn describe(platform: &str, name: &str, step: usize, steps: usize, text: &str) -> String {
    let name = if name.is_empty() { String::new() } else { format!("{name} ") };
    let width = steps.to_string().len();
    format!("[{platform}{name}{step:>width$}/{steps}] {text}")
}
