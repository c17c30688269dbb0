//! Pure. Volumes with a backup schedule, and whether their backups are up to date.

use std::collections::BTreeSet;

use stack_model::schedule::Schedule;
use stack_model::spec::{BackupSpec, StackSpec};
use stack_model::{Content, Contents, FileKind, Milliseconds, NodeId, Phase, TaskId, Timestamp};
use stack_planner::volumes::protection::{Declared, declared};
use stack_planner::volumes::{self, Volume, inventory};
use stack_planner::{Stack, State};

/// A backup may take this long before it is overdue.
const GRACE: Milliseconds = Milliseconds::from_seconds(3600);

/// A volume with a schedule.
#[derive(Debug, Clone, Copy)]
pub struct Scheduled<'a> {
    pub name: &'a str,
    pub home: &'a Volume,
    /// The stack that defines the schedule.
    pub stack: &'a Stack,
    /// The schedule and the target.
    pub spec: &'a BackupSpec,
}

/// The schedules that stacks declare for a volume, even if no task has created it yet.
pub fn schedules_of<'a, 'n>(
    state: &'a State,
    name: &'n str,
) -> impl Iterator<Item = (&'a Stack, &'a BackupSpec)> + use<'a, 'n> {
    state.services.iter().filter_map(move |(key, service)| {
        let stack = state.stacks.get(&key.stack).filter(|stack| !stack.removing)?;
        let is_it = |volume: &Declared<'_>| volume.mounted.slot_of(name).is_some();
        Some((stack, declared(stack, service).find(is_it)?.settings.backup.as_ref()?))
    })
}

/// The schedule that runs. Of several it is that of the oldest stack, so that a new stack ends no backups.
#[must_use]
pub fn schedule_of<'a>(state: &'a State, name: &str) -> Option<(&'a Stack, &'a BackupSpec)> {
    schedules_of(state, name).min_by_key(|(stack, _)| stack.created_at)
}

/// All volumes with a record and a schedule.
pub fn scheduled(state: &State) -> impl Iterator<Item = Scheduled<'_>> {
    // `schedule_of` visits all services, so it is called only for volumes that can have a schedule.
    let mut names = BTreeSet::new();
    for (key, service) in state.services.iter() {
        let Some(stack) = state.stacks.get(&key.stack) else { continue };
        for volume in declared(stack, service).filter(|volume| volume.settings.backup.is_some()) {
            names.extend(inventory::of_volume(&state.volumes, volume.mounted).map(|(name, _)| name));
        }
    }
    names.into_iter().filter_map(|name| {
        let (stack, spec) = schedule_of(state, name)?;
        Some(Scheduled { name, home: state.volumes.get(name)?, stack, spec })
    })
}

/// The bucket credentials. `new` holds the contents of a deploy that is not in the state yet.
#[must_use]
pub fn credentials(state: &State, stack: &StackSpec, spec: &BackupSpec, new: &Contents) -> Option<Content> {
    let name = spec.credentials.as_ref()?;
    let file = stack.files(FileKind::Secret).get(name)?;
    let stored = || state.files(FileKind::Secret).get(file.name.as_ref().unwrap_or(name)).map(|stored| &stored.content);
    let id = file.content.as_ref().or_else(stored)?;
    state.contents.get(id).or_else(|| new.get(id)).cloned()
}

impl Scheduled<'_> {
    /// See [`volumes::unverified`].
    #[must_use]
    pub fn keeps_all(&self, state: &State) -> bool {
        state.unverified.stacks.contains(&self.stack.spec.name)
    }

    /// The scheduled time of an overdue backup, if any.
    #[must_use]
    pub fn overdue(&self, now: Timestamp) -> Option<Timestamp> {
        let schedule: Schedule = self.spec.schedule.parse().ok()?;
        let last = self.home.backup.as_ref().map(|last| last.due).unwrap_or_default().max(self.stack.updated_at);
        schedule.next(last).filter(|due| *due + GRACE <= now)
    }

    /// The task on a node that runs the backup hooks.
    #[must_use]
    pub fn hook_task(&self, state: &State, node: NodeId) -> Option<TaskId> {
        let is_named = |service: &str| self.spec.service.as_ref().is_none_or(|named| named == service);
        let mut tasks = volumes::tasks(state, self.name).filter(|task| task.node == node && task.is_active());
        let found = tasks.find(|task| task.status.phase == Phase::Running && is_named(task.service.service.as_str()));
        found.map(|task| task.id)
    }
}
