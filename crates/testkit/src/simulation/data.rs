//! Simulated volume data. Each container start writes a row and must find all earlier rows. Hosts copy and remove
//! volumes as the leader instructs.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::inventory::VolumeIdentity;
use stack_model::spec::{Mount, MountSource, VolumeSpec};
use stack_model::{AssignedTask, Digest, NodeId, StackSpec, TaskId};
use stack_planner::Command;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::{Transfer, VolumeChange, VolumeMove};
use stack_planner::volumes::{Volume, carrying};

use super::kept::Unbound;
use super::world::{Event, World};
use crate::fake_host::{FakeVolume, does, written_volumes};
use crate::specs;

/// The stack whose services have data.
pub(super) const STACK: &str = "data";
/// Its single-replica services.
pub(super) const ALONE: [&str; 5] = ["data/db", "data/db-vpn", "data/wiki", "data/cache", "data/export"];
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
    pub(super) unbound: Unbound,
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
        let cache = specs::service("cache").command(&["serve", &version, "keep"]).start_first();
        spec.services.insert(specs::key("data/cache").service, cache.spec());
        specs::ship(&mut spec, "wiki", "pages", &version);
        specs::ship(&mut spec, "site", READ_ONLY, &version);
        if self.dice.chance(50) {
            // It reads the data of two services, which makes all three one storage group.
            let export = specs::service("export").with(|spec| spec.container.mounts.push(mount("log")));
            spec.services.insert(specs::key("data/export").service, export.spec());
            specs::ship(&mut spec, "export", "pages", &version);
            let mounts =
                spec.services.get_mut(&specs::key("data/export").service).map(|export| &mut export.container.mounts);
            mounts.into_iter().flatten().for_each(|mount| mount.read_only = true);
        }
        for volume in ["rows", "log", "part"] {
            let per_replica = volume == "part";
            spec.volumes.insert(volume.to_owned(), VolumeSpec { per_replica, ..VolumeSpec::default() });
        }
        spec
    }

    /// Simulates a user moving a volume.
    pub(super) fn move_volume(&mut self) -> Result<(), String> {
        let names: Vec<String> = self.state.volumes.keys().cloned().collect();
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        let (Some(name), Some(to)) = (self.dice.pick(&names).cloned(), self.dice.pick(&nodes).copied()) else {
            return Ok(());
        };
        self.move_to(name, to)
    }

    pub(super) fn move_to(&mut self, name: String, to: NodeId) -> Result<(), String> {
        if self.state.volumes.get(&name).is_some_and(|volume| volume.moving().is_some()) {
            return self.commit(Command::ChangeVolume { name, change: VolumeChange::Move { to } }).map(drop);
        }
        let Ok(group) = carrying::plan_move(&self.state, &name, Some(to)) else { return Ok(()) };
        // The controller checks with the host first.
        let is_free = |name: &String| {
            let is_outdated = self.state.volumes.get(name).is_some_and(|volume| volume.has_leftover_on(to));
            let is_unwritten = |volume: &FakeVolume| volume.identity.generation == 0 && volume.rows == 0;
            is_outdated || self.volume(to, name).is_none_or(is_unwritten)
        };
        if group.volumes.iter().all(is_free) {
            self.change_volumes(to, |volumes| {
                volumes.retain(|name, volume| volume.identity.generation > 0 || !group.volumes.contains(name))
            });
            // Hosts of an earlier release move without a pre-copy.
            let transfer = if self.dice.chance(25) { Transfer::Archive } else { Transfer::PreCopy };
            let _ = self.commit(Command::ChangeVolume { name, change: VolumeChange::MoveGroup { group, transfer } })?;
        }
        Ok(())
    }

    pub(super) fn runs_with(&self, node: NodeId, volume: &str) -> bool {
        let host = self.hosts.get(&node).filter(|host| host.up);
        host.is_some_and(|host| {
            let mut running = host.host.containers().filter(|(.., runs)| *runs);
            running.any(|(task, ..)| host.host.anonymous(task).is_some_and(|name| name == volume))
                || host.host.running().any(|assigned| volumes(assigned).iter().any(|name| name == volume))
        })
    }

    fn writes_to(&self, node: NodeId, volume: &str) -> bool {
        let host = self.hosts.get(&node).filter(|host| host.up);
        host.is_some_and(|host| host.host.running().flat_map(written_volumes).any(|name| name == volume))
    }

    /// Checks at a container start that all rows are present and that no other host is writing.
    pub(super) fn check_data(&mut self, node: NodeId, task: TaskId) -> Result<(), String> {
        if self.state.volumes.contains_key(&format!("{STACK}_{READ_ONLY}")) {
            return Err("a service that only reads its shipped files is bound to a host".to_owned());
        }
        // A node that was removed may not have noticed yet.
        let host = self.hosts.get(&node).filter(|_| self.state.nodes.contains_key(&node)).map(|host| &host.host);
        let Some((host, assigned)) = host.and_then(|host| Some((host, host.assigned(task)?.clone()))) else {
            return Ok(());
        };
        let is_database = |one: &AssignedTask| ["data/db", "data/database"].contains(&one.service.to_string().as_str());
        if is_database(&assigned) && host.running().any(|other| is_database(other) && other.service != assigned.service)
        {
            return Err(format!("the database runs under both of its names on {}", self.name(node)));
        }
        if let Some(name) = host.anonymous(task).cloned() {
            self.write_unbound(node, task, format!("{}.{}", assigned.service, assigned.slot), &name)?;
        }
        for name in volumes(&assigned) {
            let homes = self.state.volumes.get(&name).map(Volume::nodes).unwrap_or_default();
            let writes = written_volumes(&assigned).any(|other| other == name)
                && (!name.ends_with("_pages") || does(&assigned, "write"));
            if name.ends_with("_pages")
                && !homes.contains(&node)
                && (!self.disks.rows.contains_key(&name) || !self.is_active(task))
            {
                if writes {
                    self.write_unbound(node, task, name.clone(), &name)?;
                }
                continue;
            }
            let generation = self.volume(node, &name).map_or(0, |volume| volume.identity.generation);
            // A restored state may not know the promotion until the hosts have reported.
            let is_home = homes.contains(&node) && !self.state.is_pending(node);
            if !is_home && self.disks.promotions.get(&name).is_some_and(|promoted| generation < *promoted) {
                // The node was partitioned during the promotion, which discarded its later writes.
                continue;
            }
            let mut others =
                homes.into_iter().filter(|other| writes && *other != node && self.state.nodes.contains_key(other));
            if let Some(other) = others.find(|other| self.writes_to(*other, &name)) {
                return Err(format!("{} and {} write to {name}", self.name(other), self.name(node)));
            }
            let written = self.disks.rows.get(&name).copied().unwrap_or(0);
            let rows = self.volume(node, &name).map_or(0, |volume| volume.rows);
            if rows < written {
                let task = task.bits();
                return Err(format!("t{task} on {} finds {rows} of {written} rows of {name}", self.name(node)));
            }
            if !writes {
                continue;
            }
            let written = rows;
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
        let left: Vec<String> =
            self.hosts.get(&node).into_iter().flat_map(|host| host.host.volumes.keys().cloned()).collect();
        left.iter().for_each(|name| self.lose_copy(node, name));
    }

    /// Discards a host's copy, and its rows too if it is the authoritative copy.
    pub(super) fn lose_copy(&mut self, node: NodeId, name: &str) {
        let has_all = |node: NodeId| self.volume(node, name).map(|volume| &volume.rows) == self.disks.rows.get(name);
        let homes = self.state.volumes.get(name).map(Volume::nodes).unwrap_or_default();
        if has_all(node) && !homes.into_iter().any(|other| other != node && has_all(other)) {
            self.disks.rows.remove(name);
        }
        self.discard_unbound(node, name);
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
        let copy = FakeVolume {
            identity: VolumeIdentity { generation: moving.generation, ..source.identity },
            mount: None,
            revision: None,
            ..source
        };
        self.hosts.get_mut(&moving.to)?.host.removed.remove(name);
        self.change_volumes(moving.to, |volumes| drop(volumes.insert(name.to_owned(), copy)));
        Some(true)
    }
}
