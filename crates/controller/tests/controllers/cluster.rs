//! Three controllers on loopback: acknowledged writes survive the loss of any of them.

// Helpers may panic too, which fails the test. Timings are printed for information.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::support::{CALL, Host, label, leader, post, stack, three, tuning, until};
use stack_api::routes;
use stack_api::views::{ClusterView, DeployResponse, NodeView, PlanAction, PlanView, StackStatus, Written};
use stack_store::Tuning;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_keeps_its_state_over_restarts() {
    let mut host = Host::first(tuning()).await;
    let deployed: DeployResponse =
        post(&host.local(), routes::DEPLOY, &["shop"], &stack("shop", "web:1", 2)).await.unwrap();
    assert!(deployed.changed);
    host.kill().await;
    host.start().await;
    let again: DeployResponse = until("it leads again", async || {
        post(&host.local(), routes::DEPLOY, &["shop"], &stack("shop", "web:1", 2)).await.ok()
    })
    .await;
    assert_eq!((again.changed, again.revision), (false, deployed.revision));
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_through_a_follower_and_its_plan() {
    let hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let follower = &hosts[(leads + 1) % 3];
    let request = stack("shop", "web:1", 3);
    let plan: PlanView = post(&follower.local(), routes::PLAN, &["shop"], &request).await.unwrap();
    assert_eq!(plan.services.len(), 1);
    assert_eq!(plan.services[0].action, PlanAction::Create);
    let reason = &plan.services[0].unplaced.as_ref().unwrap().reason;
    assert!(reason.contains("3 of 3 nodes are down"), "{reason}");
    let state = follower.controller().store().state();
    assert!(state.stacks.is_empty(), "a dry run changes nothing");

    let deployed: DeployResponse = post(&follower.local(), routes::DEPLOY, &["shop"], &request).await.unwrap();
    let status: StackStatus = follower.local().invoke(routes::STACK_STATUS, &["shop"], CALL).await.unwrap();
    assert!(status.revision >= deployed.revision, "one reads what one wrote");
    let again: DeployResponse = post(&follower.local(), routes::DEPLOY, &["shop"], &request).await.unwrap();
    assert!(!again.changed);

    let mut changed = stack("shop", "web:2", 3);
    changed.expected_revision = Some(deployed.revision + 1000);
    let rejected = post::<_, DeployResponse>(&follower.local(), routes::DEPLOY, &["shop"], &changed).await.unwrap_err();
    assert_eq!(rejected.refused().unwrap().code, stack_api::ErrorCode::Conflict);
    assert!(rejected.refused().unwrap().request_id.is_some());
    changed.expected_revision = None;
    let plan: PlanView = post(&follower.local(), routes::PLAN, &["shop"], &changed).await.unwrap();
    assert_eq!(plan.services[0].action, PlanAction::Replace);
    assert!(plan.services[0].differences.iter().any(|one| one.path == "container.image.reference"), "{plan:?}");

    let missing = stack("shop", "missing:1", 1);
    let rejected = post::<_, DeployResponse>(&follower.local(), routes::DEPLOY, &["shop"], &missing).await.unwrap_err();
    let message = rejected.to_string();
    assert!(message.contains("missing:1") && message.contains("no such image"), "{message}");
    // The error arrives before the caller's timeout.
    let silent = stack("shop", "silent.example/web:1", 1);
    let rejected = post::<_, DeployResponse>(&follower.local(), routes::DEPLOY, &["shop"], &silent).await.unwrap_err();
    let message = rejected.refused().expect("an answer").message.clone();
    assert!(message.contains("silent.example, did not respond"), "{message}");
    let _: Written =
        follower.local().call(routes::REMOVE_STACK, &["shop"], None::<&()>, None::<&()>, CALL).await.unwrap();
    until("the stack is gone", async || follower.controller().store().state().stacks.is_empty().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_the_death_of_the_leader() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let node = hosts[0].identity.node;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .filter(|at| *at != leads)
        .map(|at| {
            let (client, stop) = (hosts[at].local(), Arc::clone(&stop));
            stack_spawn::spawn(async move {
                let (mut acknowledged, mut times) = (Vec::new(), Vec::new());
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("writer{at}.{number}");
                    if label(&client, node, &key).await.is_ok() {
                        acknowledged.push(key);
                        times.push(Instant::now());
                    }
                }
                (acknowledged, times)
            })
        })
        .collect();
    let count = |host: &Host| host.controller().store().state().nodes.get(&node).unwrap().labels.len();
    let survivor = (leads + 1) % 3;
    until("the writers write", async || (count(&hosts[survivor]) > 20).then_some(())).await;
    let killed_at = Instant::now();
    hosts[leads].kill().await;
    let before = count(&hosts[survivor]);
    until("the writers write again", async || (count(&hosts[survivor]) > before + 20).then_some(())).await;
    stop.store(true, Ordering::Relaxed);
    let mut all = Vec::new();
    for writer in writers {
        let (acknowledged, times) = writer.await.unwrap();
        let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        println!("{} writes acknowledged, the longest time between two: {gap:?}", acknowledged.len());
        assert!(times.last().is_some_and(|last| *last > killed_at));
        all.extend(acknowledged);
    }
    hosts[leads].start().await;
    let revision = hosts[survivor].controller().store().state().revision;
    for host in &hosts {
        until("everybody has everything", async || {
            (host.controller().store().state().revision >= revision).then_some(())
        })
        .await;
        let state = host.controller().store().state();
        let labels = &state.nodes.get(&node).unwrap().labels;
        for key in &all {
            assert!(labels.contains_key(key), "{key} was acknowledged and is lost");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_crash_of_all_controllers() {
    let mut hosts = three(tuning()).await;
    let node = hosts[1].identity.node;
    for number in 0..10 {
        label(&hosts[2].local(), node, &format!("key{number}")).await.unwrap();
    }
    for host in &mut hosts {
        host.kill().await;
    }
    for host in &mut hosts {
        host.start().await;
    }
    let view: NodeView = until("they answer again", async || {
        hosts[0].local().invoke(routes::NODE, &[&node.to_string()], CALL).await.ok()
    })
    .await;
    assert_eq!(view.labels.len(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_shutdown_transfers_leadership_without_a_gap() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let node = hosts[leads].identity.node;
    hosts[leads].shutdown().await;
    let next = leader(&hosts).await;
    assert_ne!(next, leads);
    label(&hosts[(leads + 1) % 3].local(), node, "after").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_joins_late_gets_a_snapshot() {
    let tuning = Tuning { snapshot_after: 40, keep_log: 5, ..tuning() };
    let first = Host::first(tuning.clone()).await;
    let node = first.identity.node;
    for number in 0..120 {
        label(&first.local(), node, &format!("key{number}")).await.unwrap();
    }
    until("the log is purged", async || {
        first.controller().store().raft_metrics().purged.is_some_and(|purged| purged.index > 40).then_some(())
    })
    .await;
    let token = first.tokens().await.controller;
    let second = Host::join("two", &token, &[first.address], tuning).await;
    let revision = first.controller().store().state().revision;
    until("it has everything", async || (second.controller().store().state().revision >= revision).then_some(())).await;
    let labels = second.controller().store().state().nodes.get(&node).unwrap().labels.len();
    assert_eq!(labels, 120);
    assert!(second.controller().store().raft_metrics().snapshot.is_some(), "by a snapshot, not entry by entry");
    assert_eq!(first.voters(), 1, "the second of two has no vote");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_controller_loses_its_vote_and_is_rejected() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let (gone, rest) = ((leads + 1) % 3, (leads + 2) % 3);
    let id = hosts[gone].identity.node.to_string();
    let remove = async |client: &stack_api::Client| {
        let query = stack_api::bodies::RemoveNodeQuery { force: true };
        client.call::<_, (), Written>(routes::REMOVE_NODE, &[&id], Some(&query), None, CALL).await
    };
    // No agent has reported, so the leader considers all nodes down and the removal would lose quorum.
    let rejected = remove(&hosts[leads].local()).await.unwrap_err();
    assert_eq!(rejected.refused().unwrap().code, stack_api::ErrorCode::Conflict, "{rejected}");
    let beat = crate::support::beat(&hosts);
    until("they are heard", async || remove(&hosts[leads].local()).await.ok()).await;
    until("one vote is left", async || (hosts[leads].voters() == 1).then_some(())).await;
    until("it is no member", async || {
        (hosts[leads].controller().store().membership().members.len() == 2).then_some(())
    })
    .await;
    beat.abort();
    // The removed controller keeps campaigning without effect.
    tokio::time::timeout(Duration::from_secs(1), std::future::pending::<()>()).await.unwrap_err();
    let view: ClusterView = hosts[rest].local().invoke(routes::CLUSTER, &[], CALL).await.unwrap();
    assert_eq!(view.leader, Some(hosts[leads].identity.node));
    hosts[gone].kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_itself_can_be_removed() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let (one, other) = ((leads + 1) % 3, (leads + 2) % 3);
    let id = hosts[leads].identity.node.to_string();
    label(&hosts[one].local(), hosts[one].identity.node, "before").await.unwrap();
    let beat = crate::support::beat(&hosts);
    let query = stack_api::bodies::RemoveNodeQuery { force: true };
    let client = hosts[one].local();
    until("they are heard", async || {
        client.call::<_, (), Written>(routes::REMOVE_NODE, &[&id], Some(&query), None, CALL).await.ok()
    })
    .await;
    until("another one leads", async || (hosts[one].leads() || hosts[other].leads()).then_some(())).await;
    until("it is no member", async || (hosts[one].controller().store().membership().members.len() == 2).then_some(()))
        .await;
    beat.abort();
    label(&hosts[other].local(), hosts[one].identity.node, "after").await.unwrap();
    let state = hosts[other].controller().store().state();
    assert_eq!(state.nodes.get(&hosts[one].identity.node).unwrap().labels.len(), 2);
    hosts[leads].kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_of_few_large_entries_is_compacted() {
    let small = Tuning {
        log_bytes: 32 * 1024 * 1024,
        log_look: Duration::from_millis(50),
        timeout: crate::support::TIMEOUT,
        ..tuning()
    };
    let mut host = Host::first(small).await;
    let node = host.identity.node;
    let segments = |host: &Host| {
        let raft = std::fs::read_dir(host.path()).unwrap().filter_map(Result::ok);
        let raft = raft.map(|entry| entry.path()).find(|path| path.to_string_lossy().contains("raft-")).unwrap();
        let log = std::fs::read_dir(raft.join("log")).unwrap().filter_map(Result::ok);
        log.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "log")).count()
    };
    let first = host.controller().store().raft_metrics().last_log_index.unwrap_or(0);
    for number in 0..40 {
        let mut large = stack("shop", "web:1", 1);
        let service = large.spec.services.values_mut().next().unwrap();
        service.container.environment.insert("LARGE".to_owned(), format!("{number}{}", "x".repeat(1_900_000)));
        let deployed: DeployResponse = post(&host.local(), routes::DEPLOY, &["shop"], &large).await.unwrap();
        assert!(deployed.changed);
    }
    let entries = host.controller().store().raft_metrics().last_log_index.unwrap() - first;
    assert!(entries < host.tuning.snapshot_after, "the number of entries alone is no reason");
    until("the log is small", async || (segments(&host) <= 2).then_some(())).await;
    // The compacted entries are in the snapshot.
    let revision = host.controller().store().state().revision;
    host.kill().await;
    host.start().await;
    until("it leads again", async || label(&host.local(), node, "after").await.ok()).await;
    let state = host.controller().store().state();
    assert!(state.revision > revision && state.stacks.len() == 1);
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_rejoins_after_its_address_changes() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let (moves, dies) = ((leads + 1) % 3, (leads + 2) % 3);
    let node = hosts[leads].identity.node;
    hosts[moves].kill().await;
    label(&hosts[leads].local(), node, "without").await.unwrap();
    hosts[moves].move_away().await;
    hosts[moves].start().await;
    until("it has what it missed", async || {
        let state = hosts[moves].controller().store().state();
        state.nodes.get(&node)?.labels.contains_key("without").then_some(())
    })
    .await;
    // Two of three are left, and each of them can lead.
    hosts[dies].kill().await;
    until("a write", async || label(&hosts[leads].local(), node, "with-two").await.ok()).await;
    // A busy heir may lose the election. The dead controller must never be the heir.
    until("it leads", async || {
        hosts[leads].controller().store().hand_over().await;
        hosts[moves].leads().then_some(())
    })
    .await;
    until("a write", async || label(&hosts[leads].local(), node, "as-leader").await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_controllers_that_move_at_once_find_each_other() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let node = hosts[leads].identity.node;
    for moves in [(leads + 1) % 3, (leads + 2) % 3] {
        hosts[moves].kill().await;
        hosts[moves].move_away().await;
    }
    for moves in [(leads + 1) % 3, (leads + 2) % 3] {
        hosts[moves].start().await;
    }
    until("a quorum", async || label(&hosts[leads].local(), node, "quorum").await.ok()).await;
    // The harder case: such a leader learns the other new address only from that host's registration.
    until("a moved one leads", async || {
        hosts[leads].controller().store().hand_over().await;
        (leader(&hosts).await != leads).then_some(())
    })
    .await;
    for host in &hosts {
        until("a registration", async || host.register_through(&hosts[leads]).await).await;
    }
    for host in &hosts {
        until("a write", async || label(&host.local(), node, "after").await.ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clock_of_one_controller_does_not_move_the_clusters_time() {
    const HOUR: u64 = 3_600_000;
    let hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let node = hosts[leads].identity.node;
    // Skew the leader's clock first, because the leader caches a follower's clock until its next response.
    for wrong in [leads, (leads + 1) % 3] {
        hosts[wrong].clock_error.store(HOUR, Ordering::Relaxed);
        label(&hosts[wrong].local(), node, &format!("asked{wrong}")).await.unwrap();
        let time = hosts[wrong].controller().store().state().time;
        assert!(time.0 < stack_store::now().0 + HOUR / 2, "{time:?}");
        hosts[wrong].clock_error.store(0, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_no_leader_without_quorum() {
    let mut hosts = three(tuning()).await;
    let leads = leader(&hosts).await;
    let message = |host: &Host, line: &str| {
        let text = host.controller().metrics().unwrap();
        text.lines().any(|output| output == line).then_some(())
    };
    let follower = (leads + 1) % 3;
    until("it leads", async || message(&hosts[leads], "stack_controller_raft_leader 1")).await;
    // No agent sends heartbeats in this test.
    for host in [leads, follower] {
        until("it knows", async || message(&hosts[host], "stack_controller_nodes{readiness=\"down\"} 3")).await;
    }
    for dies in [follower, (leads + 2) % 3] {
        hosts[dies].kill().await;
    }
    until("it does not lead", async || message(&hosts[leads], "stack_controller_raft_leader 0")).await;
    until("it does not know", async || message(&hosts[leads], "stack_controller_nodes{readiness=\"unknown\"} 3")).await;
    assert!(message(&hosts[leads], "stack_controller_nodes{readiness=\"ready\"} 0").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn controllers_of_three_regions_read_write_and_elect() {
    let mut hosts = crate::support::three_apart(Duration::from_millis(240), tuning()).await;
    let node = hosts[0].identity.node;
    for host in &hosts {
        until("a write", async || label(&host.local(), node, "apart").await.ok()).await;
        for _read in 0..5 {
            let _: ClusterView = host.local().invoke(routes::CLUSTER, &[], CALL).await.unwrap();
        }
    }
    // A leader is elected after a full restart.
    for host in &mut hosts {
        host.kill().await;
    }
    for host in &mut hosts {
        host.start().await;
    }
    until("a write", async || label(&hosts[0].local(), node, "after-a-stop").await.ok()).await;
    let leads = leader(&hosts).await;
    let killed_at = Instant::now();
    hosts[leads].kill().await;
    let rest = (leads + 1) % 3;
    until("a write", async || label(&hosts[rest].local(), node, "without-one").await.ok()).await;
    println!("without its leader the cluster took the next write after {:?}", killed_at.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_is_applied_once_despite_a_leader_failure() {
    let mut hosts = three(tuning()).await;
    for round in 0..3 {
        let leads = leader(&hosts).await;
        let asked = hosts[(leads + 1) % 3].local();
        // Creating an existing secret is rejected, so a duplicate apply would show up as an error.
        let makers: Vec<_> = (0..8)
            .map(|maker| {
                let client = asked.clone();
                stack_spawn::spawn(async move {
                    let mut made = 0;
                    for number in 0..60 {
                        let name = format!("{round}-{maker}-{number}");
                        let request = serde_json::json!({"content": "c2VjcmV0", "labels": {}});
                        match post::<_, Written>(&client, routes::CREATE_SECRET, &[&name], &request).await {
                            Ok(_) => made += 1,
                            Err(error) => {
                                let code = error.refused().unwrap_or_else(|| panic!("{error:?}")).code;
                                assert_eq!(code, stack_api::ErrorCode::Unavailable, "{name}: {error}");
                            }
                        }
                    }
                    made
                })
            })
            .collect();
        let secrets = |host: &Host| host.controller().store().state().secrets.len();
        let before = secrets(&hosts[leads]);
        until("they write", async || (secrets(&hosts[leads]) > before + 20).then_some(())).await;
        hosts[leads].kill().await;
        for maker in makers {
            assert!(maker.await.unwrap() > 0);
        }
        hosts[leads].start().await;
    }
}
