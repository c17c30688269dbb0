//! Routes from the labels and variables of other proxies.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use proptest::prelude::*;
use stack_stackfile::{Environment, NoFiles, Source, SourceFile, import_routes};

fn import(text: &str) -> String {
    let files = [SourceFile { name: "compose.yml", text }];
    let source = Source { files: &files, directory: "/shop", name: None, profiles: &[], reader: &NoFiles };
    let imported = import_routes(source, &Environment::default()).unwrap();
    let lines = imported.notes.iter().map(|note| format!("note: {note}\n"));
    imported.file
        + &lines.chain(imported.untranslated.iter().map(|item| format!("untranslated: {item}\n"))).collect::<String>()
}

#[test]
fn labels_and_variables_become_routes_or_are_listed() {
    insta::assert_snapshot!(import(include_str!("import.yml")));
}

#[test]
fn routes_of_a_disabled_profile_are_named() {
    let admin = "admin: {image: 'a:1', profiles: [tools], env_file: absent, environment: {VIRTUAL_HOST: a.test}}";
    let output =
        import(&format!("services: {{{admin}, debug: {{image: 'a:1', profiles: [tools]}}, web: {{image: 'a:1'}}}}"));
    assert!(output.contains("`admin` has routes that are left out; `--profile tools` includes them"), "{output}");
    assert!(!output.contains("debug"), "{output}");
}

#[test]
fn no_route_is_more_open_than_in_traefik() {
    let file = |labels: &str, keys: &str| {
        let common = "routers.open.rule=Host(`a.test`);middlewares.lan.ipallowlist.sourcerange=10.0.0.0/8;\
                      middlewares.group.headers.customrequestheaders.group=staff;middlewares.login.forwardauth.address=http://web/";
        let labels: Vec<_> = common
            .split(';')
            .chain(labels.split_terminator(';'))
            .map(|label| format!("'traefik.http.{label}'"))
            .collect();
        import(&format!("services: {{web: {{image: 'a:1', expose: [80], labels: [{}], {keys}}}}}", labels.join(", ")))
    };
    assert!(!file("routers.open.middlewares=login,group", "").contains("untranslated"));
    for (labels, keys, reason) in [
        ("routers.open.middlewares=group,login", "", "the order"),
        (
            "routers.open.middlewares=login,x;middlewares.x.redirectregex.regex=/dl;middlewares.x.redirectregex.replacement=/key",
            "",
            "`redirects` applies before",
        ),
        ("routers.b.rule=PathPrefix(`/admin/`);routers.b.middlewares=lan", "", "any host name"),
        ("routers.b.rule=Host(`a.test`) && PathPrefix(`/admin`);routers.b.middlewares=lan", "", "/admin.php"),
        ("routers.b.rule=Host(`a.test`) && PathPrefix(`/x`);routers.open.priority=99", "", "the priority"),
        ("", "command: [--providers.docker.exposedByDefault=false]", "found no routes"),
        ("", "command: ['--providers.docker.constraints=Label(`public`, `yes`)']", "may exclude it"),
        ("", "command: [--entrypoints.websecure.http.tls.options=mtls@file]", "TLS options `mtls@file`"),
        ("", "entrypoint: [traefik, '--entrypoints.web.http.middlewares[0]=sso@file']", "sso@file"),
        ("", "ports: ['127.0.0.1:80:80']", "listens only on 127.0.0.1"),
        ("", "command: [--entrypoints.web.http.middlewares, sso@file]", "`sso@file`"),
        (
            "routers.open.tls=true;routers.open.middlewares=lan;routers.b.rule=Host(`a.test`) && PathPrefix(`/app/`);\
             routers.b.middlewares=up;middlewares.up.redirectscheme.scheme=https",
            "",
            "the middleware `up`",
        ),
        (
            "routers.open.entrypoints=web",
            "command: [--entrypoints.web.http.redirections.entrypoint.to=x], ports: ['80:80']",
            "redirects all",
        ),
        ("", r#"command: [sh, -c, "exec traefik '--entrypoints.web.http.middlewares=sso@file'"]"#, "sso@file"),
        (
            "",
            r##"command: [sh, -c, "# it's ours\ntraefik \\\n -entrypoints.web.http.middlewares=sso@file;"]"##,
            "`sso@file`",
        ),
        ("", "command: [sh, -c, 'traefik --entrypoints.web.address=:80 $$MORE'], ports: ['80:80']", "a shell variable"),
        ("routers.b.rule=Host(`a.test.`) && PathPrefix(`/admin`);routers.b.middlewares=lan", "", "/admin.php"),
    ] {
        let output = file(labels, keys);
        assert!(output.starts_with("services: {}") && output.contains(reason), "{output}");
    }
}

#[test]
fn only_an_entry_point_that_the_public_reaches_gets_a_route() {
    let private = "the entry point `in`, which may not be public";
    for (used, flags, keys, expected) in [
        ("in", "in.address=:80 tls.address=:443", "ports: ['443:443']", private),
        ("in", "in.address=:80 out.address=:8000", "ports: ['80:8000']", private),
        ("in", "in.address=:80", "ports: ['127.0.0.1:8080:80', '80:80/udp']", private),
        ("", "in.address=:80", "ports: []", private),
        ("", "in.address=:81 in.asDefault out.address=:80", "ports: ['80:80']", private),
        ("", "in.address=:80 in.proxyProtocol.insecure", "ports: ['80:80']", "`proxyprotocol.insecure` of the entry"),
        ("in", "in.address=:80 in.http.encodedCharacters.allowEncodedSlash=false", "ports: ['80:80']", "encodedslash"),
        ("out", "in.address=:80 out.address=:8000", "ports: ['80:8000']", "tls: none"),
        ("in", "in.address=:80", "ports: ['8080:80']", "tls: none"),
        ("in", "in.address=:80", "network_mode: host", "tls: none"),
        (
            "in",
            "in.address=:80 in.proxyProtocol.insecure",
            "x-stack-ingress: [{host: '*', port: 80, tls: none}]",
            "tls: none",
        ),
    ] {
        let flags: Vec<_> = flags.split(' ').map(|flag| format!("'--entrypoints.{flag}'")).collect();
        let output = import(&format!(
            "services:
  proxy: {{image: 'traefik:3', command: [{}], {keys}}}
  web: {{image: 'a:1', expose: [80], labels: ['traefik.http.routers.a.rule=Host(`a.test`)', traefik.http.routers.a.entrypoints={used}]}}",
            flags.join(", ")
        ));
        assert!(output.contains(expected), "{flags:?}: {output}");
        assert_eq!(output.contains("untranslated"), expected != "tls: none", "{flags:?}: {output}");
    }
}

#[test]
fn a_plain_router_beside_a_secure_one_is_dropped_only_if_it_adds_nothing() {
    let regex =
        |to| format!("middlewares.m.redirectregex.regex=^http://(.*);middlewares.m.redirectregex.replacement={to}");
    for (labels, is_redundant) in [
        ("routers.plain.middlewares=m;middlewares.m.redirectscheme.scheme=https".to_owned(), true),
        (format!("routers.plain.middlewares=m;{}", regex("https://$$1")), true),
        ("routers.plain.entrypoints=web".to_owned(), true),
        (format!("routers.plain.middlewares=m;{}", regex("https://b.test")), false),
        ("routers.plain.middlewares=m;middlewares.m.ipallowlist.sourcerange=10.0.0.0/8".to_owned(), false),
        ("routers.plain.service=boot".to_owned(), false),
    ] {
        let common = "routers.plain.rule=Host(`a.test`);routers.secure.rule=Host(`a.test`);routers.secure.tls=true";
        let labels: Vec<_> =
            common.split(';').chain(labels.split(';')).map(|one| format!("'traefik.http.{one}'")).collect();
        let output = import(&format!(
            "services:
  web: {{image: 'a:1', expose: [80], labels: [{}]}}
  boot: {{image: 'a:1', labels: [traefik.http.services.boot.loadbalancer.server.port=80]}}",
            labels.join(", ")
        ));
        assert_eq!(!output.contains("untranslated"), is_redundant, "{labels:?}: {output}");
        assert_eq!(!output.contains("the plain HTTP router"), is_redundant, "{labels:?}: {output}");
    }
}

#[test]
fn an_open_directory_does_not_open_its_name_without_the_slash() {
    let output = import(
        "services: {web: {image: 'a:1', expose: [80], labels: {
  traefik.http.routers.all.rule: Host(`a.test`), traefik.http.routers.all.middlewares: lan,
  traefik.http.routers.files.rule: Host(`a.test`) && PathPrefix(`/files/`),
  traefik.http.middlewares.lan.ipallowlist.sourcerange: 10.0.0.0/8}}}",
    );
    assert!(output.contains("untranslated") && output.contains("for `/files` itself"), "{output}");
}

#[test]
fn a_login_of_caddy_is_not_lost_for_the_path_of_another_service() {
    let output = import(
        "services:
  a: {image: 'a:1', labels: {caddy: a.test, caddy.reverse_proxy: '{{upstreams}}', caddy.basic_auth.ann: $$2y}}
  b: {image: 'a:1', labels: {caddy: a.test, caddy.reverse_proxy: '/api/* {{upstreams}}'}}",
    );
    assert!(output.starts_with("services: {}") && output.contains("b: the login"), "{output}");
}

#[test]
fn a_name_with_a_mounted_login_is_left_out_with_its_wildcard() {
    for (file, is_protected) in [("", true), ("/x.a.test", true), ("/b.test", false)] {
        let output = import(&format!(
            "services:
  proxy: {{image: 'a:1', volumes: ['/srv/users:/etc/nginx/htpasswd{file}']}}
  web: {{image: 'a:1', environment: {{VIRTUAL_HOST: 'x.a.test,*.a.test'}}}}"
        ));
        assert_eq!(
            [output.starts_with("services: {}"), output.contains("untranslated")],
            [is_protected; 2],
            "{output}"
        );
    }
}

#[test]
fn the_settings_of_nginx_proxy_apply_to_its_sites() {
    let file = |proxy: &str, site: &str| {
        import(&format!(
            "services:
  proxy: {{image: 'nginxproxy/nginx-proxy:1.9', {proxy}}}
  web: {{image: 'a:1', environment: {{VIRTUAL_HOST: a.test, {site}}}}}"
        ))
    };
    let acme = "LETSENCRYPT_HOST: a.test";
    assert!(file("", acme).contains("hsts"));
    assert!(!file("environment: {HSTS: 'off'}", acme).contains("hsts"));
    assert!(!file("volumes: ['/c:/etc/nginx/certs', 'made:/etc/nginx/conf.d']", acme).contains("untranslated"));
    for (proxy, reason) in [
        ("environment: {HTTPS_METHOD: noredirect}", "the variable HTTPS_METHOD"),
        ("environment: {ENABLE_PROXY_PROTOCOL: 'true'}", "ENABLE_PROXY_PROTOCOL"),
        ("ports: ['127.0.0.1:8080:80']", "listens only on 127.0.0.1"),
        ("volumes: ['/c:/etc/nginx/certs']", "may have a certificate"),
        ("volumes: ['/c:/etc/nginx/certs/ca.crt']", "the client certificates"),
        ("volumes: ['/v:/etc/nginx/vhost.d/a.test_location']", "may have settings"),
        ("volumes: ['/v:/etc/nginx/vhost.d']", "may have settings"),
        ("volumes: ['/v:/etc/nginx/conf.d/allow.conf']", "in /etc/nginx/conf.d/allow.conf"),
        ("volumes: ['/v:/app/nginx.tmpl']", "in /app/nginx.tmpl"),
        ("configs: [{source: users, target: /etc/nginx/htpasswd/a.test}]", "may have a login"),
    ] {
        let output = file(proxy, "");
        assert!(output.starts_with("services: {}") && output.contains(reason), "{output}");
    }
}

#[test]
fn a_difference_in_meaning_is_named() {
    for (keys, expected) in [
        (
            "labels: {caddy: b.test, caddy.handle: '/admin/*', caddy.handle.header.X-A: b, caddy.reverse_proxy: '{{upstreams}}'}",
            "untranslated: b: the block caddy.handle beside",
        ),
        ("labels: {caddy: b.test, caddy.redir: 'https://a.test{uri}'}", "untranslated: b: the label caddy.redir"),
        ("labels: {caddy: b.test, caddy.redir: 'https://a.test{uri} permanent'}", "https://a.test"),
        ("labels: {caddy: a.test, caddy.reverse_proxy: '/b/* {{upstreams}}'}", "note: `compress` applies to single"),
        ("labels: {caddy: b.test, caddy.reverse_proxy: '{{upstreams}}', caddy.header: -Server}", "response_headers"),
        (
            "environment: {VIRTUAL_HOST: b.test, NETWORK_ACCESS: internal}, volumes: ['/n:/etc/nginx/network_internal.conf']",
            "untranslated: b: the networks in",
        ),
        ("environment: {CADDY_DOCKER_CADDYFILE_PATH: /Caddyfile}", "untranslated: a: the Caddyfile"),
        (
            "labels: {traefik.http.routers.b.rule: Host(`b.test`), traefik.http.routers.b.middlewares: hide, \
             traefik.http.middlewares.hide.replacepathregex.regex: ^/x, traefik.http.middlewares.hide.replacepathregex.replacement: /y}",
            "`hide` sees the path with its escapes",
        ),
        ("environment: {VIRTUAL_HOST: '*.b.test'}", "note: `*.b.test` matches one label"),
        (
            "labels: {traefik.http.routers.b.rule: Host(`b.test`), traefik.http.routers.b.middlewares: cut, \
             traefik.http.middlewares.cut.stripprefix.prefixes: '/x,/y'}",
            "note: `b` gets no `X-Forwarded-Prefix`",
        ),
        (
            "labels: {traefik.http.routers.b.rule: Host(`b.test`) && PathPrefix(`/x/y`), traefik.http.routers.b.middlewares: cut, \
             traefik.http.middlewares.cut.stripprefix.prefixes: '/x,/x/y'}",
            "^(?:/x|/x/y)",
        ),
        (
            "labels: {traefik.http.routers.b.rule: Host(`b.test`), traefik.http.routers.b.middlewares: old, \
             traefik.http.middlewares.old.redirectregex.regex: '^http://b.test/old', \
             traefik.http.middlewares.old.redirectregex.replacement: 'http://a.test/new'}",
            "untranslated: b: the redirect of `^http://b.test/old`",
        ),
    ] {
        let site = "{caddy: a.test, caddy.reverse_proxy: '{{upstreams}}', caddy.encode: gzip}";
        let output = import(&format!(
            "services: {{a: {{image: 'a:1', labels: {site}}}, b: {{image: 'a:1', expose: [80], {keys}}}}}"
        ));
        assert!(output.contains(expected), "{output}");
    }
}

/// One service with these labels below `traefik.http`.
fn import_labels(labels: &[&str]) -> String {
    let labels: Vec<_> = labels.iter().map(|label| format!("'traefik.http.{label}'")).collect();
    import(&format!("services: {{web: {{image: 'a:1', expose: [80], labels: [{}]}}}}", labels.join(", ")))
}

#[test]
fn an_exact_name_is_translated_only_if_its_wildcard_gets_none_of_its_requests() {
    for (exact, wildcard, priority, is_listed) in [
        ("", "", 0, false),
        ("", "", 100, true),
        ("", " && PathPrefix(`/admin/`)", 0, true),
        ("", " && PathPrefix(`/admin/`)", 1, false),
        (" && PathPrefix(`/api/`)", "", 0, true),
    ] {
        let output = import_labels(&[
            &format!("routers.shop.rule=Host(`shop.a.test`){exact}"),
            &format!("routers.all.rule=Host(`*.a.test`){wildcard}"),
            &format!("routers.all.priority={priority}"),
        ]);
        assert_eq!(output.contains("also gets requests for shop.a.test"), is_listed, "{output}");
        assert_eq!(output.contains("untranslated"), is_listed, "{output}");
    }
}

#[test]
fn a_tie_of_priorities_is_listed_unless_it_makes_no_difference() {
    let routers =
        ["a.rule=Host(`a.test`)", "b.rule=Host(`a.test`) && PathPrefix(`/b/`)", "a.priority=5", "b.priority=5"];
    let labels = routers.map(|label| format!("routers.{label}"));
    let mut labels = Vec::from_iter(labels.iter().map(String::as_str));
    assert!(!import_labels(&labels).contains("untranslated"));
    labels.extend(["routers.b.middlewares=zip", "middlewares.zip.compress=true"]);
    assert!(import_labels(&labels).contains("the priority of `/` over `/b`"));
}

#[test]
fn the_first_middleware_decides_a_response_header_and_the_last_a_request_header() {
    let output = import_labels(&[
        "routers.web.rule=Host(`a.test`)",
        "routers.web.middlewares=login,site,base",
        "middlewares.login.forwardauth.address=http://web:80?group=staff",
        "middlewares.site.headers.framedeny=true",
        "middlewares.site.headers.customrequestheaders.x-tier=first",
        "middlewares.base.headers.customresponseheaders.X-Frame-Options=SAMEORIGIN",
        "middlewares.base.headers.customrequestheaders.x-tier=last",
    ]);
    assert!(["DENY", "last", "/?group=staff"].iter().all(|text| output.contains(text)), "{output}");
    assert!(!["SAMEORIGIN", "first", "untranslated"].iter().any(|text| output.contains(text)), "{output}");
}

proptest! {
    #[test]
    fn no_rule_gives_an_open_route_beside_an_unknown_middleware(rule in r"(Host\(`a\.test`\)|PathPrefix\(`/[aä]`\)|[()!,` ä]|&&|\|\|){0,9}") {
        let labels = format!("traefik.http.routers.r.rule: '{rule}', traefik.http.routers.r.middlewares: login@file");
        let output = import(&format!("services: {{web: {{image: 'a:1', expose: [80], labels: {{{labels}}}}}}}"));
        prop_assert!(output.starts_with("services: {}") && output.contains("untranslated"), "{output}");
    }
}
