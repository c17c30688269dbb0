//! Pure. The labels of Traefik 2 and 3, and the usual ones of Traefik 1.

mod entry_points;
mod middlewares;
mod rule;
mod version1;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use stack_model::ingress::{ANY_HOST, wildcard_of};

use self::entry_points::EntryPoints;
use self::rule::Term;
use super::{Draft, Import, Service, pairs, text};
use crate::short::command_line;

/// The settings of a router, service or middleware, by their lowercase keys.
type Settings = BTreeMap<String, String>;

/// Labels about how Traefik finds and reaches containers.
const DISCOVERY: [&str; 5] = ["enable", "docker.", "swarm.", "constraint", "tags"];

/// The objects of all labels, by protocol, kind and name, each with the service that defines it.
struct Configuration<'a> {
    objects: BTreeMap<[String; 3], (&'a Service<'a>, Settings)>,
    entry_points: EntryPoints<'a>,
    /// A shell script passes arguments to Traefik that the files do not show.
    has_hidden_arguments: bool,
    is_exposed_by_default: bool,
    /// The expressions that select the services which Traefik sees.
    constraints: Vec<String>,
    services: &'a [Service<'a>],
}

/// A key, or the remark that stands in for one.
fn setting(key: &str) -> String {
    if key.contains(' ') { key.to_owned() } else { format!("`{key}`") }
}

fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true") || value == "1"
}

pub(super) fn translate(services: &[Service<'_>], import: &mut Import) {
    let mut configuration = Configuration {
        objects: BTreeMap::new(),
        entry_points: EntryPoints::default(),
        has_hidden_arguments: false,
        is_exposed_by_default: true,
        constraints: Vec::new(),
        services,
    };
    services.iter().for_each(|service| configuration.read_arguments(service, import));
    services.iter().for_each(|service| configuration.read(service, import));
    let routers = configuration.objects.iter().filter(|([_, kind, _], _)| kind == "routers");
    let routers: Vec<_> = routers.map(|(key, (owner, router))| (key, *owner, router, terms(&key[2], router))).collect();
    let secure = routers.iter().filter(|(_, _, router, _)| configuration.is_secure(router));
    let secure_hosts: BTreeSet<String> = secure.flat_map(|(.., terms)| terms).filter_map(Term::host_name).collect();
    let (mut routes, mut left_out) = (Vec::new(), Vec::new());
    for ([protocol, _, name], owner, router, terms) in routers {
        let priority = router.get("priority").and_then(|text| text.parse().ok()).filter(|number| *number != 0);
        let priority = priority.unwrap_or(router.get("rule").map_or(0, String::len) as i64);
        let drafts = terms.iter().map(|term| {
            let has_https = term.host_name().is_some_and(|host| secure_hosts.contains(&host));
            (configuration.route(protocol, (owner, router), term, has_https), priority)
        });
        match router.get("service").filter(|service| service.ends_with("@internal") && *service != "noop@internal") {
            Some(service) => {
                import.notes.insert(format!("the router `{name}` leads to Traefik's own {service}, and is left out"));
                left_out.extend(drafts);
            }
            None => routes.extend(drafts),
        }
    }
    let is_replaced = |plain: &Draft| routes.iter().chain(&left_out).any(|(other, _)| replaces(other, plain));
    let kept: Vec<_> = routes.iter().filter(|(route, _)| !is_replaced(route)).collect();
    for ranked in &kept {
        let mut route = ranked.0.clone();
        route.gaps.extend(kept.iter().filter_map(|other| overlap(ranked, other)));
        route.gaps.extend(kept.iter().filter_map(|other| lost_wildcard(&ranked.0, other, &kept)));
        route.gaps.extend(routes.iter().filter_map(|(plain, _)| lost_router(&ranked.0, plain)));
        import.routes.extend((!import.routes.contains(&route)).then_some(route));
    }
}

fn terms(name: &str, router: &Settings) -> Vec<Term> {
    let terms = rule::parse(router.get("rule").map_or("", String::as_str));
    terms.unwrap_or_else(|| vec![Term::unsupported(&format!("of `{name}`, which is unreadable"))])
}

fn has_tls(router: &Settings) -> bool {
    router.get("tls").is_some_and(|value| is_true(value)) || router.keys().any(|key| key.starts_with("tls."))
}

/// A route with a certificate redirects the plain requests for its address itself.
fn replaces(secure: &Draft, plain: &Draft) -> bool {
    ["host", "path"].iter().all(|key| secure.get(key) == plain.get(key))
        && plain.get("tls") == "none"
        && !["none", "passthrough"].contains(&secure.get("tls"))
}

/// A gap if the replaced router has done anything else. A middleware from a file is most often that redirect.
fn lost_router(secure: &Draft, plain: &Draft) -> Option<String> {
    let is_same = || plain.keys.iter().all(|(key, value)| key == "tls" || secure.keys.get(key) == Some(value));
    let is_redundant =
        plain.redirects_to_https || plain.has_unknown_middleware || (plain.service == secure.service && is_same());
    (replaces(secure, plain) && !is_redundant).then(|| {
        format!("the plain HTTP router of `{}` for the same address: here, HTTP redirects to HTTPS", plain.service)
    })
}

/// Where Traefik gives a request to another router than the ingress would. Each route comes with its priority.
fn overlap((route, priority): &(Draft, i64), (other, other_priority): &(Draft, i64)) -> Option<String> {
    if other.get("host") == "*" && route.get("host") != "*" && other.may_deny() {
        return Some("a router for any host name may protect it".to_owned());
    }
    let (path, shorter) = (route.get("path"), other.get("path"));
    (route.get("host") == other.get("host") && path != shorter && path.starts_with(shorter)).then_some(())?;
    // Traefik does not define the winner of a tie.
    let settings = |draft: &Draft| Vec::from_iter(draft.keys.clone().into_iter().filter(|(key, _)| key != "path"));
    let differs = route.service != other.service || settings(route) != settings(other);
    if other_priority > priority || (other_priority == priority && differs) {
        return Some(format!("the priority of `{shorter}/` over `{path}`: here, the longest path wins"));
    }
    if !route.matches_mid_segment && other.may_deny() && !route.may_deny() && route.service == other.service {
        return Some(format!(
            "the access rules of `{shorter}/` for `{path}` itself; remove the last `/` of the prefix if that may be open"
        ));
    }
    let is_opened = route.matches_mid_segment && route.may_deny() && route.service == other.service;
    is_opened.then(|| {
        format!(
            "the access rules of `{path}` for paths such as `{path}.php`; end the prefix with `/` if there are none"
        )
    })
}

/// In Traefik a wildcard competes with an exact name for each path. Here it gets none of that name.
fn lost_wildcard(route: &Draft, (wildcard, priority): &(Draft, i64), all: &[&(Draft, i64)]) -> Option<String> {
    let (host, name, path) = (route.get("host"), wildcard.get("host"), wildcard.get("path"));
    let wins = |(own, own_priority): &&(Draft, i64)| {
        let covers = path.strip_prefix(own.get("path")).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        own.get("host") == host && covers && own_priority > priority
    };
    (name != host && name != ANY_HOST && name == wildcard_of(host) && !all.iter().any(wins)).then(|| {
        format!("the router of `{name}{path}/` also gets requests for {host}: here, an exact name takes all paths")
    })
}

impl<'a> Configuration<'a> {
    fn read(&mut self, service: &'a Service<'a>, import: &mut Import) {
        let own = |(name, value): (String, String)| {
            Some((name.to_ascii_lowercase().strip_prefix("traefik.")?.to_owned(), value))
        };
        let labels: Settings = service.labels().into_iter().filter_map(own).collect();
        let is_enabled = labels.get("enable").map(|value| is_true(value));
        if !is_enabled.unwrap_or(self.is_exposed_by_default) {
            return;
        }
        let labels = version1::convert(service.name, labels);
        let mut unknown = |what: String| _ = import.untranslated.insert(format!("{}: {what}", service.name));
        if is_enabled.is_some()
            && !labels.keys().any(|label| label.contains(".routers.") || label.contains(".middlewares."))
        {
            unknown("it has no router, and so Traefik's default rule".to_owned());
        }
        for (label, value) in labels {
            match label.splitn(4, '.').collect::<Vec<_>>()[..] {
                [protocol @ ("http" | "tcp"), kind @ ("routers" | "services" | "middlewares"), name, key] => {
                    let (owner, settings) = self
                        .objects
                        .entry([protocol, kind, name].map(str::to_owned))
                        .or_insert((service, Settings::new()));
                    let differs =
                        settings.insert(key.to_owned(), value.clone()).is_some_and(|earlier| earlier != value);
                    if owner.name != service.name && (differs || kind != "middlewares") {
                        settings.insert(format!("a second definition, in `{}`,", service.name), String::new());
                    }
                }
                _ if DISCOVERY.iter().any(|start| label.starts_with(start)) => {}
                _ => unknown(format!("the label traefik.{label}")),
            }
        }
    }

    fn read_arguments(&mut self, service: &'a Service<'a>, import: &mut Import) {
        let arguments = arguments(service);
        let flag = |(index, argument): (usize, &String)| {
            let next = arguments.get(index + 1).map(String::as_str).filter(|next| !next.starts_with('-'));
            let (name, value) = argument.trim().split_once('=').unwrap_or((argument.trim(), next.unwrap_or("true")));
            Some((name.strip_prefix('-')?.trim_start_matches('-').to_owned(), value.to_owned()))
        };
        let variable =
            |(name, value): (String, String)| Some((name.strip_prefix("TRAEFIK_")?.replace('_', "."), value));
        let flags = arguments.iter().enumerate().filter_map(flag);
        let mut is_proxy = service.image_name() == "traefik";
        let mut has_files = service.mounts().any(|mount| text(&mount["target"]).contains("traefik"));
        for (name, value) in flags.chain(pairs(&service.keys["environment"]).filter_map(variable)) {
            let name = name.to_ascii_lowercase();
            self.is_exposed_by_default &= !name.ends_with(".exposedbydefault") || is_true(&value);
            self.constraints.extend((name.ends_with(".constraints") && !value.is_empty()).then(|| value.clone()));
            has_files |= name.starts_with("providers.file");
            if name.ends_with("forwardedheaders.trustedips") {
                import.notes.insert(format!("run `stack ingress set --trusted-proxies {value}`"));
            }
            is_proxy |= name.starts_with("entrypoints.");
            self.entry_points.settings.extend(name.strip_prefix("entrypoints.").map(|key| (key.to_owned(), value)));
        }
        if is_proxy {
            self.entry_points.proxies.push(service);
            self.has_hidden_arguments |= arguments.iter().any(|word| word.starts_with('$'));
        }
        import.notes.extend(
            has_files.then(|| "the files of Traefik were not read; they may add routes and middlewares".to_owned()),
        );
    }

    fn get(&self, protocol: &str, kind: &str, reference: &str) -> Option<&(&'a Service<'a>, Settings)> {
        let name = reference.trim_end_matches("@docker").trim_end_matches("@swarm").to_ascii_lowercase();
        self.objects.get(&[protocol.to_owned(), kind.to_owned(), name])
    }

    /// Whether Traefik is known to serve a router with TLS.
    fn is_secure(&self, router: &Settings) -> bool {
        let entry_points = self.entry_points.of_router(router);
        has_tls(router)
            || entry_points.iter().any(|name| self.entry_points.public_port(name) == Some(443))
            || (entry_points.is_empty() && self.entry_points.any_has_tls())
    }

    /// `has_https`: some router is known to serve its host with TLS.
    fn route(&self, protocol: &str, (owner, router): (&Service<'_>, &Settings), term: &Term, has_https: bool) -> Draft {
        let get = |key: &str| router.get(key).map_or("", String::as_str);
        let mut own = self
            .objects
            .iter()
            .filter(|(key, (service, _))| key[..2] == [protocol, "services"] && service.name == owner.name);
        let target = match get("service") {
            "" | "noop@internal" => own.next().map(|(_, target)| target),
            name => self.get(protocol, "services", name),
        };
        let (service, no_settings) = (target.map_or(owner, |(service, _)| service), Settings::new());
        let mut route =
            Draft::new(service.name, term.host.as_deref().unwrap_or("*"), term.path.as_deref().unwrap_or_default());
        route.gaps.extend(term.unsupported.iter().map(|matcher| format!("the matcher {matcher}")));
        route.gaps.extend(term.host.is_none().then(|| "a rule without a host name".to_owned()));
        if router.contains_key("service") && (target.is_none() || get("service") == "noop@internal") {
            route.gaps.push(format!("the service `{}`, which no label defines", get("service")));
        }
        load_balancer(&mut route, service, target.map_or(&no_settings, |(_, settings)| settings));

        let entry_points = self.entry_points.of_router(router);
        let entry_points: Vec<&str> = entry_points.iter().map(String::as_str).collect();
        route.gaps.extend(self.entry_points.gaps(&entry_points));
        route
            .gaps
            .extend(self.has_hidden_arguments.then(|| "the arguments that a shell variable gives Traefik".to_owned()));
        let has_tls = has_tls(router);
        if is_true(get("tls.passthrough")) {
            route.set("tls", "passthrough");
        } else if protocol == "tcp" {
            route.set("protocol", "tcp");
            route.set_tls(has_tls);
        } else if !has_tls && entry_points.is_empty() && !has_https {
            route
                .notes
                .push("routers without `tls` and entry points get HTTPS; `tls: none` keeps plain HTTP".to_owned());
            route.set_tls(true);
        } else {
            route.set_tls(self.is_secure(router));
        }

        if has_tls && !router.contains_key("tls.certresolver") && !route.keys.contains_key("tls") {
            route
                .notes
                .push("routers without `certresolver` get ACME certificates too; `tls` sets your own".to_owned());
        }

        let is_used = |name: &str| protocol == "http" && (entry_points.is_empty() || entry_points.contains(&name));
        let inherited = |setting: &'static str| {
            let all = self.entry_points.settings.iter();
            all.filter(move |(key, _)| key.split_once(setting).is_some_and(|(name, _)| is_used(name)))
                .map(|(_, value)| value.as_str())
        };
        // They may require a client certificate.
        route
            .gaps
            .extend(inherited(".http.tls.options").map(|name| format!("the TLS options `{name}` of its entry point")));
        for list in inherited(".http.middlewares").chain([get("middlewares")]) {
            middlewares::apply_all(self, protocol, list, &mut route);
        }
        let is_plain =
            entry_points.is_empty() || entry_points.iter().any(|name| self.entry_points.public_port(name) == Some(80));
        if route.get("tls") == "none" && inherited(".http.redirections.").next().is_some() {
            route.redirects_to_https = true;
            route.gaps.push("its entry point redirects all requests".to_owned());
        } else if !has_tls && is_plain && route.get("tls") != "none" {
            route.gaps.extend(plain_redirects(&route));
        }
        let has_label = |constraint: &str| {
            let compact = constraint.replace("`, `", "`,`");
            owner.labels().iter().any(|(name, value)| compact == format!("Label(`{name}`,`{value}`)"))
        };
        let unmet = self.constraints.iter().filter(|constraint| !has_label(constraint));
        route.gaps.extend(unmet.map(|constraint| format!("Traefik's constraint {constraint}, which may exclude it")));
        route.matches_mid_segment = term.path.as_ref().is_some_and(|path| !path.ends_with('/'));
        route.notes.extend(route.matches_mid_segment.then(|| "a path matches only whole segments".to_owned()));
        let known = [
            "rule",
            "rulesyntax",
            "service",
            "entrypoints",
            "middlewares",
            "priority",
            "tls",
            "tls.certresolver",
            "tls.passthrough",
        ];
        let unknown = router.keys().filter(|key| !known.contains(&key.as_str()) && !key.starts_with("tls.domains"));
        route.gaps.extend(unknown.map(|key| format!("{} of its router", setting(key))));
        route
    }
}

/// The words of a service's command line, and of the shell scripts in it.
fn arguments(service: &Service<'_>) -> Vec<String> {
    let words = |argument: String| {
        if argument.trim_start().starts_with('-') {
            return vec![argument];
        }
        // A comment may have an unpaired quote.
        let words = command_line::split(&argument);
        let words =
            words.unwrap_or_else(|_| argument.split_whitespace().map(|word| word.replace(['"', '\''], "")).collect());
        words.iter().map(|word| word.trim().trim_end_matches(';').to_owned()).collect()
    };
    service.items("entrypoint").chain(service.items("command")).map(text).flat_map(words).collect()
}

/// Gaps for the redirects of `http://` URLs. A route with a certificate sends those to HTTPS before its own rules.
fn plain_redirects(route: &Draft) -> Vec<String> {
    let rules = route.keys.get("redirects").and_then(Value::as_array).into_iter().flatten();
    let plain = rules.filter(|rule| middlewares::plain_pattern(rule).is_some() && !middlewares::is_upgrade(rule));
    let gap = |url| format!("the redirect of `{url}`: requests go to HTTPS first, so match `https://` instead");
    plain.map(|rule| gap(text(&rule["url"]))).collect()
}

fn load_balancer(route: &mut Draft, service: &Service<'_>, settings: &Settings) {
    route.set_port(settings.get("loadbalancer.server.port").cloned().or_else(|| service.only_port()));
    for (key, value) in settings {
        match (key.trim_start_matches("loadbalancer."), value.as_str()) {
            ("server.port", _)
            | ("server.scheme", "http")
            | ("passhostheader", "true")
            | ("sticky" | "sticky.cookie", "false") => {}
            ("server.scheme", scheme) => route.set("protocol", scheme),
            ("proxyprotocol.version", "1") => route.set("proxy_protocol", true),
            (key, _) if key.starts_with("sticky") => route.set("sticky", true),
            (key, _) if key.starts_with("healthcheck") => {
                route.notes.push(format!("give `{}` a `healthcheck` instead of Traefik's", service.name))
            }
            _ => route.gaps.push(format!("{} of its service", setting(key))),
        }
    }
}
