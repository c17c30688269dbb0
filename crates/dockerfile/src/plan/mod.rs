//! Pure. Determines the images that a Dockerfile needs, then turns it into a graph of steps.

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

/// The result of a planning pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// These images must be resolved first. Add them and plan again.
    Resolve(Vec<MissingImage>),
    /// The complete build graph.
    Build(Box<Graph>),
}

/// Plans a build deterministically.
///
/// Start with no images. As long as the plan asks for some, fetch their configurations and call this again, because an
/// image's `ONBUILD` triggers may need further images.
///
/// # Errors
/// Fails with a position if the Dockerfile is invalid for these options.
pub fn plan(dockerfile: &Dockerfile, options: &Options, images: &Images) -> Result<Plan, Located<PlanError>> {
    next(&mut Builder::new(dockerfile, options, images).map_err(whole)?)
}

/// The fully qualified names of the images that a build references by tag, as far as can be determined from the
/// Dockerfile alone. Empty for an invalid Dockerfile.
#[must_use]
pub fn base_tags(text: &[u8], options: &Options) -> BTreeSet<String> {
    let planned = Dockerfile::parse(text).ok().and_then(|dockerfile| plan(&dockerfile, options, &Images::new()).ok());
    let Some(Plan::Resolve(missing)) = planned else { return BTreeSet::new() };
    missing.into_iter().map(|missing| missing.request.reference).filter(|name| !name.contains('@')).collect()
}

/// The result of the checks, available even if the build cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Check warnings, in Dockerfile order.
    pub warnings: Vec<Warning>,
    /// The planning error, if any.
    pub error: Option<Located<PlanError>>,
    /// Images that must be resolved to check variables, commands and ports.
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

/// An error without a source position.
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

/// Drops the steps that the results do not need, and renumbers the rest. Dropped steps come from stages that are only
/// checked or contribute no files.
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
