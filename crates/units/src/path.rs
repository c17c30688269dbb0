//! Pure. Lexical operations on paths with `/` as their separator. They do not look at a file system, and so not at symlinks.

/// The shortest equivalent path, like Go's `path.Clean`. An empty path is `.`.
#[must_use]
pub fn clean(path: &str) -> String {
    let is_absolute = path.starts_with('/');
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
            ".." if is_absolute => {}
            _ => parts.push(part),
        }
    }
    match (is_absolute, parts.join("/")) {
        (true, joined) => format!("/{joined}"),
        (false, joined) if joined.is_empty() => ".".to_owned(),
        (false, joined) => joined,
    }
}

/// Like [`clean`], but a relative path begins at the root, so the result never leaves it.
#[must_use]
pub fn clean_from_root(path: &str) -> String {
    clean(&format!("/{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned() {
        for (path, cleaned, from_root) in [
            ("", ".", "/"),
            ("/", "/", "/"),
            ("a//b/./c/", "a/b/c", "/a/b/c"),
            ("a/../..", "..", "/"),
            ("/../a", "/a", "/a"),
            ("../../a", "../../a", "/a"),
        ] {
            assert_eq!((clean(path).as_str(), clean_from_root(path).as_str()), (cleaned, from_root), "{path}");
        }
    }
}
