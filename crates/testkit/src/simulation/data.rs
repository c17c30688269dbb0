//! Simulated volume data. Each container start writes a row and must find all earlier rows. Hosts copy and remove
//! volumes as the leader instructs.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::inventory::VolumeIdentity;
use stack_model::spec::{Mount, MountSource, VolumeSpec};
use stack_model::{AssignedTask, Digest, NodeId, StackSpec, TaskId};
use stack_planner::Command;
use stack_planner::moves::{Transfer, VolumeChange, VolumeMove, VolumeStep, steps};
use stack_planner::volumes::VolumeHome;

use super::world::{Event, World};
use crate::fake_host::FakeVolume;
use crate::specs;

/// The stack whose services have data.
pub(super) const STACK: &str = "data";
/// Its single-replica services.
pub(super) const ALONE: [&str; 3] = ["data/db", "data/db-vpn", "data/wiki"];
/// A relative mount without `:ro` that its service only reads.
const READ_ONLY: &str = "html";

#[derive(Debug, Default)]
pub(super) struct Disks {
    /// All rows that were written to a volume.
    pub(super) rows: BTreeMap<String, u64>,
    /// The cluster images stored on each host.
    pub(super) images: BTreeMap<NodeId, BTreeSet<Digest>>,
    /// The revision of the last promotion of a volume.
    pub(super) promotions: BTreeMap<String, u64>,
}

fn volumes(assigned: &AssignedTask) -> Vec<String> {
    if assigned.service.stack.as_str() != STACK {
        return Vec::new();
    }
    let volumes = assigned.spec.volumes.iter().filter(|(key, _)| *key != READ_ONLY).map(|(_, volume)| volume);
    volumes.filter_map(|volume| volume.name_for(assigned.slot).map(std::borrow::Cow::into_owned)).collect()
}

pub(super) fn mount(volume: &str) -> Mount {
    let source =
        MountSource::Volume { name: Some(volume.to_owned()), no_copy: false, subpath: None, labels: BTreeMap::new() };
    Mount { target: format!("/{volume}"), read_only: false, source }
}

impl World {
    pub(super) fn volume(&self, node: NodeId, name: &str) -> Option<&FakeVolume> {
        self.hosts.get(&node)?.host.volumes.get(name)
    }

    pub(super) fn change_volumes(&mut self, node: NodeId, change: impl FnOnce(&mut BTreeMap<String, FakeVolume>)) {
        if let Some(host) = self.hosts.get_mut(&node) {
            change(&mut host.host.volumes);
        }
        self.wake_agent(node, 1);
    }

    pub(super) fn deploy_data(&mut self) -> Result<(), String> {
        let mut spec = Box::new(self.data_stack());
        self.put_data_in_sidecars(&mut spec);
        self.commit(Command::PutStack { spec, expected_revision: None, contents: Default::default() }).map(drop)
    }

    /// A new version of the stack.
    pub(super) fn data_stack(&mut self) -> StackSpec {
        self.deploys += 1;
        let version = format!("version-{}", self.deploys);
        let mut db = specs::service("db").command(&["serve", &version]);
        if self.dice.chance(50) {
            db = db.start_first();
        }
        let db = db.with(|spec| spec.container.mounts.extend([mount("rows"), mount("log")]));
        let replicas = u32::try_from(self.dice.between(1, 3)).unwrap_or(1);
        let ring = specs::service("ring").replicas(replicas).command(&["serve", &version]);
        let ring = ring.with(|spec| spec.container.mounts.push(mount("part")));
        let wiki = specs::service("wiki").command(&["serve", &version, "write"]).start_first();
        let site = specs::service("site").command(&["serve", &version]).start_first();
        let mut spec: StackSpec = specs::stack(STACK, [("db", db), ("ring", ring), ("wiki", wiki), ("site", site)]);
        specs::ship(&mut spec, "wiki", "pages", &version);
        specs::ship(&mut spec, "site", READ_ONLY, &version);
        for volume in ["rows", "log", "part"] {
            let per_replica = volume == "part";
            spec.volumes.insert(volume.to_owned(), VolumeSpec { per_replica, ..VolumeSpec::default() });
        }
        spec
    }

    /// Simulates a user moving a volume.
    pub(super) fn move_volume(&mut self) -> Result<(), String> {
        let names: Vec<String> = self.state.volumes.keys().filter(|name| name.starts_with(STACK)).cloned().collect();
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        let (Some(name), Some(to)) = (self.dice.pick(&names).cloned(), self.dice.pick(&nodes).copied()) else {
            return Ok(());
        };
        // The controller checks with the host first.
        let together = stack_planner::moves::together(&self.state, &name);
        let is_free = |name: &String| {
            let is_outdated = self.state.volumes.get(name).is_some_and(|home| home.outdated.contains_key(&to));
            is_outdated || self.volume(to, name).is_none()
        };
        let is_moving = self.state.volumes.get(&name).is_some_and(|home| home.moving.is_some());
        if is_moving || together.iter().all(is_free) {
            // Hosts of an earlier release move without a pre-copy.
            let change =
                if self.dice.chance(25) { VolumeChange::Move { to } } else { VolumeChange::MoveWithPreCopy { to } };
            let _ = self.commit(Command::ChangeVolume { name, change })?;
        }
        Ok(())
    }

    pub(super) fn runs_with(&self, node: NodeId, volume: &str) -> bool {
        let host = self.hosts.get(&node).filter(|host| host.up);
        host.is_some_and(|host| host.host.running().any(|assigned| volumes(assigned).iter().any(|name| name == volume)))
    }

    /// Checks at a container start that all rows are present and that no other host is writing.
    pub(super) fn check_data(&mut self, node: NodeId, task: TaskId) -> Result<(), String> {
        let assigned = self.hosts.get(&node).and_then(|host| host.host.assigned(task));
        let is_shipped = assigned.is_some_and(|assigned| !assigned.spec.container.relative_mounts.is_empty());
        if self.state.volumes.contains_key(&format!("{STACK}_{READ_ONLY}")) {
            return Err("a service that only reads its shipped files is bound to a host".to_owned());
        }
        for name in assigned.map(volumes).unwrap_or_default() {
            if !self.state.nodes.contains_key(&node) {
                // The node was removed and has not noticed yet.
                continue;
            }
            let homes = self.state.volumes.get(&name).map(VolumeHome::nodes).unwrap_or_default();
            if is_shipped && !homes.contains(&node) && !self.disks.rows.contains_key(&name) {
                // Shipped files are guaranteed only once their first write is reported.
                continue;
            }
            let generation = self.volume(node, &name).map_or(0, |volume| volume.identity.generation);
            // A restored state may not know the promotion until the hosts have reported.
            let is_home = homes.contains(&node) && !self.state.is_pending(node);
            if !is_home && self.disks.promotions.get(&name).is_some_and(|promoted| generation < *promoted) {
                // The node was partitioned during the promotion, which discarded its later writes.
                continue;
            }
            let mut others = homes.into_iter().filter(|other| *other != node && self.state.nodes.contains_key(other));
            if let Some(other) = others.find(|other| self.runs_with(*other, &name)) {
                return Err(format!("{} and {} write to {name}", self.name(other), self.name(node)));
            }
            let written = self.disks.rows.get(&name).copied().unwrap_or(0);
            let rows = self.volume(node, &name).map_or(0, |volume| volume.rows);
            if rows < written {
                let task = task.bits();
                return Err(format!("t{task} on {} finds {rows} of {written} rows of {name}", self.name(node)));
            }
            self.tell(|world| format!("{}: t{} writes row {} of {name}", world.name(node), task.bits(), written + 1));
            self.change_volumes(node, |volumes| volumes.entry(name.clone()).or_default().rows = written + 1);
            self.disks.rows.insert(name, written + 1);
        }
        Ok(())
    }

    /// Removing a node removes its data from the cluster.
    pub(super) fn forget_data(&mut self, node: NodeId) {
        let names: Vec<String> = self.disks.rows.keys().cloned().collect();
        for name in names {
            self.lose_copy(node, &name);
        }
        self.change_volumes(node, BTreeMap::clear);
    }

    /// Discards a host's copy, and its rows too if it is the authoritative copy.
    pub(super) fn lose_copy(&mut self, node: NodeId, name: &str) {
        let has_all = |node: NodeId| self.volume(node, name).map(|volume| &volume.rows) == self.disks.rows.get(name);
        let homes = self.state.volumes.get(name).map(VolumeHome::nodes).unwrap_or_default();
        if has_all(node) && !homes.into_iter().any(|other| other != node && has_all(other)) {
            self.disks.rows.remove(name);
        }
        self.change_volumes(node, |volumes| drop(volumes.remove(name)));
    }

    /// The leader executes some steps of pending moves. Results may arrive late or never.
    pub(super) fn volumes_move(&mut self) -> Result<(), String> {
        if !self.leader.up {
            return Ok(());
        }
        for (name, step) in steps(&self.state) {
            if self.dice.chance(60) {
                continue;
            }
            let change = match step {
                VolumeStep::Copy(moving) if moving.transfer == Transfer::PreCopy => {
                    if !self.can_talk(moving.from) || !self.can_talk(moving.to) {
                        continue;
                    }
                    VolumeChange::PreCopied { generation: moving.generation }
                }
                VolumeStep::Promote { node, promotion } if self.promote_copy(node, &promotion) => {
                    VolumeChange::Promoted { generation: promotion.generation }
                }
                VolumeStep::SetAside { node, generation } if self.set_aside(node, &name, generation) => {
                    VolumeChange::SetAside { node, generation }
                }
                VolumeStep::Promote { .. } | VolumeStep::SetAside { .. } => continue,
                VolumeStep::Copy(moving) => match self.copy(&name, &moving) {
                    Some(true) => VolumeChange::Arrive { generation: moving.generation },
                    Some(false) => {
                        let reason = "the host has no such volume".to_owned();
                        VolumeChange::Abandon { generation: moving.generation, reason }
                    }
                    None => continue,
                },
                VolumeStep::Abandon { generation, reason } => VolumeChange::Abandon { generation, reason },
                VolumeStep::Clean { node, generation } => {
                    if !self.can_talk(node) || self.runs_with(node, &name) {
                        continue;
                    }
                    if self.volume(node, &name).is_some_and(|volume| volume.identity.generation <= generation) {
                        self.change_volumes(node, |volumes| drop(volumes.remove(&name)));
                    }
                    VolumeChange::Clean { node, generation }
                }
            };
            let delay = self.dice.between(1, 60);
            let command = Box::new(Command::ChangeVolume { name, change });
            self.schedule(delay, Event::ProposalLands { term: self.leader.term, command, late: false });
        }
        self.standbys_follow()
    }

    /// Returns whether the source has the volume, or `None` if a host is unreachable or busy.
    fn copy(&mut self, name: &str, moving: &VolumeMove) -> Option<bool> {
        if !self.can_talk(moving.from) || !self.can_talk(moving.to) || self.runs_with(moving.from, name) {
            return None;
        }
        let Some(source) = self.volume(moving.from, name).cloned() else { return Some(false) };
        if let Some(present) = self.volume(moving.to, name) {
            return Some(present.identity.generation == moving.generation);
        }
        let copy =
            FakeVolume { identity: VolumeIdentity { generation: moving.generation, ..source.identity }, ..source };
        self.hosts.get_mut(&moving.to)?.host.removed.remove(name);
        self.change_volumes(moving.to, |volumes| drop(volumes.insert(name.to_owned(), copy)));
        Some(true)
    }
}
