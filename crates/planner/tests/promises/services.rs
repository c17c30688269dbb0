//! Planner guarantees, one example each.

use std::collections::BTreeMap;

use stack_model::spec::{FailureAction, Image, Mount, MountSource, PublishMode};
use stack_model::{Availability, DesiredState, Digest, Phase, Readiness, RegistryCredential, StackSpec};
use stack_planner::{Change, Command, Rejected, UpdateState};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::specs::{Service, digest, service, stack, stack_name};

fn app(web: Service) -> StackSpec {
    stack("app", [("web", web)])
}

fn running(nodes: u64, web: Service) -> Cluster {
    let mut cluster = Cluster::of_nodes(nodes);
    cluster.deploy(app(web));
    cluster.settle_over_time();
    cluster
}

fn version(number: u32) -> Service {
    service("web").command(&["serve", &format!("v{number}")])
}

// Images

#[test]
fn a_mounted_image_is_pinned_and_pulled_like_the_service_image() {
    let mounting = |digest: Option<Digest>| {
        version(1).with(move |spec| {
            let image = Image { reference: "registry.example/tools:1".to_owned(), digest };
            let source = MountSource::Image { image, subpath: None };
            spec.container.mounts.push(Mount { target: "/tools".to_owned(), read_only: false, source });
        })
    };
    let mut cluster = Cluster::of_nodes(1);
    let rejected = cluster.refused(app(mounting(None)));
    assert!(
        matches!(&rejected, Rejected::NoDigest { image, .. } if image == "registry.example/tools:1"),
        "{rejected:?}"
    );
    let credential = RegistryCredential { username: "teller".to_owned(), password: "open sesame".to_owned() };
    let registry = "registry.example".to_owned();
    cluster.must(Command::SetRegistryCredential { registry, credential: Some(credential) });
    cluster.deploy(app(mounting(Some(digest("tools")))));
    cluster.settle();
    let node = cluster.state.nodes.keys().next().copied().expect("a node");
    let reported = stack_impact::assignment(&cluster.state, node);
    assert_eq!(reported.registry_credentials.keys().collect::<Vec<_>>(), ["registry.example"]);
}

// Placement

#[test]
fn replicas_are_spread_over_the_nodes() {
    assert_eq!(running(3, version(1).replicas(3)).spread("app/web"), [1, 1, 1]);
    assert_eq!(running(3, version(1).replicas(5)).spread("app/web"), [2, 2, 1]);
}

#[test]
fn a_spread_preference_comes_before_the_number_of_tasks() {
    let mut cluster = Cluster::of_nodes(3);
    for (number, zone) in [(1, "a"), (2, "b"), (3, "b")] {
        cluster.label(number, "zone", zone);
    }
    cluster.deploy(app(version(1).replicas(4).with(|spec| spec.placement.spread.push("node.labels.zone".to_owned()))));
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [2, 1, 1], "as many in zone a as in zone b");
}

#[test]
fn a_global_service_has_one_task_on_every_node_also_on_one_that_joins_later() {
    let mut cluster = running(2, version(1).global());
    assert_eq!(cluster.spread("app/web"), [1, 1]);
    cluster.join(3, 4_000, 8 * GIB);
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [1, 1, 1]);
    cluster.set_availability(1, Availability::Drain);
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [0, 1, 1]);
}

#[test]
fn a_global_service_waits_for_a_node_that_is_down_without_counting_it() {
    let mut cluster = running(3, version(1).global());
    cluster.set_readiness(2, Readiness::Down);
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [1, 1, 1], "its task stays with the node");
    let status = cluster.status("app/web");
    assert_eq!((status.desired, status.ready, status.converged), (2, 2, true));
    cluster.set_readiness(2, Readiness::Ready);
    cluster.settle();
    assert_eq!(cluster.status("app/web").ready, 3);
}

#[test]
fn constraints_are_enforced_and_reported_when_unsatisfiable() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.label(2, "disk", "ssd");
    cluster.deploy(app(version(1).replicas(2).only_where("node.labels.disk", "ssd")));
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [0, 2, 0]);
    cluster.deploy(stack("other", [("db", service("db").only_where("node.labels.disk", "nvme"))]));
    cluster.settle();
    assert_eq!(cluster.unplaced("other/db"), "no node fits: 3 of 3 nodes do not match `node.labels.disk == nvme`");
    cluster.label(3, "disk", "nvme");
    cluster.settle();
    assert_eq!(cluster.spread("other/db"), [0, 0, 1]);
    assert_eq!(cluster.unplaced("other/db"), "");
}

#[test]
fn node_ip_constraints_match_subnets() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(app(version(1).replicas(2).only_where("node.ip", "10.0.0.2/31")));
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [0, 1, 1]);
    cluster.deploy(stack("other", [("db", service("db").only_where("node.ip", "10.0.0.1"))]));
    cluster.settle();
    assert_eq!(cluster.spread("other/db"), [1, 0, 0]);
}

#[test]
fn a_task_moves_when_its_node_no_longer_matches() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.label(1, "zone", "a");
    cluster.deploy(app(version(1).only_where("node.labels.zone", "a")));
    cluster.settle();
    cluster.label(2, "zone", "a");
    cluster.label(1, "zone", "b");
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [0, 1]);
}

#[test]
fn reservations_are_enforced_and_the_reason_counts_the_nodes() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.join(3, 4_000, GIB);
    cluster.deploy(app(version(1).replicas(3).reserve_memory(5 * GIB)));
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [1, 1, 0]);
    assert_eq!(cluster.unplaced("app/web"), "no node fits: 3 of 3 nodes lack 5.0 GiB of free memory");
    assert_eq!(cluster.service("app/web").unplaced.as_ref().map(|unplaced| unplaced.count), Some(1));
    cluster.deploy(stack("cpu", [("hog", service("hog").reserve_cpu(5_500))]));
    cluster.set_readiness(3, Readiness::Down);
    cluster.settle();
    assert_eq!(cluster.unplaced("cpu/hog"), "no node fits: 1 of 3 nodes is down, 2 of 3 nodes lack 5.5 free CPUs");
}

#[test]
fn a_host_port_is_used_once_per_node() {
    let cluster = running(2, version(1).replicas(3).publish_on_host(80, 8080));
    assert_eq!(cluster.spread("app/web"), [1, 1]);
    assert_eq!(cluster.unplaced("app/web"), "no node fits: 2 of 2 nodes have port 8080/tcp in use");
}

#[test]
fn tasks_with_an_ingress_port_can_share_a_node() {
    assert_eq!(running(1, version(1).replicas(3).publish(80, Some(8080))).spread("app/web"), [3]);
}

#[test]
fn no_node_gets_more_tasks_than_the_limit() {
    let cluster = running(2, version(1).replicas(5).at_most_per_node(2));
    assert_eq!(cluster.spread("app/web"), [2, 2]);
    assert_eq!(cluster.unplaced("app/web"), "no node fits: 2 of 2 nodes already run 2 of its tasks");
}

// Published ports

#[test]
fn two_stacks_cannot_publish_one_port() {
    let mut cluster = running(1, version(1).publish(80, Some(8080)));
    let before = cluster.state.clone();
    let rejected = cluster.refused(stack("other", [("web", service("web").publish(80, Some(8080)))]));
    assert_eq!(rejected.to_string(), "service `other/web`: port 8080/tcp is already published by `app/web`");
    assert_eq!((&before.services, &before.stacks), (&cluster.state.services, &cluster.state.stacks));
}

fn generated(cluster: &Cluster, service: &str) -> Vec<u16> {
    cluster.service(service).spec.ports.iter().filter_map(|port| port.published).collect()
}

#[test]
fn an_allocated_port_is_stable_across_deploys() {
    let mut cluster = running(1, version(1).publish(80, None).publish(443, None));
    assert_eq!(generated(&cluster, "app/web"), [30000, 30001]);
    let web = version(2).publish(443, None).publish(80, None);
    // Sorts before `web`, and has an explicit port that must not displace the one allocated to `web`.
    let first = service("first").publish(80, None).publish(81, Some(30002));
    cluster.deploy(stack("app", [("a", first), ("web", web), ("z", service("z").publish(80, None))]));
    assert_eq!(generated(&cluster, "app/web"), [30001, 30000]);
    assert_eq!(generated(&cluster, "app/a"), [30003, 30002]);
    assert_eq!(generated(&cluster, "app/z"), [30004]);
}

#[test]
fn one_port_of_a_range_is_allocated_and_kept() {
    let within = |name: &str| service(name).publish_within(80, 8000, 8001);
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(stack("app", [("a", within("a")), ("b", service("b").publish(80, Some(8000)))]));
    assert_eq!(generated(&cluster, "app/a"), [8001]);
    cluster.deploy(stack("app", [("a", within("a").replicas(2)), ("b", service("b").publish(80, Some(8000)))]));
    assert_eq!(generated(&cluster, "app/a"), [8001], "it is kept");
    let rejection = cluster.refused(stack("third", [("a", within("a"))])).to_string();
    assert_eq!(rejection, "service `third/a`: no free port from 8000 to 8001 for 80");
}

#[test]
fn an_explicit_port_is_not_allocated_to_another_service() {
    let mut cluster = Cluster::of_nodes(1);
    let drawn_first = service("a").publish(80, None);
    cluster.deploy(stack("app", [("a", drawn_first), ("b", service("b").publish(80, Some(30000)))]));
    assert_eq!(generated(&cluster, "app/a"), [30001]);
}

// Deploys

#[test]
fn an_unchanged_deploy_changes_nothing() {
    let spec = app(version(1).replicas(3).publish(80, None));
    let mut cluster = Cluster::of_nodes(3);
    let revision = cluster.deploy(spec.clone()).revision;
    cluster.settle_over_time();
    let before = cluster.state.clone();
    let applied = cluster.deploy(spec);
    assert!(!applied.changed);
    assert_eq!(applied.revision, revision, "the revision that made it so");
    assert!(cluster.plan().is_empty());
    assert_eq!((&before.services, &before.tasks), (&cluster.state.services, &cluster.state.tasks));
}

#[test]
fn a_deploy_that_expects_another_revision_is_refused() {
    let mut cluster = running(1, version(1));
    let spec = Box::new(app(version(2)));
    let rejected = cluster.apply(Command::PutStack { spec, expected_revision: Some(0), contents: Default::default() });
    assert!(matches!(rejected, Err(Rejected::Conflict { expected: 0, present: 4, .. })), "{rejected:?}");
}

#[test]
fn scaling_adds_and_removes_the_highest_slots_and_leaves_the_others_alone() {
    let mut cluster = running(2, version(1).replicas(2));
    let kept: Vec<_> = cluster.active("app/web").iter().map(|task| task.id).collect();
    cluster.scale("app/web", 5);
    cluster.settle();
    assert_eq!(cluster.active("app/web").len(), 5);
    cluster.scale("app/web", 2);
    cluster.settle();
    let left: Vec<_> = cluster.active("app/web").iter().map(|task| task.id).collect();
    assert_eq!(kept, left);
    assert_eq!(cluster.state.tasks.len(), 2, "the others are forgotten");
}

#[test]
fn a_removed_stack_stops_and_is_deleted() {
    let mut cluster = running(2, version(1).replicas(3));
    cluster.must(Command::RemoveStack { stack: stack_name("app") });
    cluster.decide();
    assert!(cluster.state.tasks.values().all(|task| task.desired == DesiredState::Stopped));
    assert!(!cluster.state.stacks.is_empty(), "it is there until its tasks have ended");
    cluster.settle();
    assert!(cluster.state.stacks.is_empty() && cluster.state.services.is_empty() && cluster.state.tasks.is_empty());
}

#[test]
fn a_removed_stack_is_deleted_even_if_a_node_is_down() {
    let mut cluster = running(2, version(1).replicas(2));
    cluster.set_readiness(2, Readiness::Down);
    cluster.must(Command::RemoveStack { stack: stack_name("app") });
    cluster.settle();
    assert!(cluster.state.stacks.is_empty() && cluster.state.tasks.is_empty());
}

// Nodes

#[test]
fn tasks_move_off_a_drained_node() {
    let mut cluster = running(3, version(1).replicas(3));
    cluster.set_availability(1, Availability::Drain);
    cluster.settle();
    assert_eq!(cluster.spread("app/web")[0], 0);
    assert_eq!(cluster.ready("app/web"), 3);
    cluster.set_availability(1, Availability::Active);
    assert!(cluster.plan().is_empty(), "nothing moves back by itself");
}

#[test]
fn a_drain_takes_down_only_one_replica_if_nothing_can_take_them() {
    let mut cluster = running(1, version(1).replicas(3));
    cluster.set_availability(1, Availability::Drain);
    cluster.settle();
    assert_eq!(cluster.active("app/web").len(), 2);
    assert_eq!(cluster.unplaced("app/web"), "no node fits: 1 of 1 node is drained");
}

#[test]
fn the_tasks_of_a_lost_node_run_elsewhere_and_stop_there_when_it_returns() {
    let mut cluster = running(3, version(1).replicas(3));
    let lost = cluster.active("app/web").into_iter().find(|task| task.node == node(3)).expect("one task on node 3");
    cluster.set_readiness(3, Readiness::Down);
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [2, 1, 0]);
    assert_eq!(cluster.state.tasks[&lost.id].status.phase, Phase::Lost);
    cluster.set_readiness(3, Readiness::Ready);
    let assigned = stack_impact::assignment(&cluster.state, node(3));
    assert_eq!(assigned.tasks[&lost.id].desired, DesiredState::Stopped);
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [2, 1, 0], "nothing moves back by itself");
}

#[test]
fn unmovable_tasks_stay_on_a_lost_node_but_do_not_count_as_ready() {
    let mut cluster = running(2, version(1).replicas(2).at_most_per_node(1));
    cluster.set_readiness(2, Readiness::Down);
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [1, 1], "it is given up only for something better");
    let status = cluster.status("app/web");
    assert_eq!((status.ready, status.converged), (1, false));
    assert_eq!(
        cluster.unplaced("app/web"),
        "no node fits: 1 of 2 nodes is down, 1 of 2 nodes already runs 1 of its tasks"
    );
    cluster.set_readiness(2, Readiness::Ready);
    cluster.settle();
    assert!(cluster.status("app/web").converged);
}

#[test]
fn a_node_in_use_is_removed_only_by_force() {
    let mut cluster = running(2, version(1).replicas(2));
    let refused = cluster.apply(Command::RemoveNode { id: node(2), force: false });
    assert_eq!(
        refused.map_err(|rejected| rejected.to_string()),
        Err("node `node-2` is up and has 1 tasks: drain it first, or use --force".to_owned())
    );
    cluster.must(Command::RemoveNode { id: node(2), force: true });
    cluster.settle();
    assert_eq!(cluster.spread("app/web"), [2]);
}

#[test]
fn the_history_of_a_slot_is_limited() {
    let mut cluster = running(1, version(1));
    for number in 2..12 {
        cluster.deploy(app(version(number)));
        cluster.settle_over_time();
    }
    assert_eq!(cluster.state.tasks.len(), 6, "one that runs and five that ran");
    assert!(cluster.all_run("app/web", "v11"));
}

#[test]
fn a_task_that_ended_by_its_policy_is_not_started_again() {
    let mut cluster = running(1, version(1));
    let task = cluster.active("app/web")[0].id;
    cluster.report_phase(task, Phase::Failed, "ended with exit code 1 after 3 restarts");
    let plan = cluster.decide();
    assert_eq!((cluster.active("app/web").len(), plan.wake_at), (0, None));
    assert_eq!(cluster.status("app/web").failed, 1);
    cluster.deploy(app(version(2)));
    cluster.settle();
    assert!(cluster.all_run("app/web", "v2"), "until its spec changes");
}

#[test]
fn a_rejected_task_is_tried_elsewhere_and_then_retried_with_backoff() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.deploy(app(version(1)));
    let mut pauses = Vec::new();
    let mut nodes = Vec::new();
    for _ in 0..8 {
        cluster.decide();
        let task = cluster.active("app/web")[0].clone();
        nodes.push(task.node);
        cluster.report_phase(task.id, Phase::Rejected, "image is for another processor");
        let rest = cluster.decide();
        let wake_at = rest.wake_at.expect("it asks to be woken");
        pauses.push(wake_at.since(cluster.now).0 / 1000);
        cluster.now = wake_at;
    }
    assert_eq!(nodes[..2], [node(1), node(2)], "the other node first");
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
}

// Rolling updates

/// Runs a successful update, and returns the minimum number of ready slots and the most tasks started in one round.
fn min_ready(cluster: &mut Cluster, service: &str) -> (u32, usize) {
    let (mut min, mut max) = (u32::MAX, 0);
    for _ in 0..200 {
        let plan = cluster.turn();
        let slots = plan.changes.iter().filter(|change| matches!(change, Change::StartTask { .. })).count();
        max = max.max(slots);
        min = min.min(cluster.ready(service));
        let quiet = !cluster.follow_assignments();
        min = min.min(cluster.ready(service));
        if plan.is_empty() && quiet {
            match plan.wake_at {
                Some(at) => cluster.now = at,
                None => break,
            }
        }
    }
    (min, max)
}

#[test]
fn stop_first_respects_the_parallelism() {
    for (parallelism, min) in [(1, 5), (2, 4), (0, 0)] {
        let mut cluster = running(3, version(1).replicas(6).parallelism(parallelism));
        cluster.deploy(app(version(2).replicas(6).parallelism(parallelism)));
        assert_eq!(min_ready(&mut cluster, "app/web").0, min, "parallelism {parallelism}");
        assert!(cluster.all_run("app/web", "v2"));
        assert_eq!(cluster.service("app/web").rollout.update(), None);
        assert!(cluster.status("app/web").converged);
    }
}

#[test]
fn start_first_never_reduces_the_ready_count() {
    let mut cluster = running(3, version(1).replicas(4).parallelism(2).start_first());
    cluster.deploy(app(version(2).replicas(4).parallelism(2).start_first()));
    let (min, max) = min_ready(&mut cluster, "app/web");
    assert_eq!((min, max), (4, 2));
    assert!(cluster.all_run("app/web", "v2"));
}

#[test]
fn the_next_batch_waits_for_the_delay() {
    let mut cluster = running(2, version(1).replicas(2).update_delay(5_000));
    cluster.deploy(app(version(2).replicas(2).update_delay(5_000)));
    let rest = cluster.settle();
    assert!(!cluster.all_run("app/web", "v2"));
    assert_eq!(rest.wake_at.map(|at| at.since(cluster.now).0), Some(5_000));
    cluster.pass(4_999);
    assert!(cluster.plan().is_empty());
    cluster.pass(1);
    cluster.settle();
    assert!(cluster.all_run("app/web", "v2"));
}

#[test]
fn the_next_batch_waits_until_the_new_task_is_healthy() {
    let mut cluster = running(2, version(1).replicas(2).healthcheck());
    cluster.deploy(app(version(2).replicas(2).healthcheck()));
    let version = cluster.service("app/web").version;
    let started = |cluster: &Cluster| {
        cluster.active("app/web").into_iter().find(|task| task.spec_version == version && !task.held)
    };
    while started(&cluster).is_none() {
        cluster.decide();
        assert!(started(&cluster).is_some() || cluster.follow_assignments(), "the first new task is never started");
    }
    let new = started(&cluster).expect("the first new task");
    cluster.say(new.id, |status| status.phase = Phase::Running);
    assert!(cluster.decide().is_empty(), "it runs, but is not healthy yet");
    assert_eq!(cluster.ready("app/web"), 1);
    cluster.say(new.id, |status| status.ready = true);
    let watched = cluster.service("app/web").spec.update.monitor;
    cluster.pass(watched.0);
    assert!(!cluster.plan().is_empty());
}

fn fail_update(action: FailureAction) -> Cluster {
    let spec = |number| version(number).replicas(3).on_failure(action);
    let mut cluster = running(3, spec(1));
    cluster.deploy(app(spec(2)));
    cluster.decide();
    cluster.follow_assignments();
    cluster.decide();
    let new = cluster.active("app/web").into_iter().find(|task| !task.status.ready);
    let Some(new) = new else { panic!("the first new task was not made") };
    cluster.report_phase(new.id, Phase::Failed, "ended with exit code 1");
    cluster.settle_over_time();
    cluster
}

#[test]
fn a_failed_update_pauses() {
    let mut cluster = fail_update(FailureAction::Pause);
    let update = cluster.service("app/web").rollout.update().expect("it is told");
    assert!(
        matches!(&update.state, UpdateState::Paused { reason } if reason.ends_with(": ended with exit code 1")),
        "{update:?}"
    );
    assert_eq!(cluster.ready("app/web"), 2, "what is left of the old version serves on");
    assert!(cluster.plan().is_empty());
    cluster.deploy(app(version(3).replicas(3)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v3"), "the next deploy goes on");
}

#[test]
fn a_paused_update_still_replaces_the_tasks_of_a_lost_node() {
    let mut cluster = fail_update(FailureAction::Pause);
    let lost = cluster.active("app/web")[0].node;
    cluster.must(Command::SetReadiness { nodes: BTreeMap::from([(lost, Readiness::Down)]) });
    cluster.settle();
    assert_eq!(cluster.ready("app/web"), 2);
}

#[test]
fn a_paused_update_resumes_when_only_its_policy_is_redeployed() {
    let mut cluster = fail_update(FailureAction::Pause);
    cluster.deploy(app(version(2).replicas(3).on_failure(FailureAction::Continue)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v2"));
}

#[test]
fn a_failed_update_continues_if_configured() {
    let cluster = fail_update(FailureAction::Continue);
    assert!(cluster.all_run("app/web", "v2"));
    assert_eq!((cluster.ready("app/web"), cluster.status("app/web").failed), (2, 1));
}

#[test]
fn a_failed_update_rolls_back_if_configured() {
    let mut cluster = fail_update(FailureAction::Rollback);
    assert!(cluster.all_run("app/web", "v1"));
    assert_eq!(cluster.ready("app/web"), 3);
    let update = cluster.service("app/web").rollout.update().expect("it is told");
    assert!(
        matches!(&update.state, UpdateState::RolledBack { reason } if reason.contains("exit code 1")),
        "{update:?}"
    );
    // Deploying the same file again is a retry, not a no-op.
    assert!(cluster.deploy(app(version(2).replicas(3).on_failure(FailureAction::Rollback))).changed);
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v2"));
}

#[test]
fn a_restart_during_the_monitor_period_fails_the_update() {
    let mut cluster = running(1, version(1));
    cluster.deploy(app(version(2)));
    cluster.settle();
    let task = cluster.active("app/web")[0].id;
    cluster.pass(1_000);
    cluster.say(task, |status| {
        status.restarts = 1;
        status.last_end = Some("ended with exit code 3".to_owned());
    });
    cluster.decide();
    let update = cluster.service("app/web").rollout.update().expect("it is told");
    assert!(
        matches!(&update.state, UpdateState::Paused { reason } if reason.ends_with(": ended with exit code 3")),
        "{update:?}"
    );
}

// Rollouts that must not get stuck

#[test]
fn an_unschedulable_slot_does_not_block_a_rollout() {
    let mut cluster = running(2, version(1).replicas(3).at_most_per_node(1));
    assert_ne!(cluster.unplaced("app/web"), "");
    cluster.deploy(app(version(2).replicas(3).at_most_per_node(1)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v2"));
    assert_eq!(cluster.ready("app/web"), 2);
}

#[test]
fn a_rollout_to_an_unschedulable_spec_stops_nothing() {
    let mut cluster = running(3, version(1).replicas(3));
    cluster.deploy(app(version(2).replicas(3).reserve_memory(100 * GIB)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v1") && cluster.ready("app/web") == 3);
    assert_eq!(cluster.unplaced("app/web"), "no node fits: 3 of 3 nodes lack 100.0 GiB of free memory");
    cluster.deploy(app(version(3).replicas(3)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v3"));
    assert_eq!(cluster.ready("app/web"), 3);
}

#[test]
fn start_first_stops_an_unready_task_to_make_room() {
    let spec = |number| version(number).reserve_memory(5 * GIB).start_first();
    let mut cluster = running(1, spec(1));
    let task = cluster.active("app/web")[0].id;
    cluster.say(task, |status| status.ready = false);
    cluster.deploy(app(spec(2)));
    cluster.decide();
    cluster.follow_assignments();
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v2"));
}

#[test]
fn a_third_version_deployed_during_a_start_first_rollout_is_rolled_out() {
    let mut cluster = running(1, version(1).start_first());
    cluster.deploy(app(version(2).start_first()));
    cluster.decide();
    assert_eq!(cluster.active("app/web").len(), 2, "the old one and the new one, which is not ready yet");
    cluster.deploy(app(version(3).start_first()));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v3"));
    assert_eq!(cluster.active("app/web").len(), 1);
}

#[test]
fn a_rollout_that_switches_to_stop_first_survives_a_lost_node() {
    let mut cluster = running(2, version(1).start_first());
    cluster.deploy(app(version(2).start_first()));
    cluster.decide();
    let new = cluster.active("app/web")[1].node;
    cluster.must(Command::SetReadiness { nodes: BTreeMap::from([(new, Readiness::Down)]) });
    cluster.deploy(app(version(3)));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v3"));
    assert_eq!(cluster.ready("app/web"), 1);
}

#[test]
fn a_rejected_start_first_replacement_backs_off_while_the_old_task_serves() {
    let spec = |number| version(number).start_first().on_failure(FailureAction::Continue);
    let mut cluster = running(1, spec(1));
    cluster.deploy(app(spec(2)));
    for _ in 0..3 {
        cluster.decide();
        let new = cluster.active("app/web").pop().expect("the new one");
        cluster.report_phase(new.id, Phase::Rejected, "no");
        let rest = cluster.decide();
        assert_eq!(cluster.ready("app/web"), 1);
        cluster.now = rest.wake_at.expect("a pause");
    }
}

#[test]
fn a_permanently_failed_start_first_replacement_is_not_recreated() {
    let spec = |number| version(number).start_first().on_failure(FailureAction::Continue);
    let mut cluster = running(1, spec(1));
    cluster.deploy(app(spec(2)));
    cluster.decide();
    let new = cluster.active("app/web").pop().expect("the new one");
    cluster.report_phase(new.id, Phase::Failed, "ended with exit code 1");
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v1"));
    let status = cluster.status("app/web");
    assert_eq!((status.ready, status.failed, status.converged), (1, 1, false));
}

#[test]
fn a_rollback_works_though_the_new_file_dropped_a_volume() {
    let with_volume = |spec: Service| {
        let mount = serde_json::json!({"target": "/data", "source": {"volume": {"name": "data"}}});
        let mut spec = app(spec.on_failure(FailureAction::Rollback).with(|spec| {
            spec.container.mounts.push(serde_json::from_value(mount).expect("a mount"));
        }));
        spec.volumes.insert("data".to_owned(), stack_model::spec::VolumeSpec::default());
        spec
    };
    let mut cluster = Cluster::of_nodes(1);
    cluster.deploy(with_volume(version(1)));
    cluster.settle_over_time();
    cluster.deploy(app(version(2).on_failure(FailureAction::Rollback)));
    cluster.decide();
    cluster.follow_assignments();
    cluster.decide();
    let new = cluster.active("app/web")[0].id;
    cluster.report_phase(new, Phase::Failed, "ended with exit code 1");
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v1"));
    let task = &cluster.active("app/web")[0];
    assert_eq!(task.spec.volumes["data"].name.as_deref(), Some("app_data"));
}

#[test]
fn a_rollback_does_not_take_a_port_that_another_stack_now_uses() {
    let spec = |number: u32, port| version(number).publish(80, Some(port)).on_failure(FailureAction::Rollback);
    let mut cluster = running(1, spec(1, 8080));
    cluster.deploy(app(spec(2, 9090)));
    cluster.deploy(stack("other", [("web", service("web").publish(80, Some(8080)))]));
    cluster.decide();
    cluster.follow_assignments();
    cluster.decide();
    let new = cluster.active("app/web")[0].id;
    cluster.report_phase(new, Phase::Failed, "ended with exit code 1");
    cluster.settle_over_time();
    let update = cluster.service("app/web").rollout.update().expect("it is told");
    assert!(matches!(update.state, UpdateState::Paused { .. }), "{update:?}");
    assert!(cluster.service("app/web").spec.ports.iter().all(|port| port.mode == PublishMode::Ingress));
    assert_eq!(cluster.spread("other/web"), [1]);
}

#[test]
fn a_rollback_returns_to_the_last_proven_version() {
    let spec = |number| version(number).on_failure(FailureAction::Rollback);
    let mut cluster = running(1, spec(1));
    cluster.deploy(app(spec(2)));
    cluster.decide();
    cluster.deploy(app(spec(3)));
    cluster.decide();
    cluster.follow_assignments();
    cluster.decide();
    let new = cluster.active("app/web").pop().expect("the newest task").id;
    cluster.report_phase(new, Phase::Failed, "ended with exit code 1");
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v1"), "not to v2, which never ran");
}

#[test]
fn the_order_of_a_slots_tasks_does_not_depend_on_the_clock() {
    // The cluster's time stands still while a new leader's clock is behind.
    let mut cluster = running(1, version(1));
    for number in 2..20 {
        cluster.deploy(app(version(number)));
        cluster.decide();
        cluster.follow_assignments();
        cluster.decide();
        let newest = cluster.active("app/web")[0].id;
        cluster.report_phase(newest, Phase::Failed, "ended with exit code 1");
        cluster.decide();
        assert_eq!(cluster.active("app/web").len(), 0, "version {number} has failed for good");
    }
}

// Restarts

fn ids(cluster: &Cluster, service: &str) -> std::collections::BTreeSet<stack_model::TaskId> {
    cluster.active(service).iter().map(|task| task.id).collect()
}

fn restart(cluster: &mut Cluster, service: &str, before: Option<u64>) -> bool {
    let services = [service.parse().expect("a service")].into();
    cluster.must(Command::Restart { services, before }).changed
}

#[test]
fn a_restart_creates_new_tasks_with_the_same_spec() {
    let mut cluster = running(3, version(1).replicas(3));
    let before = ids(&cluster, "app/web");
    assert!(restart(&mut cluster, "app/web", None));
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v1"));
    assert_eq!(cluster.ready("app/web"), 3);
    assert!(before.is_disjoint(&ids(&cluster, "app/web")));
    // Deploying the same file changes nothing, and a deploy that has just replaced the tasks counts as the restart.
    assert!(!cluster.deploy(app(version(1).replicas(3))).changed);
    let deployed = cluster.deploy(app(version(2).replicas(3))).revision;
    assert!(!restart(&mut cluster, "app/web", Some(deployed)));
    let services = ["app/nobody".parse().expect("a service")].into();
    let rejected = cluster.apply(Command::Restart { services, before: None });
    assert!(matches!(rejected, Err(Rejected::UnknownService { .. })), "{rejected:?}");
}

#[test]
fn a_failed_restart_does_not_roll_back() {
    let web = |number| version(number).on_failure(FailureAction::Rollback);
    let mut cluster = running(2, web(1));
    cluster.deploy(app(web(2)));
    cluster.settle_over_time();
    restart(&mut cluster, "app/web", None);
    cluster.decide();
    let successor = cluster.active("app/web").into_iter().find(|task| task.held).expect("a successor");
    cluster.report_phase(successor.id, Phase::Rejected, "no such program");
    cluster.settle_over_time();
    assert!(cluster.all_run("app/web", "v2"));
    let update = cluster.service("app/web").rollout.update().map(|update| update.state);
    assert!(matches!(update, Some(UpdateState::Paused { .. })), "{update:?}");
}
