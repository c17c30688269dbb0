//! Pure. Finds what `docker stack deploy` would reject in otherwise valid files.
//!
//! Docker's loader still reads the obsolete key `version`: it accepts only 3 to 3.13, and requires the same version in
//! every file (docker/cli, `cli/compose/schema` and `cli/compose/loader`).

use crate::code::Code;
use crate::diagnostic::{Diagnostic, Journal, Path, Position, Problem};
use crate::source::SourceFile;
use crate::tree::{Node, read};

/// Docker supports versions up to 3.13.
const LATEST_MINOR: u32 = 13;

/// Checks the files' versions for `docker stack deploy`. Parse errors are reported elsewhere.
#[must_use]
pub fn docker_stack(files: &[SourceFile<'_>]) -> Vec<Diagnostic> {
    let mut journal = Journal::default();
    let mut first: Option<(String, &str)> = None;
    for file in files {
        let number = journal.add_file(file.name, file.text, true);
        // Discard parse diagnostics here; the main parse reports them.
        let mut discarded = Journal::default();
        let Some(documents) = read::read(file.text, number, &mut discarded) else { continue };
        let Some((version, place)) = documents.first().and_then(version) else { continue };
        let path = Path::Root.key("version");
        if !is_known(&version) {
            journal.push(
                Problem::new(
                    Code::DockerStackVersion,
                    place,
                    &path,
                    format!("`docker stack` does not accept version `{version}`"),
                )
                .hint(format!("use `version: \"3.{LATEST_MINOR}\"`, or remove the line: it is ignored here")),
            );
        } else if let Some((other, name)) = &first
            && *other != version
        {
            journal.push(
                Problem::new(
                    Code::DockerStackVersions,
                    place,
                    &path,
                    format!("`docker stack` cannot combine version `{version}` with version `{other}` of {name}"),
                )
                .hint("use the same version in every file"),
            );
        }
        first.get_or_insert((version, file.name));
    }
    journal.finish()
}

/// The version as written, and its location.
fn version(document: &Node) -> Option<(String, Position)> {
    let node = document.get("version")?;
    let text = node.scalar_text()?;
    Some((text, node.place))
}

fn is_known(version: &str) -> bool {
    match version.split_once('.') {
        None => version == "3",
        Some(("3", minor)) => minor.parse().is_ok_and(|minor: u32| minor <= LATEST_MINOR),
        Some(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::is_known;

    #[test]
    fn versions_supported_by_docker_are_accepted() {
        for known in ["3", "3.0", "3.8", "3.13"] {
            assert!(is_known(known), "{known}");
        }
        for unknown in ["", "1.0", "2", "2.1", "3.14", "3.x", "4", "12345"] {
            assert!(!is_known(unknown), "{unknown}");
        }
    }
}
