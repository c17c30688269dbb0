//! What pebble cannot show: renewal information, profiles and rate limits. The CA here answers only those requests.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use serde_json::{Value, json};
use stack_certificates::acme::{self, Acme};
use stack_certificates::x509;
use stack_model::ingress::{AcmeSettings, Challenge};
use stack_model::{Content, Timestamp};

/// Returns its settings, and the payloads of the orders that it has received.
async fn start_ca() -> (AcmeSettings, Arc<Mutex<Vec<Value>>>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let base = format!("http://{}", listener.local_addr().unwrap());
    let directory = json!({
        "newNonce": format!("{base}/nonce"), "newAccount": format!("{base}/account"), "newOrder": format!("{base}/order"),
        "renewalInfo": format!("{base}/ari"), "meta": {"profiles": {"tlsserver": "45 days"}},
    });
    let orders = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&orders);
    let order = move |headers: HeaderMap, body: String| async move {
        assert!(headers.contains_key("user-agent"));
        let payload = serde_json::from_str::<Value>(&body).unwrap()["payload"].as_str().unwrap().to_owned();
        let payload: Value =
            serde_json::from_slice(&base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(payload).unwrap()).unwrap();
        received.lock().unwrap().push(payload.clone());
        match (payload["identifiers"][0]["value"].as_str().unwrap(), payload.get("replaces")) {
            ("lost.test", Some(_)) => problem(StatusCode::CONFLICT, "alreadyReplaced"),
            ("limited.test", _) => problem(StatusCode::TOO_MANY_REQUESTS, "rateLimited"),
            ("down.test", _) => problem(StatusCode::SERVICE_UNAVAILABLE, "serverInternal"),
            (_, replaces) => {
                let order = json!({"status": "pending", "authorizations": [], "finalize": "f", "replaces": replaces});
                ([("location", "order-url")], Json(order)).into_response()
            }
        }
    };
    let window = json!({"suggestedWindow": {"start": "2030-01-01T00:00:00Z", "end": "2030-01-03T00:00:00Z"}});
    let resumed = json!({"status": "pending", "authorizations": [format!("{base}/authorization")], "finalize": "f"});
    let challenge = json!({"type": "http-01", "url": format!("{base}/challenge"), "token": "t", "status": "pending"});
    let reads = Arc::new(AtomicUsize::new(0));
    let authorization = move || async move {
        let status = if reads.fetch_add(1, Ordering::SeqCst) < 2 { "pending" } else { "valid" };
        Json(json!({"identifier": {"type": "dns", "value": "a.test"}, "status": status, "challenges": [challenge]}))
    };
    let router = Router::new()
        .route("/resumed", post(Json(resumed)))
        .route("/authorization", post(authorization))
        .route("/challenge", post(async || problem(StatusCode::BAD_REQUEST, "malformed")))
        .route("/directory", get(Json(directory)))
        .route("/nonce", get([("replay-nonce", "n")]))
        .route("/account", post(([("location", "account-url")], "{}")))
        .route("/order", post(order))
        .route("/ari/{id}", get(([("retry-after", "21600")], Json(window))));
    stack_spawn::spawn(async { axum::serve(listener, router).await });
    let root = x509::public_part(&x509::new_ca("root", Timestamp(1 << 40)).unwrap());
    (
        AcmeSettings {
            directory: format!("{base}/directory"),
            email: None,
            profile: Some("tlsserver".to_owned()),
            root,
        },
        orders,
    )
}

fn problem(status: StatusCode, kind: &str) -> Response {
    let body = json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": "no\u{1b}[2J", "status": status.as_u16()});
    (status, [("retry-after", "7200")], Json(body)).into_response()
}

async fn open(settings: &AcmeSettings) -> (Acme, Content) {
    let now = Timestamp(1 << 40);
    let certificate = x509::issue(&x509::new_ca("c", now).unwrap(), "a.test", now).unwrap();
    (Acme::open(settings, &acme::register(settings).await.unwrap()).await.unwrap(), certificate)
}

#[tokio::test]
async fn a_renewal_names_its_predecessor_unless_a_lost_order_has_replaced_it() {
    let (settings, orders) = start_ca().await;
    let (acme, certificate) = open(&settings).await;
    let window = acme.renewal_window(&certificate).await.unwrap().unwrap();
    assert_eq!((window.start, window.end.since(window.start).0), (Timestamp(1_893_456_000_000), 2 * 86_400_000));
    for host in ["a.test", "lost.test"] {
        assert_eq!(acme.order(host, Some(&certificate)).await.unwrap().url(), "order-url");
    }
    let orders = orders.lock().unwrap();
    assert_eq!(orders.iter().map(|order| order["replaces"].is_string()).collect::<Vec<_>>(), [true, true, false]);
    assert!(orders.iter().all(|order| order["profile"] == "tlsserver"));
}

#[tokio::test]
async fn a_rate_limit_is_obeyed_and_an_outage_is_no_rejection() {
    let (settings, orders) = start_ca().await;
    let (acme, certificate) = open(&settings).await;
    let error = acme.order("limited.test", Some(&certificate)).await.err().unwrap();
    assert_eq!(
        (error.is_rejected, error.retry_after, orders.lock().unwrap().len()),
        (false, Some(Duration::from_secs(7200)), 1)
    );
    assert_eq!(error.reason, "the CA responded: no [2J");
    assert!(!acme.order("down.test", Some(&certificate)).await.err().unwrap().is_rejected);
    assert_eq!(orders.lock().unwrap().len(), 2, "a renewal is not repeated without its predecessor");
    let unknown = acme::register(&AcmeSettings { profile: Some("x".to_owned()), ..settings }).await.unwrap_err();
    assert_eq!(unknown.reason, "the CA has no profile `x`; it offers [tlsserver]");
}

#[tokio::test]
async fn a_rejected_challenge_is_no_failure_once_the_validation_of_a_previous_leader_has_ended() {
    let (settings, _) = start_ca().await;
    let mut order = open(&settings).await.0.resume(&settings.directory.replace("directory", "resumed")).await.unwrap();
    assert!(order.challenge(Challenge::Http).await.unwrap().is_some());
    assert!(order.start_validation(Challenge::Http).await.is_err(), "the authorization is still pending");
    order.start_validation(Challenge::Http).await.unwrap();
}
