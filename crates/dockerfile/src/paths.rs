//! Pure. Paths in images and contexts, which always use `/` as the separator.

pub(crate) use stack_units::path::clean;

/// Resolves a path against `directory`.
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
