//! Pure. Which volumes must become an image, a larger one or a directory before a task is created, and who makes way for that.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{AssignedTask, Assignment, DesiredState, TaskId};

use crate::reconcile::host::{Observed, ObservedState};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape {
    Directory,
    /// At least this size, in bytes.
    Image(u64),
}

impl Shape {
    /// `image` is the size of the volume's image, if it has one.
    #[must_use]
    pub fn is_met_by(self, image: Option<u64>) -> bool {
        match self {
            Self::Directory => image.is_none(),
            Self::Image(size) => image >= Some(size),
        }
    }

    pub(crate) const fn action(self) -> &'static str {
        match self {
            Self::Directory => "make a directory of",
            Self::Image(_) => "make an image of this size for",
        }
    }
}

/// The shapes that a task's specification has for its volumes. An external one is as its owner has it.
fn declared(assigned: &AssignedTask) -> impl Iterator<Item = (String, Shape)> {
    assigned.spec.volumes.values().filter(|volume| !volume.external).filter_map(|volume| {
        let size = volume.standby.and_then(|standby| standby.sync_size);
        Some((volume.name_for(assigned.slot)?.into_owned(), size.map_or(Shape::Directory, Shape::Image)))
    })
}

/// The changes for a task without a container. An image stays while another stack asks for it.
#[must_use]
pub fn changes(assigned: &AssignedTask, want: &Assignment, have: &Observed) -> BTreeMap<String, Shape> {
    let is_needed = |name: &str| {
        let mut others = want
            .tasks
            .values()
            .filter(|other| other.desired == DesiredState::Running && other.service.stack != assigned.service.stack);
        others.any(|other| declared(other).any(|(own, shape)| own == name && shape != Shape::Directory))
            || want.pairings.synchronous.get(name).is_some_and(|stack| *stack != assigned.service.stack)
    };
    let is_change = |(name, shape): &(String, Shape)| {
        !shape.is_met_by(have.image_sizes.get(name).copied()) && (*shape != Shape::Directory || !is_needed(name))
    };
    declared(assigned).filter(is_change).collect()
}

/// The volumes that change their shape now. Until the new task has prepared that with its pull, nothing is stopped for it.
pub(super) struct Reshaping(BTreeSet<String>);

impl Reshaping {
    pub(super) fn new(want: &Assignment, have: &Observed, pulled: &BTreeSet<TaskId>) -> Self {
        let new =
            pulled.iter().filter(|task| !have.containers.contains_key(task)).filter_map(|task| want.tasks.get(task));
        let due = new.filter(|assigned| assigned.desired == DesiredState::Running && !assigned.held);
        let due =
            due.filter(|assigned| assigned.claim.as_ref().is_none_or(|claim| claim.missing(&have.inventory).is_none()));
        Self(due.flat_map(|assigned| changes(assigned, want, have).into_keys()).collect())
    }

    /// Whether the task's container must not run.
    pub(super) fn concerns(&self, assigned: &AssignedTask) -> bool {
        let mut names = assigned.spec.volumes.values().filter_map(|volume| volume.name_for(assigned.slot));
        !self.0.is_empty() && names.any(|name| self.0.contains(&*name))
    }

    /// Whether a task must wait with its creation until other containers have stopped.
    pub(super) fn blocks(&self, assigned: &AssignedTask, want: &Assignment, have: &Observed) -> bool {
        let mut running =
            have.containers.iter().filter(|(_, container)| matches!(container.state, ObservedState::Running { .. }));
        self.concerns(assigned)
            && running.any(|(task, container)| {
                !container.volumes.writes.is_disjoint(&self.0)
                    || want.tasks.get(task).is_some_and(|other| self.concerns(other))
            })
    }
}
