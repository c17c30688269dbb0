//! Pure. Deploys, scales and removes stacks, and rolls services back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::spec::{MountSource, NetworkAttachment, NetworkMode, ServiceSpec, StackSpec, VolumeSpec};
use stack_model::{Contents, RequestId, ServiceKey, ServiceName, StackName, Task, TaskSpec};

use super::{Applied, Entry, changed, unchanged};
use crate::rejected::Rejected;
use crate::state::{Service, Stack, State, Update, UpdateState};
use crate::{history, networks, ports, reconciliation, schedule, secrets};

/// Which services a new stack specification is applied to.
pub(super) enum Scope {
    /// All services.
    Stack,
    /// At most one service. `force` replaces the service's tasks even if they are unchanged.
    Service { service: Option<ServiceName>, force: bool },
}

impl Scope {
    pub(super) fn has(&self, key: &ServiceKey) -> bool {
        match self {
            Self::Stack => true,
            Self::Service { service, .. } => service.as_ref() == Some(&key.service),
        }
    }
}

pub(super) fn put_stack(
    state: &mut State,
    mut spec: StackSpec,
    expected_revision: Option<u64>,
    contents: Contents,
    scope: &Scope,
    entry: &Entry,
) -> Result<Applied, Rejected> {
    let present = state.stacks.get(&spec.name).filter(|stack| !stack.removing).map_or(0, |stack| stack.revision);
    if let Some(expected) = expected_revision
        && expected != present
    {
        return Err(Rejected::Conflict { stack: spec.name, expected, present });
    }
    // A stack is removed together with its last resource.
    let has_files = spec.secrets.values().chain(spec.configs.values()).any(|file| !file.external);
    let has_placeholders = services_of(state, &spec.name).any(|key| !scope.has(key) && state.is_placeholder(key));
    let is_edit = matches!(scope, Scope::Service { .. });
    if is_edit && spec.services.is_empty() && !has_files && !has_placeholders {
        return remove_stack(state, &spec.name, entry.request.as_ref());
    }
    // Run all validation before changing any state.
    secrets::settle(state, &mut spec, &contents)?;
    let mut desired: BTreeMap<ServiceKey, (ServiceSpec, TaskSpec)> = BTreeMap::new();
    let mut services: BTreeMap<ServiceKey, ServiceSpec> = BTreeMap::new();
    for (name, service) in &spec.services {
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        if let Some(image) = service.container.images().find(|image| image.digest.is_none()) {
            return Err(Rejected::NoDigest { service: key, image: image.reference.clone() });
        }
        // After a rollback, a service's ports can differ from those in its stack spec.
        let running = state.services.get(&key).filter(|_| !scope.has(&key));
        services.insert(key, running.map_or(service, |running| &running.spec).clone());
    }
    let keys: Vec<ServiceKey> = services.keys().cloned().collect();
    let force = matches!(scope, Scope::Service { force: true, .. });
    ports::fill(state, &spec.name, &mut services)?;
    for (key, service) in services.into_iter().filter(|(key, _)| scope.has(key)) {
        let task_spec = task_spec(&spec, &key, &service)?;
        if is_edit {
            reconciliation::check_edit(state, &key, &task_spec)?;
        }
        desired.insert(key, (service, task_spec));
    }
    let networks = networks::with_stack(state, &spec)?;
    let same_services = desired.iter().all(|(key, (service, _))| {
        let is_same = |existing: &Service| !existing.removing && !existing.stopped && *existing.spec == *service;
        state.services.get(key).is_some_and(is_same)
    }) && !services_of(state, &spec.name).any(|key| scope.has(key) && state.is_placeholder(key));
    if let Some(stack) = state.stacks.get_mut(&spec.name)
        && !stack.removing
        && *stack.spec == spec
        && same_services
        && !force
    {
        if entry.origin.is_some() {
            stack.origin.clone_from(&entry.origin);
        }
        let revision = stack.revision;
        let changed = match scope {
            Scope::Service { service: Some(service), .. } => {
                super::stamps::touch(state, &ServiceKey { stack: spec.name, service: service.clone() })
            }
            Scope::Service { service: None, .. } | Scope::Stack => false,
        };
        return Ok(Applied { revision, changed, skipped: 0 });
    }

    state.networks = networks;
    secrets::keep(state, contents);
    let revision = state.revision;
    let now = state.time;
    let request = entry.request.as_ref();
    let present = state.stacks.get(&spec.name).cloned();
    let present = present.as_ref();
    let created_at = present.map_or(now, |stack| stack.created_at);
    // Keep the stored origin if the client sends none.
    let origin = entry.origin.clone().or_else(|| present.and_then(|stack| stack.origin.clone()));
    let is_gone =
        |key: &&ServiceKey| !spec.services.contains_key(&key.service) && (scope.has(key) || !state.is_placeholder(key));
    let gone: Vec<ServiceKey> = services_of(state, &spec.name).filter(is_gone).cloned().collect();
    for key in gone {
        if let Some(service) = state.services.get_mut(&key) {
            service.removing = true;
            service.request = request.cloned();
            service.unplaced = None;
        }
    }
    for (key, (service, task_spec)) in desired {
        put_service(state, key, service, task_spec, force, request);
    }
    restart_dependents(state, &keys, request);
    for key in keys.iter().filter(|key| scope.has(key)) {
        networks::settle_service(state, key);
    }
    let name = spec.name.clone();
    let before = present.filter(|stack| !stack.removing);
    let versions = before.map(|stack| stack.versions.clone()).unwrap_or_default();
    let is_new_spec = before.is_none_or(|stack| *stack.spec != spec);
    let spec = Arc::new(spec);
    let stack = Stack { spec, origin, revision, created_at, updated_at: now, removing: false, versions };
    state.stacks.insert(name.clone(), stack);
    if is_new_spec {
        history::note(state, &name, before, entry, false);
    }
    secrets::adopt(state, &name);
    networks::sweep(state);
    secrets::sweep(state);
    Ok(changed(state))
}

/// Restarts dependents with `restart: true` when their dependency is replaced, and gates new versions on their
/// dependencies.
pub(crate) fn restart_dependents(state: &mut State, keys: &[ServiceKey], request: Option<&RequestId>) {
    let revision = state.revision;
    loop {
        let is_new = |state: &State, key: &ServiceKey| {
            state.services.get(key).is_some_and(|service| service.version == revision)
        };
        let follows = |key: &&ServiceKey| {
            let Some(service) = state.services.get(*key).filter(|_| !is_new(state, key)) else { return false };
            service.spec.depends_on.iter().any(|(name, dependency)| {
                let other = ServiceKey { stack: key.stack.clone(), service: name.clone() };
                dependency.restart && is_new(state, &other)
            })
        };
        let Some(key) = keys.iter().find(follows) else { break };
        let runs = state.tasks_of(key).any(Task::is_active);
        let now = state.time;
        if let Some(service) = state.services.get_mut(key) {
            Arc::make_mut(&mut service.task_spec).round = revision;
            service.version = revision;
            service.update = runs.then_some(Update { started_at: now, state: UpdateState::Rolling });
            service.request = request.cloned();
        }
    }
    for key in keys {
        if let Some(service) = state.services.get_mut(key)
            && service.version == revision
        {
            service.waits = !service.spec.depends_on.is_empty();
        }
    }
}

fn put_service(
    state: &mut State,
    key: ServiceKey,
    spec: ServiceSpec,
    mut task_spec: TaskSpec,
    force: bool,
    request: Option<&RequestId>,
) {
    let revision = state.revision;
    let now = state.time;
    let runs = state.tasks_of(&key).any(Task::is_active);
    let is_placeholder = state.is_placeholder(&key);
    match state.services.get_mut(&key) {
        Some(service) => {
            if service.removing {
                service.removing = false;
                service.previous = None;
                service.previous_task_spec = None;
                service.update = None;
            }
            task_spec.round = if force { revision } else { service.task_spec.round };
            // This also covers a rollout that has just stopped the only task.
            let runs = runs || service.update.as_ref().is_some_and(Update::is_unproved);
            if *service.task_spec != task_spec {
                if !is_placeholder {
                    remember_previous(service, &task_spec);
                }
                service.task_spec = Arc::new(task_spec);
                service.version = revision;
                service.update = runs.then_some(Update { started_at: now, state: UpdateState::Rolling });
            } else if service
                .update
                .as_ref()
                .is_some_and(|update| matches!(update.state, UpdateState::RolledBack { .. }))
            {
                // The rolled-back spec is now the desired one.
                service.update = None;
            } else if *service.spec != spec
                && service.update.as_ref().is_some_and(|update| matches!(update.state, UpdateState::Paused { .. }))
            {
                // Any deploy resumes a paused rollout, even one that only changes the update policy.
                service.update = Some(Update { started_at: now, state: UpdateState::Rolling });
            }
            if *service.spec != spec || service.version == revision || service.stopped {
                service.request = request.cloned();
            }
            service.stopped = false;
            if *service.spec != spec {
                service.spec = Arc::new(spec);
                service.unplaced = None;
            }
        }
        None => {
            let service = Service::new(spec, Arc::new(task_spec), revision);
            state.services.insert(key, Service { request: request.cloned(), ..service });
        }
    }
}

/// Records the rollback target: the last spec whose rollout was not interrupted. A spec that is not yet known to work
/// is never a target.
fn remember_previous(service: &mut Service, desired: &TaskSpec) {
    let is_unproved = service.update.as_ref().is_some_and(Update::is_unproved);
    if !is_unproved || service.previous.is_none() {
        service.previous = Some(Arc::clone(&service.spec));
        service.previous_task_spec = Some(Arc::clone(&service.task_spec));
    } else if service.previous_task_spec.as_deref() == Some(desired) {
        service.previous = None;
        service.previous_task_spec = None;
    }
}

pub(super) fn services_of<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = &'a ServiceKey> {
    state.services.keys().filter(move |key| key.stack == *stack)
}

/// Builds a task spec from the service's container and the stack resources that it references.
fn task_spec(stack: &StackSpec, key: &ServiceKey, service: &ServiceSpec) -> Result<TaskSpec, Rejected> {
    let full_name = |given: Option<&String>, name: &str| stack.name.full_name(given, name);
    let mut networks = BTreeMap::new();
    if service.container.network_mode == NetworkMode::Networks {
        let own_name = key.service.as_str().to_owned();
        if service.networks.is_empty() {
            let given = stack.networks.get("default").and_then(|network| network.name.as_ref());
            let attachment = NetworkAttachment { aliases: vec![own_name.clone()], ..NetworkAttachment::default() };
            networks.insert(full_name(given, "default"), attachment);
        }
        for (name, attachment) in &service.networks {
            let given = match stack.networks.get(name) {
                Some(network) => network.name.as_ref(),
                None if name == "default" => None,
                None => return Err(Rejected::UnknownNetwork { service: key.clone(), network: name.clone() }),
            };
            let mut aliases = vec![own_name.clone()];
            aliases.extend(attachment.aliases.iter().cloned());
            networks.insert(full_name(given, name), NetworkAttachment { aliases, ..attachment.clone() });
        }
    }
    let mut volumes = BTreeMap::new();
    for mount in &service.container.mounts {
        if let MountSource::Volume { name: Some(name), .. } = &mount.source {
            let Some(volume) = stack.volumes.get(name) else {
                return Err(Rejected::UnknownVolume { service: key.clone(), volume: name.clone() });
            };
            let full = volume.name_in_tasks(full_name(volume.name.as_ref(), name));
            let named = VolumeSpec { name: Some(full), backup: None, standby: None, ..volume.clone() };
            volumes.insert(name.clone(), named);
        }
    }
    Ok(TaskSpec {
        container: service.container.clone(),
        resources: service.resources,
        restart: service.restart,
        ports: service.ports.clone(),
        networks,
        volumes,
        files: secrets::of_task(stack, key, service)?,
        round: 0,
    })
}

pub(super) fn remove_stack(
    state: &mut State,
    name: &StackName,
    request: Option<&RequestId>,
) -> Result<Applied, Rejected> {
    let stack = state.stacks.get_mut(name).ok_or_else(|| Rejected::UnknownStack { stack: name.clone() })?;
    stack.removing = true;
    let keys: Vec<ServiceKey> = services_of(state, name).cloned().collect();
    for key in keys {
        if let Some(service) = state.services.get_mut(&key) {
            service.removing = true;
            service.request = request.cloned();
            service.unplaced = None;
        }
    }
    Ok(changed(state))
}

pub(super) fn scale(
    state: &mut State,
    replicas: &BTreeMap<ServiceKey, u32>,
    entry: &Entry,
) -> Result<Applied, Rejected> {
    for key in replicas.keys() {
        if state.is_placeholder(key) {
            return Err(Rejected::NewerThanBackup { service: key.clone() });
        }
        let service = state
            .services
            .get(key)
            .filter(|service| !service.removing)
            .ok_or_else(|| Rejected::UnknownService { service: key.clone() })?;
        if service.spec.mode.slots().is_none() {
            return Err(Rejected::NotReplicated { service: key.clone() });
        }
    }
    let revision = state.revision;
    let now = state.time;
    let before = state.stacks.clone();
    for (key, &replicas) in replicas {
        let Some(service) = state.services.get_mut(key) else { continue };
        let Some(mode) = service.spec.mode.with_slots(replicas) else { continue };
        if service.spec.mode == mode {
            continue;
        }
        Arc::make_mut(&mut service.spec).mode = mode;
        service.request = entry.request.clone();
        service.unplaced = None;
        if let Some(stack) = state.stacks.get_mut(&key.stack) {
            if let Some(service) = Arc::make_mut(&mut stack.spec).services.get_mut(&key.service) {
                service.mode = mode;
            }
            stack.revision = revision;
            stack.updated_at = now;
        }
    }
    let stacks: BTreeSet<&StackName> = replicas.keys().map(|key| &key.stack).collect();
    let is_changed = |stack: &&StackName| state.stacks.get(*stack).is_some_and(|stack| stack.revision == revision);
    let changed_stacks: Vec<&StackName> = stacks.into_iter().filter(is_changed).collect();
    for stack in &changed_stacks {
        history::note(state, stack, before.get(*stack), entry, true);
    }
    Ok(if changed_stacks.is_empty() { unchanged(state) } else { changed(state) })
}

/// Whether the service has a previous spec whose ports are still free.
pub(crate) fn can_roll_back(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let Some(previous) = &service.previous else { return false };
    service.previous_task_spec.is_some()
        && state.services.iter().filter(|(other, _)| *other != key).all(|(_, other)| {
            previous.ports.iter().all(|port| other.spec.ports.iter().all(|theirs| !schedule::exclude(port, theirs)))
        })
}

pub(super) fn roll_back(state: &mut State, key: &ServiceKey, version: u64, reason: String) -> bool {
    let Some(service) = state.services.get(key) else { return false };
    if service.version != version || !can_roll_back(state, key, service) {
        return false;
    }
    let (Some(previous), Some(task_spec)) = (service.previous.clone(), service.previous_task_spec.clone()) else {
        return false;
    };
    // Keep the current replica count.
    let spec = ServiceSpec { mode: service.spec.mode, ..(*previous).clone() };
    let update = Update { started_at: state.time, state: UpdateState::RollingBack { reason } };
    let revision = state.revision;
    if let Some(service) = state.services.get_mut(key) {
        service.spec = Arc::new(spec);
        service.task_spec = task_spec;
        service.version = revision;
        service.previous = None;
        service.previous_task_spec = None;
        service.update = Some(update);
        // The previous spec's dependencies were already met.
        service.waits = false;
    }
    networks::settle_service(state, key);
    true
}
