//! The ingress on clusters: routes on every host, their certificates, and changes under load.

mod acme;
mod hosts;
mod load;
mod options;

use std::process::Command;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::networks::on_host;
use crate::{cluster, failover_cluster};

/// A stack whose `web` answers `/` with its version, `/cgi-bin/env` with its request, and `/cgi-bin/slow` after a second. It exits
/// at once when it is stopped, so it finishes no request by itself.
fn shop(version: &str, deploy: &str, routes: &[&str], rest: &str) -> String {
    format!(
        r#"name: shop
services:
  web:
    image: busybox:test
    init: true
    command:
      - sh
      - -c
      - |
        mkdir /www/cgi-bin; cd /www/cgi-bin; echo {version} >../index.html
        printf '#!/bin/sh\necho; env' >env; printf '#!/bin/sh\nsleep 1; echo; echo slow' >slow; chmod +x *
        exec httpd -f -p 8080 -h /www
    stop_grace_period: 1s
    deploy: {deploy}
    x-stack-ingress: [{}]
{rest}"#,
        routes.join(", ")
    )
}

/// Returns the exit code and the output.
fn deploy(cluster: &NamespacedCluster, file: &str) -> (i32, String) {
    let output = cluster.stack(&["deploy", &cluster.file("shop.yml", file), "--stable", "0s"]);
    (output.status.code().unwrap_or(-1), text(&output))
}

fn deploy_ok(cluster: &NamespacedCluster, file: &str) -> String {
    let (code, output) = deploy(cluster, file);
    assert_eq!(code, 0, "{output}\n{}", cluster.logs());
    output
}

/// Sends a request to a node, and trusts `ca.pem` in the scratch directory. Returns stdout and stderr.
pub fn curl(cluster: &NamespacedCluster, node: &str, arguments: &[&str]) -> String {
    let mut command = Command::new("curl");
    command.args([
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        "60",
        "--connect-to",
        &format!("::{}:", cluster.host(node).address),
    ]);
    let output =
        command.env("CURL_CA_BUNDLE", cluster.scratch().join("ca.pem")).args(arguments).output().expect("curl runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
}

pub fn trust_internal_ca(cluster: &NamespacedCluster) {
    let _ = cluster.file("ca.pem", &cluster.stack_ok(&["ingress", "ca"]));
}

fn proxy_pid(cluster: &NamespacedCluster, node: &str) -> Value {
    cluster.wait("a proxy", || {
        let view = cluster.json(&["ingress", "ls"]);
        let proxy = view["proxies"].as_array().unwrap().iter().find(|proxy| proxy["node_name"] == node);
        proxy.map(|proxy| proxy["status"]["pid"].clone()).filter(Value::is_number).ok_or(view)
    })
}

/// A self-signed certificate and its key in the scratch directory, as `NAME.crt` and `NAME.key`.
fn self_signed(cluster: &NamespacedCluster, name: &str, subject: &str) {
    let mut command = Command::new("openssl");
    command.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "3", "-subj", &format!("/CN={name}")]);
    command.args(["-addext", &format!("subjectAltName={subject}"), "-addext", "basicConstraints=critical,CA:FALSE"]);
    let output = command
        .args(["-out", &format!("{name}.crt"), "-keyout", &format!("{name}.key")])
        .current_dir(cluster.scratch())
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
}

const NODES: [&str; 3] = ["node1", "node2", "node3"];
const ON_NODE2: &str = "{placement: {constraints: ['node.hostname == node2']}}";

#[test]
fn a_route_is_served_by_every_host_also_without_a_quorum() {
    let cluster = failover_cluster(3, 1, &[]);
    let routes = [
        "{host: Shop.test, port: 8080, tls: internal}",
        "{host: www.shop.test, redirect: 'https://shop.test', tls: none}",
        "{host: '*.apps.test', path: /v1/, port: 8080, strip_path: true, tls: internal}",
    ];
    // Its only network is internal, and only one host has a task.
    let file = shop("1", ON_NODE2, &routes, "networks: {default: {internal: true}}");
    assert!(curl(&cluster, "node1", &["http://shop.test/"]).starts_with("curl: (7)"), "no proxy runs without a route");
    let output = deploy_ok(&cluster, &file);
    assert!(output.contains("https://shop.test/ -> shop/web:8080") && !output.contains("no certificate"), "{output}");
    trust_internal_ca(&cluster);
    let client = format!("HTTP_X_FORWARDED_FOR={}\n", crate::failures::gateway(&cluster));
    for node in NODES {
        assert_eq!(curl(&cluster, node, &["-L", "http://www.shop.test/"]), "1");
        let request = curl(&cluster, node, &["-L", "http://a.apps.test/v1/cgi-bin/env?token=secret"]) + "\n";
        assert!(request.contains(&client) && request.contains("QUERY_STRING=token=secret"), "{request}");
    }
    let listing = cluster.stack_ok(&["ingress", "ls"]);
    assert!(listing.contains("1 on node2") && listing.contains("internal, expires in 89d"), "{listing}");
    cluster.wait("the requests to all hosts in the log", || {
        let log = cluster.stack_ok(&["ingress", "logs", "*.apps.test"]);
        if log.matches("GET a.apps.test/v1/cgi-bin/env\n").count() == 6 { Ok(()) } else { Err(log) }
    });
    let socket = cluster.host_directory("node3").join("run/stackd.sock");
    let metrics = Command::new("curl")
        .args(["-s", "--unix-socket"])
        .arg(socket)
        .arg("http://localhost/metrics")
        .output()
        .unwrap();
    assert!(
        text(&metrics).contains("requests_total{host=\"shop.test\",path=\"/\",service=\"shop/web\",status=\"2xx\"} 1"),
        "{metrics:?}"
    );

    cluster.stack_ok(&["ingress", "maintenance", "shop.test", "--page", &cluster.file("page.html", "<p>soon")]);
    assert_eq!(curl(&cluster, "node3", &["https://shop.test/"]), "<p>soon");
    cluster.stack_ok(&["ingress", "maintenance", "shop.test", "--off"]);
    let (code, output) = deploy(&cluster, &file.replace("name: shop", "name: other"));
    assert!(code == 1 && output.contains("belongs to stack `shop`"), "{output}");

    // A crashed proxy is restarted, and a host boots without its controller.
    let pid = proxy_pid(&cluster, "node3").to_string();
    cluster.dev(&["kill", "node1"]);
    assert!(Command::new("kill").args(["-KILL", &pid]).status().unwrap().success());
    let is_served =
        || Some(curl(&cluster, "node3", &["https://shop.test/"])).filter(|page| page != "1").map_or(Ok(()), Err);
    cluster.wait("a new proxy", is_served);
    cluster.dev(&["restart", "node3"]);
    cluster.wait("the proxy after the boot", is_served);
    cluster.dev(&["restart", "node1"]);

    cluster.wait("the removal", || {
        Some(cluster.stack(&["rm", "shop"])).filter(|output| !output.status.success()).map_or(Ok(()), Err)
    });
    for node in NODES {
        cluster.wait("a free port", || {
            curl(&cluster, node, &["http://shop.test/"]).starts_with("curl: (7)").then_some(()).ok_or(node)
        });
    }
    cluster.down();
}

#[test]
fn routes_that_cannot_work_are_rejected_and_secrets_are_served() {
    let cluster = cluster(2, 1, &[]);
    let rejected = |file: &str, reason: &str| {
        let (code, output) = deploy(&cluster, file);
        assert!(code == 1 && output.contains(reason), "{output}");
    };
    rejected(&shop("1", "{}", &["{host: shop.test, port: 8080}"], ""), "stack ingress acme");
    self_signed(&cluster, "old", "DNS:*.shop.test");
    self_signed(&cluster, "new", "DNS:admin.shop.test");
    let read = |name: &str| std::fs::read_to_string(cluster.scratch().join(name)).unwrap();
    let pem = |certificate: &str, key: &str| cluster.file("both.pem", &(read(certificate) + &read(key)));
    cluster.stack_ok(&["secret", "create", "site", &pem("old.crt", "old.key")]);
    let _ = cluster.file("users", "ann:plain");
    let secrets = "secrets: {site: {external: true}, users: {file: users}}";
    let file = |host: &str| {
        shop(
            "1",
            "{placement: {constraints: ['node.role == controller']}}",
            &[&format!("{{host: {host}, port: 8080, tls: {{certificate: site}}, basic_auth: users}}")],
            secrets,
        )
    };
    rejected(&file("shop.test"), "the certificate is for *.shop.test, not for shop.test");
    rejected(&file("admin.shop.test"), "line 1 is not `USER:BCRYPT_HASH`");
    let users = stack_testenv::command("htpasswd").args(["-nbB", "ann", "secret"]).output().unwrap().stdout;
    let _ = cluster.file("users", &String::from_utf8(users).unwrap());

    let busybox = stack_testenv::busybox().display().to_string();
    let listen = format!("{busybox} nc -ll -p 443 -e true </dev/null >/dev/null 2>&1 & echo $!");
    let other = on_host(&cluster, "node2", &["sh", "-c", &listen]).unwrap();
    let is_listening = || !curl(&cluster, "node2", &["https://shop.test/"]).starts_with("curl: (7)");
    cluster.wait("the other server", || is_listening().then_some(()).ok_or(()));
    let (code, output) = deploy(&cluster, &file("admin.shop.test"));
    assert!(Command::new("kill").arg(other.trim()).status().unwrap().success());
    assert!(code == 1 && output.contains("cannot start on node2: another process listens on port 443"), "{output}");
    cluster.wait("a free port", || (!is_listening()).then_some(()).ok_or(()));

    deploy_ok(&cluster, &file("admin.shop.test"));
    let get = |login: &str| curl(&cluster, "node2", &["-u", login, "https://admin.shop.test/"]);
    let _ = cluster.file("ca.pem", &read("old.crt"));
    assert_eq!((get("ann:secret").as_str(), &get("ann:other")[..3]), ("1", "401"));
    assert!(text(&cluster.stack(&["doctor"])).contains("the certificate of admin.shop.test expires in 2 days"));
    let mismatch = cluster.stack(&["secret", "update", "site", &pem("new.crt", "old.key")]);
    assert!(!mismatch.status.success() && text(&mismatch).contains("does not belong"), "{}", text(&mismatch));
    let task = cluster.wait_ready("shop/web", 1)[0]["id"].clone();
    cluster.stack_ok(&["secret", "update", "site", &pem("new.crt", "new.key")]);
    let _ = cluster.file("ca.pem", &read("new.crt"));
    cluster.wait("the new certificate", || Some(get("ann:secret")).filter(|page| page != "1").map_or(Ok(()), Err));
    assert_eq!(cluster.wait_ready("shop/web", 1)[0]["id"], task);
    cluster.dev(&["kill", "node2", "--daemon"]);
    let missed = text(&cluster.stack(&["secret", "update", "site", &pem("old.crt", "old.key")]));
    assert!(missed.contains("the proxy on node2"), "{missed}");
    cluster.down();
}

#[test]
fn a_change_that_breaks_or_opens_a_route_is_not_silent() {
    let cluster = failover_cluster(2, 1, &["--set", "slow_node_timeout=0s"]);
    let file = |port: u16, admin: &str| {
        let rest = format!(
            "  admin: {{image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, x-stack-ingress: [{admin}]}}"
        );
        shop(
            "1",
            "{placement: {constraints: ['node.role == controller']}}",
            &[&format!("{{host: shop.test, port: {port}, tls: none}}")],
            &rest,
        )
    };
    let protected = "{host: shop.test, path: /admin, redirect: 'https://other.test', tls: none, allow: [192.0.2.1]}";
    deploy_ok(&cluster, &file(8080, protected));
    let run = |flags: &[&str], file: &str| {
        let output = cluster.stack(&[&["deploy", &cluster.file("shop.yml", file)], flags].concat());
        (output.status.code(), text(&output))
    };
    let (code, output) = run(&["--service", "admin"], &file(8080, ""));
    assert!(code == Some(1) && output.contains("`web` would serve http://shop.test/admin without `allow`"), "{output}");
    assert!(curl(&cluster, "node2", &["http://shop.test/admin"]).starts_with("403"));

    let moved = file(8080, "{host: shop.test, path: /api, port: 80, tls: none}");
    for (flags, file) in [(&[][..], file(8089, protected)), (&["--force"], file(8089, protected)), (&[], moved)] {
        let (code, output) = run(flags, &file);
        assert!(code == Some(1) && output.contains("this would break http://shop.test/"), "{output}");
    }
    let renamed = file(8089, protected).replace("shop.test, port", "new.test, port");
    let redirected = renamed.replace(protected, "{host: shop.test, redirect: 'http://new.test', tls: none}");
    assert!(run(&[], &redirected).1.contains("this would break http://new.test/"));
    let (code, output) = run(&["--timeout", "25s"], &renamed);
    assert!(code == Some(4) && output.contains("no task of shop/web:8089 accepts connections"), "{output}");
    assert!(cluster.stack_ok(&["ingress", "ls"]).contains("1, refusing connections"));
    assert!(text(&cluster.stack(&["doctor"])).contains("no task of shop/web:8089 accepts connections"));

    cluster.dev(&["kill", "node2", "--daemon"]);
    cluster.wait("a down node", || {
        text(&cluster.stack(&["ingress", "ls"])).contains("the node is down").then_some(()).ok_or(())
    });
    let output = deploy_ok(&cluster, &file(8080, ""));
    assert!(
        output.contains("the proxy on node2: the node is down") && output.contains("/admin no longer has `allow`"),
        "{output}"
    );
    let output = text(&cluster.stack(&["rm", "shop", "--detach"]));
    assert!(output.contains("the proxy on node2: the node is down"), "{output}");
    cluster.down();
}

#[test]
fn a_restore_opens_no_path_that_was_protected_after_the_backup() {
    let cluster = cluster(2, 1, &[]);
    let routes = [
        "{host: shop.test, port: 8080, tls: none}",
        "{host: shop.test, path: /cgi-bin, port: 8080, tls: none, allow: [192.0.2.1]}",
    ];
    deploy_ok(&cluster, &shop("1", ON_NODE2, &routes[..1], ""));
    cluster.stack_ok(&["ingress", "set", "--trusted-proxies", "0.0.0.0/0"]);
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    cluster.stack_ok(&["ingress", "set", "--trusted-proxies"]);
    deploy_ok(&cluster, &shop("1", ON_NODE2, &routes, ""));

    crate::inventory::rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let protected = |node| curl(&cluster, node, &["-H", "X-Forwarded-For: 192.0.2.1", "http://shop.test/cgi-bin/env"]);
    cluster.wait("the open path, and a problem about the other", || {
        let seen = curl(&cluster, "node1", &["http://shop.test/"]) + &text(&cluster.stack(&["status"]));
        assert!(!["node1", "node2"].map(protected).concat().contains("REQUEST_URI"));
        if seen.starts_with('1') && seen.contains("closed at shop.test/cgi-bin") { Ok(()) } else { Err(seen) }
    });
    let undone = ON_NODE2.replacen('{', "{update_config: {failure_action: rollback}, ", 1);
    let next = cluster.file("next.yml", &shop("2", &undone, &routes, ""));
    assert!(cluster.stack_ok(&["plan", &next]).contains("shop/web is not rolled back if this update fails"));
    let atomic = text(&cluster.stack(&["deploy", "--atomic", &next]));
    assert!(atomic.contains("an atomic release could not roll back `shop`"), "{atomic}");
    deploy_ok(&cluster, &shop("1", ON_NODE2, &routes, ""));
    assert!(!cluster.stack(&["rollback", "shop"]).status.success());
    assert!(protected("node1").starts_with("403"));
    cluster.down();
}

#[test]
fn no_deploy_after_a_restore_brings_a_revoked_password_back() {
    let cluster = cluster(2, 1, &[]);
    let [ann, bob] = ["ann", "bob"].map(|user| {
        let line = stack_testenv::command("htpasswd").args(["-nbB", user, "secret"]).output().unwrap().stdout;
        cluster.file(user, &String::from_utf8(line).unwrap())
    });
    let route = "{host: shop.test, port: 8080, tls: none, basic_auth: users}";
    let file = shop("1", ON_NODE2, &[route], "secrets: {users: {external: true}}");
    let statuses = || {
        ["ann:secret", "bob:secret"]
            .map(|user| curl(&cluster, "node2", &["-iu", user, "http://shop.test/"])[9..12].to_owned())
    };
    cluster.stack_ok(&["secret", "create", "users", &ann]);
    deploy_ok(&cluster, &file);
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    cluster.stack_ok(&["secret", "update", "users", &bob]);
    cluster.wait("the new users", || Some(statuses()).filter(|now| *now == ["401", "200"]).ok_or("the old ones"));

    crate::inventory::rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    cluster.wait("the closed site", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("closed at shop.test/").then_some(()).ok_or(status)
    });
    let plan = text(&cluster.stack(&["plan", &cluster.file("shop.yml", &file)]));
    assert!(plan.contains("secret users has its content of the restored backup"), "{plan}");
    let (code, output) = deploy(&cluster, &file);
    assert!(code != 0 && output.contains("`stack secret update users FILE`"), "{output}");
    assert_eq!(statuses(), ["503", "503"]);
    cluster.stack_ok(&["secret", "update", "users", &bob]);
    deploy_ok(&cluster, &file);
    assert_eq!(statuses(), ["401", "200"]);
    cluster.down();
}

#[test]
fn a_restore_names_the_site_that_its_backup_lacks() {
    let cluster = cluster(2, 1, &[]);
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    let file = shop("1", ON_NODE2, &["{host: shop.test, port: 8080, tls: none}"], "");
    deploy_ok(&cluster, &file);
    deploy_ok(&cluster, &file.replace("shop", "lost").replace("node2", "node1"));
    crate::inventory::rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let status = || text(&cluster.stack(&["status"]));
    cluster.wait("the problem", || status().contains("closed at shop.test/").then_some(()).ok_or_else(status));
    deploy_ok(&cluster, &file);
    assert_eq!(curl(&cluster, "node2", &["http://shop.test/"]), "1");
    assert!(status().contains("lost is closed at lost.test/"), "a stack without any task is reported, too");
    cluster.stack_ok(&["rm", "lost"]);
    assert!(!status().contains("closed at"));
    cluster.down();
}

#[test]
fn a_restore_names_the_closed_route_of_a_renamed_service() {
    let cluster = cluster(2, 1, &[]);
    let file = |version| {
        let route = "{host: shop.test, port: 8080, tls: none}";
        shop(version, ON_NODE2, &[route], "    networks: {default: {aliases: [front]}}")
    };
    deploy_ok(&cluster, &file("1"));
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    let renamed = file("2").replace("  web:", "  site:");
    deploy_ok(&cluster, &renamed);
    crate::inventory::rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let status = || text(&cluster.stack(&["status"]));
    cluster.wait("the problem", || {
        status().contains("shop/site is closed at shop.test/").then_some(()).ok_or_else(status)
    });
    deploy_ok(&cluster, &renamed);
    assert_eq!(curl(&cluster, "node2", &["http://shop.test/"]), "2");
    cluster.down();
}

#[test]
fn a_restore_leaves_a_published_port_with_a_renamed_service() {
    let cluster = cluster(2, 1, &[]);
    let file = |version| shop(version, ON_NODE2, &[], "    ports: ['8080:8080']");
    deploy_ok(&cluster, &file("1"));
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    deploy_ok(&cluster, &file("2").replace("  web:", "  site:"));
    crate::inventory::rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    cluster.wait("the new version on both hosts, and a problem about the old one", || {
        let status = text(&cluster.stack(&["status"]));
        let pages = ["node1", "node2"].map(|node| curl(&cluster, node, &["-m", "2", "http://shop.test:8080/"]));
        assert!(pages.iter().all(|page| page != "1"), "{status}");
        (pages == ["2", "2"] && status.contains("shop/web does not publish port 8080")).then_some(()).ok_or(status)
    });
    cluster.down();
}

#[test]
fn an_abort_and_a_rollback_name_the_passwords_and_certificates_that_they_restore() {
    let cluster = cluster(1, 1, &[]);
    let release = |password: &str, allow: &str, extra: &str| {
        self_signed(&cluster, "site", "DNS:shop.test");
        let users = stack_testenv::command("htpasswd").args(["-nbB", "ann", password]).output().unwrap().stdout;
        let _ = cluster.file("users", &String::from_utf8(users).unwrap());
        let rules = format!("basic_auth: users, allow: [{allow}], tls: {{certificate: crt, key: key}}");
        let secrets = "secrets: {users: {file: users}, crt: {file: site.crt}, key: {file: site.key}}";
        let route = format!("{{host: shop.test, port: 8080, {rules}}}");
        deploy(&cluster, &shop("1", "{}", &[&route], &format!("{extra}\n{secrets}"))).0
    };
    assert_eq!(release("leaked", "192.0.2.0/24", ""), 0);
    let failing = "    pre_start: [{command: ['false']}]";
    for (undo, extra, code) in [(&["rollout", "abort", "shop"][..], failing, 4), (&["rollback", "shop"], "", 0)] {
        assert_eq!(release("fresh", "192.0.2.1", extra), code);
        let output = text(&cluster.stack(undo));
        for warning in ["accepts passwords again", "admits networks again", "gets its earlier certificate back"] {
            assert!(output.contains(warning), "{undo:?}: {output}");
        }
    }
    deploy_ok(&cluster, &shop("1", "{}", &["{host: shop.test, port: 8080, tls: none}"], ""));
    assert_eq!(release("fresh", "192.0.2.1", ""), 0);
    let output = text(&crate::standalone::docker(&cluster, "node1", &["service", "rollback", "-d", "shop_web"]));
    assert!(output.contains("no longer has `basic_auth`"), "{output}");
    // The stack file of the next version lacks the secrets.
    assert_eq!(release("fresh", "192.0.2.1", ""), 0);
    deploy_ok(&cluster, &shop("2", "{}", &["{host: shop.test, port: 8080, tls: none}"], ""));
    let output = crate::standalone::docker(&cluster, "node1", &["service", "rollback", "-d", "shop_web"]);
    assert!(output.status.success(), "{}", text(&output));
    cluster.stack_ok(&["rollout", "status", "shop", "--wait"]);
    assert!(cluster.stack_ok(&["ingress", "ls", "--format", "json"]).contains(r#""basic_auth": "users""#));
    cluster.down();
}

#[test]
fn an_alias_answers_while_a_broken_service_of_that_name_replaces_it() {
    let cluster = cluster(1, 1, &[]);
    let client = "  client: {image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s}";
    let file =
        |version, keys: &str| shop(version, "{update_config: {order: start-first}}", &[], &format!("{keys}\n{client}"));
    deploy_ok(&cluster, &file("1", "    networks: {default: {aliases: [site]}}"));
    let broken = file("2", "    entrypoint: ['false']\n    healthcheck: {test: 'false'}").replace("  web:", "  site:");
    assert_eq!(deploy(&cluster, &broken).0, 4);
    assert_eq!(cluster.stack_ok(&["exec", "shop/client", "--", "wget", "-qO-", "http://site:8080/"]).trim(), "1");
    cluster.down();
}

#[test]
fn the_old_task_serves_until_the_new_one_listens() {
    let cluster = cluster(1, 1, &[]);
    let file = |version, port: u16| {
        let route = format!("{{host: shop.test, port: {port}, tls: none}}");
        shop(version, "{replicas: 2, update_config: {monitor: 0s}}", &[&route], "")
    };
    deploy_ok(&cluster, &file("1", 8080));
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &file("2", 8089))]);
    cluster.wait("the reason", || {
        let tasks = cluster.stack_ok(&["ps", "--format", "json"]);
        tasks.contains("does not accept connections on port 8089").then_some(()).ok_or(tasks)
    });
    assert_eq!(curl(&cluster, "node1", &["http://shop.test/"]), "1");
    assert!(deploy(&cluster, &file("1", 8089)).1.contains("this would break"));
    assert!(text(&cluster.stack(&["scale", "shop/web=1"])).contains("cannot scale"));
    deploy_ok(&cluster, &file("2", 8080));
    assert_eq!(curl(&cluster, "node1", &["http://shop.test/"]), "2");
    cluster.down();
}

#[test]
fn a_published_port_changes_its_mode_beside_the_old_task_and_a_dead_target_fails() {
    let cluster = cluster(1, 1, &[]);
    let file = |version, deploy, port: &str| shop(version, deploy, &[], &format!("    ports: [{port}]\n"));
    deploy_ok(&cluster, &file("1", "{mode: global}", "{target: 8080, published: 8300, mode: host}"));
    let mesh = file("2", "{update_config: {order: start-first, monitor: 1s}}", "'8300:8080'");
    let unready = mesh.clone() + "    healthcheck: {test: [CMD, 'false'], start_period: 1h}";
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &unready), "--detach"]);
    cluster.wait("both tasks", || {
        let tasks = cluster.json(&["ps", "shop"]).to_string();
        (tasks.matches(r#""state":"running"#).count() == 2).then_some(()).ok_or(tasks)
    });
    let serves = |version| {
        Some(curl(&cluster, "node1", &["http://shop.test:8300/"])).filter(|page| page != version).map_or(Ok(()), Err)
    };
    cluster.wait("the old version", || serves("1"));
    deploy_ok(&cluster, &mesh);
    cluster.wait("the new version", || serves("2"));

    let (code, output) = deploy(&cluster, &file("2", "{update_config: {order: stop-first}}", "'8300:81'"));
    assert!(code == 4 && output.contains("web no longer listens on 0.0.0.0:81"), "{output}");
    assert_eq!(cluster.json(&["services", "shop"])[0]["converged"], false);
    cluster.down();
}

#[test]
fn a_port_is_published_on_the_addresses_of_several_hosts_and_by_several_services() {
    let cluster = cluster(2, 1, &[]);
    let [one, two] = ["node1", "node2"].map(|host| cluster.host(host).address.to_string());
    let pinned =
        "{placement: {constraints: [node.hostname == node1]}, update_config: {order: start-first, monitor: 1s}}";
    let file = |version, addresses: &[&str]| {
        let ports = Vec::from_iter(addresses.iter().map(|address| format!("{address}:8300:8080")));
        shop(version, pinned, &[], &format!("    ports: {ports:?}\n"))
    };
    let serves = |versions: [&str; 2]| {
        cluster.wait("the versions", || {
            let pages = ["node1", "node2"].map(|host| curl(&cluster, host, &["http://shop.test:8300/"]));
            (pages == versions).then_some(()).ok_or_else(|| pages.join(", "))
        });
    };
    deploy_ok(&cluster, &file("1", &["0.0.0.0"]));
    deploy_ok(&cluster, &file("2", &[&one, &two]));
    serves(["2", "2"]);
    deploy_ok(&cluster, &file("3", &[&one]));
    let blog = file("4", &[&two]).replace("name: shop", "name: blog");
    deploy_ok(&cluster, &blog);
    serves(["3", "4"]);
    let (code, output) = deploy(&cluster, &file("5", &["192.0.2.9"]));
    assert!(code == 4 && output.contains("no such address"), "{output}");
    serves(["3", "4"]);
    cluster.down();
}

#[test]
fn a_new_task_waits_for_the_socket_of_a_published_udp_port() {
    let cluster = cluster(1, 1, &[]);
    let file = |target: u16| {
        shop(
            "1",
            "{update_config: {order: start-first, monitor: 1s}}",
            &[],
            &format!("    ports: ['5300:{target}/udp']"),
        )
        .replace("exec httpd -f -p 8080 -h /www", "echo interface lo >/dhcp; exec busybox udhcpd -f /dhcp")
    };
    // Only a port that is known to be served is awaited. The delay outlasts the agent's cached scan of the sockets.
    let check = "healthcheck: {test: 'busybox netstat -lnu | grep :67 && sleep 1', interval: 1s, retries: 60}";
    deploy_ok(&cluster, &format!("{}\n    {check}", file(67)));
    deploy_ok(&cluster, &file(67).replace("echo 1", "sleep 2; echo 2"));
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &file(99)), "--detach"]);
    cluster.wait("the waiting task", || {
        let tasks = cluster.json(&["ps", "shop"]).to_string();
        tasks.contains("port 99").then_some(()).ok_or(tasks)
    });
    cluster.down();
}

#[test]
fn a_site_does_not_answer_its_own_checks_while_its_login_takes_a_path() {
    let cluster = cluster(1, 1, &[]);
    // Only the site has that page, so the login denies with 404.
    let root = "{host: shop.test, tls: none, port: 8080, forward_auth: {service: login, path: /index.html}}";
    let file = |command: &str, paths: &[(&str, u16)]| {
        let routes =
            paths.iter().map(|(path, port)| format!("{{host: shop.test, tls: none, path: {path}, port: {port}}}"));
        let login = format!(
            "  login: {{image: 'busybox:test', init: true, command: '{command}', x-stack-ingress: [{}], \
             deploy: {{update_config: {{order: start-first}}}}}}",
            Vec::from_iter(routes).join(", ")
        );
        shop("1", "{}", &[root], &login)
    };
    let server = "httpd -f -p 81 -h /bin";
    deploy_ok(&cluster, &shop("1", "{}", &["{host: shop.test, tls: none, port: 8080}"], ""));
    deploy_ok(&cluster, &file(server, &[("/old", 81)]));
    let (code, output) = deploy(&cluster, &file(server, &[("/metrics", 82), ("/old", 81)]));
    assert!(code == 1 && output.contains("would move from port 81 to 82"), "{output}");
    let (code, output) = deploy(&cluster, &file(server, &[("/metrics", 82), ("/old", 81)]).replace("login", "sso"));
    assert!(code == 1 && output.contains("would move from port 81 to 82"), "{output}");
    let both = "sh -c \"httpd -p 82 -h /bin; httpd -f -p 81 -h /bin\"";
    deploy_ok(&cluster, &file(both, &[("/old", 81), ("/ui", 82)]));
    for (command, path, port) in [(both, "/ui", 82), (server, "/ui", 82), (both, "/old", 83)] {
        let (code, output) = deploy(&cluster, &file(command, &[(path, port)]));
        assert!(code == 1 && output.contains(&format!("would move from port 81 to {port}")), "{output}");
    }
    let (code, output) = deploy(&cluster, &file(server, &[("/ui/auth", 81), ("/ui", 82)]));
    assert!(code == 1 && output.contains("on port 82 instead of 81"), "{output}");
    let (code, output) = deploy(&cluster, &file("sh -c false", &[("/new", 81)]));
    assert_eq!(code, 4, "{output}");
    let page = curl(&cluster, "node1", &["http://shop.test/"]);
    assert!(page.contains("404"), "{page}");
    cluster.down();
}

#[test]
fn a_leader_without_a_quorum_fails_its_health_url_if_it_reaches_no_task() {
    let cluster = cluster(3, 3, &[]);
    let nodes = cluster.json(&["node", "ls"]);
    let mut nodes = Vec::from_iter(nodes.as_array().unwrap());
    nodes.sort_by_key(|node| node["leader"] != true);
    let [leader, holder, third] = [0, 1, 2].map(|index| nodes[index]["name"].as_str().unwrap());
    let pinned = format!("{{placement: {{constraints: [node.hostname == {holder}]}}}}");
    deploy_ok(&cluster, &shop("1", &pinned, &["{host: shop.test, port: 8080, tls: none}"], ""));
    let answers = |expected: &str| {
        cluster.wait(expected, || {
            let health = curl(&cluster, leader, &["http://any.test/.well-known/stack-health"]);
            health.contains(expected).then_some(()).ok_or(health)
        });
    };
    cluster.wait("the route", || {
        let status = curl(&cluster, leader, &["-o/dev/null", "-w%{http_code}", "http://shop.test/"]);
        (status == "200").then_some(()).ok_or(status)
    });
    answers("ok");
    cluster.dev(&["kill", third, "--daemon"]);
    cluster.dev(&["kill", holder]);
    // A failed long poll makes the agent try the other controllers, so one 503 proves nothing.
    let mut failures = 0;
    cluster.wait("a steady 503", || {
        let health = curl(&cluster, leader, &["http://any.test/.well-known/stack-health"]);
        failures = if health.contains("cannot reach its backends") { failures + 1 } else { 0 };
        (failures >= 10).then_some(()).ok_or(health)
    });
    cluster.down();
}

#[test]
fn restored_routes_that_no_host_can_confirm_are_reported_until_a_deploy() {
    let (cluster, file) = (cluster(1, 1, &[]), shop("1", "{}", &["{host: shop.test, port: 8080, tls: none}"], ""));
    let backup = cluster.scratch().join("cluster.age").display().to_string();
    let passphrase = cluster.file("passphrase", "a long passphrase");
    deploy_ok(&cluster, &file);
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase]);
    crate::commands::on_ok(&cluster, "node1", &["cluster", "leave", "--force"]);
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let reports = |is_expected: bool| {
        cluster.wait("the status", || {
            let status = text(&cluster.stack(&["status"]));
            (status.contains("may lack later access rules") == is_expected).then_some(()).ok_or(status)
        });
    };
    reports(true);
    deploy_ok(&cluster, &file);
    reports(false);
    cluster.down();
}

#[test]
fn no_new_name_leads_to_the_tasks_behind_a_route_that_a_restore_has_closed() {
    let cluster = cluster(2, 1, &[]);
    let deploy_keys = ON_NODE2.replacen('{', "{update_config: {order: start-first}, ", 1);
    let file = |version, host: &str, rule: &str, rest| {
        shop(version, &deploy_keys, &[&format!("{{host: {host}, port: 8080, tls: none, hold: 0s{rule}}}")], rest)
    };
    deploy_ok(&cluster, &file("public", "shop.test", "", ""));
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase, "--images"]);
    deploy_ok(&cluster, &file("private", "shop.test", ", allow: [192.0.2.1]", ""));
    crate::inventory::rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let is_reported = |host: &str| {
        cluster.wait("the problem", || {
            let status = text(&cluster.stack(&["status"]));
            (status.contains("critical") && status.contains("is closed at") && status.contains(host))
                .then_some(())
                .ok_or(status)
        });
    };
    is_reported("shop.test/");
    for (host, name) in [("new.test", "  web:"), ("shop.test", "  api:"), ("third.test", "  web:")] {
        let broken = file("3", host, "", "    restart: 'no'").replace("exec httpd", "exit 1; httpd");
        assert_eq!(deploy(&cluster, &broken.replace("  web:", name)).0, 4);
        is_reported(host);
        let page = curl(&cluster, "node2", &["-i", &format!("http://{host}/")]);
        assert!(page.contains(" 503 "), "{host}: {page}");
    }
    assert!(
        !deploy(&cluster, &file("3", "new.test", "", "    restart: 'no'").replace("exec httpd", "exit 1; httpd"))
            .1
            .contains("`stack rollback")
    );
    deploy_ok(&cluster, &file("4", "new.test", "", ""));
    assert_eq!(curl(&cluster, "node2", &["http://new.test/"]), "4");
    assert!(!text(&cluster.stack(&["status"])).contains("closed"));
    cluster.down();
}

#[test]
fn a_site_names_the_port_of_a_login_that_an_abort_could_change() {
    let cluster = cluster(1, 1, &[]);
    let login = |port: u16, rest: &str| {
        shop("1", "{}", &[&format!("{{host: sso.test, port: {port}, tls: none}}")], rest)
            .replace("name: shop", "name: sso")
    };
    let site = |port: &str| {
        let route =
            format!("{{host: shop.test, port: 8080, tls: none, forward_auth: {{service: sso/web, path: /{port}}}}}");
        shop("1", "{}", &[&route], "")
    };
    cluster.stack_ok(&["deploy", &cluster.file("sso.yml", &login(9090, "")), "--detach", "--stable", "0s"]);
    cluster.wait("the first release", || {
        let history = cluster.json(&["history", "sso"]).to_string();
        history.contains("succeeded").then_some(()).ok_or(history)
    });
    assert_eq!(
        deploy(
            &cluster,
            &login(
                8080,
                "  broken: {image: 'busybox:test', command: ['false'], deploy: {mode: replicated-job}, restart: 'no'}"
            )
        )
        .0,
        4
    );
    let (code, output) = deploy(&cluster, &site(""));
    assert!(code == 1 && output.contains("set `forward_auth.port`"), "{output}");
    deploy_ok(&cluster, &site(", port: 8080"));
    cluster.down();
}
