//! What reaches a task, and what does not.

use std::sync::atomic::Ordering;
use std::time::Duration;

use stack_proxy::protocol::{HEALTH_PATH, LOG_FILES};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::harness::{Proxy, echo, read_to_close, read_until, status, wait};

#[tokio::test]
async fn malformed_and_ambiguous_requests_reach_no_task() {
    let (backend, requests) = echo("web").await;
    let mut proxy = Proxy::start(&[backend]).await;
    proxy.route("/admin").allow = vec!["192.0.2.0/24".parse().unwrap()];
    proxy.update().await;
    let post = "POST / HTTP/1.1\r\nHost: plain.test\r\n";
    for (request, expected) in [
        ("nonsense\r\n\r\n".to_owned(), "400"),
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), "400"),
        ("GET / HTTP/1.1\r\nHost: plain.test\r\nHost: tls.test\r\n\r\n".to_owned(), "400"),
        ("GET http://tls.test/ HTTP/1.1\r\nHost: plain.test\r\n\r\n".to_owned(), "400"),
        ("GET / HTTP/1.1\r\nHost: x@plain.test\r\n\r\n".to_owned(), "400"),
        ("GET / HTTP/1.1\r\nHost : plain.test\r\n\r\n".to_owned(), "400"),
        ("GET / HTTP/1.1\r\nHost: plain.test\r\nX: a\r\n b\r\n\r\n".to_owned(), "400"),
        (format!("{post}Content-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"), "400"),
        (format!("{post}Transfer-Encoding: chunked\r\ncontent-length: 4\r\n\r\n0\r\n\r\n"), "400"),
        (format!("{post}Content-Length: 1\r\nContent-Length: 2\r\n\r\nab"), "400"),
        (format!("{post}Content-Length: +1\r\n\r\na"), "400"),
        (format!("{post}Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"), "400"),
        (format!("{post}X: {}\r\n\r\n", "a".repeat(66_000)), "431"),
        (format!("{post}{}\r\n", "X: a\r\n".repeat(101)), "431"),
        ("CONNECT plain.test:80 HTTP/1.1\r\nHost: plain.test:80\r\nConnection: close\r\n\r\n".to_owned(), "405"),
        ("GET / HTTP/1.1\r\nHost: unknown.test\r\nConnection: close\r\n\r\n".to_owned(), "404"),
    ] {
        assert_eq!(status(&proxy.raw(&request).await), expected, "{:.120?}", request.get(..120).unwrap_or(&request));
    }
    for (target, expected) in
        [("/admin/x", "403"), ("/x/../admin", "400"), ("/%61dmin", "400"), ("//admin", "400"), ("*", "400")]
    {
        assert_eq!(status(&proxy.send(&format!("GET {target}"), "").await), expected, "{target}");
    }
    assert_eq!(requests.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn paths_and_bodies_arrive_unchanged() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    proxy.route("/api");
    proxy.route("/app").strip_path = true;
    proxy.route("/old").redirect = Some("https://new.test/v2".to_owned());
    proxy.update().await;
    for (target, expected) in [
        ("/api/projects/group%2Fname?q=%20+&", "web GET /api/projects/group%2Fname?q=%20+&\n"),
        ("http://plain.test?x", "web GET /?x\n"),
        ("/app?x=1", "web GET /?x=1\n"),
        ("/app/a", "> x-forwarded-prefix: /app\n"),
        ("/old/a?b", "location: https://new.test/v2/old/a?b\r\n"),
    ] {
        let response = proxy.send(&format!("GET {target}"), "").await;
        assert!(response.contains(expected), "{target}: {response}");
    }
    let response = proxy.send("GET /", "Transfer-Encoding: chunked\r\n\r\n11\r\ncontent-length: 1\r\n0\r\n").await;
    assert!(response.ends_with("\n17 bytes\n"), "{response}");
}

#[tokio::test]
async fn forwarded_headers_are_believed_only_from_trusted_proxies() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    let request = "GET /a?b HTTP/1.1\r\nHost: tls.test\r\nConnection: close\r\nX-Forwarded-Proto: https\r\n\
                   X-Forwarded-For: 6.6.6.6, 203.0.113.9\r\n\r\n";
    let response = proxy.raw(request).await;
    assert!(status(&response) == "308" && response.contains("location: https://tls.test/a?b\r\n"), "{response}");
    let response = proxy.send("GET /", "X-Forwarded-For: 6.6.6.6\r\n").await;
    assert!(response.contains("> x-forwarded-for: 127.0.0.1\n") && !response.contains("6.6.6.6"), "{response}");

    proxy.routes.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    proxy.route("/").allow = vec!["203.0.113.0/24".parse().unwrap()];
    proxy.update().await;
    let response = proxy.raw(request).await;
    for line in
        ["x-forwarded-for: 6.6.6.6, 203.0.113.9, 127.0.0.1", "x-real-ip: 203.0.113.9", "x-forwarded-proto: https"]
    {
        assert!(response.contains(line), "{response}");
    }
    assert_eq!(status(&proxy.send("GET /", "X-Forwarded-For: 203.0.113.9\r\n").await), "200");
    assert_eq!(status(&proxy.send("GET /", "X-Forwarded-For: 203.0.113.9, 6.6.6.6\r\n").await), "403");
}

#[tokio::test]
async fn health_checks_and_challenges_need_no_route() {
    let mut proxy = Proxy::start(&[]).await;
    proxy.routes.challenges.insert("token".to_owned(), "proof".to_owned());
    proxy.routes.hosts.get_mut("plain.test").unwrap().maintenance = Some("<p>soon".to_owned());
    proxy.update().await;
    assert_eq!(status(&proxy.raw(&format!("GET {HEALTH_PATH} HTTP/1.0\r\n\r\n")).await), "200");
    assert_eq!(proxy.curl(&["http://tls.test/.well-known/acme-challenge/token"]).await, "proof");
    assert_eq!(proxy.curl(&["-w", " %{http_code}", "http://plain.test/"]).await, "<p>soon 503");
}

#[tokio::test]
async fn basic_authentication_admits_only_the_listed_users() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    let line = stack_testenv::command("htpasswd").args(["-nbB", "ann", "pass:word"]).output().unwrap().stdout;
    let hash = String::from_utf8(line).unwrap().trim().replace("ann:", "");
    proxy.route("/").users = Some([("ann".to_owned(), hash)].into());
    proxy.update().await;
    assert!(proxy.send("GET /", "").await.contains("www-authenticate: Basic"));
    for (login, is_admitted) in
        [("ann:pass:word", true), ("ann:pass:word", true), ("ann:pass", false), ("bob:pass:word", false)]
    {
        let response = proxy.curl(&["-u", login, "http://plain.test/"]).await;
        assert_eq!(response.contains("x-forwarded-user: ann"), is_admitted, "{login}: {response}");
        assert!(!response.contains("authorization"), "{response}");
    }
}

#[tokio::test]
async fn silent_clients_are_disconnected() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    let timeouts = &mut proxy.routes.timeouts;
    (timeouts.first_request, timeouts.idle, timeouts.upload) =
        (Duration::from_secs(2), Duration::from_secs(1), Duration::from_secs(1));
    proxy.update().await;
    let mut without_handshake = TcpStream::connect(proxy.process.https).await.unwrap();
    let (mut without_bytes, mut idle) = (proxy.connect().await, proxy.connect().await);
    idle.write_all(b"GET / HTTP/1.1\r\nHost: plain.test\r\n\r\n").await.unwrap();
    read_until(&mut idle, "0 bytes\n").await;
    let (in_head, in_body) =
        tokio::join!(proxy.raw("GET / HTTP/1.1\r\nHo"), proxy.send("POST /", "Content-Length: 9\r\n"));
    assert_eq!((in_head.as_str(), status(&in_body)), ("", "408"));
    for stream in [&mut without_handshake, &mut without_bytes, &mut idle] {
        assert_eq!(read_to_close(stream).await, "");
    }
    wait("no connections", async || proxy.process.status().await.unwrap().unwrap().connections == 0).await;
}

#[tokio::test]
async fn requests_are_logged_and_counted_by_route() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    proxy.send("GET /a?token=secret", "User-Agent: \"quoted\"\r\n").await;
    proxy.update().await;
    let file = proxy.process.log_directory.join(LOG_FILES[0]);
    wait("the log", async || std::fs::read_to_string(&file).is_ok_and(|text| text.ends_with('\n'))).await;
    let line: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let fields =
        ["client", "host", "path", "status", "service", "user_agent"].map(|key| line[key].to_string()).join(" ");
    assert_eq!(fields, r#""127.0.0.1" "plain.test" "/a" 200 "shop/web" "\"quoted\"""#);
    let metrics = proxy.process.metrics().await.unwrap();
    assert!(metrics.contains(
        "stack_ingress_requests_total{host=\"plain.test\",path=\"/\",service=\"shop/web\",status=\"2xx\"} 1\n"
    ));
}

#[tokio::test]
async fn the_proxy_has_no_privileges_and_reports_a_port_in_use() {
    let proxy = Proxy::start(&[]).await;
    let pid = proxy.process.status().await.unwrap().unwrap().pid;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(
        !status.contains("Uid:\t0\t")
            && status.contains("CapPrm:\t0000000000000000")
            && status.contains("NoNewPrivs:\t1"),
        "{status}"
    );
    let other =
        stack_proxy::process::Process { run_directory: proxy.directory.path().join("other"), ..proxy.process.clone() };
    let error = other.start(Default::default()).await.unwrap_err().to_string();
    assert!(
        error.starts_with(&format!("cannot listen on port {}: Address already in use", other.http.port())),
        "{error}"
    );
}
