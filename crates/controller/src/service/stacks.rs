//! Stacks and services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stack_api::ErrorCode;
use stack_api::bodies::{AuthorizeRequest, DeployRequest, StackQuery, StatusQuery};
use stack_api::releases::{ReleaseRequest, ReleaseSettings};
use stack_api::views::{
    DeployResponse, PlanView, ServiceView, StackDetail, StackStatus, StackView, Written, WrittenWithWarnings,
};
use stack_impact::protocol::MinProtocol;
use stack_model::node::PROTOCOL_0_3;
use stack_model::spec::{MountSource, ServiceSpec, StackSpec};
use stack_model::{Contents, ServiceName, StackName};
use stack_planner::release::ReleaseOptions;
use stack_planner::{Command, State};

use super::confinement::drops_net_raw;
use super::{
    Context, Deadline, Failure, admission, data_warnings, images, partial_deploy, preview, releases, restored_stacks,
    secrets, shipping, views, volume_backups,
};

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
    Ok(state
        .stacks
        .iter()
        .filter(|(name, _)| context.sees(Some(name)))
        .map(|(name, stack)| views::stack(&state, name, stack))
        .collect())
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

const ADVICE: &str = "With `cap_drop: [NET_RAW]` and `mem_limit` in the file, admins and deployers deploy the same";

/// The stack after a deploy of the services `named`, and the services that this changes. No names mean the whole stack.
fn merged(
    state: &State,
    file: &StackSpec,
    named: &BTreeSet<ServiceName>,
) -> Result<(StackSpec, Option<BTreeSet<ServiceName>>), Failure> {
    if named.is_empty() {
        return Ok((file.clone(), None));
    }
    if let Some(unknown) = named.iter().find(|name| !file.services.contains_key(*name)) {
        return Err(Failure::new(ErrorCode::NotFound, format!("the stack file has no service `{unknown}`")));
    }
    let empty = StackSpec::empty(file.name.clone());
    let deployed = state.stacks.get(&file.name).filter(|stack| !stack.removing).map_or(&empty, |stack| &stack.spec);
    let scope = partial_deploy::with_steps(named, [file, deployed]);
    Ok((partial_deploy::merge(deployed, file, &scope)?, Some(scope)))
}

/// Applies a deployer's default limits to the services in `scope`. Returns a note if it has set memory limits, or if an admin
/// lifts such limits.
pub(super) fn harden(
    context: &Context,
    state: &State,
    spec: &mut StackSpec,
    scope: Option<&BTreeSet<ServiceName>>,
) -> Option<String> {
    let Some(limits) = context.limits(state, &spec.name) else {
        let stored = &state.stacks.get(&spec.name)?.spec.services;
        let is_hardened = |service: &ServiceSpec| drops_net_raw(&service.container);
        let deployed = spec.services.iter().filter(|(name, _)| scope.is_none_or(|scope| scope.contains(*name)));
        let lifted =
            deployed.filter(|(name, service)| !is_hardened(service) && stored.get(*name).is_some_and(is_hardened));
        let names: Vec<_> = lifted.map(|(name, _)| name.as_str()).collect();
        return (!names.is_empty()).then(|| {
            format!(
                "this gives NET_RAW back to {}: a deployer's default limits do not apply to an admin. {ADVICE}",
                names.join(", ")
            )
        });
    };
    let services = spec.services.iter_mut().filter(|(name, _)| scope.is_none_or(|scope| scope.contains(*name)));
    let (names, bytes): (Vec<_>, Vec<_>) =
        services.filter_map(|(name, service)| Some((name.as_str(), limits.harden(service)?))).unzip();
    Some(format!(
        "a deployer's services have no NET_RAW and need a memory limit, so {} MiB apply to {}. {ADVICE}",
        bytes.first()? >> 20,
        names.join(", ")
    ))
}

/// The steps shared by a deploy and its preview. Returns the content of secrets and configs, and warnings about volume
/// data.
async fn prepare(
    context: &Context,
    state: &State,
    name: &StackName,
    body: &mut DeployRequest,
    named: &BTreeSet<ServiceName>,
) -> Result<(Contents, Vec<String>), Failure> {
    same_name(name, &body.spec)?;
    let contents = secrets::pin(state, &mut body.spec, std::mem::take(&mut body.contents))?;
    named.iter().try_for_each(|name| super::second_writers::check_partial(state, &body.spec, name))?;
    let (spec, scope) = merged(state, &body.spec, named)?;
    body.spec.services.retain(|name, _| scope.as_ref().is_none_or(|scope| scope.contains(name)));
    // The proposal repeats these checks. Running them here rejects a bad request before any registry or bucket is
    // contacted.
    let command =
        Command::PutStack { spec: Box::new(spec.clone()), expected_revision: None, contents: contents.clone() };
    context.check(state, &command)?;
    shipping::check_on_hosts(context, state, &spec).await?;
    let data_warnings = data_warnings::of_stack(context, state, (&spec, &contents), body.origin.as_ref());
    volume_backups::check_targets(context, state, &spec, &contents).await?;
    Ok((contents, data_warnings))
}

pub async fn deploy(
    context: &Context,
    name: StackName,
    deadline: Deadline,
    body: DeployRequest,
) -> Result<DeployResponse, Failure> {
    let state = context.read().await?;
    commit(
        context,
        &state,
        (name, deadline),
        ReleaseRequest { deploy: body, options: ReleaseSettings::default() },
        false,
    )
    .await
}

/// Like [`deploy`]. An unchanged stack whose latest release has failed gets a new release, so that the caller gets a current verdict.
pub async fn release(
    context: &Context,
    name: StackName,
    deadline: Deadline,
    body: ReleaseRequest,
) -> Result<DeployResponse, Failure> {
    let state = context.read().await?;
    admission::require_on_controllers(&state, MinProtocol { version: PROTOCOL_0_3, feature: "releases" })?;
    commit(context, &state, (name, deadline), body, true).await
}

async fn commit(
    context: &Context,
    state: &State,
    (name, deadline): (StackName, Deadline),
    ReleaseRequest { deploy: mut body, options }: ReleaseRequest,
    retry: bool,
) -> Result<DeployResponse, Failure> {
    let ReleaseSettings { services: named, message, commit, atomic, force, min_ready, digests } = options;
    let options = ReleaseOptions { message, commit, atomic, force, min_ready, retry, ..ReleaseOptions::default() };
    let scope = (!named.is_empty()).then(|| partial_deploy::with_steps(&named, [&body.spec]));
    let hardened = harden(context, state, &mut body.spec, scope.as_ref());
    let (contents, mut data_warnings) = prepare(context, state, &name, &mut body, &named).await?;
    let mut images = images::pin(context, state, &mut body.spec, &digests, deadline).await?;
    let (spec, _) = merged(state, &body.spec, &named)?;
    // A deploy of single services is rejected anyway unless it describes their newer tasks.
    if named.is_empty() {
        let findings = restored_stacks::examine(state, (&spec, &contents), &mut images, &digests);
        data_warnings.extend(findings.for_deploy(force)?);
    }
    super::ingress_checks::preflight(context, state, &spec).await?;
    let is_mounted = |service: &ServiceSpec| {
        service
            .container
            .mounts
            .iter()
            .any(|mount| matches!(mount.source, MountSource::Bind { .. }) && !mount.read_only)
    };
    // Only services with bind mounts can produce notes.
    let preview = spec
        .services
        .values()
        .any(is_mounted)
        .then(|| preview::dry_run(state, context.store.time(), spec.clone(), None, contents.clone(), Vec::new()));
    // Repeat the origin check and the merge if a concurrent deploy changed the stack.
    let origin = body.origin.as_ref();
    let checked_origin = origin.filter(|_| !body.prune && body.expected_revision.is_none());
    let reads_stack = body.expected_revision.is_none() && (checked_origin.is_some() || !named.is_empty());
    let mut attempts = 0;
    let applied = loop {
        attempts += 1;
        let state = context.store.state();
        let (spec, scope) = merged(&state, &body.spec, &named)?;
        if let Some(origin) = checked_origin {
            stack_impact::origin::check(&state, &spec, origin)?;
        }
        let expected_revision =
            if reads_stack { Some(preview::revision(&state, &name)) } else { body.expected_revision };
        let command = releases::command(&state, (spec, contents.clone()), expected_revision, scope, options.clone());
        let outcome = context.propose_with_origin(command, origin).await;
        let is_conflict = outcome.as_ref().is_err_and(|failure| failure.0.code == ErrorCode::Conflict);
        let may_retry = is_conflict && reads_stack && attempts < MAX_ATTEMPTS;
        if !may_retry || Some(preview::revision(&*context.read().await?, &name)) == expected_revision {
            let applied = outcome?;
            data_warnings.extend(releases::interrupted_jobs(context, &state, &name).await);
            break applied;
        }
    };
    let notes =
        preview.and_then(Result::ok).into_iter().flat_map(|view| view.services).flat_map(|service| service.notes);
    Ok(DeployResponse {
        revision: applied.revision,
        changed: applied.changed,
        images,
        data_warnings,
        notes: notes.chain(hardened).filter(|_| applied.changed).collect(),
    })
}

/// The deploy repeats the checks.
pub async fn authorize(context: &Context, name: StackName, body: AuthorizeRequest) -> Result<Written, Failure> {
    let state = context.read().await?;
    if let Some(mut spec) = body.spec {
        same_name(&name, &spec)?;
        harden(context, &state, &mut spec, None);
        context.require_exceptions(&state, &name, |limits| limits.of_stack(&spec))?;
    }
    let changed = context.reserve_images(&state, &name, &body.builds).await?;
    Ok(Written { revision: context.store.state().revision, changed })
}

pub async fn plan(
    context: &Context,
    name: StackName,
    deadline: Deadline,
    mut body: DeployRequest,
) -> Result<PlanView, Failure> {
    let state = context.read().await?;
    harden(context, &state, &mut body.spec, None);
    let (contents, mut data_warnings) = prepare(context, &state, &name, &mut body, &BTreeSet::new()).await?;
    if let Some(origin) = body.origin.as_ref().filter(|_| !body.prune) {
        stack_impact::origin::check(&state, &body.spec, origin)?;
    }
    let built = BTreeMap::new();
    let mut images = images::pin(context, &state, &mut body.spec, &built, deadline).await?;
    data_warnings.extend(restored_stacks::examine(&state, (&body.spec, &contents), &mut images, &built).for_plan());
    let view = preview::dry_run(&state, context.store.time(), body.spec, body.expected_revision, contents, images);
    Ok(PlanView { data_warnings, ..view.map_err(|rejected| Failure::from(*rejected))? })
}

pub async fn remove(context: &Context, stack: StackName) -> Result<WrittenWithWarnings, Failure> {
    let before = context.store.state();
    let unprotected = data_warnings::of_removal(context, &before, &stack);
    let written = context.write(Command::RemoveStack { stack: stack.clone() }).await?;
    let mut written = releases::with_interrupted_jobs(context, &before, [stack].into(), written).await;
    written.data_warnings.extend(unprotected);
    Ok(written)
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
    let mut services = views::services(&context.store.state(), stack.as_ref());
    services.retain(|service| context.sees(Some(&service.key.stack)));
    Ok(services)
}
