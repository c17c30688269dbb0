//! Relative mounts pin their task from the first write on. Anonymous volumes keep it on its host during updates.

use stack_model::shipping::Shipment;
use stack_model::{Availability, Phase, Readiness, StackSpec, Task};
use stack_planner::volumes::copies;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, ship, stack};

use crate::copies::{holding, report};

fn site(version: &str) -> StackSpec {
    let mut spec = stack("shop", [("web", service("web").start_first())]);
    ship(&mut spec, "web", "html", version);
    spec
}

/// The cluster, the task of `web`, and the number of its node.
fn deployed(spec: StackSpec) -> (Cluster, Task, u64) {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(spec);
    cluster.settle_over_time();
    let task = cluster.active("shop/web").remove(0);
    let number = (1..=3).find(|number| node(*number) == task.node).unwrap();
    (cluster, task, number)
}

#[test]
fn before_its_first_write_a_task_stops_first_and_fails_over() {
    let (mut cluster, task, home) = deployed(site("1"));
    cluster.deploy(site("2"));
    cluster.decide();
    let both = cluster.active("shop/web");
    assert!(
        both.len() == 2 && both.iter().all(|new| new.held == (new.id != task.id) && new.node == task.node),
        "{both:?}"
    );
    cluster.settle_over_time();
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle();
    assert_ne!(cluster.active("shop/web")[0].node, task.node);
    assert!(cluster.state.volumes.is_empty());
}

#[test]
fn a_writer_waits_for_its_host() {
    let (mut cluster, task, home) = deployed(site("1"));
    cluster.say(task.id, |status| status.written_volumes = ["shop_html".to_owned(), "foreign".to_owned()].into());
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle();
    assert!(cluster.unplaced("shop/web").contains("volume `shop_html` is on"));
    assert_eq!(cluster.state.volumes.len(), 1, "a host speaks only for the volumes of its tasks");
}

#[test]
fn a_first_write_at_the_shutdown_keeps_a_drained_task_with_its_data() {
    let (mut cluster, task, home) = deployed(site("1"));
    cluster.set_availability(home, Availability::Drain);
    cluster.decide();
    assert!(cluster.active("shop/web").is_empty(), "the successor waits for the last report");
    cluster.say(task.id, |status| {
        status.phase = Phase::Complete;
        status.written_volumes = ["shop_html".to_owned()].into();
    });
    cluster.settle();
    assert!(cluster.state.volumes["shop_html"].moving().is_some(), "the drain moves it");
}

#[test]
fn a_data_directory_stays_bound_when_files_appear_on_the_client() {
    let mut missing = site("1");
    for service in missing.services.values_mut() {
        service.container.relative_mounts.get_mut("html").unwrap().files = Shipment::Missing;
    }
    let (mut cluster, _, home) = deployed(missing);
    cluster.deploy(site("2"));
    cluster.settle_over_time();
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle();
    assert!(cluster.unplaced("shop/web").contains("volume `shop_html` is on"));
}

#[test]
fn services_with_the_same_path_start_on_one_host() {
    let mut spec = stack("shop", [("web", service("web")), ("certbot", service("certbot"))]);
    ship(&mut spec, "web", "certs", "1");
    ship(&mut spec, "certbot", "certs", "1");
    let (cluster, task, _) = deployed(spec);
    assert_eq!(cluster.active("shop/certbot")[0].node, task.node);
}

#[test]
fn a_successor_with_an_anonymous_volume_waits_on_the_same_host() {
    let (mut cluster, task, _) = deployed(stack("shop", [("web", service("web").start_first())]));
    cluster.say(task.id, |status| {
        status.container = Some("c".to_owned());
        status.anonymous_volumes = ["/data".to_owned()].into();
    });
    cluster.deploy(stack("shop", [("web", service("web:2").start_first())]));
    cluster.decide();
    let heir = cluster.active("shop/web").into_iter().find(|new| new.id != task.id).unwrap();
    assert!(heir.held && heir.node == task.node, "{heir:?}");
}

#[test]
fn a_survivor_keeps_its_own_copy_after_another_replica_wrote_first() {
    let (mut cluster, first, _) = deployed(site("1"));
    cluster.scale("shop/web", 2);
    cluster.settle_over_time();
    let second = cluster.active("shop/web").into_iter().find(|task| task.node != first.node).unwrap();
    cluster.say(second.id, |status| status.written_volumes = ["shop_html".to_owned()].into());
    cluster.deploy(site("2"));
    cluster.settle_over_time();
    assert_eq!(cluster.active("shop/web")[0].node, first.node);
    assert_eq!(cluster.state.volumes["shop_html"].nodes().len(), 2);
}

#[test]
fn a_first_write_during_a_move_abandons_it_and_the_next_one_takes_both_volumes() {
    let mut spec = stack("shop", [("web", crate::sidecars::with_volume(service("web"), "rows"))]);
    spec.volumes.insert("rows".to_owned(), Default::default());
    ship(&mut spec, "web", "html", "1");
    let (mut cluster, task, home) = deployed(spec);
    let change = || stack_planner::volumes::moves::VolumeChange::Move { to: node(home % 3 + 1) };
    let begin = || stack_planner::Command::ChangeVolume { name: "shop_rows".to_owned(), change: change() };
    cluster.must(begin());
    cluster.say(task.id, |status| status.written_volumes = ["shop_html".to_owned()].into());
    let failed = cluster.state.volumes["shop_rows"].failed.clone().unwrap();
    assert!(failed.reason.contains("`shop_html`, which must move as well"), "{}", failed.reason);
    cluster.must(begin());
    assert!(cluster.state.volumes["shop_html"].moving().is_some());
}

#[test]
fn the_copy_of_a_lost_replica_is_kept_if_only_another_one_has_reported_a_write() {
    let (mut cluster, first, home) = deployed(site("1"));
    cluster.scale("shop/web", 2);
    cluster.settle_over_time();
    let second = cluster.active("shop/web").into_iter().find(|task| task.node != first.node).unwrap();
    cluster.say(second.id, |status| status.written_volumes = ["shop_html".to_owned()].into());
    report(&mut cluster, home, holding(1, "shop_html", 0));
    cluster.set_readiness(home, Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(Vec::from_iter(copies::stranded(&cluster.state).flat_map(|found| found.nodes)), [first.node]);
    assert_eq!(Vec::from_iter(stack_impact::host_volumes::only_on(&cluster.state, first.node)), ["shop_html"]);
}

#[test]
fn a_first_write_at_the_shutdown_follows_an_update_to_another_host() {
    for is_pinned in [true, false] {
        let (mut cluster, task, home) = deployed(site("1"));
        if is_pinned {
            let mut pinned =
                stack("shop", [("web", service("web").only_where("node.hostname", &format!("node-{}", home % 3 + 1)))]);
            ship(&mut pinned, "web", "html", "1");
            cluster.deploy(pinned);
        } else {
            cluster.set_availability(home, Availability::Pause);
            cluster.deploy(site("2"));
        }
        cluster.decide();
        assert!(cluster.active("shop/web").is_empty(), "the successor waits for the last report");
        cluster.say(task.id, |status| {
            status.phase = Phase::Complete;
            status.written_volumes = ["shop_html".to_owned()].into();
        });
        cluster.settle();
        assert!(cluster.state.volumes["shop_html"].moving().is_some(), "{}", cluster.unplaced("shop/web"));
    }
}
