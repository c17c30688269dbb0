//! Pure. Recognizes builds recorded with version 1 cache keys. Images from such builds can be stale, so they are reused
//! only if the Dockerfile cannot produce a stale image. Reusing them lets the services keep their tasks across a
//! cluster upgrade.

use std::collections::{BTreeMap, BTreeSet};

use stack_api::builds::{BuildContext, BuildImageRequest};
use stack_dockerfile::{Command, Dockerfile};
use stack_model::Digest;

const EPOCH: &str = "SOURCE_DATE_EPOCH";

/// The build identity that the cluster stored for a request.
pub fn identity(request: &BuildImageRequest) -> Digest {
    let decisive = BuildImageRequest {
        names: Vec::new(),
        no_cache: false,
        no_cache_stages: BTreeSet::new(),
        pull: false,
        secrets: BTreeMap::new(),
        ssh: BTreeSet::new(),
        cache_from: Vec::new(),
        cache_to: Vec::new(),
        credentials: BTreeMap::new(),
        ..request.clone()
    };
    // Strings, numbers and string maps always serialize to JSON.
    Digest::of(&serde_json::to_vec(&decisive).unwrap_or_default())
}

/// If the image cannot be stale, returns its base image digest and the number of history entries that the Dockerfile
/// adds. An image with more entries than that ran `ONBUILD` instructions, whose effects are unknown.
pub fn trusted(request: &BuildImageRequest) -> Option<(&str, usize)> {
    let dockerfile = Dockerfile::parse(&request.dockerfile.content.0).ok()?;
    let (name, BuildContext::Image { reference }) = request.contexts.first_key_value()? else { return None };
    // The identity covers the base image only if the request pins it.
    let is_pinned = *name == super::build_order::full_name(&dockerfile.stages.first()?.base);
    let (_, base) = reference.split_once('@').filter(|_| is_pinned && !request.arguments.contains_key(EPOCH))?;
    Some((base, safe_instructions(&dockerfile)?))
}

/// Returns the number of instructions, or `None` if any of them depends on file timestamps, an earlier command, a
/// download, or the number of matched files.
fn safe_instructions(dockerfile: &Dockerfile) -> Option<usize> {
    let ([stage], []) = (dockerfile.stages.as_slice(), dockerfile.arguments.as_slice()) else { return None };
    let (mut has_run, mut has_copied) = (false, false);
    for instruction in &stage.instructions {
        let is_safe = if let Command::Run(run) = &instruction.command {
            let is_plain_cache = |mount: &String| {
                mount.starts_with("type=cache,") && !mount.to_ascii_lowercase().contains("from=") && !has_copied
            };
            !std::mem::replace(&mut has_run, true) && run.mounts.iter().all(is_plain_cache)
        } else if let Command::Copy(copy) = &instruction.command {
            has_copied = true;
            let is_single = matches!(copy.sources.as_slice(), [one] if !one.contains(['*', '?', '[', '$']));
            copy.from.is_none() && !copy.link && (is_single || copy.destination.ends_with('/'))
        } else {
            !matches!(instruction.command, Command::Add(_) | Command::Onbuild(_))
        };
        if !is_safe {
            return None;
        }
    }
    Some(stage.instructions.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_simple_dockerfiles_are_trusted() {
        for (text, expected) in [
            ("RUN --mount=type=cache,target=/c make\nCOPY a /b\nCMD x", Some(3)),
            ("COPY * /b/\nRUN make", Some(2)),
            ("RUN echo 1\nRUN make", None),
            ("COPY . /\nRUN --mount=type=cache,target=/c make", None),
            ("RUN --mount=type=cache,target=/c,from=x make", None),
            ("COPY *.jar app.jar", None),
            ("COPY --link a /etc/", None),
            ("ADD https://example.invalid/a /", None),
            ("FROM other", None),
        ] {
            let dockerfile = Dockerfile::parse(format!("FROM base\n{text}").as_bytes()).expect("valid");
            assert_eq!(safe_instructions(&dockerfile), expected, "{text}");
        }
    }
}
