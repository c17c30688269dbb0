//! Stack history, diffs and rollbacks.

use std::collections::BTreeSet;

use stack_api::ErrorCode;
use stack_api::changes::{RollbackRequest, RollbackResponse, VersionView};
use stack_api::releases::{DiffQuery, DiffView, RollbackQuery, ServiceDiff};
use stack_api::views::{ImageSource, PlanAction, ResolvedImage};
use stack_impact::changes::{of_versions, resource_differences};
use stack_impact::rollback::{restored, with_late_evidence};
use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::spec::Image;
use stack_model::{Contents, FileKind, ServiceKey, ServiceName, StackName, StackSpec};
use stack_planner::Stack;
use stack_planner::release::ReleaseOptions;
use stack_planner::release::history::Version;
use stack_planner::release::rollback::{Choice, Scope, choose};
use stack_planner::volumes::reconciliation::check_replaceable;

use super::{Context, Failure, partial_deploy, preview, releases, restored_routes, signed};

fn find<'state>(state: &'state stack_planner::State, name: &StackName) -> Result<&'state Stack, Failure> {
    let found = state.stacks.get(name).filter(|stack| !stack.removing);
    found.ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no stack `{name}`")))
}

pub async fn list(context: &Context, name: StackName) -> Result<Vec<VersionView>, Failure> {
    let state = context.read().await?;
    let stack = find(&state, &name)?;
    let releases = releases::views(&state, stack);
    let pinned = |image: &Image| match image.digest.as_ref().filter(|_| !image.reference.contains('@')) {
        Some(digest) => format!("{}@{digest}", image.reference),
        None => image.reference.clone(),
    };
    let versions = of_versions(stack).into_iter().map(|(version, changes)| {
        let services = version.spec.as_ref().unwrap_or(&stack.spec).services.iter();
        VersionView {
            revision: version.revision,
            time: version.time,
            by: version.by.clone(),
            request: version.request.clone(),
            present: version.spec.is_none(),
            changes,
            images: services.map(|(name, service)| (name.clone(), pinned(&service.container.image))).collect(),
            release: releases.iter().find(|release| release.revision == version.revision).cloned(),
        }
    });
    Ok(versions.collect())
}

fn not_in_history(name: &StackName, message: String) -> Failure {
    Failure::new(ErrorCode::NotFound, message).with_hint(format!("`stack history {name}` lists the versions"))
}

pub async fn diff(context: &Context, name: StackName, query: DiffQuery) -> Result<DiffView, Failure> {
    let state = context.read().await?;
    let stack = find(&state, &name)?;
    let revisions = || stack.versions.iter().map(|version| version.revision);
    let to = query.to.or_else(|| revisions().next_back()).unwrap_or(stack.revision);
    let spec_at = |revision: u64| {
        let missing =
            || not_in_history(&name, format!("there is no version {revision} of stack `{name}` in the history"));
        stack.spec_at(revision).ok_or_else(missing)
    };
    let after = spec_at(to)?;
    let from = query.from.or_else(|| revisions().rfind(|revision| *revision < to));
    let from = from.ok_or_else(|| not_in_history(&name, format!("stack `{name}` has no version before {to}")))?;
    let before = spec_at(from)?;
    let names: BTreeSet<&ServiceName> = before.services.keys().chain(after.services.keys()).collect();
    let services = names.into_iter().filter_map(|name| {
        let (action, differences) = match (before.services.get(name), after.services.get(name)) {
            (Some(old), Some(new)) if old == new => return None,
            (Some(old), Some(new)) => (PlanAction::Update, preview::differences(old, new)),
            (None, new) => (PlanAction::Create, preview::route_differences(None, new)),
            (old, None) => (PlanAction::Remove, preview::route_differences(old, None)),
        };
        Some(ServiceDiff { name: name.clone(), action, differences })
    });
    Ok(DiffView { from, to, services: services.collect(), resources: resource_differences(before, after) })
}

/// The revision to roll back to, and its specification unless the rollback is a repetition.
fn former(stack: &Stack, name: &StackName, asked: &RollbackRequest) -> Result<(u64, Option<StackSpec>), Failure> {
    let missing = |message: String| match stack.rollback_limit().filter(|_| asked.to.is_none()) {
        Some(limit) => Failure::new(
            ErrorCode::NotFound,
            format!(
                "{message}: those before revision {limit} are of the restored backup, and a newer one has run since"
            ),
        )
        .with_hint(format!(
            "deploy the files of the version that you want, or name one of `stack history {name}` with `--to`"
        )),
        None => not_in_history(name, message),
    };
    let has_failures =
        stack.versions.iter().rev().skip(1).flat_map(|version| &version.release).any(|one| one.outcome.is_failure());
    let except = if has_failures { ", except for failed ones" } else { "" };
    let chosen = |scope| match choose(stack, scope)? {
        Choice::Restore(target) => Some((target.revision, Some(restored(stack, scope, &target)?))),
        Choice::Repeated(revision) => Some((revision, None)),
        Choice::Ambiguous(_) => None,
    };
    if let (None, None, Some(Choice::Ambiguous(revision))) = (&asked.service, asked.to, choose(stack, Scope::Stack)) {
        let message = format!("release {revision} of `{name}` has a version of a service that was rolled back since");
        let hint = format!(
            "`stack rollback {name} --to {revision}` restores it anyway; `stack rollback {name}/SERVICE` rolls back one more service"
        );
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
    }
    match (&asked.service, asked.to) {
        (Some(_), Some(_)) => Err(Failure::new(
            ErrorCode::BadRequest,
            "a single service can only be rolled back to its previous version: omit `to`",
        )),
        (Some(service), None) if !stack.spec.services.contains_key(service) => {
            Err(not_in_history(name, format!("there is no service `{name}/{service}`")))
        }
        (Some(service), None) => chosen(Scope::Service(service)).ok_or_else(|| {
            let failure = missing(format!("there is no previous version of `{name}/{service}` in the history{except}"));
            let lacks_it =
                |(_, spec): (u64, Option<StackSpec>)| spec.is_some_and(|spec| !spec.services.contains_key(service));
            if chosen(Scope::Stack).is_some_and(lacks_it) {
                return failure.with_hint(format!("it is new or was renamed: `stack rollback {name}` undoes that"));
            }
            failure
        }),
        (None, to) => {
            to.map_or(Ok(()), |to| check_scaling(stack, to))?;
            let named =
                |to| Some((to, Some(stack.versions.iter().find(|one| one.revision == to)?.spec.as_deref()?.clone())));
            let found = to.map_or_else(|| chosen(Scope::Stack), named);
            found.ok_or_else(|| {
                missing(match to {
                    Some(to) => format!("there is no previous version {to} of stack `{name}` in the history"),
                    None => format!("there is no previous version of stack `{name}` in the history{except}"),
                })
            })
        }
    }
}

/// After `failure_action: rollback`, a scaling records the failed version, although the previous one was running.
fn check_scaling(stack: &Stack, to: u64) -> Result<(), Failure> {
    let mut earlier = stack.versions.iter().rev().skip_while(|version| version.revision != to);
    let scaled = earlier.find(|version| !version.scaled).filter(|version| version.revision != to);
    let is_undone = |one: &&Version| one.release.as_ref().is_some_and(|one| one.outcome == ReleaseOutcome::RolledBack);
    let Some(Version { revision, .. }) = scaled.filter(is_undone) else { return Ok(()) };
    let message =
        format!("revision {to} of `{}` only scales release {revision}, which was rolled back", stack.spec.name);
    let hint = format!("name a release that has succeeded; `--to {revision}` deploys the failed one again");
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
}

/// The present specification, without a scaling to 0.
fn with_replicas(stack: &Stack, only: Option<&ServiceName>) -> StackSpec {
    let mut spec = StackSpec::clone(&stack.spec);
    for (name, service) in &mut spec.services {
        let owner = service.container.sidecar.as_ref().map_or(name, |sidecar| &sidecar.partner);
        let count = stack.count_before_scaling(u64::MAX, owner).filter(|_| only.is_none_or(|only| only == owner));
        service.mode = count.and_then(|count| service.mode.with_slots(count)).unwrap_or(service.mode);
    }
    spec
}

/// Warnings about the shared secrets and configs that the rollback of one service does not restore. Fails if nothing else is left.
fn kept_files(stack: &Stack, to: u64, after: &StackSpec, service: &ServiceName) -> Result<Vec<String>, Failure> {
    let (name, mut kept) = (&after.name, Vec::new());
    let hint = format!("`stack rollback {name} --to {to}` restores it for all of them");
    for kind in [FileKind::Secret, FileKind::Config] {
        let content = |spec: &StackSpec, key: &str| spec.files(kind).get(key)?.content.clone();
        let keys = after.services.get(service).into_iter().flat_map(|service| service.file_keys(kind));
        let differing =
            keys.filter(|key| stack.spec_at(to).is_some_and(|then| content(then, key) != content(after, key)));
        kept.extend(differing.map(|key| {
            format!("{name}/{service} keeps the present content of {kind} `{key}`, which other services use too")
        }));
    }
    if *after == *stack.spec && !kept.is_empty() {
        return Err(
            Failure::new(ErrorCode::Conflict, format!("nothing to roll back: {}", kept.join("; "))).with_hint(hint)
        );
    }
    Ok(kept.into_iter().map(|warning| format!("{warning}; {hint}")).collect())
}

pub async fn rollback(
    context: &Context,
    name: StackName,
    query: RollbackQuery,
    asked: RollbackRequest,
) -> Result<RollbackResponse, Failure> {
    let state = context.read().await?;
    let stack = find(&state, &name)?;
    // The previous version in the history is not the one before that of a newer task.
    let is_meant =
        |service: &ServiceName| asked.to.is_none() && asked.service.as_ref().is_none_or(|one| one == service);
    let newer = state.newer_tasks().map(|task| &task.service).filter(|key| key.stack == name);
    newer.filter(|key| is_meant(&key.service)).try_for_each(|key| check_replaceable(&state, key))?;
    super::awaited_hosts::check_stack(&state, &name, is_meant)?;
    let (to, spec) = former(&with_late_evidence(&state, stack), &name, &asked)?;
    let kept = spec.as_ref().zip(asked.service.as_ref()).map(|(spec, service)| kept_files(stack, to, spec, service));
    let kept = kept.transpose()?.unwrap_or_default();
    // A repetition still starts stopped services, and a lock still rejects it.
    let mut spec = spec.unwrap_or_else(|| with_replicas(stack, asked.service.as_ref()));
    restored_routes::keep_valid_certificates(&state, &stack.spec, &mut spec, context.store.time());
    // The signing rules may have changed since that version was deployed.
    let images = spec.services.values().flat_map(|service| service.container.images()).filter_map(|image| {
        let digest = image.digest.clone()?;
        Some(ResolvedImage { reference: image.reference.clone(), digest, source: ImageSource::Deployed, warning: None })
    });
    signed::check(context, &state, &images.collect::<Vec<_>>()).await?;
    tracing::info!(service = asked.service.as_ref().map(ServiceName::as_str), to, "rollback");
    // A job that is rolled back by name is meant to run.
    let run_jobs = query.run_jobs || asked.service.as_ref().is_some_and(|service| spec.runs_once(service));
    let options = ReleaseOptions {
        kind: ReleaseKind::Rollback,
        target: Some(to),
        run_jobs,
        retry: true,
        ..ReleaseOptions::default()
    };
    let is_skipped = |(key, job): &(&ServiceKey, &stack_planner::Service)| {
        job.rollout.is_skipped() && asked.service.as_ref().is_none_or(|one| *one == key.service)
    };
    if let Some((job, _)) = state.services_of(&name).find(is_skipped).filter(|_| run_jobs && spec == *stack.spec) {
        let message = format!("the stack is already rolled back to revision {to}, without running {job}");
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint(format!("`stack restart {job}` runs it")));
    }
    let services = asked.service.map(|service| partial_deploy::with_steps(&[service].into(), [&spec, &*stack.spec]));
    super::stacks::harden(context, &state, &mut spec, services.as_ref());
    let merged = services.as_ref().map(|scope| partial_deploy::merge(&stack.spec, &spec, scope)).transpose()?;
    let after = (merged.as_ref().unwrap_or(&spec), &Contents::new());
    let mut data_warnings = super::data_warnings::of_stack(context, &state, after, None);
    data_warnings.extend(kept);
    data_warnings.extend(restored_routes::warnings(&state, after.0));
    let warnings = stack_planner::release::rollback::warnings::of(stack, after.0);
    let revision = stack.revision;
    let command = releases::command(&state, (spec, Contents::new()), Some(revision), services, options);
    let applied = context.propose(command).await?;
    data_warnings.extend(releases::interrupted_jobs(context, &state, &name).await);
    let changed = applied.changed && applied.revision != revision;
    Ok(RollbackResponse { revision: applied.revision, changed, to, data_warnings, warnings })
}
