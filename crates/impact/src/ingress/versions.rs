//! Pure. Old tasks keep the port, paths and request headers of their version, while a new access rule applies at once. Together these
//! could grant what neither version does: the login of the guests with the header of the admins.

use stack_model::{Content, StackName};
use std::collections::BTreeMap;

use stack_model::ingress::{IngressRoute, OlderTasks, ServedRoute, users};
use stack_planner::State;
use stack_planner::ingress::earlier::EarlierRoutes;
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

fn without_new_users(present: Option<&Content>, former: Option<&Content>) -> Content {
    let known = hashes(former);
    let kept = hashes(present).into_iter().filter(|(user, _)| known.contains_key(user));
    Content(kept.flat_map(|(user, hash)| format!("{user}:{hash}\n").into_bytes()).collect())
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
}

impl<'a> Version<'a> {
    fn new(state: &'a State, older: &'a OlderTasks, all: &[&EarlierRoutes]) -> Self {
        let earlier = all.iter().find(|one| one.tasks == older.tasks);
        let users = older.route.basic_auth.as_ref().and_then(|name| state.contents.get(earlier?.roots.get(name)?));
        Self { older, users, is_in_force: earlier.is_some_and(|one| one.are_in_force) }
    }

    /// Whether a route admits other clients than theirs, and would lead them elsewhere than it says.
    fn is_mixed_with(&self, served: &ServedRoute) -> bool {
        let (new, old) = (&served.route, &self.older.route);
        let has_other_users = || {
            let known = hashes(self.users);
            new.basic_auth != old.basic_auth
                || (self.users.is_some() && hashes(served.users.as_ref()).keys().any(|user| !known.contains_key(user)))
        };
        target(new, served.prefix.as_ref().unwrap_or(&new.path)) != target(old, &old.path)
            && (new.allows_more_than(old)
                || asks_other_login(new, old)
                || (old.basic_auth.is_some() && has_other_users()))
    }

    /// Its users, with the later revocations and passwords of their secret.
    fn present_users(&self, state: &State, served: &ServedRoute, name: &str) -> Content {
        let external = secrets::newest(state, &served.service.stack, name).and_then(|id| state.contents.get(&id));
        let own = served.users.as_ref().filter(|_| served.route.basic_auth.as_deref() == Some(name));
        without_new_users(own.or(external).or(self.users), self.users)
    }

    /// Its route, as far as the new one is not stricter. `None` if its login is gone.
    fn route(
        &self,
        state: &State,
        served: &ServedRoute,
        authenticator: &mut impl FnMut(&StackName, &IngressRoute) -> Option<usize>,
    ) -> Option<ServedRoute> {
        let (new, old) = (&served.route, &self.older.route);
        let (mut route, rules) = (new.clone().with_transport_of(old), with_lost_rules(old, new));
        let mut common = new.allow.clone();
        common.retain(|own| old.allow.iter().any(|network| network.contains(own)));
        common.extend(
            old.allow.iter().filter(|own| new.allow.iter().any(|network| network != *own && network.contains(*own))),
        );
        route.allow = if common.is_empty() { rules.allow } else { common };
        (route.basic_auth, route.strip_path) = (rules.basic_auth, old.strip_path);
        route.options.forward_auth = rules.options.forward_auth;
        route.options.rewrites.clone_from(&old.options.rewrites);
        route.options.request_headers.clone_from(&old.options.request_headers);
        let users = match &old.basic_auth {
            Some(name) => Some(self.present_users(state, served, name)),
            None => served.users.clone().filter(|_| route.basic_auth.is_some()),
        };
        let has_login = route.options.forward_auth.is_some();
        let authenticator = if has_login { Some(authenticator(&served.service.stack, &route)?) } else { None };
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
    if served.older.is_empty() {
        return;
    }
    let earlier: Vec<_> =
        state.ingress.services.get(&served.service).into_iter().flat_map(|one| &one.earlier).collect();
    let older = served.older.clone();
    let versions: Vec<_> = older.iter().map(|older| Version::new(state, older, &earlier)).collect();
    let in_force = versions.iter().find(|version| version.is_in_force && version.is_mixed_with(served));
    if let Some(former) = in_force.and_then(|version| version.route(state, served, authenticator)) {
        *served = former;
    }
    let mixed: Vec<_> = versions.iter().filter(|version| version.is_mixed_with(served)).collect();
    served.excluded.extend(mixed.into_iter().flat_map(|version| &version.older.tasks));
}

/// The route for the service that had it before, with its own `forward_auth`. If that is gone, the headers go with the new one.
pub(super) fn for_predecessor(state: &State, old: &Predecessor, new: &IngressRoute) -> IngressRoute {
    let mut served = old.serves(new);
    if asks_other_login(&served, &old.route) {
        if login(&state.ingress, &old.service.stack, &old.route).is_some() {
            served.options.forward_auth.clone_from(&old.route.options.forward_auth);
        } else {
            served.options.request_headers.clone_from(&new.options.request_headers);
        }
    }
    served
}

/// The users that may reach the service that had a route before.
pub(super) fn users_of_predecessor(state: &State, old: &Predecessor, new: &IngressRoute, present: Content) -> Content {
    let former = old.users.as_ref().and_then(|id| state.contents.get(id)).filter(|former| **former != present);
    let is_mixed = former.is_some() && target(new, &new.path) != target(&old.route, &old.route.path);
    if is_mixed { without_new_users(Some(&present), former) } else { present }
}
