//! Pure. A release may remove an access rule because its new tasks protect themselves. The rule stays while old tasks get requests.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::ingress::{ANY_HOST, IngressRoute, serving_route, wildcard_of};
use stack_model::{ContentId, ServiceKey, StackName, Task, TaskId};

use super::{Ingress, RoutedService, secrets};
use crate::rollout::is_current;
use crate::state::{Service, State};

/// The former access rules of addresses that lead to one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The revision that removed them.
    pub since: u64,
    /// The tasks that rely on them.
    pub tasks: BTreeSet<TaskId>,
    pub routes: Vec<FormerRoute>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerRoute {
    pub route: IngressRoute,
    /// The content of its `basic_auth`.
    pub users: Option<ContentId>,
}

impl Protection {
    /// `None` once no task relies on it.
    pub(super) fn renewed(mut self, state: &State, key: &ServiceKey, routed: &RoutedService) -> Option<Self> {
        let service = state.services.get(key)?;
        for FormerRoute { route, users } in &mut self.routes {
            let newest = route.basic_auth.as_ref().and_then(|name| secrets::newest(state, &key.stack, name));
            *users = newest.or_else(|| users.take());
        }
        let may_serve = |task: &&Task| task.is_active() || (task.status.ready && task.holds_its_node());
        let is_old = |task: &&Task| task.spec_version < self.since && !is_current(service, task);
        self.tasks = state.tasks_of(key).filter(may_serve).filter(is_old).map(|task| task.id).collect();
        let stable = service.rollout.stable().filter(|stable| stable.version < self.since);
        let may_heal = stable.is_some_and(|stable| stable.task_spec != service.task_spec);
        (!self.tasks.is_empty() || may_heal || routed.predecessors().next().is_some()).then_some(self)
    }
}

#[must_use]
pub const fn has_login(route: &IngressRoute) -> bool {
    route.basic_auth.is_some() || route.options.forward_auth.is_some()
}

#[must_use]
pub const fn is_protected(route: &IngressRoute) -> bool {
    has_login(route) || !route.allow.is_empty()
}

/// Another login, or other networks, apply at once: they say who may enter, and leave no task unprotected.
#[must_use]
pub fn with_lost_rules(new: &IngressRoute, old: &IngressRoute) -> IngressRoute {
    let mut route = new.clone();
    if new.allow.is_empty() {
        route.allow.clone_from(&old.allow);
    }
    if !has_login(new) {
        route.basic_auth.clone_from(&old.basic_auth);
        route.options.forward_auth.clone_from(&old.options.forward_auth);
    }
    route
}

/// Old tasks trust the identity headers of their version, so those must still come from the login alone.
pub fn keep_identity_headers(route: &mut IngressRoute, old: &IngressRoute) {
    let Some((new, old)) = route.options.forward_auth.as_mut().zip(old.options.forward_auth.as_ref()) else { return };
    let lost: Vec<_> = old.headers.iter().filter(|name| !new.headers.contains(name)).cloned().collect();
    new.headers.extend(lost);
}

/// Whether `route` may open a path that older tasks of the service have had protected under another address.
pub(super) fn is_bypassed(before: Option<&RoutedService>, service: &Service, route: &IngressRoute) -> bool {
    let maps_paths = |one: &IngressRoute| (one.strip_path && one.path != "/") || !one.options.rewrites.is_empty();
    let is_bypass = |old: &Vec<IngressRoute>| {
        old.iter().filter(|one| one.port.is_some() && with_lost_rules(route, one) != *route).any(|one| {
            (one.port == route.port && (maps_paths(one) || maps_paths(route)))
                || serving_route(service.spec.ingress.iter(), &route.host, &one.path) == Some(route)
                || serving_route(old.iter(), &one.host, &route.path) == Some(one)
        })
    };
    let last = before.map(|old| old.routes.iter().chain(old.former_routes().map(|one| &one.route)).cloned().collect());
    let earlier = before.iter().flat_map(|old| &old.earlier).map(|earlier| &earlier.routes);
    last.iter().chain(earlier).chain(service.rollout.stable().map(|stable| &stable.spec.ingress)).any(is_bypass)
}

/// Routes by their host, and whether they are TCP routes.
struct Table<'a, T>(BTreeMap<(String, bool), Vec<(&'a IngressRoute, T)>>);

impl<'a, T> Table<'a, T> {
    fn new(routes: impl Iterator<Item = (&'a IngressRoute, T)>) -> Self {
        let mut hosts = BTreeMap::<_, Vec<_>>::new();
        routes.for_each(|entry| hosts.entry((entry.0.host.clone(), entry.0.is_tcp())).or_default().push(entry));
        Self(hosts)
    }

    fn of(&self, (host, is_tcp): &(String, bool)) -> &[(&'a IngressRoute, T)] {
        let names = [host.clone(), wildcard_of(host), ANY_HOST.to_owned()];
        names.into_iter().find_map(|name| self.0.get(&(name, *is_tcp))).map_or(&[], Vec::as_slice)
    }

    /// Of routes with the same path, the last one wins.
    fn serving(&self, host: &(String, bool), path: &str) -> Option<&(&'a IngressRoute, T)> {
        let entries = self.of(host);
        let route = serving_route(entries.iter().map(|entry| entry.0), &host.0, path)?;
        entries.iter().find(|entry| std::ptr::eq(entry.0, route))
    }
}

/// The routes of a stack with the rules that are in force.
fn enforced(ingress: &Ingress, stack: &StackName) -> Vec<FormerRoute> {
    let declared = ingress.of_stack(stack).flat_map(|(_, routed)| {
        let users = |route: &IngressRoute| routed.secrets.get(route.basic_auth.as_ref()?).cloned();
        routed.routes.iter().map(move |route| FormerRoute { route: route.clone(), users: users(route) })
    });
    declared.chain(ingress.of_stack(stack).flat_map(|(_, routed)| routed.former_routes().cloned())).collect()
}

/// Runs after an entry that has changed the routes of a stack.
pub(super) fn track(before: &Ingress, state: &mut State, stack: &StackName) {
    let (enforced, after) = (enforced(before, stack), state.ingress.clone());
    let old = Table::new(enforced.iter().map(|former| (&former.route, &former.users)));
    let new = Table::new(
        after.of_stack(stack).flat_map(|(key, routed)| routed.routes.iter().map(move |route| (route, (key, routed)))),
    );
    let mut kept: BTreeMap<&ServiceKey, Vec<FormerRoute>> = BTreeMap::new();
    for host in old.0.keys().chain(new.0.keys()).collect::<BTreeSet<_>>() {
        let routes = old.of(host).iter().map(|entry| entry.0).chain(new.of(host).iter().map(|entry| entry.0));
        let paths: BTreeSet<&String> = routes.map(|route| &route.path).collect();
        let pairs = paths.iter().filter_map(|path| Some((*path, old.serving(host, path)?, new.serving(host, path)?)));
        let pairs: Vec<_> = pairs.filter(|(.., (new, _))| new.port.is_some()).collect();
        if pairs.iter().all(|(_, (old, _), (new, _))| with_lost_rules(new, old) == **new) {
            continue;
        }
        // Open paths too, so that the rule of a shorter path does not close them.
        for (path, (old, old_users), (new, (key, routed))) in pairs {
            let users = new.basic_auth.as_ref().map_or(old_users.as_ref(), |name| routed.secrets.get(name)).cloned();
            let mut route = with_lost_rules(new, old);
            (route.host, route.path) = (host.0.clone(), path.clone());
            kept.entry(key).or_default().push(FormerRoute { route, users });
        }
    }
    for (key, routed) in after.of_stack(stack) {
        let protection = kept.remove(key).and_then(|routes| {
            Protection { since: state.revision, tasks: BTreeSet::new(), routes }.renewed(state, key, routed)
        });
        if protection != routed.protection {
            state.ingress.services.insert(key.clone(), RoutedService { protection, ..routed.clone() });
        }
    }
}
