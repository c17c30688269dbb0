//! Pure. Gates: a new version of a service waits for its dependencies. A gate opens once per version; if a dependency
//! fails later, the service's tasks can still be replaced.

use std::collections::BTreeSet;

use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::spec::ServiceMode;
use stack_model::{Availability, DesiredState, NodeId, Phase, Readiness, ServiceKey, ServiceName, Slot, Task};

use crate::partners::sibling;
use crate::rollout::{HISTORY, desired_slots, is_current, stable};
use crate::schedule::matches_constraints;
use crate::state::{Service, State};
use crate::volumes::reconciliation::is_same_spec;

/// Why the service cannot start tasks yet, or `None` if its dependencies are met.
pub(crate) fn unmet(state: &State, key: &ServiceKey, service: &Service) -> Option<String> {
    if service.rollout.is_paused() {
        return Some("the rollout is paused".to_owned());
    }
    let mut dependencies = service.spec.depends_on.iter();
    dependencies.find_map(|(name, dependency)| {
        let undone = is_undone(state, (key, service), name, *dependency)
            .map(|how| format!("waiting for `{name}`, but it {how}"));
        undone.or_else(|| unmet_dependency(state, (key, service), name, *dependency))
    })
}

/// The services outside a release that a gate waits for, directly or through each other.
pub(crate) fn awaited_outside<'a>(
    state: &'a State,
    gated: (&'a ServiceKey, &'a Service),
    released: &BTreeSet<ServiceName>,
) -> Vec<(&'a ServiceKey, &'a Service)> {
    let (mut found, mut pending) = (Vec::<(&ServiceKey, _)>::new(), vec![gated]);
    while let Some((key, service)) = pending.pop() {
        for (name, dependency) in service.spec.depends_on.iter().filter(|_| service.rollout.is_gated()) {
            let is_new = !released.contains(name) && found.iter().all(|(known, _)| known.service != *name);
            if is_new && unmet_dependency(state, (key, service), name, *dependency).is_some() {
                let other = state.services.get_key_value(&sibling(key, name));
                found.extend(other);
                pending.extend(other);
            }
        }
    }
    found
}

/// Describes a dependency that will never open the gate of a service.
pub(crate) fn undone_dependency(state: &State, key: &ServiceKey, service: &Service) -> Option<String> {
    let mut dependencies = service.spec.depends_on.iter().filter(|_| service.rollout.is_gated());
    dependencies.find_map(|(name, dependency)| {
        let is_removed = !dependency.optional && state.services.get(&sibling(key, name)).is_none_or(|one| one.removing);
        let how = if is_removed { "was removed" } else { is_undone(state, (key, service), name, *dependency)? };
        Some(format!("{} depends on {name}, which {how}", key.service))
    })
}

/// How the version of a dependency that the gate waits for was withdrawn. What runs instead proves nothing about it.
fn is_undone(
    state: &State,
    (key, gated): (&ServiceKey, &Service),
    name: &ServiceName,
    dependency: Dependency,
) -> Option<&'static str> {
    let other = state.services.get(&sibling(key, name)).filter(|other| !other.removing && !dependency.optional)?;
    let stack = state.stacks.get(&key.stack)?;
    let (version, latest) = stack.latest_release()?;
    let is_rolled_back_alone = || {
        let releases = stack.versions.iter().filter_map(|version| Some((version.revision, version.release.as_ref()?)));
        let (revision, last) = releases.rev().find(|(_, release)| release.services.contains(name))?;
        let has_restored_both = |target| {
            // After an earlier rollback of the dependency, the stack has definitions that were never released together.
            let is_mixed = stack.release_at(target).is_some_and(|(_, release)| {
                release.unproven.contains(&key.service) && release.outcome == ReleaseOutcome::Succeeded
            });
            !is_mixed && stack.has_service_as_at(target, &key.service) == Some(true)
        };
        let is_alone = last.kind == ReleaseKind::Rollback && !last.target.is_some_and(has_restored_both);
        // The history may have dropped it.
        let awaited = stack.release_at(gated.version).filter(|(version, _)| version.revision == gated.version);
        let is_awaited = awaited.and_then(|(version, _)| stack.has_service_as_at(version.revision, name));
        Some(is_alone && revision > gated.version && is_awaited != Some(true))
    };
    let (is_later, is_unproven) = (other.version > gated.version, latest.unproven.contains(&key.service));
    let is_withdrawn = if stable::has_lost_its_update(state, &sibling(key, name), other) {
        // Neither a restart nor a later release of this service alone waits for the version that was lost.
        let is_new = gated.rollout.stable().is_some_and(|stable| !is_same_spec(&stable.task_spec, &gated.task_spec));
        (is_later && latest.services.contains(name)) || (is_unproven && (is_later || is_new))
    } else {
        is_rolled_back_alone() == Some(true)
    };
    if is_withdrawn {
        return Some("was rolled back");
    }
    (other.spec.mode.slots() == Some(0) && dependency.condition == DependencyCondition::Completed).then_some(())?;
    // A retry or an edit carries the count of a scaling. Only a stack file or a rollback says that the job is not needed.
    let had_replicas = stack.versions.iter().rev().filter(|one| !one.scaled).find_map(|one| {
        let release = one.release.as_ref();
        let is_pending =
            one.revision == version.revision || release.is_some_and(|it| it.unproven.contains(&key.service));
        let job = one.spec.as_deref().unwrap_or(&stack.spec).services.get(name).filter(|_| is_pending);
        let is_stated = release.is_some_and(|it| {
            matches!(it.kind, ReleaseKind::Deploy | ReleaseKind::Rollback) && it.services.contains(name)
        });
        let has_replicas = job.is_some_and(|job| job.mode.slots() != Some(0));
        (has_replicas || job.is_none() || is_stated).then_some(has_replicas)
    });
    (is_unproven || had_replicas == Some(true)).then_some("was scaled to 0")
}

fn unmet_dependency(
    state: &State,
    (key, gated): (&ServiceKey, &Service),
    name: &ServiceName,
    dependency: Dependency,
) -> Option<String> {
    let other = ServiceKey { stack: key.stack.clone(), service: name.clone() };
    let waiting = |for_what: &str| Some(format!("waiting for `{name}` {for_what}"));
    let Some(service) = state.services.get(&other).filter(|service| !service.removing) else {
        return if dependency.optional { None } else { waiting("to be deployed") };
    };
    if service.stopped {
        // The rollback of an atomic release does not start it.
        let is_exempt = dependency.optional
            || (gated.rollout.is_requested_rollback() && dependency.condition != DependencyCondition::Completed);
        return if is_exempt { None } else { waiting("to be restarted") };
    }
    // A rollback or a restart needs nothing of an earlier update, which may never end.
    let is_known = gated.rollout.is_requested_rollback()
        || gated.rollout.stable().is_some_and(|stable| is_same_spec(&stable.task_spec, &gated.task_spec));
    let is_stuck = service.version < gated.version && (service.rollout.is_gated() || service.rollout.is_halted());
    let serves = |task: &Task| task.is_active() && has_reached(state, task, dependency.condition);
    if is_known && is_stuck && state.tasks_of(&other).any(serves) {
        return None;
    }
    let slots = desired_slots(state, &other, service).into_iter().filter(|slot| !is_away(state, *slot));
    let reached = |slot: Slot| {
        let mut tasks = state.tasks_in(&other, slot).filter(|task| is_current(service, task));
        tasks.any(|task| has_reached(state, task, dependency.condition))
    };
    // The loss or drain of a host does not undo the failure of a job there.
    let has_failed_on_host = |task: &&Task| {
        (dependency.condition, task.desired, task.status.phase)
            == (DependencyCondition::Completed, DesiredState::Running, Phase::Failed)
            && matches!(task.slot, Slot::Node(node) if state.nodes.contains_key(&node))
            && is_current(service, task)
            && !is_known
    };
    let failed_slots = state.tasks_of(&other).filter(has_failed_on_host).map(|task| task.slot);
    let missing = slots.chain(failed_slots).filter(|slot| !reached(*slot)).collect::<Vec<_>>();
    if missing.is_empty() && !service.rollout.is_gated() && !service.rollout.has_canaries() {
        return None;
    }
    let failed = service.rollout.has_failed() || missing.iter().any(|slot| has_failed(state, &other, service, *slot));
    if failed && dependency.optional {
        return None;
    }
    let for_what = match dependency.condition {
        DependencyCondition::Started => "to be started",
        DependencyCondition::Healthy => "to be ready",
        DependencyCondition::Completed => "to exit with code 0",
    };
    if failed { waiting(&format!("{for_what}, but it has failed")) } else { waiting(for_what) }
}

/// Why a global service has to wait on one host. A global job runs there after the gate has opened if the host was away, or is new.
pub(crate) fn unmet_on_host(state: &State, key: &ServiceKey, service: &Service, node: NodeId) -> Option<String> {
    let host = state.nodes.get(&node).filter(|host| host.availability == Availability::Active)?;
    service.spec.depends_on.iter().find_map(|(name, dependency)| {
        let other = sibling(key, name);
        let job = state.services.get(&other).filter(|job| job.spec.mode == ServiceMode::GlobalJob)?;
        let is_required = dependency.condition == DependencyCondition::Completed && !dependency.optional;
        if !is_required || job.removing || job.runs.is_some() || !matches_constraints(host, &job.spec) {
            return None;
        }
        let slot = Slot::Node(node);
        if job.is_idle() {
            // A full history may have lost its success.
            let has_run = state.tasks_in(&other, slot).any(|task| task.status.phase == Phase::Complete)
                || state.tasks_in(&other, slot).count() >= HISTORY;
            let verb = if job.stopped { "start" } else { "restart" };
            return (!has_run).then(|| format!("`{name}` has never completed on {}: stack {verb} {other}", host.name));
        }
        let is_done = |task: &Task| {
            has_reached(state, task, dependency.condition) && (is_current(job, task) || job.version > service.version)
        };
        let result = if has_failed(state, &other, job, slot) { ", but it has failed" } else { "" };
        (!state.tasks_in(&other, slot).any(is_done))
            .then(|| format!("waiting for `{name}` to exit with code 0 on {}{result}", host.name))
    })
}

/// Whether a global slot's node is down. The gate does not wait for such a slot, because its task starts when the node
/// returns.
fn is_away(state: &State, slot: Slot) -> bool {
    let Slot::Node(node) = slot else { return false };
    state.nodes.get(&node).is_none_or(|node| node.readiness == Readiness::Down)
}

pub(crate) fn has_reached(state: &State, task: &Task, condition: DependencyCondition) -> bool {
    // The task of a sidecar that has completed lasts as long as that of its partner.
    let is_done_sidecar = task.spec.container.sidecar.is_some()
        && task.status.ready
        && task.status.pid.is_none()
        && task.status.exit_code == Some(0);
    let ended_well = (task.status.phase == Phase::Complete || is_done_sidecar) && task.desired == DesiredState::Running;
    match condition {
        DependencyCondition::Started => ended_well || (task.is_active() && task.status.phase >= Phase::Running),
        DependencyCondition::Healthy => {
            let reachable = state.nodes.get(&task.node).is_some_and(|node| node.readiness == Readiness::Ready);
            task.is_active() && task.status.ready && reachable
        }
        DependencyCondition::Completed => ended_well,
    }
}

/// Whether the slot's last task failed and no replacement is pending.
fn has_failed(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> bool {
    let tasks = state.tasks_in(key, slot).filter(|task| is_current(service, task));
    let last = tasks.max_by_key(|task| (task.revision, task.id));
    last.is_some_and(|task| matches!(task.status.phase, Phase::Failed | Phase::Rejected))
}
