//! Where `COPY` and `ADD` put files, and who owns them.

use stack_dockerfile::{CopySource, CopyStep};
use stack_engine::copying::Files;

use crate::fresh::{self, Fresh, Made};
use crate::sources::{Form, Match};

/// The most links that one path may pass through, as in the kernel.
const LINKS: usize = 40;

/// Where the files of a step go.
pub struct Target {
    /// Their owner, with `--chown`.
    pub owner: Option<(u32, u32)>,
    /// The names of the owner that the image does not have.
    pub unknown: Vec<String>,
    /// The directory.
    pub directory: String,
    /// The mode of directories that are made.
    pub mode: u32,
    /// The name of the destination, if it is a file.
    pub name: Option<String>,
    /// The place, if the files can go straight into a layer.
    pub fresh: Option<Fresh>,
}

/// Finds out where the matches of all sources of a step go.
pub fn find(files: Files<'_>, step: &CopyStep, matches: &[Match]) -> Result<Target, String> {
    let destination = resolve(files, &step.destination);
    let (owner, unknown) = step.owner.as_ref().map(|text| owner(files, text)).unzip();
    // The first match decides whether a missing destination becomes a file.
    let is_file = matches.first().is_some_and(|first| first.form == Form::File)
        && !step.destination.ends_with('/')
        && !files.is_directory(&destination);
    if is_file && matches.iter().any(|one| one.form != Form::File) {
        return Err(format!("cannot copy a directory to the file {0}: write `{0}/` for a directory", step.destination));
    }
    let (directory, name) = match destination.rsplit_once('/') {
        Some((above, name)) if is_file => (format!("{above}/"), Some(name.to_owned())),
        _ => (destination, None),
    };
    // Docker makes them with the umask 022, and without special bits.
    let mode =
        step.mode.as_deref().and_then(|mode| u32::from_str_radix(mode, 8).ok()).map_or(0o755, |mode| mode & 0o755);
    let look = |name: Option<&str>| fresh::look(files, &directory, name, Made { owner, mode });
    let fresh = match (step.sources.as_slice(), matches) {
        ([CopySource::Files { .. }], [Match { form: Form::Directory, .. }]) => look(None),
        ([CopySource::Files { .. }], [one @ Match { form: Form::File, .. }]) => {
            name.as_deref().or(std::str::from_utf8(&one.name).ok()).and_then(|name| look(Some(name)))
        }
        _ => None,
    };
    Ok(Target { owner, unknown: unknown.unwrap_or_default(), directory, mode, name, fresh })
}

/// An absolute path without symbolic links, also those whose target is missing. A loop stays as it is, for the kernel to refuse.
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

/// The numbers of `USER[:GROUP]`, and the names that the file system does not have. As in Docker, root takes the place of an
/// unknown user, and the user's own group that of an unknown group.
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
