//! Pure. The former specification of a service, and the return to it.

use stack_model::spec::{NetworkSpec, ServiceSpec};
use stack_model::{ServiceKey, SharedFile, StackSpec, TaskSpec};
use stack_planner::{Service, State, UpdateState};

use crate::Refused;

/// The service before its last change.
pub fn former(service: &Service) -> Option<(&ServiceSpec, &TaskSpec)> {
    match service.record.as_ref().and_then(|record| record.former.as_deref()) {
        Some(spec) => Some((spec, &service.task_spec)),
        None => service.previous.as_deref().zip(service.previous_task_spec.as_deref()),
    }
}

/// Whether a failed update returned the service to another specification than its stack has.
pub fn is_rolled_back(service: &Service, wanted: &ServiceSpec) -> bool {
    let state = service.update.as_ref().map(|update| &update.state);
    // A restart forgets the update. Ports always differ where the cluster drew their numbers.
    matches!(state, Some(UpdateState::RollingBack { .. } | UpdateState::RolledBack { .. }))
        || *service.spec != ServiceSpec { ports: service.spec.ports.clone(), ..wanted.clone() }
}

/// Puts the former specification of a service into its stack.
pub fn roll_back(state: &State, stack: &mut StackSpec, key: &ServiceKey) -> Result<(), Refused> {
    let none = || Refused::Invalid(format!("service {key} does not have a previous spec"));
    let (spec, task_spec) = state.services.get(key).and_then(former).ok_or_else(none)?;
    restore_references(state, stack, spec, task_spec)?;
    stack.services.insert(key.service.clone(), spec.clone());
    Ok(())
}

/// Names the networks, secrets and configs again that a former specification uses and the stack has dropped.
pub fn restore_references(
    state: &State,
    stack: &mut StackSpec,
    spec: &ServiceSpec,
    task: &TaskSpec,
) -> Result<(), Refused> {
    // Those of Docker's clients have their full name as their key.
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
            return Err(Refused::Conflict(format!(
                "{} {} was changed or removed since that version: create it again, or use `stack rollback {}`",
                file.kind, file.name, stack.name
            )));
        }
    }
    Ok(())
}
