//! Pure. A rename that leaves the old service in place would start a second database on the same files.

use stack_api::ErrorCode;
use stack_model::spec::{ContainerSpec, Mount, MountSource};
use stack_model::{ServiceKey, ServiceName, ServiceSpec, StackSpec};
use stack_planner::volumes::copies;
use stack_planner::volumes::groups::{BATCH_WINDOW, has_stack_name};
use stack_planner::{Service, State};

use super::Failure;

/// The running single replicas that write to data at the same path as a new service, each with that path.
fn rivals<'a>(
    state: &'a State,
    spec: &'a StackSpec,
    name: &ServiceName,
) -> impl Iterator<Item = (&'a ServiceKey, &'a Service, &'a str)> + use<'a> {
    let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
    let is_server = |service: &ServiceSpec| !service.mode.is_job() && service.container.sidecar.is_none();
    let new =
        spec.services.get(name).filter(|new| is_server(new) && state.services.get(&key).is_none_or(|old| old.removing));
    let has_data = move |mount: &&Mount| {
        let storage = match &mount.source {
            MountSource::Volume { name: Some(key), .. } => {
                spec.name.full_name(spec.volumes.get(key).and_then(|one| one.name.as_ref()), key)
            }
            MountSource::Bind { path, .. } => path.clone(),
            MountSource::Volume { name: None, .. } | MountSource::Image { .. } | MountSource::Tmpfs { .. } => {
                return false;
            }
        };
        !mount.read_only
            && [format!("{storage}.1"), storage].iter().any(|name| !copies::irreplaceable(state, name).is_empty())
    };
    new.into_iter().flat_map(|new| &new.container.mounts).filter(has_data).flat_map(move |mount| {
        let writers = state.services_of(&spec.name).filter(move |(_, old)| {
            !old.removing
                && !old.stopped
                && is_server(&old.spec)
                && old.spec.mode.slots() == Some(1)
                && old.spec.container.mounts.contains(mount)
        });
        writers.map(|(key, old)| (key, old, mount.target.as_str()))
    })
}

fn rejection(new: &ServiceName, (old, _, path): (&ServiceKey, &Service, &str), remedy: &str) -> Failure {
    // Docker's client prints no hint.
    Failure::new(
        ErrorCode::Conflict,
        format!("`{new}` would write to the data at {path} while {old} still does. If it was renamed, {remedy}"),
    )
}

/// For `stack deploy --service`, whose file shows that the old service is gone.
pub(super) fn check_partial(state: &State, file: &StackSpec, name: &ServiceName) -> Result<(), Failure> {
    let rival = rivals(state, file, name).find(|(old, ..)| !file.services.contains_key(&old.service));
    rival.map_or(Ok(()), |rival| {
        Err(rejection(name, rival, "deploy without `--service`; otherwise put both into the file"))
    })
}

/// `docker stack deploy` does not show its file, so only an identical program counts.
pub(super) fn check_docker(
    state: &State,
    spec: &StackSpec,
    name: &ServiceName,
    now: stack_model::Timestamp,
) -> Result<(), Failure> {
    let Some(new) = spec.services.get(name).filter(|new| has_stack_name(new)) else {
        return Ok(());
    };
    let program = |one: &ContainerSpec| {
        let image = one.image.reference.parse::<stack_model::Reference>().ok().map(|image| image.name());
        (
            image,
            one.entrypoint.clone(),
            one.command.clone(),
            one.environment.clone(),
            one.configs.clone(),
            one.mounts.clone(),
        )
    };
    // A younger service may be of the same deploy.
    let rival = rivals(state, spec, name).find(|(_, old, _)| {
        program(&old.spec.container) == program(&new.container)
            && old.record.as_ref().is_none_or(|record| now.since(record.created_at) >= BATCH_WINDOW)
    });
    rival.map_or(Ok(()), |rival| {
        Err(rejection(name, rival, "deploy with `--prune`; otherwise let their environments differ"))
    })
}
