//! Whatever has happened around a backup, its restore ends no version that works, and no later command brings back one that was superseded.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use stack_model::release::RolloutAction;
use stack_model::spec::{FailureAction, NetworkAttachment};
use stack_model::{Availability, DesiredState, Phase, Readiness, StackSpec, Task, TaskStatus};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::release::rollback::Scope;
use stack_planner::volumes::reconciliation::check_replaceable;
use stack_planner::{Command, State, is_acknowledgement_awaited};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{key, service, stack};

use crate::recovery::first_report;
use crate::releases::{app, control};
use crate::rollbacks::roll_back;

#[derive(Debug, Clone, Copy)]
enum Step {
    Deploy { is_broken: bool, has_canary: bool, is_renamed: bool },
    Scale(u32),
    Rollout(RolloutAction),
}

/// What follows the first deploy after a restore.
#[derive(Debug, Clone, Copy)]
enum Later {
    Step(Step),
    /// The last file before the loss.
    Redeploy,
    Rollback,
    Drain(u64),
    LoseHost(u64),
}

#[derive(Debug, Clone, Copy)]
struct Policy {
    starts_first: bool,
    rolls_back: bool,
}

fn deploys() -> impl Strategy<Value = Step> {
    (any::<bool>(), any::<bool>(), prop::bool::weighted(0.2))
        .prop_map(|(is_broken, has_canary, is_renamed)| Step::Deploy { is_broken, has_canary, is_renamed })
}

fn step() -> impl Strategy<Value = Step> {
    let actions = prop::sample::select(vec![RolloutAction::Promote, RolloutAction::Abort]).prop_map(Step::Rollout);
    prop_oneof![3 => deploys(), 1 => (1..4_u32).prop_map(Step::Scale), 2 => actions]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 0..4)
}

fn later() -> impl Strategy<Value = Later> {
    prop_oneof![
        4 => step().prop_map(Later::Step),
        1 => Just(Later::Redeploy),
        1 => Just(Later::Rollback),
        1 => (1..3_u64).prop_map(Later::Drain),
        1 => (1..3_u64).prop_map(Later::LoseHost),
    ]
}

fn policies() -> impl Strategy<Value = Policy> {
    any::<(bool, bool)>().prop_map(|(starts_first, rolls_back)| Policy { starts_first, rolls_back })
}

fn file(name: &str, image: &str, (replicas, has_canary): (u32, bool), policy: Policy) -> StackSpec {
    let alias = NetworkAttachment { aliases: vec!["site".to_owned()], ..NetworkAttachment::default() };
    let web = service(image).replicas(replicas).with(|spec| {
        spec.canary = has_canary.then_some(1);
        spec.networks = [("default".to_owned(), alias)].into();
    });
    let web = if policy.starts_first { web.start_first() } else { web };
    stack("app", [(name, if policy.rolls_back { web.on_failure(FailureAction::Rollback) } else { web })])
}

/// Like `Cluster::settle_over_time`, but broken images crash, and awaited hosts are silent.
fn settle(cluster: &mut Cluster) {
    for _ in 0..200 {
        let wake_at = cluster.decide().wake_at;
        let is_heard = |node| cluster.state.is_up(node) && !cluster.state.is_pending(node);
        let nodes: Vec<_> = cluster.state.nodes.keys().copied().filter(|node| is_heard(*node)).collect();
        let (revision, mut has_changed) = (cluster.state.revision, false);
        for &node in &nodes {
            if is_acknowledgement_awaited(&cluster.state, node, revision) {
                has_changed |= cluster.must(Command::AcknowledgeNetworks { node, revision }).changed;
            }
        }
        let tasks = cluster.state.tasks.values().filter(|task| nodes.contains(&task.node) && task.draining.is_none());
        for task in tasks.filter(|task| !task.status.phase.is_terminal()).cloned().collect::<Vec<_>>() {
            let is_broken = image(&task).starts_with("broken");
            let (phase, ready) = match task.desired {
                DesiredState::Running if task.held => (Phase::Preparing, false),
                DesiredState::Running => (Phase::Running, !is_broken),
                DesiredState::Stopped => (Phase::Complete, false),
            };
            let restarts = if is_broken && !task.held { 5 } else { 0 };
            let container = (!task.held).then(|| task.id.to_string());
            let next = TaskStatus { phase, ready, prepared: task.held, container, restarts, ..task.status.clone() };
            has_changed |= next != task.status && cluster.say(task.id, |status| *status = next).changed;
        }
        match wake_at.filter(|at| at.since(cluster.now).0 < 60_000) {
            _ if has_changed => {}
            Some(at) => cluster.now = at.max(cluster.now),
            None => return,
        }
    }
    panic!("the cluster does not come to rest");
}

fn play(cluster: &mut Cluster, steps: &[Step], policy: Policy) {
    for step in steps {
        let (name, present) = app(cluster).spec.services.iter().next().unwrap();
        let (name, replicas, number) = (name.to_string(), present.mode.slots().unwrap(), cluster.state.revision);
        match *step {
            Step::Deploy { is_broken, has_canary, is_renamed } => {
                let image = format!("{}:{number}", if is_broken { "broken" } else { "web" });
                let name = if is_renamed { format!("web{number}") } else { name };
                cluster.deploy(file(&name, &image, (replicas, has_canary), policy));
            }
            // These may be out of place.
            Step::Scale(count) => {
                drop(cluster.apply(Command::Scale { replicas: [(key(&format!("app/{name}")), count)].into() }));
            }
            Step::Rollout(action) => drop(control(cluster, action)),
        }
        settle(cluster);
    }
}

fn play_later(cluster: &mut Cluster, step: Later, last_file: &StackSpec, policy: Policy) {
    match step {
        Later::Step(step) => play(cluster, &[step], policy),
        Later::Redeploy => drop(cluster.deploy(last_file.clone())),
        Later::Rollback => drop(roll_back(cluster, Scope::Stack)),
        Later::Drain(host) => cluster.set_availability(host, Availability::Drain),
        Later::LoseHost(host) => cluster.set_readiness(host, Readiness::Down),
    }
    settle(cluster);
}

fn report(cluster: &mut Cluster, lost: &State, host: u64) {
    cluster.set_readiness(host, Readiness::Ready);
    cluster.must(first_report(lost, node(host)));
    settle(cluster);
}

fn image(task: &Task) -> &str {
    &task.spec.container.image.reference
}

fn working(cluster: &Cluster) -> impl Iterator<Item = &Task> {
    cluster.state.tasks.values().filter(|task| task.is_active() && task.status.ready)
}

/// A task that has started before the report of an equal one may take its place.
fn describe(task: &Task) -> String {
    format!("{}.{} {}", task.service, task.slot, image(task))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn a_restore_ends_no_version_that_works(
        (before, after) in (steps(), steps()),
        replicas in 1..4_u32,
        policy in policies(),
        order in Just(vec![1, 2, 3]).prop_shuffle(),
        is_first_lost: bool,
    ) {
        let mut cluster = Cluster::of_nodes(3);
        cluster.deploy(file("web", "web:0", (replicas, false), policy));
        settle(&mut cluster);
        play(&mut cluster, &before, policy);
        let backup = cluster.state.clone();
        play(&mut cluster, &after, policy);
        let (gone, hosts) = order.split_at(usize::from(is_first_lost));
        let survives = |task: &&Task| {
            hosts.iter().any(|host| node(*host) == task.node) && !cluster.state.services[&task.service].is_canary(task)
        };
        // A slot can have several: superseded canaries stay while the old version is broken, as do the tasks of a former name.
        let mut expected = BTreeMap::<_, BTreeSet<_>>::new();
        for task in working(&cluster).filter(survives) {
            expected.entry(task.slot).or_default().insert(describe(task));
        }

        let lost = std::mem::replace(&mut cluster.state, backup);
        recover_without_controllers(&mut cluster.state, cluster.now, None);
        for host in gone {
            cluster.must(Command::RemoveNode { id: node(*host), force: true });
        }
        hosts.iter().for_each(|host| report(&mut cluster, &lost, *host));
        let found: BTreeSet<_> = working(&cluster).map(describe).collect();
        let [then, now] = [&lost, &cluster.state].map(|state| {
            Vec::from_iter(state.tasks.values().map(|task| (describe(task), task.node, task.status.phase)))
        });
        prop_assert!(expected.values().all(|any| !found.is_disjoint(any)), "before: {then:?}\nafter: {now:?}");
    }

    #[test]
    fn a_superseded_version_of_the_backup_never_starts_after_a_deploy(
        (before, has_canary, scaled, is_host_lost) in (steps(), any::<bool>(), 1..7_u32, any::<bool>()),
        first in prop_oneof![3 => deploys().prop_map(Later::Step), 1 => Just(Later::Redeploy)],
        steps in prop::collection::vec(later(), 0..5),
        replicas in 1..4_u32,
        policy in policies(),
        (order, in_time) in (Just(vec![1, 2, 3]).prop_shuffle(), prop_oneof![3 => Just(3_usize), 1 => 0..3_usize]),
    ) {
        let mut cluster = Cluster::of_nodes(3);
        cluster.deploy(file("web", "web:0", (replicas, false), policy));
        settle(&mut cluster);
        play(&mut cluster, &before, policy);
        let backup = cluster.state.clone();
        let good = Step::Deploy { is_broken: false, has_canary, is_renamed: false };
        play(&mut cluster, &[good, Step::Rollout(RolloutAction::Promote)], policy);
        let last_file = StackSpec::clone(&app(&cluster).spec);
        play(&mut cluster, &[Step::Scale(scaled)], policy);

        let lost = std::mem::replace(&mut cluster.state, backup.clone());
        recover_without_controllers(&mut cluster.state, cluster.now, None);
        order[..in_time].iter().for_each(|host| report(&mut cluster, &lost, *host));
        if is_host_lost && in_time == 3 {
            play_later(&mut cluster, Later::LoseHost(1), &last_file, policy);
        }
        let deployed_at = cluster.state.revision;
        let is_newer = |task: &&Task| task.newer && cluster.state.is_up(task.node);
        let newer: BTreeSet<_> = working(&cluster).filter(is_newer).map(describe).collect();
        let is_known = in_time == 3 && !newer.is_empty();
        play_later(&mut cluster, first, &last_file, policy);
        if is_known && matches!(first, Later::Step(Step::Deploy { has_canary: true, is_renamed: false, .. })) {
            let left: BTreeSet<_> = working(&cluster).map(describe).collect();
            prop_assert!(left.is_superset(&newer), "a canary has left {left:?} of {newer:?}");
        }
        order[in_time..].iter().for_each(|host| report(&mut cluster, &lost, *host));
        // Nothing shows that there was a later version if all its tasks were lost.
        prop_assume!(is_known || in_time < 3);
        let known_at = if in_time == 3 { deployed_at } else { cluster.state.revision };

        let is_superseded = |task: &&Task| {
            task.revision > known_at && image(task).split_once(':').unwrap().1.parse::<u64>().unwrap() < backup.revision
        };
        for step in steps.iter().map(Some).chain([None]) {
            let started = Vec::from_iter(cluster.state.tasks.values().filter(is_superseded).map(describe));
            prop_assert!(started.is_empty(), "{started:?} before {step:?}");
            step.into_iter().for_each(|step| play_later(&mut cluster, *step, &last_file, policy));
        }

        // The guards end with the first good release.
        (1..3).for_each(|host| cluster.set_readiness(host, Readiness::Ready));
        cluster.deploy(file("web", "web:999999", (3, false), policy));
        settle(&mut cluster);
        let active = cluster.state.tasks.values().filter(|task| task.is_active());
        prop_assert_eq!(Vec::from_iter(active.map(image)), ["web:999999"; 3]);
        prop_assert_eq!(check_replaceable(&cluster.state, &key("app/web")), Ok(()));
    }
}

/// Version 1 is in the backup, and version 2 runs on three hosts.
fn restored(policy: Policy) -> Cluster {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(file("web", "web:1", (3, true), policy));
    settle(&mut cluster);
    let backup = cluster.state.clone();
    cluster.deploy(file("web", "web:2", (3, false), policy));
    settle(&mut cluster);
    let lost = std::mem::replace(&mut cluster.state, backup);
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    (1..4).for_each(|host| report(&mut cluster, &lost, host));
    cluster
}

fn images(cluster: &Cluster) -> Vec<&str> {
    let mut images = Vec::from_iter(working(cluster).filter(|task| cluster.state.is_up(task.node)).map(image));
    images.sort_unstable();
    images
}

#[test]
fn a_release_that_is_not_proven_keeps_the_guards_of_a_restore() {
    let policy = Policy { starts_first: true, rolls_back: true };
    for (reference, has_canary) in [("broken:3", false), ("web:3", true)] {
        let mut cluster = restored(policy);
        cluster.deploy(file("web", reference, (3, has_canary), policy));
        settle(&mut cluster);
        let rejected = cluster.apply(Command::Scale { replicas: [(key("app/web"), 4)].into() }).unwrap_err();
        assert!(rejected.to_string().contains("lacks its last good version"), "{rejected}");

        let last = cluster.active("app/web").into_iter().max_by_key(|task| task.slot).unwrap();
        cluster.must(Command::RemoveNode { id: last.node, force: true });
        settle(&mut cluster);
        assert!(cluster.unplaced("app/web").contains("lacks its last good version"), "{reference}");
        assert!(!images(&cluster).contains(&"web:1"), "{reference}");
    }
}

#[test]
fn the_running_version_replaces_a_canary_after_a_restore_and_no_rollback_brings_that_back() {
    let policy = Policy { starts_first: false, rolls_back: false };
    let mut cluster = restored(policy);
    let running = Vec::from_iter(working(&cluster).map(|task| task.id));
    cluster.deploy(file("web", "web:3", (3, true), policy));
    settle(&mut cluster);
    assert_eq!(images(&cluster), ["web:2", "web:2", "web:2", "web:3"]);

    cluster.deploy(file("web", "web:2", (3, true), policy));
    settle(&mut cluster);
    assert_eq!(Vec::from_iter(working(&cluster).map(|task| task.id)), running);
    assert!(!roll_back(&mut cluster, Scope::Stack));
    cluster.scale("app/web", 4);
    settle(&mut cluster);
    assert_eq!(images(&cluster), ["web:2"; 4]);
}

#[test]
fn a_failed_release_after_a_restore_keeps_the_old_task_instead_of_a_superseded_canary() {
    let policy = Policy { starts_first: true, rolls_back: false };
    let mut cluster = restored(policy);
    for (reference, has_canary) in [("web:3", true), ("broken:4", false)] {
        cluster.deploy(file("web", reference, (3, has_canary), policy));
        settle(&mut cluster);
    }
    assert_eq!(images(&cluster), ["web:2"; 3]);
}
