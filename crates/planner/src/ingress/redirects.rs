//! Pure. Follows the redirects between host names.

use stack_model::ingress::{ANY_HOST, IngressRoute, Replacement, serving_route};

/// Redirects may form a loop.
const MAX_HOPS: usize = 4;

/// The host name, followed by any port or path that the redirect adds.
#[must_use]
pub fn redirect_target(route: &IngressRoute) -> Option<&str> {
    Some(route.redirect.as_ref()?.split_once("://")?.1.trim_end_matches('/'))
}

/// The route to tasks that the visitors of an address end at. `*` does not count as a target, which may be any other site.
pub fn final_route<'a>(
    routes: impl Iterator<Item = &'a IngressRoute> + Clone,
    host: &str,
    path: &str,
) -> Option<&'a IngressRoute> {
    let next = |route: &&'a IngressRoute| {
        serving_route(routes.clone(), redirect_target(route)?, path).filter(|target| target.host != ANY_HOST)
    };
    std::iter::successors(serving_route(routes.clone(), host, path), next)
        .take(MAX_HOPS)
        .find(|route| route.port.is_some())
}

/// The host names of `routes` and of `former` ones whose visitors `routes` redirect to the address of `target`.
pub fn redirected_to<'a, 'b: 'a>(
    routes: &'a [&'b IngressRoute],
    former: impl Iterator<Item = &'b IngressRoute>,
    target: &'a IngressRoute,
) -> impl Iterator<Item = &'b str> {
    let leads_there = |route: &IngressRoute| redirect_target(route) == Some(&target.host);
    let redirects: Vec<_> = routes.iter().copied().filter(|route| leads_there(route)).collect();
    let has_wildcard = redirects.iter().any(|route| route.host.starts_with('*'));
    let hosts = redirects.into_iter().chain(former.take_while(move |_| has_wildcard)).map(|route| route.host.as_str());
    hosts.filter(move |host| serving_route(routes.iter().copied(), host, &target.path).is_some_and(leads_there))
}

/// A redirect to a path of the same site suits only its own version. One to a URL applies at once, because the old rule of one
/// site and the new rule of another could form a loop.
pub(super) fn keep_local_redirects(route: &mut IngressRoute, old: &IngressRoute) {
    let is_local = |rule: &Replacement| !rule.matches_url && !rule.to.contains("//");
    let [new_rules, old_rules] = [&*route, old].map(|one| one.options.redirects.iter().filter(|rule| is_local(rule)));
    if !new_rules.eq(old_rules) {
        let rules = &mut route.options.redirects;
        let added: Vec<_> =
            rules.extract_if(.., |rule| !is_local(rule) && !old.options.redirects.contains(rule)).collect();
        let kept = old.options.redirects.iter().filter(|rule| is_local(rule) || rules.contains(rule));
        *rules = added.into_iter().chain(kept.cloned()).collect();
    }
}
