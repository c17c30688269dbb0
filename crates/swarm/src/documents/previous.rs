//! Pure. A service's previous specification, and rolling back to it.

use stack_model::spec::{NetworkSpec, ServiceSpec};
use stack_model::{ServiceKey, SharedFile, StackSpec, TaskSpec};
use stack_planner::{Service, State, UpdateState};

use crate::SwarmError;

/// The service before its last change.
pub fn previous_spec(service: &Service) -> Option<(&ServiceSpec, &TaskSpec)> {
    match service.record.as_ref().and_then(|record| record.former.as_deref()) {
        Some(spec) => Some((spec, &service.task_spec)),
        None => service.previous.as_deref().zip(service.previous_task_spec.as_deref()),
    }
}

/// Whether a failed update rolled the service back to a specification that differs from its stack's.
pub fn is_rolled_back(service: &Service, requested: &ServiceSpec) -> bool {
    let state = service.update.as_ref().map(|update| &update.state);
    // A restart clears the update state, so also compare the specs. Ignore ports, which differ if the cluster allocated
    // them.
    matches!(state, Some(UpdateState::RollingBack { .. } | UpdateState::RolledBack { .. }))
        || *service.spec != ServiceSpec { ports: service.spec.ports.clone(), ..requested.clone() }
}

/// Puts a service's previous specification into its stack.
pub fn roll_back(state: &State, stack: &mut StackSpec, key: &ServiceKey) -> Result<(), SwarmError> {
    let none = || SwarmError::Invalid(format!("service {key} does not have a previous spec"));
    let (spec, task_spec) = state.services.get(key).and_then(previous_spec).ok_or_else(none)?;
    restore_references(state, stack, spec, task_spec)?;
    stack.services.insert(key.service.clone(), spec.clone());
    Ok(())
}

/// Restores the networks, secrets and configs that a previous specification uses but the stack has dropped.
pub fn restore_references(
    state: &State,
    stack: &mut StackSpec,
    spec: &ServiceSpec,
    task: &TaskSpec,
) -> Result<(), SwarmError> {
    // Entries added by Docker clients use their full name as the key.
    for name in spec.networks.keys().filter(|key| task.networks.contains_key(*key)) {
        let external = || NetworkSpec { name: Some(name.clone()), external: true, ..NetworkSpec::default() };
        stack.networks.entry(name.clone()).or_insert_with(external);
    }
    for file in &task.files {
        let external = || SharedFile {
            name: Some(file.name.clone()),
            external: true,
            template: file.template,
            content: state.files(file.kind).get(&file.name).map(|stored| stored.content.clone()),
            ..SharedFile::default()
        };
        let named = stack.files_mut(file.kind).entry(file.reference.source.clone()).or_insert_with(external);
        if named.content.as_ref() != Some(&file.content) {
            return Err(SwarmError::Conflict(format!(
                "{} {} was changed or removed since that version: create it again, or use `stack rollback {}`",
                file.kind, file.name, stack.name
            )));
        }
    }
    Ok(())
}
