//! Whatever has happened around a backup, its restore ends no version that works.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use stack_model::release::RolloutAction;
use stack_model::spec::{FailureAction, NetworkAttachment};
use stack_model::{DesiredState, Phase, Readiness, StackSpec, Task, TaskStatus};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::{Command, is_acknowledgement_awaited};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

use crate::recovery::first_report;
use crate::releases::{app, control};

#[derive(Debug, Clone, Copy)]
enum Step {
    Deploy { is_broken: bool, has_canary: bool, is_renamed: bool },
    Scale(u32),
    Rollout(RolloutAction),
}

#[derive(Debug, Clone, Copy)]
struct Policy {
    starts_first: bool,
    rolls_back: bool,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let deploy = (any::<bool>(), any::<bool>(), prop::bool::weighted(0.2))
        .prop_map(|(is_broken, has_canary, is_renamed)| Step::Deploy { is_broken, has_canary, is_renamed });
    let actions = prop::sample::select(vec![RolloutAction::Promote, RolloutAction::Abort]).prop_map(Step::Rollout);
    prop::collection::vec(prop_oneof![3 => deploy, 1 => (1..4_u32).prop_map(Step::Scale), 2 => actions], 0..4)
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
            let is_broken = task.spec.container.image.reference.starts_with("broken");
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
            Step::Scale(count) => drop(cluster.scale(&format!("app/{name}"), count)),
            // Most are out of place.
            Step::Rollout(action) => drop(control(cluster, action)),
        }
        settle(cluster);
    }
}

fn working(cluster: &Cluster) -> impl Iterator<Item = &Task> {
    cluster.state.tasks.values().filter(|task| task.is_active() && task.status.ready)
}

/// A task that has started before the report of an equal one may take its place.
fn describe(task: &Task) -> String {
    format!("{}.{} {}", task.service, task.slot, task.spec.container.image.reference)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn a_restore_ends_no_version_that_works(
        (before, after) in (steps(), steps()),
        replicas in 1..4_u32,
        policy in any::<(bool, bool)>().prop_map(|(starts_first, rolls_back)| Policy { starts_first, rolls_back }),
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
        for host in hosts {
            cluster.set_readiness(*host, Readiness::Ready);
            cluster.must(first_report(&lost, node(*host)));
            settle(&mut cluster);
        }
        let found: BTreeSet<_> = working(&cluster).map(describe).collect();
        let [then, now] = [&lost, &cluster.state].map(|state| {
            Vec::from_iter(state.tasks.values().map(|task| (describe(task), task.node, task.status.phase)))
        });
        prop_assert!(expected.values().all(|any| !found.is_disjoint(any)), "before: {then:?}\nafter: {now:?}");
    }
}
