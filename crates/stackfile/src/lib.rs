//! Pure. Converts a stack file in Compose Specification format to a [`stack_model::StackSpec`], or reports all its
//! problems.
//!
//! The pipeline: YAML events are parsed into a tree that records the position of every value (`tree`). Variables are
//! interpolated (`interpolate`). Types and keys are checked against tables that cover the whole specification
//! (`schema`). Short forms are expanded (`canonical`). Files are merged, and `extends` and `include` are resolved
//! (`merge`, `load`). The result is lowered to the model (`lower`). Every key is applied, applied with a warning, or
//! rejected with a reason and an alternative. All diagnostics are reported at once.
//!
//! This crate does no I/O and does not read the clock. Additional files are provided through [`Files`].

mod canonical;
mod code;
mod config;
mod consistency;
mod diagnostic;
mod docker_stack;
pub mod dotenv;
mod environment;
mod import;
mod interpolate;
mod load;
mod lower;
mod merge;
mod name;
mod normalize;
mod paths;
mod print;
mod reference;
mod relative;
mod render;
mod resolve;
mod schema;
mod short;
mod source;
mod template;
mod tree;
mod validate;

pub use code::{Code, codes_page, explain};
pub use config::{Canonical, CanonicalOptions, Variable, canonical};
pub use diagnostic::{Diagnostic, Location, Severity, did_you_mean};
pub use docker_stack::docker_stack;
pub use import::{ImportedRoutes, import_routes};
pub use lower::build::{Build, Dockerfile, NamedSource};
pub use reference::{ReferenceEntry, Treatment, json_schema, reference, reference_page};
pub use relative::MountedPath;
pub use render::{render, render_all, sarif};
pub use source::{Environment, FileError, Files, Found, FoundFile, NoFiles, Source, SourceFile};
pub use stack_model::spec::LOG_DRIVERS;
pub use template::TemplateError;

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{FileContents, StackSpec};

use crate::diagnostic::{Journal, Path, Problem};
use crate::load::{Loader, Text, Variables};
use crate::tree::Node;

/// A stack file that can be deployed.
#[derive(Debug, Clone)]
pub struct Parsed {
    pub spec: StackSpec,
    /// The stack name defaulted to the directory name.
    pub named_by_directory: bool,
    /// The contents of its secrets and configs.
    pub contents: FileContents,
    /// The images to build, in dependency order.
    pub builds: Vec<Build>,
    /// The paths of relative mounts. The caller uploads their files before deploying.
    pub mounted_paths: Vec<MountedPath>,
    pub warnings: Vec<Diagnostic>,
}

/// Parses stack files.
///
/// # Errors
/// Returns all errors and warnings, in file order.
pub fn parse(source: Source<'_>, environment: &Environment) -> Result<Parsed, Vec<Diagnostic>> {
    let mut journal = Journal::default();
    let parsed = parse_into(source, environment, &mut journal);
    match parsed {
        Some(parsed) if !journal.has_errors() => Ok(Parsed { warnings: journal.finish(), ..parsed }),
        _ => Err(journal.finish()),
    }
}

fn parse_into(source: Source<'_>, environment: &Environment, journal: &mut Journal) -> Option<Parsed> {
    let mut project = load_project(source, environment, true, &[], journal)?;
    let root = &mut project.root;
    let empty = root.get("services").and_then(Node::as_mapping).is_none_or(indexmap::IndexMap::is_empty);
    if empty && !journal.has_errors() {
        let place = root.as_mapping().and_then(|top| top.get("services")).map_or(root.place, |entry| entry.key_place);
        let names: Vec<String> = project.profiles.iter().map(|name| format!("`{name}`")).collect();
        let hint = if names.is_empty() {
            "add one under `services:`".to_owned()
        } else {
            format!(
                "all services have a profile: enable one with `--profile`; available profiles: {}",
                names.join(", ")
            )
        };
        journal.push(Problem::new(Code::NoServices, place, &Path::Root, "there is no service to deploy").hint(hint));
    }
    environment::read_files(root, source.directory, source.reader, environment, journal);
    let mounted_paths = relative::replace(root, source.directory, source.reader, journal);
    consistency::check(root, &project.disabled, journal);
    schema::check::check_support(root, journal);
    let unnamed = project.name.as_ref().map(|name| lower::build::name_images(root, name)).unwrap_or_default();
    let absolute = |path: &str| paths::join(source.directory, path);
    let context = lower::Context {
        directory: source.directory,
        read_file: &|path| source.reader.read(&absolute(path)).map_err(|error| error.to_string()),
        read_bytes: &|path| source.reader.read_bytes(&absolute(path)).map_err(|error| error.to_string()),
        variable: &|name| environment.get(name).map(str::to_owned),
    };
    let named_by_directory = name::is_of_directory(source, environment, root);
    let builds = lower::build::builds(root, &unnamed, &context, journal);
    let (spec, contents) = lower::lower(root, project.name, &mounted_paths, &context, journal)?;
    Some(Parsed { spec, named_by_directory, contents, builds, mounted_paths, warnings: Vec::new() })
}

/// The merged stack files.
struct Project {
    /// The canonical tree, with the services of the enabled profiles.
    root: Node,
    /// `None` if the name is invalid, which is reported in the journal.
    name: Option<stack_model::StackName>,
    /// Services whose profiles are not enabled.
    disabled: BTreeSet<String>,
    /// The profiles of the disabled services.
    profiles: BTreeSet<String>,
}

/// `named` lists the services that were requested by name.
fn load_project(
    source: Source<'_>,
    environment: &Environment,
    interpolate: bool,
    named: &[String],
    journal: &mut Journal,
) -> Option<Project> {
    let texts: Vec<Text> =
        source.files.iter().map(|file| Text { name: file.name.to_owned(), text: file.text.to_owned() }).collect();
    let project_name = name::before_interpolation(source, environment);
    let variables = Variables { environment, weaker: BTreeMap::new(), project_name: project_name.clone() };
    let parents: Vec<String> = source.files.iter().map(|file| paths::clean(file.name)).collect();
    journal.variables_left = !interpolate;
    for (file, values) in environment.incomplete.iter().filter(|_| interpolate) {
        load::report_incomplete(journal, file, values);
    }
    let mut loader = Loader {
        reader: source.reader,
        directory: source.directory,
        interpolate,
        journal,
        spent: load::Usage::default(),
    };
    let mut root = loader.load(&texts, None, &variables, &parents)?;
    if root.as_mapping().is_none_or(indexmap::IndexMap::is_empty) && !journal.has_errors() {
        journal.push(
            Problem::new(Code::NoServices, root.place, &Path::Root, "the file is empty")
                .hint("start with `services:` and indent the services below it"),
        );
        return None;
    }
    schema::check::check_required(&root, journal);
    validate::validate(&root, journal);
    // The name is interpolated even if interpolation is off for the rest of the file.
    let left = root.get("name").and_then(Node::as_text).is_some_and(|name| !interpolate && name.contains('$'));
    let source = Source { name: project_name.as_deref().filter(|_| left).or(source.name), ..source };
    let name = name::stack_name(source, environment, &root, journal);
    if let Some(version) = root.as_mapping().and_then(|top| top.get("version")) {
        let path = Path::Root.key("version");
        journal.push(
            Problem::new(Code::ObsoleteVersion, version.key_place, &path, "`version` is obsolete and is ignored")
                .hint("remove the line"),
        );
    }
    let (disabled, profiles) = choose_profiles(&mut root, source.profiles, named, environment);
    Some(Project { root, name, disabled, profiles })
}

/// Removes the services that have no enabled profile, and returns their names and profiles. A service named on the
/// command line needs no profile.
fn choose_profiles(
    root: &mut Node,
    profiles: &[String],
    named: &[String],
    environment: &Environment,
) -> (BTreeSet<String>, BTreeSet<String>) {
    let more = environment.get("COMPOSE_PROFILES").unwrap_or_default();
    let chosen: Vec<&str> = profiles
        .iter()
        .map(String::as_str)
        .chain(more.split(',').map(str::trim))
        .filter(|name| !name.is_empty())
        .collect();
    let (mut disabled, mut left_out) = (BTreeSet::new(), BTreeSet::new());
    let services = root.as_mapping_mut().and_then(|top| top.get_mut("services"));
    let Some(services) = services.and_then(|entry| entry.node.as_mapping_mut()) else { return (disabled, left_out) };
    services.retain(|name, entry| {
        let profiles = entry.node.get("profiles").and_then(Node::as_sequence).unwrap_or_default();
        let mut own = profiles.iter().filter_map(Node::as_text);
        let enabled = profiles.is_empty()
            || named.contains(name)
            || chosen.contains(&"*")
            || own.any(|profile| chosen.contains(&profile));
        if !enabled {
            disabled.insert(name.clone());
            left_out.extend(profiles.iter().filter_map(Node::as_text).map(str::to_owned));
        }
        enabled
    });
    (disabled, left_out)
}
