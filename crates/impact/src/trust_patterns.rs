//! Pure. Validates the repository patterns of a rule for signed images.

use stack_model::Reference;
use stack_planner::images::trust::repository;

/// Rejects a pattern that can match no image. Also rejects one that matches only some tags, since the same image could
/// then be run by digest.
///
/// # Errors
/// Returns the reason and a suggested fix.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    let repository = repository(pattern);
    // `*` can stand for a part of a name, of a port, or for several components.
    let is_possible = |filler: &&str| repository.replace('*', filler).parse::<Reference>().is_ok();
    if !["a", "1", "/a", "1/a"].iter().any(is_possible) {
        return Err(format!("`{pattern}` cannot match any image: use a repository pattern such as `team/*`"));
    }
    if !matches!(&pattern[repository.len()..], "" | ":*" | "@*") {
        return Err(format!(
            "`{pattern}` has a tag or digest, but a rule covers whole repositories: use `{repository}`"
        ));
    }
    if !pattern.contains(['/', '*']) && repository.contains('.') {
        return Err(format!(
            "`{pattern}` looks like a registry: use `{pattern}/*`, or `library/{pattern}` for an image"
        ));
    }
    Ok(())
}
