//! Changes of single services and nodes, and their stamps.

use std::collections::BTreeMap;

use stack_model::spec::FailureAction;
use stack_model::{Availability, NodeRole, Phase, StackSpec};
use stack_planner::{Command, Rejected, State};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{key, service, stack, stack_name};

fn app(web: &str, replicas: u32) -> StackSpec {
    stack(
        "app",
        [("web", service(web).on_failure(FailureAction::Rollback)), ("api", service("api:1").replicas(replicas))],
    )
}

fn running(nodes: u64, spec: StackSpec) -> Cluster {
    let mut cluster = Cluster::of_nodes(nodes);
    cluster.deploy(spec);
    cluster.settle_over_time();
    cluster
}

fn edit_api(cluster: &Cluster, spec: StackSpec, force: bool) -> Command {
    let expected_revision = cluster.state.stacks[&stack_name("app")].revision;
    Command::EditStack { spec: Box::new(spec), expected_revision, service: Some(key("app/api").service), force }
}

#[test]
fn an_edit_does_not_retry_the_failed_update_of_another_service() {
    let mut cluster = running(1, app("web:1", 1));
    cluster.deploy(app("web:2", 1));
    cluster.settle();
    cluster.report_phase(cluster.active("app/web")[0].id, Phase::Failed, "exit code 1");
    cluster.settle_over_time();
    assert!(cluster.all_run_image("app/web", "web:1"));
    let before = cluster.service("app/web").clone();
    let edit = edit_api(&cluster, app("web:2", 3), false);
    cluster.must(edit.clone());
    cluster.settle_over_time();
    assert_eq!((cluster.service("app/web"), cluster.ready("app/api")), (&before, 3));
    assert!(matches!(cluster.apply(edit), Err(Rejected::Conflict { .. })));
}

#[test]
fn service_changes_are_stamped_and_rollout_ends_are_recorded() {
    let mut cluster = running(1, app("web:1", 1));
    let record = |cluster: &Cluster| cluster.service("app/api").record.clone().unwrap();
    let (first, task) = (record(&cluster), cluster.active("app/api")[0].id);
    assert_eq!(cluster.must(edit_api(&cluster, app("web:1", 1), false)).revision, first.stamp.revision);
    assert!(record(&cluster).stamp.revision > first.stamp.revision);
    let forced = cluster.must(edit_api(&cluster, app("web:1", 1), true));
    assert_eq!(record(&cluster).rollout, None);
    cluster.settle_over_time();
    assert_ne!(cluster.active("app/api")[0].id, task);
    assert!(record(&cluster).stamp.revision == forced.revision && record(&cluster).rollout.is_some());
    let scaled = cluster.scale("app/api", 2);
    let last = record(&cluster);
    assert_eq!((last.stamp.revision, last.created_at, last.rollout), (scaled.revision, first.created_at, None));
    assert_eq!(last.former.unwrap().mode.slots(), Some(1));
    let stored: State = serde_json::from_value(serde_json::to_value(&cluster.state).unwrap()).unwrap();
    assert_eq!(stored, cluster.state);
    assert_eq!(stored.services_by_id(&key("app/api").docker_id()[..12]).count(), 1);
}

#[test]
fn a_paused_node_keeps_its_tasks_and_gets_no_new_ones() {
    let spec = |image| stack("app", [("web", service("web:1").replicas(2)), ("all", service(image).global())]);
    let mut cluster = running(2, spec("all:1"));
    cluster.set_availability(1, Availability::Pause);
    let tasks = |cluster: &Cluster| cluster.state.tasks_on(node(1)).cloned().collect::<Vec<_>>();
    let before = tasks(&cluster);
    cluster.deploy(spec("all:2"));
    cluster.scale("app/web", 4);
    cluster.deploy(stack("new", [("all", service("all:1").global())]));
    cluster.settle_over_time();
    assert_eq!(tasks(&cluster), before);
    assert!(cluster.status("app/web").converged && cluster.status("new/all").converged);
    cluster.set_availability(1, Availability::Active);
    cluster.settle_over_time();
    assert!(cluster.all_run_image("app/all", "all:2") && cluster.ready("new/all") == 2);
}

#[test]
fn roles_change_but_the_last_controller_cannot_be_demoted() {
    let mut cluster = Cluster::of_nodes(2);
    let expected_revision = Some(cluster.state.nodes[&node(2)].stamp.revision);
    for (number, raft_id) in [(1, Some(7)), (2, Some(8)), (2, None)] {
        cluster.must(Command::SetRole { id: node(number), raft_id });
    }
    assert_eq!((cluster.state.nodes[&node(2)].role, cluster.state.controllers.len()), (NodeRole::Worker, 1));
    assert!(matches!(
        cluster.apply(Command::SetRole { id: node(1), raft_id: None }),
        Err(Rejected::LastController { .. })
    ));
    let late = Command::UpdateNode { id: node(2), availability: None, labels: BTreeMap::new(), expected_revision };
    assert!(matches!(cluster.apply(late), Err(Rejected::OutOfSequence { .. })));
}
