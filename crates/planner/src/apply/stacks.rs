//! Pure. Deploys, scales and removes stacks, and rolls services back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::release::{ReleaseKind, ReleaseOutcome};
use stack_model::spec::{MountSource, NetworkAttachment, NetworkMode, ServiceMode, ServiceSpec, StackSpec, VolumeSpec};
use stack_model::{Contents, RequestId, ServiceKey, ServiceName, StackName, Task, TaskSpec};

use super::{Applied, Entry, changed, releases, unchanged};
use crate::apply::secrets::{self, Pinned};
use crate::ingress::handover;
use crate::networks::{self, ports};
use crate::rejected::Rejected;
use crate::release::history::{self, NewVersion};
use crate::release::{self, ReleaseOptions};
use crate::rollout::machine::Rollout;
use crate::rollout::published_ports;
use crate::rollout::verdict::{self, Verdict};
use crate::rollout::{can_roll_back, sidecars, stable};
use crate::state::{PreviousVersion, Service, Stack, State};
use crate::volumes::reconciliation;

/// A new specification for a stack.
pub(super) struct Deploy {
    pub(super) spec: StackSpec,
    pub(super) expected_revision: Option<u64>,
    pub(super) contents: Contents,
    /// The services that it is applied to. `None` means all.
    pub(super) services: Option<BTreeSet<ServiceName>>,
    pub(super) options: ReleaseOptions,
}

impl Deploy {
    /// Whether it is an edit that changes only replica counts.
    pub(super) fn only_scales(&self, present: &StackSpec) -> bool {
        self.options.kind == ReleaseKind::Edit && !self.options.force && history::is_scaling(present, &self.spec)
    }
}

pub(super) fn put_stack(state: &mut State, deploy: Deploy, entry: &Entry) -> Result<Applied, Rejected> {
    let is_whole_file = deploy.options.kind == ReleaseKind::Deploy && deploy.services.is_none();
    let stack = deploy.spec.name.clone();
    let departures = crate::volumes::departures::after(state, &deploy.spec, deploy.options.batch);
    let applied = store_stack(state, deploy, entry)?;
    state.departures = departures;
    if is_whole_file {
        crate::volumes::unverified::confirm(state, &stack);
    }
    Ok(applied)
}

fn store_stack(state: &mut State, deploy: Deploy, entry: &Entry) -> Result<Applied, Rejected> {
    let has_releases = state.controllers_support(PROTOCOL_0_3);
    let present = state.stacks.get(&deploy.spec.name).filter(|stack| !stack.removing);
    let only_scales = has_releases && present.is_some_and(|stack| deploy.only_scales(&stack.spec));
    let Deploy { mut spec, expected_revision, contents, services: mut scope, options } = deploy;
    let edited = scope.iter().flatten().next().filter(|_| options.kind == ReleaseKind::Edit).cloned();
    scope.iter_mut().for_each(|scope| sidecars::extend_scope(state, &spec, scope));
    let in_scope = |key: &ServiceKey| scope.as_ref().is_none_or(|names| names.contains(&key.service));
    let present = present.map_or(0, |stack| stack.revision);
    if let Some(expected) = expected_revision
        && expected != present
    {
        return Err(Rejected::Conflict { stack: spec.name, expected, present });
    }
    // A stack is removed together with its last resource.
    let has_files = spec.secrets.values().chain(spec.configs.values()).any(|file| !file.external);
    let has_placeholders = services_of(state, &spec.name).any(|key| !in_scope(key) && state.is_placeholder(key));
    let is_edit = scope.is_some();
    if is_edit && spec.services.is_empty() && !has_files && !has_placeholders {
        return remove_stack(state, &spec.name, entry.request.as_ref());
    }
    // Run all validation before changing any state.
    let is_requested =
        |mode| options.kind == ReleaseKind::Edit || (!is_edit && mode != ServiceMode::Replicated { replicas: 1 });
    sidecars::align_modes(state, &mut spec, is_requested)?;
    let pinned = if options.kind == ReleaseKind::Rollback {
        Pinned::All
    } else if is_edit && state.controllers_support(PROTOCOL_0_4) {
        Pinned::Mounted
    } else {
        Pinned::None
    };
    secrets::settle(state, &mut spec, &contents, pinned)?;
    let mut desired: BTreeMap<ServiceKey, (ServiceSpec, TaskSpec)> = BTreeMap::new();
    let mut services: BTreeMap<ServiceKey, ServiceSpec> = BTreeMap::new();
    for (name, service) in &spec.services {
        let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
        if let Some(image) = service.container.images().find(|image| image.digest.is_none()) {
            return Err(Rejected::NoDigest { service: key, image: image.reference.clone() });
        }
        // After a rollback, a service's ports can differ from those in its stack spec.
        let running = state.services.get(&key).filter(|_| !in_scope(&key));
        services.insert(key, running.map_or(service, |running| &running.spec).clone());
    }
    let keys: Vec<ServiceKey> = services.keys().cloned().collect();
    ports::fill(state, &spec.name, &mut services)?;
    crate::ingress::check(state, &spec.name, &services)?;
    for (key, service) in services.into_iter().filter(|(key, _)| in_scope(key)) {
        let mut task_spec = task_spec(&spec, &key, &service)?;
        crate::volumes::templates::resolve(state, &key, &mut task_spec);
        if is_edit {
            reconciliation::check_edit(state, &key, &task_spec)?;
        }
        desired.insert(key, (service, task_spec));
    }
    let networks = networks::with_stack(state, &spec)?;
    let same_services = desired.iter().all(|(key, (service, task_spec))| {
        let is_same = |existing: &Service| {
            // An external file may have been updated or rolled back without this service.
            let has_same_files = !has_releases || existing.task_spec.files == task_spec.files;
            let is_resumed = options.resume && existing.rollout.has_failed();
            let has_same_spec = *existing.spec == *service && existing.task_spec.sidecars == task_spec.sidecars;
            !existing.removing && !existing.stopped && has_same_spec && has_same_files && !is_resumed
        };
        state.services.get(key).is_some_and(is_same)
    }) && !services_of(state, &spec.name).any(|key| in_scope(key) && state.is_placeholder(key));
    // After a restore, the recorded outcome says nothing about what the hosts run.
    let is_unverified = state.newer_tasks().any(|task| task.service.stack == spec.name && in_scope(&task.service))
        || state.reconciliation.as_ref().is_some_and(|found| !found.pending.is_empty());
    let is_retried = |stack: &Stack| {
        let unproven = stack.latest_release().into_iter().flat_map(|(_, release)| &release.unproven);
        options.retry && (is_unverified || desired.keys().any(|key| unproven.clone().any(|name| *name == key.service)))
    };
    if let Some(stack) = state.stacks.get_mut(&spec.name)
        && !stack.removing
        && *stack.spec == spec
        && same_services
        && !options.force
        && options.kind != ReleaseKind::Retry
        && !is_retried(stack)
    {
        if entry.origin.is_some() {
            stack.origin.clone_from(&entry.origin);
        }
        let revision = stack.revision;
        let changed =
            edited.is_some_and(|service| super::stamps::touch(state, &ServiceKey { stack: spec.name, service }));
        return Ok(Applied { revision, changed, skipped: 0 });
    }

    state.networks = networks;
    secrets::keep(state, contents);
    let revision = state.revision;
    let now = state.time;
    let request = entry.request.as_ref();
    let present = state.stacks.get(&spec.name).cloned();
    let judged = present.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4));
    let moves_routes = judged.is_some_and(|stack| handover::needs_atomic_release(&stack.spec, &spec));
    let options =
        ReleaseOptions { atomic: options.atomic || (moves_routes && options.kind == ReleaseKind::Deploy), ..options };
    let evidence =
        judged.map(|stack| (verdict::late_evidence(state, stack), release::failed_jobs::only_failed(state, stack)));
    let created_at = present.as_ref().map_or(now, |stack| stack.created_at);
    // Keep the stored origin if the client sends none.
    let origin = entry.origin.clone().or_else(|| present.as_ref().and_then(|stack| stack.origin.clone()));
    let is_gone =
        |key: &&ServiceKey| !spec.services.contains_key(&key.service) && (in_scope(key) || !state.is_placeholder(key));
    let gone: Vec<ServiceKey> = services_of(state, &spec.name).filter(is_gone).cloned().collect();
    let superseded: BTreeSet<ServiceKey> =
        desired.keys().chain(&gone).filter(|key| reconciliation::is_superseded(state, key)).cloned().collect();
    for key in &gone {
        if let Some(service) = state.services.get_mut(key) {
            service.removing = true;
            service.request = request.cloned();
            service.unplaced = None;
        }
    }
    let mut released: BTreeSet<ServiceKey> = desired.keys().cloned().chain(gone.into_iter().filter(in_scope)).collect();
    let has_closed_routes =
        state.controllers_support(PROTOCOL_0_4) && state.ingress.closed(&spec.name).next().is_some();
    // New content is no reason to run the old migration that a rollback has left out.
    let keeps_skipped = options.kind == ReleaseKind::FileUpdate && state.controllers_support(PROTOCOL_0_4);
    let skipped = state.services_of(&spec.name).filter(|(_, job)| keeps_skipped && job.rollout.is_skipped());
    let skipped: Vec<ServiceKey> = skipped.map(|(key, _)| key.clone()).collect();
    let follows_restore = has_closed_routes || !superseded.is_empty();
    for (key, (service, task_spec)) in desired {
        let was_stopped = state.services.get(&key).is_some_and(|service| service.stopped);
        put_service(state, key.clone(), service, task_spec, (options.force, only_scales), request);
        // The version of the backup may lack access rules, or have a successor on an awaited host.
        let is_doubtful = has_closed_routes || reconciliation::is_unconfirmed(state, &key);
        state.services.get_mut(&key).filter(|_| is_doubtful).into_iter().for_each(|one| one.previous = None);
        // New content is no reason to start a service.
        if was_stopped && options.kind == ReleaseKind::FileUpdate {
            state.services.get_mut(&key).into_iter().for_each(|service| service.stopped = true);
            released.remove(&key);
        }
    }
    for key in &superseded {
        state.services.get_mut(key).into_iter().for_each(|service| service.supersede(revision));
    }
    restart_dependents(state, &keys, request);
    for key in keys.iter().filter(|key| in_scope(key)) {
        networks::settle_service(state, key);
    }
    let name = spec.name.clone();
    let mut before = present.filter(|stack| !stack.removing);
    let new_version = if only_scales {
        Some(NewVersion::Scale)
    } else if has_releases {
        let is_restarted =
            |key: &&ServiceKey| state.services.get(*key).is_some_and(|one| one.version == revision && !one.stopped);
        released.extend(keys.iter().filter(is_restarted).cloned());
        released.iter().for_each(|key| releases::prepare_service(state, key, &spec, &options));
        skipped.iter().for_each(|key| state.services.get_mut(key).into_iter().for_each(|job| job.rollout.skip()));
        let services = released.into_iter().map(|key| key.service).collect();
        Some(release::begin(before.as_mut(), services, evidence, (options, follows_restore), (revision, now)))
    } else {
        before.as_ref().is_none_or(|stack| *stack.spec != spec).then_some(NewVersion::Change(None))
    };
    let (versions, lock) =
        before.as_ref().map(|stack| (stack.versions.clone(), stack.lock.clone())).unwrap_or_default();
    let served_ports = before.as_ref().map(|old| published_ports::inherited(state, old)).unwrap_or_default();
    let spec = Arc::new(spec);
    let stack =
        Stack { spec, origin, revision, created_at, updated_at: now, removing: false, versions, lock, served_ports };
    state.stacks.insert(name.clone(), stack);
    if let Some(new_version) = new_version {
        history::note(state, &name, before.as_ref(), entry, new_version);
    }
    secrets::adopt(state, &name);
    history::take_over(state, &name);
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
            service.rollout.restart(runs.then_some(now));
            service.request = request.cloned();
        }
    }
    for key in keys {
        if let Some(service) = state.services.get_mut(key)
            && service.version == revision
        {
            service.rollout.set_gated(!service.spec.depends_on.is_empty());
        }
    }
}

fn put_service(
    state: &mut State,
    key: ServiceKey,
    spec: ServiceSpec,
    mut task_spec: TaskSpec,
    (force, only_scales): (bool, bool),
    request: Option<&RequestId>,
) {
    let revision = state.revision;
    let now = state.time;
    let runs = state.tasks_of(&key).any(Task::is_active);
    let (is_placeholder, has_served_on) = (state.is_placeholder(&key), stable::may_stand_in(state, &key));
    match state.services.get_mut(&key) {
        Some(service) => {
            if std::mem::take(&mut service.removing) && !has_served_on {
                service.previous = None;
                service.rollout.set_update(None);
            }
            // A return to the stable version keeps the tasks that still run it.
            let stable = service.rollout.stable().map(|stable| &stable.task_spec);
            let is_restored = |stable: &&Arc<TaskSpec>| {
                reconciliation::is_same_spec(stable, &task_spec)
                    && !reconciliation::is_same_spec(&service.task_spec, &task_spec)
            };
            task_spec.round =
                if force { revision } else { stable.filter(is_restored).unwrap_or(&service.task_spec).round };
            // This also covers a rollout that has just stopped the only task.
            let runs = runs || service.rollout.is_unproved();
            if *service.task_spec != task_spec {
                if !is_placeholder {
                    remember_previous(service, &task_spec);
                }
                service.task_spec = Arc::new(task_spec);
                service.version = revision;
                service.rollout.begin(runs.then_some(now));
            } else if matches!(service.rollout, Rollout::RolledBack { .. }) {
                // The rolled-back spec is now the desired one.
                service.rollout.set_update(None);
            } else if *service.spec != spec && service.rollout.has_failed() && !only_scales {
                // Any deploy resumes a paused rollout, even one that only changes the update policy.
                service.rollout.restart(Some(now));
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
    if !service.rollout.is_unproved() || service.previous.is_none() {
        service.previous =
            Some(PreviousVersion { spec: Arc::clone(&service.spec), task_spec: Arc::clone(&service.task_spec) });
    } else {
        service.previous.take_if(|previous| *previous.task_spec == *desired);
    }
}

pub(super) fn services_of<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = &'a ServiceKey> {
    state.services_of(stack).map(|(key, _)| key)
}

/// Builds a task spec from the service's container and the stack resources that it references.
fn task_spec(stack: &StackSpec, key: &ServiceKey, service: &ServiceSpec) -> Result<TaskSpec, Rejected> {
    let full_name = |given: Option<&String>, name: &str| stack.name.full_name(given, name);
    let mut networks = BTreeMap::new();
    let own_sidecars = || sidecars::of(stack, &key.service).filter(|_| service.container.sidecar.is_none());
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
    let mut sidecars = BTreeMap::new();
    for (name, sidecar) in own_sidecars() {
        if sidecar.container.sidecar.as_ref().is_some_and(|sidecar| sidecar.network) {
            let aliases = networks::dns_names::spellings(&stack.name, name);
            networks.values_mut().for_each(|attachment| attachment.aliases.extend(aliases.clone()));
        }
        sidecars.insert(name.clone(), Arc::new(task_spec(stack, &crate::partners::sibling(key, name), sidecar)?));
    }
    let mut volumes = BTreeMap::new();
    for mount in &service.container.mounts {
        if let MountSource::Volume { name: Some(name), .. } = &mount.source {
            let Some(volume) = stack.volumes.get(name) else {
                return Err(Rejected::UnknownVolume { service: key.clone(), volume: name.clone() });
            };
            let full = volume.name_in_tasks(full_name(volume.name.as_ref(), name));
            let standby = volume.standby.and_then(stack_model::spec::StandbySpec::in_tasks);
            let named = VolumeSpec { name: Some(full), backup: None, standby, ..volume.clone() };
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
        sidecars,
    })
}

pub(super) fn remove_stack(
    state: &mut State,
    name: &StackName,
    request: Option<&RequestId>,
) -> Result<Applied, Rejected> {
    let stack = state.stacks.get_mut(name).ok_or_else(|| Rejected::UnknownStack { stack: name.clone() })?;
    stack.removing = true;
    if let Some(release) = stack.release_in_progress_mut() {
        let (reason, unproven) = (Some("the stack was removed".to_owned()), release.services.clone());
        release.end(Verdict { outcome: ReleaseOutcome::Failed, reason, failed_service: None, unproven }, state.time);
    }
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
        // New replicas would have the version of the backup, beside the newer one or on its data.
        if state.controllers_support(PROTOCOL_0_4) {
            reconciliation::check_replaceable(state, key)?;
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
        history::note(state, stack, before.get(*stack), entry, NewVersion::Scale);
    }
    Ok(if changed_stacks.is_empty() { unchanged(state) } else { changed(state) })
}

pub(super) fn roll_back(state: &mut State, key: &ServiceKey, version: u64, reason: String) -> bool {
    let Some(service) = state.services.get(key) else { return false };
    if service.version != version || !can_roll_back(state, key, service) {
        return false;
    }
    let Some(PreviousVersion { spec: previous, task_spec }) = service.previous.clone() else {
        return false;
    };
    // Keep the current replica count, unless the release has lowered it. In another kind of slots the old version would get other volumes.
    let has_other_slots = service.spec.mode.slots().is_some() != previous.mode.slots().is_some();
    let is_lowered = service.spec.mode.slots() < previous.mode.slots()
        && state.stacks.get(&key.stack).is_some_and(|stack| stack.scaled_at(&key.service) < Some(version));
    let is_undone = (has_other_slots || is_lowered) && state.controllers_support(PROTOCOL_0_4);
    let mode = if is_undone { previous.mode } else { service.spec.mode };
    let spec = ServiceSpec { mode, ..(*previous).clone() };
    let revision = state.revision;
    if let Some(service) = state.services.get_mut(key) {
        service.spec = Arc::new(spec);
        service.task_spec = task_spec;
        service.version = revision;
        service.previous = None;
        // No gate closes, because the previous spec's dependencies were already met.
        service.rollout.roll_back(state.time, reason);
    }
    networks::settle_service(state, key);
    true
}
