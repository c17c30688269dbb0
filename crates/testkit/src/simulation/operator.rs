//! A simulated operator who manages data: stack file edits, moves, promotions, prunes, drains, removals, and cluster
//! backups and restores.

use stack_model::spec::StandbySpec;
use stack_model::{Availability, Milliseconds, NodeId, ServiceKey};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::volumes::{copies, inventory};
use stack_planner::{Command, State};

use super::data::{STACK, mount};
use super::world::{Event, World};
use crate::specs;

#[derive(Debug, Default)]
pub(super) struct Operator {
    /// If set, the operator replaces the simulated users.
    pub(super) is_active: bool,
    backups: Vec<State>,
    /// Messages from before the last restore belong to another Raft group.
    pub(super) restored_revision: u64,
    pub(super) restored_term: u64,
}

impl World {
    pub(super) fn operator_acts(&mut self) -> Result<(), String> {
        self.schedule_soon();
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        let Some(node) = self.dice.pick(&nodes).copied() else { return Ok(()) };
        match self.dice.below(37) {
            0..=4 => self.edit_stack(),
            5..=9 => self.move_volume(),
            10 => self.node_command(node, Some(Availability::Drain)),
            11 | 12 => self.node_command(node, Some(Availability::Active)),
            13 => self.remove_stack(),
            14 => self.stop_or_start(),
            15 => self.restart_service(),
            16 | 17 => {
                self.prune(node);
                Ok(())
            }
            18..=20 => {
                self.tell(|_| "operator: backs the cluster up".to_owned());
                self.operator.backups.push(self.state.clone());
                Ok(())
            }
            21..=26 => self.promote(),
            27 | 28 => self.remove_images(),
            29..=31 => self.retire(node),
            32 | 33 => self.rejoin(),
            _ => self.restore(),
        }
    }

    /// The operator does not wait for the previous command to finish.
    fn schedule_soon(&mut self) {
        if self.dice.chance(3) {
            let after = self.dice.between(1, 50);
            self.schedule(after, Event::UserActs);
        }
    }

    /// Renames the database or scales it to 0, and adds or removes other services, one of which shares its volume.
    fn edit_stack(&mut self) -> Result<(), String> {
        let mut spec = self.data_stack();
        spec.services.retain(|name, _| name.as_str() != "site");
        let name = |text: &str| specs::key(&format!("{STACK}/{text}")).service;
        if let Some(mut db) = spec.services.remove(&name("db")) {
            if self.dice.chance(15) {
                db.mode = db.mode.with_slots(0).unwrap_or(db.mode);
            }
            spec.services.insert(name(if self.dice.chance(25) { "database" } else { "db" }), db);
        }
        if self.dice.chance(40) {
            let worker = specs::service("worker").with(|spec| spec.container.mounts.push(mount("rows")));
            spec.services.insert(name("worker"), worker.spec());
        }
        if self.dice.chance(20) {
            spec.services.remove(&name("ring"));
        }
        if let Some(digest) = self.push_image()? {
            spec.services.insert(
                name("app"),
                specs::service("app").with(|spec| spec.container.image.digest = Some(digest)).spec(),
            );
        }
        for volume in ["rows", "part"] {
            let interval = Milliseconds::from_seconds(1);
            let standby = self.dice.chance(85).then_some(StandbySpec::rounds(interval, interval));
            spec.volumes.entry(volume.to_owned()).or_default().standby = standby;
        }
        spec.volumes.entry("rows".to_owned()).or_default().backup = Some(super::backups::spec());
        self.put_data_in_sidecars(&mut spec);
        let spec = Box::new(spec);
        self.commit(Command::PutStack { spec, expected_revision: None, contents: Default::default() }).map(drop)
    }

    fn restart_service(&mut self) -> Result<(), String> {
        let keys: Vec<ServiceKey> = self.state.services.keys().cloned().collect();
        let Some(key) = self.dice.pick(&keys).cloned() else { return Ok(()) };
        self.commit(Command::Restart { services: [key].into(), before: None }).map(drop)
    }

    /// Simulates `docker volume prune --all`, which may remove only the data of undeployed services.
    fn prune(&mut self, node: NodeId) {
        // A lagging host decides from its own stale view, as Docker would.
        let present = stack_impact::assignment(&self.state, node);
        let Some(host) =
            self.hosts.get(&node).filter(|host| host.agent.as_ref().is_some_and(|agent| agent.assignment == present))
        else {
            return;
        };
        let kept = present.kept_volumes.unwrap_or_default();
        let is_unused = |name: &&String| !kept.contains(*name) && !host.host.is_in_use(name);
        for name in host.host.volumes.keys().filter(is_unused).cloned().collect::<Vec<_>>() {
            self.tell(|world| format!("operator: prunes {name} on {}", world.name(node)));
            let rows = self.disks.rows.get(&name).copied();
            self.lose_copy(node, &name);
            if stack_planner::volumes::services(&self.state, &name).any(|(_, service, _)| !service.removing) {
                self.disks.rows.extend(rows.map(|rows| (name.clone(), rows)));
            }
            if let Some(host) = self.hosts.get_mut(&node) {
                host.host.removed.insert(name);
            }
        }
    }

    /// Simulates `stack node rm` without `--force`, then erases the host's disk.
    fn retire(&mut self, node: NodeId) -> Result<(), String> {
        let has_last_copy = stack_impact::removal::loss(&self.state, node) != Default::default();
        // The first host is the one that restores backups.
        if has_last_copy
            || node == NodeId::from_bits(1)
            || self.commit(Command::RemoveNode { id: node, force: false })?.is_err()
        {
            return Ok(());
        }
        self.summary.retired += 1;
        let needed = self.disks.rows.clone();
        self.forget_data(node);
        self.disks.rows.extend(needed);
        self.drop_images(node, &Default::default())
    }

    /// Loses all controllers and restores a random backup on one host.
    fn restore(&mut self) -> Result<(), String> {
        let Some(mut state) = self.dice.pick(&self.operator.backups).cloned() else { return Ok(()) };
        self.tell(|_| format!("operator: restores the backup of revision {}", state.revision));
        self.summary.restores += 1;
        self.leave_unknown_hosts(&state);
        // The restored controllers complete a `stack rm` that was under way at the backup.
        for (name, _) in state.stacks.iter().filter(|(_, stack)| stack.removing) {
            self.disks.unbound.detach(|place| place.starts_with(&format!("{name}/")));
        }
        // Assume that two restores never happen within one millisecond, and that clock skew is smaller than the time
        // between them.
        let now = self.leader_clock().max(self.state.time) + Milliseconds::from_seconds(1);
        recover_without_controllers(&mut state, now, None);
        self.state = state;
        self.change_leader(50);
        (self.operator.restored_revision, self.operator.restored_term) = (self.state.revision, self.leader.term);
        self.join(NodeId::from_bits(1))
    }

    /// Follows the hints of tasks that are pending because of the operator's own commands.
    pub(super) fn follow_hints(&mut self) -> Result<(), String> {
        self.repeat_promotions()?;
        self.give_up_lost_volumes()?;
        if self.state.services.keys().any(|key| self.state.is_placeholder(key)) {
            self.deploy_data()?;
        }
        // Volumes that a service mounts together were apart before it did.
        let [rows, log, pages] = ["rows", "log", "pages"].map(|volume| format!("{STACK}_{volume}"));
        let home = |world: &Self, name: &String| copies::current_nodes(&world.state, name).first().copied();
        let target = home(self, &log).or_else(|| home(self, &rows));
        for name in [rows, pages] {
            let Some(to) = target.filter(|to| home(self, &name).is_some_and(|from| from != *to)) else {
                continue;
            };
            self.lose_copy(to, &name);
            self.move_to(name, to)?;
        }
        Ok(())
    }

    /// Forgets volumes that were pruned after the backup.
    fn give_up_lost_volumes(&mut self) -> Result<(), String> {
        let is_missing = |name: &String, node: NodeId| inventory::is_missing(&self.state, name, node);
        let missing = self.state.volumes.iter().filter(|(name, home)| is_missing(name, home.last()));
        let lost = missing.map(|(name, _)| name.clone()).filter(|name| !self.disks.rows.contains_key(name));
        for name in lost.collect::<Vec<_>>() {
            let _ = self.commit(Command::ForgetVolume { name })?;
        }
        Ok(())
    }
}
