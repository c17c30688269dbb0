//! Changes to running services.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use stack_api::ErrorCode;
use stack_api::bodies::{RestartRequest, ScaleRequest, SetRegistryRequest};
use stack_api::changes::{EditStackRequest, ServicesRequest};
use stack_api::views::{Written, WrittenWithWarnings};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::release::ReleaseKind;
use stack_model::spec::Image;
use stack_model::{Contents, RegistryCredential, ServiceKey, ServiceName, ServiceSpec, StackName, StackSpec, TaskId};
use stack_planner::release::history::is_scaling;
use stack_planner::release::{DEFAULT_MIN_READY, ReleaseOptions};
use stack_planner::rollout::verdict;
use stack_planner::{Applied, Change, Command, Plan, Rejected, Stack, State};

use super::stacks::{harden, same_name};
use super::{Context, Deadline, Failure, cluster, data_warnings, images, preview, releases, written};

/// Creates, changes or removes one service. The other services in `spec` must match their stored versions.
pub async fn edit(
    context: &Context,
    name: StackName,
    deadline: Deadline,
    body: EditStackRequest,
) -> Result<Written, Failure> {
    same_name(&name, &body.spec)?;
    let state = context.read().await?;
    let EditStackRequest { mut spec, expected_revision, service, force } = body;
    let present = preview::revision(&state, &name);
    if present != expected_revision {
        return Err(Rejected::Conflict { stack: name, expected: expected_revision, present }.into());
    }
    let before =
        state.stacks.get(&name).filter(|stack| !stack.removing).into_iter().flat_map(|stack| &stack.spec.services);
    let is_other = |(name, _): &(&ServiceName, &ServiceSpec)| Some(*name) != service.as_ref();
    if !before.filter(is_other).eq(spec.services.iter().filter(is_other)) {
        let failure =
            Failure::new(ErrorCode::BadRequest, "`spec` changes services other than the one named in `service`");
        return Err(failure.with_hint("deploy the whole stack with PUT"));
    }
    harden(context, &state, &mut spec, Some(&service.iter().cloned().collect()));
    let edit =
        Edit { spec, service, options: ReleaseOptions { kind: ReleaseKind::Edit, force, ..ReleaseOptions::default() } };
    context.check(&state, &edit.clone().into_command(&state))?;
    let mut warnings = Vec::new();
    let written = commit(context, &state, edit, deadline, &mut warnings).await?;
    // The response has no field for them.
    warnings.iter().for_each(|warning| tracing::warn!(warning, "an edit may have taken an older image"));
    Ok(written)
}

/// A stack specification that differs from the stored one in at most one service.
#[derive(Clone)]
struct Edit {
    spec: StackSpec,
    service: Option<ServiceName>,
    options: ReleaseOptions,
}

impl Edit {
    fn into_command(self, state: &State) -> Command {
        let expected_revision = preview::revision(state, &self.spec.name);
        let services = Some(self.service.into_iter().collect());
        releases::command(state, (self.spec, Contents::new()), Some(expected_revision), services, self.options)
    }
}

async fn commit(
    context: &Context,
    state: &State,
    mut edit: Edit,
    deadline: Deadline,
    warnings: &mut Vec<String>,
) -> Result<Written, Failure> {
    let name = edit.spec.name.clone();
    if let Some(service) = edit.service.as_ref().and_then(|service| edit.spec.services.get_mut(service)) {
        warnings.extend(images::pin_service(context, state, &name, service, deadline).await?);
    }
    tracing::info!(service = edit.service.as_ref().map(ServiceName::as_str), force = edit.options.force, "edit");
    let applied = context.propose(edit.into_command(state)).await?;
    // A new stamp alone does not change the stack.
    let changed = applied.changed && applied.revision != preview::revision(state, &name);
    Ok(Written { revision: applied.revision, changed })
}

/// What [`update_service`] changes.
#[derive(Debug)]
pub struct ServiceUpdate<'a> {
    pub stack: &'a StackName,
    /// `None` if the update only changes objects that no service uses.
    pub service: Option<&'a ServiceName>,
    /// A registry and its credentials. They are stored after the change is validated and before the image is resolved.
    pub login: Option<(&'a str, RegistryCredential)>,
    /// The update restores the service's previous spec.
    pub is_rollback: bool,
    /// The revision of the client's last change.
    pub last_change: &'a AtomicU64,
    pub deadline: Deadline,
}

impl ServiceUpdate<'_> {
    /// Swarm's rules: every update continues a paused rollout and runs a job again.
    fn options(&self, state: &State, spec: &StackSpec, force: bool) -> ReleaseOptions {
        let is_job = |spec: &StackSpec| {
            self.service.and_then(|name| spec.services.get(name)).is_some_and(|one| one.mode.is_job())
        };
        let present = state.stacks.get(self.stack).map(|stack| &*stack.spec);
        // Without replicas nothing runs, and a release would supersede the one that waits for the job.
        let is_idle =
            self.service.and_then(|name| spec.services.get(name)).is_some_and(|one| one.mode.slots() == Some(0));
        let is_rerun = is_job(spec) && present.is_some_and(is_job) && !is_idle;
        // The undo of a scaling restores no release, so the next rollback is no repetition.
        let is_rollback = self.is_rollback && !present.is_some_and(|present| is_scaling(present, spec));
        ReleaseOptions {
            kind: if is_rollback { ReleaseKind::Rollback } else { ReleaseKind::Edit },
            force: force || (is_rerun && state.controllers_support(PROTOCOL_0_3)),
            // The client reports success after `monitor`, and its next update would supersede the release.
            min_ready: self
                .service
                .and_then(|name| spec.services.get(name))
                .map(|one| one.update.monitor.min(DEFAULT_MIN_READY)),
            resume: true,
            batch: !self.is_rollback,
            other_client: state.controllers_support(PROTOCOL_0_4)
                && self.last_change.load(Ordering::Relaxed) != preview::revision(state, self.stack),
            run_jobs: true,
            ..ReleaseOptions::default()
        }
    }
}

/// Read-modify-write of one service. `change` edits the stack and returns whether to replace the tasks even if they are
/// unchanged. It is called again if a concurrent request changed the stack. An error from `change` is returned in the
/// inner `Result`. Returns warnings about data.
pub async fn update_service<E>(
    context: &Context,
    mut update: ServiceUpdate<'_>,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, E>,
) -> Result<Result<Vec<String>, E>, Failure> {
    loop {
        let state = context.read().await?;
        let stored = state.stacks.get(update.stack).filter(|stack| !stack.removing);
        let mut spec = stored.map_or_else(|| StackSpec::empty(update.stack.clone()), |stack| (*stack.spec).clone());
        let force = match change(&state, &mut spec) {
            Ok(force) => force,
            Err(error) => return Ok(Err(error)),
        };
        if let Some(stack) = stored.filter(|_| update.is_rollback) {
            super::restored_routes::keep_valid_certificates(&state, &stack.spec, &mut spec, context.store.time());
        }
        let mut warnings = Vec::new();
        if let Some(forced) = stored.zip(update.service).filter(|_| force) {
            warnings.extend(refresh_image(context, forced, &mut spec, update.deadline).await?);
        }
        let edit = Edit { options: update.options(&state, &spec, force), spec, service: update.service.cloned() };
        context.check(&state, &edit.clone().into_command(&state))?;
        if let Some(name) = update.service {
            super::second_writers::check_docker(&state, &edit.spec, name, context.store.time())?;
        }
        if let Some((registry, credential)) = update.login.take() {
            cluster::set_registry(context, registry.to_owned(), SetRegistryRequest { credential }).await?;
            continue;
        }
        warnings.extend(data_warnings::of_stack(context, &state, (&edit.spec, &Contents::new()), None));
        warnings.extend(data_warnings::dropped_anonymous_mounts(&state, &edit.spec));
        if update.is_rollback {
            warnings.extend(super::restored_routes::warnings_for_docker(&state, &edit.spec));
        }
        let outcome = commit(context, &state, edit, update.deadline, &mut warnings).await;
        let is_conflict = outcome.as_ref().is_err_and(|failure| failure.0.code == ErrorCode::Conflict);
        let revision = |state: &State| preview::revision(state, update.stack);
        if !is_conflict || update.deadline.has_passed() || revision(&*context.read().await?) == revision(&state) {
            if let Written { revision, changed: true } = outcome? {
                update.last_change.store(revision, Ordering::Relaxed);
            }
            warnings.extend(releases::interrupted_jobs(context, &state, update.stack).await);
            return Ok(Ok(warnings));
        }
    }
}

/// A forced update of an unchanged image follows its local tag. Returns a warning if that would repeat what a rollback has undone.
async fn refresh_image(
    context: &Context,
    (stack, name): (&Stack, &ServiceName),
    spec: &mut StackSpec,
    deadline: Deadline,
) -> Result<Option<String>, Failure> {
    let Some(deployed) = stack.spec.services.get(name).map(|service| &service.container.image) else { return Ok(None) };
    let Some(service) = spec.services.get_mut(name).filter(|service| service.container.image == *deployed) else {
        return Ok(None);
    };
    let late = images::follow_local_tag(context, service, deadline).await?;
    let undone = (undone_image(stack, name) == Some(&service.container.image)).then(|| {
        service.container.image = deployed.clone();
        "the tag names the image that a rollback has undone, so the service keeps its present one".to_owned()
    });
    Ok(late.or(undone))
}

/// The image that a service had before its present one, if a rollback has replaced it.
fn undone_image<'a>(stack: &'a Stack, name: &ServiceName) -> Option<&'a Image> {
    let image = |spec: &'a StackSpec| spec.services.get(name).map(|service| &service.container.image);
    let mut changes = stack.versions.iter().rev().zip(stack.versions.iter().rev().skip(1));
    let (later, former) = changes.find(|(_, former)| former.spec.as_deref().and_then(image) != image(&stack.spec))?;
    image(
        former
            .spec
            .as_deref()
            .filter(|_| later.release.as_ref().is_some_and(|one| one.kind == ReleaseKind::Rollback))?,
    )
}

/// Formats names for the audit log.
fn listed<T: ToString>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(",")
}

fn check_restartable(state: &State, key: &ServiceKey) -> Result<(), Failure> {
    let (reason, remedy) = match verdict::held_back(state, key) {
        Some(reason) => (reason, "let its release end".to_owned()),
        None if state.services.get(key).is_some_and(|service| service.rollout.is_paused()) => {
            ("its rollout is paused".to_owned(), format!("run `stack rollout resume {}`", key.stack))
        }
        None => return Ok(()),
    };
    let hint = format!("{remedy}, or undo it with `stack rollback {}`", key.stack);
    Err(Failure::new(ErrorCode::Conflict, format!("cannot restart `{key}`: {reason}")).with_hint(hint))
}

pub async fn scale(context: &Context, body: ScaleRequest) -> Result<WrittenWithWarnings, Failure> {
    tracing::info!(services = listed(body.replicas.iter().map(|(key, count)| format!("{key}={count}"))), "scale");
    let before = context.store.state();
    let written = context.write(Command::Scale { replicas: body.replicas.clone() }).await?;
    let mut response = releases::with_interrupted_jobs(context, &before, stacks(body.replicas.keys()), written).await;
    response.data_warnings.extend(data_warnings::of_scaling(&before, &body.replicas));
    response.warnings.extend(stack_impact::handovers::of_scaling(&before, &body.replicas));
    Ok(response)
}

fn stacks<'a>(services: impl IntoIterator<Item = &'a ServiceKey>) -> BTreeSet<StackName> {
    services.into_iter().map(|key| key.stack.clone()).collect()
}

pub async fn restart(context: &Context, body: RestartRequest) -> Result<WrittenWithWarnings, Failure> {
    let state = context.read().await?;
    if let Some(task) = body.tasks.iter().find(|task| !state.tasks.contains_key(*task)) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no task {task}")));
    }
    body.services.iter().try_for_each(|key| check_restartable(&state, key))?;
    tracing::info!(services = listed(&body.services), tasks = listed(&body.tasks), "restart");
    let of_tasks = body.tasks.iter().filter_map(|task| state.tasks.get(task)).map(|task| &task.service);
    let stacks = stacks(body.services.iter().chain(of_tasks));
    let mut applied = Applied { revision: state.revision, changed: false, skipped: 0 };
    if !body.services.is_empty() || body.tasks.is_empty() {
        let command = Command::Restart { services: body.services, before: body.before };
        applied = context.propose(command).await?;
    }
    if !body.tasks.is_empty() {
        let stopped = context.propose(replace(body.tasks)).await?;
        applied = Applied { changed: applied.changed || stopped.changed, ..stopped };
    }
    Ok(releases::with_interrupted_jobs(context, &state, stacks, written(applied)).await)
}

/// Stops individual tasks. The leader then refills their slots.
fn replace(tasks: BTreeSet<TaskId>) -> Command {
    let changes = tasks.into_iter().map(|stop| Change::StopTask { stop }).collect();
    Command::Commit { plan: Plan { changes, wake_at: None } }
}

pub async fn set_stopped(
    context: &Context,
    stopped: bool,
    body: ServicesRequest,
) -> Result<WrittenWithWarnings, Failure> {
    let (before, stacks) = (context.read().await?, stacks(&body.services));
    tracing::info!(services = listed(&body.services), "{}", if stopped { "stop" } else { "start" });
    let written = context.write(Command::SetStopped { services: body.services, stopped, temporary: false }).await?;
    Ok(releases::with_interrupted_jobs(context, &before, stacks, written).await)
}
