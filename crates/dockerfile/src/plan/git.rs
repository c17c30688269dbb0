//! Pure. URLs as sources of `ADD`: Git repositories and files.

use crate::check::boolean;
use crate::graph::GitSource;

/// Whether a source is a file URL.
#[must_use]
pub fn is_url(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}

/// Parses a Git source: `git@host:path`, `git://`, `ssh://` or `https://….git`. A ref and a directory may follow `#`,
/// and options may follow `?`. `None` if the source is not a repository.
#[must_use]
pub fn repository(source: &str) -> Option<Result<GitSource, String>> {
    let (address, fragment) = source.split_once('#').map_or((source, None), |(address, rest)| (address, Some(rest)));
    let (remote, query) = address.split_once('?').map_or((address, None), |(remote, rest)| (remote, Some(rest)));
    let scheme = ["git://", "ssh://"].iter().any(|scheme| remote.starts_with(scheme));
    let web = is_url(remote) && remote.ends_with(".git");
    let secure_copy = !remote.contains("://")
        && remote.split_once(':').is_some_and(|(host, path)| {
            host.split_once('@').is_some_and(|(user, host)| !user.is_empty() && !host.is_empty() && !host.contains('/'))
                && !path.is_empty()
        });
    (scheme || web || secure_copy).then(|| read(remote, fragment, query))
}

fn read(remote: &str, fragment: Option<&str>, query: Option<&str>) -> Result<GitSource, String> {
    let mut source = GitSource { remote: remote.to_owned(), submodules: true, ..GitSource::default() };
    if let Some(fragment) = fragment {
        let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
        source.reference = Some(reference.to_owned()).filter(|text| !text.is_empty());
        source.directory = Some(directory.to_owned()).filter(|text| !text.is_empty());
    }
    for option in query.unwrap_or_default().split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let switch = || {
            let value = if value.is_empty() { Some(true) } else { boolean(value) };
            value.ok_or_else(|| format!("`{name}` must be `true` or `false`"))
        };
        let place = match name {
            "submodules" => {
                source.submodules = switch()?;
                continue;
            }
            "keep-git-dir" => {
                source.keep_git_directory = switch()?;
                continue;
            }
            _ if value.is_empty() => return Err(format!("`{name}` needs a value")),
            "ref" | "tag" | "branch" => &mut source.reference,
            "subdir" => &mut source.directory,
            "checksum" | "commit" => &mut source.checksum,
            _ => {
                return Err(format!(
                    "unknown option `{name}`; expected `ref`, `tag`, `branch`, `subdir`, `checksum`, `submodules` \
                     or `keep-git-dir`"
                ));
            }
        };
        let value = match name {
            "tag" if !value.starts_with("refs/tags/") => format!("refs/tags/{value}"),
            "branch" if !value.starts_with("refs/heads/") => format!("refs/heads/{value}"),
            _ => value.to_owned(),
        };
        if place.as_ref().is_some_and(|known| *known != value) {
            return Err(format!("`{name}={value}` contradicts another part of the URL"));
        }
        *place = Some(value);
    }
    if source.reference.is_none() {
        source.reference.clone_from(&source.checksum);
    }
    Ok(source)
}

/// Removes the passwords from all URLs in a string, for step descriptions.
pub(super) fn without_passwords(text: &str) -> String {
    if !text.contains("://") {
        return text.to_owned();
    }
    text.split(' ').map(without_password).collect::<Vec<String>>().join(" ")
}

/// Removes the password from a source URL, for the image history.
pub(super) fn without_password(source: &str) -> String {
    let Some((scheme, rest)) = source.split_once("://") else { return source.to_owned() };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    match rest[..end].rsplit_once('@') {
        Some((user, host)) if user.contains(':') || scheme.starts_with("http") => {
            format!("{scheme}://****@{host}{}", &rest[end..])
        }
        _ => source.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_are_distinguished_from_files_and_paths() {
        for source in ["https://a/b.tar.gz", "a/b", "./a.git", "a:b", "https://a/b", "git@", "github.com/a/b"] {
            assert!(repository(source).is_none(), "{source}");
        }
        let read = |source| repository(source).unwrap();
        let found = read("https://github.com/a/b.git#v1:docs").unwrap();
        assert_eq!((found.reference.as_deref(), found.directory.as_deref()), (Some("v1"), Some("docs")));
        assert_eq!(read("git@github.com:a/b.git").unwrap().remote, "git@github.com:a/b.git");
        let found = read("ssh://git@a/b?tag=v1&submodules=false&keep-git-dir").unwrap();
        assert_eq!(found.reference.as_deref(), Some("refs/tags/v1"));
        assert!(!found.submodules && found.keep_git_directory);
        assert!(read("https://a/b.git?x=1").is_err() && read("https://a/b.git?ref=a#b").is_err());
        assert!(read("https://a/b.git?ref").is_err() && read("https://a/b.git?submodules=x").is_err());
    }

    #[test]
    fn passwords_are_hidden() {
        assert_eq!(without_password("https://me:secret@a/b?c#d"), "https://****@a/b?c#d");
        assert_eq!(without_password("https://token@a/b.git"), "https://****@a/b.git");
        assert_eq!(without_password("ssh://git@a/b"), "ssh://git@a/b");
        assert_eq!(without_password("https://a/b@c"), "https://a/b@c");
        assert_eq!(without_password("a/b"), "a/b");
    }
}
