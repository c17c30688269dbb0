//! Pure. A renamed service has no old tasks that could serve during its migration.

use stack_model::lifecycle::DependencyCondition;
use stack_model::{Reference, ServiceSpec, StackSpec};

pub(super) fn of_renames(deployed: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let Some(deployed) = deployed else { return Vec::new() };
    let image =
        |service: &ServiceSpec| service.container.image.reference.parse().ok().map(|image: Reference| image.name());
    let added = spec.services.iter().filter(|(name, new)| !deployed.services.contains_key(*name) && !new.mode.is_job());
    let warnings = added.filter_map(|(name, new)| {
        let (job, _) = new.depends_on.iter().find(|(_, one)| one.condition == DependencyCondition::Completed && !one.optional)?;
        let mut removed = deployed.services.iter().filter(|(name, _)| !spec.services.contains_key(*name));
        let (old, _) = removed.find(|(_, old)| !old.mode.is_job() && image(old) == image(new))?;
        Some(format!("`{old}` stops at once, and `{name}` starts only after `{job}` has succeeded: if that fails, neither runs until a rollback"))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_renamed_service_with_a_migration_is_warned_about() {
        let stack = |name: &str, condition: DependencyCondition| {
            let service = json!({"container": {"image": {"reference": "shop:1"}}, "mode": "global"});
            let mut spec: StackSpec =
                serde_json::from_value(json!({"name": "app", "services": {name: service}})).unwrap();
            let dependency = stack_model::lifecycle::Dependency { condition, ..Default::default() };
            spec.services
                .values_mut()
                .for_each(|one| one.depends_on.extend([("migrate".parse().unwrap(), dependency)]));
            spec
        };
        let count = |name, condition| of_renames(Some(&stack("web", condition)), &stack(name, condition)).len();
        assert_eq!(count("app", DependencyCondition::Completed), 1);
        assert_eq!(count("web", DependencyCondition::Completed) + count("app", DependencyCondition::Started), 0);
    }
}
