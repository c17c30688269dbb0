//! A volume moves with its task, and no two nodes run a task with it.

use stack_impact::host_volumes::only_on;
use stack_model::spec::{Mount, MountSource, VolumeSpec};
use stack_model::{Availability, Readiness, StackSpec};
use stack_planner::Command;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::carrying::plan_move;
use stack_planner::volumes::moves::VolumeChange;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{Service, service, stack};

const VOLUME: &str = "shop_rows";

pub fn with_volumes(db: Service, names: &[&str], volume: &VolumeSpec) -> StackSpec {
    let mount = |name: &&str| {
        let source = MountSource::Volume {
            name: Some((*name).to_owned()),
            no_copy: false,
            subpath: None,
            labels: Default::default(),
        };
        Mount { target: format!("/var/lib/{name}"), read_only: false, source }
    };
    let db = db.with(|spec| spec.container.mounts.extend(names.iter().map(mount)));
    let mut spec = stack("shop", [("db", db)]);
    spec.volumes.extend(names.iter().map(|name| ((*name).to_owned(), volume.clone())));
    spec
}

fn with_volume(db: Service) -> StackSpec {
    with_volumes(db, &["rows"], &VolumeSpec::default())
}

pub fn number_of(cluster: &Cluster) -> u64 {
    let task = cluster.active("shop/db")[0].clone();
    (1..).find(|number| node(*number) == task.node).expect("a node")
}

/// A cluster that runs the stack, the node of its task, and another one.
fn deployed() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(with_volume(service("db")));
    cluster.settle_over_time();
    let home = number_of(&cluster);
    (cluster, home, home % 3 + 1)
}

fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume { name: VOLUME.to_owned(), change }
}

fn next(cluster: &Cluster) -> Vec<VolumeStep> {
    steps(&cluster.state).into_iter().map(|(_, step)| step).collect()
}

/// Asserts that the only step is a copy, and returns its generation.
fn copied(cluster: &Cluster) -> u64 {
    match next(cluster).as_slice() {
        [VolumeStep::Copy(moving)] => moving.generation,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_task_runs_during_the_pre_copy_and_may_be_replaced() {
    let (mut cluster, from, to) = deployed();
    cluster.must(change(VolumeChange::MoveWithPreCopy { to: node(to) }));
    cluster.deploy(with_volume(service("db:2")));
    cluster.settle_over_time();
    assert!(cluster.all_run_image("shop/db", "db:2") && number_of(&cluster) == from);
    let (generation, claimed) = (copied(&cluster), cluster.active("shop/db")[0].revision);
    assert!(!cluster.must(change(VolumeChange::Arrive { generation })).changed, "a pre-copy does not count");
    cluster.must(change(VolumeChange::PreCopied { generation }));
    assert_eq!(next(&cluster), []);
    cluster.settle_over_time();
    let generation = copied(&cluster);
    assert!(generation > claimed, "the copy is newer than the source");
    cluster.must(change(VolumeChange::Arrive { generation }));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster), to);
}

#[test]
fn a_task_follows_its_volume_and_the_old_copy_is_removed_last() {
    let (mut cluster, from, to) = deployed();
    cluster.must(change(VolumeChange::Move { to: node(to) }));
    assert_eq!(next(&cluster), [], "the task still runs");
    cluster.settle_over_time();
    assert_eq!(cluster.active("shop/db"), []);
    let reason = format!("volume `{VOLUME}` is moving from node-{from} to node-{to}");
    assert!(cluster.unplaced("shop/db").contains(&reason), "{}", cluster.unplaced("shop/db"));
    let generation = copied(&cluster);
    cluster.must(change(VolumeChange::Arrive { generation }));
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db"), cluster.unplaced("shop/db").as_str()), (to, 1, ""));
    let clean = VolumeStep::Clean { node: node(from), generation: generation - 1 };
    assert_eq!(next(&cluster), [clean]);
    cluster.must(change(VolumeChange::Clean { node: node(from), generation: generation - 1 }));
    assert_eq!(next(&cluster), []);
    // A late result changes nothing.
    assert!(!cluster.apply(change(VolumeChange::Arrive { generation })).expect("no refusal").changed);
    cluster.set_readiness(to, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 0, "the data is there alone");
}

#[test]
fn a_lost_target_gives_the_task_back_to_the_source() {
    let (mut cluster, from, to) = deployed();
    cluster.must(change(VolumeChange::Move { to: node(to) }));
    cluster.settle_over_time();
    let generation = copied(&cluster);
    cluster.set_readiness(to, Readiness::Down);
    let Some(VolumeStep::Abandon { reason, .. }) = next(&cluster).pop() else { panic!("a copy") };
    cluster.must(change(VolumeChange::Abandon { generation, reason }));
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (from, 1));
    assert!(!cluster.apply(change(VolumeChange::Arrive { generation })).expect("no refusal").changed);
    assert_eq!(next(&cluster), []);
    // Its copy is outdated, and is removed before another move creates a new one.
    cluster.set_readiness(to, Readiness::Ready);
    assert_eq!(next(&cluster), [VolumeStep::Clean { node: node(to), generation }]);
}

#[test]
fn a_lost_source_is_waited_for_and_a_move_can_be_cancelled() {
    let (mut cluster, from, to) = deployed();
    cluster.must(change(VolumeChange::Move { to: node(to) }));
    cluster.settle_over_time();
    cluster.set_readiness(from, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!((next(&cluster), cluster.active("shop/db")), (Vec::new(), Vec::new()));
    cluster.set_readiness(from, Readiness::Ready);
    copied(&cluster);
    cluster.must(change(VolumeChange::Move { to: node(from) }));
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (from, 1));
}

#[test]
fn a_move_that_cannot_succeed_stops_no_task() {
    let (mut cluster, from, to) = deployed();
    let rejected = |cluster: &mut Cluster, to: u64| {
        cluster.apply(change(VolumeChange::Move { to: node(to) })).expect_err("it is refused").to_string()
    };
    assert!(rejected(&mut cluster, from).contains("already"));
    cluster.set_readiness(to, Readiness::Down);
    assert!(rejected(&mut cluster, to).contains("is down"));
    cluster.set_readiness(to, Readiness::Ready);
    let drain = |availability| Command::UpdateNode {
        id: node(to),
        availability: Some(availability),
        labels: Default::default(),
        expected_revision: None,
    };
    cluster.must(drain(Availability::Drain));
    assert!(rejected(&mut cluster, to).contains("is drained"));
    cluster.must(drain(Availability::Active));
    cluster.label(from, "disk", "fast");
    cluster.deploy(with_volume(service("db").only_where("node.labels.disk", "fast")));
    cluster.settle_over_time();
    assert!(rejected(&mut cluster, to).contains("placement constraints of `shop/db`"));
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (from, 1));
}

#[test]
fn a_target_needs_room_for_the_task() {
    let mut cluster = Cluster::of_nodes(0);
    cluster.join(1, 1_000, 8 << 30);
    cluster.deploy(with_volume(service("db").reserve_memory(2 << 30)));
    cluster.settle_over_time();
    cluster.join(2, 1_000, 1 << 30);
    cluster.join(3, 1_000, 2 << 30);
    let rejected = plan_move(&cluster.state, VOLUME, Some(node(2))).expect_err("it is full").to_string();
    assert!(
        rejected.contains("could not start") && rejected.contains("`shop/db`") && rejected.contains("memory"),
        "{rejected}"
    );
    assert_eq!(plan_move(&cluster.state, VOLUME, None).map(|planned| planned.to), Ok(node(3)));
}

#[test]
fn the_volume_of_another_service_is_not_a_copy() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.label(1, "runs", "db");
    cluster.label(2, "runs", "worker");
    let mut spec = with_volume(service("db").only_where("node.labels.runs", "db"));
    let worker = with_volume(service("db").only_where("node.labels.runs", "worker")).services.into_values();
    spec.services.extend(worker.map(|worker| ("worker".parse().unwrap(), worker)));
    cluster.deploy(spec);
    cluster.settle_over_time();
    cluster.scale("shop/db", 0);
    cluster.settle_over_time();
    let only = |number| only_on(&cluster.state, node(number)).collect::<Vec<_>>();
    assert_eq!([only(1), only(2), only(3)], [vec![VOLUME], vec![VOLUME], vec![]]);
}

#[test]
fn a_waiting_task_starts_where_its_backup_was_restored() {
    let (mut cluster, from, to) = deployed();
    let settle = || change(VolumeChange::Settle { node: node(to), keeps_others: false });
    assert!(cluster.apply(settle()).expect_err("a task runs").to_string().contains("in use by `shop/db`"));
    cluster.set_readiness(from, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 0);
    cluster.must(settle());
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (to, 1));
    // The previous host's data is kept.
    cluster.set_readiness(from, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), next(&cluster)), (to, Vec::new()));
}

#[test]
fn removing_a_node_abandons_its_moves() {
    let (mut cluster, from, to) = deployed();
    cluster.must(change(VolumeChange::Move { to: node(to) }));
    cluster.settle_over_time();
    cluster.set_readiness(to, Readiness::Down);
    cluster.must(Command::RemoveNode { id: node(to), force: true });
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db"), next(&cluster)), (from, 1, Vec::new()));
}

#[test]
fn the_volumes_of_a_task_move_together() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(with_volumes(service("db"), &["log", "rows"], &VolumeSpec::default()));
    cluster.settle_over_time();
    let home = number_of(&cluster);
    let to = home % 3 + 1;
    cluster.must(change(VolumeChange::Move { to: node(to) }));
    cluster.settle_over_time();
    let copies = steps(&cluster.state);
    let names: Vec<&str> = copies.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["shop_log", VOLUME]);
    for name in names {
        assert_eq!(cluster.active("shop/db"), [], "{name} is not there yet");
        let VolumeStep::Copy(moving) = &copies[0].1 else { panic!("{copies:?}") };
        let arrive = VolumeChange::Arrive { generation: moving.generation };
        cluster.must(Command::ChangeVolume { name: name.to_owned(), change: arrive });
        cluster.settle_over_time();
    }
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (to, 1));

    // A backup of one of them elsewhere is not enough for the task.
    cluster.set_readiness(to, Readiness::Down);
    cluster.settle_over_time();
    cluster.must(change(VolumeChange::Settle { node: node(home), keeps_others: false }));
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 0);
    assert!(cluster.unplaced("shop/db").contains("volume `shop_log` is on"), "{}", cluster.unplaced("shop/db"));
    cluster.set_readiness(to, Readiness::Ready);
    cluster.settle_over_time();
    assert!(cluster.unplaced("shop/db").contains("To put them on one host"), "{}", cluster.unplaced("shop/db"));
}

#[test]
fn each_replica_keeps_a_volume_of_its_own() {
    let own = VolumeSpec { per_replica: true, ..VolumeSpec::default() };
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(with_volumes(service("db").replicas(3), &["rows"], &own));
    cluster.settle_over_time();
    let places = |cluster: &Cluster| {
        let tasks = cluster.active("shop/db").into_iter().map(|task| (task.slot, task.node));
        tasks.collect::<std::collections::BTreeMap<_, _>>()
    };
    let before = places(&cluster);
    let names: Vec<&str> = cluster.state.volumes.keys().map(String::as_str).collect();
    assert_eq!(names, ["shop_rows.1", "shop_rows.2", "shop_rows.3"]);
    cluster.scale("shop/db", 1);
    cluster.settle_over_time();
    cluster.deploy(with_volumes(service("db:2").replicas(3), &["rows"], &own));
    cluster.settle_over_time();
    assert_eq!((places(&cluster), cluster.ready("shop/db")), (before.clone(), 3));

    // One replica moves while the others keep running.
    let second = before[&stack_model::Slot::Replica(2)];
    let to = (1..=3).find(|number| node(*number) != second).expect("another node");
    let moved = |change| Command::ChangeVolume { name: "shop_rows.2".to_owned(), change };
    cluster.must(moved(VolumeChange::Move { to: node(to) }));
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 2);
    let generation = copied(&cluster);
    cluster.must(moved(VolumeChange::Arrive { generation }));
    cluster.settle_over_time();
    assert_eq!((places(&cluster)[&stack_model::Slot::Replica(2)], cluster.ready("shop/db")), (node(to), 3));
    // The others do not wait for a lost one.
    cluster.set_readiness(to, Readiness::Down);
    cluster.settle_over_time();
    assert!(cluster.unplaced("shop/db").contains("shop_rows."), "{}", cluster.unplaced("shop/db"));
}

#[test]
fn a_volume_has_one_writer_during_an_update() {
    let (mut cluster, home, _) = deployed();
    cluster.deploy(with_volume(service("db:2").start_first()));
    for _ in 0..20 {
        cluster.turn();
        cluster.follow_assignments();
        let running = cluster.active("shop/db").into_iter().filter(|task| !task.held).count();
        assert!(running <= 1, "two tasks write to the volume");
    }
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (home, 1));
}

#[test]
fn a_restore_ends_the_move_of_all_volumes_of_a_task() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(with_volumes(service("db"), &["log", "rows"], &VolumeSpec::default()));
    cluster.settle_over_time();
    let home = number_of(&cluster);
    let (to, third) = (home % 3 + 1, (home + 1) % 3 + 1);
    cluster.must(change(VolumeChange::Move { to: node(to) }));
    cluster.settle_over_time();
    let Some((_, VolumeStep::Copy(moving))) = steps(&cluster.state).pop() else { panic!("a copy") };
    let arrive = VolumeChange::Arrive { generation: moving.generation };
    cluster.must(Command::ChangeVolume { name: "shop_log".to_owned(), change: arrive });
    cluster.set_readiness(home, Readiness::Down);
    cluster.must(change(VolumeChange::Settle { node: node(third), keeps_others: false }));
    assert!(cluster.state.volumes.values().all(|home| home.moving().is_none()), "no volume waits for the restored one");
    let settle = VolumeChange::Settle { node: node(third), keeps_others: false };
    cluster.must(Command::ChangeVolume { name: "shop_log".to_owned(), change: settle });
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster), cluster.ready("shop/db")), (third, 1));
}

#[test]
fn a_task_resumes_on_its_drained_or_paused_node_after_a_failed_move() {
    for availability in [Availability::Drain, Availability::Pause] {
        let (mut cluster, from, to) = deployed();
        cluster.set_availability(from, availability);
        for is_cancelled in [false, true] {
            cluster.must(change(VolumeChange::Move { to: node(to) }));
            cluster.settle_over_time();
            assert_eq!(cluster.ready("shop/db"), 0);
            let generation = cluster.state.volumes[VOLUME].moving().expect("a move").generation;
            let failure = VolumeChange::Abandon { generation, reason: "the target is down".to_owned() };
            cluster.must(change(if is_cancelled { VolumeChange::Move { to: node(from) } } else { failure }));
            cluster.settle_over_time();
            assert_eq!((cluster.ready("shop/db"), number_of(&cluster)), (1, from));
        }
        for replicas in [0, 1] {
            cluster.scale("shop/db", replicas);
            cluster.settle_over_time();
        }
        assert_eq!(cluster.ready("shop/db"), 0, "the node accepts no other task");
    }
}
