//! Logins.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use reqwest::Method;
use stack_registry::Settings;

use crate::support::{TestRegistry, header, refusal};

#[tokio::test]
async fn every_request_needs_a_login() {
    let served = TestRegistry::start(Settings::default()).await;
    served.put_image("app", "1", "a layer").await;
    for path in ["/v2/", "/v2/app/tags/list", "/v2/none/tags/list", "/v2/_catalog"] {
        let response = served.plain(Method::GET, path).send().await.unwrap();
        assert!(header(&response, "www-authenticate").starts_with("Basic realm="), "{path}");
        let (status, code, _) = refusal(response).await;
        assert_eq!((status, code.as_str()), (401, "UNAUTHORIZED"), "{path}");
        let response = served.plain(Method::GET, path).basic_auth("writer", Some("other")).send().await.unwrap();
        assert_eq!(response.status(), 401);
    }
    let response = served.get("/v2/").await;
    assert_eq!(header(&response, "docker-distribution-api-version"), "registry/2.0");
    assert_eq!((response.status().as_u16(), response.text().await.unwrap().as_str()), (200, "{}"));
}

#[tokio::test]
async fn readers_may_not_write() {
    let served = TestRegistry::start(Settings::default()).await;
    served.put_image("app", "1", "a layer").await;
    let ask =
        async |method, path| served.plain(method, path).basic_auth("reader", Some("secret")).send().await.unwrap();
    assert_eq!(ask(Method::GET, "/v2/app/manifests/1").await.status(), 200);
    for (method, path) in [(Method::POST, "/v2/app/blobs/uploads/"), (Method::DELETE, "/v2/app/manifests/1")] {
        let (status, code, reason) = refusal(ask(method, path).await).await;
        assert_eq!((status, code.as_str()), (403, "DENIED"), "{reason}");
    }
}

#[tokio::test]
async fn anonymous_pull_works_if_enabled() {
    let served = TestRegistry::start(Settings { anonymous_pull: true, ..Settings::default() }).await;
    served.put_image("app", "1", "a layer").await;
    let request = served.plain(Method::GET, "/v2/app/manifests/1");
    // Some clients send an empty login.
    let again = request.try_clone().unwrap().basic_auth("", Some(""));
    assert_eq!(request.send().await.unwrap().status(), 200);
    assert_eq!(again.send().await.unwrap().status(), 200);
    let response = served.plain(Method::POST, "/v2/app/blobs/uploads/").send().await.unwrap();
    assert_eq!(response.status(), 401);

    // Docker uses this endpoint to decide whether it needs a login.
    let response = served.plain(Method::GET, "/v2/").send().await.unwrap();
    assert_eq!(response.status(), 401);
    let realm = format!("https://{}/v2/_token", served.address);
    assert_eq!(header(&response, "www-authenticate"), format!(r#"Bearer realm="{realm}",service="stack registry""#));
    let token = async |login: Option<&str>, scope: &str| {
        let mut request = served.plain(Method::GET, &format!("/v2/_token?service=stack+registry&scope={scope}"));
        if let Some(password) = login {
            request = request.basic_auth("writer", Some(password));
        }
        let response = request.send().await.unwrap();
        let text = response.text().await.unwrap();
        serde_json::from_str::<serde_json::Value>(&text).unwrap()["token"].as_str().map(str::to_owned)
    };
    let ask = async |method, path, token: &str| {
        served.plain(method, path).bearer_auth(token).send().await.unwrap().status().as_u16()
    };
    let nobody = token(None, "repository:app:pull").await.unwrap();
    assert_eq!(ask(Method::GET, "/v2/", &nobody).await, 200);
    assert_eq!(ask(Method::POST, "/v2/app/blobs/uploads/", &nobody).await, 401);
    let writer = token(Some("secret"), "repository:app:pull,push").await.unwrap();
    assert_eq!(ask(Method::POST, "/v2/app/blobs/uploads/", &writer).await, 202);
    assert_eq!(token(Some("wrong"), "").await, None);
    // Docker sends another registry's credentials to a mirror.
    assert_eq!(token(Some("wrong"), "repository:library/nginx:pull").await, Some(nobody));
}

#[tokio::test]
async fn login_results_are_cached() {
    let served = TestRegistry::start(Settings::default()).await;
    for _ in 0..20 {
        assert_eq!(served.get("/v2/").await.status(), 200);
    }
    // On a slow machine, the cache entry may expire during the test.
    assert!(served.catalogue.checked.load(Ordering::Relaxed) < 20);
}

#[tokio::test]
async fn a_certificate_replaces_the_login() {
    let served = TestRegistry::start(Settings::default()).await;
    let client = served.certified();
    let response = client.get(format!("https://{}/v2/", served.address)).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.version()), (200, reqwest::Version::HTTP_11));
    let response = client.post(format!("https://{}/v2/a/blobs/uploads/", served.address)).send().await.unwrap();
    assert_eq!(response.status(), 202);
    let response = served.get("/v2/").await;
    assert_eq!((response.status().as_u16(), response.version()), (200, reqwest::Version::HTTP_2));
}

#[tokio::test]
async fn brute_force_is_throttled_without_delaying_other_clients() {
    let served = TestRegistry::start(Settings::default()).await;
    assert_eq!(served.get("/v2/").await.status(), 200);
    let start = Instant::now();
    for guess in 0..7 {
        let request = served.plain(Method::GET, "/v2/").basic_auth("writer", Some(guess.to_string()));
        assert_eq!(request.send().await.unwrap().status(), 401);
    }
    assert!(start.elapsed() >= Duration::from_millis(750), "{:?}", start.elapsed());
    assert_eq!(served.get("/v2/").await.status(), 200);
}
