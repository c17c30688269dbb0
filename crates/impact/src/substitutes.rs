//! Pure. How a host name is served while it has no valid certificate of its own: with any other valid one, or as it was before.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use stack_model::ingress::{IngressDocument, IngressRoute, ServedRoute, Tls, wildcard_of};
use stack_model::{Content, ServiceKey, StackName, StackSpec, Timestamp};
use stack_planner::State;
use stack_planner::ingress::certificates::Issuer;
use stack_planner::ingress::protection::is_protected;
use stack_planner::ingress::substitutes::{FormerTls, is_waiting, issued};
use stack_planner::ingress::{certificate, join_pem, owner};

use crate::ingress::{wider_name, withhold};

/// The certificate of a route in any version of its stack, if it is from secrets.
#[must_use]
pub fn certificate_in(state: &State, spec: &StackSpec, route: &IngressRoute) -> Option<Content> {
    let content = |key| Some(state.contents.get(spec.secrets.get(key)?.content.as_ref()?)?.0.as_slice());
    route.tls.secrets().map(content).collect::<Option<Vec<_>>>().filter(|files| !files.is_empty()).map(join_pem)
}

/// Returns the names of a certificate, and its expiry.
pub type Inspect = fn(&Content) -> Option<(Vec<String>, Timestamp)>;

/// Whether the result of [`fill`] may have changed with time alone.
pub fn has_expired_certificate(state: &State, now: Timestamp, inspect: Inspect) -> bool {
    let ingress = &state.ingress;
    let has_expired = |pem: &Content| inspect(pem).is_some_and(|(_, end)| end <= now);
    let mut of_secrets = ingress.routes().filter(|(.., route)| matches!(route.tls, Tls::Secret { .. }));
    let mut issued = ingress.acme.values().chain(ingress.internal.values()).flat_map(|record| &record.issued);
    let mut former = ingress.former_tls.values();
    of_secrets.any(|(_, routed, route)| certificate(state, routed, route).is_some_and(|pem| has_expired(&pem)))
        || former.any(|tls| matches!(tls, FormerTls::Certificate(pem) if has_expired(pem)))
        || (issued.any(|one| one.not_after <= now)
            && ingress.routes().any(|(.., route)| is_waiting(ingress, route, now)))
}

pub fn fill(state: &State, document: &mut IngressDocument, now: Timestamp, inspect: Inspect) {
    fill_certificates(state, document, now, inspect);
    let passed = state.ingress.former_tls.iter().filter(|(_, tls)| **tls == FormerTls::Foreign).map(|(name, _)| name);
    document.passed_names = passed.filter(|name| !document.certificates.contains_key(*name)).cloned().collect();
    withhold(document, names_of_plain_wildcards(state, document));
    crate::early_redirects::postpone(state, document);
}

/// The names that [`fill`] leaves to the wildcard of another stack until they have a certificate, each with that wildcard.
#[must_use]
pub fn withheld_names(state: &State, now: Timestamp, inspect: Inspect) -> BTreeMap<String, String> {
    let routes = || state.ingress.routes().map(|(.., route)| route);
    if !routes().any(|route| route.host.starts_with('*') && matches!(route.tls, Tls::None | Tls::Passthrough))
        || !routes().any(|route| is_waiting(&state.ingress, route, now))
    {
        return BTreeMap::new();
    }
    let mut document = crate::ingress::document(state);
    fill(state, &mut document, now, inspect);
    let served: BTreeSet<&str> = document.routes.iter().map(|served| served.route.host.as_str()).collect();
    let withheld =
        routes().filter(|route| !served.contains(route.host.as_str()) || document.passed_names.contains(&route.host));
    withheld
        .filter_map(|route| Some((route.host.clone(), wider_name(&route.host, |name| served.contains(name))?)))
        .collect()
}

pub(crate) fn fill_certificates(state: &State, document: &mut IngressDocument, now: Timestamp, inspect: Inspect) {
    let ingress = &state.ingress;
    let of_secrets = LazyCell::new(|| {
        let former = ingress.former_tls.values().filter_map(|tls| match tls {
            FormerTls::Certificate(pem) => Some(pem.clone()),
            FormerTls::Plain | FormerTls::Passthrough(..) | FormerTls::Foreign => None,
        });
        let current = ingress.routes().filter(|(.., route)| matches!(route.tls, Tls::Secret { .. }));
        let mut by_name = BTreeMap::new();
        for pem in current.filter_map(|(_, routed, route)| certificate(state, routed, route)).chain(former) {
            let names = inspect(&pem).filter(|(_, end)| *end > now).into_iter().flat_map(|(names, _)| names);
            by_name.extend(names.map(|name| (name, pem.clone())));
        }
        by_name
    });
    let has_expired = |pem: &Content| inspect(pem).is_some_and(|(_, end)| end <= now);
    for (key, _, route) in ingress.routes().filter(|(.., route)| matches!(route.tls, Tls::Secret { .. })) {
        let Some(served) = document.certificates.get_mut(&route.host).filter(|pem| has_expired(pem)) else { continue };
        // An abort has undone its renewal. An earlier certificate may have been replaced because its key leaked.
        let later = history(state, &key.stack, &route.host).skip_while(|pem| pem != served);
        if let Some(pem) = later.filter(|pem| !has_expired(pem)).last() {
            *served = pem;
        }
    }
    for route in document.routes.iter_mut().map(|served| &mut served.route) {
        // A name that is split off a wildcard for a release has only what that has.
        let served = document.certificates.get(&route.host);
        let needs_substitute = match route.tls {
            Tls::None | Tls::Passthrough => false,
            Tls::Secret { .. } => served.is_none_or(has_expired),
            _ => served.is_none() || is_waiting(ingress, route, now),
        };
        if !needs_substitute {
            continue;
        }
        let names = [route.host.clone(), wildcard_of(&route.host)];
        let of = |issuer| names.iter().find_map(|name| issued(ingress, issuer, name, now));
        let substitute = of(Issuer::Acme).or_else(|| names.iter().find_map(|name| of_secrets.get(name)));
        if !route.is_tcp()
            && is_waiting(ingress, route, now)
            && ingress.former_tls.get(&route.host) == Some(&FormerTls::Plain)
        {
            route.tls = Tls::None;
        } else if let Some(pem) = substitute.or_else(|| of(Issuer::Internal)) {
            document.certificates.insert(route.host.clone(), pem.clone());
        }
    }
    let is_bare = |route: &&IngressRoute| {
        route.host.starts_with("*.")
            && is_waiting(ingress, route, now)
            && !document.certificates.contains_key(&route.host)
    };
    let wildcards = document.routes.iter().map(|served| &served.route).filter(is_bare);
    let wildcards: BTreeMap<_, _> = wildcards.map(|route| (route.host.clone(), route.path.clone())).collect();
    if !wildcards.is_empty() {
        let of = |issuer| {
            ingress.records(issuer).keys().filter_map(move |name| Some((name, issued(ingress, issuer, name, now)?)))
        };
        cover_former_names(document, &wildcards, of(Issuer::Acme).chain(&*of_secrets).chain(of(Issuer::Internal)));
    }
    for tls in ingress.former_tls.values() {
        if let FormerTls::Passthrough(service, route) = tls {
            if let Some(path) = wildcards.get(&wildcard_of(&route.host)).filter(|_| owner(state, &route.host).is_none())
            {
                document.split_off(&route.host, path, false);
            }
            pass_through(document, service, route);
        }
    }
}

/// The new names without a certificate whose visitors came in plain HTTP, and would be redirected to a failing handshake.
fn names_of_plain_wildcards(state: &State, document: &IngressDocument) -> BTreeSet<String> {
    let routes = || document.routes.iter().map(|served| &served.route);
    let mut is_plain = BTreeMap::<&str, bool>::new();
    routes().for_each(|route| *is_plain.entry(&route.host).or_insert(true) &= route.tls == Tls::None);
    let is_bare = |route: &&IngressRoute| {
        Issuer::of(&route.tls).is_some()
            && !document.certificates.contains_key(&route.host)
            && !state.ingress.former_tls.contains_key(&route.host)
            && wider_name(&route.host, |name| is_plain.contains_key(name))
                .is_some_and(|name| is_plain.get(name.as_str()) == Some(&true))
    };
    routes().filter(is_bare).map(|route| route.host.clone()).collect()
}

/// A name that has fallen to a wildcard without a certificate keeps its own. `wildcards` has a path of each; the best certificates
/// come first.
fn cover_former_names<'a>(
    document: &mut IngressDocument,
    wildcards: &BTreeMap<String, String>,
    certificates: impl Iterator<Item = (&'a String, &'a Content)>,
) {
    for (name, pem) in certificates {
        if let Some(path) = wildcards.get(&wildcard_of(name))
            && document.routes.iter().all(|served| served.route.host != *name)
            && document.split_off(name, path, false).is_some()
        {
            document.certificates.insert(name.clone(), pem.clone());
        }
    }
}

/// The certificates that a name got from secrets in the earlier versions of its stack, the oldest first.
fn history(state: &State, stack: &StackName, host: &str) -> impl Iterator<Item = Content> {
    state.stacks.get(stack).into_iter().flat_map(|stack| &stack.versions).filter_map(move |version| {
        let spec = version.spec.as_ref()?;
        let routes = spec.services.values().flat_map(|service| &service.ingress);
        routes.filter(|route| route.host == host).find_map(|route| certificate_in(state, spec, route))
    })
}

/// Not if that would bypass an access rule.
fn pass_through(document: &mut IngressDocument, service: &ServiceKey, former: &IngressRoute) {
    let of_host = || document.routes.iter().enumerate().filter(|(_, served)| served.route.host == former.host);
    let is_unfit = |route: &IngressRoute| is_protected(route) || route.tls == Tls::Passthrough;
    let Some((index, new)) = of_host().find(|(_, served)| served.service.stack == service.stack) else { return };
    if document.certificates.contains_key(&former.host) || of_host().any(|(_, served)| is_unfit(&served.route)) {
        return;
    }
    let (service, route) = (service.clone(), former.clone());
    let served =
        ServedRoute { service, route, previous: None, older: Vec::new(), excluded: BTreeSet::new(), ..new.clone() };
    // Routes refer to each other by their positions.
    match document.routes.get_mut(index).filter(|new| new.route.is_tcp()) {
        Some(new) => *new = served,
        None => document.routes.push(served),
    }
}
