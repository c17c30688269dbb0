//! Pure. The leader's part in moves and promotions: the next step of each volume, and the tasks that wait for it.

use crate::names::node_name;
use crate::rollout::{Needs, desired_slots, drain, jobs};
use crate::schedule;
use crate::state::{Service, State};
use crate::volumes::location::{Anchor, Hold};
use crate::volumes::moves::{Transfer, VolumeMove, is_copied, move_of_group, moving, of_generation};
use crate::volumes::standby::{self, Promotion};
use crate::volumes::{self, CopyState, SUPERSEDED, Volume, apart, carrying, inventory};
use stack_model::{Availability, NodeId, ServiceKey, Slot, TaskId};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The leader's next step for a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeStep {
    /// Copy the data.
    Copy(VolumeMove),
    /// Abandon the move.
    Abandon {
        /// Identifies the move.
        generation: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// Remove an outdated copy.
    Clean {
        node: NodeId,
        /// The newest outdated generation on that node.
        generation: u64,
    },
    /// Convert a standby copy into regular volumes.
    Promote { node: NodeId, promotion: Promotion },
    /// Rename superseded data.
    SetAside {
        node: NodeId,
        /// The newest superseded generation on that node.
        generation: u64,
    },
}

/// The next steps for all volumes. Different volumes do not wait for each other.
#[must_use]
pub fn steps(state: &State) -> Vec<(String, VolumeStep)> {
    let mut steps = Vec::new();
    for (name, home) in &state.volumes {
        steps.extend(promotion_steps(state, name, home).into_iter().map(|step| (name.clone(), step)));
        // Clean up first, so that a new copy does not collide with an old one. Superseded data has the same name, and is kept.
        let is_superseded = |node| home.marked(&SUPERSEDED).any(|(other, _)| other == node);
        let outdated =
            home.marked(&CopyState::Outdated).filter(|(node, _)| state.is_up(*node) && !is_superseded(*node));
        steps.extend(outdated.map(|(node, generation)| (name.clone(), VolumeStep::Clean { node, generation })));
        let Some(moving) = home.moving() else { continue };
        let abandon = |reason: String| (name.clone(), VolumeStep::Abandon { generation: moving.generation, reason });
        if !state.is_up(moving.to) {
            steps.push(abandon(format!("{} is down", node_name(state, moving.to))));
        } else if state.nodes.get(&moving.to).is_some_and(|node| node.availability != Availability::Active) {
            steps.push(abandon(format!("{} no longer accepts tasks", node_name(state, moving.to))));
        } else if let Some(reason) = carrying::outdated(state, name, &moving) {
            steps.push(abandon(reason));
        } else if let Some(generation) = replaced_on_target(state, name, &moving) {
            steps.push((name.clone(), VolumeStep::SetAside { node: moving.to, generation }));
        } else if !moving.copied && state.is_up(moving.from) && can_copy(state, name, &moving) {
            steps.push((name.clone(), VolumeStep::Copy(moving)));
        }
    }
    steps
}

/// The generation of a copy that a user has replaced, if it is in the way of a move.
fn replaced_on_target(state: &State, name: &str, moving: &VolumeMove) -> Option<u64> {
    let copy = inventory::reported(state, name, moving.to).filter(|copy| copy.outdated && !moving.copied)?;
    (!state.volumes.get(name)?.has_leftover_on(moving.to)).then_some(copy.identity.generation)
}

fn can_copy(state: &State, name: &str, moving: &VolumeMove) -> bool {
    let is_free = |name: &str| {
        state.volumes.get(name).is_some_and(|home| !home.has_leftover_on(moving.to))
            && replaced_on_target(state, name, moving).is_none()
            && (moving.transfer == Transfer::PreCopy || apart::tasks_with(state, name, moving.from).next().is_none())
    };
    // Only its final report shows whether such a task has written to a relative mount.
    let may_write = |task: &stack_model::Task| {
        state.services.get(&task.service).is_some_and(|service| {
            schedule::occupies_slot(state, task)
                && volumes::may_become_bound(state, service, task)
                && move_of_group(state, &task.service, service)
                    .is_some_and(|(_, own)| own.generation == moving.generation)
        })
    };
    if state.tasks_on(moving.from).any(may_write) {
        return false;
    }
    if moving.transfer == Transfer::Archive {
        return is_free(name);
    }
    if drain::move_blocker(state, moving).is_some() {
        return false;
    }
    // One step sends all volumes; the steps for the others only confirm it.
    let together = of_generation(state, moving.generation);
    together.iter().find(|name| !is_copied(state, name)).is_some_and(|first| first == name)
        && together.iter().all(|name| is_free(name))
}

fn promotion_steps(state: &State, name: &str, home: &Volume) -> Vec<VolumeStep> {
    match home.promotion() {
        Some(promotion) => {
            let is_first = standby::of_copy(state, home.last(), promotion).first().is_some_and(|first| first == name);
            let step = VolumeStep::Promote { node: home.last(), promotion: promotion.clone() };
            Vec::from_iter((is_first && state.is_up(home.last())).then_some(step))
        }
        None => {
            let returned = home.marked(&SUPERSEDED).filter(|(node, _)| state.is_up(*node));
            returned.map(|(node, generation)| VolumeStep::SetAside { node, generation }).collect()
        }
    }
}

/// Stops the tasks whose volumes are moving and blocks new ones. Returns the reason for each slot.
pub(crate) fn hold(state: &State, service: &Service, needs: &mut Needs<'_>, key: &ServiceKey) -> Vec<String> {
    let has_storage = |(key, spec): (Cow<'_, ServiceKey>, &stack_model::TaskSpec)| {
        !spec.container.mounts.is_empty() || state.anonymous_index.of_service(&key).next().is_some()
    };
    if service.removing || !crate::partners::members(key, &service.task_spec).any(has_storage) {
        return Vec::new();
    }
    let of_group = move_of_group(state, key, service);
    let is_done = |slot: &Slot| service.spec.mode.is_job() && jobs::has_succeeded(state, key, service, *slot);
    let desired = desired_slots(state, key, service).into_iter().filter(|slot| !is_done(slot));
    let slots: BTreeMap<Slot, _> = desired
        .filter_map(|slot| Some((slot, moving(state, key, service, slot).or_else(|| of_group.clone())?)))
        .collect();
    if slots.is_empty() {
        return Vec::new();
    }
    let is_held = |slot: &Slot| slots.contains_key(slot);
    needs.starts.retain(|start| !is_held(&start.slot));
    needs.turn.candidates.retain(|candidate| !is_held(&candidate.task.slot));
    needs.evictions.retain(|candidate| !is_held(&candidate.task.slot));
    needs.launches.retain(|task| state.tasks.get(task).is_none_or(|task| !is_held(&task.slot)));
    needs.awaits_data.retain(|(slot, _)| !is_held(slot));
    let active = state.tasks_of(key).filter(|task| task.is_active() && is_held(&task.slot)).map(|task| task.id);
    let stops: Vec<TaskId> = active.filter(|task| !needs.stops.contains(task)).collect();
    needs.stops.extend(stops);
    let reason = |(name, moving): &(Cow<'_, str>, VolumeMove)| {
        let (from, to) = (node_name(state, moving.from), node_name(state, moving.to));
        if !state.is_up(moving.from) {
            let anchor = Anchor { node: moving.from, name: name.clone(), hold: Hold::Volume, is_own: true };
            return format!("its move to {to} is interrupted, because {}", anchor.explain(state, "is down"));
        }
        format!("volume `{name}` is moving from {from} to {to}: the task will start there")
    };
    slots.values().map(reason).collect()
}
