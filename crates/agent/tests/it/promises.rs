//! The agent's guarantees, with one example each.

use stack_model::spec::{RestartCondition, RestartPolicy};
use stack_model::{Health, Milliseconds, Phase};
use stack_testkit::fake_host::Faults;
use stack_testkit::lone_agent::{LoneAgent, task};
use stack_testkit::specs::{Service, service};

fn web() -> Service {
    service("web")
}

fn policy(condition: RestartCondition) -> RestartPolicy {
    RestartPolicy { condition, delay: None, max_attempts: None, window: None }
}

fn running(spec: Service) -> LoneAgent {
    let mut agent = LoneAgent::default();
    agent.assign(1, spec);
    agent.settle();
    assert!(agent.runs(1));
    agent
}

#[test]
fn task_is_pulled_created_and_started() {
    let mut agent = LoneAgent::default();
    agent.assign(1, web());
    assert_eq!(agent.settle(), ["pull 1", "create 1", "start 1"]);
    let status = agent.says(1);
    assert_eq!((status.phase, status.ready, status.restarts), (Phase::Running, true, 0));
    assert_eq!(agent.sleeps(), None);
}

#[test]
fn a_start_changes_the_stored_state_once_and_survives_restarts_of_the_agent() {
    let mut agent = LoneAgent::default();
    agent.assign(1, web());
    let mut phases = Vec::new();
    for (steps, is_stored) in [(&["pull 1"][..], false), (&["create 1"], false), (&["start 1"], false), (&[], true)] {
        assert_eq!(agent.turn(), steps);
        agent.memory = agent.memory.durable();
        assert_eq!(!agent.memory.tasks.is_empty(), is_stored);
        phases.push(agent.says(1).phase);
    }
    assert_eq!(phases, [Phase::Preparing, Phase::Preparing, Phase::Starting, Phase::Running]);
}

#[test]
fn tasks_beyond_the_limit_of_open_files_wait_and_say_so() {
    let mut agent = LoneAgent::default();
    agent.host.open_files = Some(16);
    (1..=3).for_each(|number| agent.assign_of(&format!("app/web{number}"), number, web()));
    agent.settle();
    assert_eq!([1, 2, 3].map(|number| agent.runs(number)), [true, true, false]);
    assert!(agent.says(3).message.as_ref().is_some_and(|text| text.contains("16 files, enough for 2 tasks")));

    agent.assign_of("app/web1", 4, web());
    agent.settle();
    assert!(agent.runs(4) && !agent.runs(3), "a successor shares the room of its slot");

    agent.want.tasks.remove(&task(2));
    agent.settle();
    assert!(agent.runs(3));
}

#[test]
fn task_serves_after_its_post_start_commands_finish() {
    let mut agent = running(web().post_start(&["warm-up"]));
    assert!(agent.says(1).ready);
    // The agent restarted before the commands finished. They run again, and the task gets no traffic until then.
    let memory = agent.memory.tasks.entry(task(1)).or_default();
    memory.post_started = false;
    let begun = agent.turn();
    assert_eq!(begun, ["start 1"]);
    assert!(!agent.says(1).ready);
    agent.settle();
    assert!(agent.says(1).ready);
    assert_eq!(agent.says(1).restarts, 0);
}

#[test]
fn a_task_with_a_health_check_is_ready_when_it_is_healthy() {
    let mut agent = running(web().healthcheck());
    assert_eq!((agent.says(1).phase, agent.says(1).ready), (Phase::Running, false));
    agent.verdict(1, Health::Healthy);
    agent.settle();
    assert!(agent.says(1).ready);
}

#[test]
fn first_restart_is_immediate_and_later_ones_back_off() {
    let mut agent = running(web());
    let mut pauses = Vec::new();
    for _ in 0..6 {
        agent.end(1, 1);
        agent.settle();
        pauses.push(agent.sleeps().unwrap_or(0));
        agent.pass_time(agent.sleeps().unwrap_or(0));
        agent.settle();
        assert!(agent.runs(1));
    }
    assert_eq!(pauses, [0, 100, 200, 400, 800, 1600]);
    assert_eq!(agent.says(1).restarts, 6);
}

#[test]
fn container_is_restarted_immediately_after_a_long_run() {
    let mut agent = running(web());
    for _ in 0..4 {
        agent.end(1, 1);
        agent.settle();
        agent.pass_time(agent.sleeps().unwrap_or(0));
        agent.settle();
    }
    agent.pass_time(10_000);
    agent.end(1, 1);
    assert_eq!(agent.settle(), ["start 1"]);
}

#[test]
fn configured_restart_delay_is_respected() {
    let mut agent =
        running(web().restart(RestartPolicy { delay: Some(Milliseconds(700)), ..policy(RestartCondition::Any) }));
    agent.end(1, 1);
    agent.settle();
    assert_eq!((agent.runs(1), agent.sleeps()), (false, Some(700)));
    assert_eq!(agent.says(1).message.as_deref(), Some("ended with exit code 1; starting again after 700ms"));
}

#[test]
fn policy_never_does_not_restart() {
    for (code, phase) in [(0, Phase::Complete), (3, Phase::Failed)] {
        let mut agent = running(web().restart(policy(RestartCondition::None)));
        agent.end(1, code);
        assert_eq!(agent.settle(), [""; 0]);
        assert_eq!((agent.says(1).phase, agent.says(1).exit_code), (phase, Some(code)));
        assert_eq!(agent.sleeps(), None);
    }
}

#[test]
fn policy_on_failure_does_not_restart_after_success() {
    let mut agent = running(web().restart(policy(RestartCondition::OnFailure)));
    agent.end(1, 1);
    assert_eq!(agent.settle(), ["start 1"]);
    agent.end(1, 0);
    assert_eq!(agent.settle(), [""; 0]);
    assert_eq!(agent.says(1).phase, Phase::Complete);
}

#[test]
fn attempts_are_limited() {
    let limited = RestartPolicy { max_attempts: Some(2), ..policy(RestartCondition::Any) };
    let mut agent = running(web().restart(limited));
    for _ in 0..3 {
        agent.end(1, 7);
        agent.settle();
        agent.pass_time(agent.sleeps().unwrap_or(0));
        agent.settle();
    }
    let status = agent.says(1);
    assert_eq!((status.phase, status.restarts), (Phase::Failed, 2));
    assert_eq!(status.message.as_deref(), Some("ended with exit code 7 after 2 restarts"));
    agent.restart();
    assert_eq!(agent.settle(), [""; 0], "also after the agent was restarted");
}

#[test]
fn attempts_are_counted_in_their_window() {
    let limited =
        RestartPolicy { max_attempts: Some(1), window: Some(Milliseconds(5_000)), ..policy(RestartCondition::Any) };
    let mut agent = running(web().restart(limited));
    for _ in 0..4 {
        agent.pass_time(20_000);
        agent.end(1, 7);
        assert_eq!(agent.settle(), ["start 1"]);
    }
    agent.end(1, 7);
    agent.settle();
    assert_eq!(agent.says(1).phase, Phase::Failed);
}

#[test]
fn unhealthy_container_is_stopped_and_restarted() {
    let mut agent = running(web().healthcheck().restart(policy(RestartCondition::OnFailure)));
    agent.verdict(1, Health::Unhealthy);
    assert_eq!(agent.settle(), ["stop 1", "start 1"]);
    assert_eq!(agent.says(1).restarts, 1);
    let reported = "stopped: its health check failed: the ledger is locked";
    assert_eq!(agent.says(1).last_end.as_deref(), Some(reported));
    agent.end(1, 3);
    agent.settle();
    agent.pass_time(agent.sleeps().unwrap_or(0));
    agent.settle();
    assert_eq!(agent.says(1).last_end.as_deref(), Some("ended with exit code 3"));
}

#[test]
fn vanished_container_is_recreated() {
    let mut agent = running(web());
    agent.host = Default::default();
    agent.settle();
    assert!(agent.runs(1));
}

#[test]
fn nothing_starts_after_a_boot_until_a_controller_responds() {
    let mut agent = running(web());
    agent.host.lose_power(agent.now);
    agent.restart();
    agent.start_not_before = Some(agent.now + Milliseconds(5_000));
    assert_eq!(agent.settle(), [""; 0]);
    assert_eq!(agent.sleeps(), Some(5_000));
    // The controller reports that the task has moved elsewhere.
    agent.start_not_before = None;
    agent.drop_task(1);
    assert_eq!(agent.settle(), ["remove 1"]);
}

#[test]
fn host_starts_its_stored_tasks_after_a_while_without_a_controller() {
    let mut agent = running(web());
    agent.host.lose_power(agent.now);
    agent.restart();
    agent.start_not_before = Some(agent.now + Milliseconds(5_000));
    agent.settle();
    agent.pass_time(5_000);
    assert_eq!(agent.settle(), ["start 1"]);
}

#[test]
fn unassigned_tasks_stop_before_new_ones_start() {
    let mut agent = running(web());
    agent.drop_task(1);
    agent.assign(2, web());
    assert_eq!(agent.turn(), ["stop 1", "pull 2"]);
    assert_eq!(agent.turn(), ["remove 1", "create 2"]);
}

#[test]
fn stopped_task_keeps_its_container_until_it_is_unassigned() {
    let mut agent = running(web());
    agent.stop(1);
    assert_eq!(agent.settle(), ["stop 1"]);
    assert_eq!(agent.says(1).phase, Phase::Complete);
    assert_eq!(agent.host.observe().containers.len(), 1);
    agent.drop_task(1);
    assert_eq!(agent.settle(), ["remove 1"]);
}

#[test]
fn task_waits_for_a_port_until_its_previous_owner_has_stopped() {
    let mut agent = LoneAgent::default();
    agent.assign(1, web().publish_on_host(80, 8080));
    agent.settle();
    agent.stop(1);
    agent.assign(2, web().publish_on_host(80, 8080));
    // Each takes one pass, so the stop has finished when the start is planned.
    let done = agent.settle();
    let at = |step: &str| done.iter().position(|done| done == step);
    assert!(at("stop 1") < at("start 2"), "{done:?}");
    assert!(agent.runs(2));
}

#[test]
fn tasks_of_one_service_do_not_wait_for_a_port_that_they_share() {
    let mut agent = LoneAgent::default();
    for number in [1, 2] {
        agent.assign(number, web().publish(80, Some(8080)));
    }
    agent.settle();
    agent.stop(1);
    agent.end(2, 1);
    assert_eq!(agent.turn(), ["stop 1", "start 2"]);
}

#[test]
fn a_task_of_another_service_waits_for_a_shared_port() {
    let mut agent = LoneAgent::default();
    agent.assign_of("app/old", 1, web().publish(80, Some(8080)));
    agent.settle();
    agent.assign_of("app/new", 2, web().publish(80, Some(8080)));
    agent.turn();
    agent.turn();
    agent.stop(1);
    assert_eq!(agent.turn(), ["stop 1"]);
    assert_eq!(agent.settle(), ["start 2"]);
}

#[test]
fn permanent_failure_is_rejected_and_not_retried() {
    let mut agent = LoneAgent::default();
    agent.assign(1, web().command(&["reject"]));
    agent.settle();
    let status = agent.says(1);
    assert_eq!(status.phase, Phase::Rejected);
    assert_eq!(status.message.as_deref(), Some("image `web` is for another processor"));
    agent.pass_time(1_000_000);
    assert_eq!(agent.settle(), [""; 0]);
}

#[test]
fn transient_failure_is_retried_with_backoff_and_reported() {
    let mut agent = LoneAgent::default();
    agent.host.problem = Faults { registry_is_down: true, ..Faults::default() };
    agent.assign(1, web());
    let mut pauses = Vec::new();
    for _ in 0..10 {
        agent.settle();
        pauses.push(agent.sleeps().expect("it tries again"));
        agent.pass_time(pauses[pauses.len() - 1]);
    }
    assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 12800, 15000, 15000]);
    let message = agent.says(1).message.unwrap_or_default();
    assert_eq!(message, "cannot pull `web`: the registry does not answer; trying again after 15s");
    agent.restart();
    agent.host.problem = Faults::default();
    assert_eq!(agent.settle(), ["pull 1", "create 1", "start 1"]);
    assert_eq!(agent.says(1).message, None);
}

#[test]
fn report_is_stable_while_nothing_happens() {
    let mut agent = LoneAgent::default();
    agent.assign(1, web().command(&["unpullable"]));
    agent.settle();
    let before = agent.says(1);
    agent.pass_time(50);
    agent.settle();
    assert_eq!(agent.says(1), before);
}

#[test]
fn a_task_that_ended_never_starts_again() {
    let mut agent = running(web().restart(policy(RestartCondition::None)));
    agent.end(1, 0);
    agent.settle();
    agent.host = Default::default();
    agent.restart();
    assert_eq!(agent.settle(), [""; 0]);
    assert_eq!(agent.says(1).phase, Phase::Complete);
}

#[test]
fn anonymous_volumes_are_handed_over_after_the_stop_and_before_the_removal() {
    let keeper = || web().command(&["serve", "keep"]);
    let mut agent = running(keeper());
    agent.drop_task(1);
    agent.assign(2, keeper());
    assert_eq!(agent.settle(), ["stop 1", "pull 2", "create 2", "remove 1", "start 2"]);
    agent.drop_task(2);
    assert_eq!(agent.settle(), ["stop 2", "remove 2"]);
}
