//! Pure. Merges some services of a stack file into the deployed stack.

use std::collections::{BTreeMap, BTreeSet};

use stack_api::ErrorCode;
use stack_model::spec::ServiceSpec;
use stack_model::{FileKind, ServiceName, StackSpec};

use super::Failure;

/// The named services and their `pre_start` steps in any of the specs.
pub(super) fn with_steps<'a>(
    names: &BTreeSet<ServiceName>,
    specs: impl IntoIterator<Item = &'a StackSpec>,
) -> BTreeSet<ServiceName> {
    let is_named = |owner: &str| names.iter().any(|name| name.as_str() == owner);
    let all = specs.into_iter().flat_map(|spec| &spec.services);
    let steps = all.filter(|(_, service)| service.pre_start_of().is_some_and(is_named)).map(|(name, _)| name);
    steps.chain(names).cloned().collect()
}

/// Returns `deployed` with the services in `scope`, and the resources that they use, taken from `file`.
///
/// # Errors
/// Fails if the result would change a service outside the scope, or lacks a dependency.
pub(super) fn merge(
    deployed: &StackSpec,
    file: &StackSpec,
    scope: &BTreeSet<ServiceName>,
) -> Result<StackSpec, Failure> {
    let mut merged = deployed.clone();
    merged.services.retain(|name, _| !scope.contains(name));
    let others = merged.services.clone();
    let chosen: BTreeMap<_, _> = file.services.clone().into_iter().filter(|(name, _)| scope.contains(name)).collect();
    let users = Users { chosen: &chosen, others: &others };
    users.take("network", &file.networks, &mut merged.networks, ServiceSpec::uses_network)?;
    users.take("volume", &file.volumes, &mut merged.volumes, ServiceSpec::mounts_volume)?;
    for kind in [FileKind::Secret, FileKind::Config] {
        let mut files = file.files(kind).clone();
        // The cluster determines the content of external files.
        for (key, external) in files.iter_mut().filter(|(_, file)| file.external) {
            external.content = deployed.files(kind).get(key).and_then(|file| file.content.clone());
        }
        users
            .take(kind.as_str(), &files, merged.files_mut(kind), |service, key| file.needs_file(service, kind, key))?;
    }
    merged.services.extend(chosen.clone());
    for (name, service) in &chosen {
        let mut required = service.depends_on.iter().filter(|(_, dependency)| !dependency.optional);
        if let Some((missing, _)) = required.find(|(other, _)| !merged.services.contains_key(*other)) {
            let message = format!("`{name}` depends on `{missing}`, which is not deployed");
            return Err(Failure::new(ErrorCode::Unprocessable, message).with_hint(format!("add `--service {missing}`")));
        }
    }
    Ok(merged)
}

struct Users<'a> {
    chosen: &'a BTreeMap<ServiceName, ServiceSpec>,
    others: &'a BTreeMap<ServiceName, ServiceSpec>,
}

impl Users<'_> {
    /// Copies the resources of one kind that the chosen services use.
    fn take<Resource: Clone + PartialEq>(
        &self,
        kind: &str,
        from: &BTreeMap<String, Resource>,
        into: &mut BTreeMap<String, Resource>,
        uses: impl Fn(&ServiceSpec, &str) -> bool,
    ) -> Result<(), Failure> {
        for (key, resource) in from.iter().filter(|(key, _)| self.chosen.values().any(|service| uses(service, key))) {
            let is_changed = into.insert(key.clone(), resource.clone()).is_some_and(|old| old != *resource);
            if let Some((other, _)) = self.others.iter().find(|(_, service)| is_changed && uses(service, key)) {
                let message = format!("{kind} `{key}` has changed, and `{other}` uses it too");
                let hint = format!("add `--service {other}`, or deploy the whole stack");
                return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn stack(version: &str, internal: bool) -> StackSpec {
        let service =
            |networks| json!({"container": {"image": {"reference": version}}, "mode": "global", "networks": networks});
        let services = json!({"web": service(json!({"back": {}})), "db": service(json!({"back": {}})), "mail": service(json!({}))});
        let spec = json!({"name": "app", "services": services, "networks": {"back": {"internal": internal}}});
        serde_json::from_value(spec).unwrap()
    }

    fn scope(names: &[&str]) -> BTreeSet<ServiceName> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn other_services_keep_their_definitions() {
        let merged = merge(&stack("v1", false), &stack("v2", true), &scope(&["mail"])).unwrap();
        let images: Vec<&str> =
            merged.services.values().map(|service| service.container.image.reference.as_str()).collect();
        assert_eq!((images, merged.networks["back"].internal), (vec!["v1", "v2", "v1"], false));
    }

    #[test]
    fn a_shared_resource_changes_only_with_all_its_users() {
        let (deployed, file) = (stack("v1", false), stack("v2", true));
        let failure = merge(&deployed, &file, &scope(&["web"])).unwrap_err();
        assert_eq!(failure.0.message, "network `back` has changed, and `db` uses it too");
        assert!(merge(&deployed, &file, &scope(&["web", "db"])).unwrap().networks["back"].internal);
    }
}
