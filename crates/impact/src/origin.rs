//! Pure. Prevents a deploy from replacing a stack of another project with the same folder name.

use stack_model::spec::StackSpec;
use stack_model::{Origin, ServiceName};
use stack_planner::{Rejected, State};

/// Rejects a deploy if the stack is named after its folder, the existing stack came from a different project, and the
/// deploy would remove some of its services.
///
/// # Errors
/// Returns [`Rejected::OtherProject`] with both origins and the affected services.
pub fn check(state: &State, spec: &StackSpec, origin: &Origin) -> Result<(), Rejected> {
    let Some(stack) = state.stacks.get(&spec.name).filter(|stack| !stack.removing) else { return Ok(()) };
    let Some(present) = stack.origin.as_ref().filter(|present| !present.is_same_project(origin)) else { return Ok(()) };
    if !origin.names_stack {
        return Ok(());
    }
    let ends = |name: &&ServiceName| {
        let (Some(old), new) = (stack.spec.services.get(*name), spec.services.get(*name)) else { return false };
        new.is_none_or(|new| repository(&new.container.image.reference) != repository(&old.container.image.reference))
    };
    let services: Vec<ServiceName> = stack.spec.services.keys().filter(ends).cloned().collect();
    if services.is_empty() {
        return Ok(());
    }
    Err(Rejected::OtherProject {
        stack: spec.name.clone(),
        present: Box::new(present.clone()),
        origin: Box::new(origin.clone()),
        services,
    })
}

/// The name of an image without its tag and digest.
fn repository(reference: &str) -> &str {
    let name = reference.split_once('@').map_or(reference, |(name, _digest)| name);
    let tag = name.rfind(':').filter(|colon| !name[*colon..].contains('/'));
    let name = tag.map_or(name, |colon| &name[..colon]);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::repository;

    #[test]
    fn repository_strips_the_tag_and_digest() {
        for (reference, name) in [
            ("nginx", "nginx"),
            ("docker.io/library/nginx:1.27@sha256:00", "nginx"),
            ("registry.example:5000/team/app", "registry.example:5000/team/app"),
            ("registry.example:5000/team/app:2", "registry.example:5000/team/app"),
        ] {
            assert_eq!(repository(reference), name);
        }
    }
}
