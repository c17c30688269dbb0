//! Pure. Old tasks keep the port, paths and request headers of their version, while a new access rule applies at once. Together these
//! could grant what neither version does: the login of the guests with the header of the admins. There a revocation applies at once, and
//! a grant waits for the new tasks.

use stack_model::{Content, StackName};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use stack_model::ingress::{IngressRoute, OlderTasks, ServedRoute, users};
use stack_planner::State;
use stack_planner::ingress::RoutedService;
use stack_planner::ingress::handover::Predecessor;
use stack_planner::ingress::protection::with_lost_rules;
use stack_planner::ingress::secrets;

use crate::backends::login;

fn asks_other_login(new: &IngressRoute, old: &IngressRoute) -> bool {
    let login = |route: &IngressRoute| route.options.forward_auth.clone().map(|one| (one.service, one.port, one.path));
    login(old).is_some() && login(new) != login(old)
}

fn hashes(content: Option<&Content>) -> BTreeMap<String, String> {
    content.and_then(|content| users(content).ok()).unwrap_or_default()
}

/// The users of `passwords` that `other` has too.
fn common_users(passwords: Option<&Content>, other: Option<&Content>) -> Content {
    let known = hashes(other);
    let kept = hashes(passwords).into_iter().filter(|(user, _)| known.contains_key(user));
    Content(kept.flat_map(|(user, hash)| format!("{user}:{hash}\n").into_bytes()).collect())
}

/// Limits `route` to the networks that both others permit.
fn allow_common(route: &mut IngressRoute, old: &IngressRoute, new: &IngressRoute) {
    route.allow.clone_from(if new.allow.is_empty() { &old.allow } else { &new.allow });
    if new.allow.is_empty() || !new.allows_more_than(old) {
        return;
    }
    route.allow.retain(|own| old.allow.iter().any(|network| network.contains(own)));
    let narrower = old.allow.iter().filter(|own| new.allow.iter().any(|other| other != *own && other.contains(*own)));
    route.allow.extend(narrower);
    if route.allow.is_empty() {
        // An empty list would permit all, and no client has this address.
        route.allow.push(IpAddr::from(Ipv4Addr::UNSPECIFIED).into());
    }
}

/// What a request reaches in a task. `prefix` is what `strip_path` removes.
fn target<'a>(route: &'a IngressRoute, prefix: &'a str) -> impl PartialEq + 'a {
    let stripped = (route.strip_path && prefix != "/").then_some(prefix);
    (route.port, stripped, &route.options.rewrites, &route.options.request_headers)
}

/// Old tasks, with the content that their `basic_auth` had.
struct Version<'a> {
    older: &'a OlderTasks,
    users: Option<&'a Content>,
    is_in_force: bool,
    /// Their route is gone, so its address has the rule of a wider one.
    is_removed: bool,
}

impl<'a> Version<'a> {
    fn new(state: &'a State, older: &'a OlderTasks, routed: &RoutedService) -> Self {
        let earlier = routed.earlier.iter().find(|one| one.tasks == older.tasks);
        let users = older.route.basic_auth.as_ref().and_then(|name| state.contents.get(earlier?.roots.get(name)?));
        let is_removed = !routed.routes.iter().any(|route| route.has_same_address(&older.route));
        Self { older, users, is_in_force: earlier.is_some_and(|one| one.are_in_force), is_removed }
    }

    /// Whether a route admits other clients than theirs, and would lead them elsewhere than it says.
    fn is_mixed_with(&self, served: &ServedRoute) -> bool {
        let (new, old) = (&served.route, &self.older.route);
        let has_other_users = || {
            let known = hashes(self.users);
            new.basic_auth != old.basic_auth
                || (self.users.is_some() && hashes(served.users.as_ref()).keys().any(|user| !known.contains_key(user)))
        };
        (self.is_removed || target(new, served.prefix.as_ref().unwrap_or(&new.path)) != target(old, &old.path))
            && (new.allows_more_than(old)
                || asks_other_login(new, old)
                || (old.basic_auth.is_some() && has_other_users()))
    }

    /// Its users, with later revocations, and with the later passwords of the same secret.
    fn present_users(&self, state: &State, served: &ServedRoute, name: &str) -> Content {
        let external = secrets::newest(state, &served.service.stack, name).and_then(|id| state.contents.get(&id));
        let own = served.users.as_ref().filter(|_| served.route.basic_auth.as_deref() == Some(name));
        let users = common_users(own.or(external).or(self.users), self.users);
        common_users(Some(&users), served.users.as_ref().or(Some(&users)))
    }

    /// Its route, as far as the new one is not stricter. `None` if its login is gone.
    fn route(
        &self,
        state: &State,
        served: &ServedRoute,
        authenticator: &mut impl FnMut(&StackName, &IngressRoute) -> Option<usize>,
    ) -> Option<ServedRoute> {
        let (new, old) = (&served.route, &self.older.route);
        let (mut route, rules) = (new.clone(), with_lost_rules(old, new));
        allow_common(&mut route, old, new);
        (route.basic_auth, route.options.forward_auth) = (rules.basic_auth, rules.options.forward_auth);
        let users = match &old.basic_auth {
            Some(name) => Some(self.present_users(state, served, name)),
            None => served.users.clone().filter(|_| route.basic_auth.is_some()),
        };
        let has_login = route.options.forward_auth.is_some();
        let authenticator = if has_login { Some(authenticator(&served.service.stack, &route)?) } else { None };
        // Clients that both versions admit may reach either. Those of the former login must not get the new target.
        if (route.basic_auth.is_some(), &route.options.forward_auth)
            == (new.basic_auth.is_some(), &new.options.forward_auth)
        {
            return Some(ServedRoute { route, users, authenticator, ..served.clone() });
        }
        let mut route = IngressRoute { strip_path: old.strip_path, ..route.with_transport_of(old) };
        route.options.rewrites.clone_from(&old.options.rewrites);
        route.options.request_headers.clone_from(&old.options.request_headers);
        let (prefix, backend_ca) = (Some(old.path.clone()), self.older.backend_ca.clone());
        Some(ServedRoute { route, users, authenticator, prefix, backend_ca, ..served.clone() })
    }
}

/// Such an address stays as it was until the new version can serve. Then only its tasks get requests.
pub(super) fn separate(
    state: &State,
    served: &mut ServedRoute,
    authenticator: &mut impl FnMut(&StackName, &IngressRoute) -> Option<usize>,
) {
    let Some(routed) = state.ingress.services.get(&served.service).filter(|_| !served.older.is_empty()) else { return };
    let older = served.older.clone();
    let versions: Vec<_> = older.iter().map(|older| Version::new(state, older, routed)).collect();
    let in_force = versions.iter().find(|version| version.is_in_force && version.is_mixed_with(served));
    let former = in_force.and_then(|version| Some((version.older, version.route(state, served, authenticator)?)));
    let kept = former.map(|(older, route)| {
        *served = route;
        older
    });
    let mixed: Vec<_> = versions.iter().filter(|one| Some(one.older) != kept && one.is_mixed_with(served)).collect();
    served.excluded.extend(mixed.into_iter().flat_map(|version| &version.older.tasks));
}

/// The route for the service that had it before, with its own login. If that is gone, the headers go with the new one.
pub(super) fn for_predecessor(state: &State, old: &Predecessor, new: &IngressRoute) -> IngressRoute {
    let (mut served, former) = (old.serves(new), &old.route);
    if former.is_tcp() != new.is_tcp() {
        return served;
    }
    allow_common(&mut served, former, new);
    if former.basic_auth.is_some() && new.basic_auth.is_none() && former.options.forward_auth.is_none() {
        served.options.forward_auth = None;
    } else if asks_other_login(new, former) && login(&state.ingress, &old.service.stack, former).is_some() {
        served.options.forward_auth.clone_from(&former.options.forward_auth);
        served.basic_auth.take_if(|_| new.options.forward_auth.is_none() && former.basic_auth.is_none());
    } else if asks_other_login(&served, former) {
        served.options.request_headers.clone_from(&new.options.request_headers);
    }
    served
}

/// The users that may reach the service that had a route before. `content` finds a secret of the route's new service.
pub(super) fn users_of_predecessor(
    state: &State,
    (old, new): (&Predecessor, &IngressRoute),
    present: Content,
    content: impl Fn(&String) -> Option<Content>,
) -> Content {
    if old.route.basic_auth.is_some() && new.basic_auth.is_some() && old.route.basic_auth != new.basic_auth {
        return common_users(Some(&present), new.basic_auth.as_ref().and_then(content).as_ref());
    }
    let former = old.users.as_ref().and_then(|id| state.contents.get(id)).filter(|former| **former != present);
    let is_mixed = former.is_some() && target(new, &new.path) != target(&old.route, &old.route.path);
    if is_mixed { common_users(Some(&present), former) } else { present }
}
