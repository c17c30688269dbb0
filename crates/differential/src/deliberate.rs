//! Pure. The list of deliberate differences from Docker. Every other difference is a fault.

use crate::compare::Difference;

struct Deliberate {
    /// Beginnings of the keys of facts.
    keys: &'static [&'static str],
    /// Gets the text of the case, too. Keep it narrow: it hides faults as well.
    when: fn(&Difference, &str) -> bool,
    reason: &'static str,
}

const LIST: &[Deliberate] = &[
    // Builds. Their keys begin with `build.`, `image.`, `file.`, `run.` and `loaded.`.
    // The grammar avoids one: `COPY --link` into an existing directory. We link, as Docker with the containerd store does; the
    // reference has overlay2, which ignores the flag.
    Deliberate {
        keys: &["image.history"],
        when: |found, _| found.ours.contains("HEALTHCHECK {Test:") && found.docker.contains("HEALTHCHECK &{"),
        reason: "the history of HEALTHCHECK has the text of newer BuildKit; 0.25 prints the retries as a control character",
    },
    Deliberate {
        keys: &["build.step"],
        when: |found, case| found.ours.is_empty() && case.contains("WORKDIR") && adds_epoch(found, case),
        reason: "a new SOURCE_DATE_EPOCH runs no step again, as times change only at the export; Docker has it in the key of WORKDIR",
    },
    Deliberate {
        keys: &["build.step"],
        when: |found, case| {
            let edits_directory = case.lines().any(|line| line.starts_with("  $ ") && line.contains(" dir/"));
            found.ours.is_empty()
                && edits_directory
                && case.lines().any(|line| line.contains("--exclude") && line.contains(" dirlink "))
        },
        reason: "a file that `--exclude` leaves out runs no step again; in Docker it does if the source is a link to a directory",
    },
    // End of builds.

    // Containers.
];

/// Whether an earlier build of the case had no `SOURCE_DATE_EPOCH`, and that of the difference is the first with one.
fn adds_epoch(found: &Difference, case: &str) -> bool {
    let first =
        case.lines().filter(|line| line.contains("$ docker build")).position(|line| line.contains("SOURCE_DATE_EPOCH"));
    first.is_some_and(|index| index > 0 && found.step == format!("build {}", index + 1))
}

/// Why this difference is deliberate, if it is.
pub fn reason(difference: &Difference, case: &str) -> Option<&'static str> {
    let has_key = |entry: &&Deliberate| entry.keys.iter().any(|key| difference.key.starts_with(key));
    LIST.iter().filter(has_key).find(|entry| (entry.when)(difference, case)).map(|entry| entry.reason)
}
