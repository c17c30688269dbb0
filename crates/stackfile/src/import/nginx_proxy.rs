//! Pure. The variables of nginx-proxy and of its ACME companion.

use std::collections::BTreeMap;

use serde_json::json;

use super::{Draft, Import, Service, comma_separated, pairs};

const PRIVATE_NETWORKS: [&str; 5] = ["127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"];
const LABELS: &str = "com.github.nginx-proxy.";
const INTERNAL_NETWORKS: &str = "/etc/nginx/network_internal.conf";
const LOGINS: &str = "/etc/nginx/htpasswd";

pub(super) fn translate(services: &[Service<'_>], import: &mut Import) {
    let mounts = services.iter().flat_map(|service| service.items("volumes"));
    let targets: Vec<&str> = mounts.filter_map(|mount| mount["target"].as_str()).collect();
    services.iter().for_each(|service| translate_service(service, &targets, import));
}

/// `targets` are those of the mounts of all services.
fn translate_service(service: &Service<'_>, targets: &[&str], import: &mut Import) {
    // The name of a file begins with its host. An empty one is the whole directory.
    let logins = || targets.iter().filter_map(|target| target.strip_prefix(LOGINS)).map(|rest| rest.trim_matches('/'));
    let variables: BTreeMap<_, _> =
        pairs(&service.keys["environment"]).filter(|(_, value)| !value.is_empty()).collect();
    let get = |name: &str| variables.get(name).map_or("", String::as_str);
    if variables.contains_key("VIRTUAL_HOST_MULTIPORTS") {
        import.untranslated.insert(format!("{}: the variable VIRTUAL_HOST_MULTIPORTS", service.name));
    }
    for host in comma_separated(get("VIRTUAL_HOST")) {
        let mut route = Draft::new(service.name, host, get("VIRTUAL_PATH"));
        let port = variables.get("VIRTUAL_PORT").cloned().or_else(|| service.only_port());
        route.notes.extend(
            port.is_none().then(|| format!("`{}` gets port 80; nginx-proxy asks the image first", service.name)),
        );
        route.set_port(port.or(Some("80".to_owned())));
        route.notes.extend(
            host.starts_with("*.").then(|| format!("`{host}` matches one label; nginx also matches deeper names")),
        );
        route.notes.extend(route.keys.contains_key("path").then(|| "a path matches only whole segments".to_owned()));
        let is_certified =
            ["LETSENCRYPT_HOST", "ACME_HOST"].iter().any(|name| comma_separated(get(name)).contains(&host));
        let has_tls = is_certified && get("HTTPS_METHOD") != "nohttps";
        route.set_tls(has_tls);
        match get("HSTS") {
            "" if has_tls => route.set("hsts", true),
            policy if has_tls && policy != "off" => {
                route.set("response_headers", json!({"strict-transport-security": policy}))
            }
            _ => {}
        }
        for (name, value) in &variables {
            match (name.as_str(), value.as_str()) {
                ("VIRTUAL_HOST" | "VIRTUAL_PORT" | "VIRTUAL_PATH", _)
                | ("VIRTUAL_PROTO", "http" | "grpc")
                | ("HTTPS_METHOD", "redirect" | "nohttp" | "nohttps")
                | ("NETWORK_ACCESS", "external") => {}
                ("VIRTUAL_PROTO", "https" | "grpcs") => route.set("protocol", "https"),
                ("VIRTUAL_DEST", "/") => route.set("strip_path", true),
                ("NETWORK_ACCESS", "internal") if targets.contains(&INTERNAL_NETWORKS) => {
                    route.gaps.push(format!("the networks in {INTERNAL_NETWORKS}; use `allow`"));
                }
                ("NETWORK_ACCESS", "internal") => route.set("allow", PRIVATE_NETWORKS.to_vec()),
                _ if ["VIRTUAL_", "HTTPS_METHOD", "CERT_NAME", "SSL_POLICY", "EXTERNAL_HTTP"]
                    .iter()
                    .any(|start| name.starts_with(start)) =>
                {
                    route.gaps.push(format!("the variable {name}"));
                }
                _ => {}
            }
        }
        route.gaps.extend(
            service.labels().keys().filter(|name| name.starts_with(LABELS)).map(|name| format!("the label {name}")),
        );
        route
            .notes
            .push("the logins, certificates and settings in the directories of nginx-proxy were not read".to_owned());
        if logins().any(|file| file.is_empty() || file.starts_with(host)) {
            route.gaps.push(format!("{host} may have a login in {LOGINS}; use `basic_auth`"));
        }
        import.routes.push(route);
    }
}
