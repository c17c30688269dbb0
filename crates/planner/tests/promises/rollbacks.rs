//! A rollback goes to the last good release, whatever was scaled or repeated, and a release is judged by its own time.

use stack_impact::rollback::with_late_evidence;
use stack_model::ingress::IngressRoute;
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::ReleaseOutcome::{Failed, InProgress, Succeeded};
use stack_model::release::{ReleaseKind, RolloutAction};
use stack_model::spec::FailureAction;
use stack_model::swarm::AS_SENT;
use stack_model::{Exit, Milliseconds, Phase, Readiness, StackSpec, TaskId};
use stack_planner::Command;
use stack_planner::alerts::AlertChange;
use stack_planner::release::ReleaseOptions;
use stack_planner::release::rollback::{Scope, warnings};
use stack_testkit::cluster::{Cluster, rollback_of};
use stack_testkit::specs::{key, service, stack};

use crate::releases::{app, control, deployed, end_newest, migrate, outcomes, release, with_migration};

fn version(image: &str) -> StackSpec {
    stack("app", [("web", service(image).start_first()), ("worker", service("worker"))])
}

pub(crate) fn at_version_3() -> Cluster {
    let mut cluster = deployed(1, version("web:1"));
    for image in ["web:2", "web:3"] {
        cluster.deploy(version(image));
        cluster.settle_over_time();
    }
    cluster
}

/// Returns whether it has started a release.
pub(crate) fn roll_back(cluster: &mut Cluster, scope: Scope<'_>) -> bool {
    let Some((target, spec)) = rollback_of(&with_late_evidence(&cluster.state, app(cluster)), scope) else {
        return false;
    };
    let options =
        ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), retry: true, ..Default::default() };
    let only = if let Scope::Service(name) = scope { Some(name.as_str()) } else { None };
    release(cluster, spec, only, options).unwrap().changed
}

pub(crate) fn running(cluster: &mut Cluster) -> Vec<String> {
    cluster.settle_over_time();
    cluster.active("app/web").iter().map(|task| task.spec.container.image.reference.clone()).collect()
}

#[test]
fn a_rollback_after_scaling_undoes_the_release_once_and_keeps_the_count() {
    let web = key("app/web").service;
    for (scope, scaled, expected) in [(Scope::Stack, 3, 3), (Scope::Service(&web), 3, 3), (Scope::Stack, 0, 1)] {
        let mut cluster = at_version_3();
        cluster.scale("app/web", scaled);
        assert!(roll_back(&mut cluster, scope));
        for repeated in [Scope::Stack, Scope::Service(&web), Scope::Stack] {
            assert!(!roll_back(&mut cluster, repeated));
            assert_eq!(running(&mut cluster), vec!["web:2"; expected]);
        }
    }
}

#[test]
fn an_abort_or_a_rollback_after_an_abort_or_an_atomic_failure_changes_nothing() {
    for atomic in [false, true] {
        let mut cluster = at_version_3();
        release(&mut cluster, version("web:bad"), None, ReleaseOptions { atomic, ..Default::default() }).unwrap();
        end_newest(&mut cluster, "app/web", Phase::Failed);
        assert_eq!(control(&mut cluster, RolloutAction::Abort).unwrap().changed, !atomic);
        for _ in 0..2 {
            assert!(
                !control(&mut cluster, RolloutAction::Abort).unwrap().changed && !roll_back(&mut cluster, Scope::Stack)
            );
            assert_eq!(running(&mut cluster), ["web:3"]);
        }
    }
}

#[test]
fn a_rollback_from_a_good_release_can_be_aborted_or_undone_after_its_failure() {
    for fails in [false, true] {
        let mut cluster = at_version_3();
        roll_back(&mut cluster, Scope::Stack);
        if fails {
            end_newest(&mut cluster, "app/web", Phase::Failed);
            assert!(roll_back(&mut cluster, Scope::Stack));
        } else {
            control(&mut cluster, RolloutAction::Abort).unwrap();
        }
        assert_eq!(running(&mut cluster), ["web:3"]);
    }
}

#[test]
fn a_scaled_failure_is_no_target_at_any_length_of_the_history() {
    let mut cluster = at_version_3();
    for attempt in 0..14 {
        cluster.deploy(version(&format!("web:bad{attempt}")));
        end_newest(&mut cluster, "app/web", Phase::Failed);
        if attempt == 0 {
            cluster.scale("app/web", 2);
        } else {
            assert_eq!(rollback_of(app(&cluster), Scope::Stack).unwrap().1, version("web:3"));
        }
    }
}

/// The container exits after `run` milliseconds, and is not ready yet after its restart.
fn restart_after(cluster: &mut Cluster, task: TaskId, run: u64) {
    cluster.pass(run);
    let time = cluster.now;
    cluster.say(task, |status| {
        status.exits.push(Exit {
            started_at: time - Milliseconds(run),
            time,
            code: 1,
            out_of_memory: false,
            reason: String::new(),
        });
        status.exits.drain(..status.exits.len().saturating_sub(Exit::MAX_KEPT));
        (status.restarts, status.ready) = (status.restarts + 1, false);
    });
    cluster.pass(1);
    cluster.decide();
}

#[test]
fn only_restarts_during_a_release_fail_it() {
    let mut cluster = at_version_3();
    let worker = cluster.active("app/worker")[0].id;
    (0..3).for_each(|_| restart_after(&mut cluster, worker, 60_000));
    cluster.deploy(version("web:4"));
    for expected in [InProgress, InProgress, Failed] {
        restart_after(&mut cluster, worker, 60_000);
        assert_eq!(outcomes(&cluster).last(), Some(&expected));
    }
}

#[test]
fn a_restart_fails_an_update_only_within_monitor() {
    for (run, succeeds) in [(1_000, false), (12_000, true)] {
        let web =
            |image| service(image).replicas(2).monitor(2_000).update_delay(25_000).on_failure(FailureAction::Rollback);
        let mut cluster = deployed(1, stack("app", [("web", web("web:1"))]));
        cluster.deploy(stack("app", [("web", web("web:2"))]));
        cluster.settle();
        let new = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap().id;
        restart_after(&mut cluster, new, run);
        // The restart is counted late.
        cluster.say(new, |status| (status.ready, status.restarts) = (true, 0));
        cluster.say(new, |status| status.restarts = 1);
        cluster.settle_over_time();
        assert_eq!(outcomes(&cluster).last() == Some(&Succeeded), succeeds);
    }
}

#[test]
fn the_rollback_of_one_service_does_not_take_the_stack_back_as_far() {
    for (releases, expected) in [(1, Some(version("web:3"))), (3, None)] {
        let mut cluster = at_version_3();
        for number in 0..releases {
            cluster.deploy(stack("app", [("web", service("web:4")), ("worker", service(&format!("worker:{number}")))]));
            cluster.settle_over_time();
        }
        roll_back(&mut cluster, Scope::Service(&key("app/web").service));
        assert_eq!(running(&mut cluster), ["web:3"]);
        assert_eq!(rollback_of(app(&cluster), Scope::Stack).map(|(_, spec)| spec), expected);
    }
}

#[test]
fn an_abort_or_a_rollback_completes_the_rollback_of_one_service_during_a_release() {
    for is_abort in [true, false] {
        let version = |number: u8| {
            let worker = service(&format!("worker:{number}")).with(|spec| spec.canary = Some(1));
            stack("app", [("web", service(&format!("web:{number}"))), ("worker", worker)])
        };
        let mut cluster = deployed(1, version(0));
        cluster.deploy(version(1));
        cluster.settle_over_time();
        control(&mut cluster, RolloutAction::Promote).unwrap();
        cluster.settle_over_time();
        cluster.deploy(version(2));
        cluster.settle_over_time();
        assert!(roll_back(&mut cluster, Scope::Service(&key("app/web").service)));
        for (is_first, is_abort) in [(true, is_abort), (false, is_abort), (false, false)] {
            let changed = if is_abort {
                control(&mut cluster, RolloutAction::Abort).unwrap().changed
            } else {
                roll_back(&mut cluster, Scope::Stack)
            };
            assert_eq!((changed, running(&mut cluster)), (is_first, vec!["web:1".to_owned()]));
            assert!(cluster.all_run_image("app/worker", "worker:1"));
        }
    }
}

#[test]
fn replicas_return_in_the_last_good_version_after_a_stop_or_a_scaling_to_0() {
    for (has_failed, is_stop) in [(true, true), (true, false), (false, true), (false, false)] {
        let version = |image| stack("app", [("web", service(image).replicas(2).with(|spec| spec.canary = Some(1)))]);
        let mut cluster = deployed(1, version("web:1"));
        cluster.deploy(version("web:2"));
        if has_failed {
            end_newest(&mut cluster, "app/web", Phase::Failed);
        }
        for count in [0, 2] {
            cluster.settle_over_time();
            if is_stop {
                cluster.must(Command::SetStopped {
                    services: [key("app/web")].into(),
                    stopped: count == 0,
                    temporary: false,
                });
            } else {
                cluster.scale("app/web", count);
            }
            let old = running(&mut cluster).into_iter().filter(|image| image == "web:1");
            assert_eq!(old.count(), count as usize, "failed: {has_failed}, stop: {is_stop}");
            assert!(count > 0 || cluster.status("app/web").converged);
        }
    }
}

#[test]
fn a_release_that_scales_to_0_needs_no_promotion() {
    let version =
        |image, count| stack("app", [("web", service(image).replicas(count).with(|spec| spec.canary = Some(1)))]);
    let mut cluster = deployed(1, version("web:1", 2));
    cluster.deploy(version("web:2", 0));
    cluster.settle_over_time();
    cluster.scale("app/web", 1);
    assert_eq!((outcomes(&cluster), running(&mut cluster)), (vec![Succeeded; 2], vec!["web:2".to_owned()]));
}

#[test]
fn a_new_version_of_a_global_service_is_not_judged_while_all_its_hosts_are_down() {
    let version = |web, worker| {
        stack("app", [("web", service(web).global().only_where("node.labels.web", "1")), ("worker", service(worker))])
    };
    let mut cluster = Cluster::of_nodes(2);
    cluster.label(2, "web", "1");
    cluster.deploy(version("web:1", "worker:1"));
    cluster.settle_over_time();
    cluster.set_readiness(2, Readiness::Down);
    for (web, expected) in [("web:1", Succeeded), ("web:2", InProgress)] {
        cluster.deploy(version(web, "worker:2"));
        cluster.settle_over_time();
        assert_eq!(outcomes(&cluster).last(), Some(&expected));
    }
    cluster.set_readiness(2, Readiness::Ready);
    assert_eq!((running(&mut cluster), outcomes(&cluster).pop()), (vec!["web:2".to_owned()], Some(Succeeded)));
}

#[test]
fn the_rollback_of_an_atomic_release_starts_nothing_that_a_user_has_stopped() {
    for is_stop in [true, false] {
        let mut cluster = at_version_3();
        release(&mut cluster, version("web:4"), None, ReleaseOptions { atomic: true, ..Default::default() }).unwrap();
        let set_running = |cluster: &mut Cluster, runs: bool| match is_stop {
            true => cluster.must(Command::SetStopped {
                services: [key("app/web")].into(),
                stopped: !runs,
                temporary: false,
            }),
            false => cluster.scale("app/web", runs.into()),
        };
        set_running(&mut cluster, false);
        cluster.decide();
        assert!(!control(&mut cluster, RolloutAction::Abort).unwrap().changed);
        assert_eq!((running(&mut cluster), outcomes(&cluster).pop()), (vec![], Some(Succeeded)), "stop: {is_stop}");
        set_running(&mut cluster, true);
        assert_eq!(running(&mut cluster), ["web:3"]);
    }
}

#[test]
fn a_release_that_leaves_a_global_service_without_a_host_fails_and_is_no_target() {
    let version = |image, label| stack("app", [("web", service(image).global().only_where("node.labels.role", label))]);
    let mut cluster = Cluster::of_nodes(1);
    cluster.label(1, "role", "web");
    for (image, label) in [("web:1", "web"), ("web:2", "wbe"), ("web:3", "wbe")] {
        cluster.deploy(version(image, label));
        cluster.settle_over_time();
    }
    assert_eq!(
        (outcomes(&cluster), running(&mut cluster)),
        (vec![Succeeded, Failed, Failed], vec!["web:1".to_owned()])
    );
    assert!(roll_back(&mut cluster, Scope::Stack));
    assert_eq!(running(&mut cluster), ["web:1"]);
}

#[test]
fn undoing_only_a_migration_does_not_start_the_version_that_waits_for_it() {
    let job = key("app/migrate").service;
    for (phase, scales) in
        [(Phase::Failed, false), (Phase::Failed, true), (Phase::Running, false), (Phase::Running, true)]
    {
        let mut cluster = Cluster::of_nodes(1);
        migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
        migrate(&mut cluster, with_migration(2, |web| web), phase);
        if scales {
            cluster.scale("app/migrate", 0);
        } else {
            let (target, spec) = rollback_of(app(&cluster), Scope::Service(&job)).unwrap();
            let options = ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), ..Default::default() };
            release(&mut cluster, spec, Some("migrate"), options).unwrap();
        }
        assert_eq!(running(&mut cluster), ["web:1"; 2], "{phase:?}, scales: {scales}");
        assert!(!outcomes(&cluster).contains(&InProgress));
        migrate(&mut cluster, with_migration(3, |web| web), Phase::Complete);
        assert_eq!(running(&mut cluster), ["web:3"; 2]);
    }
}

#[test]
fn the_automatic_rollback_of_a_dependency_keeps_its_dependents_in_their_version() {
    let version = |number: u32| {
        let healthy = Dependency { condition: DependencyCondition::Healthy, ..Dependency::default() };
        let web =
            service(&format!("web:{number}")).with(|spec| _ = spec.depends_on.insert(key("app/db").service, healthy));
        stack(
            "app",
            [("db", service(&format!("db:{number}")).start_first().on_failure(FailureAction::Rollback)), ("web", web)],
        )
    };
    let mut cluster = deployed(1, version(1));
    cluster.deploy(version(2));
    end_newest(&mut cluster, "app/db", Phase::Failed);
    assert_eq!(running(&mut cluster), ["web:1"]);
    cluster.must(Command::Restart { services: [key("app/db")].into(), before: None });
    assert_eq!(running(&mut cluster), ["web:1"]);
    let (target, spec) = rollback_of(app(&cluster), Scope::Service(&key("app/db").service)).unwrap();
    let options = ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), ..Default::default() };
    release(&mut cluster, spec, Some("db"), options).unwrap();
    assert_eq!(running(&mut cluster), ["web:1"]);
    cluster.deploy(version(2));
    assert_eq!((running(&mut cluster), outcomes(&cluster).pop()), (vec!["web:2".to_owned()], Some(Succeeded)));
}

#[test]
fn a_stateless_version_that_has_failed_does_not_return_after_a_stop() {
    let mut cluster = at_version_3();
    cluster.deploy(version("web:bad"));
    cluster.decide();
    let new = cluster.active("app/web").into_iter().max_by_key(|task| task.revision).unwrap().id;
    cluster.say(new, |status| (status.phase, status.restarts) = (Phase::Running, 1));
    cluster.decide();
    for stopped in [true, false] {
        cluster.must(Command::SetStopped { services: [key("app/web")].into(), stopped, temporary: false });
        cluster.settle_over_time();
    }
    assert_eq!(running(&mut cluster), ["web:3"]);
}

#[test]
fn a_rollback_does_not_return_to_the_maintenance_window_before_a_release() {
    let web = key("app/web").service;
    for scope in [Scope::Stack, Scope::Service(&web)] {
        let mut cluster = at_version_3();
        cluster.scale("app/web", 0);
        cluster.deploy(version("web:4"));
        cluster.settle_over_time();
        assert!(roll_back(&mut cluster, scope));
        assert_eq!(running(&mut cluster), ["web:3"]);
    }
}

#[test]
fn restarts_by_a_docker_client_are_no_versions() {
    let web = key("app/web").service;
    for (scope, restarts) in [(Scope::Stack, 1), (Scope::Service(&web), 1), (Scope::Stack, 12)] {
        let mut cluster = at_version_3();
        for counter in 0..restarts {
            let mut spec = version("web:3");
            spec.services.get_mut(&web).unwrap().labels.insert(AS_SENT.to_owned(), counter.to_string());
            let options = ReleaseOptions { kind: ReleaseKind::Edit, force: true, ..Default::default() };
            release(&mut cluster, spec, Some("web"), options).unwrap();
            cluster.settle_over_time();
        }
        assert!(roll_back(&mut cluster, scope));
        assert_eq!(running(&mut cluster), ["web:2"]);
    }
}

#[test]
fn what_has_succeeded_beside_a_failed_service_survives_the_rollback_of_a_later_release() {
    let with_db = |web, worker: u8| {
        let worker = service(&format!("worker:{worker}"));
        stack("app", [("web", service(web).start_first()), ("worker", worker), ("db", service("db"))])
    };
    for (how, releases) in [("atomic", 1), ("abort", 1), ("rollback", 1), ("atomic", 12), ("rollback", 12)] {
        let mut cluster = at_version_3();
        cluster.deploy(version("web:bad"));
        end_newest(&mut cluster, "app/web", Phase::Failed);
        let mut spec = version("web:bad");
        spec.services.insert(key("app/db").service, service("db").spec());
        let of_worker = (1..=releases).map(|number| (with_db("web:bad", number), "worker"));
        for (spec, only) in [(spec, "db")].into_iter().chain(of_worker) {
            release(&mut cluster, spec, Some(only), ReleaseOptions::default()).unwrap();
            cluster.settle_over_time();
        }
        let db = cluster.active("app/db")[0].id;
        let options = ReleaseOptions { atomic: how == "atomic", ..Default::default() };
        release(&mut cluster, with_db("web:worse", 99), None, options).unwrap();
        end_newest(&mut cluster, "app/web", Phase::Failed);
        assert!(how != "rollback" || roll_back(&mut cluster, Scope::Stack));
        assert_eq!(control(&mut cluster, RolloutAction::Abort).unwrap().changed, how == "abort", "{how}");
        for _ in 0..2 {
            assert!(!roll_back(&mut cluster, Scope::Stack), "{how}");
            assert_eq!(running(&mut cluster), ["web:3"]);
            assert_eq!((&*app(&cluster).spec, cluster.active("app/db")[0].id), (&with_db("web:3", releases), db));
        }
    }
}

#[test]
fn a_release_fails_if_the_migration_that_it_waits_for_is_removed() {
    let mut cluster = Cluster::of_nodes(1);
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    let mut spec = with_migration(2, |web| web);
    cluster.deploy(spec.clone());
    cluster.decide();
    spec.services.remove(&key("app/migrate").service);
    release(&mut cluster, spec, Some("migrate"), ReleaseOptions { kind: ReleaseKind::Edit, ..Default::default() })
        .unwrap();
    assert_eq!(running(&mut cluster), ["web:1"; 2]);
    assert_eq!(outcomes(&cluster).pop(), Some(Failed));
}

/// After version 1, `web` fails in the first of these releases, `only` succeeds in the second, and `web` fails again in an atomic one.
fn rolled_back_beside_a_failure(first: StackSpec, failed: StackSpec, (partial, only): (StackSpec, &str)) -> Cluster {
    let mut cluster = deployed(1, first);
    cluster.deploy(failed);
    end_newest(&mut cluster, "app/web", Phase::Failed);
    release(&mut cluster, partial.clone(), Some(only), ReleaseOptions::default()).unwrap();
    cluster.settle_over_time();
    assert_eq!(outcomes(&cluster), [Succeeded, Failed, Succeeded]);
    let mut worse = partial;
    worse.services.insert(key("app/web").service, service("web:worse").start_first().spec());
    release(&mut cluster, worse, None, ReleaseOptions { atomic: true, ..Default::default() }).unwrap();
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.settle_over_time();
    assert_eq!(outcomes(&cluster).pop(), Some(Succeeded));
    cluster
}

#[test]
fn a_service_that_became_ready_after_its_release_had_failed_is_not_rolled_back_later() {
    let with_db = |web, worker| {
        stack("app", [("web", service(web).start_first()), ("worker", service(worker)), ("db", service("db"))])
    };
    for (partial, only, expected) in [
        (with_db("web:2", "worker"), "web", with_db("web:2", "worker")),
        (with_db("web:bad", "worker:2"), "worker", with_db("web:1", "worker:2")),
    ] {
        let cluster = rolled_back_beside_a_failure(version("web:1"), with_db("web:bad", "worker"), (partial, only));
        assert_eq!(*app(&cluster).spec, expected);
    }
}

#[test]
fn a_failed_rename_is_undone_beside_a_later_success() {
    let named = |name, web, worker| stack("app", [(name, service(web).start_first()), ("worker", service(worker))]);
    let (failed, partial) = (named("web", "web:bad", "worker:1"), named("web", "web:bad", "worker:2"));
    let cluster = rolled_back_beside_a_failure(named("old", "web:1", "worker:1"), failed, (partial, "worker"));
    assert_eq!(*app(&cluster).spec, named("old", "web:1", "worker:2"));
}

#[test]
fn a_restored_service_leaves_its_former_port_to_the_one_that_works() {
    let moved = |web, worker| {
        stack("app", [("web", service(web).start_first()), ("worker", service(worker).publish(80, Some(8080)))])
    };
    let mut cluster = deployed(
        1,
        stack("app", [("web", service("web:1").start_first().publish(80, Some(8080))), ("worker", service("worker"))]),
    );
    // `web` is never placed, and a stop ends its release.
    let mut failed = moved("web:bad", "worker");
    failed.services.insert(key("app/web").service, service("web:bad").only_where("node.labels.no", "1").spec());
    cluster.deploy(failed.clone());
    cluster.must(Command::SetStopped { services: [key("app/web")].into(), stopped: true, temporary: false });
    cluster.settle_over_time();
    failed.services.insert(key("app/worker").service, service("worker:2").publish(80, Some(8080)).spec());
    release(&mut cluster, failed, Some("worker"), ReleaseOptions::default()).unwrap();
    cluster.settle_over_time();
    cluster.deploy(moved("web:3", "worker:3"));
    control(&mut cluster, RolloutAction::Abort).unwrap();
    assert_eq!(running(&mut cluster), ["web:1"]);
    assert_eq!(*app(&cluster).spec, moved("web:1", "worker:2"));
}

#[test]
fn a_rollback_after_that_of_a_partial_release_undoes_only_the_earlier_failure() {
    let both = |web, worker| stack("app", [("web", service(web).start_first()), ("worker", service(worker))]);
    let mut cluster = deployed(1, both("web:1", "worker:1"));
    cluster.deploy(both("web:bad", "worker:1"));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    for worker in ["worker:2", "worker:3"] {
        cluster.settle_over_time();
        release(&mut cluster, both("web:bad", worker), Some("worker"), ReleaseOptions::default()).unwrap();
    }
    control(&mut cluster, RolloutAction::Abort).unwrap();
    for is_first in [true, false] {
        cluster.settle_over_time();
        assert_eq!(roll_back(&mut cluster, Scope::Stack), is_first);
        assert_eq!(*app(&cluster).spec, both("web:1", "worker:2"));
    }
}

#[test]
fn a_release_whose_route_never_worked_is_no_target() {
    let routed =
        |image| stack("app", [("web", service(image).with(|spec| spec.ingress.push(IngressRoute::new("a.test", 80))))]);
    for (works_for, expected) in [(5_000, "web:1"), (60_000, "web:2")] {
        let mut cluster = deployed(1, routed("web:1"));
        cluster.deploy(routed("web:2"));
        cluster.settle_over_time();
        cluster.pass(works_for);
        cluster
            .must(Command::ChangeAlerts { change: AlertChange::RefusingUpstreams(["app/web:80".to_owned()].into()) });
        cluster.deploy(routed("web:3"));
        control(&mut cluster, RolloutAction::Abort).unwrap();
        assert_eq!(running(&mut cluster), [expected]);
    }
}

#[test]
fn an_atomic_release_is_rolled_back_if_its_route_stays_dead() {
    let routed = |image, port| {
        stack("app", [("web", service(image).with(|spec| spec.ingress.push(IngressRoute::new("a.test", port))))])
    };
    let probed = |cluster: &mut Cluster, refusing: &[&str]| {
        let change = AlertChange::RefusingUpstreams(refusing.iter().map(|&name| name.to_owned()).collect());
        cluster.pass(8_000);
        cluster.settle();
        cluster.must(Command::ChangeAlerts { change });
    };
    for (image, later, port) in [("web:2", &["app/web:81"][..], 80), ("web:1", &["app/web:81"], 80), ("web:2", &[], 81)]
    {
        let mut cluster = deployed(1, routed("web:1", 80));
        release(&mut cluster, routed(image, 81), None, ReleaseOptions { atomic: true, ..Default::default() }).unwrap();
        cluster.settle();
        probed(&mut cluster, &["app/web:81"]);
        probed(&mut cluster, later);
        cluster.settle_over_time();
        assert_eq!(cluster.service("app/web").spec.ingress[0].port, IngressRoute::new("a.test", port).port, "{image}");
        assert_eq!(outcomes(&cluster).last(), Some(&Succeeded));
    }
}

#[test]
fn a_release_without_replicas_is_no_target_once_its_first_tasks_have_failed() {
    let version = |image, count| stack("app", [("web", service(image).replicas(count))]);
    let mut cluster = deployed(1, version("web:1", 1));
    cluster.deploy(version("web:bad", 0));
    cluster.settle_over_time();
    cluster.scale("app/web", 1);
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.deploy(version("web:worse", 1));
    assert!(roll_back(&mut cluster, Scope::Stack));
    assert_eq!(running(&mut cluster), ["web:1"]);
}

#[test]
fn the_rollback_of_one_service_leaves_the_rest_of_its_release_to_be_undone() {
    let (web, bad) = (key("app/web").service, || service("web:bad").start_first());
    for failed in [stack("app", [("web", bad())]), stack("app", [("web", bad()), ("worker", service("worker:2"))])] {
        let mut cluster = at_version_3();
        cluster.deploy(failed);
        end_newest(&mut cluster, "app/web", Phase::Failed);
        cluster.settle_over_time();
        assert!(roll_back(&mut cluster, Scope::Service(&web)));
        cluster.settle_over_time();
        assert!(control(&mut cluster, RolloutAction::Abort).is_err() && roll_back(&mut cluster, Scope::Stack));
        assert_eq!(*app(&cluster).spec, version("web:3"));
    }
}

#[test]
fn an_undo_returns_to_a_failed_release_that_has_recovered() {
    let with_api = |image| stack("app", [("web", service(image).start_first()), ("api", service("api"))]);
    for (only, atomic) in [(None, false), (None, true), (Some("web"), true)] {
        let mut cluster = deployed(1, stack("app", [("web", service("web:1").start_first())]));
        cluster.deploy(with_api("web:2"));
        cluster.settle();
        let api = cluster.active("app/api")[0].id;
        cluster.say(api, |status| (status.ready, status.restarts) = (false, 3));
        cluster.decide();
        cluster.say(api, |status| status.ready = true);
        cluster.settle_over_time();
        cluster.pass(30_000);
        assert_eq!(outcomes(&cluster), [Succeeded, Failed]);
        release(&mut cluster, with_api("web:bad"), only, ReleaseOptions { atomic, ..Default::default() }).unwrap();
        end_newest(&mut cluster, "app/web", Phase::Failed);
        for _ in 0..2 {
            control(&mut cluster, RolloutAction::Abort).unwrap();
            assert_eq!(running(&mut cluster), ["web:2"], "{only:?} {atomic}");
            assert_eq!(cluster.active("app/api")[0].id, api);
        }
    }
}

#[test]
fn the_canaries_of_a_failed_release_are_promoted_only_after_a_resume() {
    let version = |image| stack("app", [("web", service(image).replicas(2).with(|spec| spec.canary = Some(1)))]);
    let mut cluster = deployed(1, version("web:1"));
    cluster.deploy(version("web:2"));
    cluster.settle_over_time();
    for stopped in [true, false] {
        cluster.must(Command::SetStopped { services: [key("app/web")].into(), stopped, temporary: false });
        cluster.settle_over_time();
    }
    assert!(cluster.all_run_image("app/web", "web:1") && cluster.active("app/web").len() == 2);
    assert!(control(&mut cluster, RolloutAction::Promote).unwrap_err().to_string().contains("rollout resume"));
    for action in [RolloutAction::Resume, RolloutAction::Promote] {
        control(&mut cluster, action).unwrap();
        cluster.settle_over_time();
    }
    assert!(cluster.all_run_image("app/web", "web:2") && outcomes(&cluster) == [Succeeded, Failed, Succeeded]);
}

#[test]
fn undoing_a_failed_migration_again_and_again_never_starts_the_version_that_waits_for_it() {
    let (job, mut cluster) = (key("app/migrate").service, Cluster::of_nodes(1));
    migrate(&mut cluster, with_migration(1, |web| web), Phase::Complete);
    // Beyond the length of the history.
    for round in 0..8 {
        migrate(&mut cluster, with_migration(2, |web| web), Phase::Failed);
        let (target, spec) = rollback_of(app(&cluster), Scope::Service(&job)).unwrap();
        let options = ReleaseOptions { kind: ReleaseKind::Rollback, target: Some(target), ..Default::default() };
        release(&mut cluster, spec, Some("migrate"), options).unwrap();
        cluster.settle_over_time();
        cluster.active("app/migrate").iter().for_each(|run| cluster.report_phase(run.id, Phase::Complete, ""));
        assert_eq!(running(&mut cluster), ["web:1"; 2], "round {round}");
    }
    migrate(&mut cluster, with_migration(2, |web| web), Phase::Complete);
    assert_eq!(running(&mut cluster), ["web:2"; 2]);
}

#[test]
fn a_rollback_does_not_return_to_a_scaling_to_0_that_a_release_has_inherited() {
    let version = |web, count, api| stack("app", [("web", service(web).replicas(count)), ("api", service(api))]);
    for step in ["abort", "other service", "edit", "declared"] {
        let mut cluster = deployed(1, version("web:1", 2, "api:1"));
        cluster.scale("app/web", 0);
        cluster.settle_over_time();
        let edit = ReleaseOptions { kind: ReleaseKind::Edit, ..Default::default() };
        match step {
            "abort" => {
                cluster.deploy(version("web:bad", 2, "api:1"));
                control(&mut cluster, RolloutAction::Abort).unwrap();
            }
            "other service" => {
                _ = release(&mut cluster, version("web:1", 0, "api:2"), Some("api"), Default::default()).unwrap()
            }
            "edit" => _ = release(&mut cluster, version("web:2", 0, "api:1"), Some("web"), edit).unwrap(),
            _ => _ = cluster.deploy(version("web:2", 0, "api:1")),
        }
        assert!(running(&mut cluster).is_empty(), "{step}");
        let expected = (step != "declared").then_some(2);
        assert_eq!(app(&cluster).count_before_scaling(u64::MAX, &key("app/web").service), expected, "{step}");
        cluster.deploy(version("web:3", 2, "api:3"));
        cluster.settle_over_time();
        assert!(roll_back(&mut cluster, Scope::Stack));
        assert_eq!(running(&mut cluster).len(), expected.unwrap_or(0) as usize, "{step}");
    }
}

#[test]
fn a_forced_update_after_a_scaling_is_no_version_to_return_to() {
    let web = key("app/web").service;
    for scope in [Scope::Stack, Scope::Service(&web)] {
        let mut cluster = at_version_3();
        cluster.scale("app/web", 2);
        let options = ReleaseOptions { kind: ReleaseKind::Edit, force: true, ..Default::default() };
        let spec = StackSpec::clone(&app(&cluster).spec);
        release(&mut cluster, spec, Some("web"), options).unwrap();
        cluster.settle_over_time();
        assert!(roll_back(&mut cluster, scope));
        assert_eq!(running(&mut cluster), ["web:2"; 2]);
    }
}

#[test]
fn a_version_that_has_only_succeeded_without_replicas_is_skipped_after_its_failure() {
    let (web, version) =
        (key("app/web").service, |image, count| stack("app", [("web", service(image).replicas(count))]));
    for (scope, atomic) in [Scope::Stack, Scope::Service(&web)].into_iter().flat_map(|one| [(one, false), (one, true)])
    {
        let mut cluster = deployed(1, version("web:1", 1));
        let good = app(&cluster).revision;
        cluster.deploy(version("web:bad", 0));
        cluster.settle_over_time();
        release(&mut cluster, version("web:bad", 1), None, ReleaseOptions { atomic, ..Default::default() }).unwrap();
        end_newest(&mut cluster, "app/web", Phase::Failed);
        cluster.settle_over_time();
        assert!(roll_back(&mut cluster, scope), "{scope:?} {atomic}");
        assert_eq!(running(&mut cluster), ["web:1"]);
        assert_eq!(app(&cluster).latest_release().unwrap().1.target, Some(good));
        assert!(!roll_back(&mut cluster, scope), "{scope:?} {atomic}");
    }
}

#[test]
fn a_version_that_has_never_had_replicas_does_not_get_those_of_a_scaling() {
    let (web, version) =
        (key("app/web").service, |image, count| stack("app", [("web", service(image).replicas(count))]));
    for (scope, is_rolled_back_first) in
        [Scope::Stack, Scope::Service(&web)].into_iter().flat_map(|one| [(one, false), (one, true)])
    {
        let mut cluster = deployed(1, version("web:1", 1));
        for image in ["web:bad", "web:worse"] {
            cluster.deploy(version(image, 0));
            cluster.settle_over_time();
        }
        if is_rolled_back_first {
            assert!(roll_back(&mut cluster, scope));
            cluster.settle_over_time();
        }
        cluster.scale("app/web", 1);
        end_newest(&mut cluster, "app/web", Phase::Failed);
        assert!(roll_back(&mut cluster, scope), "{scope:?} {is_rolled_back_first}");
        assert_eq!(running(&mut cluster), ["web:1"], "{scope:?} {is_rolled_back_first}");
        assert!(!roll_back(&mut cluster, scope), "{scope:?} {is_rolled_back_first}");
    }
}

#[test]
fn a_rollback_completes_that_of_one_service_by_a_docker_client() {
    let version = |web, api| stack("app", [("web", service(web)), ("api", service(api))]);
    let mut cluster = deployed(1, version("web:1", "api:1"));
    cluster.deploy(version("web:2", "api:2"));
    cluster.settle_over_time();
    let options = ReleaseOptions { kind: ReleaseKind::Rollback, ..Default::default() };
    release(&mut cluster, version("web:1", "api:2"), Some("web"), options).unwrap();
    cluster.settle_over_time();
    assert!(!roll_back(&mut cluster, Scope::Service(&key("app/web").service)));
    for is_first in [true, false] {
        assert_eq!(roll_back(&mut cluster, Scope::Stack), is_first);
        cluster.settle_over_time();
        assert_eq!(*app(&cluster).spec, version("web:1", "api:1"));
    }
}

#[test]
fn an_aborted_rollback_can_be_started_again() {
    let web = key("app/web").service;
    for scope in [Scope::Stack, Scope::Service(&web)] {
        let mut cluster = at_version_3();
        assert!(roll_back(&mut cluster, scope));
        control(&mut cluster, RolloutAction::Abort).unwrap();
        assert_eq!(running(&mut cluster), ["web:3"]);
        for is_first in [true, false] {
            assert_eq!(roll_back(&mut cluster, scope), is_first, "{scope:?}");
            assert_eq!(running(&mut cluster), ["web:2"]);
        }
    }
}

#[test]
fn a_scaling_that_an_undo_does_not_keep_is_named() {
    let moved = |name| stack("app", [(name, service("web:bad").at_most_per_node(5))]);
    let cases = [
        (version("web:bad"), "app/web", 3, None),
        (moved("web"), "app/web", 3, Some("app/web was scaled to 3, and returns to 1")),
        (moved("site"), "app/site", 3, Some("app/site was scaled to 3, and is removed")),
    ];
    for (bad, name, count, expected) in cases {
        let mut cluster = at_version_3();
        release(&mut cluster, bad, None, ReleaseOptions { atomic: true, ..Default::default() }).unwrap();
        cluster.scale(name, count);
        let (_, restored) = rollback_of(app(&cluster), Scope::Latest).unwrap();
        assert_eq!(warnings::of(app(&cluster), &restored), Vec::from_iter(expected));
        end_newest(&mut cluster, name, Phase::Failed);
        cluster.settle_over_time();
        let mut reasons = app(&cluster).versions.iter().filter_map(|version| version.release.as_ref()?.reason.as_ref());
        let reason = reasons.next_back().unwrap();
        assert_eq!(reason.split("; ").find(|part| part.contains("was scaled")), expected, "{reason}");
    }
}

#[test]
fn a_scaling_survives_the_undo_of_releases_that_have_only_carried_it() {
    let both = |web, worker| stack("app", [("web", service(web).start_first()), ("worker", service(worker))]);
    let mut cluster = deployed(1, both("web:1", "worker:1"));
    cluster.deploy(both("web:2", "worker:2"));
    cluster.settle_over_time();
    cluster.scale("app/web", 2);
    cluster.scale("app/worker", 3);
    for scope in [Scope::Service(&key("app/web").service), Scope::Stack] {
        assert!(roll_back(&mut cluster, scope));
        assert_eq!((running(&mut cluster), cluster.active("app/worker").len()), (vec!["web:1".to_owned(); 2], 3));
    }

    cluster.deploy(both("web:bad", "worker:1"));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.scale("app/web", 3);
    control(&mut cluster, RolloutAction::Resume).unwrap();
    control(&mut cluster, RolloutAction::Abort).unwrap();
    assert_eq!(running(&mut cluster), ["web:1"; 3]);
}
