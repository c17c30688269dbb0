//! Revocation, the audit log, join tokens and the registry.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use stack_api::{Client, ClientError, Endpoint, Identity, routes};
use stack_testenv::namespaced::{NamespacedCluster, text};

use super::{Bearer, admin, eventually, idle, leader, list, words};
use crate::commands::{on, on_ok, wipe};
use crate::{cluster, failover_cluster, identities, web};

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns once the command has printed a line.
fn streaming(mut command: Command) -> KillOnDrop {
    let mut child = KillOnDrop(command.stdout(Stdio::piped()).spawn().expect("stack runs"));
    let mut line = String::new();
    BufReader::new(child.0.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("a line");
    assert!(!line.is_empty(), "{command:?} printed nothing");
    child
}

/// Waits until a host's own port accepts or rejects an identity.
fn wait_for_host(cluster: &NamespacedCluster, host: &str, identity: &Identity, route: routes::Route, accepts: bool) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let address = format!("{}:4600", cluster.host(host).address).parse().expect("an address");
    let client =
        Client::new(Endpoint::Node(identities::identity(cluster, host).0, address), Some(identity)).expect("a client");
    cluster.wait(&format!("{host} accepts: {accepts}"), || {
        match runtime.block_on(client.invoke::<Value>(route, &[], Duration::from_secs(30))) {
            Err(ClientError::Refused(_)) if !accepts => Ok(()),
            Ok(_) | Err(ClientError::Unexpected { .. }) if accepts => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn a_revocation_ends_streams_reaches_workers_and_is_audited() {
    let cluster = cluster(4, 3, &["--set", "node_timeout=30s"]);
    let ci = Bearer::create(&cluster, "ci --role deployer --stack shop --exec --allow port:8080 --expires 1h");
    let file = cluster.file("shop.yml", &web(1, "a-secret-value"));
    ci.ok(&format!("deploy {file}"));
    ci.denied(&format!("deploy --name other {file}"), "lacks the right `deploy` on stack `other`");

    // A leaked token.
    let mut exec = ci.command("exec shop/worker sh -c");
    exec.arg("echo a-secret-value; sleep 1000");
    let mut streams = [streaming(ci.command("logs --follow shop/worker")), streaming(exec)];
    admin(&cluster, "token rm ci");
    for stream in &mut streams {
        let status = cluster.wait("the end of a stream", || stream.0.try_wait().expect("a status").ok_or(()));
        assert!(!status.success());
    }
    ci.denied("ls", "revoked");

    // A lost laptop.
    let context = admin(&cluster, "user add ana --role admin");
    admin(&cluster, &format!("context import ana {}", cluster.file("ana.json", &context)));
    assert!(admin(&cluster, "--context ana user whoami").contains("ana"));
    let context: Value = serde_json::from_str(&context).expect("JSON");
    let part = |name: &str| context["remote"][name].as_str().expect("text").to_owned();
    let ana = Identity { ca_certificate: part("ca_certificate"), certificate: part("certificate"), key: part("key") };
    wait_for_host(&cluster, "node4", &ana, routes::METRICS, true);
    admin(&cluster, "user rm ana");
    assert!(text(&cluster.stack(&words("context export ana"))).contains("was revoked"));
    for host in ["node1", "node2", "node3", "node4"] {
        wait_for_host(&cluster, host, &ana, routes::METRICS, false);
    }

    let expected = [("change", "deploy"), ("access", "exec"), ("denial", "")];
    let has_all = || {
        let entries = list(&cluster, "audit --actor ci --since 1h");
        let has = |(kind, action): &(&str, &str)| {
            entries.iter().any(|entry| entry["kind"] == *kind && entry["action"].to_string().contains(action))
        };
        if expected.iter().all(has) { Ok(()) } else { Err(entries) }
    };
    cluster.wait("the audit entries", has_all);
    let lost = leader(&cluster);
    cluster.dev(&["kill", &lost]);
    has_all().expect("the audit log survives its leader");
    let whole = eventually(&cluster, "audit --format json");
    assert!(!whole.contains("a-secret-value") && !whole.contains(&ci.token), "{whole}");
    assert!(list(&cluster, "audit --stack shop").iter().all(|entry| entry["stack"] == "shop"));

    // A compromised controller: its certificate stays valid, and workers no longer obey it.
    let stolen = identities::identity(&cluster, &lost).1;
    wait_for_host(&cluster, "node4", &stolen, routes::HOST_USAGE, true);
    eventually(&cluster, &format!("node demote {lost}"));
    wait_for_host(&cluster, "node4", &stolen, routes::HOST_USAGE, false);
    eventually(&cluster, &format!("node rm --force {lost}"));
    admin(&cluster, "cluster rotate-ca");

    // The local socket is the way back in.
    let controller = leader(&cluster);
    for user in list(&cluster, "user ls") {
        on_ok(&cluster, &controller, &["user", "rm", user["name"].as_str().expect("a name")]);
    }
    cluster.wait("the lock-out", || if cluster.stack(&["ls"]).status.success() { Err(()) } else { Ok(()) });
    let token = on_ok(&cluster, &controller, &words("token create rescue --role admin")).trim().to_owned();
    assert!(Bearer { cluster: &cluster, token }.ok("ls").contains("shop"));
    cluster.down();
}

#[test]
fn join_tokens_expire_and_failed_joins_are_limited() {
    let cluster = failover_cluster(2, 1, &[]);
    wipe(&cluster, "node2");
    let address = format!("{}:4600", cluster.host("node1").address);
    let join = |token: &str| {
        text(&on(&cluster, "node2", &["cluster", "join", "--token-file", &cluster.file("token", token), &address]))
    };
    let token = admin(&cluster, "cluster token worker --rotate --expires 1s --quiet");
    // The time itself is the condition.
    std::thread::sleep(Duration::from_millis(1100));
    let response = join(&token);
    assert!(response.contains("expired"), "{response}");
    assert!((0..30).any(|_| join(&token).contains("too many")), "{}", join(&token));
    cluster.down();
}

#[test]
fn the_registry_serves_a_token_only_the_repositories_of_its_stacks() {
    stack_testenv::require(&["skopeo"]);
    let cluster = cluster(2, 1, &["--set", "registry_listen=\"0.0.0.0:5000\""]);
    let shop = Bearer::create(&cluster, "shop --role deployer --stack shop");
    let viewer = Bearer::create(&cluster, "viewer --role viewer --stack shop --allow image:shop/*");
    let rival = Bearer::create(&cluster, "rival --role deployer --stack rival");
    let (image, copy) = ("shop/app:1", cluster.scratch().join("copy"));
    let at = |name: &str| format!("docker://{}:5000/{name}", cluster.host("node2").address);
    let copies = |bearer: &Bearer<'_>, from: &str, to: &str| {
        let credentials = format!("token:{}", bearer.token);
        let mut command = Command::new("skopeo");
        command.args(["copy", "--insecure-policy", "--src-tls-verify=false", "--dest-tls-verify=false"]);
        let output = command
            .args(["--src-creds", &credentials, "--dest-creds", &credentials, from, to])
            .output()
            .expect("skopeo runs");
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    };
    let local = format!("dir:{}", copy.display());
    let root = Bearer::create(&cluster, "root --role admin");
    cluster.wait("the worker knows the tokens", || copies(&root, &at("busybox:test"), &local));
    copies(&shop, &local, &at(image)).expect("a deployer pushes");
    assert!(shop.ok("image ls").contains(image));
    let pulled = format!("{local}-pulled");
    cluster.wait("a viewer pulls", || copies(&viewer, &at(image), &pulled));
    for (bearer, from, to) in [
        (&viewer, &local, &at(image)),
        (&rival, &local, &at(image)),
        (&rival, &at(image), &pulled),
        (&shop, &local, &at("busybox:test")),
    ] {
        copies(bearer, from, to).expect_err("denied");
    }
    shop.ok(&format!("deploy {}", cluster.file("shop.yml", &idle("shop", "").replace("busybox:test", image))));
    admin(&cluster, "token rm viewer");
    cluster.wait("the revocation", || copies(&viewer, &at(image), &pulled).err().ok_or(()));
    cluster.down();
}
