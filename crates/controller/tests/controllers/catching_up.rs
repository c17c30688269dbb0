//! Controllers whose state is older than the membership of the leader or of a candidate.

// Helpers may panic too, which fails the test.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use serde_json::json;
use stack_api::bodies::RemoveNodeQuery;
use stack_api::views::Written;
use stack_api::{ErrorCode, routes};
use stack_controller::recovery::{join_again, recover_alone};
use stack_identity::JoinTarget;
use stack_identity::mesh::MeshError;
use stack_store::Tuning;

use crate::support::{CALL, Host, TIMEOUT, beat, description, label, leader, post, three, tuning, until};

/// Adds a controller through the leader.
async fn join(hosts: &mut Vec<Host>, name: &str) {
    let leads = &hosts[leader(hosts).await];
    let host = Host::join(name, &leads.tokens().await.controller, &[leads.address], leads.tuning.clone()).await;
    hosts.push(host);
}

async fn have_voters(hosts: &[Host], count: usize) {
    let is_settled = |host: &Host| {
        let membership = host.controller().store().membership();
        membership.voters.len() == count && !membership.unfinished
    };
    until("the voters", async || hosts.iter().all(is_settled).then_some(())).await;
}

fn has_label(host: &Host, node: stack_model::NodeId, key: &str) -> bool {
    host.controller().store().state().nodes.get(&node).is_some_and(|node| node.labels.contains_key(key))
}

/// Returns once the first host has acknowledged a write, and all hosts have it.
async fn replicate(hosts: &[Host], key: &str) {
    let node = hosts[0].identity.node;
    until("a write", async || label(&hosts[0].local(), node, key).await.ok()).await;
    let has_it = |host: &Host| has_label(host, node, key);
    until("all controllers have the write", async || hosts.iter().all(has_it).then_some(())).await;
}

/// Five voters: two of the first three, the third, which is down, and two that have joined without its knowledge.
async fn grown_without_one(tuning: Tuning) -> (Vec<Host>, Host, Vec<Host>) {
    let mut hosts = three(Tuning { node_timeout: TIMEOUT, ..tuning }).await;
    // A voter keeps its vote while its node is ready.
    let (heartbeats, node) = (beat(&hosts), hosts[2].identity.node);
    until("it is ready", async || hosts[0].controller().store().state().is_up(node).then_some(())).await;
    replicate(&hosts, "before").await;
    let mut away = hosts.pop().unwrap();
    away.kill().await;
    for name in ["four", "five"] {
        join(&mut hosts, name).await;
    }
    have_voters(&hosts, 5).await;
    replicate(&hosts, "meanwhile").await;
    heartbeats.abort();
    let new = hosts.split_off(2);
    (hosts, away, new)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_controller_follows_a_leader_that_joined_late() {
    let mut hosts = vec![Host::first(tuning()).await];
    // More entries than one append request carries, so that the first request does not introduce the leader.
    for number in 0..350 {
        let (name, secret) = (format!("key{number}"), json!({"content": "c2VjcmV0", "labels": {}}));
        post::<_, Written>(&hosts[0].local(), routes::CREATE_SECRET, &[&name], &secret).await.unwrap();
    }
    for name in ["two", "three"] {
        join(&mut hosts, name).await;
    }
    have_voters(&hosts, 3).await;
    hosts.remove(0).kill().await;
    join(&mut hosts, "four").await;
    let new = hosts[2].controller().store();
    until("the new controller has a vote", async || new.membership().voters.contains(&new.raft_id()).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_was_away_votes_for_one_that_joined_meanwhile() {
    let (old, mut away, mut hosts) = grown_without_one(tuning()).await;
    for mut host in old {
        host.kill().await;
    }
    away.start().await;
    hosts.push(away);
    replicate(&hosts, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_was_away_accepts_the_snapshot_of_one_that_joined_meanwhile() {
    let (old, mut away, mut hosts) = grown_without_one(Tuning { snapshot_after: 10, keep_log: 2, ..tuning() }).await;
    let missed = hosts[0].controller().store().state().revision;
    let is_purged =
        |host: &Host| host.controller().store().raft_metrics().purged.is_some_and(|last| last.index > missed);
    let mut number = 0;
    while !hosts.iter().all(is_purged) {
        number += 1;
        replicate(&hosts, &format!("key{number}")).await;
    }
    for mut host in old {
        host.kill().await;
    }
    away.start().await;
    hosts.push(away);
    replicate(&hosts, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_controller_follows_a_leader_that_a_recovery_had_left_behind() {
    let mut hosts = three(tuning()).await;
    replicate(&hosts, "before").await;
    for host in &mut hosts {
        host.kill().await;
    }
    recover_alone(hosts[0].path(), &hosts[0].identity, hosts[0].address).await.unwrap();
    hosts[0].start().await;
    replicate(&hosts[..1], "recovered").await;
    let (token, controllers) = (hosts[0].tokens().await.controller, vec![hosts[0].address]);
    for (host, name) in hosts[1..].iter_mut().zip(["two", "three"]) {
        let (token, controllers) = (token.clone(), controllers.clone());
        let target = JoinTarget { token, controllers, address: host.address, description: description(name) };
        join_again(host.path(), &host.identity, &target).await.unwrap();
        host.start().await;
    }
    have_voters(&hosts, 3).await;
    hosts.remove(0).kill().await;
    // It first gets the snapshot of the recovery, in which both others are left behind.
    join(&mut hosts, "four").await;
    replicate(&hosts, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_missed_its_removal_is_rejected() {
    let mut hosts = three(tuning()).await;
    replicate(&hosts, "before").await;
    let mut removed = hosts.pop().unwrap();
    removed.kill().await;
    let heartbeats = beat(&hosts);
    let (id, query) = (removed.identity.node.to_string(), RemoveNodeQuery { force: true });
    until("the removal", async || {
        hosts[0].local().call::<_, (), Written>(routes::REMOVE_NODE, &[&id], Some(&query), None, CALL).await.ok()
    })
    .await;
    heartbeats.abort();
    let has_left = |host: &Host| host.controller().store().membership().members.len() == 2;
    until("it has left the Raft group", async || hosts.iter().all(has_left).then_some(())).await;

    removed.start().await;
    let store = removed.controller().store();
    let membership = until("its membership", async || *store.raft_metrics().membership_config.log_id()).await;
    let mut greeting = http::HeaderMap::new();
    greeting.insert("x-stack-membership", membership.index.into());
    for host in &hosts {
        for path in ["/raft/prevote", "/raft/vote", "/raft/append", "/raft/snapshot", "/raft/transfer"] {
            let target = (host.identity.node, host.address);
            let rejected = store.mesh().post(target, path, greeting.clone(), "".into(), TIMEOUT).await.unwrap_err();
            let is_forbidden =
                matches!(&rejected, MeshError::Refused { source, .. } if source.code == ErrorCode::Forbidden);
            assert!(is_forbidden, "{path}: {rejected:?}");
        }
    }
    replicate(&hosts, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_acknowledges_nothing_for_another_raft_id_of_its_host() {
    let host = Host::first(tuning()).await;
    let store = host.controller().store();
    // The empty body is invalid, which only the right controller gets to see.
    for (target, expected) in [(store.raft_id(), 400), (store.raft_id() ^ 1, 503)] {
        let request = axum::http::Request::post("/raft/append").header("x-stack-raft-target", target);
        let response =
            tower::ServiceExt::oneshot(store.raft_router(), request.body(axum::body::Body::empty()).unwrap());
        assert_eq!(response.await.unwrap().status(), expected);
    }
}

const SEGMENT: &str = "log/00000000000000000001.log";

fn raft_file(host: &Host, name: &str) -> std::path::PathBuf {
    stack_store::directory_of(host.path(), host.identity.raft_id.unwrap()).join(name)
}

async fn has_recorded(host: &Host) {
    let revision = host.controller().store().state().revision;
    let recorded = || std::fs::read_to_string(raft_file(host, "applied")).ok()?.split(' ').next()?.parse().ok();
    until("the record", async || (recorded() >= Some(revision)).then_some(())).await;
}

async fn assert_outdated(host: &Host, path: &str, body: Vec<u8>) {
    let request = axum::http::Request::post(path).body(axum::body::Body::from(body)).unwrap();
    let response = tower::ServiceExt::oneshot(host.controller().store().raft_router(), request).await.unwrap();
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let text = String::from_utf8_lossy(&body);
    assert!(text.contains("may lack committed entries"), "{path}: {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_has_lost_entries_rejects_the_appends_of_a_former_leader() {
    let mut hosts = three(Tuning { node_timeout: TIMEOUT, ..tuning() }).await;
    replicate(&hosts, "before").await;
    let mut former = hosts.remove(leader(&hosts).await);
    let vote = former.controller().store().raft_metrics().vote;
    let segment = raft_file(&hosts[0], SEGMENT);
    let earlier = std::fs::read(&segment).unwrap();
    former.kill().await;
    replicate(&hosts, "acknowledged").await;
    has_recorded(&hosts[0]).await;
    for host in &mut hosts {
        host.kill().await;
    }
    std::fs::write(&segment, earlier).unwrap();

    hosts[0].start().await;
    let header = json!({"vote": vote, "prev_log_id": null, "leader_commit": null}).to_string();
    let length = u32::try_from(header.len()).unwrap().to_le_bytes();
    assert_outdated(&hosts[0], "/raft/append", [&length, header.as_bytes()].concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_has_lost_entries_elects_none_that_lacks_them() {
    for (was_leader, is_removed) in [(true, false), (false, false), (false, true)] {
        let mut hosts = three(Tuning { node_timeout: TIMEOUT, ..tuning() }).await;
        replicate(&hosts, "before").await;
        let leads = leader(&hosts).await;
        hosts.swap(leads, usize::from(!was_leader));
        let mut lagging = hosts.pop().unwrap();
        lagging.kill().await;
        let segment = raft_file(&hosts[0], SEGMENT);
        let earlier = std::fs::read(&segment).unwrap();
        replicate(&hosts, "acknowledged").await;
        has_recorded(&hosts[0]).await;
        let (node, mut complete) = (hosts[0].identity.node, hosts.pop().unwrap());
        complete.kill().await;
        hosts[0].kill().await;
        std::fs::write(&segment, earlier).unwrap();
        if is_removed {
            std::fs::remove_dir_all(raft_file(&hosts[0], "")).unwrap();
        }

        hosts[0].start().await;
        lagging.start().await;
        // Whether an election has failed yet cannot be observed, so the test sends its requests.
        let store = lagging.controller().store();
        let last = until("its log", async || store.raft_metrics().last_applied).await;
        let vote =
            json!({"leader_id": {"term": last.leader_id.term + 9, "node_id": store.raft_id()}, "committed": false});
        for path in ["/raft/prevote", "/raft/vote"] {
            assert_outdated(&hosts[0], path, json!({"vote": vote, "last_log_id": last}).to_string().into()).await;
        }
        assert!(!hosts[0].leads() && !lagging.leads());

        if is_removed {
            complete.start().await;
            hosts.extend([lagging, complete]);
            replicate(&hosts, "after").await;
            assert!(hosts.iter().all(|host| has_label(host, node, "acknowledged")));
            continue;
        }
        // The damaged controller votes for the complete one, and can lead again once it has the entries.
        lagging.kill().await;
        complete.start().await;
        hosts.push(complete);
        replicate(&hosts, "after").await;
        hosts.pop().unwrap().kill().await;
        lagging.start().await;
        hosts.push(lagging);
        replicate(&hosts, "later").await;
        assert!(hosts.iter().all(|host| has_label(host, node, "acknowledged")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_controller_rejects_an_emptied_log() {
    let mut host = Host::first(tuning()).await;
    replicate(std::slice::from_ref(&host), "before").await;
    has_recorded(&host).await;
    host.kill().await;
    std::fs::write(raft_file(&host, SEGMENT), "").unwrap();
    let Err(error) = stack_controller::Controller::start(host.config()).await else { panic!("it has started") };
    assert!(stack_api::error::full_text(&error).contains("has lost entries"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gets_the_entries_that_its_disk_has_lost() {
    let mut hosts = three(Tuning { node_timeout: TIMEOUT, ..tuning() }).await;
    for is_emptied in [false, true] {
        replicate(&hosts, &format!("before-{is_emptied}")).await;
        let follower = (leader(&hosts).await + 1) % 3;
        let segment = raft_file(&hosts[follower], SEGMENT);
        let earlier = if is_emptied { Vec::new() } else { std::fs::read(&segment).unwrap() };
        replicate(&hosts, &format!("lost-{is_emptied}")).await;
        hosts[follower].kill().await;
        std::fs::write(&segment, earlier).unwrap();
        hosts[follower].start().await;
        replicate(&hosts, &format!("after-{is_emptied}")).await;
    }
}
