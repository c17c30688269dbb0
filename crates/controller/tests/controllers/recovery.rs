//! A cluster that recovers from quorum loss, and one that is restored from a backup.

// Helpers may panic too, which fails the test.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use crate::support::{Host, TIMEOUT, label, leader, post, stack, three, tuning, until};
use futures::FutureExt as _;
use stack_api::views::DeployResponse;
use stack_api::{ErrorCode, routes};
use stack_controller::recovery::{RecoverError, recover_alone};
use stack_controller::service::Failure;

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_recovers_and_the_others_learn_of_it() {
    let mut hosts = three(tuning()).await;
    let first = leader(&hosts).await;
    let _: DeployResponse =
        post(&hosts[first].local(), routes::DEPLOY, &["shop"], &stack("shop", "a:1", 1)).await.unwrap();
    // The last acknowledged write may be in the survivor's log without having been applied there.
    let mut lost = vec![hosts.remove(first)];
    let node = hosts[0].identity.node;
    label(&lost[0].local(), node, "last").await.unwrap();
    let survivor = hosts.iter().position(|host| {
        host.controller().store().raft_metrics().last_log_index
            >= lost[0].controller().store().raft_metrics().last_applied.map(|applied| applied.index)
    });
    let mut survivor = hosts.remove(survivor.expect("a majority has every acknowledged write"));
    lost.append(&mut hosts);
    for host in &mut lost {
        host.kill().await;
    }
    survivor.kill().await;

    let revision = |host: &Host| host.controller().store().state().revision;
    let identity = recover_alone(survivor.path(), &survivor.identity, survivor.address).await.unwrap();
    assert_eq!((identity.node, identity.controllers.as_slice()), (survivor.identity.node, &[survivor.address][..]));
    survivor.start().await;
    until("it leads", async || survivor.leads().then_some(())).await;
    let state = survivor.controller().store().state();
    assert!(state.stacks.keys().any(|name| name.as_str() == "shop"));
    assert!(state.nodes[&node].labels.contains_key("last"));
    assert_eq!((state.nodes.len(), state.controllers.len()), (3, 1));
    label(&survivor.local(), node, "after").await.unwrap();

    // The two lost controllers form a quorum of the previous group.
    for host in &mut lost {
        host.start().await;
    }
    for host in &lost {
        let reason = tokio::time::timeout(TIMEOUT, host.controller().store().left_behind()).await.unwrap();
        assert!(reason.contains("recovered without"), "{reason}");
        assert!(revision(host) < revision(&survivor));
    }
    label(&survivor.local(), node, "later").await.unwrap();
    assert_eq!(survivor.voters(), 1);
    // The recovered cluster also survives a restart.
    survivor.kill().await;
    survivor.start().await;
    until("it leads again", async || survivor.leads().then_some(())).await;
    assert!(survivor.controller().store().state().nodes[&node].labels.contains_key("later"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_conflict_of_a_host_without_a_cluster_is_no_sign_of_a_recovery() {
    let mut hosts = three(tuning()).await;
    let mut stopping = hosts.remove((leader(&hosts).await + 1) % 3);
    stopping.kill().await;
    let (greeted, mut greetings) = tokio::sync::watch::channel(0);
    let reject = async move |uri: axum::http::Uri| {
        greeted.send_modify(|count| *count += usize::from(uri.path() == "/raft/greet"));
        Failure::new(ErrorCode::Conflict, "this host is not in a cluster")
    };
    let _serving = stopping.serve(axum::Router::new().fallback(reject)).await;
    tokio::time::timeout(TIMEOUT, greetings.wait_for(|count| *count > 2 * hosts.len())).await.unwrap().unwrap();
    for host in &hosts {
        assert_eq!(host.controller().store().left_behind().now_or_never(), None);
    }
}

#[tokio::test]
async fn a_worker_cannot_recover_the_cluster() {
    let host = Host::first(tuning()).await;
    let worker = stack_identity::NodeIdentity { raft_id: None, ..host.identity.clone() };
    let rejected = recover_alone(host.path(), &worker, host.address).await.unwrap_err();
    assert!(matches!(rejected, RecoverError::Worker), "{rejected}");
}
