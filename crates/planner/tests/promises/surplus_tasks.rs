//! A release with fewer replicas or another name keeps the old tasks until its version works.

use stack_model::lifecycle::Dependency;
use stack_model::release::ReleaseOutcome::{Failed, Succeeded};
use stack_model::release::RolloutAction;
use stack_model::spec::{FailureAction, Mount, MountSource};
use stack_model::{Phase, Readiness};
use stack_planner::release::rollback::Scope;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{key, service, stack};

use crate::releases::{control, deployed, end_newest, migrate, outcomes, with_migration};
use crate::rollbacks::{roll_back, running};

#[test]
fn the_lower_count_of_a_release_waits_for_its_migration_and_that_of_a_scaling_does_not() {
    let mut cluster = Cluster::of_nodes(1);
    migrate(&mut cluster, with_migration(1, |web| web.replicas(4)), Phase::Complete);
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
    assert_eq!(running(&mut cluster), ["web:1"; 4]);
    cluster.scale("app/web", 3);
    assert_eq!(running(&mut cluster), ["web:1"; 3]);
}

#[test]
fn the_lower_count_of_a_release_waits_until_its_version_works() {
    let version = |image, count| stack("app", [("web", service(image).replicas(count))]);
    for (count, works) in [(2, false), (4, false), (4, true)] {
        let mut cluster = deployed(1, version("web:1", count));
        cluster.deploy(version("web:2", 1));
        if works {
            assert_eq!((running(&mut cluster), outcomes(&cluster)), (vec!["web:2".to_owned()], vec![Succeeded; 2]));
            continue;
        }
        crate::route_changes::settle_with_broken(&mut cluster, "web");
        let surplus = cluster.active("app/web").into_iter().filter(|task| task.slot > stack_model::Slot::Replica(1));
        assert_eq!((surplus.count(), outcomes(&cluster)), (count as usize - 1, vec![Succeeded, Failed]));
        assert!(roll_back(&mut cluster, Scope::Stack));
        assert_eq!(running(&mut cluster), vec!["web:1"; count as usize]);
    }
}

#[test]
fn surplus_tasks_do_not_keep_the_new_version_from_its_host() {
    let mut cluster = deployed(1, stack("app", [("web", service("web:1").replicas(3))]));
    let web = service("web:2").with(|spec| spec.placement.max_replicas_per_node = Some(1));
    cluster.deploy(stack("app", [("web", web)]));
    assert_eq!(running(&mut cluster), ["web:2"]);
}

#[test]
fn the_lower_count_of_a_release_waits_for_its_promotion() {
    let version =
        |image, count| stack("app", [("web", service(image).replicas(count).with(|spec| spec.canary = Some(1)))]);
    let mut cluster = deployed(1, version("web:1", 3));
    cluster.deploy(version("web:2", 1));
    assert_eq!(running(&mut cluster).iter().filter(|image| *image == "web:1").count(), 3);
    control(&mut cluster, RolloutAction::Promote).unwrap();
    assert_eq!(running(&mut cluster), ["web:2"]);
}

#[test]
fn the_automatic_rollback_of_a_service_undoes_the_lower_count_of_its_release_and_no_scaling() {
    let version = |image, count| {
        stack("app", [("web", service(image).replicas(count).start_first().on_failure(FailureAction::Rollback))])
    };
    for (scaled, expected) in [(None, 4), (Some(2), 2)] {
        let mut cluster = deployed(1, version("web:1", 4));
        cluster.deploy(version("web:bad", 1));
        scaled.into_iter().for_each(|count| _ = cluster.scale("app/web", count));
        end_newest(&mut cluster, "app/web", Phase::Failed);
        assert_eq!(running(&mut cluster), vec!["web:1"; expected]);
        cluster.scale("app/web", 1);
        assert_eq!(running(&mut cluster), ["web:1"]);
    }
}

#[test]
fn a_reservation_or_a_mount_does_not_end_the_old_tasks_before_a_lower_count_or_a_new_name_works() {
    let tmpfs: MountSource = serde_json::from_str(r#"{"tmpfs": {}}"#).unwrap();
    let mounts =
        [None, Some(Mount { target: "/d".to_owned(), read_only: false, source: tmpfs }), Some(read_only_path())];
    for (name, mount) in ["web", "site"].into_iter().flat_map(|name| mounts.iter().map(move |mount| (name, mount))) {
        let version = |name, image, count| {
            let web = service(image).replicas(count).reserve_memory(u64::from(mount.is_none()));
            stack("app", [(name, web.with(|spec| spec.container.mounts.extend(mount.clone())))])
        };
        let mut cluster = deployed(1, version("web", "web:1", 3));
        cluster.deploy(version(name, "web:2", 1));
        crate::route_changes::settle_with_broken(&mut cluster, name);
        let old = cluster.active("app/web").into_iter().filter(|task| task.spec.container.image.reference == "web:1");
        assert!(old.count() >= 2, "{name} {mount:?}");
    }
}

#[test]
fn the_lower_count_of_a_rollback_waits_until_its_version_works() {
    let version = |image, count| stack("app", [("web", service(image).replicas(count))]);
    let mut cluster = deployed(1, version("web:1", 1));
    cluster.deploy(version("web:2", 3));
    cluster.settle_over_time();
    assert!(roll_back(&mut cluster, Scope::Stack));
    crate::route_changes::settle_with_broken(&mut cluster, "web");
    let surplus = cluster.active("app/web").into_iter().filter(|task| task.slot > stack_model::Slot::Replica(1));
    assert_eq!((surplus.count(), outcomes(&cluster)), (2, vec![Succeeded, Succeeded, Failed]));
}

#[test]
fn the_surplus_tasks_of_a_failed_release_are_healed_and_yield_to_no_other_service() {
    let web = |image, count| {
        service(image).replicas(count).reserve_memory(1).with(|spec| spec.container.mounts.push(read_only_path()))
    };
    let mut cluster = deployed(2, stack("app", [("web", web("web:1", 2))]));
    let other = service("other").replicas(3).at_most_per_node(1);
    cluster.deploy(stack("app", [("web", web("web:bad", 1)), ("other", other)]));
    crate::route_changes::settle_with_broken(&mut cluster, "web");
    let surplus = |cluster: &Cluster| {
        cluster.active("app/web").into_iter().find(|task| task.slot == stack_model::Slot::Replica(2)).unwrap()
    };
    let host = surplus(&cluster).node;
    cluster.set_readiness(if host == stack_testkit::cluster::node(1) { 1 } else { 2 }, Readiness::Down);
    cluster.settle_over_time();
    let healed = surplus(&cluster);
    assert!(healed.node != host && healed.status.ready && healed.spec.container.image.reference == "web:1");
}

#[test]
fn a_release_of_only_a_lower_count_keeps_the_replicas_that_work() {
    let version = |count| stack("app", [("web", service("web:1").replicas(count))]);
    let mut cluster = deployed(1, version(3));
    let first = cluster.active("app/web").into_iter().find(|task| task.slot == stack_model::Slot::Replica(1)).unwrap();
    cluster.report_phase(first.id, Phase::Failed, "broken");
    cluster.deploy(version(1));
    crate::route_changes::settle_with_broken(&mut cluster, "web");
    assert_eq!(cluster.active("app/web").iter().filter(|task| task.status.ready).count(), 2);
}

fn read_only_path() -> Mount {
    let source = serde_json::from_str(r#"{"bind": {"path": "/srv/settings"}}"#).unwrap();
    Mount { target: "/d".to_owned(), read_only: true, source }
}

#[test]
fn surplus_tasks_stay_through_a_failed_rename() {
    let mut cluster = deployed(1, stack("app", [("web", service("web:1").replicas(3))]));
    for name in ["web", "site"] {
        cluster.deploy(stack("app", [(name, service("web:bad"))]));
        crate::route_changes::settle_with_broken(&mut cluster, name);
    }
    assert!(cluster.active("app/web").iter().filter(|task| task.status.ready).count() >= 2);
}

#[test]
fn only_as_many_surplus_tasks_stop_as_a_dependency_needs_room() {
    let mut cluster = Cluster::of_nodes(1);
    let third = cluster.state.nodes.values().next().unwrap().description.memory_bytes * 3 / 10;
    cluster.deploy(stack("app", [("web", service("web:1").replicas(3).reserve_memory(third))]));
    cluster.settle_over_time();
    let needs = Dependency::default();
    let web =
        service("web:bad").reserve_memory(third).with(|spec| _ = spec.depends_on.insert(key("app/db").service, needs));
    cluster.deploy(stack("app", [("web", web), ("db", service("db").reserve_memory(third))]));
    crate::route_changes::settle_with_broken(&mut cluster, "web");
    let surplus = cluster.active("app/web").into_iter().filter(|task| task.slot > stack_model::Slot::Replica(1));
    assert_eq!((surplus.count(), cluster.active("app/db").len()), (1, 1));
}

#[test]
fn a_rename_on_full_hosts_stops_only_the_replicas_that_it_needs_room_for() {
    let mut cluster = Cluster::of_nodes(1);
    let third = cluster.state.nodes.values().next().unwrap().description.memory_bytes * 3 / 10;
    cluster.deploy(stack("app", [("web", service("web:1").replicas(3).reserve_memory(third))]));
    cluster.settle_over_time();
    let mut good = cluster.clone();
    good.deploy(stack("app", [("site", service("web:2").replicas(3).reserve_memory(third))]));
    assert_eq!((running(&mut good).len(), good.active("app/site").len()), (0, 3));

    cluster.deploy(stack("app", [("site", service("web:bad").reserve_memory(third))]));
    crate::route_changes::settle_with_broken(&mut cluster, "site");
    assert_eq!(cluster.active("app/web").len(), 2);
    let warnings = stack_impact::handovers::of_scaling(&cluster.state, &[(key("app/site"), 0)].into());
    assert!(warnings.first().unwrap().starts_with("this also ends app/web,"), "{warnings:?}");
}
