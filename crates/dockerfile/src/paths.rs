//! Pure. Paths of images and contexts, which always have `/` between their parts.

pub(crate) use stack_units::path::clean;

/// An absolute path. A relative one begins at `directory`.
pub(crate) fn absolute(directory: &str, path: &str) -> String {
    if path.starts_with('/') { clean(path) } else { clean(&format!("/{directory}/{path}")) }
}

/// The part after the last `/`.
pub(crate) fn file_name(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned() {
        assert_eq!(absolute("/app", "../x/"), "/x");
        assert_eq!(absolute("app", "b"), "/app/b");
        assert_eq!(absolute("/app", "/b"), "/b");
        assert_eq!(file_name("/a/b/"), "b");
    }
}
