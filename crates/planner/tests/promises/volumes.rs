//! A task returns to the node that has its data, while it can.

use stack_model::spec::{Mount, MountSource, VolumeSpec};
use stack_model::{Readiness, StackSpec};
use stack_planner::Command;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{Service, service, stack, stack_name};

fn with_volume(db: Service, options: &[(&str, &str)]) -> StackSpec {
    let source = MountSource::Volume {
        name: Some("rows".to_owned()),
        no_copy: false,
        subpath: None,
        labels: Default::default(),
    };
    let db = db.with(|spec| {
        spec.container.mounts.push(Mount { target: "/var/lib/db".to_owned(), read_only: false, source });
    });
    let mut spec = stack("shop", [("db", db)]);
    let driver_options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    spec.volumes.insert("rows".to_owned(), VolumeSpec { driver_options, ..VolumeSpec::default() });
    spec
}

fn number_of(cluster: &Cluster, service: &str) -> u64 {
    let task = cluster.active(service)[0].clone();
    (1..).find(|number| node(*number) == task.node).expect("a node")
}

/// A cluster that runs the stack, and the number of its database's node.
fn deployed(spec: StackSpec) -> (Cluster, u64) {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(spec);
    cluster.settle_over_time();
    let home = number_of(&cluster, "shop/db");
    (cluster, home)
}

/// Makes the node of the task the busiest one.
fn crowd(cluster: &mut Cluster, number: u64) {
    cluster.label(number, "crowded", "yes");
    cluster.deploy(stack("crowd", [("all", service("all").replicas(5).only_where("node.labels.crowded", "yes"))]));
    cluster.settle_over_time();
}

#[test]
fn an_update_a_removal_and_a_deploy_leave_a_task_with_its_data() {
    let (mut cluster, home) = deployed(with_volume(service("db"), &[]));
    crowd(&mut cluster, home);
    cluster.deploy(with_volume(service("db:2"), &[]));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/db"), home, "after an update to another image");
    cluster.must(Command::RemoveStack { stack: stack_name("shop") });
    cluster.settle_over_time();
    cluster.deploy(with_volume(service("db:2"), &[]));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/db"), home, "after the stack was removed and deployed again");
}

#[test]
fn a_non_local_volume_does_not_pin_its_task() {
    let shared = [("type", "nfs"), ("device", ":/rows"), ("o", "addr=192.0.2.9")];
    let in_memory = [("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=2m")];
    for options in [shared, in_memory] {
        let (mut cluster, before) = deployed(with_volume(service("db"), &options));
        cluster.set_readiness(before, Readiness::Down);
        cluster.settle();
        assert_ne!(number_of(&cluster, "shop/db"), before, "{options:?}");
    }
}

#[test]
fn removing_a_node_discards_its_data() {
    let (mut cluster, home) = deployed(with_volume(service("db"), &[]));
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 0);
    cluster.must(Command::RemoveNode { id: node(home), force: false });
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 1);
}

#[test]
fn a_task_waits_for_the_host_with_its_data_until_that_is_discarded() {
    let (mut cluster, home) = deployed(with_volume(service("db"), &[]));
    let forget = || Command::ForgetVolume { name: "shop_rows".to_owned() };
    let rejected = cluster.apply(forget()).expect_err("it is in use");
    assert!(rejected.to_string().contains("in use by `shop/db`"), "{rejected}");
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster, "shop/db"), cluster.ready("shop/db")), (home, 0));
    let reason = cluster.unplaced("shop/db");
    assert!(
        reason.starts_with(&format!("volume `shop_rows` is on node-{home}, which has been down since 1970-01-01")),
        "{reason}"
    );
    assert!(reason.contains("stack volume restore shop_rows") && reason.contains("stack volume forget shop_rows"));
    // The host returns, and everything is as before.
    cluster.set_readiness(home, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster, "shop/db"), cluster.unplaced("shop/db").as_str()), (home, ""));
    // The host never returns.
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    cluster.must(forget());
    cluster.settle_over_time();
    assert_ne!(number_of(&cluster, "shop/db"), home);
    assert_eq!(cluster.ready("shop/db"), 1);
    assert!(cluster.apply(Command::ForgetVolume { name: "shop_cols".to_owned() }).is_err());
}

#[test]
fn a_drained_host_keeps_a_task_whose_only_data_is_there() {
    let (mut cluster, home) = deployed(with_volume(service("db"), &[]));
    cluster.must(Command::UpdateNode {
        id: node(home),
        availability: Some(stack_model::Availability::Drain),
        labels: Default::default(),
        expected_revision: None,
    });
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster, "shop/db"), cluster.ready("shop/db")), (home, 1));
    assert!(cluster.unplaced("shop/db").contains("which is drained"), "{}", cluster.unplaced("shop/db"));
    let task = cluster.active("shop/db")[0].id;
    cluster.say(task, |status| (status.ready, status.restarts) = (false, 1));
    cluster.settle_over_time();
    assert_eq!((cluster.active("shop/db")[0].id, cluster.ready("shop/db")), (task, 1), "it is restarted after a crash");
}

#[test]
fn a_cache_starts_empty_elsewhere() {
    let mut spec = with_volume(service("db"), &[]);
    spec.volumes.get_mut("rows").expect("it").start_empty = true;
    let (mut cluster, home) = deployed(spec);
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle();
    assert_ne!(number_of(&cluster, "shop/db"), home);
}

#[test]
fn several_replicas_do_not_wait_for_a_lost_node() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(with_volume(service("db").replicas(2), &[]));
    cluster.settle_over_time();
    let lost = number_of(&cluster, "shop/db");
    cluster.set_readiness(lost, Readiness::Down);
    cluster.settle();
    assert_eq!(cluster.ready("shop/db"), 2);
}

#[test]
fn a_task_returns_to_its_bind_mounts_while_the_host_has_room() {
    let db = |image: &str| {
        let source = MountSource::Bind {
            path: "/srv/db".to_owned(),
            create_host_path: true,
            propagation: None,
            non_recursive: false,
            writable_below: false,
            relabel: None,
        };
        let mount = Mount { target: "/var/lib/db".to_owned(), read_only: false, source };
        stack("shop", [("db", service(image).with(|spec| spec.container.mounts.push(mount)))])
    };
    let (mut cluster, home) = deployed(db("db"));
    crowd(&mut cluster, home);
    cluster.must(Command::RemoveStack { stack: stack_name("shop") });
    cluster.settle_over_time();
    cluster.deploy(db("db:2"));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/db"), home);
    // It does not wait for a lost host, but the abandoned path is reported.
    cluster.set_readiness(home, Readiness::Down);
    let other = home % 3 + 1;
    let left = |cluster: &Cluster| {
        let slot = stack_model::Slot::Replica(1);
        let found =
            stack_impact::host_volumes::left_path(&cluster.state, cluster.service("shop/db"), slot, node(other));
        found.map(|(path, previous)| (path.into_owned(), previous))
    };
    assert_eq!(left(&cluster), Some(("/srv/db".to_owned(), node(home))));
    cluster.settle_over_time();
    assert_ne!(number_of(&cluster, "shop/db"), home);
}
