//! Services that mount one volume, while their own data or their placement rules may put them on different nodes.

use proptest::prelude::*;
use proptest::sample::select;
use stack_impact::copy_conflicts;
use stack_impact::forgotten_copies::to_forget;
use stack_impact::handovers::blocked_handover;
use stack_model::lifecycle::Dependency;
use stack_model::spec::VolumeSpec;
use stack_model::{Readiness, StackSpec};
use stack_planner::Command;
use stack_planner::volumes::moves::{GroupMove, Transfer, VolumeChange};
use stack_planner::volumes::{carrying, copies, inventory};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::key;

use crate::copies::{holding, report};
use crate::groups::{deployed, finish_moves, mounting, number_of, shop};

const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Shape {
    Single,
    Pinned(u64),
    Replicas,
    Spread,
    Global,
}

/// Its shape, whether it has a volume of its own, and its mounts of the shared volumes.
pub type User = (Shape, bool, &'static [&'static str]);

pub fn shapes() -> impl Strategy<Value = Shape> {
    use Shape::{Global, Pinned, Replicas, Single, Spread};
    select(vec![Single, Single, Pinned(1), Pinned(2), Replicas, Spread, Global])
}

pub fn shared_mounts() -> impl Strategy<Value = &'static [&'static str]> {
    select(vec![&["x"][..], &["x:ro"], &["y"], &["y:ro"], &["x", "y:ro"], &["x:ro", "y:ro"]])
}

pub fn users() -> impl Strategy<Value = Vec<User>> {
    prop::collection::vec((shapes(), any::<bool>(), shared_mounts()), 2..=NAMES.len())
}

pub fn spec(users: &[User]) -> StackSpec {
    let mut spec = shop([]);
    for (name, (shape, has_own, shared)) in NAMES.into_iter().zip(users) {
        let one = mounting(name, &Vec::from_iter(shared.iter().copied().chain(has_own.then_some(name))));
        let one = match shape {
            Shape::Single => one,
            Shape::Pinned(number) => one.only_where("node.hostname", &format!("node-{number}")),
            Shape::Replicas => one.replicas(2),
            Shape::Spread => one.replicas(2).at_most_per_node(1),
            Shape::Global => one.global(),
        };
        let per_replica = matches!(shape, Shape::Replicas | Shape::Spread);
        spec.volumes.insert(name.to_owned(), VolumeSpec { per_replica, ..VolumeSpec::default() });
        spec.services.insert(name.parse().unwrap(), one.spec());
    }
    spec
}

/// The services that lack a ready task in some slot, with the reason.
fn incomplete(cluster: &Cluster) -> Vec<String> {
    let keys = cluster.state.services.keys().map(ToString::to_string);
    let lacking = keys.filter(|key| cluster.ready(key) < cluster.status(key).desired);
    lacking.map(|key| format!("{key}: {}", cluster.unplaced(&key))).collect()
}

fn check_first_deploy(users: &[User]) -> Vec<String> {
    let cluster = deployed(spec(users));
    let stopped = cluster.state.tasks.values().filter(|task| !task.is_active());
    stopped.map(|task| format!("{} began on a wrong node", task.service)).chain(incomplete(&cluster)).collect()
}

fn check_update(users: &[User]) -> Vec<String> {
    let mut cluster =
        deployed(spec(&Vec::from_iter(users.iter().map(|(shape, has_own, _)| (*shape, *has_own, &[][..])))));
    cluster.deploy(spec(users));
    cluster.settle_over_time();
    incomplete(&cluster)
}

fn carry_out(cluster: &mut Cluster, name: &str, group: GroupMove) {
    let change = VolumeChange::MoveGroup { group, transfer: Transfer::PreCopy };
    cluster.must(Command::ChangeVolume { name: name.to_owned(), change });
    finish_moves(cluster);
}

/// Tries each move that is not rejected, also after the constraint of the first service was lifted.
fn check_moves(users: &[User], lifts: bool) -> Vec<String> {
    let (mut before, mut spec) = (deployed(spec(users)), spec(users));
    spec.services.values_mut().take(lifts.into()).for_each(|service| service.placement.constraints.clear());
    before.deploy(spec);
    before.settle_over_time();
    let moves = before.state.volumes.keys().flat_map(|name| (1..=3).map(move |to| (name, node(to))));
    let check = |(name, to): (&String, _)| {
        let (group, mut cluster) = (carrying::plan_move(&before.state, name, Some(to)).ok()?, before.clone());
        carry_out(&mut cluster, name, group);
        incomplete(&cluster).pop().map(|problem| format!("after the move of {name}, {problem}"))
    };
    moves.filter_map(check).collect()
}

/// Renames each single replica, also after its constraint was lifted.
fn check_renames(users: &[User], lifts: bool) -> Vec<String> {
    let (mut cluster, mut spec) = (deployed(spec(users)), spec(users));
    spec.services.values_mut().filter(|_| lifts).for_each(|service| service.placement.constraints.clear());
    cluster.deploy(spec.clone());
    cluster.settle_over_time();
    let singles = NAMES.into_iter().zip(users).filter(|(_, user)| matches!(user.0, Shape::Single | Shape::Pinned(_)));
    let check = |(name, _): (&str, _)| {
        let before = cluster.active(&format!("shop/{name}")).first().map(|task| task.node);
        let mut service = spec.services.remove(&key(&format!("shop/{name}")).service).unwrap();
        service.container.image = mounting(&format!("shop-new{name}"), &[]).spec().container.image;
        spec.services.insert(format!("new{name}").parse().unwrap(), service);
        cluster.deploy(spec.clone());
        cluster.settle_over_time();
        let after = cluster.active(&format!("shop/new{name}")).first().map(|task| task.node);
        (before != after).then(|| format!("{name} went from {before:?} to {after:?}: {:?}", incomplete(&cluster)))
    };
    singles.filter_map(check).collect()
}

#[test]
fn members_of_a_group_that_wait_for_a_new_volume_suggest_the_same_move() {
    let mut cluster = deployed(spec(&[(Shape::Single, true, &[][..]); 2]));
    cluster.deploy(spec(&[(Shape::Single, true, &["x"][..]); 2]));
    cluster.settle_over_time();
    assert!(cluster.unplaced("shop/a").contains("stack volume move"));
    assert_eq!(cluster.unplaced("shop/a"), cluster.unplaced("shop/b"));
}

proptest! {
    #[test]
    fn a_renamed_service_keeps_its_copies(users in users(), lifts: bool) {
        prop_assert_eq!(check_renames(&users, lifts), [""; 0]);
    }

    #[test]
    fn a_move_stops_no_service_for_good(users in users(), lifts: bool) {
        prop_assert_eq!(check_moves(&users, lifts), [""; 0]);
    }

    #[test]
    fn a_new_stack_starts_whole(users in users()) {
        prop_assert_eq!(check_first_deploy(&users), [""; 0]);
    }

    #[test]
    fn a_new_shared_volume_stops_no_service(users in users()) {
        prop_assert_eq!(check_update(&users), [""; 0]);
    }
}

#[test]
fn a_reader_between_services_that_are_pinned_apart_keeps_running() {
    let (reader, writer) =
        ((Shape::Single, false, &["x:ro", "y:ro"][..]), (Shape::Pinned(1), false, &["x", "y:ro"][..]));
    assert_eq!(check_update(&[(Shape::Pinned(2), false, &["x:ro"]), reader, writer]), [""; 0]);
}

#[test]
fn services_that_avoid_each_other_have_their_own_copies() {
    let avoiding = mounting("b", &["x"]).with(|spec| spec.placement.anti_affinity.extend("a".parse().ok()));
    let cluster = deployed(shop([("a", mounting("a", &["x"])), ("b", avoiding)]));
    assert_eq!((incomplete(&cluster), cluster.state.volumes["shop_x"].nodes().len()), (vec![], 2));
}

#[test]
fn only_the_lost_one_of_two_copies_is_forgotten() {
    let mut cluster = deployed(spec(&[(Shape::Pinned(2), false, &["x"]), (Shape::Pinned(3), false, &["x"])]));
    let [lost, healthy] = ["shop/a", "shop/b"].map(|key| cluster.active(key)[0].id);
    [2, 3].into_iter().for_each(|number| report(&mut cluster, number, holding(number, "shop_x", 5)));
    cluster.set_readiness(2, Readiness::Down);
    for _repeated in [false, true] {
        cluster.settle_over_time();
        assert_eq!(to_forget(&cluster.state, "shop_x"), [node(2)].into());
        cluster
            .must(Command::ChangeVolume { name: "shop_x".to_owned(), change: VolumeChange::Remove { node: node(2) } });
    }
    let is_outdated = |number| inventory::reported(&cluster.state, "shop_x", node(number)).unwrap().outdated;
    assert_eq!([2, 3].map(is_outdated), [true, false]);
    assert_eq!([lost, healthy].map(|task| cluster.state.tasks[&task].is_active()), [false, true]);
    cluster.set_readiness(2, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!((incomplete(&cluster), number_of(&cluster, "shop/a")), (vec![], 2));
}

#[test]
fn a_service_that_is_pinned_apart_keeps_its_restored_copy_through_a_rename() {
    let version = |name: &str, image: &str| {
        let on = |image: &str, disk: &str| mounting(image, &["x"]).only_where("node.labels.disk", disk);
        shop([("a", on(image, "hdd")), (name, on("b", "ssd"))])
    };
    let mut cluster = Cluster::of_nodes(3);
    [(1, "hdd"), (2, "ssd"), (3, "ssd")].into_iter().for_each(|(number, disk)| cluster.label(number, "disk", disk));
    cluster.deploy(version("b", "a:1"));
    cluster.settle_over_time();
    let lost = number_of(&cluster, "shop/b");
    report(&mut cluster, lost, holding(lost, "shop_x", 5));
    cluster.set_readiness(lost, Readiness::Down);
    cluster.scale("shop/a", 0);
    cluster.settle_over_time();
    let change = VolumeChange::Attach { node: node(5 - lost), services: [key("shop/b")].into() };
    cluster.must(Command::ChangeVolume { name: "shop_x".to_owned(), change });
    cluster.settle_over_time();
    cluster.set_readiness(lost, Readiness::Ready);
    cluster.scale("shop/a", 1);
    for name in ["b", "c"] {
        cluster.deploy(version(name, "a:2"));
        cluster.settle_over_time();
    }
    assert_eq!((number_of(&cluster, "shop/a"), number_of(&cluster, "shop/c")), (1, 5 - lost));
    assert!(inventory::reported(&cluster.state, "shop_x", node(lost)).unwrap().outdated);
}

#[test]
fn the_copies_of_a_global_service_outlive_that_of_a_single_replica() {
    let mut cluster = deployed(spec(&[(Shape::Pinned(2), false, &["x"]), (Shape::Global, false, &["x"])]));
    cluster.deploy(spec(&[(Shape::Single, false, &["x"]), (Shape::Global, false, &["x"])]));
    cluster.settle_over_time();
    for (number, generation) in [(1, 0), (2, 5), (3, 0)] {
        report(&mut cluster, number, holding(number, "shop_x", generation));
    }
    cluster.set_readiness(2, Readiness::Down);
    assert_eq!(to_forget(&cluster.state, "shop_x"), [node(2)].into());
    cluster.must(Command::RemoveNode { id: node(2), force: true });
    cluster.settle_over_time();
    assert!(cluster.active("shop/a")[0].claim.as_ref().unwrap().stale.is_empty());
}

#[test]
fn one_of_two_copies_moves_while_the_other_is_in_use() {
    let version = |host| spec(&[(Shape::Pinned(host), true, &["x"]), (Shape::Pinned(2), false, &["x"])]);
    for (name, to) in [("shop_x", None), ("shop_x", Some(node(3))), ("shop_a", None)] {
        let mut cluster = deployed(version(1));
        let other = cluster.active("shop/b")[0].id;
        assert!(carrying::plan_move(&cluster.state, name, to).is_err());
        cluster.deploy(version(3));
        cluster.settle_over_time();
        let group = carrying::plan_move(&cluster.state, name, to).unwrap();
        assert!(group.from == node(1) && group.volumes.iter().eq(["shop_a", "shop_x"]));
        carry_out(&mut cluster, name, group);
        assert_eq!((number_of(&cluster, "shop/a"), cluster.active("shop/b")[0].id), (3, other));
        assert_eq!(cluster.state.volumes["shop_x"].nodes(), [node(2), node(3)].into());
    }
}

#[test]
fn a_rename_does_not_take_a_service_from_its_copy_to_another_host() {
    let on = |image: &str, host: &str| mounting(image, &["x"]).only_where("node.hostname", host);
    for (image, host) in [("a", "node-2"), ("a", "node-3"), ("shop-c", "node-3")] {
        let mut cluster = deployed(shop([("a", on("a", "node-1")), ("b", on("b", "node-2"))]));
        cluster.deploy(shop([("c", on(image, host)), ("b", on("b", "node-2"))]));
        assert!(blocked_handover(&cluster.state, &key("shop/a").stack).is_some());
        cluster.settle_over_time();
        assert!(cluster.active("shop/c").is_empty());
    }
}

#[test]
fn a_chain_between_services_that_are_pinned_apart_starts_in_any_order() {
    for (replicas, [first, middle, last]) in [1, 2].into_iter().flat_map(|n| [(n, NAMES), (n, ["c", "b", "a"])]) {
        let on = |name: &str, host: &str| mounting(name, &["x"]).only_where("node.hostname", host);
        let after = |name: &str| (name.parse().unwrap(), Dependency::default());
        let cluster = deployed(shop([
            (first, on(first, "node-1")),
            (last, on(last, "node-2").replicas(replicas).with(|spec| spec.depends_on.extend([after(first)]))),
            (middle, mounting(middle, &["x"]).with(|spec| spec.depends_on.extend([after(last)]))),
        ]));
        assert_eq!(incomplete(&cluster), [""; 0], "{replicas} of {last}");
    }
}

#[test]
fn a_copy_that_replicas_have_left_is_reported_beside_a_global_service() {
    let mut cluster = deployed(spec(&[(Shape::Replicas, false, &["x"]), (Shape::Global, false, &["x:ro"])]));
    (1..=3).for_each(|number| report(&mut cluster, number, holding(number, "shop_x", 0)));
    let lost = (1..=3).rfind(|number| cluster.state.volumes["shop_x"].is_on(node(*number))).unwrap();
    for readiness in [Readiness::Down, Readiness::Ready] {
        cluster.set_readiness(lost, readiness);
        cluster.settle_over_time();
        let stranded = copies::stranded(&cluster.state).map(|found| (found.service.clone(), found.nodes));
        assert_eq!(Vec::from_iter(stranded), [(key("shop/a"), [node(lost)].into())]);
    }
}

#[test]
fn a_drain_does_not_move_the_copy_of_another_host() {
    let version = |other| spec(&[(Shape::Pinned(1), false, &["x"]), (other, false, &["x"])]);
    let mut cluster = deployed(version(Shape::Pinned(2)));
    cluster.deploy(version(Shape::Single));
    cluster.settle_over_time();
    let source = |cluster: &Cluster| carrying::plan_move(&cluster.state, "shop_x", None).ok().map(|group| group.from);
    assert_eq!(source(&cluster), Some(node(2)));
    cluster.state.nodes.get_mut(&node(1)).unwrap().availability = stack_model::Availability::Drain;
    assert_eq!(source(&cluster), None);
}

fn conflict(before: &Cluster, spec: StackSpec) -> Option<String> {
    let (mut after, stack) = (before.clone(), spec.name.clone());
    after.deploy(spec);
    copy_conflicts::find(&before.state, &after.state, &stack).map(|conflict| conflict.message)
}

#[test]
fn equal_services_with_different_copies_are_renamed_one_at_a_time() {
    let version = |names: [&str; 2], hosts: [Option<&str>; 2]| {
        let on = |host: Option<&str>| {
            host.iter().fold(mounting("db", &["x"]), |db, host| db.only_where("node.hostname", host))
        };
        shop([(names[0], on(hosts[0])), (names[1], on(hosts[1]))])
    };
    let pinned = [Some("node-1"), Some("node-2")];
    let cluster = deployed(version(["a", "b"], pinned));
    assert!(conflict(&cluster, version(["c", "d"], [None; 2])).unwrap().contains("shop/c and shop/d would share"));
    assert_eq!(conflict(&cluster, version(["c", "d"], pinned)), None);
    assert_eq!(conflict(&cluster, version(["a", "d"], [None; 2])), None);
}

#[test]
fn services_that_never_meet_cannot_begin_a_volume_of_one_replica() {
    let version = |host| {
        let mut spec = spec(&[(Shape::Pinned(1), false, &["x"]), (Shape::Pinned(host), false, &["x"])]);
        spec.volumes.get_mut("x").unwrap().per_replica = true;
        spec
    };
    assert!(conflict(&Cluster::of_nodes(3), version(2)).unwrap().contains("both need volume `shop_x.1`"));
    assert_eq!(conflict(&Cluster::of_nodes(3), version(1)), None);
    assert_eq!(conflict(&deployed(version(1)), version(2)), None);
}
