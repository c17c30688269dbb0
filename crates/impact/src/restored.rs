//! Pure. The first deploy of a stack after a restore. Its file is current, but the tags, external files and job results that it
//! relies on are those of the backup.

use std::borrow::Cow;
use std::collections::BTreeSet;

use stack_model::ingress::IngressRoute;
use stack_model::spec::FailureAction;
use stack_model::{
    ContentId, DesiredState, Digest, FileKind, Phase, ServiceKey, StackName, Task, TaskFile, TaskSpec, Timestamp,
};
use stack_planner::State;
use stack_planner::rollout::{desired_slots, is_current};
use stack_planner::state::Service;
use stack_planner::volumes::copies::deployed_users;
use stack_planner::volumes::reconciliation::{awaited_hosts, is_same_spec};
use stack_planner::volumes::{accesses, is_unwritten};

/// Whether a stack may have changed after the backup in ways that no deploy has repeated yet.
#[must_use]
pub fn is_unverified(state: &State, stack: &StackName) -> bool {
    state.unverified.stacks.contains(stack)
        || adopted(state, stack).next().is_some()
        || (!state.stacks.contains_key(stack) && awaited_hosts(state).is_some())
}

/// The hosts that may run a service in a newer version than the backup has, unless one that has reported has run it since before
/// the restore. A task that started later has the version of the backup in any case.
#[must_use]
pub fn awaited_for(state: &State, key: &ServiceKey) -> Option<String> {
    let is_undecided = state.reconciliation.as_ref().is_some_and(|found| !found.is_decided(key));
    let has_survived = |task: &Task| task.status.pid.is_some() && precedes_restore(state, task.status.since);
    let is_reported =
        || state.tasks_of(key).any(|task| task.is_active() && !state.is_pending(task.node) && has_survived(task));
    let is_known = !is_undecided || !state.unverified.stacks.contains(&key.stack) || !state.services.contains_key(key);
    if is_known || is_reported() { None } else { awaited_hosts(state) }
}

/// Whether the cluster stores an image, and has not changed its tags since the restore.
#[must_use]
pub fn is_image_of_backup(state: &State, digest: &Digest) -> bool {
    state.images.manifests.get(digest).is_some_and(|stored| precedes_restore(state, stored.changed_at))
}

fn precedes_restore(state: &State, time: Timestamp) -> bool {
    state.restored_at.is_some_and(|restored| time < restored)
}

fn adopted<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = &'a Task> {
    state.services_of(stack).flat_map(|(key, _)| state.tasks_of(key)).filter(|task| task.newer)
}

/// The writable relative mounts without a known write whose task ended after a restored state, and whose successor no host has
/// reported. They may have been written to, and moved to a host that has not reported since.
#[must_use]
pub fn possibly_moved(state: &State) -> BTreeSet<(&ServiceKey, Cow<'_, str>)> {
    let overdue = state.reconciliation.as_ref().filter(|found| found.until.is_none() && !found.pending.is_empty());
    let Some(found) = overdue else { return BTreeSet::new() };
    let has_ended_since = |task: &&Task| {
        let is_successor = |other: &Task| other.revision > task.revision && other.revision < found.resumed;
        task.status.phase == Phase::Lost
            && task.revision <= found.backup
            && !state.is_pending(task.node)
            && !state.tasks_in(&task.service, task.slot).any(is_successor)
    };
    let unwritten = state.tasks.values().filter(has_ended_since).flat_map(|task| {
        let writable = accesses(&task.spec, task.slot).filter(|access| access.writes);
        let is_free = |name: &Cow<'_, str>| task.spec.with_sidecars().any(|spec| is_unwritten(state, spec, name));
        writable.map(|access| access.name).filter(is_free).map(|name| (&task.service, name))
    });
    unwritten.filter(|(_, name)| !deployed_users(state, name).is_empty()).collect()
}

/// The states around such a deploy.
pub struct FirstDeploy<'a> {
    pub before: &'a State,
    pub after: &'a State,
    pub stack: &'a StackName,
}

impl FirstDeploy<'_> {
    fn services(&self) -> impl Iterator<Item = (&ServiceKey, &Service)> {
        self.after.services_of(self.stack).filter(|(_, service)| !service.removing)
    }

    /// What it would take back to the backup although the file does not say so, each with its remedy. `stale` are the image
    /// references that the backup has resolved.
    #[must_use]
    pub fn downgrades(&self, stale: &BTreeSet<&str>) -> BTreeSet<String> {
        let running: Vec<&TaskSpec> = adopted(self.before, self.stack).map(|task| &*task.spec).collect();
        let mut found = BTreeSet::new();
        for (_, service) in self.services() {
            for image in service.task_spec.container.images().filter(|image| stale.contains(&*image.reference)) {
                let others = running.iter().flat_map(|spec| spec.container.images());
                let others = others.filter(|other| other.reference == image.reference && other.digest != image.digest);
                if others.filter_map(|other| other.digest.as_ref()).any(|one| !is_image_of_backup(self.before, one)) {
                    found.insert(format!(
                        "image {} would go back to its version of the restored backup: load, push or build the newer one again",
                        image.reference
                    ));
                }
            }
            for file @ TaskFile { kind, name, .. } in &service.task_spec.files {
                let is_newer =
                    |other: &TaskFile| (other.kind, &other.name) == (*kind, name) && other.content != file.content;
                if self.is_file_of_backup(file) && running.iter().flat_map(|spec| &spec.files).any(is_newer) {
                    found.insert(format!(
                        "{kind} {name} would go back to its content of the restored backup: `stack {kind} update {name} FILE` sets \
                         the newer one again"
                    ));
                }
            }
        }
        let revoked = self.before.ingress.restored.iter().flat_map(|restored| &restored.revoked);
        let revoked: BTreeSet<_> = revoked.filter_map(|one| one.strip_prefix(&format!("{}/", self.stack))).collect();
        let was_read = |key: &str, content| {
            let file = self.before.stacks.get(self.stack).and_then(|stack| stack.spec.secrets.get(key));
            file.is_some_and(|file| file.content.as_ref() == Some(content))
        };
        for (_, name, _) in
            self.route_secrets().filter(|(key, _, content)| revoked.contains(key) && was_read(key, *content))
        {
            found.insert(format!(
                "secret {name} of the restored backup has passwords that were revoked later: `stack secret update {name} FILE` sets \
                 the newer ones again"
            ));
        }
        found
    }

    /// The key, name and content of each external secret that only proxies may read, if it is as in the backup.
    fn route_secrets(&self) -> impl Iterator<Item = (&str, &str, &ContentId)> {
        let routes = self.services().flat_map(|(_, service)| &service.spec.ingress);
        routes.flat_map(IngressRoute::secrets).filter_map(|key| {
            let file = self.after.stacks.get(self.stack)?.spec.secrets.get(key).filter(|file| file.external)?;
            let name = file.name.as_ref().unwrap_or(key);
            let stored =
                self.after.secrets.get(name).filter(|stored| precedes_restore(self.before, stored.stamp.time))?;
            Some((key.as_str(), name.as_str(), &stored.content))
        })
    }

    /// Warnings about newer tasks whose service it leaves as in the backup. The file may come from an outdated checkout.
    #[must_use]
    pub fn reverted(&self) -> Vec<String> {
        let is_reverted = |(key, service): &(&ServiceKey, &Service)| {
            let is_deployed = |spec: &TaskSpec| is_same_spec(spec, &service.task_spec);
            self.before.services.get(*key).is_some_and(|old| is_deployed(&old.task_spec))
                && !self.before.is_placeholder(key)
                && self.before.tasks_of(key).any(|task| task.newer && task.is_active() && !is_deployed(&task.spec))
        };
        let warning = |(key, _)| {
            format!("{key} goes back to its version of the restored backup, although a newer one is running")
        };
        self.services().filter(is_reverted).map(warning).collect()
    }

    /// Warnings about `failure_action: rollback`, which has no version to return to if the running one is newer than the backup.
    #[must_use]
    pub fn without_rollback(&self) -> Vec<String> {
        let is_at_risk = |(key, service): &(&ServiceKey, &Service)| {
            service.spec.update.failure_action == FailureAction::Rollback
                && service.previous.is_none()
                && self.before.services.get(*key).is_some_and(|old| old.version != service.version)
                && self
                    .before
                    .tasks_of(key)
                    .any(|task| task.is_active() && !is_same_spec(&task.spec, &service.task_spec))
        };
        let warning = |(key, _)| {
            format!("{key} is not rolled back if this update fails: the restored backup lacks its present version")
        };
        self.services().filter(is_at_risk).map(warning).collect()
    }

    fn is_file_of_backup(&self, file: &TaskFile) -> bool {
        let stored = self.after.files(file.kind).get(&file.name);
        stored.is_some_and(|stored| stored.content == file.content && precedes_restore(self.before, stored.stamp.time))
    }

    /// Warnings about external files. An update after the backup leaves no trace if no reported task has it.
    #[must_use]
    pub fn unverified_files(&self) -> BTreeSet<String> {
        let files = self.services().flat_map(|(_, service)| &service.task_spec.files);
        let mounted = files.filter(|file| self.is_file_of_backup(file)).map(|file| (file.kind, file.name.as_str()));
        let warning = |(kind, name)| {
            format!("{kind} {name} has its content of the restored backup. If you updated it later, do so again")
        };
        mounted.chain(self.route_secrets().map(|(_, name, _)| (FileKind::Secret, name))).map(warning).collect()
    }

    /// Warnings about the jobs that it may run a second time, or skip although they are wanted.
    #[must_use]
    pub fn jobs(&self) -> Vec<String> {
        let Some(stack) = self.after.stacks.get(self.stack) else { return Vec::new() };
        let jobs = self.services().filter(|(key, _)| stack.spec.runs_once(&key.service));
        jobs.filter_map(|(key, service)| self.job(key, service)).collect()
    }

    fn job(&self, key: &ServiceKey, service: &Service) -> Option<String> {
        let counts = |task: &Task| {
            let is_complete = (task.desired, task.status.phase) == (DesiredState::Running, Phase::Complete);
            is_current(service, task) && (task.is_active() || is_complete)
        };
        let slots = desired_slots(self.after, key, service);
        let is_due = slots.into_iter().any(|slot| !self.after.tasks_in(key, slot).any(counts));
        let is_changed = self.before.services.get(key).is_none_or(|old| old.version != service.version);
        let runs = self.before.tasks_of(key).filter(|task| task.newer || (is_changed && !is_due));
        let newest = runs.max_by_key(|task| task.status.since);
        let differing = newest.filter(|task| !is_same_spec(&task.spec, &service.task_spec));
        if !is_due {
            return differing.map(|_| {
                format!(
                    "the job {key} does not run again: this version of it has completed, though another one ran after it. \
                     `stack restart {key}` repeats it"
                )
            });
        }
        if let Some(hosts) = awaited_hosts(self.after) {
            return Some(format!(
                "the job {key} is skipped if this version of it has completed before; `stack restart {key}` then repeats it. It \
                 waits for {hosts}"
            ));
        }
        let Some(run) = differing else {
            return Some(format!(
                "the job {key} runs, possibly for the second time: the restored cluster knows of no run on a lost host, nor of one \
                 before a removal"
            ));
        };
        let is_earlier =
            |task: &Task| task.status.phase == Phase::Complete && is_same_spec(&task.spec, &service.task_spec);
        if self.before.tasks_of(key).any(is_earlier) {
            return Some(format!(
                "the job {key} runs again in an earlier version, after a newer one that the restored backup lacks"
            ));
        }
        let mut rebuilt = TaskSpec::clone(&run.spec);
        rebuilt.container.image.clone_from(&service.task_spec.container.image);
        let is_same_name = service.task_spec.container.image.reference.split('@').next()
            == run.spec.container.image.reference.split('@').next();
        (is_same_name && is_same_spec(&rebuilt, &service.task_spec)).then(|| {
            format!(
                "the job {key} has run since the restored backup, and runs again if its image has another digest, as after a \
                 build on another host"
            )
        })
    }
}
