//! Pure. A renamed service is a new one, so it has no canaries.

use stack_model::StackSpec;
use stack_planner::renames::is_alike;

pub(super) fn of_renames(deployed: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let Some(deployed) = deployed else { return Vec::new() };
    let added =
        spec.services.iter().filter(|(name, new)| new.canary.is_some() && !deployed.services.contains_key(*name));
    let warnings = added.filter_map(|(name, new)| {
        let (old, _) =
            deployed.services.iter().find(|(name, old)| !spec.services.contains_key(*name) && is_alike(old, new))?;
        Some(format!("`{name}` replaces `{old}` without canaries: deploy the rename and the new version separately"))
    });
    warnings.collect()
}
