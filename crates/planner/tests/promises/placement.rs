//! Generic resources, limits of tasks, and affinities.

use serde_json::{Value, json};
use stack_model::{Availability, NodeDescription, StackSpec};
use stack_planner::Command;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{Service, key, service, stack};

use crate::releases::deployed;

fn set_capacity(cluster: &mut Cluster, number: u64, capacity: Value) {
    let found = cluster.state.nodes[&node(number)].clone();
    let description = NodeDescription { capacity: serde_json::from_value(capacity).unwrap(), ..found.description };
    cluster.must(Command::DescribeNode { id: found.id, address: found.address, description });
}

fn reserving(image: &str, kind: &str, amount: u64) -> Service {
    service(image).with(|spec| spec.container.generic_resources = [(kind.to_owned(), amount)].into())
}

fn reason(cluster: &Cluster, service: &str) -> String {
    cluster.service(service).unplaced.clone().unwrap().reason
}

fn gpus(cluster: &Cluster, service: &str) -> Vec<String> {
    cluster.active(service).iter().flat_map(|task| task.resources["gpu"].clone()).collect()
}

#[test]
fn a_named_unit_belongs_to_one_task_and_passes_to_its_successor() {
    let mut cluster = Cluster::of_nodes(2);
    set_capacity(&mut cluster, 2, json!({"generic_resources": {"gpu": {"named": ["0", "1"]}}}));
    for image in ["model:1", "model:2"] {
        cluster.deploy(stack("app", [("model", reserving(image, "gpu", 1).replicas(2).start_first())]));
        cluster.settle_over_time();
        assert!(cluster.status("app/model").converged);
        assert_eq!(gpus(&cluster, "app/model"), ["0", "1"]);
    }
    cluster.deploy(stack("other", [("model", reserving("model:1", "gpu", 1))]));
    cluster.settle();
    assert_eq!(reason(&cluster, "other/model"), "no node fits: 2 of 2 nodes lack 1 free `gpu`");
    cluster.scale("app/model", 1);
    cluster.settle_over_time();
    assert_eq!(gpus(&cluster, "other/model"), ["1"]);
}

#[test]
fn a_stale_plan_cannot_assign_a_unit_twice() {
    let mut cluster = Cluster::of_nodes(1);
    set_capacity(&mut cluster, 1, json!({"generic_resources": {"gpu": {"named": ["0", "1"]}}}));
    cluster.deploy(stack("b", [("model", reserving("model:1", "gpu", 1))]));
    let mut stale = cluster.plan();
    cluster.deploy(stack("a", [("model", reserving("model:1", "gpu", 1))]));
    let mut first = cluster.plan();
    first.changes.truncate(1);
    cluster.must(Command::Commit { plan: first });
    if let stack_planner::Change::StartTask { start } = &mut stale.changes[0] {
        start.id = stack_model::TaskId::from_bits(99);
    }
    assert_eq!(cluster.must(Command::Commit { plan: stale }).skipped, 1);
}

#[test]
fn discrete_resources_and_max_tasks_leave_the_rest_pending() {
    let mut cluster = Cluster::of_nodes(2);
    set_capacity(&mut cluster, 1, json!({"generic_resources": {"ssd": {"discrete": 5}}}));
    set_capacity(&mut cluster, 2, json!({"max_tasks": 1, "generic_resources": {"ssd": {"discrete": 50}}}));
    for image in ["db:1", "db:2"] {
        cluster.deploy(stack("app", [("db", reserving(image, "ssd", 2).replicas(4))]));
        cluster.settle_over_time();
        assert_eq!(cluster.spread("app/db"), [2, 1]);
        assert!(cluster.active("app/db").iter().all(|task| task.spec.container.image.reference == image));
    }
    let expected = "no node fits: 1 of 2 nodes has reached its `max_tasks`, 1 of 2 nodes lacks 2 free `ssd`";
    assert_eq!(reason(&cluster, "app/db"), expected);
}

fn with_follower(db: &str) -> StackSpec {
    let app = service("app:1").replicas(2).with(|spec| spec.placement.affinity = [key("shop/db").service].into());
    stack("shop", [("app", app), ("db", service(db))])
}

#[test]
fn a_follower_runs_beside_its_partner_through_updates_and_drains() {
    let mut cluster = deployed(3, with_follower("db:1"));
    assert_eq!((cluster.spread("shop/db"), cluster.spread("shop/app")), (vec![1, 0, 0], vec![2, 0, 0]));
    let followers = cluster.active("shop/app");
    cluster.deploy(with_follower("db:2"));
    cluster.settle_over_time();
    assert_eq!((cluster.spread("shop/db"), cluster.active("shop/app")), (vec![1, 0, 0], followers));
    cluster.set_availability(1, Availability::Drain);
    cluster.settle_over_time();
    assert_eq!((cluster.spread("shop/db"), cluster.spread("shop/app")), (vec![0, 1, 0], vec![0, 2, 0]));
    cluster.scale("shop/db", 0);
    cluster.settle_over_time();
    cluster.scale("shop/app", 3);
    cluster.settle_over_time();
    assert_eq!(cluster.spread("shop/app"), [0, 2, 0]);
    assert!(reason(&cluster, "shop/app").ends_with("2 of 3 nodes run no task of `db`"));
}

#[test]
fn a_new_anti_affinity_moves_the_newer_task() {
    let mut cluster = deployed(1, stack("shop", [("a", service("a:1")), ("b", service("b:1"))]));
    cluster.join(2, 4_000, 1 << 30);
    let avoiding = |image: &str, other: &str| {
        service(image).with(|spec| spec.placement.anti_affinity = [key(other).service].into())
    };
    cluster.deploy(stack("shop", [("a", avoiding("a:1", "shop/b")), ("b", avoiding("b:1", "shop/a"))]));
    cluster.settle_over_time();
    assert_eq!((cluster.spread("shop/a"), cluster.spread("shop/b")), (vec![1, 0], vec![0, 1]));
    cluster.set_availability(2, Availability::Drain);
    cluster.settle_over_time();
    assert!(reason(&cluster, "shop/b").ends_with("1 of 2 nodes runs a task of `a`"));
}
