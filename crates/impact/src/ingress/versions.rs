//! Pure. Old tasks keep the port, paths and request headers of their version, while a new access rule applies at once. Together these
//! could grant what neither version does: the login of the guests with the header of the admins.

use stack_model::StackName;
use stack_model::ingress::{IngressRoute, OlderTasks, ServedRoute};
use stack_planner::State;
use stack_planner::ingress::handover::Predecessor;
use stack_planner::ingress::protection::with_lost_rules;
use stack_planner::ingress::secrets;

fn asks_other_login(new: &IngressRoute, old: &IngressRoute) -> bool {
    let login = |route: &IngressRoute| route.options.forward_auth.clone().map(|one| (one.service, one.port, one.path));
    login(old).is_some() && login(new) != login(old)
}

/// Whether a route admits other clients than that of the old tasks, and would lead them elsewhere than it says.
fn is_mixed(served: &ServedRoute, OlderTasks { route: old, .. }: &OlderTasks) -> bool {
    let new = &served.route;
    let target = |route: &IngressRoute, prefix: &String| {
        let stripped = Some(prefix.clone()).filter(|prefix| route.strip_path && prefix != "/");
        (route.port, stripped, route.options.rewrites.clone(), route.options.request_headers.clone())
    };
    let admits_others = new.allows_more_than(old)
        || (old.basic_auth.is_some() && new.basic_auth != old.basic_auth)
        || asks_other_login(new, old);
    admits_others && target(new, served.prefix.as_ref().unwrap_or(&new.path)) != target(old, &old.path)
}

/// Such an address stays as it was until the new version can serve. Then only its tasks get requests.
pub(super) fn separate(
    state: &State,
    served: &mut ServedRoute,
    authenticator: &mut impl FnMut(&StackName, &IngressRoute) -> Option<usize>,
) {
    let earlier = state.ingress.services.get(&served.service).into_iter().flat_map(|routed| &routed.earlier);
    let is_in_force = |older: &&OlderTasks| earlier.clone().any(|one| one.are_in_force && one.tasks == older.tasks);
    if let Some(older) = served.older.iter().filter(is_in_force).find(|older| is_mixed(served, older)) {
        *served = as_before(state, served, older, authenticator).unwrap_or_else(|| served.clone());
    }
    let mixed = served.older.iter().filter(|older| is_mixed(served, older));
    let tasks: Vec<_> = mixed.flat_map(|older| older.tasks.iter().copied()).collect();
    served.excluded.extend(tasks);
}

/// `None` if the former login is gone.
fn as_before(
    state: &State,
    served: &ServedRoute,
    OlderTasks { route: old, backend_ca, .. }: &OlderTasks,
    authenticator: &mut impl FnMut(&StackName, &IngressRoute) -> Option<usize>,
) -> Option<ServedRoute> {
    let (stack, rules) = (&served.service.stack, with_lost_rules(old, &served.route));
    let mut route = served.route.clone().with_transport_of(old);
    (route.allow, route.basic_auth, route.strip_path) = (rules.allow, rules.basic_auth, old.strip_path);
    route.options.forward_auth = rules.options.forward_auth;
    route.options.rewrites.clone_from(&old.options.rewrites);
    route.options.request_headers.clone_from(&old.options.request_headers);
    let users = match &route.basic_auth {
        name if *name == served.route.basic_auth => served.users.clone(),
        Some(name) => Some(state.contents.get(&secrets::newest(state, stack, name)?)?.clone()),
        None => None,
    };
    let authenticator = if route.options.forward_auth.is_some() { Some(authenticator(stack, &route)?) } else { None };
    let (prefix, backend_ca) = (Some(old.path.clone()), backend_ca.clone());
    Some(ServedRoute { route, users, authenticator, prefix, backend_ca, ..served.clone() })
}

/// The route for the service that had it before. Another `forward_auth` applies at once, and so do the headers that go with it.
pub(super) fn for_predecessor(old: &Predecessor, new: &IngressRoute) -> IngressRoute {
    let mut served = old.serves(new);
    if asks_other_login(&served, &old.route) {
        served.options.request_headers.clone_from(&new.options.request_headers);
    }
    served
}
