//! Pure. A service's previous specification, and rolling back to it.

use stack_model::ingress::IngressRoute;
use stack_model::spec::{NetworkSpec, ServiceSpec, VolumeSpec};
use stack_model::{ServiceKey, SharedFile, StackSpec, TaskSpec};
use stack_planner::{Service, State};

use super::types as docker;
use crate::SwarmError;

/// The service before its last change. Scaling does not hide the version before an unfinished update.
pub fn previous_spec(service: &Service) -> Option<(&ServiceSpec, &TaskSpec)> {
    let previous = service.previous.as_ref().map(|previous| (&*previous.spec, &*previous.task_spec));
    match service.record.as_ref().and_then(|record| record.former.as_deref()) {
        Some(spec) if previous.is_none() || !service.rollout.is_unfinished() => Some((spec, &service.task_spec)),
        Some(_) | None => previous,
    }
}

/// Whether a failed update rolled the service back to a specification that differs from its stack's.
pub fn is_rolled_back(service: &Service, requested: &ServiceSpec) -> bool {
    // A restart clears the update state, so also compare the specs. Ignore ports, which differ if the cluster allocated
    // them.
    service.rollout.is_rolled_back()
        || *service.spec != ServiceSpec { ports: service.spec.ports.clone(), ..requested.clone() }
}

/// The new count, if that is all that a client changes of a service that was rolled back. Its stack still has the failed version, so an
/// edit would be a release.
pub fn scaling_of_rolled_back(state: &State, key: &ServiceKey, new: &docker::ServiceSpec) -> Option<u32> {
    let (service, stack) = state.services.get(key).zip(state.stacks.get(&key.stack))?;
    (is_rolled_back(service, stack.spec.services.get(&key.service)?) && !service.spec.mode.is_job()).then_some(())?;
    let mut edited = StackSpec::clone(&stack.spec);
    let is_forced = super::accept::put(state, &mut edited, &key.service, new).ok()?;
    let edited = edited.services.remove(&key.service)?;
    let count = edited.mode.slots().filter(|count| Some(*count) != service.spec.mode.slots())?;
    (!is_forced && edited == ServiceSpec { mode: service.spec.mode.with_slots(count)?, ..(*service.spec).clone() })
        .then_some(count)
}

/// Puts a service's previous specification into its stack.
pub fn roll_back(state: &State, stack: &mut StackSpec, key: &ServiceKey) -> Result<(), SwarmError> {
    let none = || SwarmError::Invalid(format!("service {key} does not have a previous spec"));
    let (spec, task_spec) = state.services.get(key).and_then(previous_spec).ok_or_else(none)?;
    restore_references(state, stack, spec, task_spec)?;
    stack.services.insert(key.service.clone(), spec.clone());
    Ok(())
}

/// Restores the volumes, networks, secrets and configs that a previous specification uses but the stack has dropped.
pub fn restore_references(
    state: &State,
    stack: &mut StackSpec,
    spec: &ServiceSpec,
    task: &TaskSpec,
) -> Result<(), SwarmError> {
    let versions = state.stacks.get(&stack.name).into_iter().flat_map(|stored| stored.versions.iter().rev());
    let versions = versions.filter_map(|version| version.spec.as_deref());
    for key in task.volumes.keys() {
        if let Some(volume) = versions.clone().find_map(|earlier| earlier.volumes.get(key)) {
            stack.volumes.entry(key.clone()).or_insert_with(|| volume.clone());
        }
    }
    // Entries added by Docker clients use their full name as the key.
    for name in spec.networks.keys().filter(|key| task.networks.contains_key(*key)) {
        let external = || NetworkSpec { name: Some(name.clone()), external: true, ..NetworkSpec::default() };
        let own = versions.clone().find_map(|earlier| earlier.networks.get(name)).filter(|one| !one.external);
        stack.networks.entry(name.clone()).or_insert_with(|| own.cloned().unwrap_or_else(external));
    }
    for key in spec.ingress.iter().flat_map(IngressRoute::secrets) {
        let Some(secret) = versions.clone().find_map(|earlier| earlier.secrets.get(key)) else { continue };
        stack.secrets.entry(key.clone()).or_insert_with(|| secret.clone());
    }
    for file in &task.files {
        let external = || SharedFile {
            name: Some(file.name.clone()),
            external: true,
            template: file.template,
            content: state.files(file.kind).get(&file.name).map(|stored| stored.content.clone()),
            ..SharedFile::default()
        };
        let mut earlier = versions.clone().filter_map(|earlier| earlier.files(file.kind).get(&file.reference.source));
        let own = earlier.find(|one| !one.external && one.content.as_ref() == Some(&file.content));
        let entry = stack.files_mut(file.kind).entry(file.reference.source.clone());
        let named = entry.or_insert_with(|| own.cloned().unwrap_or_else(external));
        if named.content.as_ref() != Some(&file.content) {
            return Err(SwarmError::Conflict(format!(
                "{} {} was changed or removed since that version: create it again, or use `stack rollback {}`",
                file.kind, file.name, stack.name
            )));
        }
    }
    Ok(())
}

/// Gives the volumes of a new service the settings that they had in a former stack, and that Docker's client cannot send.
pub fn inherit_volumes(stack: &mut StackSpec, former: &StackSpec, service: &docker::ServiceSpec) {
    let mounts = service.task_template.container_spec.iter().flat_map(|container| &container.mounts);
    for mount in mounts {
        let is_meant =
            |(key, volume): &(&String, &VolumeSpec)| former.name.full_name(volume.name.as_ref(), key) == mount.source;
        let Some((key, volume)) = former.volumes.iter().find(is_meant) else { continue };
        let has_settings =
            volume.per_replica || volume.start_empty || volume.standby.is_some() || volume.backup.is_some();
        if !has_settings || stack.volumes.iter().any(|other| other.0 == key || is_meant(&other)) {
            continue;
        }
        stack.volumes.insert(key.clone(), volume.clone());
        let credentials = volume.backup.as_ref().and_then(|backup| backup.credentials.as_ref());
        if let Some((key, secret)) = credentials.and_then(|key| former.secrets.get_key_value(key)) {
            stack.secrets.entry(key.clone()).or_insert_with(|| secret.clone());
        }
    }
}

/// Declares the networks of a former stack again. Docker's client may have seen them just before they ended with that stack.
pub fn inherit_networks(state: &State, stack: &mut StackSpec, former: &StackSpec, service: &docker::ServiceSpec) {
    let implicit = ("default".to_owned(), NetworkSpec::default());
    for docker::NetworkAttachment { target, .. } in &service.task_template.networks {
        let present = state.networks.get(target);
        let mut known = former.networks.iter().chain(present.is_none().then_some((&implicit.0, &implicit.1)));
        if let Some((key, network)) =
            known.find(|(key, network)| former.name.full_name(network.name.as_ref(), key) == *target)
            && !network.external
            && present.is_none_or(|present| present.stack.as_ref() == Some(&former.name))
        {
            stack.networks.entry(key.clone()).or_insert_with(|| network.clone());
        }
    }
}
