//! Dynamic updates against Knot DNS.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::process::Stdio;
use std::time::{Duration, Instant};

use stack_certificates::dns::{Action, change};
use stack_model::Content;
use stack_model::ingress::DnsProvider;

const ZONE: &str = "@ 60 SOA ns admin 1 60 60 60 60\n@ 60 NS ns\nns 60 A 127.0.0.1\n\
                    *.cdn 60 CNAME balancer.provider.test.\n_acme-challenge.x 60 CNAME x.proofs\n";

#[tokio::test]
async fn a_signed_update_adds_and_removes_only_its_own_value() {
    let directory = tempfile::tempdir().unwrap();
    let (root, port) =
        (directory.path().display(), std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port());
    let configuration = format!(
        "server:\n  rundir: {root}\n  listen: 127.0.0.1@{port}\ndatabase:\n  storage: {root}\n\
         key:\n  - id: acme\n    algorithm: hmac-sha256\n    secret: c2VjcmV0\n\
         acl:\n  - id: acme\n    key: acme\n    action: update\nzone:\n  - domain: a.test\n    file: {root}/zone\n    acl: acme\n"
    );
    let file = directory.path().join("knot.conf");
    std::fs::write(&file, configuration).unwrap();
    std::fs::write(directory.path().join("zone"), ZONE).unwrap();
    let mut server = tokio::process::Command::from(stack_testenv::command("knotd"));
    let _server = server.arg("-c").arg(&file).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let provider = |key: &str| DnsProvider::Rfc2136 {
        server: format!("127.0.0.1:{port}"),
        key_name: "acme".to_owned(),
        algorithm: "hmac-sha256".to_owned(),
        key: Content(key.into()),
    };
    let (good, deadline) = (provider("secret"), Instant::now() + Duration::from_secs(60));
    while let Err(error) = change(&good, Action::Present, "*.shop.a.test", "first").await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    change(&good, Action::Present, "shop.a.test", "second").await.unwrap();
    change(&good, Action::Cleanup, "*.shop.a.test", "first").await.unwrap();
    for (host, value) in [("*.cdn.a.test", "wild"), ("b.cdn.a.test", "below"), ("x.a.test", "delegated")] {
        change(&good, Action::Present, host, value).await.unwrap();
    }
    let zone =
        stack_testenv::command("knotc").arg("-c").arg(&file).args(["zone-read", "a.test"]).output().unwrap().stdout;
    let zone = String::from_utf8(zone).unwrap();
    assert!(zone.contains("_acme-challenge.shop.a.test. 60 TXT \"second\"") && !zone.contains("first"), "{zone}");
    for (name, value) in
        [("_acme-challenge.cdn", "wild"), ("_acme-challenge.b.cdn", "below"), ("x.proofs", "delegated")]
    {
        assert!(zone.contains(&format!(" {name}.a.test. 60 TXT \"{value}\"")), "{zone}");
    }

    let wrong_key = change(&provider("other"), Action::Present, "a.test", "x").await.unwrap_err();
    assert!(wrong_key.contains("check the TSIG key"), "{wrong_key}");
    assert!(change(&good, Action::Present, "b.test", "x").await.unwrap_err().contains("not authoritative"));
}
