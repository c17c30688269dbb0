//! Pure. The commands that start, steer and end releases.

use std::collections::BTreeSet;

use stack_model::node::PROTOCOL_0_4;
use stack_model::release::{ReleaseKind, ReleaseOutcome, RolloutAction, StackLock, file_update_message};
use stack_model::{
    Content, ContentId, Contents, DesiredState, FileKind, Phase, ServiceKey, ServiceName, StackName, StackSpec, Task,
    TaskSpec,
};

use super::stacks::{Deploy, put_stack, services_of};
use super::{Applied, Entry, adoption, changed, stamps, unchanged};
use crate::apply::secrets;
use crate::rejected::Rejected;
use crate::release::ReleaseOptions;
use crate::release::history::is_same_service;
use crate::release::rollback::{Target, effective_target};
use crate::rollout::status::{self, status_of};
use crate::rollout::verdict::{self, Verdict};
use crate::rollout::{is_current, stable};
use crate::state::{Service, Stack, State};
use crate::volumes::reconciliation;

fn find<'a>(state: &'a State, name: &StackName) -> Result<&'a Stack, Rejected> {
    state.stacks.get(name).filter(|stack| !stack.removing).ok_or_else(|| Rejected::UnknownStack { stack: name.clone() })
}

pub(super) fn check_unlocked(state: &State, name: &StackName) -> Result<(), Rejected> {
    let lock = state.stacks.get(name).and_then(|stack| stack.lock.clone());
    lock.map_or(Ok(()), |lock| Err(Rejected::Locked { stack: name.clone(), lock: Box::new(lock) }))
}

pub(super) fn set_lock(
    state: &mut State,
    name: &StackName,
    reason: Option<String>,
    entry: &Entry,
) -> Result<Applied, Rejected> {
    if find(state, name)?.lock.is_none() && reason.is_none() {
        return Ok(unchanged(state));
    }
    if reason.is_some() {
        // Two operators must not both believe that they hold the lock.
        check_unlocked(state, name)?;
    }
    let lock = reason.map(|reason| StackLock { by: entry.by.clone(), reason, since: state.time });
    if let Some(stack) = state.stacks.get_mut(name) {
        stack.lock = lock;
    }
    Ok(changed(state))
}

/// Applies a user's change of a stack. A lock permits only scaling.
pub(super) fn release(state: &mut State, deploy: Deploy, entry: &Entry) -> Result<Applied, Rejected> {
    let (name, mut scope) = (deploy.spec.name.clone(), deploy.services.clone());
    scope.iter_mut().for_each(|scope| crate::rollout::sidecars::extend_scope(state, &deploy.spec, scope));
    if !state.stacks.get(&name).is_some_and(|stack| stack.lock.is_some() && deploy.only_scales(&stack.spec)) {
        check_unlocked(state, &name)?;
    }
    check_skipped_jobs(state, &deploy)?;
    let is_forced = deploy.options.force;
    let applied = put_stack(state, deploy, entry)?;
    let in_scope =
        |key: &ServiceKey| key.stack == name && scope.as_ref().is_none_or(|names| names.contains(&key.service));
    let released = adoption::release(state, is_forced, |task| in_scope(&task.service));
    Ok(Applied { changed: applied.changed || released, ..applied })
}

/// Rejects a rollback that would start a version without a job that never completed for it.
fn check_skipped_jobs(state: &State, deploy: &Deploy) -> Result<(), Rejected> {
    let Deploy { spec, services, options, .. } = deploy;
    let Some(target) = options.target.filter(|_| !options.run_jobs) else { return Ok(()) };
    let release = state.stacks.get(&spec.name).and_then(|stack| stack.release_at(target));
    let failed = release.map(|(_, release)| release).filter(|release| release.outcome.is_failure());
    let is_skipped =
        |name: &&ServiceName| spec.runs_once(name) && services.as_ref().is_none_or(|all| all.contains(*name));
    let Some(job) = failed.and_then(|release| release.unproven.iter().find(is_skipped)) else { return Ok(()) };
    Err(Rejected::NotPossible {
        action: format!("roll back stack `{}`", spec.name),
        reason: format!("job `{job}` is not known to have completed in release {target}; add `--run-jobs` to run it"),
    })
}

/// Applies the options of a new release to one of its services.
pub(super) fn prepare_service(state: &mut State, key: &ServiceKey, stack: &StackSpec, options: &ReleaseOptions) {
    let Some(service) = state.services.get(key).filter(|service| !service.removing) else { return };
    let (is_new, is_rollback) = (service.version == state.revision, options.kind == ReleaseKind::Rollback);
    let has_failed = || {
        service.rollout.is_gated()
            || verdict::failed_tasks(state, key, service, &status_of(state, key, service)).is_some()
    };
    // An old migration may reject the newer schema, or undo it.
    let is_skipped = is_rollback && !options.run_jobs && stack.runs_once(&key.service) && (is_new || has_failed());
    let is_resumed = options.resume && (service.rollout.has_failed() || options.kind == ReleaseKind::Retry);
    let is_failed = |task: &&Task| {
        let is_crashing = is_resumed && task.is_active() && !task.status.ready && task.status.restarts > 0;
        is_current(service, task)
            && (is_crashing || task.status.phase == Phase::Rejected || status::has_failed(state, service, task))
    };
    // The failures of an earlier attempt at the same spec would keep their slots from getting new tasks.
    let failed: Vec<_> =
        state.tasks_of(key).filter(|_| is_new || is_resumed).filter(is_failed).map(|task| task.id).collect();
    for id in failed {
        state.tasks.get_mut(&id).into_iter().for_each(|task| task.desired = DesiredState::Stopped);
    }
    let Some(service) = state.services.get_mut(key) else { return };
    service.rollout.release(is_rollback && is_new);
    if is_skipped {
        service.rollout.skip();
    } else if is_resumed && service.rollout.has_failed() {
        service.rollout.restart(Some(state.time));
    }
}

/// Applies the leader's verdict, unless the release has ended in the meantime.
pub(super) fn decide(
    state: &mut State,
    name: &StackName,
    revision: u64,
    mut verdict: Verdict,
    target: Option<Target>,
) -> bool {
    let found = state.stacks.get(name).and_then(Stack::release_in_progress);
    let Some((version, release)) = found.filter(|(version, _)| version.revision == revision) else { return false };
    if release.atomic && verdict.outcome.is_failure() {
        let entry = Entry {
            by: version.by.clone(),
            request: version.request.clone(),
            ..Entry::new(state.revision, state.time)
        };
        let is_stopped = |(_, service): &(_, &Service)| service.stopped && state.controllers_support(PROTOCOL_0_4);
        let stopped: Vec<ServiceKey> = state.services_of(name).filter(is_stopped).map(|(key, _)| key.clone()).collect();
        let Err(rejected) = roll_back(state, name, verdict.clone(), target, &entry) else {
            // Only a user starts a service.
            for key in &stopped {
                state.services.get_mut(key).into_iter().for_each(|service| service.stopped = true);
            }
            return true;
        };
        verdict.reason = verdict.reason.map(|reason| format!("{reason}; {rejected}"));
    }
    let release = state.stacks.get_mut(name).and_then(Stack::release_in_progress_mut);
    release.map(|release| release.end(verdict, state.time)).is_some()
}

/// Ends the release in progress, if any, and restores the target. Changes nothing if that is not possible.
fn roll_back(
    state: &mut State,
    name: &StackName,
    verdict: Verdict,
    target: Option<Target>,
    entry: &Entry,
) -> Result<Applied, Rejected> {
    let stack = find(state, name)?;
    let reject =
        |reason: &str| Rejected::NotPossible { action: format!("roll back stack `{name}`"), reason: reason.to_owned() };
    let (_, latest) = stack.latest_release().ok_or_else(|| reject("it has no release"))?;
    let target = effective_target(state, stack, target);
    let found = target.and_then(|target| Some((target.spec(stack)?, target)));
    let (spec, target) = found.ok_or_else(|| match stack.rollback_limit() {
        Some(_) => reject("the version that ran before is newer than the restored backup; deploy its files"),
        None => reject("no earlier release has succeeded"),
    })?;
    // Its other services go on with their rollouts.
    let is_superseded =
        stack.release_at(target.revision).is_some_and(|(_, one)| one.outcome == ReleaseOutcome::Superseded);
    let undone = latest.services.iter().filter(|name| !(is_superseded && latest.inherited.contains(*name)));
    let all = spec.services.keys().chain(stack.spec.services.keys());
    let services = all.filter(|name| !is_same_service(&spec, &stack.spec, name)).chain(undone).cloned().collect();
    let options = ReleaseOptions {
        kind: ReleaseKind::Rollback,
        target: Some(target.revision),
        retry: true,
        ..ReleaseOptions::default()
    };
    let deploy = Deploy { spec, expected_revision: None, contents: Contents::new(), services: Some(services), options };
    let mut next = state.clone();
    if let Some(release) = next.stacks.get_mut(name).and_then(Stack::release_in_progress_mut) {
        release.end(Verdict { outcome: ReleaseOutcome::RolledBack, ..verdict }, state.time);
        release.successor = Some(state.revision);
    }
    put_stack(&mut next, deploy, entry)?;
    *state = next;
    Ok(changed(state))
}

pub(super) fn control_rollout(
    state: &mut State,
    name: &StackName,
    (action, target): (RolloutAction, Option<Target>),
    expected: Option<u64>,
    entry: &Entry,
) -> Result<Applied, Rejected> {
    let stack = find(state, name)?;
    let verb = match action {
        RolloutAction::Pause => "pause",
        RolloutAction::Resume => "resume",
        RolloutAction::Promote => "promote",
        RolloutAction::Abort => "abort",
    };
    let reject =
        |reason: String| Err(Rejected::NotPossible { action: format!("{verb} the rollout of `{name}`"), reason });
    let latest = stack.latest_release();
    if let Some(expected) = expected.filter(|expected| latest.is_none_or(|(version, _)| version.revision != *expected))
    {
        return reject(format!("{expected} is not its latest release"));
    }
    let select = |is_meant: &dyn Fn(&ServiceKey, &Service) -> bool| -> Vec<ServiceKey> {
        let is_selected =
            |key: &&ServiceKey| state.services.get(*key).is_some_and(|one| !one.removing && is_meant(key, one));
        services_of(state, name).filter(is_selected).cloned().collect()
    };
    let is_unproven = |name: &ServiceName| latest.is_some_and(|(_, release)| release.unproven.contains(name));
    let (keys, change): (_, fn(&mut Service)) = match action {
        RolloutAction::Pause => {
            (select(&|_, service| service.rollout.is_unfinished()), |service| service.rollout.set_paused(true))
        }
        RolloutAction::Resume => {
            let paused = select(&|_, service| service.rollout.is_paused());
            let failed = select(&|key, service| service.rollout.has_failed() || is_unproven(&key.service));
            if stack.release_in_progress().is_none() && !failed.is_empty() {
                let services = Some(failed.into_iter().chain(paused).map(|key| key.service).collect());
                let options = ReleaseOptions { kind: ReleaseKind::Retry, resume: true, ..ReleaseOptions::default() };
                let spec = StackSpec::clone(&stack.spec);
                return release(
                    state,
                    Deploy { spec, expected_revision: None, contents: Contents::new(), services, options },
                    entry,
                );
            }
            (paused, |service| service.rollout.set_paused(false))
        }
        RolloutAction::Promote => {
            let has_canaries = |service: &Service| service.rollout.has_canaries() && !service.rollout.is_gated();
            // No release would judge the rollout, so a later rollback would skip its version.
            let failed = select(&|key, service| has_canaries(service) && is_unproven(&key.service));
            if let Some(key) = failed.first().filter(|_| state.controllers_support(PROTOCOL_0_4)) {
                return reject(format!(
                    "the release of {} has failed; run `stack rollout resume {name} --detach` first",
                    key.service
                ));
            }
            if state.controllers_support(PROTOCOL_0_4) {
                let promoted = select(&|_, service| has_canaries(service));
                promoted.iter().try_for_each(|key| reconciliation::check_defined(state, key))?;
            }
            let unready =
                select(&|key, service| has_canaries(service) && !stable::awaits_promotion(state, key, service));
            if let Some(key) = unready.first() {
                return reject(format!("the canaries of {} are not ready", key.service));
            }
            (select(&|_, service| has_canaries(service)), |service| service.rollout.set_canaries(false))
        }
        RolloutAction::Abort => {
            let is_unfinished = |release: &crate::release::Release| release.outcome != ReleaseOutcome::Succeeded;
            let Some((_, release)) = latest.filter(|(_, release)| is_unfinished(release)) else {
                let earlier = latest.and_then(|(_, release)| release.unproven.first());
                return reject(match earlier {
                    Some(service) => format!(
                        "its latest release has succeeded; `stack rollback {name}/{service}` undoes the failed one of {service}"
                    ),
                    None if latest.is_some_and(|(_, release)| release.kind == ReleaseKind::Rollback) => {
                        format!(
                            "its latest release has succeeded, and is a rollback; `stack rollback {name}` restores any other services, and `--to` undoes it"
                        )
                    }
                    None => format!("its latest release has succeeded; `stack rollback {name}` undoes it"),
                });
            };
            let reason = Some(format!("aborted by {}", entry.by.as_deref().unwrap_or("an operator")));
            let unproven = release.services.clone();
            return roll_back(
                state,
                name,
                Verdict { outcome: ReleaseOutcome::RolledBack, reason, failed_service: None, unproven },
                target,
                entry,
            );
        }
    };
    if keys.is_empty() {
        return reject(match action {
            RolloutAction::Promote => "no service has canaries".to_owned(),
            RolloutAction::Resume => "it is neither paused nor failed".to_owned(),
            RolloutAction::Pause | RolloutAction::Abort => "no service is being updated".to_owned(),
        });
    }
    for key in &keys {
        state.services.get_mut(key).into_iter().for_each(change);
    }
    Ok(changed(state))
}

/// Replaces the content of an external file, and releases the services that mount it. Either all their stacks change or none.
pub(super) fn update_file(
    state: &mut State,
    (kind, name): (FileKind, &str),
    id: ContentId,
    content: Content,
    entry: &Entry,
) -> Result<Applied, Rejected> {
    let mut next = state.clone();
    let stamp = stamps::present(state);
    let file = next.files_mut(kind).get_mut(name);
    let file = file.ok_or_else(|| Rejected::UnknownStoredFile { kind, name: name.to_owned() })?;
    if file.content != id {
        (file.content, file.stamp) = (id.clone(), stamp);
    }
    next.contents.insert(id.clone(), content);
    for stack in secrets::users(state, kind, name).filter_map(|stack| find(state, stack).ok()) {
        let is_outdated = |service: &Service| {
            let is_for_route = |key: &String| {
                let file = stack.spec.secrets.get(key).filter(|file| file.external && kind == FileKind::Secret);
                file.is_some_and(|file| file.name.as_ref().unwrap_or(key) == name && file.content.as_ref() != Some(&id))
            };
            service.task_spec.files.iter().any(|file| file.kind == kind && file.name == name && file.content != id)
                || service.spec.ingress.iter().flat_map(|route| route.secrets()).any(is_for_route)
        };
        let mut services = BTreeSet::new();
        for (key, service) in state.services.iter().filter(|(key, _)| key.stack == stack.spec.name) {
            // Tasks that are newer than a restored backup may have it already. Their deploy waits for this update.
            let mounts_it = |spec: &TaskSpec| spec.files.iter().any(|file| file.name == name && file.content == id);
            let has_it = state.tasks_of(key).any(|task| task.newer && mounts_it(&task.spec))
                && state.tasks_of(key).all(|task| !task.is_active() || mounts_it(&task.spec))
                && reconciliation::check_defined(state, key).is_err()
                && state.controllers_support(PROTOCOL_0_4);
            if service.removing || has_it || !is_outdated(service) {
                continue;
            }
            if service.rollout.is_rolled_back() {
                let reason = format!(
                    "that would deploy the failed version of `{key}` again; deploy or roll back its stack first"
                );
                return Err(Rejected::NotPossible { action: format!("update {kind} `{name}`"), reason });
            }
            services.insert(key.service.clone());
        }
        if services.is_empty() {
            continue;
        }
        let message = Some(file_update_message(kind, name));
        let options = ReleaseOptions { kind: ReleaseKind::FileUpdate, message, ..ReleaseOptions::default() };
        let (mut spec, services) = (StackSpec::clone(&stack.spec), Some(services));
        for (key, file) in spec.files_mut(kind) {
            if file.external && file.name.as_ref().unwrap_or(key) == name {
                file.content = Some(id.clone());
            }
        }
        release(
            &mut next,
            Deploy { spec, expected_revision: None, contents: Contents::new(), services, options },
            entry,
        )?;
    }
    if let Some(key) = resumed(state, &next).filter(|_| state.controllers_support(PROTOCOL_0_4)) {
        let reason = format!("that would end the pause of `{key}`; resume or abort its rollout first");
        return Err(Rejected::NotPossible { action: format!("update {kind} `{name}`"), reason });
    }
    if next.files(kind) == state.files(kind) && next.stacks == state.stacks {
        return Ok(unchanged(state));
    }
    secrets::sweep(&mut next);
    *state = next;
    Ok(changed(state))
}

/// A service whose pause has ended, unless that held back only other contents of its files.
fn resumed<'a>(before: &'a State, state: &State) -> Option<&'a ServiceKey> {
    let paused = before.services.iter().filter(|(_, service)| {
        let has_only_new_files = service.rollout.stable().is_some_and(|stable| {
            let files = service.task_spec.files.clone();
            reconciliation::is_same_spec(&TaskSpec { files, ..TaskSpec::clone(&stable.task_spec) }, &service.task_spec)
        });
        service.rollout.is_paused() && !has_only_new_files
    });
    paused.map(|(key, _)| key).find(|key| state.services.get(key).is_some_and(|service| !service.rollout.is_paused()))
}
