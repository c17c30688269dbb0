//! Changes of routes that the old tasks of a release could not serve safely.

#![allow(clippy::unwrap_used, reason = "a helper that cannot go on fails its test")]

use serde_json::json;
use stack_api::routes;
use stack_api::views::DeployResponse;

use crate::support::{Host, beat, post, stack, tuning, until};

/// A site whose `forward_auth` asks `path` of the service `login`.
async fn deploy(host: &Host, (login, image, name): (&str, &str, &str), path: &str) -> Result<(), String> {
    let service = |image, name, options| {
        let route = json!({"host": name, "path": "/", "port": 80, "tls": "none", "options": options});
        let mut service = stack("shop", image, 1).spec.services.into_values().next().unwrap();
        service.ingress.push(serde_json::from_value(route).unwrap());
        service
    };
    let mut request = stack("shop", "web:1", 1);
    let web = service("web:1", "shop.test", json!({"forward_auth": {"service": login, "path": path}}));
    request.spec.services =
        [("web".parse().unwrap(), web), (login.parse().unwrap(), service(image, name, json!({})))].into();
    let response = post::<_, DeployResponse>(&host.local(), routes::DEPLOY, &["shop"], &request).await;
    response.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_login_is_not_asked_with_the_path_of_the_new_one() {
    let hosts = [Host::first(tuning()).await];
    let ([host], heartbeats) = (&hosts, beat(&hosts));
    deploy(host, ("login", "web:1", "login.test"), "/auth").await.unwrap();
    until("tasks", async || (host.controller().store().state().tasks.len() >= 2).then_some(())).await;
    for login in ["login", "sso"] {
        let error = deploy(host, (login, "web:2", "login.test"), "/verify").await.unwrap_err();
        assert!(error.contains("the old tasks of `shop/login` would get the new `forward_auth.path`"), "{error}");
    }
    deploy(host, ("login", "web:1", "login.test"), "/check").await.unwrap();
    deploy(host, ("login", "web:2", "login.test"), "/check?group=staff").await.unwrap();
    deploy(host, ("sso", "web:2", "sso.test"), "/verify").await.unwrap();
    heartbeats.abort();
}
