//! Pure. The names that no stack owns yet.

use stack_model::StackName;
use stack_model::access::ObjectKind;
use stack_planner::State;
use stack_planner::access::owners::{owner, prefixes};

/// The stacks that may claim a free name: the longest existing one of its [`prefixes`], and longer ones. The first deploy of
/// `shop-eu` builds `shop-eu-web` before that stack exists, and `shop` may belong to another team.
pub(super) fn claimants(state: &State, kind: ObjectKind, name: &str) -> Vec<StackName> {
    let mut all = prefixes(kind, name);
    let existing = all.iter().rposition(|stack| state.stacks.contains_key(stack));
    all.split_off(existing.unwrap_or(0))
}

/// Whether a volume whose name has this start belongs to no stack.
pub(super) fn has_unowned_volume(state: &State, start: &str) -> bool {
    let similar = state
        .inventories
        .values()
        .flat_map(|all| all.range(start.to_owned()..).take_while(|(name, _)| name.starts_with(start)));
    similar.into_iter().any(|(name, _)| owner(state, ObjectKind::Volume, name).is_none())
}
