//! Events describe the differences between two states.

use stack_impact::events;
use stack_model::event::EventKind;
use stack_model::{Availability, Phase, Readiness};
use stack_planner::{Command, State};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{service, stack, stack_name};

/// The formatted events since a state.
fn told(cluster: &Cluster, before: &State) -> Vec<String> {
    events::between(before, &cluster.state).into_iter().map(|event| event.kind.to_string()).collect()
}

#[test]
fn the_stack_lifecycle_emits_events() {
    let mut cluster = Cluster::of_nodes(1);
    let before = cluster.state.clone();
    cluster.deploy(stack("app", [("web", service("web:1"))]));
    assert_eq!(
        told(&cluster, &before),
        ["network app_default created", "stack app created", "service app/web created"]
    );
    let before = cluster.state.clone();
    cluster.decide();
    assert_eq!(told(&cluster, &before), ["task app/web.1 on node-1: assigned"]);
    let before = cluster.state.clone();
    cluster.settle();
    assert_eq!(told(&cluster, &before), ["task app/web.1 on node-1: running, ready"]);
    let before = cluster.state.clone();
    cluster.deploy(stack("app", [("web", service("web:2"))]));
    assert_eq!(told(&cluster, &before), ["stack app updated", "service app/web updated", "update of app/web started"]);
    cluster.settle_over_time();
    let before = cluster.state.clone();
    let task = cluster.active("app/web").remove(0).id;
    cluster.say(task, |status| {
        (status.phase, status.ready, status.exit_code) = (Phase::Failed, false, Some(3));
        status.message = Some("ended with exit code 3".to_owned());
    });
    assert_eq!(told(&cluster, &before), ["task app/web.1 on node-1: failed: ended with exit code 3"]);
    let event = events::between(&before, &cluster.state).remove(0);
    assert_eq!((event.revision, event.time), (cluster.state.revision, cluster.state.time));
    assert!(matches!(event.kind, EventKind::Task { exit_code: Some(3), .. }));
    let before = cluster.state.clone();
    cluster.must(Command::RemoveStack { stack: stack_name("app") });
    assert_eq!(told(&cluster, &before), ["stack app is being removed", "service app/web is being removed"]);
    let before = cluster.state.clone();
    cluster.settle_over_time();
    assert_eq!(
        told(&cluster, &before),
        ["network app_default removed", "stack app removed", "service app/web removed"]
    );
}

#[test]
fn node_changes_emit_events() {
    let mut cluster = Cluster::of_nodes(1);
    let before = cluster.state.clone();
    cluster.join(2, 1, 1);
    assert_eq!(told(&cluster, &before), ["node node-2 joined"]);
    let before = cluster.state.clone();
    cluster.set_readiness(2, Readiness::Down);
    cluster.set_availability(2, Availability::Drain);
    cluster.label(2, "zone", "a");
    assert_eq!(told(&cluster, &before), ["node node-2 is down", "node node-2 drained", "node node-2 labels changed"]);
    let before = cluster.state.clone();
    cluster.must(Command::RemoveNode { id: stack_testkit::cluster::node(2), force: false });
    assert_eq!(told(&cluster, &before), ["node node-2 removed"]);
    assert!(told(&cluster, &cluster.state).is_empty());
}
