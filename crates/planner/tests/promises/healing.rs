//! Slots keep their stable version until a rollout reaches them, and canaries take nothing from it.

use stack_model::release::ReleaseOutcome::{Failed, RolledBack, Succeeded};
use stack_model::release::{ReleaseKind, RolloutAction};
use stack_model::{Availability, Phase, Readiness, StackSpec, Task};
use stack_planner::Command;
use stack_planner::release::ReleaseOptions;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{key, service, stack};

use crate::releases::{control, deployed, end_newest, migrate, outcomes, release, waiting, with_migration};

/// The images of the active tasks of `web`, by slot and age.
pub fn images(cluster: &Cluster) -> String {
    let tags =
        cluster.active("app/web").into_iter().map(|task| task.spec.container.image.reference.replace("web:", ""));
    tags.collect::<Vec<_>>().join(" ")
}

pub fn node_number(task: &Task) -> u64 {
    u64::try_from(task.node.bits()).unwrap()
}

fn web(version: &str) -> StackSpec {
    stack("app", [("web", service(&format!("web:{version}")).replicas(3).start_first())])
}

fn with_canary(version: &str) -> StackSpec {
    stack("app", [("web", service(&format!("web:{version}")).replicas(3).with(|spec| spec.canary = Some(1)))])
}

/// Loses the host of the first active task, drains that of the last one, and adds a replica.
fn lose_drain_and_scale(cluster: &mut Cluster) {
    let tasks = cluster.active("app/web");
    let (lost, drained) = (&tasks[0], tasks.iter().rfind(|task| task.node != tasks[0].node).unwrap());
    cluster.set_readiness(node_number(lost), Readiness::Down);
    cluster.set_availability(node_number(drained), Availability::Drain);
    let replicas = cluster.status("app/web").desired + 1;
    cluster.scale("app/web", replicas);
    cluster.settle_over_time();
    assert!(cluster.active("app/web").iter().all(|task| task.node != lost.node && task.node != drained.node));
    assert_eq!(cluster.ready("app/web"), replicas);
}

#[test]
fn after_a_failed_migration_the_old_version_heals_drains_and_scales() {
    let mut cluster = Cluster::of_nodes(4);
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
    lose_drain_and_scale(&mut cluster);
    assert_eq!((images(&cluster).as_str(), outcomes(&cluster)), ("1 1 1", vec![Succeeded, Failed]));
}

#[test]
fn after_a_failed_update_the_old_version_heals_drains_and_scales() {
    let mut cluster = deployed(4, web("1"));
    cluster.deploy(web("bad"));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    lose_drain_and_scale(&mut cluster);
    assert_eq!(images(&cluster), "1 1 1 1");
}

#[test]
fn a_crashing_successor_does_not_keep_a_lost_old_task_from_being_replaced() {
    let mut cluster = deployed(4, web("1"));
    cluster.deploy(web("bad"));
    cluster.decide();
    let tasks = cluster.active("app/web");
    cluster.say(tasks[1].id, |status| (status.phase, status.restarts) = (Phase::Running, 3));
    cluster.decide();
    cluster.set_readiness(node_number(&tasks[0]), Readiness::Down);
    cluster.decide();
    cluster.settle_over_time();
    assert_eq!((images(&cluster).as_str(), cluster.ready("app/web")), ("1 1 1", 3));
}

#[test]
fn a_slot_that_is_lost_ahead_of_the_rollout_returns_in_the_old_version() {
    let mut cluster = deployed(4, web("1"));
    cluster.deploy(web("2"));
    cluster.decide();
    cluster.set_readiness(node_number(&cluster.active("app/web")[3]), Readiness::Down);
    cluster.decide();
    assert_eq!(images(&cluster), "1 2 1 1");
    cluster.settle_over_time();
    assert_eq!(images(&cluster), "2 2 2");
}

#[test]
fn a_paused_rollout_keeps_the_version_of_each_slot() {
    let mut cluster = deployed(5, web("1"));
    cluster.deploy(web("2"));
    cluster.settle();
    control(&mut cluster, RolloutAction::Pause).unwrap();
    lose_drain_and_scale(&mut cluster);
    assert_eq!((images(&cluster).as_str(), waiting(&cluster).as_str()), ("2 1 1 1", "the rollout of web is paused"));
    control(&mut cluster, RolloutAction::Resume).unwrap();
    cluster.settle_over_time();
    assert_eq!((images(&cluster).as_str(), outcomes(&cluster)), ("2 2 2 2", vec![Succeeded; 2]));
}

#[test]
fn a_canary_is_an_extra_task_until_it_is_promoted() {
    let mut cluster = deployed(4, with_canary("1"));
    cluster.deploy(with_canary("2"));
    cluster.decide();
    let rejected = control(&mut cluster, RolloutAction::Promote).unwrap_err();
    assert_eq!(rejected.to_string(), "cannot promote the rollout of `app`: the canaries of web are not ready");
    cluster.settle_over_time();
    assert_eq!(images(&cluster), "1 2 1 1");
    assert_eq!(waiting(&cluster), "the canaries of web are ready and await promotion");
    control(&mut cluster, RolloutAction::Promote).unwrap();
    cluster.settle_over_time();
    assert_eq!((images(&cluster).as_str(), outcomes(&cluster)), ("2 2 2", vec![Succeeded; 2]));
}

#[test]
fn a_replaced_canary_stays_a_canary() {
    let mut cluster = deployed(5, with_canary("1"));
    cluster.deploy(with_canary("2"));
    cluster.settle_over_time();
    let canary = cluster.active("app/web").remove(1);
    cluster.set_readiness(node_number(&canary), Readiness::Down);
    cluster.settle_over_time();
    assert_eq!(images(&cluster), "1 2 1 1");
    assert_ne!(cluster.active("app/web")[1].node, canary.node);
}

#[test]
fn a_third_version_replaces_the_canary_and_no_stable_task() {
    let mut cluster = deployed(4, with_canary("1"));
    let stable = cluster.active("app/web");
    for version in ["2", "3"] {
        cluster.deploy(with_canary(version));
        cluster.settle_over_time();
    }
    assert_eq!(images(&cluster), "1 3 1 1");
    control(&mut cluster, RolloutAction::Abort).unwrap();
    cluster.settle_over_time();
    assert_eq!(cluster.active("app/web"), stable);
    assert_eq!(outcomes(&cluster)[2..], [RolledBack, Succeeded]);
}

#[test]
fn a_canary_that_restarts_is_stopped_and_fails_its_release() {
    let mut cluster = deployed(4, with_canary("1"));
    let stable = cluster.active("app/web");
    cluster.deploy(with_canary("bad"));
    cluster.settle_over_time();
    cluster.say(cluster.active("app/web")[1].id, |status| status.restarts = 1);
    cluster.settle_over_time();
    assert_eq!((cluster.active("app/web"), outcomes(&cluster)), (stable, vec![Succeeded, Failed]));
}

#[test]
fn a_rollback_to_a_version_that_now_crashes_costs_one_replica() {
    let stop_first = |version: &str| stack("app", [("web", service(&format!("web:{version}")).replicas(3))]);
    let mut cluster = deployed(4, stop_first("1"));
    cluster.deploy(stop_first("2"));
    cluster.settle_over_time();
    let options = ReleaseOptions { kind: ReleaseKind::Rollback, ..ReleaseOptions::default() };
    release(&mut cluster, stop_first("1"), None, options).unwrap();
    // Without a health check, a task is ready until it crashes.
    cluster.settle();
    assert_eq!(images(&cluster), "1 2 2");
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.set_readiness(node_number(&cluster.active("app/web")[0]), Readiness::Down);
    cluster.settle_over_time();
    assert_eq!((images(&cluster).as_str(), outcomes(&cluster)), ("2 2", vec![Succeeded, Succeeded, Failed]));
}

#[test]
fn a_restart_that_would_wait_for_an_operator_is_rejected() {
    let restart = |cluster: &mut Cluster, services: &[&str]| {
        let services = services.iter().map(|service| key(service)).collect();
        cluster.apply(Command::Restart { services, before: None }).map_err(|rejected| rejected.to_string())
    };
    let mut cluster = deployed(4, with_canary("1"));
    cluster.deploy(with_canary("2"));
    cluster.settle_over_time();
    assert!(restart(&mut cluster, &["app/web"]).unwrap_err().contains("`stack rollout promote app`"));
    control(&mut cluster, RolloutAction::Promote).unwrap();
    assert!(cluster.service("app/web").previous.is_some());

    let mut cluster = Cluster::of_nodes(4);
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
    assert!(restart(&mut cluster, &["app/web"]).unwrap_err().contains("`stack rollout resume app`"));
    restart(&mut cluster, &["app/migrate", "app/web"]).unwrap();
}

#[test]
fn a_held_task_of_a_superseded_release_does_not_leave_its_slot_empty() {
    let mut cluster = deployed(4, with_canary("1"));
    cluster.deploy(stack("app", [("web", service("web:2").replicas(3))]));
    cluster.decide();
    let tasks = cluster.active("app/web");
    let (old, held) = (tasks[0].id, tasks.iter().find(|task| task.held).unwrap().id);
    cluster.say(held, |status| status.prepared = true);
    cluster.decide();
    cluster.deploy(with_canary("3"));
    cluster.report_phase(old, Phase::Complete, "stopped");
    cluster.settle_over_time();
    assert_eq!((images(&cluster).as_str(), cluster.ready("app/web")), ("3 1 1 1", 3));
}
