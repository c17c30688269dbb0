//! Pure. Translates the labels and variables of other proxies to routes.
//!
//! What is not translated may be an access rule. So all routes of its host name are printed as comments.

mod caddy;
mod nginx_proxy;
mod render;
mod traefik;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::{Canonical, CanonicalOptions, Diagnostic, Environment, Source};

#[derive(Debug, Clone)]
pub struct ImportedRoutes {
    /// An override file for the stack.
    pub file: String,
    /// Steps and differences that the user should know.
    pub notes: BTreeSet<String>,
    pub untranslated: BTreeSet<String>,
    pub warnings: Vec<Diagnostic>,
}

/// # Errors
/// The files cannot be loaded.
pub fn import_routes(source: Source<'_>, environment: &Environment) -> Result<ImportedRoutes, Vec<Diagnostic>> {
    let options = CanonicalOptions { check_consistency: false, ..CanonicalOptions::default() };
    let project = crate::canonical(source, environment, &options)?;
    let model = project.to_json();
    let services = services(&model);
    let mut import = translate(&services);
    services.iter().for_each(|service| check_ports(service, &mut import));
    import.notes.extend(disabled_services(source, environment, &project));
    if import.routes.is_empty() && import.untranslated.is_empty() {
        import.notes.insert("found no routes of Traefik, Caddy or nginx-proxy".to_owned());
    }
    let file = render::valid_file(&mut import.routes);
    for route in &import.routes {
        import.untranslated.extend(route.gaps.iter().map(|gap| format!("{}: {gap}", route.service)));
        import.notes.extend(route.notes.iter().cloned());
    }
    Ok(ImportedRoutes { file, notes: import.notes, untranslated: import.untranslated, warnings: project.warnings })
}

/// The ingress takes ports 80 and 443, on all addresses.
fn check_ports(service: &Service<'_>, import: &mut Import) {
    // The entry points of Traefik tell which routes each port has.
    let is_proxy = caddy::is_proxy(service) || nginx_proxy::is_proxy(service);
    let name = service.name;
    for port in service.items("ports") {
        let [is_taken, is_served] =
            ["published", "target"].map(|key| ["80", "443"].contains(&text(&port[key]).as_str()));
        import
            .notes
            .extend(is_taken.then(|| format!("`{name}` must stop publishing ports 80 and 443 before the first route")));
        let address = text(&port["host_ip"]);
        if (is_taken || (is_proxy && is_served)) && !["", "0.0.0.0", "::"].contains(&address.as_str()) {
            let gap = format!("`{name}` listens only on {address}; use `allow` or `ingress.listen`");
            import.routes.iter_mut().for_each(|route| route.gaps.push(gap.clone()));
        }
    }
}

/// Notes for the services with routes whose profiles are not enabled.
fn disabled_services(source: Source<'_>, environment: &Environment, enabled: &Canonical) -> Vec<String> {
    // The files of a disabled service need not exist.
    let options = CanonicalOptions { check_consistency: false, resolve_environment: false, ..Default::default() };
    let Ok(all) = crate::canonical(Source { profiles: &["*".to_owned()], ..source }, environment, &options) else {
        return Vec::new();
    };
    let (model, enabled) = (all.to_json(), enabled.services());
    let services = services(&model);
    let routed: BTreeSet<String> = translate(&services).routes.into_iter().map(|route| route.service).collect();
    let disabled = services.iter().filter(|service| routed.contains(service.name) && !enabled.contains(&service.name));
    let note = |service: &Service<'_>| {
        let profile = text(&service.keys["profiles"][0]);
        format!("`{}` has routes that are left out; `--profile {profile}` includes them", service.name)
    };
    disabled.map(note).collect()
}

fn services(model: &Value) -> Vec<Service<'_>> {
    model["services"].as_object().into_iter().flatten().map(|(name, keys)| Service { name, keys }).collect()
}

fn translate(services: &[Service<'_>]) -> Import {
    let mut import = Import::default();
    traefik::translate(services, &mut import);
    caddy::translate(services, &mut import);
    nginx_proxy::translate(services, &mut import);
    import
}

#[derive(Default)]
struct Import {
    routes: Vec<Draft>,
    notes: BTreeSet<String>,
    untranslated: BTreeSet<String>,
}

/// A service of the canonical model.
struct Service<'a> {
    name: &'a str,
    keys: &'a Value,
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

fn pairs(mapping: &Value) -> impl Iterator<Item = (String, String)> {
    mapping.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), text(value).trim().to_owned()))
}

fn host_name(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

fn comma_separated(list: &str) -> Vec<&str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

impl Service<'_> {
    fn labels(&self) -> BTreeMap<String, String> {
        pairs(&self.keys["labels"]).chain(pairs(&self.keys["deploy"]["labels"])).collect()
    }

    /// Without its registry, owner and tag.
    fn image_name(&self) -> String {
        let image = text(&self.keys["image"]);
        image.rsplit('/').next().and_then(|name| name.split([':', '@']).next()).unwrap_or_default().to_owned()
    }

    fn items(&self, key: &str) -> impl Iterator<Item = &Value> {
        self.keys[key].as_array().into_iter().flatten()
    }

    fn mounts(&self) -> impl Iterator<Item = &Value> {
        ["volumes", "configs", "secrets"].into_iter().flat_map(|key| self.items(key))
    }

    /// The port of the container, if the file names exactly one.
    fn only_port(&self) -> Option<String> {
        let ports = self.items("expose").chain(self.items("ports").map(|port| &port["target"]));
        let mut ports: BTreeSet<_> = ports.map(|port| text(port).replace("/tcp", "")).collect();
        ports.pop_first().filter(|_| ports.is_empty())
    }
}

/// A route in the keys of the stack file.
#[derive(Clone, PartialEq)]
struct Draft {
    service: String,
    keys: Map<String, Value>,
    /// What it lacks.
    gaps: Vec<String>,
    has_unknown_middleware: bool,
    redirects_to_https: bool,
    /// The other proxy takes `/admin.php` for a part of `/admin`.
    matches_mid_segment: bool,
    notes: Vec<String>,
}

impl Draft {
    fn new(service: &str, host: &str, path: &str) -> Self {
        let mut draft = Self {
            service: service.to_owned(),
            keys: Map::new(),
            gaps: Vec::new(),
            has_unknown_middleware: false,
            redirects_to_https: false,
            matches_mid_segment: false,
            notes: Vec::new(),
        };
        draft.set("host", host_name(host));
        if !path.trim_end_matches('/').is_empty() {
            draft.set("path", path.trim_end_matches('/'));
        }
        draft
    }

    fn get(&self, key: &str) -> &str {
        self.keys.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    fn may_deny(&self) -> bool {
        self.has_unknown_middleware
            || ["allow", "basic_auth", "forward_auth"].iter().any(|key| self.keys.contains_key(*key))
    }

    fn set(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into();
        if self.keys.insert(key.to_owned(), value.clone()).is_some_and(|earlier| earlier != value) {
            self.gaps.push(format!("two settings would both become `{key}`"));
        }
    }

    /// The mapping or list of a key.
    fn nested(&mut self, key: &str) -> &mut Value {
        self.keys.entry(key).or_insert(Value::Null)
    }

    fn set_port(&mut self, port: Option<String>) {
        match port {
            Some(port) => self.set("port", number(&port)),
            None => self.gaps.push("its port, which only the image names".to_owned()),
        }
    }

    fn set_tls(&mut self, has_tls: bool) {
        let top = self.get("host").rsplit_once('.').map(|(_, top)| top);
        if !has_tls {
            self.set("tls", "none");
        } else if top.is_none_or(|top| ["local", "localhost", "internal"].contains(&top)) {
            self.set("tls", "internal");
        }
    }

    fn set_rewrite(&mut self, pattern: &str, to: &str) {
        self.set("rewrites", json!([{"path": pattern, "to": to}]));
    }

    /// The hashes are not printed.
    fn set_users(&mut self, name: &str, source: &str, are_bcrypt: bool) {
        let secret = name.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        self.notes.push(format!("put the users of {source} into {secret}.htpasswd, one `USER:HASH` on each line"));
        self.gaps.extend((!are_bcrypt).then(|| format!("the hashes of {source} are not bcrypt; use `htpasswd -B`")));
        self.set("basic_auth", secret);
    }
}

/// Other text is left to the validation.
fn number(text: &str) -> Value {
    text.parse::<u64>().map_or_else(|_| text.into(), Value::from)
}
