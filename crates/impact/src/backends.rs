//! Pure. Which service gets the requests of a route, and its `forward_auth` checks, while routes move between services.

use stack_model::ingress::IngressRoute;
use stack_model::{ServiceKey, StackName};
use stack_planner::ingress::{Ingress, RoutedService};

/// The service of the stack that gets the requests of a route at present, and its upstream.
#[must_use]
pub fn backend<'a>(
    routed: &'a RoutedService,
    key: &'a ServiceKey,
    route: &'a IngressRoute,
) -> (&'a ServiceKey, String) {
    let old = routed.predecessor(route).filter(|old| old.service.stack == key.stack);
    let (key, route) = old.map_or((key, route), |old| (&old.service, &old.route));
    (key, route.upstream(key))
}

pub struct Login<'a> {
    /// The service that `forward_auth` names.
    pub service: &'a ServiceKey,
    /// Among the routes of that service.
    pub index: usize,
    /// That service, or the login that it replaces.
    pub server: &'a ServiceKey,
    /// The route still leads to a service that is no login, and which might answer every check with 200.
    pub is_diverted: bool,
}

#[must_use]
pub fn login<'a>(ingress: &'a Ingress, stack: &StackName, route: &IngressRoute) -> Option<Login<'a>> {
    let (service, first) = ingress.authenticator(stack, route)?;
    let routed = ingress.services.get(service)?;
    let port = routed.routes.get(first)?.port;
    let on_port = routed.routes.iter().enumerate().filter(|(_, own)| own.port == port && !own.is_tcp());
    let candidates = on_port.map(|(index, own)| {
        let (holder, _) = backend(routed, service, own);
        let server = if routed.predecessor(own).is_some_and(|old| old.was_login) { holder } else { service };
        Login { service, index, server, is_diverted: server != holder }
    });
    candidates.min_by_key(|login| (login.is_diverted, login.server == service))
}
