//! Pure. How `apply` chose the target of a rollback in release 0.3. It replays the logs of that release, so nothing here may change.

use crate::release::Release;
use crate::release::rollback::Target;
use crate::state::Stack;

pub(crate) fn last_successful(stack: &Stack) -> Option<u64> {
    let differing =
        stack.versions.iter().filter(|version| version.spec.as_ref().is_some_and(|spec| *spec != stack.spec));
    differing
        .map(|version| version.revision)
        .rfind(|revision| stack.release_at(*revision).is_none_or(|(_, one)| one.is_good()))
}

pub(crate) fn target(stack: &Stack, revision: u64, latest: &Release) -> Option<Target> {
    let is_good =
        |revision: &u64| stack.release_at(*revision).is_none_or(|(_, one)| one.unproven.is_disjoint(&latest.services));
    let before = stack.versions.iter().map(|version| version.revision).rfind(|other| *other < revision);
    Some(Target {
        revision: before.filter(is_good).or_else(|| last_successful(stack))?,
        replicas: Default::default(),
        overlay: None,
    })
}
