//! Pure. Follows the redirects between host names.

use stack_model::ingress::{ANY_HOST, IngressRoute, serving_route};

/// Redirects may form a loop.
const MAX_HOPS: usize = 4;

/// The host name, followed by any port or path that the redirect adds.
pub(super) fn redirect_target(route: &IngressRoute) -> Option<&str> {
    Some(route.redirect.as_ref()?.split_once("://")?.1.trim_end_matches('/'))
}

/// The route to tasks that the visitors of an address end at. `*` does not count as a target, which may be any other site.
pub(super) fn final_route<'a>(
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
pub(super) fn redirected_to<'a, 'b: 'a>(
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
