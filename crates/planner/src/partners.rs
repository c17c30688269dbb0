//! Pure. Lookups between sidecars and their partners.

use std::borrow::Cow;

use stack_model::spec::ContainerSpec;
use stack_model::{ServiceKey, ServiceName, Task, TaskSpec};

use crate::state::{Service, State};

pub(crate) fn partner_name(container: &ContainerSpec) -> Option<&ServiceName> {
    container.sidecar.as_ref().map(|sidecar| &sidecar.partner)
}

/// The partner of a sidecar. `None` for other services, and if the partner does not exist.
#[must_use]
pub fn partner<'a>(
    state: &'a State,
    key: &ServiceKey,
    container: &ContainerSpec,
) -> Option<(&'a ServiceKey, &'a Service)> {
    state.services.get_key_value(&sibling(key, partner_name(container)?))
}

/// The task that a sidecar's task runs beside.
#[must_use]
pub fn partner_task<'a>(state: &'a State, task: &Task) -> Option<&'a Task> {
    state.tasks.get(&task.spec.partner_task(task.id, &task.service.service)?)
}

/// A task, then those of its sidecars.
pub(crate) fn with_sidecars<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a Task> {
    std::iter::once(task).chain(task.spec.sidecar_tasks(task.id).filter_map(|id| state.tasks.get(&id)))
}

/// A service and its sidecars, each with its task specification.
pub(crate) fn members<'a>(
    key: &'a ServiceKey,
    spec: &'a TaskSpec,
) -> impl Iterator<Item = (Cow<'a, ServiceKey>, &'a TaskSpec)> {
    let sidecars = spec.sidecars.iter().map(|(name, sidecar)| (Cow::Owned(sibling(key, name)), &**sidecar));
    std::iter::once((Cow::Borrowed(key), spec)).chain(sidecars)
}

/// Another service of the same stack.
pub(crate) fn sibling(key: &ServiceKey, name: &ServiceName) -> ServiceKey {
    ServiceKey { stack: key.stack.clone(), service: name.clone() }
}
