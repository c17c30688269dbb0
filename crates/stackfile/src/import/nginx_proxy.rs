//! Pure. The variables of nginx-proxy and of its ACME companion.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Draft, Import, Service, comma_separated, pairs};

const PRIVATE_NETWORKS: [&str; 5] = ["127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"];
const LABELS: &str = "com.github.nginx-proxy.";
const INTERNAL_NETWORKS: &str = "/etc/nginx/network_internal.conf";
const LOGINS: &str = "/etc/nginx/htpasswd";
const SETTINGS: &str = "/etc/nginx/vhost.d";
const CERTIFICATES: &str = "/etc/nginx/certs";
const ACME_HOSTS: [&str; 2] = ["LETSENCRYPT_HOST", "ACME_HOST"];
/// Variables of the proxy that apply to each service without its own.
const DEFAULTS: [&str; 3] = ["HSTS", "HTTPS_METHOD", "SSL_POLICY"];

/// What the files say about nginx-proxy itself.
struct Proxy<'a> {
    is_known: bool,
    variables: BTreeMap<String, String>,
    /// Of the mounts of all services, because the template may run in a container of its own.
    targets: Vec<&'a str>,
    /// Its further mounts that may configure every site.
    configuration: Vec<&'a str>,
    has_acme: bool,
}

pub(super) fn is_proxy(service: &Service<'_>) -> bool {
    ["nginx-proxy", "docker-gen"].contains(&service.image_name().as_str())
}

fn variables(service: &Service<'_>) -> impl Iterator<Item = (String, String)> {
    pairs(&service.keys["environment"]).filter(|(_, value)| !value.is_empty())
}

/// The target of a mount that is neither judged for each site nor generated.
fn configuration(mount: &Value) -> Option<&str> {
    let target = mount["target"].as_str()?.trim_end_matches('/');
    let is_generated = mount["type"] == "volume" && target == "/etc/nginx/conf.d";
    let is_known = [LOGINS, SETTINGS, CERTIFICATES, INTERNAL_NETWORKS, "/etc/nginx/dhparam"]
        .iter()
        .any(|known| target.starts_with(known));
    ((target.starts_with("/etc/nginx") || target.ends_with(".tmpl")) && !is_generated && !is_known).then_some(target)
}

pub(super) fn translate(services: &[Service<'_>], import: &mut Import) {
    let proxies = || services.iter().filter(|service| is_proxy(service));
    let proxy = Proxy {
        is_known: proxies().next().is_some(),
        variables: proxies().flat_map(variables).collect(),
        targets: services.iter().flat_map(Service::mounts).filter_map(|mount| mount["target"].as_str()).collect(),
        configuration: proxies().flat_map(Service::mounts).filter_map(configuration).collect(),
        has_acme: services.iter().flat_map(variables).any(|(name, _)| ACME_HOSTS.contains(&name.as_str())),
    };
    services.iter().for_each(|service| translate_service(service, &proxy, import));
    let default = proxy.variables.get("DEFAULT_HOST");
    import
        .notes
        .extend(default.map(|host| format!("unknown names no longer reach {host}; that needs a route for `*`")));
}

impl Proxy<'_> {
    /// What its files and variables may add to a host.
    fn gaps(&self, host: &str, is_certified: bool) -> impl Iterator<Item = String> {
        // The name of a file begins with its host. An empty one is the whole directory.
        let files = |directory: &'static str| {
            self.targets.iter().filter_map(move |target| Some(target.strip_prefix(directory)?.trim_matches('/')))
        };
        let has_login = files(LOGINS).any(|file| file.is_empty() || file.starts_with(host));
        let has_settings =
            files(SETTINGS).any(|file| file.is_empty() || file.starts_with("default") || file.starts_with(host));
        let has_client_ca = files(CERTIFICATES).any(|file| file == "ca.crt" || file == format!("{host}.ca.crt"));
        let has_certificate = !is_certified
            && files(CERTIFICATES).any(|file| (file.is_empty() && !self.has_acme) || file.starts_with(host));
        let has_proxy_protocol = self.variables.get("ENABLE_PROXY_PROTOCOL").is_some_and(|value| value != "false");
        let gaps = [
            (has_login, format!("{host} may have a login in {LOGINS}; use `basic_auth`")),
            (has_settings, format!("{host} may have settings in {SETTINGS}")),
            (has_client_ca, format!("the client certificates of {host}")),
            (has_certificate, format!("{host} may have a certificate in {CERTIFICATES}; set `tls`")),
            (has_proxy_protocol, "the variable ENABLE_PROXY_PROTOCOL of nginx-proxy".to_owned()),
        ];
        let unread = self.configuration.iter().map(|target| format!("the settings of nginx-proxy in {target}"));
        gaps.into_iter().filter_map(|(applies, gap)| applies.then_some(gap)).chain(unread)
    }
}

fn translate_service(service: &Service<'_>, proxy: &Proxy<'_>, import: &mut Import) {
    let defaults = proxy.variables.clone().into_iter().filter(|(name, _)| DEFAULTS.contains(&name.as_str()));
    let variables: BTreeMap<_, _> = defaults.chain(variables(service)).collect();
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
        let is_certified = ACME_HOSTS.iter().any(|name| comma_separated(get(name)).contains(&host));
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
                ("NETWORK_ACCESS", "internal") if proxy.targets.contains(&INTERNAL_NETWORKS) => {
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
        route.notes.extend(
            (!proxy.is_known)
                .then(|| "no service has the image of nginx-proxy, so its settings are unknown".to_owned()),
        );
        route.gaps.extend(proxy.gaps(host, is_certified));
        import.routes.push(route);
    }
}
