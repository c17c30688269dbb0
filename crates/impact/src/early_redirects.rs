//! Pure. A name that has become a redirect serves the routes of its target until that has a certificate. Its visitors would get a
//! failing handshake, and browsers cache status 308.

use std::collections::BTreeSet;

use stack_model::ingress::{IngressDocument, IngressRoute, ServedRoute, Tls, wildcard_of};
use stack_planner::State;
use stack_planner::ingress::certificates::Issuer;
use stack_planner::ingress::protection::{has_login, is_protected};
use stack_planner::ingress::redirects::redirect_target;
use stack_planner::ingress::substitutes::FormerTls;

const HSTS: &str = "strict-transport-security";

pub(crate) fn postpone(state: &State, document: &mut IngressDocument) {
    let is_bare = |route: &&IngressRoute| {
        (Issuer::of(&route.tls).is_some() || state.ingress.former_tls.get(&route.host) == Some(&FormerTls::Plain))
            && !document.certificates.contains_key(&route.host)
    };
    let bare: BTreeSet<_> =
        document.routes.iter().map(|served| &served.route).filter(is_bare).map(|route| route.host.as_str()).collect();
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
        one.route.path != *path && document.serving_as(host, &one.route.path, false) == Some(redirect)
    };
    let below = site.into_iter().filter(is_redirected).map(|one| renamed(one, &one.route.path));
    Some((renamed(root, path), below.collect()))
}
