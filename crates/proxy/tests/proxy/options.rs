//! Headers, CORS, compression, limits, redirects and rewrites.

use std::io::Write as _;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use stack_proxy::protocol::{Cors, RateLimit, Replacement};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{DEADLINE, Proxy, echo, listen, read_until, serve, status};

#[tokio::test]
async fn headers_are_set_and_removed_also_in_responses_of_the_proxy() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    let edits = |pairs: [(&str, &str); 2]| pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    proxy.route("/").options.request_headers = edits([("host", "inner"), ("x-debug", "")]);
    proxy.route("/").options.response_headers = edits([("x-frame-options", "DENY"), ("content-type", "")]);
    proxy.update().await;
    let response = proxy.send("GET /", "X-Debug: 1\r\nX_Debug: 1\r\n").await;
    assert!(response.contains("> host: inner\n") && response.contains("x-frame-options: DENY\r\n"), "{response}");
    assert!(!response.contains("debug") && !response.contains("content-type"), "{response}");
    proxy.set_backends(&[]);
    proxy.update().await;
    assert!(proxy.send("GET /", "").await.contains("x-frame-options: DENY\r\n"));
}

#[tokio::test]
async fn a_preflight_needs_no_login_and_only_listed_origins_may_read() {
    let mut proxy = Proxy::start(&[]).await;
    proxy.route("/").users = Some([].into());
    proxy.route("/").options.cors =
        Some(Cors { origins: vec!["https://a.test".to_owned()], credentials: true, ..Cors::default() });
    proxy.update().await;
    for (method, origin, expected) in [
        ("OPTIONS", "a.test", ("204", true)),
        ("GET", "a.test", ("401", true)),
        ("OPTIONS", "a.test.evil", ("204", false)),
    ] {
        let response = proxy
            .send(
                &format!("{method} /"),
                &format!("Origin: https://{origin}\r\nAccess-Control-Request-Method: PUT\r\n"),
            )
            .await;
        assert_eq!((status(&response), response.contains("allow-origin: https://a.test")), expected, "{response}");
        assert!(
            response.contains("vary: Origin") && response.contains("allow-credentials") == expected.1,
            "{response}"
        );
    }
}

#[tokio::test]
async fn text_is_compressed_for_clients_that_accept_it() {
    let page = async |Path(kind): Path<String>| {
        ([("content-type", kind), ("etag", "\"1\"".to_owned())], "abc".repeat(200_000))
    };
    let mut proxy = Proxy::start(&[serve(Router::new().route("/{*kind}", get(page))).await]).await;
    proxy.route("/").options.compress = true;
    proxy.update().await;
    for (kind, accepted, is_compressed) in [
        ("text/html", "br, gzip", true),
        ("application/ld+json", "gzip;q=0.5", true),
        ("text/html", "gzip;q=0", false),
        ("image/png", "gzip", false),
        ("text/event-stream", "gzip", false),
    ] {
        let response = proxy
            .curl(&[
                "-i",
                "--compressed",
                "-H",
                &format!("Accept-Encoding: {accepted}"),
                &format!("http://plain.test/{kind}"),
            ])
            .await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert_eq!([head.contains("content-encoding: gzip"), head.contains("W/\"1\"")], [is_compressed; 2], "{head}");
        assert!(body == "abc".repeat(200_000), "{kind}");
    }
    let head = proxy.curl(&["-I", "http://plain.test/text/html"]).await;
    assert!(head.contains("vary: Accept-Encoding"), "{head}");
}

#[tokio::test]
async fn compression_holds_back_no_part_of_a_response() {
    let (listener, address) = listen().await;
    let mut proxy = Proxy::start(&[address]).await;
    proxy.route("/").options.compress = true;
    proxy.update().await;
    let mut client = proxy.connect().await;
    client.write_all(b"GET / HTTP/1.0\r\nHost: plain.test\r\nAccept-Encoding: gzip\r\n\r\n").await.unwrap();
    let mut task = listener.accept().await.unwrap().0;
    read_until(&mut task, "\r\n\r\n").await;
    task.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\nfirst").await.unwrap();
    read_until(&mut client, "\r\n\r\n").await;
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    while decoder.get_ref() != b"first" {
        decoder.write_all(&[tokio::time::timeout(DEADLINE, client.read_u8()).await.unwrap().unwrap()]).unwrap();
        decoder.flush().unwrap();
    }
}

#[tokio::test]
async fn a_body_above_the_limit_is_rejected_with_and_without_a_length() {
    let (_silent, address) = listen().await;
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    proxy.route("/").options.max_body_bytes = Some(2);
    proxy.update().await;
    assert_eq!(status(&proxy.send("POST /", "Content-Length: 2\r\n\r\n").await), "200");
    proxy.set_backends(&[address]);
    proxy.update().await;
    for rest in ["Content-Length: 3\r\n\r\na", "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n"] {
        assert_eq!(status(&proxy.send("POST /", rest).await), "413", "{rest}");
    }
}

#[tokio::test]
async fn each_client_has_its_own_rate_which_outlasts_other_changes() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    proxy.routes.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    proxy.route("/").options.rate_limit = Some(RateLimit { interval: Duration::from_secs(3600), burst: 2 });
    for (client, expected) in
        [("2001:db8::1", "200"), ("2001:db8::2", "200"), ("2001:db8::3", "429"), ("192.0.2.1", "200")]
    {
        proxy.update().await;
        let response = proxy.send("GET /", &format!("X-Forwarded-For: {client}\r\n")).await;
        assert_eq!((status(&response), response.contains("retry-after: 3")), (expected, expected == "429"));
    }
}

#[tokio::test]
async fn patterns_redirect_and_rewrite_and_lead_nowhere_else() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    let rule = |pattern: &str, to: &str| Replacement {
        pattern: pattern.to_owned(),
        to: to.to_owned(),
        ..Replacement::default()
    };
    proxy.route("/").options.redirects = vec![
        rule("^/old/(.*)", "/$1"),
        Replacement {
            matches_url: true,
            is_permanent: true,
            ..rule(r"^http://plain\.test/\?id=(\d+)$", "https://new.test/$1")
        },
    ];
    proxy.route("/").options.rewrites = vec![rule(r"^/u/(\w+)$", "/user.php?name=$1"), rule("^/files", "/public/")];
    proxy.route("/broken").options.rewrites = vec![rule("(", "")];
    proxy.update().await;
    for (target, code, expected) in [
        ("/old/a?b", "307", "location: http://plain.test/a?b\r\n"),
        ("/old//evil.test", "307", "location: http://plain.test/evil.test\r\n"),
        ("/?id=7", "308", "location: https://new.test/7\r\n"),
        ("/u/ann?x=1", "200", "GET /user.php?name=ann&x=1\n"),
        ("/files../secret", "400", ""),
        ("/files%2e%2e/secret", "400", ""),
        ("/broken", "503", "closed"),
    ] {
        let response = proxy.send(&format!("GET {target}"), "").await;
        assert!(status(&response) == code && response.contains(expected), "{target}: {response}");
    }
}
