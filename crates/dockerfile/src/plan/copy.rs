//! Pure. `COPY` and `ADD`.

use std::fmt::Write as _;

use stack_oci::Digest;

use super::builder::{Inputs, MAIN_CONTEXT};
use super::error::PlanError;
use super::git::{is_url, repository, without_password};
use super::stages::Source;
use super::state::{Fault, StagePlan};
use crate::check::Rule;
use crate::expand::Rules;
use crate::graph::{CopySource, CopyStep, Download, File, Step};
use crate::instruction::{Instruction, Transfer};
use crate::paths::{absolute, clean, file_name};

/// The flags and paths with their variables expanded.
struct Expanded {
    sources: Vec<String>,
    destination: String,
    owner: Option<String>,
    mode: Option<String>,
    exclude: Vec<String>,
    checksum: Option<String>,
}

impl StagePlan<'_, '_> {
    pub(super) fn transfer(&mut self, instruction: &Instruction, copy: &Transfer, add: bool) -> Result<(), Fault> {
        let expanded = self.expand_transfer(instruction, copy)?;
        check_flags(copy, &expanded)?;
        let keyword = if add { "ADD" } else { "COPY" };
        let history = history(keyword, copy, &expanded);
        let description = self.describe_source(instruction)?;
        let mut inputs = Inputs::default();
        // User names are resolved through the image's files, so such a copy depends on the image.
        let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        let link = copy.link && expanded.owner.as_ref().is_none_or(|owner| owner.split(':').all(is_number));
        // In a separate layer, `--chmod` would also apply to the destination's parents, such as `/etc`.
        let link = link && expanded.mode.is_none();
        let root = if link { None } else { inputs.add(self.state.root) };
        let from = match &copy.from {
            Some(name) => self.stages.source(self.builder, self.index, name).map_err(|error| Fault::at(name, error))?,
            None => Source::Files(MAIN_CONTEXT.to_owned()),
        };
        let mut sources = Vec::new();
        for source in &expanded.sources {
            let made = self.source(instruction, copy, &expanded, add, source, &from, &description, &mut inputs);
            sources.push(made.map_err(|fault| fault.or_at(source))?);
        }
        for document in &copy.documents {
            let mut content = document.text();
            if document.expand {
                content = self.expand_with(instruction, &content, Rules::heredoc())?.text;
            }
            self.builder.spend(content.len())?;
            // Use only the file name, so that it cannot escape the directory.
            sources.push(CopySource::File(File { name: file_name(&clean(&document.name)).to_owned(), content }));
        }
        let step = CopyStep {
            root,
            sources,
            destination: destination(&self.state.image.config.working_dir, &expanded.destination),
            owner: expanded.owner,
            mode: expanded.mode,
            exclude: expanded.exclude,
        };
        let about = self.about(instruction, description.clone());
        let node = self.builder.add(Step::Copy(step), inputs, about)?;
        self.state.layers.push(node);
        self.state.root = Some(match self.state.root {
            Some(lower) if link => {
                let mut inputs = Inputs::default();
                let lower = inputs.add(Some(lower));
                let Some(upper) = inputs.add(Some(node)) else { return Err(PlanError::TooLarge.into()) };
                let about = self.about(instruction, description.replacen("] ", "] LINK ", 1));
                self.builder.add(Step::Link { lower, upper }, inputs, about)?
            }
            _ => node,
        });
        self.history(format!("{history} # buildkit"), true)
    }

    fn expand_transfer(&mut self, instruction: &Instruction, copy: &Transfer) -> Result<Expanded, Fault> {
        let mut all = |texts: &[String]| {
            texts.iter().map(|text| self.expand(instruction, text)).collect::<Result<Vec<String>, Fault>>()
        };
        let mut one =
            |text: &Option<String>| Ok::<_, Fault>(all(text.as_slice())?.pop().filter(|text| !text.is_empty()));
        let (owner, mode, checksum) = (one(&copy.chown)?, one(&copy.chmod)?, one(&copy.checksum)?);
        Ok(Expanded {
            sources: all(&copy.sources)?,
            exclude: all(&copy.exclude)?,
            destination: self.expand(instruction, &copy.destination)?,
            owner,
            mode,
            checksum,
        })
    }

    #[expect(clippy::too_many_arguments, reason = "the arguments all describe one instruction")]
    fn source(
        &mut self,
        instruction: &Instruction,
        copy: &Transfer,
        expanded: &Expanded,
        add: bool,
        source: &str,
        from: &Source,
        description: &str,
        inputs: &mut Inputs,
    ) -> Result<CopySource, Fault> {
        let repository = repository(source);
        if !add && (repository.is_some() || is_url(source)) {
            return Err(PlanError::CopyUrl { url: without_password(source) }.into());
        }
        if let Some(repository) = repository {
            let wrong = |reason| PlanError::Git { url: without_password(source), reason };
            let mut repository = repository.map_err(wrong)?;
            repository.keep_git_directory = copy.keep_git_dir.unwrap_or(repository.keep_git_directory);
            if let Some(checksum) = &expanded.checksum {
                let valid = checksum.len() >= 7 && checksum.bytes().all(|byte| byte.is_ascii_hexdigit());
                if !valid || repository.checksum.as_ref().is_some_and(|known| known != checksum) {
                    return Err(PlanError::Checksum(checksum.clone()).into());
                }
                repository.checksum = Some(checksum.clone());
            }
            let about = self.about(instruction, description.to_owned());
            let node = self.builder.add(Step::Git(repository), Inputs::default(), about)?;
            let path = "/".to_owned();
            return Ok(CopySource::Files { from: inputs.add(Some(node)), path, keep_parents: None, unpack: false });
        }
        if is_url(source) {
            let path = source.split(['?', '#']).next().unwrap_or_default();
            let path = path.split_once("://").and_then(|(_, rest)| rest.split_once('/')).map_or("", |(_, path)| path);
            let name = Some(file_name(path)).filter(|name| !matches!(*name, "" | "." | ".."));
            let name = name.unwrap_or("__unnamed__").to_owned();
            let checksum = match &expanded.checksum {
                Some(text) => Some(text.parse::<Digest>().map_err(|_| PlanError::Checksum(text.clone()))?),
                None => None,
            };
            let about = self.about(instruction, description.to_owned());
            let download = Download { url: source.to_owned(), name: name.clone(), checksum };
            let node = self.builder.add(Step::Download(download), Inputs::default(), about)?;
            let (path, unpack) = (format!("/{name}"), copy.unpack.unwrap_or_default());
            return Ok(CopySource::Files { from: inputs.add(Some(node)), path, keep_parents: None, unpack });
        }
        if copy.from.is_none() {
            self.check_ignored(instruction, source);
        }
        let (path, keep_parents) = if copy.parents {
            let (parent, pattern) = source.split_once("/./").unwrap_or(("/", source));
            (absolute("/", parent), Some(absolute("/", pattern).trim_start_matches('/').to_owned()))
        } else {
            (absolute("/", source), None)
        };
        let needed = keep_parents.as_ref().map_or_else(|| path.clone(), |pattern| absolute(&path, pattern));
        let node = self.files(from, &needed, instruction.span)?;
        let unpack = copy.unpack.unwrap_or(add);
        Ok(CopySource::Files { from: inputs.add(node), path, keep_parents, unpack })
    }

    fn check_ignored(&mut self, instruction: &Instruction, source: &str) {
        let Some(ignore) = &self.builder.options.ignore else { return };
        let path = clean(source.trim_start_matches('/'));
        // A `!` pattern may re-include a file under an excluded directory.
        let excluded = if path == "." { ignore.excludes_everything() } else { ignore.excludes(&path) };
        if excluded && !ignore.has_exceptions() {
            let message = format!("The .dockerignore file excludes '{source}'");
            self.warn(Rule::CopyIgnoredFile, instruction, message);
        }
    }
}

/// Resolves the destination to an absolute path, keeping a directory's trailing `/`.
fn destination(directory: &str, path: &str) -> String {
    let is_directory = matches!(path, "" | "." | "..") || path.ends_with(['/']) || path.ends_with("/.");
    let path = absolute(directory, path);
    if is_directory && path != "/" { format!("{path}/") } else { path }
}

fn check_flags(copy: &Transfer, expanded: &Expanded) -> Result<(), Fault> {
    if let Some(mode) = expanded.mode.as_ref().filter(|mode| !is_mode(mode)) {
        return Err(Fault::at("--chmod", PlanError::Mode { mode: mode.clone() }));
    }
    let sources = expanded.sources.as_slice();
    let remote = matches!(sources, [source] if is_url(source) || repository(source).is_some());
    if expanded.checksum.is_some() && !(remote && copy.documents.is_empty()) {
        return Err(Fault::at("--checksum", PlanError::ChecksumSource));
    }
    Ok(())
}

/// Accepts octal (`755`, `0644`) and symbolic (`u+x,go-w`) modes.
fn is_mode(mode: &str) -> bool {
    if mode.bytes().all(|byte| byte.is_ascii_digit()) {
        return u32::from_str_radix(mode, 8).is_ok_and(|mode| mode <= 0o7777);
    }
    mode.split(',').all(|change| {
        let rest = change.trim_start_matches(['u', 'g', 'o', 'a']);
        rest.starts_with(['+', '-', '=']) && rest.chars().all(|letter| "+-=rwxXstugo".contains(letter))
    })
}

/// The instruction as shown in the image history, with variables expanded and passwords removed.
fn history(keyword: &str, copy: &Transfer, expanded: &Expanded) -> String {
    let mut text = keyword.to_owned();
    if copy.parents {
        text.push_str(" --parents");
    }
    for (flag, value) in [("chown", &expanded.owner), ("chmod", &expanded.mode)] {
        if let Some(value) = value {
            let _ = write!(text, " --{flag}={value}");
        }
    }
    for source in &expanded.sources {
        let _ = write!(text, " {}", without_password(source));
    }
    for document in &copy.documents {
        let _ = write!(text, " <<{}", document.name);
    }
    let _ = write!(text, " {}", expanded.destination);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_absolute() {
        for (path, expected) in [
            (".", "/app/"),
            ("./", "/app/"),
            ("", "/app/"),
            ("a", "/app/a"),
            ("a/", "/app/a/"),
            ("/", "/"),
            ("/b", "/b"),
            ("/b/.", "/b/"),
            ("..", "/"),
            ("../c", "/c"),
        ] {
            assert_eq!(destination("/app", path), expected, "{path}");
        }
    }

    #[test]
    fn modes_are_octal_or_symbolic() {
        for mode in ["755", "0644", "7777", "u+x", "a=r,u+w", "+x", "go-rwx", "u=g"] {
            assert!(is_mode(mode), "{mode}");
        }
        for mode in ["888", "17777", "x", "u", "rwx", "u+x,", "-"] {
            assert_eq!(is_mode(mode), mode == "-", "{mode}");
        }
    }
}
