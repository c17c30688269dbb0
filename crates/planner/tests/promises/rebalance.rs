//! A rebalance evens out the tasks without losing a ready replica, and never leaves data behind.

use stack_model::{Availability, DesiredState, Milliseconds, Phase, Readiness};
use stack_planner::Command;
use stack_planner::plan::rebalance::propose;
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{key, service, stack};

use crate::releases::deployed;

fn rebalance(cluster: &mut Cluster) -> usize {
    let moves = propose(&cluster.state, |_| true).moves;
    let count = moves.len();
    cluster.must(Command::Rebalance { moves, node_timeout: Milliseconds(500) });
    count
}

/// Six replicas on two nodes, and a third node without tasks.
fn with_new_node() -> Cluster {
    let mut cluster =
        deployed(2, stack("app", [("web", service("web:1").replicas(6).monitor(1_000).update_delay(500))]));
    cluster.join(3, 4_000, 8 * GIB);
    cluster
}

#[test]
fn tasks_move_one_at_a_time_and_start_first() {
    let mut cluster = with_new_node();
    assert_eq!(rebalance(&mut cluster), 2);
    for _ in 0..50 {
        cluster.decide();
        assert!(cluster.ready("app/web") >= 6 && cluster.active("app/web").len() <= 7);
        cluster.follow_assignments();
        cluster.pass(100);
    }
    assert_eq!(cluster.spread("app/web"), [2, 2, 2]);
    assert!(cluster.service("app/web").moves.is_empty());
    assert_eq!(rebalance(&mut cluster), 0);
}

#[test]
fn services_with_one_replica_are_evened_out_with_the_fewest_moves() {
    let mut cluster = Cluster::of_nodes(2);
    for number in 0..20 {
        cluster.deploy(stack(&format!("app{number}"), [("web", service("web:1"))]));
    }
    cluster.settle_over_time();
    cluster.join(3, 4_000, 8 * GIB);
    assert_eq!(rebalance(&mut cluster), 6);
    cluster.settle_over_time();
    let active = |number| cluster.state.tasks_on(node(number)).filter(|task| task.is_active()).count();
    assert_eq!([1, 2, 3].map(active), [7, 7, 6]);
}

#[test]
fn a_failed_successor_leaves_the_old_task_and_the_slot_can_still_heal() {
    let mut cluster = with_new_node();
    let before = cluster.active("app/web");
    rebalance(&mut cluster);
    for _ in 0..2 {
        cluster.decide();
        let successor = cluster.state.tasks_on(node(3)).find(|task| task.is_active()).unwrap().id;
        cluster.report_phase(successor, Phase::Failed, "exit code 1");
    }
    cluster.settle_over_time();
    assert_eq!(cluster.active("app/web"), before);
    assert!(cluster.state.tasks_on(node(3)).all(|task| task.desired == DesiredState::Stopped));
    (1..=2).for_each(|number| cluster.set_availability(number, Availability::Drain));
    cluster.settle_over_time();
    assert_eq!(cluster.spread("app/web"), [0, 0, 6]);
}

#[test]
fn a_deploy_or_the_loss_of_the_target_ends_the_moves() {
    for is_deploy in [true, false] {
        let mut cluster = with_new_node();
        rebalance(&mut cluster);
        cluster.decide();
        if is_deploy {
            cluster.deploy(stack("app", [("web", service("web:2").replicas(6))]));
        } else {
            cluster.set_readiness(3, Readiness::Down);
        }
        cluster.settle_over_time();
        assert!(cluster.service("app/web").moves.is_empty() && cluster.status("app/web").converged);
        assert_eq!(cluster.active("app/web").len(), 6);
    }
}

#[test]
fn the_old_task_stays_if_the_target_fails_during_the_monitor_period_and_is_noticed_later() {
    let mut cluster = with_new_node();
    let before = cluster.active("app/web");
    rebalance(&mut cluster);
    cluster.decide();
    cluster.follow_assignments();
    // The target fails after 900 ms of 1,000, and the leader notices that 500 ms later.
    cluster.pass(1_400);
    cluster.decide();
    cluster.set_readiness(3, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(cluster.active("app/web"), before);
}

#[test]
fn services_that_cannot_move_are_named_with_the_reason() {
    let mounting = |source: serde_json::Value| {
        let mount = serde_json::json!({"source": source, "target": "/data", "read_only": true});
        service("web:1").replicas(2).with(|spec| spec.container.mounts.push(serde_json::from_value(mount).unwrap()))
    };
    let services = [
        ("bind", mounting(serde_json::json!({"bind": {"path": "/srv/data"}}))),
        ("system", mounting(serde_json::json!({"bind": {"path": "/etc/localtime"}}))),
        ("port", service("web:1").publish_on_host(80, 80)),
    ];
    let mut cluster = deployed(1, stack("app", services));
    cluster.join(2, 4_000, 8 * GIB);
    let proposal = propose(&cluster.state, |_| true);
    let skipped =
        [(key("app/bind"), "it has data on its hosts"), (key("app/port"), "it publishes a port in `mode: host`")];
    assert_eq!(proposal.skipped, skipped.into());
    assert_eq!(
        proposal.moves.keys().map(|task| &cluster.state.tasks[task].service).collect::<Vec<_>>(),
        [&key("app/system")]
    );
}
