//! Changes of routes that the old tasks of a release could not serve safely.

#![allow(clippy::unwrap_used, reason = "a helper that cannot go on fails its test")]

use serde_json::{Value, json};
use stack_api::routes;
use stack_api::views::DeployResponse;

use crate::support::{Host, beat, post, stack, tuning, until};

/// The name of a service, its image, and the host name of its route.
type Site<'a> = (&'a str, &'a str, &'a str);

/// Each site with its `forward_auth`, or null.
async fn deploy_stack(host: &Host, name: &str, sites: &[(Site<'_>, Value)]) -> Result<(), String> {
    let mut request = stack(name, "web:1", 1);
    request.spec.services.clear();
    for ((service, image, site), auth) in sites {
        let route = json!({"host": site, "path": "/", "port": 80, "tls": "none", "options": {"forward_auth": auth}});
        let mut spec = stack(name, image, 1).spec.services.into_values().next().unwrap();
        spec.ingress.push(serde_json::from_value(route).unwrap());
        request.spec.services.insert(service.parse().unwrap(), spec);
    }
    let response = post::<_, DeployResponse>(&host.local(), routes::DEPLOY, &[name], &request).await;
    response.map(drop).map_err(|error| error.to_string())
}

/// A site whose `forward_auth` asks `path` of `login`.
async fn deploy(host: &Host, login: Site<'_>, path: &str) -> Result<(), String> {
    let web = (("web", "web:1", "shop.test"), json!({"service": login.0, "path": path}));
    deploy_stack(host, "shop", &[web, (login, Value::Null)]).await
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

#[tokio::test(flavor = "multi_thread")]
async fn a_new_site_of_any_stack_asks_an_old_login_only_with_a_path_that_is_in_use() {
    let hosts = [Host::first(tuning()).await];
    let ([host], heartbeats) = (&hosts, beat(&hosts));
    let (old, new) = (("login", "web:1", "login.test"), ("login", "web:2", "login.test"));
    let wiki = |path| (("wiki", "web:1", "wiki.test"), json!({"service": "shop/login", "path": path}));
    deploy(host, old, "/auth").await.unwrap();
    until("tasks", async || (host.controller().store().state().tasks.len() >= 2).then_some(())).await;
    let of_same_stack = deploy_stack(host, "shop", &[wiki("/verify"), (new, Value::Null)]).await;
    deploy(host, new, "/auth").await.unwrap();
    for error in [of_same_stack, deploy_stack(host, "docs", &[wiki("/verify")]).await].map(Result::unwrap_err) {
        assert!(error.contains("the old tasks of `shop/login`"), "{error}");
    }
    deploy_stack(host, "docs", &[wiki("/auth")]).await.unwrap();
    heartbeats.abort();
}
