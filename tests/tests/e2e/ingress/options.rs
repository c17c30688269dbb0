//! The options of routes, from the stack file to real servers.

use stack_testenv::namespaced::text;

use super::{curl, deploy, deploy_ok, self_signed, shop, trust_internal_ca};
use crate::cluster;

/// More items of `volumes`, so that a program of the host runs in a task.
fn library_mounts() -> String {
    let libraries = ["/lib", "/lib64"].into_iter().filter(|path| std::path::Path::new(path).exists());
    libraries.map(|path| format!(", '{path}:{path}:ro'")).collect()
}

#[test]
fn a_wrong_backend_ca_neither_breaks_nor_replaces_a_task() {
    let (cluster, libraries) = (cluster(1, 1, &[]), library_mounts());
    for name in ["own", "other"] {
        self_signed(&cluster, name, "DNS:shop.test");
    }
    let file = |version: u32, ca: &str| {
        format!(
            "name: shop
services:
  web:
    image: busybox:test
    volumes: ['/usr/bin/openssl:/openssl:ro'{libraries}]
    secrets: [own, key]
    command: sh -c 'cd /dev/shm; echo v{version} >v; exec /openssl s_server -WWW -cert /run/secrets/own -key /run/secrets/key'
    stop_signal: SIGKILL
    deploy: {{update_config: {{order: start-first, monitor: 1s}}}}
    x-stack-ingress: [{{host: shop.test, port: 4433, tls: none, protocol: https, backend_ca: {ca}}}]
secrets: {{own: {{file: own.crt}}, key: {{file: own.key}}, other: {{file: other.crt}}}}"
        )
    };
    let version = || curl(&cluster, "node1", &["http://shop.test/v"]).trim().to_owned();
    deploy_ok(&cluster, &file(1, "own"));
    let (code, output) = deploy(&cluster, &file(1, "other"));
    assert!(code != 0 && output.contains("this would break http://shop.test/"), "{output}");
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &file(2, "other"))]);
    cluster.wait("a task that awaits its protocol", || {
        let listed = text(&cluster.stack(&["ps"]));
        listed.contains("does not speak the protocol").then_some(()).ok_or(listed)
    });
    assert_eq!(version(), "v1");
    deploy_ok(&cluster, &file(2, "own"));
    assert_eq!(version(), "v2");
    cluster.down();
}

#[test]
fn oauth2_proxy_protects_an_application_of_another_stack() {
    let (program, cluster) = (stack_testenv::command("oauth2-proxy"), cluster(2, 1, &[]));
    let users = stack_testenv::command("htpasswd").args(["-nbB", "ann", "secret"]).output().unwrap().stdout;
    let _ = cluster.file("users", &String::from_utf8(users).unwrap());
    let libraries = library_mounts();
    let sso = format!(
        "name: sso
services:
  login:
    image: busybox:test
    volumes: ['{}:/oauth2-proxy:ro'{libraries}]
    secrets: [users]
    command: /oauth2-proxy --http-address=:4180 --htpasswd-file=/run/secrets/users --client-id=a --client-secret=b --reverse-proxy
      --cookie-secret=0123456789abcdef0123456789abcdef --cookie-domain=.shop.test --whitelist-domain=.shop.test --set-xauthrequest
    x-stack-ingress: [{{host: login.shop.test, port: 4180, tls: internal}}]
secrets: {{users: {{file: users}}}}",
        program.get_program().display()
    );
    let routes = [
        "{host: app.shop.test, port: 8080, tls: internal, hsts: true, request_headers: {X-Site: app},
          forward_auth: {service: sso/login, path: /oauth2/auth, sign_in: 'https://login.shop.test/oauth2/sign_in?rd='}}",
        "{host: open.shop.test, port: 8080, tls: internal, rewrites: [{path: '^/(.*)', to: /cgi-bin/$1}]}",
        "{host: tcp.shop.test, port: 8080, tls: internal, protocol: tcp}",
        "{host: '*', port: 8080, tls: none, rate_limit: {requests: 1, period: 1h}}",
    ];
    let file = shop("1", "{}", &routes, "");
    assert!(deploy(&cluster, &file).1.contains("deploy that stack first"));
    deploy_ok(&cluster, &sso);
    cluster.stack_ok(&["stop", "sso"]);
    assert!(deploy(&cluster, &file).1.contains("`sso/login` has no ready task"));
    deploy_ok(&cluster, &sso);
    deploy_ok(&cluster, &file);
    trust_internal_ca(&cluster);
    let jar = cluster.file("cookies", "");
    let get = |arguments: &[&str]| {
        curl(
            &cluster,
            "node2",
            &[&["-iL", "-b", &jar, "-c", &jar, "-H", "X-Auth-Request-User: forged"], arguments].concat(),
        )
    };
    let url = "https://app.shop.test/cgi-bin/env";
    let page = get(&[url]);
    assert!(page.contains(&format!("name=\"rd\" value=\"{url}\"")) && page.contains("max-age=31536000"), "{page}");
    let page =
        get(&["-d", &format!("username=ann&password=secret&rd={url}"), "https://login.shop.test/oauth2/sign_in"]);
    assert!(page.contains("HTTP_X_AUTH_REQUEST_USER=ann") && page.contains("HTTP_X_SITE=app"), "{page}");
    let page = get(&["https://open.shop.test/env"]);
    assert!(page.contains("REQUEST_URI=/cgi-bin/env") && !page.contains("forged"), "{page}");
    let starts =
        ["https://tcp.shop.test/", "http://any.test/", "http://any.test/"].map(|url| get(&[url])[..12].to_owned());
    assert_eq!(starts, ["HTTP/1.1 200", "HTTP/1.1 200", "HTTP/1.1 429"]);

    for output in [text(&cluster.stack(&["rm", "sso"])), deploy(&cluster, &sso.replace("  login:", "  auth:")).1] {
        assert!(output.contains("https://app.shop.test/ needs `sso/login`"), "{output}");
    }
    let as_tcp =
        |version| shop(version, "{}", &["{host: app.shop.test, port: 8080, tls: internal, protocol: tcp}"], "");
    for file in [as_tcp("2"), as_tcp("1").replace("deploy: {}", "deploy: {resources: {limits: {memory: 64M}}}")] {
        assert!(deploy(&cluster, &file).1.contains("cannot change between HTTP and TCP"));
    }
    assert!(deploy_ok(&cluster, &as_tcp("1")).contains("no longer has `forward_auth`"));
    cluster.down();
}

#[test]
fn old_tasks_keep_their_login_protocol_and_paths_until_they_are_replaced() {
    let cluster = cluster(1, 1, &[]);
    let users = stack_testenv::command("htpasswd").args(["-nbB", "ann", "secret"]).output().unwrap().stdout;
    let _ = cluster.file("users", &String::from_utf8(users).unwrap());
    let routes = [
        "{host: shop.test, port: 8080, tls: none}",
        "{host: shop.test, path: /cgi-bin, port: 8080, tls: none, basic_auth: users}",
    ];
    let update = "{update_config: {order: start-first, monitor: 1s}}";
    deploy_ok(&cluster, &shop("1", update, &routes, "secrets: {users: {file: users}}"));
    let statuses = || {
        ["ann:secret", "bob:none"]
            .map(|user| curl(&cluster, "node1", &["-iu", user, "http://shop.test/cgi-bin/env"])[9..12].to_owned())
    };
    let unhealthy = "    healthcheck: {test: 'false', interval: 200ms, retries: 1}";
    let other = "{host: shop.test, port: 8081, tls: none, protocol: h2c, rewrites: [{path: ^/, to: /v2/}]}";
    let (code, output) = deploy(&cluster, &shop("2", update, &[other], unhealthy));
    assert!(code == 4 && output.contains("no longer has `basic_auth`, except for tasks"), "{output}");
    assert_eq!(statuses(), ["200", "401"]);
    deploy_ok(&cluster, &shop("3", update, &routes[..1], ""));
    assert_eq!(statuses(), ["200", "200"]);
    assert_eq!(deploy(&cluster, &shop("4", update, &routes[..1], unhealthy).replace("  web:", "  site:")).0, 4);
    assert!(cluster.stack_ok(&["ingress", "ls"]).contains("shop/site:8080 (still shop/web:8080)"));
    deploy_ok(&cluster, &shop("3", update, &routes[..1], ""));

    let wrong = ["{host: shop.test, port: 8080, tls: none, protocol: h2c}"];
    let (code, output) = deploy(&cluster, &shop("3", update, &wrong, ""));
    assert!(code != 0 && output.contains("this would break http://shop.test/"), "{output}");
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &shop("5", update, &wrong, ""))]);
    cluster.wait("a task that awaits its protocol", || {
        let listed = text(&cluster.stack(&["ps"]));
        listed.contains("does not speak the protocol").then_some(()).ok_or(listed)
    });
    assert_eq!(statuses(), ["200", "200"]);
    deploy_ok(&cluster, &shop("5", update, &routes[..1], ""));

    // No other task would serve meanwhile.
    let file = shop("6", "{update_config: {order: stop-first, parallelism: 0}}", &wrong, "");
    assert!(cluster.stack(&["deploy", "--detach", &cluster.file("shop.yml", &file)]).status.success());
    cluster.wait("a report of the wrong protocol", || {
        let listed = text(&cluster.stack(&["ingress", "ls"]));
        listed.contains("refusing connections").then_some(()).ok_or(listed)
    });
    cluster.down();
}

#[test]
fn a_failed_merge_is_rolled_back_only_as_a_whole() {
    let cluster = cluster(1, 1, &[]);
    let update = "{update_config: {order: start-first, monitor: 1s}}";
    let routes = ["{host: shop.test, port: 8080, tls: none}", "{host: api.test, port: 8080, tls: none}"];
    let api = format!(
        "  api: {{image: 'busybox:test', command: [httpd, -f, -p, '8080'], stop_grace_period: 0s, x-stack-ingress: [{}]}}",
        routes[1]
    );
    deploy_ok(&cluster, &shop("1", update, &routes[..1], &api));
    let task = cluster.wait_ready("shop/api", 1)[0]["id"].clone();
    let unhealthy = "    healthcheck: {test: 'false', interval: 200ms, retries: 1}";
    assert_eq!(deploy(&cluster, &shop("2", update, &routes, unhealthy)).0, 4);
    let output = text(&cluster.stack(&["rollback", "shop/web"]));
    assert!(output.contains("this would stop shop/api"), "{output}");
    cluster.stack_ok(&["rollback", "shop"]);
    assert_eq!(cluster.wait_ready("shop/api", 1)[0]["id"], task);
    cluster.down();
}

/// A deploy fails if the port of a passthrough route answers in plain HTTP.
fn with_silent_port(version: &str, routes: &[&str]) -> String {
    shop(version, "{}", routes, "").replace("exec httpd", "nc -ll -p 8443 -e true & exec httpd")
}

#[test]
fn passthrough_beside_plain_http_is_switched_only_with_unchanged_tasks() {
    let cluster = cluster(1, 1, &[]);
    let terminated = ["{host: a.shop.test, port: 8080, tls: internal}"];
    let passed = ["{host: a.shop.test, port: 8443, tls: passthrough}", "{host: a.shop.test, port: 8080, tls: none}"];
    let wildcard = ["{host: '*.shop.test', port: 8080, tls: internal}"];
    for (old, new) in
        [(&terminated[..], &passed[..]), (&wildcard, &passed), (&passed, &terminated), (&passed, &wildcard)]
    {
        deploy_ok(&cluster, &with_silent_port("1", old));
        assert!(deploy(&cluster, &with_silent_port("2", new)).1.contains("cannot change between HTTP and TCP"));
    }
    cluster.down();
}

#[test]
fn passthrough_beside_a_redirect_to_https_is_no_loop() {
    let cluster = cluster(1, 1, &[]);
    let file = |scheme: &str| {
        let redirect = format!("{{host: shop.test, redirect: '{scheme}://shop.test', tls: none}}");
        with_silent_port("1", &["{host: shop.test, port: 8443, tls: passthrough}", &redirect])
    };
    assert!(deploy(&cluster, &file("http")).1.contains("causes a redirect loop"));
    deploy_ok(&cluster, &file("https"));
    let location = curl(&cluster, "node1", &["-o", "/dev/null", "-w", "%{redirect_url}", "http://shop.test/cart"]);
    assert_eq!(location, "https://shop.test/cart");
    cluster.down();
}

#[test]
fn a_wildcard_replaces_a_certificate_that_expires() {
    let cluster = cluster(1, 1, &[]);
    self_signed(&cluster, "wide", "DNS:*.shop.test");
    std::fs::copy(cluster.scratch().join("wide.crt"), cluster.scratch().join("ca.pem")).unwrap();
    let (key, mut parameters) =
        (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::new(["a.shop.test".to_owned()]).unwrap());
    parameters.not_after = time::OffsetDateTime::now_utc() + time::Duration::seconds(70);
    let _ = cluster.file("short.pem", &(parameters.self_signed(&key).unwrap().pem() + &key.serialize_pem()));
    let routes = [
        "{host: a.shop.test, port: 8080, tls: {certificate: short}}",
        "{host: b.shop.test, port: 8080, tls: {certificate: wide, key: key}}",
    ];
    let secrets = "secrets: {short: {file: short.pem}, wide: {file: wide.crt}, key: {file: wide.key}}";
    deploy_ok(&cluster, &shop("1", "{}", &routes, secrets));
    cluster.wait("the wildcard", || {
        Some(curl(&cluster, "node1", &["https://a.shop.test/"])).filter(|page| page != "1").map_or(Ok(()), Err)
    });
    cluster.down();
}

#[test]
fn a_site_does_not_leave_the_wildcard_of_another_stack_for_a_dead_port() {
    let cluster = cluster(1, 1, &[]);
    let old = shop("old", "{}", &["{host: '*', port: 8080, tls: none}"], "");
    deploy_ok(&cluster, &old.replace("name: shop", "name: old"));
    deploy_ok(&cluster, &shop("1", "{}", &["{host: other.test, port: 8080, tls: none}"], ""));
    let (code, output) = deploy(&cluster, &shop("1", "{}", &["{host: shop.test, port: 99, tls: none}"], ""));
    assert!(code == 1 && output.contains("this would break http://shop.test/"), "{output}");
    assert_eq!(curl(&cluster, "node1", &["http://shop.test/"]), "old");
    cluster.down();
}
