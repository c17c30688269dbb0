//! Deploys that are repeated, come from another project, or follow a failed one.

use stack_impact::origin;
use stack_model::spec::FailureAction;
use stack_model::{Origin, Phase, ProposalId, StackSpec};
use stack_planner::{Command, Entry, Rejected, UpdateState, apply};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{Service, service, stack};

fn put(spec: StackSpec) -> Command {
    Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: Default::default() }
}

fn version(number: u32) -> Service {
    service("web").command(&["serve", &format!("v{number}")])
}

#[test]
fn a_duplicate_proposal_is_applied_once_with_the_same_result() {
    let mut cluster = Cluster::of_nodes(1);
    let create = || Command::PutStack {
        spec: Box::new(stack("app", [("web", version(1))])),
        expected_revision: Some(0),
        contents: Default::default(),
    };
    let entry = |cluster: &Cluster, proposal: u128| Entry {
        proposal: Some(ProposalId::from_bits(proposal)),
        ..Entry::new(cluster.state.revision + 1, cluster.now)
    };
    let first = entry(&cluster, 7);
    let response = apply(&mut cluster.state, first, create());
    assert!(response.as_ref().is_ok_and(|applied| applied.changed), "{response:?}");
    // Deduplication also survives a controller restart.
    let written = serde_json::to_string(&cluster.state).expect("the state can be written");
    cluster.state = serde_json::from_str(&written).expect("the state can be read");
    let stacks = cluster.state.stacks.clone();
    let again = entry(&cluster, 7);
    assert_eq!(apply(&mut cluster.state, again, create()), response);
    assert_eq!(cluster.state.stacks, stacks);
    let other = entry(&cluster, 8);
    assert!(matches!(apply(&mut cluster.state, other, create()), Err(Rejected::Conflict { .. })));
}

fn place(directory: &str, names_stack: bool) -> Origin {
    Origin { host: "laptop".to_owned(), directory: directory.to_owned(), project: None, names_stack }
}

fn deployed_from(origin: Origin) -> Cluster {
    let mut cluster = Cluster::of_nodes(1);
    let entry = Entry { origin: Some(origin), ..Entry::new(cluster.state.revision + 1, cluster.now) };
    let spec = stack("app", [("db", service("postgres:16")), ("web", service("nginx:1"))]);
    apply(&mut cluster.state, entry, put(spec)).expect("it can be deployed");
    cluster
}

#[test]
fn a_project_cannot_replace_another_with_the_same_folder_name() {
    let cluster = deployed_from(place("/home/ann/app", true));
    let other = stack("app", [("web", service("httpd:2"))]);
    let rejected = origin::check(&cluster.state, &other, &place("/srv/other/app", true)).expect_err("another project");
    assert_eq!(
        rejected.to_string(),
        "stack `app` was deployed from laptop:/home/ann/app, but this deploy comes from laptop:/srv/other/app: \
         it would remove or replace its services `db`, `web`"
    );
    assert!(rejected.hint().is_some_and(|hint| hint.contains("--name") && hint.contains("--prune")));
    // The same origin, an explicit name, and a file that removes nothing are all accepted.
    assert_eq!(origin::check(&cluster.state, &other, &place("/home/ann/app", true)), Ok(()));
    assert_eq!(origin::check(&cluster.state, &other, &place("/srv/other/app", false)), Ok(()));
    let more = stack("app", [("db", service("postgres:17")), ("web", service("nginx:2")), ("x", service("x"))]);
    assert_eq!(origin::check(&cluster.state, &more, &place("/srv/other/app", true)), Ok(()));
}

#[test]
fn checkouts_of_one_repository_are_one_project_wherever_they_are() {
    let checkout = |directory: &str, repository: &str| Origin {
        project: Some(format!("https://git.example/{repository}#")),
        ..place(directory, true)
    };
    let cluster = deployed_from(checkout("/builds/1/app", "team/app"));
    let less = stack("app", [("web", service("nginx:1"))]);
    assert_eq!(origin::check(&cluster.state, &less, &checkout("/builds/2/app", "team/app")), Ok(()));
    assert!(origin::check(&cluster.state, &less, &checkout("/builds/1/app", "other/app")).is_err());
}

#[test]
fn deploying_the_rolled_back_spec_completes_at_once() {
    let mut cluster = Cluster::of_nodes(2);
    let web = |number| version(number).on_failure(FailureAction::Rollback);
    cluster.deploy(stack("app", [("web", web(1))]));
    cluster.settle_over_time();
    cluster.deploy(stack("app", [("web", web(2))]));
    cluster.decide();
    let successor = cluster.active("app/web").into_iter().find(|task| task.held).expect("a successor");
    cluster.report_phase(successor.id, Phase::Rejected, "no such program");
    cluster.settle_over_time();
    let update = |cluster: &Cluster| cluster.service("app/web").rollout.update().map(|update| update.state);
    assert!(matches!(update(&cluster), Some(UpdateState::RolledBack { .. })), "{:?}", update(&cluster));
    cluster.deploy(stack("app", [("web", web(1))]));
    assert_eq!(update(&cluster), None);
    assert!(cluster.status("app/web").converged);
}

#[test]
fn services_on_different_hosts_may_publish_the_same_host_port() {
    let mut cluster = Cluster::of_nodes(2);
    let pinned = |zone: &str| version(1).publish_on_host(80, 9090).only_where("node.labels.zone", zone);
    cluster.label(1, "zone", "a");
    cluster.label(2, "zone", "b");
    cluster.deploy(stack("edge", [("one", pinned("a")), ("two", pinned("b"))]));
    cluster.settle_over_time();
    assert_eq!((cluster.ready("edge/one"), cluster.ready("edge/two")), (1, 1));
    let everywhere = cluster.refused(stack("third", [("web", version(1).publish(80, Some(9090)))]));
    assert!(matches!(everywhere, Rejected::PortTaken { .. }), "{everywhere:?}");
}

#[test]
fn the_next_batch_waits_for_the_monitor_period() {
    let mut cluster = Cluster::of_nodes(3);
    let web = |number| version(number).replicas(3).monitor(5_000).on_failure(FailureAction::Rollback);
    cluster.deploy(stack("app", [("web", web(1))]));
    cluster.settle_over_time();
    cluster.deploy(stack("app", [("web", web(2))]));
    cluster.settle();
    let new = |cluster: &Cluster| {
        let version = cluster.service("app/web").version;
        cluster.active("app/web").into_iter().filter(|task| task.spec_version == version).collect::<Vec<_>>()
    };
    assert_eq!(new(&cluster).len(), 1);
    cluster.pass(4_999);
    cluster.settle();
    assert_eq!(new(&cluster).len(), 1, "a second one would come too early");
    // It crashes again within the monitor period; the other tasks are untouched.
    let task = new(&cluster)[0].id;
    cluster.say(task, |status| status.restarts = 1);
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v1"));
    assert_eq!(cluster.status("app/web").ready, 3);
}
