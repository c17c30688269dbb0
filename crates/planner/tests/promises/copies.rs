//! Every copy on a disk is known, and only a user gives one up.

use std::collections::BTreeMap;

use stack_impact::drain_progress;
use stack_impact::handovers::blocked_handover;
use stack_impact::removal;
use stack_impact::restored::possibly_moved;
use stack_model::inventory::{AnonymousMount, AnonymousVolume, Inventory, VolumeIdentity};
use stack_model::spec::{FailureAction, UpdateOrder, VolumeSpec};
use stack_model::{Availability, HostState, Phase, Readiness, Report, Slot, StackSpec};
use stack_planner::Command;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::volumes::{CopyState, KeptReason, carrying, copies};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{Service, key, service, stack, stack_name};

use crate::groups::{deployed, finish_moves, mounting, number_of, shop};

pub fn report(cluster: &mut Cluster, number: u64, inventory: Inventory) {
    let generation = cluster.state.generations[&node(number)];
    let report = Report { node: node(number), generation, tasks: BTreeMap::new(), inventory: Some(inventory) };
    cluster.must(Command::Report { reports: vec![report] });
}

/// A host with one volume, whose id is the number of the host.
pub fn holding(number: u64, name: &str, generation: u64) -> Inventory {
    let identity = VolumeIdentity { id: Some(number.to_string()), generation };
    Inventory { volumes: [(name.to_owned(), identity)].into(), ..Inventory::default() }
}

/// The task of `shop/db` reports an anonymous volume. Returns its node.
fn use_anonymous(cluster: &mut Cluster, name: &str) -> u64 {
    let (task, number) = (cluster.active("shop/db")[0].id, number_of(cluster, "shop/db"));
    cluster.say(task, |status| status.anonymous_volumes = ["/data".to_owned()].into());
    let mount = AnonymousMount { service: key("shop/db"), slot: Slot::Replica(1), path: "/data".to_owned() };
    let anonymous = [(name.to_owned(), AnonymousVolume { mount, task: Some(task), revision: None })].into();
    report(cluster, number, Inventory { anonymous, ..holding(number, name, 0) });
    number
}

fn state_on(cluster: &Cluster, name: &str, number: u64) -> Option<CopyState> {
    copies::of(&cluster.state, name).into_iter().find(|copy| copy.node == node(number)).map(|copy| copy.state)
}

fn stranded(cluster: &Cluster) -> Vec<&str> {
    copies::stranded(&cluster.state).map(|found| found.name).collect()
}

#[test]
fn a_copy_that_a_replica_has_left_is_kept_and_reported() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let first = number_of(&cluster, "shop/db");
    report(&mut cluster, first, holding(first, "shop_x", 5));
    cluster.scale("shop/db", 2);
    cluster.settle_over_time();
    assert_eq!(stranded(&cluster), [""; 0]);
    for readiness in [Readiness::Down, Readiness::Ready] {
        cluster.set_readiness(first, readiness);
        cluster.settle_over_time();
    }
    cluster.scale("shop/db", 1);
    cluster.settle_over_time();
    assert_eq!(
        (state_on(&cluster, "shop_x", first), stranded(&cluster)),
        (Some(CopyState::Kept(KeptReason::Stranded)), vec!["shop_x"])
    );
    assert_eq!(removal::loss(&cluster.state, node(first)).volumes, ["shop_x"]);
    assert_eq!(stack_impact::assignment(&cluster.state, node(first)).kept_volumes, Some(["shop_x".to_owned()].into()));

    cluster.scale("shop/db", 0);
    cluster.settle_over_time();
    let recorded = cluster.state.volumes["shop_x"].nodes().into_iter().map(|node| VolumeChange::Remove { node });
    for change in recorded {
        cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change });
    }
    assert_eq!(removal::loss(&cluster.state, node(first)).volumes, ["shop_x"], "only the other copies were removed");
    cluster.scale("shop/db", 1);
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/db"), first);
}

#[test]
fn a_renamed_service_continues_with_the_copy_of_its_first_replica() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let first = number_of(&cluster, "shop/db");
    cluster.scale("shop/db", 2);
    cluster.settle_over_time();
    cluster.deploy(shop([("postgres", mounting("db", &["x"]))]));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/postgres"), first);
}

#[test]
fn the_volume_of_a_removed_stack_guards_its_node_and_can_move() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let home = number_of(&cluster, "shop/db");
    cluster.must(Command::RemoveStack { stack: stack_name("shop") });
    cluster.settle_over_time();
    assert_eq!(state_on(&cluster, "shop_x", home), Some(CopyState::Kept(KeptReason::Unused)));
    assert_eq!(
        (removal::loss(&cluster.state, node(home)).volumes, stranded(&cluster)),
        (vec!["shop_x".to_owned()], vec![])
    );
    assert_ne!(carrying::plan_move(&cluster.state, "shop_x", None).expect("a move").to, node(home));
}

#[test]
fn a_replaced_copy_is_not_mounted_after_the_data_is_discarded() {
    for discard in
        [|_| Command::ForgetVolume { name: "shop_x".to_owned() }, |id| Command::RemoveNode { id, force: true }]
    {
        let mut cluster = Cluster::of_nodes(2);
        cluster.deploy(shop([("db", mounting("db", &["x"]))]));
        cluster.settle_over_time();
        let first = number_of(&cluster, "shop/db");
        let second = 3 - first;
        report(&mut cluster, first, holding(first, "shop_x", 5));
        cluster.scale("shop/db", 0);
        cluster.settle_over_time();
        cluster.must(Command::ChangeVolume {
            name: "shop_x".to_owned(),
            change: VolumeChange::Settle { node: node(second), keeps_others: false },
        });
        assert_eq!(
            (state_on(&cluster, "shop_x", first), stranded(&cluster)),
            (Some(CopyState::Kept(KeptReason::Replaced)), vec![])
        );
        cluster.set_readiness(second, Readiness::Down);
        cluster.must(discard(node(second)));
        cluster.scale("shop/db", 1);
        cluster.decide();
        let claim = cluster.active("shop/db")[0].claim.clone().expect("a claim");
        assert!(claim.rejects("shop_x", &holding(first, "shop_x", 5).volumes["shop_x"]));
        assert!(!claim.rejects("shop_x", &holding(second, "shop_x", 0).volumes["shop_x"]), "the new volume is mounted");
    }
}

#[test]
fn a_drain_carries_anonymous_volumes() {
    let mut cluster = deployed(shop([("db", service("db"))]));
    let from = use_anonymous(&mut cluster, "own");
    cluster.set_availability(from, Availability::Drain);
    assert!(
        drain_progress::unfinished(&cluster.state, node(from))
            .iter()
            .all(|one| one.stage == drain_progress::Stage::Leaving)
    );
    cluster.settle();
    assert_eq!((number_of(&cluster, "shop/db"), cluster.ready("shop/db")), (from, 1), "it runs during the pre-copy");
    finish_moves(&mut cluster);
    let task = cluster.active("shop/db")[0].clone();
    assert_eq!((task.node, task.node == node(from)), (cluster.state.volumes["own"].last(), false));
    assert_eq!(task.claim.expect("a claim").anonymous["/data"], "own");
}

#[test]
fn a_task_with_an_anonymous_volume_runs_again_when_the_target_of_its_drain_fails() {
    for readiness in [Readiness::Ready, Readiness::Down] {
        let mut cluster = deployed(shop([("db", service("db"))]));
        let from = use_anonymous(&mut cluster, "own");
        cluster.set_availability(from, Availability::Drain);
        cluster.settle();
        let moving = |cluster: &Cluster| cluster.state.volumes["own"].moving();
        let change = |change| Command::ChangeVolume { name: "own".to_owned(), change };
        cluster.must(change(VolumeChange::PreCopied { generation: moving(&cluster).unwrap().generation }));
        cluster.settle();
        let first = moving(&cluster).unwrap();
        cluster.set_readiness((1..=3).find(|number| node(*number) == first.to).unwrap(), readiness);
        cluster.must(change(VolumeChange::Abandon { generation: first.generation, reason: "failed".to_owned() }));
        cluster.settle();
        assert_eq!((cluster.ready("shop/db"), moving(&cluster).is_some()), (1, readiness == Readiness::Down));
    }
}

#[test]
fn a_move_takes_anonymous_volumes_along_or_is_rejected() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let task = cluster.active("shop/db")[0].id;
    cluster.say(task, |status| status.anonymous_volumes = ["/data".to_owned()].into());
    let rejected = carrying::plan_move(&cluster.state, "shop_x", None).expect_err("it is not reported");
    assert!(rejected.to_string().contains("anonymous volume at /data"), "{rejected}");
    let home = use_anonymous(&mut cluster, "own");
    let mut both = holding(home, "shop_x", 0);
    both.volumes.extend(holding(home, "own", 0).volumes);
    report(&mut cluster, home, both);
    assert!(carrying::plan_move(&cluster.state, "shop_x", None).expect("a move").volumes.iter().eq(["own", "shop_x"]));
}

#[test]
fn the_anonymous_volume_of_a_lost_host_is_kept_and_never_mounted_again() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(shop([("db", service("db"))]));
    cluster.settle_over_time();
    let first = use_anonymous(&mut cluster, "old");
    cluster.set_readiness(first, Readiness::Down);
    cluster.settle_over_time();
    let second = use_anonymous(&mut cluster, "new");
    cluster.set_readiness(first, Readiness::Ready);
    assert_eq!((second, stranded(&cluster)), (3 - first, vec!["old"]));
    cluster.set_readiness(second, Readiness::Down);
    cluster.decide();
    let claim = cluster.active("shop/db")[0].claim.clone().expect("a claim");
    assert!(claim.anonymous.is_empty() && claim.stale.contains_key("old"), "{claim:?}");
}

#[test]
fn a_new_stack_of_the_same_name_gets_new_anonymous_volumes() {
    let mut cluster = deployed(shop([("db", service("db"))]));
    let home = use_anonymous(&mut cluster, "own");
    cluster.must(Command::RemoveStack { stack: stack_name("shop") });
    cluster.settle_over_time();
    cluster.deploy(shop([("db", service("db"))]));
    cluster.settle_over_time();
    assert!(cluster.active("shop/db")[0].claim.as_ref().is_none_or(|claim| claim.anonymous.is_empty()));
    assert_eq!(
        (state_on(&cluster, "own", home), stranded(&cluster)),
        (Some(CopyState::Kept(KeptReason::Unused)), vec![])
    );
}

#[test]
fn a_host_path_holds_its_task_only_on_a_local_disk_of_a_host_that_is_up() {
    for is_local in [true, false] {
        let mut cluster = deployed(shop([("db", mounting("db", &["/srv/db"]))]));
        let (task, home) = (cluster.active("shop/db")[0].id, number_of(&cluster, "shop/db"));
        cluster.say(task, |status| status.host_paths = [("/srv/db".to_owned(), is_local)].into());
        cluster.set_availability(home, Availability::Drain);
        cluster.settle_over_time();
        assert_eq!(number_of(&cluster, "shop/db") == home, is_local);
        assert_eq!(cluster.unplaced("shop/db").contains("stack volume forget /srv/db"), is_local);
        cluster.set_readiness(home, Readiness::Down);
        cluster.settle_over_time();
        assert_eq!((cluster.ready("shop/db"), stranded(&cluster) == ["/srv/db"]), (1, is_local));
    }
}

#[test]
fn a_drain_carries_a_relative_mount_that_is_first_written_at_shutdown() {
    let mut spec = shop([("db", service("db"))]);
    stack_testkit::specs::ship(&mut spec, "db", "dump", "files");
    let mut cluster = deployed(spec);
    let (task, from) = (cluster.active("shop/db")[0].id, number_of(&cluster, "shop/db"));
    cluster.set_availability(from, Availability::Drain);
    cluster.decide();
    cluster.say(task, |status| status.written_volumes = ["shop_dump".to_owned()].into());
    cluster.settle();
    let stages: Vec<_> = drain_progress::unfinished(&cluster.state, node(from)).iter().map(|one| one.stage).collect();
    assert_eq!(stages, [drain_progress::Stage::Leaving]);
    finish_moves(&mut cluster);
    let to = cluster.state.volumes["shop_dump"].last();
    assert_eq!((cluster.active("shop/db")[0].node, to == node(from)), (to, false));
}

#[test]
fn a_move_sets_a_replaced_copy_on_its_target_aside() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let first = number_of(&cluster, "shop/db");
    report(&mut cluster, first, holding(first, "shop_x", 5));
    cluster.scale("shop/db", 0);
    cluster.settle_over_time();
    let change = |change| Command::ChangeVolume { name: "shop_x".to_owned(), change };
    cluster.must(change(VolumeChange::Settle { node: node(first % 3 + 1), keeps_others: false }));
    let group = carrying::plan_move(&cluster.state, "shop_x", Some(node(first))).expect("a move");
    cluster.must(change(VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy }));
    assert_eq!(
        steps(&cluster.state),
        [("shop_x".to_owned(), VolumeStep::SetAside { node: node(first), generation: 5 })]
    );
    report(&mut cluster, first, holding(first, "shop_x.superseded-1", 5));
    assert!(matches!(steps(&cluster.state).as_slice(), [(_, VolumeStep::Copy(_))]));
}

#[test]
fn anonymous_volumes_stay_while_the_named_ones_of_their_task_are_apart() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x", "y"]))]));
    let home = use_anonymous(&mut cluster, "own");
    cluster.scale("shop/db", 0);
    cluster.settle_over_time();
    let change = VolumeChange::Settle { node: node(home % 3 + 1), keeps_others: false };
    cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change });
    cluster.scale("shop/db", 1);
    cluster.settle_over_time();
    assert_eq!(steps(&cluster.state), []);
    assert!(cluster.unplaced("shop/db").contains("To put them on one host"), "{}", cluster.unplaced("shop/db"));
}

#[test]
fn a_task_does_not_resume_with_an_anonymous_volume_that_was_discarded_or_replaced() {
    for is_restored in [false, true] {
        let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
        let (home, task) = (use_anonymous(&mut cluster, "own"), cluster.active("shop/db")[0].id);
        cluster.set_readiness(home, Readiness::Down);
        cluster.settle_over_time();
        let (name, change) = ("own".to_owned(), VolumeChange::Settle { node: node(home % 3 + 1), keeps_others: false });
        cluster.must(if is_restored { Command::ChangeVolume { name, change } } else { Command::ForgetVolume { name } });
        assert!(!cluster.state.tasks[&task].is_active());
        assert!(copies::names(&cluster.state).contains("own"));
        assert_eq!(state_on(&cluster, "own", home), Some(CopyState::Kept(KeptReason::Replaced)));
    }
}

#[test]
fn a_host_learns_the_mount_of_an_anonymous_volume_that_has_moved_there() {
    let mut cluster = deployed(shop([("db", service("db"))]));
    let from = use_anonymous(&mut cluster, "own");
    cluster.set_availability(from, Availability::Drain);
    finish_moves(&mut cluster);
    let to = number_of(&cluster, "shop/db");
    let (before, generation) = (cluster.state.generations[&node(to)], cluster.state.revision);
    report(&mut cluster, to, holding(to, "own", generation));
    let assignment = stack_impact::assignment(&cluster.state, node(to));
    assert_eq!(
        (assignment.unattached_volumes["own"].mount.path.as_str(), assignment.generation > before),
        ("/data", true)
    );
    report(&mut cluster, to, Inventory { anonymous: assignment.unattached_volumes, ..holding(to, "own", generation) });
    assert!(stack_impact::assignment(&cluster.state, node(to)).unattached_volumes.is_empty());
}

#[test]
fn a_relative_mount_without_a_reported_write_is_listed_while_its_host_is_down() {
    let mut spec = shop([("db", service("db"))]);
    stack_testkit::specs::ship(&mut spec, "db", "site", "files");
    let mut cluster = deployed(spec);
    let home = number_of(&cluster, "shop/db");
    report(&mut cluster, home, holding(home, "shop_site", 0));
    let unverified = |cluster: &Cluster| copies::unverified_on(&cluster.state, node(home)).eq(["shop_site"]);
    assert_eq!((state_on(&cluster, "shop_site", home), unverified(&cluster)), (None, true));
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    assert_ne!(number_of(&cluster, "shop/db"), home);
    assert!(unverified(&cluster) && state_on(&cluster, "shop_site", home).is_some());
    assert!(removal::loss(&cluster.state, node(home)).volumes.is_empty() && stranded(&cluster).is_empty());
    for version in 0..12 {
        let mut spec = shop([("db", service(&format!("db:{version}")))]);
        stack_testkit::specs::ship(&mut spec, "db", "site", "files");
        cluster.deploy(spec);
        cluster.settle_over_time();
    }
    assert_eq!(removal::loss(&cluster.state, node(home)).unconfirmed, ["shop_site"]);
    cluster.set_readiness(home, Readiness::Ready);
    assert_eq!((state_on(&cluster, "shop_site", home), unverified(&cluster)), (None, false));
    cluster.pass(1_000);
    cluster.set_readiness(home, Readiness::Down);
    assert!(removal::loss(&cluster.state, node(home)).unconfirmed.is_empty(), "it has reported since");
}

#[test]
fn an_empty_copy_without_a_record_attracts_no_task() {
    for (with_data, empty) in [(2, 3), (3, 2)] {
        let mut cluster = Cluster::of_nodes(3);
        report(&mut cluster, with_data, holding(with_data, "shop_x", 0));
        report(&mut cluster, empty, Inventory { empty: ["shop_x".to_owned()].into(), ..holding(empty, "shop_x", 0) });
        cluster.deploy(shop([("db", mounting("db", &["x"]))]));
        cluster.settle();
        assert_eq!(number_of(&cluster, "shop/db"), with_data);
    }
}

#[test]
fn tasks_of_a_global_service_never_overlap_on_writable_shipped_files() {
    for generation in [0, 1] {
        let version = |image: &str| {
            let web = service(image).global().with(|spec| spec.update.order = UpdateOrder::StartFirst);
            let mut spec = shop([("web", web)]);
            stack_testkit::specs::ship(&mut spec, "web", "site", "files");
            spec
        };
        let mut cluster = deployed(version("web:1"));
        report(&mut cluster, 1, holding(1, "shop_site", generation));
        cluster.deploy(version("web:2"));
        cluster.decide();
        assert_eq!(cluster.active("shop/web").iter().filter(|task| !task.held).count(), 3);
    }
}

#[test]
fn volumes_that_are_apart_are_to_meet_on_the_node_of_a_host_path() {
    for restored in ["shop_x", "shop_y"] {
        let mut cluster = deployed(shop([("db", mounting("db", &["x", "y", "/srv/db"]))]));
        let (task, home) = (cluster.active("shop/db")[0].id, number_of(&cluster, "shop/db"));
        cluster.say(task, |status| status.host_paths = [("/srv/db".to_owned(), true)].into());
        let set_stopped =
            |stopped| Command::SetStopped { services: [key("shop/db")].into(), stopped, temporary: false };
        cluster.must(set_stopped(true));
        cluster.settle();
        let change = VolumeChange::Settle { node: node(home % 3 + 1), keeps_others: false };
        cluster.must(Command::ChangeVolume { name: restored.to_owned(), change });
        cluster.must(set_stopped(false));
        cluster.settle();
        let reason = cluster.unplaced("shop/db");
        assert!(reason.ends_with(&format!("stack volume move {restored} --to node-{home}")), "{reason}");
    }
}

#[test]
fn the_volume_of_a_global_service_guards_its_node_and_any_other_is_named() {
    let mut cluster = deployed(shop([("db", mounting("db:1", &["x"]).global())]));
    let mut inventory = holding(2, "shop_x", 0);
    inventory.volumes.extend(holding(2, "standalone", 0).volumes);
    report(&mut cluster, 2, inventory);
    assert_eq!(removal::loss(&cluster.state, node(2)).global_volumes, ["shop_x"]);
    assert_eq!(removal::left_on(&cluster.state, node(2)), ["standalone"]);
}

#[test]
fn replicas_leave_a_drained_node_only_with_their_only_copy() {
    let mut cluster = Cluster::of_nodes(3);
    [2, 3].into_iter().for_each(|number| cluster.set_availability(number, Availability::Pause));
    cluster.deploy(shop([("db", mounting("db:1", &["x"]).replicas(2))]));
    cluster.settle_over_time();
    [2, 3].into_iter().for_each(|number| cluster.set_availability(number, Availability::Active));
    cluster.set_availability(1, Availability::Drain);
    cluster.settle_over_time();
    assert_eq!(crate::groups::nodes(&cluster), [node(1)].into());
    let group = carrying::plan_move(&cluster.state, "shop_x", Some(node(3))).expect("a move");
    let change = VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy };
    cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change });
    finish_moves(&mut cluster);
    assert_eq!((crate::groups::nodes(&cluster), cluster.active("shop/db").len()), ([node(3)].into(), 2));
}

#[test]
fn a_standby_copy_that_was_set_aside_guards_its_node() {
    let mut cluster = Cluster::of_nodes(2);
    for (name, guards) in [("shop_x.standby-17", true), ("shop_x.replaced-17", false)] {
        report(&mut cluster, 2, holding(2, name, 0));
        assert_eq!(removal::loss(&cluster.state, node(2)).volumes == [name], guards);
    }
}

/// Restores a backup of three nodes without a stack.
fn restored() -> Cluster {
    let mut cluster = Cluster::of_nodes(3);
    let now = cluster.state.time;
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, now, None);
    cluster
}

/// The first report of a node after a restore.
fn reconcile(cluster: &mut Cluster, number: u64, inventory: Inventory) {
    let assignment = stack_impact::assignment(&cluster.state, node(number));
    let (generation, inventory) = (assignment.generation, Some(inventory));
    let report = Report { node: node(number), generation, tasks: BTreeMap::new(), inventory };
    cluster.must(Command::Reconcile { host: Box::new(HostState { assignment, services: BTreeMap::new(), report }) });
}

#[test]
fn after_a_recovery_a_relative_mount_that_may_have_moved_is_named() {
    let mut spec = shop([("db", service("db"))]);
    stack_testkit::specs::ship(&mut spec, "db", "site", "files");
    let mut cluster = deployed(spec);
    let (home, now) = (number_of(&cluster, "shop/db"), cluster.state.time);
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, now, None);
    let mut assignment = stack_impact::assignment(&cluster.state, node(home));
    assignment.tasks.clear();
    let (generation, inventory) = (assignment.generation, Some(Inventory::default()));
    let report = Report { node: node(home), generation, tasks: BTreeMap::new(), inventory };
    cluster.must(Command::Reconcile { host: Box::new(HostState { assignment, services: BTreeMap::new(), report }) });
    cluster.pass(3_600_000);
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/db"), home);
    assert_eq!(possibly_moved(&cluster.state), [(&key("shop/db"), "shop_site".into())].into());
    (1..=3).filter(|other| *other != home).for_each(|other| reconcile(&mut cluster, other, Inventory::default()));
    assert!(possibly_moved(&cluster.state).is_empty());
}

#[test]
fn after_a_restore_a_slot_waits_for_its_newest_anonymous_volume() {
    let mut cluster = restored();
    let backup = cluster.state.reconciliation.as_ref().expect("a restore").backup;
    let with_volume = |number, name: &str, revision| {
        let mount = AnonymousMount { service: key("shop/db"), slot: Slot::Replica(1), path: "/data".to_owned() };
        let volume = AnonymousVolume { mount, task: None, revision: Some(backup + revision) };
        Inventory { anonymous: [(name.to_owned(), volume)].into(), ..holding(number, name, 0) }
    };
    reconcile(&mut cluster, 1, Inventory::default());
    cluster.deploy(shop([("db", service("db"))]));
    cluster.settle();
    assert!(cluster.active("shop/db").is_empty());
    reconcile(&mut cluster, 2, with_volume(2, "earlier", 5));
    reconcile(&mut cluster, 3, with_volume(3, "later", 9));
    cluster.settle();
    assert_eq!(number_of(&cluster, "shop/db"), 3);
}

#[test]
fn a_new_group_does_not_take_a_task_from_its_host_path() {
    let mut cluster =
        deployed(shop([("db", mounting("db:1", &["/srv/db"])), ("web", mounting("web:1", &["/srv/web"]))]));
    for (service, path) in [("shop/db", "/srv/db"), ("shop/web", "/srv/web")] {
        cluster.say(cluster.active(service)[0].id, |status| status.host_paths = [(path.to_owned(), true)].into());
    }
    let places = |cluster: &Cluster| ["shop/db", "shop/web"].map(|service| number_of(cluster, service));
    let before = places(&cluster);
    assert_ne!(before[0], before[1]);
    cluster.deploy(shop([("db", mounting("db:1", &["/srv/db", "x"])), ("web", mounting("web:1", &["/srv/web", "x"]))]));
    cluster.settle_over_time();
    assert_eq!(places(&cluster), before);
}

#[test]
fn an_anonymous_volume_follows_a_service_that_leaves_its_group_and_its_node() {
    let with_db = |db| shop([("db", db), ("web", mounting("web:1", &["x"]).only_where("node.labels.at", "old"))]);
    let mut cluster = Cluster::of_nodes(3);
    cluster.label(1, "at", "old");
    cluster.label(2, "at", "new");
    cluster.deploy(with_db(mounting("db:1", &["x"])));
    cluster.settle_over_time();
    assert_eq!(use_anonymous(&mut cluster, "own"), 1);
    cluster.deploy(with_db(service("db:1").only_where("node.labels.at", "new")));
    finish_moves(&mut cluster);
    cluster.settle_over_time();
    assert_eq!(["shop/db", "shop/web"].map(|service| number_of(&cluster, service)), [2, 1]);
    assert_eq!(["own", "shop_x"].map(|name| cluster.state.volumes[name].last()), [node(2), node(1)]);
}

/// The stack `report` with these services, and the volume `shop_x` as its `x`.
fn reporting(readers: Service, volume: VolumeSpec) -> StackSpec {
    let mut spec = stack("report", [("reader", readers)]);
    spec.volumes.insert("x".to_owned(), VolumeSpec { name: Some("shop_x".to_owned()), ..volume });
    spec
}

#[test]
fn services_of_another_stack_wait_with_the_single_writer_of_a_volume() {
    for (replicas, start_empty, writers) in [(2, false, 1), (1, true, 1), (2, false, 0)] {
        let mut cluster = deployed(shop([("db", mounting("db:1", &["x"]))]));
        let home = number_of(&cluster, "shop/db");
        let volume = VolumeSpec { start_empty, ..VolumeSpec::default() };
        cluster.deploy(reporting(mounting("reader:1", &["x:ro"]).replicas(replicas), volume));
        cluster.settle_over_time();
        cluster.scale("shop/db", writers);
        for readiness in [Readiness::Down, Readiness::Ready] {
            cluster.set_readiness(home, readiness);
            cluster.settle_over_time();
            assert_eq!(cluster.state.volumes["shop_x"].nodes(), [node(home)].into());
        }
        assert_eq!(cluster.ready("report/reader"), replicas);
    }
}

#[test]
fn a_volume_of_two_stacks_that_split_without_its_owner_is_reported() {
    let owner = || shop([("db", mounting("db:1", &["x"]))]);
    let mut cluster = deployed(owner());
    let home = number_of(&cluster, "shop/db");
    cluster.deploy(reporting(mounting("reader:1", &["x:ro"]).replicas(2), VolumeSpec::default()));
    cluster.settle_over_time();
    let splits = |cluster: &Cluster| -> Vec<String> {
        let all =
            cluster.state.stacks.keys().flat_map(|stack| stack_planner::volumes::groups::splits(&cluster.state, stack));
        all.map(|split| split.storage).collect()
    };
    assert!(splits(&cluster).is_empty());
    cluster.set_readiness(home, Readiness::Down);
    cluster.must(Command::RemoveStack { stack: stack_name("shop") });
    cluster.settle_over_time();
    cluster.deploy(owner());
    cluster.set_readiness(home, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "shop/db"), home);
    assert_eq!(splits(&cluster), ["shop_x"]);
}

#[test]
fn a_version_without_the_volume_of_a_lost_host_starts_elsewhere() {
    for mounts in [&[][..], &["y"]] {
        let mut cluster = deployed(shop([("db", mounting("db:1", &["x"]))]));
        let home = number_of(&cluster, "shop/db");
        cluster.set_readiness(home, Readiness::Down);
        cluster.deploy(shop([("db", mounting("db:2", &["x"]))]));
        cluster.settle_over_time();
        assert_eq!(cluster.ready("shop/db"), 0);
        cluster.deploy(shop([("db", mounting("db:3", mounts))]));
        cluster.settle_over_time();
        assert!(cluster.ready("shop/db") == 1 && cluster.all_run_image("shop/db", "db:3"));
        assert_eq!(cluster.state.volumes["shop_x"].nodes(), [node(home)].into());
    }
}

#[test]
fn a_drain_stops_no_service_while_its_dependent_is_starting() {
    let mut spec = shop([("db", mounting("db:1", &["x"])), ("web", service("web:1"))]);
    let web = spec.services.get_mut(&key("shop/web").service).expect("a service");
    web.depends_on.insert(key("shop/db").service, Default::default());
    let mut cluster = deployed(spec);
    cluster.set_availability(number_of(&cluster, "shop/db"), Availability::Drain);
    cluster.settle_over_time();
    cluster.scale("shop/web", 2);
    cluster.turn();
    let group = carrying::plan_move(&cluster.state, "shop_x", None).expect("it fits");
    let begin = VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy };
    cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change: begin });
    assert!(steps(&cluster.state).is_empty());
    cluster.settle();
    assert!(matches!(&steps(&cluster.state)[..], [(_, VolumeStep::Copy(_))]));

    // A dependent that is about to start waits for a short pre-copy.
    for stopped in [true, false] {
        cluster.must(Command::SetStopped { services: [key("shop/web")].into(), stopped, temporary: false });
        cluster.settle();
    }
    assert!(cluster.active("shop/web").is_empty());
    cluster.pass(15_000);
    cluster.settle();
    assert_eq!(cluster.ready("shop/web"), 2);
}

#[test]
fn replicas_wait_for_a_node_with_their_external_volume() {
    let mut cluster = Cluster::of_nodes(3);
    report(&mut cluster, 2, holding(2, "shop_x", 0));
    let volume = VolumeSpec { external: true, ..VolumeSpec::default() };
    cluster.deploy(reporting(mounting("reader:1", &["x"]).replicas(2), volume));
    cluster.settle_over_time();
    assert_eq!(cluster.spread("report/reader"), [0, 2, 0]);
    cluster.set_readiness(2, Readiness::Down);
    cluster.settle_over_time();
    assert!(cluster.unplaced("report/reader").contains("external volume `shop_x`"));
    cluster.set_readiness(2, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!(cluster.spread("report/reader"), [0, 2, 0]);
}

#[test]
fn a_move_is_abandoned_if_its_target_no_longer_fits() {
    let db = || mounting("db:1", &["x"]).publish_on_host(80, 8080);
    let at = |service: Service, label| service.only_where("node.labels.at", label);
    let rival = stack("rival", [("web", at(service("web:1").publish_on_host(80, 8080), "target"))]);
    for (change, expected) in [(shop([("db", at(db(), "source"))]), "constraints"), (rival, "could not start there")] {
        let mut cluster = deployed(shop([("db", db())]));
        let from = number_of(&cluster, "shop/db");
        let to = from % 3 + 1;
        cluster.label(from, "at", "source");
        cluster.label(to, "at", "target");
        let group = carrying::plan_move(&cluster.state, "shop_x", Some(node(to))).expect("it fits");
        let begin = VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy };
        cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change: begin });
        cluster.deploy(change);
        cluster.settle();
        let steps = steps(&cluster.state);
        assert!(
            matches!(&steps[..], [(_, VolumeStep::Abandon { reason, .. })] if reason.contains(expected)),
            "{steps:?}"
        );
    }
}

#[test]
fn a_second_backup_schedule_of_a_volume_is_reported() {
    let with_backup = |to: &str| VolumeSpec {
        backup: Some(
            serde_json::from_value(serde_json::json!({"schedule": "@daily", "to": to, "keep": 7})).expect("a schedule"),
        ),
        ..VolumeSpec::default()
    };
    let mut spec = shop([("db", mounting("db:1", &["x"]))]);
    spec.volumes.insert("x".to_owned(), with_backup("/one"));
    let mut cluster = deployed(spec);
    cluster.pass(1_000);
    for (to, problems) in [("/one", 0), ("/other", 1)] {
        cluster.deploy(reporting(mounting("reader:1", &["x:ro"]), with_backup(to)));
        cluster.settle_over_time();
        assert_eq!(stack_impact::backup_schedules::overruled(&cluster.state).len(), problems);
        assert_eq!(stack_impact::backups::schedule_of(&cluster.state, "shop_x").expect("a schedule").1.to, "/one");
    }
}

#[test]
fn a_rename_is_blocked_only_if_its_data_is_on_a_node_that_takes_no_task() {
    for (availability, name, volume, is_blocked) in [
        (Availability::Pause, "database", "x", true),
        (Availability::Drain, "database", "x", true),
        (Availability::Active, "database", "x", false),
        (Availability::Pause, "db", "x", false),
        (Availability::Pause, "database", "y", false),
    ] {
        let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
        cluster.set_availability(number_of(&cluster, "shop/db"), availability);
        cluster.settle_over_time();
        cluster.deploy(shop([(name, mounting("db:2", &[volume]))]));
        assert_eq!(blocked_handover(&cluster.state, &stack_name("shop")).is_some(), is_blocked);
        cluster.settle_over_time();
        assert_eq!(cluster.ready(&format!("shop/{name}")) == 0, is_blocked);
    }
}

#[test]
fn more_replicas_wait_for_the_lost_copy_of_a_single_one() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let home = number_of(&cluster, "shop/db");
    report(&mut cluster, home, holding(home, "shop_x", 5));
    cluster.set_readiness(home, Readiness::Down);
    cluster.scale("shop/db", 2);
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/db"), 0);
    assert!(cluster.unplaced("shop/db").contains("stack volume forget shop_x"));
    cluster.set_readiness(home, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!((cluster.ready("shop/db"), stranded(&cluster)), (2, vec![]));
}

#[test]
fn a_replica_stays_with_its_copy_while_its_new_version_is_rejected() {
    let version = |image| shop([("db", mounting(image, &["x"]).replicas(2).on_failure(FailureAction::Continue))]);
    let mut cluster = deployed(version("db"));
    let homes: BTreeMap<_, _> = cluster.active("shop/db").iter().map(|task| (task.slot, task.node)).collect();
    for number in (1..=3).filter(|number| homes.values().any(|home| *home == node(*number))) {
        report(&mut cluster, number, holding(number, "shop_x", 0));
    }
    cluster.deploy(version("db:2"));
    let mut rejections = 0;
    for _ in 0..10 {
        cluster.decide();
        for task in cluster.active("shop/db").iter().filter(|task| !task.status.ready) {
            assert_eq!(task.node, homes[&task.slot]);
            cluster.report_phase(task.id, Phase::Rejected, "no such user");
            rejections += 1;
        }
        cluster.pass(5000);
    }
    assert!(rejections > 2);
}

#[test]
fn a_merge_of_services_is_blocked_while_their_volumes_are_apart() {
    let mut cluster = deployed(shop([("a", mounting("a", &["x"])), ("b", mounting("b", &["y"]))]));
    assert_ne!(number_of(&cluster, "shop/a"), number_of(&cluster, "shop/b"));
    cluster.deploy(shop([("both", mounting("a", &["x", "y"]))]));
    let reason = blocked_handover(&cluster.state, &stack_name("shop")).expect("blocked").reason;
    assert!(reason.contains("stack volume move"), "{reason}");
}

#[test]
fn a_rename_is_blocked_if_the_successor_does_not_fit_beside_its_data() {
    let all = Cluster::of_nodes(1).state.nodes[&node(1)].description.memory_bytes;
    for (bytes, is_blocked) in [(all, false), (all + 1, true)] {
        let mut cluster = deployed(shop([("db", mounting("db", &["x"]).reserve_memory(all))]));
        cluster.deploy(shop([("database", mounting("db", &["x"]).reserve_memory(bytes))]));
        assert_eq!(blocked_handover(&cluster.state, &stack_name("shop")).is_some(), is_blocked);
        cluster.settle_over_time();
        assert_eq!(cluster.ready("shop/database") == 0, is_blocked);
    }
}

#[test]
fn after_a_restore_a_copy_that_was_replaced_waits_or_is_reported() {
    for has_standby in [false, true] {
        let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
        let (old, now) = (number_of(&cluster, "shop/db"), cluster.state.time);
        let (new, third) = (old % 3 + 1, (old + 1) % 3 + 1);
        let (replaced, promoted) = (holding(old, "shop_x", 5), holding(new, "shop_x", cluster.state.revision + 9));
        report(&mut cluster, old, replaced.clone());
        cluster.deploy(shop([("db", mounting("db:2", &["x"]))]));
        cluster.settle_over_time();
        stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, now, None);
        let copy = stack_model::inventory::StandbyCopy {
            volumes: promoted.volumes.clone(),
            taken_at: Some(now),
            replicas: Default::default(),
        };
        let standbys = has_standby.then(|| ("shop_x".to_owned(), copy)).into_iter().collect();
        reconcile(&mut cluster, third, Inventory { standbys, ..Inventory::default() });
        reconcile(&mut cluster, old, replaced);
        cluster.decide();
        assert_eq!(cluster.active("shop/db").is_empty(), has_standby);
        reconcile(&mut cluster, new, promoted);
        cluster.settle_over_time();
        assert_eq!(number_of(&cluster, "shop/db"), new);
        assert_eq!(copies::stranded(&cluster.state).flat_map(|found| found.nodes).collect::<Vec<_>>(), [node(old)]);
        assert_eq!(stack_planner::plan::volume_steps::steps(&cluster.state), []);
    }
}

/// A service that has written to `/srv/db` on a local disk, and the number of its node.
fn with_host_path() -> (Cluster, u64) {
    let mut cluster = deployed(shop([("db", mounting("db", &["/srv/db"]))]));
    cluster.say(cluster.active("shop/db")[0].id, |status| status.host_paths = [("/srv/db".to_owned(), true)].into());
    let home = number_of(&cluster, "shop/db");
    (cluster, home)
}

#[test]
fn a_written_host_path_holds_its_service_in_every_form_of_mount() {
    for mount in ["/srv/db:ro", "x"] {
        let (mut cluster, home) = with_host_path();
        let mut spec = shop([("db", mounting("db", &[mount]))]);
        let options = [("type", "none"), ("o", "bind"), ("device", "/srv/db")];
        spec.volumes.get_mut("x").unwrap().driver_options =
            options.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        cluster.deploy(spec);
        for availability in [Availability::Pause, Availability::Active, Availability::Drain] {
            cluster.set_availability(home, availability);
            cluster.settle_over_time();
            assert_eq!((cluster.ready("shop/db"), number_of(&cluster, "shop/db")), (1, home), "{mount}");
        }
    }
}

#[test]
fn a_reader_of_another_stack_starts_beside_a_written_host_path() {
    let (mut cluster, home) = with_host_path();
    cluster.deploy(stack_testkit::specs::stack("tools", [("backup", mounting("backup", &["/srv/db:ro"]))]));
    cluster.settle_over_time();
    assert_eq!(number_of(&cluster, "tools/backup"), home);
}

#[test]
fn a_host_path_that_replicas_have_left_is_reported() {
    let (mut cluster, home) = with_host_path();
    cluster.scale("shop/db", 2);
    cluster.settle_over_time();
    assert!(stranded(&cluster).is_empty());
    cluster.set_availability(home, Availability::Drain);
    cluster.settle_over_time();
    assert_eq!(stranded(&cluster), ["/srv/db"]);
}

#[test]
fn a_prune_after_the_deploy_of_a_rename_reports_the_detached_volume() {
    let new = || mounting("db", &["y"]).with(|spec| spec.container.mounts[0].target = "/mnt/x".to_owned());
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let home = number_of(&cluster, "shop/db");
    report(&mut cluster, home, holding(home, "shop_x", 5));
    cluster.pass(60_000);
    cluster.deploy(shop([("db", mounting("db", &["x"])), ("new", new())]));
    cluster.pass(60_000);
    let options = stack_planner::release::ReleaseOptions { batch: true, ..Default::default() };
    crate::releases::release(&mut cluster, shop([("new", new())]), Some("db"), options).unwrap();
    assert!(stack_planner::volumes::departures::detached(&cluster.state).map(|found| found.name).eq(["shop_x"]));
}

#[test]
fn a_scale_up_with_a_constraint_to_another_host_waits_for_the_move_of_the_data() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]))]));
    let home = number_of(&cluster, "shop/db");
    report(&mut cluster, home, holding(home, "shop_x", 5));
    let elsewhere = format!("node.hostname != node-{home}").parse().unwrap();
    cluster.deploy(shop([(
        "db",
        mounting("db", &["x"]).replicas(2).with(|spec| spec.placement.constraints.push(elsewhere)),
    )]));
    cluster.settle_over_time();
    assert!(cluster.active("shop/db").iter().all(|task| task.node == node(home)));
    assert!(carrying::plan_move(&cluster.state, "shop_x", None).is_ok());
}

/// Two replicas of `shop/db` share `x`, and each has its own `y`.
fn with_shared_and_own() -> StackSpec {
    let mut spec = shop([("db", mounting("db", &["x", "y"]).replicas(2))]);
    spec.volumes.insert("y".to_owned(), VolumeSpec { per_replica: true, ..VolumeSpec::default() });
    spec
}

#[test]
fn a_shared_copy_that_a_replica_waits_for_is_reported_while_another_replica_runs() {
    let mut cluster = deployed(with_shared_and_own());
    let unreachable = |cluster: &Cluster| {
        Vec::from_iter(copies::unreachable(&cluster.state).map(|found| (found.name.to_owned(), found.nodes)))
    };
    let first = number_of(&cluster, "shop/db");
    assert_eq!(unreachable(&cluster), []);
    cluster.set_readiness(first, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(
        (unreachable(&cluster), stranded(&cluster)),
        (vec![("shop_x".to_owned(), [node(first)].into())], vec![])
    );
    cluster.set_readiness(first, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!((unreachable(&cluster), stranded(&cluster)), (vec![], vec![]));
}

#[test]
fn a_stranded_volume_of_a_replica_names_a_service_with_that_replica() {
    let mut spec = with_shared_and_own();
    spec.services.extend(shop([("archiver", mounting("archiver", &["y"]))]).services);
    let mut cluster = deployed(spec);
    let other = (1..).find(|number| !cluster.state.volumes["shop_y.2"].is_on(node(*number))).expect("a node");
    report(&mut cluster, other, holding(other, "shop_y.2", 1));
    assert_eq!(Vec::from_iter(copies::stranded(&cluster.state).map(|found| found.service)), [&key("shop/db")]);
}

#[test]
fn after_a_restore_an_unstarted_task_waits_for_hosts_that_may_have_newer_data() {
    let mut cluster = deployed(shop([("db", mounting("db:1", &["x"]))]));
    let home = number_of(&cluster, "shop/db");
    cluster.deploy(shop([("db", mounting("db:2", &["x"]))]));
    cluster.decide();
    assert!(cluster.active("shop/db").iter().any(|task| task.held));
    let backup = cluster.state.clone();
    let lost = crate::restored_jobs::restore(&mut cluster, &backup);

    crate::restored_jobs::report(&mut cluster, &lost, &[home]);
    cluster.settle();
    assert!(cluster.all_run_image("shop/db", "db:1"), "{:?}", cluster.active("shop/db"));

    let others: Vec<u64> = (1..=3).filter(|other| *other != home).collect();
    crate::restored_jobs::report(&mut cluster, &lost, &others);
    cluster.settle_over_time();
    assert!(cluster.all_run_image("shop/db", "db:2") && cluster.ready("shop/db") == 1);
}
