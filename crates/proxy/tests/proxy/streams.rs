//! Connections that last.

use std::time::Duration;

use axum::Router;
use axum::extract::ws::WebSocketUpgrade;
use futures::{SinkExt as _, StreamExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::tungstenite::Message;

use crate::harness::{Proxy, echo, listen, read_to_close, read_until, serve, status, wait};

#[tokio::test]
async fn a_websocket_survives_new_routes_and_an_upgrade_of_the_proxy() {
    let handler = async |upgrade: WebSocketUpgrade| {
        upgrade.on_upgrade(async |socket| {
            let (sink, stream) = socket.split();
            let _ = stream.forward(sink).await;
        })
    };
    let mut proxy = Proxy::start(&[serve(Router::new().fallback(handler)).await]).await;
    let (mut socket, _) = tokio_tungstenite::client_async("ws://plain.test/", proxy.connect().await).await.unwrap();
    let mut ping = async |text: &str| {
        socket.send(Message::text(text)).await.unwrap();
        assert_eq!(socket.next().await.unwrap().unwrap(), Message::text(text));
    };
    ping("first").await;
    proxy.routes.hosts.remove("tls.test");
    proxy.set_backends(&[echo("new").await.0]);
    let old = proxy.update().await;
    assert_eq!(old.draining_since, None);
    ping("after new routes").await;
    assert_ne!(proxy.replace().await.pid, old.pid);
    assert!(proxy.send("GET /", "").await.contains("new GET /"));
    ping("after the upgrade").await;
    drop(socket);
    wait("the old process to exit", async || !std::path::Path::new(&format!("/proc/{}", old.pid)).exists()).await;
}

#[tokio::test]
async fn each_event_arrives_before_the_next_one_is_sent() {
    let (listener, address) = listen().await;
    let proxy = Proxy::start(&[address]).await;
    let mut client = proxy.connect().await;
    client.write_all(b"GET / HTTP/1.1\r\nHost: plain.test\r\n\r\n").await.unwrap();
    let mut task = listener.accept().await.unwrap().0;
    read_until(&mut task, "\r\n\r\n").await;
    task.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await
        .unwrap();
    read_until(&mut client, "\r\n\r\n").await;
    for event in ["data: 1\n\n", "data: 2\n\n"] {
        task.write_all(format!("9\r\n{event}\r\n").as_bytes()).await.unwrap();
        read_until(&mut client, event).await;
    }
    // A response that is cut off must not look complete.
    drop(task);
    assert!(!read_to_close(&mut client).await.contains('0'));
}

#[tokio::test]
async fn an_upload_may_last_longer_than_any_timeout() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    let limit = Duration::from_secs(5);
    (proxy.routes.timeouts.first_request, proxy.routes.timeouts.idle, proxy.routes.timeouts.upload) =
        (limit, limit, limit);
    proxy.route("/").timeout = limit;
    proxy.update().await;
    let (mut client, chunk) = (proxy.connect().await, vec![0; 1 << 20]);
    let head =
        format!("PUT / HTTP/1.1\r\nHost: plain.test\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", 100 << 20);
    client.write_all(head.as_bytes()).await.unwrap();
    let mut pace = tokio::time::interval(Duration::from_millis(110));
    for _ in 0..100 {
        pace.tick().await;
        client.write_all(&chunk).await.unwrap();
    }
    let response = read_to_close(&mut client).await;
    assert!(status(&response) == "200" && response.ends_with("104857600 bytes\n"), "{response}");
}
