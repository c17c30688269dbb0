//! Pure. Selects the release that a rollback restores. The target travels in the command, so these rules need no protocol gate.
//!
//! Scaling is no release, and so never a target. A release that failed or was undone is restored only if the user names it,
//! or if it has recovered and its successor is undone.

mod candidates;
pub mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::node::PROTOCOL_0_4;
use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::{ServiceName, ServiceSpec, StackSpec};

use self::candidates::{History, Released};
use crate::release::Release;
use crate::release::history::{Version, definition, is_same_service, with_counts_of};
use crate::release::overlay::Overlay;
use crate::state::{Stack, State};

/// What is to be undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// `stack rollback STACK`.
    Stack,
    /// `stack rollback STACK/SERVICE`.
    Service(&'a ServiceName),
    /// Only the latest release: an abort, or the failure of an atomic one.
    Latest,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    Restore(Target),
    /// A rollback has already restored this revision, or is restoring it.
    Repeated(u64),
    /// This is the last good release, but it has a service that was rolled back by itself. An older one would undo much more.
    Ambiguous(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    pub revision: u64,
    /// The counts that were set by scaling.
    pub replicas: BTreeMap<ServiceName, u32>,
    /// Replaces the services that had failed before the revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlay: Option<Overlay>,
}

impl Target {
    /// `None` if the revision has left the history.
    #[must_use]
    pub fn spec(&self, stack: &Stack) -> Option<StackSpec> {
        let mut spec = stack.spec_at(self.revision)?.clone();
        if let Some(overlay) = &self.overlay {
            spec = overlay.apply(stack, spec)?;
        }
        for (name, service) in &mut spec.services {
            let name = service.container.sidecar.as_ref().map_or(name, |sidecar| &sidecar.partner);
            service.mode =
                self.replicas.get(name).and_then(|count| service.mode.with_slots(*count)).unwrap_or(service.mode);
        }
        Some(spec)
    }
}

impl Stack {
    /// The revision of the last release that replaced tasks newer than a restored backup. The versions before it may not suit
    /// the data, so a rollback restores one only if the user names it.
    #[must_use]
    pub fn rollback_limit(&self) -> Option<u64> {
        let follows_restore = |version: &&Version| version.release.as_ref().is_some_and(|one| one.follows_restore);
        self.versions.iter().rfind(follows_restore).map(|version| version.revision)
    }

    /// The revision of the scaling that a service has its count from. Later releases may have carried it.
    pub(crate) fn scaled_at(&self, name: &ServiceName) -> Option<u64> {
        let mode = |version: &Version| Some(version.spec.as_ref().unwrap_or(&self.spec).services.get(name)?.mode);
        let mut pairs = self.versions.iter().rev().zip(self.versions.iter().rev().skip(1));
        let (change, _) = pairs.find(|(later, earlier)| mode(later) != mode(earlier))?;
        change.scaled.then_some(change.revision)
    }

    /// Whether no deploy of a service has replaced its scaling with the count of a file.
    fn is_scaled(&self, name: &ServiceName) -> bool {
        let deploys = |one: &Release| one.kind == ReleaseKind::Deploy && one.services.contains(name);
        let deployed = self.versions.iter().rfind(|version| version.release.as_ref().is_some_and(deploys));
        self.scaled_at(name) > deployed.map(|version| version.revision)
    }

    /// The count that a service had before it was scaled to 0, if a version has merely inherited that 0.
    #[must_use]
    pub fn count_before_scaling(&self, revision: u64, name: &ServiceName) -> Option<u32> {
        let (mut newest, mut is_inherited) = (revision, false);
        for version in self.versions.iter().rev() {
            if version.revision > newest {
                continue;
            }
            let count = version.spec.as_ref().unwrap_or(&self.spec).services.get(name)?.mode.slots()?;
            let release = version.release.as_ref();
            if count > 0 || release.is_some_and(|one| one.kind == ReleaseKind::Deploy && one.services.contains(name)) {
                return (is_inherited && count > 0).then_some(count);
            }
            let restored = release.and_then(|release| release.target);
            (newest, is_inherited) = (restored.unwrap_or(newest), version.scaled || restored.is_some());
        }
        None
    }
}

fn with_definitions(stack: &Stack) -> Stack {
    let mut stack = stack.clone();
    let earlier = stack.versions.iter_mut().filter_map(|version| version.spec.as_mut());
    earlier.chain([&mut stack.spec]).for_each(|spec| *spec = definition(spec));
    stack
}

/// Marks the definitions that have succeeded with 0 replicas, if they have failed in a later release with more, or if they have
/// never had any and would get those of a scaling. A rollback to such a one is marked too.
fn mark_untried(stack: &mut Stack) {
    let spec_of = |version: &Version| version.spec.clone().unwrap_or_else(|| stack.spec.clone());
    let all: Vec<_> = stack.versions.iter().map(|version| (version.clone(), spec_of(version))).collect();
    let count = |spec: &StackSpec, name: &ServiceName| spec.services.get(name)?.mode.slots();
    let Some(released) = stack.latest_release().map(|(version, _)| spec_of(version)) else { return };
    let is_scaled = |name| count(&stack.spec, name) > Some(0) && count(&stack.spec, name) != count(&released, name);
    let mut disproved = BTreeSet::new();
    for (version, (_, own)) in stack.versions.iter_mut().zip(&all) {
        let Some(release) = &mut version.release else { continue };
        for name in own.services.keys().filter(|name| count(own, name) == Some(0)) {
            let mut alike = all.iter().filter(|(_, spec)| is_same_service(&with_counts_of(own, spec), spec, name));
            let disproves = |one: &Release| {
                one.failed_service.as_ref() == Some(name)
                    || (one.outcome == ReleaseOutcome::Succeeded && one.unproven.contains(name))
            };
            let mut later = alike.clone().filter(|(later, _)| later.revision > version.revision);
            let has_failed = later.any(|(later, _)| later.release.as_ref().is_some_and(disproves));
            if has_failed && release.kind != ReleaseKind::Rollback && release.services.contains(name) {
                disproved.insert((version.revision, name));
            }
            if disproved.contains(&(release.target.unwrap_or(version.revision), name))
                || (is_scaled(name) && !alike.any(|(_, spec)| count(spec, name) > Some(0)))
            {
                release.unproven.insert(name.clone());
            }
        }
    }
}

/// `None` if no earlier release is fit.
#[must_use]
pub fn choose(stack: &Stack, scope: Scope<'_>) -> Option<Choice> {
    let mut stack = with_definitions(stack);
    // An abort returns to what was before its release, even to that.
    if scope != Scope::Latest {
        mark_untried(&mut stack);
    }
    let stack = &stack;
    let history = History::new(stack, scope)?;
    let rollback = history.last_rollback();
    if let Some((_, restored)) = rollback.filter(|(rollback, restored)| history.is_complete(rollback, *restored)) {
        return Some(Choice::Repeated(restored));
    }
    // A rollback that has failed is tried again, rather than one to an even older release.
    let may_be_current = scope == Scope::Latest || rollback.is_some_and(|(rollback, _)| rollback.has_failed());
    let limit = stack.rollback_limit();
    let candidates = || {
        history.all.iter().skip(1).filter(|one| {
            let has_service = !matches!(scope, Scope::Service(name) if !one.spec.services.contains_key(name));
            Some(one.revision) >= limit
                && has_service
                && (may_be_current || !history.is_current(one))
                && !history.was_undone(one)
        })
    };
    let proven = candidates().find(|one| history.is_proven(one));
    let found =
        proven.or_else(|| candidates().find(|one| one.record.is_some_and(|record| history.may_work(record))))?;
    // After a rollback, such a release may be the current one, and only its failed services are left to undo.
    let beside_failures = history.all.iter().skip(1).filter(|one| {
        one.revision > found.revision
            && history.may_be_base(one)
            && !matches!(scope, Scope::Service(_))
            && (may_be_current || rollback.is_some() || !history.latest.has_succeeded() || !history.is_current(one))
            && !history.was_undone(one)
    });
    let is_present = |target: &Target| {
        let latest = history.latest.spec;
        target.overlay.is_some() && target.spec(stack).is_some_and(|spec| with_counts_of(&spec, latest) == *latest)
    };
    let is_repeated = |target: &Target| {
        rollback.filter(|(_, restored)| *restored == target.revision && !history.latest.has_failed()).is_some_and(
            |(rollback, restored)| {
                is_present(target) || (scope == Scope::Latest && history.is_whole(&rollback, restored))
            },
        )
    };
    let mut targets = beside_failures.clone().filter_map(|one| overlaid(stack, &history, one, &history.failures(one)));
    let target = targets.find(|target| may_be_current || !is_present(target) || is_repeated(target));
    let whole = Target { revision: found.revision, replicas: replicas(stack, &history, found), overlay: None };
    // If nothing is left of the later release, its revision would mislead.
    let target = target.filter(|one| is_repeated(one) || one.spec(stack) != whole.spec(stack)).unwrap_or(whole);
    if is_repeated(&target) {
        return Some(Choice::Repeated(target.revision));
    }
    let passed_over = history.passed_over(beside_failures.map(|one| one.revision).fold(found.revision, u64::max));
    Some(passed_over.filter(|_| scope == Scope::Stack).map_or(Choice::Restore(target), Choice::Ambiguous))
}

fn overlaid(
    stack: &Stack,
    history: &History<'_>,
    release: &Released<'_>,
    failed: &BTreeSet<ServiceName>,
) -> Option<Target> {
    let overlay = Overlay::new(stack, release.revision, failed)?;
    let mut counts = replicas(stack, history, release);
    for (name, revision) in &overlay.services {
        let source = history.all.iter().find(|one| one.revision == *revision)?;
        counts.remove(name);
        counts.extend(replicas(stack, history, source).remove_entry(name));
    }
    Some(Target { revision: release.revision, replicas: counts, overlay: Some(overlay) })
}

/// Scaling since the latest deploy of a service stays, except to 0. Otherwise a service gets the count that it last had in the target.
fn replicas(stack: &Stack, history: &History<'_>, target: &Released<'_>) -> BTreeMap<ServiceName, u32> {
    let latest = &history.latest;
    let next = stack.versions.iter().find(|version| version.revision > target.revision);
    let scaled = next.filter(|next| next.scaled).and_then(|next| next.spec.as_deref());
    let scaled = scaled.filter(|scaled| with_counts_of(target.spec, scaled) == **scaled);
    let count = |(name, old): (&ServiceName, &ServiceSpec)| {
        // With other storage, ports or placement rules, the old definition may not work with that count.
        let fits = |new: &&ServiceSpec| {
            (&new.container.mounts, &new.ports, &new.networks, &new.placement)
                == (&old.container.mounts, &old.ports, &old.networks, &old.placement)
        };
        let is_scaled = |new: &&ServiceSpec| {
            stack.is_scaled(name) || latest.spec.services.get(name).is_some_and(|released| released.mode != new.mode)
        };
        let positive = |service: &ServiceSpec| service.mode.slots().filter(|count| *count > 0);
        let present = stack.spec.services.get(name).filter(is_scaled).filter(fits).and_then(positive);
        // A release or a scaling has ended that maintenance window. Only an abort returns to it.
        let has_replicas = |spec: &StackSpec| spec.services.get(name).and_then(positive).is_some();
        let has_returned = history.scope != Scope::Latest && (has_replicas(latest.spec) || has_replicas(&stack.spec));
        let former = || scaled?.services.get(name)?.mode.slots().filter(|count| *count > 0 || !has_returned);
        let count = present
            .or_else(former)
            .or_else(|| stack.count_before_scaling(target.revision, name).filter(|_| has_returned))?;
        (old.mode.slots()? != count).then(|| (name.clone(), count))
    };
    target.spec.services.iter().filter_map(count).collect()
}

/// The target for [`Scope::Latest`], if all controllers can read it.
pub fn of_latest(state: &State, stack: &Stack) -> Option<Target> {
    match choose(stack, Scope::Latest).filter(|_| state.controllers_support(PROTOCOL_0_4))? {
        Choice::Restore(target) => Some(target),
        Choice::Repeated(_) | Choice::Ambiguous(_) => None,
    }
}

/// The failure of a partial release is no reason to undo the other services of the one that it has superseded.
fn beside_superseded(stack: &Stack, failed: &ServiceName) -> Option<Target> {
    let history = History::new(stack, Scope::Latest)?;
    let (Release { services, inherited, .. }, superseded) = (history.latest.record?, history.all.get(1)?);
    if inherited.contains(failed) || !inherited.iter().any(|name| stack.spec.services.contains_key(name)) {
        return None;
    }
    let unproven = &superseded.record?.unproven & &(services - inherited);
    overlaid(stack, &history, superseded, &unproven).filter(|target| Some(target.revision) >= stack.rollback_limit())
}

/// The target after the failure of an atomic release. A user who has scaled a service to 0 does not expect it back.
pub(crate) fn of_failed(state: &State, stack: &Stack, failed: Option<&ServiceName>) -> Option<Target> {
    let mut target = failed.and_then(|failed| beside_superseded(stack, failed)).or_else(|| of_latest(state, stack))?;
    let released = stack.spec_at(stack.latest_release()?.0.revision)?;
    let is_scaled_away = |name: &&ServiceName| {
        let is_zero = |spec: &StackSpec| spec.services.get(*name).map(|service| service.mode.slots() == Some(0));
        (is_zero(released), is_zero(&stack.spec)) == (Some(false), Some(true))
    };
    target.replicas.extend(stack.spec.services.keys().filter(is_scaled_away).map(|name| (name.clone(), 0)));
    Some(target)
}

/// What an abort or a failed atomic release restores, given the target in its command.
#[must_use]
pub fn effective_target(state: &State, stack: &Stack, given: Option<Target>) -> Option<Target> {
    if state.controllers_support(PROTOCOL_0_4) {
        return given;
    }
    let (version, latest) = stack.latest_release()?;
    super::replay::target(stack, version.revision, latest)
}

impl Release {
    pub(crate) fn is_good(&self) -> bool {
        self.outcome == ReleaseOutcome::Succeeded && self.unproven.is_empty()
    }
}
