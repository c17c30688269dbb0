//! A restore repeats no job, and skips none that a deploy needs.

use std::collections::BTreeMap;

use stack_impact::assignment;
use stack_impact::restored::{FirstDeploy, is_unverified};
use stack_model::release::ReleaseOutcome;
use stack_model::{HostState, Phase, Report, StackSpec};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::release::ReleaseOptions;
use stack_planner::{Command, State};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{digest, key, service, stack};

use crate::releases::{deployed, end_newest, migrate, outcomes, release, roll_back, with_migration};

fn version(number: u32) -> StackSpec {
    with_migration(number, |web| web)
}

/// Returns the lost state, which the hosts still have.
pub(crate) fn restore(cluster: &mut Cluster, backup: &State) -> State {
    let lost = std::mem::replace(&mut cluster.state, backup.clone());
    recover_without_controllers(&mut cluster.state, cluster.now, None);
    cluster.state.restored_at = Some(cluster.now);
    cluster.pass(1);
    lost
}

pub(crate) fn report(cluster: &mut Cluster, lost: &State, hosts: &[u64]) {
    for node in hosts.iter().copied().map(node) {
        let assignment = assignment(lost, node);
        let status = |task: &stack_model::Task| stack_model::TaskStatus { exit_code: Some(0), ..task.status.clone() };
        let tasks = lost.tasks_on(node).map(|task| (task.id, status(task))).collect();
        let report = Report { node, generation: assignment.generation, tasks, inventory: None };
        cluster
            .must(Command::Reconcile { host: Box::new(HostState { assignment, services: BTreeMap::new(), report }) });
        cluster.decide();
    }
}

fn backed_up() -> (Cluster, State) {
    let mut cluster = Cluster::of_nodes(2);
    migrate(&mut cluster, version(0), Phase::Complete);
    let backup = cluster.state.clone();
    (cluster, backup)
}

#[test]
fn the_deploy_of_the_running_version_runs_no_job_whenever_the_hosts_report() {
    for (newest, result, is_undone) in
        [(2, Phase::Complete, false), (2, Phase::Complete, true), (2, Phase::Failed, true), (1, Phase::Complete, true)]
    {
        let (mut cluster, backup) = backed_up();
        (1..newest).for_each(|number| migrate(&mut cluster, version(number), Phase::Complete));
        migrate(&mut cluster, version(newest), result);
        if is_undone {
            roll_back(&mut cluster, false);
        }
        let lost = restore(&mut cluster, &backup);
        for (order, early) in [[1, 2], [2, 1]].into_iter().flat_map(|order| (0..=2).map(move |early| (order, early))) {
            let (mut cluster, case) = (cluster.clone(), format!("{newest} {result} {is_undone} {order:?} {early}"));
            report(&mut cluster, &lost, &order[..early]);
            cluster.deploy(version(newest - u32::from(is_undone)));
            cluster.decide();
            report(&mut cluster, &lost, &order[early..]);
            cluster.settle_over_time();
            assert!(cluster.active("app/migrate").is_empty(), "{case}");
            assert_eq!(outcomes(&cluster).last(), Some(&ReleaseOutcome::Succeeded), "{case}");
        }
    }
}

#[test]
fn the_deploy_of_any_other_version_runs_its_job() {
    let (mut cluster, backup) = backed_up();
    (1..=2).for_each(|number| migrate(&mut cluster, version(number), Phase::Complete));
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1, 2]);
    for number in [0, 1, 3] {
        let mut cluster = cluster.clone();
        cluster.deploy(version(number));
        cluster.decide();
        assert_eq!(cluster.active("app/migrate").len(), 1, "{number}");
    }
}

#[test]
fn a_job_that_is_still_running_goes_on_through_the_deploy_of_its_file() {
    let (mut cluster, backup) = backed_up();
    cluster.deploy(version(1));
    cluster.settle();
    let (running, lost) = (cluster.active("app/migrate")[0].id, restore(&mut cluster, &backup));
    report(&mut cluster, &lost, &[1, 2]);
    cluster.deploy(version(1));
    cluster.settle();
    assert_eq!(cluster.active("app/migrate")[0].id, running);
}

#[test]
fn a_job_that_ran_at_the_backup_and_was_renamed_later_waits_for_a_deploy() {
    let named = |name| stack("app", [(name, service("job").job(1, 0))]);
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(named("first"));
    cluster.settle();
    let backup = cluster.state.clone();
    end_newest(&mut cluster, "app/first", Phase::Complete);
    migrate(&mut cluster, named("migrate"), Phase::Complete);
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1]);
    assert!(cluster.active("app/first").is_empty() && cluster.service("app/first").stopped);
    for (name, runs) in [("migrate", 0), ("first", 1)] {
        let mut cluster = cluster.clone();
        cluster.deploy(named(name));
        cluster.decide();
        assert_eq!(cluster.active(&format!("app/{name}")).len(), runs, "{name}");
    }
}

#[test]
fn added_slots_keep_their_runs_and_only_a_forced_deploy_repeats_them() {
    let (mut cluster, backup) = backed_up();
    let wider = stack("app", [("migrate", service("migrate:1").job(2, 0))]);
    migrate(&mut cluster, wider.clone(), Phase::Complete);
    end_newest(&mut cluster, "app/migrate", Phase::Complete);
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1, 2]);
    let restart = cluster.apply(Command::Restart { services: [key("app/migrate")].into(), before: None });
    assert!(matches!(restart, Err(stack_planner::Rejected::NewerThanBackup { .. })), "{restart:?}");
    for (force, runs) in [(false, 0), (true, 2)] {
        let mut cluster = cluster.clone();
        release(&mut cluster, wider.clone(), None, ReleaseOptions { force, ..ReleaseOptions::default() }).unwrap();
        cluster.decide();
        assert_eq!(cluster.active("app/migrate").len(), runs, "{force}");
    }
}

#[test]
fn a_stack_of_jobs_alone_skips_only_its_newest_run() {
    let job = |number: u32| stack("app", [("migrate", service(&format!("migrate:{number}")).job(1, 0))]);
    let (mut cluster, backup) = backed_up();
    (1..=2).for_each(|number| migrate(&mut cluster, job(number), Phase::Complete));
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1, 2]);
    cluster.scale("app/web", 0);
    cluster.settle();
    for (number, runs) in [(1, 1), (2, 0)] {
        let mut cluster = cluster.clone();
        cluster.deploy(job(number));
        cluster.decide();
        assert_eq!(cluster.active("app/migrate").len(), runs, "{number}");
    }
}

#[test]
fn the_first_deploy_names_the_jobs_that_it_may_repeat_or_skip() {
    let warnings = |cluster: &Cluster, spec: StackSpec| {
        let (mut next, stack) = (cluster.clone(), &spec.name.clone());
        next.deploy(spec);
        assert!(is_unverified(&cluster.state, stack) && !is_unverified(&next.state, stack));
        let deploy = FirstDeploy { before: &cluster.state, after: &next.state, stack };
        deploy.jobs().concat() + &deploy.reverted().concat()
    };
    let (mut cluster, backup) = backed_up();
    (1..=2).for_each(|number| migrate(&mut cluster, version(number), Phase::Complete));
    roll_back(&mut cluster, false);
    let lost = restore(&mut cluster, &backup);
    assert!(warnings(&cluster, version(2)).contains("is skipped if"));

    let mut without_evidence = cluster.clone();
    report(&mut without_evidence, &backup, &[1, 2]);
    assert_eq!(warnings(&without_evidence, version(0)), "");
    assert!(warnings(&without_evidence, version(2)).contains("possibly for the second time"));

    report(&mut cluster, &lost, &[1, 2]);
    assert!(warnings(&cluster, version(1)).contains("does not run again"));
    assert_eq!(warnings(&cluster, version(2)) + &warnings(&cluster, version(3)), "");
    let outdated = warnings(&cluster, version(0));
    assert!(
        outdated.contains("runs again in an earlier version") && outdated.contains("app/web goes back"),
        "{outdated}"
    );
    let mut rebuilt = version(2);
    rebuilt.services.values_mut().for_each(|service| service.container.image.digest = Some(digest("rebuilt")));
    assert!(warnings(&cluster, rebuilt).contains("another digest"));
}

#[test]
fn a_rollback_after_the_backup_still_skips_a_job_that_ran_before_it() {
    let (mut cluster, _) = backed_up();
    migrate(&mut cluster, version(1), Phase::Complete);
    let backup = cluster.state.clone();
    roll_back(&mut cluster, false);
    let lost = restore(&mut cluster, &backup);
    for early in 0..=2 {
        let mut cluster = cluster.clone();
        report(&mut cluster, &lost, &[1, 2][..early]);
        cluster.deploy(version(0));
        cluster.decide();
        report(&mut cluster, &lost, &[1, 2][early..]);
        cluster.settle_over_time();
        assert!(cluster.active("app/migrate").is_empty(), "{early}");
        assert_eq!(outcomes(&cluster).last(), Some(&ReleaseOutcome::Succeeded), "{early}");
    }
}

#[test]
fn the_version_of_the_backup_never_starts_after_a_newer_migration() {
    let (mut cluster, backup) = backed_up();
    migrate(&mut cluster, version(1), Phase::Complete);
    cluster.scale("app/web", 0);
    cluster.settle_over_time();
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1, 2]);
    cluster.settle_over_time();
    assert!(cluster.active("app/web").is_empty());
    assert!(cluster.service("app/web").unplaced.as_ref().unwrap().reason.contains("app/migrate has run in a version"));
    for (number, tasks) in [(1, 2), (2, 0)] {
        let mut cluster = cluster.clone();
        cluster.deploy(version(number));
        cluster.settle();
        assert_eq!(cluster.active("app/web").len(), tasks, "{number}");
    }
}

#[test]
fn a_service_that_has_run_beside_a_newer_job_starts_again() {
    let (mut cluster, backup) = backed_up();
    let mut spec = version(1);
    spec.services.extend(version(0).services.into_iter().filter(|(name, _)| name.as_str() == "web"));
    migrate(&mut cluster, spec, Phase::Complete);
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1, 2]);
    (0..2).for_each(|_| end_newest(&mut cluster, "app/web", Phase::Failed));
    cluster.must(Command::Restart { services: [key("app/web")].into(), before: None });
    cluster.settle_over_time();
    assert_eq!(cluster.active("app/web").len(), 2);
}

#[test]
fn the_first_pre_start_step_of_a_service_keeps_its_version_of_the_backup_from_starting() {
    let mut cluster = deployed(2, stack("app", [("web", service("web:0").replicas(2))]));
    let (backup, mut spec) = (cluster.state.clone(), version(1));
    let (migrate, step) = (key("app/migrate").service, key("app/web-pre-start-1").service);
    let job = spec.services.remove(&migrate).unwrap();
    let web = spec.services.values_mut().next().unwrap();
    web.depends_on = [(step.clone(), web.depends_on[&migrate])].into();
    spec.services.insert(step, job);
    cluster.deploy(spec);
    end_newest(&mut cluster, "app/web-pre-start-1", Phase::Complete);
    cluster.settle_over_time();
    cluster.scale("app/web", 1);
    cluster.settle_over_time();
    let lost = restore(&mut cluster, &backup);
    report(&mut cluster, &lost, &[1, 2]);
    cluster.settle_over_time();
    assert!(cluster.all_run_image("app/web", "web:1"));
    assert!(cluster.unplaced("app/web").contains("web-pre-start-1 has run"));
}
