//! Calls to controllers and between hosts: the error format, stale reads, failover to other controllers, and unread
//! streams.

// Helpers may panic too, which fails the test.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::support::{CALL, Host, beat, operator, post, stack, three, tuning, until};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{get, post as posting};
use futures::StreamExt as _;
use stack_api::bodies::RemoveNodeQuery;
use stack_api::views::{ClusterView, DeployResponse, NodeView, StackDetail, StackView, Written};
use stack_api::{Client, Endpoint, ErrorBody, ErrorCode, StaleRead, routes};
use stack_controller::http::listener;
use stack_identity::mesh::Mesh;
use stack_identity::{Credentials, NodeIdentity};
use stack_model::Readiness;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// An endless stream of chunks.
async fn endless() -> Body {
    let block = Bytes::from(vec![b'x'; 16 * 1024]);
    Body::from_stream(futures::stream::repeat_with(move || Ok::<_, std::io::Error>(block.clone())))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_stream_blocks_no_other_stream_or_call() {
    let host = Host::first(tuning()).await;
    let credentials = Arc::new(Credentials::new(NodeIdentity::load(host.path()).unwrap().unwrap()).unwrap());
    let network = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = (host.identity.node, network.local_addr().unwrap());
    let router = Router::new()
        .route("/endless", get(endless))
        .route("/swallow", posting(|body: Body| async move { body.into_data_stream().count().await.to_string() }))
        .route("/stall", posting(|_body: Body| std::future::pending::<String>()));
    let stop = CancellationToken::new();
    let (served, token) = (Arc::clone(&credentials), stop.clone());
    let server = stack_spawn::spawn(async move { listener::serve_tls(network, &served, router, token).await.unwrap() });

    let mesh = Mesh::new(&credentials).unwrap();
    let open = async |path: &str| {
        let headers = http::HeaderMap::new();
        mesh.stream(target, http::Method::GET, path, headers, "".into()).await.unwrap().bytes_stream()
    };
    let mut unread = Vec::new();
    for _ in 0..20 {
        let mut stream = open("/endless").await;
        // Read only the first chunk, and let the rest back up.
        assert!(stream.next().await.unwrap().is_ok());
        unread.push(stream);
    }
    let stalled: Vec<_> = (0..20)
        .map(|_| {
            let mesh = mesh.clone();
            stack_spawn::spawn(async move {
                let body = reqwest::Body::wrap_stream(endless().await.into_data_stream());
                mesh.stream(target, http::Method::POST, "/stall", http::HeaderMap::new(), body).await.map(|_| ())
            })
        })
        .collect();
    let read = async {
        let mut read = 0;
        let mut stream = open("/endless").await;
        while read < 32 << 20 {
            read += stream.next().await.unwrap().unwrap().len();
        }
        let body = reqwest::Body::from(vec![b'x'; 8 << 20]);
        mesh.stream(target, http::Method::POST, "/swallow", http::HeaderMap::new(), body).await.unwrap();
        mesh.post(target, "/swallow", http::HeaderMap::new(), vec![b'x'; 8 << 20].into(), CALL).await.unwrap();
    };
    tokio::time::timeout(crate::support::TIMEOUT, read).await.expect("nobody waits for the others");
    drop(unread);
    stalled.iter().for_each(tokio::task::JoinHandle::abort);
    stop.cancel();
    server.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rejection_has_the_error_body() {
    let host = Host::first(tuning()).await;
    until("it leads", async || host.leads().then_some(())).await;
    let http = reqwest::Client::builder()
        .tls_backend_preconfigured(stack_api::client::tls_config(&operator(&host, "alice").await).unwrap())
        .no_proxy()
        .resolve(routes::CONTROLLER_SERVER_NAME, host.address)
        .build()
        .unwrap();
    let large = vec![b'x'; 9 << 20];
    for (method, path, body, code) in [
        ("GET", "/v1/nothing", &b""[..], ErrorCode::NotFound),
        ("GET", "/", b"", ErrorCode::NotFound),
        ("POST", "/v1/stacks", b"", ErrorCode::NotFound),
        ("POST", "/v1/scale", b"{", ErrorCode::BadRequest),
        ("POST", "/v1/scale", b"\xff", ErrorCode::BadRequest),
        ("GET", "/v1/tasks?colour=red", b"", ErrorCode::BadRequest),
        ("GET", "/v1/tasks/no%20task", b"", ErrorCode::BadRequest),
        ("GET", "/v1/tasks/%ff", b"", ErrorCode::BadRequest),
        ("GET", "/v1/stacks/nosuch", b"", ErrorCode::NotFound),
        ("PUT", "/v1/stacks/shop", &large, ErrorCode::TooLarge),
        ("PATCH", "/v1/nodes/one", &large, ErrorCode::TooLarge),
        ("POST", "/v1/doctor/", b"", ErrorCode::NotFound),
        ("POST", "/internal/propose", b"", ErrorCode::Forbidden),
    ] {
        let url = format!("https://{}:{}{path}", routes::CONTROLLER_SERVER_NAME, host.address.port());
        let method = reqwest::Method::from_bytes(method.as_bytes()).unwrap();
        let response = http.request(method.clone(), url).body(body.to_vec()).send().await.unwrap();
        let status = response.status().as_u16();
        let text = response.text().await.unwrap();
        let reported: ErrorBody =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{method} {path}: {error}: {text}"));
        assert_eq!((reported.code, status), (code, code.status()), "{method} {path}: {text}");
        assert!(!reported.message.is_empty() && reported.request_id.is_some(), "{method} {path}: {text}");
        let limit = if path == "/v1/stacks/shop" { 8 << 20 } else { 4 << 20 };
        assert!(code != ErrorCode::TooLarge || reported.message.contains(&limit.to_string()), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_quorum_reads_are_stale_and_writes_are_rejected() {
    let mut hosts = three(tuning()).await;
    let _: DeployResponse = post(&hosts[0].local(), routes::DEPLOY, &["shop"], &stack("shop", "a:1", 1)).await.unwrap();
    let left = hosts.remove(0);
    until("it has the stack", async || (!left.controller().store().state().stacks.is_empty()).then_some(())).await;
    for host in &mut hosts {
        host.kill().await;
    }
    let received: Arc<Mutex<Vec<StaleRead>>> = Arc::default();
    let hear = Arc::clone(&received);
    let reader = left.local().with_stale_reads(move |old| hear.lock().unwrap().push(old.clone()));
    // The leader's lease stays valid for a moment.
    let reported = until("an old answer", async || {
        let stacks: Vec<StackView> = reader.invoke(routes::STACKS, &[], CALL).await.unwrap();
        assert_eq!(stacks.len(), 1);
        let reported = std::mem::take(&mut *received.lock().unwrap());
        (!reported.is_empty()).then_some(reported)
    })
    .await;
    assert_eq!(reported[0].missing, ["three", "two"]);
    let cluster: serde_json::Value = reader.invoke(routes::CLUSTER, &[], CALL).await.unwrap();
    assert_eq!(cluster["old_state"]["missing"], serde_json::json!(["three", "two"]), "{cluster}");

    let shop: StackDetail = reader.invoke(routes::STACK, &["shop"], CALL).await.unwrap();
    assert_eq!(shop.stack.name.as_str(), "shop");

    // Writes, and reads that did not opt in, are rejected.
    let rejected = left.local().invoke::<Vec<StackView>>(routes::STACKS, &[], CALL).await.unwrap_err();
    assert_eq!(rejected.refused().map(|body| body.code), Some(ErrorCode::Unavailable));
    let written = post::<_, DeployResponse>(&reader, routes::DEPLOY, &["shop"], &stack("shop", "a:1", 2)).await;
    assert_eq!(
        written.unwrap_err().refused().map(|body| (body.code, body.nothing_done)),
        Some((ErrorCode::Unavailable, true))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_controller_is_skipped_and_forgotten() {
    let hosts = three(tuning()).await;
    let identity = operator(&hosts[0], "alice").await;
    let addresses: Vec<SocketAddr> = hosts.iter().map(|host| host.address).collect();
    let beating = beat(&hosts);
    until("all are heard", async || {
        let nodes: Vec<NodeView> = hosts[0].local().invoke(routes::NODES, &[], CALL).await.ok()?;
        nodes.iter().all(|node| node.readiness == Readiness::Ready).then_some(())
    })
    .await;
    let removed = hosts[2].identity.node.to_string();
    let query = RemoveNodeQuery { force: true };
    let _: Written =
        hosts[0].local().call(routes::REMOVE_NODE, &[&removed], Some(&query), None::<&()>, CALL).await.unwrap();
    until("two are left", async || (hosts[0].voters() == 1 || hosts[0].voters() == 2).then_some(())).await;

    // Its address comes first, and it is still listening.
    let order = vec![addresses[2], addresses[0], addresses[1]];
    let client = Client::new(Endpoint::Controllers(order), Some(&identity)).unwrap();
    for _ in 0..3 {
        let view: ClusterView = client.invoke(routes::CLUSTER, &[], CALL).await.unwrap();
        assert_eq!(view.controllers.len(), 2);
    }
    let node = crate::support::label(&client, hosts[0].identity.node, "mark").await.unwrap();
    assert_eq!(node.labels.len(), 1);
    let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], CALL).await.unwrap();
    assert_eq!(nodes.len(), 2);
    let mut present = client.current_controllers().unwrap();
    present.sort();
    let mut expected = addresses[..2].to_vec();
    expected.sort();
    assert_eq!(present, expected);
    beating.abort();
}
