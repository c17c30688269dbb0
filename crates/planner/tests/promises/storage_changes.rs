//! Sequences of changes to services that share volumes. No accepted one stops a service for good, or hides its rows.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use stack_impact::copy_conflicts;
use stack_impact::handovers::blocked_handover;
use stack_model::{Availability, NodeId, Readiness, Slot, StackSpec, Task};
use stack_planner::Command;
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::volumes::{apart, carrying, copies};
use stack_testkit::cluster::node;

use crate::disks::{Hosts, mounts};
use crate::shared_volumes::Shape::{Global, Pinned, Replicas, Single, Spread};
use crate::shared_volumes::{Shape, User, shapes, shared_mounts, spec, users};

#[derive(Debug, Clone, Copy)]
enum Step {
    Reshape(usize, Shape),
    Remount(usize, &'static [&'static str]),
    /// One bit for each service.
    Rename(u8),
    Update,
    /// Deploys the previous file.
    Undo,
    Move(usize, u64),
    /// With its volumes, and until those have moved.
    Drain(u64),
    Nothing,
}

/// What a host goes through during a step.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    Down(u64),
    Paused(u64),
}

fn steps() -> impl Strategy<Value = Vec<(Step, Fault)>> {
    let step = prop_oneof![
        5 => (0..3_usize, shapes()).prop_map(|(index, shape)| Step::Reshape(index, shape)),
        2 => (0..3_usize, shared_mounts()).prop_map(|(index, mounts)| Step::Remount(index, mounts)),
        2 => (1..8_u8).prop_map(Step::Rename),
        1 => Just(Step::Update),
        1 => Just(Step::Undo),
        2 => (0..5_usize, 1..=3_u64).prop_map(|(volume, to)| Step::Move(volume, to)),
        1 => (1..=3_u64).prop_map(Step::Drain),
        1 => Just(Step::Nothing),
    ];
    let fault = prop_oneof![8 => Just(Fault::None), 2 => (1..=3_u64).prop_map(Fault::Down), 1 => (1..=3_u64).prop_map(Fault::Paused)];
    prop::collection::vec((step, fault), 1..8)
}

#[derive(Clone)]
struct File {
    users: Vec<User>,
    /// The name of a service is its role, followed by this number.
    renames: [u32; 3],
    revision: u32,
}

impl File {
    fn spec(&self) -> StackSpec {
        let mut spec = spec(&self.users);
        // The controller rejects a switch.
        spec.volumes.values_mut().for_each(|volume| volume.per_replica = false);
        for ((role, mut service), renames) in std::mem::take(&mut spec.services).into_iter().zip(self.renames) {
            service.container.hostname = Some(format!("v{}", self.revision));
            spec.services.insert(format!("{role}{renames}").parse().unwrap(), service);
        }
        spec
    }
}

fn role(task: &Task) -> char {
    task.service.service.as_str().chars().next().unwrap()
}

struct Operator {
    hosts: Hosts,
    /// The accepted ones.
    files: Vec<File>,
}

impl Operator {
    fn deploy(&mut self, file: File) {
        let (mut after, stack) = (self.hosts.cluster.clone(), file.spec().name);
        after.deploy(file.spec());
        if blocked_handover(&after.state, &stack).is_none()
            && copy_conflicts::find(&self.hosts.cluster.state, &after.state, &stack).is_none()
        {
            self.hosts.cluster = after;
            self.files.push(file);
        }
        self.hosts.settle();
    }

    fn runs(&self, wanted: char) -> bool {
        self.hosts.running().iter().any(|task| role(task) == wanted)
    }

    fn edit(&mut self, edit: impl FnOnce(&mut File)) {
        let mut file = self.files.last().unwrap().clone();
        edit(&mut file);
        self.deploy(file);
    }

    fn move_volume(&mut self, name: &str, to: Option<NodeId>) {
        let Ok(group) = carrying::plan_move(&self.hosts.cluster.state, name, to) else { return };
        // The controller asks the target.
        if !group.volumes.iter().any(|name| self.hosts.copies.contains_key(&(group.to, name.clone()))) {
            let change = VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy };
            self.hosts.cluster.must(Command::ChangeVolume { name: name.to_owned(), change });
            self.hosts.settle();
        }
    }

    fn take(&mut self, step: Step) {
        let (count, volumes) = (self.files[0].users.len(), self.hosts.cluster.state.volumes.clone());
        match step {
            Step::Reshape(index, shape) => self.edit(|file| file.users[index % count].0 = shape),
            Step::Remount(index, mounts) => self.edit(|file| file.users[index % count].2 = mounts),
            Step::Rename(bits) => self.edit(|file| (0..3).for_each(|n| file.renames[n] += u32::from(bits >> n & 1))),
            Step::Update => self.edit(|file| file.revision += 1),
            Step::Undo => self.deploy(self.files[self.files.len().saturating_sub(2)].clone()),
            Step::Move(index, to) => {
                let name = volumes.keys().nth(index % volumes.len().max(1));
                name.into_iter().for_each(|name| self.move_volume(name, Some(node(to))));
            }
            Step::Drain(number) => {
                self.hosts.cluster.set_availability(number, Availability::Drain);
                self.hosts.settle();
                for name in volumes.keys() {
                    if copies::current_nodes(&self.hosts.cluster.state, name).contains(&node(number)) {
                        self.move_volume(name, None);
                    }
                }
                self.hosts.cluster.set_availability(number, Availability::Active);
                self.hosts.settle();
            }
            Step::Nothing => {}
        }
    }

    fn set_fault(&mut self, fault: Fault, is_on: bool) {
        let cluster = &mut self.hosts.cluster;
        match fault {
            Fault::None => return,
            Fault::Down(number) => {
                cluster.set_readiness(number, if is_on { Readiness::Down } else { Readiness::Ready })
            }
            Fault::Paused(number) => {
                cluster.set_availability(number, if is_on { Availability::Pause } else { Availability::Active })
            }
        }
        self.hosts.settle();
    }
}

/// The rows that the tasks of each role can read, by volume.
fn visible(hosts: &Hosts, tasks: &[Task]) -> BTreeMap<(char, String), BTreeSet<u32>> {
    let mut all = BTreeMap::<_, BTreeSet<u32>>::new();
    for task in tasks {
        for (name, _) in mounts(task) {
            all.entry((role(task), name.clone())).or_default().extend(&hosts.copies[&(task.node, name)].rows);
        }
    }
    all
}

/// Unless `keeps_all`, one of several replicas may leave a copy that is then reported, or that another service mounts or waits for.
fn violation(before: &Hosts, after: &Hosts, keeps_all: bool) -> Option<String> {
    let (mut old, new, state) = (before.running(), after.running(), &after.cluster.state);
    if let Some(task) = old.iter().find(|task| new.iter().all(|other| role(other) != role(task))) {
        let reasons = state.services.keys().map(|key| after.cluster.unplaced(&key.to_string()));
        return Some(format!("{} has stopped: {}", task.service, reasons.collect::<Vec<_>>().join("|")));
    }
    let holder = |row: &u32| after.copies.iter().find(|(_, copy)| copy.rows.contains(row)).map(|((node, _), _)| *node);
    if let Some(((_, name), _)) =
        before.copies.iter().find(|(_, copy)| copy.rows.iter().any(|row| holder(row).is_none()))
    {
        return Some(format!("rows of {name} are gone"));
    }
    // A deploy warns when a service stops being global.
    old.retain(|task| matches!(task.slot, Slot::Replica(_)));
    let now = visible(after, &new);
    visible(before, &old).into_iter().find_map(|(key, rows)| {
        let (owner, name) = &key;
        let hidden = holder(rows.difference(now.get(&key)?).next()?)?;
        let is_single = |tasks: &[Task]| tasks.iter().filter(|task| role(task) == *owner).count() == 1;
        let is_reported = copies::stranded(state).any(|found| found.name == name && found.nodes.contains(&hidden));
        let is_used = new.iter().any(|task| task.node == hidden && mounts(task).any(|(other, _)| other == *name));
        let is_awaited = state
            .services
            .iter()
            .any(|(key, service)| service.unplaced.is_some() && apart::own_copy(state, name, key) == Some(hidden));
        let is_excused = !(keeps_all || (is_single(&old) && is_single(&new))) && (is_reported || is_used || is_awaited);
        (!is_excused).then(|| format!("{owner} has left its rows of {name}"))
    })
}

fn check(users: &[User], steps: &[(Step, Fault)]) -> Option<String> {
    let mut operator = Operator { hosts: Hosts::new(3), files: Vec::new() };
    operator.deploy(File { users: users.to_vec(), renames: [0; 3], revision: 0 });
    let mut log = String::new();
    steps.iter().find_map(|&(step, fault)| {
        let before = operator.hosts.clone();
        operator.set_fault(fault, true);
        // A service that is down may be renamed or pinned away from its data, to prepare a restore.
        let is_down = matches!(fault, Fault::Down(_)) && before.running().iter().any(|task| !operator.runs(role(task)));
        operator.take(step);
        operator.set_fault(fault, false);
        let is_settled = before.cluster.state.services.values().all(|service| service.unplaced.is_none());
        let keeps_all =
            is_settled && fault == Fault::None && matches!(step, Step::Move(..) | Step::Update | Step::Rename(_));
        log += &format!("{} -- {step:?} {fault:?}\n", placement(&before));
        violation(&before, &operator.hosts, keeps_all)
            .filter(|found| !(is_down && found.contains("which does not match")))
            .map(|found| format!("{found}\n{log}{}", placement(&operator.hosts)))
    })
}

fn placement(hosts: &Hosts) -> String {
    let place = |task: &Task| format!("{}@{}", task.service.service, hosts.cluster.state.nodes[&task.node].name);
    let mut all: Vec<String> = hosts.running().iter().map(place).collect();
    all.sort();
    all.join(" ")
}

#[track_caller]
fn holds(users: &[User], steps: &[Step]) {
    let found = check(users, &Vec::from_iter(steps.iter().map(|step| (*step, Fault::None))));
    assert!(found.is_none(), "{}", found.unwrap_or_default());
}

#[test]
fn the_replicas_of_two_services_each_keep_their_copies() {
    for step in [Step::Update, Step::Rename(7), Step::Reshape(0, Single)] {
        holds(&[(Replicas, false, &["y"]), (Spread, false, &["x:ro", "y:ro"])], &[step]);
    }
}

#[test]
fn replicas_follow_a_volume_that_has_moved() {
    let users: [User; 3] = [(Single, true, &["y"]), (Single, false, &["x"]), (Spread, false, &["y"])];
    holds(&users, &[Step::Reshape(0, Replicas), Step::Move(0, 2)]);
}

#[test]
fn a_move_stops_no_service_whose_update_waits_for_its_data() {
    let users: [User; 3] = [(Single, false, &["x"]), (Single, false, &["y"]), (Single, true, &["x"])];
    holds(&users, &[Step::Remount(2, &["y"]), Step::Move(0, 3)]);
    let steps = [Step::Remount(1, &["x", "y:ro"]), Step::Reshape(0, Pinned(2)), Step::Drain(3)];
    holds(&[(Replicas, false, &["y"]), (Single, false, &["x"])], &steps);
}

#[test]
fn no_service_stops_for_a_writer_whose_update_waits() {
    let users: [User; 3] = [(Single, false, &["y"]), (Single, false, &["x"]), (Pinned(2), false, &["x"])];
    holds(&users, &[Step::Remount(2, &["y"]), Step::Rename(2)]);
    let steps = [Step::Reshape(1, Pinned(2)), Step::Remount(1, &["x:ro"]), Step::Remount(0, &["x"])];
    holds(&[(Single, false, &["x:ro"]), (Single, false, &["x"])], &steps);
    let users: [User; 3] = [(Single, false, &["y"]), (Single, false, &["x"]), (Global, false, &["x"])];
    holds(&users, &[Step::Remount(1, &["x:ro", "y:ro"]), Step::Reshape(2, Pinned(2))]);
}

#[test]
fn a_former_name_does_not_return_to_a_copy_that_its_replica_has_left() {
    for fault in [Fault::Paused(1), Fault::Down(1), Fault::Down(2)] {
        let steps = [(Step::Rename(1), fault), (Step::Undo, Fault::None), (Step::Rename(1), Fault::None)];
        assert_eq!(check(&[(Replicas, false, &["y"])], &steps), None);
    }
}

#[test]
fn a_second_rename_does_not_return_to_the_copy_of_the_first_name() {
    let users: [User; 2] = [(Pinned(2), false, &["x:ro", "y:ro"]), (Replicas, true, &["x:ro", "y:ro"])];
    holds(&users, &[Step::Rename(2), Step::Reshape(1, Pinned(1)), Step::Rename(2)]);
}

#[test]
fn a_service_keeps_running_on_its_way_to_global_and_back() {
    for shape in [Single, Pinned(1), Pinned(2), Replicas] {
        holds(&[(Pinned(1), false, &["x"])], &[Step::Reshape(0, Global), Step::Reshape(0, shape), Step::Update]);
    }
}

/// Backs the cluster up between two sequences of steps, restores it, and deploys the last file.
fn check_restore(users: &[User], before: &[Step], after: &[Step]) -> Option<String> {
    let mut operator = Operator { hosts: Hosts::new(3), files: Vec::new() };
    operator.deploy(File { users: users.to_vec(), renames: [0; 3], revision: 0 });
    before.iter().for_each(|step| operator.take(*step));
    let backup = operator.hosts.clone();
    after.iter().for_each(|step| operator.take(*step));
    [[1, 2, 3], [3, 2, 1]].into_iter().find_map(|order| {
        let mut hosts = operator.hosts.clone();
        hosts.restore(&backup.cluster.state, order);
        hosts.cluster.deploy(operator.files.last().unwrap().spec());
        hosts.settle();
        let places = [&backup, &operator.hosts, &hosts].map(placement);
        Some(format!(
            "{users:?} {before:?} {after:?} {order:?} {places:?}: {}",
            violation(&operator.hosts, &hosts, false)?
        ))
    })
}

#[test]
fn a_cluster_restore_follows_each_of_several_copies() {
    use Step::{Drain, Move, Remount, Rename, Reshape, Update};
    let single: &[User] = &[(Single, false, &["x"])];
    let starts: [(&[User], &[Step]); 5] = [
        (single, &[]),
        (single, &[Reshape(0, Spread), Reshape(0, Single)]),
        (&[(Spread, false, &["x"])], &[]),
        (&[(Pinned(1), false, &["x"]), (Pinned(2), false, &["x"])], &[Reshape(0, Single)]),
        (&[(Pinned(1), false, &["x"]), (Pinned(2), false, &["y"])], &[]),
    ];
    let steps = [Move(0, 3), Drain(1), Rename(7), Update, Reshape(0, Single), Remount(1, &["x"])];
    let mut found = Vec::new();
    for (users, before) in starts {
        let pairs = steps.iter().flat_map(|first| steps.map(|second| [*first, second]));
        found.extend(pairs.filter_map(|after| check_restore(users, before, &after)));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

proptest! {
    #[test]
    fn no_change_stops_a_service_or_hides_its_rows(users in users(), steps in steps()) {
        let found = check(&users, &steps);
        prop_assert!(found.is_none(), "{users:?}\n{}", found.unwrap_or_default());
    }
}
