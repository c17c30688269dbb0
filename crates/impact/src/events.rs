//! Pure. Derives events from the differences between two states. Shared subtrees are skipped, so the cost depends on
//! the number of differences.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use stack_model::event::{Action, Event, EventKind, NodeAction, UpdateProgress, VolumeFailover};
use stack_model::{Availability, Node, NodeRole, Readiness, ServiceKey, Task};
use stack_planner::rollout::machine::UpdateState;
use stack_planner::state::{Service, Stack, State, StoredFile};
use stack_planner::volumes::Volume;

/// The events between two states, in causal order: user requests, then decisions, then tasks.
#[must_use]
pub fn between(before: &State, after: &State) -> Vec<Event> {
    let mut kinds = Vec::new();
    nodes(before, after, &mut kinds);
    for (name, action) in changes(before.secrets.diff(&after.secrets), file) {
        kinds.push(EventKind::Secret { name: name.clone(), action });
    }
    for (name, action) in changes(before.configs.diff(&after.configs), file) {
        kinds.push(EventKind::Config { name: name.clone(), action });
    }
    for (name, action) in changes(before.networks.diff(&after.networks), |_, _| None) {
        kinds.push(EventKind::Network { name: name.clone(), action });
    }
    for (stack, action) in changes(before.stacks.diff(&after.stacks), stack) {
        kinds.push(EventKind::Stack { stack: stack.clone(), action, failover: None });
    }
    for (service, action) in changes(before.services.diff(&after.services), service) {
        kinds.push(EventKind::Service { service: service.clone(), action });
    }
    for item in before.services.diff(&after.services) {
        if let DiffItem::Update { old: (_, old), new: (key, new) } = item {
            kinds.extend(update(key, old, new));
        }
    }
    for item in before.tasks.diff(&after.tasks) {
        match item {
            DiffItem::Add(_, new) => kinds.push(task(after, new)),
            DiffItem::Update { old: (_, old), new: (_, new) } if has_progressed(old, new) => {
                kinds.push(task(after, new))
            }
            // The task's end was already reported; deleting it is not an event.
            DiffItem::Update { .. } | DiffItem::Remove(..) => {}
        }
    }
    for item in before.cluster_backups.diff(&after.cluster_backups) {
        if let DiffItem::Add(node, last) | DiffItem::Update { new: (node, last), .. } = item {
            let node = stack_planner::names::node_name(after, *node);
            kinds.push(EventKind::ClusterBackup { node, problem: last.problem.clone() });
        }
    }
    for item in before.volumes.diff(&after.volumes) {
        if let DiffItem::Update { old: (_, old), new: (volume, new) } = item
            && let Some(last) = new.backup.as_ref().filter(|_| old.backup != new.backup)
        {
            let stack = crate::backups::schedule_of(after, volume).map(|(stack, _)| stack.spec.name.clone());
            kinds.push(EventKind::Backup { volume: volume.clone(), stack, problem: last.problem.clone() });
        }
    }
    kinds.extend(before.volumes.diff(&after.volumes).filter_map(|item| failover(after, item)));
    kinds.into_iter().map(|kind| Event { revision: after.revision, time: after.time, kind }).collect()
}

fn failover(state: &State, item: DiffItem<'_, '_, String, Volume>) -> Option<EventKind> {
    let DiffItem::Update { old: (_, old), new: (volume, new) } = item else { return None };
    let [old, new] = [old, new].map(|volume| volume.replication.as_ref()?.failover.as_ref());
    let failover = VolumeFailover { volume: volume.clone(), failover: new.filter(|_| new != old)?.clone() };
    let (service, ..) = stack_planner::volumes::services(state, volume).next()?;
    Some(EventKind::Stack { stack: service.stack.clone(), action: Action::Updated, failover: Some(Box::new(failover)) })
}

/// The services whose specification, status, addresses or tasks may differ between two states. `None` means that any
/// may.
#[must_use]
pub fn touched_services(before: &State, after: &State) -> Option<BTreeSet<ServiceKey>> {
    for item in before.nodes.diff(&after.nodes) {
        let DiffItem::Update { old: (_, old), new: (_, new) } = item else { return None };
        if *new != (Node { networks_applied: new.networks_applied, ..old.clone() }) {
            return None;
        }
    }
    let mut touched: BTreeSet<ServiceKey> = changed_keys(before.services.diff(&after.services)).cloned().collect();
    for item in before.networks.diff(&after.networks) {
        let DiffItem::Update { old: (_, old), new: (_, new) } = item else { return None };
        if (old.id, &old.spec, &old.stack) != (new.id, &new.spec, &new.stack) {
            return None;
        }
        touched.extend(changed_keys(old.services.diff(&new.services)).cloned());
    }
    let tasks = changed_keys(before.tasks.diff(&after.tasks))
        .filter_map(|id| after.tasks.get(id).or_else(|| before.tasks.get(id)));
    touched.extend(tasks.map(|task| task.service.clone()));
    // A service without a record uses its stack's timestamps, and a gated one reports the outcome of its release.
    let stacks: BTreeSet<_> = changed_keys(before.stacks.diff(&after.stacks)).collect();
    let unrecorded = after.services.iter().filter(|(key, service)| {
        (service.record.is_none() || service.rollout.is_gated()) && stacks.contains(&key.stack)
    });
    touched.extend(unrecorded.map(|(key, _)| key.clone()));
    Some(touched)
}

fn changed_keys<'a, Key: 'a, Value: 'a>(
    diff: impl Iterator<Item = DiffItem<'a, 'a, Key, Value>>,
) -> impl Iterator<Item = &'a Key> {
    changes(diff, |_, _| Some(Action::Updated)).map(|(key, _)| key)
}

/// The keys that differ between two maps. `change` classifies a key that is in both.
fn changes<'a, Key: 'a, Value: 'a>(
    diff: impl Iterator<Item = DiffItem<'a, 'a, Key, Value>>,
    change: impl Fn(&Value, &Value) -> Option<Action>,
) -> impl Iterator<Item = (&'a Key, Action)> {
    diff.filter_map(move |item| match item {
        DiffItem::Add(key, _) => Some((key, Action::Created)),
        DiffItem::Update { old: (_, old), new: (key, new) } => Some((key, change(old, new)?)),
        DiffItem::Remove(key, _) => Some((key, Action::Removed)),
    })
}

fn file(old: &StoredFile, new: &StoredFile) -> Option<Action> {
    (old != new).then_some(Action::Updated)
}

fn stack(old: &Stack, new: &Stack) -> Option<Action> {
    removal(old.removing, new.removing).or_else(|| (old.revision != new.revision).then_some(Action::Updated))
}

fn service(old: &Service, new: &Service) -> Option<Action> {
    let differs = || old.version != new.version || (!Arc::ptr_eq(&old.spec, &new.spec) && old.spec != new.spec);
    let stop = match (old.stopped, new.stopped) {
        (false, true) => Some(Action::Stopped),
        (true, false) => Some(Action::Started),
        (true, true) | (false, false) => None,
    };
    removal(old.removing, new.removing).or(stop).or_else(|| differs().then_some(Action::Updated))
}

const fn removal(before: bool, after: bool) -> Option<Action> {
    match (before, after) {
        (false, true) => Some(Action::Removing),
        (true, false) => Some(Action::Created),
        (true, true) | (false, false) => None,
    }
}

fn update(key: &ServiceKey, old: &Service, new: &Service) -> Option<EventKind> {
    let update = new.rollout.update();
    if old.rollout.update() == update || new.removing {
        return None;
    }
    let (state, reason) = match update.map(|update| update.state) {
        None => (UpdateProgress::Completed, None),
        Some(UpdateState::Rolling) => (UpdateProgress::Started, None),
        Some(UpdateState::Paused { reason }) => (UpdateProgress::Paused, Some(reason)),
        Some(UpdateState::RollingBack { reason }) => (UpdateProgress::RollingBack, Some(reason)),
        Some(UpdateState::RolledBack { reason }) => (UpdateProgress::RolledBack, Some(reason)),
    };
    Some(EventKind::Update { service: key.clone(), state, reason })
}

/// Whether a task changed enough for an event. Message changes do not count, because agents report every retry delay.
fn has_progressed(old: &Task, new: &Task) -> bool {
    (old.status.phase, old.status.ready, old.status.restarts)
        != (new.status.phase, new.status.ready, new.status.restarts)
}

fn task(state: &State, task: &Task) -> EventKind {
    let node = state.nodes.get(&task.node);
    EventKind::Task {
        task: task.id,
        service: task.service.clone(),
        slot: task.slot,
        node: task.node,
        node_name: node.map_or_else(|| task.node.to_string(), |node| node.name.clone()),
        phase: task.status.phase,
        ready: task.status.ready,
        restarts: task.status.restarts,
        exit_code: task.status.exit_code,
        message: task.status.message.clone(),
    }
}

fn nodes(before: &State, after: &State, kinds: &mut Vec<EventKind>) {
    for item in before.nodes.diff(&after.nodes) {
        let mut tell = |node: &Node, action| {
            kinds.push(EventKind::Node { node: node.id, name: node.name.clone(), action });
        };
        match item {
            DiffItem::Add(_, new) => tell(new, NodeAction::Joined),
            DiffItem::Remove(_, old) => tell(old, NodeAction::Removed),
            DiffItem::Update { old: (_, old), new: (_, new) } => {
                if old.readiness != new.readiness {
                    let is_ready = new.readiness == Readiness::Ready;
                    tell(new, if is_ready { NodeAction::Ready } else { NodeAction::Down });
                }
                if old.availability != new.availability {
                    tell(
                        new,
                        match new.availability {
                            Availability::Active => NodeAction::Activated,
                            Availability::Pause => NodeAction::Paused,
                            Availability::Drain => NodeAction::Drained,
                        },
                    );
                }
                if old.role != new.role {
                    tell(
                        new,
                        if new.role == NodeRole::Controller { NodeAction::Promoted } else { NodeAction::Demoted },
                    );
                }
                if old.labels != new.labels {
                    tell(new, NodeAction::Labeled);
                }
            }
        }
    }
}
