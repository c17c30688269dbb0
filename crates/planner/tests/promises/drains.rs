//! Drains take down at most one replica of a service at a time, and say what they wait for.

use stack_impact::drain_progress::{Stage, unfinished};
use stack_model::spec::VolumeSpec;
use stack_model::{Availability, Phase};
use stack_planner::Command;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::VolumeChange;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

use crate::healing::node_number;
use crate::moves::with_volumes;
use crate::releases::deployed;

fn reasons(cluster: &Cluster, number: u64) -> Vec<(Stage, String)> {
    unfinished(&cluster.state, node(number)).into_iter().map(|one| (one.stage, one.reason)).collect()
}

#[test]
fn concurrent_drains_ignore_the_parallelism_of_updates() {
    let mut cluster = deployed(4, stack("app", [("web", service("web:1").replicas(8).parallelism(0))]));
    (1..=3).for_each(|number| cluster.set_availability(number, Availability::Drain));
    loop {
        cluster.decide();
        assert!(cluster.ready("app/web") >= 7);
        if !cluster.follow_assignments() {
            break;
        }
    }
    assert_eq!(cluster.spread("app/web"), [0, 0, 0, 8]);
    assert_eq!(reasons(&cluster, 1), []);
}

#[test]
fn a_drain_waits_for_a_replica_that_an_earlier_drain_left_without_a_node() {
    let mut cluster = deployed(3, stack("app", [("web", service("web:1").replicas(3).at_most_per_node(1))]));
    for number in [1, 2] {
        cluster.set_availability(number, Availability::Drain);
        cluster.settle_over_time();
    }
    assert_eq!(cluster.spread("app/web"), [0, 1, 1]);
    assert_eq!(reasons(&cluster, 1)[0].0, Stage::Unschedulable);
    assert!(reasons(&cluster, 2)[0].1.starts_with("waits until app/web.1 is available (no node fits"));
    cluster.set_availability(1, Availability::Active);
    cluster.settle_over_time();
    assert_eq!(cluster.spread("app/web"), [1, 0, 1]);
}

#[test]
fn beside_a_failed_replica_a_drain_starts_the_successor_first() {
    let mut cluster = deployed(3, stack("app", [("web", service("web:1").replicas(2))]));
    let tasks = cluster.active("app/web");
    cluster.report_phase(tasks[0].id, Phase::Failed, "ended");
    cluster.set_availability(node_number(&tasks[1]), Availability::Drain);
    loop {
        cluster.decide();
        assert_eq!(cluster.ready("app/web"), 1);
        if !cluster.follow_assignments() {
            break;
        }
    }
    assert_ne!(cluster.active("app/web")[0].node, tasks[1].node);
}

#[test]
fn the_volumes_of_two_replicas_leave_drained_nodes_one_after_the_other() {
    let volume = VolumeSpec { per_replica: true, ..VolumeSpec::default() };
    let mut cluster = deployed(4, with_volumes(service("db").replicas(3), &["rows"], &volume));
    let change = |replica: u64, change| Command::ChangeVolume { name: format!("shop_rows.{replica}"), change };
    for number in [1, 2] {
        cluster.set_availability(number, Availability::Drain);
        cluster.must(change(number, VolumeChange::MoveWithPreCopy { to: node(4) }));
    }
    let copies = |cluster: &Cluster| -> Vec<(String, u64)> {
        let all = steps(&cluster.state).into_iter();
        all.filter_map(
            |(name, step)| if let VolumeStep::Copy(moving) = step { Some((name, moving.generation)) } else { None },
        )
        .collect()
    };
    let first = |cluster: &Cluster| {
        let [(name, generation)] = copies(cluster).try_into().unwrap();
        assert_eq!(name, "shop_rows.1");
        generation
    };
    assert_eq!(reasons(&cluster, 2), [(Stage::Leaving, "waits until shop/db.1 is available".to_owned())]);
    cluster.must(change(1, VolumeChange::PreCopied { generation: first(&cluster) }));
    cluster.settle();
    cluster.must(change(1, VolumeChange::Arrive { generation: first(&cluster) }));
    cluster.decide();
    assert_eq!((copies(&cluster), reasons(&cluster, 1)[0].0), (Vec::new(), Stage::Starting));
    cluster.settle();
    assert_eq!(copies(&cluster)[0].0, "shop_rows.2");
}
