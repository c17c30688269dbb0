//! Resolves the destination and owner for `COPY` and `ADD`.

use stack_dockerfile::{CopySource, CopyStep};
use stack_engine::copying::Files;

use crate::fresh::{self, Fresh, Made};
use crate::sources::{Form, Match};

/// Maximum number of symlinks followed while resolving a path. Matches the kernel's limit.
const LINKS: usize = 40;

/// The destination of a step's files.
pub struct Target {
    /// The owner from `--chown`.
    pub owner: Option<(u32, u32)>,
    /// User or group names that do not exist in the image.
    pub unknown: Vec<String>,
    /// The destination directory.
    pub directory: String,
    /// The mode for newly created directories.
    pub mode: u32,
    /// The destination file name, if the destination is a file.
    pub name: Option<String>,
    /// Set if the files can be written directly into a layer.
    pub fresh: Option<Fresh>,
}

/// Resolves the destination of a copy step, given the files matched by all of its sources.
pub fn find(files: Files<'_>, step: &CopyStep, matches: &[Match]) -> Result<Target, String> {
    let destination = resolve(files, &step.destination);
    let (owner, unknown) = step.owner.as_ref().map(|text| owner(files, text)).unzip();
    // The first match decides whether a missing destination becomes a file.
    let is_file = matches.first().is_some_and(|first| first.form == Form::File)
        && !step.destination.ends_with('/')
        && !files.is_directory(&destination);
    if is_file && matches.iter().any(|one| one.form != Form::File) {
        return Err(format!("cannot copy a directory to the file {0}: use `{0}/` for a directory", step.destination));
    }
    let (directory, name) = match destination.rsplit_once('/') {
        Some((above, name)) if is_file => (format!("{above}/"), Some(name.to_owned())),
        _ => (destination, None),
    };
    // Docker creates directories with umask 022 and without special bits.
    let mode =
        step.mode.as_deref().and_then(|mode| u32::from_str_radix(mode, 8).ok()).map_or(0o755, |mode| mode & 0o755);
    let look = |name: Option<&str>| fresh::check_destination(files, &directory, name, Made { owner, mode });
    let fresh = match (step.sources.as_slice(), matches) {
        ([CopySource::Files { .. }], [Match { form: Form::Directory, .. }]) => look(None),
        ([CopySource::Files { .. }], [one @ Match { form: Form::File, .. }]) => {
            name.as_deref().or(std::str::from_utf8(&one.name).ok()).and_then(|name| look(Some(name)))
        }
        _ => None,
    };
    Ok(Target { owner, unknown: unknown.unwrap_or_default(), directory, mode, name, fresh })
}

/// Resolves all symlinks in a path, including dangling ones. A loop is left unresolved for the kernel to reject.
pub fn resolve(files: Files<'_>, path: &str) -> String {
    let mut left: Vec<String> = path.rsplit('/').map(str::to_owned).collect();
    let (mut reached, mut links) = (String::new(), 0);
    while let Some(part) = left.pop() {
        match part.as_str() {
            "" | "." => {}
            ".." => reached.truncate(reached.rfind('/').unwrap_or_default()),
            name => match files.link(&format!("{reached}/{name}")) {
                None => reached = format!("{reached}/{name}"),
                Some(_) if links == LINKS => return path.to_owned(),
                Some(target) => {
                    links += 1;
                    if target.starts_with('/') {
                        reached.clear();
                    }
                    left.extend(target.rsplit('/').map(str::to_owned));
                }
            },
        }
    }
    if reached.is_empty() { "/".to_owned() } else { reached }
}

/// Resolves `USER[:GROUP]` to ids, and returns the names that were not found. As in Docker, an unknown user falls back
/// to root and an unknown group to the user's own group.
pub fn owner(files: Files<'_>, text: &str) -> ((u32, u32), Vec<String>) {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let (mut owner, mut unknown) = ((0, 0), Vec::new());
    if !user.is_empty() {
        match files.owner(user) {
            Ok(found) => owner = found,
            Err(_) => unknown.push(format!("the user `{user}`")),
        }
    }
    if !group.is_empty() {
        match files.owner(&format!("0:{group}")) {
            Ok((_, found)) => owner.1 = found,
            Err(_) => unknown.push(format!("the group `{group}`")),
        }
    }
    (owner, unknown)
}
