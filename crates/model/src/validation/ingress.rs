//! Pure. Validation of ingress routes.

mod options;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::rules::{Checked, OUT_OF_RANGE, Rule, require};
use super::{Validator, Violation};
use crate::ingress::{ANY_HOST, IngressRoute, Tls, serving_route};
use crate::name::ServiceName;
use crate::spec::{NetworkMode, ServiceSpec, StackSpec};
use crate::time::Milliseconds;

const MAX_HOLD: Milliseconds = Milliseconds::from_seconds(600);
const MAX_PATH_BYTES: usize = 512;
/// A longer chain counts as a loop.
const MAX_REDIRECTS: usize = 8;

/// A key, its value, and the result.
type Check = (&'static str, String, Checked);

/// An invalid route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidRoute<'a> {
    pub service: &'a ServiceName,
    /// Its position in the service's list.
    pub index: usize,
    /// The key of the route with the invalid value.
    pub key: &'static str,
    pub value: String,
    pub rule: Rule,
}

fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        (1..=63).contains(&label.len())
            && label.bytes().all(is_allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

fn host(route: &IngressRoute) -> Checked {
    if route.host == ANY_HOST {
        return require(
            !route.tls.is_terminated(),
            "cannot have a certificate",
            "add `tls: none` or `tls: passthrough`",
        );
    }
    let name = route.host.strip_prefix("*.").unwrap_or(&route.host);
    require(
        name == route.host || route.tls != Tls::AcmeTls,
        "is a wildcard, which needs DNS-01",
        "use `tls: acme-dns`",
    )?;
    require(name.is_ascii(), "is not ASCII", "use the Punycode form, which starts with `xn--`")?;
    let hint = "use a name such as `shop.example.com` or `*.example.com`, in lowercase, without scheme, port or path";
    require(is_dns_name(name), "is not a DNS name", hint)?;
    let is_address = name.parse::<Ipv4Addr>().is_ok();
    require(
        !is_address || route.tls == Tls::None,
        "is an IP address, which TLS clients do not send",
        "add `tls: none`",
    )?;
    let is_public = name.rsplit_once('.').is_some_and(|(_, top)| !["local", "localhost", "internal"].contains(&top));
    require(is_public || !route.tls.is_acme(), "cannot get a certificate by ACME", "add `tls: internal` or `tls: none`")
}

fn path(path: &str) -> Checked {
    let is_segment = |segment: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~@:+=,".contains(&byte);
        !["", ".", ".."].contains(&segment) && !segment.starts_with(':') && segment.bytes().all(is_allowed)
    };
    let is_prefix = path == "/" || path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment));
    let hint =
        "use a prefix such as `/api`, which also matches `/api/…`; wildcards, parameters and escapes are not supported";
    require(is_prefix && path.len() <= MAX_PATH_BYTES, "is not a path prefix", hint)
}

fn redirect(stack: &StackSpec, route: &IngressRoute, url: &str) -> Checked {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or_default();
    let is_plain = rest.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#\\".contains(&byte));
    let is_url = is_plain
        && !rest.ends_with('/')
        && is_dns_name(&rest.split(['/', ':']).next().unwrap_or_default().to_ascii_lowercase());
    require(
        is_url,
        "is not a URL without a query",
        "use one such as `https://example.com`; the request's path is appended",
    )?;
    require(route.port.is_none(), "cannot be used together with `port`", "remove one of them")?;
    let hint = "the path is appended to the URL, so the target needs a route with a `port`, or another host";
    require(!is_loop(stack, route), "causes a redirect loop", hint)
}

/// Follows a request for the route's own path through the redirects of the stack.
fn is_loop(stack: &StackSpec, start: &IngressRoute) -> bool {
    let routes = stack.services.values().flat_map(|service| &service.ingress);
    let next = |(route, path): &(&IngressRoute, String)| {
        let (scheme, target) = route.redirect.as_ref()?.split_once("://")?;
        let (host, base) = target.split_at(target.find('/').unwrap_or(target.len()));
        let rest = path.strip_prefix(route.path.trim_end_matches('/')).filter(|_| route.strip_path).unwrap_or(path);
        let path = format!("{base}{}", if rest.is_empty() { "/" } else { rest });
        // A TCP route takes port 443 of its name, and leaves port 80 to the HTTP routes.
        let mut on_port = routes.clone().filter(|other| scheme == "https" || !other.is_tcp());
        let found = serving_route(on_port.clone(), &host.to_ascii_lowercase(), &path)?;
        (!on_port.any(|other| other.is_tcp() && other.host == found.host)).then_some((found, path))
    };
    std::iter::successors(Some((start, start.path.clone())), next).nth(MAX_REDIRECTS).is_some()
}

fn checks(stack: &StackSpec, service: &ServiceSpec, route: &IngressRoute) -> Vec<Check> {
    let mut checks = vec![("host", route.host.clone(), host(route)), ("path", route.path.clone(), path(&route.path))];
    match (&route.redirect, route.port) {
        (Some(url), _) => checks.push(("redirect", url.clone(), redirect(stack, route, url))),
        (None, None) => {
            checks.push(("host", route.host.clone(), require(false, "has no target", "add `port` or `redirect`")))
        }
        (None, Some(port)) => {
            let has_network = service.container.network_mode == NetworkMode::Networks;
            let checked = require(port > 0, OUT_OF_RANGE, "use the port on which the container listens")
                .and(require(has_network, "is on no network of the stack", "remove `network_mode`"))
                .and(require(
                    !service.mode.is_job(),
                    "belongs to a job",
                    "move the route to a service that keeps running",
                ));
            checks.push(("port", port.to_string(), checked));
        }
    }
    let tls = route.tls.secrets().map(|secret| ("tls", secret));
    let tls = tls.chain(route.options.backend_ca.iter().map(|secret| ("backend_ca", secret)));
    for (key, secret) in tls.chain(route.basic_auth.iter().map(|secret| ("basic_auth", secret))) {
        let hint = "define it under the top-level key `secrets`";
        checks.push((
            key,
            secret.clone(),
            require(stack.secrets.contains_key(secret), "is not a secret of the stack", hint),
        ));
    }
    if let Some(hold) = route.hold {
        checks.push(("hold", hold.to_string(), require(hold <= MAX_HOLD, OUT_OF_RANGE, "use at most 10m")));
    }
    if let Some(timeout) = route.timeout {
        checks.push(("timeout", timeout.to_string(), require(timeout.0 >= 1000, OUT_OF_RANGE, "use at least 1s")));
    }
    checks.extend(options::checks(stack, route));
    checks
}

/// The first problem of each invalid route of a stack.
#[must_use]
pub fn invalid_routes(stack: &StackSpec) -> Vec<InvalidRoute<'_>> {
    let (mut invalid, mut paths, mut tls) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    for (name, service) in &stack.services {
        for (index, route) in service.ingress.iter().enumerate() {
            let mut checks = checks(stack, service, route);
            let is_unique = paths.insert((&route.host, &route.path, route.is_tcp()));
            let unique = require(
                is_unique,
                "has two routes",
                "remove one. An override file replaces the list with `!override`; a route moves if both services are deployed",
            );
            checks.push(("host", format!("{}{}", route.host, route.path), unique));
            // A passthrough takes only port 443, and plain routes only port 80.
            let own = route.tls.is_terminated().then_some((&route.tls, route.is_tcp()));
            let first = *tls.entry(&route.host).or_insert(own);
            let is_same = first.map(|(tls, _)| tls) == own.map(|(tls, _)| tls);
            let same =
                require(is_same, "has routes with different `tls`", "use the same `tls` in all routes of a host");
            let is_one_kind =
                require(first == own, "has both a TCP route and HTTP routes", "give the TCP route its own name");
            checks.push(("host", route.host.clone(), same.and(is_one_kind)));
            let mut failed = checks.into_iter().filter_map(|(key, value, checked)| Some((key, value, checked.err()?)));
            invalid.extend(failed.next().map(|(key, value, rule)| InvalidRoute {
                service: name,
                index,
                key,
                value,
                rule,
            }));
        }
    }
    invalid
}

pub(super) fn validate(stack: &StackSpec, violations: &mut Vec<Violation>) {
    for InvalidRoute { service, value, rule, .. } in invalid_routes(stack) {
        Validator { section: "services", name: service.as_str(), violations }.check(
            "x-stack-ingress",
            value,
            Err(rule),
        );
    }
}
