//! Pure. A name that has become a redirect serves the routes of its target until that has a certificate. Its visitors would get a
//! failing handshake, and browsers cache status 308.

use std::collections::BTreeSet;

use stack_model::ingress::{IngressDocument, IngressRoute, ServedRoute, Tls, serving_route, wildcard_of};
use stack_model::{StackName, Timestamp};
use stack_planner::State;
use stack_planner::ingress::certificates::Issuer;
use stack_planner::ingress::protection::{has_login, is_protected};
use stack_planner::ingress::redirects::redirect_target;
use stack_planner::ingress::substitutes::FormerTls;

use crate::substitutes::{Inspect, fill_certificates};

const HSTS: &str = "strict-transport-security";

/// The names whose TLS handshake fails until they have a certificate.
fn bare_names<'a>(state: &State, document: &'a IngressDocument) -> BTreeSet<&'a str> {
    let is_bare = |route: &&IngressRoute| {
        (Issuer::of(&route.tls).is_some() || state.ingress.former_tls.get(&route.host) == Some(&FormerTls::Plain))
            && !document.certificates.contains_key(&route.host)
    };
    document.routes.iter().map(|served| &served.route).filter(is_bare).map(|route| route.host.as_str()).collect()
}

/// The host names of the HTTPS URLs that a route redirects to.
pub fn secure_targets(route: &IngressRoute) -> impl Iterator<Item = &str> {
    let urls = route.redirect.iter().chain(route.options.redirects.iter().map(|rule| &rule.to));
    urls.filter_map(|url| url.strip_prefix("https://")?.split(['/', ':', '$', '?']).next())
}

/// A working route of a stack that `after` would redirect at once to a name that waits for ACME, and that name.
#[must_use]
pub fn premature<'a>(
    (before, after): (&State, &'a State),
    stack: &StackName,
    now: Timestamp,
    inspect: Inspect,
) -> Option<(&'a IngressRoute, &'a str)> {
    let [old, new] = [before, after].map(|state| {
        let mut document = crate::ingress::document(state);
        fill_certificates(state, &mut document, now, inspect);
        document
    });
    let [was_bare, bare] = [(before, &old), (after, &new)].map(|(state, document)| bare_names(state, document));
    let is_awaited = |name: &&str| {
        let target = serving_route(after.ingress.routes().map(|(.., route)| route), name, "/");
        target.is_some_and(|target| target.tls.is_acme() && bare.contains(target.host.as_str()))
    };
    after.ingress.routes().filter(|(key, ..)| key.stack == *stack).find_map(|(key, _, route)| {
        let was = &old.serving(&route.host, &route.path)?.route;
        let works = was.port.is_some() && (was.tls == Tls::None || !was_bare.contains(was.host.as_str()));
        let is_new = |name: &&str| *name != route.host && secure_targets(was).all(|old| old != *name);
        let name = secure_targets(route).filter(is_new).find(is_awaited).filter(|_| works)?;
        // During a handover, the document still has the route of the old tasks.
        let served = new.serving(&route.host, &route.path)?;
        let declared = ServedRoute { service: key.clone(), route: route.clone(), ..served.clone() };
        let waits = may_wait(after, &declared, &bare) && replacements(&new, &declared, &bare).is_some();
        (!waits).then_some((route, name))
    })
}

pub(crate) fn postpone(state: &State, document: &mut IngressDocument) {
    let bare = bare_names(state, document);
    let found = document.routes.iter().enumerate().filter(|(_, served)| may_wait(state, served, &bare));
    let found: Vec<_> = found.filter_map(|(index, one)| Some((index, replacements(document, one, &bare)?))).collect();
    for (index, (root, below)) in found {
        // Routes refer to each other by their positions.
        document.routes[index] = root;
        document.routes.extend(below);
    }
}

/// Whether a route redirects to one of the names, and its own name has had tasks.
fn may_wait(state: &State, ServedRoute { service, route, .. }: &ServedRoute, bare: &BTreeSet<&str>) -> bool {
    let had_tasks = || {
        let versions = state.stacks.get(&service.stack).into_iter().flat_map(|stack| &stack.versions);
        let services = versions.flat_map(|version| &version.spec).flat_map(|spec| spec.services.values());
        services.flat_map(|one| &one.ingress).any(|old| old.host == route.host && old.port.is_some())
    };
    // A restore closes addresses, and would miss the copies.
    let is_restored = state.ingress.restored.as_ref().is_some_and(|found| found.closed.contains_key(&service.stack));
    route.redirect.as_ref().is_some_and(|url| url.starts_with("https://"))
        && redirect_target(route).is_some_and(|name| bare.contains(name) || bare.contains(wildcard_of(name).as_str()))
        && !(is_restored || is_protected(route))
        && had_tasks()
}

/// The routes of the target under the name of the redirect: that of its path, and the longer ones.
fn replacements(
    document: &IngressDocument,
    redirect: &ServedRoute,
    bare: &BTreeSet<&str>,
) -> Option<(ServedRoute, Vec<ServedRoute>)> {
    let IngressRoute { host, path, tls, .. } = &redirect.route;
    let root = document.serving_as(redirect_target(&redirect.route)?, path, false)?;
    let site: Vec<_> = document.routes.iter().filter(|one| one.route.host == root.route.host).collect();
    let is_unfit = |one: &&ServedRoute| one.route.is_tcp() || (*tls == Tls::None && has_login(&one.route));
    if root.service.stack != redirect.service.stack
        || !bare.contains(root.route.host.as_str())
        || document.maintenance.contains_key(&root.route.host)
        || site.iter().any(is_unfit)
    {
        return None;
    }
    let renamed = |served: &ServedRoute, path: &String| {
        let mut copy = served.clone();
        if served.route.path != *path {
            copy.prefix.get_or_insert_with(|| served.route.path.clone());
        }
        (copy.route.host, copy.route.path, copy.route.tls) = (host.clone(), path.clone(), tls.clone());
        // It may cover the subdomains of this name for a year.
        copy.route.options.response_headers.retain(|name, _| !name.eq_ignore_ascii_case(HSTS));
        copy
    };
    let is_redirected = |one: &&ServedRoute| {
        one.route.path != *path
            && document
                .serving_as(host, &one.route.path, false)
                .is_some_and(|found| found.route.has_same_address(&redirect.route))
    };
    let below = site.into_iter().filter(is_redirected).map(|one| renamed(one, &one.route.path));
    Some((renamed(root, path), below.collect()))
}
