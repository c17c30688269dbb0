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
