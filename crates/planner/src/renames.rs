//! Pure. A renamed service keeps serving until its successor can, as it would in an update.

use stack_model::spec::UpdateOrder;
use stack_model::{Phase, Reference, ServiceKey, ServiceSpec};

use crate::state::{Service, State};

/// The new service that a removed one still serves for. With `stop-first` that ends when the new one may start, and with
/// `start-first` when one of its tasks is ready.
pub(crate) fn successor<'a>(state: &'a State, key: &'a ServiceKey, old: &Service) -> Option<&'a ServiceKey> {
    let stack = state.stacks.get(&key.stack).filter(|stack| old.removing && !stack.removing && is_server(old))?;
    let mut specs = stack.versions.iter().rev().filter_map(|version| version.spec.as_deref());
    let before =
        specs.find(|spec| spec.services.contains_key(&key.service)).filter(|spec| !spec.runs_once(&key.service))?;
    let is_awaited = |(other, new): &(&ServiceKey, &Service)| {
        let has_served = || state.tasks_of(other).any(|task| task.status.ready || task.status.phase == Phase::Complete);
        !new.removing
            && is_server(new)
            && !stack.spec.runs_once(&other.service)
            && new.spec.mode.slots() != Some(0)
            && !before.services.contains_key(&other.service)
            && is_alike(&old.spec, &new.spec)
            && (new.waits || new.spec.update.order == UpdateOrder::StartFirst)
            && !has_served()
    };
    state.services_of(&key.stack).find(is_awaited).map(|(other, _)| other)
}

fn is_server(service: &Service) -> bool {
    !service.stopped && !service.is_sidecar() && !service.spec.mode.is_job()
}

/// Whether two services have a published port, a route or the name of their image in common.
fn is_alike(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let image = |spec: &ServiceSpec| spec.container.image.reference.parse().ok().map(|image: Reference| image.name());
    old.ports.iter().any(|port| new.ports.iter().any(|other| other.published == port.published))
        || old.ingress.iter().any(|route| new.ingress.iter().any(|other| other.has_same_address(route)))
        || image(old) == image(new)
}
