//! Jobs: each slot succeeds once for each version.

use stack_model::lifecycle::{Dependency, DependencyCondition};
use stack_model::{Availability, Phase, Readiness, Slot, StackSpec};
use stack_planner::Command;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{key, service, stack};

fn job(image: &str, completions: u32, at_once: u32) -> StackSpec {
    stack("app", [("job", service(image).job(completions, at_once))])
}

/// Completes the job's running tasks successfully, and returns how many there were.
fn succeed(cluster: &mut Cluster) -> usize {
    let tasks = cluster.active("app/job");
    for task in &tasks {
        cluster.report_phase(task.id, Phase::Complete, "");
    }
    tasks.len()
}

#[test]
fn each_slot_succeeds_once_and_stays_as_history() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(job("job:1", 3, 0));
    cluster.settle();
    assert_eq!(cluster.active("app/job").len(), 3, "all at once");
    let status = cluster.status("app/job");
    assert_eq!((status.desired, status.ready, status.completed, status.converged), (3, 3, 0, false));
    succeed(&mut cluster);
    cluster.settle_over_time();
    let status = cluster.status("app/job");
    assert_eq!((status.ready, status.completed, status.updated, status.converged), (0, 3, 3, true));
    assert_eq!(cluster.state.tasks_of(&key("app/job")).count(), 3, "the tasks are kept");
    assert!(!cluster.deploy(job("job:1", 3, 0)).changed, "the same version does not run again");
}

#[test]
fn concurrency_never_exceeds_the_limit() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(job("job:1", 5, 2));
    let mut rounds = Vec::new();
    while !cluster.status("app/job").converged {
        cluster.settle();
        rounds.push(succeed(&mut cluster));
    }
    assert_eq!(rounds, [2, 2, 1]);
}

#[test]
fn plans_of_two_leaders_neither_exceed_the_limit_nor_repeat_a_run() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(job("job:1", 2, 1));
    let (first, mut second) = (cluster.plan(), cluster.plan());
    for change in &mut second.changes {
        if let stack_planner::Change::StartTask { start } = change {
            start.id = stack_model::TaskId::from_bits(1 << 100);
        }
    }
    cluster.must(Command::Commit { plan: first });
    assert_eq!(cluster.must(Command::Commit { plan: second.clone() }).skipped, 1, "the slot is taken");
    let mut other_slot = second.clone();
    for change in &mut other_slot.changes {
        if let stack_planner::Change::StartTask { start } = change {
            start.slot = Slot::Replica(2);
        }
    }
    assert_eq!(cluster.must(Command::Commit { plan: other_slot }).skipped, 1, "one runs already");
    succeed(&mut cluster);
    assert_eq!(cluster.must(Command::Commit { plan: second }).skipped, 1, "the slot has succeeded");
}

#[test]
fn each_new_version_reruns_even_if_it_ran_before() {
    let mut cluster = Cluster::of_nodes(1);
    for image in ["job:1", "job:2", "job:1"] {
        cluster.deploy(job(image, 2, 0));
        assert!(!cluster.status("app/job").converged, "{image} has not run");
        cluster.settle();
        assert_eq!(succeed(&mut cluster), 2, "{image}");
        cluster.settle_over_time();
        assert!(cluster.status("app/job").converged);
    }
    cluster.must(Command::Restart { services: [key("app/job")].into(), before: None });
    cluster.settle();
    assert_eq!(succeed(&mut cluster), 2, "a restart runs it again");
}

#[test]
fn a_new_version_replaces_all_running_tasks_at_once() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(job("job:1", 4, 0));
    cluster.settle();
    cluster.deploy(job("job:2", 4, 0));
    cluster.decide();
    assert!(cluster.active("app/job").is_empty());
    cluster.settle();
    assert!(cluster.active("app/job").iter().all(|task| task.spec.container.image.reference == "job:2"));
    assert_eq!(cluster.active("app/job").len(), 4);
    assert!(cluster.service("app/job").rollout.update().is_none(), "there is no rollout that could be paused");
}

#[test]
fn an_unfinished_run_is_repeated_elsewhere_and_a_finished_one_is_not() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(job("job:1", 2, 0));
    cluster.settle();
    assert_eq!(cluster.spread("app/job"), [1, 1]);
    let (done, lost) = (cluster.active("app/job").remove(0), cluster.active("app/job").remove(1));
    cluster.report_phase(done.id, Phase::Complete, "");
    cluster.set_readiness(2, Readiness::Down);
    cluster.settle();
    let again = cluster.active("app/job");
    assert_eq!(again.iter().map(|task| (task.slot, task.node)).collect::<Vec<_>>(), [(lost.slot, node(1))]);
    succeed(&mut cluster);
    cluster.must(Command::RemoveNode { id: node(2), force: true });
    cluster.settle_over_time();
    assert!(cluster.status("app/job").converged);
}

#[test]
fn jobs_on_a_drained_node_move_to_other_nodes() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(job("job:1", 2, 0));
    cluster.settle();
    cluster.set_availability(1, Availability::Drain);
    cluster.settle();
    assert_eq!(cluster.spread("app/job"), [0, 2]);
}

#[test]
fn an_exhausted_restart_policy_fails_only_its_slot() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(job("job:1", 3, 1));
    cluster.settle();
    let first = cluster.active("app/job").remove(0);
    cluster.report_phase(first.id, Phase::Failed, "exit code 1");
    cluster.settle();
    assert_eq!(succeed(&mut cluster), 1);
    cluster.settle();
    assert_eq!(succeed(&mut cluster), 1);
    cluster.settle_over_time();
    let status = cluster.status("app/job");
    assert_eq!((status.completed, status.failed, status.converged), (2, 1, false));
}

#[test]
fn a_global_job_runs_once_on_each_node_also_on_new_ones() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(stack("app", [("job", service("job:1").global_job())]));
    cluster.settle();
    assert_eq!(cluster.spread("app/job"), [1, 1]);
    succeed(&mut cluster);
    cluster.settle_over_time();
    cluster.set_availability(1, Availability::Drain);
    cluster.settle_over_time();
    cluster.set_availability(1, Availability::Active);
    cluster.settle_over_time();
    assert!(cluster.active("app/job").is_empty(), "it does not run again after a drain");
    cluster.join(3, 4_000, 8 << 30);
    cluster.settle();
    assert_eq!(cluster.spread("app/job"), [0, 0, 1]);
}

#[test]
fn dependents_wait_for_each_new_version_of_a_job() {
    let app = |version: &str| {
        let mut spec = stack("app", [("job", service(version).job(2, 1)), ("web", service(version))]);
        let web = spec.services.get_mut(&"web".parse().unwrap()).unwrap();
        let completed = Dependency { condition: DependencyCondition::Completed, ..Dependency::default() };
        web.depends_on.insert("job".parse().unwrap(), completed);
        spec
    };
    let mut cluster = Cluster::of_nodes(1);
    for version in ["v:1", "v:2", "v:1"] {
        cluster.deploy(app(version));
        for _ in 0..2 {
            cluster.settle();
            assert!(!cluster.all_run_image("app/web", version), "{version} waits for the job");
            succeed(&mut cluster);
        }
        cluster.settle_over_time();
        assert!(cluster.all_run_image("app/web", version), "{version}");
    }
}

#[test]
fn tasks_of_the_previous_version_count_until_they_stop() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(stack("app", [("job", service("web:1").replicas(4))]));
    cluster.settle();
    let first = cluster.active("app/job").remove(0);
    cluster.report_phase(first.id, Phase::Complete, "");
    cluster.deploy(job("job:1", 1, 2));
    cluster.decide();
    assert!(cluster.active("app/job").is_empty(), "three others are still ending");
    cluster.settle();
    assert_eq!(succeed(&mut cluster), 1);
    cluster.settle_over_time();
    assert!(cluster.status("app/job").converged);
}
