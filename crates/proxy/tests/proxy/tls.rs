//! TLS to tasks, and TCP routes. A second proxy is the task with a certificate.

use std::sync::atomic::Ordering::SeqCst;

use hyper_util::rt::{TokioExecutor, TokioIo};
use stack_proxy::protocol::{ANY_HOST, Host, OlderTasks, ProtocolProbe, Route, Transport, Update};

use crate::harness::{Proxy, echo, listen, read_until, route};

fn roots(proxy: &Proxy) -> String {
    proxy.directory.path().join("ca.pem").display().to_string()
}

#[tokio::test]
async fn a_task_is_verified_if_the_route_has_a_ca() {
    let task = Proxy::start(&[echo("web").await.0]).await;
    let mut proxy = Proxy::start(&[task.process.https]).await;
    proxy.routes.hosts.retain(|name, _| name == "plain.test");
    proxy.route("/").options.request_headers.insert("host".to_owned(), "tls.test".to_owned());
    for (ca, expected) in
        [(None, "web POST /"), (Some(roots(&proxy)), "502 Bad Gateway: the TLS"), (Some(roots(&task)), "web POST /")]
    {
        for http2 in [false, true] {
            let roots = ca.as_ref().map(|file| std::fs::read_to_string(file).unwrap());
            proxy.route("/").options.transport =
                Transport { http2, tls: true, server_name: Some("tls.test".to_owned()), roots };
            proxy.update().await;
            let response = proxy.curl(&["-d", "abc", "http://plain.test/"]).await;
            assert!(response.starts_with(expected), "{response}");
            let is_reported =
                async || proxy.process.protocol_mismatches(["web".to_owned()].into()).await.unwrap().contains("web");
            crate::harness::wait("the probe to agree", async || is_reported().await == expected.starts_with("502"))
                .await;
        }
    }
}

#[tokio::test]
async fn a_task_of_another_protocol_is_reported_and_a_right_one_is_asked_once() {
    let (plain, requests) = echo("web").await;
    let task = Proxy::start(&[plain]).await;
    let mut proxy = Proxy::start(&[task.process.https]).await;
    proxy.routes.hosts.retain(|name, _| name == "tls.test");
    proxy.update().await;
    let is_reported =
        async |proxy: &Proxy| !proxy.process.protocol_mismatches(["web".to_owned()].into()).await.unwrap().is_empty();
    crate::harness::wait("a report", async || is_reported(&proxy).await).await;
    crate::harness::wait("a probe without a request", async || {
        let before = requests.load(SeqCst);
        assert!(!is_reported(&task).await);
        before > 0 && requests.load(SeqCst) == before
    })
    .await;
}

#[tokio::test]
async fn passthrough_to_a_port_without_tls_is_reported() {
    let task = Proxy::start(&[echo("web").await.0]).await;
    let mut proxy = Proxy::start(&[]).await;
    for (address, expected) in [(task.process.http, true), (task.process.https, false)] {
        let upstream = proxy.upstream(address);
        let mut tcp = Route { upstream: upstream.clone(), ..route() };
        tcp.options.passthrough = true;
        proxy.routes.hosts = [(ANY_HOST.to_owned(), Host { tcp: Some(tcp), ..Host::default() })].into();
        proxy.update().await;
        crate::harness::wait("the probe to agree", async || {
            proxy.process.protocol_mismatches([upstream.clone()].into()).await.unwrap().contains(&upstream) == expected
        })
        .await;
    }
}

#[tokio::test]
async fn a_silent_task_does_not_hide_the_mismatch_of_the_others() {
    let task = Proxy::start(&[echo("web").await.0]).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut proxy = Proxy::start(&[task.process.https, silent.local_addr().unwrap()]).await;
    proxy.routes.hosts.retain(|name, _| name == "tls.test");
    proxy.update().await;
    let is_reported =
        async || proxy.process.protocol_mismatches(["web".to_owned()].into()).await.unwrap().contains("web");
    crate::harness::wait("a report", is_reported).await;
}

#[tokio::test]
async fn each_task_gets_the_protocol_and_path_of_its_version() {
    let old = Proxy::start(&[echo("old").await.0]).await;
    let mut proxy = Proxy::start(&[old.process.https, echo("new").await.0]).await;
    let mut earlier = Route { strip_path: true, ..Route::default() };
    earlier.options.prefix = Some("/api".to_owned());
    earlier.options.request_headers.insert("host".to_owned(), "tls.test".to_owned());
    earlier.options.transport =
        Transport { http2: true, tls: true, server_name: Some("tls.test".to_owned()), roots: None };
    let tasks = vec![proxy.backends.ready["web"][0].task.clone()];
    let route = proxy.route("/");
    (route.sticky, route.options.older) = (true, vec![OlderTasks { tasks, route: earlier }]);
    proxy.update().await;
    for expected in ["old POST /x\n", "new POST /api/x\n"] {
        let response = proxy.curl(&["-d", "abc", "http://plain.test/api/x"]).await;
        assert!(response.starts_with(expected) && response.contains("3 bytes"), "{response}");
    }
}

#[tokio::test]
async fn a_name_stays_with_the_old_proxy_until_it_has_a_route_and_a_certificate() {
    let old = Proxy::start(&[echo("old").await.0]).await;
    let mut proxy = Proxy::start(&[echo("new").await.0]).await;
    let [http, mut https] =
        [old.process.http, old.process.https].map(|address| Route { upstream: proxy.upstream(address), ..route() });
    https.options.passthrough = true;
    let fallback = Host { routes: [("/".to_owned(), http)].into(), tcp: Some(https), ..Host::default() };
    let moved = std::mem::replace(&mut proxy.routes.hosts, [(ANY_HOST.to_owned(), fallback)].into())
        .remove("tls.test")
        .unwrap();
    let pending = Host { certificate: None, ..moved.clone() };
    let mut protected = pending.clone();
    protected.routes.get_mut("/").unwrap().users = Some([].into());
    for (host, ca, expected) in [
        (None, roots(&old), "old"),
        (Some(pending), roots(&old), "old"),
        (Some(protected.clone()), roots(&old), "old"),
        (Some(moved.clone()), roots(&proxy), "new"),
        // A restore has lost the certificate.
        (Some(protected), roots(&old), "curl: "),
        (Some(moved), roots(&proxy), "new"),
    ] {
        proxy.routes.hosts.extend(host.map(|host| ("tls.test".to_owned(), host)));
        proxy.update().await;
        assert!(proxy.curl(&["--cacert", &ca, "https://tls.test/"]).await.starts_with(expected));
        assert!(proxy.curl(&["http://plain.test/"]).await.starts_with("old GET /"));
    }
    let response = proxy.curl(&["-i", "--http1.1", "-H", "Host: plain.test", "https://tls.test/"]).await;
    assert!(response.starts_with("HTTP/1.1 421") && response.contains("connection: close"), "{response}");
}

#[tokio::test]
async fn a_tcp_route_gets_the_decrypted_bytes_of_permitted_clients() {
    let (listener, address) = listen().await;
    let (mut proxy, mut tcp) = (Proxy::start(&[address]).await, route());
    tcp.options.proxy_protocol = true;
    proxy.routes.hosts.get_mut("tls.test").unwrap().tcp =
        Some(Route { allow: vec!["192.0.2.0/24".parse().unwrap()], ..tcp.clone() });
    proxy.update().await;
    assert!(proxy.curl(&["https://tls.test/denied"]).await.starts_with("curl: "));
    proxy.routes.hosts.get_mut("tls.test").unwrap().tcp = Some(tcp);
    proxy.update().await;
    let mut protected = proxy.routes.clone();
    let host = protected.hosts.get_mut("tls.test").unwrap();
    (host.tcp, host.routes.get_mut("/").unwrap().users) = (None, Some([].into()));
    let task = async {
        let mut task = listener.accept().await.unwrap().0;
        let received = read_until(&mut task, "\r\n\r\n").await;
        proxy.process.update(Update { routes: Some(protected), ..Update::default() }).await.unwrap();
        (task, received)
    };
    let (ending, (_open, received)) = tokio::join!(proxy.curl(&["https://tls.test/"]), task);
    assert!(!ending.starts_with("curl: (28)"), "new access rules end the connection");
    let rest = format!(" {}\r\nGET / HTTP/1.1\r\n", proxy.process.https.port());
    assert!(received.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 ") && received.contains(&rest), "{received}");
}

#[tokio::test]
async fn a_route_for_http1_may_lead_to_a_port_for_http2_only_if_that_speaks_grpc() {
    let (html, grpc) = ("text/html", "application/grpc");
    for (page, call) in [(html, html), (html, grpc), (grpc, grpc)] {
        let (listener, address) = listen().await;
        let respond = hyper::service::service_fn(move |request: http::Request<_>| async move {
            let content_type = if request.method() == http::Method::POST { call } else { page };
            http::Response::builder().header("content-type", content_type).body(String::new())
        });
        stack_spawn::spawn(async move {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            loop {
                stack_spawn::spawn(server.serve_connection(TokioIo::new(listener.accept().await.unwrap().0), respond));
            }
        });
        let proxy = Proxy::start(&[address]).await;
        let (host, transport) = ("plain.test".to_owned(), Transport::default());
        let probe = ProtocolProbe { host, transport, passthrough: false, proxy_protocol: false };
        let is_right = async || proxy.process.is_mismatch(address, probe.clone()).await == Some(page == html);
        crate::harness::wait("the probe of a changed route", is_right).await;
        let is_right = async || {
            proxy.process.protocol_mismatches(["web".to_owned()].into()).await.unwrap().is_empty() == (call == grpc)
        };
        crate::harness::wait("the routine probe", is_right).await;
    }
}
