//! A stream or an upload that stalls or is cut short affects nothing else.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::routing::post;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

use crate::harness::{DEADLINE, Proxy, echo, listen, read_until, serve, status, wait};

fn endless(chunks: Arc<AtomicUsize>) -> Body {
    Body::from_stream(futures::stream::repeat_with(move || {
        chunks.fetch_add(1, Ordering::SeqCst);
        Ok::<_, Infallible>(vec![0; 1 << 16])
    }))
}

async fn client(proxy: &Proxy) -> SendRequest<Body> {
    let (sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(proxy.connect().await)).await.unwrap();
    stack_spawn::spawn(connection);
    sender
}

#[tokio::test]
async fn stalled_streams_in_both_directions_block_no_call() {
    let chunks = Arc::new(AtomicUsize::new(0));
    let sent = Arc::clone(&chunks);
    let router = Router::new()
        .route("/feed", post(async move || endless(sent)))
        .route("/deaf", post(async |_unread: Request| std::future::pending::<()>().await))
        .route("/echo", post(async |body: String| body));
    let proxy = Proxy::start(&[serve(router).await]).await;
    let call = |path: &str, body| {
        Request::post(format!("http://plain.test{path}")).header("content-type", "application/grpc").body(body).unwrap()
    };
    let (mut shared, mut paused) = (client(&proxy).await, Vec::new());
    for _ in 0..12 {
        paused.push(client(&proxy).await.send_request(call("/feed", Body::empty())).await.unwrap());
        stack_spawn::spawn(shared.send_request(call("/deaf", endless(Arc::clone(&chunks)))));
    }
    wait("full windows", async || {
        sleep(Duration::from_millis(500)).await;
        chunks.swap(0, Ordering::SeqCst) == 0
    })
    .await;
    let ping = async {
        axum::body::to_bytes(Body::new(shared.send_request(call("/echo", "ping".into())).await.unwrap()), 9).await
    };
    assert_eq!(timeout(DEADLINE, ping).await.unwrap().unwrap(), "ping");
}

#[tokio::test]
async fn an_early_response_to_an_upload_arrives() {
    let (listener, address) = listen().await;
    stack_spawn::spawn(async move {
        while let Ok((mut task, _)) = listener.accept().await {
            read_until(&mut task, "\r\n\r\n").await;
            task.write_all(b"HTTP/1.1 413 No\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno").await.unwrap();
        }
    });
    let (proxy, body) = (Proxy::start(&[address]).await, vec![0; 20 << 20]);
    let file = proxy.directory.path().join("upload").display().to_string();
    std::fs::write(&file, &body).unwrap();
    for _ in 0..8 {
        for version in ["--http1.1", "--http2"] {
            assert_eq!(
                proxy.curl(&[version, "-w", " %{http_code}", "-T", &file, "https://tls.test/"]).await,
                "no 413",
                "{version}"
            );
        }
        // Many clients read only after they have sent everything.
        let (mut client, head) = (
            proxy.connect().await,
            format!("PUT / HTTP/1.1\r\nHost: plain.test\r\nContent-Length: {}\r\n\r\n", body.len()),
        );
        client.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
        assert_eq!(status(&read_until(&mut client, "\r\n\r\nno").await), "413");
    }
}

#[tokio::test]
async fn a_connection_may_pause_anywhere_and_no_body_is_taken_for_a_head() {
    let proxy = Proxy::start(&[echo("web").await.0]).await;
    let mut client = proxy.connect().await;
    for (part, expected) in [
        ("GET /1 HTTP/1.1\r\nHost: plain.test\r\n\r\nGET /2 HT", "GET /1\n"),
        ("TP/1.1\r\nHost: plain.test\r\n\r\n", "GET /2\n"),
        ("PUT / HTTP/1.1\r\nHost: unknown.test\r\nContent-Length: 8\r\n\r\n", "404"),
        ("GET /<<<GET /3 HTTP/1.1\r\nHost: plain.test\r\n\r\n", "web GET /3\n"),
        ("GET /4?\" HTTP/1.1\r\nHost: plain.test\r\n\r\n", "GET /4?%22\n"),
    ] {
        client.write_all(part.as_bytes()).await.unwrap();
        read_until(&mut client, expected).await;
        // Long enough for the connection to be parked.
        sleep(Duration::from_millis(1600)).await;
    }
}
