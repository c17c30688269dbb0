//! Pure. Selects the stack files from environment variables and default file names when the command line specifies
//! none.

use std::path::PathBuf;

/// Default stack file names, in order of preference. The search starts in the working directory and moves up.
pub const DEFAULT_NAMES: [&str; 6] =
    ["stack.yaml", "stack.yml", "compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// Override files merged over a default file in the same directory, in order of preference.
const OVER_STACK: [&str; 2] = ["stack.override.yaml", "stack.override.yml"];
/// Compose override file names. As in Docker Compose, they are searched for regardless of the default file's name.
const OVER_COMPOSE: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];

/// The files of one directory that are used when none is specified.
#[derive(Debug, PartialEq, Eq)]
pub struct Defaults {
    /// The stack file, if there is one.
    pub file: Option<&'static str>,
    /// The override file.
    pub over: Option<&'static str>,
    /// Other candidates that were ignored.
    pub passed_over: Vec<&'static str>,
}

/// `exists` reports whether the directory contains a file with the given name.
pub fn defaults(exists: &dyn Fn(&str) -> bool) -> Defaults {
    let mut found = DEFAULT_NAMES.into_iter().filter(|name| exists(name));
    let Some(file) = found.next() else { return Defaults { file: None, over: None, passed_over: Vec::new() } };
    let mut passed_over: Vec<&str> = found.collect();
    let over: &[&str] = if file.starts_with("stack.") { &OVER_STACK } else { &OVER_COMPOSE };
    let mut over = over.iter().copied().filter(|name| exists(name));
    let first = over.next();
    passed_over.extend(over);
    Defaults { file: Some(file), over: first, passed_over }
}

/// The files in COMPOSE_FILE, relative to the working directory.
pub fn named_by<'v>(variable: &dyn Fn(&str) -> Option<&'v str>) -> Vec<PathBuf> {
    let separator = variable("COMPOSE_PATH_SEPARATOR").filter(|separator| !separator.is_empty()).unwrap_or(":");
    let files = variable("COMPOSE_FILE").unwrap_or_default();
    files.split(separator).filter(|path| !path.is_empty()).map(PathBuf::from).collect()
}

/// The comma-separated files in COMPOSE_ENV_FILES.
pub fn environment_files(variable: Option<&str>) -> Vec<PathBuf> {
    let files = variable.unwrap_or_default().split(',').map(str::trim);
    files.filter(|path| !path.is_empty()).map(PathBuf::from).collect()
}

/// Parses a boolean environment variable.
pub fn is_true(variable: Option<&str>) -> bool {
    matches!(variable, Some("1" | "t" | "T" | "true" | "True" | "TRUE"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_default_name_wins_and_is_overridden_by_a_file_of_its_family() {
        let chosen = |names: &'static [&'static str]| defaults(&|name| names.contains(&name));
        let file = |file, over, passed_over| Defaults { file, over, passed_over };
        assert_eq!(chosen(&["x.yml"]), file(None, None, vec![]));
        assert_eq!(chosen(&["compose.yml"]), file(Some("compose.yml"), None, vec![]));
        assert_eq!(
            chosen(&["docker-compose.yml", "compose.yaml", "compose.override.yaml", "docker-compose.override.yml"]),
            file(
                Some("compose.yaml"),
                Some("compose.override.yaml"),
                vec!["docker-compose.yml", "docker-compose.override.yml"]
            )
        );
        assert_eq!(
            chosen(&["stack.yml", "compose.override.yml", "stack.override.yml"]),
            file(Some("stack.yml"), Some("stack.override.yml"), vec![])
        );
        assert_eq!(chosen(&["compose.override.yml"]), file(None, None, vec![]));
    }

    #[test]
    fn variables_name_files() {
        let named = |values: &'static [(&'static str, &'static str)]| {
            named_by(&|name| values.iter().find(|(key, _)| *key == name).map(|(_, value)| *value))
        };
        let paths = |paths: &[&str]| paths.iter().map(PathBuf::from).collect::<Vec<_>>();
        assert_eq!(named(&[]), paths(&[]));
        assert_eq!(named(&[("COMPOSE_FILE", "a.yml:/b/c.yml")]), paths(&["a.yml", "/b/c.yml"]));
        assert_eq!(named(&[("COMPOSE_FILE", "a.yml;b:c"), ("COMPOSE_PATH_SEPARATOR", ";")]), paths(&["a.yml", "b:c"]));
        assert_eq!(environment_files(Some("a.env, b.env,")), paths(&["a.env", "b.env"]));
        assert!(is_true(Some("TRUE")) && !is_true(Some("0")) && !is_true(None));
    }
}
