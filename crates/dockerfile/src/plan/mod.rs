//! Pure. A Dockerfile and options to the images it needs, and then to a graph of steps.

mod arguments;
mod builder;
mod checks;
mod copy;
mod error;
mod git;
mod metadata;
mod outline;
mod run;
mod stages;
mod state;

use std::collections::{BTreeMap, BTreeSet};

use stack_oci::Platform;

use self::arguments::{globals, proxy};
use self::builder::Builder;
pub use self::error::PlanError;
pub use self::git::{is_url, repository};
pub use self::outline::{Needed, Outline, Parameter, outline};
use self::stages::Stages;
use self::state::{Planned, plan_stages};
use crate::check::Warning;
use crate::graph::{BuildResult, Graph, Node, NodeId, Step};
use crate::options::{ImageRequest, Images, MissingImage, Options};
use crate::parse::Dockerfile;
use crate::platform::normal;
use crate::position::{Located, Span};
use crate::suggest::suggest;

/// The next thing to do for a build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// These images must be known first. Add them to the others, and plan again.
    Resolve(Vec<MissingImage>),
    /// These steps make the result.
    Build(Box<Graph>),
}

/// Plans a build. The same input always gives the same plan.
///
/// Begin without images. While the plan needs some, get their configurations and call it again: instructions of an image can need
/// other images.
///
/// # Errors
/// If the Dockerfile and the options do not fit, with the position.
pub fn plan(dockerfile: &Dockerfile, options: &Options, images: &Images) -> Result<Plan, Located<PlanError>> {
    next(&mut Builder::new(dockerfile, options, images).map_err(whole)?)
}

/// The full names of the images that a build needs by a tag, as far as the Dockerfile alone tells. An invalid one needs none.
#[must_use]
pub fn base_tags(text: &[u8], options: &Options) -> BTreeSet<String> {
    let planned = Dockerfile::parse(text).ok().and_then(|dockerfile| plan(&dockerfile, options, &Images::new()).ok());
    let Some(Plan::Resolve(missing)) = planned else { return BTreeSet::new() };
    missing.into_iter().map(|missing| missing.request.reference).filter(|name| !name.contains('@')).collect()
}

/// What the checks found, also if the build is not possible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The findings, in the order of the Dockerfile.
    pub warnings: Vec<Warning>,
    /// Why the build is not possible.
    pub error: Option<Located<PlanError>>,
    /// Images that must be known for the checks of variables, commands and ports.
    pub missing: Vec<MissingImage>,
}

/// Checks a Dockerfile. Without a target, it checks all stages.
#[must_use]
pub fn check(dockerfile: &Dockerfile, options: &Options, images: &Images) -> Report {
    let options = Options { all_stages: options.all_stages || options.target.is_none(), ..options.clone() };
    let mut builder = match Builder::new(dockerfile, &options, images) {
        Ok(builder) => builder,
        Err(error) => return Report { warnings: Vec::new(), error: Some(whole(error)), missing: Vec::new() },
    };
    let (missing, error) = match next(&mut builder) {
        Ok(Plan::Resolve(missing)) => (missing, None),
        Ok(Plan::Build(_)) => (Vec::new(), None),
        Err(error) => (Vec::new(), Some(error)),
    };
    Report { warnings: builder.warnings.into_iter().collect(), error, missing }
}

/// An error of the whole build.
fn whole(error: PlanError) -> Located<PlanError> {
    Located { span: Span::default(), error }
}

fn next(builder: &mut Builder<'_>) -> Result<Plan, Located<PlanError>> {
    let (dockerfile, options) = (builder.dockerfile, builder.options);
    let default = [options.build_platform.clone()];
    let platforms: &[Platform] = if options.platforms.is_empty() { &default } else { &options.platforms };
    checks::check_text(builder);
    let mut selected = Vec::new();
    let mut missing = BTreeMap::new();
    for platform in platforms {
        checks::check_defaults(builder, platform);
        let globals = globals(dockerfile, options, platform, true)?;
        let stages = Stages::new(builder, &globals, platform)?;
        let selection = stages.select(builder)?;
        missing.extend(selection.missing.clone());
        selected.push((platform, globals, stages, selection));
    }
    if !missing.is_empty() {
        let missing = missing.into_iter().map(|(request, span)| missing_image(dockerfile, request, span));
        return Ok(Plan::Resolve(missing.collect()));
    }
    let source_date_epoch = epoch(options, selected.first().map(|(_, globals, ..)| globals)).map_err(whole)?;
    let mut results = Vec::new();
    for (platform, globals, stages, selection) in &selected {
        let Planned { root, layers, mut configuration } = plan_stages(builder, globals, stages, selection)?;
        configuration.config.labels.extend(options.labels.clone());
        let platform = normal((*platform).clone());
        if !options.platforms.is_empty() {
            configuration.os.clone_from(&platform.os);
            configuration.architecture.clone_from(&platform.architecture);
            configuration.variant.clone_from(&platform.variant);
        }
        results.push(BuildResult { platform, root, layers, configuration });
    }
    builder.check().map_err(whole)?;
    let mut contexts = std::mem::take(&mut builder.contexts);
    let nodes = only_needed(std::mem::take(&mut builder.nodes), &mut results);
    contexts.retain(|known, paths| {
        if paths.contains("/") {
            paths.retain(|path| path == "/");
        }
        nodes.iter().any(|node| matches!(&node.step, Step::Context { name } if name == known))
    });
    Ok(Plan::Build(Box::new(Graph {
        nodes,
        results,
        contexts,
        proxy: proxy(options),
        source_date_epoch,
        warnings: builder.warnings.iter().cloned().collect(),
    })))
}

/// The steps that the results need, with their new numbers. Others come from stages that are only checked, or that lend no files.
fn only_needed(nodes: Vec<Node>, results: &mut [BuildResult]) -> Vec<Node> {
    let mut needed = vec![false; nodes.len()];
    for root in results.iter().filter_map(|result| result.root) {
        needed[root.0] = true;
    }
    for (index, node) in nodes.iter().enumerate().rev() {
        if needed[index] {
            node.inputs.iter().for_each(|input| needed[input.0] = true);
        }
    }
    let mut count = 0;
    let numbers: Vec<NodeId> = needed
        .iter()
        .map(|needed| {
            let number = NodeId(count);
            count += usize::from(*needed);
            number
        })
        .collect();
    for result in results {
        result.root.iter_mut().chain(&mut result.layers).for_each(|node| *node = numbers[node.0]);
    }
    let mut kept: Vec<Node> =
        nodes.into_iter().zip(&needed).filter(|(_, needed)| **needed).map(|(node, _)| node).collect();
    for node in &mut kept {
        node.inputs.iter_mut().for_each(|input| *input = numbers[input.0]);
    }
    kept
}

fn missing_image(dockerfile: &Dockerfile, request: ImageRequest, span: Span) -> MissingImage {
    let name = request.reference.strip_prefix("docker.io/library/").and_then(|name| name.strip_suffix(":latest"));
    let similar_stage = name.and_then(|name| suggest(name, dockerfile.stage_names()));
    MissingImage { request, span, similar_stage }
}

fn epoch(options: &Options, globals: Option<&arguments::Globals>) -> Result<Option<i64>, PlanError> {
    const NAME: &str = "SOURCE_DATE_EPOCH";
    let given = options.arguments.get(NAME).map(String::as_str);
    let Some(text) = given.or_else(|| globals.and_then(|globals| globals.get(NAME))).filter(|text| !text.is_empty())
    else {
        return Ok(None);
    };
    text.parse().map(Some).map_err(|_| PlanError::Epoch(text.to_owned()))
}
