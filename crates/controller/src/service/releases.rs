//! Releases: their commands and views, rollout control, and locks.

use std::collections::BTreeSet;

use stack_api::ErrorCode;
use stack_api::releases::{LockRequest, ReleaseView, RolloutRequest};
use stack_api::views::{Written, WrittenWithWarnings};
use stack_impact::rollback::rollout_command;
use stack_impact::stalled::is_stalled;
use stack_model::node::PROTOCOL_0_3;
use stack_model::release::RolloutAction;
use stack_model::{Contents, ServiceKey, ServiceName, Slot, StackName, StackSpec, Task};
use stack_planner::release::ReleaseOptions;
use stack_planner::release::rollback::effective_target;
use stack_planner::rollout::verdict::{Evaluation, evaluate};
use stack_planner::{Command, Service, Stack, State, is_current};

use super::{Context, Failure, data_warnings, restored_routes};

/// The command for a release. While a controller runs an older version, it is the closest command that this controller can read.
pub(super) fn command(
    state: &State,
    (spec, contents): (StackSpec, Contents),
    expected_revision: Option<u64>,
    services: Option<BTreeSet<ServiceName>>,
    options: ReleaseOptions,
) -> Command {
    let (spec, is_old) = (Box::new(spec), !state.controllers_support(PROTOCOL_0_3));
    match (services, expected_revision) {
        (None, _) if is_old => Command::PutStack { spec, expected_revision, contents },
        (Some(services), Some(expected_revision)) if is_old && services.len() <= 1 => {
            Command::EditStack { spec, expected_revision, service: services.into_iter().next(), force: options.force }
        }
        (services, _) => Command::Release { spec, expected_revision, contents, services, options },
    }
}

/// Pure. A stack's releases, oldest first.
pub(super) fn views(state: &State, stack: &Stack) -> Vec<ReleaseView> {
    let releases = stack.versions.iter().filter_map(|version| Some((version, version.release.as_ref()?)));
    let views = releases.map(|(version, release)| {
        let evaluation = release.ended_at.is_none().then(|| evaluate(state, stack, state.time)).flatten();
        let (waiting, needs_operator) = match evaluation {
            Some(Evaluation::Waiting { reasons, needs_operator, .. }) => (reasons, needs_operator),
            Some(Evaluation::Decided(_)) | None => (Vec::new(), false),
        };
        ReleaseView {
            revision: version.revision,
            kind: release.kind,
            follows_restore: release.follows_restore,
            outcome: release.outcome,
            reason: release.reason.clone(),
            failed_service: release.failed_service.clone(),
            successor: release.successor,
            target: release.target,
            by: version.by.clone(),
            message: release.message.clone(),
            commit: release.commit.clone(),
            atomic: release.atomic,
            services: release.services.clone(),
            started_at: version.time,
            ended_at: release.ended_at,
            waiting,
            needs_operator,
        }
    });
    views.collect()
}

pub async fn control_rollout(
    context: &Context,
    stack: StackName,
    body: RolloutRequest,
) -> Result<WrittenWithWarnings, Failure> {
    tracing::info!(%stack, action = ?body.action, "rollout");
    let state = context.read().await?;
    let command = rollout_command(&state, stack.clone(), body.action, body.release);
    let is_left = |(key, service): &(&ServiceKey, &Service)| service.rollout.is_unfinished() && is_stalled(&state, key);
    if let Some((key, _)) = state.services_of(&stack).find(is_left).filter(|_| command.is_none()) {
        let message = format!(
            "the latest release of `{stack}` was already given up, but `{key}` is still in the update of an earlier one"
        );
        return Err(
            Failure::new(ErrorCode::Conflict, message).with_hint(format!("`stack rollback {stack}` undoes that"))
        );
    }
    let restored = command.as_ref().and_then(|command| restored_by_abort(&state, command));
    let warnings = |spec: &StackSpec| data_warnings::of_stack(context, &state, (spec, &Contents::new()), None);
    let mut data_warnings = restored.as_ref().map(warnings).unwrap_or_default();
    data_warnings.extend(restored.iter().flat_map(|spec| restored_routes::warnings(&state, spec)));
    let undone = state.stacks.get(&stack).zip(restored.as_ref());
    let warnings =
        undone.map(|(stack, spec)| stack_planner::release::rollback::warnings::of(stack, spec)).unwrap_or_default();
    let Written { revision, changed } = match command {
        Some(command) => context.write(command).await?,
        None => Written { revision: state.revision, changed: false },
    };
    data_warnings.extend(interrupted_jobs(context, &state, &stack).await);
    Ok(WrittenWithWarnings { revision, changed, data_warnings, warnings })
}

/// The specification that a command restores, if it is an abort.
pub(super) fn restored_by_abort(state: &State, command: &Command) -> Option<StackSpec> {
    let Command::Rollout { stack, action: RolloutAction::Abort, target, .. } = command else { return None };
    let stack = state.stacks.get(stack)?;
    effective_target(state, stack, target.clone())?.spec(stack)
}

/// The response to a change of services, with [`interrupted_jobs`] of their stacks.
pub(super) async fn with_interrupted_jobs(
    context: &Context,
    before: &State,
    stacks: BTreeSet<StackName>,
    Written { revision, changed }: Written,
) -> WrittenWithWarnings {
    let mut data_warnings = Vec::new();
    for stack in &stacks {
        data_warnings.extend(interrupted_jobs(context, before, stack).await);
    }
    WrittenWithWarnings { revision, changed, data_warnings, warnings: Vec::new() }
}

/// Warnings about the jobs that were running before a change, and that it stops.
pub(super) async fn interrupted_jobs(context: &Context, before: &State, name: &StackName) -> Vec<String> {
    let is_job = |service| before.stacks.get(name).is_some_and(|stack| stack.spec.runs_once(service));
    let jobs = before.services_of(name).filter(|(key, _)| is_job(&key.service));
    let tasks = jobs.flat_map(|(key, _)| before.tasks_of(key));
    let running: Vec<&Task> = tasks.filter(|task| task.is_active() && task.status.pid.is_some()).collect();
    if running.is_empty() {
        return Vec::new();
    }
    // The change has succeeded, so an error must not fail the request.
    let after = context.read().await.unwrap_or_else(|_| context.store.state());
    let continues = |task: &Task| {
        let Some(now) = after.tasks.get(&task.id).filter(|now| now.desired == task.desired) else { return false };
        let is_wanted = |job: &Service| {
            let is_surplus = job.spec.mode.slots().is_some_and(|count| task.slot > Slot::Replica(count));
            !(job.removing || job.is_idle() || is_surplus) && is_current(job, task)
        };
        after.services.get(&task.service).is_some_and(is_wanted) || now.status.exit_code == Some(0)
    };
    let stopped: BTreeSet<_> = running.into_iter().filter(|task| !continues(task)).map(|task| &task.service).collect();
    let warning = |job| {
        format!(
            "the job {job} is still running and is being stopped, so its work may be incomplete: see `stack logs {job}`"
        )
    };
    stopped.into_iter().map(warning).collect()
}

pub async fn lock(context: &Context, stack: StackName, body: LockRequest) -> Result<Written, Failure> {
    context.write(Command::SetLock { stack, reason: Some(body.reason) }).await
}

pub async fn unlock(context: &Context, stack: StackName) -> Result<Written, Failure> {
    context.write(Command::SetLock { stack, reason: None }).await
}
