//! The successor of a task is prepared before the task is stopped.

use stack_model::{Availability, Phase, Task};
use stack_planner::{Change, Command};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{Service, service, stack};

fn version(number: u32) -> Service {
    service("web").command(&["serve", &format!("v{number}")])
}

fn running(nodes: u64, web: Service) -> Cluster {
    let mut cluster = Cluster::of_nodes(nodes);
    cluster.deploy(stack("app", [("web", web)]));
    cluster.settle_over_time();
    cluster
}

fn held(cluster: &Cluster) -> Vec<Task> {
    cluster.active("app/web").into_iter().filter(|task| task.held).collect()
}

fn stops(changes: &[Change]) -> usize {
    changes.iter().filter(|change| matches!(change, Change::StopTask { .. })).count()
}

#[test]
fn nothing_is_stopped_before_its_successor_has_its_image() {
    let mut cluster = running(2, version(1));
    let old = cluster.active("app/web")[0].clone();
    cluster.deploy(stack("app", [("web", version(2))]));
    cluster.decide();
    let successor = held(&cluster).pop().expect("a successor that is held");
    assert_eq!(successor.node, old.node, "the node that runs the image comes first");
    // Its registry is unreachable, so nothing else happens however long it takes.
    cluster.say(successor.id, |status| status.phase = Phase::Preparing);
    cluster.pass(600_000);
    assert_eq!(stops(&cluster.decide().changes), 0);
    assert!(cluster.state.tasks[&old.id].is_active());
    // It has the image: the old task ends, then the new one starts.
    cluster.say(successor.id, |status| status.prepared = true);
    cluster.decide();
    assert!(!cluster.state.tasks[&old.id].is_active() && cluster.state.tasks[&successor.id].held);
    cluster.settle_over_time();
    assert!(!cluster.state.tasks[&successor.id].held && cluster.all_run("app/web", "v2"));
    assert_eq!(cluster.active("app/web").len(), 1);
}

#[test]
fn a_held_task_starts_at_once_if_its_predecessor_dies() {
    let mut cluster = running(1, version(1));
    let old = cluster.active("app/web")[0].id;
    cluster.deploy(stack("app", [("web", version(2))]));
    cluster.decide();
    cluster.report_phase(old, Phase::Failed, "out of luck");
    cluster.decide();
    assert!(held(&cluster).is_empty() && cluster.active("app/web").len() == 1);
}

#[test]
fn a_task_that_cannot_fetch_its_image_moves_to_a_node_that_has_it() {
    let mut cluster = running(3, version(1));
    let first = cluster.active("app/web")[0].clone();
    cluster.scale("app/web", 2);
    cluster.decide();
    let second = cluster.active("app/web")[1].clone();
    assert_ne!(second.node, first.node);
    cluster.say(second.id, |status| {
        status.phase = Phase::Preparing;
        status.lacks_image = true;
    });
    cluster.decide();
    cluster.say(second.id, |status| status.phase = Phase::Complete);
    cluster.settle_over_time();
    let moved = cluster.active("app/web")[1].clone();
    assert_eq!((moved.node, moved.status.ready), (first.node, true));
}

#[test]
fn a_task_whose_image_is_on_no_node_does_not_move() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(stack("app", [("web", version(1))]));
    cluster.decide();
    let task = cluster.active("app/web")[0].id;
    cluster.say(task, |status| {
        status.phase = Phase::Preparing;
        status.lacks_image = true;
    });
    assert!(cluster.plan().is_empty());
}

#[test]
fn start_first_stops_first_where_no_node_has_room_for_both() {
    let cases = [
        version(1).replicas(3).at_most_per_node(1).start_first(),
        version(1).global().at_most_per_node(1).start_first(),
        version(1).replicas(3).reserve_memory(5 * GIB).start_first(),
    ];
    for web in cases {
        let mut cluster = running(3, web.clone());
        cluster.deploy(stack("app", [("web", web.command(&["serve", "v2"]))]));
        cluster.settle_over_time();
        assert!(cluster.all_run("app/web", "v2") && cluster.ready("app/web") == 3, "{:?}", cluster.plan());
        assert_eq!(cluster.unplaced("app/web"), "");
    }
}

#[test]
fn a_drained_node_keeps_its_task_until_another_one_is_prepared() {
    let mut cluster = running(2, version(1));
    let old = cluster.active("app/web")[0].clone();
    let number = if old.node == node(1) { 1 } else { 2 };
    cluster.set_availability(number, Availability::Drain);
    cluster.decide();
    let successor = held(&cluster).pop().expect("a successor that is held");
    assert_ne!(successor.node, old.node);
    assert!(cluster.state.tasks[&old.id].is_active());
    cluster.settle_over_time();
    assert_eq!(cluster.ready("app/web"), 1);
}

#[test]
fn nodes_of_the_first_release_get_no_held_tasks() {
    let mut cluster = running(2, version(1));
    for number in 1..=2 {
        let node = cluster.state.nodes[&node(number)].clone();
        let description = stack_model::NodeDescription { protocol: 0, ..node.description };
        cluster.must(Command::DescribeNode { id: node.id, address: node.address, description });
    }
    cluster.deploy(stack("app", [("web", version(2))]));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v2"));
    let text = serde_json::to_string(&cluster.state).expect("the state can be written");
    assert!(!text.contains("\"held\""), "{text}");
}
