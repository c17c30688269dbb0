//! Stacks and services.

use std::time::Duration;

use stack_api::ErrorCode;
use stack_api::bodies::{DeployRequest, StackQuery, StatusQuery};
use stack_api::views::{DeployResponse, PlanView, ServiceView, StackDetail, StackStatus, StackView, Written};
use stack_model::spec::{MountSource, ServiceSpec, StackSpec};
use stack_model::{Contents, StackName};
use stack_planner::{Command, State};

use super::{Context, Deadline, Failure, images, preview, secrets, shipping, views, volume_backups};

/// The maximum number of attempts for a deploy that races with other deploys.
const MAX_ATTEMPTS: usize = 5;
/// The maximum long-poll duration for a status query, in milliseconds.
const MAX_WAIT: u64 = 30_000;

pub(super) fn stack_name(text: Option<&str>) -> Result<Option<StackName>, Failure> {
    text.map(str::parse)
        .transpose()
        .map_err(|error: stack_model::NameError| Failure::new(ErrorCode::BadRequest, error.to_string()))
}

pub async fn list(context: &Context) -> Result<Vec<StackView>, Failure> {
    let state = context.read().await?;
    Ok(state.stacks.iter().map(|(name, stack)| views::stack(&state, name, stack)).collect())
}

pub async fn inspect(context: &Context, name: StackName) -> Result<StackDetail, Failure> {
    let state = context.read().await?;
    let stack = state
        .stacks
        .get(&name)
        .ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no stack `{name}`")))?;
    Ok(StackDetail { stack: views::stack(&state, &name, stack), spec: (*stack.spec).clone() })
}

pub(super) fn same_name(name: &StackName, spec: &StackSpec) -> Result<(), Failure> {
    if spec.name == *name {
        return Ok(());
    }
    let message = format!("the stack name in the path (`{name}`) does not match the one in the body (`{}`)", spec.name);
    Err(Failure::new(ErrorCode::BadRequest, message))
}

/// The steps shared by a deploy and its preview. Returns the content of secrets and configs, and warnings about volume
/// data.
async fn prepare(
    context: &Context,
    state: &State,
    name: &StackName,
    body: &mut DeployRequest,
) -> Result<(Contents, Vec<String>), Failure> {
    same_name(name, &body.spec)?;
    // The proposal repeats these checks. Running them here rejects a bad request before any registry or bucket is
    // contacted.
    let spec = Box::new(body.spec.clone());
    context.check(state, &Command::PutStack { spec, expected_revision: None, contents: Contents::new() })?;
    let data_warnings = shipping::check(state, &body.spec)?;
    let contents = secrets::pin(state, &mut body.spec, std::mem::take(&mut body.contents))?;
    volume_backups::check_targets(context, state, &body.spec, &contents).await?;
    Ok((contents, data_warnings))
}

pub async fn deploy(
    context: &Context,
    name: StackName,
    deadline: Deadline,
    mut body: DeployRequest,
) -> Result<DeployResponse, Failure> {
    let state = context.read().await?;
    let (contents, data_warnings) = prepare(context, &state, &name, &mut body).await?;
    let images = images::pin(context, &state, &mut body.spec, deadline).await?;
    let spec = Box::new(body.spec);
    let is_mounted = |service: &ServiceSpec| {
        service
            .container
            .mounts
            .iter()
            .any(|mount| matches!(mount.source, MountSource::Bind { .. }) && !mount.read_only)
    };
    // Only services with bind mounts can produce notes.
    let preview =
        spec.services.values().any(is_mounted).then(|| {
            preview::dry_run(&state, context.store.time(), (*spec).clone(), None, contents.clone(), Vec::new())
        });
    // Repeat the origin check if a concurrent deploy changed the stack.
    let origin = body.origin.as_ref();
    let judged = origin.filter(|_| !body.prune && body.expected_revision.is_none());
    let mut attempts = 0;
    let applied = loop {
        attempts += 1;
        let state = context.store.state();
        let mut expected_revision = body.expected_revision;
        if let Some(origin) = judged {
            stack_planner::origin::judge(&state, &spec, origin)?;
            expected_revision = Some(preview::revision(&state, &name));
        }
        let command = Command::PutStack { spec: spec.clone(), expected_revision, contents: contents.clone() };
        let outcome = context.propose_with_origin(command, origin).await;
        let is_conflict = outcome.as_ref().is_err_and(|failure| failure.0.code == ErrorCode::Conflict);
        let may_retry = is_conflict && judged.is_some() && attempts < MAX_ATTEMPTS;
        if !may_retry || Some(preview::revision(&*context.read().await?, &name)) == expected_revision {
            break outcome?;
        }
    };
    let notes =
        preview.and_then(Result::ok).into_iter().flat_map(|view| view.services).flat_map(|service| service.notes);
    Ok(DeployResponse {
        revision: applied.revision,
        changed: applied.changed,
        images,
        data_warnings,
        notes: notes.filter(|_| applied.changed).collect(),
    })
}

pub async fn plan(
    context: &Context,
    name: StackName,
    deadline: Deadline,
    mut body: DeployRequest,
) -> Result<PlanView, Failure> {
    let state = context.read().await?;
    let (contents, data_warnings) = prepare(context, &state, &name, &mut body).await?;
    if let Some(origin) = body.origin.as_ref().filter(|_| !body.prune) {
        stack_planner::origin::judge(&state, &body.spec, origin)?;
    }
    let images = images::pin(context, &state, &mut body.spec, deadline).await?;
    let view = preview::dry_run(&state, context.store.time(), body.spec, body.expected_revision, contents, images);
    Ok(PlanView { data_warnings, ..view.map_err(|rejected| Failure::from(*rejected))? })
}

pub async fn remove(context: &Context, stack: StackName) -> Result<Written, Failure> {
    context.write(Command::RemoveStack { stack }).await
}

pub async fn status(context: &Context, name: StackName, query: StatusQuery) -> Result<StackStatus, Failure> {
    context.store.read_barrier().await?;
    let wait = Duration::from_millis(query.wait_milliseconds.min(MAX_WAIT));
    let mut states = context.store.watch();
    // On timeout, respond with the current status.
    let _ = tokio::time::timeout(wait, states.wait_for(|state| state.revision > query.after)).await;
    let state = context.store.state();
    Ok(views::stack_status(&state, &name))
}

pub async fn services(context: &Context, query: StackQuery) -> Result<Vec<ServiceView>, Failure> {
    let stack = stack_name(query.stack.as_deref())?;
    context.store.read_barrier().await?;
    Ok(views::services(&context.store.state(), stack.as_ref()))
}
