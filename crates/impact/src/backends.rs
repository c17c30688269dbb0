//! Pure. Which service gets the requests of a route, and its `forward_auth` checks, while routes move between services.

use stack_model::ingress::{IngressRoute, serving_route};
use stack_model::release::ReleaseOutcome;
use stack_model::{ServiceKey, StackName, StackSpec};
use stack_planner::State;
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

/// Without a `port`, checks go to the first route of the login. Another of its ports, as for metrics, might admit everyone. Returns a
/// login for which `spec` changes that port, with the old and the new one, unless a new version of it has moved its listener.
pub fn moved_login_port<'a>(
    state: &'a State,
    spec: &StackSpec,
    keeps_tasks: impl Fn(&ServiceKey) -> bool,
) -> Option<(&'a ServiceKey, u16, u16)> {
    fn routes_of(spec: &StackSpec) -> impl Iterator<Item = &IngressRoute> + Clone {
        spec.services.values().flat_map(|service| &service.ingress)
    }
    let ingress = &state.ingress;
    let foreign =
        ingress.routes().filter(|(key, ..)| key.stack != spec.name).map(|(key, _, route)| (&key.stack, route));
    routes_of(spec).map(|route| (&spec.name, route)).chain(foreign).find_map(|(stack, route)| {
        let auth = route.options.forward_auth.as_ref().filter(|auth| auth.port.is_none())?;
        let login = auth.key(stack).filter(|key| key.stack == spec.name)?;
        let before_rename = || {
            let present = serving_route(routes_of(&state.stacks.get(stack)?.spec), &route.host, &route.path)?;
            ingress.authenticator(stack, present)
        };
        let (key, index) = ingress.authenticator(stack, route).or_else(before_rename)?;
        let present = &ingress.services.get(key)?.routes;
        let (old, upstream) = present.get(index).and_then(|first| Some((first.port?, first.upstream(key))))?;
        let routes = spec.services.get(&login.service)?.ingress.iter().filter(|own| own.can_authenticate(auth));
        let mut ports = routes.filter_map(|own| own.port);
        let new = ports.next().filter(|new| *new != old)?;
        let is_other_listener = ports.any(|port| port == old)
            || present.iter().any(|route| route.port == Some(new))
            || (!state.alerts.refusing_upstreams.contains_key(&upstream) && keeps_tasks(&login));
        (is_other_listener && gets_checks(ingress, (key, index))).then_some((key, old, new))
    })
}

/// A login of another stack that gets its first checks by `spec`, and whose first port an abort or an automatic rollback would change.
#[must_use]
pub fn unsettled_login<'a>(state: &'a State, spec: &StackSpec) -> Option<&'a ServiceKey> {
    let ingress = &state.ingress;
    spec.services.values().flat_map(|service| &service.ingress).find_map(|route| {
        let auth = route.options.forward_auth.as_ref().filter(|auth| auth.port.is_none())?;
        let found @ (key, _) = ingress.authenticator(&spec.name, route).filter(|(key, _)| key.stack != spec.name)?;
        let stack = state.stacks.get(&key.stack)?;
        let good = stack.versions.iter().rfind(|version| {
            version.release.as_ref().is_some_and(|release| release.outcome == ReleaseOutcome::Succeeded)
        })?;
        let port = |spec: &StackSpec| {
            spec.services.get(&key.service)?.ingress.iter().find(|own| own.can_authenticate(auth))?.port
        };
        (port(good.spec.as_deref()?)? != port(&stack.spec)? && !gets_checks(ingress, found)).then_some(key)
    })
}

/// Whether any route sends its `forward_auth` checks to this route of a login.
fn gets_checks(ingress: &Ingress, login: (&ServiceKey, usize)) -> bool {
    ingress.routes().any(|(user, _, route)| ingress.authenticator(&user.stack, route) == Some(login))
}
