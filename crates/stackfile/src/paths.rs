//! Pure. Lexical path operations, without filesystem access.

pub(crate) use stack_units::path::clean;

/// Resolves `path` against `directory`. Absolute paths and paths that start with `~` are unchanged.
pub(crate) fn join(directory: &str, path: &str) -> String {
    if path.starts_with('~') || is_remote(path) {
        return path.to_owned();
    }
    if path.starts_with('/') || directory.is_empty() { clean(path) } else { clean(&format!("{directory}/{path}")) }
}

/// Whether a possibly cleaned path is a remote address: `https://…`, `oci://…`, `git@…`.
pub(crate) fn is_remote(path: &str) -> bool {
    let scheme = path.split_once(":/").is_some_and(|(scheme, _)| {
        scheme.len() > 1 && scheme.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'+')
    });
    scheme || path.starts_with("git@")
}

/// The directory that a file is in.
pub(crate) fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) => "/",
        Some((parent, _)) => parent,
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_and_joined() {
        assert_eq!(join("/srv/app", "./conf"), "/srv/app/conf");
        assert_eq!(join("/srv/app", "/etc"), "/etc");
        assert_eq!(join("", "conf"), "conf");
        assert_eq!(join("/srv", "~/conf"), "~/conf");
        assert!(is_remote("https://example.com/a.yml") && is_remote("oci:/x/y") && is_remote("git@example.com:a.git"));
        assert!(!is_remote("../a.yml") && !is_remote("/a:/b"));
        assert_eq!(parent("/a/b.yml"), "/a");
        assert_eq!(parent("b.yml"), "");
    }
}
