//! Timed pull policies: the leader looks up the tags of such services, and releases new digests atomically.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stack_api::{ErrorCode, routes};
use stack_model::node::PROTOCOL_0_3;
use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::{Contents, Milliseconds, ServiceKey, ServiceSpec, StackName, StackSpec, Timestamp};
use stack_planner::release::ReleaseOptions;
use stack_planner::{Command, Service, Stack, State};

use super::{Actor, Context, Deadline, Failure, ServiceLayer, images};
use crate::control::Control;
use crate::control::driver::{NamedStep, Next, Pass, Step};

const TICK: Duration = Duration::from_secs(1);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// A failed check is repeated after this time, if the service's own interval is longer.
const RETRY_INTERVAL: Milliseconds = Milliseconds::from_seconds(900);

/// Checks the images that are due. A new leader repeats a check at most once.
struct ImageUpdates {
    layer: ServiceLayer,
    next_checks: BTreeMap<(StackName, String), Timestamp>,
}

pub(crate) fn step(layer: ServiceLayer) -> NamedStep {
    NamedStep::new("image-updates", move |_| ImageUpdates { layer: layer.clone(), next_checks: BTreeMap::new() })
}

impl Step for ImageUpdates {
    async fn pass(&mut self, _: &Control, state: Arc<State>) -> Pass {
        let Self { layer, next_checks } = self;
        if !state.controllers_support(PROTOCOL_0_3) {
            return Ok(Next::after(TICK));
        }
        let now = layer.store.time();
        next_checks.retain(|_, time| *time > now);
        for ((stack, reference), interval) in due(&state, now) {
            if next_checks.contains_key(&(stack.clone(), reference.clone())) {
                continue;
            }
            let request_id = format!("{:016x}", rand::random::<u64>());
            let checked = match layer.authorize(Actor::ImageUpdater, routes::RELEASE, request_id).await {
                Ok(context) => check(&context, &stack, &reference).await,
                Err(failure) => Err(failure),
            };
            if let Err(failure) = &checked {
                tracing::warn!(%stack, reference, error = failure.0.message, "could not update an image");
            }
            let delay = if checked.is_ok() { interval } else { interval.min(RETRY_INTERVAL) };
            next_checks.insert((stack, reference), now + delay);
        }
        Ok(Next::after(TICK))
    }
}

/// Pure. An automatic release must not supersede an operator's, or build on a failed one.
fn accepts_updates(stack: &Stack) -> bool {
    let is_settled = |release: &stack_planner::release::Release| {
        release.outcome == ReleaseOutcome::Succeeded && release.unproven.is_empty()
    };
    !stack.removing && stack.lock.is_none() && stack.latest_release().is_none_or(|(_, release)| is_settled(release))
}

/// Pure. The image references that were deployed at least one interval ago, with their shortest intervals.
fn due(state: &State, now: Timestamp) -> BTreeMap<(StackName, String), Milliseconds> {
    let mut due = BTreeMap::new();
    for (key, service) in state.services.iter().filter(|(_, service)| !service.stopped && !service.removing) {
        let Some(interval) = service.spec.refresh else { continue };
        let Some(stack) = state.stacks.get(&key.stack).filter(|stack| accepts_updates(stack)) else { continue };
        // A deploy resolves all tags, but scaling does not.
        let resolved_at = stack.latest_release().map_or(stack.updated_at, |(version, _)| version.time);
        let resolved_at = service.record.as_ref().map_or(resolved_at, |record| resolved_at.min(record.stamp.time));
        if resolved_at + interval <= now {
            let shortest =
                due.entry((key.stack.clone(), service.spec.container.image.reference.clone())).or_insert(interval);
            *shortest = interval.min(*shortest);
        }
    }
    due
}

/// Looks up a reference once, and releases its new digest for all services that follow it.
async fn check(context: &Context, name: &StackName, reference: &str) -> Result<(), Failure> {
    let state = context.read().await?;
    let Some(stack) = state.stacks.get(name).filter(|stack| accepts_updates(stack)) else { return Ok(()) };
    let follows = |spec: &ServiceSpec| spec.refresh.is_some() && spec.container.image.reference == reference;
    let Some(mut probe) = stack.spec.services.values().find(|spec| follows(spec)).cloned() else { return Ok(()) };
    probe.container.image.digest = None;
    images::pin_service(context, &state, name, &mut probe, Deadline::after(LOOKUP_TIMEOUT)).await?;
    let Some(digest) = probe.container.image.digest else { return Ok(()) };
    let running = |service: &stack_model::ServiceName| {
        state.services.get(&ServiceKey { stack: name.clone(), service: service.clone() })
    };
    let was_rolled_back = |service: &Service| service.rolled_back_digests.contains(&digest);
    if stack.spec.services.keys().filter_map(running).any(was_rolled_back) {
        return Ok(());
    }
    let (mut spec, mut services) = (StackSpec::clone(&stack.spec), BTreeSet::new());
    for (service, spec) in spec.services.iter_mut().filter(|(_, spec)| follows(spec)) {
        if running(service).is_some_and(|service| !service.stopped)
            && spec.container.image.digest.as_ref() != Some(&digest)
        {
            spec.container.image.digest = Some(digest.clone());
            services.insert(service.clone());
        }
    }
    if services.is_empty() {
        return Ok(());
    }
    if let Some(reason) = stack_impact::migrations::splitting_update(&state, stack, reference) {
        return Err(Failure::new(ErrorCode::Conflict, reason));
    }
    let message = Some(format!("new digest of {reference}"));
    let options = ReleaseOptions { kind: ReleaseKind::ImageUpdate, message, atomic: true, ..ReleaseOptions::default() };
    let (spec, expected_revision) = (Box::new(spec), Some(stack.revision));
    let command =
        Command::Release { spec, expected_revision, contents: Contents::new(), services: Some(services), options };
    context.propose(command).await.map(drop)
}
