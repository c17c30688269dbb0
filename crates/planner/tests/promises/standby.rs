//! A standby copy outlives its volume, and is promoted only when that is lost.

use std::collections::BTreeMap;

use stack_impact::removal::loss;
use stack_impact::standby::status;
use stack_leader::standby::{FullDisks, StandbyStep, steps};
use stack_model::inventory::{Inventory, StandbyCopy, VolumeIdentity};
use stack_model::spec::{StandbySpec, VolumeSpec};
use stack_model::{Availability, Milliseconds, NodeId, Readiness, Report};
use stack_planner::Command;
use stack_planner::plan::volume_steps::{self, VolumeStep};
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::standby::of_promotion;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::service;

use crate::groups::mounting;
use crate::moves::{number_of, with_volumes};

const VOLUMES: [&str; 2] = ["shop_log", "shop_rows"];

fn identities(id: &str, generation: u64) -> BTreeMap<String, VolumeIdentity> {
    VOLUMES.map(|name| (name.to_owned(), VolumeIdentity { id: Some(id.to_owned()), generation })).into()
}

fn report(cluster: &mut Cluster, node: NodeId, inventory: Inventory) {
    let generation = cluster.state.generations[&node];
    let report = Report { node, generation, tasks: BTreeMap::new(), inventory: Some(inventory) };
    cluster.must(Command::Report { reports: vec![report] });
}

fn report_copy(cluster: &mut Cluster, node: NodeId) {
    let copy = StandbyCopy {
        volumes: identities("first", 1),
        taken_at: Some(cluster.state.time),
        replicas: Default::default(),
    };
    report(cluster, node, Inventory { standbys: [(VOLUMES[0].to_owned(), copy)].into(), ..Inventory::default() });
}

fn deploy(cluster: &mut Cluster, has_standby: bool) {
    let mut spec = with_volumes(service("db"), &["log", "rows"], &VolumeSpec::default());
    let standby = StandbySpec::rounds(Milliseconds::from_seconds(60), Milliseconds::from_seconds(10));
    spec.volumes.get_mut("rows").expect("it").standby = has_standby.then_some(standby);
    cluster.deploy(spec);
    cluster.settle_over_time();
}

fn target(cluster: &Cluster) -> Option<NodeId> {
    steps(&cluster.state, &FullDisks::default(), cluster.state.time).into_iter().find_map(|step| match step {
        StandbyStep::Update { group, target } => {
            assert!(group.volumes.iter().eq(VOLUMES), "the volumes of a task are copied together");
            Some(target)
        }
        StandbyStep::Release { .. } => None,
    })
}

/// The nodes whose copies are released, and whether they keep the data.
fn released(cluster: &Cluster) -> Vec<(NodeId, bool)> {
    let release = |step| match step {
        StandbyStep::Release { node, keep_data, .. } => Some((node, keep_data)),
        StandbyStep::Update { .. } => None,
    };
    steps(&cluster.state, &FullDisks::default(), cluster.state.time).into_iter().filter_map(release).collect()
}

/// The numbers of the volume's node and of the node with a complete copy.
fn protected() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::of_nodes(3);
    deploy(&mut cluster, true);
    let home = number_of(&cluster);
    report(&mut cluster, node(home), Inventory { volumes: identities("first", 1), ..Inventory::default() });
    let standby = (1..=3).find(|number| Some(node(*number)) == target(&cluster)).expect("a target");
    assert_ne!(standby, home);
    report_copy(&mut cluster, node(standby));
    (cluster, home, standby)
}

fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume { name: VOLUMES[1].to_owned(), change }
}

#[test]
fn a_promotion_takes_all_volumes_of_the_task_and_keeps_the_old_data() {
    let (mut cluster, home, standby) = protected();
    let promote = || change(VolumeChange::Promote { node: node(standby) });
    assert!(cluster.apply(promote()).expect_err("refused").to_string().contains("stack volume move"));
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    assert!(cluster.unplaced("shop/db").contains("stack volume promote"), "{}", cluster.unplaced("shop/db"));
    let other = cluster.apply(change(VolumeChange::Promote { node: node(6 - home - standby) }));
    assert!(other.expect_err("refused").to_string().contains("has no complete standby copy"));

    let generation = cluster.must(promote()).revision;
    report_copy(&mut cluster, node(standby));
    cluster.must(promote());
    assert_eq!(of_promotion(&cluster.state, generation).len(), 2, "a repetition asks for nothing new");
    cluster.settle_over_time();
    let claim = cluster.active("shop/db")[0].claim.clone().expect("a claim");
    assert_eq!((number_of(&cluster), claim.expected.len()), (standby, 2));
    assert!(claim.expected.values().all(|expected| expected.generation == generation), "it waits for the copy");
    cluster.set_readiness(home, Readiness::Ready);
    assert!(matches!(volume_steps::steps(&cluster.state).as_slice(), [(_, VolumeStep::Promote { .. })]));
    assert_eq!(released(&cluster), []);
    cluster.must(change(VolumeChange::Promoted { generation }));
    let set_aside = VolumeStep::SetAside { node: node(home), generation: generation - 1 };
    assert_eq!(volume_steps::steps(&cluster.state), VOLUMES.map(|name| (name.to_owned(), set_aside.clone())));
}

#[test]
fn a_move_back_waits_until_the_superseded_data_is_set_aside_and_its_end_deletes_none() {
    let (mut cluster, home, standby) = protected();
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    let generation = cluster.must(change(VolumeChange::Promote { node: node(standby) })).revision;
    cluster.must(change(VolumeChange::Promoted { generation }));
    let promoted = Inventory { volumes: identities("first", generation), ..Inventory::default() };
    report(&mut cluster, node(standby), promoted);
    cluster.settle_over_time();
    cluster.set_readiness(home, Readiness::Ready);
    let move_to =
        |cluster: &mut Cluster, number| cluster.must(change(VolumeChange::MoveWithPreCopy { to: node(number) }));
    let (node, generation) = (node(home), generation - 1);
    let waiting = VOLUMES.map(|name| (name.to_owned(), VolumeStep::SetAside { node, generation }));
    for target in [home, standby, home] {
        move_to(&mut cluster, target);
        assert_eq!(volume_steps::steps(&cluster.state), waiting, "after the move to node {target}");
    }
    for name in VOLUMES.map(str::to_owned) {
        cluster.must(Command::ChangeVolume { name, change: VolumeChange::SetAside { node, generation } });
    }
    for (name, step) in volume_steps::steps(&cluster.state) {
        let VolumeStep::Clean { node, generation } = step else { panic!("{step:?}") };
        cluster.must(Command::ChangeVolume { name, change: VolumeChange::Clean { node, generation } });
    }
    report(&mut cluster, node, Inventory::default());
    assert!(matches!(volume_steps::steps(&cluster.state).as_slice(), [(_, VolumeStep::Copy(_))]));
}

#[test]
fn a_copy_is_deleted_only_while_a_host_has_its_volumes() {
    let (mut cluster, home, standby) = protected();
    cluster.set_readiness(home, Readiness::Down);
    deploy(&mut cluster, false);
    assert_eq!(released(&cluster), []);
    cluster.set_readiness(home, Readiness::Ready);
    assert_eq!(released(&cluster), [(node(standby), false)]);
    report(&mut cluster, node(home), Inventory::default());
    assert_eq!(released(&cluster), [], "the volumes are missing");
    cluster.set_readiness(home, Readiness::Down);
    for name in VOLUMES {
        cluster.must(Command::ForgetVolume { name: name.to_owned() });
    }
    assert_eq!(released(&cluster), [(node(standby), true)]);
}

#[test]
fn a_copy_leaves_its_host_after_the_next_one_is_complete() {
    let (mut cluster, home, standby) = protected();
    let third = 6 - home - standby;
    cluster.set_readiness(standby, Readiness::Down);
    assert_eq!(target(&cluster), None, "a reboot is waited for");
    assert!(
        status(&cluster.state, cluster.state.time)[VOLUMES[1]].as_ref().is_some_and(|text| text.contains("is down"))
    );
    cluster.pass(600_000);
    cluster.set_readiness(third, Readiness::Ready);
    cluster.label(third, "any", "change");
    assert_eq!(target(&cluster), Some(node(third)));

    cluster.set_readiness(standby, Readiness::Ready);
    assert_eq!(target(&cluster), Some(node(standby)));
    cluster.set_availability(standby, Availability::Drain);
    assert_eq!((target(&cluster), released(&cluster)), (Some(node(third)), vec![]));
    report_copy(&mut cluster, node(third));
    assert_eq!(released(&cluster), [(node(standby), false)]);
}

#[test]
fn a_copy_from_after_a_promotion_is_deleted_although_the_former_host_is_down() {
    let (mut cluster, home, standby) = protected();
    let third = node(6 - home - standby);
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    let generation = cluster.must(change(VolumeChange::Promote { node: node(standby) })).revision;
    cluster.must(change(VolumeChange::Promoted { generation }));
    let volumes = identities("first", generation);
    report(&mut cluster, node(standby), Inventory { volumes: volumes.clone(), ..Inventory::default() });
    deploy(&mut cluster, false);
    report_copy(&mut cluster, third);
    assert_eq!(released(&cluster), [(third, true)], "it may have writes that the promoted copy lacks");
    let copy = StandbyCopy { volumes, taken_at: Some(cluster.state.time), ..StandbyCopy::default() };
    report(&mut cluster, third, Inventory { standbys: [(VOLUMES[0].to_owned(), copy)].into(), ..Inventory::default() });
    assert_eq!(released(&cluster), [(third, false)]);
}

#[test]
fn node_removal_accounts_for_unrecorded_volumes() {
    let (mut cluster, home, _) = protected();
    cluster.state.volumes.clear();
    assert_eq!(loss(&cluster.state, node(home)).volumes, VOLUMES);
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, cluster.now, None);
    assert!(loss(&cluster.state, node(home)).is_unknown);
}

#[test]
fn a_scale_up_that_ends_the_rounds_keeps_the_data_of_the_copy() {
    let (mut cluster, _, standby) = protected();
    cluster.scale("shop/db", 2);
    cluster.settle_over_time();
    assert_eq!(released(&cluster), [(node(standby), true)]);
}

#[test]
fn a_standby_copy_guards_its_node_while_the_volume_is_out_of_reach() {
    let (mut cluster, home, standby) = protected();
    assert!(stack_impact::removal::loss(&cluster.state, node(standby)).standbys.is_empty());
    cluster.set_readiness(home, stack_model::Readiness::Down);
    assert_eq!(stack_impact::removal::loss(&cluster.state, node(standby)).standbys, VOLUMES);
}

#[test]
fn the_empty_copy_of_new_replicas_does_not_replace_the_standby_copy_of_a_lost_host() {
    let (mut cluster, home, standby) = protected();
    cluster.set_readiness(home, Readiness::Down);
    cluster.deploy(with_volumes(service("db").replicas(2), &["log", "rows"], &VolumeSpec::default()));
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 0);
    let volume = VolumeSpec { start_empty: true, ..VolumeSpec::default() };
    cluster.deploy(with_volumes(service("db").replicas(2), &["log", "rows"], &volume));
    cluster.settle_over_time();
    let last = cluster.state.volumes[VOLUMES[0]].last();
    assert_ne!(last, node(home));
    let copy = StandbyCopy {
        volumes: identities("first", 1),
        taken_at: Some(cluster.state.time),
        replicas: Default::default(),
    };
    let standbys = [(VOLUMES[0].to_owned(), copy)].into_iter().filter(|_| last == node(standby)).collect();
    let volumes = identities("empty", cluster.state.revision);
    report(&mut cluster, last, Inventory { volumes, standbys, ..Inventory::default() });
    assert_eq!(released(&cluster), [(node(standby), true)]);
}

#[test]
fn a_host_keeps_a_former_standby_copy_from_a_prune() {
    let (mut cluster, _, standby) = protected();
    let (name, before) = ("shop_rows.standby-1".to_owned(), cluster.state.generations[&node(standby)]);
    let volumes = [(name.clone(), VolumeIdentity::default())].into();
    report(&mut cluster, node(standby), Inventory { volumes, ..Inventory::default() });
    let assignment = stack_impact::assignment(&cluster.state, node(standby));
    assert_eq!(assignment.kept_volumes, Some([name].into()));
    assert!(assignment.generation > before);
}

#[test]
fn a_volume_that_a_reader_splits_off_keeps_its_last_copy_and_is_reported() {
    let (mut cluster, home, standby) = protected();
    [home, standby].into_iter().for_each(|number| cluster.label(number, "disk", "ssd"));
    let db = service("db").only_where("node.labels.disk", "ssd");
    let mut spec = with_volumes(db, &["log", "rows"], &VolumeSpec::default());
    let deployed = &cluster.state.stacks.values().next().expect("a stack").spec;
    spec.volumes.get_mut("log").expect("it").standby = deployed.volumes["rows"].standby;
    let reader = mounting("reader", &["rows:ro"]).only_where("node.hostname", &format!("node-{}", 6 - home - standby));
    spec.services.insert("reader".parse().unwrap(), reader.spec());
    cluster.deploy(spec);
    cluster.settle_over_time();
    assert_eq!((target(&cluster), released(&cluster)), (None, vec![(node(standby), true)]));
    let problem = status(&cluster.state, cluster.state.time).remove("shop_rows").flatten();
    assert!(problem.is_some_and(|text| text.starts_with("its services have different data")));
    report(&mut cluster, node(standby), Inventory::default());
    assert!(matches!(
        steps(&cluster.state, &FullDisks::default(), cluster.state.time)[..],
        [StandbyStep::Update { .. }]
    ));
}

#[test]
fn a_full_host_keeps_its_copy_until_another_one_has_a_complete_copy() {
    let (mut cluster, home, standby) = protected();
    let (other, mut full) = (node(6 - home - standby), FullDisks::default());
    full.note_failure(VOLUMES[0], node(standby), cluster.state.time);
    let before = steps(&cluster.state, &full, cluster.state.time);
    assert!(matches!(before[..], [StandbyStep::Update { target, .. }] if target == other), "{before:?}");

    cluster.state.time = cluster.state.time + Milliseconds::from_seconds(1);
    report_copy(&mut cluster, other);
    assert_eq!(target(&cluster), Some(other), "also for a new leader");
    assert_eq!(released(&cluster), [(node(standby), false)]);
}
