//! Pure. Records the last change of services and nodes. It compares the state before and after an entry, so no command can miss one.

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3};
use stack_model::{Node, ServiceKey, Stamp, Timestamp};

use crate::state::{Service, ServiceRecord, State};

/// The stamp for the current entry. It is unknown while a controller runs an older release, because that controller
/// would not record the same stamp.
pub(crate) fn present(state: &State) -> Stamp {
    if state.controllers_support(PROTOCOL_0_2) {
        Stamp { revision: state.revision, time: state.time }
    } else {
        Stamp::default()
    }
}

/// Stamps a service after a no-op edit, because Docker clients treat a new `Version.Index` as confirmation of their
/// update. Returns whether it did.
pub(super) fn touch(state: &mut State, key: &ServiceKey) -> bool {
    let (stamp, is_known) = (present(state), state.controllers_support(PROTOCOL_0_3));
    let record = state.services.get_mut(key).and_then(|service| service.record.as_mut());
    let Some(record) = record.filter(|_| is_known) else { return false };
    record.stamp = stamp;
    true
}

/// Stamps the services and nodes that changed. The cost is proportional to the size of the change.
pub(super) fn record(before: &State, state: &mut State) {
    let stamp = present(state);
    let (services, nodes) = (state.services.clone(), state.nodes.clone());
    for item in before.services.diff(&services) {
        let (key, record) = match item {
            DiffItem::Add(key, _) => {
                state.service_ids.insert(key.docker_id(), key.clone());
                (key, Some(first(stamp)))
            }
            DiffItem::Update { old: (_, old), new: (key, new) } => {
                let oldest = before.stacks.get(&key.stack).map_or(stamp.time, |stack| stack.created_at);
                (key, next(old, new, stamp, oldest))
            }
            DiffItem::Remove(key, _) => {
                state.service_ids.remove(&key.docker_id());
                continue;
            }
        };
        if let Some(service) = state.services.get_mut(key) {
            service.record = record.filter(|_| !stamp.is_unknown());
        }
    }
    let same =
        |old: &Node, new: &Node| (old.role, old.availability, &old.labels) == (new.role, new.availability, &new.labels);
    for item in before.nodes.diff(&nodes) {
        let id = match item {
            DiffItem::Add(id, _) => id,
            DiffItem::Update { old: (_, old), new: (id, new) } if !same(old, new) => id,
            DiffItem::Update { .. } | DiffItem::Remove(..) => continue,
        };
        if let Some(node) = state.nodes.get_mut(id) {
            node.stamp = stamp;
        }
    }
}

const fn first(stamp: Stamp) -> ServiceRecord {
    ServiceRecord { created_at: stamp.time, stamp, former: None, rollout: None }
}

/// Computes a service's next record. `oldest` is the creation time to use if it has no record yet.
fn next(old: &Service, new: &Service, stamp: Stamp, oldest: Timestamp) -> Option<ServiceRecord> {
    if old.removing && !new.removing {
        return Some(first(stamp));
    }
    if old.version != new.version || old.spec != new.spec || old.stopped != new.stopped {
        let created_at = old.record.as_ref().map_or(oldest, |record| record.created_at);
        let previous = (old.version == new.version).then(|| Arc::clone(&old.spec));
        return Some(ServiceRecord { created_at, stamp, former: previous, rollout: None });
    }
    let mut record = new.record.clone()?;
    let has_ended = !new.rollout.is_replacing() && !new.rollout.has_failed();
    if let Some(started_at) =
        old.rollout.started_at().filter(|_| has_ended && old.rollout.update() != new.rollout.update())
    {
        record.rollout = Some((started_at, stamp.time));
    }
    Some(record)
}
