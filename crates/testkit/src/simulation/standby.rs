//! Standby copies. Checks that a promotion loses only the rows that its copy lacks, and that no copy is deleted while
//! the volume is lost.

use stack_impact::standby::{Group, groups};
use stack_leader::standby::{FullDisks, StandbyStep, steps};
use stack_model::NodeId;
use stack_planner::Command;
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::standby::{self, Found, Promotion};

use super::world::World;
use crate::fake_host::{FakeStandby, FakeVolume};

impl World {
    fn standby(&self, node: NodeId, name: &str) -> Option<&FakeStandby> {
        self.hosts.get(&node)?.host.standbys.get(name)
    }

    fn set_standby(&mut self, node: NodeId, name: &str, copy: Option<FakeStandby>) {
        if let Some(host) = self.hosts.get_mut(&node) {
            host.host.standbys.remove(name);
            host.host.standbys.extend(copy.map(|copy| (name.to_owned(), copy)));
        }
        self.wake_agent(node, 1);
    }

    /// The leader executes some pending steps for standby copies.
    pub(super) fn standbys_follow(&mut self) -> Result<(), String> {
        let mut full = FullDisks::default();
        for group in groups(&self.state) {
            for (node, _) in self.hosts.iter().filter(|(_, host)| host.host.problem.disk_is_full) {
                full.note_failure(&group.name, *node, self.state.time);
            }
        }
        for step in steps(&self.state, &full, self.state.time) {
            if self.dice.chance(60) {
                continue;
            }
            match step {
                StandbyStep::Update { group, target } => self.update_standby(&group, target),
                StandbyStep::Release { node, name, copy, keep_data } => {
                    let found = self.standby(node, &name).filter(|found| found.reported() == copy);
                    let Some(found) = found.filter(|_| self.can_talk(node)) else { continue };
                    let is_last = |volume: &&String| {
                        self.disks.rows.contains_key(*volume)
                            && self.hosts.keys().all(|node| self.volume(*node, volume).is_none())
                    };
                    if let Some(volume) = found.volumes.keys().find(is_last).filter(|_| !keep_data) {
                        return Err(format!("the last copy of {volume} is deleted on {}", self.name(node)));
                    }
                    self.set_standby(node, &name, None);
                }
            }
        }
        Ok(())
    }

    fn update_standby(&mut self, group: &Group, target: NodeId) {
        let volume = |name: &String| {
            let expected = stack_planner::volumes::inventory::expected(&self.state, name, group.source);
            let found = self.volume(group.source, name).filter(|found| found.identity.satisfies(&expected))?;
            Some((name.clone(), found.clone()))
        };
        let Some(volumes) = group.volumes.iter().map(volume).collect() else { return };
        // Skip rounds without changes, which would keep the cluster from becoming quiescent.
        let is_same = self.standby(target, &group.name).is_some_and(|copy| copy.volumes == volumes);
        if !is_same && self.can_talk(group.source) && self.can_talk(target) {
            self.set_standby(target, &group.name, Some(FakeStandby { volumes, taken_at: self.state.time }));
        }
    }

    /// The operator promotes a copy of every volume that allows it.
    pub(super) fn promote(&mut self) -> Result<(), String> {
        for name in self.state.volumes.keys().cloned().collect::<Vec<_>>() {
            let Ok(found) = standby::promotable(&self.state, &name, None) else { continue };
            let (node, copy) = (found.node, self.standby(found.node, found.name).cloned().unwrap_or_default());
            if self.commit(Command::ChangeVolume { name, change: VolumeChange::Promote { node } })?.is_err() {
                continue;
            }
            self.summary.promotions += 1;
            for name in standby::of_promotion(&self.state, self.state.revision) {
                self.disks.promotions.insert(name.clone(), self.state.revision);
                if let Some(rows) = self.disks.rows.get_mut(&name) {
                    *rows = copy.volumes.get(&name).map_or(0, |volume| volume.rows).min(*rows);
                }
            }
        }
        Ok(())
    }

    /// The operator repeats the promotions that a restore has cancelled, as their tasks ask. That may lose no further row.
    pub(super) fn repeat_promotions(&mut self) -> Result<(), String> {
        for (name, generation) in self.disks.promotions.clone() {
            let Ok(Found { node, .. }) = standby::promotable(&self.state, &name, None) else { continue };
            let expected = stack_planner::volumes::inventory::expected(&self.state, &name, node);
            if expected.id.is_none() && expected.generation == generation {
                self.must(Command::ChangeVolume { name, change: VolumeChange::Promote { node } })?;
            }
        }
        Ok(())
    }

    /// Returns false if the host cannot do it now.
    pub(super) fn promote_copy(&mut self, node: NodeId, promotion: &Promotion) -> bool {
        let generation = promotion.generation;
        let mut names = standby::of_copy(&self.state, node, promotion);
        names.retain(|name| self.volume(node, name).is_none_or(|volume| volume.identity.generation < generation));
        let mut copy = self.standby(node, &promotion.copy).cloned().unwrap_or_default().volumes;
        if !self.can_talk(node) || names.iter().any(|name| !copy.contains_key(name) || self.runs_with(node, name)) {
            return false;
        }
        copy.retain(|name, _| names.contains(name));
        for (name, mut volume) in copy {
            volume.identity.generation = generation;
            self.hosts.get_mut(&node).map(|host| host.host.removed.remove(&name));
            self.change_volumes(node, |volumes| drop(volumes.insert(name, volume)));
            self.set_standby(node, &promotion.copy, None);
        }
        true
    }

    /// Returns false if the host cannot do it now.
    pub(super) fn set_aside(&mut self, node: NodeId, name: &str, until: u64) -> bool {
        if !self.can_talk(node) || self.runs_with(node, name) {
            return false;
        }
        if self.volume(node, name).is_some_and(|volume| volume.identity.generation <= until) {
            let aside = format!("{name}.superseded-{}", self.now);
            self.change_volumes(node, |volumes| {
                let superseded = volumes.remove(name).map(|volume| (aside, FakeVolume { mount: None, ..volume }));
                volumes.extend(superseded);
            });
        }
        true
    }
}
