use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};
use stack_api::token::AccessToken;
use stack_api::{Client, Endpoint};
use stack_model::Digest;
use tower::ServiceExt as _;

use super::*;

const HOST: (&str, &str) = ("host", "127.0.0.1:7000");

fn assets() -> Assets {
    Assets(BTreeMap::from([("index.html".to_owned(), b"page".to_vec().into())]))
}

/// A console without a cluster: a request that passes all checks gets 503.
fn local() -> (Console, Arc<Mutex<Vec<String>>>) {
    let tokens = Arc::<Mutex<Vec<String>>>::default();
    let (announced, client) =
        (Arc::clone(&tokens), Client::new(Endpoint::Socket("/nonexistent".into()), None).unwrap());
    (Console::local(&client, 7000, assets(), move |token| announced.lock().push(token.to_owned())), tokens)
}

async fn send(console: &Console, line: &str, headers: &[(&str, &str)], body: Option<Value>) -> Response<Body> {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(path).header("content-type", "application/json");
    let request = headers
        .iter()
        .fold(request.header("accept-encoding", "gzip"), |request, (name, value)| request.header(*name, *value));
    let body = body.map(|body| Body::from(body.to_string())).unwrap_or_default();
    console.clone().router().oneshot(request.body(body).unwrap()).await.unwrap()
}

async fn status(console: &Console, line: &str, headers: &[(&str, &str)]) -> u16 {
    send(console, line, headers, None).await.status().as_u16()
}

async fn sign_in(console: &Console, token: &str) -> Option<(String, String)> {
    let response = send(console, "POST /session", &[HOST], Some(json!({"token": token}))).await;
    let cookie = response.headers().get("set-cookie")?.to_str().unwrap().to_owned();
    assert!(cookie.ends_with("HttpOnly; SameSite=Strict"), "{cookie}");
    let body: Value = serde_json::from_slice(&axum::body::to_bytes(response.into_body(), 1024).await.unwrap()).unwrap();
    Some((cookie.split(';').next().unwrap().to_owned(), body["key"].as_str().unwrap().to_owned()))
}

#[tokio::test]
async fn a_token_works_once_and_a_session_needs_its_cookie_and_its_key() {
    let (console, tokens) = local();
    let first = tokens.lock()[0].clone();
    assert_eq!(sign_in(&console, "guess").await, None);
    let (cookie, key) = sign_in(&console, &first).await.unwrap();
    assert_eq!(sign_in(&console, &first).await, None);
    let second = tokens.lock()[1].clone();
    let (_, other_key) = sign_in(&console, &second).await.unwrap();
    let (cookie, key) = (("cookie", cookie.as_str()), ("x-console-key", key.as_str()));
    for headers in [&[HOST][..], &[HOST, cookie], &[HOST, key], &[HOST, cookie, ("x-console-key", &other_key)]] {
        assert_eq!(status(&console, "GET /v1/status", headers).await, 401, "{headers:?}");
    }
    assert_eq!(status(&console, "GET /v1/status", &[HOST, cookie, key]).await, 503);
    assert_eq!(status(&console, "DELETE /session", &[HOST, cookie, key]).await, 200);
    assert_eq!(status(&console, "GET /v1/status", &[HOST, cookie, key]).await, 401);
}

#[tokio::test]
async fn other_host_names_sites_and_routes_are_rejected() {
    let (console, tokens) = local();
    let token = tokens.lock()[0].clone();
    let (cookie, key) = sign_in(&console, &token).await.unwrap();
    for (line, more, expected) in [
        ("POST /v1/scale", &[HOST, ("origin", "http://127.0.0.1:7000")][..], 503),
        ("POST /v1/scale", &[("host", "localhost:9"), ("origin", "http://localhost:9")], 503),
        ("POST /v1/scale", &[HOST, ("origin", "http://127.0.0.1:7001")], 403),
        ("POST /v1/scale", &[HOST, ("origin", "null")], 403),
        ("GET /v1/status", &[HOST, ("sec-fetch-site", "same-site")], 403),
        ("GET /v1/status", &[("host", "rebound.test:7000"), ("sec-fetch-site", "same-origin")], 403),
        ("GET /", &[("host", "127.0.0.1.rebound.test")], 403),
        ("GET /stacks/shop", &[HOST, ("sec-fetch-site", "cross-site")], 200),
        ("GET /assets/../Cargo.toml", &[HOST], 404),
        ("GET /socket", &[HOST, ("origin", "http://other.test")], 403),
        ("GET /socket", &[HOST], 403),
        ("GET /v1/cluster/backup", &[HOST], 404),
        ("POST /v1/tokens/mine", &[HOST], 404),
        ("DELETE /v1/stacks/shop", &[HOST], 404),
        ("GET /v1/stacks/%2E%2E/status", &[HOST], 404),
    ] {
        let headers = [more, &[("cookie", &cookie), ("x-console-key", &key)]].concat();
        let response = send(&console, line, &headers, None).await;
        assert_eq!(response.status(), expected, "{line} {more:?}");
        assert!(response.headers()["content-security-policy"].to_str().unwrap().starts_with("default-src 'none'"));
    }
}

#[tokio::test]
async fn a_published_console_connects_only_to_its_own_controllers() {
    let bind = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (decoy, closed) = (bind(), bind().local_addr().unwrap());
    decoy.set_nonblocking(true).unwrap();
    let console = Console::published("https://Console.test:443/".parse().unwrap(), vec![closed], assets());
    let token = AccessToken::new(Digest::of(b"ca"), [7; 32], vec![decoy.local_addr().unwrap()]).reveal();
    let headers = [("host", "console.test"), ("origin", "https://console.test")];
    let response = send(&console, "POST /session", &headers, Some(json!({"token": token}))).await;
    assert_eq!((response.status().as_u16(), response.headers().get("set-cookie")), (503, None));
    decoy.accept().unwrap_err();
    assert_eq!(status(&console, "GET /v1/status", &headers).await, 401);
    assert_eq!(status(&console, "GET /v1/status", &[headers[0], ("origin", "http://console.test")]).await, 403);
    assert_eq!(status(&console, "GET /", &[HOST]).await, 403);
    for url in ["http://a.test", "a.test", "https://a.test/console", "https://ann@a.test", "https://"] {
        assert_eq!(url.parse::<PublicUrl>(), Err(PublicUrlError), "{url}");
    }
}
