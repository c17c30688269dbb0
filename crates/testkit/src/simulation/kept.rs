//! Data that does not make its task wait for a lost host: anonymous volumes, and relative mounts before the report of their first
//! write. Only the loss of its host may separate it from its task. It is then kept, listed and reported.

use std::collections::BTreeMap;

use stack_model::{NodeId, Task, TaskId, Timestamp};
use stack_planner::State;
use stack_planner::volumes::{CopyState, KeptReason, VolumeCopy, copies};

use super::world::World;

#[derive(Debug, Clone)]
struct Write {
    node: NodeId,
    volume: String,
    id: Option<String>,
    rows: u64,
    time: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Unbound {
    /// The last write of each slot or relative mount.
    last: BTreeMap<String, Write>,
    /// Writes that their service has continued without.
    left: Vec<Write>,
}

impl Unbound {
    /// After the removal of a stack, a new task begins with new data.
    pub(super) fn detach(&mut self, is_meant: impl Fn(&str) -> bool) {
        self.last.retain(|place, _| !is_meant(place));
    }
}

impl World {
    pub(super) fn is_active(&self, task: TaskId) -> bool {
        self.state.tasks.get(&task).is_some_and(Task::is_active)
    }

    /// The node that has all rows of a write now: that of the current copy, if several have them.
    fn holder(&self, write: &Write) -> Option<NodeId> {
        let current = copies::current_nodes(&self.state, &write.volume);
        let has_it = |node: &&NodeId| {
            let mut volumes = self.hosts.get(node).into_iter().flat_map(|host| host.host.volumes.values());
            volumes.any(|volume| volume.identity.id == write.id && volume.rows >= write.rows)
        };
        self.hosts.keys().filter(has_it).min_by_key(|node| !current.contains(node)).copied()
    }

    /// Writes a row at the start of a container, which must find the rows of `place` unless their host was lost.
    pub(super) fn write_unbound(
        &mut self,
        node: NodeId,
        task: TaskId,
        place: String,
        name: &str,
    ) -> Result<(), String> {
        let Some(found) = self.volume(node, name).cloned() else { return Ok(()) };
        self.change_volumes(node, |volumes| volumes.entry(name.to_owned()).or_default().rows += 1);
        if !self.is_active(task) {
            return Ok(());
        }
        let write =
            Write { node, volume: name.to_owned(), id: found.identity.id, rows: found.rows + 1, time: self.state.time };
        self.tell(|world| format!("{}: t{} writes row {} of {name}", world.name(node), task.bits(), write.rows));
        let is_missed = |last: &Write| last.id != write.id || last.rows > found.rows;
        let Some(last) = self.disks.unbound.last.insert(place.clone(), write.clone()).filter(is_missed) else {
            return Ok(());
        };
        let was_lost = |node: NodeId| {
            !self.state.is_up(node) || self.state.nodes.get(&node).is_some_and(|node| node.readiness_since >= last.time)
        };
        // After a restore, a host that returns can run its replaced task until the host of the successor has reported.
        let was_left = self.disks.unbound.left.iter().any(|left| left.id == last.id);
        if !was_left && !was_lost(last.node) && !self.holder(&last).is_some_and(was_lost) {
            return Err(format!(
                "t{} on {} starts without the rows of {place}, although no host was lost",
                task.bits(),
                self.name(node)
            ));
        }
        self.summary.stranded += 1;
        self.disks.unbound.left.push(last);
        Ok(())
    }

    /// A restored state cannot wait for a host that joined after the backup, so such a host counts as lost: services may continue
    /// without its rows, which must be reported once it has joined again.
    pub(super) fn leave_unknown_hosts(&mut self, restored: &State) {
        let is_unknown = |node: &NodeId| !restored.nodes.contains_key(node);
        let mut left = Vec::new();
        for (node, host) in self.hosts.iter().filter(|(node, _)| is_unknown(node)) {
            for (name, volume) in &host.host.volumes {
                let is_last_copy = |rows: &u64| *rows == volume.rows;
                if self.disks.rows.get(name).is_some_and(is_last_copy) {
                    self.disks.rows.remove(name);
                    let (id, rows) = (volume.identity.id.clone(), volume.rows);
                    left.push(Write { node: *node, volume: name.clone(), id, rows, time: self.state.time });
                }
            }
        }
        for (place, write) in self.disks.unbound.last.clone() {
            if self.holder(&write).is_some_and(|node| is_unknown(&node)) {
                left.extend(self.disks.unbound.last.remove(&place));
            }
        }
        self.disks.unbound.left.extend(left);
    }

    /// A user has removed a copy, or its host.
    pub(super) fn discard_unbound(&mut self, node: NodeId, name: &str) {
        let Some(id) = self.volume(node, name).map(|volume| volume.identity.id.clone()) else { return };
        let has_copy =
            |other: &NodeId| *other != node && self.volume(*other, name).is_some_and(|volume| volume.identity.id == id);
        // The source of a move is not the last copy.
        let is_current = copies::current_nodes(&self.state, name).contains(&node);
        if is_current || !self.hosts.keys().any(has_copy) {
            self.disks.unbound.last.retain(|_, write| write.id != id);
            self.disks.unbound.left.retain(|write| write.id != id);
        }
    }

    /// Checks that no rows have vanished from a disk or from view.
    pub(super) fn check_kept(&self) -> Result<(), String> {
        let names = copies::names(&self.state);
        for (node, host) in self.hosts.iter().filter(|(node, _)| self.state.nodes.contains_key(*node)) {
            for (name, _) in host.host.volumes.iter().filter(|(_, volume)| volume.rows > 0) {
                if !names.contains(name.as_str()) || copies::of(&self.state, name).iter().all(|copy| copy.node != *node)
                {
                    let known = (
                        self.state.volumes.get(name),
                        stack_planner::volumes::inventory::reported(&self.state, name, *node),
                    );
                    return Err(format!("the copy of {name} on {} is not listed: {known:?}", self.name(*node)));
                }
            }
        }
        for write in self.disks.unbound.left.iter().chain(self.disks.unbound.last.values()) {
            let node = self.holder(write).ok_or_else(|| format!("the rows of {} are gone", write.volume))?;
            // A user has asked for the loss of a replaced copy.
            let is_explained = |copy: &VolumeCopy| {
                let is_left = matches!(copy.state, CopyState::Kept(KeptReason::Stranded) | CopyState::Outdated);
                copy.node == node && !is_left
            };
            let is_reported =
                copies::stranded(&self.state).any(|found| found.name == write.volume && found.nodes.contains(&node));
            let has_service =
                !copies::deployed_users(&self.state, &write.volume).is_empty() || write.volume.contains(".own");
            if has_service && !is_reported && !copies::of(&self.state, &write.volume).iter().any(is_explained) {
                let known = (copies::of(&self.state, &write.volume), self.state.volumes.get(&write.volume));
                return Err(format!("the rows of {} on {} are no problem: {known:?}", write.volume, self.name(node)));
            }
        }
        Ok(())
    }
}
