//! A bounded number of recent stack versions is kept, and can be rolled back to.

use std::collections::BTreeMap;

use stack_model::{Content, ContentId, FileReference, NodeDescription, SharedFile, StackSpec};
use stack_planner::release::rollback::Scope;
use stack_planner::{Command, Entry, Stack, State, apply};
use stack_testkit::cluster::{Cluster, node, rollback_of};
use stack_testkit::specs::{key, service, stack, stack_name};

fn app(cluster: &Cluster) -> &Stack {
    cluster.state.stacks.get(&stack_name("app")).expect("the stack")
}

/// What the versions changed, the oldest first.
fn told(cluster: &Cluster) -> Vec<String> {
    stack_impact::changes::of_versions(app(cluster)).into_iter().map(|(_, words)| words.join("; ")).collect()
}

fn return_to(cluster: &mut Cluster, spec: StackSpec) {
    assert!(cluster.deploy(spec).changed);
}

/// A stack whose service reads a secret.
fn with_secret(id: &str, holds: &[u8]) -> Command {
    let id: ContentId = id.repeat(64).parse().expect("an id");
    let web = service("web:1").with(|spec| {
        let reference = serde_json::json!({"source": "key", "target": "key"});
        spec.container.secrets.push(serde_json::from_value::<FileReference>(reference).expect("a reference"));
    });
    let mut spec = stack("app", [("web", web)]);
    let file: SharedFile = serde_json::from_value(serde_json::json!({"content": id})).expect("a file");
    spec.secrets.insert("key".to_owned(), file);
    let contents = [(id, Content(holds.to_vec()))].into();
    Command::PutStack { spec: Box::new(spec), expected_revision: None, contents }
}

#[test]
fn each_deploy_records_its_author_and_changes() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(stack("app", [("web", service("web:1").replicas(2))]));
    let entry = Entry {
        request: Some("abcdefgh".parse().expect("an id")),
        by: Some("ann".to_owned()),
        ..Entry::new(cluster.state.revision + 1, cluster.now)
    };
    let spec = stack("app", [("web", service("web:2").replicas(2).environment("A", "b")), ("db", service("db"))]);
    let command =
        Command::PutStack { spec: Box::new(spec.clone()), expected_revision: None, contents: BTreeMap::new() };
    apply(&mut cluster.state, entry, command).expect("deployed");
    cluster.deploy(spec);
    cluster.scale("app/web", 4);
    cluster.scale("app/web", 5);
    assert_eq!(
        told(&cluster),
        ["created", "db added; web: image web:1 -> web:2, environment", "web: 2 -> 5 replicas"],
        "an unchanged deploy is no version, and a scaled stack is one"
    );
    let second = &app(&cluster).versions[1];
    assert_eq!(
        (second.by.as_deref(), second.request.as_ref().map(ToString::to_string)),
        (Some("ann"), Some("abcdefgh".to_owned()))
    );
}

#[test]
fn one_service_rolls_back_with_the_resources_it_needs() {
    let mut cluster = Cluster::of_nodes(1);
    let mut old = stack("app", [("web", service("web:1")), ("db", service("db:1"))]);
    old.volumes.insert("data".to_owned(), Default::default());
    cluster.deploy(old);
    cluster.deploy(stack("app", [("web", service("web:2")), ("db", service("db:1"))]));
    cluster.deploy(stack("app", [("web", service("web:2")), ("db", service("db:2"))]));
    let (_, spec) = rollback_of(app(&cluster), Scope::Service(&"web".parse().expect("a name"))).expect("a former one");
    assert!(spec.volumes.contains_key("data"));
    return_to(&mut cluster, spec);
    cluster.settle_over_time();
    assert!(cluster.all_run_image("app/web", "web:1") && cluster.all_run_image("app/db", "db:2"));
    assert!(rollback_of(app(&cluster), Scope::Service(&"none".parse().expect("a name"))).is_none());
}

#[test]
fn a_secret_is_kept_while_a_version_references_it() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.must(with_secret("a", b"first"));
    cluster.must(with_secret("b", b"second"));
    cluster.settle_over_time();
    assert_eq!(cluster.state.contents.len(), 2);
    let (_, spec) =
        rollback_of(app(&cluster), Scope::Service(&"web".parse().expect("a name"))).expect("another secret counts");
    return_to(&mut cluster, spec);
    for number in 0..12 {
        cluster.deploy(stack("app", [("web", service(&format!("web:{number}")))]));
        cluster.settle_over_time();
    }
    assert_eq!(app(&cluster).versions.len(), 11, "ten, and the present one");
    assert!(cluster.state.contents.is_empty(), "no version names them any more");
}

#[test]
fn large_versions_are_kept_for_a_shorter_time() {
    let mut cluster = Cluster::of_nodes(1);
    for number in 0..5 {
        let large = service("web:1").environment("TEXT", &number.to_string().repeat(1_500_000));
        cluster.deploy(stack("app", [("web", large)]));
    }
    assert_eq!(app(&cluster).versions.len(), 3, "4 MiB, and the present one");
}

#[test]
fn no_history_is_kept_while_an_older_controller_is_a_member() {
    let mut cluster = Cluster::of_nodes(1);
    let description = NodeDescription { protocol: 0, ..cluster.state.nodes[&node(1)].description.clone() };
    let address = cluster.state.nodes[&node(1)].address;
    cluster.must(Command::DescribeNode { id: node(1), address, description: description.clone() });
    cluster.deploy(stack("app", [("web", service("web:1"))]));
    assert!(app(&cluster).versions.is_empty());
    let description = NodeDescription { protocol: stack_model::node::PROTOCOL, ..description };
    cluster.must(Command::DescribeNode { id: node(1), address, description });
    cluster.deploy(stack("app", [("web", service("web:2"))]));
    assert_eq!(app(&cluster).versions.len(), 2, "the stack as it was counts");
    let written = serde_json::to_string(&cluster.state).expect("written");
    assert_eq!(serde_json::from_str::<State>(&written).expect("read"), cluster.state);
}

#[test]
fn a_stopped_service_keeps_its_replica_count() {
    let spec = || stack("app", [("web", service("web:1").replicas(3)), ("job", service("job:1").job(1, 0))]);
    let stop = |stopped| Command::SetStopped { services: [key("app/web")].into(), stopped, temporary: false };
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(spec());
    cluster.settle();
    cluster.must(stop(true));
    cluster.settle_over_time();
    assert!(cluster.active("app/web").is_empty() && cluster.status("app/web").converged);
    assert_eq!(cluster.state.tasks_of(&key("app/web")).count(), 3, "their logs can be read");
    assert!(!cluster.must(stop(true)).changed);
    cluster.scale("app/web", 4);
    cluster.settle_over_time();
    assert!(cluster.active("app/web").is_empty(), "its size changes, and it stays stopped");
    cluster.must(stop(false));
    cluster.settle_over_time();
    assert_eq!(cluster.ready("app/web"), 4);
    for again in [Command::Restart { services: [key("app/web")].into(), before: None }, {
        Command::PutStack { spec: Box::new(spec()), expected_revision: None, contents: BTreeMap::new() }
    }] {
        cluster.must(stop(true));
        cluster.settle_over_time();
        cluster.must(again);
        cluster.settle_over_time();
        assert!(cluster.ready("app/web") >= 3);
    }
    cluster.must(stop(true));
    assert!(cluster.deploy(spec()).changed, "also a deploy of the same file starts it");
    cluster.must(Command::RemoveStack { stack: stack_name("app") });
    cluster.settle_over_time();
    assert!(cluster.state.stacks.is_empty());
}
