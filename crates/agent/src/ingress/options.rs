//! Pure. The options of a route, for the proxy.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::ingress::{self, IngressDocument, IngressRoute, RouteProtocol, ServedRoute, Tls};
use stack_model::{Content, Milliseconds, ServiceKey};
use stack_proxy::protocol::{Cors, ForwardAuth, OlderTasks, Options, RateLimit, Replacement, Route, Transport};

pub(super) fn text(pem: &Content) -> String {
    String::from_utf8_lossy(&pem.0).trim_start_matches('\u{feff}').to_owned()
}

/// A service believes these headers on each of its routes, also on those without a login. It verifies credentials itself.
pub(super) fn identity_headers(document: &IngressDocument) -> BTreeMap<&ServiceKey, BTreeSet<String>> {
    let mut all: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for served in &document.routes {
        // Older tasks still trust them when a password has replaced the login.
        let routes = served.older.iter().map(|older| &older.route).chain([&served.route]);
        let names =
            routes.flat_map(|route| &route.options.forward_auth).flat_map(ingress::ForwardAuth::identity_headers);
        for name in names.filter(|name| !["authorization", "cookie"].contains(name)) {
            all.entry(&served.service).or_default().insert(name.to_owned());
        }
    }
    all
}

fn transport(route: &IngressRoute, backend_ca: Option<&Content>) -> Transport {
    let roots = route.options.backend_ca.as_ref().map(|_| backend_ca.map(text).unwrap_or_default());
    transport_for(route.options.protocol, route.server_name(), roots)
}

pub(super) fn transport_for(protocol: RouteProtocol, server_name: &str, roots: Option<String>) -> Transport {
    Transport {
        http2: matches!(protocol, RouteProtocol::H2c | RouteProtocol::H2),
        tls: protocol.has_tls(),
        server_name: (protocol.has_tls() && !server_name.starts_with('*')).then(|| server_name.to_owned()),
        roots,
    }
}

fn replacement(ingress::Replacement { pattern, to, matches_url, permanent }: &ingress::Replacement) -> Replacement {
    Replacement { pattern: pattern.clone(), to: to.clone(), matches_url: *matches_url, is_permanent: *permanent }
}

/// The part of a route that says what its tasks get.
fn for_tasks(route: &IngressRoute, prefix: &str, backend_ca: Option<&Content>) -> Route {
    let options = Options {
        transport: transport(route, backend_ca),
        prefix: route.strip_path.then(|| prefix.to_owned()),
        request_headers: route.options.request_headers.clone(),
        rewrites: route.options.rewrites.iter().map(replacement).collect(),
        ..Options::default()
    };
    Route { strip_path: route.strip_path, options, ..Route::default() }
}

/// Only those that differ, because each change of a route resets its rate limit and its verified passwords.
fn older_tasks(ServedRoute { route, prefix, backend_ca, older, .. }: &ServedRoute) -> Vec<OlderTasks> {
    let all = older.iter().map(|older| OlderTasks {
        tasks: older.tasks.iter().map(ToString::to_string).collect(),
        route: for_tasks(&older.route, &older.route.path, older.backend_ca.as_ref()),
    });
    all.filter(|older| older.route != for_tasks(route, prefix.as_ref().unwrap_or(&route.path), backend_ca.as_ref()))
        .collect()
}

pub(super) fn translate(
    document: &IngressDocument,
    served: &ServedRoute,
    identity: Option<&BTreeSet<String>>,
) -> Options {
    let (options, authenticator) =
        (&served.route.options, served.authenticator.and_then(|index| document.routes.get(index)));
    let awaits_hosts = document
        .restored
        .as_ref()
        .is_some_and(|restored| !restored.is_compared && restored.closed.contains_key(&served.service.stack));
    Options {
        transport: transport(&served.route, served.backend_ca.as_ref()),
        prefix: served.prefix.clone().filter(|_| served.route.strip_path),
        older: older_tasks(served),
        passthrough: served.route.tls == Tls::Passthrough,
        proxy_protocol: options.proxy_protocol,
        is_closed: awaits_hosts || (options.forward_auth.is_some() && authenticator.is_none()),
        request_headers: options.request_headers.clone(),
        response_headers: options.response_headers.clone(),
        identity_headers: identity.cloned().unwrap_or_default(),
        cors: options.cors.clone().map(
            |ingress::Cors { origins, methods, headers, expose_headers, credentials, max_age }| Cors {
                origins,
                methods,
                headers,
                expose_headers,
                credentials,
                max_age: max_age.map(Milliseconds::to_duration),
            },
        ),
        compress: options.compress,
        max_body_bytes: options.max_body_bytes,
        rate_limit: options.rate_limit.map(|limit| RateLimit {
            interval: limit.period.to_duration() / limit.requests.max(1),
            burst: limit.burst,
        }),
        forward_auth: options.forward_auth.as_ref().zip(authenticator).map(|(auth, authenticator)| ForwardAuth {
            upstream: super::translate::upstream(document, authenticator),
            transport: transport(&authenticator.route, authenticator.backend_ca.as_ref()),
            older: older_tasks(authenticator),
            path: auth.path.clone(),
            headers: auth.identity_headers().map(str::to_owned).collect(),
            sign_in: auth.sign_in.clone(),
        }),
        redirects: options.redirects.iter().map(replacement).collect(),
        rewrites: options.rewrites.iter().map(replacement).collect(),
    }
}
