//! Pure. Orders a stack's builds. A Dockerfile can reference another service's image, a dependency that is not visible
//! in the stack file.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{Reference, ServiceName};
use stack_stackfile::{Build, NamedSource};

use crate::failure::{ExitCode, Failure};

/// Expands an image name to its fully qualified form: `app` becomes `docker.io/library/app:latest`.
pub fn full_name(name: &str) -> String {
    name.parse::<Reference>().map_or_else(|_| name.to_owned(), |reference| reference.to_string())
}

fn names(build: &Build) -> impl Iterator<Item = String> {
    std::iter::once(&build.image).chain(&build.tags).map(|name| full_name(name))
}

/// Turns each use of another build's image into a `service:` context, and sorts builds after their dependencies.
/// `bases` returns the full names of the images in a Dockerfile.
pub fn sorted(mut left: Vec<Build>, bases: impl Fn(&Build) -> BTreeSet<String>) -> Result<Vec<Build>, Failure> {
    let makers: BTreeMap<String, ServiceName> =
        left.iter().flat_map(|build| names(build).map(|name| (name, build.service.clone()))).collect();
    for build in &mut left {
        let own: BTreeSet<String> = names(build).collect();
        let maker = |name: &str| makers.get(name).filter(|_| !own.contains(name)).cloned().map(NamedSource::Service);
        for source in build.contexts.values_mut() {
            if let NamedSource::Image(name) = source
                && let Some(service) = maker(&full_name(name))
            {
                *source = service;
            }
        }
        for name in bases(build) {
            build.contexts.extend(maker(&name).map(|service| (name, service)));
        }
    }
    let mut sorted = Vec::new();
    while !left.is_empty() {
        let is_left = |source: &NamedSource| matches!(source, NamedSource::Service(needed) if left.iter().any(|other| other.service == *needed));
        let Some(next) = left.iter().position(|build| !build.contexts.values().any(is_left)) else {
            let services: Vec<&str> = left.iter().map(|build| build.service.as_str()).collect();
            let text = format!("the builds of {} depend on each other's images", services.join(", "));
            return Err(Failure::new(ExitCode::Failed, text)
                .with_hint("change a `FROM` line, or the `image` that it refers to"));
        };
        sorted.push(left.remove(next));
    }
    Ok(sorted)
}
