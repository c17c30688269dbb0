//! Pure. Counts the references to the contents of secrets and configs, so that a sweep visits only what has changed.

use imbl::{OrdMap, OrdSet};
use stack_model::{Content, ContentId, ServiceKey, StackName, Task, TaskId, TaskSpec};

use crate::release::history;
use crate::shared_map::{SharedMap, sides};
use crate::state::{Service, Stack, State};

/// It keeps the maps that it was made from, and catches up by comparing them with the present ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct References {
    stacks: OrdMap<StackName, Stack>,
    services: SharedMap<ServiceKey, Service>,
    tasks: SharedMap<TaskId, Task>,
    contents: OrdMap<ContentId, Content>,
    counts: OrdMap<ContentId, usize>,
    /// The contents that no stack, service or task refers to.
    pub(crate) unused: OrdSet<ContentId>,
}

/// It is derived from other fields of the state.
impl PartialEq for References {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

fn of_spec(spec: &TaskSpec) -> impl Iterator<Item = &ContentId> {
    spec.with_sidecars().flat_map(|spec| &spec.files).map(|file| &file.content)
}

fn of_stack(stack: &Stack) -> Vec<&ContentId> {
    let previous = stack.versions.iter().filter_map(|version| version.spec.as_ref());
    previous.chain([&stack.spec]).flat_map(|spec| history::contents(spec)).collect()
}

fn of_service(service: &Service) -> Vec<&ContentId> {
    service.task_specs().flat_map(|spec| of_spec(spec)).collect()
}

fn of_task(task: &Task) -> Vec<&ContentId> {
    of_spec(&task.spec).collect()
}

impl State {
    pub(crate) fn update_references(&mut self) {
        let mut references = std::mem::take(&mut self.references);
        // Most clusters without contents never get any, and need not pay for the counts.
        if !self.contents.is_empty() {
            references.follow(self);
            self.references = references;
        }
    }
}

impl References {
    fn follow(&mut self, state: &State) {
        let stacks = std::mem::replace(&mut self.stacks, state.stacks.clone());
        let services = std::mem::replace(&mut self.services, state.services.clone());
        let tasks = std::mem::replace(&mut self.tasks, state.tasks.clone());
        let contents = std::mem::replace(&mut self.contents, state.contents.clone());
        stacks.diff(&state.stacks).for_each(|item| self.count(item, of_stack));
        services.diff(&state.services).for_each(|item| self.count(item, of_service));
        tasks.diff(&state.tasks).for_each(|item| self.count(item, of_task));
        for (old, new) in contents.diff(&state.contents).map(sides) {
            old.or(new).into_iter().for_each(|(id, _)| self.classify(id));
        }
    }

    fn count<K, V>(&mut self, item: imbl::ordmap::DiffItem<'_, '_, K, V>, of: fn(&V) -> Vec<&ContentId>) {
        let (old, new) = sides(item);
        let (old, new) = (old.map(|(_, value)| of(value)), new.map(|(_, value)| of(value)));
        if old == new {
            return;
        }
        for id in new.iter().flatten() {
            *self.counts.entry((*id).clone()).or_default() += 1;
        }
        for id in old.iter().flatten() {
            match self.counts.get_mut(*id) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.counts.remove(*id)),
            }
        }
        old.iter().chain(&new).flatten().for_each(|id| self.classify(id));
    }

    fn classify(&mut self, id: &ContentId) {
        if self.contents.contains_key(id) && !self.counts.contains_key(id) {
            self.unused.insert(id.clone());
        } else {
            self.unused.remove(id);
        }
    }
}
