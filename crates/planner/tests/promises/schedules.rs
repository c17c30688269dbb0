//! A scheduled job runs once for each due time, whatever happens to leaders and deploys.

use stack_model::job::RunOutcome::{Failed, Running, Skipped, Succeeded, TimedOut};
use stack_model::job::{Concurrency, JobSchedule, MissedFires, RunOutcome};
use stack_model::release::ReleaseOutcome;
use stack_model::{Availability, Milliseconds, Phase, StackSpec, Timestamp};
use stack_planner::Command;
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{key, service, stack};

use crate::releases::{end_newest, outcomes};
use crate::restored_jobs::{report, restore};

const JOB: &str = "app/report";
const MINUTE: u64 = 60_000;

fn spec(image: &str, schedule: JobSchedule) -> StackSpec {
    let schedule = JobSchedule { cron: "* * * * *".to_owned(), ..schedule };
    stack("app", [("report", service(image).job(1, 0).with(|spec| spec.schedule = Some(schedule)))])
}

/// A job that was deployed on a full minute.
fn scheduled(schedule: JobSchedule) -> Cluster {
    let mut cluster = Cluster::of_nodes(2);
    cluster.now = Timestamp(100 * MINUTE);
    cluster.deploy(spec("report:1", schedule));
    assert_eq!(cluster.settle().wake_at, Some(Timestamp(101 * MINUTE)));
    cluster
}

fn runs(cluster: &Cluster) -> Vec<RunOutcome> {
    cluster.service(JOB).runs.iter().flat_map(|runs| &runs.history).map(|run| run.outcome).collect()
}

fn after(cluster: &mut Cluster, milliseconds: u64) -> Vec<RunOutcome> {
    cluster.pass(milliseconds);
    cluster.settle();
    runs(cluster)
}

#[test]
fn a_deploy_neither_starts_nor_interrupts_a_run() {
    let mut cluster = scheduled(JobSchedule::default());
    assert_eq!((cluster.active(JOB).len(), outcomes(&cluster)), (0, vec![ReleaseOutcome::Succeeded]));
    assert_eq!(after(&mut cluster, MINUTE), [Running]);
    let task = cluster.active(JOB);
    cluster.deploy(spec("report:2", JobSchedule::default()));
    assert_eq!((after(&mut cluster, 1), cluster.active(JOB)), (vec![Running], task));
    end_newest(&mut cluster, JOB, Phase::Failed);
    assert_eq!(after(&mut cluster, MINUTE), [Failed, Running]);
    assert!(cluster.all_run_image(JOB, "report:2"));
}

#[test]
fn the_late_proposal_of_a_former_leader_starts_no_second_run() {
    let mut cluster = scheduled(JobSchedule::default());
    cluster.pass(MINUTE);
    let late = cluster.plan();
    end_newest(&mut cluster, JOB, Phase::Complete);
    assert_eq!(cluster.must(Command::Commit { plan: late }).skipped, 1);
    assert_eq!(after(&mut cluster, 1), [Succeeded]);
}

#[test]
fn any_number_of_missed_times_is_made_up_for_at_most_once() {
    for (missed_fires, expected) in [(MissedFires::One, Running), (MissedFires::Skip, Skipped)] {
        let mut cluster = scheduled(JobSchedule { missed_fires, ..JobSchedule::default() });
        assert_eq!(after(&mut cluster, 500_000 * MINUTE + 45_000), [expected]);
        assert_eq!(after(&mut cluster, 15_000).len(), 2, "the schedule goes on");
    }
}

#[test]
fn a_run_that_is_due_during_another_is_skipped_or_queued() {
    for (concurrency, expected) in
        [(Concurrency::Forbid, &[Succeeded, Skipped, Skipped][..]), (Concurrency::Queue, &[Succeeded, Running])]
    {
        let mut cluster = scheduled(JobSchedule { concurrency, ..JobSchedule::default() });
        (0..3).for_each(|_| drop(after(&mut cluster, MINUTE)));
        end_newest(&mut cluster, JOB, Phase::Complete);
        assert_eq!(runs(&cluster), expected);
    }
}

#[test]
fn a_manual_run_is_stopped_after_the_timeout() {
    let mut cluster = scheduled(JobSchedule { timeout: Some(Milliseconds(5_000)), ..JobSchedule::default() });
    let run = || Command::RunJob { service: key(JOB) };
    let id = cluster.must(run()).revision;
    assert_eq!(cluster.apply(run()).unwrap_err().to_string(), format!("cannot run `{JOB}`: run {id} is still active"));
    assert_eq!((after(&mut cluster, 4_999), cluster.active(JOB).len()), (vec![Running], 1));
    assert_eq!((after(&mut cluster, 1), cluster.active(JOB).len()), (vec![TimedOut], 0));
}

#[test]
fn no_run_of_a_job_without_replicas_succeeds() {
    let mut cluster = scheduled(JobSchedule::default());
    assert_eq!(after(&mut cluster, MINUTE), [Running]);
    cluster.must(Command::Scale { replicas: [(key(JOB), 0)].into() });
    assert_eq!(after(&mut cluster, 1), [Failed]);
    assert_eq!(after(&mut cluster, MINUTE), [Failed, Skipped]);
    cluster.must(Command::RunJob { service: key(JOB) });
    assert_eq!(after(&mut cluster, 1), [Failed, Skipped, Failed]);
}

#[test]
fn a_restore_neither_interrupts_nor_repeats_nor_forgets_the_last_run() {
    let ends = [(None, Running), (Some(Phase::Complete), Succeeded), (Some(Phase::Failed), Failed)];
    let cases = ends.into_iter().flat_map(|end| [(end, false), (end, true)]);
    for (((end, outcome), runs_at_backup), hosts) in cases.flat_map(|case| [(case, [1, 2]), (case, [2, 1])]) {
        let case = format!("{end:?} {runs_at_backup} {hosts:?}");
        let mut cluster = scheduled(JobSchedule::default());
        after(&mut cluster, MINUTE);
        let mut backup = cluster.state.clone();
        end_newest(&mut cluster, JOB, Phase::Complete);
        if !runs_at_backup {
            backup = cluster.state.clone();
        }
        // The later runs are on different hosts.
        for (earlier, paused) in [(Some(Phase::Complete), 1), (end, 2)] {
            cluster.set_availability(paused, Availability::Pause);
            after(&mut cluster, MINUTE);
            earlier.into_iter().for_each(|phase| end_newest(&mut cluster, JOB, phase));
            cluster.set_availability(paused, Availability::Active);
        }
        let ids = |cluster: &Cluster| Vec::from_iter(cluster.active(JOB).iter().map(|task| task.id));
        let running = ids(&cluster);
        let lost = restore(&mut cluster, &backup);
        cluster.decide();
        report(&mut cluster, &lost, &hosts);
        assert_eq!((after(&mut cluster, 1).pop(), ids(&cluster)), (Some(outcome), running), "{case}");
        let next = if outcome == Running { Skipped } else { Running };
        assert_eq!(after(&mut cluster, MINUTE).pop(), Some(next), "{case}");
    }
}
