//! Services that writable storage connects run on one node, and have one writer through a rename.

use std::collections::BTreeSet;

use stack_model::spec::{Mount, MountSource, VolumeSpec};
use stack_model::{Availability, NodeId, Readiness, StackSpec};
use stack_planner::Command;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::volumes::{carrying, groups};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{Service, service, stack, stack_name};

/// Each mount is a key of a volume or a host path, with an optional `:ro`.
pub fn mounting(image: &str, mounts: &[&str]) -> Service {
    let mount = |text: &&str| {
        let name = text.trim_end_matches(":ro").to_owned();
        let source = if name.starts_with('/') {
            let (propagation, relabel) = (None, None);
            MountSource::Bind {
                path: name.clone(),
                create_host_path: true,
                propagation,
                non_recursive: false,
                writable_below: false,
                relabel,
            }
        } else {
            MountSource::Volume { name: Some(name.clone()), no_copy: false, subpath: None, labels: Default::default() }
        };
        Mount { target: format!("/mnt/{name}"), read_only: text.ends_with(":ro"), source }
    };
    service(image).with(|spec| spec.container.mounts.extend(mounts.iter().map(mount)))
}

pub fn shop<const N: usize>(services: [(&str, Service); N]) -> StackSpec {
    let mut spec = stack("shop", services);
    spec.volumes.extend(["x", "y"].map(|key| (key.to_owned(), VolumeSpec::default())));
    spec
}

pub fn deployed(spec: StackSpec) -> Cluster {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(spec);
    cluster.settle_over_time();
    cluster
}

pub fn nodes(cluster: &Cluster) -> BTreeSet<NodeId> {
    cluster.state.tasks.values().filter(|task| task.is_active()).map(|task| task.node).collect()
}

pub fn number_of(cluster: &Cluster, service: &str) -> u64 {
    let id = cluster.active(service)[0].node;
    (1..).find(|number| node(*number) == id).expect("a node")
}

/// The leader executes all steps of moves.
pub fn finish_moves(cluster: &mut Cluster) {
    cluster.settle();
    while let Some((name, step)) = steps(&cluster.state).into_iter().next() {
        let change = match step {
            VolumeStep::Copy(moving) if moving.transfer == Transfer::PreCopy => {
                VolumeChange::PreCopied { generation: moving.generation }
            }
            VolumeStep::Copy(moving) => VolumeChange::Arrive { generation: moving.generation },
            VolumeStep::Clean { node, generation } => VolumeChange::Clean { node, generation },
            other => panic!("{name}: {other:?}"),
        };
        cluster.must(Command::ChangeVolume { name, change });
        cluster.settle();
    }
    cluster.settle_over_time();
}

fn chain(first: &str, second: &str) -> StackSpec {
    let (backup, proxy) = (format!("{first}:ro"), format!("{second}:ro"));
    shop([
        ("backup", mounting("a", &[&backup])),
        ("proxy", mounting("b", &[&proxy]).replicas(1)),
        ("web", mounting("c", &[first, second])),
    ])
}

#[test]
fn a_chain_of_volumes_and_paths_starts_on_one_node() {
    for (first, second) in [("x", "y"), ("/srv/a", "/srv/b"), ("x", "/srv/b")] {
        let cluster = deployed(chain(first, second));
        assert_eq!((nodes(&cluster).len(), cluster.ready("shop/web")), (1, 1), "{first} {second}");
    }
    let nested = shop([("app", mounting("a", &["/srv/data/up"])), ("backup", mounting("b", &["/srv/data:ro"]))]);
    assert_eq!(nodes(&deployed(nested)).len(), 1);
}

#[test]
fn sockets_system_paths_and_readers_connect_nothing() {
    for path in ["/var/run/docker.sock", "/var/log/shop", "/srv/agent.sock", "/srv/files:ro"] {
        assert_eq!(
            nodes(&deployed(shop([("a", mounting("a", &[path])), ("b", mounting("b", &[path]))]))).len(),
            2,
            "{path}"
        );
    }
    let monitored = shop([("db", mounting("db", &["/srv/db"])), ("monitor", mounting("monitor", &["/:ro"]))]);
    assert_eq!(nodes(&deployed(monitored)).len(), 2);
}

#[test]
fn the_first_task_goes_where_the_whole_group_fits() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.join(3, 4_000, 16 * GIB);
    cluster.label(2, "disk", "ssd");
    cluster.deploy(shop([
        ("a", mounting("a", &["x"]).reserve_memory(5 * GIB)),
        ("b", mounting("b", &["x"]).reserve_memory(5 * GIB)),
    ]));
    cluster.settle_over_time();
    assert_eq!(nodes(&cluster), [node(3)].into());
    cluster.deploy(shop([
        ("c", mounting("c", &["y"])),
        ("d", mounting("d", &["y"]).only_where("node.labels.disk", "ssd")),
    ]));
    cluster.settle_over_time();
    assert_eq!(nodes(&cluster), [node(2)].into());
}

#[test]
fn replicas_join_the_group_unless_the_file_spreads_them() {
    let with = |workers: Service| deployed(shop([("web", mounting("web", &["x"])), ("worker", workers)]));
    let mut cluster = with(mounting("worker", &["x"]).replicas(3));
    assert_eq!((nodes(&cluster).len(), cluster.ready("shop/worker")), (1, 3));
    cluster.set_readiness(number_of(&cluster, "shop/web"), Readiness::Down);
    cluster.settle_over_time();
    assert!(cluster.unplaced("shop/worker").contains("volume `shop_x` is on"), "{}", cluster.unplaced("shop/worker"));
    let spread = with(mounting("worker", &["x"]).replicas(3).at_most_per_node(1));
    let name = stack_name("shop");
    assert_eq!((nodes(&spread).len(), groups::separated(&spread.state, &name).len()), (3, 1));
    assert_eq!(groups::splits(&spread.state, &name), []);
}

#[test]
fn a_group_moves_and_is_drained_as_one() {
    let mut cluster = deployed(chain("x", "y"));
    let from = number_of(&cluster, "shop/web");
    cluster.set_availability(from, Availability::Drain);
    cluster.settle_over_time();
    assert_eq!(nodes(&cluster), [node(from)].into());
    let group = carrying::plan_move(&cluster.state, "shop_x", None).expect("a move");
    assert!(group.volumes.iter().eq(["shop_x", "shop_y"]));
    let (to, change) = (group.to, VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy });
    cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change });
    finish_moves(&mut cluster);
    assert_eq!((nodes(&cluster), cluster.ready("shop/backup"), cluster.ready("shop/proxy")), ([to].into(), 1, 1));
}

#[test]
fn a_group_that_is_split_keeps_its_data_and_is_reported() {
    let pinned = |number: u64| mounting("db", &["x"]).only_where("node.hostname", &format!("node-{number}"));
    let mut cluster = deployed(shop([("a", pinned(1))]));
    for spec in [
        shop([("a", pinned(1)), ("b", pinned(2))]),
        shop([("a", mounting("db:2", &["x"])), ("b", mounting("db:2", &["x"]))]),
    ] {
        cluster.deploy(spec);
        cluster.settle_over_time();
    }
    assert_eq!((number_of(&cluster, "shop/a"), number_of(&cluster, "shop/b")), (1, 2));
    let splits = groups::splits(&cluster.state, &stack_name("shop"));
    let texts: Vec<String> = splits.iter().map(|split| split.describe(&cluster.state)).collect();
    assert_eq!(texts, ["shop/a on node-1 and shop/b on node-2 have separate copies of volume shop_x"]);
}

#[test]
fn a_renamed_service_starts_after_the_old_writer_has_ended() {
    for storage in ["x", "/srv/db"] {
        let mut cluster = deployed(shop([("db", mounting("db", &[storage]))]));
        let home = nodes(&cluster);
        cluster.deploy(shop([("postgres", mounting("db", &[storage]))]));
        cluster.decide();
        assert_eq!(cluster.active("shop/postgres"), []);
        assert!(cluster.unplaced("shop/postgres").starts_with("waiting until db.1 on node-"), "{storage}");
        cluster.settle_over_time();
        assert_eq!((nodes(&cluster), cluster.ready("shop/postgres")), (home, 1));
    }
}

#[test]
fn two_services_can_swap_their_volumes() {
    let both = |a: &str, b: &str| {
        let on_one = |image, volume| mounting(image, &[volume]).only_where("node.hostname", "node-1");
        shop([("a", on_one("a", a)), ("b", on_one("b", b))])
    };
    let mut cluster = deployed(both("x", "y"));
    cluster.deploy(both("y", "x"));
    cluster.settle_over_time();
    assert!(cluster.status("shop/a").converged && cluster.status("shop/b").converged);
}

#[test]
fn a_task_that_its_data_keeps_on_an_excluded_node_has_not_converged() {
    let on = |host: &str| shop([("db", mounting("db", &["x"]).only_where("node.hostname", host))]);
    let mut cluster = deployed(on("node-1"));
    cluster.deploy(on("node-2"));
    cluster.settle_over_time();
    assert_eq!((cluster.ready("shop/db"), cluster.status("shop/db").converged), (1, false));
}

#[test]
fn a_move_waits_for_a_running_job_and_ends_when_its_target_is_drained() {
    let mut cluster =
        deployed(shop([("db", mounting("db", &["x"])), ("import", mounting("import", &["x"]).job(1, 1))]));
    let group = carrying::plan_move(&cluster.state, "shop_x", None).expect("a move");
    let (to, change) = (group.to, VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy });
    cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change });
    assert_eq!(steps(&cluster.state), []);
    cluster.report_phase(cluster.active("shop/import")[0].id, stack_model::Phase::Complete, "");
    assert!(matches!(steps(&cluster.state).as_slice(), [(_, VolumeStep::Copy(_))]));
    cluster.set_availability((1..).find(|number| node(*number) == to).expect("a node"), Availability::Drain);
    assert!(matches!(steps(&cluster.state).as_slice(), [(_, VolumeStep::Abandon { .. })]));
}

#[test]
fn a_path_within_a_former_one_stays_on_its_node() {
    let mut cluster = deployed(shop([("db", mounting("db", &["/srv/shop"]))]));
    let home = number_of(&cluster, "shop/db");
    cluster.deploy(shop([("postgres", mounting("postgres", &["/srv/shop/pg"]))]));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/postgres"), home);
}

#[test]
fn a_replica_starts_with_the_group_that_mounts_its_volume_and_the_others_spread() {
    for name in ["archive", "worker"] {
        let mut spec = shop([
            (name, mounting("a", &["y"]).replicas(2)),
            ("db", mounting("b", &["x"])),
            ("mailer", mounting("c", &["x", "y:ro"])),
        ]);
        spec.volumes.get_mut("y").expect("a volume").per_replica = true;
        let cluster = deployed(spec);
        let tasks = cluster.active(&format!("shop/{name}"));
        let first = tasks.iter().find(|task| task.slot == stack_model::Slot::Replica(1)).expect("a task");
        assert_eq!(cluster.ready("shop/mailer"), 1, "{}", cluster.unplaced("shop/mailer"));
        assert_eq!((first.node, nodes(&cluster).len()), (cluster.active("shop/db")[0].node, 2));
    }
}

#[test]
fn a_task_that_does_not_mount_a_volume_yet_has_no_copy_of_it() {
    let pinned = |key: &str, node: &str| mounting("db", &[key]).only_where("node.hostname", node);
    let mut cluster = deployed(shop([("a", pinned("x", "node-1")), ("b", pinned("y", "node-2"))]));
    cluster.deploy(shop([("a", mounting("db", &["x"])), ("b", mounting("db", &["x", "y"]))]));
    cluster.settle_over_time();
    assert_eq!((number_of(&cluster, "shop/b"), groups::splits(&cluster.state, &stack_name("shop"))), (2, vec![]));
}

#[test]
fn replicas_that_write_to_shipped_files_are_reported() {
    let mut spec = shop([("web", service("web").replicas(2))]);
    stack_testkit::specs::ship(&mut spec, "web", "site", "files");
    let mut cluster = deployed(spec);
    let count = |cluster: &Cluster| groups::splits(&cluster.state, &stack_name("shop")).len();
    assert_eq!((nodes(&cluster).len(), count(&cluster)), (2, 0));
    let task = cluster.active("shop/web")[0].id;
    cluster.say(task, |status| status.written_volumes = ["shop_site".to_owned()].into());
    assert_eq!(count(&cluster), 1);
}

#[test]
fn an_update_never_runs_two_tasks_on_a_host_path_or_on_the_volume_of_a_global_service() {
    for (mount, is_global, is_canary) in
        [("/srv/db", false, false), ("/srv/db", false, true), ("x", true, false), ("x", true, true)]
    {
        let version = |image: &str| {
            let db = mounting(image, &[mount]).with(|spec| {
                spec.update.order = stack_model::spec::UpdateOrder::StartFirst;
                spec.canary = is_canary.then_some(1);
            });
            shop([("db", if is_global { db.global() } else { db })])
        };
        let mut cluster = deployed(version("db:1"));
        let slots = cluster.active("shop/db").len();
        cluster.deploy(version("db:2"));
        cluster.decide();
        assert!(cluster.active("shop/db").iter().filter(|task| !task.held).count() <= slots, "{mount} {is_canary}");
    }
}

fn start_first(image: &str, replicas: u32, parallelism: u32) -> StackSpec {
    shop([("db", mounting(image, &["x"]).replicas(replicas).start_first().parallelism(parallelism))])
}

#[test]
fn start_first_overlaps_only_on_a_copy_that_replicas_share_already() {
    for (replicas, launched) in [(2, 2), (6, 7)] {
        let mut cluster = deployed(start_first("db:1", replicas, 1));
        cluster.deploy(start_first("db:2", replicas, 1));
        cluster.decide();
        assert_eq!(cluster.active("shop/db").iter().filter(|task| !task.held).count(), launched);
    }
}

#[test]
fn start_first_keeps_a_replica_if_storage_makes_the_others_stop_first() {
    for parallelism in [0, 2, 3] {
        let mut cluster = deployed(start_first("db:1", 3, parallelism));
        cluster.deploy(start_first("db:2", 3, parallelism));
        cluster.decide();
        assert_eq!(cluster.active("shop/db").iter().filter(|task| task.held).count(), 2);
    }
}

#[test]
fn a_change_of_the_mode_waits_for_the_old_writer_and_stays_with_its_files() {
    for number in 1..=3 {
        let global = || {
            shop([("db", mounting("db", &["/srv/db"]).global().only_where("node.hostname", &format!("node-{number}")))])
        };
        let mut cluster = deployed(global());
        for next in [shop([("db", mounting("db", &["/srv/db"]))]), global()] {
            cluster.deploy(next);
            cluster.decide();
            assert!(cluster.active("shop/db").is_empty());
            cluster.settle();
            assert_eq!(number_of(&cluster, "shop/db"), number);
        }
    }
}

#[test]
fn a_volume_that_binds_a_host_path_is_shared_with_the_mounts_of_that_path() {
    let mut spec =
        shop([("a", mounting("a", &["x"])), ("b", mounting("b", &["y:ro"])), ("c", mounting("c", &["/srv/db/up"]))]);
    let options = [("type", "none"), ("o", "rw,bind"), ("device", "/srv/db")];
    for volume in spec.volumes.values_mut() {
        volume.driver_options = options.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    }
    let cluster = deployed(spec);
    assert_eq!(["shop/b", "shop/c"].map(|name| number_of(&cluster, name)), [number_of(&cluster, "shop/a"); 2]);
}

#[test]
fn services_that_a_docker_client_creates_one_by_one_are_placed_as_a_group() {
    let (mut cluster, mut spec) = (Cluster::of_nodes(3), shop([]));
    for (name, mounts) in [("db", &["x"][..]), ("files", &["y"]), ("backup", &["x:ro", "y:ro"])] {
        spec.services.insert(name.parse().unwrap(), mounting(name, mounts).spec());
        cluster.must(Command::Release {
            spec: Box::new(spec.clone()),
            expected_revision: None,
            contents: Default::default(),
            services: Some([name.parse().unwrap()].into()),
            options: stack_planner::release::ReleaseOptions { batch: true, ..Default::default() },
        });
        cluster.pass(3000);
        cluster.settle();
    }
    cluster.settle_over_time();
    assert_eq!((nodes(&cluster).len(), cluster.ready("shop/backup")), (1, 1));
}

#[test]
fn readers_of_a_named_volume_begin_on_one_node_with_their_other_data() {
    for replicas in [1, 2] {
        let both = mounting("web", &["x", "y:ro"]).replicas(replicas);
        let (writer, reader) = (mounting("ledger", &["x"]), mounting("mailer", &["y:ro"]));
        let cluster = deployed(shop([("ledger", writer), ("mailer", reader), ("web", both)]));
        assert_eq!((nodes(&cluster).len(), cluster.ready("shop/web")), (1, replicas));
    }
}
