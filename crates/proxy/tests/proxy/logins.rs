//! Forward authentication, and basic authentication under load.

use std::sync::atomic::Ordering;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use futures::future::join_all;
use stack_proxy::protocol::ForwardAuth;

use crate::harness::{Proxy, echo, serve, status};

#[tokio::test]
async fn only_the_authentication_service_admits_and_names_a_client() {
    let decide = async |headers: HeaderMap| {
        let seen = ["method", "proto", "host", "uri"]
            .map(|name| headers[format!("x-forwarded-{name}")].to_str().unwrap())
            .join(" ");
        let status = if ["cookie", "proxy-authorization"].iter().any(|name| headers.contains_key(*name)) {
            StatusCode::OK
        } else {
            StatusCode::UNAUTHORIZED
        };
        (status, [("remote-user", "ann"), ("x-private", "1"), ("set-cookie", "fresh=1")], seen)
    };
    let (backend, requests) = echo("web").await;
    let mut proxy = Proxy::start(&[backend]).await;
    let upstream = proxy.upstream(serve(Router::new().route("/verify", axum::routing::get(decide))).await);
    let (headers, options) = (["remote-user", "remote-groups"].map(str::to_owned), &mut proxy.route("/").options);
    options.forward_auth = Some(ForwardAuth {
        upstream: upstream.clone(),
        path: "/verify".to_owned(),
        headers: headers.to_vec(),
        ..ForwardAuth::default()
    });
    options.identity_headers = headers.into();
    proxy.routes.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    proxy.update().await;

    let denied = proxy.send("DELETE /a?b", "X-Forwarded-Host: open.test\r\nX-Forwarded-Uri: /open\r\n").await;
    assert!(status(&denied) == "401" && denied.ends_with("DELETE http plain.test /a?b"), "{denied}");
    let forged = "Remote-User: root\r\nRemote_Groups: root\r\nRemote.User: root\r\nConnection: remote-user\r\n";
    let response = proxy.send("POST /", &format!("Cookie: s=1\r\n{forged}Content-Length: 2\r\n\r\n")).await;
    assert!(
        ["> remote-user: ann\n", "set-cookie: fresh=1", "\n2 bytes"].iter().all(|part| response.contains(part)),
        "{response}"
    );
    assert!(!response.contains("root") && !response.contains("x-private"), "{response}");
    let response = proxy.send("GET /", "Proxy-Authorization: Basic secret\r\n").await;
    assert!(status(&response) == "200" && !response.contains("secret"), "{response}");

    proxy.backends.ready.remove(&upstream);
    proxy.update().await;
    assert_eq!((status(&proxy.send("GET /", "Cookie: s=1\r\n").await), requests.load(Ordering::SeqCst)), ("503", 2));
}

#[tokio::test]
async fn the_right_password_passes_a_queue_of_wrong_ones() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    proxy.routes.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    proxy.route("/").users = Some([("ann".to_owned(), bcrypt::hash("pw", 8).unwrap())].into());
    proxy.update().await;
    let login = |client: u8, login: &str| {
        stack_spawn::spawn(
            proxy.send("GET /", &format!("X-Forwarded-For: 192.0.2.{client}\r\nAuthorization: Basic {login}\r\n")),
        )
    };
    let wrong: Vec<_> = (0..300).map(|_| login(1, "YW5uOm5v")).collect();
    for response in join_all((0..200).map(|_| login(2, "YW5uOnB3"))).await {
        assert_eq!(status(&response.unwrap()), "200");
    }
    assert!(wrong.iter().any(|request| !request.is_finished()));
}
