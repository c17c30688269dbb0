//! Pure. The options of a route.

use std::collections::BTreeMap;

use stack_model::Milliseconds;
use stack_model::ingress::{Cors, ForwardAuth, RateLimit, Replacement, RouteOptions, RouteProtocol, Tls};

use crate::code::Code;
use crate::diagnostic::{Journal, Problem};
use crate::lower::read::Fields;
use crate::lower::service::not_allowed;
use crate::tree::Node;

const HSTS: &str = "strict-transport-security";
/// Also the minimum for the preload list of browsers.
const HSTS_MAX_AGE: Milliseconds = Milliseconds::from_seconds(365 * 86_400);

pub(super) fn read(route: &Fields<'_>, tls: &Tls, journal: &mut Journal) -> RouteOptions {
    let nested = |key| route.node(key).map(|_| route.fields(key));
    let mut response_headers = headers(route, "response_headers", journal);
    if hsts(route, journal).is_some_and(|value| response_headers.insert(HSTS.to_owned(), value).is_some()) {
        reject(route, "hsts", "`response_headers` has this header, too", "remove one of them", journal);
    }
    RouteOptions {
        protocol: protocol(route, tls, journal),
        backend_ca: route.text("backend_ca", journal),
        backend_name: route.text("backend_name", journal).map(|name| name.to_ascii_lowercase()),
        proxy_protocol: route.boolean("proxy_protocol", journal).unwrap_or(false),
        request_headers: headers(route, "request_headers", journal),
        response_headers,
        cors: nested("cors").map(|fields| cors(&fields, journal)),
        compress: route.boolean("compress", journal).unwrap_or(false),
        max_body_bytes: route.size("max_body_size", journal),
        rate_limit: nested("rate_limit").and_then(|fields| rate_limit(&fields, journal)),
        forward_auth: nested("forward_auth").map(|fields| forward_auth(&fields, journal)),
        redirects: replacements(route, "redirects", journal),
        rewrites: replacements(route, "rewrites", journal),
    }
}

fn reject(fields: &Fields<'_>, key: &str, message: &str, hint: &str, journal: &mut Journal) {
    journal.push(Problem::new(Code::BadValue, fields.key_place(key), &fields.path.key(key), message).hint(hint));
}

fn protocol(route: &Fields<'_>, tls: &Tls, journal: &mut Journal) -> RouteProtocol {
    let default = if *tls == Tls::Passthrough { RouteProtocol::Tcp } else { RouteProtocol::Http };
    let Some(node) = route.node("protocol") else { return default };
    RouteProtocol::ALL.into_iter().find(|protocol| node.as_text() == Some(protocol.as_str())).unwrap_or_else(|| {
        not_allowed(node, &route.path.key("protocol"), &RouteProtocol::ALL.map(RouteProtocol::as_str), journal);
        default
    })
}

fn headers(route: &Fields<'_>, key: &str, journal: &mut Journal) -> BTreeMap<String, String> {
    let mut headers = BTreeMap::new();
    for (name, value) in route.pairs(key, journal) {
        if headers.insert(name.to_ascii_lowercase(), value.trim().to_owned()).is_some() {
            reject(&route.fields(key), &name, "the header is set twice", "case does not matter; remove one", journal);
        }
    }
    headers
}

fn hsts(route: &Fields<'_>, journal: &mut Journal) -> Option<String> {
    let fields = route.fields("hsts");
    (fields.mapping.is_some() || route.boolean("hsts", journal)?).then_some(())?;
    let max_age = fields.duration("max_age", journal).unwrap_or(HSTS_MAX_AGE);
    let [subdomains, preload] = ["include_subdomains", "preload"].map(|key| fields.boolean(key, journal) == Some(true));
    if preload && !(subdomains && max_age >= HSTS_MAX_AGE) {
        let hint = "add `include_subdomains: true`, with a `max_age` of at least 8760h";
        reject(&fields, "preload", "browsers do not preload this policy", hint, journal);
    }
    let flags = [subdomains.then_some("; includeSubDomains"), preload.then_some("; preload")];
    Some(format!("max-age={}{}", max_age.0 / 1000, flags.into_iter().flatten().collect::<String>()))
}

fn cors(fields: &Fields<'_>, journal: &mut Journal) -> Cors {
    let [origins, methods, headers, expose_headers] =
        ["origins", "methods", "headers", "expose_headers"].map(|key| fields.texts(key, journal).unwrap_or_default());
    Cors {
        origins,
        methods: methods.iter().map(|method| method.to_ascii_uppercase()).collect(),
        headers,
        expose_headers,
        credentials: fields.boolean("credentials", journal).unwrap_or(false),
        max_age: fields.duration("max_age", journal),
    }
}

fn rate_limit(fields: &Fields<'_>, journal: &mut Journal) -> Option<RateLimit> {
    let (requests, period) = (fields.count("requests", journal)?, fields.duration("period", journal));
    let burst = fields.count("burst", journal).unwrap_or(requests);
    Some(RateLimit { requests, period: period.unwrap_or(Milliseconds::from_seconds(1)), burst })
}

fn forward_auth(fields: &Fields<'_>, journal: &mut Journal) -> ForwardAuth {
    ForwardAuth {
        service: fields.text("service", journal).unwrap_or_default(),
        port: fields.integer("port", 1, u16::MAX.into(), journal).and_then(|port| port.try_into().ok()),
        path: fields.text("path", journal).unwrap_or_default(),
        headers: fields.texts("headers", journal).iter().flatten().map(|name| name.to_ascii_lowercase()).collect(),
        sign_in: fields.text("sign_in", journal),
    }
}

fn replacements(route: &Fields<'_>, key: &str, journal: &mut Journal) -> Vec<Replacement> {
    let list = route.path.key(key);
    let rule = |(index, node): (usize, &Node)| {
        let fields = Fields::new(node, list.index(index));
        let [path, url] = ["path", "url"].map(|key| fields.text(key, journal));
        if key == "redirects" && path.is_some() == url.is_some() {
            reject(
                &fields,
                "url",
                "a redirect needs either `path` or `url`",
                "use one such as `path: ^/old/`",
                journal,
            );
        }
        Some(Replacement {
            matches_url: url.is_some(),
            pattern: url.or(path)?,
            to: fields.text("to", journal)?,
            permanent: fields.boolean("permanent", journal).unwrap_or(false),
        })
    };
    route.items(key).iter().enumerate().filter_map(rule).collect()
}
