//! A rollback avoids the versions of a scheduled job whose runs have only failed.

use stack_model::job::JobSchedule;
use stack_model::{Phase, StackSpec};
use stack_planner::Command;
use stack_planner::release::rollback::{Scope, warnings};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{key, service, stack};

use crate::releases::{app, end_newest};
use crate::rollbacks::{at_version_3, roll_back};

/// Deploys a version of `web` and of a job, and lets the runs of the job end like this.
fn deploy_and_run(cluster: &mut Cluster, (web, job): (u32, u32), ends: &[Phase]) {
    let schedule = JobSchedule { cron: "0 0 1 1 *".to_owned(), ..JobSchedule::default() };
    let job = service(&format!("report:{job}")).job(1, 0).with(|spec| spec.schedule = Some(schedule));
    cluster.deploy(stack("app", [("web", service(&format!("web:{web}"))), ("report", job)]));
    settle_release(cluster);
    for &end in ends {
        cluster.must(Command::RunJob { service: key("app/report") });
        end_newest(cluster, "app/report", end);
    }
}

fn settle_release(cluster: &mut Cluster) {
    for _ in 0..5 {
        cluster.settle();
        cluster.pass(10_000);
    }
}

#[test]
fn a_rollback_skips_a_scheduled_job_whose_runs_have_only_failed() {
    let report = key("app/report").service;
    let once_good: Vec<Phase> = [Phase::Complete].into_iter().chain([Phase::Failed; 30]).collect();
    let cases = [(&[Phase::Failed][..], "report:1"), (&[], "report:2"), (&once_good, "report:2")];
    for (scope, web) in [(Scope::Stack, "web:3"), (Scope::Service(&report), "web:4")] {
        for (ends, job) in cases {
            let mut cluster = Cluster::of_nodes(1);
            deploy_and_run(&mut cluster, (1, 1), &[Phase::Complete]);
            deploy_and_run(&mut cluster, (2, 2), &[]);
            deploy_and_run(&mut cluster, (3, 2), ends);
            deploy_and_run(&mut cluster, (4, 3), &[Phase::Failed; 25]);
            let before = app(&cluster).clone();
            assert!(roll_back(&mut cluster, scope));
            let warned = warnings::of(&before, &app(&cluster).spec).concat();
            assert_eq!(warned.contains("app/report does not return to revision"), job == "report:1", "{warned}");
            settle_release(&mut cluster);
            assert!(!roll_back(&mut cluster, scope));
            let images =
                ["app/web", "app/report"].map(|name| cluster.service(name).spec.container.image.reference.clone());
            assert_eq!(images, [web, job], "{scope:?} {ends:?}");
        }
    }
}

#[test]
fn a_scheduled_job_without_a_better_version_returns_with_a_warning() {
    for has_earlier_release in [false, true] {
        let mut cluster = if has_earlier_release { at_version_3() } else { Cluster::of_nodes(1) };
        deploy_and_run(&mut cluster, (4, 1), &[Phase::Failed]);
        deploy_and_run(&mut cluster, (5, 2), &[]);
        let before = app(&cluster).clone();
        assert!(roll_back(&mut cluster, Scope::Stack));
        assert_eq!(cluster.service("app/report").spec.container.image.reference, "report:1");
        let expected = "app/report returns to a version whose runs have only failed";
        assert_eq!(warnings::of(&before, &app(&cluster).spec), [expected]);
    }
}

#[test]
fn a_failed_job_stays_known_across_schedules_labels_and_a_redeploy() {
    let changes: [fn(&mut Cluster); 3] = [
        |cluster| edit_job(cluster, |job| job.schedule.iter_mut().for_each(|one| one.cron = "0 0 2 2 *".to_owned())),
        |cluster| edit_job(cluster, |job| drop(job.labels.insert("a".to_owned(), "b".to_owned()))),
        |cluster| {
            assert!(roll_back(cluster, Scope::Stack));
            settle_release(cluster);
            deploy_and_run(cluster, (1, 2), &[]);
        },
    ];
    for change in changes {
        let mut cluster = Cluster::of_nodes(1);
        deploy_and_run(&mut cluster, (1, 1), &[Phase::Complete]);
        deploy_and_run(&mut cluster, (1, 2), &[Phase::Failed]);
        change(&mut cluster);
        deploy_and_run(&mut cluster, (1, 3), &[Phase::Failed]);
        assert!(roll_back(&mut cluster, Scope::Stack));
        assert_eq!(cluster.service("app/report").spec.container.image.reference, "report:1");
    }
}

fn edit_job(cluster: &mut Cluster, change: fn(&mut stack_model::ServiceSpec)) {
    let mut spec = StackSpec::clone(&app(cluster).spec);
    change(spec.services.get_mut(&key("app/report").service).unwrap());
    cluster.deploy(spec);
    settle_release(cluster);
}
