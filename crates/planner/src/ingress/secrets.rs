//! Pure. The secrets of routes that a release has removed, and that stay for its old tasks. No release carries their updates.

use stack_model::{ContentId, StackName, StackSpec};

use crate::state::State;

/// The name in the cluster of a stack's secret, if it is external.
pub(crate) fn external_name<'a>(spec: &'a StackSpec, key: &'a str) -> Option<&'a str> {
    spec.secrets.get(key).filter(|file| file.external).map(|file| file.name.as_deref().unwrap_or(key))
}

/// [`external_name`] in the last version of a stack that declares the key.
#[must_use]
pub fn last_external_name<'a>(state: &'a State, stack: &StackName, key: &'a str) -> Option<&'a str> {
    let stack = state.stacks.get(stack)?;
    let mut versions = stack.versions.iter().flat_map(|version| &version.spec).chain([&stack.spec]);
    external_name(versions.rfind(|spec| spec.secrets.contains_key(key))?, key)
}

/// The present content of such a secret.
#[must_use]
pub fn newest(state: &State, stack: &StackName, key: &str) -> Option<ContentId> {
    Some(state.secrets.get(last_external_name(state, stack, key)?)?.content.clone())
}
