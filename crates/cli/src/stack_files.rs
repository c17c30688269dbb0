//! Reads stack files for the pure crate `stackfile`, and prints its diagnostics.

mod choose;
mod decode;
mod file_type;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use stack_api::bodies::DeployRequest;
use stack_model::Content;
use stack_stackfile::{
    Build, Diagnostic, Environment, FileError, Files, Found, Severity, Source, SourceFile, dotenv, parse, render_all,
};

pub use self::decode::decode;
use self::decode::{DecodeError, decode_environment};
use crate::arguments::FileArguments;
use crate::failure::{ExitCode, Failure};
use crate::{origin, output};

/// Far larger than any hand-written stack file. Larger files are rejected before they are read into memory.
const MAX_FILE: u64 = 16 * 1024 * 1024;

struct Disk;

impl Files for Disk {
    fn read(&self, path: &str) -> Result<String, FileError> {
        read_text(&with_home(path), decode).map_err(|error| to_file_error(&error))
    }

    fn read_bytes(&self, path: &str) -> Result<Vec<u8>, FileError> {
        let max = u64::try_from(Content::MAX_BYTES).unwrap_or(u64::MAX).saturating_add(1);
        let mut bytes = Vec::new();
        let read = std::fs::File::open(with_home(path)).and_then(|file| file.take(max).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| to_file_error(&error))
    }

    fn look(&self, path: &str) -> Found {
        file_type::look(&with_home(path))
    }
}

/// Expands a leading `~` in a path from a stack file.
pub fn with_home(path: &str) -> PathBuf {
    match path.strip_prefix("~/") {
        Some(rest) => std::env::var_os("HOME").map_or_else(|| PathBuf::from(path), |home| Path::new(&home).join(rest)),
        None => PathBuf::from(path),
    }
}

fn to_file_error(error: &std::io::Error) -> FileError {
    match error.kind() {
        std::io::ErrorKind::NotFound => FileError::NotFound,
        _ => FileError::Other(error.to_string()),
    }
}

fn read_text(path: &Path, decode: fn(Vec<u8>) -> Result<String, DecodeError>) -> std::io::Result<String> {
    let file = std::fs::File::open(path)?;
    let size = file.metadata()?.len();
    if size > MAX_FILE {
        return Err(std::io::Error::other(format!("it is {size} bytes; the limit is {MAX_FILE}")));
    }
    let mut bytes = Vec::new();
    file.take(MAX_FILE).read_to_end(&mut bytes)?;
    decode(bytes).map_err(std::io::Error::other)
}

fn cannot_read(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(ExitCode::StackFile, format!("cannot read {}: {error}", path.display()))
}

/// The contents of the stack files and their environment, not yet parsed.
pub struct Inputs {
    texts: Vec<(String, String)>,
    directory: String,
    environment: Environment,
}

impl Inputs {
    /// Reads the files that the command line or the environment names, or the default ones.
    pub fn read(arguments: &FileArguments) -> Result<Self, Failure> {
        let current = std::env::current_dir()?;
        let given = arguments.project_directory.as_deref().map(std::path::absolute).transpose()?;
        let (mut paths, _name) = arguments.meant();
        let mut variables = Variables::of_process(arguments);
        // Shells set `PWD`, but sudo, cron and CI runners may not. Compose provides it regardless, so do the same.
        variables.process.entry("PWD".to_owned()).or_insert_with(|| current.display().to_string());
        // The first `.env` may select the stack files, whose directory may contain a different `.env`.
        let first = match (&given, paths.first()) {
            (Some(directory), _) => directory.clone(),
            (None, Some(path)) => directory_of(path, &current)?,
            (None, None) => current.clone(),
        };
        variables.read(&first)?;
        let mut origin = "named on the command line";
        if paths.is_empty() {
            paths = choose::named_by(&|name| variables.get(name));
            origin = "named by the variable COMPOSE_FILE";
        }
        if paths.is_empty() {
            paths = default_files(given.as_deref().unwrap_or(&current))?;
            origin = "";
        }
        let directory = match given {
            Some(directory) => directory,
            None => directory_of(paths.first().map_or(Path::new("-"), PathBuf::as_path), &current)?,
        };
        if directory != first {
            variables.read(&directory)?;
        }
        if paths.iter().filter(|path| *path == Path::new("-")).count() > 1 {
            return Err(Failure::new(ExitCode::Usage, "standard input (`-`) can be used for only one stack file"));
        }
        let mut texts = Vec::new();
        for path in &paths {
            let text = if path == Path::new("-") {
                let mut bytes = Vec::new();
                let read = std::io::stdin().lock().take(MAX_FILE).read_to_end(&mut bytes);
                read.and_then(|_| decode(bytes).map_err(std::io::Error::other))
            } else {
                read_text(path, decode)
            };
            let text = text.map_err(|error| {
                let failure = cannot_read(path, &error);
                if origin.is_empty() { failure } else { failure.with_hint(format!("the file is {origin}")) }
            })?;
            texts.push((path.display().to_string(), text));
        }
        let mut environment = Environment::new(variables.process, variables.files);
        environment.incomplete = variables.incomplete;
        Ok(Self { texts, directory: directory.display().to_string(), environment })
    }

    /// The variables available for interpolation.
    pub const fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Runs `work` on the files and their environment.
    pub fn with<T>(&self, arguments: &FileArguments, work: impl FnOnce(Source<'_>, &Environment) -> T) -> T {
        let files: Vec<SourceFile<'_>> = self.texts.iter().map(|(name, text)| SourceFile { name, text }).collect();
        let source = Source {
            files: &files,
            directory: &self.directory,
            name: arguments.meant().1,
            profiles: &arguments.profile,
            reader: &Disk,
        };
        work(source, &self.environment)
    }
}

/// The result of parsing stack files.
pub struct ParsedFiles {
    /// The deploy request, including the origin of the files.
    pub request: DeployRequest,
    /// The images to build.
    pub builds: Vec<Build>,
    /// The paths of relative mounts.
    pub mounted_paths: Vec<stack_stackfile::MountedPath>,
}

/// Reads the files. Warnings and errors are printed.
pub fn read(arguments: &FileArguments) -> Result<ParsedFiles, Failure> {
    let gathered = Inputs::read(arguments)?;
    match gathered.with(arguments, parse) {
        Ok(parsed) => {
            print_diagnostics(&parsed.warnings);
            let origin = origin::of(Path::new(&gathered.directory), parsed.named_by_directory);
            let request = DeployRequest { origin: Some(origin), ..DeployRequest::new(parsed.spec, parsed.contents) };
            Ok(ParsedFiles { request, builds: parsed.builds, mounted_paths: parsed.mounted_paths })
        }
        Err(diagnostics) => {
            print_diagnostics(&diagnostics);
            Err(stack_file_failure(&diagnostics))
        }
    }
}

/// Prints the errors and warnings in human-readable form.
pub fn print_diagnostics(diagnostics: &[Diagnostic]) {
    print_with_notes(&diagnostics.iter().filter(|found| !found.code.is_note()).cloned().collect::<Vec<_>>());
}

pub fn print_with_notes(diagnostics: &[Diagnostic]) {
    if !diagnostics.is_empty() {
        output::progress(render_all(diagnostics).trim_end());
    }
}

/// The failure of a command whose stack file has errors.
pub fn stack_file_failure(diagnostics: &[Diagnostic]) -> Failure {
    let errors = diagnostics.iter().filter(|diagnostic| diagnostic.severity == Severity::Error).count();
    let noun = if errors == 1 { "error" } else { "errors" };
    Failure::new(ExitCode::StackFile, format!("{errors} {noun} in the stack file"))
}

/// The nearest default file in or above a directory, plus its override file.
fn default_files(start: &Path) -> Result<Vec<PathBuf>, Failure> {
    for directory in start.ancestors() {
        let chosen = choose::defaults(&|name| directory.join(name).is_file());
        let Some(file) = chosen.file else { continue };
        if !chosen.passed_over.is_empty() {
            output::progress(&format!("using {file} and ignoring {}", chosen.passed_over.join(", ")));
        }
        return Ok([Some(file), chosen.over].into_iter().flatten().map(|name| directory.join(name)).collect());
    }
    Err(Failure::new(ExitCode::StackFile, "there is no stack file in this directory or any parent")
        .with_hint(format!("specify a file, or create one of {}", choose::DEFAULT_NAMES.join(", "))))
}

/// The absolute base directory for relative paths in the files; the working directory for stdin.
fn directory_of(path: &Path, current: &Path) -> Result<PathBuf, Failure> {
    if path == Path::new("-") {
        return Ok(current.to_owned());
    }
    let path = std::path::absolute(path)?;
    Ok(path.parent().map_or_else(|| PathBuf::from("/"), Path::to_owned))
}

/// The variables that stack files can refer to.
struct Variables {
    /// The process environment, which takes precedence.
    process: BTreeMap<String, String>,
    files: BTreeMap<String, String>,
    incomplete: BTreeMap<String, Vec<dotenv::Incomplete>>,
    /// Files to read instead of `.env`. They must exist.
    named: Option<Vec<PathBuf>>,
    /// Whether to read `.env` if no files are named.
    default: bool,
}

impl Variables {
    fn of_process(arguments: &FileArguments) -> Self {
        let process: BTreeMap<String, String> = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let named = if arguments.env_file.is_empty() {
            choose::environment_files(process.get("COMPOSE_ENV_FILES").map(String::as_str))
        } else {
            arguments.env_file.clone()
        };
        let default = !choose::is_true(process.get("COMPOSE_DISABLE_ENV_FILE").map(String::as_str));
        Self {
            process,
            files: BTreeMap::new(),
            incomplete: BTreeMap::new(),
            named: Some(named).filter(|named| !named.is_empty()),
            default,
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.process.get(name).or_else(|| self.files.get(name)).map(String::as_str)
    }

    /// Reads the named files, or a directory's `.env`. Values from an earlier directory take precedence.
    fn read(&mut self, directory: &Path) -> Result<(), Failure> {
        let (paths, required) = match &self.named {
            Some(named) => (named.clone(), true),
            None if self.default => (vec![directory.join(".env")], false),
            None => return Ok(()),
        };
        let mut read: BTreeMap<String, String> = BTreeMap::new();
        for path in paths {
            let text = match read_text(&path, decode_environment) {
                Ok(text) => text,
                Err(error) if !required && is_absent(&error) => continue,
                Err(error) => return Err(cannot_read_environment(&path, &error)),
            };
            let outside = |name: &str| self.process.get(name).cloned();
            let before = |name: &str| read.get(name).cloned();
            let parsed = dotenv::parse(&text, &outside, &before).map_err(|error| {
                Failure::new(ExitCode::StackFile, format!("{}:{}: {error}", path.display(), error.line()))
                    .with_hint("each line is `NAME=VALUE`; put a value with spaces, `#` or quotes in single quotes")
            })?;
            let in_effect = parsed.incomplete.iter().filter(|value| !self.process.contains_key(&value.name));
            self.incomplete.insert(path.display().to_string(), in_effect.cloned().collect());
            read.extend(parsed.into_variables());
        }
        for (name, value) in read {
            self.files.entry(name).or_insert(value);
        }
        Ok(())
    }
}

/// Whether an error means that there is no `.env` file. A directory named `.env` belongs to another tool and is treated
/// as absent.
fn is_absent(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::IsADirectory)
}

fn cannot_read_environment(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(ExitCode::StackFile, format!("cannot read the environment file {}: {error}", path.display()))
}
