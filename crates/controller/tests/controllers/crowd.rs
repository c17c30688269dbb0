//! The threads on which a controller serves the sessions of a large cluster.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use axum::{Json, Router};
use stack_api::{Client, Endpoint, routes};

use crate::support::{CALL, Host, operator, tuning};

#[tokio::test(flavor = "multi_thread")]
async fn many_sessions_share_no_thread_with_raft_and_operators() {
    let mut host = Host::first(tuning()).await;
    let (operator, node) = (operator(&host, "alice").await, host.identity.client_identity());
    host.kill().await;
    let thread = async || Json(std::thread::current().name() == Some("sessions"));
    let _serving = host.serve(Router::new().fallback(thread)).await;
    // A connection that has waited for a thread is closed.
    let is_in_crowd = async |client: &Client| {
        crate::support::until("a response", async || client.invoke::<bool>(routes::OPENAPI, &[], CALL).await.ok()).await
    };
    let sessions: Vec<Client> = (0..150).map(|_| Client::for_session(host.address, &node).unwrap()).collect();
    let mut places = Vec::new();
    for session in &sessions {
        places.push(is_in_crowd(session).await);
    }
    assert_eq!((&places[..100], &places[130..]), (&[false; 100][..], &[true; 20][..]));

    let controller = Client::new(Endpoint::Node(host.identity.node, host.address), Some(&node)).unwrap();
    let operator = Client::new(Endpoint::Controllers(vec![host.address]), Some(&operator)).unwrap();
    assert_eq!((is_in_crowd(&controller).await, is_in_crowd(&operator).await), (false, false));
}
