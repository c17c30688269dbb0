//! Identifies where a stack's files come from, to distinguish projects that have the same directory name.

use std::fs;
use std::path::{Path, PathBuf};

use stack_model::Origin;

/// The origin of a deploy from `directory`. `names_stack` is true if the stack is named after the directory.
pub fn of(directory: &Path, names_stack: bool) -> Origin {
    let directory = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    let host = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let project = repository(&directory);
    Origin { host, directory: directory.display().to_string(), project, names_stack }
}

/// The repository that a directory is checked out from, and the path within it.
fn repository(directory: &Path) -> Option<String> {
    let top = directory.ancestors().find(|above| above.join(".git").exists())?;
    let config = fs::read_to_string(settings_of(&top.join(".git"))?.join("config")).ok()?;
    let address = address(remote(&config)?)?;
    let within = directory.strip_prefix(top).ok()?;
    Some(format!("{address}#{}", within.display()))
}

/// The commit that is checked out in the repository around `directory`. It is read from the files, because CI images often lack git.
pub fn commit(directory: &Path) -> Option<String> {
    let git = directory.ancestors().map(|above| above.join(".git")).find(|git| git.exists())?;
    let head = fs::read_to_string(private_directory(&git)?.join("HEAD")).ok()?;
    let common = settings_of(&git)?;
    let packed = |name: &str| {
        let all = fs::read_to_string(common.join("packed-refs")).ok()?;
        all.lines()
            .filter_map(|line| line.split_once(' '))
            .find(|(_, other)| *other == name)
            .map(|(id, _)| id.to_owned())
    };
    let id = match head.trim().strip_prefix("ref: ") {
        Some(name) => fs::read_to_string(common.join(name)).ok().or_else(|| packed(name))?,
        None => head,
    };
    let id = id.trim();
    (matches!(id.len(), 40 | 64) && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| id.to_owned())
}

/// The directory with `HEAD`. In linked worktrees and submodules, `.git` is a file that points to it.
fn private_directory(git: &Path) -> Option<PathBuf> {
    if git.is_dir() {
        return Some(git.to_owned());
    }
    let text = fs::read_to_string(git).ok()?;
    Some(git.parent()?.join(text.strip_prefix("gitdir:")?.trim()))
}

/// The directory with git's config and branches, which linked worktrees share.
fn settings_of(git: &Path) -> Option<PathBuf> {
    let place = private_directory(git)?;
    match fs::read_to_string(place.join("commondir")) {
        Ok(common) => Some(place.join(common.trim())),
        Err(_) => Some(place),
    }
}

/// Pure. The URL of the `origin` remote in a git config, or else of the first remote.
fn remote(config: &str) -> Option<&str> {
    let mut remotes: Vec<(&str, &str)> = Vec::new();
    let mut section = "";
    for line in config.lines().map(str::trim) {
        if line.starts_with('[') {
            section = line;
        } else if let Some(name) = section.strip_prefix("[remote \"").and_then(|rest| rest.strip_suffix("\"]"))
            && let Some((key, value)) = line.split_once('=')
            && key.trim().eq_ignore_ascii_case("url")
        {
            remotes.push((name, value.trim()));
        }
    }
    let origin = remotes.iter().find(|(name, _)| *name == "origin");
    origin.or(remotes.first()).map(|(_, url)| *url)
}

/// Pure. Normalizes an HTTPS, SSH or git URL to `HOST/PATH`, without user, password and port. Returns `None` for a
/// local path, which is only meaningful on one machine.
fn address(url: &str) -> Option<String> {
    let (host, path) = match url.split_once("://") {
        Some(("file", _)) => return None,
        Some((_, rest)) => rest.split_once('/')?,
        // scp-style syntax.
        None => url.split_once(':').filter(|(host, _)| !host.contains('/'))?,
    };
    let host = host.rsplit_once('@').map_or(host, |(_user, host)| host);
    let host = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(host, _port)| host);
    let path = path.trim_matches('/');
    let path = path.strip_suffix(".git").unwrap_or(path);
    (!host.is_empty() && !path.is_empty()).then(|| format!("{}/{path}", host.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkouts_of_one_repository_have_one_address() {
        for url in [
            "https://git.example/team/app.git",
            "https://ci-token:secret@Git.example/team/app",
            "ssh://git@git.example:2222/team/app.git/",
            "git@git.example:team/app.git",
        ] {
            assert_eq!(address(url).as_deref(), Some("git.example/team/app"), "{url}");
        }
        for url in ["/srv/git/app.git", "../app.git", "file:///srv/git/app.git", ""] {
            assert_eq!(address(url), None, "{url}");
        }
    }

    #[test]
    fn the_commit_is_read_from_a_detached_head_or_a_loose_or_packed_branch() {
        let place = tempfile::tempdir().expect("a directory");
        let write = |name: &str, text: String| fs::write(place.path().join(".git").join(name), text).expect("written");
        fs::create_dir_all(place.path().join(".git/refs/heads")).expect("made");
        let found = || commit(&place.path().join("deploy"));
        let [one, two, three] = ["1", "2", "3"].map(|digit| digit.repeat(40));
        write("HEAD", format!("{one}\n"));
        assert_eq!(found(), Some(one));
        write("HEAD", "ref: refs/heads/main\n".to_owned());
        assert_eq!(found(), None, "a branch without commits");
        write("packed-refs", format!("# pack-refs with: peeled\n{two} refs/heads/main\n"));
        assert_eq!(found(), Some(two));
        write("refs/heads/main", format!("{three}\n"));
        assert_eq!(found(), Some(three));
    }

    #[test]
    fn a_directory_in_a_checkout_is_identified_by_repository_and_path() {
        let place = tempfile::tempdir().expect("a directory");
        let folder = place.path().join("checkout/deploy/app");
        fs::create_dir_all(&folder).expect("made");
        assert_eq!(of(&folder, true).project, None);

        let git = place.path().join("checkout/.git");
        fs::create_dir(&git).expect("made");
        let config = "[core]\n\tbare = false\n[remote \"fork\"]\n\turl = git@git.example:me/app\n\
                      [remote \"origin\"]\n\turl = https://u:p@git.example/team/app.git\n\tfetch = +refs\n";
        fs::write(git.join("config"), config).expect("written");
        assert_eq!(of(&folder, true).project.as_deref(), Some("git.example/team/app#deploy/app"));

        // A second working tree of the same repository.
        let other = place.path().join("other/deploy/app");
        fs::create_dir_all(&other).expect("made");
        fs::create_dir_all(git.join("worktrees/other")).expect("made");
        fs::write(git.join("worktrees/other/commondir"), "../..\n").expect("written");
        let reported = format!("gitdir: {}\n", git.join("worktrees/other").display());
        fs::write(place.path().join("other/.git"), reported).expect("written");
        assert_eq!(of(&other, true).project, of(&folder, true).project);
    }
}
