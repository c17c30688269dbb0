//! The result of a job on one host counts, whatever happens to that host.

use stack_model::job::{JobSchedule, RunOutcome};
use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::release::RolloutAction;
use stack_model::{Availability, Phase, Readiness, StackSpec};
use stack_planner::Command;
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{key, service, stack};

use crate::releases::{control, roll_back};

const JOB: &str = "app/job";

/// Ends the tasks of the job on these nodes.
fn end(cluster: &mut Cluster, nodes: &[u64], phase: Phase) {
    cluster.settle();
    for task in cluster.active(JOB).iter().filter(|task| nodes.iter().any(|number| node(*number) == task.node)) {
        cluster.report_phase(task.id, phase, "ended");
    }
    cluster.settle_over_time();
}

fn set_away(cluster: &mut Cluster, is_drain: bool, is_away: bool) {
    if is_drain {
        cluster.set_availability(2, if is_away { Availability::Drain } else { Availability::Active });
    } else {
        cluster.set_readiness(2, if is_away { Readiness::Down } else { Readiness::Ready });
    }
}

#[test]
fn a_run_fails_unless_it_succeeded_on_a_host_that_it_loses() {
    let schedule = JobSchedule { cron: "0 3 * * *".to_owned(), ..JobSchedule::default() };
    let job = service("job").with(|spec| spec.schedule = Some(schedule));
    for (phase, lost, scaled) in [
        (Phase::Failed, RunOutcome::Failed, RunOutcome::Failed),
        (Phase::Running, RunOutcome::Failed, RunOutcome::Succeeded),
        (Phase::Complete, RunOutcome::Succeeded, RunOutcome::Succeeded),
    ] {
        for (is_drain, expected) in [(Some(true), lost), (Some(false), lost), (None, scaled)] {
            let mut cluster = Cluster::of_nodes(2);
            let job = if is_drain.is_some() { job.clone().global_job() } else { job.clone().job(2, 0) };
            cluster.deploy(stack("app", [("job", job)]));
            cluster.must(Command::RunJob { service: key(JOB) });
            cluster.settle();
            let mut tasks = cluster.active(JOB);
            tasks.sort_by_key(|task| task.slot);
            cluster.report_phase(tasks[1].id, phase, "ended");
            match is_drain {
                Some(is_drain) => set_away(&mut cluster, is_drain, true),
                None => drop(cluster.scale(JOB, 1)),
            }
            cluster.settle();
            cluster.report_phase(tasks[0].id, Phase::Complete, "ended");
            cluster.settle();
            let runs = cluster.service(JOB).runs.clone().unwrap();
            assert_eq!(runs.history[0].outcome, expected, "{phase} {is_drain:?}");
        }
    }
}

fn prepared(version: u32) -> StackSpec {
    let completed = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
    let web = service(&format!("web:{version}")).global();
    let web = web.with(|spec| spec.depends_on.extend([(key(JOB).service, completed)]));
    stack("app", [("job", service(&format!("job:{version}")).global_job()), ("web", web)])
}

fn first_version() -> Cluster {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(prepared(1));
    end(&mut cluster, &[1, 2], Phase::Complete);
    cluster
}

/// The nodes that have the second version.
fn updated(cluster: &Cluster) -> Vec<u64> {
    let tasks = cluster.active("app/web");
    let is_new =
        |number| tasks.iter().any(|task| task.node == node(number) && task.spec.container.image.reference == "web:2");
    (1..=2).filter(|number| is_new(*number)).collect()
}

#[test]
fn a_failure_holds_the_release_back_until_it_is_resumed_and_the_host_until_the_job_succeeds() {
    for is_drain in [true, false] {
        let mut cluster = first_version();
        cluster.deploy(prepared(2));
        end(&mut cluster, &[1], Phase::Complete);
        end(&mut cluster, &[2], Phase::Failed);
        set_away(&mut cluster, is_drain, true);
        cluster.settle_over_time();
        assert_eq!(updated(&cluster), [0; 0]);
        assert!(cluster.unplaced("app/web").contains("it has failed"));

        control(&mut cluster, RolloutAction::Resume).unwrap();
        end(&mut cluster, &[1], Phase::Complete);
        assert_eq!(updated(&cluster), [1]);
        set_away(&mut cluster, is_drain, false);
        cluster.settle_over_time();
        assert_eq!((updated(&cluster), cluster.ready("app/web")), (vec![1], if is_drain { 1 } else { 2 }));
        end(&mut cluster, &[2], Phase::Complete);
        assert_eq!(updated(&cluster), [1, 2]);
    }
}

#[test]
fn a_host_that_missed_the_release_keeps_the_old_version_if_the_job_fails_there() {
    let mut cluster = first_version();
    set_away(&mut cluster, false, true);
    cluster.deploy(prepared(2));
    end(&mut cluster, &[1], Phase::Complete);
    set_away(&mut cluster, false, false);
    end(&mut cluster, &[2], Phase::Failed);
    assert_eq!((updated(&cluster), cluster.ready("app/web")), (vec![1], 2));
    assert_eq!(cluster.unplaced("app/web"), "waiting for `job` to exit with code 0 on node-2, but it has failed");
}

#[test]
fn a_new_host_waits_for_a_job_that_a_rollback_has_skipped() {
    let mut cluster = first_version();
    cluster.deploy(prepared(2));
    end(&mut cluster, &[1, 2], Phase::Complete);
    roll_back(&mut cluster, false);
    cluster.join(3, 4_000, 8 * GIB);
    cluster.settle_over_time();
    assert_eq!((updated(&cluster), cluster.ready("app/web")), (vec![], 2));
    assert_eq!(cluster.unplaced("app/web"), "`job` has never completed on node-3: stack restart app/job");
    cluster.must(Command::Restart { services: [key(JOB)].into(), before: None });
    end(&mut cluster, &[1, 2, 3], Phase::Complete);
    assert_eq!(cluster.ready("app/web"), 3);
}
