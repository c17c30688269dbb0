//! Pure. Validation of the options of a route.

use regex::bytes::RegexBuilder;

use super::{Check, is_dns_name};
use crate::ingress::{Cors, ForwardAuth, IngressRoute, RateLimit, Replacement, RouteOptions, Tls};
use crate::spec::StackSpec;
use crate::validation::NOT_A_SERVICE;
use crate::validation::rules::{Checked, OUT_OF_RANGE, Rule, require};

/// The proxy is shared, so one route must not make its requests slow.
const MAX_ITEMS: usize = 100;
const MAX_PATTERN_BYTES: usize = 64 << 10;
const MAX_VALUE_BYTES: usize = 8 << 10;
const FRAMING_HEADERS: [&str; 8] =
    ["connection", "content-length", "expect", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

fn token(name: &str) -> Checked {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let is_token = (1..=256).contains(&name.len()) && name.bytes().all(is_allowed);
    require(is_token, "is not an HTTP name", "use one name of letters, digits and `-`")
}

fn header_name(name: &str) -> Checked {
    token(name)?;
    require(name == name.to_ascii_lowercase(), "is not in lowercase", "write it in lowercase")?;
    require(
        !FRAMING_HEADERS.contains(&name),
        "is set by the proxy",
        "remove it; WebSockets and uploads need no headers",
    )
}

/// Its value may be a secret, so only the name is reported.
fn header(name: &str, value: &str) -> Checked {
    header_name(name)?;
    let is_line = value.len() <= MAX_VALUE_BYTES && !value.contains(char::is_control) && value == value.trim();
    require(is_line, "has an invalid value", "use one line of at most 8 KiB, without spaces around it")?;
    require(name != "host" || is_authority(value), "is not set to a host name", "use `NAME` or `NAME:PORT`")
}

fn is_authority(text: &str) -> bool {
    let (name, port) = text.split_once(':').unwrap_or((text, "1"));
    is_dns_name(&name.to_ascii_lowercase().replace('_', "-")) && port.parse::<u16>().is_ok()
}

fn is_url_text(text: &str) -> bool {
    text.len() <= MAX_VALUE_BYTES && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"<>\"`\\".contains(&byte))
}

fn cors(Cors { origins, methods, headers, expose_headers, credentials, max_age: _ }: &Cors) -> Vec<(String, Checked)> {
    let origin = |origin: &str| {
        if origin == "*" {
            return require(!credentials, "cannot be used together with `credentials`", "list the origins");
        }
        let is_origin =
            origin.split_once("://").is_some_and(|(scheme, rest)| token(scheme).is_ok() && is_authority(rest));
        let hint = "use one such as `https://app.example.com`, in lowercase and without a path, or `*`";
        require(is_origin && origin == origin.to_ascii_lowercase(), "is not an origin", hint)
    };
    let mut checks = vec![("origins".to_owned(), require(!origins.is_empty(), "is empty", "list the origins, or `*`"))];
    checks.extend(origins.iter().map(|one| (one.clone(), origin(one))));
    checks.extend(methods.iter().chain(headers).chain(expose_headers).map(|name| (name.clone(), token(name))));
    checks
}

fn rate_limit(RateLimit { requests, period, burst }: RateLimit) -> (String, Checked) {
    let is_valid =
        [requests, burst].iter().all(|count| (1..=1_000_000).contains(count)) && (1..=86_400_000).contains(&period.0);
    (
        format!("{requests} in {period}"),
        require(is_valid, OUT_OF_RANGE, "use 1 to 1000000 requests, in a period of at most 24h"),
    )
}

fn forward_auth(stack: &StackSpec, auth: &ForwardAuth) -> Vec<(String, Checked)> {
    let service = || {
        let unknown =
            Rule { problem: NOT_A_SERVICE, hint: "use `SERVICE`, or `STACK/SERVICE` for one of another stack" };
        let key = auth.key(&stack.name).ok_or(unknown)?;
        let has_route = key.stack != stack.name
            || stack
                .services
                .get(&key.service)
                .ok_or(unknown)?
                .ingress
                .iter()
                .any(|route| route.can_authenticate(auth));
        require(has_route, "has no HTTP route to that port", "give it the route of its login page")
    };
    let is_path = auth.path.starts_with('/') && is_url_text(&auth.path) && !auth.path.contains('#');
    let hint = "use `/api/authz/forward-auth` for Authelia, and `/oauth2/auth` for oauth2-proxy";
    let mut checks =
        vec![(auth.service.clone(), service()), (auth.path.clone(), require(is_path, "is not a path", hint))];
    let identity = |name: &str| header_name(name).and(require(name != "host", "is set by the proxy", "remove it"));
    checks.extend(auth.headers.iter().map(|name| (name.clone(), identity(name))));
    checks.extend(auth.sign_in.iter().map(|url| {
        let is_url = ["/", "http://", "https://"].iter().any(|start| url.starts_with(start)) && is_url_text(url);
        let hint = "the request's URL is appended, so use one such as `/oauth2/start?rd=`";
        (url.clone(), require(is_url && url.ends_with('='), "is not a URL that ends with `=`", hint))
    }));
    checks
}

/// The groups that a replacement refers to.
fn references(to: &str) -> impl Iterator<Item = &str> {
    to.split("$$").flat_map(|part| part.split('$').skip(1)).filter_map(|rest| match rest.strip_prefix('{') {
        Some(braced) => braced.split('}').next(),
        None => rest.split(|character: char| !character.is_ascii_alphanumeric() && character != '_').next(),
    })
}

fn replacement(rule: &Replacement, is_redirect: bool) -> (String, Checked) {
    let Ok(pattern) = RegexBuilder::new(&rule.pattern).unicode(false).size_limit(MAX_PATTERN_BYTES).build() else {
        let hint = "use the syntax of RE2, without look-around, backreferences or large repetitions";
        return (rule.pattern.clone(), require(false, "is not a regular expression", hint));
    };
    let is_group = |name: &str| match name.parse::<usize>() {
        Ok(number) => number < pattern.captures_len(),
        Err(_) => pattern.capture_names().any(|group| group == Some(name)),
    };
    let is_absolute = ["http://", "https://"].iter().any(|scheme| rule.to.starts_with(scheme));
    let is_rewrite = !(is_absolute || rule.matches_url || rule.permanent || rule.to.contains('#'));
    let checked =
        require(is_url_text(&rule.to), "is not a part of a URL", "percent-encode spaces, quotes and other characters")
            .and(require(
                references(&rule.to).all(is_group),
                "refers to a group that the pattern lacks",
                "before a letter, write `$${1}`",
            ))
            .and(require(references(&rule.to).count() <= 16, "refers to too many groups", "use at most 16"))
            .and(require(is_redirect || is_rewrite, "is not a path", "use `redirects` to send clients to another URL"))
            .and(require(
                !is_absolute || rule.matches_url || rule.pattern.starts_with('^'),
                "would replace the middle of a path",
                "begin the pattern with `^`",
            ));
    (rule.to.clone(), checked)
}

/// Keys that this kind of route would ignore.
fn misplaced(route: &IngressRoute) -> Vec<Check> {
    let options = &route.options;
    let for_tasks = [
        ("request_headers", !options.request_headers.is_empty()),
        ("compress", options.compress),
        ("max_body_size", options.max_body_bytes.is_some()),
        ("forward_auth", options.forward_auth.is_some()),
        ("rewrites", !options.rewrites.is_empty()),
    ];
    let for_http = [
        ("path", route.path != "/"),
        ("redirect", route.redirect.is_some()),
        ("strip_path", route.strip_path),
        ("sticky", route.sticky),
        ("basic_auth", route.basic_auth.is_some()),
        ("timeout", route.timeout.is_some()),
        ("response_headers", !options.response_headers.is_empty()),
        ("cors", options.cors.is_some()),
        ("redirects", !options.redirects.is_empty()),
    ];
    let for_tls = [("backend_ca", options.backend_ca.is_some()), ("backend_name", options.backend_name.is_some())];
    let for_tcp = [("proxy_protocol", options.proxy_protocol), ("tls", route.tls == Tls::Passthrough)];
    let is_http =
        require(!route.is_tcp(), "cannot be used in a TCP route", "remove it: the proxy sees no requests there");
    let rules: [(&[(&'static str, bool)], Checked); 6] = [
        (&for_http, is_http),
        (&for_tasks, is_http),
        (
            &for_tasks,
            require(route.redirect.is_none(), "cannot be used together with `redirect`", "remove one of them"),
        ),
        (&for_tls, require(options.protocol.has_tls(), "needs TLS to the tasks", "set `protocol` to `https` or `h2`")),
        (&for_tcp, require(route.is_tcp(), "needs a TCP route", "set `protocol: tcp`")),
        (
            &[("protocol", route.is_tcp())],
            require(
                route.tls != Tls::None,
                "is `tcp`, which needs the server name of TLS",
                "for plain TCP, use `ports`",
            ),
        ),
    ];
    let keys = rules.iter().flat_map(|(keys, checked)| keys.iter().map(move |(key, is_set)| (*key, *is_set, *checked)));
    keys.filter(|(_, is_set, _)| *is_set).map(|(key, _, checked)| (key, key.to_owned(), checked)).collect()
}

pub(super) fn checks(stack: &StackSpec, route: &IngressRoute) -> Vec<Check> {
    let RouteOptions { request_headers, response_headers, redirects, rewrites, .. } = &*route.options;
    let (options, mut checks) = (&route.options, misplaced(route));
    let mut add = |key: &'static str, found: &mut dyn Iterator<Item = (String, Checked)>| {
        checks.extend(found.take(MAX_ITEMS).map(|(value, checked)| (key, value, checked)));
        checks.extend(
            found.next().map(|_| (key, key.to_owned(), require(false, "is too long", "use at most 100 items"))),
        );
    };
    for (key, headers) in [("request_headers", request_headers), ("response_headers", response_headers)] {
        add(key, &mut headers.iter().map(|(name, value)| (name.clone(), header(name, value))));
    }
    add("cors", &mut options.cors.iter().flat_map(cors));
    add("rate_limit", &mut options.rate_limit.into_iter().map(rate_limit));
    add("forward_auth", &mut options.forward_auth.iter().flat_map(|auth| forward_auth(stack, auth)));
    add("redirects", &mut redirects.iter().map(|rule| replacement(rule, true)));
    add("rewrites", &mut rewrites.iter().map(|rule| replacement(rule, false)));
    let size =
        |bytes: u64| (bytes.to_string(), require(bytes > 0, OUT_OF_RANGE, "remove the key for an unlimited size"));
    add("max_body_size", &mut options.max_body_bytes.into_iter().map(size));
    let is_verified = options.backend_ca.is_some();
    let name = options.backend_name.as_ref().or(is_verified.then_some(&route.host));
    let hint = "set `backend_name` to a name in the certificate of the tasks";
    add(
        "backend_name",
        &mut name.into_iter().map(|name| (name.clone(), require(is_dns_name(name), "is not a DNS name", hint))),
    );
    checks
}
