//! Pure. A renamed service keeps serving until its successor can, as it would in an update.

use stack_model::{Reference, ServiceKey, ServiceSpec, Task};

use crate::state::{Service, State};

/// The new service that takes the place of a removed one.
pub(crate) fn successor<'a>(state: &'a State, key: &'a ServiceKey, old: &Service) -> Option<&'a ServiceKey> {
    let stack = state.stacks.get(&key.stack).filter(|stack| old.removing && !stack.removing && is_server(old))?;
    let mut specs = stack.versions.iter().rev().filter_map(|version| version.spec.as_deref());
    let before =
        specs.find(|spec| spec.services.contains_key(&key.service)).filter(|spec| !spec.runs_once(&key.service))?;
    let succeeds = |(other, new): &(&ServiceKey, &Service)| {
        !new.removing
            && is_server(new)
            && !stack.spec.runs_once(&other.service)
            && !before.services.contains_key(&other.service)
            && is_alike(&old.spec, &new.spec)
    };
    state.services_of(&key.stack).find(succeeds).map(|(other, _)| other)
}

/// The new service for which a task of a removed one still runs.
#[must_use]
pub fn stood_in_for<'a>(state: &'a State, task: &'a Task) -> Option<&'a ServiceKey> {
    successor(state, &task.service, state.services.get(&task.service).filter(|_| task.is_active())?)
}

fn is_server(service: &Service) -> bool {
    !service.stopped && !service.is_sidecar() && !service.spec.mode.is_job()
}

/// Whether two services have a published port, a route or the name of their image in common.
#[must_use]
pub fn is_alike(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let image = |spec: &ServiceSpec| spec.container.image.reference.parse().ok().map(|image: Reference| image.name());
    old.ports.iter().any(|port| new.ports.iter().any(|other| other.published == port.published))
        || old.ingress.iter().any(|route| new.ingress.iter().any(|other| other.has_same_address(route)))
        || image(old) == image(new)
}
