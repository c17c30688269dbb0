//! Pure. A new name that the wildcard of another stack has served, such as the proxy that a site leaves. Hosts get none of its
//! routes while one of them has such a predecessor, so the two stacks never share requests or options.

use stack_model::ServiceKey;
use stack_model::ingress::{ANY_HOST, IngressRoute, Tls, wildcard_of};

use super::Ingress;
use super::handover::{Predecessor, visited};
use super::redirects::redirected_to;
use crate::rollout::stable;
use crate::rollout::transfers::has_ready_task;
use crate::state::State;

/// `None` for the new name of a site of the stack, whose visitors are redirected to it, and while [`had_moved`] is unknown.
pub(super) fn predecessor(
    before: &Ingress,
    state: &State,
    key: &ServiceKey,
    route: &IngressRoute,
) -> Option<Predecessor> {
    let of_name = |name: &str| before.routes().filter(|(.., old)| old.host == name).max_by_key(|(.., old)| old.port);
    let found = [&route.host, &wildcard_of(&route.host), ANY_HOST].into_iter().find_map(of_name);
    let (owner, routed, old) = found.filter(|(owner, ..)| owner.stack != key.stack)?;
    let present: Vec<_> = state.services_of(&key.stack).flat_map(|(_, service)| &service.spec.ingress).collect();
    let former = before.of_stack(&key.stack).flat_map(|(_, routed)| &routed.routes);
    if before.restored.as_ref().is_some_and(|restored| !restored.is_compared)
        || redirected_to(&present, former, route).any(|host| visited(before, key, host, &route.path).is_some())
    {
        return None;
    }
    // Its secrets and logins have no meaning in this stack.
    let bare = Predecessor::of((owner, routed, &IngressRoute::new(&old.host, old.port?)), None)?;
    Some(Predecessor { previous: None, earlier: Vec::new(), ..bare })
}

/// Whether a name is new, and the wildcard of another stack has had its TLS connections. After a restore it may only seem new.
pub(super) fn was_passed(before: &Ingress, key: &ServiceKey, route: &IngressRoute) -> bool {
    let is_wider = |old: &IngressRoute| old.host == ANY_HOST || old.host == wildcard_of(&route.host);
    before.of_stack(&key.stack).all(|(_, routed)| routed.routes.iter().all(|old| old.host != route.host))
        && before
            .routes()
            .any(|(owner, _, old)| old.tls == Tls::Passthrough && owner.stack != key.stack && is_wider(old))
        && before.restored.as_ref().is_none_or(|restored| restored.is_compared)
        && !had_moved(before, key, route)
}

/// Whether the `forward_auth` of a route names a service of the stack that has not worked yet.
pub(super) fn awaits_login(state: &State, key: &ServiceKey, route: &IngressRoute) -> bool {
    let login = route.options.forward_auth.as_ref().and_then(|auth| auth.key(&key.stack));
    login.and_then(|login| state.services.get_key_value(&login)).is_some_and(|(login, service)| {
        login.stack == key.stack
            && stable::is_unproven(state, login) == Some(true)
            && !has_ready_task(state, login, service)
    })
}

/// Whether a restore has closed the name, which therefore must not return to a wildcard without its rules.
pub(super) fn had_moved(before: &Ingress, key: &ServiceKey, route: &IngressRoute) -> bool {
    before.closed(&key.stack).any(|address| address.split('/').next() == Some(&route.host))
}
